//! A simulated network with TCP semantics: bytes arrive in order or not at all, a receiver that does not read applies
//! backpressure, and a machine that has restarted resets its old connections.
//!
//! [`Profile`] describes latency, bandwidth and DNS, and `tcp` models segment delivery. A cut link drops all packets,
//! so pending data arrives with the first retransmission after the repair. A machine that loses power goes silent: its
//! peers notice through their own timeouts, or when it restarts.

mod profile;
mod tcp;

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
use lograft_fuzz_helpers::chance::Chance;
use lograft_net::{Accept, Connection, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub use profile::{Path, Profile};
use tcp::{Bottleneck, Content, Event, Flow, FlowId, Route};

/// Maximum bytes in flight or unread in one direction of a connection.
const WINDOW_BYTES: usize = 256 << 10;
/// The first ephemeral port.
const FIRST_CLIENT_PORT: u16 = 40_000;
/// No machine has this address.
const DEAD_ADDRESS: [u8; 4] = [192, 0, 2, 1];

/// A handle to the simulated network. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct Network(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    now: Duration,
    chance: Chance,
    /// The machine that is currently running.
    current: IpAddr,
    /// The boot number of each machine that has power.
    powered: BTreeMap<IpAddr, u64>,
    starts: u64,
    listeners: BTreeMap<SocketAddr, Port>,
    connections: BTreeMap<u64, [End; 2]>,
    /// Pending events, ordered by time and then by scheduling order.
    events: BTreeMap<(Duration, u64), (FlowId, Event)>,
    scheduled: u64,
    profile: Profile,
    /// The machines with nodes, by their DNS names.
    names: BTreeMap<String, IpAddr>,
    nodes: BTreeSet<IpAddr>,
    /// During an outage of DNS, lookups fail after this long.
    dns_outage: Option<Duration>,
    bottlenecks: BTreeMap<Route, Bottleneck>,
    /// The routes whose queue was full.
    congested: BTreeSet<Route>,
    /// Routes that drop all packets until they are repaired.
    cuts: BTreeSet<Route>,
    lossy_until: BTreeMap<Route, Duration>,
    /// Connections that drop all packets permanently, as when a firewall has lost their state.
    dead_connections: BTreeSet<u64>,
    next_connection: u64,
    hash: u64,
    is_encrypted: bool,
}

/// A listening port's backlog of connections that have not been accepted yet.
#[derive(Debug, Default)]
struct Port {
    waiting: VecDeque<u64>,
    waker: Option<Waker>,
}

/// One end of a connection.
#[derive(Debug)]
struct End {
    address: SocketAddr,
    /// The boot number of the machine when this end was opened.
    start: u64,
    is_connected: bool,
    /// Whether the process still has the socket open.
    is_open: bool,
    /// Whether this end has shut down its sending side.
    has_finished: bool,
    received: VecDeque<u8>,
    /// Bytes in flight to this end or unread here.
    outstanding: usize,
    /// Whether the other end's FIN has arrived.
    is_finished: bool,
    broken: Option<ErrorKind>,
    reader: Option<Waker>,
    /// Wakes the other end's writer, which waits for space in this end's window.
    writer: Option<Waker>,
    incoming: Flow,
}

impl End {
    fn new(address: SocketAddr, start: u64) -> Self {
        Self {
            address,
            start,
            is_connected: false,
            is_open: false,
            has_finished: false,
            received: VecDeque::new(),
            outstanding: 0,
            is_finished: false,
            broken: None,
            reader: None,
            writer: None,
            incoming: Flow::default(),
        }
    }

    fn breaks(&mut self, why: ErrorKind, woken: &mut Vec<Waker>) {
        self.broken.get_or_insert(why);
        woken.extend(self.reader.take().into_iter().chain(self.writer.take()));
    }
}

impl State {
    fn path(&self, (from, to): Route) -> Path {
        let is_between_nodes = self.nodes.contains(&from) && self.nodes.contains(&to);
        if from == to {
            Path::LOCAL
        } else if is_between_nodes {
            self.profile.nodes
        } else {
            self.profile.clients
        }
    }

    /// Why the receiving host answers this segment with a reset, if it does.
    fn rejection(&self, id: FlowId, content: &Content) -> Option<ErrorKind> {
        let end = &self.connections[&id.connection][id.to];
        let is_known = end.is_open && self.powered.get(&end.address.ip()) == Some(&end.start);
        match content {
            Content::Connect => {
                (!self.listeners.contains_key(&end.address)).then_some(ErrorKind::ConnectionRefused)
            }
            Content::Reset(_) => None,
            Content::Accepted | Content::Bytes(_) | Content::Finish => {
                (!is_known).then_some(ErrorKind::ConnectionReset)
            }
        }
    }

