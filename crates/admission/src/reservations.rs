//! Reservations, which bound the memory and the work that the clients of one port can cause.
//!
//! Each request holds one [`Reservation`] from its first byte until its last response byte is written or dropped, also
//! while it waits for a leader, and also if it fails. Reservations draw on memory pools. Each pool is shared fairly
//! among [tenants](crate::tenants), which are users or client addresses:
//!
//! | Pool | Holds | When it is exhausted |
//! |---|---|---|
//! | requests | the head and the body of a request, the encoded copy of a write, a small response, and the messages that a stream has queued | the request is rejected, or the stream ends |
//! | responses | larger responses, from before they are encoded | the request waits |
//! | anonymous | all of the above for unauthenticated clients | as above |
//! | refusals | requests beyond a rate limit, while their refusal is delayed | a call is refused at once |
//!
//! Requests wait for response memory while they hold request memory, so a single pool for both could deadlock. Streams
//! may stay open indefinitely and must not starve unary calls, so streams have their own three pools. Two more pools
//! bound concurrent work instead of memory.
//!
//! All memory pools also draw on the node's [free memory](crate::free_memory).
//!
//! A stream reserves each of its responses separately, so a response of any size can be sent in pieces, and any number
//! of watches can share one stream.
//!
//! Each operation of a pipeline has its own reservation in the pools of unary calls. Where a call would be rejected,
//! the operation waits. The buffers of pipelines and their waiting operations have a separate pool, so that they take
//! no memory from watches and keep-alives.
//!
//! Caveats: a response's size is estimated from its keys, its values and a fixed amount per pair, but JSON can be six
//! times as large if every character is escaped. The HTTP library buffers up to 64 KiB of small messages per stream.

mod responses;

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lograft_node::RequestError;
use lograft_node::config::limits::{KIB, Limits, MIB};
use lograft_node::space::buffer_sizes::BufferSizes;
pub use responses::ResponsePermit;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use crate::free_memory::{FreeMemory, LASTING_FLOOR_BYTES, Tenure};
use crate::tenants::{Pool, PoolPermit, Shortfall, Tenant};

/// The fixed memory overhead of a request, in addition to its headers and body: the HTTP stream, buffers and futures.
const REQUEST_OVERHEAD_BYTES: usize = 8 * KIB;

/// A body or a response up to this size is covered by the request's fixed overhead.
pub const SMALL_BYTES: usize = 4 * KIB;

/// The memory that each connection has for probes while the pools are exhausted. It is enough for one.
const PROBE_BYTES: usize = REQUEST_OVERHEAD_BYTES + SMALL_BYTES;

/// A request up to this size may use [`HEADROOM_BYTES`].
pub const SMALL_REQUEST_BYTES: usize = 16 * KIB;

/// The maximum size of a request's head: its request line and headers.
///
/// 16 KiB holds a percent-encoded key of the default maximum size. The HTTP library allocates for a head before it is
/// admitted, and twice its size if it has many headers.
pub const MAX_HEAD_BYTES: usize = 16 * KIB;

/// How many requests of one connection the node executes concurrently. Further requests wait.
///
/// 256 is a sixteenth of the default `--max-pending-requests`, so that one connection cannot exhaust that limit.
pub const MAX_EXECUTING: usize = 256;

/// A connection with at most this many open unary calls may use the memory set aside by [`HEADROOM_BYTES`].
const FEW_CALLS: usize = 8;

/// Request memory that is set aside for small requests of connections with few open calls. 4 MiB is enough for 500.
const HEADROOM_BYTES: usize = 4 * MIB;

/// The request memory that the streams of one user or client address may hold. 192 MiB is enough for 10,000 watches
/// and as many keep-alive streams. It grows in proportion to a higher `--max-watches`.
const STREAM_POOL_BYTES: usize = 192 * MIB;

/// The memory that the pipelines of one user or client address may hold for what they have not started. 96 MiB is
/// enough for 192 pipelines, or for 1,024 waiting operations of 64 KiB.
const PIPELINE_POOL_BYTES: usize = 96 * MIB;

/// How much a connection may receive while the HTTP library holds frames of a paused pipeline. It is more than a
/// stream's flow-control window, so a client that sends large frames is stopped before it reaches this limit.
pub const MAX_UNREAD_INPUT_BYTES: usize = 4 * MIB;

/// What each HTTP/2 frame counts towards [`MAX_UNREAD_INPUT_BYTES`], in addition to its size. More than 4,096 unread
/// frames would get the connection throttled as a flood.
const FRAME_BYTES: usize = KIB;

