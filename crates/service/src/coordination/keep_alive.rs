//! Renewing leases, one at a time or on a stream.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, FuturesOrdered, Stream, StreamExt};
use lograft_admission::reservations::Work;
use lograft_admission::tenants::PoolPermit;
use lograft_node::{Consistency, Header, LeaseAction};
use lograft_runtime::tasks::spawn;
use lograft_types::{LeaseId, Reason};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::access::authorizer::Permission;
use crate::coordination::lease::reserve_scan;
use crate::offload::offload;
use crate::stream::StreamPermission;
use crate::{Error, Reply, RequestContext, Service, validate};

/// How many keep-alives of one stream may be in flight. Pipelining spares a client with thousands of leases a
/// sequential round trip to the leader for each lease.
const MAX_IN_FLIGHT: usize = 64;

/// How long a renewal waits for the auth state to be confirmed before it [protects](Service::protect) its lease.
const PROTECTION_DELAY: Duration = Duration::from_millis(100);

/// The pause before a stream repeats a renewal that was refused for overload.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The result of a keep-alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeptAlive {
    /// The id of the lease that the client asked to renew.
    pub lease: LeaseId,
    /// The lease's TTL, counted from when the client sent the request; 0 if it has expired or does not exist.
    pub ttl_ms: u64,
}

type KeepAliveResult = Result<Reply<KeptAlive>, Error>;

impl Service {
    /// Renews a lease.
    ///
    /// # Errors
    /// Fails if permission is denied, the node is a lagging follower, or no leader responds in time. An expired lease yields a
    /// [`KeptAlive::ttl_ms`] of 0.
    pub async fn keep_alive(&self, context: &RequestContext, lease: LeaseId) -> KeepAliveResult {
        validate::lease(lease)?;
        self.renew(context, lease).await
    }

    /// Refuses renewals on a node that is not current, so that their client moves on. A leader takes them even if it
    /// lags, because their arrival protects the lease.
    fn check_renewable(&self) -> Result<(), Error> {
        if self.handle().feed().leads() && self.0.node.has_caught_up() {
            return Ok(());
        }
        self.check_current()
    }

    async fn renew(&self, context: &RequestContext, lease: LeaseId) -> KeepAliveResult {
        self.deny_unauthenticated(context)?;
        self.check_renewable()?;
        let _work = context.reservation.reserve_work(Work::KeepAlive, context.deadline).await?;
        let Reply { header, value } = if self.0.node.auth().is_none() {
            // This saves a round trip. If auth has been enabled meanwhile, the leader refuses the renewal.
            self.lease_time(context, lease, LeaseAction::RenewWithoutAuth).await?
        } else if let Some(header) = self.authorize_keep_alive(context, lease).await? {
            Reply { header, value: None }
        } else {
            self.lease_time(context, lease, LeaseAction::Renew).await?
        };
        Ok(Reply { header, value: KeptAlive { lease, ttl_ms: value.map_or(0, |time| time.left_ms) } })
    }

