//! A node's settings, and its initial state from the newest snapshot.

pub mod limits;
pub mod settings;
pub(crate) mod tuning;

use lograft_kv::Store;
use lograft_raft as raft;
use lograft_storage::LogOutline;
use lograft_storage::incidents::Incidents;
use lograft_types::{EntryId, Identity, LogIndex, Member, Membership, level};

use crate::config::limits::Limits;
use crate::config::settings::NodeSettings;
use crate::config::tuning::Tuning;
use crate::snapshots::file::SnapshotInfo;
use crate::space::budget::Budget;
use crate::space::buffer_sizes::BufferSizes;

/// The shortest timeout of the failure detector.
///
/// 400 ms: after 150 ms of packet loss, TCP may wait another 200 ms before it retransmits, and liveness heartbeats are
/// 50 ms apart. A container that has used up its CPU quota pauses for up to 100 ms.
const MIN_LEADER_TIMEOUT_MS: u64 = 400;

/// The settings of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The cluster ID and the node ID.
    pub identity: Identity,
    /// The data directory's incarnation: a random ID chosen when the directory is created. Sent with each peer message.
    pub incarnation: u64,
    /// The index of the configuration entry that added this node; 0 for an initial member.
    pub added_index: LogIndex,
    /// The member name, as shown to operators.
    pub name: String,
    /// The URLs advertised to clients.
    pub client_urls: Vec<String>,
    /// Whether the cluster was restored from a backup.
    pub is_restored: bool,
    /// Whether the keys of that backup keep the TTLs that they had left, however old it is.
    pub keeps_restored_ttls: bool,
    /// Member names and peer URLs from this node's flags. These URLs are dialed as a fallback, in case the replicated
    /// configuration has a wrong URL for a member.
    pub listed_peers: Vec<(String, String)>,
    /// Whether peers authenticate with certificates. This decides how the node treats a second leader in one term. With
    /// certificates it halts, because some voter must have voted twice. Without them, any host can claim to be the
    /// leader, so the node only rejects the second leader's messages.
    pub peers_are_authenticated: bool,
    /// Whether the node has a peer certificate, and so can dial `https://` peer URLs.
    pub has_peer_tls: bool,
    /// The highest feature level that this node supports, which it announces to its peers.
    pub feature_level: u32,
    /// For how many milliseconds all members must have run this release before the upgrade is finalized automatically.
    /// `None` leaves that to the operator.
    pub auto_finalize_ms: Option<u64>,
    /// The size, count and time limits.
    pub limits: Limits,
    /// The settings that are not limits.
    pub settings: NodeSettings,
    /// The constants that simulators change.
    pub tuning: Tuning,
    /// The memory limit when the node started.
    pub budget: Budget,
    /// The sizes that follow from `budget`.
    pub buffer_sizes: BufferSizes,
    /// The Raft core's settings, with timeouts in ticks.
    pub raft: raft::Config,
    /// The tick length in milliseconds; at least 1.
    pub tick_ms: u64,
    /// The seed of the Raft core's random number generator.
    pub seed: u64,
}

impl NodeConfig {
    /// The settings of an initial member with peer TLS, the current feature level, and default limits and timing.
    pub fn new(identity: Identity, incarnation: u64, name: &str) -> Self {
        Self {
            identity,
            incarnation,
            added_index: LogIndex::ZERO,
            name: name.to_owned(),
            client_urls: Vec::new(),
            is_restored: false,
            keeps_restored_ttls: false,
            listed_peers: Vec::new(),
            peers_are_authenticated: true,
            has_peer_tls: true,
            feature_level: level::CURRENT,
            auto_finalize_ms: None,
            limits: Limits::default(),
            settings: NodeSettings::default(),
            tuning: Tuning::default(),
            budget: Budget::default(),
            buffer_sizes: BufferSizes::default(),
            raft: raft::Config::new(identity.node),
            tick_ms: 10,
            seed: 7,
        }
    }

    pub(crate) fn election_timeout_ms(&self) -> u64 {
        u64::from(self.raft.election_timeout_ticks) * self.tick_ms
    }

    /// The number of ticks without any data from the leader after which a follower suspects that the leader has failed:
    /// two fifths of the election timeout, and at least [`MIN_LEADER_TIMEOUT_MS`]. A suspicion only starts a pre-vote,
    /// so a live leader has one more round trip to reach its followers.
    pub(crate) fn leader_timeout_ticks(&self) -> u32 {
        let shortest = u32::try_from(MIN_LEADER_TIMEOUT_MS / self.tick_ms)
            .expect("the minimum leader timeout in ticks must fit in a u32");
        (self.raft.election_timeout_ticks * 2 / 5).max(shortest)
    }

    /// The most ticks by which lease and request timers advance in one step: half an election timeout.
    ///
    /// Several ticks arrive at once after the node was busy or paused. A busy node should count them all, so that its
    /// timers follow real time. But a node that resumes from a long pause has not yet read the keep-alives sent during
    /// the pause, and the cap keeps it from expiring those leases first.
    pub(crate) fn max_coalesced_ticks(&self) -> u32 {
        (self.raft.election_timeout_ticks / 2).max(1)
    }

    /// The most ticks by which the Raft core's timers advance in one step: one heartbeat interval.
    ///
    /// Several ticks arrive at once after the node was busy. The cap keeps the node from starting an election just
    /// because it has not read the leader's heartbeats yet.
    pub(crate) fn max_core_ticks(&self) -> u32 {
        self.raft.heartbeat_ticks
    }
}

/// The state of a node at startup, loaded from its newest snapshot.
#[derive(Debug)]
pub struct StartState {
    /// The key-value store as of the snapshot.
    pub store: Store,
    /// The membership as of the snapshot.
    pub membership: Membership,
    /// The snapshot's outline of the log.
    pub outline: LogOutline,
    /// The usable snapshot files, newest first; empty if there is no snapshot. The second-newest snapshot is included
    /// only if the log still has all entries after it.
    pub files: Vec<SnapshotInfo>,
    /// The corruption that was detected before this start.
    pub incidents: Incidents,
}

impl StartState {
    /// The state before the first entry, with `members` as the initial members.
    pub fn empty(members: &[Member]) -> Self {
        Self {
            store: Store::new(),
            membership: Membership::first(members),
            outline: LogOutline::default(),
            files: Vec::new(),
            incidents: Incidents::default(),
        }
    }

    /// The last entry covered by the newest snapshot, or [`EntryId::ORIGIN`] if there is no snapshot.
    pub fn last(&self) -> EntryId {
        self.files.first().map_or(EntryId::ORIGIN, |file| file.last)
    }
}
