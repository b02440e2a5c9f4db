//! The Watch service: exact events, progress, compaction, and many watches on one stream.

use std::cell::Cell;

use futures_util::future::join_all;
use lograft::proto::etcd::etcdserverpb as pb;
use lograft::proto::etcd::etcdserverpb::compare::TargetUnion;
use lograft::proto::etcd::etcdserverpb::watch_request::RequestUnion;
use lograft::proto::etcd::mvccpb::event::EventType;
use lograft::proto::v1;
use lograft::proto::v1::change_auth_request::Change;
use lograft_harness::etcd::{Etcd, assert_fails, bytes, delete, next, operations, prefix, put};
use lograft_harness::in_process::Cluster;
use tokio::sync::mpsc::UnboundedSender;
use tonic::{Code, Streaming};

use crate::etcd::kv::MIB;

/// The watch id of the response to a progress request.
const ALL_WATCHES: i64 = -1;

struct Watches {
    requests: UnboundedSender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watches {
    async fn open(etcd: &Etcd) -> Self {
        let (requests, responses) = etcd.stream("Watch/Watch").await.expect("the stream opens");
        Self { requests, responses }
    }

    fn send(&self, request: RequestUnion) {
        self.requests.send(pb::WatchRequest { request_union: Some(request) }).expect("the stream is open");
    }

    fn request_progress(&self) {
        self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    async fn next(&mut self) -> pb::WatchResponse {
        next(&mut self.responses).await.expect("the stream continues")
    }

    /// Creates a watch while no other has events, and returns its id.
    async fn create(&mut self, request: pb::WatchCreateRequest) -> i64 {
        self.send(RequestUnion::CreateRequest(request));
        let response = self.next().await;
        assert!(response.created && !response.canceled, "{response:?}");
        response.watch_id
    }

    /// Requests progress, and returns the responses before it.
    async fn drain(&mut self) -> Vec<pb::WatchResponse> {
        self.request_progress();
        let mut responses = Vec::new();
        loop {
            match self.next().await {
                response if response.watch_id == ALL_WATCHES => return responses,
                response => responses.push(response),
            }
        }
    }

    /// Like [`Self::drain`], but returns the events.
    async fn events(&mut self) -> Vec<(EventType, String, i64)> {
        let responses = self.drain().await;
        assert!(responses.iter().all(|response| !response.canceled), "{responses:?}");
        responses.iter().flat_map(events).collect()
    }
}

/// Returns a watch of a prefix. The start revision 0 means the next change.
fn watch(keys: &str, start_revision: i64) -> pb::WatchCreateRequest {
    let pb::RangeRequest { key, range_end, .. } = prefix(keys);
    pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() }
}

/// Returns the type, key and revision of each event.
fn events(response: &pb::WatchResponse) -> Vec<(EventType, String, i64)> {
    let events = response.events.iter().map(|event| {
        let kv = event.kv.as_ref().expect("a pair");
        (event.r#type(), kv.key.escape_ascii().to_string(), kv.mod_revision)
    });
    events.collect()
}

fn revision(response: &pb::WatchResponse) -> i64 {
    response.header.expect("a header").revision
}

#[tokio::test]
async fn progress_waits_for_a_watch_that_is_replaying_history() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let value = "v".repeat(MIB / 16);
    let mut expected = Vec::new();
    for _ in 0..40 {
        expected.push((EventType::Put, "k".to_owned(), etcd.put("k", &value, 0).await.unwrap()));
    }
    let mut watches = Watches::open(etcd).await;
    watches.create(watch("quiet", 0)).await;
    watches.send(RequestUnion::CreateRequest(watch("k", 1)));
    assert_eq!(watches.events().await, expected);
}

#[tokio::test]
async fn progress_under_concurrent_writes_neither_overtakes_nor_trails_events() {
    const WRITERS: i64 = 4;
    const WRITES: i64 = 60;
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let mut watches = Watches::open(etcd).await;
    for writer in 0..WRITERS {
        watches.create(watch(&writer.to_string(), 0)).await;
    }
    let start = etcd.apply([]).await;
    let acknowledged = Cell::new(start);
    let write = async |writer: i64| {
        for _ in 0..WRITES {
            let revision = etcd.put(&writer.to_string(), "v", 0).await.unwrap();
            acknowledged.set(acknowledged.get().max(revision));
        }
    };
    let read = async {
        // Every revision has one event, so the events up to the progress are known.
        let mut received = Vec::new();
        let mut progress = start;
        while progress < start + WRITERS * WRITES {
            let requested_at = acknowledged.get();
            watches.request_progress();
            progress = loop {
                match watches.next().await {
                    response if response.watch_id == ALL_WATCHES => break revision(&response),
                    response => received.extend(events(&response).into_iter().map(|(.., revision)| revision)),
                }
            };
            assert!(progress >= requested_at, "{progress} is before a write that was acknowledged");
            received.sort_unstable();
            assert_eq!(received, (start + 1..=progress).collect::<Vec<_>>());
        }
    };
    tokio::join!(join_all((0..WRITERS).map(write)), read);
}

#[tokio::test]
async fn a_watch_at_the_compacted_revision_receives_the_deletion_at_it() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    etcd.put("k", "v", 0).await.unwrap();
    let deleted = etcd.apply([delete("k")]).await;
    etcd.compact(deleted).await.unwrap();
    let mut watches = Watches::open(etcd).await;
    watches.create(watch("k", deleted)).await;
    assert_eq!(watches.events().await, [(EventType::Delete, "k".to_owned(), deleted)]);

