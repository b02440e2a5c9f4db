//! Reading the records of a stopped node's log, corrupt or not, one by one: what `lograft log` shows.
//!
//! Nothing is changed, cut or flushed. The directory must be locked ([`super::Directory::open_for_inspection`]), or a
//! running node's half-written records look like corruption.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::error::LogError;
use super::record::{RecordKind, RecordRead, SegmentStart, decode_hard_state};
use super::recovery::{self, Image, Repair};
use super::segment::FIRST_RECORD;
use lograft_os::Os;
use lograft_types::{EntryId, HardState, Identity, LogIndex, Term};

/// A record and its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedRecord {
    /// The id of its segment.
    pub segment: u64,
    /// Its offset in the segment, in bytes.
    pub offset: u64,
    /// The record's type.
    pub kind: RecordKind,
    /// An entry's index; `docs/FORMAT.md` says what it is in other records.
    pub index: LogIndex,
    /// An entry's term.
    pub term: Term,
    /// The segment was known to be durable up to this offset when the record was written.
    pub durable: u64,
    /// The term and vote in the record, if it is a hard state or a segment start.
    pub hard_state: Option<HardState>,
    /// The payload; in an entry, its command.
    pub payload: Bytes,
}

/// Why iteration stopped before a clean end of the log.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    /// A torn write, which the next startup truncates.
    #[error(
        "{} ends in a torn write at offset {} ({} bytes): the next startup will truncate it",
        _0.file.display(), _0.offset, _0.bytes_cut
    )]
    Torn(Repair),
    /// No segment was ever started, so there are no records.
    #[error(
        "{} has a meta.json but holds no log: the node's first startup was interrupted, or the log files were \
         removed",
        _0.display()
    )]
    NoLog(PathBuf),
    /// The log is corrupt, and the node will refuse to start.
    #[error(transparent)]
    Corrupt(LogError),
}

/// An iterator over a log's records. If there is a [`Problem`], it is the last item.
pub struct Records<O: Os> {
    os: O,
    dir: PathBuf,
    last_segment: u64,
    image: Option<Image<O::File>>,
    next_segment: u64,
    offset: u64,
    problem: Option<Problem>,
}

/// Iterates over the records of the log in `dir`. A first pass checks that they are consistent with each other and
/// with the snapshot. `snapshot` is the snapshot's last included entry, or the origin if there is no snapshot.
pub fn records<O: Os>(os: O, dir: &Path, identity: Identity, snapshot: EntryId) -> Records<O> {
    let problem = match recovery::examine(&os, dir, identity, snapshot) {
        Ok(found) => {
            let has_log = found.tail.is_some();
            let cut = found.tail.and_then(|tail| tail.cut);
            let unfinished = found.prepared.into_iter().find_map(|(_, cut)| cut);
            let no_log = || (!has_log).then(|| Problem::NoLog(dir.to_owned()));
            cut.or(unfinished).map(Problem::Torn).or_else(no_log)
        }
        Err(error) => Some(Problem::Corrupt(error)),
    };
    // If the segments cannot be listed, `problem` has the error.
    let segments = recovery::segments_in(&os, dir).unwrap_or(RangeInclusive::new(1, 0));
    let (next_segment, last_segment) = segments.into_inner();
    Records {
        os,
        dir: dir.to_owned(),
        last_segment,
        image: None,
        next_segment,
        offset: FIRST_RECORD,
        problem,
    }
}

impl<O: Os> Records<O> {
    /// Reads the next valid record.
    fn read(&mut self) -> Option<InspectedRecord> {
        if self.image.is_none() {
            if self.next_segment > self.last_segment {
                return None;
            }
            // If a segment cannot be loaded, `problem` already holds the error.
            self.image = Some(recovery::load(&self.os, &self.dir, self.next_segment).ok()?);
            self.next_segment += 1;
            self.offset = FIRST_RECORD;
        }
        let image = self.image.as_ref()?;
        match image.decode(self.offset) {
            RecordRead::Record { record, .. } => {
                let hard_state = match record.kind {
                    RecordKind::HardState => decode_hard_state(&record),
                    RecordKind::SegmentStart => {
                        SegmentStart::decode(record.payload).map(|start| start.hard_state)
                    }
                    RecordKind::Entry(_)
                    | RecordKind::Reset
                    | RecordKind::SyncMarker
                    | RecordKind::SegmentEnd => None,
                };
                let inspected = InspectedRecord {
                    segment: image.header.id,
                    offset: self.offset,
                    kind: record.kind,
                    index: record.index,
                    term: record.term,
                    durable: record.durable,
                    hard_state,
                    payload: Bytes::copy_from_slice(record.payload),
                };
                self.offset += record.size_bytes();
                if record.kind == RecordKind::SegmentEnd {
                    self.image = None;
                }
                Some(inspected)
            }
            // The log continues in the next segment only after a segment-end record.
            RecordRead::UnknownKind { .. } | RecordRead::Broken => None,
        }
    }
}

impl<O: Os> Iterator for Records<O> {
    type Item = Result<InspectedRecord, Problem>;

    fn next(&mut self) -> Option<Self::Item> {
        match self.read() {
            Some(record) => Some(Ok(record)),
            None => {
                // Report the end once.
                self.next_segment = self.last_segment + 1;
                self.image = None;
                self.problem.take().map(Err)
            }
        }
    }
}

#[cfg(test)]
mod tests;
