//! Admission control: bounds the memory and the work that the clients of one port can cause.
//!
//! Each request holds one [`Reservation`] from its first byte until its last response byte is written or dropped, also while
//! it waits for a leader, and also if it fails. Reservations draw on pools of bytes. Each pool is shared fairly among
//! [tenants](lograft_actor::tenants):
//!
//! | Pool | Holds | When it is exhausted |
//! |---|---|---|
//! | requests | the head and the body of a request, a small response, and the messages that a stream has queued | the request is rejected, or the stream ends |
//! | responses | larger responses, from before they are encoded | the request waits |
//! | anonymous | all of the above for unauthenticated clients | as above |
//!
//! Requests wait for response memory while they hold request memory, so these two cannot be one pool. Streams never have to
//! end and must not crowd out calls, so they have their own three pools. One more pool bounds work instead of bytes.
//!
//! A stream reserves each of its responses separately, so a response of any size can be sent in pieces, and any number of
//! watches can share one stream.
//!
//! Caveats: a response counts with its keys, its values and a fixed amount per pair, but JSON can take six times as much if
//! every character needs an escape. The HTTP library buffers up to 64 KiB of small messages per stream.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lograft_actor::metrics::Metrics;
use lograft_actor::tenants::{Pool, PoolPermit, Tenant};
use lograft_kv::MAX_TOUCHED_KEYS;
use lograft_node::RequestError;
use lograft_node::limits::{KIB, Limits, MIB};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::{Error, Remote};

/// The memory of a request beside its head and its body: the HTTP stream, buffers and futures.
const REQUEST_OVERHEAD_BYTES: usize = 8 * KIB;

/// A body or a response up to this size is covered by the request's fixed overhead.
const SMALL_BYTES: usize = 4 * KIB;

/// The longest head of a request.
pub const MAX_HEAD_BYTES: usize = 64 * KIB;

/// How many requests of one connection the node executes at a time. The others wait.
///
/// 256: a sixteenth of the default of `--max-pending-requests`, so that one client cannot take all of it at once.
pub const MAX_EXECUTING: usize = 256;

/// A connection with at most this many open calls may use [`HEADROOM_BYTES`].
const FEW_CALLS: usize = 8;

/// The part of the request pool that busy connections leave to quiet ones. 4 MiB: the heads of 500 requests.
const HEADROOM_BYTES: usize = 4 * MIB;

/// One tenant's limit in the request pool of streams. 192 MiB: 10,000 watches and as many keep-alive streams.
const STREAM_POOL_BYTES: usize = 192 * MIB;

/// One address's limit in each anonymous pool. 16 MiB: 2,000 health checks, or 80 reflection streams.
const ANONYMOUS_POOL_BYTES: usize = 16 * MIB;

/// One tenant's limit in the work pool, in keys: two of the largest transactions. Every node applies them one after another,
/// and all other writes wait meanwhile.
const WORK_POOL_KEYS: usize = 2 * MAX_TOUCHED_KEYS;

/// The pools of one port. See the [module](self).
#[derive(Debug)]
pub struct Admission {
    calls: Pools,
    streams: Pools,
    work: Arc<Pool>,
    /// One tenant's limit in the request pool.
    request_pool_bytes: usize,
    /// One connection's limit in the response pool: a quarter, so that a client that stops reading blocks itself first.
    connection_response_bytes: usize,
    max_pending_bytes: usize,
}

/// The pools for calls, or those for streams.
#[derive(Debug)]
struct Pools {
    requests: Arc<Pool>,
    responses: Arc<Pool>,
    anonymous: Arc<Pool>,
}

/// One client connection, and its limits within the pools.
#[derive(Debug)]
pub struct Connection {
    admission: Arc<Admission>,
    pub(crate) remote: Remote,
    response_bytes: Arc<Semaphore>,
    executing: Arc<Semaphore>,
    /// Open requests other than streams.
    calls: AtomicUsize,
}

/// The memory of one request and its response. Clones share it, and the last one releases it.
#[derive(Clone, Debug)]
pub struct Reservation(Arc<ReservationState>);

#[derive(Debug)]
struct ReservationState {
    connection: Arc<Connection>,
    account: Account,
    held: Mutex<Held>,
}

