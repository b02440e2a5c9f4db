//! The acknowledged changes, from which the expected watch events and the keys at any revision follow.

use std::collections::BTreeMap;
use std::fmt::Debug;

use lograft_client::{RawClient, v1};

/// The change of one key. No revision in this test has more than one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) revision: u64,
    pub(super) key: String,
    /// `None` for a deletion.
    pub(super) value: Option<String>,
    /// 0 for none.
    pub(super) lease: u64,
}

/// The changes by revision.
#[derive(Default)]
pub(super) struct Model(BTreeMap<u64, Change>);

impl Model {
    pub(super) fn record(&mut self, change: Change) {
        let replaced = self.0.insert(change.revision, change);
        assert_eq!(replaced, None, "two writes were acknowledged with the same revision");
    }

    pub(super) fn revision(&self) -> u64 {
        *self.0.keys().next_back().expect("a write was acknowledged")
    }

    /// The changes of the keys with a prefix, up to and including a revision.
    pub(super) fn changes(&self, prefix: &str, revision: u64) -> Vec<Change> {
        let changes = self.0.range(..=revision).map(|(_, change)| change);
        changes.filter(|change| change.key.starts_with(prefix)).cloned().collect()
    }

    /// The keys at a revision, in order.
    pub(super) fn contents(&self, revision: u64) -> Vec<v1::KeyValue> {
        let mut keys = BTreeMap::new();
        for (_, change) in self.0.range(..=revision) {
            let Some(value) = &change.value else {
                keys.remove(&change.key);
                continue;
            };
            let kv = keys.entry(&change.key).or_insert_with(|| v1::KeyValue {
                key: change.key.clone(),
                create_revision: change.revision,
                ..Default::default()
            });
            kv.value.clone_from(value);
            kv.mod_revision = change.revision;
            kv.version += 1;
            kv.lease = change.lease;
        }
        keys.into_values().collect()
    }
}

/// Reads all keys linearizably.
pub(super) async fn list_all(client: &RawClient) -> v1::ListResponse {
    let list = client.list(v1::ListRequest::default()).await.expect("the keys are listed");
    assert!(!list.more, "the keys fit one page");
    list
}

/// Asserts that two long lists are equal, and prints only the first difference.
pub(super) fn assert_same<T: Debug + PartialEq>(found: &[T], expected: &[T], what: &str) {
    for index in 0..found.len().max(expected.len()) {
        assert_eq!(found.get(index), expected.get(index), "{what} differs from the acknowledged writes");
    }
}
