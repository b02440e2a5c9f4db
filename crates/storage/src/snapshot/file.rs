//! A snapshot that is open for reading.
//!
//! Opening checks the frame: the trailer, the last line of every block, the CRC of the whole file as computed from
//! those of the blocks, and the first block, which holds the header. Every other block is checked when it is read. So
//! reading all blocks checks every bit of the file, in any order and on any number of threads.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lograft_os::{Os, ReadFile};
use lograft_types::ClusterId;

use super::compression::{FrameTable, StoredFile};
use super::crc;
use super::error::SnapshotError;
use super::format::{
    BackupStamp, BlockEnd, Defect, MAX_BLOCK_END_BYTES, MAX_HEADER_BYTES, SnapshotHeader, SnapshotId,
    Trailer, newer_format,
};

/// The search for the last line begins with this many bytes at the end of the file.
const TAIL_BYTES: u64 = 4096;

/// The size of one read of a scrub.
const SCRUB_BYTES: u64 = 1 << 20;

/// An open snapshot whose frame is valid. Clones share the open file, which stays readable after its removal.
#[derive(Debug)]
pub struct SnapshotFile<O: Os> {
    path: PathBuf,
    opened: Arc<OpenFile<O::File>>,
}

#[derive(Debug)]
struct OpenFile<F> {
    file: F,
    /// `None` if the file is not compressed.
    table: Option<FrameTable>,
    id: SnapshotId,
    header: SnapshotHeader,
    /// The length of the header's line.
    header_bytes: usize,
    stored_bytes: u64,
    plain_bytes: u64,
    blocks: Vec<Block>,
    stamp: Option<BackupStamp>,
}

/// The position and end line of a snapshot block.
#[derive(Clone, Copy, Debug)]
struct Block {
    start: u64,
    /// The offset of the block's end line.
    lines_end: u64,
    end: BlockEnd,
}

/// The lines of one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotBlock {
    /// The lines of the state, each with its newline.
    pub lines: Vec<u8>,
    /// The number of key lines, according to the block's end line.
    pub keys: u64,
}

impl<O: Os> SnapshotFile<O> {
    /// Opens a file and checks its frame. With `cluster`, the file must belong to that cluster.
    ///
    /// # Errors
    /// Fails if the file is unreadable, corrupt, from a newer version, or from another cluster.
    pub fn open(os: &O, path: &Path, cluster: Option<ClusterId>) -> Result<Self, SnapshotError> {
        Self::open_as(os, path, path, cluster)
    }

    /// Like [`Self::open`], but opens the temporary path `location` and names `path` in errors.
    ///
    /// # Errors
    /// Fails if the file is unreadable, corrupt, from a newer version, or from another cluster.
    pub fn open_as(
        os: &O,
        location: &Path,
        path: &Path,
        cluster: Option<ClusterId>,
    ) -> Result<Self, SnapshotError> {
        let file = os.open(location).map_err(SnapshotError::io("open", path))?;
        let opened = OpenFile::check(path, file)?;
        match cluster {
            Some(expected) if expected != opened.header.cluster => {
                Err(SnapshotError::Foreign { path: path.to_owned(), found: opened.header.cluster, expected })
            }
            Some(_) | None => Ok(Self { path: path.to_owned(), opened: Arc::new(opened) }),
        }
    }

