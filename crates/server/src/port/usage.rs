//! Per-connection activity counters, which drive timeouts and throttling.

use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use futures_util::task::AtomicWaker;
use lograft_admission::free_memory::FreeMemory;
use lograft_os::process::anonymous_bytes;
use lograft_runtime::rate_limited_log::RateLimitedLog;
use lograft_service::Reservation;
use tokio::sync::Semaphore;
use tracing::warn;

/// Bounds the HTTP/2 streams of a port that hold memory without a reservation: those that have not reached admission
/// control yet, and those that it has refused.
#[derive(Debug)]
pub(super) struct PortUsage {
    /// The streams whose task has not run yet.
    pub(super) unstarted: AtomicUsize,
    /// Each connection that waits for those streams to start holds a clone.
    pub(super) held_back: Arc<()>,
    /// One permit for each connection that may be throttled indefinitely. A series of refusals counts as a flood.
    pub(super) throttle_slots: Arc<Semaphore>,
    /// A connection is throttled without a slot only while the process uses less memory than this.
    pub(super) throttle_ceiling_bytes: u64,
    /// The size limit of one read. The HTTP library grows a connection's buffer whenever a read fills it.
    pub(super) max_read_bytes: u64,
    /// The memory that the buffers of connections draw on; `None` on a port that sheds none.
    pub(super) free_memory: Option<Arc<FreeMemory>>,
}

impl PortUsage {
    pub(super) fn new(max_throttled: usize) -> Self {
        Self {
            unstarted: AtomicUsize::new(0),
            held_back: Arc::default(),
            throttle_slots: Arc::new(Semaphore::new(max_throttled)),
            throttle_ceiling_bytes: 0,
            max_read_bytes: u64::MAX,
            free_memory: None,
        }
    }

    /// Counts bytes that enter a connection's buffers. Fails, which closes the connection, if memory is exhausted.
    pub(super) fn transfer(&self, bytes: usize) -> io::Result<()> {
        if bytes > 0 && self.free_memory.as_ref().is_some_and(|memory| !memory.admits_transfer(bytes)) {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        Ok(())
    }
}

impl Default for PortUsage {
    fn default() -> Self {
        Self::new(Semaphore::MAX_PERMITS)
    }
}

/// The counters of one connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionUsage {
    from: Option<IpAddr>,
    /// How often connections of this port were throttled.
    pub(super) throttled: Arc<RateLimitedLog>,
    pub(super) port: Arc<PortUsage>,
    open: AtomicUsize,
    begun: AtomicUsize,
    /// The HTTP/2 frames received since the connection last did useful work, such as delivering a request body.
    idle_frames: AtomicUsize,
    /// The pauses without a throttle slot since the connection last did useful work.
    slotless_pauses: AtomicUsize,
    /// The responses of all requests.
    pub(super) unread: UnreadBytes,
    /// The request that began last.
    started: Mutex<Weak<RequestUsage>>,
}

/// Response bytes that the client has not read yet, by the period of time in which they were produced.
#[derive(Debug, Default)]
pub(super) struct UnreadBytes {
    bytes: [AtomicUsize; 3],
    period: AtomicUsize,
}

/// The counters of one request.
#[derive(Debug)]
pub(super) struct RequestUsage {
    pub(super) connection: Arc<ConnectionUsage>,
    pub(super) unread: UnreadBytes,
    /// Woken whenever bytes have been read.
    pub(super) on_read: AtomicWaker,
    /// Set once the response has begun, if the request was admitted.
    pub(super) reservation: OnceLock<Reservation>,
}

/// A guard that counts a request as open, from the arrival of its headers until its response body is dropped.
#[derive(Debug)]
pub(super) struct OpenRequest(pub(super) Arc<RequestUsage>);

/// A guard that counts response bytes as not yet read by the client, until it is dropped.
#[derive(Debug)]
pub(super) struct Unread {
    request: Arc<RequestUsage>,
    /// The counters that hold the bytes: the request's, and the connection's.
    slots: [usize; 2],
    bytes: usize,
}

impl ConnectionUsage {
    pub(super) fn new(from: Option<IpAddr>, throttled: Arc<RateLimitedLog>, port: Arc<PortUsage>) -> Self {
        Self { from, throttled, port, ..Self::default() }
    }

