//! Renders responses as plain lines, JSON or tables. Plain lines contain keys and values byte for byte. JSON documents
//! have the same fields as the HTTP API.

use comfy_table::{Row, Table, presets};
use serde::Serialize;
use serde_json::{Value, json};

use lograft_client::v1;
use lograft_proto::json::{self, id_text};
use lograft_types::DEFAULT_PRIORITY;

use super::args::Format;
use super::terminal::output::visible;

pub mod auth;
pub mod history;
pub mod lease;
pub mod limit;
pub mod locks;
mod status;
#[cfg(test)]
mod tests;
pub mod top;
pub mod undo;

pub use status::{findings, grade, health, leader_name, status, verdict};

/// Renders a Get response.
pub fn get(format: Format, answer: v1::GetResponse) -> Vec<u8> {
    match format {
        Format::Simple => pair(answer.kv.as_ref()),
        Format::Json => line(&answer).into(),
        Format::Table => kv_table(answer.kv.as_slice(), false).into(),
    }
}

/// Renders a Set response.
pub fn set(format: Format, answer: v1::SetResponse) -> Vec<u8> {
    match format {
        Format::Simple => [b"OK\n", &*pair(answer.prev_kv.as_ref())].concat(),
        Format::Json => line(&answer).into(),
        Format::Table => {
            let revision = answer.header.as_ref().map_or(0, |header| header.revision);
            let table = table(&["RESULT", "REVISION"], [["OK".to_owned(), revision.to_string()]]);
            (table + &previous(answer.prev_kv.as_slice())).into()
        }
    }
}

/// Renders a Delete response.
pub fn del(format: Format, answer: v1::DeleteResponse) -> Vec<u8> {
    match format {
        Format::Simple => [number(answer.deleted), pair(answer.prev_kv.as_ref())].concat(),
        Format::Json => line(&answer).into(),
        Format::Table => {
            (number_table("DELETED", answer.deleted) + &previous(answer.prev_kv.as_slice())).into()
        }
    }
}

/// Renders a DeleteRange response.
pub fn del_range(format: Format, answer: v1::DeleteRangeResponse) -> Vec<u8> {
    match format {
        Format::Simple => [number(answer.deleted), list_lines(&answer.prev_kvs, false)].concat(),
        Format::Json => line(&answer).into(),
        Format::Table => (number_table("DELETED", answer.deleted) + &previous(&answer.prev_kvs)).into(),
    }
}

/// Renders a Txn response. Text output is SUCCESS or FAILURE, then each result as its own subcommand would print it.
pub fn txn(format: Format, answer: v1::TxnResponse) -> Vec<u8> {
    use v1::op_result::Result;
    if format == Format::Json {
        return line(&answer).into();
    }
    let mut text = if answer.succeeded { b"SUCCESS\n" } else { b"FAILURE\n" }.to_vec();
    for result in answer.results.into_iter().filter_map(|result| result.result) {
        text.extend(match result {
            Result::Set(answer) => set(format, answer),
            Result::Delete(answer) => del(format, answer),
            Result::DeleteRange(answer) => del_range(format, answer),
            Result::Get(answer) => get(format, answer),
            Result::List(answer) => list(format, answer, false),
            Result::Txn(answer) => txn(format, answer),
        });
    }
    text
}

