//! The order of the writers under one schema.
//!
//! Those at one member wait for each other. Between members, the first write to reach the log wins, which would always be
//! that of the nearest member. So each member sees in its store [which writes have lost](lograft_kv::Store::retries_ahead), and
//! holds its own back until those have been repeated. That needs no message, and no member depends on it for safety.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_kv::Retry;
use lograft_node::Consistency;
use lograft_os::sync::lock;
use lograft_types::LogIndex;
use tokio::time::{Instant, sleep};

use crate::access::authorizer::Permission;
use crate::{RequestContext, Service};

/// With this many turns, a node forgets the idle ones.
const MAX_TURNS: usize = 1024;

/// How long a write that has lost once is waited for. Each further loss doubles it, so a distant member gets enough.
/// It passes in full only if that write's client or member has gone.
const FIRST_WAIT: Duration = Duration::from_millis(250);

/// The pause between two looks at the local store.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// By prefix.
#[derive(Default)]
pub(super) struct Turns(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Turn>>>>);

#[derive(Default)]
pub(super) struct Turn {
    /// The losses up to this index have been waited for.
    waited_through: LogIndex,
    pub(super) last_attempt: Duration,
}

impl Turns {
    pub(super) fn of(&self, prefix: String) -> Arc<tokio::sync::Mutex<Turn>> {
        let mut turns = lock(&self.0);
        if turns.len() >= MAX_TURNS && !turns.contains_key(&prefix) {
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        }
        Arc::clone(turns.entry(prefix).or_default())
    }
}

impl Turn {
    /// Leaves out the retries that were waited for in vain.
    pub(super) fn awaited(&self, mut ahead: Vec<Retry>) -> Vec<Retry> {
        ahead.retain(|retry| retry.lost_at > self.waited_through);
        ahead
    }

    /// Waits until these writes have been repeated, but leaves the request half of its time.
    pub(super) async fn give_way(
        &mut self,
        service: &Service,
        context: &RequestContext,
        mut ahead: Vec<Retry>,
    ) {
        let begun = Instant::now();
        let wanted: Duration = ahead.iter().map(|retry| FIRST_WAIT * (1 << (retry.losses.min(8) - 1))).sum();
        let until = begun + wanted.min(context.deadline.saturating_duration_since(begun) / 2);

        while !ahead.is_empty() && Instant::now() < until {
            sleep(POLL_INTERVAL.max(begun.elapsed() / 16)).await;
            let view = service.try_view(context, Permission::Authenticated, Consistency::Serializable).await;
            // The attempt meets the same error, and reports it.
            let Ok(Ok(view)) = view else { return };
            ahead.retain(|retry| view.expects(retry));
        }
        self.waited_through = ahead.iter().map(|retry| retry.lost_at).fold(self.waited_through, Ord::max);
    }
}
