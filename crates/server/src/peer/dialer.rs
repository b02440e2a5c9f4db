//! Connects to other nodes, using TLS for `https://` URLs.

use std::future::{pending, ready};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use lograft_types::ClusterId;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::{Endpoint, Error};
use tracing::debug;

use super::channel::PeerChannel;
use super::dialback::Dialback;
use super::preface;
use super::tunnel::Tunnels;
use crate::port::{Port, Routes};
use crate::tls::revocable::Revocable;
use crate::tls::{ExpiredPeer, Tls};
use lograft_config::HttpUrl;
use lograft_net::{self as net, Duplex, Resolver, Stream, wording};

/// How long a peer may take to accept a TCP connection, once its name is resolved.
///
/// 5 s allows several round trips on a congested network. A long timeout does not delay reconnecting, because further
/// connection attempts are started while an earlier one is still pending.
const TCP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the TLS handshake may take.
///
/// 10 s, the same as the server side's handshake timeout.
const TLS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a peer without TLS may take to respond to the HTTP/2 preface.
///
/// 5 s, the same as for the TCP handshake: both take one round trip.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a peer may take for the two calls that authenticate this node.
const DIALBACK_TIMEOUT: Duration = Duration::from_secs(5);
const _: () = assert!(lograft_net::REDIAL_INTERVAL.as_millis() < TCP_TIMEOUT.as_millis());

/// The maximum age of a link's TLS connection.
///
/// 1 h: a link picks up a peer's renewed certificate. It connects anew before it closes, so no request fails.
const MAX_AGE: Duration = Duration::from_secs(60 * 60);

/// Why a peer has not answered a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NoAnswer {
    pub(crate) why: String,
    /// Whether nothing at all was received from its address.
    pub(crate) is_silent: bool,
}

impl From<Error> for NoAnswer {
    fn from(error: Error) -> Self {
        Self { why: wording::root_cause(&error), is_silent: is_silent(&error) }
    }
}

/// Whether a failure to connect shows no sign of a peer. Only a problem with TLS leaves open that one runs.
pub(super) fn is_silent(error: &Error) -> bool {
    io_causes(error).all(|cause| cause.kind() != io::ErrorKind::InvalidData)
}

/// Whether a connection has failed because the peer's certificate has expired.
pub(super) fn has_expired_certificate(error: &Error) -> bool {
    io_causes(error).filter_map(io::Error::get_ref).any(|cause| cause.is::<ExpiredPeer>())
}

fn io_causes(error: &Error) -> impl Iterator<Item = &io::Error> {
    wording::causes(error).filter_map(|cause| cause.downcast_ref())
}

impl From<Status> for NoAnswer {
    fn from(status: Status) -> Self {
        wording::status_message(&status).into()
    }
}

impl From<String> for NoAnswer {
    fn from(why: String) -> Self {
        Self { why, is_silent: false }
    }
}

/// Connects to other nodes. DNS, TCP and the handshake each have a timeout, so callers need none. Clones share the DNS
/// cache.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    resolver: Resolver,
    tls: Option<Arc<Tls>>,
    /// This node's cluster id; `None` until the node has bootstrapped or joined a cluster.
    cluster: Option<ClusterId>,
    /// The maximum age of a link's connection; `None` for no limit.
    max_age: Option<Duration>,
    /// The connections to members with TLS, if this node has no certificates.
    tunnels: Arc<Tunnels>,
    /// Serves the tunnels that this node opens; `None` if every member can dial it.
    tunnel_port: Option<Arc<Port>>,
    /// Authenticates this node on each connection, and makes it trust the process that responds.
    dialback: Option<Dialback>,
}

impl Dialer {
    /// Creates a dialer for members of `cluster`, with the given peer TLS configuration.
    pub(crate) fn new(tls: Option<Arc<Tls>>, cluster: Option<ClusterId>) -> Self {
        let max_age = tls.as_ref().map(|_| MAX_AGE);
        Self { tls, cluster, max_age, ..Self::default() }
    }

    /// Makes this a dialer for members: it must dial only URLs that the operator or a member has named.
    pub(crate) fn with_dialback(self, dialback: Dialback) -> Self {
        Self { dialback: Some(dialback), ..self }
    }

    /// Returns a dialer for the URLs that an unauthenticated caller has named.
    pub(super) fn anonymous(&self) -> Self {
        Self { dialback: None, ..self.clone() }
    }

