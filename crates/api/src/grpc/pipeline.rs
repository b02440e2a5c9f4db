//! `Kv.Pipeline`: independent operations on one stream, executed by the handlers of the unary methods.
//!
//! One task per stream reads the operations, polls all that are running, and queues their encoded results. The response
//! body cannot do this itself: it is not polled while the client is not reading, and its operations would then keep
//! their work permits and delay their audit records.
//!
//! An operation holds its reservation until its result is written to the connection, which bounds the queued results.
//! One that gets no reservation waits, at most until its deadline. While many wait, the task reads no further message,
//! so flow control stops the client: see [`Reservation::cover_unread_input`].

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{mem, vec};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use lograft_admission::refusals::Refused;
use lograft_admission::tenants::PoolPermit;
use lograft_node::config::limits::{KIB, MIB};
use lograft_proto::pipeline::{MAX_REQUEST_BYTES, Operation, Payload, Request};
use lograft_proto::v1;
use lograft_proto::v1::pipeline_result::Response;
use lograft_runtime::tasks::spawn;
use lograft_service::{DelayedRefusal, Error, Metering, Reason, RequestContext, Reservation};
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::deadline;
use super::transport::{PREFIX_BYTES, SizeLimit};
use crate::call::{Call, Messages};
use crate::decode_guard::{self, Nesting, max_fields};
use crate::error::{code, code_name, pipeline_error, unreadable};
use crate::method;

/// The memory reserved for reading a stream: the message whose operations are being started, its decompressed copy, the
/// list of those operations, and the next message.
const BUFFER_BYTES: usize = 4 * MAX_REQUEST_BYTES;

/// The memory reserved for a waiting operation in addition to its request. It also covers the result if it expires.
const WAITING_BYTES: usize = KIB;

/// No message is read while the waiting operations hold this much memory.
const PAUSE_BYTES: usize = MIB;

/// Results are batched up to this size. A larger result is sent in its own message.
const BATCH_BYTES: usize = 32 * KIB;

/// The task yields to others after this many bytes of requests, or of results. That takes about a millisecond.
const TURN_BYTES: usize = 256 * KIB;

/// What a message, an operation or a result counts towards [`TURN_BYTES`], in addition to its size.
const OVERHEAD_BYTES: usize = 512;

/// How often a waiting operation checks whether other streams or connections have released memory. The results of its
/// own stream wake it at once.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The protobuf key of the field `results`.
const RESULTS_KEY: u8 = 1 << 3 | 2;

/// Starts a pipeline, and returns its response messages with their prefixes. `nesting` is the decode guard of a
/// transaction.
pub(super) async fn open(
    call: Call,
    requests: Messages<Bytes>,
    nesting: Option<&'static Nesting>,
) -> Result<Messages<Bytes>, Error> {
    call.service().authorize_stream(&call.context).await?;
    let buffers = call.context.reservation().reserve_for_pipeline(BUFFER_BYTES)?;
    let (small, batches) = mpsc::unbounded_channel();
    let (large, singles) = mpsc::unbounded_channel();
    let (ended, end) = oneshot::channel();
    // The two queues take turns, so that a small result waits for at most one large one.
    let messages =
        stream::select(UnboundedReceiverStream::new(batches), UnboundedReceiverStream::new(singles));
    let error = stream::once(end).filter_map(|error| std::future::ready(error.ok().map(Err)));
    let messages = call.service().while_authenticated(&call.context, messages.map(Ok).chain(error).boxed());
    let pipeline = Pipeline {
        closing: call.service().pipeline_closing(&call.context).boxed(),
        call,
        nesting,
        requests: Some(requests),
        decoded: vec::IntoIter::default(),
        received: None,
        waiting: BTreeMap::new(),
        waiting_bytes: 0,
        waited: 0,
        running: FuturesUnordered::new(),
        small,
        large,
        error: None,
        retry: None,
        _buffers: buffers,
    };
    spawn(pipeline.run(ended));
    Ok(messages)
}

struct Pipeline {
    /// The call that opened the stream.
    call: Call,
    nesting: Option<&'static Nesting>,
    closing: BoxFuture<'static, Error>,
    /// The incoming messages; `None` once no more are read.
    requests: Option<Messages<Bytes>>,
    /// The operations of the last message that are neither running nor waiting yet.
    decoded: vec::IntoIter<Operation>,
    /// When the last message was read; `None` before the first.
    received: Option<Instant>,
    /// The operations without a reservation, by deadline and then in order of arrival.
    waiting: BTreeMap<(Instant, u64), Waiting>,
    /// The memory that they hold.
    waiting_bytes: usize,
    /// How many operations have had to wait.
    waited: u64,
    running: FuturesUnordered<BoxFuture<'static, Finished>>,
    /// The queues of response messages.
    small: mpsc::UnboundedSender<Bytes>,
    large: mpsc::UnboundedSender<Bytes>,
    /// The error that follows the last result. Its outcome is always "not applied".
    error: Option<Error>,
    retry: Option<Pin<Box<Sleep>>>,
    _buffers: PoolPermit,
}

