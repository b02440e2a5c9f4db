//! The states of a data directory. `meta.json` spreads a state over several fields, which only this module reads.

use serde::{Deserialize, Serialize};

use crate::snapshot::SnapshotId;

/// Where a data directory is in its life.
///
/// ```text
///                 Joining ---+
///                    ^       v
/// Provisional -> Restored -> Enrolled -> Member -> Retired
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Fields", into = "Fields")]
pub enum DirectoryState {
    /// The node asks the other members whether to bootstrap or to join. Its cluster id and node id are 0.
    Joining(FirstState),
    /// Restored from a continuous backup, from which another member may have restored a later state.
    Provisional(FirstState),
    /// The node has its first state, and waits for the other initial members to confirm the bootstrap.
    Restored(FirstState),
    /// The node is a member, but has not created its log yet.
    Enrolled(FirstState),
    /// The node has a log. That may hold votes and acknowledged entries, so the node cannot start without it.
    Member(FirstState),
    /// The node has stopped for good.
    Retired(FirstState, Retirement),
}

/// The data with which a node began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstState {
    /// No data.
    Empty,
    /// No data and no other member. The node may yet discover that its address belongs to another cluster.
    Alone {
        /// When it bootstrapped, in seconds since the Unix epoch.
        since_s: u64,
    },
    /// This backup, restored as a new cluster.
    Backup(SnapshotId),
    /// The data of an etcd member, whose ids and revisions the cluster continues. `None` if the node came late, and
    /// has received the leader's state instead.
    Etcd(Option<SnapshotId>),
    /// Like [`Self::Etcd`], for the data of a directory that [needed a conversion](super::Meta::needs_conversion).
    Converted(Option<SnapshotId>),
}

/// Why a node has stopped for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retirement {
    /// It was removed from the cluster.
    Removed,
    /// The directory lacks data that the node has acknowledged: it is an older copy, or the disk has lost writes.
    Outdated,
    /// It bootstrapped a single-node cluster at the address of another cluster's member.
    Displaced,
}

impl DirectoryState {
    /// The data with which the node began.
    pub const fn first(self) -> FirstState {
        match self {
            Self::Joining(first)
            | Self::Provisional(first)
            | Self::Restored(first)
            | Self::Enrolled(first)
            | Self::Member(first)
            | Self::Retired(first, _) => first,
        }
    }

    /// Whether the directory belongs to no cluster yet.
    pub const fn is_joining(self) -> bool {
        matches!(self, Self::Joining(_))
    }

    /// Whether the directory was restored, and its cluster is not bootstrapped yet.
    pub const fn is_restored(self) -> bool {
        matches!(self, Self::Provisional(_) | Self::Restored(_))
    }

    /// Whether the log was created.
    pub const fn has_log(self) -> bool {
        matches!(self, Self::Member(_) | Self::Retired(..))
    }
}

impl FirstState {
    /// Identifies the restored or converted state, if there is one.
    pub const fn snapshot(self) -> Option<SnapshotId> {
        match self {
            Self::Empty | Self::Alone { .. } => None,
            Self::Backup(id) => Some(id),
            Self::Etcd(id) | Self::Converted(id) => id,
        }
    }

    /// Whether the node continues an earlier member, with its ids and revisions.
    pub const fn continues_member(self) -> bool {
        matches!(self, Self::Etcd(_) | Self::Converted(_))
    }

    /// Replaces the restored or converted state by another member's, or by none.
    #[must_use]
    pub fn replaced_by(self, snapshot: Option<SnapshotId>) -> Self {
        match self {
            Self::Etcd(_) => Self::Etcd(snapshot),
            Self::Converted(_) => Self::Converted(snapshot),
            Self::Empty | Self::Alone { .. } | Self::Backup(_) => snapshot.map_or(Self::Empty, Self::Backup),
        }
    }
}

