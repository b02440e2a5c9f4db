//! For `proof/fuzz`: any bytes as a message from a client or a peer.

use lograft_kv::Command;
use lograft_node::limits::{KIB, Limits};
use lograft_node::{
    AppendRequest, ClientRequest, Envelope, Forward, ForwardId, ForwardRequest, ForwardResponse, PeerRequest,
};
use lograft_raft as raft;
use lograft_types::{ClusterId, EntryMeta, Identity, NodeId, Term};
use prost::Message;

use super::service::forwards::forwarded_request;
use super::wire::{self, InstallAnswer};
use crate::api::txn::{MAX_OPERATIONS, txn_request};
use crate::api::{check, keys};
use crate::proto::v1;

/// Small, so that short inputs can break them.
const LIMITS: Limits = Limits {
    max_key_bytes: 12,
    max_value_bytes: 20,
    max_request_bytes: 64,
    max_list_keys: 10,
    max_list_bytes: 100,
    max_pending_requests: 8,
    max_pending_bytes: 1024,
    request_timeout_ms: 1000,
    max_lease_ttl_ms: 1000,
    max_append_bytes: 200,
    max_append_entries: 8,
    max_inflight_messages: 4,
    max_inflight_bytes: 800,
    max_stream_requests: 8,
    max_turn_bytes: 1024,
    entry_cache_bytes: 1024,
    min_segment_bytes: 1 << 16,
    max_segment_bytes: 1 << 20,
    snapshot_count: 8,
    long_entry_keys: 4,
    watch_window_bytes: 1 << 20,
    watch_response_bytes: 1 << 10,
    max_leases: 200_000,
    min_snapshot_bytes: 1024,
    max_log_growth_bytes: 4096,
    promote_after_ms: 100,
    deletions_age_ms: 1000,
    clock_drift_percent: 1,
};

/// This node's identity: small numbers, so that short inputs can address it.
const IDENTITY: Identity = Identity { cluster: ClusterId::new(1), node: NodeId::new(2) };

/// Any message: the first byte selects its type, and the rest is what a peer or a client sent.
///
/// No message that breaks a limit is accepted, and an accepted one survives conversion to the wire and back.
pub fn wire(bytes: &[u8]) -> &'static str {
    let Some((which, message)) = bytes.split_first() else { return "no message" };
    let tried = match which % 16 {
        0 => read(message).map(get),
        1 => read(message).map(set),
        2 => read(message).map(delete),
        3 => read(message).map(list),
        4 => read(message).map(append),
        5 => read(message).map(|response| append_response(&response)),
        6 => read(message).map(|vote| request_vote(&vote)),
        7 => read(message).map(|response| vote_response(&response)),
        8 => read(message).map(forward),
        9 => read(message).map(forward_response),
        10 => read(message).map(|hello| handshake(&hello)),
        11 => read(message).map(|install| install_request(&install)),
        12 => read(message).map(|response| install_response(&response)),
        13 => read(message).map(|request| timeout_now(&request)),
        14 => read(message).map(|response| timeout_now_response(&response)),
        _ => read(message).map(txn),
    };
    tried.unwrap_or("no message")
}

fn read<M: Message + Default + PartialEq + std::fmt::Debug>(bytes: &[u8]) -> Option<M> {
    let message = M::decode(bytes).ok()?;
    let encoded = message.encode_to_vec();
    assert_eq!(M::decode(encoded.as_slice()).as_ref(), Ok(&message), "a message survives its encoding");
    Some(message)
}

/// Checks that a client's request is accepted if and only if it is within the limits.
fn taken(request: Result<ClientRequest, check::Invalid>, keeps_to_limits: bool) -> Option<ClientRequest> {
    assert_eq!(request.is_ok(), keeps_to_limits, "{request:?}");
    if let Err(invalid) = &request {
        assert!(!invalid.to_string().contains('\n'));
    }
    request.ok()
}

/// The bytes of a field that may be text or bytes, if they are given only once and are not longer than `most`.
fn one_of<'a>(text: &'a str, bytes: &'a [u8], most: usize) -> Option<&'a [u8]> {
    let one = [text.as_bytes(), bytes].into_iter().find(|one| !one.is_empty()).unwrap_or_default();
    (one.len() <= most && (text.is_empty() || bytes.is_empty())).then_some(one)
}

fn key_of<'a>(text: &'a str, bytes: &'a [u8]) -> Option<&'a [u8]> {
    one_of(text, bytes, LIMITS.max_key_bytes).filter(|key| !key.is_empty())
}

fn get(get: v1::GetRequest) -> &'static str {
    let key = key_of(&get.key, &get.key_bytes);
    let Some(request) = taken(keys::get_request(get.clone(), &LIMITS), key.is_some()) else {
        return "refused";
    };
    assert_eq!(Some(request.size_bytes()), key.map(<[u8]>::len));
    "get"
}

