//! The leases and locks that a caller may see.

use std::collections::BTreeMap;

use bytes::Bytes;
use lograft_kv::{
    KeyRange, Label, Lease, LockCandidate, Metadata, PermissionRules, Store, Subject, owner_id,
};
use lograft_types::{LeaseId, Revision};

use crate::LeaseInfo;
use crate::offload::KEY_BYTES;

/// The name under which a [TTL lease](Lease::is_key_ttl) is listed.
const KEY_TTL_NAME: &str = "key TTL";

/// The leases of a store, for one caller.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leases<'a> {
    store: &'a Store,
    /// `None` if auth is disabled.
    user: Option<&'a Subject<'a>>,
}

impl<'a> Leases<'a> {
    pub(super) const fn new(store: &'a Store, user: Option<&'a Subject<'a>>) -> Self {
        Self { store, user }
    }

    /// The number of all leases, for estimates.
    pub(crate) fn count(self) -> usize {
        self.store.lease_count()
    }

    /// The number of all granted leases, and of the caller's.
    pub(crate) fn granted(self) -> (usize, usize) {
        let all = self.store.granted_leases();
        (all, self.user.map_or(all, |user| self.store.leases_granted_to(user.name())))
    }

    pub(crate) fn exists(self, id: LeaseId) -> bool {
        self.store.lease(id).is_some()
    }

    /// Whether the lease exists, and the caller may not use it.
    pub(crate) fn is_foreign(self, id: LeaseId) -> bool {
        self.store.lease(id).is_some_and(|lease| !self.store.may_use(self.user, lease))
    }

    /// The cost of visiting the keys of a lease.
    pub(crate) fn keys_cost_bytes(self, id: LeaseId) -> usize {
        KEY_BYTES * self.store.count_attached(id)
    }

    /// The cost of [`Self::locks`].
    pub(crate) fn locks_cost_bytes(self) -> usize {
        KEY_BYTES * (self.count() + self.store.len())
    }

    pub(crate) fn has_keys(self, id: LeaseId) -> bool {
        self.store.count_attached(id) > 0
    }

    /// Visits the keys of the lease.
    pub(crate) fn may_keep_alive(self, id: LeaseId) -> bool {
        self.user.is_none_or(|user| !self.is_foreign(id) && self.store.may_keep_alive(user, id))
    }

    /// The keys of a lease that follow `after`; `None` if the caller may not list them. The check visits all its keys.
    pub(crate) fn keys(
        self,
        id: LeaseId,
        after: &'a [u8],
    ) -> Option<impl Iterator<Item = (&'a [u8], Metadata)> + use<'a>> {
        let is_allowed = self.user.is_none_or(|user| self.store.can_list_lease_keys(user, id));
        let describe =
            move |key| (key, self.store.get(key).expect("a key attached to a lease should exist").metadata());
        is_allowed.then(|| self.store.attached_keys_after(id, after).map(describe))
    }

    /// The size of up to `limit` keys of a lease that follow `after`, for estimates.
    pub(crate) fn key_bytes(self, id: LeaseId, after: &[u8], limit: usize) -> usize {
        self.store.attached_keys_after(id, after).take(limit).map(|key| KEY_BYTES + key.len()).sum()
    }

    /// The ids of the caller's leases. `None` under etcd's rules, if there are others.
    pub(crate) fn ids(self) -> Option<Vec<LeaseId>> {
        let ids: Vec<_> = self.store.leases_for(self.user, LeaseId::NONE).map(|(id, _)| id).collect();
        let needs_all = self.store.access().rules == PermissionRules::Etcd;
        (!needs_all || ids.len() == self.count()).then_some(ids)
    }

    /// The leases with ids above `after` that the caller may use.
    pub(crate) fn list(self, after: LeaseId) -> impl Iterator<Item = LeaseInfo> + use<'a> {
        let describe = self.describer();
        self.store.leases_for(self.user, after).map(move |(id, lease)| describe(id, lease))
    }

    /// Returns a function that describes a lease, if the caller may use it.
    pub(crate) fn lookup(self) -> impl Fn(LeaseId) -> Option<LeaseInfo> + use<'a> {
        let describe = self.describer();
        move |id| Some(describe(id, self.store.lease_for(self.user, id)?))
    }

    /// See [`Store::locks`].
    pub(crate) fn locks(self, names: &KeyRange, limit: usize) -> BTreeMap<&'a [u8], Vec<LockCandidate<'a>>> {
        self.store.locks(self.user, names, limit)
    }

    /// When a candidate of [`Self::locks`] has joined its queue, if the history has that change.
    pub(crate) fn joined_ms(self, key: &Bytes, created: Revision) -> Option<u64> {
        self.store.time_of_change(key, created)
    }

    /// Returns a function that describes a lease which is visible to `user`.
    fn describer(self) -> impl Fn(LeaseId, &Lease) -> LeaseInfo + use<'a> {
        let Self { store, user } = self;
        let owners: BTreeMap<_, _> = store.access().users.keys().map(|name| (owner_id(name), name)).collect();
        let sees_all = user.is_none_or(|user| store.access().is_operator(user));
        let own = user.map(|user| owner_id(user.name()));
        move |id, lease| {
            let is_open = sees_all || lease.owner == 0 || Some(lease.owner) == own;
            let label = if lease.is_key_ttl {
                Some(Label { name: KEY_TTL_NAME.to_owned(), since_s: 0 })
            } else if is_open {
                lease.label.as_deref().cloned()
            } else {
                None
            };
            let owner =
                lease.external.as_ref().map(|user| &user.name).or_else(|| owners.get(&lease.owner).copied());
            LeaseInfo {
                id,
                ttl_ms: lease.ttl_ms,
                owner: owner.filter(|_| is_open).cloned(),
                label,
                keys: (sees_all || Some(lease.owner) == own).then(|| store.count_attached(id)),
            }
        }
    }
}
