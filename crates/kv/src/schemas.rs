//! The schemas of prefixes. The state machine stores them as text, and never interprets one.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::level::Feature;
use lograft_types::{Revision, is_default};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::command::Command;
use crate::command::effect::Refusal;
use crate::command::selection::KeyRange;
use crate::command::txn::Op;
use crate::line::{Line, Totals};
use crate::map::ordered_map::{MapValue, OrderedMap, Usage};

/// The size of all schemas together, as snapshot lines. Must never change.
pub const MAX_SCHEMAS_BYTES: u64 = 32 << 20;

/// The memory of a schema besides its texts. Must never change.
const SCHEMA_BYTES: u64 = 256;

/// The JSON Schema of a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Schema {
    /// The prefix.
    #[serde(rename = "schema_of")]
    pub prefix: String,
    /// The prefix whose folders are each laid over [`Self::prefix`]; empty if there is none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub overrides: String,
    /// The schema. In a command, an empty one deletes the schema of the prefix.
    pub json: String,
}

impl Schema {
    /// The prefix, and that of the overrides.
    pub fn prefixes(&self) -> impl Iterator<Item = &[u8]> {
        [&self.prefix, &self.overrides].into_iter().filter(|prefix| !prefix.is_empty()).map(String::as_bytes)
    }

    /// The keys of [`Self::prefixes`].
    pub fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        self.prefixes().map(|prefix| KeyRange::prefix(&Bytes::copy_from_slice(prefix)))
    }

    /// Returns the change that deletes the schema of a prefix.
    pub fn deletion(prefix: String) -> Self {
        Self { prefix, ..Self::default() }
    }

    /// Hashes the schemas that some prefixes have, for [`Annotation::if_schemas`](crate::Annotation::if_schemas).
    pub fn digest<'a>(schemas: impl Iterator<Item = Option<&'a Arc<Self>>>) -> u64 {
        let json = serde_json::to_vec(&schemas.collect::<Vec<_>>());
        XxHash3_64::oneshot(&json.expect("writing to a Vec cannot fail"))
    }

    /// What it counts towards quotas: as much as one key with its texts.
    pub(crate) const fn usage(&self) -> Usage {
        Usage { keys: 1, bytes: self.size_bytes() as u64 }
    }

    /// The size of its texts in bytes.
    pub const fn size_bytes(&self) -> usize {
        self.prefix.len() + self.overrides.len() + self.json.len()
    }
}

impl MapValue for Schema {
    fn revised_at(&self) -> Revision {
        Revision::new(0)
    }

    fn size_bytes(&self) -> usize {
        self.overrides.len() + self.json.len()
    }
}

/// One change of the schema of a prefix.
///
/// Invariant: at least one side exists, and both have the same prefix. If the history has dropped the values of the
/// revision, their JSON is empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SchemaChange {
    /// The earlier schema; `None` if the prefix had none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Arc<Schema>>,
    /// The later schema; `None` if it was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<Arc<Schema>>,
}

impl SchemaChange {
    /// The schemas before and after the change, as far as they exist.
    pub fn sides(&self) -> impl Iterator<Item = &Arc<Schema>> {
        self.before.iter().chain(&self.after)
    }

    /// The prefix.
    pub fn prefix(&self) -> &str {
        self.sides().next().map_or("", |schema| &schema.prefix)
    }

    /// The keys of the prefix. A read of the history or an undo includes the change if it has all of them.
    pub fn range(&self) -> KeyRange {
        KeyRange::prefix(&Bytes::copy_from_slice(self.prefix().as_bytes()))
    }

    /// Whether the history has dropped the JSON.
    pub fn is_dropped(&self) -> bool {
        self.sides().any(|schema| schema.json.is_empty())
    }

    pub(crate) fn drop_json(&mut self) {
        for schema in self.before.iter_mut().chain(&mut self.after) {
            let Schema { prefix, overrides, .. } = &**schema;
            *schema = Arc::new(Schema {
                prefix: prefix.clone(),
                overrides: overrides.clone(),
                json: String::new(),
            });
        }
    }
}

/// All schemas of a store. Cloning is O(1).
///
/// Invariant: no prefix begins with another.
#[derive(Clone, Debug, Default)]
pub struct Schemas {
    /// Each schema under each of its prefixes.
    by_prefix: OrderedMap<Arc<Schema>>,
    /// Each schema under its own prefix.
    own: OrderedMap<Arc<Schema>>,
    totals: Totals,
}

