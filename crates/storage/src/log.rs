//! The log: one stream of records in segments that are written through a mapping.
//!
//! Durable data is never overwritten. Appending copies records after the last one. Replacing entries appends too: a
//! new entry drops the old ones from its index on. A flush makes everything durable that was appended before it. A
//! full segment ends with a record that says so and is flushed before the first byte of the next segment is written.
//! The next segment was prepared long before.
//!
//! The log is synchronous and does nothing by itself: [`super::LogThread`] drives it in a node; a simulator
//! drives it step by step.
//!
//! # Credit
//! An accepted write must always fit. [`Log::credit`] returns how many bytes of records may still be submitted.
//! A reserve is kept back for terms, votes and a new leader's first entry, which do not count against the
//! credit. An entry that is larger than all of the credit waits for a larger segment ([`Log::want_credit`]).
//!
//! # Compaction
//! [`Log::compact`] drops the entries that a snapshot covers. A separate job ([`Log::take_removal`]) removes the
//! segments that are left without entries, oldest first.
//!
//! Caveats: on a disk that stays full, terms and votes eventually use up the reserve (48 bytes each); then the log
//! fails with [`LogError::NoSpace`].

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use super::error::LogError;
use super::reader::{Index, LogReader, Slot};
use super::record::{
    self, HEADER_BYTES, MARKER_PAYLOAD_BYTES, Record, RecordKind, START_PAYLOAD_BYTES, SegmentStart,
    record_size_bytes,
};
use super::recovery::SealedSegment;
use super::segment::{
    FIRST_RECORD, MAX_SEGMENT_BYTES, PreparedSegment, SegmentHeader, SegmentSize, segment_path,
};
use super::state::{State, plausible};
use super::summary::{Position, SummaryFile, summary_path};
use lograft_os::threads::{RwLock, RwLockWriteGuard};
use lograft_os::{Os, Segment};
use lograft_types::{Entry, EntryId, HardState, Identity, LogIndex, LogWrite, Term, WriteSeq, mark};

mod compact;
mod open;
mod prepare;
#[cfg(any(test, fuzzing))]
mod testing;

pub use compact::Removal;
pub use open::{FreshLog, RecoveredLog};

use compact::Removable;

/// The size of a segment-end record.
const SEGMENT_END_BYTES: u64 = HEADER_BYTES as u64;
/// The overhead of a segment: its header's page, its start record and its end record.
const SEGMENT_FRAME_BYTES: u64 = FIRST_RECORD + record_size_bytes(START_PAYLOAD_BYTES) + SEGMENT_END_BYTES;
const MARK_BYTES: u64 = record_size_bytes(MARKER_PAYLOAD_BYTES);
const HARD_STATE_BYTES: u64 = record_size_bytes(8);
const RESET_BYTES: u64 = record_size_bytes(0);

/// Segment sizes and the reserve of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogOptions {
    /// The size of the first segment. Later ones follow the length of the log and the size of its flushes.
    pub min_segment_bytes: u64,
    /// The size at which segments stop growing; at most 1 GiB. Only an entry that needs a larger segment gets one.
    pub max_segment_bytes: u64,
    /// Bytes kept back for terms, votes and a new leader's first entry.
    pub reserve_bytes: u64,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { min_segment_bytes: 1 << 20, max_segment_bytes: 64 << 20, reserve_bytes: 64 << 10 }
    }
}

/// How much more data the log is guaranteed to accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credit {
    /// How many more bytes of records (see [`record_size_bytes`]) certainly fit. Terms, votes and entries
    /// without a command come out of the reserve and do not count.
    pub credit_bytes: u64,
    /// The disk had no space for the next segment: once this credit is used up, there is no more.
    pub disk_full: bool,
    /// How often the disk had no space for a segment as large as [`Log::want_credit`] asked for.
    pub denials: u64,
}

