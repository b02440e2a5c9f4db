//! The core's view of the log: the term of each index, the sizes of the entries, what is durable.
//!
//! It holds no payloads. Terms are kept as runs, because there are few; sizes are kept per entry, to fill messages.
//! Configurations are kept beside the entries that hold them.
//!
//! The log start advances when a prefix covered by a snapshot is compacted (Raft §7), and when an installed snapshot
//! replaces the whole log.

use std::collections::VecDeque;

use lograft_types::{EntryId, EntryMeta, LogIndex, Term, WriteSeq};

use super::configurations::Configurations;
use super::quorum::Configuration;

/// The core's view of the log.
///
/// # Invariants
/// - Indexes have no gap: the entries are log_start + 1 ..= last.
/// - Runs are ordered by strictly rising index and term; the first run begins with the first entry.
/// - Entries up to `persisted` are durable. `pending` covers the entries after it: its writes and indexes rise, and
///   its last index is the last entry's. While a log start from an install is not durable, `persisted` is 0.
/// - Configurations have indexes up to the last entry's.
#[derive(Clone, Debug)]
pub struct LogView {
    log_start: EntryId,
    configurations: Configurations,
    runs: VecDeque<Run>,
    sizes_bytes: VecDeque<u32>,
    persisted: LogIndex,
    pending: VecDeque<PendingWrite>,
}

/// Consecutive entries of one term, from `first` to the start of the next run.
#[derive(Clone, Copy, Debug)]
struct Run {
    first: LogIndex,
    term: Term,
}

/// A write that is not yet known to be durable, and the last of its entries that the log still holds.
#[derive(Clone, Copy, Debug)]
struct PendingWrite {
    write: WriteSeq,
    last: LogIndex,
}

/// Why the log has no term for an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoTerm {
    /// The index is before the log start: its entry was committed and compacted.
    #[error("the index has been compacted")]
    Compacted,
    /// The index is past the last entry.
    #[error("the index is past the end of the log")]
    Unavailable,
}

impl LogView {
    /// Creates the view of a recovered log, in which every entry is durable.
    ///
    /// `log_start` is the entry before the first one that the log holds. `configurations` lists the committed
    /// configuration from the snapshot or from bootstrap, then those of later entries, each with the index at which it
    /// takes effect.
    ///
    /// # Panics
    /// Panics if the entries are not contiguous from `log_start` or their terms decrease, or if `configurations` is
    /// empty, out of order or past the end of the log.
    pub fn new(
        log_start: EntryId,
        configurations: impl IntoIterator<Item = (LogIndex, Configuration)>,
        entries: impl IntoIterator<Item = EntryMeta>,
    ) -> Self {
        let mut log = Self {
            log_start,
            configurations: Configurations::new(configurations),
            runs: VecDeque::new(),
            sizes_bytes: VecDeque::new(),
            persisted: log_start.index,
            pending: VecDeque::new(),
        };
        for entry in entries {
            log.push(entry);
        }
        log.persisted = log.last().index;
        let (latest, _) = log.configurations.latest();
        assert!(
            latest <= log.last().index,
            "the latest configuration has index {latest}, which is past the end of the log"
        );
        log
    }

    /// The latest configuration, committed or not: it is in force (§6).
    pub fn configuration(&self) -> &Configuration {
        self.configurations.latest().1
    }

    /// The index of the entry that holds the latest configuration; 0 while no entry does.
    pub fn configuration_index(&self) -> LogIndex {
        self.configurations.latest().0
    }

    /// The configuration in force at an index, with the index of its entry, or `None` before the first known one.
    pub fn configuration_at(&self, index: LogIndex) -> Option<(LogIndex, &Configuration)> {
        self.configurations.at(index)
    }

    /// The first index at which a configuration is known. That configuration is committed.
    pub(super) fn first_configuration(&self) -> LogIndex {
        self.configurations.first_index()
    }

    /// The entry before the first one that the log holds.
    pub fn log_start(&self) -> EntryId {
        self.log_start
    }

    /// The last entry; the log start if there is none.
    pub fn last(&self) -> EntryId {
        let term = self.runs.back().map_or(self.log_start.term, |run| run.term);
        EntryId::new(term, self.log_start.index.plus(self.sizes_bytes.len() as u64))
    }

    /// The last index up to which all entries are known to be durable.
    pub fn persisted(&self) -> LogIndex {
        self.persisted
    }

