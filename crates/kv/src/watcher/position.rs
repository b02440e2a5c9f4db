//! The resume position of a watch.

use std::fmt;

use lograft_types::Revision;

/// How much of a watched range a client has received.
///
/// The client sends the text form back to resume the watch at any node:
///
/// - `523`: the client has all changes up to revision 523.
/// - `523+40`: the client has all changes up to revision 523, and those among the first 40 changes of revision 524.
/// - `100-523`: the client has all changes up to revision 100, and parts of the range as of later revisions, up to 523.
///   Only state at revision 523 or later may follow, because older changes would undo newer ones.
/// - `0-523`: the client has only part of the initial state, as of revisions up to 523, and must start over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// All changes up to this revision were delivered; 0: the initial state is incomplete.
    pub complete: Revision,
    /// An upper bound on the revisions delivered so far. At least `complete`.
    pub newest: Revision,
    /// If not 0, `newest` is the revision after `complete`, and the client has its changes before this position.
    pub next_op: u32,
}

impl Position {
    /// Returns the position of a client that has exactly the changes up to `revision`; 0: the client has nothing.
    pub const fn at(revision: Revision) -> Self {
        Self { complete: revision, newest: revision, next_op: 0 }
    }

    /// Whether the client has received changes in order so far, and so can continue with individual changes.
    pub fn is_exact(self) -> bool {
        self.is_whole() || self.next_op > 0
    }

    /// Whether the client has the whole range as of a single revision.
    pub fn is_whole(self) -> bool {
        self.complete == self.newest && self.complete > Revision::new(0)
    }

    /// Parses the text form of a position; `None` if it is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let revision = |digits: &str| {
            let is_number = digits.bytes().all(|byte| byte.is_ascii_digit());
            digits.parse().ok().filter(|_| is_number).map(Revision::new)
        };
        if let Some((complete, next_op)) = text.split_once('+') {
            let complete = revision(complete)?;
            let next_op = u32::try_from(revision(next_op)?.get()).ok()?;
            let newest = Revision::new(complete.get().checked_add(1)?);
            return (complete.get() > 0 && next_op > 0).then_some(Self { complete, newest, next_op });
        }
        let Some((complete, newest)) = text.split_once('-') else { return revision(text).map(Self::at) };
        let position = Self { complete: revision(complete)?, newest: revision(newest)?, next_op: 0 };
        (position.complete < position.newest).then_some(position)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.complete)?;
        if self.next_op > 0 {
            return write!(formatter, "+{}", self.next_op);
        }
        if self.complete < self.newest { write!(formatter, "-{}", self.newest) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_round_trips_as_text_and_other_text_is_rejected() {
        for text in ["0", "523", "100-523", "0-523", "523+40", "18446744073709551615"] {
            assert_eq!(Position::parse(text).unwrap().to_string(), text);
        }
        for text in [
            "",
            "-",
            "x",
            "+5",
            "5-",
            "-5",
            "5-5",
            "523-100",
            "1-2-3",
            "5+0",
            "0+5",
            "5+",
            "1-2+3",
            " 5",
            "18446744073709551616",
        ] {
            assert_eq!(Position::parse(text), None, "{text:?}");
        }
    }
}
