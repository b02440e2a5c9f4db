//! Changes of the roles and users.

use std::collections::BTreeSet;

use lograft_types::level::{self, Feature};
use serde::{Deserialize, Serialize};

use super::federation::FederationChange;
use super::{
    Access, KeyPermission, LimitedClient, Login, PermissionRules, ROOT, RateLimit, Role, Token, User,
};
use crate::command::effect::Refusal;
use crate::command::selection::KeyRange;

/// A login beyond these limits replaces the one that expires first. They must never change: nodes would diverge.
const MAX_LOGINS: usize = 2048;
const MAX_LOGINS_PER_USER: usize = 1024;
const MAX_LOGINS_PER_USER_AT_BASE: usize = 64;

/// A change of the roles and users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AccessChange {
    /// Enables auth.
    Enable,
    /// Disables auth: every client may do everything.
    Disable,
    /// Adds a role, or replaces it.
    SetRole {
        /// The role's name.
        name: String,
        /// The role's permissions and quota.
        role: Role,
    },
    /// Removes a role, also from its users and bindings.
    RemoveRole {
        /// The role's name.
        name: String,
    },
    /// Adds a user, or replaces an existing user's roles and keeps their tokens.
    SetUser {
        /// The user's name.
        name: String,
        /// The user's roles, all of which must exist.
        roles: BTreeSet<String>,
    },
    /// Removes a user, with their rate limit.
    RemoveUser {
        /// The user's name.
        name: String,
    },
    /// Adds a token.
    AddToken {
        /// The user who owns the token.
        user: String,
        /// The token's SHA-256, in hexadecimal.
        sha256: String,
        /// The creation time in Unix seconds; 0 if unknown.
        #[serde(default, skip_serializing_if = "lograft_types::is_default")]
        created_s: u64,
        /// The expiry time in Unix seconds; 0 if the token never expires.
        #[serde(default, skip_serializing_if = "lograft_types::is_default")]
        expires_s: u64,
    },
    /// Removes a token.
    RemoveToken {
        /// The user who owns the token.
        user: String,
        /// The token's SHA-256, in hexadecimal.
        sha256: String,
    },
    /// Adds a user without roles. The name must be new.
    AddUser {
        /// The user's name.
        name: String,
        /// See [`User::password`].
        password: Option<String>,
    },
    /// Sets or removes a user's password, and ends their logins.
    SetPassword {
        /// The user's name.
        user: String,
        /// See [`User::password`].
        password: Option<String>,
    },
    /// Gives a user one more role.
    GrantRole {
        /// The user's name.
        user: String,
        /// The role's name.
        role: String,
    },
    /// Takes a role from a user who has it.
    RevokeRole {
        /// The user's name.
        user: String,
        /// The role's name.
        role: String,
    },
    /// Adds a role without permissions, or [`ROOT`] with all. The name must be new.
    AddRole {
        /// The role's name.
        name: String,
    },
    /// Adds a permission to a role, in place of those with the same range.
    GrantPermission {
        /// The role's name.
        role: String,
        /// The permission.
        keys: KeyPermission,
    },
    /// Removes a role's permissions on exactly one range.
    RevokePermission {
        /// The role's name.
        role: String,
        /// The permission, of which only the range counts.
        keys: KeyPermission,
    },
    /// Adds or extends a login, and removes the expired ones. A user may propose this for themselves.
    Login {
        /// The SHA-256 of the login's token, in hexadecimal.
        sha256: String,
        /// The user and the expiry time.
        login: Login,
        /// The current time in Unix seconds.
        now_s: u64,
        /// The latest [`Access::login_epoch`] in which the login is known to have been valid.
        #[serde(default, skip_serializing_if = "lograft_types::is_default")]
        epoch: u64,
    },
    /// Ends a login for good. Its user may propose this.
    Logout {
        /// The user's name.
        user: String,
        /// The SHA-256 of the login's token, in hexadecimal.
        sha256: String,
    },
    /// Sets [`Access::rules`].
    #[serde(rename = "etcd_rules")]
    SetRules(PermissionRules),
    /// Adds a client's rate limit, or replaces it. A local user must exist.
    SetRateLimit(RateLimit),
    /// Removes a client's rate limit.
    RemoveRateLimit(LimitedClient),
    /// Gives a token and the role [`ROOT`] to the user of that name, unless any user has the token, and enables auth.
    /// Does nothing for one of the [`Access::root_tokens`].
    AddRootToken {
        /// The token's SHA-256, in hexadecimal.
        sha256: String,
        /// The creation time in Unix seconds.
        created_s: u64,
    },
    /// Replaces a user's password like [`Self::SetPassword`], if it is still the one that they have proved to know. A
    /// user may propose this for themselves.
    ChangePassword {
        /// The user's name.
        user: String,
        /// The [`User::password_id`] of the old password.
        replaces: u64,
        /// See [`User::password`].
        password: String,
    },
    /// Changes the issuers, the bindings, or the sign-ins.
    Federation(FederationChange),
}

