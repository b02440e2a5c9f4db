//! Salvaging and rewriting corrupt logs.

use lograft_mem_os::MemOs;
use lograft_types::Entry;

use super::*;
use crate::Log;
use crate::record::ALIGNMENT;
use crate::testing::{IDENTITY, SMALL, all, dir, entries, hard_state, open, try_open, write};

/// A log of two segments in which entries of term 3 have replaced some of term 1. Also returns its entries.
fn sample() -> (MemOs, Vec<Entry>) {
    let os = MemOs::new();
    let (mut log, _) = open(&os);
    log.append_write(&write(1, Some(hard_state(1, 0)), entries(1..=60, 1))).unwrap();
    log.append_write(&write(2, Some(hard_state(3, 0)), entries(50..=70, 3))).unwrap();
    log.append_write(&write(3, Some(hard_state(4, 5)), Vec::new())).unwrap();
    log.flush().unwrap();
    (os.crash(0), all(&log, EntryId::ORIGIN))
}

fn salvage(os: &MemOs) -> Salvage {
    Salvage::read(os, dir(), IDENTITY).unwrap()
}

fn intact(held: &Entries) -> Vec<Entry> {
    held.read_after(LogIndex::ZERO).map(Result::unwrap).collect()
}

#[test]
fn no_lost_block_hides_the_vote_or_an_entrys_id_or_revives_a_replaced_entry() {
    let (original, live) = sample();
    let mut refused = 0;
    for name in original.list(dir()).unwrap() {
        let path = dir().join(name);
        let offsets = (0..original.contents(&path).unwrap().len() as u64).step_by(512);
        for (offset, bytes) in offsets.flat_map(|offset| [(offset, 0), (offset, 512), (offset, 4096)]) {
            let os = original.kill();
            match bytes {
                0 => os.fail_reading(&path, offset..offset + 512),
                _ => os.overwrite(&path, offset, &vec![0; bytes]),
            };
            let Salvage { summary, entries, .. } = salvage(&os);
            assert_eq!((summary.hard_state, summary.last_index.get()), (hard_state(4, 5), 70));
            assert!(live.iter().all(|entry| summary.id_at(entry.id.index) == Some(entry.id)));
            assert!(intact(&entries).iter().all(|entry| live.contains(entry)), "{path:?} at {offset}");
            assert!(
                bytes != 512 || intact(&entries).len() >= live.len() - 10,
                "entries after the block are found"
            );
            match try_open(&os) {
                Ok((log, found)) => assert_eq!(
                    (found.hard_state, all(&log, EntryId::ORIGIN)),
                    (hard_state(4, 5), live.clone())
                ),
                Err(error) => {
                    assert!(error.corruption().is_some(), "{error}");
                    refused += 1;
                }
            }
        }
    }
    assert!(refused > 30, "{refused}");
}

#[test]
fn later_records_extend_a_summary_that_lags_but_a_torn_write_does_not() {
    let (os, _) = sample();
    let (mut log, _) = open(&os);
    let lagging = os.contents(&summary_path(dir())).unwrap();
    log.append_write(&write(1, None, entries(71..=72, 3))).unwrap();
    log.flush().unwrap();
    log.append_write(&write(2, None, entries(73..=75, 3))).unwrap();
    os.put(&summary_path(dir()), lagging);
    let path = segment_path(dir(), 2);
    for text in [b"72@3", b"74@3"] {
        let offset = os.contents(&path).unwrap().windows(4).position(|window| window == text).unwrap();
        os.overwrite(&path, offset as u64, b"x");
    }
    let Salvage { summary, entries, .. } = salvage(&os);
    assert_eq!((summary.last_index.get(), intact(&entries).len()), (73, 72));
}

