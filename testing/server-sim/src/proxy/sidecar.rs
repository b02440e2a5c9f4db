//! A gRPC proxy in front of a peer port, as in a service mesh. It starts and exits with its node.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lograft_net::{self as net, Duplex, Listener};
use tonic::Status;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;

use crate::locked;

/// The port of the peer URL.
pub(crate) const PORT: u16 = 2381;

/// A proxy answers its callers' pings, so only its own can find that a connection to the node has died.
const PING: Duration = Duration::from_secs(5);

/// How a proxy passes calls on.
#[derive(Clone, Copy, Debug)]
pub struct Sidecar {
    /// How many calls, of any callers, share a connection to the node before the proxy opens the next one.
    pub calls_per_connection: u64,
    /// Whether it removes the header with which members prove themselves.
    pub drops_proofs: bool,
}

/// The proxy's current connection to its node, and the number of calls that have used it.
type Upstream = Arc<Mutex<Option<(Channel, u64)>>>;

impl Sidecar {
    /// Passes all calls on to the peer port at `node`.
    pub(crate) async fn serve(self, node: SocketAddr) {
        let listener = Listener::bind(SocketAddr::new(node.ip(), PORT)).await.expect("the port is free");
        let upstream = Upstream::default();
        while let Ok((stream, _)) = listener.accept().await {
            let upstream = Arc::clone(&upstream);
            let service = hyper::service::service_fn(move |request| {
                self.pass_on(request, node, Arc::clone(&upstream)).map(Ok::<_, Status>).boxed()
            });
            let connection =
                http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service);
            tokio::spawn(connection);
        }
    }

    async fn pass_on(
        self,
        mut request: Request<Incoming>,
        node: SocketAddr,
        upstream: Upstream,
    ) -> Response<Body> {
        if self.drops_proofs {
            request.headers_mut().remove("lograft-proof");
        }
        let response =
            async { self.connection(node, &upstream).await?.oneshot(request.map(Body::new)).await };
        response.await.unwrap_or_else(|error| {
            *locked(&upstream) = None;
            Status::unavailable(error.to_string()).into_http()
        })
    }

    async fn connection(
        self,
        node: SocketAddr,
        upstream: &Upstream,
    ) -> Result<Channel, tonic::transport::Error> {
        if let Some((channel, calls)) = &mut *locked(upstream)
            && *calls < self.calls_per_connection
        {
            *calls += 1;
            return Ok(channel.clone());
        }

        let channel = dial(node).await?;
        *locked(upstream) = Some((channel.clone(), 1));
        Ok(channel)
    }
}

/// Connects over the simulated network.
pub(super) async fn dial(address: SocketAddr) -> Result<Channel, tonic::transport::Error> {
    let connect = move || async move { Ok(net::connect(address).await? as Box<dyn Duplex>) }.boxed();
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    net::channel(endpoint.http2_keep_alive_interval(PING).keep_alive_timeout(PING), Box::new(connect)).await
}
