//! Pending requests, and what each of them waits for.
//!
//! # Invariants
//! - Every pending request is answered exactly once: when the event that it waits for occurs, or when it times out.
//! - A write that entered the log waits for its entry, not for its leader. It does not fail when this node stops
//!   leading, because another leader may commit it.
//! - A request that is not dispatched yet ([`Stage::Parked`]) has had no effect, so its outcome is always known.
//! - A write counts as in flight in the [`WriteQueue`] until its entry is applied, even if it times out first. A
//!   forwarded write counts until it is answered or returned, or the term or the leader changes.
//! - Each list holds exactly the requests in the corresponding stage. An answered request is removed from its list
//!   immediately, because the event that the list waits for may never occur.

mod writes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use lograft_kv::{RequestMark, Selection};
use lograft_raft::ReadId;
use lograft_types::{EntryId, LeaseId, LogIndex, MemberChange, NodeId};
use slab::Slab;

use crate::event::{ForwardId, ForwardToken};
use crate::requests::write_queue::{Charge, WriteQueue};
use crate::requests::{ClientResponse, ClientToken, LeaseAction};
pub(crate) use writes::Write;

/// A pending request.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) operation: Operation,
    pub(crate) stage: Stage,
    pub(crate) timeout_ms: u64,
    deadline_tick: u64,
    id: WaiterId,
    /// See [`ClientResponse::was_queued`].
    pub(crate) was_queued: bool,
    /// Present while a forwarded write is in flight.
    charge: Option<Charge>,
}

/// The operation that a request asks for, and its requester.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    /// A write.
    Write { write: Write, origin: RequestSource },
    /// A forwarded write that the leader has applied. The leader's response is held until this node has applied the
    /// write too, so that the client can read its own write from this node. The response is sent earlier if the request
    /// times out, the local disk fails or the node is lagging.
    Answered { response: Box<ClientResponse>, token: ClientToken },
    /// A client's read of the local store.
    Read { read: Read, token: ClientToken },
    /// A peer's request for a read index.
    ReadIndex { token: ForwardToken },
    /// A query of a lease's remaining time, or a keep-alive.
    Lease { lease: LeaseId, action: LeaseAction, origin: RequestSource },
    /// A leadership handover to `to`, or to the best successor if `None`.
    HandOver { to: Option<NodeId>, origin: RequestSource },
    /// A membership change.
    Change { changes: Vec<MemberChange>, origin: RequestSource },
}

/// The kinds of requests. Each kind has its own queue of requests that await dispatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Write,
    Read,
    Lease,
    HandOver,
    Change,
}

impl Operation {
    pub(crate) const fn kind(&self) -> Kind {
        match self {
            Self::Write { .. } | Self::Answered { .. } => Kind::Write,
            Self::Read { .. } | Self::ReadIndex { .. } => Kind::Read,
            Self::Lease { .. } => Kind::Lease,
            Self::HandOver { .. } => Kind::HandOver,
            Self::Change { .. } => Kind::Change,
        }
    }

    /// The client or peer that sent the request.
    pub(crate) const fn origin(&self) -> RequestSource {
        match self {
            Self::Write { origin, .. }
            | Self::Lease { origin, .. }
            | Self::HandOver { origin, .. }
            | Self::Change { origin, .. } => *origin,
            Self::Read { token, .. } | Self::Answered { token, .. } => RequestSource::Client(*token),
            Self::ReadIndex { token } => RequestSource::Peer(*token),
        }
    }
}

/// The kind of a read.
#[derive(Clone, Debug)]
pub(crate) enum Read {
    Get(Bytes),
    List(Box<Selection>),
    View,
    /// Reads nothing, and only checks that a linearizable read could be served.
    Barrier,
    /// Checks whether the write with this request ID was already applied.
    WasDone(RequestMark),
}

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestSource {
    /// A client of this node.
    Client(ClientToken),
    /// A peer that considers this node the leader.
    Peer(ForwardToken),
}

/// Identifies a waiting request in the table; later requests have larger ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WaiterId {
    /// A unique sequence number in order of arrival.
    arrival: u64,
    /// The request's key in the slab, which a later request may reuse.
    slot: usize,
}

/// What a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Not dispatched yet: waiting for a leader, for its turn, for log space, or for the rest of the current batch of events.
    Parked,
    /// Waiting to be retried at the next tick.
    Delayed,
    /// Waiting for this entry to be applied or replaced.
    Proposed(EntryId),
    /// Forwarded to the leader under this ID, and waiting for its response.
    Forwarded(ForwardId),
    /// Waiting for a quorum to confirm this node's leadership.
    Confirming(ReadId),
    /// Waiting for this index to be applied.
    Applying(LogIndex),
    /// Waiting for the handover to the given node to succeed or fail.
    HandingOver(NodeId),
    /// A membership change whose joint configuration, at this index, has been applied. It now waits for the final
    /// (non-joint) configuration to be applied.
    Changing(LogIndex),
}

