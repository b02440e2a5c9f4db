//! Makes the plan of an import, a copy or a move, and refuses one that would do harm.

use lograft_proto::v1;
use lograft_types::{MAX_APPLIED_KEYS, Reason};

use crate::file::Contents;
use crate::lifetime::Omission;
use crate::plan::not_written_after;
use crate::schemas::SchemaChange;
use crate::store::invalid;
use crate::{
    Action, Notices, Plan, Store, StoreError, batches, count_keys, mistakes, parents, quote_key,
    shared_prefix,
};

/// A transaction can compare two prefixes of this size, on any version of the cluster.
const MAX_GUARDED_KEYS: usize = 25_000;

/// What a job does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Operation {
    /// It writes the keys of files.
    #[default]
    Import,
    /// It writes keys of the store under other names.
    Copy,
    /// It also deletes their sources.
    Move,
}

impl Operation {
    /// The noun for it in messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Import => "import",
            Self::Copy => "copy",
            Self::Move => "move",
        }
    }

    const fn prune_flag(self) -> &'static str {
        match self {
            Self::Import => "--prune",
            Self::Copy | Self::Move => "--delete",
        }
    }
}

/// How a job is run.
#[derive(Clone, Debug, Default)]
pub struct Mode {
    /// Whether nothing will be written.
    pub dry_run: bool,
    /// Whether the plan keeps the present values, to show them.
    pub diff: bool,
    /// Whether the user accepts deletions that look like a mistake.
    pub yes: bool,
    /// Whether to refuse a plan that takes several transactions.
    pub atomic: bool,
    /// Refuse the plan unless it has this [`Plan::hash`]. That stands for `yes` too.
    pub if_plan: Option<String>,
}

impl Mode {
    pub(crate) const fn allows_removals(&self) -> bool {
        self.dry_run || self.yes || self.if_plan.is_some()
    }
}

/// What the store is to contain.
#[derive(Debug)]
pub struct Job {
    pub(crate) operation: Operation,
    pub(crate) contents: Contents,
    /// Holds until someone writes to the source of a copy or move; `None` if that has leased keys.
    pub(crate) source_guard: Option<v1::Compare>,
    /// The schemas to set together with the keys.
    pub(crate) schemas: Vec<SchemaChange>,
    /// As in [`Cluster`](crate::Cluster). It is false if the job has neither types nor schemas.
    pub(crate) has_types: bool,
    pub(crate) undo_scopes: Vec<Vec<u8>>,
}

impl Job {
    /// Whether the source has no key.
    pub fn is_empty(&self) -> bool {
        self.contents.records.is_empty() && self.contents.absent.is_empty()
    }

    /// Compares the job with one revision of the store.
    ///
    /// # Errors
    /// Fails if the store does, or the plan would change other keys than the user can have meant.
    pub async fn plan<S: Store>(
        &self,
        store: &S,
        mode: &Mode,
        notices: &mut Notices,
    ) -> Result<Plan, S::Error> {
        let contents = &self.contents;
        if self.operation != Operation::Import && self.is_empty() {
            return Err(invalid(format!("nothing was changed: {} selects no key", contents.name)));
        }
        let mut plan = Plan {
            operation: self.operation,
            schemas: self.schemas.clone(),
            reverts_schemas: self.has_types,
            undo_scopes: self.undo_scopes.clone(),
            ..Plan::new(store, contents, mode.diff).await?
        };
        check_leases(contents, &plan, notices).map_err(invalid::<S::Error>)?;
        if contents.is_nested {
            parents::resolve(store, contents, &mut plan, notices).await?;
        }
        plan.sort();
        if self.operation == Operation::Import {
            // Without a prefix, a removal may lie outside what the records have in common.
            for scope in &mut plan.undo_scopes {
                for change in &plan.changes {
                    scope.truncate(shared_prefix(scope, &change.key).len());
                }
            }
        }

        batches::divide(store, &mut plan).await?;
        self.check_size::<S::Error>(&mut plan, mode)?;
        mistakes::check_prefix(contents, &plan, notices).map_err(invalid::<S::Error>)?;
        mistakes::check_exclusions(contents, &plan, mode.allows_removals(), notices)
            .map_err(invalid::<S::Error>)?;
        self.add_guards(&mut plan);

        let change = v1::HistoryStatusRequest {
            prefix_bytes: contents.common_prefix().to_vec().into(),
            replaced_keys: plan.replaced_keys,
            replaced_bytes: plan.replaced_bytes,
            ..Default::default()
        };
        plan.irreversible = plan.replaced_keys > 0 && store.is_irreversible(change).await?;
        plan.mass_removal = self.mass_removal(&plan);
        self.report_leases(&plan, notices);
        Ok(plan)
    }

