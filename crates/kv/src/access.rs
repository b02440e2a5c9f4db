//! Who may do what, as a part of the replicated state.
//!
//! Rights are checked where a command is applied, so they hold on every node from the same entry on. Whoever answers a
//! read checks it by the [`Access`] of the same store.
//!
//! A user has roles. A role has rights over keys: reading and writing, each for those that begin with a prefix. Whoever may
//! write a key may know everything about it but its value. Apart from them, an operator may change the cluster, and an
//! observer may see how it fares; see [`Right`].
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
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::{LeaseId, level, mark};
use serde::{Deserialize, Serialize};
use twox_hash::{XxHash3_64, XxHash3_128};

use super::effect::Refusal;
use super::lines::{BorrowedLine, Line};
use super::quota::{Quotas, Resources};
use super::txn::{Compared, Op, Operand, Txn};
use super::{Command, KeyRange, Lease, Signer, Store, base64_bytes};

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
    pub keys: Vec<KeyRight>,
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
    #[serde(default, skip_serializing_if = "Resources::is_nothing")]
    pub quota: Resources,
}

/// A right over all keys that begin with a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyRight {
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
pub enum Right {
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
    pub fn has(&self, user: &str, right: &Right) -> bool {
        let mut roles = self.roles_of(user);
        match right {
            Right::Read(range) => self.covers(user, |keys| keys.read, range),
            Right::Write(range) => self.covers(user, |keys| keys.write, range),
            Right::Lease => {
                roles.any(|role| role.operator || role.lease || role.keys.iter().any(|keys| keys.write))
            }
            Right::Backup => roles.any(|role| role.operator || role.backup),
            Right::Observe => roles.any(|role| role.operator || role.observer),
            Right::Operate => roles.any(|role| role.operator),
        }
    }

    /// A right, if a user lacks it.
    pub fn lacks(&self, user: &str, right: Right) -> Option<Right> {
        (!self.has(user, &right)).then_some(right)
    }

    /// The right that a user lacks who may write no key at all, if this is a transaction. To delete an empty range needs no
    /// other right, and would let everybody fill the log. Entries that are in the log already are not judged by this.
    pub fn lacks_any_write(&self, user: &str, command: &Command) -> Option<Right> {
        let command = if let Command::Once(_, command) = command { command } else { command };
        let writes = || self.roles_of(user).flat_map(|role| &role.keys).any(|keys| keys.write);
        (matches!(command, Command::Txn(_)) && !writes()).then(|| Right::Write(KeyRange::default()))
    }

    /// Whether a user has rights of this kind over all keys of a range.
    fn covers(&self, user: &str, is_granted: impl Fn(&KeyRight) -> bool, range: &KeyRange) -> bool {
        range.is_empty() || self.granted(user, is_granted).iter().any(|granted| granted.covers(range))
    }

    /// The keys over which a user has rights of this kind: ranges in order, none of which touches another one.
    fn granted(&self, user: &str, is_granted: impl Fn(&KeyRight) -> bool) -> Vec<KeyRange> {
        let rights = self.roles_of(user).flat_map(|role| &role.keys);
        joined(prefixes(rights.filter(|keys| is_granted(keys))))
    }

    /// The roles of a user that have a quota, with their names.
    pub fn quotas_of(&self, user: &str) -> impl Iterator<Item = (&str, &Role)> {
        let roles = self.users.get(user).into_iter().flat_map(|user| &user.roles);
        let roles = roles.filter_map(|name| self.roles.get_key_value(name));
        roles.map(|(name, role)| (name.as_str(), role)).filter(|(_, role)| !role.quota.is_nothing())
    }

    /// The users who have a role.
    pub fn users_of(&self, role: &str) -> impl Iterator<Item = &str> {
        let has = move |(_, user): &(&String, &User)| user.roles.contains(role);
        self.users.iter().filter(has).map(|(name, _)| name.as_str())
    }

    /// Whether a user may change the cluster.
    pub fn is_operator(&self, user: &str) -> bool {
        self.has(user, &Right::Operate)
    }

    /// The users who may change the cluster.
    pub fn operators(&self) -> impl Iterator<Item = (&String, &User)> {
        self.users.iter().filter(|(name, _)| self.is_operator(name))
    }

    /// Whether a user may know all about a key but its value.
    pub fn knows(&self, user: &str, key: &Bytes) -> bool {
        let key = KeyRange::only(key);
        self.has(user, &Right::Write(key.clone())) || self.has(user, &Right::Read(key))
    }

