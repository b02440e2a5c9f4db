//! Tracks traffic on a peer's connection, for the failure detector.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether bytes have arrived on a connection since the actor last looked. Part of a message counts, because a large one
/// can take seconds on a slow link. Clones share the flag.
#[derive(Clone, Debug, Default)]
pub struct Activity(Arc<AtomicBool>);

impl Activity {
    /// Records that bytes have arrived on the connection.
    pub fn record(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Whether bytes have arrived since the last call.
    pub(super) fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}