/// Who pays for a request, and from which pools.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Account {
    pub(crate) tenant: Tenant,
    pub(crate) is_anonymous: bool,
    pub(crate) is_stream: bool,
}

#[derive(Debug)]
struct Held {
    request: PoolPermit,
    body_bytes: usize,
    /// The permit for the next bytes of the response.
    response: ResponsePermit,
}

/// Memory for response bytes, until it is dropped. Empty for a small response.
#[derive(Debug, Default)]
pub struct ResponsePermit(Option<(OwnedSemaphorePermit, PoolPermit)>);

/// A kind of work. Each kind has its own queue per tenant, so that it cannot stall the other kinds.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Work {
    /// A write that touches this many keys.
    Write(usize),
    /// A read of a range.
    Read,
    /// The renewal of a lease.
    KeepAlive,
}

impl Admission {
    /// Creates the pools, whose sizes follow from `--max-pending-bytes` and `--max-pending-requests`.
    pub fn new(limits: &Limits) -> Arc<Self> {
        // The pool holds as much as may be pending in the node, plus one maximum-size request.
        let request_pool_bytes = limits.max_pending_bytes
            + limits.max_pending_requests * REQUEST_OVERHEAD_BYTES
            + limits.max_request_bytes
            + MAX_HEAD_BYTES
            + HEADROOM_BYTES;
        let largest_response_bytes = limits.max_list_bytes.max(limits.max_key_bytes + limits.max_value_bytes);
        let response_pool_bytes = limits.max_pending_bytes.max(largest_response_bytes);
        let pools = |request_pool_bytes| Pools {
            requests: Pool::new(request_pool_bytes),
            responses: Pool::new(response_pool_bytes),
            anonymous: Pool::new(ANONYMOUS_POOL_BYTES),
        };
        Arc::new(Self {
            calls: pools(request_pool_bytes),
            streams: pools(STREAM_POOL_BYTES),
            work: Pool::new(WORK_POOL_KEYS),
            request_pool_bytes,
            connection_response_bytes: (response_pool_bytes / 4).max(largest_response_bytes),
            max_pending_bytes: limits.max_pending_bytes,
        })
    }

    /// Registers a new connection.
    pub fn connect(self: &Arc<Self>, remote: Remote) -> Arc<Connection> {
        Arc::new(Connection {
            admission: Arc::clone(self),
            remote,
            response_bytes: Arc::new(Semaphore::new(self.connection_response_bytes)),
            executing: Arc::new(Semaphore::new(MAX_EXECUTING)),
            calls: AtomicUsize::new(0),
        })
    }

    /// The bytes that all reservations hold.
    pub fn reserved_bytes(&self) -> usize {
        let used = |pools: &Pools| pools.requests.used() + pools.responses.used() + pools.anonymous.used();
        used(&self.calls) + used(&self.streams)
    }

    /// Exports [`Self::reserved_bytes`] as the gauge `lograft_reserved_bytes`.
    pub fn register_metrics(self: &Arc<Self>, metrics: &Metrics) {
        let (admission, help) = (Arc::clone(self), "Memory reserved for client requests and responses.");
        metrics.register_gauge("lograft_reserved_bytes", help, move || admission.reserved_bytes() as f64);
    }

    const fn pools(&self, account: Account) -> &Pools {
        if account.is_stream { &self.streams } else { &self.calls }
    }

    fn exhausted(&self) -> Error {
        Error::overloaded("max-pending-bytes", self.max_pending_bytes)
    }
}

impl Connection {
    /// Whether a further request would have to wait for earlier ones of this connection.
    pub fn is_saturated(&self) -> bool {
        self.calls.load(Ordering::Relaxed) >= MAX_EXECUTING
    }

