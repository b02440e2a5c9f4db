//! Checks commands and lease access against the user's permissions; see [`crate::access`].

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::{LeaseId, mark};

use super::Store;
use super::early_rules::EarlyRule;
use crate::Subject;
use crate::access::federation::{FederationChange, SignIn};
use crate::access::{Access, AccessChange, KeySet, Login, PermissionRules, Privilege, owner_id};
use crate::command::effect::Refusal;
use crate::command::selection::KeyRange;
use crate::command::txn::{CompareTarget, Op, Operand, Txn};
use crate::command::{Command, UserRef};
use crate::leases::types::Lease;
use crate::schemas::Schema;

impl Store {
    /// Returns the roles and users if auth is enabled.
    pub fn enabled_access(&self) -> Option<&Arc<Access>> {
        Some(self.access()).filter(|access| access.enabled)
    }

    /// All roles and users.
    pub fn access(&self) -> &Arc<Access> {
        self.auth.access()
    }

    /// Whether a lease is visible to a user (`None`: unauthenticated). It is if auth is disabled, the lease has no
    /// owner, the user is its owner or an operator, or etcd's rules apply.
    pub fn may_use(&self, user: Option<&Subject<'_>>, lease: &Lease) -> bool {
        let Some(access) = self.enabled_access() else { return true };
        let is_theirs = |user: &Subject<'_>| lease.owner == owner_id(user.name()) || access.is_operator(user);
        access.rules == PermissionRules::Etcd || lease.owner == 0 || user.is_some_and(is_theirs)
    }

    /// Returns the leases with an id above `after` that are visible to the user, in order; see [`Self::may_use`].
    /// By etcd's rules, these are the leases whose keys the user may read.
    pub fn leases_for(
        &self,
        user: Option<&Subject<'_>>,
        after: LeaseId,
    ) -> impl Iterator<Item = (LeaseId, &Lease)> + use<'_> {
        let own = user.map(|user| owner_id(user.name()));
        let has_all =
            self.enabled_access().is_none_or(|access| user.is_some_and(|user| access.is_operator(user)));
        let grants = match user {
            Some(user) if self.access().rules == PermissionRules::Etcd => Some(self.access().grants(user)),
            Some(_) | None => None,
        };
        self.leases_after(after).filter(move |(id, lease)| match &grants {
            _ if has_all => true,
            Some(grants) => self.has_keys_within(*id, &grants.readable),
            None => lease.owner == 0 || Some(lease.owner) == own,
        })
    }

    /// Whether all keys of a lease lie in a set. Only the first key in each range is visited, so that attaching a key
    /// does not take longer with each key.
    fn has_keys_within(&self, lease: LeaseId, allowed: &KeySet) -> bool {
        let mut next = self.attached_keys(lease).next();
        while let Some(key) = next {
            let Some(range) = allowed.range_at(key) else { return false };
            let Some(end) = range.end.as_deref() else { return true };
            let is_attached = self.get(end).is_some_and(|stored| stored.lease() == lease);
            next = if is_attached { Some(end) } else { self.attached_keys_after(lease, end).next() };
        }
        true
    }

    /// Returns a lease if it exists and is visible to the user; see [`Self::may_use`].
    pub fn lease_for(&self, user: Option<&Subject<'_>>, id: LeaseId) -> Option<&Lease> {
        self.lease(id).filter(|lease| self.may_use(user, lease))
    }

    /// Whether a user may keep a lease alive, which requires write permission on all attached keys. For an unowned
    /// lease one key is enough: otherwise any user could block keep-alives by attaching a key of their own.
    /// etcd's rules do not let them attach one.
    pub fn may_keep_alive(&self, user: &Subject<'_>, lease: LeaseId) -> bool {
        let grants = self.access().grants(user);
        let is_unowned = self.lease(lease).is_some_and(|lease| lease.owner == 0);
        if is_unowned
            && self.access().rules == PermissionRules::Lograft
            && self.attached_keys(lease).any(|key| grants.writable.contains(key))
        {
            return true;
        }
        self.attached_keys(lease).all(|key| grants.writable.contains(key))
    }

    /// Whether a user may read the metadata of all keys attached to a lease.
    pub fn can_list_lease_keys(&self, user: &Subject<'_>, lease: LeaseId) -> bool {
        let grants = self.access().grants(user);
        self.attached_keys(lease).all(|key| self.access().reveals_metadata(&grants, key))
    }

    /// Whether a user may attach keys to a lease that is visible to them. For an unowned lease, this requires an
    /// operator role or write permission on the first attached key, if any. etcd's rules require it on all keys.
    pub(super) fn may_attach(&self, user: Option<&Subject<'_>>, lease: &Lease, id: LeaseId) -> bool {
        let (Some(access), Some(user)) = (self.enabled_access(), user) else { return true };
        if access.rules == PermissionRules::Etcd {
            return self.has_keys_within(id, &access.grants(user).writable);
        }
        if lease.owner != 0 || !self.follows(EarlyRule::LeasePermissions) {
            return true;
        }
        let writes = |key| access.has(user, &Privilege::Write(KeyRange::only(&Bytes::copy_from_slice(key))));
        access.is_operator(user) || self.attached_keys(id).next().is_none_or(writes)
    }

    /// Returns the refusal if the user (`None`: unauthenticated) may not run the command.
    pub(super) fn auth_refusal(&self, user_ref: Option<&UserRef>, command: &Command) -> Option<Refusal> {
        let access = self.enabled_access()?;
        if command.is_leader_only() && user_ref.is_none() {
            return None;
        }
        let Some(user) = &user_ref.filter(|user_ref| access.is_valid_user(user_ref)).map(UserRef::subject)
        else {
            mark!(UnauthenticatedRefused);
            return Some(Refusal::Unauthenticated);
        };
        let has_keys = match command {
            Command::Revoke { lease, .. } if self.lease_for(Some(user), *lease).is_none() => {
                return Some(Refusal::NoLease(*lease));
            }
            Command::Revoke { lease, .. } => {
                let grants = access.grants(user);
                self.attached_keys(*lease).all(|key| grants.writable.contains(key))
            }
            _ => true,
        };
        let is_allowed = if self.follows(EarlyRule::LeasePermissions) {
            access.missing_for_command(user, command).is_none()
        } else {
            access.allowed_early(user, command)
        };
        if has_keys && is_allowed {
            return None;
        }
        mark!(PermissionMissing);
        Some(Refusal::Forbidden)
    }
}

