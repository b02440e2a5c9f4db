//! Tests of membership changes and their responses.

use lograft_kv::Command;
use lograft_storage::incidents::IndexedHash;
use lograft_types::{Entry, EntryId, EntryKind, MemberChange, Membership, Term, level};

use super::*;
use crate::membership::configurations::decode;
use crate::space::budget::{Budget, LimitSource};

mod disks;
mod levels;
mod priorities;
mod restore;
mod upgrade;

/// Starts three nodes with n1 as the leader. All are up to date and have announced their feature level.
fn leading() -> Bench {
    let mut bench = three_nodes();
    bench.turn([handshake(N2, level::CURRENT), handshake(N3, level::CURRENT)]);
    bench.elect();
    bench.acknowledge(N3);
    replicate_to_all(&mut bench);
    bench
}

/// The log is flushed everywhere, and the voters acknowledge it.
fn replicate_to_all(bench: &mut Bench) {
    bench.persist();
    bench.ticks(6);
    let voters = bench.node.memberships.latest().voters.clone();
    for id in voters.into_iter().filter(|id| *id != N1) {
        bench.acknowledge_everything(id);
    }
    bench.persist();
}

/// Has the leader and `peers` flush the disk probe that precedes a change of voters.
fn flush_probe(bench: &mut Bench, peers: &[NodeId]) {
    bench.persist();
    peers.iter().for_each(|&id| bench.acknowledge_everything(id));
}

fn change(changes: Vec<MemberChange>) -> ClientRequest {
    ClientRequest::ChangeMembers(changes)
}

fn add(name: &str, url: &str) -> MemberChange {
    MemberChange::Add { name: name.to_owned(), peer_urls: vec![url.to_owned()], no_auto_promote: false }
}

fn promote(member: &str) -> MemberChange {
    MemberChange::Promote { member: member.to_owned() }
}

fn remove(member: &str) -> MemberChange {
    MemberChange::Remove { member: member.to_owned() }
}

fn update(member: &str, url: &str) -> MemberChange {
    MemberChange::Update { member: member.to_owned(), peer_urls: vec![url.to_owned()], priority: None }
}

/// The configurations that n1 has appended.
fn appended(bench: &Bench) -> Vec<Membership> {
    let entries = bench.writes.iter().flat_map(|write| &write.entries);
    entries.filter(|entry| entry.kind == EntryKind::Configuration).map(decode).collect()
}

fn refusal_reason(bench: &Bench, token: ClientToken) -> &str {
    match bench.error(token) {
        Some(RequestError::NotChanged(why)) => why,
        other => panic!("{other:?}"),
    }
}

fn changed(bench: &Bench, token: ClientToken) -> Option<Membership> {
    match bench.response_to(token)? {
        Ok(ClientResponse { body: ResponseBody::Members(membership), .. }) => Some(membership.clone()),
        other => panic!("{other:?}"),
    }
}

/// The names of some of the members.
fn names(membership: &Membership, ids: &[NodeId]) -> Vec<String> {
    ids.iter().map(|id| membership.member(*id).expect("a member").name.clone()).collect()
}

#[test]
fn a_new_leader_waits_for_all_members_before_refusing_a_change_for_lack_of_quorum() {
    let led_with_n2 = || {
        let mut bench = three_nodes();
        bench.turn([handshake(N2, level::CURRENT), handshake(N3, level::CURRENT)]);
        bench.elect();
        bench.persist();
        bench.acknowledge_everything(N2);
        bench
    };
    let mut bench = led_with_n2();
    let removed = bench.ask(change(vec![remove("n2")]));
    assert_eq!((bench.response_to(removed), appended(&bench).len()), (None, 1), "n3 may answer yet");
    bench.acknowledge_everything(N3);
    flush_probe(&mut bench, &[N3]);
    assert!(appended(&bench).last().is_some_and(Membership::is_joint), "n1 and n3 are a majority");

    let mut bench = led_with_n2();
    let removed = bench.ask(change(vec![remove("n2")]));
    for _ in 0..12 {
        bench.ticks(10);
        bench.acknowledge_heartbeat(N2);
    }
    assert!(refusal_reason(&bench, removed).contains("too far behind, or unable to write: n3."));
}

