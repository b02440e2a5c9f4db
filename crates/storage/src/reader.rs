//! Reading entries while the log thread writes them.
//!
//! Readers have file handles of their own and never touch the mapping; the page cache shows them at once what
//! was copied there. They share one table with the log, index → position, under a lock that is held only
//! briefly. The table also holds the open file of each segment: a read must not fail because the process has
//! no file descriptor left.
//!
//! No file position is written twice, so a reader that races with a replacement reads an intact old entry. Before
//! returning an entry, the reader checks that the log still contains it. A reader can finish reading a segment that is
//! removed concurrently, because it holds the open file.
//!
//! Caveats: entries that are appended but not yet durable are readable. A caller that must not acknowledge them has to
//! track which write is durable. Each segment of the log uses a file descriptor.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};

use bytes::Bytes;

use super::error::ReadError;
use super::record::{Record, RecordKind, RecordRead, record_size_bytes};
use super::segment::segment_path;
use super::summary::Position;
use lograft_os::threads::{RwLock, RwLockReadGuard};
use lograft_os::{Os, ReadFile};
use lograft_types::{Entry, LogIndex};

/// Where an entry is stored. Small, because a log may have millions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot {
    segment: u32,
    offset: u32,
    payload_len: u32,
}

/// Where the entries from `log_start` + 1 on are stored.
#[derive(Debug)]
pub(super) struct Index<F> {
    log_start: LogIndex,
    slots: VecDeque<Slot>,
    /// The segments, from `first_segment` on.
    segments: VecDeque<OpenSegment<F>>,
    first_segment: u32,
    pub(super) flushed: Flushed,
}

/// How far the log is flushed. The two positions differ while the summary is being written.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Flushed {
    pub(super) records: Position,
    pub(super) summarized: Position,
}

/// A segment's open file and CRC seed.
#[derive(Debug)]
struct OpenSegment<F> {
    seed: u32,
    file: Arc<F>,
}

impl<F> Default for Index<F> {
    fn default() -> Self {
        Self {
            log_start: LogIndex::ZERO,
            slots: VecDeque::new(),
            segments: VecDeque::new(),
            first_segment: 1,
            flushed: Flushed::default(),
        }
    }
}

impl Slot {
    /// Returns `None` if the offset or the length exceeds 32 bits, which no segment allows.
    pub(super) fn new(segment: u32, offset: u64, payload_len: usize) -> Option<Self> {
        Some(Self {
            segment,
            offset: u32::try_from(offset).ok()?,
            payload_len: u32::try_from(payload_len).ok()?,
        })
    }

    fn size_bytes(&self) -> u64 {
        record_size_bytes(self.payload_len as usize)
    }

    fn end(&self) -> u64 {
        u64::from(self.offset) + self.size_bytes()
    }
}

impl<F> Index<F> {
    /// The number of indexed entries.
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// The log index before the first indexed entry.
    pub(super) fn log_start(&self) -> LogIndex {
        self.log_start
    }

    pub(super) fn reset(&mut self, log_start: LogIndex) {
        self.log_start = log_start;
        self.slots.clear();
    }

    /// Drops the entries up to and including `through`.
    pub(super) fn compact(&mut self, through: LogIndex) {
        let dropped = through.distance_from(self.log_start).expect("the log start must not decrease");
        let dropped = usize::try_from(dropped).unwrap_or(usize::MAX).min(self.slots.len());
        self.slots.drain(..dropped);
        self.log_start = through;
        // Compaction is rare, and the table of a log that was long once should not stay large.
        self.slots.shrink_to_fit();
    }

    /// The oldest segment with an entry; `None` without entries.
    pub(super) fn oldest_segment(&self) -> Option<u32> {
        // Later entries are never in earlier segments: each one was written after those before it.
        self.slots.front().map(|slot| slot.segment)
    }

    /// Puts an entry at an index after the log start and at most one past the end. Drops the entries after
    /// it.
    pub(super) fn put(&mut self, index: LogIndex, slot: Slot) {
        let position = self.position(index).expect("the entry's index must be after the log start");
        assert!(position <= self.slots.len(), "entries must be consecutive");
        self.slots.truncate(position);
        self.slots.push_back(slot);
    }

    pub(super) fn has_no_segments(&self) -> bool {
        self.segments.is_empty()
    }

    /// Segments are added in the order of their ids.
    pub(super) fn add_segment(&mut self, id: u32, seed: u32, file: Arc<F>)
    where
        F: ReadFile,
    {
        // A read near the end of the log must not leave large folios where the next records go.
        file.disable_read_ahead();
        if self.segments.is_empty() {
            self.first_segment = id;
        }
        assert_eq!(
            self.segments.len() as u64,
            u64::from(id - self.first_segment),
            "segments must be consecutive"
        );
        self.segments.push_back(OpenSegment { seed, file });
    }

