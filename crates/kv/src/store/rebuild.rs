//! Rebuilds a store from a snapshot and log entries in less memory than it had, by evicting its oldest history.
//!
//! The published capacity still decides which entries are refused. So the keys, leases, users and request records come
//! out as they were, and only the history and the tombstones differ. The state hash differs with them: once anything is
//! evicted, the store must not serve as a replica of the original.

use lograft_types::{Entry, EntryKind, Revision};

use super::Store;
use super::apply::{ApplyError, DecodedEntry};
use crate::command::Command;
use crate::command::txn::{Op, Txn};
use crate::history::History;
use crate::store::capacity::{MIN_HISTORY_BYTES, StateMemory};

/// The capacity within which a store is rebuilt, and what that has cost. The default evicts nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rebuild {
    capacity_bytes: u64,
    evicted_bytes: u64,
}

/// Why a [`Rebuild`] has not applied an entry.
#[derive(Debug)]
pub enum RebuildError {
    /// The command is unknown.
    Apply(ApplyError),
    /// The entry reads a past revision, so only the whole history tells whether it was refused.
    NeedsHistory,
}

impl StateMemory {
    /// Whether the state is clearly larger than a capacity; 0 means no limit.
    pub const fn is_oversized(self, capacity_bytes: u64) -> bool {
        capacity_bytes > 0 && self.total_bytes() > capacity_bytes + capacity_bytes / 8
    }
}

impl Rebuild {
    /// Evicts history once the state is [oversized](StateMemory::is_oversized) for this capacity.
    pub const fn within(capacity_bytes: u64) -> Self {
        Self { capacity_bytes, evicted_bytes: 0 }
    }

    /// Whether the store differs from the original.
    pub const fn has_evicted(self) -> bool {
        self.evicted_bytes > 0
    }

    /// What to tell the operator, if anything was evicted.
    pub fn warning(self) -> Option<String> {
        let mebibytes = self.evicted_bytes.div_ceil(1 << 20);
        self.has_evicted()
            .then(|| format!("evicted the oldest {mebibytes} MiB of history to fit into the memory limit"))
    }

    /// The part of a state that this rebuild cannot evict.
    pub const fn essential(self, state: StateMemory) -> StateMemory {
        if self.capacity_bytes == 0 { state } else { StateMemory { history_bytes: 0, ..state } }
    }

    /// Estimates what a state would take if nothing had been evicted.
    pub const fn original(self, state: StateMemory) -> StateMemory {
        StateMemory { history_bytes: state.history_bytes + self.evicted_bytes, ..state }
    }

    /// Applies the next entry, with the outcome that it had in the original.
    ///
    /// # Errors
    /// See [`RebuildError`]. The store is then unchanged.
    ///
    /// # Panics
    /// If the entry is not the one after [`Store::applied`].
    pub fn apply(&mut self, store: &mut Store, entry: &Entry) -> Result<(), RebuildError> {
        if entry.kind != EntryKind::Normal {
            store.skip(entry.id.index);
            return Ok(());
        }
        let decoded = DecodedEntry::new(entry.id.index, &entry.payload).map_err(RebuildError::Apply)?;
        let check = decoded.command().annotation().and_then(|annotation| annotation.check);
        let reads_the_past = check.is_some_and(|check| check.revision < store.compacted_through())
            || matches!(decoded.command().inner(), Command::Txn(txn) if names_revision(txn));
        if self.has_evicted() && reads_the_past {
            return Err(RebuildError::NeedsHistory);
        }
        store.apply_decoded(decoded);
        self.fit(store);
        Ok(())
    }

    /// Evicts the history that does not fit, with its tombstones.
    pub fn fit(&mut self, store: &mut Store) {
        let state = store.memory();
        self.evict_excess(&mut store.history, state);
        if self.has_evicted() {
            store.tombstones.compact(store.history.floor());
        }
    }

    /// Whether one revision with values of this size can never be kept.
    pub(super) const fn excludes(self, history_bytes: u64) -> bool {
        StateMemory { data_bytes: 0, history_bytes, records_bytes: 0 }.is_oversized(self.capacity_bytes)
    }

