//! The failure of one attempt at one endpoint, and the error that the caller gets for it.

use std::error::Error as _;
use std::time::Duration;

use lograft_net::tls::TlsFailure;
use lograft_net::wording::{self, format_rounded};
use tonic::{Code, ConnectError, Status, TimeoutExpired};
use tonic_types::StatusExt;

use crate::{Cause, Error, FOUND_MOD_REVISION, OUTCOME, Reason};

impl From<&Status> for Cause {
    fn from(status: &Status) -> Self {
        let message = wording::status_message(status);
        Self { reason: reason(status), oldest_revision: oldest_revision(status), ..message.into() }
    }
}

/// Why a call to one endpoint failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Failure {
    /// Nothing was sent: there is no connection.
    #[error("{why}")]
    NotConnected { why: String, stage: Stage },
    /// The call failed.
    #[error("{}", wording::status_message(.0))]
    Status(Status),
    /// No response arrived within this time.
    #[error("no response within {}", format_rounded(*.0))]
    Silent(Duration),
    /// The request was not sent within this time, because it was queued behind others of this client.
    #[error("timed out after {} behind earlier requests of this client", format_rounded(*.0))]
    Queued(Duration),
    /// The request was not executed, because the login failed.
    #[error("{0}")]
    NoToken(Error),
}

/// How far an attempt to connect has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Unreached,
    /// TLS has rejected the server.
    Rejected(TlsFailure),
    /// A server accepted the connection, and then closed it or stayed silent.
    Accepted,
    /// A server closed the connection right after TLS, as it does to refuse a client's certificate.
    ClosedAfterTls,
}

impl Failure {
    pub(super) fn unreachable(why: &str) -> Self {
        Self::NotConnected { why: why.to_owned(), stage: Stage::Unreached }
    }

    /// Whether a connection was accepted but then broke, as when a node behind a load balancer dies.
    pub(super) fn is_interruption(&self) -> bool {
        match self {
            Self::NotConnected { stage, .. } => matches!(stage, Stage::Accepted | Stage::ClosedAfterTls),
            // A node always gives a reason, so UNAVAILABLE without one comes from a gRPC proxy.
            Self::Status(status) => {
                is_local(status) || status.code() == Code::Unavailable && reason(status).is_none()
            }
            Self::Silent(_) | Self::Queued(_) | Self::NoToken(_) => false,
        }
    }

    /// The failure of a call whose timeout was `timeout`.
    pub(super) fn from_status(status: Status, timeout: Duration) -> Self {
        if was_not_sent(&status) {
            return Self::NotConnected { why: wording::status_message(&status), stage: Stage::Accepted };
        }
        // tonic enforces the deadline too.
        let is_expired = wording::causes(&status).any(|cause| cause.is::<TimeoutExpired>());
        if is_expired { Self::Silent(timeout) } else { Self::Status(status) }
    }

    /// Whether another endpoint may serve a read that this one failed to serve.
    pub(super) fn another_may_serve(&self) -> bool {
        match self {
            Self::NotConnected { .. } | Self::Silent(_) => true,
            Self::Queued(_) | Self::NoToken(_) => false,
            // Each node counts by itself, so trying the others would multiply the limit.
            Self::Status(_) if self.is_rate_limited() => false,
            // All nodes have the same data limit.
            Self::Status(status) if reason(status) == Some(Reason::MemoryFull) => false,
            Self::Status(_) if self.needs_upgrade() => false,
            // If one node is overloaded or at its watch limit, another node may still have capacity.
            Self::Status(status) => {
                is_local(status) || matches!(status.code(), Code::Unavailable | Code::ResourceExhausted)
            }
        }
    }

    /// Whether the node rejected the request temporarily. The request had no effect and can be retried.
    pub(super) fn is_transient_rejection(&self) -> bool {
        let Self::Status(status) = self else { return false };
        let is_temporary = status.code() == Code::Unavailable || self.is_rate_limited();
        is_temporary && !is_local(status) && is_not_applied(status)
    }

    /// Whether the node refused the request for an overload, without any effect.
    pub(super) fn is_overloaded(&self) -> bool {
        self.status()
            .is_some_and(|status| reason(status) == Some(Reason::Overloaded) && is_not_applied(status))
    }

    pub(super) fn is_rate_limited(&self) -> bool {
        self.status().and_then(reason) == Some(Reason::RateLimited)
    }

    /// Whether the cluster has refused the request for the deadline in its id.
    pub(super) fn is_too_late(&self) -> bool {
        self.status().and_then(reason) == Some(Reason::RequestTooLate)
    }

    /// Whether the cluster's feature level is too low, which can last for days.
    pub(super) fn needs_upgrade(&self) -> bool {
        self.status().and_then(reason) == Some(Reason::UpgradeRequired)
    }

