//! Managing roles, users and tokens.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lograft_admission::tenants::Tenant;
use lograft_kv::{
    Access, AccessChange, Command, Effect, FederationChange, KeyPermission, MAX_ACCESS_BYTES, Outcome,
    Privilege, Refusal, Resources, Role, Subject, Token, User, UserRef,
};
use lograft_node::{Consistency, Header, ResponseBody};
use lograft_os::clock::{date, now_s};
use lograft_os::sync::lock;
use lograft_types::{Reason, token};
use tokio::time::{Instant, sleep};

use crate::access::authorizer::{Freshness, Permission};
use crate::access::federation;
use crate::access::principal::{Denial, Principal};
use crate::audit::AuditEvent;
use crate::data::keys::PAIR_OVERHEAD_BYTES;
use crate::node_client::view::View;
use crate::{Error, Reply, RequestContext, Service, validate};

/// The status shows a warning this long before the last operator token expires. One week is short enough that a new
/// 30-day token causes no warning.
const EXPIRY_WARNING_S: u64 = 7 * 86_400;

/// The approximate size of a sign-in in a response.
const SIGN_IN_BYTES: usize = 192;

/// The auth state and quota usage, as returned to an operator.
#[derive(Clone, Debug)]
pub struct AuthOverview {
    /// Roles, users and tokens.
    pub access: Arc<Access>,
    /// The resource usage of each role that has a quota. Watches are counted on this node only.
    pub usage: BTreeMap<String, Resources>,
}

/// The identity and permissions of a request's caller.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The name of the node that serves the request.
    pub node: String,
    /// The authenticated user; `None` if auth is disabled.
    pub user: Option<String>,
    /// The permissions of all of the user's roles, including those that others imply.
    pub permissions: Role,
    /// The cluster's feature level, according to that node.
    pub feature_level: u32,
}

impl Service {
    /// Returns the caller's user and permissions, according to this node. This works without a majority.
    ///
    /// # Errors
    /// Fails if the client is not authenticated, or the node has stopped.
    pub async fn who_am_i(&self, context: &RequestContext) -> Result<Reply<Caller>, Error> {
        let auth = self.0.node.auth();
        let user = self.0.authorizer.authorize_in(context, auth.as_ref(), Permission::Authenticated)?;
        let access = auth.as_deref().zip(user.as_ref());
        let has = |privilege| access.is_none_or(|(access, user)| access.has(user, &privilege));
        let keys = match access {
            Some((access, user)) => access.roles_of(user).flat_map(|role| role.keys.clone()).collect(),
            None => vec![KeyPermission { read: true, write: true, ..KeyPermission::default() }],
        };
        context
            .reserve_response(keys.iter().map(|keys| PAIR_OVERHEAD_BYTES + keys.range.size_bytes()).sum())
            .await?;
        let permissions = Role {
            keys,
            operator: has(Privilege::Operate),
            observer: has(Privilege::Observe),
            backup: has(Privilege::Backup),
            lease: has(Privilege::Lease),
            quota: Resources::default(),
        };
        let status = self.handle().status().await?;
        let feature_level = status.feature_level;
        let value = Caller {
            node: status.name,
            user: user.map(|user| user.name().to_owned()),
            permissions,
            feature_level,
        };
        Ok(Reply { header: status.header, value })
    }

    /// Returns whether auth is enabled. This needs no authentication, because any denied request reveals it.
    /// While auth is enabled, only an authenticated caller gets the header.
    ///
    /// # Errors
    /// Fails if no leader responds in time.
    pub async fn is_auth_enabled(&self, context: &RequestContext) -> Result<(Option<Header>, bool), Error> {
        self.0.node.confirm().await?;
        let auth = self.0.node.auth();
        let is_trusted = auth.is_none() || context.principal.known_user(auth.as_ref()).is_some();
        Ok((is_trusted.then(|| self.handle().feed().present()), auth.is_some()))
    }

    /// Returns all roles, users and tokens.
    ///
    /// # Errors
    /// Fails if the principal is not an operator, or no leader responds in time.
    pub async fn show_auth(&self, context: &RequestContext) -> Result<Reply<AuthOverview>, Error> {
        let view = self.view_as_operator(context).await?;
        let usage = self.quota_usage(&view).map(|(role, _, used)| (role.clone(), used)).collect();
        let overview = AuthOverview { access: Arc::clone(operators_access(&view)), usage };
        let size_bytes = MAX_ACCESS_BYTES as usize + overview.access.sign_ins.len() * SIGN_IN_BYTES;
        view.reply(context, size_bytes, overview).await
    }

