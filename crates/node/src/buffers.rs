//! Divides the [buffer part](Budget::buffer_bytes) of the memory budget.
//!
//! The shares add up to about twice that part, because they are rarely full together. If they are, the process runs short
//! of memory, and then refuses new large work beyond [`BufferShares::shortage_bytes`].
//!
//! Each share has a floor, so that one request, response or entry of the largest size always passes.

use lograft_kv::MAX_LARGE_RETURNED_BYTES;

use crate::budget::{Budget, MAX_BUFFER_BYTES};
use crate::limits::{KIB, Limits, MIB};

/// What errors call the memory for requests if the budget limits it, and not a flag.
pub const REQUEST_SHARE_NAME: &str = "the share of the node's memory limit for requests";

/// Ceilings on buffers, which apply in addition to their own limits. Those of memory pools are for one user: all users
/// together get a third more.
#[derive(Clone, Copy, Debug)]
pub struct BufferShares {
    /// The pool of unary requests, which also holds the keys of sorted ranges.
    pub request_bytes: usize,
    /// The part of that pool which large requests and busy connections leave to others.
    pub headroom_bytes: usize,
    /// The pool of open streams and their watches.
    pub stream_bytes: usize,
    /// The pool of pipelines.
    pub pipeline_bytes: usize,
    /// Each pool of unauthenticated requests.
    pub anonymous_bytes: usize,
    /// What all pools of a port may hold while the process is short of memory, before large work is refused.
    pub shortage_bytes: usize,
    /// The client connections, of about 30 KiB each.
    pub connections: usize,
    /// The connections that are throttled for a flood. The HTTP library keeps memory for their refused streams.
    pub throttled_connections: usize,
    /// More connections may be throttled briefly while the process uses less memory than this.
    pub throttle_ceiling_bytes: u64,
    /// What the HTTP library buffers of one unread response.
    pub send_buffer_bytes: usize,
    /// What the HTTP library reads from a connection at a time.
    pub read_bytes: usize,
    /// The entries from peers that wait for the event loop.
    pub peer_lane_bytes: usize,
    /// The entries between two snapshots. The Raft core keeps four bytes for each entry of the log.
    pub snapshot_entries: u64,
}

impl Limits {
    /// Sets the budget, and lowers the limits that exceed their share of it.
    #[must_use]
    pub fn within(self, budget: Budget) -> Self {
        let bytes = divisible_bytes(budget);
        let pending_bytes = self.pending_share_bytes(budget);
        let pending_requests = pending_requests_share(budget);
        let inflight_bytes = (bytes / 32).max(self.max_append_bytes);
        // A segment bounds the entries that wait for the log thread, and the dirty pages, which a cgroup counts.
        let segment_bytes = 1_u64 << (bytes / 8).max(4 * MIB).ilog2();

        Self {
            budget,
            max_pending_bytes: self.max_pending_bytes.min(pending_bytes),
            max_pending_requests: self.max_pending_requests.min(pending_requests),
            max_watches: self.max_watches.min(bytes / (8 * KIB)),
            max_inflight_bytes: self.max_inflight_bytes.min(inflight_bytes),
            entry_cache_bytes: self.entry_cache_bytes.min(2 * inflight_bytes),
            max_segment_bytes: self.max_segment_bytes.min(segment_bytes),
            min_segment_bytes: self.min_segment_bytes.min(segment_bytes),
            ..self
        }
    }

