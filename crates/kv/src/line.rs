//! One line of a snapshot: its content, its sort order and its encoding.

pub(crate) mod change;
mod field;
pub(crate) mod parse;
mod parse_change;

use std::borrow::{Borrow, Cow};
use std::ops::Deref;
use std::sync::Arc;

use lograft_types::{LeaseId, LogIndex, Revision};
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::effect::Effect;
use crate::history::changeset::Metadata;
use crate::leases::types::Lease;
use crate::map::key::Key;
use crate::map::stored_value::StoredValue;
use crate::store::cluster_state::{ClusterState, StoredLevel};
use change::{ChangeLine, HistoryLine};
use field::Field;

/// A snapshot line, either borrowed from a store for writing or owned after parsing.
#[derive(Clone, Debug)]
pub(crate) enum Line<'a, K, V> {
    /// The feature level and the members' client URLs.
    Cluster(ClusterState),
    /// The roles and users.
    Access(Arc<Access>),
    /// Tombstones up to this revision are compacted.
    CompactedThrough(Revision),
    /// A key was deleted at this revision.
    Tombstone(K, Revision),
    /// The lease clock in milliseconds, if it is not 0.
    LeaseClock(u64),
    /// A lease.
    Lease(LeaseId, Lease),
    /// The user with this hash has no request records up to this revision; [`ANY_USER`] applies to all users.
    ExpiredRequests(u64, Revision),
    /// The deduplication record of an applied request.
    Request(Cow<'a, RequestRecord>),
    /// The settings and clock of the history.
    History(HistoryLine),
    /// A record of the history.
    Change(ChangeLine<'a>),
    /// A key and its value.
    Pair(K, V),
}

/// A parsed snapshot line.
pub(crate) type OwnedLine = Line<'static, Key, StoredValue>;

/// A snapshot line that borrows from a store.
pub(crate) type BorrowedLine<'a> = Line<'a, &'a [u8], &'a StoredValue>;

/// The `expired_through` revision while no request record has expired.
pub(crate) const NEVER: Revision = Revision::new(0);

/// The user hash that stands for no user, or for all users.
pub(crate) const ANY_USER: u64 = 0;

/// The deduplication record of an applied request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RequestRecord {
    #[serde(rename = "request")]
    pub(crate) id: Box<str>,
    /// The log index of the request.
    pub(crate) index: LogIndex,
    /// See [`RequestId::digest`](crate::RequestId::digest).
    pub(crate) digest: u64,
    /// The store's revision after the request.
    pub(crate) revision: Revision,
    /// The request's effect; `None` stands for the most common one, a successful Set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) effect: Option<Box<Effect>>,
}

/// The sort key of a snapshot line. The lines of a snapshot are strictly ascending.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SortKey {
    /// The feature level comes first, because it determines which other lines there can be.
    Cluster,
    /// The roles and users.
    Access,
    /// The tombstone compaction revision.
    CompactedThrough,
    /// A deleted key.
    Tombstone(Key),
    /// The lease clock.
    LeaseClock,
    /// A lease.
    Lease(LeaseId),
    /// The revision up to which a user's request records have expired.
    ExpiredRequests(u64),
    /// A request.
    Request(LogIndex),
    /// The settings of the history.
    History,
    /// A record of the history: its revision, and its position in that revision.
    Change(Revision, u32),
    /// A key and its value.
    Pair(Key),
}

