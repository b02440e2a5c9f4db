//! HTTP/JSON on the client port, for curl and everything else without gRPC.
//!
//! | Request | Response |
//! |---|---|
//! | `GET /v1/kv/{key}` | the value byte for byte; its history in headers; a JSON document with `Accept: application/json` |
//! | `PUT /v1/kv/{key}` | stores the body; a JSON document |
//! | `DELETE /v1/kv/{key}` | a JSON document |
//! | `GET /v1/kv` | keys in order; a JSON document |
//! | `DELETE /v1/kv` | removes all keys of a range: `prefix`, `start` and `end`; a JSON document |
//! | `POST /v1/txn` | carries out several operations at once: the fields of the gRPC message; a JSON document |
//! | `GET /v1/leases`, `POST /v1/leases` | the leases; grants one with `ttl_ms` and, if wanted, an `id` and a `name`; JSON documents |
//! | `GET /v1/leases/{id}` | how much time is left of a lease; with `keys`, the attached keys, after `start_after`; a JSON document |
//! | `POST /v1/leases/{id}`, `DELETE /v1/leases/{id}` | keeps a lease alive; ends it; JSON documents |
//! | `GET /v1/watch` | what changes in a `key`, or in a range: `prefix`, `start` and `end`; Server-Sent Events |
//! | `GET /v1/status`, `/version` | JSON documents |
//! | `GET /v1/cluster` | the status of every member, as far as they answer this node, and what is wrong; a JSON document |
//! | `GET /v1/auth`, `POST /v1/auth` | who may do what; changes it: `{"set_user":{"name":"ann","roles":["app"]}}`; JSON documents |
//! | `GET /metrics` | for Prometheus |
//! | `GET /ui/` | a page for people |
//! | `POST /v1/leader` | makes another member lead: that of the parameter `to`, or the best; a JSON document |
//! | `GET /v1/members` | the members; a JSON document |
//! | `POST /v1/members` | changes the members: `{"changes":[{"add":{"name":"n4","peer_urls":["http://…"]}}]}`, or `promote`, `remove`, `update`; a JSON document |
//! | `POST /v1/snapshot` | makes this node write a database file; a JSON document |
//! | `GET /v1/backup` | a database file, streamed; its name in `Content-Disposition` |
//! | `GET /livez`, `/readyz`, `/health` | 200 or 503 |
//!
//! Parameters: `serializable` of GET; the conditions and `prev_kv` of PUT and DELETE, and the leases of PUT; the fields of
//! `ListRequest` for the list; those of `WatchRequest` for a watch, with `from` for `from_revision`; `serializable` of the
//! members; `verbose` of `/readyz`. They mean the same as the gRPC fields of the same name. An unknown parameter is an
//! error.
//!
//! A node refuses a request whose header `lograft-cluster-id` names another cluster.
//!
//! A write with the header `Idempotency-Key` can be sent again: it is the `request_id` of gRPC.
//!
//! Keys and values are any bytes. A value that is text has the content type `text/plain`, any other
//! `application/octet-stream`. In documents, what is not text is base64, under `key64` and `value64`.
//!
//! The `ETag` of a key is its mod_revision in quotes. `If-Match` and `If-None-Match` work as conditions (see
//! `condition`); a write with an unsupported condition is an error. A GET of a value that the client already has
//! gets 304. HEAD responds with the headers of GET.
//!
//! 64-bit numbers are plain numbers. Ids are decimal numbers as text, because JavaScript would round them and clients
//! only compare them; the state's hash is hexadecimal text. An error is `{"code":"INVALID_ARGUMENT","message":"…"}`
//! with gRPC's name of the code, under the matching HTTP status: 400 bad request, 404 no such key or path, 405, 408
//! body too slow, 412 the condition does not hold, 413 value too large, 429 too many requests waiting, 503 no leader or
//! outcome unknown, 507 disk full. The header `lograft-outcome` gives the outcome of a write, like the gRPC metadata of
//! the same name.
//!
//! The key is everything after `/v1/kv/`, percent-decoded once: slashes, dots and empty segments are part of
//! it, and a plus is a plus. In parameters a plus is a space, as in forms.
//!
//! Caveats: curl itself removes `..` unless it is written `%2e%2e` or `--path-as-is` is given. A path has at
//! most 64 KiB, so a larger `--max-key-bytes` helps only gRPC.

mod auth;
mod backup;
mod body;
mod condition;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod keys;
mod leader;
mod leases;
mod members;
mod metrics;
mod probes;
mod query;
mod respond;
#[cfg(test)]
mod tests;
mod txn;
mod ui;
mod watch;