#[test]
fn a_summary_of_an_earlier_term_and_any_broken_record_cost_no_vote_and_no_id() {
    let (original, _) = sample();
    let (mut log, _) = open(&original);
    let stale = original.contents(&summary_path(dir())).unwrap();
    log.append_write(&write(1, Some(hard_state(6, 2)), entries(69..=75, 6))).unwrap();
    log.write_sync_marker().unwrap();
    let live = all(&log, EntryId::ORIGIN);
    let end = salvage(&original).summary.end;
    original.put(&summary_path(dir()), stale);

    let mut refused = 0;
    for offset in (FIRST_RECORD..end.offset).step_by(ALIGNMENT) {
        let os = original.kill();
        os.flip_bit(&segment_path(dir(), end.segment), 8 * offset);
        let Ok(Salvage { summary, .. }) = Salvage::read(&os, dir(), IDENTITY) else {
            let (proven, ambiguity) = Salvage::read_proven(&os, dir(), IDENTITY).unwrap();
            assert!(ambiguity.is_some() && intact(&proven.entries).starts_with(&live[..68]));
            refused += 1;
            continue;
        };
        assert_eq!(summary.hard_state, hard_state(6, 2));
        assert!(live.iter().all(|entry| summary.id_at(entry.id.index) == Some(entry.id)), "at {offset}");
    }
    assert!((1..100).contains(&refused), "{refused}");
}

#[test]
fn a_broken_tail_is_no_torn_write_if_the_summary_has_missed_a_vote() {
    let (os, _) = sample();
    let (mut log, _) = open(&os);
    let stale = os.contents(&summary_path(dir())).unwrap();
    log.append_write(&write(1, Some(hard_state(6, 2)), Vec::new())).unwrap();
    log.flush().unwrap();
    log.append_write(&write(2, None, entries(71..=72, 6))).unwrap();
    log.flush().unwrap();
    os.put(&summary_path(dir()), stale);
    let path = segment_path(dir(), 2);
    let offset = os.contents(&path).unwrap().windows(4).position(|window| window == b"72@6").unwrap();
    os.overwrite(&path, offset as u64, b"x");

    let error = try_open(&os.kill()).map(drop).unwrap_err();
    assert!(error.to_string().contains(&Ambiguity::End.to_string()), "{error}");
}

#[test]
fn files_from_before_a_rewrite_hide_no_later_vote() {
    let (os, _) = sample();
    let paths = [summary_path(dir()), segment_path(dir(), 1), segment_path(dir(), 2)];
    let old = paths.map(|path| (os.contents(&path).unwrap(), path));
    Log::rewrite(&os, dir(), IDENTITY, SMALL, &salvage(&os), EntryId::ORIGIN).unwrap();
    let (mut log, _) = open(&os);
    log.append_write(&write(1, Some(hard_state(6, 2)), Vec::new())).unwrap();
    log.flush().unwrap();
    for (contents, path) in old {
        os.put(&path, contents);
    }
    assert_eq!(Salvage::read_proven(&os, dir(), IDENTITY).unwrap().1, Some(Ambiguity::Contradiction));
}

#[test]
fn a_vote_is_not_guessed_without_a_summary() {
    let (os, _) = sample();
    os.overwrite(&summary_path(dir()), 0, &[0; 16384]);
    let error = Salvage::read(&os, dir(), IDENTITY).unwrap_err();
    assert!(error.to_string().contains("the vote are unknown"), "{error}");
}

#[test]
fn a_power_cut_during_a_rewrite_never_leaves_a_shorter_log() {
    for loses_all in [false, true] {
        let (original, live) = sample();
        let complete = salvage(&original);
        for id in if loses_all { 1..=2 } else { 2..=2 } {
            original.remove(&segment_path(dir(), id)).unwrap();
        }
        original.sync_dir(dir()).unwrap();
        for changes in 0.. {
            let os = original.kill();
            os.stop_after(changes);
            let is_done = Log::rewrite(&os, dir(), IDENTITY, SMALL, &complete, EntryId::ORIGIN).is_ok();
            let os = os.crash(changes);
            let Salvage { summary, entries, .. } = salvage(&os);
            assert_eq!((summary.hard_state, summary.last_index.get()), (hard_state(4, 5), 70));
            assert!(intact(&entries).len() >= intact(&salvage(&original).entries).len());
            match try_open(&os) {
                Ok((log, _)) => assert_eq!(all(&log, EntryId::ORIGIN), live),
                Err(error) => assert!(!is_done && error.corruption().is_some(), "{error}"),
            }
            if is_done {
                break;
            }
        }
    }
}
