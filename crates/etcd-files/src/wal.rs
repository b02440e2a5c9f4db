//! A reader for etcd's write-ahead log, which keeps the entries that the database does not include yet.
//!
//! A segment is a sequence of frames, followed by zeros. A frame is a length of 7 bytes, a byte with the amount of
//! padding, a record, and padding to a multiple of 8 bytes. Each record has the CRC-32C of the data of all so far.
//!
//! The files are untrusted. Work is linear in their size.

use lograft_types::MAX_COUNTER;
use prost::Message;

use super::state::decode;
use super::{EtcdError, corrupt};

const LENGTH_BYTES: usize = 8;
const SECTOR_BYTES: usize = 512;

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

#[derive(Message)]
pub(super) struct Metadata {
    #[prost(uint64, tag = "1")]
    pub(super) node: u64,
    #[prost(uint64, tag = "2")]
    pub(super) cluster: u64,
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
pub(super) struct HardState {
    #[prost(uint64, tag = "3")]
    pub(super) commit: u64,
}

#[derive(Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
}

/// What has been read of a log.
#[derive(Debug, Default)]
pub(super) struct Wal {
    pub(super) metadata: Metadata,
    /// The index of the last entry that the database includes.
    applied: u64,
    /// The term of that entry, or of the log's last one if it ends earlier. The database has a term too, but etcd 3.4
    /// leaves that of a restored snapshot there.
    pub(super) applied_term: u64,
    /// The entries after it, without gaps.
    pub(super) tail: Vec<Entry>,
    /// All changes of the members, applied or not.
    pub(super) member_changes: Vec<Entry>,
    pub(super) hard_state: HardState,
    crc: Option<u32>,
}

impl Wal {
    pub(super) fn after(applied: u64) -> Self {
        Self { applied, ..Self::default() }
    }

    /// Reads the next segment. Only the last one may end with a torn write.
    pub(super) fn read(&mut self, segment: &[u8], is_last: bool) -> Result<(), EtcdError> {
        let mut at = 0;
        while let Some((head, rest)) = segment[at..].split_first_chunk::<LENGTH_BYTES>() {
            let length = usize::try_from(u64::from_le_bytes(*head) << 8 >> 8).unwrap_or(usize::MAX);
            let end = (at + LENGTH_BYTES).saturating_add(length).saturating_add(usize::from(head[7] & 7));
            let record = rest
                .get(..length)
                .filter(|_| length > 0 && end <= segment.len())
                .and_then(|bytes| Record::decode(bytes).ok());
            let Some(record) = record.filter(|record| record.crc == self.expected_crc(record)) else {
                let last_sector = segment.get(((end - 1) / SECTOR_BYTES * SECTOR_BYTES).max(at)..end);
                let is_unwritten = last_sector.unwrap_or_default().iter().all(|byte| *byte == 0);
                if is_unwritten && (is_last || length == 0) && !has_frame(rest) {
                    return Ok(());
                }
                return Err(corrupt(format!("the log has an invalid record at offset {at}")));
            };
            (self.crc, at) = (Some(record.crc), end);
            self.add(&record)?;
        }
        Ok(())
    }

    fn expected_crc(&self, record: &Record) -> u32 {
        if record.kind == CHECKSUM {
            self.crc.unwrap_or(record.crc)
        } else {
            crc32c::crc32c_append(self.crc.unwrap_or(0), &record.data)
        }
    }

    pub(super) fn add(&mut self, Record { kind, data, .. }: &Record) -> Result<(), EtcdError> {
        match *kind {
            METADATA => self.metadata = decode("the log's metadata", data)?,
            ENTRY => self.append(decode("a log entry", data)?)?,
            HARD_STATE => self.hard_state = decode("the log's state", data)?,
            SNAPSHOT => {
                let Snapshot { index, term } = decode("a snapshot in the log", data)?;
                if index <= self.applied {
                    self.applied_term = self.applied_term.max(term);
                }
            }
            CHECKSUM => {}
            _ => return Err(corrupt(format!("the log has a record of the unknown type {kind}"))),
        }
        Ok(())
    }

    /// An entry replaces those from its index on (Raft §5.3).
    fn append(&mut self, entry: Entry) -> Result<(), EtcdError> {
        let next = self.applied + 1 + self.tail.len() as u64;
        if entry.index > next.min(MAX_COUNTER) {
            return Err(corrupt(format!("neither the database nor the log has entry {next}")));
        }
        while self.member_changes.pop_if(|change| change.index >= entry.index).is_some() {}
        self.member_changes.extend((entry.kind == MEMBER_CHANGE).then(|| entry.clone()));
        self.tail.truncate(entry.index.saturating_sub(self.applied + 1) as usize);
        if entry.index <= self.applied {
            self.applied_term = entry.term;
        }
        self.tail.extend((entry.index > self.applied).then_some(entry));
        Ok(())
    }
}

/// Whether the frame of an entry or a hard state begins somewhere in `bytes`. What precedes it was no torn write.
fn has_frame(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    let unused: usize = bytes.rchunks(ZEROS.len()).take_while(|block| *block == ZEROS).map(<[u8]>::len).sum();
    (0..bytes.len() - unused)
        .step_by(LENGTH_BYTES)
        .any(|at| matches!(bytes[at..], [_, _, _, _, 0, 0, 0, 0 | 0x81..=0x87, 8, 2 | 3, 16, ..]))
}
