//! Compaction: dropping the entries that a snapshot covers, and removing the segments that are left without any.
//!
//! Removing a file is slow, so it is a background job, like preparing a segment. Segments are
//! removed oldest first, and each removal is durable before the next, so that no power failure leaves a gap in the ids.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use lograft_os::Os;
use lograft_types::{EntryId, LogIndex, mark};

use super::Log;
use crate::segment::segment_path;

/// A fully compacted segment that awaits removal.
#[derive(Debug)]
pub(super) struct Removable<F> {
    id: u32,
    pub(super) size_bytes: u64,
    /// Closed by the removal job, because closing a file's last handle may free its space, which is slow.
    file: Option<Arc<F>>,
}

/// The job of removing segments. It can run on any thread, and may be run again until it succeeds.
#[derive(Debug)]
pub struct Removal<O: Os> {
    os: O,
    dir: PathBuf,
    segments: VecDeque<Removable<O::File>>,
}

impl<O: Os> Removal<O> {
    /// Removes the segments, oldest first.
    ///
    /// # Errors
    /// Fails on any I/O error. The remaining segments stay in the job, which may be run again.
    pub fn run(&mut self) -> io::Result<()> {
        while !self.remove_oldest()? {}
        Ok(())
    }

    /// Removes the oldest remaining segment. Returns whether the job is finished.
    pub(crate) fn remove_oldest(&mut self) -> io::Result<bool> {
        if let Some(oldest) = self.segments.front_mut() {
            // Close the file first: its space is freed incrementally only if it is not open.
            oldest.file = None;
            match self.os.remove(&segment_path(&self.dir, u64::from(oldest.id))) {
                Ok(()) => {}
                // An earlier run removed the segment, but could not make the removal durable.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
            self.os.sync_dir(&self.dir)?;
            mark!(SegmentRemoved);
            self.segments.pop_front();
        }
        Ok(self.segments.is_empty())
    }
}

impl<O: Os> Log<O> {
    /// Drops the entries up to `through`: they are committed, covered by a durable snapshot, and no longer read.
    /// Does nothing if they are already compacted.
    ///
    /// # Panics
    /// Panics if `through` exceeds the log's commit index.
    pub fn compact(&mut self, through: LogIndex) {
        if through <= self.state.start().index {
            return;
        }
        assert!(through <= self.state.committed, "only committed entries may be compacted");
        let term = self.state.term_at(through).expect("a committed entry should be in the log");
        self.state.begin_after(EntryId::new(term, through));
        self.locked().compact(through);
    }

    /// Returns a job that removes the fully compacted segments. Returns `None` if there are none, if such a job is
    /// outstanding, or if there are unflushed records: a power failure could then revive entries of an older segment.
    /// The caller reports completion to [`Self::removed`].
    pub fn take_removal(&mut self) -> Option<Removal<O>> {
        let is_flushed = self.active.durable == self.active.tail;
        if self.removing_bytes > 0 || !is_flushed || self.poisoned.is_some() {
            return None;
        }
        self.release_segments();
        if self.removable.is_empty() {
            return None;
        }
        let segments = std::mem::take(&mut self.removable);
        self.removing_bytes = segments.iter().map(|removable| removable.size_bytes).sum();
        Some(Removal { os: self.os.clone(), dir: self.dir.clone(), segments })
    }

    /// Records that the outstanding [`Removal`] has finished.
    pub fn removed(&mut self) {
        self.removing_bytes = 0;
    }

    /// Marks the sealed segments before the oldest one with an entry as removable.
    fn release_segments(&mut self) {
        let mut index = super::locked(&self.index);
        let needed = index.oldest_segment().unwrap_or(super::segment_number(self.active.header.id));
        while let Some(sealed) = self.sealed.pop_front_if(|sealed| sealed.id < needed) {
            let file = index.remove_oldest_segment();
            self.removable.push_back(Removable { id: sealed.id, size_bytes: sealed.size_bytes, file });
        }
    }
}
