//! Many watches on one stream, with exact events and progress for the whole stream.
//!
//! One task serves all watches of a stream. It reads those that the change feed has woken, and queues their responses
//! in order. Progress is queued only at a moment when no watch has anything left to read, so it never overtakes an
//! event, and no later event is at or below it.
//!
//! The task does not wait for a quorum. A watch starts at the revision that the node had when it received the request.
//! Only a denial must be [confirmed](super::confirmations), and the other watches continue meanwhile.

mod outbox;

use std::collections::{BTreeMap, VecDeque};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use lograft_actor::change_feed::{ChangeFeed, FeedError, WakeGroup};
use lograft_admission::refusals::Refused;
use lograft_admission::reservations::SMALL_BYTES;
use lograft_admission::tenants::PoolPermit;
use lograft_kv::{Change, EventFilter, HistoryStatus, KeyRange, Position, Watcher};
use lograft_node::Header;
use lograft_node::config::limits::KIB;
use lograft_types::{Reason, Revision};
use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep_until};

use super::confirmations::{Confirmations, Ticket};
use super::copy_range;
use super::driver::{POLL_COST_BYTES, Step, Watch};
use super::large_revision::{FRAGMENT_BYTES, Fragment, LargeRevision, MeasureEvent};
use crate::access::authorizer::Permission;
use crate::stream::StreamPermission;
use crate::{Detail, Error, RequestContext, ResponsePermit, Service, validate};

/// The memory reserved for each watch of a stream, in addition to its range. Covers a response too small for a permit.
const WATCH_BYTES: usize = 5 * KIB;

/// A new watch must leave this much memory for the requests that are queued behind it, because a stream ends if it
/// cannot queue one. 2 MiB holds 10,000 requests with short keys.
const BACKLOG_BYTES: usize = 2048 * KIB;

/// A stream receives up to this many requests ahead of the one that it executes.
const MAX_INBOX_REQUESTS: usize = 4096;

/// A stream reads about this many bytes of events before it lets its client, and other tasks, catch up.
const ROUND_BYTES: usize = 256 * KIB;

/// Responses with events are passed on together up to this size, which is that of an HTTP/2 frame. A frame for each
/// small response would cost both sides more than the response itself.
const PACKED_BYTES: usize = 16 * KIB;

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

type Update<T> = (Header, WatchUpdate<T>);

struct WatchSet<T> {
    service: Service,
    context: RequestContext,
    /// `None` once the client has closed its side. The watches continue.
    commands: Option<BoxStream<'static, Result<WatchCommand<T>, Error>>>,
    /// The requests that are not executed yet. Clients match the responses to them by their order.
    inbox: VecDeque<Request<T>>,
    confirmations: Confirmations,
    auth_changes: watch::Receiver<()>,
    group: Arc<WakeGroup>,
    /// By the id of their subscription.
    members: BTreeMap<u64, Member<T>>,
    subscriptions: BTreeMap<i64, u64>,
    next_id: i64,
    /// The ranges of the watches that have ended since the outbox was last empty, by their id.
    ended: BTreeMap<i64, KeyRange>,
    /// The members that are not asleep in the change feed.
    awake: VecDeque<u64>,
    /// The members that are neither asleep nor awake, because their denial is being confirmed.
    suspended: Vec<u64>,
    outbox: VecDeque<(Update<T>, ResponsePermit)>,
    /// The size of the events in the last [`WatchUpdate::Events`] that was queued.
    packed_bytes: usize,
    measure: MeasureEvent,
    /// The revision to send after the outbox and before anything else, with the subscription of its watch.
    large: Option<(u64, LargeRevision)>,
    /// The memory that the first member in `awake` has waited for.
    spare: ResponsePermit,
    is_progress_wanted: bool,
    next_periodic_progress: Instant,
}

