//! Leases with automatic keep-alives.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep, sleep_until};

use lograft_types::MAX_LEASE_NAME_BYTES;

use super::call::{Call, decode};
use super::write::{DrawnGrant, DrawnRevoke, Write};
use super::{Client, Error, v1};

const GRANT: &str = "/lograft.v1.Lease/Grant";
const REVOKE: &str = "/lograft.v1.Lease/Revoke";

/// The number of keep-alives per TTL. With 3, the lease survives one lost response.
const KEEP_ALIVES: u32 = 3;

/// The delay before retrying a failed keep-alive.
const RETRY: Duration = Duration::from_millis(100);

/// A lease that is kept alive in the background until this handle is dropped.
///
/// The holder must not rely on the lease after [`Self::lost`] returns. Until then, the cluster keeps the lease, even
/// across leader changes. A paused process may notice the loss too late, so fence writes by passing the lease id as
/// `if_lease`.
#[derive(Debug)]
pub struct Lease {
    client: Client,
    id: u64,
    /// The time until which the lease is guaranteed to be valid.
    until: watch::Receiver<Instant>,
    keeper: Keeper,
}

/// A background task that is aborted on drop.
#[derive(Debug)]
pub(super) struct Keeper(pub(super) JoinHandle<()>);

impl Drop for Keeper {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Client {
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
        let mut grant = DrawnGrant { request: grant, client: self.clone() };
        grant.renew();
        self.write(GRANT, grant).await
    }

    /// Revokes a lease and deletes its keys. The request is sent only once, because a delayed attempt could revoke a
    /// later lease with the same id. [`Lease::revoke`] does retry, since its random id is never reused.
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
        match self.leases(v1::LeaseListRequest { start_after: u64::MAX, limit: 1 }).await {
            Err(error) if error.is_transient() => Err(error),
            // If the read was rejected, the write will report its own error.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Revokes a lease whose id this library generated. Such an id is never reused, so the request can be retried.
    pub(super) async fn revoke_drawn(&self, id: u64) -> Result<v1::RevokeResponse, Error> {
        self.write(REVOKE, DrawnRevoke(v1::RevokeRequest { id })).await
    }

    /// Sends a single keep-alive, which renews the lease to its full TTL.
    ///
    /// # Errors
    /// See [`Error`]. An expired lease is not an error: [`v1::KeepAliveResponse::ttl_ms`] is then 0.
    pub async fn keep_alive(&self, id: u64) -> Result<v1::KeepAliveResponse, Error> {
        self.keep_alive_until(id, self.deadline()).await
    }

    async fn keep_alive_until(&self, id: u64, deadline: Instant) -> Result<v1::KeepAliveResponse, Error> {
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

    /// Lists leases, ordered by id.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn leases(&self, list: v1::LeaseListRequest) -> Result<v1::LeaseListResponse, Error> {
        self.read("/lograft.v1.Lease/List", &list).await
    }

    /// Grants a lease, and keeps it alive until it is dropped.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        self.lease_for("", ttl).await
    }

