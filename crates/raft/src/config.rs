//! The core's settings: times in ticks, and bounds on what is in flight to a peer.

use lograft_types::{LogIndex, NodeId};

/// The election timeout: one second at 10 ms a tick.
pub const DEFAULT_ELECTION_TIMEOUT_TICKS: u32 = 100;
/// The time between heartbeats: 100 ms at 10 ms a tick.
pub const DEFAULT_HEARTBEAT_TICKS: u32 = 10;
/// The maximum bytes of entries in one message.
///
/// 1 MiB: large enough to amortize the per-message overhead, small enough not to delay heartbeats.
pub const DEFAULT_MAX_APPEND_BYTES: usize = 1 << 20;
/// The maximum number of entries in one message.
///
/// 4096: bounds the framing overhead of many small entries, which is up to 32 bytes each.
pub const DEFAULT_MAX_APPEND_ENTRIES: usize = 4096;
/// The maximum number of messages with entries in flight to a peer.
///
/// 64: keeps the pipeline full at one batch per millisecond and a round trip of tens of milliseconds.
pub const DEFAULT_MAX_INFLIGHT_MESSAGES: usize = 64;
/// The maximum bytes of entries in flight to a peer.
///
/// 8 MiB: saturates a gigabit link with a 60 ms round trip, and bounds the memory that a hung peer ties up.
pub const DEFAULT_MAX_INFLIGHT_BYTES: usize = 8 << 20;

/// The Raft settings of one node.
///
/// # Invariants
/// Checked by [`super::Raft::new`]: no time and no bound is 0, and the heartbeat interval is shorter than the election
/// timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// This node's id.
    pub id: NodeId,
    /// The index of the entry that added this node; 0 for an initial member. Absence from an earlier configuration
    /// does not mean that the node was removed.
    pub added_index: LogIndex,
    /// A follower stops trusting a leader that sends no request for this long, and a leader steps down if no majority
    /// responds for this long.
    pub election_timeout_ticks: u32,
    /// The time between a leader's heartbeats, and the first step of the election backoff. It should exceed a round
    /// trip.
    pub heartbeat_ticks: u32,
    /// The maximum bytes of entries in one message. A single larger entry is still sent, alone.
    pub max_append_bytes: usize,
    /// The maximum number of entries in one message.
    pub max_append_entries: usize,
    /// The maximum number of messages with entries in flight to a peer.
    pub max_inflight_messages: usize,
    /// No message with entries is sent to a peer while at least this many bytes of entries are in flight to it.
    pub max_inflight_bytes: usize,
}

impl Config {
    /// Returns the default settings for an initial member with this id.
    pub const fn new(id: NodeId) -> Self {
        Self {
            id,
            added_index: LogIndex::ZERO,
            election_timeout_ticks: DEFAULT_ELECTION_TIMEOUT_TICKS,
            heartbeat_ticks: DEFAULT_HEARTBEAT_TICKS,
            max_append_bytes: DEFAULT_MAX_APPEND_BYTES,
            max_append_entries: DEFAULT_MAX_APPEND_ENTRIES,
            max_inflight_messages: DEFAULT_MAX_INFLIGHT_MESSAGES,
            max_inflight_bytes: DEFAULT_MAX_INFLIGHT_BYTES,
        }
    }

    pub(super) fn check(&self) {
        assert!(self.heartbeat_ticks > 0, "heartbeat_ticks must be above 0");
        assert!(
            self.heartbeat_ticks < self.election_timeout_ticks,
            "heartbeat_ticks ({}) must be below election_timeout_ticks ({}), or heartbeats cannot prevent elections",
            self.heartbeat_ticks,
            self.election_timeout_ticks
        );
        assert!(self.max_append_bytes > 0, "max_append_bytes must be above 0");
        assert!(self.max_append_entries > 0, "max_append_entries must be above 0");
        assert!(self.max_inflight_messages > 0, "max_inflight_messages must be above 0");
        assert!(self.max_inflight_bytes > 0, "max_inflight_bytes must be above 0");
    }
}
