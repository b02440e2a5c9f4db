//! Which cluster a client speaks to.
//!
//! A client names that cluster in each request, and nodes of any other refuse it. So a node that has lost its disk and founded
//! a cluster of its own gets nothing, although it has the address that responded last.
//!
//! Caveat: a client whose endpoints have all refused it takes the next cluster that responds. Its own is gone, and nothing
//! tells it whether that was meant.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct KnownCluster(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    id: Option<u64>,
    /// The endpoints that were of another cluster, since the last response.
    foreign_endpoints: BTreeSet<usize>,
}

impl KnownCluster {
    /// The cluster that has responded last.
    pub(super) fn id(&self) -> Option<u64> {
        self.state().id
    }

    /// A response has come from this cluster, if it names one. A restored cluster takes the requests for the one that it
    /// replaces.
    pub(super) fn responded(&self, id: Option<u64>) {
        if id.is_some() {
            *self.state() = State { id, foreign_endpoints: BTreeSet::new() };
        }
    }

    /// The endpoint at this place, one of `endpoints`, is of another cluster.
    pub(super) fn refused(&self, at: usize, endpoints: usize) {
        let mut state = self.state();
        state.foreign_endpoints.insert(at);
        if state.foreign_endpoints.len() == endpoints {
            *state = State::default();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
