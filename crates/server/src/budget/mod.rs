//! Limits how much memory requests and responses take between the wire and the node, and for how long.
//!
//! A [`RequestTicket`] stands for one request with its response. It counts against two budgets, which follow from
//! `--max-pending-bytes` and which all connections of a port share:
//!
//! - *Receiving*: its headers, the bytes of its body that have arrived, and a fixed sum for what serves it. Without
//!   room the request is refused. No request waits for room, so a half-received one cannot keep another one waiting.
//! - *Sending*: its response, unless it is small. A response waits for room before it is made ([`for_response`]). From
//!   then on its bytes hold that room, wherever they are, until they have been written or their
//!   connection has ended. One connection may fill a quarter of the budget, so a client that stops reading holds up
//!   itself first.
//!
//! The permits of the actor's `NodeHandle` limit what the node holds while a request waits for its
//! response.
//!
//! A watch, or another stream, lasts for as long as its client likes, so it holds nothing of the receiving budget, but a place
//! among those of its kind: see [`begin_stream`]. Its large responses have a sending budget apart, and its small ones do not
//! count at all: see [`stream_ticket`].
//!
//! The node works on a few hundred requests of a connection at a time: see [`for_work`]. The others wait here. So a
//! connection may have as many streams as a node has watches, and they keep no other request from being served.
//!
//! Caveats: only the keys and values of a response count. JSON can take up to six times as much, if each character
//! needs an escape. A peer's stream has no bound here, because it never ends.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use axum::http::Request;
use bytes::Bytes;
use lograft_node::RequestError;
use lograft_node::limits::{KIB, Limits};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tracing::warn;

use lograft_actor::tenants::{Pool, Share, Tenant};

use lograft_actor::rate_limited_log::RateLimitedLog;

/// What serving a request takes beside its headers and its body: the stream, the buffers and the futures.
const REQUEST_OVERHEAD_BYTES: usize = 8 * KIB;

/// The longest headers that a connection takes.
pub(crate) const MAX_HEADER_BYTES: usize = 64 * KIB;

/// [`REQUEST_OVERHEAD_BYTES`] covers a response of up to this size, and as many bytes at the beginning of a body.
const SMALL_BYTES: usize = 4 * KIB;

/// This much of the receiving budget is for connections with up to [`FEW`] open requests, so that those with many keep
/// nobody out.
///
/// 4 MiB: the heads of 500 requests.
const KEPT_BYTES: usize = 4 << 20;

/// A connection with more open requests than this has many. Streams do not count.
const FEW: usize = 8;

/// How many requests of one connection the node works on at a time.
///
/// 256: a sixteenth of the requests that a node lets wait by default: one client cannot take all of them at once.
pub(crate) const WORKING: usize = 256;

/// A request counts as this many frames of which nothing came if it is refused, or if [`WORKING`] others are open.
///
/// 128: a connection that opens requests and leaves it at that is soon read slowly. One response is enough to go on.
const WAITING_FRAMES: usize = 128;

/// A response of a watch of up to half this size does not count. What is written at once may be twice as long.
///
/// 128 KiB: if ten thousand clients take nothing, they hold up to 1.3 GB.
const SMALL_WATCH_BYTES: usize = 128 * KIB;

/// How long a large response of a watch waits for room before it tries again.
const ROOM_PATIENCE: Duration = Duration::from_secs(60);

/// Lists that may be on their way through the node. A page without its values takes up to 100 KiB.
const LISTS: usize = 128;

/// Places for the streams of keep-alives of a port: for one user who is alone.
///
/// 10,000: as many as watches. They take up to 210 MiB with their connections.
const STREAMS: usize = 10_000;

/// Places for the streams that need no user, those of health and of reflection: for one address that is alone. They are apart
/// from the others, because a stranger may have any number of addresses.
const PUBLIC_STREAMS: usize = 10_000;

/// A stream of reflection takes this many of them. If nobody reads it, it holds a few descriptors: some 200 KiB.
const REFLECTION_PLACES: usize = 50;

