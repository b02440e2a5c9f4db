//! Granting, revoking and inspecting leases. With auth enabled, a user sees only their own leases and those without an
//! owner, unless [etcd's rules](lograft_kv::PermissionRules::Etcd) apply.

use bytes::Bytes;
use lograft_admission::reservations::Work;
use lograft_admission::tenants::{Pool, PoolPermit, is_fair};
use lograft_kv::{Command, Effect, KeyValue, Label, Metadata};
use lograft_node::config::limits::MAX_LIST_BYTES;
use lograft_node::{Consistency, LeaseAction, LeaseTime, ResponseBody};
use lograft_os::clock::now_s;
use lograft_types::{LeaseId, MAX_LEASE_NAME_BYTES, Reason};

use crate::access::authorizer::Permission;
use crate::access::principal::Denial;
use crate::audit::AuditEvent;
use crate::data::page::PageLimit;
use crate::node_client::Control;
use crate::node_client::view::View;
use crate::offload::{KEY_BYTES, is_large, offload};
use crate::{Error, Reply, RequestContext, Service, validate};

/// The maximum number of leases, or of attached keys, in an ordinary page.
const MAX_LISTED: usize = 1000;

/// The maximum size of one entry in a list of leases: its name, its owner and five numbers.
const LEASE_INFO_BYTES: usize = MAX_LEASE_NAME_BYTES + validate::MAX_AUTH_NAME_BYTES + 128;

/// The maximum size of one entry in a list of lease ids, as JSON.
const LEASE_ID_BYTES: usize = 32;

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed<T> {
    /// The items of this page, in ascending order.
    pub items: Vec<T>,
    /// Whether further items follow this page.
    pub more: bool,
}

/// An entry in a list of leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// The lease's id.
    pub id: LeaseId,
    /// The TTL that the lease was granted with.
    pub ttl_ms: u64,
    /// The user who granted the lease; `None` if auth was disabled then, or the user was removed.
    pub owner: Option<String>,
    /// The lease's name and the time of its grant.
    pub label: Option<Label>,
    /// The number of attached keys; `None` if the lease has no owner, and the user is not an operator.
    pub keys: Option<usize>,
}

/// A lease's remaining time according to the leader, and its attached keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseStatus {
    /// The lease's granted and remaining TTL.
    pub time: LeaseTime,
    /// The attached keys without their values, if they were requested.
    pub keys: Listed<KeyValue>,
}

impl Service {
    /// Grants a lease with the given id, or with a random id if `id` is `None`. Returns the id.
    ///
    /// # Errors
    /// Fails if the TTL or name is invalid, the id is in use, or the write is denied or not committed in time.
    pub async fn grant(
        &self,
        context: &RequestContext,
        id: Option<LeaseId>,
        ttl_ms: u64,
        name: String,
    ) -> Result<Reply<LeaseId>, Error> {
        validate::ttl(ttl_ms, self.limits())?;
        if name.len() > MAX_LEASE_NAME_BYTES {
            let message = format!("name is {} bytes, the limit is {MAX_LEASE_NAME_BYTES}", name.len());
            return Err(Error::invalid(message));
        }
        // A random id fits into an `i64`, for client languages without unsigned integers.
        let lease = id.unwrap_or_else(|| LeaseId::new(rand::random_range(1..=i64::MAX as u64)));
        validate::lease(lease)?;
        self.admit_grant(context, lease).await?;
        let command = Command::Grant { lease, ttl_ms, label: Some(Label { name, since_s: now_s() }) };
        Ok(Reply { header: self.write(context, command).await?.header, value: lease })
    }

    /// Revokes a lease and deletes its keys. Returns the number of deleted keys.
    ///
    /// # Errors
    /// Fails if the lease does not exist ([`crate::Reason::LeaseExpired`]), or the write is denied or not committed in
    /// time.
    pub async fn revoke(&self, context: &RequestContext, lease: LeaseId) -> Result<Reply<u64>, Error> {
        validate::lease(lease)?;
        // A user who may not grant leases is still allowed to revoke a lease that they own. If such a user names a
        // missing lease or another user's lease, reject the request before it is proposed, so that the user cannot fill
        // the Raft log with failing revocations.
        let may_not_grant =
            |auth| matches!(Permission::GrantLeases.check(context, auth), Err(Denial::Forbidden(..)));
        let local = self.0.node.auth();
        if may_not_grant(local.as_ref()) {
            let view = self.view(context, Permission::Authenticated, Consistency::Linearizable).await;
            let view = view.map_err(Error::not_applied)?;
            self.deny_foreign_lease(context, &view, lease, None).map_err(Error::not_applied)?;
            if view.user().is_some() && !view.leases().exists(lease) {
                return Err(Error::lease_expired(lease).not_applied());
            }
            if may_not_grant(view.keys.enabled_access()) && view.leases().has_keys(lease) {
                return Err(self.deny_lease_keys(context).not_applied());
            }
        }
        match self.write(context, Command::Revoke { lease, granted: None }).await? {
            Reply { header, value: Effect::Revoked { deleted, .. } } => Ok(Reply { header, value: deleted }),
            _ => Err(Error::unexpected_response()),
        }
    }

