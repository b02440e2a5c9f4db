//! The HTTP/JSON API on the client port, for curl and other clients without gRPC.
//!
//! `docs/reference/http-api.md` documents the API for users. A test checks that it lists every row of [`ROUTES`].
//! Handlers convert a request to the same `v1` message that gRPC uses, so both APIs share validation and errors.

pub mod body;
mod cluster;
mod condition;
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod fuzzing;
mod history;
mod import;
mod keys;
mod leases;
mod openapi;
mod operations;
pub(crate) mod probes;
mod query;
pub mod respond;
mod schemas;
#[cfg(test)]
mod tests;
mod txn;
mod ui;
mod watch;

use axum::Router;
use axum::body::Body;
use axum::http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HOST, IF_MATCH,
    IF_NONE_MATCH, IF_UNMODIFIED_SINCE, ORIGIN, TRANSFER_ENCODING, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use axum::routing::any;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_service::{Error, Metering, Reason, quote};
use prost::Message;
use serde::Serialize;
use tonic::codegen::Service as _;

use crate::call::Audience::{self, Observers, Probes, Public, Users};
use crate::call::{Admit, Call, authorization};
use crate::methods;
use crate::session::{Served, Session};
use body::BodyLimit::{self, Document, Empty, Request as WholeRequest, Value};
use operations::Operation;
use query::Query;

pub use probes::probe_before_serving;
pub use respond::error_response;

/// The value of the `method` label in the metrics of all HTTP requests.
pub(crate) const METRIC_LABEL: &str = "http";

/// The path prefix of the data API. Under this prefix, cross-origin browser requests are rejected even if they only
/// read, because some reads, such as backups, are expensive.
const DATA: &str = "/v1/";

/// A POST with this header stands for the method that it names, and has query parameters as its body. Two long keys do
/// not fit into the head of a request.
const METHOD_OVERRIDE: &str = "x-http-method-override";

type HandlerResult = Result<Response<Body>, Error>;

/// An HTTP route with its admission policy, body limit, interface and handler.
struct Route {
    path: &'static str,
    method: Method,
    kind: Kind,
    audience: Audience,
    body: BodyLimit,
    operation: &'static Operation,
    handler: fn(Call, Parts, Query, Bytes) -> BoxFuture<'static, HandlerResult>,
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
    ($($method:ident $path:literal: $kind:ident, $audience:expr, $body:expr, $operation:ident =>
       $($handler:ident)::+ $(($run:path))?;)*) => {
        [$(Route {
            path: $path,
            method: Method::$method,
            kind: Kind::$kind,
            audience: $audience,
            body: $body,
            operation: &operations::$operation,
            handler: |call, parts, query, body| {
                $($handler)::+(call, parts, query, body $(, &operations::$operation, $run)?).boxed()
            },
        },)*]
    };
}

