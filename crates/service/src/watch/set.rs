//! Many watches on one stream, with exact events and progress for the whole stream.
//!
//! One task serves all watches of a stream. It reads those that the change feed has woken, and queues their responses
//! in order. Progress is queued only at a moment when no watch has anything left to read, so it never overtakes an
//! event, and no later event is at or below it.
//!
//! The task does not wait for a quorum. A watch starts at the revision that the node had when it received the request.
//! Only a denial must be [confirmed](super::confirmations), and the other watches continue meanwhile.

mod inbox;
mod messages;
mod outbox;
mod progress;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use lograft_actor::change_feed::{ChangeFeed, FeedError, WakeGroup};
use lograft_admission::refusals::Refused;
use lograft_admission::tenants::PoolPermit;
use lograft_kv::{Change, HistoryStatus, KeyRange, Position, Watcher};
use lograft_node::Header;
use lograft_node::config::limits::KIB;
use lograft_types::{Reason, Revision};
use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tokio::time::sleep_until;

pub use messages::{WatchCommand, WatchEvents, WatchRefusal, WatchUpdate};

use inbox::{Inbox, Request};
use outbox::Outbox;
use progress::{Facts, Progress};

use super::confirmations::{Confirmations, Ticket};
use super::copy_range;
use super::driver::{POLL_COST_BYTES, Step, Watch};
use super::large_revision::{FRAGMENT_BYTES, LargeRevision, MeasureEvent};
use crate::access::authorizer::Permission;
use crate::stream::StreamPermission;
use crate::{Detail, Error, RequestContext, ResponsePermit, Service, validate};

/// The memory reserved for each watch of a stream, in addition to its range. Covers a response too small for a permit.
const WATCH_BYTES: usize = 5 * KIB;

/// A new watch must leave this much memory for the requests that are queued behind it, because a stream ends if it
/// cannot queue one. 2 MiB holds 10,000 requests with short keys.
const BACKLOG_BYTES: usize = 2048 * KIB;

/// A stream reads about this many bytes of events before it lets its client, and other tasks, catch up.
const ROUND_BYTES: usize = 256 * KIB;

type Update<T> = (Header, WatchUpdate<T>);

struct WatchSet<T> {
    service: Service,
    context: RequestContext,
    inbox: Inbox<T>,
    confirmations: Confirmations,
    auth_changes: watch::Receiver<()>,
    group: Arc<WakeGroup>,
    /// By the id of their subscription.
    members: BTreeMap<u64, Member<T>>,
    subscriptions: BTreeMap<i64, u64>,
    next_id: i64,
    /// The members that are not asleep in the change feed.
    awake: VecDeque<u64>,
    /// The members that are neither asleep nor awake, because their denial is being confirmed.
    suspended: Vec<u64>,
    outbox: Outbox<T>,
    measure: MeasureEvent,
    /// The revision to send after the outbox and before anything else, with the subscription of its watch.
    large: Option<(u64, LargeRevision)>,
    /// The memory that the first member in `awake` has waited for.
    spare: ResponsePermit,
    progress: Progress,
}

struct Member<T> {
    id: i64,
    tag: T,
    watch: Watch,
    /// The revision after which the watch starts.
    after: Revision,
    /// The node's revision when the watch was created. As in etcd, only revisions up to it may share a response.
    created_at: Revision,
    /// The start revision, if the client gave one. As in etcd, there is no progress until it exists.
    start: Option<Revision>,
    sends_progress: bool,
    had_events: bool,
    /// While the node's auth state denies the watch: the confirmation that makes this final.
    denial: Option<Ticket>,
    _memory: PoolPermit,
}

