//! Renders the plan and the outcome of an undo. Both take all responses of the undo, merged into one.

use serde_json::json;

use super::{Format, cell, line, line_with, table};
use lograft_client::v1;
use lograft_client::v1::undo_key::Action;
pub use lograft_import::count_keys;

/// The actions, in the order in which they are counted.
const ACTIONS: [Action; 5] =
    [Action::Create, Action::Restore, Action::Delete, Action::SkipChanged, Action::SkipLeaseExpired];

/// Whether the undo writes this key, rather than leaving it alone.
pub fn is_write(key: &v1::UndoKey) -> bool {
    match key.action() {
        Action::Create | Action::Restore | Action::Delete => true,
        Action::SkipChanged | Action::SkipLeaseExpired => false,
    }
}

/// Formats the number of keys and schemas: "2 keys and 1 schema"; `None` if there are none.
pub fn count_all<'a>(all: impl Iterator<Item = &'a v1::UndoKey>) -> Option<String> {
    let (schemas, keys): (Vec<&v1::UndoKey>, _) = all.partition(|key| key.schema);
    let schemas_text = format!("{} {}", schemas.len(), if schemas.len() == 1 { "schema" } else { "schemas" });
    match (keys.len(), schemas.len()) {
        (0, 0) => None,
        (keys, 0) => Some(count_keys(keys)),
        (0, _) => Some(schemas_text),
        (keys, _) => Some(format!("{} and {schemas_text}", count_keys(keys))),
    }
}

/// Renders a plan: at most `max_keys` of its keys, then a summary. JSON always has all keys.
pub fn plan(format: Format, plan: &v1::UndoResponse, max_keys: usize) -> String {
    if format == Format::Json {
        return line(plan);
    }
    if plan.keys.is_empty() {
        return nothing_to_undo(plan);
    }
    let mut text = keys(format, plan.keys.iter().take(max_keys));
    if plan.keys.len() > max_keys {
        text += &format!("… and {} more (--dry-run lists all)\n", plan.keys.len() - max_keys);
    }
    let counts = counts(plan, |action| match action {
        Action::Create => "to create",
        Action::Restore => "to restore",
        Action::Delete => "to delete",
        Action::SkipChanged => "to skip (changed meanwhile)",
        Action::SkipLeaseExpired => "to skip (leased)",
    });
    let atomicity = if plan.atomic {
        "the undo is atomic: it takes one transaction"
    } else {
        "the undo is not atomic: it takes several transactions, and can be continued if it is interrupted"
    };
    let first = plan.from_revision + 1;
    let last = plan.to_revision;
    let revisions =
        if first == last { format!("revision {last}") } else { format!("revisions {first} to {last}") };
    format!("{text}plan to revert the changes of {revisions}: {counts}\n{atomicity}\n")
}

/// Renders what an undo did: each key that it left alone, a summary, and the command that reverts it.
pub fn outcome(
    format: Format,
    report: &v1::UndoResponse,
    complete: bool,
    undo_command: Option<&str>,
) -> String {
    if format == Format::Json {
        return line_with(report, json!({"complete": complete, "undo_command": undo_command}));
    }
    if complete && report.total_keys == 0 {
        return nothing_to_undo(report);
    }
    let skipped = keys(format, report.keys.iter().filter(|key| !is_write(key)));
    let counts = counts(report, |action| match action {
        Action::Create => "created",
        Action::Restore => "restored",
        Action::Delete => "deleted",
        Action::SkipChanged => "skipped (changed meanwhile)",
        Action::SkipLeaseExpired => "skipped (leased)",
    });
    let state = match (complete, report.keys.iter().any(is_write)) {
        (false, _) => "incomplete",
        (true, true) => "done",
        (true, false) => "nothing was reverted",
    };
    let command = undo_command.map_or(String::new(), |command| format!("to undo this, run: {command}\n"));
    format!("{skipped}{state}: {counts}\n{command}")
}

fn nothing_to_undo(report: &v1::UndoResponse) -> String {
    format!(
        "nothing to undo: the keys already have their state of revision {}; to revert a single change, find its \
         revision with `lograft history`\n",
        report.from_revision
    )
}

/// Counts the keys of each action: "2 keys created, 1 key deleted".
fn counts(report: &v1::UndoResponse, label: fn(Action) -> &'static str) -> String {
    let counts = ACTIONS.into_iter().filter_map(|action| {
        let count = count_all(report.keys.iter().filter(|key| key.action() == action))?;
        Some(format!("{count} {}", label(action)))
    });
    let counts: Vec<_> = counts.collect();
    if counts.is_empty() { "no keys reported".to_owned() } else { counts.join(", ") }
}

/// Renders keys with their actions; empty if there are none.
fn keys<'a>(format: Format, keys: impl Iterator<Item = &'a v1::UndoKey>) -> String {
    let rows = keys.map(|key| {
        let (action, note) = match key.action() {
            Action::Create => ("create", format!("{} B", key.size_bytes)),
            Action::Restore => ("restore", format!("{} B", key.size_bytes)),
            Action::Delete => ("delete", "reverts its creation".to_owned()),
            Action::SkipChanged => ("skip", "changed meanwhile".to_owned()),
            Action::SkipLeaseExpired if key.deadline_lost => {
                ("skip", "its earlier deadline is unknown".to_owned())
            }
            Action::SkipLeaseExpired => ("skip", "has or had a lease".to_owned()),
        };
        let kind = if key.schema { "the schema of " } else { "" };
        [action.to_owned(), format!("{kind}{}", cell(key.raw_key())), note]
    });
    let rows: Vec<_> = rows.collect();
    if format == Format::Table && !rows.is_empty() {
        return table(&["ACTION", "KEY", "DETAIL"], rows);
    }
    rows.iter().map(|[action, key, note]| format!("{action:<7}  {key} ({note})\n")).collect()
}
