//! Role-based access control (RBAC), as part of the replicated state.
//!
//! Permissions are checked when a command is applied, so a change takes effect at the same entry on every node. Reads
//! are checked against the [`Access`] of the store that serves them.
//!
//! A user has roles. A role grants read or write permission on key ranges. Write permission on a key also allows
//! reading its metadata, but not its value. In addition, an operator may reconfigure the cluster, and an observer may
//! view its status; see [`Privilege`].
//!
//! Leases and request ids belong to the user who created them. Only its owner and operators may use a lease, unless
//! the cluster uses [`PermissionRules::Etcd`].
//!
//! A role may have a quota: once it is reached, the role's users cannot add to the resources that it covers. Other
//! users who may write the same keys are not limited by the quota, but their writes count towards it.
//!
//! A user authenticates with a certificate, with a token of which only the SHA-256 is stored, or with a password of
//! which only the bcrypt hash is stored. The state machine has no clock, so the node that authenticates a request
//! checks expiry, and the node that needs the space of an expired token removes it.
//!
//! A caller whom an identity provider has authenticated is not a stored user, and gets its roles from [`federation`].

mod change;
pub(crate) mod federation;
mod grants;
mod permission;
mod rate_limit;
mod rules;
mod size;
pub(crate) mod state;
mod subject;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::command::selection::{KeyRange, joined};
pub use change::AccessChange;
use federation::{Federation, SignIn};
pub(crate) use grants::{GrantCache, Grants, KeySet};
pub use permission::KeyPermission;
pub use rate_limit::{LimitedClient, MAX_RATE_LIMITS, RateLimit};
pub use rules::PermissionRules;
pub use subject::{ExternalUser, Subject};

/// The maximum size of all roles and users in a snapshot, without their logins, in bytes. Must never change: nodes with
/// different limits would diverge.
///
/// 256 KiB: about a thousand users with a token each.
pub const MAX_ACCESS_BYTES: u64 = 256 << 10;

/// The administrator's role. Unless a role with this name has been defined otherwise, it allows everything.
pub const ROOT: &str = "root";

static ROOT_ROLE: LazyLock<Role> = LazyLock::new(Role::root);

/// Returns the owner id that a lease stores: the XXH3-64 of the user's name. Must never change between versions.
pub fn owner_id(user: &str) -> u64 {
    XxHash3_64::oneshot(user.as_bytes())
}

/// All roles and users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Access {
    /// Whether auth is enabled. If not, every client may do everything.
    pub enabled: bool,
    /// The roles by name.
    pub roles: BTreeMap<String, Role>,
    /// The users by name.
    pub users: BTreeMap<String, User>,
    /// The logins, keyed by the SHA-256 of their token in hexadecimal.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logins: BTreeMap<String, Login>,
    /// The rules by which permissions are checked.
    #[serde(rename = "etcd_rules", default, skip_serializing_if = "lograft_types::is_default")]
    pub rules: PermissionRules,
    /// How often logins were ended, by user; see [`Self::login_epoch`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logouts: BTreeMap<String, u64>,
    /// The part of [`Self::login_epoch`] that all users share.
    #[serde(default, skip_serializing_if = "lograft_types::is_default")]
    pub base_epoch: u64,
    #[serde(skip)]
    pub(crate) cache: GrantCache,
    /// The rate limits, ordered by client. Those of addresses also apply while auth is disabled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rate_limits: Vec<RateLimit>,
    /// The SHA-256 of each token that [`AccessChange::AddRootToken`] must not add again, even if it was revoked.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub root_tokens: BTreeSet<String>,
    /// The issuers and their bindings. Each change makes a new `Arc`, so its address identifies the contents.
    #[serde(default, skip_serializing_if = "lograft_types::is_default")]
    pub federation: Arc<Federation>,
    /// The logins of people who have signed in through an issuer, keyed by the SHA-256 of their token in hexadecimal.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sign_ins: BTreeMap<String, SignIn>,
}

/// A token that a user has received in exchange for their current password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// The user's name.
    pub user: String,
    /// The expiry time in Unix seconds.
    pub expires_s: u64,
}

/// A set of permissions that can be granted to users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Role {
    /// The role's permissions on keys.
    pub keys: Vec<KeyPermission>,
    /// Allows changing membership, auth settings and the leader. Implies `observer`, `backup` and `lease`.
    pub operator: bool,
    /// Allows viewing the cluster's status.
    pub observer: bool,
    /// Allows taking backups, which contain all keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup: bool,
    /// Allows granting leases. Write permission on any key implies this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lease: bool,
    /// The resource limits for the role's users; 0 means unlimited.
    #[serde(default, skip_serializing_if = "Resources::is_zero")]
    pub quota: Resources,
}

