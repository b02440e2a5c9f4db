//! Keeps a mirror up to date. [`super::pending`] decides when it shows a new state.

use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::State;
use super::layers::Layers;
use super::origin::Origin;
use super::pending::{Pending, Protection};
use super::schemas::Schemas;
use crate::raw::Received;
use crate::retry::{Retry, wall_clock};
use crate::{Error, RawClient, RawWatch, v1};

/// A mirror that catches up within this time after its stream has ended stays current, as in a rolling restart.
pub(super) const FAILOVER_TIME: Duration = Duration::from_secs(2);

/// A mirror that is catching up reopens a stream that is silent for this long, because a node does not send the
/// revisions of other keys.
const QUIET_TIME: Duration = Duration::from_millis(200);

/// Reads a watch, and holds back its changes until they lead to the state of one revision.
pub(super) struct Follower {
    raw: RawClient,
    watch: RawWatch,
    layers: Option<Layers>,
    state: watch::Sender<State>,
    behind: Arc<Notify>,
    pending: Pending,
    /// The cluster that the watch follows.
    origin: Arc<Origin>,
    schemas: Arc<Schemas>,
    /// The digest that the watch has last reported.
    schemas_digest: u64,
    /// Whether `schemas` were listed for another digest. Nothing is shown until they are listed again.
    are_schemas_outdated: bool,
    /// Whether the mirror is still being opened, so that nobody has seen its keys.
    is_opening: bool,
    protection: Protection,
}

impl Follower {
    pub(super) fn new(
        raw: RawClient,
        request: v1::WatchRequest,
        layers: Option<Layers>,
        state: watch::Sender<State>,
        behind: Arc<Notify>,
    ) -> Self {
        Self {
            watch: raw.watch(request),
            raw,
            schemas: Arc::default(),
            schemas_digest: 0,
            are_schemas_outdated: false,
            layers,
            state,
            behind,
            pending: Pending::default(),
            origin: Arc::default(),
            is_opening: true,
            protection: Protection::new(Instant::now()),
        }
    }

    /// Loads the keys. They are held back if the mirror already shows leased keys, from its file, that they lack.
    pub(super) async fn load(&mut self) -> Result<(), Error> {
        loop {
            let response = self.watch.next().await?;
            if self.collect(response).await?.is_some() {
                break;
            }
        }
        if self.pending.revision().is_none() {
            self.protection = Protection::new(Instant::now());
            self.state.send_modify(|state| state.error = None);
        }
        Ok(())
    }

    pub(super) async fn run(mut self, mut retry: Retry, failed_load: Option<Error>) {
        self.is_opening = false;
        if let Some(error) = failed_load {
            self.protection.interrupt(Instant::now());
            self.recover(error, &mut retry).await;
        }
        loop {
            let interruption = self.follow(&mut retry).await;
            // A connection that has timed out has been dead for longer than a failover takes.
            let failover_time = if self.watch.has_timed_out() { Duration::ZERO } else { FAILOVER_TIME };
            self.protection.interrupt(Instant::now() + failover_time);
            self.recover(interruption, &mut retry).await;
        }
    }

    /// Applies changes while the mirror is connected. Returns why it must catch up.
    async fn follow(&mut self, retry: &mut Retry) -> Error {
        let behind = Arc::clone(&self.behind);
        let mut is_behind = pin!(behind.notified());
        loop {
            let is_holding = self.pending.revision().is_some();
            let is_abandoned = is_holding && self.is_abandoned();
            if is_holding {
                let why = if is_abandoned { abandoned() } else { holding_back() };
                retry.failed("not current", &why);
                self.state.send_modify(|state| state.error = Some(why));
            } else {
                self.state.send_modify(|state| {
                    state.error = None;
                    state.current_at = wall_clock();
                });
                retry.succeeded("current again");
            }

            let grace_end = self.protection.grace_end();
            tokio::select! {
                received = self.receive() => if let Err(error) = received {
                    return error;
                },
                () = &mut is_behind => return Error::Failed("the cluster is slow to respond".into()),
                () = sleep_until(grace_end), if is_holding && !is_abandoned => {
                    self.publish();
                    // The next revision has begun to arrive, and is published once it is complete.
                    if !self.pending.is_empty() && let Err(error) = self.receive().await {
                        return error;
                    }
                }
            }
        }
    }

