//! `lograft log`: prints the log of a stopped node as JSON lines.
//!
//! Segment files still contain entries that a later leader has overwritten. By default only live entries are printed,
//! which takes two passes: the first finds the live entries. `--records` prints every record. Snapshots cover the
//! history before the log; stderr lists them, along with the log's first index.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::json;

use lograft_node::SnapshotInfo;
use lograft_storage::inspect::{InspectedRecord, Problem, records};
use lograft_storage::{Directory, DirectoryError, HostOs, RecordKind};
use lograft_types::{EntryId, EntryKind};

use lograft_actor::snapshot_files;

use crate::cli::args::check_symlinks;
use crate::cli::command_line::LogArgs;
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::terminal::output;

#[cfg(test)]
mod tests;

/// Output is written in chunks of about this size.
const PIECE_BYTES: usize = 64 << 10;

/// Prints the log of the node whose data directory this is.
pub(crate) fn run(args: &LogArgs) -> Result<(), Failure> {
    check_symlinks(&args.dir)?;
    // Hold the lock until the end, so that no node starts and writes while we read.
    let directory = Directory::open_for_inspection(&args.dir).map_err(refused)?;
    let Some(meta) = directory.meta() else {
        let message = format!("{} is not a data directory of lograft", args.dir.display());
        return Err(Failure::invalid(message));
    };
    let files = snapshot_files::frames_in(&args.dir, meta.cluster_id);
    let files = files.map_err(|error| Failure::error(error.to_string()))?;
    let snapshot = files.first().map_or(EntryId::ORIGIN, |file| file.last);
    let read = || records(HostOs, &args.dir, meta.identity(), snapshot);
    let live = live_entries(read());
    if let Some(line) = beginning(&files, &live) {
        print_stderr(&line);
    }
    let mut waiting = String::new();
    let problem = print_log(read(), &live, args, &mut |line| {
        waiting.extend([&line, "\n"]);
        if waiting.len() < PIECE_BYTES { Ok(()) } else { output::print(&std::mem::take(&mut waiting)) }
    })?;
    output::print(&waiting)?;
    match problem {
        None => Ok(()),
        Some(torn @ Problem::Torn(_)) => {
            print_stderr(&torn.to_string());
            Ok(())
        }
        Some(problem @ (Problem::NoLog(_) | Problem::Corrupt(_))) => Err(Failure::error(problem.to_string())),
    }
}

fn refused(error: DirectoryError) -> Failure {
    match error {
        DirectoryError::InUse { path } => Failure::error(format!(
            "{} is in use: the log of a running node cannot be read; stop the node first, or use `lograft status`",
            path.display()
        )),
        error @ DirectoryError::NoMeta { .. } => Failure::invalid(error.to_string()),
        error => Failure::error(error.to_string()),
    }
}

/// Describes the compacted history: the log's first index and the available snapshots. `None` if the log is complete.
fn beginning(files: &[SnapshotInfo], live: &Live) -> Option<String> {
    let first = live.first_key_value().map(|(index, _)| *index);
    if files.is_empty() && first.is_none_or(|first| first == 1) {
        return None;
    }
    let log =
        first.map_or("the log has no entries".to_owned(), |first| format!("the log begins at index {first}"));
    let each: Vec<String> =
        files.iter().map(|file| format!("{} ({} bytes)", file.last.index, file.size_bytes)).collect();
    let files = if each.is_empty() { "none".to_owned() } else { each.join(", ") };
    Some(format!("{log}; snapshots at index: {files}"))
}

/// Maps the index of each live (not overwritten) entry to its record number.
type Live = BTreeMap<u64, usize>;

fn live_entries(records: impl Iterator<Item = Result<InspectedRecord, Problem>>) -> Live {
    let mut live = Live::new();
    for (number, record) in records.map_while(Result::ok).enumerate() {
        match record.kind {
            RecordKind::Entry(_) => {
                // An entry replaces the one at its index and all after it.
                drop(live.split_off(&record.index.get()));
                live.insert(record.index.get(), number);
            }
            RecordKind::Reset => live.clear(),
            RecordKind::SegmentStart
            | RecordKind::HardState
            | RecordKind::SyncMarker
            | RecordKind::SegmentEnd => {}
        }
    }
    live
}

