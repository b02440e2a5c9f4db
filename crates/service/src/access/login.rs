//! Passwords, and the logins that exchange them for tokens.
//!
//! A login is part of the replicated state, so its token is valid on every member. As in etcd, it lasts until it has
//! been unused for `--auth-token-ttl`; see [`crate::access::session`]. Most logins need no log entry: for a quarter of that
//! time, a node gives the same token to all logins of the user.
//!
//! Hashing is slow on purpose. At most two hashes are computed at a time, off the request threads, and only one for
//! each client address. The addresses take turns.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bcrypt::Version;
use lograft_admission::tenants::{Pool, PoolPermit, Tenant};
use lograft_kv::{Access, AccessChange, Command, Effect, FederationChange, Outcome, Subject, User};
use lograft_node::{Header, ResponseBody};
use lograft_os::clock::now_s;
use lograft_os::sync::lock;
use lograft_runtime::tasks::blocking;
use lograft_types::{Reason, token};
use ring::hmac;

use crate::access::authorizer::{Freshness, Permission};
use crate::access::principal::{Denial, Principal};
use crate::access::session::Session;
use crate::{Error, Reply, RequestContext, Service};

/// bcrypt ignores the rest of a longer password.
const MAX_PASSWORD_BYTES: usize = 72;

/// How many logins from one client address may wait for their turn.
const MAX_WAITING_LOGINS: usize = 256;

/// A token with a fixed lifetime is shared for this part of it, and lasts that much longer.
const FIXED_SHARING_DIVISOR: u64 = 100;

/// An unknown user gets this error too, so that it does not reveal which users exist.
const WRONG_PASSWORD: Denial = Denial::Unknown("wrong user name or password");

/// Whether a login may get the same token as other logins of its user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenSharing {
    /// It may, which spares a crowd of clients the hashing and the log entries.
    Shared,
    /// It gets its own, so that a logout affects nobody else.
    Exclusive,
}

/// A node's own part of the logins.
pub(crate) struct Logins {
    waiting: Arc<Pool>,
    hashing: Arc<Pool>,
    /// The token that this node has last issued to each user, while it may be issued again.
    issued: Mutex<BTreeMap<String, Issued>>,
}

struct Issued {
    token: String,
    sha256: String,
    until_s: u64,
    /// The password, signed with the token. It spares a crowd of reconnecting clients the slow hash.
    password: hmac::Tag,
}

impl Logins {
    pub(crate) fn new() -> Self {
        Self { waiting: Pool::new(MAX_WAITING_LOGINS), hashing: Pool::new(1), issued: Mutex::default() }
    }

    async fn turn(&self, context: &RequestContext, tenant: Tenant) -> Result<PoolPermit, Error> {
        let overloaded = || Error::overloaded("waiting logins", MAX_WAITING_LOGINS);
        let _waiting = self.waiting.take(tenant, 1).ok_or_else(overloaded)?;
        self.hashing.wait(tenant, 1, context.deadline).await.ok_or_else(overloaded)
    }

    /// Returns the token that was recently issued for this password, unless its login has ended.
    fn reusable(&self, access: &Access, user: &str, password: &str) -> Option<String> {
        let mut issued = lock(&self.issued);
        let now_s = now_s();
        issued.retain(|_, issued| now_s < issued.until_s);
        let issued = issued.get(user).filter(|issued| access.logins.contains_key(&issued.sha256))?;
        hmac::verify(&key(&issued.token), password.as_bytes(), issued.password.as_ref()).ok()?;
        Some(issued.token.clone())
    }
}

fn key(token: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes())
}

fn hash(password: &str, cost: u32) -> String {
    let hash = bcrypt::hash_with_salt(password, cost, rand::random());
    hash.expect("the configuration should have a valid cost").format_for_version(Version::TwoA)
}

/// Takes as long without a hash as with one.
fn verify(password: &str, stored: Option<&str>, cost: u32) -> bool {
    let Some(stored) = stored else {
        std::hint::black_box(hash(password, cost));
        return false;
    };
    bcrypt::verify(password, stored).unwrap_or(false)
}

impl Service {
    /// Hashes a new password for [`Self::change_auth`].
    ///
    /// # Errors
    /// Fails if the principal is not an operator, or the password is too long or was sent without TLS.
    pub async fn hash_password(&self, context: &RequestContext, password: String) -> Result<String, Error> {
        self.require_operator(context).await.map_err(Error::not_applied)?;
        self.hash_new_password(context, password).await
    }

