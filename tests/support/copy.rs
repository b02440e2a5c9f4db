//! A copy of keys that somebody keeps by watching them.

use std::collections::BTreeMap;

use lograft::proto::v1;
use lograft::proto::v1::event::Type;

/// Keys, each with its value and its mod_revision.
pub(crate) type Contents = BTreeMap<String, (String, u64)>;

/// What a client knows that has heard every response of a watch.
#[derive(Debug, Default)]
pub(crate) struct Copy {
    pub(crate) keys: Contents,
    /// Everything up to this revision was told.
    pub(crate) complete: u64,
    pub(crate) changes: usize,
    pub(crate) diffs: usize,
}

impl Copy {
    /// Takes the next response. Its changes must be news, and in order unless they are a difference.
    pub(crate) fn apply(&mut self, response: v1::WatchResponse) {
        if response.restart {
            self.keys.clear();
        } else {
            let (before, now) = (self.complete, response.complete_revision);
            assert!(now >= before, "everything up to {before} was told, and now only up to {now}");
        }
        self.changes += response.events.len();
        self.diffs += usize::from(response.coalesced);
        let mut last = self.complete;
        for event in response.events {
            let r#type = event.r#type();
            let kv = event.kv.expect("a key");
            if !response.coalesced {
                let revision = kv.mod_revision;
                assert!(revision > self.complete, "{} at {revision} was told before", kv.key);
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
