//! Log recovery at startup: reads the whole log, classifies defects with the decision tables, and makes the log durable
//! before reporting anything.
//!
//! 1. The files are flushed and their cached pages dropped: after a failed flush the cache may hold data that
//!    the disk lacks, and such data must not be acknowledged.
//! 2. The segments must be consecutive and intact, and belong to this node. The oldest may have been compacted.
//! 3. The started segments are read in order, each record checked against those before it. The start records of all
//!    segments are read first, because they decide how the end of an earlier segment is classified.
//! 4. Where reading stops, the table decides: continue, end the log, truncate, or report corruption. The log
//!    must reach at least as far as its [summary](crate::summary).
//! 5. The entries are reconciled with the snapshot ([`fit`]): there must be no gap between them. If any step rejects
//!    the log, nothing is changed.
//!
//! A crash during recovery does not change the outcome: a cut zeroes only bytes that nothing proved durable.
//!
//! The state is in memory already, and the log may be far larger. So large segments are mapped, and few payloads are
//! kept.

use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::error::LogError;
use super::reader::{Index, Slot};
use super::record::{
    ALIGNMENT, Record, RecordKind, RecordRead, START_PAYLOAD_BYTES, SegmentStart, record_size_bytes,
};
use super::salvage::Salvage;
use super::segment::{
    FIRST_RECORD, HeaderDefect, MAX_SEGMENT_BYTES, SEGMENT_FORMAT, SegmentHeader, segment_id, segment_path,
};
use super::state::{LogChange, State};
use super::summary::{Copies, Position, Summary, summary_path};
use crate::LogOutline;
use crate::directory::format::SUMMARY_FORMAT;
use lograft_os::{Os, PAGE_BYTES, ReadFile};
use lograft_types::{Entry, EntryId, EntryKind, EntryMeta, Identity, LogIndex, mark};

mod fit;
mod table;

use table::{Begin, Decision, Next, Role, Stop};

/// The most bytes of segments that are copied into memory at a time, unless they cannot be mapped.
pub(super) const MAX_COPIED_BYTES: u64 = 8 << 20;

/// The size of the records whose entries recovery keeps. The node reads the others again when it applies them.
const MAX_REPLAY_BYTES: u64 = 4 << 20;

/// The size of one read of a prepared segment.
const BLANK_CHECK_BYTES: u64 = 1 << 20;

/// A torn write at the end of the log that recovery truncates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    /// The segment file's path.
    pub file: PathBuf,
    /// The byte offset of the truncation.
    pub offset: u64,
    /// The number of bytes from `offset` through the last nonzero byte.
    pub bytes_cut: u64,
}

/// Everything that recovery found.
#[derive(Debug)]
pub(super) struct Scan<F> {
    pub(super) state: State,
    pub(super) entries: Vec<EntryMeta>,
    /// See [`RecoveredLog::replay`](crate::RecoveredLog::replay).
    pub(super) replay: Vec<Entry>,
    pub(super) outline: LogOutline,
    /// The size of the entry records so far that the snapshot does not cover.
    uncovered_bytes: u64,
    pub(super) index: Index<F>,
    /// The segment with the log's end; `None` if no segment was ever started.
    pub(super) tail: Option<Tail>,
    /// The prepared segments after the tail, each with the torn write that it contains, if any.
    pub(super) prepared: Vec<(SegmentHeader, Option<Repair>)>,
    /// The segments before the tail, oldest first.
    pub(super) sealed: Vec<SealedSegment>,
    /// The lowest index at which a segment begins or holds an entry; `None` without a segment.
    pub(super) first_stored: Option<LogIndex>,
    /// The commit index according to the records.
    pub(super) recorded_committed: LogIndex,
    /// Whether a snapshot install was interrupted, so that all log entries must be dropped.
    pub(super) is_superseded: bool,
    pub(super) summaries: Copies,
}

/// A segment that is no longer written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SealedSegment {
    pub(super) id: u32,
    pub(super) size_bytes: u64,
}

