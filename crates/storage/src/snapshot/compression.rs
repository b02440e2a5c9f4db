//! Stores the bytes of a snapshot as zstd frames, which `zstd -dc` turns back into the plain file.
//!
//! Offsets, checksums and the id remain those of the plain bytes. A block's lines and its end line have separate
//! frames, so opening a snapshot decompresses little, and blocks can be read independently. The file ends with a table
//! of its frames, which zstd skips. The table has a CRC for each, because zstd ignores some bits of a frame.

use std::fmt;
use std::ops::Range;
use std::path::Path;

use lograft_os::ReadFile;
use memchr::memmem;

use super::crc;
use super::error::SnapshotError;
use super::format::SnapshotId;

/// What matters more in the compression of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// A small file.
    Space,
    /// Little CPU time. The file gets about half as large again, in a third of the time.
    Speed,
}

/// The most plain bytes of a frame. Only a block with a very long line needs several.
const MAX_FRAME_BYTES: usize = 2 << 20;

/// How every zstd frame begins.
const FRAME_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// The first of the numbers that mark a skippable frame.
const TABLE_MAGIC: u32 = 0x184d_2a50;

/// The table's magic and length.
const TABLE_HEAD_BYTES: usize = 8;
/// A frame's stored size, plain size and CRC.
const ROW_BYTES: usize = 12;
/// The snapshot's CRC, the number of frames, and the table's CRC.
const TABLE_END_BYTES: usize = 12;

/// Turns the plain bytes of a snapshot into its stored ones. The result does not depend on how the lines are divided
/// among the calls.
pub(super) struct Compressor {
    zstd: zstd::bulk::Compressor<'static>,
    /// The plain bytes of the next frame.
    pending: Vec<u8>,
    /// The table's rows so far.
    rows: Vec<[u32; 3]>,
}

impl fmt::Debug for Compressor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Compressor").field("frames", &self.rows.len()).finish_non_exhaustive()
    }
}

impl Compressor {
    pub(super) fn new(priority: Priority) -> Self {
        let level = match priority {
            Priority::Space => 1,
            Priority::Speed => -4,
        };
        let zstd = zstd::bulk::Compressor::new(level).expect("zstd should support this level");
        Self { zstd, pending: Vec::new(), rows: Vec::new() }
    }

    /// Takes whole lines, and appends the frames that they complete to `out`.
    pub(super) fn add(&mut self, mut lines: &[u8], out: &mut Vec<u8>) {
        while let Some(end_line) = find_block_end(lines) {
            for part in [&lines[..end_line.start], &lines[end_line.clone()]] {
                self.extend(part, out);
                self.end_frame(out);
            }
            lines = &lines[end_line.end..];
        }
        self.extend(lines, out);
    }

    /// Appends the last frame and the table to `out`.
    pub(super) fn finish(&mut self, id: SnapshotId, out: &mut Vec<u8>) {
        self.end_frame(out);

        let start = out.len();
        let head = [TABLE_MAGIC, (self.rows.len() * ROW_BYTES + TABLE_END_BYTES) as u32];
        let end = [id.crc32c, self.rows.len() as u32];
        for number in head.iter().chain(self.rows.as_flattened()).chain(&end) {
            out.extend_from_slice(&number.to_le_bytes());
        }
        let crc32c = crc32c::crc32c(&out[start..]);
        out.extend_from_slice(&crc32c.to_le_bytes());
    }

    fn extend(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) {
        while let Some((filling, rest)) = bytes.split_at_checked(MAX_FRAME_BYTES - self.pending.len()) {
            self.pending.extend_from_slice(filling);
            self.end_frame(out);
            bytes = rest;
        }
        self.pending.extend_from_slice(bytes);
    }

    fn end_frame(&mut self, out: &mut Vec<u8>) {
        if self.pending.is_empty() {
            return;
        }
        let frame = self.zstd.compress(&self.pending).expect("zstd should compress any bytes");
        self.rows.push([frame.len() as u32, self.pending.len() as u32, crc32c::crc32c(&frame)]);
        out.extend_from_slice(&frame);
        self.pending.clear();
    }
}

/// Finds the first line that ends a block.
fn find_block_end(lines: &[u8]) -> Option<Range<usize>> {
    let start = memmem::find_iter(lines, b"{\"block\":").find(|&at| at == 0 || lines[at - 1] == b'\n')?;
    let length = memchr::memchr(b'\n', &lines[start..])? + 1;
    Some(start..start + length)
}

/// The frames of a compressed snapshot.
#[derive(Debug)]
pub(super) struct FrameTable {
    frames: Vec<ZstdFrame>,
    /// The CRC in the id of the snapshot.
    snapshot_crc32c: u32,
    /// The CRC of all stored bytes, including the table.
    stored_crc32c: u32,
}

#[derive(Debug)]
struct ZstdFrame {
    stored: Range<u64>,
    plain: Range<u64>,
    crc32c: u32,
}

/// A file as it is stored, and its name for errors.
pub(super) struct StoredFile<'a, F> {
    pub(super) path: &'a Path,
    pub(super) file: &'a F,
}

