//! Sends concurrent Gets, Sets, Deletes and transactions on one `Kv.Pipeline` stream per connection.
//!
//! The stream is only another transport for a single attempt. It yields the bytes or the status that a unary call
//! would, so retries and failover do not depend on it.
//!
//! No call waits for the stream to open. Calls stay unary until the node has answered an empty first message, which
//! also covers proxies that do not pass bidirectional streams. A lone call is always unary, because batching would only
//! add to its latency.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use lograft_net::wording::status_message;
use lograft_proto::pipeline::{self, MAX_OPERATIONS, MAX_REQUEST_BYTES, Operation, OperationResult, Payload};
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt};

use super::attempt::Metadata;
use super::call::bidirectional;
use super::failure::is_not_applied;
use crate::{FOUND_MOD_REVISION, OUTCOME, Reason, v1};

/// Larger requests are sent as unary calls. HTTP/2 interleaves those with the stream, so they do not hold it up.
const MAX_PIPELINED_BYTES: usize = 64 << 10;

/// The most bytes that the id, the timeout and the framing add to a request.
const OPERATION_OVERHEAD_BYTES: usize = 32;

/// A stream is closed after one to two such periods without an operation, because it holds memory on the node.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the node may take to answer the first message.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause after a stream could not be opened. The cause may be permanent, so attempts must be rare.
const REOPEN_AFTER: Duration = Duration::from_secs(5);

/// Returns the function that wraps a request for a pipeline, if pipelines can carry the RPC `method`.
pub(super) fn payload_for(method: &str) -> Option<fn(Bytes) -> Payload> {
    match method {
        "/lograft.v1.Kv/Get" => Some(Payload::Get),
        "/lograft.v1.Kv/Set" => Some(Payload::Set),
        "/lograft.v1.Kv/Delete" => Some(Payload::Delete),
        "/lograft.v1.Kv/Txn" => Some(Payload::Txn),
        _ => None,
    }
}

/// The pipeline of one connection. Dropping it ends its stream.
#[derive(Debug)]
pub(super) struct Pipeline {
    shared: Arc<Shared>,
    /// The runtime of the connection. That of a caller may stop while others still use the stream.
    runtime: Handle,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when an operation is queued, or fewer are in flight than before.
    sendable: Notify,
    dropped: Notify,
}

/// `queued` and `sent` are empty unless the stream is open, and hold only operations whose caller is still waiting.
#[derive(Debug, Default)]
struct State {
    phase: Phase,
    /// The number of live [`Attempt`]s, including those that are unary calls.
    attempts: usize,
    last_id: u64,
    last_result_at: Option<Instant>,
    queued: BTreeMap<u64, Queued>,
    /// The operations that may have reached the node: at most [`MAX_OPERATIONS`], which is what it executes at a time.
    sent: BTreeMap<u64, oneshot::Sender<Reply>>,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Closed,
    Opening,
    /// The node has accepted this metadata. Calls with another token or for another cluster stay unary, so the stream
    /// becomes idle and is replaced.
    Open(Metadata),
    /// The stream could not be opened.
    Unavailable {
        until: Instant,
    },
}

#[derive(Debug)]
struct Queued {
    request: Payload,
    timeout: Timeout,
    reply: oneshot::Sender<Reply>,
}

/// The time limits of one attempt of a call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeout {
    /// How long the node may be silent.
    pub(super) attempt: Duration,
    /// The deadline of the whole call.
    pub(super) latest: Instant,
}

impl Timeout {
    /// How long a request may take that is sent at `start`.
    pub(super) fn counted_from(self, start: Instant) -> Duration {
        self.attempt.min(self.latest.saturating_duration_since(start))
    }
}

/// The result of an operation; `None` if the stream has ended and the node certainly did not execute it.
type Reply = Option<Result<Bytes, Status>>;

/// A call in flight on a connection. Dropping it withdraws its operation from the queue.
#[derive(Debug)]
pub(super) struct Attempt<'a> {
    shared: &'a Shared,
    /// The id and the reply of the operation; `None` if the call is unary, or has its reply.
    operation: Option<(u64, oneshot::Receiver<Reply>)>,
}

impl Pipeline {
    /// Creates the pipeline of a connection that runs on `runtime`.
    pub(super) fn new(runtime: Handle) -> Self {
        Self { shared: Arc::default(), runtime }
    }