#[test]
fn a_change_is_not_reported_as_failed_while_it_may_still_commit() {
    let unknown = |error: Option<&RequestError>| match error {
        Some(RequestError::UnknownOutcome { reason }) => reason.clone(),
        other => panic!("{other:?}"),
    };
    let mut bench = leading();
    let late = bench.ask(change(vec![add("n4", "http://n4:1")]));
    bench.ticks(600);
    let reason = unknown(bench.error(late));
    assert!(reason.ends_with("`lograft member list` shows the members"), "{reason}");

    let mut bench = leading();
    let begun = bench.ask(change(vec![add("n4", "http://n4:1")]));
    bench.client_responses = bench.node.shut_down().client_responses;
    assert_eq!(unknown(bench.error(begun)), "the node is shutting down");
}

#[test]
fn a_member_is_added_promoted_and_removed() {
    let mut bench = leading();
    let added = bench.ask(change(vec![add("n4", "http://n4:1")]));
    bench.persist();
    bench.acknowledge_everything(N2);
    assert_eq!(appended(&bench).len(), 3, "the joint configuration is committed, so the final one follows");
    assert_eq!(changed(&bench, added), None, "the final one is not committed");
    replicate_to_all(&mut bench);
    let membership = changed(&bench, added).expect("the final configuration is applied");
    let [id] = membership.learners[..] else { panic!("{membership:?}") };
    let member = membership.member(id).expect("the new member");
    assert_eq!((&*member.name, member.incarnation), ("n4", 0));
    assert_eq!(member.added_index.next(), membership.index, "the joint configuration came before");
    assert_eq!(names(&membership, &membership.voters), ["n1", "n2", "n3"]);

    let promoted = bench.ask(change(vec![promote("n4")]));
    assert!(refusal_reason(&bench, promoted).starts_with("n4 is too far behind to vote (0 of "));
    bench.ticks(6);
    bench.full_peers = vec![id];
    bench.acknowledge_everything(id);
    let promoted = bench.ask(change(vec![promote("n4")]));
    assert!(refusal_reason(&bench, promoted).starts_with("the disk of n4 is full"));
    bench.full_peers.clear();
    bench.ticks(6);
    bench.acknowledge_everything(id);
    let promoted = bench.ask(change(vec![promote("n4")]));
    flush_probe(&mut bench, &[N2, N3, id]);
    replicate_to_all(&mut bench);
    replicate_to_all(&mut bench);
    let membership = changed(&bench, promoted).expect("n4 has caught up");
    assert_eq!((membership.voters.len(), membership.learners.len()), (4, 0));

    let removed = bench.ask(change(vec![remove(&id.to_string())]));
    flush_probe(&mut bench, &[N2, N3]);
    let joint = appended(&bench).pop().expect("the joint configuration");
    assert!(
        joint.outgoing.contains(&id) && joint.member(id).is_some(),
        "the removed voter still counts in the joint configuration"
    );
    replicate_to_all(&mut bench);
    replicate_to_all(&mut bench);
    let membership = changed(&bench, removed).expect("the member is removed by its ID");
    assert_eq!((&membership.voters[..], membership.member(id)), (&[N1, N2, N3][..], None));
    assert_eq!(bench.node.status().members.len(), 3);
    assert_eq!(bench.node.unfinished(), None);
}

