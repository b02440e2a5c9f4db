//! Commands, and the errors for payloads that are not commands.
//!
//! The JSON encoding is in `json.rs`.

pub(crate) mod annotation;
pub(crate) mod effect;
pub(crate) mod json;
pub(crate) mod selection;
pub(crate) mod txn;

use std::sync::Arc;

use bytes::Bytes;
use lograft_types::level::Feature;
use lograft_types::{LeaseId, LogIndex, Revision};
use serde::{Deserialize, Serialize};

use crate::CompareTarget;
use crate::access::federation::FederationChange;
use crate::access::{AccessChange, ExternalUser, Subject};
use crate::command::annotation::Annotation;
use crate::command::txn::Txn;
use crate::leases::types::{Checkpoint, Label};
use crate::store::cluster_state::Publication;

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
        /// Set only if the key has this mod_revision; 0: only if the key does not exist.
        if_mod_revision: Option<Revision>,
    },
    /// Removes a key.
    Delete {
        /// The key; not empty.
        key: Bytes,
        /// Delete only if the key has this mod_revision; 0: only if the key does not exist.
        if_mod_revision: Option<Revision>,
    },
    /// A transaction: several operations that apply atomically.
    Txn(Txn),
    /// Changes no key. A leader appends it to probe which members can write to their logs, and to let an idle store
    /// [evict](crate::Store::is_eviction_due) history.
    Noop,
    /// Compacts the tombstones up to a revision. Proposed by the leader.
    CompactTombstones {
        /// The last revision to compact (inclusive).
        through: Revision,
    },
    /// Expires request records by the [deadline](lograft_types::request_id) in their ids, the earliest first, and a few
    /// thousand at most. Proposed by the leader.
    ExpireRequests {
        /// The last deadline to expire (inclusive), in seconds since the Unix epoch.
        through_s: u64,
    },
    /// Discards the history before a revision, and the values that this revision replaced.
    Compact {
        /// The oldest revision that stays readable. It must exist, be later than the previous compaction, and not
        /// precede a restore.
        revision: Revision,
        /// Whether every member also replaces the files that hold the discarded values, which takes a snapshot. The
        /// revision may then be that of the last compaction, unless that has purged too.
        purge: bool,
    },
    /// Evicts the history up to a revision, as its limit would. Proposed by the leader, as on a full disk.
    EvictHistory {
        /// The last revision to evict (inclusive).
        through: Revision,
    },
    /// Sets the limit of the history.
    LimitHistory {
        /// The limit in bytes; 0 for the default.
        limit_bytes: u64,
    },
    /// Raises the revision, and makes all watches start over. The first leader of a restored cluster proposes it, so
    /// that revisions which clients saw before the restore are never reused.
    Bump {
        /// The new revision. The store's revision never decreases.
        revision: Revision,
        /// Whether the time since the previous entry counts against the TTLs of keys. Those that it exceeds expire in
        /// the revision after `revision`. All members must support [`Feature::RestoreAgesKeys`].
        ages_keys: bool,
    },
    /// Grants a lease.
    Grant {
        /// The lease id; not 0.
        lease: LeaseId,
        /// The lease's TTL in milliseconds, counted from the grant or the last keep-alive.
        ttl_ms: u64,
        /// An optional human-readable description of the lease.
        label: Option<Label>,
    },
    /// Revokes a lease and deletes its attached keys.
    Revoke {
        /// The lease.
        lease: LeaseId,
        /// Revoke only if the lease was granted at this log index. The leader sets it when it expires a lease.
        granted: Option<LogIndex>,
    },
    /// Records the lease clock and deadlines for the next leader. Leaders propose it.
    Checkpoint(Checkpoint),
    /// Changes roles, users or whether auth is enabled.
    Access(AccessChange),
    /// Raises the feature level for all later entries. The leader proposes it after the configuration that requires
    /// this level of every member.
    Upgrade {
        /// The new level. The store's level never falls.
        feature_level: u32,
    },
    /// Replaces the client URLs of all members, and the capacity. Proposed by the leader.
    Publish(Publication),
    /// A single-key command or a transaction with additions.
    Annotated(Box<Annotation>, Box<Command>),
    /// A single-key command or a transaction, possibly annotated, that is applied at most once.
    Idempotent(RequestId, Box<Command>),
    /// Any other command, proposed on behalf of an authenticated user.
    Authenticated(UserRef, Box<Command>),
}

/// An idempotency key: the command is applied at most once, however often it appears in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestId {
    /// The request's id. The client chooses it, and uses it for no other request.
    pub id: String,
    /// A lower bound on the store's revision when the client first sent the request.
    pub issued: Option<Revision>,
}

