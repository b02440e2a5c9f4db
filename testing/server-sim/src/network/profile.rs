//! The properties of a simulated network, generated from each seed.

use std::time::Duration;

use lograft_fuzz_helpers::chance::Chance;

/// The lowest bandwidth that is drawn: 5 Mbit/s.
const SLOW_BYTES_PER_SECOND: u64 = 625_000;

/// One direction between two machines.
#[derive(Clone, Copy, Debug)]
pub struct Path {
    /// The minimum one-way delay.
    pub latency: Duration,
    /// The maximum extra delay of a packet.
    pub jitter: Duration,
    /// The maximum jitter of one packet in a hundred.
    pub spike: Duration,
    /// The bandwidth that all connections share; `None`: unlimited.
    pub bytes_per_second: Option<u64>,
    /// The longest that a packet waits in the bottleneck's queue.
    pub queue: Duration,
}

impl Path {
    /// A LAN with unlimited bandwidth and occasional delays.
    pub const PLAIN: Self = Self {
        latency: Duration::from_micros(100),
        jitter: Duration::from_micros(1_900),
        spike: Duration::from_millis(60),
        bytes_per_second: None,
        queue: Duration::ZERO,
    };

    /// A LAN whose delays are negligible.
    pub const LOCAL: Self = Self { jitter: Duration::from_micros(200), spike: Duration::ZERO, ..Self::PLAIN };

    /// The longest round trip without queues, spikes or loss.
    pub fn round_trip(&self) -> Duration {
        2 * (self.latency + self.jitter)
    }

    pub(super) fn delay(&self, chance: &mut Chance) -> Duration {
        let max_jitter = if chance.percent(1) { self.jitter.max(self.spike) } else { self.jitter };
        self.latency + max_jitter.mul_f64(chance.below(1_000) as f64 / 1_000.0)
    }
}

/// A whole network.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The path between any two nodes.
    pub nodes: Path,
    /// The path between a client machine and a node.
    pub clients: Path,
    /// How long a DNS lookup takes; `None`: nodes know each other by their addresses.
    pub dns_delay: Option<Duration>,
    /// Each name resolves first to an address that drops all packets.
    pub has_dead_addresses: bool,
}

impl Profile {
    /// A LAN without DNS.
    pub const PLAIN: Self =
        Self { nodes: Path::PLAIN, clients: Path::PLAIN, dns_delay: None, has_dead_addresses: false };

    /// Draws a network: half are LANs, and the others have round trips of up to 100 ms.
    pub fn draw(chance: &mut Chance) -> Self {
        let mut nodes = if chance.percent(50) {
            Path::PLAIN
        } else {
            let latency = Duration::from_millis(chance.pick(&[2, 5, 15, 25, 40]));
            Path { latency, jitter: latency / chance.pick(&[4, 20]), ..Path::PLAIN }
        };
        let slow = SLOW_BYTES_PER_SECOND;
        nodes.bytes_per_second = chance.pick(&[None, Some(slow), Some(4 * slow), Some(20 * slow)]);
        nodes.queue = Duration::from_millis(chance.pick(&[5, 20, 100]));
        let clients = if chance.percent(25) { nodes } else { Path::PLAIN };
        // The longest delay models a resolver whose first name server is down.
        let dns_delay = Duration::from_millis(chance.pick(&[1, 1, 30, 400, 5_000]));
        let dns_delay = chance.percent(40).then_some(dns_delay);
        Self { nodes, clients, dns_delay, has_dead_addresses: chance.percent(20) }
    }
}
