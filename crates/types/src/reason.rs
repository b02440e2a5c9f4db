//! Stable, machine-readable reason codes for API errors.
//!
//! gRPC sends a reason as `google.rpc.ErrorInfo`, and HTTP as the field `reason`. Programs match on it; the text of an
//! error is for people and may change. A reason is never renamed, but new ones may be added.
//! The doc comment of each reason appears in `docs/reference/errors.md`.

use std::fmt;

macro_rules! reasons {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// Why a request failed. See the [module](self).
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Reason {
            $($(#[$doc])* $variant,)*
        }

        impl Reason {
            /// Every reason that this version knows.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name on the wire, such as `KEY_NOT_FOUND`.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

reasons! {
    /// The request is malformed or contradicts itself.
    InvalidRequest = "INVALID_REQUEST",
    /// A key, prefix or bound exceeds `--max-key-bytes`.
    KeyTooLarge = "KEY_TOO_LARGE",
    /// A value exceeds `--max-value-bytes`.
    ValueTooLarge = "VALUE_TOO_LARGE",
    /// The request exceeds the size limit of its method.
    RequestTooLarge = "REQUEST_TOO_LARGE",
    /// A transaction has too many operations or is nested too deeply.
    TooManyOperations = "TOO_MANY_OPERATIONS",
    /// A transaction would change one key twice.
    DuplicateKey = "DUPLICATE_KEY",
    /// The request body did not arrive in time.
    RequestTimeout = "REQUEST_TIMEOUT",
    /// The port requires TLS.
    TlsRequired = "TLS_REQUIRED",
    /// No such HTTP path, rate limit, schema, issuer, binding, block, or service in a health check.
    NotFound = "NOT_FOUND",
    /// The port or HTTP path does not support the method.
    UnknownMethod = "UNKNOWN_METHOD",
    /// The gRPC request uses compression other than gzip.
    UnsupportedEncoding = "UNSUPPORTED_ENCODING",

    /// Auth is enabled, and the request has no valid credentials.
    Unauthenticated = "UNAUTHENTICATED",
    /// The token has expired.
    TokenExpired = "TOKEN_EXPIRED",
    /// The user lacks a permission.
    PermissionDenied = "PERMISSION_DENIED",
    /// The request comes from a web page of another site, or names an unknown host.
    ForbiddenOrigin = "FORBIDDEN_ORIGIN",

    /// The key does not exist.
    KeyNotFound = "KEY_NOT_FOUND",
    /// The condition of a write does not hold.
    ConditionFailed = "CONDITION_FAILED",
    /// A transaction would touch too many keys or return too many bytes.
    TxnTooLarge = "TXN_TOO_LARGE",
    /// The history no longer has a change or value that the request needs. The error's `oldest_revision` is the
    /// oldest readable revision of the requested keys.
    Compacted = "COMPACTED",
    /// The history was compacted, but some member's files may still hold the discarded values. The message names them.
    PurgeIncomplete = "PURGE_INCOMPLETE",
    /// The requested revision does not exist yet.
    FutureRevision = "FUTURE_REVISION",
    /// A different request has used this request id.
    RequestIdReused = "REQUEST_ID_REUSED",
    /// The request id has expired, so the cluster cannot determine whether it applied the request.
    RequestIdExpired = "REQUEST_ID_EXPIRED",
    /// The deadline in the request id has long passed. This attempt was not applied, but an earlier one may have been.
    RequestTooLate = "REQUEST_TOO_LATE",
    /// An earlier attempt of this DeleteRange, with the same request id and a limit, has already deleted other keys.
    PartiallyApplied = "PARTIALLY_APPLIED",
    /// The lease has expired, was revoked or was never granted.
    LeaseExpired = "LEASE_EXPIRED",
    /// A lease with this id exists.
    LeaseExists = "LEASE_EXISTS",
    /// The lease belongs to another key's TTL.
    LeaseFull = "LEASE_FULL",
    /// The key has no TTL of its own to renew: it is permanent, or attached to a granted lease.
    NoKeyTtl = "NO_KEY_TTL",
    /// The write would exceed `--quota-backend-bytes`, or a quota of one of the user's roles.
    QuotaExceeded = "QUOTA_EXCEEDED",
    /// After the write, the keys of a prefix would not fit its schema.
    SchemaViolation = "SCHEMA_VIOLATION",
    /// The schema is not a JSON Schema that Lograft supports, exceeds a limit, or would lie within another.
    InvalidSchema = "INVALID_SCHEMA",

    /// The role does not exist.
    RoleNotFound = "ROLE_NOT_FOUND",
    /// The user does not exist.
    UserNotFound = "USER_NOT_FOUND",
    /// The token does not exist.
    TokenNotFound = "TOKEN_NOT_FOUND",
    /// The token belongs to another user.
    TokenExists = "TOKEN_EXISTS",
    /// A user with this name exists already.
    UserExists = "USER_EXISTS",
    /// A role with this name exists already.
    RoleExists = "ROLE_EXISTS",
    /// The user does not have the role.
    RoleNotGranted = "ROLE_NOT_GRANTED",
    /// The role has no permission on exactly this range.
    PermissionNotGranted = "PERMISSION_NOT_GRANTED",
    /// A login is not possible, because authentication is disabled.
    AuthDisabled = "AUTH_DISABLED",
    /// The change would lock out the caller, all operators or a member.
    WouldLockOut = "WOULD_LOCK_OUT",
    /// Roles, users and tokens have reached their size limit, or there would be too many rate limits.
    AuthStateFull = "AUTH_STATE_FULL",
    /// The member does not exist.
    MemberNotFound = "MEMBER_NOT_FOUND",
    /// The membership change is invalid or unsafe in the cluster's current state.
    MemberChangeRejected = "MEMBER_CHANGE_REJECTED",
    /// Leadership was not transferred.
    TransferFailed = "TRANSFER_FAILED",

    /// A limit on memory or concurrency is reached, or a write's turn did not come in time.
    Overloaded = "OVERLOADED",
    /// The user or the client address has exceeded its rate limit.
    RateLimited = "RATE_LIMITED",
    /// The node, or one of the user's roles, has reached its limit of watches.
    TooManyWatches = "TOO_MANY_WATCHES",
    /// The node has reached `--max-connections`.
    TooManyConnections = "TOO_MANY_CONNECTIONS",
    /// A disk that the write needs is full.
    DiskFull = "DISK_FULL",
    /// The data has reached the limit of the voter with the least memory.
    MemoryFull = "MEMORY_FULL",
    /// The required audit log cannot be written.
    AuditUnavailable = "AUDIT_UNAVAILABLE",
    /// No leader was available in time.
    NoLeader = "NO_LEADER",
    /// The leader changed, or rejected the forwarded request.
    LeaderChanged = "LEADER_CHANGED",
    /// The node is behind the leader, or cannot confirm that it is up to date.
    NodeLagging = "NODE_LAGGING",
    /// The node cannot verify a JWT or a sign-in now, because it cannot reach the issuer, lacks its present keys, or
    /// has a clock that is behind.
    IssuerUnavailable = "ISSUER_UNAVAILABLE",
    /// The write was submitted, but its result did not arrive.
    OutcomeUnknown = "OUTCOME_UNKNOWN",
    /// The node is still waiting for the other initial members.
    Bootstrapping = "BOOTSTRAPPING",
    /// The node has an empty data directory, and waits to replace the member of its name.
    Rejoining = "REJOINING",
    /// The node has found corruption in its own data, and serves nothing until it is repaired.
    Repairing = "REPAIRING",
    /// The members' states differ, and no majority agrees. Writes are refused until a majority does.
    Corrupt = "CORRUPT",
    /// The node is shutting down.
    ShuttingDown = "SHUTTING_DOWN",
    /// A member runs an older version that does not support the request.
    UpgradeRequired = "UPGRADE_REQUIRED",
    /// The request specifies the ID of another cluster.
    WrongCluster = "WRONG_CLUSTER",
    /// A health check failed.
    Unhealthy = "UNHEALTHY",
    /// A snapshot could not be written or read in time.
    SnapshotFailed = "SNAPSHOT_FAILED",
    /// The client stopped reading a backup.
    BackupAborted = "BACKUP_ABORTED",
    /// A bug in the server.
    Internal = "INTERNAL",
}

impl Reason {
    /// The `domain` of `google.rpc.ErrorInfo`.
    pub const DOMAIN: &str = "lograft";

    /// The reason with this name; `None` if it is newer than this version.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|reason| reason.as_str() == name)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}
