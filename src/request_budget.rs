//! Limits how much memory requests and responses take between the wire and the node, and for how long.
//!
//! An [`Exchange`] is one request with its response. It counts against two budgets, which follow from
//! `--max-pending-bytes` and which all connections of a port share:
//!
//! - *Receiving*: its headers, the bytes of its body that have arrived, and a fixed sum for what serves it. Without
//!   room the request is refused. No request waits for room, so a half-received one cannot keep another one waiting.
//!   [`Receiving`] is the body with its bytes; it also ends a body that does not arrive in time.
//! - *Sending*: its response, unless it is small. A response waits for room before it is made ([`for_response`]). From
//!   then on its bytes hold that room ([`Sending`]), wherever they are, until they have been written or their
//!   connection has ended. One connection may fill a quarter of the budget, so a client that stops reading holds up
//!   itself first.
//!
//! The permits of [`NodeHandle`](crate::actor::NodeHandle) limit what the node holds while a request waits for its
//! response.
//!
//! A watch, or another stream, lasts for as long as its client likes, so it holds nothing of the receiving budget, but a place
//! among those of its kind: see [`begin_stream`]. Its large responses have a sending budget apart, and its small ones do not
//! count at all: see [`of_a_stream`].
//!
//! The node works on a few hundred requests of a connection at a time: see [`for_work`]. The others wait here. So a
//! connection may have as many streams as a node has watches, and they keep no other request from being served.
//!
//! Caveats: only the keys and values of a response count. JSON can take up to six times as much, if each character
//! needs an escape. A peer's stream has no bound here, because it never ends.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use axum::http::Request;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use lograft_node::RequestError;
use lograft_node::limits::{KIB, Limits};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep, timeout_at};
use tonic::Status;
use tracing::warn;

use crate::api::ApiError;
use crate::grpc::PartialMessage;
use crate::log_limit::RateLimitedLog;
use crate::tenants::{Pool, Share, Tenant};
use lograft_client::wording;

/// What serving a request takes beside its headers and its body: the stream, the buffers and the futures.
const EXCHANGE_BYTES: usize = 8 * KIB;

/// The longest headers that a connection takes.
pub(crate) const MAX_HEADER_BYTES: usize = 64 * KIB;

/// [`EXCHANGE_BYTES`] covers a response of up to this size, and as many bytes at the beginning of a body.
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
const SMALL_NEWS_BYTES: usize = 128 * KIB;

/// How long a large response of a watch waits for room before it tries again.
const ROOM_PATIENCE: Duration = Duration::from_secs(60);

/// A long response is handed over in parts of this size, because the HTTP library copies what it gets.
const PART_BYTES: usize = 64 * KIB;

/// Lists that may be on their way through the node. A page without its values takes up to 100 KiB.
const LISTS: usize = 128;

/// Streams of a port that are no watches, such as those of keep-alives: for one client, if it is alone.
///
/// 10,000: as many as watches. They take up to 210 MiB with their connections.
const STREAMS: usize = 10_000;

/// One connection may fill the sending budget divided by this.
const CONNECTION_SHARE: usize = 4;

tokio::task_local! {
    /// The exchange whose request is being served.
    static EXCHANGE: Arc<Exchange>;
}

/// The budgets of one port.
#[derive(Clone, Debug)]
pub(crate) struct RequestBudget {
    receiving: Arc<Pool>,
    sending: Arc<Pool>,
    /// The sending budget of watches: those that nobody reads leave room for other responses.
    news: Arc<Pool>,
    lists: Arc<Pool>,
    streams: Arc<Pool>,
    max_pending_bytes: usize,
    max_request_bytes: usize,
    /// The most that one connection may have in the sending budget.
    share_bytes: usize,
    /// A connection that lets requests wait here leaves this much of the receiving budget to others: three quarters.
    spare_bytes: usize,
    /// Connections that were slowed down.
    noise: Arc<RateLimitedLog>,
}

