//! One connection of a port: its requests and its time limits.
//!
//! | A connection | is closed |
//! |---|---|
//! | that has not completed its TLS handshake, or has not sent its protocol preface | after [`Timeouts::first_bytes`] |
//! | over HTTP/1.1, without a complete request head, also between requests | after [`HEAD`], or [`Timeouts::idle`] if shorter |
//! | over HTTP/2, that does not answer a ping | after twice [`KEEPALIVE`] |
//! | over HTTP/2, without a request | gracefully, after [`Timeouts::idle`], even if it answers pings |
//! | that was opened while the node [was starting](super::starting) | gracefully, once the node serves; open watches continue |
//! | that is beyond the connection limit | as [`overflow`] describes |
//! | whose certificate chain has expired, is revoked or is no longer trusted | gracefully; by force after [`Timeouts::close_grace`] |
//! | over HTTP/1.1, with an unread response | after one to two times [`Timeouts::unread`] |
//! | over HTTP/2, with unread bytes that [resetting their stream](super::streams) does not free | after two to three times [`Timeouts::unread`] |
//!
//! No connection is closed for its age, because some clients end their watches when they are asked to reconnect.
//!
//! The time limit of a request's body is `--request-timeout`.

use std::future::{Future, pending, poll_fn};
use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::http::Version;
use futures_util::future::{BoxFuture, FusedFuture as _, FutureExt, OptionFuture};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use lograft_admission::connections::overflow;
use lograft_admission::reservations::{MAX_HEAD_BYTES, MAX_UNREAD_INPUT_BYTES};
use lograft_api::{FrontEnd, Served, Session};
use lograft_etcd_api::gateway::websocket::Upgrade;
use lograft_net::{Duplex, Stream};
use lograft_os::sync::lock;
use lograft_service::{Error, Reason};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::watch;
use tokio::time::{Instant, interval_at, sleep, timeout};
use tokio_util::io::InspectReader;
use tracing::debug;

use super::authority::reader::RepairingReader;
use super::body::OutgoingBody;
use super::frames::Frames;
use super::handshakes::Handshakes;
use super::paced_stream::PacedStream;
use super::requests::{Handler, PeerConnection, PendingUpgrade, Target};
use super::starting::EarlyConnection;
use super::streams::StreamExecutor;
use super::usage::ConnectionUsage;
use super::{Audience, Port, Routes};
use crate::tls::{AcceptedStream, Certificate, HANDSHAKE};

/// The HTTP/2 flow-control window of a stream. It fits a whole request, so that a Set never waits for a window update.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The HTTP/2 flow-control window of a connection. It bounds only the bytes that the server has not read yet. Except
/// on a paused pipeline, the server reads bytes as soon as they arrive, and counts them against the request's memory.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
// A paused pipeline must stop its own stream, and never the whole connection.
const _: () = assert!(
    (STREAM_WINDOW_BYTES as usize) < MAX_UNREAD_INPUT_BYTES
        && MAX_UNREAD_INPUT_BYTES < CONNECTION_WINDOW_BYTES as usize
);
/// Both windows of a connection to a starting node or beyond the connection limit, where nothing else bounds the bodies
/// of requests. It is the protocol's default.
const EARLY_WINDOW_BYTES: u32 = 65_535;
/// The timeout for receiving the headers of an HTTP/1.1 request, measured from the end of the previous request.
const HEAD: Duration = Duration::from_secs(90);
/// A silent HTTP/2 connection is pinged after this time, and closed if it does not respond within the same time
/// again.
const KEEPALIVE: Duration = Duration::from_secs(20);
/// The concurrent requests of a connection beyond the connection limit.
const OVERFLOW_STREAMS: u32 = 4;
/// How long a rejected connection has to send a request and receive the error.
const TURN_AWAY: Duration = Duration::from_secs(1);

/// The timeouts after which a connection is closed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// The timeout for the TLS handshake, and for the first bytes that identify the HTTP version.
    ///
    /// 10 s: a client sends them in its first packet, which may be lost several times.
    pub(crate) first_bytes: Duration,
    /// How long a client may leave a response unread.
    ///
    /// 1 min is enough to receive a 3 MiB List response at 50 KiB/s.
    pub(crate) unread: Duration,
    /// How long an HTTP/2 connection may stay open without a request.
    ///
    /// 5 min: clients keep a connection for the next request. They handle a graceful close, and reconnect on demand.
    pub(crate) idle: Duration,
    /// How long a connection may finish its open requests after its certificate has become invalid.
    ///
    /// 10 s is longer than a request normally takes.
    pub(crate) close_grace: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            first_bytes: Duration::from_secs(10),
            unread: Duration::from_secs(60),
            idle: Duration::from_secs(300),
            close_grace: Duration::from_secs(10),
        }
    }
}

