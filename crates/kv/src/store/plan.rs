//! Decides what a transaction will do, before its first operation.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Store;
use crate::effect::{Page, Refusal};
use crate::lease::Attachment;
use crate::selection::Selection;
use crate::txn::{
    Compare, CompareTarget, LARGE_PAIR_BYTES, MAX_LARGE_RETURNED_BYTES, MAX_RETURNED_BYTES, MAX_TOUCHED_KEYS,
    Op, Txn,
};

/// What a transaction will do, as decided before its first operation.
#[derive(Debug, Default)]
pub(super) struct Plan<'t> {
    /// The user on whose behalf the transaction runs.
    user: Option<&'t str>,
    /// See [`Txn::is_large`].
    is_large: bool,
    /// Whether the comparisons hold, for the transaction and each nested one that will run, in execution order.
    pub(super) decisions: Vec<bool>,
    /// The number of keys in range deletes, range comparisons and scans; capped at [`Self::max_counted_keys`].
    pub(super) touched_keys: usize,
    /// The keys set or deleted so far, with the lengths of their new values.
    written: Vec<(&'t Bytes, usize)>,
    /// The count and total bytes of the returned pairs, excluding those of Lists that may be cut short.
    returned: (usize, usize),
    /// Whether a large transaction exceeds [`MAX_LARGE_RETURNED_BYTES`], which ends the planning.
    is_over_budget: bool,
    /// An upper bound on the number of keys that the operations so far delete.
    deleted_keys: usize,
    /// The results of the Lists of past revisions, in execution order.
    pub(super) past_pages: Vec<Page>,
    /// The first reason found to refuse the transaction.
    refusal: Option<Refusal>,
    /// The refusal of a List whose revision cannot be read. As in etcd, every other refusal takes precedence.
    unreadable: Option<Refusal>,
}

impl<'t> Plan<'t> {
    /// Creates an empty plan for a user.
    pub(super) fn new(user: Option<&'t str>, is_large: bool) -> Self {
        Self { user, is_large, ..Self::default() }
    }

    /// The number of touched keys at which counting stops, because the transaction is refused.
    const fn max_counted_keys(&self) -> usize {
        if self.is_large { usize::MAX } else { MAX_TOUCHED_KEYS + 1 }
    }

    /// Returns the refusal if the transaction cannot be executed.
    pub(super) fn refusal(&self) -> Option<Refusal> {
        let (pairs, bytes) = self.returned;
        let is_too_large = if self.is_large {
            self.is_over_budget
        } else {
            self.touched_keys > MAX_TOUCHED_KEYS || (pairs > 1 && bytes > MAX_RETURNED_BYTES)
        };
        let refusal = self.refusal.as_ref().or(self.unreadable.as_ref());
        if is_too_large { Some(Refusal::TooLarge) } else { refusal.cloned() }
    }

    /// Counts a pair towards the response size.
    fn add_returned(&mut self, key: &[u8], value_bytes: usize) {
        self.returned.0 += 1;
        self.returned.1 += key.len() + value_bytes;
        self.is_over_budget |= self.returned.0 > 1 && self.remaining_bytes().is_none();
    }

    /// What a large transaction may still return; `None` if it returns too much. Others are planned to their end.
    const fn remaining_bytes(&self) -> Option<usize> {
        let (pairs, bytes) = self.returned;
        if self.is_large {
            MAX_LARGE_RETURNED_BYTES.checked_sub(bytes + pairs * LARGE_PAIR_BYTES)
        } else {
            Some(usize::MAX)
        }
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
        let max_keys = plan.max_counted_keys();
        let succeeds =
            txn.compare.iter().all(|compare| self.holds(compare, &mut plan.touched_keys, max_keys));
        plan.decisions.push(succeeds);
        for operation in if succeeds { &txn.success } else { &txn.failure } {
            if plan.is_over_budget {
                return;
            }
            if let Op::Set { key, prev_kv: true, .. } | Op::Delete { key, prev_kv: true } | Op::Get { key } =
                operation
            {
                let written = plan.written.iter().rev().find(|(written, _)| *written == key);
                let stored = || self.get(key).map_or(0, |stored| stored.value().len());
                let value_bytes = written.map_or_else(stored, |(_, value_bytes)| *value_bytes);
                plan.add_returned(key, value_bytes);
            }
            match operation {
                Op::Txn(inner) => self.plan(inner, plan),
                Op::Set { key, value, lease, .. } => {
                    if let Some(refusal) = self.set_refusal(plan, key, value.as_ref(), *lease) {
                        plan.refusal.get_or_insert(refusal);
                    }
                    let stored = || self.get(key).map_or(0, |stored| stored.value().len());
                    plan.written.push((key, value.as_ref().map_or_else(stored, Bytes::len)));
                }
                Op::Delete { key, .. } => {
                    plan.written.push((key, 0));
                    plan.deleted_keys += 1;
                }
                Op::DeleteRange { range, prev_kv } => {
                    let keys = self.count_in(range).min(max_keys - plan.touched_keys);
                    plan.touched_keys += keys;
                    plan.deleted_keys += keys;
                    for (key, stored) in self.range(range).take(if *prev_kv { keys } else { 0 }) {
                        plan.add_returned(key, stored.value().len());
                        if plan.is_over_budget {
                            return;
                        }
                    }
                }
                Op::List(selection) if selection.is_search() => {
                    plan.touched_keys += self.search_work(selection, max_keys - plan.touched_keys);
                    if (selection.is_complete || selection.revision.is_some()) && plan.refusal().is_none() {
                        self.plan_list(selection, plan);
                    }
                }
                Op::Get { .. } | Op::List(_) => {}
            }
        }
    }

