//! A node's status, and the part of it that describes each member.

use lograft_kv::Store;
use lograft_raft::RoleName;
use lograft_storage::incidents::Incidents;
use lograft_types::{ConfiguredMember, LogIndex, Membership, NodeId};

use crate::cluster_view::ClusterView;
use crate::health::state_hashes::Comparison;
use crate::membership::client_urls::client_urls;
use crate::membership::reconfiguration::vote_waits_for;
use crate::requests::Header;
use crate::requests::write_blocker::WriteBlocker;
use crate::snapshots::file::SnapshotInfo;
use crate::space::budget::Budget;
use crate::space::memory_monitor::MemoryMonitor;

/// The status of a node and its cluster, as the node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The responding node, its term, and the revision.
    pub header: Header,
    /// The node's name.
    pub name: String,
    /// The node's Raft role.
    pub role: RoleName,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The first index that the log still holds.
    pub first_index: LogIndex,
    /// The last index of the log.
    pub last_index: LogIndex,
    /// The last index that is durable here.
    pub persisted_index: LogIndex,
    /// The last index that is committed, as far as this node knows.
    pub commit_index: LogIndex,
    /// The last index that was applied to the store.
    pub applied_index: LogIndex,
    /// The hash of the store's contents at `applied_index`.
    pub state_hash: u128,
    /// The number of keys in the store.
    pub keys: u64,
    /// The total size of the keys and their values.
    pub data_bytes: u64,
    /// The number of leases in the store, without those of keys with a TTL.
    pub leases: u64,
    /// The total size of the log's files.
    pub log_size_bytes: u64,
    /// The last index covered by the newest snapshot; 0 if there is no snapshot.
    pub snapshot_index: LogIndex,
    /// The size of the newest snapshot.
    pub snapshot_size_bytes: u64,
    /// The snapshots in use, newest first.
    pub snapshots: Vec<SnapshotInfo>,
    /// The size of the state, as a snapshot would have it.
    pub state_bytes: u64,
    /// The size of the data and the history, as the space quota counts it.
    pub used_bytes: u64,
    /// The memory by purpose, and its limits.
    pub memory: crate::MemoryStatus,
    /// The corruption that the node has detected.
    pub incidents: Incidents,
    /// The number of requests waiting for a response.
    pub pending_requests: u64,
    /// The number of writes among them that wait for their turn, or for a leader.
    pub queued_writes: u64,
    /// The number of peer messages rejected since the node started.
    pub refused_messages: u64,
    /// Whether writes are rejected because the disk is full.
    pub disk_full: bool,
    /// Why the node rejects writes or cannot store them; empty if it is healthy.
    pub write_blockers: Vec<WriteBlocker>,
    /// Whether the committed configuration records the data directory ID of every member.
    pub all_pinned: bool,
    /// The feature level that the committed configuration requires of every member; 0 before the first one.
    pub feature_level: u32,
    /// In how many milliseconds this node would finalize the upgrade as the leader; `None` if it would not.
    pub auto_finalize_in_ms: Option<u64>,
    /// Whether the log has a finalization that is not known to be committed.
    pub is_finalizing: bool,
    /// Which running member would refuse which other one if authentication were enabled, and what to do about it.
    pub peer_auth_obstacle: Option<String>,
    /// Whether that is not known yet, because a member has just connected.
    pub awaits_proofs: bool,
    /// Whether the state is one that this member has had before, or is as new as the leader's was when they first met.
    /// It may be stale, but it is not the beginning of a copy.
    pub has_data: bool,
    /// The node's part in elections and commits.
    pub vote: crate::health::readiness::Vote,
    /// The index of the latest configuration known to be committed; 0 for the initial members.
    pub configuration_index: LogIndex,
    /// The members of the latest configuration, sorted by name.
    pub members: Vec<MemberStatus>,
}

