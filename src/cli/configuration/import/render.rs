//! Renders the plan and the outcome of an import.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::json;

use super::apply::{Applied, batches};
use super::plan::{Action, Change, Plan, count};
use crate::cli::args::Format;
use crate::cli::render::{line, line_with, table};
use crate::cli::terminal::output::visible;

/// The numbers of keys, as in the JSON documents.
#[derive(Serialize)]
struct Counts {
    added: usize,
    changed: usize,
    unchanged: usize,
    removed: usize,
}

impl Counts {
    fn new(changes: &[Change], unchanged: usize) -> Self {
        let [added, changed, removed] =
            [Action::Add, Action::Change, Action::Remove].map(|action| count(changes, action));
        Self { added, changed, unchanged, removed }
    }
}

/// The JSON form of a change.
#[derive(Serialize)]
struct ChangeDoc<'a> {
    action: Action,
    #[serde(flatten)]
    key: KeyDoc<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum KeyDoc<'a> {
    Key(&'a str),
    Key64(String),
}

fn documents(changes: &[Change]) -> Vec<ChangeDoc<'_>> {
    let documents = changes.iter().flat_map(Change::writes).map(|Change { action, key, .. }| ChangeDoc {
        action: *action,
        key: str::from_utf8(key).map_or_else(|_| KeyDoc::Key64(STANDARD.encode(key)), KeyDoc::Key),
    });
    documents.collect()
}

/// How many changes a plan shows, unless it is a dry run.
const PREVIEW_CHANGES: usize = 20;

/// Renders the plan of an `operation`: the keys that would be written, then a summary.
pub(super) fn plan(format: Format, plan: &Plan, operation: &str, is_dry_run: bool) -> String {
    #[derive(Serialize)]
    struct PlanDoc<'a> {
        #[serde(flatten)]
        counts: Counts,
        atomic: bool,
        undoable: bool,
        keys: Vec<ChangeDoc<'a>>,
    }
    let counts = Counts::new(&plan.changes, plan.unchanged);
    let transactions = batches(&plan.changes).len();
    if format == Format::Json {
        return line(&PlanDoc {
            counts,
            atomic: transactions <= 1,
            undoable: !plan.irreversible && plan.ttl_writes == 0,
            keys: documents(&plan.changes),
        });
    }
    let (title, shown) = if is_dry_run {
        ("dry run", plan.changes.len())
    } else {
        ("plan", plan.changes.len().min(PREVIEW_CHANGES))
    };
    let more = if shown < plan.changes.len() { "… --dry-run lists all keys\n" } else { "" };
    let keys = keys(format, &plan.changes[..shown], |action| match action {
        Action::Add => "add",
        Action::Change => "change",
        Action::Remove => "remove",
    });
    let Counts { added, changed, unchanged, removed } = counts;
    let atomicity = match transactions {
        0 | 1 => String::new(),
        _ => format!("the {operation} is not atomic: it takes {transactions} transactions\n"),
    };
    format!(
        "{keys}{more}{title}: {added} to add, {changed} to change, {unchanged} unchanged, {removed} to remove\n{atomicity}"
    )
}

/// Renders what an import did: each skipped key, a summary, and the command that reverts it.
pub(super) fn outcome(format: Format, plan: &Plan, applied: &Applied, undo_command: Option<&str>) -> String {
    let counts = Counts::new(&applied.written, plan.unchanged);
    let complete = applied.failure.is_none();
    if format == Format::Json {
        let skipped = documents(&applied.conflicts);
        return line_with(
            &counts,
            json!({"skipped": skipped, "complete": complete, "undo_command": undo_command}),
        );
    }
    let Counts { added, changed, unchanged, removed } = counts;
    let mut text = keys(format, &applied.conflicts, |_| "skip");
    text += if complete { "done" } else { "incomplete" };
    text += &format!(": {added} added, {changed} changed, {unchanged} unchanged, {removed} removed");
    if !applied.conflicts.is_empty() {
        text += &format!(", {} skipped (changed meanwhile)", applied.conflicts.len());
    }
    let command = undo_command.map_or(String::new(), |command| format!("to undo this, run: {command}\n"));
    format!("{text}\n{command}")
}

/// Renders keys with their actions; empty if there are none.
fn keys(format: Format, changes: &[Change], label: fn(Action) -> &'static str) -> String {
    let rows = changes
        .iter()
        .flat_map(Change::writes)
        .map(|change| [label(change.action).to_owned(), visible(&String::from_utf8_lossy(&change.key), "")]);
    if format == Format::Table && !changes.is_empty() {
        return table(&["ACTION", "KEY"], rows);
    }
    rows.map(|[action, key]| format!("{action:<6}  {key}\n")).collect()
}
