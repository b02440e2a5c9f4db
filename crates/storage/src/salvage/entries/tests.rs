//! Runs of entries: their number, their changes, and records that break later.

use lograft_mem_os::MemOs;
use lograft_os::RealOs;

use super::*;
use crate::segment::is_temporary;
use crate::testing::{IDENTITY, SMALL, all, dir, entries, entry, hard_state, open, write};
use crate::{Log, Salvage};

/// Salvages a log of `count` entries, with a sync marker after every ten.
fn salvaged(count: u64) -> (MemOs, Salvage) {
    let os = MemOs::new();
    let (mut log, _) = open(&os);
    log.append_write(&write(1, Some(hard_state(1, 0)), Vec::new())).unwrap();
    for (batch, seq) in entries(1..=count, 1).chunks(10).zip(2..) {
        log.append_write(&write(seq, None, batch.to_vec())).unwrap();
        log.write_sync_marker().unwrap();
    }
    let os = os.kill();
    let salvage = Salvage::read(&os, dir(), IDENTITY).unwrap();
    (os, salvage)
}

fn read_all(held: &Entries) -> Vec<Entry> {
    held.read_after(LogIndex::ZERO).map(Result::unwrap).collect()
}

#[test]
fn a_long_log_takes_few_runs_and_is_rewritten_whole() {
    let (os, salvage) = salvaged(1000);
    assert!(salvage.entries.runs.len() < 10, "{:?}", salvage.entries);

    Log::rewrite(&os, dir(), IDENTITY, SMALL, &salvage, EntryId::ORIGIN).unwrap();
    assert_eq!(all(&open(&os).0, EntryId::ORIGIN), entries(1..=1000, 1));
}

#[test]
fn any_part_of_a_run_can_be_read_removed_and_replaced() {
    let (_, salvage) = salvaged(15);
    for first in 1..=15 {
        for last in first..=15 {
            let mut held = salvage.entries.clone();
            let part = held.read(LogIndex::new(first)..=LogIndex::new(last));
            assert!(part.map(Result::unwrap).eq(entries(first..=last, 1)));

            let copy = entry(first, 1, b"copy");
            held.remove(LogIndex::new(first + 1), LogIndex::new(last + 1));
            held.insert(copy.clone());
            let mut expected = entries(1..=15, 1);
            expected[first as usize - 1] = copy;
            expected.retain(|kept| kept.id.index.get() <= first || kept.id.index.get() > last + 1);
            assert_eq!(read_all(&held), expected);
            assert!(held.contains(LogIndex::new(first)) && !held.contains(LogIndex::new(last + 1)));
        }
    }
}

#[test]
fn a_spill_leaves_only_configurations_in_memory_and_no_file() {
    let temporary = tempfile::tempdir().unwrap();
    let mut copies = [entries(1..=50, 1), entries(60..=70, 1), entries(71..=80, 2)].concat();
    copies[20].kind = EntryKind::Configuration;
    copies.push(entry(81, 2, &vec![b'v'; SPILL_BYTES]));
    let mut held = Entries::default();
    for copy in &copies {
        assert!(!held.needs_spill());
        held.insert(copy.clone());
    }
    assert!(held.needs_spill());

    held.spill(&RealOs, temporary.path()).unwrap();
    assert!(!held.needs_spill());
    assert_eq!(held.runs.len(), 5);
    assert_eq!(read_all(&held), copies);
    assert!(held.configurations_before(MAX_INDEX).eq([&copies[20]]));
    assert!(RealOs.list(temporary.path()).unwrap().is_empty() && is_temporary(SPILL_FILE));
}

#[test]
fn a_record_that_breaks_after_it_was_found_fails_the_rewrite_and_the_old_log_stays() {
    let (os, mut salvage) = salvaged(100);
    let run = salvage.entries.runs.values_mut().next_back().unwrap();
    let Source::File(file, _) = &mut run.source else { panic!("the run is in memory") };
    let mut bytes = file.bytes.to_vec();
    let offset = bytes.windows(5).position(|window| window == b"100@1").unwrap();
    bytes[offset] ^= 1;
    *file = Arc::new(RecordFile { path: file.path.clone(), bytes: bytes.into(), seed: file.seed });

    let error = Log::rewrite(&os, dir(), IDENTITY, SMALL, &salvage, EntryId::ORIGIN).unwrap_err();
    assert!(error.corruption().is_some(), "{error}");
    assert_eq!(all(&open(&os).0, EntryId::ORIGIN), entries(1..=100, 1));
}
