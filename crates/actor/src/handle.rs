//! The handle through which the API sends requests to the actor. Permits limit the number and size of pending requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lograft_admission::free_memory::{FreeMemory, Tenure};
use lograft_admission::node_state::AdmissionState;
use lograft_admission::tenants::{Pool, PoolPermit, Tenant};
use lograft_node::config::limits::{KIB, Limits};
use lograft_node::{
    ClientRequest, ClientResponse, Event, ForwardRequest, ForwardResponse, RequestError, Status,
};
use lograft_telemetry::metrics::{Metrics, Stage};
use lograft_telemetry::slow_requests;
use lograft_telemetry::slow_requests::RequestDetails;
use lograft_telemetry::timeline::Batch;
use lograft_telemetry::traces::Trace;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use crate::change_feed::ChangeFeed;

/// The number of slots in the actor's mailbox that are reserved for status requests, repacking and corruption reports.
/// When all of these slots are in use, further senders wait.
const STATUS_SLOTS: usize = 64;

/// The permits that are reserved for the read barriers of this node and its followers, on which readiness depends.
const RESERVED_BARRIERS: usize = 48;

/// A cloneable handle to the node's actor.
///
/// # Invariants
/// - The mailbox has capacity for every request that holds a permit, and extra capacity for status requests. So a
///   status request never causes another request to be refused.
/// - A request in the mailbox holds a permit until it is answered. Without a free permit it is refused at once. The
///   permits are shared fairly among [tenants](lograft_admission::tenants) (users or client addresses).
/// - Every request is answered, at the latest when it times out or the actor ends.
#[derive(Clone, Debug)]
pub struct NodeHandle {
    clients: mpsc::Sender<ClientMessage>,
    /// Reads and renewals have a pool of their own, because they do not wait behind queued writes.
    others: Arc<Pool>,
    writes: Arc<Pool>,
    kibibytes: Arc<Pool>,
    /// The memory of forwarded requests. Those of this node's clients have reserved theirs at the port.
    forwarded_bytes: Arc<Pool>,
    barriers: Arc<Pool>,
    status_slots: Arc<Semaphore>,
    limits: Limits,
    pub(super) leaving: Arc<AtomicBool>,
    feed: Arc<ChangeFeed>,
    admission: Arc<AdmissionState>,
    metrics: Arc<Metrics>,
}

/// The quota owner, timeout and trace of a request. The default is for an internal request, which has no client.
#[derive(Clone, Debug, Default)]
pub struct RequestOptions {
    /// The user or client address whose quota of pending requests this request counts against.
    pub tenant: Tenant,
    /// The longest wait for the response. The node's own request timeout applies in any case.
    pub timeout: Option<Duration>,
    /// The trace to which the stages of the request are added.
    pub trace: Option<Trace>,
    /// What the slow-request log says about the request.
    pub origin: Option<Arc<RequestDetails>>,
}

impl RequestOptions {
    /// Returns the options for an internal request (one without a client) that times out after `timeout`.
    pub fn with_timeout(timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..Self::default() }
    }
}

/// A message in the actor's mailbox. It comes from the client API, or from a peer that forwards a client request.
#[derive(Debug)]
pub enum ClientMessage {
    /// A request from a client of this node.
    Request(PendingRequest),
    /// A request forwarded by a peer that believes this node is the leader. It must not be forwarded again.
    Forward(PendingForward),
    /// Asks for the node's status.
    Status(StatusRequest),
    /// Asks the node to repack its state in memory, and to report when it is done.
    Repack(oneshot::Sender<()>, OwnedSemaphorePermit),
    /// Reports corruption in this node's state or files.
    Corruption(Box<Event>, OwnedSemaphorePermit),
}

/// A pending client request, with the channel that returns its response to a handler in this process.
#[derive(Debug)]
pub struct PendingRequest {
    pub(crate) request: ClientRequest,
    pub(crate) timeout_ms: u64,
    pub(crate) respond: Responder,
    pub(crate) permit: Permit,
    pub(crate) sent_at: Instant,
    pub(crate) trace: Option<Trace>,
    pub(crate) origin: Option<Arc<RequestDetails>>,
}

/// Sends the response to a client request.
#[derive(Debug)]
pub(crate) struct Responder(oneshot::Sender<Answer>);

/// A response, with its timing information.
#[derive(Debug)]
struct Answer {
    result: Result<ClientResponse, RequestError>,
    sent_at: Instant,
    /// For a write that this node committed as the leader: the timings of the batch that contained it.
    batch: Option<Batch>,
}

