//! The HTTP/JSON API on the client port, for curl and other clients without gRPC.
//!
//! `docs/reference/http-api.md` documents the API for users. A test checks that it lists every row of [`ROUTES`].
//! Handlers convert a request to the same `v1` message that gRPC uses, so both APIs share validation and errors.

mod body;
mod cluster;
mod condition;
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod fuzzing;
mod keys;
mod leases;
mod probes;
mod query;
mod respond;
#[cfg(test)]
mod tests;
mod txn;
mod ui;
mod watch;

use axum::Router;
use axum::body::Body;
use axum::http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, HOST, IF_MATCH, IF_NONE_MATCH,
    IF_UNMODIFIED_SINCE, ORIGIN, TRANSFER_ENCODING, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use axum::routing::any;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_service::{Error, Reason, quote};
use tonic::codegen::Service as _;

use crate::call::Audience::{self, Observers, Probes, Public, Users};
use crate::call::{Admit, Call};
use crate::{Served, Session, grpc};
use body::BodyLimit::{self, Document, Empty, Request as WholeRequest, Value};

pub use respond::error_response;

/// The value of the `method` label in the metrics of all HTTP requests.
pub(crate) const METRIC_LABEL: &str = "http";

/// The path prefix of the data API. Under this prefix, cross-origin browser requests are rejected even if they only
/// read, because some reads, such as backups, are expensive.
const DATA: &str = "/v1/";

type HandlerResult = Result<Response<Body>, Error>;

/// An HTTP route with its admission policy, body limit and handler.
struct Route {
    path: &'static str,
    method: Method,
    kind: Kind,
    audience: Audience,
    body: BodyLimit,
    handler: fn(Call, Parts, Bytes) -> BoxFuture<'static, HandlerResult>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A route with a single, non-streaming response. A GET route also serves HEAD.
    Plain,
    /// A write that takes `Idempotency-Key`.
    Idempotent,
    /// A write that takes `Idempotency-Key` and conditional headers.
    Conditional,
    /// A streaming response. HEAD is not supported, because it would start the stream needlessly.
    Stream,
}

macro_rules! routes {
    ($($method:ident $path:literal: $kind:ident, $audience:expr, $body:expr => $handler:path;)*) => {
        [$(Route {
            path: $path,
            method: Method::$method,
            kind: Kind::$kind,
            audience: $audience,
            body: $body,
            handler: |call, parts, body| $handler(call, parts, body).boxed(),
        },)*]
    };
}

/// Every HTTP route. Rows with the same path must be adjacent. The router matches the raw path, so it does not confuse
/// `a%2Fb`, `a/b` and `a//b`.
static ROUTES: &[Route] = &routes! {
    GET "/v1/kv/{*key}": Plain, Users, Empty => keys::get;
    PUT "/v1/kv/{*key}": Conditional, Users, Value => keys::put;
    DELETE "/v1/kv/{*key}": Conditional, Users, Empty => keys::delete;
    // These routes match the empty key, so that the handler can reject it as invalid.
    GET "/v1/kv/": Plain, Users, Empty => keys::get;
    PUT "/v1/kv/": Conditional, Users, Value => keys::put;
    DELETE "/v1/kv/": Conditional, Users, Empty => keys::delete;
    GET "/v1/kv": Plain, Users, Empty => keys::list;
    DELETE "/v1/kv": Idempotent, Users, Empty => txn::delete_range;
    POST "/v1/txn": Idempotent, Users, WholeRequest => txn::txn;
    GET "/v1/watch": Stream, Users, Empty => watch::get;
    GET "/v1/leases": Plain, Users, Empty => leases::list;
    POST "/v1/leases": Plain, Users, Empty => leases::grant;
    GET "/v1/leases/{*id}": Plain, Users, Empty => leases::time_to_live;
    POST "/v1/leases/{*id}": Plain, Users, Empty => leases::keep_alive;
    DELETE "/v1/leases/{*id}": Plain, Users, Empty => leases::revoke;
    GET "/v1/auth": Plain, Users, Empty => cluster::show_auth;
    POST "/v1/auth": Plain, Users, Document => cluster::change_auth;
    GET "/v1/members": Plain, Users, Empty => cluster::members;
    POST "/v1/members": Plain, Users, Document => cluster::change_members;
    POST "/v1/leader": Plain, Users, Empty => cluster::transfer_leadership;
    POST "/v1/snapshot": Plain, Users, Empty => cluster::snapshot;
    GET "/v1/backup": Stream, Users, Empty => cluster::backup;
    GET "/v1/cluster": Plain, Users, Empty => probes::cluster;
    GET "/v1/status": Plain, Observers, Empty => probes::status;
    GET "/metrics": Plain, Observers, Empty => probes::metrics;
    GET "/version": Plain, Probes, Empty => probes::version;
    GET "/livez": Plain, Probes, Empty => probes::livez;
    GET "/readyz": Plain, Probes, Empty => probes::readyz;
    GET "/health": Plain, Probes, Empty => probes::health;
    GET "/ui": Plain, Public, Empty => ui::get;
    GET "/ui/": Plain, Public, Empty => ui::get;
    GET "/ui/{*file}": Plain, Public, Empty => ui::get;
};

