//! The faults that are injected into a running cluster. [`Bench::heal`] reverts them.

use std::collections::BTreeSet;
use std::time::Duration;

use lograft::client::{Options, RawClient};
use lograft::proto::v1;
use lograft::proto::v1::cluster_client::ClusterClient;
use lograft::proto::v1::member_change::Change;
use lograft_fuzz_helpers::chance::Chance;
use lograft_harness::{TIMEOUT, pause};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use crate::faults::bench::Bench;
use crate::faults::links::Gate;

/// How long links stay cut and nodes frozen, in milliseconds. Nodes wait 1000 to 1500 ms for a leader before
/// they elect another.
const LENGTH_MS: (u64, u64) = (1800, 3200);
/// How long a fault continues after a new leader is elected, in milliseconds. The old leader must not serve requests
/// during that time.
const DEPOSED_MS: (u64, u64) = (300, 1500);
/// How long a killed node stays down, in milliseconds: from less than an election to more than one.
const AWAY_MS: (u64, u64) = (50, 2500);
/// How long a flapping link, or one step of [`Fault::Mixture`], keeps its state, in milliseconds.
const STEP_MS: (u64, u64) = (100, 900);

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    KillLeader,
    DeafenLeader,
    FreezeLeader,
    SplitMajority,
    KillAll,
    MuteLeader,
    Mixture,
    FlapLinks,
    IsolateLeader,
    FreezeFollowers,
    RestartAll,
    MoveLeader,
    ReplaceFollower,
    KillFollower,
}

impl Fault {
    /// All faults, ordered so that a short run covers the most varied ones.
    pub(crate) const ALL: [Self; 14] = [
        Self::KillLeader,
        Self::DeafenLeader,
        Self::MoveLeader,
        Self::ReplaceFollower,
        Self::FreezeLeader,
        Self::SplitMajority,
        Self::KillAll,
        Self::MuteLeader,
        Self::Mixture,
        Self::FlapLinks,
        Self::IsolateLeader,
        Self::FreezeFollowers,
        Self::RestartAll,
        Self::KillFollower,
    ];

    /// The name to print.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::KillLeader => "leader killed",
            Self::DeafenLeader => "one-way cut to the leader",
            Self::FreezeLeader => "leader frozen",
            Self::SplitMajority => "leader in the minority",
            Self::KillAll => "all killed",
            Self::MuteLeader => "one-way cut from the leader",
            Self::Mixture => "mixture",
            Self::FlapLinks => "links that flap",
            Self::IsolateLeader => "leader isolated",
            Self::FreezeFollowers => "followers frozen",
            Self::RestartAll => "all restarted, one after another",
            Self::MoveLeader => "leader moved",
            Self::ReplaceFollower => "follower wiped and replaced",
            Self::KillFollower => "follower killed",
        }
    }

    /// Injects the fault and waits for its duration. Returns a description for the test output.
    pub(crate) async fn strike(self, bench: &mut Bench, chance: &mut Chance) -> String {
        let leader = bench.cluster.leader().await;
        let nodes = bench.cluster.nodes.len();
        let others: Vec<usize> = (0..nodes).filter(|node| *node != leader).collect();
        let gate = chance.pick(&[Gate::Hold, Gate::Hold, Gate::Cut]);
        match self {
            Self::KillLeader => {
                bench.cluster.nodes[leader].kill();
                match chance.percent(50) {
                    true => deposed(bench, leader, chance).await,
                    false => lasts(chance, AWAY_MS).await,
                }
            }
            Self::KillFollower => {
                let gone = chance.pick(&others);
                bench.cluster.nodes[gone].kill();
                format!("n{}, {}", gone + 1, lasts(chance, AWAY_MS).await)
            }
            Self::KillAll => {
                bench.cluster.nodes.iter_mut().for_each(|node| node.kill());
                lasts(chance, AWAY_MS).await
            }
            Self::RestartAll => restart_all(bench, chance).await,
            Self::MoveLeader => move_leader(bench, chance).await,
            Self::ReplaceFollower => {
                let gone = chance.pick(&others);
                replace(bench, gone, chance).await
            }
            Self::FreezeLeader => {
                bench.cluster.nodes[leader].freeze();
                deposed(bench, leader, chance).await
            }
            Self::FreezeFollowers => {
                let count = chance.between(1, others.len() as u64);
                let mut frozen = others;
                chance.shuffle(&mut frozen);
                frozen.truncate(usize::try_from(count).expect("a small count"));
                frozen.iter().for_each(|node| bench.cluster.nodes[*node].freeze());
                format!("{count} frozen, {}", lasts(chance, LENGTH_MS).await)
            }
            Self::MuteLeader => {
                others.iter().for_each(|other| bench.links.set(leader, *other, gate));
                format!("{gate:?}, {}", deposed(bench, leader, chance).await)
            }
            Self::DeafenLeader => {
                others.iter().for_each(|other| bench.links.set(*other, leader, gate));
                format!("{gate:?}, {}", deposed(bench, leader, chance).await)
            }
            Self::IsolateLeader => {
                bench.links.part(&[leader], gate);
                format!("{gate:?}, {}", deposed(bench, leader, chance).await)
            }
            Self::SplitMajority => {
                // With three nodes the leader is alone; with five it keeps one follower.
                let minority: Vec<usize> =
                    std::iter::once(leader).chain(others).take(nodes.div_ceil(2) - 1).collect();
                bench.links.part(&minority, gate);
                format!("{gate:?}, {}", deposed(bench, leader, chance).await)
            }
            Self::FlapLinks => {
                let steps = chance.between(4, 8);
                for _ in 0..steps {
                    draw_gates(bench, chance);
                    lasts(chance, STEP_MS).await;
                }
                format!("{steps} times")
            }
            Self::Mixture => mix(bench, chance).await,
        }
    }
}

