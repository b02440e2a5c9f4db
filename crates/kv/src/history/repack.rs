//! [Repacks](crate::map::repack) the keys and values of the history.

use lograft_types::Revision;

use super::History;
use super::changeset::{Before, Record};
use crate::map::key::Key;
use crate::map::repack::{RepackCursor, RepackPause, Step};

impl History {
    /// Repacks the changesets from the cursor on, and advances it.
    pub(crate) fn repack(&mut self, cursor: &mut RepackCursor, step: &mut Step) -> Result<(), RepackPause> {
        while let Some(revision) = self.next_retained(cursor.revision)
            && revision <= cursor.last_revision
        {
            let records = self.unshared_records(revision).ok_or(RepackPause::Shared)?;
            for record in records.iter_mut().skip(cursor.records) {
                step.take(record.key.len() + record.value().map_or(0, |stored| stored.value().len()))?;
                if let Before::Retained { stored, .. } = &mut record.before
                    && stored.repack()
                {
                    record.key = Key::from(&*record.key);
                }
                cursor.records += 1;
            }
            cursor.revision = revision;
            cursor.records = 0;
        }
        Ok(())
    }

    fn next_retained(&self, known: Revision) -> Option<Revision> {
        let next = if known < self.floor { self.all_after(known).next() } else { self.after(known).next() };
        next.map(|(revision, _)| revision)
    }

    /// Returns the records of a retained revision; `None` if a clone shares them.
    fn unshared_records(&mut self, revision: Revision) -> Option<&mut [Record]> {
        let changeset = match self.position(revision) {
            Some(position) => self.log.get_unshared(position),
            None => self.archive.get_unshared(revision),
        };
        changeset?.unshared_records()
    }
}
