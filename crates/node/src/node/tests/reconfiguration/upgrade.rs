//! Tests of finalizing an upgrade, and of publishing the client URLs.

use lograft_kv::{AccessChange, PermissionRules, ROOT};

use super::*;

const DELAY_MS: u64 = 3000;

/// Completes the handshake of a peer that runs the release of `feature_level`.
fn connect(bench: &mut Bench, from: NodeId, feature_level: u32, auto_finalize_ms: Option<u64>) {
    let client_urls = vec![format!("http://n{from}:2379")];
    let handshake_info =
        HandshakeInfo { feature_level, auto_finalize_ms, client_urls, ..HandshakeInfo::default() };
    let linked = Event::Linked { to: from, process: handshake_info.process() };
    bench.turn([Event::Handshake { from, handshake_info, watermark: DiskWatermark::default() }, linked]);
}

/// A cluster that n1 leads, in which only n3 still runs the previous release.
fn mixed() -> Bench {
    let mut bench = three_nodes();
    bench.node.config.auto_finalize_ms = Some(DELAY_MS);
    connect(&mut bench, N2, level::CURRENT, Some(DELAY_MS));
    connect(&mut bench, N3, level::PREVIOUS, None);
    bench.elect();
    replicate_to_all(&mut bench);
    bench
}

/// Lets time pass. Returns the level of the state machine.
fn level_after(bench: &mut Bench, duration_ms: u64) -> u32 {
    level_with(bench, &[N2, N3], duration_ms)
}

/// Like [`level_after`], while only `peers` respond.
fn level_with(bench: &mut Bench, peers: &[NodeId], duration_ms: u64) -> u32 {
    for _ in 0..duration_ms / bench.node.config.tick_ms {
        bench.ticks(1);
        flush_probe(bench, peers);
    }
    bench.node.store().feature_level()
}

fn commands(bench: &Bench) -> Vec<Command> {
    let entries = bench.writes.iter().flat_map(|write| &write.entries);
    let commands = entries.filter(|entry| entry.kind == EntryKind::Normal);
    commands
        .map(|entry| Command::decode(&entry.payload).unwrap())
        .filter(|command| *command != Command::Noop)
        .collect()
}

fn finalize(bench: &mut Bench) -> ClientToken {
    bench.ask(change(vec![MemberChange::FinalizeUpgrade]))
}

#[test]
fn a_new_cluster_starts_at_the_highest_level_that_all_members_support() {
    assert_eq!(leading().node.store().feature_level(), level::CURRENT);
    assert_eq!(mixed().node.status().feature_level, level::PREVIOUS);
}

#[test]
fn a_peer_of_an_outdated_release_is_refused_even_before_the_first_configuration() {
    let outdated = HandshakeInfo { feature_level: level::PREVIOUS - 1, ..HandshakeInfo::default() };
    let refusal = three_nodes().node.check_handshake(N3, &outdated, &DiskWatermark::default()).unwrap_err();
    assert!(refusal.to_string().contains("to skip releases, stop all members"), "{refusal}");
}

#[test]
fn a_cluster_that_has_skipped_a_release_is_finalized_by_a_majority_before_it_takes_a_transaction() {
    let mut bench = three_nodes();
    bench.node.config.feature_level = level::BASE;
    connect(&mut bench, N2, level::CURRENT, None);
    connect(&mut bench, N3, level::CURRENT, None);
    bench.elect();
    replicate_to_all(&mut bench);
    let txn = Command::Txn(lograft_kv::Txn { large_result_bytes: Some(1), ..Default::default() });
    bench.ask(ClientRequest::Write(txn.clone()));
    assert_eq!(level_with(&mut bench, &[N2], 200), level::BASE);
    assert_eq!(commands(&bench), []);

    bench.node.config.feature_level = level::CURRENT;
    assert_eq!(level_with(&mut bench, &[N2], 200), level::CURRENT);
    let commands = commands(&bench);
    assert!(commands[0] == Command::Upgrade { feature_level: level::CURRENT } && commands.contains(&txn));
}

#[test]
fn a_follower_forwards_only_ordinary_writes_before_the_first_level() {
    let mut bench = three_nodes();
    super::priorities::follow(&mut bench, N3);
    bench.ask(ClientRequest::Write(Command::Access(AccessChange::Disable)));
    assert!(bench.forwards.is_empty());
    bench.ask_as(TenantId(1), set("k", "v"));
    assert_eq!(bench.forwards.len(), 1);
}

