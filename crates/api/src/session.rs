//! The state of a port and of its connections, which all front ends share.

use std::fmt::Debug;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::Response;
use futures_util::future::BoxFuture;
use lograft_node::{Header, MemberStatus};
use lograft_service::{Admission, Connection, Remote, Reservation, Service};
use lograft_telemetry::metrics::Metrics;
use tonic::service::Routes;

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

    /// Fetches the accesses that `member` has sampled, as the response's `keys`, or returns an error message.
    fn traffic(
        &self,
        own: Header,
        member: MemberStatus,
    ) -> BoxFuture<'static, Result<lograft_proto::v1::TopResponse, String>>;
}

/// The gRPC and HTTP front ends of one port. Each port has its own admission control.
#[derive(Debug)]
pub struct FrontEnd {
    pub(crate) service: Service,
    pub(crate) admission: Arc<Admission>,
    pub(crate) peers: Arc<dyn PeerStatus>,
    /// gRPC health and reflection.
    pub(crate) standard_services: Routes,
    pub(crate) http: Router,
}

/// One connection to a [`FrontEnd`].
#[derive(Clone, Debug)]
pub struct Session {
    pub(crate) front_end: Arc<FrontEnd>,
    pub(crate) connection: Arc<Connection>,
    /// Whether the connection is to the metrics listener, which serves only status, metrics and probes.
    pub is_observer: bool,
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
    /// The port's admission control.
    pub const fn admission(&self) -> &Arc<Admission> {
        &self.admission
    }

    /// The node's metrics.
    pub fn metrics(&self) -> &Metrics {
        self.service.handle().metrics()
    }

    /// Registers a new connection.
    pub fn connect(self: &Arc<Self>, mut remote: Remote) -> Session {
        remote.is_private |= self.service.settings().allows_plaintext_auth;
        let is_observer = remote.is_observer;
        Session { front_end: Arc::clone(self), connection: self.admission.connect(remote), is_observer }
    }
}

impl Session {
    /// The node's metrics.
    pub fn metrics(&self) -> &Metrics {
        self.front_end.metrics()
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