/// The memory that one client address may hold in each pool for unauthenticated requests. 16 MiB is enough for 2,000
/// health checks, or 80 reflection streams.
const ANONYMOUS_POOL_BYTES: usize = 16 * MIB;

/// The memory that the delayed refusals of one user or client address may hold. 16 MiB is enough for 2,048.
const REFUSAL_POOL_BYTES: usize = 16 * MIB;

/// How many range reads of one user or client address run at once. Each builds a page of up to 100 KiB before it
/// reserves memory for its response.
const MAX_RANGE_READS: usize = 128;

/// How many keep-alives of one user or client address are in flight. Processing that many takes tens of milliseconds,
/// which bounds how long one user can delay the lease renewals of other users.
const MAX_KEEP_ALIVES: usize = 512;

/// Admission control for one port: its memory pools and its limit on concurrent work. See the [module](self).
#[derive(Debug)]
pub struct Admission {
    calls: Pools,
    streams: Pools,
    pipelines: Arc<Pool>,
    refusals: Arc<Pool>,
    range_reads: Arc<Pool>,
    keep_alives: Arc<Pool>,
    /// The request memory that one user or client address may hold.
    request_pool_bytes: usize,
    /// The request memory that the streams of one user or client address may hold.
    stream_pool_bytes: usize,
    memory: Arc<FreeMemory>,
    buffer_sizes: BufferSizes,
    max_watches: usize,
    /// The response memory that one connection may hold: a quarter of the per-user limit. A client that stops reading
    /// therefore blocks only its own connection, and not the user's other connections.
    connection_response_bytes: usize,
    max_pending_bytes: usize,
    /// The pipelines of a connection start no operation while it has this many open requests. It is a quarter of
    /// `--max-pending-requests`, and at least [`MAX_EXECUTING`].
    max_pipelined: usize,
    /// How many operations pipelines have started.
    pipelined_total: AtomicU64,
}

/// One set of memory pools. Unary calls and streams each have their own set.
#[derive(Debug)]
struct Pools {
    requests: Arc<Pool>,
    responses: Arc<Pool>,
    anonymous: Arc<Pool>,
}

/// The client's end of a connection: its address, certificate and transport security.
#[derive(Clone, Debug, Default)]
pub struct Remote {
    /// The client's IP address; `None` if it is unknown.
    pub address: Option<IpAddr>,
    /// The common name in the client's verified certificate.
    pub certificate_name: Option<Arc<str>>,
    /// Whether the connection may carry passwords and tokens: it uses TLS or loopback, or the operator allows
    /// plaintext.
    pub is_private: bool,
    /// Whether the client connected to the metrics listener, where status and metrics need no authentication.
    pub is_observer: bool,
}

/// One client connection, with its limits on response memory and concurrent requests.
#[derive(Debug)]
pub struct Connection {
    admission: Arc<Admission>,
    /// The client.
    pub remote: Remote,
    response_bytes: Arc<Semaphore>,
    executing: Arc<Semaphore>,
    probes: Arc<Pool>,
    /// The number of open unary calls and pipelined operations.
    calls: AtomicUsize,
    /// Whether the connection closes once its open requests have finished.
    is_closing: watch::Sender<bool>,
    /// The bytes received so far, plus [`FRAME_BYTES`] for each frame. It wraps around.
    input_bytes: AtomicUsize,
    input: Notify,
}

/// The memory reserved for one request and its response. It is released when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Reservation(Arc<ReservationState>);

#[derive(Debug)]
struct ReservationState {
    connection: Arc<Connection>,
    account: Account,
    held: Mutex<Held>,
}

/// The user or client address that a request's memory is charged to, and the flags that select the memory pool.
#[derive(Clone, Copy, Debug)]
pub struct Account {
    /// Whose share of each pool the request uses.
    pub tenant: Tenant,
    /// Whether the client is not authenticated.
    pub is_anonymous: bool,
    /// How the request reached the node.
    pub kind: RequestKind,
}

/// How a request reached the node, which selects its memory pools and its concurrency limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A call with one request and one response.
    Unary,
    /// A call that may stay open indefinitely.
    Stream,
    /// An operation of a pipeline.
    Pipelined,
    /// A probe for which the pools had no memory. It uses its connection's [`PROBE_BYTES`].
    Probe,
}

impl Account {
    fn is_stream(self) -> bool {
        self.kind == RequestKind::Stream
    }
}