struct Waiting {
    operation: Operation,
    received: Instant,
    memory: PoolPermit,
}

/// What covers a result: the reservation of its operation, or the memory in which that has waited until it expired.
type Memory = Either<Reservation, PoolPermit>;

type Finished = (v1::PipelineResult, Memory);

impl Pipeline {
    /// Runs until the last result is queued or the response is dropped. Then sends the stream's error to `ended`.
    async fn run(mut self, mut ended: oneshot::Sender<Error>) {
        // tokio's budget would make all ready operations but the first 128 return `Pending`, in every turn. The task
        // yields after `TURN_BYTES` instead.
        unconstrained(poll_fn(|context| {
            if ended.poll_closed(context).is_ready() {
                return Poll::Ready(());
            }
            if let Err(error) = self.start_operations(context) {
                self.requests = None;
                self.decoded = vec::IntoIter::default();
                self.waiting = BTreeMap::new();
                self.error = Some(error);
            }
            self.queue_results(context);
            if !self.has_input() && self.running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        }))
        .await;
        if let Some(error) = self.error {
            // The response may have been dropped.
            let _ = ended.send(error);
        }
    }

    /// Whether more operations may be started.
    fn has_input(&self) -> bool {
        self.requests.is_some() || !self.waiting.is_empty()
    }

    /// Starts waiting operations, and then reads new ones until none has arrived or the turn ends.
    fn start_operations(&mut self, context: &mut Context<'_>) -> Result<(), Error> {
        if self.has_input()
            && let Poll::Ready(error) = self.closing.poll_unpin(context)
        {
            return Err(error);
        }
        let mut turn_bytes = self.start_waiting();
        while let Some(requests) = &mut self.requests
            && turn_bytes < TURN_BYTES
        {
            turn_bytes += OVERHEAD_BYTES;
            if let (Some(operation), Some(received)) = (self.decoded.next(), self.received) {
                self.accept(operation, received)?;
                continue;
            }
            if self.waiting_bytes >= PAUSE_BYTES {
                break;
            }
            match requests.poll_next_unpin(context) {
                Poll::Ready(Some(message)) => {
                    let message = message?;
                    turn_bytes += message.len();
                    self.receive(message, context.waker())?;
                }
                Poll::Ready(None) => self.requests = None,
                Poll::Pending => break,
            }
        }
        if turn_bytes >= TURN_BYTES || self.poll_retry(context).is_ready() {
            context.waker().wake_by_ref();
        }
        Ok(())
    }

    /// Expires or starts waiting operations until one must wait on, or the turn ends. Returns the bytes that this
    /// counts towards [`TURN_BYTES`].
    fn start_waiting(&mut self) -> usize {
        let now = Instant::now();
        let mut turn_bytes = 0;
        while turn_bytes < TURN_BYTES
            && let Some((key @ (deadline, _), waiting)) = self.waiting.pop_first()
        {
            turn_bytes += OVERHEAD_BYTES + request_bytes(&waiting.operation);
            let memory_bytes = waiting.memory.amount();
            if deadline <= now {
                self.expire(waiting, now);
            } else if let Some(admitted) = self.admit(&waiting.operation, waiting.received) {
                self.start(&waiting.operation, admitted);
            } else {
                self.waiting.insert(key, waiting);
                break;
            }
            self.waiting_bytes -= memory_bytes;
        }
        turn_bytes
    }

    fn receive(&mut self, message: Bytes, waker: &Waker) -> Result<(), Error> {
        decode_guard::check_pipeline(&message)?;
        let operations = Request::decode(message).map_err(|error| unreadable(&error))?.operations;
        // Only the first empty message is answered, because no reservation covers the response.
        if self.received.replace(Instant::now()).is_none() && operations.is_empty() {
            Batch::default().send(&self.small, waker);
        }
        self.decoded = operations.into_iter();
        Ok(())
    }

    /// Starts a new operation, or makes it wait.
    fn accept(&mut self, mut operation: Operation, received: Instant) -> Result<(), Error> {
        if self.waiting.is_empty()
            && let Some(admitted) = self.admit(&operation, received)
        {
            self.start(&operation, admitted);
            return Ok(());
        }
        let stream = &self.call.context;
        let memory = stream.reservation().reserve_for_pipeline(WAITING_BYTES + request_bytes(&operation))?;
        if let Some(
            Payload::Get(bytes) | Payload::Set(bytes) | Payload::Delete(bytes) | Payload::Txn(bytes),
        ) = &mut operation.request
        {
            // A slice would keep the whole message in memory.
            *bytes = Bytes::copy_from_slice(bytes);
        }
        let deadline = received + stream.capped_timeout(timeout(&operation));
        self.waited += 1;
        self.waiting_bytes += memory.amount();
        self.waiting.insert((deadline, self.waited), Waiting { operation, received, memory });
        Ok(())
    }