/// The user on whose behalf a command runs, and how they authenticated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
pub enum UserRef {
    /// A user who authenticated with a client certificate.
    User(String),
    /// A user who authenticated with a token. The token must still exist when the command is applied.
    Token {
        /// The user's name.
        user: String,
        /// The first digits of the token's SHA-256.
        token: String,
    },
    /// A user who logged in with a password. The password must be the same when the command is applied.
    Password {
        /// The user's name.
        user: String,
        /// See [`User::password_id`](crate::User::password_id).
        password_id: u64,
    },
    /// A caller whom an issuer has authenticated.
    External {
        /// The caller's name and roles.
        external: Arc<ExternalUser>,
        /// The [version](crate::Federation::version) from which those follow. It must be the same when the command is
        /// applied.
        version: u64,
    },
}

impl UserRef {
    /// The user's name.
    pub fn user(&self) -> &str {
        match self {
            Self::User(user) | Self::Token { user, .. } | Self::Password { user, .. } => user,
            Self::External { external, .. } => &external.name,
        }
    }

    /// The user whose permissions the command has.
    pub fn subject(&self) -> Subject<'_> {
        match self {
            Self::User(user) | Self::Token { user, .. } | Self::Password { user, .. } => user.as_str().into(),
            Self::External { external, .. } => Subject::External(Arc::clone(external)),
        }
    }
}

impl Command {
    /// The command without its user, its request id and its annotation.
    pub fn inner(&self) -> &Self {
        if let Self::Authenticated(_, command) | Self::Idempotent(_, command) | Self::Annotated(_, command) =
            self
        {
            command.inner()
        } else {
            self
        }
    }

    /// The transaction, if the command is one or wraps one.
    pub fn txn_mut(&mut self) -> Option<&mut Txn> {
        if let Self::Txn(txn) = self.inner_mut() { Some(txn) } else { None }
    }

    fn inner_mut(&mut self) -> &mut Self {
        if let Self::Authenticated(_, command) | Self::Idempotent(_, command) | Self::Annotated(_, command) =
            self
        {
            command.inner_mut()
        } else {
            self
        }
    }

    /// The newest feature that the cluster needs for this command; `None` if every level has it.
    pub fn feature(&self) -> Option<Feature> {
        match self {
            Self::Idempotent(_, command) | Self::Authenticated(_, command) => command.feature(),
            Self::Annotated(annotation, command) => command
                .feature()
                .into_iter()
                .chain([annotation.feature()])
                .max_by_key(|feature| feature.level()),
            Self::Txn(txn) if txn.states_type() => Some(Feature::ValueTypes),
            Self::Txn(txn) if txn.has_ttl() => Some(Feature::KeyTtl),
            Self::Txn(txn) if txn.is_large() => Some(Feature::LargeTxns),
            Self::Publish(_) => Some(Feature::Publish),
            Self::Access(AccessChange::SetRules(_)) => Some(Feature::PermissionRules),
            Self::Access(AccessChange::Logout { .. }) => Some(Feature::Logout),
            Self::Access(AccessChange::SetRateLimit(_) | AccessChange::RemoveRateLimit(_)) => {
                Some(Feature::RateLimits)
            }
            Self::Access(AccessChange::Federation(_)) => Some(Feature::Federation),
            Self::Access(AccessChange::ChangePassword { .. }) => Some(Feature::OwnPassword),
            Self::Noop => Some(Feature::Noop),
            Self::ExpireRequests { .. } => Some(Feature::RequestDeadlines),
            Self::Compact { purge: true, .. } => Some(Feature::Purge),
            Self::Access(AccessChange::AddRootToken { .. }) => Some(Feature::RootTokenOnce),
            Self::Set { .. }
            | Self::Delete { .. }
            | Self::Txn(_)
            | Self::CompactTombstones { .. }
            | Self::Compact { .. }
            | Self::EvictHistory { .. }
            | Self::LimitHistory { .. }
            | Self::Bump { .. }
            | Self::Upgrade { .. }
            | Self::Grant { .. }
            | Self::Revoke { .. }
            | Self::Checkpoint(_)
            | Self::Access(_) => None,
        }
    }

    /// The key of a Set or Delete, or [`Txn::first_keys`].
    pub fn first_keys(&self) -> Option<CompareTarget> {
        if let Self::Txn(txn) = self.inner() {
            txn.first_keys()
        } else {
            self.inner().single_key().cloned().map(CompareTarget::Key)
        }
    }

    /// Splits the command into its user, if any, and the inner command.
    pub fn split_user(&self) -> (Option<&UserRef>, &Self) {
        match self {
            Self::Authenticated(user_ref, command) => (Some(user_ref), command),
            command => (None, command),
        }
    }

