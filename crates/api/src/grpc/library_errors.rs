//! Rewrites the errors of tonic's health and reflection servers, which have no reason and quote input of any length.

use axum::body::Body;
use axum::http::{HeaderMap, Response};
use axum::middleware::map_response;
use http_body_util::BodyExt;
use lograft_service::{Error, Reason, quote};
use tonic::service::Routes;
use tonic::{Code, Status};

use super::transport::unsupported_encoding;
use crate::error::{from_status, status};

/// Gives a reason to every error of `services`, whether it is in the headers or in the trailers of the response.
pub(super) fn with_reasons(services: Routes) -> Routes {
    let layer = map_response(async |mut response: Response<Body>| {
        rewrite(response.headers_mut());
        response.map(|body| {
            Body::new(body.map_frame(|mut frame| {
                if let Some(trailers) = frame.trailers_mut() {
                    rewrite(trailers);
                }
                frame
            }))
        })
    });
    services.into_axum_router().layer(layer).into()
}

fn rewrite(headers: &mut HeaderMap) {
    // A status without a message is OK, or is for an unknown method, which each port reports itself.
    let needs_reason = |found: &Status| found.details().is_empty() && !found.message().is_empty();
    let Some(found) = Status::from_header_map(headers).filter(needs_reason) else { return };
    let error = match found.code() {
        Code::NotFound => {
            Error::new(Reason::NotFound, format!("reflection failed: {}", quote(found.message())))
        }
        Code::Unimplemented => unsupported_encoding(),
        Code::OutOfRange => Error::rejected(Reason::RequestTooLarge, found.message()),
        _ => from_status(&found),
    };
    status(&error).add_header(headers).expect("an encoded status should be a valid header");
}
