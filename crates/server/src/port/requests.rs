//! Dispatches the requests of a connection to its port's routes.

use std::convert::Infallible;
use std::future::ready;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use axum::Router;
use axum::body::Body;
use axum::http::header::{CONNECTION, DATE};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http_body::Body as _;
use hyper::body::Incoming;
use lograft_actor::Activity;
use lograft_api::grpc::is_grpc;
use lograft_api::{Served, Session, WholeFrames};
use lograft_etcd_api::gateway::websocket::{Handshake, Upgrade};
use lograft_os::clock::system_time;
use lograft_os::sync::lock;
use lograft_service::Error;
use tonic::codegen::Service as _;

use super::body::{OutgoingBody, incoming};
use super::credentials::{Credentials, PROOF};
use super::request_filter::allow_origin;
use super::starting::EarlyConnection;
use super::usage::{ConnectionUsage, OpenRequest};
use super::{Port, apis};
use crate::tls::Certificate;

/// The penalty added to a connection's HTTP/2 frame flood counter for each request that is rejected, or that has to
/// wait behind other requests on the connection.
///
/// With 128, a connection that keeps sending such requests is soon throttled. The counter is reset by each response to
/// a request that passed admission control.
const WAITING_FRAMES: usize = 128;

/// If a client has left more than this many response bytes unread, its rejected requests get responses without a body.
/// A rejected request has no memory reservation, so nothing else limits the memory that these responses use.
const MAX_UNRESERVED_BYTES: usize = 64 << 10;

/// Passes a WebSocket from the request handler to its connection.
pub(super) type PendingUpgrade = Mutex<Option<Upgrade>>;

/// What the requests of one connection to the peer port get in their extensions.
#[derive(Default)]
pub(super) struct PeerConnection {
    pub(super) certificate: Option<Arc<Certificate>>,
    pub(super) credentials: Credentials,
    pub(super) activity: Activity,
}

/// The destination to which the requests of one connection are dispatched.
pub(super) enum Target {
    Api(Box<Port>, Session),
    Starting(Arc<EarlyConnection>),
    /// The last field is set on the peer port.
    Router(Box<Port>, Router, Option<PeerConnection>),
    /// Every request gets this error.
    Reject(Error),
}

impl Target {
    fn port(&self) -> Option<&Port> {
        match self {
            Self::Api(port, _) | Self::Router(port, ..) => Some(port),
            Self::Starting(early) => Some(&early.port),
            Self::Reject(_) => None,
        }
    }

    /// The connection's session with the client API.
    pub(super) fn session(&self) -> Option<Session> {
        match self {
            Self::Api(_, session) => Some(session.clone()),
            Self::Starting(_) | Self::Router(..) | Self::Reject(_) => None,
        }
    }

    /// The activity tracker of a peer's connection.
    pub(super) fn activity(&self) -> Option<Activity> {
        let Self::Router(_, _, Some(peer)) = self else { return None };
        Some(peer.activity.clone())
    }
}

/// The HTTP service that handles the requests of one connection.
pub(super) struct Handler {
    pub(super) target: Target,
    /// Takes the gRPC calls of etcd's clients in place of a router.
    pub(super) etcd_api: Option<Session>,
    /// Whether the client has presented a certificate.
    pub(super) has_certificate: bool,
    pub(super) usage: Arc<ConnectionUsage>,
    /// When set, an HTTP/1.1 connection closes after its next response.
    pub(super) is_closing: Arc<AtomicBool>,
    pub(super) upgrade: Arc<PendingUpgrade>,
}

impl hyper::service::Service<Request<Incoming>> for Handler {
    type Response = Response<OutgoingBody>;
    type Error = Infallible;
    type Future = Responding;