    pub(super) fn begin(self: &Arc<Self>) -> OpenRequest {
        self.begun.fetch_add(1, Ordering::Relaxed);
        self.open.fetch_add(1, Ordering::Relaxed);
        let connection = Arc::clone(self);
        let unread = UnreadBytes::default();
        let on_read = AtomicWaker::new();
        let request = Arc::new(RequestUsage { connection, unread, on_read, reservation: OnceLock::new() });
        *self.started.lock().unwrap_or_else(PoisonError::into_inner) = Arc::downgrade(&request);
        OpenRequest(request)
    }

    /// Returns the request that began last, unless it has ended.
    pub(super) fn last_request(&self) -> Option<Arc<RequestUsage>> {
        self.started.lock().unwrap_or_else(PoisonError::into_inner).upgrade()
    }

    /// Returns the number of open requests, and the total number ever started.
    pub(super) fn requests(&self) -> (usize, usize) {
        (self.open.load(Ordering::Relaxed), self.begun.load(Ordering::Relaxed))
    }

    pub(super) fn count_frames(&self, frames: usize) {
        self.idle_frames.fetch_add(frames, Ordering::Relaxed);
    }

    /// Resets the flood counter after the connection did useful work.
    pub(super) fn reset_flood_counter(&self) {
        self.idle_frames.store(0, Ordering::Relaxed);
        self.slotless_pauses.store(0, Ordering::Relaxed);
    }

    /// Counts a pause without a throttle slot. Returns whether it is within `limit`, and memory is plentiful.
    pub(super) fn admit_slotless_pause(&self, limit: usize) -> bool {
        let earlier = self.slotless_pauses.fetch_add(1, Ordering::Relaxed);
        // A flood of frames reserves nothing, so the last measurement may be a second old. A failed one yields 0.
        earlier < limit && (1..self.port.throttle_ceiling_bytes).contains(&anonymous_bytes())
    }

    /// Whether the connection must be throttled, because more than `limit` HTTP/2 frames have arrived since its flood
    /// counter was reset. If so, subtracts `forgiven` from the counter, so that this many frames can be read before the
    /// connection is throttled again.
    pub(super) fn is_flooding(&self, limit: usize, forgiven: usize) -> bool {
        if self.idle_frames.load(Ordering::Relaxed) <= limit {
            return false;
        }
        self.idle_frames.fetch_sub(forgiven, Ordering::Relaxed);
        self.throttled.record(|others| {
            let from = self.from.map(tracing::field::display);
            warn!(others, from, "throttling connection: too many rejected requests or HTTP/2 frames")
        });
        true
    }
}

impl UnreadBytes {
    /// Counts bytes in the current period, and returns its slot.
    fn add(&self, bytes: usize) -> usize {
        let slot = self.period.load(Ordering::Relaxed) % self.bytes.len();
        self.bytes[slot].fetch_add(bytes, Ordering::Relaxed);
        slot
    }

    pub(super) fn total(&self) -> usize {
        self.bytes.iter().map(|bytes| bytes.load(Ordering::Relaxed)).sum()
    }

    /// Starts the next period. Returns for how many whole periods the oldest bytes have been unread: 0, 1 or 2.
    pub(super) fn next_period(&self) -> usize {
        let next = self.period.load(Ordering::Relaxed) + 1;
        // Read the counters first, because the next period reuses the oldest.
        let has_age =
            |age: &usize| self.bytes[(next + 2 - age) % self.bytes.len()].load(Ordering::Relaxed) > 0;
        let age = [2, 1].into_iter().find(has_age).unwrap_or(0);
        self.period.store(next, Ordering::Relaxed);
        age
    }
}

impl RequestUsage {
    pub(super) fn count_unread(self: &Arc<Self>, bytes: usize) -> Unread {
        let slots = [self.unread.add(bytes), self.connection.unread.add(bytes)];
        Unread { request: Arc::clone(self), slots, bytes }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.connection.open.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        for (unread, slot) in
            [&self.request.unread, &self.request.connection.unread].into_iter().zip(self.slots)
        {
            unread.bytes[slot].fetch_sub(self.bytes, Ordering::Relaxed);
        }
        self.request.on_read.wake();
    }
}
