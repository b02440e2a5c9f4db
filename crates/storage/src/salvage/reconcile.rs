//! Decides what a log has held, from its summary and the records that were written after it. No I/O.
//!
//! A summary may be older than the records. After a power failure it *lags* by entries of its last term. If the disk
//! has lost writes, it may also be *outdated*: it lacks a term or a vote. Intact records always bring it up to date.
//! Where records are lost, this table decides:
//!
//! | After the summary's end | Decision |
//! |---|---|
//! | no intact record | The summary stands. |
//! | a gap, after which the last entry has another term or is not shown | [`Ambiguity::Entries`] |
//! | a gap, and a later record with the term and the vote | That record stands. |
//! | a gap with entries, and nothing shows that the summary is outdated | The summary lags, and its vote stands. |
//! | any other gap | [`Ambiguity::Vote`] |
//! | records, and then a truncated or missing file | [`Ambiguity::End`] |
//! | a broken tail, and the summary lacks a change that was reported as durable | [`Ambiguity::End`] |
//! | any other broken tail | It is a torn write, and is dropped. |
//! | a record that cannot follow the earlier ones | [`Ambiguity::Contradiction`] |
//!
//! Caveat: a vote that is lost from the summary and from the log leaves no trace, unless an entry of a later term does.

use lograft_types::{EntryId, HardState};

use crate::state::plausible;
use crate::summary::Summary;

/// What the log shows at one position after the summary's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fact {
    /// A term and a vote.
    Vote(HardState),
    /// An entry, which replaces all from its index on.
    Entry(EntryId),
    /// All entries were dropped, and the log continues after this one.
    Reset(EntryId),
    /// This was the last entry.
    Last(EntryId),
    /// A flush has completed, which should have written all earlier terms and votes to the summary.
    Flushed,
    /// Durable records are lost.
    Gap,
}

/// What follows the last fact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Unused space.
    Clean,
    /// A broken record that no later one proves durable.
    Broken,
    /// The file is truncated or missing.
    Lost,
}

/// Why it is unknown what the log has held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Ambiguity {
    /// The entries are known, but a later vote may be lost.
    #[error("the log's summary is older than records that are lost, so the term and the vote are unknown")]
    Vote,
    /// Lost records may have added or replaced entries.
    #[error(
        "the log's summary is older than records that are lost, so it is unknown which entries they held"
    )]
    Entries,
    /// The log may have been longer.
    #[error(
        "the log's summary is older than the log, whose end is lost, so the last entry and the vote are unknown"
    )]
    End,
    /// The summary and the records do not belong to one log.
    #[error("the log's summary contradicts the records after it")]
    Contradiction,
}

/// What is known about the vote after the facts so far, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Vote {
    Known,
    /// A gap follows it, which lost entries account for.
    BeforeLostEntries,
    Unknown,
}

/// Brings `summary` up to date with the `facts` after its end, as far as they are proof. See the [module](self).
pub(super) fn reconcile(
    summary: &mut Summary,
    facts: impl Iterator<Item = Fact>,
    end: End,
) -> Result<(), Ambiguity> {
    let stored = summary.clone();
    let mut vote = Vote::Known;
    let mut is_outdated = false;
    let mut has_missed_a_flush = false;
    // Whether no fact has shown the last entry since a gap.
    let mut is_in_gap = false;
    let mut has_facts = false;

    for fact in facts {
        has_facts = true;
        match fact {
            Fact::Flushed => has_missed_a_flush = is_outdated,
            Fact::Gap => {
                is_in_gap = true;
                vote = vote.max(Vote::BeforeLostEntries);
            }
            Fact::Vote(new) => {
                check(may_follow(summary.hard_state, new))?;
                summary.hard_state = new;
                vote = Vote::Known;
            }
            Fact::Entry(id) | Fact::Last(id) | Fact::Reset(id) if is_in_gap => {
                let shown_entries = u64::from(fact == Fact::Entry(id));
                let lost_entries = bridge_gap(summary, id)?.saturating_sub(shown_entries);
                // A reset skips entries that the log has never held, so they do not account for the gap.
                if (lost_entries == 0 || fact == Fact::Reset(id)) && vote != Vote::Known {
                    vote = Vote::Unknown;
                }
                is_in_gap = false;
            }
            Fact::Entry(id) => {
                check(plausible(id).is_ok() && summary.may_put(id))?;
                summary.put(id);
            }
            Fact::Reset(id) => {
                check(plausible(id).is_ok() && id.index >= summary.committed)?;
                summary.reset(id);
            }
            Fact::Last(id) => check(summary.id_at(summary.last_index) == Some(id))?,
        }
        is_outdated |= summary.hard_state != stored.hard_state || summary.last_term() != stored.last_term();
    }

    if is_in_gap {
        return Err(Ambiguity::Entries);
    }
    let is_end_unknown = match end {
        End::Clean => false,
        End::Broken => has_missed_a_flush,
        End::Lost => has_facts,
    };
    if is_end_unknown {
        return Err(Ambiguity::End);
    }
    if vote == Vote::Unknown || (vote == Vote::BeforeLostEntries && is_outdated) {
        return Err(Ambiguity::Vote);
    }
    Ok(())
}

/// Extends `summary` over a gap, to the entry `last`. Returns the number of entries that this adds.
fn bridge_gap(summary: &mut Summary, last: EntryId) -> Result<u64, Ambiguity> {
    // One leader has written all entries of a term, so only within a term do two entries imply those between them.
    if summary.last_term() != Some(last.term) || last.index < summary.last_index {
        return Err(Ambiguity::Entries);
    }
    check(plausible(last).is_ok())?;
    let added = last.index.get() - summary.last_index.get();
    summary.last_index = last.index;
    Ok(added)
}

/// A term never falls, and has at most one vote.
fn may_follow(old: HardState, new: HardState) -> bool {
    new.term > old.term || (new.term == old.term && (old.vote.is_none() || old.vote == new.vote))
}

fn check(is_consistent: bool) -> Result<(), Ambiguity> {
    if is_consistent { Ok(()) } else { Err(Ambiguity::Contradiction) }
}

#[cfg(test)]
mod tests;
