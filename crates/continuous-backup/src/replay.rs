//! Rebuilds a state from a snapshot and the entries after it.
//!
//! # Invariants
//! - Entries are applied once each, in order.
//! - A replay ends only after it has read, to its end, every chunk that has an entry of the result. So the hashes and
//!   links of those chunks vouch for it, and a second history is noticed. Once a [`Rebuild`] has evicted history, only
//!   the links do, because the state hashes cover the history.

use std::sync::mpsc;

use futures_util::future::join;
use futures_util::{StreamExt, stream};
use lograft_admission::memory::used_bytes;
use lograft_kv::{BlockCheck, Rebuild, RebuildError, StateMemory, Store, StoreBlock, StoreCheck, time_of};
use lograft_node::space::budget::{Budget, Pressure};
use lograft_os::host::is_simulated;
use lograft_runtime::tasks::blocking;
use lograft_types::level;
use lograft_types::{Entry, EntryId, LogIndex, Revision, Term};

use crate::Error;
use crate::catalog::{Catalog, Gap};
use crate::link::{self, Link};
use crate::object::{Head, OBJECT_BYTES, Object, Point, Series, decode_entries, format_time};

/// The most objects that are read at a time.
const MAX_READ_AHEAD: u64 = 8;
/// The buffers for one of them: it is stored, unpacked and parsed.
const READ_BYTES: u64 = 8 * OBJECT_BYTES as u64;

const ACCEPT_ADVICE: &str = "`lograft restore --accept-hash-mismatch` uses it anyway";

/// Receives the size of each object that was read.
pub(crate) type OnRead<'a> = &'a mut (dyn FnMut(u64) + Send);

/// What to do if the replayed state does not have the hash that the cluster recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnMismatch {
    /// Fail, and name the last point whose hash matched.
    Fail,
    /// Return the state with a warning. Missing or corrupt objects are still errors.
    Accept,
}

/// Where a replay ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    Index(LogIndex),
    /// Before the first entry that raises the revision above this one, or at the end of the series.
    Revision(Revision),
}

impl Stop {
    pub(crate) fn includes(self, point: Point) -> bool {
        match self {
            Self::Index(index) => point.index <= index,
            Self::Revision(revision) => point.revision <= revision,
        }
    }
}

/// Why a replay has not reached its end.
#[derive(Debug)]
pub(crate) enum ReplayError {
    /// Nothing after the point `last` can be restored.
    Stuck {
        why: String,
        last: Point,
    },
    Other(Error),
}

impl From<ReplayError> for Error {
    fn from(error: ReplayError) -> Self {
        match error {
            ReplayError::Stuck { why, last } => Self::Corrupt(format!(
                "{why}. The last point that can be restored before that is {}: --revision {}",
                format_time(last.time_ms),
                last.revision
            )),
            ReplayError::Other(error) => error,
        }
    }
}

/// A restored state.
#[derive(Clone, Debug)]
pub struct State {
    /// Where it comes from.
    pub series: Series,
    /// The keys, with their history, and everything else that is replicated.
    pub store: Store,
    /// The last entry that it includes.
    pub last: EntryId,
    time_ms: u64,
    link: Option<Link>,
    budget: Budget,
    rebuild: Rebuild,
    /// The objects that were applied, and are not encrypted although there is a key.
    plaintext: Vec<Object>,
    /// Corruption that did not prevent the restore, and other things that an operator should know.
    pub warnings: Vec<String>,
}

impl State {
    /// Where the state is in its series.
    pub const fn point(&self) -> Point {
        Point { index: self.last.index, revision: self.store.revision(), time_ms: self.time_ms }
    }