/// One connection may fill the sending budget divided by this.
const CONNECTION_SHARE: usize = 4;

/// What the streams of one address may have sent ahead of their responses, in bytes: those of users, and
/// apart from that those of reflection.
///
/// 16 MiB: a million keep-alives.
const BACKLOG_BYTES: usize = 16 << 20;

/// How the paths of gRPC's reflection begin.
pub(crate) const REFLECTION: &str = "/grpc.reflection.";

tokio::task_local! {
    /// The ticket of the request that is being served.
    static TICKET: Arc<RequestTicket>;
}

/// The budgets of one port.
#[derive(Clone, Debug)]
pub(crate) struct RequestBudget {
    receiving: Arc<Pool>,
    sending: Arc<Pool>,
    /// The sending budget of watches: those that nobody reads leave room for other responses.
    watches: Arc<Pool>,
    lists: Arc<Pool>,
    streams: Arc<Pool>,
    public_streams: Arc<Pool>,
    backlog: Arc<Pool>,
    public_backlog: Arc<Pool>,
    max_pending_bytes: usize,
    max_request_bytes: usize,
    /// The most that one connection may have in the sending budget.
    share_bytes: usize,
    /// A connection that lets requests wait here leaves this much of the receiving budget to others: three quarters.
    spare_bytes: usize,
    /// Connections that were slowed down.
    noise: Arc<RateLimitedLog>,
}

/// What one connection has of the budgets of its port.
#[derive(Debug)]
pub(crate) struct ConnectionBudget {
    /// Where it comes from.
    from: Option<IpAddr>,
    port: RequestBudget,
    sending: Arc<Semaphore>,
    open: AtomicUsize,
    /// How many of the open ones are streams.
    streams: AtomicUsize,
    begun: AtomicUsize,
    /// Places for [`WORKING`] requests.
    working: Arc<Semaphore>,
    /// Frames that were received since something last came of one: a request, a part of a body, a part of a response.
    noise: AtomicUsize,
    /// Bytes of responses that are not written, by the period in which they were made: see [`ConnectionBudget::next_period`].
    unread: [AtomicUsize; 2],
    period: AtomicUsize,
}

/// What a request and its response have of the budgets, from the first header to the last byte written.
#[derive(Debug)]
pub(crate) struct RequestTicket {
    connection: Arc<ConnectionBudget>,
    /// For the headers and for what serves the request.
    cost: Mutex<Option<Share>>,
    is_stream: AtomicBool,
    /// Of a stream of reflection, which the gRPC library serves by itself.
    public_place: Option<Share>,
    /// For the response.
    room: Mutex<Option<Room>>,
}

/// What has arrived of a body. It counts in the receiving budget until this is dropped.
#[derive(Debug, Default)]
pub(crate) struct ReceivedBytes {
    total: usize,
    share: Option<Share>,
}

/// The room for a response, while the request is with the node. When this is dropped, the request has it again.
#[derive(Debug)]
pub(crate) struct LentRoom {
    room: Option<Room>,
    /// Weak: the request may end before the node is done with it.
    ticket: Weak<RequestTicket>,
}

impl Drop for LentRoom {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.upgrade() {
            *ticket.room.lock().unwrap_or_else(PoisonError::into_inner) = self.room.take();
        }
    }
}

/// Bytes of the sending budget.
#[derive(Debug)]
struct Room {
    of_connection: OwnedSemaphorePermit,
    of_port: Share,
}

impl Room {
    /// Takes up to `bytes` of it.
    fn split(&mut self, bytes: usize) -> Option<Self> {
        let bytes = bytes.min(self.of_port.amount());
        Some(Self { of_connection: self.of_connection.split(bytes)?, of_port: self.of_port.split(bytes) })
    }
}

