//! Corrupts files and values on any nodes, and runs their scrubs and repairs as the server does.
//!
//! Nothing limits how many copies are hit. A run may therefore end with nodes that wait forever, but only if the first
//! entry that each of them lacks may be committed, and has no intact copy on any member. A disputed state is not
//! copied, so it counts as no copy.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeInclusive};

use lograft_mem_os::MemOs;
use lograft_node::{Event, NoOffer, Offer, RepairRounds, RepairStep, Round, rehash};
use lograft_storage::incidents::IncidentKind;
use lograft_types::{LogIndex, Member, Membership, NodeId};

use super::faults::Crash;
use super::links::excludes_node;
use super::{Machine, SimEvent, World};
use crate::ledger::Image;
use crate::scenario::ELECTION_US;
use crate::{Violation, ensure};

/// A node's repair, in the middle of a round of requests.
#[derive(Debug)]
pub(super) struct Repairing {
    rounds: RepairRounds<MemOs>,
    step: RepairStep,
    /// The requests that have not reached their peer yet.
    in_flight: Vec<(NodeId, RangeInclusive<LogIndex>)>,
    /// The snapshot that each peer has last offered.
    snapshots: BTreeMap<NodeId, LogIndex>,
}

impl World<'_> {
    /// Corrupts one node or several at once, and schedules the next corruption.
    pub(super) fn corrupt(&mut self) {
        if !self.faults_are_on {
            return;
        }
        let gap_us = self.mischief.between(1, self.scenario.corruption_gap_us);
        self.plan(gap_us, SimEvent::Corrupt);
        let hit_percent = self.mischief.pick(&[30, 30, 100]);
        let crash_percent = self.mischief.pick(&[0, 50, 100]);
        for at in 0..self.machines.len() {
            if self.machines[at].node.is_none()
                || self.disk_may_fail(at)
                || !self.mischief.percent(hit_percent)
            {
                continue;
            }
            if self.mischief.percent(25) {
                self.flip_in_memory(at);
                continue;
            }
            // Data decays long after the kernel has written the summary back.
            let report = self.machines[at].disk.write_sync_marker();
            self.report_later(at, report);
            if self.mischief.percent(self.scenario.lost_write_percent) {
                self.lose_writes(at);
                continue;
            }
            self.machines[at].disk.keep_version();
            let hit = self.machines[at].disk.corrupt(&mut self.mischief);
            self.corruptions += u64::from(hit.is_some());
            self.note(|| format!("n{} is corrupted: {hit:?}", at + 1));
            if self.mischief.percent(crash_percent) {
                let crash = self.mischief.pick(&[Crash::Kill, Crash::PowerCut]);
                self.crash(at, crash);
            }
        }
    }

    /// Crashes a node whose log is flushed. Its disk loses writes, and may be corrupted as well.
    fn lose_writes(&mut self, at: usize) {
        let crash = self.mischief.pick(&[Crash::Kill, Crash::PowerCut]);
        self.crash(at, crash);

        let disk = &mut self.machines[at].disk;
        let mut faults = Vec::new();
        if self.mischief.percent(50) {
            faults.extend(disk.corrupt(&mut self.mischief).map(|hit| format!("{hit:?} is corrupted")));
        }
        if self.mischief.percent(50) {
            faults.extend(disk.lose_data_writes(&mut self.mischief));
        }
        if self.mischief.percent(70) {
            faults.extend(disk.lose_summary_writes(&mut self.mischief));
        }
        self.corruptions += faults.len() as u64;
        self.note(|| format!("n{} loses writes: {faults:?}", at + 1));
    }

    /// Changes a value that no client reads, because a node answers wrongly until it notices. Each machine has its own
    /// byte, so that no two nodes agree on a wrong state. Overwriting the value then spoils the state hash.
    fn flip_in_memory(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if machine
            .node
            .as_mut()
            .is_some_and(|node| node.inject_bit_flip(self.clients.flipped_key.insert(b"unread"), at))
        {
            machine.is_tainted = true;
            self.corruptions += 1;
            self.note(|| format!("a bit flips in the memory of n{}", at + 1));
        }
        self.send_large_writes(at, 1);
    }

    /// What a scrub of this node finds.
    pub(super) fn scrub(&self, at: usize) -> Vec<Event> {
        let Machine { node: Some(node), disk, disk_stops: false, .. } = &self.machines[at] else {
            return Vec::new();
        };
        let is_wrong = node
            .loaded_store()
            .is_some_and(|store| !rehash(store.clone(), &mut |_| ControlFlow::Continue(())));
        if is_wrong { vec![Event::StateCorrupt] } else { disk.scrub(&node.status().snapshots) }
    }

    /// Ends a node that has halted on corruption. Its log shuts down in order.
    pub(super) fn restart_to_repair(&mut self, at: usize) -> Result<(), Violation> {
        if self.append(at)? {
            self.machines[at].disk.write_sync_marker();
            self.crash(at, Crash::Kill);
        }
        Ok(())
    }

    /// Begins the repair of a starting node. Returns false if it needs none.
    pub(super) fn begin_repair(&mut self, at: usize) -> Result<bool, Violation> {
        let machine = &mut self.machines[at];
        let opened = machine.disk.open_repair(machine.added_index, machine.incidents.expected);
        if let Err(error) = &opened
            && machine.disk.restore_needed_summary()
        {
            // An operator would replace the member. With its summary, the run can still check that nothing was changed.
            self.note(|| format!("n{} refuses to start, and gets its summary back: {error}", at + 1));
            return self.begin_repair(at);
        }
        let Some(repair) =
            opened.map_err(|error| Violation::new(format!("n{} cannot begin a repair: {error}", at + 1)))?
        else {
            return Ok(false);
        };
        self.note(|| format!("n{} repairs {:?}", at + 1, repair.missing().collect::<Vec<_>>()));
        let mut rounds = RepairRounds::new(repair, self.machines[at].recorded_peers.clone());
        let step = rounds.begin();
        self.continue_repair(
            at,
            Repairing { rounds, step, in_flight: Vec::new(), snapshots: BTreeMap::new() },
        );
        Ok(true)
    }

    fn continue_repair(&mut self, at: usize, repairing: Repairing) {
        let in_us = match repairing.step {
            RepairStep::Ask(..) | RepairStep::End(Round::Done | Round::Progress | Round::Removed) => 0,
            RepairStep::Wait
            | RepairStep::Download(..)
            | RepairStep::Finish
            | RepairStep::End(Round::Stalled { .. }) => self.timing.below(ELECTION_US / 4),
        };
        self.machines[at].repairing = Some(repairing);
        let generation = self.machines[at].generation;
        self.plan(in_us, SimEvent::Repair { at, generation });
    }

    /// Carries out one step of a repair. Anything can happen between two steps.
    pub(super) fn step_repair(&mut self, at: usize) -> Result<(), Violation> {
        let Some(mut state) = self.machines[at].repairing.take().filter(|_| self.machines[at].is_used) else {
            return Ok(());
        };
        let power_cut_percent = if state.step == RepairStep::Finish { 30 } else { 3 };
        if self.faults_are_on && self.mischief.percent(power_cut_percent) {
            self.machines[at].disk.stop_after(self.mischief.below(60));
            // The power fails before the result is used.
            drop(self.machines[at].disk.finish_repair(&mut state.rounds));
            self.crash(at, Crash::PowerCut);
            return Ok(());
        }

        state.step = match state.step {
            RepairStep::Ask(peers, range) => {
                state.in_flight = peers.iter().map(|peer| (peer.id, range.clone())).collect();
                RepairStep::Wait
            }
            RepairStep::Wait => {
                let (peer, range) = state.in_flight.swap_remove(self.timing.index(state.in_flight.len()));
                let answer = self.fetch(at, peer, range);
                if let Ok(Offer { snapshot: Some(file), .. }) = &answer {
                    state.snapshots.insert(peer, file.id.index);
                }
                state.rounds.answered(peer, answer)
            }
            RepairStep::Download(peer, _) => {
                let index = state.snapshots[&peer.id];
                let source = self.machine_of(peer.id).map(|far| &self.machines[far].disk);
                let file = source.and_then(|source| self.machines[at].disk.copy_snapshot(source, index));
                state.rounds.downloaded(peer.id, file.ok_or_else(|| "no intact snapshot".to_owned()))
            }
            RepairStep::Finish => {
                let finished = self.machines[at].disk.finish_repair(&mut state.rounds);
                let failed = |error| Violation::new(format!("n{} cannot finish its repair: {error}", at + 1));
                RepairStep::End(finished.map_err(failed)?)
            }
            RepairStep::End(Round::Done) => {
                self.repairs += 1;
                return self.open_node(at);
            }
            RepairStep::End(Round::Removed) => {
                self.machines[at].is_used = false;
                return Ok(());
            }
            RepairStep::End(Round::Progress | Round::Stalled { .. }) => {
                for caller in self.callers(at) {
                    state.rounds.dialed_by(caller);
                }
                state.rounds.begin()
            }
        };
        self.continue_repair(at, state);
        Ok(())
    }

    /// The nodes that dial this one.
    fn callers(&self, at: usize) -> Vec<Member> {
        let linked = self.machines.iter().filter(|machine| machine.links.contains_key(&self.id(at)));
        let as_member = |machine: &Machine| Member {
            id: machine.identity.node,
            name: machine.name.clone(),
            peer_urls: vec![machine.url.clone()],
        };
        linked.map(as_member).collect()
    }

    fn fetch(&mut self, at: usize, peer: NodeId, range: RangeInclusive<LogIndex>) -> Result<Offer, NoOffer> {
        let unreachable = || NoOffer::Failed("unreachable".to_owned());
        let far = self.machine_of(peer).ok_or_else(unreachable)?;
        let Machine { node, repairing, disk, disk_stops, .. } = &self.machines[far];
        if self.is_partitioned(at, far) || *disk_stops {
            return Err(unreachable());
        }
        if let Some(repairing) = repairing {
            return Ok(repairing.rounds.repair().offer(range));
        }

        let node = node.as_ref().ok_or_else(unreachable)?;
        if excludes_node(node.committed_members(), self.id(at), self.machines[at].added_index) {
            return Err(NoOffer::Removed);
        }
        let (mut offer, unread) = node.offer(range);
        if let Some(event) = offer.read_entries(&disk.log().reader(), unread) {
            self.post(far, event);
        }
        Ok(offer)
    }

    /// Checks that a node starts with the vote and all committed entries that were durable `before`.
    pub(super) fn check_nothing_is_forgotten(&self, at: usize, before: &Image) -> Result<(), Violation> {
        let now = self.machines[at].disk.durable();
        let old = before.hard_state;
        let new = now.hard_state;
        ensure!(
            new.term > old.term || new.term == old.term && old.vote.is_none_or(|vote| new.vote == Some(vote)),
            "n{} had {old:?}, but starts with {new:?}",
            at + 1
        );
        let mut held = before.entries().iter().map(|entry| entry.id).chain([before.log_start()]);
        let lost = held.find(|id| {
            !now.has(*id) && self.checks.committed_entry(id.index).is_some_and(|entry| entry.id == *id)
        });
        ensure!(lost.is_none(), "n{} starts without the committed entry {lost:?}", at + 1);
        Ok(())
    }

    /// Whether the cluster is right to wait for an operator.
    pub(super) fn needs_operator(&self) -> bool {
        self.repairs_need_operator() || self.dispute_needs_operator()
    }

    /// Whether no majority of the voters can confirm the leader's disputed state. A voter cannot if it has lost its disk,
    /// or could catch up only by copying that state.
    fn dispute_needs_operator(&self) -> bool {
        let leader = self.newest_leader().and_then(|at| self.machines[at].node.as_ref());
        let Some(leader) = leader.filter(|node| node.incidents().is_open(IncidentKind::Disagreement)) else {
            return false;
        };
        let configuration = self.configuration();
        let can_confirm = |voter: &&NodeId| {
            let node = self.machine_of(**voter).and_then(|at| self.machines[at].node.as_ref());
            !configuration.member(**voter).is_some_and(|member| self.is_lost(member))
                && node.is_none_or(|node| node.raft().last().index.next() >= leader.raft().first_index())
        };
        let lacks_majority =
            |voters: &[NodeId]| 2 * voters.iter().filter(can_confirm).count() <= voters.len();
        lacks_majority(&configuration.voters)
            || (configuration.is_joint() && lacks_majority(&configuration.outgoing))
    }

    /// Whether some members are in repair, and each of them lacks an entry that has no intact copy.
    fn repairs_need_operator(&self) -> bool {
        let members: Vec<_> = self
            .members()
            .into_iter()
            .map(|at| &self.machines[at])
            .filter(|machine| machine.is_used)
            .collect();
        let is_lost = |machine: &Machine, index| {
            let own = machine.disk.written().entry(index);
            let committed = self.checks.committed_entry(index);
            let Some(entry) = own.or(committed) else { return false };
            let has_copy = |other: &&Machine| {
                let node = other.node.as_ref();
                // Without a majority, no member can tell that this state is the intact one, so only the log is offered.
                if let Some(node) = node.filter(|node| node.incidents().is_open(IncidentKind::Disagreement)) {
                    return index >= node.raft().first_index() && other.disk.has_record(entry);
                }
                // A member gives up the entries that do not lead to the majority's state, even if that state is the
                // corrupt one, as it can be on a single voter.
                if let Some(repairing) = &other.repairing
                    && other.incidents.expected.is_some_and(|expected| expected.index >= index)
                    && repairing.rounds.repair().missing().any(|range| range.contains(&index))
                {
                    return false;
                }
                other.disk.has_record(entry)
                    || other.disk.has_snapshot(index)
                    || node.is_some_and(|node| node.applied() >= index)
            };
            let Membership { voters, outgoing, .. } = self.checks.configuration_before(entry.id);
            let disk_of = |voter| {
                self.machine_of(voter)
                    .filter(|&at| self.machines[at].is_used)
                    .map(|at| &self.machines[at].disk)
            };
            let holders = voters
                .iter()
                .filter(|voter| disk_of(**voter).is_some_and(|disk| disk.written().has(entry.id)))
                .count();
            let may_be_committed = committed.is_some()
                || 2 * holders > voters.len()
                || voters.iter().chain(outgoing).any(|voter| disk_of(*voter).is_none());
            may_be_committed && !members.iter().any(has_copy)
        };
        let must_wait = |(machine, repairing): (&&Machine, &Repairing)| {
            let missing =
                repairing.rounds.repair().missing().flat_map(|range| range.start().get()..=range.end().get());
            let mut missing = missing.map(LogIndex::new);
            missing.next().is_some_and(|first| is_lost(machine, first))
                || missing
                    .any(|index| self.checks.committed_entry(index).is_some() && is_lost(machine, index))
        };
        let mut waiting =
            members.iter().filter_map(|machine| Some((machine, machine.repairing.as_ref()?))).peekable();
        waiting.peek().is_some() && waiting.all(must_wait)
    }

    /// Lists what the nodes in repair lack.
    pub(super) fn describe_repairs(&self) -> String {
        let describe = |machine: &Machine| {
            Some(format!(
                "; {} lacks {:?}",
                machine.name,
                machine.repairing.as_ref()?.rounds.repair().missing().collect::<Vec<_>>()
            ))
        };
        self.machines.iter().filter_map(describe).collect()
    }
}
