//! Tests of the revision at which a restored cluster begins.

use super::*;

/// The least distance between the revision of a backup and that of the restored cluster.
const REVISION_GAP: u64 = 1 << 36;

#[test]
fn a_restored_cluster_raises_its_revision_before_the_first_write() {
    let mut bench = Bench::new(&[N1]);
    bench.node.config.is_restored = true;
    let first = bench.ask(set("k", "v"));
    bench.ticks(160);
    (0..4).for_each(|_| bench.persist());
    let revision = bench.applied(first).expect("the write was applied");
    assert!(revision.get() > REVISION_GAP, "{revision:?}");
    let second = bench.ask(set("k", "w"));
    bench.persist();
    assert_eq!(bench.applied(second), Some(revision.next()), "only once");
}

#[test]
fn a_later_restore_of_the_same_backup_begins_above_an_earlier_one() {
    let first_revision = |time_ms| {
        let mut bench = Bench::new(&[N1]);
        bench.node.config.is_restored = true;
        bench.node.set_wall_clock(time_ms);
        let first = bench.ask(set("k", "v"));
        bench.ticks(160);
        (0..4).for_each(|_| bench.persist());
        bench.applied(first).expect("the write was applied").get()
    };
    let year_2027 = 1_798_761_600_000;
    let minute = 60_000;
    assert_eq!(first_revision(year_2027 + minute), first_revision(year_2027) + 100 * minute);
    let year = 365 * 24 * 60 * minute;
    let by_year: Vec<u64> = (0..30).map(|years| first_revision(year_2027 + years * year)).collect();
    assert!(by_year.is_sorted_by(|earlier, later| earlier < later && *later < 10_u64.pow(14)), "{by_year:?}");
    for wrong_clock in [minute, year_2027 + 31 * year, 1000 * year_2027, u64::MAX] {
        assert!((REVISION_GAP..3 * REVISION_GAP).contains(&first_revision(wrong_clock)), "{wrong_clock}");
    }
}

#[test]
fn a_restored_cluster_raises_its_revision_on_full_disks_too() {
    let mut bench = Bench::new(&[N1]);
    bench.node.config.is_restored = true;
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: 1 }]);
    for _ in 0..100 {
        bench.ticks(10);
        bench.persist();
    }
    assert!(bench.node.memberships.latest().index > LogIndex::ZERO, "the cluster has begun");
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: 1 << 40 }]);
    let first = bench.ask(set("k", "v"));
    bench.persist();
    let revision = bench.applied(first).expect("there is space again");
    assert!(revision.get() > REVISION_GAP, "{revision:?}");
}
