//! The memory of responses. Each is charged to its connection and to a pool.

use std::sync::Arc;

use lograft_node::RequestError;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

use super::{ANONYMOUS_POOL_BYTES, Reservation, SMALL_BYTES};
use crate::tenants::{Pool, PoolPermit, Shortfall};

/// Memory reserved for response bytes, released on drop. Small responses need none, so their permit is empty.
#[derive(Debug, Default)]
pub struct ResponsePermit(Option<(OwnedSemaphorePermit, PoolPermit)>);

impl Reservation {
    /// Moves the response memory permit out of the reservation, and shrinks it to the `bytes` that are about to be
    /// sent. The caller must hold the permit until those bytes are written to the connection.
    pub fn take_response_permit(&self, bytes: usize) -> ResponsePermit {
        let mut permit = std::mem::take(&mut self.held().response);
        permit.shrink_to(bytes);
        permit
    }

    /// Reserves memory for a response if it is available now and no earlier request is waiting for it.
    pub fn try_reserve_response(&self, bytes: usize) -> Option<ResponsePermit> {
        let Some((pool, bytes)) = self.response_cost(bytes) else { return Some(ResponsePermit::default()) };
        let own = Arc::clone(&self.0.connection.response_bytes)
            .try_acquire_many_owned(self.own_permits(bytes))
            .ok()?;
        Some(ResponsePermit(Some((own, pool.take_in_turn(self.tenant(), bytes)?))))
    }

    /// Reserves memory for a response, waiting at most until `deadline`. The caller must not hold another permit during
    /// the wait, because that could block the requests that would free the memory.
    pub async fn reserve_response(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<ResponsePermit, RequestError> {
        let Some((pool, bytes)) = self.response_cost(bytes) else { return Ok(ResponsePermit::default()) };
        let connection = &self.0.connection;
        let permit = async {
            let own = Arc::clone(&connection.response_bytes)
                .acquire_many_owned(self.own_permits(bytes))
                .await
                .ok()?;
            Some(ResponsePermit(Some((own, pool.wait(self.tenant(), bytes, deadline).await?))))
        };
        // Boxed to keep the enclosing future small, because most responses never reach this point.
        let permit = Box::pin(timeout_at(deadline, permit)).await;
        permit.ok().flatten().ok_or_else(|| {
            let shortfall = pool.shortfall(self.tenant(), bytes).unwrap_or(Shortfall::Quota);
            if self.0.account.is_anonymous {
                connection.admission.anonymous_exhausted(shortfall)
            } else {
                connection.admission.exhausted(shortfall)
            }
        })
    }

    /// Grows `permit` to cover a response of `bytes`, if the memory is available now. This bypasses the queue of
    /// waiting requests, because the response is already in memory.
    pub fn grow(&self, mut permit: ResponsePermit, bytes: usize) -> Option<ResponsePermit> {
        let Some((pool, bytes)) = self.response_cost(bytes).filter(|(_, bytes)| *bytes > permit.bytes())
        else {
            return Some(permit);
        };
        let missing = bytes - permit.bytes();
        // Continue even if the connection's own response memory limit is exhausted. That limit only throttles the
        // connection; the shared pool is what bounds total memory.
        let own = |bytes| {
            Arc::clone(&self.0.connection.response_bytes).try_acquire_many_owned(self.own_permits(bytes))
        };
        let own = own(missing).or_else(|_| own(0)).ok()?;
        permit.merge(ResponsePermit(Some((own, pool.take(self.tenant(), missing)?))));
        Some(permit)
    }

    /// Stores `permit` in the reservation, to be held until the next part of the response is written.
    pub fn attach(&self, permit: ResponsePermit) {
        self.held().response.merge(permit);
    }

    /// What a response is charged to its connection. The result of a transaction may exceed the connection's limit.
    fn own_permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.0.connection.admission.connection_response_bytes)).unwrap_or(u32::MAX)
    }

    /// The memory pool that a response is charged to, and the bytes to charge; `None` if the response is small enough
    /// for the request's fixed overhead.
    fn response_cost(&self, bytes: usize) -> Option<(&Arc<Pool>, usize)> {
        let admission = &self.0.connection.admission;
        let pools = admission.pools(self.0.account);
        let limited =
            bytes.min(admission.connection_response_bytes.max(admission.buffer_sizes.large_result_bytes));
        (bytes > SMALL_BYTES).then(|| match self.0.account.is_anonymous {
            // The request itself holds a part of the same pool.
            true => (&pools.anonymous, limited.min(ANONYMOUS_POOL_BYTES / 2)),
            false => (&pools.responses, limited),
        })
    }
}

impl ResponsePermit {
    /// Whether the permit holds no memory.
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |(_, pooled)| pooled.amount())
    }

    /// Adds the memory of another permit of the same request.
    pub fn merge(&mut self, more: Self) {
        match (&mut self.0, more.0) {
            (Some((own, pooled)), Some((more_own, more_pooled))) => {
                own.merge(more_own);
                pooled.merge(more_pooled);
            }
            (Some(_), None) => {}
            (empty @ None, more) => *empty = more,
        }
    }

    fn shrink_to(&mut self, bytes: usize) {
        if let Some((own, pooled)) = &mut self.0 {
            let excess = pooled.amount().saturating_sub(bytes);
            drop((own.split(own.num_permits().saturating_sub(bytes)), pooled.split(excess)));
        }
    }
}