fn set(set: v1::SetRequest) -> &'static str {
    let v1::SetRequest { key, key_bytes, value, value_bytes, if_mod_revision, .. } = set.clone();
    let plain = v1::SetRequest { key, key_bytes, value, value_bytes, if_mod_revision, ..Default::default() };
    if set != plain {
        return write(keys::set_request(set, &LIMITS));
    }
    let key = key_of(&set.key, &set.key_bytes);
    let value = one_of(&set.value, &set.value_bytes, LIMITS.max_value_bytes);
    let request = taken(keys::set_request(plain, &LIMITS), key.is_some() && value.is_some());
    let (Some(ClientRequest::Write(command)), Some(key), Some(value)) = (request, key, value) else {
        return "refused";
    };
    assert!(command.encode().len() <= Command::max_encoded_bytes(key.len(), value.len()));
    let if_mod_revision = if_mod_revision.map(lograft_types::Revision::new);
    let copied = bytes::Bytes::copy_from_slice;
    assert_eq!(command, Command::Set { key: copied(key), value: copied(value), if_mod_revision });
    "set"
}

fn delete(delete: v1::DeleteRequest) -> &'static str {
    let v1::DeleteRequest { key, key_bytes, if_mod_revision, .. } = delete.clone();
    let plain = v1::DeleteRequest { key, key_bytes, if_mod_revision, ..Default::default() };
    if delete != plain {
        return write(keys::delete_request(delete, &LIMITS));
    }
    let fits = key_of(&plain.key, &plain.key_bytes).is_some();
    let Some(ClientRequest::Write(command)) = taken(keys::delete_request(plain, &LIMITS), fits) else {
        return "refused";
    };
    assert_eq!(Command::decode(&command.encode()), Ok(command));
    "delete"
}

/// Checks a write that asks for more than a key's value to be changed.
fn write(request: Result<ClientRequest, check::Invalid>) -> &'static str {
    match request {
        Ok(ClientRequest::Write(command)) => {
            let encoded = command.encode();
            assert!(encoded.len() <= largest_encoded(command.size_bytes(), 1), "{} bytes", encoded.len());
            assert_eq!(Command::decode(&encoded), Ok(command));
            "write"
        }
        Ok(other) => panic!("a write is a write: {other:?}"),
        Err(invalid) => {
            assert!(!invalid.to_string().contains('\n'));
            "refused"
        }
    }
}

/// The most bytes of a command with keys and values of `bytes` in all: in base64, with what is around them in each
/// operation, and with the request's id.
const fn largest_encoded(bytes: usize, operations: usize) -> usize {
    bytes * 4 / 3 + operations * 512 + KIB
}

fn list(list: v1::ListRequest) -> &'static str {
    let fits = |text: &str, bytes: &[u8]| one_of(text, bytes, LIMITS.max_key_bytes).is_some();
    let has_start = !(list.start_after.is_empty() && list.start_after_bytes.is_empty());
    let fits = fits(&list.prefix, &list.prefix_bytes)
        && fits(&list.start_after, &list.start_after_bytes)
        && fits(&list.start, &list.start_bytes)
        && fits(&list.end, &list.end_bytes)
        && list.limit <= LIMITS.max_list_keys
        && (0..4).contains(&list.sort)
        && (list.sort == 0 || !has_start);
    let selection = keys::selection(list, &LIMITS);
    assert_eq!(selection.is_ok(), fits, "{selection:?}");
    let Ok(selection) = selection else { return "refused" };
    let limit = selection.limit;
    assert!((1..=LIMITS.max_list_keys).contains(&limit), "a page has a limit: {limit}");
    "list"
}

fn txn(message: v1::TxnRequest) -> &'static str {
    match txn_request(message, &LIMITS) {
        Ok((txn, once, _)) => {
            let (is_write, bytes) = (txn.is_write(), txn.size_bytes());
            let command = keys::marked(Command::Txn(txn), once);
            let encoded = command.encode();
            assert_eq!(Command::decode(&encoded), Ok(command));
            assert!(encoded.len() <= largest_encoded(bytes, MAX_OPERATIONS), "{} bytes", encoded.len());
            if is_write { "txn" } else { "read" }
        }
        Err(invalid) => {
            assert!(!invalid.to_string().is_empty());
            "refused"
        }
    }
}

fn append(message: v1::AppendEntriesRequest) -> &'static str {
    let Ok((envelope, request)) = wire::append_from_wire(message.clone()) else { return "refused" };
    let PeerRequest::Append(append) = &request else { panic!("an append is an append") };
    if envelope.check(IDENTITY).is_err() || request.check(envelope.from).is_err() {
        return "refused";
    }
    assert_eq!(wire::append_to_wire(envelope, &core(append), append.entries.clone()), message);
    "append"
}

/// The request as the core sees it.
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

