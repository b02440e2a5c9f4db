//! How the bytes of a connection cross the network: segments, a shared bottleneck, loss and retransmission.
//!
//! The connections between two machines take turns at their bottleneck, whose queue is bounded. This models the steady
//! state of TCP congestion control; slow start is not modeled, and acknowledgements are never lost.
//!
//! A lost segment is retransmitted one round trip after a later segment of its connection arrives (SACK and RACK, RFC
//! 8985). Otherwise it waits for the retransmission timeout, which doubles each time (RFC 6298).

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::task::Waker;
use std::time::Duration;

use super::State;
use crate::simulation::STEP;

/// The minimum segment size. A fast link uses segments of one step's worth of data, which costs less CPU.
const SEGMENT_BYTES: u64 = 1_448;
/// The retransmission timeout exceeds the round trip by this much, as on Linux.
const MIN_RTO: Duration = Duration::from_millis(200);
/// The first retransmission timeout of a SYN or SYN-ACK.
const SYN_RTO: Duration = Duration::from_secs(1);
/// How often the timeout doubles at most.
const MAX_BACKOFF: u32 = 9;
/// With this many segments lost, a sender's congestion window is full.
const CONGESTION_WINDOW: usize = 10;

/// A source and a destination address.
pub(super) type Route = (IpAddr, IpAddr);

/// One direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FlowId {
    pub(super) connection: u64,
    /// The receiving end: 0 is the client, 1 the server.
    pub(super) to: usize,
}

impl FlowId {
    pub(super) fn reverse(self) -> Self {
        Self { to: 1 - self.to, ..self }
    }
}

#[derive(Debug)]
pub(super) enum Content {
    Connect,
    Accepted,
    Bytes(Vec<u8>),
    Finish,
    Reset(ErrorKind),
}

#[derive(Debug)]
pub(super) enum Event {
    /// A segment reaches its receiver, unless it is lost.
    Segment { sequence: u64, sent: Duration, content: Content },
    /// A host without the connection has rejected a segment. This reply is neither ordered nor retransmitted.
    Rejection(ErrorKind),
    /// The sender learns that a segment got through, and with that which ones did not.
    Acknowledgement,
    /// The retransmission timer may have expired.
    Timeout,
}

/// The state of one direction of a connection, at both ends.
#[derive(Debug, Default)]
pub(super) struct Flow {
    unsent: VecDeque<Content>,
    next_sequence: u64,
    lost: BTreeMap<u64, Content>,
    /// Lost segments that wait for the bottleneck again.
    retransmissions: BTreeMap<u64, Content>,
    timeout_at: Option<Duration>,
    /// Timeouts since the last acknowledgement. While there are any, nothing new is sent.
    backoff: u32,
    /// Jitter does not reorder the packets of a flow.
    last_arrival: Duration,
    /// Segments that have arrived behind a lost one.
    out_of_order: BTreeMap<u64, Content>,
    next_expected: u64,
}

impl Flow {
    /// Discards all data that has not arrived yet.
    pub(super) fn abort(&mut self) {
        self.unsent.clear();
        self.lost.clear();
        self.retransmissions.clear();
        self.timeout_at = None;
    }

    fn next_segment(&mut self, max_bytes: usize) -> Option<(u64, Content)> {
        if let Some(segment) = self.retransmissions.pop_first() {
            return Some(segment);
        }
        if self.backoff > 0 || self.lost.len() >= CONGESTION_WINDOW {
            return None;
        }
        let content = match self.unsent.front_mut()? {
            Content::Bytes(bytes) if bytes.len() > max_bytes => {
                Content::Bytes(bytes.drain(..max_bytes).collect())
            }
            _ => self.unsent.pop_front()?,
        };
        self.next_sequence += 1;
        Some((self.next_sequence - 1, content))
    }
}

/// The bottleneck of a route.
#[derive(Debug, Default)]
pub(super) struct Bottleneck {
    /// The flows that may have something to send, in the order of their turns.
    waiting: VecDeque<FlowId>,
    /// When the bottleneck's queue will be empty.
    idle_at: Duration,
    /// Total payload bytes carried.
    pub(super) bytes: u64,
}

impl State {
    pub(super) fn flow(&mut self, id: FlowId) -> &mut Flow {
        &mut self.connections.get_mut(&id.connection).expect("the connection exists")[id.to].incoming
    }

    fn route(&self, id: FlowId) -> Route {
        let ends = &self.connections[&id.connection];
        (ends[1 - id.to].address.ip(), ends[id.to].address.ip())
    }

