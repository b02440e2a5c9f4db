//! The output of `status`, `health` and `doctor`.

use lograft_client::{Error, HttpUrl, v1};
use lograft_diagnosis::{self as diagnosis, Finding, Grade, Health, Inquiry, term};
use lograft_proto::json::id_text;
use serde_json::{Value, json};

use super::{history, line, table};
use crate::cli::args::Format;

/// Summarizes the statuses and their findings in one line.
pub fn verdict(asked: &[Inquiry<'_>], findings: &[Finding]) -> String {
    let statuses: Vec<_> = asked.iter().filter_map(|asked| asked.answer.as_ref().ok()).collect();
    if statuses.is_empty() {
        return "unknown: no endpoint returned its status\n".to_owned();
    }
    let count = |grade| findings.iter().filter(|finding| finding.grade == grade).count();
    let errors = count(Grade::Error);
    let warnings = count(Grade::Warning);
    let state = Health::new(asked, findings).as_str();
    let members = statuses.iter().map(|status| status.members.len()).max().unwrap_or(0);
    let plural = |count: usize, noun: &str| {
        (count > 0).then(|| format!("{count} {noun}{}", if count == 1 { "" } else { "s" }))
    };
    let facts = [
        Some(
            diagnosis::leader(asked)
                .map_or_else(|| "no leader".to_owned(), |(name, _)| format!("{name} leads")),
        ),
        Some(format!("{} of {} endpoints responding", statuses.len(), asked.len())),
        plural(errors, "error"),
        plural(warnings, "warning"),
        plural(members.saturating_sub(asked.len()), "member")
            .map(|rest| format!("{rest} not queried (use --cluster)")),
    ];
    format!("{state}: {}\n", facts.into_iter().flatten().collect::<Vec<_>>().join(", "))
}

/// Renders Status responses. The simple format omits endpoints that failed.
pub fn status(format: Format, answers: &[(String, Result<v1::StatusResponse, Error>)]) -> String {
    let good = || answers.iter().filter_map(|(endpoint, answer)| Some((endpoint, answer.as_ref().ok()?)));
    match format {
        Format::Simple => good().map(|(endpoint, answer)| status_line(endpoint, answer)).collect(),
        Format::Json => {
            let documents = answers.iter().map(|(endpoint, answer)| match answer {
                Ok(answer) => json!({"endpoint": endpoint, "status": answer}),
                Err(error) => json!({"endpoint": endpoint, "error": error.to_string()}),
            });
            line(&documents.collect::<Value>())
        }
        Format::Table => {
            let mut head = vec![
                "ENDPOINT",
                "NAME",
                "ROLE",
                "LEADER",
                "TERM",
                "LAST",
                "COMMIT",
                "APPLIED",
                "KEYS",
                "LOG BYTES",
                "SNAPSHOT",
                "SNAPSHOT BYTES",
                "MEMORY",
                "DATA",
                "DISK",
                "VERSION",
            ];
            head.extend(good().any(|(_, answer)| answer.backup.is_some()).then_some("BACKUP"));
            let rows = answers.iter().map(|(endpoint, answer)| {
                let Ok(answer) = answer else {
                    let name = good().find_map(|(_, other)| name_of(endpoint, other));
                    return vec![endpoint.clone(), name.unwrap_or_default(), "unreachable".to_owned()];
                };
                vec![
                    endpoint.clone(),
                    answer.name.clone(),
                    answer.role.clone(),
                    leader_name(answer),
                    term(answer).to_string(),
                    answer.last_index.to_string(),
                    answer.commit_index.to_string(),
                    answer.applied_index.to_string(),
                    answer.keys.to_string(),
                    answer.log_size_bytes.to_string(),
                    answer.snapshot_index.to_string(),
                    answer.snapshot_size_bytes.to_string(),
                    answer.memory.as_ref().map(used_memory).unwrap_or_default(),
                    answer.memory.as_ref().map(data_memory).unwrap_or_default(),
                    disk(answer, good().map(|(_, other)| other)).to_owned(),
                    answer.version.clone(),
                ]
                .into_iter()
                .chain(backup(answer))
                .collect()
            });
            table(&head, rows)
        }
    }
}

/// The DISK column: data loss as detected by any current or former leader, or else the node's own disk-full flag.
fn disk<'a>(
    answer: &v1::StatusResponse,
    mut others: impl Iterator<Item = &'a v1::StatusResponse>,
) -> &'static str {
    let node = answer.header.as_ref().map_or(0, |header| header.node_id);
    let has_lost_data = |member: &v1::Member| member.id == node && member.data_loss_count > 0;
    if others.any(|other| other.members.iter().any(has_lost_data)) {
        "HAS LOST DATA"
    } else if answer.disk_full {
        "FULL"
    } else {
        "ok"
    }
}

/// Looks up the name of the member at `endpoint` in another node's member list.
fn name_of(endpoint: &str, answer: &v1::StatusResponse) -> Option<String> {
    let url = HttpUrl::parse_endpoint(endpoint).ok()?.to_string();
    let member = answer.members.iter().find(|member| member.client_urls.contains(&url));
    member.map(|member| member.name.clone())
}

