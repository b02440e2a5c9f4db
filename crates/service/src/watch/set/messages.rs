//! The requests and responses of a stream of watches.

use lograft_kv::{Change, EventFilter, KeyRange};
use lograft_types::Revision;

use crate::Error;
use crate::watch::large_revision::Fragment;

/// A request on a stream of watches. `T` is passed back with the responses of a watch.
#[derive(Clone, Debug)]
pub enum WatchCommand<T> {
    /// Starts a watch.
    Create {
        /// The watch's id; `None` for the next unused one, counted from 0.
        id: Option<i64>,
        /// The keys.
        range: KeyRange,
        /// The first revision to report, which may lie in the future; `None` for the next change.
        start: Option<Revision>,
        /// Which changes to report.
        filter: EventFilter,
        /// Whether to report progress whenever the watch had no event for `--watch-progress-notify-interval`.
        progress: bool,
        /// The front end's own data about the watch.
        tag: T,
    },
    /// Ends a watch. An unknown id is ignored.
    Cancel(i64),
    /// Asks for the progress of the whole stream. Ignored if it has no watch, or one that starts in the future.
    Progress,
}

/// A response on a stream of watches.
#[derive(Clone, Debug)]
pub enum WatchUpdate<T> {
    /// A watch was started. Creations are answered in order.
    Created(i64),
    /// A watch was not started.
    Refused(WatchRefusal),
    /// One or more responses with events. Each has its own revision in place of the header's.
    Events(Vec<WatchEvents>),
    /// The header's revision has events of this measured size, which follow as fragments. No other response comes in
    /// between.
    LargeRevision(i64, T, usize),
    /// The next events of a large revision.
    Fragment(i64, T, Fragment),
    /// The watch, or for `None` every watch, has been sent all events up to the header's revision.
    Progress(Option<i64>),
    /// A watch was canceled by the client.
    Canceled(i64),
    /// A watch has ended because the history lacks its next events. A new watch can start at this revision.
    Compacted(i64, Revision),
    /// A watch has ended with this error.
    Failed(i64, Error),
}

/// Whole revisions of one watch's events.
#[derive(Clone, Debug)]
pub struct WatchEvents {
    /// The watch's id.
    pub id: i64,
    /// The revision up to which the watch is complete.
    pub revision: Revision,
    /// The events; at least one.
    pub changes: Vec<Change>,
}

/// The reason why a watch was not started.
#[derive(Clone, Debug)]
pub enum WatchRefusal {
    /// The start revision is 0, which never existed.
    InvalidStart,
    /// The range contains no possible key.
    EmptyRange,
    /// Another watch of the stream has this id.
    DuplicateId,
    /// The request is invalid, is not permitted, or exceeds a limit.
    Error(Error),
}