impl<K: Deref<Target = [u8]> + Clone + Into<Key>, V: Borrow<StoredValue>> Line<'_, K, V> {
    pub(crate) fn sort_key(&self) -> SortKey {
        match self {
            Self::Cluster(_) => SortKey::Cluster,
            Self::Access(_) => SortKey::Access,
            Self::CompactedThrough(_) => SortKey::CompactedThrough,
            Self::Tombstone(key, _) => SortKey::Tombstone(key.clone().into()),
            Self::LeaseClock(_) => SortKey::LeaseClock,
            Self::Lease(id, _) => SortKey::Lease(*id),
            Self::ExpiredRequests(user, _) => SortKey::ExpiredRequests(*user),
            Self::Request(record) => SortKey::Request(record.index),
            Self::History(_) => SortKey::History,
            Self::Change(change) => SortKey::Change(change.revision, change.op),
            Self::Pair(key, _) => SortKey::Pair(key.clone().into()),
        }
    }

    /// Returns the revision that the line refers to; 0 if it has none.
    pub(crate) fn revision(&self) -> Revision {
        match self {
            Self::CompactedThrough(revision)
            | Self::Tombstone(_, revision)
            | Self::ExpiredRequests(_, revision) => *revision,
            Self::Request(record) => record.revision,
            Self::History(settings) => settings
                .compacted
                .max(settings.restored)
                .max(settings.archived)
                .max(settings.retention.last_revision()),
            Self::Change(change) => change.revision,
            Self::Lease(_, lease) => lease.granted_revision,
            Self::Cluster(_) | Self::LeaseClock(_) | Self::Access(_) => Revision::new(0),
            Self::Pair(_, stored) => stored.borrow().mod_revision,
        }
    }

    pub(crate) fn append_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Cluster(cluster) => {
                let level = StoredLevel::new(cluster.feature_level());
                serde_json::to_writer(&mut *out, &level).expect("writing to a Vec cannot fail");
                out.pop();
                append_json(",\"members\":", cluster.members(), out);
                if !cluster.capacity().is_unlimited() {
                    append_json(",\"capacity\":", cluster.capacity(), out);
                }
                if let Some(end_bytes) = cluster.reserve_end_bytes() {
                    append_json(",\"reserve_end_bytes\":", end_bytes, out);
                }
            }
            Self::Access(access) => {
                append_json("{\"access\":", access, out);
            }
            Self::CompactedThrough(revision) => append_json("{\"forgotten\":", revision.get(), out),
            Self::Tombstone(key, revision) => {
                out.push(b'{');
                Field::new("deleted", key).append_to(out);
                append_json(",\"revision\":", revision.get(), out);
            }
            Self::LeaseClock(clock_ms) => append_json("{\"lease_clock_ms\":", *clock_ms, out),
            Self::Lease(id, lease) => {
                append_json("{\"lease\":", id.get(), out);
                append_json(",\"granted\":", lease.granted.get(), out);
                append_nonzero(",\"granted_revision\":", lease.granted_revision.get(), out);
                append_json(",\"ttl_ms\":", lease.ttl_ms, out);
                append_json(",\"left_ms\":", lease.left_ms, out);
                append_nonzero(",\"measured_at_ms\":", lease.measured_at_ms, out);
                append_nonzero(",\"owner\":", lease.owner, out);
                if let Some(label) = &lease.label {
                    append_json(",\"label\":", &**label, out);
                }
                if lease.is_key_ttl {
                    out.extend_from_slice(KEY_TTL_FIELD);
                }
            }
            Self::ExpiredRequests(user, revision) => {
                append_json("{\"forgotten_requests\":", revision.get(), out);
                if *user != ANY_USER {
                    append_json(",\"user\":", *user, out);
                }
            }
            Self::Request(record) => {
                serde_json::to_writer(&mut *out, record).expect("writing to a Vec cannot fail");
                out.pop();
            }
            Self::History(settings) => {
                serde_json::to_writer(&mut *out, settings).expect("writing to a Vec cannot fail");
                out.pop();
            }
            Self::Change(change) => change.append_to(out),
            Self::Pair(key, stored) => {
                out.push(b'{');
                append_pair(key, stored.borrow(), out);
            }
        }
        out.extend_from_slice(b"}\n");
    }
}

fn append_pair(key: &[u8], stored: &StoredValue, out: &mut Vec<u8>) {
    Field::new("key", key).append_to(out);
    out.push(b',');
    Field::new("value", stored.value()).append_to(out);
    append_metadata(stored.metadata(), out);
}