impl Service {
    /// Serves a stream of watches. A watch never receives a diff: it gets exact events, or ends as compacted.
    ///
    /// The stream ends with its first error, after which the client can resume its watches on any node.
    ///
    /// The caller must have checked [`Self::require_authentication`].
    pub fn watch_set<T: Clone + Send + 'static>(
        &self,
        context: &RequestContext,
        commands: BoxStream<'static, Result<WatchCommand<T>, Error>>,
        measure: MeasureEvent,
    ) -> BoxStream<'static, Result<Update<T>, Error>> {
        // A creation beyond a rate limit waits, while the other watches continue. The client would give up a refused
        // watch, and would create all its watches again if the stream failed.
        let service = self.clone();
        let caller = Arc::new(context.next_step());
        let commands = commands.then(move |command| {
            let service = service.clone();
            let caller = Arc::clone(&caller);
            async move {
                if matches!(command, Ok(WatchCommand::Create { .. })) {
                    service.await_rate(&caller).await;
                }
                command
            }
        });
        let set = WatchSet {
            service: self.clone(),
            context: context.next_step(),
            inbox: Inbox::new(commands.boxed()),
            confirmations: Confirmations::new(self.clone()),
            auth_changes: self.handle().feed().auth_changes(),
            group: Arc::default(),
            members: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            next_id: 0,
            awake: VecDeque::new(),
            suspended: Vec::new(),
            outbox: Outbox::new(),
            measure,
            large: None,
            spare: ResponsePermit::default(),
            progress: Progress::new(Duration::from_millis(self.settings().progress_notify_ms)),
        };
        let updates =
            stream::try_unfold(Box::new(set), |mut set| async { Ok(Some((set.next().await?, set))) });
        self.while_current(context, StreamPermission::Authenticated, updates.boxed())
    }

    /// Like [`Self::may_watch`], but a denial is final, and is audited.
    fn authorize_locally(&self, context: &RequestContext, range: &KeyRange) -> Result<(), Error> {
        self.0
            .authorizer
            .authorize_in(context, self.0.node.auth().as_ref(), Permission::Read(range))
            .map(drop)
    }
}

impl<T: Clone + Send> WatchSet<T> {
    fn feed(&self) -> &ChangeFeed {
        self.service.handle().feed()
    }

    async fn next(&mut self) -> Result<Update<T>, Error> {
        loop {
            if let Some((update, permit)) = self.pop_authorized().await? {
                self.context.reservation.attach(permit);
                return Ok(update);
            }
            let closed = self.feed().closed();
            // A step may be interrupted at any wait, because the stream ends with the error.
            tokio::select! {
                biased;
                () = closed => return Err(FeedError::Closed.into()),
                result = self.step() => result?,
            }
        }
    }

    /// Waits for a command, a change, a confirmation or the time of periodic progress, and queues the responses.
    async fn step(&mut self) -> Result<(), Error> {
        if let Some((subscription, large)) = self.large.take() {
            return self.queue_fragment(subscription, large).await;
        }
        let can_receive = self.inbox.can_receive();
        let can_execute = self.prepare_request();
        let is_urgent = !self.awake.is_empty() || (self.progress.is_wanted && self.suspended.is_empty());
        let group = &self.group;
        let woken = async {
            if !is_urgent {
                group.woken().await;
            }
        };
        tokio::select! {
            biased;
            Some(command) = self.inbox.next_command(), if can_receive => self.receive(command),
            result = self.confirmations.completed() => {
                result?;
                self.awake.extend(std::mem::take(&mut self.suspended));
            }
            () = ready(()), if can_execute => {
                self.execute_next().await?;
                // A flood of requests must starve neither this stream's events nor other tasks.
                self.round().await?;
                consume_budget().await;
            }
            () = sleep_until(self.progress.next_periodic), if !self.members.is_empty() => self.queue_periodic_progress(),
            () = woken => self.round().await?,
        }
        Ok(())
    }

    fn receive(&mut self, mut command: Result<WatchCommand<T>, Error>) {
        let mut bytes = size_of::<Request<T>>();
        if let Ok(WatchCommand::Create { range, .. }) = &mut command {
            *range = copy_range(range);
            bytes += range.size_bytes();
        }
        self.inbox.push(Request {
            command,
            revision: self.feed().present().revision,
            ticket: self.confirmations.ticket(),
            memory: self.context.reservation.reserve_queued(bytes).ok(),
        });
    }

    /// Returns whether the next request can be executed. Starts the confirmation that it needs, if any.
    fn prepare_request(&mut self) -> bool {
        let Some(request) = self.inbox.front() else { return false };
        let Ok(WatchCommand::Create { range, .. }) = &request.command else { return true };
        self.service.may_watch(&self.context, range) || self.confirmations.redeem(request.ticket)
    }