    fn call(&self, request: Request<Incoming>) -> Responding {
        let is_http_2 = request.version() >= Version::HTTP_2;
        let is_grpc = is_grpc(&request);
        let mut request = request.map(|body| incoming(body, Arc::clone(&self.usage)));
        let reject = |request: &Request<Body>, error: &Error| {
            ready(Served { response: apis::error_response(request, error), reservation: None }).boxed()
        };
        // This needs the origin, which the next steps may remove.
        let handshake = Handshake::parse(&request);
        let port = self.target.port();
        if let Some(port) = port
            && handshake.is_some()
        {
            port.recipient.hosts.remove_library_origin(&mut request);
        }
        let allowed_origin = match port {
            // A browser presents its certificate for any page, which must not act as its owner.
            Some(port) if !self.has_certificate => port.socket.filter.take_allowed_origin(&mut request),
            Some(_) | None => None,
        };
        let is_preflight = allowed_origin.is_some() && request.method() == Method::OPTIONS;
        let mut is_admitted = false;
        let served = match &self.target {
            Target::Reject(error) => reject(&request, error),
            _ if let Some(port) = port
                && let Err(error) = port.check(&request) =>
            {
                reject(&request, &error)
            }
            _ if is_preflight => {
                ready(Served { response: Response::new(Body::empty()), reservation: None }).boxed()
            }
            Target::Api(_, session) => serve_api(session, request, handshake, &self.usage, &self.upgrade),
            Target::Starting(early) => self.serve_early(Arc::clone(early), request, handshake),
            Target::Router(..)
                if let Some(session) = &self.etcd_api
                    && is_grpc
                    && request.uri().path().starts_with("/etcdserverpb.") =>
            {
                apis::route(session, request)
            }
            Target::Router(_, router, peer) => {
                if let Some(PeerConnection { certificate, credentials, activity }) = peer {
                    is_admitted = true;
                    request.extensions_mut().insert(activity.clone());
                    let proof = request.headers_mut().remove(PROOF);
                    request.extensions_mut().insert(Credentials { proof, ..credentials.clone() });
                    if let Some(certificate) = certificate {
                        request.extensions_mut().insert(Arc::clone(certificate));
                    }
                }
                router
                    .clone()
                    .call(request)
                    .map(|Ok(response)| Served { response, reservation: None })
                    .boxed()
            }
        };
        Responding {
            served,
            request: Some(self.usage.begin()),
            is_admitted,
            is_closing: (!is_http_2).then(|| Arc::clone(&self.is_closing)),
            // The HTTP library adds `Date` only over HTTP/1.1, and gRPC does not need it.
            needs_date: is_http_2 && !is_grpc,
            allowed_origin,
        }
    }
}

impl Handler {
    /// Serves a request once the node has started, unless that takes too long.
    fn serve_early(
        &self,
        early: Arc<EarlyConnection>,
        mut request: Request<Body>,
        handshake: Option<Handshake>,
    ) -> BoxFuture<'static, Served> {
        let usage = Arc::clone(&self.usage);
        let upgrade = Arc::clone(&self.upgrade);
        Box::pin(async move {
            match early.session_for(&mut request).await {
                Ok(session) => serve_api(session, request, handshake, &usage, &upgrade).await,
                Err(response) => Served { response, reservation: None },
            }
        })
    }
}

/// Passes a request to the client API, or prepares the WebSocket that its `handshake` asks for.
#[inline]
fn serve_api(
    session: &Session,
    request: Request<Body>,
    handshake: Option<Handshake>,
    usage: &ConnectionUsage,
    upgrade: &PendingUpgrade,
) -> BoxFuture<'static, Served> {
    if let Some(handshake) = handshake
        && Handshake::is_for_gateway(session, &request)
    {
        *lock(upgrade) = Some(handshake.upgrade(session.clone(), request));
        return ready(Served { response: handshake.response(), reservation: None }).boxed();
    }
    if session.is_saturated() {
        usage.count_frames(WAITING_FRAMES);
    }
    apis::route(session, request)
}

/// The future that produces the response to a request.
pub(super) struct Responding {
    served: BoxFuture<'static, Served>,
    request: Option<OpenRequest>,
    /// Whether the request counts as admitted without a memory reservation. True for peer requests, which bypass
    /// admission control: the peer port limits its concurrent streams instead.
    is_admitted: bool,
    /// Whether to send `connection: close`. `None` over HTTP/2, which uses GOAWAY instead.
    is_closing: Option<Arc<AtomicBool>>,
    needs_date: bool,
    /// The other web origin that may read the response.
    allowed_origin: Option<HeaderValue>,
}

impl Future for Responding {
    type Output = Result<Response<OutgoingBody>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Served { mut response, reservation } = ready!(self.served.poll_unpin(context));
        let request = self.request.take().expect("a future must not be polled after completion");
        let is_admitted = self.is_admitted || reservation.is_some();
        if is_admitted {
            request.0.connection.reset_flood_counter();
        } else {
            request.0.connection.count_frames(WAITING_FRAMES);
            if request.0.connection.unread.total() > MAX_UNRESERVED_BYTES {
                *response.body_mut() = Body::empty();
                response.headers_mut().remove(axum::http::header::CONTENT_LENGTH);
            }
        }
        if self
            .is_closing
            .as_ref()
            .is_some_and(|is_closing| !is_admitted || is_closing.load(Ordering::Relaxed))
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if let Some(origin) = self.allowed_origin.take() {
            allow_origin(response.headers_mut(), origin);
        }
        if self.needs_date {
            let date = HeaderValue::try_from(httpdate::fmt_http_date(system_time()));
            response.headers_mut().insert(DATE, date.expect("an HTTP date should be ASCII"));
        }
        let (mut head, body) = response.into_parts();
        let mut body = OutgoingBody::new(body, request, reservation);
        if self.is_closing.is_some() && head.extensions.get::<WholeFrames>().is_some() {
            body.keep_frames_whole();
        }
        // Over HTTP/1.1, the library does not queue heads: a connection has one response at a time.
        if self.is_closing.is_none() && body.is_end_stream() {
            body.hold_until_written(&mut head.headers);
        }
        Poll::Ready(Ok(Response::from_parts(head, body)))
    }
}
