//! Transactions: several operations that take effect together, depending on what is stored.
//!
//! They work as in etcd. All comparisons of a transaction, and of those inside it, are made before its first operation.
//! Then the operations run in order, and each sees what the ones before it have done. All changes get one revision.
//!
//! Caveat: nothing here limits how many operations there are.

use bytes::Bytes;
use lograft_types::{LeaseId, Revision, ValueType};
use serde::{Deserialize, Serialize};

use crate::command::effect::{KeyValue, OpEffect, TxnEffect};
use crate::command::selection::{KeyRange, Selection};
use crate::leases::types::Attachment;
use crate::map::stored_value::StoredValue;

/// The maximum number of keys that a transaction may touch in range deletes, range comparisons and scans. Must never
/// change: nodes with different limits would diverge.
///
/// 100,000: deleting that many keys takes a few tenths of a second at most, and delays heartbeats meanwhile.
pub const MAX_TOUCHED_KEYS: usize = 100_000;

/// The maximum bytes that a transaction may return in Gets and previous values. A single pair may be larger. Must never
/// change.
///
/// 3 MiB, like a List page: gRPC clients accept 4 MiB by default, and by the time a client rejects an oversized
/// response, the transaction is already applied.
pub const MAX_RETURNED_BYTES: usize = 3 << 20;

/// A higher [`Txn::large_result_bytes`] counts as this. Must never change.
///
/// 128 MiB: the encoded result fits into the leader's message to the node that forwarded the transaction.
pub const MAX_LARGE_RETURNED_BYTES: usize = 128 << 20;

/// What the metadata of a pair counts towards [`Txn::large_result_bytes`]. Must never change.
pub const LARGE_PAIR_BYTES: usize = 128;

/// A transaction: comparisons, and the operations to run depending on their result.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The transaction is refused unless this lease exists. Fences the writes of a lock holder whose lease has expired,
    /// regardless of its clock.
    pub if_lease: Option<LeaseId>,
    /// The transaction succeeds if all of these hold. Without any, it succeeds.
    pub compare: Vec<Compare>,
    /// The operations to run if all comparisons hold.
    pub success: Vec<Op>,
    /// The operations to run if any comparison fails.
    pub failure: Vec<Op>,
    /// Makes the transaction [large](Self::is_large), and refuses it if it could return more bytes than this, counting
    /// [`LARGE_PAIR_BYTES`] more for each pair. Only the outermost transaction may set it.
    pub large_result_bytes: Option<usize>,
}

/// An operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Stores a value.
    Set {
        /// The key; not empty.
        key: Bytes,
        /// The new value; `None` keeps the current value.
        value: Option<Bytes>,
        /// The lease that the key is attached to from now on.
        lease: Attachment,
        /// The type that the write states. Without one, a new value [inherits](ValueType::inherited) the key's type,
        /// and a kept value keeps it.
        value_type: Option<ValueType>,
        /// Return the previous key-value pair.
        prev_kv: bool,
    },
    /// Removes a key.
    Delete {
        /// The key; not empty.
        key: Bytes,
        /// Return the previous key-value pair.
        prev_kv: bool,
    },
    /// Removes all keys of a range.
    DeleteRange {
        /// The range.
        range: KeyRange,
        /// Return the deleted key-value pairs.
        prev_kv: bool,
    },
    /// Reads a key.
    Get {
        /// The key; not empty.
        key: Bytes,
    },
    /// Reads a page of keys.
    List(Selection),
    /// A nested transaction.
    Txn(Txn),
}

/// A comparison of stored keys with what a client expects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The key or range to compare.
    pub keys: CompareTarget,
    /// The required relation between the stored field and the operand.
    pub result: Ordering,
    /// The field to compare, and the value to compare it with.
    pub operand: Operand,
}

/// The keys of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    /// One key. If it does not exist, its revisions, version and lease are 0, and every value comparison fails.
    Key(Bytes),
    /// Every key of a range. If there is none, the comparison behaves as for a missing key.
    Range(KeyRange),
}

impl CompareTarget {
    /// Returns the keys as a range.
    pub fn range(&self) -> KeyRange {
        match self {
            Self::Key(key) => KeyRange::only(key),
            Self::Range(range) => range.clone(),
        }
    }
}

/// The comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Ordering {
    /// The stored field equals the operand.
    Equal,
    /// The stored field differs from the operand.
    NotEqual,
    /// The stored field is greater than the operand.
    Greater,
    /// The stored field is less than the operand.
    Less,
}

/// The field that a comparison reads, with the value to compare it with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operand {
    /// The value, in bytewise order.
    Value(Bytes),
    /// The number of Sets since the key was created.
    Version(u64),
    /// The revision at which the key was created.
    CreateRevision(Revision),
    /// The revision of the last Set of the key.
    ModRevision(Revision),
    /// The lease that the key is attached to; 0: none. As in etcd, ids are ordered as signed numbers.
    Lease(LeaseId),
}

