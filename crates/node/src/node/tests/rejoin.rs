//! Tests how a leader replaces members that have lost their data directory.

use lograft_types::{ConfiguredMember, Member, MemberChange, Membership, level};

use super::*;

/// Starts n1 as the leader of `count` voters, each with the incarnation 10 + its number.
fn leading(count: u64) -> Bench {
    let member = |number: u64| Member {
        id: NodeId::new(number),
        name: format!("n{number}"),
        peer_urls: vec![format!("http://n{number}:1")],
    };
    let members: Vec<_> = (1..=count).map(member).collect();
    let mut state = StartState::empty(&members);
    for member in &mut state.membership.members {
        member.incarnation = 10 + member.id.get();
        member.feature_level = level::CURRENT;
        member.priority = 7;
    }
    let mut bench = Bench::started(state, recovered(0, &[]), default_config());
    bench.turn([Event::Dialed]);
    bench.ticks(160);
    for pre_vote in [true, false] {
        bench.persist();
        for voter in [N2, N3] {
            let vote = RequestVoteResponse { term: Term::new(1), granted: true, pre_vote };
            bench.respond(voter, Response::RequestVote(vote));
        }
    }
    assert!(bench.node.raft().is_leader());
    run(&mut bench, 1, &["n2", "n3"], &[]);
    bench
}

fn member(bench: &Bench, name: &str) -> ConfiguredMember {
    latest(bench).find(name).expect("a member").clone()
}

fn latest(bench: &Bench) -> &Membership {
    bench.node.memberships.latest()
}

fn waits_for(bench: &Bench, name: &str) -> String {
    let member = bench.node.status().members.into_iter().find(|member| member.name == name);
    member.expect("a member").rejoin_waits_for.unwrap_or_default()
}

/// An empty node answers at the URL of the member `name`.
fn reached(bench: &Bench, name: &str, incarnation: u64) -> Event {
    let node = EmptyNode { name: name.to_owned(), incarnation, feature_level: level::CURRENT };
    Event::EmptyNodeReached {
        member: member(bench, name).id,
        url: format!("http://{name}:1"),
        node: Box::new(node),
    }
}

fn connect(bench: &mut Bench, name: &str) {
    let ConfiguredMember { id, incarnation, .. } = member(bench, name);
    bench.turn([Event::Linked { to: id, process: Process { incarnation, run_id: 1 } }]);
}

/// Lets time pass, while the `healthy` members acknowledge everything and `events` recur.
fn run(bench: &mut Bench, seconds: u32, healthy: &[&str], events: &[Event]) {
    for _ in 0..10 * seconds {
        bench.turn(events.iter().cloned());
        bench.ticks(10);
        bench.persist();
        for name in healthy {
            let id = member(bench, name).id;
            bench.acknowledge_everything(id);
        }
    }
}

#[test]
fn an_empty_node_becomes_a_learner_with_a_new_id_and_then_votes() {
    let mut bench = leading(3);
    bench.node.set_wall_clock(42);
    let empty = [reached(&bench, "n3", 99)];
    run(&mut bench, 4, &["n2"], &empty);
    assert_eq!(member(&bench, "n3").id, N3);
    assert!(waits_for(&bench, "n3").contains("to confirm"));

    run(&mut bench, 2, &["n2"], &empty);
    let new = member(&bench, "n3");
    assert_eq!(latest(&bench).voters, [N1, N2]);
    assert_eq!(latest(&bench).learners, [new.id]);
    assert_eq!((new.incarnation, new.priority), (99, 7));
    assert_eq!(new.rejoin_times_ms, [42]);

    let joined = [reached(&bench, "n3", 99)];
    run(&mut bench, 6, &["n2"], &joined);
    assert_eq!(waits_for(&bench, "n3"), "");
    run(&mut bench, 4, &["n2", "n3"], &[]);
    assert!(latest(&bench).voters.contains(&new.id));
}

