//! Undo: reverts the changes of a period with ordinary, conditional transactions.
//!
//! The plan is computed from one view of the store, which the stream holds for as long as its client keeps reading. So
//! the undo's own writes cannot evict values that it still needs. After a pause, it continues from the history. The
//! plan is not held in memory: it is checked as a whole before the first write, and then computed again one transaction
//! at a time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use lograft_admission::tenants::PoolPermit;
use lograft_kv::{
    Annotation, Attachment, Command, Compacted, Compare, CompareTarget, DeleteCause, Effect, KeyDiff,
    KeyRange, Op, OpEffect, Operand, Ordering, Privilege, Replaced, StoredValue, Txn, Usage, Version,
};
use lograft_node::config::limits::MIB;
use lograft_node::{Consistency, Header};
use lograft_types::lock_key::lock_name;
use lograft_types::{LeaseId, MAX_APPLIED_KEYS, Reason, Revision, ValueType};
use tokio::time::sleep;

use crate::access::authorizer::Permission;
use crate::data::history::Since;
use crate::data::keys::PAIR_OVERHEAD_BYTES;
use crate::node_client::view::View;
use crate::node_client::view::keys::Keys;
use crate::stream::StreamPermission;
use crate::stream::parked::Parked;
use crate::{Error, RequestContext, Service, WriteOutcome, validate};

/// An undo up to this size is one transaction, so that it reverts what one request can write. The keys count twice.
const ATOMIC: TxnSize = TxnSize { writes: MAX_APPLIED_KEYS, bytes: 2 * MIB };

/// The transactions of a larger undo. Applying one takes a few milliseconds. A single larger pair is written alone.
const BATCH: TxnSize = TxnSize { writes: 1000, bytes: MIB };

/// How often an undo responds while it waits for a rate limit. Clients give up on a silent stream.
const WAITING_INTERVAL: Duration = Duration::from_millis(500);

/// How many undos one user or client address may run at a time. Each keeps a view of the store in memory.
pub(crate) const UNDOS_PER_TENANT: usize = 8;

/// A request to revert the changes of a period.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Undo {
    /// The keys.
    pub range: KeyRange,
    /// The state to return to.
    pub since: Since,
    /// The last revision to revert; `None`: the current one. A key that changed later is left alone.
    pub to: Option<Revision>,
    /// Only report the plan.
    pub dry_run: bool,
    /// Why the changes are reverted, for the history.
    pub message: String,
}

/// One response of an undo. The first has no keys; each later one reports one transaction, or has no keys
/// because the undo waits for a rate limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UndoProgress {
    /// The header of the last transaction, or of the view that the plan was computed from.
    pub header: Header,
    /// The revision whose state is restored.
    pub from: Revision,
    /// The last revision that is reverted.
    pub to: Revision,
    /// The number of keys that all responses together report.
    pub total_keys: u64,
    /// Whether all writes fit into one transaction.
    pub is_atomic: bool,
    /// Whether the history would not keep the values that the undo deletes or overwrites.
    pub is_irreversible: bool,
    /// Whether the plan leaves a key alone because of a lease or a TTL.
    pub skips_leased_keys: bool,
    /// The next keys, in key order.
    pub keys: Vec<UndoKey>,
}

/// What an undo does with one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UndoKey {
    /// The key.
    pub key: Bytes,
    /// The action.
    pub action: UndoAction,
    /// The length of the earlier value in bytes; 0 if the key did not exist.
    pub size_bytes: u64,
}

/// An action of an undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UndoAction {
    /// The key was deleted, and is created again.
    Create,
    /// The key gets its earlier value, lease and type.
    Restore,
    /// The key did not exist, and is deleted.
    Delete,
    /// The key is left alone, because it changed after the period.
    SkipChanged,
    /// The key is left alone, because it would be deleted but has a lease, would have expired by now, or belongs to the
    /// holder of a granted lease.
    SkipLeased,
    /// The key is left alone, because a client has deleted or replaced a value that had a lease, which has ended. The
    /// history does not have its deadline.
    SkipDeadlineLost,
}

/// The period of an undo, and the user who runs it.
#[derive(Clone, Debug)]
struct Plan {
    from: Revision,
    to: Revision,
    user: Option<Arc<str>>,
    /// Whether the request names one key. Otherwise the keys of granted leases, such as locks, are left to their holders.
    is_single_key: bool,
    /// Whether the history has gaps after the period, so that only the period's own records are read.
    reads_period_only: bool,
}