impl RequestBudget {
    pub(crate) fn new(limits: &Limits) -> Self {
        // As much as may wait in the node, what serves it, and one request more.
        let receiving_bytes = limits.max_pending_bytes
            + limits.max_pending_requests * REQUEST_OVERHEAD_BYTES
            + limits.max_request_bytes
            + MAX_HEADER_BYTES
            + KEPT_BYTES;
        // Any one response fits into a connection's share.
        let response_bytes = limits.max_list_bytes.max(limits.max_key_bytes + limits.max_value_bytes);
        let sending_bytes = limits.max_pending_bytes.max(response_bytes);
        Self {
            receiving: Pool::new(receiving_bytes),
            sending: Pool::new(sending_bytes),
            watches: Pool::new(sending_bytes),
            lists: Pool::new(LISTS),
            streams: Pool::new(STREAMS),
            public_streams: Pool::new(PUBLIC_STREAMS),
            backlog: Pool::new(BACKLOG_BYTES),
            public_backlog: Pool::new(BACKLOG_BYTES),
            spare_bytes: receiving_bytes / 4 * 3,
            share_bytes: (sending_bytes / CONNECTION_SHARE).max(response_bytes),
            max_pending_bytes: limits.max_pending_bytes,
            max_request_bytes: limits.max_request_bytes,
            noise: Arc::default(),
        }
    }

    /// Room for what has arrived, as long as `kept_bytes` are left after that.
    fn receive(&self, tenant: Tenant, bytes: usize, kept_bytes: usize) -> Result<Share, RequestError> {
        self.receiving.take_leaving(tenant, bytes, kept_bytes).ok_or_else(|| self.used_up())
    }

    /// How often a connection was slowed down.
    pub(crate) fn slowed(&self) -> u64 {
        self.noise.total()
    }

    fn used_up(&self) -> RequestError {
        RequestError::Overloaded { what: "max-pending-bytes", limit: self.max_pending_bytes }
    }
}

impl ConnectionBudget {
    pub(crate) fn new(port: RequestBudget, from: Option<IpAddr>) -> Self {
        let sending = Arc::new(Semaphore::new(port.share_bytes));
        let zero = AtomicUsize::default;
        let (open, streams, begun, noise) = (zero(), zero(), zero(), zero());
        let (working, unread) = (Arc::new(Semaphore::new(WORKING)), [zero(), zero()]);
        Self { from, port, sending, open, streams, begun, working, noise, unread, period: zero() }
    }

    /// Admits a request.
    ///
    /// # Errors
    /// No room is left for another request.
    pub(crate) fn begin<B>(
        self: &Arc<Self>,
        request: &Request<B>,
    ) -> Result<Arc<RequestTicket>, RequestError> {
        let headers = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
        let head = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
        let cost = self.receive(REQUEST_OVERHEAD_BYTES + head + headers.sum::<usize>());
        if cost.is_err() || self.calls() >= WORKING {
            // Until something comes of the others, the next ones are read slowly.
            self.heard(WAITING_FRAMES);
        } else {
            self.achieved();
        }
        self.begun.fetch_add(1, Ordering::Relaxed);
        let cost = cost?;
        let is_reflection = request.uri().path().starts_with(REFLECTION);
        let place = is_reflection.then(|| self.public_places(REFLECTION_PLACES)).transpose()?;
        self.open.fetch_add(1, Ordering::Relaxed);
        Ok(Arc::new(RequestTicket {
            connection: Arc::clone(self),
            cost: Mutex::new(Some(cost)),
            is_stream: AtomicBool::new(false),
            public_place: place,
            room: Mutex::default(),
        }))
    }

    /// Addresses share some budgets, not users: those are needed before anybody is known.
    fn address(&self) -> Tenant {
        self.from.map(Tenant::at).unwrap_or_default()
    }

    fn public_places(&self, places: usize) -> Result<Share, RequestError> {
        let (what, limit) = ("the number of streams of health and reflection", PUBLIC_STREAMS / places);
        self.port.public_streams.take(self.address(), places).ok_or(RequestError::Overloaded { what, limit })
    }

    /// The open requests that are no streams.
    fn calls(&self) -> usize {
        self.open.load(Ordering::Relaxed).saturating_sub(self.streams.load(Ordering::Relaxed))
    }

