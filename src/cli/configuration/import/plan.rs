//! Compares the file of an import with one revision of the store.

use std::collections::BTreeMap;
use std::future::ready;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use lograft_client::{Client, Entry, Error, Reason, key, v1};
use lograft_kv::Usage;
use serde::Serialize;
use tokio::time::Instant;

use super::super::lifetime::{Lifetime, Lifetimes};
use super::file::{Contents, Invalid, Record};
use super::quote_key;
use crate::cli::exit::Failure;

/// Up to this many keys are read one by one, because their common prefix may cover far more keys.
pub(super) const FEW_KEYS: usize = 128;

/// How many single keys are read concurrently.
pub(super) const CONCURRENT_READS: usize = 32;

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
    /// When the new value expires; `None` if it is permanent.
    pub(super) expires: Option<Instant>,
    /// The key's `mod_revision` when it was compared; 0 if it did not exist.
    pub(super) compared_revision: u64,
    /// For a move: the removal of the source, which belongs in the same transaction.
    pub(super) source: Option<Box<Change>>,
}

impl Change {
    const fn removal(key: Bytes, compared_revision: u64) -> Self {
        Self {
            action: Action::Remove,
            key,
            value: Bytes::new(),
            expires: None,
            compared_revision,
            source: None,
        }
    }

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
    /// The changes, divided into requests.
    pub(super) batches: Vec<Vec<Change>>,
    /// The schema to set, in the only batch.
    pub(super) schema: Option<v1::Schema>,
    /// The present values of the keys that are changed or removed, if they were asked for.
    pub(super) old_values: Option<BTreeMap<Bytes, Bytes>>,
    pub(super) unchanged: usize,
    /// The revision that was compared.
    pub(super) revision: u64,
    /// More conditions, for a plan that fits one transaction. Otherwise its own writes would violate them.
    pub(super) guards: Vec<v1::Compare>,
    /// Whether the batches must stay whole, even if the server has a lower limit than the default.
    pub(super) is_indivisible: bool,
    /// The records that are left out because their deadline has passed.
    pub(super) expired: Vec<Bytes>,
    /// The records that cannot be written, because their key is attached to a granted lease.
    pub(super) held: Vec<Bytes>,
    /// The permanent keys that get a deadline.
    pub(super) new_deadlines: Vec<Bytes>,
    /// How many writes an undo cannot revert, because they add, replace or remove a key with a TTL.
    pub(super) ttl_writes: usize,
    /// Whether a compared key has a lease or a TTL.
    pub(super) has_leases: bool,
    /// The keys that `--prune` keeps because they have a lease or a TTL.
    pub(super) kept_leased: Vec<Bytes>,
    /// The keys that it keeps because they are excluded.
    pub(super) kept_excluded: Vec<Bytes>,
    /// The keys that are changed or removed, with their present values.
    pub(super) replaced: Usage,
    /// Whether the history could not keep those values.
    pub(super) irreversible: bool,
}

impl Plan {
    /// Compares the records with the store. If `contents` prunes, the other keys with its prefix are to be removed.
    pub(super) async fn new(
        client: &Client,
        contents: &Contents,
        keeps_values: bool,
    ) -> Result<Self, Failure> {
        if contents.records.is_empty() && contents.absent.is_empty() {
            return Ok(Self::default());
        }
        let revision = check_limits(client, contents).await?;
        let empty = || Self { revision, old_values: keeps_values.then(BTreeMap::new), ..Self::default() };
        let mut plan = Self::at_revision(client, contents, empty).await?;
        if !contents.prunes {
            plan.remove_absent(client, contents).await?;
        }
        let is_removal = |change: &Change| change.action == Action::Remove;
        plan.changes.sort_by(|one, other| (is_removal(one), &one.key).cmp(&(is_removal(other), &other.key)));
        Ok(plan)
    }

    /// Plans to remove the keys and folders that are null under a schema.
    async fn remove_absent(&mut self, client: &Client, contents: &Contents) -> Result<(), Error> {
        let revision = self.revision;
        let read =
            |name| async move { Ok::<_, Error>((name, client.list(name).at_revision(revision).await?)) };
        let mut lists = stream::iter(&contents.absent).map(read).buffer_unordered(CONCURRENT_READS);
        let mut found = BTreeMap::new();
        while let Some((name, entries)) = lists.try_next().await? {
            let is_absent = |entry: &Entry| {
                let key = entry.key();
                let is_kept = contents.records.contains_key(key) || contents.excludes(key);
                key.get(name.len()).is_none_or(|next| *next == b'/') && !is_kept
            };
            found.extend(entries.into_iter().filter(is_absent).map(|entry| (entry.key().to_vec(), entry)));
        }
        found.values().for_each(|entry| self.remove(entry));
        Ok(())
    }

