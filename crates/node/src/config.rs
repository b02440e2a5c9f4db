//! What a node starts with: its settings, and the state of its newest database file.

use lograft_kv::Store;
use lograft_raft as raft;
use lograft_types::{EntryId, Identity, LogIndex, Member, Membership, level};

use crate::limits::Limits;
use crate::snapshot_file::SnapshotInfo;

/// The shortest timeout of the failure detector.
///
/// 400 ms: after packets were lost for 150 ms, TCP may wait another 200 ms before it retransmits, and pulses are 50 ms
/// apart. A container that has used up its CPU quota pauses for up to 100 ms.
const MIN_LEADER_TIMEOUT_MS: u64 = 400;

/// What a node must know about itself.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Its cluster and its id.
    pub identity: Identity,
    /// The incarnation of its data directory. Every message to a peer carries it.
    pub incarnation: u64,
    /// The index of the configuration entry that added it; 0 for a first member.
    pub added_index: LogIndex,
    /// Its name.
    pub name: String,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
    /// Its cluster was restored from a backup.
    pub is_restored: bool,
    /// When it started, in microseconds since 1970 by the clock of its machine. Only the first revision of a restored cluster
    /// depends on it.
    pub started_us: u64,
    /// Where its settings say that members are: names and peer URLs. They help if a configuration has a wrong one.
    pub listed_peers: Vec<(String, String)>,
    /// Whether peers prove who they are, with certificates. If they do, two leaders of one term stop the node, because one
    /// of them has forgotten a vote. If not, anybody can claim to lead, so the node refuses the second one.
    pub peers_are_authenticated: bool,
    /// Whether it has a certificate for its peers, so that it reaches those at `https://`.
    pub has_peer_tls: bool,
    /// The feature level that it announces.
    pub feature_level: u32,
    /// Its limits.
    pub limits: Limits,
    /// The core's timing, in ticks.
    pub raft: raft::Config,
    /// How long a tick is, in milliseconds; at least 1.
    pub tick_ms: u64,
    /// Seeds the core's random numbers.
    pub seed: u64,
}

impl NodeConfig {
    /// A first member of this version, whose peers have certificates, with the default limits and timing.
    pub fn new(identity: Identity, incarnation: u64, name: &str) -> Self {
        Self {
            identity,
            incarnation,
            added_index: LogIndex::ZERO,
            name: name.to_owned(),
            client_urls: Vec::new(),
            is_restored: false,
            started_us: 0,
            listed_peers: Vec::new(),
            peers_are_authenticated: true,
            has_peer_tls: true,
            feature_level: level::CURRENT,
            limits: Limits::default(),
            raft: raft::Config::new(identity.node),
            tick_ms: 10,
            seed: 7,
        }
    }

    pub(crate) fn election_timeout_ms(&self) -> u64 {
        u64::from(self.raft.election_timeout_ticks) * self.tick_ms
    }

    /// A follower suspects a leader from which nothing has arrived for this long: two fifths of the election timeout, and
    /// at least [`MIN_LEADER_TIMEOUT_MS`]. The pre-votes that follow give the leader one more round trip.
    pub(crate) fn leader_timeout_ticks(&self) -> u32 {
        let shortest = u32::try_from(MIN_LEADER_TIMEOUT_MS / self.tick_ms).expect("at most 400");
        (self.raft.election_timeout_ticks * 2 / 5).max(shortest)
    }

    /// Of ticks that come together, leases and requests count no more than this: half an election timeout.
    ///
    /// A node that is busy counts real time. But a process that was stopped reads what clients have sent in the meantime only
    /// after it has woken up, and until then it must end no lease.
    pub(crate) fn max_coalesced_ticks(&self) -> u32 {
        (self.raft.election_timeout_ticks / 2).max(1)
    }

    /// Of these, the core counts no more than this: the time between two heartbeats.
    ///
    /// If nothing was heard of a peer because this node was busy, that is no reason for an election.
    pub(crate) fn max_core_ticks(&self) -> u32 {
        self.raft.heartbeat_ticks
    }
}

/// The state of a node at its start, from its newest database file.
#[derive(Debug)]
pub struct StartState {
    /// The map.
    pub store: Store,
    /// The configuration.
    pub membership: Membership,
    /// The newest file first, then the older one that the log reaches back to. May be empty.
    pub files: Vec<SnapshotInfo>,
}

impl StartState {
    /// The state before the first entry, with the members as configured at the first start.
    pub fn empty(members: &[Member]) -> Self {
        Self { store: Store::new(), membership: Membership::first(members), files: Vec::new() }
    }

    /// The last entry that the newest file covers; the origin without one.
    pub fn last(&self) -> EntryId {
        self.files.first().map_or(EntryId::ORIGIN, |file| file.last)
    }
}
