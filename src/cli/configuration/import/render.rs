//! Renders the plan and the outcome of an import.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lograft_client::v1;
use serde::Serialize;
use serde_json::json;

use super::Preview;
use super::apply::Applied;
use super::plan::{Action, Change, Plan, count};
use crate::cli::args::Format;
use crate::cli::render::history::{key_diff, version_of};
use crate::cli::render::{cell, line, line_with, table};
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
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<v1::KeyVersion>,
    #[serde(skip_serializing_if = "Option::is_none")]
    after: Option<v1::KeyVersion>,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum KeyDoc<'a> {
    Key(&'a str),
    Key64(String),
}

fn documents<'a>(plan: &Plan, changes: &'a [Change]) -> Vec<ChangeDoc<'a>> {
    let documents = changes.iter().flat_map(Change::writes).map(|change| {
        let Change { action, key, .. } = change;
        let key = str::from_utf8(key).map_or_else(|_| KeyDoc::Key64(STANDARD.encode(key)), KeyDoc::Key);
        let [before, after] = values(plan, change).unwrap_or_default();
        ChangeDoc { action: *action, key, before, after }
    });
    documents.collect()
}

/// Returns the value before and after a change, if the plan is to show them.
fn values(plan: &Plan, change: &Change) -> Option<[Option<v1::KeyVersion>; 2]> {
    let before = plan.old_values.as_ref()?.get(&change.key);
    let after = (change.action != Action::Remove).then_some(&change.value);
    Some([before, after].map(|value| value.map(|value| version_of(value))))
}

/// How many changes a plan shows, unless it is a dry run.
const PREVIEW_CHANGES: usize = 20;

/// Renders the plan of an `operation`: the keys that would be written, then a summary.
pub(super) fn plan(format: Format, plan: &Plan, operation: &str, preview: Preview) -> String {
    #[derive(Serialize)]
    struct PlanDoc<'a> {
        #[serde(flatten)]
        counts: Counts,
        atomic: bool,
        undoable: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        schema: Option<&'a str>,
        keys: Vec<ChangeDoc<'a>>,
    }
    let counts = Counts::new(&plan.changes, plan.unchanged);
    let transactions = plan.batches.len();
    let schema = plan.schema.as_ref().map(|schema| &*schema.prefix);
    if format == Format::Json {
        return line(&PlanDoc {
            counts,
            atomic: transactions <= 1,
            undoable: !plan.irreversible && plan.ttl_writes == 0,
            schema,
            keys: documents(plan, &plan.changes),
        });
    }
    let (title, shown) = if preview.dry_run {
        ("dry run", plan.changes.len())
    } else {
        ("plan", plan.changes.len().min(PREVIEW_CHANGES))
    };
    let more = if shown < plan.changes.len() { "… --dry-run lists all keys\n" } else { "" };
    let keys = keys(format, plan, &plan.changes[..shown], |action| match action {
        Action::Add => "add",
        Action::Change => "change",
        Action::Remove => "remove",
    });
    let Counts { added, changed, unchanged, removed } = counts;
    let atomicity = match transactions {
        0 | 1 => String::new(),
        _ => format!("the {operation} is not atomic: it takes {transactions} transactions\n"),
    };
    let schema = schema.map_or(String::new(), |prefix| format!("schema  {}\n", cell(prefix.as_bytes())));
    format!(
        "{keys}{more}{schema}{title}: {added} to add, {changed} to change, {unchanged} unchanged, {removed} to remove\n{atomicity}"
    )
}

/// Renders what an import did: each skipped key, a summary, and the command that reverts it.
pub(super) fn outcome(format: Format, plan: &Plan, applied: &Applied, undo_command: Option<&str>) -> String {
    let counts = Counts::new(&applied.written, plan.unchanged);
    let complete = applied.failure.is_none();
    if format == Format::Json {
        let skipped = documents(plan, &applied.conflicts);
        return line_with(
            &counts,
            json!({"skipped": skipped, "complete": complete, "undo_command": undo_command}),
        );
    }
    if applied.is_refused && applied.written.is_empty() {
        return String::new();
    }
    let Counts { added, changed, unchanged, removed } = counts;
    let mut text = keys(format, plan, &applied.conflicts, |_| "skip");
    text += if complete { "done" } else { "incomplete" };
    text += &format!(": {added} added, {changed} changed, {unchanged} unchanged, {removed} removed");
    if complete && plan.schema.is_some() {
        text += ", schema set";
    }
    if !applied.conflicts.is_empty() {
        text += &format!(", {} skipped (changed meanwhile)", applied.conflicts.len());
    }
    let command = undo_command.map_or(String::new(), |command| format!("to undo this, run: {command}\n"));
    format!("{text}\n{command}")
}

/// Renders keys with their actions; empty if there are none.
fn keys(format: Format, plan: &Plan, changes: &[Change], label: fn(Action) -> &'static str) -> String {
    let rows = changes.iter().flat_map(Change::writes).map(|change| {
        let diff = values(plan, change).map(|[before, after]| key_diff(before.as_ref(), after.as_ref()));
        [label(change.action).to_owned(), cell(&change.key), diff.unwrap_or_default()]
    });
    if format == Format::Table && !changes.is_empty() {
        let columns = if plan.old_values.is_some() { 3 } else { 2 };
        let cells = |row: [String; 3]| {
            Vec::from_iter(row[..columns].iter().map(|text| visible(text.trim_end_matches('\n'), "\n")))
        };
        return table(&["ACTION", "KEY", "DIFF"][..columns], rows.map(cells));
    }
    let indented =
        |diff: &str| diff.split_terminator('\n').map(|line| format!("    {line}\n")).collect::<String>();
    rows.map(|[action, key, diff]| format!("{action:<6}  {key}\n{}", indented(&diff))).collect()
}