/// A transaction changes a key twice.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the transaction changes {:?} twice: each key may change once", String::from_utf8_lossy(.0))]
pub struct ChangedTwice(pub Bytes);

impl Op {
    /// Whether the operation may change a key.
    pub fn is_write(&self) -> bool {
        match self {
            Self::Set { .. } | Self::Delete { .. } | Self::DeleteRange { .. } => true,
            Self::Get { .. } | Self::List(_) => false,
            Self::Txn(txn) => txn.is_write(),
        }
    }

    /// The operation's key or range; see also [`Txn::first_keys`].
    pub fn first_keys(&self) -> Option<CompareTarget> {
        match self {
            Self::Set { key, .. } | Self::Delete { key, .. } | Self::Get { key } => {
                Some(CompareTarget::Key(key.clone()))
            }
            Self::DeleteRange { range, .. } | Self::List(Selection { range, .. }) => {
                Some(CompareTarget::Range(range.clone()))
            }
            Self::Txn(inner) => inner.first_keys(),
        }
    }

    fn size_bytes(&self) -> usize {
        match self {
            Self::Set { key, value, .. } => key.len() + value.as_ref().map_or(0, Bytes::len),
            Self::Delete { key, .. } | Self::Get { key } => key.len(),
            Self::DeleteRange { range, .. } | Self::List(Selection { range, .. }) => range.size_bytes(),
            Self::Txn(txn) => txn.size_bytes(),
        }
    }
}

impl Txn {
    /// Whether the transaction is exempt from [`MAX_TOUCHED_KEYS`], [`MAX_RETURNED_BYTES`] and
    /// [`MAX_LEASE_KEYS`](crate::MAX_LEASE_KEYS). It may scan the whole store a few times instead.
    ///
    /// Every transaction of a client is large. Others are in the logs of earlier releases.
    pub const fn is_large(&self) -> bool {
        self.large_result_bytes.is_some()
    }

    /// Calls `visit` for the operations of all branches, other than nested transactions themselves.
    pub fn for_each_operation(&self, visit: &mut impl FnMut(&Op)) {
        for operation in self.operations() {
            if let Op::Txn(inner) = operation {
                inner.for_each_operation(visit);
            } else {
                visit(operation);
            }
        }
    }

    /// The keys of the first operation, or else of the first comparison.
    pub fn first_keys(&self) -> Option<CompareTarget> {
        self.operations().find_map(Op::first_keys).or_else(|| Some(self.compare.first()?.keys.clone()))
    }

    /// Whether the transaction may modify the store.
    pub fn is_write(&self) -> bool {
        self.operations().any(Op::is_write)
    }

    /// Whether any branch gives a key a TTL.
    pub fn has_ttl(&self) -> bool {
        self.operations().any(|operation| match operation {
            Op::Set { lease, .. } => matches!(lease, Attachment::Ttl { .. }),
            Op::Txn(txn) => txn.has_ttl(),
            Op::Delete { .. } | Op::DeleteRange { .. } | Op::Get { .. } | Op::List(_) => false,
        })
    }

    /// Whether any branch states the type of a key.
    pub fn states_type(&self) -> bool {
        self.operations().any(|operation| match operation {
            Op::Set { value_type, .. } => value_type.is_some(),
            Op::Txn(txn) => txn.states_type(),
            Op::Delete { .. } | Op::DeleteRange { .. } | Op::Get { .. } | Op::List(_) => false,
        })
    }

    /// Whether neither branch of the transaction sets a key.
    pub fn only_deletes(&self) -> bool {
        self.operations().all(|operation| match operation {
            Op::Set { .. } => false,
            Op::Delete { .. } | Op::DeleteRange { .. } | Op::Get { .. } | Op::List(_) => true,
            Op::Txn(txn) => txn.only_deletes(),
        })
    }

    /// Whether the transaction accesses only individual keys, and no ranges.
    pub fn names_its_keys(&self) -> bool {
        self.compare.iter().all(|compare| matches!(compare.keys, CompareTarget::Key(_)))
            && self.operations().all(|operation| match operation {
                Op::DeleteRange { .. } | Op::List(_) => false,
                Op::Txn(txn) => txn.names_its_keys(),
                Op::Set { .. } | Op::Delete { .. } | Op::Get { .. } => true,
            })
    }

    /// Returns the total size of the transaction's keys and values, in bytes.
    pub fn size_bytes(&self) -> usize {
        let compared = self.compare.iter().map(Compare::size_bytes).sum::<usize>();
        compared + self.operations().map(Op::size_bytes).sum::<usize>()
    }

    pub(crate) fn operations(&self) -> impl Iterator<Item = &Op> {
        self.success.iter().chain(&self.failure)
    }

    /// Checks that no key can change twice, whichever comparisons hold. As in etcd, a key may be in several ranges that
    /// are deleted.
    ///
    /// # Errors
    /// Fails with a key that may change twice.
    pub fn check(&self) -> Result<(), ChangedTwice> {
        self.changes().map(drop)
    }

