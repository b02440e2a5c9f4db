//! Renders past changes, diffs and the status of the history.

use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use similar::TextDiff;

use super::{Format, cell, id_text, line, line_with, number_table, table, visible};
use lograft_client::{ValueType, v1};
use lograft_continuous_backup::format_time;

/// After this time, the diff of one value is approximated: it is still correct, but may not be minimal.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

/// What stands in for a secret.
const MASK: &str = "(secret; --reveal shows it)";

/// What is printed with each change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    None,
    Value,
    Diff,
}

/// Renders pages of changes as aligned columns, with one heading. Columns widen if a later page needs that.
#[derive(Debug)]
pub struct ChangeLines {
    with_keys: bool,
    detail: Detail,
    /// The width of each column; empty until the heading is rendered.
    widths: Vec<usize>,
    /// The revision of the last change, whose message is already shown.
    revision: u64,
}

impl ChangeLines {
    pub fn new(with_keys: bool, detail: Detail) -> Self {
        Self { with_keys, detail, widths: Vec::new(), revision: 0 }
    }

    /// Renders the next page. A change's value or diff is indented below it, after the message of its revision.
    pub fn render(&mut self, changes: &[v1::Change]) -> String {
        let row = |change: &v1::Change| {
            let is_first = std::mem::replace(&mut self.revision, change.revision) != change.revision;
            let mut detail = change_detail(change, self.detail);
            if self.detail != Detail::Diff {
                detail = type_diff(change.before.as_ref(), change.after.as_ref()) + &detail;
            }
            if is_first && !change.message.is_empty() {
                detail = format!("message: {}\n{detail}", visible(&change.message, ""));
            }
            (change_row(change, self.with_keys), detail)
        };
        let mut rows: Vec<_> = changes.iter().map(row).collect();
        if self.widths.is_empty() && !rows.is_empty() {
            let head = change_head(self.with_keys);
            self.widths = vec![0; head.len()];
            rows.insert(0, (head.into_iter().map(str::to_owned).collect(), String::new()));
        }
        for (cells, _) in &rows {
            // The last column is not padded.
            for (width, cell) in self.widths.iter_mut().zip(&cells[..cells.len() - 1]) {
                *width = cell.chars().count().max(*width);
            }
        }
        let mut text = String::new();
        for (cells, detail) in rows {
            for (column, (cell, width)) in cells.iter().zip(&self.widths).enumerate() {
                let gap = if column + 1 < cells.len() { width - cell.chars().count() + 2 } else { 0 };
                text += cell;
                text.extend(std::iter::repeat_n(' ', gap));
            }
            text.push('\n');
            text.extend(detail.split_terminator('\n').flat_map(|line| ["    ", line, "\n"]));
        }
        text
    }
}

/// Renders a Changes response.
pub fn changes(format: Format, answer: &v1::ChangesResponse, with_keys: bool, detail: Detail) -> String {
    match format {
        Format::Simple => ChangeLines::new(with_keys, detail).render(&answer.changes),
        Format::Json => changes_as_json(answer, detail),
        Format::Table if answer.changes.is_empty() => String::new(),
        Format::Table => {
            let detail_head = match detail {
                Detail::None => None,
                Detail::Value => Some("VALUE"),
                Detail::Diff => Some("DIFF"),
            };
            let message_head =
                answer.changes.iter().any(|change| !change.message.is_empty()).then_some("MESSAGE");
            let rows = answer.changes.iter().map(|change| {
                let mut row = change_row(change, with_keys);
                row.extend(message_head.map(|_| visible(&change.message, "")));
                row.extend(detail_head.map(|_| multiline_cell(&change_detail(change, detail))));
                row
            });
            table(
                &[change_head(with_keys), Vec::from_iter(message_head), Vec::from_iter(detail_head)].concat(),
                rows,
            )
        }
    }
}