    /// Returns the auth state to an operator, or to a user for whom `is_own` holds. The caller must pass on only what
    /// is that user's own.
    ///
    /// # Errors
    /// Fails for any other principal, or if no leader responds in time.
    pub async fn view_auth(
        &self,
        context: &RequestContext,
        is_own: impl Fn(&str, &User) -> bool,
    ) -> Result<Reply<Arc<Access>>, Error> {
        let view = self.view(context, Permission::Authenticated, Consistency::Linearizable).await?;
        let access = match view.access(is_own) {
            Some(access) => Arc::clone(access),
            None => {
                self.0.authorizer.authorize_in(context, view.keys.enabled_access(), Permission::Operate)?;
                Arc::clone(operators_access(&view))
            }
        };
        view.reply(context, MAX_ACCESS_BYTES as usize, access).await
    }

    /// Enables auth as etcd does: without a check that the caller could still act as an operator.
    ///
    /// # Errors
    /// Fails if there is no operator, or the write fails.
    pub async fn enable_auth_unchecked(&self, context: &RequestContext) -> Result<Header, Error> {
        self.check_members_stay_linked().await?;
        Ok(self.write(context, Command::Access(AccessChange::Enable)).await?.header)
    }

    /// Checks that enabling auth would not make the members refuse each other. No quorum would be left to undo that.
    pub(super) async fn check_members_stay_linked(&self) -> Result<(), Error> {
        if self.0.node.auth().is_some() { Ok(()) } else { self.check_proofs().await }
    }

    /// Checks that the running members accept each other's proofs of membership.
    pub(crate) async fn check_proofs(&self) -> Result<(), Error> {
        // Members report once a second. One that stays silent for longer does not count as running.
        let deadline = Instant::now() + Duration::from_secs(3);
        let mut status = self.handle().status().await?;
        while status.awaits_proofs && Instant::now() < deadline {
            sleep(Duration::from_millis(50)).await;
            status = self.handle().status().await?;
        }

        match status.peer_auth_obstacle {
            Some(why) => Err(Error::rejected(Reason::WouldLockOut, format!("not applied: {why}"))),
            None => Ok(()),
        }
    }

    /// Checks that the caller is an operator. Only a denial needs a majority.
    ///
    /// # Errors
    /// Fails if they are not.
    pub async fn require_operator(&self, context: &RequestContext) -> Result<(), Error> {
        self.0.authorizer.authorize(context, Permission::Operate, Freshness::ConfirmDenial).await
    }

    /// Applies one change to the roles, users or tokens.
    ///
    /// For a new token, `expires_s` is given as a lifetime, and this node converts it to an expiry time using its own
    /// clock. A token to remove may be identified by only the first 12 hex digits of its SHA-256, without naming its
    /// user.
    ///
    /// # Errors
    /// Fails if the principal is not an operator, the role, user or token does not exist, or the change would lock out
    /// the principal or all operators.
    pub async fn change_auth(
        &self,
        context: &RequestContext,
        mut change: AccessChange,
    ) -> Result<Header, Error> {
        self.validate_change(&change)?;
        let access =
            Arc::clone(operators_access(&self.view_as_operator(context).await.map_err(Error::not_applied)?));
        match &mut change {
            AccessChange::Enable => {
                check_no_lockout(context, &access)?;
                self.check_members_stay_linked().await?;
            }
            AccessChange::AddToken { created_s, expires_s, .. } => {
                *created_s = now_s();
                *expires_s = if *expires_s == 0 { 0 } else { created_s.saturating_add(*expires_s) };
            }
            AccessChange::RemoveToken { user, sha256 } => {
                (*user, *sha256) = find_token(&access, user, sha256)?;
                if access.sign_ins.contains_key(sha256) {
                    let sign_out = FederationChange::SignOut { user: user.clone(), sha256: sha256.clone() };
                    change = AccessChange::Federation(sign_out);
                } else if matches!(&context.principal, Principal::Token(own) if **own == **sha256) {
                    let message = "not applied: this request is authenticated with the token that it would remove, \
                        which could lock you out: create a new token, and retry with that token";
                    return Err(Error::rejected(Reason::WouldLockOut, message));
                }
            }
            AccessChange::Federation(FederationChange::SetIssuer { name, issuer }) => {
                self.complete_issuer(&access, name, issuer).await?;
            }
            AccessChange::Disable
            | AccessChange::Federation(_)
            | AccessChange::ChangePassword { .. }
            | AccessChange::SetRole { .. }
            | AccessChange::RemoveRole { .. }
            | AccessChange::SetUser { .. }
            | AccessChange::RemoveUser { .. }
            | AccessChange::AddUser { .. }
            | AccessChange::SetPassword { .. }
            | AccessChange::GrantRole { .. }
            | AccessChange::RevokeRole { .. }
            | AccessChange::AddRole { .. }
            | AccessChange::GrantPermission { .. }
            | AccessChange::RevokePermission { .. }
            | AccessChange::SetRateLimit(_)
            | AccessChange::RemoveRateLimit(_)
            | AccessChange::SetRules(_)
            | AccessChange::AddRootToken { .. }
            | AccessChange::Logout { .. }
            | AccessChange::Login { .. } => {}
        }
        if access.enabled {
            check_credential_remains(context, &access, &change)?;
        }

        Ok(self.write(context, Command::Access(change)).await?.header)
    }

