//! A connection's stream that batches writes, and yields to other connections after a bounded amount of I/O. The I/O
//! between two yields is called a turn. A connection that floods the node with HTTP/2 frames is throttled.

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};

use super::usage::ConnectionUsage;

/// Once this many bytes are buffered, they are sent before another write is accepted.
const MAX_UNSENT_BYTES: usize = 64 << 10;

/// A connection yields to the others after reading this many bytes.
///
/// Processing 32 KiB of minimum-size HTTP/2 frames takes about a millisecond.
const TURN_BYTES: usize = 32 << 10;

/// A connection is throttled as a flood after this many HTTP/2 frames without useful work, such as request body data or
/// a response to an admitted request. Reading then stops for [`PAUSE`] after every [`TURN_FRAMES`] frames.
///
/// 4096 frames let a client finish sending 64 MiB of a rejected request's body without being throttled.
const FLOOD_FRAMES: usize = 4096;

/// How many HTTP/2 frames are read from a throttled connection between two pauses. Processing them takes 0.1 ms.
const TURN_FRAMES: usize = 512;

/// How long the server stops reading from a connection that floods it with HTTP/2 frames. With 100 ms, twenty flooding
/// connections use 1 % of a CPU.
const PAUSE: Duration = Duration::from_millis(100);

/// A connection is closed after this many pauses without a throttle slot, unless it does useful work in between.
///
/// 30 give a client that is merely overloaded 3 s to get a response, while flooding connections hold all slots.
const MAX_SLOTLESS_PAUSES: usize = 30;

/// A connection yields to the others after sending this many bytes. That takes about as long as reading [`TURN_BYTES`].
const TURN_SENT_BYTES: usize = 256 << 10;

/// A connection yields to the others after starting this many requests. A request costs as much CPU time as a hundred
/// small HTTP/2 frames.
const TURN_REQUESTS: usize = 32;

/// The read budget of a connection that sends many small requests: its task yields to other connections after reading
/// this many bytes. The budget is smaller than [`TURN_BYTES`], because the HTTP library first reads all available
/// bytes, and then starts all the requests in them without yielding.
///
/// 8 KiB holds about seventy requests without a body.
const CROWDED_TURN_BYTES: usize = 8 << 10;

/// While this many streams of the port wait for their task to start, connections that send small requests are held
/// back.
///
/// 512 streams keep all threads busy, and take a few MiB.
const MAX_UNSTARTED_STREAMS: usize = 512;

/// About this many connections that are held back may read all the same in each round of the scheduler, in order. Other
/// connections could otherwise keep the port above [`MAX_UNSTARTED_STREAMS`] forever.
const RELEASED_PER_ROUND: usize = 2;

/// A send buffer larger than this is freed once it is empty, because most connections are idle.
const KEPT_BYTES: usize = 4 << 10;

/// A stream that buffers writes until [`PacedStream::send`].
///
/// The HTTP/2 library flushes after almost every response. Without this buffer, a connection with many open requests
/// would spend most of its time in system calls that each write a few hundred bytes.
#[derive(Debug)]
pub(super) struct PacedStream<S>(Arc<Mutex<Inner<S>>>);

#[derive(Debug)]
struct Inner<S> {
    stream: S,
    unsent: BytesMut,
    usage: Arc<ConnectionUsage>,
    /// The bytes read since the connection last yielded to other connections.
    read_bytes: usize,
    /// The bytes written to the socket since a write last yielded to other connections. Limited by [`TURN_SENT_BYTES`].
    sent_bytes: usize,
    /// The connection's total request count when its read budget was last reset. The difference from the current total
    /// is limited by [`TURN_REQUESTS`].
    begun: usize,
    /// Whether the connection has recently sent many small requests. If so, its task yields to other connections after
    /// reading [`CROWDED_TURN_BYTES`] instead of [`TURN_BYTES`].
    is_crowded: bool,
    turn: Turn,
    /// While the connection is held back: for how many more turns, and its part in the port's count of such
    /// connections.
    held_back: Option<(usize, Arc<()>)>,
    pause: Option<(Pin<Box<Sleep>>, Option<OwnedSemaphorePermit>)>,
}