/// The log of one node.
///
/// # Invariants
/// - `active.durable ≤ active.tail`, and everything in older segments is durable.
/// - Segment ids are consecutive: first the sealed ones, then the active one, then the prepared ones.
#[derive(Debug)]
pub struct Log<O: Os> {
    os: O,
    dir: PathBuf,
    identity: Identity,
    options: LogOptions,
    state: State,
    index: Arc<RwLock<Index<O::File>>>,
    active: ActiveSegment<O>,
    prepared: Vec<PreparedSegment<O>>,
    /// `None` only while the log is being opened.
    summary: Option<SummaryFile<O>>,
    /// The size class of the segment preparation in progress, if any.
    preparing: Option<SegmentSize>,
    /// The mean size of a flush in the last finished segment; 0 if none was finished since the log was opened.
    flush_bytes: u64,
    /// The credit that an entry waits for; 0 if none does.
    wanted_bytes: u64,
    denials: u64,
    disk_full: bool,
    /// The last logged reason why the next segment could not be prepared; `None` after a success.
    unprepared: Option<String>,
    written: WriteSeq,
    /// The segments before the active one, oldest first.
    sealed: VecDeque<SealedSegment>,
    /// Fully compacted segments that await removal.
    removable: VecDeque<Removable<O::File>>,
    /// The bytes of the segments that a job is removing.
    removing_bytes: u64,
    poisoned: Option<String>,
    /// Holds a record while it is encoded.
    scratch: Vec<u8>,
}

/// The segment being written.
#[derive(Debug)]
struct ActiveSegment<O: Os> {
    header: SegmentHeader,
    segment: O::Segment,
    /// The offset of the next record.
    tail: u64,
    /// The offset up to which the segment is durable.
    durable: u64,
    /// How often the segment was flushed, and the offset from which that counts.
    flushes: u64,
    opened_at: u64,
    last_crc: u32,
    last_kind: RecordKind,
    /// The commit index that the segment already records.
    recorded_committed: LogIndex,
    /// See [`Log::seal`].
    is_sealed: bool,
    /// See [`Log::segment_first_index`].
    first_index: LogIndex,
}

impl<O: Os> ActiveSegment<O> {
    /// Activates a prepared segment that has no records yet.
    fn fresh(header: SegmentHeader, segment: O::Segment) -> Self {
        Self {
            header,
            segment,
            tail: FIRST_RECORD,
            durable: FIRST_RECORD,
            flushes: 0,
            opened_at: FIRST_RECORD,
            last_crc: 0,
            last_kind: RecordKind::SegmentStart,
            recorded_committed: LogIndex::ZERO,
            is_sealed: false,
            first_index: LogIndex::ZERO,
        }
    }

    /// The bytes left for records, not counting the record that ends the segment.
    fn free_bytes(&self) -> u64 {
        self.header.size_bytes.saturating_sub(self.tail).saturating_sub(SEGMENT_END_BYTES)
    }
}

/// The bytes for records in an unused segment.
fn capacity(segment_bytes: u64) -> u64 {
    segment_bytes.saturating_sub(SEGMENT_FRAME_BYTES)
}

impl<O: Os> Log<O> {
    /// Copies a write into the log: its term and vote, then its entries. It is durable after the next
    /// [`Self::flush`].
    ///
    /// # Errors
    /// [`LogError::OutOfOrder`] and [`LogError::NoSpace`] mean that nothing was written. Other errors close the log.
    pub fn append_write(&mut self, write: &LogWrite) -> Result<(), LogError> {
        self.check_open()?;
        if write.seq <= self.written {
            let reason = format!(
                "write sequence number {} is not greater than the previous one, {}",
                write.seq, self.written
            );
            return Err(LogError::OutOfOrder(reason));
        }
        self.roll_if_sealed()?;
        if let Some(hard_state) = write.hard_state {
            self.state.check_hard_state(hard_state).map_err(LogError::OutOfOrder)?;
        }
        match write.reset {
            Some(log_start) => self.check_after_reset(log_start, &write.entries)?,
            None => self.check_entries(&write.entries)?,
        }
        let hard_state_bytes = write.hard_state.map(|_| HARD_STATE_BYTES);
        let reset_bytes = write.reset.map(|_| RESET_BYTES);
        let first = hard_state_bytes.into_iter().chain(reset_bytes);
        self.ensure_space(first.chain(write.entries.iter().map(entry_bytes)))?;
        if let Some(hard_state) = write.hard_state {
            self.put_hard_state(hard_state)?;
        }
        if let Some(log_start) = write.reset {
            self.put_reset(log_start)?;
        }
        self.put_entries(&write.entries)?;
        self.state.commit(write.committed);
        assert!(self.state.committed <= self.state.last().index, "the log must keep every committed entry");
        self.written = write.seq;
        Ok(())
    }

