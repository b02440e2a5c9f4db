//! Refuses a write under a schema unless a member has validated its result.
//!
//! A validator's verdict may depend on its version, so the state machine runs none. The member that receives a write
//! [rehearses](Store::rehearse) it, validates the result, and adds a [`Check`]. That holds for as long as the write
//! would have the same result under the same schemas.

use lograft_types::Revision;
use twox_hash::XxHash3_64;

use super::Store;
use super::plan::Plan;
use crate::command::Command;
use crate::command::annotation::Check;
use crate::command::effect::{Effect, Refusal};
use crate::command::selection::KeyRange;
use crate::schemas::{Schema, Schemas};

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

    /// Counts the commands whose [`Check`] was outdated, since this store was loaded. It is not part of the state.
    pub const fn outdated_checks(&self) -> u64 {
        self.outdated_checks
    }

    /// Executes a command in a clone, without regard to permissions, its request id or schemas.
    pub fn rehearse(&self, user: Option<&str>, command: &Command) -> Rehearsal {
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

    /// Returns the refusal if a command needs a check, and has none that still holds.
    pub(super) fn check_refusal(&mut self, user: Option<&str>, command: &Command) -> Option<Refusal> {
        let schemas = self.schemas_for(command);
        if schemas.is_empty() {
            return None;
        }
        let Some(check) = command.annotation().and_then(|annotation| annotation.check) else {
            return Some(Refusal::Unchecked);
        };
        let mut ranges = schemas.into_iter().flat_map(Schema::ranges);
        if ranges.all(|range| self.is_unchanged(&range, check.revision))
            && check.digest == self.digest(user, command)
        {
            return None;
        }
        drop(ranges);
        self.outdated_checks += 1;
        Some(Refusal::Unchecked)
    }

    /// Returns the schemas whose keys a command may write, and those that it sets.
    fn schemas_for<'a>(&'a self, command: &'a Command) -> Vec<&'a Schema> {
        let written = self.schemas.written_by(command).into_iter().map(|schema| &**schema);
        written.chain(command.schemas().iter().filter(|schema| !schema.json.is_empty())).collect()
    }

    /// Hashes all that a verdict depends on besides the schemas' keys. A comparison may read any other key.
    fn digest(&self, user: Option<&str>, command: &Command) -> u64 {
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
