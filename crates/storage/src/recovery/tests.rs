//! Tests each row of recovery's decision tables on a purpose-built log.

use lograft_mem_os::MemOs;
use lograft_types::{EntryId, EntryKind, LogWrite, MAX_COUNTER, Term, WriteSeq};

use super::*;
use crate::segment::segment_path;
use crate::testing::{IDENTITY, dir, entries, entry, hard_state, open, try_open, write};
use crate::{Log, RealOs, RecoveredLog};

/// A log of two segments, with its tail proved by a sync marker. The summary is older, and proves nothing.
fn two_segments(letter: u8) -> MemOs {
    let os = MemOs::new();
    let (mut log, _) = open(&os);
    let summary = os.contents(&summary_path(dir())).unwrap();
    for seq in 1..=14 {
        let entry = entry(seq, 1, &[letter; 500]);
        log.append_write(&write(seq, None, vec![entry])).unwrap();
        log.flush().unwrap();
    }
    log.write_sync_marker().unwrap();
    os.put(&summary_path(dir()), summary);
    os
}

fn offsets(os: &MemOs, id: u64) -> Vec<u64> {
    let image = load_as(os, dir(), id, Some(IDENTITY), Reading::Copy).unwrap();
    let mut offsets = vec![FIRST_RECORD];
    while let RecordRead::Record { record, .. } = image.decode(*offsets.last().unwrap()) {
        offsets.push(offsets.last().unwrap() + record.size_bytes());
    }
    offsets
}

fn path(id: u64) -> PathBuf {
    segment_path(dir(), id)
}

fn zero_from(os: &MemOs, id: u64, offset: u64) {
    let size = os.contents(&path(id)).unwrap().len() as u64;
    os.overwrite(&path(id), offset, &vec![0; usize::try_from(size - offset).unwrap()]);
}

fn remove(os: &MemOs, id: u64) {
    os.remove(&path(id)).unwrap();
    os.sync_dir(dir()).unwrap();
}

fn refusal(os: &MemOs) -> (PathBuf, u64, String) {
    match try_open(os) {
        Err(LogError::Corrupt { file, offset, reason, .. }) => (file, offset, reason),
        Err(error) => panic!("{error}"),
        Ok((_, recovered)) => panic!("opened: {recovered:?}"),
    }
}

fn opened(os: &MemOs) -> RecoveredLog {
    let before = os.clone();
    let (log, recovered): (Log<MemOs>, RecoveredLog) = open(&before);
    drop(log);
    recovered
}

#[test]
fn each_segment_is_read_once() {
    let os = two_segments(b'a');
    let (mut log, _) = open(&os);
    log.prepare_next().unwrap();
    drop(log);
    let read = |os: &MemOs| {
        let before = os.counts().bytes_read;
        examine(os, dir(), IDENTITY, EntryId::ORIGIN).unwrap();
        os.counts().bytes_read - before - os.contents(&summary_path(dir())).unwrap().len() as u64
    };
    let sizes: u64 = (1..=3).map(|id| os.contents(&path(id)).unwrap().len() as u64).sum();
    assert!((sizes..=sizes + 3 * HEAD_BYTES).contains(&read(&os)), "{} of {sizes}", read(&os));
    // A segment that an unfinished roll left is not read twice either.
    os.overwrite(&path(3), FIRST_RECORD, b"torn");
    assert!((sizes..=sizes + 3 * HEAD_BYTES).contains(&read(&os)), "{} of {sizes}", read(&os));
}

#[test]
fn recovery_continues_from_an_ended_segment_into_the_next() {
    let recovered = opened(&two_segments(b'a'));
    assert_eq!((recovered.entries.len(), recovered.repaired), (14, None));
}

#[test]
fn an_interrupted_segment_roll_is_repeated() {
    let os = two_segments(b'a');
    zero_from(&os, 2, FIRST_RECORD);
    let count = opened(&os).entries.len();
    assert!(count < 14 && count > 0);
    // The log has rolled to the next segment and accepts writes.
    let (mut log, _) = open(&os);
    let next = count as u64 + 1;
    log.append_write(&write(1, None, entries(next..=next, 1))).unwrap();
    log.flush().unwrap();
    assert_eq!(opened(&os.crash(1)).entries.len(), count + 1);
}

#[test]
fn an_ended_segment_without_a_successor_is_refused() {
    let os = two_segments(b'a');
    remove(&os, 2);
    assert!(refusal(&os).2.contains("the next segment is missing"));
}

