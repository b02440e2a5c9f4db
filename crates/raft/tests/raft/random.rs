//! Seeded random faults: loss, delay, duplication, reordering, cuts, crashes, slow disks, late reports of flushes, logs
//! without credit, leaders that come back. The cluster checks safety at each step. Afterwards everything heals, and the
//! cluster must commit again and have answered every read.

use std::collections::{BTreeMap, VecDeque};

use lograft_raft::{Configuration, Input, ReadId, ReadOutcome, Request};
use lograft_types::marks::{self, Mark};
use lograft_types::{EntryId, EntryMeta, LogIndex, Term, WriteSeq};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use crate::cluster::{Cluster, LONG, Message, Packet, TIMEOUT, id};

fn chance(rng: &mut Xoshiro256PlusPlus, percent: u32) -> bool {
    rng.next_u32() % 100 < percent
}

fn pick<T: Copy>(rng: &mut Xoshiro256PlusPlus, from: &[T]) -> T {
    from[rng.next_u32() as usize % from.len()]
}

/// How often each fault occurs, in percent: some seeds have none of a kind, others many.
struct Faults {
    loss: u32,
    duplicate: u32,
    reorder: u32,
    crash: u32,
    cut: u32,
    flush: u32,
    /// The rate of long message delays.
    hold: u32,
    /// The rate of flushes that are reported late.
    late: u32,
    /// The rate of appends for which the follower lacks credit.
    clip: u32,
    /// The rate of appends that begin with entries that the follower already has.
    repeat: u32,
    /// The rate at which a leader is deposed and re-elected.
    depose: u32,
    /// The rate of log compactions.
    compact: u32,
    /// The rate of membership changes.
    change: u32,
}

impl Faults {
    fn draw(rng: &mut Xoshiro256PlusPlus) -> Self {
        Self {
            loss: pick(rng, &[0, 2, 20]),
            duplicate: pick(rng, &[0, 5, 20]),
            reorder: pick(rng, &[0, 10, 50]),
            crash: pick(rng, &[0, 1, 3]),
            cut: pick(rng, &[0, 2, 5]),
            flush: pick(rng, &[5, 30, 90]),
            hold: pick(rng, &[0, 2, 15]),
            late: pick(rng, &[0, 20, 80]),
            clip: pick(rng, &[0, 5, 30]),
            repeat: pick(rng, &[0, 5, 50]),
            depose: pick(rng, &[0, 1, 10]),
            compact: pick(rng, &[0, 5, 50]),
            change: pick(rng, &[0, 10, 60]),
        }
    }
}

/// The state of a run that is not part of the cluster.
#[derive(Default)]
struct Pending {
    steps: u32,
    /// Delayed messages, each with the step at which it is released.
    held: Vec<(u32, Packet)>,
    /// Flushes that were not reported yet.
    unreported: BTreeMap<u64, VecDeque<WriteSeq>>,
    /// For each read, the node that received it, and the highest commit index of any node at that time.
    reads: BTreeMap<ReadId, (u64, LogIndex)>,
}

impl Pending {
    fn hold(&mut self, rng: &mut Xoshiro256PlusPlus, packet: Packet) {
        self.held.push((self.steps + rng.next_u32() % 1500, packet));
    }

    /// Returns the messages whose delay has elapsed to the network.
    fn release(&mut self, cluster: &mut Cluster) {
        self.steps += 1;
        let due = self.held.extract_if(.., |(until, _)| *until <= self.steps);
        cluster.network.extend(due.map(|(_, packet)| packet));
    }

    fn report(&mut self, cluster: &mut Cluster, node: u64) {
        if let Some(write) = self.unreported.get_mut(&node).and_then(VecDeque::pop_front) {
            cluster.step(node, Input::Persisted { write });
        }
    }

    fn read(&mut self, cluster: &mut Cluster, node: u64) {
        let floor =
            cluster.ids().into_iter().map(|node| cluster.raft(node).commit()).max().unwrap_or_default();
        let read = cluster.read(node);
        self.reads.insert(read, (node, floor));
        self.check_reads(cluster);
    }

