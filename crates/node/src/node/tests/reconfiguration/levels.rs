//! Tests of the feature levels and incarnations that members must announce before a configuration takes effect.

use super::*;

#[test]
fn the_first_configuration_waits_until_every_member_has_announced_its_level() {
    let mut bench = three_nodes();
    bench.turn([handshake(N2, level::CURRENT)]);
    bench.elect();
    let early = bench.ask(change(vec![add("n4", "http://n4:1")]));
    assert!(refusal_reason(&bench, early).ends_with("start n3"), "{}", refusal_reason(&bench, early));
    assert_eq!(appended(&bench), []);
    bench.turn([handshake(N3, level::CURRENT)]);
    let [first] = &appended(&bench)[..] else { panic!("one configuration") };
    assert_eq!((first.index, first.feature_level), (LogIndex::new(2), level::CURRENT));
    assert_eq!((&first.voters[..], first.is_joint()), (&[N1, N2, N3][..], false));
    assert_eq!(first.members[0].incarnation, bench.node.config.incarnation);
    replicate_to_all(&mut bench);
    bench.ticks(500);
    assert_eq!(appended(&bench).len(), 1, "the first configuration is appended once");
}

#[test]
fn the_status_shows_which_members_are_pinned() {
    let mut bench = leading();
    assert_eq!(bench.node.status().configuration_index, LogIndex::new(2));
    bench.ask(change(vec![add("n4", "http://n4:1")]));
    replicate_to_all(&mut bench);
    let status = bench.node.status();
    assert_eq!((status.all_pinned, status.configuration_index), (false, LogIndex::new(5)));
    let shown = |name: &str| status.members.iter().find(|member| member.name == name).expect("a member");
    let first = shown("n1");
    let new = shown("n4");
    assert_eq!(
        (first.learner, first.pinned, first.incarnation),
        (false, true, bench.node.config.incarnation)
    );
    assert_eq!((first.added_index, first.feature_level), (LogIndex::ZERO, level::CURRENT));
    assert_eq!((new.learner, new.pinned, new.incarnation), (true, false, 0));
    assert_eq!((new.added_index, new.feature_level, new.leaving), (LogIndex::new(4), 0, false));
    bench.ask(change(vec![remove("n3")]));
    flush_probe(&mut bench, &[N2]);
    let status = bench.node.status();
    let leaving: Vec<_> = status.members.iter().filter(|member| member.leaving).map(|it| &*it.name).collect();
    assert_eq!(leaving, ["n3"], "until the final configuration is in the log");
}

#[test]
fn only_ordinary_writes_are_accepted_before_the_first_configuration() {
    let mut bench = three_nodes();
    bench.elect();
    let held = bench.ask(ClientRequest::Write(Command::Access(lograft_kv::AccessChange::Disable)));
    let accepted = bench.ask_as(TenantId(1), set("k", "v"));
    replicate_to_all(&mut bench);
    assert_eq!(appended(&bench), []);
    assert!(matches!(bench.response_to(accepted), Some(Ok(_))));
    assert!(bench.response_to(held).is_none());

    bench.turn([handshake(N2, level::CURRENT), handshake(N3, level::CURRENT)]);
    replicate_to_all(&mut bench);
    replicate_to_all(&mut bench);
    assert!(matches!(bench.response_to(held), Some(Ok(_))));
}
