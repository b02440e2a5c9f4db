//! Leases and request ids work through every node and survive leader changes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use lograft::client::{Client, Options, RawClient};
use lograft::proto::v1;
use lograft_harness::in_process::Cluster;
use lograft_harness::{TIMEOUT, pause};
use tokio::time::Instant;

use super::snapshots::{fill, small_files};

fn client(cluster: &Cluster) -> RawClient {
    let endpoints = cluster.endpoints();
    let options = Options { endpoints, command_timeout: TIMEOUT, ..Options::default() };
    RawClient::new(&options).expect("valid endpoints")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_lease_survives_leader_changes() {
    let mut cluster = Cluster::three().await;
    let client = client(&cluster);
    // The TTL is much longer than an election, and much shorter than the test.
    let ttl = Duration::from_secs(4);
    let lease = Client::from(client.clone()).lease(ttl).await.expect("a lease");
    let set = v1::SetRequest { key: "worker".to_owned(), lease: lease.id(), ..Default::default() };
    client.set(set).await.expect("set");
    let begun = Instant::now();
    while begun.elapsed() < 2 * ttl {
        let gone = cluster.leader().await;
        cluster.stop(gone).await;
        cluster.nodes[gone].start().await;
        // Without this, a slow machine could stop each leader before a renewal has reached it.
        let renewal = tokio::time::timeout(TIMEOUT, lease.valid_past(lease.until()));
        renewal.await.expect("the new leader renews the lease");
        assert!(lease.is_held(), "the lease must still be held");
    }
    for node in &cluster.nodes {
        assert!(node.get("worker").await.expect("get").is_some());
    }
    let ask = v1::TimeToLiveRequest { id: lease.id(), keys: true, ..Default::default() };
    let time = client.time_to_live(ask).await.expect("the lease exists");
    assert_eq!((time.ttl_ms, time.kvs[0].key.as_str()), (4000, "worker"));
    // Simulate a crash of the lease holder: keep-alives stop.
    lease.abandon();
    let last_kept = Instant::now();
    cluster.nodes[0].eventually_gets("worker", |value| value.is_none()).await;
    assert!(last_kept.elapsed() > ttl / 2, "the lease expired too soon after its last keep-alive");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_is_deduplicated_after_failovers_restarts_and_snapshots() {
    let mut cluster = Cluster::adjusted(3, 3, &[], small_files).await;
    let request = v1::SetRequest {
        key: "once".to_owned(),
        value: "first".to_owned(),
        prev_kv: true,
        request_id: "8e03978e".to_owned(),
        ..Default::default()
    };
    let first = cluster.nodes[0].kv().set(request.clone()).await.expect("set").into_inner();
    cluster.nodes[1].set("once", "second").await.expect("set");
    let away = (cluster.leader().await + 1) % 3;
    cluster.stop(away).await;
    fill(&cluster.nodes[(away + 1) % 3]).await;
    cluster.nodes[away].start().await;
    for index in 0..3 {
        cluster.stop(index).await;
        cluster.nodes[index].start().await;
        let again = client(&cluster).set(request.clone()).await.expect("set");
        let revision = |answer: &v1::SetResponse| answer.header.map(|header| header.revision);
        assert_eq!((revision(&again), &again.prev_kv), (revision(&first), &first.prev_kv));
        for node in &cluster.nodes {
            let begun = Instant::now();
            while !node.get("once").await.is_ok_and(|value| value.as_deref() == Some("second")) {
                assert!(begun.elapsed() < TIMEOUT, "the request was applied twice");
                pause().await;
            }
        }
    }
}

/// Opens so many unread watches that their responses exceed what one connection can buffer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_survives_beside_a_thousand_unread_watches() {
    let cluster = Cluster::start(1, &[]).await;
    let client = client(&cluster);
    let watches = stream::iter(0..1000).map(async |_| {
        let mut watch = client.watch(v1::WatchRequest { key: "k".to_owned(), ..Default::default() });
        watch.next().await.expect("the watch begins");
        watch
    });
    let _unread: Vec<_> = watches.buffer_unordered(20).collect().await;

    // A renewal behind those responses would never arrive, so the test waits for two, however long they take.
    let ttl = Duration::from_secs(12);
    let lease = Client::from(client.clone()).lease(ttl).await.expect("a lease");
    let mut renewals = BTreeSet::new();
    while renewals.len() < 3 {
        renewals.insert(lease.until());
        let set = v1::SetRequest { key: "k".to_owned(), value: "v".repeat(20_000), ..Default::default() };
        client.set(set).await.expect("the write succeeds");
        assert!(lease.is_held(), "the lease must still be held");
    }
}
