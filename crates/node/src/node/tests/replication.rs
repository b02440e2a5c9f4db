//! Tests of replication: batching, the entry cache, and commit notices.

use super::*;

#[test]
fn writes_of_a_turn_are_one_batch() {
    let mut bench = alone();
    let before = bench.writes.len();
    let tokens: Vec<_> = (0..5).map(|_| bench.token()).collect();
    let events = tokens.iter().map(|token| Event::Client {
        token: *token,
        tenant: TenantId(0),
        request: set("k", "v"),
        timeout_ms: 100,
    });
    bench.turn(events.collect::<Vec<_>>());
    assert_eq!(bench.writes.len(), before + 1);
    assert_eq!(bench.writes[before].entries.len(), 5);
    bench.persist();
    let revisions: Vec<_> =
        tokens.iter().map(|token| bench.applied(*token).expect("applied").get()).collect();
    assert_eq!(revisions, [2, 3, 4, 5, 6], "in order of arrival");
}

#[test]
fn an_entry_stays_in_memory_until_every_peer_has_it() {
    let mut bench = three_nodes();
    bench.elect();
    bench.acknowledge_everything(N2);
    bench.acknowledge_everything(N3);
    let token = bench.ask(set("k", "v"));
    bench.persist();
    bench.acknowledge_everything(N2);
    let index = bench.node.raft().last().index;
    assert!(bench.applied(token).is_some());
    assert!(bench.node.cache.get(index).is_some(), "n3 may need it again");
    bench.acknowledge_everything(N3);
    assert!(bench.node.cache.get(index).is_none());
}

#[test]
fn only_a_commit_index_update_is_sent_as_a_notice() {
    let mut bench = three_nodes();
    bench.elect();
    let notices = |bench: &Bench| -> Vec<bool> {
        let to_n2 = bench.messages.iter().filter_map(|(to, message)| match message {
            PeerMessage::Heartbeat(request) if *to == N2 => Some(request.is_notice),
            _ => None,
        });
        to_n2.collect()
    };
    bench.acknowledge_everything(N2);
    bench.messages.clear();
    bench.ask(set("k", "v"));
    bench.persist();
    bench.acknowledge_everything(N2);
    bench.ask(get("k", Consistency::Linearizable));
    assert_eq!(notices(&bench), [true, false]);
}

#[test]
fn a_follower_submits_its_log_write_before_it_applies_entries() {
    let mut bench = three_nodes();
    let entry = |index| vec![entry(1, index, payload("k", "v"))];
    bench.peer(N2, append(N2, 1, (0, 0), entry(1), 0));
    bench.persist();
    let envelope = bench.envelope_from(N2);
    let request = append(N2, 1, (1, 1), entry(2), 1);
    let mut effects = bench.node.begin_turn([Event::PeerRequest { envelope, reply_to: ReplyTo(7), request }]);
    assert_eq!((effects.writes.len(), bench.node.applied().get()), (1, 0));
    bench.node.end_turn(&mut effects);
    assert_eq!((bench.node.store().len(), bench.node.applied().get()), (1, 1));
}

/// Lets `ms` pass while n2 acknowledges only heartbeats. Returns the write blockers.
fn blockers_after(bench: &mut Bench, ms: u32) -> Vec<WriteBlocker> {
    for _ in 0..ms / 200 {
        (0..20).for_each(|_| bench.ticks(1));
        bench.acknowledge_heartbeat(N2);
    }
    bench.node.status().write_blockers
}

#[test]
fn a_leader_whose_entries_do_not_arrive_reports_it_until_it_commits() {
    let mut bench = three_nodes();
    bench.elect();
    assert_eq!(blockers_after(&mut bench, 10_000), [], "an idle leader has nothing to commit");
    bench.ask(set("a", "1"));
    bench.persist();
    assert_eq!(blockers_after(&mut bench, 4_000), []);
    assert_eq!(blockers_after(&mut bench, 2_000), [WriteBlocker::CommitStalled]);
    bench.ask(set("b", &"x".repeat(1_000_000)));
    bench.persist();
    assert_eq!(
        blockers_after(&mut bench, 200),
        [WriteBlocker::CommitStalled],
        "a large write does not clear the stall"
    );
    bench.acknowledge_everything(N2);
    assert_eq!(bench.node.status().write_blockers, []);
}

#[test]
fn a_large_entry_has_time_to_pass_a_slow_link() {
    let mut bench = three_nodes();
    bench.elect();
    bench.ask(set("a", &"x".repeat(1_000_000)));
    bench.persist();
    // Two copies take 8 s at 2 Mbit/s.
    assert_eq!(blockers_after(&mut bench, 12_000), []);
    assert_eq!(blockers_after(&mut bench, 2_000), [WriteBlocker::CommitStalled]);
}