/// The log's end.
#[derive(Clone, Debug)]
pub(super) struct Tail {
    pub(super) header: SegmentHeader,
    /// The offset after the last record.
    pub(super) offset: u64,
    pub(super) last_crc: u32,
    pub(super) last_kind: RecordKind,
    pub(super) cut: Option<Repair>,
}

impl<F> Default for Scan<F> {
    fn default() -> Self {
        Self {
            state: State::default(),
            entries: Vec::new(),
            replay: Vec::new(),
            outline: LogOutline::default(),
            uncovered_bytes: 0,
            index: Index::default(),
            tail: None,
            prepared: Vec::new(),
            sealed: Vec::new(),
            first_stored: None,
            recorded_committed: LogIndex::ZERO,
            is_superseded: false,
            summaries: Copies::default(),
        }
    }
}

/// A segment that was read into memory.
pub(super) struct Image<F> {
    pub(super) path: PathBuf,
    /// The open segment file, later shared with readers.
    file: Arc<F>,
    pub(super) header: SegmentHeader,
    pub(super) bytes: Bytes,
}

/// What is known about a segment before its records are read.
struct Probe {
    header: SegmentHeader,
    begin: Begin,
    start: Option<SegmentStart>,
    proof: bool,
    /// The torn write to erase, if the start record is broken.
    rest: Option<Repair>,
}

/// A segment up to the end of its start record: enough to see whether it was started.
const HEAD_BYTES: u64 = FIRST_RECORD + record_size_bytes(START_PAYLOAD_BYTES);

/// Flushes the segments in `dir`, and drops their cached pages.
pub(super) fn refresh<O: Os>(os: &O, dir: &Path) -> Result<(), LogError> {
    let path = summary_path(dir);
    if os.exists(&path) {
        os.open(&path).and_then(|file| file.sync_and_drop_cache()).map_err(LogError::io("flush", &path))?;
    }
    for id in segment_ids(os, dir)? {
        let path = segment_path(dir, id);
        let file = os.open(&path).map_err(LogError::io("open", &path))?;
        file.sync_and_drop_cache().map_err(LogError::io("flush", &path))?;
    }
    Ok(())
}

/// Reads the whole log in `dir` and changes nothing. `snapshot` is the snapshot's last included entry, or the origin if
/// there is no snapshot.
pub(super) fn examine<O: Os>(
    os: &O,
    dir: &Path,
    identity: Identity,
    snapshot: EntryId,
) -> Result<Scan<O::File>, LogError> {
    let mut found = scan(os, dir, identity, snapshot.index)?;
    fit::fit(&mut found, dir, snapshot)?;
    Ok(found)
}

/// Returns the format of the log in `dir` and the summary that it would have, if it is of a format without one.
pub(super) fn derive_summary<O: Os>(
    os: &O,
    dir: &Path,
    identity: Identity,
) -> Result<Option<(u32, Summary)>, LogError> {
    let Some(&first) = segment_ids(os, dir)?.first() else { return Ok(None) };
    let format = match load_as(os, dir, first, Some(identity), Reading::Head) {
        Ok(image) if image.header.format < SUMMARY_FORMAT => image.header.format,
        Ok(_) | Err(_) => return Ok(None),
    };
    let Scan { state, tail, .. } = scan(os, dir, identity, LogIndex::new(u64::MAX))?;
    let end = tail.map(|tail| Position { segment: tail.header.id, offset: tail.offset });
    Ok(end.map(|end| (format, Summary::derive(&state, end))))
}

