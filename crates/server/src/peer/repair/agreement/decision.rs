//! Which state a cluster starts with, given the members' answers. This module does no I/O.
//!
//! Each member offers a state: a backup that it has restored, or files that it has converted. A state is *used* if
//! etcd or an old release has run with it, and otherwise *restored*. [`decide`] asks four questions in this order:
//!
//! 1. **Does this node's state count at all?** Not if the cluster already runs, or if the state is used and a majority
//!    was restored ([`exclusion`]).
//! 2. **Whose answers count?** Usually all, but a restored majority overrules the others ([`tally`]).
//! 3. **Is more to be learned?** The answers may name other members or revisions, which the next round must ask about.
//! 4. **Which state wins?** One that a member has already chosen, or else the most credible of those with the most
//!    advanced log ([`choose`]). States of different histories are a conflict, and one that some member cannot load
//!    must first be made smaller.
//!
//! Invariants:
//!
//! - No log that counts is ahead of the chosen state, so that has every committed entry (Raft §5.4.1).
//! - A member's choice is final.
//! - The order of the answers does not affect the choice, so all members make the same one.
//!
//! A majority would suffice for the first. But a missing member may still run etcd, and serve stale data under the same
//! cluster id. So only a restored majority leaves out other members.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use lograft_etcd_files::member::INITIAL_TERM;
use lograft_storage::FirstState;
use lograft_types::{Membership, NodeId, Revision};

use crate::fingerprint::{Fingerprint, Footprint, Verdict};
use crate::peer::majority::Attendance;

/// What a member reports about its state.
#[derive(Clone, Debug)]
pub(super) struct Answer {
    pub(super) from: NodeId,
    /// Whether the member has already chosen this state.
    pub(super) is_chosen: bool,
    /// Unlike the fingerprint, it covers all of the state, and may differ between healthy members of etcd.
    pub(super) state_hash: u128,
    pub(super) fingerprint: Fingerprint,
    pub(super) footprint: Footprint,
    pub(super) membership: Membership,
}

impl Answer {
    /// Whether a cluster has run with this state. Any other member may then have later writes, or still serve clients.
    pub(super) fn is_used(&self, first: FirstState) -> bool {
        match first {
            FirstState::Converted(_) => true,
            FirstState::Etcd(_) => self.fingerprint.last.term > INITIAL_TERM,
            FirstState::Empty | FirstState::Alone { .. } | FirstState::Backup(_) => false,
        }
    }
}

/// Whom a round asks, and for the hashes at which revisions. Both follow from the answers of the previous round.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Question {
    pub(super) membership: Membership,
    pub(super) revisions: BTreeSet<Revision>,
}

/// What one round has found out.
#[derive(Debug)]
pub(super) struct Survey {
    /// This node.
    pub(super) own: NodeId,
    /// Where the states come from.
    pub(super) first: FirstState,
    /// Includes this node's.
    pub(super) answers: Vec<Answer>,
    /// The members that were asked, and have offered no state.
    pub(super) missing: BTreeSet<NodeId>,
    /// Whether one of those leads a cluster that has started without this node.
    pub(super) has_started: bool,
}

impl Survey {
    /// Counts the restored members as ready, and all others as absent.
    pub(super) fn attendance(&self) -> Attendance {
        let members = self.answers.len() + self.missing.len();
        let ready = self.answers.iter().filter(|answer| !answer.is_used(self.first)).count();
        Attendance { members, ready, absent: members - ready }
    }

    fn own_answer(&self) -> &Answer {
        self.answers
            .iter()
            .find(|answer| answer.from == self.own)
            .expect("this node's own answer should be included")
    }

    fn is_own_used(&self) -> bool {
        self.own_answer().is_used(self.first)
    }
}