/// A [`DirectoryState`] as `meta.json` stores it.
#[derive(Serialize, Deserialize)]
struct Fields {
    #[serde(rename = "standing")]
    tag: Tag,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_log: bool,
    #[serde(rename = "founded_alone_s", default, skip_serializing_if = "Option::is_none")]
    alone_since_s: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restored_from: Option<SnapshotId>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    continues_etcd: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_converted: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_provisional: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Tag {
    Joining,
    Restored,
    Member,
    Displaced,
    Removed,
    Outdated,
}

impl From<Fields> for DirectoryState {
    fn from(fields: Fields) -> Self {
        let first = if fields.continues_etcd {
            FirstState::Etcd(fields.restored_from)
        } else if fields.is_converted {
            FirstState::Converted(fields.restored_from)
        } else if let Some(id) = fields.restored_from {
            FirstState::Backup(id)
        } else if let Some(since_s) = fields.alone_since_s {
            FirstState::Alone { since_s }
        } else {
            FirstState::Empty
        };
        match fields.tag {
            Tag::Joining => Self::Joining(first),
            Tag::Restored if fields.is_provisional => Self::Provisional(first),
            Tag::Restored => Self::Restored(first),
            Tag::Member if fields.has_log => Self::Member(first),
            Tag::Member => Self::Enrolled(first),
            Tag::Displaced => Self::Retired(first, Retirement::Displaced),
            Tag::Removed => Self::Retired(first, Retirement::Removed),
            Tag::Outdated => Self::Retired(first, Retirement::Outdated),
        }
    }
}

impl From<DirectoryState> for Fields {
    fn from(state: DirectoryState) -> Self {
        let tag = match state {
            DirectoryState::Joining(_) => Tag::Joining,
            DirectoryState::Provisional(_) | DirectoryState::Restored(_) => Tag::Restored,
            DirectoryState::Enrolled(_) | DirectoryState::Member(_) => Tag::Member,
            DirectoryState::Retired(_, Retirement::Displaced) => Tag::Displaced,
            DirectoryState::Retired(_, Retirement::Removed) => Tag::Removed,
            DirectoryState::Retired(_, Retirement::Outdated) => Tag::Outdated,
        };
        let first = state.first();
        Self {
            tag,
            has_log: state.has_log(),
            alone_since_s: if let FirstState::Alone { since_s } = first { Some(since_s) } else { None },
            restored_from: first.snapshot(),
            continues_etcd: matches!(first, FirstState::Etcd(_)),
            is_converted: matches!(first, FirstState::Converted(_)),
            is_provisional: matches!(state, DirectoryState::Provisional(_)),
        }
    }
}

#[cfg(test)]
mod tests {
    use lograft_types::LogIndex;
    use serde_json::json;

    use super::DirectoryState::*;
    use super::FirstState::*;
    use super::*;

    #[test]
    fn each_state_has_the_fields_that_the_previous_release_reads() {
        let id = SnapshotId { index: LogIndex::new(3), crc32c: 4 };
        let cases = [
            (Joining(Empty), "joining", json!({})),
            (Joining(Etcd(None)), "joining", json!({"continues_etcd": true})),
            (Provisional(Backup(id)), "restored", json!({"restored_from": id, "is_provisional": true})),
            (Restored(Etcd(Some(id))), "restored", json!({"restored_from": id, "continues_etcd": true})),
            (Restored(Converted(Some(id))), "restored", json!({"restored_from": id, "is_converted": true})),
            (Enrolled(Alone { since_s: 5 }), "member", json!({"founded_alone_s": 5})),
            (Member(Backup(id)), "member", json!({"restored_from": id, "has_log": true})),
            (Retired(Empty, Retirement::Removed), "removed", json!({"has_log": true})),
            (Retired(Empty, Retirement::Outdated), "outdated", json!({"has_log": true})),
            (Retired(Empty, Retirement::Displaced), "displaced", json!({"has_log": true})),
        ];
        for (state, tag, mut fields) in cases {
            fields["standing"] = tag.into();
            assert_eq!(serde_json::to_value(state).unwrap(), fields);
            assert_eq!(serde_json::from_value::<DirectoryState>(fields).unwrap(), state);
        }
    }
}