#[test]
fn no_upgrade_is_finalized_while_members_would_then_refuse_each_other() {
    use crate::peers::handshakes::Proofs;

    let at_the_leader = Proofs { is_unproven: true, unproven: Vec::new() };
    let between_followers = Proofs { is_unproven: false, unproven: vec![N3] };
    for missing in [at_the_leader, between_followers] {
        let mut bench = mixed();
        let user = AccessChange::SetUser { name: ROOT.to_owned(), roles: [ROOT.to_owned()].into() };
        for write in [user, AccessChange::Enable] {
            bench.ask(ClientRequest::Write(Command::Access(write)));
        }
        assert_eq!(level_after(&mut bench, 500), level::PREVIOUS);
        connect(&mut bench, N3, level::CURRENT, Some(DELAY_MS));
        bench.turn([Event::PeerProofs { envelope: bench.envelope_from(N2), proofs: missing }]);
        assert!(bench.node.status().peer_auth_obstacle.is_some());

        finalize(&mut bench);
        assert_eq!(level_after(&mut bench, 3 * DELAY_MS), level::PREVIOUS);
        bench.turn([Event::PeerProofs { envelope: bench.envelope_from(N2), proofs: Proofs::default() }]);
        assert_eq!(level_after(&mut bench, 3 * DELAY_MS), level::CURRENT);
    }
}

#[test]
fn nothing_new_is_written_until_the_upgrade_is_finalized() {
    let mut bench = mixed();
    connect(&mut bench, N3, level::CURRENT, None);
    assert_eq!(level_after(&mut bench, 2 * DELAY_MS), level::PREVIOUS, "one member has turned the timer off");
    assert!(matches!(
        commands(&bench)[..],
        [Command::Upgrade { feature_level: level::PREVIOUS }, Command::Publish(_)]
    ));

    for _ in 0..2 {
        let request = finalize(&mut bench);
        assert_eq!(level_after(&mut bench, 500), level::CURRENT);
        assert!(matches!(bench.response_to(request), Some(Ok(_))));
        assert_eq!(commands(&bench)[2..], [Command::Upgrade { feature_level: level::CURRENT }]);
    }

    let older = HandshakeInfo { feature_level: level::PREVIOUS, ..HandshakeInfo::default() };
    let refusal = bench.node.check_handshake(N3, &older, &DiskWatermark::default()).unwrap_err();
    assert!(refusal.to_string().ends_with("upgrade it to lograft 0.8"), "{refusal}");
}

#[test]
fn a_member_that_is_old_stopped_or_not_yet_started_prevents_finalizing() {
    let mut bench = mixed();
    let request = finalize(&mut bench);
    assert!(refusal_reason(&bench, request).contains("upgrade n3"));

    connect(&mut bench, N3, level::CURRENT, None);
    bench.turn([Event::LinkLost { to: N3 }]);
    bench.ask(change(vec![add("n4", "http://n4:1")]));
    level_with(&mut bench, &[N2], 500);
    let request = finalize(&mut bench);
    assert!(refusal_reason(&bench, request).contains("start n3, n4"));
}

#[test]
fn a_connected_member_that_hangs_prevents_finalizing() {
    let mut bench = mixed();
    connect(&mut bench, N3, level::CURRENT, Some(DELAY_MS));
    let request = finalize(&mut bench);
    assert_eq!(level_with(&mut bench, &[N2], 2 * DELAY_MS), level::PREVIOUS);
    assert!(refusal_reason(&bench, request).contains("(n3)"));
    assert!(bench.node.status().auto_finalize_in_ms > Some(0), "the next attempt is postponed");
    assert_eq!(level_after(&mut bench, DELAY_MS), level::CURRENT);
}

#[test]
fn the_status_shows_a_finalization_that_is_not_committed() {
    let mut bench = mixed();
    connect(&mut bench, N3, level::CURRENT, None);
    finalize(&mut bench);
    assert!(!bench.node.status().is_finalizing);
    flush_probe(&mut bench, &[N2, N3]);
    assert!(bench.node.status().is_finalizing);
    level_after(&mut bench, 500);
    assert!(!bench.node.status().is_finalizing);
}