/// Schemas have their own list, so that a script can take each of the `changes` for that of a key.
fn changes_as_json(answer: &v1::ChangesResponse, detail: Detail) -> String {
    let (schemas, changes): (Vec<_>, _) =
        answer.changes.iter().cloned().partition(|change| change.schema.is_some());
    let keys = v1::ChangesResponse { changes, next_page_token: answer.next_page_token.clone(), ..*answer };
    let without_values = lograft_proto::json::changes_without_values(&keys);
    match (detail, schemas.is_empty()) {
        (Detail::None, true) => line(&without_values),
        (Detail::None, false) => line_with(&without_values, json!({"schema_changes": schemas})),
        (Detail::Value | Detail::Diff, true) => line(&keys),
        (Detail::Value | Detail::Diff, false) => line_with(&keys, json!({"schema_changes": schemas})),
    }
}

fn change_head(with_keys: bool) -> Vec<&'static str> {
    ["REVISION", "TIME", "USER", "ACTION", "SIZE", "LEASE"]
        .into_iter()
        .chain(with_keys.then_some("KEY"))
        .collect()
}

fn change_row(change: &v1::Change, with_keys: bool) -> Vec<String> {
    let after = change.after.as_ref();
    let before = change.before.as_ref();
    let (action, leased) = match change.cause() {
        v1::DeleteCause::Deleted => ("delete", before),
        v1::DeleteCause::Expired => ("expire", before),
        v1::DeleteCause::Revoked => ("revoke", before),
        v1::DeleteCause::CauseUnknown => (action(before, after), after),
    };
    let cells = [
        Some(change.revision.to_string()),
        (change.time_ms > 0).then(|| format_time(change.time_ms)),
        (!change.user.is_empty()).then(|| visible(&change.user, "")),
        Some(change.schema.as_ref().map_or(action, schema_action).to_owned()),
        after.map(|after| after.size_bytes.to_string()),
        leased.filter(|version| version.lease != 0).map(|version| id_text(version.lease)),
    ];
    let cells = cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".to_owned()));
    let name = change.schema.as_ref().map_or(change.raw_key(), |schema| schema.prefix.as_bytes());
    cells.chain(with_keys.then(|| cell(name))).collect()
}

fn schema_action(change: &v1::SchemaChange) -> &'static str {
    if change.after.is_some() { "schema set" } else { "schema del" }
}

fn schema_detail(change: &v1::SchemaChange, detail: Detail) -> String {
    let sides = [&change.before, &change.after];
    let [old, new] = sides.map(|side| side.as_ref().map_or("", |schema| &schema.json));
    let overrides = sides.map(|side| side.as_ref().map_or("", |schema| &schema.overrides));
    let mut lines = String::new();
    if detail == Detail::Diff && overrides[0] != overrides[1] {
        let [old, new] = overrides.map(|prefix| if prefix.is_empty() { "none" } else { prefix });
        lines = format!("overrides: {old} -> {new}\n");
    }
    match detail {
        Detail::None => lines,
        Detail::Value | Detail::Diff if change.json_compacted => lines + "(compacted schema)",
        Detail::Value => lines + new,
        Detail::Diff if old == new => lines + "schema: unchanged\n",
        Detail::Diff => lines + &hunks(old, new),
    }
}

fn action(before: Option<&v1::KeyVersion>, after: Option<&v1::KeyVersion>) -> &'static str {
    match (before, after) {
        (_, None) => "delete",
        (None, Some(_)) => "create",
        (Some(_), Some(_)) => "update",
    }
}

fn change_detail(change: &v1::Change, detail: Detail) -> String {
    if let Some(schema) = &change.schema {
        return schema_detail(schema, detail);
    }
    match (detail, &change.after) {
        (Detail::None, _) | (Detail::Value, None) => String::new(),
        (Detail::Value, Some(after)) if after.value_masked => MASK.to_owned(),
        (Detail::Value, Some(after)) => match text(after) {
            Some(text) => text.to_owned(),
            None => format!("({})", describe(Some(after))),
        },
        (Detail::Diff, after) => key_diff(change.before.as_ref(), after.as_ref()),
    }
}

