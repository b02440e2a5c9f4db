//! The service's access to the actor, and the tracking of whether the node's state is up to date.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lograft_actor::single_flight::SingleFlight;
use lograft_actor::{NodeHandle, RequestDetails, RequestOptions};
use lograft_kv::{Access, CompareTarget, Store};
use lograft_node::{ClientRequest, ClientResponse, Consistency, Header, RequestError, ResponseBody};
use tokio::time::{Instant, sleep};

use crate::{Error, Reason, RequestContext};

/// The timeout of the read barrier that confirms that this node is up to date.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// How long serializable reads on a restarted node wait for it to catch up, counted from the first such read. 3 s is
/// longer than an election takes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause between two attempts of a restarted node to catch up with the leader.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(50);

/// The pause before a stream retries reading the store of a busy node.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Sends requests to the local node on behalf of callers.
#[derive(Debug)]
pub(crate) struct NodeClient {
    handle: NodeHandle,
    confirmation: SingleFlight<bool>,
    /// Whether the node has caught up with the commit index since startup, and so knows whether auth is enabled.
    has_caught_up: AtomicBool,
    catch_up_deadline: OnceLock<Instant>,
}

impl NodeClient {
    pub(crate) fn new(handle: NodeHandle) -> Self {
        Self {
            handle,
            confirmation: SingleFlight::default(),
            has_caught_up: AtomicBool::new(false),
            catch_up_deadline: OnceLock::new(),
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
        self.has_caught_up.load(Ordering::Relaxed)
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
            RequestError::ReadTimedOut { waited_ms } => RequestError::NoLeader { waited_ms },
            error => error,
        })?;
        self.has_caught_up.store(true, Ordering::Relaxed);
        Ok(response.auth_state)
    }

    /// Confirms with a majority that this node is up to date, like [`Self::barrier`] but with a short timeout.
    /// Concurrent callers share one read barrier, which does not count against any user's quota.
    pub(crate) async fn confirm(&self) -> Result<(), Error> {
        let handle = self.handle.clone();
        let options = RequestOptions { timeout: Some(CONFIRM_TIMEOUT), ..RequestOptions::default() };
        let barrier = async move { handle.request(ClientRequest::Barrier, options).await.is_ok() };
        if !Box::pin(self.confirmation.since(Instant::now(), barrier)).await {
            return Err(RequestError::NoLeader { waited_ms: CONFIRM_TIMEOUT.as_secs() * 1000 }.into());
        }
        self.has_caught_up.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Before a serializable read on a restarted node, waits until the node has caught up, because auth may have been
    /// enabled while the node was down. The wait is limited to a few seconds, because serializable reads must also work
    /// without a majority.
    pub(crate) async fn catch_up_for(&self, consistency: Consistency) {
        if consistency == Consistency::Linearizable || self.has_caught_up() {
            return;
        }
        let deadline = *self.catch_up_deadline.get_or_init(|| Instant::now() + CATCH_UP_TIMEOUT);
        Box::pin(async move {
            while Instant::now() < deadline && self.confirm().await.is_err() {
                sleep(CATCH_UP_PAUSE).await;
            }
        })
        .await;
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
        self.catch_up_for(consistency).await;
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
