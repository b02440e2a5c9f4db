//! Every limit of a node, with its unit and default. Operators set some with flags. The others are fixed in production,
//! and are fields only so that tests and the simulator can lower them.
//!
//! A node applies its limits to requests from its own clients. Requests from peers were admitted under another node's
//! limits, so they are checked only against this module's constants, which are the same on every node.

pub use lograft_kv::PermissionRules;
use lograft_kv::{Command, MAX_LARGE_RETURNED_BYTES, MAX_TIME_BYTES};

use crate::budget::Budget;

/// Limits of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    // Operator settings: each is a flag of `lograft serve`.
    /// The longest key, in bytes.
    pub max_key_bytes: usize,
    /// The longest value, in bytes.
    pub max_value_bytes: usize,
    /// The largest client request, in bytes on the wire.
    pub max_request_bytes: usize,
    /// The most comparisons of a transaction, and the most operations in each of its branches. As in etcd, a nested
    /// transaction gets this limit minus the longest list of each transaction around it.
    pub max_txn_ops: usize,
    /// Whether etcd's Txn call must be empty, as with its `--max-txn-ops=0`. [`Self::max_txn_ops`] cannot be 0, because
    /// ranges and locks run as transactions too.
    pub refuses_etcd_txns: bool,
    /// Whether transactions may be [large](lograft_kv::Txn::is_large), and have more nested operations.
    pub allows_large_txns: bool,
    /// How many client requests may wait for a response at a time.
    pub max_pending_requests: usize,
    /// The most bytes of keys and values in all pending client requests together.
    pub max_pending_bytes: usize,
    /// The longest request timeout in milliseconds, regardless of the client's deadline.
    pub request_timeout_ms: u64,
    /// The most watches of a user or client address on this node. The limit for all together is 4/3 of this value.
    pub max_watches: usize,
    /// The most leases that a single user may hold. The limit for all users together is 4/3 of this value. A new leader
    /// starts the timers of all leases at once, which blocks its event loop.
    pub max_leases: usize,
    /// The longest TTL of a lease, in milliseconds.
    pub max_lease_ttl_ms: u64,
    /// Whether a new leader keeps the deadlines of leases that are in the log. Otherwise each lease gets its full TTL.
    pub keeps_lease_deadlines: bool,
    /// The maximum size of a log segment in bytes, a power of two. Each new segment is twice as large as the previous
    /// one until it reaches this size. Segments stop growing earlier on a small disk.
    pub max_segment_bytes: u64,

    /// The minimum number of entries between two snapshots, unless `max_log_growth_bytes` is reached first. At least 1.
    pub snapshot_count: u64,
    /// The size of the data from which on the leader accepts only deletions, in bytes; 0 for no quota.
    pub quota_bytes: u64,
    /// `--memory-limit` in bytes; `None` if only the cgroup and the machine limit the memory.
    pub max_memory_bytes: Option<u64>,
    /// The lowest of those limits when the node started. See [`Self::within`].
    pub budget: Budget,
    /// How much history the leader keeps when it compacts; `None` if it never does.
    pub auto_compaction: Option<AutoCompaction>,
    /// How often an idle watch of etcd's API reports progress if its client has asked for that, in milliseconds.
    pub progress_notify_ms: u64,
    /// The most learners that etcd's API adds.
    pub max_learners: usize,
    /// Whether etcd's API refuses the membership changes that could cost an etcd cluster its quorum.
    pub strict_reconfig_check: bool,
    /// A login ends when its token has been unused for this many seconds.
    pub auth_token_ttl_s: u64,
    /// Whether `auth_token_ttl_s` counts from the login instead, as with etcd's JWTs.
    pub is_auth_token_ttl_fixed: bool,
    /// The permission rules that this node chooses if it leads a cluster that has not settled them yet.
    pub initial_permission_rules: PermissionRules,
    /// The cost of new password hashes, from 4 to 31. Each step doubles the time.
    pub bcrypt_cost: u32,
    /// Whether passwords and tokens are accepted from other machines without TLS.
    pub allows_plaintext_auth: bool,
    /// Whether the metrics that are not named `lograft_…` can be read without a login.
    pub has_public_metrics: bool,
    /// Whether `/readyz` also fails on a learner, and during an alarm for corruption.
    pub has_strict_readiness: bool,
    /// Compaction keeps this many bytes of the latest entries for the continuous backup, unless disk space is low.
    pub min_log_bytes: u64,

    // Constants that no operator needs to change.
    /// An entry that changes or compares more keys than this is applied on another thread.
    ///
    /// 5,000: deleting that many keys takes about ten milliseconds, during which heartbeats would be delayed.
    pub long_entry_keys: usize,
    /// The target size of a watch response in bytes. Whole revisions are added until the response reaches this size.
    ///
    /// 64 KiB: the chunk size of the HTTP library.
    pub watch_response_bytes: usize,
    /// The minimum number of bytes appended to the log between two snapshots. For a large store, the minimum rises to a
    /// fixed fraction of the store's size.
    ///
    /// 16 MiB: a small state is not rewritten after every few writes.
    pub min_snapshot_bytes: u64,
    /// The number of bytes appended to the log that triggers a snapshot even before `snapshot_count` entries. For a
    /// large store, the threshold rises to a fixed fraction of the store's size.
    ///
    /// 64 MiB: bounds the log when values are large, so that few entries take much space.
    pub max_log_growth_bytes: u64,
    /// The size of the first segment; segments double from there. A power of two, at most `max_segment_bytes`.
    ///
    /// 1 MiB: a new node preallocates it quickly, and a small cluster needs little disk space.
    pub min_segment_bytes: u64,
    /// The most keys in one List response. Also the page size of a request whose limit is 0.
    ///
    /// 1000: the node builds such a page in well under a millisecond. Clients fetch longer results page by page.
    pub max_list_keys: u32,
    /// The most bytes of keys and values in one List response. A longer result is truncated and flagged as having more.
    /// At least one key is always returned.
    ///
    /// 3 MiB: gRPC clients accept 4 MiB by default.
    pub max_list_bytes: usize,
    /// The most bytes of entries in one message to a peer. A single larger entry is sent alone.
    ///
    /// 1 MiB: large enough to amortize the per-message overhead, small enough not to delay heartbeats.
    pub max_append_bytes: usize,
    /// The most entries in one message to a peer.
    ///
    /// 4096: bounds the framing overhead of many small entries, which is up to 32 bytes each.
    pub max_append_entries: usize,
    /// How many messages with entries may be in flight to a peer at a time.
    ///
    /// 64: keeps the pipeline full at one batch per millisecond and a round trip of tens of milliseconds.
    pub max_inflight_messages: usize,
    /// How many bytes of entries may be in flight to a peer at a time.
    ///
    /// 8 MiB: saturates a gigabit link with a 60 ms round trip, and bounds the memory that a hung peer ties up.
    pub max_inflight_bytes: usize,
    /// The most unanswered requests on one peer stream. Further requests stay unread in the connection.
    ///
    /// 1024: far more appends than a leader keeps in flight, and a quarter of the requests that a node may forward.
    pub max_stream_requests: usize,
    /// The most bytes of entries that the node applies, or reads from the log to apply, per pass of its event loop.
    ///
    /// 1 MiB takes a few milliseconds, so a node that is catching up does not delay its heartbeats.
    pub max_turn_bytes: usize,
    /// The size limit of the cache of entries that a peer or the state machine still needs.
    ///
    /// 16 MiB: twice what may be in flight to a peer, so a peer that keeps up never makes the leader read its disk.
    pub entry_cache_bytes: usize,
    /// How long a learner must stay caught up before it is promoted to voter. Milliseconds.
    ///
    /// 2000: much longer than a network hiccup, and too short for an operator to notice.
    pub promote_after_ms: u64,
    /// The age in milliseconds at which tombstones expire. A watch that was disconnected for longer may have to resync.
    ///
    /// One week: a client that was offline over a holiday can still resume its watch.
    pub tombstone_retention_ms: u64,
    /// The tolerated difference in clock rate between machines. The leader extends each lease by this percentage.
    ///
    /// 1%: the rates of real clocks differ by less than 0.1%, even while NTP is slewing one of them.
    pub clock_drift_percent: u64,
}

