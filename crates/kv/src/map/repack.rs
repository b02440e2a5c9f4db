//! Repacking: moves keys and values to new allocations, so that the allocator can return sparse pages.
//!
//! An allocator keeps blocks of one size on a page. After an eviction, the few values that survive keep their pages in
//! use, and values of other sizes cannot fill the gaps. The copies fill those gaps, so that other pages become empty.
//!
//! Repacking changes nothing that can be read, and is not replicated. It never copies what is shared, because that
//! would take memory instead of freeing it: it waits for a shared node, and skips a shared value.
//!
//! Source: the active defragmentation of Redis.

use lograft_types::Revision;

/// What moving a key counts as, besides its bytes. The allocations take about as long as copying this much.
const KEY_COST_BYTES: usize = 256;

/// How far a pass of [`Store::repack`](crate::Store::repack) has come. The default is the start. The store may change
/// between two steps.
#[derive(Debug)]
pub struct RepackCursor {
    /// The next key of the map; `None` once the map is done.
    pub(crate) key: Option<Vec<u8>>,
    /// The history is done up to and including this revision.
    pub(crate) revision: Revision,
    /// How many records of the next changeset are done.
    pub(crate) records: usize,
    /// The revision at which the map was done. Later changesets hold only values that are new or were moved.
    pub(crate) last_revision: Revision,
}

impl Default for RepackCursor {
    fn default() -> Self {
        Self {
            key: Some(Vec::new()),
            revision: Revision::new(0),
            records: 0,
            last_revision: Revision::new(0),
        }
    }
}

/// Why a step of [`Store::repack`](crate::Store::repack) has ended before the pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepackPause {
    /// The step has moved as much as it may.
    StepDone,
    /// A clone shares the next part of the store.
    Shared,
}

/// What one step may still move.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) left_bytes: usize,
}

impl Step {
    /// Accounts for a key that is about to be moved, unless the step is over.
    pub(crate) const fn take(&mut self, pair_bytes: usize) -> Result<(), RepackPause> {
        if self.left_bytes == 0 {
            return Err(RepackPause::StepDone);
        }
        self.left_bytes = self.left_bytes.saturating_sub(KEY_COST_BYTES + pair_bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{Command, Store};

    const KEYS: usize = 300;

    fn key(number: usize) -> String {
        format!("a/key/that/is/too/long/to/be/inline/{number}")
    }

    fn set(key: String, value: String) -> Command {
        Command::Set { key: key.into(), value: value.into(), if_mod_revision: None }
    }

    fn apply(store: &mut Store, command: &Command) {
        store.apply(store.applied().next(), &command.encode()).unwrap();
    }

    /// Returns a store in which each key has a present and a past value.
    fn filled() -> Store {
        let mut store = Store::new();
        for number in 0..2 * KEYS {
            apply(&mut store, &set(key(number % KEYS), "v".repeat(number + 1)));
        }
        store
    }

    fn addresses(store: &Store) -> Vec<usize> {
        let changesets = store.history().all_after(Revision::new(0));
        let past =
            changesets.flat_map(|(_, changeset)| changeset.records()).filter_map(|record| record.value());
        let present = (0..KEYS).map(|number| store.get(key(number).as_bytes()).unwrap());
        past.chain(present).map(|stored| stored.value().as_ptr().addr()).collect()
    }

    #[test]
    fn a_pass_moves_each_value_once_in_bounded_steps_and_changes_nothing() {
        let mut store = filled();
        let mut cursor = RepackCursor::default();
        let mut moved = BTreeSet::new();
        loop {
            let before = addresses(&store);
            let result = store.repack(&mut cursor, 10 * KEY_COST_BYTES);
            let after = addresses(&store);
            let changed: Vec<_> = (0..before.len()).filter(|at| before[*at] != after[*at]).collect();
            assert!(changed.len() <= 10);
            assert!(changed.into_iter().all(|at| moved.insert(at)));
            match result {
                Ok(()) => break,
                Err(pause) => assert_eq!(pause, RepackPause::StepDone),
            }
        }
        assert_eq!(moved.len(), 2 * KEYS);
        assert_eq!(format!("{:?}", store.history()), format!("{:?}", filled().history()));
        let original = filled();
        for key in (0..KEYS).map(key) {
            assert_eq!(store.get(key.as_bytes()), original.get(key.as_bytes()));
        }
    }

    #[test]
    fn a_pass_waits_for_a_clone_wherever_it_is() {
        let mut store = filled();
        let mut cursor = RepackCursor::default();
        while store.repack(&mut cursor, 20_000).is_err() {
            let clone = store.clone();
            assert_eq!(store.repack(&mut cursor, usize::MAX), Err(RepackPause::Shared));
            assert_eq!(addresses(&store), addresses(&clone));
        }
    }

    #[test]
    fn values_that_others_hold_are_not_copied() {
        let mut store = filled();
        let stored = store.get(key(0).as_bytes()).unwrap().clone();
        let bytes = store.get(key(1).as_bytes()).unwrap().to_versioned().value;
        store.repack(&mut RepackCursor::default(), usize::MAX).unwrap();
        assert_eq!(store.get(key(0).as_bytes()).unwrap().value().as_ptr(), stored.value().as_ptr());
        assert_eq!(store.get(key(1).as_bytes()).unwrap().value().as_ptr(), bytes.as_ptr());
    }

    #[test]
    fn a_pass_ends_although_overwrites_are_faster() {
        let mut store = filled();
        let mut untouched = filled();
        let mut cursor = RepackCursor::default();
        let has_ended = (0..10 * KEYS).any(|step| {
            for number in [step, 7 * step] {
                let command = set(key(number % KEYS), "new".to_owned());
                apply(&mut store, &command);
                apply(&mut untouched, &command);
            }
            store.repack(&mut cursor, 1).is_ok()
        });
        assert!(has_ended);
        assert_eq!(store, untouched);
    }
}
