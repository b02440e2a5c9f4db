//! Keeps the disk space for the next snapshot free.
//!
//! As space runs out, the log is compacted early, the history gives way, and the older snapshot is dropped. The node
//! refuses writes only if all that is not enough.

use lograft_raft::Raft;
use lograft_types::mark;
use tracing::{info, warn};

use super::{RETAINED_SNAPSHOTS, SnapshotStage, Snapshots};
use crate::cluster_view::ClusterView;
use crate::space::log_credit::LogCredit;

/// The history gives way this many seconds before the disk would refuse writes, because an eviction takes a measurement
/// and a commit. The forecast must have held for as long, so that a short burst of writes costs no history.
const FORESIGHT_S: u64 = 3;

/// What the measurements of the free disk space have shown.
#[derive(Debug, Default)]
pub(super) struct DiskSpace {
    /// Whether disk space is so low that the log must be compacted early.
    pub(super) is_low: bool,
    /// Whether disk space is so low that the node may soon accept only deletes.
    is_critical: bool,
    /// Whether the disk has no space for the older snapshot, nor for entries that only lagging peers need.
    pub(super) drops_spares: bool,
    /// Whether the last measurement found too little space for the next snapshot.
    was_short: bool,
    /// The size of the snapshots that were dropped since the last measurement. The next one may have been taken before
    /// their files were deleted.
    dropped_bytes: u64,
    /// How many measurements in a row have forecast a shortfall.
    short_forecasts: u64,
    /// See [`Snapshots::missing_bytes`].
    missing_bytes: u64,
}

impl Snapshots {
    /// Whether the last measurement found so little disk space that the node may soon accept only deletes.
    pub(crate) const fn space_is_critical(&self) -> bool {
        self.disk.is_critical
    }

    /// The space that the next snapshot lacks. While writes are accepted, it allows for a few more seconds of them.
    pub(crate) const fn missing_bytes(&self) -> u64 {
        self.disk.missing_bytes
    }

    const fn is_writing(&self) -> bool {
        matches!(self.stage, SnapshotStage::Writing { .. })
    }

    /// How many snapshots to keep.
    pub(super) const fn retention_count(&self) -> usize {
        if self.disk.drops_spares { 1 } else { RETAINED_SNAPSHOTS }
    }

    pub(super) fn keep_newest(&mut self) {
        let dropped = self.files.iter().skip(self.retention_count());
        self.disk.dropped_bytes += dropped.map(|file| file.size_bytes).sum::<u64>();
        self.files.truncate(self.retention_count());
    }

    /// An estimate of the disk space that is free once only the newest snapshot and the log after it are left. That may
    /// be the snapshot which is being written.
    fn spare_bytes(&self, raft: &Raft) -> u64 {
        let kept = usize::from(!self.is_writing());
        let files: u64 = self.files.iter().skip(kept).map(|file| file.size_bytes).sum();
        let log_start = raft.first_index().prev().unwrap_or_default();
        let newest = self.newest().map_or(log_start, |newest| newest.last.index.max(log_start));
        files + raft.log_bytes_after(log_start).saturating_sub(raft.log_bytes_after(newest))
    }

    /// Estimates how much space a new snapshot of `file_bytes` would lack, after the one that is being written and after
    /// [`FORESIGHT_S`] more seconds of writes. Without writes, it is 0.
    fn forecast_shortfall(
        &self,
        free_bytes: u64,
        unfinished_bytes: u64,
        file_bytes: u64,
        credit: &LogCredit,
        raft: &Raft,
    ) -> u64 {
        if self.growth_per_second() == 0 {
            return 0;
        }
        let unwritten_bytes = if self.is_writing() { file_bytes.saturating_sub(unfinished_bytes) } else { 0 };
        // Each byte takes space in the log, which grows by whole segments, and in the snapshot.
        let coming_bytes = credit.segment_bytes() + 2 * FORESIGHT_S * self.growth_per_second();
        let needed_bytes = unwritten_bytes + coming_bytes + file_bytes + 2 * credit.segment_bytes();
        needed_bytes.saturating_sub(free_bytes.saturating_add(self.spare_bytes(raft)))
    }

    /// Handles a measurement of free disk space. If too little is free for the next snapshot plus two log segments, the
    /// node drops its spare files. It accepts only deletes if that cannot help, or has not by the next measurement.
    pub(crate) fn space_measured(
        &mut self,
        free_bytes: u64,
        unfinished_bytes: u64,
        state_bytes: u64,
        credit: &mut LogCredit,
        view: ClusterView<'_>,
    ) {
        let config = view.config;
        let file_bytes = state_bytes / 50 * 51 + (64 << 10);
        // A snapshot in progress needs space only for its unwritten part.
        let needed_bytes = file_bytes.saturating_sub(unfinished_bytes) + 2 * credit.segment_bytes();
        self.disk.is_low = free_bytes < 2 * needed_bytes;
        self.disk.is_critical = free_bytes < needed_bytes + needed_bytes / 2;
        let is_short = free_bytes < needed_bytes;
        let was_short = std::mem::replace(&mut self.disk.was_short, is_short);
        // A snapshot in progress frees its predecessor when it is done. Writes may take one of the segments until then.
        let is_about_to_free = self.is_writing() && needed_bytes - credit.segment_bytes() <= free_bytes;
        let spare_bytes = if !was_short || is_about_to_free { self.spare_bytes(view.raft) } else { 0 };
        let usable_bytes = free_bytes.saturating_add(spare_bytes + self.disk.dropped_bytes);
        let refuses = usable_bytes < needed_bytes;

        let forecast_bytes =
            self.forecast_shortfall(free_bytes, unfinished_bytes, file_bytes, credit, view.raft);
        self.disk.short_forecasts = if forecast_bytes > 0 { self.disk.short_forecasts + 1 } else { 0 };
        self.disk.missing_bytes = if refuses {
            needed_bytes - usable_bytes
        } else if self.disk.short_forecasts >= FORESIGHT_S {
            // A history of that size is worth shortening, even if the writes will need more.
            forecast_bytes.min(state_bytes / 4)
        } else {
            0
        };

        // The spares return only once there is space for the older snapshot, and for the log that follows it.
        let spares_bytes = self.newest().map_or(file_bytes, |newest| newest.size_bytes) + file_bytes;
        self.disk.drops_spares =
            is_short || self.disk.drops_spares && free_bytes < needed_bytes + spares_bytes;
        if is_short && !was_short {
            self.keep_newest();
            self.prune();
        }
        self.disk.dropped_bytes = 0;

        if !credit.set_space_is_short(refuses) {
            return;
        }
        if refuses {
            mark!(SnapshotSpaceLow);
            warn!(
                node = %config.name,
                free_bytes,
                needed_bytes,
                "the disk is nearly full: accepting only deletes until there is space for the next snapshot"
            );
        } else {
            info!(node = %config.name, free_bytes, "the disk has space again: accepting writes");
        }
    }
}