    /// Loads a snapshot.
    pub(crate) async fn load(
        catalog: &Catalog,
        manifest: Object,
        budget: Budget,
        rebuild: Rebuild,
        on_mismatch: OnMismatch,
        on_read: OnRead<'_>,
    ) -> Result<Self, Error> {
        let series = &catalog.series;
        let head = series.read_head(manifest).await?;
        let parts = catalog.parts_of(&manifest)?;
        let at = manifest.label.point();
        let mismatch = format!("{} does not match its state hash", series.path(&manifest));
        let Some(Loaded { store, state_hash, rebuild }) =
            load_parts(series, &parts, at, budget, rebuild, on_read).await?
        else {
            return Err(Error::Corrupt(mismatch));
        };
        let mut warnings = Vec::new();
        if Some(state_hash) != head.state_hash {
            match on_mismatch {
                OnMismatch::Fail => return Err(Error::Corrupt(format!("{mismatch}; {ACCEPT_ADVICE}"))),
                OnMismatch::Accept => warnings.push(format!("{mismatch}: check all data")),
            }
        }
        let last = EntryId::new(Term::new(head.term), at.index);
        let plaintext =
            [manifest].into_iter().chain(parts).filter(|object| lacks_encryption(series, object)).collect();
        Ok(Self {
            series: series.clone(),
            store,
            last,
            time_ms: at.time_ms,
            link: head.link,
            budget,
            rebuild,
            plaintext,
            warnings,
        })
    }

    /// Adds a warning if history was evicted on the way to this state.
    pub(crate) fn warn_of_eviction(&mut self) {
        if let Some(warning) = self.rebuild.warning() {
            self.warnings.push(format!(
                "{warning}; later entries were checked by their checksums, but not by state hashes"
            ));
        }
    }

    /// Adds a warning that names the plaintext in this state.
    pub(crate) fn warn_of_plaintext(&mut self) {
        // A replay to a revision may have ended before the first entry of its last chunk.
        let last = self.last.index;
        self.plaintext.retain(|object| object.index() <= last || object.after() < last);
        if !self.plaintext.is_empty() {
            let paths = self.series.paths(&self.plaintext);
            self.warnings.push(format!("this point includes data that was not encrypted: {paths}"));
        }
    }

    /// Applies the entries up to `stop`.
    pub(crate) async fn replay(
        self,
        catalog: &Catalog,
        stop: Stop,
        on_mismatch: OnMismatch,
        on_read: OnRead<'_>,
    ) -> Result<Self, ReplayError> {
        if stop == Stop::Index(self.last.index) {
            return Ok(self);
        }
        let budget = self.budget;
        let chunks = catalog.chunks_after(self.last.index);
        let read = |position: usize| catalog.series.read(chunks[position], decode_entries);
        let mut contents = stream::iter(0..chunks.len()).map(read).buffered(read_ahead(budget));

        let mut replay = Replay {
            stop,
            passed: vec![self.point()],
            confirmed: self.point(),
            mismatch: None,
            result: None,
            state: self,
        };
        for (position, chunk) in chunks.iter().enumerate() {
            if !chunks[position..].iter().any(|chunk| replay.needs(chunk)) {
                break;
            }
            if !has_memory(budget) {
                let state = replay.state.rebuild.essential(replay.state.store.memory());
                return Err(ReplayError::Other(out_of_memory(budget, state)));
            }
            match contents.next().await.expect("each chunk should be read") {
                Ok(_) if chunk.after() > replay.state.last.index => {}
                Ok((head, entries)) => replay.add(chunk, head, &entries)?,
                // Another uploader may have stored the same entries.
                Err(Error::Corrupt(why)) => replay.state.warnings.push(why),
                Err(error) => return Err(ReplayError::Other(error)),
            }
            on_read(chunk.size_bytes);
        }
        replay.finish(catalog, on_mismatch)
    }