/// Every HTTP route. Rows with the same path must be adjacent. The router matches the raw path, so it does not confuse
/// `a%2Fb`, `a/b` and `a//b`.
static ROUTES: &[Route] = &routes! {
    GET "/v1/kv/{*key}": Plain, Users, Empty, GET => keys::get;
    PUT "/v1/kv/{*key}": Conditional, Users, Value, SET => keys::put;
    DELETE "/v1/kv/{*key}": Conditional, Users, Empty, DELETE => keys::delete;
    // These routes match the empty key, so that the handler can reject it as invalid.
    GET "/v1/kv/": Plain, Users, Empty, GET => keys::get;
    PUT "/v1/kv/": Conditional, Users, Value, SET => keys::put;
    DELETE "/v1/kv/": Conditional, Users, Empty, DELETE => keys::delete;
    GET "/v1/kv": Plain, Users, Empty, LIST => keys::list;
    DELETE "/v1/kv": Idempotent, Users, Empty, DELETE_RANGE => txn::delete_range;
    POST "/v1/txn": Idempotent, Users, WholeRequest, TXN => txn::txn;
    POST "/v1/apply": Idempotent, Users, WholeRequest, APPLY => schemas::apply;
    POST "/v1/import": Plain, Users, WholeRequest, IMPORT => import::files;
    POST "/v1/copy": Plain, Users, WholeRequest, COPY => import::copy;
    GET "/v1/schemas": Plain, Users, Empty, SCHEMAS => unary(Call::schemas);
    PUT "/v1/schemas": Plain, Users, Value, SET_SCHEMA => schemas::set;
    DELETE "/v1/schemas": Plain, Users, Empty, DELETE_SCHEMA => schemas::delete;
    POST "/v1/describe": Plain, Users, WholeRequest, DESCRIBE => schemas::describe;
    GET "/v1/rollout": Plain, Users, Empty, ROLLOUT => unary(Call::rollout);
    GET "/v1/watch": Stream, Users, Empty, WATCH => watch::get;
    GET "/v1/tree": Plain, Users, Empty, TREE => unary(Call::tree);
    GET "/v1/usage": Plain, Users, Empty, USAGE => unary(Call::usage);
    GET "/v1/search": Plain, Users, Empty, SEARCH => unary(Call::search);
    GET "/v1/history": Plain, Users, Empty, CHANGES => history::changes;
    GET "/v1/history/status": Plain, Users, Empty, HISTORY_STATUS => unary(Call::history_status);
    POST "/v1/history/limit": Plain, Users, Empty, HISTORY_LIMIT => history::set_limit;
    POST "/v1/history/compact": Plain, Users, Empty, COMPACT => unary(Call::compact);
    GET "/v1/diff": Plain, Users, Empty, DIFF => history::diff;
    POST "/v1/undo": Stream, Users, Empty, UNDO => history::undo;
    GET "/v1/leases": Plain, Users, Empty, LEASES => unary(Call::leases);
    POST "/v1/leases": Plain, Users, Empty, GRANT => unary(Call::grant);
    GET "/v1/leases/{*id}": Plain, Users, Empty, TIME_TO_LIVE => leases::time_to_live;
    POST "/v1/leases/{*id}": Plain, Users, Empty, KEEP_ALIVE => leases::keep_alive;
    DELETE "/v1/leases/{*id}": Plain, Users, Empty, REVOKE => leases::revoke;
    GET "/v1/ttls": Plain, Users, Empty, LIST_TTLS => unary(Call::list_ttls);
    GET "/v1/ttl/{*key}": Plain, Users, Empty, KEY_TTL => leases::key_ttl;
    POST "/v1/ttl/{*key}": Plain, Users, Empty, RENEW_KEY => leases::renew_key;
    GET "/v1/locks": Plain, Users, Empty, LOCKS => unary(Call::locks);
    GET "/v1/whoami": Plain, Users, Empty, WHO_AM_I => unary(Call::who_am_i);
    POST "/v1/login": Plain, Public, Document, LOGIN => cluster::login;
    POST "/v1/logout": Plain, Users, Empty, LOGOUT => unary(Call::logout);
    POST "/v1/password": Plain, Users, Document, CHANGE_PASSWORD => cluster::change_password;
    GET "/v1/providers": Plain, Public, Empty, PROVIDERS => unary(Call::providers);
    POST "/v1/sign-in": Plain, Public, Document, SIGN_IN => cluster::sign_in;
    GET "/v1/auth": Plain, Users, Empty, SHOW_AUTH => unary(Call::show_auth);
    POST "/v1/auth": Plain, Users, Document, CHANGE_AUTH => cluster::change_auth;
    GET "/v1/members": Plain, Users, Empty, MEMBERS => unary(Call::member_list);
    POST "/v1/members": Plain, Users, Document, CHANGE_MEMBERS => cluster::change_members;
    POST "/v1/leader": Plain, Users, Empty, TRANSFER => unary(Call::transfer_leadership);
    POST "/v1/upgrade/finalize": Plain, Users, Empty, FINALIZE_UPGRADE => unary(Call::finalize_upgrade);
    POST "/v1/snapshot": Plain, Users, Empty, SNAPSHOT => unary(Call::snapshot);
    POST "/v1/verify": Plain, Users, Empty, VERIFY => unary(Call::verify);
    GET "/v1/backup": Stream, Users, Empty, BACKUP => cluster::backup;
    GET "/v1/cluster": Plain, Users, Empty, CLUSTER => probes::cluster;
    GET "/v1/samples": Plain, Users, Empty, SAMPLES => unary(Call::samples);
    GET "/v1/top": Plain, Users, Empty, TOP => unary(Call::top);
    GET "/v1/status": Plain, Observers, Empty, STATUS => unary(Call::status);
    GET "/v1/openapi.json": Plain, Public, Empty, OPENAPI => openapi::get;
    GET "/metrics": Plain, Observers, Empty, METRICS => probes::metrics;
    GET "/version": Plain, Probes, Empty, VERSION => probes::version;
    GET "/livez": Plain, Probes, Empty, LIVEZ => probes::probe;
    GET "/livez/{*check}": Plain, Probes, Empty, LIVEZ_CHECK => probes::probe;
    GET "/readyz": Plain, Probes, Empty, READYZ => probes::probe;
    GET "/readyz/{*check}": Plain, Probes, Empty, READYZ_CHECK => probes::probe;
    GET "/health": Plain, Probes, Empty, HEALTH => probes::probe;
    GET "/": Plain, Public, Empty, ROOT_REDIRECT => ui::redirect;
    GET "/ui": Plain, Public, Empty, CONSOLE_REDIRECT => ui::redirect;
    GET "/ui/": Plain, Public, Empty, CONSOLE => ui::get;
    GET "/ui/{*file}": Plain, Public, Empty, CONSOLE_FILE => ui::get;
};

