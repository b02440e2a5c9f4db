//! How many connections a port may have, and what happens to those over the limit.
//!
//! A connection over the limit is accepted, told the reason, and closed. In the backlog it would wait for a place
//! without knowing why, although another node may have one. If too many connections wait for the reason, further ones
//! are closed without it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tracing::{info, warn};

use lograft_actor::tenants::network;
use lograft_service::{Error, Reason};

/// How many connections over the limit may wait for the reason at a time.
const MAX_PENDING_REJECTIONS: usize = 16;

/// A shortage is over once it has not shown for this long, so one that comes and goes is logged once.
const SHORTAGE_COOLDOWN: Duration = Duration::from_secs(5);

/// The most connections that clients have by default. Each takes about 30 KiB.
const DEFAULT_MAX_CLIENTS: usize = 10_000;

/// The most connections on the peer port. Clusters are much smaller; the rest is for health probes, and for links that
/// were just made anew.
const MAX_PEERS: usize = 64;

/// Descriptors kept for the log, its directory, the links to peers, the listeners and the runtime, if an operator sets
/// the number of client connections.
const OTHER_DESCRIPTORS: usize = 64;

/// How many connections clients and peers may have. Observers with a port of their own may have as many as clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionLimits {
    pub(crate) clients: usize,
    pub(crate) peers: usize,
}

impl ConnectionLimits {
    /// Divides the file descriptors of a process. `asked` is `--max-connections`. `has_observers`: they have a port of their
    /// own.
    ///
    /// By default clients and observers get half of them, because the log needs one for each segment, and grows.
    pub(crate) fn new(descriptors: u64, asked: Option<usize>, has_observers: bool) -> Self {
        let descriptors = usize::try_from(descriptors).unwrap_or(usize::MAX);
        let peers = (descriptors / 8).clamp(1, MAX_PEERS);
        let available = match asked {
            None => descriptors / 2,
            Some(_) => descriptors.saturating_sub(peers + MAX_PENDING_REJECTIONS + OTHER_DESCRIPTORS),
        };
        let ports = 1 + usize::from(has_observers);
        Self { clients: asked.unwrap_or(DEFAULT_MAX_CLIENTS).min(available / ports).max(1), peers }
    }
}

/// The last places are for addresses with fewer connections than [`FEW_CONNECTIONS`], so that one address alone keeps nobody out:
/// the number of places divided by this.
const RESERVED_SLOTS_DIVISOR: usize = 10;

/// An address with fewer connections gets any place.
const FEW_CONNECTIONS: usize = 8;

/// The places for connections that all listeners of one kind share.
#[derive(Debug)]
pub(crate) struct ConnectionSlots {
    free: Arc<Semaphore>,
    turned_away: Arc<Semaphore>,
    /// How many connections each address has.
    addresses: Mutex<BTreeMap<IpAddr, usize>>,
    limit: usize,
    /// Clients or peers.
    audience: &'static str,
    full: Shortage,
    descriptors: Shortage,
    /// How many connections got no place.
    refused: AtomicU64,
}

/// The place of a connection, until it is dropped.
pub(super) struct ConnectionSlot {
    _permit: OwnedSemaphorePermit,
    from: IpAddr,
    slots: Arc<ConnectionSlots>,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut addresses = self.slots.addresses();
        if let Entry::Occupied(mut count) = addresses.entry(self.from) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// What a new connection gets.
pub(super) enum SlotResult {
    /// A place.
    Served(ConnectionSlot),
    /// No place: the connection is told this reason.
    TurnedAway(OwnedSemaphorePermit, Error),
    /// Nothing.
    Closed,
}

impl ConnectionSlots {
    pub(crate) fn new(audience: &'static str, limit: usize) -> Self {
        Self {
            free: Arc::new(Semaphore::new(limit)),
            turned_away: Arc::new(Semaphore::new(MAX_PENDING_REJECTIONS)),
            addresses: Mutex::default(),
            limit,
            audience,
            full: Shortage::default(),
            descriptors: Shortage::default(),
            refused: AtomicU64::new(0),
        }
    }

    /// How many connections there are.
    pub(super) fn taken(&self) -> usize {
        self.limit - self.free.available_permits()
    }

