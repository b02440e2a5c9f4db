//! Rebuilds a state from a snapshot and the entries after it.

use futures_util::{StreamExt, stream};
use lograft_kv::{Store, StoreBlock, time_of};
use lograft_types::{Entry, EntryId, EntryKind, LogIndex, Revision, Term, level};

use crate::catalog::{Catalog, Gap};
use crate::object::{Head, Object, Point, Series, decode_entries, format_time};
use crate::{Error, unless_corrupt};

/// How many objects are read at a time.
const READ_AHEAD: usize = 8;

const ACCEPT_ADVICE: &str = "`lograft restore --accept-hash-mismatch` uses it anyway";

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

impl Goal {
    fn includes(self, point: Point) -> bool {
        match self {
            Self::Latest => true,
            Self::Time(time_ms) => point.time_ms <= time_ms,
            Self::Revision(revision) => point.revision <= revision,
        }
    }
}

/// What to do if the replayed state does not have the hash that the cluster recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnMismatch {
    /// Fail, and name the last point whose hash matched.
    Fail,
    /// Return the state with a warning. Missing or corrupt objects are still errors.
    Accept,
}

/// A restored state.
#[derive(Debug)]
pub struct State {
    /// Where it comes from.
    pub series: Series,
    /// The keys, with their history, and everything else that is replicated.
    pub store: Store,
    /// The last entry that it includes.
    pub last: EntryId,
    time_ms: u64,
    /// Corruption that did not prevent the restore, and other things that an operator should know.
    pub warnings: Vec<String>,
}

impl State {
    /// Where the state is in its series.
    pub const fn point(&self) -> Point {
        Point { index: self.last.index, revision: self.store.revision(), time_ms: self.time_ms }
    }

    async fn load(
        catalog: &Catalog,
        manifest: Object,
        on_mismatch: OnMismatch,
        read: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Self, Error> {
        let (series, at) = (&catalog.series, manifest.label.point());
        let (head, ()) = series.read(manifest, |_, _| Ok(())).await?;
        let (parts, mut blocks) = (catalog.parts_of(&manifest)?, Vec::new());
        let mut parsed = stream::iter(parts.clone())
            .map(|part| {
                series.read(part, |_, lines| StoreBlock::parse(&lines).map_err(|error| error.to_string()))
            })
            .buffered(READ_AHEAD);
        while let Some(part) = parsed.next().await {
            read(parts[blocks.len()].size_bytes);
            blocks.push(part?.1);
        }
        let mismatch = || format!("{} does not match its state hash", series.path(&manifest));
        let store = Store::assemble(blocks, at.index, at.revision).map_err(|_| Error::Corrupt(mismatch()))?;
        let mut warnings = Vec::new();
        if Some(store.state_hash()) != head.state_hash {
            match on_mismatch {
                OnMismatch::Fail => return Err(Error::Corrupt(format!("{}; {ACCEPT_ADVICE}", mismatch()))),
                OnMismatch::Accept => warnings.push(format!("{}: check all data", mismatch())),
            }
        }
        Ok(Self {
            series: series.clone(),
            store,
            last: EntryId::new(Term::new(head.term), at.index),
            time_ms: at.time_ms,
            warnings,
        })
    }

    fn has_reached(&self, goal: Goal) -> bool {
        matches!(goal, Goal::Revision(revision) if self.store.revision() >= revision)
    }

    /// Applies entries up to the goal. Returns whether an entry lies beyond it.
    fn apply(&mut self, entries: Vec<Entry>, goal: Goal) -> Result<bool, Error> {
        let applied = self.last.index;
        for Entry { id, kind, payload } in entries.into_iter().skip_while(|entry| entry.id.index <= applied) {
            let time_ms = time_of(&payload).unwrap_or(self.time_ms);
            if !goal.includes(Point { time_ms, ..self.point() }) {
                return Ok(true);
            }
            if kind == EntryKind::Normal {
                let reached = self.has_reached(goal).then(|| self.store.clone());
                let applied = self.store.apply(id.index, &payload);
                if let Some(store) =
                    reached.filter(|store| applied.is_err() || store.revision() != self.store.revision())
                {
                    self.store = store;
                    return Ok(true);
                }
                applied.map_err(|error| stuck(error, self.point()))?;
            } else {
                self.store.skip(id.index);
            }
            (self.last, self.time_ms) = (id, time_ms);
        }
        Ok(false)
    }

    /// Replays chunks until the goal, the index `until`, or the end of the usable ones. Returns whether the goal was reached.
    async fn replay(
        &mut self,
        catalog: &Catalog,
        goal: Goal,
        until: LogIndex,
        on_mismatch: OnMismatch,
        read: &mut (dyn FnMut(u64) + Send),
    ) -> Result<bool, Error> {
        let (mut corrupt, mut is_reached) = (Vec::new(), false);
        // A leader whose memory was corrupt may have recorded a wrong hash. A later one that matches outweighs it.
        let mut confirmed = self.point();
        let mut mismatch = None;
        'chain: loop {
            let chain = stream::iter(catalog.chain(self.last.index, &corrupt));
            let mut chunks = chain
                .map(|chunk| async move { (chunk, catalog.series.read(chunk, decode_entries).await) })
                .buffered(READ_AHEAD);
            while !is_reached
                && self.last.index < until
                && let Some((chunk, contents)) = chunks.next().await
            {
                if let Err(Error::Corrupt(why)) = contents {
                    // Another uploader may have stored the same entries.
                    corrupt.push(chunk);
                    self.warnings.push(why);
                    continue 'chain;
                }
                let (head, entries) = contents?;
                is_reached = self.apply(entries, goal)?;
                if let Some(hash) = head.state_hash.filter(|_| self.last.index == chunk.index()) {
                    if hash == self.store.state_hash() {
                        confirmed = self.point();
                        mismatch = None;
                    } else {
                        mismatch = Some(head);
                    }
                }
                read(chunk.size_bytes);
            }
            break;
        }

        if let Some(head) = mismatch {
            let why = describe_mismatch(&head);
            if on_mismatch == OnMismatch::Fail {
                return Err(stuck(format!("{why}; {ACCEPT_ADVICE}"), confirmed));
            }
            self.warnings.push(format!(
                "{why}. It may differ from the cluster's state after {confirmed}: check the data"
            ));
        }
        Ok(is_reached || self.has_reached(goal))
    }

