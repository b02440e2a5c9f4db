//! The links between nodes, each of which can be delayed, and held or cut in one direction.
//!
//! Every node advertises the port of a proxy, so every peer connection passes through this process. The first request
//! after the dialback identifies the dialer, because it names its sender. The gate from A to B then
//! controls all bytes from A to B: requests on connections that A opened, and responses on connections that B opened.
//!
//! A held gate acts like an unplugged cable: nothing arrives, neither node gets an error, and bytes in flight arrive
//! when the gate opens if the connection still exists. A cut gate resets connections and refuses new ones in both
//! directions, because TCP needs both.
//!
//! Caveat: unlike a packet filter, a held gate still passes everything before that request. A delay applies only
//! after it, and the timer adds about a millisecond to it.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft::proto::v1::{HandshakeRequest, JoinRequest};
use lograft_harness::delay::DelayedReader;
use lograft_harness::free_ports;
use prost::Message as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::WriteHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// What happens to bytes on their way from one node to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gate {
    Pass,
    /// Bytes are held back, and neither node gets an error.
    Hold,
    /// Connections are reset.
    Cut,
}

/// All links of a cluster.
pub(crate) struct Links {
    gates: Arc<Gates>,
    /// The ports that the nodes advertise.
    pub(crate) ports: Vec<u16>,
    /// The proxy tasks, which are aborted on drop.
    _proxies: JoinSet<()>,
}

/// The channel that holds a gate's state.
type Switch = watch::Sender<Gate>;

struct Gates {
    nodes: usize,
    /// The gate from node A to node B is at index `A * nodes + B`.
    gates: Vec<Switch>,
    /// The one-way delays, in the order of `gates`.
    delays: Vec<Mutex<Duration>>,
    /// Node indexes by node ID, learned from handshakes. A node with a new data directory is keyed by its incarnation.
    indexes: Mutex<BTreeMap<u64, usize>>,
    /// The total bytes forwarded through all gates.
    passed_bytes: AtomicU64,
}

/// The sender field that all peer messages share.
#[derive(Clone, PartialEq, prost::Message)]
struct Sender {
    #[prost(uint64, tag = "2")]
    from: u64,
}

impl Links {
    /// Starts proxies for nodes that listen on these ports.
    pub(crate) async fn start(peer_ports: &[u16]) -> Self {
        let nodes = peer_ports.len();
        let gates = (0..nodes * nodes).map(|_| watch::Sender::new(Gate::Pass)).collect();
        let delays = (0..nodes * nodes).map(|_| Mutex::default()).collect();
        let gates = Arc::new(Gates {
            nodes,
            gates,
            delays,
            indexes: Mutex::default(),
            passed_bytes: AtomicU64::new(0),
        });
        let ports = free_ports(nodes);
        let mut proxies = JoinSet::new();
        for (to, (port, peer_port)) in ports.iter().zip(peer_ports).enumerate() {
            let listener = TcpListener::bind(("127.0.0.1", *port)).await.expect("a free port");
            proxies.spawn(accept(Arc::clone(&gates), listener, to, *peer_port));
        }
        Self { gates, ports, _proxies: proxies }
    }

    /// Sets the gate from one node to another.
    pub(crate) fn set(&self, from: usize, to: usize, gate: Gate) {
        self.gates.between(from, to).send_replace(gate);
    }

    /// Sets all gates between the nodes in `inside` and the others, in both directions.
    pub(crate) fn part(&self, inside: &[usize], gate: Gate) {
        for (from, to) in self.crossing(inside) {
            self.set(from, to, gate);
        }
    }

    /// Sets the delay between the nodes in `inside` and the others, in each direction.
    pub(crate) fn delay(&self, inside: &[usize], one_way: Duration) {
        for (from, to) in self.crossing(inside) {
            *self.gates.delay(from, to).lock().expect("no proxy panicked") = one_way;
        }
    }

    /// The ordered pairs of nodes of which exactly one is in `inside`.
    fn crossing(&self, inside: &[usize]) -> Vec<(usize, usize)> {
        let nodes = self.gates.nodes;
        let pairs = (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to)));
        pairs.filter(|(from, to)| inside.contains(from) != inside.contains(to)).collect()
    }

    /// The bytes that nodes have sent each other.
    pub(crate) fn passed_bytes(&self) -> u64 {
        self.gates.passed_bytes.load(Ordering::Relaxed)
    }

    /// Opens all gates.
    pub(crate) fn heal(&self) {
        for gate in &self.gates.gates {
            gate.send_replace(Gate::Pass);
        }
    }
}

impl Gates {
    fn between(&self, from: usize, to: usize) -> &Switch {
        &self.gates[from * self.nodes + to]
    }

    fn delay(&self, from: usize, to: usize) -> &Mutex<Duration> {
        &self.delays[from * self.nodes + to]
    }

    /// The index of the node that sent this HTTP/2 frame; `None` if the frame does not identify it.
    fn sender(&self, frame: &[u8]) -> Option<usize> {
        let message = message(frame)?;
        let from = Sender::decode(message).ok()?.from;
        let mut indexes = self.indexes.lock().expect("no proxy panicked");
        if let Some(index) = indexes.get(&from) {
            return Some(*index);
        }
        // An unknown sender is identified by the name in its handshake or join request. A node with a new data
        // directory has no id yet, and sends its incarnation in the `from` field.
        let hello = HandshakeRequest::decode(message).map(|hello| hello.name);
        let name = hello.or_else(|_| JoinRequest::decode(message).map(|join| join.name));
        let number: usize = name.ok()?.strip_prefix('n')?.parse().ok()?;
        indexes.insert(from, number - 1);
        Some(number - 1)
    }
}

