//! Membership changes (Raft §6, thesis §4.3).
//!
//! Every change takes the same two steps: from a configuration to a joint one, in which majorities of the old and the
//! new voters must agree, and from there to the final one. So joint and final configurations alternate in a log. A node
//! uses a configuration as soon as its log has the entry, and drops it if the entry is replaced.
//!
//! The log alone determines which configuration is due, so a leader has nothing to remember: a leader whose latest
//! configuration is joint and committed appends the final one. So a new leader continues where the last one stopped.
//! The first configuration of a cluster is due too, until it is in the log.
//!
//! A leader appends no configuration before an entry of its own term is committed. Otherwise two leaders could each
//! change the voters of an older configuration, and their majorities might not overlap.

use std::collections::BTreeSet;

use lograft_types::{EntryId, EntryMeta, LogIndex, NodeId, mark};

use super::effects::{Effects, NewEntries};
use super::handover::Handover;
use super::quorum::{Configuration, VoteResult};
use super::{Raft, Role};

/// Why a membership change is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeRefusal {
    /// This node is not the leader.
    NotLeader,
    /// This node has not committed an entry of its own term yet.
    TermUncommitted,
    /// Leadership is being handed over.
    HandingOver {
        /// The successor.
        to: NodeId,
    },
    /// Another membership change is still in progress.
    InProgress {
        /// The index of the latest configuration entry; 0 if the initial configuration is not in the log yet.
        index: LogIndex,
    },
    /// The proposed configuration is neither [`Raft::due_configuration`] nor a joint configuration whose outgoing
    /// voters are the current voters.
    NotNext,
    /// A new voter lacks so much of the log that commits would have to wait for it.
    Behind {
        /// The new voter.
        node: NodeId,
        /// The highest index known to be replicated on the new voter.
        match_index: LogIndex,
        /// The leader's last log index.
        last_index: LogIndex,
    },
    /// Too few voters are healthy to form a quorum in the new configuration.
    NoQuorum {
        /// The voters that are unresponsive, far behind or unable to write.
        missing: BTreeSet<NodeId>,
    },
}

impl Raft {
    /// Returns the configuration that the leader must append next, if any: the final configuration of a joint change,
    /// or the cluster's initial configuration.
    pub fn due_configuration(&self) -> Option<Configuration> {
        let index = self.log.configuration_index();
        let configuration = self.log.configuration();
        if !self.takes_changes() || self.commit < index {
            return None;
        }
        if configuration.is_joint() {
            return Some(configuration.without_outgoing());
        }
        (index == LogIndex::ZERO).then(|| configuration.clone())
    }

    /// Whether this node is the leader, has committed an entry of its own term, and is not transferring leadership.
    pub fn takes_changes(&self) -> bool {
        self.as_leader().is_some_and(|leader| leader.handover.is_none() && leader.first_own() <= self.commit)
    }

    /// Checks that the leader may append `next` as the next configuration.
    ///
    /// # Errors
    /// Returns a [`ChangeRefusal`] if the change is out of order or would endanger the quorum.
    pub fn may_configure(&self, next: &Configuration) -> Result<(), ChangeRefusal> {
        let leader = self.as_leader().ok_or(ChangeRefusal::NotLeader)?;
        if let Some(Handover { to, .. }) = leader.handover {
            return Err(ChangeRefusal::HandingOver { to });
        }
        if self.commit < leader.first_own() {
            return Err(ChangeRefusal::TermUncommitted);
        }
        if let Some(due) = self.due_configuration() {
            let index = self.log.configuration_index();
            return if due == *next { Ok(()) } else { Err(ChangeRefusal::InProgress { index }) };
        }
        let index = self.log.configuration_index();
        let now = self.log.configuration();
        if self.commit < index {
            return Err(ChangeRefusal::InProgress { index });
        }
        if next.outgoing() != Some(now.incoming()) {
            return Err(ChangeRefusal::NotNext);
        }
        let near = self.catch_up_index();
        let last_index = self.log.last().index;
        let match_index = |node| leader.progress(node).map_or(LogIndex::ZERO, |peer| peer.match_index());
        if let Some(&node) = next.incoming().difference(now.incoming()).find(|&&new| match_index(new) < near)
        {
            return Err(ChangeRefusal::Behind { node, match_index: match_index(node), last_index });
        }
        // A writable cluster must stay writable. An unwritable cluster may need the change to remove a full disk.
        let has_space = |voter| self.keeps_up(voter) && !self.is_full(voter);
        let takes_writes = majority(now, has_space).is_ok();
        majority(next, |voter| if takes_writes { has_space(voter) } else { self.keeps_up(voter) })
            .map_err(|missing| ChangeRefusal::NoQuorum { missing })
    }

    /// On a leader: whether the peer has reported that its disk is full.
    pub fn is_full(&self, peer: NodeId) -> bool {
        self.as_leader().and_then(|leader| leader.progress(peer)).is_some_and(|peer| peer.disk_full())
    }