    /// Rereads the snapshot `id` in `dir` from the disk, past the page cache. Calls `progress` with the size of each
    /// read; it may block to set the pace, or end the check early.
    ///
    /// # Errors
    /// Fails if the file is missing, unreadable or corrupt.
    pub fn scrub(
        os: &O,
        dir: &Path,
        id: SnapshotId,
        progress: &mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Result<(), SnapshotError> {
        let path = &super::snapshot_path(dir, id.index);
        let file = &os.open_uncached(path).map_err(SnapshotError::io("open", path))?;
        let stored = StoredFile { path, file };
        let table = FrameTable::read(&stored)?;
        let size_bytes = stored.size_bytes()?;
        let mut crc32c = 0;
        for offset in (0..size_bytes).step_by(SCRUB_BYTES as usize) {
            let count = SCRUB_BYTES.min(size_bytes - offset);
            crc32c = crc32c::crc32c_append(crc32c, &stored.read(offset, count as usize)?);
            if progress(count).is_break() {
                return Ok(());
            }
        }
        stored.check_crc(crc32c, id, table.as_ref())
    }

    /// Returns the snapshot's path, as used in error messages.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the snapshot's id: its last included index and its checksum.
    pub fn id(&self) -> SnapshotId {
        self.opened.id
    }

    /// Returns the header, which was validated when the snapshot was opened.
    pub fn header(&self) -> &SnapshotHeader {
        &self.opened.header
    }

    /// Returns the snapshot's size as it is stored, excluding any trailing backup stamp.
    pub fn size_bytes(&self) -> u64 {
        self.opened.stored_bytes
    }

    /// Returns the size that the snapshot has without compression.
    pub fn plain_bytes(&self) -> u64 {
        self.opened.plain_bytes
    }

    /// Returns the backup stamp (time and version); `None` if the file has none.
    pub fn stamp(&self) -> Option<&BackupStamp> {
        self.opened.stamp.as_ref()
    }

    /// Returns the number of blocks, which is at least one.
    pub fn blocks(&self) -> usize {
        self.opened.blocks.len()
    }

    /// Reads a block and checks it. Blocks can be read in any order and by several threads.
    ///
    /// # Errors
    /// Fails if the block cannot be read or is corrupt.
    ///
    /// # Panics
    /// Panics if there is no such block.
    pub fn read_block(&self, block: usize) -> Result<SnapshotBlock, SnapshotError> {
        let location = &self.opened.blocks[block];
        let mut lines = self.frame().read_lines(location)?;
        if block == 0 {
            lines.drain(..self.opened.header_bytes);
        }
        Ok(SnapshotBlock { lines, keys: location.end.keys })
    }

    /// Reads and checks all blocks. If it succeeds, every bit of the file is as it was written.
    ///
    /// # Errors
    /// Fails if any block cannot be read or is corrupt.
    pub fn verify(&self) -> Result<(), SnapshotError> {
        (0..self.blocks()).try_for_each(|block| self.read_block(block).map(drop))
    }

    /// Reads up to `max_bytes` stored bytes of the file, to send or copy it: fewer at its end, none past it. They
    /// are not checked: the receiver checks the whole file.
    ///
    /// # Errors
    /// Fails on any I/O error.
    pub fn read_bytes(&self, offset: u64, max_bytes: usize) -> Result<Vec<u8>, SnapshotError> {
        let left = self.size_bytes().saturating_sub(offset);
        let count = usize::try_from(left).unwrap_or(usize::MAX).min(max_bytes);
        if count == 0 {
            return Ok(Vec::new());
        }
        self.frame().stored.read(offset, count)
    }

    /// Streams the stored bytes. The final bytes are returned only if the whole file's checksum matches.
    pub fn into_bytes(self) -> SnapshotBytes<O> {
        SnapshotBytes { file: self, offset: 0, crc32c: 0 }
    }

    /// Builds a [`SnapshotError::Corrupt`] for this file, for the code that parses the state lines.
    pub fn corrupt(&self, reason: impl Into<String>) -> SnapshotError {
        self.frame().corrupt(reason)
    }

    /// Builds a [`SnapshotError::Newer`] for this file, for a state line that has a valid checksum but unsupported
    /// contents.
    pub fn newer(&self, reason: impl Into<String>) -> SnapshotError {
        let needed = self.stamp().map(|stamp| stamp.version.clone());
        SnapshotError::Newer { path: self.path.clone(), reason: reason.into(), needed }
    }

    /// Updates the path after a rename.
    pub(super) fn at(self, path: PathBuf) -> Self {
        Self { path, ..self }
    }

    fn frame(&self) -> Frame<'_, O::File> {
        let stored = StoredFile { path: &self.path, file: &self.opened.file };
        Frame { stored, table: self.opened.table.as_ref() }
    }
}

/// Streams and checks a snapshot for a consumer that cannot verify it. See [`SnapshotFile::into_bytes`].
#[derive(Debug)]
pub struct SnapshotBytes<O: Os> {
    file: SnapshotFile<O>,
    offset: u64,
    /// The running checksum of the bytes before `offset`.
    crc32c: u32,
}

