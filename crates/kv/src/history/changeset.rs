//! The records of the history: one [`Changeset`] per revision, with one [`Record`] per changed key, and one
//! [`SchemaChange`] per changed schema.

use std::ops::{Add, Sub};
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::{LeaseId, MAX_NAME_BYTES, Revision, ValueType};

use super::place::{Place, Shared};
use crate::command::effect::VersionedValue;
use crate::command::selection::KeyRange;
use crate::map::key::Key;
use crate::map::stored_value::StoredValue;
use crate::schemas::SchemaChange;

/// The memory charged for a record, excluding a long key and the value. Like all sizes here, it decides what is
/// evicted, so nodes that disagreed about it would diverge.
const RECORD_BYTES: u64 = 112;

/// The memory charged for a retained value, in addition to its length. Most small values take about half of this.
const VALUE_BYTES: u64 = 112;

/// The memory charged for a separate allocation, in addition to its length.
const ALLOCATION_BYTES: u64 = 24;

/// The memory charged for a changeset, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    /// Everything but the values.
    pub(super) record_bytes: u64,
    /// The retained values.
    pub(super) value_bytes: u64,
}

impl Size {
    /// Returns the size of a changeset without records, for any author.
    pub(super) const fn for_longest_user() -> Self {
        Self { record_bytes: allocated_bytes(MAX_NAME_BYTES), value_bytes: 0 }
    }

    /// Returns an upper bound on the size of a changeset that replaces keys with this usage.
    pub(super) const fn for_usage(replaced: crate::Usage) -> Self {
        Self {
            record_bytes: Self::for_longest_user().record_bytes
                + replaced.keys * (RECORD_BYTES + ALLOCATION_BYTES),
            value_bytes: replaced.keys * VALUE_BYTES + replaced.bytes,
        }
    }

    /// Adds a record, with the value that it retains.
    pub(super) fn add_record(&mut self, key: &[u8], stored: Option<&StoredValue>) {
        self.record_bytes += RECORD_BYTES + allocated_bytes(Key::heap_bytes(key));
        self.value_bytes += stored.map_or(0, |stored| VALUE_BYTES + stored.value().len() as u64);
    }

    fn add_schema(&mut self, change: &SchemaChange) {
        self.record_bytes += RECORD_BYTES;
        for schema in change.sides() {
            self.record_bytes += VALUE_BYTES + (schema.prefix.len() + schema.overrides.len()) as u64;
            self.value_bytes += allocated_bytes(schema.json.len());
        }
    }

    pub(super) const fn total_bytes(self) -> u64 {
        self.record_bytes + self.value_bytes
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            record_bytes: self.record_bytes + other.record_bytes,
            value_bytes: self.value_bytes + other.value_bytes,
        }
    }
}

impl Sub for Size {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            record_bytes: self.record_bytes - other.record_bytes,
            value_bytes: self.value_bytes - other.value_bytes,
        }
    }
}

const fn allocated_bytes(len: usize) -> u64 {
    if len == 0 { 0 } else { ALLOCATION_BYTES + len as u64 }
}

/// Who made the changes of a revision, and when.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Author {
    /// The leader's wall-clock time, in milliseconds since the Unix epoch. It never decreases with the revision.
    pub time_ms: u64,
    /// The authenticated user; `None` if auth was disabled, or if the leader expired a lease.
    pub user: Option<Arc<str>>,
}

/// Why a key was deleted. The numbers are part of the state hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteCause {
    /// A client has deleted it.
    Deleted = 1,
    /// Its TTL or its lease has expired.
    Expired = 2,
    /// A client has revoked its lease.
    Revoked = 3,
}

/// The state of a key at some revision, whose value may have been dropped from the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Version {
    /// The value and its metadata.
    Retained(StoredValue),
    /// Only the metadata.
    Dropped(Metadata),
}

/// Everything about a version of a key except the bytes of its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// The length of the value in bytes.
    pub size_bytes: u32,
    /// The revision at which the key was created.
    pub create_revision: Revision,
    /// The revision that wrote this version.
    pub mod_revision: Revision,
    /// The number of Sets since the key was created, including the first.
    pub version: u64,
    /// The lease that the key was attached to; 0: none.
    pub lease: LeaseId,
    /// The key's type.
    pub value_type: ValueType,
}

impl Metadata {
    pub(crate) fn new(versioned: &VersionedValue) -> Self {
        let &VersionedValue { ref value, create_revision, mod_revision, version, lease, value_type } =
            versioned;
        let size_bytes = u32::try_from(value.len()).expect("a value must fit into a log entry");
        Self { size_bytes, create_revision, mod_revision, version, lease, value_type }
    }

    /// Returns the version with an empty value.
    pub const fn without_value(self) -> VersionedValue {
        let Self { create_revision, mod_revision, version, lease, value_type, .. } = self;
        VersionedValue { value: Bytes::new(), create_revision, mod_revision, version, lease, value_type }
    }
}

