//! Who may do what, as a part of the replicated state.
//!
//! Rights are checked where a command is applied, so they hold on every node from the same entry on. Whoever answers a
//! read checks it by the [`Access`] of the same store.
//!
//! A user has roles. A role has rights over keys: reading and writing, each for those that begin with a prefix. Whoever may
//! write a key may know everything about it but its value. Apart from them, an operator may change the cluster, and an
//! observer may see how it fares; see [`Privilege`].
//!
//! What users make belongs to them: their leases, and the ids of their requests. For anybody but its owner and operators, a
//! lease is as if it did not exist. The id of a new lease is the one thing that tells on it: no two may have the same.
//!
//! A role may have a quota: its users then add nothing to what it covers once that much is there. Whoever else may write the
//! same keys is not bound by it, but what they write counts.
//!
//! Nobody here knows a secret: a user is named by a certificate, or by a token of which only the SHA-256 is kept. Nobody
//! here knows the time either: whoever lets a user in looks whether their token has expired.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::base64_bytes;
use crate::effect::Refusal;
use crate::selection::{KeyRange, joined};

/// The most bytes of all roles and users, as a database file holds them. The same on every node, for ever: nodes that
/// disagreed would diverge.
///
/// 256 KiB: about a thousand users with a token each.
pub const MAX_ACCESS_BYTES: u64 = 256 << 10;

/// What a lease says about its owner: the XXH3-64 of the user's name. The same in every version, for ever.
pub fn owner_id(user: &str) -> u64 {
    XxHash3_64::oneshot(user.as_bytes())
}

/// All roles and users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Access {
    /// Rights are checked. If not, everybody may do everything.
    pub enabled: bool,
    /// The roles by name.
    pub roles: BTreeMap<String, Role>,
    /// The users by name.
    pub users: BTreeMap<String, User>,
}

/// What users with this role may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Role {
    /// Its rights over keys.
    pub keys: Vec<KeyPermission>,
    /// Change the members, the rights and the leader, and do what the other switches allow.
    pub operator: bool,
    /// See the state of the cluster.
    pub observer: bool,
    /// Take backups, which hold all keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup: bool,
    /// Grant leases. Whoever may write a key may do that, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lease: bool,
    /// How much there may be for its users to add to it; 0: as much as they like.
    #[serde(default, skip_serializing_if = "Resources::is_zero")]
    pub quota: Resources,
}

/// What a role can have a quota of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Resources {
    /// The keys that the role may write.
    #[serde(skip_serializing_if = "is_zero")]
    pub keys: u64,
    /// The bytes of these keys and their values.
    #[serde(skip_serializing_if = "is_zero")]
    pub bytes: u64,
    /// The leases of the role's users.
    #[serde(skip_serializing_if = "is_zero")]
    pub leases: u64,
    /// The watches of the role's users, on each node. A node counts them by itself.
    #[serde(skip_serializing_if = "is_zero")]
    pub watches: u64,
}

impl Resources {
    /// Whether there is none of them.
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    /// All of them by name.
    pub const fn parts(self) -> [(&'static str, u64); 4] {
        [("keys", self.keys), ("bytes", self.bytes), ("leases", self.leases), ("watches", self.watches)]
    }
}

/// A right over all keys that begin with a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyPermission {
    /// The prefix. Every key begins with the empty one.
    #[serde(rename = "prefix64", with = "base64_bytes")]
    pub prefix: Bytes,
    /// Read them.
    pub read: bool,
    /// Write and delete them.
    pub write: bool,
}

/// Somebody with roles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// The names of the roles.
    pub roles: BTreeSet<String>,
    /// Their tokens, by the SHA-256 in hexadecimal.
    #[serde(with = "stored_tokens")]
    pub tokens: BTreeMap<String, Token>,
}

/// What is known of a token, in seconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Token {
    /// When it was made; 0: nobody knows.
    pub created_s: u64,
    /// From then on, it names nobody; 0: it does not expire.
    pub expires_s: u64,
}

impl Token {
    /// When it ends, in seconds since 1970.
    pub const fn end_s(&self) -> u64 {
        if self.expires_s == 0 { u64::MAX } else { self.expires_s }
    }
}