/// Renders a Diff response.
pub fn diff(format: Format, answer: &v1::DiffResponse) -> String {
    diff_below(format, answer, [b"", b""])
}

/// Renders a diff whose keys are relative to a prefix on each side.
pub fn diff_below(format: Format, answer: &v1::DiffResponse, prefixes: [&[u8]; 2]) -> String {
    let body = |diff: &v1::KeyDiff| key_diff(diff.before.as_ref(), diff.after.as_ref());
    match format {
        Format::Simple => {
            let section = |diff: &v1::KeyDiff| {
                let label = |version: &Option<v1::KeyVersion>, revision, prefix| {
                    let absent = if version.is_none() { ", absent" } else { "" };
                    format!("{}\t(revision {revision}{absent})", cell(&[prefix, diff.raw_key()].concat()))
                };
                let before = label(&diff.before, answer.from_revision, prefixes[0]);
                format!(
                    "--- {before}\n+++ {}\n{}",
                    label(&diff.after, answer.to_revision, prefixes[1]),
                    body(diff)
                )
            };
            answer.diffs.iter().map(section).collect()
        }
        Format::Json => line(answer),
        Format::Table if answer.diffs.is_empty() => String::new(),
        Format::Table => {
            let rows = answer.diffs.iter().map(|diff| {
                let action = action(diff.before.as_ref(), diff.after.as_ref());
                [cell(diff.raw_key()), action.to_owned(), multiline_cell(&body(diff))]
            });
            table(&["KEY", "ACTION", "DIFF"], rows)
        }
    }
}

/// Returns a version that has only a value.
pub fn version_of(bytes: &[u8]) -> v1::KeyVersion {
    let (value, value_bytes) = text_or_bytes(bytes);
    v1::KeyVersion { value, value_bytes, size_bytes: bytes.len() as u64, ..Default::default() }
}

/// Returns the two fields that a key or value has on the wire.
pub fn text_or_bytes(bytes: &[u8]) -> (String, Bytes) {
    str::from_utf8(bytes).map_or_else(
        |_| (String::new(), Bytes::copy_from_slice(bytes)),
        |text| (text.to_owned(), Bytes::new()),
    )
}

/// Describes how two versions of a key differ: the lease and the type, then text values as hunks and other values by
/// their sizes.
pub fn key_diff(before: Option<&v1::KeyVersion>, after: Option<&v1::KeyVersion>) -> String {
    let leases = [before, after].map(|version| version.map_or(0, |version| version.lease));
    let mut lines = String::new();
    if leases[0] != leases[1] {
        let [old, new] = leases.map(|lease| if lease == 0 { "none".to_owned() } else { id_text(lease) });
        lines += &format!("lease: {old} -> {new}\n");
    }
    lines += &type_diff(before, after);
    let is_same = before.zip(after).is_some_and(|(old, new)| {
        !old.value_compacted && !new.value_compacted && old.raw_value() == new.raw_value()
    });
    lines += &match [before, after].map(|version| version.map_or(Some(""), text)) {
        _ if is_same => "value: unchanged\n".to_owned(),
        _ if before.iter().chain(&after).any(|version| version.value_masked) => {
            format!("value: {}d {MASK}\n", action(before, after))
        }
        [Some(old), Some(new)] if old != new => hunks(old, new),
        _ => format!("value: {} -> {}\n", describe(before), describe(after)),
    };
    lines
}

