//! The request context, and the two steps that create it: authentication and memory reservation.

pub(crate) mod rate_limit;

use std::sync::Arc;
use std::time::Duration;

use lograft_actor::change_feed::LeaderState;
use lograft_admission::reservations::{Account, RequestKind, SMALL_REQUEST_BYTES};
use lograft_node::RequestError;
use lograft_node::config::limits::KIB;
use lograft_node::health::readiness::NotReady;
use lograft_telemetry::traces::Trace;
use tokio::time::{Instant, timeout_at};

use crate::access::authorizer::Permission;
use crate::access::principal::Principal;
use crate::{Connection, Error, Metering, Reason, Reservation, Service, WriteOutcome};

/// How much of a request is read from an unauthenticated client, as received and after decompression. Requests up to
/// this size are decoded before they are denied, so that the error has a precise write outcome and the audit log names
/// the keys.
const MAX_UNAUTHENTICATED_BODY_BYTES: usize = 16 * KIB;

/// The admission policy of an API method. There is no default: each front end must declare it for every method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MethodPolicy {
    /// Whether the method needs no authentication. An unauthenticated caller draws on the anonymous memory pool.
    pub is_public: bool,
    /// Whether the method is a stream, which may stay open indefinitely.
    pub is_stream: bool,
    /// Whether the method reports the node's health or status, and is admitted even if the pools are exhausted.
    pub is_probe: bool,
}

/// The parts of a request that are available before its body is read.
#[derive(Debug)]
pub struct RequestHead<'a> {
    /// The admission policy of the called method.
    pub policy: MethodPolicy,
    /// The HTTP method and the path, for the audit log.
    pub line: (&'a str, &'a str),
    /// The `authorization` header.
    pub authorization: Option<&'a [u8]>,
    /// The memory to reserve for the request before its body arrives, in bytes.
    pub size_bytes: usize,
    /// The client's timeout, if the request carries one.
    pub timeout: Option<Duration>,
    /// Whether the request fails at once if the node has no leader, as with etcd's `hasleader`. An open stream then
    /// fails if the node loses its leader.
    pub requires_leader: bool,
    /// The request's span, if it is traced.
    pub trace: Option<Trace>,
}

/// The per-request state that every operation takes: the caller's identity, deadline, memory reservation and trace
/// span.
#[derive(Clone, Debug)]
pub struct RequestContext {
    pub(crate) principal: Principal,
    /// The earlier of the client's deadline and the end of `--request-timeout`.
    pub(crate) deadline: Instant,
    /// The client's own deadline. Backups and snapshots are limited by it alone, not by `--request-timeout`.
    pub(crate) client_deadline: Option<Instant>,
    pub(crate) request_timeout: Duration,
    /// See [`RequestHead::requires_leader`].
    pub(crate) requires_leader: bool,
    pub(crate) reservation: Reservation,
    pub(crate) trace: Option<Trace>,
    /// The request's HTTP method and path; `None` if there is no audit log.
    pub(crate) audit_line: Option<Arc<str>>,
    /// The user that the request authenticated as when it arrived. If the token is later removed while a stream is
    /// open, the audit log records the denial under this name.
    pub(crate) admitted_user: Option<Arc<str>>,
    /// How the request counts against rate limits; exempt if there were none when it arrived.
    pub(crate) metering: Metering,
    /// The authentication error, if authentication failed and the method needs it.
    unauthenticated: Option<Box<Error>>,
    /// Whether authentication failed, even if the method is public.
    is_restricted: bool,
}

impl Service {
    /// Authenticates a request and reserves memory for it.
    ///
    /// An unauthenticated request is admitted with memory from a separate pool. The operation itself denies it later.
    ///
    /// # Errors
    /// Fails with [`Reason::Overloaded`] if no memory can be reserved, with [`Error::leader_required`], or if the node
    /// [is starting](crate::cluster::readiness) or cannot verify a JWT now.
    pub async fn admit(
        &self,
        connection: &Arc<Connection>,
        head: RequestHead<'_>,
    ) -> Result<RequestContext, Error> {
        let principal = Principal::new(head.authorization, &connection.remote);
        let mut context = self.admit_locally(connection, &head, principal)?;
        if head.requires_leader {
            let elected = self.handle().feed().await_leader(|state| *state != LeaderState::Electing);
            if Box::pin(timeout_at(context.deadline, elected)).await != Ok(LeaderState::Known) {
                // That error is final for a client, which a starting node must send to another member instead.
                self.0.node.check_caught_up()?;
                return Err(Error::leader_required());
            }
        }
        if !self.0.node.has_caught_up() && !head.policy.is_probe {
            let started = Box::pin(self.await_start(&context)).await;
            // A public method either returns none of the node's data, or needs a quorum anyway.
            if !head.policy.is_public {
                started?;
                Box::pin(self.check_disabled_auth(&context)).await?;
            }
            context = self.admit_again(connection, &head, context)?;
        }
        // Status and metrics need no data, but they will need a token.
        if !head.policy.is_public && !connection.remote.is_observer && self.0.node.awaits_auth() {
            return Err(RequestError::Starting(NotReady::Empty).into());
        }
        if let Principal::UnverifiedJwt(token) = &context.principal
            && context.is_restricted
        {
            match Box::pin(self.verify_jwt(&context, token)).await {
                Ok(principal) => {
                    context = self.admit_again(connection, &head, RequestContext { principal, ..context })?;
                }
                Err(_) if head.policy.is_public => {}
                Err(error) => return Err(error),
            }
        }
        if context.unauthenticated.is_none() {
            return Ok(context);
        }
        // The token or user may be so new that this node has not applied it yet: catch up, then authenticate again.
        match Box::pin(self.0.node.confirm()).await {
            Ok(()) => self.admit_again(connection, &head, context),
            Err(error) => Ok(RequestContext { unauthenticated: Some(Box::new(error)), ..context }),
        }
    }

