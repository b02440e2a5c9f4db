//! Records what was written to a log and how much of it is guaranteed durable, and checks recovery against that record.
//!
//! A recovered log must hold everything durable, then a prefix of the records written since, and nothing else. A term
//! without its vote, an entry that was never written, or an overwritten entry is a violation.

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

    /// Returns an image with this term and vote, but no entries.
    pub(super) fn without_entries(&self) -> Self {
        Self { hard_state: self.hard_state, ..Self::default() }
    }

    /// Whether the log holds this entry, or starts right after it.
    pub(super) fn holds(&self, id: EntryId) -> bool {
        id == self.log_start || self.entry(id.index).is_some_and(|entry| entry.id == id)
    }

    /// Whether `found` is a valid recovery of this log. Compaction may have dropped its first entries. `found` may also
    /// start one entry earlier, because an older snapshot can supply the term that precedes the log's lowest entry.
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

    /// Returns this log as recovery leaves it given `snapshot`: recovery completes an interrupted snapshot install.
    fn fitted(mut self, snapshot: EntryId) -> Self {
        if snapshot == EntryId::ORIGIN || self.holds(snapshot) {
            return self;
        }
        if self.hard_state.term < snapshot.term {
            self.hard_state = HardState { term: snapshot.term, vote: None };
        }
        Self { hard_state: self.hard_state, log_start: snapshot, entries: Vec::new() }
    }

    /// Whether the log holds this entry or has compacted it into a snapshot.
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

/// The writes made to one log, and which of them are durable.
///
/// # Invariants
/// - `written` equals `durable` with all of `unflushed` applied.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    durable: Image,
    written: Image,
    unflushed: VecDeque<LogWrite>,
    /// The last entry covered by the newest durable snapshot.
    snapshot: EntryId,
    /// Newer snapshots whose rename may or may not be durable.
    unsure: Vec<EntryId>,
    /// The snapshot before the newest one, if the log still has all entries after it.
    older: Option<EntryId>,
    /// The highest commit index passed to the log.
    committed: LogIndex,
    /// `committed` as it was before the last write.
    committed_before: LogIndex,
}

impl Ledger {
    /// Returns the log state that is guaranteed to be durable.
    pub(super) fn durable(&self) -> &Image {
        &self.durable
    }

    /// Returns the log state with all writes applied, durable or not.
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

    /// Records that the snapshot up to this entry has been durably renamed into place.
    pub(super) fn covered(&mut self, snapshot: EntryId) {
        if snapshot != self.snapshot {
            self.older = (self.snapshot != EntryId::ORIGIN).then_some(self.snapshot);
        }
        self.snapshot = snapshot;
        self.committed = self.committed.max(snapshot.index);
    }

    /// Records that a snapshot may be renamed into place. Until [`Self::covered`], it may or may not survive a crash.
    pub(super) fn naming(&mut self, snapshot: EntryId) {
        self.unsure.push(snapshot);
    }

    /// Records a durable snapshot that was installed or restored, so no older snapshot can serve as a fallback.
    pub(super) fn installed(&mut self, snapshot: EntryId) {
        self.covered(snapshot);
        self.older = None;
    }

    /// Records that recovery found this snapshot to be the newest, and a log that starts after `log_start`.
    pub(super) fn record_recovery(&mut self, snapshot: EntryId, log_start: LogIndex) {
        if snapshot != self.snapshot {
            self.installed(snapshot);
        }
        self.older = self.older.filter(|older| older.index >= log_start);
        self.unsure.clear();
    }

    /// Whether recovery may legitimately find this snapshot to be the newest.
    pub(super) fn may_find(&self, snapshot: EntryId) -> bool {
        let is_newer = snapshot.index > self.snapshot.index;
        snapshot == self.snapshot || is_newer && self.unsure.contains(&snapshot)
    }

    /// Returns the snapshot before the newest one, if the log still has all entries after it.
    pub(super) fn older_snapshot(&self) -> Option<EntryId> {
        self.older
    }

    /// Records a commit index passed to the log.
    pub(super) fn commit(&mut self, committed: LogIndex) {
        self.committed = self.committed.max(committed);
    }

    /// Returns the last entry covered by the newest durable snapshot, or the origin if there is none.
    pub(super) fn snapshot(&self) -> EntryId {
        self.snapshot
    }

    /// Returns the highest commit index passed to the log.
    pub(super) fn committed(&self) -> LogIndex {
        self.committed
    }

    /// Withdraws the last write, which the log rejected without writing any of it.
    pub(super) fn withdraw(&mut self) {
        self.unflushed.pop_back();
        self.committed = self.committed_before;
        self.written = self.durable.clone();
        for written in &self.unflushed {
            self.written.take_write(written);
        }
    }

    /// Records that the log has reported all writes up to `persisted` as durable.
    pub(super) fn flushed(&mut self, persisted: WriteSeq) {
        while let Some(written) = self.unflushed.pop_front_if(|written| written.seq <= persisted) {
            self.durable.take_write(&written);
        }
    }

    /// Resets the ledger to the image that recovery returned.
    pub(super) fn recovered(&mut self, image: Image) {
        self.written = image.clone();
        self.durable = image;
        self.unflushed.clear();
    }

    /// Resets the commit index to the one that recovery returned.
    pub(super) fn recommitted(&mut self, committed: LogIndex) {
        self.committed = committed;
    }

    /// Whether `found` has everything that was written, durable or not.
    pub(super) fn is_all_kept_by(&self, found: &Image) -> bool {
        self.written.clone().fitted(self.snapshot).is_kept_by(found)
    }

    /// Returns the recovered log, or a violation if no crash during the recorded writes could have left it.
    pub(super) fn verify<O: Os>(&self, log: &Log<O>, recovered: &RecoveredLog) -> Result<Image, Violation> {
        self.verify_with_snapshot(self.snapshot, log, recovered)
    }

    /// Checks a recovered log like [`Self::verify`], given the snapshot that recovery found.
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
                "recovered {} as committed, but the highest commit index given was {}",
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
