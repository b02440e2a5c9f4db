//! The change feed: the store that watches read, and the watches waiting for changes.
//!
//! Each watch reads the store's history at its own pace, so a slow watch has no queue and blocks nothing. While any
//! watch has changes to read, the actor publishes a clone of the store after each turn. Otherwise it does not, because
//! a live clone makes writes copy the nodes that they change.
//!
//! A caught-up watch sleeps until a key in its range changes. So even with thousands of watches, a change costs only
//! the lookup of those it affects.

mod delivery_queue;
mod interval_tree;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

pub use delivery_queue::DeliveryQueue;
use interval_tree::IntervalTree;
use lograft_kv::{Access, HistoryRead, HistoryStatus, Schemas, Store, Watcher};
use lograft_node::{Header, Node};
use lograft_os::sync::lock;
use lograft_types::Revision;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use lograft_admission::tenants::{Pool, PoolPermit, Tenant};

/// If one turn applies more revisions than this, as when it installs a snapshot, all watches are woken instead of
/// looking up those that each change affects.
const MAX_MATCHED_REVISIONS: u64 = 20_000;

/// How long watches that were about to read may still use the history that a compaction has just removed. Without this,
/// a compaction at the current revision would end the watches that are waiting for their next batch.
const COMPACTION_GRACE: Duration = Duration::from_secs(1);

/// The feed of applied changes, shared by the actor and all watches.
#[derive(Debug)]
pub struct ChangeFeed {
    state: Mutex<State>,
    /// Whether auth is enabled. Atomic because every request reads it, and must not wait for a publication in progress.
    is_auth_enabled: AtomicBool,
    /// Notifies streams when the auth state changes.
    auth_changes: watch::Sender<()>,
    leader: watch::Sender<LeaderState>,
    /// Whether the node cannot keep up with the committed entries.
    is_lagging: watch::Sender<bool>,
    leads: AtomicBool,
    has_caught_up: AtomicBool,
    lineage: AtomicU64,
    slots: Arc<Pool>,
    /// Cancelled when the node is about to stop.
    closing: CancellationToken,
}

#[derive(Debug)]
struct State {
    /// The node's term and revision when changes were last published to the feed.
    present: Header,
    auth_state: Option<Arc<Access>>,
    /// The store at the revision of `present`; `None` if no watch was awake when it was published.
    store: Option<Store>,
    /// The store before the last compaction, the last watch id at that time, and the end of [`COMPACTION_GRACE`].
    before_compaction: Option<(Store, u64, Instant)>,
    /// The extent of the history when it was last published.
    history: HistoryStatus,
    schemas: Schemas,
    /// The number of open watches.
    watches: usize,
    /// The number of watches in `asleep`.
    sleeping: usize,
    /// Caught-up watches, to be woken by the next change in their range. A watch is removed when woken, so a change of
    /// many keys wakes it only once.
    asleep: IntervalTree<Sleepers>,
    /// Watches that wait for this node to catch up, because their client has already seen a revision that this node has
    /// not applied. The map is keyed by that revision and the watch id.
    early: BTreeMap<(Revision, u64), Arc<Alarm>>,
    queues: BTreeMap<Tenant, Weak<DeliveryQueue>>,
    next_id: u64,
}

/// The watches that are waiting for a change in one key range, by watch id.
type Sleepers = BTreeMap<u64, Arc<Alarm>>;

/// Wakes a watch that is waiting for changes.
#[derive(Debug, Default)]
struct Alarm {
    wake: Notify,
    /// The group to wake instead, and the watch's id.
    group: Option<(Arc<WakeGroup>, u64)>,
    /// Set when the watch is woken: no key in the watch's range changed between the start of the wait and this
    /// revision, so the watch can skip ahead to it.
    quiet_until: AtomicU64,
    /// Whether the watch counts as sleeping. One with several ranges stays listed under the others when one wakes it.
    is_asleep: AtomicBool,
}

impl Alarm {
    fn ring(&self) {
        let Some((group, id)) = &self.group else { return self.wake.notify_one() };
        lock(&group.ids).push(*id);
        group.wake.notify_one();
    }
}

/// Collects the wakeups of several watches that one task serves.
#[derive(Debug, Default)]
pub struct WakeGroup {
    ids: Mutex<Vec<u64>>,
    wake: Notify,
}

impl WakeGroup {
    /// Waits until [`Self::take`] has something to return. Cancel safe.
    pub async fn woken(&self) {
        while lock(&self.ids).is_empty() {
            self.wake.notified().await;
        }
    }

    /// Removes and returns the [ids](Subscription::id) of the watches that were woken.
    pub fn take(&self) -> Vec<u64> {
        std::mem::take(&mut lock(&self.ids))
    }
}

