//! The change feed: recent changes to the store, and the watches waiting for more.
//!
//! The actor publishes the changes that it applies. Each watch reads at its own pace from a window of recent changes; a
//! watch that falls behind the window asks the actor for a view of the store instead. A slow watch has no queue and
//! blocks nothing.
//!
//! A caught-up watch sleeps until a key in its range changes. So even with thousands of watches, a change costs only
//! the lookup of those it affects.

mod delivery_queue;
mod interval_tree;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

pub use delivery_queue::DeliveryQueue;
use interval_tree::IntervalTree;
use lograft_kv::{Access, Change, Watcher, Window, WindowRead};
use lograft_node::{Header, Limits};
use lograft_types::Revision;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::tenants::{Pool, PoolPermit, Tenant};

/// The maximum number of open watches on a node.
///
/// 10,000 watches and their connections use about 90 MiB of memory.
pub const MAX_WATCHES: usize = 10_000;

/// The feed of applied changes, shared by the actor and all watches.
#[derive(Debug)]
pub struct ChangeFeed {
    state: Mutex<State>,
    /// Whether auth is enabled. Atomic because every request reads it, and must not wait for a publication in progress.
    is_auth_enabled: AtomicBool,
    /// Notifies streams when the auth state changes.
    auth_changes: watch::Sender<()>,
    slots: Arc<Pool>,
    /// Cancelled when the node is about to stop.
    closing: CancellationToken,
}

#[derive(Debug)]
struct State {
    /// The node's term and revision when changes were last published to the feed.
    present: Header,
    auth_state: Option<Arc<Access>>,
    window: Window,
    /// The number of open watches.
    watches: usize,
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
    /// Set when the watch is woken: no key in the watch's range changed between the start of the wait and this
    /// revision, so the watch can skip ahead to it.
    quiet_until: AtomicU64,
}

/// Why a watch was rejected or terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FeedError {
    /// The node is about to stop.
    Closed,
    /// The node serves [`MAX_WATCHES`] already.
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
    /// Creates an empty feed that starts at the revision in `present`.
    pub fn new(present: Header, limits: &Limits) -> Self {
        let state = State {
            present,
            auth_state: None,
            window: Window::new(limits.watch_window_bytes, present.revision),
            watches: 0,
            asleep: IntervalTree::default(),
            early: BTreeMap::new(),
            queues: BTreeMap::new(),
            next_id: 0,
        };
        Self {
            state: Mutex::new(state),
            is_auth_enabled: AtomicBool::new(false),
            auth_changes: watch::Sender::default(),
            slots: Pool::new(MAX_WATCHES),
            closing: CancellationToken::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes newly applied changes available to watches, and updates the feed's copy of the response header and the
    /// auth state. If a snapshot replaced the store before these changes were applied, `replaced` is that snapshot's
    /// revision.
    pub fn publish(
        &self,
        present: Header,
        auth_state: Option<&Arc<Access>>,
        replaced: Option<Revision>,
        changes: Vec<Change>,
    ) {
        let mut state = self.state();
        state.present = present;
        if state.auth_state.as_ref().map(Arc::as_ptr) != auth_state.map(Arc::as_ptr) {
            state.auth_state = auth_state.cloned();
            self.is_auth_enabled.store(auth_state.is_some(), Ordering::Release);
            self.auth_changes.send_replace(());
        }
        if let Some(present) = replaced {
            let known = state.window.present();
            state.window.restart(present);
            state.asleep.take_all(&mut |sleepers| wake(sleepers, known));
        }
        for change in &changes {
            let before = Revision::new(change.revision.get() - 1);
            state.asleep.take_key(&change.key, &mut |sleepers| wake(sleepers, before));
        }
        state.window.extend(changes);
        while let Some(first) = state.early.first_entry()
            && first.key().0 <= present.revision
        {
            first.remove().wake.notify_one();
        }
    }

    /// Terminates all watches and rejects new ones, because the node is shutting down.
    pub fn close(&self) {
        self.closing.cancel();
        let mut state = self.state();
        let known = state.window.present();
        state.asleep.take_all(&mut |sleepers| wake(sleepers, known));
        state.early.values().for_each(|alarm| alarm.wake.notify_one());
    }

    /// Waits until the node is about to stop.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        self.closing.clone().cancelled_owned()
    }

    /// Returns the node's term and revision at the time when changes were last published to the feed.
    pub fn present(&self) -> Header {
        self.state().present
    }

    /// Returns the users and roles that the actor last published to the feed; `None` if auth is disabled.
    pub fn auth_state(&self) -> Option<Arc<Access>> {
        if self.is_auth_enabled.load(Ordering::Acquire) { self.state().auth_state.clone() } else { None }
    }

    /// Subscribes to changes of [`Self::auth_state`].
    pub fn auth_changes(&self) -> watch::Receiver<()> {
        self.auth_changes.subscribe()
    }

    /// Returns the number of open watches.
    pub fn watches(&self) -> usize {
        self.state().watches
    }

    /// Returns the revision at which the feed's buffer starts. All changes with a higher revision are still buffered.
    pub fn start(&self) -> Revision {
        self.state().window.start()
    }

    /// Returns the number of watches that `tenant` (a user or client address) has open on this node.
    pub fn tenant_watches(&self, tenant: Tenant) -> usize {
        self.slots.taken_by(tenant)
    }

    /// Registers a new watch.
    ///
    /// # Errors
    /// [`FeedError::Full`] at the watch limit, or [`FeedError::Closed`] if the node is shutting down.
    pub fn subscribe(self: &Arc<Self>, watcher: Watcher, tenant: Tenant) -> Result<Subscription, FeedError> {
        let slot = self.slots.take(tenant, 1).ok_or(FeedError::Full)?;
        let mut state = self.state();
        if self.closing.is_cancelled() {
            return Err(FeedError::Closed);
        }
        state.watches += 1;
        state.next_id += 1;
        let (feed, id) = (Arc::clone(self), state.next_id);
        let queue = state.queues.get(&tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            let queue = Arc::default();
            state.queues.retain(|_, queue| queue.strong_count() > 0);
            state.queues.insert(tenant, Arc::downgrade(&queue));
            queue
        });
        Ok(Subscription { feed, id, alarm: Arc::default(), watcher, queue, slot })
    }
}

