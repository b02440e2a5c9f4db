//! Undo: reverts the changes of a period with ordinary, conditional transactions.
//!
//! The plan is computed from one view of the store, which the stream holds for as long as its client keeps reading. So
//! the undo's own writes cannot evict values that it still needs. After a pause, it continues from the history. The
//! plan is not held in memory: it is checked as a whole before the first write, and then computed again one transaction
//! at a time. Only the steps for schemas are computed once.

mod groups;
mod plan;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use lograft_admission::tenants::PoolPermit;
use lograft_kv::{
    Annotation, Attachment, Command, Compacted, Effect, KeyRange, OpEffect, Schema, SchemaChange, Txn,
    containing,
};
use lograft_node::{Consistency, Header};
use lograft_types::{Reason, Revision};
use tokio::time::sleep;

use crate::access::authorizer::Permission;
use crate::data::history::Since;
use crate::data::keys::PAIR_OVERHEAD_BYTES;
use crate::node_client::view::View;
use crate::node_client::view::keys::Keys;
use crate::stream::StreamPermission;
use crate::stream::parked::Parked;
use crate::{Error, RequestContext, Service, WriteOutcome, validate};
use groups::Group;
use plan::{Plan, Step, Summary};

/// How often an undo responds while it waits for a rate limit. Clients give up on a silent stream.
const WAITING_INTERVAL: Duration = Duration::from_millis(500);

/// The cost of searching one revision for changes of schemas, as an equivalent number of bytes to process.
const REVISION_BYTES: usize = 64;

/// How many skipped schemas one response reports.
const SKIPPED_SCHEMAS: usize = 1000;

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
    /// The number of keys and schemas that all responses together report.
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

/// What an undo does with one key or schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UndoKey {
    /// The key.
    pub key: Bytes,
    /// The action.
    pub action: UndoAction,
    /// The length of the earlier value in bytes; 0 if the key did not exist.
    pub size_bytes: u64,
    /// Whether this is about the schema of the prefix `key`.
    pub is_schema: bool,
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

/// One part of an undo, which ends before the next begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    /// Deletes the keys outside all groups.
    Delete,
    /// Reverts the [`Group`]s.
    Groups,
    /// Restores and creates the keys outside all groups.
    Write,
    /// Reports the schemas that are left alone.
    SkippedSchemas,
    /// Reports the keys that are left alone.
    SkippedKeys,
}

impl Pass {
    /// The passes of an undo that fits into one transaction, whose whole range is one group.
    const ATOMIC: &[Self] = &[Self::Groups, Self::SkippedSchemas, Self::SkippedKeys];

    /// The passes of a larger undo. Deleting first frees quota for the keys that it creates.
    const ALL: &[Self] = &[Self::Delete, Self::Groups, Self::Write, Self::SkippedSchemas, Self::SkippedKeys];

    /// The actions for which the pass scans the whole range.
    const fn actions(self) -> &'static [UndoAction] {
        match self {
            Self::Delete => &[UndoAction::Delete],
            Self::Write => &[UndoAction::Restore, UndoAction::Create],
            Self::SkippedKeys => {
                &[UndoAction::SkipChanged, UndoAction::SkipLeased, UndoAction::SkipDeadlineLost]
            }
            Self::Groups | Self::SkippedSchemas => &[],
        }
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
        let plan = Plan { from, to, user: view.user().cloned(), is_single_key, reads_period_only: false };
        let check = move |store: &Keys, range: &KeyRange| {
            let schemas: Vec<_> =
                store.schema_reverts(range, from, to)?.into_iter().map(Step::from).collect();
            // The history keeps a deletion or an import for longer than the changes that follow it.
            let fallback = Plan { reads_period_only: true, ..plan.clone() };
            let checked = |plan: Plan| plan.check(store, range, &schemas).map(|summary| (plan, summary));
            let (plan, summary) = checked(plan).or_else(|Compacted| checked(fallback))?;
            Ok((plan, summary, schemas))
        };
        let period_bytes = (to.get().saturating_sub(from.get()) as usize).saturating_mul(REVISION_BYTES);
        let cost_bytes = view.scan_cost_bytes().saturating_add(period_bytes);
        let (plan, summary, schemas) = view.read(context, from, cost_bytes, check).await?;
        let (schemas, skipped_schemas): (Vec<_>, _) =
            schemas.into_iter().partition(|step| step.report.action.is_write());
        self.authorize_schemas(context, &view, &schemas)?;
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
        let is_needed = |pass: &&Pass| match pass {
            Pass::Delete | Pass::Write => pass.actions().iter().any(|action| actions.contains(action)),
            Pass::Groups | Pass::SkippedSchemas | Pass::SkippedKeys => true,
        };
        let passes =
            if is_atomic { Pass::ATOMIC } else { Pass::ALL }.iter().filter(is_needed).copied().collect();
        let groups = if is_atomic {
            VecDeque::from([Group::everything(&view.range, schemas)])
        } else {
            let group = move |store: &Keys, range: &KeyRange| Ok(Group::all(store, range, schemas));
            view.read(context, from, usize::MAX, group).await?
        };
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
            grouped: Group::ranges(&groups).into(),
            groups,
            skipped_schemas,
        })
    }

    /// Checks before the first write what the state machine will check for these schemas.
    fn authorize_schemas(&self, context: &RequestContext, view: &View, steps: &[Step]) -> Result<(), Error> {
        let auth = view.keys.enabled_access();
        for change in steps.iter().filter_map(|step| step.schema.as_ref()) {
            for range in wanted(change).ranges() {
                self.0.authorizer.authorize_in(context, auth, Permission::Undo(&range))?;
                self.0.authorizer.authorize_in(context, auth, Permission::Read(&range))?;
            }
        }
        Ok(())
    }

    async fn undo_slot(&self, context: &RequestContext) -> Result<PoolPermit, Error> {
        let slot = self.0.undos.wait(context.reservation.tenant(), 1, context.deadline).await;
        slot.ok_or_else(|| Error::overloaded("the quota of concurrent undos per user", UNDOS_PER_TENANT))
    }
}

