//! Closes client connections while the pressure stays critical, as when the state grows after clients have
//! taken the free memory.
//!
//! A connection belongs to its address. With auth enabled, watches belong to their users instead, so that
//! addresses are ranked by their connections alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use lograft_node::space::budget::{Budget, Pressure};
use lograft_os::sync::lock;
use lograft_runtime::rate_limited_log::RateLimitedLog;
use tokio::sync::oneshot;
use tracing::warn;

use super::{FreeMemory, LASTING_FLOOR_BYTES};
use crate::tenants::{Pool, Tenant};

/// Critical pressure for less than this is a peak, such as that of a snapshot.
const PEAK_MS: u64 = 3000;

/// The time between two rounds under critical pressure, in which freed memory returns to the system.
const CRITICAL_ROUND_MS: u64 = 250;

/// The same while memory is exhausted.
const EXHAUSTED_ROUND_MS: u64 = 30;

/// A round closes at most one in this many connections.
const ROUND_DIVISOR: usize = 32;

/// The most that connections transfer between two measurements.
pub(super) const MAX_UNCHECKED_BYTES: u64 = 1 << 20;

/// What they transfer between two measurements without spare memory. It is less than closing one of them frees.
const MIN_UNCHECKED_BYTES: u64 = 4 << 10;

#[derive(Debug, Default)]
pub(super) struct Shedder {
    /// The open connections, oldest first. Dropping a sender closes its connection.
    open: BTreeMap<u64, (Tenant, oneshot::Sender<()>)>,
    last_id: u64,
    /// How long the pressure has been critical or worse.
    critical_ms: u64,
    /// The part of that time since the last round.
    round_ms: u64,
    log: RateLimitedLog,
}

impl Shedder {
    fn log_closed(&self, closed: usize) {
        self.log.record(|others| {
            warn!(closed, others, "short of memory: closing client connections; give the node more memory");
        });
    }

    /// Advances the time. Returns whether a round is due.
    fn advance(&mut self, pressure: Pressure, passed_ms: u64) -> bool {
        self.critical_ms += passed_ms;
        self.round_ms += passed_ms;
        match pressure {
            Pressure::None | Pressure::High => {
                self.critical_ms = 0;
                self.round_ms = 0;
                false
            }
            Pressure::Critical => self.critical_ms >= PEAK_MS && self.round_ms >= CRITICAL_ROUND_MS,
            Pressure::Exhausted => self.round_ms >= EXHAUSTED_ROUND_MS,
        }
    }
}

/// A client connection that the node may close to get memory back.
#[derive(Debug)]
pub struct Sheddable {
    memory: Arc<FreeMemory>,
    id: u64,
    shed: oneshot::Receiver<()>,
}

impl Sheddable {
    /// Completes when the connection must be closed.
    pub async fn shed(mut self) {
        // Nothing is ever sent.
        let _ = (&mut self.shed).await;
    }
}

impl Drop for Sheddable {
    fn drop(&mut self) {
        lock(&self.memory.shedder).open.remove(&self.id);
    }
}

impl FreeMemory {
    /// Registers a client connection of `tenant`.
    pub fn sheddable(self: &Arc<Self>, tenant: Tenant) -> Sheddable {
        let (keep, shed) = oneshot::channel();
        let mut shedder = lock(&self.shedder);
        shedder.last_id += 1;
        let id = shedder.last_id;
        shedder.open.insert(id, (tenant, keep));
        Sheddable { memory: Arc::clone(self), id, shed }
    }

    /// Records `passed_ms` under `pressure`. If a round is due, closes the newest connections of the tenants
    /// that hold most.
    pub(super) fn shed(&self, pressure: Pressure, passed_ms: u64) {
        let mut shedder = lock(&self.shedder);
        let is_due = shedder.advance(pressure, passed_ms);
        if !is_due || !self.exceeds_floors() {
            return;
        }
        shedder.round_ms = 0;

        let mut ranked: Vec<_> =
            shedder.open.iter().map(|(id, (tenant, _))| (self.held_by(*tenant).load(Relaxed), *id)).collect();
        ranked.sort_unstable();
        let Some(&(most_bytes, _)) = ranked.last() else { return };
        let before = ranked.len();
        ranked.retain(|(bytes, _)| *bytes >= most_bytes / 2);

        for (_, id) in ranked.iter().rev().take(before.div_ceil(ROUND_DIVISOR)) {
            shedder.open.remove(id);
        }
        let closed = before - shedder.open.len();
        shedder.log_closed(closed);
    }

    /// Counts `bytes` that a client connection receives or sends. Returns false if it must be closed instead.
    ///
    /// No permit covers the buffers of a connection, and thousands can fill theirs between two ticks. So the transfers
    /// themselves cause measurements, more often the less memory is spare.
    #[inline]
    pub fn admits_transfer(&self, bytes: usize) -> bool {
        let bytes = bytes as isize;
        self.unchecked_bytes.fetch_sub(bytes, Relaxed) >= bytes
            || self.check_transfers(crate::memory::used_bytes)
    }

    #[cold]
    pub(super) fn check_transfers(&self, measure: fn(Budget) -> u64) -> bool {
        let budget = Budget { limit_bytes: self.limit_bytes.load(Relaxed) as u64, ..Budget::default() };
        let used_bytes = if budget.limit_bytes > 0 { measure(budget) } else { 0 };
        // A failed measurement yields 0.
        if used_bytes > 0 {
            self.spare_bytes.store(budget.spare_bytes(used_bytes) as usize, Relaxed);
        }
        let spare_bytes = self.spare_bytes.load(Relaxed) as u64;
        let unchecked_bytes = (spare_bytes / 4).clamp(MIN_UNCHECKED_BYTES, MAX_UNCHECKED_BYTES);
        self.unchecked_bytes.store(unchecked_bytes as isize, Relaxed);

        if spare_bytes > 0 || !self.exceeds_floors() {
            return true;
        }
        lock(&self.shedder).log_closed(1);
        false
    }

    /// What is within the floors of connections and streams is not shed, because it would be admitted again at once.
    fn exceeds_floors(&self) -> bool {
        self.lasting_bytes.load(Relaxed) > 2 * Pool::size(self.floor_bytes(LASTING_FLOOR_BYTES))
    }
}
