//! The Lease service.

use futures_util::future::try_join_all;
use lograft::proto::etcd::etcdserverpb as pb;
use lograft_harness::etcd::{Etcd, assert_fails, bytes, next};
use lograft_harness::in_process::Cluster;
use lograft_harness::until;
use tonic::Code;

const NOT_FOUND: &str = "etcdserver: requested lease not found";

async fn time_to_live(etcd: &Etcd, id: i64) -> pb::LeaseTimeToLiveResponse {
    etcd.call("Lease/LeaseTimeToLive", pb::LeaseTimeToLiveRequest { id, keys: true }).await.unwrap()
}

#[tokio::test]
async fn ttls_and_ids_have_the_ranges_of_etcd() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    for (ttl, granted) in [(i64::MIN, 2), (0, 2), (1, 2), (3, 3)] {
        let lease = etcd.grant(0, ttl).await.unwrap();
        assert_eq!((lease.ttl, lease.id > 0), (granted, true));
    }
    for ttl in [9_000_000_001, i64::MAX] {
        assert_fails(etcd.grant(0, ttl).await, Code::OutOfRange, "etcdserver: too large lease TTL");
    }
    assert_eq!(etcd.grant(i64::MIN, 9_000_000_000).await.unwrap().id, i64::MIN);
    assert_fails(etcd.grant(i64::MIN, 5).await, Code::FailedPrecondition, "etcdserver: lease already exists");
    etcd.put("k", "v", i64::MIN).await.unwrap();
    let time = time_to_live(etcd, i64::MIN).await;
    assert_eq!((time.granted_ttl, time.keys), (9_000_000_000, vec![bytes("k")]));
    assert!((8_999_999_900..=9_000_000_000).contains(&time.ttl), "{}", time.ttl);

    etcd.revoke(i64::MIN).await.unwrap();
    assert_eq!(etcd.list("k").await, []);
    for id in [0, i64::MIN] {
        assert_fails(etcd.revoke(id).await, Code::NotFound, NOT_FOUND);
        let time = time_to_live(etcd, id).await;
        assert_eq!((time.id, time.ttl, time.header.unwrap().revision), (id, -1, 3));
    }
}

#[tokio::test]
async fn the_longest_lease_survives_a_change_of_leader() {
    let cluster = Cluster::start(3, &[]).await;
    cluster.etcd(1).grant(-1, 9_000_000_000).await.unwrap();
    cluster.lograft().transfer_leadership(String::new()).await.unwrap();
    let ttl = time_to_live(&cluster.etcd(2), -1).await.ttl;
    assert!((8_999_999_900..=9_000_000_000).contains(&ttl), "{ttl}");
}

#[tokio::test]
async fn without_checkpoints_a_new_leader_restarts_a_lease() {
    let cluster = Cluster::start(3, &[("enable-lease-checkpoint", "false")]).await;
    let etcd = &cluster.etcd(1);
    etcd.grant(7, 600).await.unwrap();
    until("the lease has aged", async || time_to_live(etcd, 7).await.ttl <= 596).await;
    cluster.lograft().transfer_leadership(String::new()).await.unwrap();
    let ttl = time_to_live(etcd, 7).await.ttl;
    assert!(ttl > 597, "{ttl}");
}

#[tokio::test]
async fn a_keep_alive_stream_continues_after_unknown_leases() {
    let cluster = Cluster::start(3, &[]).await;
    let follower = cluster.etcd(1).with("hasleader", "true");
    follower.grant(-7, 600).await.unwrap();
    let (requests, mut responses) = follower.stream("Lease/LeaseKeepAlive").await.unwrap();
    let expected = [(-7, 600), (0, 0), (8, 0), (-7, 600)];
    expected.iter().for_each(|&(id, _)| requests.send(pb::LeaseKeepAliveRequest { id }).unwrap());
    drop(requests);
    for expected in expected {
        let response: pb::LeaseKeepAliveResponse = next(&mut responses).await.unwrap();
        assert_eq!((response.id, response.ttl), expected);
    }
    assert_eq!(responses.message().await.unwrap(), None);
}

#[tokio::test]
async fn lists_of_leases_and_of_their_keys_are_not_cut_at_a_page() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let keys: Vec<_> = (0..1100).map(|number| format!("{number:04}")).collect();
    for (batch, first) in keys.chunks(100).zip((1..).step_by(100)) {
        try_join_all((first..first + 100).map(|id| etcd.grant(id, 600))).await.unwrap();
        try_join_all(batch.iter().map(|key| etcd.put(key, "", 1))).await.unwrap();
    }
    assert_eq!(time_to_live(etcd, 1).await.keys, keys);
    let listed: pb::LeaseLeasesResponse =
        etcd.call("Lease/LeaseLeases", pb::LeaseLeasesRequest {}).await.unwrap();
    assert!(listed.leases.iter().map(|lease| lease.id).eq(1..=1100));
}

#[tokio::test]
async fn a_refused_keep_alive_leaves_time_for_the_first_request() {
    let cluster = Cluster::start(1, &[]).await;
    let outsider = cluster.etcd(0);
    cluster.enable_auth().await;
    let started = tokio::time::Instant::now();
    let stream =
        outsider.stream::<pb::LeaseKeepAliveRequest, pb::LeaseKeepAliveResponse>("Lease/LeaseKeepAlive");
    assert!(stream.await.is_err());
    assert!(started.elapsed().as_millis() >= 250);
}
