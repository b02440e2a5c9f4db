//! The RPCs of leases.

use std::sync::Arc;

use prost::Message;
use tokio::time::Instant;

use super::call::{Call, decode};
use super::write::{DrawnGrant, DrawnRevoke};
use super::{Error, RawClient, SLOW_AFTER, v1};

const GRANT: &str = "/lograft.v1.Lease/Grant";
const REVOKE: &str = "/lograft.v1.Lease/Revoke";

impl RawClient {
    /// Grants a lease without keeping it alive. If `grant.id` is 0, the client picks a random id and retries on another
    /// endpoint after a lost response. With an explicit id, the request is sent only once, because a delayed attempt
    /// could recreate the lease after it has expired.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn grant(&self, grant: v1::GrantRequest) -> Result<v1::GrantResponse, Error> {
        if grant.id != 0 {
            self.find_majority().await?;
            return self.write(GRANT, grant).await;
        }
        DrawnGrant::send(self, GRANT, grant).await
    }

    /// Revokes a lease and deletes its keys. The request is sent only once, because a delayed attempt could revoke a
    /// later lease with the same id. [`Lease::revoke`](crate::Lease::revoke) does retry, since its random id is never
    /// reused.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn revoke(&self, id: u64) -> Result<v1::RevokeResponse, Error> {
        self.find_majority().await?;
        self.write(REVOKE, v1::RevokeRequest { id }).await
    }

    /// Switches to an endpoint that can reach a quorum, before a write that cannot be retried. Uses a linearizable
    /// read, which skips hung or partitioned nodes.
    async fn find_majority(&self) -> Result<(), Error> {
        if self.endpoints.len() == 1 {
            return Ok(());
        }
        match self
            .leases(v1::LeaseListRequest { start_after: u64::MAX, limit: 1, ..Default::default() })
            .await
        {
            Err(error) if error.is_transient() => Err(error),
            // If the read was rejected, the write will report its own error.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Revokes a lease whose id this library generated. Such an id is never reused, so the request can be retried.
    pub(crate) async fn revoke_drawn(&self, id: u64) -> Result<v1::RevokeResponse, Error> {
        let revoked = self.write(REVOKE, DrawnRevoke(v1::RevokeRequest { id })).await;
        if matches!(revoked, Ok(_) | Err(Error::LeaseExpired(_))) {
            self.lifetime.set_failed_drain(None);
        }
        revoked
    }

    /// Sends a single keep-alive, which renews the lease to its full TTL.
    ///
    /// # Errors
    /// See [`Error`]. An expired lease is not an error: [`v1::KeepAliveResponse::ttl_ms`] is then 0.
    pub async fn keep_alive(&self, id: u64) -> Result<v1::KeepAliveResponse, Error> {
        self.renew(id, self.deadline()).await
    }

    /// Sends a keep-alive for a lease that is valid until `deadline`. The caller retries after a failure.
    pub(crate) async fn keep_alive_until(
        &self,
        id: u64,
        deadline: Instant,
    ) -> Result<v1::KeepAliveResponse, Error> {
        // The only endpoint may be a load balancer. If its node hangs, leave time to reconnect to another one.
        let half = deadline.saturating_duration_since(Instant::now()) / 2;
        let is_halved = self.endpoints.len() == 1 && half > SLOW_AFTER;
        let deadline = self.deadline().min(if is_halved { deadline - half } else { deadline });
        self.renew(id, deadline).await
    }

    async fn renew(&self, id: u64, deadline: Instant) -> Result<v1::KeepAliveResponse, Error> {
        let call = Call::first_of_stream("/lograft.v1.Lease/KeepAlive");
        let message = v1::KeepAliveRequest { id }.encode_to_vec().into();
        decode(self.read_encoded(deadline, call, message).await?)
    }

    /// Returns a lease's remaining TTL.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn time_to_live(&self, ask: v1::TimeToLiveRequest) -> Result<v1::TimeToLiveResponse, Error> {
        self.read("/lograft.v1.Lease/TimeToLive", &ask).await
    }

    /// Returns a key's remaining TTL.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn key_ttl(&self, request: v1::KeyTtlRequest) -> Result<v1::KeyTtlResponse, Error> {
        self.read("/lograft.v1.Lease/KeyTtl", &request).await
    }

    /// Lists one page of keys, each with what is left of its own TTL. Lograft 0.6 lacks this method.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn list_ttls(&self, list: v1::ListTtlsRequest) -> Result<v1::ListTtlsResponse, Error> {
        self.read("/lograft.v1.Lease/ListTtls", &list).await
    }

    /// Restarts a key's own TTL. Like a read, this is safe to repeat.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn renew_key(&self, request: v1::KeyTtlRequest) -> Result<v1::KeyTtlResponse, Error> {
        self.read("/lograft.v1.Lease/RenewKey", &request).await
    }

    /// Lists leases, ordered by id.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn leases(&self, list: v1::LeaseListRequest) -> Result<v1::LeaseListResponse, Error> {
        self.read("/lograft.v1.Lease/List", &list).await
    }

    /// Lists one page of the locks and elections, ordered by name.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn locks(&self, list: v1::LocksRequest) -> Result<v1::LocksResponse, Error> {
        self.read("/lograft.v1.Lease/Locks", &list).await
    }

    /// Returns a clone that uses the keep-alive connections, which unread watches cannot block.
    pub(crate) fn keeper(&self) -> Self {
        Self { endpoints: Arc::clone(&self.keepers), ..self.clone() }
    }
}
