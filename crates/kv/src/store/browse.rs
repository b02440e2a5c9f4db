//! Reads for people who explore the keys: folders, a search by name, and the queues of locks.
//!
//! The store has neither folders nor locks. A folder is a prefix that ends with a slash, and a lock is the common
//! prefix of keys that end with the id of their own lease.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lograft_types::lock_key::lock_name;
use lograft_types::{LeaseId, Revision};
use memchr::memmem::Finder;

use super::Store;
use crate::Subject;
use crate::command::selection::KeyRange;
use crate::map::ordered_map::Usage;
use crate::map::stored_value::StoredValue;
use crate::store::past::ChangePosition;

/// A key or a folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TreeEntry {
    /// A key, without its value.
    Key {
        /// The whole key.
        key: Bytes,
        /// The length of the value.
        value_bytes: usize,
        /// The key's lease, or [`LeaseId::NONE`].
        lease: LeaseId,
    },
    /// The keys that share a prefix.
    Folder {
        /// The prefix, which ends with a slash.
        prefix: Bytes,
        /// The number and size of the keys in the folder and its subfolders.
        usage: Usage,
    },
}

impl TreeEntry {
    fn key(key: &[u8], stored: &StoredValue) -> Self {
        Self::Key {
            key: Bytes::copy_from_slice(key),
            value_bytes: stored.value().len(),
            lease: stored.lease(),
        }
    }

    /// The key, or the folder's prefix.
    pub const fn name(&self) -> &Bytes {
        let (Self::Key { key: name, .. } | Self::Folder { prefix: name, .. }) = self;
        name
    }
}

/// The holder of a lock, or a waiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockCandidate<'a> {
    /// The revision that created the key. The candidate with the lowest one holds the lock.
    pub created: Revision,
    /// The candidate's key.
    pub key: &'a [u8],
    /// The lease that the key is attached to.
    pub lease: LeaseId,
    /// The key's value; empty unless the user may read the key.
    pub value: &'a [u8],
    /// How many holders the candidate allows.
    pub slots: u32,
}

impl Store {
    /// Returns the keys and folders directly in the folder `prefix`, in key order or in reverse. The list begins at the
    /// entry that contains the key `start`; at its own beginning if `start` is empty. O(log n) for each entry.
    pub fn children(&self, prefix: &Bytes, start: &Bytes, reverse: bool) -> impl Iterator<Item = TreeEntry> {
        let mut rest = KeyRange::prefix(prefix);
        if !start.is_empty() {
            let first =
                folder(prefix, start).map_or_else(|| KeyRange::only(start), |name| KeyRange::prefix(&name));
            rest = rest.and(&match reverse {
                true => KeyRange { end: first.end, ..KeyRange::default() },
                false => KeyRange { start: first.start, end: None },
            });
        }
        let prefix = prefix.clone();
        std::iter::from_fn(move || {
            let (key, stored) =
                if reverse { self.range_reversed(&rest).next() } else { self.range(&rest).next() }?;
            let (entry, range) = match folder(&prefix, key) {
                Some(prefix) => {
                    let range = KeyRange::prefix(&prefix);
                    (TreeEntry::Folder { prefix, usage: self.usage(&range) }, range)
                }
                None => (TreeEntry::key(key, stored), KeyRange::only(&Bytes::copy_from_slice(key))),
            };
            if reverse {
                rest.end = Some(range.start);
            } else {
                rest.start = range.end.expect("a key and a prefix that ends with a slash should have an end");
            }
            Some(entry)
        })
    }

