//! The address of one node, and the connection to it.
//!
//! The kernel accepts connections even for a hung process. A connection therefore counts as established only once the
//! node has sent its first bytes, which an HTTP/2 server does unprompted. Transparent reconnection is disabled, because
//! it would send a request on the new connection before that check. From then on, HTTP/2 pings decide whether the node
//! lives.
//!
//! A starting node stays silent until it gets a request. It is therefore prompted with a liveness probe, but only after
//! the other endpoints have had their chance.

use std::future::{pending, ready};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_util::io::InspectReader;
use tonic::codegen::http::uri::InvalidUri;
use tonic::transport::{self, Channel};

use super::call::http_get;
use super::failure::{Failure, Stage};
use super::pipeline::Pipeline;
use crate::Error;
use lograft_net::HttpUrl;
use lograft_net::tls::{self, TlsFiles};
use lograft_net::wording::{format_rounded, root_cause};
use lograft_net::{self as net, Duplex, Resolver, Stream};

/// The HTTP/2 flow-control window of a stream, which bounds the bytes that arrive for an unread watch. It fits
/// a whole page of a list.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// The largest window that HTTP/2 allows, so that an unread watch stops only its own stream. It takes about 500
/// full streams to exhaust it.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// How long a node may stay silent on a new connection before it is prompted.
const PROMPT_AFTER: Duration = Duration::from_millis(500);
const _: () = assert!(PROMPT_AFTER.as_millis() > super::SLOW_AFTER.as_millis());

/// A connection with open streams is pinged after this time without incoming data.
const PING_AFTER: Duration = Duration::from_secs(3);
/// If a ping is not answered within this time, the connection is closed, and all its streams end.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection with open streams that carries nothing for this long, not even the response to a ping, has stalled.
const STALL_TIME: Duration = PING_AFTER.saturating_add(Duration::from_millis(500));
// A stall is noticed before the connection is closed, and that before a watch gives up its stream.
const _: () = assert!(STALL_TIME.as_millis() < PING_AFTER.as_millis() + PING_TIMEOUT.as_millis());
const _: () = assert!(PING_AFTER.as_millis() + PING_TIMEOUT.as_millis() < super::watch::SILENCE.as_millis());

/// An address to connect to, and the connection in use.
#[derive(Debug)]
pub(super) struct Endpoint {
    address: String,
    url: HttpUrl,
    resolver: Resolver,
    /// The server name to verify and the TLS files; `None` without TLS.
    tls: Option<(ServerName<'static>, TlsFiles)>,
    transport: transport::Endpoint,
    dial_timeout: Duration,
    connection: Mutex<Option<Arc<Connection>>>,
    /// Held while connecting, so that only one call connects. Calls on an open connection do not queue for it.
    connecting: tokio::sync::Mutex<()>,
    reads: Arc<Mutex<Reads>>,
}

/// When bytes have arrived from an endpoint. Silence means something only while a stream is open.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reads {
    last: Option<Instant>,
    /// When the last stall ended.
    pub(super) resumed_at: Option<Instant>,
}

impl Reads {
    pub(super) fn is_stalled(&self) -> bool {
        self.last.is_some_and(|last| last.elapsed() >= STALL_TIME)
    }

    fn record(&mut self) {
        let now = Some(Instant::now());
        if self.is_stalled() {
            self.resumed_at = now;
        }
        self.last = now;
    }
}

/// An established connection, shared by the calls that use it.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) channel: Channel,
    pub(super) pipeline: Pipeline,
    /// Tracks whether the connection is open. The stream holds the matching `Arc` and drops it on close.
    open: Weak<()>,
}

