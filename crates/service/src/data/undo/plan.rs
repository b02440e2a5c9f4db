//! Decides what an undo does with each key and schema, and how much fits into one transaction.

use bytes::Bytes;
use lograft_kv::{
    Attachment, Compacted, Compare, CompareTarget, DeleteCause, KeyDiff, KeyRange, Op, Operand, Ordering,
    Privilege, Replaced, SchemaChange, SchemaRevert, StoredValue, Subject, Txn, Usage, Version,
};
use lograft_node::config::limits::MIB;
use lograft_types::lock_key::lock_name;
use lograft_types::{LeaseId, MAX_APPLIED_KEYS, Revision, ValueType};

use super::{UndoAction, UndoKey};
use crate::node_client::view::keys::Keys;

/// An undo up to this size is one transaction, so that it reverts what one request can write. The keys count twice.
pub(super) const ATOMIC: TxnSize = TxnSize { writes: MAX_APPLIED_KEYS, bytes: 2 * MIB };

/// An undo from one document of a schema to another stays within this size, and is never divided.
pub(super) const DOCUMENTS: TxnSize = TxnSize { writes: 2 * MAX_APPLIED_KEYS, bytes: 32 * MIB };

/// The transactions of a larger undo. Applying one takes a few milliseconds. A single larger pair is written alone.
pub(super) const BATCH: TxnSize = TxnSize { writes: 1000, bytes: MIB };

/// What a schema counts towards a transaction besides its texts, because it must be compiled.
const SCHEMA_BYTES: usize = 1024;

/// The period of an undo, and the user who runs it.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) from: Revision,
    pub(super) to: Revision,
    pub(super) user: Option<Subject<'static>>,
    /// Whether the request names one key. Otherwise the keys of granted leases, such as locks, are left to their holders.
    pub(super) is_single_key: bool,
    /// Whether the history has gaps after the period, so that only the period's own records are read.
    pub(super) reads_period_only: bool,
}

/// One key or schema of a plan.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) report: UndoKey,
    /// The value to restore; `None` if the key is deleted or left alone.
    pub(super) value: Option<StoredValue>,
    /// The lease to restore it with.
    pub(super) lease: Attachment,
    /// The type to restore it with; `None` if a plain write gives it that, as it always does below level 7.
    pub(super) value_type: Option<ValueType>,
    /// The key's mod_revision in the view; 0 if it does not exist there.
    pub(super) expected: Revision,
    /// The change from the present schema to the earlier one, if the step is about a schema.
    pub(super) schema: Option<SchemaChange>,
}

/// The summary of a plan.
#[derive(Debug, Default)]
pub(super) struct Summary {
    pub(super) total_keys: u64,
    /// The actions that occur.
    pub(super) actions: Vec<UndoAction>,
    /// Whether the writes need several transactions.
    pub(super) is_split: bool,
    /// The keys that are deleted or overwritten.
    pub(super) replaced: Usage,
    /// The first of them, which stands for their prefix.
    pub(super) first_replaced: Option<Bytes>,
    /// The first key that the user may not write. The other fields then cover only the keys before it.
    pub(super) forbidden: Option<Bytes>,
}

/// The size of a transaction so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TxnSize {
    writes: usize,
    bytes: usize,
}

