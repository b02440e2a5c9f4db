//! Responds to pending requests: when their entry is applied, when the leader responds, when their read index is
//! applied, or when they fail.

use std::collections::BTreeSet;

use lograft_kv::Outcome;
use lograft_raft::ReadOutcome;
use lograft_types::{EntryId, LogIndex, Revision, mark};

use super::Node;
use crate::event::{Effects, ForwardFailure, ForwardId, ForwardResponse};
use crate::requests::forwarding::Reply;
use crate::requests::outcome::{may_have_an_effect, refuse, timed_out, unknown_outcome};
use crate::requests::pending::{Kind, Operation, Read, RequestSource, Waiter, WaiterId};
use crate::requests::{ClientResponse, Header, RequestError, ResponseBody};

impl Node {
    /// Responds to the request that proposed the applied entry `id`. A request that proposed a different entry at the
    /// same index fails, because a new leader has overwritten that entry.
    pub(super) fn answer_waiters(&mut self, id: EntryId, outcome: Option<&Outcome>, effects: &mut Effects) {
        while let Some((waiter, proposed)) = self.pending.take_proposed_through(id.index) {
            let is_change =
                self.pending.get(waiter).is_some_and(|waiter| waiter.operation.kind() == Kind::Change);
            if is_change && proposed == id {
                self.pending.change(waiter, id.index);
                continue;
            }
            let Some(waiter) = self.pending.finish(waiter) else { continue };
            match outcome {
                Some(outcome) if proposed == id => {
                    self.respond_applied(&waiter, id, outcome.clone(), effects);
                }
                _ => {
                    mark!(WaiterReplaced);
                    refuse(&waiter, RequestError::Replaced, effects);
                }
            }
        }
    }

    /// Responds to a write that was applied as entry `id`.
    fn respond_applied(&self, waiter: &Waiter, id: EntryId, outcome: Outcome, effects: &mut Effects) {
        match waiter.operation.origin() {
            RequestSource::Client(token) => {
                let response = self.response(outcome.revision, ResponseBody::Applied(outcome));
                effects
                    .client_responses
                    .push((token, Ok(ClientResponse { was_queued: waiter.was_queued, ..response })));
            }
            RequestSource::Peer(token) => {
                effects.forward_responses.push((token, Ok(ForwardResponse::Applied { id, outcome })));
            }
        }
    }

    /// Handles the leader's response to a forwarded request, or the failure to get a response.
    pub(super) fn on_forward_done(
        &mut self,
        id: ForwardId,
        result: Result<ForwardResponse, ForwardFailure>,
        effects: &mut Effects,
    ) {
        match self.forwarding.done(id, result, &mut self.pending) {
            Some(Reply::Applied { waiter, index, outcome }) => {
                let response = self.response(outcome.revision, ResponseBody::Applied(outcome));
                self.pending.answered(waiter, response, index);
            }
            Some(Reply::Final { waiter, result }) => self.respond(waiter, result, effects),
            None => {}
        }
    }

    /// If this node's disk is full or stuck, responds at once to forwarded writes that the leader has applied. Normally
    /// they wait to be applied locally, but a node that cannot append entries may never apply them.
    pub(super) fn release_answered_writes(&mut self, effects: &mut Effects) {
        if !self.raft.can_write() {
            for waiter in self.pending.answered_writes() {
                self.answer_read(waiter, effects);
            }
        }
    }

    /// Returns the result of a lease, handover or membership request to the client or peer that sent it.
    pub(super) fn respond(
        &mut self,
        waiter: WaiterId,
        result: Result<ForwardResponse, RequestError>,
        effects: &mut Effects,
    ) {
        let Some(waiter) = self.pending.finish(waiter) else { return };
        match waiter.operation.origin() {
            RequestSource::Peer(token) => effects.forward_responses.push((token, result)),
            RequestSource::Client(token) => {
                let result = result.and_then(|response| {
                    let body = match response {
                        ForwardResponse::HandedOver { leader, term } => {
                            ResponseBody::HandedOver { leader, term }
                        }
                        ForwardResponse::Changed(membership) => ResponseBody::Members(membership),
                        ForwardResponse::Lease(time) => ResponseBody::Lease(time),
                        ForwardResponse::Applied { .. } | ForwardResponse::ReadAt(_) => {
                            let reason = "unexpected response type from the leader".to_owned();
                            return Err(unknown_outcome(Some(waiter.operation.kind()), reason));
                        }
                    };
                    Ok(self.response(self.store().revision(), body))
                });
                effects.client_responses.push((token, result));
            }
        }
    }