use axum::body::Body;
use axum::http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, HOST, IF_MATCH, IF_NONE_MATCH,
    IF_UNMODIFIED_SINCE, ORIGIN, TRANSFER_ENCODING, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};

use crate::api::{Api, ApiError};

pub(crate) use respond::code_name;

/// The paths of what the cluster holds. Pages of other sites have no business here: to read may take the node some work, as a
/// backup does.
const DATA: &str = "/v1/";

/// What a path refers to.
enum Resource {
    Key,
    Keys,
    Txn,
    Leases,
    Lease,
    Watch,
    Status,
    Cluster,
    Page,
    Leader,
    Members,
    Auth,
    Metrics,
    Snapshot,
    Backup,
    Version,
    Livez,
    Readyz,
    Health,
}

impl Resource {
    /// The path is used raw: to a router `a%2Fb`, `a/b` and `a//b` may be the same, but here they are three
    /// keys.
    fn of(path: &str) -> Option<Self> {
        match path {
            "/v1/kv" => Some(Self::Keys),
            "/v1/txn" => Some(Self::Txn),
            "/v1/watch" => Some(Self::Watch),
            "/v1/status" => Some(Self::Status),
            "/v1/cluster" => Some(Self::Cluster),
            "/ui" => Some(Self::Page),
            _ if path.starts_with("/ui/") => Some(Self::Page),
            "/v1/leader" => Some(Self::Leader),
            "/v1/members" => Some(Self::Members),
            "/v1/auth" => Some(Self::Auth),
            "/metrics" => Some(Self::Metrics),
            "/v1/snapshot" => Some(Self::Snapshot),
            "/v1/backup" => Some(Self::Backup),
            "/version" => Some(Self::Version),
            "/livez" => Some(Self::Livez),
            "/readyz" => Some(Self::Readyz),
            "/health" => Some(Self::Health),
            "/v1/leases" => Some(Self::Leases),
            _ if path.starts_with(keys::PREFIX) => Some(Self::Key),
            _ if path.starts_with(leases::PREFIX) => Some(Self::Lease),
            _ => None,
        }
    }

    const fn allowed(&self) -> &'static str {
        match self {
            Self::Key => "GET, HEAD, PUT, DELETE",
            Self::Members | Self::Leases | Self::Auth => "GET, HEAD, POST",
            Self::Lease => "GET, HEAD, POST, DELETE",
            Self::Leader | Self::Snapshot | Self::Txn => "POST",
            Self::Keys => "GET, HEAD, DELETE",
            // HEAD would make the node write a file, or begin a watch, for nothing.
            Self::Backup | Self::Watch => "GET",
            Self::Status
            | Self::Cluster
            | Self::Page
            | Self::Metrics
            | Self::Version
            | Self::Livez
            | Self::Readyz
            | Self::Health => "GET, HEAD",
        }
    }
}

/// Responds to a request.
pub async fn dispatch(api: Api, request: Request<Body>) -> Response<Body> {
    let is_head = request.method() == Method::HEAD;
    let is_data = request.uri().path().starts_with(DATA);
    let mut response = respond_to(api, request).await;
    if is_data {
        // A browser must neither keep a value, nor take it for a page or a script, nor hand it to another site.
        let headers = response.headers_mut();
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        let policy = HeaderName::from_static("cross-origin-resource-policy");
        headers.insert(policy, HeaderValue::from_static("same-origin"));
    }
    if is_head { respond::without_body(response) } else { response }
}

async fn respond_to(api: Api, request: Request<Body>) -> Response<Body> {
    let Some(resource) = Resource::of(request.uri().path()) else {
        return respond::fault(&ApiError::not_found(format!("no such path: {}", request.uri().path())));
    };
    let has_effects = !request.method().is_safe() || request.uri().path().starts_with(DATA);
    if has_effects && is_foreign(request.headers(), request.uri()) {
        return respond::fault(&ApiError::foreign_page());
    }
    if !request.method().is_safe()
        && let Some(why) = unheeded(&resource, request.method(), request.headers())
    {
        return respond::fault(&ApiError::invalid(why));
    }
    let answered = match *request.method() {
        Method::GET | Method::HEAD => read(api, &resource, request).await,
        Method::PUT if matches!(resource, Resource::Key) => keys::put(api, request).await,
        Method::DELETE if matches!(resource, Resource::Key) => keys::delete(api, request).await,
        Method::DELETE if matches!(resource, Resource::Keys) => {
            txn::delete_range(api, &request.into_parts().0).await
        }
        Method::POST if matches!(resource, Resource::Txn) => txn::txn(api, request).await,
        Method::POST if matches!(resource, Resource::Leases) => {
            leases::grant(api, &request.into_parts().0).await
        }
        Method::POST if matches!(resource, Resource::Lease) => {
            leases::keep_alive(api, &request.into_parts().0).await
        }
        Method::DELETE if matches!(resource, Resource::Lease) => {
            leases::revoke(api, &request.into_parts().0).await
        }
        Method::POST if matches!(resource, Resource::Leader) => leader::transfer(api, request).await,
        Method::POST if matches!(resource, Resource::Members) => members::change(api, request).await,
        Method::POST if matches!(resource, Resource::Auth) => auth::change(api, request).await,
        Method::POST if matches!(resource, Resource::Snapshot) => backup::snapshot(api, request).await,
        _ => Ok(not_allowed(&resource, request.method())),
    };
    answered.unwrap_or_else(|fault| respond::fault(&fault))
}