    fn schedule(&mut self, at: Duration, id: FlowId, event: Event) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), (id, event));
    }

    /// Schedules the arrival of a packet that leaves the bottleneck at `departure`.
    fn propagate(&mut self, departure: Duration, id: FlowId, event: Event) {
        let arrival = departure + self.path(self.route(id)).delay(&mut self.chance);
        let flow = self.flow(id);
        flow.last_arrival = flow.last_arrival.max(arrival);
        let arrival = flow.last_arrival;
        self.schedule(arrival, id, event);
    }

    pub(super) fn send(&mut self, id: FlowId, content: Content) {
        self.flow(id).unsent.push_back(content);
        self.enqueue(id);
    }

    fn enqueue(&mut self, id: FlowId) {
        let route = self.route(id);
        let waiting = &mut self.bottlenecks.entry(route).or_default().waiting;
        if !waiting.contains(&id) {
            waiting.push_back(id);
        }
        self.transmit(route);
    }

    /// Moves segments into the queue of a bottleneck until that is full.
    pub(super) fn transmit(&mut self, route: Route) {
        let path = self.path(route);
        let now = self.now;
        let max_bytes = path.bytes_per_second.map_or(usize::MAX, |rate| {
            usize::try_from(SEGMENT_BYTES.max(rate / 1_000)).expect("the segment size fits in usize")
        });
        loop {
            let bottleneck = self.bottlenecks.get_mut(&route).expect("the route has a bottleneck");
            if bottleneck.idle_at > now + path.queue.max(STEP) {
                self.congested.insert(route);
                return;
            }
            let Some(id) = bottleneck.waiting.pop_front() else { return };
            let Some(ends) = self.connections.get_mut(&id.connection) else { continue };
            if self.powered.get(&route.0) != Some(&ends[1 - id.to].start) {
                ends[id.to].incoming.abort();
            }
            let Some((sequence, content)) = ends[id.to].incoming.next_segment(max_bytes) else { continue };
            let bytes = if let Content::Bytes(bytes) = &content { bytes.len() as u64 } else { 0 };
            let nanos = path.bytes_per_second.map_or(0, |rate| bytes * 1_000_000_000 / rate);
            bottleneck.idle_at = bottleneck.idle_at.max(now) + Duration::from_nanos(nanos);
            bottleneck.bytes += bytes;
            bottleneck.waiting.push_back(id);
            let departure = bottleneck.idle_at;
            self.propagate(departure, id, Event::Segment { sequence, sent: now, content });
        }
    }

    pub(super) fn handle(&mut self, id: FlowId, event: Event, woken: &mut Vec<Waker>) {
        if !self.connections.contains_key(&id.connection) {
            return;
        }
        let route = self.route(id);
        let now = self.now;
        let gets_through = self.powered.contains_key(&route.1)
            && !self.cuts.contains(&route)
            && self.lossy_until.get(&route).is_none_or(|until| *until <= now)
            && !self.dead_connections.contains(&id.connection);
        match event {
            Event::Segment { sequence, sent, content } => {
                let rejection = gets_through.then(|| self.rejection(id, &content)).flatten();
                if let Some(why) = rejection {
                    self.propagate(now, id.reverse(), Event::Rejection(why));
                }
                if gets_through && rejection.is_none() {
                    self.receive(id, sequence, content, woken);
                } else {
                    self.lose(id, sequence, sent, content);
                }
            }
            Event::Rejection(why) if gets_through => self.arrive(id, Content::Reset(why), woken),
            Event::Rejection(_) => {}
            Event::Acknowledgement => {
                let flow = self.flow(id);
                flow.backoff = 0;
                flow.timeout_at = None;
                flow.retransmissions.append(&mut flow.lost);
                self.enqueue(id);
            }
            Event::Timeout => {
                let flow = self.flow(id);
                if flow.timeout_at.take_if(|at| *at <= now).is_some() {
                    flow.backoff = MAX_BACKOFF.min(flow.backoff + 1);
                    flow.retransmissions.extend(flow.lost.pop_first());
                    self.enqueue(id);
                }
            }
        }
    }

    fn lose(&mut self, id: FlowId, sequence: u64, sent: Duration, content: Content) {
        let sender = &self.connections[&id.connection][1 - id.to];
        let is_abandoned = !sender.is_open && !sender.is_connected;
        if is_abandoned || sender.broken.is_some() || matches!(content, Content::Reset(_)) {
            return;
        }
        let rto = match content {
            Content::Connect | Content::Accepted => SYN_RTO,
            _ => MIN_RTO + self.path(self.route(id)).round_trip(),
        };
        let flow = self.flow(id);
        flow.lost.insert(sequence, content);
        if flow.timeout_at.is_none() {
            let at = sent + rto * (1 << flow.backoff);
            flow.timeout_at = Some(at);
            self.schedule(at, id, Event::Timeout);
        }
    }

    fn receive(&mut self, id: FlowId, sequence: u64, content: Content, woken: &mut Vec<Waker>) {
        let flow = self.flow(id);
        flow.out_of_order.insert(sequence, content);
        if flow.backoff > 0 || !flow.lost.is_empty() {
            self.schedule(self.now + self.path(self.route(id)).latency, id, Event::Acknowledgement);
        }
        loop {
            let flow = self.flow(id);
            let Some(content) = flow.out_of_order.remove(&flow.next_expected) else { return };
            flow.next_expected += 1;
            self.arrive(id, content, woken);
        }
    }
}
