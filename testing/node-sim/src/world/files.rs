//! Writes, sends, receives and loads snapshots step by step. Any other event can occur between two steps.

use lograft_mem_os::MemOs;
use lograft_node::{
    ClientRequest, ClientResponse, ClientToken, Envelope, Event, InstallRequest, PeerRequest, RequestError,
    ResponseBody, SnapshotInfo, SnapshotOrder, TenantId, Transfer,
};
use lograft_raft::{ReplyTo, Response};
use lograft_storage::snapshot::SnapshotHeader;
use lograft_storage::snapshot::{SnapshotError, SnapshotFile, SnapshotId};
use lograft_types::{LogIndex, NodeId, Term};

use super::{Exchange, Sender, SimEvent, World};
use crate::disk::Step;
use crate::{Violation, ensure};

/// The timeout of a client's snapshot request: longer than any run.
const TRANSFER_TIMEOUT_MS: u64 = 3_600_000;

/// The minimum size of a snapshot chunk once faults have ended.
const QUIET_CHUNK_BYTES: u64 = 1 << 14;

/// The snapshot-related effects of a turn.
#[derive(Debug)]
pub(super) struct FileEffects {
    pub(super) snapshot: Option<SnapshotOrder>,
    pub(super) retained_snapshots: Option<Vec<LogIndex>>,
    pub(super) load_snapshot: Option<SnapshotId>,
    pub(super) transfers: Vec<Transfer>,
}

/// A snapshot transfer in progress.
#[derive(Debug)]
pub(super) struct Flight {
    from: usize,
    to: usize,
    /// The node on machine `to` when the transfer started.
    peer: NodeId,
    /// The process generations of the sender and the receiver when the transfer started.
    is_alive: (u64, u64),
    term: Term,
    file: SnapshotFile<MemOs>,
    stage: FlightStage,
}

/// The stage of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlightStage {
    /// The snapshot is about to be offered to the peer.
    Ask,
    /// The sender is waiting for the peer's response.
    Awaiting,
    /// The peer needs the snapshot and is about to start receiving it.
    Begin,
    /// Chunks are being sent; the next starts at this offset.
    Send(u64),
    /// All bytes have arrived, and the peer is verifying them.
    Check,
}

