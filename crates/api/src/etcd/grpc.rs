//! etcd's API over gRPC.
//!
//! tonic reads the requests. Responses are framed here, because one message may be far larger than the memory that a
//! request may use: its length is computed first, and its bytes are produced as the client reads them.

use std::future::ready;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, Request, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, Stream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use http_body::Frame;
use http_body_util::StreamBody;
use lograft_proto::etcd::etcdserverpb::{self as pb, response_op};
use lograft_service::{Error, Reason, Scan, quote};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};

use super::error::{Failure, status};
use super::output::{Encoded, Output, Piece, Skeleton, chunk};
use super::{Kind, METHODS};
use crate::call::{Admit, Audience, Call};
use crate::grpc::transport::{prefix, read_message, read_messages, split_messages};
use crate::session::{Served, Session};

/// The field numbers of `TxnResponse.responses`, `ResponseOp.response_range` and `ResponseOp.response_txn`.
const RESPONSES: u32 = 3;
const RESPONSE_RANGE: u32 = 1;
const RESPONSE_TXN: u32 = 4;

pub(super) fn serve(session: Session, request: Request<Body>) -> BoxFuture<'static, Served> {
    let path = request.uri().path();
    let Some(method) = METHODS.iter().find(|method| method.path == path) else {
        let error = not_offered(path);
        let admit = Admit { label: "other", audience: Audience::Public, is_stream: false, extra_bytes: 0 };
        return session.exchange(admit, None, request, error_response, |_, _, _| ready(Err(error))).boxed();
    };
    let timeout = method.timeout(request.headers());
    let handler = move |mut call: Call, parts, body| async move {
        let messages = if method.kind == Kind::Bidirectional {
            read_messages(&call, method.limit, parts, body)?
        } else {
            let (request, max_bytes) = read_message(&mut call, method.limit, parts, body).await?;
            split_messages(request, max_bytes)?
        };
        let output = method.call(call, messages).await;
        Ok(output.and_then(respond).unwrap_or_else(|failure| failure.status().into_http()))
    };
    let render = if method.kind == Kind::Bidirectional { stream_error_response } else { error_response };
    session.exchange(method.admit(), timeout, request, render, handler).boxed()
}

pub(super) fn error_response(error: &Error) -> Response<Body> {
    status(error).into_http()
}

fn stream_error_response(error: &Error) -> Response<Body> {
    Failure::for_stream(error.clone()).status().into_http()
}

/// Returns the response to a request that the port rejects before routing it, in a form that its client will retry.
pub(super) fn rejection(path: &str, error: &Error) -> Response<Body> {
    const WRITES: [&str; 5] = ["/Put", "/DeleteRange", "/Txn", "/LeaseGrant", "/LeaseRevoke"];
    if METHODS.iter().any(|method| method.path == path && method.kind == Kind::Bidirectional) {
        stream_error_response(error)
    } else if WRITES.iter().any(|method| path.ends_with(method)) {
        Failure::for_write(error.clone()).status().into_http()
    } else {
        error_response(error)
    }
}

/// Returns the error for a method that is not served. It names the command that has the same purpose.
pub(super) fn not_offered(path: &str) -> Error {
    let method = path.rsplit('/').next().unwrap_or_default();
    let commands = [
        ("Member", "`lograft member`"),
        ("User", "`lograft user` and `lograft token`"),
        ("Role", "`lograft role`"),
        ("Auth", "`lograft auth`"),
        ("Snapshot", "`lograft backup`"),
    ];
    let advice = commands.iter().find(|(prefix, _)| method.starts_with(prefix));
    let advice = advice.map_or_else(String::new, |(_, command)| format!(": use {command}"));
    Error::new(Reason::UnknownMethod, format!("Lograft does not offer {} of etcd's API{advice}", quote(path)))
}

