//! Ports of a scripted node, for real connections.
#![cfg_attr(not(test), expect(dead_code, reason = "other crates need only plain client ports"))]

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http;
use lograft_node::limits::Limits;
use lograft_types::ClusterId;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;

use super::{Script, api, node};
use crate::api::Api;
#[cfg(test)]
use crate::port::connection::Timeouts;
use crate::port::connection_limit::ConnectionLimits;
use crate::port::{self, Audience, Grace};
use crate::server::routes::{client_router, observer_router, peer_router};
use crate::tls::Tls;
use lograft_net::Listener;

/// A free port of this machine.
const ANY_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

/// Longer than any request of a test takes.
const GRACE: Grace = Grace(Duration::from_secs(30));

/// The client port of a scripted node.
pub struct Port {
    /// Where it listens.
    pub address: SocketAddr,
    /// How the node behaves.
    pub script: Script,
    stop: Option<oneshot::Sender<()>>,
    server: JoinHandle<()>,
}

impl Port {
    /// Opens a free port.
    pub async fn open(limits: Limits) -> Self {
        let (api, script) = api(limits);
        let port = port::Port::new(Audience::Clients, client_router(api.clone()), &limits, 1000, GRACE);
        Self::serve(script, port.calling(api)).await
    }

    /// With a place for this many connections, and with these time limits.
    #[cfg(test)]
    pub(crate) async fn open_with(limits: Limits, connections: usize, timeouts: Timeouts) -> Self {
        let (api, script) = api(limits);
        let routes = client_router(api.clone());
        let port = port::Port::new(Audience::Clients, routes, &limits, connections, GRACE).calling(api);
        Self::serve(script, port.with_timeouts(timeouts)).await
    }

    /// Of a node that is of this cluster.
    pub async fn open_in(cluster: ClusterId) -> Self {
        Self::open_in_at(cluster, ANY_ADDRESS).await
    }

    /// The same at this address.
    pub async fn open_in_at(cluster: ClusterId, address: SocketAddr) -> Self {
        let limits = Limits::default();
        let (api, script) = api(limits);
        let port =
            port::Port::new(Audience::Clients, client_router(api.clone()), &limits, 1000, GRACE).calling(api);
        Self::serve_at(script, port.of_cluster(cluster), address).await
    }

    /// With TLS.
    pub(crate) async fn open_tls(tls: Arc<Tls>) -> Self {
        let limits = Limits::default();
        let (api, script) = api(limits);
        let port =
            port::Port::new(Audience::Clients, client_router(api.clone()), &limits, 1000, GRACE).calling(api);
        Self::serve(script, port.with_tls(Some(tls))).await
    }

    /// The client port of this scripted node.
    pub(crate) async fn open_api((api, script): (Api, Script)) -> Self {
        let limits = Limits::default();
        let port =
            port::Port::new(Audience::Clients, client_router(api.clone()), &limits, 1000, GRACE).calling(api);
        Self::serve(script, port).await
    }

    /// The port for observers of this scripted node, with as many places as 1024 file descriptors allow.
    pub(crate) async fn open_for_observers((api, script): (Api, Script)) -> Self {
        let limits = Limits::default();
        let places = ConnectionLimits::of(1024, None, true).clients;
        let port = port::Port::new(Audience::Observers, observer_router(api), &limits, places, GRACE);
        Self::serve(script, port).await
    }

    /// A peer port whose peer service answers no request.
    pub(crate) async fn open_peers(limits: Limits) -> Self {
        let (handle, script) = node(limits);
        let routes = peer_router(handle, NoRaft);
        Self::serve(script, port::Port::new(Audience::Peers, routes, &limits, 1000, GRACE)).await
    }

    async fn serve(script: Script, port: port::Port) -> Self {
        Self::serve_at(script, port, ANY_ADDRESS).await
    }

    async fn serve_at(script: Script, port: port::Port, address: SocketAddr) -> Self {
        let listener = Listener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let server = tokio::spawn(port::serve(listener, port, async {
            let _ = stopped.await;
        }));
        Self { address, script, stop: Some(stop), server }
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

/// Takes the place of the service `Raft`.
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
