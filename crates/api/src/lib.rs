//! Lograft's own front ends on the client port: [`grpc`] and [`http`].
//!
//! A front end converts between its wire format and the domain types of [`lograft_service`], which provides
//! authentication, authorization, auditing and memory limits. The [`mod@methods`] module lists the gRPC methods, and
//! [`http`] lists its routes. Both share the conversions in the `v1` module.
//!
//! The public modules are a transport that other front ends can use too.

#![forbid(unsafe_code)]

pub mod call;
pub mod decode_guard;
pub mod error;
#[cfg(any(test, fuzzing, feature = "testing"))]
#[doc(hidden)]
pub mod fuzzing;
pub mod grpc;
pub mod http;
pub mod method;
pub mod methods;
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
use lograft_service::{Error, Service};
use tonic::service::Routes;

pub use session::{FrontEnd, PeerStatus, Served, Session, WholeFrames};
pub use v1::{consistency, node_samples, rate_limit_rows, status_response, top_rows};

impl FrontEnd {
    /// Creates the front ends of a port. See [`grpc::client_port_services`] for `standard_services`.
    pub fn new(service: Service, peers: Arc<dyn PeerStatus>, standard_services: Routes) -> Arc<Self> {
        Arc::new(Self {
            admission: service.new_admission(),
            standard_services,
            http: http::router(),
            service,
            peers,
        })
    }
}

impl Session {
    /// Serves one request.
    pub fn serve(&self, request: Request<Body>) -> BoxFuture<'static, Served> {
        if grpc::is_grpc(&request) {
            grpc::serve(self.clone(), request)
        } else {
            http::serve(self.clone(), request)
        }
    }
}

/// The error as a response in the protocol of `request`.
pub fn error_response<B>(request: &Request<B>, error: &Error) -> Response<Body> {
    if grpc::is_grpc(request) { grpc::error_response(error) } else { http::error_response(error) }
}

/// Every value of the label `method` in the request metrics.
pub fn metric_labels() -> impl Iterator<Item = &'static str> {
    methods::METHODS.iter().map(|method| method.label).chain([http::METRIC_LABEL])
}