/// Wakes the given watches, and tells them that no key in their range changed up to revision `quiet_until`.
fn wake(sleepers: Sleepers, quiet_until: Revision) {
    for alarm in sleepers.into_values() {
        // Relaxed ordering is enough, because this atomic is written and read only while the feed's mutex is held.
        alarm.quiet_until.store(quiet_until.get(), Ordering::Relaxed);
        alarm.wake.notify_one();
    }
}

impl Subscription {
    /// Reads about `max_bytes` of the feed's buffered changes. If there are none, wait with [`Self::woken`].
    ///
    /// # Errors
    /// [`FeedError::Closed`] if the node is shutting down.
    pub fn read(&mut self, max_bytes: usize) -> Result<WindowRead, FeedError> {
        let mut state = self.feed.state();
        let State { window, asleep, early, .. } = &mut *state;
        if self.feed.closing.is_cancelled() {
            return Err(FeedError::Closed);
        }
        let sleepers = asleep.get_mut(self.watcher.range());
        let quiet_until = match sleepers.and_then(|sleepers| sleepers.remove(&self.id)) {
            Some(_) => window.present(),
            None => Revision::new(self.alarm.quiet_until.load(Ordering::Relaxed)),
        };
        self.watcher.advance_to(quiet_until);
        let reading = self.watcher.read(window, max_bytes);
        match reading {
            WindowRead::Nothing => {
                asleep.entry(self.watcher.range()).insert(self.id, Arc::clone(&self.alarm));
            }
            WindowRead::Early(revision) => {
                early.insert((revision, self.id), Arc::clone(&self.alarm));
            }
            WindowRead::ChangeBatch(_) | WindowRead::Unfinished | WindowRead::Behind => {}
        }
        Ok(reading)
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
        let (range, newest) = (self.watcher.range(), self.watcher.position().newest);
        let mut state = self.feed.state();
        state.watches -= 1;
        state.early.remove(&(newest, self.id));
        if let Some(sleepers) = state.asleep.get_mut(range) {
            sleepers.remove(&self.id);
            if sleepers.is_empty() {
                state.asleep.remove(range);
            }
        }
    }
}

#[cfg(test)]
mod tests;
