//! What the peer port does with requests that none of its gRPC services handles.

use super::apis::error_response;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use lograft_api::grpc::is_grpc;
pub(crate) use lograft_api::grpc::peer_port_services;
use lograft_proto::v1::raft_server::SERVICE_NAME;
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
    let path = request.uri().path();
    // During a restore or a takeover, the port serves other services.
    let message = if is_grpc(&request) && path.split('/').nth(1) == Some(SERVICE_NAME) {
        "the node is still starting".to_owned()
    } else {
        format!("no service for {} on this port: it is for peers", quote(path))
    };
    if is_grpc(&request) {
        return error_response(&request, &Error::new(Reason::UnknownMethod, message));
    }
    (StatusCode::NOT_FOUND, message + "\n").into_response()
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    #[tokio::test]
    async fn a_peer_that_calls_too_early_learns_that_the_node_is_starting() {
        let request = Request::post("/lograft.v1.Raft/Join").header("content-type", "application/grpc");
        let response = not_for_peers(request.body(Body::empty()).unwrap()).await;

        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::Unimplemented);
        assert_eq!(status.message(), "the node is still starting");
    }
}
