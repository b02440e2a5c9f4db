//! Loads shaped like those of the Kubernetes API server, through etcd's protocol.
//!
//! - `txns`: updates of objects with 1 to 10 KiB of binary data: compare the mod revision, put, or else get. Clients
//!   update separate objects, so there are no conflicts.
//! - `lists`: all objects in pages of 500, at the revision of the first page, without concurrent writes. An operation
//!   is a key; the latency is that of a page.
//! - `large-lists`: like `lists`, with ten times as many objects of 1,000 bytes. All pages of a turn are read
//!   at one revision, after which a tenth of the objects have changed. One writer changes 100 more per second.
//!   The costs include these writes.
//! - `watches`: 1,000 watchers of one prefix, and one writer of 256-byte values with one put in flight. An operation is
//!   a delivered event; its latency starts when the put is sent. A turn lasts until all events are delivered.

use std::ops::RangeInclusive;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::{StreamExt, stream};
use hdrhistogram::Histogram;
use lograft::proto::etcd::etcdserverpb::{self as pb, compare, request_op, response_op, watch_request};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout_at};
use tonic::Streaming;
use tonic::codegen::http::uri::PathAndQuery;

use crate::support::Node;
use crate::support::etcd::Etcd;
use crate::{CONNECTIONS, Turn};

pub(crate) const OBJECT_BYTES: RangeInclusive<usize> = 1 << 10..=10 << 10;
const OBJECTS: &str = "/registry/pods/";
const PAGE_KEYS: i64 = 500;
/// The objects of the large lists.
const SECRETS: &str = "/registry/secrets/";
const SECRET_BYTES: usize = 1000;
/// The writer beside the large lists is paced, so that both stores get the same writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
const WATCHED: &str = "/registry/events/";
const WATCHERS: usize = 1000;
const EVENT_BYTES: usize = 256;
/// How long a fill waits for one write, and a turn for its last event.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The measurements of one or more clients.
pub(crate) struct Tally {
    operations: u64,
    pub(crate) failed: u64,
    latencies_us: Histogram<u64>,
    elapsed: Duration,
}

impl Tally {
    pub(crate) fn new() -> Self {
        let latencies_us = Histogram::new(3).expect("a valid precision");
        Self { operations: 0, failed: 0, latencies_us, elapsed: Duration::ZERO }
    }

    pub(crate) fn record(&mut self, operations: usize, latency: Duration) {
        self.operations += operations as u64;
        self.latencies_us.record(latency.as_micros() as u64).expect("the histogram grows");
    }

    /// Waits for all clients, and adds up their tallies.
    pub(crate) async fn sum(clients: JoinSet<Self>, started: Instant) -> Self {
        let tallies = clients.join_all().await;
        let mut sum = Self { elapsed: started.elapsed(), ..Self::new() };
        for tally in tallies {
            sum.operations += tally.operations;
            sum.failed += tally.failed;
            sum.latencies_us.add(tally.latencies_us).expect("the histogram grows");
        }
        sum
    }

    pub(crate) fn latency_ms(&self, quantile: f64) -> f64 {
        self.latencies_us.value_at_quantile(quantile) as f64 / 1000.0
    }

    pub(crate) fn into_turn(self, leader: usize) -> Turn {
        Turn {
            operations: self.operations,
            per_second: self.operations as f64 / self.elapsed.as_secs_f64(),
            p99_ms: self.latency_ms(0.99),
            failed: self.failed,
            leader,
        }
    }
}

/// Returns one connection for each client. Clients share [`CONNECTIONS`].
pub(crate) async fn connect(endpoint: &str, clients: usize) -> Vec<Etcd> {
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS.min(clients) {
        connections.push(Etcd::dial(endpoint).await.expect("the node listens"));
    }
    connections.into_iter().cycle().take(clients).collect()
}

pub(crate) fn object_key(object: u64) -> Bytes {
    format!("{OBJECTS}default/pod-{object:010}").into()
}

fn random_value(size_bytes: RangeInclusive<usize>) -> Bytes {
    static RANDOM: LazyLock<Bytes> = LazyLock::new(|| (0..1 << 20).map(|_| rand::random::<u8>()).collect());
    let start = rand::random_range(0..RANDOM.len() - size_bytes.end());
    RANDOM.slice(start..start + rand::random_range(size_bytes))
}

/// The end of the range of a prefix that ends in a slash.
fn prefix_end(prefix: &str) -> Bytes {
    format!("{}0", prefix.trim_end_matches('/')).into()
}