    /// On a leader: checks that enough voters keep up to commit the next entry.
    ///
    /// # Errors
    /// Without a healthy quorum, returns the voters that are unresponsive, far behind or unable to write.
    pub fn can_commit(&self) -> Result<(), BTreeSet<NodeId>> {
        let is_eligible = |voter| {
            self.as_leader().and_then(|leader| leader.progress(voter)).is_none_or(|peer| peer.can_lead())
        };
        majority(self.log.configuration(), |voter| self.keeps_up(voter) && is_eligible(voter))
    }

    /// On a leader: checks that the current-term entry at `index` is durable on a majority of `configuration`.
    ///
    /// # Errors
    /// Without such a majority, returns the voters that have not flushed the entry.
    pub fn is_durable_for(
        &self,
        configuration: &Configuration,
        index: LogIndex,
    ) -> Result<(), BTreeSet<NodeId>> {
        majority(configuration, |voter| match self.progress(voter) {
            Some((match_index, _)) => match_index >= index,
            None => voter == self.config.id && self.persisted_index() >= index,
        })
    }

    /// On a leader: checks that learners may be promoted automatically to form `next`. If any current voter is
    /// unhealthy, the healthy ones must be a majority of `next` alone, so that a failing new voter cannot stop the
    /// cluster.
    ///
    /// # Errors
    /// If the promotion is unsafe, returns the voters that are unresponsive, far behind, or lagging and unable to
    /// write.
    pub fn may_gain_votes(&self, next: &Configuration) -> Result<(), BTreeSet<NodeId>> {
        let (present, missing): (BTreeSet<_>, BTreeSet<_>) =
            self.log.configuration().incoming().iter().partition(|voter| self.keeps_up(**voter));
        let is_enough = next.vote_result(|voter| Some(present.contains(&voter))) == VoteResult::Won;
        if missing.is_empty() || is_enough { Ok(()) } else { Err(missing) }
    }

    /// On a leader: whether this peer has answered within an election timeout, and has almost all of the log.
    pub fn has_caught_up(&self, peer: NodeId) -> bool {
        self.is_responsive_and_has(peer, self.catch_up_index())
    }

    /// On a leader: whether `node` can help commit entries. Responding is not enough: a node with a full or stalled
    /// disk still answers heartbeats.
    fn keeps_up(&self, node: NodeId) -> bool {
        let Some(leader) = self.as_leader() else { return node == self.config.id };
        let Some(peer) = leader.progress(node) else { return node == self.config.id };
        self.is_responsive_and_has(node, leader.first_own())
            && (peer.can_lead() || peer.match_index() >= self.commit)
    }

    fn is_responsive_and_has(&self, peer: NodeId, index: LogIndex) -> bool {
        let Some(peer) = self.as_leader().and_then(|leader| leader.progress(peer)) else { return false };
        !peer.is_silent(&self.config) && peer.match_index() >= index
    }

    /// Appends a configuration, which is in force at once. Does nothing if [`Self::may_configure`] refuses it: the
    /// caller has checked that.
    pub(super) fn configure(&mut self, configuration: Configuration, size_bytes: u32, out: &mut Effects) {
        if self.may_configure(&configuration).is_err() {
            return;
        }
        if configuration.is_joint() {
            mark!(ChangeStarted);
        } else if self.log.configuration().is_joint() {
            mark!(ChangeCompleted);
            if self.as_leader().is_some_and(|leader| self.log.configuration_index() < leader.first_own()) {
                mark!(ChangeTakenOver);
            }
        }
        let id = EntryId::new(self.term(), self.log.last().index.next());
        let write = self.promises.write(out);
        write.entries = NewEntries::Configuration { id };
        self.log.append(EntryMeta { id, size_bytes }, write.seq);
        if let Role::Leader(leader) = &mut self.role {
            leader.set_peers(self.config.id, &configuration, id.index, self.last_request_id);
        }
        self.log.append_configuration(id.index, configuration);
        self.send_entries(out);
    }

    /// Whether this node is the only voter.
    pub(super) fn is_only_voter(&self) -> bool {
        self.log.configuration().voters() == BTreeSet::from([self.config.id])
    }

    /// Whether this node campaigns: it is a voter, or stays one until a later configuration is committed. In the second
    /// case its own vote does not count, but it may hold entries that the other voters need to commit that
    /// configuration (thesis §4.2.2).
    pub(super) fn participates_in_elections(&self) -> bool {
        let is_voter = |configuration: &Configuration| configuration.is_voter(self.config.id);
        let committed = self.log.configuration_at(self.commit);
        is_voter(self.log.configuration()) || committed.is_some_and(|(_, committed)| is_voter(committed))
    }

    /// Whether a committed configuration leaves this node without a vote.
    pub(super) fn is_retired(&self) -> bool {
        !self.log.configuration().is_voter(self.config.id) && self.log.configuration_index() <= self.commit
    }
}

/// Checks that the voters for which `counts` is true form a majority. Otherwise returns the remaining voters.
fn majority(configuration: &Configuration, counts: impl Fn(NodeId) -> bool) -> Result<(), BTreeSet<NodeId>> {
    if configuration.vote_result(|voter| Some(counts(voter))) == VoteResult::Won {
        return Ok(());
    }
    Err(configuration.voters().into_iter().filter(|&voter| !counts(voter)).collect())
}
