//! Takes pending writes through the [`WriteQueue`](write_queue::WriteQueue).

use bytes::Bytes;
use lograft_kv::{Command, Store};
use lograft_types::{Entry, EntryId, LogIndex};

use super::{ForwardedFor, Operation, Pending, WaiterId};
use crate::event::{Effects, ForwardId};
use crate::requests::outcome::refuse;
use crate::requests::write_queue::{self, Charge, Flow, Turn};
use crate::requests::{RequestError, TenantId};

/// A queued write is not dispatched in the last tenth of its timeout, because its outcome would probably be unknown.
/// Under overload, that would be the fate of every write.
const DISPATCH_MARGIN_DIVISOR: u64 = 10;

/// The only id in a [`Flow::Expiry`]. It names no request.
const EXPIRY: WaiterId = WaiterId { arrival: u64::MAX, slot: usize::MAX };

/// An encoded command, and what the node must know about it to dispatch it.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) payload: Bytes,
    pub(super) flow: Flow,
    /// The cost, as estimated when the write arrived.
    pub(super) cost: u64,
    /// The estimated size of a result that must come from the leader, which is a part of the cost.
    result_bytes: u64,
    visits_ranges: bool,
    /// Whether the command may give a key a TTL.
    pub(crate) has_ttl: bool,
}

impl Write {
    /// `payload` is the encoding of `command`.
    pub(crate) fn new(payload: Bytes, command: &Command, tenant: TenantId, store: &Store) -> Self {
        Self {
            flow: Flow::new(tenant, command),
            cost: write_queue::cost(command, payload.len(), store),
            result_bytes: 0,
            visits_ranges: command.visits_ranges(),
            has_ttl: write_queue::count_ttls(command) > 0,
            payload,
        }
    }

    /// Also charges the result, which crosses the link if this node forwards the write.
    pub(crate) fn charge_result(&mut self, command: &Command, store: &Store) {
        self.result_bytes = store.result_bytes_for(command);
        self.cost += self.result_bytes;
    }

    /// Estimates the cost again, because a range may have grown while the write was queued.
    fn current_cost(&self, store: &Store) -> u64 {
        if self.visits_ranges
            && let Ok(command) = Command::decode(&self.payload)
        {
            return write_queue::cost(&command, self.payload.len(), store) + self.result_bytes;
        }
        self.cost
    }
}

impl Pending {
    /// Sets the time by which the write queue measures round trips.
    pub(crate) fn set_wall_clock(&mut self, time_ms: u64) {
        self.writes.set_time(time_ms);
    }

    /// The writes that await dispatch.
    pub(crate) fn queued_writes(&self) -> impl Iterator<Item = WaiterId> {
        self.writes.waiting().filter(|id| *id != EXPIRY)
    }

    /// Gives a [`Flow::Expiry`] a turn, unless it has one. What it costs is known only then, so it is light until it
    /// has much in flight.
    pub(crate) fn queue_expiry(&mut self, flow: Flow) {
        self.writes.push(flow, EXPIRY, 0);
    }

    /// Ends the turn of a [`Flow::Expiry`], which has proposed revocations of this `cost`, in entries up to `last`.
    pub(crate) fn end_expiry(&mut self, mut turn: Turn<WaiterId>, cost: u64, last: LogIndex) {
        if cost == 0 {
            self.writes.remove(turn.flow, EXPIRY);
            return;
        }
        turn.cost = cost;
        let charge = self.writes.start(turn, 0);
        self.unapplied.push_back((last, charge));
        self.queue_expiry(turn.flow);
    }

    /// Forgets what this node has proposed as the leader, because those entries may never be applied.
    pub(crate) fn step_down(&mut self) {
        for is_key_ttl in [false, true] {
            self.writes.remove(Flow::Expiry { is_key_ttl }, EXPIRY);
        }
        for (_, charge) in self.unapplied.drain(..) {
            self.writes.finish(charge);
        }
    }

