//! One connection of a port: its requests and its time limits.
//!
//! | A connection | ends |
//! |---|---|
//! | that has not made its TLS handshake, or has not said which protocol it speaks | after [`Timeouts::first_bytes`] |
//! | over HTTP/1.1, without the whole head of a request | after [`HEAD`], or [`Timeouts::idle`] if that is shorter, also between two requests |
//! | over HTTP/2, that does not answer a ping | after twice [`KEEPALIVE`] |
//! | over HTTP/2, without a request | in order, after [`Timeouts::idle`], however it answers pings |
//! | of a client | in order, after [`Timeouts::age`]; open watches go on |
//! | whose certificate has expired, or is of an authority that is not trusted any more | in order, and after [`Timeouts::close_grace`] at once |
//! | with a response that nobody reads | after [`Timeouts::unread`], or twice that |
//!
//! The time limit of a request's body is `--request-timeout`.

use std::future::{Future, pending, poll_fn};
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use axum::BoxError;
use axum::http::Version;
use futures_util::future::{BoxFuture, OptionFuture};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use lograft_actor::Activity;
use lograft_net::{Duplex, Stream};
use lograft_service::admission::MAX_HEAD_BYTES;
use lograft_service::{Error, Reason};
use tokio::sync::watch;
use tokio::time::{Instant, interval_at, sleep, timeout};
use tokio_util::io::InspectReader;
use tracing::debug;

use super::frames::Frames;
use super::handshakes::Handshakes;
use super::paced_stream::PacedStream;
use super::requests::{Handler, Target};
use super::usage::ConnectionUsage;
use super::{Audience, Port, Routes};
use crate::tls::{AcceptedStream, Certificate, HANDSHAKE};

/// What a stream may send before it is read: a whole request, so that a Set never waits for a window.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// What a connection may send before it is read. Bytes are read as soon as they arrive and then count in
/// the request's reservation, so this bounds only the bytes in between.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// How long the head of an HTTP/1.1 request may take, from the end of the request before it.
const HEAD: Duration = Duration::from_secs(90);
/// A silent HTTP/2 connection is pinged after this time, and closed if it does not respond within the same time
/// again.
const KEEPALIVE: Duration = Duration::from_secs(20);
/// How long a connection that is turned away has to send a request and to get the reason.
const TURN_AWAY: Duration = Duration::from_secs(1);

/// How long a connection may keep its place without use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// Until it has said which protocol it speaks.
    ///
    /// 10 s: a client says so in its first packet, which may be lost several times.
    pub(crate) first_bytes: Duration,
    /// Until a response has been written.
    ///
    /// 1 min: a List of 3 MiB arrives at 50 KiB/s.
    pub(crate) unread: Duration,
    /// Without a request, over HTTP/2.
    ///
    /// 5 min: clients keep a connection for the next request. They cope with its orderly end, and connect again when
    /// they need to.
    pub(crate) idle: Duration,
    /// Of a client's connection.
    ///
    /// 1 h: clients connect again, to another node if a balancer says so, and show the certificate that they have now.
    pub(crate) age: Duration,
    /// After its proof has ended, for what it still has to do.
    ///
    /// 10 s: longer than a request takes.
    pub(crate) close_grace: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            first_bytes: Duration::from_secs(10),
            unread: Duration::from_secs(60),
            idle: Duration::from_secs(300),
            age: Duration::from_secs(60 * 60),
            close_grace: Duration::from_secs(10),
        }
    }
}

/// How many frames may come for requests that were refused before they had arrived whole, until the library takes them
/// for an attack and ends the connection, with all other requests on it.
///
/// 16 Ki: 256 MiB of what a client had sent already. The library's own limit is 16 MiB.
const MAX_LATE_FRAMES: usize = 16 << 10;

/// The HTTP library takes so much of a response that nobody reads, for each stream.
///
/// 64 KiB: 625 MiB if ten thousand clients read nothing of their watches. The library's own limit is 400 KiB.
const SEND_BUFFER_BYTES: usize = 64 << 10;

type Http = auto::Builder<TokioExecutor>;