    /// Raises the commit index, but not past the last appended entry. The next sync marker or segment start records it,
    /// so that a restarted node can apply those entries without waiting for a leader.
    pub fn commit(&mut self, committed: LogIndex) {
        self.state.commit(committed);
    }

    /// Ends the active segment as soon as another can replace it, so that compaction can remove it.
    pub fn seal(&mut self) {
        self.active.is_sealed = true;
    }

    /// The active segment holds no entry before this index, not even a compacted or replaced one. From the recovery
    /// until the next segment begins, the same holds for all older segments.
    pub fn segment_first_index(&self) -> LogIndex {
        self.active.first_index
    }

    fn roll_if_sealed(&mut self) -> Result<(), LogError> {
        self.check_open()?;
        if self.active.is_sealed && self.can_leave_active() { self.roll() } else { Ok(()) }
    }

    /// Whether a prepared segment can take over the credit that was given for the rest of the active one.
    fn can_leave_active(&self) -> bool {
        self.prepared.iter().any(|next| capacity(next.header.size_bytes) >= self.active.free_bytes())
    }

    /// Whether a sync marker would record anything new.
    pub fn is_unproved(&self) -> bool {
        self.active.last_kind != RecordKind::SyncMarker
            || self.active.recorded_committed < self.state.committed
    }

    /// Makes all appended records durable. Returns the sequence number of the last write.
    ///
    /// # Errors
    /// Fails on an I/O error, which closes the log because the state on disk is unknown.
    pub fn flush(&mut self) -> Result<WriteSeq, LogError> {
        self.roll_if_sealed()?;
        self.flush_segment()?;
        assert_eq!(self.active.durable, self.active.tail, "only flushed writes may be reported as durable");
        let end = self.durable_end();
        self.locked().flushed.records = end;
        let recorded = self.summary.as_mut().map_or(Ok(()), |summary| summary.record(&self.state, end));
        recorded.map_err(|source| self.poison("flush", summary_path(&self.dir), source))?;
        self.locked().flushed.summarized = end;
        Ok(self.written)
    }

    fn durable_end(&self) -> Position {
        Position { segment: self.active.header.id, offset: self.active.durable }
    }

    fn flush_segment(&mut self) -> Result<(), LogError> {
        if self.active.durable < self.active.tail {
            let flushed = self.active.segment.flush();
            self.poison_on("flush", flushed)?;
            self.active.flushes += 1;
            self.active.durable = self.active.tail;
        }
        Ok(())
    }

    /// Flushes, then writes and flushes a sync marker, which proves that everything before it was durable. Writes no
    /// marker if it would record nothing new, or if only the reserve is left. Also flushes the summary.
    ///
    /// # Errors
    /// Fails on an I/O error, like [`Self::flush`].
    pub fn write_sync_marker(&mut self) -> Result<(), LogError> {
        self.flush_with_marker()?;
        self.flush()?;
        let flushed = self.summary.as_mut().map_or(Ok(()), SummaryFile::flush);
        flushed.map_err(|source| self.poison("flush", summary_path(&self.dir), source))
    }