    /// Makes the peer port accept [tunnels](super::tunnel) for this dialer, unless it has certificates.
    pub(crate) fn accept_tunnels(&self, routes: Routes, stopping: watch::Receiver<bool>) -> Routes {
        match (&self.tls, &self.dialback) {
            (None, Some(dialback)) => Arc::clone(&self.tunnels).add_route(routes, dialback.clone(), stopping),
            (Some(_), _) | (_, None) => routes,
        }
    }

    /// Makes links open tunnels to `port` for peers without certificates.
    pub(crate) fn with_tunnel_port(self, port: Port) -> Self {
        Self { tunnel_port: Some(Arc::new(port)), ..self }
    }

    pub(super) fn tunnel_port(&self) -> Option<&Port> {
        self.tunnel_port.as_deref()
    }

    /// Whether this node's certificate is valid for `member` of `cluster`. Always true without TLS.
    pub(super) fn may_be(&self, member: &str, url: &str, cluster: ClusterId) -> bool {
        self.tls.as_ref().is_none_or(|tls| tls.identifies(member, url, cluster))
    }

    /// Overrides the age at which links reconnect.
    #[cfg(test)]
    pub(super) fn with_max_age(self, max_age: Duration) -> Self {
        Self { max_age: Some(max_age), ..self }
    }

    /// Waits until a peer connection that is opened now is due for replacement: it has reached its maximum age, or the
    /// TLS files were reloaded. Reconnecting makes both sides authenticate with their current certificates.
    pub(super) async fn outdated(&self) {
        let Some(max_age) = self.max_age else { return pending().await };
        // Add jitter so that the links do not all reconnect at once.
        let aged = sleep(max_age.mul_f64(rand::random_range(0.75..1.0)));
        match &self.tls {
            Some(tls) => tokio::select! {
                () = aged => {}
                () = tls.replaced() => {}
            },
            None => aged.await,
        }
    }

    /// Connects to `member` at `url`. With TLS, the server's certificate must identify that member. If the channel
    /// reconnects to another process, this node may no longer be [authenticated](super::dialback) on it.
    ///
    /// # Errors
    /// Fails if the URL is unreachable or the server fails authentication.
    pub(crate) async fn connect(&self, member: &str, url: &str) -> Result<PeerChannel, Error> {
        self.channel(member, url, |endpoint| endpoint, true).await
    }

