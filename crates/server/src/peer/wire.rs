//! Converts all peer messages between their protobuf and domain types.

use lograft_node::{
    AppendRequest, DiskWatermark, Envelope, HandshakeInfo, InstallRequest, PeerRequest, Refusal, SnapshotInfo,
};
use lograft_raft::{
    AppendEntries, AppendEntriesResponse, AppendResult, InstallSnapshotResponse, RequestVote,
    RequestVoteResponse, Response, TimeoutNow, TimeoutNowResponse,
};
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{Entry, EntryId, EntryKind, LogIndex, MAX_COUNTER, NodeId, Term};
use tonic::Status;
use tonic::metadata::MetadataValue;

use lograft_proto::v1;

mod forward;
pub(super) mod identity;
pub(super) mod repair;

pub(super) use forward::{
    MAX_INLINE_RESULT_BYTES, forward_response_from_wire, forward_response_to_wire, forward_to_wire,
    is_shutdown_status, shutdown_status,
};

/// The version of the peer protocol. Increment it only for an incompatible change that cannot be gated on the cluster's
/// feature level.
pub(super) const PROTOCOL: u32 = 4;

/// Checks the protocol version in a handshake, a join request, or the response to one.
pub(super) const fn check_protocol(theirs: u32) -> Result<(), Refusal> {
    if theirs == PROTOCOL { Ok(()) } else { Err(Refusal::OtherProtocol { ours: PROTOCOL, theirs }) }
}

/// Extracts the envelope fields that every peer message has: cluster id, sender, recipient and data directory id.
macro_rules! envelope {
    ($message:expr) => {
        lograft_node::Envelope {
            cluster: lograft_types::ClusterId::new($message.cluster_id),
            from: lograft_types::NodeId::new($message.from),
            to: lograft_types::NodeId::new($message.to),
            incarnation: $message.incarnation,
        }
    };
}
pub(super) use envelope;

/// Extracts the handshake information from a handshake request or response, which share the field names.
macro_rules! handshake_info {
    ($message:expr) => {
        lograft_node::HandshakeInfo {
            name: $message.name,
            client_urls: $message.client_urls,
            peer_urls: $message.peer_urls,
            feature_level: $message.feature_level,
            auto_finalize_ms: $message.auto_finalize_ms,
            incarnation: $message.incarnation,
            added_index: lograft_types::LogIndex::new($message.added_index),
            run_id: $message.run_id,
            has_peer_tls: $message.has_peer_tls,
            log: serde_json::from_slice(&$message.log).ok(),
        }
    };
}
pub(super) use handshake_info;

pub(super) fn handshake_to_wire(
    envelope: Envelope,
    handshake_info: HandshakeInfo,
    watermark: DiskWatermark,
) -> v1::HandshakeRequest {
    v1::HandshakeRequest {
        cluster_id: envelope.cluster.get(),
        from: envelope.from.get(),
        to: envelope.to.get(),
        incarnation: handshake_info.incarnation,
        feature_level: handshake_info.feature_level,
        auto_finalize_ms: handshake_info.auto_finalize_ms,
        name: handshake_info.name,
        client_urls: handshake_info.client_urls,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        peer_urls: handshake_info.peer_urls,
        added_index: handshake_info.added_index.get(),
        run_id: handshake_info.run_id,
        watermark: Some(watermark_to_wire(watermark)),
        is_search: false,
        cluster_identity: Default::default(),
        url: String::new(),
        has_peer_tls: handshake_info.has_peer_tls,
        log: handshake_info.log.as_ref().map(identity::json).unwrap_or_default(),
        protocol: PROTOCOL,
    }
}

pub(super) fn handshake_response_to_wire(
    envelope: Envelope,
    handshake_info: HandshakeInfo,
    watermark: DiskWatermark,
) -> v1::HandshakeResponse {
    v1::HandshakeResponse {
        cluster_id: envelope.cluster.get(),
        from: envelope.from.get(),
        to: envelope.to.get(),
        incarnation: handshake_info.incarnation,
        feature_level: handshake_info.feature_level,
        auto_finalize_ms: handshake_info.auto_finalize_ms,
        name: handshake_info.name,
        client_urls: handshake_info.client_urls,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        peer_urls: handshake_info.peer_urls,
        added_index: handshake_info.added_index.get(),
        run_id: handshake_info.run_id,
        watermark: Some(watermark_to_wire(watermark)),
        has_peer_tls: handshake_info.has_peer_tls,
        log: handshake_info.log.as_ref().map(identity::json).unwrap_or_default(),
        protocol: PROTOCOL,
    }
}

fn watermark_to_wire(DiskWatermark { incarnation, term, acknowledged }: DiskWatermark) -> v1::DiskWatermark {
    v1::DiskWatermark {
        incarnation,
        term: term.get(),
        acknowledged_index: acknowledged.index.get(),
        acknowledged_term: acknowledged.term.get(),
    }
}