#[test]
fn a_dead_member_is_replaced_in_one_change() {
    let mut bench = leading();
    for _ in 0..3 {
        bench.ticks(60);
        bench.acknowledge_heartbeat(N2);
    }
    let token = bench.ask(change(vec![remove("n3"), add("n3", "http://n3:2")]));
    flush_probe(&mut bench, &[N2]);
    let joint = appended(&bench).pop().expect("the joint configuration");
    assert_eq!(names(&joint, &joint.voters), ["n1", "n2"]);
    assert_eq!(names(&joint, &joint.learners), ["n3"]);
    bench.persist();
    bench.acknowledge_everything(N2);
    bench.persist();
    bench.acknowledge_everything(N2);
    bench.persist();
    let membership = changed(&bench, token).expect("n1 and n2 are enough");
    assert_eq!(membership.members.len(), 3);
    assert_eq!(
        membership.find("n3").map(|member| &member.peer_urls[..]),
        Some(&["http://n3:2".to_owned()][..])
    );
    assert_ne!(membership.find("n3").map(|member| member.id), Some(N3), "ids are never used again");
}

#[test]
fn a_repeated_addition_changes_nothing() {
    let mut bench = leading();
    bench.ask(change(vec![add("n4", "http://n4:1")]));
    replicate_to_all(&mut bench);
    replicate_to_all(&mut bench);
    let before = appended(&bench);
    for same in [add("n4", "http://n4:1"), update("n4", "http://n4:1")] {
        let again = bench.ask(change(vec![same]));
        assert_eq!(bench.response_to(again), None, "perhaps another node leads by now");
        bench.acknowledge_heartbeat(N2);
        assert_eq!(changed(&bench, again), before.last().cloned());
    }
    assert_eq!(appended(&bench), before);
}

#[test]
fn an_update_moves_a_member() {
    let mut bench = leading();
    bench.turn([]);
    bench.peers = None;
    let token = bench.ask(change(vec![update("n2", "http://elsewhere:1")]));
    let linked = bench.peers.take().expect("the links follow at once");
    assert_eq!(linked[0].peer_urls, ["http://elsewhere:1"]);
    replicate_to_all(&mut bench);
    replicate_to_all(&mut bench);
    let membership = changed(&bench, token).expect("the change is applied");
    assert_eq!(membership.find("n2").map(|member| member.id), Some(N2));
}

#[test]
fn a_cluster_with_tls_takes_no_new_member_without_it() {
    let mut bench = leading();
    bench.node.config.has_peer_tls = true;
    for name in ["n1", "n2", "n3"] {
        bench.ask(change(vec![update(name, &format!("https://{name}:1"))]));
        replicate_to_all(&mut bench);
        replicate_to_all(&mut bench);
    }
    let refused = bench.ask(change(vec![add("n4", "http://n4:1")]));
    bench.acknowledge_heartbeat(N2);
    assert!(bench.error(refused).expect("a refusal").to_string().contains("does not use TLS"));
}

#[test]
fn members_may_have_different_schemes() {
    let mut bench = leading();
    for mixed in [
        update("n2", "https://n2:1"),
        update("n3", "https://n3:1"),
        update("n2", "http://n2:1"),
        add("n4", "http://n4:1"),
    ] {
        let token = bench.ask(change(vec![mixed]));
        replicate_to_all(&mut bench);
        replicate_to_all(&mut bench);
        assert!(changed(&bench, token).is_some());
    }
}

