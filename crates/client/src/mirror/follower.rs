//! Keeps a mirror up to date, and decides when it shows a new state.

use std::collections::BTreeMap;
use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::layers::Layers;
use super::{Snapshot, State};
use crate::raw::Received;
use crate::retry::{Retry, wall_clock};
use crate::{Change, DeleteCause, Entry, Error, RawWatch, v1};

/// A mirror that catches up within this time after its stream has ended stays current, as in a rolling restart.
pub(super) const FAILOVER_TIME: Duration = Duration::from_secs(2);

/// How long a mirror keeps leased keys after an outage or a restore. Their owners pause for up to 2 s between attempts.
const GRACE: Duration = Duration::from_secs(5);

/// A mirror that is catching up reopens a stream that is silent for this long, because a node does not send the
/// revisions of other keys.
const QUIET_TIME: Duration = Duration::from_millis(200);

/// Reads a watch, and holds back its changes until they lead to the state of one revision.
pub(super) struct Follower {
    watch: RawWatch,
    layers: Option<Layers>,
    state: watch::Sender<State>,
    behind: Arc<Notify>,
    /// Whether `pending` replaces all keys.
    is_reset: bool,
    /// The latest change of each key.
    pending: BTreeMap<Bytes, Change>,
    /// The revision to which `pending` leads; `None` in the middle of one, and once it is published.
    held_revision: Option<u64>,
    /// While the mirror catches up: from when on that counts as an outage.
    outage_from: Option<Instant>,
    /// Until then, a state that would lose leased keys is held back.
    grace_end: Instant,
}

impl Follower {
    pub(super) fn new(
        watch: RawWatch,
        layers: Option<Layers>,
        state: watch::Sender<State>,
        behind: Arc<Notify>,
    ) -> Self {
        let pending = BTreeMap::new();
        let grace_end = Instant::now();
        Self {
            watch,
            layers,
            state,
            behind,
            is_reset: false,
            pending,
            held_revision: None,
            outage_from: None,
            grace_end,
        }
    }

    /// Loads the keys. They are held back if the mirror already shows leased keys, from its file, that they lack.
    pub(super) async fn load(&mut self) -> Result<(), Error> {
        loop {
            let response = self.watch.next().await?;
            if self.collect(response).is_some() {
                break;
            }
        }
        if self.held_revision.is_none() {
            self.grace_end = Instant::now();
            self.state.send_modify(|state| state.error = None);
        }
        Ok(())
    }

    pub(super) async fn run(mut self, mut retry: Retry, failed_load: Option<Error>) {
        if let Some(error) = failed_load {
            self.outage_from = Some(Instant::now());
            self.recover(error, &mut retry).await;
        }
        loop {
            let interruption = self.follow(&mut retry).await;
            // A connection that has timed out has been dead for longer than a failover takes.
            let failover_time = if self.watch.has_timed_out() { Duration::ZERO } else { FAILOVER_TIME };
            self.outage_from = Some(Instant::now() + failover_time);
            self.recover(interruption, &mut retry).await;
        }
    }

    /// Applies changes while the mirror is connected. Returns why it must catch up.
    async fn follow(&mut self, retry: &mut Retry) -> Error {
        let behind = Arc::clone(&self.behind);
        let mut is_behind = pin!(behind.notified());
        loop {
            if self.held_revision.is_some() {
                self.state.send_modify(|state| state.error = Some(holding_back()));
                retry.failed("not current", &holding_back());
            } else {
                self.state.send_modify(|state| {
                    state.error = None;
                    state.current_at = wall_clock();
                });
                retry.succeeded("current again");
            }

            let grace_end = self.grace_end;
            let is_holding = self.held_revision.is_some();
            tokio::select! {
                received = self.receive() => if let Err(error) = received {
                    return error;
                },
                () = &mut is_behind => return Error::Failed("the cluster is slow to respond".into()),
                () = sleep_until(grace_end), if is_holding => {
                    self.publish();
                    // The next revision has begun to arrive, and is published once it is complete.
                    if (self.is_reset || !self.pending.is_empty()) && let Err(error) = self.receive().await {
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

        if self.is_in_outage() {
            self.grace_end = Instant::now() + GRACE;
        }
        self.outage_from = None;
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
            self.grace_end = Instant::now() + GRACE;
        }
        if let Some(resumed_at) = self.watch.resumed_at() {
            self.grace_end = self.grace_end.max(resumed_at + GRACE);
        }
        for change in response.events.into_iter().map(Change::from) {
            if let Change::Set(Entry { key, .. }) | Change::Delete { key, .. } = &change {
                self.pending.insert(key.clone(), change);
            }
        }

        // In the middle of a revision, a diff or a snapshot, the position is more than a revision.
        let revision = response.complete_revision;
        if revision == 0 || response.position.parse() != Ok(revision) {
            self.held_revision = None;
            return None;
        }
        self.held_revision = Some(revision);
        self.publish();
        Some(revision)
    }

    fn is_in_outage(&self) -> bool {
        self.outage_from.is_some_and(|from| from <= Instant::now())
    }

    /// Shows the state of `held_revision`, unless that would lose leased keys which may yet return.
    fn publish(&mut self) {
        let Some(revision) = self.held_revision else { return };
        let is_protected = self.is_in_outage() || Instant::now() < self.grace_end;
        let loses_leased_key = || match &self.layers {
            Some(layers) if !layers.stored.is_empty() => self.loses_leased_key(&layers.stored),
            // A mirror that has opened from its file knows only the keys that it shows.
            Some(_) | None => self.loses_leased_key(&self.state.borrow().snapshot),
        };
        if is_protected && loses_leased_key() {
            return;
        }

        self.held_revision = None;
        let is_reset = take(&mut self.is_reset);
        let mut changes = take(&mut self.pending);
        if let Some(layers) = &mut self.layers {
            changes = layers.apply(is_reset, changes);
        }
        self.state.send_modify(|State { snapshot, version, .. }| {
            if is_reset || !changes.is_empty() {
                *version += 1;
            }
            snapshot.revision = revision;
            snapshot.apply(is_reset, changes);
        });
    }

    /// Whether the pending changes take a leased key of `shown` away from its owner, or back to an earlier write.
    fn loses_leased_key(&self, shown: &Snapshot) -> bool {
        let is_lost = |old: &Entry| match self.pending.get(old.key()) {
            _ if old.lease().is_none() => false,
            Some(Change::Set(new)) => new.revision() < old.revision(),
            // An instance that has unlisted itself is about to close its port.
            Some(Change::Delete { cause, .. }) => matches!(cause, None | Some(DeleteCause::Expired)),
            Some(Change::Reset) | None => self.is_reset,
        };
        if self.is_reset {
            return shown.iter().any(is_lost);
        }
        self.pending.keys().filter_map(|key| shown.get(key)).any(is_lost)
    }
}

pub(super) fn holding_back() -> Error {
    Error::Failed("keys with a lease are missing after an outage or a restore, and may return".into())
}

fn mark_stale(state: &watch::Sender<State>, retry: &mut Retry, error: Error) {
    // An outage does not lift a denial.
    if state.borrow().denial().is_some() && !matches!(error, Error::Denied(_)) {
        return;
    }
    state.send_modify(|state| state.error = Some(error.clone()));
    retry.failed("not current", &error);
}
