//! Compares the file of an import with one revision of the store.

use std::collections::BTreeMap;
use std::future::ready;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use lograft_proto::v1;
use lograft_types::{Reason, ValueType};
use ring::digest::{Context, SHA256};
use serde::Serialize;
use tokio::time::Instant;

use crate::batches::{self, Batch};
use crate::file::{Absent, Contents, Invalid, Record};
use crate::lifetime::{Lifetime, Lifetimes};
use crate::parents::is_in;
use crate::schemas::SchemaChange;
use crate::store::{self, CONCURRENT_READS, Listing, Stored, invalid};
use crate::{Counts, Operation, Store, StoreError, quote_key};

/// Up to this many keys are read one by one, because their common prefix may cover far more keys.
pub(crate) const FEW_KEYS: usize = 128;

/// What an import does to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// The key is created.
    Add,
    /// It gets another value, type or deadline.
    Change,
    /// It is deleted.
    Remove,
}

/// One conditional write.
#[derive(Clone, Debug)]
pub struct Change {
    /// What it does.
    pub action: Action,
    /// The key.
    pub key: Bytes,
    /// The new value; empty for a removal.
    pub value: Bytes,
    /// The new type; none for a plain write.
    pub value_type: ValueType,
    /// When the new value expires; `None` if it is permanent.
    pub(crate) expires: Option<Instant>,
    /// The key's `mod_revision` when it was compared; 0 if it did not exist.
    pub(crate) compared_revision: u64,
    /// For a move: the removal of the source, which belongs in the same transaction.
    pub(crate) source: Option<Box<Change>>,
}

impl Change {
    const fn removal(key: Bytes, compared_revision: u64) -> Self {
        Self {
            action: Action::Remove,
            key,
            value: Bytes::new(),
            value_type: ValueType::NONE,
            expires: None,
            compared_revision,
            source: None,
        }
    }

    /// This write, and the removal of its source.
    pub fn writes(&self) -> impl Iterator<Item = &Self> {
        [Some(self), self.source.as_deref()].into_iter().flatten()
    }
}

/// The difference between a file and the store.
#[derive(Debug, Default)]
pub struct Plan {
    /// What the job does.
    pub operation: Operation,
    /// In key order, but with the removals last: an interrupted import should leave too many keys rather than too few.
    pub changes: Vec<Change>,
    /// The changes, divided into requests.
    pub(crate) batches: Vec<Batch>,
    /// The schemas to set.
    pub schemas: Vec<SchemaChange>,
    /// Whether an undo reverts those too.
    pub reverts_schemas: bool,
    /// The prefixes that contain all changes to undo, in the order in which to undo them.
    pub undo_scopes: Vec<Vec<u8>>,
    /// The present values and types of the keys that are changed or removed, if they were asked for.
    pub old_values: Option<BTreeMap<Bytes, (Bytes, ValueType)>>,
    /// How many keys are as they should be.
    pub unchanged: usize,
    /// Why the user should confirm the plan, if it removes most keys.
    pub mass_removal: Option<String>,
    /// The revision that was compared.
    pub(crate) revision: u64,
    /// More conditions, for a plan that fits one transaction. Otherwise its own writes would violate them.
    pub(crate) guards: Vec<v1::Compare>,
    /// Whether the batches must stay whole, even if the server has a lower limit than the default.
    pub(crate) is_indivisible: bool,
    /// The records that are left out because their deadline has passed.
    pub(crate) expired: Vec<Bytes>,
    /// The records that cannot be written, because their key is attached to a granted lease.
    pub(crate) held: Vec<Bytes>,
    /// The permanent keys that get a deadline.
    pub(crate) new_deadlines: Vec<Bytes>,
    /// How many writes an undo cannot revert, because they add, replace or remove a key with a TTL.
    pub ttl_writes: usize,
    /// Whether a compared key has a lease or a TTL.
    pub(crate) has_leases: bool,
    /// The keys that `--prune` keeps because they have a lease or a TTL.
    pub(crate) kept_leased: Vec<Bytes>,
    /// The keys that it keeps because they are excluded.
    pub(crate) kept_excluded: Vec<Bytes>,
    /// How many keys are changed or removed.
    pub replaced_keys: u64,
    /// The size of those keys with their present values.
    pub(crate) replaced_bytes: u64,
    /// Whether the history could not keep those values.
    pub irreversible: bool,
}

impl Plan {
    /// The numbers of keys.
    pub fn counts(&self) -> Counts {
        Counts::new(&self.changes, self.unchanged)
    }

    /// Whether any key or schema differs.
    pub fn has_changes(&self) -> bool {
        !self.batches.is_empty()
    }

    /// How many transactions the plan takes.
    pub fn transactions(&self) -> usize {
        self.batches.len()
    }