    /// The term of the entry at an index, or of the log start.
    ///
    /// # Errors
    /// Fails if `index` is compacted or past the end of the log. A missing entry never has term 0; only the origin
    /// does.
    pub fn term_at(&self, index: LogIndex) -> Result<Term, NoTerm> {
        if index < self.log_start.index {
            return Err(NoTerm::Compacted);
        }
        if index > self.last().index {
            return Err(NoTerm::Unavailable);
        }
        let runs_before = self.runs.partition_point(|run| run.first <= index);
        Ok(runs_before.checked_sub(1).map_or(self.log_start.term, |run| self.runs[run].term))
    }

    /// The last entry at or before `index` whose term is at most `term`. It may be the log start. `None` if it is
    /// before the log start.
    ///
    /// Terms never fall along a log, so a log with `term` at `index` cannot match ours between the returned entry and
    /// `index`. This lets a leader skip a whole term in one step.
    pub fn last_at_most(&self, term: Term, index: LogIndex) -> Option<EntryId> {
        let mut index = index.min(self.last().index);
        for run in self.runs.iter().rev() {
            if run.first > index {
                continue;
            }
            if run.term <= term {
                return Some(EntryId::new(run.term, index));
            }
            index = run.first.prev().expect("an entry's index must be greater than 0");
        }
        let start = self.log_start;
        (start.index <= index && start.term <= term).then_some(start)
    }

    /// Returns the lowest index such that the entries after it, up to `last`, total at most `max_bytes` of payload.
    /// Never below the log start.
    pub fn index_before(&self, last: LogIndex, max_bytes: u64) -> LogIndex {
        let mut left_bytes = max_bytes;
        let mut index = last.min(self.last().index).max(self.log_start.index);
        while let Some(position) =
            index.distance_from(self.log_start.index).and_then(|position| position.checked_sub(1))
        {
            let position =
                usize::try_from(position).expect("an entry's position in the log must fit in usize");
            let Some(left) = left_bytes.checked_sub(u64::from(self.sizes_bytes[position])) else { break };
            left_bytes = left;
            index = index.prev().expect("an entry's index must be greater than the log's start index");
        }
        index
    }

    /// The bytes of payload of the entries after an index.
    pub fn bytes_after(&self, index: LogIndex) -> u64 {
        let skipped = index.distance_from(self.log_start.index).unwrap_or(0);
        let skipped = usize::try_from(skipped).unwrap_or(usize::MAX).min(self.sizes_bytes.len());
        self.sizes_bytes.range(skipped..).map(|&size_bytes| u64::from(size_bytes)).sum()
    }

    /// Returns the entries from `first` on, limited by `max_entries` and `max_bytes`, but at least one if any exists.
    pub fn entries(&self, first: LogIndex, max_entries: usize, max_bytes: usize) -> Vec<EntryMeta> {
        assert!(
            first > self.log_start.index,
            "entry {first} is compacted: the log starts after {}",
            self.log_start.index
        );
        let skip = first
            .distance_from(self.log_start.index.next())
            .expect("the first requested index must be greater than the log's start index");
        let skip = usize::try_from(skip).unwrap_or(usize::MAX).min(self.sizes_bytes.len());
        let mut run = self.runs.partition_point(|run| run.first <= first).saturating_sub(1);
        let mut bytes = 0_usize;
        let mut entries = Vec::new();
        for (index, &size_bytes) in (first.get()..).map(LogIndex::new).zip(self.sizes_bytes.range(skip..)) {
            bytes = bytes.saturating_add(size_bytes as usize);
            if entries.len() == max_entries || (bytes > max_bytes && !entries.is_empty()) {
                break;
            }
            if self.runs.get(run + 1).is_some_and(|next| next.first == index) {
                run += 1;
            }
            entries.push(EntryMeta { id: EntryId::new(self.runs[run].term, index), size_bytes });
        }
        entries
    }

    /// Appends an entry that becomes durable when `write` is flushed.
    pub(super) fn append(&mut self, entry: EntryMeta, write: WriteSeq) {
        self.push(entry);
        match self.pending.back_mut() {
            Some(pending) if pending.write == write => pending.last = entry.id.index,
            _ => self.pending.push_back(PendingWrite { write, last: entry.id.index }),
        }
    }