/// Which members must take part in a choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quorum {
    All,
    /// A restored majority suffices, once it has waited long enough for the others.
    Majority {
        has_waited: bool,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Start with the state of `member`. The data of the `outvoted` members differs from the majority's.
    Choose { member: NodeId, outvoted: Vec<NodeId> },
    /// Ask the `next` question. The answers of the `unrestored` members did not count.
    Wait { next: Question, unrestored: Vec<NodeId> },
    /// Convert this node's state again, within this memory limit.
    TooLarge { limit_bytes: u64 },
    /// Join the running cluster without this node's state.
    Late,
    /// Do not start: the others were restored, and this node has data from before that.
    Superseded,
    /// Stop, because neither the restored nor the used states have a majority.
    HalfRestored,
    /// Stop, because the states of these members contradict each other.
    Conflict(NodeId, NodeId, Cause),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The states do not come from one history.
    OtherHistory,
    /// The contents differ, and no majority confirms those of the most advanced log.
    Corruption,
}

/// Returns an answer that is already chosen, or else the one with the most advanced log and the lowest id.
fn foremost(answers: &[Answer]) -> &Answer {
    let rank = |answer: &&Answer| (answer.is_chosen, answer.fingerprint.log(), Reverse(answer.from));
    answers.iter().max_by_key(rank).expect("this node's own answer should be included")
}

/// Decides from the responses to `question`.
pub(super) fn decide(survey: &Survey, question: &Question, quorum: Quorum) -> Decision {
    let answered: BTreeSet<_> = survey.answers.iter().map(|answer| answer.from).collect();
    assert!(
        answered.len() == survey.answers.len() && answered.is_disjoint(&survey.missing),
        "a member counts twice"
    );

    if let Some(decision) = exclusion(survey) {
        return decision;
    }

    let Tally { answers, unrestored, is_complete } = tally(survey, quorum);
    let next = next_question(survey, question, &answers, is_complete);
    if next != *question {
        return Decision::Wait { next, unrestored };
    }

    let foremost = foremost(&answers);
    if let Some(other) = answers.iter().find(|other| has_other_history(other, foremost)) {
        return Decision::Conflict(foremost.from, other.from, Cause::OtherHistory);
    }
    if let Some(limit_bytes) = lower_limit(survey.own_answer(), &answers) {
        return Decision::TooLarge { limit_bytes };
    }
    let is_any_too_large = answers.iter().any(|answer| lower_limit(answer, &answers).is_some());
    if !is_complete || is_any_too_large {
        return Decision::Wait { next, unrestored };
    }
    choose(&answers)
}

/// Returns why this node cannot take part in a choice, if it cannot.
fn exclusion(survey: &Survey) -> Option<Decision> {
    if survey.has_started {
        return Some(if survey.is_own_used() { Decision::Superseded } else { Decision::Late });
    }

    let Attendance { members, ready: restored, .. } = survey.attendance();
    if 2 * restored == members && survey.missing.is_empty() {
        return Some(Decision::HalfRestored);
    }
    if 2 * restored > members && survey.is_own_used() {
        return Some(Decision::Superseded);
    }
    None
}

/// The answers that count.
struct Tally {
    answers: Vec<Answer>,
    /// The members whose used states were left out.
    unrestored: Vec<NodeId>,
    /// Whether no other member needs to answer.
    is_complete: bool,
}

/// Leaves out the members that a restored majority overrules.
fn tally(survey: &Survey, quorum: Quorum) -> Tally {
    let Attendance { members, ready: restored, absent } = survey.attendance();
    let mut answers = survey.answers.clone();
    if 2 * restored <= members {
        return Tally { answers, unrestored: Vec::new(), is_complete: survey.missing.is_empty() };
    }

    // A restore starts the log again, so a used directory only seems to be ahead of a restored majority. Had it
    // followed that restore, it could have committed nothing without them.
    let used = answers.extract_if(.., |answer| answer.is_used(survey.first));
    let unrestored = used.map(|answer| answer.from).collect();
    let Quorum::Majority { has_waited } = quorum else {
        return Tally { answers, unrestored, is_complete: absent == 0 };
    };

    // The choice of a majority is final, even if this node has restored a later state.
    let chosen = answers.iter().filter(|answer| answer.is_chosen).count();
    if 2 * chosen > members {
        answers.retain(|answer| answer.is_chosen);
    }
    Tally { answers, unrestored, is_complete: absent == 0 || has_waited || chosen > 0 }
}

