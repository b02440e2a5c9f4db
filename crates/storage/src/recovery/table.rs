//! The decision tables: what a defect in the log means. They are data, so that every row can be tested and
//! read.
//!
//! The question is always whether the bytes were once durable. If a later record proves that, their loss is
//! corruption, and the log is refused. Otherwise a power failure during a write explains them, and data that was
//! never durable was never acknowledged.
//!
//! The log's summary is a second proof, which recovery checks afterwards. A refused log is then repaired.

/// How the reading of a started segment ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stop {
    /// At the record that ends the segment.
    SegmentEnd,
    /// Nothing but zeros up to the end of the file.
    Zeros,
    /// Bytes that are not a record.
    Broken,
    /// A valid record that contradicts earlier records, or is of an unknown kind.
    Contradiction,
}

/// The state of the segment after the one being read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Next {
    /// The next segment does not exist.
    Missing,
    /// The next segment exists, but neither it nor any later one has a valid start record.
    NotStarted,
    /// The next segment's start record refers to the last record read from this segment.
    Continues,
    /// The next segment, or a later one, has a start record that does not continue this segment.
    Elsewhere,
}

/// What to do where the reading of a started segment ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Continue in the next segment.
    Advance,
    /// The log ends here.
    End,
    /// The log ends here; start the next segment (again).
    EndAndRoll,
    /// A torn tail: zero it, flush, and report the truncation.
    Cut,
    /// Corruption: refuse to start.
    Refuse(&'static str),
}

/// Whether a table row requires proof of durability: a later valid record in the same segment, written when the bytes
/// in question were already durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proof {
    /// The row matches only with proof of durability.
    Given,
    /// The row matches only without proof of durability.
    NotGiven,
    /// The row matches with or without proof of durability.
    Any,
}

impl Proof {
    fn covers(self, given: bool) -> bool {
        match self {
            Self::Given => given,
            Self::NotGiven => !given,
            Self::Any => true,
        }
    }
}

use Decision::{Advance, Cut, End, EndAndRoll, Refuse};
use Next::{Continues, Elsewhere, Missing, NotStarted};
use Proof::{Any, Given, NotGiven};
use Stop::{Broken, Contradiction, SegmentEnd, Zeros};

const LOST: &str =
    "a record is corrupt, and a later record proves that it was durable, so this is not a torn write";
const GONE: &str = "the next segment is missing";
const APART: &str = "the next segment does not continue this one: records or a file between them are missing";
const UNSEALED: &str = "the next segment was started, but this one has no end record";
const WRONG: &str = "a record with a valid checksum contradicts earlier records";
const BEHIND_ZEROS: &str = "there are records after the end of the log";

/// The decision for each way that reading a segment can stop. Every combination matches exactly one row.
pub(super) const STOPS: &[(Stop, Next, Proof, Decision)] = &[
    // A segment that ended properly. Nothing after its end is ever read.
    (SegmentEnd, Continues, Any, Advance),
    (SegmentEnd, NotStarted, Any, EndAndRoll),
    (SegmentEnd, Missing, Any, Refuse(GONE)),
    (SegmentEnd, Elsewhere, Any, Refuse(APART)),
    // The log just ends. The next segment is started only after this one's end is durable.
    (Zeros, Missing, NotGiven, End),
    (Zeros, NotStarted, NotGiven, End),
    (Zeros, Missing, Given, Refuse(BEHIND_ZEROS)),
    (Zeros, NotStarted, Given, Refuse(BEHIND_ZEROS)),
    (Zeros, Continues, Any, Refuse(UNSEALED)),
    (Zeros, Elsewhere, Any, Refuse(APART)),
    // An invalid record is a torn write, unless a later record proves that it was durable.
    (Broken, Missing, NotGiven, Cut),
    (Broken, NotStarted, NotGiven, Cut),
    (Broken, Missing, Given, Refuse(LOST)),
    (Broken, NotStarted, Given, Refuse(LOST)),
    (Broken, Continues, Any, Refuse(UNSEALED)),
    (Broken, Elsewhere, Any, Refuse(LOST)),
    // A power failure cannot produce a valid record that contradicts the log.
    (Contradiction, Missing, Any, Refuse(WRONG)),
    (Contradiction, NotStarted, Any, Refuse(WRONG)),
    (Contradiction, Continues, Any, Refuse(WRONG)),
    (Contradiction, Elsewhere, Any, Refuse(WRONG)),
];

