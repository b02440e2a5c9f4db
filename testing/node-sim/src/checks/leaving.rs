//! Invariants of the requests and responses that a node sends to its peers.
//!
//! - Except for pre-votes, a message is sent only once its term, vote or acknowledged entries are durable.
//! - No message is sent with a term that was stale before the turn began: a message that was waiting for the disk is
//!   dropped or becomes a rejection.
//! - A request carries no commit index past the entries it covers, and is no larger than the limits allow.

use lograft_node::PeerMessage;
use lograft_raft::{AppendEntries, AppendResult, Response};
use lograft_types::{EntryId, HardState, LogIndex, NodeId, Term};

use super::{Bounds, Checks};
use crate::ledger::Image;
use crate::{Violation, ensure};

/// A sender, and the state that its messages must agree with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outgoing<'a> {
    pub(crate) from: NodeId,
    /// The node's term before the turn in which it sent the message.
    pub(crate) term_before: Term,
    /// What is durable on the node's disk.
    pub(crate) durable: &'a Image,
}

/// The entry ids in a peer's AppendEntries request, against which the response is checked.
#[derive(Clone, Debug)]
pub(crate) struct Named {
    pub(crate) prev: EntryId,
    pub(crate) entries: Vec<EntryId>,
}

impl Checks {
    /// Checks an outbound request: the sender's term must be durable, and so must a candidate's vote for itself.
    pub(crate) fn check_message(
        &self,
        message: &PeerMessage,
        leaving: Outgoing<'_>,
    ) -> Result<(), Violation> {
        let Outgoing { from, term_before, durable } = leaving;
        let durable = durable.hard_state;
        match message {
            PeerMessage::Vote(vote) if vote.pre_vote => {}
            PeerMessage::Vote(vote) => {
                let own = HardState { term: vote.term, vote: Some(from) };
                ensure!(
                    durable == own || durable.term > vote.term,
                    "{vote:?} sent by {from}, but only {durable:?} is durable"
                );
                ensure!(vote.term >= term_before, "{vote:?} sent by {from} with a stale term");
            }
            PeerMessage::TimeoutNow(request) => {
                ensure!(
                    durable.term >= request.term && request.term >= term_before,
                    "{request:?} sent by {from}, which is in term {term_before}, with {durable:?} durable"
                );
            }
            PeerMessage::Heartbeat(request) | PeerMessage::Append { request, .. } => {
                ensure!(
                    durable.term >= request.term,
                    "{request:?} sent by {from}, but only {durable:?} is durable"
                );
                ensure!(request.term >= term_before, "{request:?} sent by {from} with a stale term");
                self.bounds.hold(request)?;
            }
        }
        Ok(())
    }

    /// Checks an outbound response: the term, vote or entries that it acknowledges must be durable on the sender.
    pub(crate) fn check_answer(
        to: NodeId,
        response: &Response,
        named: Option<&Named>,
        leaving: Outgoing<'_>,
    ) -> Result<(), Violation> {
        let Outgoing { term_before, durable: disk, .. } = leaving;
        let durable = disk.hard_state;
        match response {
            Response::RequestVote(vote) if vote.pre_vote && vote.granted => {}
            Response::RequestVote(vote) => {
                let granted = HardState { term: vote.term, vote: Some(to) };
                let kept = durable.term > vote.term || !vote.granted || durable == granted;
                ensure!(
                    durable.term >= vote.term && kept,
                    "{vote:?} sent to {to}, but only {durable:?} is durable"
                );
                ensure!(vote.term >= term_before, "{vote:?} sent to {to} with a stale term");
            }
            Response::TimeoutNow(answer) => {
                ensure!(durable.term >= answer.term, "{answer:?} sent, but only {durable:?} is durable");
            }
            Response::InstallSnapshot(answer) => {
                ensure!(durable.term >= answer.term, "{answer:?} sent, but only {durable:?} is durable");
                ensure!(answer.term >= term_before, "{answer:?} sent to {to} with a stale term");
                ensure!(
                    !answer.installed || answer.commit <= disk.last_index(),
                    "{answer:?} sent, but only entries up to {} are durable",
                    disk.last_index()
                );
            }
            Response::AppendEntries(answer) => {
                ensure!(durable.term >= answer.term, "{answer:?} sent, but only {durable:?} is durable");
                ensure!(answer.term >= term_before, "{answer:?} sent to {to} with a stale term");
                let (AppendResult::Matched { match_index } | AppendResult::Busy { match_index }) =
                    answer.result
                else {
                    return Ok(());
                };
                let Some(named) = named else {
                    return Err(Violation::new(format!("{answer:?} answers a request for a vote")));
                };
                let is_durable = match named.id_at(match_index) {
                    Some(id) => disk.has(id),
                    None => match_index <= disk.last_index() && match_index < named.prev.index,
                };
                ensure!(
                    is_durable,
                    "{answer:?} acknowledges entries that are not durable; request: {named:?}"
                );
            }
        }
        Ok(())
    }
}

impl Bounds {
    fn hold(&self, request: &AppendEntries) -> Result<(), Violation> {
        let entries = &request.entries;
        ensure!(entries.len() <= self.message_entries, "{request:?} has too many entries");
        let bytes: usize = entries.iter().map(|entry| entry.size_bytes as usize).sum();
        ensure!(bytes <= self.message_bytes || entries.len() == 1, "{request:?} is too large");
        Ok(())
    }
}

impl Named {
    fn id_at(&self, index: LogIndex) -> Option<EntryId> {
        let mut ids = std::iter::once(self.prev).chain(self.entries.iter().copied());
        ids.find(|id| id.index == index)
    }
}