    /// Returns the `limit` largest folders up to `depth` levels below `prefix`, and the `limit` keys with the largest
    /// values, each largest first. Visits every key once.
    pub fn largest(
        &self,
        prefix: &Bytes,
        depth: usize,
        limit: usize,
    ) -> [impl Iterator<Item = TreeEntry>; 2] {
        let mut folders = BTreeSet::new();
        let mut keys = BTreeSet::new();
        let rank = |ranking: &mut BTreeSet<_>, size_bytes: u64, name, keys: u64| {
            let entry = (Reverse(size_bytes), name, keys);
            if ranking.len() < limit || ranking.last().is_some_and(|last| entry < *last) {
                ranking.insert(entry);
                if ranking.len() > limit {
                    ranking.pop_last();
                }
            }
        };
        // The folders that contain the current key, outermost first.
        let mut open: Vec<(&[u8], Usage)> = Vec::new();
        for (key, stored) in self.range(&KeyRange::prefix(prefix)) {
            while let Some((name, usage)) = open.pop_if(|(name, _)| !key.starts_with(name)) {
                rank(&mut folders, usage.bytes, name, usage.keys);
            }
            let slashes = memchr::memchr_iter(b'/', key).filter(|at| *at >= prefix.len().max(1));
            open.extend(slashes.take(depth).skip(open.len()).map(|at| (&key[..=at], Usage::default())));
            for (_, usage) in &mut open {
                usage.keys += 1;
                usage.bytes += (key.len() + stored.value().len()) as u64;
            }
            rank(&mut keys, stored.value().len() as u64, key, 0);
        }
        open.into_iter().for_each(|(name, usage)| rank(&mut folders, usage.bytes, name, usage.keys));
        [folders, keys].map(|ranking| {
            ranking.into_iter().map(|(Reverse(bytes), name, keys)| {
                match self.get(name).filter(|_| keys == 0) {
                    Some(stored) => TreeEntry::key(name, stored),
                    None => TreeEntry::Folder {
                        prefix: Bytes::copy_from_slice(name),
                        usage: Usage { keys, bytes },
                    },
                }
            })
        })
    }

    /// Returns every key of a range in order, with an entry if it contains `text`, ignoring the case of ASCII letters.
    pub fn search<'a>(
        &'a self,
        range: &KeyRange,
        text: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], Option<TreeEntry>)> + use<'a> {
        let finder = Finder::new(&text.to_ascii_lowercase()).into_owned();
        let mut lowercase = Vec::new();
        self.range(range).map(move |(key, stored)| {
            lowercase.clear();
            lowercase.extend(key.iter().map(u8::to_ascii_lowercase));
            (key, finder.find(&lowercase).map(|_| TreeEntry::key(key, stored)))
        })
    }

    /// Returns the first `limit` locks or elections whose name is in `names`, each with its candidates, holder first. A
    /// user sees only the keys whose metadata they may read. Visits every key that is attached to a granted lease.
    pub fn locks(
        &self,
        user: Option<&Subject<'_>>,
        names: &KeyRange,
        limit: usize,
    ) -> BTreeMap<&[u8], Vec<LockCandidate<'_>>> {
        let grants = user.map(|user| self.access().grants(user));
        let is_readable = |key: &[u8]| grants.as_ref().is_none_or(|grants| grants.readable.contains(key));
        let is_visible = |key: &[u8]| {
            is_readable(key) || grants.as_ref().is_some_and(|grants| grants.writable.contains(key))
        };
        let mut locks = BTreeMap::<_, Vec<_>>::new();
        for lease in self.leases_without_key_deadline() {
            for key in self.attached_keys(lease) {
                if let Some(name) = lock_name(key, lease)
                    .filter(|name| !name.is_empty() && names.contains(name) && is_visible(key))
                {
                    let stored = self.get(key).expect("a key attached to a lease should exist");
                    locks.entry(name).or_default().push(LockCandidate {
                        created: stored.create_revision,
                        key,
                        lease,
                        value: if is_readable(key) { stored.value() } else { &[] },
                        slots: lograft_types::lock_key::slots(stored.value()),
                    });
                    if locks.len() > limit {
                        locks.pop_last();
                    }
                }
            }
        }
        locks.values_mut().for_each(|candidates| candidates.sort_unstable());
        locks
    }

    /// Returns when a key changed at `revision`, in milliseconds since the Unix epoch, if the history has that change.
    pub fn time_of_change(&self, key: &Bytes, revision: Revision) -> Option<u64> {
        let range = KeyRange::only(key);
        let before = Revision::new(revision.get().checked_sub(1)?);
        let change = self.changes(&range, before, ChangePosition { revision, op: u32::MAX }).next()?.ok()?;
        Some(change.author.time_ms).filter(|time_ms| *time_ms > 0)
    }
}

