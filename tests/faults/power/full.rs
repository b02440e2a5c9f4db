//! Full disks: writes are rejected with a clear error, everything else keeps working, and the cluster recovers.

use std::time::Duration;

use futures_util::future::join_all;
use lograft::proto::v1;
use lograft_harness::process::Node;
use lograft_harness::{TIMEOUT, pause};
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use super::disks::FileSystem;
use super::machines::{FILLER, LARGEST_VALUE_BYTES, Machines, OUTCOME, PROBE_KEY, SMALL_SEGMENTS, Tally};

/// The number of checks while disks are full. Each reads through one node, and writes if a quorum has space.
const CHECKS: usize = 20;

/// The deadline for a response that needs no other node.
const PROMPT: Duration = Duration::from_secs(1);

/// The number of large values written concurrently. Half as many fill a segment.
const AT_ONCE: usize = 8;

/// The nodes whose disks are full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Full {
    Leader,
    Follower,
    Followers,
    All,
    /// All disks fill up and then lose power, so that the nodes restart on full disks.
    AllCut,
}

impl Full {
    const ROUND: [Self; 5] = [Self::Leader, Self::Follower, Self::All, Self::Followers, Self::AllCut];

    /// The maximum number of leader changes: each follower may take over once before it finds its own disk full.
    fn hand_overs(self) -> u64 {
        match self {
            Self::Leader => 1,
            Self::Follower | Self::Followers => 0,
            Self::All | Self::AllCut => 2,
        }
    }
}

/// Writes large, sequentially numbered values to one key. A cluster has one for all rounds, because a member with a
/// full disk may still hold the value of an earlier round.
#[derive(Debug, Default)]
struct Filler {
    asked: usize,
    /// The lowest value number that a linearizable read may return: the first of the last acknowledged batch.
    oldest: usize,
    acknowledged: usize,
}

impl Filler {
    /// Writes `count` values concurrently. If the followers have no log credit, each write waits until it times out.
    async fn set(&mut self, node: &Node, count: usize) -> Vec<Result<v1::SetResponse, Status>> {
        let first = self.asked + 1;
        self.asked += count;
        let values = (first..=self.asked)
            .map(|number| format!("{number:08}{}", "v".repeat(LARGEST_VALUE_BYTES - 8)))
            .collect::<Vec<_>>();
        let answers = join_all(values.iter().map(|value| node.set(FILLER, value))).await;
        let acknowledged = answers.iter().filter(|answer| answer.is_ok()).count();
        if acknowledged > 0 {
            self.oldest = first;
        }
        self.acknowledged += acknowledged;
        answers
    }

    /// Asserts that a read through this node is at least as new as the last acknowledged batch.
    async fn expect_in(&self, node: &Node) {
        let value = node.get(FILLER).await.unwrap_or_else(|error| panic!("{}: {error}", node.name));
        self.expect(node, self.oldest, value);
    }

    /// Asserts that a serializable read through this node returns promptly. Its value may be stale.
    async fn expect_behind_in(&self, node: &Node) {
        let read = timeout(PROMPT, node.get_serializable(FILLER))
            .await
            .expect("a serializable read waits for no other node");
        self.expect(node, 0, read.expect("a serializable read"));
    }

    fn expect(&self, node: &Node, least: usize, value: Option<String>) {
        let number = value.map_or(0, |value| value[..8].parse().expect("the value begins with a number"));
        assert!(
            (least..=self.asked).contains(&number),
            "{} reads value {number}, not one from {least} to {}",
            node.name,
            self.asked
        );
    }
}

/// Fills disks in this many rounds.
pub(crate) async fn fill(rounds: usize, seed: u64) -> Tally {
    use FileSystem::{Ext4, Xfs};
    let mut tally = Tally::default();
    let mut number = 0;
    while number < rounds {
        let kinds = [[Xfs, Ext4, Xfs], [Ext4, Xfs, Ext4]][number / Full::ROUND.len() % 2];
        let mut machines = Machines::start(&kinds, SMALL_SEGMENTS, seed.wrapping_add(number as u64)).await;
        let mut filler = Filler::default();
        for kind in Full::ROUND.into_iter().take(rounds - number) {
            tally.add(&round(&mut machines, &mut filler, kind).await);
            number += 1;
        }
        tally.add(&machines.conclude().await);
    }
    tally
}