pub(super) fn watermark_from_wire(watermark: Option<v1::DiskWatermark>) -> DiskWatermark {
    let v1::DiskWatermark { incarnation, term, acknowledged_index, acknowledged_term } =
        watermark.unwrap_or_default();
    let acknowledged = entry_id(acknowledged_term, acknowledged_index);
    DiskWatermark { incarnation, term: Term::new(term), acknowledged }
}

pub(super) fn append_from_wire(
    message: v1::AppendEntriesRequest,
) -> Result<(Envelope, PeerRequest), Refusal> {
    let envelope = envelope!(message);
    let entries = message.entries.into_iter().map(entry_from_wire).collect::<Result<_, _>>()?;
    let append = AppendRequest {
        term: Term::new(message.term),
        leader: NodeId::new(message.leader_id),
        prev: entry_id(message.prev_log_term, message.prev_log_index),
        entries,
        commit: LogIndex::new(message.leader_commit),
        request_id: message.request_id,
        read_round: message.read_round,
    };
    Ok((envelope, PeerRequest::Append(append)))
}

fn entry_from_wire(entry: v1::Entry) -> Result<Entry, Refusal> {
    let kind = match v1::EntryKind::try_from(entry.kind) {
        Ok(v1::EntryKind::Normal) => EntryKind::Normal,
        Ok(v1::EntryKind::NoOp) => EntryKind::NoOp,
        Ok(v1::EntryKind::Configuration) => EntryKind::Configuration,
        Err(_) => {
            return Err(Refusal::Malformed(format!(
                "entry {} has the unknown kind {}",
                entry.index, entry.kind
            )));
        }
    };
    Ok(Entry { id: entry_id(entry.term, entry.index), kind, payload: entry.command })
}

pub(super) fn append_to_wire(
    envelope: Envelope,
    request: &AppendEntries,
    entries: Vec<Entry>,
) -> v1::AppendEntriesRequest {
    v1::AppendEntriesRequest {
        cluster_id: envelope.cluster.get(),
        from: envelope.from.get(),
        to: envelope.to.get(),
        term: request.term.get(),
        leader_id: envelope.from.get(),
        prev_log_index: request.prev.index.get(),
        prev_log_term: request.prev.term.get(),
        entries: entries.into_iter().map(entry_to_wire).collect(),
        leader_commit: request.commit.get(),
        request_id: request.request_id,
        read_round: request.read_round,
        incarnation: envelope.incarnation,
        is_notice: request.is_notice,
    }
}

fn entry_to_wire(entry: Entry) -> v1::Entry {
    let kind = match entry.kind {
        EntryKind::Normal => v1::EntryKind::Normal,
        EntryKind::NoOp => v1::EntryKind::NoOp,
        EntryKind::Configuration => v1::EntryKind::Configuration,
    };
    v1::Entry {
        index: entry.id.index.get(),
        term: entry.id.term.get(),
        command: entry.payload,
        kind: kind.into(),
    }
}

pub(super) fn append_response_to_wire(
    envelope: Envelope,
    response: &AppendEntriesResponse,
) -> v1::AppendEntriesResponse {
    let mut wire = v1::AppendEntriesResponse {
        cluster_id: envelope.cluster.get(),
        from: envelope.from.get(),
        to: envelope.to.get(),
        term: response.term.get(),
        request_id: response.request_id,
        read_round: response.read_round,
        incarnation: envelope.incarnation,
        cannot_lead: !response.can_lead,
        disk_full: response.disk_full,
        ..Default::default()
    };
    match response.result {
        AppendResult::Matched { match_index } => {
            wire.success = true;
            wire.match_index = match_index.get();
        }
        AppendResult::Busy { match_index } => {
            wire.success = true;
            wire.busy = true;
            wire.match_index = match_index.get();
        }
        AppendResult::Conflict { conflict } => {
            wire.conflict_index = conflict.index.get();
            wire.conflict_term = conflict.term.get();
        }
    }
    wire
}

pub(super) fn append_response_from_wire(wire: &v1::AppendEntriesResponse) -> (Envelope, Response) {
    let match_index = LogIndex::new(wire.match_index);
    let result = match (wire.success, wire.busy) {
        (true, false) => AppendResult::Matched { match_index },
        (true, true) => AppendResult::Busy { match_index },
        (false, _) => AppendResult::Conflict { conflict: entry_id(wire.conflict_term, wire.conflict_index) },
    };
    let response = AppendEntriesResponse {
        term: Term::new(wire.term),
        request_id: wire.request_id,
        read_round: wire.read_round,
        can_lead: !wire.cannot_lead,
        disk_full: wire.disk_full,
        result,
    };
    (envelope!(wire), Response::AppendEntries(response))
}

