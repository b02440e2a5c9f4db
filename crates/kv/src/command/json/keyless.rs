//! The JSON of the commands that have no keys and values.

use lograft_types::{LeaseId, LogIndex, Revision};
use serde::{Deserialize, Serialize};

use super::{malformed, with_user};
use crate::access::AccessChange;
use crate::command::{Command, CommandError, UserRef};
use crate::leases::types::{Checkpoint, Label};
use crate::store::cluster_state::{Publication, StoredLevel};

/// A command without keys and values.
#[derive(Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "UPPERCASE", deny_unknown_fields)]
pub(super) enum Keyless {
    /// Not a unit variant, which would accept any fields.
    Noop {},
    #[serde(rename = "FORGET")]
    CompactTombstones {
        revision: Revision,
    },
    #[serde(rename = "FORGET_REQUESTS")]
    ExpireRequests {
        deadline_s: u64,
    },
    Compact {
        revision: Revision,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        purge: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        user: Option<UserRef>,
    },
    History {
        limit_bytes: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        user: Option<UserRef>,
    },
    Evict {
        revision: Revision,
    },
    Bump {
        revision: Revision,
        #[serde(default, skip_serializing_if = "lograft_types::is_default")]
        ages_keys: bool,
    },
    Grant {
        lease: LeaseId,
        ttl_ms: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        label: Option<Label>,
        #[serde(skip_serializing_if = "Option::is_none")]
        user: Option<UserRef>,
    },
    Revoke {
        lease: LeaseId,
        #[serde(skip_serializing_if = "Option::is_none")]
        granted: Option<LogIndex>,
        #[serde(skip_serializing_if = "Option::is_none")]
        user: Option<UserRef>,
    },
    Checkpoint(Checkpoint),
    Upgrade(StoredLevel),
    Publish(Publication),
    Access {
        change: AccessChange,
        #[serde(skip_serializing_if = "Option::is_none")]
        user: Option<UserRef>,
    },
    #[serde(other)]
    Unknown,
}

impl Keyless {
    /// Returns the JSON form of a command; `None` if the command has keys.
    pub(super) fn new(command: &Command) -> Option<Self> {
        let user = || command.split_user().0.cloned();
        Some(match *command.split_user().1 {
            Command::Set { .. }
            | Command::Delete { .. }
            | Command::Txn(_)
            | Command::Annotated(..)
            | Command::Idempotent(..)
            | Command::Authenticated(..) => return None,
            Command::Noop => Self::Noop {},
            Command::CompactTombstones { through } => Self::CompactTombstones { revision: through },
            Command::ExpireRequests { through_s } => Self::ExpireRequests { deadline_s: through_s },
            Command::Compact { revision, purge } => Self::Compact { revision, purge, user: user() },
            Command::LimitHistory { limit_bytes } => Self::History { limit_bytes, user: user() },
            Command::EvictHistory { through } => Self::Evict { revision: through },
            Command::Bump { revision, ages_keys } => Self::Bump { revision, ages_keys },
            Command::Grant { lease, ttl_ms, ref label } => {
                Self::Grant { lease, ttl_ms, label: label.clone(), user: user() }
            }
            Command::Revoke { lease, granted } => Self::Revoke { lease, granted, user: user() },
            Command::Access(ref change) => Self::Access { change: change.clone(), user: user() },
            Command::Checkpoint(ref checkpoint) => Self::Checkpoint(checkpoint.clone()),
            Command::Upgrade { feature_level } => Self::Upgrade(StoredLevel::new(feature_level)),
            Command::Publish(ref publication) => Self::Publish(publication.clone()),
        })
    }

    /// Converts the parsed JSON of the command that is called `name`.
    pub(super) fn into_command(self, name: String) -> Result<Command, CommandError> {
        match self {
            Self::Noop {} => Ok(Command::Noop),
            Self::CompactTombstones { revision } => Ok(Command::CompactTombstones { through: revision }),
            Self::ExpireRequests { deadline_s } => Ok(Command::ExpireRequests { through_s: deadline_s }),
            Self::Compact { revision, purge, user } => with_user(Command::Compact { revision, purge }, user),
            Self::History { limit_bytes, user } => with_user(Command::LimitHistory { limit_bytes }, user),
            Self::Evict { revision } => Ok(Command::EvictHistory { through: revision }),
            Self::Bump { revision, ages_keys } => Ok(Command::Bump { revision, ages_keys }),
            Self::Grant { lease: LeaseId::NONE, .. } => Err(malformed("lease id must not be 0")),
            Self::Grant { lease, ttl_ms, label, user } => {
                with_user(Command::Grant { lease, ttl_ms, label }, user)
            }
            Self::Revoke { lease, granted, user } => with_user(Command::Revoke { lease, granted }, user),
            Self::Checkpoint(checkpoint) => Ok(Command::Checkpoint(checkpoint)),
            Self::Access { change, user } => with_user(Command::Access(change), user),
            Self::Upgrade(level) => {
                let feature_level = level.supported().map_err(CommandError::NewerLevel)?;
                Ok(Command::Upgrade { feature_level })
            }
            Self::Publish(publication) => Ok(Command::Publish(publication)),
            Self::Unknown => Err(CommandError::Unknown { name }),
        }
    }
}
