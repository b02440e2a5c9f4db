//! Detects that a node runs on a stale data directory.
//!
//! A node sends only terms that are durable (except in pre-votes), and acknowledges only durable entries. Its peers
//! therefore know the minimum term and log entry that its data directory must contain. This minimum is called the
//! node's watermark. Each peer keeps the watermark in memory, and sends it to the node in every handshake.
//!
//! A node that is behind its watermark is running on an older copy of its directory, or its disk has lost writes. It
//! has lost votes and entries that other nodes rely on, so it must halt.
//!
//! Caveat: the loss is detected only once the node connects to a peer that has not restarted since the loss.

use lograft_raft::{NoTerm, Raft, Response};
use lograft_types::{EntryId, MAX_COUNTER, Term};

use crate::peers::messages::PeerRequest;

/// The minimum state that a peer's disk must contain, judging by the messages received from that peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskWatermark {
    /// The random ID of the peer's data directory; 0 if unknown.
    pub incarnation: u64,
    /// The highest term in the peer's messages, excluding pre-votes.
    pub term: Term,
    /// The last committed entry that the peer has acknowledged.
    pub acknowledged: EntryId,
}

impl DiskWatermark {
    /// Whether the terms and the index are below [`MAX_COUNTER`], which no real cluster reaches.
    pub(crate) fn is_plausible(&self) -> bool {
        let EntryId { term, index } = self.acknowledged;
        [self.term.get(), term.get(), index.get()].iter().all(|number| *number < MAX_COUNTER)
    }

    /// Whether this peer-reported watermark shows that the local data directory has lost a term or an acknowledged
    /// entry. `incarnation` is the local directory's ID; a watermark for another directory proves nothing.
    pub(crate) fn proves_stale(&self, raft: &Raft, incarnation: u64) -> bool {
        let holds = match raft.term_at(self.acknowledged.index) {
            Ok(term) => term == self.acknowledged.term,
            Err(NoTerm::Compacted) => true,
            Err(NoTerm::Unavailable) => false,
        };
        self.incarnation == incarnation && (self.term > raft.term() || !holds)
    }
}

impl PeerRequest {
    /// The term that the sender must have persisted before sending this request; `None` for a pre-vote.
    pub(crate) fn durable_term(&self) -> Option<Term> {
        match self {
            Self::Append(append) => Some(append.term),
            Self::Vote { vote, .. } => (!vote.pre_vote).then_some(vote.term),
            Self::Install(install) => Some(install.term),
            Self::TimeoutNow { request, .. } => Some(request.term),
        }
    }
}

/// The term that the sender must have persisted before sending `response`; `None` for a pre-vote.
pub(crate) fn durable_term(response: &Response) -> Option<Term> {
    match response {
        Response::AppendEntries(answer) => Some(answer.term),
        Response::RequestVote(answer) => (!answer.pre_vote).then_some(answer.term),
        Response::InstallSnapshot(answer) => Some(answer.term),
        Response::TimeoutNow(answer) => Some(answer.term),
    }
}