#[test]
fn a_running_member_is_not_replaced() {
    let mut bench = leading(3);
    connect(&mut bench, "n3");
    let clones = [reached(&bench, "n3", 99), Event::RejoinRequested { member: N1 }];
    run(&mut bench, 7, &["n2", "n3"], &clones);
    assert!(waits_for(&bench, "n3").contains("is still running"));
    assert!(waits_for(&bench, "n1").contains("is still running"));

    run(&mut bench, 11, &["n2", "n3"], &[]);
    assert_eq!(waits_for(&bench, "n3"), "", "the clone has stopped");
}

#[test]
fn neither_a_join_request_nor_an_answer_at_a_fallback_url_replaces_a_member() {
    let mut bench = leading(3);
    let node = Box::new(EmptyNode { name: "n3".to_owned(), incarnation: 99, feature_level: level::CURRENT });
    let elsewhere = Event::EmptyNodeReached { member: N3, url: "http://other:1".to_owned(), node };
    run(&mut bench, 7, &["n2"], &[Event::RejoinRequested { member: N3 }, elsewhere]);
    assert!(waits_for(&bench, "n3").contains("cannot reach"));
}

#[test]
fn a_learner_is_replaced_again_but_only_three_times_an_hour() {
    let mut bench = leading(3);
    for incarnation in 91..=94 {
        let empty = [reached(&bench, "n3", incarnation)];
        run(&mut bench, 6, &["n2"], &empty);
        assert_eq!(member(&bench, "n3").incarnation, incarnation.min(93));
    }
    assert!(waits_for(&bench, "n3").contains("times in the last hour"));

    bench.node.set_wall_clock(3_600_000);
    run(&mut bench, 1, &["n2"], &[]);
    assert_eq!(member(&bench, "n3").rejoin_times_ms, [0, 0, 3_600_000]);
}

#[test]
fn a_second_member_waits_until_the_first_votes_or_dies() {
    for dies in [false, true] {
        let mut bench = leading(5);
        let empty = [reached(&bench, "n4", 94), reached(&bench, "n5", 95)];
        run(&mut bench, 6, &["n2", "n3"], &empty);
        connect(&mut bench, "n4");
        run(&mut bench, 6, &["n2", "n3"], &empty);
        assert!(waits_for(&bench, "n5").contains("another member is being replaced"));

        if dies {
            let to = member(&bench, "n4").id;
            bench.turn([Event::LinkLost { to }]);
            run(&mut bench, 1, &["n2", "n3"], &empty);
        } else {
            run(&mut bench, 4, &["n2", "n3", "n4"], &empty);
        }
        assert_eq!(member(&bench, "n5").incarnation, 95);
    }
}

#[test]
fn a_learner_that_cannot_be_promoted_blocks_no_replacement() {
    let mut bench = leading(4);
    let empty = [reached(&bench, "n4", 94)];
    run(&mut bench, 6, &["n2", "n3"], &empty);
    connect(&mut bench, "n4");
    let empty = [reached(&bench, "n3", 93)];
    run(&mut bench, 6, &["n2"], &empty);
    assert_eq!(member(&bench, "n3").incarnation, 93);
}

#[test]
fn a_removed_member_stays_out_and_a_permanent_learner_stays_one() {
    let mut bench = leading(3);
    let empty = [reached(&bench, "n3", 98)];
    run(&mut bench, 2, &["n2"], &empty);
    bench.ask(ClientRequest::ChangeMembers(vec![MemberChange::Remove { member: "n3".to_owned() }]));
    run(&mut bench, 6, &["n2"], &empty);
    assert!(latest(&bench).find("n3").is_none());

    bench.ask(ClientRequest::ChangeMembers(vec![
        MemberChange::Add {
            name: "n3".to_owned(),
            peer_urls: vec!["http://n3:1".to_owned()],
            no_auto_promote: true,
        },
        MemberChange::Pin { name: "n3".to_owned(), incarnation: 98, feature_level: level::CURRENT },
    ]));
    run(&mut bench, 1, &["n2"], &[]);
    let empty = [reached(&bench, "n3", 99)];
    run(&mut bench, 6, &["n2"], &empty);
    let new = member(&bench, "n3");
    assert_eq!((new.incarnation, new.no_auto_promote), (99, true));
}
