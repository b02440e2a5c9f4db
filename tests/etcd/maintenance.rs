//! The Cluster and Maintenance services, and the methods that are not offered.

use lograft::proto::etcd::etcdserverpb as pb;
use lograft::proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use lograft_harness::etcd::{Etcd, assert_fails};
use lograft_harness::in_process::Cluster;
use lograft_harness::until;
use tonic::{Code, Status};

async fn status(etcd: &Etcd) -> pb::StatusResponse {
    etcd.call("Maintenance/Status", pb::StatusRequest {}).await.unwrap()
}

async fn hash(etcd: &Etcd, revision: i64) -> Result<pb::HashKvResponse, Status> {
    etcd.call("Maintenance/HashKV", pb::HashKvRequest { revision }).await
}

#[tokio::test]
async fn every_node_lists_the_client_urls_of_all_members_and_the_leader_can_move() {
    let cluster = Cluster::start(3, &[("etcd-version", "3.6.1")]).await;
    let mut urls: Vec<_> =
        cluster.nodes.iter().map(|node| format!("http://127.0.0.1:{}", node.client_port)).collect();
    urls.sort();
    for node in &[0, 1, 2].map(|node| cluster.etcd(node)) {
        until("the node knows all client URLs", async || {
            let request = pb::MemberListRequest { linearizable: true };
            let listed: pb::MemberListResponse = node.call("Cluster/MemberList", request).await.unwrap();
            let mut known: Vec<_> =
                listed.members.into_iter().flat_map(|member| member.client_ur_ls).collect();
            known.sort();
            known == urls
        })
        .await;
    }
    let follower = status(&cluster.etcd(1)).await;
    assert_eq!((&*follower.version, &follower.errors[..], follower.db_size > 0), ("3.6.1", &[][..], true));
    let leader = cluster.etcd(0);
    let move_leader = |target_id| {
        leader.call::<pb::MoveLeaderResponse>("Maintenance/MoveLeader", pb::MoveLeaderRequest { target_id })
    };
    assert_fails(move_leader(0).await, Code::FailedPrecondition, "etcdserver: bad leader transferee");
    let target = follower.header.unwrap().member_id;
    assert_ne!(follower.leader, target);
    move_leader(target).await.unwrap();
    assert_eq!(status(&cluster.etcd(1)).await.leader, target);
}

#[tokio::test]
async fn the_hash_of_a_revision_is_the_same_on_all_members_and_at_any_later_time() {
    let cluster = Cluster::start(3, &[]).await;
    let leader = &cluster.etcd(0);
    assert_ne!(hash(leader, 0).await.unwrap().hash, 0, "JSON would omit the hash of an empty store");
    leader.grant(1, 600).await.unwrap();
    leader.put("changed", "1", 0).await.unwrap();
    let revision = leader.put("deleted", "1", 1).await.unwrap();
    let then = hash(leader, 0).await.unwrap();
    assert_eq!((then.hash_revision, then.compact_revision), (revision, -1));
    leader.grant(2, 600).await.unwrap();
    assert_eq!(hash(leader, 0).await.unwrap().hash, then.hash, "a lease is not a pair");

    leader.put("changed", "2", 0).await.unwrap();
    leader.revoke(1).await.unwrap();
    let last = leader.put("created", "1", 0).await.unwrap();
    let now = hash(leader, 0).await.unwrap().hash;
    assert_ne!(now, then.hash);
    for node in &[0, 1, 2].map(|node| cluster.etcd(node)) {
        // A linearizable read lets the node catch up.
        node.list("c").await;
        assert_eq!(
            (hash(node, revision).await.unwrap().hash, hash(node, 0).await.unwrap().hash),
            (then.hash, now)
        );
    }
    let future = "etcdserver: mvcc: required revision is a future revision";
    assert_fails(hash(leader, last + 1).await, Code::OutOfRange, future);
    let compact = pb::CompactionRequest { revision: last, physical: false };
    leader.call::<pb::CompactionResponse>("KV/Compact", compact).await.unwrap();
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    assert_fails(hash(leader, revision).await, Code::OutOfRange, compacted);
    assert_eq!(hash(leader, last).await.unwrap().compact_revision, last);
}

/// The fields of a reflection request and response that describe a symbol.
#[derive(Clone, PartialEq, prost::Message)]
struct Reflection {
    #[prost(bytes, tag = "4")]
    symbol_or_descriptors: Vec<u8>,
}

#[tokio::test]
async fn reflection_and_health_checks_know_the_services() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let pool = prost_reflect::DescriptorPool::decode(lograft::proto::etcd::DESCRIPTOR_SET).unwrap();
    for service in pool.services() {
        let request = Reflection { symbol_or_descriptors: service.full_name().into() };
        let described: Reflection =
            etcd.call("grpc.reflection.v1.ServerReflection/ServerReflectionInfo", request).await.unwrap();
        assert!(String::from_utf8_lossy(&described.symbol_or_descriptors).contains(service.name()));
        // Protobuf's wrapper types have one field with the number 1, like the health messages. 1 means SERVING.
        let status: u32 =
            etcd.call("grpc.health.v1.Health/Check", service.full_name().to_owned()).await.unwrap();
        assert_eq!(status, 1, "{}", service.full_name());
    }
}

#[tokio::test]
async fn routine_maintenance_succeeds_and_other_operations_name_the_lograft_command() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    assert_eq!(status(etcd).await.version, "3.5.30");
    etcd.call::<()>("Maintenance/Defragment", ()).await.unwrap();
    let alarm = |action: AlarmAction| {
        let request =
            pb::AlarmRequest { action: action.into(), member_id: 0, alarm: pb::AlarmType::Nospace.into() };
        etcd.call::<pb::AlarmResponse>("Maintenance/Alarm", request)
    };
    assert_eq!(alarm(AlarmAction::Activate).await.unwrap_err().code(), Code::Unimplemented);
    assert_eq!(alarm(AlarmAction::Get).await.unwrap().alarms, []);
    assert_eq!(alarm(AlarmAction::Deactivate).await.unwrap().alarms, []);
    assert_eq!(etcd.call::<()>("Maintenance/Downgrade", ()).await.unwrap_err().code(), Code::Unimplemented);
}
