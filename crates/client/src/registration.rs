//! A key that exists for as long as its process runs and passes its check.

mod claim;
mod keeper;
mod sibling;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::check::Check;
use crate::entry::owned;
use crate::lifetime::{Lifetime, Task};
use crate::retry::wall_clock;
use crate::{Client, Error, Stale};
use keeper::Keeper;

/// How long [`Registration::drain`] waits for the deletion of the key even if the drain is shorter.
const MIN_UNLIST_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a key outlives a crash of its process, unless the request sets another TTL.
const DEFAULT_TTL: Duration = Duration::from_secs(10);

impl Client {
    /// Keeps a key in the store until the [`Registration`] is dropped. This needs read and write permission for the key.
    ///
    /// ```no_run
    /// # async fn stop_signal() {}
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let check = lograft_client::Check::new("http://10.0.0.7:8080/health")?;
    /// let registration = client.register("services/api/host-1", "10.0.0.7:8080").check(check).await?;
    /// stop_signal().await;
    /// registration.drain(std::time::Duration::from_secs(3)).await;
    /// // Now stop serving.
    /// # Ok(()) }
    /// ```
    pub fn register(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Register {
        Register {
            client: self.raw.keeper().into(),
            key: owned(key),
            value: owned(value),
            ttl: DEFAULT_TTL,
            check: None,
        }
    }
}

/// A request for a [`Registration`]; see [`Client::register`].
///
/// It completes after the first attempt, and fails only if the cluster refuses that. So a service starts even during an
/// outage, or before it passes its check. The registration is then [stale](Registration::stale) at first.
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Register {
    client: Client,
    key: Bytes,
    value: Bytes,
    ttl: Duration,
    check: Option<Check>,
}

impl Register {
    /// Sets how long the key outlives a crash of this process. The default is 10 seconds.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Makes the key exist only while `check` passes.
    pub fn check(mut self, check: Check) -> Self {
        self.check = Some(check);
        self
    }

    async fn start(self) -> Result<Registration, Error> {
        let Self { client, key, value, ttl, check } = self;
        let lifetime = Arc::clone(&client.raw.lifetime);
        let command_timeout = client.raw.command_timeout;
        let was_listed = check.is_none();
        let mut keeper = Keeper::new(client, key, value.clone(), ttl);
        let outcome = lifetime.unless_closed(keeper.begin(check)).await;
        if let Err(error) = &outcome
            && error.is_refusal()
        {
            return Err(error.clone());
        }

        let (wanted, wanted_receiver) = watch::channel(Wanted { version: 0, value });
        let (state_sender, state) = watch::channel(State {
            version: 0,
            refusal: None,
            outcome,
            registered_at: wall_clock(),
            was_listed,
        });
        let (ended_sender, ended) = watch::channel(None);
        let closing = CancellationToken::new();
        let closed = closing.clone().cancelled_owned();
        let client_lifetime = Arc::clone(&lifetime);
        let task = tokio::spawn(async move {
            tokio::select! {
                biased;
                () = client_lifetime.closed() => return,
                () = closed => {}
                () = keeper.run(wanted_receiver, state_sender) => {}
            }
            if let Some(lease) = keeper.into_lease() {
                ended_sender.send_replace(Some(lease.revoke().await));
            }
        });
        let withdrawn = AtomicU64::new(0);
        Ok(Registration {
            wanted,
            withdrawn,
            state,
            closing,
            ended,
            command_timeout,
            lifetime,
            _task: Task(task),
        })
    }
}

impl IntoFuture for Register {
    type Output = Result<Registration, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.start().boxed()
    }
}

/// A key that exists while this process runs, passes its [`Check`] and can reach the cluster. Dropping it deletes the
/// key.
///
/// The key is written again after an outage, a pause of the process, a restore, a deletion or an overwrite.
///
/// A key that is attached to another lease belongs to another process. A new registration takes it over in one write,
/// when it is first listed. The other one then logs a warning, and stands by until the key is free. A registration also
/// takes its key back from the older one that a restore has brought back.
///
/// The workers of one instance can register the same key and value. A worker that sees another instance take the
/// key over from them before its own first check passes does not take the key back, but stands by as well. That
/// includes an older instance that takes its key back after a restore. If the other instance has since crashed, the key
/// is free once its TTL ends.
#[derive(Debug)]
#[must_use = "dropping a registration deletes its key"]
pub struct Registration {
    wanted: watch::Sender<Wanted>,
    /// The last version whose update has returned a refusal, so that its caller expects the previous value.
    withdrawn: AtomicU64,
    state: watch::Receiver<State>,
    closing: CancellationToken,
    /// The result of revoking the lease.
    ended: watch::Receiver<Option<Result<(), Error>>>,
    command_timeout: Duration,
    lifetime: Arc<Lifetime>,
    _task: Task,
}

/// The value that the key should have.
#[derive(Clone, Debug)]
struct Wanted {
    /// Counts the updates.
    version: u64,
    value: Bytes,
}

