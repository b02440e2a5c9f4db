//! Records what was written to a log and how much of it is certainly durable. Judges everything that recovery returns.
//!
//! A recovered log must hold everything durable, then a prefix of the records written since, and nothing else. A term
//! without its vote, an entry that nobody wrote, or a replaced entry is a violation.

use std::collections::VecDeque;

use lograft_storage::{Log, Os, RecoveredLog};
use lograft_types::{Entry, EntryId, EntryMeta, HardState, LogIndex, LogWrite, WriteSeq};

use super::Violation;

/// The contents of a log: the term, the vote, and the entries after the log start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Image {
    pub(super) hard_state: HardState,
    log_start: EntryId,
    entries: Vec<Entry>,
}

impl Image {
    /// The contents of an opened log.
    pub(super) fn from_log<O: Os>(log: &Log<O>, recovered: &RecoveredLog) -> Result<Self, Violation> {
        let &RecoveredLog { hard_state, log_start, .. } = recovered;
        let entries = match recovered.entries.last() {
            Some(last) => log.reader().read(log_start.index.next(), last.id.index, usize::MAX),
            None => Ok(Vec::new()),
        };
        let entries =
            entries.map_err(|error| Violation::new(format!("recovered, but unreadable: {error}")))?;
        let agrees = |(entry, meta): (&Entry, &EntryMeta)| {
            entry.id == meta.id && entry.payload.len() == meta.size_bytes as usize
        };
        if entries.len() != recovered.entries.len() || !entries.iter().zip(&recovered.entries).all(agrees) {
            return Err(Violation::new("the entries read are not those that recovery reported"));
        }
        Ok(Self { hard_state, log_start, entries })
    }

    pub(super) fn entry(&self, index: LogIndex) -> Option<&Entry> {
        let pos = index.distance_from(self.log_start.index)?.checked_sub(1)?;
        self.entries.get(usize::try_from(pos).ok()?)
    }

    /// The same term and vote, and no entries.
    pub(super) fn without_entries(&self) -> Self {
        Self { hard_state: self.hard_state, ..Self::default() }
    }

    /// Whether the log holds this entry, or starts right after it.
    pub(super) fn holds(&self, id: EntryId) -> bool {
        id == self.log_start || self.entry(id.index).is_some_and(|entry| entry.id == id)
    }

    /// Whether `found` is this log after a recovery. Compaction may have dropped its first entries. `found` may also
    /// begin one entry earlier: an older database file can know the term before its lowest entry, which is gone from
    /// the log.
    pub(super) fn is_kept_by(&self, found: &Self) -> bool {
        let start = std::cmp::max_by_key(self.log_start, found.log_start, |start| start.index);
        self.hard_state == found.hard_state
            && self.holds(start)
            && found.holds(start)
            && self.entries_after(start.index) == found.entries_after(start.index)
    }

    fn entries_after(&self, index: LogIndex) -> &[Entry] {
        let before =
            index.distance_from(self.log_start.index).and_then(|before| usize::try_from(before).ok());
        before.and_then(|before| self.entries.get(before..)).unwrap_or_default()
    }

    /// This log after a start that finds a database file up to `snapshot`. The start finishes an interrupted install.
    fn fitted(mut self, snapshot: EntryId) -> Self {
        if snapshot == EntryId::ORIGIN || self.holds(snapshot) {
            return self;
        }
        if self.hard_state.term < snapshot.term {
            self.hard_state = HardState { term: snapshot.term, vote: None };
        }
        Self { hard_state: self.hard_state, log_start: snapshot, entries: Vec::new() }
    }

    /// Whether the log holds this entry, or begins after it: then a database file covers it.
    pub(super) fn has(&self, id: EntryId) -> bool {
        id.index < self.log_start.index || self.holds(id)
    }

    /// The last entry, or the log start.
    pub(super) fn last(&self) -> EntryId {
        self.entries.last().map_or(self.log_start, |entry| entry.id)
    }

    pub(super) fn last_index(&self) -> LogIndex {
        self.last().index
    }

    pub(super) fn log_start(&self) -> EntryId {
        self.log_start
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    fn put(&mut self, entry: &Entry) {
        let pos = entry.id.index.distance_from(self.log_start.index).and_then(|pos| pos.checked_sub(1));
        let pos = pos.and_then(|pos| usize::try_from(pos).ok());
        self.entries.truncate(pos.expect("entries come after the log start"));
        self.entries.push(entry.clone());
    }

    /// Applies a write, record by record, until `enough` returns true. Returns whether it did.
    fn take(&mut self, write: &LogWrite, mut enough: impl FnMut(&Self) -> bool) -> bool {
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
            if enough(self) {
                return true;
            }
        }
        if let Some(log_start) = write.reset {
            self.log_start = log_start;
            self.entries.clear();
            if enough(self) {
                return true;
            }
        }
        for entry in &write.entries {
            self.put(entry);
            if enough(self) {
                return true;
            }
        }
        false
    }

    /// Applies a write.
    pub(super) fn take_write(&mut self, write: &LogWrite) {
        self.take(write, |_| false);
    }
}

/// What was written to one log.
///
/// # Invariants
/// - `written` is `durable` and all of `unflushed`.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    durable: Image,
    written: Image,
    unflushed: VecDeque<LogWrite>,
    /// A durable database file covers the entries up to this one.
    snapshot: EntryId,
    /// Newer database files that may or may not have their names.
    unsure: Vec<EntryId>,
    /// The database file before that one, if the log reaches back to it.
    older: Option<EntryId>,
    /// The highest commit index that the log was told.
    committed: LogIndex,
    /// `committed` as it was before the last write.
    committed_before: LogIndex,
}

