//! The cases of the decision table.

use lograft_types::{LogIndex, Term};

use super::End::{Broken, Clean, Lost};
use super::Fact::{Flushed, Gap};
use super::*;
use crate::testing::hard_state;

fn id(index: u64, term: u64) -> EntryId {
    EntryId::new(Term::new(term), LogIndex::new(index))
}

#[test]
fn records_bring_a_summary_up_to_date_and_nothing_is_guessed() {
    // Entries up to 10 in term 2, of which 9 are committed, and a vote for node 1.
    let mut stored = Summary::default();
    stored.hard_state = hard_state(2, 1);
    stored.reset(id(9, 2));
    stored.put(id(10, 2));

    let vote = |term, node| Fact::Vote(hard_state(term, node));
    let entry = |index, term| Fact::Entry(id(index, term));
    let last = |index, term| Fact::Last(id(index, term));
    let old_vote = |index| Ok((hard_state(2, 1), id(index, 2)));
    let new_vote = |index, term| Ok((hard_state(3, 5), id(index, term)));
    let cases = [
        (vec![], Clean, old_vote(10)),
        (vec![], Lost, old_vote(10)),
        // Intact records.
        (vec![entry(11, 2), last(11, 2)], Clean, old_vote(11)),
        (vec![vote(3, 0), vote(3, 5)], Clean, new_vote(10, 2)),
        (vec![vote(3, 5), Flushed, entry(11, 3)], Clean, new_vote(11, 3)),
        (vec![entry(11, 2), vote(3, 5), entry(10, 3)], Clean, new_vote(10, 3)),
        (vec![vote(3, 5), Fact::Reset(id(40, 3)), entry(41, 3)], Clean, new_vote(41, 3)),
        // Gaps.
        (vec![Gap, entry(12, 2)], Clean, old_vote(12)),
        (vec![Gap, last(11, 2)], Clean, old_vote(11)),
        (vec![Gap, vote(3, 5), last(10, 2), entry(11, 3)], Clean, new_vote(11, 3)),
        (vec![Gap, last(10, 2)], Clean, Err(Ambiguity::Vote)),
        (vec![Gap, Fact::Reset(id(40, 2))], Clean, Err(Ambiguity::Vote)),
        (vec![Gap, entry(11, 2), Gap, entry(15, 2)], Clean, Err(Ambiguity::Vote)),
        (vec![Gap, entry(12, 2), entry(13, 3)], Clean, Err(Ambiguity::Vote)),
        (vec![vote(3, 0), entry(11, 3), Gap, entry(14, 3)], Clean, Err(Ambiguity::Vote)),
        (vec![Gap, entry(12, 3)], Clean, Err(Ambiguity::Entries)),
        (vec![Gap, last(9, 2)], Clean, Err(Ambiguity::Entries)),
        (vec![Gap, vote(3, 5)], Clean, Err(Ambiguity::Entries)),
        // Ends.
        (vec![entry(11, 2), Flushed, vote(3, 5)], Broken, new_vote(11, 2)),
        (vec![vote(3, 5), Flushed, entry(11, 3)], Broken, Err(Ambiguity::End)),
        (vec![entry(11, 2)], Lost, Err(Ambiguity::End)),
        // Contradictions.
        (vec![vote(1, 1)], Clean, Err(Ambiguity::Contradiction)),
        (vec![vote(2, 5)], Clean, Err(Ambiguity::Contradiction)),
        (vec![entry(12, 2)], Clean, Err(Ambiguity::Contradiction)),
        (vec![entry(11, 1)], Clean, Err(Ambiguity::Contradiction)),
        (vec![vote(3, 5), entry(9, 3)], Clean, Err(Ambiguity::Contradiction)),
        (vec![Fact::Reset(id(8, 2))], Clean, Err(Ambiguity::Contradiction)),
        (vec![last(11, 2)], Clean, Err(Ambiguity::Contradiction)),
    ];
    for (facts, end, expected) in cases {
        let mut summary = stored.clone();
        let found = reconcile(&mut summary, facts.iter().copied(), end);
        let found = found.map(|()| (summary.hard_state, summary.id_at(summary.last_index).unwrap()));
        assert_eq!(found, expected, "{facts:?}, {end:?}");
    }
}
