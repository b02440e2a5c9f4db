//! Fuzz targets for `testing/fuzz-targets`: records, segments, data directory histories, meta files and snapshots.
//!
//! Random bytes never have a valid checksum. So the targets correct the checksum where nothing else would
//! reject an input, and inject corruption themselves.

use std::path::Path;

use super::directory::{DirectoryError, parse_meta, with_checksum};
use super::record::{
    ALIGNMENT, HEADER_BYTES, Record, RecordKind, RecordRead, SegmentStart, decode_hard_state,
    encode_committed, encode_vote,
};
use super::segment::{HeaderDefect, SegmentHeader, segment_id, segment_path};
use super::testing::{all, dir, entry, open_after, try_open};
use super::{Log, RecoveredLog};
use lograft_fuzz_helpers::{Choices as _, Unstructured};
use lograft_mem_os::{MemOs, OpCounts};
use lograft_types::{Entry, EntryId, EntryMeta, HardState, MAX_COUNTER};

mod directory;
mod segment;

pub use super::snapshot::fuzzing::snapshot;
pub use directory::directory;
pub use segment::segment;

/// The logical contents of a log: hard state and entries.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Content {
    hard_state: HardState,
    log_start: EntryId,
    entries: Vec<Entry>,
}

impl Content {
    /// Collects the recovered state and reads the entries from the log.
    ///
    /// # Panics
    /// Panics if the reader and recovery disagree.
    fn from_log(log: &Log<MemOs>, recovered: &RecoveredLog) -> Self {
        let entries = all(log, recovered.log_start);
        let metas = entries.iter().map(|entry| EntryMeta {
            id: entry.id,
            size_bytes: u32::try_from(entry.payload.len()).expect("payloads are smaller than segments"),
        });
        assert!(metas.eq(recovered.entries.iter().copied()), "the reader and the recovery agree");
        let mut before = recovered.log_start;
        for Entry { id, .. } in &entries {
            assert!(id.index == before.index.next() && id.term >= before.term, "{id} after {before}");
            before = *id;
        }
        assert_eq!(log.last(), before, "the log ends with its last entry");
        assert!((recovered.log_start.index..=before.index).contains(&recovered.committed));
        let replayed = recovered.replay.len();
        assert_eq!(
            recovered.replay[..],
            entries[entries.len() - replayed..],
            "the last entries are replayed"
        );
        Self { hard_state: recovered.hard_state, log_start: recovered.log_start, entries }
    }
}

/// Fuzz target: decodes the input as a record, a segment header and a segment file name.
pub fn record(bytes: &[u8]) -> &'static str {
    let mut input = Unstructured::new(bytes);
    let seed = u32::from(input.u16()) << 16 | u32::from(input.u16());
    let offset = u64::from(input.u16()) * ALIGNMENT as u64;
    let flip = usize::from(input.u16());
    let bytes = input.take_rest();
    if let Ok(name) = std::str::from_utf8(bytes)
        && let Some(id) = segment_id(name)
    {
        assert_eq!(segment_path(Path::new(""), id), Path::new(name), "a segment has one name");
    }
    if header(bytes) {
        return "segment header";
    }
    let unmodified = check_input(bytes, offset, seed, flip);
    let mut whole = bytes.to_vec();
    if unmodified == "broken" && make_whole(&mut whole, seed) {
        return check_input(&whole, offset, seed, flip);
    }
    unmodified
}

/// Whether the bytes are a segment's header, or would be with the right checksum.
fn header(bytes: &[u8]) -> bool {
    let _ = SegmentHeader::decode(bytes);
    let Some((header, _)) = bytes.split_first_chunk::<64>() else { return false };
    let mut header = *header;
    let crc = crc32c::crc32c(&header[..60]);
    header[60..].copy_from_slice(&crc.to_le_bytes());
    match SegmentHeader::decode(&header) {
        Ok(decoded) => {
            let again = SegmentHeader::decode(&decoded.encode());
            assert_eq!(again, Ok(decoded), "a segment header round-trips");
            true
        }
        Err(HeaderDefect::Newer(_)) => true,
        Err(HeaderDefect::Broken) => false,
    }
}

/// Patches the length and checksum so that the bytes form a valid record. Returns false if they are too short.
fn make_whole(bytes: &mut [u8], seed: u32) -> bool {
    let Some(max_length) = bytes.len().checked_sub(HEADER_BYTES) else { return false };
    let length = u32::from_le_bytes(bytes[8..12].try_into().expect("four bytes"));
    let length = (length as usize).min(max_length);
    bytes[8..12].copy_from_slice(&u32::try_from(length).expect("inputs are short").to_le_bytes());
    let summed = crc32c::crc32c(&bytes[4..HEADER_BYTES + length]);
    let crc = crc32c::crc32c_append(summed, &seed.to_le_bytes());
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
    true
}

