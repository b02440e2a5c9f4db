//! The leader is lost while a client has many pipelined writes in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::try_join_all;
use lograft::client::Client;
use lograft_harness::in_process::{Cluster, Node};
use lograft_harness::{TIMEOUT, pause};
use tokio::time::Instant;

const WRITERS: usize = 200;

/// How many writes each writer begins after the leader is lost.
const LATER_WRITES: usize = 5;

async fn assert_each_write_is_applied_once(lose: fn(&Node)) {
    let cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let endpoints = [0, 1, 2].map(|step| cluster.nodes[(leader + step) % 3].endpoint());
    let client =
        Client::builder().endpoints(&endpoints.join(",")).timeout(TIMEOUT).build().expect("a client");
    let is_lost = Arc::new(AtomicBool::new(false));
    let writers = (0..WRITERS).map(|writer| {
        let client = client.clone();
        let is_lost = Arc::clone(&is_lost);
        tokio::spawn(async move {
            let mut written = 0;
            let mut later = 0;
            while later < LATER_WRITES {
                later += usize::from(is_lost.load(Ordering::Relaxed));
                client.set(format!("{writer}/{written}"), "v").await.expect("the write succeeds");
                written += 1;
            }
            written
        })
    });
    let writers: Vec<_> = writers.collect();
    let begun = Instant::now();
    // After a slow response, the client has failed over to a follower.
    for node in cluster.nodes.iter().cycle() {
        if node.metric("lograft_pipelined_operations_total").await >= 4.0 * WRITERS as f64 {
            break;
        }
        assert!(begun.elapsed() < TIMEOUT, "the client does not use a pipeline");
        pause().await;
    }
    lose(&cluster.nodes[leader]);
    is_lost.store(true, Ordering::Relaxed);
    let written: usize = try_join_all(writers).await.expect("no panic").into_iter().sum();
    let entries = client.list("").await.expect("the keys are listed");
    assert_eq!(entries.len(), written);
    assert!(entries.iter().all(|entry| entry.version() == 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_writes_are_applied_once_if_the_leader_is_killed() {
    assert_each_write_is_applied_once(Node::kill).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_writes_are_applied_once_if_the_leader_shuts_down() {
    assert_each_write_is_applied_once(Node::begin_stop).await;
}
