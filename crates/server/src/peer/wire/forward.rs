//! The wire format of client requests forwarded to the leader, and of their responses.

use lograft_kv::{Effect, Outcome};
use lograft_node::{
    Envelope, Forward, ForwardFailure, ForwardRequest, ForwardResponse, LeaseAction, LeaseTime, RequestError,
};
use lograft_types::{EntryId, LogIndex, Membership, NodeId, Revision, Term};
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::entry_id;
use lograft_proto::{NOT_APPLIED, OUTCOME, v1};

/// A larger result of a write is encoded and decoded on another thread, because the peer connections share theirs with
/// the actor. A result with a million keys takes more than an election timeout.
pub(in crate::peer) const MAX_INLINE_RESULT_BYTES: usize = 64 << 10;

pub(in crate::peer) fn forward_to_wire(envelope: Envelope, forward: Forward) -> v1::ForwardRequest {
    use v1::forward_request::Request;
    let Forward { id, request, timeout_ms, traceparent, tenant, to: _, client: _ } = forward;
    let request = match request {
        ForwardRequest::Write(command) => Request::Command(command),
        ForwardRequest::ReadIndex => Request::ReadIndex(v1::ReadIndexRequest {}),
        ForwardRequest::Lease { lease, action } => Request::LeaseTime(v1::LeaseTimeRequest {
            lease: lease.get(),
            keeps_alive: action != LeaseAction::Query,
            without_auth: action == LeaseAction::RenewWithoutAuth,
        }),
        ForwardRequest::HandOver(to) => {
            Request::HandOver(v1::HandOverRequest { to: to.map_or(0, NodeId::get) })
        }
        ForwardRequest::Change(changes) => {
            Request::Changes(serde_json::to_vec(&changes).expect("member changes should serialize").into())
        }
    };
    v1::ForwardRequest {
        cluster_id: envelope.cluster.get(),
        from: envelope.from.get(),
        to: envelope.to.get(),
        incarnation: envelope.incarnation,
        id: id.0,
        timeout_ms,
        request: Some(request),
        traceparent: traceparent.unwrap_or_default(),
        tenant,
    }
}

pub(in crate::peer) fn forward_response_to_wire(
    id: u64,
    result: Result<ForwardResponse, RequestError>,
) -> v1::ForwardResponse {
    use v1::forward_response::Response;
    let response = match result {
        Ok(ForwardResponse::Applied { id, outcome }) => Response::Applied(applied_to_wire(id, outcome)),
        Ok(ForwardResponse::ReadAt(index)) => {
            Response::ReadIndex(v1::ReadIndexResponse { index: index.get() })
        }
        Ok(ForwardResponse::Lease(time)) => Response::LeaseTime(v1::LeaseTimeResponse {
            is_over: time.is_none(),
            ttl_ms: time.map_or(0, |time| time.ttl_ms),
            left_ms: time.map_or(0, |time| time.left_ms),
        }),
        Ok(ForwardResponse::HandedOver { leader, term }) => {
            Response::HandOver(v1::HandOverResponse { leader_id: leader.get(), term: term.get() })
        }
        Ok(ForwardResponse::Changed(membership)) => match membership.encode() {
            Ok(json) => Response::Membership(json.into()),
            Err(error) => Response::Error(not_changed(error.to_string())),
        },
        Err(error) => Response::Error(forward_error_to_wire(&error)),
    };
    v1::ForwardResponse { id, response: Some(response) }
}

fn not_changed(message: String) -> v1::ForwardError {
    v1::ForwardError { reason: v1::forward_error::Reason::NotChanged.into(), message, leader_id: 0 }
}

fn applied_to_wire(id: EntryId, Outcome { revision, effect }: Outcome) -> v1::Applied {
    let json = effect.without_prev_value().encode();
    v1::Applied { term: id.term.get(), index: id.index.get(), revision: revision.get(), outcome: json.into() }
}