/// The pending requests that wait for the leader's response to one forwarded message.
#[derive(Debug)]
pub(crate) enum ForwardedFor {
    Write(WaiterId),
    Reads(BTreeSet<WaiterId>),
    /// A handover, membership change or lease request.
    Control(WaiterId),
}

/// The table of all waiting requests.
#[derive(Debug)]
pub(crate) struct Pending {
    /// Ticks since the node started.
    now_tick: u64,
    tick_ms: u64,
    requests: Slab<Waiter>,
    /// A lower bound on the deadlines of all requests: none times out before this tick. Timeouts are rare, so this
    /// bound is kept instead of sorting the requests by deadline.
    next_deadline_tick: u64,
    /// The requests other than writes that await dispatch.
    parked: BTreeMap<Kind, BTreeSet<WaiterId>>,
    writes: WriteQueue<WaiterId>,
    /// Whether the last dispatch has left writes waiting for their turn, rather than for a leader.
    is_backlogged: bool,
    /// The writes in flight that this node has proposed, in log order.
    unapplied: VecDeque<(LogIndex, Charge)>,
    delayed: BTreeSet<WaiterId>,
    proposed: BTreeSet<(LogIndex, WaiterId)>,
    forwarded: BTreeMap<ForwardId, ForwardedFor>,
    confirming: BTreeMap<ReadId, BTreeSet<WaiterId>>,
    applying: BTreeMap<LogIndex, BTreeSet<WaiterId>>,
    handing_over: BTreeSet<WaiterId>,
    changing: BTreeSet<WaiterId>,
    next_waiter: u64,
    /// The ID of the next forwarded request. Never 0, which the peer protocol uses for keepalive messages.
    next_forward: u64,
    next_read: u64,
}

