//! A minimal gRPC client, for loads that must leave the CPU to the servers.

use std::net::Ipv4Addr;

use axum::http::{Request, Uri};
use bytes::{BufMut, Bytes};
use h2::client::SendRequest;
use prost::Message;
use tokio::net::TcpSocket;

/// Size of the gRPC message prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// The flow control window of a connection and of each of its streams.
const WINDOW_BYTES: u32 = 8 << 20;

/// An HTTP/2 connection. Clones share it.
#[derive(Clone)]
pub(crate) struct Connection(SendRequest<Bytes>);

/// Returns the body of a request with this message.
pub(crate) fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut body = Vec::with_capacity(PREFIX_BYTES + length);
    body.put_u8(0);
    body.put_u32(length.try_into().expect("the message is smaller than 4 GiB"));
    message.encode(&mut body).expect("the buffer grows");
    body.into()
}

impl Connection {
    /// Connects to `http://IP:PORT` from a local address.
    pub(crate) async fn open(endpoint: &str, from: Ipv4Addr) -> anyhow::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((from, 0).into())?;
        let stream = socket.connect(endpoint.trim_start_matches("http://").parse()?).await?;
        stream.set_nodelay(true)?;

        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(WINDOW_BYTES).initial_window_size(WINDOW_BYTES);
        let (sender, driver) = builder.handshake(stream).await?;
        tokio::spawn(driver);
        Ok(Self(sender))
    }

    /// Sends one message, and decodes the only message of the response.
    pub(crate) async fn call<A: Message + Default>(
        &self,
        method: &Uri,
        message: &impl Message,
    ) -> anyhow::Result<A> {
        let mut received = Vec::new();
        self.exchange(method, encode(message), |data| received.extend_from_slice(data)).await?;
        Ok(A::decode(received.get(PREFIX_BYTES..).unwrap_or_default())?)
    }

    /// Sends a body from [`encode`], and passes each piece of the response's body to `receive`.
    pub(crate) async fn exchange(
        &self,
        method: &Uri,
        sent: Bytes,
        mut receive: impl FnMut(&[u8]),
    ) -> anyhow::Result<()> {
        let head = Request::post(method).header("content-type", "application/grpc").header("te", "trailers");
        let (response, mut body) = self.0.clone().ready().await?.send_request(head.body(())?, false)?;
        body.send_data(sent, true)?;

        let (head, mut body) = response.await?.into_parts();
        while let Some(data) = body.data().await.transpose()? {
            body.flow_control().release_capacity(data.len())?;
            receive(&data);
        }
        // An error response has its status in the headers, and no trailers.
        let status = body.trailers().await?.unwrap_or(head.headers);
        anyhow::ensure!(status.get("grpc-status").is_some_and(|code| code == "0"), "refused: {status:?}");
        Ok(())
    }
}