/// A change of the roles and users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AccessChange {
    /// Check rights from now on.
    Enable,
    /// Let everybody do everything.
    Disable,
    /// Adds a role, or replaces it.
    SetRole {
        /// Its name.
        name: String,
        /// What it allows.
        role: Role,
    },
    /// Removes a role, also from its users.
    RemoveRole {
        /// Its name.
        name: String,
    },
    /// Adds a user, or replaces their roles. Their tokens stay.
    SetUser {
        /// Their name.
        name: String,
        /// Their roles, which exist.
        roles: BTreeSet<String>,
    },
    /// Removes a user.
    RemoveUser {
        /// Their name.
        name: String,
    },
    /// Adds a token.
    AddToken {
        /// Whose it is.
        user: String,
        /// Its SHA-256, in hexadecimal.
        sha256: String,
        /// [`Token::created_s`]
        #[serde(default, skip_serializing_if = "is_zero")]
        created_s: u64,
        /// [`Token::expires_s`]
        #[serde(default, skip_serializing_if = "is_zero")]
        expires_s: u64,
    },
    /// Removes a token.
    RemoveToken {
        /// Whose it is.
        user: String,
        /// Its SHA-256, in hexadecimal.
        sha256: String,
    },
}

/// What a user may have the right to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Privilege {
    /// Read these keys.
    Read(KeyRange),
    /// Write and delete these keys.
    Write(KeyRange),
    /// Grant leases.
    Lease,
    /// Take backups.
    Backup,
    /// See the state of the cluster.
    Observe,
    /// Change the members, the leader and the rights.
    Operate,
}

impl Access {
    /// Whether a user has a right.
    pub fn has(&self, user: &str, privilege: &Privilege) -> bool {
        let mut roles = self.roles_of(user);
        match privilege {
            Privilege::Read(range) => self.covers(user, |keys| keys.read, range),
            Privilege::Write(range) => self.covers(user, |keys| keys.write, range),
            Privilege::Lease => {
                roles.any(|role| role.operator || role.lease || role.keys.iter().any(|keys| keys.write))
            }
            Privilege::Backup => roles.any(|role| role.operator || role.backup),
            Privilege::Observe => roles.any(|role| role.operator || role.observer),
            Privilege::Operate => roles.any(|role| role.operator),
        }
    }

    /// A right, if a user lacks it.
    pub fn missing_privilege(&self, user: &str, privilege: Privilege) -> Option<Privilege> {
        (!self.has(user, &privilege)).then_some(privilege)
    }

    /// Whether a user has rights of this kind over all keys of a range.
    fn covers(&self, user: &str, is_granted: impl Fn(&KeyPermission) -> bool, range: &KeyRange) -> bool {
        range.is_empty() || self.granted(user, is_granted).iter().any(|granted| granted.covers(range))
    }

    /// The keys over which a user has rights of this kind: ranges in order, none of which touches another one.
    pub(crate) fn granted(&self, user: &str, is_granted: impl Fn(&KeyPermission) -> bool) -> Vec<KeyRange> {
        let permissions = self.roles_of(user).flat_map(|role| &role.keys);
        joined(prefixes(permissions.filter(|keys| is_granted(keys))))
    }

    /// The roles of a user that have a quota, with their names.
    pub fn quotas_of(&self, user: &str) -> impl Iterator<Item = (&str, &Role)> {
        let roles = self.users.get(user).into_iter().flat_map(|user| &user.roles);
        let roles = roles.filter_map(|name| self.roles.get_key_value(name));
        roles.map(|(name, role)| (name.as_str(), role)).filter(|(_, role)| !role.quota.is_zero())
    }

    /// The users who have a role.
    pub fn users_of(&self, role: &str) -> impl Iterator<Item = &str> {
        let has = move |(_, user): &(&String, &User)| user.roles.contains(role);
        self.users.iter().filter(has).map(|(name, _)| name.as_str())
    }

    /// Whether a user may change the cluster.
    pub fn is_operator(&self, user: &str) -> bool {
        self.has(user, &Privilege::Operate)
    }

    /// The users who may change the cluster.
    pub fn operators(&self) -> impl Iterator<Item = (&String, &User)> {
        self.users.iter().filter(|(name, _)| self.is_operator(name))
    }

    /// Whether a user may know all about a key but its value.
    pub fn can_read_metadata(&self, user: &str, key: &Bytes) -> bool {
        let key = KeyRange::only(key);
        self.has(user, &Privilege::Write(key.clone())) || self.has(user, &Privilege::Read(key))
    }