    /// Returns the key of a bare `Set` or `Delete`; `None` for other commands, including wrapped ones.
    pub const fn single_key(&self) -> Option<&Bytes> {
        match self {
            Self::Set { key, .. } | Self::Delete { key, .. } => Some(key),
            Self::Txn(_)
            | Self::Noop
            | Self::CompactTombstones { .. }
            | Self::ExpireRequests { .. }
            | Self::Compact { .. }
            | Self::LimitHistory { .. }
            | Self::EvictHistory { .. }
            | Self::Bump { .. }
            | Self::Upgrade { .. }
            | Self::Publish(_)
            | Self::Grant { .. }
            | Self::Revoke { .. }
            | Self::Checkpoint(_)
            | Self::Access(_)
            | Self::Annotated(..)
            | Self::Idempotent(..)
            | Self::Authenticated(..) => None,
        }
    }

    /// Whether the command is internal: proposed only by the leader, without a user.
    pub const fn is_leader_only(&self) -> bool {
        match self {
            Self::Noop
            | Self::CompactTombstones { .. }
            | Self::ExpireRequests { .. }
            | Self::EvictHistory { .. }
            | Self::Bump { .. }
            | Self::Upgrade { .. }
            | Self::Publish(_)
            | Self::Checkpoint(_) => true,
            // Only the leader sets `granted`.
            Self::Revoke { granted, .. } => granted.is_some(),
            Self::Set { .. }
            | Self::Delete { .. }
            | Self::Txn(_)
            | Self::Compact { .. }
            | Self::LimitHistory { .. }
            | Self::Grant { .. }
            | Self::Access(_)
            | Self::Annotated(..)
            | Self::Idempotent(..)
            | Self::Authenticated(..) => false,
        }
    }

    /// Whether the command can only shrink the state, apart from passwords, logins, issuers, blocks and rate limits,
    /// whose size is bounded.
    pub fn only_deletes(&self) -> bool {
        match self {
            Self::Delete { .. }
            | Self::Revoke { .. }
            | Self::Noop
            | Self::CompactTombstones { .. }
            | Self::ExpireRequests { .. } => true,
            // Deleted values free their disk space only when they leave the history.
            Self::Compact { .. } | Self::EvictHistory { .. } | Self::LimitHistory { .. } => true,
            Self::Txn(txn) => txn.only_deletes(),
            Self::Authenticated(_, command) | Self::Idempotent(_, command) => command.only_deletes(),
            Self::Annotated(annotation, command) => {
                annotation.schemas.iter().all(|schema| schema.json.is_empty()) && command.only_deletes()
            }
            // An operator must be able to slow down the client that has filled the store.
            Self::Access(AccessChange::SetRateLimit(_) | AccessChange::RemoveRateLimit(_)) => true,
            // Leaked credentials must be revocable even when the store is full, and who deletes may have to log in
            // first.
            Self::Access(
                AccessChange::RemoveToken { .. }
                | AccessChange::RemoveUser { .. }
                | AccessChange::RemoveRole { .. }
                | AccessChange::RevokeRole { .. }
                | AccessChange::RevokePermission { .. }
                | AccessChange::SetPassword { .. }
                | AccessChange::ChangePassword { .. }
                | AccessChange::Login { .. }
                | AccessChange::Logout { .. },
            ) => true,
            Self::Access(AccessChange::Federation(change)) => {
                !matches!(change, FederationChange::SetBinding { .. })
            }
            Self::Set { .. }
            | Self::Bump { .. }
            | Self::Upgrade { .. }
            | Self::Publish(_)
            | Self::Grant { .. }
            | Self::Checkpoint(_)
            | Self::Access(_) => false,
        }
    }

    /// Returns the total size of the command's keys and values, in bytes.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Set { key, value, .. } => key.len() + value.len(),
            Self::Delete { key, .. } => key.len(),
            Self::Txn(txn) => txn.size_bytes(),
            Self::Grant { label, .. } => label.as_ref().map_or(0, |label| label.name.len()),
            Self::Noop
            | Self::CompactTombstones { .. }
            | Self::ExpireRequests { .. }
            | Self::Compact { .. }
            | Self::LimitHistory { .. }
            | Self::EvictHistory { .. }
            | Self::Bump { .. }
            | Self::Upgrade { .. }
            | Self::Publish(_)
            | Self::Revoke { .. }
            | Self::Checkpoint(_)
            | Self::Access(_) => 0,
            Self::Annotated(annotation, command) => annotation.size_bytes() + command.size_bytes(),
            Self::Authenticated(user_ref, command) => user_ref.user().len() + command.size_bytes(),
            Self::Idempotent(request_id, command) => request_id.id.len() + command.size_bytes(),
        }
    }
}

/// Why a payload is not a command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The command is unknown, most likely from a newer version. The node must stop: skipping a command that other
    /// nodes apply would make the replicas diverge.
    #[error("unknown command {name:?}: written by a newer version of the program?")]
    Unknown {
        /// The value of `command`.
        name: String,
    },
    /// The command raises the feature level beyond this version's. The text names the release to use.
    #[error("{0}")]
    NewerLevel(String),
    /// The payload is not JSON, or has fields that are missing, invalid or not those of its command.
    #[error("malformed command: {reason}")]
    Malformed {
        /// What is wrong.
        reason: String,
    },
}
