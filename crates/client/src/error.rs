//! Client errors, classified by how the caller should react.

use std::error::Error as _;
use std::fmt;
use std::time::Duration;

use lograft_types::Reason;
use tonic::{Code, ConnectError, Status, TimeoutExpired};
use tonic_types::StatusExt;

use super::{FOUND_MOD_REVISION, OUTCOME};
use lograft_net::wording::{self, format_rounded};

/// The error of a call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No endpoint accepts a connection. Nothing was sent.
    #[error("cannot connect: {0}")]
    BadConnection(String),
    /// The request or an endpoint is invalid; nothing was applied.
    #[error("{0}")]
    Invalid(Cause),
    /// The write's condition did not hold; nothing was applied.
    #[error("{message}")]
    ConditionFailed {
        /// The key's mod_revision; 0 if there is no such key.
        found: u64,
        /// The server's message.
        message: String,
    },
    /// Authentication failed, or the user lacks permission; nothing was applied.
    #[error("{0}")]
    Denied(Cause),
    /// A definite failure: a write was not applied and never will be, or a read returned no result.
    #[error("{0}")]
    Failed(Cause),
    /// The write may or may not have been applied, and may still be applied later.
    #[error("{0}")]
    UnknownOutcome(Cause),
}

/// The message of an error, and its reason if a node gave one. It dereferences to the message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cause {
    /// The server's reason code. `None` for a client-side error, or a reason that this library does not recognize.
    pub reason: Option<Reason>,
    /// A human-readable description, which may change between versions.
    pub message: String,
}

impl From<String> for Cause {
    fn from(message: String) -> Self {
        Self { reason: None, message }
    }
}

impl From<&str> for Cause {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}

impl From<&Status> for Cause {
    fn from(status: &Status) -> Self {
        Self { reason: reason(status), message: wording::status_message(status) }
    }
}

impl std::ops::Deref for Cause {
    type Target = str;

    fn deref(&self) -> &str {
        &self.message
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Why a call to one endpoint failed.
#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// Nothing was sent: there is no connection.
    NotConnected(String),
    /// The call failed.
    Status(Status),
    /// No response arrived within this time.
    Silent(Duration),
}

impl Failure {
    /// The failure of a call whose timeout was `timeout`.
    pub(super) fn from_status(status: Status, timeout: Duration) -> Self {
        if was_not_sent(&status) {
            return Self::NotConnected(wording::status_message(&status));
        }
        // tonic enforces the deadline too.
        let is_expired = wording::causes(&status).any(|cause| cause.is::<TimeoutExpired>());
        if is_expired { Self::Silent(timeout) } else { Self::Status(status) }
    }

    /// Whether another endpoint may serve a read that this one failed to serve.
    pub(super) fn another_may_serve(&self) -> bool {
        match self {
            Self::NotConnected(_) | Self::Silent(_) => true,
            // If one node is overloaded or at its watch limit, another node may still have capacity.
            Self::Status(status) => {
                is_local(status) || matches!(status.code(), Code::Unavailable | Code::ResourceExhausted)
            }
        }
    }

    /// Whether the node rejected the request temporarily. The request had no effect and can be retried.
    pub(super) fn is_transient_rejection(&self) -> bool {
        let Self::Status(status) = self else { return false };
        status.code() == Code::Unavailable && !is_local(status) && is_not_applied(status)
    }

    /// Whether a retry cannot reveal any more about the request's outcome.
    pub(super) fn is_final(&self) -> bool {
        matches!(self, Self::Status(status) if status.code() == Code::FailedPrecondition)
    }

    fn status(&self) -> Option<&Status> {
        if let Self::Status(status) = self { Some(status) } else { None }
    }

    /// Whether the failure arose on the client side, so that its message does not identify the endpoint.
    fn is_local(&self) -> bool {
        self.status().is_none_or(is_local)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotConnected(why) => f.write_str(why),
            Self::Silent(waited) => write!(f, "no response within {}", format_rounded(*waited)),
            Self::Status(status) => f.write_str(&wording::status_message(status)),
        }
    }
}

impl Error {
    /// The error of a read that these endpoints, in this order, failed to serve.
    pub(super) fn from_read(failures: &[(&str, Failure)]) -> Self {
        let statuses = || failures.iter().filter_map(|(_, failure)| failure.status());
        let is_invalid = |status: &&Status| matches!(status.code(), Code::InvalidArgument | Code::OutOfRange);
        if let Some(status) = statuses().find(is_invalid) {
            return Self::Invalid(status.into());
        }
        if let Some(status) = statuses().find(|status| is_denial(status)) {
            return Self::Denied(status.into());
        }
        let message = describe_failures(failures);
        let reason = statuses().rev().find_map(reason);
        let none_sent = failures.iter().all(|(_, failure)| matches!(failure, Failure::NotConnected(_)));
        if none_sent { Self::BadConnection(message) } else { Self::Failed(Cause { reason, message }) }
    }

