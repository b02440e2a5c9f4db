//! The service's access to the actor, and the tracking of whether the node's state is up to date.
//!
//! The handle, which would answer any request, stays private. Keys can be read only through [`read`].

mod read;
pub(crate) mod view;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lograft_actor::change_feed::{ChangeFeed, LeaderState};
use lograft_actor::pace::WriteActivity;
use lograft_actor::{NodeHandle, RequestOptions};
use lograft_admission::node_state::AdmissionState;
use lograft_kv::{Access, Command, CompareTarget, RequestMark};
use lograft_node::health::readiness::{NotReady, Quorum};
use lograft_node::{
    ClientRequest, ClientResponse, Event, LeaseAction, Limits, MAX_LAG_MS, RequestError, Status,
};
use lograft_runtime::single_flight::SingleFlight;
use lograft_telemetry::metrics::Metrics;
use lograft_telemetry::slow_requests::RequestDetails;
use lograft_types::{LeaseId, MemberChange, NodeId};
use tokio::time::Instant;

use crate::{Error, Reason, RequestContext};

/// The timeout of the read barrier that confirms that this node is up to date.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of the read barrier that shows that this node has caught up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(MAX_LAG_MS);

/// A request whose response has no keys. Its sender must have authorized it.
#[derive(Debug)]
pub(crate) enum Control {
    Barrier,
    WasDone(RequestMark),
    Lease(LeaseId, LeaseAction),
    Members,
    ChangeMembers(Vec<MemberChange>),
    HandOver(Option<NodeId>),
}

/// The local node, without access to its keys.
#[derive(Debug)]
pub struct NodeClient {
    handle: NodeHandle,
    requires_auth: AtomicBool,
    confirmation: SingleFlight<bool>,
    quorum_check: SingleFlight<bool>,
}

impl NodeClient {
    pub(crate) fn new(handle: NodeHandle, requires_auth: bool) -> Self {
        Self {
            handle,
            requires_auth: AtomicBool::new(requires_auth),
            confirmation: SingleFlight::default(),
            quorum_check: SingleFlight::default(),
        }
    }

    /// Returns the node's status, without a permission check.
    ///
    /// # Errors
    /// Fails if the node has stopped.
    pub async fn status(&self) -> Result<Status, RequestError> {
        self.handle.status().await
    }