impl<F: ReadFile> StoredFile<'_, F> {
    pub(super) fn size_bytes(&self) -> Result<u64, SnapshotError> {
        self.file.size_bytes().map_err(SnapshotError::io("read", self.path))
    }

    /// Reads bytes that are within the file's size.
    pub(super) fn read(&self, offset: u64, count: usize) -> Result<Vec<u8>, SnapshotError> {
        let mut bytes = vec![0; count];
        self.file.read_at(offset, &mut bytes).map_err(SnapshotError::io("read", self.path))?;
        Ok(bytes)
    }

    /// Checks that `crc32c`, which covers all stored bytes, is that of the snapshot `id`.
    pub(super) fn check_crc(
        &self,
        crc32c: u32,
        id: SnapshotId,
        table: Option<&FrameTable>,
    ) -> Result<(), SnapshotError> {
        let is_intact = match table {
            Some(table) => (table.snapshot_crc32c, table.stored_crc32c) == (id.crc32c, crc32c),
            None => id.whole_file_crc() == crc32c,
        };
        if is_intact { Ok(()) } else { Err(self.corrupt("the checksum of the file is wrong")) }
    }

    pub(super) fn corrupt(&self, reason: impl Into<String>) -> SnapshotError {
        SnapshotError::Corrupt { path: self.path.to_owned(), reason: reason.into() }
    }
}

impl FrameTable {
    /// Reads and checks the table; `None` if the file is not compressed.
    pub(super) fn read(file: &StoredFile<'_, impl ReadFile>) -> Result<Option<Self>, SnapshotError> {
        let size_bytes = file.size_bytes()?;
        if size_bytes < TABLE_END_BYTES as u64 || file.read(0, FRAME_MAGIC.len())? != FRAME_MAGIC {
            return Ok(None);
        }
        let invalid = || file.corrupt("the table of its compressed frames is missing or invalid");

        let end = file.read(size_bytes - TABLE_END_BYTES as u64, TABLE_END_BYTES)?;
        let rows_bytes = u64::from(u32_at(&end, 4)) * ROW_BYTES as u64;
        let table_bytes = rows_bytes + (TABLE_HEAD_BYTES + TABLE_END_BYTES) as u64;
        let table_start = size_bytes.checked_sub(table_bytes).ok_or_else(invalid)?;
        // A corrupt count must not make this read most of the file into memory.
        if u32_at(&file.read(table_start, 4)?, 0) != TABLE_MAGIC {
            return Err(invalid());
        }
        let table = file.read(table_start, table_bytes as usize)?;
        if crc32c::crc32c(&table[..table.len() - 4]) != u32_at(&end, 8) {
            return Err(invalid());
        }

        let mut frames = Vec::new();
        let mut stored = 0..0;
        let mut plain = 0..0;
        let mut stored_crc32c = 0;
        for row in table[TABLE_HEAD_BYTES..table.len() - TABLE_END_BYTES].chunks_exact(ROW_BYTES) {
            let [stored_bytes, plain_bytes, crc32c] = [0, 4, 8].map(|offset| u32_at(row, offset));
            if !(1..=MAX_FRAME_BYTES).contains(&(plain_bytes as usize)) {
                return Err(invalid());
            }
            stored = stored.end..stored.end + u64::from(stored_bytes);
            plain = plain.end..plain.end + u64::from(plain_bytes);
            stored_crc32c = crc::combine(stored_crc32c, crc32c, stored_bytes as usize);
            frames.push(ZstdFrame { stored: stored.clone(), plain: plain.clone(), crc32c });
        }
        if stored.end != table_start {
            return Err(invalid());
        }
        let stored_crc32c = crc32c::crc32c_append(stored_crc32c, &table);
        Ok(Some(Self { frames, snapshot_crc32c: u32_at(&end, 0), stored_crc32c }))
    }

    /// The size of the plain file.
    pub(super) fn plain_bytes(&self) -> u64 {
        self.frames.last().map_or(0, |last| last.plain.end)
    }

    /// The plain offset of the frame that holds the plain byte at `offset`.
    pub(super) fn frame_start(&self, offset: u64) -> u64 {
        self.frames_from(offset).first().map_or(offset, |frame| frame.plain.start)
    }

    /// Reads plain bytes that are within [`Self::plain_bytes`], and checks the frames that hold them.
    pub(super) fn read_plain(
        &self,
        file: &StoredFile<'_, impl ReadFile>,
        offset: u64,
        count: usize,
    ) -> Result<Vec<u8>, SnapshotError> {
        let end = offset + count as u64;
        let mut bytes = Vec::new();
        for frame in self.frames_from(offset).iter().take_while(|frame| frame.plain.start < end) {
            let stored = file.read(frame.stored.start, (frame.stored.end - frame.stored.start) as usize)?;
            let before = bytes.len();
            let plain_bytes = (frame.plain.end - frame.plain.start) as usize;
            bytes.resize(before + plain_bytes, 0);
            if crc32c::crc32c(&stored) != frame.crc32c
                || zstd::bulk::decompress_to_buffer(&stored, &mut bytes[before..]).ok() != Some(plain_bytes)
            {
                let offset = frame.stored.start;
                return Err(file.corrupt(format!("the compressed frame at offset {offset} is invalid")));
            }
        }

        let skipped = (offset - self.frame_start(offset)) as usize;
        bytes.truncate(skipped + count);
        bytes.drain(..skipped);
        Ok(bytes)
    }

    fn frames_from(&self, offset: u64) -> &[ZstdFrame] {
        &self.frames[self.frames.partition_point(|frame| frame.plain.end <= offset)..]
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}
