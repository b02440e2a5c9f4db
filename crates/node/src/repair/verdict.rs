//! Decides whether an entry without a copy may be dropped. No I/O.

use std::collections::BTreeMap;

use lograft_types::{EntryId, Membership, NodeId};

use super::Offer;

/// What one round of offers shows about a lost entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// A member leads, or a voter that may lead has not answered.
    MayHaveLeader,
    /// No member leads, but a majority may have held the entry.
    MayBeCommitted,
    /// No member leads, and no majority has held the entry.
    LacksMajority,
}

/// Judges the entry `lost` of the node `own`. `deciding` is the configuration before that entry.
pub(super) fn judge(
    lost: EntryId,
    own: NodeId,
    deciding: &Membership,
    offers: &BTreeMap<NodeId, Offer>,
) -> Verdict {
    let mut all_voters = deciding.voters.iter().chain(&deciding.outgoing);
    let have_all_answered = all_voters.all(|voter| *voter == own || offers.contains_key(voter));
    if !have_all_answered || offers.values().any(|offer| offer.leads) {
        return Verdict::MayHaveLeader;
    }

    // A member that has committed the index may have compacted the entry.
    let may_hold = |offer: &Offer| offer.first_term == Some(lost.term) || offer.committed.index >= lost.index;
    let holders = deciding.voters.iter().filter(|voter| **voter == own || may_hold(&offers[*voter])).count();
    if 2 * holders > deciding.voters.len() {
        return Verdict::MayBeCommitted;
    }
    Verdict::LacksMajority
}

#[cfg(test)]
mod tests {
    use lograft_types::{LogIndex, Term};

    use super::*;

    #[test]
    fn an_entry_lacks_a_majority_only_if_all_voters_show_it() {
        let lost = EntryId::new(Term::new(2), LogIndex::new(7));
        let deciding = Membership { voters: [1, 2, 3].map(NodeId::new).into(), ..Membership::first(&[]) };
        let lacks = Offer {
            entries: Vec::new(),
            first_term: None,
            committed: EntryId::ORIGIN,
            leads: false,
            snapshot: None,
            membership: deciding.clone(),
        };
        let cases = [
            (Some(lacks.clone()), Verdict::LacksMajority),
            (Some(Offer { first_term: Some(Term::new(1)), ..lacks.clone() }), Verdict::LacksMajority),
            (Some(Offer { first_term: Some(lost.term), ..lacks.clone() }), Verdict::MayBeCommitted),
            (Some(Offer { committed: lost, ..lacks.clone() }), Verdict::MayBeCommitted),
            (Some(Offer { leads: true, ..lacks.clone() }), Verdict::MayHaveLeader),
            (None, Verdict::MayHaveLeader),
        ];
        for (third, expected) in cases {
            let mut offers = BTreeMap::from([(NodeId::new(2), lacks.clone())]);
            if let Some(third) = third {
                offers.insert(NodeId::new(3), third);
            }
            assert_eq!(judge(lost, NodeId::new(1), &deciding, &offers), expected, "{offers:?}");
        }
    }
}
