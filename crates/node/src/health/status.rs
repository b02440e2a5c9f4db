//! Builds the per-member part of a node's status.

use lograft_kv::Store;
use lograft_types::{ConfiguredMember, Membership};

use crate::cluster_view::ClusterView;
use crate::health::state_hashes::Comparison;
use crate::membership::client_urls::client_urls;
use crate::membership::reconfiguration::vote_waits_for;
use crate::requests::MemberStatus;
use crate::space::budget::Budget;
use crate::space::memory_monitor::MemoryMonitor;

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
    }
}

/// Whether the configuration records the ID of the member's data directory.
pub(crate) fn is_pinned(member: &ConfiguredMember) -> bool {
    member.incarnation != 0
}
