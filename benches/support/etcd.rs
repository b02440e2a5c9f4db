//! A minimal client of etcd's protocol, which drives both etcd and Lograft.

use lograft::bench::{KeyContent, Target};
use lograft::client::Error;
use lograft::proto::etcd::etcdserverpb as pb;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use super::Node;

/// A connection to a node. Clones share it.
#[derive(Clone)]
pub(crate) struct Etcd(pub(crate) Grpc<Channel>);

impl Etcd {
    pub(crate) async fn call<Q, A>(&self, path: &'static str, message: Q) -> Result<A, Error>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut grpc = self.0.clone();
        let failed = |why: String| Error::UnknownOutcome(why.into());
        grpc.ready().await.map_err(|error| failed(error.to_string()))?;
        let (codec, path) = (ProstCodec::<Q, A>::default(), PathAndQuery::from_static(path));
        let answer = grpc.unary(tonic::Request::new(message), path, codec).await;
        Ok(answer.map_err(|status| failed(status.to_string()))?.into_inner())
    }

    pub(crate) async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.call("/etcdserverpb.KV/Put", request).await
    }

    pub(crate) async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.call("/etcdserverpb.KV/Range", request).await
    }
}

impl Node for Etcd {
    async fn dial(endpoint: &str) -> Result<Self, Error> {
        let endpoint = Endpoint::from_shared(endpoint.to_owned()).expect("a URL").tcp_nodelay(true);
        let channel = endpoint.connect().await.map_err(|error| Error::BadConnection(error.to_string()))?;
        Ok(Self(Grpc::new(channel).max_decoding_message_size(usize::MAX)))
    }

    async fn leads(&self) -> bool {
        let status: pb::StatusResponse =
            self.call("/etcdserverpb.Maintenance/Status", pb::StatusRequest {}).await.expect("a status");
        status.header.is_some_and(|header| header.member_id == status.leader)
    }
}

impl Target for Etcd {
    async fn set(&self, key: String, value: String) -> Result<u64, Error> {
        let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        Ok(self.put(request).await?.header.unwrap_or_default().revision.unsigned_abs())
    }

    async fn get(&self, key: String, serializable: bool) -> Result<Option<KeyContent>, Error> {
        let request = pb::RangeRequest { key: key.into(), serializable, ..Default::default() };
        Ok(self.range(request).await?.kvs.pop().map(|kv| KeyContent {
            value: String::from_utf8_lossy(&kv.value).into_owned(),
            mod_revision: kv.mod_revision.unsigned_abs(),
        }))
    }
}
