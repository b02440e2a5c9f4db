//! Fuzz targets for `testing/fuzz-targets`: they decode arbitrary peer messages.

use lograft_node::{AppendRequest, Envelope, Forward, ForwardId, ForwardResponse, PeerRequest};
use lograft_raft as raft;
use lograft_types::{ClusterId, EntryMeta, Identity, NodeId, Term};

use super::service::forwards::forwarded_request;
use super::wire::{self, InstallAnswer};
use lograft_proto::v1;

/// This node's identity: small numbers, so that short inputs can address it.
const IDENTITY: Identity = Identity { cluster: ClusterId::new(1), node: NodeId::new(2) };

pub(crate) fn append(message: v1::AppendEntriesRequest) -> &'static str {
    let Ok((envelope, request)) = wire::append_from_wire(message.clone()) else { return "refused" };
    let PeerRequest::Append(append) = &request else { panic!("expected an append request") };
    if envelope.check(IDENTITY).is_err() || request.check(envelope.from).is_err() {
        return "refused";
    }
    assert_eq!(wire::append_to_wire(envelope, &core(append), append.entries.clone()), message);
    "append"
}

/// Converts an append request to the Raft core's form.
fn core(append: &AppendRequest) -> raft::AppendEntries {
    let meta =
        |entry: &lograft_types::Entry| EntryMeta { id: entry.id, size_bytes: entry.payload.len() as u32 };
    raft::AppendEntries {
        term: append.term,
        prev: append.prev,
        entries: append.entries.iter().map(meta).collect(),
        configurations: Vec::new(),
        commit: append.commit,
        request_id: append.request_id,
        read_round: append.read_round,
        is_notice: false,
        trails_entries: false,
        clipped: false,
    }
}

pub(crate) fn append_response(message: &v1::AppendEntriesResponse) -> &'static str {
    let (envelope, response) = wire::append_response_from_wire(message);
    if envelope.check(IDENTITY).is_err() {
        return "refused";
    }
    let raft::Response::AppendEntries(response) = response else { panic!("a response to an append") };
    let again = wire::append_response_to_wire(envelope, &response);
    assert_eq!(wire::append_response_from_wire(&again), (envelope, raft::Response::AppendEntries(response)));
    "append response"
}

pub(crate) fn request_vote(message: &v1::RequestVoteRequest) -> &'static str {
    let (envelope, request) = wire::vote_from_wire(message);
    if envelope.check(IDENTITY).is_err() || request.check(envelope.from).is_err() {
        return "refused";
    }
    let PeerRequest::Vote { candidate, vote } = request else { panic!("expected a vote request") };
    assert_eq!(candidate, envelope.from, "a node requests votes only for itself");
    assert_eq!(&wire::vote_to_wire(envelope, &vote), message);
    "vote"
}

pub(crate) fn vote_response(message: &v1::RequestVoteResponse) -> &'static str {
    let (envelope, response) = wire::vote_response_from_wire(message);
    if envelope.check(IDENTITY).is_err() {
        return "refused";
    }
    let raft::Response::RequestVote(response) = response else { panic!("a response to a vote request") };
    assert_eq!(&wire::vote_response_to_wire(envelope, &response), message);
    "vote response"
}

pub(crate) fn timeout_now(message: &v1::TimeoutNowRequest) -> &'static str {
    let (envelope, request) = wire::timeout_now_from_wire(message);
    if envelope.check(IDENTITY).is_err() || request.check(envelope.from).is_err() {
        return "refused";
    }
    let PeerRequest::TimeoutNow { leader, request } = request else {
        panic!("expected a TimeoutNow request")
    };
    assert_eq!(leader, envelope.from, "the leader id matches the sender");
    assert_eq!(&wire::timeout_now_to_wire(envelope, &request), message);
    "timeout now"
}

pub(crate) fn timeout_now_response(message: &v1::TimeoutNowResponse) -> &'static str {
    let (envelope, response) = wire::timeout_now_response_from_wire(message);
    if envelope.check(IDENTITY).is_err() {
        return "refused";
    }
    let raft::Response::TimeoutNow(response) = response else { panic!("a response to a handover") };
    assert_eq!(&wire::timeout_now_response_to_wire(envelope, response), message);
    "timeout now response"
}

