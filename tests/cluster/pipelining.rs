//! The leader is lost while a client has many pipelined writes in flight.

use futures_util::future::join_all;
use lograft::client::Client;

use super::nodes::{Node, Nodes, TIMEOUT, pause};

const WRITERS: usize = 200;
const WRITES_EACH: usize = 15;

async fn assert_each_write_is_applied_once(lose: fn(&mut Node)) {
    let mut cluster = Nodes::three().await;
    let leader = cluster.leader().await;
    let endpoints =
        [0, 1, 2].map(|step| format!("127.0.0.1:{}", cluster.nodes[(leader + step) % 3].client_port));
    let client =
        Client::builder().endpoints(&endpoints.join(",")).timeout(TIMEOUT).build().expect("a client");
    let writers = (0..WRITERS).map(|writer| {
        let client = client.clone();
        tokio::spawn(async move {
            for index in 0..WRITES_EACH {
                client.set(format!("{writer}/{index}"), "v").await.expect("the write succeeds");
            }
        })
    });
    let writers: Vec<_> = writers.collect();
    while cluster.nodes[leader].status().await.applied_index < 4 * WRITERS as u64 {
        pause().await;
    }
    lose(&mut cluster.nodes[leader]);
    join_all(writers).await.into_iter().for_each(|writer| writer.expect("no panic"));
    let entries = client.list("").await.expect("the keys are listed");
    assert_eq!(entries.len(), WRITERS * WRITES_EACH);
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
