//! Tests of compaction, interrupted snapshot installs, and how the log records the commit index.

use super::*;

fn id(index: u64, term: u64) -> EntryId {
    EntryId::new(Term::new(term), LogIndex::new(index))
}

fn segments(os: &MemOs) -> Vec<u64> {
    let mut ids: Vec<u64> =
        os.list(dir()).unwrap().iter().filter_map(|name| crate::segment::segment_id(name)).collect();
    ids.sort_unstable();
    ids
}

/// Compacts the log up to `through`, and removes the fully compacted segments.
fn compact(log: &mut Log<MemOs>, through: u64) {
    log.commit(LogIndex::new(through));
    log.flush().unwrap();
    log.compact(LogIndex::new(through));
    if let Some(mut removal) = log.take_removal() {
        removal.run().unwrap();
        log.removed();
    }
}

/// A flushed log of entries 1 to 400 in many segments.
fn long_log() -> (MemOs, Log<MemOs>) {
    let os = MemOs::new();
    let (mut log, _) = open(&os);
    log.append_write(&write(1, Some(hard_state(3, 9)), entries(1..=400, 3))).unwrap();
    log.flush().unwrap();
    assert!(segments(&os).len() >= 3);
    (os, log)
}

#[test]
fn compaction_removes_only_whole_segments() {
    let (os, mut log) = long_log();
    let before = (log.size_bytes(), segments(&os));
    compact(&mut log, 250);
    let left = segments(&os);
    assert!(left.len() < before.1.len() && left[0] > 1, "{left:?}");
    assert!(log.size_bytes() < before.0);
    assert_eq!(all(&log, id(250, 3)), entries(251..=400, 3));
    let gone = log.reader().read(LogIndex::new(250), LogIndex::new(251), 10);
    assert!(matches!(gone, Err(ReadError::Gone { .. })));
    // Recovery finds all entries after the snapshot, and the vote, although its original record was removed.
    for seed in 0..10 {
        let (log, recovered) = open_after(&os.crash(seed), id(250, 3)).unwrap();
        assert!(
            recovered.log_start.index <= LogIndex::new(250) && recovered.log_start.index > LogIndex::ZERO
        );
        assert_eq!(recovered.hard_state, hard_state(3, 9));
        assert_eq!(recovered.replay, entries(251..=400, 3));
        let kept = entries(recovered.log_start.index.get() + 1..=400, 3);
        assert_eq!(all(&log, recovered.log_start), kept);
    }
    // The log still accepts writes and compactions.
    log.append_write(&write(2, None, entries(401..=700, 3))).unwrap();
    compact(&mut log, 650);
    assert_eq!(open_after(&os.crash(1), id(650, 3)).unwrap().1.replay, entries(651..=700, 3));
}

#[cfg(target_os = "linux")]
#[test]
#[expect(clippy::disallowed_types, reason = "opening through `RealOs` would prevent the truncation")]
fn a_removed_segment_frees_its_space_before_it_is_closed() {
    use std::os::unix::fs::OpenOptionsExt;

    let temporary = tempfile::tempdir().unwrap();
    let options = LogOptions { min_segment_bytes: 16 << 20, max_segment_bytes: 16 << 20, ..SMALL };
    let (mut log, _) = Log::open(RealOs, temporary.path(), IDENTITY, options, EntryId::ORIGIN).unwrap();
    let path = crate::segment::segment_path(temporary.path(), 1);
    // An O_PATH descriptor can report the file's size but does not count as a reader.
    let flags = i32::try_from(rustix::fs::OFlags::PATH.bits()).unwrap();
    let oldest = std::fs::OpenOptions::new().read(true).custom_flags(flags).open(path).unwrap();
    let large = |index| Entry { payload: vec![7; 1 << 20].into(), ..entries(index..=index, 1)[0].clone() };
    for index in 1..=20 {
        log.replace(LogIndex::new(index), &[large(index)]).unwrap();
        log.prepare_next().unwrap();
    }
    log.commit(LogIndex::new(20));
    log.flush().unwrap();
    log.compact(LogIndex::new(20));
    log.take_removal().expect("the first segment holds nothing").run().unwrap();
    assert_eq!(oldest.metadata().unwrap().len() < 16 << 20, lograft_os::IS_LINUX);
}

