//! Commands, and the errors for payloads that are not commands.
//!
//! The JSON encoding is in `json.rs`.

use bytes::Bytes;
use lograft_types::{LeaseId, LogIndex, Revision};
use serde::{Deserialize, Serialize};

use crate::access::AccessChange;
use crate::lease::{Checkpoint, Label};
use crate::txn::Txn;

/// A change of the store.
///
/// Keys and values are bytes. In JSON they are text, or base64 under `key64` and `value64` if they are not UTF-8 or
/// if base64 is shorter than the escaped text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Stores a value.
    Set {
        /// The key; not empty.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// Set only if the key's mod_revision is this; 0: only if the key does not exist.
        if_mod_revision: Option<Revision>,
    },
    /// Removes a key.
    Delete {
        /// The key; not empty.
        key: Bytes,
        /// Delete only if the key's mod_revision is this; 0: only if the key does not exist.
        if_mod_revision: Option<Revision>,
    },
    /// Several operations that take effect together.
    Txn(Txn),
    /// Forgets which keys were deleted up to this revision. Leaders propose it.
    CompactTombstones {
        /// The revision.
        through: Revision,
    },
    /// Raises the revision, and forgets what was changed and deleted before. The first leader of a restored cluster proposes
    /// it: no revision of the life that was lost may come again, because clients may still know it.
    Bump {
        /// The new revision. A lower one than the present changes nothing.
        revision: Revision,
    },
    /// Grants a lease.
    Grant {
        /// Its id; not 0.
        lease: LeaseId,
        /// How long it lives after it was granted or kept alive, in milliseconds.
        ttl_ms: u64,
        /// What it tells people.
        label: Option<Label>,
    },
    /// Ends a lease, and deletes the keys that are attached to it.
    Revoke {
        /// The lease.
        lease: LeaseId,
        /// Only the one that this entry has granted. Leaders, which end leases whose time is over, say which one they mean.
        granted: Option<LogIndex>,
    },
    /// Records the lease clock and deadlines for the next leader. Leaders propose it.
    Checkpoint(Checkpoint),
    /// Changes who may do what.
    Access(AccessChange),
    /// A command on a single key or a transaction, once.
    Idempotent(RequestId, Box<Command>),
    /// Any of the above, on behalf of this user.
    Authenticated(UserRef, Box<Command>),
}

/// Marks a command that takes effect once, however often it is in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestId {
    /// The request's id. The client chooses it, and uses it for no other request.
    pub id: String,
    /// The store was at this revision when the client first sent the request, or later.
    pub issued: Option<Revision>,
}

/// The user on whose behalf a command is, and what has named them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
pub enum UserRef {
    /// A client certificate.
    User(String),
    /// A token. They must still have it when the command is applied.
    Token {
        /// Their name.
        user: String,
        /// The first digits of the token's SHA-256.
        token: String,
    },
}

impl UserRef {
    /// The user's name.
    pub fn user(&self) -> &str {
        match self {
            Self::User(user) | Self::Token { user, .. } => user,
        }
    }
}

impl Command {
    /// Changes nothing. A leader appends it to see who writes.
    pub const NOOP: Self = Self::CompactTombstones { through: Revision::new(0) };

    /// The user on whose behalf it is, and what they want done.
    pub fn split_user(&self) -> (Option<&UserRef>, &Self) {
        match self {
            Self::Authenticated(user_ref, command) => (Some(user_ref), command),
            command => (None, command),
        }
    }

    /// The key that it changes, if it is a command on a single key, without a user and without a request's id.
    pub const fn single_key(&self) -> Option<&Bytes> {
        match self {
            Self::Set { key, .. } | Self::Delete { key, .. } => Some(key),
            Self::Txn(_)
            | Self::CompactTombstones { .. }
            | Self::Bump { .. }
            | Self::Grant { .. }
            | Self::Revoke { .. }
            | Self::Checkpoint(_)
            | Self::Access(_)
            | Self::Idempotent(..)
            | Self::Authenticated(..) => None,
        }
    }