#[test]
fn a_started_log_with_only_a_prepared_segment_left_is_refused() {
    let os = two_segments(b'a');
    let (mut log, _) = open(&os);
    log.prepare_next().unwrap();
    drop(log);
    for id in [1, 2] {
        remove(&os, id);
    }
    assert!(refusal(&os).2.contains("all segments that were in use are missing"));
    // Even without the summary, the segment's number proves that there were earlier ones.
    os.remove(&summary_path(dir())).unwrap();
    assert!(refusal(&os).2.contains("all segments that were in use are missing"));
}

#[test]
fn a_next_segment_from_another_history_is_refused() {
    let os = two_segments(b'a');
    os.put(&path(2), two_segments(b'b').contents(&path(2)).unwrap());
    assert!(refusal(&os).2.contains("does not continue"));
}

#[test]
fn zeroed_records_before_a_started_segment_are_refused() {
    let os = two_segments(b'a');
    let offsets = offsets(&os, 1);
    zero_from(&os, 1, offsets[3]);
    let (file, offset, reason) = refusal(&os);
    assert_eq!((file, offset), (path(1), offsets[3]));
    assert!(reason.contains("does not continue"));
}

#[test]
fn zeros_end_the_log_if_no_started_segment_follows() {
    for remove_next in [true, false] {
        let os = two_segments(b'a');
        zero_from(&os, 1, offsets(&os, 1)[4]);
        zero_from(&os, 2, FIRST_RECORD);
        if remove_next {
            remove(&os, 2);
        }
        let recovered = opened(&os);
        assert_eq!((recovered.entries.len(), recovered.repaired), (2, None));
    }
}

#[test]
fn a_corrupt_record_not_proven_durable_is_truncated() {
    for remove_next in [true, false] {
        let os = two_segments(b'a');
        let offsets = offsets(&os, 1);
        zero_from(&os, 1, offsets[4]);
        zero_from(&os, 2, FIRST_RECORD);
        if remove_next {
            remove(&os, 2);
        }
        // Corrupt the last record's payload.
        os.overwrite(&path(1), offsets[4] - 100, b"X");
        let recovered = opened(&os);
        assert_eq!(recovered.entries.len(), 1);
        assert_eq!(recovered.repaired.unwrap().offset, offsets[3]);
    }
}

#[test]
fn a_corrupt_record_proven_durable_by_a_later_one_is_refused() {
    for remove_next in [true, false] {
        let os = two_segments(b'a');
        let offsets = offsets(&os, 1);
        zero_from(&os, 2, FIRST_RECORD);
        if remove_next {
            remove(&os, 2);
        }
        os.overwrite(&path(1), offsets[3] + 60, b"X");
        let (file, offset, reason) = refusal(&os);
        assert_eq!((file, offset), (path(1), offsets[3]));
        assert!(reason.contains("a later record proves"), "{reason}");
    }
}

#[test]
fn a_corrupt_record_before_a_started_segment_is_refused() {
    let os = two_segments(b'a');
    let end = *offsets(&os, 1).last().unwrap();
    // Corrupt the segment-end record, whose durability no record in its own segment proves.
    os.overwrite(&path(1), end - 40, b"X");
    assert_eq!(refusal(&os).1, end - 40);
}

#[test]
fn valid_records_that_contradict_earlier_ones_are_refused() {
    let os = two_segments(b'a');
    let other = two_segments(b'b').contents(&path(1)).unwrap();
    let offsets = offsets(&os, 1);
    // Splice in a record from the same offset of a different history; its CRC is valid for this segment.
    let from = usize::try_from(offsets[4]).unwrap();
    let to = usize::try_from(offsets[5]).unwrap();
    for with_next in [true, false] {
        let disk = os.crash(1);
        disk.overwrite(&path(1), offsets[4], &other[from..to]);
        if !with_next {
            zero_from(&disk, 1, offsets[5]);
            zero_from(&disk, 2, FIRST_RECORD);
        }
        let (_, offset, reason) = refusal(&disk);
        assert_eq!(offset, offsets[4]);
        assert!(reason.contains("contradicts"), "{reason}");
    }
}