/// One key of a plan.
#[derive(Debug)]
struct Step {
    report: UndoKey,
    /// The value to restore; `None` if the key is deleted or left alone.
    value: Option<StoredValue>,
    /// The lease to restore it with.
    lease: Attachment,
    /// The type to restore it with; `None` if a plain write gives it that, as it always does below level 7.
    value_type: Option<ValueType>,
    /// The key's mod_revision in the view; 0 if it does not exist there.
    expected: Revision,
}

/// The summary of a plan.
#[derive(Debug, Default)]
struct Summary {
    total_keys: u64,
    /// The actions that occur.
    actions: Vec<UndoAction>,
    /// Whether the writes need several transactions.
    is_split: bool,
    /// The keys that are deleted or overwritten.
    replaced: Usage,
    /// The first of them, which stands for their prefix.
    first_replaced: Option<Bytes>,
    /// The first key that the user may not write. The other fields then cover only the keys before it.
    forbidden: Option<Bytes>,
}

/// The actions that one pass over the range carries out.
type Pass = &'static [UndoAction];

const SKIPS: Pass = &[UndoAction::SkipChanged, UndoAction::SkipLeased, UndoAction::SkipDeadlineLost];

/// The passes of an undo that fits into one transaction.
const ATOMIC_PASSES: &[Pass] = &[&[UndoAction::Delete, UndoAction::Restore, UndoAction::Create], SKIPS];

/// The passes of a larger undo. Deleting first frees quota for the keys that it creates.
const PASSES: &[Pass] = &[&[UndoAction::Delete], &[UndoAction::Restore, UndoAction::Create], SKIPS];

/// The size of a transaction so far.
#[derive(Clone, Copy, Debug, Default)]
struct TxnSize {
    writes: usize,
    bytes: usize,
}

impl Plan {
    /// Returns a step for each key that the period changed and that does not have its earlier state, in key order.
    fn steps<'a>(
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
        let report = UndoKey { key: Bytes::copy_from_slice(&key), action, size_bytes };
        Ok(Some(Step { report, value: value.transpose()?, lease, value_type, expected }))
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
    fn is_expired(&self, store: &Keys, lease: LeaseId, mod_revision: Revision) -> bool {
        let found = store.lease_for(self.user.as_deref(), lease);
        lease != LeaseId::NONE && found.is_none_or(|found| found.granted_revision >= mod_revision)
    }

