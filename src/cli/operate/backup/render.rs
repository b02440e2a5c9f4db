//! Renders the results of `snapshot`, `backup`, `restore` and `verify` as plain lines, JSON or a table.

use std::path::Path;

use lograft_storage::inspect::Problem;
use lograft_storage::snapshot::BackupStamp;
use serde_json::{Value, json};

use crate::cli::args::Format;
use crate::cli::render::{line, table};
use crate::cli::terminal::output::visible;
use lograft_etcd_files::{EtcdError, EtcdFacts};
use lograft_proto::json::id_text;
use lograft_proto::v1;
use lograft_server::data_dir::restore::RestoreReport;
use lograft_server::data_dir::verify::{EtcdFindings, FileFacts, FileFindings, Findings, LogFindings};

#[cfg(test)]
mod tests;

/// Renders the result of `snapshot`.
pub(super) fn snapshot(format: Format, answer: v1::SnapshotResponse) -> String {
    match format {
        Format::Simple => {
            format!("index {}, keys {}, bytes {}\n", answer.index, answer.keys, answer.size_bytes)
        }
        Format::Json => line(&answer),
        Format::Table => table(&["INDEX", "KEYS", "BYTES"], [[answer.index, answer.keys, answer.size_bytes]]),
    }
}

/// Renders the result of `backup`.
pub(super) fn backup(format: Format, path: &Path, facts: &FileFacts) -> String {
    match format {
        Format::Simple => format!("{}: {}\n", shown(path), summary(facts)),
        Format::Json => line(&file_document(path, facts)),
        Format::Table => parts_table(&[part("file", path, Ok(summary(facts)))]),
    }
}

/// Renders the result of `backup --format etcd`.
pub(super) fn etcd_backup(format: Format, path: &Path, revision: u64, size_bytes: u64) -> String {
    let summary = format!("etcd snapshot, revision {revision}, bytes {size_bytes}");
    match format {
        Format::Simple => format!("{}: {summary}\n", shown(path)),
        Format::Json => line(
            &json!({ "file": path.display().to_string(), "revision": revision, "size_bytes": size_bytes }),
        ),
        Format::Table => parts_table(&[part("file", path, Ok(summary))]),
    }
}

/// Renders why `restore --if-new` has done nothing.
pub(super) fn restore_skipped(format: Format, reason: &str) -> String {
    match format {
        Format::Simple | Format::Table => format!("skipped the restore: {reason}\n"),
        Format::Json => line(&json!({"skipped": reason})),
    }
}

/// Renders the result of `restore`.
pub(super) fn restored(format: Format, dir: &Path, restored: &RestoreReport) -> String {
    let meta = &restored.meta;
    let header = &restored.header;
    match format {
        Format::Simple => format!(
            "{}: node {} of the new cluster {}, index {}, revision {}, keys {}{}{}\n",
            shown(dir),
            meta.name,
            meta.cluster_id,
            header.last.index,
            header.revision,
            header.keys,
            origin(restored.stamp.as_ref()),
            restored
                .etcd
                .as_ref()
                .map_or_else(String::new, |etcd| format!(", leases {}, from etcd", etcd.leases))
        ),
        Format::Json => line(&with_origin(
            restored.stamp.as_ref(),
            json!({
                "dir": dir.display().to_string(),
                "name": meta.name,
                "cluster_id": id_text(meta.cluster_id.get()),
                "node_id": id_text(meta.node_id.get()),
                "index": header.last.index.get(),
                "revision": header.revision.get(),
                "keys": header.keys,
                "size_bytes": restored.size_bytes,
                "state_hash": format!("{:032x}", header.state_hash),
            }),
        )),
        Format::Table => {
            let row = [
                shown(dir),
                meta.name.clone(),
                meta.cluster_id.to_string(),
                header.last.index.to_string(),
                header.revision.to_string(),
                header.keys.to_string(),
            ];
            table(&["DIR", "NAME", "CLUSTER", "INDEX", "REVISION", "KEYS"], [row])
        }
    }
}

/// Renders the result of `verify`.
pub(super) fn findings(format: Format, path: &Path, findings: &Findings) -> String {
    match format {
        Format::Simple => parts(path, findings).iter().map(Part::line).collect(),
        Format::Json => line(&document(path, findings)),
        Format::Table => parts_table(&parts(path, findings)),
    }
}

