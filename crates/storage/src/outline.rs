//! A short description of a log, from which two members can tell that their histories conflict.
//!
//! Raft assumes that no disk forgets. If a majority is restored from older volumes, it commits other entries than it
//! did before, and may even use a term for a second time. Equal ids then no longer mean equal entries (Raft §5.3). So
//! an outline also has the checksum of each term's first command, which contains its leader's time.
//!
//! A snapshot carries the outline of the entries that it replaces, so compaction hides no conflict.
//!
//! Caveat: an outline covers only the latest [`MAX_TERMS`] terms. A conflict that it shows is certain, but it cannot
//! show every conflict.

use lograft_types::{EntryId, EntryKind, LogIndex, Term};
use serde::{Deserialize, Serialize};

const MAX_TERMS: usize = 32;

/// An upper bound on the size of an outline as JSON.
pub(crate) const MAX_OUTLINE_BYTES: usize = 160 * MAX_TERMS;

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
    /// Whether `first` is the no-op with which the leader began the term, and no entry before `command` is unknown.
    has_start: bool,
    /// The index and the checksum of the first known command.
    command: Option<(LogIndex, u32)>,
}

impl LogOutline {
    /// Returns the outline of an empty log, whose snapshot ends with `last`.
    pub fn after(last: EntryId) -> Self {
        Self { spans: vec![Span::new(last, false)] }
    }

    /// Adds an entry, and drops any at or after its index. Entries that it skips remain unknown.
    pub fn put(&mut self, id: EntryId, kind: EntryKind, payload: &[u8]) {
        if id.index <= self.last().index {
            self.truncate(id.index);
        }
        match self.spans.last_mut() {
            Some(span) if span.term == id.term => {
                if span.command.is_none() && id.index > span.last.next() {
                    span.has_start = false;
                }
                span.last = id.index;
            }
            Some(_) | None => {
                if self.spans.len() == MAX_TERMS {
                    self.spans.remove(0);
                }
                self.spans.push(Span::new(id, kind == EntryKind::NoOp));
            }
        }
        if let (EntryKind::Normal, Some(span)) = (kind, self.spans.last_mut()) {
            span.command.get_or_insert_with(|| (id.index, crc32c::crc32c(payload)));
        }
    }

    /// Adds what a snapshot of the same log knows about earlier entries.
    pub fn prepend(&mut self, snapshot: &Self) {
        let Some(oldest) = self.spans.first_mut() else { return };
        let mut spans = Vec::new();
        for span in &snapshot.spans {
            if span.term < oldest.term {
                spans.push(*span);
            } else if span.term == oldest.term
                && span.first <= oldest.first
                && span.last.next() >= oldest.first
            {
                *oldest = Span { last: oldest.last, command: span.command.or(oldest.command), ..*span };
            }
        }
        spans.append(&mut self.spans);
        self.spans = spans.split_off(spans.len().saturating_sub(MAX_TERMS));
    }

    /// Whether no entry is known.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Whether this can be the outline of a snapshot that ends with `last`.
    pub(crate) fn fits_snapshot(&self, last: EntryId) -> bool {
        let is_ordered = self.spans.is_sorted_by(|one, next| one.term < next.term && one.last < next.first)
            && self.spans.iter().all(|span| span.first <= span.last);
        self.is_empty() || (is_ordered && self.spans.len() <= MAX_TERMS && self.last() == last)
    }

    /// Drops the entries from `first` on.
    pub fn truncate(&mut self, first: LogIndex) {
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
        self.has_start && (other.first < self.first || (other.has_start && has_other_command))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> EntryId {
        EntryId::new(Term::new(term), LogIndex::new(index))
    }

    /// A digit begins that term, and a letter is a command. `|` follows the commit index, and `>` the compacted
    /// entries.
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

    #[test]
    fn a_snapshot_supplies_what_compaction_has_dropped() {
        let log = "1ab23cd4e";
        for compacted in 1..=log.len() {
            for covered in compacted..=log.len() {
                let (mut outline, _) = parse(&format!("{}>{}", &log[..compacted], &log[compacted..]));
                outline.prepend(&parse(&log[..covered]).0);
                assert_eq!(outline, parse(log).0, "{compacted}, {covered}");
            }
        }
    }

    #[test]
    fn a_command_after_a_lost_entry_is_not_taken_for_the_first() {
        let (mut outline, _) = parse("1");
        outline.put(id(1, 3), EntryKind::Normal, b"b");
        let (whole, commit) = parse("1ab|");
        assert!(!outline.conflicts(commit, &whole, commit));
    }

    #[test]
    fn the_outline_in_a_snapshot_is_ordered_and_ends_with_it() {
        let (mut outline, _) = parse("1a2b3");
        assert!(outline.fits_snapshot(id(3, 5)) && !outline.fits_snapshot(id(3, 6)));
        outline.spans.swap(0, 1);
        assert!(!outline.fits_snapshot(id(3, 5)));
    }
}