    /// Everything that the transaction may change.
    fn changes(&self) -> Result<Mutations<'_>, ChangedTwice> {
        let mut changes = collect_mutations(&self.success)?;
        let failure = collect_mutations(&self.failure)?;
        changes.sets.extend(failure.sets);
        changes.deletions.extend(failure.deletions);
        Ok(changes)
    }
}

/// The keys that operations may set, and the ranges that they may delete, each with the position of its operation.
#[derive(Default)]
struct Mutations<'a> {
    sets: Vec<(&'a Bytes, usize)>,
    deletions: Vec<(KeyRange, usize)>,
}

/// The changes of operations that run one after another. Those of a single operation may overlap, because they can be
/// in different branches of a nested transaction.
fn collect_mutations(operations: &[Op]) -> Result<Mutations<'_>, ChangedTwice> {
    let Mutations { mut sets, mut deletions } = Mutations::default();
    for (position, operation) in operations.iter().enumerate() {
        match operation {
            Op::Set { key, .. } => sets.push((key, position)),
            Op::Delete { key, .. } => deletions.push((KeyRange::only(key), position)),
            Op::DeleteRange { range, .. } => deletions.push((range.clone(), position)),
            Op::Get { .. } | Op::List(_) => {}
            Op::Txn(txn) => {
                let nested = txn.changes()?;
                sets.extend(nested.sets.into_iter().map(|(key, _)| (key, position)));
                deletions.extend(nested.deletions.into_iter().map(|(range, _)| (range, position)));
            }
        }
    }
    sets.sort();
    sets.dedup();
    if let Some(pair) = sets.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        return Err(ChangedTwice(pair[0].0.clone()));
    }
    for (range, position) in &deletions {
        let from_start = &sets[sets.partition_point(|(key, _)| **key < range.start)..];
        let within = &from_start[..from_start.partition_point(|(key, _)| range.contains(key))];
        if let Some((key, _)) = within.iter().find(|(_, other)| other != position) {
            return Err(ChangedTwice((*key).clone()));
        }
    }
    Ok(Mutations { sets, deletions })
}

impl TxnEffect {
    /// Whether the transaction changed any key.
    pub fn is_change(&self) -> bool {
        self.effects.iter().any(|effect| match effect {
            OpEffect::Set { .. } => true,
            OpEffect::Deleted { existed, .. } => *existed,
            OpEffect::RangeDeleted { deleted, .. } => *deleted > 0,
            OpEffect::Got(_) | OpEffect::Listed(_) => false,
            OpEffect::Txn(inner) => inner.is_change(),
        })
    }

    /// Returns the total size of the returned keys and values, in bytes.
    pub fn size_bytes(&self) -> usize {
        let bytes = self.effects.iter().map(|effect| match effect {
            OpEffect::Set { prev: one } | OpEffect::Deleted { prev: one, .. } | OpEffect::Got(one) => {
                one.as_ref().map_or(0, KeyValue::size_bytes)
            }
            OpEffect::RangeDeleted { prev, .. } => prev.iter().map(KeyValue::size_bytes).sum(),
            OpEffect::Listed(page) => page.size_bytes(),
            OpEffect::Txn(inner) => inner.size_bytes(),
        });
        bytes.sum()
    }
}

impl Compare {
    pub(crate) fn size_bytes(&self) -> usize {
        let keys = match &self.keys {
            CompareTarget::Key(key) => key.len(),
            CompareTarget::Range(range) => range.size_bytes(),
        };
        let value = match &self.operand {
            Operand::Value(value) => value.len(),
            Operand::Version(_)
            | Operand::CreateRevision(_)
            | Operand::ModRevision(_)
            | Operand::Lease(_) => 0,
        };
        keys + value
    }

    pub(crate) fn holds_for(&self, stored: Option<&StoredValue>) -> bool {
        let zero = Revision::new(0);
        let found = match &self.operand {
            Operand::Value(value) => {
                let Some(stored) = stored else { return false };
                stored.value().cmp(value)
            }
            Operand::Version(version) => stored.map_or(0, |stored| stored.version).cmp(version),
            Operand::CreateRevision(revision) => {
                stored.map_or(zero, |stored| stored.create_revision).cmp(revision)
            }
            Operand::ModRevision(revision) => stored.map_or(zero, |stored| stored.mod_revision).cmp(revision),
            Operand::Lease(lease) => {
                let attached = stored.map_or(LeaseId::NONE, |stored| stored.lease());
                attached.get().cast_signed().cmp(&lease.get().cast_signed())
            }
        };
        match self.result {
            Ordering::Equal => found.is_eq(),
            Ordering::NotEqual => found.is_ne(),
            Ordering::Greater => found.is_gt(),
            Ordering::Less => found.is_lt(),
        }
    }
}

#[cfg(test)]
mod tests;
