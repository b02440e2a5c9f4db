//! Tracks traffic on a peer's connection, for the failure detector.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A flag that is set when bytes arrive on a peer's connection, and cleared when the actor reads the flag.
///
/// An incomplete message also sets the flag, because a large message can take seconds to arrive over a slow network.
/// Clones share the flag.
#[derive(Clone, Debug, Default)]
pub struct Activity(Arc<AtomicBool>);

impl Activity {
    /// Records that bytes have arrived on the connection.
    pub fn record(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns whether bytes have arrived on the connection since this method was last called, and clears the flag.
    pub(super) fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}