impl Responder {
    /// Whether the caller has stopped waiting.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Sends the response, or drops it if the caller has stopped waiting.
    pub(crate) fn send(self, result: Result<ClientResponse, RequestError>) {
        self.send_with(result, Instant::now(), None);
    }

    /// Sends the response along with its timing information.
    pub(super) fn send_with(
        self,
        result: Result<ClientResponse, RequestError>,
        sent_at: Instant,
        batch: Option<Batch>,
    ) {
        drop(self.0.send(Answer { result, sent_at, batch }));
    }
}

/// A pending request that a peer forwarded. The response goes to the stream that carried the request.
#[derive(Debug)]
pub struct PendingForward {
    /// The forwarded request.
    pub request: ForwardRequest,
    /// How much longer the forwarding peer will wait for the response, in milliseconds.
    pub timeout_ms: u64,
    /// Sends the response back to the peer.
    pub respond: ForwardResponder,
    pub(crate) permit: Permit,
}

/// Sends the response to a forwarded request.
#[derive(Debug)]
pub struct ForwardResponder {
    /// The peer's ID for its request.
    id: u64,
    /// The stream's response channel. It has capacity for a response to every request in flight on the stream.
    responses: mpsc::Sender<ForwardResult>,
    pub(super) sent_at: Instant,
    trace: Option<Trace>,
}

/// A request for the node's status.
#[derive(Debug)]
pub struct StatusRequest {
    pub(crate) respond: oneshot::Sender<Status>,
    _slot: OwnedSemaphorePermit,
}

/// The capacity that one request occupies in the limits on pending requests and pending bytes. It is held until the
/// request is answered.
#[derive(Debug)]
pub(crate) struct Permit {
    request: PoolPermit,
    _kibibytes: Option<PoolPermit>,
    _memory: Option<PoolPermit>,
}

impl Permit {
    /// Returns the user or client address whose quota the request counts against.
    pub(super) const fn tenant(&self) -> Tenant {
        self.request.tenant()
    }
}

/// The response to a forwarded request.
#[derive(Debug)]
pub struct ForwardResult {
    /// The peer's ID for its request.
    pub id: u64,
    /// The leader's response, or why the request failed.
    pub result: Result<ForwardResponse, RequestError>,
}

impl ForwardResponder {
    /// Whether the peer has disconnected.
    pub(crate) fn is_closed(&self) -> bool {
        self.responses.is_closed()
    }

    /// Sends the response, or drops it if the peer has disconnected.
    pub fn send(self, result: Result<ForwardResponse, RequestError>, batch: Option<&Batch>) {
        if let Some(trace) = &self.trace {
            if let Some(batch) = batch {
                batch.add_to(trace, self.sent_at, Instant::now());
            }
            trace.end(if result.is_ok() { "OK" } else { "ERROR" });
        }
        drop(self.responses.try_send(ForwardResult { id: self.id, result }));
    }
}

impl NodeHandle {
    /// Creates a handle, and the receiving end for the actor.
    pub fn new(
        limits: Limits,
        feed: Arc<ChangeFeed>,
        metrics: Arc<Metrics>,
    ) -> (Self, mpsc::Receiver<ClientMessage>) {
        let (clients, mailbox) = mpsc::channel(
            2 * Pool::size(limits.max_pending_requests) + Pool::size(RESERVED_BARRIERS) + STATUS_SLOTS,
        );
        let admission = Arc::<AdmissionState>::default();
        let handle = Self {
            clients,
            others: Pool::new(limits.max_pending_requests),
            writes: Pool::new(limits.max_pending_requests),
            kibibytes: Pool::new(limits.max_pending_bytes / KIB),
            forwarded_bytes: admission.free_memory.pool(
                Tenure::Brief,
                FreeMemory::ANY_BYTES,
                limits.largest_write_bytes(),
            ),
            barriers: Pool::new(RESERVED_BARRIERS),
            status_slots: Arc::new(Semaphore::new(STATUS_SLOTS)),
            limits,
            leaving: Arc::default(),
            feed,
            admission,
            metrics,
        };
        (handle, mailbox)
    }

    /// Returns the node's configured limits, against which the API validates requests.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the node's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// Returns the node's free memory and rate limits.
    pub fn admission(&self) -> &Arc<AdmissionState> {
        &self.admission
    }

    /// Returns the feed of changes applied to the node's store.
    pub fn feed(&self) -> &Arc<ChangeFeed> {
        &self.feed
    }

