//! Who sends a request, and whether they may.
//!
//! A caller is named by the certificate of the connection or by a token in the header `authorization`. The port knows both
//! before the request is served ([`Caller::scope_of`]). Whether that is a user, and what they may do, is decided by the rights
//! of the state from which the response was made, or to which a write is applied.
//!
//! A request without a name costs one confirmed read after a start, and nothing later, while rights are not checked.

use std::borrow::Borrow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::UNIX_EPOCH;

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderValue};
use lograft_kv::{
    Access, Command, Effect, KeyRange, Once, Outcome, Refusal, RequestMark, Right, Signer, Store, Token, Txn,
};
use lograft_node::{ClientRequest, ClientResponse, Consistency, Header, RequestError, ResponseBody};
use lograft_types::{LeaseId, level};
use tokio::time::{Duration, Instant, sleep};

use super::offload::{KEY_BYTES, offload};
use super::work::{self, Work};
use super::{Api, ApiError, CONFIRMED_WITHIN, Certainty};
use crate::budget;
use crate::observe::audit::Act;
use crate::tls::Certificate;
use lograft_actor::tenants::Tenant;
use lograft_os::clock::today;
use lograft_types::token;

tokio::task_local! {
    /// Who has sent the request that is being served, if somebody was named.
    static CALLER: Option<Caller>;
}

/// What names the sender of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// The common name in their certificate.
    Certified(Arc<str>),
    /// The SHA-256 of their token.
    Token(Arc<str>),
    /// They have tried to name themselves, and this is wrong with it.
    Unusable(&'static str),
}

impl Caller {
    /// Who sends a request with these headers on a connection with this certificate. `is_private`: nobody can listen to the
    /// connection.
    pub(crate) fn of(
        headers: &HeaderMap,
        certificate: Option<&Certificate>,
        is_private: bool,
    ) -> Option<Self> {
        let Some(given) = headers.get(AUTHORIZATION) else {
            return Some(Self::Certified(certificate?.common_name()?.into()));
        };
        if !is_private {
            return Some(Self::Unusable(
                "a token is only taken over TLS, or from this machine: use https://",
            ));
        }
        Some(match digest(given) {
            Ok(digest) => Self::Token(digest.into()),
            Err(why) => Self::Unusable(why),
        })
    }

    /// Runs `serve` with this as the caller.
    #[cfg(test)]
    pub(crate) fn scope<F: Future>(self, serve: F) -> impl Future<Output = F::Output> {
        Self::scope_of(Some(self), serve)
    }

    /// Runs `serve` with this as the caller, if somebody was named.
    pub(crate) fn scope_of<F: Future>(caller: Option<Self>, serve: F) -> impl Future<Output = F::Output> {
        CALLER.scope(caller, serve)
    }

    /// Who has sent the request that is being served.
    pub(crate) fn current() -> Option<Self> {
        CALLER.try_with(Option::clone).ok()?
    }

    /// The user, if these rights know one.
    pub(super) fn user<'a>(&'a self, access: &'a Access) -> Result<&'a str, Denial> {
        match self {
            Self::Certified(name) if access.users.contains_key(&**name) => Ok(name),
            Self::Certified(_) => Err(Denial::Unknown(
                "the common name of the certificate is no user: `lograft user set NAME ROLE` adds one",
            )),
            Self::Token(digest) => match access.token(digest) {
                // Whoever shows it knows it already: to say that it was good once tells nobody else.
                Some((user, token)) if has_expired(token) => Err(Denial::Expired(user.to_owned(), token)),
                Some((user, _)) => Ok(user),
                None => Err(Denial::Unknown(
                    "this token is not known: it was revoked, or belongs to another cluster",
                )),
            },
            Self::Unusable(why) => Err(Denial::Unusable(why)),
        }
    }

    /// How this user signs a write.
    fn signer(&self, user: &str, access: &Access) -> Signer {
        let user = user.to_owned();
        match self {
            // Older members know no dates, and no tokens in the log.
            Self::Token(digest) if access.token(digest).is_some_and(|(_, token)| token.created_s > 0) => {
                Signer::Token { user, token: digest[..token::ID_CHARS].to_owned() }
            }
            _ => Signer::User(user),
        }
    }
}

