//! Decides which waiting write is dispatched next, and when: into the log on the leader, and to the leader elsewhere.
//!
//! A committed entry can be neither refused nor overtaken, and reads and renewals wait for it too. So a backlog must
//! stay in front of the log. The *window* bounds the cost of the writes that are dispatched but not applied, and the
//! [flows](Flow) take turns for it.
//!
//! | The first write of a flow | The window | The write |
//! |---|---|---|
//! | is light: it keeps the flow's cost in flight small | any | goes first, beside the window |
//! | is light, but such writes already fill an eighth of the base window | any | counts as heavy |
//! | is heavy | has any space | goes in its turn, whatever it costs |
//! | is heavy | is full | waits |
//!
//! Turns follow start-time fair queueing (Goyal et al., 1996): each flow gets an equal share of the cost, and the flows
//! of one IPv6 network split a share. A write waits for one round and about one window, however large it is, and its flow
//! pays afterwards. The [`Window`] covers the round trip, as in BBR (Cardwell et al., 2016).
//!
//! # Invariants
//! - The writes of a flow are dispatched in the order of their ids.
//! - A flow exists while it has writes that wait or are in flight, or has a debt while others wait. It has a turn
//!   while any of its writes wait.

mod window;

use std::collections::{BTreeMap, BTreeSet};

use lograft_kv::{AccessChange, Attachment, Command, Op, Store};

use crate::requests::TenantId;
use window::{Departure, Space, Window};

/// Costs are in bytes of entries. A [unit of work](Store::work_for) takes about as long as replicating this many.
const WORK_COST: u64 = 16;

/// The cost of an entry besides its bytes and its work, which includes one key and the response.
const ENTRY_COST: u64 = 1024;

/// The cost of changing a key.
const KEY_COST: u64 = 256;

/// The further cost of giving a key a TTL.
const TTL_COST: u64 = 2048;

/// The cost of revoking an expired lease, besides its keys. It has an entry and a revision of its own, and leaves several
/// indexes at random positions.
const EXPIRY_COST: u64 = 4096;

/// Expiry gets this many times the share of all other flows together, and so is faster than they can create keys.
/// Otherwise, overdue keys would fill the memory.
const EXPIRY_WEIGHT: u64 = 2 * EXPIRY_COST / TTL_COST;

/// Estimates stop at this much work, which takes about a tenth of a second, because estimating takes time too.
const MAX_ESTIMATED_WORK: usize = 1 << 20;

/// A light flow may have this fraction of the base window in flight: dozens of small writes, or a few Kubernetes objects.
const LIGHT_DIVISOR: u64 = 32;

/// All light flows together may have this fraction of the base window in flight.
const BYPASS_DIVISOR: u64 = 8;

/// Writes that keep their order, and share one turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flow {
    /// A tenant's revocations and changes of rate limits. They do not wait for its other writes, but a flood of them
    /// takes turns too.
    Urgent(TenantId),
    /// A tenant's other writes.
    Ordinary(TenantId),
    /// The revocation of expired leases. Those that were granted do not wait for those of keys with a TTL.
    Expiry { is_key_ttl: bool },
}

impl Flow {
    pub(crate) fn new(tenant: TenantId, command: &Command) -> Self {
        let is_urgent = matches!(
            command.inner(),
            Command::Revoke { .. }
                | Command::Access(AccessChange::SetRateLimit(_) | AccessChange::RemoveRateLimit(_))
        );
        if is_urgent { Self::Urgent(tenant) } else { Self::Ordinary(tenant) }
    }

    const fn network(self) -> Option<TenantId> {
        match self {
            Self::Urgent(tenant) | Self::Ordinary(tenant) => tenant.network(),
            Self::Expiry { .. } => None,
        }
    }
}

/// Estimates what it costs to replicate a command whose encoding has `size_bytes`, and to apply it to `store`.
pub(crate) fn cost(command: &Command, size_bytes: usize, store: &Store) -> u64 {
    let work = store.work_for(command, MAX_ESTIMATED_WORK) as u64;
    ENTRY_COST + size_bytes as u64 + WORK_COST * work + TTL_COST * count_ttls(command)
}

/// The most keys that a command gives a TTL.
pub(crate) fn count_ttls(command: &Command) -> u64 {
    let mut count = 0;
    if let Command::Txn(txn) = command.inner() {
        txn.for_each_operation(&mut |operation| {
            count += u64::from(matches!(operation, Op::Set { lease: Attachment::Ttl { .. }, .. }));
        });
    }
    count
}

/// The cost of revoking an expired lease with this many keys.
pub(crate) const fn expiry_cost(keys: usize) -> u64 {
    EXPIRY_COST + KEY_COST * keys as u64
}

/// See the [module](self). `Id` identifies a write.
#[derive(Debug)]
pub(crate) struct WriteQueue<Id> {
    flows: BTreeMap<Flow, FlowState<Id>>,
    turns: BTreeSet<Position>,
    /// How many flows of each IPv6 network have a turn.
    networks: BTreeMap<TenantId, u64>,
    /// The flows that became idle with a debt, by the virtual time at which it is paid.
    debtors: BTreeSet<(u64, Flow)>,
    /// The virtual time: the tag of the last turn that has used the window.
    clock: u64,
    window: Window,
    /// The cost in flight beside the window.
    bypassing: u64,
}

