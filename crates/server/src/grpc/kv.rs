//! The service `Kv`.

use std::pin::Pin;

use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response};

use super::deadline;
use crate::api::Api;
use crate::api::watch::WatchMessage;
use lograft_proto::v1::kv_server::Kv;
use lograft_proto::{EncodedWatchResponse, v1};

/// Reads and writes keys through the node.
#[derive(Clone, Debug)]
pub struct KvService(pub Api);

#[tonic::async_trait]
impl Kv for KvService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<EncodedWatchResponse, tonic::Status>> + Send>>;

    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, tonic::Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.get(request.into_inner(), timeout).await?))
    }

    async fn set(
        &self,
        request: Request<v1::SetRequest>,
    ) -> Result<Response<v1::SetResponse>, tonic::Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.set(request.into_inner(), timeout).await?))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, tonic::Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.delete(request.into_inner(), timeout).await?))
    }

    async fn list(
        &self,
        request: Request<v1::ListRequest>,
    ) -> Result<Response<v1::ListResponse>, tonic::Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.list(request.into_inner(), timeout).await?))
    }

    async fn delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<v1::DeleteRangeResponse>, tonic::Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.delete_range(request.into_inner(), timeout).await?))
    }

    async fn txn(
        &self,
        request: Request<v1::TxnRequest>,
    ) -> Result<Response<v1::TxnResponse>, tonic::Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.txn(request.into_inner(), timeout).await?))
    }

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, tonic::Status> {
        let news = self.0.watch(request.into_inner()).await?.into_stream();
        Ok(Response::new(Box::pin(news.map(|news| Ok(news.map(WatchMessage::encoded)?)))))
    }
}
