//! The lease table. Revoking a lease deletes its attached keys.
//!
//! The state machine has no clock, so a lease expires through a log entry: the leader tracks the time and proposes the
//! revocation.

pub(crate) mod types;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;
use std::sync::Arc;

use lograft_types::{LeaseId, Revision};

use crate::leases::types::{Checkpoint, Lease, RemainingTtl};
use crate::line::{Line, Totals, lease_line_bytes};
use crate::map::ordered_map::{MapValue, OrderedMap};
use crate::store::state_hash::lease_hash;

/// The maximum number of keys attached to a lease; one transaction may exceed it slightly. Must never change: nodes
/// with different limits would diverge.
///
/// 100,000: deleting that many keys takes a few tenths of a second at most, and delays heartbeats meanwhile.
pub const MAX_LEASE_KEYS: usize = 100_000;

/// The leases of a store. Cloning is O(1).
///
/// # Invariants
/// - `attached` lists each key under exactly the lease that its value refers to, and that lease exists.
/// - Between commands, a [TTL lease](Lease::is_key_ttl) has exactly one key.
/// - `schedule` lists each lease once.
/// - `totals` has the sums over the snapshot lines of the leases and of the clock.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leases {
    /// The leases, keyed by big-endian id.
    by_id: OrderedMap<LeaseRecord>,
    /// The attached keys, each prefixed with its lease's big-endian id.
    attached: OrderedMap<()>,
    /// The total length of the attached keys.
    attached_bytes: u64,
    /// The ids of the leases, each prefixed with its big-endian [`Lease::key_deadline_ms`], or else with 0. It lets a
    /// new leader start without visiting every key that has a TTL.
    schedule: OrderedMap<()>,
    /// The number of leases per owner id and [`Lease::is_key_ttl`]. Leases without an owner are not counted.
    owners: Arc<BTreeMap<(u64, bool), u64>>,
    /// The number of granted leases per role of their [`Lease::external`] owner.
    external_roles: Arc<BTreeMap<String, u64>>,
    /// The number of TTL leases.
    key_ttls: usize,
    /// See [`Store::lease_clock_ms`](crate::Store::lease_clock_ms).
    clock_ms: u64,
    /// The TTL leases that the last command has created, or taken the key from. Not part of the replicated state.
    ttl_changes: Vec<LeaseId>,
    totals: Totals,
}

#[derive(Clone, Debug)]
struct LeaseRecord {
    lease: Lease,
    keys: usize,
}

impl MapValue for LeaseRecord {
    fn revised_at(&self) -> Revision {
        Revision::new(0)
    }
}

impl MapValue for () {
    fn revised_at(&self) -> Revision {
        Revision::new(0)
    }
}

impl Leases {
    /// Returns a copy for a store that has given up its keys.
    pub(crate) fn without_keys(&self) -> Self {
        Self { attached: OrderedMap::default(), ..self.clone() }
    }

    /// The memory that attaching a key takes, besides a copy of the key.
    pub(crate) const ATTACHMENT_BYTES: u64 = 64;

