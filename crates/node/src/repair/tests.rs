//! A repair within a memory limit.

use bytes::Bytes;
use lograft_mem_os::MemOs;
use lograft_types::{ClusterId, EntryKind, HardState, LogWrite, Term, WriteSeq};

use super::*;
use crate::budget::{Budget, LimitSource};

#[test]
fn a_replay_that_runs_out_of_memory_names_a_higher_limit() {
    let os = MemOs::new();
    let dir = Path::new("/data");
    let identity = Identity { cluster: ClusterId::new(7), node: NodeId::new(9) };
    let term = Term::new(1);
    let last = LogIndex::new(5000);
    let no_op = |index| Entry {
        id: EntryId::new(term, LogIndex::new(index)),
        kind: EntryKind::NoOp,
        payload: Bytes::new(),
    };
    let write = LogWrite {
        seq: WriteSeq::ZERO.next(),
        hard_state: Some(HardState { term, vote: None }),
        entries: (1..=last.get()).map(no_op).collect(),
        ..LogWrite::default()
    };
    let (mut log, _) = Log::open(os.clone(), dir, identity, LogOptions::default(), EntryId::ORIGIN).unwrap();
    log.append_write(&write).unwrap();
    log.write_sync_marker().unwrap();

    let repair = Repair::open(os, dir, identity, &[], LogIndex::ZERO).unwrap();
    assert_eq!(repair.replay(last).unwrap().1.index, last);

    let budget = Budget { limit_bytes: 96 << 20, source: LimitSource::Flag };
    let repair = repair.within(LoadLimit { budget, has_memory: |_| false });
    let Err(RepairError::OutOfMemory(error)) = repair.replay(last) else { panic!("the limit was ignored") };
    assert!(error.needed_bytes > budget.limit_bytes, "{error}");
}