    /// Like [`Self::connect`], but the channel never reconnects. A peer handshake is valid for one connection only,
    /// because a new connection may reach a different process, even one with a different data directory.
    ///
    /// # Errors
    /// Fails if the URL is unreachable or the server fails authentication.
    pub(super) async fn connect_once(
        &self,
        member: &str,
        url: &str,
        settings: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<PeerChannel, Error> {
        self.channel(member, url, settings, false).await
    }

    async fn channel(
        &self,
        member: &str,
        url: &str,
        settings: impl FnOnce(Endpoint) -> Endpoint,
        reconnects: bool,
    ) -> Result<PeerChannel, Error> {
        let known = HttpUrl::parse(url).ok();
        // Give tonic an http:// URL, because our connector handles TLS itself.
        let plain =
            known.as_ref().map_or_else(|| url.to_owned(), |url| format!("http://{}", url.authority()));
        let endpoint = Endpoint::from_shared(plain)?;
        let is_tls = known.is_some_and(|url| url.is_tls());
        let authority = endpoint.uri().authority().map(ToString::to_string).unwrap_or_default();
        let dialer = self.clone();
        let member = member.to_owned();
        let mut may_connect = true;
        let connect = move || {
            if !std::mem::replace(&mut may_connect, reconnects) {
                return ready(Err(io::Error::other(
                    "the peer connection was closed; a new handshake is required",
                )))
                .boxed();
            }
            dialer.clone().open(member.clone(), authority.clone(), is_tls).boxed()
        };
        let mut channel = PeerChannel::new(net::channel(settings(endpoint), Box::new(connect)).await?);
        self.authenticate(&mut channel, url).await;
        Ok(channel)
    }

    /// Runs the [dialback](super::dialback) on a connection to `url`, unless that has a proof already.
    pub(super) async fn authenticate(&self, channel: &mut PeerChannel, url: &str) {
        // A peer that does not take part may not need it, and the next call reports a broken connection.
        if let Some(dialback) = &self.dialback
            && !channel.has_proof()
            && let Ok(Err(status)) = timeout(DIALBACK_TIMEOUT, dialback.authenticate(channel)).await
        {
            debug!(
                url,
                status = wording::status_message(&status),
                "the peer has not taken part in the dialback"
            );
        }
    }

    async fn open(self, member: String, authority: String, is_tls: bool) -> io::Result<Box<dyn Duplex>> {
        if is_tls && self.tls.is_none() {
            let why = "the peer URL is https://, but peer TLS is not configured: set --peer-cert-file";
            let tunnel = self.tunnels.take(&member).await;
            return tunnel.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, why));
        }
        let target = self.resolver.resolve(&authority).await?;
        target
            .connect(TCP_TIMEOUT, |stream| self.handshake(stream, &member, &authority, is_tls).boxed())
            .await
    }

    async fn handshake(
        &self,
        stream: Stream,
        member: &str,
        authority: &str,
        is_tls: bool,
    ) -> io::Result<Box<dyn Duplex>> {
        let Some(tls) = self.tls.as_ref().filter(|_| is_tls) else {
            let timed_out =
                |_| io::Error::other(format!("connected, but no response within {PREFACE_TIMEOUT:?}"));
            return timeout(PREFACE_TIMEOUT, preface::exchange(stream)).await.map_err(timed_out)?;
        };
        match timeout(TLS_TIMEOUT, tls.connect(stream, member, &format!("https://{authority}"), self.cluster))
            .await
        {
            Ok(Ok(stream)) => Ok(Box::new(Revocable::new(stream, Arc::clone(tls)))),
            // Not an error of the connection: see `is_silent`.
            Ok(Err(error)) if error.kind() == io::ErrorKind::Other => {
                Err(io::Error::new(io::ErrorKind::InvalidData, error))
            }
            Ok(Err(error)) => Err(error),
            Err(_) => Err(io::Error::other(format!("TLS handshake timed out after {TLS_TIMEOUT:?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::rc::Rc;

    use futures_util::future::BoxFuture;
    use lograft_types::NodeId;
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use lograft_proto::v1;

    use crate::peer::testing::{self, PeerClaims, TIMEOUT};

    /// The real network, except that every name resolves to these addresses.
    struct Addresses(Vec<SocketAddr>);

    impl net::Network for Addresses {
        fn lookup(&self, _authority: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
            ready(Ok(self.0.clone())).boxed()
        }

        fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Stream>> {
            async move { Ok(Box::new(TcpStream::connect(address).await?) as Stream) }.boxed()
        }

        fn bind(&self, _address: SocketAddr) -> io::Result<Box<dyn net::Accept>> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    #[tokio::test]
    async fn addresses_that_accept_and_then_hang_or_close_are_passed_over() {
        let peer = testing::peer(PeerClaims {
            in_handshake: NodeId::new(2),
            with_votes: NodeId::new(2),
            protocol: crate::peer::wire::PROTOCOL,
        })
        .await;
        let hangs = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let closes = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let serves = peer.url.strip_prefix("http://").unwrap().parse().unwrap();
        net::simulate(Rc::new(Addresses(vec![
            hangs.local_addr().unwrap(),
            closes.local_addr().unwrap(),
            serves,
        ])));
        tokio::spawn(async move { while closes.accept().await.is_ok() {} });
        let channel =
            Dialer::default().connect_once("n2", "http://n2:2380", |endpoint| endpoint).await.unwrap();
        let mut client = v1::raft_client::RaftClient::new(channel);
        let voted = timeout(TIMEOUT, client.request_vote(v1::RequestVoteRequest::default())).await;
        assert_eq!(voted.expect("in time").unwrap().into_inner().from, 2);
    }

    #[tokio::test]
    async fn a_link_does_not_continue_with_a_new_process_at_the_same_address() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let accept = async {
            let (mut accepted, _) = listener.accept().await.unwrap();
            accepted.write_all(&[0]).await.unwrap();
            accepted
        };
        let dialer = Dialer::default();
        let (channel, accepted) = tokio::join!(dialer.connect_once("n2", &url, |endpoint| endpoint), accept);
        drop(accepted);
        let mut client = v1::raft_client::RaftClient::new(channel.unwrap());
        // The first calls may fail before the channel notices that the connection is closed.
        loop {
            let failed = tokio::select! {
                voted = client.request_vote(v1::RequestVoteRequest::default()) => voted.unwrap_err(),
                _ = listener.accept() => panic!("the channel reconnected without a handshake"),
            };
            if wording::root_cause(&failed)
                .contains("the peer connection was closed; a new handshake is required")
            {
                return;
            }
        }
    }
}
