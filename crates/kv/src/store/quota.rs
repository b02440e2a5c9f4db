//! Quotas of roles, and the capacity: how much a command may add to the store.
//!
//! A command is checked by what it would add, before it changes anything. A refusal therefore costs only a pass over
//! the user's quotas, however much the command would have changed.

use std::collections::BTreeMap;

use bytes::Bytes;
use lograft_types::LeaseId;

use super::Store;
use crate::access::Resources;
use crate::auth_state::Quota;
use crate::effect::Refusal;
use crate::lease::Attachment;
use crate::leases::Leases;
use crate::ordered_map::Usage;
use crate::selection::{KeyRange, contains, joined};
use crate::txn::{Op, Txn};

/// What a command would set and remove.
#[derive(Debug, Default)]
pub(super) struct Growth<'c> {
    /// The new value length of each written key; `None`: the key is deleted.
    keys: BTreeMap<&'c Bytes, Option<usize>>,
    /// The ranges that the command deletes.
    removed: Vec<KeyRange>,
    leases: u64,
    /// The memory for attaching keys that have no lease yet.
    attached_bytes: u64,
}

impl Quota {
    fn usage(&self, store: &Store) -> Usage {
        self.writable.iter().map(|range| store.usage(range)).sum()
    }

    fn leases(&self, store: &Store) -> u64 {
        self.owners.iter().map(|owner| store.leases.count_of(*owner)).sum()
    }

    /// Returns the resource that `growth` would exceed, with its limit. Adds the cost of the check to `work`.
    fn exceeded(&self, store: &Store, growth: &Growth<'_>, work: &mut usize) -> Option<(&'static str, u64)> {
        let Self { limit, writable, owners } = self;
        if growth.leases > 0 {
            *work += if limit.leases > 0 { owners.len() } else { 0 };
            let is_exceeded = limit.leases > 0 && self.leases(store) + growth.leases > limit.leases;
            return is_exceeded.then_some(("leases", limit.leases));
        }
        if limit.keys == 0 && limit.bytes == 0 {
            return None;
        }
        let (added, removed) = growth.within(writable, store, work);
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
        Self { leases: 1, ..Self::default() }
    }

    /// Returns the growth from setting a key to a value of `value_bytes` bytes.
    pub(super) fn for_set(key: &'c Bytes, value_bytes: usize) -> Self {
        Self { keys: BTreeMap::from([(key, Some(value_bytes))]), ..Self::default() }
    }

    /// Returns the growth from a transaction. `decisions` holds the branch taken by it and each nested one, in order.
    pub(super) fn for_txn(txn: &'c Txn, decisions: &[bool], store: &Store) -> Self {
        let mut growth = Self::default();
        growth.add(txn, &mut decisions.iter().copied(), store);
        growth.removed = joined(growth.removed);
        growth
    }

    fn add(&mut self, txn: &'c Txn, decisions: &mut impl Iterator<Item = bool>, store: &Store) {
        let succeeds =
            decisions.next().expect("every executed transaction should have a precomputed comparison result");
        for operation in if succeeds { &txn.success } else { &txn.failure } {
            match operation {
                Op::Set { key, value, lease, .. } => {
                    if matches!(lease, Attachment::To(_))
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
                    let set_before = self.keys.iter_mut().filter(|(key, _)| range.contains(key));
                    set_before.for_each(|(_, value_bytes)| *value_bytes = None);
                    self.removed.push(range.clone());
                }
                Op::Txn(inner) => self.add(inner, decisions, store),
                Op::Get { .. } | Op::List(_) => {}
            }
        }
    }

    /// Returns the usage that the command adds to these ranges, and the usage that it removes.
    fn within(&self, ranges: &[KeyRange], store: &Store, work: &mut usize) -> (Usage, Usage) {
        let (mut added, mut removed) = (Usage::default(), Usage::default());
        for (key, value_bytes) in self.keys.iter().filter(|(key, _)| contains(ranges, key)) {
            if let Some(value_bytes) = value_bytes {
                added = added + Usage::for_pair(key, *value_bytes);
            }
            if let Some(stored) = store.get(key).filter(|_| !contains(&self.removed, key)) {
                removed = removed + Usage::for_pair(key, stored.value().len());
            }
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
    /// Returns the refusal if the memory is full, and `growth` would add to the data. The command that reaches the limit
    /// is accepted, so that refusals and the alarm begin together.
    pub(super) fn over_capacity<'c>(&self, growth: impl FnOnce() -> Growth<'c>) -> Option<Refusal> {
        if !self.is_memory_full() {
            return None;
        }
        let growth = growth();
        let (added, removed) = growth.within(&[KeyRange::default()], self, &mut 0);
        // The estimate is not additive, so only totals can be compared.
        let before = self.total_usage();
        let after_bytes = (before + added - removed).memory_bytes() + growth.attached_bytes;
        if growth.leases == 0 && after_bytes <= before.memory_bytes() {
            return None;
        }
        Some(Refusal::MemoryFull { limit_bytes: self.capacity().data_limit_bytes()? })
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
        user: Option<&str>,
        growth: impl FnOnce() -> Growth<'c>,
    ) -> (Option<Refusal>, usize) {
        let Some((user, access)) = user.zip(self.enabled_access()) else { return (None, 0) };
        let grants = access.grants(user);
        let quotas = grants.quota_roles.iter().filter_map(|role| Some((role, self.auth.quota(role)?)));
        let mut quotas = quotas.peekable();
        if quotas.peek().is_none() {
            return (None, 0);
        }
        let (growth, mut work) = (growth(), 0);
        let refusal = quotas.find_map(|(role, quota)| {
            let (resource, limit) = quota.exceeded(self, &growth, &mut work)?;
            Some(Refusal::OverQuota { role: role.clone(), resource: resource.to_owned(), limit })
        });
        (refusal, work)
    }
}