    pub(crate) fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.by_id.get(&id.get().to_be_bytes()).map(|entry| &entry.lease)
    }

    /// The estimated memory, including the schedule and the leader's timers. It is part of the state machine's rules.
    pub(crate) const fn memory_bytes(&self) -> u64 {
        let attached_bytes = self.attached.len() as u64 * Self::ATTACHMENT_BYTES + self.attached_bytes;
        self.by_id.len() as u64 * 224 + self.totals.size_bytes + attached_bytes
    }

    /// How many keys are attached to a lease.
    pub(crate) fn count_keys(&self, id: LeaseId) -> usize {
        self.by_id.get(&id.get().to_be_bytes()).map_or(0, |entry| entry.keys)
    }

    /// Whether no more keys can be attached.
    pub(crate) fn is_full(&self, id: LeaseId) -> bool {
        self.count_keys(id) >= MAX_LEASE_KEYS
    }

    pub(crate) const fn len(&self) -> usize {
        self.by_id.len()
    }

    /// How many leases were granted, rather than created for a key's TTL.
    pub(crate) const fn granted(&self) -> usize {
        self.by_id.len() - self.key_ttls
    }

    /// How many leases were granted to an owner.
    pub(crate) fn granted_to(&self, owner: u64) -> u64 {
        self.owners.get(&(owner, false)).copied().unwrap_or(0)
    }

    /// How many leases were granted to external users who had this role.
    pub(crate) fn granted_to_external(&self, role: &str) -> u64 {
        self.external_roles.get(role).copied().unwrap_or(0)
    }

    /// How many TTL leases an owner has.
    pub(crate) fn key_ttls_of(&self, owner: u64) -> u64 {
        self.owners.get(&(owner, true)).copied().unwrap_or(0)
    }

    /// Returns the elements of `schedule` that follow `position`.
    pub(crate) fn scheduled_after(&self, position: (u64, LeaseId)) -> impl Iterator<Item = (u64, LeaseId)> {
        let scheduled = self.schedule.range_from(Bound::Excluded(&schedule_key(position)));
        scheduled.map(|(key, ())| (first_number(key), LeaseId::new(first_number(&key[size_of::<u64>()..]))))
    }

    pub(crate) const fn totals(&self) -> Totals {
        self.totals
    }

    pub(crate) const fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    pub(crate) fn set_clock(&mut self, clock_ms: u64) {
        self.totals.subtract(Totals::of(&Line::LeaseClock(self.clock_ms)));
        self.totals.add(Totals::of(&Line::LeaseClock(clock_ms)));
        self.clock_ms = clock_ms;
    }

    /// Advances the clock, and updates those leases in the checkpoint that still exist.
    pub(crate) fn checkpoint(&mut self, checkpoint: &Checkpoint) {
        self.set_clock(self.clock_ms.max(checkpoint.clock_ms));
        for &RemainingTtl { lease: id, granted, left_ms } in &checkpoint.leases {
            if let Some(lease) = self.get(id).filter(|lease| lease.granted == granted) {
                let left_ms = left_ms.min(lease.ttl_ms);
                self.put(id, Lease { left_ms, measured_at_ms: checkpoint.clock_ms, ..lease.clone() });
            }
        }
    }

    /// Returns the leases with an id above `id`, in order. Pass 0 for all leases.
    pub(crate) fn after(&self, id: LeaseId) -> impl Iterator<Item = (LeaseId, &Lease)> {
        let leases = self.by_id.range_from(Bound::Excluded(&id.get().to_be_bytes()));
        leases.map(|(id, entry)| (LeaseId::new(first_number(id)), &entry.lease))
    }

    /// The keys that are attached to a lease, in order.
    pub(crate) fn keys(&self, id: LeaseId) -> impl Iterator<Item = &[u8]> {
        self.keys_after(id, b"")
    }

    /// Returns the lease's attached keys that sort after `key`, in order.
    pub(crate) fn keys_after<'a>(
        &'a self,
        id: LeaseId,
        key: &[u8],
    ) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let from = attachment_key(id, key);
        let from = if key.is_empty() { Bound::Included(&*from) } else { Bound::Excluded(&*from) };
        let keys = self.attached.range_from(from).map(|(attachment_key, ())| attachment_key);
        keys.take_while(move |attachment_key| first_number(attachment_key) == id.get())
            .map(|attachment_key| &attachment_key[size_of::<u64>()..])
    }

    /// Inserts or replaces a lease, keeping its attached keys.
    pub(crate) fn put(&mut self, id: LeaseId, lease: Lease) {
        let keys = self.unlink(id);
        if lease.owner != 0 {
            *Arc::make_mut(&mut self.owners).entry((lease.owner, lease.is_key_ttl)).or_default() += 1;
        }
        for role in lease.external.iter().flat_map(|user| &user.roles) {
            *Arc::make_mut(&mut self.external_roles).entry(role.clone()).or_default() += 1;
        }
        self.key_ttls += usize::from(lease.is_key_ttl);
        self.schedule.insert(&schedule_key((lease.key_deadline_ms().unwrap_or(0), id)), ());
        self.totals.add(lease_totals(id, &lease));
        self.by_id.insert(&id.get().to_be_bytes(), LeaseRecord { lease, keys });
    }

    /// Inserts a TTL lease that the current command creates.
    pub(crate) fn start_ttl(&mut self, id: LeaseId, lease: Lease) {
        self.put(id, Lease { is_key_ttl: true, ..lease });
        self.ttl_changes.push(id);
    }

    /// Removes the TTL leases whose keys have left them. This is the last step of a command, so every lease that its
    /// plan has found exists throughout its operations.
    pub(crate) fn end_vacated(&mut self) {
        for position in 0..self.ttl_changes.len() {
            let id = self.ttl_changes[position];
            if self.count_keys(id) == 0 {
                self.remove(id);
            }
        }
    }

    /// See [`Store::take_ttl_changes`](crate::Store::take_ttl_changes).
    pub(crate) fn take_ttl_changes(&mut self) -> Vec<LeaseId> {
        std::mem::take(&mut self.ttl_changes)
    }

    pub(crate) fn is_key_ttl(&self, id: LeaseId) -> bool {
        self.get(id).is_some_and(|lease| lease.is_key_ttl)
    }

    /// Removes a lease to which no key is attached.
    pub(crate) fn remove(&mut self, id: LeaseId) {
        let keys = self.unlink(id);
        assert_eq!(keys, 0, "attached keys must be deleted before their lease");
    }

    /// Removes a lease from `by_id`, the indexes and the totals. Returns its number of attached keys.
    fn unlink(&mut self, id: LeaseId) -> usize {
        let Some(LeaseRecord { lease, keys }) = self.by_id.remove(&id.get().to_be_bytes()) else { return 0 };
        if let Entry::Occupied(mut leases) =
            Arc::make_mut(&mut self.owners).entry((lease.owner, lease.is_key_ttl))
        {
            *leases.get_mut() -= 1;
            if *leases.get() == 0 {
                leases.remove();
            }
        }
        for role in lease.external.iter().flat_map(|user| &user.roles) {
            let roles = Arc::make_mut(&mut self.external_roles);
            if let Some(leases @ 2..) = roles.remove(role) {
                roles.insert(role.clone(), leases - 1);
            }
        }
        self.key_ttls -= usize::from(lease.is_key_ttl);
        self.schedule.remove(&schedule_key((lease.key_deadline_ms().unwrap_or(0), id)));
        self.totals.subtract(lease_totals(id, &lease));
        keys
    }

    /// Moves a key from one lease to another, which must exist; 0 means no lease.
    pub(crate) fn move_key(&mut self, key: &[u8], from: LeaseId, to: LeaseId) {
        if from == to {
            return;
        }
        if from != LeaseId::NONE {
            self.attached.remove(&attachment_key(from, key));
            self.attached_bytes -= key.len() as u64;
            self.count(from, |keys| keys - 1);
            if self.is_key_ttl(from) {
                self.ttl_changes.push(from);
            }
        }
        if to != LeaseId::NONE {
            self.attached.insert(&attachment_key(to, key), ());
            self.attached_bytes += key.len() as u64;
            self.count(to, |keys| keys + 1);
        }
    }

    fn count(&mut self, id: LeaseId, change: impl Fn(usize) -> usize) {
        let id = id.get().to_be_bytes();
        let LeaseRecord { lease, keys } = self.by_id.get(&id).expect("a key's lease must exist").clone();
        self.by_id.insert(&id, LeaseRecord { lease, keys: change(keys) });
    }
}

fn lease_totals(id: LeaseId, lease: &Lease) -> Totals {
    Totals { hash_sum: lease_hash(id, lease), size_bytes: lease_line_bytes(id, lease) }
}

fn schedule_key((deadline_ms, id): (u64, LeaseId)) -> [u8; 16] {
    (u128::from(deadline_ms) << 64 | u128::from(id.get())).to_be_bytes()
}

fn attachment_key(id: LeaseId, key: &[u8]) -> Vec<u8> {
    [&id.get().to_be_bytes(), key].concat()
}

fn first_number(attachment_key: &[u8]) -> u64 {
    u64::from_be_bytes(*attachment_key.first_chunk().expect("a lease index key should begin with a lease id"))
}

#[cfg(test)]
mod tests;