#[derive(Debug)]
struct FlowState<Id> {
    /// The waiting writes, with their costs.
    waiting: BTreeMap<Id, u64>,
    in_flight: u64,
    /// The virtual time up to which the flow has used its share.
    used_until: u64,
    /// The virtual time from which the write with the turn is charged.
    begins: u64,
    /// The flow's element of [`WriteQueue::turns`].
    position: Option<Position>,
}

/// Light flows sort first, and then by the virtual time of their turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    is_heavy: bool,
    tag: u64,
    flow: Flow,
}

/// A write that may be dispatched now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turn<Id> {
    pub(crate) id: Id,
    pub(crate) flow: Flow,
    /// The write's cost. The caller may replace it with a newer estimate.
    pub(crate) cost: u64,
    bypasses: bool,
}

/// A write in flight, which must be returned to [`WriteQueue::finish`].
#[derive(Debug)]
#[must_use]
pub(crate) struct Charge {
    flow: Flow,
    cost: u64,
    /// The part of the cost that counts as throughput.
    completed: u64,
    bypasses: bool,
    departure: Departure,
}

impl Charge {
    /// Records that the write has `size_bytes`, and has changed or compared `keys`. Its cost is only an upper bound, and
    /// work that was not done must not enlarge the window.
    pub(crate) fn applied(&mut self, size_bytes: usize, keys: usize) {
        if !matches!(self.flow, Flow::Expiry { .. }) {
            self.completed =
                self.cost.min(size_bytes as u64 + ENTRY_COST + (KEY_COST + TTL_COST) * keys as u64);
        }
    }
}

impl<Id: Copy + Ord> WriteQueue<Id> {
    /// See [`Tuning::write_window`](crate::Tuning::write_window).
    pub(crate) fn new(base_window: u64) -> Self {
        Self {
            flows: BTreeMap::new(),
            turns: BTreeSet::new(),
            networks: BTreeMap::new(),
            debtors: BTreeSet::new(),
            clock: 0,
            window: Window::new(base_window),
            bypassing: 0,
        }
    }

    /// Sets the time in milliseconds. The clock may jump, which misjudges the window for a moment.
    pub(crate) fn set_time(&mut self, now_ms: u64) {
        self.window.set_time(now_ms);
    }

    pub(crate) fn push(&mut self, flow: Flow, id: Id, cost: u64) {
        let new =
            || FlowState { waiting: BTreeMap::new(), in_flight: 0, used_until: 0, begins: 0, position: None };
        let state = self.flows.entry(flow).or_insert_with(new);
        state.waiting.insert(id, cost);
        if state.waiting.first_key_value().is_some_and(|(first, _)| *first == id) {
            self.reschedule(flow);
        }
    }

    /// Removes a write that will not be dispatched, if it is waiting.
    pub(crate) fn remove(&mut self, flow: Flow, id: Id) {
        if self.flows.get_mut(&flow).is_some_and(|state| state.waiting.remove(&id).is_some()) {
            self.reschedule(flow);
        }
    }

    /// Returns the write whose turn it is, among the flows that are not `blocked`; `None` if all must wait.
    pub(crate) fn next(&self, blocked: &[Flow]) -> Option<Turn<Id>> {
        let is_free = |position: &&Position| !blocked.contains(&position.flow);
        let first = self.turns.iter().find(is_free)?;
        if !first.is_heavy && self.bypassing < self.window.base() / BYPASS_DIVISOR {
            return Some(self.turn(first, true));
        }
        match self.window.space() {
            Space::Full => return None,
            Space::OnlyExpiry => {
                let expiry = self.flows.range(Flow::Expiry { is_key_ttl: false }..);
                let first = expiry.filter_map(|(_, state)| state.position.as_ref()).filter(is_free).min()?;
                return Some(self.turn(first, false));
            }
            Space::AllFlows => {}
        }
        if first.is_heavy {
            return Some(self.turn(first, false));
        }

        let heavy_flows = Position { is_heavy: true, tag: 0, flow: Flow::Urgent(TenantId(0)) }..;
        let heavy = self.turns.range(heavy_flows).find(is_free);
        Some(self.turn(heavy.filter(|heavy| heavy.tag < first.tag).unwrap_or(first), false))
    }

    fn turn(&self, position: &Position, bypasses: bool) -> Turn<Id> {
        let first = self.flows[&position.flow].waiting.first_key_value();
        let (&id, &cost) = first.expect("a flow with a turn must have a waiting write");
        Turn { id, flow: position.flow, cost, bypasses }
    }