impl Pending {
    pub(crate) fn new(tick_ms: u64, write_window: u64) -> Self {
        Self {
            now_tick: 0,
            tick_ms,
            requests: Slab::new(),
            next_deadline_tick: u64::MAX,
            parked: BTreeMap::new(),
            writes: WriteQueue::new(write_window),
            is_backlogged: false,
            unapplied: VecDeque::new(),
            delayed: BTreeSet::new(),
            proposed: BTreeSet::new(),
            forwarded: BTreeMap::new(),
            confirming: BTreeMap::new(),
            applying: BTreeMap::new(),
            handing_over: BTreeSet::new(),
            changing: BTreeSet::new(),
            next_waiter: 0,
            next_forward: 1,
            next_read: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }

    /// Queues a new request, to be dispatched after the current batch of events.
    pub(crate) fn park(&mut self, operation: Operation, timeout_ms: u64) {
        let id = self.insert(operation, Stage::Parked, timeout_ms);
        self.enqueue(id);
    }

    fn enqueue(&mut self, id: WaiterId) {
        match &self.requests[id.slot].operation {
            Operation::Write { write, .. } => self.writes.push(write.flow, id, write.cost),
            operation => {
                self.parked.entry(operation.kind()).or_default().insert(id);
            }
        }
    }

    /// Adds a read that is served once the store has applied `index`.
    pub(crate) fn read_at(&mut self, index: LogIndex, operation: Operation, timeout_ms: u64) {
        let id = self.insert(operation, Stage::Applying(index), timeout_ms);
        self.applying.entry(index).or_default().insert(id);
    }

    fn insert(&mut self, operation: Operation, stage: Stage, timeout_ms: u64) -> WaiterId {
        let id = WaiterId { arrival: self.next_waiter, slot: self.requests.vacant_key() };
        self.next_waiter += 1;
        let deadline_tick = self.now_tick + timeout_ms.div_ceil(self.tick_ms).max(1);
        self.requests.insert(Waiter {
            operation,
            stage,
            timeout_ms,
            deadline_tick,
            id,
            was_queued: false,
            charge: None,
        });
        self.next_deadline_tick = self.next_deadline_tick.min(deadline_tick);
        id
    }

    /// Advances the clock by one tick and requeues the delayed requests. Returns the requests that have timed out.
    pub(crate) fn tick(&mut self) -> Vec<Waiter> {
        self.now_tick += 1;
        for id in std::mem::take(&mut self.delayed) {
            self.set_stage(id, Stage::Parked);
            self.enqueue(id);
        }
        let now = self.now_tick;
        if now < self.next_deadline_tick {
            return Vec::new();
        }
        let over = self.finish_all(|waiter| waiter.deadline_tick <= now);
        self.next_deadline_tick = self.all().map(|waiter| waiter.deadline_tick).min().unwrap_or(u64::MAX);
        over
    }

    /// Shortens the timeout of the requests that wait for an index to be applied to `limit_ms`.
    pub(crate) fn limit_waits_for_apply(&mut self, limit_ms: u64) {
        for id in self.applying.values().flatten() {
            let waiter = &mut self.requests[id.slot];
            let timeout_ms = waiter.timeout_ms.min(limit_ms);
            waiter.deadline_tick -= (waiter.timeout_ms - timeout_ms) / self.tick_ms;
            waiter.timeout_ms = timeout_ms;
            self.next_deadline_tick = self.next_deadline_tick.min(waiter.deadline_tick);
        }
    }

    /// Removes and returns a pending request; `None` if it was already answered.
    pub(crate) fn finish(&mut self, id: WaiterId) -> Option<Waiter> {
        self.get(id)?;
        self.release(id);
        let waiter = self.requests.remove(id.slot);
        match waiter.stage {
            Stage::Parked => match &waiter.operation {
                Operation::Write { write, .. } => self.writes.remove(write.flow, id),
                operation => {
                    remove_from_list(&mut self.parked, operation.kind(), |waiters| remove(waiters, id))
                }
            },
            Stage::Delayed => drop(self.delayed.remove(&id)),
            Stage::Proposed(entry) => drop(self.proposed.remove(&(entry.index, id))),
            Stage::Forwarded(forward) => {
                remove_from_list(&mut self.forwarded, forward, |purpose| match purpose {
                    ForwardedFor::Write(_) | ForwardedFor::Control(_) => true,
                    ForwardedFor::Reads(waiters) => remove(waiters, id),
                })
            }
            Stage::Confirming(read) => {
                remove_from_list(&mut self.confirming, read, |waiters| remove(waiters, id))
            }
            Stage::Applying(index) => {
                remove_from_list(&mut self.applying, index, |waiters| remove(waiters, id))
            }
            Stage::HandingOver(_) => drop(self.handing_over.remove(&id)),
            Stage::Changing(_) => drop(self.changing.remove(&id)),
        }
        Some(waiter)
    }

    /// Removes and returns all requests that match `which`.
    pub(crate) fn finish_all(&mut self, which: impl Fn(&Waiter) -> bool) -> Vec<Waiter> {
        let ids: BTreeSet<_> = self.all().filter(|waiter| which(waiter)).map(|waiter| waiter.id).collect();
        ids.into_iter().filter_map(|id| self.finish(id)).collect()
    }

    /// The requests of one kind that await dispatch, in order of arrival. Writes have [their own queue](Self::next_write).
    pub(crate) fn parked(&self, kind: Kind) -> impl Iterator<Item = (WaiterId, &Waiter)> {
        self.parked.get(&kind).into_iter().flatten().map(|id| (*id, &self.requests[id.slot]))
    }

    /// All requests that await dispatch.
    pub(crate) fn all_parked(&self) -> impl Iterator<Item = (WaiterId, &Waiter)> {
        let others = self.parked.values().flatten().copied();
        self.queued_writes().chain(others).map(|id| (id, &self.requests[id.slot]))
    }

    /// The milliseconds until a request times out. A forwarded request passes this to the leader as its timeout.
    pub(crate) fn left_ms(&self, waiter: &Waiter) -> u64 {
        (waiter.deadline_tick - self.now_tick) * self.tick_ms
    }

    /// The leases with a pending keep-alive.
    pub(crate) fn kept_alive(&self) -> BTreeSet<LeaseId> {
        let lease = |waiter: &Waiter| match waiter.operation {
            Operation::Lease { lease, action, .. } if action != LeaseAction::Query => Some(lease),
            _ => None,
        };
        self.all().filter_map(lease).collect()
    }

    pub(crate) fn get(&self, id: WaiterId) -> Option<&Waiter> {
        self.requests.get(id.slot).filter(|waiter| waiter.id == id)
    }

    fn get_mut(&mut self, id: WaiterId) -> Option<&mut Waiter> {
        self.requests.get_mut(id.slot).filter(|waiter| waiter.id == id)
    }

    /// All requests, in no order.
    fn all(&self) -> impl Iterator<Item = &Waiter> {
        self.requests.iter().map(|(_, waiter)| waiter)
    }

    /// Records that a queued request was proposed as `entry`. For a write, call [`Self::propose_write`].
    pub(crate) fn proposed(&mut self, id: WaiterId, entry: EntryId) {
        self.unpark(id, Stage::Proposed(entry));
        self.proposed.insert((entry.index, id));
    }

    /// Removes one request whose proposed entry has an index of at most `index` from its wait list. Returns the request
    /// and the ID of that entry.
    pub(crate) fn take_proposed_through(&mut self, index: LogIndex) -> Option<(WaiterId, EntryId)> {
        self.proposed.first().filter(|(proposed, _)| *proposed <= index)?;
        let (_, id) = self.proposed.pop_first()?;
        match self.requests[id.slot].stage {
            Stage::Proposed(entry) => Some((id, entry)),
            stage => unreachable!(
                "a request that is listed as proposed must be in stage Proposed, but is in stage {stage:?}"
            ),
        }
    }

    /// Milliseconds since the node started.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_tick * self.tick_ms
    }

