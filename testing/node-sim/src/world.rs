//! The simulator's event loop: an agenda of timed events, and their handlers.
//!
//! An event for a node goes into its mailbox; a little later the node processes the whole mailbox in one turn, as the
//! actor does. The agenda is ordered by time and then by scheduling order, so a seed has exactly one history.

mod agenda;
mod corruption;
mod deliver;
mod disturb;
mod effects;
mod faults;
mod files;
mod joins;
mod leases;
mod links;
mod machines;
mod members;
mod settle;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::checks::Checks;
use super::clients::{self, Clients};
use super::disk::Disk;
use super::holders::Holders;
use super::network::{Network, Requester};
use super::past::Reader;
use super::scenario::{ELECTION_TICKS, ELECTION_US, Fault, Scenario, TICK_MS};
use super::trace::Trace;
use super::watchers::Watchers;
use super::{Summary, Violation, ensure};
use agenda::{Append, Exchange, Sender, SimEvent};
use files::Flight;
use lograft_fuzz_helpers::chance::Chance;
use lograft_node::config::settings::NodeSettings;
use lograft_node::space::budget::Budget;
use lograft_node::space::buffer_sizes::BufferSizes;
use lograft_node::{
    ClientRequest, ClientToken, Envelope, Event, ForwardFailure, ForwardToken, HaltReason, NodeConfig,
    RoleName, TenantId,
};
use lograft_node::{Limits, Tuning};
use lograft_raft as raft;
use lograft_raft::{ReplyTo, RequestVoteResponse};
use lograft_storage::LogReport;
use lograft_types::{ClusterId, Identity, LogIndex, Member, NodeId, Term, mark};
pub(crate) use machines::Machine;
use machines::machine_in;
use members::Change;

/// The requests are spread over this many tenants.
const TENANTS: u64 = 3;

/// A request timeout that is longer than any run.
const LONG_TIMEOUT_MS: u64 = 3_600_000;

/// The wall-clock time at the start of a run: 2027-01-01, in milliseconds since the Unix epoch.
const START_TIME_MS: u64 = 1_798_761_600_000;

#[derive(Debug)]
pub(super) struct World<'t> {
    scenario: Scenario,
    trace: &'t mut Trace,
    now_us: u64,
    agenda: BTreeMap<(u64, u64), SimEvent>,
    machines: Vec<Machine>,
    network: Network,
    clients: Clients,
    watchers: Watchers,
    holders: Holders,
    checks: Checks,
    /// The random source for delays.
    timing: Chance,
    /// The random source for faults.
    mischief: Chance,
    exchanges: BTreeMap<ReplyTo, Exchange>,
    /// Delivered vote requests, as voter, candidate and term.
    votes_asked: BTreeSet<(NodeId, NodeId, Term)>,
    /// The last votes and pre-votes that were granted.
    grants: VecDeque<(Envelope, RequestVoteResponse)>,
    /// Forwarded requests at the node that received them.
    forwarded: BTreeMap<ForwardToken, (usize, Requester)>,
    /// The forwarded requests that are membership changes.
    forwarded_changes: BTreeSet<ForwardToken>,
    /// Forwarded requests at the node that sent them.
    awaited: BTreeSet<Requester>,
    /// Unanswered commit notices, as sender, receiver and request id.
    notices: BTreeSet<(NodeId, NodeId, u64)>,
    /// Snapshot transfers in progress.
    transfers: BTreeMap<u64, Flight>,
    /// Pending client requests for a snapshot, with the machine asked.
    snapshot_requests: BTreeMap<ClientToken, usize>,
    /// Pending membership change requests.
    changes: BTreeMap<ClientToken, Change>,
    /// Pending requests to pin a new data directory, with its machine and incarnation.
    pins: BTreeMap<ClientToken, (usize, u64)>,
    /// Replaced disks, with the nodes that they held. Checks still count what these nodes had acknowledged.
    buried: Vec<(NodeId, Disk)>,
    /// The index of the newest joint configuration that a leader has held.
    last_divided: LogIndex,
    /// Whether a node may have legitimately rejected a peer's message.
    refusals_are_due: bool,
    next_number: u64,
    faults_are_on: bool,
    faults: u64,
    faults_by_kind: [u64; Fault::ALL.len()],
    delivered: u64,
    events: u64,
    falls: u64,
    recoveries: u64,
    flips: u64,
    corruptions: u64,
    repairs: u64,
    /// Whether the cluster has stopped making progress after the faults.
    is_stuck: bool,
}

