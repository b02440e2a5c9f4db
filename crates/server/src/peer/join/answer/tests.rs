//! Tests a member's decision on each kind of join request.

use super::*;
use crate::peer::join::tests::{CLUSTER, members, membership};

const N2: NodeId = NodeId::new(2);
const N3: NodeId = NodeId::new(3);

fn request(name: &str, incarnation: u64) -> v1::JoinRequest {
    v1::JoinRequest {
        name: name.to_owned(),
        incarnation,
        feature_level: level::CURRENT,
        ..Default::default()
    }
}

fn bootstrapping(name: &str, cluster_id: u64) -> v1::JoinRequest {
    v1::JoinRequest { cluster_id, ..request(name, 99) }
}

fn rejoining(name: &str, incarnation: u64) -> v1::JoinRequest {
    v1::JoinRequest { wants_rejoin: true, ..request(name, incarnation) }
}

/// The facts of an initial member that is up to date.
fn facts(request: &v1::JoinRequest) -> Facts<'_> {
    Facts {
        request,
        cluster: CLUSTER,
        cluster_tokens: &[],
        is_initial_member: true,
        membership: membership(),
        is_committed: true,
        freshness: Freshness::Confirmed,
    }
}

/// The bootstrap membership, with the directories of the first `pinned` members.
fn first(pinned: usize) -> Membership {
    let mut first = Membership::first(&members());
    first.members[..pinned].iter_mut().for_each(|member| member.incarnation = 11);
    first
}

#[test]
fn an_expected_node_is_accepted_only_by_a_committed_configuration() {
    let moved = v1::JoinRequest { peer_urls: vec!["http://new:1".to_owned()], ..request("n2", 12) };
    let next_release = v1::JoinRequest { feature_level: level::CURRENT + 1, ..request("n3", 99) };
    // While n3 is being replaced, two members have its name. The newer one takes precedence.
    let mut replacing = membership();
    replacing.members[0].name = "n3".to_owned();
    let cases = [
        (request("n3", 99), membership(), Decision::Accept(N3)),
        (request("n3", 99), replacing, Decision::Accept(N3)),
        (bootstrapping("n3", CLUSTER.get()), membership(), Decision::Accept(N3)),
        (rejoining("n3", 99), membership(), Decision::Accept(N3)),
        (next_release, membership(), Decision::Accept(N3)),
        (request("n2", 12), membership(), Decision::Known),
        (rejoining("n2", 12), membership(), Decision::Known),
        (moved, membership(), Decision::UpdateUrls(N2)),
        (bootstrapping("n2", CLUSTER.get()), first(0), Decision::MayBootstrap),
    ];
    for (request, membership, expected) in cases {
        let facts = Facts { membership, freshness: Freshness::Unconfirmed, ..facts(&request) };
        assert!(!needs_barrier(&facts), "{facts:?}");
        assert_eq!(decide(&facts), expected);
        assert_eq!(decide(&Facts { is_committed: false, ..facts }), Decision::Retry(UNCOMMITTED));
    }
}

#[test]
fn an_unexpected_node_is_refused_with_a_remedy_by_any_configuration() {
    let with_level = |feature_level| v1::JoinRequest { feature_level, ..request("n3", 99) };
    let restored = |name| v1::JoinRequest { is_restored: true, ..rejoining(name, 99) };
    let moved = v1::JoinRequest { peer_urls: vec!["http://new:1".to_owned()], ..request("n3", 99) };
    let release = level::program_name(level::release(level::CURRENT));
    let cases = [
        (request("n2", 99), membership(), N2, "put the original directory back"),
        (bootstrapping("n2", CLUSTER.get()), membership(), N2, "lograft member replace n2"),
        (bootstrapping("n2", 77), membership(), N2, "lograft member replace n2"),
        (rejoining("n4", 99), membership(), NodeId::new(0), "lograft member add n4 URL"),
        (bootstrapping("n2", 77), first(0), N2, "--initial-cluster-token"),
        (rejoining("n2", 99), first(3), N2, "if the cluster has never served requests"),
        (
            restored("n2"),
            membership(),
            N2,
            "`lograft member replace n2` unless it rejoins by itself. Only if",
        ),
        (restored("n3"), membership(), N3, "start n3 with an empty data directory"),
        (with_level(0), membership(), N3, "move this data directory away"),
        (moved, membership(), N3, "move this data directory away"),
        (with_level(level::PREVIOUS), membership(), N3, "too old"),
        (with_level(level::CURRENT + 2), membership(), N3, "too new"),
        (with_level(level::CURRENT + 2), membership(), N3, release.as_str()),
    ];
    for (request, membership, member, phrase) in cases {
        let facts =
            Facts { membership, is_committed: false, freshness: Freshness::Unconfirmed, ..facts(&request) };
        assert!(needs_barrier(&facts), "{facts:?}");
        let Decision::Refuse(id, reason) = decide(&facts) else { panic!("{facts:?}") };
        assert!(id == member && reason.contains(phrase), "{id}: {reason}");
        assert_eq!(decide(&Facts { freshness: Freshness::Behind, ..facts }), Decision::Retry(LAGGING));
    }
}

