//! Ports of a scripted node, for real connections.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http;
use lograft_node::limits::Limits;
use lograft_types::ClusterId;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;

use super::{Script, api, node};
use crate::api::Api;
use crate::client::net::Listener;
use crate::port::connection::Timeouts;
use crate::port::connection_limit::ConnectionLimits;
use crate::port::{self, Audience, Grace};
use crate::server::routes::{client_router, observer_router, peer_router};
use crate::tls::Tls;

/// A free port of this machine.
const ANY_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

/// Longer than any request of a test takes.
const GRACE: Grace = Grace(Duration::from_secs(30));

/// The client port of a scripted node.
pub(crate) struct Port {
    pub(crate) address: SocketAddr,
    pub(crate) script: Script,
    stop: Option<oneshot::Sender<()>>,
    server: JoinHandle<()>,
}

impl Port {
    pub(crate) async fn open(limits: Limits) -> Self {
        Self::open_with(limits, 1000, Timeouts::default()).await
    }

    /// With a place for this many connections, and with these time limits.
    pub(crate) async fn open_with(limits: Limits, connections: usize, timeouts: Timeouts) -> Self {
        let (api, script) = api(limits);
        let routes = client_router(api.clone());
        let port = port::Port::new(Audience::Clients, routes, &limits, connections, GRACE).calling(api);
        Self::serve(script, port.with_timeouts(timeouts)).await
    }

    /// Of a node that is of this cluster.
    pub(crate) async fn open_in(cluster: ClusterId) -> Self {
        Self::open_in_at(cluster, ANY_ADDRESS).await
    }

    /// The same at this address.
    pub(crate) async fn open_in_at(cluster: ClusterId, address: SocketAddr) -> Self {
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

    pub(crate) fn begin_shutdown(&mut self) {
        drop(self.stop.take());
    }

    pub(crate) async fn ended(self) {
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

/// A port whose connections are accepted, by the kernel, and never answered: as of a process that hangs.
pub(crate) struct MutePort {
    pub(crate) address: String,
    listener: TcpListener,
}

impl MutePort {
    pub(crate) async fn open() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self { address: listener.local_addr().unwrap().to_string(), listener }
    }

    /// Whether a request arrived on the next connection, which must have been closed.
    pub(crate) async fn got_a_request(&self) -> bool {
        let (mut stream, _) = self.listener.accept().await.unwrap();
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        holds_a_request(&bytes)
    }
}

/// Whether these bytes, which a client of HTTP/2 sent on a new connection, hold the headers of a request.
pub(crate) fn holds_a_request(bytes: &[u8]) -> bool {
    const PREFACE_BYTES: usize = 24;
    const HEADERS_FRAME: u8 = 1;
    let mut frames = bytes.get(PREFACE_BYTES..).unwrap_or_default();
    while let [high, middle, low, kind, _, _, _, _, _, rest @ ..] = frames {
        let payload_bytes = u32::from_be_bytes([0, *high, *middle, *low]) as usize;
        if *kind == HEADERS_FRAME && rest.len() >= payload_bytes {
            return true;
        }
        frames = rest.get(payload_bytes..).unwrap_or_default();
    }
    false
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