    async fn execute_next(&mut self) -> Result<(), Error> {
        let Some(Request { command, revision, .. }) = self.inbox.pop() else { return Ok(()) };

        match command? {
            WatchCommand::Create { start: Some(start), .. } if start.get() == 0 => {
                self.queue(WatchUpdate::Refused(WatchRefusal::InvalidStart));
            }
            WatchCommand::Create { range, .. } if range.is_empty() => {
                self.queue(WatchUpdate::Refused(WatchRefusal::EmptyRange))
            }
            WatchCommand::Create { id: Some(id), .. } if self.subscriptions.contains_key(&id) => {
                self.queue(WatchUpdate::Refused(WatchRefusal::DuplicateId));
            }
            WatchCommand::Create { id, range, start, filter, progress, tag } => {
                let watcher = Watcher::new(range, filter, self.start_position(start, revision));
                match self.create(id, watcher, start, progress, tag) {
                    // A limit concerns only the new watch.
                    Err(error) if error.reason == Reason::Overloaded => self.refuse(error),
                    // The client would give up a refused watch, but it retries a broken stream.
                    Err(error) if is_transient(&error) => return Err(error),
                    Err(error) => self.refuse(error),
                    Ok(()) => {}
                }
            }
            WatchCommand::Cancel(id) => {
                if let Some(&subscription) = self.subscriptions.get(&id) {
                    // Events that happened before the request are still delivered, as far as one round reads them.
                    self.round().await?;
                    self.end(subscription, WatchUpdate::Canceled(id));
                }
            }
            WatchCommand::Progress => self.progress.is_wanted = true,
        }
        Ok(())
    }

    /// The position of a watch that starts at `start`, or else after the revision at which its request was `received`.
    fn start_position(&self, start: Option<Revision>, received: Revision) -> Position {
        match start {
            None => Position::at(received),
            // The revision of a restore has no events, so a watch from it needs nothing that was lost.
            Some(start) if start == self.feed().history().restored => Position::at(start),
            Some(start) => Position::at(Revision::new(start.get() - 1).max(Revision::EMPTY_STORE)),
        }
    }

    fn create(
        &mut self,
        id: Option<i64>,
        mut watcher: Watcher,
        start: Option<Revision>,
        sends_progress: bool,
        tag: T,
    ) -> Result<(), Error> {
        let range = watcher.range();
        let memory =
            self.context.reservation.reserve_watch(WATCH_BYTES + range.size_bytes(), BACKLOG_BYTES)?;
        let context = self.context.next_request();
        validate::range(range, self.service.limits())?;
        self.service.authorize_locally(&context, range)?;
        self.service.check_current()?;
        watcher.set_fragment_bytes(FRAGMENT_BYTES);
        let watch = self.service.subscribe(&context, watcher, false, Some(&self.group))?;

        let id = id.unwrap_or_else(|| {
            let id = (self.next_id..).find(|id| !self.subscriptions.contains_key(id)).unwrap_or_default();
            self.next_id = id + 1;
            id
        });
        let subscription = watch.subscription.id();
        let after = watch.subscription.watcher.position().complete;
        // A client resumes a watch without a start revision after the revision in this header.
        let present = self.feed().present();
        let header = Header { revision: if start.is_none() { after } else { present.revision }, ..present };
        self.outbox.push(header, WatchUpdate::Created(id));
        self.subscriptions.insert(id, subscription);
        self.members.insert(
            subscription,
            Member {
                id,
                tag,
                watch,
                after,
                created_at: header.revision,
                start,
                sends_progress,
                had_events: false,
                denial: None,
                _memory: memory,
            },
        );
        let HistoryStatus { compacted, restored, .. } = self.feed().history();
        if start.is_some_and(|start| start < compacted) {
            self.end(subscription, WatchUpdate::Compacted(id, compacted.max(restored)));
            return Ok(());
        }
        self.awake.push_back(subscription);
        Ok(())
    }

    fn refuse(&mut self, error: Error) {
        error.record_refusal(self.service.handle().metrics(), Refused::Watch);
        self.queue(WatchUpdate::Refused(WatchRefusal::Error(error)));
    }

    fn queue(&mut self, update: WatchUpdate<T>) {
        self.outbox.push(self.feed().present(), update);
    }

    /// Removes a watch and queues its last response, unless it has ended already.
    fn end(&mut self, subscription: u64, update: WatchUpdate<T>) {
        if let Some(member) = self.members.remove(&subscription) {
            self.subscriptions.remove(&member.id);
            self.outbox.record_end(member.id, member.watch.subscription.watcher.range().clone());
            self.queue(update);
        }
    }

