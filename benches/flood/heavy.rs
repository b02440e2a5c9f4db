//! The heavy client. Each of its callers repeats one encoded request, and discards the responses.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::http::Uri;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use lograft::proto::etcd::etcdserverpb::{self as pb, compare, range_request};
use lograft_harness::etcd::{always, prefix, put};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::grpc::{Connection, encode};

const ADDRESS: Ipv4Addr = Ipv4Addr::LOCALHOST;
const CONNECTIONS: usize = 8;
/// A caller's pause after a failure, so that rejections do not become the load.
const BACKOFF: Duration = Duration::from_millis(100);
/// How long the client waits for responses after its last request.
const MAX_DRAIN: Duration = Duration::from_secs(8);

/// The prefix of the keys that [`fill`] writes.
const DATA: &str = "data/";
const KEYS: usize = 100_000;
const VALUE_BYTES: usize = 500;

/// What the heavy client sends.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Load {
    /// Nothing
    Alone,
    /// 2,000 concurrent writes of 256 bytes
    SmallWrites,
    /// 64 concurrent writes of 1 MB
    LargeWrites,
    /// 16 concurrent lists of all keys
    Lists,
    /// 200 concurrent lists of the ten most recently modified keys
    SortedLists,
    /// 1,000 concurrent transactions that compare all keys, and write one
    Comparisons,
    /// 1,000 concurrent transactions of 128 writes
    Batches,
}

/// The request of a load.
#[derive(Clone)]
struct Call {
    method: Uri,
    body: Bytes,
    /// The number of requests in flight, a multiple of [`CONNECTIONS`].
    callers: usize,
}

impl Call {
    fn new(endpoint: &str, method: &str, message: &impl Message, callers: usize) -> Self {
        let method = format!("{endpoint}/etcdserverpb.KV/{method}").parse().expect("a URL");
        Self { method, body: encode(message), callers }
    }
}

impl Load {
    fn call(self, endpoint: &str) -> Option<Call> {
        let write = |size_bytes| pb::PutRequest {
            key: "heavy/k".into(),
            value: "x".repeat(size_bytes).into(),
            ..Default::default()
        };
        Some(match self {
            Self::Alone => return None,
            Self::SmallWrites => Call::new(endpoint, "Put", &write(256), 2000),
            Self::LargeWrites => Call::new(endpoint, "Put", &write(1_000_000), 64),
            Self::Lists => Call::new(endpoint, "Range", &prefix(DATA), 16),
            Self::SortedLists => {
                let list = pb::RangeRequest {
                    limit: 10,
                    sort_order: range_request::SortOrder::Descend.into(),
                    sort_target: range_request::SortTarget::Mod.into(),
                    ..prefix(DATA)
                };
                Call::new(endpoint, "Range", &list, 200)
            }
            Self::Comparisons => {
                let pb::RangeRequest { key, range_end, .. } = prefix(DATA);
                let all_exist = pb::Compare {
                    result: compare::CompareResult::Greater.into(),
                    target: compare::CompareTarget::Version.into(),
                    target_union: Some(compare::TargetUnion::Version(0)),
                    key,
                    range_end,
                };
                let txn = pb::TxnRequest { compare: vec![all_exist], ..always([put("heavy/k", "x")]) };
                Call::new(endpoint, "Txn", &txn, 1000)
            }
            Self::Batches => {
                let value = "x".repeat(100);
                let txn = always((0..128).map(|number| put(&format!("heavy/{number}"), &value)));
                Call::new(endpoint, "Txn", &txn, 1000)
            }
        })
    }
}

/// Writes the keys that the loads list and compare.
pub(crate) async fn fill(endpoint: &str) {
    const BATCH_KEYS: usize = 125;
    const WRITERS: usize = 8;

    let connection = &Connection::open(endpoint, ADDRESS).await.expect("the node listens");
    let value = &"x".repeat(VALUE_BYTES);
    let write_batch = |first| async move {
        let txn = always((first..first + BATCH_KEYS).map(|number| put(&format!("{DATA}{number:07}"), value)));
        let call = Call::new(endpoint, "Txn", &txn, WRITERS);
        connection.exchange(&call.method, call.body, |_| {}).await.expect("the keys are written");
    };
    stream::iter((0..KEYS).step_by(BATCH_KEYS)).for_each_concurrent(WRITERS, write_batch).await;
}

/// The numbers of requests that have ended.
#[derive(Default)]
struct Counts {
    succeeded: AtomicU64,
    failed: AtomicU64,
}

/// Requests per second, from the first request to the last response.
#[derive(Default)]
pub(crate) struct Rates {
    pub(crate) succeeded: f64,
    pub(crate) failed: f64,
}

/// Sends a load until `end`, and waits for the requests that are still in flight.
pub(crate) async fn send(endpoint: String, load: Load, end: Instant) -> Rates {
    let Some(call) = load.call(&endpoint) else { return Rates::default() };
    let started = Instant::now();
    let counts = Arc::new(Counts::default());
    let mut connections = JoinSet::new();
    for _ in 0..CONNECTIONS {
        connections.spawn(use_connection(endpoint.clone(), call.clone(), end, Arc::clone(&counts)));
    }
    // Requests that take longer are cancelled, and not counted.
    let _ = timeout_at(end + MAX_DRAIN, connections.join_all()).await;

    let elapsed_s = started.elapsed().as_secs_f64();
    let rate = |count: &AtomicU64| count.load(Ordering::Relaxed) as f64 / elapsed_s;
    Rates { succeeded: rate(&counts.succeeded), failed: rate(&counts.failed) }
}

/// Runs the callers of one connection, and reconnects if it is closed before `end`.
async fn use_connection(endpoint: String, call: Call, end: Instant, counts: Arc<Counts>) {
    while Instant::now() < end {
        let Ok(connection) = Connection::open(&endpoint, ADDRESS).await else {
            sleep(BACKOFF).await;
            continue;
        };
        let mut callers = JoinSet::new();
        for _ in 0..call.callers / CONNECTIONS {
            callers.spawn(repeat(connection.clone(), call.clone(), end, Arc::clone(&counts)));
        }
        callers.join_all().await;
    }
}

/// Repeats a call until `end`, or until the connection is closed.
async fn repeat(connection: Connection, call: Call, end: Instant, counts: Arc<Counts>) {
    while Instant::now() < end {
        let Err(error) = connection.exchange(&call.method, call.body.clone(), |_| {}).await else {
            counts.succeeded.fetch_add(1, Ordering::Relaxed);
            continue;
        };
        counts.failed.fetch_add(1, Ordering::Relaxed);
        sleep(BACKOFF).await;
        if error.downcast_ref::<h2::Error>().is_some_and(|error| error.is_go_away() || error.is_io()) {
            return;
        }
    }
}