pub(crate) fn forward(message: v1::ForwardRequest) -> &'static str {
    let envelope: Envelope = wire::envelope!(message);
    let id = ForwardId(message.id);
    let timeout_ms = message.timeout_ms;
    let Ok(request) = forwarded_request(message.clone()) else { return "refused" };
    if envelope.check(IDENTITY).is_err() {
        return "refused";
    }
    let traceparent = Some(message.traceparent.clone()).filter(|parent| !parent.is_empty());
    let tenant = message.tenant;
    let forward = Forward { traceparent, tenant, ..Forward::new(envelope.to, id, request, timeout_ms) };
    assert_eq!(wire::forward_to_wire(envelope, forward), message);
    "forward"
}

pub(crate) fn forward_response(message: v1::ForwardResponse) -> &'static str {
    let id = message.id;
    let leader = "n3";
    let answer = match wire::forward_response_from_wire(message, leader) {
        Ok(answer) => answer,
        Err(failure) => {
            drop(format!("{failure:?}"));
            return "refused";
        }
    };
    let again = wire::forward_response_to_wire(id, Ok(answer.clone()));
    let answer = match answer {
        ForwardResponse::Applied { id, mut outcome } => {
            outcome.effect = outcome.effect.without_prev_value();
            ForwardResponse::Applied { id, outcome }
        }
        other => other,
    };
    assert_eq!((again.id, wire::forward_response_from_wire(again, leader)), (id, Ok(answer)));
    "forward response"
}

pub(crate) fn install_request(message: &v1::InstallSnapshotRequest) -> &'static str {
    let Ok((envelope, install)) = wire::install_from_wire(message) else { return "refused" };
    let request = PeerRequest::Install(install.clone());
    if envelope.check(IDENTITY).is_err() || request.check(envelope.from).is_err() {
        return "refused";
    }
    let announced = wire::install_to_wire(envelope, install.term, &install.file);
    let v1::InstallSnapshotRequest { offset, data, crc32c, .. } = message.clone();
    assert_eq!(&v1::InstallSnapshotRequest { offset, data, crc32c, ..announced }, message);
    "install"
}

pub(crate) fn install_response(message: &v1::InstallSnapshotResponse) -> &'static str {
    let term = Term::new(2);
    let Ok((envelope, answer)) = wire::install_response_from_wire(message, term) else { return "refused" };
    if envelope.check(IDENTITY).is_err() {
        return "refused";
    }
    let again = match answer {
        InstallAnswer::Received(next_offset) => wire::received_to_wire(envelope, term, next_offset),
        InstallAnswer::Last(response) => {
            wire::install_response_to_wire(envelope, &response, message.next_offset)
        }
    };
    assert_eq!(wire::install_response_from_wire(&again, term), Ok((envelope, answer)));
    "install response"
}

pub(crate) fn handshake(hello: &v1::HandshakeRequest) -> &'static str {
    let envelope: Envelope = wire::envelope!(hello);
    match wire::check_protocol(hello.protocol).and(envelope.check(IDENTITY)) {
        Ok(()) => {
            let info = wire::handshake_info!(hello.clone());
            let watermark = wire::watermark_from_wire(hello.watermark);
            let again = wire::handshake_to_wire(envelope, info.clone(), watermark);
            let version = hello.version.clone();
            // A missing `watermark` and an empty one mean the same.
            let hello = v1::HandshakeRequest {
                watermark: Some(hello.watermark.unwrap_or_default()),
                ..hello.clone()
            };
            let is_search = hello.is_search;
            let url = hello.url.clone();
            assert_eq!(v1::HandshakeRequest { version, is_search, url, ..again }, hello);
            let response = wire::handshake_response_to_wire(envelope, info.clone(), watermark);
            assert_eq!(wire::handshake_info!(response), info);
            "handshake"
        }
        Err(refusal) => {
            assert!(!refusal.to_string().contains('\n'));
            "refused"
        }
    }
}
