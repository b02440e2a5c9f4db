//! Shows and renews the TTL of a key by its name. Only the permissions on the key count, not who owns its lease.

use bytes::Bytes;
use lograft_admission::reservations::Work;
use lograft_kv::KeyRange;
use lograft_node::{Consistency, LeaseAction, LeaseTime};
use lograft_types::{LeaseId, Reason};

use crate::access::authorizer::Permission;
use crate::{Error, Reply, RequestContext, Service, validate};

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
            let (header, store, _) =
                self.authorized_view(context, permission, Consistency::Linearizable).await?;
            let lease = match store.get(&key).map(|stored| stored.lease()) {
                Some(lease) if Some(lease) != ended => lease,
                Some(_) | None => return Err(Error::new(Reason::KeyNotFound, "there is no such key")),
            };
            let is_own = store.lease(lease).is_some_and(|lease| lease.is_key_ttl);
            drop(store);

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
}

fn not_renewable(lease: LeaseId) -> Error {
    let message = if lease == LeaseId::NONE {
        "the key is permanent: to give it a TTL, set it with one"
    } else {
        "the key has no TTL of its own: it is attached to a granted lease, which its holder keeps alive"
    };
    Error::new(Reason::NoKeyTtl, message)
}
