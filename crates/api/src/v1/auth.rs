//! Roles, users, tokens and rate limits.

use std::collections::BTreeSet;

use lograft_admission::tenants::network;
use lograft_kv::{
    AccessChange, FederationChange, KeyPermission, KeyRange, LimitedClient, PermissionRules, RateLimit,
    Resources, Role, Token, User,
};
use lograft_os::clock::unix_time_ms;
use lograft_proto::v1;
use lograft_proto::v1::change_auth_request::Change;
use lograft_service::{AuthOverview, Caller, Error, TokenSharing, quote};

use super::{either, federation, header, text_or_bytes};
use crate::call::Call;

impl Call {
    pub(crate) async fn show_auth(self, _: v1::ShowAuthRequest) -> Result<v1::ShowAuthResponse, Error> {
        let reply = self.service().show_auth(&self.context).await?;
        let AuthOverview { access, usage } = reply.value;
        // The built-in role is listed once a user or a binding has it.
        let mut names: BTreeSet<_> = access.roles.keys().collect();
        names.extend(access.users.values().flat_map(|user| &user.roles));
        names.extend(access.federation.bindings.values().flat_map(|binding| &binding.roles));
        let sign_ins = access.sign_ins.iter().map(|(sha256, sign_in)| v1::Token {
            user: sign_in.user.clone(),
            sha256: sha256.clone(),
            created_s: sign_in.created_s,
            expires_s: sign_in.expires_s,
            ..Default::default()
        });
        let roles = names
            .into_iter()
            .filter_map(|name| Some(role(name, access.role(name)?, usage.get(name).copied())));
        Ok(v1::ShowAuthResponse {
            header: header(reply.header),
            enabled: access.enabled,
            rules: access.rules.name().to_owned(),
            rate_limits: access.rate_limits.iter().map(rate_limit).collect(),
            roles: roles.collect(),
            users: access.users.iter().map(|(name, stored)| user(name, stored)).collect(),
            tokens: access
                .users
                .iter()
                .flat_map(|(name, stored)| tokens(name, stored))
                .chain(sign_ins)
                .collect(),
            issuers: access.federation.issuers.iter().map(federation::issuer).collect(),
            bindings: access.federation.bindings.iter().map(federation::binding).collect(),
            blocked_users: access.federation.blocked.iter().cloned().collect(),
            users_with_password: access
                .users
                .iter()
                .filter(|(_, user)| user.password.is_some())
                .map(|(name, _)| name.clone())
                .collect(),
        })
    }

    pub(crate) async fn login(self, request: v1::LoginRequest) -> Result<v1::LoginResponse, Error> {
        self.login_with(request, TokenSharing::Shared).await
    }

    pub(crate) async fn login_with(
        self,
        request: v1::LoginRequest,
        sharing: TokenSharing,
    ) -> Result<v1::LoginResponse, Error> {
        let reply = self.service().login(&self.context, &request.user, &request.password, sharing).await?;
        Ok(v1::LoginResponse {
            header: header(reply.header),
            token: reply.value,
            ttl_s: self.settings().token_ttl_s,
        })
    }

    pub(crate) async fn logout(self, _: v1::LogoutRequest) -> Result<v1::LogoutResponse, Error> {
        Ok(v1::LogoutResponse { header: header(self.service().logout(&self.context).await?) })
    }

    pub(crate) async fn change_password(
        self,
        request: v1::ChangePasswordRequest,
    ) -> Result<v1::ChangeAuthResponse, Error> {
        let changed =
            self.service().change_password(&self.context, request.old_password, request.new_password);
        Ok(v1::ChangeAuthResponse { header: header(changed.await?) })
    }

    pub(crate) async fn who_am_i(self, _: v1::WhoAmIRequest) -> Result<v1::WhoAmIResponse, Error> {
        let reply = self.service().who_am_i(&self.context).await?;
        let Caller { node, user, permissions, feature_level } = reply.value;
        Ok(v1::WhoAmIResponse {
            header: header(reply.header),
            node,
            user: user.unwrap_or_default(),
            permissions: Some(role("", &permissions, None)),
            clock_ms: unix_time_ms(),
            feature_level: feature_level.into(),
        })
    }