    /// Checks that each read sees everything that was committed when it came in. Returns how many reads have no answer.
    fn check_reads(&mut self, cluster: &Cluster) -> usize {
        self.reads.retain(|id, (_, floor)| match cluster.reads.get(id) {
            Some(ReadOutcome::ReadAt { index, .. }) => {
                assert!(index >= floor, "{id:?} may read at {index}, but {floor} was committed before it");
                false
            }
            Some(ReadOutcome::Lost { .. }) => false,
            None => true,
        });
        self.reads.len()
    }
}

fn chaos(cluster: &mut Cluster, rng: &mut Xoshiro256PlusPlus, pending: &mut Pending, steps: u32) {
    let faults = Faults::draw(rng);
    let nodes = cluster.ids();
    for _ in 0..steps {
        pending.release(cluster);
        let node = pick(rng, &nodes);
        match rng.next_u32() % 10 {
            0 | 1 => cluster.tick(node, 1 + rng.next_u32() % 3),
            2 => drop(cluster.propose(node, 1 + rng.next_u32() as usize % 4)),
            3 => pending.read(cluster, node),
            4 if chance(rng, faults.flush) => flush(cluster, rng, pending, &faults, node),
            4 => pending.report(cluster, node),
            5 if chance(rng, faults.crash) => {
                cluster.crash(node);
                pending.held.retain(|(_, packet)| packet.from != id(node) || chance(rng, 50));
                pending.unreported.remove(&node);
                pending.reads.retain(|_, (at, _)| *at != node);
                for &other in &nodes {
                    if chance(rng, 80) && cluster.raft(other).leader() == Some(id(node)) {
                        cluster.step(other, Input::Suspect { is_suspected: true });
                    }
                    cluster.step(other, Input::LinkLost { to: id(node) });
                }
                let commit = cluster.raft(node).commit();
                cluster.restart_knowing(node, if chance(rng, 50) { commit } else { LogIndex::ZERO });
            }
            5 if chance(rng, faults.depose) => depose(cluster, rng, pending, &faults),
            6 if chance(rng, faults.cut) => cluster.cut_one_way(node, pick(rng, &nodes)),
            6 if chance(rng, faults.cut) => cluster.heal(),
            7 if chance(rng, faults.cut) => {
                let to = id(pick(rng, &nodes));
                drop(cluster.step(node, Input::LinkLost { to }));
            }
            8 if chance(rng, faults.compact) => compact(cluster, rng, node),
            9 if chance(rng, faults.change) => change(cluster, rng),
            _ => deliver_with_faults(cluster, rng, pending, &faults),
        }
    }
    pending.check_reads(cluster);
    cluster.assert_logs_match();
    cluster.assert_nothing_committed_is_lost();
}

/// Compacts some or all of a node's committed, durable entries.
fn compact(cluster: &mut Cluster, rng: &mut Xoshiro256PlusPlus, node: u64) {
    if !cluster.is_up(node) {
        return;
    }
    let raft = cluster.raft(node);
    let max_index = raft.commit().min(raft.persisted_index());
    let tail = pick(rng, &[0, 0, 1, 5, 20]);
    cluster.compact(node, LogIndex::new(max_index.get().saturating_sub(tail)));
}

/// Makes a leader finish a membership change, or start one that adds, promotes or removes nodes.
fn change(cluster: &mut Cluster, rng: &mut Xoshiro256PlusPlus) {
    let leaders = cluster.leaders();
    let Some(&(leader, _)) = leaders.get(rng.next_u32() as usize % leaders.len().max(1)) else { return };
    let now = cluster.raft(leader).configuration().clone();
    let mut voters = now.incoming().clone();
    let mut learners = now.learners().clone();
    for _ in 0..1 + rng.next_u32() % 2 {
        let node = id(pick(rng, &cluster.ids()));
        if voters.contains(&node) {
            voters.remove(&node);
        } else if learners.remove(&node) {
            voters.extend(chance(rng, 80).then_some(node));
        } else {
            learners.insert(node);
        }
    }
    if voters.is_empty() {
        return;
    }
    let next = Configuration::new(voters).with_learners(learners).with_outgoing(now.incoming().clone());
    let due = cluster.raft(leader).due_configuration();
    // The core may refuse the change, which is fine here.
    let _ = cluster.configure(leader, due.unwrap_or(next));
}

