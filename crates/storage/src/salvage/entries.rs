//! The entries of a log with gaps, which may be far larger than the memory.
//!
//! Entries stay in mapped files, and only the start of each run of adjacent records is kept. The kernel may evict a
//! page and read it again, so every read verifies the checksum.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io, iter};

use bytes::Bytes;
use lograft_os::{Os, Output, ReadFile};
use lograft_types::{Entry, EntryId, EntryKind, LogIndex};

use super::records::RecordFile;
use crate::error::LogError;
use crate::record::{Record, RecordKind, RecordRead};
use crate::recovery::corrupt;
use crate::segment::FIRST_RECORD;

/// All records of a run begin within this distance, which bounds the search for one of them.
const MAX_RUN_BYTES: u64 = 256 << 10;

/// The memory of inserted entries from which on they are moved to a file.
const SPILL_BYTES: usize = 4 << 20;

/// If a crash leaves this file, opening the log removes it like a temporary segment.
const SPILL_FILE: &str = "fetched.log.tmp";

const MAX_INDEX: LogIndex = LogIndex::new(u64::MAX);

/// Entries by index.
///
/// # Invariants
/// - Runs are not empty, and do not overlap.
/// - Each configuration is a run of its own in memory, so that finding one cannot fail.
#[derive(Clone, Default)]
pub struct Entries {
    /// By the index of the first entry.
    runs: BTreeMap<LogIndex, Run>,
    /// The memory of the entries that were inserted since the last spill.
    inserted_bytes: usize,
}

/// Consecutive entries of one term.
#[derive(Clone)]
struct Run {
    last: EntryId,
    source: Source,
}

#[derive(Clone)]
enum Source {
    Memory(Entry),
    /// Adjacent records from this offset on. They may include earlier entries, and records of other kinds.
    File(Arc<RecordFile>, u64),
}

impl Entries {
    /// The last entry of the run that holds `index`; `None` if that entry is missing.
    pub fn end_of_run(&self, index: LogIndex) -> Option<EntryId> {
        let (_, run) = self.runs.range(..=index).next_back()?;
        (index <= run.last.index).then_some(run.last)
    }

    /// Whether the entry at `index` is present.
    pub fn contains(&self, index: LogIndex) -> bool {
        self.end_of_run(index).is_some()
    }

    /// The indexes that are present from `first` on, in order. The ranges may be adjacent.
    pub fn present_from(&self, first: LogIndex) -> impl Iterator<Item = RangeInclusive<LogIndex>> {
        self.runs_in(first..=MAX_INDEX).map(|(indexes, _)| indexes)
    }

    /// The configurations before `index`, the newest first.
    pub fn configurations_before(&self, index: LogIndex) -> impl Iterator<Item = &Entry> {
        self.runs.range(..index).rev().filter_map(|(_, run)| match &run.source {
            Source::Memory(entry) if entry.kind == EntryKind::Configuration => Some(entry),
            Source::Memory(_) | Source::File(..) => None,
        })
    }

    /// The entries that are present in `range`, in order. If a record has become corrupt since it was found, an error
    /// takes the place of the rest of its run.
    pub fn read(&self, range: RangeInclusive<LogIndex>) -> impl Iterator<Item = Result<Entry, LogError>> {
        self.runs_in(range).flat_map(|(indexes, run)| run.read(indexes))
    }

    /// Like [`Self::read`], for all entries after `index`.
    pub fn read_after(&self, index: LogIndex) -> impl Iterator<Item = Result<Entry, LogError>> {
        self.read(index.next()..=MAX_INDEX)
    }

    /// The runs that overlap `range`, each with its indexes within it.
    fn runs_in(
        &self,
        range: RangeInclusive<LogIndex>,
    ) -> impl Iterator<Item = (RangeInclusive<LogIndex>, &Run)> {
        let (first, last) = range.into_inner();
        let lowest = self.runs.range(..=first).next_back().map_or(first, |(start, _)| *start);
        let runs = self.runs.range(lowest..).take_while(move |(start, _)| **start <= last);
        let clipped = runs.map(move |(start, run)| (first.max(*start)..=last.min(run.last.index), run));
        clipped.filter(|(indexes, _)| !indexes.is_empty())
    }

    /// Adds an entry, or replaces the one at its index. It stays in memory until a [spill](Self::spill).
    pub fn insert(&mut self, mut entry: Entry) {
        if entry.kind == EntryKind::Configuration {
            // It is never spilled, so it must not keep a whole message alive.
            entry.payload = Bytes::copy_from_slice(&entry.payload);
        }
        // The nodes of the map are half full.
        self.inserted_bytes += entry.payload.len() + 2 * size_of::<Run>();
        self.put(entry.id.index, Run { last: entry.id, source: Source::Memory(entry) });
    }