/// Whether a connection may read, or must yield to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    /// The connection may read.
    Own,
    /// The connection has used up its read budget. Every read returns `Pending` until the task has yielded to the
    /// scheduler. One `Pending` is not enough, because the HTTP library polls several times before its task yields.
    Ended,
    /// The task has yielded, so the next read starts with a fresh read budget.
    Next,
}

impl<S> Clone for PacedStream<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: AsyncWrite + Unpin> PacedStream<S> {
    pub(super) fn new(stream: S, usage: Arc<ConnectionUsage>) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            stream,
            unsent: BytesMut::new(),
            usage,
            read_bytes: 0,
            sent_bytes: 0,
            begun: 0,
            // Start with the smaller read budget, because a new connection may send a flood of requests at once.
            is_crowded: true,
            turn: Turn::Own,
            held_back: None,
            pause: None,
        })))
    }

    /// Sends all buffered bytes. The task that serves the connection must call this after writing.
    pub(super) fn send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.inner();
        if inner.turn == Turn::Ended {
            inner.turn = Turn::Next;
        }
        if let Some((turns, _)) = &mut inner.held_back {
            *turns = turns.saturating_sub(1);
        }
        inner.send(context)
    }
}

impl<S> PacedStream<S> {
    fn inner(&self) -> MutexGuard<'_, Inner<S>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: AsyncWrite + Unpin> Inner<S> {
    fn send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            if self.sent_bytes >= TURN_SENT_BYTES {
                self.sent_bytes = 0;
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let sent = ready!(Pin::new(&mut self.stream).poll_write(context, &self.unsent))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.sent_bytes += sent;
            self.unsent.advance(sent);
        }
        if self.unsent.capacity() > KEPT_BYTES {
            self.unsent = BytesMut::new();
        }
        // The TLS layer may have buffered bytes of its own.
        Pin::new(&mut self.stream).poll_flush(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PacedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut inner = self.inner();
        ready!(inner.throttle(context))?;
        ready!(inner.wait(context));
        inner.held_back = None;
        let before = buffer.filled().len();
        let max_bytes =
            if inner.is_crowded { CROWDED_TURN_BYTES as u64 } else { inner.usage.port.max_read_bytes };
        let result = Pin::new(&mut (&mut inner.stream).take(max_bytes)).poll_read(context, buffer);
        let read = buffer.filled().len() - before;
        inner.read_bytes = if result.is_pending() { 0 } else { inner.read_bytes + read };
        inner.usage.port.transfer(read)?;
        result
    }
}

impl<S> Inner<S> {
    /// Pauses a flooding connection. Fails, which closes the connection, if it gets no slot and may not pause
    /// without one.
    fn throttle(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some((pause, _)) = &mut self.pause {
            ready!(pause.as_mut().poll(context));
            self.pause = None;
        }
        if self.usage.is_flooding(FLOOD_FRAMES, TURN_FRAMES) {
            let slot = Arc::clone(&self.usage.port.throttle_slots).try_acquire_owned().ok();
            if slot.is_none() && !self.usage.admit_slotless_pause(MAX_SLOTLESS_PAUSES) {
                return Poll::Ready(Err(io::Error::other("too many connections are flooding the port")));
            }
            let (pause, _) = self.pause.insert((Box::pin(sleep(PAUSE)), slot));
            ready!(pause.as_mut().poll(context));
        }
        Poll::Ready(Ok(()))
    }

    /// Whether the connection must let the port's streams start before it reads more requests.
    fn hold_back(&mut self) -> bool {
        let port = &self.usage.port;
        if !self.is_crowded || port.unstarted.load(Ordering::Relaxed) < MAX_UNSTARTED_STREAMS {
            return false;
        }
        let turns = Arc::strong_count(&port.held_back).div_ceil(RELEASED_PER_ROUND);
        let (turns_left, _) = self.held_back.get_or_insert_with(|| (turns, Arc::clone(&port.held_back)));
        *turns_left > 0
    }