/// A flush covers some of the writes, and is reported now or later. Reports stay in order.
fn flush(
    cluster: &mut Cluster,
    rng: &mut Xoshiro256PlusPlus,
    pending: &mut Pending,
    faults: &Faults,
    node: u64,
) {
    let unflushed = cluster.unflushed(node);
    if unflushed.is_empty() {
        return pending.report(cluster, node);
    }
    let last = if chance(rng, 50) { unflushed[unflushed.len() - 1] } else { pick(rng, &unflushed) };
    cluster.flush_through(node, last);
    pending.unreported.entry(node).or_default().push_back(last);
    if !chance(rng, faults.late) {
        while pending.unreported.get(&node).is_some_and(|reports| !reports.is_empty()) {
            pending.report(cluster, node);
        }
    }
}

/// Isolates the leader until another one leads, and then lets it lead again. Messages to and from it in its first term
/// are still under way.
fn depose(cluster: &mut Cluster, rng: &mut Xoshiro256PlusPlus, pending: &mut Pending, faults: &Faults) {
    let Some(&(leader, _)) = cluster.leaders().last() else { return };
    let nodes = cluster.ids();
    for favourite in [pick(rng, &nodes), leader] {
        let concerns = |packet: &Packet| packet.from == id(leader) || packet.to == id(leader);
        for packet in std::mem::take(&mut cluster.network) {
            if concerns(&packet) { pending.hold(rng, packet) } else { cluster.network.push_back(packet) }
        }
        for &node in &nodes {
            cluster.tick(node, TIMEOUT);
        }
        cluster.tick(favourite, LONG);
        for _ in 0..20 {
            deliver_with_faults(cluster, rng, pending, faults);
            let node = pick(rng, &nodes);
            flush(cluster, rng, pending, faults, node);
        }
    }
}

fn deliver_with_faults(
    cluster: &mut Cluster,
    rng: &mut Xoshiro256PlusPlus,
    pending: &mut Pending,
    faults: &Faults,
) {
    for _ in 0..1 + rng.next_u32() % 6 {
        if cluster.network.is_empty() {
            return;
        }
        let position =
            if chance(rng, faults.reorder) { rng.next_u32() as usize % cluster.network.len() } else { 0 };
        let mut packet = cluster.network.remove(position).expect("a packet");
        if chance(rng, faults.duplicate) {
            cluster.network.push_back(packet.clone());
        }
        if chance(rng, faults.hold) {
            pending.hold(rng, packet);
        } else if chance(rng, faults.loss) {
            cluster.lose(&packet);
        } else {
            if chance(rng, faults.repeat) {
                begin_earlier(cluster, &mut packet);
            }
            if chance(rng, faults.clip) {
                clip(rng, &mut packet);
            }
            cluster.deliver(packet);
        }
    }
}

/// Prepends the preceding entry to an append, as if the leader's next index were lower. The follower may still be in an
/// earlier term.
fn begin_earlier(cluster: &Cluster, packet: &mut Packet) {
    let leader = cluster.raft(packet.from.get());
    if let Message::Request(Request::AppendEntries(append)) = &mut packet.message
        && cluster.is_up(packet.from.get())
        && leader.is_leader()
        && leader.term() == append.term
        && let Some(before) = append.prev.index.prev()
        && let Ok(entry_term) = leader.term_at(before)
    {
        append.entries.insert(0, EntryMeta { id: append.prev, size_bytes: 10 });
        append.prev = EntryId::new(entry_term, before);
    }
}

/// Clips an append, as if the follower's log had credit only for its first entries.
fn clip(rng: &mut Xoshiro256PlusPlus, packet: &mut Packet) {
    if let Message::Request(Request::AppendEntries(append)) = &mut packet.message
        && !append.entries.is_empty()
    {
        append.entries.truncate(rng.next_u32() as usize % append.entries.len());
        append.clipped = true;
    }
}

