//! Quotas of roles, and the capacity: how much a command may add to the store.
//!
//! A command is checked by what it would add, before it changes anything. A refusal therefore costs only a pass over
//! the user's quotas, however much the command would have changed. The costs of the command's operations and of the
//! quotas' ranges add up, and do not multiply: see [`RunningTotals`].

use std::cell::OnceCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use lograft_types::level::Feature;
use lograft_types::{LeaseId, ValueType};

use super::Store;
use super::ttl::Turnover;
use crate::Subject;
use crate::access::Resources;
use crate::access::state::Quota;
use crate::command::effect::Refusal;
use crate::command::selection::{KeyRange, contains, joined};
use crate::command::txn::{Op, Txn};
use crate::leases::Leases;
use crate::leases::types::Attachment;
use crate::map::ordered_map::Usage;
use crate::schemas::SchemaChange;
use crate::store::capacity::{MAX_SMALL_GROWTH_BYTES, type_bytes};

/// What a command would set and remove.
#[derive(Debug, Default)]
pub(super) struct Growth<'c> {
    /// The new value length of each written key; `None`: the key is deleted.
    keys: BTreeMap<&'c Bytes, Option<usize>>,
    /// The ranges that the command deletes.
    removed: Vec<KeyRange>,
    /// The number of leases that the command creates.
    leases: u64,
    /// Whether it grants them, rather than creating them for TTLs.
    is_grant: bool,
    /// The number of TTL leases that it ends, by owner. Counted only if it can create any.
    ended_leases: BTreeMap<u64, u64>,
    /// The memory for attaching keys that have no lease yet.
    attached_bytes: u64,
    /// The types that it states.
    types: BTreeMap<&'c Bytes, ValueType>,
    /// The schemas that it changes.
    schemas: Vec<SchemaChange>,
}

/// Prefix sums of a [`Growth`] in key order. They are computed once, and give its part in any range by binary search.
struct RunningTotals<'g> {
    /// Each written key, with the usage that is added and removed up to and including it.
    keys: Vec<(&'g Bytes, Usage, Usage)>,
    /// Each deleted range, with the usage of those before it.
    ranges: Vec<(&'g KeyRange, Usage)>,
}

impl<'g> RunningTotals<'g> {
    fn new(growth: &'g Growth<'_>, store: &Store) -> Self {
        let mut keys = Vec::with_capacity(growth.keys.len());
        let mut added = Usage::default();
        let mut removed = Usage::default();
        for (key, value_bytes) in &growth.keys {
            let (new, old) = growth.at_key(key, *value_bytes, store);
            added = added + new;
            removed = removed + old;
            keys.push((*key, added, removed));
        }

        let mut ranges = Vec::with_capacity(growth.removed.len());
        let mut earlier = Usage::default();
        for range in &growth.removed {
            ranges.push((range, earlier));
            earlier = earlier + store.usage(range);
        }
        Self { keys, ranges }
    }

    /// Returns the usage that is added and removed before `end`; `None`: anywhere.
    fn before(&self, end: Option<&Bytes>, store: &Store) -> (Usage, Usage) {
        let is_before = |key: &Bytes| end.is_none_or(|end| key < end);
        let keys = self.keys.partition_point(|(key, ..)| is_before(key));
        let (added, mut removed) = match self.keys[..keys].last() {
            Some((_, added, removed)) => (*added, *removed),
            None => (Usage::default(), Usage::default()),
        };

        let ranges = self.ranges.partition_point(|(range, _)| is_before(&range.start));
        if let Some((last, earlier)) = self.ranges[..ranges].last() {
            let part = last.and(&KeyRange { start: Bytes::new(), end: end.cloned() });
            removed = removed + *earlier + store.usage(&part);
        }
        (added, removed)
    }

    /// Returns the same as [`Growth::within`]. None of `ranges` may be empty.
    fn within(&self, ranges: &[KeyRange], store: &Store) -> (Usage, Usage) {
        let mut added = Usage::default();
        let mut removed = Usage::default();
        for range in ranges {
            let (added_to_start, removed_to_start) = self.before(Some(&range.start), store);
            let (added_to_end, removed_to_end) = self.before(range.end.as_ref(), store);
            added = added + added_to_end - added_to_start;
            removed = removed + removed_to_end - removed_to_start;
        }
        (added, removed)
    }
}

impl Quota {
    fn usage(&self, store: &Store) -> Usage {
        self.writable.iter().map(|range| store.usage(range) + store.schema_usage(range)).sum()
    }

    fn leases(&self, store: &Store) -> u64 {
        let key_ttls =
            |owner| if store.counts_ttls_as_leases() { store.leases.key_ttls_of(owner) } else { 0 };
        let local: u64 =
            self.owners.iter().map(|owner| store.leases.granted_to(*owner) + key_ttls(*owner)).sum();
        local + store.leases.granted_to_external(&self.role)
    }

    /// Like [`Self::exceeded_by_data`], for the number of leases.
    fn exceeded_by_leases(
        &self,
        store: &Store,
        growth: &Growth<'_>,
        work: &mut usize,
    ) -> Option<(&'static str, u64)> {
        let Self { limit, owners, .. } = self;
        let is_counted = growth.is_grant || store.counts_ttls_as_leases();
        if growth.leases == 0 || limit.leases == 0 || !is_counted {
            return None;
        }
        *work += owners.len();
        let ended = owners.iter().filter_map(|owner| growth.ended_leases.get(owner)).sum();
        let added = growth.leases.saturating_sub(ended);
        (added > 0 && self.leases(store) + added > limit.leases).then_some(("leases", limit.leases))
    }

    /// Returns the resource that `growth` would exceed, with its limit. Adds the cost of the check to `work`.
    fn exceeded_by_data<'g>(
        &self,
        store: &Store,
        growth: &'g Growth<'_>,
        totals: &OnceCell<RunningTotals<'g>>,
        work: &mut usize,
    ) -> Option<(&'static str, u64)> {
        let Self { limit, writable, .. } = self;
        if limit.keys == 0 && limit.bytes == 0 {
            return None;
        }
        // Iterate over the shorter list. An empty range can hide deletions from `Growth::within`, and all releases must
        // refuse alike, so a role with one does not use the totals.
        let (added, removed) =
            if writable.len() < growth.changes() && !writable.iter().any(KeyRange::is_empty) {
                *work += writable.len();
                totals.get_or_init(|| RunningTotals::new(growth, store)).within(writable, store)
            } else {
                growth.within(writable, store, work)
            };
        let (added_schemas, removed_schemas) = growth.schemas_within(writable);
        let added = added + added_schemas;
        let removed = removed + removed_schemas;
        *work += growth.schemas.len();
        if added.keys <= removed.keys && added.bytes <= removed.bytes {
            return None;
        }
        *work += writable.len();
        let used = self.usage(store);
        let is_exceeded =
            |limit, used, added, removed| limit > 0 && added > removed && used + added - removed > limit;
        if is_exceeded(limit.keys, used.keys, added.keys, removed.keys) {
            Some(("keys", limit.keys))
        } else if is_exceeded(limit.bytes, used.bytes, added.bytes, removed.bytes) {
            Some(("bytes", limit.bytes))
        } else {
            None
        }
    }
}

