//! Watches: the changes in a range of keys.
//!
//! A batch is built only when the client is ready to receive it. So the node keeps no queue for a slow client, only its
//! position in the change history ([`lograft_kv::Watcher`]), and the next batch continues from there.

mod confirmations;
pub(crate) mod large_revision;
pub(crate) mod set;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use lograft_actor::change_feed::{ChangeFeed, FeedError, Subscription, WakeGroup};
use lograft_kv::{Change, ChangeBatch, EventFilter, HistoryRead, KeyRange, Position, Watcher};
use lograft_node::Header;
use lograft_node::config::limits::KIB;
use lograft_types::{Reason, Revision};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::access::authorizer::{Freshness, Permission};
use crate::offload::{KEY_BYTES, Slot, is_large, offload, past_cost_bytes};
use crate::stream::StreamPermission;
use crate::{Error, RequestContext, ResponsePermit, Service, validate};

/// The fixed cost of polling for changes and sending a batch, as an equivalent number of response bytes.
const POLL_COST_BYTES: usize = KIB;

/// How long a watch that has caught up accumulates changes before its next batch. Without this delay, a thousand
/// watches of a busy key would cost more CPU time than the writes.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);

/// Where a watch starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchStart {
    /// Start with the next change.
    Now,
    /// Start with the current contents of the range. This is a linearizable read.
    Initial,
    /// Start with the changes of this revision, which may lie in the future.
    Revision(Revision),
    /// Resume from the position of an earlier batch, which may have come from any node.
    Resume(Position),
}

/// What a watch reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchOptions {
    /// Which changes to report, and whether with their previous values.
    pub filter: EventFilter,
    /// Whether to send an empty batch whenever nothing has changed for [`crate::Timing::watch_progress`].
    pub progress: bool,
    /// What to do if the changes that the watch needs were compacted. If true, send a coalesced diff, which has only
    /// the latest change of each key. If false, fail with [`Reason::Compacted`].
    pub coalesce: bool,
}

/// One response of a watch.
#[derive(Clone, Debug)]
pub struct WatchBatch {
    /// The response header, with the node's newest revision, which may be later than the changes.
    pub header: Header,
    /// The changes, and the watch's resume position after them.
    pub changes: ChangeBatch,
    /// Whether the client may use this batch's position to resume the watch.
    ///
    /// This is false until the cluster reaches the watch's start revision. A node would mistake a position beyond the
    /// cluster's revision for one from a diverged history, such as from before a restore.
    pub is_resumable: bool,
    /// An upper bound on the encoded size of the changes, in bytes.
    pub size_bytes: usize,
}

fn size_bytes(changes: &[Change]) -> usize {
    changes.iter().map(Change::encoded_bytes).sum()
}

/// Copies the bounds of a range. A slice would keep the whole request in memory.
fn copy_range(range: &KeyRange) -> KeyRange {
    let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
    KeyRange { start: copy(&range.start), end: range.end.as_ref().map(copy) }
}

