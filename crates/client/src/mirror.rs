//! A local copy of the keys with a prefix.

use std::collections::BTreeMap;
use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::entry::owned;
use crate::lifetime::Task;
use crate::nested::Document;
use crate::raw::Received;
use crate::retry::{Pauses, Retry, wall_clock};
use crate::{Change, Client, Entry, Error, RawWatch, Stale, v1};

/// A mirror that catches up within this time after its stream has ended stays current, as in a rolling restart.
const FAILOVER_TIME: Duration = Duration::from_secs(2);

/// A mirror that is catching up reopens a stream that is silent for this long, because a node does not send the
/// revisions of other keys.
const QUIET_TIME: Duration = Duration::from_millis(200);

impl Client {
    /// Loads all keys with a prefix, and keeps them up to date in the background.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let mut config = client.mirror("app/").await?;
    /// loop {
    ///     if let Some(limit) = config.snapshot().get("app/limit") {
    ///         println!("the limit is {}", limit.text()?);
    ///     }
    ///     config.changed().await?;
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`]. Fails if the keys cannot be loaded.
    pub async fn mirror(&self, prefix: impl AsRef<[u8]>) -> Result<Mirror, Error> {
        let prefix = owned(prefix);
        let request = v1::WatchRequest { prefix_bytes: prefix.clone(), initial: true, ..Default::default() };
        let snapshot = Snapshot { prefix: prefix.clone(), ..Snapshot::default() };
        let (sender, state) =
            watch::channel(State { snapshot, version: 1, error: None, current_at: wall_clock() });
        let behind = Arc::new(Notify::new());
        let mut follower = Follower {
            watch: self.raw.watch(request),
            state: sender,
            behind: Arc::clone(&behind),
            is_reset: false,
            pending: BTreeMap::new(),
        };
        follower.load().await?;

        let seen_version = state.borrow().version;
        let retry = Retry::new(&self.raw, "mirror of", &prefix);
        let lifetime = Arc::clone(&self.raw.lifetime);
        let task = tokio::spawn(async move {
            tokio::select! {
                () = lifetime.closed() => {}
                () = follower.run(retry) => {}
            }
        });
        Ok(Mirror { state, seen_version, behind, _task: Arc::new(Task(task)) })
    }
}

/// A local copy of the keys with a prefix; see [`Client::mirror`].
///
/// The copy always equals the keys at one revision, so it never shows part of a transaction. It follows the cluster
/// across failovers and restores. After any error it keeps its last state and tries again. Meanwhile it is
/// [stale](Self::stale), and it logs when that begins and ends.
///
/// Clones share one copy and one watch, which ends when the last clone is dropped or the client is closed.
#[derive(Clone, Debug)]
pub struct Mirror {
    state: watch::Receiver<State>,
    seen_version: u64,
    /// Notified when a caller waits for a revision that does not arrive.
    behind: Arc<Notify>,
    _task: Arc<Task>,
}

#[derive(Debug)]
struct State {
    snapshot: Snapshot,
    /// Counts the changes of the keys, from 1.
    version: u64,
    /// Why the mirror is not current.
    error: Option<Error>,
    /// When the mirror was last known to be current.
    current_at: SystemTime,
}

impl State {
    fn denial(&self) -> Option<&Error> {
        self.error.as_ref().filter(|error| matches!(error, Error::Denied(_)))
    }
}

impl Mirror {
    /// Returns the last known keys, without a request, even if they are [stale](Self::stale). The next change copies the
    /// map if a snapshot is still in use, so do not hold one needlessly if there are many keys.
    pub fn snapshot(&self) -> Snapshot {
        self.state.borrow().snapshot.clone()
    }

    /// Like [`Self::snapshot`], for a caller that accepts stale keys only during an outage.
    ///
    /// # Errors
    /// [`Error::Denied`] while the cluster denies access to the keys, and [`Error::Invalid`] if the client is closed.
    pub fn current(&self) -> Result<Snapshot, Error> {
        self.state.has_changed().map_err(|_| Error::closed())?;
        let state = self.state.borrow();
        match state.denial() {
            Some(denial) => Err(denial.clone()),
            None => Ok(state.snapshot.clone()),
        }
    }

    /// Says why the mirror is not current, and since when; `None` if it is current. A hung node or a lost quorum shows
    /// within about 15 seconds.
    pub fn stale(&self) -> Option<Stale> {
        let is_running = self.state.has_changed().is_ok();
        let state = self.state.borrow();
        let error = if is_running { state.error.clone()? } else { Error::closed() };
        Some(Stale { error, since: state.current_at })
    }

    /// Waits until the keys have changed since this mirror was created or this method last returned. Returns the latest
    /// state, so a slow caller skips states. The wait outlasts outages and denials. This method is cancel safe.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the client is closed.
    pub async fn changed(&mut self) -> Result<Snapshot, Error> {
        let is_new = |state: &State| state.version != self.seen_version && state.denial().is_none();
        let state = self.state.wait_for(is_new).await.map_err(|_| Error::closed())?;
        self.seen_version = state.version;
        Ok(state.snapshot.clone())
    }

    /// Makes the next [`Self::changed`] return without waiting for a change.
    pub const fn mark_changed(&mut self) {
        self.seen_version = 0;
    }

    /// Waits until the mirror reflects all changes up to a revision, so that a program can read its own write. The write
    /// need not concern the mirror's keys. The wait outlasts outages. This method is cancel safe.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let config = client.mirror("app/").await?;
    /// let revision = client.set("app/limit", "20").await?;
    /// assert!(config.wait_for(revision).await?.revision() >= revision);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As for [`Self::current`].
    pub async fn wait_for(&self, revision: u64) -> Result<Snapshot, Error> {
        let mut state = self.state.clone();
        let mut pauses = Pauses::default();
        loop {
            tokio::select! {
                biased;
                _ = state.wait_for(|state| state.snapshot.revision >= revision || state.denial().is_some()) => {}
                () = pauses.next() => self.behind.notify_waiters(),
            }
            let snapshot = self.current()?;
            if snapshot.revision >= revision {
                return Ok(snapshot);
            }
        }
    }
}

/// The keys of a [`Mirror`] at one revision. It never changes, and cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    prefix: Bytes,
    revision: u64,
    entries: Arc<BTreeMap<Bytes, Entry>>,
}

impl Snapshot {
    /// The revision at which the keys had this state.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the entry of a key, which includes the mirror's prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&Entry> {
        self.entries.get(key.as_ref())
    }

    /// Returns all entries, in key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Entry> + ExactSizeIterator {
        self.entries.values()
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Deserializes the keys as the document that `lograft import` has flattened; see [`nested`](crate::nested). In a
    /// mirror of `app/`, the key `app/db/port` becomes the field `db.port`.
    ///
    /// # Errors
    /// As for [`Self::document`], and [`Error::Decode`] if the keys do not form a `T`.
    pub fn nested<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_path_to_error::deserialize(&self.document()?).map_err(|error| {
            Error::Decode(format!(
                "the keys below \"{}\" have another shape: {error}",
                self.prefix.escape_ascii()
            ))
        })
    }

    /// Returns the keys without the mirror's prefix, nested at their slashes.
    ///
    /// # Errors
    /// [`Error::Decode`] if the prefix does not end with a slash, a key is also a folder, or a key or value is not UTF-8.
    pub fn document(&self) -> Result<Document, Error> {
        if !self.prefix.is_empty() && !self.prefix.ends_with(b"/") {
            return Err(Error::Decode("the prefix of nested keys must end with a slash".to_owned()));
        }
        let mut document = Document::default();
        for entry in self.iter() {
            let path = entry.key().strip_prefix(&*self.prefix).unwrap_or(entry.key());
            document.add(path, entry.value()).map_err(|why| {
                Error::Decode(format!("key \"{}\" cannot be nested: {why}", entry.key().escape_ascii()))
            })?;
        }
        Ok(document)
    }
}

/// Reads a watch, and holds back its changes until they lead to the state of one revision.
struct Follower {
    watch: RawWatch,
    state: watch::Sender<State>,
    behind: Arc<Notify>,
    /// Whether `pending` replaces all keys.
    is_reset: bool,
    /// The latest change of each key; `None` for a deletion.
    pending: BTreeMap<Bytes, Option<Entry>>,
}

impl Follower {
    async fn load(&mut self) -> Result<(), Error> {
        loop {
            let response = self.watch.next().await?;
            if self.collect(response).is_some() {
                return Ok(());
            }
        }
    }

    async fn run(mut self, mut retry: Retry) {
        let state = self.state.clone();
        loop {
            let interruption = self.follow().await;

            let tolerated = if interruption.is_transient() { FAILOVER_TIME } else { Duration::ZERO };
            let mut result = {
                let mut catching_up = pin!(self.catch_up());
                match timeout(tolerated, &mut catching_up).await {
                    Ok(result) => result,
                    Err(_) => {
                        mark_stale(&state, &mut retry, interruption);
                        catching_up.await
                    }
                }
            };
            while let Err(error) = result {
                mark_stale(&state, &mut retry, error);
                retry.pause().await;
                result = self.catch_up().await;
            }

            state.send_modify(|state| state.error = None);
            retry.succeeded("current again");
        }
    }

    /// Applies changes while the mirror is current. Returns why it must catch up.
    async fn follow(&mut self) -> Error {
        let behind = Arc::clone(&self.behind);
        let mut is_behind = pin!(behind.notified());
        loop {
            self.state.send_modify(|state| state.current_at = wall_clock());
            let received = tokio::select! {
                received = self.receive() => received,
                () = &mut is_behind => Err(Error::Failed("the cluster is slow to respond".into())),
            };
            if let Err(error) = received {
                return error;
            }
        }
    }

    /// Resumes the watch, and applies changes up to a revision that a quorum has confirmed.
    async fn catch_up(&mut self) -> Result<(), Error> {
        let mut confirmed = u64::MAX;
        loop {
            self.watch.disconnect();
            // The revision falls if the cluster is replaced.
            confirmed = confirmed.min(self.watch.confirmed_revision().await?);

            let mut revision = self.receive().await?;
            while revision < confirmed
                && let Ok(received) = timeout(QUIET_TIME, self.receive()).await
            {
                revision = received?;
            }
            if revision >= confirmed {
                return Ok(());
            }
        }
    }

    /// Reads the stream until the mirror has reached a revision, and returns that. This method is cancel safe.
    async fn receive(&mut self) -> Result<u64, Error> {
        loop {
            let response = match self.watch.receive().await? {
                Received::Response(response) => response,
                Received::Interrupted(error) => return Err(error),
            };
            if let Some(revision) = self.collect(response) {
                return Ok(revision);
            }
        }
    }

    /// Collects the changes of a response. If they complete a revision, publishes them and returns that revision.
    fn collect(&mut self, response: v1::WatchResponse) -> Option<u64> {
        if response.restart {
            self.is_reset = true;
            self.pending = BTreeMap::new();
        }
        self.pending.extend(response.events.into_iter().filter_map(|event| match Change::from(event) {
            Change::Set(entry) => Some((entry.key.clone(), Some(entry))),
            Change::Delete { key, .. } => Some((key, None)),
            Change::Reset => None,
        }));

        // In the middle of a revision, a diff or a snapshot, the position is more than a revision.
        let revision = response.complete_revision;
        if revision == 0 || response.position.parse() != Ok(revision) {
            return None;
        }
        self.publish(revision);
        Some(revision)
    }

    fn publish(&mut self, revision: u64) {
        self.state.send_modify(|State { snapshot, version, .. }| {
            if self.is_reset || !self.pending.is_empty() {
                *version += 1;
            }
            snapshot.revision = revision;
            if take(&mut self.is_reset) {
                snapshot.entries = Arc::default();
            }
            for (key, entry) in take(&mut self.pending) {
                let entries = Arc::make_mut(&mut snapshot.entries);
                match entry {
                    Some(entry) => entries.insert(key, entry),
                    None => entries.remove(&key),
                };
            }
        });
    }
}

fn mark_stale(state: &watch::Sender<State>, retry: &mut Retry, error: Error) {
    // An outage does not lift a denial.
    if state.borrow().denial().is_some() && !matches!(error, Error::Denied(_)) {
        return;
    }
    state.send_modify(|state| state.error = Some(error.clone()));
    retry.failed("not current", &error);
}