    /// Replaces the password of the caller, who must be a local user, and ends their logins.
    ///
    /// # Errors
    /// Fails if `old` is not their password, or like [`Self::hash_password`].
    pub async fn change_password(
        &self,
        context: &RequestContext,
        old: String,
        new: String,
    ) -> Result<Header, Error> {
        let auth = self.0.node.barrier(context).await?;
        let caller = self.0.authorizer.authorize_in(context, auth.as_ref(), Permission::Authenticated);
        let Some((access, caller)) = auth.as_ref().zip(caller.map_err(Error::not_applied)?) else {
            return Err(Error::rejected(Reason::AuthDisabled, "authentication is disabled: name the user"));
        };
        let user = caller.local().and_then(|name| access.users.get(name));
        let Some((stored, replaces)) = user.and_then(|user| user.password.clone().zip(user.password_id()))
        else {
            return Err(Error::invalid(
                "you have no password in this cluster: only an operator can give you one",
            ));
        };
        if new.is_empty() {
            return Err(Error::invalid("the new password is empty"));
        }

        let password = self.hash_new_password(context, new).await?;
        let turn = self.0.logins.turn(context, context.reservation.tenant()).await?;
        let cost = self.settings().bcrypt_cost;
        if !blocking(move || (verify(&old, Some(&stored), cost), turn)).await.0 {
            let error = Error::rejected(Reason::PermissionDenied, "not applied: the old password is wrong");
            return Err(self.0.audit.denied(context, error, None));
        }
        let change = AccessChange::ChangePassword { user: caller.name().to_owned(), replaces, password };
        Ok(self.write(context, Command::Access(change)).await?.header)
    }