    /// Disables auth when the node is started with `--disable-auth`. The change is submitted in the name of one of the
    /// existing operator users. Returns whether auth was enabled before.
    ///
    /// This method checks no credentials, so it must never be exposed to clients.
    ///
    /// # Errors
    /// Fails if the write fails, for example without a leader. The caller retries.
    pub async fn force_disable_auth(&self, context: &RequestContext) -> Result<bool, Error> {
        let auth = self.0.node.barrier(context).await?;
        let Some((operator, _)) = auth.as_ref().and_then(|access| access.operators().next()) else {
            return Ok(false);
        };
        let command = Command::Authenticated(
            UserRef::User(operator.clone()),
            Box::new(Command::Access(AccessChange::Disable)),
        );
        let describe = |effect: Option<&Effect>| {
            (!matches!(effect, Some(Effect::Refused(_)))).then(AuditEvent::auth_force_disabled)
        };
        let request = self.0.node.write(context, command);
        match self.0.audit.record_change(context, request, describe).await?.body {
            ResponseBody::Applied(Outcome { effect: Effect::Refused(refusal), .. }) => Err((&refusal).into()),
            _ => Ok(true),
        }
    }

    /// Yields the name, quota and usage of each role that has a quota.
    pub(crate) fn quota_usage<'a>(
        &'a self,
        view: &'a View,
    ) -> impl Iterator<Item = (&'a String, Resources, Resources)> {
        view.quotas(|access, role| self.role_watches(access, role))
    }

    /// How many watches the users of a role have on this node.
    pub(crate) fn role_watches(&self, access: &Access, role: &str) -> u64 {
        let external = lock(&self.0.external_watchers);
        let tenants = access.users_of(role).map(Tenant::user).chain(external.with_role(role));
        tenants.map(|tenant| self.handle().feed().tenant_watches(tenant) as u64).sum()
    }

    async fn view_as_operator(&self, context: &RequestContext) -> Result<View, Error> {
        self.require_operator(context).await?;
        self.view(context, Permission::Operate, Consistency::Linearizable).await
    }

    fn validate_permission(&self, KeyPermission { range, .. }: &KeyPermission) -> Result<(), Error> {
        if range.is_empty() {
            return Err(Error::invalid("the range of a permission must end after its start"));
        }
        validate::bound("prefix", &range.start, self.limits())
    }

    fn validate_change(&self, change: &AccessChange) -> Result<(), Error> {
        let digest = |sha256: &str, min_digits| match sha256.len() >= min_digits
            && token::is_digest_prefix(sha256)
        {
            true => Ok(()),
            false => Err(Error::invalid(
                "invalid token digest: expected the token's SHA-256 in hexadecimal; to remove a token, the first 12 \
                 digits are enough",
            )),
        };
        match change {
            AccessChange::SetRole { name, role } => {
                role.keys.iter().try_for_each(|keys| self.validate_permission(keys))?;
                validate::auth_name(name)
            }
            AccessChange::GrantPermission { keys, .. } => self.validate_permission(keys),
            AccessChange::SetRateLimit(limit) if limit.requests_per_s == 0 && limit.bytes_per_s == 0 => {
                Err(Error::invalid("a rate limit needs requests_per_s, bytes_per_s or both"))
            }
            AccessChange::Logout { .. } => Err(Error::invalid("a logout needs the login's token")),
            AccessChange::Login { .. } | AccessChange::ChangePassword { .. } => {
                Err(Error::invalid("this change needs the user's password"))
            }
            AccessChange::Federation(change) => federation::changes::validate(change),
            AccessChange::AddRootToken { .. } => Err(Error::invalid("only a node can add a root token")),
            AccessChange::SetUser { name, .. }
            | AccessChange::AddUser { name, .. }
            | AccessChange::AddRole { name } => validate::auth_name(name),
            AccessChange::AddToken { sha256, .. } => digest(sha256, token::DIGEST_CHARS),
            AccessChange::RemoveToken { sha256, .. } => digest(sha256, token::ID_CHARS),
            AccessChange::Enable
            | AccessChange::Disable
            | AccessChange::RemoveRole { .. }
            | AccessChange::RemoveUser { .. }
            | AccessChange::SetPassword { .. }
            | AccessChange::GrantRole { .. }
            | AccessChange::RevokeRole { .. }
            | AccessChange::SetRateLimit(_)
            | AccessChange::RemoveRateLimit(_)
            | AccessChange::SetRules(_)
            | AccessChange::RevokePermission { .. } => Ok(()),
        }
    }
}

