//! A simulated network that behaves as TCP does: bytes arrive in order or not at all, a receiver that reads nothing holds up
//! its sender, and whoever speaks to a machine that has restarted is told so.
//!
//! A cut link holds what was sent, and delivers it some time after its repair. A machine that loses power says nothing more:
//! the others notice by their own time limits, or when it is back.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft::client::net::{self, Accept, Connection, Stream};
use lograft_fuzzing::chance::Chance;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// What may be under way or unread in one direction of a connection.
const WINDOW_BYTES: usize = 256 << 10;
/// The first port that is given to a client.
const FIRST_CLIENT_PORT: u16 = 40_000;
/// The longest that a packet usually takes, in microseconds.
const DELAY_US: u64 = 2_000;
/// One packet in a hundred takes up to this long.
const LONG_DELAY_US: u64 = 60_000;
/// The longest that a sender waits until it tries again after a link was repaired, in microseconds.
const RETRY_US: u64 = 1_000_000;

/// The network. Clones are the same one.
#[derive(Clone, Debug)]
pub(crate) struct Network(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    now: Duration,
    chance: Chance,
    /// The machine whose turn it is.
    current: IpAddr,
    /// How often each machine has started; without power, it is missing.
    powered: BTreeMap<IpAddr, u64>,
    starts: u64,
    listeners: BTreeMap<SocketAddr, Port>,
    connections: BTreeMap<u64, [End; 2]>,
    /// By arrival, then in the order in which they were sent.
    packets: BTreeMap<(Duration, u64), Packet>,
    /// Packets that wait for the repair of their link, in the order in which they were sent.
    held: BTreeMap<u64, Packet>,
    /// Nothing gets from the first to the second.
    cuts: BTreeSet<(IpAddr, IpAddr)>,
    sent: u64,
    next_connection: u64,
    hash: u64,
    is_encrypted: bool,
}

/// Connections that nobody has accepted yet.
#[derive(Debug, Default)]
struct Port {
    waiting: VecDeque<u64>,
    waker: Option<Waker>,
}

/// One end of a connection.
#[derive(Debug)]
struct End {
    address: SocketAddr,
    /// The start of the machine to which it belongs.
    start: u64,
    is_connected: bool,
    /// The process has it open.
    is_open: bool,
    /// The process sends nothing more.
    has_finished: bool,
    received: VecDeque<u8>,
    /// What is under way to this end or unread there.
    outstanding: usize,
    /// The other end sends nothing more.
    is_finished: bool,
    broken: Option<ErrorKind>,
    reader: Option<Waker>,
    /// Of the other end, which waits for room here.
    writer: Option<Waker>,
    /// When the last packet to this end arrives.
    last_arrival: Duration,
}

#[derive(Debug)]
struct Packet {
    connection: u64,
    /// The end to which it goes.
    to: usize,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Connect,
    Accepted,
    Bytes(Vec<u8>),
    Finish,
    Reset(ErrorKind),
}

impl End {
    fn new(address: SocketAddr, start: u64) -> Self {
        Self {
            address,
            start,
            is_connected: false,
            is_open: true,
            has_finished: false,
            received: VecDeque::new(),
            outstanding: 0,
            is_finished: false,
            broken: None,
            reader: None,
            writer: None,
            last_arrival: Duration::ZERO,
        }
    }

    fn breaks(&mut self, why: ErrorKind, woken: &mut Vec<Waker>) {
        self.broken.get_or_insert(why);
        woken.extend(self.reader.take().into_iter().chain(self.writer.take()));
    }
}

impl State {
    fn send(&mut self, connection: u64, to: usize, content: Content) {
        self.sent += 1;
        let delay_us = if self.chance.percent(1) {
            self.chance.below(LONG_DELAY_US)
        } else {
            self.chance.between(100, DELAY_US)
        };
        let number = self.sent;
        self.deliver_at(
            self.now + Duration::from_micros(delay_us),
            number,
            Packet { connection, to, content },
        );
    }