#[test]
fn a_record_of_an_unknown_kind_refuses_the_start() {
    let os = MemOs::new();
    let (log, _) = open(&os);
    drop(log);
    let end = *offsets(&os, 1).last().unwrap();
    let image = load_as(&os, dir(), 1, Some(IDENTITY), Reading::Copy).unwrap();
    let record = Record {
        kind: RecordKind::SyncMarker,
        prev_crc: 0,
        index: LogIndex::ZERO,
        term: lograft_types::Term::ZERO,
        durable: 0,
        payload: &[],
    };
    let mut bytes = Vec::new();
    record.encode(image.header.seed, &mut bytes);
    bytes[12] = 99;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[4..]), &image.header.seed.to_le_bytes());
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
    os.overwrite(&path(1), end, &bytes);
    assert!(refusal(&os).2.contains("unknown kind"));
}

#[test]
fn a_corrupt_segment_start_proven_durable_is_refused() {
    let os = two_segments(b'a');
    os.overwrite(&path(2), FIRST_RECORD + 50, b"X");
    assert!(refusal(&os).2.contains("the start of the segment is corrupt"));
}

#[test]
fn a_corrupt_segment_start_not_proven_durable_is_zeroed_and_reported() {
    let os = two_segments(b'a');
    let offsets = offsets(&os, 2);
    zero_from(&os, 2, offsets[1]);
    os.overwrite(&path(2), FIRST_RECORD + 50, b"X");
    let recovered = opened(&os);
    assert_eq!(recovered.repaired.unwrap().offset, FIRST_RECORD);
    let count = recovered.entries.len();
    assert_eq!(opened(&os).entries.len(), count);
}

#[test]
fn an_unstarted_segment_before_a_started_one_is_refused() {
    for garbage in [false, true] {
        let os = two_segments(b'a');
        zero_from(&os, 1, FIRST_RECORD);
        if garbage {
            os.overwrite(&path(1), FIRST_RECORD, b"X");
        }
        let (file, _, reason) = refusal(&os);
        assert_eq!(file, path(1));
        assert!(reason.contains("a later segment has one"), "{reason}");
    }
}

#[test]
fn a_refusal_changes_nothing() {
    let os = two_segments(b'a');
    os.overwrite(&path(1), offsets(&os, 1)[2] + 50, b"X");
    let before: Vec<_> = [1, 2].map(|id| os.contents(&path(id))).into();
    let counts = os.counts();
    refusal(&os);
    assert_eq!([1, 2].map(|id| os.contents(&path(id))).to_vec(), before);
    let after = os.counts();
    assert_eq!((after.writes, after.renames, after.removed), (counts.writes, counts.renames, counts.removed));
}

#[test]
fn a_payload_is_never_mistaken_for_a_record() {
    // A value that holds the bytes of a record of another log, in a torn tail.
    let os = two_segments(b'a');
    let image = load_as(&os, dir(), 1, Some(IDENTITY), Reading::Copy).unwrap();
    let second = usize::try_from(offsets(&os, 1)[2]).unwrap();
    let forged = image.bytes[second..second + 540].to_vec();
    let other = lograft_types::Identity { node: lograft_types::NodeId::new(1), ..IDENTITY };
    let disk = MemOs::new();
    let (mut log, _) = Log::open(disk.clone(), dir(), other, crate::testing::SMALL, EntryId::ORIGIN).unwrap();
    log.append(&entry(1, 1, b"first")).unwrap();
    log.flush().unwrap();
    log.append(&entry(2, 1, &forged)).unwrap();
    // The header of the second entry is torn, its payload is there.
    let at = load(&disk, dir(), 1).unwrap();
    let position = at.bytes.windows(540).position(|bytes| bytes == forged).unwrap() as u64;
    disk.overwrite(&path(1), position - 40, &[0; 8]);
    drop(log);
    let (_, recovered) = Log::open(disk, dir(), other, crate::testing::SMALL, EntryId::ORIGIN).unwrap();
    assert_eq!(recovered.entries.len(), 1);
    assert!(recovered.repaired.is_some());
}