    /// Checks that the history has everything that the plan needs.
    fn check(&self, store: &Keys, range: &KeyRange) -> Result<Summary, Compacted> {
        let mut summary = Summary::default();
        let mut size = TxnSize::default();
        let auth = store.enabled_access().zip(self.user.as_deref());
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
    fn next_steps(
        &self,
        store: &Keys,
        range: &KeyRange,
        pass: Pass,
        limit: TxnSize,
    ) -> Result<Vec<Step>, Compacted> {
        let mut steps = Vec::new();
        let mut size = TxnSize::default();
        for step in self.steps(store, range)? {
            let step = step?;
            if !pass.contains(&step.report.action) {
                continue;
            }
            if !size.add(&step, limit) {
                break;
            }
            steps.push(step);
        }
        Ok(steps)
    }
}

impl UndoAction {
    const fn is_write(self) -> bool {
        matches!(self, Self::Create | Self::Restore | Self::Delete)
    }
}

impl TxnSize {
    /// Adds a step. Returns whether the transaction is still within its limits.
    fn add(&mut self, step: &Step, limit: Self) -> bool {
        self.writes += 1;
        // The key appears in the comparison and in the operation.
        self.bytes += 2 * step.report.key.len() + step.value.as_ref().map_or(0, |old| old.value().len());
        self.writes == 1 || self.writes <= limit.writes && self.bytes <= limit.bytes
    }
}

impl Step {
    /// Returns a nested transaction that writes the key only if it is still as the plan saw it.
    fn operation(&self) -> Op {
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

impl Service {
    /// Plans an undo, and returns the stream that executes it. Nothing is written until the second response is polled,
    /// and dropping the stream stops the undo. The stream reports the written keys first, then the skipped ones, and
    /// ends with its first error.
    ///
    /// # Errors
    /// Fails, without changing anything, if the request is invalid, the caller may not read the range or write a key of
    /// the plan, the history lacks something that the plan needs, or no leader responds in time.
    pub async fn undo(
        &self,
        context: &RequestContext,
        request: Undo,
    ) -> Result<BoxStream<'static, Result<UndoProgress, Error>>, Error> {
        let dry_run = request.dry_run;
        let run = self.plan_undo(context, request).await.map_err(Error::not_applied)?;
        let permission = StreamPermission::Read(run.range.clone());
        let first = stream::iter([Ok(run.progress.clone())]);
        let rest = stream::try_unfold(run, |mut run| async {
            Ok(run.next().await?.map(|progress| (progress, run)))
        });
        // Only the loss of the permission has no outcome yet. It can stop the undo in the middle of a transaction.
        let with_outcome = move |error: Error| match error.outcome {
            Some(_) => error,
            None if dry_run => error.not_applied(),
            None => error.maybe_applied_before(),
        };
        Ok(self
            .while_authorized(context, permission, first.chain(rest).boxed())
            .map_err(with_outcome)
            .boxed())
    }

    async fn plan_undo(&self, context: &RequestContext, request: Undo) -> Result<Run, Error> {
        let Undo { range, since, to, dry_run, message } = request;
        let annotation = validate::message(message)?;
        validate::range(&range, self.limits())?;
        let is_single_key = range.key().is_some();
        self.deny_unauthenticated(context)?;
        let slot = self.undo_slot(context).await?;
        let mut view = self.view(context, Permission::Read(&range), Consistency::Linearizable).await?;
        let (from, to) = view.period(context, since, to).await?;
        view.narrow(from, to);
        let plan =
            Plan { from, to, user: view.user().map(Arc::from), is_single_key, reads_period_only: false };
        let check = move |store: &Keys, range: &KeyRange| {
            // The history keeps a deletion or an import for longer than the changes that follow it.
            let fallback = Plan { reads_period_only: true, ..plan.clone() };
            let checked = |plan: Plan| plan.check(store, range).map(|summary| (plan, summary));
            checked(plan).or_else(|Compacted| checked(fallback))
        };
        let (plan, summary) = view.read(context, from, view.scan_cost_bytes(), check).await?;
        let Summary { total_keys, actions, is_split, replaced, first_replaced, forbidden } = summary;
        if let Some(key) = forbidden {
            let auth = view.keys.enabled_access();
            self.0.authorizer.authorize_in(context, auth, Permission::Undo(&KeyRange::only(&key)))?;
        }
        let is_atomic = !is_split;
        let is_irreversible = first_replaced.is_some_and(|key| !view.can_undo(&key, Some(replaced)));
        let skips_leased_keys = actions
            .iter()
            .any(|action| matches!(action, UndoAction::SkipLeased | UndoAction::SkipDeadlineLost));
        let progress = UndoProgress {
            header: view.header,
            from,
            to,
            total_keys,
            is_atomic,
            is_irreversible,
            skips_leased_keys,
            keys: Vec::new(),
        };
        // A pass scans the whole range. A key can become one to skip after the plan was checked.
        let is_needed = |pass: &&Pass| **pass == SKIPS || pass.iter().any(|action| actions.contains(action));
        let passes =
            if is_atomic { ATOMIC_PASSES } else { PASSES }.iter().filter(is_needed).copied().collect();
        let service = self.clone();
        let context = context.next_step();
        Ok(Run {
            service,
            context,
            range: view.range.clone(),
            remaining: view.range.clone(),
            view: Parked::new((view, slot)),
            plan,
            progress,
            dry_run,
            annotation,
            reported: 0,
            debt: Duration::ZERO,
            passes,
        })
    }

    async fn undo_slot(&self, context: &RequestContext) -> Result<PoolPermit, Error> {
        let slot = self.0.undos.wait(context.reservation.tenant(), 1, context.deadline).await;
        slot.ok_or_else(|| Error::overloaded("the quota of concurrent undos per user", UNDOS_PER_TENANT))
    }
}

/// An undo in progress.
struct Run {
    service: Service,
    context: RequestContext,
    range: KeyRange,
    /// The part of `range` that the current pass has not reached.
    remaining: KeyRange,
    /// The view that the plan is computed from, and the permit to hold it.
    view: Parked<(View, PoolPermit)>,
    plan: Plan,
    /// The last response, without its keys.
    progress: UndoProgress,
    dry_run: bool,
    annotation: Annotation,
    /// The number of keys reported so far.
    reported: u64,
    /// How much longer the next transaction waits for a rate limit.
    debt: Duration,
    /// The current pass over the range, and the later ones.
    passes: VecDeque<Pass>,
}

impl Run {
    /// Executes the next transaction; `None` at the end.
    async fn next(&mut self) -> Result<Option<UndoProgress>, Error> {
        while self.reported < self.progress.total_keys
            && let Some(&pass) = self.passes.front()
        {
            // The limit may have been lifted. The wait can be long, so it costs the view, like a client's pause.
            self.debt = self.debt.min(self.service.write_debt(&self.context));
            if !self.debt.is_zero() {
                sleep(self.debt.min(WAITING_INTERVAL)).await;
                self.debt = self.debt.saturating_sub(WAITING_INTERVAL);
                return Ok(Some(self.progress.clone()));
            }

            let (view, slot) = self.take_view().await.map_err(|error| self.interrupted(error))?;
            let context = self.context.next_step();
            let plan = self.plan.clone();
            let limit = if self.progress.is_atomic && pass != SKIPS { ATOMIC } else { BATCH };
            let read = move |store: &Keys, range: &KeyRange| plan.next_steps(store, range, pass, limit);
            let steps = view.read(&context, self.plan.from, view.scan_cost_bytes(), read).await;
            let mut steps = steps.map_err(|error| self.interrupted(error))?;
            self.view.put((view, slot));
            let Some(last) = steps.last() else {
                self.passes.pop_front();
                self.remaining = self.range.clone();
                continue;
            };
            self.remaining = self.range.and(&KeyRange::after(&Bytes::new(), &last.report.key));
            let bytes = steps.iter().map(|step| step.report.key.len() + PAIR_OVERHEAD_BYTES).sum();
            let permit = context.await_response_permit(bytes).await;
            // Only the client's delays cost the view, not those of the write.
            let view = self.view.take();
            if !self.dry_run {
                self.write(&mut steps).await.map_err(|error| self.interrupted(error))?;
            }
            view.into_iter().for_each(|view| self.view.put(view));
            self.context.reservation.attach(permit);
            self.reported += steps.len() as u64;
            let keys = steps.into_iter().map(|step| step.report).collect();
            return Ok(Some(UndoProgress { keys, ..self.progress.clone() }));
        }
        Ok(None)
    }