    /// Reserves memory for a request whose head takes `head_bytes`.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        account: Account,
        head_bytes: usize,
    ) -> Result<Reservation, Error> {
        let request = self.take(account, REQUEST_OVERHEAD_BYTES + head_bytes)?;
        self.calls.fetch_add(usize::from(!account.is_stream), Ordering::Relaxed);
        let held = Mutex::new(Held { request, body_bytes: 0, response: ResponsePermit::default() });
        Ok(Reservation(Arc::new(ReservationState { connection: Arc::clone(self), account, held })))
    }

    fn take(&self, account: Account, bytes: usize) -> Result<PoolPermit, Error> {
        let (admission, tenant) = (&self.admission, account.tenant);
        let pools = admission.pools(account);
        if account.is_anonymous {
            let exhausted =
                || Error::overloaded("the memory for unauthenticated requests", ANONYMOUS_POOL_BYTES);
            return pools.anonymous.take(tenant, bytes).ok_or_else(exhausted);
        }
        if account.is_stream {
            let exhausted = || Error::overloaded("the memory for streams", STREAM_POOL_BYTES);
            return pools.requests.take(tenant, bytes).ok_or_else(exhausted);
        }
        // The busier a connection is, the more it leaves to the other connections of its tenant.
        let headroom_bytes = match self.calls.load(Ordering::Relaxed) {
            ..=FEW_CALLS => 0,
            calls if calls <= MAX_EXECUTING => HEADROOM_BYTES,
            _ => admission.request_pool_bytes / 4 * 3,
        };
        pools.requests.take_leaving(tenant, bytes, headroom_bytes).ok_or_else(|| admission.exhausted())
    }
}

impl Reservation {
    /// Takes the permit for the next `bytes` of the response. The caller keeps it until they are written.
    pub fn take_response_permit(&self, bytes: usize) -> ResponsePermit {
        let mut permit = std::mem::take(&mut self.held().response);
        permit.shrink_to(bytes);
        permit
    }

    /// Reserves memory for bytes that a stream has received and not decoded yet.
    ///
    /// # Errors
    /// [`crate::Reason::Overloaded`] if the tenant's memory pool is exhausted.
    pub fn reserve_queued(&self, bytes: usize) -> Result<PoolPermit, Error> {
        self.0.connection.take(self.0.account, bytes)
    }

    /// Reserves memory to execute one more of a stream's messages concurrently. `None` once the tenant holds half of its
    /// limit: the rest is for new streams, and this one continues with one message at a time.
    pub(crate) fn reserve_in_flight(&self) -> Option<PoolPermit> {
        let pool = &self.0.connection.admission.streams.requests;
        pool.take_leaving(self.tenant(), REQUEST_OVERHEAD_BYTES, STREAM_POOL_BYTES / 2)
    }

    pub(crate) fn tenant(&self) -> Tenant {
        self.0.account.tenant
    }

    pub(crate) fn remote(&self) -> &Remote {
        &self.0.connection.remote
    }

    /// Grows the reservation to cover a body of `total_bytes`.
    pub(crate) fn cover_body(&self, total_bytes: usize) -> Result<(), Error> {
        if total_bytes <= SMALL_BYTES {
            return Ok(());
        }
        let mut held = self.held();
        if total_bytes > held.body_bytes {
            let more = self.0.connection.take(self.0.account, total_bytes - held.body_bytes)?;
            held.request.merge(more);
            held.body_bytes = total_bytes;
        }
        Ok(())
    }

    /// Releases the memory of a stream whose principal has lost access, and may never read the error.
    pub(crate) fn revoke(&self) {
        drop(self.held().request.split(usize::MAX));
    }

    /// Reserves memory for a response if it is available now and no earlier request is waiting for it.
    pub(crate) fn try_reserve_response(&self, bytes: usize) -> Option<ResponsePermit> {
        let Some((pool, bytes)) = self.response_cost(bytes) else { return Some(ResponsePermit::default()) };
        let own =
            Arc::clone(&self.0.connection.response_bytes).try_acquire_many_owned(permits(bytes)).ok()?;
        Some(ResponsePermit(Some((own, pool.take_in_turn(self.tenant(), bytes)?))))
    }

