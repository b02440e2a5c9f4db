//! Nodes that are started as etcd.

use std::process::Command;

use lograft_fuzz_helpers::reference;
use lograft_fuzz_helpers::sized;
use lograft_harness::etcd::{Etcd, always, assert_fails, delete, next, prefix, put};
use lograft_harness::process::{Cluster, program, run};
use lograft_harness::until;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_proto::etcd::etcdserverpb::request_op::Request;
use lograft_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use tonic::Code;

pub(super) async fn start(count: usize, flags: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::new(count);
    for node in &mut cluster.nodes {
        node.add_flags(flags);
        node.start_as_etcd();
    }
    cluster.ready().await;
    cluster
}

pub(super) async fn members(etcd: &Etcd) -> Vec<pb::Member> {
    etcd.call::<pb::MemberListResponse>("Cluster/MemberList", pb::MemberListRequest { linearizable: true })
        .await
        .unwrap()
        .members
}

#[test]
fn only_a_program_that_is_called_etcd_takes_its_settings() {
    let dir = tempfile::tempdir().unwrap();
    let etcd = dir.path().join("etcd");
    std::os::unix::fs::symlink(program(), &etcd).unwrap();
    assert!(
        Command::new(etcd)
            .arg("-version")
            .output()
            .unwrap()
            .stdout
            .starts_with(b"etcd Version: 3.5.30\nlograft ")
    );
    let refused = Command::new(program())
        .args(["serve", "--name="])
        .env("ETCD_NAME", "a")
        .env("ETCD_PORT", "1")
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("read ETCD_NAME: run `lograft etcd`"),
        "{refused:?}"
    );
}

#[tokio::test]
async fn the_quota_refuses_writes_until_keys_are_deleted() {
    let cluster = start(3, &[("quota-backend-bytes", "100000")]).await;
    let follower = (cluster.leader().await + 1) % 3;
    let etcd = cluster.etcd(follower);
    let full = "etcdserver: mvcc: database space exceeded";
    let alarms = async || {
        etcd.list("none").await;
        etcd.call::<pb::AlarmResponse>("Maintenance/Alarm", pb::AlarmRequest::default()).await.unwrap().alarms
    };
    assert_fails(etcd.put("huge", &"v".repeat(100_001), 0).await, Code::ResourceExhausted, full);
    for key in ["a", "a", "a", "b"] {
        etcd.put(key, &"v".repeat(60_000), 0).await.unwrap();
    }
    assert_fails(etcd.put("c", "", 0).await, Code::ResourceExhausted, full);
    assert_eq!(cluster.nodes[follower].set("c", "").await.unwrap_err().code(), Code::FailedPrecondition);
    assert_eq!(alarms().await[0].alarm(), pb::AlarmType::Nospace);
    etcd.apply([delete("a")]).await;
    assert_eq!(alarms().await, []);
    etcd.put("c", "", 0).await.unwrap();
}

#[tokio::test]
async fn a_full_memory_is_announced_and_its_remedies_work() {
    let mut cluster = Cluster::new(1);
    let mut command = Command::new(program());
    command.arg("etcd").args(cluster.nodes[0].etcd_arguments()).env("LOGRAFT_MEMORY_LIMIT", "128MiB");
    cluster.nodes[0].start_as(command);
    cluster.ready().await;
    let node = &cluster.nodes[0];
    let etcd = cluster.etcd(0);
    let status = async || {
        etcd.call::<pb::StatusResponse>("Maintenance/Status", pb::StatusRequest::default()).await.unwrap()
    };
    until("the capacity is published", async || status().await.db_size_quota < 128 << 20).await;

    let value = "v".repeat(500_000);
    let mut keys = 0;
    while status().await.errors.is_empty() {
        etcd.put(&format!("k/{keys}"), &value, 0).await.unwrap();
        keys += 1;
    }
    let full = status().await;
    assert_eq!(full.db_size, full.db_size_quota);
    assert!(full.errors[0].contains("NOSPACE"), "{full:?}");
    let (_, findings) = node.doctor();
    assert!(findings.contains("delete keys") && findings.contains("that the memory leaves"), "{findings}");

    let (code, _, note) = run(&["history", "keep", "1GiB", "--endpoints", &node.endpoint()]);
    assert!(code == 0 && note.contains("leaves only"), "{note}");
    etcd.apply([delete("k/0")]).await;
    until("the alarm clears", async || status().await.errors.is_empty()).await;
}

#[tokio::test]
async fn the_history_is_compacted_automatically_also_with_auth() {
    let cluster = start(1, &[("auto-compaction-retention", "200ms")]).await;
    cluster.enable_auth().await;
    let etcd = cluster.etcd(0).with("token", &cluster.root_token);
    let revision = etcd.put("k", "old", 0).await.unwrap();
    etcd.put("k", "new", 0).await.unwrap();
    let old = async || etcd.range(pb::RangeRequest { revision, ..prefix("k") }).await;
    until("the revision is compacted", async || {
        old().await.is_err_and(|error| error.code() == Code::OutOfRange)
    })
    .await;
    assert_eq!(etcd.list("k").await[0].value, "new");
}

