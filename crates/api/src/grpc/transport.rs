//! gRPC's framing, on encoded messages. Nothing here depends on a method's types, so it is compiled once.
//!
//! tonic splits streams and decompresses messages. It allocates as much memory as a length prefix declares, so a
//! request with a single message is read here instead, and its reservation grows with the bytes that arrive. For a
//! stream, a small size limit per message bounds the allocation.

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue, Response};
use bytes::{Buf, Bytes};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use http_body::Frame;
use http_body_util::StreamBody;
use lograft_admission::tenants::PoolPermit;
use lograft_node::RequestError;
use lograft_node::config::limits::{KIB, Limits};
use lograft_runtime::tasks::spawn;
use lograft_service::{Error, Reason};
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::task::coop::consume_budget;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::codec::{BufferSettings, CompressionEncoding, DecodeBuf};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status, Streaming};

use crate::call::{Call, Messages};
use crate::error::{from_status, status};

/// The size of the gRPC message prefix: a compression flag and a big-endian length.
pub const PREFIX_BYTES: usize = 5;

/// tonic's buffers start at this size. Its default of 8 KiB is far more than most messages need.
const BUFFER_BYTES: usize = 512;

/// The threshold at which tonic's codecs yield, as in its default.
const BATCH_BYTES: usize = 32 * KIB;

/// The memory overhead of a queued client stream frame, in addition to its payload.
const FRAME_OVERHEAD_BYTES: usize = 128;

/// The fixed overhead of a request covers this many queued frames of up to [`SMALL_FRAME_BYTES`]. So a stream whose
/// client waits for its responses survives while no memory is available.
const FREE_FRAMES: usize = 8;
const SMALL_FRAME_BYTES: usize = 384;

/// The size limit for health and reflection requests, which contain only a name or two.
pub(super) const MAX_NAME_REQUEST_BYTES: usize = 16 * KIB;

/// The size limit of a method's request message.
#[derive(Clone, Copy, Debug)]
pub enum SizeLimit {
    /// The limit is `--max-request-bytes`.
    Request,
    /// The limit fits a request that contains only a key, a name and a few numbers.
    Key,
    /// The limit fits a request that contains only the two bounds of a range and a few numbers.
    Range,
    /// The limit is [`MAX_NAME_REQUEST_BYTES`], for requests that contain only a name or two.
    Name,
    /// The limit fits a batch of small requests.
    Pipeline,
}

impl SizeLimit {
    /// The limit in bytes.
    pub const fn bytes(self, limits: &Limits) -> usize {
        match self {
            Self::Request => limits.max_request_bytes,
            Self::Key => limits.max_key_bytes + KIB,
            Self::Range => 2 * limits.max_key_bytes + KIB,
            Self::Name => MAX_NAME_REQUEST_BYTES,
            Self::Pipeline => lograft_proto::pipeline::MAX_REQUEST_BYTES,
        }
    }

