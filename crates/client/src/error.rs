//! Client errors, classified by how the caller should react.

use std::fmt;

use lograft_types::Reason;

/// The error of a call.
///
/// The variant says how to react, and [`Self::reason`] gives the server's exact reason. After a write,
/// [`Self::outcome`] says whether it may have been applied.
///
/// ```no_run
/// use lograft_client::{Error, Outcome};
///
/// # async fn example(client: lograft_client::Client) {
/// match client.set("owner", "ann").if_absent().await {
///     Ok(revision) => println!("created at revision {revision}"),
///     Err(Error::ConditionFailed { found, .. }) => println!("taken since revision {found}"),
///     Err(error) if error.outcome() == Outcome::Unknown => println!("read the key to find out: {error}"),
///     Err(error) => println!("not written: {error}"),
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No endpoint accepts a connection. Nothing was sent.
    #[error("cannot connect: {0}")]
    BadConnection(Cause),
    /// The cluster could not serve the request for now: it has no leader, is overloaded or has a full disk, for
    /// example. A write was not applied and never will be.
    #[error("{0}")]
    Failed(Cause),
    /// The write may or may not have been applied, and may still be applied later. The client has already retried it
    /// until its timeout.
    #[error("{0}")]
    UnknownOutcome(Cause),
    /// The request or the client's configuration is invalid.
    #[error("{0}")]
    Invalid(Cause),
    /// Authentication failed, or the user lacks a permission.
    #[error("{0}")]
    Denied(Cause),
    /// The write's condition did not hold.
    #[error("{message}")]
    ConditionFailed {
        /// The revision of the key's last write; 0 if there is no such key.
        found: u64,
        /// A description for people.
        message: String,
    },
    /// The lease or lock that the request depends on has ended. Retrying cannot help: a fenced writer must stop.
    #[error("{0}")]
    LeaseExpired(Cause),
    /// The history no longer has the revision; see [`Self::oldest_revision`].
    #[error("{0}")]
    Compacted(Cause),
    /// The cluster's state does not allow the request: it exceeds a quota, or names something that does not exist, for
    /// example.
    #[error("{0}")]
    Rejected(Cause),
    /// Another client still held the lock with this name when the timeout expired.
    #[error("{0}: still held by another client")]
    LockHeld(String),
    /// A key or value is not the text or JSON that the caller asked for.
    #[error("{0}")]
    Decode(String),
}

/// Whether a failed write may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write was not applied, and never will be.
    NotApplied,
    /// The write may have been applied, or may still be.
    Unknown,
}

impl Error {
    /// The stable reason code. Match on this, never on the message. `None` for most errors that arise in the client.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::BadConnection(_) | Self::LockHeld(_) | Self::Decode(_) => None,
            Self::ConditionFailed { .. } => Some(Reason::ConditionFailed),
            Self::Failed(cause)
            | Self::UnknownOutcome(cause)
            | Self::Invalid(cause)
            | Self::Denied(cause)
            | Self::LeaseExpired(cause)
            | Self::Compacted(cause)
            | Self::Rejected(cause) => cause.reason,
        }
    }

    /// Whether the write that failed with this error may have taken effect, considering all of its attempts.
    pub const fn outcome(&self) -> Outcome {
        if matches!(self, Self::UnknownOutcome(_)) { Outcome::Unknown } else { Outcome::NotApplied }
    }

    /// Whether it is safe to repeat the request, and it may succeed later.
    pub const fn is_transient(&self) -> bool {
        matches!(self, Self::BadConnection(_) | Self::Failed(_))
    }

    /// Whether the request itself is refused, so that only a change to the request or by an operator can help.
    pub(crate) const fn is_refusal(&self) -> bool {
        matches!(self, Self::Invalid(_) | Self::Denied(_) | Self::Rejected(_))
    }

    /// Whether the caller's access was withdrawn. A token that has merely expired is usually replaced soon.
    pub(crate) fn is_revocation(&self) -> bool {
        matches!(self, Self::Denied(cause) if cause.reason != Some(Reason::TokenExpired))
    }

    /// Explains that an older node does not know a method.
    pub(crate) fn for_new_method(self) -> Self {
        if self.reason() != Some(Reason::UnknownMethod) {
            return self;
        }
        let why = "the node runs an older release: upgrade the cluster, and see `lograft upgrade`";
        Self::Failed(Cause { reason: Some(Reason::UpgradeRequired), ..why.into() })
    }

    pub(crate) fn closed() -> Self {
        Self::Invalid("the client is closed".into())
    }

    /// After [`Self::Compacted`], the revision from which on the request can be served.
    pub const fn oldest_revision(&self) -> Option<u64> {
        if let Self::Compacted(cause) = self { cause.oldest_revision } else { None }
    }

    /// The error for a lock that its holder or waiter no longer has.
    pub(crate) fn lock_lost(message: String) -> Self {
        Self::LeaseExpired(Cause { reason: Some(Reason::LeaseExpired), is_lock_lost: true, ..message.into() })
    }
}

/// The message of an error, and its reason if a node gave one. It dereferences to the message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cause {
    /// The server's reason code. `None` for a client-side error, or a reason that this library does not recognize.
    pub reason: Option<Reason>,
    /// A human-readable description, which may change between versions.
    pub message: String,
    /// With [`Reason::Compacted`]: the revision from which on the request can be served, if the server reported it.
    pub oldest_revision: Option<u64>,
    /// With [`Reason::LeaseExpired`]: whether a lock has ended, rather than the lease that a write names.
    pub is_lock_lost: bool,
    /// With [`Error::BadConnection`]: why TLS has failed at an endpoint, if it has.
    pub tls_failure: Option<crate::tls::TlsFailure>,
}

impl From<String> for Cause {
    fn from(message: String) -> Self {
        Self { reason: None, message, oldest_revision: None, is_lock_lost: false, tls_failure: None }
    }
}

impl From<&str> for Cause {
    fn from(message: &str) -> Self {
        message.to_owned().into()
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