impl Plan {
    /// Returns a step for each key that the period changed and that does not have its earlier state, in key order.
    pub(super) fn steps<'a>(
        &'a self,
        store: &'a Keys,
        range: &KeyRange,
    ) -> Result<impl Iterator<Item = Result<Step, Compacted>> + use<'a>, Compacted> {
        let replaced: Box<dyn Iterator<Item = Result<Replaced, Compacted>>> = if self.reads_period_only {
            Box::new(store.replaced(range, self.from, self.to)?.map(Ok))
        } else {
            let diffs = store.diff(range, self.from, self.to)?;
            let changed = diffs.filter(|diff| !diff.as_ref().is_ok_and(KeyDiff::is_unchanged));
            Box::new(changed.map(|diff| {
                let KeyDiff { key, before, .. } = diff?;
                Ok(Replaced { is_changed_since: store.last_changed(&key) > self.to, key, before })
            }))
        };
        Ok(replaced
            .filter_map(|replaced| replaced.and_then(|replaced| self.step(store, replaced)).transpose()))
    }

    fn step(&self, store: &Keys, replaced: Replaced) -> Result<Option<Step>, Compacted> {
        let Replaced { key, before, is_changed_since } = replaced;
        let now = store.get_at(&key, store.revision())?;
        let expected = now.as_ref().map_or(Revision::new(0), |now| now.mod_revision);
        let remaining = KeyDiff { key, before, after: now.map(Version::Retained) };
        if remaining.is_unchanged() {
            return Ok(None);
        }
        let action = match (self.lease_obstacle(store, &remaining), &remaining.before, &remaining.after) {
            (Some(skip), ..) => skip,
            _ if is_changed_since => UndoAction::SkipChanged,
            (None, None, _) => UndoAction::Delete,
            (None, Some(_), None) => UndoAction::Create,
            (None, Some(_), Some(_)) => UndoAction::Restore,
        };
        let KeyDiff { key, before, after } = remaining;
        let metadata = before.as_ref().map(Version::metadata);
        let inherited = after.map_or(ValueType::NONE, |now| now.metadata().value_type.inherited());
        let value_type = metadata.map(|earlier| earlier.value_type).filter(|earlier| *earlier != inherited);
        let lease = match metadata.map_or(LeaseId::NONE, |earlier| earlier.lease) {
            LeaseId::NONE => Attachment::None,
            // Keeping a key's own TTL needs no permission for its lease, which may be another user's.
            lease if store.lease(lease).is_some_and(|lease| lease.is_key_ttl) => Attachment::Kept,
            lease => Attachment::To(lease),
        };
        let value =
            before.filter(|_| action.is_write()).map(|before| before.retained().cloned().ok_or(Compacted));
        let size_bytes = metadata.map_or(0, |earlier| earlier.size_bytes.into());
        let report = UndoKey { key: Bytes::copy_from_slice(&key), action, size_bytes, is_schema: false };
        Ok(Some(Step { report, value: value.transpose()?, lease, value_type, expected, schema: None }))
    }

    /// Returns the action for a key that a lease keeps from returning to its earlier state; `None` if none does.
    fn lease_obstacle(&self, store: &Keys, KeyDiff { key, before, after }: &KeyDiff) -> Option<UndoAction> {
        let Some(earlier) = before.as_ref().map(Version::metadata) else {
            let is_leased = after.as_ref().is_some_and(|now| now.metadata().lease != LeaseId::NONE);
            return is_leased.then_some(UndoAction::SkipLeased);
        };
        if earlier.lease == LeaseId::NONE {
            return None;
        }

        // A lease with the same id that was granted since is another lease.
        if let Some(lease) =
            store.lease(earlier.lease).filter(|lease| lease.granted_revision < earlier.mod_revision)
        {
            let may_attach =
                self.is_single_key && !self.is_expired(store, earlier.lease, earlier.mod_revision);
            return if lease.is_key_ttl || may_attach { None } else { Some(UndoAction::SkipLeased) };
        }

        let is_refreshed = match (before, after) {
            (Some(Version::Retained(old)), Some(Version::Retained(now))) => {
                old.value() == now.value() && now.lease() != LeaseId::NONE
            }
            _ => false,
        };
        if is_refreshed || lock_name(key, earlier.lease).is_some() {
            return Some(UndoAction::SkipLeased);
        }
        Some(match store.cause_of_leaving(key, earlier.lease) {
            Some(DeleteCause::Expired | DeleteCause::Revoked) => UndoAction::SkipLeased,
            Some(DeleteCause::Deleted) | None => UndoAction::SkipDeadlineLost,
        })
    }

    /// Whether the lease of a version that was written at `mod_revision` no longer exists for the user. A lease with
    /// the same id that was granted since is another lease.
    pub(super) fn is_expired(&self, store: &Keys, lease: LeaseId, mod_revision: Revision) -> bool {
        let found = store.lease_for(self.user.as_ref(), lease);
        lease != LeaseId::NONE && found.is_none_or(|found| found.granted_revision >= mod_revision)
    }

    /// Checks that the history has everything that the plan needs.
    pub(super) fn check(
        &self,
        store: &Keys,
        range: &KeyRange,
        schemas: &[Step],
    ) -> Result<Summary, Compacted> {
        let mut summary = Summary::default();
        let mut size = TxnSize::default();
        summary.total_keys = schemas.len() as u64;
        for step in schemas.iter().filter(|step| step.report.action.is_write()) {
            summary.is_split |= !size.add(step, ATOMIC);
        }

        let auth = store.enabled_access().zip(self.user.as_ref());
        let may_write =
            |range: KeyRange| auth.is_none_or(|(access, user)| access.has(user, &Privilege::Write(range)));
        let may_write_all = may_write(range.clone());
        for step in self.steps(store, range)? {
            let step = step?;
            if step.report.action.is_write() && !may_write_all && !may_write(KeyRange::only(&step.report.key))
            {
                return Ok(Summary { forbidden: Some(step.report.key), ..summary });
            }
            summary.total_keys += 1;
            if !summary.actions.contains(&step.report.action) {
                summary.actions.push(step.report.action);
            }
            if step.report.action.is_write() {
                summary.is_split |= !size.add(&step, ATOMIC);
                if let Some(stored) = store.get(&step.report.key) {
                    summary.first_replaced.get_or_insert_with(|| step.report.key.clone());
                    summary.replaced.keys += 1;
                    summary.replaced.bytes += (step.report.key.len() + stored.value().len()) as u64;
                }
            }
        }
        Ok(summary)
    }

    /// Returns the steps of the next response: the writes of one transaction, or a limited number of skipped keys.
    pub(super) fn next_steps(
        &self,
        store: &Keys,
        range: &KeyRange,
        is_wanted: impl Fn(&UndoKey) -> bool,
    ) -> Result<Vec<Step>, Compacted> {
        let mut steps = Vec::new();
        let mut size = TxnSize::default();
        for step in self.steps(store, range)? {
            let step = step?;
            if !is_wanted(&step.report) {
                continue;
            }
            if !size.add(&step, BATCH) {
                break;
            }
            steps.push(step);
        }
        Ok(steps)
    }
}

