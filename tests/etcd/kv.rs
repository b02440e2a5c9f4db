//! The KV service: ranges of any size, transactions of any shape, and the texts that clients compare.

use lograft::proto::etcd::etcdserverpb as pb;
use lograft::proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use lograft::proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use lograft::proto::etcd::etcdserverpb::request_op::Request;
use lograft::proto::etcd::etcdserverpb::response_op::Response;
use lograft_harness::etcd::{Etcd, always, assert_fails, bytes, delete, next, operations, prefix, put};
use lograft_harness::in_process::Cluster;
use lograft_harness::until;
use tonic::Code;

pub(crate) const MIB: usize = 1 << 20;

/// Returns the results of all ranges of a transaction, in order and without their headers.
fn ranges(txn: pb::TxnResponse) -> Vec<pb::RangeResponse> {
    let results = txn.responses.into_iter().flat_map(|operation| match operation.response {
        Some(Response::ResponseRange(range)) => vec![pb::RangeResponse { header: None, ..range }],
        Some(Response::ResponseTxn(inner)) => ranges(inner),
        _ => Vec::new(),
    });
    results.collect()
}

/// Formats a result as `key=value` pairs.
fn pairs(range: &pb::RangeResponse) -> String {
    let pairs = range.kvs.iter().map(|kv| format!("{}={}", kv.key.escape_ascii(), kv.value.escape_ascii()));
    pairs.collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn a_transaction_may_have_any_shape() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let first = etcd.apply([put("a/1", "y"), put("a/2", "z"), put("a/3", "x"), put("b", "old")]).await;
    let pb::RangeRequest { key, range_end, .. } = prefix("a/");
    let values_above = |value| pb::Compare {
        key: key.clone(),
        range_end: range_end.clone(),
        target: CompareTarget::Value.into(),
        result: CompareResult::Greater.into(),
        target_union: Some(TargetUnion::Value(bytes(value))),
    };
    let by_value = pb::RangeRequest { sort_target: SortTarget::Value.into(), ..prefix("a/") };
    let inner = pb::TxnRequest {
        compare: vec![values_above("x")],
        success: operations([put("never", "")]),
        failure: operations([delete("b"), Request::RequestRange(by_value)]),
    };
    let success = operations([
        put("a/1", "a"),
        Request::RequestTxn(inner),
        Request::RequestRange(pb::RangeRequest { revision: first, ..prefix("b") }),
        Request::RequestRange(prefix("b")),
    ]);
    let response = etcd
        .txn(pb::TxnRequest { compare: vec![values_above("w")], success, failure: Vec::new() })
        .await
        .unwrap();
    assert_eq!((response.succeeded, response.header.unwrap().revision), (true, first + 1));
    assert_eq!(ranges(response).iter().map(pairs).collect::<Vec<_>>(), ["a/1=a a/3=x a/2=z", "b=old", ""]);
    assert_eq!(etcd.list("never").await, []);

    assert_eq!(etcd.apply([]).await, first + 1, "an empty transaction takes no revision");
    let puts = || operations((0..128).map(|key| put(&format!("c/{key}"), "")));
    let compare = vec![values_above(""); 128];
    etcd.txn(pb::TxnRequest { compare, success: puts(), failure: puts() }).await.unwrap();
    let deepest = (1..16).fold(put("c/deep", ""), |inner, _| Request::RequestTxn(always([inner])));
    etcd.apply([deepest]).await;
    assert_eq!(etcd.list("c/").await.len(), 129);
}

#[tokio::test]
async fn the_count_is_that_of_the_range_and_not_of_the_page() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let first = etcd.apply((0..10).map(|key| put(&format!("k/{key}"), ""))).await;
    etcd.apply([delete("k/3"), delete("k/4"), put("k/new", ""), put("other", "")]).await;
    for (request, expected) in [
        (pb::RangeRequest { limit: 2, ..prefix("k/") }, (2, true, 9)),
        (pb::RangeRequest { limit: 9, ..prefix("k/") }, (9, false, 9)),
        (pb::RangeRequest { limit: 2, revision: first, ..prefix("k/") }, (2, true, 10)),
        (pb::RangeRequest { limit: 2, key: bytes("k/7"), ..prefix("k/") }, (2, true, 4)),
        (pb::RangeRequest { min_mod_revision: first + 1, ..prefix("k/") }, (1, false, 9)),
        (pb::RangeRequest { limit: 2, count_only: true, ..prefix("k/") }, (0, false, 9)),
    ] {
        let writing = always([put("other", ""), Request::RequestRange(request.clone())]);
        let in_txn = ranges(etcd.txn(writing).await.unwrap()).remove(0);
        for range in [etcd.range(request.clone()).await.unwrap(), in_txn] {
            assert_eq!((range.kvs.len(), range.more, range.count), expected, "{request:?}");
        }
    }
}