    fn apply(&mut self, entry: &Entry) -> Result<(), ReplayError> {
        assert_eq!(entry.id.index, self.last.index.next(), "entries should be applied in order");
        match self.rebuild.apply(&mut self.store, entry) {
            Ok(()) => {}
            Err(RebuildError::Apply(error)) => {
                return Err(ReplayError::Stuck { why: error.to_string(), last: self.point() });
            }
            Err(RebuildError::NeedsHistory) => {
                let state = self.rebuild.original(self.store.memory());
                return Err(ReplayError::Other(out_of_memory(self.budget, state)));
            }
        }
        self.last = entry.id;
        self.time_ms = time_of(&entry.payload).unwrap_or(self.time_ms);
        self.link = self.link.map(|link| link.extend(std::slice::from_ref(entry)));
        Ok(())
    }

    /// The error for a series that cannot be replayed beyond this state.
    pub(crate) fn interrupted(mut self, catalog: &Catalog) -> ReplayError {
        self.warnings.extend(catalog.refusal_after(self.last.index));
        let fate = match catalog.gap_after(self.last.index) {
            Some(Gap::Recorded) => "were never uploaded",
            Some(Gap::Missing) | None => "are missing",
        };
        self.warnings.push(format!("the entries after index {} {fate}", self.last.index));
        ReplayError::Stuck { why: self.warnings.join("; "), last: self.point() }
    }
}

fn lacks_encryption(series: &Series, object: &Object) -> bool {
    object.keys.is_empty() && !series.keys.ids().is_empty()
}

/// The state of a snapshot.
struct Loaded {
    store: Store,
    /// The hash of all parts, including the history that was evicted.
    state_hash: u128,
    rebuild: Rebuild,
}

/// Builds a store while its parts are read; `None` if they do not fit together.
async fn load_parts(
    series: &Series,
    parts: &[Object],
    at: Point,
    budget: Budget,
    mut rebuild: Rebuild,
    on_read: OnRead<'_>,
) -> Result<Option<Loaded>, Error> {
    let (sender, blocks) = mpsc::channel::<StoreBlock>();
    let read_all = async move {
        let read = |position: usize| {
            series.read(parts[position], |_, lines| {
                StoreBlock::parse(&lines).map_err(|error| error.to_string())
            })
        };
        let mut parsed = stream::iter(0..parts.len()).map(read).buffered(read_ahead(budget));
        for part in parts {
            if !has_memory(budget) {
                return Ok(false);
            }
            let (_, block) = parsed.next().await.expect("each part should be read")?;
            on_read(part.size_bytes);
            if sender.send(block).is_err() {
                break;
            }
        }
        Ok::<_, Error>(true)
    };
    let assemble = blocking(move || {
        let (store, state_hash) = rebuild.assemble(blocks, at.index, at.revision).ok()?;
        Some(Loaded { store, state_hash, rebuild })
    });
    // A simulated thread must not wait for a real channel.
    let (fits, store) =
        if is_simulated() { (read_all.await, assemble.await) } else { join(read_all, assemble).await };
    if fits? {
        return Ok(store);
    }

    drop(store);
    match measure_parts(series, parts).await? {
        Some(state) => Err(out_of_memory(budget, rebuild.essential(state))),
        None => Ok(None),
    }
}

/// The memory that [`load_parts`] would fill; `None` if the parts do not fit together.
async fn measure_parts(series: &Series, parts: &[Object]) -> Result<Option<StateMemory>, Error> {
    let mut sums = StoreCheck::default();
    for part in parts {
        let read =
            series.read(*part, |_, lines| BlockCheck::parse(&lines).map_err(|error| error.to_string()));
        let (_, block) = read.await?;
        if sums.add(block).is_err() {
            return Ok(None);
        }
    }
    Ok(sums.memory().ok())
}

fn read_ahead(budget: Budget) -> usize {
    // The reads get a quarter of the limit.
    (budget.scale_bytes() as u64 / 4 / READ_BYTES).clamp(1, MAX_READ_AHEAD) as usize
}

/// Whether another object can be read.
fn has_memory(budget: Budget) -> bool {
    budget.pressure(used_bytes(budget) + 2 * OBJECT_BYTES as u64) < Pressure::Exhausted
}

