//! The latest changes of the map, and who waits for the next ones.
//!
//! The actor publishes what it has applied. Each watch reads at its own pace, from the window of the latest changes; one
//! that has fallen behind asks the actor for the map instead. Nobody waits for a slow watch, and it has no queue.
//!
//! A watch that knows everything sleeps until a key that it watches changes. So thousands of watches cost a change only
//! as much as it takes to find those that it concerns.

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

/// The most watches that a node serves at a time.
///
/// 10,000: they take about 90 MiB with their connections.
pub const MAX_WATCHES: usize = 10_000;

/// The changes, shared by the actor and all watches.
#[derive(Debug)]
pub struct ChangeFeed {
    state: Mutex<State>,
    /// Whether rights are checked. Each request asks this, and must not wait for a turn that is being published.
    is_auth_enabled: AtomicBool,
    /// Tells streams that the rights have changed.
    auth_changes: watch::Sender<()>,
    slots: Arc<Pool>,
    /// Cancelled when the node is about to stop.
    closing: CancellationToken,
}

#[derive(Debug)]
struct State {
    /// As of the last publication.
    present: Header,
    auth_state: Option<Arc<Access>>,
    window: Window,
    /// How many watches there are.
    watches: usize,
    /// The watches that know everything, and have to be woken by the next change of a key in their range. Whoever is awake is
    /// not here: a change of many keys costs each watch only once.
    asleep: IntervalTree<Sleepers>,
    /// The watches that wait until the node has applied a revision that their clients have heard of, by that revision.
    early: BTreeMap<(Revision, u64), Arc<Alarm>>,
    queues: BTreeMap<Tenant, Weak<DeliveryQueue>>,
    next_id: u64,
}

/// Those who sleep until something changes in the same range.
type Sleepers = BTreeMap<u64, Arc<Alarm>>;

/// Wakes a watch.
#[derive(Debug, Default)]
struct Alarm {
    wake: Notify,
    /// When it was woken, nothing had changed in its range up to this revision since it went to sleep.
    quiet_until: AtomicU64,
}

/// Why a watch does not begin, or ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FeedError {
    /// The node is about to stop.
    Closed,
    /// The node serves [`MAX_WATCHES`] already.
    Full,
}

/// A place among the watches of a node.
#[derive(Debug)]
pub struct Subscription {
    feed: Arc<ChangeFeed>,
    id: u64,
    alarm: Arc<Alarm>,
    /// What the watch knows.
    pub watcher: Watcher,
    /// Shared with the other watches of its tenant.
    pub queue: Arc<DeliveryQueue>,
    slot: PoolPermit,
}

impl ChangeFeed {
    /// The feed of a node.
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

    /// Publishes the next changes, after which the node is where `present` says, and `auth_state` says who may do what.
    /// `replaced`: before them, the map was replaced by one at this revision.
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

    /// The node is about to stop: every watch ends, and none begins.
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

    /// Where the node is, as of the last publication.
    pub fn present(&self) -> Header {
        self.state().present
    }

    /// Who may do what, as of the last publication; `None`: rights are not checked.
    pub fn auth_state(&self) -> Option<Arc<Access>> {
        if self.is_auth_enabled.load(Ordering::Acquire) { self.state().auth_state.clone() } else { None }
    }

    /// Sees each later change of [`Self::auth_state`].
    pub fn auth_changes(&self) -> watch::Receiver<()> {
        self.auth_changes.subscribe()
    }

    /// How many watches there are.
    pub fn watches(&self) -> usize {
        self.state().watches
    }

    /// Every change after this revision can still be told.
    pub fn start(&self) -> Revision {
        self.state().window.start()
    }

    /// How many watches somebody has here.
    pub fn tenant_watches(&self, tenant: Tenant) -> usize {
        self.slots.taken_by(tenant)
    }

    /// Begins a watch.
    ///
    /// # Errors
    /// [`FeedError`].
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

/// Nothing has changed for them up to this revision.
fn wake(sleepers: Sleepers, quiet_until: Revision) {
    for alarm in sleepers.into_values() {
        // The feed's lock orders this before the watch reads it.
        alarm.quiet_until.store(quiet_until.get(), Ordering::Relaxed);
        alarm.wake.notify_one();
    }
}

impl Subscription {
    /// The next changes from the window: about `max_bytes`. If there is nothing, [`Self::woken`] waits for more.
    ///
    /// # Errors
    /// [`FeedError::Closed`].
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

    /// To whom the watch counts.
    pub const fn tenant(&self) -> Tenant {
        self.slot.tenant()
    }

    /// Waits until there may be something to read.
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
