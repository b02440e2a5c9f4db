//! gRPC calls on pre-encoded messages, so that the call machinery is compiled once rather than per message type.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes};
use futures_util::future::BoxFuture;
use futures_util::future::Map;
use futures_util::{FutureExt, Stream, stream};
use lograft_proto::pipeline::Payload;
use prost::Message;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body as _, Service, StdError, http};
use tonic::transport::{self, Channel, channel};
use tonic::{Request, Status, Streaming};

use super::{Error, pipeline, v1};

/// The largest response. A server may let a transaction return 128 MiB, far above the default limit of gRPC clients.
const MAX_ANSWER_BYTES: usize = 129 << 20;

/// The initial size of a call's encode and decode buffers, which grow as needed. tonic's default is 8 KiB.
const BUFFER_BYTES: usize = 512;

type ResponseFuture<A> = BoxFuture<'static, Result<A, Status>>;

/// An RPC method and the function that invokes it. `A` is the response: one encoded message or a stream of them.
pub(super) struct Call<A> {
    method: &'static str,
    send: fn(Grpc<Checked>, PathAndQuery, Request<Bytes>) -> ResponseFuture<A>,
    /// Set if the call can also be an operation of a pipeline.
    pub(super) pipelined: Option<Pipelined<A>>,
}

/// How a call's request becomes an operation of a pipeline, and how the operation's result becomes its response.
type Pipelined<A> = (fn(Bytes) -> Payload, fn(Bytes) -> A);

impl<A> Clone for Call<A> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<A> Copy for Call<A> {}

impl Call<Bytes> {
    /// A unary call.
    pub(super) fn unary(method: &'static str) -> Self {
        let send = |mut grpc: Grpc<Checked>, path, request| -> ResponseFuture<_> {
            Box::pin(async move {
                ready(&mut grpc).await?;
                Ok(grpc.unary(request, path, RawCodec).await?.into_inner())
            })
        };
        let unchanged: fn(Bytes) -> Bytes = std::convert::identity;
        Self { method, send, pipelined: pipeline::payload_for(method).map(|payload| (payload, unchanged)) }
    }

    /// A call to a bidirectional streaming method that sends one request and returns the first response.
    pub(super) fn first_of_stream(method: &'static str) -> Self {
        let send = |mut grpc: Grpc<Checked>, path, request: Request<Bytes>| -> ResponseFuture<_> {
            Box::pin(async move {
                ready(&mut grpc).await?;
                let request = request.map(|message| stream::iter([message]));
                let mut answers = grpc.streaming(request, path, RawCodec).await?.into_inner();
                answers.message().await?.ok_or_else(|| Status::unavailable("the node is shutting down"))
            })
        };
        Self { method, send, pipelined: None }
    }
}

impl Call<Responses> {
    /// A server-streaming call.
    pub(super) fn streaming(method: &'static str) -> Self {
        let send = |mut grpc: Grpc<Checked>, path, request| -> ResponseFuture<_> {
            Box::pin(async move {
                ready(&mut grpc).await?;
                let stream = grpc.server_streaming(request, path, RawCodec).await?.into_inner();
                Ok(Responses { stream, _channel: grpc })
            })
        };
        Self { method, send, pipelined: None }
    }
}

impl<A> Call<A> {
    /// Sends the request on `channel`.
    pub(super) fn send(self, channel: Channel, request: Request<Bytes>) -> ResponseFuture<A> {
        (self.send)(grpc(channel), PathAndQuery::from_static(self.method), request)
    }
}

/// Opens a bidirectional stream, and returns its responses.
pub(super) async fn bidirectional(
    channel: Channel,
    method: &'static str,
    request: Request<impl Stream<Item = Bytes> + Send + 'static>,
) -> Result<Streaming<Bytes>, Status> {
    let mut grpc = grpc(channel);
    ready(&mut grpc).await?;
    Ok(grpc.streaming(request, PathAndQuery::from_static(method), RawCodec).await?.into_inner())
}

/// Sends a plain `GET` of `path`. Returns the response's head, and the beginning of its body.
pub(super) async fn http_get(
    mut channel: Channel,
    path: &'static str,
) -> Result<http::Response<Bytes>, StdError> {
    poll_fn(|context| channel.poll_ready(context)).await?;
    let (head, mut body) = channel.call(http::Request::get(path).body(Body::empty())?).await?.into_parts();
    let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await.transpose()?;
    let text = frame.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
    Ok(http::Response::from_parts(head, text))
}

fn grpc(channel: Channel) -> Grpc<Checked> {
    Grpc::new(Checked(channel)).max_decoding_message_size(MAX_ANSWER_BYTES)
}

/// A channel that fails a call whose response is not gRPC, before tonic tries to decode a proxy's error page.
#[derive(Debug)]
struct Checked(Channel);

type HttpResult<E> = Result<http::Response<Body>, E>;

impl Service<http::Request<Body>> for Checked {
    type Response = http::Response<Body>;
    type Error = StdError;
    type Future = Map<channel::ResponseFuture, fn(HttpResult<transport::Error>) -> HttpResult<StdError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.0.poll_ready(context).map_err(StdError::from)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.call(request).map(|response| {
            let response = response?;
            let content_type = response.headers().get(http::header::CONTENT_TYPE);
            let is_grpc = content_type.is_some_and(|name| name.as_bytes().starts_with(b"application/grpc"));
            if is_grpc || response.headers().contains_key(Status::GRPC_STATUS) {
                return Ok(response);
            }
            Err(format!("a proxy or web server responded with HTTP {} instead of gRPC", response.status())
                .into())
        })
    }
}

async fn ready(grpc: &mut Grpc<Checked>) -> Result<(), Status> {
    grpc.ready().await.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))
}

/// The responses of a server-streaming call.
#[derive(Debug)]
pub(super) struct Responses {
    stream: Streaming<Bytes>,
    /// hyper stops pinging a connection that has one stream left, and no channel.
    _channel: Grpc<Checked>,
}

impl Responses {
    /// The next message; `None` at the end of the stream.
    pub(super) async fn next<A: Message + Default>(&mut self) -> Result<Option<A>, Status> {
        let message = self.stream.message().await?.map(A::decode).transpose();
        message.map_err(|error| Status::internal(unreadable(&error)))
    }
}

/// Decodes a response.
///
/// # Errors
/// Returns [`Error::Failed`] if decoding fails, which suggests a protocol version mismatch.
pub(super) fn decode<A: Message + Default>(answer: Bytes) -> Result<A, Error> {
    A::decode(answer).map_err(|error| Error::Failed(unreadable(&error).into()))
}

/// The header of an encoded response. It is the first field of every response.
pub(super) fn header_of(answer: &[u8]) -> Option<v1::Header> {
    const HEADER: u8 = 1 << 3 | 2;
    v1::Header::decode_length_delimited(answer.strip_prefix(&[HEADER])?).ok()
}

/// The cluster id in the header of an encoded response, if set.
pub(super) fn cluster_of(answer: &[u8]) -> Option<u64> {
    Some(header_of(answer)?.cluster_id).filter(|cluster| *cluster != 0)
}

fn unreadable(error: &prost::DecodeError) -> String {
    format!("the response cannot be read: {error}")
}

/// A codec that passes already encoded messages through unchanged.
#[derive(Clone, Copy, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BUFFER_BYTES)
    }

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BUFFER_BYTES)
    }

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