#[tokio::test]
async fn zero_max_txn_ops_allows_only_empty_transactions_but_all_other_calls() {
    let cluster = start(1, &[("max-txn-ops", "0")]).await;
    for (path, body, expected) in [
        ("/v3/kv/txn", r#"{"success":[{"request_range":{"key":"aw=="}}]}"#, 400),
        ("/v3/kv/txn", "{}", 200),
        ("/v3/kv/range", r#"{"key":"aw==","range_end":"bA=="}"#, 200),
    ] {
        assert_eq!(cluster.nodes[0].http("POST", path, body).await.0, expected, "{body}");
    }
}

#[tokio::test]
async fn a_transaction_may_have_max_txn_ops_and_survives_a_restart() {
    let mut cluster = start(1, &[("max-txn-ops", "10000")]).await;
    let puts = |count| always((0..count).map(|key| put(&format!("k{key}"), "")));
    cluster.etcd(0).txn(puts(10_000)).await.unwrap();
    assert_fails(
        cluster.etcd(0).txn(puts(10_001)).await,
        Code::InvalidArgument,
        "etcdserver: too many operations in txn request",
    );
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.ready().await;
    assert_eq!(cluster.etcd(0).list("k").await.len(), 10_000, "`serve` finds the same files");
}

#[tokio::test]
async fn a_client_may_have_long_keys_and_many_watches() {
    // The full size exceeds both the slots and the stream memory that `serve` has by default.
    let watches = sized(2000, 40_000);
    let cluster = start(1, &[]).await;
    let etcd = cluster.etcd(0);
    let key = "k".repeat(100_000);
    etcd.put(&key, "v", 0).await.unwrap();
    assert_eq!(etcd.list(&key).await.len(), 1);

    let (requests, mut responses) = etcd.stream("Watch/Watch").await.unwrap();
    let create = pb::WatchCreateRequest { key: "w".into(), ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    for _ in 0..watches / 1000 {
        for _ in 0..1000 {
            requests.send(request.clone()).unwrap();
        }
        for _ in 0..1000 {
            let response: pb::WatchResponse = next(&mut responses).await.unwrap();
            assert!(response.created && !response.canceled, "{response:?}");
        }
    }
}

#[tokio::test]
async fn transactions_and_leases_may_have_any_number_of_keys() {
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        let mut command = Command::new(program());
        // At full size, a debug build can take longer than the default timeout.
        command.arg("etcd").args(node.etcd_arguments()).env("LOGRAFT_REQUEST_TIMEOUT", "60s");
        node.start_as(command);
    }
    cluster.ready().await;
    let etcd = cluster.etcd((cluster.leader().await + 1) % 3);
    etcd.grant(7, 600).await.unwrap();
    let attach = |key: usize| {
        Request::RequestPut(pb::PutRequest {
            key: format!("k/{key:030}").into(),
            lease: 7,
            ..Default::default()
        })
    };
    let nested = |group: usize| Request::RequestTxn(always((50 * group..50 * (group + 1)).map(attach)));
    // The full size exceeds the limits of `serve`.
    let batches = sized(2, 41);
    for batch in 0..batches {
        etcd.apply((50 * batch..50 * (batch + 1)).map(nested)).await;
    }
    let scan = Request::RequestRange(pb::RangeRequest { min_mod_revision: 1 << 40, ..prefix("k/") });
    etcd.apply(vec![scan; 11]).await;

    let pb::RangeRequest { key, range_end, .. } = prefix("k/");
    let request = pb::DeleteRangeRequest { key, range_end, prev_kv: true };
    let response: pb::DeleteRangeResponse = etcd.call("KV/DeleteRange", request).await.unwrap();
    assert_eq!((response.deleted as usize, response.prev_kvs.len()), (2500 * batches, 2500 * batches));
    assert_eq!(etcd.list("k/").await, []);
}

#[tokio::test]
async fn only_force_new_cluster_drops_the_other_members() {
    let mut cluster = start(3, &[]).await;
    cluster.nodes[0].eventually_sets("k", "v").await;
    cluster.nodes[0].terminate();
    cluster.nodes[0].members = format!("n1=http://127.0.0.1:{}", cluster.nodes[0].peer_port);
    cluster.nodes[0].start_as_etcd();
    cluster.ready().await;
    assert_eq!(members(&cluster.etcd(0)).await.len(), 3);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    assert_eq!(run(&["verify", cluster.nodes[0].data_dir.to_str().unwrap()]).0, 0);
    cluster.nodes[0].add_flags(&[("force-new-cluster", "true"), ("name", "elsewhere")]);
    let mut starts = Vec::new();
    for _ in 0..2 {
        cluster.nodes[0].start_as_etcd();
        cluster.nodes[0].eventually_gets("k", |value| value == Some("v")).await;
        starts.push(members(&cluster.etcd(0)).await);
        cluster.nodes[0].kill();
    }
    assert_eq!((starts[0].len(), &starts[0]), (1, &starts[1]));
}

#[tokio::test]
async fn metrics_follow_calls_and_a_lost_member_and_are_in_the_reference() {
    let mut cluster = start(3, &[]).await;
    let etcd = cluster.etcd(0);
    let lost = members(&cluster.etcd(0)).await.into_iter().find(|member| member.name == "n3").unwrap().id;
    etcd.compact(1000).await.unwrap_err();
    let failures = format!(r#"etcd_network_peer_sent_failures_total{{To="{lost:x}"}}"#);
    let before = cluster.nodes[0].metric(&failures).await;
    cluster.nodes[2].kill();
    let node = &cluster.nodes[0];
    until("a failure is counted", async || node.metric(&failures).await > before).await;
    let labels =
        r#"grpc_code="OutOfRange",grpc_method="Compact",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    assert_eq!(node.metric(&format!("grpc_server_handled_total{{{labels}}}")).await, 1.0);
    let (_, metrics) = node.http("GET", "/metrics", "").await;
    let families =
        metrics.split("# HELP ").filter(|family| family.starts_with("etcd_") || family.starts_with("grpc_"));
    let rows: String = families.map(crate::in_process::reference::row).collect();
    reference::check(
        "metrics.md",
        "etcd",
        &format!("| Metric | Type | Description |\n|---|---|---|\n{rows}"),
    );
}