    async fn at_revision(
        client: &Client,
        contents: &Contents,
        empty: impl Fn() -> Self,
    ) -> Result<Self, Failure> {
        let revision = empty().revision;
        if contents.prunes {
            let stored = client.list(&contents.prefix).at_revision(revision);
            return Ok(empty().compare(client, contents, stored).await?);
        }
        if contents.records.len() > FEW_KEYS {
            let stored = client.list(contents.common_prefix()).at_revision(revision);
            match empty().compare(client, contents, stored).await {
                // The user may have permissions for several prefixes, but not for their common prefix.
                Err(Error::Denied(_)) => {}
                plan => return Ok(plan?),
            }
        }
        let reads = contents.records.keys().map(|key| client.get(key).at_revision(revision).into_future());
        let stored = stream::iter(reads).buffer_unordered(CONCURRENT_READS);
        Ok(empty().compare(client, contents, stored.filter_map(|read| ready(read.transpose()))).await?)
    }

    /// Compares the records with `stored`, which has at least all of their keys that exist, in any order.
    async fn compare(
        self,
        client: &Client,
        contents: &Contents,
        mut stored: impl Stream<Item = Result<Entry, Error>> + Unpin,
    ) -> Result<Self, Error> {
        let mut plan = self;
        let lifetimes = Lifetimes::new(client);
        let mut unexpired = Vec::new();
        for (key, record) in &contents.records {
            let expires = match record.deadline_ms {
                Some(deadline_ms) => lifetimes.moment(deadline_ms).await?,
                None => None,
            };
            if record.deadline_ms.is_some() && expires.is_none() {
                plan.expired.push(key.clone());
            } else {
                let is_moved = contents.sources.contains_key(key);
                unexpired.push((&key[..], Wanted { record, expires, is_moved }));
            }
        }
        let mut missing = BTreeMap::from_iter(unexpired);

        let mut leased = Vec::new();
        while let Some(entry) = stored.try_next().await? {
            let key = entry.key();
            plan.has_leases |= entry.lease().is_some();
            if entry.lease().is_some() && missing.contains_key(key) {
                leased.push(entry);
                continue;
            }
            match missing.remove(key) {
                Some(wanted) => plan.overwrite(&entry, wanted.expires.is_none(), wanted),
                None if !contents.prunes
                    || contents.omitted.contains_key(key)
                    || contents.records.contains_key(key) => {}
                None if contents.excludes(key) => plan.kept_excluded.push(Bytes::copy_from_slice(key)),
                None if entry.lease().is_some() => plan.kept_leased.push(Bytes::copy_from_slice(key)),
                None => plan.remove(&entry),
            }
        }

        leased.sort_by(|one, other| one.key().cmp(other.key()));
        for (entry, lifetime) in leased.iter().zip(lifetimes.find(&leased).await?) {
            let wanted = missing.remove(entry.key()).expect("only the keys of records should be collected");
            match (lifetime, wanted.record.deadline_ms) {
                (Some(Lifetime::Granted), _) => plan.held.push(Bytes::copy_from_slice(entry.key())),
                (Some(Lifetime::Ttl(ttl)), Some(deadline_ms)) => {
                    plan.overwrite(entry, ttl.ends_at(deadline_ms), wanted)
                }
                _ => plan.overwrite(entry, false, wanted),
            }
        }
        for (key, wanted) in missing {
            plan.ttl_writes += usize::from(wanted.expires.is_some());
            plan.push(Action::Add, key, wanted, 0);
        }

        let mut changes = std::mem::take(&mut plan.changes);
        for change in &mut changes {
            let Some(source) = contents.sources.get(&change.key) else { continue };
            plan.count_replaced(source.key(), source.value());
            plan.ttl_writes += usize::from(source.lease().is_some());
            change.source =
                Some(Box::new(Change::removal(Bytes::copy_from_slice(source.key()), source.revision())));
        }
        Ok(Self { changes, ..plan })
    }

    /// Plans to write a record over a stored key, unless nothing would change.
    fn overwrite(&mut self, stored: &Entry, has_same_deadline: bool, wanted: Wanted<'_>) {
        if has_same_deadline && wanted.record.value == stored.value() && !wanted.is_moved {
            self.unchanged += 1;
            return;
        }
        if stored.lease().is_none() && wanted.expires.is_some() {
            self.new_deadlines.push(Bytes::copy_from_slice(stored.key()));
        }
        self.ttl_writes += usize::from(stored.lease().is_some());
        self.count_replaced(stored.key(), stored.value());
        self.push(Action::Change, stored.key(), wanted, stored.revision());
    }

    fn remove(&mut self, stored: &Entry) {
        self.ttl_writes += usize::from(stored.lease().is_some());
        self.count_replaced(stored.key(), stored.value());
        self.changes.push(Change::removal(Bytes::copy_from_slice(stored.key()), stored.revision()));
    }

    fn count_replaced(&mut self, key: &[u8], value: &[u8]) {
        if let Some(values) = &mut self.old_values {
            values.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        }
        self.replaced.keys += 1;
        self.replaced.bytes += (key.len() + value.len()) as u64;
    }

    fn push(&mut self, action: Action, key: &[u8], wanted: Wanted<'_>, compared_revision: u64) {
        let key = Bytes::copy_from_slice(key);
        let value = wanted.record.value.clone();
        self.changes.push(Change {
            action,
            key,
            value,
            expires: wanted.expires,
            compared_revision,
            source: None,
        });
    }
}

/// A record that has not expired.
#[derive(Clone, Copy)]
struct Wanted<'a> {
    record: &'a Record,
    expires: Option<Instant>,
    /// Whether its source must be removed, even if the target is as it should be.
    is_moved: bool,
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