/// Renders a Watch response; empty if it has no events. JSON output also includes restarts and the end of a diff.
pub fn watch(format: Format, response: v1::WatchResponse, with_authors: bool) -> Vec<u8> {
    use v1::event::Type;
    let is_notable = response.restart || response.coalesced && format == Format::Json;
    if response.events.is_empty() && !is_notable {
        return Vec::new();
    }
    let kv = |event: &v1::Event| event.kv.clone().unwrap_or_default();
    match format {
        Format::Json => line(&response).into(),
        Format::Simple => {
            let lines = response.events.iter().flat_map(|event| {
                let mut head = event.r#type().as_str_name().to_owned();
                for (mark, text) in [(" by ", &event.user), (": ", &event.message)] {
                    if !text.is_empty() {
                        head.extend([mark, &visible(text, "")]);
                    }
                }
                let changed = match event.r#type() {
                    Type::Set => pair(Some(&kv(event))),
                    Type::Delete => [kv(event).raw_key(), b"\n"].concat(),
                };
                [head.as_bytes(), b"\n", &changed, &pair(event.prev_kv.as_ref())].concat()
            });
            lines.collect()
        }
        Format::Table => {
            let rows = response.events.iter().map(|event| {
                let kind = match event.cause() {
                    v1::DeleteCause::Expired => "DELETE (expired)",
                    v1::DeleteCause::Revoked => "DELETE (revoked)",
                    v1::DeleteCause::Deleted | v1::DeleteCause::CauseUnknown => event.r#type().as_str_name(),
                };
                let kv = kv(event);
                let mut row = vec![
                    kind.to_owned(),
                    cell(kv.raw_key()),
                    value_cell(kv.raw_value()),
                    kv.mod_revision.to_string(),
                ];
                if with_authors {
                    row.extend([visible(&event.user, ""), visible(&event.message, "")]);
                }
                row
            });
            let head = ["EVENT", "KEY", "VALUE", "REVISION", "USER", "MESSAGE"];
            table(&head[..if with_authors { 6 } else { 4 }], rows).into()
        }
    }
}

/// Renders a TransferLeadership response.
pub fn moved(format: Format, answer: v1::TransferLeadershipResponse) -> String {
    match format {
        Format::Simple => format!("{}\n", answer.leader),
        Format::Json => line(&answer),
        Format::Table => {
            let term = answer.header.as_ref().map_or(0, |header| header.term);
            table(&["LEADER", "TERM"], [[answer.leader, term.to_string()]])
        }
    }
}

/// A note for `move-leader`, if a voter has a higher priority than the new leader.
pub fn temporary_move(members: &[v1::Member], leader_id: u64) -> Option<String> {
    let leader = members.iter().find(|member| member.id == leader_id)?;
    let voters = members.iter().filter(|member| !member.learner && !member.leaving);
    let best = voters.filter(|voter| voter.priority > leader.priority).max_by_key(|voter| voter.priority)?;
    Some(format!(
        "the move is temporary, because {} has a higher priority: to make it last, run `lograft member update \
         {} --priority {}`",
        best.name, leader.name, best.priority?
    ))
}

/// Renders a MemberList response.
pub fn members(format: Format, list: v1::MemberListResponse) -> String {
    match format {
        Format::Simple => list.members.iter().map(|member| member_line(&list, member)).collect(),
        Format::Json => line(&list),
        Format::Table => member_table(&list),
    }
}

/// Renders a MemberChange response. `command`, if any, starts the added member; the simple format then prints only that
/// command, so that a shell can run it.
pub fn members_changed(format: Format, changed: v1::MemberChangeResponse, command: Option<String>) -> String {
    if format == Format::Json {
        return line_with(&changed, json!({"command": command}));
    }
    let v1::MemberChangeResponse { header, members: now, leader_id, last_index } = changed;
    let list = v1::MemberListResponse { header, members: now, leader_id, last_index };
    match (format, command) {
        (Format::Simple, Some(command)) => format!("{command}\n"),
        (_, command) => {
            let command = command.map_or(String::new(), |command| format!("start it with:\n{command}\n"));
            format!("{}{command}", members(format, list))
        }
    }
}

/// Renders the end of `member set`, which has already printed its changes unless the format is JSON.
pub fn members_set(format: Format, list: v1::MemberListResponse, changed: bool) -> String {
    match format {
        Format::Simple if changed => "the members equal the list\n".to_owned(),
        Format::Simple => "the members equal the list; nothing was changed\n".to_owned(),
        Format::Json => line_with(&list, json!({"changed": changed})),
        Format::Table => member_table(&list),
    }
}

