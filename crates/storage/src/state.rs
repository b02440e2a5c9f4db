//! The log's logical state, derived from its records. The same code replays records at startup and tracks new ones.

use lograft_types::{EntryId, EntryKind, HardState, LogIndex, MAX_COUNTER, Term, mark};

use super::record::{self, Record, RecordKind, SegmentStart};

/// The state after the records so far, without payloads and offsets.
///
/// # Invariants
/// - Entries have consecutive indexes, from `start.index` + 1 to `last().index`.
/// - Terms never fall from one entry to the next; `runs` has the first entry of each term.
/// - `committed` is at most `last().index`, and no entry up to it is ever replaced.
/// - Terms and indexes are below [`MAX_COUNTER`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) hard_state: HardState,
    /// The highest commit index passed to the log or found in its records.
    pub(super) committed: LogIndex,
    start: Start,
    last_index: LogIndex,
    runs: Vec<EntryId>,
}

/// The position before the log's lowest known entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Start {
    pub(super) index: LogIndex,
    /// The term of the entry there; `None` if that entry was in a removed segment and a record replaced the entries
    /// after it.
    pub(super) term: Option<Term>,
    /// Whether a record may still replace entries of removed segments.
    reaches_back: bool,
}

impl Default for Start {
    fn default() -> Self {
        Self { index: LogIndex::ZERO, term: Some(Term::ZERO), reaches_back: false }
    }
}

/// What a record does to the entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogChange {
    /// The record leaves the entries unchanged.
    None,
    /// The record stores this entry at its index, and drops all later entries.
    Entry(EntryId, EntryKind),
    /// The record drops all entries; the log now starts after this position.
    Reset(EntryId),
}

impl State {
    /// The position before the lowest entry.
    pub(super) fn start(&self) -> Start {
        self.start
    }

    /// The last entry's id, or the log start if there are no entries.
    pub(super) fn last(&self) -> EntryId {
        let term = self.runs.last().map_or(self.start.term.unwrap_or_default(), |run| run.term);
        EntryId::new(term, self.last_index)
    }

