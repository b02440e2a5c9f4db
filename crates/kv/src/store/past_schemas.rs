//! Reads of the history of schemas.
//!
//! A change of a schema has both of its states, and names no earlier change. So unlike that of a key, one that was
//! evicted leaves no trace: reads see the changes that remain.

use std::collections::BTreeMap;
use std::sync::Arc;

use lograft_types::Revision;

use super::Store;
use super::past::ChangePosition;
use crate::command::selection::KeyRange;
use crate::history::Compacted;
use crate::history::changeset::Author;
use crate::schemas::SchemaChange;

/// One change of a schema, as the history lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastSchemaChange {
    /// The revision of the change, and its position, which follows those of the revision's keys.
    pub position: ChangePosition,
    /// Who made the change, and when.
    pub author: Author,
    /// What the author has said about the revision.
    pub message: Option<Arc<str>>,
    /// The schema before and after the change.
    pub change: SchemaChange,
}

/// How a schema would return to its state before a period.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaRevert {
    /// The change from the present schema to the earlier one.
    pub change: SchemaChange,
    /// Whether the schema has changed again after the period, or another one is in the way.
    pub is_blocked: bool,
}

impl Store {
    /// Like [`Self::changes`], for the schemas whose whole prefix lies in the range. Scans the history.
    pub fn schema_changes<'a>(
        &'a self,
        range: &'a KeyRange,
        from: Revision,
        end: ChangePosition,
    ) -> impl Iterator<Item = PastSchemaChange> {
        // One key is not a prefix, so its history needs no scan.
        let from = if range.key().is_some() { from.max(end.revision) } else { from };
        let logged = self.history.between(from, end.revision).rev();
        logged.chain(self.history.archived(from, end.revision)).flat_map(move |(revision, changeset)| {
            let ops = changeset.records().len() as u32..changeset.len() as u32;
            ops.zip(changeset.schemas()).rev().filter_map(move |(op, change)| {
                let position = ChangePosition { revision, op };
                (position < end && range.encloses(&change.range())).then(|| PastSchemaChange {
                    position,
                    author: changeset.author.clone(),
                    message: changeset.message().cloned(),
                    change: change.clone(),
                })
            })
        })
    }

    /// Returns the schemas in a range that the revisions after `from` and up to `to` have changed, and that do not have
    /// their earlier state, in the order of their prefixes. Scans those revisions.
    ///
    /// # Errors
    /// Fails if the history has dropped the JSON of one.
    pub fn schema_reverts(
        &self,
        range: &KeyRange,
        from: Revision,
        to: Revision,
    ) -> Result<Vec<SchemaRevert>, Compacted> {
        let mut net_changes = BTreeMap::new();
        for past in self.schema_changes(range, from, ChangePosition { revision: to, op: u32::MAX }) {
            let prefix = past.change.prefix().to_owned();
            let before = past.change.before.clone();
            net_changes.entry(prefix).or_insert(past.change).before = before;
        }

        let mut reverts = Vec::new();
        for (prefix, net) in net_changes {
            if net.is_dropped() {
                return Err(Compacted);
            }
            let present = self.schemas.get(&prefix).cloned();
            if net.before != net.after && net.before != present {
                let is_blocked = present != net.after;
                reverts.push(SchemaRevert {
                    change: SchemaChange { before: present, after: net.before },
                    is_blocked,
                });
            }
        }
        self.block_overlaps(&mut reverts);
        Ok(reverts)
    }

    /// Blocks the reverts whose earlier schema would overlap one that stays. Their present schemas then stay too.
    fn block_overlaps(&self, reverts: &mut [SchemaRevert]) {
        let mut staying = self.schemas.clone();
        for revert in reverts.iter().filter(|revert| !revert.is_blocked) {
            staying.remove(revert.change.prefix());
        }
        let mut has_blocked = true;
        while std::mem::take(&mut has_blocked) {
            for SchemaRevert { change, is_blocked } in reverts.iter_mut().filter(|revert| !revert.is_blocked)
            {
                if change.after.as_ref().is_some_and(|earlier| staying.overlaps(earlier)) {
                    *is_blocked = true;
                    has_blocked = true;
                    if let Some(present) = &change.before {
                        staying.insert(Arc::clone(present));
                    }
                }
            }
        }
    }
}