impl Route {
    fn methods(&self) -> impl Iterator<Item = Method> {
        let head = (self.method == Method::GET && self.kind != Kind::Stream).then_some(Method::HEAD);
        [self.method.clone()].into_iter().chain(head)
    }
}

/// The method and the path of every route.
#[cfg(any(test, feature = "testing"))]
pub fn paths() -> impl Iterator<Item = (Method, &'static str)> {
    ROUTES.iter().map(|route| (route.method.clone(), route.path))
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
    let is_data = request.uri().path().starts_with(DATA);
    let may_override = is_data && request.method() == Method::POST && !session.is_observer;
    let overridden = if may_override { request.headers().get(METHOD_OVERRIDE) } else { None };
    let route = match overridden {
        Some(method) => routes.iter().find(|route| route.body == Empty && method == route.method.as_str()),
        None => routes.iter().find(|route| route.methods().any(|method| method == request.method())),
    };
    let is_overridden = overridden.is_some();
    let is_head = request.method() == Method::HEAD;
    let is_observer = session.is_observer;
    let has_public_metrics = session.front_end.service.settings().has_public_metrics;
    let audience = match route {
        // A scrape that needs no login must not wait for a leader to confirm its credentials.
        Some(route) if has_public_metrics && route.path == "/metrics" => Probes,
        Some(route) => route.audience,
        None => Public,
    };
    let admit = Admit {
        label: METRIC_LABEL,
        audience,
        metering: route.map_or(Metering::Request, |route| audience.metering(route.operation.metering)),
        is_stream: route.is_some_and(|route| route.kind == Kind::Stream),
        extra_bytes: 0,
        timeout: None,
        requires_leader: false,
        authorization,
    };
    let handler = |mut call: Call, parts: Parts, body| async move {
        if (is_data || !parts.method.is_safe())
            && !routes.is_empty()
            && is_foreign(&parts.method, &parts.headers, &parts.uri)
        {
            return Err(foreign_origin());
        }
        let Some(route) = route else { return Ok(no_route(routes, &parts, is_observer)) };
        let limit = if is_overridden { Document } else { route.body };
        check_headers(route, limit, &parts.headers)?;
        let body = match body::read(&mut call, limit, &parts, body).await {
            Ok(body) => body,
            Err(error) => return Ok(body::error_response(&error)),
        };

        let known = route.operation.parameters;
        let query = if is_overridden {
            Query::parse_with_body(parts.uri.query(), &body, known)?
        } else {
            Query::parse(parts.uri.query().filter(|_| !route.operation.ignores_query()), known)?
        };
        (route.handler)(call, parts, query, body).await
    };
    let Served { mut response, reservation } =
        session.exchange(admit, request, error_response, handler).await;
    if let Some(reservation) = reservation {
        response.extensions_mut().insert(reservation);
    }
    if is_data {
        protect_from_browsers(response.headers_mut());
    }
    if is_head { respond::without_body(response) } else { response }
}