/// When the server rejects a request early, the rest of its body may already be in transit. This is the maximum number
/// of such late HTTP/2 frames. Beyond it, the HTTP library assumes an attack and closes the connection, which fails all
/// other requests on that connection.
///
/// 16,384 frames of 16 KiB allow for 256 MiB in transit. The library's default allows for 16 MiB.
const MAX_LATE_FRAMES: usize = 16 << 10;

/// How many requests a client may cancel before the node has taken them from the connection, if that is more than it may
/// have open. Beyond it, the HTTP library assumes a flood of resets, and closes the connection.
///
/// While a node stands still for a moment, every call that is in flight may time out. The library's default is 20.
const MIN_EARLY_RESETS: u32 = 1024;

/// How many bytes of an unread response the HTTP library buffers per stream.
///
/// 64 KiB adds up to 625 MiB if ten thousand clients stop reading their watches. The library's default is 400 KiB.
const SEND_BUFFER_BYTES: usize = 64 << 10;

/// How many unsent bytes the kernel buffers for a client. The rest of a response waits in the node, which counts it.
///
/// By default, the kernel takes up to 4 MiB per socket. A cgroup counts that memory, but the node cannot measure it.
const KERNEL_UNSENT_BYTES: u32 = 32 << 10;

type Http = auto::Builder<StreamExecutor>;
type HttpConnection<'a> = auto::Connection<'a, TokioIo<Box<dyn Duplex>>, Handler, StreamExecutor>;

/// Builds a server for HTTP/1.1 and HTTP/2, which it distinguishes by a connection's first bytes.
fn http(max_streams: u32, usage: &Arc<ConnectionUsage>, unread_timeout: Duration) -> Http {
    let mut http = auto::Builder::new(StreamExecutor { usage: Arc::clone(usage), unread_timeout });
    // Make the HTTP library queue the chunks of a response, which own their reservation. Otherwise it copies them into
    // a buffer that nothing counts, and that never shrinks.
    http.http1().writev(true);
    http.http1().timer(TokioTimer::new()).header_read_timeout(HEAD).max_buf_size(MAX_HEAD_BYTES);
    http.http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .max_concurrent_streams(max_streams)
        .max_pending_accept_reset_streams(max_streams.max(MIN_EARLY_RESETS) as usize)
        .max_local_error_reset_streams(MAX_LATE_FRAMES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(MAX_HEAD_BYTES as u32);
    http
}

/// Serves a connection until it closes or times out. Once the sender of `stopping` is dropped, the connection
/// finishes its open requests and closes.
pub(super) async fn serve(mut port: Port, stream: Stream, stopping: watch::Receiver<()>) {
    match port.audience {
        Audience::Clients | Audience::Observers => stream.limit_unsent(KERNEL_UNSENT_BYTES),
        Audience::Peers => {}
    }

    let from = stream.peer_addr().ok().map(|address| address.ip().to_canonical());
    let Some(tls) = port.socket.tls.clone() else {
        return serve_plaintext(port, stream, from, stopping).await;
    };
    let handshakes = Arc::clone(&port.guards.handshakes);
    match handshakes.make(port.timeouts.first_bytes, tls.accept(stream, port.preferred_version())).await {
        // Only a node certificate may connect to the peer port. The peer CA may also have issued client certificates.
        Some(Ok(AcceptedStream::Tls(_, Some(shown))))
            if port.audience == Audience::Peers && !shown.certificate.is_node_certificate() =>
        {
            handshakes.failed(format!("the certificate of {} is not a node certificate", shown.certificate));
        }
        Some(Ok(AcceptedStream::Tls(stream, shown))) => {
            let certificate = shown.as_ref().map(|shown| Arc::clone(&shown.certificate));
            let remote = Remote { from, certificate, is_private: true };
            let certificate_invalidated: BoxFuture<'static, ()> = match shown {
                Some(shown) => Box::pin(tls.wait_until_invalid(shown)),
                None => Box::pin(pending()),
            };
            serve_stream(port, stream, remote, certificate_invalidated, stopping).await;
        }
        Some(Ok(AcceptedStream::Plain(stream))) if port.socket.accepts_plaintext => {
            port.socket.tls = None;
            serve_plaintext(port, stream, from, stopping).await;
        }
        Some(Ok(AcceptedStream::Plain(stream))) => {
            handshakes.failed("plaintext connection to a TLS port: the client must use https://");
            turn_away(stream, Error::rejected(Reason::TlsRequired, "this port speaks TLS: use https://"))
                .await;
        }
        Some(Err(error)) => handshakes.failed(error),
        None => handshakes.failed("timed out"),
    }
}