async fn round(machines: &mut Machines, filler: &mut Filler, kind: Full) -> Tally {
    let begun = machines.bench.clock.now();
    let work = machines.work();
    let (leader, others) = machines.roles().await;
    let victims = match kind {
        Full::Leader => vec![leader],
        Full::Follower => vec![others[0]],
        Full::Followers => others.clone(),
        Full::All | Full::AllCut => vec![leader, others[0], others[1]],
    };
    let terms = machines.terms().await;
    victims.iter().for_each(|victim| machines.disks[*victim].fill());

    fill_up(machines, filler, leader, &victims).await;
    let (leader, _) = machines.roles().await;
    for index in 0..CHECKS {
        let node = &machines.bench.cluster.nodes[index % 3];
        if index % 3 != leader && victims.contains(&(index % 3)) {
            // A follower with a full disk cannot append newly committed entries, so it cannot serve a linearizable
            // read.
            filler.expect_behind_in(node).await;
        } else {
            filler.expect_in(node).await;
        }
        if victims.len() == 1 {
            for answer in filler.set(&machines.bench.cluster.nodes[leader], 1).await {
                answer.expect("a quorum has free space");
            }
        }
    }
    for (before, now) in terms.iter().zip(machines.terms().await) {
        assert!(now - before <= kind.hand_overs(), "unexpected election: heartbeats need no disk");
    }
    if kind == Full::AllCut {
        machines.cut_power(&victims);
        machines.restore_power(&victims);
        machines.bench.cluster.ready().await;
        for node in &machines.bench.cluster.nodes {
            filler.expect_in(node).await;
        }
    }

    victims.iter().for_each(|victim| machines.disks[*victim].free());
    machines.bench.cluster.heal(PROBE_KEY, "1").await;
    let tally = machines.settle(work).await;
    free_space(machines).await;
    for node in &machines.bench.cluster.nodes {
        filler.expect_in(node).await;
    }
    println!(
        "full: {kind:?} {victims:?}: {} of {} large values stored so far, {} operations, {} acknowledged, {} unknown, {} ms",
        filler.acknowledged,
        filler.asked,
        tally.operations,
        tally.acknowledged,
        tally.unknown,
        (machines.bench.clock.now() - begun) / 1_000_000
    );
    tally
}

/// Writes through a node until each victim reports a full disk and the cluster has reacted: a node with free space
/// leads, or writes are rejected if there is no such node.
async fn fill_up(machines: &Machines, filler: &mut Filler, through: usize, victims: &[usize]) {
    let begun = Instant::now();
    loop {
        assert!(begun.elapsed() < TIMEOUT, "the disks of {victims:?} are full, but no status reports it");
        let mut refused = false;
        for answer in filler.set(&machines.bench.cluster.nodes[through], AT_ONCE).await {
            match answer {
                Ok(_) => {}
                Err(status) if status.code() == Code::ResourceExhausted => {
                    assert!(
                        status.message().contains("disk") && status.message().contains("full"),
                        "{status}"
                    );
                    let outcome = status.metadata().get(OUTCOME).expect("the outcome is in the metadata");
                    assert_eq!(outcome, "not-applied");
                    refused = true;
                }
                // The value may have fit on the leader but on no follower.
                Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status}"),
            }
        }
        let statuses = machines.statuses().await;
        let reported = victims.iter().all(|victim| statuses[*victim].disk_full);
        let all_full = victims.len() == statuses.len();
        let with_space = |status: &v1::StatusResponse| status.role == "leader" && !status.disk_full;
        if reported && if all_full { refused } else { statuses.iter().any(with_space) } {
            return;
        }
    }
}

/// Waits until no node reports a full disk. Nodes check for free space periodically.
async fn free_space(machines: &Machines) {
    let begun = Instant::now();
    while machines.statuses().await.iter().any(|status| status.disk_full) {
        assert!(begun.elapsed() < TIMEOUT, "a node still reports a full disk after space was freed");
        pause().await;
    }
}