/// To whom the request counts that is being served, among all those who share the node.
pub(crate) fn tenant(guard: Option<&Access>) -> Tenant {
    let user = guard.and_then(|access| Some(Tenant::user(Caller::current()?.user(access).ok()?)));
    user.or_else(|| budget::from().map(Tenant::at)).unwrap_or_default()
}

/// The caller's name, if this state checks rights and knows such a user.
pub(super) fn known_user(store: &Store) -> Option<String> {
    Some(Caller::current()?.user(store.guard()?).ok()?.to_owned())
}

/// Whether a lease is there for the caller.
pub(super) fn has_lease(store: &Store, lease: LeaseId) -> bool {
    let user = known_user(store);
    user.is_some() == store.guard().is_some() && store.lease_for(user.as_deref(), lease).is_some()
}

/// How long a node that has just started waits for a majority before it goes by the rights that it knows.
///
/// 3 s: longer than an election.
const SETTLES_WITHIN: Duration = Duration::from_secs(3);

/// How long it waits until it asks again.
const PAUSE: Duration = Duration::from_millis(50);

/// How long a write may be in the log before it is applied, in seconds.
const ON_ITS_WAY_S: u64 = 60;

/// The seconds since 1970.
pub(crate) fn now_s() -> u64 {
    today().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Whether a token names nobody any more. The state has no clock, so whoever lets somebody in must ask this.
pub(crate) fn has_expired(token: Token) -> bool {
    token.end_s() <= now_s()
}

fn digest(given: &HeaderValue) -> Result<String, &'static str> {
    let text = given.to_str().ok().and_then(|text| text.split_once(' '));
    let token = text.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")).map(|(_, token)| token);
    token::digest(token.ok_or("the header authorization is not `Bearer TOKEN`")?.trim())
}

/// Why a request is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Denial {
    /// No user was named.
    Nobody,
    /// Whoever was named is no user.
    Unknown(&'static str),
    /// The name that was given cannot be used.
    Unusable(&'static str),
    /// The token of this user has expired.
    Expired(String, Token),
    /// The user lacks this right.
    Forbidden(Right),
    /// Keys are attached to the lease that the user may not write. They may not even know which ones.
    OfLease,
}

impl Denial {
    /// The keys that may not be read, for the audit log.
    pub(super) fn read(&self) -> Option<Act> {
        if let Self::Forbidden(Right::Read(range)) = self { Some(Act::of_read(range)) } else { None }
    }
}

impl From<Denial> for ApiError {
    /// The error never says whether a key exists.
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::Nobody => Self::nobody(),
            Denial::Unknown(why) | Denial::Unusable(why) => Self::unusable_name(why),
            Denial::Expired(_, token) => Self::expired(token),
            Denial::Forbidden(right) => Self::lacks(&right),
            Denial::OfLease => Self::lacks_keys_of_lease(),
        }
    }
}

/// Checks a right of whoever has sent the request. `guard`: `None` if rights are not checked.
fn check(
    guard: Option<&Access>,
    caller: Option<&Caller>,
    lacks: impl FnOnce(&Access, &str) -> Option<Right>,
) -> Result<(), Denial> {
    let Some(access) = guard else { return Ok(()) };
    let user = caller.ok_or(Denial::Nobody)?.user(access)?;
    lacks(access, user).map_or(Ok(()), |right| Err(Denial::Forbidden(right)))
}

impl Api {
    /// Checks that the caller may pass on what was read: these keys, in the state of the response.
    ///
    /// # Errors
    /// UNAUTHENTICATED or PERMISSION_DENIED.
    pub(super) fn may_read(
        &self,
        guard: Option<&Access>,
        ranges: impl IntoIterator<Item = impl Borrow<KeyRange>>,
    ) -> Result<(), ApiError> {
        self.permit(guard, |access, user| {
            ranges.into_iter().find_map(|range| access.lacks(user, Right::Read(range.borrow().clone())))
        })
    }