    /// Returns a header up to whose revision every member that is not in `awake` has read all its events.
    fn collect_woken(&mut self) -> Header {
        // In this order: the feed wakes the watches before anyone can see the new revision.
        let present = self.feed().present();
        self.awake.extend(self.group.take());
        present
    }

    /// Reads the watches that are awake until they are all up to date, or enough responses are queued.
    async fn round(&mut self) -> Result<(), Error> {
        self.collect_woken();
        if let Some(member) = self.awake.iter().find_map(|subscription| self.members.get(subscription)) {
            member.watch.subscription.queue.turn().await;
            self.collect_woken();
        }
        // Progress needs a round that reaches every watch, even if all of them keep getting events.
        let max_bytes =
            ROUND_BYTES + if self.progress.is_wanted { WATCH_BYTES * self.awake.len() } else { 0 };
        let mut work_bytes = 0;
        while work_bytes < max_bytes
            && self.large.is_none()
            && let Some(subscription) = self.awake.pop_front()
        {
            work_bytes = work_bytes.saturating_add(self.read(subscription).await?);
        }
        let present = self.collect_woken();
        if !self.awake.is_empty() {
            return Ok(());
        }
        self.spare = ResponsePermit::default();
        if !self.progress.is_wanted {
            return Ok(());
        }
        self.suspend_denied_watches();
        if self.suspended.is_empty() {
            self.progress.is_wanted = false;
            if progress::is_due_for_stream(self.members.values().map(|member| member.start), present.revision)
            {
                self.outbox.push(present, WatchUpdate::Progress(None));
            }
        }
        Ok(())
    }

    /// Suspends the watches that have lost their permission. Their progress would otherwise hold up the whole stream
    /// until the denial is confirmed.
    fn suspend_denied_watches(&mut self) {
        if !self.auth_changes.borrow_and_update().has_changed() {
            return;
        }
        let permitted = self.members.iter().filter(|(_, member)| member.denial.is_none());
        let subscriptions: Vec<u64> = permitted.map(|(&subscription, _)| subscription).collect();
        for subscription in subscriptions {
            self.check_permission(subscription);
        }
    }

    /// Returns whether a watch may be read. If its user has lost the permission, it is suspended until that is
    /// confirmed, and then ends.
    fn check_permission(&mut self, subscription: u64) -> bool {
        let Some(member) = self.members.get_mut(&subscription) else { return false };
        let Watch { context, subscription: feed, .. } = &member.watch;
        let range = feed.watcher.range();
        if self.service.may_watch(context, range) {
            member.denial = None;
            return true;
        }

        let ticket = *member.denial.get_or_insert(self.confirmations.ticket());
        if !self.confirmations.redeem(ticket) {
            self.suspended.push(subscription);
            return false;
        }
        let Err(error) = self.service.authorize_locally(context, range) else { return true };
        let id = member.id;
        self.end(subscription, WatchUpdate::Failed(id, error));
        false
    }

    /// Reads the next events of a watch, which goes back to `awake` unless it has fallen asleep, is suspended or has
    /// ended. Returns the work done, as a number of bytes.
    async fn read(&mut self, subscription: u64) -> Result<usize, Error> {
        if !self.check_permission(subscription) {
            return Ok(POLL_COST_BYTES);
        }
        let Some(member) = self.members.get_mut(&subscription) else { return Ok(0) };
        let id = member.id;
        let batch_bytes = self.service.0.tuning.watch_response_bytes;
        let (mut changes, work_bytes) = match member.watch.read(batch_bytes).await {
            Ok((Step::Batch(batch), work_bytes)) => (batch.changes, work_bytes),
            Ok((Step::Unfinished, work_bytes)) => (Vec::new(), work_bytes),
            Ok((Step::Asleep, work_bytes)) => return Ok(work_bytes),
            Err(error) => return self.fail(subscription, error).map(|()| batch_bytes),
        };
        let position = member.watch.subscription.watcher.position();
        if !position.is_whole() {
            // The revision is too large for one response, and is read again in fragments.
            changes = Vec::new();
            match LargeRevision::measure(&mut member.watch, position.newest, self.measure).await {
                Ok(large) => self.large = Some((subscription, large)),
                Err(error) => return self.fail(subscription, error).map(|()| work_bytes),
            }
        }
        self.awake.push_front(subscription);
        if changes.is_empty() {
            return Ok(work_bytes);
        }

        let Some(permit) = member.watch.reserve(&changes, std::mem::take(&mut self.spare)) else {
            let bytes = super::size_bytes(&changes);
            let first = changes[0].revision;
            drop(changes);
            member.watch.subscription.watcher.seek(Position::at(Revision::new(first.get() - 1)));
            // Queued responses hold memory, so they must be sent before this stream can wait for more.
            if self.outbox.is_empty() {
                self.spare = self.context.await_response_permit(bytes).await;
            }
            return Ok(usize::MAX);
        };
        member.had_events = true;
        self.service.0.traffic.events(&self.context, &changes);

        let created_at = member.created_at;
        let shares_response = |one: &Change, next: &Change| next.revision <= created_at.max(one.revision);
        let responses = changes.chunk_by(shares_response).count();
        member.watch.subscription.queue.spend(responses * POLL_COST_BYTES);
        let mut queued = 0;
        for earlier in changes.chunk_by(shares_response).take(responses - 1) {
            let revision = earlier[earlier.len() - 1].revision;
            let events = WatchEvents { id, revision, changes: earlier.to_vec() };
            self.queue_events(events, ResponsePermit::default());
            queued += earlier.len();
        }
        changes.drain(..queued);
        // The last response holds the memory of all.
        self.queue_events(WatchEvents { id, revision: position.complete, changes }, permit);
        self.awake.rotate_left(1);
        Ok(work_bytes)
    }