/// Whether a node has a leader, or for how long it has had none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderState {
    /// The node knows the leader.
    Known,
    /// The node had a leader less than half an election timeout ago. A failover usually ends within that time.
    /// Or it awaits its first leader, and started less than three election timeouts ago.
    Electing,
    /// The node has had no leader for longer.
    Missing,
    /// The node has had no leader for three election timeouts. Streams that require one end only now, because clients
    /// such as Kubernetes then rebuild their caches.
    Lost,
}

/// Why a watch was rejected or terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FeedError {
    /// The node is about to stop.
    Closed,
    /// The user or the node has reached the watch limit.
    Full,
}

/// A watch's registration with the change feed. It counts against the node's watch limit until it is dropped.
#[derive(Debug)]
pub struct Subscription {
    feed: Arc<ChangeFeed>,
    id: u64,
    alarm: Arc<Alarm>,
    /// The watch's key range and position in the change history.
    pub watcher: Watcher,
    /// The queue in which this watch waits to send, shared by all watches of the same user or client address.
    pub queue: Arc<DeliveryQueue>,
    slot: PoolPermit,
}

impl ChangeFeed {
    /// Creates an empty feed that starts at the revision in `present`, and allows each user `max_watches`.
    pub fn new(present: Header, max_watches: usize) -> Self {
        let state = State {
            present,
            auth_state: None,
            store: None,
            before_compaction: None,
            history: Store::new().history_status(),
            schemas: Schemas::default(),
            watches: 0,
            sleeping: 0,
            asleep: IntervalTree::default(),
            early: BTreeMap::new(),
            queues: BTreeMap::new(),
            next_id: 0,
        };
        Self {
            state: Mutex::new(state),
            is_auth_enabled: AtomicBool::new(false),
            auth_changes: watch::Sender::default(),
            leader: watch::Sender::new(LeaderState::Known),
            is_lagging: watch::Sender::default(),
            leads: AtomicBool::new(false),
            has_caught_up: AtomicBool::new(false),
            lineage: AtomicU64::new(0),
            slots: Pool::new(max_watches),
            closing: CancellationToken::new(),
        }
    }

    /// Makes newly applied changes available to watches, and updates the feed's copy of the response header and the
    /// auth state. `store` is `None` while a snapshot is being loaded.
    ///
    /// Returns a store that the feed no longer needs, and that may be slow to drop.
    pub fn publish(
        &self,
        present: Header,
        auth_state: Option<&Arc<Access>>,
        store: Option<&Store>,
    ) -> Option<Store> {
        let mut state = lock(&self.state);
        let known = std::mem::replace(&mut state.present, present).revision;
        if state.auth_state.as_ref().map(Arc::as_ptr) != auth_state.map(Arc::as_ptr) {
            let is_same = state
                .auth_state
                .as_ref()
                .zip(auth_state)
                .is_some_and(|(old, new)| old.has_same_permissions(new));
            state.auth_state = auth_state.cloned();
            self.is_auth_enabled.store(auth_state.is_some(), Ordering::Release);
            if !is_same {
                self.auth_changes.send_replace(());
            }
        }
        if present.revision > known && state.sleeping > 0 {
            state.wake_affected(known, store);
        }
        if let Some(store) = store
            && store.schemas().hash() != state.schemas.hash()
        {
            state.schemas = store.schemas().clone();
        }
        let history = store.map(Store::history_status);
        // The revision does not change when the history is compacted, but a compacted value must not stay readable.
        let is_current = present.revision == known && history == Some(state.history) && state.store.is_some();
        let is_compacted = history.is_some_and(|new| new.compacted > state.history.compacted);
        let mut expired =
            state.before_compaction.take_if(|(.., until)| store.is_none() || *until <= Instant::now());
        if is_compacted && let Some(before) = state.store.take() {
            let before = (before, state.next_id, Instant::now() + COMPACTION_GRACE);
            expired = expired.or(state.before_compaction.replace(before));
        }
        state.history = history.unwrap_or(state.history);
        if state.watches == state.sleeping {
            state.store = None;
        } else if !is_current {
            state.store = store.cloned();
        }
        while let Some(first) = state.early.first_entry()
            && first.key().0 <= present.revision
        {
            first.remove().ring();
        }
        expired.map(|(store, ..)| store)
    }

    /// Runs `work` while the feed has no clone of the node's store. The state must be as published, and stay so.
    pub(crate) fn without_store<T>(&self, node: &mut Node, work: impl FnOnce(&mut Node) -> T) -> T {
        let mut state = lock(&self.state);
        let was_published = state.store.take().is_some();
        let result = work(node);
        if was_published {
            state.store = node.loaded_store().cloned();
        }
        result
    }