impl Service {
    /// Starts a watch. The first batch is sent immediately, even if it is empty. The stream ends with its first error.
    ///
    /// # Errors
    /// Fails if the range is invalid, permission is denied, there are too many watches, the start revision was
    /// compacted ([`Reason::Compacted`]), the node is lagging, or no leader responds in time.
    pub async fn watch(
        &self,
        context: &RequestContext,
        range: KeyRange,
        start: WatchStart,
        options: WatchOptions,
    ) -> Result<BoxStream<'static, Result<WatchBatch, Error>>, Error> {
        let mut watch = self.open_watch(context, range, start, options, None).await?;
        let range = watch.subscription.watcher.range().clone();
        let position = watch.subscription.watcher.position();
        let history = watch.feed().history();
        if !options.coalesce && position.is_exact() && position.complete < history.floor.max(history.restored)
        {
            // Fail the call rather than the stream, unless the evicted changes did not touch the range.
            watch.read_behind(self.settings().tuning.watch_response_bytes).await?;
            watch.subscription.watcher.seek(position);
        }
        let batches = stream::unfold(Some(watch), |watch| async {
            let mut watch = watch?;
            let next = watch.next().await;
            let rest = next.is_ok().then_some(watch);
            Some((next, rest))
        });
        Ok(self.while_current(context, StreamPermission::Read(range), batches.boxed()))
    }

    /// Authorizes a watch and subscribes it to the change feed, alone or as a member of `group`.
    async fn open_watch(
        &self,
        context: &RequestContext,
        range: KeyRange,
        start: WatchStart,
        options: WatchOptions,
        group: Option<&Arc<WakeGroup>>,
    ) -> Result<Watch, Error> {
        validate::range(&range, self.limits())?;
        self.check_current()?;
        let range = copy_range(&range);
        self.authorize_watch(context, &range).await?;
        match start {
            // Catch up with the leader first, so that the watch does not report writes that were acknowledged before it
            // started. Ignore the error: without a majority, the watch starts at the local revision.
            WatchStart::Now => drop(self.0.node.confirm().await),
            // The initial contents must be up to date, so fail without a majority. `confirm` has a short timeout, which
            // leaves the client time to try another node.
            WatchStart::Initial => self.0.node.confirm().await.map_err(|_| lagging())?,
            WatchStart::Revision(_) | WatchStart::Resume(_) => {}
        }
        // Authorize again, because the node may have learned while catching up that auth is enabled.
        self.authorize_watch(context, &range).await?;
        let feed = self.handle().feed();
        let present = feed.present().revision;
        let position = match start {
            WatchStart::Now => Position::at(present),
            WatchStart::Initial => Position::default(),
            WatchStart::Revision(from) => {
                Position::at(Revision::new(from.get().saturating_sub(1)).max(Revision::EMPTY_STORE))
            }
            WatchStart::Resume(position) => position,
        };
        let tenant = context.principal.tenant(feed.auth_state().as_ref(), context.reservation.remote());
        let subscription = feed.subscribe(Watcher::new(range, options.filter, position), tenant, group)?;
        self.check_watch_quota(context)?;
        let is_ahead = position.newest > present;
        let is_resumed = matches!(start, WatchStart::Resume(_));
        let watch = Watch {
            service: self.clone(),
            context: context.next_step(),
            subscription,
            options,
            sent_at: None,
            is_caught_up: false,
            is_ahead: is_ahead && is_resumed,
            starts_later: is_ahead && !is_resumed,
        };
        Ok(watch)
    }

    /// Authorizes a watch. A denial is first confirmed with a majority, because a lagging node may not have applied the
    /// token yet, and clients do not retry a denied watch.
    async fn authorize_watch(&self, context: &RequestContext, range: &KeyRange) -> Result<(), Error> {
        let result =
            self.0.authorizer.authorize(context, Permission::Read(range), Freshness::ConfirmDenial).await;
        result.map_err(|error| if error.reason == Reason::NoLeader { lagging() } else { error })
    }

    /// Whether this node's auth state, which may be stale, permits a watch.
    fn may_watch(&self, context: &RequestContext, range: &KeyRange) -> bool {
        Permission::Read(range).check(context, self.0.node.auth().as_ref()).is_ok()
    }

    /// Like [`Self::may_watch`], but a denial is final, and is audited.
    fn authorize_locally(&self, context: &RequestContext, range: &KeyRange) -> Result<(), Error> {
        self.0
            .authorizer
            .authorize_in(context, self.0.node.auth().as_ref(), Permission::Read(range))
            .map(drop)
    }

    /// Checks the watch quotas of the user's roles. The count includes the watch that has just subscribed.
    fn check_watch_quota(&self, context: &RequestContext) -> Result<(), Error> {
        let auth = self.0.node.auth();
        let user = self.0.authorizer.authorize_in(context, auth.as_ref(), Permission::Authenticated)?;
        let Some((access, user)) = auth.as_ref().zip(user) else { return Ok(()) };
        for (name, role) in access.quotas_of(user) {
            let quota = role.quota.watches;
            if quota > 0 && self.role_watches(access, name) > quota {
                return Err(Error::over_quota(Reason::TooManyWatches, name, "watches", quota)
                    .with_limit("a role's quota"));
            }
        }
        Ok(())
    }
}

struct Watch {
    service: Service,
    context: RequestContext,
    subscription: Subscription,
    options: WatchOptions,
    /// When the last batch was built; `None` before the first.
    sent_at: Option<Instant>,
    /// Whether the last batch reached the node's newest revision.
    is_caught_up: bool,
    /// Whether the client resumed from a position that this node has not reached yet.
    is_ahead: bool,
    /// Whether the start revision was in the future when the watch was created.
    starts_later: bool,
}

