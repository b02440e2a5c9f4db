//! What commands do: the outcomes that clients are told, and that the state keeps of requests with an id.

use std::sync::Arc;

use bytes::Bytes;
use lograft_types::{LeaseId, Revision};
use serde::{Deserialize, Serialize};

use crate::base64_bytes;

/// The longest effect that is remembered for a request that may come again, in bytes of its JSON. The same on every node, for
/// ever.
///
/// 4 KiB: the memory has room for 65,000 such requests at least, and hardly any client asks for more and loses the response.
const MAX_REMEMBERED_BYTES: usize = 4 << 10;

/// The outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The store's revision after the command.
    pub revision: Revision,
    /// What it did.
    pub effect: Effect,
}

/// What a command did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Effect {
    /// A value was stored.
    Set {
        /// The key's previous value. It is shared, because hardly anybody looks at it.
        prev: Option<Arc<VersionedValue>>,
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
    /// A transaction was carried out.
    Txn(TxnEffect),
    /// The command was refused: nothing changed.
    Refused(Refusal),
    /// A lease was granted.
    Granted {
        /// Its id.
        lease: LeaseId,
    },
    /// A lease has ended.
    Revoked {
        /// Its id.
        lease: LeaseId,
        /// How many keys went with it.
        deleted: u64,
    },
    /// Roles or users have changed; or old deletions were forgotten, or leases were checkpointed, which no
    /// client asks for.
    Noted,
}

/// Why a command is refused. Nothing changes then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Refusal {
    /// A transaction would touch too many keys or return too much. See
    /// [`MAX_TOUCHED_KEYS`](super::MAX_TOUCHED_KEYS) and [`MAX_RETURNED_BYTES`](super::MAX_RETURNED_BYTES).
    TooLarge,
    /// The lease has ended, or was never granted.
    NoLease(LeaseId),
    /// A lease with this id exists already.
    LeaseExists(LeaseId),
    /// No more keys can be attached to the lease. See [`MAX_LEASE_KEYS`](crate::MAX_LEASE_KEYS).
    LeaseFull(LeaseId),
    /// The value or the lease of a key is to be kept, but there is no such key.
    NoKey(#[serde(with = "base64_bytes")] Bytes),
    /// Another request had the same id.
    OtherRequest,
    /// The request may have been carried out before, or was: the requests up to this revision are forgotten, or what this
    /// one did was too long to be remembered.
    TooOld {
        /// The revision.
        #[serde(rename = "forgotten")]
        expired_through: Revision,
    },
    /// Rights are checked, and no user was named.
    #[serde(rename = "nobody")]
    Unauthenticated,
    /// The user lacks a right.
    Forbidden,
    /// There is no such role.
    NoRole(String),
    /// There is no such user.
    NoUser(String),
    /// The user has no such token.
    NoToken,
    /// The token is another user's.
    OtherToken,
    /// Nobody would be left who may change the rights.
    NoOperator,
    /// A role of the user has a quota that this would exceed.
    OverQuota {
        /// The role.
        role: String,
        /// Of what: the name of a field of [`Resources`](crate::Resources).
        #[serde(rename = "what")]
        resource: String,
        /// The quota.
        #[serde(rename = "most")]
        limit: u64,
    },
    /// All roles and users together are too large. See [`MAX_ACCESS_BYTES`](crate::MAX_ACCESS_BYTES).
    AccessFull,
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

    /// The same without what a key held before a SET or a DELETE, but for whether it existed. Only a transaction can ask for
    /// that.
    #[must_use]
    pub fn without_prev_value(self) -> Self {
        match self {
            Self::Set { .. } => Self::Set { prev: None },
            Self::Deleted { prev } => Self::Deleted { prev: prev.map(|_| VersionedValue::default()) },
            effect => effect,
        }
    }

    /// Whether it is too long to be remembered for a request that may come again.
    pub fn is_too_long(&self) -> bool {
        let Self::Txn(_) = self else { return false };
        let json_bytes = || serde_json::to_vec(self).expect("an effect is JSON").len();
        // Its JSON is longer than its keys and values.
        self.size_bytes() > MAX_REMEMBERED_BYTES || json_bytes() > MAX_REMEMBERED_BYTES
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
    /// Whether its comparisons held.
    pub succeeded: bool,
    /// What each operation did that was carried out.
    pub effects: Vec<OpEffect>,
}

/// What an operation of a transaction did. What a key held before is there only if the operation asks for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum OpEffect {
    /// A value was stored.
    Set {
        /// What the key held before.
        prev: Option<KeyValue>,
    },
    /// The key does not exist any more.
    Deleted {
        /// Whether it existed.
        existed: bool,
        /// What it held before.
        prev: Option<KeyValue>,
    },
    /// A range was deleted.
    RangeDeleted {
        /// The number of keys.
        deleted: u64,
        /// What they held before.
        prev: Vec<KeyValue>,
    },
    /// A key was read; `None`: there is no such key.
    Got(Option<KeyValue>),
    /// Keys were listed.
    Listed(Page),
    /// Another transaction was carried out.
    Txn(TxnEffect),
}

/// A value and its history, in etcd's terms.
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
    /// The lease that the key is attached to, and goes with; 0: none.
    pub lease: LeaseId,
}

impl VersionedValue {
    /// This as what a key holds.
    pub fn with_key(self, key: &Bytes) -> KeyValue {
        KeyValue { key: key.clone(), stored: self }
    }
}

/// A key with its value and history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub struct KeyValue {
    /// The key.
    #[serde(rename = "key64", with = "base64_bytes")]
    pub key: Bytes,
    /// The value and its history.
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
    /// Whether there are more keys after these.
    pub more: bool,
    /// If the keys are only counted: how many there are.
    pub count: Option<u64>,
}

impl Page {
    /// The bytes of its keys and values.
    pub fn size_bytes(&self) -> usize {
        self.items.iter().map(KeyValue::size_bytes).sum()
    }
}
