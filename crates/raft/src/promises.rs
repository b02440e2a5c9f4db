//! Withholds outgoing messages until the state that they promise is durable.
//!
//! A vote, an acknowledgement or a leader's message is sent only after the writes that it depends on are durable (Raft
//! §5.1, figure 2: "updated on stable storage before responding"). It is withheld here until
//! [`super::Input::Persisted`] covers those writes, so every message that leaves the core may be sent at once.
//!
//! A message may depend on the entries that it mentions and on the term in which it is sent. Every message except a
//! pre-vote depends on its term. Otherwise a node that crashes could campaign twice in one term with different logs, or
//! lead the same term twice.
//!
//! Caveat: while a disk stalls, one response is withheld for each request that came in, heartbeats included. The
//! caller must limit the number of unanswered requests from each peer.

use lograft_types::{EntryId, HardState, Term, WriteSeq, mark};

use super::effects::{Effects, Write};
use super::message::{AppendEntriesResponse, AppendResult, InstallSnapshotResponse, Outgoing, Response};
use super::{NewEntries, RequestVoteResponse};

/// The hard state, the write sequence numbers, and the messages that wait for a write to become durable.
#[derive(Clone, Debug)]
pub(super) struct Promises {
    hard_state: HardState,
    /// The write that stores the current hard state.
    hard_state_write: WriteSeq,
    last_write: WriteSeq,
    durable: WriteSeq,
    withheld: Vec<WithheldMessage>,
}

#[derive(Clone, Debug)]
struct WithheldMessage {
    needs: WriteSeq,
    message: Outgoing,
}

impl Promises {
    /// Starts from the recovered hard state, which is already durable.
    pub(super) fn new(hard_state: HardState) -> Self {
        Self {
            hard_state,
            hard_state_write: WriteSeq::ZERO,
            last_write: WriteSeq::ZERO,
            durable: WriteSeq::ZERO,
            withheld: Vec::new(),
        }
    }

    pub(super) fn hard_state(&self) -> HardState {
        self.hard_state
    }

    pub(super) fn term(&self) -> Term {
        self.hard_state.term
    }

    pub(super) fn hard_state_is_durable(&self) -> bool {
        self.hard_state_write <= self.durable
    }

    /// Whether the term and vote are unchanged since recovery.
    pub(super) fn is_as_recovered(&self) -> bool {
        self.hard_state_write == WriteSeq::ZERO
    }

    pub(super) fn withheld(&self) -> usize {
        self.withheld.len()
    }

    pub(super) fn pending_writes(&self) -> u64 {
        self.last_write.get() - self.durable.get()
    }

    /// The write of this step. Starts one with the next number if the step has none yet.
    pub(super) fn write<'a>(&mut self, out: &'a mut Effects) -> &'a mut Write {
        out.write.get_or_insert_with(|| {
            self.last_write = self.last_write.next();
            Write { seq: self.last_write, hard_state: None, reset: None, entries: NewEntries::Nothing }
        })
    }

    /// Changes the term or the vote. On a term change, withheld requests are dropped, and withheld responses become
    /// rejections in the new term.
    pub(super) fn set_hard_state(&mut self, hard_state: HardState, out: &mut Effects) {
        let new_term = hard_state.term != self.hard_state.term;
        assert!(hard_state.term >= self.hard_state.term, "terms must not decrease");
        assert!(new_term || self.hard_state.vote.is_none(), "a vote must not change within its term");
        let write = self.write(out);
        write.hard_state = Some(hard_state);
        self.hard_state_write = write.seq;
        self.hard_state = hard_state;
        if new_term {
            let needs = self.hard_state_write;
            self.withheld.retain_mut(|withheld| withheld.refuse(hard_state.term, needs));
        }
    }

    /// Sends `message` once both the write `depends_on` and the hard state are durable.
    pub(super) fn send(&mut self, message: Outgoing, depends_on: WriteSeq, out: &mut Effects) {
        let needs = depends_on.max(self.hard_state_write);
        if needs <= self.durable {
            out.messages.push(message);
        } else {
            self.withheld.push(WithheldMessage { needs, message });
        }
    }

    /// The log is durable up to and including this write: sends the messages that waited for it.
    pub(super) fn persist(&mut self, write: WriteSeq, out: &mut Effects) {
        assert!(
            write <= self.last_write,
            "write {write} was reported durable, but the last write issued is {}",
            self.last_write
        );
        self.durable = self.durable.max(write);
        let durable = self.durable;
        let released = self.withheld.extract_if(.., |withheld| withheld.needs <= durable);
        out.messages.extend(released.map(|withheld| withheld.message));
    }
}

impl WithheldMessage {
    /// Turns the message into a refusal in a new term. Returns whether to keep it.
    fn refuse(&mut self, term: Term, needs: WriteSeq) -> bool {
        self.needs = needs;
        match &mut self.message {
            Outgoing::Request { .. } => {
                mark!(RequestDropped);
                false
            }
            Outgoing::Response { response: Response::AppendEntries(response), .. } => {
                mark!(PromiseBroken);
                let AppendEntriesResponse { result, .. } = response;
                let conflict = match *result {
                    AppendResult::Matched { match_index } | AppendResult::Busy { match_index } => {
                        EntryId::new(Term::ZERO, match_index)
                    }
                    AppendResult::Conflict { conflict } => conflict,
                };
                *response =
                    AppendEntriesResponse { term, result: AppendResult::Conflict { conflict }, ..*response };
                true
            }
            Outgoing::Response { response: Response::RequestVote(response), .. } => {
                *response = RequestVoteResponse { term, granted: false, ..*response };
                true
            }
            Outgoing::Response { response: Response::TimeoutNow(response), .. } => {
                response.term = term;
                true
            }
            Outgoing::Response { response: Response::InstallSnapshot(response), .. } => {
                mark!(PromiseBroken);
                *response = InstallSnapshotResponse { term, installed: false, ..*response };
                true
            }
        }
    }
}

#[cfg(test)]
mod tests;