    async fn hash_new_password(&self, context: &RequestContext, password: String) -> Result<String, Error> {
        if !context.reservation.remote().is_private {
            return Err(Error::from(Denial::Insecure).not_applied());
        }
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(Error::invalid(format!("a password has at most {MAX_PASSWORD_BYTES} bytes")));
        }
        let turn = self.0.logins.turn(context, context.reservation.tenant()).await?;
        let cost = self.settings().bcrypt_cost;
        Ok(blocking(move || (hash(&password, cost), turn)).await.0)
    }

    /// Returns a token for `user`, whatever credential the request itself has. One of the user's tokens is accepted as
    /// the password too, and is returned. That creates no login, and is not audited. So is a JWT, with any `user`,
    /// because many clients of etcd can only log in.
    ///
    /// # Errors
    /// Fails if auth is disabled, the password is wrong or was sent without TLS, too many logins are waiting, or no
    /// leader responds in time.
    pub async fn login(
        &self,
        context: &RequestContext,
        user: &str,
        password: &str,
        sharing: TokenSharing,
    ) -> Result<Reply<String>, Error> {
        let remote = context.reservation.remote();
        let mut context = context.clone();
        context.principal = Principal::from_token(password, remote);
        context.admitted_user = None;
        if let Principal::UnverifiedJwt(jwt) = &context.principal
            && self.0.node.auth().is_some()
        {
            context.principal = match self.resume_jwt(&context.principal) {
                Some(known) => known,
                None => self.verify_jwt(&context, jwt).await?,
            };
        }
        let is_token = || match context.principal.known_user(self.0.node.auth().as_ref()) {
            Some(Subject::Local(name)) => name == user,
            Some(Subject::External(_)) => true,
            None => false,
        };
        if !is_token() {
            self.0.node.confirm().await?;
        }
        // No password is this long, so the caller needs to know what is wrong with the JWT.
        if password.len() > MAX_PASSWORD_BYTES
            && let Some(access) = self.0.node.auth()
            && let Err(denial @ Denial::External(_)) = context.principal.user(&access)
        {
            return Err(self.0.audit.denied(&context, denial.into(), None));
        }
        // A token may have surrounding whitespace, such as a file's last newline, which metadata cannot carry.
        let value = if is_token() {
            password.trim().to_owned()
        } else {
            let token = self.issue_token(context.clone(), user, password, sharing).await?;
            self.0.audit.login(&context, user)?;
            token
        };
        Ok(Reply { header: self.handle().feed().present(), value })
    }

    async fn issue_token(
        &self,
        mut context: RequestContext,
        user: &str,
        password: &str,
        sharing: TokenSharing,
    ) -> Result<String, Error> {
        let access = || {
            self.0.node.auth().ok_or_else(|| {
                Error::new(Reason::AuthDisabled, "authentication is disabled: no login is needed")
            })
        };
        // The audit log names only existing users, because anything else may be a mistyped password.
        context.admitted_user = access()?.users.contains_key(user).then(|| user.into());
        let denied = |denial: Denial| self.0.audit.denied(&context, denial.into(), None);
        let logins = &self.0.logins;
        let remote = context.reservation.remote();
        if !remote.is_private {
            return Err(denied(Denial::Insecure));
        }
        // Even the quick comparison waits for its turn. Otherwise, it would allow guessing at any rate.
        let turn = logins.turn(&context, Principal::Anonymous.tenant(None, remote)).await?;
        let access = access()?;
        if sharing == TokenSharing::Shared
            && let Some(token) = logins.reusable(&access, user, password)
        {
            return Ok(token);
        }
        let found = access.users.get(user);
        let given = password.to_owned();
        let stored = found.and_then(|user| user.password.clone());
        let cost = self.settings().bcrypt_cost;
        // The thread holds the turn, because it goes on if the client disconnects.
        let (matches, _turn) = blocking(move || (verify(&given, stored.as_deref(), cost), turn)).await;
        let password_id =
            found.and_then(User::password_id).filter(|_| matches).ok_or_else(|| denied(WRONG_PASSWORD))?;

        let token = token::new();
        let sha256 = token::digest(&token).expect("a new token should be well-formed");
        let issued_s = now_s();
        let is_fixed = self.settings().is_token_ttl_fixed;
        let ttl_s = self.settings().token_ttl_s;
        let extra_s = if sharing == TokenSharing::Shared { ttl_s / FIXED_SHARING_DIVISOR } else { 0 };
        let fixed_end_s = is_fixed.then_some(issued_s + ttl_s + extra_s);
        let epoch = access.login_epoch(user).into();
        let mut session = Session {
            sha256: sha256.as_str().into(),
            user: user.to_owned(),
            password_id,
            fixed_end_s,
            epoch,
        };
        loop {
            let response = self.0.node.write(&context, self.login_command(&session, issued_s)).await?;
            // The next login in line can reuse the token only once this node has applied the entry.
            self.0.node.confirm().await?;
            if matches!(response.body, ResponseBody::Applied(Outcome { effect: Effect::Noted, .. })) {
                break;
            }
            // The user may have ended another login meanwhile.
            match self.0.node.auth().map(|access| access.login_epoch(user)) {
                Some(epoch) if epoch > *session.epoch.get_mut() => session.epoch = epoch.into(),
                Some(_) | None => return Err(denied(WRONG_PASSWORD)),
            }
        }
        self.register_session(session, issued_s);
        if sharing == TokenSharing::Shared {
            // A client that gets the token must still get its whole lifetime.
            let until_s = issued_s + if is_fixed { 1 + extra_s } else { self.login_margin_s() };
            let password = hmac::sign(&key(&token), password.as_bytes());
            lock(&logins.issued)
                .insert(user.to_owned(), Issued { token: token.clone(), sha256, until_s, password });
        }
        Ok(token)
    }

    /// Ends the login or the sign-in whose token the request has, and its streams. Any other credential stays valid.
    ///
    /// # Errors
    /// Fails if the client is not authenticated, or the write fails.
    pub async fn logout(&self, context: &RequestContext) -> Result<Header, Error> {
        if let (Principal::Token(sha256), Some(access)) = (&context.principal, self.0.node.auth())
            && let Some(sign_in) = access.sign_ins.get(&**sha256)
        {
            let change = FederationChange::SignOut { user: sign_in.user.clone(), sha256: sha256.to_string() };
            return Ok(self.write(context, Command::Access(AccessChange::Federation(change))).await?.header);
        }
        let Principal::Session(session) = &context.principal else {
            self.0.authorizer.authorize(context, Permission::Authenticated, Freshness::ConfirmDenial).await?;
            return Ok(self.handle().feed().present());
        };
        let change = AccessChange::Logout { user: session.user.clone(), sha256: session.sha256.to_string() };
        Ok(self.write(context, Command::Access(change)).await?.header)
    }
}