    /// Flushes, then appends a sync marker like [`Self::write_sync_marker`], but leaves the marker to the next flush. A
    /// busy log thus records its commit index without an extra flush.
    ///
    /// # Errors
    /// Fails on an I/O error, like [`Self::flush`].
    pub fn flush_with_marker(&mut self) -> Result<WriteSeq, LogError> {
        let written = self.flush()?;
        let spare = self.options.reserve_bytes / 2 + MARK_BYTES;
        let is_scarce = self.prepared.is_empty() && self.active.free_bytes() < spare;
        if self.is_unproved() && !is_scarce {
            self.ensure_space([MARK_BYTES].into_iter())?;
            let last = self.state.last();
            let committed = self.state.committed;
            self.put(RecordKind::SyncMarker, last.index, last.term, &record::encode_committed(committed))?;
            self.active.recorded_committed = committed;
        }
        Ok(written)
    }

    /// Returns how much more data is guaranteed to fit into the log.
    pub fn credit(&self) -> Credit {
        // Only the segment with the most space counts: all of the credit fits into it, however the earlier ones are
        // used.
        let prepared = self.prepared.iter().map(|next| capacity(next.header.size_bytes));
        let record_bytes = prepared.fold(self.active.free_bytes(), u64::max);
        Credit {
            credit_bytes: record_bytes.saturating_sub(self.options.reserve_bytes),
            disk_full: self.disk_full,
            denials: self.denials,
        }
    }

    /// Asks for credit for an entry of this many bytes. If that is more than all of the credit, the next segment to
    /// be prepared is sized for two such entries. If the disk has no space for it, [`Credit::denials`] rises and the
    /// request is dropped.
    pub fn want_credit(&mut self, bytes: u64) {
        if bytes > self.credit().credit_bytes {
            self.wanted_bytes = self.wanted_bytes.max(bytes);
        }
    }

    /// Reads the metrics clock: see [`Os::clock`].
    pub(super) fn clock(&self) -> Duration {
        self.os.clock()
    }

    /// The bytes of all segment files.
    pub fn size_bytes(&self) -> u64 {
        let sealed: u64 = self.sealed.iter().map(|sealed| sealed.size_bytes).sum();
        let prepared: u64 = self.prepared.iter().map(|next| next.header.size_bytes).sum();
        let removable: u64 = self.removable.iter().map(|removable| removable.size_bytes).sum();
        sealed + self.active.header.size_bytes + prepared + removable + self.removing_bytes
    }

    /// The size of the newest segment, or of the active one if that is larger: a seal needs another of that size.
    pub fn segment_bytes(&self) -> u64 {
        self.last_segment().size_bytes.max(self.active.header.size_bytes)
    }

    /// The last write that was appended.
    pub fn written(&self) -> WriteSeq {
        self.written
    }

    /// The last entry, or the log start.
    pub fn last(&self) -> EntryId {
        self.state.last()
    }

    /// A reader of the entries, for other threads.
    pub fn reader(&self) -> LogReader<O> {
        LogReader::new(self.dir.clone(), Arc::clone(&self.index))
    }

    fn check_open(&self) -> Result<(), LogError> {
        self.poisoned.clone().map_or(Ok(()), |reason| Err(LogError::Poisoned(reason)))
    }

    fn check_entries(&self, entries: &[Entry]) -> Result<(), LogError> {
        let Some(first) = entries.first() else { return Ok(()) };
        self.state.check_entry(first.id).map_err(LogError::OutOfOrder)?;
        check_sequence(entries)
    }

    fn check_after_reset(&self, log_start: EntryId, entries: &[Entry]) -> Result<(), LogError> {
        self.state.check_reset(log_start).map_err(LogError::OutOfOrder)?;
        let Some(first) = entries.first() else { return Ok(()) };
        if Some(first.id.index) != log_start.index.checked_add(1) || first.id.term < log_start.term {
            return Err(LogError::OutOfOrder(format!(
                "entry {} cannot follow {log_start}, the entry to which the log is being reset",
                first.id
            )));
        }
        plausible(first.id).map_err(LogError::OutOfOrder)?;
        check_sequence(entries)
    }

