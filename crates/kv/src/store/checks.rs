//! Refuses a write under a schema unless a member has validated its result.
//!
//! A validator's verdict may depend on its version, so the state machine runs none. The member that receives a write
//! [rehearses](Store::rehearse) it, validates the result, and adds a [`Check`]. That holds for as long as the write
//! would have the same result under the same schemas.
//!
//! The store also remembers which writes it has refused for an outdated check, so that the members can let those go
//! first. That is not part of the state, and decides no result.

use std::collections::VecDeque;
use std::sync::Arc;

use itertools::Either;
use lograft_types::{LogIndex, Revision};
use twox_hash::XxHash3_64;

use super::Store;
use super::plan::Plan;
use crate::Subject;
use crate::command::Command;
use crate::command::annotation::Check;
use crate::command::effect::{Effect, Refusal};
use crate::command::selection::KeyRange;
use crate::schemas::{Schema, Schemas};

/// With this many retries, a store forgets the oldest.
const MAX_RETRIES: usize = 256;

/// A write whose check was outdated, and which its member will probably repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retry {
    /// The hashes of a schema's prefix, and of the command.
    prefix: u64,
    command: u64,
    /// How often its check was outdated; at least 1.
    pub losses: u32,
    /// When it was last.
    pub lost_at: LogIndex,
}

/// In the order of their first losses.
pub(super) type Retries = Arc<VecDeque<Retry>>;

fn prefix_hash(schema: &Schema) -> u64 {
    XxHash3_64::oneshot(schema.prefix.as_bytes())
}

fn command_hash(command: &Command) -> u64 {
    XxHash3_64::oneshot(&command.inner().encode())
}

impl Check {
    /// Returns the revision of this check, if a later one of the same command has the same schemas and branches.
    pub fn revision_if_like(self, later: Self) -> Option<Revision> {
        (self.digest == later.digest).then_some(self.revision)
    }
}

/// The result of [`Store::rehearse`].
#[derive(Debug)]
pub struct Rehearsal {
    /// The store after the command.
    pub store: Store,
    /// What the command would do.
    pub effect: Effect,
    /// What the command needs, if that store is valid.
    pub check: Check,
}

impl Store {
    /// The schemas of all prefixes.
    pub const fn schemas(&self) -> &Schemas {
        &self.schemas
    }

    /// Returns the writes under a command's schemas that have lost before it, and have not been repeated yet.
    pub fn retries_ahead(&self, command: &Command) -> Vec<Retry> {
        let prefixes: Vec<_> = self.schemas_for(command).into_iter().map(prefix_hash).collect();
        let mut retries = self.retries.iter().filter(|retry| prefixes.contains(&retry.prefix)).peekable();
        if retries.peek().is_none() {
            return Vec::new();
        }
        let own = command_hash(command);
        retries.take_while(|retry| retry.command != own).copied().collect()
    }

    /// Whether a write has neither been applied nor given up since it lost.
    pub fn expects(&self, retry: &Retry) -> bool {
        self.retries.iter().any(|known| (known.prefix, known.command) == (retry.prefix, retry.command))
    }

    /// Executes a command in a clone, without regard to permissions, its request id or schemas.
    pub fn rehearse(&self, user: Option<&Subject<'_>>, command: &Command) -> Rehearsal {
        let check = Check { revision: self.revision, digest: self.digest(user, command) };
        let mut store = self.clone();
        store.applied = self.applied.next();
        let annotation = command.annotation().cloned().unwrap_or_default();
        let effect = store.execute_annotated(store.applied, user, annotation, command.inner().clone()).effect;
        Rehearsal { store, effect, check }
    }

    /// Whether it is certain that no key of a range was written after a revision.
    pub fn is_unchanged(&self, range: &KeyRange, revision: Revision) -> bool {
        revision >= self.compacted_through() && self.changed_since(revision, range).next().is_none()
    }

    /// Returns the keys of a range that were set or deleted after a revision, in order. If that is no longer known, or
    /// the revision is 0, it returns all present keys.
    pub fn maybe_changed(
        &self,
        range: &KeyRange,
        revision: Revision,
    ) -> impl Iterator<Item = &[u8]> + use<'_> {
        if revision.get() > 0 && revision >= self.compacted_through() {
            Either::Left(self.changed_since(revision, range).map(|latest| latest.key))
        } else {
            Either::Right(self.range(range).map(|(key, _)| key))
        }
    }

    /// Returns the refusal if a command needs a check, and has none that still holds.
    pub(super) fn check_refusal(&mut self, user: Option<&Subject<'_>>, command: &Command) -> Option<Refusal> {
        let schemas = self.schemas_for(command);
        if schemas.is_empty() {
            return None;
        }
        let prefixes: Vec<_> = schemas.iter().copied().map(prefix_hash).collect();
        let check = command.annotation().and_then(|annotation| annotation.check);
        let holds = check.is_some_and(|check| {
            let mut ranges = schemas.into_iter().flat_map(Schema::ranges);
            ranges.all(|range| self.is_unchanged(&range, check.revision))
                && check.digest == self.digest(user, command)
        });

        if check.is_some() && !holds {
            self.add_loss(&prefixes, command_hash(command));
        } else if self.retries.iter().any(|retry| prefixes.contains(&retry.prefix)) {
            // A member gives up a write by submitting it without a check.
            let done = command_hash(command);
            Arc::make_mut(&mut self.retries).retain(|retry| retry.command != done);
        }
        if holds { None } else { Some(Refusal::Unchecked) }
    }

    fn add_loss(&mut self, prefixes: &[u64], command: u64) {
        let lost_at = self.applied;
        let retries = Arc::make_mut(&mut self.retries);
        for &prefix in prefixes.iter().take(MAX_RETRIES) {
            match retries.iter_mut().find(|retry| (retry.prefix, retry.command) == (prefix, command)) {
                Some(retry) => *retry = Retry { losses: retry.losses.saturating_add(1), lost_at, ..*retry },
                None => retries.push_back(Retry { prefix, command, losses: 1, lost_at }),
            }
        }
        retries.drain(..retries.len().saturating_sub(MAX_RETRIES));
    }

    /// Returns the schemas whose keys a command may write, and those that it sets.
    fn schemas_for<'a>(&'a self, command: &'a Command) -> Vec<&'a Schema> {
        let written = self.schemas.written_by(command).into_iter().map(|schema| &**schema);
        written.chain(command.schemas().iter().filter(|schema| !schema.json.is_empty())).collect()
    }

    /// Hashes all that a verdict depends on besides the schemas' keys. A comparison may read any other key.
    fn digest(&self, user: Option<&Subject<'_>>, command: &Command) -> u64 {
        let mut branches = Vec::new();
        if let Command::Txn(txn) = command.inner() {
            let mut plan = Plan::new(self, user, txn);
            self.plan(txn, &mut plan);
            branches = plan.decisions;
        }
        let facts = serde_json::to_vec(&(self.schemas_for(command), branches));
        XxHash3_64::oneshot(&facts.expect("writing to a Vec cannot fail"))
    }
}

#[cfg(test)]
mod tests;
