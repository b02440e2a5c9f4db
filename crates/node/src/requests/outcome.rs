//! Chooses the error for a failed pending request, according to what is known about its outcome.

use lograft_types::{LogIndex, mark};

use crate::event::Effects;
use crate::requests::RequestError;
use crate::requests::pending::{Kind, Operation, RequestSource, Stage, Waiter};

/// Fails a pending request with `error`. If the request already holds a successful response from the leader, the client
/// gets that response instead.
pub(crate) fn refuse(waiter: &Waiter, error: RequestError, effects: &mut Effects) {
    if let Operation::Answered { response, token } = &waiter.operation {
        effects.client_responses.push((*token, Ok((**response).clone())));
        return;
    }
    match waiter.operation.origin() {
        RequestSource::Client(token) => effects.client_responses.push((token, Err(error))),
        RequestSource::Peer(token) => effects.forward_responses.push((token, Err(error))),
    }
}

/// `is_backlogged` is whether the writes that are not dispatched wait for their turn, rather than for a leader.
pub(crate) fn timed_out(
    waiter: &Waiter,
    applied: LogIndex,
    commit: LogIndex,
    is_backlogged: bool,
) -> RequestError {
    let waited_ms = waiter.timeout_ms;
    match waiter.operation.kind() {
        Kind::Write if is_backlogged && waiter.stage == Stage::Parked => {
            RequestError::QueuedTooLong { timeout_ms: waiter.timeout_ms }
        }
        Kind::Write => write_timed_out(waiter, applied, commit),
        Kind::Read | Kind::Lease if matches!(waiter.stage, Stage::Applying(_)) => {
            RequestError::ReadBehind { waited_ms, applied }
        }
        Kind::Read | Kind::Lease => RequestError::ReadTimedOut { waited_ms },
        Kind::HandOver | Kind::Change
            if matches!(waiter.stage, Stage::Parked | Stage::Delayed | Stage::Confirming(_)) =>
        {
            RequestError::NoLeader { waited_ms }
        }
        kind @ (Kind::HandOver | Kind::Change) => {
            unknown_outcome(Some(kind), format!("no result was received within {waited_ms} ms"))
        }
    }
}

fn write_timed_out(waiter: &Waiter, applied: LogIndex, commit: LogIndex) -> RequestError {
    let waited_ms = waiter.timeout_ms;
    let reason = match waiter.stage {
        Stage::Proposed(entry) if entry.index <= commit => format!(
            "entry {} is committed, but this node is still applying earlier entries (applied index {applied} \
             after {waited_ms} ms)",
            entry.index
        ),
        Stage::Proposed(_) => {
            mark!(WriteExpired);
            format!("the entry is in the leader's log, but no majority confirmed it within {waited_ms} ms")
        }
        Stage::Forwarded(_) => format!("the leader did not respond within {waited_ms} ms"),
        Stage::Parked
        | Stage::Delayed
        | Stage::Confirming(_)
        | Stage::Applying(_)
        | Stage::HandingOver(_)
        | Stage::Changing(_) => return RequestError::NoLeader { waited_ms },
    };
    RequestError::UnknownOutcome { reason }
}

/// Whether the request is a write or membership change that was already proposed or forwarded.
pub(crate) fn may_have_an_effect(waiter: &Waiter) -> bool {
    matches!(waiter.stage, Stage::Proposed(_) | Stage::Forwarded(_) | Stage::Changing(_))
        && matches!(waiter.operation.kind(), Kind::Write | Kind::Change)
}

/// The error for a request that is still pending at shutdown.
pub(crate) fn shut_down(waiter: &Waiter) -> RequestError {
    if may_have_an_effect(waiter) {
        return RequestError::UnknownOutcome { reason: "the node is shutting down".to_owned() };
    }
    RequestError::ShuttingDown
}

/// The error for a handover or membership change whose outcome is unknown.
pub(crate) fn unknown_outcome(kind: Option<Kind>, reason: String) -> RequestError {
    match kind {
        Some(Kind::Change) => RequestError::UnknownOutcome {
            reason: format!("{reason}; `lograft member list` shows the members"),
        },
        _ => RequestError::NotHandedOver(format!("{reason}: run `lograft status` to see the current leader")),
    }
}