    /// Terminates all watches and rejects new ones, because the node is shutting down.
    pub fn close(&self) {
        self.closing.cancel();
        let mut state = lock(&self.state);
        let known = state.present.revision;
        state.wake_affected(known, None);
        state.early.values().for_each(|alarm| alarm.ring());
        // The feed may outlive its node, while the process loads the state again.
        state.store = None;
        state.before_compaction = None;
    }

    /// The schemas when changes were last published.
    pub fn schemas(&self) -> Schemas {
        lock(&self.state).schemas.clone()
    }

    /// Records whether the node has a leader.
    pub fn set_leader(&self, state: LeaderState) {
        self.leader.send_if_modified(|known| std::mem::replace(known, state) != state);
    }

    /// Whether the node has a leader, as last recorded.
    pub fn leader_state(&self) -> LeaderState {
        *self.leader.borrow()
    }

    /// Waits until the node's [`LeaderState`] is one that `is_awaited` accepts, and returns it.
    pub async fn await_leader(&self, is_awaited: impl FnMut(&LeaderState) -> bool) -> LeaderState {
        *self.leader.subscribe().wait_for(is_awaited).await.expect("the feed should own the sender")
    }

    /// Records whether the node has applied everything that was committed before it started.
    pub fn set_caught_up(&self, has_caught_up: bool) {
        self.has_caught_up.store(has_caught_up, Ordering::Relaxed);
    }

    /// Whether the node has caught up since it started, and so knows whether auth is enabled.
    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Relaxed)
    }

    /// Records the [lineage](lograft_types::Membership::lineage) of the committed configuration.
    pub fn set_lineage(&self, lineage: u64) {
        self.lineage.store(lineage, Ordering::Relaxed);
    }

    /// The lineage of the committed configuration; 0 until the node knows it.
    pub fn lineage(&self) -> u64 {
        self.lineage.load(Ordering::Relaxed)
    }

    /// Records whether the node cannot keep up with the committed entries: see [`lograft_node::Node::is_lagging`].
    pub fn set_lagging(&self, is_lagging: bool) {
        self.is_lagging.send_if_modified(|known| std::mem::replace(known, is_lagging) != is_lagging);
    }

    /// Whether the node is lagging, as last recorded.
    pub fn is_lagging(&self) -> bool {
        *self.is_lagging.borrow()
    }

    /// Records whether the node [leads](Self::leads).
    pub fn set_leads(&self, leads: bool) {
        self.leads.store(leads, Ordering::Relaxed);
    }

    /// Whether the node is the leader, and has applied all entries of earlier leaders, as last recorded.
    pub fn leads(&self) -> bool {
        self.leads.load(Ordering::Relaxed)
    }

    /// Waits until the node is lagging.
    pub async fn lagging(&self) {
        // The feed owns the sender, so the wait cannot fail.
        drop(self.is_lagging.subscribe().wait_for(|is_lagging| *is_lagging).await);
    }

    /// Waits until the node is about to stop.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        self.closing.clone().cancelled_owned()
    }

    /// Returns the node's term and revision at the time when changes were last published to the feed.
    pub fn present(&self) -> Header {
        lock(&self.state).present
    }

    /// Returns the users and roles that the actor last published to the feed; `None` if auth is disabled.
    pub fn auth_state(&self) -> Option<Arc<Access>> {
        if self.is_auth_enabled.load(Ordering::Acquire) { lock(&self.state).auth_state.clone() } else { None }
    }

    /// Subscribes to changes of [`Self::auth_state`].
    pub fn auth_changes(&self) -> watch::Receiver<()> {
        self.auth_changes.subscribe()
    }

    /// Returns the number of open watches.
    pub fn watches(&self) -> usize {
        lock(&self.state).watches
    }

    /// Returns the number of watches that are not waiting for a change.
    pub fn busy_watches(&self) -> usize {
        let state = lock(&self.state);
        state.watches - state.sleeping
    }

    /// Returns the size and extent of the history, as last published.
    pub fn history(&self) -> HistoryStatus {
        lock(&self.state).history
    }

    /// Returns the number of watches that `tenant` (a user or client address) has open on this node.
    pub fn tenant_watches(&self, tenant: Tenant) -> usize {
        self.slots.taken_by(tenant)
    }

    /// Registers a new watch. With a `group`, it wakes that group instead of [`Subscription::woken`].
    ///
    /// # Errors
    /// [`FeedError::Full`] at the watch limit, or [`FeedError::Closed`] if the node is shutting down.
    pub fn subscribe(
        self: &Arc<Self>,
        watcher: Watcher,
        tenant: Tenant,
        group: Option<&Arc<WakeGroup>>,
    ) -> Result<Subscription, FeedError> {
        let slot = self.slots.take(tenant, 1).ok_or(FeedError::Full)?;
        let mut state = lock(&self.state);
        if self.closing.is_cancelled() {
            return Err(FeedError::Closed);
        }
        state.watches += 1;
        state.next_id += 1;
        let feed = Arc::clone(self);
        let id = state.next_id;
        let queue = state.queues.get(&tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            let queue = Arc::default();
            state.queues.retain(|_, queue| queue.strong_count() > 0);
            state.queues.insert(tenant, Arc::downgrade(&queue));
            queue
        });
        let alarm = Arc::new(Alarm { group: group.map(|group| (Arc::clone(group), id)), ..Alarm::default() });
        Ok(Subscription { feed, id, alarm, watcher, queue, slot })
    }
}

