//! A node's memory stays bounded when clients send incomplete requests or do not read responses.

use std::convert::Infallible;
use std::time::Duration;

use axum::http;
use bytes::Bytes;
use lograft::proto::v1;
use lograft_harness::process::{Cluster, Node};
use lograft_harness::{TIMEOUT, pause};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::Channel;

const MIB: usize = 1 << 20;

/// The memory limit: a port's request and response budgets, network buffers, and the node's baseline. Without the
/// budgets, each test would need at least 1 GiB.
const MAX_BYTES: u64 = 320 << 20;

const CONNECTIONS: usize = 8;
const REQUESTS_EACH: usize = 128;

/// The length prefix of a gRPC message of this size.
fn prefix(message_bytes: usize) -> Vec<u8> {
    let length = u32::try_from(message_bytes).expect("small").to_be_bytes();
    [&[0][..], &length].concat()
}

fn request(node: &Node, method: &str, body: Body) -> http::Request<Body> {
    http::Request::post(format!("http://127.0.0.1:{}/lograft.v1.{method}", node.client_port))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(body)
        .expect("a request")
}

async fn call(
    mut channel: Channel,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, tonic::transport::Error> {
    std::future::poll_fn(|context| channel.poll_ready(context)).await?;
    channel.call(request).await
}

/// Waits until all requests have a response, and watches the node's memory meanwhile. Returns its peak, and the
/// responses.
async fn watch<T: 'static>(node: &Node, mut requests: JoinSet<T>) -> (u64, Vec<T>) {
    let begun = Instant::now();
    let mut peak = 0;
    let mut done = Vec::new();
    loop {
        peak = peak.max(node.anonymous_bytes());
        assert!(peak < MAX_BYTES, "{} MiB after {} of the responses", peak >> 20, done.len());
        while let Some(response) = requests.try_join_next() {
            done.push(response.expect("no panic"));
        }
        if requests.is_empty() {
            println!("{} MiB at most after {} responses", peak >> 20, done.len());
            return (peak, done);
        }
        assert!(begun.elapsed() < 2 * TIMEOUT, "{} requests never get a response", requests.len());
        pause().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn half_sent_requests_take_little_memory_and_end_in_time() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let half = Bytes::from([prefix(MIB + MIB / 4), vec![b'x'; MIB]].concat());
    let mut requests = JoinSet::new();
    for _ in 0..CONNECTIONS {
        let channel = node.channel().await.expect("a connection");
        for _ in 0..REQUESTS_EACH {
            let body = tokio_stream::iter([Ok::<_, Infallible>(half.clone())]).chain(tokio_stream::pending());
            let request = request(node, "Kv/Set", Body::new(axum::body::Body::from_stream(body)));
            let channel = channel.clone();
            requests.spawn(async move {
                let response = call(channel, request).await.expect("a response");
                response.headers().get("grpc-status").map(|code| code.as_bytes().to_vec())
            });
        }
    }
    let (_, codes) = watch(node, requests).await;
    for code in codes {
        // RESOURCE_EXHAUSTED or DEADLINE_EXCEEDED
        assert!(matches!(code.as_deref(), Some(b"8" | b"4")), "{code:?}");
    }
    node.set("k", "v").await.expect("the node serves");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn unread_responses_take_little_memory() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    for key in ["a", "b", "c"] {
        node.set(key, &"x".repeat(MIB - 1024)).await.expect("set");
    }
    let list = v1::ListRequest::default().encode_to_vec();
    let message = Bytes::from([prefix(list.len()), list].concat());
    let mut requests = JoinSet::new();
    for _ in 0..CONNECTIONS {
        let channel = node.channel().await.expect("a connection");
        for _ in 0..REQUESTS_EACH {
            let request = request(node, "Kv/List", Body::new(axum::body::Body::from(message.clone())));
            let channel = channel.clone();
            requests.spawn(async move { call(channel, request).await.expect("a response") });
        }
    }
    let (_, unread) = watch(node, requests).await;
    let refused = unread.iter().filter(|response| response.headers().contains_key("grpc-status")).count();
    println!("{refused} of {} refused", unread.len());
    // A client that reads its responses is served, although the stalled clients hold their full memory quota.
    node.set("k", "v").await.expect("the node serves");
    let mut kv = node.kv().await.expect("a connection");
    assert_eq!(
        kv.list(v1::ListRequest { limit: 1, ..Default::default() })
            .await
            .expect("listed")
            .into_inner()
            .kvs
            .len(),
        1
    );
    drop(unread);
    let begun = Instant::now();
    while node.anonymous_bytes() > MAX_BYTES / 2 {
        assert!(begun.elapsed() < TIMEOUT + Duration::from_secs(60), "the memory was not released");
        pause().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn large_pages_shrink_to_ordinary_ones_before_they_exceed_the_memory_limit() {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].add_flags(&[("memory-limit", "128MiB")]);
    let cluster = cluster.started().await;
    let node = &cluster.nodes[0];
    let client = lograft::client::Client::from(cluster.lograft());
    let mut revision = 0;
    for batch in 0..200 {
        let txn = (0..100).fold(client.txn(), |txn, key| txn.set(format!("{batch}/{key}"), "v"));
        revision = txn.await.expect("a write").revision();
    }

    let mut requests = JoinSet::new();
    for number in 0..160 {
        let mut kv = node.kv().await.expect("a connection");
        let list =
            v1::ListRequest { large_page: true, revision: revision * (number % 2), ..Default::default() };
        requests.spawn(async move { kv.list(list).await.map(|page| page.into_inner().kvs.len()) });
    }
    let (peak, pages) = watch(node, requests).await;
    assert!(peak < 128 << 20, "{} MiB", peak >> 20);
    let sizes: Vec<_> = pages.into_iter().flatten().collect();
    assert!(sizes.iter().all(|keys| *keys >= 1000) && sizes.iter().any(|keys| *keys > 1000), "{sizes:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn unread_watches_take_little_memory_and_block_no_other_client() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let all = v1::WatchRequest { initial: true, prev_kv: true, ..Default::default() }.encode_to_vec();
    let message = Bytes::from([prefix(all.len()), all].concat());
    let mut requests = JoinSet::new();
    for _ in 0..CONNECTIONS {
        let channel = node.channel().await.expect("a connection");
        for _ in 0..REQUESTS_EACH {
            let request = request(node, "Kv/Watch", Body::new(axum::body::Body::from(message.clone())));
            let channel = channel.clone();
            requests.spawn(async move { call(channel, request).await.expect("a response") });
        }
    }
    let (_, unread) = watch(node, requests).await;
    assert!(
        unread.iter().all(|response| !response.headers().contains_key("grpc-status")),
        "all watches must have started"
    );
    let mut peak = 0;
    for _ in 0..40 {
        node.set("k", &"x".repeat(MIB - 1024)).await.expect("unread watches do not block writes");
        peak = peak.max(node.anonymous_bytes());
    }
    println!("{} MiB at most with {} watches", peak >> 20, unread.len());
    assert!(peak < MAX_BYTES, "{} MiB", peak >> 20);
    // Other clients are served, although the unread watches hold their full memory quota.
    assert_eq!(node.get("k").await.expect("a read").map(|value| value.len()), Some(MIB - 1024));
    let last = node.set("other", "small").await.expect("set").header.expect("a header").revision;
    let request = v1::WatchRequest { key: "other".to_owned(), from_revision: last, ..Default::default() };
    let watch = node.kv().await.expect("a connection").watch(request).await;
    let received = tokio::time::timeout(TIMEOUT, watch.expect("a watch").into_inner().message()).await;
    let received = received
        .expect("the event arrives promptly")
        .expect("the watch continues")
        .expect("the watch continues");
    assert_eq!((received.events.len(), received.complete_revision), (1, last));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn an_idle_watch_keeps_no_memory_of_its_last_response() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    node.set("k", &"x".repeat(MIB - 1024)).await.expect("set");
    let mut kv = node.kv().await.expect("a connection");
    let mut watches = Vec::new();
    for _ in 0..400 {
        let request = v1::WatchRequest { initial: true, ..Default::default() };
        let mut watch = kv.watch(request).await.expect("a watch").into_inner();
        while watch.message().await.expect("no error").expect("the watch continues").events.is_empty() {}
        watches.push(watch);
    }
    assert!(node.anonymous_bytes() < MAX_BYTES, "{} MiB", node.anonymous_bytes() >> 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn keep_alives_that_wait_take_little_memory() {
    // Without a quorum, each keep-alive waits until it times out.
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[0].set("k", "v").await.expect("a first write confirms that auth is disabled");
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    let node = &cluster.nodes[0];
    let one = v1::KeepAliveRequest { id: 7 }.encode_to_vec();
    let burst = Bytes::from([prefix(one.len()), one].concat().repeat(64));
    let channel = node.channel().await.expect("a connection");
    let mut requests = JoinSet::new();
    for _ in 0..1500 {
        let request = request(node, "Lease/KeepAlive", Body::new(axum::body::Body::from(burst.clone())));
        let channel = channel.clone();
        requests.spawn(async move {
            let response = call(channel, request).await.expect("a response");
            drop(axum::body::to_bytes(axum::body::Body::new(response.into_body()), MIB).await);
        });
    }
    watch(node, requests).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn writes_that_wait_for_a_leader_take_little_memory() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[0].set("k", "v").await.expect("a first write confirms that auth is disabled");
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    let node = &cluster.nodes[0];
    let set = v1::SetRequest { key: "k".to_owned(), value: "x".repeat(MIB), ..Default::default() };
    let message = Bytes::from([prefix(set.encoded_len()), set.encode_to_vec()].concat());
    let mut requests = JoinSet::new();
    for _ in 0..CONNECTIONS {
        let channel = node.channel().await.expect("a connection");
        for _ in 0..REQUESTS_EACH {
            let request = request(node, "Kv/Set", Body::new(axum::body::Body::from(message.clone())));
            let channel = channel.clone();
            requests.spawn(async move { drop(call(channel, request).await.expect("a response")) });
        }
    }
    watch(node, requests).await;
}
