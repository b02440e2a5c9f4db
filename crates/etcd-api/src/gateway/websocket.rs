//! etcd's JSON gateway over a WebSocket (RFC 6455), as an adapter around one streaming POST.
//!
//! The client's messages form the request body, and each line of the response becomes a message. The handshake passes
//! the port's checks like any request. The socket stays in its connection's task, and so under the same limits.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use axum::http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use http_body::Body as _;
use lograft_api::grpc::is_grpc;
use lograft_api::http::is_foreign;
use lograft_api::method::Kind;
use lograft_api::{Served, Session};
use lograft_net::Duplex;
use lograft_node::config::limits::KIB;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::route;

/// What the server hashes together with the client's key (RFC 6455, section 1.3).
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The size limit of a client's message. It is small, because the library buffers a whole message before admission
/// control sees any of it.
const MAX_MESSAGE_BYTES: usize = 64 * KIB;

/// Bounds the pongs that a client can leave unread. It must fit one part of a response body.
const MAX_UNSENT_BYTES: usize = 128 * KIB;

/// How long a client has to receive the last buffered bytes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// How long input is discarded at the end. Closing with unread input resets the connection, which can lose a response.
const LINGER: Duration = Duration::from_secs(1);

type Socket = WebSocketStream<Box<dyn Duplex>>;

/// A valid request to open a WebSocket.
pub struct Handshake {
    accept: HeaderValue,
    /// Whether the client offers the subprotocol `Bearer`. A browser gives up unless the server selects it.
    offers_bearer: bool,
    token: Option<HeaderValue>,
}

impl Handshake {
    /// Returns `None` if the request does not ask for a WebSocket.
    pub fn parse(request: &Request<Body>) -> Option<Self> {
        let headers = request.headers();
        let has = |name, item: &str| items(headers, name, ',').any(|found| found.eq_ignore_ascii_case(item));
        let is_handshake = request.version() == Version::HTTP_11
            && request.method() == Method::GET
            && has(UPGRADE, "websocket")
            && has(CONNECTION, "upgrade")
            && has(SEC_WEBSOCKET_VERSION, "13");
        if !is_handshake {
            return None;
        }
        let key = headers.get(SEC_WEBSOCKET_KEY)?.as_bytes();
        let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key, KEY_SUFFIX].concat());
        let accept = HeaderValue::try_from(BASE64_STANDARD.encode(hash)).expect("base64 should be ASCII");

        let mut protocols = items(headers, SEC_WEBSOCKET_PROTOCOL, ',');
        let offers_bearer = protocols.any(|protocol| protocol == "Bearer");
        let mut token = protocols.next();
        // A browser attaches cookies for any page, which must not act as their owner, whatever `--cors` allows.
        if token.is_none() && !is_foreign(request.method(), headers, request.uri()) {
            token = items(headers, COOKIE, ';').find_map(|cookie| cookie.strip_prefix("token="));
        }
        Some(Self { accept, offers_bearer, token: token.and_then(|token| HeaderValue::from_str(token).ok()) })
    }

    /// The response that accepts the WebSocket.
    pub fn response(&self) -> Response<Body> {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        headers.insert(SEC_WEBSOCKET_ACCEPT, self.accept.clone());
        if self.offers_bearer {
            headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
        }
        response
    }

    /// Whether the gateway would serve `request` on this connection if it were a POST.
    pub fn is_for_gateway(session: &Session, request: &Request<Body>) -> bool {
        !session.is_observer && !is_grpc(request) && route(request, &Method::POST).is_ok()
    }

    /// Turns the request of this handshake into the POST that the socket will feed.
    pub fn upgrade(&self, session: Session, mut request: Request<Body>) -> Upgrade {
        let (documents, received) = mpsc::channel::<Bytes>(1);
        let is_stream = route(&request, &Method::POST).is_ok_and(|method| method.kind == Kind::Bidirectional);
        let count = if is_stream { usize::MAX } else { 1 };
        *request.method_mut() = Method::POST;
        *request.body_mut() =
            Body::from_stream(ReceiverStream::new(received).take(count).map(Ok::<_, Infallible>));
        if let Some(token) = &self.token {
            request.headers_mut().insert(AUTHORIZATION, token.clone());
        }
        Upgrade { session, request, is_stream, documents }
    }
}