    /// Checks that the caller may read a range, before anything is looked up for it. If this node does not know of the right,
    /// that may be new: then it first hears what the others know.
    ///
    /// # Errors
    /// UNAUTHENTICATED or PERMISSION_DENIED.
    pub(super) async fn may_ask_for(&self, range: &KeyRange) -> Result<(), ApiError> {
        if self.known_denial(|| Some(Right::Read(range.clone()))).is_none() {
            return Ok(());
        }
        if !self.is_current().await {
            // Nobody can tell now. The answer is judged by the rights of its own state.
            return Ok(());
        }
        self.may_read(self.handle.feed().guard().as_deref(), [range])
    }

    /// Whether the rights that this node knows let the caller read a range. `false`: they have not, but a majority has
    /// confirmed newer ones that do.
    ///
    /// # Errors
    /// UNAUTHENTICATED or PERMISSION_DENIED, by confirmed rights only: a client gives up after these, and a node that lags may
    /// not know its token yet. UNAVAILABLE if nobody confirms them.
    pub(super) async fn may_watch(&self, range: &KeyRange) -> Result<bool, ApiError> {
        if self.known_denial(|| Some(Right::Read(range.clone()))).is_none() {
            return Ok(true);
        }
        if !Box::pin(self.is_current()).await {
            return Err(ApiError::watch_is_behind());
        }
        self.may_read(self.handle.feed().guard().as_deref(), [range]).map(|()| false)
    }

    /// Why the rights that this node knows refuse the caller, if they do. They may be old. `right`: what the caller needs
    /// beyond being a user; it is made only while rights are checked.
    pub(super) fn known_denial(&self, right: impl FnOnce() -> Option<Right>) -> Option<Denial> {
        let access = self.handle.feed().guard()?;
        check(Some(&access), Caller::current().as_ref(), |access, user| access.lacks(user, right()?)).err()
    }

    /// Checks a right before any work is done for the caller. If this node does not know of it, it asks a majority before it
    /// refuses: the token may be new.
    ///
    /// # Errors
    /// UNAUTHENTICATED, PERMISSION_DENIED, or there is no leader in time.
    pub(super) async fn admit_by(&self, right: Right) -> Result<(), ApiError> {
        if self.known_denial(|| Some(right.clone())).is_none() {
            return Ok(());
        }
        self.confirm(right, Some(CONFIRMED_WITHIN)).await
    }

    /// Checks that the caller has a right.
    ///
    /// # Errors
    /// UNAUTHENTICATED or PERMISSION_DENIED.
    pub(super) fn has_right(&self, guard: Option<&Access>, right: Right) -> Result<(), ApiError> {
        self.permit(guard, |access, user| access.lacks(user, right))
    }

    /// Checks that the caller lacks no right. `lacks`: which one a user lacks.
    ///
    /// # Errors
    /// UNAUTHENTICATED or PERMISSION_DENIED.
    pub(super) fn permit(
        &self,
        guard: Option<&Access>,
        lacks: impl FnOnce(&Access, &str) -> Option<Right>,
    ) -> Result<(), ApiError> {
        if guard.is_none() {
            return Ok(());
        }
        let allowed = check(guard, Caller::current().as_ref(), lacks);
        allowed.map_err(|denial| {
            let read = denial.read();
            self.denied(denial.into(), read)
        })
    }

    /// The caller may not know all keys that are attached to a lease.
    pub(super) fn lacks_keys_of_lease(&self) -> ApiError {
        self.denied(Denial::OfLease.into(), None)
    }

    /// The caller's name as a user; `None` if rights are not checked.
    ///
    /// # Errors
    /// UNAUTHENTICATED.
    pub(super) fn user(&self, guard: Option<&Access>) -> Result<Option<String>, ApiError> {
        let mut name = None;
        self.permit(guard, |_, user| {
            name = Some(user.to_owned());
            None
        })?;
        Ok(name)
    }

