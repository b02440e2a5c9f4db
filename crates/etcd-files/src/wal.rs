//! A reader for etcd's write-ahead log, which keeps the entries that the database does not include yet.
//!
//! A segment is a sequence of frames, followed by zeros. A frame is a length of 7 bytes, a byte with the amount of
//! padding, a record, and padding to a multiple of 8 bytes. Each record has the CRC-32C of the data of all so far.
//!
//! A crash can tear only the last write, which etcd has not acknowledged. That write is dropped. Any other invalid
//! frame fails the read, because acknowledged entries may be in it or follow it.
//!
//! The files are untrusted. Work is linear in their size.

use std::io;
use std::ops::Range;

use lograft_os::ReadFile;
use lograft_types::{ClusterId, EntryId, Identity, LogIndex, MAX_COUNTER, NodeId, Term};
use prost::Message;

use super::state::decode;
use super::{EtcdError, corrupt, v2};

const LENGTH_BYTES: usize = 8;
const SECTOR_BYTES: usize = 512;
/// How much of a segment is in memory, unless a record is larger.
const WINDOW_BYTES: usize = 256 << 10;

/// The last term and index must be below this, so that the log can continue.
const COUNTER_LIMIT: u64 = MAX_COUNTER / 2;

const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
/// Begins a segment, with the checksum of the previous ones.
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The type of an entry that is no request.
pub(super) const MEMBER_CHANGE: i32 = 1;

#[derive(Message)]
pub(super) struct Record {
    #[prost(int64, tag = "1")]
    pub(super) kind: i64,
    #[prost(uint32, tag = "2")]
    pub(super) crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) data: Vec<u8>,
}

#[derive(PartialEq, Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    node: u64,
    #[prost(uint64, tag = "2")]
    cluster: u64,
}

#[derive(Clone, Message)]
pub(super) struct Entry {
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    #[prost(uint64, tag = "3")]
    pub(super) index: u64,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) data: Vec<u8>,
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = "3")]
    commit: u64,
}

#[derive(Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
}

/// A log that continues its database, and has every entry that the member knew to be committed.
#[derive(Debug)]
pub(super) struct Log {
    pub(super) identity: Identity,
    /// The last entry of `tail`, or else the last one that the database includes.
    pub(super) last: EntryId,
    /// The index of the last entry that the member knew to be committed.
    pub(super) commit: u64,
    /// The entries that the database lacks, without gaps.
    pub(super) tail: Vec<Entry>,
    /// All changes of the members, applied or not.
    pub(super) member_changes: Vec<Entry>,
    /// All requests of the v2 API, which the database never includes.
    pub(super) v2_requests: Vec<Entry>,
}

/// What has been read of a log.
///
/// # Invariants
/// - The indexes in `tail` are consecutive from `applied + 1`, and its terms never decrease.
/// - The indexes in `member_changes` ascend, and none is beyond the last entry.
/// - Neither has an entry that a later record has replaced.
#[derive(Debug, Default)]
pub(super) struct Wal {
    metadata: Option<Metadata>,
    /// The index of the last entry that the database includes.
    applied: u64,
    /// The term of that entry, or of the log's last one if it ends earlier. The database has a term too, but etcd 3.4
    /// leaves that of a restored snapshot there.
    applied_term: u64,
    tail: Vec<Entry>,
    member_changes: Vec<Entry>,
    v2_requests: Vec<Entry>,
    hard_state: HardState,
    /// The checksum of the last record; `None` before the first.
    crc: Option<u32>,
}

impl Wal {
    /// Starts to read the log of a database that includes the entries up to `applied`.
    pub(super) fn after(applied: u64) -> Self {
        assert!(applied < MAX_COUNTER, "the database reader should have checked the index");
        Self { applied, ..Self::default() }
    }

    /// Reads the next segment. Only the last one may end with a torn write.
    pub(super) fn read(&mut self, file: &dyn ReadFile, is_last: bool) -> Result<(), EtcdError> {
        let mut segment =
            Segment { file, size_bytes: file.size_bytes()? as usize, start: 0, window: Vec::new() };
        let mut offset = 0;
        while let Some(frame) = Frame::at(&mut segment, offset)? {
            let Some(record) = frame.record(&mut segment, self.crc)? else {
                let diagnosis = frame.diagnose(&mut segment)?;
                // A running etcd may have written this frame and later ones between the two reads.
                segment.window.clear();
                if let Some(frame) = Frame::at(&mut segment, offset)?
                    && frame.record(&mut segment, self.crc)?.is_some()
                {
                    continue;
                }
                return match diagnosis {
                    InvalidFrame::Unused => Ok(()),
                    InvalidFrame::Torn if is_last => Ok(()),
                    InvalidFrame::Torn | InvalidFrame::Corrupt => {
                        Err(corrupt(format!("the log has an invalid record at offset {offset}")))
                    }
                };
            };
            self.add(&record)?;
            self.crc = Some(record.crc);
            offset = frame.end;
        }
        Ok(())
    }

