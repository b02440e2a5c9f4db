//! A client that controls when each part of a request is sent, and when its response is read.

use std::io;
use std::net::SocketAddr;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::*;

/// Only a test that fails waits this long.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Grpc,
    Http1,
    Http2,
}

pub(super) const PROTOCOLS: [Protocol; 3] = [Protocol::Grpc, Protocol::Http1, Protocol::Http2];

/// Polls until `condition` holds.
pub(super) async fn until(what: &str, condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, poll).await.unwrap_or_else(|_| panic!("timed out until {what}"));
}

/// Stores a value without going through the port.
pub(super) async fn store(port: &Port, key: &'static str, value: Vec<u8>) {
    let set = Command::Set { key: key.into(), value: value.into(), if_mod_revision: None };
    port.handle.request(ClientRequest::Write(set), RequestOptions::default()).await.unwrap();
}

/// A message with its gRPC prefix.
pub(super) fn framed(is_compressed: bool, message: &[u8]) -> Vec<u8> {
    [&[is_compressed.into()][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat()
}

#[derive(Clone, Debug)]
pub(super) struct RawRequest {
    protocol: Protocol,
    pub(super) head: http::request::Parts,
    pub(super) body: Vec<u8>,
}

impl RawRequest {
    /// A call of a method of `lograft.v1`. `body` includes the prefixes of its messages.
    pub(super) fn grpc(method: &str, body: Vec<u8>) -> Self {
        Self::http(Protocol::Grpc, "POST", &format!("/lograft.v1.{method}"), body)
            .header("content-type", "application/grpc")
    }

    pub(super) fn http(protocol: Protocol, method: &str, path: &str, body: Vec<u8>) -> Self {
        let request = http::Request::builder().method(method).uri(format!("http://localhost{path}"));
        Self { protocol, head: request.body(()).unwrap().into_parts().0, body }
    }

    /// Sets the key `k` to a value of this size.
    pub(super) fn set(protocol: Protocol, value_bytes: usize) -> Self {
        let value = "v".repeat(value_bytes);
        match protocol {
            Protocol::Grpc => Self::grpc("Kv/Set", framed(false, &set("k", value).encode_to_vec())),
            Protocol::Http1 | Protocol::Http2 => Self::http(protocol, "PUT", "/v1/kv/k", value.into()),
        }
    }

    pub(super) fn list(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Grpc => Self::grpc("Kv/List", framed(false, &[])),
            Protocol::Http1 | Protocol::Http2 => Self::http(protocol, "GET", "/v1/kv", Vec::new()),
        }
    }

    pub(super) fn watch(protocol: Protocol) -> Self {
        let watch = v1::WatchRequest { key: "k".to_owned(), ..Default::default() };
        match protocol {
            Protocol::Grpc => Self::grpc("Kv/Watch", framed(false, &watch.encode_to_vec())),
            Protocol::Http1 | Protocol::Http2 => Self::http(protocol, "GET", "/v1/watch?key=k", Vec::new()),
        }
    }

    pub(super) fn header(mut self, name: &'static str, value: &str) -> Self {
        self.head.headers.insert(name, value.parse().unwrap());
        self
    }

    pub(super) fn token(self, secret: &str) -> Self {
        self.header("authorization", &format!("Bearer {secret}"))
    }

    /// Sends only the head, on a new connection.
    pub(super) async fn begin(self, port: &Port) -> Exchange {
        let transport = if self.protocol == Protocol::Http1 {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_recv_buffer_size(256 << 10).unwrap();
            let mut stream = socket.connect(port.address).await.unwrap();
            let method = &self.head.method;
            let path = self.head.uri.path_and_query().unwrap();
            let mut head = format!(
                "{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n",
                self.body.len()
            );
            for (name, value) in &self.head.headers {
                head += &format!("{name}: {}\r\n", value.to_str().unwrap());
            }
            stream.write_all((head + "\r\n").as_bytes()).await.unwrap();
            Transport::Http1(BufReader::new(stream))
        } else {
            let mut connection = Http2Connection::open(port.address).await;
            let (response, request) = connection.begin(&self).await;
            Transport::Http2 { connection, request, response, body: None }
        };
        Exchange { transport, unsent: self.body.into(), headers: None }
    }

    /// Sends the whole request, on a new connection.
    pub(super) async fn send(self, port: &Port) -> Exchange {
        let mut exchange = self.begin(port).await;
        exchange.send_rest().await;
        exchange
    }
}

/// A connection whose streams have a window of zero until [`Self::open_window`]. Dropping it closes the socket.
pub(super) struct Http2Connection {
    sender: SendRequest<Bytes>,
    window: Option<oneshot::Sender<()>>,
    _task: JoinSet<()>,
}

impl Http2Connection {
    pub(super) async fn open(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let handshake = h2::client::Builder::new().initial_window_size(0).handshake(stream);
        let (sender, mut connection) = handshake.await.unwrap();
        let mut pings = connection.ping_pong().unwrap();
        let (window, opened) = oneshot::channel();
        let mut task = JoinSet::new();
        task.spawn(async move {
            tokio::select! {
                _ = &mut connection => return,
                _ = opened => connection.set_initial_window_size(1 << 20).unwrap(),
            }
            let _ = connection.await;
        });
        // The settings can change only after the first ones were acknowledged.
        pings.ping(h2::Ping::opaque()).await.unwrap();
        Self { sender, window: Some(window), _task: task }
    }

    /// Sends the head of a request.
    pub(super) async fn begin(&mut self, request: &RawRequest) -> (ResponseFuture, SendStream<Bytes>) {
        std::future::poll_fn(|context| self.sender.poll_ready(context)).await.unwrap();
        self.sender.send_request(http::Request::from_parts(request.head.clone(), ()), false).unwrap()
    }

    pub(super) fn open_window(&mut self) {
        self.window = None;
    }
}

/// One request on its own connection, which is closed when this is dropped.
pub(super) struct Exchange {
    transport: Transport,
    unsent: Bytes,
    headers: Option<http::HeaderMap>,
}

enum Transport {
    Http1(BufReader<TcpStream>),
    Http2 {
        connection: Http2Connection,
        request: SendStream<Bytes>,
        response: ResponseFuture,
        body: Option<RecvStream>,
    },
}

/// A response that was read to its end.
#[derive(Debug)]
pub(super) struct RawResponse {
    /// `None`: the request succeeded.
    pub(super) reason: Option<Reason>,
    pub(super) outcome: Option<String>,
    pub(super) body_bytes: usize,
}

impl Exchange {
    /// Sends the next `bytes` of the body, and leaves it open. The server may have stopped reading.
    pub(super) async fn send_part(&mut self, bytes: usize) {
        let part = self.unsent.split_to(bytes);
        match &mut self.transport {
            Transport::Http1(stream) => drop(stream.write_all(&part).await),
            Transport::Http2 { request, .. } => drop(request.send_data(part, false)),
        }
    }

    pub(super) async fn send_rest(&mut self) {
        match &mut self.transport {
            Transport::Http1(_) => self.send_part(self.unsent.len()).await,
            Transport::Http2 { request, .. } => {
                drop(request.send_data(std::mem::take(&mut self.unsent), true))
            }
        }
    }

    /// Resets the stream and keeps the connection. HTTP/1.1 can only close it.
    pub(super) async fn cancel(&mut self) {
        match &mut self.transport {
            Transport::Http1(stream) => stream.shutdown().await.unwrap(),
            Transport::Http2 { request, .. } => request.send_reset(h2::Reason::CANCEL),
        }
    }

    /// Waits for the head of the response, and leaves its body unread.
    pub(super) async fn read_head(&mut self) -> io::Result<()> {
        if self.headers.is_some() {
            return Ok(());
        }
        let mut headers = http::HeaderMap::new();
        match &mut self.transport {
            Transport::Http1(stream) => loop {
                let mut line = String::new();
                if stream.read_line(&mut line).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                match line.trim_end().split_once(": ") {
                    Some((name, value)) => {
                        headers.insert(http::HeaderName::try_from(name).unwrap(), value.parse().unwrap());
                    }
                    None if line == "\r\n" => break,
                    None => {}
                }
            },
            Transport::Http2 { response, body, .. } => {
                let (head, stream) = response.await.map_err(io::Error::other)?.into_parts();
                headers = head.headers;
                *body = Some(stream);
            }
        }
        self.headers = Some(headers);
        Ok(())
    }

    /// Reads the response, and keeps the connection. Fails if the response is cut off.
    pub(super) async fn read(&mut self) -> io::Result<RawResponse> {
        let body = tokio::time::timeout(TIMEOUT, self.read_body()).await.expect("the response ends")?;
        let headers = self.headers.as_ref().unwrap();
        let reason = match Status::from_header_map(headers) {
            Some(status) => (status.code() != Code::Ok).then(|| reason(&status)),
            None => String::from_utf8_lossy(&body[body.len().saturating_sub(2048)..])
                .split_once(r#""reason":""#)
                .map(|(_, rest)| Reason::from_name(rest.split('"').next().unwrap()).unwrap()),
        };
        let outcome = headers.get(OUTCOME).map(|outcome| outcome.to_str().unwrap().to_owned());
        Ok(RawResponse { reason, outcome, body_bytes: body.len() })
    }

    /// Reads the body, and adds the trailers to the headers.
    async fn read_body(&mut self) -> io::Result<Vec<u8>> {
        self.read_head().await?;
        let headers = self.headers.as_mut().unwrap();
        let mut bytes = Vec::new();
        match &mut self.transport {
            Transport::Http1(stream) => match headers.get("content-length") {
                Some(length) => {
                    bytes = vec![0; length.to_str().unwrap().parse().unwrap()];
                    stream.read_exact(&mut bytes).await?;
                }
                None => {
                    while !bytes.ends_with(b"\r\n0\r\n\r\n") {
                        bytes.push(stream.read_u8().await?);
                    }
                }
            },
            Transport::Http2 { connection, body, .. } => {
                connection.open_window();
                let body = body.as_mut().unwrap();
                while !body.is_end_stream()
                    && let Some(data) = body.data().await
                {
                    let data = data.map_err(io::Error::other)?;
                    let _ = body.flow_control().release_capacity(data.len());
                    bytes.extend_from_slice(&data);
                }
                if !body.is_end_stream() {
                    headers.extend(body.trailers().await.map_err(io::Error::other)?.unwrap_or_default());
                }
            }
        }
        Ok(bytes)
    }
}
