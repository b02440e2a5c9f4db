//! A local copy of the keys with a prefix. `follower` keeps it up to date, `file` and `format` keep it across restarts, and
//! `parser` keeps invalid states out of it.

mod approval;
mod file;
mod follower;
mod format;
mod layers;
mod once;
mod origin;
mod parser;
mod pending;
mod schemas;
mod snapshot;

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::entry::owned;
use crate::lifetime::Task;
use crate::retry::{Pauses, Retry, wall_clock};
use crate::{Client, Error, RawClient, Stale, v1};
pub use approval::Approval;
use file::MirrorFile;
use follower::{FAILOVER_TIME, Follower, holding_back};
use layers::Layers;
pub use parser::ParseRequest;
pub use snapshot::Snapshot;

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
    pub fn mirror(&self, prefix: impl AsRef<[u8]>) -> MirrorRequest {
        MirrorRequest {
            raw: self.raw.clone(),
            prefix: owned(prefix),
            overrides: Vec::new(),
            keeps_stored: false,
            file: None,
        }
    }
}

/// A request for a [`Mirror`]; see [`Client::mirror`]. It fails if the keys cannot be loaded.
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct MirrorRequest {
    raw: RawClient,
    prefix: Bytes,
    overrides: Vec<String>,
    keeps_stored: bool,
    file: Option<PathBuf>,
}

impl MirrorRequest {
    /// Lays the keys of further prefixes over those of the mirror, and later ones win. All must end with a slash.
    ///
    /// In a mirror of `prod/` with the override `canary/`, the key `canary/limit` appears as `prod/limit` for as long as
    /// it exists. Imported keys are [merged](crate::nested::overlay) like a later file. Each state is still that of one
    /// revision.
    pub fn overrides(mut self, prefixes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.overrides.extend(prefixes.into_iter().map(Into::into));
        self
    }

    /// Makes each state keep its [stored keys](Snapshot::stored). A change of a key that an override hides then counts as
    /// a [change](Mirror::changed) too.
    pub const fn keep_stored(mut self) -> Self {
        self.keeps_stored = true;
        self
    }

    /// Keeps a copy of the keys in this file, and opens the mirror from it, as stale, if the cluster is unreachable.
    ///
    /// The file is replaced atomically shortly after each change, and only its owner can read it. A denial deletes it.
    /// After a large file, the next one waits for half a second per MiB.
    /// A file that is corrupt, belongs to another prefix or cannot be written only causes a warning. A mirror that reaches
    /// a cluster while it opens ignores the file of an unrelated one.
    ///
    /// Only an empty file, or one that a mirror has written, is ever replaced or deleted. With anything else at the
    /// path, the request fails with [`Error::Invalid`], and an open mirror warns until the path is free again.
    pub fn file(mut self, path: impl Into<PathBuf>) -> Self {
        self.file = Some(path.into());
        self
    }

    async fn open(self) -> Result<Mirror, Error> {
        let (mirror, file) = self.start().await?;
        Ok(mirror.keep_in(file).await)
    }

    /// Opens a mirror that does not write its file yet.
    async fn start(self) -> Result<(Mirror, Option<MirrorFile>), Error> {
        let Self { raw, prefix, overrides, keeps_stored, file } = self;
        let layers = Layers::new(&prefix, &overrides, keeps_stored)?;
        let mut file = file.map(|path| MirrorFile::new(&raw, path, prefix.clone(), &overrides));
        let request = v1::WatchRequest {
            prefix_bytes: prefix.clone(),
            more_prefixes: overrides,
            initial: true,
            ..Default::default()
        };
        let snapshot = Snapshot { prefix: prefix.clone(), ..Snapshot::default() };
        let (sender, state) = watch::channel(State::new(snapshot, ()));
        let behind = Arc::new(Notify::new());
        let mut follower = Follower::new(raw.clone(), request, layers, sender.clone(), Arc::clone(&behind));
        let mut retry = Retry::new(&raw, "mirror of", &prefix);
        if let Some(file) = &file {
            file.check().await?;
        }

        let (loaded, has_read_file) = {
            let mut loading = pin!(follower.load());
            let quick = timeout(FAILOVER_TIME, &mut loading).await;
            // A slow start is an outage too, at whose end the owners of the keys in the file must reconnect.
            let is_outage =
                quick.as_ref().map_or(true, |loaded| loaded.as_ref().is_err_and(Error::is_transient));
            let saved = match &file {
                Some(file) if is_outage => file.read().await,
                Some(_) | None => None,
            };
            let has_read_file = saved.is_some();
            if let Some((snapshot, current_at)) = saved {
                sender.send_replace(State {
                    error: Some(holding_back()),
                    current_at,
                    ..State::new(snapshot, ())
                });
            }
            match quick {
                Ok(loaded) => (loaded, has_read_file),
                Err(_) => (loading.await, has_read_file),
            }
        };
        match (&loaded, &mut file) {
            (Ok(()), _) => {}
            (Err(error), _) if error.is_transient() && has_read_file => {
                retry.failed("opened from its file", error);
                sender.send_modify(|state| state.error = Some(error.clone()));
            }
            (Err(denial), Some(file)) if denial.is_revocation() => {
                file.store(None).await;
                return Err(denial.clone());
            }
            (Err(error), _) => return Err(error.clone()),
        }

        let task = tokio::spawn(async move {
            tokio::select! {
                () = raw.lifetime.closed() => {}
                () = follower.run(retry, loaded.err()) => {}
            }
        });
        Ok((Mirror::new(state, behind, Task(task)), file))
    }
}