/// Serves a peer's connection through a tunnel that this node has opened, until it closes or the future is dropped.
pub(crate) async fn serve_tunnel(port: Port, tunnel: Box<dyn Duplex>) {
    let (_running, stopping) = watch::channel(());
    let remote = Remote { from: None, certificate: None, is_private: false };
    serve_stream(port, tunnel, remote, Box::pin(pending()), stopping).await;
}

fn serve_plaintext(
    port: Port,
    stream: Stream,
    from: Option<IpAddr>,
    stopping: watch::Receiver<()>,
) -> impl Future<Output = ()> {
    let is_private = from.is_some_and(|address| address.is_loopback());
    let remote = Remote { from, certificate: None, is_private };
    serve_stream(port, stream, remote, Box::pin(pending()), stopping)
}

/// The other side of a connection.
#[derive(Clone)]
pub(super) struct Remote {
    from: Option<IpAddr>,
    /// The certificate that the remote side presented. Routes find it among the request's extensions.
    certificate: Option<Arc<Certificate>>,
    /// Whether the connection is safe from eavesdropping: it uses TLS or loopback.
    is_private: bool,
}

impl Remote {
    /// Registers the connection with the API of `port`.
    pub(super) fn connect(&self, port: &Port, front_end: &Arc<FrontEnd>) -> Session {
        if let (Some(audit), Some(certificate)) = (&port.audit, &self.certificate) {
            audit.login(self.from, &certificate.id(), certificate.common_name());
        }
        front_end.connect(lograft_service::Remote {
            address: self.from,
            certificate_name: self.certificate.as_ref().and_then(|shown| shown.common_name()).map(Arc::from),
            is_private: self.is_private,
            is_observer: port.audience == Audience::Observers,
        })
    }
}

/// Serves HTTP on a connection whose TLS handshake, if any, is complete.
async fn serve_stream(
    port: Port,
    stream: Box<dyn Duplex>,
    remote: Remote,
    certificate_invalidated: BoxFuture<'static, ()>,
    stopping: watch::Receiver<()>,
) {
    let Some(stream) = hold_handshake(&port, stream).await else { return };
    let port = port.current();

    let timeouts = port.timeouts;
    // The few connections beyond the limit carry probes, which the load of the others must not end.
    let port_usage = if port.refusal.is_some() { Arc::default() } else { Arc::clone(&port.guards.usage) };
    let usage = Arc::new(ConnectionUsage::new(remote.from, Arc::clone(&port.guards.throttled), port_usage));
    let http = http_for_port(&port, &usage);
    let retirement = retirement(&port);
    let preface = Preface::new(&port, Arc::clone(&usage));
    let spoken = Arc::clone(&preface.spoken);

    let handler = handler(port, remote, Arc::clone(&usage));
    let stream = PacedStream::new(observe_input(stream, preface, &handler.target), Arc::clone(&usage));
    let mut connection = Connection {
        timeouts,
        usage,
        spoken,
        session: handler.target.session(),
        is_closing: Arc::clone(&handler.is_closing),
        upgrade: Arc::clone(&handler.upgrade),
        http: Box::pin(serve_http(&http, &stream, handler)),
        websocket: None,
        stream,
    };

    if let Err(error) = connection.run(retirement, certificate_invalidated, stopping).await {
        debug!(error, "connection closed with an error");
    }
}

