//! etcd's methods over gRPC. The transport is that of [`lograft_api::grpc`]; the errors and metrics are etcd's.

use axum::body::Body;
use axum::http::{Request, Response};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_api::error::ToStatus;
use lograft_api::grpc::run;
use lograft_api::method::Kind;
use lograft_api::{Served, Session};
use lograft_service::{Error, Reason};

use crate::error::Failure;
use crate::methods::{METHODS, Method};
use crate::{admit, metrics, not_offered};

pub(crate) fn serve(session: Session, request: Request<Body>) -> BoxFuture<'static, Served> {
    let path = request.uri().path();
    let method = find(path);
    let found = method.ok_or_else(|| not_offered(path));
    let admit = admit(method, request.headers());

    // Even on a starting node, only "no leader" makes etcd's clients report that their leases are not renewed.
    let renews_strictly = admit.requires_leader && path.ends_with("/LeaseKeepAlive");
    let render = move |error: &Error| {
        if renews_strictly && error.reason == Reason::NoLeader {
            return error_response(method, &Error::leader_required());
        }
        error_response(method, error)
    };

    let metrics = session.metrics().etcd().cloned();
    let serve = |request| {
        session.exchange(admit, request, render, |call, parts, body| run(found, call, parts, body)).boxed()
    };
    match metrics.zip(method) {
        Some((metrics, method)) => metrics::measure(metrics, method, request, serve),
        None => serve(request),
    }
}

/// Returns the response to a request that the port rejects before routing it, in a form that its client will retry.
pub(crate) fn rejection(path: &str, error: &Error) -> Response<Body> {
    const WRITES: [&str; 5] = ["/Put", "/DeleteRange", "/Txn", "/LeaseGrant", "/LeaseRevoke"];
    if WRITES.iter().any(|method| path.ends_with(method)) {
        return Failure::for_write(error.clone()).status().into_http();
    }
    error_response(find(path), error)
}

/// Returns the response to a request that failed before it reached its handler.
fn error_response(method: Option<&Method>, error: &Error) -> Response<Body> {
    let is_stream = method.is_some_and(|method| method.kind == Kind::Bidirectional);
    let failure = if is_stream { Failure::for_stream(error.clone()) } else { error.clone().into() };
    failure.status().into_http()
}

fn find(path: &str) -> Option<&'static Method> {
    METHODS.iter().find(|method| method.path == path)
}