    /// Returns the remaining time of a lease. If `keys_after` is given, also returns one page of the attached keys that
    /// sort after it.
    ///
    /// # Errors
    /// Fails if the lease does not exist ([`crate::Reason::LeaseExpired`]), permission is denied, or there is no
    /// leader.
    pub async fn time_to_live(
        &self,
        context: &RequestContext,
        lease: LeaseId,
        keys_after: Option<Bytes>,
    ) -> Result<Reply<LeaseStatus>, Error> {
        validate::lease(lease)?;
        let (view, time) = self.view_lease(context, lease).await?;
        let header = view.header;
        let time = time.ok_or_else(|| Error::lease_expired(lease))?;
        let mut keys = Listed { items: Vec::new(), more: false };
        if let Some(after) = keys_after {
            let cost_bytes = view.leases().keys_cost_bytes(lease);
            let _work = reserve_scan(context, cost_bytes).await?;
            let page_bytes = view.leases().key_bytes(lease, &after, MAX_LISTED);
            context.reserve_response(page_bytes.min(MAX_LIST_BYTES)).await?;
            let list = move || view.leases().keys(lease, &after).map(first_page);
            keys = offload(context, cost_bytes, list).await.ok_or_else(|| self.deny_lease_keys(context))?;
        }
        Ok(Reply { header, value: LeaseStatus { time, keys } })
    }

    /// Returns the remaining time of a lease, and with `with_keys` all its keys; `None` if the lease does not exist.
    ///
    /// # Errors
    /// Fails if permission is denied, there is no leader, or no memory can be reserved for the keys.
    pub async fn inspect_lease(
        &self,
        context: &RequestContext,
        lease: LeaseId,
        with_keys: bool,
    ) -> Result<Reply<Option<(LeaseTime, Vec<Bytes>)>>, Error> {
        let (view, time) = self.view_lease(context, lease).await?;
        let header = view.header;
        if time.is_none() || !with_keys {
            return Ok(Reply { header, value: time.map(|time| (time, Vec::new())) });
        }
        let cost_bytes = view.leases().keys_cost_bytes(lease);
        let _work = reserve_scan(context, cost_bytes).await?;
        let measure = move || {
            let bytes = view.leases().keys(lease, &[])?.map(|(key, _)| KEY_BYTES + key.len()).sum::<usize>();
            Some((bytes, view))
        };
        let denied = || self.deny_lease_keys(context);
        let (bytes, view) = offload(context, cost_bytes, measure).await.ok_or_else(denied)?;
        // The keys may exceed the most that a response can reserve, so they also count as request memory.
        context.reservation.cover_body(bytes)?;
        context.reserve_response(bytes).await?;
        let copy = move || {
            Some(view.leases().keys(lease, &[])?.map(|(key, _)| Bytes::copy_from_slice(key)).collect())
        };
        Ok(Reply { header, value: time.zip(offload(context, bytes, copy).await) })
    }

    /// Returns a lease's remaining time, if it exists, and a view that is at least as new.
    async fn view_lease(
        &self,
        context: &RequestContext,
        lease: LeaseId,
    ) -> Result<(View, Option<LeaseTime>), Error> {
        self.deny_unauthenticated(context)?;
        let Reply { header, value: time } = self.lease_time(context, lease, LeaseAction::Query).await?;
        let mut view = self.view(context, Permission::Authenticated, Consistency::Linearizable).await?;
        view.header = header;
        self.deny_foreign_lease(context, &view, lease, None)?;
        let time = if view.leases().exists(lease) { time } else { None };
        Ok((view, time))
    }

    /// Denies a request because the user lacks a permission for a key of a lease.
    pub(crate) fn deny_lease_keys(&self, context: &RequestContext) -> Error {
        self.0.audit.denied(context, Denial::LeaseKeys(context.admitted_user.clone()).into(), None)
    }

    /// Denies the use of a lease that belongs to another user. The state machine reports such a lease as missing, from
    /// which a client would conclude that its holder is gone.
    pub(crate) fn deny_foreign_lease(
        &self,
        context: &RequestContext,
        view: &View,
        lease: LeaseId,
        event: Option<AuditEvent>,
    ) -> Result<(), Error> {
        if !view.leases().is_foreign(lease) {
            return Ok(());
        }
        let error = Error::new(Reason::PermissionDenied, format!("lease {lease} belongs to another user"));
        Err(self.0.audit.denied(context, error, event))
    }

