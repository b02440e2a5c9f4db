//! A leader that runs, but is cut off or deaf, loses its pulse. Its followers need no election timeout to replace it.

use std::time::Duration;

use tokio::time::Instant;

use crate::bench::Bench;
use crate::links::{Gate, Links};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(8);

/// `silence`: what happens between the leader and a follower.
async fn is_replaced_early(silence: fn(&Links, usize, usize)) {
    let directory = tempfile::tempdir().expect("a directory");
    let data_dirs = (1..=3).map(|node| directory.path().join(format!("n{node}"))).collect();
    let flag = format!("--election-timeout={}s", ELECTION_TIMEOUT.as_secs());
    let bench = Bench::start_in(directory, data_dirs, &[&flag]).await;
    let (nodes, leader) = (&bench.cluster.nodes, bench.cluster.leader().await);
    let followers = [1, 2].map(|next| (leader + next) % 3);
    for follower in followers {
        nodes[follower].eventually_logs("follows the pulse of a leader").await;
    }
    followers.into_iter().for_each(|follower| silence(&bench.links, leader, follower));
    let silenced_at = Instant::now();
    for follower in followers {
        nodes[follower].eventually_sets("k", "v").await;
    }
    // A fifth of it is needed. Without the pulse, nobody would have asked for a vote yet.
    assert!(silenced_at.elapsed() < ELECTION_TIMEOUT * 7 / 8, "{}", nodes[followers[0]].log_tail());
    bench.links.heal();
    nodes[leader].eventually_gets("k", |value| value == Some("v")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deaf_leader_is_replaced_before_any_election_timeout() {
    is_replaced_early(|links, leader, follower| links.set(follower, leader, Gate::Hold)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_is_replaced_before_any_election_timeout() {
    is_replaced_early(|links, leader, _| links.part(&[leader], Gate::Hold)).await;
}