/// The status of a member, as the responding node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's ID, which is never reused.
    pub id: NodeId,
    /// The member's name.
    pub name: String,
    /// The member's peer URLs, from the configuration.
    pub peer_urls: Vec<String>,
    /// The member's advertised client URLs; empty while unknown.
    pub client_urls: Vec<String>,
    /// On the leader: the last index known to be durable on the member.
    pub match_index: Option<LogIndex>,
    /// On the leader: the member's replication state, "probe", "replicate" or "snapshot".
    pub progress: Option<&'static str>,
    /// Whether the member is a learner, which receives the log but has no vote.
    pub learner: bool,
    /// Whether the member is being removed. It keeps its vote until the removal is complete.
    pub leaving: bool,
    /// The random ID of the member's data directory; 0 until a configuration records it.
    pub incarnation: u64,
    /// Whether a committed configuration records the ID of the member's data directory. If so, a node that claims to be
    /// this member but has a different data directory is rejected.
    pub pinned: bool,
    /// The index of the entry that added the member; 0 for an initial member.
    pub added_index: LogIndex,
    /// The highest feature level that the member supports; 0 while unknown.
    pub feature_level: u32,
    /// Whether the learner is promoted only on request.
    pub no_auto_promote: bool,
    /// How often this node, as the leader, has detected that the member lost acknowledged entries.
    pub losses: u64,
    /// On the leader: a message that explains why this learner has not been promoted yet, and what the operator can do.
    pub waits_for: Option<String>,
    /// Whether that is because its memory limit is too small.
    pub lacks_memory: bool,
    /// The client URLs of a second process that claims to be this member, and was rejected because it runs on a copy of
    /// the member's data directory. Empty if there is no such process.
    pub copy_urls: Vec<String>,
    /// The member's leader priority.
    pub priority: u32,
    /// When the member last rejoined by itself, oldest first, in milliseconds since the Unix epoch.
    pub rejoin_times_ms: Vec<u64>,
    /// On the leader: why a node with an empty directory has not replaced this member yet, and what the operator can
    /// do.
    pub rejoin_waits_for: Option<String>,
    /// Whether this node has a connection to the member, or has recently heard from it.
    pub is_connected: bool,
}

/// The status of `member` within `membership`, as seen by this node.
pub(crate) fn member_status(
    view: ClusterView<'_>,
    store: &Store,
    memory: &MemoryMonitor,
    comparison: &Comparison,
    member: &ConfiguredMember,
    membership: &Membership,
) -> MemberStatus {
    let id = member.id;
    let progress = view.raft.progress(id);
    let committed = view.committed().member(id);
    let learner = membership.learners.contains(&id);
    let lacks_memory = learner && !comparison.differs_from(id) && memory.is_too_small(view, id, store);
    let waits_for = if !learner {
        None
    } else if comparison.differs_from(id) {
        Some("its state differs from the voter's: run `lograft doctor`".to_owned())
    } else if lacks_memory {
        Some(format!("more memory: it needs {} MiB", Budget::needed_bytes(store.memory()) >> 20))
    } else {
        vote_waits_for(view, member).or_else(|| {
            let is_awaited = view.raft.is_leader() && memory.awaits_report(id, store);
            is_awaited
                .then(|| "it has not reported its memory yet: check that it can dial the leader".to_owned())
        })
    };
    MemberStatus {
        id,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: client_urls(view, store, id).to_vec(),
        match_index: progress.map(|(match_index, _)| match_index),
        progress: progress.map(|(_, name)| name),
        learner,
        leaving: !learner && !membership.voters.contains(&id),
        incarnation: member.incarnation,
        pinned: committed.is_some_and(is_pinned),
        added_index: member.added_index,
        feature_level: view.level_of(member),
        no_auto_promote: member.no_auto_promote,
        losses: view.peers.losses(id),
        waits_for,
        lacks_memory,
        copy_urls: view.peers.copy_urls_for(id, view.now_ms),
        priority: member.priority,
        rejoin_times_ms: member.rejoin_times_ms.clone(),
        rejoin_waits_for: None,
        is_connected: view.is_connected(id),
    }
}

/// Whether the configuration records the ID of the member's data directory.
pub(crate) fn is_pinned(member: &ConfiguredMember) -> bool {
    member.incarnation != 0
}