    fn receive(&self, bytes: usize) -> Result<Share, RequestError> {
        let calls = self.calls();
        let kept_bytes = if calls <= FEW {
            0
        } else if calls <= WORKING {
            KEPT_BYTES
        } else {
            self.port.spare_bytes
        };
        self.port.receive(self.address(), bytes, kept_bytes)
    }

    /// So many frames have come.
    pub(crate) fn heard(&self, frames: usize) {
        self.noise.fetch_add(frames, Ordering::Relaxed);
    }

    /// Something has come of them.
    fn achieved(&self) {
        self.noise.store(0, Ordering::Relaxed);
    }

    /// Whether more than `most` frames have come of which nothing came. `fewer` are then forgotten.
    pub(crate) fn is_noisy(&self, most: usize, fewer: usize) -> bool {
        if self.noise.load(Ordering::Relaxed) <= most {
            return false;
        }
        self.noise.fetch_sub(fewer, Ordering::Relaxed);
        self.port.noise.tell(|others| {
            warn!(others, from = ?self.from, "a connection sends much that is no request: it is read slowly");
        });
        true
    }

    #[cfg(test)]
    pub(crate) fn slowed(&self) -> u64 {
        self.port.slowed()
    }

    /// Requests that are open now, and all that were ever begun or refused.
    pub(crate) fn count(&self) -> (usize, usize) {
        (self.open.load(Ordering::Relaxed), self.begun.load(Ordering::Relaxed))
    }

    /// Ends a period. Returns whether bytes that were made before it are still not written.
    pub(crate) fn next_period(&self) -> bool {
        let next = self.period.load(Ordering::Relaxed) + 1;
        // Read before the next period begins, because that one uses the same counter.
        let stale = self.unread[next % 2].load(Ordering::Relaxed) > 0;
        self.period.store(next, Ordering::Relaxed);
        stale
    }
}

impl RequestTicket {
    /// Runs `serve` with this as the ticket of the request that is being served.
    pub(crate) fn scope<F: Future>(self: Arc<Self>, serve: F) -> impl Future<Output = F::Output> {
        TICKET.scope(self, serve)
    }

    async fn take_room(&self, tenant: Tenant, bytes: usize, until: Instant) -> Result<(), RequestError> {
        // Before it waits: others may wait for the same.
        self.give_back_room();
        let connection = &self.connection;
        let bytes = bytes.min(connection.port.share_bytes);
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let is_stream = self.is_stream.load(Ordering::Relaxed);
        let port = if is_stream { &connection.port.watches } else { &connection.port.sending };
        let room = async {
            let of_connection = Arc::clone(&connection.sending).acquire_many_owned(permits).await;
            let of_connection = of_connection.expect("the budgets are never closed");
            let of_port = port.wait(tenant, bytes, until).await?;
            Some(Room { of_connection, of_port })
        };
        let room = timeout_at(until, room).await.ok().flatten();
        let room = room.ok_or_else(|| connection.port.used_up())?;
        *self.room.lock().unwrap_or_else(PoisonError::into_inner) = Some(room);
        Ok(())
    }

    /// Gives back the room that the response did not need. Its bytes hold the rest.
    pub(crate) fn give_back_room(&self) {
        let room = self.room.lock().unwrap_or_else(PoisonError::into_inner).take();
        drop(room);
    }

    /// The largest request of its port, in bytes.
    pub(crate) fn max_request_bytes(&self) -> usize {
        self.connection.port.max_request_bytes
    }

    /// A part of the request has arrived, or one of the response has left: the frames before it were no noise.
    pub(crate) fn progressed(&self) {
        self.connection.achieved();
    }

    /// Counts further bytes of the request's body.
    ///
    /// # Errors
    /// No room is left for them.
    pub(crate) fn receive(&self, received: &mut ReceivedBytes, bytes: usize) -> Result<(), RequestError> {
        received.total += bytes;
        if received.total <= SMALL_BYTES {
            return Ok(());
        }
        let more = self.connection.receive(bytes)?;
        match &mut received.share {
            Some(share) => share.merge(more),
            None => received.share = Some(more),
        }
        Ok(())
    }

