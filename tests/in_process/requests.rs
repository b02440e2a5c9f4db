//! Every node accepts every request, and all nodes expose the same store.

use lograft::proto::v1;
use lograft_harness::in_process::Cluster;
use lograft_harness::{TIMEOUT, pause};
use tokio::time::Instant;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_works_through_every_node() {
    let cluster = Cluster::three().await;
    let mut node_ids = Vec::new();
    for (index, node) in cluster.nodes.iter().enumerate() {
        let key = format!("via/{index}");
        let mut kv = node.kv();
        let set = |value: &str, prev_kv| v1::SetRequest {
            key: key.clone(),
            value: value.to_owned(),
            prev_kv,
            ..Default::default()
        };
        let first = kv.set(set("one", true)).await.expect("set").into_inner();
        assert_eq!(first.prev_kv, None);
        let created = first.header.expect("a header").revision;
        let second = kv.set(set("two", true)).await.expect("set").into_inner();
        assert_eq!(second.prev_kv.expect("prev_kv").value, "one", "prev_kv must survive forwarding");
        let header = second.header.expect("a header");
        assert_eq!(header.revision, created + 1);
        node_ids.push(header.node_id);

        let own = v1::GetRequest { key: key.clone(), serializable: true, ..Default::default() };
        let seen = kv.get(own).await.expect("get").into_inner().kv.expect("the key exists");
        assert_eq!(seen.value, "two", "a node must serve a write that it acknowledged");

        let get = v1::GetRequest { key: key.clone(), ..Default::default() };
        let found = kv.get(get).await.expect("get").into_inner().kv.expect("the key exists");
        assert_eq!((found.value.as_str(), found.version), ("two", 2));
        assert_eq!((found.create_revision, found.mod_revision), (created, created + 1));

        let list = v1::ListRequest { prefix: key.clone(), keys_only: true, ..Default::default() };
        let listed = kv.list(list).await.expect("list").into_inner();
        assert_eq!((listed.kvs.len(), listed.kvs[0].value.as_str(), listed.more), (1, "", false));

        let wrong =
            v1::DeleteRequest { key: key.clone(), if_mod_revision: Some(created), ..Default::default() };
        let refused = kv.delete(wrong).await.expect_err("the condition does not hold");
        assert_eq!(refused.code(), Code::FailedPrecondition);
        let found = refused.metadata().get("lograft-found-mod-revision").expect("the revision found");
        assert_eq!(found.to_str().expect("text"), (created + 1).to_string());
        let delete = v1::DeleteRequest { key: key.clone(), prev_kv: true, ..Default::default() };
        let deleted = kv.delete(delete.clone()).await.expect("delete").into_inner();
        assert_eq!((deleted.deleted, deleted.prev_kv.expect("prev_kv").value), (1, "two".to_owned()));
        assert_eq!(kv.delete(delete).await.expect("delete").into_inner().deleted, 0);

        let status = node.status().await.expect("a status");
        assert_eq!((status.name, status.members.len()), (format!("n{}", index + 1), 3));
        assert_eq!(status.header.expect("a header").node_id, header.node_id);
    }
    node_ids.sort_unstable();
    node_ids.dedup();
    assert_eq!(node_ids.len(), 3, "each node responds with its own ID");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_moves_through_every_node() {
    let cluster = Cluster::three().await;
    for node in &cluster.nodes {
        let before = node.status().await.expect("a status").leader_id;
        let request = v1::TransferLeadershipRequest::default();
        let moved = node
            .cluster()
            .transfer_leadership(request)
            .await
            .expect("leadership is transferred")
            .into_inner();
        assert_ne!(moved.leader_id, before, "the leader must change");
        let mut kv = node.kv();
        kv.set(v1::SetRequest { key: "k".to_owned(), ..Default::default() }).await.expect("set");
        assert_eq!(node.status().await.expect("a status").leader_id, moved.leader_id);
    }
    let request = v1::TransferLeadershipRequest { to: "n9".to_owned() };
    let refused =
        cluster.nodes[0].cluster().transfer_leadership(request).await.expect_err("n9 is not a member");
    assert_eq!((refused.code(), refused.message().contains("n1, n2, n3")), (Code::NotFound, true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_through_different_nodes_make_one_list() {
    let cluster = Cluster::three().await;
    let keys: Vec<_> = (0..25).map(|index| format!("page/{index:02}")).collect();
    for (index, key) in keys.iter().enumerate() {
        cluster.nodes[index % 3].set(key, "v").await.expect("set");
    }
    cluster.nodes[0].set("pagf", "after the prefix").await.expect("set");
    let mut listed = Vec::new();
    let mut start_after = String::new();
    let mut pages = 0;
    loop {
        let mut kv = cluster.nodes[pages % 3].kv();
        let request =
            v1::ListRequest { prefix: "page/".to_owned(), start_after, limit: 10, ..Default::default() };
        let page = kv.list(request).await.expect("list").into_inner();
        pages += 1;
        assert_eq!(page.more, pages < 3);
        listed.extend(page.kvs.into_iter().map(|kv| kv.key));
        if !page.more {
            break;
        }
        start_after = listed.last().expect("a full page").clone();
    }
    assert_eq!((listed, pages), (keys, 3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_over_the_pending_limit_are_rejected_at_once_and_all_permits_are_released() {
    let cluster = Cluster::with(3, 3, &[("max-pending-requests", "8")]).await;
    let mut refused = 0;
    for round in 0..5 {
        let burst: Vec<_> = (0..96)
            .map(|index| {
                let mut kv = cluster.nodes[index % 3].kv();
                let key = format!("{round}/{index}");
                tokio::spawn(async move {
                    match index % 2 {
                        0 => kv.get(v1::GetRequest { key, ..Default::default() }).await.map(drop),
                        _ => kv.set(v1::SetRequest { key, ..Default::default() }).await.map(drop),
                    }
                })
            })
            .collect();
        for request in burst {
            if let Err(status) = request.await.expect("no panic") {
                assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
                assert!(status.message().contains("limit 8"), "{status}");
                refused += 1;
            }
        }
    }
    assert!(refused > 0, "the burst was too small to reach the limit");
    for node in &cluster.nodes {
        node.idle().await;
    }
    for node in &cluster.nodes {
        let all_permits: Vec<_> = (0..8)
            .map(|index| {
                let mut kv = node.kv();
                let request = v1::SetRequest { key: format!("last/{index}"), ..Default::default() };
                tokio::spawn(async move { kv.set(request).await })
            })
            .collect();
        for request in all_permits {
            request.await.expect("no panic").expect("as many requests as permits");
        }
        assert_eq!(node.status().await.expect("a status").pending_requests, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_of_the_largest_size_reach_a_node_that_was_behind() {
    let mut cluster = Cluster::with(2, 3, &[]).await;
    // Control characters take six bytes each in the log, so one such entry exceeds the size of a batch.
    let value = "\u{1}".repeat(1 << 20);
    for index in 0..6 {
        cluster.nodes[index % 2].set(&format!("large/{index}"), &value).await.expect("set");
    }
    cluster.nodes[2].start().await;
    let begun = Instant::now();
    let applied = cluster.nodes[0].status().await.expect("a status").applied_index;
    while cluster.nodes[2].status().await.expect("a status").applied_index < applied {
        assert!(begun.elapsed() < TIMEOUT, "the node never catches up");
        pause().await;
    }
    let request = v1::GetRequest { key: "large/5".to_owned(), serializable: true, ..Default::default() };
    let found = cluster.nodes[2].kv().get(request).await.expect("get").into_inner();
    assert_eq!(found.kv.expect("the key exists").value, value);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_after_its_deadline_is_refused_on_every_node_and_a_chosen_id_is_kept() {
    let cluster = Cluster::start(3, &[]).await;
    let set = async |node: usize, id: &str| {
        let request = v1::SetRequest { key: "k".to_owned(), request_id: id.to_owned(), ..Default::default() };
        let response = cluster.nodes[node].kv().set(request).await;
        response.map(|response| response.into_inner().header.expect("a header").revision)
    };
    let late = "~1700000000~a";
    let first = set(0, late).await.expect("no deadline has expired yet");
    let chosen = set(0, "chosen").await.expect("a write");

    // The newest records never expire, so others must follow.
    let begun = Instant::now();
    for number in 0.. {
        set(0, &number.to_string()).await.expect("a write");
        match set(1, late).await {
            Ok(revision) => assert_eq!(revision, first),
            Err(_) => break,
        }
        assert!(begun.elapsed() < TIMEOUT, "the record never expires");
    }
    for node in 0..3 {
        let refused = set(node, late).await.expect_err("it is too late");
        assert!(refused.message().contains("the deadline in this request id"), "{refused}");
        assert_eq!(set(node, "chosen").await.expect("a retry"), chosen);
    }
}