impl<O: Os> SnapshotBytes<O> {
    /// Returns up to `max_bytes` more bytes, or none at the end of the snapshot.
    ///
    /// # Errors
    /// Fails on any I/O error. On a checksum mismatch, returns [`SnapshotError::Corrupt`] instead of the final bytes.
    pub fn next(&mut self, max_bytes: usize) -> Result<Vec<u8>, SnapshotError> {
        let bytes = self.file.read_bytes(self.offset, max_bytes)?;
        self.offset += bytes.len() as u64;
        self.crc32c = crc32c::crc32c_append(self.crc32c, &bytes);
        if self.offset == self.file.size_bytes() {
            let Frame { stored, table } = self.file.frame();
            stored.check_crc(self.crc32c, self.file.id(), table)?;
        }
        Ok(bytes)
    }
}

impl<O: Os> Clone for SnapshotFile<O> {
    fn clone(&self) -> Self {
        Self { path: self.path.clone(), opened: Arc::clone(&self.opened) }
    }
}

impl<F: ReadFile> OpenFile<F> {
    /// Checks the frame of a file.
    fn check(path: &Path, file: F) -> Result<Self, SnapshotError> {
        let stored = StoredFile { path, file: &file };
        let table = FrameTable::read(&stored)?;
        let file_bytes = stored.size_bytes()?;
        let size_bytes = table.as_ref().map_or(file_bytes, FrameTable::plain_bytes);
        let frame = Frame { stored, table: table.as_ref() };
        let Ends { trailer, trailer_start, stamp, size_bytes } = match frame.read_ends(size_bytes) {
            Ok(ends) => ends,
            Err(error) => {
                // A newer format may have any trailer, so check the format number. With a valid trailer that is not
                // needed: a higher number may then be corruption, which a checksum will reveal.
                let count = usize::try_from(size_bytes).unwrap_or(usize::MAX).min(MAX_HEADER_BYTES);
                let newer = newer_format(&frame.read(0, count)?);
                return Err(newer.map_or(error, |format| frame.defect(Defect::newer_format_version(format))));
            }
        };
        let blocks = frame.read_block_ends(&trailer, trailer_start)?;
        // The header is in the first block, so its CRC is known to be right when it is parsed.
        let first = frame.read_lines(&blocks[0])?;
        let header_bytes =
            first.iter().take(MAX_HEADER_BYTES).position(|byte| *byte == b'\n').map(|at| at + 1);
        let header_bytes = header_bytes.ok_or_else(|| frame.corrupt("the snapshot header is missing"))?;
        let header = SnapshotHeader::decode(&first[..header_bytes]).map_err(|defect| frame.defect(defect))?;
        if header.keys != trailer.end.keys {
            let reason = format!(
                "the header counts {} keys, but the trailer counts {}",
                header.keys, trailer.end.keys
            );
            return Err(frame.corrupt(reason));
        }
        let id = SnapshotId { index: header.last.index, crc32c: trailer.crc32c };
        let stored_bytes = if table.is_some() { file_bytes } else { size_bytes };
        Ok(Self {
            file,
            table,
            id,
            header,
            header_bytes,
            stored_bytes,
            plain_bytes: size_bytes,
            blocks,
            stamp,
        })
    }
}

/// A snapshot's trailer and optional backup stamp.
struct Ends {
    trailer: Trailer,
    trailer_start: u64,
    stamp: Option<BackupStamp>,
    /// Where the trailer ends.
    size_bytes: u64,
}

/// Reads and validates a snapshot's frame: blocks, trailer and backup stamp. Its offsets are those of the plain bytes.
struct Frame<'a, F> {
    stored: StoredFile<'a, F>,
    table: Option<&'a FrameTable>,
}