fn respond(output: Output) -> Result<Response<Body>, Failure> {
    let body = match output {
        Output::Message(Encoded(message)) => with_trailers(stream::iter([Ok(message)])),
        Output::Stream(messages) => with_trailers(messages.map_ok(Piece::into_bytes)),
        Output::Large { skeleton, scans } => {
            let mut scans = scans.into_iter();
            let mut parts = match skeleton {
                Skeleton::Range(range) => Parts::range(&range, &mut scans),
                Skeleton::Txn(txn) => Parts::txn(txn, &mut scans),
            };
            let too_large =
                "the response exceeds gRPC's limit of 4 GiB: set a limit, and read the range in pages";
            let length = u32::try_from(parts.length)
                .map_err(|_| Failure::Protocol(Code::ResourceExhausted, too_large))?;
            parts.prepend(&prefix(length));
            with_trailers(parts.into_stream().err_into())
        }
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    Ok(response)
}

/// Returns a body with these bytes, and then the status of the first error or OK.
fn with_trailers(data: impl Stream<Item = Result<Bytes, Failure>> + Send + 'static) -> Body {
    let frames = stream::unfold(Some(Box::pin(data)), |data| async {
        let mut data = data?;
        let status = match data.next().await {
            Some(Ok(bytes)) => return Some((Ok(Frame::data(bytes)), Some(data))),
            Some(Err(failure)) => failure.status(),
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        Some((status.add_header(&mut trailers).map(|()| Frame::trailers(trailers)), None))
    });
    Body::new(StreamBody::new(frames))
}

/// A message whose bytes are known, except for those of its large ranges.
struct Parts {
    /// Each run of known bytes, with the pairs that follow it. Only the last run has none.
    runs: Vec<(Vec<u8>, Option<Scan>)>,
    length: usize,
}

impl Parts {
    fn known(message: &impl Message) -> Self {
        Self { runs: vec![(message.encode_to_vec(), None)], length: message.encoded_len() }
    }

    fn range(range: &pb::RangeResponse, scans: &mut impl Iterator<Item = Option<Scan>>) -> Self {
        let mut parts = Self::known(range);
        if let Some(scan) = scans.next().flatten() {
            parts.length += scan.encoded_bytes;
            parts.runs[0].1 = Some(scan);
            parts.runs.push((Vec::new(), None));
        }
        parts
    }

    fn txn(mut txn: pb::TxnResponse, scans: &mut impl Iterator<Item = Option<Scan>>) -> Self {
        let responses = std::mem::take(&mut txn.responses);
        let mut parts = Self::known(&txn);
        for operation in responses {
            let operation = match operation.response {
                Some(response_op::Response::ResponseRange(range)) => {
                    Self::range(&range, scans).into_field(RESPONSE_RANGE)
                }
                Some(response_op::Response::ResponseTxn(inner)) => {
                    Self::txn(inner, scans).into_field(RESPONSE_TXN)
                }
                response => Self::known(&pb::ResponseOp { response }),
            };
            parts.append(operation.into_field(RESPONSES));
        }
        parts
    }

    fn into_field(mut self, number: u32) -> Self {
        let mut head = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut head);
        encode_varint(self.length as u64, &mut head);
        self.prepend(&head);
        self
    }

    fn prepend(&mut self, bytes: &[u8]) {
        self.runs[0].0.splice(..0, bytes.iter().copied());
        self.length += bytes.len();
    }

    fn append(&mut self, mut more: Self) {
        let (last, _) = self.runs.pop().unwrap_or_default();
        more.runs[0].0.splice(..0, last);
        self.runs.append(&mut more.runs);
        self.length += more.length;
    }

    fn into_stream(self) -> impl Stream<Item = Result<Bytes, Error>> {
        let runs = stream::iter(self.runs).flat_map(|(known, scan)| {
            let chunks = stream::iter(scan).flat_map(|scan| scan.chunks);
            stream::iter([Ok(known)]).chain(chunks.map_ok(|pairs| chunk(&pairs).encode_to_vec()))
        });
        runs.try_filter(|bytes| ready(!bytes.is_empty())).map_ok(Bytes::from)
    }
}