impl<'t> World<'t> {
    pub(super) fn new(scenario: Scenario, trace: &'t mut Trace) -> Result<Self, Violation> {
        let cluster = ClusterId::new(7);
        let mut clocks = Chance::new(scenario.seed, 6);
        let tick_us = TICK_MS * 1000;
        let drift_us = tick_us * scenario.clock_drift_percent.min(50) / 100;
        let ids: Vec<_> = (1..).map(NodeId::new).take(scenario.machines()).collect();
        // The nodes on the spare machines are not members.
        let first_members: Vec<_> = ids[..scenario.nodes]
            .iter()
            .map(|&id| Member {
                id,
                name: name_of(id),
                peer_urls: vec![format!("http://{}:2380", name_of(id))],
            })
            .collect();
        let mut directories = Chance::new(scenario.seed, 11);
        let machines = ids.into_iter().map(|node| {
            let identity = Identity { cluster, node };
            let tick_us = clocks.between(tick_us - drift_us, tick_us + drift_us);
            let disk = Disk::new(identity, first_members.clone(), &scenario);
            Machine::new(name_of(node), identity, directories.seed() | 1, disk, tick_us)
        });
        let mut world = Self {
            machines: machines.collect(),
            checks: Checks::new(&scenario, &first_members),
            trace,
            now_us: 0,
            agenda: BTreeMap::new(),
            network: Network::new(scenario.seed),
            clients: Clients::new(&scenario),
            watchers: Watchers::new(&scenario),
            holders: Holders::new(&scenario),
            timing: Chance::new(scenario.seed, 4),
            mischief: Chance::new(scenario.seed, 5),
            exchanges: BTreeMap::new(),
            votes_asked: BTreeSet::new(),
            grants: VecDeque::new(),
            forwarded: BTreeMap::new(),
            forwarded_changes: BTreeSet::new(),
            awaited: BTreeSet::new(),
            notices: BTreeSet::new(),
            transfers: BTreeMap::new(),
            snapshot_requests: BTreeMap::new(),
            changes: BTreeMap::new(),
            pins: BTreeMap::new(),
            buried: Vec::new(),
            last_divided: LogIndex::ZERO,
            refusals_are_due: false,
            next_number: 0,
            faults_are_on: true,
            faults: 0,
            faults_by_kind: [0; Fault::ALL.len()],
            delivered: 0,
            events: 0,
            falls: 0,
            recoveries: 0,
            flips: 0,
            corruptions: 0,
            repairs: 0,
            is_stuck: false,
            scenario,
        };
        for at in 0..world.scenario.nodes {
            world.machines[at].is_used = true;
            world.start(at)?;
        }
        world.plan(ELECTION_US, SimEvent::Ask);
        if !world.scenario.faults.is_empty() {
            world.plan(ELECTION_US, SimEvent::Fault);
        }
        if world.scenario.corruption_gap_us > 0 {
            world.plan(3 * ELECTION_US, SimEvent::Corrupt);
        }
        Ok(world)
    }

