//! A stream with one watch, which its client can resume on any node from the position of a batch.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use lograft_kv::{ChangeBatch, EventFilter, KeyRange, Position, Schema, Watcher};
use lograft_node::Header;
use lograft_types::Revision;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until, timeout_at};
use twox_hash::XxHash3_64;

use super::driver::{Step, Watch};
use super::{compacted, copy_range, lagging, size_bytes};
use crate::stream::StreamPermission;
use crate::{Error, RequestContext, ResponsePermit, Service, validate};

/// A watch that has caught up accumulates changes for this long per busy watch of the node, up to [`MAX_BATCH_INTERVAL`].
/// Without that delay, a thousand watches of a busy key would cost more CPU time than the writes.
const BATCH_INTERVAL_PER_WATCH: Duration = Duration::from_micros(100);
const MAX_BATCH_INTERVAL: Duration = Duration::from_millis(10);

/// A timer would round a shorter delay up.
const MIN_BATCH_INTERVAL: Duration = Duration::from_millis(1);

/// The ranges of one watch.
const MAX_RANGES: usize = 32;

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
    /// Whether to send an empty batch whenever nothing has changed for [`lograft_node::Tuning::watch_progress`].
    pub progress: bool,
    /// What to do if the changes that the watch needs were compacted. If true, send a coalesced diff, which has only
    /// the latest change of each key. If false, fail with [`crate::Reason::Compacted`].
    pub coalesce: bool,
}

/// One response of a watch.
#[derive(Clone, Debug)]
pub struct WatchBatch {
    /// The response header, with the node's newest revision, which may be later than the changes.
    pub header: Header,
    /// Distinguishes clusters that were created with the same flags, and so have the same id; 0 if unknown.
    pub lineage: u64,
    /// If the watch starts over, the clusters from whose data this one was restored or recovered.
    pub ancestors: Vec<lograft_types::Instance>,
    /// A hash of the schemas that apply to the first range, and that the caller may read; 0 if there are none.
    pub schemas_digest: u64,
    /// How many ranges the request has named.
    pub ranges: usize,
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

impl Service {
    /// Starts a watch of one or more ranges. The first batch is sent immediately, even if it is empty. The stream ends with its first error.
    ///
    /// # Errors
    /// Fails if the range is invalid, permission is denied, there are too many watches, the start revision was
    /// compacted ([`crate::Reason::Compacted`]), the node is lagging, or no leader responds in time.
    pub async fn watch(
        &self,
        context: &RequestContext,
        ranges: &[KeyRange],
        start: WatchStart,
        options: WatchOptions,
    ) -> Result<BoxStream<'static, Result<WatchBatch, Error>>, Error> {
        if !(1..=MAX_RANGES).contains(&ranges.len()) {
            return Err(Error::invalid(format!("a watch may have up to {MAX_RANGES} prefixes")));
        }
        ranges.iter().try_for_each(|range| validate::range(range, self.limits()))?;
        self.check_current()?;
        let ranges: Vec<_> = ranges.iter().map(copy_range).collect();
        self.authorize_watch(context, &ranges).await?;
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
        self.authorize_watch(context, &ranges).await?;

        let present = self.handle().feed().present().revision;
        let position = match start {
            WatchStart::Now => Position::at(present),
            WatchStart::Initial => Position::default(),
            WatchStart::Revision(from) => {
                Position::at(Revision::new(from.get().saturating_sub(1)).max(Revision::EMPTY_STORE))
            }
            WatchStart::Resume(position) => position,
        };
        let watcher = Watcher::of_ranges(ranges.clone(), options.filter, position);
        let mut watch = self.subscribe(context, watcher, options.coalesce, None)?;
        let history = watch.feed().history();
        if !options.coalesce && position.is_exact() && position.complete < history.floor.max(history.restored)
        {
            // Fail the call rather than the stream, unless the evicted changes did not touch the range.
            watch.read_behind(self.0.tuning.watch_response_bytes).await?;
            watch.subscription.watcher.seek(position);
        }

        let is_ahead = position.newest > present;
        let is_resumed = matches!(start, WatchStart::Resume(_));
        let single = SingleWatch {
            watch,
            ranges: ranges.len(),
            first_range: ranges[0].clone(),
            schemas: (0, 0),
            sends_progress: options.progress,
            sent_at: None,
            is_caught_up: false,
            is_ahead: is_ahead && is_resumed,
            starts_later: is_ahead && !is_resumed,
        };
        let batches =
            stream::try_unfold(single, |mut single| async { Ok(Some((single.next().await?, single))) });
        Ok(self.while_current(context, StreamPermission::ReadEach(ranges), batches.boxed()))
    }
}

struct SingleWatch {
    watch: Watch,
    ranges: usize,
    first_range: KeyRange,
    /// The hash of all schemas, and the [digest](WatchBatch::schemas_digest) that was computed from them.
    schemas: (u128, u64),
    sends_progress: bool,
    /// When the last batch was built; `None` before the first.
    sent_at: Option<Instant>,
    /// Whether the last batch reached the node's newest revision.
    is_caught_up: bool,
    /// Whether the client resumed from a position that this node has not reached yet.
    is_ahead: bool,
    /// Whether the start revision was in the future when the watch was created.
    starts_later: bool,
}