    fn deliver_at(&mut self, arrival: Duration, number: u64, packet: Packet) {
        let Some(ends) = self.connections.get_mut(&packet.connection) else { return };
        let end = &mut ends[packet.to];
        end.last_arrival = end.last_arrival.max(arrival);
        self.packets.insert((end.last_arrival, number), packet);
    }

    fn link_to(&self, connection: u64, to: usize) -> Option<(IpAddr, IpAddr)> {
        let ends = self.connections.get(&connection)?;
        Some((ends[1 - to].address.ip(), ends[to].address.ip()))
    }

    fn arrive(&mut self, packet: Packet, woken: &mut Vec<Waker>) {
        let Packet { connection, to, content } = packet;
        let Some(ends) = self.connections.get_mut(&connection) else { return };
        let address = ends[to].address;
        let Some(start) = self.powered.get(&address.ip()).copied() else { return };
        if let Content::Connect = content {
            ends[to].start = start;
            let Some(port) = self.listeners.get_mut(&address) else {
                return self.send(connection, 1 - to, Content::Reset(ErrorKind::ConnectionRefused));
            };
            port.waiting.push_back(connection);
            woken.extend(port.waker.take());
            return self.send(connection, 1 - to, Content::Accepted);
        }
        let end = &mut ends[to];
        if !end.is_open || end.start != start {
            // Nobody knows the connection any more.
            if !matches!(content, Content::Reset(_)) {
                self.send(connection, 1 - to, Content::Reset(ErrorKind::ConnectionReset));
            }
            return;
        }
        match content {
            Content::Connect => {}
            Content::Accepted => end.is_connected = true,
            Content::Bytes(bytes) => end.received.extend(bytes),
            Content::Finish => end.is_finished = true,
            Content::Reset(why) => end.breaks(why, woken),
        }
        woken.extend(end.reader.take());
    }

    fn mix(&mut self, at: Duration, packet: &Packet) {
        let (kind, bytes): (u64, &[u8]) = match &packet.content {
            Content::Connect => (1, &[]),
            Content::Accepted => (2, &[]),
            Content::Bytes(bytes) => (3, bytes),
            Content::Finish => (4, &[]),
            Content::Reset(_) => (5, &[]),
        };
        let time = u64::try_from(at.as_nanos()).unwrap_or(u64::MAX);
        let content = if self.is_encrypted { bytes.len() as u64 } else { crc32c::crc32c(bytes).into() };
        for number in [time, packet.connection, packet.to as u64, kind, content] {
            self.hash = (self.hash.rotate_left(5) ^ number).wrapping_mul(0x0100_0000_01b3_9e37);
        }
    }
}

impl Network {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            now: Duration::ZERO,
            chance: Chance::new(seed, 2),
            current: IpAddr::from([10, 0, 0, 1]),
            powered: BTreeMap::new(),
            starts: 0,
            listeners: BTreeMap::new(),
            connections: BTreeMap::new(),
            packets: BTreeMap::new(),
            held: BTreeMap::new(),
            cuts: BTreeSet::new(),
            sent: 0,
            next_connection: 0,
            hash: 0,
            is_encrypted: false,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The hash of everything that has arrived.
    pub(crate) fn hash(&self) -> u64 {
        self.state().hash
    }

    pub(crate) fn expect_ciphers(&self) {
        self.state().is_encrypted = true;
    }

    /// From now on, this machine connects.
    pub(crate) fn set_current(&self, machine: IpAddr) {
        self.state().current = machine;
    }

    /// Connects a machine to the network. Nobody there knows its earlier connections.
    pub(crate) fn power_on(&self, machine: IpAddr) {
        let mut state = self.state();
        if !state.powered.contains_key(&machine) {
            state.starts += 1;
            let start = state.starts;
            state.powered.insert(machine, start);
        }
    }

    /// A machine says and hears nothing more.
    pub(crate) fn power_off(&self, machine: IpAddr) {
        self.state().powered.remove(&machine);
    }