    /// Returns the view of the remaining range. If the client has paused, it is a new one with the undo's own writes.
    async fn take_view(&self) -> Result<(View, PoolPermit), Error> {
        let range = self.remaining.clone();
        if let Some((mut view, slot)) = self.view.take() {
            view.range = range;
            return Ok((view, slot));
        }
        // An undo that has begun waits for as long as it takes.
        let slot = loop {
            if let Ok(slot) = self.service.undo_slot(&self.context.next_step()).await {
                break slot;
            }
        };
        let context = self.context.next_step();
        Ok((self.service.view(&context, Permission::Read(&range), Consistency::Linearizable).await?, slot))
    }

    /// Writes the steps in one transaction, and marks those that were skipped after all.
    async fn write(&mut self, steps: &mut [Step]) -> Result<(), Error> {
        loop {
            let writes: Vec<_> = steps.iter_mut().filter(|step| step.report.action.is_write()).collect();
            if writes.is_empty() {
                return Ok(());
            }
            let txn = Txn { success: writes.iter().map(|step| step.operation()).collect(), ..Txn::default() };
            let context = self.context.next_step();
            match self.service.write(&context, Command::Txn(txn).annotated(self.annotation.clone())).await {
                Ok(reply) => {
                    let Effect::Txn(effect) = reply.value else { return Err(Error::unexpected_response()) };
                    for (step, effect) in writes.into_iter().zip(effect.effects) {
                        if !matches!(effect, OpEffect::Txn(inner) if inner.succeeded) {
                            step.report.action = UndoAction::SkipChanged;
                        }
                    }
                    self.progress.header = reply.header;
                    if !self.progress.is_atomic {
                        self.debt = self.service.write_debt(&context);
                    }
                    return Ok(());
                }
                // A lease has expired since the plan was made. Try again without its keys.
                Err(error) if error.reason == Reason::LeaseExpired => {
                    let permission = Permission::Read(&self.range);
                    let store =
                        self.service.view(&context, permission, Consistency::Linearizable).await?.keys;
                    let is_expired =
                        |old: &StoredValue| self.plan.is_expired(&store, old.lease(), old.mod_revision);
                    let expired: Vec<_> = writes
                        .into_iter()
                        .filter(|step| {
                            step.lease != Attachment::Kept && step.value.as_ref().is_some_and(is_expired)
                        })
                        .collect();
                    if expired.is_empty() {
                        return Err(error);
                    }
                    for step in expired {
                        step.report.action = UndoAction::SkipLeased;
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Adds to an error how to continue, if earlier transactions of the undo were applied.
    fn interrupted(&self, error: Error) -> Error {
        if self.dry_run || self.reported == 0 {
            return if error.outcome.is_some() { error } else { error.not_applied() };
        }
        let UndoProgress { from, to, total_keys, .. } = self.progress;
        let cause =
            error.message().trim_start_matches("not applied: ").trim_start_matches("outcome unknown: ");
        let message = format!(
            "outcome unknown: the undo stopped after {} of {total_keys} keys; to continue, repeat it with \
             from_revision {from} and to_revision {to}: {cause}",
            self.reported
        );
        Error::new(error.reason, message).with_outcome(WriteOutcome::Unknown)
    }
}
