//! What the node tells its operator: who leads, who is missing, who has lost something.

use lograft_raft as raft;
use lograft_raft::{Raft, RoleName};
use lograft_types::{Membership, NodeId, Term};
use tracing::{info, warn};

use crate::cluster_view::ClusterView;
use crate::handover;
use crate::memberships::names;

/// An election takes one or two election timeouts. After this many without a leader, something is preventing one.
const LEADERLESS_WARN_TIMEOUTS: u32 = 5;

/// What was logged last, so that each state is logged once.
#[derive(Debug)]
pub(crate) struct OperatorLog {
    role: (RoleName, Term),
    /// For how many ticks this node has known no leader.
    leaderless_ticks: u32,
    /// The second leader that was refused, and its term.
    second_leader: Option<(Term, NodeId)>,
    /// The successor at the end of the last turn.
    successor: Option<NodeId>,
    /// This node leads although it cannot write.
    is_ineligible_leader: bool,
}

impl OperatorLog {
    pub(crate) fn new(raft: &Raft) -> Self {
        let role = (raft.role(), raft.term());
        Self { role, leaderless_ticks: 0, second_leader: None, successor: None, is_ineligible_leader: false }
    }

    /// The role, the term or the leader has changed.
    pub(crate) fn role_changed(&mut self, view: ClusterView<'_>) {
        let (node, role, term) = (&view.config.name, view.raft.role(), view.raft.term());
        let before = std::mem::replace(&mut self.role, (role, term));
        // Another leader would have a later term, so this one has stepped down by itself.
        if before == (RoleName::Leader, term) && role != RoleName::Leader {
            warn!(
                %node,
                term = term.get(),
                "this node no longer leads: it has lost touch with a majority of the members"
            );
        }
        let leader = view.raft.leader().map_or("none", |id| view.name_of(id));
        if before.0 == role {
            info!(%node, term = term.get(), role = role.as_str(), leader, "the term or the leader changed");
        } else {
            info!(%node, term = term.get(), leader, "became {}", role.as_str());
        }
    }

    /// A tick has passed. Logs when this node has known no leader for long, and when it knows one again.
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
                "no leader: writes and linearizable reads cannot be served; does a majority of the members run, and can \
                 they reach each other?"
            );
        }
    }

    /// Logs the successor when a handover begins.
    pub(crate) fn check_handover(&mut self, view: ClusterView<'_>) {
        let to = view.raft.handing_over_to();
        if std::mem::replace(&mut self.successor, to) != to
            && let Some(to) = to
        {
            info!(node = %view.config.name, to = view.name_of(to), "leadership is handed over");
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
        let what = if is_disk_full { "is full" } else { "does not finish a flush" };
        let why = raft.successor().err().map(|refusal| handover::describe_refusal(view, None, refusal));
        warn!(
            node = %view.config.name,
            why = why.unwrap_or_default(),
            "the disk of this leader {what}, and it leads on: nobody has taken over"
        );
    }

    /// A node was refused that claims to lead a term which `first` leads.
    pub(crate) fn second_leader(&mut self, view: ClusterView<'_>, term: Term, first: NodeId, second: NodeId) {
        if self.second_leader.replace((term, second)) != Some((term, second)) {
            warn!(
                node = %view.config.name,
                term = term.get(),
                leader = view.name_of(first),
                second = view.name_of(second),
                "a node that does not prove who it is claims to lead this term, which has a leader: it is refused"
            );
        }
    }
}

/// The failure detector has begun to suspect the leader.
pub(crate) fn leader_suspected(view: ClusterView<'_>) {
    let leader = view.raft.term_leader().map_or("none", |id| view.name_of(id));
    warn!(node = %view.config.name, leader, "the leader is disconnected, silent or unreachable; asking for pre-votes");
}

/// A member has lost entries that it had acknowledged.
pub(crate) fn entries_lost(view: ClusterView<'_>, loss: raft::Loss) {
    warn!(
        node = %view.config.name,
        member = view.name_of(loss.peer),
        acknowledged = %loss.acknowledged,
        kept = %loss.kept,
        "this member has lost entries that it had acknowledged as durable: is its disk broken, or was its data \
         directory restored or emptied? It is sent the entries again"
    );
}

/// This node appends a configuration.
pub(crate) fn configuration_appended(view: ClusterView<'_>, membership: &Membership) {
    info!(
        node = %view.config.name,
        index = membership.index.get(),
        voters = names(membership, &membership.voters),
        outgoing = names(membership, &membership.outgoing),
        learners = names(membership, &membership.learners),
        "appends a configuration"
    );
}

/// This node proposes a higher feature level.
pub(crate) fn level_raised(view: ClusterView<'_>, level: u32) {
    info!(node = %view.config.name, level, "every member understands more: the feature level rises");
}

/// The names of the nodes in a halt: the core knows only their ids.
pub(crate) fn names_in(view: ClusterView<'_>, halt: &raft::Halt) -> String {
    let ids = match halt {
        raft::Halt::CommittedConflict { from, .. } => vec![*from],
        raft::Halt::TwoLeaders { first, second, .. } => vec![*first, *second],
    };
    let named: Vec<String> = ids.iter().map(|id| format!("{id} is {}", view.name_of(*id))).collect();
    named.join(", ")
}