    /// Whether an undo would revert anything.
    pub fn can_undo(&self) -> bool {
        let has_schemas = self.reverts_schemas && !self.schemas.is_empty();
        !self.irreversible && (has_schemas || batches::writes(&self.changes) > self.ttl_writes)
    }

    /// A digest of the writes, and of the versions of the keys that they replace. Deadlines are measured anew for each
    /// plan, so only their presence counts.
    pub fn hash(&self) -> String {
        let mut digest = Context::new(&SHA256);
        let mut add = |parts: &[&[u8]]| {
            for part in parts {
                digest.update(&(part.len() as u64).to_le_bytes());
                digest.update(part);
            }
        };
        for write in self.changes.iter().flat_map(Change::writes) {
            let flags = [write.action as u8, write.expires.is_some().into()];
            let value_type = write.value_type.bits().to_le_bytes();
            let revision = write.compared_revision.to_le_bytes();
            add(&[&flags, &write.key, &write.value, &value_type, &revision]);
        }
        for SchemaChange { schema, .. } in &self.schemas {
            add(&[&[], schema.prefix.as_bytes(), schema.overrides.as_bytes(), schema.json.as_bytes()]);
        }
        digest.finish().as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Compares the records with the store. If `contents` prunes, the other keys with its prefix are to be removed.
    pub(crate) async fn new<S: Store>(
        store: &S,
        contents: &Contents,
        keeps_values: bool,
    ) -> Result<Self, S::Error> {
        if contents.records.is_empty() && contents.absent.is_empty() {
            return Ok(Self::default());
        }
        let revision = check_limits(store, contents).await?;
        let mut plan = Self::at_revision(store, contents, revision, keeps_values).await?;
        if !contents.prunes {
            plan.remove_absent(store, contents).await?;
        }
        // A null that has become no key is moved too.
        for source in contents.absent.keys().filter(|key| !contents.records.contains_key(*key)) {
            if let Some(source) = contents.sources.get(source) {
                plan.remove(source);
            }
        }
        Ok(plan)
    }

    pub(crate) fn sort(&mut self) {
        let is_removal = |change: &Change| change.action == Action::Remove;
        self.changes.sort_by(|one, other| (is_removal(one), &one.key).cmp(&(is_removal(other), &other.key)));
    }

    /// Plans to remove the keys and folders that a null or a list replaces.
    async fn remove_absent<S: Store>(&mut self, store: &S, contents: &Contents) -> Result<(), S::Error> {
        let revision = self.revision;
        let read = |(name, absent): (Bytes, Absent)| async move {
            let entries: Vec<_> = store::list(store, &name, revision, Listing::Pairs).try_collect().await?;
            Ok::<_, S::Error>((name, absent, entries))
        };
        let mut lists =
            stream::iter(contents.absent.clone()).map(read).buffer_unordered(CONCURRENT_READS).boxed();
        let mut found = BTreeMap::new();
        while let Some((name, absent, entries)) = lists.try_next().await? {
            let is_absent = |Stored { key, value_type, is_leased, .. }: &Stored| {
                let is_other = absent == Absent::ImportedKeys && (value_type.is_none() || *is_leased);
                let is_kept = is_other || contents.records.contains_key(key) || contents.excludes(key);
                (*key == name || is_in(key, *value_type, &name)) && !is_kept
            };
            found.extend(entries.into_iter().filter(is_absent).map(|entry| (entry.key.clone(), entry)));
        }
        found.values().for_each(|entry| self.remove(entry));
        Ok(())
    }

    async fn at_revision<S: Store>(
        store: &S,
        contents: &Contents,
        revision: u64,
        keeps_values: bool,
    ) -> Result<Self, S::Error> {
        let empty = || Self { revision, old_values: keeps_values.then(BTreeMap::new), ..Self::default() };
        if contents.prunes {
            let stored = store::list(store, &contents.prefix, revision, Listing::Pairs);
            return empty().compare(store, contents, stored).await;
        }
        if contents.records.len() > FEW_KEYS {
            let stored = store::list(store, contents.common_prefix(), revision, Listing::Pairs);
            match empty().compare(store, contents, stored).await {
                // The user may have permissions for several prefixes, but not for their common prefix. That may also
                // have more keys than a node reads for one request.
                Err(error)
                    if matches!(error.reason(), Some(Reason::PermissionDenied | Reason::RequestTooLarge)) => {
                }
                plan => return plan,
            }
        }
        let reads = store::get_each(store, contents.records.keys().cloned().collect(), revision);
        empty().compare(store, contents, reads.filter_map(|read| ready(read.transpose())).boxed()).await
    }

    /// Compares the records with `stored`, which has at least all of their keys that exist, in order.
    async fn compare<S: Store>(
        self,
        store: &S,
        contents: &Contents,
        mut stored: BoxStream<'_, Result<Stored, S::Error>>,
    ) -> Result<Self, S::Error> {
        let mut plan = self;
        let lifetimes = Lifetimes::new(store);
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
            let key = &entry.key[..];
            plan.has_leases |= entry.is_leased;
            if entry.is_leased && missing.contains_key(key) {
                leased.push(entry);
                continue;
            }
            match missing.remove(key) {
                Some(wanted) => plan.overwrite(&entry, wanted.expires.is_none(), wanted),
                None if !contents.prunes
                    || contents.omitted.contains_key(key)
                    || contents.records.contains_key(key) => {}
                None if contents.excludes(key) => plan.kept_excluded.push(Bytes::copy_from_slice(key)),
                None if entry.is_leased => plan.kept_leased.push(Bytes::copy_from_slice(key)),
                None => plan.remove(&entry),
            }
        }

        let leased_keys: Vec<_> = leased.iter().map(Stored::leased_key).collect();
        for (entry, lifetime) in leased.iter().zip(lifetimes.find(&leased_keys).await?) {
            let wanted =
                missing.remove(&entry.key[..]).expect("only the keys of records should be collected");
            match (lifetime, wanted.record.deadline_ms) {
                (Some(Lifetime::Granted), _) => plan.held.push(entry.key.clone()),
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
            plan.count_replaced(source);
            change.source = Some(Box::new(Change::removal(source.key.clone(), source.revision)));
        }
        Ok(Self { changes, ..plan })
    }

    /// Plans to write a record over a stored key, unless nothing would change.
    fn overwrite(&mut self, stored: &Stored, has_same_deadline: bool, wanted: Wanted<'_>) {
        let Record { value, value_type, .. } = wanted.record;
        let has_same_type = value_type.is_none() || value_type.is_like(stored.value_type);
        if has_same_deadline && has_same_type && *value == stored.value && !wanted.is_moved {
            self.unchanged += 1;
            return;
        }
        if !stored.is_leased && wanted.expires.is_some() {
            self.new_deadlines.push(stored.key.clone());
        }
        self.count_replaced(stored);
        self.push(Action::Change, &stored.key, wanted, stored.revision);
    }

    pub(crate) fn remove(&mut self, stored: &Stored) {
        self.count_replaced(stored);
        self.changes.push(Change::removal(stored.key.clone(), stored.revision));
    }

    fn count_replaced(&mut self, stored: &Stored) {
        if let Some(values) = &mut self.old_values {
            values.insert(stored.key.clone(), (stored.value.clone(), stored.value_type));
        }
        self.ttl_writes += usize::from(stored.is_leased);
        self.replaced_keys += 1;
        self.replaced_bytes += (stored.key.len() + stored.value.len()) as u64;
    }

    fn push(&mut self, action: Action, key: &[u8], wanted: Wanted<'_>, compared_revision: u64) {
        let key = Bytes::copy_from_slice(key);
        let value = wanted.record.value.clone();
        self.changes.push(Change {
            action,
            key,
            value,
            value_type: wanted.record.value_type,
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
pub(crate) fn not_written_after(name: &[u8], is_prefix: bool, revision: u64) -> v1::Compare {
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

/// Checks that the server accepts the longest key and the largest value, and returns the store's revision.
///
/// The server does not publish its limits, but it applies them to the comparisons of a read-only transaction too.
async fn check_limits<S: Store>(store: &S, contents: &Contents) -> Result<u64, S::Error> {
    let longest_key = contents.records.iter().max_by_key(|(key, _)| key.len());
    let largest_value = contents.records.iter().max_by_key(|(_, record)| record.value.len());
    let mut checks = Vec::new();
    for (key, record) in longest_key.into_iter().chain(largest_value) {
        let operand = Some(v1::compare::Operand::ValueBytes(record.value.clone()));
        let compare = vec![v1::Compare { key_bytes: key.clone(), operand, ..Default::default() }];
        checks.push(
            store
                .txn(v1::TxnRequest { compare, ..Default::default() })
                .map(move |result| match result {
                    Ok(response) => Ok(response.header.map_or(0, |header| header.revision)),
                    Err(error)
                        if matches!(
                            error.reason(),
                            Some(Reason::KeyTooLarge | Reason::ValueTooLarge | Reason::RequestTooLarge)
                        ) =>
                    {
                        let why = format!("{}: {error}", quote_key(key));
                        Err(invalid(contents.refusal(Invalid { line: record.line, why })))
                    }
                    Err(error) => Err(error),
                })
                .boxed(),
        );
    }
    Ok(try_join_all(checks).await?.into_iter().max().unwrap_or(0))
}
