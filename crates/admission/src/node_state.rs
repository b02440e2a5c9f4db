//! What admission knows about its node. The actor keeps it up to date, and all ports follow it.

use std::sync::Arc;

use tokio::sync::watch;

use crate::free_memory::FreeMemory;
use crate::old_states::OldStates;
use crate::rate_limiter::RateLimiter;

/// The memory and the rate limits of one node.
#[derive(Debug, Default)]
pub struct AdmissionState {
    /// The memory on which the node's clients draw.
    pub free_memory: Arc<FreeMemory>,
    /// The buckets for the rate limits that the node has applied.
    pub rate_limiter: Arc<RateLimiter>,
    /// The signals for tasks that hold a clone of the store.
    pub old_states: OldStates,
    is_short_of_memory: watch::Sender<bool>,
}

impl AdmissionState {
    /// Records whether the process is near its memory limit.
    pub fn set_short_of_memory(&self, is_short: bool) {
        self.is_short_of_memory.send_if_modified(|known| std::mem::replace(known, is_short) != is_short);
    }

    /// Follows whether the process is near its memory limit or loads an installed snapshot. Meanwhile, a task with a
    /// clone of the store should hurry. On a full node this can last indefinitely.
    pub fn memory_shortage(&self) -> watch::Receiver<bool> {
        self.is_short_of_memory.subscribe()
    }
}
