//! A minimal etcd client for the load generator.

use lograft::bench::{KeyContent, Target};
use lograft::client::Error;
use tonic::transport::{Channel, Endpoint};

use super::Node;

/// A connection to an etcd node.
pub(crate) struct Etcd(tonic::client::Grpc<Channel>);

#[derive(Clone, PartialEq, prost::Message)]
struct Put {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
    #[prost(int64, tag = "3")]
    revision: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Range {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bool, tag = "7")]
    serializable: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<EtcdKeyValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct EtcdKeyValue {
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(string, tag = "5")]
    value: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

impl Etcd {
    async fn call<Q, A>(&self, path: &'static str, message: Q) -> Result<A, Error>
    where
        Q: prost::Message + Default + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut grpc = self.0.clone();
        let failed = |why: String| Error::UnknownOutcome(why.into());
        grpc.ready().await.map_err(|error| failed(error.to_string()))?;
        let codec = tonic_prost::ProstCodec::<Q, A>::default();
        let path = tonic::codegen::http::uri::PathAndQuery::from_static(path);
        let answer = grpc.unary(tonic::Request::new(message), path, codec).await;
        Ok(answer.map_err(|status| failed(status.to_string()))?.into_inner())
    }
}

impl Node for Etcd {
    async fn dial(endpoint: &str) -> Result<Self, Error> {
        let endpoint = Endpoint::from_shared(endpoint.to_owned()).expect("a URL").tcp_nodelay(true);
        let channel = endpoint.connect().await.map_err(|error| Error::BadConnection(error.to_string()))?;
        Ok(Self(tonic::client::Grpc::new(channel)))
    }

    async fn leads(&self) -> bool {
        let status: StatusResponse =
            self.call("/etcdserverpb.Maintenance/Status", ()).await.expect("a status");
        status.header.is_some_and(|header| header.member_id == status.leader)
    }
}

impl Target for Etcd {
    async fn set(&self, key: String, value: String) -> Result<u64, Error> {
        let answer: PutResponse = self.call("/etcdserverpb.KV/Put", Put { key, value }).await?;
        Ok(answer.header.unwrap_or_default().revision.unsigned_abs())
    }

    async fn get(&self, key: String, serializable: bool) -> Result<Option<KeyContent>, Error> {
        let mut answer: RangeResponse =
            self.call("/etcdserverpb.KV/Range", Range { key, serializable }).await?;
        let kv = answer.kvs.pop();
        Ok(kv.map(|kv| KeyContent { value: kv.value, mod_revision: kv.mod_revision.unsigned_abs() }))
    }
}
