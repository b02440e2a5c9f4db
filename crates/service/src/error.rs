//! The error of a request: a stable [`Reason`], the outcome of a write, and a human-readable message.

use lograft_admission::refusals::Refused;
use lograft_kv::{MAX_ACCESS_BYTES, MAX_LEASE_KEYS, MAX_RATE_LIMITS, MAX_SCHEMAS_BYTES, Refusal};
use lograft_node::RequestError;
use lograft_telemetry::metrics::Metrics;
use lograft_types::{ClusterId, LeaseId, Reason, Revision, quote};

/// Longer error messages are truncated, so that every error fits into the memory reserved for its request.
const MAX_MESSAGE_BYTES: usize = 1024;

/// Whether a write that returned an error may nevertheless have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write was not applied, and never will be.
    NotApplied,
    /// The write may have been applied, or may still be.
    Unknown,
}

impl WriteOutcome {
    /// The outcome's name in response headers.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NotApplied => "not-applied",
            Self::Unknown => "unknown",
        }
    }
}

/// Structured data that accompanies some kinds of error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// With [`Reason::ConditionFailed`]: the key's mod_revision, or 0 if it does not exist.
    ModRevision(Revision),
    /// With [`Reason::Compacted`]: the oldest readable revision of the requested keys. A watch can start at the
    /// next one.
    OldestRevision(Revision),
    /// With [`Reason::WrongCluster`]: the id of the cluster that this node belongs to.
    Cluster(ClusterId),
    /// With [`Reason::Unauthenticated`]: the request has neither a token nor a client certificate.
    NoCredentials,
    /// With [`Reason::Unauthenticated`]: a token was sent without TLS, and was not checked.
    InsecureToken,
    /// With [`Reason::Unauthenticated`]: the client certificate is valid, but its common name matches no user.
    UnknownCertificate,
    /// With [`Reason::NoLeader`]: the client asked for the request to fail if the node has no leader.
    LeaderRequired,
    /// The node has not finished starting, and has not begun the request. Another node may serve it.
    Starting,
    /// With [`Reason::RateLimited`]: how long the client should wait before it retries, in milliseconds; at least 1.
    RetryAfterMs(u64),
}

/// The error of a request. See the [module](self).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The stable, machine-readable cause of the error.
    pub reason: Reason,
    /// Whether the failed write may have been applied; `None` if the request is known to be a read.
    pub outcome: Option<WriteOutcome>,
    /// Structured data about the error, if its reason has any.
    pub detail: Option<Detail>,
    /// The name of the limit on clients that caused the error, if one did.
    pub limit: Option<&'static str>,
    message: String,
}