    /// Cuts the link from one machine to another, in this direction.
    pub(crate) fn cut(&self, from: IpAddr, to: IpAddr) {
        self.state().cuts.insert((from, to));
    }

    /// Repairs all links. What was held arrives once its senders try again.
    pub(crate) fn heal(&self) {
        let mut state = self.state();
        let cuts = std::mem::take(&mut state.cuts);
        let mut late = std::mem::take(&mut state.held);
        // What was sent later, and is still under way, must not overtake it.
        let is_late = |packet: &Packet| {
            state.link_to(packet.connection, packet.to).is_some_and(|link| cuts.contains(&link))
        };
        let under_way: Vec<_> =
            state.packets.iter().filter(|(_, packet)| is_late(packet)).map(|(key, _)| *key).collect();
        for key in under_way {
            late.extend(state.packets.remove(&key).map(|packet| (key.1, packet)));
        }
        let retry = Duration::from_micros(state.chance.below(RETRY_US));
        let arrival = state.now + retry;
        for (number, packet) in late {
            state.deliver_at(arrival, number, packet);
        }
    }

    /// Delivers what arrives until then.
    pub(crate) fn deliver(&self, now: Duration) {
        let mut woken = Vec::new();
        {
            let state = &mut *self.state();
            state.now = now;
            while let Some(next) = state.packets.first_entry().filter(|next| next.key().0 <= now) {
                let ((at, number), packet) = next.remove_entry();
                let link = state.link_to(packet.connection, packet.to);
                if link.is_some_and(|link| state.cuts.contains(&link)) {
                    state.held.insert(number, packet);
                    continue;
                }
                state.mix(at, &packet);
                state.arrive(packet, &mut woken);
            }
            // A connection that both sides have closed is forgotten once nothing more is on its way. To look for
            // those in each step would take longer than the step.
            if now.subsec_millis() == 0 && state.packets.is_empty() && state.held.is_empty() {
                state.connections.retain(|_, ends| ends.iter().any(|end| end.is_open));
            }
        }
        // Whoever is woken may come back here.
        woken.into_iter().for_each(Waker::wake);
    }

    fn open(&self, connection: u64, side: usize) -> Stream {
        Box::new(Socket { network: self.clone(), connection, side })
    }
}