    /// Ends a watch whose read has failed. Returns the error if it must end the whole stream instead.
    fn fail(&mut self, subscription: u64, error: Error) -> Result<(), Error> {
        if is_transient(&error) {
            return Err(error);
        }
        let Member { id, after, .. } = self.members[&subscription];
        let update = if let Some(Detail::OldestRevision(oldest)) = error.detail {
            // The revision of an explicit compaction or a restore can itself be watched; an evicted one cannot.
            let HistoryStatus { compacted, restored, .. } = self.feed().history();
            let is_watchable = after.next() < oldest && [compacted, restored].contains(&oldest);
            WatchUpdate::Compacted(id, if is_watchable { oldest } else { oldest.next() })
        } else {
            WatchUpdate::Failed(id, error)
        };
        self.end(subscription, update);
        Ok(())
    }

    fn queue_events(&mut self, events: WatchEvents, permit: ResponsePermit) {
        self.outbox.push_events(self.feed().present(), events, permit, self.members.len());
    }

    /// Queues the next response of a large revision, unless its watch was canceled before the first.
    async fn queue_fragment(&mut self, subscription: u64, mut large: LargeRevision) -> Result<(), Error> {
        let header = Header { revision: large.revision, ..self.feed().present() };
        let Some(member) = self.members.get_mut(&subscription) else { return Ok(()) };
        // The stream must not hold memory while it waits for more.
        member.had_events = true;
        self.spare = ResponsePermit::default();
        let update = if std::mem::replace(&mut large.is_announced, true) {
            WatchUpdate::Fragment(member.id, member.tag.clone(), large.next(&mut member.watch).await?)
        } else {
            WatchUpdate::LargeRevision(member.id, member.tag.clone(), large.unsent_bytes)
        };
        self.outbox.push(header, update);
        if large.unsent_bytes > 0 {
            self.large = Some((subscription, large));
        } else {
            // The watch is the first in `awake`. The others are read before its next revision.
            self.awake.rotate_left(1);
        }
        Ok(())
    }

    fn queue_periodic_progress(&mut self) {
        self.progress.restart_period();
        let present = self.collect_woken();
        self.suspend_denied_watches();
        let awake: BTreeSet<u64> = self.awake.iter().copied().collect();
        for (subscription, member) in &mut self.members {
            let facts = Facts {
                sends_progress: member.sends_progress,
                had_events: std::mem::take(&mut member.had_events),
                start: member.start,
                may_lack_events: member.denial.is_some() || awake.contains(subscription),
            };
            if progress::is_due_for_watch(facts, present.revision) {
                self.outbox.push(present, WatchUpdate::Progress(Some(member.id)));
            }
        }
    }
}

/// Whether the same watch may succeed later, or on another node.
const fn is_transient(error: &Error) -> bool {
    matches!(error.reason, Reason::NodeLagging | Reason::NoLeader | Reason::ShuttingDown | Reason::Overloaded)
}