impl Error {
    /// Creates an error without a write outcome. Client input in `message` must be escaped with [`quote`].
    #[cold]
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        let mut message = message.into();
        if message.len() > MAX_MESSAGE_BYTES {
            message = format!("{}…", &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)]);
        }
        Self { reason, outcome: None, detail: None, limit: None, message }
    }

    /// Creates an error for a request that was rejected before it had any effect.
    #[cold]
    pub fn rejected(reason: Reason, message: impl Into<String>) -> Self {
        Self::new(reason, message).with_outcome(WriteOutcome::NotApplied)
    }

    /// Creates an error for a malformed request, which cannot succeed if retried.
    #[cold]
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::rejected(Reason::InvalidRequest, message)
    }

    /// Creates an error for a write whose condition does not hold. `expected` describes the condition as the client
    /// specified it, and `actual` describes the key's state.
    pub fn condition_failed(expected: &str, actual: &str, found: Revision) -> Self {
        let message = format!("not applied: the condition does not hold: {expected}, but {actual}");
        Self::rejected(Reason::ConditionFailed, message).with_detail(Detail::ModRevision(found))
    }

    /// The human-readable message.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Sets the write outcome without changing the message.
    #[must_use]
    pub fn with_outcome(self, outcome: WriteOutcome) -> Self {
        Self { outcome: Some(outcome), ..self }
    }

    /// Attaches structured data to the error.
    #[must_use]
    pub fn with_detail(self, detail: Detail) -> Self {
        Self { detail: Some(detail), ..self }
    }

    /// Names the limit on clients that caused the error. The node counts its refusals under that name.
    #[must_use]
    pub fn with_limit(self, limit: &'static str) -> Self {
        Self { limit: Some(limit), ..self }
    }

    /// Counts the error as a refusal, if a limit caused it. Call this where the error is sent to a client.
    pub fn record_refusal(&self, metrics: &Metrics, refused: Refused) {
        if let Some(limit) = self.limit {
            metrics.refusals().record(refused, limit);
        }
    }

    /// Marks the error as "not applied". Use this if a write failed before it was submitted, or was rejected.
    #[must_use]
    pub fn not_applied(self) -> Self {
        if self.outcome == Some(WriteOutcome::NotApplied) {
            return self;
        }
        let message = format!("not applied: {}", self.message);
        Self { message, outcome: Some(WriteOutcome::NotApplied), ..self }
    }

    /// Marks the error as "outcome unknown", because an earlier attempt of the denied write may have been applied.
    pub(crate) fn maybe_applied_before(self) -> Self {
        let cause = self.message.strip_prefix("not applied: ").unwrap_or(&self.message);
        let message = format!("outcome unknown: the request may have been applied before: {cause}");
        Self { message, outcome: Some(WriteOutcome::Unknown), ..self }
    }

    /// Creates an "overloaded" error for a limit that was reached. `what` is the name of the limit, and `limit` is its
    /// value.
    #[cold]
    pub(crate) fn overloaded(what: &'static str, limit: usize) -> Self {
        RequestError::Overloaded { what, limit }.into()
    }

    /// Creates the error for a request that [requires a leader](crate::RequestHead::requires_leader).
    pub fn leader_required() -> Self {
        Self::rejected(Reason::NoLeader, "the node has no leader").with_detail(Detail::LeaderRequired)
    }

    /// Creates the error for history that is no longer available. `problem` says what is missing.
    pub(crate) fn compacted(problem: &str, oldest: Revision, advice: &str) -> Self {
        let message = format!("{problem}: the oldest available revision is {oldest}{advice}");
        Self::new(Reason::Compacted, message).with_detail(Detail::OldestRevision(oldest))
    }

    pub(crate) fn future_revision(present: Revision) -> Self {
        let message = format!("the requested revision does not exist yet: the current revision is {present}");
        Self::new(Reason::FutureRevision, message)
    }

    /// The error for a lease that does not exist.
    pub fn lease_expired(lease: LeaseId) -> Self {
        let message = format!("lease {lease} not found: it has expired, was revoked, or was never granted");
        Self::new(Reason::LeaseExpired, message)
    }

    pub(crate) fn over_quota(reason: Reason, role: &str, what: &str, quota: u64) -> Self {
        let role = role.escape_debug();
        let message = format!(
            "the role {role} has a quota of {quota} {what}, which this request would exceed: reduce usage, or ask an \
             operator for a larger quota"
        );
        Self::new(reason, message)
    }

    /// The internal error for a node response of the wrong type, which indicates a bug. A write may have been applied.
    #[cold]
    pub(crate) fn unexpected_response() -> Self {
        Self::new(Reason::Internal, "outcome unknown: the node's response does not match the request")
            .with_outcome(WriteOutcome::Unknown)
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        use WriteOutcome::{NotApplied, Unknown};
        let (reason, outcome) = match &error {
            RequestError::Overloaded { .. }
            | RequestError::QueuedTooLong { .. }
            | RequestError::LeaderOverloaded(_) => (Reason::Overloaded, Some(NotApplied)),
            RequestError::DiskFull { .. } => (Reason::DiskFull, Some(NotApplied)),
            RequestError::Corrupt => (Reason::Corrupt, Some(NotApplied)),
            RequestError::QuotaExceeded => (Reason::QuotaExceeded, Some(NotApplied)),
            RequestError::NoLeader { .. } => (Reason::NoLeader, Some(NotApplied)),
            RequestError::Starting(why) => (crate::cluster::readiness::reason(*why), Some(NotApplied)),
            RequestError::NotLeader { .. } | RequestError::Replaced | RequestError::Refused(_) => {
                (Reason::LeaderChanged, Some(NotApplied))
            }
            RequestError::NotUnderstood { .. } => (Reason::UpgradeRequired, Some(NotApplied)),
            RequestError::ShuttingDown => (Reason::ShuttingDown, Some(NotApplied)),
            RequestError::NotHandedOver(_) => (Reason::TransferFailed, Some(NotApplied)),
            RequestError::NotChanged(_) => (Reason::MemberChangeRejected, Some(NotApplied)),
            RequestError::UnknownOutcome { .. } => (Reason::OutcomeUnknown, Some(Unknown)),
            // The remaining errors occur only for reads, so they have no write outcome.
            RequestError::ReadTimedOut { .. } => (Reason::NoLeader, None),
            RequestError::ReadBehind { .. } | RequestError::NothingApplied => (Reason::NodeLagging, None),
            RequestError::SnapshotFailed { .. } => (Reason::SnapshotFailed, None),
        };
        let limit = if let RequestError::Overloaded { what, .. } = &error {
            Some(*what)
        } else if matches!(error, RequestError::QueuedTooLong { .. }) {
            Some("the write queue")
        } else if reason == Reason::Overloaded {
            Some("the leader's limits on pending requests")
        } else {
            None
        };
        let detail = matches!(error, RequestError::Starting(_)).then_some(Detail::Starting);
        Self { outcome, detail, limit, ..Self::new(reason, error.to_string()) }
    }
}