impl Schemas {
    /// Returns the schemas in the order of their prefixes.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Schema>> {
        self.own.range_from(Bound::Unbounded).map(|(_, schema)| schema)
    }

    /// A hash of all schemas, which is 0 if there are none. O(1).
    pub const fn hash(&self) -> u128 {
        self.totals.hash_sum
    }

    /// Returns the schema with exactly this prefix.
    pub fn get(&self, prefix: &str) -> Option<&Arc<Schema>> {
        self.own.get(prefix.as_bytes())
    }

    /// Returns the schema that has a key, under its prefix or among its overrides.
    pub fn of_key(&self, key: &[u8]) -> Option<&Arc<Schema>> {
        self.by_prefix.get(key).or_else(|| {
            let (prefix, schema) = self.by_prefix.reversed_before(Some(key)).next()?;
            key.starts_with(prefix).then_some(schema)
        })
    }

    /// Returns the prefix of the keys that are validated together with a key: that of its schema, or its folder among the
    /// overrides.
    pub fn document_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let Schema { prefix, overrides, .. } = &**self.of_key(key)?;
        if key.starts_with(prefix.as_bytes()) {
            return Some(&key[..prefix.len()]);
        }
        let slash = key[overrides.len()..].iter().position(|byte| *byte == b'/')?;
        Some(&key[..=overrides.len() + slash])
    }

    /// Returns the schemas that have any key of a range. One may occur twice.
    pub fn within<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Arc<Schema>> {
        let later = self.by_prefix.range_from(Bound::Excluded(&range.start));
        let later = later.take_while(|(prefix, _)| range.contains(prefix)).map(|(_, schema)| schema);
        self.of_key(&range.start).into_iter().chain(later)
    }

    /// Returns the schemas whose keys any branch of a command may write, in the order of their prefixes.
    pub fn written_by(&self, command: &Command) -> Vec<&Arc<Schema>> {
        let mut found = Vec::new();
        if self.by_prefix.is_empty() {
            return found;
        }
        if let Command::Txn(txn) = command.inner() {
            txn.for_each_operation(&mut |operation| match operation {
                Op::Set { key, .. } | Op::Delete { key, .. } => found.extend(self.of_key(key)),
                Op::DeleteRange { range, .. } => {
                    found.extend(self.within(range).filter_map(|schema| self.get(&schema.prefix)));
                }
                Op::Get { .. } | Op::List(_) | Op::Txn(_) => {}
            });
        }
        found.extend(command.inner().single_key().and_then(|key| self.of_key(key)));
        found.sort_by_key(|schema| &schema.prefix);
        found.dedup_by_key(|schema| Arc::as_ptr(schema));
        found
    }

    /// Returns what setting or deleting some schemas would change, in the order of the prefixes. A schema that stays as
    /// it is has no change. Only the result must be free of overlaps, so one step can move a schema.
    ///
    /// # Errors
    /// Fails if a schema to delete does not exist, a prefix occurs twice, or the result overlaps or is too large.
    pub fn changes(&self, wanted: &[Schema]) -> Result<Vec<SchemaChange>, Refusal> {
        let mut changes = Vec::with_capacity(wanted.len());
        let mut result = self.clone();
        for schema in wanted {
            let before = self.get(&schema.prefix).cloned();
            let after = (!schema.json.is_empty()).then(|| Arc::new(schema.clone()));
            if before.is_none() && after.is_none() {
                return Err(Refusal::NoSchema);
            }
            result.remove(&schema.prefix);
            changes.push(SchemaChange { before, after });
        }
        changes.sort_by(|one, other| one.prefix().cmp(other.prefix()));
        if changes.windows(2).any(|pair| pair[0].prefix() == pair[1].prefix()) {
            return Err(Refusal::SchemasOverlap);
        }

        for schema in changes.iter().filter_map(|change| change.after.as_ref()) {
            if result.overlaps(schema) {
                return Err(Refusal::SchemasOverlap);
            }
            result.insert(Arc::clone(schema));
        }
        if result.totals.size_bytes > MAX_SCHEMAS_BYTES {
            return Err(Refusal::SchemasFull);
        }
        changes.retain(|change| change.before != change.after);
        Ok(changes)
    }

    /// Whether a new schema would share keys with another, or its prefix with its overrides.
    pub(crate) fn overlaps(&self, schema: &Schema) -> bool {
        let Schema { prefix, overrides, .. } = schema;
        let has_own_overrides =
            !overrides.is_empty() && (prefix.starts_with(overrides) || overrides.starts_with(prefix));
        prefix.is_empty()
            || has_own_overrides
            || schema.ranges().any(|range| self.within(&range).next().is_some())
    }

    /// Applies the result of [`Self::changes`].
    pub(crate) fn apply(&mut self, changes: &[SchemaChange]) {
        for change in changes {
            self.remove(change.prefix());
        }
        for schema in changes.iter().filter_map(|change| change.after.as_ref()) {
            self.insert(Arc::clone(schema));
        }
    }

    pub(crate) fn remove(&mut self, prefix: &str) {
        let Some(schema) = self.own.remove(prefix.as_bytes()) else { return };
        for prefix in schema.prefixes() {
            self.by_prefix.remove(prefix);
        }
        self.totals.subtract(Totals::of(&Line::Schema(schema)));
    }

    pub(crate) fn insert(&mut self, schema: Arc<Schema>) {
        self.totals.add(Totals::of(&Line::Schema(Arc::clone(&schema))));
        for prefix in schema.prefixes() {
            self.by_prefix.insert(prefix, Arc::clone(&schema));
        }
        self.own.insert(schema.prefix.as_bytes(), Arc::clone(&schema));
    }

    /// The [`Schema::usage`] of the schemas whose prefix, as a key, lies in a range. O(log n).
    pub(crate) fn usage(&self, range: &KeyRange) -> Usage {
        if range.is_empty() { Usage::default() } else { self.own.usage(&range.start, range.end.as_deref()) }
    }

    /// The estimated memory, in bytes.
    pub(crate) const fn memory_bytes(&self, feature_level: u32) -> u64 {
        let fixed_bytes = if Feature::SchemasAsData.is_enabled_at(feature_level) { SCHEMA_BYTES } else { 0 };
        4 * self.totals.size_bytes + fixed_bytes * self.own.len() as u64
    }

    pub(crate) const fn totals(&self) -> Totals {
        self.totals
    }
}
