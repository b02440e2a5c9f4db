//! Compares the file of an import with one revision of the store.

use std::collections::BTreeMap;
use std::future::ready;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use lograft_client::{Client, Entry, Error, Reason, key, v1};
use lograft_kv::Usage;
use serde::Serialize;

use super::file::{Contents, Invalid};
use super::quote_key;
use crate::cli::exit::Failure;

/// Up to this many keys are read one by one, because their common prefix may cover far more keys.
pub(super) const FEW_KEYS: usize = 128;

/// How many single keys are read concurrently.
const CONCURRENT_READS: usize = 32;

/// What an import does to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Add,
    Change,
    Remove,
}

/// One conditional write.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) action: Action,
    pub(super) key: Bytes,
    /// The new value; empty for a removal.
    pub(super) value: Bytes,
    /// The key's `mod_revision` when it was compared; 0 if it did not exist.
    pub(super) compared_revision: u64,
    /// For a move: the removal of the source, which belongs in the same transaction.
    pub(super) source: Option<Box<Change>>,
}

impl Change {
    /// This write, and the removal of its source.
    pub(super) fn writes(&self) -> impl Iterator<Item = &Self> {
        [Some(self), self.source.as_deref()].into_iter().flatten()
    }
}

/// The difference between a file and the store.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// In key order, but with the removals last: an interrupted import should leave too many keys rather than too few.
    pub(super) changes: Vec<Change>,
    pub(super) unchanged: usize,
    /// The revision that was compared.
    pub(super) revision: u64,
    /// More conditions, for a plan that fits one transaction. Otherwise its own writes would violate them.
    pub(super) guards: Vec<v1::Compare>,
    /// Whether the plan must take one transaction, even if the server has a lower limit than the default.
    pub(super) is_indivisible: bool,
    /// How many records are not written because their key has a lease.
    pub(super) leased_targets: usize,
    /// How many keys `--prune` keeps because they have a lease.
    pub(super) kept_leased: usize,
    /// The keys that it keeps because they are excluded.
    pub(super) kept_excluded: Vec<Bytes>,
    /// The keys that are changed or removed, with their present values.
    pub(super) replaced: Usage,
    /// Whether the history could not keep those values.
    pub(super) irreversible: bool,
}

impl Plan {
    /// Compares the records with the store. If `contents` prunes, the other keys with its prefix are to be removed.
    pub(super) async fn new(client: &Client, contents: &Contents) -> Result<Self, Failure> {
        if contents.records.is_empty() {
            return Ok(Self::default());
        }
        let revision = check_limits(client, contents).await?;
        Ok(Self { revision, ..Self::at_revision(client, contents, revision).await? })
    }

    async fn at_revision(client: &Client, contents: &Contents, revision: u64) -> Result<Self, Failure> {
        if contents.prunes {
            let stored = client.list(&contents.prefix).at_revision(revision);
            return Ok(Self::compare(contents, stored).await?);
        }
        if contents.records.len() > FEW_KEYS {
            let stored = client.list(contents.common_prefix()).at_revision(revision);
            match Self::compare(contents, stored).await {
                // The user may have permissions for several prefixes, but not for their common prefix.
                Err(Error::Denied(_)) => {}
                plan => return Ok(plan?),
            }
        }
        let reads = contents.records.keys().map(|key| client.get(key).at_revision(revision).into_future());
        let stored = stream::iter(reads).buffer_unordered(CONCURRENT_READS);
        Ok(Self::compare(contents, stored.filter_map(|read| ready(read.transpose()))).await?)
    }

    /// Compares the records with `stored`, which has at least all of their keys that exist, in any order.
    async fn compare(
        contents: &Contents,
        mut stored: impl Stream<Item = Result<Entry, Error>> + Unpin,
    ) -> Result<Self, Error> {
        let mut plan = Self::default();
        let mut missing: BTreeMap<&[u8], &Bytes> =
            contents.records.iter().map(|(key, record)| (&key[..], &record.value)).collect();
        while let Some(entry) = stored.try_next().await? {
            match missing.remove(entry.key()) {
                Some(_) if entry.lease().is_some() => plan.leased_targets += 1,
                Some(value) if value == entry.value() && !contents.sources.contains_key(entry.key()) => {
                    plan.unchanged += 1
                }
                Some(value) => plan.replace(Action::Change, &entry, value),
                None if !contents.prunes || contents.leased.contains(entry.key()) => {}
                None if contents.excludes(entry.key()) => {
                    plan.kept_excluded.push(Bytes::copy_from_slice(entry.key()))
                }
                None if entry.lease().is_some() => plan.kept_leased += 1,
                None => plan.replace(Action::Remove, &entry, &Bytes::new()),
            }
        }
        for (key, value) in missing {
            plan.push(Action::Add, key, value, 0);
        }
        for change in &mut plan.changes {
            let Some((key, compared_revision)) = contents.sources.get(&change.key).cloned() else { continue };
            plan.replaced.keys += 1;
            plan.replaced.bytes += (key.len() + change.value.len()) as u64;
            change.source = Some(Box::new(Change {
                action: Action::Remove,
                key,
                value: Bytes::new(),
                compared_revision,
                source: None,
            }));
        }
        plan.changes.sort_by_key(|change| (change.action == Action::Remove, change.key.clone()));
        Ok(plan)
    }

    fn replace(&mut self, action: Action, stored: &Entry, value: &Bytes) {
        self.replaced.keys += 1;
        self.replaced.bytes += (stored.key().len() + stored.value().len()) as u64;
        self.push(action, stored.key(), value, stored.revision());
    }

    fn push(&mut self, action: Action, key: &[u8], value: &Bytes, compared_revision: u64) {
        let key = Bytes::copy_from_slice(key);
        let value = value.clone();
        self.changes.push(Change { action, key, value, compared_revision, source: None });
    }
}

/// The condition that a key, or every key of a prefix, was last written at `revision` or before.
pub(super) fn not_written_after(name: &[u8], is_prefix: bool, revision: u64) -> v1::Compare {
    let name = Bytes::copy_from_slice(name);
    let none = Bytes::new();
    let (key_bytes, prefix_bytes) = if is_prefix { (none, name) } else { (name, none) };
    let operand = Some(v1::compare::Operand::ModRevision(revision + 1));
    v1::Compare {
        key_bytes,
        prefix_bytes,
        result: v1::compare::Result::Less.into(),
        operand,
        ..Default::default()
    }
}

/// Counts the changes with this action.
pub(super) fn count(changes: &[Change], action: Action) -> usize {
    changes.iter().flat_map(Change::writes).filter(|change| change.action == action).count()
}

/// Checks that the server accepts the longest key and the largest value, and returns the store's revision.
///
/// The server does not publish its limits, but it applies them to the comparisons of a read-only transaction too.
async fn check_limits(client: &Client, contents: &Contents) -> Result<u64, Failure> {
    let longest_key = contents.records.iter().max_by_key(|(key, _)| key.len());
    let largest_value = contents.records.iter().max_by_key(|(_, record)| record.value.len());
    let mut revision = 0;
    for (name, record) in longest_key.into_iter().chain(largest_value) {
        let result = client.txn().when(key(name).has_value(&record.value)).await.map_err(|error| {
            if !matches!(
                error.reason(),
                Some(Reason::KeyTooLarge | Reason::ValueTooLarge | Reason::RequestTooLarge)
            ) {
                return error.into();
            }
            contents.failure(Invalid { line: record.line, why: format!("{}: {error}", quote_key(name)) })
        })?;
        revision = result.revision();
    }
    Ok(revision)
}
