//! The free memory of a node, on which the [pools](Pool) of all its clients draw.
//!
//! Memory is free up to [critical pressure](lograft_node::space::budget::Pressure::Critical). The gauge starts from
//! the last measurement, and subtracts the permits that it may not include: see [`Tenure`].
//!
//! | Who | may hold this many times what stays free | so that |
//! |---|---:|---|
//! | a tenant in one pool | 3 | its other work goes on |
//! | a tenant in all pools | 6 | other tenants find memory |
//! | all tenants | 12 | clients alone cause no pressure |
//!
//! A full state may leave nothing free. So each pool has a floor, which comes out of the spare memory: what
//! is left before the process is [exhausted](lograft_node::space::budget::Pressure::Exhausted).
//!
//! Pools do not lock each other out, so each thread may exceed these rules by one permit.

mod shedding;
#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicUsize};
use std::sync::{Arc, Mutex, Weak};

use lograft_node::RequestError;
use lograft_node::config::limits::{KIB, MIB};
use lograft_node::space::budget::Budget;
use lograft_os::sync::lock;
pub use shedding::Sheddable;
use shedding::Shedder;

use crate::tenants::{FACTOR, Pool, Tenant, is_fair};

/// The floor of a [lasting](Tenure::Lasting) pool: enough for 128 connections, or 800 watches.
pub const LASTING_FLOOR_BYTES: usize = 4 * MIB;

/// What remains of a floor without spare memory, so that an operator can still connect and delete keys.
const MIN_FLOOR_BYTES: usize = MIB;

/// A tenant may hold this much of a pool although others have taken its floor.
const LITTLE_BYTES: usize = 64 * KIB;

/// Tenants are counted by their hash, which needs no lock. Those that collide share one allowance.
const BUCKETS: usize = 4096;

/// How the permits of a pool count against the free memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tenure {
    /// Requests and responses. They count twice for as long as they are held, because their memory may be
    /// allocated at any time, and is copied on its way to the log or the socket.
    Brief,
    /// Connections, streams and watches. They count until the measurements include them.
    Lasting,
}

/// See the [module](self). It is unlimited until the first measurement.
#[derive(Debug)]
pub struct FreeMemory {
    limit_bytes: AtomicUsize,
    /// What was free at the last measurement.
    measured_bytes: AtomicUsize,
    /// What was left before exhaustion at the last measurement.
    spare_bytes: AtomicUsize,
    brief_bytes: AtomicUsize,
    lasting_bytes: AtomicUsize,
    /// The part of `lasting_bytes` that may be too new for the last measurement.
    recent_bytes: AtomicUsize,
    tenant_bytes: Vec<AtomicUsize>,
    /// Whether a pool has asked for memory since the last measurement.
    was_asked: AtomicBool,
    /// Whether one was refused, and may have waiters.
    has_refused: AtomicBool,
    pools: Mutex<Vec<Weak<Pool>>>,
    shedder: Mutex<Shedder>,
    /// What connections may still transfer before [`Self::admits_transfer`] measures the process.
    unchecked_bytes: AtomicIsize,
}

impl Default for FreeMemory {
    fn default() -> Self {
        Self {
            limit_bytes: AtomicUsize::new(0),
            measured_bytes: AtomicUsize::new(usize::MAX),
            spare_bytes: AtomicUsize::new(usize::MAX),
            brief_bytes: AtomicUsize::new(0),
            lasting_bytes: AtomicUsize::new(0),
            recent_bytes: AtomicUsize::new(0),
            tenant_bytes: std::iter::repeat_with(AtomicUsize::default).take(BUCKETS).collect(),
            was_asked: AtomicBool::new(false),
            has_refused: AtomicBool::new(false),
            pools: Mutex::default(),
            shedder: Mutex::default(),
            unchecked_bytes: AtomicIsize::new(shedding::MAX_UNCHECKED_BYTES as isize),
        }
    }
}

impl FreeMemory {
    /// A size for a pool that only the free memory limits.
    pub const ANY_BYTES: usize = usize::MAX / 16;

    /// What refusals call this limit.
    pub const LIMIT_NAME: &str = "the node's free memory";

    /// Creates a pool of which one tenant can take `max_bytes` at most, and `floor_bytes` if nothing is free.
    pub fn pool(self: &Arc<Self>, tenure: Tenure, max_bytes: usize, floor_bytes: usize) -> Arc<Pool> {
        let pool = Pool::backed(max_bytes, Backing { memory: Arc::clone(self), tenure, floor_bytes });
        let mut pools = lock(&self.pools);
        pools.retain(|pool| pool.strong_count() > 0);
        pools.push(Arc::downgrade(&pool));
        pool
    }

    /// The memory that is free now.
    pub fn bytes(&self) -> usize {
        let measured = self.measured_bytes.load(Relaxed).saturating_sub(self.recent_bytes.load(Relaxed));
        measured.saturating_sub(2 * self.brief_bytes.load(Relaxed))
    }

    /// The error for work that is refused for lack of memory.
    #[cold]
    pub fn refusal(&self) -> RequestError {
        RequestError::Overloaded { what: Self::LIMIT_NAME, limit: self.limit_bytes.load(Relaxed) }
    }

