//! A key that exists for as long as its process runs.
//!
//! One task compares the key with what it should be, corrects it, and waits for a reason to look again. Every write is
//! conditional on the revision that the task has read, so neither a delayed write nor a rival goes unnoticed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::entry::{owned, revision_of};
use crate::lifetime::Task;
use crate::raw::Received;
use crate::retry::{Retry, wall_clock};
use crate::{Client, Entry, Error, Lease, Stale, v1};

/// How long a key outlives a crash of its process, unless the request sets another TTL.
const DEFAULT_TTL: Duration = Duration::from_secs(10);

impl Client {
    /// Keeps a key in the store until the [`Registration`] is dropped. This needs read and write permission for the key.
    ///
    /// ```no_run
    /// # async fn serve() {}
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let registration = client.register("services/api/host-1", "10.0.0.7:8080").await?;
    /// serve().await;
    /// registration.close().await?;
    /// # Ok(()) }
    /// ```
    pub fn register(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Register {
        Register { client: self.raw.keeper().into(), key: owned(key), value: owned(value), ttl: DEFAULT_TTL }
    }
}

/// A request for a [`Registration`]; see [`Client::register`].
///
/// It completes after the first attempt, and fails only if the cluster refuses that. So a service starts even during an
/// outage, or while the key of its crashed predecessor still exists. The registration is then
/// [stale](Registration::stale) at first.
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Register {
    client: Client,
    key: Bytes,
    value: Bytes,
    ttl: Duration,
}

impl Register {
    /// Sets how long the key outlives a crash of this process. The default is 10 seconds.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    async fn start(self) -> Result<Registration, Error> {
        let Self { client, key, value, ttl } = self;
        let lifetime = Arc::clone(&client.raw.lifetime);
        let command_timeout = client.raw.command_timeout;
        let retry = Retry::new(&client.raw, "registration of", &key);
        let mut keeper = Keeper { client, key, value: value.clone(), ttl, lease: None, written: 0, retry };

        let outcome = lifetime.unless_closed(keeper.reconcile(&value)).await;
        if let Err(error) = &outcome
            && error.is_refusal()
        {
            return Err(error.clone());
        }
        keeper.log(&outcome);

        let (wanted, wanted_receiver) = watch::channel(Wanted { version: 0, value });
        let (state_sender, state) =
            watch::channel(State { version: 0, refusal: None, outcome, registered_at: wall_clock() });
        let (ended_sender, ended) = watch::channel(None);
        let closing = CancellationToken::new();
        let closed = closing.clone().cancelled_owned();
        let task = tokio::spawn(async move {
            tokio::select! {
                biased;
                () = lifetime.closed() => return,
                () = closed => {}
                () = keeper.run(wanted_receiver, state_sender) => {}
            }
            if let Some(lease) = keeper.lease {
                ended_sender.send_replace(Some(lease.revoke().await));
            }
        });
        let withdrawn = AtomicU64::new(0);
        Ok(Registration { wanted, withdrawn, state, closing, ended, command_timeout, _task: Task(task) })
    }
}

impl IntoFuture for Register {
    type Output = Result<Registration, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.start().boxed()
    }
}

/// A key that exists while this process runs and can reach the cluster. Dropping it deletes the key.
///
/// The key is written again after an outage, a pause of the process, a restore, a deletion or an overwrite. A key that
/// is attached to another lease belongs to another process, and is left alone: the registration logs a warning, and
/// takes over once that key is deleted.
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
    let why = format!("another process has registered the key or given it a TTL, with lease {lease}");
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
    /// As for [`Lease::revoke`].
    pub async fn close(&self) -> Result<(), Error> {
        self.closing.cancel();
        let mut ended = self.ended.clone();
        // Without a lease to revoke, the task ends without a result.
        drop(ended.wait_for(Option::is_some).await);
        ended.borrow().clone().unwrap_or(Ok(()))
    }
}

/// The task of a registration.
struct Keeper {
    client: Client,
    key: Bytes,
    /// The last value that was stored, or else the first one.
    value: Bytes,
    ttl: Duration,
    lease: Option<Lease>,
    /// The revision of this registration's last known write; 0 if the key is not expected to exist.
    written: u64,
    retry: Retry,
}

