//! The sizes of the node's own buffers, which shrink with a memory limit below 4 GiB.
//!
//! They do not limit the load of clients, which draws on the free memory that the actor measures.

use lograft_kv::{LARGE_PAIR_BYTES, MAX_LARGE_RETURNED_BYTES};
use lograft_raft::{DEFAULT_MAX_APPEND_BYTES, DEFAULT_MAX_INFLIGHT_BYTES};

use crate::config::limits::{KIB, Limits, MAX_LIST_KEYS, MIB};
use crate::space::budget::{Budget, MIN_MEMORY_LIMIT_BYTES};

/// From this memory limit on, all buffers have their full size.
const FULL_SIZE_LIMIT_BYTES: u64 = 4 << 30;

/// Ceilings on buffers, which apply in addition to their own limits.
#[derive(Clone, Copy, Debug)]
pub struct BufferSizes {
    /// What the memory limit allows for one result.
    pub result_bytes: usize,
    /// The most that a transaction may return, within all limits.
    pub large_result_bytes: usize,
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
    /// The entries in flight to one peer.
    pub inflight_bytes: usize,
    /// The cached entries that a peer or the state machine still needs.
    pub entry_cache_bytes: usize,
    /// A log segment, unless the operator sets its size. A power of two. It bounds the entries that wait for the log
    /// thread, and the dirty pages, which a cgroup counts.
    pub segment_bytes: u64,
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

impl BufferSizes {
    /// Fits the buffers into `budget`. The largest request and response that `limits` allow always pass.
    pub fn new(budget: Budget, limits: &Limits) -> Self {
        let bytes = budget.scale_bytes();
        let inflight_bytes = (bytes / 128).clamp(DEFAULT_MAX_APPEND_BYTES, DEFAULT_MAX_INFLIGHT_BYTES);
        let result_bytes = (bytes / 64).max(limits.max_request_bytes / 2);

        // A large result is reserved at once, so it must fit into a user's response memory. Half of that leaves space
        // for the user's other requests.
        let share_bytes = (limits.max_pending_bytes / 2).min(result_bytes);
        let page_bytes = limits.largest_response_bytes() + MAX_LIST_KEYS as usize * LARGE_PAIR_BYTES;
        let large_result_bytes = share_bytes.max(page_bytes).min(MAX_LARGE_RETURNED_BYTES);

        Self {
            result_bytes,
            large_result_bytes,
            sort_bytes: (bytes / 16).max(limits.largest_write_bytes()),
            forward_bytes: (bytes / 8).max(limits.largest_write_bytes()),
            early_connection_bytes: bytes / 16,
            throttled_connections: bytes / (8 * MIB),
            // Well below any pressure.
            throttle_ceiling_bytes: budget.limit_bytes / 3 * 2,
            send_buffer_bytes: (bytes / (16 * KIB)).max(16 * KIB),
            // Just below a power of two, at which the library would double its buffer.
            read_bytes: if bytes == usize::MAX { bytes } else { 16 * KIB - 1 },
            peer_lane_bytes: bytes / 64,
            snapshot_entries: bytes as u64 / 256,
            inflight_bytes,
            entry_cache_bytes: 2 * inflight_bytes,
            segment_bytes: 1 << (bytes / 32).max(4 * MIB).ilog2(),
        }
    }

    /// What errors say about the source of [`Self::large_result_bytes`].
    pub const fn large_result_source(&self) -> &'static str {
        if self.large_result_bytes == MAX_LARGE_RETURNED_BYTES {
            "a fixed limit"
        } else if self.large_result_bytes < self.result_bytes {
            "see --max-pending-bytes"
        } else {
            "the most that the node's memory limit allows"
        }
    }
}

/// The full sizes, with the default limits.
impl Default for BufferSizes {
    fn default() -> Self {
        Self::new(Budget::default(), &Limits::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(limit_mib: u64, limits: &Limits) -> BufferSizes {
        BufferSizes::new(Budget { limit_bytes: limit_mib << 20, ..Budget::default() }, limits)
    }

    #[test]
    fn errors_name_a_flag_only_if_raising_it_helps() {
        let low = Limits { max_pending_bytes: 4 * MIB, ..Limits::default() };
        assert_eq!(sizes(256, &low).large_result_source(), "see --max-pending-bytes");
        assert_eq!(BufferSizes::default().large_result_source(), "see --max-pending-bytes");
        assert!(sizes(256, &Limits::default()).large_result_source().contains("memory limit"));

        let high = Limits { max_pending_bytes: 512 * MIB, ..Limits::default() };
        assert_eq!(sizes(0, &high).large_result_source(), "a fixed limit");
    }

    #[test]
    fn only_a_small_budget_shrinks_the_buffers_of_replication() {
        for (limit_mib, inflight_mib) in [(0, 8), (4096, 8), (256, 2), (96, 1)] {
            assert_eq!(sizes(limit_mib, &Limits::default()).inflight_bytes, inflight_mib * MIB);
        }
    }
}