    pub(super) fn on_read_outcome(&mut self, outcome: ReadOutcome, effects: &mut Effects) {
        match outcome {
            ReadOutcome::ReadAt { id, index } => {
                let mut local = BTreeSet::new();
                for waiter in self.pending.take_confirming(id) {
                    let operation = self.pending.get(waiter).map(|waiter| &waiter.operation);
                    if let Some(Operation::Change { .. }) = operation {
                        self.answer_unchanged(waiter, effects);
                    } else if let Some(&Operation::ReadIndex { token }) = operation {
                        self.pending.finish(waiter);
                        effects.forward_responses.push((token, Ok(ForwardResponse::ReadAt(index))));
                    } else {
                        local.insert(waiter);
                    }
                }
                if !local.is_empty() {
                    self.pending.apply_first(local, index);
                }
            }
            ReadOutcome::Lost { id } => {
                for waiter in self.pending.take_confirming(id) {
                    let origin = self.pending.get(waiter).map(|waiter| waiter.operation.origin());
                    if matches!(origin, Some(RequestSource::Peer(_))) {
                        let error = self.not_leader();
                        self.fail(waiter, error, effects);
                    } else {
                        self.pending.delay(waiter);
                    }
                }
            }
        }
    }

    /// Answers a read whose read index is applied, or a forwarded write that is now applied locally. Returns the number
    /// of keys listed.
    pub(super) fn answer_read(&mut self, waiter: WaiterId, effects: &mut Effects) -> usize {
        if self.pending.get(waiter).is_some_and(|waiter| waiter.operation.kind() == Kind::Lease) {
            self.answer_lease(waiter, effects);
            return 0;
        }
        let Some(waiter) = self.pending.finish(waiter) else { return 0 };
        let (read, token) = match waiter.operation {
            Operation::Read { read, token } => (read, token),
            Operation::Answered { response, token } => {
                let auth_state = self.store().enabled_access().cloned();
                effects.client_responses.push((token, Ok(ClientResponse { auth_state, ..*response })));
                return 0;
            }
            _ => unreachable!(
                "only reads, lease requests and writes whose result is already known may wait for an \
             index to be applied"
            ),
        };
        let response = self.read(&read);
        let keys = match &response.body {
            ResponseBody::Listed(page) => page.items.len(),
            _ => 0,
        };
        effects.client_responses.push((token, Ok(response)));
        keys
    }

    pub(super) fn read(&self, read: &Read) -> ClientResponse {
        let body = match read {
            Read::Get(key) => {
                let stored = self.store().get(key);
                ResponseBody::Got(stored.map(|stored| stored.to_versioned().with_key(key)))
            }
            Read::List(selection) => ResponseBody::Listed(self.store().page(selection)),
            Read::View => ResponseBody::Viewed(Box::new(self.store().clone())),
            Read::Barrier => ResponseBody::Reached,

            Read::WasDone(request) => ResponseBody::WasDone(self.applier.may_have_done(request)),
        };
        self.response(self.store().revision(), body)
    }

    /// Fails the requests that have timed out. Each error states whether the request is known not to have been applied,
    /// or its outcome is unknown.
    pub(super) fn time_out_requests(&mut self, effects: &mut Effects) {
        for waiter in self.pending.tick() {
            let error =
                timed_out(&waiter, self.applied(), self.applier.commit(), self.pending.is_backlogged());
            refuse(&waiter, error, effects);
        }
    }

    /// Fails the writes waiting for entries up to `covered`. An installed snapshot covers those entries, so this node
    /// never applies them and their outcome is unknown.
    pub(super) fn cover_waiters(&mut self, covered: LogIndex, effects: &mut Effects) {
        while let Some((waiter, _)) = self.pending.take_proposed_through(covered) {
            mark!(WaiterCovered);
            let reason = format!(
                "this node installed a snapshot at index {covered} instead of applying the write's log \
                 entry, so it does not know the result"
            );
            self.fail(waiter, RequestError::UnknownOutcome { reason }, effects);
        }
    }

    /// Rejects all pending requests except the writes and membership changes already proposed or forwarded.
    pub(super) fn reject_pending(&mut self, effects: &mut Effects) {
        for waiter in self.pending.finish_all(|waiter| !may_have_an_effect(waiter)) {
            refuse(&waiter, RequestError::ShuttingDown, effects);
        }
    }

    pub(super) fn fail(&mut self, waiter: WaiterId, error: RequestError, effects: &mut Effects) {
        self.pending.refuse(waiter, error, effects);
    }

    pub(super) fn not_leader(&self) -> RequestError {
        RequestError::NotLeader { node: self.config.identity.node, leader: self.raft.leader() }
    }

    /// Builds a client response with the current header and auth state.
    pub(super) fn response(&self, revision: Revision, body: ResponseBody) -> ClientResponse {
        ClientResponse {
            header: self.header(revision),
            body,
            auth_state: self.store().enabled_access().cloned(),
            was_queued: false,
        }
    }

    pub(super) fn header(&self, revision: Revision) -> Header {
        Header {
            cluster: self.config.identity.cluster,
            node: self.config.identity.node,
            term: self.raft.term(),
            revision,
        }
    }
}
