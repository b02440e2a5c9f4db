//! Converts keys and ranges between etcd's form and Lograft's. etcd's files and its API use the same messages.

use bytes::Bytes;
use lograft_kv::{KeyRange, VersionedValue};
use lograft_proto::etcd::mvccpb;

/// Converts a key with its value and metadata.
#[inline]
pub fn key_value(key: Bytes, stored: &VersionedValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key,
        create_revision: stored.create_revision.get().cast_signed(),
        mod_revision: stored.mod_revision.get().cast_signed(),
        version: stored.version.cast_signed(),
        value: stored.value.clone(),
        lease: stored.lease.get().cast_signed(),
    }
}

/// Converts a key and a range end. An empty end means only the key, and a zero byte means no end.
pub fn key_range(key: Bytes, range_end: Bytes) -> KeyRange {
    match &range_end[..] {
        [] => KeyRange::only(&key),
        [0] => KeyRange { start: key, end: None },
        _ => KeyRange { start: key, end: Some(range_end) },
    }
}
