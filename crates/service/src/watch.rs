//! Watches: the changes in a range of keys.
//!
//! A batch is built only when the client is ready to receive it. So the node keeps no queue for a slow client, only its
//! position in the change history ([`lograft_kv::Watcher`]), and the next batch continues from there.
//!
//! The [`driver`] reads and accounts for the changes of every watch. The other modules decide only when a
//! watch is read, and how its batches become responses: [`single`] for a stream with one resumable watch, and [`set`]
//! for many watches on one stream. A response is authorized as it leaves, in [`crate::stream`] and [`set`].

mod confirmations;
mod driver;
pub(crate) mod large_revision;
pub(crate) mod set;
pub(crate) mod single;

use bytes::Bytes;
use lograft_actor::change_feed::FeedError;
use lograft_kv::{Change, KeyRange};
use lograft_types::{Reason, Revision};

use crate::Error;

fn size_bytes(changes: &[Change]) -> usize {
    changes.iter().map(Change::encoded_bytes).sum()
}

/// Copies the bounds of a range. A slice would keep the whole request in memory.
fn copy_range(range: &KeyRange) -> KeyRange {
    let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
    KeyRange { start: copy(&range.start), end: range.end.as_ref().map(copy) }
}

fn lagging() -> Error {
    let message =
        "watch canceled: the node has no leader or is lagging, and may miss changes; resume on another node";
    Error::new(Reason::NodeLagging, message)
}

fn compacted(after: Revision, oldest: Revision) -> Error {
    let advice =
        "; start again with the current state (`initial`), or read it and watch from the next revision";
    Error::compacted(&format!("the changes after revision {after} have been compacted"), oldest, advice)
}

impl From<FeedError> for Error {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::Full => Self::new(
                Reason::TooManyWatches,
                "too many watches: cancel a watch, use another node, or raise --max-watches",
            )
            .with_limit("max-watches"),
            FeedError::Closed => Self::new(
                Reason::ShuttingDown,
                "watch canceled: the node is shutting down; resume on another node",
            ),
        }
    }
}
