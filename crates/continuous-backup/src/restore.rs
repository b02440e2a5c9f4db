//! Restores a point, and verifies a series. If several series or several moments fit a request, it fails and lists them.

use lograft_kv::Rebuild;
use lograft_node::space::budget::Budget;
use lograft_types::{LogIndex, Revision};

use crate::Error;
use crate::catalog::{Catalog, Gap};
use crate::moment::{self, Moment};
use crate::object::{Object, format_time};
use crate::replay::{OnMismatch, ReplayError, State, Stop};

/// Receives the bytes that were read, and their approximate total.
pub type Progress<'a> = &'a mut (dyn FnMut(u64, u64) + Send);

/// The point to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The end of the backup.
    Latest,
    /// The state at this time, in milliseconds since the Unix epoch; the latest one if the backup ends earlier.
    Time(u64),
    /// The last state with exactly this revision. Changes of users and leases have no revision of their own.
    Revision(Revision),
}

/// Rebuilds the state at `goal`, and evicts the history that exceeds `budget`.
///
/// # Errors
/// Fails if several series or moments fit, or none, or if a key is missing. If an object is missing or corrupt, the error
/// names the last point that can be restored.
pub async fn restore(
    all: &[Catalog],
    goal: Goal,
    on_mismatch: OnMismatch,
    budget: Budget,
    progress: Progress<'_>,
) -> Result<State, Error> {
    let catalog = choose(all)?;
    // An exact state from an older snapshot is better than a doubtful one from the newest.
    let mut restore = Restore { catalog, on_mismatch: OnMismatch::Fail, budget, progress };
    let mut restored = restore.at_goal(goal).await;
    if on_mismatch == OnMismatch::Accept && matches!(restored, Err(Error::Corrupt(_))) {
        restore.on_mismatch = on_mismatch;
        restored = restore.at_goal(goal).await;
    }
    let mut state = restored?;
    state.warn_of_plaintext();
    state.warn_of_eviction();
    state.warnings.extend(catalog.refusal_after(LogIndex::ZERO));
    Ok(state)
}

/// Returns the only series.
///
/// No series is excluded by its times. Its cluster may have been quiet while a rehearsal wrote another, and its earlier
/// points may have expired.
fn choose(all: &[Catalog]) -> Result<&Catalog, Error> {
    if let [only] = all {
        return Ok(only);
    }
    let choice = |one: &Catalog| format!("--series {} has {} to {}", one.series, one.start(), one.end());
    let choices: Vec<_> = all.iter().map(choice).collect();
    Err(Error::NotFound(format!(
        "several clusters, or clones of one, have backups here; choose one: {}",
        choices.join("; ")
    )))
}

struct Restore<'a> {
    catalog: &'a Catalog,
    on_mismatch: OnMismatch,
    budget: Budget,
    progress: Progress<'a>,
}

impl Restore<'_> {
    async fn at_goal(&mut self, goal: Goal) -> Result<State, Error> {
        match goal {
            Goal::Latest => Ok(self.at(Stop::Index(self.catalog.claimed_end())).await?),
            Goal::Time(time_ms) => self.at_time(time_ms).await,
            Goal::Revision(revision) => self.at_revision(revision).await,
        }
    }

    async fn at_revision(&mut self, revision: Revision) -> Result<State, Error> {
        if revision < self.catalog.start().revision {
            return Err(self.too_early());
        }
        let state = match self.at(Stop::Revision(revision)).await {
            Err(ReplayError::Stuck { last, .. }) if last.revision == revision => {
                self.at(Stop::Index(last.index)).await?
            }
            replayed => replayed?,
        };
        if state.store.revision() != revision {
            let nearest = state.point();
            return Err(Error::NotFound(format!(
                "the backup has no revision {revision}; the nearest point is {nearest}"
            )));
        }
        Ok(state)
    }

    async fn at_time(&mut self, time_ms: u64) -> Result<State, Error> {
        let mut state = match moment::find(self.catalog, time_ms).await? {
            Moment::At(index) => self.at(Stop::Index(index)).await?,
            Moment::Interrupted(index) => {
                return Err(self.at(Stop::Index(index)).await?.interrupted(self.catalog).into());
            }
            Moment::Unclear(indexes) => return Err(self.list_moments(time_ms, indexes).await),
            Moment::TooEarly => return Err(self.too_early()),
        };
        if state.last.index == self.catalog.end().index && state.point().time_ms < time_ms {
            if state.last.index < self.catalog.claimed_end() {
                return Err(state.interrupted(self.catalog).into());
            }
            state.warnings.push(format!("the backup has no write after {}", state.point()));
        }
        if let Some(date_ms) = moment::late_date_ms(self.catalog, state.point(), time_ms) {
            state.warnings.push(format!(
                "nothing confirms the leader's clock: the target dates this state {}, as after a late upload or a copy",
                format_time(date_ms)
            ));
        }
        if moment::is_all_postdated(self.catalog) {
            state
                .warnings
                .push("the target's clock is behind the cluster's; using the cluster's times".to_owned());
        }
        Ok(state)
    }

    async fn list_moments(&mut self, time_ms: u64, indexes: Vec<LogIndex>) -> Error {
        let mut choices = Vec::new();
        for index in indexes {
            let point = match self.at(Stop::Index(index)).await {
                Ok(state) => state.point(),
                Err(ReplayError::Stuck { last, .. }) => last,
                Err(ReplayError::Other(error)) => return error,
            };
            choices.push(format!("--revision {} is dated {}", point.revision, format_time(point.time_ms)));
        }
        choices.dedup();
        Error::NotFound(format!(
            "the clock of a leader or of the target was wrong, so several moments may be {}; choose one of these, or a revision between them: {}",
            format_time(time_ms),
            choices.join("; ")
        ))
    }

    fn too_early(&self) -> Error {
        Error::NotFound(format!("the backup begins later, at {}", self.catalog.start()))
    }

    /// Replays from the newest usable snapshot.
    async fn at(&mut self, stop: Stop) -> Result<State, ReplayError> {
        let catalog = self.catalog;
        let mut warnings = Vec::new();
        let mut key_error = None;
        let rebuild = Rebuild::within(self.budget.capacity_bytes());
        for manifest in catalog.manifests.iter().rev() {
            if !stop.includes(manifest.label.point()) {
                continue;
            }
            let mut on_read = counted(size_bytes(catalog, manifest, stop), self.progress);
            match State::load(catalog, *manifest, self.budget, rebuild, self.on_mismatch, &mut on_read).await
            {
                Ok(mut state) => {
                    state.warnings.append(&mut warnings);
                    let replayed = state.replay(catalog, stop, self.on_mismatch, &mut on_read).await;
                    return replayed.map_err(|error| key_error.map_or(error, ReplayError::Other));
                }
                Err(Error::Corrupt(why)) => warnings.push(why),
                Err(error @ Error::Key(_)) => key_error = key_error.or(Some(error)),
                Err(error) => return Err(ReplayError::Other(error)),
            }
        }
        warnings
            .push("no intact snapshot precedes that point, so nothing up to it can be restored".to_owned());
        Err(ReplayError::Other(key_error.unwrap_or_else(|| Error::Corrupt(warnings.join("; ")))))
    }
}