impl State {
    /// Wakes the watches whose range has changed in `store` after revision `known`, or all watches if the changes are
    /// unknown.
    fn wake_affected(&mut self, known: Revision, store: Option<&Store>) {
        let Self { asleep, sleeping, .. } = self;
        // `quiet_until` is the revision up to which no key in the watches' range has changed.
        let mut wake = |sleepers: Sleepers, quiet_until: u64| {
            // Relaxed ordering is enough, because these atomics are accessed only while the feed's mutex is held.
            for alarm in sleepers.into_values().filter(|alarm| alarm.is_asleep.swap(false, Ordering::Relaxed))
            {
                *sleeping -= 1;
                alarm.quiet_until.store(quiet_until, Ordering::Relaxed);
                alarm.ring();
            }
        };
        let store = store.filter(|store| store.revision().get() - known.get() <= MAX_MATCHED_REVISIONS);
        let Some(changes) = store.and_then(|store| store.changed_keys(known)) else {
            return asleep.take_all(&mut |sleepers| wake(sleepers, known.get()));
        };
        for (revision, key) in changes {
            asleep.take_key(key, &mut |sleepers| wake(sleepers, revision.get() - 1));
        }
    }
}

impl Subscription {
    /// Reads about `max_bytes` of changes. If there are none, wait with [`Self::woken`]. If the result is
    /// [`HistoryRead::Behind`], read from a view of the store instead; a new watch may find the feed without one.
    ///
    /// # Errors
    /// [`FeedError::Closed`] if the node is shutting down.
    pub fn read(&mut self, max_bytes: usize) -> Result<HistoryRead, FeedError> {
        let mut state = lock(&self.feed.state);
        let State { present, store, before_compaction, sleeping, asleep, early, .. } = &mut *state;
        if self.feed.closing.is_cancelled() {
            return Err(FeedError::Closed);
        }
        for range in self.watcher.ranges() {
            asleep.get_mut(range).and_then(|sleepers| sleepers.remove(&self.id));
        }
        let quiet_until = if self.alarm.is_asleep.swap(false, Ordering::Relaxed) {
            *sleeping -= 1;
            present.revision
        } else {
            Revision::new(self.alarm.quiet_until.load(Ordering::Relaxed))
        };
        self.watcher.advance_to(quiet_until);
        let known = self.watcher.position().complete;
        let uncompacted = before_compaction
            .as_ref()
            .filter(|(old, last_id, _)| self.id <= *last_id && known < old.revision());
        if let Some(reading @ (HistoryRead::ChangeBatch(_) | HistoryRead::Unfinished)) =
            uncompacted.map(|(old, ..)| self.watcher.read(old, max_bytes))
        {
            return Ok(reading);
        }
        let reading = match store {
            Some(store) => self.watcher.read(store, max_bytes),
            None => self.watcher.idle_at(present.revision).unwrap_or(HistoryRead::Behind),
        };
        match reading {
            HistoryRead::Nothing => {
                for range in self.watcher.ranges() {
                    asleep.entry(range).insert(self.id, Arc::clone(&self.alarm));
                }
                self.alarm.is_asleep.store(true, Ordering::Relaxed);
                *sleeping += 1;
            }
            HistoryRead::Early(revision) => {
                early.insert((revision, self.id), Arc::clone(&self.alarm));
            }
            HistoryRead::ChangeBatch(_) | HistoryRead::Unfinished | HistoryRead::Behind => {}
        }
        Ok(reading)
    }

    /// Returns a number that identifies the watch among all that the feed has had.
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// Returns the user or client address whose quota the watch counts against.
    pub const fn tenant(&self) -> Tenant {
        self.slot.tenant()
    }

    /// Waits until the watch may have new changes to read.
    pub async fn woken(&self) {
        self.alarm.wake.notified().await;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let newest = self.watcher.position().newest;
        let mut state = lock(&self.feed.state);
        state.watches -= 1;
        state.early.remove(&(newest, self.id));
        state.sleeping -= usize::from(self.alarm.is_asleep.swap(false, Ordering::Relaxed));
        for range in self.watcher.ranges() {
            if let Some(sleepers) = state.asleep.get_mut(range) {
                sleepers.remove(&self.id);
                if sleepers.is_empty() {
                    state.asleep.remove(range);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
