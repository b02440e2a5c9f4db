//! Listening ports for a mock node with scripted responses, so that tests can use real connections.
#![cfg_attr(not(test), expect(dead_code, reason = "other crates need only plain client ports"))]

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http;
use lograft_actor::NodeHandle;
use lograft_api::FrontEnd;
use lograft_api::testing::{Isolated, config};
use lograft_node::config::limits::Limits;
use lograft_service::{Remote, ServiceConfig};
use lograft_types::ClusterId;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;

#[cfg(test)]
use crate::port::connection::Timeouts;
use crate::port::peer_routes::{for_peers, peer_port_services};
use crate::port::{self, Audience, Grace, Routes};
use crate::tls::Tls;
use lograft_actor::testing::{Script, node};
use lograft_admission::connections::ConnectionLimits;
use lograft_net::Listener;

/// The loopback address with an ephemeral port.
const ANY_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

/// The shutdown grace period: longer than any request of a test takes.
const GRACE: Grace = Grace(Duration::from_secs(30));

/// The connection limit: higher than any test needs.
const MAX_CONNECTIONS: usize = 1000;

/// The client port of a scripted node.
pub struct Port {
    /// The address that the port listens on.
    pub address: SocketAddr,
    /// The script that determines the mock node's responses.
    pub script: Script,
    pub(crate) handle: NodeHandle,
    /// The client API; `None` on the peer port.
    front_end: Option<Arc<FrontEnd>>,
    stop: Option<oneshot::Sender<()>>,
    server: JoinHandle<()>,
}

impl Port {
    /// Opens a client port on an ephemeral port number.
    pub async fn open(limits: Limits) -> Self {
        Self::open_client(limits, ANY_ADDRESS, MAX_CONNECTIONS, |port| port).await
    }

    /// Opens a port for this many connections, with these time limits.
    #[cfg(test)]
    pub(crate) async fn open_with(limits: Limits, connections: usize, timeouts: Timeouts) -> Self {
        let configure =
            |port: port::Port| port.with_timeouts(timeouts).with_cluster(lograft_actor::testing::CLUSTER);
        Self::open_client(limits, ANY_ADDRESS, connections, configure).await
    }

    /// Opens the port of a node of this cluster.
    pub async fn open_in(cluster: ClusterId) -> Self {
        Self::open_in_at(cluster, ANY_ADDRESS).await
    }

    /// Opens the port of a node of this cluster at this address.
    pub async fn open_in_at(cluster: ClusterId, address: SocketAddr) -> Self {
        Self::open_client(Limits::default(), address, MAX_CONNECTIONS, |port| port.with_cluster(cluster))
            .await
    }

    /// Opens a port with TLS.
    pub(crate) async fn open_tls(tls: Arc<Tls>) -> Self {
        Self::open_client(Limits::default(), ANY_ADDRESS, MAX_CONNECTIONS, |port| {
            port.with_socket(port::SocketSettings { tls: Some(tls), ..Default::default() })
        })
        .await
    }

    /// Opens a port with TLS on which every connection is beyond the limit.
    pub(crate) async fn open_full_tls(tls: Arc<Tls>) -> Self {
        Self::open_client(Limits::default(), ANY_ADDRESS, 0, |port| {
            port.with_socket(port::SocketSettings { tls: Some(tls), ..Default::default() })
        })
        .await
    }

    /// Opens the client port of a service with this configuration.
    pub(crate) async fn open_service(config: ServiceConfig, script: Script) -> Self {
        Self::open_api(config, script, ANY_ADDRESS, |routes| {
            port::Port::new(Audience::Clients, routes, MAX_CONNECTIONS, GRACE)
        })
        .await
    }

    /// Opens this node's metrics port, with the connection limit that results from 1024 file descriptors.
    pub(crate) async fn open_for_observers(&self) -> Self {
        let connections = ConnectionLimits::new(1024, None, true).peers;
        let routes = Routes::Api(self.front_end.clone().expect("must be a client port"));
        let port = port::Port::new(Audience::Observers, routes, connections, GRACE);
        Self::serve(self.handle.clone(), self.script.clone(), self.front_end.clone(), port, ANY_ADDRESS).await
    }

    /// A peer port whose peer service answers no request.
    pub(crate) async fn open_peers(limits: Limits) -> Self {
        let (handle, script) = node(limits);
        let port = port::Port::new(
            Audience::Peers,
            for_peers(peer_port_services(handle.clone()).add_service(NoRaft)),
            MAX_CONNECTIONS,
            GRACE,
        );
        Self::serve(handle, script, None, port, ANY_ADDRESS).await
    }

    async fn open_client(
        limits: Limits,
        address: SocketAddr,
        connections: usize,
        configure: impl FnOnce(port::Port) -> port::Port,
    ) -> Self {
        let (handle, script) = node(limits);
        Self::open_api(config(handle), script, address, |routes| {
            configure(port::Port::new(Audience::Clients, routes, connections, GRACE))
        })
        .await
    }

    async fn open_api(
        config: ServiceConfig,
        script: Script,
        address: SocketAddr,
        port: impl FnOnce(Routes) -> port::Port,
    ) -> Self {
        let handle = config.handle.clone();
        let front_end = super::apis::front_end(lograft_service::Service::new(config), Arc::new(Isolated));
        // A new service sends a read barrier before its first request. Trigger it here, so that tests do not see it.
        let remote = Remote { address: None, certificate_name: None, is_private: true, is_observer: false };
        let read = http::Request::get("/v1/kv/k?serializable=true").body(axum::body::Body::empty()).unwrap();
        front_end.connect(remote).serve(read).await;
        script.clear_seen();
        let port = port(Routes::Api(Arc::clone(&front_end)));
        Self::serve(handle, script, Some(front_end), port, address).await
    }

    async fn serve(
        handle: NodeHandle,
        script: Script,
        front_end: Option<Arc<FrontEnd>>,
        port: port::Port,
        address: SocketAddr,
    ) -> Self {
        let listener = Listener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let server = tokio::spawn(port::serve(Box::new(listener), port, async {
            let _ = stopped.await;
        }));
        Self { address, script, handle, front_end, stop: Some(stop), server }
    }

    /// How many operations the pipelines of this port have started.
    pub fn pipelined_operations(&self) -> u64 {
        self.front_end.as_ref().expect("must be a client port").admission().pipelined_operations()
    }

    /// The memory that the requests to this port hold.
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.front_end.as_ref().expect("must be a client port").admission().reserved_bytes()
    }

    /// Starts a graceful shutdown.
    pub fn begin_shutdown(&mut self) {
        drop(self.stop.take());
    }

    /// Waits until the port has closed.
    pub async fn ended(self) {
        self.server.await.unwrap();
    }

    pub(crate) async fn channel(&self) -> tonic::transport::Channel {
        tonic::transport::Endpoint::from_shared(format!("http://{}", self.address))
            .unwrap()
            .connect()
            .await
            .unwrap()
    }
}

/// A stub for the `Raft` gRPC service that answers every call with `Unimplemented`.
#[derive(Clone)]
struct NoRaft;

impl NamedService for NoRaft {
    const NAME: &'static str = "lograft.v1.Raft";
}

impl Service<http::Request<Body>> for NoRaft {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _request: http::Request<Body>) -> Self::Future {
        ready(Ok(tonic::Status::unimplemented("").into_http()))
    }
}