    /// Checks that records of these sizes fit. Prepares segments synchronously if needed, unless a job is outstanding.
    fn ensure_space(&mut self, sizes: impl Iterator<Item = u64> + Clone) -> Result<(), LogError> {
        let no_space = LogError::NoSpace { bytes: sizes.clone().fold(0, u64::saturating_add) };
        let largest = sizes.clone().max().unwrap_or(0);
        while !self.fits(sizes.clone()) {
            if self.preparing.is_some() || largest > capacity(MAX_SEGMENT_BYTES) {
                return Err(no_space);
            }
            let usual_bytes = capacity(self.usual_segment_bytes());
            match self.preparation(if largest > usual_bytes { largest } else { 0 }).run() {
                Ok(segment) => self.prepared(segment),
                Err(error) => {
                    self.preparation_failed(&error, false);
                    return Err(no_space);
                }
            }
        }
        Ok(())
    }

    fn fits(&self, sizes: impl Iterator<Item = u64>) -> bool {
        let mut free = self.active.free_bytes();
        let mut prepared = self.prepared.iter();
        for size in sizes {
            while size > free {
                let Some(next) = prepared.next() else { return false };
                free = capacity(next.header.size_bytes);
            }
            free -= size;
        }
        true
    }

    fn put_hard_state(&mut self, hard_state: HardState) -> Result<(), LogError> {
        let vote = record::encode_vote(hard_state.vote);
        self.put(RecordKind::HardState, LogIndex::ZERO, hard_state.term, &vote)?;
        self.state.hard_state = hard_state;
        Ok(())
    }

    /// Drops all entries.
    fn put_reset(&mut self, log_start: EntryId) -> Result<(), LogError> {
        self.put(RecordKind::Reset, log_start.index, log_start.term, &[])?;
        self.state.reset(log_start);
        self.locked().reset(log_start.index);
        Ok(())
    }

    fn put_entries(&mut self, entries: &[Entry]) -> Result<(), LogError> {
        self.active.segment.prefault(self.active.tail, entries.iter().map(entry_bytes).sum());
        for entry in entries {
            let kind = RecordKind::Entry(entry.kind);
            let (segment, offset) = self.put(kind, entry.id.index, entry.id.term, &entry.payload)?;
            let slot =
                Slot::new(segment, offset, entry.payload.len()).expect("a segment must not exceed 1 GiB");
            self.active.first_index = self.active.first_index.min(entry.id.index);
            self.state.put(entry.id);
            self.locked().put(entry.id.index, slot);
        }
        Ok(())
    }

    /// Writes a record after the last one, in the next segment if necessary. Returns its segment and offset.
    fn put(
        &mut self,
        kind: RecordKind,
        index: LogIndex,
        term: Term,
        payload: &[u8],
    ) -> Result<(u32, u64), LogError> {
        while record_size_bytes(payload.len()) > self.active.free_bytes() {
            self.roll()?;
        }
        self.put_here(kind, index, term, payload)
    }

    /// Writes a record into the active segment, where it must fit.
    fn put_here(
        &mut self,
        kind: RecordKind,
        index: LogIndex,
        term: Term,
        payload: &[u8],
    ) -> Result<(u32, u64), LogError> {
        let active = &mut self.active;
        let prev_crc = active.last_crc;
        let durable = active.durable;
        let record = Record { kind, prev_crc, index, term, durable, payload };
        let crc = record.encode(active.header.seed, &mut self.scratch);
        let offset = active.tail;
        let copied = active.segment.write(offset, &self.scratch);
        self.poison_on("write", copied)?;
        let active = &mut self.active;
        active.tail += self.scratch.len() as u64;
        active.last_crc = crc;
        active.last_kind = kind;
        // Do not keep the memory of a large record forever.
        self.scratch.shrink_to(1 << 20);
        Ok((segment_number(active.header.id), offset))
    }

