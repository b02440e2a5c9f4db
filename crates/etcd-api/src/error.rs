//! etcd's errors. Its clients compare the text of an error, and decide by it whether to retry.

use lograft_api::error::{ToStatus, code, metadata};
use lograft_service::{Detail, Error, Reason, WriteOutcome};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// The metadata that holds Lograft's reason for an error, when the message is etcd's.
pub(crate) const REASON: &str = "lograft-reason";

/// The binary metadata that holds Lograft's own message, when the message is etcd's.
const MESSAGE: &str = "lograft-message-bin";

/// The error of a call.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// An error of the service layer.
    Service(Error),
    /// An error that only etcd's protocol has, with its exact text. Nothing was changed.
    Protocol(Code, &'static str),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Service(error)
    }
}

impl Failure {
    pub(crate) const EMPTY_KEY: Self = Self::invalid("etcdserver: key is not provided");
    pub(crate) const KEY_NOT_FOUND: Self = Self::invalid("etcdserver: key not found");
    pub(crate) const LEASE_NOT_FOUND: Self = Self::Protocol(Code::NotFound, LEASE_NOT_FOUND);
    pub(crate) const COMPACTED: Self = Self::Protocol(Code::OutOfRange, COMPACTED);

    pub(crate) const fn invalid(text: &'static str) -> Self {
        Self::Protocol(Code::InvalidArgument, text)
    }

    pub(crate) const fn precondition(text: &'static str) -> Self {
        Self::Protocol(Code::FailedPrecondition, text)
    }

    /// Converts the error of a write.
    ///
    /// If the node could not take the write, the text is the one for which etcd's Go client sends a write again. That
    /// is safe only because the write was certainly not applied.
    pub(crate) fn for_write(error: Error) -> Self {
        let is_unavailable = matches!(
            error.reason,
            Reason::ShuttingDown
                | Reason::LeaderChanged
                | Reason::NodeLagging
                | Reason::IssuerUnavailable
                | Reason::Bootstrapping
                | Reason::Rejoining
                | Reason::Repairing
                | Reason::TooManyConnections
        );
        if is_unavailable && error.outcome == Some(WriteOutcome::NotApplied) {
            return Self::Protocol(Code::Unavailable, NOT_SENT);
        }
        error.into()
    }

    /// Converts the error that ends a stream. Clients resume a stream elsewhere only after UNAVAILABLE.
    pub(crate) fn for_stream(error: Error) -> Self {
        if error.reason == Reason::Overloaded {
            Self::Protocol(Code::Unavailable, TIMED_OUT)
        } else {
            error.into()
        }
    }
}

impl ToStatus for Failure {
    fn status(&self) -> Status {
        match self {
            Self::Protocol(code, text) => Status::new(*code, *text),
            Self::Service(error) => status(error),
        }
    }
}

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
pub(crate) const NO_LEADER: &str = "etcdserver: no leader";
const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";
pub(crate) const INVALID_MANAGEMENT: &str = "etcdserver: invalid auth management";
const PERMISSION_DENIED: &str = "etcdserver: permission denied";
/// The only kind of error after which etcd's Go client repeats every call, including a write.
pub(crate) const NOT_SENT: &str = "there is no connection available";
const TIMED_OUT: &str = "etcdserver: request timed out";

/// Returns etcd's status for an error. An error that etcd does not have keeps Lograft's code and message.
pub(crate) fn status(error: &Error) -> Status {
    let mut metadata = metadata(error);
    metadata.insert(REASON, MetadataValue::from_static(error.reason.as_str()));
    let Some((code, text)) = equivalent(error) else {
        return Status::with_metadata(code(error), error.message(), metadata);
    };
    metadata.insert_bin(MESSAGE, MetadataValue::from_bytes(error.message().as_bytes()));
    Status::with_metadata(code, text, metadata)
}