/// Returns what the next round must ask. The answers suffice once that is the question which was `asked`.
fn next_question(survey: &Survey, asked: &Question, answers: &[Answer], is_complete: bool) -> Question {
    let own = &survey.own_answer().membership;
    let mut membership = &foremost(answers).membership;
    if !is_complete && !survey.is_own_used() && asked.membership != *own {
        // The list may be from before a restore, so this node's own gets every other round.
        membership = own;
    }
    // Each revision costs a scan of the history, and a missing member can be awaited for hours.
    let revisions = if is_complete { shared_revisions(answers) } else { BTreeSet::new() };
    Question { membership: membership.clone(), revisions }
}

/// Returns the revisions at which each pair of states can be compared.
fn shared_revisions(answers: &[Answer]) -> BTreeSet<Revision> {
    let mut revisions = BTreeSet::new();
    for one in answers {
        revisions
            .extend(answers.iter().filter_map(|other| one.fingerprint.shared_revision(&other.fingerprint)));
    }
    revisions
}

/// Chooses among states of one history, by their contents.
fn choose(answers: &[Answer]) -> Decision {
    let foremost = foremost(answers);
    let fingerprints: Vec<_> = answers.iter().map(|answer| answer.fingerprint.clone()).collect();
    let chosen = if foremost.is_chosen { foremost } else { most_credible(answers, &fingerprints) };
    if !chosen.is_chosen
        && let Verdict::ContradictedBy(rival) = chosen.fingerprint.judge(&fingerprints)
    {
        return Decision::Conflict(chosen.from, answers[rival].from, Cause::Corruption);
    }

    for answer in answers {
        assert!(answer.fingerprint.log() <= chosen.fingerprint.log(), "committed entries may be lost");
        assert!(!answer.is_chosen || answer.state_hash == chosen.state_hash, "a choice is final");
    }
    Decision::Choose { member: chosen.from, outvoted: outvoted(answers, &fingerprints) }
}

/// Returns the members whose contents differ from the majority's.
fn outvoted(answers: &[Answer], fingerprints: &[Fingerprint]) -> Vec<NodeId> {
    // Without all contents, it is unknown which side of a difference the majority is on.
    if fingerprints.iter().any(|state| state.content_hash.is_none()) {
        return Vec::new();
    }
    let untrusted =
        answers.iter().filter(|answer| answer.fingerprint.judge(fingerprints) != Verdict::Trusted);
    untrusted.map(|answer| answer.from).collect()
}

/// Returns the memory limit within which a state must be converted again, if some member could not load it.
fn lower_limit(answer: &Answer, answers: &[Answer]) -> Option<u64> {
    if answers.iter().any(|other| other.is_chosen) {
        return None;
    }
    let limits = answers.iter().map(|other| other.footprint.limit_bytes);
    let lowest_bytes = limits.filter(|bytes| *bytes > 0).min()?;
    let Footprint { limit_bytes, needed_bytes } = answer.footprint;
    if limit_bytes != lowest_bytes && needed_bytes > lowest_bytes { Some(lowest_bytes) } else { None }
}

/// Whether `other` cannot be the `foremost` state, or an earlier state of the same history.
fn has_other_history(other: &Answer, foremost: &Answer) -> bool {
    let has_same_log = other.fingerprint.last == foremost.fingerprint.last;
    if other.is_chosen {
        // Two members have chosen differently.
        return !has_same_log || other.state_hash != foremost.state_hash;
    }
    if has_same_log {
        return other.fingerprint.revision != foremost.fingerprint.revision;
    }
    // Only a chosen state can be foremost without having the most advanced log.
    other.fingerprint.log() > foremost.fingerprint.log()
}

/// Among the most advanced logs, prefers a trusted state, and then the one with the most identical copies. That
/// outvotes corruption in what a fingerprint omits.
fn most_credible<'a>(answers: &'a [Answer], fingerprints: &[Fingerprint]) -> &'a Answer {
    let rank = |answer: &&Answer| {
        let is_trusted = answer.fingerprint.judge(fingerprints) == Verdict::Trusted;
        let copies = answers.iter().filter(|other| other.state_hash == answer.state_hash).count();
        (answer.fingerprint.log(), is_trusted, copies, Reverse(answer.from))
    };
    answers.iter().max_by_key(rank).expect("this node's own answer should be included")
}

#[cfg(test)]
mod tests;
