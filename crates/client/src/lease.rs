//! Leases with automatic keep-alives.

use std::future::pending;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use lograft_types::MAX_LEASE_NAME_BYTES;
use tokio::runtime::{self, Handle};
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::deadline::Deadline;
use crate::lifetime::{CloseGuard, Task};
use crate::retry::Pauses;
use crate::{Client, Error, RawClient, v1};

/// The number of keep-alives per TTL. With 3, the lease survives one lost response.
const KEEP_ALIVES: u32 = 3;

/// The delay before retrying a failed keep-alive.
const RETRY: Duration = Duration::from_millis(100);

/// How long the shutdown of a runtime waits, at most, for the revocation of a lease that was just dropped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a revocation is retried. A lease does not expire while the cluster is down, so it would otherwise hold up
/// its lock for another TTL after an outage.
const REVOKE_FOR: Duration = Duration::from_secs(600);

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
    /// The longest time between two keep-alives, if the TTL does not call for a shorter one.
    max_interval: Duration,
    revokes_on_drop: bool,
}

impl Client {
    /// Grants a lease, and keeps it alive until it is dropped. `ttl` is how long its keys outlive a crash.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
    /// client.set("uploads/7", "in progress").lease(&lease).await?;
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
        let granted = self.lease_with(v1::GrantRequest::default(), purpose, ttl, Duration::MAX).await;
        granted.map(|(lease, _)| lease)
    }

    /// Like [`Self::lease_for`], with further fields of the request. Renews the lease at least every `max_interval`.
    pub(crate) async fn lease_with(
        &self,
        request: v1::GrantRequest,
        purpose: &str,
        ttl: Duration,
        max_interval: Duration,
    ) -> Result<(Lease, v1::GrantResponse), Error> {
        let granting =
            self.clone().grant(v1::GrantRequest { name: name_for(purpose), ..request }, ttl, max_interval);
        let guard = self.raw.lifetime.guard();
        let granted = async {
            let (reply, replied) = oneshot::channel();
            // The grant outlives a caller that stops waiting, so that its lease is revoked.
            tokio::spawn(async move {
                drop(reply.send(granting.await));
                drop(guard);
            });
            replied.await.map_err(|_| Error::closed())?
        };
        self.raw.lifetime.unless_closed(granted).await
    }

    async fn grant(
        self,
        request: v1::GrantRequest,
        ttl: Duration,
        max_interval: Duration,
    ) -> Result<(Lease, v1::GrantResponse), Error> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        // Grant on the keep-alive connection: a short lease could expire while a second connection is opened.
        let keeper = self.raw.keeper();
        let sent = Deadline::now();
        let response = keeper.grant(v1::GrantRequest { ttl_ms, ..request }).await?;
        let id = response.id;
        let (until, keeper) = keep_alive(keeper, id, sent.plus(ttl), max_interval);
        let mut lease = Lease { raw: self.raw, id, until, keeper, max_interval, revokes_on_drop: true };
        // A slow grant may have been applied at any point, so renew the lease to get a known deadline.
        if sent.plus(ttl / KEEP_ALIVES).has_passed() && !lease.resume().await? {
            return Err(Error::Failed("the lease expired before its grant was acknowledged".into()));
        }
        Ok((lease, response))
    }
}

/// Starts the task that renews a lease until it is lost, and revokes it when the client is closed. Also returns the
/// time until which the lease is valid, which begins as `until`.
fn keep_alive(
    raw: RawClient,
    id: u64,
    until: Deadline,
    max_interval: Duration,
) -> (watch::Receiver<Deadline>, Task) {
    let (sender, receiver) = watch::channel(until);
    let mut renewals = Renewals { raw: raw.clone(), id, until: Some(until), max_interval };
    let guard = raw.lifetime.guard();
    let task = tokio::spawn(async move {
        while raw.lifetime.unless_closed(renewals.next()).await.is_ok()
            && let Some(until) = renewals.until
        {
            sender.send_replace(until);
        }
        // After a pause of this process, the deadline has long passed, and must not move forward.
        if !sender.borrow().has_passed() {
            sender.send_replace(Deadline::now());
        }

        raw.lifetime.closed().await;
        raw.revoke_in_background(id);
        drop(guard);
    });
    (receiver, Task(task))
}