    /// Checks that the caller is a user, if rights are checked.
    ///
    /// # Errors
    /// UNAUTHENTICATED, or there is no leader in time.
    pub(crate) async fn check_user(&self, timeout: Option<Duration>) -> Result<(), ApiError> {
        if check(self.rights(timeout).await?.as_deref(), Caller::current().as_ref(), |_, _| None).is_ok() {
            return Ok(());
        }
        // The user or the token may be so new that this node has not heard of it.
        let confirmed = self.handle.request(ClientRequest::Barrier, timeout).await.map_err(no_leader)?;
        self.user(confirmed.guard.as_deref()).map(drop)
    }

    /// Whether the caller is a user who may not grant leases, as far as this node knows.
    pub(super) fn may_not_grant(&self) -> bool {
        matches!(self.known_denial(|| Some(Right::Lease)), Some(Denial::Forbidden(_)))
    }

    /// Checks that the caller has a right over the cluster, by rights that a majority confirms: a node that has just started,
    /// or lags, may not know that rights are checked.
    ///
    /// # Errors
    /// UNAUTHENTICATED, PERMISSION_DENIED, or there is no leader in time.
    pub(super) async fn confirm(&self, right: Right, timeout: Option<Duration>) -> Result<(), ApiError> {
        let confirmed = self.handle.request(ClientRequest::Barrier, timeout).await.map_err(no_leader)?;
        self.has_right(confirmed.guard.as_deref(), right)
    }

    /// Checks that the caller could still change the cluster if these rights were checked.
    ///
    /// # Errors
    /// They would lock themselves out.
    pub(super) fn would_operate(&self, access: &Access) -> Result<(), ApiError> {
        let operates = |access: &Access, user: &str| access.lacks(user, Right::Operate);
        check(Some(access), Caller::current().as_ref(), operates).map_err(|denial| match denial {
            Denial::Unusable(_) | Denial::Expired(..) => ApiError::from(denial).not_applied(),
            Denial::Nobody | Denial::Unknown(_) | Denial::Forbidden(_) | Denial::OfLease => {
                ApiError::locked_out(access)
            }
        })
    }

    /// Checks that the caller may see the state of the cluster.
    ///
    /// # Errors
    /// UNAUTHENTICATED or PERMISSION_DENIED.
    pub(crate) fn observes(&self) -> Result<(), ApiError> {
        if self.is_open_to_observers {
            return Ok(());
        }
        self.has_right(self.handle.feed().guard().as_deref(), Right::Observe)
    }

    /// Whether the rights of this state keep a transaction of the caller out of the log.
    pub(super) fn is_kept_out(&self, store: &Store, txn: &Txn) -> bool {
        let may_write_nothing =
            |user: String| store.access().lacks_any_write(&user, &Command::Txn(txn.clone())).is_some();
        self.denial(store, txn).is_some() || known_user(store).is_some_and(may_write_nothing)
    }

    /// Why the caller may not carry out a transaction as of this state, if there is a reason.
    pub(super) fn denial(&self, store: &Store, txn: &Txn) -> Option<Denial> {
        let guard = store.guard().map(AsRef::as_ref);
        check(guard, Caller::current().as_ref(), |access, user| {
            access.lacks_for_txn(user, txn, level::RIGHTS)
        })
        .err()
    }

    /// Waits until this node knows whether rights are checked, if it has just started: it may have been away when that began.
    /// Without a majority it soon goes by what it has, because stale reads are meant for that time.
    pub(super) async fn settle_rights(&self) {
        let by = *self.settles_by.get_or_init(|| Instant::now() + SETTLES_WITHIN);
        while !self.knows_rights.load(Ordering::Relaxed) && Instant::now() < by {
            if Box::pin(self.is_current()).await {
                self.knows_rights.store(true, Ordering::Relaxed);
            } else {
                sleep(PAUSE).await;
            }
        }
    }