impl<'c> Growth<'c> {
    /// Returns the growth from granting one lease.
    pub(super) fn for_lease() -> Self {
        Self { leases: 1, is_grant: true, ..Self::default() }
    }

    /// Returns the growth from setting a key to a value of `value_bytes` bytes.
    pub(super) fn for_set(key: &'c Bytes, value_bytes: usize) -> Self {
        Self { keys: BTreeMap::from([(key, Some(value_bytes))]), ..Self::default() }
    }

    /// Returns the growth from a transaction. `decisions` holds the branch taken by it and each nested one, in order.
    pub(super) fn for_txn(txn: &'c Txn, schemas: &[SchemaChange], decisions: &[bool], store: &Store) -> Self {
        let mut growth = Self::default();
        if decisions[0] {
            growth.schemas = schemas.to_vec();
        }
        growth.add(txn, &mut decisions.iter().copied(), store);
        growth.removed = joined(growth.removed);

        if txn.has_ttl() {
            let mut turnover = Turnover::default();
            turnover.add(txn, &mut decisions.iter().copied(), store);
            growth.leases = turnover.created.len() as u64;
            for lease in turnover.ended.iter().filter_map(|id| store.lease(*id)) {
                *growth.ended_leases.entry(lease.owner).or_default() += 1;
            }
        }
        growth
    }

