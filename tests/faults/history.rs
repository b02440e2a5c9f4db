//! The history of client operations: requests, replies and their times.

use std::fmt;
use std::time::Instant;

/// A value and the revision of the Set that stored it; `None` if there is no such key.
pub(crate) type Found = Option<(String, u64)>;

/// A request for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum KeyRequest {
    /// Reads the key.
    Get { serializable: bool },
    /// Stores a unique value, if the key's mod_revision equals `only_if`. 0 requires that the key does not exist.
    Set { value: String, only_if: Option<u64> },
    /// Removes the key, if its mod_revision equals `only_if`.
    Delete { only_if: Option<u64> },
}

/// What a client received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// The result of a read, and the store revision at which it was read.
    Got { found: Found, revision: u64 },
    /// The write was applied, and `replaced` is the previous value. `revision` is the write's own, or the store's
    /// current revision for a Delete without effect.
    Applied { replaced: Found, revision: u64 },
    /// The condition did not hold, because the key had this mod_revision; 0: there was no such key.
    Mismatch { found: u64 },
    /// The write was definitely not applied, or the read failed.
    Refused { why: String },
    /// The write's outcome is unknown: it may have been applied, may be applied later, or never.
    Unknown { why: String },
}

/// One request of one client, and its outcome.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) client: usize,
    /// The zero-based index of the contacted node.
    pub(crate) node: usize,
    /// The start count of the contacted node; `None` if it restarted during the request.
    pub(crate) generation: Option<u64>,
    /// How the request was sent: "gRPC", "Txn", "HTTP" or "List".
    pub(crate) by: &'static str,
    pub(crate) key: String,
    pub(crate) ask: KeyRequest,
    pub(crate) reply: Reply,
    /// When the request was sent, in nanoseconds since the run started.
    pub(crate) asked_at: i64,
    /// When the reply arrived, in nanoseconds since the run started.
    pub(crate) replied_at: i64,
}

impl Operation {
    pub(crate) fn is_write(&self) -> bool {
        !matches!(self.ask, KeyRequest::Get { .. })
    }

    /// Whether the operation counts in the history: it was answered, or its outcome is unknown.
    pub(crate) fn counts(&self) -> bool {
        !matches!(self.reply, Reply::Refused { .. })
    }

    pub(crate) fn is_acknowledged_write(&self) -> bool {
        self.is_write() && matches!(self.reply, Reply::Applied { .. })
    }

    pub(crate) fn is_unknown(&self) -> bool {
        matches!(self.reply, Reply::Unknown { .. })
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |at: i64| format!("{:.3}", at as f64 / 1e6);
        let asked = ms(self.asked_at);
        let reply = ms(self.replied_at);
        let Self { client, node, by, key, .. } = self;
        write!(out, "{asked:>12} to {reply:>12} ms  client {client:>2} at n{} ({by}): {key}: ", node + 1)?;
        let condition = |only_if: &Option<u64>| match only_if {
            Some(revision) => format!(" if mod_revision is {revision}"),
            None => String::new(),
        };
        match &self.ask {
            KeyRequest::Get { serializable: false } => write!(out, "Get")?,
            KeyRequest::Get { serializable: true } => write!(out, "serializable Get")?,
            KeyRequest::Set { value, only_if } => write!(out, "Set {}{}", short(value), condition(only_if))?,
            KeyRequest::Delete { only_if } => write!(out, "Delete{}", condition(only_if))?,
        }
        let shown = |found: &Found| match found {
            Some((value, revision)) => format!("{} of revision {revision}", short(value)),
            None => "no such key".to_owned(),
        };
        match &self.reply {
            Reply::Got { found, revision } => write!(out, " -> {} (at revision {revision})", shown(found)),
            Reply::Applied { replaced, revision } => {
                write!(out, " -> applied at revision {revision}, replaced {}", shown(replaced))
            }
            Reply::Mismatch { found } => write!(out, " -> not applied, mod_revision is {found}"),
            Reply::Refused { why } => write!(out, " -> not applied: {why}"),
            Reply::Unknown { why } => write!(out, " -> unknown: {why}"),
        }
    }
}

/// Strips the padding from a value. The remaining prefix identifies it.
fn short(value: &str) -> &str {
    value.trim_end_matches('~')
}

/// The monotonic clock that timestamps all operations of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(Instant);

impl Clock {
    #[expect(clippy::disallowed_methods, reason = "linearizability is defined in real time")]
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    /// Nanoseconds since the start.
    pub(crate) fn now(&self) -> i64 {
        i64::try_from(self.0.elapsed().as_nanos()).expect("a run does not last for centuries")
    }
}
