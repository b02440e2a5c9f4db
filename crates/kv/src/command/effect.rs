//! The results of commands: returned to clients, and stored to deduplicate requests that have an id.

use bytes::Bytes;
use lograft_types::{LeaseId, Revision, ValueType};
use serde::{Deserialize, Serialize};

use crate::map::stored_value::StoredValue;
use crate::text::base64_bytes;

/// The maximum JSON size of an effect that is stored for request deduplication, in bytes. Must never change.
///
/// 4 KiB: at least 65,000 such records fit into the table, and larger responses rarely need a retry.
const MAX_REMEMBERED_BYTES: usize = 4 << 10;

/// The outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The store's revision after the command.
    pub revision: Revision,
    /// What the command did.
    pub effect: Effect,
}

/// What a command did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Effect {
    /// A value was stored.
    Set {
        /// The key's previous value. Shared rather than copied, because it is rarely read.
        prev: Option<StoredValue>,
    },
    /// The key was deleted, or did not exist.
    Deleted {
        /// The key's previous value.
        prev: Option<VersionedValue>,
    },
    /// The condition did not hold: nothing changed.
    ConditionFailed {
        /// The key's mod_revision; 0 if there is no such key.
        found: Revision,
    },
    /// A transaction was executed.
    Txn(TxnEffect),
    /// The command was refused: nothing changed.
    Refused(Refusal),
    /// A lease was granted.
    Granted {
        /// The lease id.
        lease: LeaseId,
    },
    /// A lease was revoked.
    Revoked {
        /// The lease id.
        lease: LeaseId,
        /// The number of attached keys that were deleted.
        deleted: u64,
    },
    /// The command has no result to return: an auth change, or an internal command such as a tombstone compaction or a
    /// lease checkpoint.
    Noted,
}

/// The reason why a command was refused. A refused command changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Refusal {
    /// A transaction would touch too many keys or return too much. See
    /// [`MAX_TOUCHED_KEYS`](crate::MAX_TOUCHED_KEYS) and [`MAX_RETURNED_BYTES`](crate::MAX_RETURNED_BYTES).
    TooLarge,
    /// The lease has expired, was revoked, or was never granted.
    NoLease(LeaseId),
    /// A lease with this id exists already.
    LeaseExists(LeaseId),
    /// No more keys can be attached to the lease. See [`MAX_LEASE_KEYS`](crate::MAX_LEASE_KEYS).
    LeaseFull(LeaseId),
    /// The lease is the [TTL lease](crate::Lease::is_key_ttl) of another key.
    LeaseOfOtherKey(LeaseId),
    /// `keep_value` or `keep_lease` was set, but the key does not exist.
    NoKey(#[serde(with = "base64_bytes")] Bytes),
    /// The history was already compacted at this revision or a later one, or the cluster was restored at a later one.
    Compacted {
        /// The revision of the last compaction or restore.
        compacted: Revision,
    },
    /// The revision to compact at does not exist yet.
    FutureRevision {
        /// The store's revision.
        present: Revision,
    },
    /// The request id was already used for a different request.
    OtherRequest,
    /// The request may already have been applied, but its outcome is unavailable: its deduplication record may have
    /// expired, or its response was too large to store or was purged by a compaction.
    TooOld {
        /// Deduplication records up to this revision may have expired.
        #[serde(rename = "forgotten")]
        expired_through: Revision,
    },
    /// The request may already have been applied: records with its id's deadline have expired.
    TooLate,
    /// Auth is enabled, and the command has no valid user.
    #[serde(rename = "nobody")]
    Unauthenticated,
    /// The user lacks a required permission.
    Forbidden,
    /// There is no such role.
    NoRole(String),
    /// There is no such user.
    NoUser(String),
    /// A user with this name exists already.
    UserExists(String),
    /// A role with this name exists already.
    RoleExists(String),
    /// The user does not have the role.
    RoleNotGranted,
    /// The role has no permission on exactly this range.
    PermissionNotGranted,
    /// The user has no such token.
    NoToken,
    /// The token is another user's.
    OtherToken,
    /// The change would leave auth enabled without any operator.
    NoOperator,
    /// The command would exceed the quota of one of the user's roles.
    OverQuota {
        /// The role.
        role: String,
        /// The exhausted resource: the name of a field of [`Resources`](crate::Resources).
        #[serde(rename = "what")]
        resource: String,
        /// The quota.
        #[serde(rename = "most")]
        limit: u64,
    },
    /// The command would add data, and the data has reached its part of the [`Capacity`](crate::Capacity).
    MemoryFull {
        /// The limit on the memory of the data.
        limit_bytes: u64,
    },
    /// All roles and users together are too large. See [`MAX_ACCESS_BYTES`](crate::MAX_ACCESS_BYTES).
    AccessFull,
    /// There are [`MAX_RATE_LIMITS`](crate::MAX_RATE_LIMITS) rate limits already.
    RateLimitsFull,
    /// The user or address has no rate limit.
    NoRateLimit,
    /// The command needs a higher feature level than the store's.
    UpgradeRequired,
    /// The command writes under a schema, and has no [`Check`](crate::Check) that still holds.
    Unchecked,
    /// The prefix has no schema.
    NoSchema,
    /// The prefix of a schema or of its overrides would lie within another.
    SchemasOverlap,
    /// All schemas together would exceed [`MAX_SCHEMAS_BYTES`](crate::MAX_SCHEMAS_BYTES).
    SchemasFull,
    /// [`Annotation::if_schemas`](crate::Annotation::if_schemas) does not hold.
    SchemasChanged,
    /// No issuer has this name, or it has changed since its keys were fetched.
    NoIssuer(String),
    /// There are [`MAX_ISSUERS`](crate::MAX_ISSUERS) issuers already.
    IssuersFull,
    /// No binding has this name.
    NoBinding(String),
    /// A local user with this name would collide with the users of an issuer.
    NameCollision(String),
    /// This name does not begin with that of an issuer.
    NotExternal(String),
    /// This user is not blocked.
    NotBlocked(String),
}