/// Reads the whole log in `dir`. A snapshot holds the entries up to `covered`.
fn scan<O: Os>(os: &O, dir: &Path, identity: Identity, covered: LogIndex) -> Result<Scan<O::File>, LogError> {
    let mut probes = Vec::new();
    for id in segments_in(os, dir)? {
        probes.push(probe(os, dir, id, identity)?);
    }
    let started = probes.iter().rposition(|probe| probe.begin == Begin::Started).map_or(0, |last| last + 1);
    let mut found = Scan::default();
    for (position, probe) in probes.iter().enumerate() {
        match table::role(probe.begin, position < started, probe.proof) {
            Role::Part => {
                let image = load_as(os, dir, probe.header.id, Some(identity), Reading::View)?;
                replay(&mut found, &image, &probes[position + 1..], covered)?;
            }
            Role::Prepared => found.prepared.push((probe.header, None)),
            Role::Unfinished => {
                mark!(RollStarted);
                found.prepared.push((probe.header, probe.rest.clone()));
            }
            Role::Corrupt(reason) => {
                let index = found.state.last().index;
                return Err(corrupt(segment_path(dir, probe.header.id), FIRST_RECORD, index, reason));
            }
        }
    }
    let first = probes.first().map_or(1, |probe| probe.header.id);
    // A log begins with segment 1. If the first one left has a higher number, earlier ones were removed.
    if found.tail.is_none() && (first > 1 || os.exists(&summary_path(dir))) {
        let reason = "the log was created earlier, but all segments that were in use are missing";
        return Err(corrupt(segment_path(dir, first), 0, LogIndex::ZERO, reason));
    }
    found.summaries = Copies::read(dir, identity, |path| os.open(path))?;
    if let Some((tail, summary)) = found.tail.as_ref().zip(found.summaries.newest())
        && (Position { segment: tail.header.id, offset: tail.offset }) < summary.end
    {
        let reason = "records are lost that the log's summary proves durable, so this is not a torn write";
        return Err(corrupt(
            segment_path(dir, tail.header.id),
            tail.offset,
            found.state.last().index,
            reason,
        ));
    }
    if let Some(Tail { header, offset, cut: Some(_), .. }) = found.tail
        && header.format >= SUMMARY_FORMAT
    {
        let Some(summary) = found.summaries.newest() else {
            let reason =
                "the last record is broken, and without the log's summary it may or may not be a torn write";
            return Err(corrupt(segment_path(dir, header.id), offset, found.state.last().index, reason));
        };
        // A summary that has missed a flush does not prove that the broken record was never durable.
        if summary.hard_state != found.state.hard_state
            || summary.last_term() != Some(found.state.last().term)
        {
            Salvage::read(os, dir, identity)?;
        }
    }
    found.recorded_committed = found.state.committed;
    Ok(found)
}

/// The ids in the names of the segment files, in order.
pub(super) fn segment_ids<O: Os>(os: &O, dir: &Path) -> Result<Vec<u64>, LogError> {
    let names = os.list(dir).map_err(LogError::io("list", dir))?;
    let mut ids: Vec<u64> = names.iter().filter_map(|name| segment_id(name)).collect();
    ids.sort_unstable();
    Ok(ids)
}

/// The ids of the segments. They are numbered without a gap: only the oldest ones are ever removed.
pub(super) fn segments_in<O: Os>(os: &O, dir: &Path) -> Result<RangeInclusive<u64>, LogError> {
    let ids = segment_ids(os, dir)?;
    let Some((&first, &last)) = ids.first().zip(ids.last()) else { return Ok(RangeInclusive::new(1, 0)) };
    match (first..=last).zip(ids).find(|(expected, id)| expected != id) {
        Some((missing, _)) => {
            let path = segment_path(dir, missing);
            Err(corrupt(path, 0, LogIndex::ZERO, "the segment file is missing, but later segments exist"))
        }
        None => Ok(first..=last),
    }
}

/// Reads a segment and validates its header and size.
pub(super) fn load<O: Os>(os: &O, dir: &Path, id: u64) -> Result<Image<O::File>, LogError> {
    load_as(os, dir, id, None, Reading::Copy)
}

/// How to read a segment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    /// Only the first [`HEAD_BYTES`].
    Head,
    Copy,
    /// Map it if it is large. No node may be writing it.
    View,
}