    /// Evicts from the history of `state` if that is too large. Frees a little more, so that it is seldom needed.
    pub(super) fn evict_excess(&mut self, history: &mut History, state: StateMemory) {
        let is_too_large = if self.has_evicted() {
            state.total_bytes() > self.capacity_bytes
        } else {
            state.is_oversized(self.capacity_bytes)
        };
        if !is_too_large || history.size_bytes() <= 2 * MIN_HISTORY_BYTES {
            return;
        }

        let excess_bytes = state.total_bytes() - self.capacity_bytes / 16 * 15;
        let wanted_bytes = excess_bytes.min(history.size_bytes() - MIN_HISTORY_BYTES);
        let mut freed = StateMemory::default();
        let mut through = Revision::new(0);
        for (revision, changeset) in history.all_after(Revision::new(0)) {
            through = revision;
            History::tally(&mut freed, revision, changeset);
            if freed.total_bytes() >= wanted_bytes {
                break;
            }
        }
        self.evict(history, through);
    }

    pub(super) fn evict(&mut self, history: &mut History, through: Revision) {
        let before_bytes = history.size_bytes() + history.index_bytes();
        history.evict(through);
        self.evicted_bytes += before_bytes - history.size_bytes() - history.index_bytes();
    }
}

fn names_revision(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match operation {
        Op::List(selection) => selection.revision.is_some(),
        Op::Txn(inner) => names_revision(inner),
        Op::Set { .. } | Op::Delete { .. } | Op::DeleteRange { .. } | Op::Get { .. } => false,
    })
}

#[cfg(test)]
mod tests {
    use lograft_types::{EntryId, Term};

    use super::*;
    use crate::{KeyRange, Selection, StoreBlock};

    const CAPACITY_BYTES: u64 = 4 << 20;

    fn set(key: u64) -> Command {
        Command::Set {
            key: key.to_string().into(),
            value: vec![b'v'; 128 << 10].into(),
            if_mod_revision: None,
        }
    }

    fn txn(operation: Op) -> Command {
        Command::Txn(Txn { success: vec![operation], ..Txn::default() })
    }

    fn store_after(commands: impl Iterator<Item = Command>) -> Store {
        let mut store = Store::new();
        for command in commands {
            store.apply_command(store.applied().next(), &command);
        }
        store
    }

    fn apply(rebuild: &mut Rebuild, store: &mut Store, command: &Command) -> Result<(), RebuildError> {
        let id = EntryId::new(Term::new(1), store.applied().next());
        rebuild.apply(store, &Entry { id, kind: EntryKind::Normal, payload: command.encode() })
    }

    fn reload(store: &Store, rebuild: &mut Rebuild) -> Store {
        let mut lines = store.lines();
        let blocks = std::iter::from_fn(|| {
            let mut text = Vec::new();
            (lines.next(&mut text) > 0).then(|| StoreBlock::parse(&text).unwrap())
        });
        let (loaded, hash) = rebuild.assemble(blocks, store.applied(), store.revision()).unwrap();
        assert_eq!(hash, store.state_hash());
        loaded
    }

    fn assert_only_history_is_lost(store: &Store, original: &Store) {
        assert!(store.memory().total_bytes() <= CAPACITY_BYTES);
        assert_eq!(store.revision(), original.revision());
        let oldest = store.history_status().oldest_revision;
        assert_eq!(store.pairs_hash_at(oldest).unwrap(), original.pairs_hash_at(oldest).unwrap());
        assert_eq!(&reload(store, &mut Rebuild::default()), store);
    }

    #[test]
    fn a_snapshot_loses_history_only_if_it_does_not_fit() {
        let overwritten = store_after((0..64).map(|number| set(number % 8)));
        let delete_all = txn(Op::DeleteRange { range: KeyRange::default(), prev_kv: false });
        let deleted = store_after((0..64).map(set).chain([delete_all, set(0)]));
        for original in [overwritten, deleted] {
            assert_eq!(reload(&original, &mut Rebuild::within(original.memory().total_bytes())), original);
            assert_only_history_is_lost(&reload(&original, &mut Rebuild::within(CAPACITY_BYTES)), &original);
        }
    }

    #[test]
    fn a_replay_that_has_evicted_stops_at_a_read_of_the_past() {
        let read = txn(Op::List(Selection {
            revision: Some(Revision::EMPTY_STORE),
            ..Selection::all(KeyRange::default())
        }));
        let mut rebuild = Rebuild::within(CAPACITY_BYTES);
        let mut store = Store::new();
        apply(&mut rebuild, &mut store, &read).unwrap();
        for _ in 0..64 {
            apply(&mut rebuild, &mut store, &set(0)).unwrap();
        }
        assert_only_history_is_lost(&store, &store_after((0..64).map(|_| set(0))));
        assert!(matches!(apply(&mut rebuild, &mut store, &read), Err(RebuildError::NeedsHistory)));
    }
}