    /// The token with this SHA-256, and whose it is.
    pub fn token(&self, sha256: &str) -> Option<(&str, Token)> {
        self.users.iter().find_map(|(name, user)| Some((name.as_str(), *user.tokens.get(sha256)?)))
    }

    /// Whether this is a user, who still has the token that has named them.
    fn knows_signer(&self, signer: &Signer) -> bool {
        let Some(user) = self.users.get(signer.user()) else { return false };
        match signer {
            Signer::User(_) => true,
            Signer::Token { token, .. } => {
                let mut from = user.tokens.range::<str, _>((Bound::Included(&**token), Bound::Unbounded));
                from.next().is_some_and(|(sha256, _)| sha256.starts_with(token))
            }
        }
    }

    fn roles_of(&self, user: &str) -> impl Iterator<Item = &Role> {
        let roles = self.users.get(user).into_iter().flat_map(|user| &user.roles);
        roles.filter_map(|role| self.roles.get(role))
    }

    /// The feature level that a reader of it needs; 0 if that of the first version with rights is enough.
    fn needed_level(&self) -> u32 {
        let has_dates = |user: &User| user.tokens.values().any(|token| *token != Token::default());
        let of_users = if self.users.values().any(has_dates) { level::RIGHTS } else { 0 };
        self.roles.values().map(Role::needed_level).fold(of_users, u32::max)
    }

    /// This with a change.
    ///
    /// # Errors
    /// Why the change is refused.
    fn with(mut self, change: &AccessChange) -> Result<Self, Refusal> {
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
    pub(super) fn writable(&self) -> Vec<KeyRange> {
        joined(prefixes(self.keys.iter().filter(|keys| keys.write)))
    }

    /// The feature level that a reader of it needs; 0 if that of the first version with rights is enough.
    fn needed_level(&self) -> u32 {
        match self {
            _ if !self.quota.is_nothing() => level::QUOTA,
            Self { backup: true, .. } | Self { lease: true, .. } => level::RIGHTS,
            _ => 0,
        }
    }
}

impl AccessChange {
    /// The feature level that all members need; 0 if that of the first version with rights is enough.
    pub fn needed_level(&self) -> u32 {
        match self {
            Self::AddToken { created_s, expires_s, .. } if *created_s > 0 || *expires_s > 0 => level::RIGHTS,
            Self::SetRole { role, .. } => role.needed_level(),
            Self::Enable
            | Self::Disable
            | Self::RemoveRole { .. }
            | Self::SetUser { .. }
            | Self::RemoveUser { .. }
            | Self::AddToken { .. }
            | Self::RemoveToken { .. } => 0,
        }
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it")]
pub(super) const fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Tokens as a list in the order of their SHA-256s. One without dates is only that, as in versions that knew no dates.
mod stored_tokens {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Token;

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Stored {
        Plain(String),
        Dated(Dated),
    }

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Dated {
        sha256: String,
        created_s: u64,
        expires_s: u64,
    }

    pub(super) fn serialize<S: Serializer>(
        tokens: &BTreeMap<String, Token>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(tokens.iter().map(|(sha256, token)| match (sha256.clone(), *token) {
            (sha256, Token { created_s: 0, expires_s: 0 }) => Stored::Plain(sha256),
            (sha256, Token { created_s, expires_s }) => Stored::Dated(Dated { sha256, created_s, expires_s }),
        }))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<String, Token>, D::Error> {
        let stored = Vec::<Stored>::deserialize(deserializer)?.into_iter().map(|stored| match stored {
            Stored::Plain(sha256) => (sha256, Token::default()),
            Stored::Dated(Dated { sha256, created_s, expires_s }) => (sha256, Token { created_s, expires_s }),
        });
        Ok(stored.collect())
    }
}

fn prefixes<'r>(rights: impl Iterator<Item = &'r KeyRight>) -> Vec<KeyRange> {
    rights.map(|keys| KeyRange::prefix(&keys.prefix)).collect()
}

/// The keys of all these ranges: ranges in order, none of which touches another one.
pub(super) fn joined(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_unstable_by(|one, other| one.start.cmp(&other.start));
    ranges.dedup_by(|next, range| {
        let is_joined = range.end.as_ref().is_none_or(|end| next.start <= *end);
        if is_joined {
            range.end = range.end.take().zip(next.end.take()).map(|(end, other)| end.max(other));
        }
        is_joined
    });
    ranges
}

/// Whether one of these ranges, which are in order, contains a key.
pub(super) fn contains(ranges: &[KeyRange], key: &[u8]) -> bool {
    let after = ranges.partition_point(|range| *range.start <= *key);
    after.checked_sub(1).is_some_and(|at| ranges[at].contains(key))
}

/// The access of a store. Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub(super) struct Guard {
    access: Arc<Access>,
    /// Of its line; 0 if there is none.
    hash: u128,
    /// At most [`MAX_ACCESS_BYTES`], unless it is refused.
    size_bytes: u32,
    /// See [`Access::needed_level`].
    needed_level: u32,
    quotas: Arc<Quotas>,
}

impl Guard {
    pub(super) fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    pub(super) const fn access(&self) -> &Arc<Access> {
        &self.access
    }