    fn admit(&self, operation: &Operation, received: Instant) -> Option<RequestContext> {
        let service = self.call.service();
        let stream = &self.call.context;
        service.admit_pipelined(stream, request_bytes(operation), received, timeout(operation))
    }

    /// If an operation is waiting, completes at its deadline or after [`RETRY_INTERVAL`], whichever is earlier.
    fn poll_retry(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some((&(deadline, _), _)) = self.waiting.first_key_value() else { return Poll::Pending };
        let until = deadline.min(Instant::now() + RETRY_INTERVAL);
        let retry = self.retry.get_or_insert_with(|| Box::pin(sleep_until(until)));
        retry.as_mut().reset(until);
        retry.poll_unpin(context)
    }

    /// Fails an operation with the reason of a unary call that reached no leader in time, so that clients retry it.
    fn expire(&self, Waiting { operation, received, memory }: Waiting, now: Instant) {
        let waited = now.saturating_duration_since(received);
        let message = format!(
            "not applied: no leader accepted the request within {} ms: it waited behind earlier requests",
            waited.as_millis()
        );
        let error = Error::rejected(Reason::NoLeader, message);
        let metrics = self.call.service().handle().metrics();
        metrics.record_request(label(&operation), code_name(code(&error)), waited);
        let response = Some(Response::Error(pipeline_error(&error)));
        let result = v1::PipelineResult { id: operation.id, response };
        self.running.push(std::future::ready((result, Either::Right(memory))).boxed());
    }

    /// Fails an operation that exceeds a rate limit, once its refusal is due.
    fn refuse(&self, operation: &Operation, context: &RequestContext, refusal: DelayedRefusal) {
        let DelayedRefusal { error, send_at, reservation } = refusal;
        // If the operation keeps its own reservation, later ones have to wait, and flow control stops the client.
        let memory: Memory = Either::Left(reservation.unwrap_or_else(|| context.reservation().clone()));
        let delay = send_at.saturating_duration_since(Instant::now());
        let metrics = self.call.service().handle().metrics();
        error.record_refusal(metrics, Refused::Request);
        metrics.record_request(label(operation), code_name(code(&error)), delay);
        let response = Some(Response::Error(pipeline_error(&error)));
        let result = v1::PipelineResult { id: operation.id, response };
        self.running.push(sleep_until(send_at).map(move |()| (result, memory)).boxed());
    }

    fn start(&self, operation: &Operation, mut context: RequestContext) {
        if let Err(refusal) = self.call.service().check_rate(&mut context, metering(operation)) {
            return self.refuse(operation, &context, *refusal);
        }
        let id = operation.id;
        let label = label(operation);
        let call = Call { front_end: Arc::clone(&self.call.front_end), context };
        self.running.push(match &operation.request {
            Some(Payload::Get(get)) => execute(call, id, label, get, None, Call::get, Response::Get),
            Some(Payload::Set(set)) => execute(call, id, label, set, None, Call::set, Response::Set),
            Some(Payload::Delete(delete)) => {
                execute(call, id, label, delete, None, Call::delete, Response::Delete)
            }
            Some(Payload::Txn(txn)) => execute(call, id, label, txn, self.nesting, Call::txn, Response::Txn),
            None => {
                let error = Error::invalid("the operation is empty, or unknown to this server version");
                let result =
                    v1::PipelineResult { id, response: Some(Response::Error(pipeline_error(&error))) };
                std::future::ready((result, Either::Left(call.context.reservation().clone()))).boxed()
            }
        });
    }

    /// Polls the running operations, and queues the results that are ready.
    fn queue_results(&mut self, context: &mut Context<'_>) {
        let mut batch = Batch::default();
        let mut turn_bytes = 0;
        while let Poll::Ready(Some((result, memory))) = self.running.poll_next_unpin(context) {
            let size_bytes = result.encoded_len();
            if size_bytes > BATCH_BYTES {
                let mut single = Batch::default();
                single.push(&result, size_bytes, memory);
                single.send(&self.large, context.waker());
            } else {
                batch.push(&result, size_bytes, memory);
                if batch.message.len() >= BATCH_BYTES {
                    mem::take(&mut batch).send(&self.small, context.waker());
                }
            }
            turn_bytes += OVERHEAD_BYTES + size_bytes;
            if turn_bytes >= TURN_BYTES {
                context.waker().wake_by_ref();
                break;
            }
        }
        if !batch.memory.is_empty() {
            batch.send(&self.small, context.waker());
        }
    }
}