impl Access {
    /// Returns the roles and users with `change` applied.
    ///
    /// # Errors
    /// Fails if the change names something unknown, adds what exists, or would leave auth enabled without an operator.
    pub fn with(self, change: &AccessChange) -> Result<Self, Refusal> {
        self.with_at(change, level::CURRENT)
    }

    /// Like [`Self::with`], by the rules of a feature level.
    pub(crate) fn with_at(mut self, change: &AccessChange, feature_level: u32) -> Result<Self, Refusal> {
        let has_logouts = Feature::Logout.is_enabled_at(feature_level);
        match change {
            AccessChange::Enable => self.enabled = true,
            AccessChange::Disable => {
                self.enabled = false;
                self.logins.clear();
                self.sign_ins.clear();
                if has_logouts && self.users.values().any(|user| user.password.is_some()) {
                    self.base_epoch += 1;
                }
            }
            AccessChange::SetRole { name, role } => {
                self.roles.insert(name.clone(), role.clone());
            }
            AccessChange::RemoveRole { name } => {
                self.roles.remove(name).ok_or_else(|| Refusal::NoRole(name.clone()))?;
                self.users.values_mut().for_each(|user| {
                    user.roles.remove(name);
                });
                self.unbind_role(name);
            }
            AccessChange::SetUser { name, roles } => {
                self.check_local_name(name)?;
                if let Some(missing) = roles.iter().find(|role| self.role(role).is_none()) {
                    return Err(Refusal::NoRole(missing.clone()));
                }
                self.users.entry(name.clone()).or_default().roles = roles.clone();
            }
            AccessChange::RemoveUser { name } => {
                let removed = self.users.remove(name).ok_or_else(|| Refusal::NoUser(name.clone()))?;
                self.remove_rate_limit(&LimitedClient::User(name.clone()));
                // A later user of this name must not start in an earlier epoch.
                self.base_epoch += self.logouts.remove(name).unwrap_or(0);
                if has_logouts && removed.password.is_some() {
                    self.base_epoch += 1;
                }
                self.logins.retain(|_, login| login.user != *name);
            }
            &AccessChange::AddToken { ref user, ref sha256, created_s, expires_s } => {
                if self.token(sha256).is_some_and(|(owner, _)| owner != user) {
                    return Err(Refusal::OtherToken);
                }
                let tokens = &mut self.user_mut(user)?.tokens;
                tokens.insert(sha256.clone(), Token { created_s, expires_s });
            }
            AccessChange::RemoveToken { user, sha256 } => {
                let tokens = &mut self.user_mut(user)?.tokens;
                tokens.remove(sha256).ok_or(Refusal::NoToken)?;
            }
            AccessChange::AddUser { name, password } => {
                self.check_local_name(name)?;
                if self
                    .users
                    .insert(name.clone(), User { password: password.clone(), ..User::default() })
                    .is_some()
                {
                    return Err(Refusal::UserExists(name.clone()));
                }
            }
            AccessChange::SetPassword { user, password } => {
                self.set_password(user, password.clone(), has_logouts)?
            }
            AccessChange::ChangePassword { user, replaces, password } => {
                if self.user_mut(user)?.password_id() != Some(*replaces) {
                    return Err(Refusal::Forbidden);
                }
                self.set_password(user, Some(password.clone()), has_logouts)?;
            }
            AccessChange::Federation(change) => self.change_federation(change)?,
            AccessChange::GrantRole { user, role } => {
                self.user_mut(user)?.roles.insert(role.clone());
                self.role(role).ok_or_else(|| Refusal::NoRole(role.clone()))?;
            }
            AccessChange::RevokeRole { user, role } => {
                self.user_mut(user)?.roles.take(role).ok_or(Refusal::RoleNotGranted)?;
            }
            AccessChange::AddRole { name } => {
                if self.roles.insert(name.clone(), self.role(name).cloned().unwrap_or_default()).is_some() {
                    return Err(Refusal::RoleExists(name.clone()));
                }
            }
            AccessChange::GrantPermission { role, keys } => {
                if let Some(granted) = self.permissions_mut(role, &keys.range)? {
                    granted.retain(|other| other.range != keys.range);
                    granted.push(keys.clone());
                }
            }
            AccessChange::RevokePermission { role, keys } => {
                if let Some(granted) = self.permissions_mut(role, &keys.range)?
                    && granted.extract_if(.., |other| other.range == keys.range).count() == 0
                {
                    return Err(Refusal::PermissionNotGranted);
                }
            }
            AccessChange::AddRootToken { sha256, created_s } => self.add_root_token(sha256, *created_s),
            AccessChange::SetRateLimit(limit) => self.set_rate_limit(limit)?,
            AccessChange::RemoveRateLimit(client) => {
                self.remove_rate_limit(client).ok_or(Refusal::NoRateLimit)?;
            }
            AccessChange::SetRules(rules) => self.rules = *rules,
            AccessChange::Login { sha256, login, now_s, epoch } => {
                if !self.logins.contains_key(sha256) && *epoch != self.login_epoch(&login.user) {
                    return Err(Refusal::Unauthenticated);
                }
                let max_per_user =
                    if has_logouts { MAX_LOGINS_PER_USER } else { MAX_LOGINS_PER_USER_AT_BASE };
                self.log_in(sha256, login, *now_s, max_per_user)?;
            }
            AccessChange::Logout { user, sha256 } => {
                self.user_mut(user)?;
                self.logins.remove(sha256);
                *self.logouts.entry(user.clone()).or_default() += 1;
            }
        }
        // Without an operator, the auth settings could never be changed again.
        if self.enabled && self.operators().next().is_none() {
            return Err(Refusal::NoOperator);
        }
        Ok(self)
    }

