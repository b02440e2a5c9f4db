//! Status, health, membership, leadership, snapshots and backups.

use futures_util::future::join_all;
use futures_util::stream::{BoxStream, StreamExt, TryStreamExt};
use lograft_node::{MemberStatus, MemoryStatus, WriteBlocker};
use lograft_proto::v1;
use lograft_service::{BackupOptions, Error, Incident, Members, NodeStatus, PortStatus, Reply};
use lograft_types::uploads::{BackupStatus, BackupTask};
use lograft_types::{ConfiguredMember, LogIndex, MemberChange, Membership, NodeId, level};

use super::header;
use super::samples::micros;
use crate::call::Call;

impl Call {
    pub(crate) async fn status(self, request: v1::StatusRequest) -> Result<v1::StatusResponse, Error> {
        let status = self.service().status(&self.context, request.others).await?;
        let own = status.node.header;
        let others = status.node.members.iter().filter(|member| request.others && member.id != own.node);
        let others = others.map(async |member| {
            let (status, error) = match self.front_end.peers.status(own, member.clone()).await {
                Ok(status) => (Some(status), String::new()),
                Err(error) => (None, error),
            };
            v1::OtherMember { name: member.name.clone(), status, error }
        });
        let others = join_all(others.collect::<Vec<_>>()).await;
        let mut response = v1::StatusResponse { others, ..status_response(status) };
        let own_index = response.applied_index;
        let is_newer = |status: &v1::StatusResponse| status.applied_index > own_index;
        let has_newer = response.others.iter().filter_map(|other| other.status.as_ref()).any(is_newer);
        let shows_newer = !has_newer || self.service().can_authorize_peer_data().await;
        let shows_hashes = self.service().may_see_hashes(&self.context);
        if !shows_hashes {
            response.state_hash.clear();
        }
        for other in response.others.iter_mut().filter_map(|other| other.status.as_mut()) {
            if !shows_hashes || is_newer(other) && !shows_newer {
                other.state_hash.clear();
            }
        }
        Ok(response)
    }

    pub(crate) async fn health(self, _: v1::HealthRequest) -> Result<v1::HealthResponse, Error> {
        let cluster_id = self.service().health(&self.context).await?.get();
        Ok(v1::HealthResponse { header: Some(v1::Header { cluster_id, ..Default::default() }) })
    }

    pub(crate) async fn member_list(
        self,
        request: v1::MemberListRequest,
    ) -> Result<v1::MemberListResponse, Error> {
        self.service().members(&self.context, request.serializable).await.map(member_list)
    }

    pub(crate) async fn member_change(
        self,
        request: v1::MemberChangeRequest,
    ) -> Result<v1::MemberChangeResponse, Error> {
        let changes = request.changes.into_iter().map(member_change).collect::<Result<_, _>>()?;
        let v1::MemberListResponse { header, members, leader_id, last_index } =
            member_list(self.service().change_members(&self.context, changes).await?);
        Ok(v1::MemberChangeResponse { header, members, leader_id, last_index })
    }

    pub(crate) async fn finalize_upgrade(
        self,
        _: v1::FinalizeUpgradeRequest,
    ) -> Result<v1::FinalizeUpgradeResponse, Error> {
        let reply = self.service().change_members(&self.context, vec![MemberChange::FinalizeUpgrade]).await?;
        let feature_level = reply.value.membership.feature_level.into();
        Ok(v1::FinalizeUpgradeResponse { header: header(reply.header), feature_level })
    }

    pub(crate) async fn transfer_leadership(
        self,
        request: v1::TransferLeadershipRequest,
    ) -> Result<v1::TransferLeadershipResponse, Error> {
        let Reply { header: reply_header, value: (id, leader) } =
            self.service().transfer_leadership(&self.context, &request.to).await?;
        Ok(v1::TransferLeadershipResponse { header: header(reply_header), leader_id: id.get(), leader })
    }

    pub(crate) async fn snapshot(self, _: v1::SnapshotRequest) -> Result<v1::SnapshotResponse, Error> {
        let Reply { header: reply_header, value: file } = self.service().snapshot(&self.context).await?;
        let index = file.last.index.get();
        Ok(v1::SnapshotResponse {
            header: header(reply_header),
            index,
            keys: file.keys,
            size_bytes: file.size_bytes,
        })
    }

    pub(crate) async fn verify(self, request: v1::VerifyRequest) -> Result<v1::VerifyResponse, Error> {
        let reply = self.service().verify(&self.context, request.since_time_ms).await?;
        let (pass, incidents) = reply.value;
        Ok(v1::VerifyResponse {
            header: header(reply.header),
            since_time_ms: pass.since_time_ms,
            checked_bytes: pass.checked_bytes,
            total_bytes: pass.total_bytes,
            done: pass.outcome.is_some(),
            incidents: incidents.iter().map(incident).collect(),
            error: pass.outcome.and_then(Result::err).unwrap_or_default(),
        })
    }