/// Lets an HTTP/2 connection [wait until the node is ready](super::handshake_gate), and paces those [beyond the
/// limit](overflow). Returns `None` if it is to be closed.
async fn hold_handshake(port: &Port, stream: Box<dyn Duplex>) -> Option<Box<dyn Duplex>> {
    let closed_gate = port.handshake_gate.as_ref().filter(|gate| !gate.is_open());
    if closed_gate.is_none() && port.refusal.is_none() {
        return Some(stream);
    }
    // Later reads are larger, and bypass this buffer.
    let mut stream = BufReader::with_capacity(PREFACE.len(), stream);
    let first = timeout(port.timeouts.first_bytes, stream.fill_buf()).await.ok()?.ok()?;
    let is_http_2 = first.starts_with(b"PRI");
    if is_http_2 && port.refusal.is_some() && !port.guards.overflow.admit_http_2() {
        debug!("closing HTTP/2 connection: too many are beyond the connection limit");
        return None;
    }
    if is_http_2 && let Some(gate) = closed_gate {
        return gate.hold(Box::new(stream)).await;
    }
    Some(Box::new(stream))
}

/// Builds the HTTP server of one connection, with the limits of `port`.
fn http_for_port(port: &Port, usage: &Arc<ConnectionUsage>) -> Http {
    let max_streams = port.audience.max_streams(&port.routes).min(port.socket.filter.max_streams());
    let mut http = http(max_streams, usage, port.timeouts.unread);
    http.http1().header_read_timeout(HEAD.min(port.timeouts.idle));
    if let Routes::Api(front_end) = &port.routes {
        http.http2()
            .max_send_buf_size(SEND_BUFFER_BYTES.min(front_end.admission().buffer_sizes().send_buffer_bytes));
    }
    if port.refusal.is_some() {
        http.http2().max_concurrent_streams(OVERFLOW_STREAMS);
    }
    if port.starting().is_some() || port.refusal.is_some() {
        http.http2()
            .initial_stream_window_size(EARLY_WINDOW_BYTES)
            .initial_connection_window_size(EARLY_WINDOW_BYTES);
    }
    http
}

/// Completes when the client should replace its connection.
fn retirement(port: &Port) -> BoxFuture<'static, ()> {
    if port.refusal.is_some() {
        return Box::pin(sleep(overflow::REQUEST_WINDOW));
    }
    // A connection keeps the HTTP settings with which it began.
    match port.starting() {
        Some(starting) => Box::pin(Arc::clone(starting).wait_until_serving()),
        None => Box::pin(pending()),
    }
}

/// Connects `remote` to the routes of `port`.
fn handler(port: Port, remote: Remote, usage: Arc<ConnectionUsage>) -> Handler {
    let has_certificate = remote.certificate.is_some();
    let is_closing = Arc::new(AtomicBool::new(port.refusal.is_some()));
    // A peer's certificate names no user.
    let anonymous = Remote { certificate: None, ..remote };
    let etcd_api = port.etcd_api.as_ref().map(|front_end| anonymous.connect(&port, front_end));
    let target = match port.routes.clone() {
        Routes::Api(front_end) => {
            let session = remote.connect(&port, &front_end);
            Target::Api(Box::new(port), session)
        }
        Routes::Starting(starting) => Target::Starting(EarlyConnection::new(port, starting, remote)),
        Routes::Router(router) => {
            let peer = (port.audience == Audience::Peers)
                .then(|| PeerConnection { certificate: remote.certificate, ..PeerConnection::default() });
            Target::Router(Box::new(port), router, peer)
        }
    };
    Handler { target, etcd_api, has_certificate, usage, is_closing, upgrade: Arc::default() }
}

/// Reports all that `stream` receives to `preface` and to `target`.
fn observe_input(stream: Box<dyn Duplex>, mut preface: Preface, target: &Target) -> impl Duplex + use<> {
    let activity = target.activity();
    let session = target.session();
    InspectReader::new(stream, move |bytes: &[u8]| {
        if let Some(activity) = &activity
            && !bytes.is_empty()
        {
            activity.record();
        }
        let frames = preface.observe(bytes);
        if let Some(session) = &session {
            session.record_input(bytes.len(), frames);
        }
    })
}

/// A connection that is being served.
struct Connection<'a, S> {
    http: Pin<Box<HttpConnection<'a>>>,
    /// Takes the place of `http` after an upgrade.
    websocket: Option<BoxFuture<'static, Result<(), BoxError>>>,
    stream: PacedStream<S>,
    session: Option<Session>,
    timeouts: Timeouts,
    usage: Arc<ConnectionUsage>,
    /// The version of HTTP, once the first bytes have shown it.
    spoken: Arc<OnceLock<Version>>,
    is_closing: Arc<AtomicBool>,
    upgrade: Arc<PendingUpgrade>,
}