    /// The node's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        self.handle.metrics()
    }

    pub(crate) fn limits(&self) -> &Limits {
        self.handle.limits()
    }

    pub(crate) fn admission(&self) -> &AdmissionState {
        self.handle.admission()
    }

    /// The state that the actor has last published. A subscription needs the `Arc`, and so cannot be made from this.
    pub(crate) fn feed(&self) -> &ChangeFeed {
        self.handle.feed()
    }

    pub(crate) fn write_activity(&self) -> WriteActivity {
        WriteActivity::new(self.handle.feed())
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.handle.is_leaving()
    }

    pub(crate) async fn repack(&self, max_wait: Duration) -> Result<(), RequestError> {
        self.handle.repack(max_wait).await
    }

    pub(crate) async fn report_corruption(&self, event: Event) -> Result<(), RequestError> {
        self.handle.report_corruption(event).await
    }

    /// The auth state that this node has applied; `None` if auth is disabled there. It may be stale.
    pub(crate) fn auth(&self) -> Option<Arc<Access>> {
        self.handle.feed().auth_state()
    }

    pub(crate) fn has_caught_up(&self) -> bool {
        self.handle.feed().has_caught_up()
    }

    /// Whether the node must behave as if it had no data, because its start has yet to enable auth.
    pub(crate) fn awaits_auth(&self) -> bool {
        self.requires_auth.load(Ordering::Relaxed) && !self.has_caught_up() && self.auth().is_none()
    }

    /// Lets the node serve without auth, because an operator has disabled it since a start enabled it.
    pub(crate) fn stop_awaiting_auth(&self) {
        self.requires_auth.store(false, Ordering::Relaxed);
    }

    /// Fails until the node has caught up. A request would otherwise time out, while other members could serve it.
    pub(crate) fn check_caught_up(&self) -> Result<(), RequestError> {
        if self.has_caught_up() {
            return Ok(());
        }
        let has_leader = self.handle.feed().leader_state() == LeaderState::Known;
        Err(RequestError::Starting(if has_leader { NotReady::CatchingUp } else { NotReady::NoQuorum }))
    }

    /// Attempts a linearizable read. The first success shows that the node has caught up.
    pub(crate) async fn check_quorum(&self) -> Quorum {
        tokio::select! {
            biased;
            _ = self.handle.feed().await_leader(|state| *state == LeaderState::Lost) => Quorum::Lost,
            is_confirmed = self.shared_barrier(&self.quorum_check, CATCH_UP_TIMEOUT) => {
                if !is_confirmed || self.awaits_auth() {
                    return Quorum::Unconfirmed;
                }
                self.handle.feed().set_caught_up(true);
                Quorum::Confirmed
            }
        }
    }

    /// Runs one read barrier for the concurrent users of `flight`. It counts against no user's quota, so a busy node
    /// passes it too.
    async fn shared_barrier(&self, flight: &SingleFlight<bool>, timeout: Duration) -> bool {
        let handle = self.handle.clone();
        let options = RequestOptions::with_timeout(timeout);
        let barrier = async move { handle.request(ClientRequest::Barrier, options).await.is_ok() };
        Box::pin(flight.since(Instant::now(), barrier)).await
    }

    /// Submits a caller's command. The state machine authorizes it.
    pub(crate) fn write(
        &self,
        context: &RequestContext,
        command: Command,
    ) -> impl Future<Output = Result<ClientResponse, RequestError>> {
        let keys = command.first_keys();
        self.request(context, ClientRequest::Write(command), keys)
    }

    /// Submits a command on the node's own initiative. It counts against no quota, and needs no finished start.
    pub(crate) fn write_own(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<ClientResponse, RequestError>> {
        self.handle.request(ClientRequest::Write(command), RequestOptions::default())
    }

    pub(crate) fn control(
        &self,
        context: &RequestContext,
        control: Control,
    ) -> impl Future<Output = Result<ClientResponse, RequestError>> {
        let request = match control {
            Control::Barrier => ClientRequest::Barrier,
            Control::WasDone(mark) => ClientRequest::WasDone(mark),
            Control::Lease(lease, action) => ClientRequest::Lease { lease, action },
            Control::Members => ClientRequest::Members,
            Control::ChangeMembers(changes) => ClientRequest::ChangeMembers(changes),
            Control::HandOver(to) => ClientRequest::HandOver { to },
        };
        self.request(context, request, None)
    }

    /// Submits a request within the context's deadline and its connection's concurrency limit. Names `keys` if it is
    /// slow.
    ///
    /// An `async fn` would store two copies of the request in its future.
    fn request(
        &self,
        context: &RequestContext,
        request: ClientRequest,
        keys: Option<CompareTarget>,
    ) -> impl Future<Output = Result<ClientResponse, RequestError>> {
        let origin = Some(Arc::new(RequestDetails {
            keys,
            user: context.admitted_user.clone(),
            client: context.reservation.remote().address,
        }));
        async move {
            if request.needs_quorum() {
                self.check_caught_up()?;
            }
            let _slot = context.reservation.execution_slot(context.deadline).await?;
            // Round up to whole milliseconds, so that a timeout error reports the configured value.
            let timeout =
                context.deadline.saturating_duration_since(Instant::now()) + Duration::from_micros(999);
            let tenant = context.reservation.tenant();
            let trace = context.trace.clone();
            self.handle
                .request(request, RequestOptions { tenant, timeout: Some(timeout), trace, origin })
                .await
        }
    }

    /// Waits until this node has applied everything that was committed before the call. Returns the auth state after
    /// that.
    pub(crate) async fn barrier(&self, context: &RequestContext) -> Result<Option<Arc<Access>>, Error> {
        let response = self.control(context, Control::Barrier).await.map_err(|error| match error {
            RequestError::ReadTimedOut { waited_ms } => RequestError::NoLeader { waited_ms }.into(),
            // The request that needs the barrier has not begun, so its client may repeat it elsewhere.
            RequestError::ReadBehind { .. } => Error::from(error).not_applied(),
            error => error.into(),
        })?;
        Ok(response.auth_state)
    }

    /// Confirms with a majority that this node is up to date, like [`Self::barrier`] but with a short timeout.
    /// Concurrent callers share one read barrier. Every failure has [`Reason::NoLeader`], by which callers distinguish
    /// it from a denial.
    pub(crate) async fn confirm(&self) -> Result<(), Error> {
        if let Err(error) = self.check_caught_up() {
            let mut error = Error::from(error);
            error.reason = Reason::NoLeader;
            return Err(error);
        }
        if self.handle.feed().is_lagging() {
            return Err(Error::rejected(
                Reason::NoLeader,
                "not applied: the node is lagging: use another node",
            ));
        }
        if !self.shared_barrier(&self.confirmation, CONFIRM_TIMEOUT).await {
            return Err(RequestError::NoLeader { waited_ms: CONFIRM_TIMEOUT.as_secs() * 1000 }.into());
        }
        Ok(())
    }
}
