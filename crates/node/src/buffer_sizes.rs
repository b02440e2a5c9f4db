//! The sizes of the node's own buffers, which shrink with a memory limit below 4 GiB.
//!
//! They do not limit the load of clients, which draws on the free memory that the actor measures.

use lograft_kv::MAX_LARGE_RETURNED_BYTES;

use crate::budget::{Budget, MIN_MEMORY_LIMIT_BYTES};
use crate::limits::{KIB, Limits, MIB};

/// From this memory limit on, all buffers have their full size.
const FULL_SIZE_LIMIT_BYTES: u64 = 4 << 30;

/// Ceilings on buffers, which apply in addition to their own limits.
#[derive(Clone, Copy, Debug)]
pub struct BufferSizes {
    /// The result of one large transaction.
    pub result_bytes: usize,
    /// The keys of one sorted range.
    pub sort_bytes: usize,
    /// The forwarded requests that wait for the link to a peer. They can outlast their clients.
    pub forward_bytes: usize,
    /// The connections of one address to a node that is starting, and does not measure its memory yet.
    pub early_connection_bytes: usize,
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

impl Budget {
    /// The size from which buffers are derived: the limit, or `usize::MAX` if they have their full size.
    #[inline]
    pub fn scale_bytes(self) -> usize {
        match self.limit_bytes {
            0 | FULL_SIZE_LIMIT_BYTES.. => usize::MAX,
            limit_bytes => limit_bytes.max(MIN_MEMORY_LIMIT_BYTES) as usize,
        }
    }
}

impl Limits {
    /// Sets the budget, and fits the buffers of the log into it.
    #[must_use]
    pub fn within(self, budget: Budget) -> Self {
        let bytes = budget.scale_bytes();
        let inflight_bytes = (bytes / 128).max(self.max_append_bytes);
        // A segment bounds the entries that wait for the log thread, and the dirty pages, which a cgroup counts.
        let segment_bytes = 1_u64 << (bytes / 32).max(4 * MIB).ilog2();

        Self {
            budget,
            max_inflight_bytes: self.max_inflight_bytes.min(inflight_bytes),
            entry_cache_bytes: self.entry_cache_bytes.min(2 * inflight_bytes),
            max_segment_bytes: self.max_segment_bytes.min(segment_bytes),
            min_segment_bytes: self.min_segment_bytes.min(segment_bytes),
            ..self
        }
    }

    /// What errors say about the source of [`Self::max_large_result_bytes`].
    pub fn large_result_source(&self) -> &'static str {
        let bytes = self.max_large_result_bytes();
        if bytes == MAX_LARGE_RETURNED_BYTES {
            "a fixed limit"
        } else if bytes < self.buffer_sizes().result_bytes {
            "see --max-pending-bytes"
        } else {
            "the most that the node's memory limit allows"
        }
    }

    /// The memory of the largest pending write. It is held twice, and has a head.
    pub const fn largest_write_bytes(&self) -> usize {
        2 * self.max_request_bytes + MIB
    }

    /// The sizes of the buffers that have no field here.
    #[inline]
    pub fn buffer_sizes(&self) -> BufferSizes {
        let bytes = self.budget.scale_bytes();
        BufferSizes {
            result_bytes: (bytes / 64).max(self.max_request_bytes / 2),
            sort_bytes: (bytes / 16).max(self.largest_write_bytes()),
            forward_bytes: (bytes / 8).max(self.largest_write_bytes()),
            early_connection_bytes: bytes / 16,
            throttled_connections: bytes / (8 * MIB),
            // Well below any pressure.
            throttle_ceiling_bytes: self.budget.limit_bytes / 3 * 2,
            send_buffer_bytes: (bytes / (16 * KIB)).max(16 * KIB),
            // Just below a power of two, at which the library would double its buffer.
            read_bytes: if bytes == usize::MAX { bytes } else { 16 * KIB - 1 },
            peer_lane_bytes: bytes / 64,
            snapshot_entries: bytes as u64 / 256,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_a_flag_only_if_raising_it_helps() {
        let budget = Budget { limit_bytes: 256 << 20, ..Budget::default() };
        let low = Limits { max_pending_bytes: 4 * MIB, ..Limits::default() };
        for limits in [Limits::default(), low.within(budget)] {
            assert_eq!(limits.large_result_source(), "see --max-pending-bytes");
        }
        assert!(Limits::default().within(budget).large_result_source().contains("memory limit"));

        let high = Limits { max_pending_bytes: 512 * MIB, ..Limits::default() };
        assert_eq!(high.large_result_source(), "a fixed limit");
    }

    #[test]
    fn a_small_budget_shrinks_the_buffers_of_the_log_and_no_limit_on_clients() {
        let asked = Limits { max_watches: 1_000_000, ..Limits::default() };
        for limit_bytes in [0, 4 << 30] {
            let budget = Budget { limit_bytes, ..Budget::default() };
            assert_eq!(asked.within(budget), Limits { budget, ..asked });
        }

        let small = asked.within(Budget { limit_bytes: 320 << 20, ..Budget::default() });
        assert_eq!(small.max_pending_bytes, asked.max_pending_bytes);
        assert_eq!(small.max_watches, asked.max_watches);
        assert_eq!(small.max_segment_bytes, 8 << 20, "a power of two");
    }
}
