//! How many connections a port may have, and what happens to those over the limit.
//!
//! A connection over the limit is accepted as [`overflow`]. If it stayed in the listen backlog, the
//! client would wait without an explanation.

pub mod memory;
pub mod overflow;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_os::sync::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::free_memory::FreeMemory;
use crate::tenants::network;
use memory::Charge;

/// A shortage of connections or file descriptors counts as over after this long without a recurrence. So an
/// intermittent shortage is logged only once.
const SHORTAGE_COOLDOWN: Duration = Duration::from_secs(5);

/// The name of the client port in messages.
pub const CLIENTS: &str = "clients";

/// The default limit of client connections. Each connection uses about 30 KiB of memory.
const DEFAULT_MAX_CLIENTS: usize = 10_000;

/// The connection limit of the peer port, and that of the metrics port. It is far above the size of a cluster, to allow
/// for health probes and for peers that are reconnecting. It is low enough to bound their memory without measurements.
const MAX_PEERS: usize = 64;

/// The file descriptors reserved for the log, the data directory, outbound peer connections, the listeners and the
/// runtime. This reserve applies only if `--max-connections` is set.
const OTHER_DESCRIPTORS: usize = 64;

/// The connection limits of the client and peer ports. The metrics port has the same limit as the peer port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// The limit of the client port.
    pub clients: usize,
    /// The limit of the peer port.
    pub peers: usize,
}

impl ConnectionLimits {
    /// Divides the process's file descriptors among the ports. `asked` is `--max-connections`. `has_observers` is
    /// whether there is a metrics port.
    ///
    /// By default the client and metrics ports get half of the descriptors, because the log needs one per segment.
    pub fn new(descriptors: u64, asked: Option<usize>, has_observers: bool) -> Self {
        let descriptors = usize::try_from(descriptors).unwrap_or(usize::MAX);
        let peers = (descriptors / 8).clamp(1, MAX_PEERS);
        let observers = if has_observers { peers + overflow::MAX_CONNECTIONS } else { 0 };
        let available = match asked {
            None => descriptors / 2,
            Some(_) => descriptors.saturating_sub(peers + overflow::MAX_CONNECTIONS + OTHER_DESCRIPTORS),
        };
        let clients = asked.unwrap_or(DEFAULT_MAX_CLIENTS).min(available.saturating_sub(observers));
        Self { clients: clients.max(1), peers }
    }
}

/// The reserved share of a port's connection limit is the limit divided by this number. Only IP addresses with fewer
/// than [`FEW_CONNECTIONS`] open connections may use that share, so that one address cannot lock out all others.
const RESERVED_SLOTS_DIVISOR: usize = 10;

/// An address with fewer open connections than this may use the reserved part of the connection limit.
const FEW_CONNECTIONS: usize = 8;

/// Enforces the connection limit of a port, across all of the port's listeners.
#[derive(Debug)]
pub struct ConnectionSlots {
    free: Arc<Semaphore>,
    /// How many connections each address has.
    addresses: Mutex<BTreeMap<IpAddr, usize>>,
    limit: usize,
    /// The port's name in messages: `clients`, `peers` or `observers`.
    audience: &'static str,
    full: Shortage,
    descriptors: Shortage,
    /// How many connections were rejected at the limit.
    refused: AtomicU64,
}

/// A permit that counts one connection against the port's connection limit until it is dropped.
#[derive(Debug)]
pub struct ConnectionSlot {
    _permit: OwnedSemaphorePermit,
    from: IpAddr,
    slots: Arc<ConnectionSlots>,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut addresses = lock(&self.slots.addresses);
        if let Entry::Occupied(mut count) = addresses.entry(self.from) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// The admission decision for a new connection.
pub enum SlotResult {
    /// The connection is within the limit and will be served.
    Served(ConnectionSlot, Charge),
    /// The connection limit is reached: requests other than probes receive an error.
    TurnedAway {
        /// The error's text.
        message: String,
        /// The name of the limit.
        limit: &'static str,
    },
}

impl ConnectionSlots {
    /// Creates `limit` slots for the port that messages call `audience`.
    pub fn new(audience: &'static str, limit: usize) -> Self {
        Self {
            free: Arc::new(Semaphore::new(limit)),
            addresses: Mutex::default(),
            limit,
            audience,
            full: Shortage::default(),
            descriptors: Shortage::default(),
            refused: AtomicU64::new(0),
        }
    }

    /// The number of open connections.
    pub fn taken(&self) -> usize {
        self.limit - self.free.available_permits()
    }