    /// Grants a lease and keeps it alive. The lease's name in the lease list shows `purpose` and this process.
    pub(super) async fn lease_for(&self, purpose: &str, ttl: Duration) -> Result<Lease, Error> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        // Grant on the keep-alive connection: a short lease could expire while a second connection is opened.
        let keeper = self.keeper();
        let mut sent = Instant::now();
        let id = keeper.grant(v1::GrantRequest { ttl_ms, id: 0, name: name_for(purpose) }).await?.id;
        if sent.elapsed() > ttl / KEEP_ALIVES {
            // The grant was slow and may have been applied at any point, so renew the lease to get a known deadline.
            sent = Instant::now();
            if keeper.keep_alive(id).await?.ttl_ms == 0 {
                return Err(Error::Failed("the lease expired before its grant was acknowledged".into()));
            }
        }
        Ok(self.keep(keeper, id, sent + ttl))
    }

    /// Returns a clone that uses the keep-alive connections, which unread watches cannot block.
    pub(super) fn keeper(&self) -> Self {
        Self { endpoints: Arc::clone(&self.keepers), ..self.clone() }
    }

    /// Spawns the keep-alive task for a lease that is valid until `first_until`.
    fn keep(&self, keeper: Self, id: u64, first_until: Instant) -> Lease {
        let (until_tx, until) = watch::channel(first_until);
        let task = tokio::spawn(async move {
            let mut until = first_until;
            loop {
                let left = until.saturating_duration_since(Instant::now());
                sleep(left / KEEP_ALIVES).await;
                loop {
                    let sent = Instant::now();
                    if sent >= until {
                        return;
                    }
                    match keeper.keep_alive_until(id, until.min(sent + keeper.command_timeout)).await {
                        // The lease has expired or was revoked.
                        Ok(answer) if answer.ttl_ms == 0 => {
                            until_tx.send_replace(sent);
                            return;
                        }
                        Ok(answer) => {
                            until = until.max(sent + Duration::from_millis(answer.ttl_ms));
                            until_tx.send_replace(until);
                            break;
                        }
                        Err(_) => sleep(RETRY).await,
                    }
                }
            }
        });
        Lease { client: self.clone(), id, until, keeper: Keeper(task) }
    }
}

/// Builds a lease name from `purpose`, the hostname and the process id.
fn name_for(purpose: &str) -> String {
    // In a container, the hostname identifies the pod or container. Without a hostname, only the process id is shown.
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let holder = match lograft_net::simulated() {
        // A simulation must be deterministic across processes.
        Some(_) => "simulated".to_owned(),
        None => format!("{}:{}", host.trim(), std::process::id()),
    };
    if purpose.is_empty() {
        return holder;
    }
    // Truncate a long purpose, so that the holder at the end of the name still fits.
    let max_purpose_bytes = MAX_LEASE_NAME_BYTES.saturating_sub(holder.len() + ", ".len());
    let cut = purpose.floor_char_boundary(max_purpose_bytes);
    format!("{}, {holder}", &purpose[..cut])
}

impl Lease {
    /// The lease id. Pass it as `lease` to attach a key, or as `if_lease` to fence a write.
    pub fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns a handle that aborts the keep-alive task.
    pub(super) fn keep_alives(&self) -> AbortHandle {
        self.keeper.0.abort_handle()
    }

    /// The time until which the lease is guaranteed to be valid. Each successful keep-alive extends it.
    pub fn until(&self) -> Instant {
        *self.until.borrow()
    }

    /// Whether the lease is still guaranteed to be valid.
    pub fn is_held(&self) -> bool {
        Instant::now() < self.until()
    }

    /// Waits until the lease is no longer guaranteed to be valid.
    pub async fn lost(&self) {
        let mut until = self.until.clone();
        loop {
            let known = *until.borrow_and_update();
            if known <= Instant::now() {
                return;
            }
            tokio::select! {
                () = sleep_until(known) => {}
                changed = until.changed() => if changed.is_err() {
                    // The keep-alive task has exited, so the current deadline is final.
                    return sleep_until(known).await;
                },
            }
        }
    }

    /// Revokes the lease and deletes its keys.
    ///
    /// # Errors
    /// See [`Error`]. If revoking fails, the lease expires at the end of its TTL.
    pub async fn revoke(self) -> Result<(), Error> {
        self.keeper.0.abort();
        match self.client.revoke_drawn(self.id).await {
            // If the lease no longer exists, the revocation succeeded and only its response was lost.
            Err(error @ Error::UnknownOutcome(_)) => match self.client.keep_alive(self.id).await {
                Ok(kept) if kept.ttl_ms == 0 => Ok(()),
                _ => Err(error),
            },
            revoked => revoked.map(drop),
        }
    }
}