    /// Begins a call. If other calls are in flight, queues it on the stream, or opens the stream for later calls.
    pub(super) fn begin(
        &self,
        request: Payload,
        timeout: Timeout,
        channel: &Channel,
        metadata: &Metadata,
    ) -> Attempt<'_> {
        let mut attempt = Attempt { shared: &self.shared, operation: None };
        let mut state = self.shared.state();
        state.attempts += 1;
        let is_suitable = state.attempts > 1 && request.bytes().len() <= MAX_PIPELINED_BYTES;
        // The node checks the cluster id only when the stream opens, so the id must be known by then.
        if !is_suitable || metadata.cluster.is_none() {
            return attempt;
        }
        match &state.phase {
            Phase::Open(accepted) if accepted == metadata => {
                let (reply, replied) = oneshot::channel();
                state.last_id += 1;
                let id = state.last_id;
                let is_first = state.queued.is_empty();
                state.queued.insert(id, Queued { request, timeout, reply });
                attempt.operation = Some((id, replied));
                drop(state);
                if is_first {
                    self.shared.sendable.notify_one();
                }
            }
            Phase::Open(_) | Phase::Opening => {}
            Phase::Unavailable { until } if Instant::now() < *until => {}
            Phase::Closed | Phase::Unavailable { .. } => {
                state.phase = Phase::Opening;
                drop(state);
                let driver = Driver { shared: Arc::clone(&self.shared), end: None };
                self.runtime.spawn(driver.run(channel.clone(), metadata.clone()));
            }
        }
        attempt
    }

    /// Returns a later deadline for an operation that has timed out, if results are still arriving. The operation is
    /// then only behind others, and a retry or a failover would not help.
    pub(super) fn extension(&self, timeout: Timeout) -> Option<Instant> {
        let last_result_at = self.shared.state().last_result_at?;
        Some(last_result_at + timeout.counted_from(last_result_at)).filter(|later| *later > Instant::now())
    }

    /// Whether any operation waits for its result from the node.
    pub(super) fn has_sent(&self) -> bool {
        !self.shared.state().sent.is_empty()
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.shared.dropped.notify_one();
    }
}

impl Attempt<'_> {
    /// Whether the call was queued on the stream.
    pub(super) const fn is_operation(&self) -> bool {
        self.operation.is_some()
    }

    /// Waits for the result. Returns `None` if the node has not executed the request, which must then be sent as a
    /// unary call.
    pub(super) async fn reply(&mut self) -> Reply {
        let reply = (&mut self.operation.as_mut()?.1).await;
        self.operation = None;
        reply.unwrap_or_else(|_| Some(Err(broken(None))))
    }

    /// Gives up the call. Returns whether it was still queued, and so will never be sent.
    pub(super) fn withdraw(self) -> bool {
        self.operation.as_ref().is_some_and(|(id, _)| self.shared.state().queued.remove(id).is_some())
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        state.attempts -= 1;
        if let Some((id, _)) = &self.operation
            && state.queued.remove(id).is_none()
            && state.sent.remove(id).is_some()
        {
            self.shared.sendable.notify_one();
        }
    }
}

/// The task that runs one stream. However it ends, its drop replies to all remaining operations.
struct Driver {
    shared: Arc<Shared>,
    /// The error with which the stream has ended.
    end: Option<Status>,
}

impl Driver {
    async fn run(mut self, channel: Channel, metadata: Metadata) {
        let shared = &self.shared;
        let stream = async {
            let (requests, responses) =
                timeout(OPEN_TIMEOUT, open(channel, metadata.to_request())).await.ok()??;
            shared.state().phase = Phase::Open(metadata);
            tokio::select! {
                biased;
                end = shared.receive(responses) => end.err(),
                // If the node has stopped reading, its remaining results and its status are still to come.
                () = async { shared.send(requests).await; std::future::pending().await } => None,
                () = shared.idle() => None,
            }
        };
        let end = tokio::select! {
            biased;
            () = shared.dropped.notified() => None,
            end = stream => end,
        };
        self.end = end;
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        state.phase = match state.phase {
            Phase::Opening => Phase::Unavailable { until: Instant::now() + REOPEN_AFTER },
            Phase::Open(_) | Phase::Closed | Phase::Unavailable { .. } => Phase::Closed,
        };
        let queued = std::mem::take(&mut state.queued);
        let sent = std::mem::take(&mut state.sent);
        drop(state);
        let may_be_executed = !self.end.as_ref().is_some_and(is_not_applied);
        for reply in sent.into_values() {
            drop(reply.send(may_be_executed.then(|| Err(broken(self.end.as_ref())))));
        }
        for Queued { reply, .. } in queued.into_values() {
            drop(reply.send(None));
        }
    }
}

/// Opens a stream, and waits for the response to an empty message.
async fn open(channel: Channel, metadata: Request<()>) -> Option<(mpsc::Sender<Bytes>, Streaming<Bytes>)> {
    let (requests, mut messages) = mpsc::channel(1);
    requests.try_send(Bytes::new()).ok()?;
    let request = metadata.map(|()| stream::poll_fn(move |context| messages.poll_recv(context)));
    let mut responses = bidirectional(channel, "/lograft.v1.Kv/Pipeline", request).await.ok()?;
    responses.message().await.ok()??;
    Some((requests, responses))
}

