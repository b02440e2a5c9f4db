//! A minimal Lograft client that only sends a call and reads its response.
//!
//! The client library uses as much CPU per call as the leader and shares its cores, which hides half of any difference
//! between two servers.

use axum::http::{Request, Uri};
use bytes::{BufMut, Bytes};
use h2::client::SendRequest;
use lograft::bench::{KeyContent, Target};
use lograft::client::{Error, v1};
use prost::Message;
use tokio::net::TcpStream;

use crate::support::Node;

/// Size of the gRPC message prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// A minimal gRPC client on one connection.
pub(crate) struct BareClient {
    connection: SendRequest<Bytes>,
    set: Uri,
    get: Uri,
    status: Uri,
}

impl BareClient {
    async fn call<A: Message + Default>(&self, method: &Uri, message: impl Message) -> Result<A, Error> {
        let called = self.exchange(method, message).await;
        called.map_err(|error| Error::UnknownOutcome(format!("{error:#}").into()))
    }

    async fn exchange<A: Message + Default>(&self, method: &Uri, message: impl Message) -> anyhow::Result<A> {
        let length = message.encoded_len();
        let mut sent = Vec::with_capacity(PREFIX_BYTES + length);
        sent.put_u8(0);
        sent.put_u32(length.try_into()?);
        message.encode(&mut sent)?;
        let head = Request::post(method).header("content-type", "application/grpc").header("te", "trailers");
        let (response, mut body) =
            self.connection.clone().ready().await?.send_request(head.body(())?, false)?;
        body.send_data(sent.into(), true)?;
        let (head, mut body) = response.await?.into_parts();
        let mut received = Vec::new();
        while let Some(data) = body.data().await.transpose()? {
            body.flow_control().release_capacity(data.len())?;
            received.extend_from_slice(&data);
        }
        // An error response has its status in the headers, and no trailers.
        let status = body.trailers().await?.unwrap_or(head.headers);
        anyhow::ensure!(status.get("grpc-status").is_some_and(|code| code == "0"), "refused: {status:?}");
        Ok(A::decode(received.get(PREFIX_BYTES..).unwrap_or_default())?)
    }

    async fn connect(endpoint: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(endpoint.trim_start_matches("http://")).await?;
        stream.set_nodelay(true)?;
        let handshake = h2::client::Builder::new().initial_connection_window_size(8 << 20).handshake(stream);
        let (connection, driver) = handshake.await?;
        tokio::spawn(driver);
        let uri = |method| format!("{endpoint}/lograft.v1.{method}").parse();
        Ok(Self { connection, set: uri("Kv/Set")?, get: uri("Kv/Get")?, status: uri("Cluster/Status")? })
    }
}

impl Node for BareClient {
    async fn dial(endpoint: &str) -> Result<Self, Error> {
        Self::connect(endpoint).await.map_err(|error| Error::BadConnection(error.to_string()))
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