#[tokio::test]
async fn errors_have_exactly_the_texts_of_etcd() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    etcd.put("k", "1", 0).await.unwrap();
    let revision = etcd.put("k", "2", 0).await.unwrap();
    etcd.compact(revision).await.unwrap();
    for (revision, text) in [
        (revision - 1, "etcdserver: mvcc: required revision has been compacted"),
        (revision + 1, "etcdserver: mvcc: required revision is a future revision"),
    ] {
        let request = pb::RangeRequest { revision, ..prefix("k") };
        assert_fails(etcd.range(request.clone()).await, Code::OutOfRange, text);
        let writing = always([put("k", "3"), Request::RequestRange(request)]);
        assert_fails(etcd.txn(writing).await, Code::OutOfRange, text);
        assert_fails(etcd.compact(revision).await, Code::OutOfRange, text);
    }
    let with =
        |request: pb::PutRequest| vec![Request::RequestPut(pb::PutRequest { key: bytes("new"), ..request })];
    for (requests, text) in [
        (vec![put("", "")], "key is not provided"),
        (vec![put("k", ""), put("k", "")], "duplicate key given in txn request"),
        (vec![Request::RequestRange(prefix("k")); 129], "too many operations in txn request"),
        (vec![put("k", &"v".repeat(3 * MIB / 2 + 1))], "request is too large"),
        (with(pb::PutRequest { ignore_value: true, ..Default::default() }), "key not found"),
        (
            with(pb::PutRequest { ignore_value: true, value: bytes("v"), ..Default::default() }),
            "value is provided",
        ),
        (with(pb::PutRequest { ignore_lease: true, lease: 1, ..Default::default() }), "lease is provided"),
    ] {
        assert_fails(etcd.txn(always(requests)).await, Code::InvalidArgument, &format!("etcdserver: {text}"));
    }
    assert_fails(etcd.put("k", "3", 1).await, Code::NotFound, "etcdserver: requested lease not found");
    assert_eq!(etcd.apply([]).await, revision, "no failed request has changed anything");
}

#[tokio::test]
async fn the_version_is_one_of_etcd_that_kubernetes_accepts() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let status: pb::StatusResponse = etcd.call("Maintenance/Status", ()).await.unwrap();
    let numbers: Vec<u32> = status.version.split('.').map(|number| number.parse().unwrap()).collect();
    assert!(matches!(numbers[..], [3, minor, patch] if (minor, patch) >= (5, 24)), "{}", status.version);
    let document: serde_json::Value =
        serde_json::from_str(&cluster.nodes[0].http("GET", "/version", "").await.1).unwrap();
    assert_eq!(document["etcdserver"], status.version);
}

#[tokio::test]
async fn a_range_larger_than_any_page_is_complete_in_every_form() {
    const KEYS: usize = 2500;
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let stored: Vec<_> =
        (0..KEYS).map(|key| (format!("k/{key:04}"), format!("{:2000}", KEYS - key))).collect();
    let mut revision = 0;
    for batch in stored.chunks(125) {
        revision = etcd.apply(batch.iter().map(|(key, value)| put(key, value))).await;
    }
    etcd.apply([delete("k/0000")]).await;
    for (request, keys) in [
        (prefix("k/"), (1..KEYS).collect::<Vec<_>>()),
        (pb::RangeRequest { revision, ..prefix("k/") }, (0..KEYS).collect()),
        (pb::RangeRequest { limit: 2400, ..prefix("k/") }, (1..=2400).collect()),
        (
            pb::RangeRequest { sort_order: SortOrder::Descend.into(), ..prefix("k/") },
            (1..KEYS).rev().collect(),
        ),
        (
            pb::RangeRequest { sort_target: SortTarget::Value.into(), ..prefix("k/") },
            (1..KEYS).rev().collect(),
        ),
    ] {
        let whole = etcd.range(request.clone()).await.unwrap();
        let expected = keys.iter().map(|key| (stored[*key].0.as_bytes(), stored[*key].1.as_bytes()));
        assert!(whole.kvs.iter().map(|kv| (&kv.key[..], &kv.value[..])).eq(expected), "{request:?}");
        assert_eq!(
            (whole.more, whole.count),
            (request.limit > 0, KEYS as i64 - i64::from(request.revision == 0))
        );

        let range = Request::RequestRange(request);
        let whole = pb::RangeResponse { header: None, ..whole };
        let txn = always([range.clone(), Request::RequestTxn(always([range]))]);
        assert!(ranges(etcd.txn(txn).await.unwrap()) == [whole.clone(), whole]);
    }

    // A transaction that writes returns up to 32 MiB, and is refused rather than cut short beyond that.
    let writing = |ranges| {
        let reads = std::iter::repeat_n(Request::RequestRange(prefix("k/")), ranges);
        always([put("w", "")].into_iter().chain(reads))
    };
    assert!(etcd.txn(writing(7)).await.is_err());
    assert_eq!(etcd.list("w").await, []);
    assert_eq!(ranges(etcd.txn(writing(2)).await.unwrap())[1].kvs.len(), KEYS - 1);
}

