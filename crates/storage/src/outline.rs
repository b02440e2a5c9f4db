//! A short description of a log, from which two members can tell that their histories conflict.
//!
//! Raft assumes that no disk forgets. If a majority is restored from older volumes, it commits other entries than it did
//! before, and may even use a term for a second time. Equal ids then no longer mean equal entries (Raft §5.3). So an
//! outline also has the checksum of each term's first command, which contains its leader's time.
//!
//! Caveat: an outline covers the latest [`MAX_TERMS`] terms, and none of the entries that were compacted before the log
//! was opened. A conflict that it shows is certain, but it cannot show every conflict.

use lograft_types::{EntryId, EntryKind, LogIndex, Term};
use serde::{Deserialize, Serialize};

const MAX_TERMS: usize = 32;

/// See the [module](self).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LogOutline {
    spans: Vec<Span>,
}

/// The known entries of one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Span {
    term: Term,
    first: LogIndex,
    last: LogIndex,
    /// Whether `first` is the no-op with which the leader began the term.
    has_start: bool,
    /// The index and the checksum of the term's first command. Only known with the start.
    command: Option<(LogIndex, u32)>,
}

impl LogOutline {
    /// Returns the outline of an empty log, whose snapshot ends with `last`.
    pub fn after(last: EntryId) -> Self {
        Self { spans: vec![Span::new(last, false)] }
    }

    /// Adds an entry, and drops any at or after its index.
    pub fn put(&mut self, id: EntryId, kind: EntryKind, payload: &[u8]) {
        if id.index <= self.last().index {
            self.truncate(id.index);
        }
        match self.spans.last_mut() {
            Some(span) if span.term == id.term => {
                span.last = id.index;
                if span.has_start && span.command.is_none() && kind == EntryKind::Normal {
                    span.command = Some((id.index, crc32c::crc32c(payload)));
                }
            }
            Some(_) | None => {
                if self.spans.len() == MAX_TERMS {
                    self.spans.remove(0);
                }
                self.spans.push(Span::new(id, kind == EntryKind::NoOp));
            }
        }
    }

    fn truncate(&mut self, first: LogIndex) {
        self.spans.retain(|span| span.first < first);
        if let Some(span) = self.spans.last_mut() {
            span.last = span.last.min(first.prev().unwrap_or_default());
            span.command.take_if(|(index, _)| *index >= first);
        }
    }

    /// The last entry of the log.
    pub fn last(&self) -> EntryId {
        self.spans.last().map_or(EntryId::ORIGIN, Span::last_id)
    }

    /// The last entry, apart from later terms that certainly have no command.
    pub fn last_with_commands(&self) -> EntryId {
        let span = self.spans.iter().rfind(|span| !span.has_start || span.command.is_some());
        span.or(self.spans.first()).map_or(EntryId::ORIGIN, Span::last_id)
    }

    /// Whether the two logs cannot come from one history. Each comes with its commit index.
    pub fn conflicts(&self, commit: LogIndex, other: &Self, other_commit: LogIndex) -> bool {
        let has_conflict = |own: &Span, theirs: &Span| {
            if own.term == theirs.term {
                return own.has_other_leader(theirs) || theirs.has_other_leader(own);
            }
            if own.first > commit || theirs.first > other_commit {
                return false;
            }
            // Among committed entries, a term ends before any later one begins.
            if own.term < theirs.term {
                own.last.min(commit) >= theirs.first
            } else {
                theirs.last.min(other_commit) >= own.first
            }
        };
        self.spans
            .iter()
            .any(|own| other.spans.iter().take(MAX_TERMS).any(|theirs| has_conflict(own, theirs)))
    }

    /// Whether the log has a later entry of the same term than `id`.
    pub fn continues(&self, id: EntryId) -> bool {
        self.spans.iter().any(|span| span.term == id.term && span.last > id.index)
    }
}

impl Span {
    const fn new(id: EntryId, has_start: bool) -> Self {
        Self { term: id.term, first: id.index, last: id.index, has_start, command: None }
    }

    fn last_id(&self) -> EntryId {
        EntryId::new(self.term, self.last)
    }

    /// Whether `other`, which has the same term, began earlier or with another command.
    fn has_other_leader(&self, other: &Self) -> bool {
        let has_other_command = self.command.zip(other.command).is_some_and(|(own, theirs)| own != theirs);
        has_other_command || (self.has_start && other.first < self.first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> EntryId {
        EntryId::new(Term::new(term), LogIndex::new(index))
    }

    /// A digit begins that term, and a letter is a command. `|` follows the commit index, and `>` the compacted entries.
    fn parse(text: &str) -> (LogOutline, LogIndex) {
        let mut outline = LogOutline::default();
        let mut commit = LogIndex::ZERO;
        for symbol in text.bytes() {
            let last = outline.last();
            let next = last.index.get() + 1;
            match symbol {
                b'|' => commit = last.index,
                b'>' => outline = LogOutline::after(last),
                b'1'..=b'9' => outline.put(id(u64::from(symbol - b'0'), next), EntryKind::NoOp, &[]),
                _ => outline.put(id(last.term.get(), next), EntryKind::Normal, &[symbol]),
            }
        }
        (outline, commit)
    }

    #[test]
    fn only_logs_that_raft_cannot_produce_conflict() {
        let cases = [
            ("", "1ab|", false),
            ("1a|", "1ab2c|", false),
            ("1a|bc", "1a2x|", false),
            ("1abc|", "1a|2x", false),
            ("1a|3y", "1a2x4|", false),
            ("1ab>c|", "1abc2d|", false),
            ("1ab|", "1a2|", true),
            ("1abcd>|", "1a2|", true),
            ("1a3b|", "1a2x|", true),
            // A term was used twice.
            ("1a|2b", "1a|2x", true),
            ("1a|b2", "1a|2", true),
            ("1abc2d|", "1a2x>yz|", true),
        ];
        for (one, other, expected) in cases {
            for (own, theirs) in [(parse(one), parse(other)), (parse(other), parse(one))] {
                assert_eq!(own.0.conflicts(own.1, &theirs.0, theirs.1), expected, "{one}, {other}");
            }
        }
    }

    #[test]
    fn replaced_entries_leave_no_trace() {
        let (mut outline, _) = parse("1a2bc3d");
        outline.put(id(4, 4), EntryKind::NoOp, &[]);
        assert_eq!(outline, parse("1a24").0);
        assert_eq!(outline.last_with_commands(), id(1, 2));
    }

    #[test]
    fn only_the_latest_terms_are_kept() {
        let mut outline = LogOutline::default();
        for term in 1..=100 {
            outline.put(id(term, term), EntryKind::NoOp, &[]);
        }
        assert_eq!(outline.spans.len(), MAX_TERMS);
        assert_eq!(outline.last(), id(100, 100));
    }
}
