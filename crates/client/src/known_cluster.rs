//! Tracks the id of the cluster that a client is connected to.
//!
//! The client sends this id with each request, and nodes of any other cluster reject the request. This guards against a
//! node that lost its disk and bootstrapped a new cluster at the same address.
//!
//! Caveat: once all endpoints have rejected the id, the client adopts the next cluster that responds. It cannot
//! determine whether the old cluster was replaced on purpose.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The cluster id that the client sends with its requests. See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct KnownCluster(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    id: Option<u64>,
    /// The indexes of the endpoints that have rejected the cluster id since the last successful response.
    foreign_endpoints: BTreeSet<usize>,
}

impl KnownCluster {
    /// The cluster id of the last successful response.
    pub(super) fn id(&self) -> Option<u64> {
        self.state().id
    }

    /// Records the cluster id of a successful response, if it has one. The id can change, because a restored cluster
    /// accepts requests for the cluster that it replaces.
    pub(super) fn responded(&self, id: Option<u64>) {
        if id.is_some() {
            *self.state() = State { id, foreign_endpoints: BTreeSet::new() };
        }
    }

    /// Records that endpoint `at` belongs to another cluster. Clears the id once all `endpoints` have rejected it.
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
