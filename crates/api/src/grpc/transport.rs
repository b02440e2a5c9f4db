//! Runs the handler of a method through tonic, after admission.
//!
//! tonic allocates as much memory as a message's length prefix declares. So if a method takes a single request message,
//! that message is passed to tonic only after it has fully arrived and its memory is reserved. For methods that take a
//! stream of messages, a small size limit per message bounds the allocation instead.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::task::Poll;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Request, Response};
use bytes::{Buf, Bytes};
use futures_util::future::Map;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use http_body::Frame;
use http_body_util::StreamBody;
use lograft_actor::tasks::spawn;
use lograft_actor::tenants::PoolPermit;
use lograft_node::limits::KIB;
use lograft_service::{Error, Reason};
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::task::coop::consume_budget;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::codec::{BufferSettings, CompressionEncoding, DecodeBuf, EncodeBuf};
use tonic::codegen::Service;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::server::Grpc;
use tonic::{Code, Status, Streaming};

use super::{Kind, Method, SizeLimit, deadline, error_response, pipeline};
use crate::call::{Admit, Call};
use crate::decode_guard::Nesting;
use crate::error::{from_status, status, unreadable};
use crate::session::{Served, Session};

/// The size of the gRPC message prefix: a compression flag and a big-endian length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// tonic's buffers start at this size. Its default of 8 KiB is far more than most messages need.
const BUFFER_BYTES: usize = 512;

/// The threshold at which tonic's codecs yield, as in its default.
const BATCH_BYTES: usize = 32 * KIB;

/// The memory overhead of a queued client stream frame, in addition to its payload.
const FRAME_OVERHEAD_BYTES: usize = 128;

/// The memory reserved for a gRPC reflection stream. It covers the few protobuf descriptors that stay buffered if the
/// client stops reading.
const REFLECTION_BYTES: usize = 200 * KIB;

/// How long a reflection stream may last. Tools keep one open while they work.
const REFLECTION_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) type Messages<T> = BoxStream<'static, Result<T, Error>>;

/// An incoming gRPC request, with the description of the method that it calls.
pub(super) struct Incoming {
    pub(super) session: Session,
    pub(super) method: &'static Method,
    pub(super) request: Request<Body>,
}

impl Incoming {
    pub(super) fn unary<Req, Resp, F>(
        self,
        handler: impl Fn(Call, Req) -> F + Send,
    ) -> impl Future<Output = Served> + Send
    where
        Req: Message + Default + 'static,
        Resp: Message + 'static,
        F: Future<Output = Result<Resp, Error>> + Send,
    {
        let method = self.method;
        self.exchange(0, move |mut call, parts, body| async move {
            let (request, max_bytes) = read_message(&mut call, method.limit, parts, body).await?;
            let handler = Handler { call: Some(call), handler };
            let grpc = Grpc::new(Codec::new(method)).accept_compressed(CompressionEncoding::Gzip);
            with_reason(grpc.max_decoding_message_size(max_bytes).unary(handler, request).await)
        })
    }

    pub(super) fn server_stream<Req, Resp, F>(
        self,
        handler: fn(Call, Req) -> F,
    ) -> impl Future<Output = Served> + Send
    where
        Req: Message + Default + 'static,
        Resp: Message + 'static,
        F: Future<Output = Result<Messages<Resp>, Error>> + Send,
    {
        let method = self.method;
        self.exchange(0, move |mut call, parts, body| async move {
            let (request, max_bytes) = read_message(&mut call, method.limit, parts, body).await?;
            let request = decode(method, split_messages(request, max_bytes)?).try_next().await?;
            Ok(stream_response(
                handler(call, request.expect("the body should have exactly one message")).await?,
            ))
        })
    }

    pub(super) fn bidirectional<Req, Resp, F>(
        self,
        handler: fn(Call, Messages<Req>) -> F,
    ) -> impl Future<Output = Served> + Send
    where
        Req: Message + Default + 'static,
        Resp: Message + 'static,
        F: Future<Output = Result<Messages<Resp>, Error>> + Send,
    {
        let method = self.method;
        self.exchange(0, move |call, parts, body| async move {
            let requests = decode(method, read_messages(&call, method.limit, parts, body)?);
            Ok(stream_response(handler(call, requests).await?))
        })
    }

