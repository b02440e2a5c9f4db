//! One line of a snapshot: its content, its sort order and its encoding.

pub(crate) mod change;
mod field;
pub(crate) mod parse;
mod parse_change;

use std::borrow::{Borrow, Cow};
use std::ops::Deref;
use std::sync::Arc;

use lograft_types::{LeaseId, LogIndex, Revision, ValueType, is_default, level};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

use crate::access::Access;
use crate::command::effect::Effect;
use crate::history::changeset::Metadata;
use crate::leases::types::{Label, Lease};
use crate::map::key::Key;
use crate::map::stored_value::StoredValue;
use crate::schemas::Schema;
use crate::store::cluster_state::ClusterState;
use crate::store::state_hash::pair_hash;
use change::{ChangeLine, HistoryLine};
use field::Field;

/// A snapshot line, either borrowed from a store for writing or owned after parsing.
#[derive(Clone, Debug)]
pub(crate) enum Line<'a, K, V> {
    /// The feature level and the members' client URLs.
    Cluster(ClusterState),
    /// The roles and users.
    Access(Arc<Access>),
    /// The schema of a prefix.
    Schema(Arc<Schema>),
    /// Tombstones up to this revision are compacted.
    CompactedThrough(Revision),
    /// A key was deleted at this revision.
    Tombstone(K, Revision),
    /// The lease clock in milliseconds, if it is not 0.
    LeaseClock(u64),
    /// A lease.
    Lease(LeaseId, Lease),
    /// Request records with a deadline up to this Unix time in seconds may have expired.
    ExpiredDeadline(u64),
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

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct AccessLine {
    access: Arc<Access>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct CompactedThroughLine {
    #[serde(rename = "forgotten")]
    through: Revision,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LeaseClockLine {
    lease_clock_ms: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExpiredRequestsLine {
    #[serde(rename = "forgotten_requests")]
    through: Revision,
    #[serde(default, skip_serializing_if = "is_default")]
    user: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExpiredDeadlineLine {
    forgotten_deadline_s: u64,
}

/// A [`Lease`] with its id. With `flatten`, serde would report a missing field before an unknown one.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LeaseLine {
    #[serde(rename = "lease")]
    id: LeaseId,
    granted: LogIndex,
    #[serde(default, skip_serializing_if = "is_default")]
    granted_revision: Revision,
    ttl_ms: u64,
    left_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    measured_at_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    owner: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    external: Option<Arc<crate::ExternalUser>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    label: Option<Arc<Label>>,
    #[serde(default, rename = "key_ttl", skip_serializing_if = "is_default")]
    is_key_ttl: bool,
}

impl LeaseLine {
    fn new(id: LeaseId, lease: Lease) -> Self {
        let Lease {
            granted,
            granted_revision,
            ttl_ms,
            left_ms,
            measured_at_ms,
            owner,
            external,
            label,
            is_key_ttl,
        } = lease;
        Self {
            id,
            granted,
            granted_revision,
            ttl_ms,
            left_ms,
            measured_at_ms,
            owner,
            external,
            label,
            is_key_ttl,
        }
    }

    fn into_lease(self) -> Lease {
        let Self {
            granted,
            granted_revision,
            ttl_ms,
            left_ms,
            measured_at_ms,
            owner,
            external,
            label,
            is_key_ttl,
            ..
        } = self;
        Lease {
            granted,
            granted_revision,
            ttl_ms,
            left_ms,
            measured_at_ms,
            owner,
            external,
            label,
            is_key_ttl,
        }
    }
}

/// What some snapshot lines add to the state hash and to the size of a snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    /// The sum of the lines' hashes, modulo 2^128.
    pub(crate) hash_sum: u128,
    /// The length of the lines, including their newlines.
    pub(crate) size_bytes: u64,
}

impl Totals {
    /// Returns the totals of one line whose hash is that of its text; zeros if the line is omitted.
    pub(crate) fn of(line: &BorrowedLine<'_>) -> Self {
        if line.is_omitted() {
            return Self::default();
        }
        let mut text = Vec::with_capacity(256);
        line.append_to(&mut text);
        Self { hash_sum: XxHash3_128::oneshot(&text), size_bytes: text.len() as u64 }
    }

    #[inline]
    pub(crate) fn of_pair(key: &[u8], stored: &StoredValue) -> Self {
        Self { hash_sum: pair_hash(key, stored), size_bytes: stored.line_bytes(key) }
    }

    pub(crate) const fn add(&mut self, other: Self) {
        self.hash_sum = self.hash_sum.wrapping_add(other.hash_sum);
        self.size_bytes += other.size_bytes;
    }

    pub(crate) const fn subtract(&mut self, other: Self) {
        self.hash_sum = self.hash_sum.wrapping_sub(other.hash_sum);
        self.size_bytes -= other.size_bytes;
    }
}

/// The sort key of a snapshot line. The lines of a snapshot are strictly ascending.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SortKey {
    /// The feature level comes first, because it determines which other lines there can be.
    Cluster,
    /// The roles and users.
    Access,
    /// The prefix of a schema.
    Schema(Key),
    /// The tombstone compaction revision.
    CompactedThrough,
    /// A deleted key.
    Tombstone(Key),
    /// The lease clock.
    LeaseClock,
    /// A lease.
    Lease(LeaseId),
    /// The deadline up to which request records have expired.
    ExpiredDeadline,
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
            Self::Schema(schema) => SortKey::Schema(schema.prefix.as_bytes().into()),
            Self::CompactedThrough(_) => SortKey::CompactedThrough,
            Self::Tombstone(key, _) => SortKey::Tombstone(key.clone().into()),
            Self::LeaseClock(_) => SortKey::LeaseClock,
            Self::Lease(id, _) => SortKey::Lease(*id),
            Self::ExpiredDeadline(_) => SortKey::ExpiredDeadline,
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
            Self::Cluster(_)
            | Self::LeaseClock(_)
            | Self::ExpiredDeadline(_)
            | Self::Access(_)
            | Self::Schema(_) => Revision::new(0),
            Self::Pair(_, stored) => stored.borrow().mod_revision,
        }
    }

    /// Whether the line has the value of a new store. Such a line is never written, and the parser refuses it.
    pub(crate) fn is_omitted(&self) -> bool {
        match self {
            Self::Cluster(cluster) => cluster.feature_level() <= level::BASE,
            Self::Access(access) => is_default::<Access>(access),
            Self::CompactedThrough(revision) | Self::ExpiredRequests(_, revision) => *revision == NEVER,
            Self::LeaseClock(time) | Self::ExpiredDeadline(time) => *time == 0,
            Self::History(settings) => is_default(settings),
            Self::Schema(_)
            | Self::Tombstone(..)
            | Self::Lease(..)
            | Self::Request(_)
            | Self::Change(_)
            | Self::Pair(..) => false,
        }
    }

    /// Appends the line and its newline. Lines with a key are written by hand; see [`field`].
    pub(crate) fn append_to(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Cluster(ref cluster) => append_value(cluster, out),
            Self::Access(ref access) => append_value(AccessLine { access: Arc::clone(access) }, out),
            Self::Schema(ref schema) => append_value(schema, out),
            Self::CompactedThrough(through) => append_value(CompactedThroughLine { through }, out),
            Self::Tombstone(ref key, revision) => {
                out.push(b'{');
                Field::new("deleted", key).append_to(out);
                append_json(",\"revision\":", revision.get(), out);
                out.push(b'}');
            }
            Self::LeaseClock(lease_clock_ms) => append_value(LeaseClockLine { lease_clock_ms }, out),
            Self::Lease(id, ref lease) => append_value(LeaseLine::new(id, lease.clone()), out),
            Self::ExpiredDeadline(forgotten_deadline_s) => {
                append_value(ExpiredDeadlineLine { forgotten_deadline_s }, out)
            }
            Self::ExpiredRequests(user, through) => append_value(ExpiredRequestsLine { through, user }, out),
            Self::Request(ref record) => append_value(record, out),
            Self::History(ref settings) => append_value(settings, out),
            Self::Change(ref change) => change.append_to(out),
            Self::Pair(ref key, ref stored) => {
                out.push(b'{');
                append_pair(key, stored.borrow(), out);
                out.push(b'}');
            }
        }
        out.push(b'\n');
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
    if metadata.lease != LeaseId::NONE {
        append_json(",\"lease\":", metadata.lease.get(), out);
    }
    if !metadata.value_type.is_none() {
        append_json(",\"type\":", metadata.value_type, out);
    }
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
    let lease = match metadata.lease {
        LeaseId::NONE => 0,
        lease => r#","lease":"#.len() as u64 + digits(lease.get()),
    };
    let value_type = match metadata.value_type {
        ValueType::NONE => 0,
        value_type => r#","type":"""#.len() + value_type.to_string().len(),
    };
    (names + value_type) as u64 + numbers.into_iter().map(digits).sum::<u64>() + lease
}

