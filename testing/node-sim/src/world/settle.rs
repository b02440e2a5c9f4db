//! The liveness phase of a run: the faults stop, and the cluster must converge and serve writes. Then one more fault
//! with a known outcome is injected; see `disturb`.

use bytes::Bytes;
use lograft_node::{ClientToken, ForwardRequest, Node};
use lograft_raft::Response;

use super::{Machine, SimEvent, World};
use crate::network::{Body, Packet};
use crate::scenario::ELECTION_US;
use crate::{Violation, ensure};
use lograft_types::{LeaseId, LogIndex};

/// The longest time without any progress, in election timeouts.
pub(super) const SETTLE_TIMEOUTS: u64 = 30;
/// After this time without progress, a cluster in which no read waits gets more writes.
const WRITE_AFTER_US: u64 = 2 * ELECTION_US;
/// How long a node pauses after a failed snapshot. A repair may have to wait for that.
const SNAPSHOT_RETRY_US: u64 = 10_000_000;

/// The maximum time to settle, not counting the time for the existing backlog of entries.
const LONGEST_US: u64 = 600 * ELECTION_US;

impl World<'_> {
    /// Ends the faults; waits for a leader, equal states and idleness; writes once more; waits again.
    pub(super) fn settle(&mut self) -> Result<(), Violation> {
        self.note(|| "the faults are over".to_owned());
        self.faults_are_on = false;
        self.network.end_faults();
        // Stop the nodes that have a shutdown scheduled.
        let is_stop = |sim_event: &SimEvent| matches!(sim_event, SimEvent::Stop { .. });
        let stops: Vec<_> = self.agenda.extract_if(.., |_, sim_event| is_stop(sim_event)).collect();
        for (_, sim_event) in stops {
            if let SimEvent::Stop { at, generation } = sim_event
                && self.is_alive(at, generation)
            {
                self.stop(at)?;
            }
        }
        for at in 0..self.machines.len() {
            if self.machines[at].flush_will_fail || self.machines[at].disk_stops {
                self.crash_after_log_failure(at)?;
            }
            let machine = &mut self.machines[at];
            machine.disk_is_slow = false;
            machine.flush_stall_us = 0;
            machine.flush_planned = false;
            machine.paused_until_us = 0;
            if machine.node.is_none() && machine.is_used {
                self.start(at)?;
            } else if machine.turn_planned {
                let generation = machine.generation;
                self.plan(0, SimEvent::Turn { at, generation });
            }
            self.free_disk(at);
        }
        self.wait_until_settled()?;
        self.outlive_leases()?;
        let members = self.members();
        let at = self.timing.pick(&members);
        self.write_through(at)?;
        self.wait_until_settled()?;
        if self.mischief.percent(20) {
            self.expire_a_lease_in_short_terms()?;
        }
        self.disturb()?;
        self.wait_until_settled()
    }

    /// Checks that a write through this node succeeds.
    pub(super) fn write_through(&mut self, at: usize) -> Result<(), Violation> {
        let acknowledged = self.clients.acknowledged;
        let token = ClientToken(self.number());
        let request = self.clients.set(token, Bytes::from_static(b"k0"), None, &self.scenario);
        self.send_client_request(at, token, request, SETTLE_TIMEOUTS * ELECTION_US / 1000);
        let until_us = self.now_us + SETTLE_TIMEOUTS * ELECTION_US;
        while self.clients.waits(token) {
            ensure!(self.now_us < until_us, "a write through n{} is not answered", at + 1);
            self.step()?;
        }
        ensure!(self.clients.acknowledged > acknowledged, "a write through n{} was refused", at + 1);
        Ok(())
    }

    pub(super) fn wait_until_settled(&mut self) -> Result<(), Violation> {
        // With the smallest messages, each entry takes a round trip of its own.
        let end_us = self.now_us + LONGEST_US + self.backlog() * ELECTION_US / 2;
        // Requests that will never be answered end with their timeout.
        let timeout_us = SETTLE_TIMEOUTS * ELECTION_US + self.scenario.request_timeout_ms * 1000;
        let timeout_us = timeout_us + if self.corruptions > 0 { SNAPSHOT_RETRY_US } else { 0 };
        let mut deadline_us = self.now_us + timeout_us;
        let mut write_at_us = self.now_us + WRITE_AFTER_US;
        let mut before = self.progress();
        let begun_us = self.now_us;
        while let Some(what) = self.unsettled() {
            // By then, removed nodes that campaign have learned of their removal.
            if self.now_us > begun_us + 3 * ELECTION_US && !self.configuration().is_joint() {
                self.remove_the_lost();
                self.stop_outsiders();
            }
            if self.progress() != before {
                before = self.progress();
                deadline_us = self.now_us + timeout_us;
                write_at_us = self.now_us + WRITE_AFTER_US;
            }
            if self.now_us >= write_at_us && !self.clients.a_read_waits() {
                write_at_us = self.now_us + WRITE_AFTER_US;
                self.keep_writing();
            }
            self.is_stuck = self.now_us >= deadline_us.min(end_us);
            ensure!(!self.is_stuck, "the cluster does not settle: {what}{}", self.describe_repairs());
            // A check at each step would cost more than the run. Heartbeats are in step, so the interval must not match
            // their rhythm; otherwise each check would find the same one in flight.
            for _ in 0..23 {
                self.step()?;
            }
        }
        // A snapshot from the leader has replaced any wrong state that is still unnoticed.
        self.machines.iter_mut().for_each(|machine| machine.is_tainted = false);
        self.check_contents()
    }

    /// Sends writes through the leader. A request without a timeout whose entry was lost with its leader fails only
    /// once another entry is committed at that index, and a partitioned leader may have had many such entries.
    fn keep_writing(&mut self) {
        let Some(at) = self.newest_leader() else { return };
        for _ in 0..30 {
            let token = ClientToken(self.number());
            let request = self.clients.set(token, Bytes::from_static(b"unread"), None, &self.scenario);
            self.send_client_request(at, token, request, SETTLE_TIMEOUTS * ELECTION_US / 1000);
        }
    }

    /// The sum of all nodes' applied and persisted indexes. It can fall when a log replaces entries, so any change
    /// counts as progress.
    pub(super) fn progress(&self) -> u64 {
        let nodes = self.machines.iter().filter_map(|machine| machine.node.as_ref());
        nodes.map(|node| node.applied().get() + node.raft().persisted_index().get()).sum()
    }

    /// How many entries the node that is furthest behind has to apply, at most.
    pub(super) fn backlog(&self) -> u64 {
        let nodes = || self.machines.iter().filter_map(|machine| machine.node.as_ref());
        let last = nodes().map(|node| node.raft().last().index.get()).max().unwrap_or(0);
        last.saturating_sub(nodes().map(|node| node.applied().get()).min().unwrap_or(0))
    }

    /// Returns the reason why the cluster has not settled, if any.
    fn unsettled(&self) -> Option<String> {
        let leader = self.newest_leader().and_then(|at| self.machines[at].node.as_ref());
        let Some(leader) = leader else { return Some("there is no leader".to_owned()) };
        let last = leader.raft().last();
        let configuration = self.configuration();
        if leader.raft().configuration_index() != configuration.index
            || configuration.is_joint()
            || configuration.index == LogIndex::ZERO
        {
            return Some("a membership change is in progress".to_owned());
        }
        if !leader.raft().full_majority().is_empty() {
            return Some("the leader still considers a majority of disks full".to_owned());
        }
        // The client may have given up, but its request can still reach the leader.
        if self.a_change_is_under_way() {
            return Some("a membership change request is pending".to_owned());
        }
        if let Some(at) = self.machines.iter().position(|machine| machine.is_used && machine.is_new) {
            return Some(format!("n{} is waiting to join", at + 1));
        }
        if let Some(what) = self.in_transition() {
            return Some(what);
        }
        for at in self.members() {
            let machine = &self.machines[at];
            if !machine.is_used {
                continue;
            }
            let Some(node) = machine.node.as_ref() else { return Some(format!("n{} is down", at + 1)) };
            if node.raft().leader() != Some(leader.raft().id()) {
                return Some(format!("n{} does not follow the leader", at + 1));
            }
            if node.applied() != last.index || node.raft().last() != last {
                return Some(format!("n{} has applied {} of {last}", at + 1, node.applied()));
            }
            if machine.append.is_some() || machine.flush_planned || node.status().disk_full {
                return Some(format!("n{}: its disk is busy or full", at + 1));
            }
            if let Some(what) = self.busy(node) {
                return Some(format!("n{}: {what}", at + 1));
            }
        }
        let is_corrupt = |at: &usize| {
            let Machine { incidents, is_used, .. } = &self.machines[*at];
            *is_used
                && (incidents.all().iter().any(|incident| !incident.is_repaired)
                    || !self.scrub(*at).is_empty())
        };
        if self.corruptions > 0
            && let Some(at) = self.members().into_iter().find(is_corrupt)
        {
            return Some(format!(
                "n{} is still corrupt: {:?}",
                at + 1,
                self.machines[at].incidents.all().last()
            ));
        }
        // A vote from before this leader's election could still make its candidate campaign. A real link waits for a
        // vote no longer than an election timeout.
        let is_a_vote = |sim_event: &SimEvent| {
            let SimEvent::Deliver(Packet { body: Body::Response { response, .. }, .. }) = sim_event else {
                return false;
            };
            matches!(response, Response::RequestVote(_))
        };
        if self.agenda.values().any(is_a_vote) {
            return Some("a vote response is in flight".to_owned());
        }
        // A forwarded leadership transfer may still be in flight long after its client timed out.
        let is_a_handover = |sim_event: &SimEvent| {
            let SimEvent::Deliver(Packet { body: Body::Forward { request, .. }, .. }) = sim_event else {
                return false;
            };
            matches!(request, ForwardRequest::HandOver(_))
        };
        if self.agenda.values().any(is_a_handover) {
            return Some("a leadership transfer request is in flight".to_owned());
        }
        let waits = (self.clients.waiting(), self.forwarded.len(), self.awaited.len(), self.exchanges.len());
        let oldest = self.exchanges.first_key_value();
        (waits != (0, 0, 0, 0))
            .then(|| format!("clients, forwarded, awaited, exchanges: {waits:?}, the oldest {oldest:?}"))
    }

    /// Describes a member that is about to be promoted or removed, or a removed node that still runs, if any.
    fn in_transition(&self) -> Option<String> {
        let configuration = self.configuration();
        for member in &configuration.members {
            let at = self.machine_of(member.id).filter(|&at| self.machines[at].is_used);
            let is_voter = configuration.voters.contains(&member.id);
            if at.is_none() && is_voter {
                return Some(format!("{} is lost and must be removed", member.name));
            }
            if at.is_some() && !is_voter && !member.no_auto_promote {
                return Some(format!("{} is waiting for promotion", member.name));
            }
        }
        let is_outside = |machine: &Machine| {
            machine.node.is_some() && configuration.member(machine.identity.node).is_none()
        };
        let outsider = self.machines.iter().position(is_outside);
        outsider.map(|at| format!("n{} is running but is not a member", at + 1))
    }

    /// Describes a node's unfinished work, if any.
    fn busy(&self, node: &Node) -> Option<String> {
        let raft = node.raft();
        let in_flight = self.machines.iter().filter_map(|machine| raft.in_flight(machine.identity.node));
        let in_flight = in_flight.fold((0, 0), |sum, (messages, bytes)| (sum.0 + messages, sum.1 + bytes));
        if let Some(what) = node.unfinished() {
            return Some(format!("unfinished work: {what}"));
        }
        let counters =
            (raft.withheld_messages(), raft.pending_writes(), raft.pending_reads(), in_flight.0, in_flight.1);
        (counters != (0, 0, 0, 0, 0))
            .then(|| format!("withheld, writes, reads, messages, bytes: {counters:?}"))
    }

    /// Checks every member's store, and every watcher's copy, against the committed entries.
    fn check_contents(&mut self) -> Result<(), Violation> {
        let model = &self.checks.model;
        for at in self.members() {
            let Some(node) = self.machines[at].node.as_ref() else { continue };
            let store = node.store();
            ensure!(
                store.revision() == model.revision(),
                "n{} is at revision {} of {}",
                at + 1,
                store.revision(),
                model.revision()
            );
            self.checks.map(format_args!("n{}", at + 1), store)?;
            let leases = store.leases_after(LeaseId::NONE).map(|(id, lease)| (id, lease.granted));
            ensure!(
                leases.eq(model.leases().iter().map(|(id, granted)| (*id, *granted))),
                "n{} has the wrong leases; expected {:?}",
                at + 1,
                model.leases()
            );
            let refused = node.status().refused_messages;
            ensure!(refused == 0 || self.refusals_are_due, "n{} refused {refused} messages", at + 1);
        }
        self.watchers.drain_all(&self.machines, &self.members(), model)
    }
}