impl<S: Duplex + 'static> Connection<'_, S> {
    /// Serves a WebSocket under the limits of this connection.
    fn relay(
        &self,
        upgrade: Upgrade,
        stopping: watch::Receiver<()>,
    ) -> BoxFuture<'static, Result<(), BoxError>> {
        let usage = Arc::clone(&self.usage);
        let open = usage.begin();
        let send = |Served { response, reservation }| {
            axum::body::Body::new(OutgoingBody::new(response.into_body(), open, reservation))
        };
        Box::pin(upgrade.serve(Box::new(self.stream.clone()), move || usage.count_frames(1), send, stopping))
    }

    /// Serves requests until the connection ends, or must be closed by force.
    async fn run(
        &mut self,
        retirement: BoxFuture<'static, ()>,
        mut certificate_invalidated: BoxFuture<'static, ()>,
        mut stopping: watch::Receiver<()>,
    ) -> Result<(), BoxError> {
        let timeouts = self.timeouts;
        let mut first = pin!(sleep(timeouts.first_bytes));
        let mut periods = interval_at(Instant::now() + timeouts.unread, timeouts.unread);
        let mut idle = IdleTime::default();
        let mut retirement = retirement.fuse();
        let mut cut = pin!(None);
        let mut is_stopped = false;
        loop {
            tokio::select! {
                result = poll_fn(|context| self.poll_progress(context)) => {
                    result?;
                    // After a 101, the HTTP library completes and leaves the stream open.
                    let Some(upgrade) = lock(&self.upgrade).take() else { return Ok(()) };
                    self.websocket = Some(self.relay(upgrade, stopping.clone()));
                }
                () = &mut first, if !first.is_elapsed() => {
                    if self.spoken.get().is_none() {
                        debug!("closing connection: no HTTP preface received in time");
                        return Ok(());
                    }
                }
                _ = periods.tick() => {
                    let unread_periods = self.usage.unread.next_period();
                    if unread_periods > usize::from(self.is_http_2()) {
                        debug!("closing connection: the client is not reading its responses");
                        return Ok(());
                    }
                    // The retirement may have come before the end of the preface.
                    if retirement.is_terminated() && self.is_http_2() {
                        self.close_gracefully();
                    }
                    if idle.after(timeouts.unread, &self.usage) >= timeouts.idle {
                        debug!("closing idle connection");
                        self.http.as_mut().graceful_shutdown();
                    }
                }
                () = &mut retirement => self.retire(),
                () = &mut certificate_invalidated, if cut.is_none() => {
                    debug!("closing connection: its certificate has expired, is revoked or is no longer trusted");
                    self.is_closing.store(true, Ordering::Relaxed);
                    self.close_gracefully();
                    cut.set(Some(sleep(timeouts.close_grace)));
                }
                Some(()) = OptionFuture::from(cut.as_mut().as_pin_mut()), if cut.is_some() => return Ok(()),
                // Nothing is ever sent on this channel. It completes when the server stops and drops the sender.
                _ = stopping.changed(), if !is_stopped => {
                    is_stopped = true;
                    self.close_gracefully();
                }
            }
        }
    }

    /// Drives the current protocol, and sends what it has written.
    fn poll_progress(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        let polled = match &mut self.websocket {
            Some(websocket) => websocket.as_mut().poll(context),
            None => self.http.as_mut().poll(context),
        };
        and_sent(polled, self.stream.send(context))
    }

    fn is_http_2(&self) -> bool {
        self.spoken.get() == Some(&Version::HTTP_2)
    }

    /// Asks the client to reconnect, and fails no request. Over HTTP/1.1, only the next response can do that.
    fn retire(&mut self) {
        debug!("closing connection gracefully: it predates the start, or is beyond the limit");
        self.is_closing.store(true, Ordering::Relaxed);
        if self.is_http_2() {
            self.close_gracefully();
        }
    }

    /// Takes no more requests, and lets the open ones finish.
    fn close_gracefully(&mut self) {
        self.http.as_mut().graceful_shutdown();
        if let Some(session) = &self.session {
            session.begin_close();
        }
    }
}