    fn set_password(
        &mut self,
        user: &str,
        password: Option<String>,
        has_logouts: bool,
    ) -> Result<(), Refusal> {
        let replaced = std::mem::replace(&mut self.user_mut(user)?.password, password);
        if has_logouts && replaced.is_some() {
            *self.logouts.entry(user.to_owned()).or_default() += 1;
        }
        self.logins.retain(|_, login| login.user != user);
        Ok(())
    }

    fn add_root_token(&mut self, sha256: &str, created_s: u64) {
        let is_new = self.root_tokens.insert(sha256.to_owned());
        if !is_new {
            return;
        }
        if self.token(sha256).is_none() {
            let root = self.users.entry(ROOT.to_owned()).or_default();
            root.roles.insert(ROOT.to_owned());
            root.tokens.insert(sha256.to_owned(), Token { created_s, expires_s: 0 });
        }
        self.enabled = true;
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, Refusal> {
        self.users.get_mut(name).ok_or_else(|| Refusal::NoUser(name.to_owned()))
    }

    /// Returns the permissions of a role, to change those on `range`; `None` if that would restrict [`ROOT`].
    fn permissions_mut(
        &mut self,
        name: &str,
        range: &KeyRange,
    ) -> Result<Option<&mut Vec<KeyPermission>>, Refusal> {
        let role = self.roles.get_mut(name).ok_or_else(|| Refusal::NoRole(name.to_owned()))?;
        let is_fixed = name == ROOT && role.allows_everything() && *range == KeyRange::default();
        Ok((!is_fixed).then_some(&mut role.keys))
    }

    fn log_in(
        &mut self,
        sha256: &str,
        login: &Login,
        now_s: u64,
        max_per_user: usize,
    ) -> Result<(), Refusal> {
        // While auth is disabled, nothing has checked that the password is still the same.
        if !self.enabled {
            return Err(Refusal::Unauthenticated);
        }
        self.logins.retain(|other, login| other != sha256 && login.expires_s > now_s);
        for (max, user) in [(max_per_user, Some(&login.user)), (MAX_LOGINS, None)] {
            let counted = self.logins.iter().filter(|(_, login)| user.is_none_or(|user| login.user == *user));
            if counted.clone().count() >= max
                && let Some((first, _)) = counted.min_by_key(|(_, login)| login.expires_s)
            {
                self.logins.remove(&first.clone());
            }
        }
        self.logins.insert(sha256.to_owned(), login.clone());
        Ok(())
    }
}