    /// Replaces `context` after a wait, during which the auth state may have changed.
    fn admit_again(
        &self,
        connection: &Arc<Connection>,
        head: &RequestHead<'_>,
        context: RequestContext,
    ) -> Result<RequestContext, Error> {
        let client_deadline = context.client_deadline;
        let principal = context.principal.clone();
        drop(context);
        let mut context =
            RequestContext { client_deadline, ..self.admit_locally(connection, head, principal)? };
        context.restart_timeout();
        Ok(context)
    }

    fn admit_locally(
        &self,
        connection: &Arc<Connection>,
        head: &RequestHead<'_>,
        principal: Principal,
    ) -> Result<RequestContext, Error> {
        let remote = &connection.remote;
        let MethodPolicy { is_public, is_stream, is_probe } = head.policy;
        let principal =
            self.resume_login(&principal).or_else(|| self.resume_jwt(&principal)).unwrap_or(principal);
        let identity = self.0.authorizer.authenticate(&principal, remote);
        let is_anonymous =
            remote.is_observer || identity.denial.is_some() || is_public && identity.user.is_none();
        let is_restricted = identity.denial.is_some();
        let denial = identity.denial.filter(|_| !is_public);
        let kind = if is_stream { RequestKind::Stream } else { RequestKind::Unary };
        let account = Account { tenant: identity.tenant, is_anonymous, kind };
        let reservation = match connection.reserve(account, head.size_bytes) {
            Err(_) if is_probe => {
                connection.reserve(Account { kind: RequestKind::Probe, ..account }, head.size_bytes)?
            }
            result => result?,
        };
        let now = Instant::now();
        let request_timeout = Duration::from_millis(self.limits().request_timeout_ms);
        Ok(RequestContext {
            principal,
            deadline: now + head.timeout.map_or(request_timeout, |timeout| timeout.min(request_timeout)),
            client_deadline: head.timeout.and_then(|timeout| now.checked_add(timeout)),
            request_timeout,
            requires_leader: head.requires_leader,
            reservation,
            trace: head.trace.clone(),
            audit_line: self.0.audit.is_logged().then(|| format!("{} {}", head.line.0, head.line.1).into()),
            metering: Metering::Exempt,
            admitted_user: identity.user,
            is_restricted,
            // This error reports an unknown write outcome, because it is used to reject a large body without decoding
            // it. That body could be a retry of a write that was applied while the credential was still valid.
            unauthenticated: denial
                .map(|denial| Box::new(Error::from(denial).with_outcome(WriteOutcome::Unknown))),
        })
    }

    /// Authenticates an operation of the pipeline `stream` against the current auth state, and reserves memory for its
    /// `size_bytes`. Its timeout counts from `received`.
    ///
    /// Returns `None` if the connection has too many open requests, or no memory is available. The operation must then
    /// wait. As with [`Self::admit`], an unauthenticated operation is admitted, and denied later.
    pub fn admit_pipelined(
        &self,
        stream: &RequestContext,
        size_bytes: usize,
        received: Instant,
        timeout: Option<Duration>,
    ) -> Option<RequestContext> {
        let connection = stream.reservation.connection();
        let request_timeout = stream.request_timeout;
        let principal = stream.principal.for_new_request();
        let identity = self.0.authorizer.authenticate(&principal, &connection.remote);
        let is_anonymous = identity.denial.is_some();
        let account = Account { tenant: identity.tenant, is_anonymous, kind: RequestKind::Pipelined };
        Some(RequestContext {
            reservation: connection.reserve_pipelined(account, size_bytes)?,
            principal,
            deadline: received + stream.capped_timeout(timeout),
            client_deadline: timeout.and_then(|timeout| received.checked_add(timeout)),
            request_timeout,
            requires_leader: false,
            trace: None,
            audit_line: stream.audit_line.clone(),
            metering: Metering::Exempt,
            admitted_user: identity.user.or_else(|| stream.admitted_user.clone()),
            // No majority has confirmed a denial, so the operation must not be denied early.
            unauthenticated: None,
            is_restricted: false,
        })
    }

