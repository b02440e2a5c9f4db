//! Conversion between wire and domain: client requests for the node, and the node's responses for the wire.
//!
//! Only this module knows both. Limits are checked on the way in, so no unchecked request reaches the node.

use lograft_node::{ClientRequest, ClientResponse, Header, MemberStatus, ResponseBody, Status, WriteBlocker};
use lograft_types::{ConfiguredMember, LogIndex, MemberChange, Membership, NodeId};

use super::check::{self, Invalid};
use super::error::ApiError;
use lograft_proto::v1;

/// The member with this name or id.
///
/// # Errors
/// [`ApiError`] if there is none. Its message lists the members.
pub fn member_named<'a>(named: &str, members: &'a [MemberStatus]) -> Result<&'a MemberStatus, ApiError> {
    let is_named = |member: &&MemberStatus| member.name == named || member.id.to_string() == named;
    members.iter().find(is_named).ok_or_else(|| {
        let names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
        ApiError::not_found(format!("no member has the name or id {named:?}: there are {}", names.join(", ")))
    })
}

/// Converts a MemberChange.
///
/// # Errors
/// [`Invalid`] if a name, a URL or the list of changes cannot be used.
pub fn member_change_request(request: v1::MemberChangeRequest) -> Result<ClientRequest, Invalid> {
    use v1::member_change::Change;
    check::changes(request.changes.len())?;
    let is_update = |change: &v1::MemberChange| matches!(change.change, Some(Change::Update(_)));
    if request.changes.len() > 1 && request.changes.iter().any(is_update) {
        return Err(Invalid::Change("an update stands alone: send it by itself".to_owned()));
    }
    let changes = request.changes.into_iter().map(|change| {
        Ok(match change.change {
            Some(Change::Add(v1::AddMember { name, peer_urls, no_auto_promote })) => {
                check::member_name(&name)?;
                MemberChange::Add {
                    peer_urls: lograft_config::check_peer_urls(&name, &peer_urls)
                        .map_err(check::Invalid::Change)?,
                    name,
                    no_auto_promote,
                }
            }
            Some(Change::Promote(v1::PromoteMember { member })) => {
                check::member(&member)?;
                MemberChange::Promote { member }
            }
            Some(Change::Remove(v1::RemoveMember { member })) => {
                check::member(&member)?;
                MemberChange::Remove { member }
            }
            Some(Change::Update(v1::UpdateMember { member, peer_urls })) => {
                check::member(&member)?;
                MemberChange::Update {
                    peer_urls: lograft_config::check_peer_urls(&member, &peer_urls)
                        .map_err(check::Invalid::Change)?,
                    member,
                }
            }
            None => {
                let message = "a change is none of add, promote, remove and update: this node knows no other";
                return Err(Invalid::Change(message.to_owned()));
            }
        })
    });
    Ok(ClientRequest::ChangeMembers(changes.collect::<Result<_, _>>()?))
}

/// The response to a MemberChange; `status` is this node's, if it still runs.
///
/// # Errors
/// [`ApiError`] if the node's response does not fit.
pub fn member_change_response(
    response: ClientResponse,
    status: Option<&Status>,
) -> Result<v1::MemberChangeResponse, ApiError> {
    let ResponseBody::Members(membership) = response.body else { return Err(ApiError::misfit()) };
    let known = status.map(|status| status.members.as_slice()).unwrap_or_default();
    Ok(v1::MemberChangeResponse {
        header: Some(header(response.header)),
        members: configured_members(membership, known),
        leader_id: status.and_then(|status| status.leader).map_or(0, NodeId::get),
        last_index: status.map_or(0, |status| status.last_index.get()),
    })
}

/// The response to a MemberList; `status` is this node's.
///
/// # Errors
/// [`ApiError`] if the node's response does not fit.
pub fn member_list_response(
    response: ClientResponse,
    status: &Status,
) -> Result<v1::MemberListResponse, ApiError> {
    let ResponseBody::Members(membership) = response.body else { return Err(ApiError::misfit()) };
    Ok(v1::MemberListResponse {
        header: Some(header(response.header)),
        members: configured_members(membership, &status.members),
        leader_id: status.leader.map_or(0, NodeId::get),
        last_index: status.last_index.get(),
    })
}

/// The members of a committed configuration. Details that a configuration lacks are as this node knows them.
fn configured_members(membership: Membership, known: &[MemberStatus]) -> Vec<v1::Member> {
    let Membership { voters, learners, members, .. } = membership;
    let convert = |configured: ConfiguredMember| {
        let known = known.iter().find(|known| known.id == configured.id).cloned();
        let known = known.map(member).unwrap_or_default();
        let learner = learners.contains(&configured.id);
        v1::Member {
            id: configured.id.get(),
            name: configured.name,
            peer_urls: configured.peer_urls,
            learner,
            leaving: !learner && !voters.contains(&configured.id),
            incarnation: configured.incarnation,
            pinned: configured.incarnation != 0,
            added_index: configured.added_index.get(),
            feature_level: u64::from(configured.feature_level).max(known.feature_level),
            no_auto_promote: configured.no_auto_promote,
            ..known
        }
    };
    let mut members: Vec<_> = members.into_iter().map(convert).collect();
    members.sort_by(|one, other| (&one.name, one.added_index).cmp(&(&other.name, other.added_index)));
    members
}

