//! Lets a member without peer certificates reach the members that use TLS, while a cluster has both kinds.
//!
//! Such a member cannot dial an `https://` URL. But it is dialed at its own `http://` URL, and in etcd one direction
//! is enough. Here, a link carries only the requests of the node that has dialed. So the member with TLS also opens
//! *tunnels*: HTTP/2 requests whose two bodies carry a connection in the opposite direction. It keeps one unused
//! tunnel open, which the other member's dialer takes in place of a TCP connection.
//!
//! # Invariants
//! - A tunnel is opened only to a URL that a link may dial, and ends with that link's session.
//! - A node with peer certificates neither accepts nor uses tunnels.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use axum::Extension;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{StatusCode, Version};
use axum::response::{IntoResponse, Response};
use axum::routing::put;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use lograft_net::{Duplex, wording};
use lograft_node::HandshakeInfo;
use lograft_os::sync::lock;
use lograft_types::MAX_MEMBERS;
use tokio::io::{AsyncBufReadExt, BufReader, DuplexStream, duplex};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::codegen::Service;
use tracing::debug;

use super::dialback::Dialback;
use super::link::Link;
use crate::port::Routes;
use crate::port::connection::serve_tunnel;

const PATH: &str = "/lograft/tunnel";

/// The request header with the name of the member that opens the tunnel.
const MEMBER: &str = "lograft-member";

/// How many outgoing bytes a tunnel buffers.
const BUFFER_BYTES: usize = 64 << 10;

/// The most tunnels to one peer. It needs five: two for its link, and one each for liveness, status and a snapshot.
const MAX_TUNNELS: usize = 32;

/// How long a dialer waits for a member to replace a tunnel that was just taken. That takes a few round trips.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause after a tunnel could not be opened.
const RETRY: Duration = Duration::from_millis(200);

/// The extension of a request that has come through a tunnel.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tunneled;

/// The unused tunnel of each member, by name; `None` from when it is taken until it is replaced.
type Unused = BTreeMap<String, Option<Box<dyn Duplex>>>;

/// The tunnels that other members have opened to this node.
#[derive(Default)]
pub(super) struct Tunnels {
    unused: Mutex<Unused>,
    opened: Notify,
}

impl fmt::Debug for Tunnels {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Tunnels").finish_non_exhaustive()
    }
}

impl Tunnels {
    /// Makes a peer port accept tunnels, which end when the node is `stopping`.
    pub(super) fn add_route(
        self: Arc<Self>,
        routes: Routes,
        dialback: Dialback,
        stopping: watch::Receiver<bool>,
    ) -> Routes {
        let Routes::Router(router) = routes else { return routes };
        let accept = move |request: Request| {
            std::future::ready(match dialback.caller(request.extensions()).check() {
                Ok(()) => self.accept(request, stopping.clone()),
                Err(_) => StatusCode::FORBIDDEN.into_response(),
            })
        };
        Routes::Router(router.route(PATH, put(accept)))
    }

    fn accept(&self, request: Request, mut stopping: watch::Receiver<bool>) -> Response {
        // This keeps web pages out, because no browser speaks HTTP/2 without TLS.
        if request.version() != Version::HTTP_2 {
            return StatusCode::HTTP_VERSION_NOT_SUPPORTED.into_response();
        }
        let Some(member) = request.headers().get(MEMBER) else {
            return StatusCode::BAD_REQUEST.into_response();
        };
        let member = String::from_utf8_lossy(member.as_bytes()).into_owned();

        let (writer, outgoing) = duplex(BUFFER_BYTES);
        let mut unused = lock(&self.unused);
        if unused.len() >= MAX_MEMBERS && !unused.contains_key(&member) {
            // Some names must be those of former members. The current ones open their tunnels again.
            unused.clear();
        }
        unused.insert(member, Some(connection(request.into_body(), writer)));
        self.opened.notify_waiters();

        let stopped = async move { stopping.wait_for(|is_stopping| *is_stopping).await.is_ok() };
        Response::new(Body::from_stream(
            ReaderStream::with_capacity(outgoing, BUFFER_BYTES).take_until(stopped),
        ))
    }