    /// Adds the next record, without checking its checksum.
    pub(super) fn add(&mut self, record: &Record) -> Result<(), EtcdError> {
        let data = &record.data;
        match record.kind {
            METADATA => {
                let metadata = decode("the log's metadata", data)?;
                if self.metadata.as_ref().is_some_and(|earlier| *earlier != metadata) {
                    return Err(corrupt("the segments of the log belong to different members"));
                }
                self.metadata = Some(metadata);
            }
            ENTRY => self.append(decode("a log entry", data)?)?,
            HARD_STATE => self.hard_state = decode("the log's state", data)?,
            SNAPSHOT => {
                let Snapshot { index, term } = decode("a snapshot in the log", data)?;
                if index <= self.applied {
                    self.applied_term = self.applied_term.max(term);
                }
            }
            CHECKSUM => {}
            kind => return Err(corrupt(format!("the log has a record of the unknown type {kind}"))),
        }
        Ok(())
    }

    /// An entry replaces those from its index on (Raft §5.3).
    fn append(&mut self, entry: Entry) -> Result<(), EtcdError> {
        let next = self.last_index() + 1;
        if entry.index > next {
            return Err(corrupt(format!("neither the database nor the log has entry {next}")));
        }

        self.truncate_from(entry.index);
        if self.tail.last().is_some_and(|previous| previous.term > entry.term) {
            return Err(corrupt(format!("the term decreases at entry {} of the log", entry.index)));
        }

        if entry.kind == MEMBER_CHANGE {
            self.member_changes.push(entry.clone());
        } else if v2::Request::from_entry(&entry.data).is_some() {
            self.v2_requests.push(entry.clone());
        }
        if entry.index <= self.applied {
            self.applied_term = entry.term;
        } else {
            self.tail.push(entry);
        }
        Ok(())
    }

    fn truncate_from(&mut self, index: u64) {
        for entries in [&mut self.tail, &mut self.member_changes, &mut self.v2_requests] {
            let kept = entries.partition_point(|entry| entry.index < index);
            entries.truncate(kept);
        }
    }

    fn last_index(&self) -> u64 {
        self.applied + self.tail.len() as u64
    }

    fn last_term(&self) -> u64 {
        self.tail.last().map_or(self.applied_term, |last| last.term)
    }

    /// Returns the log, once all segments have been read.
    pub(super) fn finish(mut self) -> Result<Log, EtcdError> {
        // A snapshot from the leader replaces the whole log, but the old entries stay in the file.
        if self.last_term() < self.applied_term {
            self.truncate_from(self.applied + 1);
        }
        self.assert_invariants();

        let index = self.last_index();
        let term = self.last_term();
        let Metadata { node, cluster } = self.metadata.unwrap_or_default();
        if self.tail.first().is_some_and(|first| first.term < self.applied_term) {
            return Err(corrupt("the log continues entries that a snapshot has replaced"));
        }
        if self.hard_state.commit > index {
            return Err(corrupt("neither the database nor the log has the last committed entries"));
        }
        if node == 0 || cluster == 0 {
            return Err(corrupt("the log lacks the member's id"));
        }
        if !(1..COUNTER_LIMIT).contains(&term) || !(1..COUNTER_LIMIT).contains(&index) {
            return Err(corrupt("the log lacks a valid last entry"));
        }

        Ok(Log {
            identity: Identity { cluster: ClusterId::new(cluster), node: NodeId::new(node) },
            last: EntryId::new(Term::new(term), LogIndex::new(index)),
            commit: self.hard_state.commit,
            tail: self.tail,
            member_changes: self.member_changes,
            v2_requests: self.v2_requests,
        })
    }

    fn assert_invariants(&self) {
        let indexes = self.tail.iter().map(|entry| entry.index);
        assert!(indexes.eq(self.applied + 1..=self.last_index()), "the tail has a gap");
        assert!(self.tail.is_sorted_by_key(|entry| entry.term), "a term in the tail decreases");

        let changes = &self.member_changes;
        assert!(changes.is_sorted_by(|one, next| one.index < next.index), "a replaced member change remains");
        assert!(
            changes.iter().all(|change| change.index <= self.last_index()),
            "a member change follows the last entry"
        );
    }
}

/// A file of the log, of which only a window is in memory.
struct Segment<'a> {
    file: &'a dyn ReadFile,
    size_bytes: usize,
    /// The offset of the window.
    start: usize,
    window: Vec<u8>,
}