/// Returns a line if a key that existed has another type now. A type that a plain write has kept is the same.
fn type_diff(before: Option<&v1::KeyVersion>, after: Option<&v1::KeyVersion>) -> String {
    let Some((before, after)) = before.zip(after) else { return String::new() };
    let [old, new] = [before, after].map(|version| version.r#type.parse::<ValueType>().unwrap_or_default());
    if old.is_like(new) {
        return String::new();
    }
    let note = if old.kind() == new.kind() { " (a slash in the key has another meaning)" } else { "" };
    format!("type: {old} -> {new}{note}\n")
}

/// The hunks of a unified diff.
fn hunks(old: &str, new: &str) -> String {
    // Most values have a single line, for which the search for common lines would take most of the time.
    if ![old, new].iter().any(|text| text.contains('\n') || text.contains('\r')) {
        return match (old, new) {
            ("", _) => ["@@ -0,0 +1 @@\n+", new, "\n"].concat(),
            (_, "") => ["@@ -1 +0,0 @@\n-", old, "\n"].concat(),
            _ => ["@@ -1 +1 @@\n-", old, "\n+", new, "\n"].concat(),
        };
    }

    // Most values have no final line break. That is worth a note only if the other value has one.
    let is_unterminated = !old.ends_with('\n') && !new.ends_with('\n');
    let [old, new] = [old, new]
        .map(|text| if is_unterminated && !text.is_empty() { format!("{text}\n") } else { text.to_owned() });
    TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(&old, &new).unified_diff().to_string()
}

/// The value as text; `None` if it is binary or was compacted.
fn text(version: &v1::KeyVersion) -> Option<&str> {
    str::from_utf8(version.raw_value()).ok().filter(|text| !version.value_compacted && !text.contains('\0'))
}

/// Describes a value without showing it.
fn describe(version: Option<&v1::KeyVersion>) -> String {
    let Some(version) = version else { return "absent".to_owned() };
    let kind = match text(version) {
        Some(_) => "text",
        None if version.value_compacted => "compacted value",
        None => "binary",
    };
    format!("{kind}, {} B", version.size_bytes)
}

fn multiline_cell(text: &str) -> String {
    visible(text.strip_suffix('\n').unwrap_or(text), "\n")
}

/// Renders the status of the history.
pub fn status(format: Format, answer: &v1::HistoryStatusResponse) -> String {
    let limit = size(answer.limit_bytes) + if answer.default_limit { " (default)" } else { "" };
    let time = (answer.oldest_time_ms > 0).then(|| format_time(answer.oldest_time_ms));
    let used = size(answer.size_bytes);
    let oldest = answer.oldest_revision;
    match format {
        Format::Simple => {
            let since = time.map_or(String::new(), |time| format!(", complete since {time}"));
            format!("size {used}, limit {limit}, oldest revision {oldest}{since}\n")
        }
        Format::Json => line(answer),
        Format::Table => table(
            &["SIZE", "LIMIT", "OLDEST REVISION", "COMPLETE SINCE"],
            [[used, limit, oldest.to_string(), time.unwrap_or_default()]],
        ),
    }
}

/// Formats a size in the largest unit that it reaches.
pub fn size(bytes: u64) -> String {
    let unit =
        [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)].into_iter().find(|(_, unit)| bytes >= *unit);
    match unit {
        Some((name, unit)) if bytes.is_multiple_of(unit) => format!("{} {name}", bytes / unit),
        Some((name, unit)) => format!("{:.1} {name}", bytes as f64 / unit as f64),
        None => format!("{bytes} B"),
    }
}

