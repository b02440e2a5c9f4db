//! Finds the keys that an import leaves as the parent of another key, as `a` is of `a/0`. The store allows that, but a
//! nested export does not.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;
use lograft_client::Client;

use super::file::Contents;
use super::plan::{Action, FEW_KEYS, Plan};
use super::quote_key;
use crate::cli::exit::{print_first, print_stderr};

/// Warns of each key of the file that has a parent or a child once the plan is applied.
pub(super) async fn warn(client: &Client, contents: &Contents, plan: &Plan) {
    let removals = plan.changes.iter().filter(|change| change.action == Action::Remove);
    let removed: BTreeSet<&[u8]> = removals.map(|change| &change.key[..]).collect();
    let mut parents = parents_in_file(contents);
    let mut has_stored_conflict = false;
    for prefix in prefixes(contents) {
        let mut stored = client.list(prefix).keys_only();
        let mut records = contents.records.range::<[u8], _>((Included(prefix), Unbounded)).peekable();
        // An error must not fail the import, which needs permissions only for its own keys.
        while let Some(Ok(entry)) = stored.next().await {
            while records.next_if(|(key, _)| key[..] < *entry.key()).is_some() {}
            let is_in_file = records.peek().is_some_and(|(key, _)| key[..] == *entry.key());
            if !is_in_file && !removed.contains(entry.key()) {
                let conflict = parent_and_child(contents, entry.key());
                has_stored_conflict |= conflict.is_some();
                parents.extend(conflict);
            }
        }
    }
    if parents.is_empty() {
        return;
    }

    let warnings = parents.iter().map(|(parent, child)| {
        format!("warning: {} is both a key and a folder of {}", quote_key(parent), quote_key(child))
    });
    print_first(&warnings.collect::<Vec<_>>());
    let prune = if !has_stored_conflict || contents.prunes || contents.prefix.is_empty() {
        ""
    } else {
        ", or import with --prune to delete all keys that the file lacks"
    };
    print_stderr(&format!(
        "YAML and nested JSON cannot export that: delete the key or the folder with `lograft del`{prune}"
    ));
}

/// Returns the topmost keys of the file that have others below them, each with the last of those.
fn parents_in_file(contents: &Contents) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut parents = BTreeMap::new();
    // The earlier keys with which the current one begins.
    let mut starts: Vec<&[u8]> = Vec::new();
    for key in contents.records.keys() {
        starts.retain(|start| key.starts_with(start));
        if let Some(parent) = starts.iter().find(|start| key[start.len()] == b'/') {
            parents.insert(parent.to_vec(), key.to_vec());
        }
        starts.push(key);
    }
    parents
}

/// The prefixes to list: the file's top-level names if they are few, because its prefix may cover far more keys.
fn prefixes(contents: &Contents) -> BTreeSet<&[u8]> {
    let mut names = BTreeSet::new();
    for key in contents.records.keys() {
        let end = (contents.prefix.len()..key.len()).find(|at| key[*at] == b'/').unwrap_or(key.len());
        names.insert(&key[..end]);
    }
    if names.len() > FEW_KEYS { BTreeSet::from([&contents.prefix[..]]) } else { names }
}

/// Pairs `key` with a key of the file that is above or below it.
fn parent_and_child(contents: &Contents, key: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    for (at, byte) in key.iter().enumerate() {
        if *byte == b'/' && contents.records.contains_key(&key[..at]) {
            return Some((key[..at].to_vec(), key.to_vec()));
        }
    }
    let folder = Bytes::from([key, b"/"].concat());
    let (next, _) = contents.records.range(folder.clone()..).next()?;
    next.starts_with(&folder).then(|| (key.to_vec(), next.to_vec()))
}
