//! Decides what a transaction will do, before its first operation.

use bytes::Bytes;

use super::Store;
use crate::effect::Refusal;
use crate::lease::Attachment;
use crate::selection::KeyRange;
use crate::txn::{Compare, CompareTarget, MAX_RETURNED_BYTES, MAX_TOUCHED_KEYS, Op, Txn};

/// What a transaction will do, as decided before its first operation.
#[derive(Debug, Default)]
pub(super) struct Plan<'t> {
    /// The user on whose behalf the transaction runs.
    user: Option<&'t str>,
    /// Whether the comparisons hold, for the transaction and each nested one that will run, in execution order.
    pub(super) decisions: Vec<bool>,
    /// The number of keys in range deletes, prefix comparisons and scans; capped at [`MAX_TOUCHED_KEYS`] + 1.
    pub(super) touched_keys: usize,
    /// The keys set or deleted so far, with the lengths of their new values.
    written: Vec<(&'t Bytes, usize)>,
    /// The count and total bytes of the returned pairs, excluding those of Lists.
    returned: (usize, usize),
    /// The first reason found to refuse the transaction.
    refusal: Option<Refusal>,
}

impl<'t> Plan<'t> {
    /// Creates an empty plan for a user.
    pub(super) fn new(user: Option<&'t str>) -> Self {
        Self { user, ..Self::default() }
    }

    /// Returns the refusal if the transaction cannot be executed.
    pub(super) fn refusal(&self) -> Option<Refusal> {
        let (pairs, bytes) = self.returned;
        let is_too_large = self.touched_keys > MAX_TOUCHED_KEYS || (pairs > 1 && bytes > MAX_RETURNED_BYTES);
        if is_too_large { Some(Refusal::TooLarge) } else { self.refusal.clone() }
    }

    /// Counts a pair towards the response size.
    fn add_returned(&mut self, key: &[u8], value_bytes: usize) {
        self.returned.0 += 1;
        self.returned.1 += key.len() + value_bytes;
    }
}

impl Store {
    /// Adds this transaction to a plan.
    pub(super) fn plan<'t>(&self, txn: &'t Txn, plan: &mut Plan<'t>) {
        if let Some(lease) = txn.if_lease
            && self.lease_for(plan.user, lease).is_none()
        {
            plan.refusal.get_or_insert(Refusal::NoLease(lease));
        }
        let succeeds = txn.compare.iter().all(|compare| self.holds(compare, &mut plan.touched_keys));
        plan.decisions.push(succeeds);
        for operation in if succeeds { &txn.success } else { &txn.failure } {
            if let Op::Set { key, prev_kv: true, .. } | Op::Delete { key, prev_kv: true } | Op::Get { key } =
                operation
            {
                let written = plan.written.iter().rev().find(|(written, _)| *written == key);
                let stored = || self.get(key).map_or(0, |stored| stored.value.len());
                let value_bytes = written.map_or_else(stored, |(_, value_bytes)| *value_bytes);
                plan.add_returned(key, value_bytes);
            }
            match operation {
                Op::Txn(inner) => self.plan(inner, plan),
                Op::Set { key, value, lease, .. } => {
                    if let Some(refusal) = self.set_refusal(plan.user, key, value.as_ref(), *lease) {
                        plan.refusal.get_or_insert(refusal);
                    }
                    let stored = || self.get(key).map_or(0, |stored| stored.value.len());
                    plan.written.push((key, value.as_ref().map_or_else(stored, Bytes::len)));
                }
                Op::Delete { key, .. } => plan.written.push((key, 0)),
                Op::DeleteRange { range, prev_kv } => {
                    let keys = self.count_in(range).min(MAX_TOUCHED_KEYS + 1 - plan.touched_keys);
                    plan.touched_keys += keys;
                    for (key, stored) in self.range(range).take(if *prev_kv { keys } else { 0 }) {
                        plan.add_returned(key, stored.value.len());
                    }
                }
                Op::List(selection) if selection.is_search() => {
                    let found = self.count_in(&selection.range);
                    plan.touched_keys += found.min(MAX_TOUCHED_KEYS + 1 - plan.touched_keys);
                }
                Op::Get { .. } | Op::List(_) => {}
            }
        }
    }

    /// Returns the refusal if a Set operation cannot be executed.
    fn set_refusal(
        &self,
        user: Option<&str>,
        key: &Bytes,
        value: Option<&Bytes>,
        lease: Attachment,
    ) -> Option<Refusal> {
        let stored = self.get(key);
        if stored.is_none() && (value.is_none() || lease == Attachment::Kept) {
            return Some(Refusal::NoKey(key.clone()));
        }
        let Attachment::To(lease) = lease else { return None };
        match self.lease_for(user, lease) {
            None => return Some(Refusal::NoLease(lease)),
            Some(found) if !self.may_attach(user, found, lease) => return Some(Refusal::Forbidden),
            Some(_) => {}
        }
        let is_attached = stored.is_some_and(|stored| stored.lease == lease);
        (!is_attached && self.leases.is_full(lease)).then_some(Refusal::LeaseFull(lease))
    }

    fn holds(&self, compare: &Compare, touched_keys: &mut usize) -> bool {
        match &compare.keys {
            CompareTarget::Key(key) => compare.holds_for(self.get(key)),
            CompareTarget::Prefix(prefix) => {
                let found = self.range(&KeyRange::prefix(prefix)).map(|(_, stored)| stored);
                let mut found = found.take(MAX_TOUCHED_KEYS + 1 - *touched_keys).peekable();
                if found.peek().is_none() {
                    return compare.holds_for(None);
                }
                found.all(|stored| {
                    *touched_keys += 1;
                    compare.holds_for(Some(stored))
                })
            }
        }
    }
}