#[test]
fn an_invalid_change_is_refused_with_a_remedy() {
    let mut bench = leading();
    bench.ask(change(vec![add("n4", "http://n4:1")]));
    replicate_to_all(&mut bench);
    replicate_to_all(&mut bench);
    bench.ticks(6);
    let appended_before = appended(&bench);
    let cases = [
        (vec![], "no membership change was requested"),
        (vec![remove("n9")], "n9 is not a member: the members are n1, n2, n3, n4"),
        (vec![promote("77")], "77 is not a member: the members are n1, n2, n3, n4"),
        (
            vec![add("n2", "http://x:1")],
            "n2 is already a member at : choose another name, or change its URL with `lograft member update`",
        ),
        (vec![add("n5", "http://n4:1")], "n4 already uses http://n4:1"),
        (
            vec![MemberChange::Add { name: "n5".to_owned(), peer_urls: Vec::new(), no_auto_promote: false }],
            "n5 needs a peer URL",
        ),
        (vec![add("", "http://n5:1")], "is empty, too long or unprintable"),
        (vec![add("n5", &"x".repeat(600))], "is empty, too long or unprintable"),
        (vec![update("n2", "http://n4:1")], "n4 already uses http://n4:1"),
        (vec![update("n2", "http://a:1"), remove("n3")], "cannot be combined with other changes"),
        (vec![remove("n1"), remove("n2"), remove("n3")], "the last voter cannot be removed"),
        (vec![promote("n4")], "n4 is too far behind to vote"),
        (vec![remove("n3"), add("n3", "http://n3:1"), promote("3")], "member 3 (n3) is being removed"),
        ((5..100).map(|n| add(&format!("n{n}"), &format!("http://n{n}:1"))).collect(), "at most 64 members"),
    ];
    for (changes, expected_reason) in cases {
        let token = bench.ask(change(changes.clone()));
        assert!(
            refusal_reason(&bench, token).contains(expected_reason),
            "{changes:?}: {}",
            refusal_reason(&bench, token)
        );
    }
    assert_eq!(appended(&bench), appended_before);
}

#[test]
fn a_new_member_is_known_by_its_data_directory_from_its_first_start_on() {
    let mut bench = leading();
    bench.ask(change(vec![add("n4", "http://n4:1")]));
    replicate_to_all(&mut bench);
    replicate_to_all(&mut bench);
    let pin = |incarnation, feature_level| {
        change(vec![MemberChange::Pin { name: "n4".to_owned(), incarnation, feature_level }])
    };
    let old = bench.ask(pin(44, level::CURRENT - 1));
    assert!(refusal_reason(&bench, old).ends_with("upgrade it to lograft 0.8"));
    let first = bench.ask(pin(44, level::CURRENT));
    let again = bench.ask(pin(44, level::CURRENT));
    assert!(
        refusal_reason(&bench, again).starts_with("another change"),
        "the pin is confirmed only once it is committed"
    );
    replicate_to_all(&mut bench);
    replicate_to_all(&mut bench);
    let membership = changed(&bench, first).expect("the pin is committed");
    assert_eq!(membership.find("n4").map(|member| member.incarnation), Some(44));
    let again = bench.ask(pin(44, level::CURRENT));
    bench.acknowledge_heartbeat(N2);
    assert_eq!(changed(&bench, again), Some(membership));
    let other = bench.ask(pin(45, level::CURRENT));
    assert!(refusal_reason(&bench, other).contains("another data directory"));
    let unknown = bench.ask(change(vec![MemberChange::Pin {
        name: "n7".to_owned(),
        incarnation: 1,
        feature_level: level::CURRENT,
    }]));
    assert!(refusal_reason(&bench, unknown).starts_with("n7 is not a member"));
}

#[test]
fn learners_that_have_caught_up_are_promoted_together() {
    let mut bench = leading();
    let manual = MemberChange::Add {
        name: "n6".to_owned(),
        peer_urls: vec!["http://n6:1".to_owned()],
        no_auto_promote: true,
    };
    let settle = |bench: &mut Bench| (0..2).for_each(|_| replicate_to_all(bench));
    bench.ask(change(vec![add("n4", "http://n4:1"), add("n5", "http://n5:1"), manual]));
    settle(&mut bench);
    for name in ["n4", "n5", "n6"] {
        bench.ask(change(vec![MemberChange::Pin {
            name: name.to_owned(),
            incarnation: 7,
            feature_level: level::CURRENT,
        }]));
        settle(&mut bench);
    }
    let learners = bench.node.memberships.latest().learners.clone();
    let pass = |bench: &mut Bench, ticks: u32, answering: &[NodeId]| {
        for _ in 0..ticks / 10 {
            bench.ticks(10);
            bench.persist();
            for &id in [N2, N3].iter().chain(answering) {
                bench.acknowledge_everything(id);
            }
        }
    };
    pass(&mut bench, 300, &[]);
    assert_eq!(bench.node.memberships.latest().voters.len(), 3, "the learners have no entries yet");
    learners.iter().for_each(|id| bench.conflict(*id, EntryId::ORIGIN));
    pass(&mut bench, 30, &learners);
    let joint = appended(&bench).pop().expect("a joint configuration");
    assert_eq!((joint.voters.len(), names(&joint, &joint.learners)), (5, vec!["n6".to_owned()]));
}