    /// Waits until `deadline` for memory for a response. The caller must hold no other permit meanwhile.
    pub(crate) async fn reserve_response(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<ResponsePermit, Error> {
        let Some((pool, bytes)) = self.response_cost(bytes) else { return Ok(ResponsePermit::default()) };
        let connection = &self.0.connection;
        let permit = async {
            let own = Arc::clone(&connection.response_bytes).acquire_many_owned(permits(bytes)).await.ok()?;
            Some(ResponsePermit(Some((own, pool.wait(self.tenant(), bytes, deadline).await?))))
        };
        // Boxed, because most responses are small and their futures should be, too.
        let permit = Box::pin(timeout_at(deadline, permit)).await;
        permit.ok().flatten().ok_or_else(|| connection.admission.exhausted())
    }

    /// Whether `permit` is enough for a response of `bytes`.
    pub(crate) fn covers(&self, permit: &ResponsePermit, bytes: usize) -> bool {
        self.response_cost(bytes).is_none_or(|(_, bytes)| bytes <= permit.bytes())
    }

    /// Grows `permit` to cover a response of `bytes`, if the memory is available now. This overtakes waiting requests,
    /// because the response already exists.
    pub(crate) fn grow(&self, mut permit: ResponsePermit, bytes: usize) -> Option<ResponsePermit> {
        let Some((pool, bytes)) = self.response_cost(bytes).filter(|(_, bytes)| *bytes > permit.bytes())
        else {
            return Some(permit);
        };
        let missing = bytes - permit.bytes();
        // The connection's limit only orders its own requests. The pool bounds the memory.
        let own =
            |bytes| Arc::clone(&self.0.connection.response_bytes).try_acquire_many_owned(permits(bytes));
        let own = own(missing).or_else(|_| own(0)).ok()?;
        permit.merge(ResponsePermit(Some((own, pool.take(self.tenant(), missing)?))));
        Some(permit)
    }

    /// Attaches `permit` to the next bytes of the response.
    pub(crate) fn attach(&self, permit: ResponsePermit) {
        self.held().response.merge(permit);
    }

    /// Waits until fewer than [`MAX_EXECUTING`] requests of this connection are in the node.
    pub(crate) async fn execution_slot(
        &self,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, RequestError> {
        let slots = &self.0.connection.executing;
        if let Ok(slot) = Arc::clone(slots).try_acquire_owned() {
            return Ok(slot);
        }
        let slot = Box::pin(timeout_at(deadline, Arc::clone(slots).acquire_owned())).await;
        let what = "this connection's quota of concurrent requests";
        slot.ok().and_then(Result::ok).ok_or(RequestError::Overloaded { what, limit: MAX_EXECUTING })
    }

    /// Waits until the tenant may start this work.
    pub(crate) async fn reserve_work(&self, work: Work, deadline: Instant) -> Result<PoolPermit, Error> {
        let (lane, keys, what, limit) = match work {
            Work::Write(keys) => {
                (0, keys, "the quota of keys for a user's pending transactions", WORK_POOL_KEYS)
            }
            // Each read builds a page of up to 100 KiB before it has its response permit.
            Work::Read => (1, WORK_POOL_KEYS / 128, "the quota of concurrent range reads", 128),
            // 512 keep-alives take tens of milliseconds, which bounds how long they can delay another lease holder.
            Work::KeepAlive => (2, WORK_POOL_KEYS / 512, "the quota of concurrent keep-alives per user", 512),
        };
        let pooled = self.0.connection.admission.work.wait(self.tenant().lane(lane), keys, deadline).await;
        pooled.ok_or_else(|| Error::overloaded(what, limit))
    }

    /// The pool that pays for a response, and how much; `None` if the request's overhead covers it.
    fn response_cost(&self, bytes: usize) -> Option<(&Arc<Pool>, usize)> {
        let admission = &self.0.connection.admission;
        let pools = admission.pools(self.0.account);
        let limited = bytes.min(admission.connection_response_bytes);
        (bytes > SMALL_BYTES).then(|| match self.0.account.is_anonymous {
            true => (&pools.anonymous, limited.min(ANONYMOUS_POOL_BYTES)),
            false => (&pools.responses, limited),
        })
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.0.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ReservationState {
    fn drop(&mut self) {
        self.connection.calls.fetch_sub(usize::from(!self.account.is_stream), Ordering::Relaxed);
    }
}

impl ResponsePermit {
    fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |(_, pooled)| pooled.amount())
    }

    fn merge(&mut self, more: Self) {
        match (&mut self.0, more.0) {
            (Some((own, pooled)), Some((more_own, more_pooled))) => {
                own.merge(more_own);
                pooled.merge(more_pooled);
            }
            (Some(_), None) => {}
            (empty @ None, more) => *empty = more,
        }
    }

    fn shrink_to(&mut self, bytes: usize) {
        if let Some((own, pooled)) = &mut self.0 {
            let excess = pooled.amount().saturating_sub(bytes);
            drop((own.split(excess.min(own.num_permits())), pooled.split(excess)));
        }
    }
}

fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}
