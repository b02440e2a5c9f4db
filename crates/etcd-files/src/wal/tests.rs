//! Hand-built logs: what is dropped, and what is refused.

use super::*;
use crate::fuzzing::InMemory;
use crate::tests::assert_refused;

fn record(kind: i64, message: &impl Message) -> Record {
    Record { kind, crc: 0, data: message.encode_to_vec() }
}

fn member(node: u64, cluster: u64) -> Record {
    record(METADATA, &Metadata { node, cluster })
}

/// A member change that spans several sectors.
fn entry(term: u64, index: u64) -> Record {
    record(ENTRY, &Entry { kind: MEMBER_CHANGE, term, index, data: vec![7; 2 * SECTOR_BYTES] })
}

fn snapshot(term: u64, index: u64) -> Record {
    record(SNAPSHOT, &Snapshot { index, term })
}

fn segment(crc: &mut u32, records: impl IntoIterator<Item = Record>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for record in [record(CHECKSUM, &())].into_iter().chain(records) {
        *crc = crc32c::crc32c_append(*crc, &record.data);
        let encoded = Record { crc: *crc, ..record }.encode_to_vec();
        let padding = encoded.len().next_multiple_of(8) - encoded.len();
        bytes.extend(&(encoded.len() as u64).to_le_bytes()[..7]);
        bytes.push(if padding == 0 { 0 } else { 0x80 | padding as u8 });
        bytes.extend(encoded);
        bytes.extend(vec![0; padding]);
    }
    bytes
}

fn read(applied: u64, segments: &[&[u8]]) -> Result<Log, EtcdError> {
    let mut wal = Wal::after(applied);
    for (number, segment) in segments.iter().enumerate() {
        wal.read(&InMemory(segment.to_vec()), number + 1 == segments.len())?;
    }
    wal.finish()
}

fn read_records(applied: u64, records: Vec<Record>) -> Result<Log, EtcdError> {
    read(applied, &[&segment(&mut 0, [member(1, 1)].into_iter().chain(records))])
}

fn ids(entries: &[Entry]) -> Vec<(u64, u64)> {
    entries.iter().map(|entry| (entry.term, entry.index)).collect()
}

#[test]
fn an_entry_replaces_those_from_its_index_on() {
    let log = read_records(1, vec![entry(1, 1), entry(2, 2), entry(2, 3), entry(3, 2)]).unwrap();
    assert_eq!(ids(&log.tail), [(3, 2)]);
    assert_eq!(ids(&log.member_changes), [(1, 1), (3, 2)]);
}

#[test]
fn a_snapshot_from_the_leader_replaces_later_entries_and_their_member_changes() {
    let log = read_records(1, vec![entry(2, 1), entry(2, 2), snapshot(3, 1)]).unwrap();
    assert_eq!(log.last, EntryId::new(Term::new(3), LogIndex::new(1)));
    assert!(log.tail.is_empty());
    assert!(!ids(&log.member_changes).contains(&(2, 2)));
}

#[test]
fn records_that_contradict_each_other_or_the_database_are_refused() {
    for (applied, records, reason) in [
        (5, vec![entry(1, 7)], "has entry 6"),
        (0, vec![entry(1, 1), entry(1, 3)], "has entry 2"),
        (0, vec![entry(2, 1), entry(1, 2)], "term decreases at entry 2"),
        (0, vec![entry(1, 1), record(HARD_STATE, &HardState { commit: 2 })], "last committed"),
        (1, vec![entry(2, 2), snapshot(3, 1), entry(3, 3)], "a snapshot has replaced"),
        (0, vec![entry(1, 1), member(2, 1)], "different members"),
        (0, vec![entry(1, 0)], "valid last entry"),
        (5, vec![], "valid last entry"),
        (0, vec![entry(COUNTER_LIMIT, 1)], "valid last entry"),
        (COUNTER_LIMIT, vec![entry(1, 1)], "valid last entry"),
    ] {
        assert_refused(read_records(applied, records), reason);
    }
}

#[test]
fn a_log_without_ids_is_refused() {
    for first in [member(0, 1), member(1, 0), snapshot(0, 0)] {
        assert_refused(read(0, &[&segment(&mut 0, [first, entry(1, 1)])]), "member's id");
    }
}

#[test]
fn a_record_that_cannot_be_decoded_is_refused() {
    for (kind, reason) in [
        (METADATA, "the log's metadata"),
        (ENTRY, "a log entry"),
        (HARD_STATE, "the log's state"),
        (SNAPSHOT, "a snapshot in the log"),
        (6, "unknown type 6"),
    ] {
        assert_refused(read_records(0, vec![Record { kind, crc: 0, data: vec![0xff] }]), reason);
    }
}

#[test]
fn a_missing_segment_is_refused_unless_it_is_the_oldest() {
    let mut crc = 0;
    let [first, second, third] = [1, 2, 3].map(|index| segment(&mut crc, [member(1, 1), entry(1, index)]));
    assert_eq!(ids(&read(2, &[&second, &third]).unwrap().tail), [(1, 3)]);
    assert_refused(read(2, &[&first, &third]), "invalid record at offset 0");
}

#[test]
fn an_invalid_frame_is_refused_unless_it_is_the_torn_end_of_the_last_segment() {
    let whole = segment(&mut 0, [member(1, 1), entry(1, 1), entry(1, 2)]);
    let zeroed = |range: std::ops::Range<usize>| {
        let mut bytes = whole.clone();
        bytes[range].fill(0);
        bytes
    };
    let within_last = 3 * SECTOR_BYTES;
    for torn in [&whole[..within_last], &zeroed(within_last..whole.len())] {
        assert_eq!(ids(&read(0, &[torn]).unwrap().tail), [(1, 1)]);
        assert_refused(read(0, &[torn, &[]]), "invalid record");
    }
    for lost in [within_last..within_last + 1, 0..SECTOR_BYTES] {
        assert_refused(read(0, &[&zeroed(lost)]), "invalid record");
    }
}

#[test]
fn a_segment_may_span_many_windows() {
    let entries = (1..=1000).map(|index| entry(1, index));
    let mut bytes = segment(&mut 0, [member(1, 1)].into_iter().chain(entries));
    assert_eq!(read(0, &[&bytes]).unwrap().tail.len(), 1000);
    bytes[SECTOR_BYTES..3 * WINDOW_BYTES].fill(0);
    assert_refused(read(0, &[&bytes]), "invalid record");
}
