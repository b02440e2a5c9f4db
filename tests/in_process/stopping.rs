//! Leader loss and graceful shutdown: each failed write reports whether it was not applied or its outcome is unknown.

use std::time::Duration;

use lograft::actor::ActorEnd;
use lograft::proto::v1;
use lograft_harness::in_process::Cluster;
use lograft_harness::{TIMEOUT, pause};
use tokio::time::timeout;
use tonic::{Code, Status};

/// Asserts that a failed write is UNAVAILABLE, and that its message and metadata report the same outcome.
fn assert_outcome_is_reported(status: &Status) {
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    let outcome = status.metadata().get("lograft-outcome").map(|outcome| outcome.to_str().expect("text"));
    match outcome {
        Some("not-applied") => assert!(status.message().starts_with("not applied"), "{status}"),
        Some("unknown") => assert!(status.message().starts_with("outcome unknown"), "{status}"),
        other => panic!("{other:?}: {status}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_requests_are_answered_when_the_leader_stops() {
    let cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let writers: Vec<_> = (0..8)
        .map(|writer| {
            let mut kv = cluster.nodes[followers[writer % 2]].kv();
            tokio::spawn(async move {
                let mut acknowledged = Vec::new();
                let mut unknown = Vec::new();
                for index in 0..150 {
                    let key = format!("{writer}/{index}");
                    let request = v1::SetRequest { key: key.clone(), ..Default::default() };
                    match timeout(TIMEOUT, kv.set(request)).await.expect("each write is answered") {
                        Ok(_) => acknowledged.push(key),
                        Err(status) => {
                            assert_outcome_is_reported(&status);
                            if status.message().starts_with("outcome unknown") {
                                unknown.push(status.message().to_owned());
                            }
                        }
                    }
                }
                (acknowledged, unknown)
            })
        })
        .collect();
    while cluster.nodes[followers[0]].status().await.expect("a status").applied_index < 50 {
        pause().await;
    }
    cluster.nodes[leader].begin_stop();
    assert_eq!(cluster.nodes[leader].ended().await, ActorEnd::ShutDown);
    for writer in writers {
        let (acknowledged, unknown) = writer.await.expect("no panic");
        assert!(unknown.is_empty(), "a graceful shutdown left unknown outcomes: {unknown:?}");
        assert!(acknowledged.len() > 50, "too few writes after the leader was lost: {}", acknowledged.len());
        let contents = cluster.nodes[followers[0]].contents("").await;
        for key in acknowledged {
            assert!(contents.contains_key(&key), "{key} is lost");
        }
    }
    for follower in followers {
        cluster.nodes[follower].idle().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_answers_pending_requests() {
    let cluster = Cluster::with(1, 3, &[]).await;
    let node = &cluster.nodes[0];
    let mut writer = node.kv();
    let mut reader = node.kv();
    let written = tokio::spawn(async move {
        writer.set(v1::SetRequest { key: "k".to_owned(), ..Default::default() }).await
    });
    let read = tokio::spawn(async move {
        reader.get(v1::GetRequest { key: "k".to_owned(), ..Default::default() }).await
    });
    while node.status().await.expect("a status").pending_requests < 2 {
        pause().await;
    }
    node.begin_stop();
    let status =
        timeout(TIMEOUT, written).await.expect("answered").expect("no panic").expect_err("no leader");
    assert_outcome_is_reported(&status);
    assert!(status.message().contains("shutting down"), "{status}");
    let status = timeout(TIMEOUT, read).await.expect("answered").expect("no panic").expect_err("no leader");
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    assert_eq!(node.ended().await, ActorEnd::ShutDown);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_leader_a_request_waits_until_its_deadline() {
    let cluster = Cluster::with(1, 3, &[]).await;
    let mut kv = cluster.nodes[0].kv();
    let answer = async {
        loop {
            let set = v1::SetRequest { key: "k".to_owned(), ..Default::default() };
            let mut request = tonic::Request::new(set);
            // The shortest timeout for which the node responds a full 250 ms before the client gives up.
            request.set_timeout(Duration::from_millis(1250));
            let status = kv.set(request).await.expect_err("no leader");
            // A busy machine can stall for longer than that.
            if status.code() != tonic::Code::Cancelled {
                break status;
            }
        }
    };
    let status = timeout(TIMEOUT, answer).await.expect("the node responds before the deadline");
    assert_outcome_is_reported(&status);
    assert!(status.message().contains("no leader"), "{status}");
    let local = v1::GetRequest { key: "k".to_owned(), serializable: true, ..Default::default() };
    let status = kv.get(local).await.expect_err("the node has no data");
    assert!(status.message().contains("has not received"), "{status}");
    cluster.nodes[0].idle().await;
}
