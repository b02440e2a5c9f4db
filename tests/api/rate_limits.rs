//! Rate limits, over every protocol.

use std::time::Duration;

use lograft::proto::v1;
use lograft::proto::v1::pipeline_result::Response;
use lograft_harness::until;
use tokio::time::Instant;
use tonic::Code;

use crate::api::call::Protocol::{Grpc, Http};
use crate::api::call::{Call, call};
use crate::api::cluster::Cluster;
use crate::api::endpoint::{Endpoint, code};

/// At one byte per second, the debt of this write outlasts a test.
fn large_write() -> Call {
    call("Kv/Set", &format!("key:'k' value:'{}'", "v".repeat(10_000)))
}

async fn limits(node: &Endpoint) -> Vec<v1::RateLimit> {
    node.expect::<v1::TopResponse>(&call("Cluster/Top", "")).await.rate_limits
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_beyond_a_limit_are_refused_over_every_protocol_until_it_is_lifted() {
    let cluster = Cluster::start(3, |_| {}).await;
    cluster.change_auth("set_rate_limit{address:'::ffff:127.0.0.1' bytes_per_s:1}").await;
    let node = &cluster.nodes[1];
    node.expect::<()>(&large_write()).await;

    let set = call("Kv/Set", "key:'refused' value:'v'");
    let put = call("etcd.KV/Put", "key:'refused' value:'v'");
    for protocol in [Grpc, Http] {
        for (write, text) in [(&set, "RATE_LIMITED"), (&put, "etcdserver: too many requests")] {
            let failure = node.send(protocol, write).await.unwrap_err();
            assert_eq!((failure.code, failure.outcome()), (Code::ResourceExhausted, Some("not-applied")));
            assert!(failure.says(text), "{failure:?}");
            assert!(failure.headers["retry-after"].parse::<u64>().unwrap() > 9000);
        }
    }
    let Some(Response::Error(error)) = node.send_pipelined(&set).await else { panic!("not refused") };
    assert!(error.reason == "RATE_LIMITED" && error.retry_after_ms > Some(9_000_000), "{error:?}");
    assert_eq!(limits(&cluster.nodes[0]).await[0].refusals, 5);

    assert_eq!(node.expect::<v1::GetResponse>(&call("Kv/Get", "key:'refused'")).await.kv, None);
    node.expect::<()>(&call("Kv/Delete", "key:'k'")).await;
    cluster.change_auth("remove_rate_limit{address:'127.0.0.1'}").await;
    node.expect::<()>(&set).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_limits_of_both_user_and_address_apply_and_a_removed_user_leaves_none() {
    let mut cluster = Cluster::start(1, |_| {}).await;
    cluster.enable_auth().await;
    let root = &cluster.nodes[0];
    let token = cluster.add_user("ann", "keys{prefix:'k' read:true write:true}").await;
    let ann = root.with_token(Some(&token));
    cluster.change_auth("set_rate_limit{user:'ann' bytes_per_s:1}").await;
    ann.expect::<()>(&large_write()).await;
    assert_eq!(code(&ann.send(Grpc, &large_write()).await), Code::ResourceExhausted);

    cluster.change_auth("set_rate_limit{user:'ann' bytes_per_s:1000000}").await;
    ann.expect::<()>(&large_write()).await;
    cluster.change_auth("set_rate_limit{address:'127.0.0.1' bytes_per_s:1}").await;
    root.expect::<()>(&large_write()).await;
    assert_eq!(code(&ann.send(Grpc, &large_write()).await), Code::ResourceExhausted);

    cluster.change_auth("remove_user:'ann'").await;
    assert_eq!(limits(root).await.len(), 1);
    for (change, expected) in [
        ("set_rate_limit{user:'ann' bytes_per_s:1}", Code::NotFound),
        ("remove_rate_limit{user:'ann'}", Code::NotFound),
        ("set_rate_limit{user:'root'}", Code::InvalidArgument),
        ("set_rate_limit{bytes_per_s:1}", Code::InvalidArgument),
        ("set_rate_limit{address:'host' bytes_per_s:1}", Code::InvalidArgument),
    ] {
        assert_eq!(code(&root.send(Grpc, &call("Auth/Change", change)).await), expected, "{change}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_watches_count_but_keep_alives_and_operators_calls_do_not() {
    let cluster = Cluster::start(1, |_| {}).await;
    let node = &cluster.nodes[0];
    cluster.run("Lease/Grant", "id:7 ttl_ms:600000").await;
    cluster.change_auth("set_rate_limit{address:'127.0.0.1' requests_per_s:1}").await;

    // etcd's watches wait instead of failing.
    let begun = Instant::now();
    for _ in 0..2 {
        node.expect::<()>(&call("etcd.Watch/Watch", "create_request{key:'k'}")).await;
    }
    assert!(begun.elapsed() >= Duration::from_secs(1));
    for method in ["Kv/Get", "Kv/Watch", "etcd.KV/Range"] {
        let read = call(method, "key:'k'");
        until("a read is refused", async || {
            node.open(Grpc, &read).await.is_err_and(|failure| failure.code == Code::ResourceExhausted)
        })
        .await;
    }

    for (method, request) in [
        ("Lease/KeepAlive", "id:7"),
        ("etcd.Lease/LeaseKeepAlive", "ID:7"),
        ("Cluster/Status", ""),
        ("Cluster/Health", ""),
        ("Cluster/Top", ""),
        ("Auth/Show", ""),
        ("Auth/Change", "set_rate_limit{address:'10.0.0.7' requests_per_s:1}"),
    ] {
        for protocol in [Grpc, Http] {
            assert_eq!(code(&node.send(protocol, &call(method, request)).await), Code::Ok, "{method}");
        }
    }

    let change = call("Auth/Change", "remove_user:'nobody'");
    until("another change is refused", async || {
        code(&node.send(Grpc, &change).await) == Code::ResourceExhausted
    })
    .await;
    node.expect::<()>(&call("Lease/Revoke", "id:7")).await;
}