pub(super) fn vote_to_wire(envelope: Envelope, vote: &RequestVote) -> v1::RequestVoteRequest {
    v1::RequestVoteRequest {
        cluster_id: envelope.cluster.get(),
        from: envelope.from.get(),
        to: envelope.to.get(),
        term: vote.term.get(),
        candidate_id: envelope.from.get(),
        last_log_index: vote.last.index.get(),
        last_log_term: vote.last.term.get(),
        pre_vote: vote.pre_vote,
        leadership_transfer: vote.leadership_transfer,
        incarnation: envelope.incarnation,
    }
}

pub(super) fn vote_from_wire(wire: &v1::RequestVoteRequest) -> (Envelope, PeerRequest) {
    let vote = RequestVote {
        term: Term::new(wire.term),
        last: entry_id(wire.last_log_term, wire.last_log_index),
        pre_vote: wire.pre_vote,
        leadership_transfer: wire.leadership_transfer,
    };
    (envelope!(wire), PeerRequest::Vote { candidate: NodeId::new(wire.candidate_id), vote })
}

pub(super) fn vote_response_to_wire(
    envelope: Envelope,
    response: &RequestVoteResponse,
) -> v1::RequestVoteResponse {
    v1::RequestVoteResponse {
        cluster_id: envelope.cluster.get(),
        from: envelope.from.get(),
        to: envelope.to.get(),
        term: response.term.get(),
        vote_granted: response.granted,
        pre_vote: response.pre_vote,
        incarnation: envelope.incarnation,
    }
}

pub(super) fn vote_response_from_wire(wire: &v1::RequestVoteResponse) -> (Envelope, Response) {
    let response = RequestVoteResponse {
        term: Term::new(wire.term),
        granted: wire.vote_granted,
        pre_vote: wire.pre_vote,
    };
    (envelope!(wire), Response::RequestVote(response))
}

pub(super) fn timeout_now_to_wire(envelope: Envelope, request: &TimeoutNow) -> v1::TimeoutNowRequest {
    v1::TimeoutNowRequest {
        cluster_id: envelope.cluster.get(),
        from: envelope.from.get(),
        to: envelope.to.get(),
        term: request.term.get(),
        leader_id: envelope.from.get(),
        last_log_index: request.last.index.get(),
        last_log_term: request.last.term.get(),
        incarnation: envelope.incarnation,
    }
}

pub(super) fn timeout_now_from_wire(wire: &v1::TimeoutNowRequest) -> (Envelope, PeerRequest) {
    let request =
        TimeoutNow { term: Term::new(wire.term), last: entry_id(wire.last_log_term, wire.last_log_index) };
    (envelope!(wire), PeerRequest::TimeoutNow { leader: NodeId::new(wire.leader_id), request })
}

pub(super) fn timeout_now_response_to_wire(
    envelope: Envelope,
    response: TimeoutNowResponse,
) -> v1::TimeoutNowResponse {
    v1::TimeoutNowResponse {
        cluster_id: envelope.cluster.get(),
        from: envelope.from.get(),
        to: envelope.to.get(),
        term: response.term.get(),
        incarnation: envelope.incarnation,
    }
}

pub(super) fn timeout_now_response_from_wire(wire: &v1::TimeoutNowResponse) -> (Envelope, Response) {
    (envelope!(wire), Response::TimeoutNow(TimeoutNowResponse { term: Term::new(wire.term) }))
}

/// Builds the message that announces a snapshot. Each chunk is sent as a copy of this message with its data added.
pub(super) fn install_to_wire(
    envelope: Envelope,
    term: Term,
    file: &SnapshotInfo,
) -> v1::InstallSnapshotRequest {
    v1::InstallSnapshotRequest {
        cluster_id: envelope.cluster.get(),
        from: envelope.from.get(),
        to: envelope.to.get(),
        term: term.get(),
        leader_id: envelope.from.get(),
        snapshot_index: file.last.index.get(),
        snapshot_term: file.last.term.get(),
        size_bytes: file.size_bytes,
        incarnation: envelope.incarnation,
        snapshot_id: file.id.crc32c.into(),
        ..Default::default()
    }
}

/// Decodes a snapshot's metadata from a message. The key count is set to 0, because only the snapshot file has it.
pub(super) fn install_from_wire(
    wire: &v1::InstallSnapshotRequest,
) -> Result<(Envelope, InstallRequest), Refusal> {
    let crc32c = u32::try_from(wire.snapshot_id)
        .map_err(|_| Refusal::Malformed(format!("snapshot_id {} is not a CRC-32C", wire.snapshot_id)))?;
    let last = entry_id(wire.snapshot_term, wire.snapshot_index);
    let id = SnapshotId { index: last.index, crc32c };
    let install = InstallRequest {
        term: Term::new(wire.term),
        leader: NodeId::new(wire.leader_id),
        file: SnapshotInfo { id, last, keys: 0, size_bytes: wire.size_bytes },
        received: None,
        outline: Default::default(),
    };
    Ok((envelope!(wire), install))
}