/// Returns all messages of a RangeStream.
async fn streamed(etcd: &Etcd, request: pb::RangeRequest) -> Result<Vec<pb::RangeResponse>, tonic::Status> {
    let mut stream = etcd.server_stream::<pb::RangeStreamResponse>("KV/RangeStream", request).await?;
    let mut chunks = vec![next(&mut stream).await?.range_response.unwrap()];
    while let Some(response) = stream.message().await? {
        chunks.push(response.range_response.unwrap());
    }
    Ok(chunks)
}

#[tokio::test]
async fn a_range_stream_has_its_header_and_count_with_the_last_keys() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    // Two of these values fill a chunk.
    let value = "v".repeat(100_000);
    let revision = etcd.apply((0..7).map(|key| put(&format!("k/{key}"), &value))).await;
    etcd.apply([delete("k/0")]).await;
    for (request, messages) in [
        (prefix("k/"), 3),
        (prefix("none"), 1),
        (pb::RangeRequest { revision, ..prefix("k/") }, 4),
        (pb::RangeRequest { limit: 2, ..prefix("k/") }, 1),
        (pb::RangeRequest { limit: 3, ..prefix("k/") }, 2),
        (pb::RangeRequest { limit: 4, revision, ..prefix("k/") }, 2),
        (pb::RangeRequest { count_only: true, ..prefix("k/") }, 1),
        (pb::RangeRequest { sort_order: SortOrder::Ascend.into(), ..prefix("k/") }, 3),
    ] {
        let mut chunks = streamed(etcd, request.clone()).await.unwrap();
        assert_eq!(chunks.len(), messages, "{request:?}");
        let kvs = chunks.iter().flat_map(|chunk| chunk.kvs.clone()).collect();
        let last = chunks.pop().unwrap();
        assert!(chunks.is_empty() || !last.kvs.is_empty());
        assert!(chunks.iter().all(|chunk| chunk.header.is_none() && !chunk.more && chunk.count == 0));
        let whole = etcd.range(request.clone()).await.unwrap();
        assert!(pb::RangeResponse { kvs, ..last } == whole, "the stream of {request:?}");
    }

    for request in [
        pb::RangeRequest { sort_order: SortOrder::Descend.into(), ..prefix("k/") },
        pb::RangeRequest { min_mod_revision: 1, ..prefix("k/") },
    ] {
        assert_eq!(streamed(etcd, request).await.unwrap_err().code(), Code::Unimplemented);
    }
}

#[tokio::test]
async fn an_unread_range_of_100_mb_reserves_little_memory() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let value = "v".repeat(1_000_000);
    for key in 0..100 {
        etcd.put(&format!("k/{key}"), &value, 0).await.unwrap();
    }
    let reserved_bytes = async || cluster.nodes[0].metric("lograft_reserved_bytes").await as usize;
    until("the writes have released their memory", async || reserved_bytes().await < MIB / 2).await;
    // A connection of its own, because the unread response uses up its flow control window.
    let mut unread =
        Etcd::new(cluster.nodes[0].client_port).server_stream("KV/Range", prefix("k/")).await.unwrap();
    until("the response holds memory", async || reserved_bytes().await > MIB / 2).await;
    for key in 80..100 {
        etcd.put(&format!("k/{key}"), "changed", 0).await.unwrap();
        let reserved_bytes = reserved_bytes().await;
        assert!(reserved_bytes < 8 * MIB, "{reserved_bytes} bytes are reserved");
    }
    let range: pb::RangeResponse = next(&mut unread).await.unwrap();
    assert_eq!(range.kvs.iter().filter(|kv| kv.value == value).count(), 100, "the range shows one revision");
}