#[test]
fn the_timer_restarts_after_a_rollback_and_pauses_while_a_member_is_down() {
    let mut bench = mixed();
    for _ in 0..2 {
        connect(&mut bench, N3, level::PREVIOUS, None);
        assert_eq!(level_after(&mut bench, 100), level::PREVIOUS);
        connect(&mut bench, N3, level::CURRENT, Some(2 * DELAY_MS));
        assert_eq!(
            level_after(&mut bench, 2 * DELAY_MS - 500),
            level::PREVIOUS,
            "the longest setting applies"
        );
    }

    bench.turn([Event::LinkLost { to: N3 }]);
    bench.node.set_wall_clock(u64::from(u32::MAX) * 1000);
    assert_eq!(level_with(&mut bench, &[N2], DELAY_MS), level::PREVIOUS);
    assert_eq!(bench.node.status().auto_finalize_in_ms, Some(500));

    connect(&mut bench, N3, level::CURRENT, Some(2 * DELAY_MS));
    assert_eq!(level_after(&mut bench, 1000), level::CURRENT);
    assert_eq!(bench.node.status().auto_finalize_in_ms, None);
}

#[test]
fn a_shorter_setting_starts_the_timer_again() {
    for hold in [None, Some(10 * DELAY_MS)] {
        let mut bench = mixed();
        connect(&mut bench, N3, level::CURRENT, hold);
        level_after(&mut bench, 2 * DELAY_MS);
        connect(&mut bench, N3, level::CURRENT, Some(DELAY_MS));
        assert_eq!(level_after(&mut bench, DELAY_MS - 500), level::PREVIOUS);
        assert_eq!(level_after(&mut bench, 1000), level::CURRENT);
    }
}

#[test]
fn a_new_leader_completes_a_finalization_of_which_only_the_configuration_survived() {
    let written = leading().writes.into_iter().flat_map(|write| write.entries);
    let replay: Vec<_> = written.take_while(|entry| entry.kind != EntryKind::Normal).collect();
    let mut log = recovered(1, &replay);
    log.replay = replay;
    let mut bench = Bench::recovered(&[N1, N2, N3], log, default_config());
    bench.elect();
    assert_eq!(level_after(&mut bench, 500), level::CURRENT);
    assert_eq!(commands(&bench), [Command::Upgrade { feature_level: level::CURRENT }]);
}

#[test]
fn the_leader_publishes_each_change_of_the_client_urls_once() {
    let mut bench = leading();
    let published = |bench: &mut Bench| {
        level_with(bench, &[N2], 500);
        bench.node.store().published_members().iter().map(|member| member.id).collect::<Vec<_>>()
    };
    connect(&mut bench, N3, level::CURRENT, None);
    bench.ticks(10);
    assert_eq!(published(&mut bench), [N3]);

    bench.turn([Event::LinkLost { to: N3 }]);
    connect(&mut bench, N2, level::CURRENT, None);
    assert_eq!(published(&mut bench), [N2, N3]);

    bench.ask(change(vec![remove("n3")]));
    assert_eq!(published(&mut bench), [N2]);
    assert_eq!(commands(&bench).iter().filter(|command| matches!(command, Command::Publish(_))).count(), 3);
}

#[test]
fn a_new_cluster_has_the_permission_rules_of_its_first_leader() {
    let mut bench = three_nodes();
    bench.node.config.settings.initial_permission_rules = PermissionRules::Etcd;
    bench.turn([handshake(N2, level::CURRENT), handshake(N3, level::CURRENT)]);
    bench.elect();
    replicate_to_all(&mut bench);
    assert_eq!(level_after(&mut bench, 500), level::CURRENT);
    assert_eq!(bench.node.store().access().rules, PermissionRules::Etcd);
}

#[test]
fn enabling_auth_waits_for_the_choice_of_the_permission_rules() {
    let mut bench = three_nodes();
    bench.node.config.settings.initial_permission_rules = PermissionRules::Etcd;
    bench.turn([handshake(N2, level::CURRENT), handshake(N3, level::PREVIOUS)]);
    bench.elect_without_commit();
    let user = AccessChange::SetUser { name: ROOT.to_owned(), roles: [ROOT.to_owned()].into() };
    for write in [user, AccessChange::Enable] {
        bench.ask(ClientRequest::Write(Command::Access(write)));
    }
    assert_eq!(level_after(&mut bench, 500), level::PREVIOUS);
    assert_eq!(bench.node.store().enabled_access().unwrap().rules, PermissionRules::Etcd);
}