/// With an `identity`, also checks that the segment belongs to that node.
fn load_as<O: Os>(
    os: &O,
    dir: &Path,
    id: u64,
    identity: Option<Identity>,
    reading: Reading,
) -> Result<Image<O::File>, LogError> {
    let path = segment_path(dir, id);
    let file = os.open(&path).map_err(LogError::io("open", &path))?;
    let size = file.size_bytes().map_err(LogError::io("read the size of", &path))?;
    let refuse = |reason| corrupt(path.clone(), 0, LogIndex::ZERO, reason);
    if !(FIRST_RECORD..=MAX_SEGMENT_BYTES).contains(&size) {
        return Err(refuse("the file is too small or too large for a segment"));
    }
    let view = if reading == Reading::View && size > MAX_COPIED_BYTES { file.view() } else { None };
    let bytes = if let Some(view) = view {
        Bytes::from_owner(view)
    } else {
        let wanted = usize::try_from(if reading == Reading::Head { size.min(HEAD_BYTES) } else { size });
        let mut bytes = vec![0; wanted.map_err(|_| refuse("the file does not fit into memory"))?];
        file.read_at(0, &mut bytes).map_err(LogError::io("read", &path))?;
        Bytes::from(bytes)
    };
    let header = match SegmentHeader::decode(&bytes) {
        Ok(header) => header,
        Err(HeaderDefect::Broken) => return Err(refuse("the header of the segment is corrupt")),
        Err(HeaderDefect::Newer(found)) => {
            return Err(LogError::Newer { file: path, found, known: SEGMENT_FORMAT });
        }
    };
    if let Some(expected) = identity.filter(|identity| *identity != header.identity) {
        return Err(LogError::Foreign { file: path, found: header.identity, expected });
    }
    if header.id != id {
        return Err(refuse("the file is a copy of another segment: its header does not match its name"));
    }
    if header.size_bytes != size {
        return Err(refuse("the file size does not match the segment header"));
    }
    Ok(Image { path, file: Arc::new(file), header, bytes })
}

pub(super) fn corrupt(file: PathBuf, offset: u64, index: LogIndex, reason: &str) -> LogError {
    LogError::Corrupt { file, offset, index, reason: reason.to_owned() }
}

impl<F> Image<F> {
    pub(super) fn decode(&self, offset: u64) -> RecordRead<'_> {
        Record::decode(self.from(offset), offset, self.header.seed)
    }

    /// The bytes from an offset on; none past the end.
    fn from(&self, offset: u64) -> &[u8] {
        usize::try_from(offset).ok().and_then(|start| self.bytes.get(start..)).unwrap_or_default()
    }

    /// The first record, if it is a segment start.
    pub(super) fn start(&self) -> Option<(SegmentStart, Record<'_>, u32)> {
        match self.decode(FIRST_RECORD) {
            RecordRead::Record { record, crc } if record.kind == RecordKind::SegmentStart => {
                Some((SegmentStart::decode(record.payload)?, record, crc))
            }
            RecordRead::Record { .. } | RecordRead::UnknownKind { .. } | RecordRead::Broken => None,
        }
    }

    pub(super) fn is_zero_from(&self, offset: u64) -> bool {
        is_zero(self.from(offset))
    }

    /// Describes the truncation of all bytes from `offset` through the last nonzero byte.
    fn cut_at(&self, offset: u64) -> Repair {
        let last = self.from(offset).iter().rposition(|byte| *byte != 0);
        Repair { file: self.path.clone(), offset, bytes_cut: last.map_or(0, |last| last as u64 + 1) }
    }

    /// Whether a later whole record, whose `durable` exceeds `offset`, proves that the bytes at `offset` were
    /// durable.
    fn proves(&self, offset: u64) -> bool {
        let mut at = offset.saturating_add(ALIGNMENT as u64);
        while at < self.bytes.len() as u64 {
            match self.decode(at) {
                RecordRead::Record { record, .. } if record.durable > offset => return true,
                RecordRead::UnknownKind { durable, .. } if durable > offset => return true,
                RecordRead::Record { record, .. } => at += record.size_bytes(),
                RecordRead::UnknownKind { .. } | RecordRead::Broken => at += ALIGNMENT as u64,
            }
        }
        false
    }
}