    /// Room for bytes of a stream that wait behind others.
    ///
    /// # Errors
    /// No room is left for them.
    pub(crate) fn backlog(&self, bytes: usize) -> Result<Share, RequestError> {
        let what = "the bytes that streams have sent ahead of their responses";
        let port = &self.connection.port;
        let pool = if self.public_place.is_some() { &port.public_backlog } else { &port.backlog };
        let share = pool.take(self.connection.address(), bytes);
        share.ok_or(RequestError::Overloaded { what, limit: BACKLOG_BYTES })
    }

    /// Returns the same bytes of the response, which now hold their room until they are dropped.
    pub(crate) fn send(self: &Arc<Self>, mut bytes: Bytes) -> Bytes {
        let is_stream = self.is_stream.load(Ordering::Relaxed);
        if bytes.len() > if is_stream { SMALL_WATCH_BYTES } else { 0 } {
            let period = self.connection.period.load(Ordering::Relaxed);
            self.connection.unread[period % 2].fetch_add(bytes.len(), Ordering::Relaxed);
            let room = self.split_room(bytes.len());
            bytes = Bytes::from_owner(Unread { bytes, _room: room, ticket: Arc::clone(self), period });
        }
        if is_stream {
            // Its next response may come much later.
            self.give_back_room();
        }
        bytes
    }

    fn split_room(&self, bytes: usize) -> Option<Room> {
        self.room.lock().unwrap_or_else(PoisonError::into_inner).as_mut()?.split(bytes)
    }
}