/// Adds n4, which has just caught up. Returns its id.
fn add_caught_up_learner(bench: &mut Bench) -> NodeId {
    let pin = MemberChange::Pin { name: "n4".to_owned(), incarnation: 7, feature_level: level::CURRENT };
    for step in [add("n4", "http://n4:1"), pin] {
        bench.ask(change(vec![step]));
        (0..2).for_each(|_| replicate_to_all(bench));
    }
    let n4 = bench.node.memberships.latest().learners[0];
    bench.conflict(n4, EntryId::ORIGIN);
    bench.acknowledge_everything(n4);
    n4
}

/// Lets one tick begin a promotion and `peers` flush its probe. Returns whether the next tick promotes the learner.
fn is_promoted_with(bench: &mut Bench, peers: &[NodeId]) -> bool {
    bench.ticks(1);
    flush_probe(bench, peers);
    bench.ticks(1);
    bench.node.memberships.latest().learners.is_empty()
}

#[test]
fn a_learner_is_promoted_as_soon_as_the_probe_is_flushed() {
    let mut bench = leading();
    let n4 = add_caught_up_learner(&mut bench);
    assert!(is_promoted_with(&mut bench, &[N2, N3, n4]));
}

#[test]
fn a_voter_that_has_only_just_failed_defers_a_promotion() {
    let mut bench = leading();
    let n4 = add_caught_up_learner(&mut bench);
    assert!(!is_promoted_with(&mut bench, &[N2, n4]), "n1 and n2 are not a majority of four");
    assert!(is_promoted_with(&mut bench, &[N3]));
}

/// Has `learner` report the node's own state hash, changed by `error`.
fn report_hash(bench: &mut Bench, learner: NodeId, error: u128) {
    let store = bench.node.store();
    let hashes = vec![IndexedHash { index: store.applied(), hash: store.state_hash() ^ error }];
    let envelope = Envelope { incarnation: 7, ..bench.envelope_from(learner) };
    bench.turn([Event::Hashes { envelope, hashes }]);
}

#[test]
fn a_sole_voter_promotes_a_learner_only_once_their_states_agree() {
    let mut bench = alone();
    replicate_to_all(&mut bench);
    let n4 = add_caught_up_learner(&mut bench);
    assert!(!is_promoted_with(&mut bench, &[n4]), "nothing was compared");

    report_hash(&mut bench, n4, 1);
    assert!(!is_promoted_with(&mut bench, &[n4]));
    let promoted = bench.ask(change(vec![promote("n4")]));
    assert!(refusal_reason(&bench, promoted).contains("state differs"));
    let waits_for = bench.node.status().members.pop().and_then(|member| member.waits_for);
    assert!(waits_for.is_some_and(|why| why.contains("state differs")));
    let write = bench.ask(set("k", "v"));
    flush_probe(&mut bench, &[n4]);
    assert!(bench.applied(write).is_some());

    report_hash(&mut bench, n4, 0);
    assert!(is_promoted_with(&mut bench, &[n4]));
}

