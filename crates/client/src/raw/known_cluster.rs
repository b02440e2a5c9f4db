//! Tracks the id of the cluster that a client is connected to.
//!
//! The client sends this id with each request, and nodes of any other cluster reject the request. This guards against a
//! node that lost its disk and bootstrapped a new cluster at the same address.
//!
//! Caveat: once all endpoints have rejected the id, the client adopts the next cluster that responds. It cannot
//! determine whether the old cluster was replaced on purpose.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// How long the cluster id must be rejected before the client adopts another cluster. That is enough for several new
/// connections, which a load balancer sends to different nodes.
const ADOPT_AFTER: Duration = Duration::from_millis(300);

/// The cluster id that the client sends with its requests. See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct KnownCluster(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    id: Option<u64>,
    /// The indexes of the endpoints that have rejected the cluster id since the last successful response.
    foreign_endpoints: BTreeSet<usize>,
    /// When the first of those rejections arrived.
    first_refusal: Option<Instant>,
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
            *self.state() = State { id, ..State::default() };
        }
    }

    /// Records that endpoint `at` belongs to another cluster. Clears the id once all `endpoints` have rejected it,
    /// and the rejections have lasted for [`ADOPT_AFTER`].
    pub(super) fn refused(&self, at: usize, endpoints: usize) {
        let mut state = self.state();
        state.foreign_endpoints.insert(at);
        let since = *state.first_refusal.get_or_insert_with(Instant::now);
        if state.foreign_endpoints.len() == endpoints && since.elapsed() >= ADOPT_AFTER {
            *state = State::default();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
