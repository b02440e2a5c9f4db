//! Authentication and authorization.
//!
//! A read is authorized against the same state that it reads (`node_client::read`). A write is authorized by
//! the state machine when it is applied. All other checks either reject requests early, or guard operations that do not
//! access the store. Every denial is counted and audited here.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use lograft_admission::tenants::Tenant;
use lograft_kv::{Access, Command, KeyRange, Privilege, RequestId, RequestMark, Subject, Txn};
use lograft_node::ResponseBody;
use lograft_os::clock::now_s;
use tokio::time::sleep;

use crate::access::principal::{Denial, Principal};
use crate::audit::{Audit, AuditEvent};
use crate::node_client::{Control, NodeClient};
use crate::{Error, Remote, RequestContext, WriteOutcome};

/// The assumed maximum time between proposing a write and applying it, in seconds.
const MAX_IN_FLIGHT_S: u64 = 60;

/// A stream checks its token's expiry at least this often, because the system clock may jump.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The pause between two attempts to confirm that a stream has lost its permission.
const CONFIRM_PAUSE: Duration = Duration::from_secs(1);

/// The permission that a request needs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Permission<'a> {
    /// The caller must be authenticated, as any user.
    Authenticated,
    Read(&'a KeyRange),
    /// Like `Read` for each of the ranges.
    ReadEach(&'a [KeyRange]),
    /// Like `Read` for one key. Its range is allocated only if auth is enabled.
    ReadKey(&'a Bytes),
    /// The permissions for all operations in both branches of the transaction.
    Txn(&'a Txn),
    /// The permissions for a write. Only those that follow from the command itself are checked, not those that depend
    /// on which keys the store contains.
    Write(&'a Command),
    /// The permission to write keys that an undo plans to change.
    Undo(&'a KeyRange),
    /// The permission to restart the TTL of a key.
    Renew(&'a KeyRange),
    GrantLeases,
    Observe,
    Backup,
    /// The permission to see a hash of the values. Such a hash confirms a guess of a value, so the caller must be able
    /// to read them all: in a backup, or as an observer with read permission for every key.
    SeeHashes,
    Operate,
}

/// How current the auth state for a permission check must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// Use the local auth state, for operations that must work without a majority.
    Local,
    /// Use the local auth state to allow a request, but confirm a denial with a majority: the permission may be new.
    ConfirmDenial,
    /// Use an auth state that a majority has confirmed.
    Confirmed,
}

/// The result of authenticating a request against this node's copy of the auth state.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) tenant: Tenant,
    /// The authenticated user; `None` if auth is disabled or authentication failed.
    pub(crate) user: Option<Arc<str>>,
    pub(crate) denial: Option<Denial>,
}

#[derive(Debug)]
pub(crate) struct Authorizer {
    node: Arc<NodeClient>,
    audit: Arc<Audit>,
}

impl Permission<'_> {
    /// Checks the permission without side effects. Returns the user, or `None` if no authentication is needed.
    pub(crate) fn check<'a>(
        self,
        context: &'a RequestContext,
        auth: Option<&'a Arc<Access>>,
    ) -> Result<Option<Subject<'a>>, Denial> {
        let Some(access) = auth else { return Ok(None) };
        if matches!(self, Self::Observe) && context.reservation.remote().is_observer {
            return Ok(None);
        }
        let subject = context.principal.user(access)?;
        let user = &subject;
        let missing = match self {
            Self::Authenticated => None,
            Self::Read(range) => access.missing_privilege(user, Privilege::Read(range.clone())),
            Self::ReadEach(ranges) => {
                ranges.iter().find_map(|range| access.missing_privilege(user, Privilege::Read(range.clone())))
            }
            Self::ReadKey(key) => access.missing_privilege(user, Privilege::Read(KeyRange::only(key))),
            Self::Txn(txn) => access.missing_for_txn(user, txn),
            Self::Write(command) => {
                access.missing_for_command(user, command).or_else(|| access.missing_any_write(user, command))
            }
            Self::Undo(range) | Self::Renew(range) => {
                access.missing_privilege(user, Privilege::Write(range.clone()))
            }
            Self::GrantLeases => access.missing_privilege(user, Privilege::Lease),
            Self::Observe => access.missing_privilege(user, Privilege::Observe),
            Self::Backup => access.missing_privilege(user, Privilege::Backup),
            Self::SeeHashes if access.has(user, &Privilege::Backup) => None,
            Self::SeeHashes => access
                .missing_privilege(user, Privilege::Observe)
                .or_else(|| access.missing_privilege(user, Privilege::Read(KeyRange::default()))),
            Self::Operate => access.missing_privilege(user, Privilege::Operate),
        };
        match missing {
            Some(privilege) => Err(Denial::Forbidden(user.name().to_owned(), privilege)),
            None => Ok(Some(subject)),
        }
    }
}

impl Authorizer {
    pub(crate) const fn new(node: Arc<NodeClient>, audit: Arc<Audit>) -> Self {
        Self { node, audit }
    }

    /// Resolves a principal against the local auth state.
    pub(crate) fn authenticate(&self, principal: &Principal, remote: &Remote) -> Identity {
        let auth = self.node.auth().filter(|_| !remote.is_observer);
        let user =
            auth.as_deref().map(|access| principal.user(access).map(|user| user.name().into())).transpose();
        let tenant = principal.tenant(auth.as_ref(), remote);
        match user {
            Ok(user) => Identity { tenant, user, denial: None },
            Err(denial) => Identity { tenant, user: None, denial: Some(denial) },
        }
    }

    /// Checks a permission against `auth`, the auth state at the time of the read. Returns the user, if auth is
    /// enabled.
    pub(crate) fn authorize_in<'a>(
        &self,
        context: &'a RequestContext,
        auth: Option<&'a Arc<Access>>,
        permission: Permission<'_>,
    ) -> Result<Option<Subject<'a>>, Error> {
        permission.check(context, auth).map_err(|denial| self.deny(context, permission, denial))
    }

    /// Counts and audits the denial of `permission`, and returns its error.
    pub(crate) fn deny(&self, context: &RequestContext, permission: Permission<'_>, denial: Denial) -> Error {
        let event = match (permission, &denial) {
            (Permission::Undo(range), _) => Some(AuditEvent::undo(range)),
            (_, Denial::Forbidden(_, Privilege::Read(range))) => Some(AuditEvent::read(range)),
            _ => None,
        };
        self.audit.denied(context, denial.into(), event)
    }

    /// Returns the error for an item of a stream that the local auth state has denied.
    ///
    /// Clients do not retry after a denial, so a majority must confirm it. Otherwise this node may be lagging, and the
    /// error sends the client to another one.
    pub(crate) async fn confirm_denial(&self, context: &RequestContext, permission: Permission<'_>) -> Error {
        match Box::pin(self.authorize(context, permission, Freshness::ConfirmDenial)).await {
            Err(error) if error.reason != crate::Reason::NoLeader => error,
            Ok(()) | Err(_) => Error::new(
                crate::Reason::NodeLagging,
                "the node has no leader or is lagging, and cannot confirm the caller's permission: use another node",
            ),
        }
    }

    /// Checks a permission against the node's auth state.
    ///
    /// # Errors
    /// Fails if permission is denied, or with [`crate::Reason::NoLeader`] if a needed majority does not respond.
    pub(crate) async fn authorize(
        &self,
        context: &RequestContext,
        permission: Permission<'_>,
        freshness: Freshness,
    ) -> Result<(), Error> {
        let auth = match freshness {
            Freshness::Local => self.node.auth(),
            Freshness::ConfirmDenial if permission.check(context, self.node.auth().as_ref()).is_ok() => {
                return Ok(());
            }
            Freshness::ConfirmDenial => self.node.confirm().await.map(|()| self.node.auth())?,
            Freshness::Confirmed => Box::pin(self.node.barrier(context)).await?,
        };
        self.authorize_in(context, auth.as_ref(), permission).map(drop)
    }

    /// Authorizes a write before it is proposed, so that a denied write is never replicated. Returns the command tagged
    /// with its user.
    ///
    /// # Errors
    /// Fails if permission is denied. The outcome is unknown if an attempt with the same request id may have been
    /// applied.
    pub(crate) async fn authorize_write(
        &self,
        context: &RequestContext,
        command: Command,
    ) -> Result<Command, Error> {
        let user_ref = |auth: Option<Arc<Access>>, command: &Command| {
            let user = Permission::Write(command).check(context, auth.as_ref())?;
            Ok(auth.as_deref().zip(user).map(|(access, user)| context.principal.user_ref(access, user)))
        };
        // The local auth state counts only once the node has caught up, which may happen before the command is proposed.
        let local = self.node.has_caught_up().then(|| user_ref(self.node.auth(), &command));
        let decision = match local {
            Some(Ok(user_ref)) => Ok(user_ref),
            Some(Err(_)) | None => user_ref(Box::pin(self.node.barrier(context)).await?, &command),
        };
        match decision {
            Ok(Some(user_ref)) => Ok(Command::Authenticated(user_ref, Box::new(command))),
            Ok(None) => Ok(command),
            Err(denial) => Err(Box::pin(self.deny_write(context, denial, &command)).await),
        }
    }

    /// Waits until the caller of a stream has lost `permission`, and returns the error that ends the stream.
    ///
    /// The loss of permission must be confirmed with a majority, because the local auth state may be stale. Without a
    /// majority, this method keeps waiting, unless the token has expired.
    pub(crate) async fn revoked(&self, context: &RequestContext, permission: Permission<'_>) -> Error {
        let mut changes = self.node.feed().auth_changes();
        loop {
            let pause = match self.authorize(context, permission, Freshness::ConfirmDenial).await {
                Ok(()) => self.time_to_expiry(context),
                Err(error) if error.reason != crate::Reason::NoLeader => return error,
                Err(error) => match permission.check(context, self.node.auth().as_ref()) {
                    // The token has expired according to this node, but the node has no majority and may have missed an
                    // extension. Return "no leader" instead of a denial, so that the client tries another node.
                    Err(Denial::Expired(..)) => return error,
                    Err(Denial::External(rejection)) if rejection.is_expiry() => return error,
                    _ => Some(CONFIRM_PAUSE),
                },
            };
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                Some(()) = OptionFuture::from(pause.map(sleep)) => {}
            }
        }
    }

    fn time_to_expiry(&self, context: &RequestContext) -> Option<Duration> {
        let end_s = context.principal.end_s(&*self.node.auth()?)?;
        Some(Duration::from_secs(end_s.saturating_sub(now_s())).min(EXPIRY_CHECK_INTERVAL))
    }

    /// Like [`Self::deny`] for a write, whose error says whether an earlier attempt may have been applied.
    pub(crate) async fn deny_write(
        &self,
        context: &RequestContext,
        denial: Denial,
        command: &Command,
    ) -> Error {
        let user = match &denial {
            Denial::Expired(user, _) => Some(Subject::Local(user.clone().into())),
            Denial::Forbidden(..) | Denial::LeaseKeys(_) => {
                let current =
                    context.principal.known_user(self.node.auth().as_ref()).map(Subject::into_owned);
                // The request ids of an external user, whose name has a colon, are not found by that name alone.
                let admitted = context.admitted_user.as_deref().filter(|name| !name.contains(':'));
                current.or_else(|| admitted.map(Subject::from))
            }
            // Return no user, so that the code below does not look up whether this request id was already applied. An
            // unauthenticated client must not learn which requests other clients have sent.
            Denial::NoCredentials
            | Denial::Unknown(_)
            | Denial::UnknownCertificate
            | Denial::Insecure
            | Denial::External(_)
            | Denial::Invalid(_) => None,
        };
        // If the token expired only recently, the outcome is unknown: an earlier attempt of this write may be in the
        // Raft log and not yet applied.
        let has_just_expired =
            matches!(&denial, Denial::Expired(_, token) if now_s() < token.expires_s + MAX_IN_FLIGHT_S);
        let event = AuditEvent::denied_write(command, &denial);
        let error = Error::from(denial);
        let error = match (command, user.and_then(|user| RequestMark::for_command(&user, command))) {
            (_, Some(mark)) => {
                let response = self.node.control(context, Control::WasDone(mark)).await;
                match response.map(|response| response.body) {
                    Ok(ResponseBody::WasDone(false)) if !has_just_expired => error.not_applied(),
                    _ => error.maybe_applied_before(),
                }
            }
            (Command::Idempotent(RequestId { issued: Some(_), .. }, _), None) => error.maybe_applied_before(),
            // A request id without `issued` (the store's revision when the request was first sent) usually means that
            // the request is not a retry. So report an unknown outcome, but do not mention an earlier attempt in the
            // message.
            (Command::Idempotent(..), None) => error.with_outcome(WriteOutcome::Unknown),
            (_, None) => error.not_applied(),
        };
        self.audit.denied(context, error, event)
    }
}
