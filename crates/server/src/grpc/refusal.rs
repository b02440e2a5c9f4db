//! Better errors for what the gRPC library refuses before a handler sees it.
//!
//! It returns UNIMPLEMENTED without a word for a method that a service does not have; the new message names it.
//! It returns OUT_OF_RANGE for a message over the size limit, and INTERNAL for one that is not protobuf or
//! has a string that is not UTF-8. The client can fix both, so they become INVALID_ARGUMENT, with both sizes
//! and the flag.
//!
//! And it takes messages of any content type. A browser would send some of them for a page of another site without asking,
//! so only `application/grpc` is served.
//!
//! Caveat: only the library's messages tell these two from other errors; a test pins the messages.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::http;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;
use tonic::{Code, Status};

use super::is_grpc;
use crate::api::ApiError;

/// A gRPC service with better errors.
#[derive(Clone, Debug)]
pub(crate) struct ErrorService<S>(pub(crate) S);

/// A call on its way, and what it calls.
pub(crate) struct ErrorServiceFuture<F> {
    /// `None`: it is no call of gRPC.
    call: Option<F>,
    uri: http::Uri,
}

impl<F, E> Future for ErrorServiceFuture<F>
where
    F: Future<Output = Result<http::Response<Body>, E>> + Unpin,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(call) = &mut self.call else { return Poll::Ready(Ok(not_grpc())) };
        let answered = ready!(Pin::new(call).poll(context));
        Poll::Ready(answered.map(|response| reword(response, self.uri.path())))
    }
}

impl<S> Service<http::Request<Body>> for ErrorService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Future: Unpin>,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = ErrorServiceFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let uri = request.uri().clone();
        let call = is_grpc(&request).then(|| self.0.call(request));
        ErrorServiceFuture { call, uri }
    }
}

impl<S: NamedService> NamedService for ErrorService<S> {
    const NAME: &'static str = S::NAME;
}

fn not_grpc() -> http::Response<Body> {
    let message = "this is a method of gRPC: send application/grpc; the paths for HTTP begin with /v1/\n";
    let mut response = http::Response::new(Body::new(axum::body::Body::from(message)));
    *response.status_mut() = http::StatusCode::UNSUPPORTED_MEDIA_TYPE;
    response
}

fn reword(response: http::Response<Body>, path: &str) -> http::Response<Body> {
    // A refusal has only headers; the status of any other response is in the trailers at the end.
    if !response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    if status.code() == Code::Unimplemented && status.message().is_empty() {
        return Status::unimplemented(format!("no method {path} on this port")).into_http();
    }
    match refusal(status.code(), status.message()) {
        Some(message) => Status::from(ApiError::invalid(message)).into_http(),
        None => response,
    }
}

/// The new message, if the client can fix what the library refused.
fn refusal(code: Code, message: &str) -> Option<String> {
    // Our own errors may have this code, too.
    if code == Code::OutOfRange && message.contains("message length too large") {
        let mut numbers = message.split(|c: char| !c.is_ascii_digit()).filter(|digits| !digits.is_empty());
        return Some(match (numbers.next(), numbers.next()) {
            (Some(found), Some(limit)) => {
                format!("request is {found} bytes, the limit is {limit} (--max-request-bytes)")
            }
            _ => format!("request is too large: {message} (--max-request-bytes)"),
        });
    }
    let unreadable = ["failed to decode Protobuf message", "Unexpected EOF", "Missing request message"];
    let is_unreadable = code == Code::Internal && unreadable.iter().any(|words| message.starts_with(words));
    is_unreadable.then(|| format!("the request cannot be read: {message}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_own_errors_stay_as_they_are() {
        let gone = Status::out_of_range("the changes after revision 3 are gone");
        let sent = Status::from_header_map(reword(gone.into_http(), "/").headers()).unwrap();
        assert_eq!(
            (sent.code(), sent.message()),
            (Code::OutOfRange, "the changes after revision 3 are gone")
        );
    }
}
