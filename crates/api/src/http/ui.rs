//! The web console: three static files that are embedded in the binary.

use super::HandlerResult;
use crate::call::Call;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, LOCATION, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode};
use bytes::Bytes;
use lograft_service::{Error, Reason};

use super::respond;

/// The content security policy: the console loads nothing from other origins and cannot be framed.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Serves a static file of the web console.
pub(super) async fn get(_: Call, parts: Parts, _: Bytes) -> HandlerResult {
    let (content_type, text) = match parts.uri.path() {
        "/ui" => {
            let mut response = respond::empty(StatusCode::PERMANENT_REDIRECT);
            response.headers_mut().insert(LOCATION, HeaderValue::from_static("/ui/"));
            return Ok(response);
        }
        "/ui/" => ("text/html; charset=utf-8", include_str!("ui/index.html")),
        "/ui/app.css" => ("text/css; charset=utf-8", include_str!("ui/app.css")),
        "/ui/app.js" => ("text/javascript; charset=utf-8", include_str!("ui/app.js")),
        _ => return Err(Error::new(Reason::NotFound, "no such file in the web console")),
    };
    let mut response = respond::with_type(StatusCode::OK, content_type, text.into());
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (X_FRAME_OPTIONS, "DENY"),
        (REFERRER_POLICY, "no-referrer"),
        (CACHE_CONTROL, "no-cache"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}
