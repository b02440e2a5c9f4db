//! The Maintenance service.

use futures_util::{StreamExt, TryStreamExt, stream};
use lograft_api::call::Call;
use lograft_node::WriteBlocker;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use lograft_service::{BackupOptions, Reason, Reply};
use lograft_types::{NodeId, Revision};
use ring::digest::SHA256_OUTPUT_LEN;
use tonic::Code;

use crate::error::{Failure, NO_LEADER};
use crate::{Responses, header};

pub(crate) async fn status(call: Call, _: pb::StatusRequest) -> Result<pb::StatusResponse, Failure> {
    let summary = call.service().summary(&call.context).await?;
    // etcdctl divides by the size.
    let size = summary.used_bytes.max(1).cast_signed();
    let error = |blocker: &WriteBlocker| match blocker {
        WriteBlocker::NoLeader => NO_LEADER.to_owned(),
        _ if let Some(alarm) = alarm_for(blocker) => {
            format!("memberID:{} alarm:{} ", summary.header.node, alarm.as_str_name())
        }
        blocker => blocker.to_string(),
    };
    Ok(pb::StatusResponse {
        header: header(summary.header),
        version: call.service().etcd_version().to_owned(),
        db_size: size,
        db_size_in_use: size,
        db_size_quota: summary.quota_bytes.cast_signed(),
        leader: summary.leader.map_or(0, NodeId::get),
        raft_index: summary.commit_index.get(),
        raft_term: summary.header.term.get(),
        raft_applied_index: summary.applied_index.get(),
        errors: summary.write_blockers.iter().map(error).collect(),
        is_learner: summary.is_learner,
        ..Default::default()
    })
}

/// Reports NOSPACE while this node rejects writes for lack of space, and CORRUPT while the members' states differ
/// without a majority. Both alarms clear themselves.
pub(crate) async fn alarm(call: Call, request: pb::AlarmRequest) -> Result<pb::AlarmResponse, Failure> {
    let summary = call.service().summary(&call.context).await?;
    let alarm_type = pb::AlarmType::try_from(request.alarm)
        .map_err(|_| Failure::invalid("the alarm request has an unknown alarm type"))?;
    let is_listed = match AlarmAction::try_from(request.action) {
        Ok(AlarmAction::Get) => true,
        Ok(AlarmAction::Deactivate) => {
            call.service().require_operator(&call.context).await.map(|()| false)?
        }
        Ok(AlarmAction::Activate) => {
            let text =
                "Lograft does not offer activating an alarm: a node reports NOSPACE while its disk is full";
            return Err(Failure::Protocol(Code::Unimplemented, text));
        }
        Err(_) => return Err(Failure::invalid("the alarm request has an unknown action")),
    };
    let mut raised: Vec<_> = summary.write_blockers.iter().filter_map(alarm_for).collect();
    raised.retain(|raised| is_listed && [pb::AlarmType::None, *raised].contains(&alarm_type));
    raised.dedup();
    let alarms = raised
        .into_iter()
        .map(|alarm| pb::AlarmMember { member_id: summary.header.node.get(), alarm: alarm.into() });
    Ok(pb::AlarmResponse { header: header(summary.header), alarms: alarms.collect() })
}

const fn alarm_for(blocker: &WriteBlocker) -> Option<pb::AlarmType> {
    match blocker {
        WriteBlocker::DiskFull
        | WriteBlocker::QuorumDiskFull { .. }
        | WriteBlocker::QuotaExceeded
        | WriteBlocker::MemoryFull => Some(pb::AlarmType::Nospace),
        WriteBlocker::Corrupt => Some(pb::AlarmType::Corrupt),
        WriteBlocker::NoLeader
        | WriteBlocker::ShuttingDown
        | WriteBlocker::DiskStuck
        | WriteBlocker::CommitStalled
        | WriteBlocker::AuditLog { .. } => None,
    }
}

/// Repacks the memory, because the files have no free space to reclaim. etcd's response has no header either.
pub(crate) async fn defragment(
    call: Call,
    _: pb::DefragmentRequest,
) -> Result<pb::DefragmentResponse, Failure> {
    call.service().repack(&call.context).await?;
    Ok(pb::DefragmentResponse { header: None })
}

/// Streams a bbolt file, and then its SHA-256 in a message of its own.
pub(crate) async fn snapshot(
    call: Call,
    _: pb::SnapshotRequest,
) -> Result<Responses<pb::SnapshotResponse>, Failure> {
    const BLOB_BYTES: usize = 32 << 10;
    // As in etcd, this works without a majority. With one, the snapshot has every acknowledged write.
    let serializable = !call.service().has_majority().await;
    let options =
        BackupOptions { serializable, stamped: false, encoder: Some(lograft_etcd_files::snapshot::encode) };
    let backup = call.service().backup(&call.context, options).await?;
    let blobs = backup.chunks.err_into::<Failure>().map_ok(|chunk| {
        let blobs: Vec<_> = chunk.chunks(BLOB_BYTES).map(|blob| Ok(chunk.slice_ref(blob))).collect();
        stream::iter(blobs)
    });
    let mut remaining_bytes = backup.size_bytes - SHA256_OUTPUT_LEN as u64;
    let responses = blobs.try_flatten().map_ok(move |blob| {
        remaining_bytes = remaining_bytes.saturating_sub(blob.len() as u64);
        pb::SnapshotResponse { remaining_bytes, blob, ..Default::default() }
    });
    Ok(responses.boxed())
}

/// The hash of a store without keys. Any value but 0 will do: JSON omits 0, and tools take it for a missing hash.
const EMPTY_HASH: u32 = 1;

pub(crate) async fn hash(call: Call, _: pb::HashRequest) -> Result<pb::HashResponse, Failure> {
    let pb::HashKvResponse { header, hash, .. } = hash_kv(call, pb::HashKvRequest { revision: 0 }).await?;
    Ok(pb::HashResponse { header, hash })
}

pub(crate) async fn hash_kv(call: Call, request: pb::HashKvRequest) -> Result<pb::HashKvResponse, Failure> {
    let revision = (request.revision > 0).then(|| Revision::new(request.revision.cast_unsigned()));
    let Reply { header: at, value } = call.service().pairs_hash(&call.context, revision).await?;
    Ok(pb::HashKvResponse {
        header: header(at),
        hash: (value.hash as u32).wrapping_add(EMPTY_HASH),
        compact_revision: match value.compacted.get() {
            0 => -1,
            compacted => compacted.cast_signed(),
        },
        hash_revision: value.revision.get().cast_signed(),
    })
}

/// Unlike in etcd, any member accepts the request.
pub(crate) async fn move_leader(
    call: Call,
    request: pb::MoveLeaderRequest,
) -> Result<pb::MoveLeaderResponse, Failure> {
    let error = match call.service().transfer_leadership(&call.context, &request.target_id.to_string()).await
    {
        Ok(reply) => return Ok(pb::MoveLeaderResponse { header: header(reply.header) }),
        Err(error) if matches!(error.reason, Reason::MemberNotFound | Reason::TransferFailed) => error,
        Err(error) => return Err(error.into()),
    };
    let members = call.service().members_for_client(&call.context, true).await?.value.membership;
    Err(if members.is_voter(NodeId::new(request.target_id)) {
        error.into()
    } else {
        Failure::precondition("etcdserver: bad leader transferee")
    })
}