#[derive(Debug)]
struct Held {
    request: PoolPermit,
    body_bytes: usize,
    /// The memory reserved for the next part of the response.
    response: ResponsePermit,
    is_revoked: bool,
}

/// A class of requests whose concurrency is limited. Each user has a separate quota and queue for each class, so that a
/// backlog in one class cannot stall the others.
#[derive(Clone, Copy, Debug)]
pub enum Work {
    /// A read of a range.
    Read,
    /// The renewal of a lease.
    KeepAlive,
}

impl Admission {
    /// Creates the memory pools, sized from `--max-pending-bytes` and `--max-pending-requests`.
    pub fn new(limits: &Limits, buffer_sizes: BufferSizes, memory: &Arc<FreeMemory>) -> Arc<Self> {
        // The pool covers all requests that may be pending in the node, plus one maximum-size request.
        let request_pool_bytes = limits.max_pending_bytes.max(limits.max_request_bytes)
            + limits.max_pending_requests * REQUEST_OVERHEAD_BYTES
            + limits.max_request_bytes
            + MAX_HEAD_BYTES
            + HEADROOM_BYTES;
        let largest_response_bytes = limits.largest_response_bytes();
        let response_pool_bytes = limits.max_pending_bytes.max(buffer_sizes.large_result_bytes);
        let stream_pool_bytes =
            STREAM_POOL_BYTES * limits.max_watches.div_ceil(Limits::default().max_watches);

        let connection_response_bytes = (response_pool_bytes / 4).min(buffer_sizes.result_bytes / 2);
        // With two responses, one stalled connection does not block the others.
        let response_floor_bytes = (2 * largest_response_bytes).max(buffer_sizes.large_result_bytes);

        let pools = |requests| Pools {
            requests,
            responses: memory.pool(Tenure::Brief, response_pool_bytes, response_floor_bytes),
            anonymous: memory.pool(Tenure::Brief, ANONYMOUS_POOL_BYTES, 2 * MIB),
        };
        Arc::new(Self {
            calls: pools(memory.pool(Tenure::Brief, request_pool_bytes, limits.largest_write_bytes())),
            streams: pools(memory.pool(Tenure::Lasting, stream_pool_bytes, LASTING_FLOOR_BYTES)),
            // Flow control needs this floor to pause one pipeline.
            pipelines: memory.pool(Tenure::Brief, PIPELINE_POOL_BYTES, 2 * MAX_UNREAD_INPUT_BYTES),
            refusals: memory.pool(Tenure::Brief, REFUSAL_POOL_BYTES, MIB),
            range_reads: Pool::new(MAX_RANGE_READS),
            keep_alives: Pool::new(MAX_KEEP_ALIVES),
            request_pool_bytes,
            stream_pool_bytes,
            memory: Arc::clone(memory),
            buffer_sizes,
            max_watches: limits.max_watches,
            connection_response_bytes: connection_response_bytes.max(largest_response_bytes),
            max_pending_bytes: limits.max_pending_bytes,
            max_pipelined: (limits.max_pending_requests / 4).max(MAX_EXECUTING),
            pipelined_total: AtomicU64::new(0),
        })
    }

    /// The most watches of one user or client address.
    pub const fn max_watches(&self) -> usize {
        self.max_watches
    }

    /// The sizes of buffers that the memory limit allows.
    pub const fn buffer_sizes(&self) -> &BufferSizes {
        &self.buffer_sizes
    }

    /// The memory on which the pools draw.
    pub const fn free_memory(&self) -> &Arc<FreeMemory> {
        &self.memory
    }

    /// Registers a new connection.
    pub fn connect(self: &Arc<Self>, remote: Remote) -> Arc<Connection> {
        Arc::new(Connection {
            admission: Arc::clone(self),
            remote,
            response_bytes: Arc::new(Semaphore::new(self.connection_response_bytes)),
            executing: Arc::new(Semaphore::new(MAX_EXECUTING)),
            probes: Pool::new(PROBE_BYTES),
            calls: AtomicUsize::new(0),
            is_closing: watch::Sender::default(),
            input_bytes: AtomicUsize::new(0),
            input: Notify::new(),
        })
    }

    /// The total memory that is currently reserved for requests and responses, in bytes.
    pub fn reserved_bytes(&self) -> usize {
        let used = |pools: &Pools| pools.requests.used() + pools.responses.used() + pools.anonymous.used();
        used(&self.calls) + used(&self.streams) + self.pipelines.used() + self.refusals.used()
    }