    /// Whether the node is about to stop: it still serves, but new clients should use another node.
    pub fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// Sends a request to the node and waits for the response, at most for the timeout in `options` or the node's own
    /// request timeout, whichever is less. The request is submitted when the future is first polled.
    ///
    /// # Errors
    /// See [`RequestError`]. Without a free permit, [`RequestError::Overloaded`] is returned at once.
    pub fn request(
        &self,
        request: ClientRequest,
        options: RequestOptions,
    ) -> impl Future<Output = Result<ClientResponse, RequestError>> {
        let RequestOptions { tenant, timeout, trace, origin } = options;
        let timeout_ms = self.timeout_ms(timeout);
        let is_write = matches!(request, ClientRequest::Write(_));
        let is_read = matches!(
            request,
            ClientRequest::Get { .. } | ClientRequest::List { .. } | ClientRequest::View { .. }
        );
        let method = slow_requests::method_name(&request);
        // This function returns an `async` block, because the future of an `async fn` would store the large `request`
        // argument twice. See `docs/decisions/write-path.md`.
        async move {
            let sent_at = Instant::now();
            let response =
                self.submit(request, tenant, timeout_ms, sent_at, trace.clone(), origin.clone())?;
            match response.await {
                Ok(answer) => {
                    if is_read && answer.result.is_ok() {
                        self.metrics.reads.fetch_add(1, Ordering::Relaxed);
                    }
                    self.measured(answer, method, sent_at, is_write, trace, origin)
                }
                // The actor answers every request before it exits, so a missing response means that it panicked.
                Err(_) if is_write => {
                    Err(RequestError::UnknownOutcome { reason: "the node stopped".to_owned() })
                }
                Err(_) => Err(RequestError::ShuttingDown),
            }
        }
    }

    /// Puts a request into the mailbox.
    fn submit(
        &self,
        request: ClientRequest,
        tenant: Tenant,
        timeout_ms: u64,
        sent_at: Instant,
        trace: Option<Trace>,
        origin: Option<Arc<RequestDetails>>,
    ) -> Result<oneshot::Receiver<Answer>, RequestError> {
        let permit = match request {
            ClientRequest::Write(_) => self.write_permit(tenant, request.size_bytes())?,
            ClientRequest::Barrier => self.other_permit(tenant, tenant == Tenant::default())?,
            _ => self.other_permit(tenant, false)?,
        };
        let (respond, response) = oneshot::channel();
        let respond = Responder(respond);
        self.send(ClientMessage::Request(PendingRequest {
            request,
            timeout_ms,
            respond,
            permit,
            sent_at,
            trace,
            origin,
        }))?;
        Ok(response)
    }

    /// Records a response's latency in the metrics, log and trace, and returns its result.
    fn measured(
        &self,
        answer: Answer,
        method: &'static str,
        sent_at: Instant,
        is_write: bool,
        trace: Option<Trace>,
        origin: Option<Arc<RequestDetails>>,
    ) -> Result<ClientResponse, RequestError> {
        let Answer { result, sent_at: answered_at, batch } = answer;
        let now = Instant::now();
        let waited = now.saturating_duration_since(answered_at);
        self.metrics.observe_stage(Stage::Answer, waited);
        if is_write && result.is_ok() {
            self.metrics.write_latencies.record(now - sent_at);
        } else if is_write && let Some(etcd) = self.metrics.etcd() {
            etcd.failed_proposals.inc();
        }
        // Log the request here only if passing the response from the actor to this handler was slow. The actor itself
        // logs requests that were slow before that.
        self.metrics.if_slow(waited, is_write, |others| {
            self.metrics.log_slow(
                method,
                origin,
                now - sent_at,
                (Stage::Answer.as_str(), waited, None),
                others,
            );
        });
        if let Some(trace) = trace {
            if let Some(batch) = batch {
                batch.add_to(&trace, sent_at, answered_at);
            }
            trace.add("answer", answered_at, now, None);
        }
        result
    }

    /// Submits a request that a peer forwarded, and counts it against the quota of `tenant` (a user or client address).
    /// The response goes to `responses`, which must have capacity for it. `traceparent` is the request's trace context;
    /// it may be empty.
    ///
    /// # Errors
    /// [`RequestError`] if the request was refused at once; then nothing goes to `responses`.
    pub fn forwarded(
        &self,
        id: u64,
        tenant: Tenant,
        request: ForwardRequest,
        timeout: Duration,
        responses: mpsc::Sender<ForwardResult>,
        traceparent: &str,
    ) -> Result<(), RequestError> {
        let permit = match request {
            ForwardRequest::Write(_) => self.forward_permit(tenant, request.size_bytes())?,
            _ => self.other_permit(tenant, matches!(request, ForwardRequest::ReadIndex))?,
        };
        let trace = self.metrics.traces().filter(|_| !traceparent.is_empty());
        let trace = trace.and_then(|traces| traces.begin("Raft/Forward", Some(traceparent)));
        let respond = ForwardResponder { id, responses, sent_at: Instant::now(), trace };
        let timeout_ms = self.timeout_ms(Some(timeout));
        self.send(ClientMessage::Forward(PendingForward { request, timeout_ms, respond, permit }))
    }

