//! A revision with too many events for a stream to hold. It is measured first, and then read again in fragments as the
//! client receives them, so a client that does not read costs at most one fragment.

use lograft_kv::{Change, Position};
use lograft_node::config::limits::MIB;
use lograft_types::{Reason, Revision};

use super::driver::{Step, Watch};
use super::size_bytes;
use crate::Error;

/// The size of a fragment, unless a single event is larger: etcd's default limit on a gRPC message.
pub(super) const FRAGMENT_BYTES: usize = 2 * MIB;

/// Returns the size of an event in the caller's wire format.
pub type MeasureEvent = fn(&Change) -> usize;

/// The next events of a large revision.
#[derive(Clone, Debug)]
pub struct Fragment {
    /// The events; at least one.
    pub changes: Vec<Change>,
    /// Whether they are the first of their revision.
    pub is_first: bool,
    /// Whether they are the last of their revision.
    pub is_last: bool,
}

/// A large revision that is being sent.
#[derive(Debug)]
pub(super) struct LargeRevision {
    pub(super) revision: Revision,
    /// The measured size of the events that have not been sent yet.
    pub(super) unsent_bytes: usize,
    /// Whether the client was sent the size.
    pub(super) is_announced: bool,
    measure: MeasureEvent,
}

impl LargeRevision {
    /// Measures the events of `revision`, and leaves the watch just before it.
    pub(super) async fn measure(
        watch: &mut Watch,
        revision: Revision,
        measure: MeasureEvent,
    ) -> Result<Self, Error> {
        let mut large = Self { revision, unsent_bytes: 0, is_announced: false, measure };
        let start = Position::at(Revision::new(revision.get() - 1));
        watch.subscription.watcher.seek(start);
        loop {
            let Fragment { changes, is_last, .. } = large.read(watch).await?;
            large.unsent_bytes += changes.iter().map(measure).sum::<usize>();
            if is_last {
                watch.subscription.watcher.seek(start);
                return Ok(large);
            }
        }
    }

    /// Returns the next fragment, with memory reserved for its encoding.
    ///
    /// # Errors
    /// The client has a part of the revision, so any error must end the stream. The client can then resume the watch,
    /// and learns whether the revision was compacted.
    pub(super) async fn next(&mut self, watch: &mut Watch) -> Result<Fragment, Error> {
        let start = watch.subscription.watcher.position();
        let mut bytes = FRAGMENT_BYTES;
        let fragment = loop {
            // Reserve first, so that no fragment is in memory during a wait.
            let permit = watch.context.await_response_permit(bytes).await;
            let read = self.read(watch).await;
            let fragment =
                read.map_err(|error| if error.reason == Reason::Compacted { compacted() } else { error })?;
            bytes = size_bytes(&fragment.changes);
            if let Some(permit) = watch.context.reservation.grow(permit, bytes) {
                watch.context.reservation.attach(permit);
                break fragment;
            }
            watch.subscription.watcher.seek(start);
        };
        watch.service.0.traffic.events(&watch.context, &fragment.changes);
        // A compaction at this very revision removes the previous values from its events, which changes their size.
        let left = self.unsent_bytes.checked_sub(fragment.changes.iter().map(self.measure).sum());
        self.unsent_bytes = left.filter(|left| (*left == 0) == fragment.is_last).ok_or_else(compacted)?;
        Ok(fragment)
    }

    async fn read(&self, watch: &mut Watch) -> Result<Fragment, Error> {
        let is_first = watch.subscription.watcher.position().is_whole();
        watch.subscription.queue.turn().await;
        // With a limit of one byte, a read ends after one revision.
        let changes = match watch.read(1).await? {
            (Step::Batch(batch), _) if !batch.changes.is_empty() => batch.changes,
            _ => return Err(compacted()),
        };
        Ok(Fragment { changes, is_first, is_last: watch.subscription.watcher.position().is_whole() })
    }
}

fn compacted() -> Error {
    Error::new(Reason::NodeLagging, "the revision was compacted while it was being sent")
}
