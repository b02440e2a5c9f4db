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
    /// How much of that remained at `measured_at_ms`. A full TTL unless it [is checkpointed](Self::is_checkpointed).
    pub left_ms: u64,
    /// The [lease clock](crate::Store::lease_clock_ms) at which `left_ms` was measured.
    pub measured_at_ms: u64,
    /// Whose it is: the [`owner_id`](crate::owner_id) of the user to whom it was granted. 0: nobody's.
    pub owner: u64,
    /// What it tells people; `None`: nothing.
    pub label: Option<Arc<Label>>,
}

impl Lease {
    /// Whether `left_ms` and `measured_at_ms` give it a deadline. If not, the leader renews it in memory, and the next
    /// leader gives it a full TTL.
    pub const fn is_checkpointed(&self) -> bool {
        self.left_ms < self.ttl_ms || self.measured_at_ms > 0
    }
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

/// The part of a leader's lease timers that the next leader resumes from.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Checkpoint {
    /// The [lease clock](crate::Store::lease_clock_ms) at which `leases` were measured. The store's clock advances to it,
    /// but never goes back.
    #[serde(default, skip_serializing_if = "crate::access::is_zero")]
    pub clock_ms: u64,
    /// The leases to update. Others keep their deadlines.
    pub leases: Vec<RemainingTtl>,
}

impl Checkpoint {
    /// The checkpoint that clears the deadline of a lease: it restores the values that the lease had when it was granted.
    pub fn renewal(lease: LeaseId, granted: LogIndex, ttl_ms: u64) -> Self {
        Self { clock_ms: 0, leases: vec![RemainingTtl { lease, granted, left_ms: ttl_ms }] }
    }

    /// Whether this is a [renewal](Self::renewal). A leader's clock is never 0.
    pub const fn is_renewal(&self) -> bool {
        self.clock_ms == 0
    }
}

/// The remaining TTL of one lease in a [`Checkpoint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemainingTtl {
    /// The lease.
    pub lease: LeaseId,
    /// [`Lease::granted`]. If another lease has the id now, nothing happens.
    pub granted: LogIndex,
    /// The new [`Lease::left_ms`]; capped at the TTL.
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
