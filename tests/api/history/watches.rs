//! Watches over revisions that are larger than one response.

use lograft::proto::v1;

use super::{Client, PROTOCOLS};
use crate::api::call::call;
use crate::api::endpoint::Responses;
use crate::api::watches::resumed;

async fn next(watch: &mut Responses) -> v1::WatchResponse {
    let response: v1::WatchResponse =
        watch.next().await.expect("a response").transcode_to().expect("a WatchResponse");
    assert!(!response.coalesced && !response.restart);
    response
}

/// Reads the rest of a revision, and returns the previous values of its events.
async fn previous_values(watch: &mut Responses, revision: u64) -> Vec<v1::KeyValue> {
    let mut previous = Vec::new();
    loop {
        let response = next(watch).await;
        assert_eq!(response.fragment, !response.events.is_empty() && response.complete_revision < revision);
        previous.extend(response.events.into_iter().map(|event| event.prev_kv.expect("a previous value")));
        if response.complete_revision >= revision {
            return previous;
        }
    }
}

#[tokio::test]
async fn a_large_revision_arrives_in_fragments_and_resumes_on_another_node() {
    let (cluster, client) = Client::start(2, PROTOCOLS[0]).await;
    client.set_many(0..500, 8 << 10).await;
    let kvs = client.list("").await;
    let revision = client.write("Kv/DeleteRange", "prefix:'many/'").await;
    let request = call("Kv/Watch", &format!("from_revision:{revision} prev_kv:true no_coalesce:true"));
    for protocol in PROTOCOLS {
        let mut watch = cluster.nodes[0].open(protocol, &request).await.expect("the watch begins");
        let first = next(&mut watch).await;
        assert_eq!((first.fragment, first.complete_revision), (true, revision - 1), "{protocol:?}");
        let received: Vec<_> = first.events.into_iter().filter_map(|event| event.prev_kv).collect();
        let resume = resumed(&request, &first.position);
        let other = cluster.nodes[1].open(protocol, &resume).await.expect("the watch resumes");
        for mut watch in [watch, other] {
            let all = [received.clone(), previous_values(&mut watch, revision).await].concat();
            assert!(all == kvs, "{protocol:?}: {} of {} events, or other values", all.len(), kvs.len());
        }
    }
}

#[tokio::test]
async fn one_large_delete_cuts_off_no_watch() {
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(1, protocol).await;
        client.set_many(0..1000, 3200).await;
        let kvs = client.list("").await;
        let open = async |request| {
            let opened = client.endpoint.open(protocol, &call("Kv/Watch", request)).await;
            let mut watch = opened.expect("the watch begins");
            next(&mut watch).await;
            watch
        };
        let mut inside = open("prefix:'many/' prev_kv:true no_coalesce:true").await;
        let mut outside = open("key:'other' no_coalesce:true").await;
        let revision = client.write("Kv/DeleteRange", "prefix:'many/'").await;
        client.set("other", "1").await;
        assert!(previous_values(&mut inside, revision).await == kvs, "{protocol:?}");
        while next(&mut outside).await.events.is_empty() {}
    }
}