#[test]
fn a_learner_is_promoted_only_after_it_has_reported_enough_memory() {
    let mut bench = leading();
    let budget = Budget { limit_bytes: 96 << 20, source: LimitSource::Flag };
    bench.turn([Event::Memory { budget, used_bytes: 0 }]);
    bench.ask(set("k", "v"));
    let n4 = add_caught_up_learner(&mut bench);
    assert!(!is_promoted_with(&mut bench, &[N2, N3, n4]));
    let waits_for = bench.node.status().members.pop().and_then(|member| member.waits_for);
    assert!(waits_for.is_some_and(|why| why.contains("has not reported its memory")));

    for (capacity_bytes, is_enough) in [(1, false), (budget.capacity_bytes(), true)] {
        let envelope = Envelope { incarnation: 7, ..bench.envelope_from(n4) };
        bench.turn([Event::PeerMemory { envelope, capacity_bytes }]);
        assert_eq!(is_promoted_with(&mut bench, &[N2, N3, n4]), is_enough);
    }
}

#[test]
fn no_learner_is_auto_promoted_while_that_could_cost_the_majority() {
    let mut bench = leading();
    let n4 = add_caught_up_learner(&mut bench);
    let pass = |bench: &mut Bench, answering: &[NodeId]| {
        for _ in 0..40 {
            bench.ticks(10);
            bench.persist();
            answering.iter().for_each(|&id| bench.acknowledge_everything(id));
        }
    };
    let waits_for = |bench: &Bench| {
        let status = bench.node.status();
        status.members.into_iter().find(|member| member.name == "n4").and_then(|member| member.waits_for)
    };
    // Two of three voters respond. With a fourth voter, those two would not be a majority.
    pass(&mut bench, &[N2, n4]);
    assert_eq!(bench.node.memberships.latest().voters.len(), 3);
    assert!(waits_for(&bench).unwrap().starts_with("n3, which is down"));
    pass(&mut bench, &[N2, N3, n4]);
    assert_eq!(bench.node.memberships.latest().voters.len(), 4);
    assert_eq!(waits_for(&bench), None);
}

#[test]
fn a_removed_leader_hands_over_to_a_remaining_member() {
    let mut bench = leading();
    // Of two equally good successors, the one with the lower id would be taken.
    let (goes, stays) = if N2 < N3 { ("n2", N3) } else { ("n3", N2) };
    [N2, N3].iter().for_each(|&id| bench.acknowledge_everything(id));
    bench.ask(change(vec![remove("n1"), remove(goes)]));
    assert_eq!(bench.node.raft().handing_over_to(), Some(stays));
}

#[test]
fn only_one_membership_change_runs_at_a_time() {
    let mut bench = leading();
    let first = bench.ask(change(vec![add("n4", "http://n4:1")]));
    let second = bench.ask(change(vec![add("n5", "http://n5:1")]));
    assert!(refusal_reason(&bench, second).starts_with("another change is still in progress"));
    replicate_to_all(&mut bench);
    replicate_to_all(&mut bench);
    assert!(changed(&bench, first).is_some());
}

#[test]
fn a_change_that_no_quorum_could_commit_is_refused() {
    let mut bench = leading();
    bench.ticks(90);
    bench.acknowledge_heartbeat(N2);
    bench.ticks(90);
    bench.acknowledge_heartbeat(N2);
    let token = bench.ask(change(vec![remove("n2")]));
    let why = refusal_reason(&bench, token);
    assert_eq!(
        why,
        "no majority could commit the change. These voters are down, too far behind, or unable to write: n3. Start them, check their disks, or remove them first"
    );
}

