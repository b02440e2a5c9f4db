//! Fits the entries of the log to the database file.
//!
//! The log must reach back to the file: where it begins is never guessed from what its oldest segment says about the
//! removed ones. This node does not need the entries up to the file's index, but its peers may.
//!
//! - The log has the file's last entry: it goes on from there.
//! - The log ends before it, or has another entry in its place: an install was cut short after its file got its name.
//!   The file was written from committed entries, so the log gives way to it.

use std::path::Path;

use lograft_types::EntryId;

use super::Scan;
use crate::error::LogError;

/// Fits what was found to the database file. `snapshot` is the last entry that the file covers.
///
/// # Errors
/// [`LogError::Gap`] and [`LogError::Contradiction`].
pub(super) fn fit<F>(found: &mut Scan<F>, dir: &Path, snapshot: EntryId) -> Result<(), LogError> {
    let state = &found.state;
    let (start, last) = (state.start(), state.last());
    if snapshot.index < start.index {
        let dir = dir.to_owned();
        return Err(LogError::Gap { dir, log_start: start.index, snapshot: snapshot.index });
    }
    let ours = state.term_at(snapshot.index);
    // If records replaced the entries after a removed one, only the file knows the removed entry's term.
    let is_unknown = snapshot.index == start.index && ours.is_none();
    if snapshot.index <= last.index && (is_unknown || ours == Some(snapshot.term)) {
        begin_after(found, if is_unknown { Some(snapshot) } else { None });
        found.state.commit(snapshot.index);
        return Ok(());
    }
    if state.committed >= snapshot.index {
        let log = EntryId::new(ours.unwrap_or_default(), snapshot.index);
        return Err(LogError::Contradiction { dir: dir.to_owned(), log, snapshot });
    }
    found.is_superseded = true;
    found.entries.clear();
    found.replay.clear();
    Ok(())
}

/// Settles where the log begins: at a place whose term is known.
fn begin_after<F>(found: &mut Scan<F>, known: Option<EntryId>) {
    let start = found.state.start();
    let log_start = match (known, start.term) {
        (Some(known), _) => known,
        (None, Some(term)) => EntryId::new(term, start.index),
        // The term before the lowest entry is gone with its segment, so the log begins after that entry.
        (None, None) => {
            let lowest = found.entries.first().expect("a log that reaches back has an entry").id;
            found.entries.remove(0);
            found.index.compact(lowest.index);
            lowest
        }
    };
    found.state.begin_after(log_start);
    assert_eq!(found.index.log_start(), log_start.index, "both know where the log begins");
}
