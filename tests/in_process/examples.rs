//! Runs the client library's example, unmodified.

use lograft::client::{Options, RawClient};
use lograft::proto::v1;
use lograft_harness::in_process::Cluster;

#[allow(dead_code, unreachable_pub, reason = "also built as a standalone example")]
#[path = "../../examples/coordination.rs"]
mod coordination;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_runs_as_documented() {
    let cluster = Cluster::three().await;
    let endpoints = cluster.endpoints();
    let client = RawClient::new(&Options { endpoints, ..Options::default() }).expect("valid endpoints");
    coordination::coordinate(&client.clone().into()).await.expect("the example succeeds");
    let list = client.list(v1::ListRequest::default()).await.expect("list");
    let kvs: Vec<_> = list.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
    let expected =
        [("config/limit", "20"), ("result", "clean")].map(|(key, value)| (key.into(), value.into()));
    assert_eq!(kvs, expected, "no lock or election key may remain");
}