/// About how much a replay reads.
fn size_bytes(catalog: &Catalog, manifest: &Object, stop: Stop) -> u64 {
    let mut objects = catalog.chain(manifest.index());
    objects.retain(|chunk| stop.includes(chunk.label.point()));
    objects.extend(catalog.parts_of(manifest).unwrap_or_default());
    objects.iter().map(|object| object.size_bytes).sum()
}

/// Loads every snapshot of a series, replays the entries after it, and compares the state hashes. Returns the corruption.
///
/// # Errors
/// Fails if the bucket does, or if a key is missing.
pub async fn verify(catalog: &Catalog, budget: Budget, progress: Progress<'_>) -> Result<Vec<String>, Error> {
    if catalog.manifests.is_empty() {
        return Ok(vec!["all snapshots are missing".to_owned()]);
    }
    let mut on_read = counted(catalog.size_bytes(), progress);
    let mut problems = Vec::from_iter(catalog.refusal_after(LogIndex::ZERO));
    // The state at the next snapshot. It stands in for a corrupt one, so that the later chunks are still checked.
    let mut replayed: Option<State> = None;
    let capacity_bytes = budget.capacity_bytes();
    for (number, manifest) in catalog.manifests.iter().enumerate() {
        let replayed_hash = replayed.as_ref().map(|replayed| replayed.store.state_hash());
        let state_bytes = replayed.as_ref().map_or(0, |replayed| replayed.store.memory().total_bytes());
        if capacity_bytes > 0 && 2 * state_bytes > capacity_bytes {
            // Two states do not fit.
            replayed = None;
        }

        match State::load(catalog, *manifest, budget, Rebuild::default(), OnMismatch::Fail, &mut on_read)
            .await
        {
            Ok(loaded) => {
                if replayed_hash.is_some_and(|hash| hash != loaded.store.state_hash()) {
                    problems.push(format!("the entries do not lead to {}", catalog.series.path(manifest)));
                }
                replayed = Some(loaded);
            }
            Err(Error::Corrupt(why)) => problems.push(why),
            Err(error) => return Err(error),
        }

        let Some(state) = replayed.take() else { continue };
        let until = catalog.manifests.get(number + 1).map_or(catalog.end().index, Object::index);
        match state.replay(catalog, Stop::Index(until), OnMismatch::Fail, &mut on_read).await {
            Ok(mut state) => {
                problems.append(&mut state.warnings);
                replayed = Some(state);
            }
            Err(ReplayError::Stuck { last, .. }) if catalog.gap_after(last.index) == Some(Gap::Recorded) => {}
            Err(error) => match error.into() {
                Error::Corrupt(why) => problems.push(why),
                error => return Err(error),
            },
        }
    }
    Ok(problems)
}

fn counted(total: u64, progress: Progress<'_>) -> impl FnMut(u64) + Send {
    let mut done = 0;
    move |bytes| {
        done += bytes;
        progress(done, total.max(done));
    }
}
