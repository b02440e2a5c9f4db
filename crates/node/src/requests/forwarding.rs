//! Forwards requests to the leader and interprets its responses. A forwarded request is never forwarded a second hop.
//!
//! Writes take their turns as on the leader, so that a backlog fills neither the link nor this node's apply queue.
//! Writes and control requests (leases, handovers, membership changes) are forwarded individually. Reads that arrive
//! together share one read index request. If the leader is unreachable or no longer leads, the node sends only one
//! write per tick, to find out when forwarding works again.
//!
//! # Invariants
//! - A request is retried only if it had no effect, or if repeating it is harmless.

use lograft_kv::Outcome;
use lograft_kv::Store;
use lograft_types::{LogIndex, NodeId, mark};

use crate::event::{Effects, Forward, ForwardFailure, ForwardId, ForwardRequest, ForwardResponse};
use crate::membership::upgrade::awaits_first_level;
use crate::requests::RequestError;
use crate::requests::outcome::unknown_outcome;
use crate::requests::pending::{ForwardedFor, Kind, Operation, Pending, RequestSource, WaiterId};

/// Tracks whether the leader accepts forwarded requests.
///
/// Forwarding fails while there is no link to the leader yet, or if the leader was deposed without this node noticing.
/// Resending every waiting request at each tick would waste work on both nodes.
#[derive(Debug, Default)]
pub(crate) struct Forwarding {
    leader: Option<NodeId>,
    is_refused: bool,
    /// Whether this tick's single trial write has been sent. After a request fails to reach an active leader, the node
    /// forwards only one write per tick until forwarding works again.
    has_asked: bool,
    /// Whether the queue of undispatched requests may contain any that peers forwarded to this node.
    peers_wait: bool,
}

/// The final result of a forwarded request.
#[derive(Debug)]
pub(crate) enum Reply {
    /// The leader has applied a write as the entry at this index.
    Applied { waiter: WaiterId, index: LogIndex, outcome: Outcome },
    /// The response to return to the requester.
    Final { waiter: WaiterId, result: Result<ForwardResponse, RequestError> },
}

impl Forwarding {
    pub(crate) fn tick(&mut self) {
        self.has_asked = false;
    }

    /// Records that a peer has forwarded a request to this node.
    pub(crate) fn received(&mut self) {
        self.peers_wait = true;
    }

    /// On a non-leader: returns the requests that peers forwarded here and that were not dispatched yet. They have had
    /// no effect, so the caller can reject them safely.
    pub(crate) fn stranded(&mut self, pending: &Pending) -> Vec<WaiterId> {
        if !std::mem::take(&mut self.peers_wait) {
            return Vec::new();
        }
        let from_peers = pending
            .all_parked()
            .filter(|(_, waiter)| matches!(waiter.operation.origin(), RequestSource::Peer(_)));
        from_peers.map(|(id, _)| id).collect()
    }

    /// Records the current leader, which may be this node.
    pub(crate) fn led_by(&mut self, leader: NodeId) {
        if self.leader.replace(leader) != Some(leader) {
            self.is_refused = false;
        }
    }

    /// Forwards the queued requests to the leader `to`: the writes whose turn it is, and all others.
    pub(crate) fn forward(
        &mut self,
        to: NodeId,
        pending: &mut Pending,
        store: &Store,
        effects: &mut Effects,
    ) {
        if let Some(timeout_ms) = pending.parked(Kind::Read).map(|(_, waiter)| pending.left_ms(waiter)).max()
        {
            let reads = pending.parked(Kind::Read).map(|(id, _)| id).collect();
            let id = pending.forward(ForwardedFor::Reads(reads));
            effects.forwards.push(Forward::new(to, id, ForwardRequest::ReadIndex, timeout_ms));
        }

        let others = [Kind::Lease, Kind::HandOver, Kind::Change].into_iter();
        let others: Vec<_> = others.flat_map(|kind| pending.parked(kind)).map(|(id, _)| id).collect();
        effects.forwards.extend(others.into_iter().filter_map(|waiter| forward_control(to, waiter, pending)));

        let mut left = self.writes();
        let mut blocked = Vec::new();
        while left > 0
            && let Some(turn) = pending.next_write(&blocked, store, effects)
        {
            let payload = pending.write(turn.id).payload.clone();
            if awaits_first_level(store, &payload) {
                blocked.push(turn.flow);
                continue;
            }
            let waiter = pending.get(turn.id).expect("a write whose turn it is must be pending");
            let client = match waiter.operation.origin() {
                RequestSource::Client(token) => Some(token),
                RequestSource::Peer(_) => None,
            };
            let timeout_ms = pending.left_ms(waiter);
            let forward =
                Forward::new(to, pending.forward_write(turn), ForwardRequest::Write(payload), timeout_ms);
            effects.forwards.push(Forward { client, ..forward });
            left -= 1;
        }
    }

