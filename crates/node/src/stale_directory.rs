//! Detects a stale data directory, by what nodes have heard of each other's disks.
//!
//! A node speaks only in terms that are on its disk (pre-votes aside), and acknowledges only entries that are. Its
//! peers therefore know what its data directory must hold. They remember it as long as they run, and tell the node in
//! each handshake. A node that lacks any of it runs with an older copy of its directory, or its disk has lost writes.
//! It has forgotten votes and entries that others count on, so it must stop.
//!
//! Caveat: only peers that have not restarted since then can tell, and only once they are reached.

use lograft_raft::{NoTerm, Raft, Response};
use lograft_types::{EntryId, MAX_COUNTER, Term};

use crate::peer::PeerRequest;

/// What one node has heard of another one's disk: that disk must hold at least this.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskWatermark {
    /// The incarnation of the data directory; 0: it is not known.
    pub incarnation: u64,
    /// The highest term in which the node has spoken.
    pub term: Term,
    /// The last committed entry that it has acknowledged.
    pub acknowledged: EntryId,
}

impl DiskWatermark {
    /// Whether a cluster can have reached these numbers.
    pub(crate) fn is_plausible(&self) -> bool {
        let EntryId { term, index } = self.acknowledged;
        [self.term.get(), term.get(), index.get()].iter().all(|number| *number < MAX_COUNTER)
    }

    /// Whether the disk of a node, with this core and this incarnation, lacks something that was heard of it.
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
    /// A term that is on the sender's disk.
    pub(crate) fn durable_term(&self) -> Option<Term> {
        match self {
            Self::Append(append) => Some(append.term),
            Self::Vote { vote, .. } => (!vote.pre_vote).then_some(vote.term),
            Self::Install(install) => Some(install.term),
            Self::TimeoutNow { request, .. } => Some(request.term),
        }
    }
}

/// A term that is on the disk of the node that sent this response.
pub(crate) fn durable_term(response: &Response) -> Option<Term> {
    match response {
        Response::AppendEntries(answer) => Some(answer.term),
        Response::RequestVote(answer) => (!answer.pre_vote).then_some(answer.term),
        Response::InstallSnapshot(answer) => Some(answer.term),
        Response::TimeoutNow(answer) => Some(answer.term),
    }
}
