//! Applies what a write carries besides its keys: a message, and changes of schemas.

use lograft_types::level::Feature;
use lograft_types::{LogIndex, Revision};

use super::Store;
use crate::Subject;
use crate::command::Command;
use crate::command::annotation::Annotation;
use crate::command::effect::{Effect, Outcome, Refusal};
use crate::history::changeset::Note;
use crate::schemas::{Schema, SchemaChange};

impl Store {
    pub(super) fn execute_annotated(
        &mut self,
        index: LogIndex,
        user: Option<&Subject<'_>>,
        annotation: Annotation,
        command: Command,
    ) -> Outcome {
        let changes = match self.planned_schemas(&annotation) {
            Ok(changes) => changes,
            Err(refusal) => return Outcome { revision: self.revision, effect: Effect::Refused(refusal) },
        };
        let is_recorded = self.is_enabled(Feature::SchemasAsData) && matches!(command, Command::Txn(_));
        let (recorded, unrecorded) = if is_recorded { (changes, Vec::new()) } else { (Vec::new(), changes) };
        let note = Note {
            message: (!annotation.message.is_empty()).then(|| annotation.message.into()),
            is_import: annotation.is_brief && self.is_enabled(Feature::UndoForADay),
            schemas: recorded,
        };

        let mut outcome = self.execute_bare(index, user, note, command);
        if let Effect::Txn(effect) = &mut outcome.effect {
            if effect.succeeded {
                self.schemas.apply(&unrecorded);
            }
            if annotation.is_brief {
                effect.effects = Vec::new();
            }
        }
        outcome
    }

    fn planned_schemas(&self, annotation: &Annotation) -> Result<Vec<SchemaChange>, Refusal> {
        let replaced = annotation.schemas.iter().map(|schema| self.schemas.get(&schema.prefix));
        if annotation.if_schemas.is_some_and(|expected| expected != Schema::digest(replaced)) {
            return Err(Refusal::SchemasChanged);
        }
        self.schemas.changes(&annotation.schemas)
    }

    /// Applies the schemas of a transaction at the revision `next` if it has succeeded, and removes them from the note
    /// otherwise.
    pub(super) fn commit_schemas(&mut self, effect: &Effect, note: &mut Note, next: Revision) {
        if !matches!(effect, Effect::Txn(effect) if effect.succeeded) {
            note.schemas.clear();
        }
        if !note.schemas.is_empty() {
            self.schemas.apply(&note.schemas);
            self.revision = next;
        }
    }

    /// Whether a command sets no key, and only schemas that are at most as large as those that they replace.
    pub fn only_shrinks_schemas(&self, command: &Command) -> bool {
        let shrinks = |new: &Schema| {
            self.schemas.get(&new.prefix).is_some_and(|old| new.size_bytes() <= old.size_bytes())
        };
        command.inner().only_deletes() && command.schemas().iter().all(shrinks)
    }
}

#[cfg(test)]
mod tests;