    /// Returns the refusal if a Set operation cannot be executed.
    fn set_refusal(
        &self,
        plan: &Plan<'_>,
        key: &Bytes,
        value: Option<&Bytes>,
        lease: Attachment,
    ) -> Option<Refusal> {
        let user = plan.user;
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
        let is_attached = stored.is_some_and(|stored| stored.lease() == lease);
        (!is_attached && !plan.is_large && self.leases.is_full(lease)).then_some(Refusal::LeaseFull(lease))
    }

    /// Adds a List to a plan. A List of a past revision is executed here, before the transaction changes the store.
    fn plan_list(&self, selection: &Selection, plan: &mut Plan<'_>) {
        let max_bytes = plan.remaining_bytes().unwrap_or(0);
        let max_pairs = u32::try_from(max_bytes / LARGE_PAIR_BYTES + 1).unwrap_or(u32::MAX);
        let page = |selection| match self.listed_within(selection, max_bytes) {
            _ if selection.revision > Some(self.revision) => {
                Err(Refusal::FutureRevision { present: self.revision })
            }
            page => page.map_err(|_| Refusal::Compacted {
                compacted: self.history_status().floor.max(self.history.settings.compacted),
            }),
        };
        // The page is read before the earlier operations are executed, and only a List of the present sees those.
        let is_present = selection.revision.is_none();
        let written = plan.written.iter().filter(|(key, _)| is_present && selection.range.contains(key));
        let written: BTreeMap<_, _> = written.copied().collect();
        // Each key that is deleted or written may leave the page, so that another moves in.
        let displaced = if is_present { plan.deleted_keys + written.len() } else { 0 };
        let limit = selection.limit.saturating_add(u32::try_from(displaced).unwrap_or(u32::MAX));
        let page = match page(&Selection { limit: limit.min(max_pairs), ..selection.clone() }) {
            Ok(page) => page,
            Err(refusal) => {
                plan.unreadable = Some(refusal);
                return;
            }
        };
        let is_cut_short = selection.is_complete && page.more && page.items.len() < limit as usize;
        plan.is_over_budget |= plan.is_large && is_cut_short;
        // Nothing else bounds the past pages that the plan of a large transaction holds.
        if (selection.is_complete || plan.is_large) && !selection.count_only {
            for pair in page.items.iter().filter(|pair| !written.contains_key(&pair.key)) {
                plan.add_returned(&pair.key, pair.stored.value.len());
            }
            for (key, value_bytes) in written {
                plan.add_returned(key, if selection.keys_only { 0 } else { value_bytes });
            }
        }
        plan.past_pages.extend(selection.revision.map(|_| page));
    }

    /// Whether all comparisons hold. Scans their ranges, however large they are.
    pub fn compare(&self, comparisons: &[Compare]) -> bool {
        comparisons.iter().all(|compare| self.holds(compare, &mut 0, usize::MAX))
    }

    /// Whether a comparison holds. Stops scanning when `touched_keys` reaches `max_keys`.
    fn holds(&self, compare: &Compare, touched_keys: &mut usize, max_keys: usize) -> bool {
        match &compare.keys {
            CompareTarget::Key(key) => compare.holds_for(self.get(key)),
            CompareTarget::Range(range) => {
                let found = self.range(range).map(|(_, stored)| stored);
                let mut found = found.take(max_keys - *touched_keys).peekable();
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