/// Begins with empty logs, or with logs that differ and hold configurations. All these configurations have the same
/// voters, and learners that do not run. The first leader decides which one survives.
fn begin(seed: u64, size: u64) -> Cluster {
    if !seed.is_multiple_of(3) {
        let mut cluster = Cluster::new(size);
        let first = cluster.raft(1).configuration().clone();
        // These spare nodes stay idle until they are added as members.
        for node in size + 1..=size + seed % 3 {
            cluster.join(node, first.clone());
        }
        return cluster;
    }
    let logs: [&[u64]; 5] = [&[1, 1, 2], &[1, 3, 3, 3], &[1, 1], &[1, 3, 3], &[1, 1, 2, 2]];
    let disks: Vec<_> =
        logs.iter().map(|log| (3, *log)).take(usize::try_from(size).expect("small")).collect();
    let mut cluster = Cluster::with_logs(&disks);
    for (entry_index, entry_term) in [(1, 1), (2, 1), (3, 2), (2, 3), (4, 3)] {
        let learner = id(100 + 10 * entry_term + entry_index);
        let configuration = Configuration::new((1..=size).map(id)).with_learners([learner]);
        let entry = EntryId::new(Term::new(entry_term), LogIndex::new(entry_index));
        cluster.configurations.insert(entry, configuration);
    }
    for node in cluster.ids() {
        cluster.restart(node);
    }
    cluster
}

fn round(seed: u64, size: u64) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut cluster = begin(seed, size);
    let mut pending = Pending::default();
    for _ in 0..3 {
        chaos(&mut cluster, &mut rng, &mut pending, 1000);
    }
    cluster.heal();
    for node in cluster.ids() {
        while pending.unreported.get(&node).is_some_and(|reports| !reports.is_empty()) {
            pending.report(&mut cluster, node);
        }
    }
    cluster.network.extend(pending.held.drain(..).map(|(_, packet)| packet));
    cluster.settle();
    let leader = loop {
        cluster.run(6 * LONG);
        let leaders = cluster.leaders();
        assert_eq!(leaders.len(), 1, "seed {seed}: {leaders:?}");
        let (leader, _) = leaders[0];
        let Some(due) = cluster.raft(leader).due_configuration() else { break leader };
        cluster.configure(leader, due).expect("the due configuration is allowed");
    };
    let configuration = cluster.raft(leader).configuration().clone();
    assert!(
        !configuration.is_joint() && configuration.is_voter(id(leader)),
        "seed {seed}: {configuration:?}"
    );
    cluster.propose(leader, 1);
    cluster.run(TIMEOUT);
    for node in cluster.ids() {
        assert_eq!(cluster.halted(node), None, "seed {seed}");
        if !configuration.contains(id(node)) {
            continue;
        }
        assert_eq!(
            cluster.raft(node).commit(),
            cluster.raft(leader).last().index,
            "seed {seed}: node {node}"
        );
    }
    assert_eq!(pending.check_reads(&cluster), 0, "seed {seed}: a read was not answered");
    cluster.assert_idle();
}

#[test]
fn clusters_stay_safe_and_recover_from_faults() {
    for seed in 0..100 {
        round(seed, 3);
    }
    for seed in 1000..1030 {
        round(seed, 5);
    }
}

#[test]
#[ignore = "many seeds: scripts/soak --only coverage"]
fn three_nodes_stay_safe_and_recover_from_any_mix_of_faults() {
    marks::take();
    for seed in 0..1000 {
        round(seed, 3);
    }
    let reached = marks::take();
    for mark in [
        Mark::SnapshotNeeded,
        Mark::SnapshotFailed,
        Mark::SnapshotStale,
        Mark::SnapshotKeptSuffix,
        Mark::SnapshotDroppedLog,
        Mark::ChangeStarted,
        Mark::ChangeCompleted,
        Mark::ChangeTakenOver,
        Mark::ConfigurationRolledBack,
        Mark::NonVoterCampaigns,
        Mark::LearnerChecksMembership,
        Mark::LeaderRetired,
    ] {
        assert!(reached[mark as usize] > 0, "no seed has reached: {}", mark.meaning());
    }
}

#[test]
#[ignore = "many seeds: scripts/soak --only coverage"]
fn five_nodes_stay_safe_and_recover_from_any_mix_of_faults() {
    for seed in 1000..1300 {
        round(seed, 5);
    }
}

#[test]
fn one_node_stays_safe_and_recovers() {
    for seed in 2000..2020 {
        round(seed, 1);
    }
}
