//! Watches deliver each change exactly once and in order, through every node.

use lograft::proto::v1;
use lograft::proto::v1::history_client::HistoryClient;
use lograft_harness::TIMEOUT;
use lograft_harness::copy::Copy;
use lograft_harness::http::{Request, Response};
use lograft_harness::in_process::{Cluster, Node};
use serde_json::Value;
use tokio::time::timeout;

use super::snapshots::{fill, small_files};

const PREFIX: &str = "w/";

fn request(from_revision: u64) -> v1::WatchRequest {
    v1::WatchRequest { prefix: PREFIX.to_owned(), from_revision, ..Default::default() }
}

/// Sets, deletes and changes several keys at once, through all nodes. Returns the last revision.
async fn change(nodes: &[&Node], name: &str) -> u64 {
    let mut last = 0;
    for round in 0..12 {
        let node = nodes[round % nodes.len()];
        node.set(&format!("{PREFIX}{}", round % 5), &format!("{name} {round}")).await.expect("set");
        let txn = format!(
            r#"{{"success":[{{"delete":{{"key":"{PREFIX}{}"}}}},{{"set":{{"key":"{PREFIX}{name}","value":"{round}"}}}}]}}"#,
            (round + 2) % 5
        );
        let (status, body) = node.http("POST", "/v1/txn", &txn).await;
        assert_eq!(status, 200, "{body}");
        let answer: Value = serde_json::from_str(&body).expect("JSON");
        last = answer["header"]["revision"].as_u64().expect("a revision");
    }
    last
}

/// Opens a watch over HTTP/1.0, in which the event stream is not chunked.
async fn listen(node: &Node, last_event_id: u64) -> Response {
    let request = Request::new("GET", &format!("/v1/watch?prefix={PREFIX}")).http10();
    request.headers([format!("Last-Event-ID: {last_event_id}")]).send(node.client_port).await
}

/// Reads events up to revision `last`. Returns the revision of each.
async fn read_events(events: &mut Response, last: u64) -> Vec<u64> {
    let mut revisions = Vec::new();
    while revisions.last().is_none_or(|revision| *revision < last) {
        let Some(data) = events.event().await.expect("the watch continues").remove("data") else { continue };
        let document: Value = serde_json::from_str(&data).expect("JSON");
        let events = document["events"].as_array().expect("events").clone();
        revisions
            .extend(events.iter().map(|event| event["kv"]["mod_revision"].as_u64().expect("a revision")));
    }
    revisions
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_sends_every_change_once_and_in_order() {
    let cluster = Cluster::three().await;
    let begin = cluster.nodes[0].set("before", "").await.expect("set").header.expect("a header").revision;
    let mut watches = Vec::new();
    for node in &cluster.nodes {
        // These watches start before the writes. A second set starts after them, from the same revision.
        watches.push(node.kv().watch(request(begin + 1)).await.expect("a watch").into_inner());
    }
    let last = change(&cluster.nodes.iter().collect::<Vec<_>>(), "first").await;
    for node in &cluster.nodes {
        watches.push(node.kv().watch(request(begin + 1)).await.expect("a watch").into_inner());
    }
    let expected = cluster.nodes[0].contents(PREFIX).await;
    for watch in &mut watches {
        let mut copy = Copy { complete: begin, ..Copy::default() };
        while copy.complete < last {
            let response =
                timeout(TIMEOUT, watch.message()).await.expect("a response").expect("the watch continues");
            copy.apply(response.expect("the watch continues"));
        }
        assert_eq!((&copy.keys, copy.diffs), (&expected, 0));
    }
    let mut received = Vec::new();
    for node in &cluster.nodes {
        received.push(read_events(&mut listen(node, begin).await, last).await);
    }
    assert!(received[0].is_sorted() && received[0].first() == Some(&(begin + 1)), "{received:?}");
    assert!(received.iter().all(|revisions| *revisions == received[0]), "{received:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_receives_every_change_when_its_node_installs_a_snapshot() {
    assert_eq!(watch_through_an_install(false).await.diffs, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_receives_a_diff_when_its_node_installs_a_compacted_snapshot() {
    assert!(watch_through_an_install(true).await.diffs > 0, "expected a coalesced response");
}

/// Watches changes that a node receives only through a snapshot. Returns the watcher's copy, which must be complete.
async fn watch_through_an_install(is_compacted: bool) -> Copy {
    let mut cluster = Cluster::adjusted(3, 3, &[], small_files).await;
    let begin = change(&cluster.nodes.iter().collect::<Vec<_>>(), "early").await;
    let mut copy = Copy { keys: cluster.nodes[0].contents(PREFIX).await, complete: begin, ..Copy::default() };
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    cluster.stop(away).await;
    let node = &cluster.nodes[leader];
    let revision = change(&[node], "late").await;
    if is_compacted {
        let url = format!("http://127.0.0.1:{}", node.client_port);
        let mut history = HistoryClient::connect(url).await.expect("a connection");
        history.compact(v1::CompactRequest { revision }).await.expect("a compaction");
    }
    fill(node).await;
    let last = node.set("w/last", "").await.expect("set").header.expect("a header").revision;
    cluster.nodes[away].start().await;
    // The restarted node may not have reached the watch's start revision yet.
    let mut watch = cluster.nodes[away].kv().watch(request(begin + 1)).await.expect("a watch").into_inner();
    while copy.complete < last {
        let response =
            timeout(TIMEOUT, watch.message()).await.expect("a response").expect("the watch continues");
        copy.apply(response.expect("the watch continues"));
    }
    assert_eq!(copy.keys, cluster.nodes[away].contents(PREFIX).await);
    copy
}
