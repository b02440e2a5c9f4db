//! Reconciles the recovered log with the snapshot.
//!
//! There must be no gap between the snapshot and the log: the log's start is never guessed from what its oldest segment
//! records about removed ones. This node does not need the entries up to the snapshot's index, but its peers may.
//!
//! - If the log contains the snapshot's last entry, it is kept.
//! - If the log ends before that entry or conflicts with it, a snapshot install was interrupted after the rename.
//!   Snapshots cover only committed entries, so the log is discarded.

use std::path::Path;

use lograft_types::EntryId;

use super::Scan;
use crate::error::LogError;

/// Reconciles the recovered entries with the snapshot, whose last included entry is `snapshot`.
///
/// # Errors
/// Fails with [`LogError::Gap`] if entries are missing after the snapshot, and with [`LogError::Contradiction`] if a
/// committed entry conflicts with the snapshot.
pub(super) fn fit<F>(found: &mut Scan<F>, dir: &Path, snapshot: EntryId) -> Result<(), LogError> {
    let state = &found.state;
    let start = state.start();
    let last = state.last();
    if snapshot.index < start.index {
        let dir = dir.to_owned();
        return Err(LogError::Gap { dir, log_start: start.index, snapshot: snapshot.index });
    }
    let ours = state.term_at(snapshot.index);
    // If records replaced the entries after a removed one, only the snapshot has the removed entry's term.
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

/// Sets the log start to an index whose term is known.
fn begin_after<F>(found: &mut Scan<F>, known: Option<EntryId>) {
    let start = found.state.start();
    let log_start = match (known, start.term) {
        (Some(known), _) => known,
        (None, Some(term)) => EntryId::new(term, start.index),
        // The term before the lowest entry was removed with its segment, so the log starts after that entry.
        (None, None) => {
            let lowest = found
                .entries
                .first()
                .expect("the log should have an entry if the term before its first index is unknown")
                .id;
            found.entries.remove(0);
            found.index.compact(lowest.index);
            lowest
        }
    };
    found.state.begin_after(log_start);
    assert_eq!(
        found.index.log_start(),
        log_start.index,
        "the entry offset index and the recovered log state disagree on where the log starts"
    );
}
