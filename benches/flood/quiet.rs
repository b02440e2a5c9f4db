//! The quiet client. It writes, reads and renews a lease, each with one request at a time and with pauses.
//!
//! A backlog can outlast its load, so the client continues until its writes are quick again.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lograft::proto::etcd::etcdserverpb as pb;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use crate::grpc::Connection;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const KEY: &str = "quiet";
/// The key that is attached to the lease.
const HELD_KEY: &str = "held";
const LEASE_TTL_S: i64 = 5;

const PAUSE: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(5);
/// A request that takes longer shows that a backlog remains.
const QUICK: Duration = Duration::from_secs(1);
/// The longest that the client continues after the load.
const MAX_OVERTIME: Duration = Duration::from_secs(30);

/// The durations of one kind of request, including those that failed.
#[derive(Default)]
pub(crate) struct Latencies {
    times: Vec<Duration>,
    pub(crate) failed: u64,
}

impl Latencies {
    pub(crate) fn median(&self) -> Duration {
        let mut times = self.times.clone();
        times.sort_unstable();
        times.get(times.len() / 2).copied().unwrap_or_default()
    }

    pub(crate) fn max(&self) -> Duration {
        self.times.iter().max().copied().unwrap_or_default()
    }

    /// Measures a request, and pauses. Returns whether the request succeeded quickly.
    async fn record(&mut self, request: impl Future<Output = anyhow::Result<()>>) -> bool {
        let started = Instant::now();
        let has_succeeded = request.await.is_ok();
        let elapsed = started.elapsed();
        self.times.push(elapsed);
        if !has_succeeded {
            self.failed += 1;
        }

        sleep(PAUSE).await;
        has_succeeded && elapsed <= QUICK
    }
}

/// What the quiet client has observed.
pub(crate) struct Report {
    pub(crate) writes: Latencies,
    pub(crate) reads: Latencies,
    pub(crate) renewals: Latencies,
    /// What has become of the lease, as the table shows it.
    pub(crate) lease: &'static str,
}

pub(crate) struct QuietClient {
    endpoint: String,
    connection: Connection,
    lease: i64,
}

impl QuietClient {
    /// Connects, grants the lease, and attaches a key to it.
    pub(crate) async fn connect(endpoint: &str) -> Self {
        let connection = Connection::open(endpoint, ADDRESS).await.expect("the node listens");
        let mut client = Self { endpoint: endpoint.to_owned(), connection, lease: 0 };

        let grant = pb::LeaseGrantRequest { ttl: LEASE_TTL_S, id: 0 };
        let granted: pb::LeaseGrantResponse = client.call("Lease/LeaseGrant", grant).await.expect("a lease");
        client.lease = granted.id;
        client.put(HELD_KEY, client.lease).await.expect("the key is written");
        client
    }

    /// Measures requests until the load ends at `end`, and until its backlog has drained.
    pub(crate) async fn measure(self, end: Instant) -> Report {
        let is_done = AtomicBool::new(false);
        let mut writes = Latencies::default();
        let mut reads = Latencies::default();
        let mut renewals = Latencies::default();
        let write = async {
            loop {
                let is_quick = writes.record(self.put(KEY, 0)).await;
                if Instant::now() >= if is_quick { end } else { end + MAX_OVERTIME } {
                    return is_done.store(true, Ordering::Relaxed);
                }
            }
        };
        let read = async {
            while !is_done.load(Ordering::Relaxed) {
                reads.record(async { self.exists(KEY).await.map(drop) }).await;
            }
        };
        let renew = async {
            while !is_done.load(Ordering::Relaxed) {
                renewals.record(self.renew()).await;
            }
        };
        tokio::join!(write, read, renew);

        let lease = match self.exists(HELD_KEY).await {
            Ok(true) => "kept",
            Ok(false) => "**lost**",
            Err(_) => "unknown",
        };
        Report { writes, reads, renewals, lease }
    }

    async fn put(&self, key: &'static str, lease: i64) -> anyhow::Result<()> {
        let put = pb::PutRequest { key: key.into(), lease, ..Default::default() };
        self.call::<pb::PutResponse>("KV/Put", put).await.map(drop)
    }

    async fn exists(&self, key: &'static str) -> anyhow::Result<bool> {
        let range = pb::RangeRequest { key: key.into(), ..Default::default() };
        Ok(self.call::<pb::RangeResponse>("KV/Range", range).await?.count > 0)
    }

    /// Renews the lease on a stream of its own.
    async fn renew(&self) -> anyhow::Result<()> {
        let renewal = pb::LeaseKeepAliveRequest { id: self.lease };
        let renewed: pb::LeaseKeepAliveResponse = self.call("Lease/LeaseKeepAlive", renewal).await?;
        anyhow::ensure!(renewed.ttl > 0, "the lease has expired");
        Ok(())
    }

    async fn call<A: Message + Default>(&self, method: &str, message: impl Message) -> anyhow::Result<A> {
        let method = format!("{}/etcdserverpb.{method}", self.endpoint).parse()?;
        timeout(TIMEOUT, self.connection.call(&method, &message)).await?
    }
}