    /// How many operations pipelines have started.
    pub fn pipelined_operations(&self) -> u64 {
        self.pipelined_total.load(Ordering::Relaxed)
    }

    fn pools(&self, account: Account) -> &Pools {
        if account.is_stream() { &self.streams } else { &self.calls }
    }

    /// The error for a pool whose own size comes from `what`, with the value `limit`.
    #[cold]
    fn refusal(&self, shortfall: Shortfall, what: &'static str, limit: usize) -> RequestError {
        match shortfall {
            Shortfall::Quota => RequestError::Overloaded { what, limit },
            Shortfall::Memory => self.memory.refusal(),
        }
    }

    fn exhausted(&self, shortfall: Shortfall) -> RequestError {
        self.refusal(shortfall, "max-pending-bytes", self.max_pending_bytes)
    }

    fn streams_exhausted(&self, shortfall: Shortfall) -> RequestError {
        self.refusal(shortfall, "the stream memory limit", self.stream_pool_bytes)
    }

    fn anonymous_exhausted(&self, shortfall: Shortfall) -> RequestError {
        self.refusal(shortfall, "the memory limit for unauthenticated requests", ANONYMOUS_POOL_BYTES)
    }
}

impl Connection {
    /// Whether a further request would have to wait for earlier ones of this connection.
    pub fn is_saturated(&self) -> bool {
        self.calls.load(Ordering::Relaxed) >= MAX_EXECUTING
    }

    /// Records that `bytes` have arrived, with this many HTTP/2 `frames`.
    pub fn record_input(&self, bytes: usize, frames: usize) {
        self.input_bytes.fetch_add(bytes + frames * FRAME_BYTES, Ordering::Relaxed);
        self.input.notify_waiters();
    }

    /// Ends the connection's pipelines gracefully. Without this, a busy pipeline would keep it open indefinitely.
    pub fn begin_close(&self) {
        self.is_closing.send_replace(true);
    }

    /// Waits for [`Self::begin_close`].
    pub async fn closing(&self) {
        // Cannot fail: the sender lives as long as `self`.
        let _ = self.is_closing.subscribe().wait_for(|is_closing| *is_closing).await;
    }

    /// Reserves memory for a pipelined operation of `size_bytes`. Returns `None` if it has to wait.
    pub fn reserve_pipelined(self: &Arc<Self>, account: Account, size_bytes: usize) -> Option<Reservation> {
        if self.calls.load(Ordering::Relaxed) >= self.admission.max_pipelined {
            return None;
        }
        let reservation = self.reserve(account, 0).ok()?;
        // Cover both copies of a write now, because a lack of memory would reject it later.
        reservation.cover_write(size_bytes).ok()?;
        self.admission.pipelined_total.fetch_add(1, Ordering::Relaxed);
        Some(reservation)
    }

    /// Reserves memory for a new request whose path and headers take `head_bytes`.
    pub fn reserve(
        self: &Arc<Self>,
        account: Account,
        head_bytes: usize,
    ) -> Result<Reservation, RequestError> {
        let request = self.take(account, REQUEST_OVERHEAD_BYTES + head_bytes, head_bytes)?;
        Ok(self.reservation(account, request))
    }

    fn reservation(self: &Arc<Self>, account: Account, request: PoolPermit) -> Reservation {
        self.calls.fetch_add(usize::from(!account.is_stream()), Ordering::Relaxed);
        let held = Mutex::new(Held {
            request,
            body_bytes: 0,
            response: ResponsePermit::default(),
            is_revoked: false,
        });
        Reservation(Arc::new(ReservationState { connection: Arc::clone(self), account, held }))
    }

    /// Takes `bytes` more for a head, a body or a buffer of `total_bytes`.
    fn take(&self, account: Account, bytes: usize, total_bytes: usize) -> Result<PoolPermit, RequestError> {
        let admission = &self.admission;
        let tenant = account.tenant;
        if account.kind == RequestKind::Probe {
            let exhausted = || RequestError::Overloaded {
                what: "this connection's memory for probes",
                limit: PROBE_BYTES,
            };
            return self.probes.take(tenant, bytes).ok_or_else(exhausted);
        }
        let pools = admission.pools(account);
        if account.is_anonymous {
            return pools
                .anonymous
                .try_take(tenant, bytes, 0)
                .map_err(|why| admission.anonymous_exhausted(why));
        }
        if account.is_stream() {
            return pools.requests.try_take(tenant, bytes, 0).map_err(|why| admission.streams_exhausted(why));
        }
        // The more calls a connection has open, the more memory it must leave for its user's other connections.
        let headroom_bytes = match self.calls.load(Ordering::Relaxed) {
            ..=FEW_CALLS if total_bytes <= SMALL_REQUEST_BYTES => 0,
            calls if calls <= MAX_EXECUTING => HEADROOM_BYTES,
            _ => admission.request_pool_bytes / 4 * 3,
        };
        pools.requests.try_take(tenant, bytes, headroom_bytes).map_err(|why| admission.exhausted(why))
    }
}

