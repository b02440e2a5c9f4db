//! The snapshot fuzz target for `testing/fuzz-targets`.
//!
//! Random bytes never have a valid checksum. So the target wraps rejected input in a frame with valid checksums, and
//! injects corruption itself.

use lograft_fuzz_helpers::{Choices as _, Unstructured};
use lograft_mem_os::MemOs;

use super::format::{BlockEnd, End, Trailer};
use super::{BackupStamp, SnapshotError, SnapshotFile, SnapshotHeader};
use crate::testing::dir;

/// The byte that separates blocks in the fuzzer's input.
const SEPARATOR: u8 = 0x1e;

/// Opens bytes as a snapshot, and reads all of it.
///
/// Checks that reads, and thus allocations, are proportional to the file's size, that the header's encoding is
/// canonical, and that a flipped bit is detected.
pub fn snapshot(bytes: &[u8]) -> &'static str {
    let mut input = Unstructured::new(bytes);
    let flip = input.u16();
    let keys = input.byte();
    let offset = input.byte();
    let bytes = input.take_rest();
    let unmodified = check_input(bytes, flip);
    if unmodified != "corrupt" {
        return unmodified;
    }
    check_input(&framed(bytes, keys, offset), flip)
}

/// Frames these blocks as a snapshot. `keys` and `offset` are added to the trailer's key count and last block offset.
fn framed(blocks: &[u8], keys: u8, offset: u8) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut end = End { keys: 0, bytes: 0, blocks: Vec::new() };
    for (lines, block) in blocks.split(|byte| *byte == SEPARATOR).zip(0..) {
        end.blocks.push(bytes.len() as u64);
        bytes.extend_from_slice(lines);
        let keys = lines.split(|byte| *byte == b'\n').filter(|line| line.starts_with(b"{\"key")).count();
        bytes.extend(BlockEnd { block, keys: keys as u64, crc32c: crc32c::crc32c(lines) }.encode());
        end.keys += keys as u64;
    }
    end.bytes = bytes.len() as u64;
    end.keys += u64::from(keys);
    if let Some(last) = end.blocks.last_mut() {
        *last += u64::from(offset);
    }
    let (_, trailer) = Trailer::encode(end, crc32c::crc32c(&bytes));
    bytes.extend(trailer);
    bytes
}

fn check_input(bytes: &[u8], flip: u16) -> &'static str {
    let path = dir().join("f.db");
    let size = bytes.len() as u64;
    let open = |bytes: &[u8]| {
        let os = MemOs::new();
        os.put(&path, bytes.to_vec());
        let opened = SnapshotFile::open(&os, &path, None);
        // Opening reads the start, the end (in steps that grow), the ends of the blocks, and the first block.
        assert!(os.counts().bytes_read <= 5 * size, "opening reads in proportion to the file");
        opened.and_then(|file| file.verify().map(|()| file))
    };
    match open(bytes) {
        Ok(file) => {
            let stamp = file.stamp().map(BackupStamp::encode).unwrap_or_default();
            assert!(bytes.ends_with(&stamp), "a stamp's encoding is canonical");
            assert_eq!(file.size_bytes() + stamp.len() as u64, size);
            let line = file.header().encode();
            assert!(bytes.starts_with(&line), "a header's encoding is canonical");
            assert_eq!(SnapshotHeader::decode(&line).as_ref(), Ok(file.header()));
            let read = (0..file.blocks()).map(|block| file.read_block(block).expect("it was verified"));
            assert_eq!(read.map(|block| block.keys).sum::<u64>(), file.header().keys);
            let bit = usize::from(flip) % (bytes.len() * 8);
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            open(&flipped).expect_err("a flipped bit is found");
            "whole"
        }
        Err(error @ (SnapshotError::Newer { .. } | SnapshotError::Corrupt { .. })) => {
            assert!(!error.to_string().contains('\n'), "one line: {error}");
            if matches!(error, SnapshotError::Newer { .. }) { "newer format" } else { "corrupt" }
        }
        Err(
            error @ (SnapshotError::Io { .. } | SnapshotError::Foreign { .. } | SnapshotError::WrongState(_)),
        ) => {
            panic!("reading bytes gives no other error: {error}")
        }
    }
}

#[cfg(test)]
#[test]
fn corpus() {
    lograft_fuzz_helpers::play("snapshot", snapshot, &["whole", "newer format", "corrupt"]);
}
