//! Chooses the size of the next segment, and tracks the job that prepares it.
//!
//! The oldest, the active and the prepared segment all hold space that no entry needs, so a segment should be a small
//! part of the log. But preparing one costs a few flushes, so it must also last for many. Segments grow and shrink
//! with both.

use std::io;

use lograft_os::{Os, is_disk_full, is_forbidden};
use lograft_types::mark;

use super::{Log, SEGMENT_FRAME_BYTES};
use crate::segment::{MAX_SEGMENT_BYTES, Preparation, PreparedSegment, SegmentHeader, SegmentSize};

/// Segments grow only while the disk has free space for this many segments of the new size.
///
/// A node needs space for four segments; the other half is for its snapshots.
const FREE_SEGMENTS: u64 = 8;

/// A long log has at least this many segments.
const SEGMENTS_PER_LOG: u64 = 8;

/// A segment should last for about this many flushes.
const FLUSHES_PER_SEGMENT: u64 = 64;

/// Segments do not shrink below this multiple of the first one. By default, the largest value then still fits.
const SMALLEST_FACTOR: u64 = 4;

impl<O: Os> Log<O> {
    /// Returns a job that prepares the next segment, if one is needed and no such job is outstanding. The caller
    /// reports the outcome to [`Self::prepared`] or [`Self::preparation_failed`].
    pub fn take_preparation(&mut self) -> Option<Preparation<O>> {
        let waits_to_seal = self.active.is_sealed && !self.can_leave_active();
        let is_wanted = self.prepared.is_empty() || self.wanted_bytes > 0 || waits_to_seal;
        if self.preparing.is_some() || !is_wanted || self.poisoned.is_some() {
            return None;
        }
        let preparation = self.preparation(self.wanted_bytes);
        self.preparing = Some(preparation.size);
        Some(preparation)
    }

    /// Creates the job that prepares the next segment. It is larger than usual if an entry of `wanted_bytes` needs that.
    pub(super) fn preparation(&self, wanted_bytes: u64) -> Preparation<O> {
        let last = self.last_segment();
        let usual_bytes = self.usual_segment_bytes();
        let needed_bytes = match wanted_bytes {
            0 => 0,
            _ => wanted_bytes
                .saturating_mul(2)
                .saturating_add(SEGMENT_FRAME_BYTES + self.options.reserve_bytes),
        };
        let size_bytes = needed_bytes.min(MAX_SEGMENT_BYTES).next_power_of_two().max(usual_bytes);
        let size = if size_bytes > usual_bytes {
            mark!(SegmentEnlarged);
            SegmentSize::Enlarged
        } else {
            SegmentSize::Usual
        };
        let header = SegmentHeader::new(self.identity, last.id + 1, size_bytes);
        Preparation { os: self.os.clone(), dir: self.dir.clone(), header, size }
    }

    /// The size of the next segment, unless an entry needs a larger one.
    pub(super) fn usual_segment_bytes(&self) -> u64 {
        let last_bytes = self.last_segment().size_bytes;
        let log_bytes: u64 = self.sealed.iter().map(|sealed| sealed.size_bytes).sum();
        let useful_bytes = (log_bytes / SEGMENTS_PER_LOG).max(self.flush_bytes * FLUSHES_PER_SEGMENT);
        let wanted_bytes =
            power_of_two_within(useful_bytes).max(SMALLEST_FACTOR * self.options.min_segment_bytes);

        // The last two segments are never removed, so on a small disk they must stay small. If the free space is
        // unknown, assume that there is enough: otherwise the preparation will fail.
        let budget_bytes = self.os.free_bytes(&self.dir).unwrap_or(u64::MAX) / FREE_SEGMENTS;
        let fitting_bytes = power_of_two_within(budget_bytes).max(last_bytes);
        let size_bytes =
            wanted_bytes.min(2 * last_bytes).min(fitting_bytes).min(self.options.max_segment_bytes);

        if self.active.is_sealed && !self.can_leave_active() {
            size_bytes.max(self.active.header.size_bytes)
        } else {
            size_bytes
        }
    }

    /// The newest segment, prepared or active.
    pub(super) fn last_segment(&self) -> &SegmentHeader {
        self.prepared.last().map_or(&self.active.header, |prepared| &prepared.header)
    }

    /// Whether a segment preparation is outstanding.
    pub(crate) fn is_preparing(&self) -> bool {
        self.preparing.is_some()
    }

    /// Adds the segment that a [`Preparation`] has produced.
    pub fn prepared(&mut self, segment: PreparedSegment<O>) {
        assert_eq!(
            segment.header.id,
            self.last_segment().id + 1,
            "the preallocated segment does not directly follow the log's last segment"
        );
        if segment.header.size_bytes < self.last_segment().size_bytes {
            mark!(SegmentShrunk);
        }
        self.preparing = None;
        self.disk_full = false;
        if let Some(reason) = self.unprepared.take() {
            tracing::info!(dir = %self.dir.display(), reason, "prepared the next log segment after earlier failures");
        }
        self.prepared.push(segment);
        if self.credit().credit_bytes >= self.wanted_bytes {
            self.wanted_bytes = 0;
        }
    }

    /// Records that the next segment could not be prepared. With `will_retry` the caller keeps the job and retries,
    /// unless [`Preparation::is_hopeless`]; otherwise [`Self::take_preparation`] returns a new job.
    pub fn preparation_failed(&mut self, error: &io::Error, will_retry: bool) {
        let was_enlarged = self.preparing == Some(SegmentSize::Enlarged);
        if was_enlarged && is_disk_full(error) {
            self.preparing = None;
            self.wanted_bytes = 0;
            self.denials += 1;
        } else if !will_retry {
            self.preparing = None;
        }
        // The disk does not count as full while a prepared segment can still hold normal-sized entries.
        self.disk_full = (is_disk_full(error) || is_forbidden(error)) && self.prepared.is_empty();
        // Retries tend to fail for the same reason: log it once.
        let reason = error.to_string();
        if self.unprepared.as_ref() != Some(&reason) {
            tracing::warn!(
                dir = %self.dir.display(),
                reason,
                "cannot prepare the next log segment; retrying"
            );
            self.unprepared = Some(reason);
        }
    }

    /// Prepares the next segment synchronously, if one is needed. For callers without a background thread.
    ///
    /// # Errors
    /// Fails on any I/O error; the call may be repeated.
    pub fn prepare_next(&mut self) -> io::Result<()> {
        let Some(preparation) = self.take_preparation() else { return Ok(()) };
        match preparation.run() {
            Ok(segment) => self.prepared(segment),
            Err(error) => {
                self.preparation_failed(&error, false);
                return Err(error);
            }
        }
        Ok(())
    }
}

fn power_of_two_within(bytes: u64) -> u64 {
    1 << bytes.max(1).ilog2()
}