#[test]
fn a_leader_to_be_removed_hands_over_first_and_the_request_continues() {
    let mut bench = leading();
    bench.messages.clear();
    let token = bench.ask(change(vec![remove("n1")]));
    assert!(bench.node.is_handing_over());
    assert_eq!(bench.response_to(token), None);
    let term = bench.node.raft().term().next().get();
    let last = bench.node.raft().last();
    let before = appended(&bench).len();
    bench.peer(N2, append(N2, term, (last.term.get(), last.index.get()), Vec::new(), 0));
    bench.ticks(2);
    let [Forward { to: N2, request: ForwardRequest::Change(changes), id, .. }] = &bench.forwards[..] else {
        panic!("{:?}", bench.forwards)
    };
    assert_eq!((&changes[..], appended(&bench).len()), (&[remove("n1")][..], before));
    let membership = Membership { index: LogIndex::new(9), ..bench.node.memberships.latest().clone() };
    let response = ForwardResponse::Changed(membership.clone());
    bench.turn([Event::ForwardDone { id: *id, result: Ok(response) }]);
    assert_eq!(changed(&bench, token), Some(membership));
}

#[test]
fn a_change_whose_leader_is_lost_may_be_replaced_or_continue() {
    let mut bench = leading();
    let token = bench.ask(change(vec![add("n4", "http://n4:1")]));
    let at = appended(&bench).pop().expect("the joint configuration").index.get();
    bench.persist();
    let term = bench.node.raft().term().get();
    let other = Entry {
        id: EntryId::new(Term::new(term + 1), LogIndex::new(at)),
        kind: EntryKind::NoOp,
        payload: bytes::Bytes::new(),
    };
    bench.peer(N2, append(N2, term + 1, (term, at - 1), vec![other], at));
    assert_eq!(bench.error(token), Some(&RequestError::Replaced));
    assert_eq!(bench.node.status().members.len(), 3, "the configuration was truncated with its entry");
    assert_eq!(bench.node.unfinished(), None);

    // Another leader may also complete a change that this one has begun.
    let mut bench = leading();
    let token = bench.ask(change(vec![add("n4", "http://n4:1")]));
    let joint = appended(&bench).pop().expect("the joint configuration");
    bench.persist();
    let term = bench.node.raft().term().get();
    let at = joint.index.get();
    let index = joint.index.next();
    let ended = Membership { index, outgoing: Vec::new(), ..joint };
    let last = Entry {
        id: EntryId::new(Term::new(term + 1), index),
        kind: EntryKind::Configuration,
        payload: ended.encode().unwrap().into(),
    };
    bench.peer(N2, append(N2, term + 1, (term, at), vec![last], at));
    assert_eq!(bench.response_to(token), None, "only the joint one is committed");
    bench.peer(N2, append(N2, term + 1, (term + 1, at + 1), Vec::new(), at + 1));
    bench.ticks(1);
    assert_eq!(changed(&bench, token), Some(ended));
}

#[test]
fn a_full_disk_leaves_no_change_half_made() {
    let mut bench = alone();
    bench.report_credit(0, true);
    let refused = bench.ask(change(vec![add("n4", "http://n4:1")]));
    assert!(
        matches!(bench.error(refused), Some(RequestError::DiskFull { .. })),
        "{:?}",
        bench.error(refused)
    );
    bench.report_credit(PLENTY, false);
    let token = bench.ask(change(vec![add("n4", "http://n4:1")]));
    bench.report_credit(0, true);
    bench.persist();
    bench.persist();
    assert!(changed(&bench, token).is_some(), "the final configuration comes out of the reserve");
}

#[test]
fn a_snapshot_has_the_configuration_of_its_own_index() {
    let mut bench = leading();
    let before = bench.node.memberships.latest().clone();
    bench.ask(set("k", "v"));
    replicate_to_all(&mut bench);
    bench.ask(change(vec![add("n4", "http://n4:1")]));
    bench.ask(ClientRequest::Snapshot);
    assert_eq!(bench.written().header.configuration, before, "the later configuration is not applied");
}