    /// Records the configuration carried by the newly appended entry at `index`.
    pub(super) fn append_configuration(&mut self, index: LogIndex, configuration: Configuration) {
        self.configurations.append(index, configuration);
    }

    /// Drops the entry at `first` and all entries after it, with their configurations.
    ///
    /// A pending write of the dropped entries may complete later. That does not make their replacements durable.
    pub(super) fn truncate(&mut self, first: LogIndex) {
        assert!(first > self.log_start.index, "cannot truncate the log at or before its start index");
        self.configurations.truncate(first);
        let kept = first
            .distance_from(self.log_start.index.next())
            .expect("the first requested index must be greater than the log's start index");
        self.sizes_bytes.truncate(usize::try_from(kept).unwrap_or(usize::MAX));
        while self.runs.back().is_some_and(|run| run.first >= first) {
            self.runs.pop_back();
        }
        let last = first.prev().expect("an entry's index must be greater than 0");
        self.persisted = self.persisted.min(last);
        while let Some(newest) = self.pending.pop_back() {
            let before = self.pending.back().map_or(self.persisted, |pending| pending.last);
            if before < last {
                self.pending.push_back(PendingWrite { last: newest.last.min(last), ..newest });
                break;
            }
        }
    }

    /// Discards the entries up to `through`, which a snapshot covers, and makes `through` the log start. Does nothing
    /// if they are already compacted.
    ///
    /// # Panics
    /// If `through` is not durable.
    pub(super) fn compact(&mut self, through: LogIndex) {
        let Some(dropped) = through.distance_from(self.log_start.index).filter(|&dropped| dropped > 0) else {
            return;
        };
        assert!(through <= self.persisted, "entry {through} cannot be compacted: it is not durable yet");
        let term = self.term_at(through).expect("a durable entry that is not compacted must be in the log");
        self.log_start = EntryId::new(term, through);
        self.sizes_bytes.drain(..usize::try_from(dropped).expect("the entry count must fit in usize"));
        let first = through.next();
        while self.runs.get(1).is_some_and(|next| next.first <= first) {
            self.runs.pop_front();
        }
        if self.sizes_bytes.is_empty() {
            self.runs.clear();
        } else if let Some(run) = self.runs.front_mut() {
            run.first = first;
        }
        self.configurations.compact(through);
    }

    /// Discards all entries and restarts the log after `log_start`, the last entry of an installed snapshot. Only the
    /// snapshot's `configuration` is kept. The new log start becomes durable with `write`.
    pub(super) fn reset(
        &mut self,
        log_start: EntryId,
        configuration: (LogIndex, Configuration),
        write: WriteSeq,
    ) {
        let configurations = Configurations::new([configuration]);
        let pending = VecDeque::from([PendingWrite { write, last: log_start.index }]);
        *self = Self {
            log_start,
            configurations,
            runs: VecDeque::new(),
            sizes_bytes: VecDeque::new(),
            persisted: LogIndex::ZERO,
            pending,
        };
    }

    /// Adopts the configuration of an installed snapshot whose last entry is at `index`.
    pub(super) fn install_configuration(
        &mut self,
        index: LogIndex,
        configuration: (LogIndex, Configuration),
    ) {
        self.configurations.install(index, configuration);
    }

    /// Records that all writes up to and including `write` are durable.
    pub(super) fn persist(&mut self, write: WriteSeq) {
        while let Some(&pending) = self.pending.front()
            && pending.write <= write
        {
            self.persisted = pending.last;
            self.pending.pop_front();
        }
    }

    /// The write that makes the log durable up to an index; zero if it already is.
    pub(super) fn durable_with(&self, index: LogIndex) -> WriteSeq {
        if index <= self.persisted {
            return WriteSeq::ZERO;
        }
        let pending = self.pending.partition_point(|pending| pending.last < index);
        self.pending.get(pending).expect("every unflushed entry must have a pending write").write
    }

    fn push(&mut self, entry: EntryMeta) {
        let last = self.last();
        assert_eq!(entry.id.index, last.index.next(), "entries must be contiguous");
        assert!(
            entry.id.term >= last.term,
            "entry {} has a lower term than the preceding entry {last}",
            entry.id
        );
        if self.runs.is_empty() || entry.id.term > last.term {
            self.runs.push_back(Run { first: entry.id.index, term: entry.id.term });
        }
        self.sizes_bytes.push_back(entry.size_bytes);
    }
}

#[cfg(test)]
mod tests;