    /// The token with this SHA-256, and whose it is.
    pub fn token(&self, sha256: &str) -> Option<(&str, Token)> {
        self.users.iter().find_map(|(name, user)| Some((name.as_str(), *user.tokens.get(sha256)?)))
    }

    pub(crate) fn roles_of(&self, user: &str) -> impl Iterator<Item = &Role> {
        let roles = self.users.get(user).into_iter().flat_map(|user| &user.roles);
        roles.filter_map(|role| self.roles.get(role))
    }

    /// This with a change.
    ///
    /// # Errors
    /// Why the change is refused.
    pub(crate) fn with(mut self, change: &AccessChange) -> Result<Self, Refusal> {
        let no_user = |name: &String| Refusal::NoUser(name.clone());
        match change {
            AccessChange::Enable => self.enabled = true,
            AccessChange::Disable => self.enabled = false,
            AccessChange::SetRole { name, role } => {
                self.roles.insert(name.clone(), role.clone());
            }
            AccessChange::RemoveRole { name } => {
                self.roles.remove(name).ok_or_else(|| Refusal::NoRole(name.clone()))?;
                self.users.values_mut().for_each(|user| {
                    user.roles.remove(name);
                });
            }
            AccessChange::SetUser { name, roles } => {
                if let Some(missing) = roles.iter().find(|role| !self.roles.contains_key(*role)) {
                    return Err(Refusal::NoRole(missing.clone()));
                }
                self.users.entry(name.clone()).or_default().roles = roles.clone();
            }
            AccessChange::RemoveUser { name } => {
                self.users.remove(name).ok_or_else(|| no_user(name))?;
            }
            &AccessChange::AddToken { ref user, ref sha256, created_s, expires_s } => {
                if self.token(sha256).is_some_and(|(owner, _)| owner != user) {
                    return Err(Refusal::OtherToken);
                }
                let tokens = &mut self.users.get_mut(user).ok_or_else(|| no_user(user))?.tokens;
                tokens.insert(sha256.clone(), Token { created_s, expires_s });
            }
            AccessChange::RemoveToken { user, sha256 } => {
                let tokens = &mut self.users.get_mut(user).ok_or_else(|| no_user(user))?.tokens;
                tokens.remove(sha256).ok_or(Refusal::NoToken)?;
            }
        }
        // Nobody could change the rights back.
        if self.enabled && self.operators().next().is_none() {
            return Err(Refusal::NoOperator);
        }
        Ok(self)
    }
}

impl Role {
    /// The keys that its users may write: ranges in order, none of which touches another one.
    pub(crate) fn writable(&self) -> Vec<KeyRange> {
        joined(prefixes(self.keys.iter().filter(|keys| keys.write)))
    }
}

/// For `skip_serializing_if`.
#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it")]
pub(crate) const fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Tokens as a list in the order of their SHA-256s. A token without dates is stored as its SHA-256 alone.
mod stored_tokens {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Token;

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum RawToken {
        Plain(String),
        Dated(DatedToken),
    }

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct DatedToken {
        sha256: String,
        created_s: u64,
        expires_s: u64,
    }

    pub(crate) fn serialize<S: Serializer>(
        tokens: &BTreeMap<String, Token>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(tokens.iter().map(|(sha256, token)| match (sha256.clone(), *token) {
            (sha256, Token { created_s: 0, expires_s: 0 }) => RawToken::Plain(sha256),
            (sha256, Token { created_s, expires_s }) => {
                RawToken::Dated(DatedToken { sha256, created_s, expires_s })
            }
        }))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<String, Token>, D::Error> {
        let stored = Vec::<RawToken>::deserialize(deserializer)?.into_iter().map(|stored| match stored {
            RawToken::Plain(sha256) => (sha256, Token::default()),
            RawToken::Dated(DatedToken { sha256, created_s, expires_s }) => {
                (sha256, Token { created_s, expires_s })
            }
        });
        Ok(stored.collect())
    }
}

fn prefixes<'r>(permissions: impl Iterator<Item = &'r KeyPermission>) -> Vec<KeyRange> {
    permissions.map(|keys| KeyRange::prefix(&keys.prefix)).collect()
}

#[cfg(test)]
mod tests;
