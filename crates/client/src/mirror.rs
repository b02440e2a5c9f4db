//! A local copy of the keys with a prefix.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::entry::owned;
use crate::lease::Task;
use crate::nested::Document;
use crate::{Change, Client, Entry, Error, RawWatch, v1};

/// The pause before a mirror tries again to reach a node.
const RETRY: Duration = Duration::from_millis(100);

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
        let mut follower =
            Follower { watch: self.raw.watch(request), is_reset: false, pending: BTreeMap::new() };
        let mut snapshot = Snapshot { prefix, ..Snapshot::default() };
        let revision = follower.receive().await?;
        follower.apply(revision, &mut snapshot);
        let (sender, state) = watch::channel(State { snapshot, error: None });
        Ok(Mirror { state, _task: Arc::new(Task(tokio::spawn(follower.run(sender)))) })
    }
}

/// A local copy of the keys with a prefix; see [`Client::mirror`].
///
/// The copy always equals the keys at one revision, so it never shows part of a transaction. It follows the cluster
/// across failovers and restores. While no node is reachable, it keeps its last state and tries again. If it
/// cannot continue, [`Self::changed`] and [`Self::error`] report why.
///
/// Clones share one copy and one watch, which ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Mirror {
    state: watch::Receiver<State>,
    _task: Arc<Task>,
}

#[derive(Debug)]
struct State {
    snapshot: Snapshot,
    /// The error that has ended the watch.
    error: Option<Error>,
}

impl Mirror {
    /// Returns the current keys, without a request. The next change copies the map if a snapshot is still in use, so
    /// do not hold one needlessly if there are many keys.
    pub fn snapshot(&self) -> Snapshot {
        self.state.borrow().snapshot.clone()
    }

    /// Returns the error that has stopped the mirror for good, such as a revoked token. Its keys are stale from then
    /// on.
    pub fn error(&self) -> Option<Error> {
        self.state.borrow().error.clone()
    }

    /// Waits until the keys have changed since this mirror was created or this method last returned. Returns the latest
    /// state, so a slow caller skips states. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the mirror has stopped for good, for example because the user has lost the permission to read the keys.
    pub async fn changed(&mut self) -> Result<Snapshot, Error> {
        let is_running = self.state.changed().await.is_ok();
        let State { snapshot, error } = &*self.state.borrow_and_update();
        match error {
            Some(error) => Err(error.clone()),
            None if is_running => Ok(snapshot.clone()),
            None => Err(Error::Invalid("the mirror has stopped: its runtime was shut down".into())),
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
    /// Whether `pending` replaces all keys.
    is_reset: bool,
    /// The latest change of each key; `None` for a deletion.
    pending: BTreeMap<Bytes, Option<Entry>>,
}

impl Follower {
    async fn run(mut self, state: watch::Sender<State>) {
        loop {
            match self.receive().await {
                Ok(revision) => {
                    state.send_if_modified(|state| self.apply(revision, &mut state.snapshot));
                }
                Err(error) if error.is_transient() => sleep(RETRY).await,
                Err(error) => return state.send_modify(|state| state.error = Some(error)),
            }
        }
    }

    /// Collects changes until they complete a revision, and returns that revision.
    async fn receive(&mut self) -> Result<u64, Error> {
        loop {
            let response = self.watch.next().await?;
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
            if response.complete_revision > 0 && response.position.parse() == Ok(response.complete_revision) {
                return Ok(response.complete_revision);
            }
        }
    }

    /// Moves the collected changes into a snapshot. Returns whether there were any.
    fn apply(&mut self, revision: u64, snapshot: &mut Snapshot) -> bool {
        let has_changes = self.is_reset || !self.pending.is_empty();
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
        has_changes
    }
}