    /// Refuses batches that must not be divided, but are too large.
    fn check_size<E: StoreError>(&self, plan: &mut Plan, mode: &Mode) -> Result<(), E> {
        let is_replacing_move = self.operation == Operation::Move && self.contents.prunes;
        plan.is_indivisible |= is_replacing_move || mode.atomic;
        if is_replacing_move && plan.batches.len() > 1 {
            // After an interruption, a second run would delete the keys that the first has moved.
            return Err(invalid(
                "a move with --delete must fit one transaction: use `cp --delete`, then `del --prefix`",
            ));
        }
        if mode.atomic && plan.batches.len() > 1 {
            let why = format!(
                "nothing was changed: the {} exceeds one transaction, of {MAX_APPLIED_KEYS} writes and 2 MiB: use the \
                 command line, which takes several",
                self.operation.name()
            );
            return Err(E::with_reason(Reason::RequestTooLarge, why));
        }
        if plan.batches.iter().any(|batch| batches::writes(&batch.changes) > MAX_APPLIED_KEYS) {
            return Err(invalid(format!(
                "nothing was changed: a schema needs all its keys in one transaction, of up to {MAX_APPLIED_KEYS} \
                 writes; a move takes two for each key, so use `cp`, then `del --prefix`"
            )));
        }
        Ok(())
    }

    fn add_guards(&self, plan: &mut Plan) {
        let contents = &self.contents;
        let excluded = contents.excluded.len() + plan.kept_excluded.len();
        if let Some(guard) = &self.source_guard
            && contents.records.len() + excluded <= MAX_GUARDED_KEYS
        {
            plan.guards.push(guard.clone());
            // A guard covers a whole prefix, so a lock or a session in it would fail the transaction.
            if contents.prunes && !plan.has_leases {
                plan.guards.push(not_written_after(&contents.prefix, true, plan.revision));
            }
        }
    }

    /// Describes a plan that removes most keys, as a wrong source would.
    fn mass_removal(&self, plan: &Plan) -> Option<String> {
        let removed = plan.changes.iter().filter(|change| change.action == Action::Remove).count();
        let existing = removed + plan.counts().changed + plan.unchanged;
        (self.contents.prunes && removed > existing / 2).then(|| {
            format!(
                "{} would delete {removed} of {} in {}; --dry-run lists them",
                self.operation.prune_flag(),
                count_keys(existing),
                quote_key(&self.contents.prefix)
            )
        })
    }

    fn report_leases(&self, plan: &Plan, notices: &mut Notices) {
        let flag = self.operation.prune_flag();
        notices.note_first(
            plan.kept_leased
                .iter()
                .map(|key| format!("{flag} keeps {}: it has a lease or a TTL", quote_key(key))),
        );
        if plan.ttl_writes > 0 {
            let keys = count_keys(plan.ttl_writes);
            notices
                .warn(format!("an undo cannot revert this {} for {keys} with a TTL", self.operation.name()));
        }
    }
}

/// Refuses a plan that would take keys from the holders of granted leases, or let protected keys expire.
fn check_leases(contents: &Contents, plan: &Plan, notices: &mut Notices) -> Result<(), String> {
    if !plan.held.is_empty() {
        notices
            .note_first(plan.held.iter().map(|key| format!("{} belongs to a granted lease", quote_key(key))));
        return Err(format!(
            "nothing was changed: not overwriting {} with a granted lease, as a lock has; leave such keys out with \
             --exclude, or replace them with `lograft set`",
            name_keys(&plan.held)
        ));
    }
    let new_deadlines = plan.new_deadlines.iter().map(|key| quote_key(key));
    if contents.protects_permanent_keys && !plan.new_deadlines.is_empty() {
        notices.note_first(new_deadlines.map(|key| format!("{key} is permanent, but its source has a TTL")));
        return Err(format!(
            "nothing was changed: {} would begin to expire; add --permanent to write the new values without a TTL, or \
             --keep-ttls to let them expire",
            name_keys(&plan.new_deadlines)
        ));
    }
    notices.warn_first(new_deadlines.map(|key| format!("{key} is permanent, and will expire")));
    for key in &plan.expired {
        notices.note(Omission::Ended.notice(key));
    }
    Ok(())
}

/// Counts keys and names the first, for a caller that shows only the error.
fn name_keys(keys: &[bytes::Bytes]) -> String {
    let others = if keys.len() > 1 { ", …" } else { "" };
    format!("{} ({}{others})", count_keys(keys.len()), quote_key(&keys[0]))
}