/// The response to a TransferLeadership.
///
/// # Errors
/// [`ApiError`] if the node's response does not fit.
pub fn transfer_leadership_response(
    response: ClientResponse,
    members: &[MemberStatus],
) -> Result<v1::TransferLeadershipResponse, ApiError> {
    let ResponseBody::HandedOver { leader, term } = response.body else { return Err(ApiError::misfit()) };
    let mut header = header(response.header);
    // This node may not have heard of that term yet.
    header.term = header.term.max(term.get());
    let member = members.iter().find(|member| member.id == leader);
    Ok(v1::TransferLeadershipResponse {
        header: Some(header),
        leader_id: leader.get(),
        leader: member.map(|member| member.name.clone()).unwrap_or_default(),
    })
}

/// The response to a Status, as far as the node knows; `version` is the program's.
pub fn status_response(status: Status, version: &str) -> v1::StatusResponse {
    v1::StatusResponse {
        header: Some(header(status.header)),
        name: status.name,
        version: version.to_owned(),
        role: status.role.as_str().to_owned(),
        leader_id: status.leader.map_or(0, NodeId::get),
        first_index: status.first_index.get(),
        last_index: status.last_index.get(),
        commit_index: status.commit_index.get(),
        applied_index: status.applied_index.get(),
        state_hash: format!("{:032x}", status.state_hash),
        members: status.members.into_iter().map(member).collect(),
        persisted_index: status.persisted_index.get(),
        keys: status.keys,
        log_size_bytes: status.log_size_bytes,
        database_index: status.database_index.get(),
        database_size_bytes: status.database_size_bytes,
        pending_requests: status.pending_requests,
        refused_messages: status.refused_messages,
        disk_full: status.disk_full,
        disk_stuck: status.write_blockers.contains(&WriteBlocker::DiskStuck),
        write_blockers: status.write_blockers.iter().map(write_blocker).collect(),
        disk_usage: None,
        feature_level: status.feature_level.into(),
        all_pinned: status.all_pinned,
        configuration_index: status.configuration_index.get(),
        ports: Vec::new(),
        warnings: Vec::new(),
        leases: status.leases,
        latencies: Vec::new(),
        clock_ms: 0,
        others: Vec::new(),
    }
}

fn write_blocker(blocker: &WriteBlocker) -> v1::WriteBlocker {
    use v1::write_blocker::Reason;
    let reason = match blocker {
        WriteBlocker::NoLeader => Reason::NoLeader,
        WriteBlocker::ShuttingDown => Reason::ShuttingDown,
        WriteBlocker::DiskFull => Reason::DiskFull,
        WriteBlocker::QuorumDiskFull { .. } => Reason::QuorumDiskFull,
        WriteBlocker::DiskStuck => Reason::DiskStuck,
        WriteBlocker::CommitStalled => Reason::CommitStalled,
        WriteBlocker::AuditLog { .. } => Reason::AuditLog,
    };
    v1::WriteBlocker { reason: reason.into(), message: blocker.to_string() }
}

/// The response to a Snapshot.
///
/// # Errors
/// [`ApiError`] if the response belongs to another request.
pub fn snapshot_response(response: &ClientResponse) -> Result<v1::SnapshotResponse, ApiError> {
    let ResponseBody::Snapshot(file) = response.body else { return Err(ApiError::misfit()) };
    Ok(v1::SnapshotResponse {
        header: Some(header(response.header)),
        index: file.last.index.get(),
        keys: file.keys,
        size_bytes: file.size_bytes,
    })
}

fn member(member: MemberStatus) -> v1::Member {
    v1::Member {
        id: member.id.get(),
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        match_index: member.match_index.map_or(0, LogIndex::get),
        progress: member.progress.unwrap_or_default().to_owned(),
        learner: member.learner,
        leaving: member.leaving,
        incarnation: member.incarnation,
        pinned: member.pinned,
        added_index: member.added_index.get(),
        feature_level: member.feature_level.into(),
        no_auto_promote: member.no_auto_promote,
        losses: member.losses,
        waits_for: member.waits_for.unwrap_or_default(),
        copy_urls: member.copy_urls,
    }
}

pub(super) fn header(header: Header) -> v1::Header {
    v1::Header {
        cluster_id: header.cluster.get(),
        node_id: header.node.get(),
        term: header.term.get(),
        revision: header.revision.get(),
    }
}