fn out_of_memory(budget: Budget, state: StateMemory) -> Error {
    Error::node(budget.exhausted_by(state))
}

/// A replay in progress.
struct Replay {
    stop: Stop,
    /// May run ahead of the result.
    state: State,
    /// The state at `stop`, once that is reached.
    result: Option<State>,
    /// The start, and the end of each chunk.
    passed: Vec<Point>,
    /// The last point whose state hash has matched.
    confirmed: Point,
    /// A head after that point whose hash has not. Its leader's memory may have been corrupt, so a later match outweighs it.
    mismatch: Option<Head>,
}

impl Replay {
    fn needs(&self, chunk: &Object) -> bool {
        match &self.result {
            Some(result) if self.mismatch.is_none() => chunk.after() < result.last.index,
            Some(_) | None => chunk.after() <= self.state.last.index,
        }
    }

    fn add(&mut self, chunk: &Object, head: Head, entries: &[Entry]) -> Result<(), ReplayError> {
        let Ok((link, later)) = link::enter(self.state.link, self.state.last.index, &head, entries) else {
            return self.on_fork(chunk);
        };
        self.state.link = link;
        if !later.is_empty() && lacks_encryption(&self.state.series, chunk) {
            self.state.plaintext.push(*chunk);
        }
        for entry in later {
            match self.apply(entry) {
                // An entry of a newer release prevents no restore of an earlier point.
                Err(_) if self.result.is_some() => return Ok(()),
                applied => applied?,
            }
        }

        self.passed.push(self.state.point());
        if head.state_hash == Some(self.state.store.state_hash()) {
            self.confirmed = self.state.point();
            self.mismatch = None;
        } else if head.state_hash.is_some() && !self.state.rebuild.has_evicted() {
            self.mismatch = Some(head);
        }
        Ok(())
    }

    fn apply(&mut self, entry: &Entry) -> Result<(), ReplayError> {
        if self.result.is_some() {
            return self.state.apply(entry);
        }
        // Only its effect shows whether an entry belongs to the revision. A clone shares the data.
        let before = (self.stop == Stop::Revision(self.state.store.revision())).then(|| self.state.clone());
        self.state.apply(entry)?;
        if self.stop == Stop::Index(entry.id.index) || !self.stop.includes(self.state.point()) {
            self.result = Some(before.unwrap_or_else(|| self.state.clone()));
        }
        Ok(())
    }

    fn on_fork(&self, chunk: &Object) -> Result<(), ReplayError> {
        if self.result.as_ref().is_some_and(|result| result.last.index <= chunk.after()) {
            return Ok(());
        }
        let why = format!(
            "{} does not continue the objects before it: two clusters have written this series, as after a machine was cloned",
            self.state.series.path(chunk)
        );
        match self.passed.iter().rfind(|point| point.index <= chunk.after()) {
            Some(&last) => Err(ReplayError::Stuck { why, last }),
            None => Err(ReplayError::Other(Error::Corrupt(why))),
        }
    }

    fn finish(self, catalog: &Catalog, on_mismatch: OnMismatch) -> Result<State, ReplayError> {
        let Self { mut state, result, confirmed, mismatch, .. } = self;
        if let Some(head) = mismatch
            && result.as_ref().is_none_or(|result| result.last.index > confirmed.index)
        {
            let why = describe_mismatch(&head);
            if on_mismatch == OnMismatch::Fail {
                return Err(ReplayError::Stuck { why: format!("{why}; {ACCEPT_ADVICE}"), last: confirmed });
            }
            state.warnings.push(format!(
                "{why}. It may differ from the cluster's state after {confirmed}: check the data"
            ));
        }
        match result {
            Some(result) => Ok(State { warnings: state.warnings, rebuild: state.rebuild, ..result }),
            None if state.last.index == catalog.claimed_end() => Ok(state),
            None => Err(state.interrupted(catalog)),
        }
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