    fn add(&mut self, txn: &'c Txn, decisions: &mut impl Iterator<Item = bool>, store: &Store) {
        let succeeds =
            decisions.next().expect("every executed transaction should have a precomputed comparison result");
        for operation in if succeeds { &txn.success } else { &txn.failure } {
            match operation {
                Op::Set { key, value, lease, value_type, .. } => {
                    if let Some(value_type) = value_type {
                        self.types.insert(key, *value_type);
                    }
                    if matches!(lease, Attachment::To(_) | Attachment::Ttl { .. })
                        && store.get(key).is_none_or(|stored| stored.lease() == LeaseId::NONE)
                    {
                        self.attached_bytes += Leases::ATTACHMENT_BYTES + key.len() as u64;
                    }
                    let known = || self.keys.get(key).copied();
                    let stored = || store.get(key).map(|stored| stored.value().len());
                    let kept = || known().unwrap_or_else(stored).unwrap_or(0);
                    let value_bytes = value.as_ref().map_or_else(kept, Bytes::len);
                    self.keys.insert(key, Some(value_bytes));
                }
                Op::Delete { key, .. } => {
                    self.keys.insert(key, None);
                }
                Op::DeleteRange { range, .. } => {
                    let from_start = self.keys.range_mut::<&Bytes, _>(&range.start..);
                    let set_before = from_start.take_while(|(key, _)| range.contains(key));
                    set_before.for_each(|(_, value_bytes)| *value_bytes = None);
                    self.removed.push(range.clone());
                }
                Op::Txn(inner) => self.add(inner, decisions, store),
                Op::Get { .. } | Op::List(_) => {}
            }
        }
    }

    /// Whether the command creates more leases than it ends.
    fn adds_leases(&self) -> bool {
        self.leases > self.ended_leases.values().sum::<u64>()
    }

    /// Whether the command adds a key, a lease or a schema, or attaches a key that had no lease.
    fn creates_anything(&self, store: &Store) -> bool {
        self.adds_leases()
            || self.attached_bytes > 0
            || self.schemas.iter().any(|change| change.before.is_none())
            || self.keys.iter().any(|(key, value_bytes)| value_bytes.is_some() && store.get(key).is_none())
    }

    /// Returns the memory of the written keys' types before and after the command.
    fn type_bytes(&self, store: &Store) -> (u64, u64) {
        let mut before_bytes = 0;
        let mut after_bytes = 0;
        for (key, value_bytes) in &self.keys {
            let old = store.get(key).map_or(ValueType::NONE, |stored| stored.value_type());
            before_bytes += type_bytes(old);
            if value_bytes.is_some() {
                after_bytes += type_bytes(self.types.get(key).copied().unwrap_or(old));
            }
        }
        (before_bytes, after_bytes)
    }

    /// Returns the usage of the schemas that the command sets in these ranges, and of those that it replaces or deletes.
    fn schemas_within(&self, ranges: &[KeyRange]) -> (Usage, Usage) {
        let changes = || self.schemas.iter().filter(|change| contains(ranges, change.prefix().as_bytes()));
        let added = changes().flat_map(|change| &change.after).map(|schema| schema.usage());
        let removed = changes().flat_map(|change| &change.before).map(|schema| schema.usage());
        (added.sum(), removed.sum())
    }

    /// The number of written keys and deleted ranges.
    fn changes(&self) -> usize {
        self.keys.len() + self.removed.len()
    }

    /// Returns the new usage of a written key, and its old usage unless a deleted range accounts for that.
    fn at_key(&self, key: &Bytes, value_bytes: Option<usize>, store: &Store) -> (Usage, Usage) {
        let new = value_bytes.map_or_else(Usage::default, |bytes| Usage::for_pair(key, bytes));
        match store.get(key) {
            Some(stored) if !contains(&self.removed, key) => {
                (new, Usage::for_pair(key, stored.value().len()))
            }
            _ => (new, Usage::default()),
        }
    }

    /// Returns the usage that the command adds to these ranges, and the usage that it removes.
    fn within(&self, ranges: &[KeyRange], store: &Store, work: &mut usize) -> (Usage, Usage) {
        *work += self.changes();
        let mut added = Usage::default();
        let mut removed = Usage::default();
        for (key, value_bytes) in self.keys.iter().filter(|(key, _)| contains(ranges, key)) {
            let (new, old) = self.at_key(key, *value_bytes, store);
            added = added + new;
            removed = removed + old;
        }
        for range in &self.removed {
            let first =
                ranges.partition_point(|other| other.end.as_ref().is_some_and(|end| *end <= range.start));
            let shared =
                ranges[first..].iter().map(|other| other.and(range)).take_while(|shared| !shared.is_empty());
            for shared in shared {
                *work += 1;
                removed = removed + store.usage(&shared);
            }
        }
        (added, removed)
    }
}