fn forward_error_to_wire(error: &RequestError) -> v1::ForwardError {
    use v1::forward_error::Reason;
    let mut leader_id = 0;
    let reason = match error {
        RequestError::NotLeader { leader, .. } => {
            leader_id = leader.map_or(0, NodeId::get);
            Reason::NotLeader
        }
        RequestError::Overloaded { .. }
        | RequestError::QueuedTooLong { .. }
        | RequestError::LeaderOverloaded(_) => Reason::Overloaded,
        RequestError::DiskFull { .. } => Reason::DiskFull,
        RequestError::Corrupt => Reason::Corrupt,
        RequestError::QuotaExceeded => Reason::QuotaExceeded,
        RequestError::Replaced => Reason::Replaced,
        RequestError::NotChanged(reason) => return not_changed(reason.clone()),
        RequestError::NotHandedOver(reason) => {
            let message = reason.clone();
            return v1::ForwardError { reason: Reason::NotHandedOver.into(), message, leader_id };
        }
        // `SnapshotFailed` cannot occur here, because snapshot requests are never forwarded.
        RequestError::Refused(_)
        | RequestError::NotUnderstood { .. }
        | RequestError::NothingApplied
        | RequestError::SnapshotFailed { .. } => Reason::Invalid,
        RequestError::NoLeader { .. }
        | RequestError::Starting(_)
        | RequestError::ReadTimedOut { .. }
        | RequestError::ReadBehind { .. } => Reason::Expired,
        RequestError::UnknownOutcome { .. } => Reason::UnknownOutcome,
        RequestError::ShuttingDown => Reason::ShuttingDown,
    };
    v1::ForwardError { reason: reason.into(), message: error.to_string(), leader_id }
}

/// Decodes the result of a forwarded request. `leader` is the name of the node that it was sent to.
pub(in crate::peer) fn forward_response_from_wire(
    wire: v1::ForwardResponse,
    leader: &str,
) -> Result<ForwardResponse, ForwardFailure> {
    use v1::forward_response::Response;
    match wire.response {
        Some(Response::Applied(applied)) => applied_from_wire(applied),
        Some(Response::ReadIndex(read)) => Ok(ForwardResponse::ReadAt(LogIndex::new(read.index))),
        Some(Response::LeaseTime(v1::LeaseTimeResponse { is_over, ttl_ms, left_ms })) => {
            Ok(ForwardResponse::Lease((!is_over).then_some(LeaseTime { ttl_ms, left_ms })))
        }
        Some(Response::HandOver(handed)) => Ok(ForwardResponse::HandedOver {
            leader: NodeId::new(handed.leader_id),
            term: Term::new(handed.term),
        }),
        Some(Response::Membership(json)) => match Membership::decode(&json) {
            Ok(membership) => Ok(ForwardResponse::Changed(membership)),
            Err(error) => Err(lost(&error.to_string())),
        },
        Some(Response::Error(error)) => Err(forward_failure(&error, leader)),
        None => Err(lost("the leader's response is unknown to this version: upgrade this node")),
    }
}

fn applied_from_wire(applied: v1::Applied) -> Result<ForwardResponse, ForwardFailure> {
    let id = entry_id(applied.term, applied.index);
    let revision = Revision::new(applied.revision);
    let effect = Effect::decode(&applied.outcome).ok_or_else(|| {
        lost("the leader's response has a result unknown to this version: upgrade this node")
    })?;
    Ok(ForwardResponse::Applied { id, outcome: Outcome { revision, effect } })
}

