//! Opening a log: runs recovery, then prepares the log for appending.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lograft_os::threads::RwLock;
use lograft_os::{Os, ReadFile, Segment};
use lograft_types::{Entry, EntryId, EntryMeta, HardState, Identity, LogIndex, LogWrite, WriteSeq, mark};

use super::{ActiveSegment, HARD_STATE_BYTES, Log, LogOptions, RESET_BYTES, SegmentHeader};
use crate::LogOutline;
use crate::error::LogError;
use crate::evidence::Evidence;
use crate::reader::Index;
use crate::record::RecordKind;
use crate::recovery::{self, Repair, Scan, Tail, ZEROS};
use crate::salvage::{REWRITE_CRC, Salvage};
use crate::segment::{Preparation, PreparedSegment, SegmentSize, is_temporary, segment_path};
use crate::state::State;
use crate::summary::{Copies, SummaryFile, summary_path};

/// The entries that a rewrite holds at a time. A batch needs no flush, so a larger one would not be faster.
const REWRITE_BATCH_ENTRIES: usize = 32;

/// What the log held when it was opened. All of it is durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredLog {
    /// The term and the vote.
    pub hard_state: HardState,
    /// The entry before the first one in the log. The snapshot covers it.
    pub log_start: EntryId,
    /// The entries after the log start.
    pub entries: Vec<EntryMeta>,
    /// Of the entries after the snapshot: the first few megabytes, and all configurations.
    pub replay: Vec<Entry>,
    /// The outline of the entries.
    pub outline: LogOutline,
    /// The last known commit index: at least the snapshot's index, at most the log's last index.
    pub committed: LogIndex,
    /// The sequence number that the first write must have.
    pub next_write: WriteSeq,
    /// The torn write that recovery truncated, if any. A power failure left it, and none of it was acknowledged.
    pub repaired: Option<Repair>,
}

impl<O: Os> Log<O> {
    /// Flushes the log in `dir` and drops its cached pages, so that later reads come from the disk. The log need
    /// not exist yet. Changes nothing.
    ///
    /// The directory must be locked for this process ([`super::super::Directory`]).
    ///
    /// # Errors
    /// Fails on any I/O error.
    pub fn refresh(os: O, dir: &Path) -> Result<FreshLog<O>, LogError> {
        recovery::refresh(&os, dir)?;
        Ok(FreshLog { os, dir: dir.to_owned() })
    }

    /// Opens or creates the log: calls [`Self::refresh`], then [`FreshLog::open`].
    ///
    /// # Errors
    /// Fails if [`Self::refresh`] or [`FreshLog::open`] fails.
    pub fn open(
        os: O,
        dir: &Path,
        identity: Identity,
        options: LogOptions,
        snapshot: EntryId,
    ) -> Result<(Self, RecoveredLog), LogError> {
        Self::refresh(os, dir)?.open(identity, options, snapshot)
    }