/// Looks at the beginning of a segment. Reads all of it only if the start record is missing, as in the one or two
/// segments that are prepared.
fn probe<O: Os>(os: &O, dir: &Path, id: u64, identity: Identity) -> Result<Probe, LogError> {
    let mut image = load_as(os, dir, id, Some(identity), Reading::Head)?;
    if image.start().is_none() {
        // Some file systems refuse uncached reads. If the disk has failed, the ordinary read below reports that.
        if image.is_zero_from(FIRST_RECORD)
            && is_blank(os, &image.path, image.header.size_bytes).unwrap_or(false)
        {
            return Ok(Probe {
                header: image.header,
                begin: Begin::Blank,
                start: None,
                proof: false,
                rest: None,
            });
        }
        image = load_as(os, dir, id, Some(identity), Reading::View)?;
    }
    let start = image.start().map(|(start, ..)| start);
    let begin = match start {
        Some(_) => Begin::Started,
        None if image.is_zero_from(FIRST_RECORD) => Begin::Blank,
        None => Begin::Broken,
    };
    let is_broken = begin == Begin::Broken;
    let proof = is_broken && image.proves(FIRST_RECORD);
    let rest = is_broken.then(|| image.cut_at(FIRST_RECORD));
    Ok(Probe { header: image.header, begin, start, proof, rest })
}