    /// Repeats a refused renewal until its deadline, because an error would end the stream for all its leases.
    async fn renew_patiently(&self, context: &RequestContext, lease: LeaseId) -> KeepAliveResult {
        loop {
            match self.renew(context, lease).await {
                Err(error)
                    if error.reason == Reason::Overloaded
                        && Instant::now() + RETRY_DELAY < context.deadline =>
                {
                    sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    /// Renews each lease that `leases` yields, and responds in the same order. The stream ends with its first error.
    /// The id 0 counts as a lease that does not exist.
    ///
    /// # Errors
    /// Fails if the client is not authenticated, or the node is a lagging follower, or has just started and finds no leader.
    pub async fn keep_alive_stream(
        &self,
        context: &RequestContext,
        leases: BoxStream<'static, Result<LeaseId, Error>>,
    ) -> Result<BoxStream<'static, KeepAliveResult>, Error> {
        self.check_renewable()?;
        self.authorize_stream(context).await?;
        let stream = KeepAliveStream {
            service: self.clone(),
            context: context.clone(),
            stopping: Box::pin(self.handle().feed().closed()),
            leases: Some(leases),
            in_flight: FuturesOrdered::new(),
        };
        Ok(self.while_current(context, StreamPermission::KeepAlive, stream.boxed()))
    }

    /// Checks that the caller may renew a lease, and returns `None` if the renewal may proceed. If the lease does not
    /// exist, returns the response header with which to report "lease not found".
    async fn authorize_keep_alive(
        &self,
        context: &RequestContext,
        lease: LeaseId,
    ) -> Result<Option<Header>, Error> {
        // The leader does not authorize renewals, so this node must do it, and must not use a stale auth state.
        let mut confirmation = pin!(self.0.node.confirm());
        let prompt = timeout(PROTECTION_DELAY, &mut confirmation).await;
        if !matches!(prompt, Ok(Ok(()))) && self.handle().feed().leads() {
            Box::pin(self.protect(context, lease)).await;
        }
        let confirmed = match prompt {
            Ok(confirmed) => confirmed,
            Err(_) => confirmation.await,
        };
        let is_current = confirmed.is_ok();
        let consistency = if is_current { Consistency::Serializable } else { Consistency::Linearizable };
        let view = self.view(context, Permission::Authenticated, consistency).await?;
        self.deny_foreign_lease(context, &view, lease, None)?;
        if view.user().is_none() {
            return Ok(None);
        }
        if !view.leases().exists(lease) {
            return Ok(Some(view.header));
        }
        let cost_bytes = view.leases().keys_cost_bytes(lease);
        let _work = reserve_scan(context, cost_bytes).await?;
        match offload(context, cost_bytes, move || view.leases().may_keep_alive(lease)).await {
            true => Ok(None),
            false => Err(self.deny_lease_keys(context)),
        }
    }

    /// On a leader that cannot confirm its auth state in time: passes a renewal to the node all the same, without
    /// acknowledging it. Unlike a follower's, that state is stale only for as long as a deposed leader takes to notice.
    async fn protect(&self, context: &RequestContext, lease: LeaseId) {
        let view = self.try_view(context, Permission::Authenticated, Consistency::Serializable).await;
        let Ok(Ok(view)) = view else { return };
        if view.user().is_some() {
            let cost_bytes = view.leases().keys_cost_bytes(lease);
            let is_allowed = move || view.leases().exists(lease) && view.leases().may_keep_alive(lease);
            if !offload(context, cost_bytes, is_allowed).await {
                return;
            }
        }
        let service = self.clone();
        let context = context.clone();
        spawn(async move { drop(service.lease_time(&context, lease, LeaseAction::Renew).await) });
    }
}

struct KeepAliveStream {
    service: Service,
    context: RequestContext,
    stopping: BoxFuture<'static, ()>,
    /// The incoming keep-alive requests; `None` once the client has closed its side or a request has failed.
    leases: Option<BoxStream<'static, Result<LeaseId, Error>>>,
    in_flight: FuturesOrdered<BoxFuture<'static, KeepAliveResult>>,
}

impl KeepAliveStream {
    /// Starts the keep-alives that have arrived. The stream's memory reservation covers one keep-alive in flight, and
    /// each further one reserves its own memory.
    fn start_requests(&mut self, context: &mut Context<'_>) {
        while let Some(leases) = &mut self.leases
            && self.in_flight.len() < MAX_IN_FLIGHT
        {
            let reserve = || self.context.reservation.reserve_in_flight().ok_or(());
            let Ok(memory) = (!self.in_flight.is_empty()).then(reserve).transpose() else { return };
            match leases.poll_next_unpin(context) {
                Poll::Pending => return,
                Poll::Ready(None) => self.leases = None,
                Poll::Ready(Some(lease)) => self.start(lease, memory),
            }
        }
    }

    fn start(&mut self, lease: Result<LeaseId, Error>, memory: Option<PoolPermit>) {
        let service = self.service.clone();
        let context = self.context.next_request();
        let (mut sender, result) = oneshot::channel();
        // Run in a separate task, so that the keep-alive finishes and releases its permits even if the client stops
        // reading. The task can outlive the stream, so the memory stays reserved by the task, and then by its result.
        spawn(async move {
            let result = tokio::select! {
                result = async { service.renew_patiently(&context, lease?).await } => result,
                () = sender.closed() => return,
            };
            drop(sender.send((result, memory)));
        });
        self.in_flight.push_back(Box::pin(async move {
            let (result, _memory) = result.await.map_err(|_| shutting_down())?;
            result
        }));
    }
}

fn shutting_down() -> Error {
    Error::new(Reason::ShuttingDown, "the node is shutting down: reconnect to another node")
}

impl Stream for KeepAliveStream {
    type Item = KeepAliveResult;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.leases.is_none() && self.in_flight.is_empty() {
            return Poll::Ready(None);
        }
        let result = if self.stopping.as_mut().poll(context).is_ready() {
            Some(Err(shutting_down()))
        } else {
            self.start_requests(context);
            ready!(self.in_flight.poll_next_unpin(context))
        };
        match result {
            None if self.leases.is_some() => Poll::Pending,
            Some(Err(error)) => {
                self.leases = None;
                self.in_flight = FuturesOrdered::new();
                Poll::Ready(Some(Err(error)))
            }
            result => Poll::Ready(result),
        }
    }
}