    /// Returns a new connection to `member`; `None` if that member opens no tunnels.
    pub(super) async fn take(&self, member: &str) -> Option<Box<dyn Duplex>> {
        let next = async {
            loop {
                let opened = self.opened.notified();
                let tunnel = lock(&self.unused).get_mut(member)?.take();
                if tunnel.is_some() {
                    return tunnel;
                }
                opened.await;
            }
        };
        timeout(REPLACEMENT_TIMEOUT, next).await.ok().flatten()
    }
}

/// Returns the routes of a peer port for the requests that come through this node's tunnels.
pub(crate) fn tunneled(routes: Routes) -> Routes {
    let Routes::Router(router) = routes else { return routes };
    Routes::Router(router.layer(Extension(Tunneled)))
}

impl Link {
    /// Opens and serves tunnels to the `peer` at `url`, if it needs them, until the future is dropped.
    pub(super) async fn offer_tunnels(&self, url: String, peer: HandshakeInfo) -> Infallible {
        let Some(port) = self.dialer.tunnel_port() else { return pending().await };
        if peer.has_peer_tls {
            return pending().await;
        }
        let mut serving = JoinSet::new();
        loop {
            if serving.len() >= MAX_TUNNELS {
                serving.join_next().await;
            }
            match self.open_tunnel(&url).await {
                Ok(tunnel) => {
                    serving.spawn(serve_tunnel(port.clone(), tunnel).boxed());
                }
                Err(error) => {
                    debug!(peer = %self.peer.name, error = wording::root_cause(&error), "no tunnel to the peer");
                    sleep(RETRY).await;
                }
            }
        }
    }

    /// Opens a tunnel, and waits until the peer uses it. Each has its own connection, so that none delays another.
    async fn open_tunnel(&self, url: &str) -> io::Result<Box<dyn Duplex>> {
        let mut channel = self.connect_beside(url).await?;
        let (writer, outgoing) = duplex(BUFFER_BYTES);
        let body =
            tonic::body::Body::new(Body::from_stream(ReaderStream::with_capacity(outgoing, BUFFER_BYTES)));
        let request =
            axum::http::Request::put(PATH).header(MEMBER, self.handshake_info.fixed().name.as_bytes());
        let request = request.body(body).map_err(io::Error::other)?;
        poll_fn(|context| channel.poll_ready(context)).await.map_err(io::Error::other)?;
        let response = channel.call(request).await.map_err(io::Error::other)?;
        if !response.status().is_success() {
            return Err(io::Error::other(format!("the peer responded with {}", response.status())));
        }

        let mut tunnel = BufReader::new(connection(Body::new(response.into_body()), writer));
        if tunnel.fill_buf().await?.is_empty() {
            return Err(io::Error::other("the peer closed the tunnel"));
        }
        Ok(Box::new(tunnel))
    }
}

/// Joins the two directions of a tunnel.
fn connection(incoming: Body, writer: DuplexStream) -> Box<dyn Duplex> {
    let reader = StreamReader::new(incoming.into_data_stream().map_err(io::Error::other));
    Box::new(tokio::io::join(reader, writer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_tunnel_needs_http_2_and_leads_only_to_the_member_that_opened_it() {
        for (version, is_accepted) in [(Version::HTTP_11, false), (Version::HTTP_2, true)] {
            let tunnels = Tunnels::default();
            let request = axum::http::Request::put(PATH).version(version).header(MEMBER, "n2");
            let response = tunnels.accept(request.body(Body::empty()).unwrap(), watch::channel(false).1);
            assert_eq!(response.status().is_success(), is_accepted);
            assert!(tunnels.take("n3").await.is_none());
            assert_eq!(tunnels.take("n2").await.is_some(), is_accepted);
        }
    }
}