/// Whether a segment has only zeros after its header. Caching them would take longer than the check.
fn is_blank<O: Os>(os: &O, path: &Path, size_bytes: u64) -> io::Result<bool> {
    let file = os.open_uncached(path)?;
    let mut buffer = vec![0; size_bytes.min(BLANK_CHECK_BYTES) as usize];
    for offset in (FIRST_RECORD..size_bytes).step_by(buffer.len()) {
        let part = &mut buffer[..(size_bytes - offset).min(BLANK_CHECK_BYTES) as usize];
        file.read_at(offset, part)?;
        if !is_zero(part) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Reads the records of a started segment. The snapshot holds the entries up to `covered`.
fn replay<F: ReadFile>(
    found: &mut Scan<F>,
    image: &Image<F>,
    later: &[Probe],
    covered: LogIndex,
) -> Result<(), LogError> {
    let id = image.header.id;
    let is_first = found.index.has_no_segments();
    let fail = |found: &Scan<F>, offset, reason: &str| {
        corrupt(image.path.clone(), offset, found.state.last().index, reason)
    };
    let segment = u32::try_from(id).map_err(|_| fail(found, 0, "the segment id is too large"))?;
    found.index.add_segment(segment, image.header.seed, Arc::clone(&image.file));
    let mut reading =
        SegmentCursor { offset: FIRST_RECORD, last_crc: 0, last_kind: RecordKind::SegmentStart, covered };
    let (stop, reason) = match reading.start(found, image, is_first) {
        Ok(()) => reading.run(found, image, segment),
        Err(reason) => (Stop::Contradiction, Some(reason)),
    };
    let proof = stop == Stop::Broken && image.proves(reading.offset);
    let cut = match table::decide(stop, classify_next(id, reading.last_crc, later), proof) {
        Decision::Advance => {
            found.sealed.push(SealedSegment { id: segment, size_bytes: image.header.size_bytes });
            return Ok(());
        }
        Decision::End => None,
        Decision::EndAndRoll => {
            mark!(RollEnded);
            None
        }
        Decision::Cut => {
            mark!(TornTail);
            Some(image.cut_at(reading.offset))
        }
        Decision::Refuse(why) => {
            let reason = reason.map_or_else(|| why.to_owned(), |reason| format!("{why}: {reason}"));
            return Err(fail(found, reading.offset, &reason));
        }
    };
    let SegmentCursor { offset, last_crc, last_kind, covered: _ } = reading;
    found.tail = Some(Tail { header: image.header, offset, last_crc, last_kind, cut });
    Ok(())
}

fn classify_next(id: u64, last_crc: u32, later: &[Probe]) -> Next {
    let continues = |start: &SegmentStart| start.prev_segment == id && start.prev_segment_crc == last_crc;
    match later.first() {
        None => Next::Missing,
        Some(Probe { start: Some(start), .. }) if continues(start) => Next::Continues,
        Some(_) if later.iter().any(|probe| probe.begin == Begin::Started) => Next::Elsewhere,
        Some(_) => Next::NotStarted,
    }
}

/// How far a segment has been read.
struct SegmentCursor {
    offset: u64,
    last_crc: u32,
    last_kind: RecordKind,
    covered: LogIndex,
}

impl SegmentCursor {
    fn start<F>(&mut self, found: &mut Scan<F>, image: &Image<F>, is_first: bool) -> Result<(), String> {
        let (start, record, crc) = image.start().ok_or("the segment has no start record")?;
        if start.prev_segment != image.header.id - 1 {
            return Err(format!(
                "the start record names segment {} as its predecessor, which is not the previous segment",
                start.prev_segment
            ));
        }
        if is_first {
            found.state = State::at(&start, record.id())?;
            found.index.reset(found.state.start().index);
            found.first_stored = Some(record.index);
        } else {
            found.state.begin(&start, record.id())?;
        }
        self.advance(&record, crc);
        Ok(())
    }

    /// Reads records until one is missing, broken or inconsistent. For an inconsistent record, also returns the reason.
    fn run<F>(&mut self, found: &mut Scan<F>, image: &Image<F>, segment: u32) -> (Stop, Option<String>) {
        while self.last_kind != RecordKind::SegmentEnd {
            let (record, crc) = match image.decode(self.offset) {
                RecordRead::Record { record, crc } => (record, crc),
                RecordRead::UnknownKind { code, .. } => {
                    let reason = format!("a newer lograft wrote a record of the unknown kind {code:?}");
                    return (Stop::Contradiction, Some(reason));
                }
                RecordRead::Broken if image.is_zero_from(self.offset) => return (Stop::Zeros, None),
                RecordRead::Broken => return (Stop::Broken, None),
            };
            if let Err(reason) = self.take(found, &record, segment) {
                return (Stop::Contradiction, Some(reason));
            }
            self.advance(&record, crc);
        }
        (Stop::SegmentEnd, None)
    }

    fn take<F>(&self, found: &mut Scan<F>, record: &Record<'_>, segment: u32) -> Result<(), String> {
        if record.prev_crc != self.last_crc {
            return Err(
                "the checksum chain is broken: the record does not contain the previous record's checksum"
                    .to_owned(),
            );
        }
        match found.state.take(record)? {
            LogChange::None => {}
            LogChange::Entry(id, kind) => {
                let slot = Slot::new(segment, self.offset, record.payload.len());
                if id.index <= found.index.log_start() {
                    // This entry replaces entries of removed segments.
                    found.index.reset(found.state.start().index);
                }
                found.first_stored = found.first_stored.min(Some(id.index));
                found.index.put(id.index, slot.ok_or("the segment is too large")?);
                let size_bytes = u32::try_from(record.payload.len()).map_err(|_| "the entry is too large")?;
                found.entries.truncate(found.index.len() - 1);
                found.entries.push(EntryMeta { id, size_bytes });
                found.outline.put(id, kind, record.payload);
                let kept = found.replay.partition_point(|entry| entry.id.index < id.index);
                found.replay.truncate(kept);
                if id.index > self.covered {
                    found.uncovered_bytes += record.size_bytes();
                    if found.uncovered_bytes <= MAX_REPLAY_BYTES || kind == EntryKind::Configuration {
                        found.replay.push(Entry {
                            id,
                            kind,
                            payload: Bytes::copy_from_slice(record.payload),
                        });
                    }
                }
            }
            LogChange::Reset(log_start) => {
                found.index.reset(log_start.index);
                found.entries.clear();
                found.replay.clear();
                found.outline = LogOutline::after(log_start);
            }
        }
        Ok(())
    }

    fn advance(&mut self, record: &Record<'_>, crc: u32) {
        self.offset += record.size_bytes();
        self.last_crc = crc;
        self.last_kind = record.kind;
    }
}

/// A page of zeros, to overwrite what is cut.
pub(super) const ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// Compares whole pages, because a loop over the unused megabytes of a segment would test one byte at a time.
fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(ZEROS.len()).all(|page| ZEROS.starts_with(page))
}

#[cfg(test)]
mod tests;
