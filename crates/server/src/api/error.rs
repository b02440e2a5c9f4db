//! Errors of requests, worded the same for gRPC and HTTP.

use std::borrow::Cow;
use std::time::Duration;

use lograft_kv::{
    Access, KeyRange, MAX_ACCESS_BYTES, MAX_LEASE_KEYS, MAX_RETURNED_BYTES, MAX_TOUCHED_KEYS, Refusal, Right,
    Token,
};
use lograft_node::{RequestError, WriteBlocker};
use lograft_storage::database::DatabaseError;
use lograft_types::{ClusterId, LeaseId, Revision};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::check::Invalid;
use lograft_proto::{CLUSTER_ID, FOUND_MOD_REVISION, NEEDS_UPGRADE, OUTCOME};

/// Longer keys are cut in messages about rights, which must fit into the headers of a response.
const MAX_KEY_CHARS: usize = 100;

/// The longest host name that there is.
const MAX_HOST_CHARS: usize = 253;

/// What is certain about a failed write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certainty {
    /// It was not applied, and it never will be.
    NotApplied,
    /// It may or may not have been applied, or may still be.
    Unknown,
}

impl Certainty {
    /// The text in the metadata.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NotApplied => "not-applied",
            Self::Unknown => "unknown",
        }
    }
}

/// The error of a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The kind of error, as a gRPC code.
    pub code: Code,
    /// The message for people.
    pub message: Cow<'static, str>,
    /// For a write, what is certain about it.
    pub certainty: Option<Certainty>,
    /// For a failed condition, the key's mod_revision.
    pub found: Option<Revision>,
    /// A disk is full, so retrying soon is useless.
    pub disk_full: bool,
    /// Some members do not understand the request yet.
    pub needs_upgrade: bool,
    /// The cluster of this node, if the request is meant for another one.
    pub own_cluster: Option<ClusterId>,
}

impl ApiError {
    fn new(code: Code, message: impl Into<Cow<'static, str>>, certainty: Option<Certainty>) -> Self {
        Self {
            code,
            message: message.into(),
            certainty,
            found: None,
            disk_full: false,
            needs_upgrade: false,
            own_cluster: None,
        }
    }