    /// Sends a write to the node, on behalf of the caller.
    ///
    /// # Errors
    /// Any of [`lograft_node::RequestError`], or a right that is missing.
    pub(super) async fn write(
        &self,
        request: ClientRequest,
        timeout: Option<Duration>,
    ) -> Result<ClientResponse, ApiError> {
        let ClientRequest::Write(mut command) = request else { return Err(ApiError::misfit()) };
        let mut is_again = false;
        loop {
            let is_open = matches!(self.known_rights(), Some(None));
            let sent = if is_open { command } else { Box::pin(self.signed(command, timeout)).await? };
            let request = ClientRequest::Write(sent.clone());
            // A leader sends a long response to its follower whether the client waits for it or not.
            let room = budget::lend_room().map(|room| Work::new(room, self.handle.clone()));
            let answer =
                work::after(room, self.audited(request, timeout, |effect| Act::of(&sent, effect)).await)?;
            let ResponseBody::Applied(Outcome { effect: Effect::Refused(refusal), .. }) = &answer.body else {
                return Ok(answer);
            };
            let (signer, unsigned) = sent.by();
            let user = signer.map(Signer::user);
            let denial = match refusal {
                // Rights are checked since this node looked: now it knows who must sign.
                Refusal::Nobody if user.is_none() && !is_again && Caller::current().is_some() => {
                    (command, is_again) = (sent, true);
                    continue;
                }
                Refusal::Nobody => Denial::Nobody,
                Refusal::Forbidden => {
                    let lacks = |level| answer.guard.as_deref()?.lacks_for(user?, unsigned, level);
                    // Whichever level is in force.
                    let right = lacks(level::RIGHTS).or_else(|| lacks(level::OWNER));
                    right.map_or(Denial::OfLease, Denial::Forbidden)
                }
                Refusal::NoLease(lease) if user.is_some() && self.audit.is_some() => {
                    if let Ok((_, store)) = Box::pin(self.view(Consistency::Serializable, timeout)).await {
                        self.note_foreign_lease(&store, *lease, Act::of(&sent, None));
                    }
                    return Ok(answer);
                }
                _ => return Ok(answer),
            };
            return Err(Box::pin(self.refuse(denial, &sent, timeout)).await);
        }
    }

    /// The error of a write that the rights refuse. If it has come before, while they still allowed it, it may have been
    /// applied then.
    pub(super) async fn refuse(
        &self,
        denial: Denial,
        command: &Command,
        timeout: Option<Duration>,
    ) -> ApiError {
        let (signed, unsigned) = command.by();
        let user = signed.map(|signer| signer.user().to_owned()).or_else(|| match &denial {
            Denial::Expired(user, _) => Some(user.clone()),
            Denial::Forbidden(_) | Denial::OfLease => self.acting(None),
            // Nobody may find out which requests others have sent.
            Denial::Nobody | Denial::Unknown(_) | Denial::Unusable(_) => None,
        });
        // The state has no clock: what came just before the end may still be on its way through the log.
        let has_just_expired =
            matches!(&denial, Denial::Expired(_, token) if now_s() < token.expires_s + ON_ITS_WAY_S);
        let error = ApiError::from(denial);
        let error = match (unsigned, user.and_then(|user| RequestMark::of(&user, unsigned))) {
            (_, Some(request)) => {
                let answer = self.handle.request(ClientRequest::WasDone(request), timeout).await;
                match answer.map(|answer| answer.body) {
                    Ok(ResponseBody::WasDone(false)) if !has_just_expired => error.not_applied(),
                    _ => error.may_be_done(),
                }
            }
            (Command::Once(Once { issued: Some(_), .. }, _), None) => error.may_be_done(),
            // Most come for the first time, so the message does not speak of another one.
            (Command::Once(..), None) => ApiError { certainty: Some(Certainty::Unknown), ..error },
            _ => error.not_applied(),
        };
        self.denied(error, Act::of(command, None))
    }

    /// Who may do what; `None` if rights are not checked. The first time, a majority confirms it: a node that has just started
    /// may not have read the newest rights yet.
    pub(super) async fn rights(
        &self,
        timeout: Option<Duration>,
    ) -> Result<Option<Arc<Access>>, RequestError> {
        if let Some(rights) = self.known_rights() {
            return Ok(rights);
        }
        let confirmed = self.handle.request(ClientRequest::Barrier, timeout).await.map_err(no_leader)?;
        self.knows_rights.store(true, Ordering::Relaxed);
        Ok(confirmed.guard)
    }