    /// The error for a replay that has ended before the series does.
    fn interrupted(&mut self, gap: Gap) -> Error {
        let fate = if gap == Gap::Recorded { "were never uploaded" } else { "are missing" };
        self.warnings.push(format!("the entries after index {} {fate}", self.last.index));
        stuck(std::mem::take(&mut self.warnings).join("; "), self.point())
    }
}

/// Names the release whose rules the cluster followed, because it may replay the backup exactly.
fn describe_mismatch(head: &Head) -> String {
    let feature_level = head.feature_level.unwrap_or(level::BASE);
    let program = level::program_name(level::release(feature_level));
    format!(
        "the replayed state does not match the recorded hash (feature level {feature_level}, of {program})"
    )
}

fn stuck(why: impl std::fmt::Display, last: Point) -> Error {
    Error::Corrupt(format!(
        "{why}. The last point that can be restored before that is {}: --revision {}",
        format_time(last.time_ms),
        last.revision
    ))
}

/// Rebuilds the state at `goal`.
///
/// # Errors
/// Fails if several unrelated series have such a point, or none. If an object is missing or corrupt, the error names
/// the last point that can be restored.
pub async fn restore(
    all: &[Catalog],
    goal: Goal,
    on_mismatch: OnMismatch,
    progress: Progress<'_>,
) -> Result<State, Error> {
    let catalog = choose(all, goal).await?;
    // An exact state from an older snapshot is better than a doubtful one from the newest.
    match restore_series(catalog, goal, OnMismatch::Fail, progress).await {
        Err(Error::Corrupt(_)) if on_mismatch == OnMismatch::Accept => {
            restore_series(catalog, goal, on_mismatch, progress).await
        }
        result => result,
    }
}