/// What a write asks for and would not get: a header that changes its meaning, or a body that nobody reads.
fn unheeded(resource: &Resource, method: &Method, headers: &HeaderMap) -> Option<String> {
    let is_key = matches!(resource, Resource::Key);
    let takes_id = matches!(resource, Resource::Key | Resource::Keys | Resource::Txn);
    let is_plain = headers.get(CONTENT_ENCODING).is_none_or(|encoding| encoding == "identity");
    for (name, is_heeded) in [
        (&IF_MATCH, is_key),
        (&IF_NONE_MATCH, is_key),
        (&IF_UNMODIFIED_SINCE, is_key),
        (&CONTENT_RANGE, false),
        (&CONTENT_ENCODING, is_plain),
        (&HeaderName::from_static("idempotency-key"), takes_id),
    ] {
        if headers.contains_key(name) && !is_heeded {
            return Some(format!("the header {name} has no meaning for this request: leave it out"));
        }
    }
    let reads_body = match resource {
        Resource::Key => *method == Method::PUT,
        Resource::Txn | Resource::Members | Resource::Auth => true,
        _ => false,
    };
    let has_body = headers.contains_key(TRANSFER_ENCODING)
        || headers.get(CONTENT_LENGTH).is_some_and(|length| length != "0");
    let why = "this request has no body: give parameters, such as ?to=n2 or ?ttl_ms=10000";
    (has_body && !reads_body).then(|| why.to_owned())
}

/// Whether a page of another site makes a browser send this. Such a page could not read the response, but it must not
/// change anything either.
pub(crate) fn is_foreign(headers: &HeaderMap, uri: &Uri) -> bool {
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    if let Some(site) = text(const { HeaderName::from_static("sec-fetch-site") }) {
        return site != "same-origin" && site != "none";
    }
    // Browsers leave that out for a site without TLS.
    let host = uri.authority().map(Authority::as_str).or_else(|| text(HOST));
    text(ORIGIN).is_some_and(|origin| origin.split_once("://").map(|(_, site)| site) != host)
}

/// The error of a request that nobody handles.
pub(crate) fn refuse(error: &ApiError) -> Response<Body> {
    respond::fault(error)
}

async fn read(api: Api, resource: &Resource, request: Request<Body>) -> Result<Response<Body>, ApiError> {
    let (parts, _) = request.into_parts();
    match resource {
        Resource::Key => keys::get(api, &parts).await,
        Resource::Keys => keys::list(api, &parts).await,
        Resource::Leases => leases::list(api, &parts).await,
        Resource::Lease => leases::time_to_live(api, &parts).await,
        Resource::Status => probes::status(api, &parts).await,
        Resource::Cluster => probes::cluster(&api, &parts).await,
        Resource::Page => {
            let missing = || ApiError::not_found("the page has no such file");
            ui::get(parts.uri.path()).ok_or_else(missing)
        }
        Resource::Members => members::list(api, &parts).await,
        Resource::Auth => auth::show(api, &parts).await,
        Resource::Metrics => metrics::get(&api, &parts).await,
        Resource::Backup if parts.method == Method::GET => backup::get(api, &parts).await,
        Resource::Watch if parts.method == Method::GET => watch::get(&api, &parts).await,
        Resource::Leader | Resource::Backup | Resource::Snapshot | Resource::Txn | Resource::Watch => {
            Ok(not_allowed(resource, &parts.method))
        }
        Resource::Version => probes::version(api, &parts),
        Resource::Livez => probes::livez(api, &parts).await,
        Resource::Readyz => probes::readyz(api, &parts).await,
        Resource::Health => probes::health(api, &parts).await,
    }
}

fn not_allowed(resource: &Resource, method: &Method) -> Response<Body> {
    let message = format!("{method} is not allowed here, only {}", resource.allowed());
    let fault = ApiError { code: tonic::Code::Unimplemented, ..ApiError::invalid(message) };
    let mut response = respond::fault(&fault);
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(resource.allowed()));
    response
}
