//! Encodes a store as a snapshot that etcd can restore: a bbolt file, followed by its SHA-256.
//!
//! It has the keys with their revisions, versions and leases, the leases, and the users, roles and passwords. It is
//! compacted at the current revision. etcd has no place for tokens, quotas, request ids or the owners of leases.
//!
//! Caveat: etcd orders keys by revision, so a sorted list of references to all keys is kept in memory.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use lograft_kv::{ChangePosition, Key, KeyRange, Store, StoredValue};
use lograft_node::Encoded;
use lograft_proto::etcd::mvccpb::KeyValue;
use lograft_types::{LeaseId, Revision};
use prost::Message;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use crate::access;
use crate::bolt::writer::{self, Bucket};
use crate::keys::key_value;

/// A value of the bucket `lease`. Its third field, the remaining TTL, is left out: the holders cannot renew their
/// leases during a migration, so each lease starts with its full TTL.
#[derive(Message)]
pub(crate) struct LeaseRecord {
    /// The lease id.
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
    /// The TTL in seconds.
    #[prost(int64, tag = "2")]
    pub(crate) ttl_s: i64,
}

/// Encodes `store`. The last chunk is the SHA-256.
pub fn encode(store: &Store) -> Encoded {
    let (users, roles) = access::export(store.access());
    let auth =
        [("authEnabled", vec![store.access().enabled.into()]), ("authRevision", 1_u64.to_be_bytes().into())];
    let compacted =
        ["finishedCompactRev", "scheduledCompactRev"].map(|name| (name, position(store.revision(), 0)));
    let leases = store.leases_after(LeaseId::NONE).map(|(id, lease)| {
        let record =
            LeaseRecord { id: id.get().cast_signed(), ttl_s: lease.ttl_ms.div_ceil(1000).cast_signed() };
        (id.get().to_be_bytes(), record.encode_to_vec())
    });
    let (size_bytes, mut pages) = writer::write(vec![
        ("alarm", Bucket::empty()),
        ("auth", Bucket::listed(auth)),
        ("authRoles", Bucket::listed(roles.iter().map(|role| (&role.name, role.encode_to_vec())))),
        ("authUsers", Bucket::listed(users.iter().map(|user| (&user.name, user.encode_to_vec())))),
        ("cluster", Bucket::empty()),
        ("key", versions(store)),
        ("lease", Bucket::listed(leases)),
        ("members", Bucket::empty()),
        ("members_removed", Bucket::empty()),
        ("meta", Bucket::listed(compacted.into_iter().filter(|_| store.revision() > Revision::EMPTY_STORE))),
    ]);
    let mut hash = Some(Context::new(&SHA256));
    let chunks = std::iter::from_fn(move || {
        let Some(chunk) = pages.next() else { return Some(hash.take()?.finish().as_ref().to_vec()) };
        hash.as_mut()?.update(&chunk);
        Some(chunk)
    });
    Encoded { size_bytes: size_bytes + SHA256_OUTPUT_LEN as u64, chunks: Box::new(chunks.map(Ok)) }
}

/// The bucket `key`. It includes the deletions of the current revision, because etcd serves a watch from there.
fn versions(store: &Store) -> Bucket {
    let all = KeyRange::default();
    let current = store.revision();
    let mut versions: Vec<(Revision, Key, Option<StoredValue>)> = Vec::with_capacity(store.len() + 1);
    versions.extend(
        store.range(&all).map(|(key, stored)| (stored.mod_revision, key.into(), Some(stored.clone()))),
    );
    let latest = store.changes(
        &all,
        Revision::new(current.get() - 1),
        ChangePosition { revision: current.next(), op: 0 },
    );
    let deleted = latest.flatten().filter(|change| change.diff.after.is_none());
    versions.extend(deleted.map(|change| (current, change.diff.key, None)));
    versions.sort_unstable_by(|one, other| (one.0, &one.1).cmp(&(other.0, &other.1)));
    // Tools take the revision from the last record. This is the one that `etcdutl` adds to raise the revision.
    if versions.last().map_or(Revision::EMPTY_STORE, |last| last.0) < current {
        versions.push((current, Key::from(&[][..]), None));
    }

    let len = versions.len();
    let versions = Arc::new(Mutex::new(versions));
    let written = Arc::clone(&versions);
    let bucket = Bucket::new(len, move |number| {
        let versions = versions.lock().unwrap_or_else(PoisonError::into_inner);
        let (revision, key, stored) = &versions[number];
        let mut position = position(*revision, number as u64);
        let key = Bytes::copy_from_slice(key);
        position.extend((stored.is_none() && !key.is_empty()).then_some(b't'));
        let pair = match stored {
            Some(stored) => key_value(key, &stored.to_versioned()),
            None => KeyValue { key, ..KeyValue::default() },
        };
        (position, pair.encode_to_vec())
    });
    // The store may have replaced a value since, so that only this list keeps it alive.
    bucket.releasing(move |number| written.lock().unwrap_or_else(PoisonError::into_inner)[number].2 = None)
}

/// Encodes a position in etcd's history. `number` orders the changes of one revision.
fn position(revision: Revision, number: u64) -> Vec<u8> {
    [&revision.get().to_be_bytes()[..], b"_", &number.to_be_bytes()].concat()
}
