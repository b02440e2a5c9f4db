//! Evicts the history when disk space runs out.
//!
//! Deleted values move into the history, and stay in every snapshot. Deleting would then free no space, and the cluster
//! would not accept writes again until an operator compacted it. A nearly full disk alone evicts the oldest
//! revisions of all prefixes, and only while recent ones make the history large. Otherwise overwriting a few keys could
//! stop the writes of a small disk.

use lograft_kv::{Command, Store};
use lograft_types::Revision;

use crate::limits::MIB;

/// A smaller history is kept, because evicting it would free too little space to matter.
const MIN_EVICTED_BYTES: u64 = MIB as u64;

/// The leader's progress towards an eviction.
#[derive(Debug, Default)]
pub(crate) struct HistoryEviction {
    has_deleted: bool,
    /// The revision to evict through at the next measurement. Until then, watches can still read the deletions.
    due: Option<Revision>,
}

impl HistoryEviction {
    /// Records that a write was accepted only because it deletes.
    pub(crate) const fn deleted_on_full_disk(&mut self) {
        self.has_deleted = true;
    }

    /// Called at each measurement of free space. Returns the command to propose, if one is due.
    pub(crate) fn measured(&mut self, store: &Store) -> Option<Command> {
        let next = std::mem::take(&mut self.has_deleted).then(|| store.revision());
        let through = std::mem::replace(&mut self.due, next)?;
        // The last deletions may have been applied only after the previous measurement.
        let through = if next.is_none() { store.revision() } else { through };
        (store.history_line_bytes() >= MIN_EVICTED_BYTES).then_some(Command::EvictHistory { through })
    }
}

/// Returns the command that evicts the older half of the history's revisions, if the recent ones make it much larger than
/// it otherwise is.
pub(crate) fn halve_recent_history(store: &Store) -> Option<Command> {
    let status = store.history_status();
    (status.size_bytes / 3 > status.old_limit_bytes / 2).then(|| halve(store))
}

fn halve(store: &Store) -> Command {
    let first = store.history_status().floor.next();
    Command::EvictHistory { through: Revision::new(first.get().midpoint(store.revision().get())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_history_is_evicted_one_measurement_after_a_deletion_on_a_full_disk() {
        let (mut store, mut eviction) = (Store::new(), HistoryEviction::default());
        let apply = |store: &mut Store, command| drop(store.apply_command(store.applied().next(), &command));
        apply(
            &mut store,
            Command::Set { key: "k".into(), value: vec![b'v'; MIB].into(), if_mod_revision: None },
        );
        apply(&mut store, Command::Delete { key: "k".into(), if_mod_revision: None });
        assert_eq!([eviction.measured(&store), eviction.measured(&store)], [None, None]);

        eviction.deleted_on_full_disk();
        assert_eq!(eviction.measured(&store), None);
        let command = eviction.measured(&store).expect("the eviction is due");
        assert!(command.is_leader_only() && command.only_deletes());
        apply(&mut store, command);
        assert_eq!((store.history_status().size_bytes, store.history_status().floor), (0, store.revision()));

        eviction.deleted_on_full_disk();
        assert_eq!(
            [eviction.measured(&store), eviction.measured(&store)],
            [None, None],
            "the history is small"
        );
    }
}