impl Access {
    /// Returns the missing privilege if the command is a transaction and the user may write no key at all. Deleting an
    /// empty range needs no other permission, so any user could otherwise fill the log. Not checked when entries are
    /// applied.
    pub fn missing_any_write(&self, user: &Subject<'_>, command: &Command) -> Option<Privilege> {
        let writes = || self.grants(user).writable.has_ranges();
        (matches!(command.inner(), Command::Txn(_)) && !writes())
            .then(|| Privilege::Write(KeyRange::default()))
    }

    /// Whether the credential with which the user has authenticated is still valid.
    fn is_valid_user(&self, user_ref: &UserRef) -> bool {
        match (user_ref, self.users.get(user_ref.user())) {
            (UserRef::External { external, version }, _) => {
                *version == self.federation.version && self.federation.has_name(&external.name)
            }
            (_, None) => false,
            (UserRef::User(_), Some(_)) => true,
            (UserRef::Password { password_id, .. }, Some(user)) => user.password_id() == Some(*password_id),
            (UserRef::Token { token, .. }, Some(user)) => {
                let mut from = user.tokens.range::<str, _>((Bound::Included(&**token), Bound::Unbounded));
                from.next().is_some_and(|(sha256, _)| sha256.starts_with(token))
            }
        }
    }