fn append_metadata(metadata: Metadata, out: &mut Vec<u8>) {
    append_json(",\"create_revision\":", metadata.create_revision.get(), out);
    append_json(",\"mod_revision\":", metadata.mod_revision.get(), out);
    append_json(",\"version\":", metadata.version, out);
    append_nonzero(",\"lease\":", metadata.lease.get(), out);
}

/// Returns the length of a key's snapshot line in bytes, including the newline but not the value's field.
pub(crate) fn line_bytes_without_value(key: &[u8], metadata: Metadata) -> u64 {
    ("{,}\n".len() + Field::new("key", key).encoded_len()) as u64 + metadata_bytes(metadata)
}

/// Returns the length of a value's field in a snapshot line, in bytes.
pub(crate) fn value_field_bytes(value: &[u8]) -> u64 {
    Field::new("value", value).encoded_len() as u64
}

/// Returns the number of bytes that [`append_metadata`] writes.
fn metadata_bytes(metadata: Metadata) -> u64 {
    let names = r#","create_revision":,"mod_revision":,"version":"#.len();
    let numbers = [metadata.create_revision.get(), metadata.mod_revision.get(), metadata.version];
    let lease = nonzero_bytes(",\"lease\":", metadata.lease.get());
    names as u64 + numbers.into_iter().map(digits).sum::<u64>() + lease
}

/// Marks the line of a TTL lease.
const KEY_TTL_FIELD: &[u8] = br#","key_ttl":true"#;

/// Returns the length of a lease's snapshot line in bytes, including the newline.
pub(crate) fn lease_line_bytes(id: LeaseId, lease: &Lease) -> u64 {
    let names = r#"{"lease":,"granted":,"ttl_ms":,"left_ms":}"#.len() + "\n".len();
    let numbers = [id.get(), lease.granted.get(), lease.ttl_ms, lease.left_ms];
    let granted_revision = nonzero_bytes(",\"granted_revision\":", lease.granted_revision.get());
    let measured_at = nonzero_bytes(",\"measured_at_ms\":", lease.measured_at_ms);
    let owner = nonzero_bytes(",\"owner\":", lease.owner);
    let key_ttl = if lease.is_key_ttl { KEY_TTL_FIELD.len() as u64 } else { 0 };
    let label = lease.label.as_ref().map_or(0, |label| {
        let label = serde_json::to_vec(&**label).expect("writing to a Vec cannot fail");
        (r#","label":"#.len() + label.len()) as u64
    });
    names as u64
        + numbers.into_iter().map(digits).sum::<u64>()
        + granted_revision
        + measured_at
        + owner
        + key_ttl
        + label
}

/// Returns the length of a tombstone's snapshot line in bytes, including the newline.
pub(crate) fn tombstone_line_bytes(key: &[u8], revision: Revision) -> u64 {
    let names = r#"{,"revision":}"#.len() + "\n".len();
    (names + Field::new("deleted", key).encoded_len()) as u64 + digits(revision.get())
}

/// Returns the length of the compaction revision's snapshot line in bytes, including the newline.
pub(crate) fn compacted_through_line_bytes(revision: Revision) -> u64 {
    (r#"{"forgotten":}"#.len() + "\n".len()) as u64 + digits(revision.get())
}

fn append_json(name: &str, value: impl Serialize, out: &mut Vec<u8>) {
    out.extend_from_slice(name.as_bytes());
    serde_json::to_writer(out, &value).expect("writing to a Vec cannot fail");
}

/// Appends a field that is omitted if it is 0.
fn append_nonzero(name: &str, number: u64, out: &mut Vec<u8>) {
    if number != 0 {
        append_json(name, number, out);
    }
}

/// The number of bytes that [`append_nonzero`] appends.
fn nonzero_bytes(name: &str, number: u64) -> u64 {
    if number == 0 { 0 } else { name.len() as u64 + digits(number) }
}

fn digits(number: u64) -> u64 {
    u64::from(number.checked_ilog10().unwrap_or(0) + 1)
}