    /// Marks queued requests as forwarded to the leader. Returns the ID of the forwarded message.
    pub(crate) fn forward(&mut self, purpose: ForwardedFor) -> ForwardId {
        let id = ForwardId(self.next_forward);
        self.next_forward += 1;
        match &purpose {
            ForwardedFor::Write(waiter) | ForwardedFor::Control(waiter) => {
                self.unpark(*waiter, Stage::Forwarded(id));
            }
            ForwardedFor::Reads(waiters) => {
                for waiter in waiters {
                    self.unpark(*waiter, Stage::Forwarded(id));
                }
            }
        }
        self.forwarded.insert(id, purpose);
        id
    }

    /// The forwarded messages that have no response yet.
    pub(crate) fn open_forwards(&self) -> Vec<ForwardId> {
        self.forwarded.keys().copied().collect()
    }

    /// The client whose write was forwarded under this id.
    pub(crate) fn forwarding_client(&self, id: ForwardId) -> Option<ClientToken> {
        let ForwardedFor::Write(waiter) = self.forwarded.get(&id)? else { return None };
        let Operation::Write { origin: RequestSource::Client(token), .. } = self.get(*waiter)?.operation
        else {
            return None;
        };
        Some(token)
    }

    pub(crate) fn take_forwarded(&mut self, id: ForwardId) -> Option<ForwardedFor> {
        self.forwarded.remove(&id)
    }

    /// Moves queued requests to a new ReadIndex round, in which they wait for a quorum to confirm this node's
    /// leadership. Returns the round's ID.
    pub(crate) fn confirm(&mut self, waiters: BTreeSet<WaiterId>) -> ReadId {
        let id = ReadId(self.next_read);
        self.next_read += 1;
        for waiter in &waiters {
            self.unpark(*waiter, Stage::Confirming(id));
        }
        self.confirming.insert(id, waiters);
        id
    }

    pub(crate) fn take_confirming(&mut self, id: ReadId) -> BTreeSet<WaiterId> {
        self.confirming.remove(&id).unwrap_or_default()
    }

    /// Makes requests wait for `index` to be applied. The caller must have removed them from their previous wait list.
    pub(crate) fn apply_first(&mut self, waiters: BTreeSet<WaiterId>, index: LogIndex) {
        for waiter in &waiters {
            self.set_stage(*waiter, Stage::Applying(index));
        }
        self.applying.entry(index).or_default().extend(waiters);
    }

    /// Holds the leader's response to a forwarded write until `index` is applied locally. The caller must have removed
    /// the write from its previous wait list.
    pub(crate) fn answered(&mut self, id: WaiterId, response: ClientResponse, index: LogIndex) {
        let Some(waiter) = self.requests.get_mut(id.slot).filter(|waiter| waiter.id == id) else { return };
        if let Some(charge) = &waiter.charge {
            self.writes.arrived(charge);
        }
        if let RequestSource::Client(token) = waiter.operation.origin() {
            let response = Box::new(ClientResponse { was_queued: waiter.was_queued, ..response });
            waiter.operation = Operation::Answered { response, token };
            self.apply_first(BTreeSet::from([id]), index);
        }
    }

    /// The forwarded writes whose response is held until they are applied locally.
    pub(crate) fn answered_writes(&self) -> Vec<WaiterId> {
        let is_answered =
            |id: &WaiterId| matches!(self.requests[id.slot].operation, Operation::Answered { .. });
        self.applying.values().flatten().copied().filter(is_answered).collect()
    }