impl From<&Refusal> for Error {
    /// Converts the state machine's rejection of a command into a client error.
    fn from(refusal: &Refusal) -> Self {
        let error = match refusal {
            Refusal::TooLarge => Self::new(
                Reason::TxnTooLarge,
                "the transaction could return too much, or would scan too many keys: process fewer keys at a time, or delete with a limit",
            ),
            Refusal::NoLease(lease) => Self::lease_expired(*lease),
            Refusal::LeaseExists(lease) => Self::new(
                Reason::LeaseExists,
                format!("lease {lease} already exists: choose another id, or omit the id"),
            ),
            Refusal::LeaseFull(lease) => Self::new(
                Reason::LeaseFull,
                format!("lease {lease} is at its limit of {MAX_LEASE_KEYS} keys: grant another lease"),
            ),
            Refusal::LeaseOfOtherKey(lease) => Self::new(
                Reason::LeaseFull,
                format!("lease {lease} is the TTL of another key: grant a lease to share it between keys"),
            ),
            Refusal::NoKey(key) => Self::new(
                Reason::KeyNotFound,
                format!("key {} not found: keep_value and keep_lease need an existing key", quote(key)),
            ),
            Refusal::Unauthenticated => crate::access::principal::Denial::NoCredentials.into(),
            Refusal::Forbidden => {
                Self::new(Reason::PermissionDenied, "the user lacks a permission that this write requires")
            }
            Refusal::NoRole(name) => {
                Self::new(Reason::RoleNotFound, format!("there is no role {}", quote(name)))
            }
            Refusal::NoUser(name) => {
                Self::new(Reason::UserNotFound, format!("there is no user {}", quote(name)))
            }
            Refusal::UserExists(name) => {
                Self::new(Reason::UserExists, format!("the user {} exists already", quote(name)))
            }
            Refusal::RoleExists(name) => {
                Self::new(Reason::RoleExists, format!("the role {} exists already", quote(name)))
            }
            Refusal::RoleNotGranted => Self::new(Reason::RoleNotGranted, "the user does not have this role"),
            Refusal::PermissionNotGranted => {
                Self::new(Reason::PermissionNotGranted, "the role has no permission on exactly this range")
            }
            Refusal::NoToken => Self::new(Reason::TokenNotFound, "there is no such token"),
            Refusal::OtherToken => Self::new(
                Reason::TokenExists,
                "the token already belongs to another user: create a separate token",
            ),
            Refusal::NoOperator => Self::new(
                Reason::WouldLockOut,
                "with auth enabled, at least one user must have an operator role",
            ),
            Refusal::OverQuota { role, resource, limit } => {
                Self::over_quota(Reason::QuotaExceeded, role, resource, *limit)
            }
            Refusal::MemoryFull { limit_bytes } => Self::new(
                Reason::MemoryFull,
                format!(
                    "the data has reached the {} MiB that the cluster's memory allows: delete keys, or give the \
                     members more memory",
                    limit_bytes >> 20
                ),
            ),
            Refusal::UpgradeRequired => {
                Self::new(Reason::UpgradeRequired, "the upgrade is not finalized: see `lograft upgrade`")
            }
            Refusal::Unchecked => Self::new(
                Reason::Overloaded,
                "other writes under the same schema have come first until the timeout: retry later",
            ),
            Refusal::NoSchema => {
                Self::new(Reason::NotFound, "this prefix has no schema: see `lograft schema list`")
            }
            Refusal::SchemasOverlap => Self::new(
                Reason::InvalidSchema,
                "schemas do not nest: the prefix and the overrides must lie outside each other, and outside those of \
                 every other schema; see `lograft schema list`",
            ),
            Refusal::SchemasChanged => {
                Self::new(Reason::ConditionFailed, "a schema has changed in the meantime: repeat the request")
            }
            Refusal::SchemasFull => Self::new(
                Reason::InvalidSchema,
                format!(
                    "all schemas together would take more than {MAX_SCHEMAS_BYTES} bytes: delete unused ones"
                ),
            ),
            Refusal::AccessFull => Self::new(
                Reason::AuthStateFull,
                format!(
                    "all roles and users together would take more than {MAX_ACCESS_BYTES} bytes: remove unused ones, \
                     or revoke tokens that have not expired"
                ),
            ),
            Refusal::RateLimitsFull => Self::new(
                Reason::AuthStateFull,
                format!("there are {MAX_RATE_LIMITS} rate limits already: remove one first"),
            ),
            Refusal::NoIssuer(name) => Self::new(
                Reason::NotFound,
                format!("there is no issuer {}: see `lograft issuer list`", quote(name)),
            ),
            Refusal::IssuersFull => Self::new(
                Reason::AuthStateFull,
                format!("there are {} issuers already: remove one first", lograft_kv::MAX_ISSUERS),
            ),
            Refusal::NoBinding(name) => Self::new(
                Reason::NotFound,
                format!("there is no binding {}: see `lograft binding list`", quote(name)),
            ),
            Refusal::NameCollision(name) => Self::new(
                Reason::UserExists,
                format!(
                    "the local user {} would collide with the users of the issuer before its colon: choose another \
                     name, or give such users their roles with `lograft binding set`",
                    quote(name)
                ),
            ),
            Refusal::NotExternal(name) => Self::new(
                Reason::UserNotFound,
                format!(
                    "{} is not the user of an issuer: write ISSUER:IDENTITY, with a name from `lograft issuer list`",
                    quote(name)
                ),
            ),
            Refusal::NotBlocked(name) => {
                Self::new(Reason::NotFound, format!("{} is not blocked", quote(name)))
            }
            Refusal::NoRateLimit => {
                Self::new(Reason::NotFound, "there is no such rate limit: see `lograft limit list`")
            }
            Refusal::Compacted { compacted } => {
                let message = format!(
                    "nothing was discarded: the history was already compacted, or the cluster was restored, at \
                     revision {compacted}; compact at a later revision"
                );
                Self::new(Reason::Compacted, message).with_detail(Detail::OldestRevision(*compacted))
            }
            Refusal::FutureRevision { present } => Self::future_revision(*present),
            Refusal::OtherRequest => Self::new(
                Reason::RequestIdReused,
                "this request_id was already used for a different request: use a new id for each request, and reuse \
                 an id only to retry the same request",
            ),
            Refusal::TooOld { expired_through } => {
                let message = format!(
                    "outcome unknown: the cluster has no stored result for this request id. Either the request is \
                     too old to know whether it was applied (request ids up to revision {expired_through} have \
                     expired), or it was already executed and its response was too large to be stored, or had values \
                     that a compaction has removed. This attempt changed nothing"
                );
                return Self::new(Reason::RequestIdExpired, message).with_outcome(WriteOutcome::Unknown);
            }
            Refusal::TooLate => {
                let message = "outcome unknown: the deadline in this request id has long passed, so the cluster no \
                               longer knows whether an earlier attempt was applied. This attempt changed nothing. If \
                               it was the first, check the clocks of the client and the leader";
                return Self::new(Reason::RequestTooLate, message).with_outcome(WriteOutcome::Unknown);
            }
        };
        error.not_applied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_message_is_truncated() {
        assert!(Error::invalid("é".repeat(1 << 20)).message().len() <= MAX_MESSAGE_BYTES + 3);
    }
}
