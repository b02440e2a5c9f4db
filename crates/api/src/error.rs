//! How errors appear on the wire. One table maps error reasons to gRPC codes, and the HTTP status is derived from the
//! code.

use std::time::Duration;

use lograft_proto::{CLUSTER_ID, FOUND_MOD_REVISION, OUTCOME, v1};
use lograft_service::{Detail, Error, MAX_QUOTED_BYTES, Reason};
use lograft_types::secret;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// The response header that holds [`Error::limit`].
pub(crate) const LIMIT: &str = "lograft-limit";

/// The error type of an API's handlers, which determines how the error appears to its clients.
pub trait ToStatus: 'static {
    /// Returns the status that the client receives.
    fn status(&self) -> Status;
}

impl ToStatus for Error {
    fn status(&self) -> Status {
        status(self)
    }
}

/// The gRPC code of an error.
pub const fn code(error: &Error) -> Code {
    match error.reason {
        Reason::InvalidRequest
        | Reason::KeyTooLarge
        | Reason::ValueTooLarge
        | Reason::RequestTooLarge
        | Reason::TooManyOperations
        | Reason::DuplicateKey
        | Reason::SchemaViolation
        | Reason::InvalidSchema
        | Reason::TlsRequired
        | Reason::RequestIdReused => Code::InvalidArgument,
        Reason::RequestTimeout => Code::DeadlineExceeded,
        Reason::UnknownMethod | Reason::UnsupportedEncoding => Code::Unimplemented,
        Reason::Unauthenticated | Reason::TokenExpired => Code::Unauthenticated,
        Reason::PermissionDenied | Reason::ForbiddenOrigin => Code::PermissionDenied,
        // For a write with `keep_value` or `keep_lease`, a missing key is a failed precondition.
        Reason::KeyNotFound if error.outcome.is_some() => Code::FailedPrecondition,
        Reason::NotFound
        | Reason::KeyNotFound
        | Reason::LeaseExpired
        | Reason::RoleNotFound
        | Reason::UserNotFound
        | Reason::TokenNotFound
        | Reason::MemberNotFound => Code::NotFound,
        Reason::LeaseExists | Reason::TokenExists | Reason::UserExists | Reason::RoleExists => {
            Code::AlreadyExists
        }
        Reason::ConditionFailed
        | Reason::TxnTooLarge
        | Reason::RequestIdExpired
        | Reason::RequestTooLate
        | Reason::PartiallyApplied
        | Reason::LeaseFull
        | Reason::NoKeyTtl
        | Reason::QuotaExceeded
        | Reason::WouldLockOut
        | Reason::RoleNotGranted
        | Reason::PermissionNotGranted
        | Reason::AuthDisabled
        | Reason::MemberChangeRejected
        | Reason::PurgeIncomplete
        | Reason::TransferFailed => Code::FailedPrecondition,
        Reason::Compacted | Reason::FutureRevision => Code::OutOfRange,
        Reason::AuthStateFull
        | Reason::Overloaded
        | Reason::TooManyWatches
        | Reason::RateLimited
        | Reason::DiskFull
        | Reason::MemoryFull => Code::ResourceExhausted,
        Reason::TooManyConnections
        | Reason::AuditUnavailable
        | Reason::NoLeader
        | Reason::LeaderChanged
        | Reason::NodeLagging
        | Reason::IssuerUnavailable
        | Reason::OutcomeUnknown
        | Reason::Bootstrapping
        | Reason::Rejoining
        | Reason::Repairing
        | Reason::ShuttingDown
        | Reason::UpgradeRequired
        | Reason::WrongCluster
        | Reason::Unhealthy
        | Reason::SnapshotFailed => Code::Unavailable,
        Reason::Corrupt => Code::DataLoss,
        Reason::BackupAborted => Code::Aborted,
        Reason::Internal => Code::Unknown,
    }
}

