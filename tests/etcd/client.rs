//! A gRPC client for etcd's API, without retries.

use std::fmt::Debug;

use bytes::Bytes;
use lograft::proto::etcd::{etcdserverpb as pb, mvccpb};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::etcd::cluster::TIMEOUT;

/// A node's client port. Clones share one connection.
#[derive(Clone)]
pub(crate) struct Etcd {
    pub(crate) port: u16,
    channel: Channel,
    metadata: Vec<(&'static str, String)>,
}

impl Etcd {
    pub(crate) fn new(port: u16) -> Self {
        let channel = Channel::from_shared(format!("http://127.0.0.1:{port}")).expect("a URL");
        Self { port, channel: channel.connect_lazy(), metadata: Vec::new() }
    }

    /// Returns a client that also sends this metadata, such as `token` or `hasleader`.
    pub(crate) fn with(&self, name: &'static str, value: &str) -> Self {
        let mut client = self.clone();
        client.metadata.push((name, value.to_owned()));
        client
    }

    /// Makes a unary call. `method` is `Service/Method` within `etcdserverpb`, or starts with another package.
    pub(crate) async fn call<Resp: Message + Default + 'static>(
        &self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<Resp, Status> {
        next(&mut self.server_stream(method, request).await?).await
    }

    /// Sends one request, and returns the responses.
    pub(crate) async fn server_stream<Resp: Message + Default + 'static>(
        &self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<Streaming<Resp>, Status> {
        self.open(method, tokio_stream::once(request)).await
    }

    /// Opens a bidirectional stream.
    pub(crate) async fn stream<Req: Message + 'static, Resp: Message + Default + 'static>(
        &self,
        method: &str,
    ) -> Result<(mpsc::UnboundedSender<Req>, Streaming<Resp>), Status> {
        let (requests, queue) = mpsc::unbounded_channel();
        Ok((requests, self.open(method, UnboundedReceiverStream::new(queue)).await?))
    }

    async fn open<Req: Message + 'static, Resp: Message + Default + 'static>(
        &self,
        method: &str,
        requests: impl tokio_stream::Stream<Item = Req> + Send + 'static,
    ) -> Result<Streaming<Resp>, Status> {
        let mut request = Request::new(requests);
        for (name, value) in &self.metadata {
            request.metadata_mut().insert(*name, value.parse().expect("ASCII"));
        }
        let package = if method.contains('.') { "" } else { "etcdserverpb." };
        let path = format!("/{package}{method}").parse().expect("a path");
        let mut client = tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        client.ready().await.expect("the channel is open");
        let response = timeout(TIMEOUT, client.streaming(request, path, ProstCodec::default())).await;
        Ok(response.unwrap_or_else(|_| panic!("{method}: no response"))?.into_inner())
    }

    /// Puts a key, and returns the revision. The lease 0 means none.
    pub(crate) async fn put(&self, key: &str, value: &str, lease: i64) -> Result<i64, Status> {
        let request = pb::PutRequest { key: bytes(key), value: bytes(value), lease, ..Default::default() };
        Ok(self.call::<pb::PutResponse>("KV/Put", request).await?.header.expect("a header").revision)
    }

    /// Returns the keys that begin with an ASCII prefix.
    pub(crate) async fn list(&self, prefix: &str) -> Vec<mvccpb::KeyValue> {
        let range_end = [prefix.as_bytes(), &[0xff]].concat().into();
        let request = pb::RangeRequest { key: bytes(prefix), range_end, ..Default::default() };
        self.call::<pb::RangeResponse>("KV/Range", request).await.expect("the range is read").kvs
    }

    pub(crate) async fn grant(&self, id: i64, ttl: i64) -> Result<pb::LeaseGrantResponse, Status> {
        self.call("Lease/LeaseGrant", pb::LeaseGrantRequest { id, ttl }).await
    }

    pub(crate) async fn revoke(&self, id: i64) -> Result<pb::LeaseRevokeResponse, Status> {
        self.call("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id }).await
    }
}

/// Returns the next message of a stream that must not have ended successfully.
pub(crate) async fn next<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    let message = timeout(TIMEOUT, stream.message()).await.expect("a response arrives in time")?;
    Ok(message.expect("the stream has not ended"))
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

#[track_caller]
pub(crate) fn assert_fails<T: Debug>(result: Result<T, Status>, code: Code, message: &str) {
    let status = result.expect_err("the call fails");
    assert_eq!((status.code(), status.message()), (code, message));
}
