//! Tests of compressed snapshots. The helpers compress those with an odd index.

use std::ops::ControlFlow;

use lograft_types::level::{CURRENT, PREVIOUS};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::*;

/// Writes lines in portions at a feature level, and returns the file and its stored bytes.
fn stored(all: &[String], portion: usize, level: u32) -> (SnapshotFile<MemOs>, Vec<u8>) {
    let os = MemOs::new();
    let contents = SnapshotStream::new(header(21, all.len() as u64), lines(all.to_vec(), portion));
    let file =
        finish(SnapshotWriter::new(os.clone(), dir(), contents, accept_all()).at_level(level)).unwrap();
    (file, os.contents(&path(21)).unwrap())
}

fn scrub(os: &MemOs, id: SnapshotId) -> Result<(), SnapshotError> {
    SnapshotFile::scrub(os, dir(), id, &mut |_| ControlFlow::Continue(()))
}

/// Lines whose values are random printable characters.
fn noise(lengths: &[usize]) -> Vec<String> {
    let mut chance = Xoshiro256PlusPlus::seed_from_u64(1);
    let line = |&length: &usize| {
        let value: String = (0..length).map(|_| char::from(b'#' + (chance.next_u32() % 92) as u8)).collect();
        format!("{{\"key\":\"{value}\"}}\n")
    };
    lengths.iter().map(line).collect()
}

#[test]
fn a_compressed_file_holds_the_plain_one_however_its_lines_arrive() {
    let inside_a_line = vec!["{\"key\":{\"block\":0}}\n".to_owned(); 3];
    // The last lines need one frame, two frames exactly, and several.
    let long = noise(&[900_000, 900_000, 1 << 20, (2 << 20) - 11, 5 << 20]);
    for all in [Vec::new(), state_lines(21, 60_000), inside_a_line, long] {
        let (plain, plain_bytes) = stored(&all, 1000, PREVIOUS);
        let (file, bytes) = stored(&all, 1000, CURRENT);
        assert!(has_snapshot_prefix(&plain_bytes), "the previous release must be able to read it");
        assert!(zstd::decode_all(&bytes[..]).unwrap() == plain_bytes);
        assert!(stored(&all, 1, CURRENT).1 == bytes);

        assert_eq!((file.id(), file.blocks()), (plain.id(), plain.blocks()));
        assert_eq!((file.size_bytes(), file.plain_bytes()), (bytes.len() as u64, plain.size_bytes()));
        assert!(
            (0..file.blocks())
                .all(|block| file.read_block(block).unwrap() == plain.read_block(block).unwrap())
        );
        // The node reserves a fiftieth more than the plain size.
        assert!(bytes.len() <= plain_bytes.len() / 50 * 51 + 100, "{} bytes", bytes.len());
    }
}

#[test]
fn opening_reads_only_the_first_and_the_last_block() {
    let (file, bytes) = stored(&noise(&[100_000; 110]), 1, CURRENT);
    let os = MemOs::new();
    os.put(&path(21), bytes);
    assert_eq!(snapshot_id(&os, 21), file.id());
    assert!(file.blocks() >= 10 && os.counts().bytes_read < file.size_bytes() / 4);
}

#[test]
fn data_that_does_not_compress_is_synced_in_small_parts() {
    let os = MemOs::new();
    let contents = SnapshotStream::new(header(21, 30), lines(noise(&[100_000; 30]), 1));
    let mut writer = SnapshotWriter::new(os.clone(), dir(), contents, accept_all()).at_level(CURRENT);
    let mut before = 0;
    while !writer.is_reading_back() {
        writer.step().unwrap();
        let now = unfinished_bytes(&os, dir());
        assert!(now - before <= super::super::writer::SYNC_BYTES);
        before = now;
    }
}

#[test]
fn reading_streaming_and_scrubbing_each_find_every_flipped_bit() {
    let os = MemOs::new();
    let file = write(&os, 21, 12);
    let stream = || file.clone().into_bytes().next(usize::MAX);
    assert_eq!(stream().unwrap(), file_bytes(21, 12));
    scrub(&os, file.id()).unwrap();
    scrub(&os, SnapshotId { crc32c: !file.id().crc32c, ..file.id() }).unwrap_err();

    for bit in 0..file.size_bytes() * 8 {
        os.flip_bit(&path(21), bit);
        let read = SnapshotFile::open(&os, &path(21), None).and_then(|file| file.verify());
        for result in [read, stream().map(drop), scrub(&os, file.id())] {
            assert!(matches!(result, Err(SnapshotError::Corrupt { .. })), "bit {bit}: {result:?}");
        }
        os.flip_bit(&path(21), bit);
    }
}

#[test]
fn every_truncation_or_extension_is_corruption() {
    let bytes = file_bytes(21, 12);
    let cut = (0..bytes.len()).map(|end| bytes[..end].to_vec());
    for changed in cut.chain([[&bytes[..], b"\n"].concat(), bytes.repeat(2)]) {
        let os = MemOs::new();
        os.put(&path(21), changed);
        assert!(matches!(newest(&os), (None, refused) if refused[0].is_corruption()));
    }
}

#[test]
fn a_file_is_received_as_it_is_stored() {
    let sent = write(&MemOs::new(), 21, 30);
    let bytes = sent.read_bytes(0, usize::MAX).unwrap();
    assert!((bytes.len() as u64) < sent.plain_bytes());
    let os = MemOs::new();
    assert_eq!(receive(&os, &bytes, sent.id()).unwrap().header(), sent.header());
    assert_eq!(os.contents(&path(21)), Some(bytes));
}

#[test]
fn speed_costs_space_and_never_compresses_a_file_that_must_stay_plain() {
    let written = |number| finish(writer(&MemOs::new(), number, 300).prioritizing(Priority::Speed)).unwrap();
    let small = write(&MemOs::new(), 21, 300);
    assert_eq!(written(21).id(), small.id());
    assert!((small.size_bytes() + 1..small.plain_bytes()).contains(&written(21).size_bytes()));
    assert_eq!(written(20).read_bytes(0, usize::MAX).unwrap(), file_bytes(20, 300));
}