    /// Replaces the log in `dir` by the entries of `salvage` that follow `log_start`, which must be complete and
    /// consecutive. A durable snapshot must cover `log_start`.
    ///
    /// The ids of the new segments leave a gap after the old ones, which are removed last. So recovery refuses whatever
    /// a crash leaves in between, and [`Salvage::read`] then finds the entries of both logs.
    ///
    /// # Errors
    /// [`LogError::OutOfOrder`] if the entries do not form a log, and [`LogError::Corrupt`] if one is no longer
    /// intact. Any I/O error.
    pub fn rewrite(
        os: &O,
        dir: &Path,
        identity: Identity,
        options: LogOptions,
        salvage: &Salvage,
        log_start: EntryId,
    ) -> Result<(), LogError> {
        let mut old = recovery::segment_ids(os, dir)?;
        let summary = &salvage.summary;
        let id = old.iter().copied().fold(summary.end.segment, u64::max).saturating_add(2);
        if i32::try_from(id).is_err() {
            return Err(recovery::corrupt(
                segment_path(dir, id - 2),
                0,
                log_start.index,
                "the segment id is too large",
            ));
        }
        if old.is_empty() {
            // All segments are lost, so a placeholder must make the gap.
            let path = segment_path(dir, id - 2);
            os.write_file(&path, &[]).and_then(|()| os.sync_dir(dir)).map_err(LogError::io("write", path))?;
            old.push(id - 2);
        }
        let header = SegmentHeader::new(identity, id, options.min_segment_bytes);
        let preparation =
            Preparation { os: os.clone(), dir: dir.to_owned(), header, size: SegmentSize::Usual };
        let PreparedSegment { header, segment, file } =
            preparation.run().map_err(LogError::io("prepare", segment_path(dir, id)))?;
        let mut state = State::default();
        let mut index = Index::default();
        state.hard_state = summary.hard_state;
        if state.hard_state.term < log_start.term {
            state.hard_state = HardState { term: log_start.term, vote: None };
        }
        state.reset(log_start);
        index.reset(log_start.index);
        let active = ActiveSegment::fresh(header, segment);
        let mut log = Self::assemble(os.clone(), dir, identity, options, (state, index), active, Vec::new());
        log.start_segment(file, id - 1, REWRITE_CRC)?;
        // This record tells the new log from the old one, so no later record may exist without it.
        log.flush()?;
        if let Err(error) = log.append_all(salvage.entries.read_after(log_start.index)) {
            // Repeated attempts must not fill the disk. The first error is the one to report.
            let _ = (id..=log.last_segment().id).rev().try_for_each(|id| {
                os.remove(&segment_path(dir, id))?;
                os.sync_dir(dir)
            });
            return Err(error);
        }
        log.commit(summary.committed);
        log.write_sync_marker()?;
        log.open_summary(&Copies::default())?;
        for path in old.into_iter().map(|id| segment_path(dir, id)) {
            let is_evidence = salvage.corrupt_segment.as_ref() == Some(&path);
            let removed =
                if is_evidence { Evidence::Segment.quarantine(os, dir, &path) } else { os.remove(&path) };
            removed.map_err(LogError::io("remove", path))?;
        }
        os.sync_dir(dir).map_err(LogError::io("sync", dir))
    }

    fn append_all(
        &mut self,
        mut rest: impl Iterator<Item = Result<Entry, LogError>>,
    ) -> Result<(), LogError> {
        loop {
            let entries = rest.by_ref().take(REWRITE_BATCH_ENTRIES).collect::<Result<Vec<_>, _>>()?;
            if entries.is_empty() {
                return Ok(());
            }
            let write = LogWrite { seq: self.written.next(), entries, ..LogWrite::default() };
            self.append_write(&write)?;
        }
    }

    fn recover(
        FreshLog { os, dir }: FreshLog<O>,
        identity: Identity,
        options: LogOptions,
        snapshot: EntryId,
    ) -> Result<(Self, RecoveredLog), LogError> {
        options.check()?;
        let mut found = recovery::examine(&os, &dir, identity, snapshot)?;
        let dir = dir.as_path();
        let names = os.list(dir).map_err(LogError::io("list", dir))?;
        for name in names.iter().filter(|name| is_temporary(name)) {
            mark!(UnfinishedSegment);
            os.remove(&dir.join(name)).map_err(LogError::io("remove", dir.join(name)))?;
        }
        os.sync_dir(dir).map_err(LogError::io("sync", dir))?;
        let entries = std::mem::take(&mut found.entries);
        let replay = std::mem::take(&mut found.replay);
        let mut outline = std::mem::take(&mut found.outline);
        let is_superseded = found.is_superseded;
        let summaries = std::mem::take(&mut found.summaries);
        let first_stored = found.first_stored;
        let (mut log, repaired) = match found.tail.clone() {
            Some(tail) => Self::resume(os, dir, identity, options, found, tail)?,
            None => Self::begin(os, dir, identity, options, &found)?,
        };
        log.open_summary(&summaries)?;
        if is_superseded {
            log.reset_to_snapshot(snapshot)?;
        }
        if entries.is_empty() {
            outline = LogOutline::after(snapshot);
        }
        let recovered = RecoveredLog {
            hard_state: log.state.hard_state,
            log_start: EntryId::new(
                log.state
                    .start()
                    .term
                    .expect("recovery should have determined the term at the start of the log"),
                log.state.start().index,
            ),
            entries,
            replay,
            outline,
            committed: log.state.committed,
            next_write: WriteSeq::ZERO.next(),
            repaired,
        };
        log.write_sync_marker()?;
        log.active.first_index = first_stored.unwrap_or(snapshot.index.next());
        Ok((log, recovered))
    }