    /// Delivers the next in-order segment of a flow to the receiving end.
    fn arrive(&mut self, id: FlowId, content: Content, woken: &mut Vec<Waker>) {
        self.mix(id, &content);
        let ends = self.connections.get_mut(&id.connection).expect("the connection exists");
        let end = &mut ends[id.to];
        woken.extend(end.reader.take());
        match content {
            Content::Connect => {
                end.start = self.powered[&end.address.ip()];
                end.is_open = true;
                end.is_connected = true;
                let port = self
                    .listeners
                    .get_mut(&end.address)
                    .expect("the listener exists, or the segment would have been rejected");
                port.waiting.push_back(id.connection);
                woken.extend(port.waker.take());
                self.send(id.reverse(), Content::Accepted);
            }
            Content::Accepted => end.is_connected = true,
            Content::Bytes(bytes) => end.received.extend(bytes),
            Content::Finish => end.is_finished = true,
            Content::Reset(why) => {
                end.breaks(why, woken);
                let other = &mut ends[1 - id.to];
                other.incoming.abort();
                woken.extend(other.writer.take());
            }
        }
    }

    fn mix(&mut self, id: FlowId, content: &Content) {
        let (kind, bytes): (u64, &[u8]) = match content {
            Content::Connect => (1, &[]),
            Content::Accepted => (2, &[]),
            Content::Bytes(bytes) => (3, bytes),
            Content::Finish => (4, &[]),
            Content::Reset(_) => (5, &[]),
        };
        let time = u64::try_from(self.now.as_nanos()).unwrap_or(u64::MAX);
        let content = if self.is_encrypted { bytes.len() as u64 } else { crc32c::crc32c(bytes).into() };
        for number in [time, id.connection, id.to as u64, kind, content] {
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
            events: BTreeMap::new(),
            scheduled: 0,
            profile: Profile::PLAIN,
            names: BTreeMap::new(),
            nodes: BTreeSet::new(),
            dns_outage: None,
            bottlenecks: BTreeMap::new(),
            congested: BTreeSet::new(),
            cuts: BTreeSet::new(),
            lossy_until: BTreeMap::new(),
            dead_connections: BTreeSet::new(),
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

    /// Sets the machine from which new connections originate.
    pub(crate) fn set_current(&self, machine: IpAddr) {
        self.state().current = machine;
    }

    /// Powers a machine on. It has no state from its earlier connections.
    pub(crate) fn power_on(&self, machine: IpAddr) {
        let mut state = self.state();
        if !state.powered.contains_key(&machine) {
            state.starts += 1;
            let start = state.starts;
            state.powered.insert(machine, start);
        }
    }

    /// Powers a machine off: it no longer sends or receives packets.
    pub(crate) fn power_off(&self, machine: IpAddr) {
        self.state().powered.remove(&machine);
    }

    /// Cuts the link from one machine to another, in this direction.
    pub(crate) fn cut(&self, from: IpAddr, to: IpAddr) {
        self.state().cuts.insert((from, to));
    }

    /// Repairs all links.
    pub(crate) fn heal(&self) {
        self.state().cuts.clear();
    }

    pub(crate) fn profile(&self) -> Profile {
        self.state().profile
    }

    pub(crate) fn set_profile(&self, profile: Profile) {
        self.state().profile = profile;
    }

    /// Registers the machine of a node under a DNS name.
    pub(crate) fn add_node(&self, name: String, machine: IpAddr) {
        let mut state = self.state();
        state.names.insert(name, machine);
        state.nodes.insert(machine);
    }

    /// Makes lookups fail after this long; `None` ends the outage.
    pub(crate) fn set_dns_outage(&self, fails_after: Option<Duration>) {
        self.state().dns_outage = fails_after;
    }

    /// Loses all packets from one machine to another for a while.
    pub(crate) fn lose_packets(&self, from: IpAddr, to: IpAddr, duration: Duration) {
        let state = &mut *self.state();
        state.lossy_until.insert((from, to), state.now + duration);
    }

    /// Silently drops all further packets of one connection between this machine and another node.
    pub(crate) fn kill_connection(&self, machine: IpAddr, chance: &mut Chance) {
        let state = &mut *self.state();
        let is_candidate = |ends: &[End; 2]| {
            ends.iter().all(|end| end.is_open && state.nodes.contains(&end.address.ip()))
                && ends.iter().any(|end| end.address.ip() == machine)
        };
        let candidates = state.connections.iter().filter(|(_, ends)| is_candidate(ends));
        let candidates: Vec<u64> = candidates.map(|(connection, _)| *connection).collect();
        if !candidates.is_empty() {
            state.dead_connections.insert(chance.pick(&candidates));
        }
    }

    /// The payload that one machine has sent to another so far.
    pub(crate) fn bytes_sent(&self, from: IpAddr, to: IpAddr) -> u64 {
        self.state().bottlenecks.get(&(from, to)).map_or(0, |bottleneck| bottleneck.bytes)
    }

    /// Delivers all packets that are due by `now`.
    pub(crate) fn deliver(&self, now: Duration) {
        let mut woken = Vec::new();
        {
            let state = &mut *self.state();
            state.now = now;
            for route in std::mem::take(&mut state.congested) {
                state.transmit(route);
            }
            while let Some(next) = state.events.first_entry().filter(|next| next.key().0 <= now) {
                let (id, event) = next.remove();
                state.handle(id, event, &mut woken);
            }
            // Clean up only once per second, because the scan costs more than a step.
            if now.subsec_millis() == 0 {
                state.connections.retain(|_, ends| ends.iter().any(|end| end.is_open));
            }
        }
        // Wake tasks last, because a woken task may call back into the network.
        woken.into_iter().for_each(Waker::wake);
    }

    fn open(&self, connection: u64, side: usize) -> Stream {
        Box::new(Socket { network: self.clone(), connection, side })
    }
}

impl lograft_net::Network for Network {
    fn lookup(&self, authority: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let state = self.state();
        let (name, port) = authority.rsplit_once(':').expect("the authority has a port");
        let port = port.parse().expect("the port is a number");
        let found = match state.names.get(name) {
            _ if state.dns_outage.is_some() => Err(io::Error::other("temporary failure in name resolution")),
            None => Err(io::Error::new(ErrorKind::NotFound, "no machine has this name")),
            Some(machine) => {
                let dead = state.profile.has_dead_addresses.then_some(DEAD_ADDRESS.into());
                Ok(dead.into_iter().chain([*machine]).map(|ip| SocketAddr::new(ip, port)).collect())
            }
        };
        let delay = state.dns_outage.or(state.profile.dns_delay).unwrap_or_default();
        tokio::time::sleep(delay).map(|()| found).boxed()
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Stream>> {
        let state = &mut *self.state();
        let connection = state.next_connection;
        state.next_connection += 1;
        let port =
            FIRST_CLIENT_PORT + u16::try_from(connection % 20_000).expect("the port offset fits in u16");
        let start = state.powered.get(&state.current).copied().unwrap_or_default();
        let from = SocketAddr::new(state.current, port);
        state
            .connections
            .insert(connection, [End { is_open: true, ..End::new(from, start) }, End::new(to, 0)]);
        state.send(FlowId { connection, to: 1 }, Content::Connect);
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
        let port = state.listeners.get_mut(&self.address).expect("the listener is open");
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

/// A process's handle to one end of a connection.
#[derive(Debug)]
struct Socket {
    network: Network,
    connection: u64,
    side: usize,
}

impl Socket {
    fn with<T>(&self, f: impl FnOnce(&mut End, &mut End) -> T) -> T {
        let mut state = self.network.state();
        let [client, server] = state.connections.get_mut(&self.connection).expect("this end is open");
        if self.side == 0 { f(client, server) } else { f(server, client) }
    }

    /// Sends something to the other end.
    fn send(&self, content: Content) {
        self.network.state().send(FlowId { connection: self.connection, to: 1 - self.side }, content);
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (result, writer) = self.with(|own, _| {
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
        let written = self.with(|own, other| {
            if own.broken.is_some() || own.has_finished {
                return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
            }
            let space = WINDOW_BYTES - other.outstanding;
            if space == 0 {
                other.writer = Some(context.waker().clone());
                return Poll::Pending;
            }
            let count = space.min(bytes.len());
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
        let has_finished = self.with(|own, _| std::mem::replace(&mut own.has_finished, true));
        if !has_finished {
            self.send(Content::Finish);
        }
        Poll::Ready(Ok(()))
    }
}

impl Connection for Socket {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.with(|_, other| other.address))
    }

    fn poll_peek(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        self.with(|own, _| match own.received.front() {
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
        let outgoing = self.with(|own, other| {
            own.is_open = false;
            if !own.is_connected || own.broken.is_some() {
                other.incoming.abort();
                return None;
            }
            let is_read = own.received.is_empty();
            match (is_read, own.has_finished) {
                (true, true) => None,
                (true, false) => Some(Content::Finish),
                // Closing a socket with unread data resets the connection.
                (false, _) => Some(Content::Reset(ErrorKind::ConnectionReset)),
            }
        });
        if let Some(content) = outgoing {
            self.send(content);
        }
    }
}