    /// Records that the write which [`Self::next`] has just returned is dispatched. Its encoding has `size_bytes`.
    pub(crate) fn start(&mut self, Turn { id, flow, cost, bypasses }: Turn<Id>, size_bytes: usize) -> Charge {
        let sharers = self.sharers(flow);
        let position = self.set_position(flow, None).expect("a flow with a waiting write must have a turn");
        let state = self.flows.get_mut(&flow).expect("a flow with a turn must exist");
        state.waiting.remove(&id).expect("a dispatched write must be waiting");

        state.in_flight += cost;
        let bypasses = bypasses && cost <= self.window.base() / LIGHT_DIVISOR;
        if bypasses {
            self.bypassing += cost;
        } else {
            self.window.add(flow, cost);
            self.clock = self.clock.max(position.tag);
            let weight = match flow {
                Flow::Expiry { .. } => EXPIRY_WEIGHT * self.turns.len().max(1) as u64,
                Flow::Urgent(_) | Flow::Ordinary(_) => 1,
            };
            state.used_until = state.used_until.max(state.begins) + cost * sharers / weight;
        }
        self.reschedule(flow);
        // Only the leader learns what work was done.
        let completed = cost.min(size_bytes as u64 + self.window.base());
        Charge { flow, cost, completed, bypasses, departure: self.window.departure(size_bytes) }
    }

    /// Records that a write has completed its round trip, and waits only for this node.
    pub(crate) fn arrived(&mut self, charge: &Charge) {
        self.window.measure_round_trip(charge.departure);
    }

    /// Records that a write is applied, or is no longer this node's concern.
    pub(crate) fn finish(&mut self, Charge { flow, cost, completed, bypasses, departure }: Charge) {
        if bypasses {
            self.bypassing -= cost;
        } else {
            self.window.remove(flow, cost, completed, departure);
        }
        self.flows.get_mut(&flow).expect("a flow with a write in flight must exist").in_flight -= cost;
        self.reschedule(flow);
    }

    /// Among how many flows the share of this one is split.
    fn sharers(&self, flow: Flow) -> u64 {
        let Some(network) = flow.network() else { return 1 };
        let has_turn = self.flows[&flow].position.is_some();
        self.networks.get(&network).copied().unwrap_or(0) + u64::from(!has_turn)
    }

    /// Brings a flow's turn up to date, and removes the flow if it is idle.
    fn reschedule(&mut self, flow: Flow) {
        let sharers = self.sharers(flow);
        let state = self.flows.get_mut(&flow).expect("a flow that has changed must exist");
        let Some((_, &cost)) = state.waiting.first_key_value() else {
            let debt = (state.in_flight == 0).then_some(state.used_until);
            self.set_position(flow, None);
            if let Some(used_until) = debt {
                self.debtors.insert((used_until, flow));
                self.forget_debts();
            }
            return;
        };

        let base = self.window.base();
        let is_expiry = matches!(flow, Flow::Expiry { .. });
        let tag = state.position.map(|position| position.tag).unwrap_or_else(|| {
            state.begins = self.clock.max(state.used_until);
            if state.in_flight == 0 && !is_expiry {
                // A small write does not wait until the debt of a large one is paid.
                state.begins = state.begins.min(self.clock + cost * sharers);
            }
            // Without an advance, a stream of new flows would stop the clock, and so starve those with a debt.
            state.begins + sharers * cost.min(base / (self.turns.len() as u64 + 1))
        });
        // Expiry does not know its cost in advance, so it is light only while it has not used more than its share.
        let is_heavy =
            is_expiry && state.used_until > self.clock || state.in_flight + cost > base / LIGHT_DIVISOR;
        self.set_position(flow, Some(Position { is_heavy, tag, flow }));
    }

    /// Replaces a flow's turn, and returns the old one.
    fn set_position(&mut self, flow: Flow, position: Option<Position>) -> Option<Position> {
        let state = self.flows.get_mut(&flow).expect("a flow that has changed must exist");
        let old = std::mem::replace(&mut state.position, position);
        if old == position {
            return old;
        }
        if let Some(old) = &old {
            self.turns.remove(old);
        }
        self.turns.extend(position);

        if let Some(network) = flow.network() {
            let count = self.networks.entry(network).or_default();
            *count = *count + u64::from(position.is_some()) - u64::from(old.is_some());
            if *count == 0 {
                self.networks.remove(&network);
            }
        }
        old
    }

    /// Removes the idle flows whose debts are paid, or all of them if nobody waits.
    fn forget_debts(&mut self) {
        while let Some(&(used_until, flow)) = self.debtors.first()
            && (used_until <= self.clock || self.turns.is_empty())
        {
            self.debtors.pop_first();
            let is_unchanged = |state: &FlowState<Id>| {
                state.used_until == used_until && state.in_flight == 0 && state.waiting.is_empty()
            };
            if self.flows.get(&flow).is_some_and(is_unchanged) {
                self.flows.remove(&flow);
            }
        }
    }

    /// The waiting writes, in the order of their flows.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = Id> {
        self.flows.values().flat_map(|state| state.waiting.keys().copied())
    }

    /// Whether writes wait for the window.
    pub(crate) fn is_backlogged(&self) -> bool {
        !self.turns.is_empty() && self.next(&[]).is_none()
    }
}

#[cfg(test)]
mod tests;