impl World<'_> {
    pub(super) fn apply_file_effects(&mut self, at: usize, effects: FileEffects) -> Result<(), Violation> {
        let generation = self.machines[at].generation;
        if let Some(order) = effects.snapshot {
            self.note(|| format!("n{} writes a snapshot up to {}", at + 1, order.header.last));
            if !self.machines[at].is_tainted {
                self.checks.snapshot(&order)?;
            }
            self.machines[at].disk.begin_snapshot(order);
            self.plan_file_step(SimEvent::SnapshotStep { at, generation });
        }
        if let Some(kept) = effects.retained_snapshots {
            self.plan_file_step(SimEvent::Prune { at, generation, kept });
        }
        if let Some(id) = effects.load_snapshot {
            self.plan_file_step(SimEvent::LoadSnapshot { at, generation, id });
        }
        for transfer in effects.transfers {
            self.begin_transfer(at, transfer);
        }
        Ok(())
    }

    fn plan_file_step(&mut self, sim_event: SimEvent) {
        let longest_us = if self.faults_are_on { self.scenario.file_step_us } else { 1_000 };
        let in_us = self.timing.below(longest_us + 1);
        self.plan(in_us, sim_event);
    }

    /// Whether operations on this disk may fail.
    pub(super) fn disk_may_fail(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        machine.disk_is_full || machine.disk_stops || machine.flush_will_fail
    }

    pub(super) fn step_snapshot(&mut self, at: usize) -> Result<(), Violation> {
        let generation = self.machines[at].generation;
        match self.machines[at].disk.step_snapshot() {
            Ok(Step::More) => self.plan_file_step(SimEvent::SnapshotStep { at, generation }),
            Ok(Step::Done(info, _)) => {
                self.note(|| format!("n{} has written a snapshot up to {}", at + 1, info.last));
                self.post(at, Event::SnapshotWritten(Ok(info)));
            }
            Err(SnapshotError::WrongState(_)) => self.post(at, Event::StateCorrupt),
            Err(error) => {
                self.note(|| format!("n{} cannot write a snapshot: {error}", at + 1));
                ensure!(
                    self.disk_may_fail(at),
                    "n{}: snapshot failed without an injected fault: {error}",
                    at + 1
                );
                let failure = error.to_string();
                self.post(at, Event::SnapshotWritten(Err(failure)));
            }
        }
        Ok(())
    }

    pub(super) fn load_snapshot(&mut self, at: usize, id: SnapshotId) -> Result<(), Violation> {
        let store = self.machines[at].disk.load_snapshot(id);
        if let Ok(store) = &store {
            self.checks.map("a snapshot", store)?;
        }
        self.post(at, Event::SnapshotLoaded { id, store: store.map(Box::new) });
        Ok(())
    }

    pub(super) fn prune_files(&mut self, at: usize, kept: &[LogIndex]) -> Result<(), Violation> {
        let pruned = self.machines[at].disk.keep_files(kept);
        ensure!(pruned.is_ok() || self.disk_may_fail(at), "cannot remove old snapshots: {pruned:?}");
        Ok(())
    }

    fn begin_transfer(&mut self, from: usize, transfer: Transfer) {
        let Transfer { to: peer, term, id, .. } = transfer;
        self.transfers.retain(|_, flight| (flight.from, flight.peer) != (from, peer));
        let linked = self.machine_of(peer).filter(|_| self.is_linked(from, peer));
        let (Some(to), Some(file)) = (linked, self.machines[from].disk.open_file(id)) else {
            self.notice(from, Event::TransferFailed { to: peer, term });
            return;
        };
        let number = self.number();
        self.note(|| format!("n{} sends n{} its snapshot up to {}", from + 1, to + 1, file.id().index));
        let is_alive = (self.machines[from].generation, self.machines[to].generation);
        let flight = Flight { from, to, peer, is_alive, term, file, stage: FlightStage::Ask };
        self.transfers.insert(number, flight);
        self.plan_file_step(SimEvent::TransferStep(number));
    }

    pub(super) fn step_transfer(&mut self, number: u64) -> Result<(), Violation> {
        let Some(flight) = self.transfers.get(&number) else { return Ok(()) };
        let from = flight.from;
        let to = flight.to;
        let stage = flight.stage;
        let both_live = self.is_alive(from, flight.is_alive.0) && self.is_alive(to, flight.is_alive.1);
        let is_cut = self.network.is_cut(from, to) || self.network.is_cut(to, from);
        let breaks = self.faults_are_on && self.mischief.percent(self.scenario.transfer_loss_percent);
        if !both_live || is_cut || breaks {
            self.fail_transfer(number);
            return Ok(());
        }
        let went = match stage {
            FlightStage::Ask => {
                self.offer(number, None);
                return Ok(());
            }
            FlightStage::Awaiting => return Ok(()),
            FlightStage::Begin => self.begin_receiving(number),
            FlightStage::Send(offset) => self.send_chunk(number, offset),
            FlightStage::Check => match self.machines[to].disk.step_incoming() {
                Ok(Step::More) => Ok(FlightStage::Check),
                Ok(Step::Done(info, header)) => {
                    let expected = SnapshotInfo::from(&self.transfers[&number].file);
                    ensure!(info == expected, "received {info:?} instead of {expected:?}");
                    self.offer(number, Some(*header));
                    return Ok(());
                }
                Err(error) => Err(error.to_string()),
            },
        };
        match went {
            Ok(stage) => {
                if let Some(flight) = self.transfers.get_mut(&number) {
                    flight.stage = stage;
                }
                self.plan_file_step(SimEvent::TransferStep(number));
            }
            Err(why) => {
                let may_fail = self.disk_may_fail(from)
                    || self.disk_may_fail(to)
                    || self.machines[from].disk.is_suspect();
                ensure!(may_fail, "n{} cannot receive a snapshot: {why}", to + 1);
                self.fail_transfer(number);
            }
        }
        Ok(())
    }

    /// Delivers an InstallSnapshot request to the peer's node. `header` is the snapshot's header once the whole
    /// snapshot has arrived, and `None` for the initial offer.
    fn offer(&mut self, number: u64, header: Option<SnapshotHeader>) {
        let Some(flight) = self.transfers.get_mut(&number) else { return };
        flight.stage = FlightStage::Awaiting;
        let from = flight.from;
        let to = flight.to;
        let term = flight.term;
        let file = SnapshotInfo::from(&flight.file);
        let sender = &self.machines[from];
        let envelope = Envelope::between(sender.identity, sender.incarnation, flight.peer);
        let leader = envelope.from;
        let reply_to = ReplyTo(self.number());
        let exchange = Exchange {
            at: to,
            requester: leader,
            named: None,
            transfer: Some(number),
            sender: Sender::Honest,
        };
        self.exchanges.insert(reply_to, exchange);
        let received = header.as_ref().map(|header| header.configuration.clone());
        let outline = header.map(|header| header.outline).unwrap_or_default();
        let request = PeerRequest::Install(InstallRequest { term, leader, file, received, outline });
        self.post(to, Event::PeerRequest { envelope, reply_to, request });
    }

    /// Starts sending the snapshot, because the peer has replied that it needs it.
    pub(super) fn file_is_wanted(&mut self, number: u64) {
        if let Some(flight) = self.transfers.get_mut(&number) {
            flight.stage = FlightStage::Begin;
            self.plan_file_step(SimEvent::TransferStep(number));
        }
    }

    /// Starts receiving a snapshot. A node receives one at a time, so any other transfer to it fails.
    fn begin_receiving(&mut self, number: u64) -> Result<FlightStage, String> {
        let to = self.transfers[&number].to;
        let is_other = |(other, flight): (&u64, &Flight)| {
            let receives = matches!(flight.stage, FlightStage::Send(_) | FlightStage::Check);
            (*other != number && flight.to == to && receives).then_some(*other)
        };
        let others: Vec<u64> = self.transfers.iter().filter_map(is_other).collect();
        others.into_iter().for_each(|other| self.fail_transfer(other));
        let file = &self.transfers[&number].file;
        let begun = self.machines[to].disk.receive(file.id(), file.size_bytes());
        begun.map(FlightStage::Send).map_err(|error| error.to_string())
    }

    fn send_chunk(&mut self, number: u64, offset: u64) -> Result<FlightStage, String> {
        let flight = &self.transfers[&number];
        let to = flight.to;
        let size_bytes = flight.file.size_bytes();
        // Use large chunks after the faults end, so that the cluster settles quickly.
        let least = if self.faults_are_on { 1 } else { QUIET_CHUNK_BYTES };
        let limit = self.timing.between(least, self.scenario.chunk_bytes.max(least));
        // Some bytes may arrive twice.
        let again = if self.timing.percent(5) { offset.min(10) } else { 0 };
        let start = offset - again;
        let bytes =
            self.transfers[&number].file.read_bytes(start, usize::try_from(limit).unwrap_or(usize::MAX));
        let bytes = bytes.map_err(|error| error.to_string())?;
        let next = self.machines[to].disk.receive_chunk(start, &bytes).map_err(|error| error.to_string())?;
        Ok(if next == size_bytes { FlightStage::Check } else { FlightStage::Send(next) })
    }

    /// Completes a transfer and delivers the peer's response to the sender.
    pub(super) fn transfer_answered(&mut self, number: u64, envelope: Envelope, response: Response) {
        let Some(flight) = self.transfers.remove(&number) else { return };
        if self.is_alive(flight.from, flight.is_alive.0) {
            self.notice(flight.from, Event::PeerResponse { envelope, response });
        }
    }

    /// Aborts a snapshot transfer and notifies its sender.
    pub(super) fn fail_transfer(&mut self, number: u64) {
        let Some(flight) = self.transfers.remove(&number) else { return };
        self.note(|| format!("the transfer from n{} to n{} failed", flight.from + 1, flight.to + 1));
        if self.is_alive(flight.from, flight.is_alive.0) {
            self.notice(flight.from, Event::TransferFailed { to: flight.peer, term: flight.term });
        }
    }

    /// Aborts the snapshot transfer on a link that was closed.
    pub(super) fn end_transfers(&mut self, from: usize, peer: NodeId) {
        let concerned = |(number, flight): (&u64, &Flight)| {
            ((flight.from, flight.peer) == (from, peer)).then_some(*number)
        };
        let lost: Vec<u64> = self.transfers.iter().filter_map(concerned).collect();
        lost.into_iter().for_each(|number| self.fail_transfer(number));
    }

    /// Aborts all snapshot transfers from and to a node that went down.
    pub(super) fn lose_transfers(&mut self, at: usize) {
        let concerned =
            |(number, flight): (&u64, &Flight)| (flight.from == at || flight.to == at).then_some(*number);
        let lost: Vec<u64> = self.transfers.iter().filter_map(concerned).collect();
        lost.into_iter().for_each(|number| self.fail_transfer(number));
        self.snapshot_requests.retain(|_, asked| *asked != at);
    }

    /// Sends a client's snapshot request to a random node.
    pub(super) fn ask_for_a_snapshot(&mut self) {
        let at = self.clients.chance().index(self.machines.len());
        if self.machines[at].node.is_none() {
            return;
        }
        let token = ClientToken(self.number());
        self.snapshot_requests.insert(token, at);
        let request = ClientRequest::Snapshot;
        self.post(at, Event::Client { token, tenant: TenantId(0), request, timeout_ms: TRANSFER_TIMEOUT_MS });
    }

    pub(super) fn check_snapshot_response(
        result: &Result<ClientResponse, RequestError>,
    ) -> Result<(), Violation> {
        match result {
            Ok(ClientResponse { body: ResponseBody::Snapshot(info), .. }) => {
                ensure!(info.last.index > LogIndex::ZERO, "the returned snapshot covers no entries");
            }
            Err(
                RequestError::NothingApplied
                | RequestError::SnapshotFailed { .. }
                | RequestError::ShuttingDown,
            ) => {}
            other => {
                return Err(Violation::new(format!("unexpected response to a snapshot request: {other:?}")));
            }
        }
        Ok(())
    }
}