impl Version {
    /// Returns the metadata, which is known even if the value was dropped.
    pub fn metadata(&self) -> Metadata {
        match self {
            Self::Retained(stored) => stored.metadata(),
            Self::Dropped(metadata) => *metadata,
        }
    }

    /// Returns the value, unless it was dropped.
    pub const fn retained(&self) -> Option<&StoredValue> {
        match self {
            Self::Retained(stored) => Some(stored),
            Self::Dropped(_) => None,
        }
    }
}

/// One change of one key. The value that it wrote is in the key's next record, or in the map.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) key: Key,
    pub(crate) is_delete: bool,
    /// `None` for a Set, and for a deletion from before the cause was recorded.
    pub(crate) cause: Option<DeleteCause>,
    pub(crate) before: Before,
}

/// What a change replaced.
#[derive(Clone, Debug)]
pub(crate) enum Before {
    /// The key did not exist at any revision from `since` on. `since` is the revision that deleted it, or a later one
    /// if that deletion was already compacted.
    Absent { since: Revision },
    /// A value, with the hash and snapshot line length of its pair. The hash is held as bytes
    /// because the alignment of `u128` would enlarge every record.
    Retained { stored: StoredValue, hash: [u8; 16], line_bytes: u32 },
    /// A value that was dropped to save memory.
    Dropped(Metadata),
}

impl Before {
    /// Returns the revision from which on the key had this state.
    pub(crate) fn since(&self) -> Revision {
        match self {
            Self::Absent { since } => *since,
            Self::Retained { stored, .. } => stored.mod_revision,
            Self::Dropped(metadata) => metadata.mod_revision,
        }
    }

    pub(crate) fn metadata(&self) -> Option<Metadata> {
        match self {
            Self::Absent { .. } => None,
            Self::Retained { stored, .. } => Some(stored.metadata()),
            Self::Dropped(metadata) => Some(*metadata),
        }
    }

    pub(crate) fn version(&self) -> Option<Version> {
        match self {
            Self::Absent { .. } => None,
            Self::Retained { stored, .. } => Some(Version::Retained(stored.clone())),
            Self::Dropped(metadata) => Some(Version::Dropped(*metadata)),
        }
    }
}

impl Record {
    /// Returns the replaced value, if the record retains one.
    pub(crate) fn value(&self) -> Option<&StoredValue> {
        match &self.before {
            Before::Retained { stored, .. } => Some(stored),
            Before::Absent { .. } | Before::Dropped(_) => None,
        }
    }
}

/// The changes of one revision.
#[derive(Clone, Debug)]
pub(crate) struct Changeset {
    pub(crate) author: Author,
    records: Records,
}

#[derive(Clone, Debug)]
enum Records {
    /// The common case, which needs no allocation.
    One(Record),
    Many {
        /// In the order of the operations.
        records: Arc<[Record]>,
        /// The positions of the records, in key order.
        by_key: Arc<[u32]>,
        /// With the first key, the place of all. Eviction needs it for each changeset that it removes behind this one.
        shared: Shared,
        /// It is here rather than in the author, because this variant has space for it.
        message: Option<Arc<str>>,
        is_import: bool,
        /// In the order of their prefixes. With these, there may be no records.
        schemas: Option<Arc<[SchemaChange]>>,
    },
}

/// What the history records about a write, besides its author.
#[derive(Clone, Debug, Default)]
pub(crate) struct Note {
    /// Why the change was made.
    pub(crate) message: Option<Arc<str>>,
    /// Whether it came through `Kv.Apply`, and replaced a value or a schema.
    pub(crate) is_import: bool,
    /// The schemas that it changes.
    pub(crate) schemas: Vec<SchemaChange>,
}

impl Changeset {
    /// Builds a changeset from at least one record or schema, and leaves `records` empty.
    ///
    /// Several changes of one key become one, because a key has one state per revision. The API rejects such
    /// transactions, but the state machine must handle every entry.
    pub(crate) fn new(author: Author, note: Note, records: &mut Vec<Record>) -> Self {
        if records.len() == 1 && note.message.is_none() && !note.is_import && note.schemas.is_empty() {
            return Self { author, records: Records::One(records.remove(0)) };
        }
        let mut records = std::mem::take(records);
        let mut by_key: Vec<u32> = (0..).take(records.len()).collect();
        by_key.sort_by(|one, other| records[*one as usize].key.cmp(&records[*other as usize].key));
        let mut repeated = Vec::new();
        by_key.dedup_by(|later, first| {
            let later = *later as usize;
            let first = *first as usize;
            let is_repeated = records[later].key == records[first].key;
            if is_repeated {
                records[first].is_delete = records[later].is_delete;
                records[first].cause = records[later].cause;
                repeated.push(later);
            }
            is_repeated
        });
        if repeated.is_empty() {
            let Note { message, is_import, schemas } = note;
            let shared = names(&records, &schemas)
                .skip(1)
                .fold(Place::of(first_name(&records, &schemas)), Place::and)
                .shared;
            return Self {
                author,
                records: Records::Many {
                    records: records.into(),
                    by_key: by_key.into(),
                    shared,
                    message,
                    is_import,
                    schemas: (!schemas.is_empty()).then(|| schemas.into()),
                },
            };
        }
        repeated.sort_unstable();
        let distinct = records.into_iter().enumerate().filter(|(at, _)| repeated.binary_search(at).is_err());
        Self::new(author, note, &mut distinct.map(|(_, record)| record).collect())
    }

