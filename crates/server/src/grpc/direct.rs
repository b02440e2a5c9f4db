//! Get and Set without the router and the gRPC library.
//!
//! Most calls are these two, and those layers cost more than the node's own work for them. Only a call that is in order goes this
//! way: one message, not compressed, that can be decoded. Everything else is handed to the routes with what was read of it, so
//! that there is one place that says what is wrong with a call.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Version};
use axum::{BoxError, Router};
use bytes::{BufMut, Bytes};
use futures_util::future::{Either, FutureExt};
use http_body::{Body, Frame};
use prost::Message;
use tonic::Status;
use tonic::codegen::Service;
use tonic::metadata::GRPC_CONTENT_TYPE;

use super::deadline;
use crate::api::{Api, ApiError};
use crate::port::framing::{PREFIX_BYTES, split_prefix};

/// What serves a request.
pub(crate) trait Served:
    Future<Output = Result<Response<axum::body::Body>, Infallible>> + Send + 'static
{
}

impl<F: Future<Output = Result<Response<axum::body::Body>, Infallible>> + Send + 'static> Served for F {}

/// The body of a request.
pub(crate) trait RequestBody: Body<Data = Bytes, Error = BoxError> + Send + Unpin + 'static {}

impl<B: Body<Data = Bytes, Error = BoxError> + Send + Unpin + 'static> RequestBody for B {}

/// The methods that go this way.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DirectMethod {
    Get,
    Set,
}

impl DirectMethod {
    /// `None`: the head of the request shows that it is for the routes.
    pub(crate) fn of<B>(request: &Request<B>) -> Option<Self> {
        let method = match request.uri().path() {
            "/lograft.v1.Kv/Get" => Self::Get,
            "/lograft.v1.Kv/Set" => Self::Set,
            _ => return None,
        };
        let is_plain = request.version() == Version::HTTP_2
            && request.headers().get(CONTENT_TYPE) == Some(&GRPC_CONTENT_TYPE)
            && !request.headers().contains_key(const { HeaderName::from_static("grpc-encoding") });
        is_plain.then_some(method)
    }
}

/// Serves the calls that go this way. See the [module](self).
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

    /// Serves a call of [`DirectMethod::Get`].
    pub(crate) fn get(self: Arc<Self>, request: Request<impl RequestBody>) -> impl Served {
        self.serve(request, |this, get, timeout| async move { Ok(respond(this.api.get(get, timeout).await)) })
    }

    /// Serves a call of [`DirectMethod::Set`].
    pub(crate) fn set(self: Arc<Self>, request: Request<impl RequestBody>) -> impl Served {
        self.serve(request, |this, set, timeout| async move { Ok(respond(this.api.set(set, timeout).await)) })
    }

    /// The request and `call` use the same memory, one after the other: see `docs/decisions/write-path.md`.
    fn serve<M: Message + Default + 'static, F: Served>(
        self: Arc<Self>,
        request: Request<impl RequestBody>,
        call: fn(Arc<Self>, M, Option<Duration>) -> F,
    ) -> impl Served {
        let max_bytes = self.api.limits().max_request_bytes;
        let mut request = Some(request.map(ReplayedBody::new));
        let read = poll_fn(move |context| {
            let waiting = request.as_mut().expect("it is not polled after its end");
            let message = ready!(waiting.body_mut().poll_only_message(context, max_bytes));
            Poll::Ready((message, request.take().expect("it is there")))
        });
        read.then(move |(message, request)| match message {
            Some(message) => Either::Left(call(self, message, deadline::of_headers(request.headers()))),
            None => Either::Right(self.routes.clone().call(request).boxed()),
        })
    }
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

/// A body that gives again what was read of it.
struct ReplayedBody<B> {
    /// A message that has arrived alone so far.
    message: Option<Bytes>,
    /// What has come instead of it, or of the end after it.
    other: Option<Box<Result<Frame<Bytes>, BoxError>>>,
    /// `None`: it has ended.
    rest: Option<B>,
}

impl<B: RequestBody> ReplayedBody<B> {
    const fn new(body: B) -> Self {
        Self { message: None, other: None, rest: Some(body) }
    }

    /// The message, if the body has exactly one that is not compressed, not too long, and can be decoded.
    fn poll_only_message<M: Message + Default>(
        &mut self,
        context: &mut Context<'_>,
        max_bytes: usize,
    ) -> Poll<Option<M>> {
        let is_one_message = |data: &Bytes| {
            split_prefix(data)
                .is_some_and(|(length, rest)| data[0] == 0 && length == rest.len() && length <= max_bytes)
        };
        while let Some(rest) = &mut self.rest {
            match ready!(Pin::new(rest).poll_frame(context)) {
                None => self.rest = None,
                Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
                Some(Ok(frame)) if self.message.is_none() && frame.data_ref().is_some_and(is_one_message) => {
                    self.message = frame.into_data().ok();
                }
                Some(other) => {
                    self.other = Some(Box::new(other));
                    return Poll::Ready(None);
                }
            }
        }
        // From a slice: a part of the connection's buffer would keep all of it.
        Poll::Ready(self.message.as_ref().and_then(|message| M::decode(&message[PREFIX_BYTES..]).ok()))
    }
}

impl<B: RequestBody> Body for ReplayedBody<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let message = self.message.take().map(|message| Ok(Frame::data(message)));
        match (message.or_else(|| self.other.take().map(|other| *other)), &mut self.rest) {
            (None, Some(rest)) => Pin::new(rest).poll_frame(context),
            (read, _) => Poll::Ready(read),
        }
    }
}
