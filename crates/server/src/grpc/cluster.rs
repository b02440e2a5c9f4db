//! The service `Cluster`: the state of a node and its cluster, its members, its database files and backups.

use std::pin::Pin;

use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use super::deadline;
use crate::api::Api;
use lograft_proto::v1;
use lograft_proto::v1::cluster_server::Cluster;

/// Returns what the node knows, and streams its database files.
#[derive(Clone, Debug)]
pub struct ClusterService(pub Api);

#[tonic::async_trait]
impl Cluster for ClusterService {
    type BackupStream = Pin<Box<dyn Stream<Item = Result<v1::BackupChunk, Status>> + Send>>;

    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        Ok(Response::new(self.0.status(request.into_inner()).await?))
    }

    async fn health(
        &self,
        request: Request<v1::HealthRequest>,
    ) -> Result<Response<v1::HealthResponse>, Status> {
        Ok(Response::new(self.0.health(deadline::of(request.metadata())).await?))
    }

    async fn backup(
        &self,
        request: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let wait = deadline::of(request.metadata());
        let backup = self.0.backup(request.into_inner(), wait).await?;
        Ok(Response::new(Box::pin(backup.map(|chunk| chunk.map_err(Status::from)))))
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> Result<Response<v1::TransferLeadershipResponse>, Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.transfer_leadership(request.into_inner(), timeout).await?))
    }

    async fn member_change(
        &self,
        request: Request<v1::MemberChangeRequest>,
    ) -> Result<Response<v1::MemberChangeResponse>, Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.member_change(request.into_inner(), timeout).await?))
    }

    async fn member_list(
        &self,
        request: Request<v1::MemberListRequest>,
    ) -> Result<Response<v1::MemberListResponse>, Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.member_list(request.into_inner(), timeout).await?))
    }

    async fn snapshot(
        &self,
        request: Request<v1::SnapshotRequest>,
    ) -> Result<Response<v1::SnapshotResponse>, Status> {
        Ok(Response::new(self.0.snapshot(deadline::of(request.metadata())).await?))
    }
}