/// Serves a route whose parameters are the fields of a gRPC request, with the handler of that method.
async fn unary<Req: Message + Default, Resp: Message + Serialize + 'static, F>(
    call: Call,
    _: Parts,
    query: Query,
    _: Bytes,
    operation: &Operation,
    handler: impl FnOnce(Call, Req) -> F,
) -> HandlerResult
where
    F: Future<Output = Result<Resp, Error>>,
{
    let response = handler(call.clone(), query.request(operation)?).await?;
    Ok(respond::long(&call, response).await)
}

/// Adds the headers that forbid browsers to cache a value, sniff it as HTML or script, or expose it to another origin.
pub fn protect_from_browsers(headers: &mut HeaderMap) {
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
}

/// Rejects a write that has a header or a body that its route does not support. Silently ignoring, for example,
/// `If-Match` would apply a different write than the client intended.
fn check_headers(route: &Route, limit: BodyLimit, headers: &HeaderMap) -> Result<(), Error> {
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
    if has_body && limit == Empty {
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
    if methods::find(path).is_some() && !is_observer {
        let message =
            "this path is a gRPC method: use content type application/grpc, or the HTTP API under /v1/";
        let mut response = error_response(&Error::invalid(message));
        *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        return response;
    }
    let message = if is_observer {
        let served = ROUTES.iter().filter(|route| matches!(route.audience, Observers | Probes));
        let paths: Vec<_> = served.map(|route| route.path).filter(|path| !path.contains('{')).collect();
        format!("only {} are served on this port (metrics listener)", paths.join(", "))
    } else {
        format!("no such path: {}", quote(path))
    };
    error_response(&Error::new(Reason::NotFound, message))
}

/// Whether this is a cross-origin browser request. The other site could not read the response, but it must also be
/// prevented from changing anything (CSRF).
pub fn is_foreign(method: &Method, headers: &HeaderMap, uri: &Uri) -> bool {
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    if let Some(site) = text(const { HeaderName::from_static("sec-fetch-site") }) {
        return site != "same-origin" && site != "none";
    }
    // Browsers omit `Sec-Fetch-Site` for sites without TLS, which leaves only `Origin`.
    let Some(origin) = text(ORIGIN) else { return false };
    let Some((_, site)) = origin.split_once("://") else { return true };
    // A browser sends these requests to another origin only after a CORS preflight, which a node grants only to
    // the origins of `--cors`. So they may be served even if a proxy has replaced `Host`.
    let is_json = text(CONTENT_TYPE).is_some_and(|kind| kind.split(';').next() == Some("application/json"));
    let needs_preflight = matches!(*method, Method::PUT | Method::DELETE) || is_json;
    !needs_preflight && Some(site) != uri.authority().map(Authority::as_str).or_else(|| text(HOST))
}

/// Returns the error with which a cross-origin browser request is rejected. See [`is_foreign`].
pub fn foreign_origin() -> Error {
    let message = "this origin is not allowed: see `lograft help http-api`, \"Cross-origin requests\"";
    Error::rejected(Reason::ForbiddenOrigin, message)
}
