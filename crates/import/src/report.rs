//! Runs a job from its plan to its result, for a caller that cannot ask its user in between.

use std::future::pending;

use bytes::Bytes;
use lograft_types::Reason;
use serde::Serialize;

use crate::lifetime::Omission;
use crate::store::invalid;
use crate::{Action, Change, Job, Mode, Notices, Store, StoreError, count_keys};

/// How many keys a job adds, changes, leaves as they are, and removes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// The keys that did not exist.
    pub added: usize,
    /// The keys that get another value, type or deadline.
    pub changed: usize,
    /// The keys that are as they should be.
    pub unchanged: usize,
    /// The keys that are deleted, with the sources of a move.
    pub removed: usize,
}

impl Counts {
    /// Counts the writes of `changes`.
    pub fn new(changes: &[Change], unchanged: usize) -> Self {
        let count =
            |action| changes.iter().flat_map(Change::writes).filter(|write| write.action == action).count();
        let [added, changed, removed] = [Action::Add, Action::Change, Action::Remove].map(count);
        Self { added, changed, unchanged, removed }
    }
}

/// What an import, a copy or a move has done, or would do.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The numbers of keys.
    pub counts: Counts,
    /// Each key that is written or deleted.
    pub keys: Vec<(Action, Bytes)>,
    /// The prefixes that get a schema.
    pub schemas: Vec<String>,
    /// The revisions that were written, in ascending order. There is none in a dry run, or if nothing differed.
    pub revisions: Vec<u64>,
    /// What the user should know, one line each.
    pub warnings: Vec<String>,
    /// Whether the history cannot keep the replaced values for an undo.
    pub irreversible: bool,
    /// Identifies the plan, so that a run can be made conditional on a dry run.
    pub plan_hash: String,
}

impl Report {
    /// Whether any key or schema differs.
    pub fn has_changes(&self) -> bool {
        !self.keys.is_empty() || !self.schemas.is_empty()
    }
}

impl Job {
    /// Plans the job, and applies it unless that is a dry run. `notices` are those of the earlier steps.
    ///
    /// # Errors
    /// Fails like [`Self::plan`], or unless every change was written. The reason is then [`Reason::PartiallyApplied`]
    /// if some were.
    pub async fn run<S: Store>(
        &self,
        store: &S,
        mode: &Mode,
        mut notices: Notices,
    ) -> Result<Report, S::Error> {
        let mut plan = self.plan(store, mode, &mut notices).await?;
        let plan_hash = plan.hash();
        if mode.if_plan.as_ref().is_some_and(|reviewed| *reviewed != plan_hash) {
            let why =
                "nothing was changed: a key or schema has changed since the dry run: review the plan again";
            return Err(S::Error::with_reason(Reason::ConditionFailed, why.to_owned()));
        }
        if let Some(removal) = plan.mass_removal.as_ref().filter(|_| !mode.allows_removals()) {
            return Err(invalid(format!("nothing was changed: {removal}, and --yes confirms it")));
        }

        let (changes, revisions) = if mode.dry_run {
            plan.rehearse(store).await?;
            (std::mem::take(&mut plan.changes), Vec::new())
        } else {
            plan.check_longest_ttl(store).await?;
            let applied = plan.apply(store, pending(), &|_| {}, &mut notices).await;
            let partial = |why: String| {
                let advice = format!("to continue, run the {} again", self.operation.name());
                S::Error::with_reason(
                    Reason::PartiallyApplied,
                    format!("only a part was written: {why}; {advice}"),
                )
            };
            match applied.failure {
                Some(error)
                    if applied.revisions.is_empty() && error.is_uncertain() == applied.is_uncertain =>
                {
                    return Err(error);
                }
                Some(error) => return Err(partial(error.to_string())),
                None if !applied.conflicts.is_empty() => {
                    return Err(partial(format!(
                        "{} changed meanwhile",
                        count_keys(applied.conflicts.len())
                    )));
                }
                None => {}
            }
            for change in &applied.expired {
                notices.note(Omission::Ended.notice(&change.key));
            }
            (applied.written, applied.revisions)
        };
        Ok(Report {
            counts: Counts::new(&changes, plan.unchanged),
            keys: changes
                .iter()
                .flat_map(Change::writes)
                .map(|write| (write.action, write.key.clone()))
                .collect(),
            schemas: plan.schemas.into_iter().map(|change| change.schema.prefix).collect(),
            revisions,
            warnings: notices.take().into_iter().map(|notice| notice.message).collect(),
            irreversible: plan.irreversible,
            plan_hash,
        })
    }
}
