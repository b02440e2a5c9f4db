//! Segment files: their names, their header, and how they are made. `docs/FORMAT.md` has the byte table.
//!
//! A segment's header fills a page of its own, which is written once, when the file is prepared: no later
//! write can tear it. So an invalid header is corruption, whatever follows it.

use std::io;
use std::path::{Path, PathBuf};

use lograft_os::{Os, PAGE_BYTES, is_disk_full};
use lograft_types::{ClusterId, Identity, NodeId};

use super::record::{u32_at, u64_at};

/// The offset of a segment's first record.
pub(super) const FIRST_RECORD: u64 = PAGE_BYTES as u64;
/// The version of a segment's format. Older segments have the same layout, and are only read.
pub(crate) const SEGMENT_FORMAT: u32 = 6;
/// The largest segment: offsets have 32 bits in memory, and a reader may have to hold a whole segment.
pub(super) const MAX_SEGMENT_BYTES: u64 = 1 << 30;

const MAGIC: &[u8; 8] = b"LOGRAFT\x01";
const HEADER_BYTES: usize = 64;
const SUFFIX: &str = ".log";
const TEMPORARY_SUFFIX: &str = ".log.tmp";

/// The header of a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// The directory's format when the segment was prepared, but at most [`SEGMENT_FORMAT`].
    pub(super) format: u32,
    pub(super) identity: Identity,
    /// Counts up from 1; never reused.
    pub(super) id: u64,
    pub(super) size_bytes: u64,
    /// Mixed into the CRC of every record, so that a record is valid only in its own segment.
    pub(super) seed: u32,
}

/// Why a header is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderDefect {
    /// The header is missing or corrupt.
    Broken,
    /// A newer version of Lograft wrote the segment, in this format version.
    Newer(u32),
}

impl SegmentHeader {
    /// The header of a new segment.
    pub(super) fn new(identity: Identity, id: u64, size_bytes: u64) -> Self {
        Self { format: SEGMENT_FORMAT, identity, id, size_bytes, seed: seed(identity, id) }
    }

    pub(super) fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..8].copy_from_slice(MAGIC);
        bytes[8..12].copy_from_slice(&self.format.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.seed.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.identity.cluster.get().to_le_bytes());
        bytes[24..32].copy_from_slice(&self.identity.node.get().to_le_bytes());
        bytes[32..40].copy_from_slice(&self.id.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.size_bytes.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[..HEADER_BYTES - 4]);
        bytes[HEADER_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, HeaderDefect> {
        let bytes: &[u8; HEADER_BYTES] = bytes.first_chunk().ok_or(HeaderDefect::Broken)?;
        let crc = crc32c::crc32c(&bytes[..HEADER_BYTES - 4]);
        if &bytes[..8] != MAGIC || u32_at(bytes, HEADER_BYTES - 4) != crc {
            return Err(HeaderDefect::Broken);
        }
        let format = match u32_at(bytes, 8) {
            0 => return Err(HeaderDefect::Broken),
            format @ ..=SEGMENT_FORMAT => format,
            newer => return Err(HeaderDefect::Newer(newer)),
        };
        Ok(Self {
            format,
            identity: Identity {
                cluster: ClusterId::new(u64_at(bytes, 16)),
                node: NodeId::new(u64_at(bytes, 24)),
            },
            id: u64_at(bytes, 32),
            size_bytes: u64_at(bytes, 40),
            seed: u32_at(bytes, 12),
        })
    }
}

/// The seed of a segment's checksums. It can be derived again if the segment's header is corrupt.
pub(super) fn seed(identity: Identity, id: u64) -> u32 {
    crc32c::crc32c([identity.cluster.get(), identity.node.get(), id].map(u64::to_le_bytes).as_flattened())
}

/// The path of the segment with this id.
pub(super) fn segment_path(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("{id:016x}{SUFFIX}"))
}

/// The id in the name of a segment file; `None` for any other name.
pub(super) fn segment_id(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(SUFFIX)?;
    let id = u64::from_str_radix(digits, 16).ok()?;
    // Accept only the canonical name: any other is a manual copy. No segment has the id 0.
    (id > 0 && format!("{id:016x}") == digits).then_some(id)
}

/// Whether the name is that of a segment whose preparation was not finished.
pub(super) fn is_temporary(name: &str) -> bool {
    name.ends_with(TEMPORARY_SUFFIX)
}

/// The job of preparing a segment. It can run on any thread, and may be run again until it succeeds.
#[derive(Clone, Debug)]
pub struct Preparation<O: Os> {
    pub(super) os: O,
    pub(super) dir: PathBuf,
    pub(super) header: SegmentHeader,
    pub(super) size: SegmentSize,
}

/// Whether a segment has the normal size or was enlarged for a large entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SegmentSize {
    /// The normal size, which follows the length of the log and the rate of writes.
    Usual,
    /// Larger than normal, to fit a large entry.
    Enlarged,
}

/// A segment that is ready to be rolled into: allocated, durable under its name, mapped, and open
/// for readers. So rolling needs no file descriptor.
#[derive(Debug)]
pub struct PreparedSegment<O: Os> {
    pub(super) header: SegmentHeader,
    pub(super) segment: O::Segment,
    pub(super) file: O::File,
}

impl<O: Os> Preparation<O> {
    /// Whether running the job again is pointless after this error: the disk has no space for an enlarged segment,
    /// but may have space for a usual one.
    pub fn is_hopeless(&self, error: &io::Error) -> bool {
        self.size == SegmentSize::Enlarged && is_disk_full(error)
    }

    /// Prepares the segment under a temporary name, flushes it, renames it, syncs the directory.
    ///
    /// # Errors
    /// Fails on any I/O error. The job may be run again.
    pub fn run(&self) -> io::Result<PreparedSegment<O>> {
        let path = segment_path(&self.dir, self.header.id);
        let temporary = path.with_extension("log.tmp");
        self.os.prepare(&temporary, &self.header.encode(), self.header.size_bytes)?;
        self.os.rename(&temporary, &path)?;
        self.os.sync_dir(&self.dir)?;
        let segment = self.os.map(&path)?;
        let file = self.os.open(&path)?;
        Ok(PreparedSegment { header: self.header, segment, file })
    }
}
