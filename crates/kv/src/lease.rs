//! A lease, as commands and lines name it.

use std::sync::Arc;

use lograft_types::{LeaseId, LogIndex};

/// A lease, as all nodes know it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// The entry that granted it. It tells this lease from an earlier one with the same id.
    pub granted: LogIndex,
    /// How long it lives after it was granted or kept alive, in milliseconds.
    pub ttl_ms: u64,
    /// How much of that was left at the last checkpoint. The whole if it was kept alive since.
    pub left_ms: u64,
    /// Whose it is: the [`owner_id`](crate::owner_id) of the user to whom it was granted. 0: nobody's.
    pub owner: u64,
    /// What it tells people; `None`: nothing.
    pub label: Option<Arc<Label>>,
}

/// What a lease tells people. The cluster never looks at it.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Label {
    /// What it is for, and who holds it. May be empty.
    pub name: String,
    /// When it was granted, in seconds since 1970, as the clock of the node went that was asked.
    pub since_s: u64,
}

/// What was left of a lease when the leader looked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Checkpoint {
    /// The lease.
    pub lease: LeaseId,
    /// [`Lease::granted`]. If another lease has the id now, nothing happens.
    pub granted: LogIndex,
    /// In milliseconds.
    pub left_ms: u64,
}

/// What becomes of the lease that a key is attached to when the key is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Attachment {
    /// The key is attached to none any more.
    #[default]
    None,
    /// The key stays attached as it is.
    Kept,
    /// The key is attached to this one, and to no other.
    To(LeaseId),
}