    /// Serves `Kv.Pipeline`. The method's decode guard applies to each operation, not to the whole message.
    pub(super) fn pipeline(self) -> impl Future<Output = Served> + Send {
        let method = self.method;
        self.exchange(0, move |call, parts, body| async move {
            let (for_frames, for_pauses) =
                (call.context.reservation().clone(), call.context.reservation().clone());
            let body = read_ahead_with(
                &call,
                body,
                move |bytes| for_frames.reserve_for_pipeline(bytes),
                move || for_pauses.cover_unread_input(),
            );
            let limit = method.limit.bytes(call.limits());
            let messages = Streaming::new_request(RawDecoder, body, encoding(&parts.headers)?, Some(limit));
            let requests = messages.map_err(move |status| pipeline_read_error(&status, limit)).boxed();
            Ok(framed_response(pipeline::open(call, requests, method.nesting).await?))
        })
    }

    /// Reads the request's only message and passes it to the standard gRPC health service.
    pub(super) fn standard(self) -> impl Future<Output = Served> + Send {
        let method = self.method;
        self.exchange(0, move |mut call, parts, body| async move {
            let (request, _) = read_message(&mut call, method.limit, parts, body).await?;
            Ok(call_standard_service(&call, request).await)
        })
    }

    pub(super) fn reflection(self) -> impl Future<Output = Served> + Send {
        let method = self.method;
        self.exchange(REFLECTION_BYTES, move |call, parts, body| async move {
            let messages = read_messages(&call, method.limit, parts.clone(), body)?
                .take_until(tokio::time::sleep(REFLECTION_TIMEOUT))
                .map_ok(|message| Bytes::from([&prefix(length(message.len())), &message[..]].concat()));
            let body = Body::from_stream(messages.map_err(|error| status(&error)));
            Ok(call_standard_service(&call, Request::from_parts(parts, body)).await)
        })
    }

    fn exchange<F: Future<Output = Result<Response<Body>, Error>>>(
        self,
        extra_bytes: usize,
        handler: impl FnOnce(Call, Parts, Body) -> F,
    ) -> impl Future<Output = Served> {
        let Self { session, method, request } = self;
        let (label, audience, is_stream) = (method.label, method.audience, method.kind != Kind::Unary);
        let timeout = deadline::timeout(request.headers());
        session.exchange(
            Admit { label, audience, is_stream, extra_bytes },
            timeout,
            request,
            error_response,
            handler,
        )
    }
}

async fn call_standard_service(call: &Call, request: Request<Body>) -> Response<Body> {
    let response: Result<_, Infallible> = call.front_end.standard_services.clone().call(request).await;
    let Ok(response) = response;
    response.map(Body::new)
}

/// Converts an error response that tonic itself produced, such as for a failed decompression, into a Lograft error with
/// a reason code and a write outcome. Other responses are returned unchanged.
fn with_reason(response: Response<tonic::body::Body>) -> Result<Response<Body>, Error> {
    match Status::from_header_map(response.headers()) {
        Some(status) if status.details().is_empty() => Err(from_status(&status)),
        Some(_) | None => Ok(response.map(Body::new)),
    }
}

/// Parses the request's `grpc-encoding` header.
fn encoding(headers: &HeaderMap) -> Result<Option<CompressionEncoding>, Error> {
    match headers.get("grpc-encoding").map(HeaderValue::as_bytes) {
        None | Some(b"identity") => Ok(None),
        Some(b"gzip") => Ok(Some(CompressionEncoding::Gzip)),
        Some(_) => Err(unsupported_encoding()),
    }
}

pub(super) fn unsupported_encoding() -> Error {
    Error::rejected(Reason::UnsupportedEncoding, "unsupported grpc-encoding: use gzip or identity")
}

fn decode<Req: Message + Default + 'static>(method: &Method, messages: Messages<Bytes>) -> Messages<Req> {
    let nesting = method.nesting;
    messages.map(move |message| pipeline::decode_guarded(&message?, nesting)).boxed()
}

/// Returns the messages of a client stream, decompressed and still encoded.
pub(crate) fn read_messages(
    call: &Call,
    limit: SizeLimit,
    parts: Parts,
    body: Body,
) -> Result<Messages<Bytes>, Error> {
    let request = Request::from_parts(parts, read_ahead(call, body));
    Ok(call.metered(split_messages(request, limit.bytes(call.limits()))?))
}

/// Returns gRPC's prefix for an uncompressed message.
pub(crate) const fn prefix(length: u32) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = length.to_be_bytes();
    [0, a, b, c, d]
}

fn length(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("a message in memory should be below 4 GiB")
}