/// HTTP/1.1 and HTTP/2, distinguished by their first bytes.
fn http(max_streams: u32) -> Http {
    let mut http = auto::Builder::new(TokioExecutor::new());
    // More than that of a response waits where it counts.
    http.http1().timer(TokioTimer::new()).header_read_timeout(HEAD).max_buf_size(2 * MAX_HEAD_BYTES);
    http.http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .max_concurrent_streams(max_streams)
        .max_local_error_reset_streams(MAX_LATE_FRAMES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(MAX_HEAD_BYTES as u32);
    http
}

/// Serves a connection until it ends or a time limit ends it. Once the sender of `stopping` is gone, the connection
/// ends when its open requests are done.
pub(super) async fn serve(port: Port, stream: Stream, stopping: watch::Receiver<()>) {
    let from = stream.peer_addr().ok().map(|address| address.ip().to_canonical());
    let Some(tls) = port.tls.clone() else {
        let is_private = from.is_some_and(|address| address.is_loopback());
        let remote = Remote { from, certificate: None, is_private };
        return serve_stream(port, stream, remote, Box::pin(pending()), stopping).await;
    };
    let handshakes = Arc::clone(&port.handshakes);
    match handshakes.make(port.timeouts.first_bytes, tls.accept(stream)).await {
        // Its authority may be that of the clients, too.
        Some(Ok(AcceptedStream::Tls(_, Some(shown))))
            if port.audience == Audience::Peers && !shown.certificate.is_node_certificate() =>
        {
            handshakes.failed(format!("the certificate of {} is no node's", shown.certificate));
        }
        Some(Ok(AcceptedStream::Tls(stream, shown))) => {
            if let (Some(audit), Some(shown)) = (&port.audit, &shown) {
                audit.login(from, &shown.certificate.id(), shown.certificate.common_name());
            }
            let certificate = shown.as_ref().map(|shown| Arc::clone(&shown.certificate));
            let remote = Remote { from, certificate, is_private: true };
            let certificate_invalidated: BoxFuture<'static, ()> = match shown {
                Some(shown) => Box::pin(tls.wait_until_invalid(shown)),
                None => Box::pin(pending()),
            };
            serve_stream(port, stream, remote, certificate_invalidated, stopping).await;
        }
        Some(Ok(AcceptedStream::Plain(stream))) => {
            handshakes.failed("the other side does not speak TLS: it has to use https://");
            turn_away(stream, Error::rejected(Reason::TlsRequired, "this port speaks TLS: use https://"))
                .await;
        }
        Some(Err(error)) => handshakes.failed(error),
        None => handshakes.failed("it took too long"),
    }
}

/// The other side of a connection.
#[derive(Clone)]
struct Remote {
    from: Option<IpAddr>,
    /// What it has shown. The routes find it among the request's extensions.
    certificate: Option<Arc<Certificate>>,
    /// Nobody can listen.
    is_private: bool,
}

async fn serve_stream(
    port: Port,
    stream: impl Duplex + 'static,
    remote: Remote,
    mut certificate_invalidated: BoxFuture<'static, ()>,
    mut stopping: watch::Receiver<()>,
) {
    let timeouts = port.timeouts;
    let usage = Arc::new(ConnectionUsage::new(remote.from, Arc::clone(&port.throttled)));
    let mut http = http(port.audience.max_streams());
    http.http1().header_read_timeout(HEAD.min(timeouts.idle));
    let mut preface = Preface::new(&port, Arc::clone(&usage));
    let (spoken, leaving) = (Arc::clone(&preface.spoken), Arc::new(AtomicBool::new(false)));
    let activity = (port.audience == Audience::Peers).then(Activity::default);
    let recorded = activity.clone();
    let stream = InspectReader::new(stream, move |bytes: &[u8]| {
        if let Some(activity) = recorded.as_ref().filter(|_| !bytes.is_empty()) {
            activity.record();
        }
        preface.observe(bytes);
    });
    let stream = PacedStream::new(stream, Arc::clone(&usage));
    let is_client = port.audience == Audience::Clients;
    let target = match port.routes.clone() {
        Routes::Api(front_end) => {
            let certificate_name =
                remote.certificate.as_ref().and_then(|shown| shown.common_name()).map(Arc::from);
            let (address, is_private) = (remote.from, remote.is_private);
            let is_observer = port.audience == Audience::Observers;
            let session = front_end.connect(lograft_service::Remote {
                address,
                certificate_name,
                is_private,
                is_observer,
            });
            Target::Api(Box::new(port), session)
        }
        Routes::Router(router) => {
            Target::Router(Box::new(port), router, activity.map(|activity| (remote.certificate, activity)))
        }
    };
    let routes = Handler { target, usage: Arc::clone(&usage), is_closing: Arc::clone(&leaving) };
    let mut served = pin!(serve_http(&http, Box::new(stream.clone()), routes));
    let mut first = pin!(sleep(timeouts.first_bytes));
    let mut periods = interval_at(Instant::now() + timeouts.unread, timeouts.unread);
    let (mut idle, mut stopped) = (IdleTime::default(), false);
    // Connections that were opened together must not all end together.
    let mut aged = pin!(sleep(timeouts.age.mul_f64(rand::random_range(0.75..1.0))));
    let mut cut = pin!(None);
    let result = loop {
        tokio::select! {
            result = poll_fn(|context| and_sent(served.as_mut().poll(context), stream.send(context))) => break result,
            () = &mut first, if !first.is_elapsed() => {
                if spoken.get().is_none() {
                    debug!("closing a connection that has not said what it speaks");
                    return;
                }
            }
            _ = periods.tick() => {
                if usage.next_period() {
                    debug!("closing a connection that does not read its responses");
                    return;
                }
                if idle.after(timeouts.unread, &usage) >= timeouts.idle {
                    debug!("ending a connection without requests");
                    served.as_mut().graceful_shutdown();
                }
            }
            // Links between nodes are made again by those who made them.
            () = &mut aged, if is_client && !aged.is_elapsed() => {
                debug!("ending a connection in order: it is old");
                leaving.store(true, Ordering::Relaxed);
                if spoken.get() == Some(&Version::HTTP_2) {
                    served.as_mut().graceful_shutdown();
                }
            }
            () = &mut certificate_invalidated, if cut.is_none() => {
                debug!("ending a connection: its certificate has expired, or its authority is not trusted any more");
                leaving.store(true, Ordering::Relaxed);
                served.as_mut().graceful_shutdown();
                cut.set(Some(sleep(timeouts.close_grace)));
            }
            Some(()) = OptionFuture::from(cut.as_mut().as_pin_mut()), if cut.is_some() => return,
            // The sender is never used: it is dropped when the server stops.
            _ = stopping.changed(), if !stopped => {
                stopped = true;
                served.as_mut().graceful_shutdown();
            }
        }
    };
    if let Err(error) = result {
        debug!(error, "a connection ended");
    }
}