    /// The node's status.
    ///
    /// # Errors
    /// [`RequestError::ShuttingDown`] once the actor has ended.
    pub async fn status(&self) -> Result<Status, RequestError> {
        let (respond, status) = oneshot::channel();
        self.send_in_slot(|slot| ClientMessage::Status(StatusRequest { respond, _slot: slot })).await?;
        status.await.map_err(|_| RequestError::ShuttingDown)
    }

    /// Starts to [repack](lograft_kv::Store::repack) the state, and waits at most `max_wait` for the end.
    ///
    /// # Errors
    /// [`RequestError::ShuttingDown`] once the actor has ended.
    pub async fn repack(&self, max_wait: Duration) -> Result<(), RequestError> {
        let (done, end) = oneshot::channel();
        self.send_in_slot(|slot| ClientMessage::Repack(done, slot)).await?;
        let Ok(ended) = tokio::time::timeout(max_wait, end).await else { return Ok(()) };
        ended.map_err(|_| RequestError::ShuttingDown)
    }

    /// Reports corruption, such as [`Event::SnapshotCorrupt`]. The node handles it before any later request.
    ///
    /// # Errors
    /// [`RequestError::ShuttingDown`] once the actor has ended.
    pub async fn report_corruption(&self, event: Event) -> Result<(), RequestError> {
        self.send_in_slot(|slot| ClientMessage::Corruption(Box::new(event), slot)).await
    }

    /// Waits for one of the [`STATUS_SLOTS`], and sends a message that holds it.
    async fn send_in_slot(
        &self,
        message: impl FnOnce(OwnedSemaphorePermit) -> ClientMessage,
    ) -> Result<(), RequestError> {
        let slot = Arc::clone(&self.status_slots).acquire_owned().await;
        let slot = slot.map_err(|_| RequestError::ShuttingDown)?;
        self.clients.send(message(slot)).await.map_err(|_| RequestError::ShuttingDown)
    }

    fn send(&self, message: ClientMessage) -> Result<(), RequestError> {
        self.clients.try_send(message).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => self.overloaded_requests(),
            mpsc::error::TrySendError::Closed(_) => RequestError::ShuttingDown,
        })
    }

    fn forward_permit(&self, tenant: Tenant, size_bytes: usize) -> Result<Permit, RequestError> {
        // The request is held as received and as encoded for the log.
        let memory = self.forwarded_bytes.take(tenant, 2 * size_bytes + KIB);
        let memory = memory.ok_or_else(|| self.admission.free_memory.refusal())?;
        Ok(Permit { _memory: Some(memory), ..self.write_permit(tenant, size_bytes)? })
    }

    fn write_permit(&self, tenant: Tenant, size_bytes: usize) -> Result<Permit, RequestError> {
        // A node with higher limits may forward a request that exceeds this node's `--max-pending-bytes`. Clamp the
        // size, so that the request can still be admitted when no other request is pending.
        let kibibytes = size_bytes.div_ceil(KIB).clamp(1, self.limits.max_pending_bytes / KIB);
        let one = self.writes.take(tenant, 1).ok_or_else(|| self.overloaded_requests())?;
        let too_many =
            RequestError::Overloaded { what: "max-pending-bytes", limit: self.limits.max_pending_bytes };
        let kibibytes = self.kibibytes.take(tenant, kibibytes).ok_or(too_many)?;
        Ok(Permit { request: one, _kibibytes: Some(kibibytes), _memory: None })
    }

    /// Takes the permit for a request that is not a write. A barrier may use the [`RESERVED_BARRIERS`].
    fn other_permit(&self, tenant: Tenant, is_barrier: bool) -> Result<Permit, RequestError> {
        let mut request = self.others.take(tenant, 1);
        if request.is_none() && is_barrier {
            request = self.barriers.take(tenant, 1);
        }
        Ok(Permit {
            request: request.ok_or_else(|| self.overloaded_requests())?,
            _kibibytes: None,
            _memory: None,
        })
    }

    fn overloaded_requests(&self) -> RequestError {
        RequestError::Overloaded { what: "max-pending-requests", limit: self.limits.max_pending_requests }
    }

    fn timeout_ms(&self, asked: Option<Duration>) -> u64 {
        let bound = self.limits.request_timeout_ms;
        asked.map_or(bound, |asked| u64::try_from(asked.as_millis()).unwrap_or(u64::MAX).min(bound))
    }
}
