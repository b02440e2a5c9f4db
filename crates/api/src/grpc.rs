//! gRPC on the client port: package `lograft.v1`, health and reflection.
//!
//! Every request takes the same path: find its row in the method table, admit it, read its messages, run the handler
//! and frame the output. Requests may be compressed with gzip; the size limits apply after decompression.
//!
//! A request with a deadline is answered shortly before that deadline, so that the client learns the
//! outcome of a write instead of timing out.

pub mod deadline;
mod health;
mod library_errors;
mod pipeline;
pub mod reflection;
pub mod transport;

use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{Request, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use lograft_actor::NodeHandle;
use lograft_service::{Error, Reason, Service, quote};
use tonic::Status;
use tonic::codegen::Service as _;
use tonic::service::Routes;

use crate::call::{Call, Messages};
use crate::decode_guard::max_fields;
use crate::error::ToStatus;
use crate::method::{self, Handler, Method, Output};
use crate::methods;
use crate::session::{Served, Session};
use health::HealthService;
pub use health::ServiceHealth;
use transport::{read_message, read_messages, read_pipeline};

/// How long a reflection stream may last. Tools keep one open while they work.
const REFLECTION_TIMEOUT: Duration = Duration::from_secs(300);

/// Whether the request has a gRPC content type. Browsers can send other types cross-site without a CORS preflight.
pub fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    content_type.is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}

/// The error as a gRPC response that has only headers.
pub fn error_response(error: &Error) -> Response<Body> {
    error.status().into_http()
}

/// Health and reflection for the peer port.
pub fn peer_port_services(handle: NodeHandle) -> Routes {
    library_errors::with_reasons(
        reflection::for_peers().add_service(HealthService::for_peers(handle).into_server()),
    )
}

/// Health and `reflection` for a client port, which has the `other_services` beside those of this crate.
pub fn client_port_services(
    service: Service,
    other_services: &'static [ServiceHealth],
    reflection: Routes,
) -> Routes {
    let health = HealthService::for_clients(service, other_services).into_server();
    library_errors::with_reasons(reflection.add_service(health)).prepare()
}

pub(crate) fn serve(session: Session, request: Request<Body>) -> BoxFuture<'static, Served> {
    let path = request.uri().path();
    let method = methods::find(path).filter(|method| session.serves(method.audience));
    let found = method.ok_or_else(|| {
        let port = if session.is_observer { "this port (metrics listener)" } else { "this port" };
        Error::new(Reason::UnknownMethod, format!("no method {} on {port}", quote(path)))
    });
    let admit = method::admit(method, request.headers());
    session
        .exchange(admit, request, error_response, |call, parts, body| run(found, call, parts, body))
        .boxed()
}

/// Reads the messages of an admitted call, runs its handler, and frames the output.
///
/// # Errors
/// Fails if the method is unknown, or its request cannot be read. An error of the handler is part of the response.
pub async fn run<O: Output>(
    method: Result<&'static Method<O>, Error>,
    mut call: Call,
    parts: Parts,
    body: Body,
) -> Result<Response<Body>, Error> {
    let method = method?;
    let headers = &parts.headers;
    let max_fields = max_fields(call.limits());
    let running = match method.handler {
        Handler::Single(handler) => {
            let message = read_message(&mut call, method.limit, headers, body).await?;
            handler(call, &method.check(message, max_fields)?)?
        }
        Handler::Stream(handler) => {
            let messages = read_messages(&call, method.limit, headers, body)?;
            handler(call, messages.map(move |message| method.check(message?, max_fields)).boxed())
        }
        Handler::Pipeline => {
            let messages = read_pipeline(&call, method.limit, headers, body)?;
            let results = Box::pin(pipeline::open(call, messages, method.nesting)).await?;
            return Ok(transport::response(results.map_err(|error| error.status()).boxed()));
        }
        Handler::Health => {
            let message = read_message(&mut call, method.limit, headers, body).await?;
            return Ok(call_standard_service(&call, parts, stream::iter([Ok(message)]).boxed()).await);
        }
        Handler::Reflection => {
            let messages = read_messages(&call, method.limit, headers, body)?;
            let messages = messages.take_until(tokio::time::sleep(REFLECTION_TIMEOUT)).boxed();
            return Ok(call_standard_service(&call, parts, messages).await);
        }
    };
    // The headers share the HTTP library's buffers, and a handler may wait for a long time.
    drop(parts);
    Ok(running.await.and_then(O::into_frames).map_or_else(Status::into_http, transport::response))
}

fn call_standard_service(
    call: &Call,
    parts: Parts,
    messages: Messages<Bytes>,
) -> BoxFuture<'static, Response<Body>> {
    let frame = |message: Bytes| {
        let mut framed = transport::start_frame(message.len());
        framed.extend_from_slice(&message);
        framed
    };
    let body = Body::from_stream(messages.map_ok(frame).map_err(|error| error.status()));
    let response = call.front_end.standard_services.clone().call(Request::from_parts(parts, body));
    response.map(|Ok(response)| response.map(Body::new)).boxed()
}
