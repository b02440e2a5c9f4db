//! The page of a node: three files that are a part of the program.

use axum::body::Body;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, LOCATION, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use axum::http::{HeaderValue, Response, StatusCode};

use super::respond;

/// The page loads nothing from elsewhere, and nobody can show it inside theirs.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A file of the page; `None`: there is no such file.
pub(super) fn get(path: &str) -> Option<Response<Body>> {
    let (content_type, text) = match path {
        "/ui" => {
            let mut response = respond::empty(StatusCode::PERMANENT_REDIRECT);
            response.headers_mut().insert(LOCATION, HeaderValue::from_static("/ui/"));
            return Some(response);
        }
        "/ui/" => ("text/html; charset=utf-8", include_str!("ui/index.html")),
        "/ui/app.css" => ("text/css; charset=utf-8", include_str!("ui/app.css")),
        "/ui/app.js" => ("text/javascript; charset=utf-8", include_str!("ui/app.js")),
        _ => return None,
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
    Some(response)
}
