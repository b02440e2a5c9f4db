//! A leader that is running but isolated, or cannot receive messages, is replaced.

use std::time::Duration;

use tokio::time::Instant;

use crate::faults::bench::Bench;
use crate::faults::links::{Gate, Links};

/// Blocks traffic between the leader and a follower, given their indexes.
type Silence = fn(&Links, usize, usize);

const DEAF: Silence = |links, leader, follower| links.set(follower, leader, Gate::Hold);
const CUT_OFF: Silence = |links, leader, _| links.part(&[leader], Gate::Hold);

/// Starts a cluster and partitions its leader. Returns the time until a write succeeds through both followers, and the
/// tail of one follower's log.
async fn replace_leader(silence: Silence, election_timeout: Duration) -> (Duration, String) {
    let directory = tempfile::tempdir().expect("a directory");
    let data_dirs = (1..=3).map(|node| directory.path().join(format!("n{node}"))).collect();
    let flag = format!("--election-timeout={}s", election_timeout.as_secs());
    let bench = Bench::start_in(directory, data_dirs, &[&flag]).await;
    let nodes = &bench.cluster.nodes;
    let leader = bench.cluster.leader().await;
    let followers = [1, 2].map(|next| (leader + next) % 3);
    for follower in followers {
        nodes[follower].eventually_sets("k", "u").await;
    }
    followers.into_iter().for_each(|follower| silence(&bench.links, leader, follower));
    let silenced_at = Instant::now();
    let [first, second] = followers.map(|follower| nodes[follower].eventually_sets("k", "v"));
    tokio::join!(first, second);
    let replaced = (silenced_at.elapsed(), nodes[followers[0]].log_tail());
    bench.links.heal();
    nodes[leader].eventually_gets("k", |value| value == Some("v")).await;
    replaced
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_receives_no_messages_is_replaced() {
    // Writes through the followers succeed only after a new leader is elected.
    replace_leader(DEAF, Duration::from_secs(1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_is_replaced_before_any_election_timeout() {
    let election_timeout = Duration::from_secs(8);
    let (took, log) = replace_leader(CUT_OFF, election_timeout).await;
    // Failover takes two fifths of the election timeout. Without the failure detector, no follower would have
    // campaigned yet.
    assert!(took < election_timeout * 7 / 8, "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement: cargo test --test integration how_long -- --ignored --nocapture"]
async fn how_long_a_silent_leader_stops_writes() {
    for (name, silence) in [("cut off", CUT_OFF), ("deaf", DEAF)] {
        let mut times_ms = Vec::new();
        for _ in 0..20 {
            times_ms.push(replace_leader(silence, Duration::from_secs(1)).await.0.as_millis());
        }
        times_ms.sort_unstable();
        println!("{name}, ms: {times_ms:?}");
    }
}
