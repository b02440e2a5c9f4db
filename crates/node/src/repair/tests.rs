//! Whom a repair asks, and its memory limit.

use bytes::Bytes;
use lograft_mem_os::MemOs;
use lograft_types::{ClusterId, EntryKind, HardState, LogWrite, Term, WriteSeq};

use super::*;
use crate::space::budget::{Budget, LimitSource};

const TERM: Term = Term::new(1);

fn no_op(index: u64) -> Entry {
    Entry { id: EntryId::new(TERM, LogIndex::new(index)), kind: EntryKind::NoOp, payload: Bytes::new() }
}

fn members(ids: &[u64]) -> Vec<Member> {
    let member = |&id| Member {
        id: NodeId::new(id),
        name: format!("n{id}"),
        peer_urls: vec![format!("http://n{id}:2380")],
    };
    ids.iter().map(member).collect()
}

/// Opens the repair of n1, whose cluster began with three members.
fn open(entries: Vec<Entry>, committed: LogIndex) -> Repair<MemOs> {
    let os = MemOs::new();
    let dir = Path::new("/data");
    let identity = Identity { cluster: ClusterId::new(7), node: NodeId::new(1) };
    let write = LogWrite {
        seq: WriteSeq::ZERO.next(),
        hard_state: Some(HardState { term: TERM, vote: None }),
        committed,
        entries,
        ..LogWrite::default()
    };
    let (mut log, _) = Log::open(os.clone(), dir, identity, LogOptions::default(), EntryId::ORIGIN).unwrap();
    log.append_write(&write).unwrap();
    log.write_sync_marker().unwrap();
    Repair::open(os, dir, identity, &members(&[1, 2, 3]), LogIndex::ZERO).unwrap()
}

#[test]
fn a_member_is_asked_until_its_removal_is_committed() {
    let without_n3 =
        |index| Membership { index: LogIndex::new(index), ..Membership::first(&members(&[1, 2])) };
    let lost = LogIndex::new(1);
    let first_step = |committed, newest| {
        let payload = without_n3(2).encode().unwrap().into();
        let removal = Entry { kind: EntryKind::Configuration, payload, ..no_op(2) };
        let mut repair = open(vec![no_op(1), removal], LogIndex::new(committed));
        repair.salvage.entries.remove_through(lost);
        repair.learn(&without_n3(newest));
        RepairRounds::new(repair, Some(members(&[2]))).begin()
    };

    assert_eq!(first_step(1, 2), RepairStep::Ask(members(&[2, 3]), lost..=lost));
    assert_eq!(first_step(2, 2), RepairStep::Ask(members(&[2]), lost..=lost), "the removal is committed");
    assert_eq!(first_step(1, 3), RepairStep::Ask(members(&[2]), lost..=lost), "a later configuration exists");
}

#[test]
fn a_replay_that_runs_out_of_memory_names_a_higher_limit() {
    let last = LogIndex::new(5000);
    let repair = open((1..=last.get()).map(no_op).collect(), LogIndex::ZERO);
    assert_eq!(repair.replay(last).unwrap().1.index, last);

    let budget = Budget { limit_bytes: 96 << 20, source: LimitSource::Flag };
    let repair = repair.within(LoadLimit { budget, has_memory: |_| false });
    let Err(RepairError::OutOfMemory(error)) = repair.replay(last) else { panic!("the limit was ignored") };
    assert!(error.needed_bytes > budget.limit_bytes, "{error}");
}
