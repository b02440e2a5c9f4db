//! Runs the load through etcd's API, on both etcd and Lograft.

use lograft::bench::{KeyContent, Target};
use lograft::client::Error;
use lograft::proto::etcd::etcdserverpb as pb;
use lograft_harness::etcd;
use tonic::Status;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Endpoint;

use super::Node;

/// A connection to a node. Clones share it.
#[derive(Clone)]
pub(crate) struct Etcd(pub(crate) etcd::Etcd);

impl Etcd {
    pub(crate) async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.0.call_path(PathAndQuery::from_static("/etcdserverpb.KV/Put"), request).await.map_err(failed)
    }

    pub(crate) async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.0.call_path(PathAndQuery::from_static("/etcdserverpb.KV/Range"), request).await.map_err(failed)
    }
}

fn failed(status: Status) -> Error {
    Error::UnknownOutcome(status.to_string().into())
}

impl Node for Etcd {
    async fn dial(endpoint: &str) -> Result<Self, Error> {
        let endpoint = Endpoint::from_shared(endpoint.to_owned()).expect("a URL").tcp_nodelay(true);
        let channel =
            endpoint.connect().await.map_err(|error| Error::BadConnection(error.to_string().into()))?;
        Ok(Self(etcd::Etcd::over(channel)))
    }

    async fn leads(&self) -> bool {
        let status: pb::StatusResponse =
            self.0.call("Maintenance/Status", pb::StatusRequest {}).await.expect("a status");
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