    pub(crate) async fn backup_chunks(
        self,
        request: v1::BackupRequest,
    ) -> Result<BoxStream<'static, Result<v1::BackupChunk, Error>>, Error> {
        let v1::BackupRequest { serializable, stamped, etcd_format } = request;
        let options = BackupOptions {
            serializable,
            stamped,
            encoder: etcd_format.then_some(self.service().etcd_snapshot_encoder()),
        };
        let backup = self.service().backup(&self.context, options).await?;
        let header = header(backup.header);
        let size_bytes = backup.size_bytes;
        let mut sent_bytes = 0;
        let chunks = backup.chunks.map_ok(move |data| {
            let offset = sent_bytes;
            sent_bytes += data.len() as u64;
            v1::BackupChunk { header, offset, data, size_bytes }
        });
        Ok(chunks.boxed())
    }
}

fn member_change(change: v1::MemberChange) -> Result<MemberChange, Error> {
    use v1::member_change::Change;
    Ok(match change.change {
        Some(Change::Add(v1::AddMember { name, peer_urls, no_auto_promote })) => {
            MemberChange::Add { name, peer_urls, no_auto_promote }
        }
        Some(Change::Promote(v1::PromoteMember { member })) => MemberChange::Promote { member },
        Some(Change::Remove(v1::RemoveMember { member })) => MemberChange::Remove { member },
        Some(Change::Update(v1::UpdateMember { member, peer_urls, priority })) => {
            MemberChange::Update { member, peer_urls, priority }
        }
        None => {
            return Err(Error::invalid("unknown membership change: expected add, promote, remove or update"));
        }
    })
}

/// Converts a committed membership configuration to a member list. Member fields that the configuration does not store
/// are filled in from this node's status.
fn member_list(reply: Reply<Members>) -> v1::MemberListResponse {
    let Members { membership: Membership { voters, learners, members, .. }, status } = reply.value;
    let known = status.as_ref().map(|status| status.members.as_slice()).unwrap_or_default();
    let convert = |configured: ConfiguredMember| {
        let known =
            known.iter().find(|known| known.id == configured.id).cloned().map(member).unwrap_or_default();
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
            feature_level: if known.feature_level > 0 {
                known.feature_level
            } else {
                configured.feature_level.into()
            },
            no_auto_promote: configured.no_auto_promote,
            priority: Some(configured.priority),
            rejoin_times_ms: configured.rejoin_times_ms,
            ..known
        }
    };
    let mut members: Vec<_> = members.into_iter().map(convert).collect();
    members.sort_by(|one, other| (&one.name, one.added_index).cmp(&(&other.name, other.added_index)));
    v1::MemberListResponse {
        header: header(reply.header),
        members,
        leader_id: status.as_ref().and_then(|status| status.leader).map_or(0, NodeId::get),
        last_index: status.map_or(0, |status| status.last_index.get()),
    }
}

/// Converts a node's own status to a Status response, without the status of the other members.
pub fn status_response(status: NodeStatus) -> v1::StatusResponse {
    let NodeStatus { node, history, .. } = status;
    let port = |port: PortStatus| v1::PortStatus {
        audience: port.audience.to_owned(),
        tls: port.is_tls,
        certificate_expires: port.certificate_expires_s,
        ca_expires: port.ca_expires_s,
        ca_hash: port.ca_hash.map(|hash| format!("{hash:032x}")).unwrap_or_default(),
    };
    let latencies = status
        .latencies
        .into_iter()
        .map(|(stage, p99)| v1::StageLatency { stage: stage.as_str().to_owned(), p99_us: micros(p99) });
    v1::StatusResponse {
        header: header(node.header),
        name: node.name,
        version: status.version.to_owned(),
        role: node.role.as_str().to_owned(),
        leader_id: node.leader.map_or(0, NodeId::get),
        first_index: node.first_index.get(),
        last_index: node.last_index.get(),
        commit_index: node.commit_index.get(),
        applied_index: node.applied_index.get(),
        state_hash: format!("{:032x}", node.state_hash),
        members: node.members.into_iter().map(member).collect(),
        persisted_index: node.persisted_index.get(),
        keys: node.keys,
        history: Some(v1::HistoryExtent {
            size_bytes: history.size_bytes,
            limit_bytes: history.limit_bytes,
            oldest_revision: history.oldest_revision.get(),
            oldest_time_ms: history.oldest_time_ms,
        }),
        log_size_bytes: node.log_size_bytes,
        snapshot_index: node.snapshot_index.get(),
        snapshot_size_bytes: node.snapshot_size_bytes,
        pending_requests: node.pending_requests,
        refused_messages: node.refused_messages,
        disk_full: node.disk_full,
        disk_stuck: node.write_blockers.contains(&WriteBlocker::DiskStuck),
        write_blockers: node.write_blockers.iter().map(write_blocker).collect(),
        disk_usage: status.disk_usage.map(|usage| v1::DiskUsage {
            used_bytes: usage.used_bytes,
            data_dir_bytes: usage.dir_bytes,
            replaced: status.replaced_dirs.iter().map(replaced_directory).collect(),
        }),
        feature_level: node.feature_level.into(),
        auto_finalize_in_ms: node.auto_finalize_in_ms,
        finalizing: node.is_finalizing,
        starting: status.starting.map(|why| why.to_string()).unwrap_or_default(),
        not_ready: status.not_ready.map(|why| why.to_string()).unwrap_or_default(),
        all_pinned: node.all_pinned,
        configuration_index: node.configuration_index.get(),
        ports: status.ports.into_iter().map(port).collect(),
        warnings: status.warnings,
        leases: node.leases,
        latencies: latencies.collect(),
        clock_ms: status.clock_ms,
        others: Vec::new(),
        set_aside: Vec::new(),
        incidents: node.incidents.all().iter().map(incident).collect(),
        backup: status.backup.map(backup_status),
        memory: Some(memory_status(node.memory, status.memory)),
    }
}