impl Route {
    fn methods(&self) -> impl Iterator<Item = Method> {
        let head = (self.method == Method::GET && self.kind != Kind::Stream).then_some(Method::HEAD);
        [self.method.clone()].into_iter().chain(head)
    }
}

pub(crate) fn router() -> Router {
    let paths = ROUTES.chunk_by(|one, next| one.path == next.path);
    let router = paths.fold(Router::new(), |router, routes| {
        router.route(routes[0].path, any(move |request| dispatch(routes, request)))
    });
    router.fallback(|request| dispatch(&[], request)).with_state(())
}

pub(crate) fn serve(session: Session, mut request: Request<Body>) -> BoxFuture<'static, Served> {
    let mut router = session.front_end.http.clone();
    request.extensions_mut().insert(session);
    Box::pin(router.call(request).map(|Ok(mut response)| {
        if response.status() == StatusCode::NOT_MODIFIED {
            // Remove the `Content-Length: 0` that the router adds to a 304 response. A cache would mistake it for the
            // length of the cached value.
            response.headers_mut().remove(CONTENT_LENGTH);
        }
        let reservation = response.extensions_mut().remove();
        Served { response, reservation }
    }))
}

/// Serves a request, given the routes for its path. `routes` is empty for an unknown path.
async fn dispatch(routes: &'static [Route], mut request: Request<Body>) -> Response<Body> {
    let session: Session =
        request.extensions_mut().remove().expect("`serve` should have attached a `Session` to the request");
    let routes = if routes.iter().all(|route| session.serves(route.audience)) { routes } else { &[] };
    let route = routes.iter().find(|route| route.methods().any(|method| method == request.method()));
    let (is_head, is_data) = (request.method() == Method::HEAD, request.uri().path().starts_with(DATA));
    let is_observer = session.is_observer;
    let admit = Admit {
        label: METRIC_LABEL,
        audience: route.map_or(Public, |route| route.audience),
        is_stream: route.is_some_and(|route| route.kind == Kind::Stream),
        extra_bytes: 0,
    };
    let handler = |mut call: Call, parts: Parts, body| async move {
        if (is_data || !parts.method.is_safe())
            && !routes.is_empty()
            && is_foreign(&parts.headers, &parts.uri)
        {
            return Err(foreign_origin());
        }
        let Some(route) = route else { return Ok(no_route(routes, &parts, is_observer)) };
        check_headers(route, &parts.headers)?;
        match body::read(&mut call, route.body, &parts, body).await {
            Ok(body) => (route.handler)(call, parts, body).await,
            Err(error) => Ok(body::error_response(&error)),
        }
    };
    let Served { mut response, reservation } =
        session.exchange(admit, None, request, error_response, handler).await;
    if let Some(reservation) = reservation {
        response.extensions_mut().insert(reservation);
    }
    if is_data {
        // Browsers must not cache a value, sniff it as HTML or script, or expose it to another origin.
        let headers = response.headers_mut();
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    }
    if is_head { respond::without_body(response) } else { response }
}

