//! Keys with a TTL, through gRPC, HTTP and the client.

use std::time::Duration;

use futures_util::future::try_join_all;
use lograft::client::{Client, Options, RawClient, Reason, Ttl};
use lograft::proto::v1;
use lograft_harness::in_process::Cluster;
use lograft_harness::{TIMEOUT, until};
use tokio::time::Instant;

use super::snapshots::{fill, small_files};

const HOUR: Duration = Duration::from_secs(3600);

fn connect(cluster: &Cluster) -> Client {
    let options = Options { endpoints: cluster.endpoints(), command_timeout: TIMEOUT, ..Options::default() };
    RawClient::new(&options).expect("valid endpoints").into()
}

async fn lease_ttls_ms(client: &Client) -> Vec<u64> {
    let list = client.raw().leases(v1::LeaseListRequest::default()).await.expect("a list");
    list.leases.iter().map(|lease| lease.ttl_ms).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_with_a_ttl_leave_the_lease_limit_to_grants() {
    let cluster = Cluster::start(1, &[("max-leases", "1")]).await;
    let client = connect(&cluster);
    // Concurrent writes share a pipeline.
    try_join_all((0..100).map(|_| client.set("a", "").ttl(HOUR).into_future())).await.unwrap();
    assert_eq!(lease_ttls_ms(&client).await, [3_600_000]);
    client.txn().set_with_ttl("c", "", HOUR).set_with_ttl("d", "", HOUR).await.unwrap();

    let node = &cluster.nodes[0];
    assert_eq!(node.http("POST", "/v1/leases?ttl_ms=3600000", "").await.0, 200);
    assert_eq!(node.http("POST", "/v1/leases?ttl_ms=3600000", "").await.0, 429);
    assert_eq!(node.status().await.unwrap().leases, 1);

    let lease = client.get("a").await.unwrap().unwrap().lease().unwrap();
    assert_eq!(client.set("b", "").lease(lease).await.unwrap_err().reason(), Some(Reason::LeaseFull));

    client.delete("a").await.unwrap();
    client.set("b", "").ttl(HOUR).if_absent().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guard_that_the_clients_of_0_6_send_with_a_ttl_is_accepted() {
    let cluster = Cluster::start(1, &[]).await;
    let client = connect(&cluster);
    let set = v1::SetRequest {
        key: "a".to_owned(),
        ttl_ms: Some(3_600_000),
        lease: u64::MAX,
        keep_lease: true,
        ..Default::default()
    };
    cluster.nodes[0].kv().set(set).await.unwrap();
    assert_eq!(lease_ttls_ms(&client).await, [3_600_000]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_takes_a_ttl_as_a_duration_or_in_milliseconds() {
    let cluster = Cluster::start(1, &[]).await;
    let client = connect(&cluster);
    let txn = r#"{"success":[{"set":{"key":"k","value":"up","ttl_ms":900000}}]}"#;
    for (method, path, body, status, ttl_ms) in [
        ("PUT", "/v1/kv/k?ttl=10m", "up", 200, 600_000),
        ("PUT", "/v1/kv/k?ttl=60", "up", 400, 600_000),
        ("PUT", "/v1/kv/k?ttl=0s", "up", 400, 600_000),
        ("PUT", "/v1/kv/k?ttl=1s&ttl_ms=1000", "up", 400, 600_000),
        ("PUT", "/v1/kv/k?ttl=1h&if_mod_revision=0", "up", 412, 600_000),
        ("POST", "/v1/txn", txn, 200, 900_000),
        ("PUT", "/v1/kv/k?ttl_ms=700000&keep_value", "", 200, 700_000),
    ] {
        let response = cluster.nodes[0].http(method, path, body).await;
        assert_eq!(response.0, status, "{path}: {response:?}");
        assert_eq!(lease_ttls_ms(&client).await, [ttl_ms], "{path}");
    }
    assert_eq!(client.get("k").await.unwrap().unwrap().value(), b"up");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ttl_survives_retries_snapshots_and_restarts() {
    let mut cluster = Cluster::adjusted(3, 3, &[], small_files).await;
    let client = connect(&cluster);
    let away = (cluster.leader().await + 1) % 3;
    cluster.stop(away).await;
    let request = v1::SetRequest {
        key: "long".to_owned(),
        ttl_ms: Some(3_600_000),
        prev_kv: true,
        request_id: "once".to_owned(),
        ..Default::default()
    };
    cluster.nodes[(away + 1) % 3].kv().set(request.clone()).await.unwrap();
    fill(&cluster.nodes[(away + 1) % 3]).await;
    cluster.nodes[away].start().await;

    client.set("short", "").ttl(Duration::from_secs(3)).await.unwrap();
    for index in 0..3 {
        cluster.stop(index).await;
        cluster.nodes[index].start().await;
        assert_eq!(client.raw().set(request.clone()).await.unwrap().prev_kv, None, "it was applied twice");
    }
    cluster.nodes[away].eventually_gets("short", |value| value.is_none()).await;
    assert_eq!(lease_ttls_ms(&client).await, [3_600_000]);

    client.set("long", "forever").await.unwrap();
    for node in &cluster.nodes {
        let (status, leases) = node.http("GET", "/v1/leases", "").await;
        assert!(status == 200 && !leases.contains("ttl_ms"), "{leases}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_by_name_restarts_the_ttl_without_a_change_and_survives_its_leader() {
    let cluster = Cluster::three().await;
    let client = connect(&cluster);
    let revision = client.set("a b/1", "").ttl(HOUR).await.unwrap();
    let left = async || match client.ttl("a b/1").await.unwrap() {
        Ttl::Left(left) => left,
        other => panic!("{other:?}"),
    };
    until("the TTL has run for a while", async || left().await < HOUR - Duration::from_secs(2)).await;

    let leader = cluster.leader().await;
    let renewed_at = Instant::now();
    let (status, body) = cluster.nodes[(leader + 1) % 3].http("POST", "/v1/ttl/a%20b/1", "").await;
    assert!(status == 200 && body.contains(r#""ttl_ms":3600000"#), "{body}");
    cluster.nodes[leader].kill();
    assert!(left().await + renewed_at.elapsed() >= HOUR);
    assert_eq!(client.set("permanent", "").await, Ok(revision + 1), "the renewal took no revision");

    for (method, key, status) in
        [("GET", "permanent", 200), ("POST", "permanent", 412), ("GET", "missing", 404)]
    {
        let response = cluster.nodes[(leader + 1) % 3].http(method, &format!("/v1/ttl/{key}"), "").await;
        assert_eq!(response.0, status, "{method} {key}: {response:?}");
    }
}
