//! What one check may use: memory that it reserves, and time for as long as its request waits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lograft_admission::free_memory::FreeMemory;
use lograft_admission::tenants::{Pool, PoolPermit, Tenant};
use lograft_types::Reason;

use crate::Error;

/// The means of one check. Its clones share them.
#[derive(Clone)]
pub(super) struct Effort {
    memory: Arc<FreeMemory>,
    pool: Arc<Pool>,
    tenant: Tenant,
    is_abandoned: Arc<AtomicBool>,
}

/// Ends a check when it is dropped.
pub(super) struct Interest(Arc<AtomicBool>);

impl Drop for Interest {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Effort {
    /// `pool` draws on `memory`.
    pub(super) fn new(memory: &Arc<FreeMemory>, pool: &Arc<Pool>, tenant: Tenant) -> (Self, Interest) {
        let is_abandoned = Arc::default();
        let interest = Interest(Arc::clone(&is_abandoned));
        (Self { memory: Arc::clone(memory), pool: Arc::clone(pool), tenant, is_abandoned }, interest)
    }

    /// Reserves memory. It does not wait, because a check that holds memory could then block another.
    pub(super) fn reserve(&self, bytes: usize) -> Result<PoolPermit, Error> {
        self.pool.take(self.tenant, bytes).ok_or_else(|| Error::from(self.memory.refusal()).not_applied())
    }

    /// Fails once the request no longer waits.
    pub(super) fn proceed(&self) -> Result<(), Error> {
        if self.is_abandoned.load(Ordering::Relaxed) { Err(timed_out()) } else { Ok(()) }
    }
}

/// The error of a check that has not ended by its deadline.
pub(super) fn timed_out() -> Error {
    let message = "not applied: checking the keys against their schema has taken until the timeout: delete unused \
         overrides, or raise the client's timeout and --request-timeout";
    Error::rejected(Reason::Overloaded, message)
}
