//! A minimal Lograft client that only sends a call and reads its response.
//!
//! The client library uses as much CPU per call as the leader and shares its cores, which hides half of any difference
//! between two servers.

use std::net::Ipv4Addr;

use axum::http::Uri;
use lograft::bench::{KeyContent, Target};
use lograft::client::{Error, v1};
use prost::Message;

use crate::grpc::Connection;
use crate::support::Node;

/// A minimal client on one connection.
pub(crate) struct BareClient {
    connection: Connection,
    set: Uri,
    get: Uri,
    status: Uri,
}

impl BareClient {
    async fn call<A: Message + Default>(&self, method: &Uri, message: impl Message) -> Result<A, Error> {
        let called = self.connection.call(method, &message).await;
        called.map_err(|error| Error::UnknownOutcome(format!("{error:#}").into()))
    }

    async fn connect(endpoint: &str) -> anyhow::Result<Self> {
        let connection = Connection::open(endpoint, Ipv4Addr::LOCALHOST).await?;
        let uri = |method| format!("{endpoint}/lograft.v1.{method}").parse();
        Ok(Self { connection, set: uri("Kv/Set")?, get: uri("Kv/Get")?, status: uri("Cluster/Status")? })
    }
}

impl Node for BareClient {
    async fn dial(endpoint: &str) -> Result<Self, Error> {
        Self::connect(endpoint).await.map_err(|error| Error::BadConnection(error.to_string().into()))
    }

    async fn leads(&self) -> bool {
        let status = self.call::<v1::StatusResponse>(&self.status, v1::StatusRequest::default()).await;
        status.expect("a status").role == "leader"
    }
}

impl Target for BareClient {
    async fn set(&self, key: String, value: String) -> Result<u64, Error> {
        let set = v1::SetRequest { key, value, ..Default::default() };
        let answer: v1::SetResponse = self.call(&self.set, set).await?;
        Ok(answer.header.unwrap_or_default().revision)
    }

    async fn get(&self, key: String, serializable: bool) -> Result<Option<KeyContent>, Error> {
        let get = v1::GetRequest { key, serializable, ..Default::default() };
        let answer: v1::GetResponse = self.call(&self.get, get).await?;
        Ok(answer.kv.map(|kv| KeyContent { value: kv.value, mod_revision: kv.mod_revision }))
    }
}