    /// Returns the write that may be dispatched next, among the flows that are not `blocked`. Refuses those whose turn
    /// has come too late.
    pub(crate) fn next_write(
        &mut self,
        blocked: &[Flow],
        store: &Store,
        effects: &mut Effects,
    ) -> Option<Turn<WaiterId>> {
        loop {
            let mut turn = self.writes.next(blocked)?;
            if !self.is_backlogged || turn.id == EXPIRY {
                return Some(turn);
            }

            let waiter = &self.requests[turn.id.slot];
            let timeout_ms = waiter.timeout_ms;
            let left_ms = self.left_ms(waiter);
            if left_ms < timeout_ms / DISPATCH_MARGIN_DIVISOR {
                self.refuse(turn.id, RequestError::QueuedTooLong { timeout_ms }, effects);
                continue;
            }
            self.requests[turn.id.slot].was_queued = left_ms + self.tick_ms < timeout_ms;
            turn.cost = self.write(turn.id).current_cost(store);
            return Some(turn);
        }
    }

    /// The write that [`Self::next_write`] has returned.
    pub(crate) fn write(&self, id: WaiterId) -> &Write {
        let Operation::Write { write, .. } = &self.requests[id.slot].operation else {
            unreachable!("a request in the write queue must be a write")
        };
        write
    }

    /// Fails a request, unless it was already answered.
    pub(crate) fn refuse(&mut self, id: WaiterId, error: RequestError, effects: &mut Effects) {
        if let Some(waiter) = self.finish(id) {
            refuse(&waiter, error, effects);
        }
    }

    /// Records that the write whose turn it is was proposed as `entry`.
    pub(crate) fn propose_write(&mut self, turn: Turn<WaiterId>, entry: EntryId) {
        let charge = self.writes.start(turn, self.write(turn.id).payload.len());
        self.unapplied.push_back((entry.index, charge));
        self.proposed(turn.id, entry);
    }

    /// Marks the write whose turn it is as forwarded to the leader. Returns the ID of the forwarded message.
    pub(crate) fn forward_write(&mut self, turn: Turn<WaiterId>) -> ForwardId {
        self.requests[turn.id.slot].charge = Some(self.writes.start(turn, self.write(turn.id).payload.len()));
        self.forward(ForwardedFor::Write(turn.id))
    }

    /// Ends a dispatch. `has_leader` is whether the remaining writes wait only for their turn.
    pub(crate) fn end_dispatch(&mut self, has_leader: bool) {
        self.is_backlogged = has_leader && self.writes.is_backlogged();
    }

    /// Whether the last dispatch has left writes waiting for their turn.
    pub(crate) const fn is_backlogged(&self) -> bool {
        self.is_backlogged
    }

    /// Whether the turn of such a write has come since.
    pub(crate) fn has_new_turn(&self) -> bool {
        self.is_backlogged && self.writes.next(&[]).is_some()
    }

    /// Returns a forwarded write's share of the window.
    pub(super) fn release(&mut self, id: WaiterId) {
        if let Some(charge) = self.get_mut(id).and_then(|waiter| waiter.charge.take()) {
            self.writes.finish(charge);
        }
    }

    /// After a change of the term or the leader: returns the shares of the forwarded writes that have no response. The
    /// former leader may have one in its log, and then responds only once later writes have replaced it.
    pub(crate) fn release_forwarded(&mut self) {
        for id in self.open_forwards() {
            if let ForwardedFor::Write(waiter) = self.forwarded[&id] {
                self.release(waiter);
            }
        }
    }

    /// On the leader: records that the log is committed up to `commit`.
    pub(crate) fn committed(&mut self, commit: LogIndex) {
        let count = self.unapplied.partition_point(|(index, _)| *index <= commit);
        if let Some((_, newest)) = self.unapplied.range(..count).next_back() {
            self.writes.arrived(newest);
        }
    }

    /// Records that `entry` was applied, and has changed or compared `keys`.
    pub(crate) fn applied(&mut self, entry: &Entry, keys: usize) {
        let is_entry = |(index, _): &mut (LogIndex, Charge)| *index == entry.id.index;
        if let Some((_, mut charge)) = self.unapplied.pop_front_if(is_entry) {
            charge.applied(entry.payload.len(), keys);
            self.writes.finish(charge);
        }
    }
}
