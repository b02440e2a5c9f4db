//! Log messages for the operator: leadership changes, missing leaders, the data limit, and members that lost data.

use lograft_kv::Store;
use lograft_raft as raft;
use lograft_raft::{Raft, RoleName};
use lograft_types::{Membership, NodeId, Term};
use tracing::{info, warn};

use crate::cluster_view::ClusterView;
use crate::leadership::handover;
use crate::membership::configurations::names;

/// Warn after this many election timeouts without a leader. A normal election takes one or two.
const LEADERLESS_WARN_TIMEOUTS: u32 = 5;

/// The minimum interval between two warnings about the data limit, which clients can cross with every write.
const DATA_LIMIT_WARN_MS: u64 = 60_000;

/// The states that were last logged for the operator, kept to avoid repeating log messages.
#[derive(Debug)]
pub(crate) struct OperatorLog {
    role: (RoleName, Term),
    /// The number of consecutive ticks without a known leader.
    leaderless_ticks: u32,
    /// The term and ID of the last node that was rejected for claiming a term that already had a leader.
    second_leader: Option<(Term, NodeId)>,
    /// The target of the leadership handover in progress, as of the last check.
    successor: Option<NodeId>,
    /// Whether this node is still the leader although it cannot write.
    is_ineligible_leader: bool,
    /// Whether the data is at its limit.
    is_memory_full: bool,
    /// The earliest time for the next warning about the data limit.
    next_data_warning_ms: u64,
}

impl OperatorLog {
    pub(crate) fn new(raft: &Raft) -> Self {
        let role = (raft.role(), raft.term());
        Self {
            role,
            leaderless_ticks: 0,
            second_leader: None,
            successor: None,
            is_ineligible_leader: false,
            is_memory_full: false,
            next_data_warning_ms: 0,
        }
    }

    /// Logs a change of role, term or leader.
    pub(crate) fn role_changed(&mut self, view: ClusterView<'_>) {
        let node = &view.config.name;
        let role = view.raft.role();
        let term = view.raft.term();
        let before = std::mem::replace(&mut self.role, (role, term));
        // This node stopped leading without a change of term. It therefore stepped down on its own, because a new
        // leader would have brought a higher term.
        if before == (RoleName::Leader, term) && role != RoleName::Leader {
            warn!(
                %node,
                term = term.get(),
                "stepped down as leader: lost contact with a majority of the members"
            );
        }
        let leader = view.raft.leader().map_or("none", |id| view.name_of(id));
        if before.0 == role {
            info!(%node, term = term.get(), role = role.as_str(), leader, "the term or the leader changed");
        } else {
            info!(%node, term = term.get(), leader, "became {}", role.as_str());
        }
    }

    /// Called every tick. Warns after a long time without a leader, and logs when a leader is known again.
    pub(crate) fn tick(&mut self, view: ClusterView<'_>) {
        let ticks = self.leaderless_ticks;
        let warn_ticks = LEADERLESS_WARN_TIMEOUTS * view.config.raft.election_timeout_ticks;
        let waited_ms = u64::from(ticks) * view.config.tick_ms;
        if let Some(leader) = view.raft.leader() {
            self.leaderless_ticks = 0;
            if ticks >= warn_ticks {
                info!(node = %view.config.name, leader = view.name_of(leader), waited_ms, "there is a leader again");
            }
            return;
        }
        self.leaderless_ticks = ticks.saturating_add(1);
        if ticks == warn_ticks {
            warn!(
                node = %view.config.name,
                waited_ms,
                "no leader: writes and linearizable reads cannot be served; check that a majority of the members is \
                 running and that they can reach each other"
            );
            if !view.peers.was_dialed() {
                warn!(
                    node = %view.config.name,
                    "no peer has connected since this node started, so it can neither follow nor lead; if other \
                     members run, check that they can reach its peer URL"
                );
            }
        }
    }

    /// Called every tick. Logs when the data reaches its limit, and when it is below it again.
    pub(crate) fn check_data_limit(&mut self, view: ClusterView<'_>, store: &Store) {
        let is_full = store.is_memory_full();
        if is_full == self.is_memory_full || (is_full && view.now_ms < self.next_data_warning_ms) {
            return;
        }
        self.is_memory_full = is_full;

        let data_bytes = store.memory().data_bytes;
        let data_limit_bytes = store.data_limit_bytes();
        if is_full {
            self.next_data_warning_ms = view.now_ms + DATA_LIMIT_WARN_MS;
            warn!(
                node = %view.config.name,
                data_bytes,
                data_limit_bytes,
                "the data has reached the limit that memory allows, so writes that add data are refused: delete \
                 keys, or raise the voters' memory limits"
            );
        } else {
            info!(node = %view.config.name, data_bytes, data_limit_bytes, "the data is below its limit again");
        }
    }