    /// Handles the result of a forwarded request. Returns the reply for the requester, or `None` if the request keeps
    /// waiting or was already answered.
    pub(crate) fn done(
        &mut self,
        id: ForwardId,
        result: Result<ForwardResponse, ForwardFailure>,
        pending: &mut Pending,
    ) -> Option<Reply> {
        self.is_refused = result == Err(ForwardFailure::NotTaken);
        match pending.take_forwarded(id)? {
            ForwardedFor::Write(waiter) => write_done(waiter, result, pending),
            ForwardedFor::Control(waiter) => control_done(waiter, result, pending),
            ForwardedFor::Reads(waiters) => {
                if let Ok(ForwardResponse::ReadAt(index)) = result {
                    pending.apply_first(waiters, index);
                } else {
                    // Reads have no side effects, so they can be retried after any failure.
                    waiters.into_iter().for_each(|waiter| pending.delay(waiter));
                }
                None
            }
        }
    }

    /// How many writes may be sent to the leader now.
    fn writes(&mut self) -> usize {
        if !self.is_refused {
            return usize::MAX;
        }
        mark!(LeaderProbed);
        usize::from(!std::mem::replace(&mut self.has_asked, true))
    }
}

/// Builds the message that forwards the queued request `id` to the leader `to`, and marks the request as forwarded.
/// Returns `None` for reads and writes.
fn forward_control(to: NodeId, id: WaiterId, pending: &mut Pending) -> Option<Forward> {
    let waiter = pending.get(id)?;
    let request = match &waiter.operation {
        &Operation::Lease { lease, action, .. } => ForwardRequest::Lease { lease, action },
        Operation::HandOver { to, .. } => ForwardRequest::HandOver(*to),
        Operation::Change { changes, .. } => ForwardRequest::Change(changes.clone()),
        Operation::Write { .. }
        | Operation::Answered { .. }
        | Operation::Read { .. }
        | Operation::ReadIndex { .. } => return None,
    };
    let timeout_ms = pending.left_ms(waiter);
    Some(Forward::new(to, pending.forward(ForwardedFor::Control(id)), request, timeout_ms))
}

fn write_done(
    waiter: WaiterId,
    result: Result<ForwardResponse, ForwardFailure>,
    pending: &mut Pending,
) -> Option<Reply> {
    let error = match result {
        Ok(ForwardResponse::Applied { id, outcome }) => {
            return Some(Reply::Applied { waiter, index: id.index, outcome });
        }
        Err(ForwardFailure::NotTaken) => {
            mark!(RequestRetried);
            pending.delay(waiter);
            return None;
        }
        Err(ForwardFailure::Refused(error)) => error,
        Err(ForwardFailure::Lost { reason }) => {
            mark!(ForwardLost);
            RequestError::UnknownOutcome { reason }
        }
        Ok(
            ForwardResponse::ReadAt(_)
            | ForwardResponse::Lease(_)
            | ForwardResponse::HandedOver { .. }
            | ForwardResponse::Changed(_),
        ) => {
            let reason = "unexpected response type from the leader".to_owned();
            RequestError::UnknownOutcome { reason }
        }
    };
    Some(Reply::Final { waiter, result: Err(error) })
}

fn control_done(
    waiter: WaiterId,
    result: Result<ForwardResponse, ForwardFailure>,
    pending: &mut Pending,
) -> Option<Reply> {
    let kind = pending.get(waiter).map(|waiter| waiter.operation.kind());
    let result = match result {
        Ok(response) => Ok(response),
        Err(ForwardFailure::NotTaken) => {
            pending.delay(waiter);
            return None;
        }
        // Retry a lease request whose response was lost. If the leader handles a keep-alive twice, the lease only lasts
        // longer than its holder expects, which is harmless.
        Err(ForwardFailure::Lost { .. }) if kind == Some(Kind::Lease) => {
            pending.delay(waiter);
            return None;
        }
        Err(ForwardFailure::Refused(error)) => Err(error),
        Err(ForwardFailure::Lost { reason }) => {
            Err(unknown_outcome(kind, format!("the leader's response was lost ({reason})")))
        }
    };
    Some(Reply::Final { waiter, result })
}