    /// Ends the active segment, flushes it, and starts the next one.
    fn roll(&mut self) -> Result<(), LogError> {
        if self.prepared.is_empty() {
            return Err(LogError::NoSpace { bytes: 0 });
        }
        if self.active.last_kind != RecordKind::SegmentEnd {
            let next = LogIndex::new(self.active.header.id + 1);
            self.put_here(RecordKind::SegmentEnd, next, Term::ZERO, &[])?;
        }
        self.flush_segment()?;
        mark!(SegmentRolled);
        let PreparedSegment { header, segment, file } = self.prepared.remove(0);
        let before = std::mem::replace(&mut self.active, ActiveSegment::fresh(header, segment));
        self.flush_bytes = (before.tail - before.opened_at) / before.flushes.max(1);
        let id = segment_number(before.header.id);
        self.sealed.push_back(SealedSegment { id, size_bytes: before.header.size_bytes });
        self.start_segment(file, before.header.id, before.last_crc)
    }

    /// Writes the first record of the active segment. From now on readers use `file` for that segment.
    fn start_segment(
        &mut self,
        file: O::File,
        prev_segment: u64,
        prev_segment_crc: u32,
    ) -> Result<(), LogError> {
        let SegmentHeader { id, seed, .. } = self.active.header;
        self.locked().add_segment(segment_number(id), seed, Arc::new(file));
        let committed = self.state.committed;
        let hard_state = self.state.hard_state;
        let start = SegmentStart { prev_segment, prev_segment_crc, committed, hard_state };
        let last = self.state.last();
        self.put_here(RecordKind::SegmentStart, last.index.next(), last.term, &start.encode())?;
        self.active.first_index = last.index.next();
        self.active.recorded_committed = committed;
        Ok(())
    }

    fn locked(&self) -> RwLockWriteGuard<'_, Index<O::File>> {
        locked(&self.index)
    }

    /// Closes the log if `outcome` is an I/O error.
    fn poison_on(&mut self, action: &'static str, outcome: io::Result<()>) -> Result<(), LogError> {
        outcome.map_err(|source| self.poison(action, segment_path(&self.dir, self.active.header.id), source))
    }

    fn poison(&mut self, action: &'static str, path: PathBuf, source: io::Error) -> LogError {
        let error = LogError::Io { action, path, source };
        self.poisoned = Some(error.to_string());
        error
    }
}

fn locked<F>(index: &RwLock<Index<F>>) -> RwLockWriteGuard<'_, Index<F>> {
    index.write().unwrap_or_else(PoisonError::into_inner)
}

fn entry_bytes(entry: &Entry) -> u64 {
    record_size_bytes(entry.payload.len())
}

fn segment_number(id: u64) -> u32 {
    u32::try_from(id).expect("a log should have fewer than 2^32 segments")
}

fn check_sequence(entries: &[Entry]) -> Result<(), LogError> {
    for pair in entries.windows(2) {
        let before = pair[0].id;
        let after = pair[1].id;
        if Some(after.index) != before.index.checked_add(1) || after.term < before.term {
            return Err(LogError::OutOfOrder(format!("entry {after} cannot follow entry {before}")));
        }
        plausible(after).map_err(LogError::OutOfOrder)?;
    }
    Ok(())
}

impl LogOptions {
    /// Validates the segment sizes and the reserve.
    fn check(&self) -> Result<(), LogError> {
        let Self { min_segment_bytes: min, max_segment_bytes: max, reserve_bytes: reserve } = *self;
        let page = FIRST_RECORD;
        let reason = if min > max || max > MAX_SEGMENT_BYTES {
            "the minimum segment size must not exceed the maximum, which is limited to 1 GiB"
        } else if !min.is_multiple_of(page) || !max.is_multiple_of(page) {
            "segment sizes must be multiples of 4096 bytes"
        } else if capacity(min) <= reserve {
            "the reserve leaves no space for entries in a segment of the minimum size"
        } else {
            return Ok(());
        };
        Err(LogError::Options { min, max, reserve, reason })
    }
}

#[cfg(test)]
mod tests;
