//! Request handling shared by gRPC and HTTP: admission, reading the body, and metrics.

use std::borrow::Cow;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Request, Response};
use bytes::{Bytes, BytesMut};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, stream};
use lograft_admission::refusals::Refused;
use lograft_node::Limits;
use lograft_service::{
    ApiSettings, DelayedRefusal, Error, Metering, MethodPolicy, Reason, RequestContext, RequestHead,
    Reservation, Service,
};
use lograft_telemetry::traces::TRACEPARENT;
use tokio::task::coop::poll_proceed;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::error::{LIMIT, code_name};
use crate::http::body::drain;
use crate::session::{FrontEnd, Served, Session};

/// The memory overhead of a header map entry, in addition to its name and value.
const HEADER_OVERHEAD_BYTES: usize = 128;

/// What a message of a stream counts towards the allowance of an unauthenticated client, in addition to its size.
const MESSAGE_OVERHEAD_BYTES: usize = 32;

/// The messages of a stream, in either direction.
pub type Messages<T> = BoxStream<'static, Result<T, Error>>;

/// Which clients may call a method, and on which listeners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Authenticated users, on the client port.
    Users,
    /// Authenticated users on the client port, and any client on the metrics listener.
    Observers,
    /// Any client, on the client port only.
    Public,
    /// Any client, on both the client port and the metrics listener.
    Probes,
}

impl Audience {
    /// How a method of this audience counts against rate limits, if it declares `metering`. Status, metrics, probes,
    /// logins and the console's files never count.
    pub(crate) const fn metering(self, metering: Metering) -> Metering {
        match self {
            Self::Users => metering,
            Self::Observers | Self::Probes | Self::Public => Metering::Exempt,
        }
    }
}

/// What a front end declares about a request to have it admitted, before its body is read.
#[derive(Clone, Copy, Debug)]
pub struct Admit {
    /// The value of the `method` label in metrics, and the name of the trace span.
    pub label: &'static str,
    /// Who may call the method.
    pub audience: Audience,
    /// How the request counts against rate limits.
    pub metering: Metering,
    /// Whether the request may stay open indefinitely.
    pub is_stream: bool,
    /// Memory to reserve for the method in addition to its request and response.
    pub extra_bytes: usize,
    /// How long the node may work on the request, if the client limits that.
    pub timeout: Option<Duration>,
    /// See [`RequestHead::requires_leader`].
    pub requires_leader: bool,
    /// Returns the request's token, as the value of a standard `authorization` header.
    pub authorization: fn(&HeaderMap) -> Option<Cow<'_, [u8]>>,
}

/// Returns the standard `authorization` header.
pub(crate) fn authorization(headers: &HeaderMap) -> Option<Cow<'_, [u8]>> {
    headers.get(AUTHORIZATION).map(|value| value.as_bytes().into())
}

/// A request that has passed admission control. The `v1` module implements the API's handlers as methods of this type.
#[derive(Clone, Debug)]
pub struct Call {
    /// The port that has received the request.
    pub front_end: Arc<FrontEnd>,
    /// The caller, the deadline and the reserved memory.
    pub context: RequestContext,
}

impl Session {
    /// Whether this connection's port serves methods for `audience`.
    pub(crate) const fn serves(&self, audience: Audience) -> bool {
        !self.is_observer || matches!(audience, Audience::Observers | Audience::Probes)
    }

    /// Authenticates a request, reserves memory for it, and passes it to `handler`. `render` turns an error into a
    /// response.
    pub async fn exchange<F: Future<Output = Result<Response<Body>, Error>>>(
        self,
        admit: Admit,
        request: Request<Body>,
        render: impl FnOnce(&Error) -> Response<Body>,
        handler: impl FnOnce(Call, Parts, Body) -> F,
    ) -> Served {
        let started = Instant::now();
        let service = &self.front_end.service;
        let metrics = service.handle().metrics();
        let (parts, body) = request.into_parts();
        let parent = || parts.headers.get(TRACEPARENT).and_then(|parent| parent.to_str().ok());
        let trace = metrics.traces().and_then(|traces| traces.begin(admit.label, parent()));
        let header_bytes = parts
            .headers
            .iter()
            .map(|(name, value)| HEADER_OVERHEAD_BYTES + name.as_str().len() + value.len());
        let path_bytes = parts.uri.path_and_query().map_or(0, |path| path.as_str().len());
        let authorization = (admit.authorization)(&parts.headers);
        let head = RequestHead {
            policy: MethodPolicy {
                is_public: matches!(admit.audience, Audience::Public | Audience::Probes),
                is_stream: admit.is_stream,
                is_probe: matches!(admit.audience, Audience::Observers | Audience::Probes),
            },
            line: (parts.method.as_str(), parts.uri.path()),
            authorization: authorization.as_deref(),
            size_bytes: admit.extra_bytes + path_bytes + header_bytes.sum::<usize>(),
            timeout: admit.timeout,
            requires_leader: admit.requires_leader,
            trace: trace.clone(),
        };
        let (result, reservation) = match service.admit(&self.connection, head).await {
            Ok(mut context) => match service.check_rate(&mut context, admit.metering) {
                Ok(()) => {
                    let reservation = context.reservation().clone();
                    let call = Call { front_end: Arc::clone(&self.front_end), context };
                    (handler(call, parts, body).await, Some(reservation))
                }
                Err(refusal) => {
                    drop((context, parts));
                    let max_bytes = service.limits().max_request_bytes;
                    let (error, reservation) = Box::pin(delay(*refusal, body, max_bytes)).await;
                    (Err(error), reservation)
                }
            },
            Err(error) => (Err(error), None),
        };
        let limit = result.as_ref().err().and_then(|error| error.limit);
        let response = result.unwrap_or_else(|error| render(&error));
        let code = outcome_label(&response);
        // A handler may have rendered its error itself.
        if code != "OK"
            && let Some(limit) = limit.or_else(|| response.headers().get(LIMIT)?.to_str().ok())
        {
            metrics.refusals().record(Refused::Request, limit);
        }
        metrics.record_request(admit.label, code, started.elapsed());
        if let Some(trace) = trace {
            trace.end(code);
        }
        Served { response, reservation }
    }
}