    /// Whether only leaders propose it, on behalf of nobody.
    pub const fn is_leader_only(&self) -> bool {
        match self {
            Self::CompactTombstones { .. } | Self::Bump { .. } | Self::Checkpoint(_) => true,
            // Only leaders say which entry has granted the lease.
            Self::Revoke { granted, .. } => granted.is_some(),
            Self::Set { .. }
            | Self::Delete { .. }
            | Self::Txn(_)
            | Self::Grant { .. }
            | Self::Access(_)
            | Self::Idempotent(..)
            | Self::Authenticated(..) => false,
        }
    }

    /// Whether it changes nothing but to make the state smaller.
    pub fn only_deletes(&self) -> bool {
        match self {
            Self::Delete { .. } | Self::Revoke { .. } | Self::CompactTombstones { .. } => true,
            Self::Txn(txn) => txn.only_deletes(),
            Self::Authenticated(_, command) | Self::Idempotent(_, command) => command.only_deletes(),
            // A token that has leaked cannot wait until there is room.
            Self::Access(
                AccessChange::RemoveToken { .. }
                | AccessChange::RemoveUser { .. }
                | AccessChange::RemoveRole { .. },
            ) => true,
            Self::Set { .. }
            | Self::Bump { .. }
            | Self::Grant { .. }
            | Self::Checkpoint(_)
            | Self::Access(_) => false,
        }
    }

    /// The bytes of its keys and values.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Set { key, value, .. } => key.len() + value.len(),
            Self::Delete { key, .. } => key.len(),
            Self::Txn(txn) => txn.size_bytes(),
            Self::Grant { label, .. } => label.as_ref().map_or(0, |label| label.name.len()),
            Self::CompactTombstones { .. }
            | Self::Bump { .. }
            | Self::Revoke { .. }
            | Self::Checkpoint(_)
            | Self::Access(_) => 0,
            Self::Authenticated(user_ref, command) => user_ref.user().len() + command.size_bytes(),
            Self::Idempotent(request_id, command) => request_id.id.len() + command.size_bytes(),
        }
    }
}

/// Why a payload is not a command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// Most likely a newer version's command. The node must stop: if it skipped a command that other nodes apply, the
    /// replicas would diverge.
    #[error("unknown command {name:?}: written by a newer version of the program?")]
    Unknown {
        /// The value of `command`.
        name: String,
    },
    /// Not JSON, not an object, or an object with fields that no command has.
    #[error("not a command: {reason}")]
    Malformed {
        /// The parser's message.
        reason: String,
    },
    /// A field is missing.
    #[error("{command} lacks the field {field:?}")]
    Missing {
        /// The command.
        command: &'static str,
        /// The field.
        field: &'static str,
    },
    /// A field is present in both forms.
    #[error("{command} has both {field:?} and \"{field}64\"; only one of them may be present")]
    Ambiguous {
        /// The command.
        command: &'static str,
        /// The field's name in its text form.
        field: &'static str,
    },
    /// A field that this command does not have.
    #[error("{command} has the field {field:?}, which it must not have")]
    Unexpected {
        /// The command.
        command: &'static str,
        /// The field.
        field: &'static str,
    },
    /// A field that should be base64 is not.
    #[error("\"{field}64\" is not base64: {reason}")]
    Base64 {
        /// The field's name in its text form.
        field: &'static str,
        /// The decoder's message.
        reason: String,
    },
    /// The key is empty.
    #[error("the key is empty")]
    EmptyKey,
    /// Keys are to be sorted by something unknown.
    #[error("nothing can be sorted by {name:?}")]
    Order {
        /// The value of `sort`.
        name: String,
    },
    /// A comparison does not have exactly one thing to compare, one operand, and a known result.
    #[error("not a comparison: it needs one of key and prefix, a result, and one operand")]
    Comparison,
}