#[test]
fn a_probe_learns_of_a_vacancy_only_at_its_own_url_and_from_a_current_member() {
    let probe = |name, id| {
        let url = membership().member(id).unwrap().peer_urls[0].clone();
        v1::JoinRequest { feature_level: 0, url, ..request(name, 99) }
    };
    let awaited = probe("n3", N3);
    assert!(matches!(decide(&facts(&awaited)), Decision::Vacant(N3, _)));

    let beside_another_change = Facts { is_committed: false, ..facts(&awaited) };
    assert!(matches!(decide(&beside_another_change), Decision::Vacant(N3, _)));

    let mut being_added = beside_another_change;
    being_added.membership.member_mut(N3).unwrap().added_index = being_added.membership.index;
    let elsewhere = v1::JoinRequest { url: "http://elsewhere:1".to_owned(), ..awaited.clone() };
    let taken = probe("n2", N2);
    for facts in [
        facts(&elsewhere),
        facts(&taken),
        being_added,
        Facts { freshness: Freshness::Unconfirmed, ..facts(&awaited) },
    ] {
        assert!(matches!(decide(&facts), Decision::Refuse(..)), "{facts:?}");
    }
}

#[test]
fn a_member_without_a_configuration_leaves_the_decision_to_others() {
    let cases = [
        (bootstrapping("n2", CLUSTER.get()), first(0), false),
        (request("n4", 99), first(0), false),
        (request("n3", 99), first(2), true),
    ];
    for (request, membership, is_initial_member) in cases {
        let facts =
            Facts { membership, is_initial_member, freshness: Freshness::Unconfirmed, ..facts(&request) };
        assert_eq!(decide(&facts), Decision::Retry(LAGGING), "{facts:?}");
    }
}

#[test]
fn an_empty_node_awaits_its_replacement_unless_it_has_another_token() {
    let own = ["stored".to_owned(), "configured".to_owned()];
    let cases = [
        (None, 77, &own[..], true),
        (Some("stored"), 77, &own[..], true),
        (Some("configured"), 77, &own[..], true),
        (Some("other"), CLUSTER.get(), &own[..], true),
        (Some("other"), 77, &[][..], true),
        (Some("other"), 77, &own[..], false),
    ];
    for (token, cluster_id, cluster_tokens, waits) in cases {
        let request =
            v1::JoinRequest { cluster_token: token.map(str::to_owned), cluster_id, ..rejoining("n2", 99) };
        let facts = Facts {
            cluster_tokens,
            is_committed: false,
            freshness: Freshness::Unconfirmed,
            ..facts(&request)
        };
        match decide(&facts) {
            Decision::AwaitReplacement(N2) if waits => {}
            Decision::Refuse(N2, reason) if !waits && reason.contains("--initial-cluster-token") => {}
            other => panic!("{other:?} for {facts:?}"),
        }
    }
}

#[test]
fn only_a_confirmed_configuration_makes_a_restored_node_drop_its_state() {
    let request = v1::JoinRequest { is_restored: true, ..bootstrapping("n3", CLUSTER.get()) };
    let mut facts = facts(&request);
    assert!(matches!(decide(&facts), Decision::Refuse(N3, _)), "n3 was added later");
    facts.membership.members[2].added_index = LogIndex::ZERO;
    assert!(matches!(decide(&facts), Decision::Late(N3, _)));
    facts.freshness = Freshness::Unconfirmed;
    assert!(matches!(decide(&facts), Decision::Refuse(N3, _)));
}