fn memory_status(status: MemoryStatus, usage: lograft_service::MemoryUsage) -> v1::MemoryStatus {
    let MemoryStatus { budget, used_bytes, state, capacity } = status;
    v1::MemoryStatus {
        limit_bytes: budget.limit_bytes,
        limit_source: budget.source.name().to_owned(),
        used_bytes,
        data_bytes: state.data_bytes,
        history_bytes: state.history_bytes,
        records_bytes: state.records_bytes,
        buffers_bytes: usage.buffers_bytes,
        other_bytes: usage.other_bytes,
        capacity_bytes: capacity.memory_bytes,
        data_limit_bytes: capacity.data_limit_bytes(level::CURRENT).unwrap_or(0),
        own_data_limit_bytes: lograft_kv::Capacity::new(budget.capacity_bytes())
            .data_limit_bytes(level::CURRENT)
            .unwrap_or(0),
        withheld_bytes: 0,
        history_capped_by: usage.history_capped_by.unwrap_or_default().to_owned(),
    }
}

fn backup_status(backup: BackupStatus) -> v1::BackupStatus {
    let now_ms = lograft_os::clock::unix_time_ms();
    v1::BackupStatus {
        uploading: backup.current_at_ms.is_some(),
        newest_write_ms: backup.newest_write_ms,
        revision: backup.revision.get(),
        lag_ms: backup.lag_ms(now_ms),
        error: backup.error(&[BackupTask::Upload, BackupTask::Snapshot, BackupTask::Expiry]),
        check_error: backup.error(&[BackupTask::Check, BackupTask::Probe, BackupTask::KeyFile]),
        incident: backup.recent_incident(now_ms).unwrap_or_default().to_owned(),
        checked_ms: backup.checked_ms,
        forbids_deletion: backup.forbids_deletion,
        keeps_versions: backup.keeps_versions,
        has_worked: backup.has_worked,
        never_worked: backup.has_never_worked(now_ms),
        lacks_key: backup.lacks_key(),
        retention_ms: backup.retention_ms,
        log_bytes: backup.log_bytes,
        url: backup.url,
        series: backup.series,
        key_file: backup.key_file,
        key_ids: backup.key_ids,
    }
}

fn replaced_directory((name, size_bytes): &(String, u64)) -> v1::ReplacedDirectory {
    v1::ReplacedDirectory { name: name.clone(), size_bytes: *size_bytes }
}

fn incident(incident: &Incident) -> v1::Incident {
    let Incident { kind, time_ms, detail, is_repaired, .. } = incident.clone();
    v1::Incident { kind: kind.as_str().to_owned(), time_ms, detail, repaired: is_repaired }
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
        WriteBlocker::Corrupt => Reason::Corrupt,
        WriteBlocker::QuotaExceeded => Reason::QuotaExceeded,
        WriteBlocker::MemoryFull => Reason::MemoryFull,
        WriteBlocker::AuditLog { .. } => Reason::AuditLog,
    };
    v1::WriteBlocker { reason: reason.into(), message: blocker.to_string() }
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
        data_loss_count: member.losses,
        waits_for: member.waits_for.unwrap_or_default(),
        lacks_memory: member.lacks_memory,
        copy_urls: member.copy_urls,
        priority: Some(member.priority),
        rejoin_times_ms: member.rejoin_times_ms,
        rejoin_waits_for: member.rejoin_waits_for.unwrap_or_default(),
    }
}