impl Store {
    /// Returns the refusal if the memory is full, and `growth` would add to the data. Only small overwrites may then
    /// draw on the growth reserve. The command that reaches the limit is accepted, so that refusals and the alarm begin
    /// together.
    pub(super) fn admit_growth<'c>(&mut self, growth: impl FnOnce(&Self) -> Growth<'c>) -> Option<Refusal> {
        if !self.is_memory_full() {
            self.cluster.set_reserve_end(None);
            return None;
        }

        let growth = growth(self);
        let (added, removed) = growth.within(&[KeyRange::default()], self, &mut 0);
        // The estimate is not additive, so only totals can be compared.
        let before = self.total_usage();
        let (old_type_bytes, new_type_bytes) = growth.type_bytes(self);
        let after_bytes = (before + added - removed).memory_bytes() + growth.attached_bytes + new_type_bytes;
        let mut schemas = self.schemas.clone();
        schemas.apply(&growth.schemas);
        let old_schema_bytes = self.schemas.memory_bytes(self.feature_level());
        let new_schema_bytes = schemas.memory_bytes(self.feature_level());
        let grows =
            after_bytes + new_schema_bytes > before.memory_bytes() + old_type_bytes + old_schema_bytes;
        if !growth.adds_leases() && !grows {
            return None;
        }

        let is_small = added.bytes + new_type_bytes + new_schema_bytes
            <= removed.bytes + old_type_bytes + old_schema_bytes + MAX_SMALL_GROWTH_BYTES
            && !growth.creates_anything(self);
        if is_small && self.is_enabled(Feature::GrowthReserve) {
            // The reserve begins where the data is at its first use, which may be far beyond the limit.
            let data_bytes = self.memory().data_bytes;
            let reserve_bytes = self.capacity().reserve_bytes(self.feature_level());
            let end_bytes = self.cluster.reserve_end_bytes().unwrap_or(data_bytes + reserve_bytes);
            if data_bytes < end_bytes {
                self.cluster.set_reserve_end(Some(end_bytes));
                return None;
            }
        }
        Some(Refusal::MemoryFull { limit_bytes: self.data_limit_bytes()? })
    }

    /// Returns what the schemas in a range count towards quotas.
    pub(super) fn schema_usage(&self, range: &KeyRange) -> Usage {
        if self.is_enabled(Feature::SchemasAsData) { self.schemas.usage(range) } else { Usage::default() }
    }

    /// Returns a role's current usage of its quota, excluding watches. All 0 if the role has no quota.
    pub fn resources_of(&self, role: &str) -> Resources {
        let Some(quota) = self.auth.quota(role) else { return Resources::default() };
        let Usage { keys, bytes } = quota.usage(self);
        Resources { keys, bytes, leases: quota.leases(self), watches: 0 }
    }

    /// Returns the refusal if `growth` would exceed one of the user's quotas, and the cost of the check.
    pub(super) fn over_quota<'c>(
        &self,
        user: Option<&Subject<'_>>,
        growth: impl FnOnce() -> Growth<'c>,
    ) -> (Option<Refusal>, usize) {
        let Some((user, access)) = user.zip(self.enabled_access()) else { return (None, 0) };
        let grants = access.grants(user);
        let quotas = grants.quota_roles.iter().filter_map(|role| Some((role, self.auth.quota(role)?)));
        let mut quotas = quotas.peekable();
        if quotas.peek().is_none() {
            return (None, 0);
        }
        let growth = growth();
        let totals = OnceCell::new();
        let mut work = 0;
        let refusal = quotas.find_map(|(role, quota)| {
            let by_data = quota.exceeded_by_data(self, &growth, &totals, &mut work);
            let (resource, limit) = by_data.or_else(|| quota.exceeded_by_leases(self, &growth, &mut work))?;
            Some(Refusal::OverQuota { role: role.clone(), resource: resource.to_owned(), limit })
        });
        (refusal, work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;

    #[test]
    fn running_totals_agree_with_a_pass_over_the_changes() {
        let keys = ["a", "b", "c", "d", "e"].map(Bytes::from);
        let mut store = Store::new();
        for (number, key) in keys.iter().enumerate().skip(1) {
            let value = Bytes::from(vec![b'v'; 1 << number]);
            store.apply_command(
                store.applied().next(),
                &Command::Set { key: key.clone(), value, if_mod_revision: None },
            );
        }
        let mut ranges = Vec::new();
        for start in &keys {
            ranges.extend(
                (0..=keys.len()).map(|end| KeyRange { start: start.clone(), end: keys.get(end).cloned() }),
            );
        }
        let mut lists = Vec::new();
        for (number, one) in ranges.iter().enumerate() {
            lists.extend(ranges[number..].iter().map(|other| joined(vec![one.clone(), other.clone()])));
        }

        for removed in &lists {
            let written = BTreeMap::from([(&keys[0], Some(100)), (&keys[2], None), (&keys[3], Some(200))]);
            let growth = Growth { keys: written, removed: removed.clone(), ..Growth::default() };
            let totals = RunningTotals::new(&growth, &store);
            for writable in lists.iter().filter(|list| !list.iter().any(KeyRange::is_empty)) {
                let expected = growth.within(writable, &store, &mut 0);
                assert_eq!(totals.within(writable, &store), expected, "{removed:?} in {writable:?}");
            }
        }
    }
}
