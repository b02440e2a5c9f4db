//! Leases: their checks, and conversion between wire and domain.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use lograft_kv::{Command, Effect, Label, Lease, Refusal, Store, VersionedValue, owner_id};
use lograft_node::{ClientRequest, Consistency, Header, LeaseTime, RequestError, ResponseBody};
use lograft_types::LeaseId;
use lograft_types::MAX_LEASE_NAME_BYTES;
use tokio::time::Instant;

use super::caller::{has_lease, known_user, now_s};
use super::check::Invalid;
use super::convert::header;
use super::keys::with_key;
use super::offload::{KEY_BYTES, offload};
use super::{Api, ApiError, work};
use lograft_actor::tenants::{Pool, is_fair};
use lograft_proto::v1;

/// The most leases, or attached keys, in one response.
const MAX_LISTED: usize = 1000;

/// How many keep-alives of one user a node works on at a time. The others wait, and let those of other users pass.
///
/// 512: they take some tens of milliseconds, which is what they can delay a holder.
pub(super) const KEEP_ALIVES: usize = 512;

impl Api {
    /// Grants a lease.
    ///
    /// # Errors
    /// A time to live that no lease can have, an id that is in use, or any of [`lograft_node::RequestError`].
    pub async fn grant(
        &self,
        grant: v1::GrantRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::GrantResponse, ApiError> {
        let v1::GrantRequest { ttl_ms, id, name } = grant;
        let max_ttl_ms = self.limits().max_lease_ttl_ms;
        let invalid = |message: String| Err(Invalid::Lease(message.into()).into());
        if ttl_ms == 0 || ttl_ms > max_ttl_ms {
            return invalid(format!("ttl_ms is {ttl_ms}, but must be 1 to {max_ttl_ms} (--max-lease-ttl)"));
        }
        if name.len() > MAX_LEASE_NAME_BYTES {
            let bytes = name.len();
            return invalid(format!("name is {bytes} bytes, the limit is {MAX_LEASE_NAME_BYTES}"));
        }
        // Positive as a signed number, for clients that know no other.
        let id = if id == 0 { rand::random_range(1..=i64::MAX as u64) } else { id };
        let until = self.deadline(timeout);
        self.check_lease_share(LeaseId::new(id), timeout).await?;
        let timeout = Some(until.saturating_duration_since(Instant::now()));
        let grant = |label| Command::Grant { lease: LeaseId::new(id), ttl_ms, label };
        let mut granted = self.change_lease(grant(Some(Label { name, since_s: now_s() })), timeout).await;
        if granted.as_ref().is_err_and(|error| error.needs_upgrade) {
            // Older members know no labels.
            granted = self.change_lease(grant(None), timeout).await;
        }
        match granted? {
            (of, Effect::Granted { .. }) => Ok(v1::GrantResponse { header: Some(header(of)), id, ttl_ms }),
            _ => Err(ApiError::misfit()),
        }
    }

    /// Checks that the caller leaves enough leases for others, as far as this node knows. Those that are being granted may
    /// come on top of that.
    async fn check_lease_share(&self, lease: LeaseId, timeout: Option<Duration>) -> Result<(), RequestError> {
        let view = ClientRequest::View { consistency: Consistency::Serializable };
        // If this node has no state now, the leader may.
        let Ok(ResponseBody::Viewed(store)) =
            self.handle.request(view, timeout).await.map(|answer| answer.body)
        else {
            return Ok(());
        };
        let (limit, all) = (self.limits().max_leases, store.lease_count());
        let own = known_user(&store).map_or(all, |user| store.lease_count_of(&user));
        // A grant that comes again must hear that the lease exists.
        if store.lease(lease).is_some() || is_fair(Pool::size(limit), all + 1, own + 1) {
            return Ok(());
        }
        Err(RequestError::Overloaded { what: "the number of leases of a user", limit })
    }

    /// Ends a lease.
    ///
    /// # Errors
    /// There is no such lease, or any of [`lograft_node::RequestError`].
    pub async fn revoke(
        &self,
        revoke: v1::RevokeRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::RevokeResponse, ApiError> {
        let lease = lease_id(revoke.id)?;
        let until = self.deadline(timeout);
        // Who may add nothing to the log must not fill it with attempts. They may still have a lease from other times.
        if self.may_not_grant() {
            let (_, store) =
                self.view(Consistency::Linearizable, timeout).await.map_err(ApiError::not_applied)?;
            if known_user(&store).is_some() && !has_lease(&store, lease) {
                self.note_foreign_lease(&store, lease, None);
                return Err(ApiError::refused(&Refusal::NoLease(lease)));
            }
            if self.may_not_grant() && store.count_attached(lease) > 0 {
                return Err(self.lacks_keys_of_lease().not_applied());
            }
        }
        // Whoever does not have the lease is refused later, and costs nothing here.
        let count = |store: &Store| if has_lease(store, lease) { store.count_attached(lease) } else { 0 };
        let work = self.admit_work(count, until).await?;
        let timeout = Some(until.saturating_duration_since(Instant::now()));
        let command = Command::Revoke { lease, granted: None };
        match work::after(work, self.change_lease(command, timeout).await)? {
            (of, Effect::Revoked { deleted, .. }) => {
                Ok(v1::RevokeResponse { header: Some(header(of)), deleted })
            }
            _ => Err(ApiError::misfit()),
        }
    }

    async fn change_lease(
        &self,
        command: Command,
        timeout: Option<Duration>,
    ) -> Result<(Header, Effect), ApiError> {
        let answer = self.write(ClientRequest::Write(command), timeout).await?;
        match answer.body {
            ResponseBody::Applied(outcome) => match outcome.effect {
                Effect::Refused(refusal) => Err(ApiError::refused(&refusal)),
                effect => Ok((answer.header, effect)),
            },
            _ => Err(ApiError::misfit()),
        }
    }

    /// Gives a lease its whole time again.
    ///
    /// # Errors
    /// No leader in time. A lease that has ended is no error: see [`v1::KeepAliveResponse::ttl_ms`].
    pub async fn keep_alive(
        &self,
        keep: v1::KeepAliveRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::KeepAliveResponse, ApiError> {
        let (lease, until) = (lease_id(keep.id)?, self.deadline(timeout));
        let overloaded =
            RequestError::Overloaded { what: "the number of keep-alives of a user", limit: KEEP_ALIVES };
        let _place = self.keep_alives.wait(self.tenant(), 1, until).await.ok_or(overloaded)?;
        let timeout = Some(until.saturating_duration_since(Instant::now()));
        let (of, time) = match self.misses_lease(lease, timeout).await? {
            Some(of) => (of, None),
            None => self.lease_time(lease, true, timeout).await?,
        };
        let ttl_ms = time.map_or(0, |time| time.left_ms);
        Ok(v1::KeepAliveResponse { header: Some(header(of)), id: keep.id, ttl_ms })
    }

    async fn lease_time(
        &self,
        lease: LeaseId,
        keeps_alive: bool,
        timeout: Option<Duration>,
    ) -> Result<(Header, Option<LeaseTime>), ApiError> {
        let answer = self.handle.request(ClientRequest::Lease { lease, keeps_alive }, timeout).await?;
        let ResponseBody::Lease(time) = answer.body else { return Err(ApiError::misfit()) };
        Ok((answer.header, time))
    }

    /// How much time is left of a lease, and which keys are attached to it.
    ///
    /// # Errors
    /// There is no such lease, or no leader in time.
    pub async fn time_to_live(
        &self,
        ask: v1::TimeToLiveRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::TimeToLiveResponse, ApiError> {
        let lease = lease_id(ask.id)?;
        let (of, time) = self.lease_time(lease, false, timeout).await?;
        // The lease is judged by a state that is as new as what the leader has said.
        let (_, store) = self.view(Consistency::Linearizable, timeout).await?;
        let user = self.user(store.guard().map(AsRef::as_ref))?;
        self.note_foreign_lease(&store, lease, None);
        let time = time.filter(|_| store.lease_for(user.as_deref(), lease).is_some());
        let time = time.ok_or_else(|| ApiError::no_lease(lease))?;
        let (kvs, more) = if ask.keys {
            let (bytes, max_bytes) = (KEY_BYTES * store.count_attached(lease), self.limits().max_list_bytes);
            let _place = self.place_for(bytes, timeout).await?;
            // Before they are copied: many may ask for the same.
            let listed_bytes = store
                .attached_keys_after(lease, &ask.start_after)
                .take(MAX_LISTED)
                .map(<[u8]>::len)
                .sum::<usize>();
            self.room_for(listed_bytes.min(max_bytes), self.deadline(timeout)).await?;
            let listed = move || {
                let is_known = user.is_none_or(|user| store.knows_keys_of(&user, lease));
                is_known.then(|| attached(&store, lease, &ask.start_after, max_bytes))
            };
            offload(self.tenant(), bytes, listed).await.ok_or_else(|| self.lacks_keys_of_lease())?
        } else {
            (Vec::new(), false)
        };
        let LeaseTime { ttl_ms, left_ms } = time;
        Ok(v1::TimeToLiveResponse { header: Some(header(of)), id: ask.id, ttl_ms, left_ms, kvs, more })
    }

    /// The leases of the caller and those of nobody, in the order of their ids; for an operator, all.
    ///
    /// # Errors
    /// No leader in time.
    pub async fn leases(
        &self,
        list: v1::LeaseListRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::LeaseListResponse, ApiError> {
        let limit = match list.limit as usize {
            0 => MAX_LISTED,
            limit @ 1..=MAX_LISTED => limit,
            limit => {
                let message = format!("limit is {limit} leases, the limit is {MAX_LISTED}");
                return Err(Invalid::Lease(message.into()).into());
            }
        };
        let (of, store) = self.view(Consistency::Linearizable, timeout).await?;
        let user = self.user(store.guard().map(AsRef::as_ref))?;
        let bytes = KEY_BYTES * store.lease_count();
        let _place = self.place_for(bytes, timeout).await?;
        // Those of others are passed over, however many there are.
        let listed = move || listed(&store, user.as_deref(), LeaseId::new(list.start_after), limit);
        let (leases, more) = offload(self.tenant(), bytes, listed).await;
        Ok(v1::LeaseListResponse { header: Some(header(of)), leases, more })
    }
}

/// The first leases after this one that are there for a user, and whether there are more.
fn listed(store: &Store, user: Option<&str>, after: LeaseId, limit: usize) -> (Vec<v1::LeaseInfo>, bool) {
    let names: BTreeMap<u64, &String> =
        store.access().users.keys().map(|name| (owner_id(name), name)).collect();
    let info = |(id, lease): (LeaseId, &Lease)| v1::LeaseInfo {
        id: id.get(),
        ttl_ms: lease.ttl_ms,
        owner: names.get(&lease.owner).map_or_else(String::new, ToString::to_string),
        name: lease.label.as_ref().map_or_else(String::new, |label| label.name.clone()),
        granted_s: lease.label.as_ref().map_or(0, |label| label.since_s),
    };
    let mut rest = store.leases_for(user, after);
    let leases = rest.by_ref().take(limit).map(info).collect();
    (leases, rest.next().is_some())
}

/// The first keys after this one that are attached to a lease, and whether there are more.
fn attached(store: &Store, lease: LeaseId, after: &[u8], max_bytes: usize) -> (Vec<v1::KeyValue>, bool) {
    let (mut kvs, mut bytes) = (Vec::new(), 0);
    for key in store.attached_keys_after(lease, after) {
        bytes += key.len();
        if kvs.len() == MAX_LISTED || bytes > max_bytes {
            return (kvs, true);
        }
        let stored = store.get(key).expect("it is attached");
        let stored = VersionedValue { value: Bytes::new(), ..stored.clone() };
        kvs.push(with_key(&Bytes::copy_from_slice(key), &stored));
    }
    (kvs, false)
}

/// The lease that a client names.
pub(super) fn lease_id(id: u64) -> Result<LeaseId, Invalid> {
    match id {
        0 => Err(Invalid::Lease("no lease has the id 0".into())),
        id => Ok(LeaseId::new(id)),
    }
}

#[cfg(test)]
mod tests;
