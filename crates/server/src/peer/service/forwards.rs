//! The leader's side of a stream of forwarded requests.

use std::sync::Arc;
use std::time::Duration;

use lograft_admission::tenants::Tenant;
use lograft_node::config::limits::LARGEST_COMMAND_BYTES;
use lograft_node::{ForwardRequest, ForwardResponse, LeaseAction, RequestError};
use lograft_runtime::tasks::blocking;
use lograft_types::{LeaseId, NodeId};
use tokio::sync::{Semaphore, mpsc};
use tonic::Streaming;

use super::{RaftService, refused, use_slot};
use crate::peer::auth::PeerAuth;
use crate::peer::wire;
use lograft_actor::ForwardResult;
use lograft_proto::v1;

/// Passes the forwarded requests of one stream to the actor. Each request in flight holds one permit of `slots`.
pub(super) async fn receive(
    service: RaftService,
    mut auth: PeerAuth,
    mut stream: Streaming<v1::ForwardRequest>,
    answers: mpsc::Sender<ForwardResult>,
    slots: Arc<Semaphore>,
) {
    let mut stopping = service.stopping.clone();
    loop {
        let next = async {
            use_slot(&slots).await;
            stream.message().await
        };
        let message = tokio::select! {
            message = next => message,
            // The response stream was dropped. Permits are released only when responses are sent, so waiting for a
            // permit could now block forever.
            () = answers.closed() => return,
            // The node is shutting down: it has answered every accepted request and accepts no more.
            _ = stopping.wait_for(|stop| *stop) => return,
        };
        let Ok(Some(mut message)) = message else { return };
        let id = message.id;
        let traceparent = std::mem::take(&mut message.traceparent);
        let timeout = Duration::from_millis(message.timeout_ms);
        let from = NodeId::new(message.from);
        let tenant = Tenant::forwarded(message.tenant, from);
        let admitted = match service.admit(wire::envelope!(message)).await {
            Ok(()) => auth.check_member(from).await.map_err(|refusal| refused(&refusal)),
            Err(status) => Err(status),
        };
        let submit =
            |request| service.handle.forwarded(id, tenant, request, timeout, answers.clone(), &traceparent);
        let taken = match admitted {
            Ok(()) => forwarded_request(message).and_then(submit),
            Err(status) => Err(RequestError::Refused(status.message().to_owned())),
        };
        if let Err(error) = taken {
            // Ignore the error. The channel has capacity for one response per request in flight, so sending fails only
            // if the follower has disconnected.
            let _ = answers.try_send(ForwardResult { id, result: Err(error) });
        }
    }
}

/// Encodes the response to a forwarded request, on another thread if it is large.
pub(super) async fn encode_response(ForwardResult { id, result }: ForwardResult) -> v1::ForwardResponse {
    if let Ok(ForwardResponse::Applied { outcome, .. }) = &result
        && outcome.effect.size_bytes() > wire::MAX_INLINE_RESULT_BYTES
    {
        return blocking(move || wire::forward_response_to_wire(id, result)).await;
    }
    wire::forward_response_to_wire(id, result)
}

/// Decodes a forwarded request, except for its command, which the node validates.
///
/// Only the absolute size limit is enforced here. The forwarding node has already applied its own configured limits.
pub(in crate::peer) fn forwarded_request(
    message: v1::ForwardRequest,
) -> Result<ForwardRequest, RequestError> {
    use v1::forward_request::Request;
    match message.request {
        Some(Request::Command(payload)) => {
            let size = payload.len();
            let limit = LARGEST_COMMAND_BYTES;
            if size > limit {
                return Err(RequestError::Refused(format!(
                    "the command has {size} bytes, the limit is {limit}"
                )));
            }
            Ok(ForwardRequest::Write(payload))
        }
        Some(Request::ReadIndex(_)) => Ok(ForwardRequest::ReadIndex),
        Some(Request::LeaseTime(v1::LeaseTimeRequest { lease, keeps_alive, without_auth })) => {
            let action = match (keeps_alive, without_auth) {
                (false, _) => LeaseAction::Query,
                (true, false) => LeaseAction::Renew,
                (true, true) => LeaseAction::RenewWithoutAuth,
            };
            Ok(ForwardRequest::Lease { lease: LeaseId::new(lease), action })
        }
        Some(Request::HandOver(request)) => {
            Ok(ForwardRequest::HandOver(Some(NodeId::new(request.to)).filter(|to| to.get() != 0)))
        }
        Some(Request::Changes(json)) => match serde_json::from_slice(&json) {
            Ok(changes) => Ok(ForwardRequest::Change(changes)),
            Err(error) => Err(RequestError::NotChanged(format!(
                "cannot decode the forwarded membership change ({error}): do all nodes run the same version?"
            ))),
        },
        None => Err(RequestError::Refused(
            "the forwarded request type is unknown to the leader's version: upgrade the leader".to_owned(),
        )),
    }
}