/// A connection has ended once it is served, or what it has written cannot be sent.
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
    /// How many requests had begun at the last look.
    begun: usize,
}

impl IdleTime {
    /// This period has passed since the last look.
    fn after(&mut self, period: Duration, usage: &ConnectionUsage) -> Duration {
        let (open, begun) = usage.requests();
        let is_quiet = open == 0 && begun == self.begun;
        *self = Self { lasted: if is_quiet { self.lasted + period } else { Duration::ZERO }, begun };
        self.lasted
    }
}

/// Answers each request with `error`, for a short time.
pub(super) async fn turn_away(stream: Stream, error: Error) {
    let http = http(1);
    let served = serve_http(
        &http,
        stream,
        Handler { target: Target::Reject(error), usage: Arc::default(), is_closing: Arc::default() },
    );
    // A client that has sent no request by then gets no response.
    let _ = timeout(TURN_AWAY, served).await;
}

/// The only place that names these types, so that both protocols are compiled once.
fn serve_http(
    http: &Http,
    stream: Box<dyn Duplex>,
    served: Handler,
) -> auto::Connection<'_, TokioIo<Box<dyn Duplex>>, Handler, TokioExecutor> {
    http.serve_connection(TokioIo::new(stream), served)
}

/// Finds out when a client has said which protocol it speaks, and how many frames it sends.
struct Preface {
    /// How much of HTTP/2's preface has come.
    matched: usize,
    spoken: Arc<OnceLock<Version>>,
    /// The port has no TLS: an attempt to use it is reported here.
    without_tls: Option<Arc<Handshakes>>,
    /// Once it speaks HTTP/2.
    frames: Option<Frames>,
    usage: Arc<ConnectionUsage>,
}

/// The first bytes over HTTP/2. Anything else is HTTP/1.1.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

impl Preface {
    fn new(port: &Port, usage: Arc<ConnectionUsage>) -> Self {
        let without_tls = port.tls.is_none().then(|| Arc::clone(&port.handshakes));
        Self { matched: 0, spoken: Arc::default(), without_tls, frames: None, usage }
    }

    fn observe(&mut self, bytes: &[u8]) {
        if let Some(handshakes) = self.without_tls.take()
            && bytes.first() == Some(&HANDSHAKE)
        {
            handshakes.failed("the port does not speak TLS: the other side has to use http://");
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
        if let Some(frames) = &mut self.frames {
            self.usage.count_frames(frames.count(rest));
        }
    }
}

#[cfg(test)]
mod tests;
