//! The schemas of prefixes. The state machine stores them as text, and never interprets one.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::is_default;
use serde::{Deserialize, Serialize};

use crate::command::Command;
use crate::command::effect::Refusal;
use crate::command::selection::KeyRange;
use crate::command::txn::Op;
use crate::line::{Line, Totals};

/// The size of all schemas together, as snapshot lines. Must never change.
pub const MAX_SCHEMAS_BYTES: u64 = 32 << 20;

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

    /// The size of its texts in bytes.
    pub const fn size_bytes(&self) -> usize {
        self.prefix.len() + self.overrides.len() + self.json.len()
    }
}

/// All schemas of a store. Cloning is O(1).
///
/// Invariant: no prefix begins with another.
#[derive(Clone, Debug, Default)]
pub struct Schemas {
    /// Each schema under each of its prefixes.
    by_prefix: Arc<BTreeMap<Vec<u8>, Arc<Schema>>>,
    totals: Totals,
}

impl Schemas {
    /// Returns the schemas in the order of their prefixes.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Schema>> {
        self.by_prefix.iter().filter(|(at, schema)| *at == schema.prefix.as_bytes()).map(|(_, schema)| schema)
    }

    /// Returns the schema with exactly this prefix.
    pub fn get(&self, prefix: &str) -> Option<&Arc<Schema>> {
        self.by_prefix.get(prefix.as_bytes()).filter(|schema| schema.prefix == prefix)
    }

    /// Returns the schema that has a key, under its prefix or among its overrides.
    pub fn of_key(&self, key: &[u8]) -> Option<&Arc<Schema>> {
        let (prefix, schema) =
            self.by_prefix.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        key.starts_with(prefix).then_some(schema)
    }

    /// Returns the schemas that have any key of a range. One may occur twice.
    pub fn within<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Arc<Schema>> {
        let later = self.by_prefix.range::<[u8], _>((Bound::Excluded(&*range.start), Bound::Unbounded));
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

    /// Returns the schemas after one has been set or deleted.
    pub(crate) fn changed(&self, change: &Schema) -> Result<Self, Refusal> {
        let mut changed = self.clone();
        let old = self.get(&change.prefix);
        if let Some(old) = old {
            let by_prefix = Arc::make_mut(&mut changed.by_prefix);
            old.prefixes().for_each(|prefix| drop(by_prefix.remove(prefix)));
            changed.totals.subtract(Totals::of(&Line::Schema(Arc::clone(old))));
        }
        if change.json.is_empty() {
            return old.map(|_| changed).ok_or(Refusal::NoSchema);
        }

        let Schema { prefix, overrides, .. } = change;
        let has_own_overrides =
            !overrides.is_empty() && (prefix.starts_with(overrides) || overrides.starts_with(prefix));
        if prefix.is_empty()
            || has_own_overrides
            || change.ranges().any(|range| changed.within(&range).next().is_some())
        {
            return Err(Refusal::SchemasOverlap);
        }
        changed.insert(Arc::new(change.clone()));
        if changed.totals.size_bytes > MAX_SCHEMAS_BYTES { Err(Refusal::SchemasFull) } else { Ok(changed) }
    }

    pub(crate) fn insert(&mut self, schema: Arc<Schema>) {
        self.totals.add(Totals::of(&Line::Schema(Arc::clone(&schema))));
        let entries = schema.prefixes().map(|prefix| (prefix.to_vec(), Arc::clone(&schema)));
        Arc::make_mut(&mut self.by_prefix).extend(entries);
    }

    pub(crate) const fn totals(&self) -> Totals {
        self.totals
    }
}