/// Sleeps for a random time within the range, and returns that duration as text.
async fn lasts(chance: &mut Chance, (low, high): (u64, u64)) -> String {
    let length_ms = chance.between(low, high);
    sleep(Duration::from_millis(length_ms)).await;
    format!("{length_ms} ms")
}

/// Waits until the other nodes elect a new leader, which proves that the fault took effect, then a little longer.
async fn deposed(bench: &Bench, old: usize, chance: &mut Chance) -> String {
    let begun = Instant::now();
    loop {
        for (index, node) in bench.cluster.nodes.iter().enumerate().filter(|(index, _)| *index != old) {
            if node.status().await.is_ok_and(|status| status.role == "leader") {
                let elected_ms = begun.elapsed().as_millis();
                return format!(
                    "n{} leads after {elected_ms} ms, {} more",
                    index + 1,
                    lasts(chance, DEPOSED_MS).await
                );
            }
        }
        assert!(begun.elapsed() < TIMEOUT, "no node takes over from n{}", old + 1);
        pause().await;
    }
}

async fn restart_all(bench: &mut Bench, chance: &mut Chance) -> String {
    let mut order: Vec<usize> = (0..bench.cluster.nodes.len()).collect();
    chance.shuffle(&mut order);
    for index in &order {
        let node = &mut bench.cluster.nodes[*index];
        let status = block_in_place(|| node.terminate());
        assert!(status.success(), "{} exited with {status}\n{}", node.name, node.log_tail());
        node.start();
        node.eventually_gets("back", |_| true).await;
    }
    let names: Vec<_> = order.iter().map(|index| format!("n{}", index + 1)).collect();
    names.join(", ")
}

/// Moves leadership several times, to any node through any node; sometimes the successor is killed meanwhile.
async fn move_leader(bench: &mut Bench, chance: &mut Chance) -> String {
    let nodes = bench.cluster.nodes.len();
    let tries = chance.between(3, 6);
    let mut moved = 0;
    for _ in 0..tries {
        let through = chance.index(nodes);
        let to = chance.index(nodes);
        let channel = bench.cluster.nodes[through].channel().await.expect("all nodes run");
        let to_name = bench.cluster.nodes[to].name.clone();
        let moving = tokio::spawn(async move {
            let request = v1::TransferLeadershipRequest { to: to_name };
            ClusterClient::new(channel).transfer_leadership(request).await
        });
        if chance.percent(20) {
            let node = &mut bench.cluster.nodes[to];
            node.kill();
            node.start();
        }
        moved += u64::from(moving.await.expect("no panic").is_ok());
        bench.cluster.nodes[to].eventually_gets("back", |_| true).await;
        lasts(chance, STEP_MS).await;
    }
    format!("{moved} of {tries} times")
}

