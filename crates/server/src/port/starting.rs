//! What the client and metrics ports do until the node serves.
//!
//! **A request waits for up to [`START_WAIT`].** If the node begins to serve meanwhile, the request is served.
//! Otherwise it fails with the node's status. Only a request that asks for that status, such as a probe, is answered at
//! once.
//!
//! gRPC balancers use every node that completes a handshake, and etcd's clients do not retry a failed write. An
//! ordinary restart must not cause such failures. So while the node only reads its files, HTTP/2 already waits in its
//! handshake.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response};
use lograft_api::grpc::deadline;
use lograft_api::http::probe_before_serving;
use lograft_api::{Session, error_response};
use lograft_service::{Error, Reason};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::connection::Remote;
use super::{Port, Routes};

/// How long a request waits for a starting node.
///
/// 3 s is twice the time for which a new node listens for an existing cluster. A client with the usual timeout of 5 s
/// can still try another node.
pub(crate) const START_WAIT: Duration = Duration::from_secs(3);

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
    /// It reads its own files, as in every restart.
    Reading,
    /// It sets up its first state, or waits for other members.
    Bootstrapping,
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

    pub(super) fn is_reading(&self) -> bool {
        matches!(*self.stage.borrow(), Stage::Reading)
    }

    pub(super) fn successor(&self) -> Option<Port> {
        let Stage::Serving(port) = &*self.stage.borrow() else { return None };
        Some(Port::clone(port))
    }

    pub(super) async fn wait_until_serving(self: Arc<Self>) {
        self.wait_until(|stage| matches!(stage, Stage::Serving(_))).await;
    }

    /// Lets an HTTP/2 handshake wait. Returns whether it may complete.
    pub(super) async fn hold_handshake(&self) -> bool {
        timeout(START_WAIT, self.wait_until(|stage| !matches!(stage, Stage::Reading))).await.is_ok()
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
    fn report_status(&self, request: &mut Request<Body>) -> Response<Body> {
        let status = self.status.borrow().clone();
        if let Some(response) = probe_before_serving(request, &status) {
            return response;
        }
        if matches!(*self.stage.borrow(), Stage::Repairing | Stage::OutOfService) {
            return error_response(request, &Error::rejected(Reason::Repairing, status));
        }

        // Some errors end the watches of etcd's clients. A starting etcd avoids them by answering nothing.
        if request.uri().path().starts_with("/etcdserverpb.") {
            // With this header, the error would be "no leader".
            request.headers_mut().remove("hasleader");
            if request.uri().path().ends_with("/Authenticate") {
                // Any of etcd's own errors would end the watch for which the client logs in.
                return Status::unavailable(status).into_http();
            }
        }
        error_response(request, &Error::rejected(Reason::Bootstrapping, status))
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
