//! Appending without a [`lograft_types::LogWrite`], for the tests and the fuzz targets.

use lograft_os::Os;
use lograft_types::{Entry, LogIndex};

use super::{Log, entry_bytes};
use crate::error::LogError;

impl<O: Os> Log<O> {
    /// Appends an entry after the last one.
    ///
    /// # Errors
    /// Fails like [`Self::append_write`].
    pub(crate) fn append(&mut self, entry: &Entry) -> Result<(), LogError> {
        if Some(entry.id.index) != self.state.last().index.checked_add(1) {
            let reason = format!("entry {} appended after {}", entry.id, self.state.last());
            return Err(LogError::OutOfOrder(reason));
        }
        self.replace(entry.id.index, std::slice::from_ref(entry))
    }

    /// Replaces the entries from an index on. The log then ends with the last of `entries`.
    ///
    /// # Errors
    /// Fails like [`Self::append_write`].
    pub(crate) fn replace(&mut self, from: LogIndex, entries: &[Entry]) -> Result<(), LogError> {
        self.check_open()?;
        if entries.first().is_none_or(|entry| entry.id.index != from) {
            return Err(LogError::OutOfOrder(format!("the entries do not begin at {from}")));
        }
        self.check_entries(entries)?;
        self.ensure_space(entries.iter().map(entry_bytes))?;
        self.put_entries(entries)
    }
}