/// Renders the response to a compaction at `revision`.
pub fn compacted(format: Format, revision: u64, answer: &v1::CompactResponse) -> String {
    match format {
        Format::Simple => format!("compacted the history before revision {revision}\n"),
        Format::Json => line(&json!({"header": answer.header, "compacted_revision": revision})),
        Format::Table => number_table("COMPACTED REVISION", revision),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(value: &[u8]) -> v1::KeyVersion {
        v1::KeyVersion {
            value_bytes: value.to_vec().into(),
            size_bytes: value.len() as u64,
            ..Default::default()
        }
    }

    fn compacted_version() -> v1::KeyVersion {
        v1::KeyVersion { size_bytes: 9000, value_compacted: true, ..Default::default() }
    }

    #[test]
    fn text_is_diffed_by_line_and_other_values_by_size() {
        let diff = |old: &[u8], new: &[u8]| key_diff(Some(&version(old)), Some(&version(new)));
        for (old, new) in [("a", "b"), ("", "b"), ("a", "")] {
            let terminated = |text: &str| if text.is_empty() { String::new() } else { format!("{text}\n") };
            assert_eq!(hunks(old, new), hunks(&terminated(old), &terminated(new)));
        }
        assert_eq!(diff(b"a", b"a\nb"), "@@ -1 +1,2 @@\n a\n+b\n");
        assert_eq!(diff(b"a\n", b"a"), "@@ -1 +1 @@\n-a\n+a\n\\ No newline at end of file\n");
        assert_eq!(diff(b"a", b"\xff\xfe"), "value: text, 1 B -> binary, 2 B\n");
        assert_eq!(key_diff(None, Some(&version(b""))), "value: absent -> text, 0 B\n");
        let leased = v1::KeyVersion { lease: 7, ..version(b"a") };
        assert_eq!(key_diff(Some(&version(b"a")), Some(&leased)), "lease: none -> 7\nvalue: unchanged\n");
    }

    #[test]
    fn a_change_of_the_type_alone_is_shown() {
        let typed = |value_type: &str| v1::KeyVersion { r#type: value_type.to_owned(), ..version(b"1") };
        for (old, new, line) in [
            ("", "number", "type: none -> number\n"),
            ("number", "number?", ""),
            ("text", "text:n", "type: text -> text:n (a slash in the key has another meaning)\n"),
        ] {
            assert_eq!(key_diff(Some(&typed(old)), Some(&typed(new))), format!("{line}value: unchanged\n"));
        }
    }

    #[test]
    fn the_change_of_a_schema_never_looks_like_that_of_a_key() {
        let before =
            Some(v1::Schema { prefix: "app/".into(), json: "{}".into(), overrides: "hosts/".into() });
        let schema = Some(v1::SchemaChange { prefix: "app/".into(), before, ..Default::default() });
        let change = v1::Change { revision: 7, message: "why".into(), schema, ..Default::default() };
        let answer = v1::ChangesResponse { changes: vec![change], ..Default::default() };
        let text = changes(Format::Simple, &answer, true, Detail::Diff);
        let expected = "schema del  -     -      app/\n    message: why\n    overrides: hosts/ -> none\n    @@ -1 +0,0 @@\n    -{}\n";
        assert!(text.ends_with(expected), "{text}");

        let json: serde_json::Value =
            serde_json::from_str(&changes(Format::Json, &answer, true, Detail::None)).unwrap();
        assert_eq!(
            (&json["changes"], &json["schema_changes"][0]["schema"]["prefix"]),
            (&json!([]), &json!("app/"))
        );
    }

    #[test]
    fn a_compacted_value_never_looks_empty() {
        let diff = key_diff(Some(&compacted_version()), Some(&version(b"")));
        assert_eq!(diff, "value: compacted value, 9000 B -> text, 0 B\n");
        let change = v1::Change { after: Some(compacted_version()), ..Default::default() };
        assert_eq!(change_detail(&change, Detail::Value), "(compacted value, 9000 B)");
        let json = line(&change);
        assert!(json.contains(r#""value_compacted":true"#) && !json.contains(r#""value":"#), "{json}");
    }

    #[test]
    fn pages_share_one_heading_and_keys_are_escaped() {
        let change = v1::Change {
            revision: 812,
            time_ms: 1_000_000_000_000,
            user: "ann".to_owned(),
            key: "a\nb".to_owned(),
            after: Some(version(b"x\ny")),
            ..Default::default()
        };
        let mut lines = ChangeLines::new(true, Detail::Value);
        let head = "REVISION  TIME                      USER  ACTION  SIZE  LEASE  KEY\n";
        let row = "812       2001-09-09T01:46:40.000Z  ann   create  3     -      a\\nb\n    x\n    y\n";
        assert_eq!(lines.render(std::slice::from_ref(&change)), format!("{head}{row}"));
        assert_eq!(lines.render(&[change]), row);
    }
}
