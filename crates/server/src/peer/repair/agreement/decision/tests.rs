use lograft_types::{EntryId, LogIndex, Revision, Term};

use super::*;

/// Parses a state with one letter for each entry, of which the first is known to be committed. Flags may follow.
fn answer(from: NodeId, text: &str) -> Answer {
    let (writes, flags) = text.split_once(' ').unwrap_or((text, ""));
    let hash = |count: u64| u128::from(crc32c::crc32c(&writes.as_bytes()[..count as usize]));
    let count = writes.len() as u64;
    let term = if matches!(flags, "next-term" | "used") { 2 } else { 1 };
    let mut fingerprint = Fingerprint {
        last: EntryId::new(Term::new(term), LogIndex::new(count)),
        revision: Revision::new(if flags == "low-revision" { 1 } else { count }),
        committed: Revision::new(1),
        content_hash: Some(hash(count)),
        key_hashes: (1..=count).map(|count| (Revision::new(count), hash(count))).collect(),
    };
    if flags == "chosen" {
        fingerprint.content_hash = None;
    }
    if matches!(flags, "chosen" | "compacted") {
        fingerprint.key_hashes.clear();
    }
    let state_hash = hash(count) + u128::from(flags == "other-password");
    let footprint = match flags {
        "large" => Footprint { limit_bytes: 900, needed_bytes: 500 },
        "small" => Footprint { limit_bytes: 900, needed_bytes: 200 },
        "low-limit" => Footprint { limit_bytes: 256, needed_bytes: 257 },
        _ => Footprint::default(),
    };
    let membership = Membership::first(&[]);
    Answer { from, is_chosen: flags == "chosen", state_hash, fingerprint, footprint, membership }
}

/// Parses the members' responses, as the first member sees them.
fn survey(members: &str) -> Survey {
    let mut survey = Survey {
        own: NodeId::new(1),
        first: if members.contains("used") { FirstState::Etcd(None) } else { FirstState::Empty },
        answers: Vec::new(),
        missing: BTreeSet::new(),
        has_started: members.contains("runs"),
    };
    for (id, text) in (1..).map(NodeId::new).zip(members.split(", ")) {
        if matches!(text, "missing" | "runs") {
            survey.missing.insert(id);
        } else {
            survey.answers.push(answer(id, text));
        }
    }
    survey
}

fn question(answer: &Answer) -> Question {
    Question { membership: answer.membership.clone(), revisions: BTreeSet::new() }
}

/// Decides in up to two rounds, because the first one may only find the revisions to compare.
fn settle(survey: &Survey, quorum: Quorum) -> Decision {
    let first = decide(survey, &question(survey.own_answer()), quorum);
    let Decision::Wait { next, .. } = first else { return first };
    decide(survey, &next, quorum)
}

fn outcome(survey: &Survey, quorum: Quorum) -> String {
    match settle(survey, quorum) {
        Decision::Choose { member, .. } => member.get().to_string(),
        Decision::Wait { .. } => "wait".to_owned(),
        Decision::TooLarge { limit_bytes } => format!("shrink to {limit_bytes}"),
        Decision::Conflict(_, _, cause) => format!("{cause:?}"),
        other @ (Decision::Late | Decision::Superseded | Decision::HalfRestored) => format!("{other:?}"),
    }
}

#[test]
fn each_case_is_decided_alike_by_all_members() {
    let cases = [
        ("abc", "1"),
        ("abc, abc, abc", "1"),
        ("a, abc, ab", "2"),
        ("abc, abc, missing", "wait"),
        // Entries that a later leader has replaced are no corruption.
        ("axyz, ab next-term, ab next-term", "2"),
        ("axyz, ab next-term", "2"),
        ("a, Xb next-term", "Corruption"),
        // A majority outvotes a corrupt member.
        ("aXc, abc, abc", "2"),
        ("aXc, abc, ab", "2"),
        ("aX, ab, abc", "3"),
        ("aXc, aXc, abc, ab, ab", "3"),
        ("abc other-password, abc, abc", "2"),
        // Without a majority, nothing is guessed.
        ("aXc, abc", "Corruption"),
        ("aXc, aYc, abc", "Corruption"),
        ("aXc, abc, a", "Corruption"),
        ("aXc, ab, a", "Corruption"),
        ("aXc, abc, missing", "wait"),
        // Only the corrupt member has the last entry.
        ("aXc, ab, ab", "Corruption"),
        ("abc low-revision, ab, ab", "Corruption"),
        // What cannot be compared is no contradiction.
        ("abc compacted, ab, ab", "1"),
        ("abc, abc, abc low-revision", "OtherHistory"),
        ("aXc, abc chosen, ab", "2"),
        ("abc, ab chosen, missing", "OtherHistory"),
        ("abc chosen, aXc chosen, ab", "OtherHistory"),
    ];
    for (members, expected) in cases {
        let mut survey = survey(members);
        for _ in 0..survey.answers.len() {
            survey.answers.rotate_left(1);
            survey.own = survey.answers[0].from;
            assert_eq!(outcome(&survey, Quorum::All), expected, "{members}");
        }
    }
}