impl UndoAction {
    pub(super) const fn is_write(self) -> bool {
        matches!(self, Self::Create | Self::Restore | Self::Delete)
    }
}

impl TxnSize {
    /// Adds a step. Returns whether the transaction is still within its limits.
    pub(super) fn add(&mut self, step: &Step, limit: Self) -> bool {
        let is_first = self.bytes == 0;
        match &step.schema {
            Some(change) => {
                self.bytes += SCHEMA_BYTES + change.after.as_ref().map_or(0, |old| old.size_bytes())
            }
            None => self.writes += 1,
        }
        // The key appears in the comparison and in the operation.
        self.bytes += 2 * step.report.key.len() + step.value.as_ref().map_or(0, |old| old.value().len());
        is_first || self.writes <= limit.writes && self.bytes <= limit.bytes
    }
}

impl From<SchemaRevert> for Step {
    fn from(SchemaRevert { change, is_blocked }: SchemaRevert) -> Self {
        let action = match (&change.before, &change.after) {
            _ if is_blocked => UndoAction::SkipChanged,
            (None, _) => UndoAction::Create,
            (Some(_), None) => UndoAction::Delete,
            (Some(_), Some(_)) => UndoAction::Restore,
        };
        let size_bytes = change.after.as_ref().map_or(0, |earlier| earlier.json.len() as u64);
        let key = Bytes::copy_from_slice(change.prefix().as_bytes());
        Self {
            report: UndoKey { key, action, size_bytes, is_schema: true },
            value: None,
            lease: Attachment::None,
            value_type: None,
            expected: Revision::new(0),
            schema: Some(change),
        }
    }
}

impl Step {
    /// Returns a nested transaction that writes the key only if it is still as the plan saw it.
    pub(super) fn operation(&self) -> Op {
        let key = self.report.key.clone();
        let operand = Operand::ModRevision(self.expected);
        let compare =
            vec![Compare { keys: CompareTarget::Key(key.clone()), result: Ordering::Equal, operand }];
        let write = match self.value.as_ref().map(|old| old.to_versioned().value) {
            Some(value) => Op::Set {
                key,
                value: Some(value),
                lease: self.lease,
                value_type: self.value_type,
                prev_kv: false,
            },
            None => Op::Delete { key, prev_kv: false },
        };
        Op::Txn(Txn { compare, success: vec![write], ..Txn::default() })
    }
}