fn equivalent(error: &Error) -> Option<(Code, &'static str)> {
    if error.detail == Some(Detail::Starting) {
        return Some((Code::Unavailable, NOT_SENT));
    }
    Some(match error.reason {
        Reason::ValueTooLarge | Reason::RequestTooLarge => {
            (Code::InvalidArgument, "etcdserver: request is too large")
        }
        Reason::TooManyOperations => {
            (Code::InvalidArgument, "etcdserver: too many operations in txn request")
        }
        Reason::DuplicateKey => (Code::InvalidArgument, "etcdserver: duplicate key given in txn request"),
        Reason::KeyNotFound => (Code::InvalidArgument, "etcdserver: key not found"),
        Reason::Compacted => (Code::OutOfRange, COMPACTED),
        Reason::FutureRevision => {
            (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision")
        }
        Reason::LeaseExpired => (Code::NotFound, LEASE_NOT_FOUND),
        Reason::LeaseExists => (Code::FailedPrecondition, "etcdserver: lease already exists"),
        Reason::UserExists => (Code::FailedPrecondition, "etcdserver: user name already exists"),
        Reason::RoleExists => (Code::FailedPrecondition, "etcdserver: role name already exists"),
        Reason::RoleNotGranted => (Code::FailedPrecondition, "etcdserver: role is not granted to the user"),
        Reason::PermissionNotGranted => {
            (Code::FailedPrecondition, "etcdserver: permission is not granted to the role")
        }
        Reason::AuthDisabled => (Code::FailedPrecondition, "etcdserver: authentication is not enabled"),
        Reason::UserNotFound => (Code::FailedPrecondition, "etcdserver: user name not found"),
        Reason::RoleNotFound => (Code::FailedPrecondition, "etcdserver: role name not found"),
        Reason::WouldLockOut => (Code::InvalidArgument, INVALID_MANAGEMENT),
        Reason::MemberNotFound => (Code::NotFound, "etcdserver: member not found"),
        Reason::Unauthenticated | Reason::TokenExpired => match error.detail {
            Some(Detail::NoCredentials) => (Code::InvalidArgument, "etcdserver: user name is empty"),
            Some(Detail::UnknownCertificate) => (Code::PermissionDenied, PERMISSION_DENIED),
            // etcd accepts tokens without TLS, so only Lograft's message explains the problem.
            Some(Detail::InsecureToken) => return None,
            _ => (Code::Unauthenticated, "etcdserver: invalid auth token"),
        },
        Reason::PermissionDenied => (Code::PermissionDenied, PERMISSION_DENIED),
        // In etcd, "too many requests" means that the write was not applied.
        Reason::Overloaded if error.outcome == Some(WriteOutcome::Unknown) => (Code::Unavailable, TIMED_OUT),
        Reason::Overloaded | Reason::RateLimited => {
            (Code::ResourceExhausted, "etcdserver: too many requests")
        }
        Reason::DiskFull | Reason::MemoryFull | Reason::QuotaExceeded => {
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded")
        }
        // Clients treat this error as final, so it is reserved for those that asked for it.
        Reason::NoLeader if error.detail == Some(Detail::LeaderRequired) => (Code::Unavailable, NO_LEADER),
        Reason::LeaderChanged => (Code::Unavailable, "etcdserver: leader changed"),
        Reason::NoLeader
        | Reason::Bootstrapping
        | Reason::Rejoining
        | Reason::OutcomeUnknown
        | Reason::IssuerUnavailable
        | Reason::NodeLagging => (Code::Unavailable, TIMED_OUT),
        Reason::Corrupt => (Code::DataLoss, "etcdserver: corrupt cluster"),
        Reason::ShuttingDown | Reason::Repairing => (Code::Unavailable, "etcdserver: server stopped"),
        Reason::InvalidRequest
        | Reason::KeyTooLarge
        | Reason::SchemaViolation
        | Reason::InvalidSchema
        | Reason::RequestTimeout
        | Reason::TlsRequired
        | Reason::NotFound
        | Reason::UnknownMethod
        | Reason::UnsupportedEncoding
        | Reason::ForbiddenOrigin
        | Reason::ConditionFailed
        | Reason::TxnTooLarge
        | Reason::RequestIdReused
        | Reason::RequestIdExpired
        | Reason::RequestTooLate
        | Reason::PartiallyApplied
        | Reason::LeaseFull
        | Reason::NoKeyTtl
        | Reason::TokenNotFound
        | Reason::TokenExists
        | Reason::AuthStateFull
        | Reason::MemberChangeRejected
        | Reason::PurgeIncomplete
        | Reason::TransferFailed
        | Reason::TooManyWatches
        | Reason::TooManyConnections
        | Reason::AuditUnavailable
        | Reason::UpgradeRequired
        | Reason::WrongCluster
        | Reason::Unhealthy
        | Reason::SnapshotFailed
        | Reason::BackupAborted
        | Reason::Internal => return None,
    })
}
