//! The front ends of the client port: [`grpc`], [`http`] and [`etcd`].
//!
//! A front end declares a table of its methods and converts between its wire format and the domain types of
//! [`lograft_service`], which provides authentication, authorization, auditing and memory limits. The first two use
//! the messages of `lograft.v1`, so they share the conversions in the `v1` module.

#![forbid(unsafe_code)]

mod call;
mod decode_guard;
mod error;
pub mod etcd;
#[cfg(any(test, fuzzing, feature = "testing"))]
#[doc(hidden)]
pub mod fuzzing;
pub mod grpc;
pub mod http;
mod session;
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod v1;

use std::sync::Arc;

use axum::body::Body;
use axum::http::{Request, Response};
use futures_util::future::BoxFuture;
use lograft_service::{Admission, Error, Service};

pub use session::{FrontEnd, PeerStatus, Served, Session, WholeFrames};
pub use v1::{node_samples, status_response};

impl FrontEnd {
    /// Creates the front ends of a port.
    pub fn new(service: Service, peers: Arc<dyn PeerStatus>, etcd_version: String) -> Arc<Self> {
        Arc::new(Self {
            admission: Admission::new(service.limits()),
            standard_services: grpc::client_port_services(service.handle().clone()),
            http: http::router(),
            service,
            peers,
            etcd_version,
        })
    }
}

impl Session {
    /// Serves one request.
    pub fn serve(&self, request: Request<Body>) -> BoxFuture<'static, Served> {
        if etcd::is_etcd(request.uri().path()) && !self.is_observer {
            etcd::serve(self.clone(), request)
        } else if grpc::is_grpc(&request) {
            grpc::serve(self.clone(), request)
        } else {
            http::serve(self.clone(), request)
        }
    }
}

/// The error as a response in the protocol of `request`.
pub fn error_response<B>(request: &Request<B>, error: &Error) -> Response<Body> {
    if etcd::is_etcd(request.uri().path()) {
        etcd::error_response(request, error)
    } else if grpc::is_grpc(request) {
        grpc::error_response(error)
    } else {
        http::error_response(error)
    }
}

/// Every value of the label `method` in the request metrics.
pub fn metric_labels() -> impl Iterator<Item = &'static str> {
    grpc::metric_labels().chain(etcd::metric_labels()).chain([http::METRIC_LABEL])
}
