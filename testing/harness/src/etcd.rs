//! A gRPC client for etcd's API, without retries.

use std::fmt::Debug;

use bytes::Bytes;
use lograft_proto::etcd::etcdserverpb::request_op::Request as Operation;
use lograft_proto::etcd::{etcdserverpb as pb, mvccpb};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::client::Grpc;
use tonic::codec::Codec;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::in_time;
use crate::ports::endpoint;

/// A client of one node. Clones share one connection.
#[derive(Clone)]
pub struct Etcd {
    grpc: Grpc<Channel>,
    metadata: Vec<(&'static str, String)>,
}

impl Etcd {
    /// Returns a client that connects to a loopback port on its first call.
    pub fn new(port: u16) -> Self {
        Self::over(endpoint(port).connect_lazy())
    }

    /// Returns a client that uses this channel.
    pub fn over(channel: Channel) -> Self {
        Self { grpc: Grpc::new(channel), metadata: Vec::new() }.max_response_bytes(usize::MAX)
    }

    /// Makes calls fail on a larger message. By default, there is no limit.
    pub fn max_response_bytes(self, limit: usize) -> Self {
        Self { grpc: self.grpc.max_decoding_message_size(limit), ..self }
    }

    /// Returns a client that also sends this metadata, such as `token` or `hasleader`.
    pub fn with(&self, name: &'static str, value: &str) -> Self {
        let mut client = self.clone();
        client.metadata.push((name, value.to_owned()));
        client
    }

    /// Makes a unary call. `method` is `Service/Method` within `etcdserverpb`, or starts with another package.
    pub async fn call<Resp: Message + Default + 'static>(
        &self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<Resp, Status> {
        in_time(method, self.call_path(path(method), request)).await
    }

    /// Makes a unary call without a timeout and without parsing a path, so that a benchmark measures the server.
    pub async fn call_path<Resp: Message + Default + 'static>(
        &self,
        path: PathAndQuery,
        request: impl Message + 'static,
    ) -> Result<Resp, Status> {
        Ok(self.ready().await?.unary(self.request(request), path, ProstCodec::default()).await?.into_inner())
    }

    /// Sends one request, and returns the responses.
    pub async fn server_stream<Resp: Message + Default + 'static>(
        &self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<Streaming<Resp>, Status> {
        self.open(method, tokio_stream::once(request)).await
    }

    /// Opens a bidirectional stream.
    pub async fn stream<Req: Message + 'static, Resp: Message + Default + 'static>(
        &self,
        method: &str,
    ) -> Result<(mpsc::UnboundedSender<Req>, Streaming<Resp>), Status> {
        let (requests, queue) = mpsc::unbounded_channel();
        Ok((requests, self.open(method, UnboundedReceiverStream::new(queue)).await?))
    }

    /// Starts a call of any kind, and waits for the response headers.
    pub async fn open<Req: Message + 'static, Resp: Message + Default + 'static>(
        &self,
        method: &str,
        requests: impl Stream<Item = Req> + Send + 'static,
    ) -> Result<Streaming<Resp>, Status> {
        self.open_with(method, requests, ProstCodec::default()).await
    }

    /// Like [`Self::open`], with another codec.
    pub async fn open_with<C: Codec<Encode: Sync, Decode: Sync>>(
        &self,
        method: &str,
        requests: impl Stream<Item = C::Encode> + Send + 'static,
        codec: C,
    ) -> Result<Streaming<C::Decode>, Status> {
        let mut grpc = self.ready().await?;
        Ok(in_time(method, grpc.streaming(self.request(requests), path(method), codec)).await?.into_inner())
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc = self.grpc.clone();
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        for (name, value) in &self.metadata {
            request.metadata_mut().insert(*name, value.parse().expect("ASCII"));
        }
        request
    }

    /// Puts a key, and returns the revision. The lease 0 means none.
    pub async fn put(&self, key: &str, value: &str, lease: i64) -> Result<i64, Status> {
        let request = pb::PutRequest { key: bytes(key), value: bytes(value), lease, ..Default::default() };
        Ok(self.call::<pb::PutResponse>("KV/Put", request).await?.header.expect("a header").revision)
    }

    /// Returns the keys that begin with an ASCII prefix.
    pub async fn list(&self, keys: &str) -> Vec<mvccpb::KeyValue> {
        self.range(prefix(keys)).await.expect("the range is read").kvs
    }

    /// Reads a range.
    pub async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        self.call("KV/Range", request).await
    }

    /// Runs a transaction.
    pub async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        self.call("KV/Txn", request).await
    }

    /// Applies operations in one transaction, and returns the revision.
    pub async fn apply(&self, requests: impl IntoIterator<Item = Operation>) -> i64 {
        self.txn(always(requests))
            .await
            .expect("the transaction is applied")
            .header
            .expect("a header")
            .revision
    }

    /// Discards the history before a revision.
    pub async fn compact(&self, revision: i64) -> Result<(), Status> {
        self.call("KV/Compact", pb::CompactionRequest { revision, physical: false }).await
    }

    /// Grants a lease for `ttl` seconds. With the id 0, the server chooses one.
    pub async fn grant(&self, id: i64, ttl: i64) -> Result<pb::LeaseGrantResponse, Status> {
        self.call("Lease/LeaseGrant", pb::LeaseGrantRequest { id, ttl }).await
    }

    /// Revokes a lease.
    pub async fn revoke(&self, id: i64) -> Result<pb::LeaseRevokeResponse, Status> {
        self.call("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id }).await
    }
}

/// Returns a request for the keys that begin with an ASCII prefix.
pub fn prefix(prefix: &str) -> pb::RangeRequest {
    let range_end = [prefix.as_bytes(), &[0xff]].concat().into();
    pb::RangeRequest { key: bytes(prefix), range_end, ..Default::default() }
}

/// Returns an operation that puts a key.
pub fn put(key: &str, value: &str) -> Operation {
    Operation::RequestPut(pb::PutRequest { key: bytes(key), value: bytes(value), ..Default::default() })
}

/// Returns an operation that deletes the keys with an ASCII prefix.
pub fn delete(keys: &str) -> Operation {
    let pb::RangeRequest { key, range_end, .. } = prefix(keys);
    Operation::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
}

/// Returns a branch of a transaction.
pub fn operations(requests: impl IntoIterator<Item = Operation>) -> Vec<pb::RequestOp> {
    requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect()
}

/// Returns a transaction without comparisons.
pub fn always(requests: impl IntoIterator<Item = Operation>) -> pb::TxnRequest {
    pb::TxnRequest { success: operations(requests), ..Default::default() }
}

/// Returns the next message of a stream that must not have ended successfully.
pub async fn next<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    Ok(in_time("a message", stream.message()).await?.expect("the stream has not ended"))
}

/// Converts text to a key or value.
pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Asserts that a call failed with exactly this code and message.
#[track_caller]
pub fn assert_fails<T: Debug>(result: Result<T, Status>, code: Code, message: &str) {
    let status = result.expect_err("the call fails");
    assert_eq!((status.code(), status.message()), (code, message));
}

fn path(method: &str) -> PathAndQuery {
    let package = if method.contains('.') { "" } else { "etcdserverpb." };
    format!("/{package}{method}").parse().expect("a path")
}