    pub(super) const fn hash(&self) -> u128 {
        self.hash
    }

    pub(super) const fn size_bytes(&self) -> u64 {
        self.size_bytes as u64
    }

    pub(super) const fn needed_level(&self) -> u32 {
        self.needed_level
    }

    /// What its line says, if it has one: a store without any roles and users has none.
    pub(super) fn line(&self) -> Option<&Access> {
        (*self.access != Access::default()).then_some(&*self.access)
    }

    pub(super) fn new(access: Access) -> Self {
        let needed_level = access.needed_level();
        let quotas = Arc::new(Quotas::of(&access));
        let mut guard = Self { access: Arc::new(access), hash: 0, size_bytes: 0, needed_level, quotas };
        if let Some(access) = guard.line() {
            let (line, mut bytes): (BorrowedLine<'_>, _) = (Line::Access(access), Vec::new());
            line.append_to(&mut bytes);
            guard.hash = XxHash3_128::oneshot(&bytes);
            guard.size_bytes = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        }
        guard
    }

    /// This with a change.
    ///
    /// # Errors
    /// Why the change is refused.
    pub(super) fn changed(&self, change: &AccessChange) -> Result<Self, Refusal> {
        let changed = Self::new(Access::clone(&self.access).with(change)?);
        if changed.size_bytes() > MAX_ACCESS_BYTES { Err(Refusal::AccessFull) } else { Ok(changed) }
    }
}

impl Store {
    /// Who may do what, if that is checked.
    pub fn guard(&self) -> Option<&Arc<Access>> {
        Some(self.access()).filter(|access| access.enabled)
    }

    /// All roles and users.
    pub fn access(&self) -> &Arc<Access> {
        self.beside().guard.access()
    }

    /// Whether a lease is there for this user: it is nobody's or theirs, they are an operator, or rights are not checked.
    /// `None`: nobody was named.
    pub fn may_use(&self, user: Option<&str>, lease: &Lease) -> bool {
        let Some(access) = self.guard() else { return true };
        let is_theirs = |user| lease.owner == owner_id(user) || access.is_operator(user);
        lease.owner == 0 || user.is_some_and(is_theirs)
    }

    /// The leases after an id that are there for this user, in order: see [`Self::may_use`].
    pub fn leases_for(&self, user: Option<&str>, after: LeaseId) -> impl Iterator<Item = (LeaseId, &Lease)> {
        let own = user.map(owner_id);
        let has_all = self.guard().is_none_or(|access| user.is_some_and(|user| access.is_operator(user)));
        self.leases_after(after)
            .filter(move |(_, lease)| has_all || lease.owner == 0 || Some(lease.owner) == own)
    }

    /// A lease, if it exists for this user: see [`Self::may_use`].
    pub fn lease_for(&self, user: Option<&str>, id: LeaseId) -> Option<&Lease> {
        self.lease(id).filter(|lease| self.may_use(user, lease))
    }

    /// Whether a user may keep a lease alive: they may write all keys that are attached to it. For a lease of nobody, one key
    /// is enough. Otherwise, anybody could end it by attaching a key of their own.
    pub fn may_keep_alive(&self, user: &str, lease: LeaseId) -> bool {
        let writable = self.access().granted(user, |keys| keys.write);
        let is_nobodys = self.lease(lease).is_some_and(|lease| lease.owner == 0);
        if is_nobodys && self.attached_keys(lease).any(|key| contains(&writable, key)) {
            return true;
        }
        self.attached_keys(lease).all(|key| contains(&writable, key))
    }

    /// Whether a user may know all keys that are attached to a lease, but not their values.
    pub fn knows_keys_of(&self, user: &str, lease: LeaseId) -> bool {
        let known = self.access().granted(user, |keys| keys.read || keys.write);
        self.attached_keys(lease).all(|key| contains(&known, key))
    }

