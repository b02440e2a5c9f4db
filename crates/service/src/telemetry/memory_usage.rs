//! What the service adds to the node's account of its memory.

use std::sync::{Arc, PoisonError, Weak};

use lograft_kv::{Capacity, Usage};
use lograft_node::Status;

use crate::{Admission, Service};

/// Complements [`Status::memory`].
#[derive(Clone, Copy, Debug)]
pub struct MemoryUsage {
    /// The memory that all ports have reserved for requests and responses, in bytes.
    pub buffers_bytes: u64,
    /// The measured memory that neither the state nor those buffers explain, in bytes.
    pub other_bytes: u64,
    /// `memory` or `quota`, if that keeps the history's limit from being higher.
    pub history_capped_by: Option<&'static str>,
}

impl Service {
    /// Creates the admission control of a port, whose reservations count as this node's buffers.
    pub fn new_admission(&self) -> Arc<Admission> {
        let admission =
            Admission::new(self.limits(), self.0.buffer_sizes, &self.handle().admission().free_memory);
        self.0.admissions.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(&admission));
        admission
    }

    pub(crate) fn memory_usage(&self, status: &Status) -> MemoryUsage {
        let buffers_bytes = self.buffers_bytes();
        let known_bytes = status.memory.state.total_bytes() + buffers_bytes;
        MemoryUsage {
            buffers_bytes,
            other_bytes: status.memory.used_bytes.saturating_sub(known_bytes),
            history_capped_by: self.history_capped_by(status),
        }
    }

    fn buffers_bytes(&self) -> u64 {
        let admissions = self.0.admissions.lock().unwrap_or_else(PoisonError::into_inner);
        admissions.iter().filter_map(Weak::upgrade).map(|admission| admission.reserved_bytes() as u64).sum()
    }

    fn history_capped_by(&self, status: &Status) -> Option<&'static str> {
        let memory = status.memory;
        let pairs = Usage { keys: status.keys, bytes: status.data_bytes };
        let ceiling_bytes = memory.capacity.history_ceiling_bytes(memory.state, pairs, status.feature_level);
        let without_quota = Capacity { quota_bytes: 0, ..memory.capacity };
        // The feed and the status may be some writes apart.
        if self.handle().feed().history().limit_bytes < ceiling_bytes / 16 * 15 {
            None
        } else if ceiling_bytes
            < without_quota.history_ceiling_bytes(memory.state, pairs, status.feature_level)
        {
            Some("quota")
        } else {
            Some("memory")
        }
    }
}