impl Endpoint {
    /// Parses `HOST:PORT`, `http://HOST:PORT` or `https://HOST:PORT`.
    pub(super) fn parse(
        address: &str,
        dial_timeout: Duration,
        files: &TlsFiles,
        resolver: &Resolver,
    ) -> Result<Self, Error> {
        let invalid = |why: String| Error::Invalid(format!("endpoint {why}").into());
        if address.contains('@') {
            // The other errors quote the address.
            return Err(invalid("must not contain a user name or password: use a token instead".to_owned()));
        }
        let url = HttpUrl::parse_endpoint(address).map_err(invalid)?;
        let named = |why: String| invalid(format!("{address:?}: {why}"));
        let tls = if url.is_tls() {
            // Report invalid TLS files now rather than on the first request.
            files.connector().map_err(named)?;
            let name = ServerName::try_from(url.host()).map_err(|error| named(error.to_string()))?;
            Some((name, files.clone()))
        } else {
            None
        };
        // Our connector handles TLS, so tonic gets an http:// URL.
        let transport = transport::Endpoint::from_shared(format!("http://{}", url.authority()))
            .map_err(|error| named(error.to_string()))?
            .origin(url.to_string().parse().map_err(|error: InvalidUri| named(error.to_string()))?)
            .http2_keep_alive_interval(PING_AFTER)
            .keep_alive_timeout(PING_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        Ok(Self {
            address: address.to_owned(),
            url,
            resolver: resolver.clone(),
            tls,
            transport,
            dial_timeout,
            connection: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
            reads: Arc::default(),
        })
    }

    /// Returns the same endpoint without a connection.
    pub(super) fn unconnected(&self, resolver: &Resolver) -> Self {
        Self {
            address: self.address.clone(),
            url: self.url.clone(),
            resolver: resolver.clone(),
            tls: self.tls.clone(),
            transport: self.transport.clone(),
            connection: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
            reads: Arc::default(),
            ..*self
        }
    }

    /// The address as given.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    pub(super) fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Checks that a bearer token may be sent to this endpoint.
    ///
    /// # Errors
    /// Fails if the endpoint is remote and does not use TLS.
    pub(super) fn check_token_allowed(&self) -> Result<(), Error> {
        if self.is_tls() || self.url.is_loopback() {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "{}: refusing to send a token or password unencrypted: use https://; if the connection is encrypted \
             by other means, pass --insecure-token",
            self.address
        ).into()))
    }

    /// Returns the open connection, connecting first if necessary. The error describes why connecting failed.
    pub(super) async fn connection(&self, deadline: Instant) -> Result<Arc<Connection>, Failure> {
        let open = || self.current().clone().filter(|connection| connection.open.strong_count() > 0);
        if let Some(connection) = open() {
            return Ok(connection);
        }
        // Boxed to keep the future of each call small.
        Box::pin(async {
            let Ok(_connecting) = timeout_at(deadline, self.connecting.lock()).await else {
                return Err(Failure::unreachable("timed out waiting for a connection"));
            };
            if let Some(connection) = open() {
                return Ok(connection);
            }
            let stage = watch::Sender::new(Stage::Unreached);
            let fresh = self.connect(deadline, &stage).await;
            let fresh = fresh.map_err(|why| Failure::NotConnected { why, stage: *stage.borrow() })?;
            Ok(Arc::clone(self.current().insert(Arc::new(fresh))))
        })
        .await
    }

    pub(super) fn is_connected(&self) -> bool {
        self.current().as_ref().is_some_and(|connection| connection.open.strong_count() > 0)
    }

    pub(super) fn reads(&self) -> Reads {
        *self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops the connection, so that the next call reconnects. Calls in flight continue on it.
    pub(super) fn disconnect(&self) {
        *self.current() = None;
    }

    fn current(&self) -> MutexGuard<'_, Option<Arc<Connection>>> {
        self.connection.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a connection. Only `deadline` limits the DNS lookup; TCP and the handshake each get the dial timeout.
    /// Reports each `stage` that it reaches.
    async fn connect(&self, deadline: Instant, stage: &watch::Sender<Stage>) -> Result<Connection, String> {
        let tls = match &self.tls {
            Some((name, files)) => Some((name.clone(), files.connector()?)),
            None => None,
        };
        let target = timeout_at(deadline, self.resolver.resolve(&self.url.authority())).await;
        let target = target.map_err(|_| "the DNS lookup timed out")?.map_err(|error| error.to_string())?;
        let handshake = |stream| self.handshake(stream, tls.clone(), deadline, stage).boxed();
        let limit = self.stage_timeout(deadline);
        match timeout_at(deadline, target.connect(limit, handshake)).await {
            Ok(connected) => connected.map_err(|error| root_cause(&error)),
            Err(_) => Err(format!("no connection within {}", format_rounded(limit))),
        }
    }

    fn stage_timeout(&self, deadline: Instant) -> Duration {
        self.dial_timeout.min(deadline.saturating_duration_since(Instant::now()))
    }

    /// Starts TLS and HTTP/2 on a new connection, and waits for the node's first bytes.
    async fn handshake(
        &self,
        stream: Stream,
        tls: Option<(ServerName<'static>, TlsConnector)>,
        deadline: Instant,
        stage: &watch::Sender<Stage>,
    ) -> io::Result<Connection> {
        stage.send_replace(Stage::Accepted);
        let tls_error = |error: io::Error| {
            stage.send_replace(tls::TlsFailure::of(&error).map_or(Stage::Accepted, Stage::Rejected));
            tls::client_handshake_error(error, "--cacert")
        };
        let limit = self.stage_timeout(deadline);
        let handshake = async {
            let stream: Box<dyn Duplex> = match tls {
                Some((name, connector)) => {
                    Box::new(connector.connect(name, stream).await.map_err(tls_error)?)
                }
                None => stream,
            };
            let (first, first_bytes) = oneshot::channel();
            let open = Arc::new(());
            let mut stream = Some(observe_reads(stream, first, Arc::clone(&self.reads), Arc::clone(&open)));
            let once = move || {
                ready(stream.take().ok_or_else(|| io::Error::other("the connection was lost"))).boxed()
            };
            let channel = net::channel(self.transport.clone(), Box::new(once)).await;
            let channel = channel.map_err(|error| io::Error::other(root_cause(&error)))?;
            let prompt = async {
                sleep(PROMPT_AFTER.min(limit / 2)).await;
                // Only the first bytes count.
                let _ = http_get(channel.clone(), "/livez").await;
                pending().await
            };
            let responded = tokio::select! {
                biased;
                responded = first_bytes => responded,
                never = prompt => never,
            };
            if responded.is_err() {
                if self.is_tls() {
                    stage.send_replace(Stage::ClosedAfterTls);
                }
                return Err(io::Error::other(self.why_closed()));
            }
            Ok(Connection {
                channel,
                pipeline: Pipeline::new(Handle::current()),
                open: Arc::downgrade(&open),
            })
        };
        timeout_at(deadline.min(Instant::now() + limit), handshake).await.unwrap_or_else(|_| {
            Err(io::Error::other(format!(
                "connected, but the node sent no response within {}",
                format_rounded(limit)
            )))
        })
    }

    fn why_closed(&self) -> String {
        match &self.tls {
            None => "the node closed the connection immediately".to_owned(),
            Some((_, files)) => files.diagnose_client_cert().unwrap_or_else(|| {
                "the node closed the connection immediately: it may require another certificate (--cert, --key)"
                    .to_owned()
            }),
        }
    }
}

/// Wraps `stream` to record its `reads`, and to signal `first` at the first. Holds `open` until the stream is dropped.
fn observe_reads(
    stream: Box<dyn Duplex>,
    first: oneshot::Sender<()>,
    reads: Arc<Mutex<Reads>>,
    open: Arc<()>,
) -> Box<dyn Duplex> {
    let mut watching = Some(first);
    let on_read = move |bytes: &[u8]| {
        let _kept = &open;
        // At EOF, the callback receives an empty slice.
        if bytes.is_empty() {
            return;
        }
        reads.lock().unwrap_or_else(PoisonError::into_inner).record();
        if let Some(first) = watching.take() {
            // The caller may have stopped waiting.
            let _ = first.send(());
        }
    };
    Box::new(InspectReader::new(stream, on_read))
}