/// Builds the acknowledgement of the snapshot bytes before `next_offset`, in the term of the transfer.
pub(super) fn received_to_wire(
    envelope: Envelope,
    term: Term,
    next_offset: u64,
) -> v1::InstallSnapshotResponse {
    v1::InstallSnapshotResponse {
        cluster_id: envelope.cluster.get(),
        from: envelope.from.get(),
        to: envelope.to.get(),
        term: term.get(),
        next_offset,
        installed: false,
        commit_index: 0,
        incarnation: envelope.incarnation,
    }
}

/// Builds the final response of a snapshot transfer.
pub(super) fn install_response_to_wire(
    envelope: Envelope,
    response: &InstallSnapshotResponse,
    size_bytes: u64,
) -> v1::InstallSnapshotResponse {
    v1::InstallSnapshotResponse {
        installed: response.installed,
        commit_index: response.commit.get(),
        ..received_to_wire(envelope, response.term, size_bytes)
    }
}

/// A decoded response in a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InstallAnswer {
    /// The bytes before this offset have arrived.
    Received(u64),
    /// The final response, which ends the transfer.
    Last(InstallSnapshotResponse),
}

/// Decodes a response to a snapshot that was sent in `term`. Fails if the response has a lower term, or a term or
/// commit index too large for any real cluster. The node would ignore such a response and wait forever, so the transfer
/// must fail here.
pub(super) fn install_response_from_wire(
    wire: &v1::InstallSnapshotResponse,
    term: Term,
) -> Result<(Envelope, InstallAnswer), Refusal> {
    let plausible = |what, number: u64| {
        if number < MAX_COUNTER { Ok(number) } else { Err(Refusal::ImplausibleNumber { what, number }) }
    };
    let response = InstallSnapshotResponse {
        term: Term::new(plausible("term", wire.term)?),
        commit: LogIndex::new(plausible("commit_index", wire.commit_index)?),
        installed: wire.installed,
    };
    if response.term < term {
        return Err(Refusal::Malformed(format!(
            "the InstallSnapshot response has term {}, which is lower than the request's term {term}",
            response.term
        )));
    }
    let is_last = response.installed || response.term > term;
    let answer =
        if is_last { InstallAnswer::Last(response) } else { InstallAnswer::Received(wire.next_offset) };
    Ok((envelope!(wire), answer))
}

/// The gRPC metadata key that notifies a node of its removal. The value is the index of the configuration that removed
/// it.
const REMOVED: &str = "lograft-removed";
/// Accompanies [`REMOVED`] if the node's name now belongs to a member that has rejoined by itself.
const REPLACED: &str = "lograft-replaced";

/// Adds the removal index to `status` if the peer is refused because it was removed.
pub(super) fn with_removal(mut status: Status, refusal: &Refusal) -> Status {
    if let Refusal::Removed { index, is_replaced, .. } = refusal {
        status.metadata_mut().insert(REMOVED, MetadataValue::from(index.get()));
        if *is_replaced {
            status.metadata_mut().insert(REPLACED, MetadataValue::from_static("true"));
        }
    }
    status
}

/// Returns the index of the configuration that removed this node, if a peer's error status has one.
pub(super) fn removed_at(status: &Status) -> Option<LogIndex> {
    let index = status.metadata().get(REMOVED)?.to_str().ok()?.parse().ok()?;
    Some(LogIndex::new(index)).filter(|index| index.get() < MAX_COUNTER)
}

/// Whether the removal in a peer's error status was an automatic replacement.
pub(super) fn is_replaced(status: &Status) -> bool {
    status.metadata().contains_key(REPLACED)
}

fn entry_id(term: u64, index: u64) -> EntryId {
    EntryId::new(Term::new(term), LogIndex::new(index))
}

#[cfg(test)]
mod tests {
    use lograft_types::ClusterId;

    use super::*;

    #[test]
    fn an_append_response_reports_that_the_node_cannot_lead() {
        let envelope =
            Envelope { cluster: ClusterId::new(1), from: NodeId::new(2), to: NodeId::new(3), incarnation: 0 };
        for can_lead in [true, false] {
            let result = AppendResult::Matched { match_index: LogIndex::new(4) };
            let response = AppendEntriesResponse {
                term: Term::new(5),
                request_id: 6,
                read_round: 7,
                can_lead,
                disk_full: !can_lead,
                result,
            };
            let wire = append_response_to_wire(envelope, &response);
            assert_eq!(append_response_from_wire(&wire), (envelope, Response::AppendEntries(response)));
            assert_eq!(wire.cannot_lead, !can_lead);
        }
    }
}