async fn accept(gates: Arc<Gates>, listener: TcpListener, to: usize, peer_port: u16) {
    let mut connections = JoinSet::new();
    loop {
        let (dialled, _) = listener.accept().await.expect("the proxy accepts connections");
        connections.spawn(proxy(Arc::clone(&gates), dialled, to, peer_port));
        while connections.try_join_next().is_some() {}
    }
}

/// Proxies one connection until it closes, and propagates a close or reset to both ends.
async fn proxy(gates: Arc<Gates>, mut dialled: TcpStream, to: usize, peer_port: u16) {
    let Ok(mut reached) = TcpStream::connect(("127.0.0.1", peer_port)).await else { return reset(&dialled) };
    // Heartbeats must not wait for more data to send.
    let _ = (dialled.set_nodelay(true), reached.set_nodelay(true));
    let Ok((from, bytes)) = identify(&gates, &mut dialled, &mut reached).await else {
        return reset(&dialled);
    };
    let there = gates.between(from, to);
    let back = gates.between(to, from);
    let carried = async {
        let (from_dialler, to_dialler) = dialled.split();
        let (from_reached, mut to_reached) = reached.split();
        let from_dialler = DelayedReader::new(from_dialler, gates.delay(from, to));
        let from_reached = DelayedReader::new(from_reached, gates.delay(to, from));
        open(there).await;
        to_reached.write_all(&bytes).await?;
        tokio::try_join!(
            pump(from_dialler, to_reached, there, back, &gates.passed_bytes),
            pump(from_reached, to_dialler, back, there, &gates.passed_bytes),
        )
    };
    let ended = tokio::select! {
        biased;
        () = is_cut(there, back) => false,
        ended = carried => ended.is_ok(),
    };
    if !ended {
        reset(&dialled);
        reset(&reached);
    }
}

/// Reads until the dialer has identified itself. Returns its node index, and the bytes from that frame on.
async fn identify(
    gates: &Gates,
    dialled: &mut TcpStream,
    reached: &mut TcpStream,
) -> io::Result<(usize, Vec<u8>)> {
    // A node sends nothing more until the server has responded to the preface.
    let mut preface = [0; 24];
    let mut frames = Vec::new();
    dialled.read_exact(&mut preface).await?;
    reached.write_all(&preface).await?;
    loop {
        while let Some(frame) = first_frame(&frames) {
            if let Some(from) = gates.sender(frame) {
                return Ok((from, frames));
            }
            reached.write_all(frame).await?;
            frames.drain(..frame.len());
        }
        let mut responses = Vec::new();
        let read = tokio::select! {
            read = dialled.read_buf(&mut frames) => read?,
            read = reached.read_buf(&mut responses) => read?,
        };
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        dialled.write_all(&responses).await?;
    }
}

/// Forwards bytes in one direction while the gate is open. EOF and errors also wait for the gate.
async fn pump(
    mut source: DelayedReader<'_>,
    mut sink: WriteHalf<'_>,
    gate: &Switch,
    back: &Switch,
    passed_bytes: &AtomicU64,
) -> io::Result<()> {
    loop {
        let read = source.read().await;
        open(gate).await;
        let bytes = read?;
        if bytes.is_empty() {
            return sink.shutdown().await;
        }
        passed_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        if let Err(error) = sink.write_all(&bytes).await {
            open(back).await;
            return Err(error);
        }
    }
}

async fn open(gate: &Switch) {
    gate.subscribe().wait_for(|gate| *gate == Gate::Pass).await.expect("the gates outlive the proxies");
}

async fn is_cut(there: &Switch, back: &Switch) {
    let cut = |gate: &Gate| *gate == Gate::Cut;
    let mut there = there.subscribe();
    let mut back = back.subscribe();
    tokio::select! {
        _ = there.wait_for(cut) => {}
        _ = back.wait_for(cut) => {}
    }
}

/// Makes the connection close with a TCP reset.
fn reset(connection: &TcpStream) {
    // The connection may already be closed.
    let _ = connection.set_zero_linger();
}

const FRAME_HEADER_BYTES: usize = 9;

/// The first HTTP/2 frame, if it is complete.
fn first_frame(bytes: &[u8]) -> Option<&[u8]> {
    let &[high, middle, low] = bytes.first_chunk()?;
    bytes.get(..FRAME_HEADER_BYTES + usize::try_from(u32::from_be_bytes([0, high, middle, low])).ok()?)
}

/// The gRPC message with which a data frame begins, after one byte for compression and four for the length.
fn message(frame: &[u8]) -> Option<&[u8]> {
    const DATA: u8 = 0;
    if frame[3] != DATA {
        return None;
    }
    let (&[_, length @ ..], message) = frame[FRAME_HEADER_BYTES..].split_first_chunk::<5>()?;
    message.get(..usize::try_from(u32::from_be_bytes(length)).ok()?)
}
