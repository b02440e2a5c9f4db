//! Get and Set without the router and the gRPC library.
//!
//! Most calls are these two, and those layers cost more than the node's own work for them. Only a call that is in order goes this
//! way: one message, not compressed, that can be decoded. Everything else is handed to the routes with what was read of it, so
//! that there is one place that says what is wrong with a call.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue, Request, Response, Version};
use axum::{BoxError, Router};
use bytes::{BufMut, Bytes};
use futures_util::future::{BoxFuture, FutureExt};
use http_body::{Body, Frame};
use prost::Message;
use tonic::Status;
use tonic::codegen::Service;
use tonic::metadata::GRPC_CONTENT_TYPE;

use super::deadline;
use crate::api::{Api, ApiError};

/// A flag for compression, and the length of the message in big-endian order.
const PREFIX_BYTES: usize = 5;

/// What serves a call.
pub(crate) type Served = BoxFuture<'static, Result<Response<axum::body::Body>, Infallible>>;

/// The calls that go this way. See the [module](self).
#[derive(Debug)]
pub(crate) struct DirectCalls {
    api: Api,
    routes: Router,
}

impl DirectCalls {
    /// `routes` serve the same calls, and all others.
    pub(crate) fn new(api: Api, routes: Router) -> Self {
        Self { api, routes }
    }

    /// Serves any request.
    pub(crate) fn serve<B>(self: &Arc<Self>, request: Request<B>) -> Served
    where
        B: Body<Data = Bytes, Error = BoxError> + Send + Unpin + 'static,
    {
        let headers = request.headers();
        let is_plain = request.version() == Version::HTTP_2
            && headers.get(CONTENT_TYPE) == Some(&GRPC_CONTENT_TYPE)
            && !headers.contains_key("grpc-encoding");
        let this = Arc::clone(self);
        match request.uri().path() {
            "/lograft.v1.Kv/Get" if is_plain => Box::pin(async move {
                let (get, timeout) = match this.read(request).await {
                    Ok(call) => call,
                    Err(served) => return served.await,
                };
                Ok(respond(this.api.get(get, timeout).await))
            }),
            "/lograft.v1.Kv/Set" if is_plain => Box::pin(async move {
                let (set, timeout) = match this.read(request).await {
                    Ok(call) => call,
                    Err(served) => return served.await,
                };
                Ok(respond(this.api.set(set, timeout).await))
            }),
            _ => self.routes.clone().call(request).boxed(),
        }
    }

    /// Returns the message of a call, and how long the call may take.
    ///
    /// # Errors
    /// The call is not in order, and the routes serve it.
    async fn read<M, B>(&self, mut request: Request<B>) -> Result<(M, Option<Duration>), Served>
    where
        M: Message + Default,
        B: Body<Data = Bytes, Error = BoxError> + Send + Unpin + 'static,
    {
        let first = next_frame(request.body_mut()).await;
        let data = first.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        let max_bytes = self.api.limits().max_request_bytes;
        let (mut second, mut has_ended) = (None, first.is_none());
        if let Some(message) = data.and_then(|data| only_message(data, max_bytes)) {
            second = next_frame(request.body_mut()).await;
            has_ended = second.is_none();
            // From a slice: a part of the connection's buffer would keep all of it.
            if has_ended && let Ok(message) = M::decode(message) {
                return Ok((message, deadline::of_headers(request.headers())));
            }
        }
        let read = first.into_iter().chain(second).collect();
        let request = request.map(|rest| ReplayedBody { read, rest: (!has_ended).then_some(rest) });
        Err(self.routes.clone().call(request).boxed())
    }
}

/// The next frame that is not empty.
async fn next_frame<B: Body<Data = Bytes> + Unpin>(body: &mut B) -> Option<Result<Frame<Bytes>, B::Error>> {
    loop {
        match poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await {
            Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
            frame => return frame,
        }
    }
}

/// The message in these bytes, if they are exactly one that is not compressed and not too long.
fn only_message(data: &[u8], max_bytes: usize) -> Option<&[u8]> {
    let (&[0, length @ ..], message) = data.split_first_chunk::<PREFIX_BYTES>()? else { return None };
    (message.len() == u32::from_be_bytes(length) as usize && message.len() <= max_bytes).then_some(message)
}

fn respond(result: Result<impl Message, ApiError>) -> Response<axum::body::Body> {
    let message = match result {
        Ok(message) => message,
        Err(error) => return Status::from(error).into_http(),
    };
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).expect("keys and values are limited"));
    message.encode(&mut bytes).expect("a vector takes everything");
    let mut response = Response::new(axum::body::Body::new(ResponseBody::Message(bytes.into())));
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// What is next in a response that says OK.
enum ResponseBody {
    Message(Bytes),
    Status,
    End,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let frame = match std::mem::replace(&mut *self, Self::End) {
            Self::Message(bytes) => {
                *self = Self::Status;
                Frame::data(bytes)
            }
            Self::Status => {
                Frame::trailers(HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]))
            }
            Self::End => return Poll::Ready(None),
        };
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::End)
    }
}

/// A body of which something was read already.
struct ReplayedBody<B> {
    read: VecDeque<Result<Frame<Bytes>, BoxError>>,
    /// `None`: it has ended.
    rest: Option<B>,
}

impl<B: Body<Data = Bytes, Error = BoxError> + Unpin> Body for ReplayedBody<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match (self.read.pop_front(), &mut self.rest) {
            (None, Some(rest)) => Pin::new(rest).poll_frame(context),
            (read, _) => Poll::Ready(read),
        }
    }
}
