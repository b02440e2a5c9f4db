//! Keeps empty members from bootstrapping while a member with data is calling them.
//!
//! The new node may be unable to reach that member, or its flags may not list it. Its calls are then the only sign that
//! the cluster exists.
//!
//! Caveat: an unknown host must not block a bootstrap. So a caller that is not listed counts only if it has the cluster
//! id that follows from the flags and, with TLS, a certificate that is bound to that id.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use lograft_types::{ClusterIdentity, MAX_MEMBERS, Relation};
use tokio::time::Instant;

/// How long a call counts. A running member dials several times per second.
const CALL_LIFETIME: Duration = Duration::from_secs(5);
const _: () = assert!(2 * lograft_net::REDIAL_INTERVAL.as_millis() < CALL_LIFETIME.as_millis());

/// The recent calls of members to an empty node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Calls {
    /// The cluster that the node would bootstrap with other members; `None` if no call can prevent its start.
    own: Option<ClusterIdentity>,
    latest: Arc<Mutex<BTreeMap<String, Call>>>,
}

#[derive(Debug)]
struct Call {
    at: Instant,
    /// Whether the caller belongs to an earlier bootstrap with the same id.
    is_other_instance: bool,
}

impl Calls {
    pub(crate) fn new(own: ClusterIdentity) -> Self {
        Self { own: Some(own), ..Self::default() }
    }

    /// Records the call of an authenticated member.
    pub(super) fn record(&self, name: &str, theirs: &ClusterIdentity) {
        let Some(own) = &self.own else { return };
        let is_other_instance =
            own.instance.id == theirs.instance.id && own.relation(theirs) != Relation::Same;
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        if latest.len() < MAX_MEMBERS || latest.contains_key(name) {
            latest.insert(name.to_owned(), Call { at: Instant::now(), is_other_instance });
        }
    }

    /// Names the callers that prevent a bootstrap. One that `has_agreed` to it has only finished sooner.
    pub(super) fn blocking(&self, has_agreed: impl Fn(&str) -> bool) -> Vec<String> {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.retain(|_, call| call.at.elapsed() < CALL_LIFETIME);
        let blocking = latest.iter().filter(|(name, call)| call.is_other_instance || !has_agreed(name));
        blocking.map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use lograft_types::{ClusterId, Instance, NodeId};

    use super::*;

    fn cluster(id: u64, pin: u64) -> ClusterIdentity {
        Instance { pins: [(NodeId::new(1), pin)].into(), ..Instance::new(ClusterId::new(id)) }.into()
    }

    #[tokio::test(start_paused = true)]
    async fn a_caller_blocks_while_it_calls_unless_it_takes_part_in_the_bootstrap() {
        let calls = Calls::new(cluster(7, 1));
        calls.record("same", &cluster(7, 1));
        calls.record("earlier", &cluster(7, 2));
        calls.record("restored", &cluster(8, 2));
        assert_eq!(calls.blocking(|_| false), ["earlier", "restored", "same"]);
        assert_eq!(calls.blocking(|_| true), ["earlier"]);

        tokio::time::advance(CALL_LIFETIME).await;
        assert!(calls.blocking(|_| false).is_empty());
    }
}