impl SingleWatch {
    async fn next(&mut self) -> Result<WatchBatch, Error> {
        if let Some(sent_at) = self.sent_at
            && std::mem::take(&mut self.is_caught_up)
        {
            let interval = BATCH_INTERVAL_PER_WATCH * self.watch.feed().busy_watches() as u32;
            if interval >= MIN_BATCH_INTERVAL {
                sleep_until(sent_at + interval.min(MAX_BATCH_INTERVAL)).await;
            }
        }
        let (changes, permit) = self.next_changes().await?;

        let Watch { service, context, .. } = &self.watch;
        service.0.traffic.events(context, &changes.changes);
        context.reservation.attach(permit);
        self.sent_at = Some(Instant::now());
        let header = self.watch.feed().present();
        let is_resumable = !self.starts_later || changes.position.newest <= header.revision;
        let lineage = self.watch.feed().lineage();
        let ancestors = if changes.starts_over { self.watch.service.0.ancestors.clone() } else { Vec::new() };
        Ok(WatchBatch {
            header,
            lineage,
            ancestors,
            schemas_digest: self.schemas_digest(),
            ranges: self.ranges,
            is_resumable,
            size_bytes: size_bytes(&changes.changes),
            changes,
        })
    }

    fn schemas_digest(&mut self) -> u64 {
        let Watch { service, context, .. } = &self.watch;
        let all = self.watch.feed().schemas();
        if all.hash() != self.schemas.0 {
            let may_read = |schema: &&Arc<Schema>| {
                service.may_watch(context, &KeyRange::prefix(&schema.prefix.clone().into()))
            };
            let digest = all.within(&self.first_range).filter(may_read).fold(0, |digest, schema| {
                let texts = [&schema.prefix, &schema.overrides, &schema.json];
                texts
                    .iter()
                    .fold(digest, |digest, text| XxHash3_64::oneshot_with_seed(digest, text.as_bytes()))
            });
            self.schemas = (all.hash(), digest);
        }
        self.schemas.1
    }

    async fn next_changes(&mut self) -> Result<(ChangeBatch, ResponsePermit), Error> {
        let batch_bytes = self.watch.service.0.tuning.watch_response_bytes;
        // The first batch is sent even if it is empty.
        let mut may_be_empty = self.sent_at.is_none();
        let mut is_progress_due = false;
        let mut spare = ResponsePermit::default();
        loop {
            if self.is_ahead {
                self.check_history().await?;
            }
            let before = self.watch.subscription.watcher.position();
            self.watch.subscription.queue.turn().await;
            let (step, _) = self.watch.read(batch_bytes).await?;

            match step {
                Step::Batch(batch) => {
                    self.is_caught_up = batch.position.complete >= self.watch.feed().present().revision;
                    if let Some(permit) = self.watch.reserve(&batch.changes, spare) {
                        return Ok((batch, permit));
                    }
                    let bytes = size_bytes(&batch.changes);
                    // A diff would take another scan to read again.
                    if batch.is_diff {
                        return Ok((batch, self.watch.context.await_response_permit(bytes).await));
                    }
                    drop(batch);
                    self.watch.subscription.watcher.seek(before);
                    spare = self.watch.context.await_response_permit(bytes).await;
                }
                Step::Unfinished => yield_now().await,
                Step::Asleep if may_be_empty => {
                    let position = self.watch.subscription.watcher.position();
                    return Ok((
                        ChangeBatch { position, ..ChangeBatch::default() },
                        ResponsePermit::default(),
                    ));
                }
                // Changes may arrive during the confirmation, so the watch is read once more before it reports progress.
                Step::Asleep if is_progress_due => {
                    self.confirm_progress().await?;
                    may_be_empty = true;
                }
                Step::Asleep => {
                    spare = ResponsePermit::default();
                    is_progress_due = self.wait_for_change().await;
                }
            }
        }
    }

    /// Checks whether the client resumed from a position beyond the cluster's newest revision. Such a position comes
    /// from a diverged history, for example from another cluster restored from the same backup. In that case the watch
    /// restarts with the full contents of its range, or fails with "compacted" if the `coalesce` option is off.
    async fn check_history(&mut self) -> Result<(), Error> {
        let position = self.watch.subscription.watcher.position();
        if position.newest > self.watch.feed().present().revision {
            if self.watch.service.0.node.confirm().await.is_err() {
                return Ok(());
            }
            if position.newest > self.watch.feed().present().revision {
                if !self.watch.coalesce {
                    return Err(compacted(position.complete, self.watch.feed().present().revision));
                }
                self.watch.subscription.watcher.seek(Position::default());
            }
        }
        self.is_ahead = false;
        Ok(())
    }

    /// Checks that the node has a leader and is up to date. Otherwise it must not send a progress notification.
    async fn confirm_progress(&self) -> Result<(), Error> {
        let has_leader =
            self.watch.service.handle().status().await.is_ok_and(|status| status.leader.is_some());
        if has_leader && self.watch.service.0.node.confirm().await.is_ok() { Ok(()) } else { Err(lagging()) }
    }

    /// Waits until a watched key may have changed. Returns true if a progress notification became due first.
    async fn wait_for_change(&self) -> bool {
        let interval = self.watch.service.0.tuning.watch_progress;
        let woken = self.watch.subscription.woken();
        if self.sends_progress {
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
