//! Forwards requests to the leader, one hop, and interprets its responses.
//!
//! Writes and control requests (leases, handovers, changes of the members) go one by one. The reads of a turn share one
//! request for a read index. While the leader refuses writes, the node sends it one per tick to find out when it takes
//! them again.
//!
//! # Invariants
//! - A request is sent again only if it has had no effect, or if a second one does no harm.

use lograft_kv::Outcome;
use lograft_types::{LogIndex, NodeId, mark};

use crate::event::{Forward, ForwardFailure, ForwardId, ForwardRequest, ForwardResponse};
use crate::failure::unknown_outcome;
use crate::pending::{ForwardedFor, Kind, Operation, Origin, Pending, WaiterId};
use crate::request::RequestError;

/// Whether the leader takes forwarded requests.
///
/// A leader that is not linked yet, or that has lost its leadership without this node noticing, takes nothing. Sending
/// it every waiting request at each tick would keep both nodes busy for nothing.
#[derive(Debug, Default)]
pub(crate) struct Forwarding {
    leader: Option<NodeId>,
    is_refused: bool,
    /// Since the last tick, a write was sent to a leader that had refused one.
    has_asked: bool,
    /// Peers have forwarded requests since this node last turned them away: some may be parked.
    peers_wait: bool,
}

/// The end of a forwarded request.
#[derive(Debug)]
pub(crate) enum Reply {
    /// The leader has applied a write as the entry at this index.
    Applied { waiter: WaiterId, index: LogIndex, outcome: Outcome },
    /// The response for whoever asked.
    Final { waiter: WaiterId, result: Result<ForwardResponse, RequestError> },
}

impl Forwarding {
    pub(crate) fn tick(&mut self) {
        self.has_asked = false;
    }

    /// A peer has forwarded a request to this node.
    pub(crate) fn received(&mut self) {
        self.peers_wait = true;
    }

    /// This node does not lead. Returns the parked requests that peers forwarded to it: they have had no effect, and
    /// never will.
    pub(crate) fn stranded(&mut self, pending: &Pending) -> Vec<WaiterId> {
        if !std::mem::take(&mut self.peers_wait) {
            return Vec::new();
        }
        let from_peers =
            pending.all_parked().filter(|(_, waiter)| matches!(waiter.operation.origin(), Origin::Peer(_)));
        from_peers.map(|(id, _)| id).collect()
    }

    /// Notes who leads now, which may be this node.
    pub(crate) fn led_by(&mut self, leader: NodeId) {
        if self.leader.replace(leader) != Some(leader) {
            self.is_refused = false;
        }
    }

    /// Moves the parked requests on to this leader. Returns the messages for it.
    pub(crate) fn forward(&mut self, to: NodeId, pending: &mut Pending) -> Vec<Forward> {
        let mut forwards = Vec::new();
        let writes: Vec<_> = pending.parked(Kind::Write).take(self.writes()).map(|(id, _)| id).collect();
        forwards.extend(writes.into_iter().filter_map(|waiter| forward_one(to, waiter, pending)));

        if let Some(timeout_ms) = pending.parked(Kind::Read).map(|(_, waiter)| pending.left_ms(waiter)).max()
        {
            let reads = pending.parked(Kind::Read).map(|(id, _)| id).collect();
            let id = pending.forward(ForwardedFor::Reads(reads));
            forwards.push(Forward::new(to, id, ForwardRequest::ReadIndex, timeout_ms));
        }

        let others = [Kind::Lease, Kind::HandOver, Kind::Change].into_iter();
        let others: Vec<_> = others.flat_map(|kind| pending.parked(kind)).map(|(id, _)| id).collect();
        forwards.extend(others.into_iter().filter_map(|waiter| forward_one(to, waiter, pending)));
        forwards
    }

    /// The leader has responded, or will not. Returns the request that this ends, if any; others go on waiting.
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
                    // A read has no effect: whatever happened, it may be sent again.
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

/// Moves a parked write or control request on to the leader.
fn forward_one(to: NodeId, id: WaiterId, pending: &mut Pending) -> Option<Forward> {
    let waiter = pending.get(id)?;
    let control = |request| (request, ForwardedFor::Control(id), None);
    let (request, purpose, client) = match &waiter.operation {
        Operation::Write { payload, origin } => {
            let client = match origin {
                Origin::Client(token) => Some(*token),
                Origin::Peer(_) => None,
            };
            (ForwardRequest::Write(payload.clone()), ForwardedFor::Write(id), client)
        }
        &Operation::Lease { lease, keeps_alive, .. } => control(ForwardRequest::Lease { lease, keeps_alive }),
        Operation::HandOver { to, .. } => control(ForwardRequest::HandOver(*to)),
        Operation::Change { changes, .. } => control(ForwardRequest::Change(changes.clone())),
        Operation::Answered { .. } | Operation::Read { .. } | Operation::ReadIndex { .. } => return None,
    };
    let timeout_ms = pending.left_ms(waiter);
    Some(Forward { client, ..Forward::new(to, pending.forward(purpose), request, timeout_ms) })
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
            let reason = "the leader's response does not fit the request".to_owned();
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
        // Asked twice, a lease lives longer than its holder knows. That does no harm.
        Err(ForwardFailure::Lost { .. }) if kind == Some(Kind::Lease) => {
            pending.delay(waiter);
            return None;
        }
        Err(ForwardFailure::Refused(error)) => Err(error),
        Err(ForwardFailure::Lost { reason }) => {
            Err(unknown_outcome(kind, format!("the leader's answer was lost ({reason})")))
        }
    };
    Some(Reply::Final { waiter, result })
}