fn member_table(list: &v1::MemberListResponse) -> String {
    let head = [
        "ID",
        "NAME",
        "ROLE",
        "LEADER",
        "PRIORITY",
        "PEER URLS",
        "CLIENT URLS",
        "PINNED",
        "LEVEL",
        "MATCH",
        "LAG",
        "WAITS FOR",
    ];
    let rows = list.members.iter().map(|member| {
        let (matched, lag) = match lag(list, member) {
            Some(lag) => (member.match_index.to_string(), lag.to_string()),
            None => (String::new(), String::new()),
        };
        [
            id_text(member.id),
            member.name.clone(),
            member_role(member).to_owned(),
            if member.id == list.leader_id { "*" } else { "" }.to_owned(),
            member.priority.unwrap_or(DEFAULT_PRIORITY).to_string(),
            member.peer_urls.join(","),
            member.client_urls.join(","),
            if member.pinned { "yes" } else { "no" }.to_owned(),
            member.feature_level.to_string(),
            matched,
            lag,
            rejoin_wait(member).unwrap_or_else(|| member.waits_for.clone()),
        ]
    });
    table(&head, rows)
}

fn rejoin_wait(member: &v1::Member) -> Option<String> {
    (!member.rejoin_waits_for.is_empty()).then(|| format!("rejoining: {}", member.rejoin_waits_for))
}

fn member_line(list: &v1::MemberListResponse, member: &v1::Member) -> String {
    let clients =
        if member.client_urls.is_empty() { "unknown".to_owned() } else { member.client_urls.join(",") };
    let lag = lag(list, member).map_or(String::new(), |lag| format!(", lag {lag}"));
    let priority = match member.priority {
        None | Some(DEFAULT_PRIORITY) => String::new(),
        Some(priority) => format!(", priority {priority}"),
    };
    let waits = if let Some(wait) = rejoin_wait(member) {
        format!(", {wait}")
    } else if member.waits_for.is_empty() {
        String::new()
    } else {
        format!(", no vote yet: {}", member.waits_for)
    };
    format!(
        "{}, {}, {}{}, peers {}, clients {clients}, {}, level {}{priority}{lag}{waits}\n",
        id_text(member.id),
        member.name,
        member_role(member),
        if member.id == list.leader_id { ", leader" } else { "" },
        member.peer_urls.join(","),
        if member.pinned { "pinned" } else { "not pinned" },
        member.feature_level,
    )
}

/// By how many entries a member lags, if the leader has reported it.
fn lag(list: &v1::MemberListResponse, member: &v1::Member) -> Option<u64> {
    (!member.progress.is_empty()).then(|| list.last_index.saturating_sub(member.match_index))
}

fn member_role(member: &v1::Member) -> &'static str {
    match (member.leaving, member.learner) {
        (true, _) => "leaving",
        (false, true) => "learner",
        (false, false) => "voter",
    }
}

/// Renders keys as plain lines, each followed by its value unless `keys_only` is set.
pub fn list_lines(kvs: &[v1::KeyValue], keys_only: bool) -> Vec<u8> {
    let mut lines = Vec::new();
    for kv in kvs {
        lines.extend([kv.raw_key(), b"\n"].concat());
        if !keys_only {
            lines.extend([kv.raw_value(), b"\n"].concat());
        }
    }
    lines
}

/// Renders the values of keys as plain lines.
pub fn value_lines(kvs: &[v1::KeyValue]) -> Vec<u8> {
    kvs.iter().flat_map(|kv| [kv.raw_value(), b"\n"].concat()).collect()
}

/// Renders a List response.
pub fn list(format: Format, answer: v1::ListResponse, keys_only: bool) -> Vec<u8> {
    match (format, answer.count) {
        (Format::Json, _) if keys_only => line(&json::keys_only(&answer)).into(),
        (Format::Json, _) => line(&answer).into(),
        (Format::Simple, Some(count)) => number(count),
        (Format::Simple, None) => list_lines(&answer.kvs, keys_only),
        (Format::Table, Some(count)) => number_table("KEYS", count).into(),
        (Format::Table, None) => kv_table(&answer.kvs, keys_only).into(),
    }
}