    /// What [`Self::rights`] returns, if it need not wait.
    fn known_rights(&self) -> Option<Option<Arc<Access>>> {
        self.knows_rights.load(Ordering::Relaxed).then(|| self.handle.feed().guard())
    }

    /// Marks a command with its user, if rights are checked. What they forbid is refused here, and never replicated.
    async fn signed(&self, command: Command, timeout: Option<Duration>) -> Result<Command, ApiError> {
        let Some(mut access) = self.rights(timeout).await? else { return Ok(command) };
        let caller = Caller::current();
        let signer = |access: &Access| -> Result<Signer, Denial> {
            let caller = caller.as_ref().ok_or(Denial::Nobody)?;
            let user = caller.user(access)?;
            // Judged by the newest rules, also during an upgrade.
            let lacks = access.lacks_for(user, &command, level::RIGHTS);
            let lacks = lacks.or_else(|| access.lacks_any_write(user, &command));
            lacks.map_or_else(|| Ok(caller.signer(user, access)), |right| Err(Denial::Forbidden(right)))
        };
        let mut judged = signer(&access);
        if judged.is_err() {
            // The user, the token or the right may be so new that this node has not heard of it.
            let answer = self.handle.request(ClientRequest::Barrier, timeout).await.map_err(no_leader)?;
            let Some(newer) = answer.guard else { return Ok(command) };
            access = newer;
            judged = signer(&access);
        }
        match judged {
            Ok(signer) => Ok(Command::By(signer, Box::new(command))),
            Err(denial) => Err(Box::pin(self.refuse(denial, &command, timeout)).await),
        }
    }

    /// Checks that the caller may keep a lease alive. If there is no such lease for them, returns the header of the state that
    /// says so.
    ///
    /// # Errors
    /// UNAUTHENTICATED or PERMISSION_DENIED, or there is no leader in time.
    pub(super) async fn misses_lease(
        &self,
        lease: LeaseId,
        timeout: Option<Duration>,
    ) -> Result<Option<Header>, ApiError> {
        if self.rights(timeout).await?.is_none() {
            return Ok(None);
        }
        // The leader does not ask who keeps a lease alive. So a node that lags, and does not know which rights were taken away,
        // must not answer for it.
        let is_current = self.is_current().await;
        let caller = Caller::current();
        let mut judged = Ok(None);
        // The lease or the right may be so new that this node has not heard of it.
        let known = is_current.then_some(Consistency::Serializable);
        for consistency in known.into_iter().chain([Consistency::Linearizable]) {
            let (header, store) = self.view(consistency, timeout).await?;
            let Some(access) = store.guard() else { return Ok(None) };
            let user = caller.as_ref().ok_or(Denial::Nobody).and_then(|caller| caller.user(access));
            judged = match user.map(str::to_owned) {
                Err(denial) => Err(denial),
                Ok(user) if store.lease_for(Some(&user), lease).is_none() => {
                    if consistency == Consistency::Linearizable {
                        self.note_foreign_lease(&store, lease, None);
                    }
                    Ok(Some(header))
                }
                Ok(user) => {
                    let bytes = KEY_BYTES * store.count_attached(lease);
                    let _place = self.place_for(bytes, timeout).await?;
                    let judge = move || store.may_keep_alive(&user, lease);
                    let may_keep_alive = offload(self.tenant(), bytes, judge).await;
                    may_keep_alive.then_some(None).ok_or(Denial::OfLease)
                }
            };
            if matches!(judged, Ok(None)) {
                break;
            }
        }
        judged.map_err(|denial| self.denied(denial.into(), None))
    }
}

/// A read that a write or an act on the cluster needed first was not confirmed in time.
fn no_leader(error: RequestError) -> RequestError {
    match error {
        RequestError::ReadTimedOut { waited_ms } => RequestError::NoLeader { waited_ms },
        error => error,
    }
}

#[cfg(test)]
pub(crate) mod tests;