    /// Whether a user may attach keys to a lease that is there for them. One of nobody has holders, too: they must be allowed
    /// to write its first key.
    pub(super) fn may_attach(&self, user: Option<&str>, lease: &Lease, id: LeaseId) -> bool {
        let is_guarded = lease.owner == 0 && self.feature_level() >= level::RIGHTS;
        let (Some(access), Some(user)) = (self.guard().filter(|_| is_guarded), user) else { return true };
        let writes = |key| access.has(user, &Right::Write(KeyRange::only(&Bytes::copy_from_slice(key))));
        access.is_operator(user) || self.attached_keys(id).next().is_none_or(writes)
    }

    /// Why a command must not be carried out for this user, if there is a reason. `None`: nobody was named.
    pub(super) fn forbids(&self, signer: Option<&Signer>, command: &Command) -> Option<Refusal> {
        let access = self.guard()?;
        if command.is_of_leader() && signer.is_none() {
            return None;
        }
        let Some(user) = signer.filter(|signer| access.knows_signer(signer)).map(Signer::user) else {
            mark!(NobodyRefused);
            return Some(Refusal::Nobody);
        };
        let has_keys = match command {
            Command::Revoke { lease, .. } if self.lease_for(Some(user), *lease).is_none() => {
                return Some(Refusal::NoLease(*lease));
            }
            Command::Revoke { lease, .. } => {
                let writable = access.granted(user, |keys| keys.write);
                self.attached_keys(*lease).all(|key| contains(&writable, key))
            }
            _ => true,
        };
        if has_keys && access.lacks_for(user, command, self.feature_level()).is_none() {
            return None;
        }
        mark!(RightMissing);
        Some(Refusal::Forbidden)
    }
}

impl Access {
    /// The first right that a user lacks for a command, as far as the rights alone tell: a lease may have keys that they may not
    /// write. `level`: the feature level that is in force.
    ///
    /// Whether there is one is the same in every version, for ever: nodes that disagreed would diverge.
    pub fn lacks_for(&self, user: &str, command: &Command, level: u32) -> Option<Right> {
        match command {
            Command::Set { key, .. } | Command::Delete { key, .. } => {
                self.lacks(user, Right::Write(KeyRange::only(key)))
            }
            Command::Txn(txn) => self.lacks_for_txn(user, txn, level),
            Command::Grant { .. } if level >= level::RIGHTS => self.lacks(user, Right::Lease),
            Command::Grant { .. } | Command::Revoke { .. } => None,
            Command::Access(_) => self.lacks(user, Right::Operate),
            Command::Once(_, command) => self.lacks_for(user, command, level),
            // Only leaders propose these, and on behalf of nobody.
            Command::Forget { .. } | Command::Bump { .. } | Command::Checkpoint(_) | Command::By(..) => {
                Some(Right::Operate)
            }
        }
    }

    /// The same for a transaction, whichever comparisons hold.
    pub fn lacks_for_txn(&self, user: &str, txn: &Txn, level: u32) -> Option<Right> {
        let reads = |range: KeyRange| self.lacks(user, Right::Read(range));
        let writes = |range: KeyRange| self.lacks(user, Right::Write(range));
        let knows = |key: &Bytes| {
            if level >= level::RIGHTS && self.knows(user, key) { None } else { reads(KeyRange::only(key)) }
        };
        let changes = |range: KeyRange, prev_kv| {
            writes(range.clone()).or_else(|| if prev_kv { reads(range) } else { None })
        };
        let compared = txn.compare.iter().find_map(|compare| match (&compare.keys, &compare.operand) {
            (Compared::Key(key), Operand::Value(_)) => reads(KeyRange::only(key)),
            (
                Compared::Key(key),
                Operand::Version(_)
                | Operand::CreateRevision(_)
                | Operand::ModRevision(_)
                | Operand::Lease(_),
            ) => knows(key),
            (Compared::Prefix(prefix), _) => reads(KeyRange::prefix(prefix)),
        });
        let mut operations = txn.success.iter().chain(&txn.failure);
        compared.or_else(|| {
            operations.find_map(|operation| match operation {
                Op::Set { key, prev_kv, .. } | Op::Delete { key, prev_kv } => {
                    changes(KeyRange::only(key), *prev_kv)
                }
                Op::DeleteRange { range, prev_kv } => changes(range.clone(), *prev_kv),
                Op::Get { key } => reads(KeyRange::only(key)),
                Op::List(selection) => match selection.range.key() {
                    Some(key) if selection.keys_only || selection.count_only => knows(key),
                    _ => reads(selection.range.clone()),
                },
                Op::Txn(inner) => self.lacks_for_txn(user, inner, level),
            })
        })
    }
}

#[cfg(test)]
mod tests;