    /// How many connections were rejected at the limit.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Admits a connection from `from`. Returns `None` if the connection limit allows no more from that address.
    fn try_take(self: Arc<Self>, from: IpAddr) -> Option<ConnectionSlot> {
        let from = network(from);
        let mut addresses = lock(&self.addresses);
        let has = addresses.get(&from).copied().unwrap_or_default();
        if has >= FEW_CONNECTIONS && self.free.available_permits() <= self.limit / RESERVED_SLOTS_DIVISOR {
            return None;
        }
        let permit = Arc::clone(&self.free).try_acquire_owned().ok()?;
        *addresses.entry(from).or_default() += 1;
        drop(addresses);
        Some(ConnectionSlot { _permit: permit, from, slots: self })
    }

    /// Decides on a new connection. `charge` is `None` if there is no memory for it.
    pub fn take(self: Arc<Self>, from: IpAddr, charge: Option<Charge>) -> SlotResult {
        let audience = self.audience;
        let limit = self.limit;
        if self.descriptors.is_over() {
            info!("file descriptors available: connections from {audience} can be accepted again");
        }
        let has_memory = charge.is_some();
        if let Some(charge) = charge
            && let Some(slot) = Arc::clone(&self).try_take(from)
        {
            if self.full.is_over() {
                info!("below the connection limit; accepting new {audience} again");
            }
            return SlotResult::Served(slot, charge);
        }
        let limit = if has_memory { limit } else { self.taken() };
        self.refused.fetch_add(1, Ordering::Relaxed);
        if self.full.record() {
            warn!(limit, has_memory, "connection limit reached; rejecting new {audience}");
        }
        let source = if !has_memory {
            "the node's free memory is exhausted"
        } else if audience == CLIENTS {
            "--max-connections, capped by its file descriptors"
        } else {
            "no flag raises it"
        };
        let message = format!(
            "not applied: this node is at its limit of {limit} connections from {audience} \
             ({source}): use another node, or try again later"
        );
        let limit = if has_memory { "max-connections" } else { FreeMemory::LIMIT_NAME };
        SlotResult::TurnedAway { message, limit }
    }

    /// Logs that `accept` failed for lack of file descriptors, once per shortage.
    pub fn no_descriptor(&self, error: &std::io::Error) {
        if self.descriptors.record() {
            warn!(%error, "no connections from {} can be accepted: waiting for a free file descriptor", self.audience);
        }
    }
}

/// Tracks whether a resource is exhausted, so that only the start and the end of a shortage are logged.
#[derive(Debug, Default)]
struct Shortage(Mutex<Option<Instant>>);

impl Shortage {
    /// Records that the resource is exhausted. Returns whether this starts a new shortage.
    fn record(&self) -> bool {
        lock(&self.0).replace(Instant::now()).is_none()
    }

    /// Called when the resource is available. Returns whether that ends a shortage.
    fn is_over(&self) -> bool {
        let mut last = lock(&self.0);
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
            (1024, Some(5000), 864, 64),
            (1 << 20, Some(50_000), 50_000, 64),
            (u64::MAX, None, 10_000, 64),
            (10, None, 5, 1),
            (10, Some(8), 1, 1),
        ] {
            let shares = ConnectionLimits::new(descriptors, asked, false);
            assert_eq!(shares, ConnectionLimits { clients, peers }, "{descriptors}, {asked:?}");
        }
        for (descriptors, asked, clients) in
            [(1024, None, 416), (1024, Some(300), 300), (1024, Some(5000), 768), (1 << 20, None, 10_000)]
        {
            let limits = ConnectionLimits::new(descriptors, asked, true);
            assert_eq!(limits.clients, clients, "beside observers: {descriptors}, {asked:?}");
        }
    }

    #[test]
    fn one_address_cannot_take_the_last_slots() {
        let slots = Arc::new(ConnectionSlots::new("clients", 100));
        let greedy = IpAddr::from([10, 0, 0, 1]);
        let modest = IpAddr::from([10, 0, 0, 2]);
        let take = |from| Arc::clone(&slots).try_take(from);
        let mut taken: Vec<_> = (0..100).map_while(|_| take(greedy)).collect();
        assert_eq!(taken.len(), 90);
        let few: Vec<_> = (0..FEW_CONNECTIONS).map(|_| take(modest).expect("slots are reserved")).collect();
        assert!(take(modest).is_none(), "the address has used its reserved slots");
        drop(few);
        assert_eq!(slots.taken(), 90);
        taken.truncate(1);
        assert!(take(greedy).is_some());
        drop(taken);
        assert_eq!(*lock(&slots.addresses), BTreeMap::new());
    }

    #[test]
    fn a_shortage_is_reported_when_it_begins() {
        let shortage = Shortage::default();
        assert!(!shortage.is_over(), "no shortage has begun");
        assert!(shortage.record());
        assert!(!shortage.record(), "the shortage continues");
        assert!(!shortage.is_over(), "the cooldown has not passed");
        assert!(!shortage.record(), "a recurrence is the same shortage");
    }
}
