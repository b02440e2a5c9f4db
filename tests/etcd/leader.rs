//! Calls on a node without a leader, with and without the metadata `hasleader`.

use lograft::proto::etcd::{DESCRIPTOR_SET, etcdserverpb as pb};
use lograft_harness::etcd::{assert_fails, bytes, prefix};
use lograft_harness::in_process::Cluster;
use lograft_harness::until;
use prost_reflect::DescriptorPool;
use tonic::Code;

/// Returns a cluster whose first node has lost its quorum.
async fn leaderless(flags: &[(&str, &str)]) -> Cluster {
    let cluster = Cluster::start(2, flags).await;
    cluster.stop(1).await;
    let status = async || cluster.etcd(0).call::<pb::StatusResponse>("Maintenance/Status", ()).await;
    until("the leader steps down", async || status().await.is_ok_and(|status| status.leader == 0)).await;
    cluster
}

#[tokio::test]
async fn every_call_with_hasleader_fails_without_a_leader() {
    let cluster = leaderless(&[]).await;
    let strict = cluster.etcd(0).with("hasleader", "true");
    for service in DescriptorPool::decode(DESCRIPTOR_SET).unwrap().services() {
        for method in service.methods() {
            let result = strict.call::<()>(&format!("{}/{}", service.full_name(), method.name()), ()).await;
            assert_fails(result, Code::Unavailable, "etcdserver: no leader");
        }
    }
}

#[tokio::test]
async fn a_call_without_hasleader_times_out_unless_it_is_serializable() {
    let cluster = leaderless(&[("request-timeout", "2s")]).await;
    let etcd = &cluster.etcd(0);
    let timed_out = "etcdserver: request timed out";
    let (write, read) = tokio::join!(etcd.put("k", "v", 0), etcd.range(prefix("k")));
    assert_fails(write, Code::Unavailable, timed_out);
    assert_fails(read, Code::Unavailable, timed_out);
    etcd.range(pb::RangeRequest { key: bytes("k"), serializable: true, ..Default::default() }).await.unwrap();
}
