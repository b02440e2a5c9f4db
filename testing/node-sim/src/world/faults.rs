//! Fault injection, and crashing and restarting nodes.

use bytes::Bytes;
use lograft_node::{ClientRequest, ClientToken, Event, Node};

use super::{SimEvent, World, machine_in};
use crate::Violation;
use crate::checks::configurations::is_voter;
use crate::network::HELD_US;
use crate::scenario::{ELECTION_TICKS, ELECTION_US, Fault, Scenario};

/// How many large writes fill the log of a full disk: more than its segments have space for.
pub(super) const DISK_FILLING_WRITES: u64 = 100;

/// How a node goes down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Crash {
    PowerCut,
    Kill,
}

impl World<'_> {
    /// Injects a random fault and schedules the next.
    pub(super) fn fault(&mut self) -> Result<(), Violation> {
        if !self.faults_are_on {
            return Ok(());
        }
        let gap_us = self.mischief.between(1, self.scenario.fault_gap_us);
        self.plan(gap_us, SimEvent::Fault);
        let fault = self.scenario.faults[self.mischief.index(self.scenario.faults.len())];
        let at = self.mischief.index(self.machines.len());
        self.faults += 1;
        self.faults_by_kind[fault as usize] += 1;
        self.note(|| format!("fault: {fault:?} (n{})", at + 1));
        let up = self.machines[at].node.is_some();
        match fault {
            Fault::PowerCut if up => self.crash(at, Crash::PowerCut),
            Fault::Kill if up => self.crash(at, Crash::Kill),
            Fault::Stop if up => self.stop(at)?,
            Fault::FlushFailure if up => {
                self.machines[at].flush_will_fail = true;
                self.plan_flush(at);
            }
            Fault::PowerCut | Fault::Kill | Fault::Stop | Fault::FlushFailure => {}
            Fault::LeaderPowerCut => {
                if let Some(leader) = self.newest_leader() {
                    self.crash(leader, Crash::PowerCut);
                }
            }
            Fault::Partition => self.partition(),
            Fault::OneWayCut => {
                let to = self.mischief.index(self.machines.len());
                self.network.cut(at, to);
            }
            Fault::Heal => self.links_heal(),
            Fault::LinkReset => self.reset_links(at, 100),
            Fault::Pause => {
                let paused_us = self.mischief.below(4 * ELECTION_US);
                self.machines[at].paused_until_us = self.now_us + paused_us;
            }
            Fault::SlowPeer => {
                let until_us = self.now_us + self.mischief.below(6 * ELECTION_US);
                self.network.slow_down(at, until_us);
            }
            Fault::DiskStall => {
                self.machines[at].flush_stall_us = self.mischief.between(ELECTION_US, 20 * ELECTION_US);
            }
            Fault::LeaderFreeze => self.freeze_leader(),
            Fault::SlowDisk => {
                self.machines[at].disk_is_slow = true;
                let in_us = self.mischief.below(6 * ELECTION_US);
                self.plan(in_us, SimEvent::DiskFast { at });
            }
            Fault::FullDisk if up => {
                let free_bytes = self.mischief.below(4 * self.scenario.min_segment_bytes);
                let free_bytes = self.mischief.pick(&[0, free_bytes]);
                self.set_full(at, Some(free_bytes));
                let in_us = self.mischief.below(6 * ELECTION_US);
                self.plan(in_us, SimEvent::DiskFreed { at });
            }
            Fault::DiskStop if up => {
                let operations = self.mischief.below(12);
                self.machines[at].disk_stops = true;
                self.machines[at].disk.stop_after(operations);
                // An idle node would never use its disk.
                self.plan_flush(at);
                let generation = self.machines[at].generation;
                let in_us = self.mischief.below(2 * ELECTION_US);
                self.plan(in_us, SimEvent::PowerCut { at, generation });
            }
            Fault::HandOver if up => self.ask_for_a_handover(at),
            Fault::FullDisk | Fault::DiskStop | Fault::HandOver => {}
            Fault::LeaderReturns => self.depose_for_a_while(),
            Fault::FullLeader => self.fill_the_leader(),
            Fault::AddMember => self.ask_for_members(),
            Fault::RemoveMember => self.ask_for_removals(),
            Fault::ChangeMember => self.ask_for_another_change(),
            Fault::WipeDisk => self.wipe_a_disk(),
            Fault::Masquerade => self.masquerade(at),
            Fault::LateReports => {
                self.machines[at].reports_late_until_us = self.now_us + 4 * ELECTION_US;
            }
        }
        Ok(())
    }

    /// Requests a leadership transfer through this node, or begins its graceful shutdown.
    fn ask_for_a_handover(&mut self, at: usize) {
        if self.mischief.percent(30) {
            self.post(at, Event::Leaving);
            let generation = self.machines[at].generation;
            let in_us = self.mischief.below(2 * ELECTION_US);
            self.plan(in_us, SimEvent::Stop { at, generation });
            return;
        }
        let to = self.mischief.index(self.machines.len());
        let to = self.id(to);
        let to = self.mischief.percent(70).then_some(to);
        let token = ClientToken(self.number());
        self.send_client_request(at, token, ClientRequest::HandOver { to }, self.scenario.request_timeout_ms);
    }

    /// Freezes the leader. It wakes with clients' requests in its mailbox, unaware of its successor.
    fn freeze_leader(&mut self) {
        let Some(leader) = self.newest_leader() else { return };
        let frozen_us = self.mischief.between(ELECTION_US, 4 * ELECTION_US);
        self.machines[leader].paused_until_us = self.now_us + frozen_us;
        // Closed links, unlike cut ones, still deliver the responses in flight to the frozen leader.
        let is_cut = self.mischief.percent(50);
        for other in (0..self.machines.len()).filter(|&other| other != leader) {
            if is_cut {
                self.network.cut(other, leader);
            } else {
                self.network.close(other, leader);
            }
        }
        // Some in-flight responses arrive only after the leader has resumed and started on the client requests.
        if self.mischief.percent(50) {
            let awake_us = (frozen_us, frozen_us + ELECTION_US / 4);
            self.delay_in_flight(|_, to| to == Some(leader), awake_us);
        }
        let heal_us = frozen_us + self.mischief.below(ELECTION_US / 2);
        self.plan(heal_us, SimEvent::LinksHeal);
    }

    /// Delays most matching packets in flight to a random time in the given range from now. `concerned` selects packets
    /// by sending and receiving machine.
    fn delay_in_flight(
        &mut self,
        concerned: impl Fn(usize, Option<usize>) -> bool,
        (low_us, high_us): (u64, u64),
    ) {
        let machines = &self.machines;
        let concerns = |sim_event: &SimEvent| match sim_event {
            SimEvent::Deliver(packet) => concerned(packet.from, machine_in(machines, packet.to)),
            _ => false,
        };
        let in_flight: Vec<_> = self.agenda.extract_if(.., |_, sim_event| concerns(sim_event)).collect();
        for ((at_us, _), sim_event) in in_flight {
            let is_late = self.mischief.percent(70);
            let late_us = self.mischief.between(low_us, high_us);
            self.plan(if is_late { late_us } else { at_us - self.now_us }, sim_event);
        }
    }

    /// Delays all messages to and from the leader, so that another is elected. Later deposes that successor.
    fn depose_for_a_while(&mut self) {
        let Some(leader) = self.newest_leader() else { return };
        let held_us = self.mischief.between(ELECTION_US, 3 * ELECTION_US);
        self.network.hold_up(leader, self.now_us + held_us);
        self.delay_in_flight(|from, to| from == leader || to == Some(leader), HELD_US);
        let in_us = held_us + self.mischief.between(ELECTION_US / 2, 2 * ELECTION_US);
        self.plan(in_us, SimEvent::Overthrow { favourite: leader });
    }

    /// Partitions the leader, and makes `favourite` campaign first, provided it is a voter.
    pub(super) fn overthrow_leader(&mut self, favourite: usize) {
        let may_win = self.faults_are_on && is_voter(self.configuration(), self.id(favourite));
        let Some(leader) = self.newest_leader().filter(|&leader| leader != favourite && may_win) else {
            return;
        };
        self.note(|| format!("n{} is overthrown in favour of n{}", leader + 1, favourite + 1));
        self.cut_off_for(leader, 3 * ELECTION_US);
        let generation = self.machines[favourite].generation;
        // By then the others have not heard from the leader for an election timeout.
        let in_us = ELECTION_US + self.mischief.below(ELECTION_US / 4);
        self.plan(
            in_us,
            SimEvent::TickBurst { at: favourite, generation, ticks: 2 * u64::from(ELECTION_TICKS) },
        );
    }

    fn cut_off_for(&mut self, at: usize, lasts_us: u64) {
        for other in (0..self.machines.len()).filter(|&other| other != at) {
            self.network.cut(at, other);
            self.network.cut(other, at);
        }
        self.plan(lasts_us, SimEvent::LinksHeal);
    }

    /// Cuts off the leader, and lets clients' writes use up the credit of its log. The next leader replaces these
    /// entries while the disk is still full.
    fn fill_the_leader(&mut self) {
        let Some(leader) = self.newest_leader().filter(|&leader| !self.machines[leader].disk_is_full) else {
            return;
        };
        self.set_full(leader, Some(0));
        let cut_off_us = self.mischief.between(ELECTION_US, 3 * ELECTION_US);
        self.cut_off_for(leader, cut_off_us);
        self.send_large_writes(leader, DISK_FILLING_WRITES);
        let freed_us = cut_off_us + self.mischief.between(ELECTION_US, 4 * ELECTION_US);
        self.plan(freed_us, SimEvent::DiskFreed { at: leader });
    }

    /// Sends a node many large writes at once, to a key that no client reads.
    pub(super) fn send_large_writes(&mut self, at: usize, writes: u64) {
        let large = Scenario { value_bytes: 3_000, ..self.scenario.clone() };
        for _ in 0..writes {
            let token = ClientToken(self.number());
            let request = self.clients.set(token, Bytes::from_static(b"unread"), None, &large);
            let timeout_ms = self.scenario.request_timeout_ms;
            self.send_client_request(at, token, request, timeout_ms);
        }
    }

    /// Attacks a node that has just won an election: it is partitioned, loses power soon, or both. Entries of its term
    /// are then in few logs, which is the case that the commitment rules exist for (Raft §5.4.2, figure 8).
    pub(super) fn ambush(&mut self, at: usize) {
        if !self.faults_are_on || !self.mischief.percent(self.scenario.ambush_percent) {
            return;
        }
        self.faults += 1;
        let cut_off = self.mischief.percent(60);
        let power_cut = self.mischief.percent(80);
        self.note(|| format!("n{} won and is ambushed: cut off {cut_off}, power cut {power_cut}", at + 1));
        // Delay flush reports on nodes in older terms, which may still be flushing an earlier leader's entries.
        let term = self.machines[at].node.as_ref().map(|node| node.raft().term());
        for machine in &mut self.machines {
            if machine.node.as_ref().map(|node| node.raft().term()) < term && self.mischief.percent(50) {
                machine.reports_late_until_us = self.now_us + 3 * ELECTION_US;
            }
        }
        if cut_off {
            for other in (0..self.machines.len()).filter(|&other| other != at) {
                if self.mischief.percent(70) {
                    self.network.cut(at, other);
                }
            }
            let in_us = self.mischief.below(2 * ELECTION_US);
            self.plan(in_us, SimEvent::LinksHeal);
        }
        if power_cut {
            let generation = self.machines[at].generation;
            let in_us = self.mischief.below(3 * (self.scenario.message_us + self.scenario.flush_us));
            self.plan(in_us, SimEvent::PowerCut { at, generation });
        }
    }

    /// Partitions a leader in a joint configuration so that, for a while, it reaches a majority of only one voter set.
    /// Until the links heal, it must not commit entries or serve reads.
    pub(super) fn divide_the_voters(&mut self, at: usize) {
        let Some(raft) = self.machines[at].node.as_ref().map(Node::raft).filter(|raft| raft.is_leader())
        else {
            return;
        };
        let index = raft.configuration_index();
        let configuration = raft.configuration();
        let Some(outgoing) = configuration.outgoing().filter(|_| self.last_divided < index) else { return };
        let sets = [outgoing, configuration.incoming()].map(|set| Vec::from_iter(set.iter().copied()));
        self.last_divided = index;
        if !self.faults_are_on || !self.mischief.percent(self.scenario.ambush_percent) {
            return;
        }
        self.faults += 1;
        let mut reached = sets[self.mischief.index(sets.len())].clone();
        let first = self.mischief.index(reached.len());
        reached.rotate_left(first);
        // The leader counts towards the majority of a set that contains it.
        let own = self.id(at);
        reached.sort_by_key(|voter| *voter != own);
        reached.truncate(reached.len() / 2 + 1);
        self.note(|| format!("n{} reaches only {reached:?} of the voters", at + 1));
        for other in 0..self.machines.len() {
            if other != at && !reached.contains(&self.id(other)) {
                self.network.cut(at, other);
                self.network.cut(other, at);
            }
        }
        let in_us = self.mischief.below(3 * ELECTION_US);
        self.plan(in_us, SimEvent::LinksHeal);
    }

    /// The leader of the highest term.
    pub(super) fn newest_leader(&self) -> Option<usize> {
        let leaders = self.machines.iter().enumerate().filter_map(|(at, machine)| {
            let raft = machine.node.as_ref()?.raft();
            raft.is_leader().then(|| (raft.term(), at))
        });
        leaders.max().map(|(_, at)| at)
    }

    /// Cuts the nodes into two groups, sometimes in one direction only.
    fn partition(&mut self) {
        self.network.heal();
        let nodes = self.machines.len();
        let side: Vec<bool> = (0..nodes).map(|_| self.mischief.percent(50)).collect();
        let one_way = self.mischief.percent(25);
        for from in 0..nodes {
            for to in 0..nodes {
                if side[from] != side[to] && (side[from] || !one_way) {
                    self.network.cut(from, to);
                }
            }
        }
    }

    /// Breaks the links between a node and others; both ends notice. What is in flight is lost or arrives
    /// late.
    fn reset_links(&mut self, at: usize, percent: u64) {
        for other in 0..self.machines.len() {
            if other == at || !self.mischief.percent(percent) {
                continue;
            }
            if self.mischief.percent(50) {
                self.lose_in_flight(at, other);
            }
            for (near, far) in [(at, other), (other, at)] {
                let far = self.id(far);
                self.link_breaks(near, far);
                self.notice(near, Event::LinkLost { to: far });
                self.notice(near, Event::StreamLost { from: far });
            }
        }
    }

    fn lose_in_flight(&mut self, one: usize, other: usize) {
        let machines = &self.machines;
        let is_lost = |sim_event: &SimEvent| {
            let SimEvent::Deliver(packet) = sim_event else { return false };
            let to = machine_in(machines, packet.to);
            (packet.from, to) == (one, Some(other)) || (packet.from, to) == (other, Some(one))
        };
        let lost: Vec<_> = self.agenda.extract_if(.., |_, sim_event| is_lost(sim_event)).collect();
        for (_, sim_event) in lost {
            if let SimEvent::Deliver(packet) = sim_event
                && let Some(requester) = packet.requester()
            {
                self.lose_forward(requester);
            }
        }
    }

    /// Asks the process to stop: every request is answered, and the log is flushed and ends in a sync marker.
    pub(super) fn stop(&mut self, at: usize) -> Result<(), Violation> {
        let machine = &mut self.machines[at];
        let last = machine.node.as_mut().map(Node::shut_down).unwrap_or_default();
        for (token, result) in last.client_responses {
            self.respond_to_client(at, token, &result)?;
        }
        for (token, result) in last.forward_responses {
            self.respond_to_forward(at, token, result)?;
        }
        if !self.append(at)? {
            return Ok(());
        }
        let failed = self.machines[at].disk.write_sync_marker().failed;
        let machine = &self.machines[at];
        let may_fail = machine.disk_is_full || machine.flush_will_fail || machine.disk_stops;
        if let Some(why) = failed.filter(|_| !may_fail) {
            return Err(Violation::new(format!("n{} cannot write a sync marker: {why:?}", at + 1)));
        }
        self.crash(at, Crash::Kill);
        Ok(())
    }

    /// Terminates a node whose log has failed, with or without a power cut.
    pub(super) fn crash_after_log_failure(&mut self, at: usize) -> Result<(), Violation> {
        let crash = if self.machines[at].disk_stops {
            Crash::PowerCut
        } else {
            self.mischief.pick(&[Crash::PowerCut, Crash::Kill])
        };
        self.crash(at, crash);
        Ok(())
    }

    pub(super) fn power_cut(&mut self, at: usize) {
        if self.faults_are_on {
            self.crash(at, Crash::PowerCut);
        }
    }

    pub(super) fn crash(&mut self, at: usize, crash: Crash) {
        self.note(|| format!("n{} crashes: {crash:?}", at + 1));
        let seed = self.mischief.seed();
        self.falls += 1;
        self.set_full(at, None);
        let machine = &mut self.machines[at];
        machine.node = None;
        machine.is_tainted = false;
        machine.generation += 1;
        machine.links.clear();
        machine.handshakes.clear();
        machine.mailbox.clear();
        machine.turn_planned = false;
        machine.append = None;
        machine.flush_planned = false;
        machine.paused_until_us = 0;
        machine.report_at_us = 0;
        machine.reports_late_until_us = 0;
        machine.flush_stall_us = 0;
        let flush_failed = std::mem::take(&mut machine.flush_will_fail);
        let disk_stopped = std::mem::take(&mut machine.disk_stops);
        match crash {
            _ if disk_stopped => machine.disk.power_cut(seed),
            Crash::PowerCut => machine.disk.power_cut(seed),
            Crash::Kill => machine.disk.kill(flush_failed),
        }
        self.exchanges.retain(|_, exchange| exchange.at != at);
        self.lose_transfers(at);
        let id = self.id(at);
        self.awaited.retain(|requester| requester.node != id);
        self.clients.forget(at);
        self.changes.retain(|token, _| self.clients.waits(*token));
        self.pins.retain(|token, _| self.clients.waits(*token));
        self.links_break(id);
        let stranded: Vec<_> = self.forwarded.extract_if(.., |_, (asked, _)| *asked == at).collect();
        for (_, (_, requester)) in stranded {
            self.lose_forward(requester);
        }
        for other in (0..self.machines.len()).filter(|&other| other != at) {
            if self.mischief.percent(70) {
                self.notice(other, Event::LinkLost { to: id });
                self.notice(other, Event::StreamLost { from: id });
            } else {
                // The peer gets no connection reset, so its link times out after one election timeout.
                let generation = self.machines[other].generation;
                let event = Event::LinkLost { to: id };
                self.plan(ELECTION_US, SimEvent::Notice { at: other, generation, event: Box::new(event) });
            }
        }
        let in_us = self.mischief.between(0, self.scenario.downtime_us);
        self.plan(in_us, SimEvent::Restart { at });
    }

    /// Limits the space on a disk; `None`: unlimited.
    pub(super) fn set_full(&mut self, at: usize, free_bytes: Option<u64>) {
        self.machines[at].disk_is_full = free_bytes.is_some();
        self.machines[at].disk.set_free_bytes(free_bytes.unwrap_or(u64::MAX));
    }

    /// Restores a disk's free space. The log notices at its next flush.
    pub(super) fn free_disk(&mut self, at: usize) {
        self.set_full(at, None);
        if self.machines[at].node.is_some() {
            self.plan_flush(at);
        }
    }
}