/// The label of a finding.
pub const fn grade(grade: Grade) -> &'static str {
    match grade {
        Grade::Ok => "ok",
        Grade::Warning => "warning",
        Grade::Error => "ERROR",
    }
}

/// Renders diagnostic findings.
pub fn findings(format: Format, findings: &[Finding]) -> String {
    match format {
        Format::Simple => findings
            .iter()
            .map(|finding| format!("{:<7}  {}\n", grade(finding.grade), finding.text))
            .collect(),
        Format::Json => line(&findings),
        Format::Table => {
            let rows = findings
                .iter()
                .map(|found| [grade(found.grade), found.member.as_deref().unwrap_or_default(), &found.text]);
            table(&["GRADE", "MEMBER", "FINDING"], rows)
        }
    }
}

/// Renders the health check result of each endpoint, in the words for success and failure.
pub fn health<A>(
    format: Format,
    (passed, failed): (&str, &str),
    answers: &[(String, Result<A, Error>)],
) -> String {
    let describe = |answer: &Result<A, Error>| match answer {
        Ok(_) => (passed, String::new()),
        Err(error) => (failed, error.to_string()),
    };
    match format {
        Format::Simple => {
            let line = |(endpoint, answer): &(String, Result<A, Error>)| match describe(answer) {
                (healthy, why) if why.is_empty() => format!("{endpoint}, {healthy}\n"),
                (unhealthy, why) => format!("{endpoint}, {unhealthy}: {why}\n"),
            };
            answers.iter().map(line).collect()
        }
        Format::Json => {
            let documents = answers.iter().map(|(endpoint, answer)| match answer {
                Ok(_) => json!({"endpoint": endpoint, "health": true}),
                Err(error) => json!({"endpoint": endpoint, "health": false, "error": error.to_string()}),
            });
            line(&documents.collect::<Value>())
        }
        Format::Table => {
            let rows = answers.iter().map(|(endpoint, answer)| {
                let (health, why) = describe(answer);
                [endpoint.clone(), health.to_owned(), why]
            });
            table(&["ENDPOINT", "HEALTH", "ERROR"], rows)
        }
    }
}

fn status_line(endpoint: &str, answer: &v1::StatusResponse) -> String {
    format!(
        "{endpoint}, {}, {}, leader {}, term {}, last {}, commit {}, applied {}, keys {}, {}version {}{}\n",
        answer.name,
        answer.role,
        leader_name(answer),
        term(answer),
        answer.last_index,
        answer.commit_index,
        answer.applied_index,
        answer.keys,
        answer.memory.as_ref().map(memory_by_purpose).unwrap_or_default(),
        answer.version,
        [
            if answer.disk_full { ", DISK FULL" } else { "" }.to_owned(),
            losses(answer),
            backup(answer).map_or_else(String::new, |backup| format!(", backup {backup}"))
        ]
        .concat(),
    )
}

fn memory_by_purpose(memory: &v1::MemoryStatus) -> String {
    format!(
        "memory {} (data {}; history {}; records {}; buffers {}; other {}), ",
        used_memory(memory),
        data_memory(memory),
        history::size(memory.history_bytes),
        history::size(memory.records_bytes),
        history::size(memory.buffers_bytes),
        history::size(memory.other_bytes),
    )
}

fn used_memory(memory: &v1::MemoryStatus) -> String {
    size_and_limit(memory.used_bytes, memory.limit_bytes)
}

fn data_memory(memory: &v1::MemoryStatus) -> String {
    size_and_limit(memory.data_bytes, memory.data_limit_bytes)
}

fn size_and_limit(bytes: u64, limit_bytes: u64) -> String {
    match limit_bytes {
        0 => history::size(bytes),
        _ => format!("{} of {}", history::size(bytes), history::size(limit_bytes)),
    }
}

/// The state of the continuous backup, if the node has one.
fn backup(answer: &v1::StatusResponse) -> Option<String> {
    let backup = answer.backup.as_ref()?;
    let unknown = if backup.uploading { "no upload yet" } else { "by the leader" };
    let newest = lograft_diagnosis::newest_backed_up(answer).unwrap_or_else(|| unknown.to_owned());
    let text = format!("{newest}, {}", lograft_diagnosis::last_backup_check(backup, answer.clock_ms));
    if lograft_diagnosis::is_backup_behind(backup) {
        return Some(format!("BEHIND: {text}"));
    }
    Some(if backup.check_error.is_empty() { text } else { format!("FAILING: {text}") })
}

/// The members that a leader has found to have lost data.
fn losses(answer: &v1::StatusResponse) -> String {
    let with_data_loss = answer.members.iter().filter(|member| member.data_loss_count > 0);
    with_data_loss.map(|member| format!(", {} HAS LOST DATA", member.name)).collect()
}

/// The leader's name, or its ID if it is not in the member list; "none" if there is no leader.
pub fn leader_name(answer: &v1::StatusResponse) -> String {
    if answer.leader_id == 0 {
        return "none".to_owned();
    }
    let leader = answer.members.iter().find(|member| member.id == answer.leader_id);
    leader.map_or_else(|| id_text(answer.leader_id), |member| member.name.clone())
}