/// Renders the keys that a deletion would remove, like [`list`]. The JSON also says whether it could be undone.
pub fn deletion_plan(format: Format, keys: v1::ListResponse, keys_only: bool, irreversible: bool) -> Vec<u8> {
    let has_leased_keys = keys.kvs.iter().any(|kv| kv.lease != 0);
    let undoable = json!({"undoable": !irreversible && !has_leased_keys});
    match format {
        Format::Json if keys_only => line_with(&json::keys_only(&keys), undoable).into(),
        Format::Json => line_with(&keys, undoable).into(),
        Format::Simple | Format::Table => list(format, keys, keys_only),
    }
}

fn pair(kv: Option<&v1::KeyValue>) -> Vec<u8> {
    list_lines(kv.map_or(&[], std::slice::from_ref), false)
}

fn number(number: u64) -> Vec<u8> {
    format!("{number}\n").into()
}

fn number_table(name: &str, number: u64) -> String {
    table(&[name], [[number]])
}

fn previous(kvs: &[v1::KeyValue]) -> String {
    if kvs.is_empty() { String::new() } else { format!("before:\n{}", kv_table(kvs, false)) }
}

fn kv_table(kvs: &[v1::KeyValue], keys_only: bool) -> String {
    if kvs.is_empty() {
        return String::new();
    }
    let mut head = vec!["KEY", "CREATE REVISION", "MOD REVISION", "VERSION"];
    if !keys_only {
        head.insert(1, "VALUE");
    }
    let rows = kvs.iter().map(|kv| {
        let mut row = vec![
            cell(kv.raw_key()),
            kv.create_revision.to_string(),
            kv.mod_revision.to_string(),
            kv.version.to_string(),
        ];
        if !keys_only {
            row.insert(1, value_cell(kv.raw_value()));
        }
        row
    });
    table(&head, rows)
}

/// Formats stored bytes for a table cell, escaping control characters.
pub fn cell(bytes: &[u8]) -> String {
    visible(&String::from_utf8_lossy(bytes), "")
}

/// Formats a value for a table cell. A long one is shortened, because it would widen every line of the table.
fn value_cell(value: &[u8]) -> String {
    const MAX_BYTES: usize = 200;
    if value.len() <= MAX_BYTES {
        cell(value)
    } else {
        format!("{}… ({} bytes)", cell(&value[..MAX_BYTES]), value.len())
    }
}

/// A table or, in the simple format, aligned columns; nothing if there are no rows.
pub fn columns<const N: usize>(
    format: Format,
    head: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let mut rows: Vec<_> = rows.collect();
    if rows.is_empty() {
        return String::new();
    }
    if format == Format::Table {
        return table(&head, rows);
    }
    rows.insert(0, head.map(str::to_owned));
    let widths: [_; N] =
        std::array::from_fn(|at| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0));
    let pad =
        |(cell, width): (&String, usize)| format!("{cell}{}  ", " ".repeat(width - cell.chars().count()));
    rows.iter()
        .map(|row| row[..N - 1].iter().zip(widths).map(pad).collect::<String>() + &row[N - 1] + "\n")
        .collect()
}

/// A table, which ends with a line break.
pub fn table(head: &[&str], rows: impl IntoIterator<Item = impl Into<Row>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::ASCII_FULL_CONDENSED).set_header(head.iter().copied());
    for row in rows {
        table.add_row(row);
    }
    format!("{table}\n")
}

/// Serializes a document as one line of JSON.
pub fn line(document: &impl Serialize) -> String {
    let json = serde_json::to_string(document).expect("output documents should serialize to JSON");
    json + "\n"
}

/// Like [`line()`], and appends the fields of the object `extra` that are not null.
pub fn line_with(document: &impl Serialize, mut extra: Value) -> String {
    #[derive(Serialize)]
    struct Extended<T> {
        #[serde(flatten)]
        document: T,
        #[serde(flatten)]
        extra: Value,
    }

    extra.as_object_mut().expect("the extra fields should be an object").retain(|_, value| !value.is_null());
    line(&Extended { document, extra })
}