impl Shared {
    /// Sends the queued operations in batches, until the request stream is closed.
    async fn send(&self, requests: mpsc::Sender<Bytes>) {
        while let Ok(permit) = requests.reserve().await {
            let operations = loop {
                let operations = self.state().take_batch();
                if !operations.is_empty() {
                    break operations;
                }
                self.sendable.notified().await;
                // tokio runs a woken task next. Let the other ready callers go first, or each batch would have one
                // operation.
                yield_now().await;
            };
            permit.send(pipeline::Request { operations }.encode_to_vec().into());
        }
    }

    /// Passes results to their callers, until the stream ends.
    async fn receive(&self, mut responses: Streaming<Bytes>) -> Result<(), Status> {
        while let Some(message) = responses.message().await? {
            // Decoding from a slice copies each result. Otherwise a value would keep its whole batch in memory.
            let response = pipeline::Response::decode(&message[..])
                .map_err(|error| Status::internal(format!("the response cannot be read: {error}")))?;
            let (replies, has_queued): (Vec<_>, _) = {
                let mut state = self.state();
                state.last_result_at = Some(Instant::now());
                let replies = response.results.iter().map(|result| state.sent.remove(&result.id)).collect();
                (replies, !state.queued.is_empty())
            };
            if has_queued {
                self.sendable.notify_one();
            }
            for (result, reply) in response.results.into_iter().zip(replies) {
                if let Some(reply) = reply {
                    drop(reply.send(Some(unary_result(result))));
                }
            }
        }
        Ok(())
    }

    /// Waits until there has been no operation for [`IDLE_TIMEOUT`].
    async fn idle(&self) {
        loop {
            let last_id = self.state().last_id;
            sleep(IDLE_TIMEOUT).await;
            let state = self.state();
            if state.last_id == last_id && state.queued.is_empty() && state.sent.is_empty() {
                return;
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Marks as many queued operations as sent as fit into one message, and returns them.
    fn take_batch(&mut self) -> Vec<Operation> {
        let mut operations = Vec::new();
        let mut size_bytes = 0;
        let now = Instant::now();
        while self.sent.len() < MAX_OPERATIONS
            && let Some(first) = self.queued.first_entry()
        {
            size_bytes += OPERATION_OVERHEAD_BYTES + first.get().request.bytes().len();
            if size_bytes > MAX_REQUEST_BYTES {
                break;
            }
            let (id, Queued { request, timeout, reply }) = first.remove_entry();
            // A timeout of 0 would mean none.
            let timeout_ms = (timeout.counted_from(now).as_millis() as u64).max(1);
            operations.push(Operation { id, timeout_ms, request: Some(request) });
            self.sent.insert(id, reply);
        }
        operations
    }
}

/// Converts a result into what a unary call would have returned.
fn unary_result(result: OperationResult) -> Result<Bytes, Status> {
    match (result.error, result.response) {
        (Some(error), _) => Err(status(*error)),
        (None, Some(response)) => Ok(response.bytes().clone()),
        (None, None) => Err(Status::internal("the response cannot be read: it is empty")),
    }
}

fn status(error: v1::PipelineError) -> Status {
    let v1::PipelineError {
        code,
        message,
        reason,
        outcome,
        found_mod_revision,
        oldest_revision,
        retry_after_ms,
    } = error;
    let mut metadata = MetadataMap::new();
    if let Some(outcome) = outcome.parse().ok().filter(|_| !outcome.is_empty()) {
        metadata.insert(OUTCOME, outcome);
    }
    if let Some(found) = found_mod_revision {
        metadata.insert(FOUND_MOD_REVISION, found.into());
    }
    let mut details = match oldest_revision {
        Some(oldest) => {
            let info = [("oldest_revision".to_owned(), oldest.to_string())];
            ErrorDetails::with_error_info(reason, Reason::DOMAIN, info)
        }
        None => ErrorDetails::with_error_info(reason, Reason::DOMAIN, []),
    };
    if let Some(wait_ms) = retry_after_ms {
        details.set_retry_info(Some(Duration::from_millis(wait_ms)));
    }
    Status::with_error_details_and_metadata(Code::from_i32(code), message, details, metadata)
}

/// The error of an operation that may have been executed, but whose stream has ended with `end`.
///
/// It is a transport error, like that of a broken connection. The stream's own status says nothing about the operation:
/// UNAUTHENTICATED, for example, would be taken for a rejection.
fn broken(end: Option<&Status>) -> Status {
    let why = end.map_or_else(|| "the node closed the stream".to_owned(), status_message);
    Status::from_error(Box::new(io::Error::other(why)))
}

#[cfg(test)]
mod tests;