/// Renders the result of `verify` for running nodes.
pub(super) fn scrubbed(
    format: Format,
    answers: &[(String, Result<v1::VerifyResponse, lograft_client::Error>)],
) -> String {
    let mut parts = Vec::new();
    let mut documents = Vec::new();
    for (endpoint, answer) in answers {
        let part = |state, details: &str| Part {
            kind: "node",
            path: visible(endpoint, ""),
            state,
            details: visible(details, ""),
        };
        let pass = answer
            .clone()
            .unwrap_or_else(|error| v1::VerifyResponse { error: error.to_string(), ..Default::default() });
        for incident in &pass.incidents {
            parts.push(part(if incident.repaired { "REPAIRED" } else { "CORRUPT" }, &incident.detail));
        }
        if !pass.error.is_empty() {
            parts.push(part("UNCHECKED", &pass.error));
        } else if pass.incidents.is_empty() {
            parts.push(part("intact", &format!("{} bytes in memory and on disk", pass.checked_bytes)));
        }
        let whole = pass.incidents.is_empty() && pass.error.is_empty();
        documents.push(json!({"endpoint": endpoint, "whole": whole, "pass": pass}));
    }
    match format {
        Format::Simple => parts.iter().map(Part::line).collect(),
        Format::Json => line(&documents),
        Format::Table => parts_table(&parts),
    }
}

/// The verification result of one snapshot file or of the log.
struct Part {
    kind: &'static str,
    path: String,
    state: &'static str,
    details: String,
}

fn part(kind: &'static str, path: &Path, result: Result<String, String>) -> Part {
    let (state, details) = match result {
        Ok(details) => ("intact", details),
        Err(details) => ("CORRUPT", details),
    };
    Part { kind, path: shown(path), state, details }
}

impl Part {
    fn line(&self) -> String {
        let Self { kind, path, state, details } = self;
        format!("{path}: {kind}, {state}: {details}\n")
    }
}

fn parts(path: &Path, findings: &Findings) -> Vec<Part> {
    let render_file = |file: &FileFindings| {
        let result = file.result.as_ref().map(summary).map_err(|error| visible(&error.to_string(), ""));
        let part = part("snapshot", &file.path, result);
        if file.is_newer() { Part { state: "NEWER", ..part } } else { part }
    };
    let mut parts: Vec<Part> = findings.files.iter().map(render_file).collect();
    parts.extend(findings.etcd.as_ref().map(etcd_part));
    parts.extend(
        findings
            .corrupt_copies
            .iter()
            .map(|file| part("metadata", file, Err("at least one of two copies is lost".to_owned()))),
    );
    parts.extend(findings.log.as_ref().map(|log| part("log", path, log_summary(log))));
    parts.extend(
        findings.refusal.as_ref().map(|error| Part {
            state: "REFUSED",
            ..part("node", path, Err(visible(&error.to_string(), "")))
        }),
    );
    parts
}

fn etcd_part(etcd: &EtcdFindings) -> Part {
    let result = etcd.result.as_ref().map(etcd_summary).map_err(|error| visible(&error.to_string(), ""));
    let part = part("etcd snapshot", &etcd.path, result);
    if matches!(etcd.result, Err(EtcdError::TooLarge(_))) { Part { state: "REFUSED", ..part } } else { part }
}

fn etcd_summary(facts: &EtcdFacts) -> String {
    let EtcdFacts { revision, keys, leases, size_bytes, .. } = facts;
    let checksum = if facts.has_sha256 { "SHA-256 verified" } else { "no checksum" };
    format!("revision {revision}, keys {keys}, leases {leases}, bytes {size_bytes}, {checksum}")
}

fn etcd_document(etcd: &EtcdFindings) -> Value {
    let file = etcd.path.display().to_string();
    match &etcd.result {
        Ok(facts) => json!({
            "file": file,
            "format": "etcd",
            "revision": facts.revision.get(),
            "keys": facts.keys,
            "leases": facts.leases,
            "size_bytes": facts.size_bytes,
            "has_sha256": facts.has_sha256,
            "auth_enabled": facts.auth_enabled,
            "warnings": facts.warnings,
        }),
        Err(error) => json!({"file": file, "format": "etcd", "error": error.to_string()}),
    }
}