    /// What errors call `max_pending_bytes`. They name the flag only if raising it would help.
    pub fn pending_bytes_name(&self) -> &'static str {
        if self.max_pending_bytes < self.pending_share_bytes(self.budget) {
            "max-pending-bytes"
        } else {
            REQUEST_SHARE_NAME
        }
    }

    /// What errors call `max_pending_requests`. They name the flag only if raising it would help.
    pub fn pending_requests_name(&self) -> &'static str {
        if self.max_pending_requests < pending_requests_share(self.budget) {
            "max-pending-requests"
        } else {
            "the number of pending requests that the node's memory limit allows"
        }
    }

    /// What errors say about the source of [`Self::max_large_result_bytes`].
    pub fn large_result_source(&self) -> &'static str {
        let bytes = self.max_large_result_bytes();
        let raised = Self { max_pending_bytes: self.pending_share_bytes(self.budget), ..*self };
        if bytes == MAX_LARGE_RETURNED_BYTES {
            "a fixed limit"
        } else if bytes < raised.max_large_result_bytes() {
            "see --max-pending-bytes"
        } else {
            "the most that the node's memory limit allows"
        }
    }

    fn pending_share_bytes(&self, budget: Budget) -> usize {
        // This also sizes the response pools. With two responses, one stalled connection does not block the others.
        let largest_response_bytes = self.max_list_bytes.max(self.max_key_bytes + self.max_value_bytes);
        (divisible_bytes(budget) / 8).max(2 * largest_response_bytes).max(self.max_request_bytes)
    }

    /// The shares of the buffers that have no field here.
    #[inline]
    pub fn shares(&self) -> BufferShares {
        let bytes = divisible_bytes(self.budget);
        let headroom_bytes = bytes / 64;
        // A pending write is held twice, and has a head.
        let largest_write_bytes = 2 * self.max_request_bytes + MIB;

        BufferShares {
            request_bytes: (bytes / 4).max(largest_write_bytes + headroom_bytes),
            headroom_bytes,
            stream_bytes: (bytes / 4).max(largest_write_bytes),
            // Flow control needs this much to pause one pipeline.
            pipeline_bytes: (bytes / 8).max(8 * MIB),
            anonymous_bytes: (bytes / 64).max(2 * MIB),
            shortage_bytes: (self.budget.buffer_bytes() as usize / 4).max(largest_write_bytes),
            connections: bytes / (96 * KIB),
            throttled_connections: bytes / (2 * MIB),
            // Above the program with a full state, and well below any pressure.
            throttle_ceiling_bytes: self.budget.limit_bytes / 3 * 2,
            send_buffer_bytes: (bytes / 4096).max(16 * KIB),
            // Just below a power of two, at which the library would double its buffer.
            read_bytes: if bytes == usize::MAX { bytes } else { 16 * KIB - 1 },
            peer_lane_bytes: bytes / 16,
            snapshot_entries: bytes as u64 / 64,
        }
    }
}

fn pending_requests_share(budget: Budget) -> usize {
    // A user's keep-alives alone may take 512.
    (divisible_bytes(budget) / (64 * KIB)).max(1024)
}

/// The memory to divide. A full budget lowers nothing, so that flags can put a large machine to use.
#[inline]
fn divisible_bytes(budget: Budget) -> usize {
    match budget.buffer_bytes() {
        MAX_BUFFER_BYTES => usize::MAX,
        bytes => bytes as usize,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_a_flag_only_if_raising_it_helps() {
        let budget = Budget { limit_bytes: 256 << 20, ..Budget::default() };
        let low = Limits { max_pending_requests: 8, max_pending_bytes: 4 * MIB, ..Limits::default() };
        for limits in [Limits::default(), low.within(budget)] {
            assert_eq!(limits.pending_requests_name(), "max-pending-requests");
            assert_eq!(limits.large_result_source(), "see --max-pending-bytes");
        }

        let capped = Limits::default().within(budget);
        assert!(capped.pending_requests_name().contains("memory limit"));
        assert!(capped.large_result_source().contains("memory limit"));

        let high = Limits { max_pending_bytes: 512 * MIB, ..Limits::default() };
        assert_eq!(high.large_result_source(), "a fixed limit");
    }

    #[test]
    fn only_a_small_budget_lowers_the_limits() {
        let asked = Limits { max_watches: 1_000_000, ..Limits::default() };
        for limit_bytes in [0, 4 << 30] {
            let budget = Budget { limit_bytes, ..Budget::default() };
            assert_eq!(asked.within(budget), Limits { budget, ..asked });
        }

        let small = asked.within(Budget { limit_bytes: 320 << 20, ..Budget::default() });
        assert_eq!(small.max_pending_bytes, 10 * MIB);
        assert_eq!(small.max_watches, 10_240);
        assert_eq!(small.max_segment_bytes, 8 << 20, "a power of two");
    }
}
