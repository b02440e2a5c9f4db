//! What the peer port does with requests that none of its gRPC services handles.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use lograft_api::error_response;
use lograft_api::grpc::is_grpc;
pub(crate) use lograft_api::grpc::peer_port_services;
use lograft_service::{Error, Reason, quote};
use tonic::{Code, Status};

use super::Routes;

/// Returns the routes of a peer port with these services.
pub(crate) fn for_peers(services: tonic::service::Routes) -> Routes {
    // Reject requests without a gRPC content type. tonic would accept any type, including those that a web page can
    // send cross-origin without a CORS preflight.
    let only_grpc = async |request: Request, next: Next| match is_grpc(&request) {
        true => {
            let uri = request.uri().clone();
            with_reason(uri.path(), next.run(request).await)
        }
        false => not_for_peers(request).await,
    };
    Routes::Router(
        services.into_axum_router().fallback(not_for_peers).layer(from_fn(only_grpc)).with_state(()),
    )
}

/// Replaces tonic's errors for an oversized message or an unknown method with the errors that the client port returns.
fn with_reason(path: &str, response: Response) -> Response {
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    let error = match status.code() {
        Code::OutOfRange => Error::rejected(Reason::RequestTooLarge, status.message()),
        Code::Unimplemented if status.message().is_empty() => {
            Error::new(Reason::UnknownMethod, format!("no method {} on this port", quote(path)))
        }
        _ => return response,
    };
    lograft_api::grpc::error_response(&error)
}

async fn not_for_peers(request: Request) -> Response {
    let message = format!("no service for {} on this port: it is for peers", quote(request.uri().path()));
    if is_grpc(&request) {
        return error_response(&request, &Error::new(Reason::UnknownMethod, message));
    }
    (StatusCode::NOT_FOUND, message + "\n").into_response()
}
