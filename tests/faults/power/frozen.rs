//! Disks that freeze for seconds. Their nodes stay responsive, and the leader changes only if its disk is frozen and
//! another node's is not.

use std::time::Duration;

use lograft::proto::v1;
use lograft_harness::process::Node;
use lograft_harness::{TIMEOUT, pause};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use super::disks::FileSystem;
use super::machines::{
    FILLER, KEPT, LARGE_SEGMENTS, LARGEST_VALUE_BYTES, Machines, OUTCOME, PROBE_KEY, Tally,
};

/// How long a disk stays frozen: several election timeouts of 1 s, but less than the request timeout of 5 s.
const FREEZE: Duration = Duration::from_secs(4);
/// The deadline for a response that needs no disk I/O. It is far shorter than a freeze.
const PROMPT: Duration = Duration::from_secs(1);
/// How long a stalled flush may delay writes before the node works around it: 1.5 election timeouts.
const STALL_TIMEOUT: Duration = Duration::from_millis(1500);

/// Writes that have to succeed while disks are frozen.
#[derive(Clone, Copy, Debug)]
struct Writes {
    through: usize,
    value_bytes: usize,
    within: Duration,
}

/// The nodes whose disks freeze.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Frozen {
    Follower,
    Leader,
    Followers,
    All,
    /// The leader's disk freezes, while large values soon exhaust its preallocated segments.
    LeaderWithoutCredit,
}

impl Frozen {
    const ROUND: [Self; 5] =
        [Self::Follower, Self::Leader, Self::All, Self::LeaderWithoutCredit, Self::Followers];

    /// Whether leadership moves to a disk that is not frozen.
    fn moves_leadership(self) -> bool {
        matches!(self, Self::Leader | Self::LeaderWithoutCredit)
    }
}

/// Runs this many rounds of disk freezes.
pub(crate) async fn freeze(freezes: usize, seed: u64) -> Tally {
    use FileSystem::{Ext4, Xfs};
    let mut tally = Tally::default();
    let mut number = 0;
    while number < freezes {
        // Whichever node leads, each file system is frozen at some point.
        let kinds = [[Xfs, Xfs, Ext4], [Ext4, Ext4, Xfs]][number / Frozen::ROUND.len() % 2];
        let mut machines = Machines::start(&kinds, LARGE_SEGMENTS, seed.wrapping_add(number as u64)).await;
        fill_first_segments(&machines).await;
        for kind in Frozen::ROUND.into_iter().take(freezes - number) {
            tally.add(&round(&mut machines, kind).await);
            number += 1;
        }
        tally.add(&machines.conclude().await);
    }
    tally
}

/// Fills the first two segments, of 1 and 2 MiB, so that the active segments have the maximum size.
async fn fill_first_segments(machines: &Machines) {
    let (leader, _) = machines.roles().await;
    let value = "v".repeat(LARGEST_VALUE_BYTES);
    for _ in 0..(4 << 20) / LARGEST_VALUE_BYTES {
        machines.bench.cluster.nodes[leader]
            .set(FILLER, &value)
            .await
            .expect("a healthy cluster accepts writes");
    }
}