/// Returns the subfolder of `prefix` that contains `key`; `None` if the key is directly in `prefix`, or outside it.
fn folder(prefix: &[u8], key: &[u8]) -> Option<Bytes> {
    let slash = memchr::memchr(b'/', key.strip_prefix(prefix)?)?;
    Some(Bytes::copy_from_slice(&key[..=prefix.len() + slash]))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Attachment, Command, Op, Txn};

    fn apply(store: &mut Store, command: &Command) {
        store.apply_command(store.applied().next(), command);
    }

    fn set(store: &mut Store, key: &[u8], lease: Attachment) {
        let set = Op::Set {
            key: Bytes::copy_from_slice(key),
            value: Some("value".into()),
            lease,
            value_type: None,
            prev_kv: false,
        };
        apply(store, &Command::Txn(Txn { success: vec![set], ..Txn::default() }));
    }

    fn key(max_bytes: usize) -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(&b"\0./0a\xff"[..]), 0..=max_bytes)
    }

    proptest! {
        #[test]
        fn children_partition_the_keys_of_a_folder(
            keys in prop::collection::btree_set(key(4), 0..40), prefix in key(2), start in key(3), reverse: bool,
        ) {
            let mut store = Store::new();
            let keys: Vec<_> = keys.into_iter().filter(|key| !key.is_empty()).collect();
            keys.iter().for_each(|key| set(&mut store, key, Attachment::None));
            let name = |key: &[u8]| {
                let mut rest = key.strip_prefix(&prefix[..]).unwrap_or_default().iter();
                rest.position(|byte| *byte == b'/').map_or(key, |at| &key[..=prefix.len() + at]).to_vec()
            };
            let mut expected = BTreeMap::new();
            for key in keys.iter().filter(|key| key.starts_with(&prefix)) {
                *expected.entry(name(key)).or_insert(0) += 1;
            }
            let first = name(&start);
            expected.retain(|name, _| start.is_empty() || if reverse { *name <= first } else { *name >= first });
            let mut expected: Vec<_> = expected.into_iter().collect();
            if reverse {
                expected.reverse();
            }
            let prefix = Bytes::from(prefix);
            let start = Bytes::from(start);
            let listed = store.children(&prefix, &start, reverse).map(|entry| match entry {
                TreeEntry::Key { key, .. } => (key.to_vec(), 1),
                TreeEntry::Folder { prefix, usage } => (prefix.to_vec(), usage.keys),
            });
            prop_assert_eq!(listed.collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn a_lock_lists_its_candidates_by_age() {
        let mut store = Store::new();
        let negative = (-255_i64).cast_unsigned();
        for lease in [1, 26, negative].map(LeaseId::new) {
            apply(&mut store, &Command::Grant { lease, ttl_ms: 1000, label: None });
        }
        for (key, lease) in
            [("job/-ff", negative), ("job/1a", 26), ("job/0000000000000001", 1), ("job/1b", 26)]
        {
            set(&mut store, key.as_bytes(), Attachment::To(LeaseId::new(lease)));
        }
        let locks = store.locks(None, &KeyRange::default(), 9);
        let leases: Vec<_> = locks[&b"job"[..]].iter().map(|candidate| candidate.lease.get()).collect();
        assert_eq!((locks.len(), leases), (1, vec![negative, 26, 1]));
        assert!(store.locks(Some(&"no permissions".into()), &KeyRange::default(), 9).is_empty());
    }
}