    /// The term of the entry at an index; `None` if it is unknown.
    pub(super) fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index <= self.start.index || index > self.last_index {
            return self.start.term.filter(|_| index == self.start.index);
        }
        let runs = self.runs.partition_point(|run| run.index <= index);
        Some(self.runs[runs - 1].term)
    }

    /// The lowest known entry of each term, beginning with the log start.
    pub(super) fn terms(&self) -> impl Iterator<Item = EntryId> {
        let start = self.start.term.map(|term| EntryId::new(term, self.start.index));
        start.into_iter().chain(self.runs.iter().copied())
    }

    /// Checks that an entry with this id may be put into the log.
    pub(super) fn check_entry(&self, id: EntryId) -> Result<(), String> {
        let start = self.start;
        if id.index <= self.committed {
            return Err(format!(
                "entry {id} replaces a committed one: the commit index is {}",
                self.committed
            ));
        }
        let before = id.index.prev().ok_or("an entry has index 0")?;
        let reaches_back = start.reaches_back && before < start.index;
        if !reaches_back && !(start.index..=self.last_index).contains(&before) {
            return Err(format!(
                "entry {id} is not contiguous with the log, which spans {} to {}",
                start.index,
                self.last()
            ));
        }
        // The terms of removed entries are not all known.
        let before = if reaches_back { None } else { self.term_at(before) };
        if id.term == Term::ZERO || before.is_some_and(|before| id.term < before) {
            return Err(format!("entry {id} has term 0 or a lower term than the previous entry"));
        }
        plausible(id)
    }

    /// Checks that the new hard state's term is plausible and does not decrease.
    pub(super) fn check_hard_state(&self, new: HardState) -> Result<(), String> {
        if new.term < self.hard_state.term {
            return Err(format!("the term decreases to {} from {}", new.term, self.hard_state.term));
        }
        plausible(EntryId::new(new.term, LogIndex::ZERO))
    }

    /// Checks that a reset to `log_start` is plausible and does not go below the commit index.
    pub(super) fn check_reset(&self, log_start: EntryId) -> Result<(), String> {
        if log_start.index < self.committed {
            return Err(format!(
                "resetting the log to {log_start} would drop committed entries up to {}",
                self.committed
            ));
        }
        plausible(log_start)
    }

    /// Adds an entry, dropping any at or after its index. It must have passed [`Self::check_entry`].
    pub(super) fn put(&mut self, id: EntryId) {
        if id.index <= self.start.index {
            mark!(LogReachesBack);
            let before = id.index.prev().expect("an entry's index must be above 0");
            self.start = Start { index: before, term: None, reaches_back: true };
        }
        let kept = self.runs.partition_point(|run| run.index < id.index);
        self.runs.truncate(kept);
        if self.runs.last().is_none_or(|run| run.term != id.term) {
            self.runs.push(id);
        }
        self.last_index = id.index;
    }

    /// Drops all entries.
    pub(super) fn reset(&mut self, log_start: EntryId) {
        self.start = Start { index: log_start.index, term: Some(log_start.term), reaches_back: false };
        self.last_index = log_start.index;
        self.runs.clear();
        self.committed = self.committed.max(log_start.index);
    }

    /// Raises the commit index, but not past the last entry.
    pub(super) fn commit(&mut self, committed: LogIndex) {
        self.committed = self.committed.max(committed.min(self.last_index));
    }

    /// Drops the entries up to and including `log_start`, which must be in the log. From now on, no record may replace
    /// removed entries.
    pub(super) fn begin_after(&mut self, log_start: EntryId) {
        let dropped = self.runs.partition_point(|run| run.index <= log_start.index);
        let cut = dropped.checked_sub(1).map(|last| self.runs[last]);
        self.runs.drain(..dropped);
        let next = log_start.index.next();
        if let Some(run) = cut
            && next <= self.last_index
            && self.runs.first().is_none_or(|first| first.index > next)
        {
            self.runs.insert(0, EntryId::new(run.term, next));
        }
        self.start = Start { index: log_start.index, term: Some(log_start.term), reaches_back: false };
    }

    /// Applies a record, or returns why it is inconsistent. A segment's first record goes to [`Self::begin`] instead.
    pub(super) fn take(&mut self, record: &Record<'_>) -> Result<LogChange, String> {
        match record.kind {
            RecordKind::SegmentStart => {
                Err("a segment start record appears in the middle of a segment".to_owned())
            }
            RecordKind::HardState => {
                let state =
                    record::decode_hard_state(record).ok_or("a hard state record has the wrong length")?;
                self.check_hard_state(state)?;
                self.hard_state = state;
                Ok(LogChange::None)
            }
            RecordKind::Entry(kind) => {
                self.check_entry(record.id())?;
                self.put(record.id());
                Ok(LogChange::Entry(record.id(), kind))
            }
            RecordKind::Reset => {
                self.check_reset(record.id())?;
                self.reset(record.id());
                Ok(LogChange::Reset(record.id()))
            }
            RecordKind::SyncMarker => {
                let committed =
                    record::decode_committed(record).ok_or("a sync marker has the wrong length")?;
                self.take_committed(committed)?;
                Ok(LogChange::None)
            }
            RecordKind::SegmentEnd => Ok(LogChange::None),
        }
    }

    /// Applies a segment's start record, or returns why it is inconsistent with the log so far.
    pub(super) fn begin(&mut self, start: &SegmentStart, id: EntryId) -> Result<(), String> {
        if start.hard_state != self.hard_state {
            return Err(format!(
                "the segment begins with hard state {}, but the previous segment ended with {}",
                start.hard_state, self.hard_state
            ));
        }
        if Some(id.index) != self.last_index.checked_add(1) || id.term != self.last().term {
            return Err(format!(
                "the segment begins at {id}, but the log ended at {} in the previous segment",
                self.last()
            ));
        }
        self.take_committed(start.committed)
    }

    /// The state at the beginning of the oldest segment that is left, as its first record describes it.
    pub(super) fn at(start: &SegmentStart, id: EntryId) -> Result<Self, String> {
        let last_index = id.index.prev().ok_or("the segment begins at index 0")?;
        if start.prev_segment == 0 && last_index != LogIndex::ZERO {
            return Err(format!("the log's first segment begins at {id}, not at index 1"));
        }
        let mut state = Self { last_index, ..Self::default() };
        state.start = Start { index: last_index, term: Some(id.term), reaches_back: start.prev_segment != 0 };
        plausible(id)?;
        state.check_hard_state(start.hard_state)?;
        state.hard_state = start.hard_state;
        state.take_committed(start.committed)?;
        Ok(state)
    }

    /// Applies the commit index stored in a record. Fails if it is past the last entry.
    fn take_committed(&mut self, committed: LogIndex) -> Result<(), String> {
        if committed > self.last_index {
            return Err(format!("the commit index {committed} is past the log's end at {}", self.last_index));
        }
        self.committed = self.committed.max(committed);
        Ok(())
    }
}

/// Rejects terms and indexes ≥ [`MAX_COUNTER`], so that increments cannot overflow.
pub(super) fn plausible(id: EntryId) -> Result<(), String> {
    let reached = id.term.get() < MAX_COUNTER && id.index.get() < MAX_COUNTER;
    reached
        .then_some(())
        .ok_or_else(|| format!("term {} or index {} is implausibly large", id.term, id.index))
}
