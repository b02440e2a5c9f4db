//! Drives one watch: finds its next changes, and accounts for their time and memory.

use std::sync::Arc;

use lograft_actor::change_feed::{ChangeFeed, Subscription, WakeGroup};
use lograft_kv::{Change, ChangeBatch, HistoryRead, KeyRange, Watcher};
use lograft_node::config::limits::KIB;
use lograft_os::sync::lock;
use lograft_types::Reason;

use super::{compacted, lagging, size_bytes};
use crate::access::authorizer::{Freshness, Permission};
use crate::offload::{KEY_BYTES, Slot, is_large, offload};
use crate::{Error, RequestContext, ResponsePermit, Service};

/// The fixed cost of polling for changes and sending a batch, as an equivalent number of response bytes.
pub(super) const POLL_COST_BYTES: usize = KIB;

/// A watch that is subscribed to the change feed.
pub(super) struct Watch {
    pub(super) service: Service,
    pub(super) context: RequestContext,
    pub(super) subscription: Subscription,
    /// See [`WatchOptions::coalesce`](crate::WatchOptions::coalesce).
    pub(super) coalesce: bool,
}

/// The result of one read.
pub(super) enum Step {
    /// The next changes.
    Batch(ChangeBatch),
    /// The read has found nothing yet, and must continue.
    Unfinished,
    /// The watch is up to date. The feed wakes it at the next change.
    Asleep,
}

impl Service {
    /// Subscribes a watch to the change feed, alone or as a member of `group`.
    pub(super) fn subscribe(
        &self,
        context: &RequestContext,
        watcher: Watcher,
        coalesce: bool,
        group: Option<&Arc<WakeGroup>>,
    ) -> Result<Watch, Error> {
        let subscription = self.follow(context, watcher, group)?;
        self.check_watch_quota(context)?;
        Ok(Watch { service: self.clone(), context: context.next_step(), subscription, coalesce })
    }

    /// Authorizes a watch. A denial is first confirmed with a majority, because a lagging node may not have applied the
    /// token yet, and clients do not retry a denied watch.
    pub(super) async fn authorize_watch(
        &self,
        context: &RequestContext,
        ranges: &[KeyRange],
    ) -> Result<(), Error> {
        let result = self
            .0
            .authorizer
            .authorize(context, Permission::ReadEach(ranges), Freshness::ConfirmDenial)
            .await;
        result.map_err(|error| if error.reason == Reason::NoLeader { lagging() } else { error })
    }

    /// Whether this node's auth state, which may be stale, permits a watch.
    pub(super) fn may_watch(&self, context: &RequestContext, range: &KeyRange) -> bool {
        Permission::Read(range).check(context, self.0.node.auth().as_ref()).is_ok()
    }

    /// Checks the watch quotas of the user's roles. The count includes the watch that has just subscribed.
    fn check_watch_quota(&self, context: &RequestContext) -> Result<(), Error> {
        let auth = self.0.node.auth();
        let user = self.0.authorizer.authorize_in(context, auth.as_ref(), Permission::Authenticated)?;
        let Some((access, user)) = auth.as_ref().zip(user) else { return Ok(()) };
        if let Some(external) = user.external() {
            lock(&self.0.external_watchers)
                .add(external, |tenant| self.handle().feed().tenant_watches(tenant));
        }
        for (name, role) in access.quotas_of(&user) {
            let quota = role.quota.watches;
            if quota > 0 && self.role_watches(access, name) > quota {
                return Err(Error::over_quota(Reason::TooManyWatches, name, "watches", quota)
                    .with_limit("a role's quota"));
            }
        }
        Ok(())
    }
}

impl Watch {
    pub(super) fn feed(&self) -> &ChangeFeed {
        self.service.handle().feed()
    }

    /// Reads about `batch_bytes` of changes. Also returns the work done, as a number of bytes, which is charged to the
    /// queue that all watches of this user share. The caller waits for its turn in that queue first, so that one user's
    /// watches cannot monopolize the thread.
    pub(super) async fn read(&mut self, batch_bytes: usize) -> Result<(Step, usize), Error> {
        let step = match self.subscription.read(batch_bytes)? {
            HistoryRead::ChangeBatch(batch) => Step::Batch(batch),
            HistoryRead::Behind => self.read_behind(batch_bytes).await?.map_or(Step::Unfinished, Step::Batch),
            HistoryRead::Unfinished => Step::Unfinished,
            HistoryRead::Nothing | HistoryRead::Early(_) => Step::Asleep,
        };

        let work_bytes = match &step {
            Step::Batch(batch) => {
                POLL_COST_BYTES + KEY_BYTES * batch.changes.len() + size_bytes(&batch.changes)
            }
            Step::Unfinished => POLL_COST_BYTES + batch_bytes,
            Step::Asleep => POLL_COST_BYTES,
        };
        self.subscription.queue.spend(work_bytes);
        Ok((step, work_bytes))
    }

    /// Reserves memory to send `changes`, without waiting. `spare` is what the caller has waited for before the read.
    ///
    /// After `None`, the caller drops the changes and reads them again later, so that thousands of waiting watches do
    /// not keep them in memory.
    pub(super) fn reserve(&self, changes: &[Change], spare: ResponsePermit) -> Option<ResponsePermit> {
        let reservation = &self.context.reservation;
        let bytes = size_bytes(changes);
        // New changes may have arrived during the wait for the spare permit. Sending them keeps the wait from repeating.
        if spare.is_empty() {
            reservation.try_reserve_response(bytes)
        } else {
            reservation.grow(spare, bytes)
        }
    }

    /// Reads the next batch from a view of the store, for a watch that the feed cannot serve. If the history lacks what
    /// the watch needs, scans the store for keys that changed since the watch's position, and returns the next batch of
    /// that coalesced diff.
    pub(super) async fn read_behind(&mut self, batch_bytes: usize) -> Result<Option<ChangeBatch>, Error> {
        let before = self.subscription.watcher.position();
        let view = async || self.service.await_view(&self.context, self.subscription.watcher.ranges()).await;
        let mut store = view().await?;
        let mut slot = None;
        if is_large(store.past_cost_bytes(self.subscription.watcher.range())) {
            // The view keeps old values in memory, so drop it while waiting for a worker thread.
            drop(store);
            slot = Some(Slot::acquire(self.subscription.tenant()).await);
            store = view().await?;
        }
        let mut watcher = self.subscription.watcher.clone();
        let read = move || (store.next_changes(&mut watcher, batch_bytes), watcher, store);
        let (batch, watcher, store) = match slot {
            Some(slot) => slot.run(read).await,
            None => read(),
        };
        self.subscription.watcher = watcher;
        // If the client did not opt in to coalesced diffs, fail with "compacted" instead of sending one. The exception
        // is a client that is still receiving a listing of the range, such as the initial contents: that listing is
        // always completed.
        if batch.as_ref().is_some_and(|batch| batch.is_diff) && before.is_exact() && !self.coalesce {
            let ranges = self.subscription.watcher.ranges().to_vec();
            let oldest = offload(&self.context, usize::MAX, move || {
                ranges
                    .iter()
                    .map(|range| store.oldest_revision(range))
                    .fold(store.history_status().restored, Ord::max)
            })
            .await;
            return Err(compacted(before.complete, oldest));
        }
        Ok(batch)
    }
}
