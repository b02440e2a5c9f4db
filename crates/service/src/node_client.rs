//! The service's access to the actor, and the tracking of whether the node's state is up to date.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lograft_actor::change_feed::LeaderState;
use lograft_actor::{NodeHandle, RequestOptions};
use lograft_kv::{Access, CompareTarget, Store};
use lograft_node::health::readiness::{NotReady, Quorum};
use lograft_node::{
    ClientRequest, ClientResponse, Consistency, Header, MAX_LAG_MS, RequestError, ResponseBody,
};
use lograft_runtime::single_flight::SingleFlight;
use lograft_telemetry::slow_requests::RequestDetails;
use tokio::time::{Instant, sleep};

use crate::{Error, Reason, RequestContext};

/// The timeout of the read barrier that confirms that this node is up to date.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of the read barrier that shows that this node has caught up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(MAX_LAG_MS);

/// The pause before a stream retries reading the store of a busy node.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Sends requests to the local node on behalf of callers.
#[derive(Debug)]
pub(crate) struct NodeClient {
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

    pub(crate) const fn handle(&self) -> &NodeHandle {
        &self.handle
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

    /// Submits a request within the context's deadline and its connection's concurrency limit.
    pub(crate) fn request(
        &self,
        context: &RequestContext,
        request: ClientRequest,
    ) -> impl Future<Output = Result<ClientResponse, RequestError>> {
        self.request_for(context, request, None)
    }

    /// Like [`Self::request`], and names `keys` if the request is slow.
    ///
    /// An `async fn` would store two copies of the request in its future.
    pub(crate) fn request_for(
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
        let response = self.request(context, ClientRequest::Barrier).await.map_err(|error| match error {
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

    /// Returns a copy-on-write clone of the store, read with `consistency`.
    pub(crate) async fn view(
        &self,
        context: &RequestContext,
        consistency: Consistency,
    ) -> Result<(Header, Store), Error> {
        self.view_for(context, consistency, None).await
    }

    /// Like [`Self::view`], and names `keys` if the request is slow.
    pub(crate) async fn view_for(
        &self,
        context: &RequestContext,
        consistency: Consistency,
        keys: Option<CompareTarget>,
    ) -> Result<(Header, Store), Error> {
        let response = self.request_for(context, ClientRequest::View { consistency }, keys).await?;
        let ResponseBody::Viewed(store) = response.body else { return Err(Error::unexpected_response()) };
        Ok((response.header, *store))
    }

    /// Returns a clone of the local store, for a stream to continue with. Waits while the node is overloaded or is
    /// loading a snapshot.
    pub(crate) async fn await_view(&self, context: &RequestContext) -> Result<Store, Error> {
        loop {
            match self.view(&context.next_step(), Consistency::Serializable).await {
                Ok((_, store)) => return Ok(store),
                Err(error) if error.reason == Reason::ShuttingDown => return Err(error),
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }
}
