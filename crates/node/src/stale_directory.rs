//! Detects a stale data directory. Each node keeps a watermark for every peer: the term and entry on that peer's disk.
//!
//! A node sends only terms that are durable (except in pre-votes), and acknowledges only durable entries. Its peers
//! therefore know what its data directory must contain. They keep this watermark in memory and report it in each
//! handshake. A node that is behind its watermark is running on an older copy of its directory, or its disk has lost
//! writes. It has lost votes and entries that other nodes rely on, so it must halt.
//!
//! Caveat: detection needs a peer that has not restarted in the meantime, and happens only once that peer is reached.

use lograft_raft::{NoTerm, Raft, Response};
use lograft_types::{EntryId, MAX_COUNTER, Term};

use crate::peer::PeerRequest;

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
    /// The term that this request proves to be durable on the sender's disk; `None` for a pre-vote.
    pub(crate) fn durable_term(&self) -> Option<Term> {
        match self {
            Self::Append(append) => Some(append.term),
            Self::Vote { vote, .. } => (!vote.pre_vote).then_some(vote.term),
            Self::Install(install) => Some(install.term),
            Self::TimeoutNow { request, .. } => Some(request.term),
        }
    }
}

/// The term that a response proves to be durable on the sender's disk; `None` for a pre-vote.
pub(crate) fn durable_term(response: &Response) -> Option<Term> {
    match response {
        Response::AppendEntries(answer) => Some(answer.term),
        Response::RequestVote(answer) => (!answer.pre_vote).then_some(answer.term),
        Response::InstallSnapshot(answer) => Some(answer.term),
        Response::TimeoutNow(answer) => Some(answer.term),
    }
}