    /// Removes the oldest segment, which must have no entries. Readers that hold its file can continue reading it.
    pub(super) fn remove_oldest_segment(&mut self) -> Option<Arc<F>> {
        let removed = self.segments.pop_front()?;
        self.first_segment += 1;
        Some(removed.file)
    }

    /// Starts a contiguous read at the entry `first`.
    fn span(&self, first: LogIndex, slot: Slot) -> Span<F> {
        let OpenSegment { seed, file } = &self.segments[(slot.segment - self.first_segment) as usize];
        Span { first, slots: vec![slot], seed: *seed, file: Arc::clone(file) }
    }

    fn position(&self, index: LogIndex) -> Option<usize> {
        usize::try_from(index.distance_from(self.log_start)?.checked_sub(1)?).ok()
    }

    fn slot(&self, index: LogIndex) -> Result<Slot, ReadError> {
        let position = self.position(index).ok_or(ReadError::Gone { index, log_start: self.log_start })?;
        let last = self.log_start.plus(self.slots.len() as u64);
        self.slots.get(position).copied().ok_or(ReadError::PastEnd { index, last })
    }
}

/// Entries at consecutive indexes and positions of one segment.
struct Span<F> {
    first: LogIndex,
    slots: Vec<Slot>,
    seed: u32,
    file: Arc<F>,
}

/// Reads log entries from any thread. Clones read the same log.
#[derive(Debug)]
pub struct LogReader<O: Os> {
    dir: PathBuf,
    index: Arc<RwLock<Index<O::File>>>,
}

impl<O: Os> Clone for LogReader<O> {
    fn clone(&self) -> Self {
        Self { dir: self.dir.clone(), index: Arc::clone(&self.index) }
    }
}

impl<O: Os> LogReader<O> {
    pub(super) fn new(dir: PathBuf, index: Arc<RwLock<Index<O::File>>>) -> Self {
        Self { dir, index }
    }