impl Call {
    /// The node's service layer.
    pub fn service(&self) -> &Service {
        &self.front_end.service
    }

    /// The node's settings that are not limits.
    pub fn settings(&self) -> &ApiSettings {
        self.service().settings()
    }

    /// The node's limits.
    pub fn limits(&self) -> &Limits {
        self.service().limits()
    }

    /// Runs `work` inline, or on another thread if its input of `bytes` bytes is large.
    pub fn offload<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> {
        lograft_service::offload(&self.context, bytes, work)
    }

    /// Yields the messages of a client stream. Each counts against the task's budget, so that a flood of them yields to
    /// other tasks, and against the allowance of an unauthenticated client.
    pub fn metered(&self, mut messages: Messages<Bytes>) -> Messages<Bytes> {
        let call = self.clone();
        let mut total_bytes = 0_usize;
        let metered = stream::poll_fn(move |context| {
            let budget = ready!(poll_proceed(context));
            let message = ready!(messages.poll_next_unpin(context));
            budget.made_progress();
            Poll::Ready(message.map(|message| {
                let message = message?;
                total_bytes = total_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES + message.len());
                call.service().check_allowance(&call.context, total_bytes).map(|()| message)
            }))
        });
        metered.boxed()
    }

    /// Reads a whole request body within `--request-timeout`. The memory reservation grows with the bytes received.
    /// `declared_bytes` and `check` are called after each frame with the bytes received so far.
    pub(crate) async fn read_body(
        &mut self,
        body: &mut axum::body::BodyDataStream,
        declared_bytes: impl Fn(&[u8]) -> Option<usize>,
        check: impl Fn(&[u8]) -> Result<(), Error>,
    ) -> Result<Bytes, Error> {
        let timeout_ms = self.limits().request_timeout_ms;
        let mut deadline = None;
        // Most bodies arrive in a single frame, so keep the first frame without copying it. Copy only if more frames
        // follow.
        let mut first = Bytes::new();
        let mut joined = BytesMut::new();
        loop {
            let frame = match body.next().now_or_never() {
                Some(frame) => frame,
                None => {
                    let deadline =
                        deadline.get_or_insert_with(|| Instant::now() + Duration::from_millis(timeout_ms));
                    Box::pin(timeout_at(*deadline, body.next())).await.map_err(|_| {
                        let message = format!("not applied: the body did not arrive within {timeout_ms} ms");
                        Error::rejected(Reason::RequestTimeout, message)
                    })?
                }
            };
            let Some(frame) = frame else { break };
            let frame = frame.map_err(|error| Error::invalid(format!("the body ended early: {error}")))?;
            if first.is_empty() && joined.is_empty() {
                first = frame;
            } else {
                joined.extend_from_slice(&std::mem::take(&mut first));
                joined.extend_from_slice(&frame);
            }
            let received = if joined.is_empty() { &first[..] } else { &joined[..] };
            self.service().receive_part(
                &self.context,
                received.len(),
                declared_bytes(received).unwrap_or(0),
            )?;
            check(received)?;
        }
        if deadline.is_some() {
            self.context.restart_timeout();
        }
        Ok(if joined.is_empty() { first } else { joined.freeze() })
    }
}

/// The value of the `code` label in the request metrics.
fn outcome_label(response: &Response<Body>) -> &'static str {
    // An immediate gRPC error has its status in the headers. Other gRPC responses have it in the trailers, which are
    // not available yet, and count as OK.
    match response.headers().get(tonic::Status::GRPC_STATUS) {
        Some(code) => code_name(tonic::Code::from_bytes(code.as_bytes())),
        None if response.status().is_client_error() => "CLIENT_ERROR",
        None if response.status().is_server_error() => "SERVER_ERROR",
        None => "OK",
    }
}

/// Waits until a refusal is due, and discards up to `max_bytes` of the body meanwhile. Unread bodies would use up the
/// connection's flow-control window, and so stall its keep-alives.
async fn delay(refusal: DelayedRefusal, body: Body, max_bytes: usize) -> (Error, Option<Reservation>) {
    // The port throttles a connection whose responses have no reservation.
    if refusal.reservation.is_none() {
        return (refusal.error, None);
    }
    let discard = drain(body.into_data_stream(), max_bytes);
    if timeout_at(refusal.send_at, discard).await.is_ok() {
        sleep_until(refusal.send_at).await;
    }
    (refusal.error, refusal.reservation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refusal_that_holds_no_memory_is_not_delayed() {
        let send_at = tokio::time::Instant::now() + std::time::Duration::from_secs(1);
        let refusal = DelayedRefusal { error: Error::invalid("refused"), send_at, reservation: None };
        assert!(delay(refusal, Body::empty(), 0).await.1.is_none());
        assert!(tokio::time::Instant::now() < send_at);
    }
}
