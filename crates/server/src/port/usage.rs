//! Per-connection activity counters, which drive timeouts and throttling.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use lograft_actor::rate_limited_log::RateLimitedLog;
use tracing::warn;

/// The counters of one connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionUsage {
    from: Option<IpAddr>,
    /// How often connections of this port were throttled.
    pub(super) throttled: Arc<RateLimitedLog>,
    open: AtomicUsize,
    begun: AtomicUsize,
    /// The HTTP/2 frames received since the connection last did useful work, such as delivering a request body.
    idle_frames: AtomicUsize,
    /// The response bytes that the client has not read yet. Time is divided into periods of the unread-response
    /// timeout, and the two counters are used in alternate periods. If the older counter is not 0 at the end of a
    /// period, the client has stalled.
    unread_bytes: [AtomicUsize; 2],
    period: AtomicUsize,
}

/// A guard that counts a request as open, from the arrival of its headers until its response body is dropped.
#[derive(Debug)]
pub(super) struct OpenRequest(pub(super) Arc<ConnectionUsage>);

/// A guard that counts response bytes as not yet read by the client, until it is dropped.
#[derive(Debug)]
pub(super) struct Unread {
    usage: Arc<ConnectionUsage>,
    parity: usize,
    bytes: usize,
}

impl ConnectionUsage {
    pub(super) fn new(from: Option<IpAddr>, throttled: Arc<RateLimitedLog>) -> Self {
        Self { from, throttled, ..Self::default() }
    }

    pub(super) fn begin(self: &Arc<Self>) -> OpenRequest {
        self.begun.fetch_add(1, Ordering::Relaxed);
        self.open.fetch_add(1, Ordering::Relaxed);
        OpenRequest(Arc::clone(self))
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
    }

    /// Whether the connection must be throttled, because more than `limit` HTTP/2 frames have arrived since its flood
    /// counter was reset. If so, subtracts `forgiven` from the counter, so that this many frames can be read before the
    /// connection is throttled again.
    pub(super) fn is_flooding(&self, limit: usize, forgiven: usize) -> bool {
        if self.idle_frames.load(Ordering::Relaxed) <= limit {
            return false;
        }
        self.idle_frames.fetch_sub(forgiven, Ordering::Relaxed);
        self.throttled
            .record(|others| warn!(others, from = ?self.from, "throttling connection: HTTP/2 frame flood"));
        true
    }

    pub(super) fn unread(self: &Arc<Self>, bytes: usize) -> Unread {
        let parity = self.period.load(Ordering::Relaxed) % 2;
        self.unread_bytes[parity].fetch_add(bytes, Ordering::Relaxed);
        Unread { usage: Arc::clone(self), parity, bytes }
    }

    pub(super) fn unread_bytes(&self) -> usize {
        self.unread_bytes.iter().map(|bytes| bytes.load(Ordering::Relaxed)).sum()
    }

    /// Starts the next timeout period. Returns whether the client has left response bytes unread for a whole period.
    pub(super) fn next_period(&self) -> bool {
        let next = self.period.load(Ordering::Relaxed) + 1;
        // Read the previous period's counter first, because the next period reuses that counter.
        let is_stale = self.unread_bytes[next % 2].load(Ordering::Relaxed) > 0;
        self.period.store(next, Ordering::Relaxed);
        is_stale
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.usage.unread_bytes[self.parity].fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