    /// Runs the whole scenario.
    pub(super) fn play(mut self) -> Result<Summary, Violation> {
        while self.now_us < self.scenario.duration_us {
            self.step()?;
        }
        let settled = self.settle();
        if !(self.is_stuck && self.needs_operator()) {
            settled?;
        }
        self.clients.give_up();
        self.clients.flipped_key.into_iter().for_each(|key| self.clients.history.forget(key));
        let unsearched = self.clients.history.check()?;
        Ok(Summary {
            unsearched,
            committed: self.checks.committed(),
            terms_led: self.checks.terms_led(),
            answers: self.clients.answers,
            acknowledged: self.clients.acknowledged,
            faults: self.faults,
            faults_by_kind: self.faults_by_kind,
            marks: lograft_types::marks::take(),
            delivered: self.delivered,
            events: self.events,
            falls: self.falls,
            recoveries: self.recoveries,
            flips: self.flips,
            corruptions: self.corruptions,
            repairs: self.repairs,
            needs_operator: self.is_stuck,
        })
    }

    fn plan(&mut self, in_us: u64, sim_event: SimEvent) {
        self.next_number += 1;
        self.agenda.insert((self.now_us + in_us, self.next_number), sim_event);
    }

    fn number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }

    fn note(&mut self, line: impl FnOnce() -> String) {
        self.trace.note(self.now_us, line);
    }

    /// Processes the next event on the agenda.
    fn step(&mut self) -> Result<(), Violation> {
        let ((at_us, number), sim_event) = self.agenda.pop_first().expect("the agenda is never empty");
        self.now_us = at_us;
        self.trace.next_step();
        self.trace.mix(&[at_us, number]);
        match sim_event {
            SimEvent::Tick { at, generation } if self.is_alive(at, generation) => self.tick(at),
            SimEvent::Turn { at, generation } if self.is_alive(at, generation) => self.turn(at)?,
            SimEvent::Append { at, generation } if self.is_alive(at, generation) => {
                self.append(at)?;
            }
            SimEvent::Flush { at, generation } if self.is_alive(at, generation) => self.flush(at)?,
            SimEvent::Report { at, generation, report, last } if self.is_alive(at, generation) => {
                if !self.machines[at].disk.handed_in().holds(last) {
                    mark!(LateFlush);
                }
                self.post(at, Event::Log(report));
            }
            SimEvent::Load { at, generation, load } if self.is_alive(at, generation) => {
                let read = self.machines[at].disk.log().reader().read(load.first, load.last, load.max_bytes);
                self.note(|| format!("n{} loads {}..={}", at + 1, load.first, load.last));
                self.post(at, Event::Loaded { entries: read.map_err(|error| error.to_string()) });
            }
            SimEvent::Depart { at, generation, to, request } if self.is_alive(at, generation) => {
                self.depart(at, to, &request);
            }
            SimEvent::Notice { at, generation, event } if self.is_alive(at, generation) => {
                self.learn(at, *event)
            }
            SimEvent::Handshake { at, generation, to } if self.is_alive(at, generation) => {
                self.perform_handshake(at, to)?
            }
            SimEvent::TickBurst { at, generation, ticks }
                if self.is_alive(at, generation) && self.faults_are_on =>
            {
                self.tick_often(at, ticks);
            }
            SimEvent::PowerCut { at, generation } if self.is_alive(at, generation) => self.power_cut(at),
            SimEvent::Stop { at, generation } if self.is_alive(at, generation) => self.stop(at)?,
            SimEvent::SnapshotStep { at, generation } if self.is_alive(at, generation) => {
                self.step_snapshot(at)?
            }
            SimEvent::LoadSnapshot { at, generation, id } if self.is_alive(at, generation) => {
                self.load_snapshot(at, id)?
            }
            SimEvent::Prune { at, generation, kept } if self.is_alive(at, generation) => {
                self.prune_files(at, &kept)?
            }
            SimEvent::TransferStep(number) => self.step_transfer(number)?,
            SimEvent::Repair { at, generation } if self.machines[at].generation == generation => {
                self.step_repair(at)?
            }
            // The event was scheduled for a process that has since exited.
            SimEvent::Tick { .. }
            | SimEvent::Turn { .. }
            | SimEvent::Append { .. }
            | SimEvent::Flush { .. }
            | SimEvent::Report { .. }
            | SimEvent::Load { .. }
            | SimEvent::Depart { .. }
            | SimEvent::PowerCut { .. }
            | SimEvent::Stop { .. }
            | SimEvent::SnapshotStep { .. }
            | SimEvent::LoadSnapshot { .. }
            | SimEvent::Prune { .. }
            | SimEvent::Repair { .. }
            | SimEvent::TickBurst { .. }
            | SimEvent::Handshake { .. }
            | SimEvent::Notice { .. } => {}
            SimEvent::Deliver(packet) => self.deliver(packet),
            SimEvent::ForwardLost(requester) => {
                let reason = "the link broke".to_owned();
                self.forward_done(requester, Err(ForwardFailure::Lost { reason }));
            }
            // After fault injection ends, cut links belong to the final disturbance and must not heal here.
            SimEvent::LinksHeal if self.faults_are_on => self.links_heal(),
            SimEvent::AskToJoin { at, incarnation } => self.ask_to_join(at, incarnation),
            SimEvent::Join { at, incarnation, membership } => self.join(at, incarnation, &membership)?,
            SimEvent::Replace { at } => self.replace(at),
            SimEvent::LinksHeal => {}
            SimEvent::Overthrow { favourite } => self.overthrow_leader(favourite),
            SimEvent::Ask => self.ask()?,
            SimEvent::Fault => self.fault()?,
            SimEvent::Corrupt => self.corrupt(),
            SimEvent::DiskFreed { at } => self.free_disk(at),
            SimEvent::DiskFast { at } => self.machines[at].disk_is_slow = false,
            SimEvent::Restart { at } => self.start(at)?,
        }
        Ok(())
    }

    fn is_alive(&self, at: usize, generation: u64) -> bool {
        self.machines[at].generation == generation && self.machines[at].node.is_some()
    }

    fn tick(&mut self, at: usize) {
        let generation = self.machines[at].generation;
        // Clocks differ in speed and jitter, unless the scenario keeps them synchronized.
        let uneven_us = self.timing.below(self.scenario.clock_spread_us.min(200));
        let in_us = self.machines[at].tick_us + uneven_us;
        self.plan(in_us, SimEvent::Tick { at, generation });
        // The tick is delivered with the next turn, so a busy node receives many ticks at once.
        self.machines[at].ticks += 1;
        let is_late = self.faults_are_on && self.timing.percent(self.scenario.late_tick_percent);
        if !is_late {
            self.plan_turn(at);
        }
        if self.timing.percent(1) {
            self.step_wall_clock(at);
        }
        if self.timing.percent(if self.faults_are_on || self.corruptions == 0 { 1 } else { 10 }) {
            self.scrub(at).into_iter().for_each(|event| self.post(at, event));
        }
        if self.timing.percent(5) {
            let free_bytes = self.machines[at].disk.free_bytes();
            self.post(at, Event::Space { unfinished_bytes: 0, free_bytes });
        }
    }

    /// Advances a non-leader's clock so that it campaigns. Leaders are skipped: they would expire leases early.
    fn tick_often(&mut self, at: usize, ticks: u64) {
        if self.machines[at].node.as_ref().is_some_and(|node| !node.raft().is_leader()) {
            (0..ticks).for_each(|_| self.post(at, Event::Ticks(1)));
        }
    }

    /// Puts an event into a node's mailbox; the node will take a turn.
    fn post(&mut self, at: usize, event: Event) {
        let machine = &mut self.machines[at];
        machine.mailbox.push(event);
        self.plan_turn(at);
    }

    /// Plans a turn of the node, if none is planned.
    fn plan_turn(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if !machine.turn_planned {
            machine.turn_planned = true;
            let generation = machine.generation;
            let paused_us = machine.paused_until_us.saturating_sub(self.now_us);
            let delay_us = self.timing.between(0, self.scenario.turn_us);
            self.plan(delay_us.max(paused_us), SimEvent::Turn { at, generation });
        }
    }

    fn turn(&mut self, at: usize) -> Result<(), Violation> {
        let machine = &mut self.machines[at];
        let paused_us = machine.paused_until_us.saturating_sub(self.now_us);
        if paused_us > 0 {
            let generation = machine.generation;
            self.plan(paused_us, SimEvent::Turn { at, generation });
            return Ok(());
        }
        machine.turn_planned = false;
        let mut events = std::mem::take(&mut machine.mailbox);
        if machine.ticks > 0 {
            // As in the actor: after the peers' messages, and before the clients' requests.
            let is_client =
                |event: &mut Event| matches!(event, Event::Client { .. } | Event::Forwarded { .. });
            let from_clients: Vec<_> = events.extract_if(.., is_client).collect();
            events.push(Event::Ticks(std::mem::take(&mut machine.ticks)));
            events.extend(from_clients);
        }
        self.events += events.len() as u64;
        self.trace.note(self.now_us, || format!("n{} handles {}", at + 1, show_events(&events)));
        let node = machine.node.as_mut().expect("only a running node takes a turn");
        let term_before = node.raft().term();
        node.set_wall_clock(START_TIME_MS + self.now_us / 1000 + machine.wall_clock_offset_ms);
        let mut effects = node.turn(events);
        if effects.has_new_incidents {
            ensure!(
                self.corruptions > 0,
                "n{} reports corruption, but there is none: {:?}",
                at + 1,
                node.incidents()
            );
            machine.incidents = node.incidents().clone();
        }
        match effects.halt.take() {
            // A turn that halts carries out no effects, as in the actor.
            Some(HaltReason::LogFailed(why)) => {
                self.note(|| format!("n{} halts: {why}", at + 1));
                return self.crash_after_log_failure(at);
            }
            // A disk that has stopped cannot be read either.
            Some(HaltReason::UnreadableLog { .. } | HaltReason::UnreadableSnapshot { .. })
                if self.machines[at].disk_stops =>
            {
                return self.crash_after_log_failure(at);
            }
            Some(HaltReason::Outdated { .. }) if self.machines[at].has_lost_entries => {
                self.give_up(at);
                return Ok(());
            }
            Some(halt) => {
                let Machine { incidents, is_tainted, disk, .. } = &mut self.machines[at];
                let may_differ = *is_tainted;
                let has_cause = halt
                    .record(incidents, 0)
                    .is_some_and(|kind| if kind.needs_rebuild() { may_differ } else { disk.is_suspect() });
                ensure!(has_cause, "n{} halts: {halt}", at + 1);
                self.note(|| format!("n{} halts: {halt}", at + 1));
                return self.restart_to_repair(at);
            }
            None => {}
        }
        if self.faults_are_on && self.timing.percent(self.scenario.long_turn_percent) {
            // Simulate a slow turn: the effects are applied now, but the next turn is delayed.
            let busy_us = self.timing.below(ELECTION_US);
            let machine = &mut self.machines[at];
            machine.paused_until_us = machine.paused_until_us.max(self.now_us + busy_us);
        }
        if let Some(index) = effects.removed {
            return self.retire(at, index, effects.writes);
        }
        let carried = self.apply_effects(at, term_before, effects);
        carried.map_err(|violation| Violation::new(format!("n{}: {violation}", at + 1)))
    }

    /// Completes a flush: everything appended so far becomes durable.
    fn flush(&mut self, at: usize) -> Result<(), Violation> {
        let proves_tail = self.timing.percent(15);
        let machine = &mut self.machines[at];
        machine.flush_planned = false;
        if machine.flush_will_fail {
            machine.disk.fail_next_flush();
        }
        let report = if proves_tail { machine.disk.write_sync_marker() } else { machine.disk.flush() };
        let failed = report.failed.is_some();
        ensure!(
            !failed || machine.flush_will_fail || machine.disk_is_full || machine.disk_stops,
            "n{}: the log failed: {report:?}",
            at + 1
        );
        self.note(|| {
            let LogReport { persisted, credit_bytes, disk_full, .. } = &report;
            format!(
                "n{} flushed write {persisted}, credit {credit_bytes}, full {disk_full}, failed {failed}",
                at + 1
            )
        });
        // Nothing may be appended to a failed log, so report the failure to the node immediately.
        if failed {
            self.post(at, Event::Log(report));
            self.machines[at].paused_until_us = 0;
            return self.turn(at);
        }
        self.report_later(at, report);
        if self.machines[at].append == Some(Append::AfterFlush) {
            self.append(at)?;
        }
        Ok(())
    }

    /// Schedules a flush report to the node, which may submit more writes meanwhile. Reports stay in order.
    fn report_later(&mut self, at: usize, report: LogReport) {
        let longest_us = if self.faults_are_on { self.scenario.report_us } else { 0 };
        let is_late = self.faults_are_on && self.now_us < self.machines[at].reports_late_until_us;
        let late_us = if is_late { 2 * ELECTION_US } else { 0 };
        let in_us = self.timing.below(longest_us + late_us + 1);
        let machine = &mut self.machines[at];
        machine.report_at_us = machine.report_at_us.max(self.now_us + in_us);
        let in_us = machine.report_at_us - self.now_us;
        let generation = machine.generation;
        let last = machine.disk.durable().last();
        self.plan(in_us, SimEvent::Report { at, generation, report, last });
    }

    /// Sends a burst of client requests and schedules the next.
    fn ask(&mut self) -> Result<(), Violation> {
        if !self.faults_are_on {
            return Ok(());
        }
        let burst = self.clients.chance().between(1, self.scenario.request_burst);
        for _ in 0..burst {
            let at = self.clients.chance().index(self.machines.len());
            let token = ClientToken(self.number());
            // Some requests effectively have no timeout, so the node must answer them.
            let has_long_timeout = self.clients.chance().percent(20);
            let timeout_ms = self.clients.chance().between(10, self.scenario.request_timeout_ms);
            let timeout_ms = if has_long_timeout { LONG_TIMEOUT_MS } else { timeout_ms };
            self.clients.now_s = (START_TIME_MS + self.now_us / 1000) / 1000;
            let request = self.clients.draw(token, &self.checks.model, &self.scenario);
            if self.machines[at].node.is_some() {
                self.send_client_request(at, token, request, timeout_ms);
            }
        }
        let token = ClientToken(self.number());
        if let Some(request) = self.holders.draw(token, self.now_us) {
            let at = self.clients.chance().index(self.machines.len());
            if self.machines[at].node.is_some() {
                self.send_client_request(at, token, request, self.scenario.request_timeout_ms);
            }
        }
        if self.clients.chance().percent(1) {
            self.ask_for_a_snapshot();
        }
        let gap_us = self.clients.chance().between(1, self.scenario.request_gap_us);
        self.plan(gap_us, SimEvent::Ask);
        self.read_history()?;
        self.watchers.listen(&self.machines, &self.checks.model)
    }

    /// Reads a past revision at a random node.
    fn read_history(&mut self) -> Result<(), Violation> {
        let chance = self.clients.chance();
        let at = chance.index(self.machines.len());
        let Some(store) = self.machines[at].intact_store() else {
            return Ok(());
        };
        let mut reader = Reader { store, model: &self.checks.model, chance, keys: self.scenario.keys };
        reader.check_sample().map_err(|violation| Violation::new(format!("n{}: {violation}", at + 1)))
    }

    /// Sends a client request to a node.
    fn send_client_request(
        &mut self,
        at: usize,
        token: ClientToken,
        request: ClientRequest,
        timeout_ms: u64,
    ) {
        // With auth enabled, writes that have no user yet are sent as root.
        let request = match request {
            ClientRequest::Write(command)
                if self.checks.model.auth().enabled && !clients::is_authenticated(&command) =>
            {
                ClientRequest::Write(clients::authenticated(command, "root"))
            }
            request => request,
        };
        self.note(|| format!("client {} asks n{}: {request:?}", token.0, at + 1));
        self.clients.ask(token, at, request.clone());
        self.post(at, Event::Client { token, tenant: TenantId(token.0 % TENANTS), request, timeout_ms });
    }

    /// Whether peer authentication is on. Without it, a node does not halt on seeing two leaders in one term, and only
    /// the invariant checks detect that.
    fn peers_are_authenticated(&self) -> bool {
        !self.scenario.seed.is_multiple_of(3)
    }

    fn config(&mut self, at: usize) -> NodeConfig {
        let scenario = &self.scenario;
        let raft = raft::Config {
            election_timeout_ticks: ELECTION_TICKS,
            heartbeat_ticks: 2,
            max_append_bytes: scenario.max_append_bytes,
            max_append_entries: scenario.max_append_entries,
            max_inflight_messages: scenario.max_inflight_messages,
            max_inflight_bytes: scenario.max_inflight_bytes,
            ..raft::Config::new(self.id(at))
        };
        NodeConfig {
            identity: self.machines[at].identity,
            incarnation: self.machines[at].incarnation,
            added_index: self.machines[at].added_index,
            name: self.machines[at].name.clone(),
            client_urls: self.machines[at].handshake_info().client_urls,
            is_restored: false,
            keeps_restored_ttls: false,
            // The operator configures each node with the current addresses of all machines.
            listed_peers: self
                .machines
                .iter()
                .map(|machine| (machine.name.clone(), machine.url.clone()))
                .collect(),
            peers_are_authenticated: self.peers_are_authenticated(),
            has_peer_tls: true,
            feature_level: lograft_types::level::CURRENT,
            auto_finalize_ms: None,
            limits: Limits::default(),
            settings: NodeSettings { snapshot_count: scenario.snapshot_count, ..NodeSettings::default() },
            tuning: Tuning {
                entry_cache_bytes: scenario.entry_cache_bytes,
                max_turn_bytes: scenario.max_append_bytes,
                min_snapshot_bytes: scenario.min_snapshot_bytes,
                max_log_growth_bytes: scenario.max_log_growth_bytes,
                tombstone_retention_ms: scenario.tombstone_retention_ms,
                request_margin_ms: 500,
                long_entry_keys: 2,
                // A window of a few writes keeps the write queue busy.
                write_window: if scenario.seed % 4 == 1 { 4096 } else { Tuning::default().write_window },
                clock_drift_percent: Holders::clock_drift_percent(scenario),
                ..Tuning::default()
            },
            budget: Budget::default(),
            buffer_sizes: BufferSizes::default(),
            raft,
            tick_ms: TICK_MS,
            seed: self.timing.seed(),
        }
    }
}

fn name_of(id: NodeId) -> String {
    format!("n{id}")
}

fn show_events(events: &[Event]) -> String {
    let shown = events.iter().map(|event| match event {
        Event::Ticks(1) => "tick".to_owned(),
        Event::Ticks(count) => format!("{count} ticks"),
        Event::Log(report) => format!("persisted {}", report.persisted),
        Event::PeerRequest { envelope, request, .. } => format!("n{} asks {request:?}", envelope.from.get()),
        Event::PeerResponse { envelope, response } => {
            format!("n{} responds {response:?}", envelope.from.get())
        }
        Event::Client { token, .. } => format!("client {}", token.0),
        other => format!("{other:?}"),
    });
    shown.collect::<Vec<_>>().join("; ")
}

/// A role as a number, for the trace.
fn role_number(role: RoleName) -> u64 {
    match role {
        RoleName::Follower => 0,
        RoleName::PreCandidate => 1,
        RoleName::Candidate => 2,
        RoleName::Leader => 3,
    }
}