impl Effect {
    /// The bytes of the keys and values that a transaction returns; 0 for any other command.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Txn(effect) => effect.size_bytes(),
            Self::Set { .. }
            | Self::Deleted { .. }
            | Self::ConditionFailed { .. }
            | Self::Refused(_)
            | Self::Granted { .. }
            | Self::Revoked { .. }
            | Self::Noted => 0,
        }
    }

    /// Drops the previous value from the effect of a SET or DELETE; a DELETE still records whether the key existed.
    /// Only transactions can ask for previous values.
    #[must_use]
    pub fn without_prev_value(self) -> Self {
        match self {
            Self::Set { .. } => Self::Set { prev: None },
            Self::Deleted { prev } => Self::Deleted { prev: prev.map(|_| VersionedValue::default()) },
            effect => effect,
        }
    }

    /// Encodes the effect as JSON.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("an effect should serialize to JSON")
    }

    /// Decodes the result of [`Self::encode`]; `None` if this version does not know the effect.
    pub fn decode(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    /// Whether the effect is too large to store for request deduplication.
    pub fn is_too_long(&self) -> bool {
        let Self::Txn(_) = self else { return false };
        // The raw size is a cheap lower bound on the JSON size.
        self.size_bytes() > MAX_REMEMBERED_BYTES || self.encode().len() > MAX_REMEMBERED_BYTES
    }

    /// Whether a transaction returns a value, not empty, whose pair satisfies `matches`.
    pub fn returns_value(&self, matches: &impl Fn(&KeyValue) -> bool) -> bool {
        matches!(self, Self::Txn(txn) if txn.returns_value(matches))
    }

    /// Whether the command changed anything.
    pub fn is_change(&self) -> bool {
        match self {
            Self::Set { .. } => true,
            Self::Deleted { prev } => prev.is_some(),
            Self::Revoked { deleted, .. } => *deleted > 0,
            Self::ConditionFailed { .. } | Self::Refused(_) | Self::Granted { .. } | Self::Noted => false,
            Self::Txn(effect) => effect.is_change(),
        }
    }
}

/// What a transaction did.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub struct TxnEffect {
    /// Whether all of the transaction's comparisons held.
    pub succeeded: bool,
    /// The effect of each executed operation, in order.
    pub effects: Vec<OpEffect>,
}

impl TxnEffect {
    fn returns_value(&self, matches: &impl Fn(&KeyValue) -> bool) -> bool {
        let is_match = |pair: &KeyValue| !pair.stored.value.is_empty() && matches(pair);
        self.effects.iter().any(|effect| match effect {
            OpEffect::Set { prev: pair } | OpEffect::Deleted { prev: pair, .. } | OpEffect::Got(pair) => {
                pair.iter().any(is_match)
            }
            OpEffect::RangeDeleted { prev: pairs, .. } | OpEffect::Listed(Page { items: pairs, .. }) => {
                pairs.iter().any(is_match)
            }
            OpEffect::Txn(inner) => inner.returns_value(matches),
        })
    }
}

/// The effect of one operation of a transaction. Previous values are included only if `prev_kv` was set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum OpEffect {
    /// A value was stored.
    Set {
        /// The previous key-value pair.
        prev: Option<KeyValue>,
    },
    /// A key was deleted, or did not exist.
    Deleted {
        /// Whether the key existed.
        existed: bool,
        /// The previous key-value pair.
        prev: Option<KeyValue>,
    },
    /// A range was deleted.
    RangeDeleted {
        /// The number of deleted keys.
        deleted: u64,
        /// The deleted key-value pairs.
        prev: Vec<KeyValue>,
    },
    /// A key was read; `None`: there is no such key.
    Got(Option<KeyValue>),
    /// Keys were listed.
    Listed(Page),
    /// A nested transaction was executed.
    Txn(TxnEffect),
}

/// A value with its revisions, version and lease, as in etcd. The store holds it as a [`StoredValue`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub struct VersionedValue {
    /// The value.
    #[serde(rename = "value64", with = "base64_bytes")]
    pub value: Bytes,
    /// The revision at which the key was created.
    pub create_revision: Revision,
    /// The revision of the last Set of the key.
    pub mod_revision: Revision,
    /// The number of Sets since the key was created, including the first.
    pub version: u64,
    /// The lease that the key is attached to; 0: none.
    pub lease: LeaseId,
    /// The key's type.
    #[serde(rename = "type", default, skip_serializing_if = "ValueType::is_none")]
    pub value_type: ValueType,
}

impl VersionedValue {
    /// Combines the value with its key into a [`KeyValue`].
    pub fn with_key(self, key: &Bytes) -> KeyValue {
        KeyValue { key: key.clone(), stored: self }
    }
}

/// A key with its value and metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub struct KeyValue {
    /// The key.
    #[serde(rename = "key64", with = "base64_bytes")]
    pub key: Bytes,
    /// The value and its metadata.
    pub stored: VersionedValue,
}

impl KeyValue {
    /// The bytes of the key and the value.
    pub fn size_bytes(&self) -> usize {
        self.key.len() + self.stored.value.len()
    }
}

/// One page of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Page {
    /// The keys.
    pub items: Vec<KeyValue>,
    /// Whether more keys follow this page.
    pub more: bool,
    /// The number of matching keys, for a count-only read.
    pub count: Option<u64>,
}

impl Page {
    /// Returns the total size of the page's keys and values, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.items.iter().map(KeyValue::size_bytes).sum()
    }
}