/// Splits a request body into its messages and decompresses them, without decoding them.
pub(crate) fn split_messages(request: Request<Body>, max_bytes: usize) -> Result<Messages<Bytes>, Error> {
    let encoding = encoding(request.headers())?;
    let messages = Streaming::new_request(RawDecoder, request.into_body(), encoding, Some(max_bytes));
    Ok(messages.map_err(|status| from_status(&status)).boxed())
}

/// Converts tonic's error for an unreadable message of a pipeline.
fn pipeline_read_error(status: &Status, limit: usize) -> Error {
    if status.code() != Code::OutOfRange {
        return from_status(status);
    }
    let message = format!("a pipeline message exceeds {limit} bytes: send large requests as unary calls");
    Error::rejected(Reason::RequestTooLarge, message)
}

struct RawDecoder;

impl tonic::codec::Decoder for RawDecoder {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
    }
}

/// Frames the messages of a response stream. tonic's encoder would keep its largest buffer until the stream ends, so
/// every idle watch would hold memory that no reservation covers.
///
/// Messages are not batched: the stream must be polled only when the client can receive. Otherwise it could be left in
/// the middle of an operation, with whatever that holds.
fn stream_response<Resp: Message + 'static>(messages: Messages<Resp>) -> Response<Body> {
    framed_response(messages.map_ok(|message| frame(&message)).boxed())
}

/// Encodes a message with its prefix.
pub(crate) fn frame(message: &impl Message) -> Bytes {
    let bytes = message.encoded_len();
    let mut framed = Vec::with_capacity(PREFIX_BYTES + bytes);
    framed.extend(prefix(length(bytes)));
    message.encode_raw(&mut framed);
    framed.into()
}