    /// Opens the summary file, or replaces it unless `found` was read from it. The log must be flushed.
    fn open_summary(&mut self, found: &Copies) -> Result<(), LogError> {
        let opened =
            SummaryFile::open(&self.os, &self.dir, self.identity, found, (&self.state, self.durable_end()));
        self.summary = Some(opened.map_err(LogError::io("write", summary_path(&self.dir)))?);
        Ok(())
    }

    /// Continues the log that recovery found.
    fn resume(
        os: O,
        dir: &Path,
        identity: Identity,
        options: LogOptions,
        found: Scan<O::File>,
        tail: Tail,
    ) -> Result<(Self, Option<Repair>), LogError> {
        let (prepared, unfinished) = take_prepared(&os, dir, &found)?;
        let path = segment_path(dir, tail.header.id);
        let (mut segment, _) = map_cold(&os, &path)?;
        if let Some(cut) = &tail.cut {
            fill_with_zeros::<O>(&mut segment, cut).map_err(LogError::io("write", &path))?;
        }
        // The recovered records are already durable. The zeros over a torn tail must be too, before new records follow.
        segment.flush().map_err(LogError::io("flush", &path))?;
        let active = ActiveSegment {
            first_index: LogIndex::ZERO,
            header: tail.header,
            segment,
            tail: tail.offset,
            durable: tail.offset,
            flushes: 0,
            opened_at: tail.offset,
            last_crc: tail.last_crc,
            last_kind: tail.last_kind,
            recorded_committed: found.recorded_committed,
            is_sealed: false,
        };
        let mut log =
            Self::assemble(os, dir, identity, options, (found.state, found.index), active, prepared);
        log.sealed = found.sealed.into();
        if tail.last_kind == RecordKind::SegmentEnd {
            log.roll()?;
            log.flush()?;
        }
        Ok((log, tail.cut.or(unfinished)))
    }

    /// Creates a new, empty log.
    fn begin(
        os: O,
        dir: &Path,
        identity: Identity,
        options: LogOptions,
        found: &Scan<O::File>,
    ) -> Result<(Self, Option<Repair>), LogError> {
        let (mut prepared, unfinished) = take_prepared(&os, dir, found)?;
        if !prepared.is_empty() {
            mark!(StartNotSynced);
        } else {
            let header = SegmentHeader::new(identity, 1, options.min_segment_bytes);
            let preparation =
                Preparation { os: os.clone(), dir: dir.to_owned(), header, size: SegmentSize::Usual };
            prepared.push(preparation.run().map_err(LogError::io("prepare", segment_path(dir, 1)))?);
        }
        let PreparedSegment { header, segment, file } = prepared.remove(0);
        let active = ActiveSegment::fresh(header, segment);
        let empty = (State::default(), Index::default());
        let mut log = Self::assemble(os, dir, identity, options, empty, active, prepared);
        log.start_segment(file, 0, 0)?;
        log.flush()?;
        Ok((log, unfinished))
    }

    /// Completes a snapshot install that was interrupted after the snapshot was renamed into place: drops all entries.
    fn reset_to_snapshot(&mut self, snapshot: EntryId) -> Result<(), LogError> {
        mark!(InstallFinished);
        let newer = self.state.hard_state.term < snapshot.term;
        let hard_state = newer.then_some(HardState { term: snapshot.term, vote: None });
        self.ensure_space([HARD_STATE_BYTES, RESET_BYTES].into_iter())?;
        if let Some(hard_state) = hard_state {
            self.put_hard_state(hard_state)?;
        }
        self.put_reset(snapshot)?;
        self.flush()?;
        Ok(())
    }