impl Segment<'_> {
    /// Returns `None` if the range extends beyond the file.
    fn get(&mut self, range: Range<usize>) -> io::Result<Option<&[u8]>> {
        if range.end > self.size_bytes {
            return Ok(None);
        }
        if range.start < self.start || range.end > self.start + self.window.len() {
            self.start = range.start;
            self.window = vec![0; range.len().max(WINDOW_BYTES).min(self.size_bytes - range.start)];
            self.file.read_at(range.start as u64, &mut self.window)?;
        }
        Ok(Some(&self.window[range.start - self.start..range.end - self.start]))
    }

    /// Whether the frame of an entry or a hard state begins at `offset` or later.
    fn has_frame_from(&mut self, offset: usize) -> io::Result<bool> {
        for start in (offset..self.size_bytes).step_by(WINDOW_BYTES) {
            // The windows overlap, for a frame that begins at the end of one.
            let end = self.size_bytes.min(start + WINDOW_BYTES + SECTOR_BYTES);
            if self.get(start..end)?.is_some_and(has_frame) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// A frame as its length field describes it. It may extend beyond its segment.
struct Frame {
    start: usize,
    record_bytes: usize,
    /// The offset after the padding.
    end: usize,
}

/// Why a frame has no valid record.
enum InvalidFrame {
    /// It is the preallocated space after the last record.
    Unused,
    /// Its end has not reached the disk, and no later frame has.
    Torn,
    /// It was written in full, or a later frame was.
    Corrupt,
}

impl Frame {
    /// Returns `None` at the end of the segment.
    fn at(segment: &mut Segment<'_>, start: usize) -> io::Result<Option<Self>> {
        let field = segment.get(start..start + LENGTH_BYTES)?;
        let Some(field) = field.and_then(<[u8]>::first_chunk::<LENGTH_BYTES>) else { return Ok(None) };
        let length = u64::from_le_bytes(*field) & 0x00ff_ffff_ffff_ffff;
        let record_bytes = usize::try_from(length).unwrap_or(usize::MAX);
        let padding_bytes = usize::from(field[7] & 0b111);
        let end = (start + LENGTH_BYTES + padding_bytes).saturating_add(record_bytes);
        Ok(Some(Self { start, record_bytes, end }))
    }

    /// Returns the record, if it is complete and its checksum continues that of the previous one.
    fn record(&self, segment: &mut Segment<'_>, previous_crc: Option<u32>) -> io::Result<Option<Record>> {
        if self.record_bytes == 0 {
            return Ok(None);
        }
        let Some(padded) = segment.get(self.start + LENGTH_BYTES..self.end)? else { return Ok(None) };
        let Ok(record) = Record::decode(&padded[..self.record_bytes]) else { return Ok(None) };

        let expected_crc = if record.kind == CHECKSUM {
            // The first segment that is read need not be the first that was written.
            previous_crc.unwrap_or(record.crc)
        } else {
            crc32c::crc32c_append(previous_crc.unwrap_or(0), &record.data)
        };
        Ok(if record.crc == expected_crc { Some(record) } else { None })
    }

    /// Decides why [`Self::record`] has found none.
    fn diagnose(&self, segment: &mut Segment<'_>) -> io::Result<InvalidFrame> {
        let last_sector = (self.end - 1) / SECTOR_BYTES * SECTOR_BYTES;
        let last_part = segment.get(last_sector.max(self.start)..self.end)?;
        let is_end_written = last_part.is_some_and(|part| part.iter().any(|byte| *byte != 0));

        Ok(if is_end_written || segment.has_frame_from(self.start + LENGTH_BYTES)? {
            InvalidFrame::Corrupt
        } else if self.record_bytes == 0 {
            InvalidFrame::Unused
        } else {
            InvalidFrame::Torn
        })
    }
}

/// Whether the frame of an entry or a hard state begins somewhere in `bytes`.
fn has_frame(mut bytes: &[u8]) -> bool {
    // Most of the last segment is preallocated space, which is much faster to skip in blocks.
    while let Some(used) = bytes.strip_suffix(&[0; 4096]) {
        bytes = used;
    }
    (0..bytes.len()).step_by(LENGTH_BYTES).any(|offset| starts_like_frame(&bytes[offset..]))
}

/// A checksum cannot be verified after an invalid record, so this checks only the bytes that are predictable.
fn starts_like_frame(bytes: &[u8]) -> bool {
    const KIND_TAG: u8 = 0x08;
    const CRC_TAG: u8 = 0x10;
    // No record has 4 GiB, so the three high bytes of the length are zero.
    let [_, _, _, _, 0, 0, 0, padding, KIND_TAG, kind, CRC_TAG, ..] = *bytes else { return false };
    matches!(padding, 0 | 0x81..=0x87) && matches!(i64::from(kind), ENTRY | HARD_STATE)
}

#[cfg(test)]
mod tests;
