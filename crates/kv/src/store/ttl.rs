//! Keys with a TTL. Each has a [lease of its own](Lease::is_key_ttl), which expires like any other.
//!
//! Every write with a TTL creates a new lease, so an expiry or a checkpoint that was proposed for the previous write
//! cannot affect it. The previous lease ends in the same command, and limits count only the difference.
//!
//! The TTL counts from the lease clock of the write, which the leader brings up to date in the entry before it.

use std::collections::BTreeSet;

use bytes::Bytes;
use lograft_types::level::Feature;
use lograft_types::{LeaseId, LogIndex, Revision};
use twox_hash::XxHash3_128;

use super::Store;
use crate::Subject;
use crate::command::txn::{Op, Txn};
use crate::leases::types::{Attachment, Lease};

/// The TTL leases that a transaction would create and end.
#[derive(Debug, Default)]
pub(super) struct Turnover<'t> {
    /// The keys that get a new lease.
    pub(super) created: BTreeSet<&'t Bytes>,
    pub(super) ended: BTreeSet<LeaseId>,
}

impl<'t> Turnover<'t> {
    /// Adds a transaction. `decisions` holds the branch taken by it and each nested one, in order.
    pub(super) fn add(&mut self, txn: &'t Txn, decisions: &mut impl Iterator<Item = bool>, store: &Store) {
        let succeeds =
            decisions.next().expect("the plan should have a decision for each executed transaction");
        for operation in if succeeds { &txn.success } else { &txn.failure } {
            match operation {
                Op::Set { key, lease: Attachment::None, .. } | Op::Delete { key, .. } => {
                    self.detach(key, store)
                }
                Op::Set { key, lease: Attachment::To(lease), .. } => {
                    self.detach(key, store);
                    self.ended.remove(lease);
                }
                Op::Set { key, lease: Attachment::Ttl { .. }, .. } => {
                    self.detach(key, store);
                    self.created.insert(key);
                }
                Op::DeleteRange { range, .. } => {
                    self.created.retain(|key| !range.contains(key));
                    let leases = store.range(range).map(|(_, stored)| stored.lease());
                    self.ended.extend(leases.filter(|id| store.leases.is_key_ttl(*id)));
                }
                Op::Txn(inner) => self.add(inner, decisions, store),
                Op::Set { lease: Attachment::Kept, .. } | Op::Get { .. } | Op::List(_) => {}
            }
        }
    }

    fn detach(&mut self, key: &Bytes, store: &Store) {
        self.created.remove(key);
        self.ended.extend(store.ttl_lease(key));
    }
}

/// Returns the id of the TTL lease that the entry at `index` creates for `key`. Must never change.
///
/// A hash avoids the small ids that people choose. It fits into an `i64`, for languages without unsigned integers.
pub(super) fn ttl_lease_id(index: LogIndex, key: &[u8], is_taken: impl Fn(LeaseId) -> bool) -> LeaseId {
    let mut number = XxHash3_128::oneshot(&[&index.get().to_le_bytes(), key].concat()) as u64;
    loop {
        let id = LeaseId::new(number & i64::MAX as u64);
        if id != LeaseId::NONE && !is_taken(id) {
            return id;
        }
        number = number.wrapping_add(1);
    }
}

impl Store {
    /// Returns the TTL leases that the last command may have created or ended, for the leader's timers. A second call
    /// returns none.
    pub fn take_ttl_changes(&mut self) -> Vec<LeaseId> {
        self.leases.take_ttl_changes()
    }

    /// Returns the leases without a [`Lease::key_deadline_ms`], which include all that were granted.
    pub fn leases_without_key_deadline(&self) -> impl Iterator<Item = LeaseId> {
        let scheduled = self.leases.scheduled_after((0, LeaseId::NONE));
        scheduled.take_while(|(deadline_ms, _)| *deadline_ms == 0).map(|(_, id)| id)
    }

    /// Returns the leases with a [`Lease::key_deadline_ms`], ordered by that and by their id, from after `position`.
    pub fn key_deadlines_after(&self, position: (u64, LeaseId)) -> impl Iterator<Item = (u64, LeaseId)> {
        self.leases.scheduled_after(position.max((1, LeaseId::NONE)))
    }

    /// Returns what the log shows to be left of a [TTL lease](Lease::is_key_ttl), at about [`Self::time_ms`].
    pub fn key_ttl_left_ms(&self, lease: &Lease) -> u64 {
        lease
            .key_deadline_ms()
            .map_or(lease.ttl_ms, |deadline_ms| deadline_ms.saturating_sub(self.lease_clock_ms()))
    }

    /// Shortens the TTL of every key by `elapsed_ms`, and expires those that have no time left in one revision.
    pub(super) fn age_key_ttls(&mut self, elapsed_ms: u64) {
        let next = self.revision.next();
        let measured_at_ms = self.lease_clock_ms().max(1);
        let leases = self.leases.clone();
        for (id, lease) in leases.after(LeaseId::NONE).filter(|(_, lease)| lease.is_key_ttl) {
            match self.key_ttl_left_ms(lease).saturating_sub(elapsed_ms) {
                0 => drop(self.revoke(id, Some(lease.granted), next)),
                left_ms => self.leases.put(id, Lease { left_ms, measured_at_ms, ..lease.clone() }),
            }
        }
        self.touched_keys += leases.len();
    }

    /// Whether keys with a TTL count towards the quotas of leases.
    pub(super) fn counts_ttls_as_leases(&self) -> bool {
        !self.is_enabled(Feature::TtlOutsideLeaseQuota)
    }

    fn ttl_lease(&self, key: &[u8]) -> Option<LeaseId> {
        let id = self.get(key)?.lease();
        self.leases.is_key_ttl(id).then_some(id)
    }

    /// Creates the TTL lease for a key that `user` is about to write at revision `next`.
    pub(super) fn start_ttl(
        &mut self,
        user: Option<&Subject<'_>>,
        key: &[u8],
        ttl_ms: u64,
        next: Revision,
    ) -> LeaseId {
        let id = ttl_lease_id(self.applied, key, |id| self.lease(id).is_some());
        // A leader's clock starts at 1.
        let starts_now = self.is_enabled(Feature::TtlStartsAtWrite);
        let measured_at_ms = if starts_now { self.lease_clock_ms().max(1) } else { 0 };
        let lease = Lease {
            granted: self.applied,
            // An earlier operation of the transaction may have raised the store's revision already.
            granted_revision: Revision::new(next.get() - 1),
            ttl_ms,
            left_ms: ttl_ms,
            measured_at_ms,
            owner: self.lease_owner(user),
            external: None,
            ..Lease::default()
        };
        self.leases.start_ttl(id, lease);
        id
    }
}