    pub(crate) async fn change_auth(
        self,
        request: v1::ChangeAuthRequest,
    ) -> Result<v1::ChangeAuthResponse, Error> {
        if !matches!(request.change, Some(Change::SetRateLimit(_) | Change::RemoveRateLimit(_))) {
            self.service().check_operator_rate(&self.context).await?;
        }
        let reply_header =
            self.service().change_auth(&self.context, access_change(&self, request).await?).await?;
        Ok(v1::ChangeAuthResponse { header: header(reply_header) })
    }
}

async fn access_change(call: &Call, request: v1::ChangeAuthRequest) -> Result<AccessChange, Error> {
    Ok(match request.change {
        Some(Change::Enabled(true)) => AccessChange::Enable,
        Some(Change::Enabled(false)) => AccessChange::Disable,
        Some(Change::SetRole(v1::Role {
            name,
            keys,
            ranges,
            operator,
            observer,
            backup,
            lease,
            quota,
            used: _,
        })) => {
            let keys = keys
                .into_iter()
                .map(parse_prefix)
                .chain(ranges.into_iter().map(parse_range))
                .collect::<Result<_, _>>()?;
            let v1::Resources { keys: max_keys, bytes, leases, watches } = quota.unwrap_or_default();
            let quota = Resources { keys: max_keys, bytes, leases, watches };
            AccessChange::SetRole { name, role: Role { keys, operator, observer, backup, lease, quota } }
        }
        Some(Change::RemoveRole(name)) => AccessChange::RemoveRole { name },
        Some(Change::SetUser(v1::User { tokens, .. })) if !tokens.is_empty() => {
            return Err(Error::invalid("set_user does not accept tokens: use add_token"));
        }
        Some(Change::SetUser(user)) => {
            AccessChange::SetUser { name: user.name, roles: user.roles.into_iter().collect() }
        }
        Some(Change::RemoveUser(name)) => AccessChange::RemoveUser { name },
        Some(Change::AddToken(v1::Token { user, sha256, expires_in_s, .. })) => {
            AccessChange::AddToken { user, sha256, created_s: 0, expires_s: expires_in_s }
        }
        Some(Change::RemoveToken(v1::Token { user, sha256, .. })) => {
            AccessChange::RemoveToken { user, sha256 }
        }
        Some(Change::SetPassword(v1::Password { user, password })) if password.is_empty() => {
            AccessChange::SetPassword { user, password: None }
        }
        Some(Change::SetPassword(v1::Password { user, password })) => {
            let password = Some(call.service().hash_password(&call.context, password).await?);
            AccessChange::SetPassword { user, password }
        }
        Some(Change::SetRateLimit(limit)) => AccessChange::SetRateLimit(parse_rate_limit(limit)?),
        Some(Change::RemoveRateLimit(limit)) => {
            AccessChange::RemoveRateLimit(parse_rate_limit(limit)?.client)
        }
        Some(Change::SetRules(name)) => {
            let unknown =
                || Error::invalid(format!("unknown permission rules {}: use lograft or etcd", quote(&name)));
            AccessChange::SetRules(PermissionRules::from_name(&name).ok_or_else(unknown)?)
        }
        Some(Change::SetIssuer(issuer)) => AccessChange::Federation(federation::set_issuer(issuer)?),
        Some(Change::RemoveIssuer(name)) => AccessChange::Federation(FederationChange::RemoveIssuer { name }),
        Some(Change::SetBinding(binding)) => AccessChange::Federation(federation::set_binding(binding)),
        Some(Change::RemoveBinding(name)) => {
            AccessChange::Federation(FederationChange::RemoveBinding { name })
        }
        Some(Change::BlockUser(user)) => AccessChange::Federation(FederationChange::Block { user }),
        Some(Change::UnblockUser(user)) => AccessChange::Federation(FederationChange::Unblock { user }),
        None => return Err(Error::invalid("the auth change is missing, or unknown to this server version")),
    })
}