/// The keep-alives of a lease; see [`RawClient::renewals`].
#[derive(Debug)]
pub struct Renewals {
    raw: RawClient,
    id: u64,
    /// The time until which the lease is valid; `None` before the first renewal.
    until: Option<Deadline>,
    max_interval: Duration,
}

impl RawClient {
    /// Keeps any lease alive, for as long as [`Renewals::next`] is awaited. Nothing revokes it.
    pub fn renewals(&self, id: u64) -> Renewals {
        Renewals { raw: self.keeper(), id, until: None, max_interval: Duration::MAX }
    }

    /// Revokes a lease whose id this library has generated, without waiting for the result.
    pub(crate) fn revoke_in_background(&self, id: u64) {
        Revocation::new(self, id).spawn();
    }
}

impl Renewals {
    /// Renews the lease: at once on the first call, and then whenever that is due.
    ///
    /// # Errors
    /// [`Error::LeaseExpired`] as soon as the lease may have expired. Until then, failures are retried, except on the
    /// first call.
    pub async fn next(&mut self) -> Result<v1::KeepAliveResponse, Error> {
        let (sent, response) = match self.until {
            Some(until) => self.renew_before(until).await?,
            None => (Deadline::now(), self.raw.keep_alive(self.id).await?),
        };
        if response.ttl_ms == 0 {
            let why =
                format!("lease {} not found: it has expired, was revoked, or was never granted", self.id);
            return Err(Error::LeaseExpired(why.into()));
        }
        self.until = Some(sent.plus(Duration::from_millis(response.ttl_ms)));
        Ok(response)
    }

    /// Returns the response to a keep-alive, and when that was sent.
    async fn renew_before(&self, until: Deadline) -> Result<(Deadline, v1::KeepAliveResponse), Error> {
        Deadline::now().plus(self.max_interval.min(until.remaining() / KEEP_ALIVES)).reached().await;
        let mut last_error = String::new();
        while !until.has_passed() {
            let sent = Deadline::now();
            match self.raw.keep_alive_until(self.id, until.instant()).await {
                // The loss may have been reported already, so a late response must not undo it.
                Ok(_) if until.has_passed() => {}
                Ok(response) => return Ok((sent, response)),
                Err(error) => {
                    last_error = format!(": {error}");
                    sleep(RETRY.min(until.remaining())).await;
                }
            }
        }
        let why = format!("lease {} was not renewed in time and may have expired{last_error}", self.id);
        Err(Error::LeaseExpired(why.into()))
    }
}

