//! The limits that operators set, and the fixed limits that several crates share.
//!
//! Other settings are in [`crate::config::settings`]. What follows from the memory limit is in [`crate::space::buffer_sizes`].
//!
//! A node applies its limits to requests from its own clients. Requests from peers were admitted under another node's
//! limits, so they are checked only against this module's constants, which are the same on every node.

use lograft_kv::{Command, MAX_TIME_BYTES};
use lograft_raft::{DEFAULT_MAX_APPEND_BYTES, DEFAULT_MAX_APPEND_ENTRIES};

/// The limits of one node. Each is a flag of `lograft serve`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The longest key, in bytes.
    pub max_key_bytes: usize,
    /// The longest value, in bytes.
    pub max_value_bytes: usize,
    /// The largest client request, in bytes on the wire.
    pub max_request_bytes: usize,
    /// The most comparisons of a transaction, and the most operations in each of its branches. As in etcd, a nested
    /// transaction gets this limit minus the longest list of each transaction around it.
    pub max_txn_ops: usize,
    /// How many client requests may wait for a response at a time.
    pub max_pending_requests: usize,
    /// The most bytes of keys and values in all pending client requests together.
    pub max_pending_bytes: usize,
    /// The longest request timeout in milliseconds, regardless of the client's deadline.
    pub request_timeout_ms: u64,
    /// The most watches of a user or client address on this node. The limit for all together is 4/3 of this value.
    pub max_watches: usize,
    /// The most leases that a single user may hold. The limit for all users together is 4/3 of this value. A new leader
    /// starts the timers of all leases at once, which blocks its event loop. Keys with a TTL do not count.
    pub max_leases: usize,
    /// The longest TTL of a lease, in milliseconds.
    pub max_lease_ttl_ms: u64,
    /// The size of the data from which on the leader accepts only deletions, in bytes; 0 for no quota.
    pub quota_bytes: u64,
    /// `--memory-limit` in bytes; `None` if only the cgroup and the machine limit the memory.
    pub max_memory_bytes: Option<u64>,
}

impl Limits {
    /// The memory of the largest pending write. It is held twice, and has a head.
    pub const fn largest_write_bytes(&self) -> usize {
        2 * self.max_request_bytes + MIB
    }

    /// The most bytes of keys and values in the response to a Get or a List.
    pub fn largest_response_bytes(&self) -> usize {
        MAX_LIST_BYTES.max(self.max_key_bytes + self.max_value_bytes)
    }

    /// The most comparisons and operations in a transaction, including nested ones. It bounds the time to validate,
    /// authorize and apply one.
    pub fn max_total_txn_ops(&self) -> usize {
        /// Enough for 128 nested transactions of 127 operations.
        const MIN_TOTAL_OPS: usize = 16_384;
        (4 * self.max_txn_ops).max(MIN_TOTAL_OPS)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_key_bytes: 4 * KIB,
            max_value_bytes: MIB + MIB / 2,
            max_request_bytes: 2 * MIB,
            max_txn_ops: 128,
            max_pending_requests: 4096,
            max_pending_bytes: 64 * MIB,
            request_timeout_ms: 5000,
            max_watches: 10_000,
            max_leases: 200_000,
            max_lease_ttl_ms: 9_000_000_000_000,
            quota_bytes: 0,
            max_memory_bytes: None,
        }
    }
}

/// The most keys in one List response. Also the page size of a request whose limit is 0.
///
/// 1000: the node builds such a page in well under a millisecond. Clients fetch longer results page by page.
pub const MAX_LIST_KEYS: u32 = 1000;
/// The most bytes of keys and values in one List response. A longer result is truncated and flagged as having more.
/// At least one key is always returned.
///
/// 3 MiB: gRPC clients accept 4 MiB by default.
pub const MAX_LIST_BYTES: usize = 3 * MIB;
/// The most entries in a large page of changes or diffs. Only about as many fit into [`MAX_LIST_BYTES`].
/// Clients rely on this maximum, so it must not grow.
pub const MAX_LARGE_PAGE_CHANGES: u32 = 6000;

/// The most that `max_key_bytes` can be set to.
pub const LARGEST_KEY_BYTES: usize = MIB;
/// The most that `max_value_bytes` can be set to.
pub use lograft_types::LARGEST_VALUE_BYTES;
/// The largest command that any node admits to the log. The extra 1 KiB covers the lease, conditions and request ID.
pub const LARGEST_COMMAND_BYTES: usize =
    Command::max_encoded_bytes(LARGEST_KEY_BYTES, LARGEST_VALUE_BYTES) + KIB;
/// The largest payload of a log entry: a command with the leader's time.
pub const LARGEST_ENTRY_BYTES: usize = LARGEST_COMMAND_BYTES + MAX_TIME_BYTES;
/// The largest message between peers, in bytes on the wire. Any single entry fits, and so does any batch of the
/// Raft core. They must fit, because the receiver would reject a larger message on every retry, which would stall
/// replication.
pub const MAX_PEER_MESSAGE_BYTES: usize = LARGEST_ENTRY_BYTES + MIB;

// An entry takes at most 32 more bytes on the wire, for its id, tags and lengths.
const _: () =
    assert!(DEFAULT_MAX_APPEND_BYTES + DEFAULT_MAX_APPEND_ENTRIES * 32 + KIB <= MAX_PEER_MESSAGE_BYTES);

/// 2^10 bytes.
pub const KIB: usize = 1 << 10;
/// 2^20 bytes.
pub const MIB: usize = 1 << 20;

pub use lograft_kv::MIN_HISTORY_BYTES;