type Print<'a> = &'a mut dyn FnMut(String) -> Result<(), Failure>;

/// Prints the live entries, or with `--records` every record. Returns the problem that has ended the log early.
fn print_log(
    records: impl Iterator<Item = Result<InspectedRecord, Problem>>,
    live: &Live,
    args: &LogArgs,
    print: Print<'_>,
) -> Result<Option<Problem>, Failure> {
    let mut printed = 0;
    let mut begun = args.from == 0;
    for (number, record) in records.enumerate() {
        let record = match record {
            Ok(record) => record,
            Err(problem) => return Ok(Some(problem)),
        };
        let index = record.index.get();
        if args.records {
            // Start at the first entry at or after `--from`. Records other than entries are not ordered by index.
            begun |= matches!(record.kind, RecordKind::Entry(_)) && index >= args.from;
            if !begun {
                continue;
            }
            print(record_line(&record))?;
        } else {
            let RecordKind::Entry(kind) = record.kind else { continue };
            if live.get(&index) != Some(&number) || index < args.from {
                continue;
            }
            print(entry_line(kind, &record))?;
        }
        printed += 1;
        if printed == args.limit {
            break;
        }
    }
    Ok(None)
}

/// An entry with its command. The command's JSON is copied from the log, with raw values as base64.
fn entry_line(kind: EntryKind, record: &InspectedRecord) -> String {
    let index = record.index;
    let term = record.term;
    match kind {
        EntryKind::NoOp => format!(r#"{{"index":{index},"term":{term},"command":null,"kind":"no-op"}}"#),
        EntryKind::Normal => match object_text(&lograft_kv::entry_as_json(&record.payload)) {
            Some("") => format!(r#"{{"index":{index},"term":{term}}}"#),
            Some(inner) => format!(r#"{{"index":{index},"term":{term},{inner}}}"#),
            None => format!(r#"{{"index":{index},"term":{term},{}}}"#, payload64(&record.payload)),
        },
        EntryKind::Configuration => {
            let configuration = match object_text(&record.payload) {
                Some(inner) => format!(r#""configuration":{{{inner}}}"#),
                None => payload64(&record.payload),
            };
            format!(r#"{{"index":{index},"term":{term},"kind":"configuration",{configuration}}}"#)
        }
    }
}

/// A record with its position in the files and, for an entry, its command.
fn record_line(record: &InspectedRecord) -> String {
    let location = format!(
        r#""segment":{},"offset":{},"record":"{}","durable":{}"#,
        record.segment,
        record.offset,
        record.kind.as_str(),
        record.durable
    );
    let mut fields = vec![location];
    match record.kind {
        RecordKind::Entry(kind) => {
            let line = entry_line(kind, record);
            fields.extend(line.strip_prefix('{').and_then(|line| line.strip_suffix('}')).map(str::to_owned));
        }
        RecordKind::Reset | RecordKind::SegmentStart => {
            fields.push(format!(r#""index":{},"term":{}"#, record.index, record.term));
        }
        RecordKind::SegmentEnd => fields.push(format!(r#""next_segment":{}"#, record.index)),
        RecordKind::HardState | RecordKind::SyncMarker => {}
    }
    if let Some(state) = record.hard_state {
        let vote = json!(state.vote.map(|vote| vote.to_string()));
        fields.push(format!(r#""hard_state":{{"term":{},"vote":{vote}}}"#, state.term));
    }
    format!("{{{}}}", fields.join(","))
}

/// The text between the braces of a JSON object.
fn object_text(payload: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(payload).ok()?.trim();
    serde_json::from_str::<serde_json::Map<String, serde_json::Value>>(text).ok()?;
    // A line break between the fields would split the output line.
    let inner = text.strip_prefix('{')?.strip_suffix('}')?.trim();
    (!inner.contains(['\n', '\r'])).then_some(inner)
}

fn payload64(payload: &[u8]) -> String {
    format!(r#""payload64":"{}""#, BASE64.encode(payload))
}
