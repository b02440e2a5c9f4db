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

/// Why a change of the members is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeRefusal {
    /// This node does not lead.
    NotLeader,
    /// This node has not committed an entry of its own term yet.
    TermUncommitted,
    /// Leadership is being handed over.
    HandingOver {
        /// The successor.
        to: NodeId,
    },
    /// Another change has not ended yet.
    InProgress {
        /// The entry of the latest configuration; 0: the first one is not in the log yet.
        index: LogIndex,
    },
    /// The configuration is neither the one that is due nor a joint one whose outgoing voters are the current voters.
    NotNext,
    /// A new voter lacks so much of the log that commits would have to wait for it.
    Behind {
        /// The new voter.
        node: NodeId,
        /// The last index that it is known to have.
        match_index: LogIndex,
        /// The end of the log.
        last_index: LogIndex,
    },
    /// The voters that keep up now are too few to commit anything.
    NoQuorum {
        /// The voters that are silent or far behind, or that cannot write.
        missing: BTreeSet<NodeId>,
    },
}

impl Raft {
    /// On a leader: the configuration that it has to append next, if there is one. It is the final one of a change, or
    /// the first one of the cluster.
    pub fn due_configuration(&self) -> Option<Configuration> {
        let (index, configuration) = (self.log.configuration_index(), self.log.configuration());
        if !self.takes_changes() || self.commit < index {
            return None;
        }
        if configuration.is_joint() {
            return Some(configuration.without_outgoing());
        }
        (index == LogIndex::ZERO).then(|| configuration.clone())
    }

    /// Whether this node leads, has committed an entry of its own term, and does not hand over.
    pub fn takes_changes(&self) -> bool {
        self.as_leader().is_some_and(|leader| leader.handover.is_none() && leader.first_own() <= self.commit)
    }

    /// Checks that this configuration may come next.
    ///
    /// # Errors
    /// If it may not, with the reason.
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
        let (index, now) = (self.log.configuration_index(), self.log.configuration());
        if self.commit < index {
            return Err(ChangeRefusal::InProgress { index });
        }
        if next.outgoing() != Some(now.incoming()) {
            return Err(ChangeRefusal::NotNext);
        }
        let (near, last_index) = (self.catch_up_index(), self.log.last().index);
        let match_index = |node| leader.progress(node).map_or(LogIndex::ZERO, |peer| peer.match_index());
        if let Some(&node) = next.incoming().difference(now.incoming()).find(|&&new| match_index(new) < near)
        {
            return Err(ChangeRefusal::Behind { node, match_index: match_index(node), last_index });
        }
        // A cluster that takes writes must still take them. One that does not may need the change to get rid of a full disk.
        let has_space = |voter| self.keeps_up(voter) && !self.is_full(voter);
        let takes_writes = majority(now, has_space).is_ok();
        majority(next, |voter| if takes_writes { has_space(voter) } else { self.keeps_up(voter) })
            .map_err(|missing| ChangeRefusal::NoQuorum { missing })
    }

    /// On a leader: whether this peer has said that its disk has no space for more commands.
    pub fn is_full(&self, peer: NodeId) -> bool {
        self.as_leader().and_then(|leader| leader.progress(peer)).is_some_and(|peer| peer.disk_full())
    }

    /// On a leader: checks that enough voters keep up to commit the next entry.
    ///
    /// # Errors
    /// The voters that are silent or far behind, or that cannot write.
    pub fn can_commit(&self) -> Result<(), BTreeSet<NodeId>> {
        let is_eligible = |voter| {
            self.as_leader().and_then(|leader| leader.progress(voter)).is_none_or(|peer| peer.can_lead())
        };
        majority(self.log.configuration(), |voter| self.keeps_up(voter) && is_eligible(voter))
    }

    /// On a leader: checks that an entry of its own term is durable on a majority of this configuration.
    ///
    /// # Errors
    /// The voters that have not flushed it.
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

    /// On a leader: whether the cluster may get these voters without being asked. If some of today's voters are silent, the
    /// others must stay enough for a majority by themselves: a new voter that fails, too, must not stop the cluster.
    ///
    /// # Errors
    /// The voters that are silent or far behind, or that lag and cannot write.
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

    /// On a leader: whether a commit can count on this node. One whose disk is full or stuck still answers heartbeats.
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

/// Checks that the voters which count are a majority. The error has the others.
fn majority(configuration: &Configuration, counts: impl Fn(NodeId) -> bool) -> Result<(), BTreeSet<NodeId>> {
    if configuration.vote_result(|voter| Some(counts(voter))) == VoteResult::Won {
        return Ok(());
    }
    Err(configuration.voters().into_iter().filter(|&voter| !counts(voter)).collect())
}