/// Returns a change of a schema as a command has it.
fn wanted(change: &SchemaChange) -> Schema {
    change.after.as_deref().cloned().unwrap_or_else(|| Schema::deletion(change.prefix().to_owned()))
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
    /// The groups that remain.
    groups: VecDeque<Group>,
    /// The keys of all groups.
    grouped: Arc<[KeyRange]>,
    /// The schemas that are left alone, until they are reported.
    skipped_schemas: Vec<Step>,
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
            let steps = self.next_steps(&context, &view, pass).await;
            let mut steps = steps.map_err(|error| self.interrupted(error))?;
            self.view.put((view, slot));
            let Some(last) = steps.last() else {
                self.passes.pop_front();
                self.remaining = self.range.clone();
                continue;
            };
            if !pass.actions().is_empty() {
                self.remaining = self.range.and(&KeyRange::after(&Bytes::new(), &last.report.key));
            }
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

    /// Returns the steps of the next response; none at the end of the pass.
    async fn next_steps(
        &mut self,
        context: &RequestContext,
        view: &View,
        pass: Pass,
    ) -> Result<Vec<Step>, Error> {
        let plan = self.plan.clone();
        match pass {
            Pass::Delete | Pass::Write | Pass::SkippedKeys => {
                let grouped = Arc::clone(&self.grouped);
                let is_wanted = move |report: &UndoKey| {
                    let is_grouped = report.action.is_write() && containing(&grouped, &report.key).is_some();
                    pass.actions().contains(&report.action) && !is_grouped
                };
                let read = move |store: &Keys, range: &KeyRange| plan.next_steps(store, range, is_wanted);
                view.read(context, self.plan.from, view.scan_cost_bytes(), read).await
            }
            Pass::Groups => {
                let mut groups = std::mem::take(&mut self.groups);
                let read = move |store: &Keys, _: &KeyRange| {
                    Ok((Group::next_steps(&mut groups, &plan, store)?, groups))
                };
                let (steps, groups) =
                    view.read(context, self.plan.from, view.scan_cost_bytes(), read).await?;
                self.groups = groups;
                Ok(steps)
            }
            Pass::SkippedSchemas => {
                let count = self.skipped_schemas.len().min(SKIPPED_SCHEMAS);
                Ok(self.skipped_schemas.drain(..count).collect())
            }
        }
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
        while steps.iter().any(|step| step.report.action.is_write()) {
            let context = self.context.next_step();
            let reply = match self.service.write(&context, self.command(steps)).await {
                Ok(reply) => reply,
                // A lease has expired or a schema has changed since the plan was made. Try again without those steps.
                Err(error) if matches!(error.reason, Reason::LeaseExpired | Reason::ConditionFailed) => {
                    if self.skip_outdated(&context, steps).await? {
                        continue;
                    }
                    return Err(error);
                }
                Err(error) => return Err(error),
            };

            let Effect::Txn(effect) = reply.value else { return Err(Error::unexpected_response()) };
            let keys = steps.iter_mut().filter(|step| step.report.action.is_write() && step.schema.is_none());
            for (step, effect) in keys.zip(effect.effects) {
                if !matches!(effect, OpEffect::Txn(inner) if inner.succeeded) {
                    step.report.action = UndoAction::SkipChanged;
                }
            }
            self.progress.header = reply.header;
            if !self.progress.is_atomic {
                self.debt = self.service.write_debt(&context);
            }
            break;
        }
        Ok(())
    }

    /// Returns the command that writes the steps, unless they are skipped.
    fn command(&self, steps: &[Step]) -> Command {
        let writes = || steps.iter().filter(|step| step.report.action.is_write());
        let success = writes().filter(|step| step.schema.is_none()).map(Step::operation).collect();
        let changes = || writes().filter_map(|step| step.schema.as_ref());
        let mut annotation =
            Annotation { schemas: changes().map(wanted).collect(), ..self.annotation.clone() };
        if !annotation.schemas.is_empty() {
            annotation.if_schemas = Some(Schema::digest(changes().map(|change| change.before.as_ref())));
        }
        Command::Txn(Txn { success, ..Txn::default() }).annotated(annotation)
    }

    /// Skips the steps whose lease has expired, or whose schema has changed. Returns whether there were any.
    async fn skip_outdated(&self, context: &RequestContext, steps: &mut [Step]) -> Result<bool, Error> {
        let store =
            self.service.view(context, Permission::Read(&self.range), Consistency::Linearizable).await?.keys;
        let mut has_skipped = false;
        for step in steps.iter_mut().filter(|step| step.report.action.is_write()) {
            step.report.action = match (&step.schema, &step.value) {
                (Some(change), _) if store.schema(change.prefix()) != change.before.as_ref() => {
                    UndoAction::SkipChanged
                }
                (None, Some(old))
                    if step.lease != Attachment::Kept
                        && self.plan.is_expired(&store, old.lease(), old.mod_revision) =>
                {
                    UndoAction::SkipLeased
                }
                _ => continue,
            };
            has_skipped = true;
        }
        Ok(has_skipped)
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