    /// Catches up after an interruption, and marks the mirror as stale if that takes long.
    async fn recover(&mut self, interruption: Error, retry: &mut Retry) {
        let state = self.state.clone();
        let tolerated = if interruption.is_transient() { FAILOVER_TIME } else { Duration::ZERO };
        let mut result = {
            let mut catching_up = pin!(self.catch_up());
            match timeout(tolerated, &mut catching_up).await {
                Ok(result) => result,
                Err(_) => {
                    mark_stale(&state, retry, interruption);
                    catching_up.await
                }
            }
        };
        while let Err(error) = result {
            mark_stale(&state, retry, error);
            retry.pause().await;
            result = self.catch_up().await;
        }

        self.protection.recover(Instant::now());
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

    /// Reads the stream until it has reached a revision, and returns that. This method is cancel safe.
    async fn receive(&mut self) -> Result<u64, Error> {
        // An earlier call may have been canceled while it listed the schemas.
        if self.are_schemas_outdated
            && let Some(revision) = self.complete().await?
        {
            return Ok(revision);
        }
        loop {
            let response = match self.watch.receive().await? {
                Received::Response(response) => response,
                Received::Interrupted(error) => return Err(error),
            };
            if let Some(revision) = self.collect(response).await? {
                return Ok(revision);
            }
        }
    }

    /// Collects the changes of a response. If they complete a revision, publishes them and returns that revision.
    async fn collect(&mut self, response: v1::WatchResponse) -> Result<Option<u64>, Error> {
        if response.restart {
            self.protection.extend(Instant::now());
        }
        if let Some(resumed_at) = self.watch.resumed_at() {
            self.protection.extend(resumed_at);
        }
        // The origin only changes while the keys are replaced, or before a new cluster has any.
        if response.restart || self.pending.is_reset() || self.state.borrow().snapshot.is_empty() {
            Arc::make_mut(&mut self.origin).update(&response);
        }
        self.are_schemas_outdated |= self.schemas_digest != response.schemas_digest;
        self.schemas_digest = response.schemas_digest;
        self.pending.add(response);
        self.complete().await
    }

    /// Publishes the pending changes if they complete a revision, and returns that. This method is cancel safe.
    async fn complete(&mut self) -> Result<Option<u64>, Error> {
        let Some(revision) = self.pending.revision() else { return Ok(None) };
        if self.are_schemas_outdated {
            let prefix = self.state.borrow().snapshot.prefix.clone();
            self.schemas = Arc::new(Schemas::new(self.raw.all_schemas(prefix).await?));
            self.are_schemas_outdated = false;
        }
        self.publish();
        Ok(Some(revision))
    }

    /// Whether the pending revision would replace the mirror's keys with those of an unrelated cluster.
    fn changes_cluster(&self) -> bool {
        let shown = &self.state.borrow().snapshot;
        self.pending.is_reset()
            && !shown.is_empty()
            && shown.origin.is_foreign_to(&self.origin, self.pending.sets_a_key())
    }

    /// Whether an unrelated cluster without any of the keys has taken the place of theirs. The mirror may have their last
    /// copy.
    fn is_abandoned(&self) -> bool {
        self.changes_cluster() && !self.pending.sets_a_key()
    }

    /// Shows the pending revision, unless that would lose keys which may yet return.
    fn publish(&mut self) {
        let Some(revision) = self.pending.revision().filter(|_| !self.are_schemas_outdated) else { return };
        let shown = self.state.borrow().snapshot.clone();
        let loses_leased_key = || match &self.layers {
            Some(layers) if !layers.stored.is_empty() => self.pending.loses_leased_key(&layers.stored),
            // A mirror that has opened from its file knows only the keys that it shows.
            Some(layers) => self.pending.through(layers, &shown).loses_leased_key(&shown),
            None => self.pending.loses_leased_key(&shown),
        };
        let ignores_file = self.is_opening && self.changes_cluster();
        if !ignores_file
            && (self.is_abandoned() || self.protection.is_active(Instant::now()) && loses_leased_key())
        {
            return;
        }

        let (is_reset, mut changes) = take(&mut self.pending).into_changes();
        let has_changes = !changes.is_empty();
        let mut stored = None;
        if let Some(layers) = &mut self.layers {
            changes = layers.apply(is_reset, changes, &shown, &self.schemas);
            stored = layers.kept();
        }
        let is_changed = is_reset || !changes.is_empty() || has_changes && stored.is_some();
        self.state.send_modify(|State { snapshot, version, .. }| {
            if is_changed || snapshot.schemas != self.schemas {
                *version += 1;
            }
            snapshot.origin = Arc::clone(&self.origin);
            snapshot.schemas = Arc::clone(&self.schemas);
            snapshot.stored = stored;
            snapshot.revision = revision;
            snapshot.apply(is_reset, changes);
        });
    }
}

pub(super) fn holding_back() -> Error {
    Error::Failed("keys with a lease are missing after an outage or a restore, and may return".into())
}

fn abandoned() -> Error {
    Error::Failed(
        "the endpoints now serve an unrelated cluster without these keys, as after a node has started without its data"
            .into(),
    )
}

fn mark_stale(state: &watch::Sender<State>, retry: &mut Retry, error: Error) {
    // An outage does not lift a denial, nor does an expiry lift a revocation.
    let severity = |error: &Error| (matches!(error, Error::Denied(_)), error.is_revocation());
    if state.borrow().denial().is_some_and(|denial| severity(&error) < severity(denial)) {
        return;
    }
    state.send_modify(|state| state.error = Some(error.clone()));
    retry.failed("not current", &error);
}