impl Reservation {
    /// Reserves memory for bytes that a stream has received and not decoded yet.
    ///
    /// # Errors
    /// Fails with [`RequestError::Overloaded`] if the user or client address has reached its memory limit.
    pub fn reserve_queued(&self, bytes: usize) -> Result<PoolPermit, RequestError> {
        let account = self.0.account;
        if account.is_anonymous || !account.is_stream() {
            return self.0.connection.take(account, bytes, bytes);
        }
        let admission = &self.0.connection.admission;
        match admission.streams.requests.try_take(account.tenant, bytes, 0) {
            Ok(permit) => Ok(permit),
            Err(Shortfall::Quota) => Err(admission.streams_exhausted(Shortfall::Quota)),
            // An open stream must go on when watches have taken the free memory, so it uses another floor.
            Err(Shortfall::Memory) => self.reserve_for_pipeline(bytes),
        }
    }

    /// Reserves memory for one more watch on a stream, if that leaves `spare_bytes` of the user's quota.
    pub fn reserve_watch(&self, bytes: usize, spare_bytes: usize) -> Result<PoolPermit, RequestError> {
        let admission = &self.0.connection.admission;
        let permit = admission.streams.requests.try_take(self.tenant(), bytes, spare_bytes);
        permit.map_err(|why| admission.streams_exhausted(why))
    }

    /// Reserves memory so that a stream can execute one more of its requests concurrently.
    ///
    /// Returns `None` once the user holds half of the stream memory limit, because the other half is kept for opening
    /// new streams. The stream then executes its requests one at a time.
    pub fn reserve_in_flight(&self) -> Option<PoolPermit> {
        let admission = &self.0.connection.admission;
        admission.streams.requests.take_leaving(
            self.tenant(),
            REQUEST_OVERHEAD_BYTES,
            admission.stream_pool_bytes / 2,
        )
    }

    /// Reserves memory for the buffers of a pipeline, or for input that it has received and not started yet.
    ///
    /// # Errors
    /// Fails with [`RequestError::Overloaded`] if the user or client address has reached its memory limit.
    pub fn reserve_for_pipeline(&self, bytes: usize) -> Result<PoolPermit, RequestError> {
        if self.0.account.is_anonymous {
            return self.reserve_queued(bytes);
        }
        let admission = &self.0.connection.admission;
        let exhausted = |why| admission.refusal(why, "the pipeline memory limit", PIPELINE_POOL_BYTES);
        admission.pipelines.try_take(self.tenant(), bytes, 0).map_err(exhausted)
    }

    /// Reserves memory for the frames that a pipeline leaves in the HTTP library from now on, and completes when that
    /// memory may no longer suffice. The frames must then be read.
    ///
    /// An unread frame keeps the library's whole read buffer alive, however small the frame is. So all input of the
    /// connection counts, and flow control does not stop a client that sends many small frames.
    pub fn cover_unread_input(&self) -> impl Future<Output = ()> + Send + use<> {
        let connection = Arc::clone(&self.0.connection);
        let account = self.0.account;
        let pool = &connection.admission.pipelines;
        // Leave memory for the frames that have to be read.
        let spare_bytes = 2 * MAX_UNREAD_INPUT_BYTES;
        let memory = (!account.is_anonymous)
            .then(|| pool.take_leaving(account.tenant, MAX_UNREAD_INPUT_BYTES, spare_bytes));
        let before = connection.input_bytes.load(Ordering::Relaxed);
        async move {
            let Some(_memory) = memory.flatten() else { return };
            loop {
                let input = connection.input.notified();
                if connection.input_bytes.load(Ordering::Relaxed).wrapping_sub(before)
                    >= MAX_UNREAD_INPUT_BYTES
                {
                    return;
                }
                input.await;
            }
        }
    }