/// Returns the length of a lease's snapshot line in bytes, including the newline.
pub(crate) fn lease_line_bytes(id: LeaseId, lease: &Lease) -> u64 {
    let json = serde_json::to_vec(&LeaseLine::new(id, lease.clone())).expect("writing to a Vec cannot fail");
    (json.len() + "\n".len()) as u64
}

/// Returns the length of the compaction revision's snapshot line in bytes, including the newline.
pub(crate) fn compacted_through_line_bytes(revision: Revision) -> u64 {
    (r#"{"forgotten":}"#.len() + "\n".len()) as u64 + digits(revision.get())
}

/// Returns the length of a tombstone's snapshot line in bytes, including the newline.
pub(crate) fn tombstone_line_bytes(key: &[u8], revision: Revision) -> u64 {
    let names = r#"{,"revision":}"#.len() + "\n".len();
    (names + Field::new("deleted", key).encoded_len()) as u64 + digits(revision.get())
}

fn append_json(name: &str, value: impl Serialize, out: &mut Vec<u8>) {
    out.extend_from_slice(name.as_bytes());
    append_value(value, out);
}

fn append_value(value: impl Serialize, out: &mut Vec<u8>) {
    serde_json::to_writer(out, &value).expect("writing to a Vec cannot fail");
}

fn digits(number: u64) -> u64 {
    u64::from(number.checked_ilog10().unwrap_or(0) + 1)
}
