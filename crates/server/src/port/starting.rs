//! What the client and metrics ports do until the node serves.
//!
//! **A request waits for up to [`START_WAIT`].** If the node begins to serve meanwhile, the request is served.
//! Otherwise it fails with the node's status. Only a request that asks for that status, such as a probe, is answered at
//! once.

use std::sync::{Arc, OnceLock};

use super::apis::error_response;
use axum::body::Body;
use axum::http::{Request, Response};
use lograft_api::Session;
use lograft_api::grpc::deadline;
use lograft_api::http::probe_before_serving;
use lograft_service::{Detail, Error, Reason, START_WAIT};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

use super::connection::Remote;
use super::{Port, Routes};

/// The memory for the waiting requests of a port, without their bodies. Further requests fail at once.
const MAX_WAITING_BYTES: usize = 16 << 20;

/// The estimated memory of a waiting request, besides its URI and its headers.
const REQUEST_BYTES: usize = 4 << 10;

/// The gRPC methods that ask for the node's status.
const STATUS_METHODS: [&str; 3] =
    ["/grpc.health.v1.Health/Check", "/lograft.v1.Cluster/Health", "/lograft.v1.Cluster/Status"];

/// How far a node has started, as far as that matters to clients.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    /// It reads its own files, sets up its first state, or waits for other members.
    Starting,
    Rejoining,
    Repairing,
    /// It will not serve without an operator, so nothing waits.
    OutOfService,
    /// This port has taken over.
    Serving(Box<Port>),
}

/// The routes of one port, from the first phase of a start to the last.
#[derive(Debug)]
pub(crate) struct Starting {
    stage: watch::Sender<Stage>,
    status: watch::Receiver<String>,
    waiting_bytes: Semaphore,
}

impl Starting {
    pub(crate) fn new(stage: Stage, status: watch::Receiver<String>) -> Arc<Self> {
        let waiting_bytes = Semaphore::new(MAX_WAITING_BYTES);
        Arc::new(Self { stage: watch::Sender::new(stage), status, waiting_bytes })
    }

    pub(crate) fn enter(&self, stage: Stage) {
        self.stage.send_replace(stage);
    }

    pub(super) fn successor(&self) -> Option<Port> {
        let Stage::Serving(port) = &*self.stage.borrow() else { return None };
        Some(Port::clone(port))
    }

    pub(super) async fn wait_until_serving(self: Arc<Self>) {
        self.wait_until(|stage| matches!(stage, Stage::Serving(_))).await;
    }

    /// Lets a request wait, but not so long that the client would miss the error.
    async fn hold_request(&self, request: &mut Request<Body>) {
        if asks_for_status(request) {
            return;
        }
        let Ok(_permit) = self.waiting_bytes.try_acquire_many(size_bytes(request)) else { return };

        let begun = Instant::now();
        let limit = deadline::timeout(request.headers()).unwrap_or(START_WAIT).min(START_WAIT);
        let ended = self.wait_until(|stage| matches!(stage, Stage::Serving(_) | Stage::OutOfService));
        // The caller examines the stage in either case.
        let _ = timeout(limit, ended).await;
        deadline::shorten(request.headers_mut(), begun.elapsed());
    }

    async fn wait_until(&self, is_reached: fn(&Stage) -> bool) {
        // Cannot fail: the sender lives as long as `self`.
        let _ = self.stage.subscribe().wait_for(is_reached).await;
    }

    /// Answers a request with the node's status. Only liveness probes succeed.
    fn report_status(&self, request: &Request<Body>) -> Response<Body> {
        let status = self.status.borrow().clone();
        if let Some(response) = probe_before_serving(request, &status) {
            return response;
        }
        let reason = match *self.stage.borrow() {
            Stage::Starting | Stage::Serving(_) => Reason::Bootstrapping,
            Stage::Rejoining => Reason::Rejoining,
            Stage::Repairing | Stage::OutOfService => Reason::Repairing,
        };
        error_response(request, &Error::rejected(reason, status).with_detail(Detail::Starting))
    }
}

/// Whether a request is a probe, or one of [`STATUS_METHODS`].
pub(super) fn asks_for_status<B>(request: &Request<B>) -> bool {
    STATUS_METHODS.contains(&request.uri().path()) || probe_before_serving(request, "").is_some()
}

fn size_bytes(request: &Request<Body>) -> u32 {
    let mut bytes = REQUEST_BYTES + request.uri().to_string().len();
    for (name, value) in request.headers() {
        bytes += size_of_val(name) + name.as_str().len() + size_of_val(value) + value.len();
    }
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// A connection that was opened before the node served.
pub(super) struct EarlyConnection {
    pub(super) port: Port,
    starting: Arc<Starting>,
    remote: Remote,
    session: OnceLock<Session>,
}

impl EarlyConnection {
    pub(super) fn new(port: Port, starting: Arc<Starting>, remote: Remote) -> Arc<Self> {
        Arc::new(Self { port, starting, remote, session: OnceLock::new() })
    }

    /// Waits for the session that serves `request`. Returns the response instead, if there is none.
    pub(super) async fn session_for(&self, request: &mut Request<Body>) -> Result<&Session, Response<Body>> {
        self.starting.hold_request(request).await;

        let port = self.port.current();
        let Routes::Api(front_end) = &port.routes else { return Err(self.starting.report_status(request)) };
        // Only this port has the cluster's id.
        if let Err(error) = port.check(request) {
            return Err(error_response(request, &error));
        }
        Ok(self.session.get_or_init(|| {
            let session = self.remote.connect(&port, front_end);
            // The connection is being retired, and no pipeline may keep it open.
            session.begin_close();
            session
        }))
    }
}
