//! Renders the plan and the outcome of an import.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use lograft_client::{Error, v1};
use lograft_import::schemas::SchemaChange;
use lograft_import::{Action, Applied, Change, Counts, Plan};
use serde::Serialize;
use serde_json::json;

use super::Preview;
use crate::cli::args::Format;
use crate::cli::render::history::{key_diff, version_of};
use crate::cli::render::{cell, line, line_with, table};
use crate::cli::terminal::output::visible;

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

/// The value of each written key before and after its change.
pub(super) type Diffs = BTreeMap<Bytes, [Option<v1::KeyVersion>; 2]>;

fn documents<'a>(diffs: Option<&Diffs>, changes: &'a [Change]) -> Vec<ChangeDoc<'a>> {
    let documents = changes.iter().flat_map(Change::writes).map(|Change { action, key, .. }| {
        let [before, after] = diffs.and_then(|diffs| diffs.get(key).cloned()).unwrap_or_default();
        let key = str::from_utf8(key).map_or_else(|_| KeyDoc::Key64(STANDARD.encode(key)), KeyDoc::Key);
        ChangeDoc { action: *action, key, before, after }
    });
    documents.collect()
}

/// Returns `None` unless the plan is to show its values.
pub(super) fn diffs(plan: &Plan) -> Option<Diffs> {
    let old_values = plan.old_values.as_ref()?;
    let diff = |change: &Change| {
        let before = old_values.get(&change.key).map(|(value, value_type)| (value, *value_type));
        let kept_type = before.map(|(_, value_type)| value_type.inherited()).unwrap_or_default();
        let new_type = if change.value_type.is_none() { kept_type } else { change.value_type };
        let after = (change.action != Action::Remove).then_some((&change.value, new_type));
        let versions = [before, after].map(|side| {
            side.map(|(value, value_type)| v1::KeyVersion {
                r#type: value_type.to_field(),
                ..version_of(value)
            })
        });
        (change.key.clone(), versions)
    };
    Some(plan.changes.iter().flat_map(Change::writes).map(diff).collect())
}

/// How many changes a plan shows, unless it is a dry run.
const PREVIEW_CHANGES: usize = 20;

/// Renders a plan: the keys that would be written, then a summary.
pub(super) fn plan(format: Format, plan: &Plan, diffs: Option<&Diffs>, preview: Preview) -> String {
    #[derive(Serialize)]
    struct PlanDoc<'a> {
        #[serde(flatten)]
        counts: Counts,
        atomic: bool,
        undoable: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        schema: Option<&'a str>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        schemas: Vec<&'a str>,
        keys: Vec<ChangeDoc<'a>>,
    }
    let counts = plan.counts();
    let transactions = plan.transactions();
    let operation = plan.operation.name();
    let schemas: Vec<_> = plan.schemas.iter().map(|change| &*change.schema.prefix).collect();
    if format == Format::Json {
        return line(&PlanDoc {
            counts,
            atomic: transactions <= 1,
            undoable: !plan.irreversible && plan.ttl_writes == 0,
            schema: schemas.first().copied(),
            schemas,
            keys: documents(diffs, &plan.changes),
        });
    }
    let (title, shown) = if preview.dry_run {
        ("dry run", plan.changes.len())
    } else {
        ("plan", plan.changes.len().min(PREVIEW_CHANGES))
    };
    let more = if shown < plan.changes.len() { "… --dry-run lists all keys\n" } else { "" };
    let keys = keys(format, diffs, &plan.changes[..shown], |action| match action {
        Action::Add => "add",
        Action::Change => "change",
        Action::Remove => "remove",
    });
    let Counts { added, changed, unchanged, removed } = counts;
    let atomicity = match transactions {
        0 | 1 => String::new(),
        _ => format!("the {operation} is not atomic: it takes {transactions} transactions\n"),
    };
    let schema_line = |change: &SchemaChange| {
        let source =
            change.source.as_ref().map(|source| format!(" (moved from {})", cell(source.as_bytes())));
        format!("schema  {}{}\n", cell(change.schema.prefix.as_bytes()), source.unwrap_or_default())
    };
    let schema: String = plan.schemas.iter().map(schema_line).collect();
    format!(
        "{keys}{more}{schema}{title}: {added} to add, {changed} to change, {unchanged} unchanged, {removed} to remove\n{atomicity}"
    )
}

/// Renders what an import did: each skipped key, a summary, and the command that reverts it.
pub(super) fn outcome(
    format: Format,
    plan: &Plan,
    applied: &Applied<Error>,
    undo_command: Option<&str>,
) -> String {
    let counts = Counts::new(&applied.written, plan.unchanged);
    let complete = applied.is_complete();
    if format == Format::Json {
        let skipped = documents(None, &applied.conflicts);
        return line_with(
            &counts,
            json!({"skipped": skipped, "complete": complete, "undo_command": undo_command}),
        );
    }
    let Counts { added, changed, unchanged, removed } = counts;
    let mut text = keys(format, None, &applied.conflicts, |_| "skip");
    text += if complete { "done" } else { "incomplete" };
    text += &format!(": {added} added, {changed} changed, {unchanged} unchanged, {removed} removed");
    if complete && !plan.schemas.is_empty() {
        text += ", schema set";
    }
    if !applied.conflicts.is_empty() {
        text += &format!(", {} skipped (changed meanwhile)", applied.conflicts.len());
    }
    let command = undo_command.map_or(String::new(), |command| format!("to undo this, run: {command}\n"));
    format!("{text}\n{command}")
}

/// Renders keys with their actions; empty if there are none.
fn keys(
    format: Format,
    diffs: Option<&Diffs>,
    changes: &[Change],
    label: fn(Action) -> &'static str,
) -> String {
    let rows = changes.iter().flat_map(Change::writes).map(|change| {
        let diff = diffs
            .and_then(|diffs| diffs.get(&change.key))
            .map(|[before, after]| key_diff(before.as_ref(), after.as_ref()));
        [label(change.action).to_owned(), cell(&change.key), diff.unwrap_or_default()]
    });
    if format == Format::Table && !changes.is_empty() {
        let columns = if diffs.is_some() { 3 } else { 2 };
        let cells = |row: [String; 3]| {
            Vec::from_iter(row[..columns].iter().map(|text| visible(text.trim_end_matches('\n'), "\n")))
        };
        return table(&["ACTION", "KEY", "DIFF"][..columns], rows.map(cells));
    }
    let indented =
        |diff: &str| diff.split_terminator('\n').map(|line| format!("    {line}\n")).collect::<String>();
    rows.map(|[action, key, diff]| format!("{action:<6}  {key}\n{}", indented(&diff))).collect()
}
