//! Roles, users and tokens: their checks, and conversion between wire and domain.

use std::sync::Arc;
use std::time::Duration;

use lograft_kv::{
    Access, AccessChange, Command, Effect, KeyRight, Refusal, Resources, Right, Role, Store, Token, User,
};
use lograft_node::{ClientRequest, Consistency, Header, ResponseBody};

use super::caller::{Caller, now_s};
use super::check::{self, Invalid};
use super::convert;
use super::keys::{key_like, told};
use super::{Api, ApiError};
use lograft_actor::tenants::Tenant;
use lograft_proto::v1;
use lograft_types::level;
use lograft_types::token;

/// Operators are warned so long before the last of their tokens expires.
///
/// A week: a token that is made for a month warns nobody at first.
const WARNED_BEFORE_S: u64 = 7 * 86_400;

impl Api {
    /// All roles, users and tokens.
    ///
    /// # Errors
    /// The caller is no operator, or there is no leader in time.
    pub async fn show_auth(&self, timeout: Option<Duration>) -> Result<v1::ShowAuthResponse, ApiError> {
        let (header, store) = self.view_as_operator(timeout).await?;
        let access = store.access();
        let role_to_wire = |(name, role): (&String, &Role)| {
            let used = || Resources { watches: self.watches_of(access, name), ..store.resources_of(name) };
            let used = (!role.quota.is_nothing()).then(used);
            v1::Role { used: used.map(resources_to_wire), ..role_to_wire(name, role) }
        };
        Ok(v1::ShowAuthResponse {
            header: Some(convert::header(header)),
            enabled: access.enabled,
            roles: access.roles.iter().map(role_to_wire).collect(),
            users: access.users.iter().map(|(name, user)| user_to_wire(name, user)).collect(),
            tokens: access.users.iter().flat_map(|(name, user)| tokens_to_wire(name, user)).collect(),
        })
    }

    /// The whole state, for an operator.
    async fn view_as_operator(&self, timeout: Option<Duration>) -> Result<(Header, Store), ApiError> {
        let (header, store) = self.view(Consistency::Linearizable, timeout).await?;
        self.has_right(store.guard().map(AsRef::as_ref), Right::Operate)?;
        Ok((header, store))
    }

    /// Reads who may do what, for an operator.
    async fn read_access(&self, timeout: Option<Duration>) -> Result<Arc<Access>, ApiError> {
        let (_, store) = self.view_as_operator(timeout).await?;
        Ok(Arc::clone(store.access()))
    }

    /// How many watches the users of a role have at this node.
    pub(super) fn watches_of(&self, access: &Access, role: &str) -> u64 {
        let watches = |user| self.handle.feed().watches_of(Tenant::user(user)) as u64;
        access.users_of(role).map(watches).sum()
    }

