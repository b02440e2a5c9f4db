//! The queued responses of a stream of watches, and the check that each of them passes last. [`crate::stream`] knows
//! only the permission of the whole stream, while each watch has its own.

use std::collections::{BTreeMap, VecDeque};

use lograft_admission::reservations::SMALL_BYTES;
use lograft_kv::KeyRange;
use lograft_node::Header;
use lograft_node::config::limits::KIB;

use super::{Update, WatchEvents, WatchSet, WatchUpdate, is_transient};
use crate::access::authorizer::Permission;
use crate::watch::size_bytes;
use crate::{Error, ResponsePermit};

/// Responses with events are passed on together up to this size, which is that of an HTTP/2 frame. A frame for each
/// small response would cost both sides more than the response itself.
const PACKED_BYTES: usize = 16 * KIB;

pub(super) struct Outbox<T> {
    queue: VecDeque<(Update<T>, ResponsePermit)>,
    /// The size of the events in the last [`WatchUpdate::Events`] that was queued.
    packed_bytes: usize,
    /// The ranges of the watches that have ended since the queue was last empty, by their id.
    ended: BTreeMap<i64, KeyRange>,
}

impl<T> Outbox<T> {
    pub(super) const fn new() -> Self {
        Self { queue: VecDeque::new(), packed_bytes: 0, ended: BTreeMap::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn push(&mut self, header: Header, update: WatchUpdate<T>) {
        self.queue.push_back(((header, update), ResponsePermit::default()));
    }

    pub(super) fn push_events(
        &mut self,
        header: Header,
        events: WatchEvents,
        permit: ResponsePermit,
        watches: usize,
    ) {
        let bytes = size_bytes(&events.changes);
        // Small responses have no permits, so the memory of the watches must cover them all.
        let max_bytes = PACKED_BYTES.min(watches * SMALL_BYTES);
        if let Some(((_, WatchUpdate::Events(packed)), held)) = self.queue.back_mut()
            && self.packed_bytes + bytes <= max_bytes
        {
            packed.push(events);
            held.merge(permit);
            self.packed_bytes += bytes;
            return;
        }
        self.queue.push_back(((header, WatchUpdate::Events(vec![events])), permit));
        self.packed_bytes = bytes;
    }

    /// Remembers the range of a watch that has ended, to check its queued responses.
    pub(super) fn record_end(&mut self, id: i64, range: KeyRange) {
        self.ended.insert(id, range);
    }
}

impl<T: Clone + Send> WatchSet<T> {
    /// Returns the next queued response. If that reveals something about a watch that has lost its permission, returns
    /// the end of that watch instead, and drops its responses.
    pub(super) async fn pop_authorized(&mut self) -> Result<Option<(Update<T>, ResponsePermit)>, Error> {
        let Some(((_, update), _)) = self.outbox.queue.front() else {
            self.outbox.ended.clear();
            return Ok(None);
        };
        let Some((id, range)) = self.denied_watch(update) else { return Ok(self.outbox.queue.pop_front()) };

        // The client is in the middle of a revision, so no other response can follow.
        let is_partial = matches!(update, WatchUpdate::Fragment(..));
        let error = self.service.0.authorizer.confirm_denial(&self.context, Permission::Read(&range)).await;
        if is_partial || is_transient(&error) {
            return Err(error);
        }

        if let Some(subscription) = self.subscriptions.remove(&id) {
            self.members.remove(&subscription);
        }
        self.outbox.queue.retain_mut(|((_, update), _)| update.retain_others(id));
        Ok(Some(((self.feed().present(), WatchUpdate::Failed(id, error)), ResponsePermit::default())))
    }

    /// Returns a watch of whose keys `update` tells, although this node's auth state denies that.
    fn denied_watch(&self, update: &WatchUpdate<T>) -> Option<(i64, KeyRange)> {
        let auth = self.service.0.node.auth()?;
        let denied = |id: &i64| {
            let range = match self.subscriptions.get(id) {
                Some(subscription) => self.members[subscription].watch.subscription.watcher.range(),
                None => self.outbox.ended.get(id)?,
            };
            Permission::Read(range).check(&self.context, Some(&auth)).is_err().then(|| (*id, range.clone()))
        };
        match update {
            WatchUpdate::Events(packed) => packed.iter().find_map(|events| denied(&events.id)),
            WatchUpdate::LargeRevision(id, ..)
            | WatchUpdate::Fragment(id, ..)
            | WatchUpdate::Progress(Some(id))
            | WatchUpdate::Compacted(id, _) => denied(id),
            // All watches were checked when this was queued, and a stream may have thousands.
            WatchUpdate::Progress(None) if matches!(self.auth_changes.has_changed(), Ok(false)) => None,
            WatchUpdate::Progress(None) => self.subscriptions.keys().find_map(denied),
            WatchUpdate::Created(_)
            | WatchUpdate::Refused(_)
            | WatchUpdate::Canceled(_)
            | WatchUpdate::Failed(..) => None,
        }
    }
}

impl<T> WatchUpdate<T> {
    /// Removes what belongs to the watch `id`. Returns whether anything remains.
    fn retain_others(&mut self, id: i64) -> bool {
        match self {
            Self::Events(packed) => {
                packed.retain(|events| events.id != id);
                !packed.is_empty()
            }
            Self::LargeRevision(own, ..)
            | Self::Fragment(own, ..)
            | Self::Progress(Some(own))
            | Self::Canceled(own)
            | Self::Compacted(own, _)
            | Self::Failed(own, _) => *own != id,
            Self::Created(_) | Self::Refused(_) | Self::Progress(None) => true,
        }
    }
}