/// The exchanges of one connection.
#[derive(Debug)]
pub(crate) struct Exchanges {
    /// Where it comes from.
    from: Option<IpAddr>,
    memory: RequestBudget,
    sending: Arc<Semaphore>,
    open: AtomicUsize,
    /// How many of the open ones are streams.
    streams: AtomicUsize,
    begun: AtomicUsize,
    /// Places for [`WORKING`] requests.
    working: Arc<Semaphore>,
    /// Frames that were received since something last came of one: a request, a part of a body, a part of a response.
    noise: AtomicUsize,
    /// Bytes of responses that are not written, by the period in which they were made: see [`Exchanges::next_period`].
    unread: [AtomicUsize; 2],
    period: AtomicUsize,
}

/// A request and its response, from the first header to the last byte written.
#[derive(Debug)]
pub(crate) struct Exchange {
    connection: Arc<Exchanges>,
    /// For the headers and for what serves the request.
    cost: Mutex<Option<Share>>,
    is_stream: AtomicBool,
    /// For the response.
    room: Mutex<Option<Room>>,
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
            + limits.max_pending_requests * EXCHANGE_BYTES
            + limits.max_request_bytes
            + MAX_HEADER_BYTES
            + KEPT_BYTES;
        // Any one response fits into a connection's share.
        let response_bytes = limits.max_list_bytes.max(limits.max_key_bytes + limits.max_value_bytes);
        let sending_bytes = limits.max_pending_bytes.max(response_bytes);
        Self {
            receiving: Pool::new(receiving_bytes),
            sending: Pool::new(sending_bytes),
            news: Pool::new(sending_bytes),
            lists: Pool::new(LISTS),
            streams: Pool::new(STREAMS),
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

impl Exchanges {
    pub(crate) fn new(memory: RequestBudget, from: Option<IpAddr>) -> Self {
        let sending = Arc::new(Semaphore::new(memory.share_bytes));
        let zero = AtomicUsize::default;
        let (open, streams, begun, noise) = (zero(), zero(), zero(), zero());
        let (working, unread) = (Arc::new(Semaphore::new(WORKING)), [zero(), zero()]);
        Self { from, memory, sending, open, streams, begun, working, noise, unread, period: zero() }
    }

    /// Begins an exchange.
    ///
    /// # Errors
    /// No room is left for another request.
    pub(crate) fn begin<B>(self: &Arc<Self>, request: &Request<B>) -> Result<Arc<Exchange>, RequestError> {
        let headers = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
        let head = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
        let cost = self.receive(EXCHANGE_BYTES + head + headers.sum::<usize>());
        if cost.is_err() || self.calls() >= WORKING {
            // Until something comes of the others, the next ones are read slowly.
            self.heard(WAITING_FRAMES);
        } else {
            self.achieved();
        }
        self.begun.fetch_add(1, Ordering::Relaxed);
        let cost = cost?;
        self.open.fetch_add(1, Ordering::Relaxed);
        Ok(Arc::new(Exchange {
            connection: Arc::clone(self),
            cost: Mutex::new(Some(cost)),
            is_stream: AtomicBool::new(false),
            room: Mutex::default(),
        }))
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
            self.memory.spare_bytes
        };
        // Addresses share this budget, not users: it is needed before anybody is known.
        self.memory.receive(self.from.map(Tenant::at).unwrap_or_default(), bytes, kept_bytes)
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
        self.memory.noise.tell(|others| {
            warn!(others, from = ?self.from, "a connection sends much that is no request: it is read slowly");
        });
        true
    }

    #[cfg(test)]
    pub(crate) fn slowed(&self) -> u64 {
        self.memory.slowed()
    }

    /// Exchanges that are open now, and all that were ever begun or refused.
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

impl Exchange {
    /// Runs `serve` with this as the exchange that is being served.
    pub(crate) fn scope<F: Future>(self: Arc<Self>, serve: F) -> impl Future<Output = F::Output> {
        EXCHANGE.scope(self, serve)
    }

    async fn take_room(&self, tenant: Tenant, bytes: usize, until: Instant) -> Result<(), RequestError> {
        // Before it waits: others may wait for the same.
        self.give_back_room();
        let connection = &self.connection;
        let bytes = bytes.min(connection.memory.share_bytes);
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let is_stream = self.is_stream.load(Ordering::Relaxed);
        let port = if is_stream { &connection.memory.news } else { &connection.memory.sending };
        let room = async {
            let of_connection = Arc::clone(&connection.sending).acquire_many_owned(permits).await;
            let of_connection = of_connection.expect("the budgets are never closed");
            let of_port = port.wait(tenant, bytes, until).await?;
            Some(Room { of_connection, of_port })
        };
        let room = timeout_at(until, room).await.ok().flatten();
        let room = room.ok_or_else(|| connection.memory.used_up())?;
        *self.room.lock().unwrap_or_else(PoisonError::into_inner) = Some(room);
        Ok(())
    }

    /// Gives back the room that the response did not need. Its bytes hold the rest.
    fn give_back_room(&self) {
        let room = self.room.lock().unwrap_or_else(PoisonError::into_inner).take();
        drop(room);
    }

    /// Whether this much of the response counts as unread until it is written.
    fn counts(&self, bytes: usize) -> bool {
        bytes > 0 && (bytes > SMALL_NEWS_BYTES || !self.is_stream.load(Ordering::Relaxed))
    }

    fn split_room(&self, bytes: usize) -> Option<Room> {
        self.room.lock().unwrap_or_else(PoisonError::into_inner).as_mut()?.split(bytes)
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        if *self.is_stream.get_mut() {
            self.connection.streams.fetch_sub(1, Ordering::Relaxed);
        }
        self.connection.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The exchange that is being served, to go on with it in another task.
pub(crate) fn current() -> Option<Arc<Exchange>> {
    EXCHANGE.try_with(Arc::clone).ok()
}

/// Runs `serve` with this as the exchange that is being served, if there is one.
pub(crate) async fn within<F: Future>(exchange: Option<Arc<Exchange>>, serve: F) -> F::Output {
    match exchange {
        Some(exchange) => exchange.scope(serve).await,
        None => serve.await,
    }
}

/// Where the exchange that is being served comes from.
pub(crate) fn from() -> Option<IpAddr> {
    EXCHANGE.try_with(|exchange| exchange.connection.from).ok()?
}

/// Waits until there is room for the response to the exchange that is being served.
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
    match EXCHANGE.try_with(Arc::clone) {
        Ok(exchange) if bytes > SMALL_BYTES => exchange.take_room(tenant(), bytes, until).await,
        _ => Ok(()),
    }
}

/// A stream that is being served.
#[derive(Debug)]
pub(crate) struct StreamExchange(Option<Arc<Exchange>>);

/// The exchange that is being served lasts for as long as its client likes. Small responses may be taken as slowly as the
/// client likes, too. Large ones need room, and have to be taken in time, like any others.
pub(crate) fn of_a_stream() -> StreamExchange {
    let exchange = EXCHANGE.try_with(Arc::clone).ok();
    if let Some(exchange) = &exchange {
        if !exchange.is_stream.swap(true, Ordering::Relaxed) {
            exchange.connection.streams.fetch_add(1, Ordering::Relaxed);
        }
        exchange.cost.lock().unwrap_or_else(PoisonError::into_inner).take();
    }
    StreamExchange(exchange)
}

/// The same for a stream that is no watch. The caller keeps its place until the stream ends.
///
/// # Errors
/// [`RequestError::Overloaded`] if there is no place now.
pub(crate) fn begin_stream(tenant: Tenant) -> Result<Option<Share>, RequestError> {
    let Ok(connection) = EXCHANGE.try_with(|exchange| Arc::clone(&exchange.connection)) else {
        return Ok(None);
    };
    let place = connection.memory.streams.take(tenant, 1);
    let place = place.ok_or(RequestError::Overloaded { what: "the number of streams", limit: STREAMS })?;
    of_a_stream();
    Ok(Some(place))
}

impl StreamExchange {
    /// For what is done on behalf of this stream: see [`within`].
    pub(crate) fn exchange(&self) -> Option<Arc<Exchange>> {
        self.0.clone()
    }

    /// Whether it has the room that a response of this size needs.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        let Some(exchange) = self.0.as_ref().filter(|_| bytes > SMALL_NEWS_BYTES / 2) else { return true };
        let needed = bytes.min(exchange.connection.memory.share_bytes);
        let room = exchange.room.lock().unwrap_or_else(PoisonError::into_inner);
        room.as_ref().is_some_and(|room| room.of_port.amount() >= needed)
    }

    /// Waits until it has.
    pub(crate) async fn for_news(&self, tenant: Tenant, bytes: usize) {
        let Some(exchange) = self.0.as_ref().filter(|_| !self.has_room(bytes)) else { return };
        while exchange.take_room(tenant, bytes, Instant::now() + ROOM_PATIENCE).await.is_err() {}
    }
}

/// Waits until the node may work on the request that is being served: it works on [`WORKING`] of each connection. The caller
/// keeps the place until the node has responded.
///
/// # Errors
/// [`RequestError::Overloaded`] if there is no place by `until`.
pub(crate) async fn for_work(until: Instant) -> Result<Option<OwnedSemaphorePermit>, RequestError> {
    let Ok(exchange) = EXCHANGE.try_with(Arc::clone) else { return Ok(None) };
    let place = timeout_at(until, Arc::clone(&exchange.connection.working).acquire_owned()).await;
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
    let Ok(exchange) = EXCHANGE.try_with(Arc::clone) else { return Ok(None) };
    let place = exchange.connection.memory.lists.wait(tenant, 1, until).await;
    place.map(Some).ok_or(RequestError::Overloaded { what: "the number of Lists at a time", limit: LISTS })
}

/// Why a body is not received any further.
#[derive(Debug, thiserror::Error)]
#[error("{}", error.message)]
pub(crate) struct NotReceived {
    pub(crate) error: ApiError,
    /// The same error, in the type that the gRPC library looks for.
    #[source]
    status: Status,
}

impl NotReceived {
    fn new(error: ApiError) -> Box<Self> {
        Box::new(Self { status: error.clone().into(), error })
    }

    /// Finds the `NotReceived` that caused this error, if any.
    pub(crate) fn find<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Self> {
        wording::causes(error).find_map(|cause| cause.downcast_ref())
    }
}

/// The body of a request: its bytes count while anything holds it, and it has to arrive in time.
#[derive(Debug)]
pub(crate) struct Receiving<B> {
    body: B,
    exchange: Arc<Exchange>,
    received_bytes: usize,
    held: Option<Share>,
    /// `None`: it is no call of gRPC, or a stream.
    partial: Option<PartialMessage>,
    /// How long it may take; `None` for a stream, which has no limit on time or size.
    patience: Option<Duration>,
    /// Starts when the server first waits for the body.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<B> Receiving<B> {
    pub(crate) fn new(
        body: B,
        exchange: Arc<Exchange>,
        patience: Option<Duration>,
        grpc_method: Option<&str>,
    ) -> Self {
        let max_bytes = exchange.connection.memory.max_request_bytes;
        let partial = patience.and(grpc_method).map(|method| PartialMessage::new(max_bytes, method));
        Self { body, exchange, received_bytes: 0, held: None, partial, patience, deadline: None }
    }

    fn hold(&mut self, bytes: usize) -> Result<(), BoxError> {
        self.received_bytes += bytes;
        if self.received_bytes <= SMALL_BYTES {
            return Ok(());
        }
        let more = self.exchange.connection.receive(bytes).map_err(|error| NotReceived::new(error.into()))?;
        match &mut self.held {
            Some(held) => held.merge(more),
            None => self.held = Some(more),
        }
        Ok(())
    }
}

impl<B> Body for Receiving<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Ready(Some(Ok(mut frame))) => {
                if let Some(data) = frame.data_ref().filter(|data| !data.is_empty()) {
                    self.exchange.connection.achieved();
                    if self.patience.is_some() {
                        self.hold(data.len())?;
                    }
                }
                if let (Some(partial), Some(data)) = (&mut self.partial, frame.data_mut()) {
                    *data = partial.add(std::mem::take(data)).map_err(NotReceived::new)?;
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(Some(Err(error))) => Poll::Ready(Some(Err(error.into()))),
            Poll::Ready(None) => {
                // The library says what is wrong with it.
                let rest = self.partial.as_mut().map(PartialMessage::take).filter(|rest| !rest.is_empty());
                Poll::Ready(rest.map(|rest| Ok(Frame::data(rest))))
            }
            Poll::Pending => {
                let Some(patience) = self.patience else { return Poll::Pending };
                let deadline = self.deadline.get_or_insert_with(|| Box::pin(sleep(patience)));
                if deadline.as_mut().poll(context).is_pending() {
                    return Poll::Pending;
                }
                let message =
                    format!("not applied: the body did not arrive within {} ms", patience.as_millis());
                Poll::Ready(Some(Err(NotReceived::new(ApiError::too_slow(message)))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream() && self.partial.as_ref().is_none_or(PartialMessage::is_empty)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The body of a response: its bytes count until they have been written.
#[derive(Debug)]
pub(crate) struct Sending {
    body: axum::body::Body,
    /// What is left of the frame that was last taken from it.
    rest: Bytes,
    /// `None` if the request was refused and this is the refusal.
    exchange: Option<Arc<Exchange>>,
}

/// Bytes of a response, with what they count against.
struct Unread {
    bytes: Bytes,
    _room: Option<Room>,
    exchange: Arc<Exchange>,
    period: usize,
}

impl Sending {
    pub(crate) fn new(body: axum::body::Body, exchange: Option<Arc<Exchange>>) -> Self {
        Self { body, rest: Bytes::new(), exchange }
    }
}

impl Body for Sending {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.rest.is_empty() {
            let polled = ready!(Pin::new(&mut self.body).poll_frame(context));
            if let Some(exchange) = &self.exchange {
                exchange.connection.achieved();
            }
            let bytes = match polled.transpose()?.map(Frame::into_data) {
                Some(Ok(bytes)) => bytes,
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            };
            self.rest = match &self.exchange {
                Some(exchange) if exchange.counts(bytes.len()) => Unread::bytes(bytes, exchange),
                _ => bytes,
            };
            // The next response of a stream may come much later.
            if let Some(stream) = self.exchange.as_ref().filter(|it| it.is_stream.load(Ordering::Relaxed)) {
                stream.give_back_room();
            }
        }
        let bytes = self.rest.len().min(PART_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (left, rest) = (self.body.size_hint(), self.rest.len() as u64);
        let mut hint = SizeHint::new();
        hint.set_lower(left.lower() + rest);
        if let Some(upper) = left.upper() {
            hint.set_upper(upper + rest);
        }
        hint
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        if let Some(exchange) = &self.exchange {
            exchange.give_back_room();
        }
    }
}

impl Unread {
    fn bytes(bytes: Bytes, exchange: &Arc<Exchange>) -> Bytes {
        let exchanges = &exchange.connection;
        let period = exchanges.period.load(Ordering::Relaxed);
        exchanges.unread[period % 2].fetch_add(bytes.len(), Ordering::Relaxed);
        let room = exchange.split_room(bytes.len());
        Bytes::from_owner(Self { bytes, _room: room, exchange: Arc::clone(exchange), period })
    }
}

impl AsRef<[u8]> for Unread {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.exchange.connection.unread[self.period % 2].fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