    /// Rejects a request of `bytes` if it exceeds `limit`, which is [`Self::bytes`].
    pub(super) fn check(self, bytes: usize, limit: usize) -> Result<(), Error> {
        if bytes <= limit {
            return Ok(());
        }
        let flag = if matches!(self, Self::Request) { " (--max-request-bytes)" } else { "" };
        let message = format!("request is {bytes} bytes, the limit is {limit}{flag}");
        Err(Error::rejected(Reason::RequestTooLarge, message))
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

/// Returns the messages of a client stream, decompressed and still encoded.
pub(super) fn read_messages(
    call: &Call,
    limit: SizeLimit,
    headers: &HeaderMap,
    body: Body,
) -> Result<Messages<Bytes>, Error> {
    let messages = split(headers, read_ahead(call, body), limit.bytes(call.limits()))?;
    Ok(call.metered(messages.map_err(|status| from_status(&status)).boxed()))
}

/// Like [`read_messages`], for `Kv.Pipeline`, which has its own memory limits and flow control.
pub(super) fn read_pipeline(
    call: &Call,
    limit: SizeLimit,
    headers: &HeaderMap,
    body: Body,
) -> Result<Messages<Bytes>, Error> {
    let for_frames = call.context.reservation().clone();
    let for_pauses = call.context.reservation().clone();
    let body = read_ahead_with(
        call,
        body,
        move |bytes| for_frames.reserve_for_pipeline(bytes),
        move || for_pauses.cover_unread_input(),
    );
    let limit = limit.bytes(call.limits());
    Ok(split(headers, body, limit)?.map_err(move |status| pipeline_read_error(&status, limit)).boxed())
}

/// Returns gRPC's prefix for an uncompressed message.
pub const fn prefix(length: u32) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = length.to_be_bytes();
    [0, a, b, c, d]
}

/// Returns a buffer with the prefix of a message of `bytes`, and with exactly the capacity for that message. A buffer
/// that grows by doubling could take twice the memory reserved for a response.
pub(super) fn start_frame(bytes: usize) -> Vec<u8> {
    let mut framed = Vec::with_capacity(PREFIX_BYTES + bytes);
    framed.extend(prefix(u32::try_from(bytes).expect("a message in memory should be below 4 GiB")));
    framed
}

/// Encodes a message with its prefix.
pub fn frame(message: &impl Message) -> Bytes {
    let mut framed = start_frame(message.encoded_len());
    message.encode_raw(&mut framed);
    framed.into()
}

/// Splits a request body into its messages and decompresses them, without decoding them.
fn split(headers: &HeaderMap, body: Body, max_bytes: usize) -> Result<Streaming<Bytes>, Error> {
    Ok(Streaming::new_request(RawDecoder, body, encoding(headers)?, Some(max_bytes)))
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

/// Returns a response that sends `data`, which includes the prefixes, and then the first error or OK as its status.
///
/// tonic's encoder would keep its largest buffer until the stream ends, so every idle watch would hold memory that no
/// reservation covers. It also batches messages, but `data` must be polled only when the client can receive. Otherwise
/// it could be left in the middle of an operation, with whatever that holds.
pub(super) fn response(data: BoxStream<'static, Result<Bytes, Status>>) -> Response<Body> {
    let frames = stream::unfold(Some(data), |data| async move {
        let mut data = data?;
        let end = match data.next().await {
            Some(Ok(bytes)) => return Some((Ok(Frame::data(bytes)), Some(data))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        Some((end.add_header(&mut trailers).map(|()| Frame::trailers(trailers)), None))
    });
    let mut response = Response::new(Body::new(StreamBody::new(frames.fuse())));
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// Returns the only message of a request, decompressed and still encoded. It may share a larger buffer, so the caller
/// must not keep it.
pub(super) async fn read_message(
    call: &mut Call,
    size_limit: SizeLimit,
    headers: &HeaderMap,
    body: Body,
) -> Result<Bytes, Error> {
    let limit = size_limit.bytes(call.limits());
    let check_size = |bytes| size_limit.check(bytes, limit);
    let check = |received: &[u8]| match split_prefix(received) {
        Some((_, length, rest)) if rest.len() > length => {
            Err(Error::invalid("the request has more than one message: send one in each call"))
        }
        Some((_, length, _)) => check_size(length),
        None => Ok(()),
    };
    let is_gzip = encoding(headers)?.is_some();
    let declared_bytes = |received: &[u8]| split_prefix(received).map(|(_, length, _)| length);
    let received = call.read_body(&mut body.into_data_stream(), declared_bytes, check).await?;
    let incomplete = || Error::invalid("the request cannot be read: its message is missing or incomplete");
    let (flag, _, message) =
        split_prefix(&received).filter(|(_, length, rest)| rest.len() == *length).ok_or_else(incomplete)?;
    if flag == 0 {
        return Ok(received.slice(PREFIX_BYTES..));
    }
    let mut max_bytes = message.len();
    // The last four bytes of gzip data declare its uncompressed size. Reserve memory for that size, and use it as
    // tonic's decompression limit, so that a false declaration cannot exceed the reservation.
    if let Some(size) = message.last_chunk().filter(|_| flag == 1 && is_gzip) {
        let size = u32::from_le_bytes(*size) as usize;
        check_size(size)?;
        max_bytes = max_bytes.max(size);
        call.service().receive(&call.context, max_bytes)?;
    }
    // Boxed, so that the decoder does not enlarge the future of every request.
    let message = Box::new(split(headers, received.into(), max_bytes)?).try_next().await;
    message.map_err(|status| from_status(&status))?.ok_or_else(incomplete)
}

/// Splits off the gRPC message prefix. Returns the compression flag, the declared length and the remaining bytes.
pub fn split_prefix(bytes: &[u8]) -> Option<(u8, usize, &[u8])> {
    let (&[flag, length @ ..], rest) = bytes.split_first_chunk::<PREFIX_BYTES>()?;
    Some((flag, u32::from_be_bytes(length) as usize, rest))
}

/// Reads the body of a client stream as it arrives.
///
/// If the client stops reading responses, the handler stops reading requests. Those requests would then queue up in the
/// HTTP library, outside any memory limit. So this function moves them to its own queue, and reserves memory for every
/// queued frame except the first, or the first few small ones. It fails the stream if no memory is available, or an
/// unauthenticated client exceeds its allowance.
pub fn read_ahead(call: &Call, body: Body) -> Body {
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
    reserve: impl Fn(usize) -> Result<PoolPermit, RequestError> + Send + 'static,
    pause: impl Fn() -> P + Send + 'static,
) -> Body {
    let (queue, frames) = mpsc::unbounded_channel();
    let call = call.clone();
    let mut total_bytes = 0_usize;
    spawn(async move {
        // Each queued frame holds a receiver of `backlog`, which is therefore closed while the queue is empty.
        let mut body = body.into_data_stream();
        let backlog = watch::Sender::new(());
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
                let free_frames = if bytes.len() <= SMALL_FRAME_BYTES { FREE_FRAMES } else { 1 };
                let memory = (backlog.receiver_count() >= free_frames).then(reserve).transpose();
                // Copy the frame: a slice would keep the HTTP library's whole buffer alive.
                Ok((
                    Bytes::copy_from_slice(&bytes),
                    memory.map_err(|error| status(&error.into()))?,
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