impl Watch {
    fn feed(&self) -> &ChangeFeed {
        self.service.handle().feed()
    }

    async fn next(&mut self) -> Result<WatchBatch, Error> {
        if let Some(sent_at) = self.sent_at
            && std::mem::take(&mut self.is_caught_up)
        {
            sleep_until(sent_at + BATCH_INTERVAL).await;
        }
        let (changes, permit) = self.next_changes().await?;
        self.reauthorize().await?;
        self.service.0.traffic.events(&self.context, &changes.changes);
        self.sent_at = Some(Instant::now());
        self.context.reservation.attach(permit);
        let header = self.feed().present();
        let is_resumable = !self.starts_later || changes.position.newest <= header.revision;
        Ok(WatchBatch { header, is_resumable, size_bytes: size_bytes(&changes.changes), changes })
    }

    /// Authorizes the changes that were just read, against an auth state that is at least as new.
    async fn reauthorize(&self) -> Result<(), Error> {
        let range = self.subscription.watcher.range();
        if Permission::Read(range).check(&self.context, self.service.0.node.auth().as_ref()).is_err() {
            self.service.authorize_watch(&self.context, range).await?;
            // The local auth state denied the read, but the up-to-date auth state allows it, so this node was lagging.
            // End the stream with a retryable error, so that the client resumes the watch.
            return Err(lagging());
        }
        Ok(())
    }

    async fn next_changes(&mut self) -> Result<(ChangeBatch, ResponsePermit), Error> {
        let mut is_progress_due = false;
        let mut is_confirmed = false;
        let mut permit = ResponsePermit::default();
        loop {
            if self.is_ahead {
                self.check_history().await?;
            }
            let before = self.subscription.watcher.position();
            let batch = match self.read_feed().await? {
                HistoryRead::ChangeBatch(batch) => {
                    self.is_caught_up = batch.position.complete >= self.feed().present().revision;
                    batch
                }
                HistoryRead::Behind => {
                    match self.read_behind(self.service.settings().tuning.watch_response_bytes).await? {
                        Some(batch) => batch,
                        None => continue,
                    }
                }
                HistoryRead::Unfinished => {
                    yield_now().await;
                    continue;
                }
                HistoryRead::Nothing | HistoryRead::Early(_) => {
                    permit = ResponsePermit::default();
                    if self.sent_at.is_none() || is_confirmed {
                        let position = self.subscription.watcher.position();
                        return Ok((ChangeBatch { position, ..ChangeBatch::default() }, permit));
                    }
                    if is_progress_due {
                        // Confirm that this node is up to date before sending a progress notification. Changes may
                        // arrive in the meantime, so the loop checks for changes once more before it sends the
                        // notification.
                        self.confirm_progress().await?;
                        is_confirmed = true;
                    } else {
                        is_progress_due = self.wait_for_change().await;
                    }
                    continue;
                }
            };
            let bytes = size_bytes(&batch.changes);
            let reservation = &self.context.reservation;
            if reservation.covers(&permit, bytes) {
                return Ok((batch, permit));
            }
            drop(permit);
            if let Some(permit) = reservation.try_reserve_response(bytes) {
                return Ok((batch, permit));
            }
            if batch.is_diff {
                return Ok((batch, self.context.await_response_permit(bytes).await));
            }
            // Drop the batch and read it again later, so that thousands of waiting watches do not keep changes in
            // memory.
            drop(batch);
            self.subscription.watcher.seek(before);
            permit = self.context.await_response_permit(bytes).await;
        }
    }

    /// Reads the next batch from the feed. First waits in the queue that all watches of this user
    /// share, so that one user's watches cannot monopolize the thread.
    async fn read_feed(&mut self) -> Result<HistoryRead, Error> {
        let batch_bytes = self.service.settings().tuning.watch_response_bytes;
        self.subscription.queue.turn().await;
        let read = self.subscription.read(batch_bytes)?;
        let work_bytes = match &read {
            HistoryRead::ChangeBatch(batch) => KEY_BYTES * batch.changes.len() + size_bytes(&batch.changes),
            HistoryRead::Unfinished | HistoryRead::Behind => batch_bytes,
            HistoryRead::Nothing | HistoryRead::Early(_) => 0,
        };
        self.subscription.queue.spend(POLL_COST_BYTES + work_bytes);
        Ok(read)
    }