impl Keeper {
    async fn run(&mut self, mut wanted: watch::Receiver<Wanted>, state: watch::Sender<State>) {
        loop {
            let outcome = state.borrow().outcome.clone();
            tokio::select! {
                () = self.wait_for_next_attempt(&outcome) => {}
                Ok(()) = wanted.changed() => {}
            }
            if registered_revision(&outcome).is_ok() {
                state.send_modify(|state| state.registered_at = wall_clock());
            }
            // The next attempt may take long to fail.
            if outcome.is_ok() && !self.lease.as_ref().is_some_and(Lease::is_held) {
                let lost = Err(Error::Failed("its lease was revoked, or was not renewed in time".into()));
                state.send_modify(|state| state.outcome.clone_from(&lost));
                self.log(&lost);
            }

            let Wanted { version, value } = wanted.borrow_and_update().clone();
            let last = state.borrow().clone();
            let (outcome, refusal) = match last.refusal {
                Some(refusal) if last.version == version => {
                    (self.reconcile(&self.value.clone()).await, Some(refusal))
                }
                Some(_) | None => self.store(value).await,
            };
            state.send_replace(State { version, refusal, outcome: outcome.clone(), ..last });
            self.log(&outcome);
        }
    }

    /// Registers a value. If the cluster refuses it but accepts the previous one, keeps that and also returns the refusal.
    async fn store(&mut self, value: Bytes) -> (Result<Found, Error>, Option<Error>) {
        let outcome = self.reconcile(&value).await;
        match &outcome {
            Ok(Found { rival: None, .. }) => self.value = value,
            Err(refusal @ (Error::Invalid(_) | Error::Rejected(_))) if value != self.value => {
                if let Ok(found) = self.reconcile(&self.value.clone()).await {
                    self.retry.warn(&format!("keeping the previous value: {refusal}"));
                    return (Ok(found), Some(refusal.clone()));
                }
            }
            Ok(_) | Err(_) => {}
        }
        (outcome, None)
    }

    /// Pauses after a failure. Otherwise waits until the key changes, its watch ends, or the lease may have expired.
    async fn wait_for_next_attempt(&mut self, outcome: &Result<Found, Error>) {
        let (Ok(found), Some(lease)) = (outcome, &self.lease) else { return self.retry.pause().await };
        let changed = async {
            let mut watch = self.client.raw.watch_key_after(&self.key, found.revision);
            while let Ok(Received::Response(response)) = watch.receive().await {
                if response.restart || !response.events.is_empty() {
                    break;
                }
            }
            // Another program may undo each write, or the watch may be refused each time.
            self.retry.pause().await;
        };
        tokio::select! {
            () = changed => {}
            () = lease.lost() => {}
        }
    }

    /// Gives the key this value, unless it belongs to another process.
    async fn reconcile(&mut self, value: &Bytes) -> Result<Found, Error> {
        loop {
            let get = v1::GetRequest { key_bytes: self.key.clone(), ..Default::default() };
            let response = self.client.raw.get(get).await?;
            let revision = revision_of(response.header);
            let entry = response.kv.map(Entry::from);
            let mod_revision = entry.as_ref().map_or(0, Entry::revision);
            let attached_to = entry.as_ref().and_then(Entry::lease);

            // A key that has left the lease may have expired with it.
            let is_attached = attached_to == self.lease.as_ref().map(Lease::id);
            let lease = self.valid_lease(is_attached).await?;
            if attached_to.is_some_and(|attached_to| attached_to != lease) {
                self.written = 0;
                return Ok(Found { revision, rival: attached_to });
            }
            if attached_to.is_some() && entry.as_ref().is_some_and(|entry| entry.value() == value) {
                self.written = mod_revision;
                return Ok(Found { revision, rival: None });
            }

            let revision =
                match self.client.set(&self.key, value).lease(lease).if_revision(mod_revision).await {
                    Err(Error::ConditionFailed { .. }) => continue,
                    revision => revision?,
                };
            if mod_revision != self.written {
                self.retry.warn(match entry {
                    Some(_) => {
                        "replaced a value that another client has written, or that a restore has brought back"
                    }
                    None => "the key was deleted or has expired, and was written again",
                });
            }
            self.written = revision;
            return Ok(Found { revision, rival: None });
        }
    }

    /// Returns the id of a valid lease. After an outage that is usually the old one, so the key never disappears.
    async fn valid_lease(&mut self, is_known_to_exist: bool) -> Result<u64, Error> {
        if let Some(lease) = &mut self.lease {
            if is_known_to_exist && lease.is_held() {
                return Ok(lease.id());
            }
            match lease.resume().await {
                Ok(true) => return Ok(lease.id()),
                // The client's new token may be that of another user than the lease's owner.
                Ok(false) | Err(Error::Denied(_)) => self.lease = None,
                Err(error) => return Err(error),
            }
        }
        let purpose = self.key.escape_ascii().to_string();
        let lease = self.client.lease_for(&purpose, self.ttl).await?;
        Ok(self.lease.insert(lease).id())
    }

    fn log(&mut self, outcome: &Result<Found, Error>) {
        match registered_revision(outcome) {
            Ok(_) => self.retry.succeeded("registered"),
            Err(error) => self.retry.failed("not registered", &error),
        }
    }
}
