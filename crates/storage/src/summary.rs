//! The log's summary: what the log held at its last flush, stored apart from the records.
//!
//! Corruption destroys a record together with the knowledge of what it was, and a zeroed tail looks like a shorter log.
//! The summary keeps the term, the vote, the id of every entry and the end of the durable records, so that a node can
//! tell exactly what it has lost (Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", §3.3). No
//! peer can supply the vote, so the file holds two copies. `docs/FORMAT.md` has the layout.
//!
//! # Invariants
//! - A summary describes only durable records.
//! - A new term, a vote and the first entry of a term are reported as durable only once both copies are. Other updates
//!   cost no flush of their own: they reach the disk when the log is idle, or when the kernel writes them back.

use std::io;
use std::path::{Path, PathBuf};

use lograft_os::{Os, ReadFile, Segment, is_unreadable};
use lograft_types::{EntryId, HardState, Identity, LogIndex, Term};

use crate::error::LogError;
use crate::record::{vote_from_number, vote_number};
use crate::segment::seed;
use crate::state::{State, plausible};

/// The file's name. It is created after the first segment, so if it exists and there are no segments, they were lost.
pub(super) const SUMMARY_FILE: &str = "log.summary";

const COPY_BYTES: usize = 8192;
const FILE_BYTES: u64 = 2 * COPY_BYTES as u64;

/// A write of up to this many bytes is atomic.
const SECTOR_BYTES: usize = 512;

/// The number of most recent terms whose first index is recorded.
const MAX_TERMS: usize = 500;

/// A position in the log's files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) segment: u64,
    pub(super) offset: u64,
}

/// What a log holds, without payloads. See the [module](self).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The end of the durable records.
    pub(super) end: Position,
    /// The term and the vote.
    pub hard_state: HardState,
    /// The last index of the log.
    pub last_index: LogIndex,
    /// The last index known to be committed.
    pub committed: LogIndex,
    /// The lowest known entry of each term, in order.
    terms: Vec<EntryId>,
}

impl Summary {
    /// Returns the path of the summary of a log that has begun, if it has lost a copy. Opening the log rewrites it.
    pub fn find_corruption<O: Os>(os: &O, dir: &Path, identity: Identity) -> Option<PathBuf> {
        let copies = Copies::read(dir, identity, |path| os.open(path)).ok()?;
        let mut intact = Vec::new();
        copies.newest().into_iter().for_each(|copy| copy.encode(0, &mut intact));
        // A power failure can tear a copy that exceeds a sector.
        (!copies.are_intact() && intact.len() < SECTOR_BYTES).then(|| summary_path(dir))
    }

    /// The id of the log's entry at `index`; `None` past the end, and for a committed entry that is too old.
    pub fn id_at(&self, index: LogIndex) -> Option<EntryId> {
        let position = self.terms.partition_point(|first| first.index <= index).checked_sub(1)?;
        (index <= self.last_index).then(|| EntryId::new(self.terms[position].term, index))
    }

    /// Whether the log has certainly held this entry. That includes compacted entries of its first known term, because
    /// one leader has written all entries of a term.
    pub fn has_held(&self, id: EntryId) -> bool {
        let first = self.terms.first().map_or(id.index, |first| first.index);
        self.id_at(id.index.max(first)).is_some_and(|own| own.term == id.term)
    }

    /// The term of the last entry when the summary was written.
    pub(super) fn last_term(&self) -> Option<Term> {
        self.terms.last().map(|first| first.term)
    }

    /// Whether an entry with this id continues the log, or replaces entries that are not committed.
    pub(super) fn may_put(&self, id: EntryId) -> bool {
        let previous = id.index.prev().and_then(|index| self.id_at(index));
        let is_in_range = self.committed < id.index && id.index <= self.last_index.next();
        is_in_range && previous.is_none_or(|previous| previous.term <= id.term)
    }

    /// Adds an entry, and drops any at or after its index. It must have passed [`Self::may_put`].
    pub(super) fn put(&mut self, id: EntryId) {
        self.terms.retain(|first| first.index < id.index);
        if self.last_term() != Some(id.term) {
            self.terms.push(id);
        }
        self.last_index = id.index;
    }

    /// Makes the log end with `log_start`, which a snapshot covers.
    pub(super) fn reset(&mut self, log_start: EntryId) {
        // Within one term, the earlier ids stay the same.
        if self.last_term() != Some(log_start.term) {
            self.terms.clear();
        }
        self.put(log_start);
        self.committed = log_start.index;
    }

    /// Describes a log that has no stored summary, with all its terms.
    pub(super) fn derive(state: &State, end: Position) -> Self {
        let State { hard_state, committed, .. } = *state;
        Self { end, hard_state, last_index: state.last().index, committed, terms: state.terms().collect() }
    }

    /// Describes `state`, whose records are durable up to `end`. Returns whether the change must be flushed.
    pub(super) fn update(&mut self, state: &State, end: Position) -> bool {
        // By the Log Matching Property, the term of the last entry determines where all terms begin.
        let has_new_terms = self.last_term() != Some(state.last().term);
        if has_new_terms {
            self.terms = state.terms().collect();
            self.terms.drain(..self.terms.len().saturating_sub(MAX_TERMS));
        }
        self.end = end;
        self.last_index = state.last().index;
        self.committed = state.committed;
        std::mem::replace(&mut self.hard_state, state.hard_state) != state.hard_state || has_new_terms
    }