    /// Reads the next batch from a view of the store, for a watch that the feed cannot serve. If the history lacks what
    /// the watch needs, scans the store for keys that changed since the watch's position, and returns the next batch of
    /// that coalesced diff.
    async fn read_behind(&mut self, batch_bytes: usize) -> Result<Option<ChangeBatch>, Error> {
        let before = self.subscription.watcher.position();
        let view =
            async || self.service.0.node.await_view(&self.context).await.map_err(|_| FeedError::Closed);
        let mut store = view().await?;
        let mut slot = None;
        if is_large(past_cost_bytes(&store, self.subscription.watcher.range())) {
            // The view keeps old values in memory, so drop it while waiting for a worker thread.
            drop(store);
            slot = Some(Slot::acquire(self.subscription.tenant()).await);
            store = view().await?;
        }
        let mut watcher = self.subscription.watcher.clone();
        let read = move || {
            let batch = match watcher.read(&store, batch_bytes) {
                HistoryRead::ChangeBatch(batch) => Some(batch),
                HistoryRead::Behind => watcher.catch_up(&store, batch_bytes),
                HistoryRead::Nothing | HistoryRead::Early(_) | HistoryRead::Unfinished => None,
            };
            (batch, watcher, store)
        };
        let (batch, watcher, store) = match slot {
            Some(slot) => slot.run(read).await,
            None => read(),
        };
        self.subscription.watcher = watcher;
        // If the client did not opt in to coalesced diffs, fail with "compacted" instead of sending one. The exception
        // is a client that is still receiving a listing of the range, such as the initial contents: that listing is
        // always completed.
        if batch.as_ref().is_some_and(|batch| batch.is_diff) && before.is_exact() && !self.options.coalesce {
            let range = self.subscription.watcher.range().clone();
            let oldest = offload(&self.context, usize::MAX, move || {
                store.oldest_revision(&range).max(store.history_status().restored)
            })
            .await;
            return Err(compacted(before.complete, oldest));
        }
        Ok(batch)
    }

    /// Checks whether the client resumed from a position beyond the cluster's newest revision. Such a position comes
    /// from a diverged history, for example from another cluster restored from the same backup. In that case the watch
    /// restarts with the full contents of its range, or fails with "compacted" if the `coalesce` option is off.
    async fn check_history(&mut self) -> Result<(), Error> {
        let position = self.subscription.watcher.position();
        if position.newest > self.feed().present().revision {
            if self.service.0.node.confirm().await.is_err() {
                return Ok(());
            }
            if position.newest > self.feed().present().revision {
                if !self.options.coalesce {
                    return Err(compacted(position.complete, self.feed().present().revision));
                }
                self.subscription.watcher.seek(Position::default());
            }
        }
        self.is_ahead = false;
        Ok(())
    }

    /// Checks that the node has a leader and is up to date. Otherwise it must not send a progress notification.
    async fn confirm_progress(&self) -> Result<(), Error> {
        let has_leader = self.service.handle().status().await.is_ok_and(|status| status.leader.is_some());
        if has_leader && self.service.0.node.confirm().await.is_ok() { Ok(()) } else { Err(lagging()) }
    }

    /// Waits until a watched key may have changed. Returns true if a progress notification became due first.
    async fn wait_for_change(&self) -> bool {
        let interval = self.service.0.timing.watch_progress;
        let woken = self.subscription.woken();
        if self.options.progress {
            return timeout_at(self.sent_at.unwrap_or_else(Instant::now) + interval, woken).await.is_err();
        }
        if self.is_ahead {
            // Wait with a timeout, so that `check_history` is retried even if no key changes: it may have failed to
            // reach a majority. Both a wakeup and a timeout lead to the retry, so the result is ignored.
            let _ = timeout_at(Instant::now() + interval, woken).await;
        } else {
            woken.await;
        }
        false
    }
}

fn lagging() -> Error {
    let message =
        "watch canceled: the node has no leader or is lagging, and may miss changes; resume on another node";
    Error::new(Reason::NodeLagging, message)
}

fn compacted(after: Revision, oldest: Revision) -> Error {
    let advice = "; read the current state and watch from the next revision, or omit no_coalesce to receive a \
                  coalesced diff";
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
