//! The tail latency of writes, in turns that are long enough to include snapshots.
//!
//! Each turn has a new cluster, and the other cluster does not run meanwhile. Clients overwrite random keys through
//! etcd's protocol. Values are either text or random bytes.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use lograft::proto::etcd::etcdserverpb as pb;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::kubernetes::{Tally, connect, object_key};
use crate::support::etcd::Etcd;
use crate::support::{leader, ready};
use crate::{Arguments, Costs, Usage, start_either};

/// The values of all keys together have at most this size.
const STATE_BYTES: usize = 32 << 20;

/// Larger values are written by 16 clients instead of 64.
const LARGE_VALUE_BYTES: usize = 64 << 10;

pub(crate) async fn compare(arguments: &Arguments, other: &Path) {
    println!("| value, bytes | kind | clients | a second | p50, ms | p99, ms | p99.9, ms | bytes written |");
    println!("|--:|---|--:|--:|--:|--:|--:|--:|");
    for &value_bytes in &arguments.value_bytes {
        let text: Bytes = (0..2 * value_bytes).map(|_| rand::random_range(b'a'..=b'z')).collect();
        let random: Bytes = (0..2 * value_bytes).map(|_| rand::random::<u8>()).collect();
        for (kind, source) in [("text", text), ("random", random)] {
            let load = Load {
                clients: if value_bytes > LARGE_VALUE_BYTES { 16 } else { 64 },
                keys: arguments.keys.min((STATE_BYTES / value_bytes.max(1)) as u64).max(1),
                duration: Duration::from_secs(arguments.seconds),
                value_bytes,
                source,
            };
            let this = load.measure(&arguments.this).await;
            let other = load.measure(other).await;
            let cells: Vec<_> =
                this.iter().zip(other).map(|(this, other)| format!("{this:.0} / {other:.0}")).collect();
            println!("| {value_bytes} | {kind} | {} | {} |", load.clients, cells.join(" | "));
        }
    }
}

#[derive(Clone)]
struct Load {
    clients: usize,
    keys: u64,
    duration: Duration,
    value_bytes: usize,
    /// Values are slices of these bytes, which are twice as long.
    source: Bytes,
}

impl Load {
    /// Runs a turn, and returns its figures in the order of the table's columns.
    async fn measure(&self, program: &Path) -> [f64; 5] {
        let cluster = start_either(program);
        ready::<Etcd>(&cluster.endpoints).await;
        let leader = leader::<Etcd>(&cluster.endpoints).await;
        let at = cluster.endpoints.iter().position(|endpoint| *endpoint == leader).expect("the leader");
        let before = Usage::sample(&cluster);
        let mut clients = JoinSet::new();
        let started = Instant::now();
        for etcd in connect(&leader, self.clients).await {
            clients.spawn(self.clone().write(etcd, started));
        }
        let tally = Tally::sum(clients, started).await;
        if tally.failed > 0 {
            eprintln!("warning: {}: {} writes failed", program.display(), tally.failed);
        }
        let [p50, p99, p99_9] = [0.5, 0.99, 0.999].map(|quantile| tally.latency_ms(quantile));
        let turn = tally.into_turn(at);
        [turn.per_second, p50, p99, p99_9, Costs::measure(&cluster, &before, &[turn]).written_bytes]
    }

    async fn write(self, etcd: Etcd, started: Instant) -> Tally {
        let mut tally = Tally::new();
        while started.elapsed() < self.duration {
            let start = rand::random_range(0..=self.value_bytes);
            let value = self.source.slice(start..start + self.value_bytes);
            let key = object_key(rand::random_range(0..self.keys));
            let sent = Instant::now();
            match etcd.put(pb::PutRequest { key, value, ..Default::default() }).await {
                Ok(_) => tally.record(1, sent.elapsed()),
                Err(_) => tally.failed += 1,
            }
        }
        tally
    }
}
