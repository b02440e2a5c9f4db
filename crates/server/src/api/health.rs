//! Readiness and health. Neither check needs authentication.
//!
//! A node is ready if it serves linearizable reads, and healthy if no [`WriteBlocker`] applies either. A node with a
//! full disk stays ready, because it must remain reachable for the reads and deletes that it still serves.

use std::time::Duration;

use lograft_node::{ClientRequest, RequestError, Status, WriteBlocker};
use lograft_types::{LogIndex, level};
use tokio::time::{Instant, timeout_at};

use super::{Api, ApiError};
use lograft_actor::tasks::blocking;
use lograft_proto::v1;
use lograft_proto::v1::write_blocker::Reason;

impl Api {
    /// Checks that the node serves linearizable reads and understands every kind of request.
    ///
    /// # Errors
    /// Why it does not.
    pub(crate) async fn ready(&self, timeout: Option<Duration>) -> Result<(), ApiError> {
        if self.handle.is_leaving() {
            return Err(RequestError::ShuttingDown.into());
        }
        self.handle.request(ClientRequest::Barrier, timeout).await?;
        let status = self.handle.status().await?;
        let understood = status.members.iter().map(|member| member.feature_level).min();
        let is_new = status.configuration_index == LogIndex::ZERO;
        // Beside older members, there is no first configuration to wait for.
        if is_new && understood.is_some_and(|understood| understood >= level::MEMBERSHIP) {
            let message = "the cluster is new, and takes only plain writes for a moment: try again";
            return Err(ApiError::unhealthy(message));
        }
        Ok(())
    }

    /// Checks that the node is ready, and that neither it nor its leader rejects writes.
    ///
    /// # Errors
    /// UNAVAILABLE, with all reasons.
    pub(crate) async fn health(&self, timeout: Option<Duration>) -> Result<v1::HealthResponse, ApiError> {
        let deadline = self.deadline(timeout);
        let ready = self.ready(timeout).await;
        let status = self.status_with_blockers().await?;
        let mut reasons: Vec<_> = status.write_blockers.iter().map(ToString::to_string).collect();
        match ready {
            Err(error) => reasons.push(error.message.into_owned()),
            // The leader has just confirmed a read, so a late status alone is no failure.
            Ok(()) => {
                reasons.extend(timeout_at(deadline, self.leader_blockers(&status)).await.unwrap_or_default())
            }
        }
        if !reasons.is_empty() {
            return Err(ApiError::unhealthy(reasons.join("; ")));
        }
        let header = v1::Header { cluster_id: status.header.cluster.get(), ..Default::default() };
        Ok(v1::HealthResponse { header: Some(header) })
    }

    /// The node's status, including the write blockers that arise outside the node.
    pub(super) async fn status_with_blockers(&self) -> Result<Status, RequestError> {
        let mut status = self.handle.status().await?;
        status.write_blockers.extend(self.handle.is_leaving().then_some(WriteBlocker::ShuttingDown));
        status.write_blockers.extend(self.audit.as_ref().and_then(|audit| audit.write_blocker()));
        Ok(status)
    }

    /// On a follower: why the leader rejects forwarded writes. Concurrent checks share one request to the leader.
    async fn leader_blockers(&self, status: &Status) -> Vec<String> {
        let leader = status.leader.filter(|leader| *leader != status.header.node);
        let Some(leader) = status.members.iter().find(|member| Some(member.id) == leader).cloned() else {
            return Vec::new();
        };
        let (api, own) = (self.clone(), status.header);
        let ask = async move {
            let blockers = api.member_status(own, &leader).await.unwrap_or_default().write_blockers;
            let rejecting = blockers.iter().filter(|blocker| rejects_forwarded_writes(blocker.reason()));
            rejecting.map(|blocker| format!("at the leader, {}", blocker.message)).collect()
        };
        self.leader_blockers.since(Instant::now(), ask).await
    }

    /// What fills the disk; `None` if that cannot be measured.
    pub(super) async fn disk_usage(&self) -> Option<v1::DiskUsage> {
        let files = self.files.clone();
        let usage = blocking(move || lograft_os::file_system::usage(files.dir())).await?;
        Some(v1::DiskUsage { used_bytes: usage.used_bytes, data_dir_bytes: usage.dir_bytes })
    }
}

/// Whether a leader with this blocker also rejects the writes of its followers' clients.
const fn rejects_forwarded_writes(reason: Reason) -> bool {
    match reason {
        Reason::DiskFull | Reason::QuorumDiskFull | Reason::CommitStalled => true,
        // The followers can commit without the leader's disk, each node audits only its own clients, and a leader that
        // stops hands over first.
        Reason::DiskStuck
        | Reason::AuditLog
        | Reason::ShuttingDown
        | Reason::NoLeader
        | Reason::Unspecified => false,
    }
}