impl Drop for RequestTicket {
    fn drop(&mut self) {
        if *self.is_stream.get_mut() {
            self.connection.streams.fetch_sub(1, Ordering::Relaxed);
        }
        self.connection.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Runs `serve` with this as the ticket of the request that is being served, if there is one.
pub(crate) async fn within<F: Future>(ticket: Option<Arc<RequestTicket>>, serve: F) -> F::Output {
    match ticket {
        Some(ticket) => ticket.scope(serve).await,
        None => serve.await,
    }
}

/// Where the request that is being served comes from.
pub(crate) fn from() -> Option<IpAddr> {
    TICKET.try_with(|ticket| ticket.connection.from).ok()?
}

/// Waits until there is room for the response to the request that is being served.
///
/// A write that returns what was there before takes its room before the node gets it, because it cannot be refused
/// afterwards: as much as its response can have at most.
///
/// # Errors
/// [`RequestError::Overloaded`] if there is no room by `until`.
pub(crate) async fn for_response(
    tenant: impl FnOnce() -> Tenant,
    bytes: usize,
    until: Instant,
) -> Result<(), RequestError> {
    match TICKET.try_with(Arc::clone) {
        Ok(ticket) if bytes > SMALL_BYTES => Box::pin(ticket.take_room(tenant(), bytes, until)).await,
        _ => Ok(()),
    }
}

/// Takes the room that [`for_response`] has found for the request that is being served, so that it can outlive the request.
pub(crate) fn lend_room() -> Option<LentRoom> {
    let lend = |ticket: &Arc<RequestTicket>| {
        let room = ticket.room.lock().unwrap_or_else(PoisonError::into_inner).take()?;
        Some(LentRoom { room: Some(room), ticket: Arc::downgrade(ticket) })
    };
    TICKET.try_with(lend).ok()?
}

/// A stream that is being served.
#[derive(Debug)]
pub(crate) struct StreamTicket(Option<Arc<RequestTicket>>);

/// The request that is being served lasts for as long as its client likes. Small responses may be taken as slowly as the
/// client likes, too. Large ones need room, and have to be taken in time, like any others.
pub(crate) fn stream_ticket() -> StreamTicket {
    let ticket = TICKET.try_with(Arc::clone).ok();
    if let Some(ticket) = &ticket {
        if !ticket.is_stream.swap(true, Ordering::Relaxed) {
            ticket.connection.streams.fetch_add(1, Ordering::Relaxed);
        }
        ticket.cost.lock().unwrap_or_else(PoisonError::into_inner).take();
    }
    StreamTicket(ticket)
}

/// The same for a stream of keep-alives. The caller keeps its place until the stream ends.
///
/// # Errors
/// [`RequestError::Overloaded`] if there is no place now.
pub(crate) fn begin_stream(tenant: Tenant) -> Result<Option<Share>, RequestError> {
    let Ok(connection) = TICKET.try_with(|ticket| Arc::clone(&ticket.connection)) else {
        return Ok(None);
    };
    let place = connection.port.streams.take(tenant, 1);
    let place = place.ok_or(RequestError::Overloaded { what: "the number of streams", limit: STREAMS })?;
    stream_ticket();
    Ok(Some(place))
}

/// The same for a stream that needs no user.
///
/// # Errors
/// As for [`begin_stream`].
pub(crate) fn begin_public_stream() -> Result<Option<Share>, RequestError> {
    let place = TICKET.try_with(|ticket| ticket.connection.public_places(1)).ok().transpose()?;
    stream_ticket();
    Ok(place)
}

impl StreamTicket {
    /// A place for one more message of this stream to be under way. `None`: the tenant has half of its places already, and
    /// may need the others for new streams.
    pub(crate) fn further_place(&self, tenant: Tenant) -> Option<Share> {
        self.0.as_ref()?.connection.port.streams.take_leaving(tenant, 1, STREAMS / 2)
    }

    /// For what is done on behalf of this stream: see [`within`].
    pub(crate) fn ticket(&self) -> Option<Arc<RequestTicket>> {
        self.0.clone()
    }

    /// Whether it has the room that a response of this size needs.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        let Some(ticket) = self.0.as_ref().filter(|_| bytes > SMALL_WATCH_BYTES / 2) else { return true };
        let needed = bytes.min(ticket.connection.port.share_bytes);
        let room = ticket.room.lock().unwrap_or_else(PoisonError::into_inner);
        room.as_ref().is_some_and(|room| room.of_port.amount() >= needed)
    }

    /// Waits until it has.
    pub(crate) async fn for_response(&self, tenant: Tenant, bytes: usize) {
        let Some(ticket) = self.0.as_ref().filter(|_| !self.has_room(bytes)) else { return };
        while ticket.take_room(tenant, bytes, Instant::now() + ROOM_PATIENCE).await.is_err() {}
    }
}

/// Waits until the node may work on the request that is being served: it works on [`WORKING`] of each connection. The caller
/// keeps the place until the node has responded.
///
/// # Errors
/// [`RequestError::Overloaded`] if there is no place by `until`.
pub(crate) async fn for_work(until: Instant) -> Result<Option<OwnedSemaphorePermit>, RequestError> {
    let Ok(places) = TICKET.try_with(|ticket| Arc::clone(&ticket.connection.working)) else {
        return Ok(None);
    };
    // This overtakes nobody: a place that comes back goes to whoever waits.
    if let Ok(place) = Arc::clone(&places).try_acquire_owned() {
        return Ok(Some(place));
    }
    let place = Box::pin(timeout_at(until, places.acquire_owned())).await;
    let place = place.map_err(|_| RequestError::Overloaded {
        what: "this connection's share of requests",
        limit: WORKING,
    })?;
    Ok(Some(place.expect("the places are never closed")))
}

/// Waits for a place among the Lists that are on their way through the node. The caller keeps it until the page has its
/// room.
///
/// # Errors
/// As for [`for_response`].
pub(crate) async fn for_list(tenant: Tenant, until: Instant) -> Result<Option<Share>, RequestError> {
    let Ok(ticket) = TICKET.try_with(Arc::clone) else { return Ok(None) };
    let place = ticket.connection.port.lists.wait(tenant, 1, until).await;
    place.map(Some).ok_or(RequestError::Overloaded { what: "the number of Lists at a time", limit: LISTS })
}

/// Bytes of a response, with what they count against.
struct Unread {
    bytes: Bytes,
    _room: Option<Room>,
    ticket: Arc<RequestTicket>,
    period: usize,
}

impl AsRef<[u8]> for Unread {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.ticket.connection.unread[self.period % 2].fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}
