//! Finds the keys that an import leaves as the parent of another key, as `a` is of `a/0`. The store allows that, but a
//! nested document does not. A stored null or empty mapping is removed, and anything else causes a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use lograft_types::{Kind, Slash, ValueType};

use crate::file::{Contents, Record};
use crate::plan::FEW_KEYS;
use crate::store::{self, CONCURRENT_READS, Listing, Stored};
use crate::{Action, Notices, Plan, Store, quote_key};

/// Returns the meaning of the slash at a position of a key.
pub(crate) fn slash_at(key: &[u8], value_type: ValueType, at: usize) -> Slash {
    value_type.slash(key[at + 1..].iter().filter(|byte| **byte == b'/').count())
}

/// Whether a key lies in the folder or list `name`.
pub(crate) fn is_in(key: &[u8], value_type: ValueType, name: &[u8]) -> bool {
    key.starts_with(name)
        && key.get(name.len()) == Some(&b'/')
        && slash_at(key, value_type, name.len()) != Slash::Name
}

/// Returns the records in the folder or list `name`.
pub(crate) fn keys_in<'a>(
    records: &'a BTreeMap<Bytes, Record>,
    name: &'a [u8],
) -> impl Iterator<Item = (&'a Bytes, &'a Record)> {
    let folder = Bytes::from([name, b"/"].concat());
    let within = records.range(folder.clone()..).take_while(move |(key, _)| key.starts_with(&folder));
    within.filter(move |(key, record)| is_in(key, record.value_type, name))
}

/// Handles each key of the file that has a parent or a child once the plan is applied.
pub(crate) async fn resolve<S: Store>(
    store: &S,
    contents: &Contents,
    plan: &mut Plan,
    notices: &mut Notices,
) -> Result<(), S::Error> {
    let mut stored = stored_conflicts(store, contents, plan).await;
    let placeholders =
        stored.iter().filter(|(_, conflict)| conflict.may_be_empty).map(|(parent, _)| parent.clone());
    let mut reads = store::get_each(store, placeholders.collect(), plan.revision);
    while let Some(read) = reads.try_next().await? {
        if let Some(parent) = read.filter(|parent| is_placeholder(&parent.value, parent.value_type)) {
            stored.remove(&parent.key);
            plan.remove(&parent);
        }
    }

    let has_stored_conflict = !stored.is_empty();
    let mut parents = parents_in_file(contents);
    parents.extend(stored.into_iter().map(|(parent, conflict)| (parent, conflict.child)));
    if parents.is_empty() {
        return Ok(());
    }
    notices.warn_first(parents.iter().map(|(parent, child)| {
        format!("{} is both a key and a folder of {}", quote_key(parent), quote_key(child))
    }));
    let prune = if !has_stored_conflict || contents.prunes || contents.prefix.is_empty() {
        ""
    } else {
        ", or import with --prune to delete all keys that the file lacks"
    };
    notices.note(format!(
        "YAML and nested JSON cannot export that: delete the key or the folder with `lograft del`{prune}"
    ));
    Ok(())
}

/// Whether a value is a null or an empty mapping of an imported document.
fn is_placeholder(value: &[u8], value_type: ValueType) -> bool {
    matches!((value_type.kind(), value), (Some(Kind::Null), b"") | (Some(Kind::Json), b"{}"))
}

struct Conflict {
    child: Bytes,
    /// Whether the parent is a stored key that may be a [placeholder](is_placeholder), and may be removed.
    may_be_empty: bool,
}

/// Returns the conflicts between the file and the stored keys that stay, by parent.
async fn stored_conflicts<S: Store>(
    store: &S,
    contents: &Contents,
    plan: &Plan,
) -> BTreeMap<Bytes, Conflict> {
    let removals = plan.changes.iter().filter(|change| change.action == Action::Remove);
    let removed: BTreeSet<&[u8]> = removals.map(|change| &change.key[..]).collect();
    let searches: Vec<_> = prefixes(contents)
        .into_iter()
        .map(|prefix| conflicts_in(store, contents, &removed, prefix))
        .collect();
    // One after the other, each would cost a distant client a round trip.
    let found: Vec<_> = stream::iter(searches).buffered(CONCURRENT_READS).collect().await;
    found.into_iter().flatten().collect()
}

async fn conflicts_in<S: Store>(
    store: &S,
    contents: &Contents,
    removed: &BTreeSet<&[u8]>,
    prefix: &[u8],
) -> BTreeMap<Bytes, Conflict> {
    let mut conflicts = BTreeMap::new();
    let mut stored = store::list(store, prefix, 0, Listing::Keys);
    let mut records = contents.records.range::<[u8], _>((Included(prefix), Unbounded)).peekable();
    // An error must not fail the import, which needs permissions only for its own keys.
    while let Some(Ok(entry)) = stored.next().await {
        while records.next_if(|(key, _)| **key < entry.key).is_some() {}
        let is_in_file = records.peek().is_some_and(|(key, _)| **key == entry.key);
        if !is_in_file && !removed.contains(&entry.key[..]) {
            conflicts.extend(conflict(contents, &entry));
        }
    }
    conflicts
}

/// Returns the topmost keys of the file that have others below them, each with the last of those.
fn parents_in_file(contents: &Contents) -> BTreeMap<Bytes, Bytes> {
    let mut parents = BTreeMap::new();
    // The earlier keys with which the current one begins.
    let mut starts: Vec<&Bytes> = Vec::new();
    for (key, record) in &contents.records {
        starts.retain(|start| key.starts_with(start));
        if let Some(parent) = starts.iter().find(|start| is_in(key, record.value_type, start)) {
            parents.insert(Bytes::clone(parent), key.clone());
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

/// Pairs a stored key with a key of the file that is above or below it, and returns the upper one first.
fn conflict(contents: &Contents, stored: &Stored) -> Option<(Bytes, Conflict)> {
    let Stored { key, value_type, .. } = stored;
    for at in (0..key.len()).filter(|at| is_in(key, *value_type, &key[..*at])) {
        // An empty mapping gives way to the keys in it.
        let is_value = |record: &Record| record.value != "{}" || record.value_type.kind() != Some(Kind::Json);
        if contents.records.get(&key[..at]).is_some_and(is_value) {
            return Some((key.slice(..at), Conflict { child: key.clone(), may_be_empty: false }));
        }
    }
    let (child, _) = keys_in(&contents.records, key).next()?;
    let may_be_empty = matches!(value_type.kind(), Some(Kind::Null | Kind::Json))
        && !stored.is_leased
        && !contents.excludes(key);
    Some((key.clone(), Conflict { child: child.clone(), may_be_empty }))
}
