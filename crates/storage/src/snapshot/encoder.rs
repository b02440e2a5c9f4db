//! Encodes a snapshot from its header and the state lines.
//!
//! Where a block ends depends only on the lines, not on how many are supplied at a time.

use std::fmt;

use super::error::SnapshotError;
use super::format::{BlockEnd, End, SnapshotHeader, SnapshotId, Trailer};

/// A block ends with the line that brings it to this many bytes.
const BLOCK_BYTES: u64 = 1 << 20;

/// A source of state lines: each call appends about 64 KiB, or nothing at the end. The lines always come from a store,
/// even when a snapshot is rewritten from another one, so that external input is validated before it is written.
pub type Lines = Box<dyn FnMut(&mut Vec<u8>) -> Result<(), SnapshotError> + Send>;

/// Produces a snapshot's bytes incrementally. The same state always yields the same bytes.
pub struct SnapshotStream {
    lines: Lines,
    pub(super) header: SnapshotHeader,
    block_bytes: u64,
    /// The number of bytes encoded so far.
    bytes: u64,
    keys: u64,
    crc32c: u32,
    /// Where each block begins; the last one is not complete.
    blocks: Vec<u64>,
    block_keys: u64,
    block_crc32c: u32,
}

impl fmt::Debug for SnapshotStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotStream").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl SnapshotStream {
    /// Creates a stream that encodes this header and these state lines.
    pub fn new(header: SnapshotHeader, lines: Lines) -> Self {
        Self::with_blocks(header, lines, BLOCK_BYTES)
    }

    pub(super) fn with_blocks(header: SnapshotHeader, lines: Lines, block_bytes: u64) -> Self {
        Self {
            lines,
            header,
            block_bytes,
            bytes: 0,
            keys: 0,
            crc32c: 0,
            blocks: Vec::new(),
            block_keys: 0,
            block_crc32c: 0,
        }
    }

    /// The number of bytes produced so far.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends the next bytes, about 64 KiB. Returns the snapshot's id together with the last bytes.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    ///
    /// # Panics
    /// Panics if the number of keys differs from the header's, or if the header is invalid.
    pub fn next(&mut self, out: &mut Vec<u8>) -> Result<Option<SnapshotId>, SnapshotError> {
        if self.bytes == 0 {
            self.begin(out);
        }
        let mut lines = Vec::new();
        (self.lines)(&mut lines)?;
        if lines.is_empty() {
            return Ok(Some(self.end(out)));
        }
        self.add_lines(&lines, out);
        Ok(None)
    }

    /// Encodes the header.
    pub(super) fn begin(&mut self, out: &mut Vec<u8>) {
        let line = self.header.encode();
        self.add(&line, out);
    }

    /// Encodes lines of the state, each with its newline.
    pub(super) fn add_lines(&mut self, lines: &[u8], out: &mut Vec<u8>) {
        assert!(lines.ends_with(b"\n"), "each line of a snapshot must end with a newline");
        // Checksums are several times as fast over many lines as over one.
        let mut added = 0;
        let mut start = 0;
        for end in memchr::memchr_iter(b'\n', lines).map(|newline| newline + 1) {
            let line = &lines[std::mem::replace(&mut start, end)..end];
            let is_key = line.starts_with(b"{\"key\":") || line.starts_with(b"{\"key64\":");
            self.block_keys += u64::from(is_key);
            if end == lines.len() || self.is_block_full(end - added) {
                self.add(&lines[std::mem::replace(&mut added, end)..end], out);
            }
        }
    }

    /// Ends the last block and encodes the trailer. Returns the snapshot's id.
    pub(super) fn end(&mut self, out: &mut Vec<u8>) -> SnapshotId {
        if self.blocks.last().is_some_and(|start| *start < self.bytes) {
            self.end_block(out);
        }
        // Drop the last block, which is empty.
        self.blocks.pop();
        assert_eq!(self.keys, self.header.keys, "the header's key count must match the state");
        let end = End { keys: self.keys, bytes: self.bytes, blocks: std::mem::take(&mut self.blocks) };
        let (trailer, line) = Trailer::encode(end, self.crc32c);
        self.bytes += line.len() as u64;
        out.extend_from_slice(&line);
        SnapshotId { index: self.header.last.index, crc32c: trailer.crc32c }
    }

    /// Appends lines to the current block. Only the last of them may fill the block.
    fn add(&mut self, lines: &[u8], out: &mut Vec<u8>) {
        if self.blocks.is_empty() {
            self.blocks.push(0);
        }
        out.extend_from_slice(lines);
        self.bytes += lines.len() as u64;
        self.crc32c = crc32c::crc32c_append(self.crc32c, lines);
        self.block_crc32c = crc32c::crc32c_append(self.block_crc32c, lines);
        if self.is_block_full(0) {
            self.end_block(out);
        }
    }

    /// Whether the block ends after this many more bytes.
    fn is_block_full(&self, more_bytes: usize) -> bool {
        let start = self.blocks.last().copied().unwrap_or(0);
        self.bytes + more_bytes as u64 - start >= self.block_bytes
    }

    /// Ends the block, and begins the next one.
    fn end_block(&mut self, out: &mut Vec<u8>) {
        let block = self.blocks.len() as u64 - 1;
        let end = BlockEnd { block, keys: self.block_keys, crc32c: self.block_crc32c };
        let line = end.encode();
        out.extend_from_slice(&line);
        self.bytes += line.len() as u64;
        self.crc32c = crc32c::crc32c_append(self.crc32c, &line);
        self.keys += std::mem::take(&mut self.block_keys);
        self.block_crc32c = 0;
        self.blocks.push(self.bytes);
    }
}