/// The metric label of the operation's unary method.
const fn label(operation: &Operation) -> &'static str {
    match operation.request {
        Some(Payload::Get(_)) => "Kv/Get",
        Some(Payload::Set(_)) => "Kv/Set",
        Some(Payload::Delete(_)) => "Kv/Delete",
        Some(Payload::Txn(_)) => "Kv/Txn",
        None => "Kv/Pipeline",
    }
}

const fn metering(operation: &Operation) -> Metering {
    match operation.request {
        Some(Payload::Set(_) | Payload::Txn(_)) => Metering::Write,
        Some(Payload::Get(_) | Payload::Delete(_)) | None => Metering::Request,
    }
}

fn request_bytes(operation: &Operation) -> usize {
    operation.request.as_ref().map_or(0, |request| request.bytes().len())
}

/// How long the node may work on the operation; `None` if the client has set no timeout.
fn timeout(operation: &Operation) -> Option<Duration> {
    (operation.timeout_ms > 0).then(|| deadline::without_margin(Duration::from_millis(operation.timeout_ms)))
}

/// Decodes an admitted operation and runs its unary `handler`. It is counted and traced as a request of that method,
/// whose metric label is `label`.
fn execute<Req, Resp, F>(
    mut call: Call,
    id: u64,
    label: &'static str,
    encoded: &[u8],
    nesting: Option<&'static Nesting>,
    handler: impl FnOnce(Call, Req) -> F + Send + 'static,
    response: fn(Resp) -> Response,
) -> BoxFuture<'static, Finished>
where
    Req: Message + Default + 'static,
    Resp: 'static,
    F: Future<Output = Result<Resp, Error>> + Send,
{
    let started = Instant::now();
    let metrics = Arc::clone(call.service().handle().metrics());
    let trace = metrics.traces().and_then(|traces| traces.begin(label, None));
    call.context.set_trace(trace.clone());
    let request = decode(&call, encoded, nesting);
    Box::pin(async move {
        let memory = Either::Left(call.context.reservation().clone());
        let result = match request {
            Ok(request) => handler(call, request).await,
            Err(error) => Err(error),
        };
        if let Err(error) = &result {
            error.record_refusal(&metrics, Refused::Request);
        }
        let outcome = result.as_ref().map_or_else(|error| code_name(code(error)), |_| "OK");
        metrics.record_request(label, outcome, started.elapsed());
        if let Some(trace) = trace {
            trace.end(outcome);
        }
        let response = result.map_or_else(|error| Response::Error(pipeline_error(&error)), response);
        (v1::PipelineResult { id, response: Some(response) }, memory)
    })
}

/// Decodes a request, unless it exceeds a limit.
fn decode<Req: Message + Default>(
    call: &Call,
    encoded: &[u8],
    nesting: Option<&'static Nesting>,
) -> Result<Req, Error> {
    SizeLimit::Request.check(encoded.len(), SizeLimit::Request.bytes(call.limits()))?;
    nesting.map_or(Ok(()), |nesting| nesting.check(encoded, max_fields(call.limits())))?;
    method::decode(encoded)
}

/// An encoded `PipelineResponse`, and the memory that covers its results.
#[derive(Default)]
struct Batch {
    message: Vec<u8>,
    memory: Vec<Memory>,
    /// The task to wake once the memory is released.
    task: Option<Waker>,
}

impl Batch {
    /// Appends a result whose encoding has `size_bytes`.
    fn push(&mut self, result: &v1::PipelineResult, size_bytes: usize, memory: Memory) {
        self.message.reserve(PREFIX_BYTES + 1 + prost::length_delimiter_len(size_bytes) + size_bytes);
        self.make_prefix();
        self.message.push(RESULTS_KEY);
        prost::encode_length_delimiter(size_bytes, &mut self.message).expect("a vector should grow");
        result.encode_raw(&mut self.message);
        self.memory.push(memory);
    }

    fn make_prefix(&mut self) {
        if self.message.is_empty() {
            self.message.extend([0; PREFIX_BYTES]);
        }
    }

    /// Queues the message. The batch is dropped when the HTTP library has written it.
    fn send(mut self, queue: &mpsc::UnboundedSender<Bytes>, task: &Waker) {
        self.make_prefix();
        let length =
            u32::try_from(self.message.len() - PREFIX_BYTES).expect("a message length should fit in u32");
        self.message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        self.message.shrink_to_fit();
        self.task = Some(task.clone());
        // If the response was dropped, the task ends in its next turn.
        drop(queue.send(Bytes::from_owner(self)));
    }
}

impl AsRef<[u8]> for Batch {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.memory.clear();
        if let Some(task) = self.task.take() {
            task.wake();
        }
    }
}