    /// Returns `Ready` if the connection need not yield to other tasks.
    fn wait(&mut self, context: &Context<'_>) -> Poll<()> {
        if self.hold_back() {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let (_, begun) = self.usage.requests();
        let requests = begun - self.begun;
        match self.turn {
            Turn::Own => {}
            Turn::Ended => return Poll::Pending,
            Turn::Next => {
                // Choose the next read budget from the number of requests per byte just read. That number is accurate
                // only now, after the HTTP library has started every request in those bytes.
                self.is_crowded = requests * TURN_BYTES / TURN_REQUESTS >= self.read_bytes;
                self.read_bytes = 0;
                self.begun = begun;
                self.turn = Turn::Own;
                return Poll::Ready(());
            }
        }
        let turn_bytes = if self.is_crowded { CROWDED_TURN_BYTES } else { TURN_BYTES };
        if self.read_bytes >= turn_bytes || requests >= TURN_REQUESTS {
            self.turn = Turn::Ended;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PacedStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut inner = self.inner();
        if inner.unsent.len() >= MAX_UNSENT_BYTES {
            ready!(inner.send(context))?;
        }
        // No reservation covers this copy, so the rest of a large write stays with its owner.
        let bytes = &bytes[..bytes.len().min(MAX_UNSENT_BYTES)];
        inner.usage.port.transfer(bytes.len())?;
        inner.unsent.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    /// Deliberately does not flush, so that writes are batched. [`PacedStream::send`] sends the buffered bytes.
    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.inner();
        ready!(inner.send(context))?;
        Pin::new(&mut inner.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;
    use crate::port::usage::PortUsage;

    fn gathered(stream: DuplexStream) -> (PacedStream<DuplexStream>, Arc<ConnectionUsage>) {
        let usage = Arc::new(ConnectionUsage::default());
        (PacedStream::new(stream, Arc::clone(&usage)), usage)
    }

    #[tokio::test]
    async fn a_flooding_connection_is_throttled() {
        let (mut client, server) = duplex(1 << 20);
        let (mut gathered, usage) = gathered(server);
        let mut slowed = async |frames: usize| {
            let before = usage.throttled.total();
            usage.count_frames(frames);
            client.write_all(b"x").await.unwrap();
            gathered.read_exact(&mut [0]).await.unwrap();
            usage.throttled.total() - before
        };
        assert_eq!(slowed(FLOOD_FRAMES).await, 0);
        assert_eq!(slowed(1).await, 1);
        usage.reset_flood_counter();
        assert_eq!(slowed(FLOOD_FRAMES).await, 0, "useful work resets the flood counter");
    }

    #[tokio::test]
    async fn writes_are_coalesced_until_they_are_sent_or_the_stream_closes() {
        let (mut client, server) = duplex(1 << 20);
        let (mut gathered, _) = gathered(server);
        for part in ["one, ", "two"] {
            gathered.write_all(part.as_bytes()).await.unwrap();
            gathered.flush().await.unwrap();
        }
        let mut received = [0; 100];
        let waits = std::future::poll_fn(|context| {
            let mut buffer = ReadBuf::new(&mut received);
            Poll::Ready(Pin::new(&mut client).poll_read(context, &mut buffer).is_pending())
        });
        assert!(waits.await, "nothing was sent yet");
        std::future::poll_fn(|context| gathered.send(context)).await.unwrap();
        assert_eq!(client.read(&mut received).await.unwrap(), "one, two".len());
        gathered.write_all(b"the rest").await.unwrap();
        gathered.shutdown().await.unwrap();
        assert_eq!(client.read(&mut received).await.unwrap(), "the rest".len());
        assert_eq!(client.read(&mut received).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn a_busy_connection_yields_to_others() {
        let (mut client, server) = duplex(1 << 20);
        client.write_all(&vec![b'x'; 3 * TURN_BYTES]).await.unwrap();
        let (mut gathered, _) = gathered(server);
        let mut received = vec![0; 3 * TURN_BYTES];
        let mut turn = async || {
            std::future::poll_fn(|context| {
                let mut buffer = ReadBuf::new(&mut received);
                while buffer.remaining() > 0 {
                    let mut part = buffer.take(TURN_BYTES / 2);
                    if Pin::new(&mut gathered).poll_read(context, &mut part).is_pending() {
                        break;
                    }
                    let read = part.filled().len();
                    buffer.advance(read);
                }
                assert!(gathered.send(context).is_ready());
                Poll::Ready(buffer.filled().len())
            })
            .await
        };
        assert_eq!((turn().await, turn().await), (CROWDED_TURN_BYTES, TURN_BYTES));
    }

    #[tokio::test]
    async fn connections_that_are_held_back_are_read_in_order_while_the_port_stays_busy() {
        let port = Arc::new(PortUsage::new(0));
        port.unstarted.store(MAX_UNSTARTED_STREAMS, Ordering::Relaxed);
        let mut waiting = Vec::new();
        for _ in 0..3 * RELEASED_PER_ROUND {
            let usage = ConnectionUsage::new(None, Arc::default(), Arc::clone(&port));
            waiting.push(PacedStream::new(io::Cursor::new(vec![7]), Arc::new(usage)));
        }

        let context = &mut Context::from_waker(std::task::Waker::noop());
        for rounds_left in (0..=3).rev() {
            waiting.retain_mut(|stream| {
                let read = Pin::new(&mut *stream).poll_read(context, &mut ReadBuf::new(&mut [0]));
                assert!(stream.send(context).is_ready());
                read.is_pending()
            });
            assert_eq!(waiting.len(), rounds_left * RELEASED_PER_ROUND);
        }
    }

    #[tokio::test]
    async fn a_large_write_is_not_copied_whole() {
        let (_client, server) = duplex(16);
        let (mut gathered, _) = gathered(server);
        assert_eq!(gathered.write(&vec![0; 1 << 20]).await.unwrap(), MAX_UNSENT_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_a_throttle_slot_is_closed_only_if_it_keeps_flooding() {
        let (mut client, server) = duplex(16);
        let port = PortUsage { throttle_ceiling_bytes: u64::MAX, ..PortUsage::new(0) };
        let usage = Arc::new(ConnectionUsage::new(None, Arc::default(), Arc::new(port)));
        let mut stream = PacedStream::new(server, Arc::clone(&usage));
        client.write_all(b"xyz").await.unwrap();
        for _ in 0..2 {
            usage.reset_flood_counter();
            usage.count_frames(FLOOD_FRAMES + MAX_SLOTLESS_PAUSES * TURN_FRAMES);
            stream.read_u8().await.unwrap();
        }
        usage.count_frames(1);
        stream.read_u8().await.unwrap_err();
    }

    #[tokio::test]
    async fn a_flooding_connection_is_closed_at_once_without_a_throttle_slot_or_spare_memory() {
        let (mut client, server) = duplex(16);
        let usage = Arc::new(ConnectionUsage::new(None, Arc::default(), Arc::new(PortUsage::new(0))));
        let mut stream = PacedStream::new(server, Arc::clone(&usage));
        client.write_all(b"xy").await.unwrap();
        stream.read_u8().await.unwrap();
        usage.count_frames(FLOOD_FRAMES + 1);
        stream.read_u8().await.unwrap_err();
    }

    #[tokio::test]
    async fn a_client_that_does_not_read_holds_up_its_connection() {
        let (mut client, server) = duplex(16);
        let (mut gathered, _) = gathered(server);
        let max_bytes = vec![b'x'; MAX_UNSENT_BYTES];
        gathered.write_all(&max_bytes).await.unwrap();
        let more = tokio::spawn(async move {
            gathered.write_all(b"more").await.unwrap();
            gathered.shutdown().await.unwrap();
        });
        tokio::task::yield_now().await;
        assert!(!more.is_finished(), "the write waits for the client");
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received.len(), MAX_UNSENT_BYTES + "more".len());
        more.await.unwrap();
    }
}