    fn encode(&self, seed: u32, bytes: &mut Vec<u8>) {
        let Self { end, hard_state, last_index, committed, terms } = self;
        let term = hard_state.term.get();
        let vote = vote_number(hard_state.vote);
        let head =
            [0, terms.len() as u64, end.segment, end.offset, term, vote, last_index.get(), committed.get()];
        bytes.clear();
        bytes.extend_from_slice(head.map(u64::to_le_bytes).as_flattened());
        for first in terms {
            bytes.extend_from_slice(
                [first.index.get(), first.term.get()].map(u64::to_le_bytes).as_flattened(),
            );
        }
        let crc = crc32c::crc32c_append(seed, &bytes[8..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
    }

    fn decode(bytes: &[u8], seed: u32) -> Option<Self> {
        let words = bytes.as_chunks::<8>().0;
        let (head, rest) = words.split_first_chunk::<8>()?;
        let [crc, count, segment, offset, term, vote, last_index, committed] = head.map(u64::from_le_bytes);
        let pairs = rest.as_chunks::<2>().0.get(..usize::try_from(count).ok()?)?;
        if u64::from(crc32c::crc32c_append(seed, words[1..8 + 2 * pairs.len()].as_flattened())) != crc {
            return None;
        }
        let id = |[index, term]: [u64; 2]| EntryId::new(Term::new(term), LogIndex::new(index));
        let terms: Vec<_> = pairs.iter().map(|pair| id(pair.map(u64::from_le_bytes))).collect();
        let is_valid = !terms.is_empty() && terms.is_sorted() && plausible(id([last_index, term])).is_ok();
        is_valid.then(|| Self {
            end: Position { segment, offset },
            hard_state: HardState { term: Term::new(term), vote: vote_from_number(vote) },
            last_index: LogIndex::new(last_index),
            committed: LogIndex::new(committed.min(last_index)),
            terms,
        })
    }
}

/// The contents of a summary file.
#[derive(Debug, Default)]
pub(super) struct Copies {
    intact: Vec<Summary>,
    /// Whether the whole file can be read, and so be mapped.
    is_readable: bool,
}

impl Copies {
    /// Reads the summary file in `dir`, which `open` opens. A missing file has no copies.
    pub(super) fn read<F: ReadFile>(
        dir: &Path,
        identity: Identity,
        open: impl FnOnce(&Path) -> io::Result<F>,
    ) -> Result<Self, LogError> {
        let path = summary_path(dir);
        let file = match open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            opened => opened.map_err(LogError::io("open", &path))?,
        };
        let mut copies = Self { intact: Vec::new(), is_readable: true };
        let mut bytes = vec![0; COPY_BYTES];
        for offset in [0, COPY_BYTES as u64] {
            match file.read_at(offset, &mut bytes) {
                Ok(()) => copies.intact.extend(Summary::decode(&bytes, seed(identity, 0))),
                Err(error) if is_unreadable(&error) => copies.is_readable = false,
                Err(error) => return Err(LogError::io("read", path)(error)),
            }
        }
        Ok(copies)
    }

    pub(super) fn newest(&self) -> Option<&Summary> {
        self.intact.iter().max_by_key(|summary| summary.end)
    }

    pub(super) fn are_intact(&self) -> bool {
        self.intact.len() == 2
    }
}

pub(super) fn summary_path(dir: &Path) -> PathBuf {
    dir.join(SUMMARY_FILE)
}

/// The summary file of an open log. It is mapped, so an update needs neither a system call nor free space.
#[derive(Debug)]
pub(super) struct SummaryFile<O: Os> {
    file: O::Segment,
    seed: u32,
    summary: Summary,
    encoded: Vec<u8>,
    is_flushed: bool,
}

impl<O: Os> SummaryFile<O> {
    /// Opens the file that `found` was read from. If that is unusable, atomically replaces it by a summary of `state`.
    pub(super) fn open(
        os: &O,
        dir: &Path,
        identity: Identity,
        found: &Copies,
        (state, end): (&State, Position),
    ) -> io::Result<Self> {
        let path = summary_path(dir);
        let seed = seed(identity, 0);
        let mut summary = Summary::default();
        let mut encoded = Vec::new();
        if !found.is_readable {
            summary.update(state, end);
            summary.encode(seed, &mut encoded);
            encoded.resize(COPY_BYTES, 0);
            let temporary = path.with_extension("summary.tmp");
            os.prepare(&temporary, &encoded.repeat(2), FILE_BYTES)?;
            os.rename(&temporary, &path)?;
            os.sync_dir(dir)?;
        }
        Ok(Self { file: os.map(&path)?, seed, summary, encoded, is_flushed: true })
    }

    /// Records `state`, whose records are durable up to `end`.
    pub(super) fn record(&mut self, state: &State, end: Position) -> io::Result<()> {
        if self.summary.end == end {
            return Ok(());
        }
        let must_flush = self.summary.update(state, end);
        self.summary.encode(self.seed, &mut self.encoded);
        self.is_flushed = false;
        self.file.write(0, &self.encoded)?;
        // Other updates change only the first sector, so no power failure can tear both copies.
        if must_flush && self.encoded.len() > SECTOR_BYTES {
            self.file.flush()?;
        }
        self.file.write(COPY_BYTES as u64, &self.encoded)?;
        if must_flush { self.flush() } else { Ok(()) }
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.is_flushed, true) { Ok(()) } else { self.file.flush() }
    }
}