    /// Converts the status that ended a watch stream. Returns `None` if the watch can resume on another node.
    pub(super) fn from_watch(status: &Status) -> Option<Self> {
        match status.code() {
            // The changes that a `no_coalesce` watch needs were compacted, so retrying cannot help.
            Code::InvalidArgument | Code::OutOfRange => Some(Self::Invalid(status.into())),
            _ if is_denial(status) => Some(Self::Denied(status.into())),
            _ => None,
        }
    }

    /// The stable reason code from the server. Match on this, never on the message.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::BadConnection(_) => None,
            Self::ConditionFailed { .. } => Some(Reason::ConditionFailed),
            Self::Invalid(cause)
            | Self::Denied(cause)
            | Self::Failed(cause)
            | Self::UnknownOutcome(cause) => cause.reason,
        }
    }

    /// Whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::BadConnection(_) | Self::Failed(_))
    }

    /// The error of a write that could not be sent to any of these endpoints.
    pub(super) fn from_unsent_write(failures: &[(&str, Failure)]) -> Self {
        Self::BadConnection(describe_failures(failures))
    }

    /// The error of a write that was sent to this endpoint. Unless something proves that it was not applied, the
    /// outcome is unknown.
    pub(super) fn from_write(address: &str, failure: &Failure) -> Self {
        let Failure::Status(status) = failure else {
            return Self::unknown(address, failure);
        };
        let certain = is_not_applied(status);
        // Any gRPC server returns these codes before processing a request: unknown method, or invalid message.
        let refused =
            matches!(status.code(), Code::Unimplemented | Code::InvalidArgument) && !is_local(status);
        match status.code() {
            Code::InvalidArgument if certain || refused => Self::Invalid(status.into()),
            _ if reason(status) == Some(Reason::ConditionFailed)
                && let Some(found) = found(status) =>
            {
                Self::ConditionFailed { found, message: status.message().to_owned() }
            }
            _ if is_denial(status) => Self::Denied(status.into()),
            _ if certain || refused => Self::Failed(status.into()),
            _ if status.metadata().contains_key(OUTCOME) => Self::UnknownOutcome(status.into()),
            _ => Self::unknown(address, failure),
        }
    }

    fn unknown(address: &str, failure: &Failure) -> Self {
        let message =
            format!("outcome unknown: {address}: {failure}: the write may or may not have been applied");
        Self::UnknownOutcome(Cause { reason: failure.status().and_then(reason), message })
    }
}

fn reason(status: &Status) -> Option<Reason> {
    let info = status.get_details_error_info().filter(|info| info.domain == Reason::DOMAIN)?;
    Reason::from_name(&info.reason)
}

/// Whether the server rejected the request at authentication or authorization, before executing it.
fn is_denial(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) && !is_local(status)
}

/// Describes the failure at each endpoint. The address is omitted if the only failure is an error from the server.
fn describe_failures(failures: &[(&str, Failure)]) -> String {
    match failures {
        [(_, failure)] if !failure.is_local() => failure.to_string(),
        failures => {
            let each: Vec<String> =
                failures.iter().map(|(address, failure)| format!("{address}: {failure}")).collect();
            each.join("; ")
        }
    }
}

/// Whether the node reported that the request was not applied and never will be.
fn is_not_applied(status: &Status) -> bool {
    status.metadata().get(OUTCOME).is_some_and(|outcome| outcome == "not-applied")
}

/// The key's actual mod_revision, which the server reports only for a failed condition on a key.
fn found(status: &Status) -> Option<u64> {
    status.metadata().get(FOUND_MOD_REVISION)?.to_str().ok()?.parse().ok()
}

/// Whether no server processed the request: it was never sent, or reached a server that was closing the connection.
fn was_not_sent(status: &Status) -> bool {
    let was_dropped = |error: &hyper::Error| error.is_canceled();
    // Only streams after the last one that the server processed get this error (RFC 9113, section 6.8).
    let was_too_late = |error: &h2::Error| error.is_go_away() && error.is_remote();
    wording::causes(status).any(|cause| {
        cause.is::<ConnectError>()
            || cause.downcast_ref().is_some_and(was_dropped)
            || cause.downcast_ref().is_some_and(was_too_late)
    })
}

/// Whether the error arose in the client's transport rather than on the server. If so, the connection is not reused.
pub(super) fn is_local(status: &Status) -> bool {
    status.source().is_some()
}