fn parts_table(parts: &[Part]) -> String {
    let rows = parts.iter().map(|Part { kind, path, state, details }| [path, *kind, *state, details]);
    table(&["PATH", "TYPE", "STATE", "DETAILS"], rows)
}

fn summary(facts: &FileFacts) -> String {
    let header = &facts.header;
    format!(
        "index {}, revision {}, keys {}, bytes {}, cluster {}{}",
        header.last.index,
        header.revision,
        header.keys,
        facts.size_bytes,
        header.cluster,
        origin(facts.stamp.as_ref())
    )
}

/// Describes when and by which version a backup was taken.
fn origin(stamp: Option<&BackupStamp>) -> String {
    stamp.map_or_else(String::new, |BackupStamp { taken_at, version }| {
        visible(&format!(", taken {taken_at} by lograft {version}"), "")
    })
}

/// Adds a backup's creation time and Lograft version to a JSON document.
fn with_origin(stamp: Option<&BackupStamp>, mut document: Value) -> Value {
    if let Some(BackupStamp { taken_at, version }) = stamp {
        document["taken_at"] = json!(taken_at);
        document["version"] = json!(version);
    }
    document
}

fn log_summary(log: &LogFindings) -> Result<String, String> {
    let entries = match log.entries {
        Some((first, last)) => format!("entries {first} to {}", last.index),
        None => "no entries".to_owned(),
    };
    match &log.problem {
        None => Ok(entries),
        Some(torn @ Problem::Torn(_)) => Ok(format!("{entries}; {torn}")),
        Some(Problem::NoLog(_)) => Ok("not created yet".to_owned()),
        Some(problem @ Problem::Corrupt(_)) => Err(problem.to_string()),
    }
}

fn document(path: &Path, findings: &Findings) -> Value {
    let render_file = |file: &FileFindings| match &file.result {
        Ok(facts) => file_document(&file.path, facts),
        Err(error) => json!({"file": file.path.display().to_string(), "error": error.to_string()}),
    };
    let (_, corrupt) = findings.count();
    let mut document = json!({
        "path": path.display().to_string(),
        "whole": corrupt == 0,
        "files": findings.files.iter().map(render_file).chain(findings.etcd.iter().map(etcd_document)).collect::<Vec<_>>(),
    });
    if let Some(meta) = &findings.meta {
        document["name"] = json!(meta.name);
        if !findings.corrupt_copies.is_empty() {
            document["corrupt_metadata"] = findings.corrupt_copies.iter().map(|file| shown(file)).collect();
        }
        document["cluster_id"] = json!(id_text(meta.cluster_id.get()));
        document["node_id"] = json!(id_text(meta.node_id.get()));
    }
    if let Some(log) = &findings.log {
        document["log"] = log_document(log);
    }
    if let Some(error) = &findings.refusal {
        document["refused"] = json!(error.to_string());
    }
    document
}

fn log_document(log: &LogFindings) -> Value {
    let mut document = json!({});
    if let Some((first, last)) = log.entries {
        document["first_index"] = json!(first.get());
        document["last_index"] = json!(last.index.get());
        document["last_term"] = json!(last.term.get());
    }
    match &log.problem {
        None | Some(Problem::NoLog(_)) => {}
        Some(torn @ Problem::Torn(_)) => document["torn"] = json!(torn.to_string()),
        Some(problem @ Problem::Corrupt(_)) => document["error"] = json!(problem.to_string()),
    }
    document
}

fn file_document(path: &Path, facts: &FileFacts) -> Value {
    let header = &facts.header;
    let document = json!({
        "file": path.display().to_string(),
        "cluster_id": id_text(header.cluster.get()),
        "index": header.last.index.get(),
        "term": header.last.term.get(),
        "revision": header.revision.get(),
        "keys": header.keys,
        "size_bytes": facts.size_bytes,
        "state_hash": format!("{:032x}", header.state_hash),
        "crc32c": facts.id.crc32c,
    });
    with_origin(facts.stamp.as_ref(), document)
}

fn shown(path: &Path) -> String {
    visible(&path.display().to_string(), "")
}