/// Rejects a write that has a header or a body that its route does not support. Silently ignoring, for example,
/// `If-Match` would apply a different write than the client intended.
fn check_headers(route: &Route, headers: &HeaderMap) -> Result<(), Error> {
    if route.method.is_safe() {
        return Ok(());
    }
    let is_conditional = route.kind == Kind::Conditional;
    for (name, is_supported) in [
        (&IF_MATCH, is_conditional),
        (&IF_NONE_MATCH, is_conditional),
        (&IF_UNMODIFIED_SINCE, is_conditional),
        (&CONTENT_RANGE, false),
        (&CONTENT_ENCODING, headers.get(CONTENT_ENCODING).is_none_or(|encoding| encoding == "identity")),
        (&HeaderName::from_static("idempotency-key"), is_conditional || route.kind == Kind::Idempotent),
    ] {
        if headers.contains_key(name) && !is_supported {
            return Err(Error::invalid(format!(
                "header {name} is not supported for this request: remove it"
            )));
        }
    }
    let has_body = headers.contains_key(TRANSFER_ENCODING)
        || headers.get(CONTENT_LENGTH).is_some_and(|length| length != "0");
    if has_body && route.body == Empty {
        return Err(Error::invalid(
            "this endpoint takes no request body: use query parameters, such as ?to=n2 or ?ttl_ms=10000",
        ));
    }
    Ok(())
}

fn no_route(routes: &[Route], parts: &Parts, is_observer: bool) -> Response<Body> {
    let path = parts.uri.path();
    if !routes.is_empty() {
        let allowed = routes.iter().flat_map(Route::methods).map(|method| method.to_string());
        let allowed = allowed.collect::<Vec<_>>().join(", ");
        let message =
            format!("{} is not allowed here, only {allowed}", quote(parts.method.as_str()).trim_matches('"'));
        let mut response = error_response(&Error::rejected(Reason::UnknownMethod, message));
        *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        response
            .headers_mut()
            .insert(ALLOW, HeaderValue::try_from(allowed).expect("HTTP method names must be ASCII"));
        return response;
    }
    if grpc::is_method(path) && !is_observer {
        let message =
            "this path is a gRPC method: use content type application/grpc, or the HTTP API under /v1/\n";
        return respond::text(StatusCode::UNSUPPORTED_MEDIA_TYPE, message.to_owned());
    }
    let message = if is_observer {
        let served = ROUTES.iter().filter(|route| matches!(route.audience, Observers | Probes));
        let paths: Vec<_> = served.map(|route| route.path).collect();
        format!("only {} are served on this port (metrics listener)", paths.join(", "))
    } else {
        format!("no such path: {}", quote(path))
    };
    error_response(&Error::new(Reason::NotFound, message))
}

/// Whether this is a cross-origin browser request. The other site could not read the response, but it must also be
/// prevented from changing anything (CSRF).
pub fn is_foreign(headers: &HeaderMap, uri: &Uri) -> bool {
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    if let Some(site) = text(const { HeaderName::from_static("sec-fetch-site") }) {
        return site != "same-origin" && site != "none";
    }
    // Browsers omit `Sec-Fetch-Site` for sites without TLS, so compare `Origin` with the host.
    let host = uri.authority().map(Authority::as_str).or_else(|| text(HOST));
    text(ORIGIN).is_some_and(|origin| origin.split_once("://").map(|(_, site)| site) != host)
}

/// Returns the error with which a cross-origin browser request is rejected. See [`is_foreign`].
pub fn foreign_origin() -> Error {
    Error::rejected(Reason::ForbiddenOrigin, "cross-origin requests are not allowed")
}
