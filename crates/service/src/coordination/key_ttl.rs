//! Shows and renews the TTL of a key by its name. Only the permissions on the key count, not who owns its lease.

use bytes::Bytes;
use futures_util::future::try_join_all;
use lograft_admission::reservations::Work;
use lograft_kv::KeyRange;
use lograft_node::config::limits::MIB;
use lograft_node::{Consistency, LeaseAction, LeaseTime};
use lograft_types::{LeaseId, Reason};
use tokio::time::Instant;

use crate::access::authorizer::Permission;
use crate::data::keys::PAIR_OVERHEAD_BYTES;
use crate::node_client::view::keys::Keys;
use crate::{Error, Listed, Reply, RequestContext, Service, validate};

/// The most keys in one page of TTLs.
const MAX_LISTED: usize = 1000;

/// A page of TTLs ends once its keys have this size.
const MAX_LISTED_BYTES: usize = MIB / 4;

/// A page of TTLs takes at most one in this many of the node's pending requests, for its queries to the leader.
const PENDING_PARTS: usize = 32;

/// A key in a page of TTLs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedTtl {
    /// The key.
    pub key: Bytes,
    /// Its lease, if any.
    pub lease: LeaseId,
    /// Its own TTL; `None` if it is permanent, or attached to a granted lease.
    pub own: Option<LeaseTime>,
}

/// When a key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyTtl {
    /// Never.
    Permanent,
    /// After a TTL of its own.
    Own(LeaseTime),
    /// With the granted lease that it is attached to.
    Leased(LeaseTime),
}

impl Service {
    /// Returns the TTL of a key. With `renews`, restarts it first.
    ///
    /// # Errors
    /// Fails if the key does not exist, has no TTL of its own to renew, permission is denied, or there is no leader.
    pub async fn key_ttl(
        &self,
        context: &RequestContext,
        key: Bytes,
        renews: bool,
    ) -> Result<Reply<KeyTtl>, Error> {
        validate::key(&key, self.limits())?;
        self.deny_unauthenticated(context)?;
        let _work = context.reservation.reserve_work(Work::KeepAlive, context.deadline).await?;
        let range = KeyRange::only(&key);
        let permission = if renews { Permission::Renew(&range) } else { Permission::Read(&range) };

        // A lease that has ended may have been replaced by a write, so the key is then read again.
        let mut ended = None;
        loop {
            let view = self.view(context, permission, Consistency::Linearizable).await?;
            let header = view.header;
            let lease = view.metadata(&range).next().map(|(_, metadata)| metadata.lease);
            let lease = match lease {
                Some(lease) if Some(lease) != ended => lease,
                Some(_) | None => return Err(Error::new(Reason::KeyNotFound, "there is no such key")),
            };
            let is_own = view.keys.lease(lease).is_some_and(|lease| lease.is_key_ttl);
            drop(view);

            if renews && !is_own {
                return Err(not_renewable(lease));
            }
            if lease == LeaseId::NONE {
                return Ok(Reply { header, value: KeyTtl::Permanent });
            }
            let action = if renews { LeaseAction::Renew } else { LeaseAction::Query };
            match self.lease_time(context, lease, action).await?.value {
                Some(time) if is_own => return Ok(Reply { header, value: KeyTtl::Own(time) }),
                Some(time) => return Ok(Reply { header, value: KeyTtl::Leased(time) }),
                None => ended = Some(lease),
            }
        }
    }

    /// Lists the first keys of a range, each with what is left of its own TTL.
    ///
    /// # Errors
    /// Fails if the range is invalid, permission is denied, or no leader responds in time.
    pub async fn list_ttls(
        &self,
        context: &RequestContext,
        range: KeyRange,
    ) -> Result<Reply<Listed<ListedTtl>>, Error> {
        validate::range(&range, self.limits())?;
        let mut view = self.scan(context, Permission::Read(&range), Consistency::Linearizable).await?;
        // The queries below are part of the turn.
        let _work = view.work.take();
        let page = first_keys(&view.keys, &range);
        let size_bytes = page.items.iter().map(|item| item.key.len() + PAIR_OVERHEAD_BYTES).sum();
        let Reply { header, value: mut page } = view.reply(context, size_bytes, page).await?;

        let own: Vec<_> = (0..page.items.len()).filter(|at| page.items[*at].own.is_some()).collect();
        let leases: Vec<_> = own.iter().map(|at| page.items[*at].lease).collect();
        let times = self.times_left_ms(context, &leases).await?;
        for (at, left_ms) in own.iter().zip(&times) {
            if let Some(own) = &mut page.items[*at].own {
                own.left_ms = *left_ms;
            }
        }
        if let Some(unasked) = own.get(times.len()) {
            page.items.truncate(*unasked);
            page.more = true;
        }
        Ok(Reply { header, value: page })
    }

    /// Returns what is left of leases that the caller was allowed to list, or 0 for one that has ended. Only the leader
    /// knows that. If it is far away, the result lacks the last leases, rather than times out.
    ///
    /// # Errors
    /// Fails if no leader responds in time.
    pub async fn times_left_ms(
        &self,
        context: &RequestContext,
        leases: &[LeaseId],
    ) -> Result<Vec<u64>, Error> {
        let concurrency = self.limits().max_pending_requests.div_ceil(PENDING_PARTS);
        let halfway = Instant::now() + context.deadline.saturating_duration_since(Instant::now()) / 2;
        let mut all = Vec::new();
        for round in leases.chunks(concurrency) {
            let times =
                try_join_all(round.iter().map(|lease| self.lease_time(context, *lease, LeaseAction::Query)));
            all.extend(times.await?.into_iter().map(|time| time.value.map_or(0, |time| time.left_ms)));
            if Instant::now() >= halfway {
                break;
            }
        }
        Ok(all)
    }
}

/// Returns a page of keys, in which those with a TTL of their own still have all of it.
fn first_keys(store: &Keys, range: &KeyRange) -> Listed<ListedTtl> {
    let mut items = Vec::new();
    let mut bytes = 0;
    for (key, stored) in store.range(range) {
        if items.len() == MAX_LISTED || bytes >= MAX_LISTED_BYTES {
            return Listed { items, more: true };
        }
        bytes += key.len();
        let lease = stored.lease();
        let own = store.lease(lease).filter(|lease| lease.is_key_ttl);
        let own = own.map(|lease| LeaseTime { ttl_ms: lease.ttl_ms, left_ms: lease.ttl_ms });
        items.push(ListedTtl { key: Bytes::copy_from_slice(key), lease, own });
    }
    Listed { items, more: false }
}

fn not_renewable(lease: LeaseId) -> Error {
    let message = if lease == LeaseId::NONE {
        "the key is permanent: to give it a TTL, set it with one"
    } else {
        "the key has no TTL of its own: it is attached to a granted lease, which its holder keeps alive"
    };
    Error::new(Reason::NoKeyTtl, message)
}