    /// Denies a read early, before it does any work, if authentication failed against an up-to-date auth state.
    pub(crate) fn deny_unauthenticated(&self, context: &RequestContext) -> Result<(), Error> {
        if context.unauthenticated.as_ref().is_some_and(|error| error.outcome == Some(WriteOutcome::Unknown))
        {
            self.0.authorizer.authorize_in(
                context,
                self.0.node.auth().as_ref(),
                Permission::Authenticated,
            )?;
        }
        Ok(())
    }

    /// Grows the request's memory reservation to cover `total_bytes` of its body, as received or after decompression.
    ///
    /// # Errors
    /// Fails if no memory can be reserved ([`Reason::Overloaded`]), or an unauthenticated client sends a large
    /// body.
    pub fn receive(&self, context: &RequestContext, total_bytes: usize) -> Result<(), Error> {
        self.check_allowance(context, total_bytes)?;
        Ok(context.reservation.cover_body(total_bytes)?)
    }

    /// Like [`Self::receive`], for the first `received_bytes` of a body whose length is declared.
    ///
    /// While requests compete for memory, a large body reserves all that it will need as a write. Otherwise, partial
    /// bodies would fill the pool, and none could finish.
    ///
    /// # Errors
    /// See [`Self::receive`].
    pub fn receive_part(
        &self,
        context: &RequestContext,
        received_bytes: usize,
        declared_bytes: usize,
    ) -> Result<(), Error> {
        self.receive(context, received_bytes)?;
        if received_bytes > SMALL_REQUEST_BYTES && context.reservation.is_contended() {
            context.reservation.cover_write(declared_bytes.min(self.limits().max_request_bytes))?;
        }
        Ok(())
    }

    /// Whether the process is near its memory limit.
    pub(crate) fn lacks_memory(&self) -> bool {
        *self.handle().admission().memory_shortage().borrow()
    }

    /// Checks that `total_bytes` of a request, or of all messages of a stream, may be read.
    ///
    /// # Errors
    /// Fails if the client is not authenticated, and has sent more than 16 KiB.
    pub fn check_allowance(&self, context: &RequestContext, total_bytes: usize) -> Result<(), Error> {
        if !context.is_restricted || total_bytes <= MAX_UNAUTHENTICATED_BODY_BYTES {
            return Ok(());
        }
        self.require_authentication(context)?;
        let message =
            format!("an unauthenticated request is limited to {MAX_UNAUTHENTICATED_BODY_BYTES} bytes");
        Err(Error::rejected(Reason::RequestTooLarge, message))
    }

    /// Fails if authentication failed when the request was admitted.
    ///
    /// # Errors
    /// The denial, which is audited. Or [`Reason::NoLeader`], if no majority confirmed that the credential is invalid.
    pub fn require_authentication(&self, context: &RequestContext) -> Result<(), Error> {
        let Some(error) = context.unauthenticated.as_deref().cloned() else { return Ok(()) };
        Err(if error.reason == Reason::NoLeader { error } else { self.0.audit.denied(context, error, None) })
    }
}

impl RequestContext {
    /// The memory reserved for this request. The caller must hold it until the response is written.
    pub fn reservation(&self) -> &Reservation {
        &self.reservation
    }

    /// How long a request with the client's `timeout` may take: at most `--request-timeout`.
    pub fn capped_timeout(&self, timeout: Option<Duration>) -> Duration {
        timeout.map_or(self.request_timeout, |timeout| timeout.min(self.request_timeout))
    }

    /// Sets the span to which the stages of the request are added.
    pub fn set_trace(&mut self, trace: Option<Trace>) {
        self.trace = trace;
    }

    /// Restarts `--request-timeout`, so that the time spent receiving the body does not count against execution.
    pub fn restart_timeout(&mut self) {
        let own = Instant::now() + self.request_timeout;
        self.deadline = self.client_deadline.map_or(own, |client| client.min(own));
    }

    /// Moves the request's deadline to at most `timeout` from now.
    pub fn shorten_timeout(&mut self, timeout: Duration) {
        self.deadline = self.deadline.min(Instant::now() + timeout);
    }

    /// Returns a copy of this context with a fresh `--request-timeout` deadline, for the next operation of a long-lived
    /// stream.
    #[must_use]
    pub fn next_step(&self) -> Self {
        Self { deadline: Instant::now() + self.request_timeout, trace: None, ..self.clone() }
    }

    /// Like [`Self::next_step`], for a request that the client has just sent on the stream.
    pub(crate) fn next_request(&self) -> Self {
        Self { principal: self.principal.for_new_request(), ..self.next_step() }
    }

    /// Reserves memory for a response of `bytes`, waiting at most until the request's deadline.
    pub(crate) async fn reserve_response(&self, bytes: usize) -> Result<(), Error> {
        self.reservation.attach(self.reservation.reserve_response(bytes, self.deadline).await?);
        Ok(())
    }

    /// Reserves memory for a response, waiting without a deadline. Memory is eventually freed, because responses that
    /// clients leave unread time out.
    pub(crate) async fn await_response_permit(&self, bytes: usize) -> crate::ResponsePermit {
        loop {
            let deadline = Instant::now() + Duration::from_secs(3600);
            if let Ok(permit) = self.reservation.reserve_response(bytes, deadline).await {
                return permit;
            }
        }
    }
}
