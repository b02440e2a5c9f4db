//! The context of a request, and the first two steps that create it: authenticate and reserve.

use std::sync::Arc;
use std::time::Duration;

use lograft_actor::traces::Trace;
use lograft_node::limits::KIB;
use tokio::time::Instant;

use crate::admission::Account;
use crate::authorizer::Permission;
use crate::principal::Principal;
use crate::{Connection, Error, Reservation, Service, WriteOutcome};

/// The largest body that is read from a client that does not authenticate. Smaller requests are decoded, so that their
/// denial has a precise outcome and names the keys in the audit log.
const MAX_UNAUTHENTICATED_BODY_BYTES: usize = 16 * KIB;

/// What admission needs to know about a method. There is no default: each front end declares it for every method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MethodPolicy {
    /// Whether the method needs no authentication. An unauthenticated caller draws on the anonymous memory pool.
    pub is_public: bool,
    /// Whether the method is a stream, which may stay open indefinitely.
    pub is_stream: bool,
}

/// What a front end knows about a request before it reads the body.
#[derive(Debug)]
pub struct RequestHead<'a> {
    /// The admission policy of the called method.
    pub policy: MethodPolicy,
    /// The HTTP method and the path, for the audit log.
    pub line: (&'a str, &'a str),
    /// The `authorization` header.
    pub authorization: Option<&'a [u8]>,
    /// The memory that the request takes before its body arrives.
    pub size_bytes: usize,
    /// The client's timeout, if the request carries one.
    pub timeout: Option<Duration>,
    /// The request's span, if it is traced.
    pub trace: Option<Trace>,
}

/// The principal, the deadline, the reservation and the span of a request. Every operation takes one.
#[derive(Clone, Debug)]
pub struct RequestContext {
    pub(crate) principal: Principal,
    /// The earlier of the client's deadline and the end of `--request-timeout`.
    pub(crate) deadline: Instant,
    /// The client's own deadline. Backups and snapshots are limited by it alone, not by `--request-timeout`.
    pub(crate) client_deadline: Option<Instant>,
    pub(crate) request_timeout: Duration,
    pub(crate) reservation: Reservation,
    pub(crate) trace: Option<Trace>,
    /// [`RequestHead::line`], if there is an audit log.
    pub(crate) audit_line: Option<Arc<str>>,
    /// The user at the time of admission. A stream's token may have been removed by the time the stream is denied.
    pub(crate) admitted_user: Option<Arc<str>>,
    /// The authentication error, if authentication failed.
    unauthenticated: Option<Box<Error>>,
}

impl Service {
    /// Authenticates a request and reserves memory for it.
    ///
    /// An unauthenticated client is admitted from the anonymous pool, and is denied later, by the operation.
    ///
    /// # Errors
    /// [`crate::Reason::Overloaded`] if no memory can be reserved.
    pub async fn admit(
        &self,
        connection: &Arc<Connection>,
        head: RequestHead<'_>,
    ) -> Result<RequestContext, Error> {
        let context = self.admit_locally(connection, &head)?;
        if context.unauthenticated.is_none() {
            return Ok(context);
        }
        // The credential may be so new that this node has not applied it yet.
        Box::pin(async move {
            let Err(error) = self.0.node.confirm().await else {
                let client_deadline = context.client_deadline;
                drop(context);
                let mut context =
                    RequestContext { client_deadline, ..self.admit_locally(connection, &head)? };
                context.restart_timeout();
                return Ok(context);
            };
            Ok(RequestContext { unauthenticated: Some(Box::new(error)), ..context })
        })
        .await
    }

    fn admit_locally(
        &self,
        connection: &Arc<Connection>,
        head: &RequestHead<'_>,
    ) -> Result<RequestContext, Error> {
        let (remote, MethodPolicy { is_public, is_stream }) = (&connection.remote, head.policy);
        let principal = Principal::new(head.authorization, remote);
        let identity = self.0.authorizer.authenticate(&principal, remote);
        let is_anonymous =
            remote.is_observer || identity.denial.is_some() || is_public && identity.user.is_none();
        let denial = identity.denial.filter(|_| !is_public);
        let account = Account { tenant: identity.tenant, is_anonymous, is_stream };
        let reservation = connection.reserve(account, head.size_bytes)?;
        let (now, request_timeout) =
            (Instant::now(), Duration::from_millis(self.limits().request_timeout_ms));
        Ok(RequestContext {
            principal,
            deadline: now + head.timeout.map_or(request_timeout, |timeout| timeout.min(request_timeout)),
            client_deadline: head.timeout.and_then(|timeout| now.checked_add(timeout)),
            request_timeout,
            reservation,
            trace: head.trace.clone(),
            audit_line: self.0.audit.is_logged().then(|| format!("{} {}", head.line.0, head.line.1).into()),
            admitted_user: identity.user,
            // The body is never decoded, so it may repeat a request that was applied while the credential was valid.
            unauthenticated: denial
                .map(|denial| Box::new(Error::from(denial).with_outcome(WriteOutcome::Unknown))),
        })
    }

    /// Denies a client whose credential a majority has found invalid, before a read does any work for it.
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

    /// Grows the request's reservation to cover `total_bytes` of its body, as received or after decompression.
    ///
    /// # Errors
    /// Fails if no memory can be reserved ([`crate::Reason::Overloaded`]), or an unauthenticated client sends a large body.
    pub fn receive(&self, context: &RequestContext, total_bytes: usize) -> Result<(), Error> {
        match &context.unauthenticated {
            Some(error) if total_bytes > MAX_UNAUTHENTICATED_BODY_BYTES => match error.outcome {
                Some(WriteOutcome::Unknown) => Err(self.0.audit.denied(context, (**error).clone(), None)),
                // No majority has confirmed that the credential is invalid.
                Some(WriteOutcome::NotApplied) | None => Err((**error).clone()),
            },
            Some(_) | None => context.reservation.cover_body(total_bytes),
        }
    }
}

impl RequestContext {
    /// The memory of this request, which must be kept until its response is written.
    pub fn reservation(&self) -> &Reservation {
        &self.reservation
    }

    /// Starts `--request-timeout` again: the time that a body took to arrive does not count against its execution.
    pub fn restart_timeout(&mut self) {
        let own = Instant::now() + self.request_timeout;
        self.deadline = self.client_deadline.map_or(own, |client| client.min(own));
    }

    /// Lets the request wait for at most `timeout` from now.
    pub fn shorten_timeout(&mut self, timeout: Duration) {
        self.deadline = self.deadline.min(Instant::now() + timeout);
    }

    /// The context for the next step of a stream, with a new `--request-timeout`.
    pub(crate) fn next_step(&self) -> Self {
        Self { deadline: Instant::now() + self.request_timeout, trace: None, ..self.clone() }
    }

    /// Waits for memory for a response of `bytes`, and attaches it to the response.
    pub(crate) async fn reserve_response(&self, bytes: usize) -> Result<(), Error> {
        self.reservation.attach(self.reservation.reserve_response(bytes, self.deadline).await?);
        Ok(())
    }

    /// Waits for memory for a response that must not fail. The wait ends because unread responses have a time limit.
    pub(crate) async fn await_response_permit(&self, bytes: usize) -> crate::ResponsePermit {
        loop {
            let deadline = Instant::now() + Duration::from_secs(3600);
            if let Ok(permit) = self.reservation.reserve_response(bytes, deadline).await {
                return permit;
            }
        }
    }
}