    /// Returns the ids of all leases that [`Self::leases`] would list, in ascending order. By etcd's rules, a
    /// user who may not see every lease is denied.
    ///
    /// # Errors
    /// Fails if the client is not authenticated, or no leader responds in time.
    pub async fn lease_ids(&self, context: &RequestContext) -> Result<Reply<Vec<LeaseId>>, Error> {
        let view = self.view(context, Permission::Authenticated, Consistency::Linearizable).await?;
        let header = view.header;
        let cost_bytes = KEY_BYTES * view.leases().count();
        let _work = reserve_scan(context, cost_bytes).await?;
        context.reserve_response(LEASE_ID_BYTES * view.leases().count()).await?;
        let ids = offload(context, cost_bytes, move || view.leases().ids()).await;
        Ok(Reply { header, value: ids.ok_or_else(|| self.deny_lease_keys(context))? })
    }

    /// Lists one page of the leases with ids above `start_after`. Operators see every user's leases.
    ///
    /// # Errors
    /// Fails if the limit is above 1,000, the client is not authenticated, or no leader responds in time.
    pub async fn leases(
        &self,
        context: &RequestContext,
        start_after: LeaseId,
        limit: PageLimit,
    ) -> Result<Reply<Listed<LeaseInfo>>, Error> {
        limit.validate("leases")?;
        let view = self.view(context, Permission::Authenticated, Consistency::Linearizable).await?;
        let header = view.header;
        // The scan may visit every lease, because it skips those of other users one by one.
        let cost_bytes = KEY_BYTES * view.leases().count();
        let _work = reserve_scan(context, cost_bytes).await?;
        let page = self.reserve_page(context, limit, LEASE_INFO_BYTES);
        let max_items = page.max_items;
        page.cover(context, LEASE_INFO_BYTES * max_items.min(view.leases().count())).await?;

        let list = move || {
            let mut rest = view.leases().list(start_after);
            Listed { items: rest.by_ref().take(max_items).collect(), more: rest.next().is_some() }
        };
        Ok(Reply { header, value: offload(context, cost_bytes, list).await })
    }

    /// Asks the leader for a lease's TTL, after a renewal if `action` is one. The value is `None` if the lease is
    /// not found.
    pub(crate) async fn lease_time(
        &self,
        context: &RequestContext,
        lease: LeaseId,
        action: LeaseAction,
    ) -> Result<Reply<Option<LeaseTime>>, Error> {
        if lease == LeaseId::NONE {
            let header = self.0.node.control(context, Control::Barrier).await?.header;
            return Ok(Reply { header, value: None });
        }
        let response = self.0.node.control(context, Control::Lease(lease, action)).await?;
        let ResponseBody::Lease(value) = response.body else { return Err(Error::unexpected_response()) };
        Ok(Reply { header: response.header, value })
    }

    /// Checks that a grant keeps the user within a fair share of the lease limit. Grants in flight do not count.
    async fn admit_grant(&self, context: &RequestContext, lease: LeaseId) -> Result<(), Error> {
        // Skip the check if the local store cannot be read, for example while a snapshot is loading. The leader can
        // still grant the lease.
        let view = self.try_view(context, Permission::Authenticated, Consistency::Serializable).await;
        let Ok(Ok(view)) = view else { return Ok(()) };
        // Do not enforce the limit if the lease already exists. The request is then probably a retry, and the client
        // must learn that its lease exists.
        if view.leases().exists(lease) {
            return Ok(());
        }

        let limit = self.limits().max_leases;
        let (all, own) = view.leases().granted();
        if is_fair(Pool::size(limit), all + 1, own + 1) {
            return Ok(());
        }
        Err(Error::overloaded("the quota of leases per user", limit))
    }
}

/// Acquires a permit from the user's limit on concurrent range reads. A short scan needs none.
pub(crate) async fn reserve_scan(
    context: &RequestContext,
    cost_bytes: usize,
) -> Result<Option<PoolPermit>, Error> {
    if !is_large(cost_bytes) {
        return Ok(None);
    }
    Ok(Some(context.reservation.reserve_work(Work::Read, context.deadline).await?))
}

/// Returns the first keys of a lease, without their values.
fn first_page<'a>(keys: impl Iterator<Item = (&'a [u8], Metadata)>) -> Listed<KeyValue> {
    let mut items = Vec::new();
    let mut bytes = 0;
    for (key, metadata) in keys {
        bytes += key.len();
        if items.len() == MAX_LISTED || bytes > MAX_LIST_BYTES {
            return Listed { items, more: true };
        }
        items.push(metadata.without_value().with_key(&Bytes::copy_from_slice(key)));
    }
    Listed { items, more: false }
}
