//! The Lock and Election services. A lock is an election whose candidates have empty values.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use lograft_api::call::Call;
use lograft_kv::{Attachment, Compare, CompareTarget, KeyValue, Op, Operand, Ordering, Txn};
use lograft_node::{Consistency, Header};
use lograft_proto::etcd::{v3electionpb as pb, v3lockpb};
use lograft_service::{Reply, WriteOptions};
use lograft_types::Revision;
use tonic::Code;

use crate::error::Failure;
use crate::lease::lease_id;
use crate::{Responses, header, key_value};

/// The TTL of the lease that is granted for a candidate that names none. No client renews it.
const DEFAULT_TTL_MS: u64 = 60_000;

const NO_LEADER_KEY: Failure = Failure::Protocol(Code::Unknown, "\"leader\" field must be provided");

pub(crate) async fn lock(
    call: Call,
    request: v3lockpb::LockRequest,
) -> Result<v3lockpb::LockResponse, Failure> {
    let request = pb::CampaignRequest { name: request.name, lease: request.lease, value: Bytes::new() };
    let pb::CampaignResponse { header, leader } = campaign(call, request).await?;
    Ok(v3lockpb::LockResponse { header, key: leader.unwrap_or_default().key })
}

pub(crate) async fn unlock(
    call: Call,
    request: v3lockpb::UnlockRequest,
) -> Result<v3lockpb::UnlockResponse, Failure> {
    if request.key.is_empty() {
        return Err(Failure::EMPTY_KEY);
    }
    let deleted = call.service().delete(&call.context, request.key, WriteOptions::default()).await;
    Ok(v3lockpb::UnlockResponse { header: header(deleted.map_err(Failure::for_write)?.header) })
}

pub(crate) async fn campaign(
    call: Call,
    request: pb::CampaignRequest,
) -> Result<pb::CampaignResponse, Failure> {
    let service = call.service();
    let context = &call.context;
    let pb::CampaignRequest { name, lease, value } = request;
    let lease = match lease_id(lease) {
        Some(lease) => lease,
        None => {
            let ttl_ms = DEFAULT_TTL_MS.min(call.limits().max_lease_ttl_ms);
            service.grant(context, None, ttl_ms, String::new()).await.map_err(Failure::for_write)?.value
        }
    };
    let elected = service.campaign(context, &name, lease, value).await.map_err(Failure::for_write)?;
    let Reply { header: at, value: candidate } =
        elected.ok_or(Failure::Protocol(Code::Unknown, "mutex: session is expired"))?;
    let rev = candidate.created.get().cast_signed();
    let lease = lease.get().cast_signed();
    let leader = Some(pb::LeaderKey { name, key: candidate.key, rev, lease });
    Ok(pb::CampaignResponse { header: header(at), leader })
}

pub(crate) async fn proclaim(
    call: Call,
    request: pb::ProclaimRequest,
) -> Result<pb::ProclaimResponse, Failure> {
    let leader = request.leader.ok_or(NO_LEADER_KEY)?;
    let lease = lease_id(leader.lease).map_or(Attachment::Kept, Attachment::To);
    let set = Op::Set {
        key: leader.key.clone(),
        value: Some(request.value),
        lease,
        value_type: None,
        prev_kv: false,
    };
    match if_candidate(&call, leader, set).await? {
        (at, true) => Ok(pb::ProclaimResponse { header: header(at) }),
        (_, false) => Err(Failure::Protocol(Code::Unknown, "election: not leader")),
    }
}

/// Succeeds also if the candidate has left already.
pub(crate) async fn resign(call: Call, request: pb::ResignRequest) -> Result<pb::ResignResponse, Failure> {
    let leader = request.leader.ok_or(NO_LEADER_KEY)?;
    let delete = Op::Delete { key: leader.key.clone(), prev_kv: false };
    Ok(pb::ResignResponse { header: header(if_candidate(&call, leader, delete).await?.0) })
}

/// Applies an operation if the candidate's key still exists, and returns whether it does.
async fn if_candidate(call: &Call, leader: pb::LeaderKey, operation: Op) -> Result<(Header, bool), Failure> {
    if leader.key.is_empty() {
        return Err(Failure::EMPTY_KEY);
    }
    let exists = Compare {
        keys: CompareTarget::Key(leader.key),
        result: Ordering::Equal,
        operand: Operand::CreateRevision(Revision::new(leader.rev.cast_unsigned())),
    };
    let txn = Txn { compare: vec![exists], success: vec![operation], ..Txn::default() };
    let reply = call.service().txn(&call.context, txn, None, Consistency::Linearizable).await;
    reply.map(|reply| (reply.header, reply.value.succeeded)).map_err(Failure::for_write)
}

pub(crate) async fn leader(call: Call, request: pb::LeaderRequest) -> Result<pb::LeaderResponse, Failure> {
    let Reply { header: at, value } = call.service().leader(&call.context, &request.name).await?;
    Ok(leader_response(at, value.ok_or(Failure::Protocol(Code::Unknown, "election: no leader"))?))
}

pub(crate) async fn observe(
    call: Call,
    request: pb::LeaderRequest,
) -> Result<Responses<pb::LeaderResponse>, Failure> {
    let leaders = call.service().observe(&call.context, request.name);
    Ok(leaders
        .map_ok(|reply| leader_response(reply.header, reply.value))
        .map_err(Failure::for_stream)
        .boxed())
}

fn leader_response(at: Header, leader: KeyValue) -> pb::LeaderResponse {
    pb::LeaderResponse { header: header(at), kv: Some(key_value(leader.key, &leader.stored)) }
}