impl net::Network for Network {
    fn lookup(&self, _authority: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        std::future::ready(Err(io::Error::new(ErrorKind::NotFound, "no machine has this name"))).boxed()
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Stream>> {
        let state = &mut *self.state();
        let connection = state.next_connection;
        state.next_connection += 1;
        let port = FIRST_CLIENT_PORT + u16::try_from(connection % 20_000).expect("it is small");
        let start = state.powered.get(&state.current).copied().unwrap_or_default();
        let from = SocketAddr::new(state.current, port);
        state.connections.insert(connection, [End::new(from, start), End::new(to, 0)]);
        state.send(connection, 1, Content::Connect);
        let stream = self.open(connection, 0);
        let network = self.clone();
        async move {
            poll_fn(|context| {
                let mut state = network.state();
                let end = &mut state.connections.get_mut(&connection).expect("this end is open")[0];
                if let Some(why) = end.broken {
                    return Poll::Ready(Err(why.into()));
                }
                if end.is_connected {
                    return Poll::Ready(Ok(()));
                }
                end.reader = Some(context.waker().clone());
                Poll::Pending
            })
            .await
            .map(|()| stream)
        }
        .boxed()
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn Accept>> {
        let state = &mut *self.state();
        if state.listeners.contains_key(&address) {
            return Err(ErrorKind::AddrInUse.into());
        }
        state.listeners.insert(address, Port::default());
        Ok(Box::new(Listener { network: self.clone(), address }))
    }
}

#[derive(Debug)]
struct Listener {
    network: Network,
    address: SocketAddr,
}

impl Accept for Listener {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>> {
        let mut state = self.network.state();
        let port = state.listeners.get_mut(&self.address).expect("it is open");
        let Some(connection) = port.waiting.pop_front() else {
            port.waker = Some(context.waker().clone());
            return Poll::Pending;
        };
        let from = state.connections.get(&connection).map(|ends| ends[0].address);
        drop(state);
        let from = from.ok_or(ErrorKind::ConnectionAborted)?;
        Poll::Ready(Ok((self.network.open(connection, 1), from)))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let port = self.network.state().listeners.remove(&self.address);
        for connection in port.into_iter().flat_map(|port| port.waiting) {
            drop(self.network.open(connection, 1));
        }
    }
}

/// One end of a connection, as its process has it.
#[derive(Debug)]
struct Socket {
    network: Network,
    connection: u64,
    side: usize,
}

impl Socket {
    fn with<T>(&self, act: impl FnOnce(&mut State, &mut End, &mut End) -> T) -> T {
        let state = &mut *self.network.state();
        let mut ends = state.connections.remove(&self.connection).expect("this end is open");
        let [client, server] = &mut ends;
        let done = if self.side == 0 { act(state, client, server) } else { act(state, server, client) };
        state.connections.insert(self.connection, ends);
        done
    }

    /// Sends something to the other end.
    fn send(&self, content: Content) {
        self.network.state().send(self.connection, 1 - self.side, content);
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (result, writer) = self.with(|_, own, _| {
            if own.received.is_empty() {
                if let Some(why) = own.broken {
                    return (Poll::Ready(Err(why.into())), None);
                }
                if own.is_finished {
                    return (Poll::Ready(Ok(())), None);
                }
                own.reader = Some(context.waker().clone());
                return (Poll::Pending, None);
            }
            let count = own.received.len().min(buffer.remaining());
            let (front, back) = own.received.as_slices();
            let of_front = front.len().min(count);
            buffer.put_slice(&front[..of_front]);
            buffer.put_slice(&back[..count - of_front]);
            own.received.drain(..count);
            own.outstanding -= count;
            (Poll::Ready(Ok(())), own.writer.take())
        });
        if let Some(writer) = writer {
            writer.wake();
        }
        result
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = self.with(|_, own, other| {
            if own.broken.is_some() || own.has_finished {
                return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
            }
            let room = WINDOW_BYTES - other.outstanding;
            if room == 0 {
                other.writer = Some(context.waker().clone());
                return Poll::Pending;
            }
            let count = room.min(bytes.len());
            other.outstanding += count;
            Poll::Ready(Ok(count))
        });
        if let Poll::Ready(Ok(count)) = written {
            self.send(Content::Bytes(bytes[..count].to_vec()));
        }
        written
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let has_finished = self.with(|_, own, _| std::mem::replace(&mut own.has_finished, true));
        if !has_finished {
            self.send(Content::Finish);
        }
        Poll::Ready(Ok(()))
    }
}

impl Connection for Socket {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.with(|_, _, other| other.address))
    }

    fn poll_peek(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        self.with(|_, own, _| match own.received.front() {
            Some(first) => {
                buffer.put_slice(&[*first]);
                Poll::Ready(Ok(1))
            }
            None if own.is_finished => Poll::Ready(Ok(0)),
            None => match own.broken {
                Some(why) => Poll::Ready(Err(why.into())),
                None => {
                    own.reader = Some(context.waker().clone());
                    Poll::Pending
                }
            },
        })
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let says = self.with(|state, own, _| {
            own.is_open = false;
            // A machine without power sends nothing.
            if state.powered.get(&own.address.ip()) != Some(&own.start) {
                return None;
            }
            let is_read = own.received.is_empty();
            match (is_read, own.has_finished) {
                (true, true) => None,
                (true, false) => Some(Content::Finish),
                // The other side has sent something that nobody will read.
                (false, _) => Some(Content::Reset(ErrorKind::ConnectionReset)),
            }
        });
        if let Some(content) = says {
            self.send(content);
        }
    }
}