impl Ledger {
    /// What is certainly durable.
    pub(super) fn durable(&self) -> &Image {
        &self.durable
    }

    /// What was written, durable or not.
    pub(super) fn written(&self) -> &Image {
        &self.written
    }

    /// Whether everything written is durable.
    pub(super) fn is_durable(&self) -> bool {
        self.unflushed.is_empty()
    }

    /// Records a write that the log is about to append. From now on a crash may leave part of it.
    pub(super) fn append(&mut self, write: &LogWrite) {
        self.written.take_write(write);
        self.committed_before = self.committed;
        self.committed = self.committed.max(write.committed);
        self.unflushed.push_back(write.clone());
    }

    /// A database file up to this entry has its name, durably.
    pub(super) fn covered(&mut self, snapshot: EntryId) {
        if snapshot != self.snapshot {
            self.older = (self.snapshot != EntryId::ORIGIN).then_some(self.snapshot);
        }
        self.snapshot = snapshot;
        self.committed = self.committed.max(snapshot.index);
    }

    /// From now on a database file may have its name. Until [`Self::covered`], it may or may not survive a crash.
    pub(super) fn naming(&mut self, snapshot: EntryId) {
        self.unsure.push(snapshot);
    }

    /// The same as [`Self::covered`], but the log need not reach back to any older file.
    pub(super) fn installed(&mut self, snapshot: EntryId) {
        self.covered(snapshot);
        self.older = None;
    }

    /// A start has found this database file to be the newest, and a log that begins after `log_start`.
    pub(super) fn record_recovery(&mut self, snapshot: EntryId, log_start: LogIndex) {
        if snapshot != self.snapshot {
            self.installed(snapshot);
        }
        self.older = self.older.filter(|older| older.index >= log_start);
        self.unsure.clear();
    }

    /// Whether a start may find this database file to be the newest.
    pub(super) fn may_find(&self, snapshot: EntryId) -> bool {
        let is_newer = snapshot.index > self.snapshot.index;
        snapshot == self.snapshot || is_newer && self.unsure.contains(&snapshot)
    }

    /// The database file before the newest one, if the log reaches back to it.
    pub(super) fn older_snapshot(&self) -> Option<EntryId> {
        self.older
    }

    /// The log is told that entries up to this one are committed.
    pub(super) fn commit(&mut self, committed: LogIndex) {
        self.committed = self.committed.max(committed);
    }

    /// The last entry that the database file covers; the origin without one.
    pub(super) fn snapshot(&self) -> EntryId {
        self.snapshot
    }

    /// The highest commit index that the log was told.
    pub(super) fn committed(&self) -> LogIndex {
        self.committed
    }

    /// The log refused the last write and has written none of it.
    pub(super) fn withdraw(&mut self) {
        self.unflushed.pop_back();
        self.committed = self.committed_before;
        self.written = self.durable.clone();
        for written in &self.unflushed {
            self.written.take_write(written);
        }
    }

    /// The log reports everything up to this write as durable.
    pub(super) fn flushed(&mut self, persisted: WriteSeq) {
        while let Some(written) = self.unflushed.pop_front_if(|written| written.seq <= persisted) {
            self.durable.take_write(&written);
        }
    }

    /// A recovery has returned this image, which is now all that the log holds.
    pub(super) fn recovered(&mut self, image: Image) {
        self.written = image.clone();
        self.durable = image;
        self.unflushed.clear();
    }

    /// A recovery has returned this commit index, which is now the highest that the log knows.
    pub(super) fn recommitted(&mut self, committed: LogIndex) {
        self.committed = committed;
    }

    /// Whether `found` has everything that was written, durable or not.
    pub(super) fn is_all_kept_by(&self, found: &Image) -> bool {
        self.written.clone().fitted(self.snapshot).is_kept_by(found)
    }

    /// Returns what a recovery found, or a violation if these writes cannot have left that.
    pub(super) fn verify<O: Os>(&self, log: &Log<O>, recovered: &RecoveredLog) -> Result<Image, Violation> {
        self.verify_with_snapshot(self.snapshot, log, recovered)
    }

    /// Like [`Self::verify`], for a start that found this database file.
    pub(super) fn verify_with_snapshot<O: Os>(
        &self,
        snapshot: EntryId,
        log: &Log<O>,
        recovered: &RecoveredLog,
    ) -> Result<Image, Violation> {
        let found = Image::from_log(log, recovered)?;
        let last = found.last_index();
        let reported = self.committed.max(snapshot.index).min(last);
        if !(found.log_start.index..=reported).contains(&recovered.committed) {
            return Err(Violation::new(format!(
                "recovered {} as committed; the log was told {}",
                recovered.committed, self.committed
            )));
        }
        let is_it = |image: &Image| image.clone().fitted(snapshot).is_kept_by(&found);
        if is_it(&self.durable) {
            return Ok(found);
        }
        let mut image = self.durable.clone();
        if self.unflushed.iter().any(|written| image.take(written, is_it)) {
            return Ok(found);
        }
        Err(Violation::new(format!(
            "recovered {}; durable: {}; unflushed: {:?}",
            found.brief(),
            self.durable.brief(),
            self.unflushed,
        )))
    }
}

impl Image {
    /// The term, the vote and the range of entries, without payloads.
    pub(super) fn brief(&self) -> String {
        let Self { hard_state, log_start, entries } = self;
        format!("{hard_state:?} and {} entries after {log_start} up to {}", entries.len(), self.last())
    }
}