fn parse_rate_limit(limit: v1::RateLimit) -> Result<RateLimit, Error> {
    let v1::RateLimit { user, address, requests_per_s, bytes_per_s, refusals: _ } = limit;
    if user.is_empty() == address.is_empty() {
        return Err(Error::invalid("a rate limit needs either a user or an address"));
    }
    let client = if address.is_empty() {
        LimitedClient::User(user)
    } else {
        let Ok(parsed) = address.parse() else {
            return Err(Error::invalid(format!("{} is not an IP address, such as 10.0.0.7", quote(address))));
        };
        LimitedClient::Address(network(parsed))
    };
    Ok(RateLimit { client, requests_per_s, bytes_per_s })
}

pub(super) fn rate_limit(limit: &RateLimit) -> v1::RateLimit {
    let &RateLimit { ref client, requests_per_s, bytes_per_s } = limit;
    let rates = v1::RateLimit { requests_per_s, bytes_per_s, ..Default::default() };
    match client {
        LimitedClient::User(name) => v1::RateLimit { user: name.clone(), ..rates },
        LimitedClient::Address(address) => v1::RateLimit { address: address.to_string(), ..rates },
    }
}

fn parse_prefix(
    v1::KeyPermission { prefix, prefix_bytes, read, write }: v1::KeyPermission,
) -> Result<KeyPermission, Error> {
    Ok(KeyPermission::for_prefix(either("prefix", (prefix, prefix_bytes))?, read, write))
}

fn parse_range(permission: v1::RangePermission) -> Result<KeyPermission, Error> {
    let v1::RangePermission { from, from_bytes, to, to_bytes, read, write } = permission;
    let end = Some(either("to", (to, to_bytes))?).filter(|end| !end.is_empty());
    Ok(KeyPermission { range: KeyRange { start: either("from", (from, from_bytes))?, end }, read, write })
}

fn permissions(all: &[KeyPermission]) -> (Vec<v1::KeyPermission>, Vec<v1::RangePermission>) {
    let mut prefixes = Vec::new();
    let mut ranges = Vec::new();
    for &KeyPermission { ref range, read, write } in all {
        let (from, from_bytes) = text_or_bytes(&range.start);
        if range.is_prefix() {
            prefixes.push(v1::KeyPermission { prefix: from, prefix_bytes: from_bytes, read, write });
        } else {
            let (to, to_bytes) = text_or_bytes(&range.end.clone().unwrap_or_default());
            ranges.push(v1::RangePermission { from, from_bytes, to, to_bytes, read, write });
        }
    }
    (prefixes, ranges)
}

fn role(name: &str, role: &Role, used: Option<Resources>) -> v1::Role {
    let resources =
        |Resources { keys, bytes, leases, watches }| v1::Resources { keys, bytes, leases, watches };
    let &Role { ref keys, operator, observer, backup, lease, quota } = role;
    let (keys, ranges) = permissions(keys);
    let quota = (!quota.is_zero()).then(|| resources(quota));
    v1::Role {
        name: name.to_owned(),
        keys,
        ranges,
        operator,
        observer,
        backup,
        lease,
        quota,
        used: used.map(resources),
    }
}

fn user(name: &str, user: &User) -> v1::User {
    let roles = user.roles.iter().cloned().collect();
    let tokens = user.tokens.keys().cloned().collect();
    v1::User { name: name.to_owned(), roles, tokens }
}

fn tokens(name: &str, user: &User) -> impl Iterator<Item = v1::Token> {
    user.tokens.iter().map(|(sha256, &Token { created_s, expires_s })| v1::Token {
        user: name.to_owned(),
        sha256: sha256.clone(),
        created_s,
        expires_s,
        ..Default::default()
    })
}
