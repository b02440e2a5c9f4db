//! `Kv.Pipeline`: independent operations on one stream, executed by the handlers of the unary methods.
//!
//! One task per stream reads the operations, polls all that are running, and queues their encoded results. The response
//! body cannot do this itself: it is not polled while the client is not reading, and its operations would then keep
//! their work permits and delay their audit records.
//!
//! An operation holds its reservation until its result is written to the connection. While the next operation gets no
//! reservation, the task reads no further, so flow control stops the client. That also bounds the queued results.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{mem, vec};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use lograft_actor::tasks::spawn;
use lograft_actor::tenants::PoolPermit;
use lograft_node::limits::KIB;
use lograft_proto::pipeline::{MAX_REQUEST_BYTES, Operation, Payload, Request};
use lograft_proto::v1;
use lograft_proto::v1::pipeline_result::Response;
use lograft_service::admission::STREAM_WINDOW_BYTES;
use lograft_service::{Error, Reason, RequestContext, Reservation};
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, Sleep, sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::transport::{Messages, PREFIX_BYTES};
use super::{SizeLimit, deadline};
use crate::call::Call;
use crate::decode_guard::{self, Nesting};
use crate::error::{code, code_name, pipeline_error, unreadable};

/// The memory reserved for reading a stream: the message whose operations are being started, its decompressed copy, the
/// list of those operations, and the next message.
const BUFFER_BYTES: usize = 4 * MAX_REQUEST_BYTES;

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
    let buffers = call.context.reservation().reserve_buffer(BUFFER_BYTES)?;
    let ((small, batches), (large, singles)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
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
        waiting: vec::IntoIter::default(),
        received: None,
        running: FuturesUnordered::new(),
        small,
        large,
        error: None,
        retry: None,
        window: None,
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
    /// The incoming messages; `None` once no more operations are started.
    requests: Option<Messages<Bytes>>,
    /// The operations of the last message that have not been started.
    waiting: vec::IntoIter<Operation>,
    /// When the last message was read; `None` before the first.
    received: Option<Instant>,
    running: FuturesUnordered<BoxFuture<'static, Finished>>,
    /// The queues of response messages.
    small: mpsc::UnboundedSender<Bytes>,
    large: mpsc::UnboundedSender<Bytes>,
    /// The error that follows the last result. Its outcome is always "not applied".
    error: Option<Error>,
    retry: Option<Pin<Box<Sleep>>>,
    /// Covers the bytes that the HTTP library receives while the stream is not read.
    window: Option<PoolPermit>,
    _buffers: PoolPermit,
}

