//! A node's disk, which keeps exactly what was flushed, and the state that a node has applied.

use lograft_raft::{Configuration, LogView, Write};
use lograft_types::{EntryId, EntryMeta, HardState, LogIndex, Term};

/// A node's durable state, which survives a crash.
#[derive(Clone)]
pub(super) struct Disk {
    pub(super) hard_state: HardState,
    /// The entry before the first of `log`.
    pub(super) log_start: EntryId,
    pub(super) log: Vec<EntryMeta>,
    pub(super) file: SnapshotFile,
}

/// A node's state machine. Nodes with the same state at an index have applied the same entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) index: LogIndex,
    pub(super) hash: u64,
}

/// A snapshot, modeled as durable as soon as it exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SnapshotFile {
    pub(super) last: EntryId,
    pub(super) state: State,
    /// The configuration in force at `last`, and the index of its entry.
    pub(super) configuration: (LogIndex, Configuration),
}

impl State {
    pub(super) fn apply(&mut self, entry_term: Term) {
        self.index = self.index.next();
        self.hash = self.hash.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(entry_term.get() + 1);
    }
}

impl Disk {
    /// Creates an empty disk whose initial snapshot holds the bootstrap configuration.
    pub(super) fn new(hard_state: HardState, log: Vec<EntryMeta>, configuration: Configuration) -> Self {
        let configuration = (LogIndex::ZERO, configuration);
        let file = SnapshotFile { last: EntryId::ORIGIN, state: State::default(), configuration };
        Self { hard_state, log_start: EntryId::ORIGIN, log, file }
    }

    pub(super) fn flush(&mut self, write: &Write, entries: &[EntryMeta]) {
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
        if let Some(start) = write.reset {
            assert!(self.file.last.index >= start.index, "log reset before its snapshot is durable");
            self.log_start = start;
            self.log.clear();
        }
        if let Some(first) = entries.first() {
            self.log.truncate(self.position(first.id.index).expect("entries follow the log start"));
            self.log.extend(entries);
        }
    }

    /// Removes the entries up to `through`.
    pub(super) fn compact(&mut self, through: LogIndex) {
        let Some(last) = self.position(through) else { return };
        self.log_start = self.log[last].id;
        self.log.drain(..=last);
    }

    /// Whether this disk has the entry, or a log start past it.
    pub(super) fn has(&self, entry: EntryId) -> bool {
        match self.position(entry.index) {
            Some(position) => self.log.get(position).is_some_and(|meta| meta.id == entry),
            None => entry == self.log_start || entry.index < self.log_start.index,
        }
    }

    fn position(&self, index: LogIndex) -> Option<usize> {
        let position = index.get().checked_sub(self.log_start.index.get() + 1)?;
        Some(usize::try_from(position).expect("small"))
    }

    /// Recovers after a crash, which may have interrupted a snapshot install. Discards the log if it lacks the
    /// snapshot's last entry, and raises the current term to at least that entry's term.
    pub(super) fn recover(&mut self) {
        let last = self.file.last;
        if last.term > self.hard_state.term {
            self.hard_state = HardState { term: last.term, vote: None };
        }
        if !self.has(last) {
            self.log_start = last;
            self.log.clear();
        }
    }

    /// The core's view of the log. `configuration_of` returns the configuration that an entry holds, if any.
    pub(super) fn view(&self, configuration_of: impl Fn(EntryId) -> Option<Configuration>) -> LogView {
        let file = &self.file;
        let later = self.log.iter().filter(|meta| meta.id.index > file.last.index);
        let later = later.filter_map(|meta| Some((meta.id.index, configuration_of(meta.id)?)));
        let configurations = std::iter::once(file.configuration.clone()).chain(later);
        LogView::new(self.log_start, configurations, self.log.iter().copied())
    }
}