    /// How long the node has asked to wait before a retry.
    pub(super) fn retry_delay(&self) -> Option<Duration> {
        self.status()?.get_details_retry_info()?.retry_delay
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

impl Error {
    /// The error of a read that these endpoints, in this order, failed to serve.
    pub(super) fn from_read(failures: &[(&str, Failure)]) -> Self {
        for (_, failure) in failures {
            if let Failure::NoToken(error) = failure {
                return error.clone();
            }
        }
        let statuses = || failures.iter().filter_map(|(_, failure)| failure.status());
        if let Some(rejection) = statuses().find_map(Self::from_rejection) {
            return rejection;
        }
        let reason = statuses().rev().find_map(reason);
        let none_sent = failures.iter().all(|(_, failure)| matches!(failure, Failure::NotConnected { .. }));
        if none_sent {
            Self::from_unsent(failures)
        } else {
            Self::Failed(Cause { reason, ..describe_failures(failures).into() })
        }
    }

    /// Converts the status that ended a watch stream. Returns `None` if the watch can resume on another node.
    pub(super) fn from_watch(status: &Status) -> Option<Self> {
        Self::from_rejection(status).filter(|error| !matches!(error, Self::Rejected(_)))
    }

    /// The error for a definite rejection that no node would answer differently; `None` for any other status.
    fn from_rejection(status: &Status) -> Option<Self> {
        let variant = match (reason(status), status.code()) {
            (Some(Reason::Compacted), _) => Self::Compacted,
            (Some(Reason::LeaseExpired), _) => Self::LeaseExpired,
            (_, Code::InvalidArgument | Code::OutOfRange) => Self::Invalid,
            (_, Code::PermissionDenied | Code::Unauthenticated) => Self::Denied,
            (Some(Reason::AuthStateFull), _)
            | (Some(_), Code::NotFound | Code::AlreadyExists | Code::FailedPrecondition) => Self::Rejected,
            _ => return None,
        };
        (!is_local(status)).then(|| variant(status.into()))
    }

    /// The error of a request that could not be sent to any of these endpoints.
    pub(super) fn from_unsent(failures: &[(&str, Failure)]) -> Self {
        let tls_failure = failures.iter().find_map(|(_, failure)| match failure {
            Failure::NotConnected { stage: Stage::Rejected(failure), .. } => Some(*failure),
            Failure::NotConnected { stage: Stage::ClosedAfterTls, .. } => Some(TlsFailure::Other),
            _ => None,
        });
        Self::BadConnection(Cause { tls_failure, ..describe_failures(failures).into() })
    }

    /// The error of a write that was attempted at this endpoint. Unless something proves that it was not applied, the
    /// outcome is unknown.
    pub(super) fn from_write(address: &str, failure: &Failure) -> Self {
        let status = match failure {
            Failure::Status(status) => status,
            Failure::NoToken(error) => return error.clone(),
            Failure::Queued(_) => return Self::Failed(format!("not applied: {address}: {failure}").into()),
            Failure::NotConnected { .. } | Failure::Silent(_) => return Self::unknown(address, failure),
        };
        // Any gRPC server returns these codes before processing a request: unknown method, or invalid message.
        let is_refused =
            matches!(status.code(), Code::Unimplemented | Code::InvalidArgument) && !is_local(status);
        let is_certain = is_not_applied(status) || is_refused;
        match Self::from_rejection(status) {
            _ if reason(status) == Some(Reason::ConditionFailed)
                && let Some(found) = found(status) =>
            {
                Self::ConditionFailed { found, message: status.message().to_owned() }
            }
            Some(rejection) if is_certain || is_early(status) => rejection,
            // The message says what was done, and what was not.
            Some(rejection) if reason(status) == Some(Reason::PurgeIncomplete) => rejection,
            _ if is_certain => Self::Failed(status.into()),
            _ if status.metadata().contains_key(OUTCOME) => Self::UnknownOutcome(status.into()),
            _ => Self::unknown(address, failure),
        }
    }

    fn unknown(address: &str, failure: &Failure) -> Self {
        let message =
            format!("outcome unknown: {address}: {failure}: the write may or may not have been applied");
        Self::UnknownOutcome(Cause { reason: failure.status().and_then(reason), ..message.into() })
    }
}

pub(super) fn reason(status: &Status) -> Option<Reason> {
    let info = status.get_details_error_info().filter(|info| info.domain == Reason::DOMAIN)?;
    Reason::from_name(&info.reason)
}

fn oldest_revision(status: &Status) -> Option<u64> {
    status.get_details_error_info()?.metadata.get("oldest_revision")?.parse().ok()
}

/// Whether the server rejected the request before executing it: for its credentials, or for a revision.
fn is_early(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
        || matches!(reason(status), Some(Reason::Compacted | Reason::FutureRevision))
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
pub(super) fn is_not_applied(status: &Status) -> bool {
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