/// Writes the objects, and retries writes that fail.
pub(crate) async fn fill(endpoint: &str, objects: u64, size_bytes: RangeInclusive<usize>) {
    const WRITERS: usize = 64;
    let mut writers = JoinSet::new();
    for (first, etcd) in (0..).zip(connect(endpoint, WRITERS).await) {
        let size_bytes = size_bytes.clone();
        writers.spawn(async move {
            for object in (first..objects).step_by(WRITERS) {
                let key = object_key(object);
                let value = random_value(size_bytes.clone());
                let put = pb::PutRequest { key, value, ..Default::default() };
                let started = Instant::now();
                while let Err(error) = etcd.put(put.clone()).await {
                    assert!(started.elapsed() < TIMEOUT, "the fill failed: {error}");
                    sleep(Duration::from_millis(100)).await;
                }
            }
        });
    }
    writers.join_all().await;
}

fn all_objects() -> pb::RangeRequest {
    pb::RangeRequest { key: OBJECTS.into(), range_end: prefix_end(OBJECTS), ..Default::default() }
}

fn update(key: &Bytes, mod_revision: i64) -> pb::TxnRequest {
    let is_unchanged = pb::Compare {
        key: key.clone(),
        target: compare::CompareTarget::Mod.into(),
        result: compare::CompareResult::Equal.into(),
        target_union: Some(compare::TargetUnion::ModRevision(mod_revision)),
        ..Default::default()
    };
    let put = pb::PutRequest { key: key.clone(), value: random_value(OBJECT_BYTES), ..Default::default() };
    let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
    pb::TxnRequest {
        compare: vec![is_unchanged],
        success: vec![pb::RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
        failure: vec![pb::RequestOp { request: Some(request_op::Request::RequestRange(get)) }],
    }
}

pub(crate) async fn txns(endpoint: &str, clients: usize, duration: Duration) -> Tally {
    let connections = connect(endpoint, clients).await;
    let listed = connections[0].range(pb::RangeRequest { keys_only: true, ..all_objects() }).await;
    let objects = listed.expect("the objects are listed").kvs;
    assert!(objects.len() >= clients, "every client needs an object: raise --keys");
    let mut tasks = JoinSet::new();
    let started = Instant::now();
    for (client, etcd) in connections.into_iter().enumerate() {
        let mut own: Vec<_> = objects.iter().skip(client).step_by(clients).cloned().collect();
        tasks.spawn(async move {
            let mut tally = Tally::new();
            for index in (0..own.len()).cycle().take_while(|_| started.elapsed() < duration) {
                let object = &mut own[index];
                let txn = update(&object.key, object.mod_revision);
                let sent = Instant::now();
                let path = PathAndQuery::from_static("/etcdserverpb.KV/Txn");
                match etcd.0.call_path::<pb::TxnResponse>(path, txn).await {
                    Ok(response) if response.succeeded => {
                        tally.record(1, sent.elapsed());
                        object.mod_revision = response.header.expect("a header").revision;
                    }
                    // An earlier update that reported an error was applied after all.
                    Ok(response) => {
                        tally.failed += 1;
                        if let Some(response_op::Response::ResponseRange(got)) =
                            &response.responses[0].response
                        {
                            object.mod_revision = got.kvs[0].mod_revision;
                        }
                    }
                    Err(_) => tally.failed += 1,
                }
            }
            tally
        });
    }
    Tally::sum(tasks, started).await
}

pub(crate) async fn lists(endpoint: &str, clients: usize, duration: Duration) -> Tally {
    list_pages(endpoint, all_objects(), clients, duration).await
}

fn put_secret(object: u64) -> pb::PutRequest {
    let key = format!("{SECRETS}default/secret-{object:010}").into();
    pb::PutRequest { key, value: random_value(SECRET_BYTES..=SECRET_BYTES), ..Default::default() }
}

/// Writes every `step`th object of the large lists, in transactions of 100.
pub(crate) async fn write_secrets(endpoint: &str, objects: u64, step: usize) {
    let etcd = Etcd::dial(endpoint).await.expect("the node listens");
    let put =
        |object: &u64| pb::RequestOp { request: Some(request_op::Request::RequestPut(put_secret(*object))) };
    let written: Vec<u64> = (0..objects).step_by(step).collect();
    for batch in written.chunks(100) {
        let txn = pb::TxnRequest { success: batch.iter().map(put).collect(), ..Default::default() };
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Txn");
        etcd.0.call_path::<pb::TxnResponse>(path, txn).await.expect("the objects are written");
    }
}

pub(crate) async fn large_lists(endpoint: &str, objects: u64, clients: usize, duration: Duration) -> Tally {
    let writer = Etcd::dial(endpoint).await.expect("the node listens");
    let written = writer.put(put_secret(0)).await.expect("an object is written");
    let revision = written.header.expect("a header").revision;
    write_secrets(endpoint, objects, 10).await;

    let write = async {
        let started = Instant::now();
        let mut ticks = interval(WRITE_INTERVAL);
        let mut failed = 0_u64;
        while started.elapsed() < duration {
            ticks.tick().await;
            let put = put_secret(rand::random_range(0..objects));
            failed += u64::from(writer.put(put).await.is_err());
        }
        failed
    };
    let range = pb::RangeRequest {
        key: SECRETS.into(),
        range_end: prefix_end(SECRETS),
        revision,
        ..Default::default()
    };
    let (mut tally, failed_writes) = tokio::join!(list_pages(endpoint, range, clients, duration), write);
    tally.failed += failed_writes;
    tally
}

/// Lists a range repeatedly. If it has no revision, each list continues at that of its first page.
async fn list_pages(endpoint: &str, range: pb::RangeRequest, clients: usize, duration: Duration) -> Tally {
    let connections = connect(endpoint, clients).await;
    let mut tasks = JoinSet::new();
    let started = Instant::now();
    for etcd in connections {
        let first_page = pb::RangeRequest { limit: PAGE_KEYS, ..range.clone() };
        tasks.spawn(async move {
            let mut tally = Tally::new();
            let mut request = first_page.clone();
            while started.elapsed() < duration {
                let sent = Instant::now();
                let Ok(page) = etcd.range(request.clone()).await else {
                    tally.failed += 1;
                    request = first_page.clone();
                    continue;
                };
                tally.record(page.kvs.len(), sent.elapsed());
                let Some(last) = page.kvs.last().filter(|_| page.more) else {
                    request = first_page.clone();
                    continue;
                };
                request.key = [&last.key[..], &[0]].concat().into();
                if request.revision == 0 {
                    request.revision = page.header.expect("a header").revision;
                }
            }
            tally
        });
    }
    Tally::sum(tasks, started).await
}

/// Creates watchers on one stream, as etcd's client does.
async fn open_watchers(Etcd(etcd): Etcd, watchers: usize) -> Streaming<pb::WatchResponse> {
    let create =
        pb::WatchCreateRequest { key: WATCHED.into(), range_end: prefix_end(WATCHED), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let requests = stream::iter(vec![create; watchers]).chain(stream::pending());
    let mut responses =
        etcd.open::<_, pb::WatchResponse>("Watch/Watch", requests).await.expect("the stream opens");
    for _ in 0..watchers {
        let response = responses.message().await.expect("the stream is open").expect("a response");
        assert!(response.created && !response.canceled, "a watcher was not created: {response:?}");
    }
    responses
}

/// Receives events until each watcher has seen the empty value that ends the turn. One that does not has failed.
async fn receive(
    mut responses: Streaming<pb::WatchResponse>,
    mut watchers: usize,
    started: Instant,
    deadline: Instant,
) -> Tally {
    let mut tally = Tally::new();
    while watchers > 0
        && let Ok(Ok(Some(response))) = timeout_at(deadline, responses.message()).await
    {
        let received = started.elapsed();
        if response.canceled {
            tally.failed += 1;
            watchers -= 1;
        }
        for mut value in response.events.into_iter().filter_map(|event| Some(event.kv?.value)) {
            match value.try_get_u64() {
                Ok(sent_us) => tally.record(1, received.saturating_sub(Duration::from_micros(sent_us))),
                Err(_) => watchers -= 1,
            }
        }
    }
    tally.failed += watchers as u64;
    tally
}

pub(crate) async fn watches(endpoint: &str, duration: Duration) -> Tally {
    let mut streams = Vec::new();
    let watchers = WATCHERS / CONNECTIONS;
    for etcd in connect(endpoint, CONNECTIONS).await {
        streams.push(open_watchers(etcd, watchers).await);
    }
    // Its own connection, so that the responses to its puts do not queue behind events.
    let writer = Etcd::dial(endpoint).await.expect("the node listens");
    let mut tasks = JoinSet::new();
    let started = Instant::now();
    for responses in streams {
        tasks.spawn(receive(responses, watchers, started, started + duration + TIMEOUT));
    }
    tasks.spawn(async move {
        let put = |key: u32, value: Vec<u8>| {
            let key = format!("{WATCHED}{key}").into();
            writer.put(pb::PutRequest { key, value: value.into(), ..Default::default() })
        };
        let mut tally = Tally::new();
        for key in (0..100).cycle().take_while(|_| started.elapsed() < duration) {
            let mut value = (started.elapsed().as_micros() as u64).to_be_bytes().to_vec();
            value.resize(EVENT_BYTES, 0);
            tally.failed += u64::from(put(key, value).await.is_err());
        }
        put(0, Vec::new()).await.expect("the last value is written");
        tally
    });
    Tally::sum(tasks, started).await
}