    /// Adds the intact entries of `file` that are wanted. A later record replaces an earlier one of the same index.
    pub(super) fn insert_file(&mut self, file: &Arc<RecordFile>, is_wanted: impl Fn(EntryId) -> bool) {
        let mut records = file.scan().peekable();
        while let Some((start, read)) = records.next() {
            let RecordRead::Record { record: first, .. } = read else { continue };
            let RecordKind::Entry(kind) = first.kind else { continue };
            if !is_wanted(first.id()) {
                continue;
            }
            if kind == EntryKind::Configuration {
                self.insert(Entry { id: first.id(), kind, payload: file.bytes.slice_ref(first.payload) });
                continue;
            }

            let mut last = first.id();
            let mut end = start + first.size_bytes();
            while let Some(&(offset, RecordRead::Record { record, .. })) = records.peek() {
                if offset != end || offset - start >= MAX_RUN_BYTES {
                    break;
                }
                if let RecordKind::Entry(kind) = record.kind {
                    let follows = record.term == last.term && record.index.prev() == Some(last.index);
                    if !follows || kind == EntryKind::Configuration || !is_wanted(record.id()) {
                        break;
                    }
                    last = record.id();
                }
                end += record.size_bytes();
                records.next();
            }
            self.put(first.index, Run { last, source: Source::File(Arc::clone(file), start) });
        }
    }

    fn put(&mut self, first: LogIndex, run: Run) {
        self.remove(first, run.last.index);
        self.runs.insert(first, run);
    }

    /// Removes the entry at `last`, and all earlier ones.
    pub fn remove_through(&mut self, last: LogIndex) {
        self.remove(LogIndex::ZERO, last);
    }

    /// Removes the entry at `first`, and all later ones.
    pub(super) fn remove_from(&mut self, first: LogIndex) {
        self.remove(first, MAX_INDEX);
    }

    fn remove(&mut self, first: LogIndex, last: LogIndex) {
        if let Some(before) = first.prev() {
            self.split_after(before);
        }
        self.split_after(last);
        while let Some((&start, _)) = self.runs.range(first..=last).next() {
            self.runs.remove(&start);
        }
    }

    /// Splits the run that holds both `index` and the next entry, if there is one.
    fn split_after(&mut self, index: LogIndex) {
        let Some((_, run)) = self.runs.range_mut(..=index).next_back() else { return };
        if index < run.last.index {
            let rest = run.clone();
            run.last.index = index;
            self.runs.insert(index.next(), rest);
        }
    }

    /// Whether the inserted entries take enough memory for a [spill](Self::spill).
    pub const fn needs_spill(&self) -> bool {
        self.inserted_bytes >= SPILL_BYTES
    }

    /// Moves the inserted entries to a mapped file in `dir`. The file has no name, so a crash loses them all the same.
    ///
    /// # Errors
    /// Fails on any I/O error. The entries then stay in memory.
    pub fn spill<O: Os>(&mut self, os: &O, dir: &Path) -> Result<(), LogError> {
        let seed = 0;
        let mut contents = vec![0; FIRST_RECORD as usize];
        let mut encoded = Vec::new();
        for run in self.runs.values() {
            if let Source::Memory(Entry { id, kind, payload }) = &run.source
                && *kind != EntryKind::Configuration
            {
                let kind = RecordKind::Entry(*kind);
                let record =
                    Record { kind, prev_crc: 0, index: id.index, term: id.term, durable: 0, payload };
                record.encode(seed, &mut encoded);
                contents.extend_from_slice(&encoded);
            }
        }

        let path = dir.join(SPILL_FILE);
        let bytes = move_to_disk(os, &path, contents).map_err(LogError::io("write", &path))?;
        self.insert_file(&Arc::new(RecordFile { path, bytes, seed }), |_| true);
        self.inserted_bytes = 0;
        Ok(())
    }
}

impl fmt::Debug for Entries {
    // The files contain users' values, which must never be logged.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.present_from(LogIndex::ZERO)).finish()
    }
}

impl Run {
    /// Reads these entries, which the run must hold. Ends after an error.
    fn read(&self, indexes: RangeInclusive<LogIndex>) -> impl Iterator<Item = Result<Entry, LogError>> {
        let mut indexes = indexes.start().get()..=indexes.end().get();
        let mut source = Some(self.source.clone());
        iter::from_fn(move || {
            let id = EntryId::new(self.last.term, LogIndex::new(indexes.next()?));
            let read = match source.as_mut()? {
                Source::Memory(entry) => Ok(entry.clone()),
                Source::File(file, offset) => read_entry(file, offset, id),
            };
            if read.is_err() {
                source = None;
            }
            Some(read)
        })
    }
}

/// Advances `offset` over adjacent records, up to and including the entry `id`.
fn read_entry(file: &RecordFile, offset: &mut u64, id: EntryId) -> Result<Entry, LogError> {
    while let RecordRead::Record { record, .. } = file.decode(*offset) {
        *offset += record.size_bytes();
        if let RecordKind::Entry(kind) = record.kind
            && record.id() == id
        {
            return Ok(Entry { id, kind, payload: file.bytes.slice_ref(record.payload) });
        }
    }
    let before = id.index.prev().unwrap_or_default();
    Err(corrupt(file.path.clone(), *offset, before, "a record has become corrupt during the repair"))
}

/// Returns `contents` as the mapping of a removed file, or as they are if the file cannot be mapped and read back.
fn move_to_disk<O: Os>(os: &O, path: &Path, contents: Vec<u8>) -> io::Result<Bytes> {
    let mut output = os.create(path)?;
    output.append(&contents)?;
    // The kernel can evict only clean pages.
    output.sync()?;

    // A file that is open keeps its contents when it is removed.
    let file = os.open(path)?;
    os.remove(path)?;
    Ok(match file.view().map(Bytes::from_owner) {
        Some(mapped) if mapped == contents => mapped,
        Some(_) | None => Bytes::from(contents),
    })
}

#[cfg(test)]
mod tests;
