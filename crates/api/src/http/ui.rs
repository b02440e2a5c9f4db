//! The web console: static files that are embedded in the binary. Its links are relative, so that it also works
//! under a proxy's sub-path.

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

use super::query::Query;
use super::respond;

/// The content security policy: the console loads nothing from other origins and cannot be framed.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

macro_rules! files {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("ui/", $name))),)*] };
}

/// The name and contents of each file.
static FILES: &[(&str, &str)] = files! {
    "index.html" "base.css" "widgets.css" "views.css" "keys.css" "settings.css"
    "app.js" "api.js" "dom.js" "format.js" "session.js" "widgets.js" "overview.js"
    "chart.js" "keys.js" "tree.js" "tree-model.js" "key.js" "folder.js" "editor.js" "json.js" "diff.js"
    "transfer.js" "plan.js" "history.js" "undo.js" "locks.js" "cluster.js"
    "highlight.js" "kubernetes.js" "copy.js" "access.js" "traffic.js" "secrets.js" "rollouts.js" "sign-in.js"
    "settings.js" "settings-model.js" "settings-control.js" "settings-row.js" "settings-review.js"
};

/// Redirects `/` and `/ui` to the web console.
pub(super) async fn redirect(_: Call, _: Parts, _: Query, _: Bytes) -> HandlerResult {
    let mut response = respond::empty(StatusCode::PERMANENT_REDIRECT);
    response.headers_mut().insert(LOCATION, HeaderValue::from_static("ui/"));
    Ok(response)
}

/// Serves a static file of the web console.
pub(super) async fn get(_: Call, parts: Parts, _: Query, _: Bytes) -> HandlerResult {
    let wanted =
        parts.uri.path().strip_prefix("/ui/").filter(|name| !name.is_empty()).unwrap_or("index.html");
    let Some(&(name, text)) = FILES.iter().find(|(name, _)| *name == wanted) else {
        return Err(Error::new(Reason::NotFound, "no such file in the web console"));
    };
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn every_file_is_embedded() {
        let directory = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/http/ui")).unwrap();
        let names: BTreeSet<_> =
            directory.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
        assert_eq!(names, super::FILES.iter().map(|(name, _)| (*name).to_owned()).collect());
    }
}