struct Request<T> {
    command: Result<WatchCommand<T>, Error>,
    /// The node's revision when the request was received.
    revision: Revision,
    /// The confirmation that makes a denial of the request final.
    ticket: Ticket,
    /// Without memory, no further request is received until this one is executed.
    memory: Option<PoolPermit>,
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
            commands: Some(commands.boxed()),
            inbox: VecDeque::new(),
            confirmations: Confirmations::new(self.clone()),
            auth_changes: self.handle().feed().auth_changes(),
            group: Arc::default(),
            members: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            next_id: 0,
            ended: BTreeMap::new(),
            awake: VecDeque::new(),
            suspended: Vec::new(),
            outbox: VecDeque::new(),
            packed_bytes: 0,
            measure,
            large: None,
            spare: ResponsePermit::default(),
            is_progress_wanted: false,
            next_periodic_progress: Instant::now()
                + Duration::from_millis(self.settings().progress_notify_ms),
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
        let can_receive = self.inbox.len() < MAX_INBOX_REQUESTS
            && self.inbox.back().is_none_or(|last| last.memory.is_some() && last.command.is_ok());
        let can_execute = self.prepare_request();
        let is_urgent = !self.awake.is_empty() || (self.is_progress_wanted && self.suspended.is_empty());
        let group = &self.group;
        let woken = async {
            if !is_urgent {
                group.woken().await;
            }
        };
        let commands = &mut self.commands;
        let command = async { commands.as_mut()?.next().await.or_else(|| commands.take().and(None)) };
        tokio::select! {
            biased;
            Some(command) = command, if can_receive => self.receive(command),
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
            () = sleep_until(self.next_periodic_progress), if !self.members.is_empty() => self.queue_periodic_progress(),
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
        self.inbox.push_back(Request {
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
        let Some(Request { command, revision, .. }) = self.inbox.pop_front() else { return Ok(()) };
        if self.inbox.is_empty() {
            // An idle stream keeps no buffer.
            self.inbox.shrink_to_fit();
        }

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
            WatchCommand::Progress => self.is_progress_wanted = true,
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
        self.outbox.push_back(((header, WatchUpdate::Created(id)), ResponsePermit::default()));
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
        self.outbox.push_back(((self.feed().present(), update), ResponsePermit::default()));
    }

    /// Removes a watch and queues its last response, unless it has ended already.
    fn end(&mut self, subscription: u64, update: WatchUpdate<T>) {
        if let Some(member) = self.members.remove(&subscription) {
            self.subscriptions.remove(&member.id);
            self.ended.insert(member.id, member.watch.subscription.watcher.range().clone());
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
            ROUND_BYTES + if self.is_progress_wanted { WATCH_BYTES * self.awake.len() } else { 0 };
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
        if self.is_progress_wanted {
            self.suspend_denied_watches();
        }
        if self.suspended.is_empty() && std::mem::take(&mut self.is_progress_wanted) {
            let has_started = |member: &Member<T>| member.start <= Some(present.revision);
            if !self.members.is_empty() && self.members.values().all(has_started) {
                self.outbox.push_back(((present, WatchUpdate::Progress(None)), ResponsePermit::default()));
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
        let bytes = super::size_bytes(&events.changes);
        // Small responses have no permits, so the memory of the watches must cover them all.
        let max_bytes = PACKED_BYTES.min(self.members.len() * SMALL_BYTES);
        if let Some(((_, WatchUpdate::Events(packed)), held)) = self.outbox.back_mut()
            && self.packed_bytes + bytes <= max_bytes
        {
            packed.push(events);
            held.merge(permit);
            self.packed_bytes += bytes;
            return;
        }
        self.outbox.push_back(((self.feed().present(), WatchUpdate::Events(vec![events])), permit));
        self.packed_bytes = bytes;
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
        self.outbox.push_back(((header, update), ResponsePermit::default()));
        if large.unsent_bytes > 0 {
            self.large = Some((subscription, large));
        } else {
            // The watch is the first in `awake`. The others are read before its next revision.
            self.awake.rotate_left(1);
        }
        Ok(())
    }

    fn queue_periodic_progress(&mut self) {
        self.next_periodic_progress =
            Instant::now() + Duration::from_millis(self.service.settings().progress_notify_ms);
        let present = self.collect_woken();
        self.suspend_denied_watches();
        for (subscription, member) in &mut self.members {
            let is_quiet = !std::mem::take(&mut member.had_events) && member.sends_progress;
            let has_started = member.start <= Some(present.revision);
            if is_quiet && has_started && member.denial.is_none() && !self.awake.contains(subscription) {
                self.outbox.push_back((
                    (present, WatchUpdate::Progress(Some(member.id))),
                    ResponsePermit::default(),
                ));
            }
        }
    }
}

/// Whether the same watch may succeed later, or on another node.
const fn is_transient(error: &Error) -> bool {
    matches!(error.reason, Reason::NodeLagging | Reason::NoLeader | Reason::ShuttingDown | Reason::Overloaded)
}