    /// How many connections were turned away.
    pub(super) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    fn addresses(&self) -> MutexGuard<'_, BTreeMap<IpAddr, usize>> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A place for a connection from this address, if it may have one.
    fn try_take(self: Arc<Self>, from: IpAddr) -> Option<ConnectionSlot> {
        let from = network(from);
        let mut addresses = self.addresses();
        let has = addresses.get(&from).copied().unwrap_or_default();
        if has >= FEW_CONNECTIONS && self.free.available_permits() <= self.limit / RESERVED_SLOTS_DIVISOR {
            return None;
        }
        let permit = Arc::clone(&self.free).try_acquire_owned().ok()?;
        *addresses.entry(from).or_default() += 1;
        drop(addresses);
        Some(ConnectionSlot { _permit: permit, from, slots: self })
    }

    pub(super) fn take(self: Arc<Self>, from: IpAddr) -> SlotResult {
        let (audience, limit) = (self.audience, self.limit);
        if self.descriptors.is_over() {
            info!("connections of {audience} can be accepted again");
        }
        if let Some(slot) = Arc::clone(&self).try_take(from) {
            if self.full.is_over() {
                info!("there are places for connections of {audience} again");
            }
            return SlotResult::Served(slot);
        }
        self.refused.fetch_add(1, Ordering::Relaxed);
        if self.full.record() {
            warn!(limit, "as many {audience} are connected as may be: more are turned away");
        }
        match Arc::clone(&self.turned_away).try_acquire_owned() {
            Ok(permit) => {
                let message = format!(
                    "not applied: this node has {limit} connections of {audience} and takes no more (--max-connections): ask \
                     another node, or try again later"
                );
                SlotResult::TurnedAway(permit, Error::rejected(Reason::TooManyConnections, message))
            }
            Err(_) => SlotResult::Closed,
        }
    }

    /// The system has no descriptor for a connection.
    pub(super) fn no_descriptor(&self, error: &std::io::Error) {
        if self.descriptors.record() {
            warn!(%error, "no connection of {} can be accepted: waiting until one ends", self.audience);
        }
    }
}

/// Tracks whether a resource is used up, so that the log says when a shortage begins and when it is over.
#[derive(Debug, Default)]
struct Shortage(Mutex<Option<Instant>>);

impl Shortage {
    /// Notes that the resource is used up. Returns whether a shortage begins with that.
    fn record(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).replace(Instant::now()).is_none()
    }

    /// Called when the resource is available. Returns whether that ends a shortage.
    fn is_over(&self) -> bool {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.take_if(|last| last.elapsed() >= SHORTAGE_COOLDOWN).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_descriptors_for_the_log_and_for_peers() {
        for (descriptors, asked, clients, peers) in [
            (256, None, 128, 32),
            (1024, None, 512, 64),
            (1 << 20, None, 10_000, 64),
            (1024, Some(300), 300, 64),
            // Clients never get more connections than the descriptors allow.
            (1024, Some(5000), 880, 64),
            (1 << 20, Some(50_000), 50_000, 64),
            (u64::MAX, None, 10_000, 64),
            (10, None, 5, 1),
            (10, Some(8), 1, 1),
        ] {
            let shares = ConnectionLimits::new(descriptors, asked, false);
            assert_eq!(shares, ConnectionLimits { clients, peers }, "{descriptors}, {asked:?}");
        }
        for (descriptors, asked, clients) in
            [(1024, None, 256), (1024, Some(300), 300), (1024, Some(5000), 440), (1 << 20, None, 10_000)]
        {
            let each = ConnectionLimits::new(descriptors, asked, true).clients;
            assert_eq!(each, clients, "observers get as many: {descriptors}, {asked:?}");
        }
    }

    #[test]
    fn one_address_cannot_take_the_last_slots() {
        let slots = Arc::new(ConnectionSlots::new("clients", 100));
        let (greedy, modest) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let take = |from| Arc::clone(&slots).try_take(from);
        let mut taken: Vec<_> = (0..100).map_while(|_| take(greedy)).collect();
        assert_eq!(taken.len(), 90);
        let few: Vec<_> = (0..FEW_CONNECTIONS).map(|_| take(modest).expect("a place is kept")).collect();
        assert!(take(modest).is_none(), "they are not few any more");
        drop(few);
        assert_eq!(slots.taken(), 90);
        taken.truncate(1);
        assert!(take(greedy).is_some());
        drop(taken);
        assert_eq!(*slots.addresses(), BTreeMap::new());
    }

    #[test]
    fn a_shortage_is_reported_when_it_begins() {
        let shortage = Shortage::default();
        assert!(!shortage.is_over(), "there is none");
        assert!(shortage.record());
        assert!(!shortage.record(), "it goes on");
        assert!(!shortage.is_over(), "it has shown a moment ago");
        assert!(!shortage.record(), "it comes and goes");
    }
}
