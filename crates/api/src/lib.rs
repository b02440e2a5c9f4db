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
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod v1;

use std::fmt::Debug;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, Response};
use futures_util::future::BoxFuture;
use lograft_node::{Header, MemberStatus};
use lograft_service::{Admission, Connection, Error, Remote, Reservation, Service};
use tonic::service::Routes;

pub use v1::{node_samples, status_response};

/// Fetches the status of other members, for `Cluster.Status` with `others` and for `Cluster.Samples`.
pub trait PeerStatus: Debug + Send + Sync {
    /// Fetches the status of `member`, or returns an error message. `own` identifies this node.
    fn status(
        &self,
        own: Header,
        member: MemberStatus,
    ) -> BoxFuture<'static, Result<lograft_proto::v1::StatusResponse, String>>;

    /// Fetches what `member` has recorded after `since_ms` (Unix time), or returns an error message.
    fn samples(
        &self,
        own: Header,
        member: MemberStatus,
        since_ms: u64,
    ) -> BoxFuture<'static, Result<lograft_proto::v1::NodeSamples, String>>;
}

/// The gRPC and HTTP front ends of one port. Each port has its own admission control.
#[derive(Debug)]
pub struct FrontEnd {
    service: Service,
    admission: Arc<Admission>,
    peers: Arc<dyn PeerStatus>,
    /// gRPC health and reflection.
    standard_services: Routes,
    http: Router,
    /// The version that etcd's API reports.
    etcd_version: String,
}

/// One connection to a [`FrontEnd`].
#[derive(Clone, Debug)]
pub struct Session {
    front_end: Arc<FrontEnd>,
    connection: Arc<Connection>,
    is_observer: bool,
}

/// A response and its memory reservation.
#[derive(Debug)]
pub struct Served {
    /// The response, whose body may still be streaming.
    pub response: Response<Body>,
    /// The memory reservation, to be held until the response is fully written or dropped. `None` if the request was not
    /// admitted.
    pub reservation: Option<Reservation>,
}

/// A response extension: over HTTP/1.1, each frame of the body must be sent as exactly one chunk.
#[derive(Clone, Copy, Debug)]
pub struct WholeFrames;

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

    /// The port's admission control.
    pub const fn admission(&self) -> &Arc<Admission> {
        &self.admission
    }

    /// Registers a new connection.
    pub fn connect(self: &Arc<Self>, remote: Remote) -> Session {
        let is_observer = remote.is_observer;
        Session { front_end: Arc::clone(self), connection: self.admission.connect(remote), is_observer }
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

    /// Whether the connection is at its limit of concurrent requests: see [`Connection::is_saturated`].
    pub fn is_saturated(&self) -> bool {
        self.connection.is_saturated()
    }

    /// Reports input from the client: see [`Connection::record_input`].
    pub fn record_input(&self, bytes: usize, frames: usize) {
        self.connection.record_input(bytes, frames);
    }

    /// Reports that the connection is closing gracefully: see [`Connection::begin_close`].
    pub fn begin_close(&self) {
        self.connection.begin_close();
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