    /// Reserves memory to replace this reservation while the request's refusal is delayed.
    pub fn for_delayed_refusal(&self) -> Option<Self> {
        let connection = &self.0.connection;
        let memory = connection.admission.refusals.take(self.tenant(), REQUEST_OVERHEAD_BYTES)?;
        // Like a stream, it is not among the connection's open calls, for which others may have to wait.
        Some(connection.reservation(Account { kind: RequestKind::Stream, ..self.0.account }, memory))
    }

    /// The connection on which the request has arrived.
    pub fn connection(&self) -> &Arc<Connection> {
        &self.0.connection
    }

    /// The user or client address that the memory is charged to.
    pub fn tenant(&self) -> Tenant {
        self.0.account.tenant
    }

    /// The client that has sent the request.
    pub fn remote(&self) -> &Remote {
        &self.0.connection.remote
    }

    /// Grows the reservation to cover a body of `total_bytes`.
    pub fn cover_body(&self, total_bytes: usize) -> Result<(), RequestError> {
        if total_bytes <= SMALL_BYTES {
            return Ok(());
        }
        let mut held = self.held();
        if total_bytes > held.body_bytes {
            let more = self.0.connection.take(self.0.account, total_bytes - held.body_bytes, total_bytes)?;
            held.request.merge(more);
            held.body_bytes = total_bytes;
        }
        Ok(())
    }

    /// Whether other calls hold more than a quarter of the request memory that one user may take.
    pub fn is_contended(&self) -> bool {
        let admission = &self.0.connection.admission;
        let own_bytes = self.held().request.amount();
        let allowed_bytes = admission.request_pool_bytes.min(admission.memory.bytes() / 4);
        admission.calls.requests.used() > own_bytes + allowed_bytes / 4
    }

    /// Grows the reservation to cover both copies of a pending write of `size_bytes`: the command, which is kept for
    /// the audit log and for a retry, and the node's encoding of it. The fixed overhead covers those of a small write.
    pub fn cover_write(&self, size_bytes: usize) -> Result<(), RequestError> {
        if size_bytes <= SMALL_BYTES { Ok(()) } else { self.cover_body(2 * size_bytes) }
    }

    /// Releases the request memory of a stream whose caller has lost permission. The client may never read the error,
    /// so the release cannot wait for the stream to close.
    pub fn revoke(&self) {
        self.held().is_revoked = true;
        self.release_request();
    }

    /// Releases the request memory of a request that has failed, and whose input was dropped.
    pub fn release_request(&self) {
        drop(self.held().request.split(usize::MAX));
    }

    /// Whether the request is a stream whose caller has lost permission. Its unread responses should be dropped.
    pub fn is_revoked(&self) -> bool {
        self.held().is_revoked
    }

    /// Waits until the node is executing fewer than [`MAX_EXECUTING`] requests of this connection. A pipelined
    /// operation needs no slot, because its concurrency was limited when it was admitted.
    pub async fn execution_slot(
        &self,
        deadline: Instant,
    ) -> Result<Option<OwnedSemaphorePermit>, RequestError> {
        if self.0.account.kind == RequestKind::Pipelined {
            return Ok(None);
        }
        let slots = &self.0.connection.executing;
        if let Ok(slot) = Arc::clone(slots).try_acquire_owned() {
            return Ok(Some(slot));
        }
        let slot = Box::pin(timeout_at(deadline, Arc::clone(slots).acquire_owned())).await;
        let what = "this connection's quota of concurrent requests";
        slot.ok()
            .and_then(Result::ok)
            .map(Some)
            .ok_or(RequestError::Overloaded { what, limit: MAX_EXECUTING })
    }

    /// Waits until the user's concurrency limit for this kind of work allows it to start.
    pub async fn reserve_work(&self, work: Work, deadline: Instant) -> Result<PoolPermit, RequestError> {
        let admission = &self.0.connection.admission;
        let (pool, what, limit) = match work {
            Work::Read => (&admission.range_reads, "the quota of concurrent range reads", MAX_RANGE_READS),
            Work::KeepAlive => {
                (&admission.keep_alives, "the quota of concurrent keep-alives per user", MAX_KEEP_ALIVES)
            }
        };
        pool.wait(self.tenant(), 1, deadline).await.ok_or(RequestError::Overloaded { what, limit })
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.0.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ReservationState {
    fn drop(&mut self) {
        self.connection.calls.fetch_sub(usize::from(!self.account.is_stream()), Ordering::Relaxed);
    }
}