async fn restore_series(
    catalog: &Catalog,
    goal: Goal,
    on_mismatch: OnMismatch,
    progress: Progress<'_>,
) -> Result<State, Error> {
    let mut warnings = Vec::new();
    for manifest in catalog.manifests.iter().rev().filter(|manifest| goal.includes(manifest.label.point())) {
        let chunks = catalog
            .chain(manifest.index(), &[])
            .into_iter()
            .filter(|chunk| goal.includes(chunk.label.point()));
        let total = chunks
            .chain(catalog.parts_of(manifest).unwrap_or_default())
            .map(|object| object.size_bytes)
            .sum();
        let mut read = counted(total, progress);
        let mut state = match State::load(catalog, *manifest, on_mismatch, &mut read).await {
            // An older snapshot may lead to the same point.
            Err(Error::Corrupt(why)) => {
                warnings.push(why);
                continue;
            }
            state => state?,
        };
        state.warnings.append(&mut warnings);
        let is_reached = state.replay(catalog, goal, catalog.end().index, on_mismatch, &mut read).await?
            || goal == Goal::Time(state.time_ms);
        match (goal, catalog.gap_after(state.last.index)) {
            (_, Some(gap)) if !is_reached => return Err(state.interrupted(gap)),
            (Goal::Revision(revision), _) if state.store.revision() != revision => {
                return Err(Error::NotFound(format!(
                    "the backup has no revision {revision}; the nearest point is {}",
                    state.point()
                )));
            }
            (Goal::Time(_), _) if !is_reached => {
                state.warnings.push(format!("the backup has no write after {}", state.point()))
            }
            (Goal::Latest | Goal::Time(_) | Goal::Revision(_), _) => {}
        }
        return Ok(state);
    }
    warnings.push("no intact snapshot precedes that point, so nothing up to it can be restored".to_owned());
    Err(Error::Corrupt(warnings.join("; ")))
}

/// Returns the series that has `goal`. Several series must be those of one cluster and its restores.
async fn choose(all: &[Catalog], goal: Goal) -> Result<&Catalog, Error> {
    let start =
        |catalog: &Catalog| catalog.manifests.first().map(|first| first.label.point()).unwrap_or_default();
    let Some(position) = all.iter().rposition(|catalog| goal.includes(start(catalog))) else {
        let first = all.iter().map(start).min_by_key(|start| start.time_ms).unwrap_or_default();
        return Err(Error::NotFound(format!("the backup begins later, at {first}")));
    };
    // A time after the end of an old series may belong to the expired part of the next one.
    let mut is_clear = position + 1 == all.len()
        || !matches!(goal, Goal::Time(time_ms) if time_ms > all[position].end().time_ms);
    for (old, new) in all.iter().zip(&all[1..]) {
        let head = match new.manifests.first() {
            Some(first) => unless_corrupt(new.series.read(*first, |_, _| Ok(())).await)?,
            None => None,
        };
        is_clear &= head.is_some_and(|(head, ())| head.replaces == Some(old.series.cluster))
            && old.end().time_ms <= start(new).time_ms;
    }
    if is_clear {
        return Ok(&all[position]);
    }
    let choices: Vec<_> = all
        .iter()
        .map(|one| format!("--series {} has {} to {}", one.series, start(one), one.end()))
        .collect();
    Err(Error::NotFound(format!("several clusters have backups here; choose one: {}", choices.join("; "))))
}

/// Loads every snapshot of a series, replays the entries after it, and compares the state hashes. Returns the corruption.
///
/// # Errors
/// Fails if the bucket does.
pub async fn verify(catalog: &Catalog, progress: Progress<'_>) -> Result<Vec<String>, Error> {
    let (mut read, mut problems) = (counted(catalog.size_bytes(), progress), Vec::new());
    problems.extend(catalog.manifests.is_empty().then(|| "all snapshots are missing".to_owned()));
    let mut state: Option<State> = None;
    for (number, manifest) in catalog.manifests.iter().enumerate() {
        match State::load(catalog, *manifest, OnMismatch::Fail, &mut read).await {
            // The previous state goes on, so that the chunks are still checked.
            Err(Error::Corrupt(why)) => problems.push(why),
            loaded => {
                let loaded = loaded?;
                if state.is_some_and(|replayed| {
                    replayed.last.index == loaded.last.index
                        && replayed.store.state_hash() != loaded.store.state_hash()
                }) {
                    problems.push(format!("the entries do not lead to {}", catalog.series.path(manifest)));
                }
                state = Some(loaded);
            }
        }
        let Some(mut current) = state.take() else { continue };
        let until = catalog.manifests.get(number + 1).map_or(catalog.end().index, Object::index);
        match current.replay(catalog, Goal::Latest, until, OnMismatch::Fail, &mut read).await {
            Ok(_)
                if current.last.index < until
                    && catalog.gap_after(current.last.index) == Some(Gap::Missing) =>
            {
                problems.push(current.interrupted(Gap::Missing).to_string())
            }
            Ok(_) => problems.append(&mut state.insert(current).warnings),
            Err(Error::Corrupt(why)) => problems.push(why),
            Err(error) => return Err(error),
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
