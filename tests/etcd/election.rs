//! The Lock and Election services, and their coexistence with Lograft's own locks.

use lograft::client::Client;
use lograft_harness::etcd::{Etcd, assert_fails, bytes, next};
use lograft_harness::in_process::Cluster;
use lograft_harness::{TIMEOUT, until};
use std::time::Duration;

use lograft::proto::etcd::{v3electionpb as pb, v3lockpb};
use lograft::proto::v1::change_auth_request::Change;
use prost::Message;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

type Pending = JoinHandle<Result<v3lockpb::LockResponse, Status>>;

/// Requests the lock `l`, and waits until its queue has `queued` candidates.
async fn enqueue(etcd: &Etcd, lease: i64, queued: usize) -> Pending {
    let client = etcd.clone();
    let request = v3lockpb::LockRequest { name: bytes("l"), lease };
    let pending = tokio::spawn(async move { client.call("v3lockpb.Lock/Lock", request).await });
    until("the candidate is queued", async || etcd.list("l/").await.len() == queued).await;
    pending
}

/// Releases a lock, and returns the revision.
async fn unlock(etcd: &Etcd, held: v3lockpb::LockResponse) -> i64 {
    let request = v3lockpb::UnlockRequest { key: held.key };
    etcd.call::<v3lockpb::UnlockResponse>("v3lockpb.Lock/Unlock", request)
        .await
        .unwrap()
        .header
        .unwrap()
        .revision
}

/// Requests the lock `l` with a deadline that passes while the key is written, and returns whether the call failed. A
/// gRPC client would hang up at the deadline; this one waits until the node has finished with the request.
async fn lock_times_out(port: u16, lease: i64) -> bool {
    let socket = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let head = hyper::Request::post(format!("http://127.0.0.1:{port}/v3lockpb.Lock/Lock"))
        .header("content-type", "application/grpc")
        .header("grpc-timeout", "1u");
    let (response, mut body) = client.send_request(head.body(()).unwrap(), false).unwrap();
    let message = v3lockpb::LockRequest { name: bytes("l"), lease }.encode_to_vec();
    body.send_data([&[0, 0, 0, 0, message.len() as u8], &message[..]].concat().into(), true).unwrap();
    let response = tokio::time::timeout(TIMEOUT, response).await.unwrap().unwrap();
    response.headers().contains_key("grpc-status")
}

async fn with_leases(size: usize, flags: &[(&str, &str)]) -> Cluster {
    let cluster = Cluster::start(size, flags).await;
    for id in [1, 2, 3, 0xab, -0xab] {
        cluster.etcd(0).grant(id, 600).await.unwrap();
    }
    cluster
}