    let too_old = watches.create(watch("k", deleted - 1)).await;
    let end = watches.next().await;
    assert_eq!((end.watch_id, end.canceled, end.compact_revision), (too_old, true, deleted));
}

#[tokio::test]
async fn no_event_is_lost_between_a_list_and_its_watch() {
    const WRITES: usize = 60;
    let cluster = Cluster::start(2, &[]).await;
    let leader = &cluster.etcd(0);
    let follower = &cluster.etcd(1);
    let is_written = Cell::new(false);
    let write = async {
        for key in 0..WRITES {
            leader.put(&format!("k/{key:02}"), "v", 0).await.unwrap();
        }
        is_written.set(true);
    };
    // The follower may not have applied the revision of the list yet.
    let list_and_watch = async {
        let mut readers = Vec::new();
        while !is_written.get() && readers.len() < 20 {
            let list = leader.range(prefix("k/")).await.unwrap();
            let mut watches = Watches::open(follower).await;
            watches.create(watch("k/", list.header.unwrap().revision + 1)).await;
            readers.push((list.kvs.len(), watches));
        }
        readers
    };
    let ((), readers) = tokio::join!(write, list_and_watch);
    assert!(readers[0].0 < WRITES);
    for (listed, mut watches) in readers {
        let mut keys = Vec::new();
        while listed + keys.len() < WRITES {
            keys.extend(events(&watches.next().await).into_iter().map(|(_, key, _)| key));
        }
        assert_eq!(keys, (listed..WRITES).map(|key| format!("k/{key:02}")).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn the_compaction_key_of_kubernetes_is_an_ordinary_key() {
    const KEY: &str = "compact_rev_key";
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let mut watches = Watches::open(etcd).await;
    watches.create(pb::WatchCreateRequest { key: bytes(KEY), ..Default::default() }).await;
    for version in 0..3 {
        let target_union = Some(TargetUnion::Version(version));
        let compare = vec![pb::Compare { key: bytes(KEY), target_union, ..Default::default() }];
        let txn = pb::TxnRequest { compare, success: operations([put(KEY, "7")]), failure: Vec::new() };
        let revision = etcd.txn(txn.clone()).await.unwrap().header.unwrap().revision;
        assert!(!etcd.txn(txn).await.unwrap().succeeded, "a second compactor loses");
        assert_eq!(watches.events().await, [(EventType::Put, KEY.to_owned(), revision)]);
        etcd.compact(revision).await.unwrap();
        assert_eq!(etcd.list(KEY).await[0].version, version + 1);
    }
}

#[tokio::test]
async fn each_of_many_watches_on_one_stream_receives_its_own_events_until_it_is_canceled() {
    const WATCHES: i64 = 1000;
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let key = |id: i64| format!("{:02}/", id % 100);
    let mut watches = Watches::open(etcd).await;
    (0..WATCHES).for_each(|id| watches.send(RequestUnion::CreateRequest(watch(&key(id), 0))));
    for watch_id in (0..WATCHES).step_by(3) {
        watches.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
    }
    let confirmed = watches.drain().await.into_iter().map(|end| (end.watch_id, end.created, end.canceled));
    let canceled = (0..WATCHES).step_by(3).map(|id| (id, false, true));
    assert!(confirmed.eq((0..WATCHES).map(|id| (id, true, false)).chain(canceled)));

    let revision = etcd.apply((0..100).map(|id| put(&key(id), "v"))).await;
    let responses = watches.drain().await;
    let mut received: Vec<_> =
        responses.iter().map(|response| (response.watch_id, events(response))).collect();
    received.sort();
    let expected =
        (0..WATCHES).filter(|id| id % 3 > 0).map(|id| (id, vec![(EventType::Put, key(id), revision)]));
    assert_eq!(received, expected.collect::<Vec<_>>());
}

#[tokio::test]
async fn a_large_revision_is_one_response_or_fragments_on_request() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let value = "v".repeat(MIB / 2);
    for key in 0..9 {
        etcd.put(&format!("k/{key}"), &value, 0).await.unwrap();
    }
    let deleted = etcd.apply([delete("k/")]).await;
    let expected: Vec<_> = (0..9).map(|key| (EventType::Delete, format!("k/{key}"), deleted)).collect();
    for fragment in [false, true] {
        let mut watches = Watches::open(etcd).await;
        watches.create(pb::WatchCreateRequest { prev_kv: true, fragment, ..watch("k/", deleted) }).await;
        let responses = watches.drain().await;
        assert_eq!(responses.iter().flat_map(events).collect::<Vec<_>>(), expected);
        assert_eq!(responses.len() > 1, fragment);
        for (index, response) in responses.iter().enumerate() {
            assert_eq!((response.fragment, revision(response)), (index + 1 < responses.len(), deleted));
            assert!(response.events.iter().all(|event| event.prev_kv.as_ref().unwrap().value == value));
            assert!(!fragment || prost::Message::encoded_len(response) <= 2 * MIB);
        }
    }
}

#[tokio::test]
async fn a_waiting_watch_survives_a_compaction_at_the_current_revision() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let mut watches = Watches::open(etcd).await;
    watches.create(watch("quiet", 0)).await;
    watches.create(watch("busy", 0)).await;
    for _ in 0..20 {
        // The compaction may come before the watch has read the second event.
        let revisions = [etcd.put("busy", "1", 0).await.unwrap(), etcd.put("busy", "2", 0).await.unwrap()];
        etcd.compact(etcd.put("unwatched", "", 0).await.unwrap()).await.unwrap();
        assert_eq!(
            watches.events().await,
            revisions.map(|revision| (EventType::Put, "busy".to_owned(), revision))
        );
    }
    let revision = etcd.put("quiet", "v", 0).await.unwrap();
    assert_eq!(watches.events().await, [(EventType::Put, "quiet".to_owned(), revision)]);
}

#[tokio::test]
async fn only_a_stream_with_hasleader_ends_when_the_leader_is_lost() {
    let cluster = Cluster::start(2, &[]).await;
    let etcd = &cluster.etcd(0);
    let mut strict = Watches::open(&etcd.with("hasleader", "true")).await;
    let mut lenient = Watches::open(etcd).await;
    strict.create(watch("k", 0)).await;
    lenient.create(watch("k", 0)).await;
    cluster.stop(1).await;
    assert_fails(next(&mut strict.responses).await, Code::Unavailable, "etcdserver: no leader");
    assert_eq!(lenient.drain().await, []);
}

#[tokio::test]
async fn a_watch_whose_permission_is_revoked_ends_and_the_others_continue() {
    let cluster = Cluster::start(1, &[]).await;
    let token = cluster.add_user("ann", "ann/").await;
    cluster.enable_auth().await;
    let root = cluster.etcd(0).with("token", &cluster.root_token);
    let mut watches = Watches::open(&cluster.etcd(0).with("token", &token)).await;
    let revoked = watches.create(watch("ann/secret", 0)).await;
    watches.create(watch("ann/kept", 0)).await;

    let keys = vec![v1::KeyPermission { prefix: "ann/kept".into(), read: true, ..Default::default() }];
    cluster.change_auth(Change::SetRole(v1::Role { name: "ann".into(), keys, ..Default::default() })).await;
    root.put("ann/secret", "v", 0).await.unwrap();
    let end = watches.next().await;
    assert_eq!((end.watch_id, end.canceled, events(&end)), (revoked, true, Vec::new()));
    assert_eq!(end.cancel_reason, "rpc error: code = PermissionDenied desc = etcdserver: permission denied");
    let revision = root.apply([put("ann/secret", "v"), put("ann/kept", "v")]).await;
    assert_eq!(watches.events().await, [(EventType::Put, "ann/kept".to_owned(), revision)]);

    cluster.change_auth(Change::RemoveUser("ann".into())).await;
    assert_fails(next(&mut watches.responses).await, Code::Unavailable, "etcdserver: invalid auth token");
}

#[tokio::test]
async fn a_caught_up_watch_receives_one_response_per_revision() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let mut watches = Watches::open(etcd).await;
    watches.create(watch("k", 0)).await;
    let mut revisions = join_all((0..50).map(|_| etcd.apply([put("k1", "v"), put("k2", "v")]))).await;
    revisions.sort_unstable();
    let received = watches.drain().await.into_iter().map(|response| (revision(&response), events(&response)));
    let expected = revisions.into_iter().map(|revision| {
        (revision, ["k1", "k2"].map(|key| (EventType::Put, key.to_owned(), revision)).into())
    });
    assert_eq!(received.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
}

#[tokio::test]
async fn watches_of_one_revision_each_get_their_own_id_keys_and_previous_values() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let value = "v".repeat(200);
    etcd.apply([put("ka", &value), put("kb", &value)]).await;
    let mut watches = Watches::open(etcd).await;
    let mut expected = Vec::new();
    for _ in 0..30 {
        for (range, keys) in [("ka", "ka"), ("kb", "kb"), ("k", "kakb")] {
            for prev_kv in [false, true] {
                let id = watches.create(pb::WatchCreateRequest { prev_kv, ..watch(range, 0) }).await;
                expected.push((id, keys.to_owned(), prev_kv));
            }
        }
    }

    let written = etcd.apply([put("ka", &value), put("kb", &value)]).await;
    let mut received = Vec::new();
    for response in watches.drain().await {
        assert_eq!(revision(&response), written);
        let keys: String = events(&response).into_iter().map(|(_, key, _)| key).collect();
        received.push((response.watch_id, keys, response.events[0].prev_kv.is_some()));
    }
    received.sort();
    assert_eq!(received, expected);
}