    /// Records that the process uses `used_bytes`. Serves the waiters that fit now, or sheds connections.
    /// `passed_ms` counts as time under the measured pressure.
    pub fn measured(&self, budget: Budget, used_bytes: u64, passed_ms: u64) {
        self.limit_bytes.store(budget.limit_bytes as usize, Relaxed);
        self.measured_bytes.store(budget.free_bytes(used_bytes) as usize, Relaxed);
        self.spare_bytes.store(budget.spare_bytes(used_bytes) as usize, Relaxed);
        // A client needs a few round trips to use what it was granted.
        self.forget_recent(self.recent_bytes.load(Relaxed).div_ceil(2));
        self.shed(budget.pressure(used_bytes), passed_ms);

        self.was_asked.store(false, Relaxed);
        if self.has_refused.swap(false, Relaxed) {
            let pools: Vec<_> = lock(&self.pools).iter().filter_map(Weak::upgrade).collect();
            pools.iter().for_each(Pool::hand_out);
        }
    }

    /// Whether clients are drawing on the gauge, or are so many that their buffers could soon fill the node.
    pub fn needs_measurement(&self) -> bool {
        self.was_asked.load(Relaxed)
            || self.recent_bytes.load(Relaxed) > 0
            || self.held_bytes() > self.bytes()
    }

    fn held_bytes(&self) -> usize {
        self.brief_bytes.load(Relaxed) + self.lasting_bytes.load(Relaxed)
    }

    fn held_by(&self, tenant: Tenant) -> &AtomicUsize {
        &self.tenant_bytes[tenant.network().unwrap_or(tenant).get() as usize % BUCKETS]
    }

    /// What the spare memory allows of a floor of `full_bytes`.
    fn floor_bytes(&self, full_bytes: usize) -> usize {
        full_bytes.min(self.spare_bytes.load(Relaxed) / 2).max(MIN_FLOOR_BYTES)
    }

    fn forget_recent(&self, bytes: usize) {
        self.recent_bytes.update(Relaxed, Relaxed, |known| known.saturating_sub(bytes));
    }
}

/// Ties a pool to the free memory.
///
/// # Invariants
/// - Only bytes that were taken are released, for the same tenant and tenure. A counter that wrapped around would
///   misstate the free memory for all pools.
#[derive(Debug)]
pub(crate) struct Backing {
    memory: Arc<FreeMemory>,
    tenure: Tenure,
    floor_bytes: usize,
}

impl Backing {
    /// Whether `tenant` may take `bytes`, after which it holds `own` of the `total` that is taken of the pool.
    /// `holders` is the number of tenants that have permits.
    pub(crate) fn admits(
        &self,
        tenant: Tenant,
        bytes: usize,
        own: usize,
        total: usize,
        holders: usize,
    ) -> bool {
        self.memory.was_asked.store(true, Relaxed);
        let is_admitted =
            self.is_within_floor(bytes, own, total, holders) || self.is_free(tenant, bytes, own);
        if !is_admitted {
            self.memory.has_refused.store(true, Relaxed);
        }
        is_admitted
    }

    fn is_within_floor(&self, bytes: usize, own: usize, total: usize, holders: usize) -> bool {
        let is_modest = match self.tenure {
            Tenure::Brief => own <= LITTLE_BYTES || (total == bytes && bytes <= self.floor_bytes),
            // These permits add up, so all modest tenants together get one more floor at most.
            Tenure::Lasting => {
                own <= LITTLE_BYTES && holders * LITTLE_BYTES < self.memory.floor_bytes(self.floor_bytes)
            }
        };
        if is_modest && own <= self.memory.spare_bytes.load(Relaxed) {
            return true;
        }
        is_fair(Pool::size(self.memory.floor_bytes(self.floor_bytes)), total, own)
    }

    fn is_free(&self, tenant: Tenant, bytes: usize, own: usize) -> bool {
        let memory = &self.memory;
        let cost_bytes = match self.tenure {
            Tenure::Brief => 2 * bytes,
            Tenure::Lasting => bytes,
        };
        let Some(left) = memory.bytes().checked_sub(cost_bytes) else { return false };
        own / FACTOR <= left
            && (memory.held_by(tenant).load(Relaxed) + bytes) / (2 * FACTOR) <= left
            && (memory.held_bytes() + bytes) / (4 * FACTOR) <= left
    }

    pub(crate) fn take(&self, tenant: Tenant, bytes: usize) {
        self.memory.held_by(tenant).fetch_add(bytes, Relaxed);
        self.counter().fetch_add(bytes, Relaxed);
        if self.tenure == Tenure::Lasting {
            self.memory.recent_bytes.fetch_add(bytes, Relaxed);
        }
    }

    pub(crate) fn release(&self, tenant: Tenant, bytes: usize) {
        let tenant_bytes = self.memory.held_by(tenant).fetch_sub(bytes, Relaxed);
        let tenure_bytes = self.counter().fetch_sub(bytes, Relaxed);
        assert!(bytes <= tenant_bytes.min(tenure_bytes), "only memory that was taken can be released");
        if self.tenure == Tenure::Lasting {
            self.memory.forget_recent(bytes);
        }
    }

    fn counter(&self) -> &AtomicUsize {
        match self.tenure {
            Tenure::Brief => &self.memory.brief_bytes,
            Tenure::Lasting => &self.memory.lasting_bytes,
        }
    }
}