/// The history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// The revisions of this many milliseconds.
    Periodic(u64),
    /// This many revisions before the current one.
    Revisions(u64),
}

impl Limits {
    /// The most bytes that a large transaction may return. They are reserved at once, so they must fit into a user's
    /// response memory. Half of that leaves space for the user's other requests.
    pub fn max_large_result_bytes(&self) -> usize {
        let largest_response_bytes = self.max_list_bytes.max(self.max_key_bytes + self.max_value_bytes);
        let bytes = (self.max_pending_bytes / 2).min(self.buffer_sizes().result_bytes);
        bytes.max(largest_response_bytes).min(MAX_LARGE_RETURNED_BYTES)
    }

    /// The most comparisons and operations in a transaction, including nested ones. It bounds the time to validate,
    /// authorize and apply one.
    pub const fn max_total_txn_ops(&self) -> usize {
        /// Enough for 128 nested transactions of 127 operations.
        const LARGE_TXN_OPS: usize = 16_384;
        let operations = 4 * self.max_txn_ops;
        if self.allows_large_txns && operations < LARGE_TXN_OPS { LARGE_TXN_OPS } else { operations }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_key_bytes: 4 * KIB,
            max_value_bytes: MIB + MIB / 2,
            max_request_bytes: 2 * MIB,
            max_txn_ops: 128,
            refuses_etcd_txns: false,
            allows_large_txns: false,
            max_pending_requests: 4096,
            max_pending_bytes: 64 * MIB,
            request_timeout_ms: 5000,
            max_watches: 10_000,
            max_leases: 200_000,
            max_lease_ttl_ms: 9_000_000_000_000,
            keeps_lease_deadlines: true,
            max_segment_bytes: 64 * MIB as u64,
            snapshot_count: 100_000,
            quota_bytes: 0,
            max_memory_bytes: None,
            budget: Budget::default(),
            auto_compaction: None,
            progress_notify_ms: 10_000,
            max_learners: 1,
            strict_reconfig_check: true,
            auth_token_ttl_s: 300,
            is_auth_token_ttl_fixed: false,
            initial_permission_rules: PermissionRules::Lograft,
            bcrypt_cost: 10,
            allows_plaintext_auth: false,
            has_public_metrics: false,
            has_strict_readiness: false,
            min_log_bytes: 0,
            long_entry_keys: 5_000,
            watch_response_bytes: 64 * KIB,
            min_snapshot_bytes: 16 * MIB as u64,
            max_log_growth_bytes: 64 * MIB as u64,
            min_segment_bytes: MIB as u64,
            max_list_keys: 1000,
            max_list_bytes: 3 * MIB,
            max_append_bytes: MIB,
            max_append_entries: 4096,
            max_inflight_messages: 64,
            max_inflight_bytes: 8 * MIB,
            max_stream_requests: 1024,
            max_turn_bytes: MIB,
            entry_cache_bytes: 16 * MIB,
            promote_after_ms: 2_000,
            tombstone_retention_ms: 7 * 24 * 3_600_000,
            clock_drift_percent: 1,
        }
    }
}

/// The most that `max_key_bytes` can be set to.
pub const LARGEST_KEY_BYTES: usize = MIB;
/// The most that `max_value_bytes` can be set to.
pub use lograft_types::LARGEST_VALUE_BYTES;
/// The largest command that any node admits to the log. The extra 1 KiB covers the lease, conditions and request ID.
pub const LARGEST_COMMAND_BYTES: usize =
    Command::max_encoded_bytes(LARGEST_KEY_BYTES, LARGEST_VALUE_BYTES) + KIB;
/// The largest payload of a log entry: a command with the leader's time.
pub const LARGEST_ENTRY_BYTES: usize = LARGEST_COMMAND_BYTES + MAX_TIME_BYTES;
/// The largest message between peers, in bytes on the wire. Any single entry fits, and so does any batch within
/// `max_append_bytes` and `max_append_entries`. They must fit, because the receiver would reject a larger message on
/// every retry, which would stall replication.
pub const MAX_PEER_MESSAGE_BYTES: usize = LARGEST_ENTRY_BYTES + MIB;

/// 2^10 bytes.
pub const KIB: usize = 1 << 10;
/// 2^20 bytes.
pub const MIB: usize = 1 << 20;

pub use lograft_kv::MIN_HISTORY_BYTES;