    /// The request is invalid, and sending it again is useless.
    pub fn invalid(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Code::InvalidArgument, message, Some(Certainty::NotApplied))
    }

    /// The client does not speak TLS, and the port does.
    pub(crate) fn needs_tls() -> Self {
        Self::invalid("this port speaks TLS: use https://")
    }

    /// Rights are checked, and the request names no user.
    pub(crate) fn nobody() -> Self {
        let message = "the request names no user: send a token, or show a certificate of one";
        Self::new(Code::Unauthenticated, message, None)
    }

    /// The request tries to name a user in a way that cannot be used.
    pub(crate) fn unusable_name(why: &'static str) -> Self {
        Self::new(Code::Unauthenticated, why, None)
    }

    /// Another site's page wants to change something.
    pub(crate) fn foreign_page() -> Self {
        let message = "a page of another site may not read or change anything here";
        Self::new(Code::PermissionDenied, message, Some(Certainty::NotApplied))
    }

    /// The request names a host that is not this node, as that of a web page does whose name leads here.
    pub(crate) fn other_host(host: &str) -> Self {
        let host: String = host.chars().take(MAX_HOST_CHARS).collect();
        let message = format!(
            "this node is not known as {host}: use its address, or start it with --allowed-host {host} if it may be reached by \
             that name"
        );
        Self::new(Code::PermissionDenied, message, Some(Certainty::NotApplied))
    }

    /// This node rejects the request before it is proposed or forwarded.
    pub(super) fn blocked(blocker: &WriteBlocker) -> Self {
        let message = format!("not applied: {blocker}: ask another node meanwhile");
        Self::new(Code::Unavailable, message, Some(Certainty::NotApplied))
    }

    /// A health check has failed.
    pub(super) fn unhealthy(reasons: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Code::Unavailable, reasons, None)
    }

    /// Who wants rights to be checked could not change them any more.
    pub(super) fn locked_out(access: &Access) -> Self {
        let help = match access.operators().map(|(name, _)| name.as_str()).collect::<Vec<_>>().as_slice() {
            [] => "give a user a role that is operator first".to_owned(),
            operators => {
                format!("send this with a token or a certificate of an operator: {}", operators.join(", "))
            }
        };
        let message = format!("not applied: you would lock yourself out: {help}");
        Self::new(Code::FailedPrecondition, message, Some(Certainty::NotApplied))
    }

    /// A deletion of the first keys of a range has come again.
    pub(super) fn applied_in_part() -> Self {
        let message = "outcome unknown: a request with this request_id has deleted the first keys of the range, or had others in \
                       mind: send a new one for the rest";
        Self::new(Code::FailedPrecondition, message, Some(Certainty::Unknown))
    }

    /// The token that is to be removed is the one that the request was sent with.
    pub(super) fn own_token() -> Self {
        let message = "not applied: this request was sent with the token that it removes, and it may be your last one: make a \
                       new token, and send this with that one";
        Self::new(Code::FailedPrecondition, message, Some(Certainty::NotApplied))
    }

    /// The user lacks a right. All that the message tells of keys was in the request.
    pub(super) fn lacks(right: &Right) -> Self {
        let what = match right {
            Right::Read(range) => format!("read {}", in_words(range)),
            Right::Write(range) => format!("write {}", in_words(range)),
            Right::Lease => "grant leases".to_owned(),
            Right::Backup => "take backups".to_owned(),
            Right::Observe => "see the state of the cluster".to_owned(),
            Right::Operate => "change the cluster and its rights".to_owned(),
        };
        Self::new(Code::PermissionDenied, format!("the user has no right to {what}"), None)
    }

    /// The user may not write all keys of a lease.
    pub(super) fn lacks_keys_of_lease() -> Self {
        let message =
            "the user has no right to do that: they lack the right over a key that is attached to the lease";
        Self::new(Code::PermissionDenied, message, None)
    }

    /// The token is too old.
    pub(super) fn expired(token: Token) -> Self {
        let since = lograft_os::clock::date(token.expires_s);
        let message = format!("the token expired at {since}: ask an operator for a new one");
        Self::new(Code::Unauthenticated, message, None)
    }

    /// The key or path does not exist.
    pub fn not_found(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Code::NotFound, message, None)
    }

    /// The rights refuse a command that may have been applied before, while they still allowed it.
    pub(super) fn may_be_done(self) -> Self {
        let message = format!("outcome unknown: the request may have been applied before: {}", self.message);
        Self { message: message.into(), certainty: Some(Certainty::Unknown), ..self }
    }

    /// A read that a write needed has failed, so the write was not sent.
    pub fn not_applied(self) -> Self {
        if self.certainty == Some(Certainty::NotApplied) {
            return self;
        }
        let message = format!("not applied: {}", self.message);
        Self { message: message.into(), certainty: Some(Certainty::NotApplied), ..self }
    }

    /// The request did not arrive in time.
    pub fn too_slow(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Code::DeadlineExceeded, message, Some(Certainty::NotApplied))
    }

    /// The request is meant for another cluster.
    pub(crate) fn other_cluster(own: ClusterId, meant: &str) -> Self {
        let message = format!(
            "not applied: this node is of cluster {own}, and the request is for cluster {meant}: give a client the endpoints \
             of one cluster only"
        );
        Self { own_cluster: Some(own), ..Self::new(Code::Unavailable, message, Some(Certainty::NotApplied)) }
    }

    /// The node has a new data directory, and asks others whether their cluster exists. `missing`: those that have not said
    /// so yet, each with the reason in brackets if it is known.
    pub(crate) fn waits_for(missing: &[String]) -> Self {
        let names = match missing {
            [] => {
                let message = "this node is new, and begins in a moment: try again";
                return Self::new(Code::Unavailable, message, Some(Certainty::NotApplied));
            }
            [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
            names => names.concat(),
        };
        let message = format!(
            "this node is new, and waits for word from {names} whether the cluster exists: start those that do not run"
        );
        Self::new(Code::Unavailable, message, Some(Certainty::NotApplied))
    }

    /// Nobody has confirmed who the members are.
    pub(super) fn members_unconfirmed(waited_ms: u64) -> Self {
        let message = format!(
            "no leader confirmed the members within {waited_ms} ms, and without a majority they cannot change: `lograft doctor` \
             says who is missing, and `lograft member list --serializable` what this node knows"
        );
        Self::new(Code::Unavailable, message, None)
    }

    /// The node has reached its limit of connections.
    pub(crate) fn too_many_connections(of: &str, limit: usize) -> Self {
        let message = format!(
            "not applied: this node has {limit} connections of {of} and takes no more (--max-connections): \
             ask another node, or try again later"
        );
        Self::new(Code::Unavailable, message, Some(Certainty::NotApplied))
    }

    /// The node has reached its limit of backups.
    pub(super) fn too_many_backups(limit: usize) -> Self {
        let message =
            format!("this node serves {limit} backups already: ask another node, or try again later");
        Self::new(Code::ResourceExhausted, message, None)
    }

    /// The node has reached its limit of watches.
    pub(super) fn too_many_watches(limit: usize) -> Self {
        let message =
            format!("this node serves {limit} watches already: ask another node, or end one of yours");
        Self::new(Code::ResourceExhausted, message, None)
    }

    /// A watch ends because its node does.
    pub(super) fn watch_ended() -> Self {
        Self::new(
            Code::Unavailable,
            "the watch ends, because the node is shutting down: go on at another node",
            None,
        )
    }

    /// A watch that tells its progress cannot do so: its node may be cut off from the others.
    pub(super) fn watch_is_behind() -> Self {
        Self::new(
            Code::Unavailable,
            "the watch ends, because the node has no leader or lags, and may miss changes: go on at another node",
            None,
        )
    }

    /// The changes that a watch wants are gone, and it wants nothing else.
    pub(super) fn changes_gone(after: Revision) -> Self {
        let message = format!(
            "the changes after revision {after} are gone: read what is there and watch from the revision after that, or \
             leave out no_net to be told the difference"
        );
        Self::new(Code::OutOfRange, message, None)
    }

    /// The database file was not written in time. The node goes on with it.
    pub(super) fn no_file_yet(waited: Duration) -> Self {
        let message = format!(
            "the database file was not written within {} ms: the node goes on with it; ask again with more time",
            waited.as_millis()
        );
        Self::new(Code::Unavailable, message, None)
    }

    /// The file of a backup cannot be read.
    pub(super) fn backup_failed(error: &DatabaseError) -> Self {
        Self::new(Code::Unavailable, format!("the backup failed: {error}: ask again, or another node"), None)
    }

    /// A receiver took nothing for too long.
    pub(super) fn backup_cut_off(stall: Duration) -> Self {
        let message = format!("the backup was cut off: nothing was taken of it for {} s", stall.as_secs());
        Self::new(Code::Aborted, message, None)
    }

    /// The state machine has refused a command.
    pub(super) fn refused(refusal: &Refusal) -> Self {
        let (code, why) = match refusal {
            Refusal::TooLarge => (
                Code::FailedPrecondition,
                format!(
                    "the transaction would compare, delete or search more than {MAX_TOUCHED_KEYS} keys, or return more \
                     than {MAX_RETURNED_BYTES} bytes: take a part of the keys at a time. To delete them all, send DeleteRange \
                     with a limit of {MAX_TOUCHED_KEYS} until there are no more"
                ),
            ),
            Refusal::NoLease(lease) => return Self::no_lease(*lease).not_applied(),
            Refusal::LeaseExists(lease) => {
                (Code::AlreadyExists, format!("there is a lease {lease} already: choose another id, or none"))
            }
            Refusal::LeaseFull(lease) => {
                let why = format!("lease {lease} has {MAX_LEASE_KEYS} keys, and takes no more: grant another one");
                (Code::FailedPrecondition, why)
            }
            Refusal::NoKey(key) => {
                let key = String::from_utf8_lossy(key);
                (Code::FailedPrecondition, format!("there is no key {key:?} that could keep what it has"))
            }
            Refusal::Nobody => return Self::nobody().not_applied(),
            Refusal::Forbidden => return Self::lacks_keys_of_lease().not_applied(),
            Refusal::NoRole(name) => (Code::NotFound, format!("there is no role {name:?}")),
            Refusal::NoUser(name) => (Code::NotFound, format!("there is no user {name:?}")),
            Refusal::NoToken => (Code::NotFound, "there is no such token".to_owned()),
            Refusal::OtherToken => {
                (Code::AlreadyExists, "the token is another user's: make a new one for each".to_owned())
            }
            Refusal::NoOperator => (
                Code::FailedPrecondition,
                "rights would be checked, and no user had a role with the right to change them: give somebody a role that is \
                 operator first"
                    .to_owned(),
            ),
            Refusal::OverQuota { role, what, most } => {
                return Self::over_quota(role, what, *most).not_applied();
            }
            Refusal::AccessFull => {
                let why = format!("all roles and users together would take more than {MAX_ACCESS_BYTES} bytes");
                (Code::ResourceExhausted, why)
            }
            Refusal::OtherRequest => (
                Code::InvalidArgument,
                "another request had this request_id: use a new one for each request, and the same one only to send the \
                 same request again"
                    .to_owned(),
            ),
            Refusal::TooOld { forgotten } => {
                let message = format!(
                    "outcome unknown: the request is too old to know whether it was applied, or its response was too long to \
                     be remembered: the cluster has forgotten the requests up to revision {forgotten}"
                );
                return Self::new(Code::FailedPrecondition, message, Some(Certainty::Unknown));
            }
        };
        Self::new(code, format!("not applied: {why}"), Some(Certainty::NotApplied))
    }

    /// A role of the caller has a quota of this, which is used up.
    pub(super) fn over_quota(role: &str, what: &str, most: u64) -> Self {
        let message = format!(
            "the role {role} has a quota of {most} {what}, and this would be more: give some up, or ask an operator for a larger \
             quota"
        );
        // Each node counts its own watches: another one may have room.
        let code = if what == "watches" { Code::ResourceExhausted } else { Code::FailedPrecondition };
        Self::new(code, message, None)
    }

    /// A member that runs cannot be reached with TLS, or without, from one moment to the next.
    pub(super) fn speaks_otherwise(name: &str, urls: &str) -> Self {
        let first = if urls.starts_with("https://") {
            "give all members --peer-cert-file, --peer-key-file and --peer-trusted-ca-file; then "
        } else {
            ""
        };
        let message = format!(
            "not applied: {name} runs, and is not reached at {urls} before it has started again: {first}start it with {urls} in \
             --listen-peer-urls, and it tells the others"
        );
        Self::new(Code::FailedPrecondition, message, Some(Certainty::NotApplied))
    }

    /// A lease has ended, or never was.
    pub(super) fn no_lease(lease: LeaseId) -> Self {
        Self::not_found(format!("there is no lease {lease}: it has ended, or was never granted"))
    }

    /// The node's response does not match the request: a bug of ours. The write may have been applied.
    pub(super) fn misfit() -> Self {
        Self::new(
            Code::Unknown,
            "outcome unknown: the node's response does not match the request",
            Some(Certainty::Unknown),
        )
    }

    /// The write's condition does not hold.
    pub fn condition_failed(asked: Option<Revision>, found: Revision) -> Self {
        let asked = match asked.map_or(0, Revision::get) {
            0 => "if_mod_revision is 0 (no such key)".to_owned(),
            asked => format!("if_mod_revision is {asked}"),
        };
        let is = match found.get() {
            0 => "there is no such key (0)".to_owned(),
            found => format!("the key's mod_revision is {found}"),
        };
        Self::condition_does_not_hold(&asked, &is, found)
    }

    /// A write's condition does not hold. `asked` is the condition in the client's own words, and `is` is what holds
    /// instead.
    pub fn condition_does_not_hold(asked: &str, is: &str, found: Revision) -> Self {
        let message = format!("not applied: the condition does not hold: {asked}, but {is}");
        let fault = Self::new(Code::FailedPrecondition, message, Some(Certainty::NotApplied));
        Self { found: Some(found), ..fault }
    }
}