/// Builds a lease name from `purpose`, the process id and the hostname: `cleanup, pid 4711 on web1`.
fn name_for(purpose: &str) -> String {
    // In a container, the hostname identifies the pod or container.
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let holder = match lograft_net::simulated() {
        // A simulation must be deterministic across processes.
        Some(_) => "simulated".to_owned(),
        None if host.is_empty() => format!("pid {}", std::process::id()),
        None => format!("pid {} on {host}", std::process::id()),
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

    /// Renews the lease now, even if it counts as lost, and keeps it alive again. Returns whether it still exists.
    pub(crate) async fn resume(&mut self) -> Result<bool, Error> {
        let keeper = self.raw.keeper();
        let sent = Deadline::now();
        let ttl = Duration::from_millis(keeper.keep_alive(self.id).await?.ttl_ms);
        (self.until, self.keeper) = keep_alive(keeper, self.id, sent.plus(ttl), self.max_interval);
        Ok(!ttl.is_zero())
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

    /// Waits until [`Self::until`] is later than `instant`, which never happens once the lease is lost. This method is
    /// cancel safe.
    pub async fn valid_past(&self, instant: Instant) {
        if self.until.clone().wait_for(|until| until.instant() > instant).await.is_err() {
            pending().await
        }
    }

    /// Revokes the lease and deletes its keys. Unlike dropping the lease, this waits for the result. It is not an error
    /// if the lease has already ended.
    ///
    /// # Errors
    /// See [`Error`]. If revoking fails, it is retried in the background, or the lease expires at the end of its TTL.
    pub async fn revoke(mut self) -> Result<(), Error> {
        self.end().await.map(drop)
    }

    /// Like [`Self::revoke`], for the end of work that has relied on the lease.
    ///
    /// # Errors
    /// [`Error::LeaseExpired`] if the lease was lost before this call, and otherwise as for [`Self::revoke`].
    pub async fn release(mut self) -> Result<(), Error> {
        let was_held = self.is_held();
        let ended = self.end().await;
        if !was_held || ended == Ok(Ended::Earlier) {
            return Err(Error::LeaseExpired(format!("lease {} was lost before its release", self.id).into()));
        }
        ended.map(drop)
    }

    pub(crate) async fn end(&mut self) -> Result<Ended, Error> {
        let _guard = self.raw.lifetime.guard();
        self.keeper.0.abort();
        let ended = self.raw.lifetime.await_revocation(self.try_revoke()).await;
        self.revokes_on_drop = false;
        if ended.is_err() {
            self.raw.revoke_in_background(self.id);
        }
        ended
    }

    async fn try_revoke(&self) -> Result<Ended, Error> {
        let until = *self.until.borrow();
        match self.raw.revoke_drawn(self.id).await {
            Ok(revoked) => Ok(Ended::Now { deleted_keys: revoked.deleted }),
            // The lease may have expired during this call, or the client may have revoked it as it was closed.
            Err(Error::LeaseExpired(_)) if until.has_passed() || self.raw.lifetime.is_closed() => {
                Ok(Ended::Meanwhile)
            }
            Err(Error::LeaseExpired(_)) => Ok(Ended::Earlier),
            // If the lease no longer exists, the revocation succeeded and only its response was lost.
            Err(error @ Error::UnknownOutcome(_)) => match self.raw.keep_alive(self.id).await {
                Ok(kept) if kept.ttl_ms == 0 => Ok(Ended::Meanwhile),
                _ => Err(error),
            },
            Err(error) => Err(error),
        }
    }

    /// Stops the keep-alives without revoking the lease, so that its keys stay until the end of its TTL.
    pub fn abandon(mut self) {
        self.revokes_on_drop = false;
    }
}

/// When a lease has ended that its holder has asked to revoke.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    Now {
        deleted_keys: u64,
    },
    /// It was revoked by another client, or a restore has dropped it.
    Earlier,
    /// Nothing shows that it ended before the holder asked.
    Meanwhile,
}

impl From<&Lease> for u64 {
    fn from(lease: &Lease) -> Self {
        lease.id
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.revokes_on_drop {
            let mut revocation = Revocation::new(&self.raw, self.id);
            revocation.delays_shutdown = self.is_held();
            revocation.spawn();
        }
    }
}

/// The revocation of a lease that its holder no longer needs.
struct Revocation {
    raw: RawClient,
    id: u64,
    /// A program often exits right after it has dropped a lease, as with a `?` in `main`, and its runtime then drops the
    /// task unfinished. In that case, or if there is no runtime, the revocation blocks until it has finished on another
    /// thread. That is pointless once the cluster has proved unreachable.
    delays_shutdown: bool,
    _guard: CloseGuard,
}

impl Revocation {
    fn new(raw: &RawClient, id: u64) -> Self {
        Self { raw: raw.keeper(), id, delays_shutdown: false, _guard: raw.lifetime.guard() }
    }

    fn spawn(self) {
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(self.run());
        }
    }

    async fn run(mut self) {
        let lifetime = Arc::clone(&self.raw.lifetime);
        let is_revoked = tokio::select! {
            is_revoked = self.keep_trying() => is_revoked,
            () = sleep(REVOKE_FOR) => false,
            () = lifetime.ended() => false,
        };
        self.delays_shutdown = false;
        if !is_revoked {
            lifetime.revocation_failed();
        }
    }

    /// Returns whether the lease has ended.
    async fn keep_trying(&mut self) -> bool {
        let mut pauses = Pauses::default();
        loop {
            match self.raw.revoke_drawn(self.id).await {
                Ok(_) | Err(Error::LeaseExpired(_)) => return true,
                Err(error) if error.is_refusal() => return false,
                Err(_) => self.delays_shutdown = false,
            }
            pauses.next().await;
        }
    }
}

impl Drop for Revocation {
    fn drop(&mut self) {
        // A simulated network exists only on this thread.
        if !self.delays_shutdown || lograft_net::simulated().is_some() {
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