/// Wipes a node's data directory and replaces the member with a new one of the same name, either in one membership
/// change or in two (remove, then add).
async fn replace(bench: &mut Bench, gone: usize, chance: &mut Chance) -> String {
    let node = &mut bench.cluster.nodes[gone];
    let name = node.name.clone();
    node.kill();
    std::fs::remove_dir_all(&node.data_dir).expect("the data directory exists");
    let others = bench.cluster.nodes.iter().filter(|node| node.name != name);
    let endpoints = others.map(|node| node.endpoint()).collect();
    let options = Options { endpoints, command_timeout: TIMEOUT, ..Options::default() };
    let client = RawClient::new(&options).expect("valid endpoints");
    let old = until_listed(&client, &name, |member| member.pinned).await;

    let remove = Change::Remove(v1::RemoveMember { member: old.id.to_string() });
    let add = v1::AddMember { name: name.clone(), peer_urls: old.peer_urls, no_auto_promote: false };
    let changes = [remove, Change::Add(add)].map(|change| v1::MemberChange { change: Some(change) });
    let at_once = chance.percent(50);
    let steps: Vec<_> = changes.chunks(if at_once { 2 } else { 1 }).map(<[_]>::to_vec).collect();
    for step in steps {
        // The remaining nodes may have to elect a leader first.
        let begun = Instant::now();
        while let Err(error) = client.member_change(step.clone()).await {
            assert!(begun.elapsed() < TIMEOUT, "{name} cannot be replaced: {error}");
            pause().await;
        }
    }
    let begun = Instant::now();
    bench.cluster.nodes[gone].start();
    until_listed(&client, &name, |member| member.id != old.id && member.pinned && !member.learner).await;
    let how = if at_once { "in one change" } else { "in two changes" };
    format!("{name}, {how}, became a voter {} ms after its start", begun.elapsed().as_millis())
}

/// Waits until the member with this name satisfies `wanted`.
async fn until_listed(client: &RawClient, name: &str, wanted: impl Fn(&v1::Member) -> bool) -> v1::Member {
    let begun = Instant::now();
    loop {
        if let Ok(list) = client.member_list(false).await
            && let Some(member) =
                list.members.into_iter().find(|member| member.name == name && wanted(member))
        {
            return member;
        }
        assert!(begun.elapsed() < TIMEOUT, "member {name} did not reach the expected state");
        pause().await;
    }
}

/// Sets a third of the gates to random states.
fn draw_gates(bench: &Bench, chance: &mut Chance) {
    let nodes = bench.cluster.nodes.len();
    for from in 0..nodes {
        for to in (0..nodes).filter(|to| *to != from) {
            if chance.percent(33) {
                bench.links.set(from, to, chance.pick(&[Gate::Pass, Gate::Hold, Gate::Cut]));
            }
        }
    }
}

/// Injects several random faults that overlap.
async fn mix(bench: &mut Bench, chance: &mut Chance) -> String {
    let mut done = Vec::new();
    let mut frozen = BTreeSet::new();
    for _ in 0..chance.between(4, 8) {
        let index = chance.index(bench.cluster.nodes.len());
        let node = &mut bench.cluster.nodes[index];
        let name = node.name.clone();
        done.push(match chance.below(5) {
            0 if node.is_started() => {
                frozen.remove(&index);
                node.kill();
                format!("{name} killed")
            }
            0 => {
                node.start();
                format!("{name} started")
            }
            1 if node.is_started() && frozen.insert(index) => {
                node.freeze();
                format!("{name} frozen")
            }
            1 if node.is_started() => {
                frozen.remove(&index);
                node.thaw();
                format!("{name} thawed")
            }
            2 => {
                bench.links.part(&[index], chance.pick(&[Gate::Pass, Gate::Hold, Gate::Cut]));
                format!("gates of {name} set")
            }
            _ => {
                draw_gates(bench, chance);
                "gates randomized".to_owned()
            }
        });
        lasts(chance, STEP_MS).await;
    }
    done.join(", ")
}