    /// Removes and returns one request that was waiting for the store to reach an index of at most `applied`.
    pub(crate) fn take_applied(&mut self, applied: LogIndex) -> Option<WaiterId> {
        let mut first = self.applying.first_entry().filter(|entry| *entry.key() <= applied)?;
        let waiter = first.get_mut().pop_first();
        if first.get().is_empty() {
            first.remove();
        }
        waiter
    }

    /// Makes a queued request wait for the outcome of the leadership handover to `to`.
    pub(crate) fn hand_over(&mut self, id: WaiterId, to: NodeId) {
        self.unpark(id, Stage::HandingOver(to));
        self.handing_over.insert(id);
    }

    /// The requests that wait for leadership to be handed over.
    pub(crate) fn handing_over(&self) -> Vec<WaiterId> {
        self.handing_over.iter().copied().collect()
    }

    /// Marks a membership change request as waiting for its final configuration, after its joint configuration was
    /// applied at index `joint`. The caller must have removed the request from its previous wait list.
    pub(crate) fn change(&mut self, id: WaiterId, joint: LogIndex) {
        self.set_stage(id, Stage::Changing(joint));
        self.changing.insert(id);
    }

    /// The membership change requests that wait for their final (non-joint) configuration to be applied.
    pub(crate) fn changing(&self) -> Vec<WaiterId> {
        self.changing.iter().copied().collect()
    }

    /// Schedules a retry after the next tick for a request that the leader did not accept. The delay avoids retrying an
    /// unreachable leader in a tight loop. The caller must have removed the request from its previous wait list.
    pub(crate) fn delay(&mut self, id: WaiterId) {
        self.release(id);
        self.set_stage(id, Stage::Delayed);
        self.delayed.insert(id);
    }

    /// Whether the request table and all wait lists are empty, which shows that no request has leaked.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests.is_empty()
            && self.parked.is_empty()
            && self.queued_writes().next().is_none()
            && self.delayed.is_empty()
            && self.proposed.is_empty()
            && self.forwarded.is_empty()
            && self.confirming.is_empty()
            && self.applying.is_empty()
            && self.handing_over.is_empty()
            && self.changing.is_empty()
    }

    fn unpark(&mut self, id: WaiterId, stage: Stage) {
        let kind = self.set_stage(id, stage);
        if kind != Kind::Write {
            remove_from_list(&mut self.parked, kind, |waiters| remove(waiters, id));
        }
    }

    /// Sets a request's stage, and returns the request's kind.
    fn set_stage(&mut self, id: WaiterId, stage: Stage) -> Kind {
        let waiter = self.get_mut(id).expect("a request in a wait list must be pending");
        waiter.stage = stage;
        waiter.operation.kind()
    }
}

/// Calls `take_out` to remove a request from the wait list stored under `key`. If `take_out` returns true, the list is
/// now empty and is deleted. Does nothing if there is no such list, which happens when the event that its requests
/// waited for has just occurred.
fn remove_from_list<K: Ord, L>(lists: &mut BTreeMap<K, L>, key: K, take_out: impl FnOnce(&mut L) -> bool) {
    if let Some(list) = lists.get_mut(&key)
        && take_out(list)
    {
        lists.remove(&key);
    }
}

/// Removes a request from `waiters`. Returns whether the set is now empty.
fn remove(waiters: &mut BTreeSet<WaiterId>, id: WaiterId) -> bool {
    waiters.remove(&id);
    waiters.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_times_out_at_its_own_tick_whatever_came_before_it() {
        let mut pending = Pending::new(10, 1);
        let read = || Operation::Read { read: Read::Barrier, token: ClientToken(1) };
        let answered = pending.insert(read(), Stage::Parked, 10);
        for timeout_ms in [50, 20, 50, 30] {
            pending.park(read(), timeout_ms);
        }
        pending.finish(answered);
        let over: Vec<_> = (1..=6).map(|_| pending.tick().len()).collect();
        assert_eq!(over, [0, 1, 1, 0, 2, 0]);
        pending.park(read(), 10);
        assert_eq!(pending.tick().len(), 1);
    }

    #[test]
    fn the_id_of_a_request_that_was_answered_does_not_find_the_next_one_in_its_slot() {
        let mut pending = Pending::new(10, 1);
        let read = || Operation::Read { read: Read::Barrier, token: ClientToken(1) };
        let old = pending.insert(read(), Stage::Parked, 100);
        assert!(pending.finish(old).is_some());
        let new = pending.insert(read(), Stage::Parked, 100);
        assert_eq!(new.slot, old.slot);
        assert!(old < new && pending.finish(old).is_none() && pending.get(new).is_some());
    }
}
