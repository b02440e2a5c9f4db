//! The outcomes of writes through etcd's API. It has no request ids, so a client may repeat only what was not applied.

use futures_util::future::join_all;
use lograft::proto::v1;
use tokio::sync::Notify;
use tonic::Code;

use super::RESET;
use crate::api::call::{Call, Protocol, call, product};
use crate::api::cluster::Cluster;
use crate::api::endpoint::{Endpoint, code};
use crate::api::model::LEASE;

/// The error after which etcd's Go client sends a write again.
const NO_CONNECTION: &str = "there is no connection available";

/// Writes to the state of [`RESET`]. Each has its status code, and the keys that it changes.
pub(crate) fn cases() -> Vec<(Call, Code, &'static [&'static str])> {
    let put = ("etcd.KV/Put", "request_put");
    let delete = ("etcd.KV/DeleteRange", "request_delete_range");
    let operations: [(_, _, _, &[&str]); 10] = [
        (put, "key:'w/m' value:'new' lease:7", Code::Ok, &["w/m"]),
        (put, "key:'w/a' ignore_value:true", Code::Ok, &["w/a"]),
        (put, "key:'w/a' value:'new' ignore_lease:true", Code::Ok, &["w/a"]),
        (put, "key:'w/a' value:'new' lease:8", Code::NotFound, &[]),
        (put, "key:'w/m' ignore_value:true", Code::InvalidArgument, &[]),
        (put, "key:'w/m' ignore_lease:true", Code::InvalidArgument, &[]),
        (delete, "key:'w/a'", Code::Ok, &["w/a"]),
        (delete, "key:'w/m'", Code::Ok, &[]),
        (delete, "key:'w/a' range_end:'w/c'", Code::Ok, &["w/a", "w/b"]),
        (delete, "key:'w/c' range_end:'w/a'", Code::Ok, &[]),
    ];
    let mut cases = Vec::new();
    for ((method, field), request, code, changed) in operations {
        for request in product(&[&[request], &["", "prev_kv:true"]]) {
            let nested =
                format!("compare{{key:'w/a'}} failure{{request_txn{{success{{{field}{{{request}}}}}}}}}");
            cases.extend(
                [call(method, &request), call("etcd.KV/Txn", &nested)].map(|call| (call, code, changed)),
            );
        }
    }
    let txn = |rest: &str| call("etcd.KV/Txn", &format!("success{{request_put{{key:'w/b'}}}} {rest}"));
    for (comparison, holds) in [
        ("key:'w/a' version:0 result:GREATER", true),
        ("key:'w/m' target:CREATE create_revision:0", true),
        ("key:'w/a' target:MOD mod_revision:1 result:LESS", false),
        ("key:'w/a' target:VALUE value:'a' result:NOT_EQUAL", false),
        ("key:'w/a' range_end:'w/b' target:LEASE lease:7", true),
        ("key:'w/a' range_end:'w/c' target:LEASE lease:7", false),
    ] {
        cases.push((txn(&format!("compare{{{comparison}}}")), Code::Ok, if holds { &["w/b"] } else { &[] }));
    }
    // A later operation fails, so the first one must not be applied either.
    for (operation, code) in [
        ("request_put{key:'w/a' lease:8}", Code::NotFound),
        ("request_delete_range{key:'w/' range_end:'w0'}", Code::InvalidArgument),
        ("request_range{key:'w/a' revision:1000000}", Code::OutOfRange),
    ] {
        cases.push((txn(&format!("success{{{operation}}}")), code, &[]));
    }
    cases
}

async fn list(node: &Endpoint, prefix: &str) -> v1::ListResponse {
    node.expect(&call("Kv/List", &format!("prefix:'{prefix}'"))).await
}

#[tokio::test]
async fn a_write_changes_its_keys_in_one_revision_or_reports_that_it_was_not_applied() {
    let cluster = Cluster::start(2, |_| {}).await;
    cluster.run("Lease/Grant", &format!("id:{LEASE} ttl_ms:3600000")).await;
    let mut is_reset = false;
    for (index, (call, expected, keys)) in cases().into_iter().enumerate() {
        for (turn, (protocol, call)) in call.encodings().into_iter().enumerate() {
            if !is_reset {
                cluster.run("Kv/Txn", RESET).await;
            }
            is_reset = keys.is_empty();
            let node = &cluster.nodes[(index + turn) % 2];
            let context = format!("{protocol:?} {call}");
            let before = list(node, "").await;
            let reply = node.send(protocol, &call).await;
            assert_eq!(code(&reply), expected, "{context}: {reply:?}");
            if let Err(failure) = reply {
                assert_eq!(failure.outcome(), Some("not-applied"), "{context}");
            }
            let after = list(node, "").await;
            let differing = before.kvs.iter().chain(&after.kvs);
            let differing = differing.filter(|kv| !(before.kvs.contains(kv) && after.kvs.contains(kv)));
            let mut changed: Vec<_> = differing.map(|kv| kv.key.as_str()).collect();
            changed.sort_unstable();
            changed.dedup();
            let [old, new] = [&before, &after].map(|list| list.header.expect("a header").revision);
            assert_eq!((&changed[..], new - old), (keys, u64::from(!keys.is_empty())), "{context}");
        }
    }
}

#[tokio::test]
async fn a_node_that_stops_never_invites_a_retry_of_an_applied_write() {
    const WRITES: [(&str, &str); 3] = [
        ("etcd.KV/Put", "key:'KEY'"),
        ("etcd.KV/Txn", "success{request_put{key:'KEY'}}"),
        ("etcd.Lock/Lock", "name:'KEY' lease:7"),
    ];
    // The leader, then a follower.
    for stopping in [0, 1] {
        let cluster = Cluster::start(3, |_| {}).await;
        cluster.run("Lease/Grant", "id:7 ttl_ms:3600000").await;
        let is_busy = Notify::new();
        let write = async |writer: usize| {
            let mut replies = Vec::new();
            let (method, request) = WRITES[writer % WRITES.len()];
            while replies.len() < 20 {
                let key = format!("{writer}/{}/", replies.len());
                let call = call(method, &request.replace("KEY", &key));
                replies.push((key, cluster.nodes[stopping].send(Protocol::Grpc, &call).await));
                if replies.len() == 3 {
                    is_busy.notify_one();
                }
            }
            replies
        };
        let stop = async {
            is_busy.notified().await;
            cluster.stop(stopping).await;
        };
        let (replies, ()) = tokio::join!(join_all((0..24).map(write)), stop);
        // The history also has the keys of candidates that were withdrawn.
        let changes: v1::ChangesResponse =
            cluster.nodes[2].expect(&call("History/Changes", "start:'0' from_revision:1 limit:1000")).await;
        assert!(changes.next_page_token.is_empty() && !changes.changes.is_empty());
        for (key, reply) in replies.into_iter().flatten() {
            let is_applied = changes.changes.iter().any(|change| change.key.starts_with(&key));
            match reply {
                Ok(_) => assert!(is_applied, "{key} was acknowledged"),
                Err(failure) => {
                    let is_denied = failure.says(NO_CONNECTION) || failure.outcome() == Some("not-applied");
                    assert!(!(is_denied && is_applied), "{key} was applied: {failure:?}");
                }
            }
        }
    }
}
