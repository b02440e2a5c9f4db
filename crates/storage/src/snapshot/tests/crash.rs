//! Power failures at every step: a new snapshot is complete or absent, and an older one survives until it is pruned.

use std::collections::BTreeSet;

use super::*;

const SEEDS: u64 = 40;

/// Simulates a power failure and a restart after each recorded disk change. Returns the indexes of the newest
/// snapshots found after any change, and those found after the last change.
///
/// Checks that each file in `whole` is complete or missing, and that no leftovers stay.
fn cut_everywhere(os: &MemOs, whole: &[(u64, u64)]) -> (BTreeSet<u64>, BTreeSet<u64>) {
    let bytes: Vec<_> =
        whole.iter().map(|&(number, keys)| (path(number), file_bytes(number, keys))).collect();
    let recorded = os.take_recorded();
    assert!(!recorded.is_empty());
    let mut all = BTreeSet::new();
    let mut last = BTreeSet::new();
    for change in &recorded {
        last.clear();
        for seed in 0..SEEDS {
            // Half the time, the process is killed and started again before the power failure.
            let before =
                if seed % 2 == 0 { change.after.clone() } else { started_again(&change.after.kill()) };
            let os = started_again(&before.crash(seed));
            let (found, refused) = newest(&os);
            assert!(refused.is_empty(), "seed {seed} after {change}: {refused:?}");
            for (path, expected) in &bytes {
                let found = os.contents(path);
                assert!(found.is_none_or(|found| found == *expected), "seed {seed} after {change}: {path:?}");
            }
            let leftovers = names(&os).into_iter().filter(|name| name.ends_with(".tmp"));
            assert_eq!(leftovers.count(), 0, "seed {seed} after {change}");
            last.insert(found.map_or(0, |file| file.id().index.get()));
        }
        all.extend(&last);
    }
    (all, last)
}

fn started_again(os: &MemOs) -> MemOs {
    remove_leftovers(os, dir()).unwrap();
    newest(os);
    os.clone()
}

#[test]
fn a_power_cut_at_each_step_of_writing_leaves_the_old_file_or_the_new_one() {
    // The second one is compressed.
    for new in [20, 21] {
        let os = MemOs::new();
        write(&os, 10, 5);
        os.record();
        write(&os, new, 30);
        let (all, last) = cut_everywhere(&os, &[(10, 5), (new, 30)]);
        assert_eq!(all, BTreeSet::from([10, new]));
        assert_eq!(last, BTreeSet::from([new]), "a file that is done is durable");
    }
}

#[test]
fn the_name_of_the_first_file_is_durable_when_it_is_done() {
    let os = MemOs::new();
    os.record();
    write(&os, 20, 30);
    let (all, last) = cut_everywhere(&os, &[(20, 30)]);
    assert_eq!((all, last), (BTreeSet::from([0, 20]), BTreeSet::from([20])));
}

#[test]
fn a_power_cut_at_each_step_of_receiving_and_installing_leaves_the_old_file_or_the_new_one() {
    let os = MemOs::new();
    write(&os, 10, 5);
    let bytes = file_bytes(20, 30);
    let sender = MemOs::new();
    let id = write(&sender, 20, 30).id();
    os.record();
    receive(&os, &bytes, id).unwrap();
    let (all, last) = cut_everywhere(&os, &[(10, 5), (20, 30)]);
    assert_eq!((all, last), (BTreeSet::from([10, 20]), BTreeSet::from([20])));
}

#[test]
fn a_power_cut_while_partial_files_are_removed_leaves_the_old_file() {
    let os = MemOs::new();
    write(&os, 10, 5);
    os.record();
    let mut half = writer(&os, 20, 30);
    for _ in 0..3 {
        half.step().unwrap();
    }
    drop(half);
    let id = SnapshotId { index: index(30), crc32c: 1 };
    let mut receiver = SnapshotReceiver::begin(os.clone(), dir(), id, 100).unwrap();
    receiver.chunk(0, b"half", crc32c::crc32c(b"half")).unwrap();
    receiver.abort().unwrap();
    remove_leftovers(&os, dir()).unwrap();
    let (all, last) = cut_everywhere(&os, &[(10, 5)]);
    assert_eq!((all, last), (BTreeSet::from([10]), BTreeSet::from([10])));
    assert_eq!(names(&os).len(), 1);
}

#[test]
fn each_removal_is_durable_before_the_next_and_the_kept_files_stay() {
    let files = [(10, 5), (20, 6), (30, 7), (40, 8)];
    let os = MemOs::new();
    for (number, keys) in files {
        write(&os, number, keys);
    }
    os.record();
    prune(&os, dir(), &[index(40), index(30)]).unwrap();
    let recorded = os.take_recorded();
    for change in &recorded {
        for seed in 0..SEEDS {
            let left = list(&change.after.crash(seed), dir()).unwrap();
            let oldest_first: Vec<LogIndex> = left.into_iter().rev().collect();
            let all = [10, 20, 30, 40].map(index);
            assert!(all.ends_with(&oldest_first), "after {change}: {oldest_first:?} with a gap");
            assert!(oldest_first.len() >= 2);
        }
    }
    let after = &recorded.last().unwrap().after;
    assert_eq!(list(&after.crash(1), dir()).unwrap(), [40, 30].map(index), "the removals are durable");
    prune(&os, dir(), &[index(40)]).unwrap();
    assert_eq!(list(&os, dir()).unwrap(), [index(40)]);
    prune(&os, dir(), &[index(40)]).unwrap();
}

#[test]
fn a_file_is_not_trusted_before_its_name_is_durable() {
    let os = MemOs::new();
    write(&os, 10, 5);
    let mut writer = writer(&os, 20, 30);
    while list(&os, dir()).unwrap().len() == 1 {
        writer.step().unwrap();
    }
    // The process is killed after the rename. Its successor accepts the new snapshot and prunes the older one.
    let os = os.kill();
    assert_eq!(newest(&os).0.unwrap().id().index, index(20));
    os.record();
    prune(&os, dir(), &[index(20)]).unwrap();
    for change in os.take_recorded() {
        for seed in 0..SEEDS {
            let found = newest(&change.after.crash(seed)).0;
            assert_eq!(found.map(|file| file.id().index), Some(index(20)), "seed {seed} after {change}");
        }
    }
}

#[test]
fn a_restarted_receiver_restarts_the_transfer() {
    let sender = MemOs::new();
    let os = MemOs::new();
    let bytes = file_bytes(20, 30);
    let id = write(&sender, 20, 30).id();
    for cut in (0..bytes.len()).step_by(500) {
        let mut receiver = SnapshotReceiver::begin(os.clone(), dir(), id, bytes.len() as u64).unwrap();
        receiver.chunk(0, &bytes[..cut], crc32c::crc32c(&bytes[..cut])).unwrap();
        let after = os.crash(cut as u64);
        // Leftovers never become part of the next transfer, whether or not startup removes them.
        if cut % 1000 == 0 {
            remove_leftovers(&after, dir()).unwrap();
        }
        receive(&after, &bytes, id).unwrap();
        assert_eq!(after.contents(&path(20)).unwrap(), bytes);
        assert_eq!(names(&after).len(), 1);
    }
}
