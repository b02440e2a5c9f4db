//! Decides what a transaction will do, before its first operation.

use std::collections::BTreeMap;

use bytes::Bytes;
use lograft_types::level::Feature;

use super::Store;
use super::work::HASHED_BYTES;
use crate::Subject;
use crate::command::effect::{Page, Refusal};
use crate::command::selection::{Selection, Sort};
use crate::command::txn::{
    Compare, CompareTarget, LARGE_PAIR_BYTES, MAX_LARGE_RETURNED_BYTES, MAX_RETURNED_BYTES, MAX_TOUCHED_KEYS,
    Op, Operand, Txn,
};
use crate::leases::types::Attachment;

/// What a transaction will do, as decided before its first operation.
#[derive(Debug, Default)]
pub(super) struct Plan<'t> {
    /// The user on whose behalf the transaction runs.
    user: Option<&'t Subject<'t>>,
    /// See [`Txn::is_large`].
    is_large: bool,
    /// See [`Txn::large_result_bytes`].
    large_result_bytes: usize,
    /// Whether the comparisons hold, for the transaction and each nested one that will run, in execution order.
    pub(super) decisions: Vec<bool>,
    /// The number of keys in range deletes, range comparisons and scans; capped at [`Self::max_counted_keys`].
    pub(super) touched_keys: usize,
    /// The number of touched keys at which counting stops, because the transaction is refused.
    max_counted_keys: usize,
    /// The keys set or deleted so far, with the lengths of their new values.
    written: Vec<(&'t Bytes, usize)>,
    /// The count and total bytes of the returned pairs, excluding those of Lists that may be cut short.
    returned: (usize, usize),
    /// Whether a large transaction returns too much, which ends the planning.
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
    /// Creates an empty plan for a user's transaction.
    pub(super) fn new(store: &Store, user: Option<&'t Subject<'t>>, txn: &Txn) -> Self {
        let is_large = txn.is_large();
        let large_result_bytes = txn.large_result_bytes.unwrap_or(0).min(MAX_LARGE_RETURNED_BYTES);
        let max_counted_keys = if is_large { store.large_work_limit() } else { MAX_TOUCHED_KEYS + 1 };
        Self { user, is_large, large_result_bytes, max_counted_keys, ..Self::default() }
    }

    /// How many more keys are counted; 0 if the transaction touches too many.
    const fn remaining_keys(&self) -> usize {
        self.max_counted_keys - self.touched_keys
    }

    fn add_touched(&mut self, keys: usize) {
        self.touched_keys += keys.min(self.remaining_keys());
    }

    /// Returns the refusal if the transaction cannot be executed.
    pub(super) fn refusal(&self) -> Option<Refusal> {
        let (pairs, bytes) = self.returned;
        let returns_too_much =
            if self.is_large { self.is_over_budget } else { pairs > 1 && bytes > MAX_RETURNED_BYTES };
        let is_too_large = returns_too_much || self.remaining_keys() == 0;
        let refusal = self.refusal.as_ref().or(self.unreadable.as_ref());
        if is_too_large { Some(Refusal::TooLarge) } else { refusal.cloned() }
    }

    /// Counts a pair towards the response size.
    fn add_returned(&mut self, key: &[u8], value_bytes: usize) {
        self.returned.0 += 1;
        self.returned.1 += key.len() + value_bytes;
        self.is_over_budget |= self.remaining_bytes().is_none();
    }

    /// What a large transaction may still return; `None` if it returns too much. Others are planned to their end.
    const fn remaining_bytes(&self) -> Option<usize> {
        let (pairs, bytes) = self.returned;
        if self.is_large {
            self.large_result_bytes.checked_sub(bytes + pairs * LARGE_PAIR_BYTES)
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
        let succeeds = txn.compare.iter().all(|compare| self.holds(compare, plan));
        plan.decisions.push(succeeds);
        for operation in if succeeds { &txn.success } else { &txn.failure } {
            if plan.is_over_budget || plan.is_large && plan.remaining_keys() == 0 {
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
                    let keys = self.count_in(range).min(plan.remaining_keys());
                    plan.touched_keys += keys;
                    plan.deleted_keys += keys;
                    for (key, stored) in self.range(range).take(if *prev_kv { keys } else { 0 }) {
                        plan.add_returned(key, stored.value().len());
                        if plan.is_over_budget {
                            return;
                        }
                    }
                }
                Op::List(selection) if plan.is_large => self.plan_large_list(selection, plan),
                Op::List(selection) if selection.is_search() => {
                    plan.touched_keys += self.search_work(selection, plan.remaining_keys());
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
        if !is_attached && self.leases.is_key_ttl(lease) {
            return Some(Refusal::LeaseOfOtherKey(lease));
        }
        (!is_attached && !plan.is_large && self.leases.is_full(lease)).then_some(Refusal::LeaseFull(lease))
    }

    /// Adds a List to the plan of a large transaction, in which every List counts towards the result.
    fn plan_large_list(&self, selection: &Selection, plan: &mut Plan<'_>) {
        // Any other List visits only the pairs that it returns.
        if selection.sort != Sort::Key || selection.has_bounds() || selection.revision.is_some() {
            let written = plan.written.iter().filter(|(key, _)| selection.range.contains(key));
            let written_work: usize = written.map(|(_, value_bytes)| 1 + value_bytes / HASHED_BYTES).sum();
            let stored_work = self.search_work(selection, plan.remaining_keys());
            plan.add_touched(stored_work + written_work);
        }
        if plan.refusal().is_some() {
            return;
        }

        // Pages limit their own size, so only their pairs count, and they need not be read twice.
        if !selection.is_complete && selection.revision.is_none() && self.is_enabled(Feature::EveryTxnIsLarge)
        {
            if !selection.count_only {
                let keys = self.count_in(&selection.range) + plan.written.len();
                plan.returned.0 += keys.min(selection.limit as usize);
                plan.is_over_budget |= plan.remaining_bytes().is_none();
            }
            return;
        }

        // After a change, the page may reach its byte limit at another key, so only its key limit bounds it.
        let is_changed = selection.revision.is_none() && (plan.deleted_keys > 0 || !plan.written.is_empty());
        self.plan_list(
            &Selection { is_complete: selection.is_complete || is_changed, ..selection.clone() },
            plan,
        );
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
        let returns_written = is_present && !selection.count_only;
        let written = plan.written.iter().filter(|(key, _)| returns_written && selection.range.contains(key));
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
        let mut plan = Plan { max_counted_keys: usize::MAX, ..Plan::default() };
        comparisons.iter().all(|compare| self.holds(compare, &mut plan))
    }

    /// Whether a comparison holds. Stops scanning when the plan touches too many keys.
    fn holds(&self, compare: &Compare, plan: &mut Plan<'_>) -> bool {
        match &compare.keys {
            CompareTarget::Key(key) => compare.holds_for(self.get(key)),
            CompareTarget::Range(range) => {
                let found = self.range(range).map(|(_, stored)| stored);
                let mut found = found.take(plan.remaining_keys()).peekable();
                if found.peek().is_none() {
                    return compare.holds_for(None);
                }
                found.all(|stored| {
                    plan.add_touched(1);
                    if plan.is_large
                        && let Operand::Value(value) = &compare.operand
                    {
                        plan.add_touched(value.len().min(stored.value().len()) / HASHED_BYTES);
                    }
                    compare.holds_for(Some(stored))
                })
            }
        }
    }
}
