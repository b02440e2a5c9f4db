//! The front ends of the client port: [`grpc`], [`http`] and [`etcd`].
//!
//! A front end converts between its wire format and the domain types of [`lograft_service`], which provides
//! authentication, authorization, auditing and memory limits. The `methods` module lists the gRPC methods of both
//! Lograft's API and etcd's, and [`http`] lists its routes. gRPC and HTTP share the conversions in the `v1` module.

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
mod method;
mod methods;
mod output;
mod rate_limit;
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

pub use etcd::gateway::GatewayInput;
use method::Api;
pub use session::{FrontEnd, PeerStatus, Served, Session, WholeFrames};
pub use v1::{node_samples, rate_limit_rows, status_response, top_rows};

impl FrontEnd {
    /// Creates the front ends of a port.
    pub fn new(service: Service, peers: Arc<dyn PeerStatus>, etcd_version: String) -> Arc<Self> {
        service.handle().metrics().etcd().inspect(|metrics| etcd::metrics::register(metrics));
        Arc::new(Self {
            admission: service.new_admission(),
            standard_services: grpc::client_port_services(service.clone()),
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
        let api = if self.is_observer { Api::Lograft } else { api(&request) };
        match api {
            _ if grpc::is_grpc(&request) => grpc::serve(self.clone(), api, request),
            Api::Lograft => http::serve(self.clone(), request),
            Api::Etcd => etcd::gateway::serve(self.clone(), request),
        }
    }
}

/// The error as a response in the protocol of `request`.
pub fn error_response<B>(request: &Request<B>, error: &Error) -> Response<Body> {
    let api = api(request);
    match api {
        _ if grpc::is_grpc(request) => grpc::rejection(api, request.uri().path(), error),
        Api::Lograft => http::error_response(error),
        Api::Etcd => etcd::gateway::error_response(error),
    }
}

fn api<B>(request: &Request<B>) -> Api {
    if etcd::is_etcd_path(request.uri().path()) { Api::Etcd } else { Api::Lograft }
}

/// Every value of the label `method` in the request metrics.
pub fn metric_labels() -> impl Iterator<Item = &'static str> {
    methods::METHODS.iter().map(|method| method.label).chain([http::METRIC_LABEL])
}