/// Returns the items of a header that holds a list.
fn items(headers: &HeaderMap, name: HeaderName, separator: char) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(move |value| value.split(separator)).map(str::trim)
}

/// An accepted WebSocket, whose call has not started yet.
pub struct Upgrade {
    session: Session,
    request: Request<Body>,
    /// Whether the method takes any number of requests. Otherwise it runs after the first.
    is_stream: bool,
    /// Feeds the body of `request`.
    documents: mpsc::Sender<Bytes>,
}

impl Upgrade {
    /// Runs the call until either side ends it, and closes the socket. The port learns of each message of the client
    /// through `on_message`, and accounts for the response in the body that `send` returns.
    ///
    /// # Errors
    /// Fails if the socket cannot be closed in time.
    pub async fn serve(
        self,
        stream: Box<dyn Duplex>,
        on_message: impl Fn(),
        send: impl FnOnce(Served) -> Body,
        mut stopping: watch::Receiver<()>,
    ) -> Result<(), BoxError> {
        let Self { session, request, is_stream, documents } = self;
        let config = WebSocketConfig::default()
            .read_buffer_size(4 * KIB)
            .write_buffer_size(0)
            .max_write_buffer_size(MAX_UNSENT_BYTES)
            .max_frame_size(Some(MAX_MESSAGE_BYTES))
            .max_message_size(Some(MAX_MESSAGE_BYTES));
        let (mut sink, mut messages) =
            Socket::from_raw_socket(stream, Role::Server, Some(config)).await.split();

        let code = tokio::select! {
            code = receive(&mut messages, documents, on_message) => code,
            sent = respond(&mut sink, session, request, send) => match sent {
                Ok(()) => CloseCode::Normal,
                Err(_) => CloseCode::Error,
            },
            // A single request may be a write, whose outcome the client should learn.
            _ = stopping.changed(), if is_stream => CloseCode::Away,
        };

        let mut socket = messages.reunite(sink).expect("both halves should be of one socket");
        timeout(FLUSH_TIMEOUT, close(&mut socket, code)).await??;
        let _ = timeout(LINGER, tokio::io::copy(socket.get_mut(), &mut tokio::io::sink())).await;
        Ok(())
    }
}

/// Passes on the client's messages, and returns why they ended.
async fn receive(
    messages: &mut SplitStream<Socket>,
    documents: mpsc::Sender<Bytes>,
    on_message: impl Fn(),
) -> CloseCode {
    while let Some(message) = messages.next().await {
        on_message();
        match message {
            Ok(message) if message.is_text() || message.is_binary() => {
                // A call that takes no more requests may still respond.
                let _ = documents.send(message.into_data()).await;
            }
            // The library answers control frames.
            Ok(_) => {}
            Err(Error::Capacity(_)) => return CloseCode::Size,
            Err(_) => return CloseCode::Protocol,
        }
    }
    CloseCode::Normal
}

/// Serves `request`, and sends each line of its response as a message. A long line is sent in fragments.
async fn respond(
    sink: &mut SplitSink<Socket, Message>,
    session: Session,
    request: Request<Body>,
    send: impl FnOnce(Served) -> Body,
) -> Result<(), BoxError> {
    let mut body = send(super::serve(session, request).await);
    let mut kind = Data::Text;
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        let Ok(mut part) = frame?.into_data() else { continue };
        // The gateway never ends a line in the middle of a frame.
        let ends_line = part.ends_with(b"\n");
        if ends_line {
            part.truncate(part.len() - 1);
        }
        let is_final = ends_line || body.is_end_stream();
        sink.send(Message::Frame(Frame::message(part, OpCode::Data(kind), is_final))).await?;
        kind = if is_final { Data::Text } else { Data::Continue };
    }
    if kind == Data::Continue {
        sink.send(Message::Frame(Frame::message(Bytes::new(), OpCode::Data(kind), true))).await?;
    }
    Ok(())
}

async fn close(socket: &mut Socket, code: CloseCode) -> std::io::Result<()> {
    // This fails if the client has closed first.
    let _ = socket.send(Message::Close(Some(CloseFrame { code, reason: "".into() }))).await;
    socket.get_mut().shutdown().await
}