async fn round(machines: &mut Machines, kind: Frozen) -> Tally {
    let (leader, others) = machines.roles().await;
    machines.bench.cluster.nodes[leader].set(KEPT, "1").await.expect("a healthy cluster acknowledges");
    machines.bench.cluster.converge().await;
    let work = machines.work();
    let terms = machines.terms().await;
    let warnings = |machines: &Machines| {
        machines.bench.cluster.nodes[leader].logged("no other member has taken over").len()
    };
    let warned_before = warnings(machines);
    let victims = match kind {
        Frozen::Follower => vec![others[0]],
        Frozen::Leader | Frozen::LeaderWithoutCredit => vec![leader],
        Frozen::Followers => others,
        Frozen::All => vec![leader, others[0], others[1]],
    };
    victims.iter().for_each(|victim| machines.disks[*victim].freeze());
    let small = Writes { through: leader, value_bytes: 1, within: PROMPT };
    let waiting = match kind {
        Frozen::Follower => {
            let through_frozen = Writes { through: victims[0], within: STALL_TIMEOUT + PROMPT, ..small };
            watch(machines, &victims, &[small, through_frozen]).await;
            None
        }
        Frozen::Leader => {
            watch(machines, &victims, &[small]).await;
            None
        }
        Frozen::LeaderWithoutCredit => {
            let large = Writes { value_bytes: LARGEST_VALUE_BYTES, within: STALL_TIMEOUT + PROMPT, ..small };
            watch(machines, &victims, &[large]).await;
            None
        }
        Frozen::Followers | Frozen::All => {
            let waiting = write(&machines.bench.cluster.nodes[leader], PROBE_KEY, "1").await;
            watch(machines, &victims, &[]).await;
            assert!(!waiting.is_finished(), "answered although the disks are frozen");
            Some(waiting)
        }
    };
    let (now_leader, _) = machines.roles().await;
    assert_eq!(now_leader != leader, kind.moves_leadership(), "{kind:?}: {now_leader} leads");
    let now_terms = machines.terms().await;
    if kind.moves_leadership() {
        assert_eq!(warnings(machines), warned_before, "unexpected warning during a leadership transfer");
    } else {
        assert_eq!(now_terms, terms, "unexpected election: heartbeats need no disk");
    }
    victims.iter().for_each(|victim| machines.disks[*victim].thaw());

    if let Some(waiting) = waiting {
        // The pending write may have timed out, in which case it must fail as UNAVAILABLE.
        if let Err(status) = timeout(TIMEOUT, waiting).await.expect("an answer").expect("no panic") {
            assert_eq!(status.code(), Code::Unavailable, "{status}");
        }
    }
    let tally = machines.settle(work).await;
    assert_eq!(machines.terms().await, now_terms, "an election after the disks were thawed");
    println!(
        "frozen: {kind:?} {victims:?}: {} operations, {} acknowledged, {} unknown",
        tally.operations, tally.acknowledged, tally.unknown
    );
    tally
}

/// Checks, for the duration of the freeze, that every node knows a leader and promptly serves requests that need no
/// disk I/O, and that `writes` succeed.
async fn watch(machines: &Machines, frozen: &[usize], writes: &[Writes]) {
    let nodes = &machines.bench.cluster.nodes;
    let leader = machines.bench.cluster.leader().await;
    let begun = Instant::now();
    while begun.elapsed() < FREEZE {
        for (index, node) in nodes.iter().enumerate() {
            let at_once = |what: &str| format!("{}: {what} must not wait for a disk", node.name);
            let read = timeout(PROMPT, node.get_serializable(KEPT)).await;
            let found = read.unwrap_or_else(|_| panic!("{}", at_once("a serializable read")));
            assert_eq!(found.expect("a read"), Some("1".to_owned()));
            timeout(PROMPT, knows_a_leader(node)).await.unwrap_or_else(|_| panic!("{}", at_once("a status")));
            // A frozen follower may lack the log credit to accept newly committed entries, so it cannot serve a
            // linearizable read.
            if !frozen.contains(&index) || (index == leader && frozen.len() == nodes.len()) {
                let read = timeout(PROMPT, node.get(KEPT)).await;
                let found = read.unwrap_or_else(|_| panic!("{}", at_once("a read index")));
                assert_eq!(found.expect("a read"), Some("1".to_owned()));
            }
        }
        for writes in writes {
            let value = "v".repeat(writes.value_bytes);
            let written = timeout(writes.within, write_again(&nodes[writes.through], &value)).await;
            written.unwrap_or_else(|_| panic!("writes timed out although a quorum can flush: {writes:?}"));
        }
    }
}

/// Waits until the node knows a leader: while leadership moves, it knows none for a moment.
async fn knows_a_leader(node: &Node) {
    while node.status().await.expect("a status").leader_id == 0 {
        pause().await;
    }
}

/// Writes, and retries while the write is rejected as not applied, as happens during a leadership transfer.
async fn write_again(node: &Node, value: &str) {
    while let Err(status) = node.set(FILLER, value).await {
        assert_eq!(status.code(), Code::Unavailable, "{status}");
        let outcome = status.metadata().get(OUTCOME).expect("the outcome is in the metadata");
        assert_eq!(outcome, "not-applied", "{status}");
        pause().await;
    }
}

/// A write in progress.
type Write = JoinHandle<Result<(), Status>>;

async fn write(node: &Node, key: &str, value: &str) -> Write {
    let request = v1::SetRequest { key: key.to_owned(), value: value.to_owned(), ..Default::default() };
    let mut client = node.kv().await.expect("a connection");
    tokio::spawn(async move { client.set(request).await.map(drop) })
}
