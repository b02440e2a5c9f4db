//! Which state a cluster starts with, given the members' answers. This module does no I/O.
//!
//! The first case that applies decides:
//!
//! | Answers | Decision |
//! |---|---|
//! | A log is ahead of a state that a member has chosen, or two have chosen differently | conflict |
//! | The most advanced logs are equal, but their revisions are not | conflict |
//! | A member is missing | wait |
//! | A member has chosen | its state |
//! | A state is [too large](lower_limit) for a member | wait until it has less history |
//! | A state with the most advanced log is [trusted](Verdict::Trusted) | the most common of those |
//! | Otherwise | conflict |
//!
//! Invariants:
//!
//! - No log is ahead of the chosen state, so that has every committed entry (Raft §5.4.1).
//! - A member's choice is final.
//! - The order of the answers does not affect the choice, so all members make the same one.
//!
//! A majority would suffice for the first. But a missing member may still run etcd, and serve stale data under the same
//! cluster id. So the caller leaves out absent members only if all states were restored, and never used.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use lograft_types::NodeId;

use crate::fingerprint::{Fingerprint, Footprint, Verdict};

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
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Start with this member's state.
    Choose(NodeId),
    /// Ask again.
    Wait,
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
pub(super) fn foremost(answers: &[Answer]) -> &Answer {
    let rank = |answer: &&Answer| (answer.is_chosen, answer.fingerprint.log(), Reverse(answer.from));
    answers.iter().max_by_key(rank).expect("this node's own answer should be included")
}

/// Decides from the `answers`, which include this node's, and the members that are `missing`.
pub(super) fn decide(answers: &[Answer], missing: &BTreeSet<NodeId>) -> Decision {
    let answered: BTreeSet<_> = answers.iter().map(|answer| answer.from).collect();
    assert!(answered.len() == answers.len() && answered.is_disjoint(missing), "a member counts twice");

    let foremost = foremost(answers);
    if let Some(other) = answers.iter().find(|other| has_other_history(other, foremost)) {
        return Decision::Conflict(foremost.from, other.from, Cause::OtherHistory);
    }
    if !missing.is_empty() || answers.iter().any(|answer| lower_limit(answer, answers).is_some()) {
        return Decision::Wait;
    }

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
    Decision::Choose(chosen.from)
}

/// Returns the memory limit within which a state must be converted again, if some member could not load it.
pub(super) fn lower_limit(answer: &Answer, answers: &[Answer]) -> Option<u64> {
    if answers.iter().any(|other| other.is_chosen) {
        return None;
    }
    let limits = answers.iter().map(|other| other.footprint.limit_bytes);
    let lowest_bytes = limits.filter(|bytes| *bytes > 0).min()?;
    let Footprint { limit_bytes, needed_bytes } = answer.footprint;
    if limit_bytes != lowest_bytes && needed_bytes > lowest_bytes { Some(lowest_bytes) } else { None }
}

fn has_other_history(other: &Answer, foremost: &Answer) -> bool {
    if other.is_chosen {
        other.fingerprint.last != foremost.fingerprint.last || other.state_hash != foremost.state_hash
    } else if other.fingerprint.last == foremost.fingerprint.last {
        other.fingerprint.revision != foremost.fingerprint.revision
    } else {
        other.fingerprint.log() > foremost.fingerprint.log()
    }
}

/// Among the most advanced logs, prefers a trusted state, and then the one with the most identical copies. That outvotes
/// corruption in what a fingerprint omits.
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