/// Checks the invariants of record encoding. `flip` selects the bit to corrupt.
fn check_input(bytes: &[u8], offset: u64, seed: u32, flip: usize) -> &'static str {
    let (record, crc) = match Record::decode(bytes, offset, seed) {
        RecordRead::Record { record, crc } => (record, crc),
        RecordRead::UnknownKind { durable, .. } => {
            assert!(durable <= offset, "nothing after a record was durable when it was written");
            return "unknown kind";
        }
        RecordRead::Broken => return "broken",
    };
    assert!(record.durable <= offset, "nothing after a record was durable when it was written");
    let covered = HEADER_BYTES + record.payload.len();
    let mut encoded = Vec::new();
    assert_eq!(record.encode(seed, &mut encoded), crc);
    assert_eq!(encoded[..covered], bytes[..covered], "a record has one encoding");
    assert_eq!(encoded.len() as u64, record.size_bytes());
    assert!(encoded[covered..].iter().all(|byte| *byte == 0), "records are filled up with zeros");
    let torn = Record::decode(&encoded[..covered - 1], offset, seed);
    assert_eq!(torn, RecordRead::Broken, "a truncated record is not a record");
    assert_ne!(
        Record::decode(&encoded, offset, !seed),
        RecordRead::Record { record, crc },
        "a record of another segment is not valid"
    );
    // Flip one bit that the checksum covers, except in the length, which decides what the checksum covers.
    let bit = flip % (covered * 8);
    if !(8..12).contains(&(bit / 8)) {
        let mut flipped = encoded.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(Record::decode(&flipped, offset, seed), RecordRead::Broken, "a flipped bit is found");
    }
    if let Some(hard_state) = decode_hard_state(&record) {
        assert_eq!(encode_vote(hard_state.vote), record.payload);
    }
    match SegmentStart::decode(record.payload) {
        Some(start) => {
            assert_eq!(SegmentStart::decode(&start.encode()), Some(start), "a segment start round-trips");
            if record.kind == RecordKind::SegmentStart { "segment start" } else { "record" }
        }
        None => "record",
    }
}

/// Fuzz target: parses the input as `meta.json`.
pub fn meta(bytes: &[u8]) -> &'static str {
    // Add a valid checksum, which the fuzzer cannot guess.
    let bytes = if bytes.ends_with(b"\n}") { with_checksum(bytes.to_vec()) } else { bytes.to_vec() };
    match parse_meta(dir(), &bytes) {
        Ok(meta) => {
            let json = with_checksum(serde_json::to_vec_pretty(&meta).expect("a meta file is JSON"));
            assert_eq!(parse_meta(dir(), &json).expect("an encoded meta file should parse"), meta);
            "meta"
        }
        Err(DirectoryError::NewerFormat { .. }) => "newer format",
        Err(error @ DirectoryError::BrokenMeta { .. }) => {
            assert!(!error.to_string().contains('\n'), "one line: {error}");
            "broken"
        }
        Err(error) => panic!("parsing the bytes gives no other error: {error}"),
    }
}

/// Reopens a log several times and checks that its contents are stable, also after an append.
///
/// # Panics
/// Panics if the contents differ, or if recovery modifies a log that it rejects.
fn open_and_append(os: &MemOs, snapshot: EntryId) -> Result<(Content, RecoveredLog), super::LogError> {
    let before = os.counts();
    let (mut log, recovered) = match open_after(os, snapshot) {
        Ok(opened) => opened,
        Err(error) => {
            // Flushes do not count as changes: they only make existing data durable.
            let changed = |counts: OpCounts| counts.changes() - counts.flushes;
            assert_eq!(changed(os.counts()), changed(before), "a refused log is left as it was: {error}");
            return Err(error);
        }
    };
    let content = Content::from_log(&log, &recovered);
    for seed in [1, 2] {
        let (again, found) = open_after(&os.crash(seed), snapshot).expect("a recovered log should reopen");
        assert_eq!(Content::from_log(&again, &found), content, "repeated recovery gives the same result");
        assert_eq!(found.repaired, None, "a torn tail is truncated only once");
    }
    let mut expected = content.clone();
    let last = log.last();
    let next = entry(last.index.get() + 1, last.term.get().max(1), b"behind what was found");
    match log.append(&next) {
        Ok(()) => expected.entries.push(next),
        // The last possible index: the log stays as it is.
        Err(error) => {
            assert!(matches!(error, super::LogError::OutOfOrder(_)), "{error}");
            assert_eq!(next.id.index.get(), MAX_COUNTER, "an opened log accepts entries: {error}");
        }
    }
    log.flush().expect("an opened log is flushed");
    drop(log);
    let (log, found) = open_after(&os.crash(3), snapshot).expect("the log should reopen after an append");
    assert_eq!(Content::from_log(&log, &found), expected, "flushed entries survive a crash");
    Ok((content, recovered))
}

#[cfg(test)]
mod corpora {
    use super::*;

    #[test]
    fn record_corpus() {
        let reaches = ["broken", "unknown kind", "record", "segment start", "segment header"];
        lograft_fuzz_helpers::play("record", record, &reaches);
    }

    #[test]
    fn segment_corpus() {
        lograft_fuzz_helpers::play("segment", segment, &["whole", "cut", "corrupt", "newer", "foreign"]);
    }

    #[test]
    fn directory_corpus() {
        lograft_fuzz_helpers::play(
            "directory",
            directory,
            &["whole", "corruption found", "corruption survived"],
        );
    }

    #[test]
    fn meta_corpus() {
        lograft_fuzz_helpers::play("meta", meta, &["meta", "newer format", "broken"]);
    }
}
