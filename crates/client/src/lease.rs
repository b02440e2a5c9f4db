//! Leases that are kept alive.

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

/// A lease is kept alive this often in its time.
///
/// 3: one lost response does no harm.
const KEEP_ALIVES: u32 = 3;

/// How long to wait after a keep-alive that has failed.
const RETRY: Duration = Duration::from_millis(100);

/// A lease, kept alive in the background until this is dropped.
///
/// Whoever holds it must not rely on it after [`Self::lost`]. Until then, the cluster keeps it, whichever node leads. But a
/// process that was stopped learns that too late: give the writes that must not be late the lease's id as `if_lease`.
#[derive(Debug)]
pub struct Lease {
    client: Client,
    id: u64,
    /// It can be relied on until then.
    until: watch::Receiver<Instant>,
    keeper: Keeper,
}

/// A task that ends when this is dropped.
#[derive(Debug)]
pub(super) struct Keeper(pub(super) JoinHandle<()>);

impl Drop for Keeper {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Client {
    /// Grants a lease without keeping it alive. Without an id, it gets a random one, and another endpoint is asked if a
    /// response is lost. With one, the request is sent once: an earlier attempt could grant it again after its end.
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

    /// Ends a lease, and deletes the keys that are attached to it. The request is sent once: an earlier attempt could end
    /// the next lease with this id. [`Lease::revoke`] knows that there will be none, and sends it again.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn revoke(&self, id: u64) -> Result<v1::RevokeResponse, Error> {
        self.find_majority().await?;
        self.write(REVOKE, v1::RevokeRequest { id }).await
    }

    /// Goes on with an endpoint that a majority answers, before a write that has only one attempt: reads pass over a node that
    /// hangs or is cut off.
    async fn find_majority(&self) -> Result<(), Error> {
        if self.endpoints.len() == 1 {
            return Ok(());
        }
        match self.leases(v1::LeaseListRequest { start_after: u64::MAX, limit: 1 }).await {
            Err(error) if error.is_transient() => Err(error),
            // The write hears of a refusal by itself.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// The same for a lease whose id this library has drawn.
    pub(super) async fn revoke_drawn(&self, id: u64) -> Result<v1::RevokeResponse, Error> {
        self.write(REVOKE, DrawnRevoke(v1::RevokeRequest { id })).await
    }

    /// Gives a lease its whole time again, once.
    ///
    /// # Errors
    /// See [`Error`]. A lease that has ended is no error: see [`v1::KeepAliveResponse::ttl_ms`].
    pub async fn keep_alive(&self, id: u64) -> Result<v1::KeepAliveResponse, Error> {
        self.keep_alive_until(id, self.deadline()).await
    }

    async fn keep_alive_until(&self, id: u64, deadline: Instant) -> Result<v1::KeepAliveResponse, Error> {
        let call = Call::first_of_stream("/lograft.v1.Lease/KeepAlive");
        let message = v1::KeepAliveRequest { id }.encode_to_vec().into();
        decode(self.read_encoded(deadline, call, message).await?)
    }

    /// How much time is left of a lease.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn time_to_live(&self, ask: v1::TimeToLiveRequest) -> Result<v1::TimeToLiveResponse, Error> {
        self.read("/lograft.v1.Lease/TimeToLive", &ask).await
    }

    /// The leases in the order of their ids.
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

    /// The same for a purpose, which the list of leases tells beside this process.
    pub(super) async fn lease_for(&self, purpose: &str, ttl: Duration) -> Result<Lease, Error> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        // On the connection that will keep it alive: a short lease has no time for another one.
        let keeper = self.keeper();
        let mut sent = Instant::now();
        let id = keeper.grant(v1::GrantRequest { ttl_ms, id: 0, name: name_for(purpose) }).await?.id;
        if sent.elapsed() > ttl / KEEP_ALIVES {
            // It took several attempts, of which any may have been applied.
            sent = Instant::now();
            if keeper.keep_alive(id).await?.ttl_ms == 0 {
                return Err(Error::Failed("the lease had ended before anybody heard of it".into()));
            }
        }
        Ok(self.keep(keeper, id, sent + ttl))
    }

    /// The same client on the connections that no unread watch holds up.
    pub(super) fn keeper(&self) -> Self {
        Self { endpoints: Arc::clone(&self.keepers), ..self.clone() }
    }

    /// Keeps a lease alive that can be relied on until then.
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
                        // It has ended.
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

/// What a lease is for, and who holds it: this process, on this host.
fn name_for(purpose: &str) -> String {
    // A container has the name of its pod or itself there. Without one, the number of the process has to do.
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let holder = match lograft_net::simulated() {
        // A seed plays the same in every process.
        Some(_) => "simulated".to_owned(),
        None => format!("{}:{}", host.trim(), std::process::id()),
    };
    if purpose.is_empty() {
        return holder;
    }
    // The end says who it is: a long purpose is cut.
    let max_purpose_bytes = MAX_LEASE_NAME_BYTES.saturating_sub(holder.len() + ", ".len());
    let cut = purpose.floor_char_boundary(max_purpose_bytes);
    format!("{}, {holder}", &purpose[..cut])
}

impl Lease {
    /// Its id: keys are attached to it with `lease`, and late writes are refused with `if_lease`.
    pub fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Ends the task that keeps it alive.
    pub(super) fn keep_alives(&self) -> AbortHandle {
        self.keeper.0.abort_handle()
    }

    /// Until when it can be relied on, unless it is kept alive again before.
    pub fn until(&self) -> Instant {
        *self.until.borrow()
    }

    /// Whether it can be relied on now.
    pub fn is_held(&self) -> bool {
        Instant::now() < self.until()
    }

    /// Waits until it can no longer be relied on.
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
                    // The keeper has given up: it can be relied on until then, and no longer.
                    return sleep_until(known).await;
                },
            }
        }
    }

    /// Ends the lease, and deletes the keys that are attached to it.
    ///
    /// # Errors
    /// See [`Error`]. The lease then ends by itself when its time is over.
    pub async fn revoke(self) -> Result<(), Error> {
        self.keeper.0.abort();
        match self.client.revoke_drawn(self.id).await {
            // If it is gone, a request was applied whose response was lost.
            Err(error @ Error::UnknownOutcome(_)) => match self.client.keep_alive(self.id).await {
                Ok(kept) if kept.ttl_ms == 0 => Ok(()),
                _ => Err(error),
            },
            revoked => revoked.map(drop),
        }
    }
}