    /// Returns the first privilege that a user lacks for a command. Does not check the keys attached to a lease.
    ///
    /// Which commands are allowed must never change between versions: nodes that disagreed would diverge.
    pub fn missing_for_command(&self, user: &Subject<'_>, command: &Command) -> Option<Privilege> {
        match command {
            Command::Set { key, if_mod_revision, .. } | Command::Delete { key, if_mod_revision } => {
                self.missing_privilege(user, Privilege::Write(KeyRange::only(key))).or_else(|| {
                    let is_hidden = self.rules == PermissionRules::Etcd
                        && if_mod_revision.is_some()
                        && !self.can_read_metadata(user, key);
                    is_hidden.then(|| Privilege::Read(KeyRange::only(key)))
                })
            }
            Command::Txn(txn) => self.missing_for_txn(user, txn),
            Command::Grant { .. } => self.missing_privilege(user, Privilege::Lease),
            Command::Revoke { .. } => None,
            Command::Access(
                AccessChange::Logout { user: owner, .. }
                | AccessChange::Login { login: Login { user: owner, .. }, .. }
                | AccessChange::ChangePassword { user: owner, .. }
                | AccessChange::Federation(
                    FederationChange::SignIn { sign_in: SignIn { user: owner, .. }, .. }
                    | FederationChange::SignOut { user: owner, .. },
                ),
            ) if owner == user.name() => None,
            // Kubernetes compacts periodically, and should not need an operator role for that.
            Command::Compact { .. } if self.has(user, &Privilege::Write(KeyRange::default())) => None,
            Command::Access(_) | Command::Compact { .. } | Command::LimitHistory { .. } => {
                self.missing_privilege(user, Privilege::Operate)
            }
            Command::Idempotent(_, command) => self.missing_for_command(user, command),
            Command::Annotated(annotation, command) => {
                let ranges = annotation.schemas.iter().flat_map(Schema::ranges);
                let mut needed =
                    ranges.flat_map(|range| [Privilege::Write(range.clone()), Privilege::Read(range)]);
                needed
                    .find_map(|privilege| self.missing_privilege(user, privilege))
                    .or_else(|| self.missing_for_command(user, command))
            }
            // Only the leader proposes these commands, and without a user.
            Command::Noop
            | Command::CompactTombstones { .. }
            | Command::ExpireRequests { .. }
            | Command::EvictHistory { .. }
            | Command::Bump { .. }
            | Command::Upgrade { .. }
            | Command::Publish(_)
            | Command::Checkpoint(_)
            | Command::Authenticated(..) => Some(Privilege::Operate),
        }
    }

    /// Returns the first privilege that a user lacks for a transaction, checking both branches.
    pub fn missing_for_txn(&self, user: &Subject<'_>, txn: &Txn) -> Option<Privilege> {
        let reads = |range: KeyRange| self.missing_privilege(user, Privilege::Read(range));
        let writes = |range: KeyRange| self.missing_privilege(user, Privilege::Write(range));
        let reads_metadata = |key: &Bytes| {
            if self.can_read_metadata(user, key) { None } else { reads(KeyRange::only(key)) }
        };
        let changes = |range: KeyRange, prev_kv| {
            writes(range.clone()).or_else(|| if prev_kv { reads(range) } else { None })
        };
        let compared = txn.compare.iter().find_map(|compare| match (&compare.keys, &compare.operand) {
            (CompareTarget::Key(key), Operand::Value(_)) => reads(KeyRange::only(key)),
            (
                CompareTarget::Key(key),
                Operand::Version(_)
                | Operand::CreateRevision(_)
                | Operand::ModRevision(_)
                | Operand::Lease(_),
            ) => reads_metadata(key),
            (CompareTarget::Range(range), _) => reads(range.clone()),
        });
        let mut operations = txn.success.iter().chain(&txn.failure).enumerate();
        let never_runs = |position: usize| txn.compare.is_empty() && position >= txn.success.len();
        compared.or_else(|| {
            operations.find_map(|(position, operation)| match operation {
                Op::Set { key, prev_kv, .. } | Op::Delete { key, prev_kv } => {
                    changes(KeyRange::only(key), *prev_kv)
                }
                Op::DeleteRange { range, prev_kv } => changes(range.clone(), *prev_kv),
                Op::Get { key } => reads(KeyRange::only(key)),
                Op::List(selection) => match selection.range.key() {
                    // A Set with a lease has such a List, even if it has no condition.
                    Some(key) if selection.keys_only && never_runs(position) => {
                        writes(KeyRange::only(key)).and_then(|_| reads_metadata(key))
                    }
                    Some(key) if selection.keys_only || selection.count_only => reads_metadata(key),
                    _ => reads(selection.range.clone()),
                },
                Op::Txn(inner) => self.missing_for_txn(user, inner),
            })
        })
    }
}