impl<F: ReadFile> Frame<'_, F> {
    fn read_ends(&self, size_bytes: u64) -> Result<Ends, SnapshotError> {
        let last = self.read_last_line(size_bytes)?;
        let stamp = BackupStamp::decode(&last).map_err(|defect| self.defect(defect))?;
        let (last, size_bytes) = if stamp.is_some() {
            let size_bytes = size_bytes - last.len() as u64;
            (self.read_last_line(size_bytes)?, size_bytes)
        } else {
            (last, size_bytes)
        };
        let (trailer, trailer_start) = self.check_trailer(&last, size_bytes)?;
        Ok(Ends { trailer, trailer_start, stamp, size_bytes })
    }

    /// The last line of the first `size_bytes` bytes.
    fn read_last_line(&self, size_bytes: u64) -> Result<Vec<u8>, SnapshotError> {
        let mut count = TAIL_BYTES;
        loop {
            count = count.min(size_bytes);
            let tail = self.read(size_bytes - count, usize::try_from(count).unwrap_or(usize::MAX))?;
            let last = tail.len().saturating_sub(1);
            match tail[..last].iter().rposition(|byte| *byte == b'\n') {
                Some(before) => return Ok(tail[before + 1..].to_vec()),
                None if count == size_bytes => return Err(self.corrupt("the file is truncated")),
                None => count = count.saturating_mul(8),
            }
        }
    }

    /// Decodes and validates the trailer. Also returns its offset.
    fn check_trailer(&self, line: &[u8], size_bytes: u64) -> Result<(Trailer, u64), SnapshotError> {
        let trailer = Trailer::decode(line).map_err(|defect| self.defect(defect))?;
        let start = size_bytes - line.len() as u64;
        let blocks = &trailer.end.blocks;
        let rise = blocks.is_sorted_by(|before, after| before < after);
        if trailer.end.bytes != start
            || blocks.first() != Some(&0)
            || !rise
            || blocks.last().is_none_or(|last| *last >= start)
        {
            return Err(self.corrupt("the trailer does not match the file's layout"));
        }
        Ok((trailer, start))
    }

    /// Reads the last line of every block, and checks them against the last line of the file.
    fn read_block_ends(&self, trailer: &Trailer, trailer_start: u64) -> Result<Vec<Block>, SnapshotError> {
        let starts = &trailer.end.blocks;
        let mut blocks = Vec::with_capacity(starts.len());
        let mut crc32c = 0;
        let mut keys = 0_u64;
        let ends = starts[1..].iter().copied().chain([trailer_start]);
        for ((&start, end), number) in starts.iter().zip(ends).zip(0..) {
            // Reading before the end line would decompress the whole block.
            let earliest = self.table.map_or(start, |table| table.frame_start(end - 1).max(start));
            let count = MAX_BLOCK_END_BYTES.min(usize::try_from(end - earliest).unwrap_or(usize::MAX));
            let tail = self.read(end - count as u64, count)?;
            let before = tail[..count - 1].iter().rposition(|byte| *byte == b'\n');
            let line = before.map_or(&tail[..], |before| &tail[before + 1..]);
            let block_end = BlockEnd::decode(line).map_err(|defect| self.defect(defect))?;
            if block_end.block != number {
                return Err(
                    self.corrupt(format!("found block {} instead of block {number}", block_end.block))
                );
            }
            let lines_end = end - line.len() as u64;
            let lines =
                usize::try_from(lines_end - start).map_err(|_| self.corrupt("a block is too long"))?;
            crc32c = crc::combine(crc32c, block_end.crc32c, lines);
            crc32c = crc32c::crc32c_append(crc32c, line);
            keys = keys.saturating_add(block_end.keys);
            blocks.push(Block { start, lines_end, end: block_end });
        }
        if keys != trailer.end.keys {
            let reason =
                format!("the blocks contain {keys} keys, but the trailer counts {}", trailer.end.keys);
            return Err(self.corrupt(reason));
        }
        if trailer.expected_crc(crc32c) != trailer.crc32c {
            return Err(self.corrupt("the checksum of the file is wrong"));
        }
        Ok(blocks)
    }

    /// Reads the bytes of a block before its last line, and checks their CRC.
    fn read_lines(&self, block: &Block) -> Result<Vec<u8>, SnapshotError> {
        let count = usize::try_from(block.lines_end - block.start).unwrap_or(usize::MAX);
        let lines = self.read(block.start, count)?;
        if crc32c::crc32c(&lines) != block.end.crc32c {
            return Err(self.corrupt(format!("the checksum of block {} is wrong", block.end.block)));
        }
        Ok(lines)
    }

    /// Reads bytes that are within the plain size.
    fn read(&self, offset: u64, count: usize) -> Result<Vec<u8>, SnapshotError> {
        match self.table {
            Some(table) => table.read_plain(&self.stored, offset, count),
            None => self.stored.read(offset, count),
        }
    }

    fn corrupt(&self, reason: impl Into<String>) -> SnapshotError {
        self.stored.corrupt(reason)
    }

    fn defect(&self, defect: Defect) -> SnapshotError {
        match defect {
            Defect::Newer(reason) => {
                SnapshotError::Newer { path: self.stored.path.to_owned(), reason, needed: None }
            }
            Defect::Corrupt(reason) => self.corrupt(reason),
        }
    }
}
