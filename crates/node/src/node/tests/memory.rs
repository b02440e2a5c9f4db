//! Tests of how a node reacts to measurements of its memory, and to the reports of its peers.

use lograft_kv::Command;

use super::*;
use crate::space::budget::{Budget, LimitSource};

const BUDGET: Budget = Budget { limit_bytes: 96 << 20, source: LimitSource::Flag };

// The memory in use at each level of pressure.
const LOW_MIB: u64 = 40;
const HIGH_MIB: u64 = 80;
const CRITICAL_MIB: u64 = 87;
const EXHAUSTED_MIB: u64 = 95;

/// The entries that [`oversized_follower`] has applied. Each takes 1 MiB.
const ENTRIES: u64 = 48;

fn measure(bench: &mut Bench, used_mib: u64) {
    bench.turn([Event::Memory { budget: BUDGET, used_bytes: used_mib << 20 }]);
}

fn write(bench: &mut Bench) -> ClientToken {
    let token = bench.ask(set("k", "v"));
    bench.persist();
    token
}

/// Starts a follower from a snapshot whose history exceeds [`BUDGET`].
fn oversized_follower() -> Bench {
    let mut state = StartState::empty(three_nodes().node.memberships.members());
    let overwrite = payload("k", &"x".repeat(1 << 20));
    for index in 1..=ENTRIES {
        state.store.apply(LogIndex::new(index), &overwrite).expect("a Set");
    }
    let last = id(ENTRIES);
    state.files = vec![info(last)];
    let log = RecoveredLog { log_start: last, committed: last.index, ..recovered(1, &[]) };
    Bench::started(state, log, default_config())
}

#[test]
fn applying_waits_for_a_backup_or_repacking_only_under_critical_pressure() {
    let mut bench = alone();
    bench.node.set_freeing_memory(true);
    measure(&mut bench, HIGH_MIB);
    let before = write(&mut bench);
    assert!(bench.applied(before).is_some());

    measure(&mut bench, CRITICAL_MIB);
    let during = write(&mut bench);
    assert_eq!(bench.applied(during), None);

    bench.node.set_freeing_memory(false);
    measure(&mut bench, CRITICAL_MIB);
    assert!(bench.applied(during).is_some());
}

#[test]
fn applying_waits_while_a_snapshot_holds_the_last_memory() {
    let reliefs: [fn(&mut Bench); 3] =
        [|bench| drop(bench.written()), Bench::unwritten, |bench| measure(bench, HIGH_MIB)];
    for relieve in reliefs {
        let mut bench = alone();
        measure(&mut bench, CRITICAL_MIB);
        let before = write(&mut bench);
        assert!(bench.applied(before).is_some(), "without a snapshot, waiting would free nothing");

        bench.ask(ClientRequest::Snapshot);
        let during = write(&mut bench);
        assert_eq!(bench.applied(during), None);
        assert!(!bench.unfinished, "the event loop must not spin");

        relieve(&mut bench);
        assert!(bench.applied(during).is_some());
    }
}

#[test]
fn a_voter_halts_only_if_its_state_is_oversized_and_its_memory_exhausted() {
    let mut small = alone();
    measure(&mut small, EXHAUSTED_MIB);
    assert_eq!(small.halt, None);

    let mut bench = oversized_follower();
    measure(&mut bench, CRITICAL_MIB);
    assert_eq!(bench.halt, None);
    measure(&mut bench, EXHAUSTED_MIB);
    let Some(HaltReason::OutOfMemory(error)) = &bench.halt else { panic!("{:?}", bench.halt) };
    let advised = Budget { limit_bytes: error.needed_bytes, ..BUDGET };
    assert!(advised.capacity_bytes() >= bench.node.store().memory().total_bytes(), "{error}");
}

#[test]
fn a_state_that_has_shrunk_into_the_budget_is_saved_once() {
    let mut bench = oversized_follower();
    measure(&mut bench, LOW_MIB);
    assert!(bench.snapshot.is_none());

    let shrunk = ENTRIES + 1;
    let limit = entry(1, shrunk, Command::LimitHistory { limit_bytes: 1 << 20 }.encode());
    bench.peer(N2, append(N2, 1, (1, ENTRIES), vec![limit], shrunk));
    bench.persist();
    measure(&mut bench, LOW_MIB);
    assert_eq!(bench.written().header.last, id(shrunk));

    bench.peer(N2, append(N2, 1, (1, shrunk), vec![nth(shrunk + 1)], shrunk + 1));
    bench.persist();
    measure(&mut bench, LOW_MIB);
    assert!(bench.snapshot.is_none());
}

#[test]
fn only_a_lower_limit_of_the_history_is_saved_at_once() {
    let mut bench = alone();
    for (limit_mib, is_saved) in [(4, true), (4, false), (8, false), (6, true), (0, false)] {
        bench.ask(ClientRequest::Write(Command::LimitHistory { limit_bytes: limit_mib << 20 }));
        bench.persist();
        measure(&mut bench, LOW_MIB);
        assert_eq!(bench.snapshot.is_some(), is_saved, "{limit_mib}");
        if is_saved {
            assert_eq!(bench.written().header.last.index, bench.node.applied());
        }
    }
}

#[test]
fn the_capacity_follows_the_smallest_voter() {
    let mut bench = three_nodes();
    measure(&mut bench, LOW_MIB);
    let outsider = Envelope { cluster: ClusterId::new(1), ..bench.envelope_from(N2) };

    for (envelope, reported_bytes, expected_bytes) in [
        (outsider, 10 << 20, BUDGET.capacity_bytes()),
        (bench.envelope_from(N2), 20 << 20, 20 << 20),
        // A node that has not measured its memory yet reports no limit.
        (bench.envelope_from(N3), 0, 20 << 20),
        (bench.envelope_from(N2), 1 << 30, BUDGET.capacity_bytes()),
    ] {
        bench.turn([Event::PeerMemory { envelope, capacity_bytes: reported_bytes }]);
        let node = &bench.node;
        let capacity = node.memory.capacity(view!(node), node.store().capacity());
        assert_eq!(capacity.memory_bytes, expected_bytes, "{reported_bytes}");
    }
}

#[test]
fn pressure_does_not_lower_the_capacity() {
    let mut bench = three_nodes();
    for used_mib in [HIGH_MIB, CRITICAL_MIB, EXHAUSTED_MIB] {
        measure(&mut bench, used_mib);
        let node = &bench.node;
        let capacity = node.memory.capacity(view!(node), node.store().capacity());
        assert_eq!(capacity.memory_bytes, BUDGET.capacity_bytes());
    }
}