#[test]
fn only_a_restored_majority_overrules_other_members() {
    let quorums =
        [Quorum::All, Quorum::Majority { has_waited: false }, Quorum::Majority { has_waited: true }];
    let cases = [
        ("ab, abc, ab", ["2"; 3]),
        ("abc, runs, missing", ["Late"; 3]),
        ("abc used, runs, missing", ["Superseded"; 3]),
        ("ab, abc used", ["HalfRestored"; 3]),
        ("abc used, abc used, ab, ab", ["HalfRestored"; 3]),
        ("ab, ab, abc used, missing", ["wait"; 3]),
        ("abc used, ab, ab", ["Superseded"; 3]),
        // Used states are left out, although their logs are ahead.
        ("ab, ab, abc used", ["wait", "wait", "1"]),
        ("ab, abc used, abc used", ["2"; 3]),
        // Absent members are left out.
        ("ab, abc, missing", ["wait", "wait", "2"]),
        ("ab, abc chosen, missing", ["wait", "2", "2"]),
        ("ab, missing, missing", ["wait"; 3]),
        ("ab, ab chosen, missing, missing", ["wait"; 3]),
        ("abc used, abc used, missing", ["wait"; 3]),
        // The choice of a majority is final.
        ("abc, ab chosen, ab chosen", ["OtherHistory", "2", "2"]),
        ("abc, ab chosen, ab chosen, ab", ["OtherHistory"; 3]),
    ];
    for (members, expected) in cases {
        assert_eq!(quorums.map(|quorum| outcome(&survey(members), quorum)), expected, "{members}");
    }
}

#[test]
fn no_state_is_chosen_until_all_fit_the_smallest_member() {
    for (members, expected) in [
        ("abc large, abc low-limit, abc small", "shrink to 256"),
        ("abc large, abc low-limit, missing", "shrink to 256"),
        ("abc low-limit, abc large, abc small", "wait"),
        ("abc small, abc large, abc low-limit", "wait"),
        ("abc low-limit, abc low-limit, abc small", "1"),
        ("abc large, abc low-limit, abc chosen", "3"),
    ] {
        assert_eq!(outcome(&survey(members), Quorum::All), expected, "{members}");
    }
}

#[test]
fn a_decision_names_the_members_that_were_overruled() {
    let third = vec![NodeId::new(3)];
    let decision = settle(&survey("ab, ab, abc used"), Quorum::All);
    assert!(matches!(decision, Decision::Wait { unrestored, .. } if unrestored == third));
    let decision = settle(&survey("abc, abc, aXc"), Quorum::All);
    assert_eq!(decision, Decision::Choose { member: NodeId::new(1), outvoted: third });
}

#[test]
fn the_next_question_follows_the_foremost_answer() {
    // The positions of the answers whose members are asked, now and next.
    for (members, asked, expected, compares_revisions) in [
        ("ab, abc", 0, 1, true),
        ("ab, abc", 1, 1, true),
        ("ab, abc, missing", 0, 1, false),
        ("ab, abc, missing", 1, 0, false),
        ("ab used, abc used, missing", 1, 1, false),
    ] {
        let mut survey = survey(members);
        survey.answers[1].membership.voters.push(NodeId::new(9));
        let decision = decide(&survey, &question(&survey.answers[asked]), Quorum::All);
        let Decision::Wait { next, .. } = decision else { panic!("{members}: {decision:?}") };
        assert_eq!(next.membership, survey.answers[expected].membership, "{members}");
        assert_eq!(!next.revisions.is_empty(), compares_revisions, "{members}");
    }
}