/// What a client has named, as it might have named it. Long keys are cut.
fn in_words(range: &KeyRange) -> String {
    let text = |key: &[u8]| {
        let text = String::from_utf8_lossy(key);
        let mut cut: String = text.chars().take(MAX_KEY_CHARS).collect();
        if cut.len() < text.len() {
            cut.push('…');
        }
        format!("{cut:?}")
    };
    match (range.key(), &range.end) {
        (Some(key), _) => format!("the key {}", text(key)),
        (None, None) if range.start.is_empty() => "all keys".to_owned(),
        _ if *range == KeyRange::prefix(&range.start) => {
            format!("all keys that begin with {}", text(&range.start))
        }
        (None, None) => format!("all keys from {} on", text(&range.start)),
        (None, Some(end)) => format!("all keys from {} to {}", text(&range.start), text(end)),
    }
}

impl From<Invalid> for ApiError {
    fn from(invalid: Invalid) -> Self {
        Self::invalid(invalid.to_string())
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        let (code, certainty) = match &error {
            RequestError::Overloaded { .. }
            | RequestError::LeaderOverloaded(_)
            | RequestError::DiskFull { .. } => (Code::ResourceExhausted, Some(Certainty::NotApplied)),
            RequestError::NoLeader { .. }
            | RequestError::NotLeader { .. }
            | RequestError::NotUnderstood { .. }
            | RequestError::Replaced
            | RequestError::Refused(_)
            | RequestError::ShuttingDown => (Code::Unavailable, Some(Certainty::NotApplied)),
            RequestError::NotHandedOver(_) | RequestError::NotChanged(_) => {
                (Code::FailedPrecondition, Some(Certainty::NotApplied))
            }
            RequestError::UnknownOutcome { .. } => (Code::Unavailable, Some(Certainty::Unknown)),
            // No write ends like this, so there was nothing to apply.
            RequestError::ReadTimedOut { .. }
            | RequestError::ReadBehind { .. }
            | RequestError::NothingApplied
            | RequestError::SnapshotFailed { .. } => (Code::Unavailable, None),
        };
        let disk_full = error.write_blocker() == Some(WriteBlocker::DiskFull);
        let needs_upgrade = matches!(error, RequestError::NotUnderstood { .. });
        Self { disk_full, needs_upgrade, ..Self::new(code, error.to_string(), certainty) }
    }
}

impl From<ApiError> for Status {
    fn from(fault: ApiError) -> Self {
        let mut status = Self::new(fault.code, fault.message);
        if let Some(certainty) = fault.certainty {
            status.metadata_mut().insert(OUTCOME, MetadataValue::from_static(certainty.as_str()));
        }
        if fault.needs_upgrade {
            status.metadata_mut().insert(NEEDS_UPGRADE, MetadataValue::from_static("true"));
        }
        if let Some(own) = fault.own_cluster {
            status.metadata_mut().insert(CLUSTER_ID, MetadataValue::from(own.get()));
        }
        if let Some(found) = fault.found {
            status.metadata_mut().insert(FOUND_MOD_REVISION, MetadataValue::from(found.get()));
        }
        status
    }
}