/// What a segment begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Begin {
    /// A valid segment-start record.
    Started,
    /// Only zeros, up to the end of the file.
    Blank,
    /// Nonzero bytes that are not a valid segment-start record.
    Broken,
}

/// How recovery treats a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// A part of the log.
    Part,
    /// Prepared, and not yet used.
    Prepared,
    /// Prepared and written to, but nothing was durable yet: fill it with zeros.
    Unfinished,
    /// Corrupt: refuse to start.
    Corrupt(&'static str),
}

const START_LOST: &str = "the start of the segment is corrupt: a later record proves that it was durable";
const START_SKIPPED: &str = "the segment has no start record, but a later segment has one";

/// The role of a segment, by how it begins, whether a later segment is started, and the proof in the segment
/// itself.
pub(super) const BEGINS: &[(Begin, bool, Proof, Role)] = &[
    (Begin::Started, true, Any, Role::Part),
    (Begin::Started, false, Any, Role::Part),
    (Begin::Blank, false, NotGiven, Role::Prepared),
    (Begin::Blank, false, Given, Role::Corrupt(START_LOST)),
    (Begin::Blank, true, Any, Role::Corrupt(START_SKIPPED)),
    (Begin::Broken, false, NotGiven, Role::Unfinished),
    (Begin::Broken, false, Given, Role::Corrupt(START_LOST)),
    (Begin::Broken, true, Any, Role::Corrupt(START_SKIPPED)),
];

/// What to do where the reading of a started segment ended.
pub(super) fn decide(stop: Stop, next: Next, proof: bool) -> Decision {
    let row = STOPS.iter().find(|row| row.0 == stop && row.1 == next && row.2.covers(proof));
    row.expect("the recovery decision table should have a row for every case").3
}

/// Looks up a segment's role in [`BEGINS`].
pub(super) fn role(begin: Begin, later_started: bool, proof: bool) -> Role {
    let row = BEGINS.iter().find(|row| row.0 == begin && row.1 == later_started && row.2.covers(proof));
    row.expect("the recovery decision table should have a row for every case").3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_recovery_case_matches_exactly_one_row() {
        for stop in [SegmentEnd, Zeros, Broken, Contradiction] {
            for next in [Missing, NotStarted, Continues, Elsewhere] {
                for proof in [false, true] {
                    let rows =
                        STOPS.iter().filter(|row| row.0 == stop && row.1 == next && row.2.covers(proof));
                    assert_eq!(rows.count(), 1, "{stop:?} {next:?} {proof}");
                }
            }
        }
        for begin in [Begin::Started, Begin::Blank, Begin::Broken] {
            for later in [false, true] {
                for proof in [false, true] {
                    let rows =
                        BEGINS.iter().filter(|row| row.0 == begin && row.1 == later && row.2.covers(proof));
                    assert_eq!(rows.count(), 1, "{begin:?} {later} {proof}");
                }
            }
        }
    }

    #[test]
    fn a_record_proven_durable_by_later_data_is_never_truncated() {
        for stop in [SegmentEnd, Zeros, Broken, Contradiction] {
            for next in [Missing, NotStarted, Continues, Elsewhere] {
                for proof in [false, true] {
                    let proved = proof || matches!(next, Continues | Elsewhere);
                    if decide(stop, next, proof) == Cut {
                        assert!(!proved && stop == Broken);
                    }
                    if proved && stop != SegmentEnd {
                        assert!(matches!(decide(stop, next, proof), Refuse(_)));
                    }
                }
            }
        }
    }
}
