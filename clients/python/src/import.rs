//! The arguments and the result of an import, a copy or a move.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use lograft_client::{Action, Client, CopyKeys, Import, Report};
use pyo3::prelude::*;

use crate::convert::{Data, Number};
use crate::error::invalid;

/// Calls the builder's method of the same name for each flag that is set.
macro_rules! flags {
    ($request:ident, $options:expr => $($flag:ident),+) => {$(
        if $options.$flag {
            $request = $request.$flag();
        }
    )+};
}

/// Applies [`Shared`] to either builder.
macro_rules! shared {
    ($request:ident, $shared:expr) => {
        flags!($request, $shared => prune, dry_run, yes, atomic);
        for name in $shared.exclude {
            $request = $request.exclude(name);
        }
        if let Some(plan_hash) = $shared.if_plan {
            $request = $request.if_plan(plan_hash);
        }
    };
}

/// The keyword arguments that all three have.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
#[allow(clippy::struct_excessive_bools, reason = "they are keyword arguments")]
pub struct Shared {
    prune: bool,
    exclude: Vec<Data>,
    dry_run: bool,
    if_plan: Option<String>,
    yes: bool,
    atomic: bool,
    message: String,
}

/// A file's name with its contents, or else its path.
#[derive(FromPyObject)]
pub enum Source {
    Text(String, Data),
    File(PathBuf),
}

/// The keyword arguments of an import alone.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub struct FileOptions {
    format: Option<String>,
    documents: Vec<Number>,
    indexed_lists: bool,
    allow_empty: bool,
    schema: Option<String>,
    overrides: Option<String>,
}

/// The keyword arguments of a copy or a move alone.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub struct CopyOptions {
    prefix: bool,
    permanent: bool,
    keep_ttls: bool,
}

pub fn import(
    client: &Client,
    prefix: Data,
    sources: Vec<Source>,
    options: FileOptions,
    shared: Shared,
) -> PyResult<Import> {
    let mut request = client.with_message(&shared.message).import(prefix);
    for source in sources {
        request = match source {
            Source::Text(name, text) => request.text(name, text),
            Source::File(path) => request.file(path),
        };
    }
    if let Some(format) = options.format {
        request = request.format(format.parse().map_err(|why: String| invalid(why))?);
    }
    for Number(number) in options.documents {
        let number = usize::try_from(number).ok().and_then(NonZeroUsize::new);
        request = request.document(number.ok_or_else(|| invalid("the first of the documents is 1"))?);
    }
    if let Some(json) = options.schema {
        request = request.schema(json);
    }
    if let Some(overrides) = options.overrides {
        request = request.overrides(overrides);
    }
    flags!(request, options => indexed_lists, allow_empty);
    shared!(request, shared);
    Ok(request)
}

pub fn copy(
    client: &Client,
    source: Data,
    target: Data,
    is_move: bool,
    options: CopyOptions,
    shared: Shared,
) -> CopyKeys {
    let client = client.with_message(&shared.message);
    let mut request = if is_move { client.rename(source, target) } else { client.copy(source, target) };
    flags!(request, options => prefix, permanent, keep_ttls);
    shared!(request, shared);
    request
}

/// The keys that are added, changed and removed, and then the other fields of the Python class.
pub type ReportRow = ([Vec<Vec<u8>>; 3], usize, Vec<String>, Vec<u64>, Vec<String>, bool, String);

pub fn report(report: Report) -> ReportRow {
    let keys = [Action::Add, Action::Change, Action::Remove].map(|wanted| {
        report.keys.iter().filter(|(action, _)| *action == wanted).map(|(_, key)| key.to_vec()).collect()
    });
    let Report { counts, schemas, revisions, warnings, irreversible, plan_hash, .. } = report;
    (keys, counts.unchanged, schemas, revisions, warnings, irreversible, plan_hash)
}