fn operators_access(view: &View) -> &Arc<Access> {
    view.access(|_, _| false).expect("the caller should be an operator")
}

/// Checks that the caller would still have operator permissions once auth is enabled, so that callers cannot lock
/// themselves out.
fn check_no_lockout(context: &RequestContext, access: &Arc<Access>) -> Result<(), Error> {
    // No login is possible yet, so the caller cannot prove that they know the password.
    let has_password = access.operators().any(|(_, user)| user.password.is_some());
    if has_password && context.reservation.remote().is_private {
        return Ok(());
    }
    match Permission::Operate.check(context, Some(access)) {
        Ok(Some(Subject::Local(_)) | None) => Ok(()),
        Err(denial @ (Denial::Insecure | Denial::Invalid(_) | Denial::Expired(..))) => {
            Err(Error::from(denial).not_applied())
        }
        // An issuer may be unreachable when it is needed most.
        Ok(Some(Subject::External(_)))
        | Err(
            Denial::NoCredentials
            | Denial::External(_)
            | Denial::Unknown(_)
            | Denial::UnknownCertificate
            | Denial::Forbidden(..)
            | Denial::LeaseKeys(_),
        ) => {
            let operators: Vec<_> =
                access.operators().map(|(name, _)| name.escape_debug().to_string()).collect();
            let advice = match operators.is_empty() {
                true => "first give a user an operator role".to_owned(),
                false => format!(
                    "give an operator a password, or authenticate with the token or certificate of an operator: {}",
                    operators.join(", ")
                ),
            };
            Err(Error::rejected(
                Reason::WouldLockOut,
                format!("not applied: you would lock yourself out: {advice}"),
            ))
        }
    }
}

/// Refuses a change after which no operator has a password or a valid token. The cluster does not know who has a
/// certificate, so only the caller's own counts.
fn check_credential_remains(
    context: &RequestContext,
    before: &Access,
    change: &AccessChange,
) -> Result<(), Error> {
    let has_credential = |access: &Access| {
        access.operators().any(|(_, user)| {
            user.password.is_some() || user.tokens.values().any(|token| now_s() < token.end_s())
        })
    };
    // The state machine reports why a change is invalid.
    let Ok(after) = before.clone().with(change) else { return Ok(()) };
    let stays_operator =
        context.principal.user(&after).is_ok_and(|user| user.local().is_some() && after.is_operator(&user));

    if stays_operator || has_credential(&after) || !has_credential(before) {
        return Ok(());
    }
    let message = "not applied: no operator would have a password or a valid token: first give one a new \
        credential, or retry with the certificate of an operator";
    Err(Error::rejected(Reason::WouldLockOut, message))
}

/// Returns the user and the SHA-256 of the only token or sign-in whose digest begins with `digits`. An empty `user` matches all.
fn find_token(access: &Access, user: &str, digits: &str) -> Result<(String, String), Error> {
    let tokens =
        access.users.iter().flat_map(|(name, user)| user.tokens.keys().map(move |sha256| (name, sha256)));
    let sign_ins = access.sign_ins.iter().map(|(sha256, sign_in)| (&sign_in.user, sha256));
    let mut found = tokens
        .chain(sign_ins)
        .filter(|(name, sha256)| (user.is_empty() || *name == user) && sha256.starts_with(digits));
    match (found.next(), found.next()) {
        (Some((user, sha256)), None) => Ok((user.clone(), sha256.clone())),
        (None, _) => Err((&Refusal::NoToken).into()),
        (Some(_), Some(_)) => Err(Error::invalid("ambiguous token digest prefix: give more digits")),
    }
}

/// A warning if the last operator token is about to expire, after which the auth state could no longer be changed.
pub(crate) fn expiry_warning(access: &Access) -> Option<String> {
    // An operator without tokens is assumed to authenticate with a certificate. Neither that nor a password expires.
    let last_s = |(_, user): (_, &User)| {
        user.tokens.values().map(Token::end_s).max().filter(|_| user.password.is_none()).unwrap_or(u64::MAX)
    };
    let last_s = access.operators().map(last_s).max()?;
    (last_s < now_s() + EXPIRY_WARNING_S).then(|| {
        let end = date(last_s);
        format!(
            "the last operator token expires at {end}: create a new one before then (`lograft token new`)"
        )
    })
}