fn append_response(message: &v1::AppendEntriesResponse) -> &'static str {
    let (envelope, response) = wire::append_response_from_wire(message);
    if envelope.check(IDENTITY).is_err() {
        return "refused";
    }
    let raft::Response::AppendEntries(response) = response else { panic!("a response to an append") };
    let again = wire::append_response_to_wire(envelope, &response);
    assert_eq!(wire::append_response_from_wire(&again), (envelope, raft::Response::AppendEntries(response)));
    "append response"
}

fn request_vote(message: &v1::RequestVoteRequest) -> &'static str {
    let (envelope, request) = wire::vote_from_wire(message);
    if envelope.check(IDENTITY).is_err() || request.check(envelope.from).is_err() {
        return "refused";
    }
    let PeerRequest::Vote { candidate, vote } = request else { panic!("a vote is a vote") };
    assert_eq!(candidate, envelope.from, "a node requests votes only for itself");
    assert_eq!(&wire::vote_to_wire(envelope, &vote), message);
    "vote"
}

fn vote_response(message: &v1::RequestVoteResponse) -> &'static str {
    let (envelope, response) = wire::vote_response_from_wire(message);
    if envelope.check(IDENTITY).is_err() {
        return "refused";
    }
    let raft::Response::RequestVote(response) = response else { panic!("a response to a vote request") };
    assert_eq!(&wire::vote_response_to_wire(envelope, &response), message);
    "vote response"
}

fn timeout_now(message: &v1::TimeoutNowRequest) -> &'static str {
    let (envelope, request) = wire::timeout_now_from_wire(message);
    if envelope.check(IDENTITY).is_err() || request.check(envelope.from).is_err() {
        return "refused";
    }
    let PeerRequest::TimeoutNow { leader, request } = request else { panic!("a handover is a handover") };
    assert_eq!(leader, envelope.from, "a node speaks only for itself");
    assert_eq!(&wire::timeout_now_to_wire(envelope, &request), message);
    "timeout now"
}

fn timeout_now_response(message: &v1::TimeoutNowResponse) -> &'static str {
    let (envelope, response) = wire::timeout_now_response_from_wire(message);
    if envelope.check(IDENTITY).is_err() {
        return "refused";
    }
    let raft::Response::TimeoutNow(response) = response else { panic!("a response to a handover") };
    assert_eq!(&wire::timeout_now_response_to_wire(envelope, response), message);
    "timeout now response"
}

fn forward(message: v1::ForwardRequest) -> &'static str {
    let envelope: Envelope = wire::envelope!(message);
    let (id, timeout_ms) = (ForwardId(message.id), message.timeout_ms);
    let Ok(request) = forwarded_request(message.clone()) else { return "refused" };
    if envelope.check(IDENTITY).is_err() {
        return "refused";
    }
    if let ForwardRequest::Write(payload) = &request {
        Command::decode(payload).expect("what enters the log can be applied");
    }
    let traceparent = Some(message.traceparent.clone()).filter(|parent| !parent.is_empty());
    let tenant = message.tenant;
    let forward = Forward { traceparent, tenant, ..Forward::new(envelope.to, id, request, timeout_ms) };
    assert_eq!(wire::forward_to_wire(envelope, forward), message);
    "forward"
}

fn forward_response(message: v1::ForwardResponse) -> &'static str {
    let (id, leader) = (message.id, "n3");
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
            outcome.effect = outcome.effect.without_unasked();
            ForwardResponse::Applied { id, outcome }
        }
        other => other,
    };
    assert_eq!((again.id, wire::forward_response_from_wire(again, leader)), (id, Ok(answer)));
    "forward response"
}

fn install_request(message: &v1::InstallSnapshotRequest) -> &'static str {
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

fn install_response(message: &v1::InstallSnapshotResponse) -> &'static str {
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

fn handshake(hello: &v1::HandshakeRequest) -> &'static str {
    let envelope: Envelope = wire::envelope!(hello);
    match wire::check_protocol(hello.protocol).and(envelope.check(IDENTITY)) {
        Ok(()) => {
            let said = wire::introduction!(hello.clone());
            let heard = wire::heard_from_wire(hello.heard);
            let again = wire::handshake_to_wire(envelope, said.clone(), heard);
            let version = hello.version.clone();
            // A missing `heard` and an empty one mean the same.
            let hello =
                v1::HandshakeRequest { heard: Some(hello.heard.unwrap_or_default()), ..hello.clone() };
            let (is_search, url) = (hello.is_search, hello.url.clone());
            assert_eq!(v1::HandshakeRequest { version, is_search, url, ..again }, hello);
            let response = wire::handshake_response_to_wire(envelope, said.clone(), heard);
            assert_eq!(wire::introduction!(response), said);
            "handshake"
        }
        Err(refusal) => {
            assert!(!refusal.to_string().contains('\n'));
            "refused"
        }
    }
}