    /// Logs the name of the intended new leader when a leadership handover begins.
    pub(crate) fn check_handover(&mut self, view: ClusterView<'_>) {
        let to = view.raft.handing_over_to();
        if std::mem::replace(&mut self.successor, to) != to
            && let Some(to) = to
        {
            info!(node = %view.config.name, to = view.name_of(to), "handing over leadership");
        }
    }

    /// Warns if this node keeps leading although it cannot write.
    pub(crate) fn check_eligibility(&mut self, view: ClusterView<'_>, is_disk_full: bool) {
        let raft = view.raft;
        let stays = raft.takes_proposals() && !raft.waits_to_hand_over();
        let is_ineligible = stays && !raft.can_write();
        if std::mem::replace(&mut self.is_ineligible_leader, is_ineligible) || !is_ineligible {
            return;
        }
        let what = if is_disk_full { "is full" } else { "is stalled on a flush" };
        let why = raft.successor().err().map(|refusal| handover::describe_refusal(view, None, refusal));
        warn!(
            node = %view.config.name,
            why = why.unwrap_or_default(),
            "the leader's disk {what}, but no other member has taken over leadership"
        );
    }

    /// Warns that `second` was rejected for claiming a term in which `first` is the leader.
    pub(crate) fn second_leader(&mut self, view: ClusterView<'_>, term: Term, first: NodeId, second: NodeId) {
        if self.second_leader.replace((term, second)) != Some((term, second)) {
            warn!(
                node = %view.config.name,
                term = term.get(),
                leader = view.name_of(first),
                second = view.name_of(second),
                "rejected an unauthenticated peer that claims to lead a term that already has a leader"
            );
        }
    }
}

/// Warns that the failure detector has begun to suspect the leader.
pub(crate) fn leader_suspected(view: ClusterView<'_>) {
    let leader = view.raft.term_leader().map_or("none", |id| view.name_of(id));
    warn!(node = %view.config.name, leader, "the leader is disconnected, silent or unreachable; asking for pre-votes");
}

/// Logs the reason for a handover that no operator has requested.
pub(crate) fn outranked(view: ClusterView<'_>, by: NodeId) {
    info!(node = %view.config.name, member = view.name_of(by), "a voter of higher priority is ready to lead");
}

/// Warns that a member has lost entries that it had acknowledged.
pub(crate) fn entries_lost(view: ClusterView<'_>, loss: raft::Loss) {
    warn!(
        node = %view.config.name,
        member = view.name_of(loss.peer),
        acknowledged = %loss.acknowledged,
        kept = %loss.kept,
        "a follower has lost entries that it had acknowledged as durable, and the leader is resending them; check \
         whether its disk is faulty or its data directory was restored or emptied"
    );
}

/// Logs a configuration that this node is appending.
pub(crate) fn configuration_appended(view: ClusterView<'_>, membership: &Membership) {
    info!(
        node = %view.config.name,
        index = membership.index.get(),
        voters = names(membership, &membership.voters),
        outgoing = names(membership, &membership.outgoing),
        learners = names(membership, &membership.learners),
        "appending a configuration"
    );
}

/// Logs that the timer of `--auto-finalize-after` has started.
pub(crate) fn finalization_scheduled(view: ClusterView<'_>, delay_ms: u64) {
    warn!(
        node = %view.config.name,
        in_seconds = delay_ms / 1000,
        "all members run the new release: the upgrade will be finalized automatically, which rules out a rollback"
    );
}

/// Logs why an automatic finalization has failed.
pub(crate) fn finalization_postponed(view: ClusterView<'_>, reason: &str) {
    warn!(node = %view.config.name, reason, "cannot finalize the upgrade; retrying later");
}

/// Logs that this node is about to append the configuration that finalizes an upgrade.
pub(crate) fn finalizing(view: ClusterView<'_>, feature_level: u32) {
    info!(node = %view.config.name, feature_level, "finalizing the upgrade");
}

/// Maps the node IDs in a fatal Raft error to member names, which the Raft core does not know.
pub(crate) fn names_in(view: ClusterView<'_>, halt: &raft::Halt) -> String {
    let ids = match halt {
        raft::Halt::CommittedConflict { from, .. } => vec![*from],
        raft::Halt::TwoLeaders { first, second, .. } => vec![*first, *second],
    };
    let named: Vec<String> = ids.iter().map(|id| format!("{id} is {}", view.name_of(*id))).collect();
    named.join(", ")
}
