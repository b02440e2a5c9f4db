//! A client-side copy of keys, maintained from watch responses.

use std::collections::BTreeMap;

use lograft_proto::v1;
use lograft_proto::v1::event::Type;

/// Keys, each with its value and its mod_revision.
pub type Contents = BTreeMap<String, (String, u64)>;

/// The state that a client reconstructs by applying every response of a watch.
#[derive(Debug, Default)]
pub struct Copy {
    /// The current keys.
    pub keys: Contents,
    /// All events up to this revision have been received.
    pub complete: u64,
    /// The number of events received.
    pub changes: usize,
    /// The number of coalesced responses received.
    pub diffs: usize,
}

impl Copy {
    /// Applies the next response. Unless it is coalesced, its events must be new and in revision order.
    pub fn apply(&mut self, response: v1::WatchResponse) {
        if response.restart {
            self.keys.clear();
        } else {
            let before = self.complete;
            let now = response.complete_revision;
            assert!(now >= before, "complete_revision went back from {before} to {now}");
        }
        self.changes += response.events.len();
        self.diffs += usize::from(response.coalesced);
        let mut last = self.complete;
        for event in response.events {
            let r#type = event.r#type();
            let kv = event.kv.expect("a key");
            if !response.coalesced {
                let revision = kv.mod_revision;
                assert!(revision > self.complete, "duplicate event for {} at revision {revision}", kv.key);
                assert!(
                    (last..=response.complete_revision).contains(&revision),
                    "{} is out of order",
                    kv.key
                );
                last = revision;
            }
            match r#type {
                Type::Set => drop(self.keys.insert(kv.key, (kv.value, kv.mod_revision))),
                Type::Delete => drop(self.keys.remove(&kv.key)),
            }
        }
        self.complete = response.complete_revision;
    }
}