    /// Returns the place of the keys. O(1).
    pub(super) fn place(&self) -> Place<'_> {
        match &self.records {
            Records::One(record) => Place::of(&record.key),
            Records::Many { records, shared, .. } => {
                Place { key: first_name(records, self.schemas()), shared: *shared }
            }
        }
    }

    /// Returns what the author has said about the changes.
    pub(crate) const fn message(&self) -> Option<&Arc<str>> {
        match &self.records {
            Records::One(_) => None,
            Records::Many { message, .. } => message.as_ref(),
        }
    }

    pub(crate) const fn is_import(&self) -> bool {
        matches!(self.records, Records::Many { is_import: true, .. })
    }

    /// Whether this is an import or a client's deletion, which an operator may want to undo much later. An undo cannot
    /// bring back a key with a lease, so those do not count.
    pub(super) fn is_protected(&self) -> bool {
        let is_undoable_deletion = |record: &Record| {
            record.cause == Some(DeleteCause::Deleted)
                && record.before.metadata().is_some_and(|old| old.lease == LeaseId::NONE)
        };
        self.is_import() || self.records().iter().any(is_undoable_deletion)
    }

    /// Returns the records in the order of their operations.
    pub(crate) fn records(&self) -> &[Record] {
        match &self.records {
            Records::One(record) => slice::from_ref(record),
            Records::Many { records, .. } => records,
        }
    }

    /// Returns the changes of schemas. Their positions follow those of the records.
    pub(crate) fn schemas(&self) -> &[SchemaChange] {
        match &self.records {
            Records::One(_) => &[],
            Records::Many { schemas, .. } => schemas.as_deref().unwrap_or_default(),
        }
    }

    /// Returns the number of changed keys and schemas.
    pub(crate) fn len(&self) -> usize {
        self.records().len() + self.schemas().len()
    }

    /// Returns the records, unless a clone shares them.
    pub(super) fn unshared_records(&mut self) -> Option<&mut [Record]> {
        match &mut self.records {
            Records::One(record) => Some(slice::from_mut(record)),
            Records::Many { records, .. } => Arc::get_mut(records),
        }
    }

    /// Drops the retained values, and keeps their metadata.
    pub(super) fn drop_values(&mut self) {
        let records = match &mut self.records {
            Records::One(record) => slice::from_mut(record),
            Records::Many { records, schemas, .. } => {
                schemas.iter_mut().flat_map(Arc::make_mut).for_each(SchemaChange::drop_json);
                Arc::make_mut(records)
            }
        };
        for record in records {
            if let Some(stored) = record.value() {
                record.before = Before::Dropped(stored.metadata());
            }
        }
    }

    /// Returns the record of a key. O(log n).
    pub(crate) fn find(&self, key: &[u8]) -> Option<&Record> {
        match &self.records {
            Records::One(record) => (*record.key == *key).then_some(record),
            Records::Many { records, by_key, .. } => {
                let found = by_key.binary_search_by(|at| (*records[*at as usize].key).cmp(key)).ok()?;
                Some(&records[by_key[found] as usize])
            }
        }
    }

    /// Returns the positions of the records in a range, in key order. O(log n).
    pub(crate) fn positions_in(&self, range: &KeyRange) -> &[u32] {
        match &self.records {
            Records::One(record) if range.contains(&record.key) => &[0],
            Records::One(_) => &[],
            Records::Many { records, by_key, .. } => {
                let key = |at: &u32| &*records[*at as usize].key;
                let from_start = &by_key[by_key.partition_point(|at| *key(at) < *range.start)..];
                &from_start[..from_start.partition_point(|at| range.contains(key(at)))]
            }
        }
    }

    /// Returns the memory charged for the changeset.
    pub(super) fn size(&self) -> Size {
        let user_bytes = allocated_bytes(self.author.user.as_ref().map_or(0, |user| user.len()));
        let message_bytes = allocated_bytes(self.message().map_or(0, |message| message.len()));
        let mut size = Size { record_bytes: user_bytes + message_bytes, value_bytes: 0 };
        self.records().iter().for_each(|record| size.add_record(&record.key, record.value()));
        self.schemas().iter().for_each(|change| size.add_schema(change));
        size
    }
}

/// Returns the changed keys, and then the prefixes of the changed schemas.
fn names<'a>(records: &'a [Record], schemas: &'a [SchemaChange]) -> impl Iterator<Item = &'a [u8]> {
    records.iter().map(|record| &*record.key).chain(schemas.iter().map(|change| change.prefix().as_bytes()))
}

fn first_name<'a>(records: &'a [Record], schemas: &'a [SchemaChange]) -> &'a [u8] {
    names(records, schemas).next().expect("a changeset should change a key or a schema")
}
