//! Tests each condition of [`decide`] at its boundary.

use lograft_types::Member;

use super::*;

const URL: &str = "https://n3:1";
const NOON_MS: u64 = 12 * HOUR_MS;

fn old() -> ConfiguredMember {
    let member = Member { id: NodeId::new(3), name: "n3".to_owned(), peer_urls: vec![URL.to_owned()] };
    Membership::first(&[member]).members.remove(0)
}

fn evidence(name: &str, url: &str, feature_level: u32) -> Evidence {
    let node = EmptyNode { name: name.to_owned(), incarnation: 99, feature_level };
    Evidence { node, url: url.to_owned(), at_ms: 0 }
}

/// Facts that just meet all conditions.
fn sufficient<'a>(old: &'a ConfiguredMember, evidence: &'a Evidence) -> Facts<'a> {
    Facts {
        old,
        evidence: Some(evidence),
        is_enabled: true,
        has_peer_tls: true,
        cluster_level: level::CURRENT,
        voters: 3,
        healthy_voters: 2,
        silent_ms: SILENCE_MS,
        required_silence_ms: SILENCE_MS,
        is_other_under_way: false,
        waited_ms: MAX_QUEUED_MS - 1,
        now_ms: EVIDENCE_MS - 1,
        wall_clock_ms: NOON_MS,
    }
}

#[test]
fn each_unmet_condition_prevents_the_replacement_and_is_explained() {
    let old = old();
    let reached = evidence("n3", URL, level::CURRENT);
    let facts = sufficient(&old, &reached);
    assert_eq!(decide(facts), Decision::Replace(&reached.node));

    let elsewhere = evidence("n3", "https://other:1", level::CURRENT);
    let misnamed = evidence("n2", URL, level::CURRENT);
    let too_old = evidence("n3", URL, level::PREVIOUS);
    let too_new = evidence("n3", URL, level::CURRENT + 2);
    let volatile = ConfiguredMember {
        rejoin_times_ms: vec![NOON_MS - HOUR_MS + 1, NOON_MS, NOON_MS + 1],
        ..old.clone()
    };
    let cases = [
        (Facts { is_enabled: false, ..facts }, "--auto-rejoin"),
        (Facts { healthy_voters: 1, ..facts }, "no quorum"),
        (Facts { voters: 4, ..facts }, "no quorum"),
        (Facts { silent_ms: SILENCE_MS - 1, ..facts }, "is still running"),
        (Facts { silent_ms: 0, waited_ms: SILENCE_MS, ..facts }, "is still running"),
        (Facts { silent_ms: 1, waited_ms: SILENCE_MS, ..facts }, "to confirm"),
        (Facts { has_peer_tls: false, ..facts }, "no peer certificate"),
        (Facts { evidence: None, ..facts }, "cannot reach"),
        (Facts { now_ms: EVIDENCE_MS, ..facts }, "cannot reach"),
        (sufficient(&old, &elsewhere), "cannot reach"),
        (sufficient(&old, &misnamed), "cannot reach"),
        (sufficient(&old, &too_old), "feature level"),
        (sufficient(&old, &too_new), "feature level"),
        (sufficient(&volatile, &reached), "3 times in the last hour"),
        (Facts { is_other_under_way: true, ..facts }, "another member is being replaced"),
    ];
    for (facts, phrase) in cases {
        let Decision::Wait(obstacle) = decide(facts) else { panic!("{facts:?}") };
        let why = explain(obstacle, facts);
        assert!(why.contains(phrase), "{why}");
    }
}

#[test]
fn neither_old_rejoins_nor_a_wrong_clock_nor_a_stalled_learner_block_forever() {
    let reached = evidence("n3", URL, level::CURRENT);
    for first_ms in [NOON_MS - HOUR_MS, NOON_MS + HOUR_MS, u64::MAX] {
        let old = ConfiguredMember { rejoin_times_ms: vec![first_ms, NOON_MS, NOON_MS], ..old() };
        let facts =
            Facts { is_other_under_way: true, waited_ms: MAX_QUEUED_MS, ..sufficient(&old, &reached) };
        assert_eq!(decide(facts), Decision::Replace(&reached.node));
    }
}
