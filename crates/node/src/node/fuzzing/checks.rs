//! The invariants that must hold after each turn, whatever the peers have sent.

use lograft_raft::{AppendResult, Response};
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{EntryId, HardState, LogWrite, Member, Term};

use super::*;

impl Harness {
    /// Records the entries that the current term's leader claims to have in its log.
    pub(super) fn vouch(&mut self, (term, entries): (Term, Vec<EntryId>)) {
        let held = entries.iter().filter(|id| self.log.get(&id.index).is_some_and(|entry| entry.id == **id));
        if let Some(last) = held.map(|id| id.index).max()
            && term == self.node.raft.term()
        {
            self.vouched = self.vouched.max((term, last));
        }
    }

    pub(super) fn check_responses(&mut self, effects: &Effects) {
        let client_tokens = effects.client_responses.iter().map(|(token, _)| token.0);
        for token in client_tokens.chain(effects.forward_responses.iter().map(|(token, _)| token.0)) {
            assert!(self.open.remove(&token), "a request is answered once");
        }
    }

    /// Checks that the node links with all other members, and only with non-members whose URLs it knows. While it has a
    /// leader, that is the only such non-member.
    pub(super) fn check_peers(&self, effects: &Effects) {
        let Some(peers) = &effects.peers else { return };
        assert!(peers.is_sorted_by(|before, after| before.id < after.id), "{peers:?}");
        let is_configured = |peer: &&Member| {
            let member = self.node.memberships.members().iter().find(|member| member.id == peer.id);
            member.is_some_and(|member| peer.peer_urls.starts_with(&member.peer_urls))
        };
        let (members, non_members): (Vec<_>, Vec<_>) = peers.iter().partition(is_configured);
        let others = self.node.memberships.members().iter().filter(|member| member.id != SELF);
        assert_eq!(members.len(), others.count(), "{members:?}");
        for peer in non_members {
            assert!(!peer.peer_urls.is_empty(), "{peer:?}");
            assert!(self.node.raft.leader().is_none_or(|leader| leader == peer.id), "{peer:?}");
        }
    }

    pub(super) fn take_files(&mut self, effects: &Effects) {
        if let Some(order) = &effects.snapshot {
            assert!(self.writing.is_none(), "one snapshot is written at a time");
            let last = order.header.last;
            assert!(last.index <= self.node.applied() && self.is_durable(last.index), "{last} is durable");
            let id = SnapshotId { index: last.index, crc32c: 0 };
            self.writing = Some(SnapshotInfo { id, last, keys: order.header.keys, size_bytes: 100 });
        }
        if let Some(through) = effects.compact {
            let kept = self.node.snapshots.kept();
            assert!(
                through > self.compacted && self.is_durable(through),
                "invalid compaction through {through}"
            );
            assert!(
                kept.last().is_some_and(|oldest| through <= *oldest),
                "invalid compaction through {through}: {kept:?}"
            );
            // Only an unreadable entry allows compacting the log while fewer than two snapshots are retained.
            assert!(
                kept.len() == RETAINED_SNAPSHOTS || through >= self.node.snapshots.unreadable(),
                "{kept:?}"
            );
            self.compacted = through;
        }
        if let Some(newest) = effects.retained_snapshots.as_ref().and_then(|kept| kept.first()) {
            assert!(self.is_durable(*newest), "older snapshots were pruned before {newest} was durable");
        }
        if let Some(id) = effects.load_snapshot {
            self.loads.push(id);
        }
        self.has_loaded |=
            !self.node.applier.is_replacing() && self.loads.is_empty() && self.durable_start > LogIndex::ZERO;
        self.transfers.extend(&effects.transfers);
    }

    pub(super) fn take_write(&mut self, write: LogWrite, commit: LogIndex) {
        if let Some(reset) = write.reset {
            assert!(reset.index > commit, "the reset to {reset} must be above the commit index");
            let term = self.hard_state.term;
            if self.log.values().any(|entry| entry.id.term == term) {
                self.contradicted = Some(term);
            }
            self.log.clear();
        }
        if let Some(new) = write.hard_state {
            let old = self.hard_state;
            assert!(new.term >= old.term, "terms never decrease");
            assert!(new.term > old.term || old.vote.is_none() || new.vote == old.vote, "one vote per term");
            self.hard_state = new;
        }
        for entry in &write.entries {
            assert!(entry.id.index > commit, "{} is committed", entry.id.index);
            let replaced = self.log.split_off(&entry.id.index);
            let term = self.hard_state.term;
            let is_vouched = |index: &LogIndex| self.vouched.0 == term && *index <= self.vouched.1;
            if replaced.iter().any(|(index, entry)| entry.id.term == term || is_vouched(index)) {
                self.contradicted = Some(term);
            }
            self.log.insert(entry.id.index, entry.clone());
        }
        self.unflushed.push_back(write);
    }

    /// Checks that the node's response acknowledges only durable state.
    pub(super) fn check_answer(&mut self, PeerResponse { reply_to, result }: PeerResponse) {
        let from = self.peers_asked.remove(&reply_to).expect("a peer is answered once");
        let Ok((to, response)) = result else { return };
        assert_eq!(to, from, "the response goes to the peer that asked");
        match response {
            Response::RequestVote(vote) if vote.granted && !vote.pre_vote => {
                let given = HardState { term: vote.term, vote: Some(from) };
                assert_eq!(self.durable_state, given, "a vote is durable before it is given");
            }
            Response::RequestVote(_) => {}
            Response::TimeoutNow(now) => {
                assert!(now.term <= self.durable_state.term, "a term is used when it is durable");
            }
            Response::InstallSnapshot(install) => {
                assert!(install.term <= self.durable_state.term, "a term is used when it is durable");
                assert!(
                    !install.installed
                        || self.is_durable(install.commit)
                        || self.contradicted == Some(install.term),
                    "an install up to {} is acknowledged before it is durable",
                    install.commit
                );
            }
            Response::AppendEntries(append) => {
                assert!(append.term <= self.durable_state.term, "a term is used when it is durable");
                match append.result {
                    AppendResult::Matched { match_index } | AppendResult::Busy { match_index } => {
                        let is_durable = self.is_durable(match_index);
                        // Leaders only append (Raft §5.3): one that does not may get an acknowledgement of an
                        // entry that it has dropped.
                        let is_dropped = self.contradicted == Some(append.term);
                        assert!(
                            is_durable || is_dropped,
                            "entry {match_index} is acknowledged before it is durable"
                        );
                    }
                    AppendResult::Conflict { .. } => {}
                }
            }
        }
    }

    /// Whether a restart would find the state at this index.
    pub(super) fn is_durable(&self, index: LogIndex) -> bool {
        index <= self.durable_start || self.durable.contains_key(&index)
    }
}

/// Returns the term and the entry IDs of an AppendEntries event.
pub(super) fn named_entries(event: &Event) -> (Term, Vec<EntryId>) {
    let Event::PeerRequest { request: PeerRequest::Append(append), .. } = event else {
        return (Term::ZERO, Vec::new());
    };
    let entries = append.entries.iter().map(|entry| entry.id);
    (append.term, [append.prev].into_iter().chain(entries).collect())
}
