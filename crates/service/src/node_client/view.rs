//! The state as one read sees it.
//!
//! A [`View`] has a whole store, but only this module and its children can reach that. Keys are visible through
//! [`keys::Keys`], and only those that the read's permission covers. Other state has accessors that check the caller.

pub(crate) mod keys;
pub(crate) mod leases;

use std::sync::Arc;

use bytes::Bytes;
use lograft_admission::tenants::PoolPermit;
use lograft_kv::{
    Access, Effect, KeyRange, Metadata, Privilege, RequestMark, Resources, Retry, Schema, Schemas, Store,
    Subject, Txn, Usage, User,
};
use lograft_node::Header;

use crate::access::authorizer::Permission;
use crate::access::principal::Denial;
use crate::data::page::ReservedPage;
use crate::offload::search;
use crate::schema::ForValidation;
use crate::{Error, Reply, RequestContext};
use keys::Keys;
use leases::Leases;

/// A copy-on-write clone of the store, in which the caller has the permission that the read has named.
///
/// It keeps alive the values that later writes replace, so it should not outlast the work on it.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) header: Header,
    pub(crate) keys: Keys,
    /// The caller; `None` if the permission needs no authentication.
    user: Option<Subject<'static>>,
    /// The range that a read of the history is about. It begins as that of a [`Permission::Read`], or else as all keys.
    pub(crate) range: KeyRange,
    /// The turn of a [scan](crate::Service::scan).
    pub(crate) work: Option<PoolPermit>,
    /// Whether the caller may see the quotas of all roles.
    sees_quotas: bool,
}

impl View {
    /// Checks `permission` against `store`.
    pub(super) fn open(
        context: &RequestContext,
        permission: Permission<'_>,
        header: Header,
        store: Store,
    ) -> Result<Self, Denial> {
        let user = permission.check(context, store.enabled_access())?.map(Subject::into_owned);
        let range =
            if let Permission::Read(range) = permission { range.clone() } else { KeyRange::default() };
        let sees_quotas = matches!(permission, Permission::Observe | Permission::Operate);
        Ok(Self { header, keys: Keys::new(store, permission), user, range, work: None, sees_quotas })
    }

    /// Computes the result, on another thread if its cost is high, and then [replies](Self::reply) with it.
    pub(crate) async fn answer<T: Send + 'static>(
        self,
        context: &RequestContext,
        cost_bytes: usize,
        read: impl FnOnce(&Self) -> T + Send + 'static,
        size_bytes: impl FnOnce(&T) -> usize,
    ) -> Result<Reply<T>, Error> {
        let header = self.header;
        let (value, _work) = search(context, cost_bytes, move || (read(&self), self.into_turn())).await?;
        context.reserve_response(size_bytes(&value)).await?;
        Ok(Reply { header, value })
    }

    /// Releases the store, and then waits for the memory of the response.
    pub(crate) async fn reply<T>(
        self,
        context: &RequestContext,
        size_bytes: usize,
        value: T,
    ) -> Result<Reply<T>, Error> {
        let header = self.header;
        let _work = self.into_turn();
        context.reserve_response(size_bytes).await?;
        Ok(Reply { header, value })
    }

    /// Like [`Self::reply`], for a page whose memory may be reserved already.
    pub(crate) async fn reply_with_page<T>(
        self,
        context: &RequestContext,
        page: ReservedPage,
        size_bytes: usize,
        value: T,
    ) -> Result<Reply<T>, Error> {
        let header = self.header;
        let _work = self.into_turn();
        page.cover(context, size_bytes).await?;
        Ok(Reply { header, value })
    }

    /// A scan keeps its turn until its response is reserved, which bounds the results that wait for memory.
    fn into_turn(self) -> Option<PoolPermit> {
        self.work
    }

    pub(crate) const fn user(&self) -> Option<&Subject<'static>> {
        self.user.as_ref()
    }

    fn has(&self, privilege: &Privilege) -> bool {
        let access = self.keys.store.enabled_access();
        access.is_none_or(|access| self.user().is_some_and(|user| access.has(user, privilege)))
    }

    /// Whether the caller may read all keys with a prefix.
    pub(crate) fn may_read(&self, prefix: &[u8]) -> bool {
        self.has(&Privilege::Read(KeyRange::prefix(&Bytes::copy_from_slice(prefix))))
    }

    /// Executes a read-only transaction. The state machine authorizes it.
    pub(crate) fn execute(&self, txn: &Txn) -> Effect {
        self.keys.store.read(self.user(), txn)
    }

    /// The keys of a range without their values, if the caller may read or write all of them.
    pub(crate) fn metadata(&self, range: &KeyRange) -> impl Iterator<Item = (&[u8], Metadata)> + use<'_> {
        let is_allowed =
            self.has(&Privilege::Write(range.clone())) || self.has(&Privilege::Read(range.clone()));
        let pairs = is_allowed.then(|| self.keys.store.range(range)).into_iter().flatten();
        pairs.map(|(key, stored)| (key, stored.metadata()))
    }

    /// Whether a change could be undone that deletes all keys with `prefix`, or else replaces keys of this usage.
    pub(crate) fn can_undo(&self, prefix: &Bytes, replaced: Option<Usage>) -> bool {
        match replaced {
            Some(replaced) => self.keys.store.can_undo_replace(prefix, replaced),
            None => self.keys.store.can_undo_delete(&KeyRange::prefix(prefix)),
        }
    }

    /// The leases, as the caller may see them.
    pub(crate) fn leases(&self) -> Leases<'_> {
        Leases::new(&self.keys.store, self.user())
    }

    /// The schemas whose prefix the caller may read.
    pub(crate) fn readable_schemas(&self) -> impl Iterator<Item = &Arc<Schema>> {
        self.keys.store.schemas().iter().filter(|schema| self.may_read(schema.prefix.as_bytes()))
    }

    /// All roles, users and tokens, for an operator or a user for whom `is_own` holds.
    pub(crate) fn access(&self, is_own: impl Fn(&str, &User) -> bool) -> Option<&Arc<Access>> {
        let access = self.keys.store.access();
        let user = self.user().and_then(Subject::local).and_then(|name| access.users.get_key_value(name));
        let is_allowed = self.has(&Privilege::Operate) || user.is_some_and(|(name, user)| is_own(name, user));
        is_allowed.then_some(access)
    }

    /// The name, quota and usage of each role that has a quota, for an operator or an observer. `watches` counts the
    /// watches of a role.
    pub(crate) fn quotas<'a>(
        &'a self,
        watches: impl Fn(&Access, &str) -> u64 + 'a,
    ) -> impl Iterator<Item = (&'a String, Resources, Resources)> {
        let access = self.keys.store.access();
        let roles = access.roles.iter().filter(|(_, role)| self.sees_quotas && !role.quota.is_zero());
        roles.map(move |(name, role)| {
            (
                name,
                role.quota,
                Resources { watches: watches(access, name), ..self.keys.store.resources_of(name) },
            )
        })
    }
}

/// A schema applies to a whole document, so the validator reads keys that the writer may not.
impl View {
    pub(crate) fn schemas(&self, _: ForValidation) -> &Schemas {
        self.keys.store.schemas()
    }

    pub(crate) const fn store(&self, _: ForValidation) -> &Store {
        &self.keys.store
    }

    pub(crate) fn expects(&self, retry: &Retry) -> bool {
        self.keys.store.expects(retry)
    }

    pub(crate) fn may_have_applied(&self, request: &RequestMark) -> bool {
        self.keys.store.may_have_applied(request)
    }
}