/// A result, and the reservation that covers it.
type Finished = (v1::PipelineResult, Reservation);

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
                (self.requests, self.waiting, self.window) = (None, vec::IntoIter::default(), None);
                self.error = Some(error);
            }
            self.queue_results(context);
            if self.requests.is_none() && self.running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        }))
        .await;
        if let Some(error) = self.error {
            // The response may have been dropped.
            let _ = ended.send(error);
        }
    }

    /// Reads and starts operations until none has arrived, one has to wait, or the turn ends.
    fn start_operations(&mut self, context: &mut Context<'_>) -> Result<(), Error> {
        if self.requests.is_some()
            && let Poll::Ready(error) = self.closing.poll_unpin(context)
        {
            return Err(error);
        }
        let mut turn_bytes = 0;
        while let Some(requests) = &mut self.requests {
            if turn_bytes >= TURN_BYTES {
                context.waker().wake_by_ref();
                break;
            }
            turn_bytes += OVERHEAD_BYTES;
            let (Some(operation), Some(received)) = (self.waiting.as_slice().first(), self.received) else {
                match requests.poll_next_unpin(context) {
                    Poll::Ready(Some(message)) => {
                        let message = message?;
                        turn_bytes += message.len();
                        self.receive(message, context.waker())?;
                    }
                    Poll::Ready(None) => self.requests = None,
                    Poll::Pending => {
                        self.window = None;
                        break;
                    }
                }
                continue;
            };
            let size_bytes = operation.request.as_ref().map_or(0, |request| request.bytes().len());
            let timeout =
                Some(Duration::from_millis(operation.timeout_ms)).filter(|timeout| !timeout.is_zero());
            let timeout = timeout.map(deadline::without_margin);
            match self.call.service().admit_pipelined(&self.call.context, size_bytes, received, timeout) {
                Some(admitted) => {
                    let operation = self.waiting.next().expect("the operation should still be waiting");
                    self.start(operation, admitted);
                }
                None => return self.pause(context),
            }
        }
        Ok(())
    }

    fn receive(&mut self, message: Bytes, waker: &Waker) -> Result<(), Error> {
        decode_guard::check_pipeline(&message)?;
        let operations = Request::decode(message).map_err(|error| unreadable(&error))?.operations;
        // Only the first empty message is answered, because no reservation covers the response.
        if self.received.replace(Instant::now()).is_none() && operations.is_empty() {
            Batch::default().send(&self.small, waker);
        }
        self.waiting = operations.into_iter();
        Ok(())
    }

    /// Stops reading until a result is written, or at most for [`RETRY_INTERVAL`].
    fn pause(&mut self, context: &mut Context<'_>) -> Result<(), Error> {
        if self.window.is_none() {
            self.window = Some(self.call.context.reservation().reserve_buffer(STREAM_WINDOW_BYTES)?);
        }
        while self.retry.get_or_insert_with(|| Box::pin(sleep(RETRY_INTERVAL))).poll_unpin(context).is_ready()
        {
            self.retry = None;
        }
        Ok(())
    }

    fn start(&self, operation: Operation, context: RequestContext) {
        let (id, call) = (operation.id, Call { front_end: Arc::clone(&self.call.front_end), context });
        self.running.push(match &operation.request {
            Some(Payload::Get(get)) => execute(call, id, "Kv/Get", get, None, Call::get, Response::Get),
            Some(Payload::Set(set)) => execute(call, id, "Kv/Set", set, None, Call::set, Response::Set),
            Some(Payload::Delete(delete)) => {
                execute(call, id, "Kv/Delete", delete, None, Call::delete, Response::Delete)
            }
            Some(Payload::Txn(txn)) => {
                execute(call, id, "Kv/Txn", txn, self.nesting, Call::txn, Response::Txn)
            }
            None => {
                let error = Error::invalid("the operation is empty, or unknown to this server version");
                let result =
                    v1::PipelineResult { id, response: Some(Response::Error(pipeline_error(&error))) };
                std::future::ready((result, call.context.reservation().clone())).boxed()
            }
        });
    }

    /// Polls the running operations, and queues the results that are ready.
    fn queue_results(&mut self, context: &mut Context<'_>) {
        let (mut batch, mut turn_bytes) = (Batch::default(), 0);
        while let Poll::Ready(Some((result, reservation))) = self.running.poll_next_unpin(context) {
            let size_bytes = result.encoded_len();
            if size_bytes > BATCH_BYTES {
                let mut single = Batch::default();
                single.push(&result, size_bytes, reservation);
                single.send(&self.large, context.waker());
            } else {
                batch.push(&result, size_bytes, reservation);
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
        if !batch.reservations.is_empty() {
            batch.send(&self.small, context.waker());
        }
    }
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
    let (started, metrics) = (Instant::now(), Arc::clone(call.service().handle().metrics()));
    let trace = metrics.traces().and_then(|traces| traces.begin(label, None));
    call.context.set_trace(trace.clone());
    let request = decode(&call, started, encoded, nesting);
    Box::pin(async move {
        let reservation = call.context.reservation().clone();
        let result = match request {
            Ok(request) => handler(call, request).await,
            Err(error) => Err(error),
        };
        let outcome = result.as_ref().map_or_else(|error| code_name(code(error)), |_| "OK");
        metrics.record_request(label, outcome, started.elapsed());
        if let Some(trace) = trace {
            trace.end(outcome);
        }
        let response = result.map_or_else(|error| Response::Error(pipeline_error(&error)), response);
        (v1::PipelineResult { id, response: Some(response) }, reservation)
    })
}

/// Decodes a request, unless it exceeds a limit or its deadline has passed. Keys and values are copied, because a slice
/// would keep the whole message in memory.
fn decode<Req: Message + Default>(
    call: &Call,
    now: Instant,
    encoded: &[u8],
    nesting: Option<&'static Nesting>,
) -> Result<Req, Error> {
    if call.context.deadline() <= now {
        let message = "not applied: the operation timed out behind earlier ones: send fewer at a time";
        return Err(Error::rejected(Reason::Overloaded, message));
    }
    SizeLimit::Request.check(encoded.len(), call.limits())?;
    nesting.map_or(Ok(()), |nesting| nesting.check(encoded))?;
    Req::decode(encoded).map_err(|error| unreadable(&error))
}

/// An encoded `PipelineResponse`, and the reservations of its results.
#[derive(Default)]
struct Batch {
    message: Vec<u8>,
    reservations: Vec<Reservation>,
    /// The task to wake once the reservations are released.
    task: Option<Waker>,
}

impl Batch {
    /// Appends a result whose encoding has `size_bytes`.
    fn push(&mut self, result: &v1::PipelineResult, size_bytes: usize, reservation: Reservation) {
        self.message.reserve(PREFIX_BYTES + 1 + prost::length_delimiter_len(size_bytes) + size_bytes);
        self.make_prefix();
        self.message.push(RESULTS_KEY);
        prost::encode_length_delimiter(size_bytes, &mut self.message).expect("a vector should grow");
        result.encode_raw(&mut self.message);
        self.reservations.push(reservation);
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
        self.reservations.clear();
        if let Some(task) = self.task.take() {
            task.wake();
        }
    }
}
