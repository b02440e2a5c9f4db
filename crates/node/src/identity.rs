//! Checks that the sender of a message is the member that it claims to be.
//!
//! Only a committed configuration can refuse a node. An uncommitted one may still be replaced, and a node whose own
//! configuration lags must obey a leader that it does not know (thesis §4.1).
//!
//! - A member's data directory is pinned: a configuration names its incarnation. Any other directory under that name
//!   does not know what the pinned one has promised.
//! - A copy of a data directory has the same incarnation. As long as the original is heard, the copy is refused.
//! - A node that is missing from a committed final configuration was removed, unless a later entry added it. Each
//!   member knows which entry added it, and says so in its handshake.

use lograft_types::{LogIndex, Membership, NodeId, mark};
use tracing::warn;

use super::Node;
use super::event::Effects;
use super::peer::{Envelope, PeerRequest, Refusal};
use super::peers::Introduction;
use super::stale_directory::DiskWatermark;

impl Node {
    /// Checks that a message is for this node, and from the directory of a member or of a node that may be one.
    pub(super) fn check_sender(&self, envelope: &Envelope) -> Result<(), Refusal> {
        envelope.check(self.identity)?;
        let from = envelope.from;
        // A leader that is being removed leads until that is committed, and even then still tells its successor to
        // campaign.
        let leads = self.raft.leader() == Some(from);
        if !leads && let Some(removal) = self.removal_of(from, None) {
            return Err(removal);
        }
        check_pin(self.memberships.at(self.commit), from, envelope.incarnation)
    }

    /// Checks that a message without a proof of its sender does not name a second leader of this term. Of two leaders that
    /// are proved, one has forgotten a vote, and the core then stops this node.
    pub(super) fn check_leader(&mut self, from: NodeId, request: &PeerRequest) -> Result<(), Refusal> {
        let term = match request {
            PeerRequest::Append(append) => append.term,
            PeerRequest::Install(install) => install.term,
            PeerRequest::Vote { .. } | PeerRequest::TimeoutNow { .. } => return Ok(()),
        };
        let known = self.raft.term_leader().filter(|leader| *leader != from && term == self.raft.term());
        let Some(first) = known.filter(|_| !self.peers_are_proved) else { return Ok(()) };
        mark!(SecondLeaderRefused);
        if self.told_second_leader.replace((term, from)) != Some((term, from)) {
            warn!(
                node = %self.name,
                term = term.get(),
                leader = self.name_of(first),
                second = self.name_of(from),
                "a node that does not prove who it is claims to lead this term, which has a leader: it is refused"
            );
        }
        Err(Refusal::SecondLeader { term, first, second: from })
    }

    /// Checks a node that introduces itself against the members as of the last entry known to be committed. Returns
    /// what this node has heard of that node's disk.
    ///
    /// # Errors
    /// If it means another data directory than this one. If the node was removed, or its feature level is too low. If the
    /// member with its id has another data directory, or if another process with the same directory was heard within an
    /// election timeout, or is linked with this node.
    pub fn meet(
        &self,
        from: NodeId,
        introduction: &Introduction,
        watermark: &DiskWatermark,
    ) -> Result<DiskWatermark, Refusal> {
        // First: what a directory of another life knows of the node is of no use to it.
        if watermark.incarnation != 0 && watermark.incarnation != self.incarnation {
            return Err(Refusal::OtherLife { name: self.name.clone() });
        }
        let committed = self.committed_members();
        if let Some(index) = committed.removal_of(from, introduction.added_index) {
            return Err(Refusal::Removed { node: from, index });
        }
        check_pin(committed, from, introduction.incarnation)?;
        let (level, needed) = (introduction.feature_level, committed.feature_level);
        if level < needed {
            return Err(Refusal::TooOld { name: introduction.name.clone(), level, needed });
        }
        let since_ms = self.pending.now_ms().saturating_sub(self.election_timeout_ms);
        if self.peers.runs_already(from, introduction.process(), since_ms) {
            return Err(Refusal::RunsTwice { name: introduction.name.clone() });
        }
        Ok(self.watermark_of(from))
    }

    /// At the end of a turn: says whether this node was removed. If so, clients can ask another node for everything but
    /// the writes that have left this one.
    pub(super) fn watch_for_removal(&mut self, effects: &mut Effects) {
        if !self.raft.is_leader() {
            let known = self.removed_at(self.identity.node, Some(self.added_index));
            effects.removed = effects.removed.or(known);
        }
        if effects.removed.is_some() {
            self.turn_away(effects);
        }
    }

    /// What a node has to hear if it was removed. `added_index`: the entry that added it; `None`: as it has said in a handshake.
    pub fn removal_of(&self, node: NodeId, added_index: Option<LogIndex>) -> Option<Refusal> {
        let said = || self.peers.introduction(node).map(|said| said.added_index);
        let index = self.removed_at(node, added_index.or_else(said))?;
        Some(Refusal::Removed { node, index })
    }

    /// The index of the committed final configuration that lacks this node, if it was removed. `added_index`: the entry
    /// that added it, if the node has said so.
    pub(super) fn removed_at(&self, node: NodeId, added_index: Option<LogIndex>) -> Option<LogIndex> {
        self.memberships.at(self.commit).removal_of(node, added_index?)
    }
}

fn check_pin(committed: &Membership, from: NodeId, incarnation: u64) -> Result<(), Refusal> {
    match committed.member(from) {
        Some(member) if member.incarnation != 0 && member.incarnation != incarnation => {
            Err(Refusal::OtherDirectory { name: member.name.clone() })
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