/// Combines the poll results of the HTTP server and of flushing the connection's write buffer. The connection ends when
/// the HTTP server completes or the flush fails.
fn and_sent(served: Poll<Result<(), BoxError>>, sent: Poll<io::Result<()>>) -> Poll<Result<(), BoxError>> {
    match sent {
        Poll::Ready(Err(error)) if served.is_pending() => Poll::Ready(Err(error.into())),
        _ => served,
    }
}

/// How long a connection has had no request.
#[derive(Default)]
struct IdleTime {
    lasted: Duration,
    /// How many requests had started at the previous check.
    begun: usize,
}

impl IdleTime {
    /// Returns the total idle time, given that `period` has passed since the previous check.
    fn after(&mut self, period: Duration, usage: &ConnectionUsage) -> Duration {
        let (open, begun) = usage.requests();
        let is_quiet = open == 0 && begun == self.begun;
        *self = Self { lasted: if is_quiet { self.lasted + period } else { Duration::ZERO }, begun };
        self.lasted
    }
}

/// Rejects a connection: answers each request with `error`, and closes the connection after [`TURN_AWAY`].
async fn turn_away(stream: Stream, error: Error) {
    let usage = Arc::default();
    let http = http(1, &usage, TURN_AWAY);
    let stream = PacedStream::new(stream, Arc::clone(&usage));
    let mut connection = Box::pin(serve_http(
        &http,
        &stream,
        Handler {
            target: Target::Reject(error),
            etcd_api: None,
            has_certificate: false,
            usage,
            is_closing: Arc::default(),
            upgrade: Arc::default(),
        },
    ));
    let served = poll_fn(|context| and_sent(connection.as_mut().poll(context), stream.send(context)));
    // A timeout needs no handling: a client that has sent no request in time is disconnected without a response.
    let _ = timeout(TURN_AWAY, served).await;
}

/// Serves HTTP on a stream. It boxes the stream, so that the generic HTTP code is compiled only once.
fn serve_http<'a>(
    http: &'a Http,
    stream: &(impl Duplex + Clone + 'static),
    served: Handler,
) -> HttpConnection<'a> {
    let reader = RepairingReader::new(stream.clone());
    let stream: Box<dyn Duplex> = Box::new(tokio::io::join(reader, stream.clone()));
    http.serve_connection(TokioIo::new(stream), served)
}

/// Detects a connection's HTTP version from its first bytes, and counts its HTTP/2 frames.
struct Preface {
    /// How many bytes of the HTTP/2 preface have been received.
    matched: usize,
    spoken: Arc<OnceLock<Version>>,
    /// Set on a plaintext port, to record a client's attempt at TLS as a failed handshake.
    without_tls: Option<Arc<Handshakes>>,
    /// The frame counter; `None` unless the connection uses HTTP/2.
    frames: Option<Frames>,
    usage: Arc<ConnectionUsage>,
}

/// The HTTP/2 connection preface. A connection that starts differently is treated as HTTP/1.1.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

impl Preface {
    fn new(port: &Port, usage: Arc<ConnectionUsage>) -> Self {
        let without_tls = port.socket.tls.is_none().then(|| Arc::clone(&port.guards.handshakes));
        Self { matched: 0, spoken: Arc::default(), without_tls, frames: None, usage }
    }

    /// Returns the number of HTTP/2 frames in `bytes`.
    fn observe(&mut self, bytes: &[u8]) -> usize {
        if let Some(handshakes) = self.without_tls.take()
            && bytes.first() == Some(&HANDSHAKE)
        {
            handshakes.failed("TLS connection to a plaintext port: the client must use http://");
        }
        let expected = &PREFACE[self.matched..];
        let (first, rest) = bytes.split_at(bytes.len().min(expected.len()));
        if !expected.is_empty() {
            self.matched += first.len();
            let matches = expected.starts_with(first);
            if !matches || self.matched == PREFACE.len() {
                self.matched = PREFACE.len();
                let version = if matches { Version::HTTP_2 } else { Version::HTTP_11 };
                self.spoken.get_or_init(|| version);
                self.frames = matches.then(Frames::default);
            }
        }
        let frames = self.frames.as_mut().map_or(0, |frames| frames.count(rest));
        self.usage.count_frames(frames);
        frames
    }
}

#[cfg(test)]
mod tests;