/// The last attempt to register the key.
#[derive(Clone, Debug)]
struct State {
    /// The version of the value that was attempted.
    version: u64,
    /// Why that value was given up for the previous one.
    refusal: Option<Error>,
    outcome: Result<Found, Error>,
    /// When the key was last known to be registered, or else when the registration began.
    registered_at: SystemTime,
    /// Whether callers may ever have seen the key.
    was_listed: bool,
}

/// Whose key exists at a revision.
#[derive(Clone, Copy, Debug)]
struct Found {
    revision: u64,
    /// The lease of another process, if the key is attached to one.
    rival: Option<u64>,
}

/// Returns the revision at which the key was registered, or why it is not.
fn registered_revision(outcome: &Result<Found, Error>) -> Result<u64, Error> {
    let Found { revision, rival } = outcome.clone()?;
    let Some(lease) = rival else { return Ok(revision) };
    let why =
        format!("another process has taken the key over or given it a TTL (lease {lease}): standing by");
    Err(Error::Rejected(why.into()))
}

fn closed() -> Error {
    Error::Invalid("the registration is closed".into())
}

impl Registration {
    /// Says why the key may be missing or have another value, and since when; `None` if it is registered.
    pub fn stale(&self) -> Option<Stale> {
        let is_running = self.state.has_changed().is_ok();
        let state = self.state.borrow();
        let error = if is_running { self.revision_in(&state).err()? } else { closed() };
        Some(Stale { error, since: state.registered_at })
    }

    /// Waits until the key is registered with its latest value. Returns a revision for
    /// [`Mirror::wait_for`](crate::Mirror::wait_for). This method is cancel safe.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the registration or its client is closed. Also fails if the cluster has refused a value that
    /// [`Self::update`] could not store at once. The previous value then stays until the next update.
    pub async fn registered(&self) -> Result<u64, Error> {
        let version = self.wanted.borrow().version;
        let is_registered =
            |state: &State| state.version >= version && registered_revision(&state.outcome).is_ok();
        self.revision_in(&self.wait_for(is_registered).await?)
    }

    /// Returns the revision at which the key had the value that the program expects, or why it does not.
    fn revision_in(&self, state: &State) -> Result<u64, Error> {
        let revision = registered_revision(&state.outcome)?;
        match &state.refusal {
            Some(refusal) if state.version > self.withdrawn.load(Ordering::Relaxed) => Err(refusal.clone()),
            Some(_) | None => Ok(revision),
        }
    }

    /// Changes the value. Returns a revision at which it is stored, or `None` if it will be stored as soon as possible.
    ///
    /// # Errors
    /// Fails if the cluster refuses the value, in which case the last stored one stays, or if the registration is closed.
    pub async fn update(&self, value: impl AsRef<[u8]>) -> Result<Option<u64>, Error> {
        let mut version = 0;
        self.wanted.send_modify(|wanted| {
            wanted.value = owned(value);
            wanted.version += 1;
            version = wanted.version;
        });

        let attempted = self.wait_for(|state| state.version >= version);
        let Ok(state) = timeout(self.command_timeout, attempted).await else { return Ok(None) };
        match state? {
            State { refusal: Some(refusal), .. } => {
                self.withdrawn.fetch_max(version, Ordering::Relaxed);
                Err(refusal)
            }
            State { outcome, .. } => Ok(registered_revision(&outcome).ok()),
        }
    }

    async fn wait_for(&self, is_wanted: impl Fn(&State) -> bool) -> Result<State, Error> {
        let mut state = self.state.clone();
        state.has_changed().map_err(|_| closed())?;
        let state = state.wait_for(is_wanted).await.map_err(|_| closed())?;
        Ok(state.clone())
    }

    /// Deletes the key, unless it belongs to another process. Unlike dropping the registration, this waits for the result.
    ///
    /// # Errors
    /// As for [`Lease::revoke`](crate::Lease::revoke).
    pub async fn close(&self) -> Result<(), Error> {
        self.closing.cancel();
        let mut ended = self.ended.clone();
        let revoked = async {
            // Without a lease to revoke, the task ends without a result.
            drop(ended.wait_for(Option::is_some).await);
            ended.borrow().clone().unwrap_or(Ok(()))
        };
        self.lifetime.await_revocation(revoked).await
    }

    /// Deletes the key, and then waits for `time`, so that callers have noticed before the service stops serving.
    ///
    /// If the key cannot be deleted, this returns after `time` or a second, whichever is longer, and the deletion goes on
    /// in the background. Until the cluster is back, releasing a lease or lock and closing the client then wait only
    /// until 3 seconds after the drain began, and later for 0.3 seconds each. It does not wait for callers if the key was
    /// never listed.
    pub async fn drain(&self, time: Duration) {
        let begun = Instant::now();
        let closed = timeout(time.max(MIN_UNLIST_TIMEOUT), self.close()).await;
        let has_answer = match &closed {
            Ok(Ok(())) => true,
            Ok(Err(error)) => error.is_refusal(),
            Err(_) => false,
        };
        if !has_answer {
            self.lifetime.set_failed_drain(Some(begun));
        }

        if !self.state.borrow().was_listed {
            return;
        }
        match closed {
            Ok(Ok(())) => sleep(time).await,
            Ok(Err(_)) | Err(_) => sleep(time.saturating_sub(begun.elapsed())).await,
        }
    }
}
