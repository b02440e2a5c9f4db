//! Lease types used in commands and snapshot lines.

use std::sync::Arc;

use lograft_types::{LeaseId, LogIndex, Revision};

use crate::access::ExternalUser;

/// The replicated state of a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// The log index of the grant. Distinguishes this lease from an earlier one with the same id.
    pub granted: LogIndex,
    /// The store's revision at the grant; 0 if the lease comes from a snapshot that did not record it. A version of a
    /// key that has this lease's id and was written at or before this revision belonged to an earlier lease.
    pub granted_revision: Revision,
    /// The TTL in milliseconds, counted from the grant or the last keep-alive.
    pub ttl_ms: u64,
    /// The remaining TTL at `measured_at_ms`. The full TTL unless the lease [is checkpointed](Self::is_checkpointed).
    pub left_ms: u64,
    /// The [lease clock](crate::Store::lease_clock_ms) at which `left_ms` was measured.
    pub measured_at_ms: u64,
    /// The [`owner_id`](crate::owner_id) of the user to whom the lease was granted; 0: no owner.
    pub owner: u64,
    /// For a lease that was granted to an external user: that user, of whom the state has no other record. The lease
    /// counts towards the quotas of the roles that they had then.
    pub external: Option<Arc<ExternalUser>>,
    /// An optional human-readable description.
    pub label: Option<Arc<Label>>,
    /// Whether this is a *TTL lease*, which [`Attachment::Ttl`] has created. It has exactly one key, and ends when
    /// that key leaves it.
    pub is_key_ttl: bool,
}

impl Lease {
    /// Whether `left_ms` and `measured_at_ms` give the lease a deadline. If not, the leader renews the lease in memory,
    /// and the next leader gives it a full TTL.
    pub const fn is_checkpointed(&self) -> bool {
        self.left_ms < self.ttl_ms || self.measured_at_ms > 0
    }

    /// For a [TTL lease](Self::is_key_ttl) that [is checkpointed](Self::is_checkpointed): its deadline on the lease
    /// clock, which is never 0.
    pub fn key_deadline_ms(&self) -> Option<u64> {
        (self.is_key_ttl && self.is_checkpointed())
            .then(|| self.measured_at_ms.saturating_add(self.left_ms).max(1))
    }
}

/// A human-readable description of a lease. The cluster does not interpret it.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Label {
    /// The purpose and holder of the lease. May be empty.
    pub name: String,
    /// The time of the grant in Unix seconds, by the clock of the node that received the request.
    pub since_s: u64,
}

/// The part of a leader's lease timers that the next leader resumes from.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Checkpoint {
    /// The [lease clock](crate::Store::lease_clock_ms) at which `leases` were measured. The store's clock advances to
    /// this value, but never decreases.
    #[serde(default, skip_serializing_if = "lograft_types::is_default")]
    pub clock_ms: u64,
    /// The leases to update. Others keep their deadlines.
    pub leases: Vec<RemainingTtl>,
}

impl Checkpoint {
    /// Returns a checkpoint that clears a lease's deadline, by restoring the values from when it was granted.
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
    /// The lease's [`Lease::granted`] index. The update is ignored if the id has since been reused.
    pub granted: LogIndex,
    /// The new [`Lease::left_ms`]; capped at the TTL.
    pub left_ms: u64,
}

/// How a Set changes the key's lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Attachment {
    /// Detaches the key from its lease, if any.
    #[default]
    None,
    /// Keeps the key's current lease.
    Kept,
    /// Attaches the key to this lease, replacing any other.
    To(LeaseId),
    /// Attaches the key to a new [TTL lease](Lease::is_key_ttl), replacing any other lease.
    Ttl {
        /// The time after which the key is deleted, in milliseconds.
        ttl_ms: u64,
    },
}