/// Sends messages that already have their prefixes, and then the status.
fn framed_response(messages: Messages<Bytes>) -> Response<Body> {
    let frames = stream::unfold(Some(messages), |messages| async move {
        let mut messages = messages?;
        let end = match messages.next().await {
            Some(Ok(message)) => return Some((Ok(Frame::data(message)), Some(messages))),
            Some(Err(error)) => status(&error),
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        Some((end.add_header(&mut trailers).map(|()| Frame::trailers(trailers)), None))
    });
    grpc_response(Body::new(StreamBody::new(frames.fuse())))
}

fn grpc_response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// Reads the only message of a request. Also returns its size after decompression.
pub(crate) async fn read_message(
    call: &mut Call,
    size_limit: SizeLimit,
    parts: Parts,
    body: Body,
) -> Result<(Request<Body>, usize), Error> {
    let limit = size_limit.bytes(call.limits());
    let check_size = |bytes| size_limit.check(bytes, limit);
    let check = |received: &[u8]| match split_prefix(received) {
        Some((_, length, rest)) if rest.len() > length => {
            Err(Error::invalid("the request has more than one message: send one in each call"))
        }
        Some((_, length, _)) => check_size(length),
        None => Ok(()),
    };
    let is_gzip = encoding(&parts.headers)?.is_some();
    let received = call.read_body(&mut body.into_data_stream(), check).await?;
    let Some((is_compressed, _, message)) =
        split_prefix(&received).filter(|(_, length, rest)| rest.len() == *length)
    else {
        return Err(Error::invalid("the request cannot be read: its message is missing or incomplete"));
    };
    let mut max_bytes = message.len();
    // The last four bytes of gzip data declare its uncompressed size. Reserve memory for that size, and use it as
    // tonic's decompression limit, so that a false declaration cannot exceed the reservation.
    if let Some(size) = message.last_chunk().filter(|_| is_compressed && is_gzip) {
        let size = u32::from_le_bytes(*size) as usize;
        check_size(size)?;
        max_bytes = max_bytes.max(size);
        call.service().receive(&call.context, max_bytes)?;
    }
    Ok((Request::from_parts(parts, Body::from(received)), max_bytes))
}

/// Splits off the gRPC message prefix. Returns the compression flag, the declared length and the remaining bytes.
fn split_prefix(bytes: &[u8]) -> Option<(bool, usize, &[u8])> {
    let (&[flag, length @ ..], rest) = bytes.split_first_chunk::<PREFIX_BYTES>()?;
    Some((flag == 1, u32::from_be_bytes(length) as usize, rest))
}

/// Reads the body of a client stream as it arrives.
///
/// If the client stops reading responses, the handler stops reading requests. Those requests would then queue up in the
/// HTTP library, outside any memory limit. So this function moves them to its own queue, and reserves memory for every
/// queued frame except the first. It fails the stream if no memory is available, or an unauthenticated client exceeds
/// its allowance.
pub(crate) fn read_ahead(call: &Call, body: Body) -> Body {
    let reservation = call.context.reservation().clone();
    read_ahead_with(call, body, move |bytes| reservation.reserve_queued(bytes), || std::future::ready(()))
}

/// Like [`read_ahead`], with the memory that `reserve` grants.
///
/// Whenever the HTTP library has no more frames, reading stops until the queue is empty or `pause` completes. Flow
/// control holds the client back meanwhile.
fn read_ahead_with<P: Future<Output = ()> + Send>(
    call: &Call,
    body: Body,
    reserve: impl Fn(usize) -> Result<PoolPermit, Error> + Send + 'static,
    pause: impl Fn() -> P + Send + 'static,
) -> Body {
    let (queue, frames) = mpsc::unbounded_channel();
    let (call, mut total_bytes) = (call.clone(), 0_usize);
    spawn(async move {
        // Each queued frame holds a receiver of `backlog`, which is therefore closed while the queue is empty.
        let (mut body, backlog) = (body.into_data_stream(), watch::Sender::new(()));
        loop {
            consume_budget().await;
            let frame = match body.next().now_or_never() {
                Some(frame) => frame,
                None => {
                    tokio::select! {
                        biased;
                        () = pause() => {}
                        () = backlog.closed() => {}
                        () = queue.closed() => return,
                    }
                    tokio::select! {
                        frame = body.next() => frame,
                        () = queue.closed() => None,
                    }
                }
            };
            let Some(frame) = frame else { return };
            let frame = frame.map_err(axum::Error::into_inner).and_then(|bytes| {
                total_bytes = total_bytes.saturating_add(bytes.len());
                call.service().check_allowance(&call.context, total_bytes).map_err(|error| status(&error))?;
                let reserve = || reserve(FRAME_OVERHEAD_BYTES + bytes.len());
                let memory = (!backlog.is_closed()).then(reserve).transpose();
                // Copy the frame: a slice would keep the HTTP library's whole buffer alive.
                Ok((
                    Bytes::copy_from_slice(&bytes),
                    memory.map_err(|error| status(&error))?,
                    backlog.subscribe(),
                ))
            });
            let has_failed = frame.is_err();
            if queue.send(frame).is_err() || has_failed {
                return;
            }
        }
    });
    Body::from_stream(UnboundedReceiverStream::new(frames).map_ok(|(bytes, ..)| bytes))
}

/// Adapts a handler to a service that tonic calls exactly once.
struct Handler<H> {
    call: Option<Call>,
    handler: H,
}

impl<Req, Resp, F, H> Service<tonic::Request<Req>> for Handler<H>
where
    H: Fn(Call, Req) -> F,
    F: Future<Output = Result<Resp, Error>>,
{
    type Response = tonic::Response<Resp>;
    type Error = Status;
    type Future = Map<F, fn(Result<Resp, Error>) -> Result<tonic::Response<Resp>, Status>>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: tonic::Request<Req>) -> Self::Future {
        let call = self.call.take().expect("tonic should call the service only once");
        (self.handler)(call, request.into_inner())
            .map(|result| result.map(tonic::Response::new).map_err(|error| status(&error)))
    }
}

/// A protobuf codec that limits a request's field count before decoding it, and returns errors with a Lograft reason.
struct Codec<Req, Resp> {
    nesting: Option<&'static Nesting>,
    types: PhantomData<fn() -> (Req, Resp)>,
}

impl<Req, Resp> Codec<Req, Resp> {
    const fn new(method: &Method) -> Self {
        Self { nesting: method.nesting, types: PhantomData }
    }
}

impl<Req: Message + Default + 'static, Resp: Message + 'static> tonic::codec::Codec for Codec<Req, Resp> {
    type Encode = Resp;
    type Decode = Req;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self { ..*self }
    }

    fn decoder(&mut self) -> Self {
        Self { ..*self }
    }
}

impl<Req, Resp: Message> tonic::codec::Encoder for Codec<Req, Resp> {
    type Item = Resp;
    type Error = Status;

    fn encode(&mut self, message: Resp, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        // Reserve the exact size: a buffer that grows by doubling could take twice the memory reserved for the
        // response.
        buffer.reserve(message.encoded_len());
        message.encode_raw(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
    }
}

impl<Req: Message + Default, Resp> tonic::codec::Decoder for Codec<Req, Resp> {
    type Item = Req;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Req>, Status> {
        if let Some(nesting) = self.nesting {
            nesting.check(buffer.chunk()).map_err(|error| status(&error))?;
        }
        Req::decode(buffer).map(Some).map_err(|error| status(&unreadable(&error)))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
    }
}