    /// Reads the entries from `first` to `last`, up to `max_bytes` of payload, but at least one entry.
    ///
    /// # Errors
    /// Fails with [`ReadError`] if an entry is compacted, past the end, concurrently replaced or corrupt, or on an I/O
    /// error. `last` may be past the end of the log.
    pub fn read(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, ReadError> {
        let mut entries = Vec::new();
        for span in self.spans(first, last, max_bytes)? {
            self.read_span(&span, &mut entries)?;
            self.check_unchanged(&span)?;
        }
        Ok(entries)
    }

    /// The approximate number of bytes that [`Self::scrub`] reads.
    pub fn used_bytes(&self) -> u64 {
        let index = self.locked();
        let sealed: Vec<_> =
            index.segments.iter().rev().skip(1).map(|sealed| Arc::clone(&sealed.file)).collect();
        let active_bytes = index.flushed.records.offset;
        drop(index);
        sealed.iter().filter_map(|file| file.size_bytes().ok()).sum::<u64>() + active_bytes
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn first_segment(&self) -> u64 {
        self.locked().first_segment.into()
    }

    pub(super) fn flushed(&self) -> Flushed {
        self.locked().flushed
    }

    fn locked(&self) -> RwLockReadGuard<'_, Index<O::File>> {
        // A poisoned lock does no harm: writers change one field at a time, so the index stays consistent.
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn spans(
        &self,
        first: LogIndex,
        last: LogIndex,
        max_bytes: usize,
    ) -> Result<Vec<Span<O::File>>, ReadError> {
        let index = self.locked();
        let mut spans: Vec<Span<O::File>> = Vec::new();
        let mut bytes = 0_usize;
        let mut next = first;
        while next == first || next <= last {
            let slot = match index.slot(next) {
                Ok(slot) => slot,
                Err(error) if next == first => return Err(error),
                Err(_) => break,
            };
            bytes = bytes.saturating_add(slot.payload_len as usize);
            if bytes > max_bytes && next != first {
                break;
            }
            match spans.last_mut().filter(|span| span.is_followed_by(slot)) {
                Some(span) => span.slots.push(slot),
                None => spans.push(index.span(next, slot)),
            }
            next = next.next();
        }
        Ok(spans)
    }

    fn read_span(&self, span: &Span<O::File>, entries: &mut Vec<Entry>) -> Result<(), ReadError> {
        let start = u64::from(span.slots[0].offset);
        let path = segment_path(&self.dir, u64::from(span.slots[0].segment));
        let io = |source| ReadError::Io { path: path.clone(), source };
        // The index has only appended entries, so this is bounded by the segment and by the request.
        let mut buffer =
            vec![0; usize::try_from(span.end() - start).expect("a segment should fit into memory")];
        span.file.read_at(start, &mut buffer).map_err(io)?;
        // A replay, or a follower that catches up, reads the next entries soon.
        span.file.prefetch(span.end(), span.end() - start);
        let bytes = Bytes::from(buffer);
        let mut at = 0;
        let mut index = span.first;
        for slot in &span.slots {
            let offset = u64::from(slot.offset);
            let corrupt = || ReadError::Corrupt { index, file: path.clone(), offset };
            let RecordRead::Record { record, .. } = Record::decode(&bytes[at..], offset, span.seed) else {
                return Err(corrupt());
            };
            let RecordKind::Entry(kind) = record.kind else { return Err(corrupt()) };
            if record.index != index || record.payload.len() != slot.payload_len as usize {
                return Err(corrupt());
            }
            entries.push(Entry { id: record.id(), kind, payload: bytes.slice_ref(record.payload) });
            at += usize::try_from(slot.size_bytes()).expect("a segment should fit into memory");
            index = index.next();
        }
        Ok(())
    }

    fn check_unchanged(&self, span: &Span<O::File>) -> Result<(), ReadError> {
        let index = self.locked();
        let mut at = span.first;
        for slot in &span.slots {
            if index.slot(at)? != *slot {
                return Err(ReadError::Replaced { index: at });
            }
            at = at.next();
        }
        Ok(())
    }
}

impl<F> Span<F> {
    fn end(&self) -> u64 {
        self.slots.last().map_or(0, Slot::end)
    }

    fn is_followed_by(&self, slot: Slot) -> bool {
        self.slots[0].segment == slot.segment && self.end() == u64::from(slot.offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{IDENTITY, SMALL, entries, open, write};
    use crate::{Log, RealOs};
    use lograft_mem_os::MemOs;
    use lograft_types::EntryId;

    #[test]
    fn an_entry_that_is_replaced_during_a_read_is_not_returned() {
        let os = MemOs::new();
        let (mut log, _) = open(&os);
        log.append_write(&write(1, None, entries(1..=9, 1))).unwrap();
        let reader = log.reader();
        let spans = reader.spans(LogIndex::new(4), LogIndex::new(6), usize::MAX).unwrap();
        assert_eq!(spans.len(), 1);
        let mut read = Vec::new();
        let check = |reader: &LogReader<MemOs>| reader.check_unchanged(&spans[0]);
        // Replacing entries after the span does not invalidate the read.
        log.append_write(&write(2, None, entries(7..=7, 2))).unwrap();
        check(&reader).unwrap();
        // The replaced entries are still intact on disk, but are no longer part of the log.
        log.append_write(&write(3, None, entries(5..=8, 3))).unwrap();
        reader.read_span(&spans[0], &mut read).unwrap();
        assert_eq!(read, entries(4..=6, 1));
        assert!(matches!(check(&reader), Err(ReadError::Replaced { index }) if index == LogIndex::new(5)));
        log.append_write(&write(4, None, entries(2..=2, 4))).unwrap();
        assert!(matches!(check(&reader), Err(ReadError::PastEnd { .. })));
    }

    #[test]
    fn a_read_in_progress_continues_when_its_segment_is_removed() {
        let temporary = tempfile::tempdir().unwrap();
        let (mut log, _) = Log::open(RealOs, temporary.path(), IDENTITY, SMALL, EntryId::ORIGIN).unwrap();
        log.append_write(&write(1, None, entries(1..=400, 1))).unwrap();
        log.flush().unwrap();
        let reader = log.reader();
        let spans = reader.spans(LogIndex::new(4), LogIndex::new(6), usize::MAX).unwrap();
        log.commit(LogIndex::new(400));
        log.compact(LogIndex::new(399));
        log.take_removal().unwrap().run().unwrap();
        assert!(!segment_path(temporary.path(), 1).exists());
        let mut read = Vec::new();
        reader.read_span(&spans[0], &mut read).unwrap();
        assert_eq!(read, entries(4..=6, 1));
        // The read succeeded, but its entries are not returned, because they were compacted meanwhile.
        assert!(matches!(reader.check_unchanged(&spans[0]), Err(ReadError::Gone { .. })));
        assert!(matches!(reader.read(LogIndex::new(4), LogIndex::new(6), 9), Err(ReadError::Gone { .. })));
    }
}