#[tokio::test]
async fn a_lock_with_the_key_of_etcd_and_a_lock_of_lograft_exclude_each_other() {
    let cluster = with_leases(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let lograft = cluster.lograft();
    for (lease, key) in [(0xab, "l/ab"), (-0xab, "l/-ab")] {
        let theirs = enqueue(etcd, lease, 1).await.await.unwrap().unwrap();
        assert_eq!(theirs.key, key);
        let ours =
            Client::from(lograft.clone()).campaign("l", bytes("ours")).ttl(TIMEOUT).join().await.unwrap();
        assert_eq!(lograft.leader("l").await.unwrap().kv.unwrap().key, key);
        unlock(etcd, theirs).await;
        ours.turn().await.unwrap();

        let waiting = enqueue(etcd, lease, 2).await;
        let released = etcd.put("before the release", "", 0).await.unwrap() + 1;
        ours.unlock().await.unwrap();
        let theirs = waiting.await.unwrap().unwrap();
        assert_eq!(theirs.header.unwrap().revision, released);
        unlock(etcd, theirs).await;
    }
}

#[tokio::test]
async fn waiters_acquire_in_order_and_leave_when_they_hang_up_or_lose_their_lease() {
    let cluster = with_leases(3, &[]).await;
    let [a, b, c] = &[0, 1, 2].map(|node| cluster.etcd(node));
    let holder = enqueue(a, 1, 1).await.await.unwrap().unwrap();
    let impatient = enqueue(b, 2, 2).await;
    let revoked = enqueue(c, 3, 3).await;
    let last = enqueue(b, 0xab, 4).await;
    impatient.abort();
    until("the key of the canceled call is removed", async || a.list("l/").await.len() == 3).await;
    a.revoke(3).await.unwrap();
    assert_fails(revoked.await.unwrap(), Code::Unknown, "mutex: session is expired");
    let released = unlock(a, holder).await;
    assert_eq!(last.await.unwrap().unwrap().header.unwrap().revision, released);
    assert_fails(
        enqueue(a, 3, 1).await.await.unwrap(),
        Code::NotFound,
        "etcdserver: requested lease not found",
    );
}

#[tokio::test]
async fn a_repeated_request_keeps_its_position_and_outlives_the_first() {
    let cluster = with_leases(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let holder = enqueue(etcd, 1, 1).await.await.unwrap().unwrap();
    let first = enqueue(etcd, 2, 2).await;
    let _later = enqueue(etcd, 3, 3).await;
    let repeated = enqueue(etcd, 2, 3).await;
    until("the request is repeated", async || etcd.list("l/2").await[0].version == 2).await;
    first.abort();
    unlock(etcd, holder).await;
    assert_eq!(repeated.await.unwrap().unwrap().key, "l/2");
    assert_eq!(etcd.list("l/").await.len(), 2);
}

#[tokio::test]
async fn a_holder_that_repeats_its_request_and_gives_up_keeps_the_lock() {
    let cluster = with_leases(1, &[]).await;
    let etcd = &cluster.etcd(0);
    enqueue(etcd, 1, 1).await.await.unwrap().unwrap();
    let _waiter = enqueue(etcd, 2, 2).await;
    until("a repeated request writes the key and times out", async || {
        let before = etcd.list("l/1").await.remove(0);
        let timed_out = lock_times_out(cluster.nodes[0].client_port, 1).await;
        let after = etcd.list("l/1").await.pop().expect("the holder's key exists");
        timed_out && after.version > before.version
    })
    .await;
}

#[tokio::test]
async fn a_waiter_outlives_an_abandoned_request_that_wrote_its_key_later() {
    let cluster = with_leases(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let holder = enqueue(etcd, 1, 1).await.await.unwrap().unwrap();
    let live = enqueue(etcd, 2, 2).await;
    let abandoned = enqueue(etcd, 2, 2).await;
    until("both have written the key", async || etcd.list("l/2").await[0].version == 2).await;
    abandoned.abort();
    until("the request is withdrawn", async || etcd.list("l/2").await.iter().all(|kv| kv.version == 1)).await;
    unlock(etcd, holder).await;
    assert_eq!(live.await.unwrap().unwrap().key, "l/2");
    assert_eq!(etcd.list("l/").await[0].key, "l/2");
}

#[tokio::test]
async fn a_waiter_that_gives_up_all_its_requests_leaves_the_queue() {
    let cluster = with_leases(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let holder = enqueue(etcd, 1, 1).await.await.unwrap().unwrap();
    let first = enqueue(etcd, 2, 2).await;
    let repeated = enqueue(etcd, 2, 2).await;
    until("the request is repeated", async || etcd.list("l/2").await[0].version == 2).await;
    let later = enqueue(etcd, 3, 3).await;
    first.abort();
    repeated.abort();
    until("the key is removed", async || etcd.list("l/2").await.is_empty()).await;
    unlock(etcd, holder).await;
    assert_eq!(later.await.unwrap().unwrap().key, "l/3");
}

#[tokio::test]
async fn a_waiter_whose_key_is_deleted_by_a_client_fails() {
    let cluster = with_leases(1, &[]).await;
    let etcd = &cluster.etcd(0);
    enqueue(etcd, 1, 1).await.await.unwrap().unwrap();
    let waiter = enqueue(etcd, 2, 2).await;
    unlock(etcd, v3lockpb::LockResponse { header: None, key: bytes("l/2") }).await;
    assert_fails(waiter.await.unwrap(), Code::Unknown, "mutex: session is expired");
}

#[tokio::test]
async fn a_node_that_stops_removes_the_keys_of_its_waiters_but_not_of_a_holder() {
    // The leader, and a follower.
    for node in [0, 1] {
        let cluster = with_leases(3, &[]).await;
        let stopping = &cluster.etcd(node);
        let other = &cluster.etcd(2);
        enqueue(stopping, 1, 1).await.await.unwrap().unwrap();
        let waiter = enqueue(stopping, 2, 2).await;
        cluster.stop(node).await;
        assert_fails(waiter.await.unwrap(), Code::Unavailable, "etcdserver: server stopped");
        until("writes resume", async || other.put("k", "", 0).await.is_ok()).await;
        let keys: Vec<_> = other.list("l/").await.into_iter().map(|kv| kv.key).collect();
        assert_eq!(keys, ["l/1"]);
    }
}

#[tokio::test]
async fn the_key_of_a_waiter_whose_token_is_revoked_stays_until_its_lease_ends() {
    let cluster = Cluster::start(1, &[]).await;
    let ann = cluster.etcd(0).with("token", &cluster.add_user("ann", "l/").await);
    let root = cluster.etcd(0).with("token", &cluster.root_token);
    cluster.enable_auth().await;
    root.grant(1, 600).await.unwrap();
    ann.grant(2, 600).await.unwrap();
    enqueue(&root, 1, 1).await.await.unwrap().unwrap();
    let waiter = enqueue(&ann, 2, 2).await;
    cluster.change_auth(Change::RemoveUser("ann".into())).await;
    assert_fails(waiter.await.unwrap(), Code::Unauthenticated, "etcdserver: invalid auth token");
    assert_eq!(root.list("l/").await.len(), 2);
    root.revoke(2).await.unwrap();
    assert_eq!(root.list("l/").await.len(), 1);
}

#[tokio::test]
async fn a_request_that_times_out_while_its_key_is_written_leaves_no_key() {
    let cluster = with_leases(3, &[]).await;
    let etcd = &cluster.etcd(1);
    enqueue(etcd, 1, 1).await.await.unwrap().unwrap();
    // The deadline may also pass before the write is submitted.
    until("a request writes its key", async || {
        let before = etcd.put("k", "", 0).await.unwrap();
        assert!(lock_times_out(cluster.nodes[1].client_port, 2).await);
        let writes = etcd.put("k", "", 0).await.unwrap() - before - 1;
        assert!(matches!(writes, 0 | 2), "{writes} writes: expected none, or one put and one delete");
        assert_eq!(etcd.list("l/").await.len(), 1);
        writes > 0
    })
    .await;
}

#[tokio::test]
async fn a_waiter_keeps_its_position_when_the_leader_stops() {
    let cluster = with_leases(3, &[]).await;
    let etcd = &cluster.etcd(1);
    let holder = enqueue(etcd, 1, 1).await.await.unwrap().unwrap();
    let waiter = enqueue(etcd, 2, 2).await;
    let _later = enqueue(etcd, 3, 3).await;
    cluster.stop(0).await;
    until("writes resume", async || etcd.put("k", "", 0).await.is_ok()).await;
    unlock(etcd, holder).await;
    assert_eq!(waiter.await.unwrap().unwrap().key, "l/2");
}

#[tokio::test]
async fn a_wait_and_an_idle_stream_outlast_the_request_timeout() {
    let cluster = with_leases(1, &[("request-timeout", "2s")]).await;
    let etcd = &cluster.etcd(0);
    let (requests, mut responses) = etcd.stream("Lease/LeaseKeepAlive").await.unwrap();
    // The holder's lease is not renewed.
    etcd.grant(9, 5).await.unwrap();
    enqueue(etcd, 9, 1).await.await.unwrap().unwrap();
    let started = tokio::time::Instant::now();
    enqueue(etcd, 1, 2).await.await.unwrap().unwrap();
    assert!(started.elapsed() > Duration::from_secs(2));
    requests.send(lograft::proto::etcd::etcdserverpb::LeaseKeepAliveRequest { id: 1 }).unwrap();
    next::<()>(&mut responses).await.unwrap();
}

#[tokio::test]
async fn an_observer_sees_each_leader_and_each_proclaimed_value() {
    let cluster = with_leases(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let name = pb::LeaderRequest { name: bytes("e") };
    let leader = || etcd.call::<pb::LeaderResponse>("v3electionpb.Election/Leader", name.clone());
    assert_fails(leader().await, Code::Unknown, "election: no leader");
    let mut observer = etcd.server_stream("v3electionpb.Election/Observe", name.clone()).await.unwrap();
    let mut observed = async || next::<pb::LeaderResponse>(&mut observer).await.unwrap().kv.unwrap().value;
    let campaign = |lease, value| {
        let etcd = etcd.clone();
        let request = pb::CampaignRequest { name: bytes("e"), lease, value: bytes(value) };
        tokio::spawn(async move {
            etcd.call::<pb::CampaignResponse>("v3electionpb.Election/Campaign", request).await.unwrap().leader
        })
    };
    let proclaim = |leader, value| {
        etcd.call::<()>("v3electionpb.Election/Proclaim", pb::ProclaimRequest { leader, value: bytes(value) })
    };
    let resign = |leader| etcd.call::<()>("v3electionpb.Election/Resign", pb::ResignRequest { leader });

    let first = campaign(1, "a").await.unwrap();
    assert_eq!(observed().await, "a");
    let second = campaign(2, "x");
    proclaim(first.clone(), "b").await.unwrap();
    proclaim(first.clone(), "c").await.unwrap();
    assert_eq!([observed().await, observed().await], ["b", "c"]);
    assert_eq!(leader().await.unwrap().kv.unwrap().lease, 1);

    resign(first.clone()).await.unwrap();
    assert_fails(proclaim(first, "late").await, Code::Unknown, "election: not leader");
    assert_eq!(observed().await, "x");
    resign(second.await.unwrap()).await.unwrap();
    campaign(3, "z").await.unwrap();
    assert_eq!(observed().await, "z");
}