    fn assemble(
        os: O,
        dir: &Path,
        identity: Identity,
        options: LogOptions,
        (state, index): (State, Index<O::File>),
        active: ActiveSegment<O>,
        prepared: Vec<PreparedSegment<O>>,
    ) -> Self {
        Self {
            os,
            dir: dir.to_owned(),
            identity,
            options,
            state,
            index: Arc::new(RwLock::new(index)),
            active,
            prepared,
            summary: None,
            preparing: None,
            flush_bytes: 0,
            wanted_bytes: 0,
            denials: 0,
            disk_full: false,
            unprepared: None,
            written: WriteSeq::ZERO,
            sealed: VecDeque::new(),
            removable: VecDeque::new(),
            removing_bytes: 0,
            poisoned: None,
            scratch: Vec::new(),
        }
    }
}

/// An unopened log whose page cache matches the disk ([`Log::refresh`]).
#[derive(Debug)]
pub struct FreshLog<O: Os> {
    os: O,
    dir: PathBuf,
}

impl<O: Os> FreshLog<O> {
    /// Reads segments into the page cache until `is_wanted` returns false. Ignores errors, because [`Self::open`]
    /// reports them.
    pub fn read_ahead(&self, is_wanted: impl Fn() -> bool) {
        let mut ids = recovery::segment_ids(&self.os, &self.dir).unwrap_or_default();
        // The newest segment is usually only prepared.
        ids.pop();
        for id in ids.into_iter().take_while(|_| is_wanted()) {
            let _ = self.os.open(&segment_path(&self.dir, id)).and_then(|file| file.read_into_cache());
        }
    }

    /// Opens or creates the log. All recovered data is durable on return. Truncates a torn tail and completes an
    /// interrupted snapshot install. A rejected log is not changed. `snapshot` is the snapshot's last included entry,
    /// or the origin if there is no snapshot.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] when durable data is corrupt or missing, [`LogError::Gap`] when the log does not reach
    /// back to the snapshot, [`LogError::Contradiction`], [`LogError::Newer`], [`LogError::Foreign`],
    /// [`LogError::Options`]. Any I/O error.
    pub fn open(
        self,
        identity: Identity,
        options: LogOptions,
        snapshot: EntryId,
    ) -> Result<(Log<O>, RecoveredLog), LogError> {
        Log::recover(self, identity, options, snapshot)
    }
}

/// Maps the prepared segments after the tail and zeroes any torn writes in them. Also returns the first such repair.
fn take_prepared<O: Os>(
    os: &O,
    dir: &Path,
    found: &Scan<O::File>,
) -> Result<(Vec<PreparedSegment<O>>, Option<Repair>), LogError> {
    let mut segments = Vec::new();
    let mut first_cut = None;
    for (header, cut) in &found.prepared {
        let path = segment_path(dir, header.id);
        let (mut segment, file) = map_cold(os, &path)?;
        if let Some(cut) = cut {
            fill_with_zeros::<O>(&mut segment, cut).map_err(LogError::io("write", &path))?;
            segment.flush().map_err(LogError::io("flush", &path))?;
            first_cut = first_cut.or(Some(cut.clone()));
        }
        segments.push(PreparedSegment { header: *header, segment, file });
    }
    Ok((segments, first_cut))
}

/// Opens a segment and maps it after dropping its cached pages: reading it left large folios in the page cache,
/// and the flush of a small record would write a whole folio.
fn map_cold<O: Os>(os: &O, path: &Path) -> Result<(O::Segment, O::File), LogError> {
    let file = os.open(path).map_err(LogError::io("open", path))?;
    file.sync_and_drop_cache().map_err(LogError::io("flush", path))?;
    let segment = os.map(path).map_err(LogError::io("map", path))?;
    Ok((segment, file))
}

fn fill_with_zeros<O: Os>(segment: &mut O::Segment, cut: &Repair) -> std::io::Result<()> {
    let mut offset = cut.offset;
    let end = cut.offset.saturating_add(cut.bytes_cut).min(segment.size_bytes());
    while offset < end {
        let count = usize::try_from(end - offset).map_or(ZEROS.len(), |rest| rest.min(ZEROS.len()));
        segment.write(offset, &ZEROS[..count])?;
        offset += count as u64;
    }
    Ok(())
}