#[test]
fn an_installed_snapshot_brings_its_configuration_while_a_change_waits() {
    let mut bench = leading();
    let token = bench.ask(change(vec![add("n4", "http://n4:1")]));
    let joint = appended(&bench).pop().expect("the joint configuration");
    bench.persist();
    let term = bench.node.raft().term().get();
    let at = joint.index.get();
    bench.peer(N2, append(N2, term + 1, (term, at), Vec::new(), at));
    let ended = Membership { index: joint.index.next(), outgoing: Vec::new(), ..joint };
    let last = EntryId::new(Term::new(term + 1), LogIndex::new(at + 5));
    let file = InstallRequest {
        outline: Default::default(),
        term: Term::new(term + 1),
        leader: N2,
        file: info(last),
        received: Some(ended.clone()),
    };
    bench.peer(N2, PeerRequest::Install(file));
    bench.ticks(1);
    assert_eq!(bench.response_to(token), None, "the snapshot is not loaded yet");
    assert_eq!(*bench.node.memberships.latest(), ended);
    let mut store = store_at(last.index.get() - 1);
    store.apply_command(last.index, &Command::Upgrade { feature_level: level::CURRENT });
    bench.turn([Event::SnapshotLoaded { id: info(last).id, store: Ok(Box::new(store)) }]);
    bench.ticks(1);
    assert_eq!(changed(&bench, token), Some(ended));
}

#[test]
fn invalid_configurations_are_refused_and_counted() {
    let mut bench = three_nodes();
    let membership = Membership::first(bench.node.memberships.members());
    let with = |payload: Vec<u8>| {
        let id = EntryId::new(Term::new(1), LogIndex::new(1));
        append(N2, 1, (0, 0), vec![Entry { id, kind: EntryKind::Configuration, payload: payload.into() }], 0)
    };
    let good = Membership { index: LogIndex::new(1), ..membership.clone() };
    for payload in [membership.encode().unwrap(), b"{}".to_vec(), Vec::new(), vec![b' '; 40 << 10]] {
        assert!(matches!(bench.peer(N2, with(payload)), Some(Refusal::Malformed(_))));
    }
    assert_eq!((bench.node.status().refused_messages, bench.writes.len()), (4, 0));
    assert_eq!(bench.peer(N2, with(good.encode().unwrap())), None);
    assert_eq!(*bench.node.memberships.latest(), good);
}

#[test]
fn the_member_list_reflects_the_committed_configuration() {
    let mut bench = leading();
    let before = bench.node.memberships.latest().clone();
    bench.ask(change(vec![add("n4", "http://n4:1")]));
    let token = bench.ask(ClientRequest::Members);
    assert_eq!(changed(&bench, token), Some(before));

    let mut bench = three_nodes();
    let token = bench.ask(ClientRequest::Members);
    assert_eq!(changed(&bench, token).map(|membership| membership.index), Some(LogIndex::ZERO));
    let first = Membership { index: LogIndex::new(1), ..Membership::first(bench.node.memberships.members()) };
    let id = EntryId::new(Term::new(1), LogIndex::new(1));
    let entry = Entry { id, kind: EntryKind::Configuration, payload: first.encode().unwrap().into() };
    bench.peer(N2, append(N2, 1, (0, 0), vec![entry], 0));
    let members_index = |bench: &mut Bench, request| {
        let token = bench.ask(request);
        changed(bench, token).map(|membership| membership.index.get())
    };
    assert_eq!(members_index(&mut bench, ClientRequest::Members), Some(0));
    assert_eq!(members_index(&mut bench, ClientRequest::NewestMembers), Some(1));
}

#[test]
fn startup_recovers_the_configurations_in_the_log() {
    let mut bench = leading();
    bench.ask(change(vec![add("n4", "http://n4:1")]));
    bench.persist();
    let entries: Vec<Entry> = bench.writes.iter().flat_map(|write| write.entries.clone()).collect();
    let recovered = RecoveredLog { replay: entries.clone(), ..recovered(2, &entries) };
    let again = Bench::recovered(&[N1, N2, N3], recovered, default_config());
    assert_eq!(again.node.memberships.latest(), bench.node.memberships.latest());
    assert_eq!(again.node.raft().configuration(), bench.node.raft().configuration());
    assert!(again.node.raft().configuration().is_joint(), "appended, not committed");
}