impl IntoFuture for MirrorRequest {
    type Output = Result<Mirror, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.open().boxed()
    }
}

/// A local copy of the keys with a prefix; see [`Client::mirror`].
///
/// The copy always equals the keys at one revision, so it never shows part of a transaction. It follows the cluster
/// across failovers and restores. After any error it keeps its last state and tries again. Meanwhile it is
/// [stale](Self::stale), and it logs when that begins and ends.
///
/// After a restore, or an outage of more than about 3 seconds, the owners of leased keys may have to reconnect too. For 5
/// seconds, a state that lacks such a key is therefore held back, and the mirror stays stale until the key returns.
///
/// If the endpoints come to serve an unrelated cluster that has no such keys, as after a node has started without its
/// volume, the mirror keeps its keys, and is stale until that cluster has one or the first is back.
///
/// Clones share one copy and one watch, which ends when the last clone is dropped or the client is closed.
///
/// With a [parser](MirrorRequest::parse), it also has a [value](Self::value), and shows only states that are valid.
#[derive(Debug)]
pub struct Mirror<T = ()> {
    state: watch::Receiver<State<T>>,
    seen_version: u64,
    /// Notified when a caller waits for a revision that does not arrive.
    behind: Arc<Notify>,
    tasks: Vec<Arc<Task>>,
}

impl<T> Clone for Mirror<T> {
    fn clone(&self) -> Self {
        Self {
            state: self.state.clone(),
            behind: Arc::clone(&self.behind),
            tasks: self.tasks.clone(),
            ..*self
        }
    }
}

#[derive(Debug)]
struct State<T = ()> {
    snapshot: Snapshot,
    /// What the parser has made of `snapshot`.
    value: Arc<T>,
    /// The latest revision, and why the parser has rejected it, if it has.
    rejection: Option<(u64, Error)>,
    /// Counts the changes of the keys, from 1.
    version: u64,
    /// Why the mirror is not current.
    error: Option<Error>,
    /// When the mirror was last known to be current.
    current_at: SystemTime,
}

impl<T> State<T> {
    fn new(snapshot: Snapshot, value: T) -> Self {
        let value = Arc::new(value);
        Self { snapshot, value, rejection: None, version: 1, error: None, current_at: wall_clock() }
    }

    fn denial(&self) -> Option<&Error> {
        self.error.as_ref().filter(|error| matches!(error, Error::Denied(_)))
    }

    fn is_revoked(&self) -> bool {
        self.error.as_ref().is_some_and(Error::is_revocation)
    }

    /// The latest revision that has arrived, whether or not it is valid.
    fn received_revision(&self) -> u64 {
        self.rejection.as_ref().map_or(self.snapshot.revision, |(revision, _)| *revision)
    }
}

impl<T: Send + Sync + 'static> Mirror<T> {
    fn new(state: watch::Receiver<State<T>>, behind: Arc<Notify>, task: Task) -> Self {
        let seen_version = state.borrow().version;
        Self { state, seen_version, behind, tasks: vec![Arc::new(task)] }
    }

    async fn keep_in(mut self, file: Option<MirrorFile>) -> Self {
        let Some(mut file) = file else { return self };
        // A mirror that is stale from the start has opened from the file.
        if self.stale().is_none() {
            file.update(&self.state).await;
        }
        self.tasks.push(Arc::new(Task(tokio::spawn(file.follow(self.state.clone())))));
        self
    }

    /// Returns what the [parser](MirrorRequest::parse) has made of [`Self::snapshot`], the last valid state.
    pub fn value(&self) -> Arc<T> {
        Arc::clone(&self.state.borrow().value)
    }

    /// Says why the parser has rejected the latest keys; `None` if they are valid.
    pub fn rejection(&self) -> Option<Error> {
        self.state.borrow().rejection.as_ref().map(|(_, error)| error.clone())
    }

    /// Returns the last known keys, without a request, even if they are [stale](Self::stale).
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
        let is_new = |state: &State<T>| state.version != self.seen_version && state.denial().is_none();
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
    /// As for [`Self::current`], and the [rejection](Self::rejection) if the parser has not accepted that state.
    pub async fn wait_for(&self, revision: u64) -> Result<Snapshot, Error> {
        let mut state = self.state.clone();
        let mut pauses = Pauses::default();
        loop {
            tokio::select! {
                biased;
                _ = state.wait_for(|state| state.received_revision() >= revision || state.denial().is_some()) => {}
                () = pauses.next() => self.behind.notify_waiters(),
            }
            let snapshot = self.current()?;
            if snapshot.revision >= revision {
                return Ok(snapshot);
            }
            if let Some((received, error)) = &self.state.borrow().rejection
                && *received >= revision
            {
                return Err(error.clone());
            }
        }
    }
}