fn forward_failure(error: &v1::ForwardError, leader: &str) -> ForwardFailure {
    use v1::forward_error::Reason;
    let refusal = match Reason::try_from(error.reason) {
        // The request was not accepted, so it can be retried with the next leader.
        Ok(Reason::NotLeader | Reason::ShuttingDown) => return ForwardFailure::NotTaken,
        Ok(Reason::DiskFull) => RequestError::DiskFull { node: leader.to_owned() },
        Ok(Reason::Corrupt) => RequestError::Corrupt,
        Ok(Reason::QuotaExceeded) => RequestError::QuotaExceeded,
        Ok(Reason::Replaced) => RequestError::Replaced,
        Ok(Reason::NotHandedOver) => RequestError::NotHandedOver(error.message.clone()),
        Ok(Reason::NotChanged) => RequestError::NotChanged(error.message.clone()),
        Ok(Reason::Overloaded) => RequestError::LeaderOverloaded(error.message.clone()),
        Ok(Reason::Invalid | Reason::Expired) => RequestError::Refused(error.message.clone()),
        Ok(Reason::UnknownOutcome | Reason::Unspecified) | Err(_) => return lost(&error.message),
    };
    ForwardFailure::Refused(refusal)
}

fn lost(reason: &str) -> ForwardFailure {
    ForwardFailure::Lost { reason: reason.to_owned() }
}

/// The status that ends a forward stream on graceful shutdown. It follows the last response, so any request still
/// unanswered was not accepted.
pub(in crate::peer) fn shutdown_status() -> Status {
    let message = "the node is shutting down: unanswered requests were not applied";
    let mut status = Status::unavailable(message);
    status.metadata_mut().insert(OUTCOME, MetadataValue::from_static(NOT_APPLIED));
    status
}

/// Whether a stream of forwarded requests ended with [`shutdown_status`].
pub(in crate::peer) fn is_shutdown_status(status: &Status) -> bool {
    status.metadata().get(OUTCOME).is_some_and(|outcome| outcome == NOT_APPLIED)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use lograft_kv::{MAX_RETURNED_BYTES, MAX_TOUCHED_KEYS, OpEffect, TxnEffect, VersionedValue};
    use lograft_node::config::limits::MAX_PEER_MESSAGE_BYTES;
    use lograft_types::LeaseId;
    use prost::Message;

    use super::*;

    /// Returns an effect as the forwarding node receives it, and its encoded size in bytes.
    fn sent(effect: Effect) -> (Effect, usize) {
        let outcome = Outcome { revision: Revision::new(9), effect };
        let applied = ForwardResponse::Applied { id: entry_id(1, 2), outcome };
        let wire = forward_response_to_wire(7, Ok(applied));
        let bytes = wire.encoded_len();
        match forward_response_from_wire(wire, "n1") {
            Ok(ForwardResponse::Applied { outcome, .. }) => (outcome.effect, bytes),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_previous_value_that_was_not_requested_is_not_sent() {
        let prev = Some(VersionedValue { value: vec![7; 1000].into(), ..VersionedValue::default() });
        let set = Effect::Set { prev: prev.clone().map(Into::into) };
        let deleted = Effect::Deleted { prev };
        assert_eq!(sent(set).0, Effect::Set { prev: None });
        let existed = Effect::Deleted { prev: Some(VersionedValue::default()) };
        assert_eq!(sent(deleted).0, existed);
    }

    #[test]
    fn the_longest_outcome_of_a_deleted_range_fits_into_a_message() {
        let key = Bytes::from(vec![7; MAX_RETURNED_BYTES / MAX_TOUCHED_KEYS]);
        let revision = Revision::new(1 << 60);
        let stored = VersionedValue {
            value: Bytes::new(),
            create_revision: revision,
            mod_revision: revision,
            version: u64::MAX,
            lease: LeaseId::new(1 << 60),
            value_type: format!("boolean?:{}", "l".repeat(18)).parse().unwrap(),
        };
        let gone = OpEffect::RangeDeleted { deleted: 0, prev: vec![stored.with_key(&key); MAX_TOUCHED_KEYS] };
        let effect = Effect::Txn(TxnEffect { succeeded: true, effects: vec![gone] });
        let (received, bytes) = sent(effect.clone());
        assert!(received == effect && bytes < MAX_PEER_MESSAGE_BYTES, "{bytes} bytes");
    }
}
