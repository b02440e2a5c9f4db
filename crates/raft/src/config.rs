//! The core's settings: times in ticks, and bounds on what is in flight to a peer.

use lograft_types::{LogIndex, NodeId};

/// The election timeout: one second at 10 ms a tick.
pub const DEFAULT_ELECTION_TIMEOUT_TICKS: u32 = 100;
/// The time between heartbeats: 100 ms at 10 ms a tick.
pub const DEFAULT_HEARTBEAT_TICKS: u32 = 10;
/// The maximum bytes of entries in one message.
pub const DEFAULT_MAX_APPEND_BYTES: usize = 1 << 20;
/// The maximum number of entries in one message.
pub const DEFAULT_MAX_APPEND_ENTRIES: usize = 4096;
/// The maximum number of messages with entries in flight to a peer.
pub const DEFAULT_MAX_INFLIGHT_MESSAGES: usize = 64;
/// The maximum bytes of entries in flight to a peer.
pub const DEFAULT_MAX_INFLIGHT_BYTES: usize = 8 << 20;
/// How many ticks apart the followers of a dead leader ask for pre-votes.
pub const DEFAULT_STREAM_LOSS_DELAY_TICKS: u32 = 3;
/// How many times per term a follower asks for pre-votes before its timeout.
pub const DEFAULT_STREAM_LOSS_CAMPAIGNS: u32 = 10;

/// How one node takes part in the protocol.
///
/// # Invariants
/// Checked by [`super::Raft::new`]: nothing is 0 (except the head start, the delay and the number of early
/// campaigns), and the heartbeat interval and the head start are shorter than the election timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// This node.
    pub id: NodeId,
    /// The entry that added it; 0 for a first member. An earlier configuration says nothing about it.
    pub added_index: LogIndex,
    /// T: election timeouts are drawn from [T, 1.5 T), and a leader steps down if no majority responds for T.
    pub election_timeout_ticks: u32,
    /// Shortens the first election timeout after a start by this much. That is safe: a node hears an existing leader
    /// long before, and a pre-vote does not disturb one.
    pub head_start_ticks: u32,
    /// The time between a leader's heartbeats.
    pub heartbeat_ticks: u32,
    /// The maximum bytes of entries in one message. A single larger entry is still sent, alone.
    pub max_append_bytes: usize,
    /// The maximum number of entries in one message.
    pub max_append_entries: usize,
    /// The maximum number of messages with entries in flight to a peer.
    pub max_inflight_messages: usize,
    /// No message with entries is sent to a peer while at least this many bytes of entries are in flight to it.
    pub max_inflight_bytes: usize,
    /// When the leader's stream is lost, the followers ask for pre-votes one after another, in the order of their ids
    /// and this many ticks apart.
    pub stream_loss_delay_ticks: u32,
    /// How many times per term a node asks for pre-votes because the leader's stream was lost, the leader is doubted, or the
    /// vote was split. It has all of them again after sixty election timeouts without a loss.
    pub stream_loss_campaigns: u32,
}

impl Config {
    /// The defaults.
    pub const fn new(id: NodeId) -> Self {
        Self {
            id,
            added_index: LogIndex::ZERO,
            election_timeout_ticks: DEFAULT_ELECTION_TIMEOUT_TICKS,
            head_start_ticks: 0,
            heartbeat_ticks: DEFAULT_HEARTBEAT_TICKS,
            max_append_bytes: DEFAULT_MAX_APPEND_BYTES,
            max_append_entries: DEFAULT_MAX_APPEND_ENTRIES,
            max_inflight_messages: DEFAULT_MAX_INFLIGHT_MESSAGES,
            max_inflight_bytes: DEFAULT_MAX_INFLIGHT_BYTES,
            stream_loss_delay_ticks: DEFAULT_STREAM_LOSS_DELAY_TICKS,
            stream_loss_campaigns: DEFAULT_STREAM_LOSS_CAMPAIGNS,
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
        assert!(
            self.head_start_ticks < self.election_timeout_ticks,
            "head_start_ticks ({}) must be below election_timeout_ticks ({})",
            self.head_start_ticks,
            self.election_timeout_ticks
        );
        assert!(self.max_append_bytes > 0, "max_append_bytes must be above 0");
        assert!(self.max_append_entries > 0, "max_append_entries must be above 0");
        assert!(self.max_inflight_messages > 0, "max_inflight_messages must be above 0");
        assert!(self.max_inflight_bytes > 0, "max_inflight_bytes must be above 0");
    }
}