/// The response headers that accompany an error, in both gRPC and HTTP.
pub fn metadata(error: &Error) -> MetadataMap {
    let mut metadata = MetadataMap::new();
    if let Some(outcome) = error.outcome {
        metadata.insert(OUTCOME, MetadataValue::from_static(outcome.as_str()));
    }
    if let Some(limit) = error.limit {
        metadata.insert(LIMIT, MetadataValue::from_static(limit));
    }
    if error.reason == Reason::UnsupportedEncoding {
        metadata.insert("grpc-accept-encoding", MetadataValue::from_static("gzip,identity"));
    }
    if let Some(found) = found_mod_revision(error) {
        metadata.insert(FOUND_MOD_REVISION, found.into());
    }
    if let Some(Detail::Cluster(own)) = error.detail {
        metadata.insert(CLUSTER_ID, own.get().into());
    }
    if let Some(wait_ms) = retry_after_ms(error) {
        metadata.insert("retry-after", wait_ms.div_ceil(1000).into());
    }
    metadata
}

/// The oldest revision that the history has for a request that failed with [`Reason::Compacted`].
pub(crate) const fn oldest_revision(error: &Error) -> Option<u64> {
    if let Some(Detail::OldestRevision(oldest)) = error.detail { Some(oldest.get()) } else { None }
}

const fn found_mod_revision(error: &Error) -> Option<u64> {
    if let Some(Detail::ModRevision(found)) = error.detail { Some(found.get()) } else { None }
}

const fn retry_after_ms(error: &Error) -> Option<u64> {
    if let Some(Detail::RetryAfterMs(wait_ms)) = error.detail { Some(wait_ms) } else { None }
}

/// The gRPC status, with the reason as `google.rpc.ErrorInfo`, and any time to wait as `google.rpc.RetryInfo`.
pub(crate) fn status(error: &Error) -> Status {
    let reason = error.reason.as_str();
    let mut details = match oldest_revision(error) {
        Some(oldest) => {
            let info = [("oldest_revision".to_owned(), oldest.to_string())];
            ErrorDetails::with_error_info(reason, Reason::DOMAIN, info)
        }
        None => ErrorDetails::with_error_info(reason, Reason::DOMAIN, []),
    };
    if let Some(wait_ms) = retry_after_ms(error) {
        details.set_retry_info(Some(Duration::from_millis(wait_ms)));
    }
    Status::with_error_details_and_metadata(code(error), error.message(), details, metadata(error))
}

/// The error of one operation of a pipeline. It has the same content as [`status`].
pub(crate) fn pipeline_error(error: &Error) -> v1::PipelineError {
    v1::PipelineError {
        code: code(error).into(),
        message: error.message().to_owned(),
        reason: error.reason.as_str().to_owned(),
        outcome: error.outcome.map_or("", |outcome| outcome.as_str()).to_owned(),
        found_mod_revision: found_mod_revision(error),
        oldest_revision: oldest_revision(error),
        retry_after_ms: retry_after_ms(error),
    }
}

/// The error for a request that is not a valid message of its type.
pub(crate) fn unreadable(error: &prost::DecodeError) -> Error {
    Error::invalid(format!("the request cannot be read: {}", shorten(&error.to_string())))
}

/// Converts tonic's error for an unreadable request message into an [`Error`].
pub fn from_status(status: &Status) -> Error {
    match status.get_details_error_info().and_then(|info| Reason::from_name(&info.reason)) {
        Some(reason) => Error::rejected(reason, status.message()),
        None => Error::invalid(format!("the request cannot be read: {}", shorten(status.message()))),
    }
}

/// Shortens a parser's error message, so that it quotes at most 200 bytes of the input, and no value of a wrong type.
pub fn shorten(message: &str) -> String {
    let message = secret::without_json_value(message);
    // Split off the parser's ", expected …" suffix, so that it survives truncation. If a quotation mark follows those
    // words, they are part of the quoted client input and not a suffix.
    let expected_at = message.rfind(", expected ").filter(|at| !message[*at..].contains('"'));
    let (found, expected) = message.split_at(expected_at.unwrap_or(message.len()));
    let cut = |part: &str| match part.floor_char_boundary(MAX_QUOTED_BYTES) {
        end if end < part.len() => format!("{}…", &part[..end]),
        _ => part.to_owned(),
    };
    cut(found) + &cut(expected)
}

/// The code's name, as the gRPC documentation spells it.
pub(crate) const fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
