use lograft_types::{EntryId, LogIndex, Revision, Term};

use super::*;

/// Parses a state with one letter for each entry, of which the first is known to be committed. Flags may follow.
fn answer(from: NodeId, text: &str) -> Answer {
    let (writes, flags) = text.split_once(' ').unwrap_or((text, ""));
    let hash = |count: u64| u128::from(crc32c::crc32c(&writes.as_bytes()[..count as usize]));
    let count = writes.len() as u64;
    let term = if flags == "next-term" { 2 } else { 1 };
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
    Answer { from, is_chosen: flags == "chosen", state_hash, fingerprint, footprint: Footprint::default() }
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
        let mut answers = Vec::new();
        let mut missing = BTreeSet::new();
        for (id, text) in (1..).map(NodeId::new).zip(members.split(", ")) {
            if text == "missing" {
                missing.insert(id);
            } else {
                answers.push(answer(id, text));
            }
        }
        for _ in 0..answers.len() {
            answers.rotate_left(1);
            let decision = match decide(&answers, &missing) {
                Decision::Choose(id) => id.get().to_string(),
                Decision::Wait => "wait".to_owned(),
                Decision::Conflict(_, _, cause) => format!("{cause:?}"),
            };
            assert_eq!(decision, expected, "{members}");
        }
    }
}

#[test]
fn no_state_is_chosen_until_all_fit_the_smallest_member() {
    let member = |id, limit_bytes, needed_bytes| Answer {
        from: NodeId::new(id),
        is_chosen: false,
        state_hash: 0,
        fingerprint: Fingerprint::default(),
        footprint: Footprint { limit_bytes, needed_bytes },
    };
    let mut answers = [member(1, 900, 500), member(2, 256, 257), member(3, 900, 200)];
    assert_eq!(answers.each_ref().map(|one| lower_limit(one, &answers)), [Some(256), None, None]);
    assert_eq!(decide(&answers, &BTreeSet::new()), Decision::Wait);

    answers[0] = member(1, 256, 257);
    assert_eq!(decide(&answers, &BTreeSet::new()), Decision::Choose(NodeId::new(1)));
}