/// Amounts of the resources that a role's quota can limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Resources {
    /// The number of keys that the role may write.
    #[serde(skip_serializing_if = "lograft_types::is_default")]
    pub keys: u64,
    /// The bytes of keys and values that the role may write.
    #[serde(skip_serializing_if = "lograft_types::is_default")]
    pub bytes: u64,
    /// The number of leases owned by the role's users.
    #[serde(skip_serializing_if = "lograft_types::is_default")]
    pub leases: u64,
    /// The number of watches of the role's users. Each node counts its own.
    #[serde(skip_serializing_if = "lograft_types::is_default")]
    pub watches: u64,
}

impl Resources {
    /// Whether all amounts are 0.
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    /// Returns each amount with the name of its resource.
    pub const fn parts(self) -> [(&'static str, u64); 4] {
        [("keys", self.keys), ("bytes", self.bytes), ("leases", self.leases), ("watches", self.watches)]
    }
}

/// A user's roles and credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// The names of the roles.
    pub roles: BTreeSet<String>,
    /// The user's tokens, keyed by their SHA-256 in hexadecimal.
    #[serde(with = "stored_tokens")]
    pub tokens: BTreeMap<String, Token>,
    /// The bcrypt hash of the user's password, such as `$2a$10$…`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
}

impl User {
    /// Identifies the current password: the XXH3-64 of its salted hash. Must never change between versions.
    pub fn password_id(&self) -> Option<u64> {
        self.password.as_ref().map(|hash| XxHash3_64::oneshot(hash.as_bytes()))
    }
}

/// The creation and expiry times of a token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Token {
    /// The creation time in Unix seconds; 0 if unknown.
    pub created_s: u64,
    /// The expiry time in Unix seconds; 0 if the token never expires.
    pub expires_s: u64,
}

impl Token {
    /// Returns the expiry time in Unix seconds, or `u64::MAX` if the token never expires.
    pub const fn end_s(&self) -> u64 {
        if self.expires_s == 0 { u64::MAX } else { self.expires_s }
    }
}

/// An action that requires permission.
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
    /// View the cluster's status.
    Observe,
    /// Change membership, the leader and auth settings.
    Operate,
}

impl Access {
    /// A number that grows whenever a login of the user is ended on purpose. While it stays the same, a login can have
    /// left [`Self::logins`] only by expiry or eviction.
    pub fn login_epoch(&self, user: &str) -> u64 {
        self.base_epoch.saturating_add(self.logouts.get(user).copied().unwrap_or(0))
    }

    /// Whether the states differ at most in rate limits, and in logins that were stored, have expired or were evicted.
    pub fn has_same_permissions(&self, other: &Self) -> bool {
        let Self {
            enabled,
            roles,
            users,
            logins: _,
            rules,
            logouts,
            base_epoch,
            cache: _,
            rate_limits: _,
            root_tokens: _,
            federation,
            sign_ins: _,
        } = self;
        (*enabled, *rules, *base_epoch) == (other.enabled, other.rules, other.base_epoch)
            && (roles, users, logouts, federation)
                == (&other.roles, &other.users, &other.logouts, &other.federation)
    }

    /// Whether the user holds the privilege.
    pub fn has(&self, user: &Subject<'_>, privilege: &Privilege) -> bool {
        let grants = self.grants(user);
        match privilege {
            Privilege::Read(range) => grants.readable.covers(range),
            Privilege::Write(range) => grants.writable.covers(range),
            Privilege::Lease => {
                self.rules == PermissionRules::Etcd
                    || grants.operator
                    || grants.lease
                    || grants.writable.has_ranges()
            }
            Privilege::Backup => grants.operator || grants.backup,
            Privilege::Observe => grants.operator || grants.observer,
            Privilege::Operate => grants.operator,
        }
    }

    /// Returns `privilege` if the user lacks it.
    pub fn missing_privilege(&self, user: &Subject<'_>, privilege: Privilege) -> Option<Privilege> {
        (!self.has(user, &privilege)).then_some(privilege)
    }

