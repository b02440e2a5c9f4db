//! Tests of voter changes while disks hang, are slow or are full.

use super::*;

#[test]
fn a_voter_is_not_removed_beside_one_whose_disk_hangs_unnoticed() {
    let mut bench = leading();
    let before = appended(&bench);
    let removed = bench.ask(change(vec![remove("n2")]));
    flush_probe(&mut bench, &[N2]);
    for _ in 0..21 {
        bench.ticks(10);
        [N2, N3].into_iter().for_each(|id| bench.acknowledge_heartbeat(id));
    }
    assert!(refusal_reason(&bench, removed).contains("in time (n3)"), "{}", refusal_reason(&bench, removed));
    assert_eq!(appended(&bench), before);

    // An earlier probe does not count for a new request.
    bench.acknowledge_everything(N3);
    bench.ask(change(vec![remove("n2")]));
    assert_eq!(appended(&bench), before);
    flush_probe(&mut bench, &[N3]);
    assert!(appended(&bench).last().is_some_and(Membership::is_joint));
}

#[test]
fn a_voter_that_is_needed_and_slow_can_be_removed() {
    let mut bench = leading();
    bench.ask(change(vec![remove("n2"), remove("n3")]));
    flush_probe(&mut bench, &[]);
    assert!(appended(&bench).last().is_some_and(Membership::is_joint), "only n1 stays");
}

#[test]
fn a_learner_whose_disk_hangs_unnoticed_gets_no_vote_that_a_majority_would_need() {
    let mut bench = alone();
    let pin = MemberChange::Pin { name: "n2".to_owned(), incarnation: 7, feature_level: level::CURRENT };
    for step in [add("n2", "http://n2:1"), pin] {
        bench.ask(change(vec![step]));
        (0..2).for_each(|_| replicate_to_all(&mut bench));
    }
    let n2 = bench.node.memberships.latest().learners[0];
    bench.conflict(n2, EntryId::ORIGIN);
    bench.acknowledge_everything(n2);
    report_hash(&mut bench, n2, 0);
    let pass = |bench: &mut Bench, answer: fn(&mut Bench, NodeId)| {
        for _ in 0..80 {
            bench.ticks(10);
            bench.persist();
            answer(bench, n2);
        }
        bench.node.memberships.latest().voters.len()
    };
    assert_eq!(pass(&mut bench, Bench::acknowledge_heartbeat), 1);
    let waits_for = bench.node.status().members.pop().and_then(|member| member.waits_for);
    assert_eq!(waits_for.as_deref(), Some("waiting for a log flush on n2: if this persists, check the disk"));
    assert_eq!(pass(&mut bench, Bench::acknowledge_everything), 2);
}

#[test]
fn a_learner_whose_disk_hangs_or_is_slow_gets_no_vote_and_holds_up_no_other() {
    promote_beside_one_that_flushes_after(u32::MAX);
    promote_beside_one_that_flushes_after(300);
}

fn promote_beside_one_that_flushes_after(ticks: u32) {
    let mut bench = leading();
    let pin = |name: &str| MemberChange::Pin {
        name: name.to_owned(),
        incarnation: 7,
        feature_level: level::CURRENT,
    };
    for step in [add("n4", "http://n4:1"), add("n5", "http://n5:1"), pin("n4"), pin("n5")] {
        bench.ask(change(vec![step]));
        (0..2).for_each(|_| replicate_to_all(&mut bench));
    }
    let [hung, well] = bench.node.memberships.latest().learners[..] else { panic!("two learners") };
    for id in [hung, well] {
        bench.conflict(id, EntryId::ORIGIN);
        bench.acknowledge_everything(id);
    }
    let mut flushing_for = 0;
    for _ in 0..200 {
        bench.ticks(10);
        bench.persist();
        [N2, N3, well].into_iter().for_each(|id| bench.acknowledge_everything(id));
        let raft = bench.node.raft();
        let has_all = raft.progress(hung).is_some_and(|(flushed, _)| flushed == raft.last().index);
        flushing_for = if has_all { 0 } else { flushing_for + 10 };
        if flushing_for < ticks {
            bench.acknowledge_heartbeat(hung);
        } else {
            bench.acknowledge_everything(hung);
            flushing_for = 0;
        }
    }
    assert_eq!(bench.node.memberships.latest().learners, [hung]);
}

#[test]
fn a_voter_is_not_replaced_beside_one_whose_disk_is_full() {
    let mut bench = leading();
    bench.full_peers = vec![N3];
    (0..20).for_each(|_| replicate_to_all(&mut bench));
    let replaced = bench.ask(change(vec![remove("n2"), add("n2", "http://n2:2")]));
    assert!(
        refusal_reason(&bench, replaced).contains("unable to write: n3."),
        "{}",
        refusal_reason(&bench, replaced)
    );

    // If a majority of disks is full, a membership change must remain possible as the way to recover.
    bench.full_peers = vec![N2, N3];
    replicate_to_all(&mut bench);
    bench.ask(change(vec![remove("n2"), add("n2", "http://n2:2")]));
    flush_probe(&mut bench, &[N2, N3]);
    assert!(appended(&bench).last().is_some_and(Membership::is_joint));
}

#[test]
fn a_stalled_change_names_the_members_that_it_waits_for() {
    let mut bench = leading();
    bench.ask(change(vec![remove("n2")]));
    flush_probe(&mut bench, &[N2, N3]);
    let second = bench.ask(change(vec![add("n4", "http://n4:1")]));
    assert!(
        refusal_reason(&bench, second).ends_with("try again in a moment"),
        "{}",
        refusal_reason(&bench, second)
    );
    bench.persist();
    bench.ineligible_peers = vec![N3];
    bench.ticks(6);
    bench.acknowledge_heartbeat(N3);
    let third = bench.ask(change(vec![add("n4", "http://n4:1")]));
    assert!(
        refusal_reason(&bench, third).contains("it is waiting for n3;"),
        "{}",
        refusal_reason(&bench, third)
    );
}
