//! What a write can carry besides its keys.

use std::mem::replace;

use lograft_types::Revision;
use lograft_types::level::Feature;
use serde::{Deserialize, Serialize};

use super::Command;
use crate::schemas::Schema;

/// The additions to a Set, a Delete or a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Annotation {
    /// Why the change is made, for the history; empty if there is no message.
    pub message: String,
    /// The schemas to set or delete, if the transaction succeeds.
    pub schemas: Vec<Schema>,
    /// The write is refused unless the schemas that it replaces or deletes have this [`Schema::digest`].
    pub if_schemas: Option<u64>,
    /// Whether a transaction omits the results of its operations, so that it can be retried however many it has.
    pub is_brief: bool,
    /// Shows that the result was validated. It may differ between retries.
    pub check: Option<Check>,
}

/// The facts under which the result of a write was found to fit its schemas; see [`Store::rehearse`](crate::Store).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Check {
    pub(crate) revision: Revision,
    /// A hash of the schemas, and of the branches that a transaction takes.
    pub(crate) digest: u64,
}

impl Annotation {
    pub(super) fn size_bytes(&self) -> usize {
        self.message.len() + self.schemas.iter().map(Schema::size_bytes).sum::<usize>()
    }

    pub(super) const fn feature(&self) -> Feature {
        if self.schemas.len() > 1 || self.if_schemas.is_some() {
            Feature::SchemasAsData
        } else {
            Feature::Annotations
        }
    }
}

impl Command {
    /// Adds an annotation to a bare Set, Delete or transaction, unless it is empty.
    #[must_use]
    pub fn annotated(self, annotation: Annotation) -> Self {
        if annotation == Annotation::default() {
            self
        } else {
            Self::Annotated(Box::new(annotation), Box::new(self))
        }
    }

    /// The command's annotation.
    pub fn annotation(&self) -> Option<&Annotation> {
        if let Self::Authenticated(_, command) | Self::Idempotent(_, command) = self {
            return command.annotation();
        }
        if let Self::Annotated(annotation, _) = self { Some(annotation) } else { None }
    }

    /// The schemas that the command sets or deletes.
    pub fn schemas(&self) -> &[Schema] {
        self.annotation().map_or(&[], |annotation| &annotation.schemas)
    }

    /// Replaces the check of a Set, a Delete or a transaction.
    pub fn set_check(&mut self, check: Check) {
        if let Self::Authenticated(_, command) | Self::Idempotent(_, command) = self {
            command.set_check(check);
        } else if let Self::Annotated(annotation, _) = self {
            annotation.check = Some(check);
        } else {
            *self = replace(self, Self::Noop)
                .annotated(Annotation { check: Some(check), ..Annotation::default() });
        }
    }
}