    /// The roles of a user that have a quota, with their names.
    pub fn quotas_of(&self, user: &Subject<'_>) -> impl Iterator<Item = (&str, &Role)> + use<'_> {
        let names = self.grants(user).quota_roles.clone();
        let roles = names.into_iter().filter_map(|name| self.roles.get_key_value(&name));
        roles.map(|(name, role)| (name.as_str(), role))
    }

    /// The local users who have a role.
    pub fn users_of(&self, role: &str) -> impl Iterator<Item = &str> {
        let has = move |(_, user): &(&String, &User)| user.roles.contains(role);
        self.users.iter().filter(has).map(|(name, _)| name.as_str())
    }

    /// Whether the user has an operator role.
    pub fn is_operator(&self, user: &Subject<'_>) -> bool {
        self.has(user, &Privilege::Operate)
    }

    /// Returns the local users who have an operator role.
    pub fn operators(&self) -> impl Iterator<Item = (&String, &User)> {
        // `is_operator` would compute the grants of every user.
        self.users.iter().filter(|(name, _)| self.roles_of(&name.as_str().into()).any(|role| role.operator))
    }

    /// Whether the user may read a key's metadata (everything but its value).
    pub fn can_read_metadata(&self, user: &Subject<'_>, key: &Bytes) -> bool {
        self.reveals_metadata(&self.grants(user), key)
    }

    /// Whether the grants allow reading the metadata of a key.
    pub(crate) fn reveals_metadata(&self, grants: &Grants, key: &[u8]) -> bool {
        grants.readable.contains(key)
            || (self.rules == PermissionRules::Lograft && grants.writable.contains(key))
    }

    /// Looks up a token by its SHA-256, and returns its owner's name with it.
    pub fn token(&self, sha256: &str) -> Option<(&str, Token)> {
        self.users.iter().find_map(|(name, user)| Some((name.as_str(), *user.tokens.get(sha256)?)))
    }

    /// Returns the roles of a user; none if there is no such user.
    pub fn roles_of<'a>(&'a self, user: &'a Subject<'_>) -> impl Iterator<Item = &'a Role> {
        let names = match user {
            Subject::Local(name) => self.users.get(&**name).map(|user| &user.roles),
            Subject::External(user) => Some(&user.roles),
        };
        names.into_iter().flatten().filter_map(|role| self.role(role))
    }

    /// Returns a role, including [`ROOT`] if that is not defined.
    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name).or_else(|| (name == ROOT).then(|| &*ROOT_ROLE))
    }
}

impl Role {
    /// Returns a role that allows everything.
    pub fn root() -> Self {
        Self { keys: vec![KeyPermission::for_prefix("", true, true)], operator: true, ..Self::default() }
    }

    /// Whether the role has all permissions of [`Self::root`].
    pub fn allows_everything(&self) -> bool {
        self.operator && self.keys.contains(&ROOT_ROLE.keys[0])
    }

    /// Returns the keys that the role may write, as sorted, non-adjacent ranges.
    pub(crate) fn writable(&self) -> Vec<KeyRange> {
        joined(ranges(self.keys.iter().filter(|keys| keys.write)))
    }
}

/// Tokens as a list in the order of their SHA-256s. A token without dates is stored as its SHA-256 alone.
mod stored_tokens {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Token;

    #[derive(Serialize, Deserialize)]
    #[serde(untagged, deny_unknown_fields)]
    enum RawToken {
        Plain(String),
        Dated { sha256: String, created_s: u64, expires_s: u64 },
    }

    impl RawToken {
        fn new(sha256: &str, token: Token) -> Self {
            match (sha256.to_owned(), token) {
                (sha256, Token { created_s: 0, expires_s: 0 }) => Self::Plain(sha256),
                (sha256, Token { created_s, expires_s }) => Self::Dated { sha256, created_s, expires_s },
            }
        }
    }

    /// The size of a token in the list, with its comma.
    pub(super) fn size_bytes(sha256: &str, token: Token) -> u64 {
        let json = serde_json::to_vec(&RawToken::new(sha256, token)).expect("a token should be serializable");
        json.len() as u64 + 1
    }

    pub(crate) fn serialize<S: Serializer>(
        tokens: &BTreeMap<String, Token>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(tokens.iter().map(|(sha256, token)| RawToken::new(sha256, *token)))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<String, Token>, D::Error> {
        let stored = Vec::<RawToken>::deserialize(deserializer)?.into_iter().map(|stored| match stored {
            RawToken::Plain(sha256) => (sha256, Token::default()),
            RawToken::Dated { sha256, created_s, expires_s } => (sha256, Token { created_s, expires_s }),
        });
        Ok(stored.collect())
    }
}

fn ranges<'r>(permissions: impl Iterator<Item = &'r KeyPermission>) -> Vec<KeyRange> {
    permissions.map(|keys| keys.range.clone()).collect()
}

#[cfg(test)]
mod tests;
