//! Delivers messages from other nodes, and completes forwarded requests.

use lograft_node::{
    Event, ForwardFailure, ForwardRequest, ForwardToken, PeerRequest, RequestError, TenantId,
};
use lograft_raft::ReplyTo;

use super::{Exchange, SimEvent, TENANTS, World};
use crate::checks::Named;
use crate::network::{Body, Packet, Requester};
use crate::scenario::ELECTION_US;

impl World<'_> {
    pub(super) fn deliver(&mut self, packet: Packet) {
        let reached = self
            .machine_of(packet.to)
            .filter(|&to| !self.network.is_cut(packet.from, to) && self.machines[to].node.is_some());
        let Some(to) = reached else {
            if let Some(requester) = packet.requester() {
                self.lose_forward(requester);
            }
            return;
        };
        self.delivered += 1;
        match packet.body {
            Body::Request { envelope, request } => {
                let reply_to = ReplyTo(self.number());
                if let PeerRequest::Vote { candidate, vote } = &request
                    && !vote.pre_vote
                {
                    self.votes_asked.insert((packet.to, *candidate, vote.term));
                }
                let named = match &request {
                    PeerRequest::Append(append) => Some(Named {
                        prev: append.prev,
                        entries: append.entries.iter().map(|entry| entry.id).collect(),
                    }),
                    PeerRequest::Vote { .. } | PeerRequest::Install(_) | PeerRequest::TimeoutNow { .. } => {
                        None
                    }
                };
                let sender = self.sender_at(to, &request, envelope.from);
                let exchange = Exchange { at: to, requester: envelope.from, named, transfer: None, sender };
                self.exchanges.insert(reply_to, exchange);
                self.post(to, Event::PeerRequest { envelope, reply_to, request });
            }
            Body::Response { envelope, response } => {
                self.post(to, Event::PeerResponse { envelope, response });
            }
            Body::Hashes { envelope, hashes } => self.post(to, Event::Hashes { envelope, hashes }),
            Body::Forward { requester, request, timeout_ms } => {
                let token = ForwardToken(self.number());
                self.forwarded.insert(token, (to, requester));
                if let ForwardRequest::Change(_) = request {
                    self.forwarded_changes.insert(token);
                }
                self.post(
                    to,
                    Event::Forwarded { token, tenant: TenantId(token.0 % TENANTS), request, timeout_ms },
                );
            }
            Body::ForwardResponse { requester, result } => {
                self.forward_done(requester, result.map_err(as_failure));
            }
        }
    }

    pub(super) fn forward_done(
        &mut self,
        requester: Requester,
        result: Result<lograft_node::ForwardResponse, ForwardFailure>,
    ) {
        if self.awaited.remove(&requester)
            && let Some(at) = self.machine_of(requester.node)
            && self.is_alive(at, requester.generation)
        {
            self.post(at, Event::ForwardDone { id: requester.id, result });
        }
    }

    pub(super) fn lose_forward(&mut self, requester: Requester) {
        let in_us = self.timing.below(ELECTION_US / 2);
        self.plan(in_us, SimEvent::ForwardLost(requester));
    }
}

/// Maps a leader's error to the failure that the peer link reports to the forwarding node.
fn as_failure(error: RequestError) -> ForwardFailure {
    match error {
        RequestError::NotLeader { .. } => ForwardFailure::NotTaken,
        RequestError::DiskFull { .. }
        | RequestError::Corrupt
        | RequestError::QuotaExceeded
        | RequestError::Replaced
        | RequestError::NotHandedOver(_)
        | RequestError::NotChanged(_) => ForwardFailure::Refused(error),
        RequestError::QueuedTooLong { .. } => {
            ForwardFailure::Refused(RequestError::LeaderOverloaded(error.to_string()))
        }
        RequestError::UnknownOutcome { reason } => ForwardFailure::Lost { reason },
        RequestError::Overloaded { .. }
        | RequestError::LeaderOverloaded(_)
        | RequestError::NoLeader { .. }
        | RequestError::NotUnderstood { .. }
        | RequestError::Refused(_)
        | RequestError::Starting(_)
        | RequestError::NothingApplied
        | RequestError::SnapshotFailed { .. }
        | RequestError::ShuttingDown
        | RequestError::ReadTimedOut { .. }
        | RequestError::ReadBehind { .. } => {
            ForwardFailure::Refused(RequestError::Refused(error.to_string()))
        }
    }
}
