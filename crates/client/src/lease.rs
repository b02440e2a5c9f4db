//! Leases with automatic keep-alives.

use std::thread;
use std::time::Duration;

use lograft_types::MAX_LEASE_NAME_BYTES;
use tokio::runtime::{self, Handle};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep, timeout};

use crate::deadline::Deadline;
use crate::{Client, Error, RawClient, v1};

/// The number of keep-alives per TTL. With 3, the lease survives one lost response.
const KEEP_ALIVES: u32 = 3;

/// The delay before retrying a failed keep-alive.
const RETRY: Duration = Duration::from_millis(100);

/// How long the shutdown of a runtime waits, at most, for the revocation of a lease that was just dropped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// A lease that is kept alive in the background. Dropping it revokes it, which deletes its keys.
///
/// The holder must not rely on the lease after [`Self::lost`] returns. Until then, the cluster keeps the lease, even
/// across leader changes. Time for which this machine is suspended counts.
#[derive(Debug)]
#[must_use = "dropping a lease revokes it"]
pub struct Lease {
    raw: RawClient,
    id: u64,
    /// The time until which the lease is guaranteed to be valid.
    until: watch::Receiver<Deadline>,
    keeper: Task,
    revokes_on_drop: bool,
}

/// A background task that is aborted on drop.
#[derive(Debug)]
pub(crate) struct Task(pub(crate) JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Client {
    /// Grants a lease, and keeps it alive until it is dropped. `ttl` is how long its keys outlive a crash.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
    /// client.set("services/web/1", "10.0.0.7:8080").lease(&lease).await?;
    /// lease.lost().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        self.lease_for("", ttl).await
    }

    /// Grants a lease and keeps it alive. The lease's name in the lease list shows `purpose` and this process.
    pub(crate) async fn lease_for(&self, purpose: &str, ttl: Duration) -> Result<Lease, Error> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        // Grant on the keep-alive connection: a short lease could expire while a second connection is opened.
        let keeper = self.raw.keeper();
        let mut sent = Deadline::now();
        let id = keeper.grant(v1::GrantRequest { ttl_ms, id: 0, name: name_for(purpose) }).await?.id;
        if sent.plus(ttl / KEEP_ALIVES).has_passed() {
            // The grant was slow and may have been applied at any point, so renew the lease to get a known deadline.
            sent = Deadline::now();
            if keeper.keep_alive(id).await?.ttl_ms == 0 {
                return Err(Error::Failed("the lease expired before its grant was acknowledged".into()));
            }
        }
        let (until_sender, until) = watch::channel(sent.plus(ttl));
        let keeper = Task(tokio::spawn(keep_alive(keeper, id, until_sender)));
        Ok(Lease { raw: self.raw.clone(), id, until, keeper, revokes_on_drop: true })
    }
}

/// Renews a lease and extends `until`, until the lease is lost.
async fn keep_alive(keeper: RawClient, id: u64, until: watch::Sender<Deadline>) {
    loop {
        let known = *until.borrow();
        Deadline::now().plus(known.remaining() / KEEP_ALIVES).reached().await;
        let (sent, ttl_ms) = loop {
            let sent = Deadline::now();
            if known.has_passed() {
                return;
            }
            match keeper.keep_alive_until(id, known.instant()).await {
                Ok(response) => break (sent, response.ttl_ms),
                Err(_) => sleep(RETRY).await,
            }
        };
        // The loss may have been reported already, so a late response must not undo it.
        if known.has_passed() {
            return;
        }
        // A TTL of 0 means that the lease has expired or was revoked.
        until.send_replace(sent.plus(Duration::from_millis(ttl_ms)));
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
    /// The lease id.
    pub const fn id(&self) -> u64 {
        self.id
    }

    pub(crate) const fn raw(&self) -> &RawClient {
        &self.raw
    }

    /// Returns a handle that aborts the keep-alive task.
    pub(crate) fn keep_alives(&self) -> AbortHandle {
        self.keeper.0.abort_handle()
    }

    /// The time until which the lease is guaranteed to be valid, unless this machine is suspended before then. Each
    /// successful keep-alive extends it.
    pub fn until(&self) -> Instant {
        self.until.borrow().instant()
    }

    /// Whether the lease is still guaranteed to be valid.
    pub fn is_held(&self) -> bool {
        !self.until.borrow().has_passed()
    }

    /// Waits until the lease is no longer guaranteed to be valid. This method is cancel safe.
    pub async fn lost(&self) {
        let mut until = self.until.clone();
        loop {
            let known = *until.borrow_and_update();
            if known.has_passed() {
                return;
            }
            tokio::select! {
                () = known.reached() => {}
                // Once the keep-alive task has exited, the current deadline is final.
                Ok(()) = until.changed() => {}
            }
        }
    }

    /// Revokes the lease and deletes its keys. Unlike dropping the lease, this waits for the result.
    ///
    /// # Errors
    /// See [`Error`]. If revoking fails, the lease expires at the end of its TTL.
    pub async fn revoke(mut self) -> Result<(), Error> {
        self.keeper.0.abort();
        let revoked = self.raw.revoke_drawn(self.id).await;
        self.revokes_on_drop = false;
        match revoked {
            Err(Error::LeaseExpired(_)) => Ok(()),
            // If the lease no longer exists, the revocation succeeded and only its response was lost.
            Err(error @ Error::UnknownOutcome(_)) => match self.raw.keep_alive(self.id).await {
                Ok(kept) if kept.ttl_ms == 0 => Ok(()),
                _ => Err(error),
            },
            revoked => revoked.map(drop),
        }
    }

    /// Stops the keep-alives without revoking the lease, so that its keys stay until the end of its TTL.
    pub fn abandon(mut self) {
        self.revokes_on_drop = false;
    }
}

impl From<&Lease> for u64 {
    fn from(lease: &Lease) -> Self {
        lease.id
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if !self.revokes_on_drop || !self.is_held() {
            return;
        }
        let revocation = Revocation { raw: self.raw.keeper(), id: self.id, is_done: false };
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(revocation.run());
        }
    }
}

/// The revocation of a dropped lease.
///
/// A program often exits right after the drop, as with a `?` in `main`, and its runtime then drops the task unfinished.
/// In that case, or if there is no runtime, the revocation blocks until it has finished on another thread.
struct Revocation {
    raw: RawClient,
    id: u64,
    is_done: bool,
}

impl Revocation {
    async fn run(mut self) {
        // If revoking fails, the lease expires on its own.
        let _ = self.raw.revoke_drawn(self.id).await;
        self.is_done = true;
    }
}

impl Drop for Revocation {
    fn drop(&mut self) {
        // A simulated network exists only on this thread.
        if self.is_done || lograft_net::simulated().is_some() {
            return;
        }
        let raw = self.raw.reconnected();
        let id = self.id;
        let revoke = move || {
            let runtime = runtime::Builder::new_current_thread().enable_all().build().ok()?;
            let revoked = runtime.block_on(async { timeout(SHUTDOWN_TIMEOUT, raw.revoke_drawn(id)).await });
            // Do not wait for a DNS lookup.
            runtime.shutdown_background();
            revoked.ok()
        };
        // If this fails too, the lease expires on its own.
        drop(thread::Builder::new().spawn(revoke).map(thread::JoinHandle::join));
    }
}