#[test]
fn a_gap_between_the_snapshot_and_the_log_is_refused() {
    let (os, mut log) = long_log();
    compact(&mut log, 250);
    let (_, recovered) = open_after(&os.crash(1), id(250, 3)).unwrap();
    let first = recovered.log_start.index.get();
    for (snapshot, fits) in [(id(first, 3), true), (id(first - 1, 3), false), (EntryId::ORIGIN, false)] {
        match open_after(&os.crash(1), snapshot) {
            Ok((_, recovered)) => assert!(fits && recovered.replay.len() as u64 == 400 - first),
            Err(LogError::Gap { log_start, snapshot: found, .. }) => {
                assert!(!fits);
                assert_eq!((log_start.get(), found), (first, snapshot.index));
            }
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn a_power_cut_between_two_removals_leaves_no_gap() {
    for steps in 0..12 {
        for seed in 0..8 {
            let (os, mut log) = long_log();
            log.commit(LogIndex::new(399));
            log.compact(LogIndex::new(390));
            let mut removal = log.take_removal().unwrap();
            os.stop_after(steps);
            let finished = removal.run().is_ok();
            assert_eq!(finished, removal.run().is_ok());
            let (_, recovered) = open_after(&os.crash(seed), id(390, 3)).unwrap();
            assert_eq!(recovered.replay, entries(391..=400, 3), "after {steps} steps, seed {seed}");
        }
    }
}

#[test]
fn a_removal_that_failed_is_run_again() {
    let (os, mut log) = long_log();
    log.commit(LogIndex::new(390));
    log.compact(LogIndex::new(390));
    let counts = os.counts();
    let all = segments(&os).len();
    let mut removal = log.take_removal().unwrap();
    let size_bytes = log.size_bytes();
    // The first removal succeeds, its sync does not.
    os.stop_after(1);
    removal.run().unwrap_err();
    os.stop_after(u64::MAX - os.counts().changes());
    removal.run().unwrap();
    assert!(log.take_removal().is_none(), "one job at a time");
    log.removed();
    assert!(log.size_bytes() < size_bytes && log.take_removal().is_none());
    assert!(segments(&os).len() < all);
    assert!(os.counts().dir_syncs > counts.dir_syncs);
}

#[test]
fn nothing_is_removed_that_a_power_cut_may_bring_back() {
    let (os, mut log) = long_log();
    log.commit(LogIndex::new(250));
    // The replacement of everything after 250 is in the newest segment, and not flushed.
    log.append_write(&write(2, Some(hard_state(4, 0)), entries(251..=252, 4))).unwrap();
    log.compact(LogIndex::new(250));
    assert!(log.take_removal().is_none());
    for seed in 0..20 {
        let (_, recovered) = open_after(&os.crash(seed), id(250, 3)).unwrap();
        assert!(recovered.replay == entries(251..=400, 3) || recovered.replay[0].id.term == Term::new(4));
    }
    log.flush().unwrap();
    log.take_removal().unwrap().run().unwrap();
    assert_eq!(segments(&os)[0], log.active.header.id, "only the newest segment holds an entry that counts");
    // The remaining segment's start record refers to removed entries, and its own entries replace removed ones.
    for seed in 0..20 {
        let (log, recovered) = open_after(&os.crash(seed), id(250, 3)).unwrap();
        assert_eq!((recovered.log_start, recovered.hard_state), (id(250, 3), hard_state(4, 0)));
        assert_eq!(all(&log, recovered.log_start), entries(251..=252, 4));
    }
    // With a later snapshot, the log starts after its lowest entry, because the preceding entry's term is unknown.
    let (_, recovered) = open_after(&os.crash(1), id(251, 4)).unwrap();
    assert_eq!((recovered.log_start, recovered.replay), (id(251, 4), entries(252..=252, 4)));
}

#[test]
fn an_install_that_was_cut_short_is_finished_at_the_next_start() {
    for (snapshot, expected) in [
        // The log ends before the snapshot's index.
        (id(900, 5), vec![]),
        // The log has a conflicting entry at the snapshot's index.
        (id(390, 4), vec![]),
        // The log contains the snapshot's last entry: the suffix is kept.
        (id(390, 3), entries(391..=400, 3)),
    ] {
        let (os, log) = long_log();
        drop(log);
        for seed in 0..4 {
            let disk = os.crash(seed);
            let (mut log, recovered) = open_after(&disk, snapshot).unwrap();
            assert_eq!((recovered.replay, recovered.committed), (expected.clone(), snapshot.index));
            let kept = !expected.is_empty();
            assert_eq!(recovered.log_start, if kept { EntryId::ORIGIN } else { snapshot });
            // The log adopts the snapshot's term if that is higher.
            assert_eq!(recovered.hard_state.term, snapshot.term.max(Term::new(3)));
            let next = log.last().index.get() + 1;
            log.append(&entry(next, 5, b"next")).unwrap();
            log.flush().unwrap();
            let (_, again) = open_after(&disk.crash(seed), snapshot).unwrap();
            assert_eq!(again.replay, [expected.clone(), vec![entry(next, 5, b"next")]].concat());
        }
    }
}

#[test]
fn segments_are_removed_only_after_the_install_is_durable() {
    let snapshot = id(250, 4);
    for seed in 0..8 {
        for is_cut_short in [false, true] {
            let (os, mut log) = long_log();
            if is_cut_short {
                drop(log);
                (log, _) = open_after(&os, snapshot).unwrap();
            } else {
                let reset = LogWrite { reset: Some(snapshot), ..write(2, Some(hard_state(4, 0)), vec![]) };
                log.append_write(&reset).unwrap();
                log.flush().unwrap();
            }
            log.take_removal().expect("no entry is left").run().unwrap();
            // If a crash undid the reset, there would be a gap between the snapshot and the remaining entries.
            let (_, again) = open_after(&os.crash(seed), snapshot).unwrap();
            assert_eq!((again.log_start, again.replay), (snapshot, vec![]), "seed {seed}");
        }
    }
}

#[test]
fn a_log_whose_committed_entry_contradicts_the_snapshot_is_corrupt() {
    let (os, mut log) = long_log();
    log.commit(LogIndex::new(390));
    log.write_sync_marker().unwrap();
    let opened = open_after(&os.crash(1), id(390, 2));
    assert!(matches!(opened, Err(LogError::Contradiction { .. })), "{opened:?}");
    let message = opened.unwrap_err().to_string();
    assert!(!message.contains('\n') && message.contains("390@3") && message.contains("390@2"), "{message}");
}

#[test]
fn a_directory_with_a_snapshot_and_no_log_begins_after_it() {
    let os = MemOs::new();
    let (mut log, recovered) = open_after(&os, id(77, 5)).unwrap();
    assert_eq!((recovered.log_start, recovered.committed), (id(77, 5), LogIndex::new(77)));
    assert_eq!(recovered.hard_state, hard_state(5, 0));
    log.append(&entry(78, 6, b"first")).unwrap();
    log.flush().unwrap();
    assert_eq!(open_after(&os.crash(3), id(77, 5)).unwrap().1.replay.len(), 1);
}

#[test]
fn markers_and_new_segments_record_the_commit_index_never_ahead_of_the_log() {
    let os = MemOs::new();
    let (mut log, _) = open(&os);
    let recorded_commit = |os: &MemOs| open(&os.kill()).1.committed.get();
    // A commit index past the last entry counts only up to that entry.
    log.append_write(&LogWrite { committed: LogIndex::new(9), ..write(1, None, entries(1..=5, 1)) }).unwrap();
    log.flush().unwrap();
    assert_eq!(recorded_commit(&os), 0, "entry records do not store the commit index");
    log.write_sync_marker().unwrap();
    assert_eq!(recorded_commit(&os), 5);
    // A new commit index alone justifies one more marker.
    log.append(&entries(6..=6, 1)[0]).unwrap();
    log.write_sync_marker().unwrap();
    let writes = os.counts().writes;
    log.write_sync_marker().unwrap();
    assert_eq!(os.counts().writes, writes);
    log.commit(LogIndex::new(6));
    assert!(log.is_unproved());
    log.write_sync_marker().unwrap();
    assert_eq!((recorded_commit(&os), log.is_unproved()), (6, false));
    // Opening the log writes no sync marker when there is nothing new to record.
    let end = log.durable_end();
    let (log, recovered) = open(&os);
    assert_eq!((recovered.committed.get(), log.durable_end()), (6, end));
    drop(log);
    // A new segment records the commit index as of its beginning.
    let (mut log, _) = open(&os);
    log.commit(LogIndex::new(6));
    log.append_write(&LogWrite { committed: LogIndex::new(300), ..write(1, None, entries(7..=300, 1)) })
        .unwrap();
    log.append_write(&write(2, None, entries(301..=600, 1))).unwrap();
    log.flush().unwrap();
    assert_eq!(recorded_commit(&os), 300);
}

#[test]
fn a_committed_entry_is_never_replaced() {
    let (os, mut log) = long_log();
    log.commit(LogIndex::new(200));
    let before = os.counts();
    let replaced = log.append_write(&write(2, None, entries(200..=201, 4)));
    assert!(matches!(replaced, Err(LogError::OutOfOrder(_))), "{replaced:?}");
    let reset = LogWrite { reset: Some(id(199, 3)), ..write(2, None, vec![]) };
    assert!(matches!(log.append_write(&reset), Err(LogError::OutOfOrder(_))));
    assert_eq!(os.counts(), before);
    log.append_write(&write(2, None, entries(201..=201, 4))).unwrap();
}

#[test]
#[should_panic(expected = "only committed entries may be compacted")]
fn uncommitted_entries_are_not_compacted() {
    let (_, mut log) = long_log();
    log.commit(LogIndex::new(200));
    log.compact(LogIndex::new(201));
}
