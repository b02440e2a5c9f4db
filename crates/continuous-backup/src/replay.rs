//! Rebuilds a state from a snapshot and the entries after it.
//!
//! # Invariants
//! - Entries are applied once each, in order.
//! - A replay ends only after it has read, to its end, every chunk that has an entry of the result. So the hashes and
//!   links of those chunks vouch for it, and a second history is noticed.

use futures_util::{StreamExt, stream};
use lograft_kv::{Store, StoreBlock, time_of};
use lograft_types::{Entry, EntryId, EntryKind, LogIndex, Revision, Term, level};

use crate::Error;
use crate::catalog::{Catalog, Gap};
use crate::link::{self, Link};
use crate::object::{Head, Object, Point, Series, decode_entries, format_time};

/// How many objects are read at a time.
const READ_AHEAD: usize = 8;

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
        on_mismatch: OnMismatch,
        on_read: OnRead<'_>,
    ) -> Result<Self, Error> {
        let series = &catalog.series;
        let head = series.read_head(manifest).await?;
        let parts = catalog.parts_of(&manifest)?;
        let read =
            |part| series.read(part, |_, lines| StoreBlock::parse(&lines).map_err(|error| error.to_string()));
        let mut parsed = stream::iter(parts.clone()).map(read).buffered(READ_AHEAD);
        let mut blocks = Vec::new();
        while let Some(part) = parsed.next().await {
            on_read(parts[blocks.len()].size_bytes);
            blocks.push(part?.1);
        }

        let at = manifest.label.point();
        let mismatch = format!("{} does not match its state hash", series.path(&manifest));
        let Ok(store) = Store::assemble(blocks, at.index, at.revision) else {
            return Err(Error::Corrupt(mismatch));
        };
        let mut warnings = Vec::new();
        if Some(store.state_hash()) != head.state_hash {
            match on_mismatch {
                OnMismatch::Fail => return Err(Error::Corrupt(format!("{mismatch}; {ACCEPT_ADVICE}"))),
                OnMismatch::Accept => warnings.push(format!("{mismatch}: check all data")),
            }
        }
        let last = EntryId::new(Term::new(head.term), at.index);
        Ok(Self { series: series.clone(), store, last, time_ms: at.time_ms, link: head.link, warnings })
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
        let chunks = catalog.chunks_after(self.last.index);
        let read = |position: usize| catalog.series.read(chunks[position], decode_entries);
        let mut contents = stream::iter(0..chunks.len()).map(read).buffered(READ_AHEAD);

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
        if entry.kind == EntryKind::Normal {
            let last = self.point();
            let applied = self.store.apply(entry.id.index, &entry.payload);
            applied.map_err(|error| ReplayError::Stuck { why: error.to_string(), last })?;
        } else {
            self.store.skip(entry.id.index);
        }
        self.last = entry.id;
        self.time_ms = time_of(&entry.payload).unwrap_or(self.time_ms);
        self.link = self.link.map(|link| link.extend(std::slice::from_ref(entry)));
        Ok(())
    }

    /// The error for a series that cannot be replayed beyond this state.
    pub(crate) fn interrupted(mut self, catalog: &Catalog) -> ReplayError {
        let fate = match catalog.gap_after(self.last.index) {
            Some(Gap::Recorded) => "were never uploaded",
            Some(Gap::Missing) | None => "are missing",
        };
        self.warnings.push(format!("the entries after index {} {fate}", self.last.index));
        ReplayError::Stuck { why: self.warnings.join("; "), last: self.point() }
    }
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
        } else if head.state_hash.is_some() {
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
            Some(result) => Ok(State { warnings: state.warnings, ..result }),
            None if state.last.index == catalog.end().index => Ok(state),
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