#[test]
fn a_valid_record_with_an_implausible_term_or_index_is_corrupt() {
    let far = |term, index| (Term::new(term), LogIndex::new(index));
    for (kind, (term, index)) in [
        (RecordKind::Reset, far(1, u64::MAX)),
        (RecordKind::Reset, far(MAX_COUNTER, 15)),
        (RecordKind::Entry(EntryKind::Normal), far(MAX_COUNTER, 15)),
        (RecordKind::HardState, far(u64::MAX, 0)),
    ] {
        let os = two_segments(b'a');
        let last = offsets(&os, 2).into_iter().rev().nth(1).unwrap();
        let image = load_as(&os, dir(), 2, Some(IDENTITY), Reading::Copy).unwrap();
        let RecordRead::Record { record, crc } = image.decode(last) else { panic!("a record") };
        let payload: &[u8] = if kind == RecordKind::HardState { &[0; 8] } else { b"" };
        let behind = last + record.size_bytes();
        let forged = Record { kind, prev_crc: crc, index, term, durable: last, payload };
        let mut bytes = Vec::new();
        forged.encode(image.header.seed, &mut bytes);
        os.overwrite(&path(2), behind, &bytes);
        let (file, offset, reason) = refusal(&os);
        assert_eq!((file, offset), (path(2), behind));
        assert!(reason.contains("implausibly large"), "{reason}");
    }
}

#[test]
fn an_implausibly_large_term_or_index_is_not_written() {
    let os = MemOs::new();
    let (mut log, _) = open(&os);
    let far = EntryId::new(Term::new(1), LogIndex::new(MAX_COUNTER));
    let reset = LogWrite { seq: WriteSeq::new(1), reset: Some(far), ..LogWrite::default() };
    assert!(matches!(log.append_write(&reset), Err(LogError::OutOfOrder(_))));
    let vote = Some(hard_state(MAX_COUNTER, 9));
    assert!(matches!(log.append_write(&write(1, vote, vec![])), Err(LogError::OutOfOrder(_))));
    let late = vec![entry(1, 1, b""), entry(2, MAX_COUNTER, b"")];
    assert!(matches!(log.append_write(&write(1, None, late)), Err(LogError::OutOfOrder(_))));
    log.flush().unwrap();
    assert_eq!(opened(&os.crash(1)).log_start, EntryId::ORIGIN);
}

#[test]
fn a_file_named_segment_0_is_not_read() {
    let os = two_segments(b'x');
    let mut bytes = os.contents(&path(1)).unwrap();
    let header = SegmentHeader { id: 0, ..SegmentHeader::decode(&bytes).unwrap() }.encode();
    bytes[..header.len()].copy_from_slice(&header);
    os.put(&path(0), bytes);
    assert_eq!(opened(&os).entries.len(), 14);
}

#[test]
fn a_single_byte_anywhere_makes_a_range_nonzero() {
    assert!(is_zero(&[]));
    let mut bytes = vec![0; 2 * PAGE_BYTES + 8];
    assert!(is_zero(&bytes));
    for at in 0..bytes.len() {
        bytes[at] = 1;
        assert!(!is_zero(&bytes), "byte {at}");
        bytes[at] = 0;
    }
}

#[test]
fn a_prepared_segment_is_checked_where_uncached_reads_fail() {
    let os = two_segments(b'a');
    let (mut log, _) = open(&os);
    log.prepare_next().unwrap();
    drop(log);
    os.refuse_uncached_reads();
    let begin = || probe(&os, dir(), 3, IDENTITY).map(|probe| probe.begin);

    assert_eq!(begin().unwrap(), Begin::Blank);
    os.overwrite(&path(3), HEAD_BYTES, b"stray");
    assert_eq!(begin().unwrap(), Begin::Broken);
    os.fail_reading(&path(3), HEAD_BYTES..HEAD_BYTES + 1);
    assert!(begin().is_err(), "a bad sector is still reported");
}

#[test]
fn a_stray_byte_anywhere_in_a_large_prepared_segment_is_found() {
    let directory = tempfile::tempdir().unwrap();
    let size_bytes = 2 * BLANK_CHECK_BYTES + 3 * FIRST_RECORD;
    let mut blank = SegmentHeader::new(IDENTITY, 1, size_bytes).encode().to_vec();
    blank.resize(size_bytes as usize, 0);
    let begin = |bytes: &[u8]| {
        RealOs.write_file(&segment_path(directory.path(), 1), bytes).unwrap();
        probe(&RealOs, directory.path(), 1, IDENTITY).unwrap().begin
    };

    assert_eq!(begin(&blank), Begin::Blank);
    let second_read = FIRST_RECORD + BLANK_CHECK_BYTES;
    for offset in [FIRST_RECORD, HEAD_BYTES, second_read - 1, second_read, size_bytes - 1] {
        let mut bytes = blank.clone();
        bytes[offset as usize] = 1;
        assert_eq!(begin(&bytes), Begin::Broken, "byte {offset}");
    }
}
