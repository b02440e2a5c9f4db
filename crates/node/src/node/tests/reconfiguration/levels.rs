//! What members have to say about themselves before something new is in force.

use super::*;

#[test]
fn the_first_configuration_waits_until_every_member_has_said_that_it_takes_such_entries() {
    let mut bench = of_three();
    bench.turn([handshake(N2, level::CURRENT)]);
    bench.elect();
    let early = bench.ask(change(vec![add("n4", "http://n4:1")]));
    assert!(why_not(&bench, early).ends_with("start or upgrade n3"), "{}", why_not(&bench, early));
    bench.turn([handshake(N3, level::MEMBERSHIP - 1)]);
    assert_eq!(appended(&bench), [], "n3 runs an older version");
    bench.turn([handshake(N3, level::CURRENT)]);
    let [first] = &appended(&bench)[..] else { panic!("one configuration") };
    assert_eq!((first.index, first.feature_level), (LogIndex::new(2), level::CURRENT));
    assert_eq!((&first.voters[..], first.is_joint()), (&[N1, N2, N3][..], false));
    assert_eq!(first.members[0].incarnation, bench.node.config.incarnation);
    everybody_has_it(&mut bench);
    bench.ticks(500);
    assert_eq!(appended(&bench).len(), 1, "it is appended once");
}

#[test]
fn the_status_shows_who_is_known_by_which_directory() {
    let mut bench = leading();
    assert_eq!(bench.node.status().configuration_index, LogIndex::new(2));
    bench.ask(change(vec![add("n4", "http://n4:1")]));
    everybody_has_it(&mut bench);
    let status = bench.node.status();
    assert_eq!((status.all_pinned, status.configuration_index), (false, LogIndex::new(4)));
    let shown = |name: &str| status.members.iter().find(|member| member.name == name).expect("a member");
    let (first, new) = (shown("n1"), shown("n4"));
    assert_eq!(
        (first.learner, first.pinned, first.incarnation),
        (false, true, bench.node.config.incarnation)
    );
    assert_eq!((first.added_index, first.feature_level), (LogIndex::ZERO, level::CURRENT));
    assert_eq!((new.learner, new.pinned, new.incarnation), (true, false, 0));
    assert_eq!((new.added_index, new.feature_level, new.leaving), (LogIndex::new(3), 0, false));
    bench.ask(change(vec![remove("n3")]));
    flush_probe(&mut bench, &[N2]);
    let status = bench.node.status();
    let leaving: Vec<_> = status.members.iter().filter(|member| member.leaving).map(|it| &*it.name).collect();
    assert_eq!(leaving, ["n3"], "until the final configuration is in the log");
}

#[test]
fn the_feature_level_rises_when_every_member_has_announced_more_and_the_others_are_refused() {
    let mut bench = leading();
    let mut older = bench.node.memberships.latest().clone();
    older.feature_level = level::TXN - 1;
    older.members.iter_mut().for_each(|member| member.feature_level = level::TXN - 1);
    bench.node.memberships = Memberships::new(older, []);
    bench.turn([handshake(N3, level::TXN - 1)]);
    let before = appended(&bench).len();
    everybody_has_it(&mut bench);
    assert_eq!(appended(&bench).len(), before, "n3 runs an older version");
    let txn = || {
        let success = vec![lograft_kv::Op::Delete { key: Bytes::from_static(b"k"), prev_kv: false }];
        ClientRequest::Write(Command::Txn(lograft_kv::Txn { success, ..Default::default() }))
    };
    let rights = ClientRequest::Write(Command::Access(lograft_kv::AccessChange::Enable));
    for request in [txn(), rights] {
        let early = bench.ask(request);
        assert_eq!(bench.error(early), Some(&RequestError::NotUnderstood { members: "n3".to_owned() }));
    }

    bench.turn([handshake(N3, level::CURRENT)]);
    everybody_has_it(&mut bench);
    everybody_has_it(&mut bench);
    let [joint, last] = &appended(&bench)[before..] else { panic!("{:?}", appended(&bench)) };
    assert!(joint.is_joint() && !last.is_joint());
    for membership in [joint, last] {
        assert_eq!(membership.feature_level, level::CURRENT);
        assert!(membership.members.iter().all(|member| member.feature_level == level::CURRENT));
    }
    let taken = bench.ask(txn());
    everybody_has_it(&mut bench);
    assert!(matches!(bench.response_to(taken), Some(Ok(_))), "everybody understands it");
    let last = bench.node.memberships.latest().clone();
    let says = |feature_level| {
        let incarnation = last.member(N3).expect("a member").incarnation;
        Introduction { feature_level, incarnation, ..Introduction::default() }
    };
    assert!(bench.node.meet(N3, &says(level::CURRENT), &DiskWatermark::default()).is_ok());
    let refused = bench.node.meet(N3, &says(level::CURRENT - 1), &DiskWatermark::default());
    assert!(matches!(refused, Err(Refusal::TooOld { .. })), "{refused:?}");
}

#[test]
fn a_lease_gets_its_owner_only_once_every_member_knows_owners() {
    let mut bench = leading();
    let mut older = bench.node.memberships.latest().clone();
    older.feature_level = level::OWNER - 1;
    older.members.iter_mut().for_each(|member| member.feature_level = level::OWNER - 1);
    bench.node.memberships = Memberships::new(older, []);
    bench.turn([handshake(N3, level::OWNER - 1)]);
    let name = || "root".to_owned();
    let operator = lograft_kv::Role { operator: true, ..Default::default() };
    for change in [
        AccessChange::SetRole { name: name(), role: operator },
        AccessChange::SetUser { name: name(), roles: [name()].into() },
        AccessChange::Enable,
    ] {
        bench.ask(ClientRequest::Write(Command::Access(change)));
        everybody_has_it(&mut bench);
    }
    let owner = |bench: &mut Bench, lease| {
        let grant = Command::Grant { lease, ttl_ms: 1_000_000, label: None };
        bench.ask(ClientRequest::Write(Command::By(Signer::User(name()), Box::new(grant))));
        everybody_has_it(bench);
        bench.node.store().lease(lease).expect("it was granted").owner
    };
    assert_eq!(owner(&mut bench, LeaseId::new(1)), 0, "n3 would not know whose it is");
    bench.turn([handshake(N3, level::OWNER)]);
    everybody_has_it(&mut bench);
    everybody_has_it(&mut bench);
    assert_eq!(owner(&mut bench, LeaseId::new(2)), lograft_kv::owner_id("root"));
}