    /// Makes one change.
    ///
    /// # Errors
    /// The caller is no operator, the change names something that does not exist, or nobody would be left who could change
    /// the rights. Who begins to check rights must be an operator already, or they would lock themselves out.
    pub async fn change_auth(
        &self,
        request: v1::ChangeAuthRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::ChangeAuthResponse, ApiError> {
        let mut change = self.access_change(request)?;
        if !matches!(change, AccessChange::Enable) {
            // As for all acts on the cluster, a majority confirms the right first.
            self.confirm(Right::Operate, timeout).await.map_err(ApiError::not_applied)?;
        }
        match &mut change {
            AccessChange::Enable => {
                let access = self.read_access(timeout).await.map_err(ApiError::not_applied)?;
                self.would_operate(&access)?;
            }
            // Older members know no dates.
            AccessChange::AddToken { created_s, .. }
                if self.handle.status().await?.feature_level >= level::RIGHTS =>
            {
                *created_s = now_s();
            }
            AccessChange::RemoveToken { user, sha256 } => {
                if user.is_empty() || sha256.len() < token::DIGEST_CHARS {
                    let access = self.read_access(timeout).await.map_err(ApiError::not_applied)?;
                    (*user, *sha256) = find_token(&access, user, sha256)?;
                }
                if matches!(Caller::current(), Some(Caller::Token(own)) if *own == **sha256) {
                    return Err(ApiError::own_token());
                }
            }
            _ => {}
        }
        let command = Command::Access(change);
        let answer = self.write(ClientRequest::Write(command), timeout).await?;
        match answer.body {
            ResponseBody::Applied(outcome) => match outcome.effect {
                Effect::Noted => Ok(v1::ChangeAuthResponse { header: Some(convert::header(answer.header)) }),
                Effect::Refused(refusal) => Err(ApiError::refused(&refusal)),
                _ => Err(ApiError::misfit()),
            },
            _ => Err(ApiError::misfit()),
        }
    }

    fn access_change(&self, request: v1::ChangeAuthRequest) -> Result<AccessChange, Invalid> {
        use v1::change_auth_request::Change;
        let named = |name: String| check::member_name(&name).map(|()| name);
        let token = |token: v1::Token, least_digits| {
            let is_fit = token.sha256.len() >= least_digits && token::begins_digest(&token.sha256);
            let why = "that is no token: one is known by its SHA-256 in hexadecimal; to remove it, the first 12 digits are enough";
            is_fit.then_some((token.user, token.sha256)).ok_or(Invalid::Auth(why))
        };
        Ok(match request.change {
            Some(Change::Enabled(true)) => AccessChange::Enable,
            Some(Change::Enabled(false)) => AccessChange::Disable,
            Some(Change::SetRole(role)) => {
                let v1::Role { name, keys, operator, observer, backup, lease, quota, used: _ } = role;
                let keys = keys.into_iter().map(|right| {
                    let v1::KeyRight { prefix, prefix_bytes, read, write } = right;
                    let prefix = key_like("prefix", prefix, prefix_bytes, self.limits())?;
                    Ok(KeyRight { prefix, read, write })
                });
                let keys = keys.collect::<Result<_, Invalid>>()?;
                AccessChange::SetRole {
                    name: named(name)?,
                    role: Role { keys, operator, observer, backup, lease, quota: resources_from_wire(quota) },
                }
            }
            Some(Change::RemoveRole(name)) => AccessChange::RemoveRole { name },
            Some(Change::SetUser(v1::User { tokens, .. })) if !tokens.is_empty() => {
                return Err(Invalid::Auth("set_user takes no tokens: add them one by one"));
            }
            Some(Change::SetUser(user)) => {
                AccessChange::SetUser { name: named(user.name)?, roles: user.roles.into_iter().collect() }
            }
            Some(Change::RemoveUser(name)) => AccessChange::RemoveUser { name },
            Some(Change::AddToken(added)) => {
                let expires_s = match added.expires_in_s {
                    0 => 0,
                    left => now_s().saturating_add(left),
                };
                let (user, sha256) = token(added, token::DIGEST_CHARS)?;
                AccessChange::AddToken { user, sha256, created_s: 0, expires_s }
            }
            Some(Change::RemoveToken(removed)) => {
                let (user, sha256) = token(removed, token::ID_CHARS)?;
                AccessChange::RemoveToken { user, sha256 }
            }
            None => return Err(Invalid::Auth("the request has no change that this version knows")),
        })
    }
}

fn role_to_wire(name: &str, role: &Role) -> v1::Role {
    let right = |right: &KeyRight| {
        let (prefix, prefix_bytes) = told(&right.prefix);
        v1::KeyRight { prefix, prefix_bytes, read: right.read, write: right.write }
    };
    let &Role { ref keys, operator, observer, backup, lease, quota } = role;
    let keys = keys.iter().map(right).collect();
    let quota = (!quota.is_nothing()).then(|| resources_to_wire(quota));
    v1::Role { name: name.to_owned(), keys, operator, observer, backup, lease, quota, used: None }
}

fn resources_to_wire(Resources { keys, bytes, leases, watches }: Resources) -> v1::Resources {
    v1::Resources { keys, bytes, leases, watches }
}

fn resources_from_wire(resources: Option<v1::Resources>) -> Resources {
    let v1::Resources { keys, bytes, leases, watches } = resources.unwrap_or_default();
    Resources { keys, bytes, leases, watches }
}

fn user_to_wire(name: &str, user: &User) -> v1::User {
    v1::User {
        name: name.to_owned(),
        roles: user.roles.iter().cloned().collect(),
        tokens: user.tokens.keys().cloned().collect(),
    }
}

fn tokens_to_wire(name: &str, user: &User) -> impl Iterator<Item = v1::Token> {
    user.tokens.iter().map(|(sha256, &Token { created_s, expires_s })| v1::Token {
        user: name.to_owned(),
        sha256: sha256.clone(),
        created_s,
        expires_s,
        ..Default::default()
    })
}

/// Warns before the last token of an operator expires: nobody could change the rights any more.
pub(super) fn last_token_warning(access: &Access) -> Option<String> {
    // Whoever has no token has a certificate.
    let last_s = |(_, user): (_, &User)| user.tokens.values().map(Token::end_s).max().unwrap_or(u64::MAX);
    let last_s = access.operators().map(last_s).max()?;
    (last_s < now_s() + WARNED_BEFORE_S).then(|| {
        let end = lograft_os::clock::date(last_s);
        format!("the last token of an operator expires at {end}: make a new one before (`lograft token new`)")
    })
}

/// The only token whose SHA-256 begins like this, and whose it is. `user`: empty if it may be anybody's.
fn find_token(access: &Access, user: &str, digits: &str) -> Result<(String, String), ApiError> {
    let users = access.users.iter().filter(|(name, _)| user.is_empty() || *name == user);
    let tokens = users.flat_map(|(name, user)| user.tokens.keys().map(move |sha256| (name, sha256)));
    let mut found = tokens.filter(|(_, sha256)| sha256.starts_with(digits));
    match (found.next(), found.next()) {
        (Some((user, sha256)), None) => Ok((user.clone(), sha256.clone())),
        (None, _) => Err(ApiError::refused(&Refusal::NoToken)),
        (Some(_), Some(_)) => Err(Invalid::Auth("several tokens begin like this: give more digits").into()),
    }
}
