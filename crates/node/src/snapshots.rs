//! Decides when to write a snapshot and how far to compact the log, and starts snapshot transfers to peers.
//!
//! A snapshot is due once the log has grown by a fraction of the state size, and by a number of entries. Under heavy
//! load, it must also have grown by a multiple of the history in the last snapshot. The node
//! clones its store at exactly that entry. Replicas whose last snapshots match therefore also write identical next
//! snapshots, so a transfer can resume under another leader. A separate thread writes the clone once its last entry is
//! durable locally. Replicas may share a disk, so they stagger their writes, with the leader last. The stagger delay is
//! capped so that it does not delay the following snapshot.
//!
//! The node keeps two snapshots, or one if its disk is short of space. The log keeps all entries after the older one,
//! and up to a fifth of the state size before it for lagging peers.
//!
//! A snapshot may turn out to be corrupt when it is scrubbed, sent or read for a backup. The node still has the state
//! in memory, so it writes a new snapshot immediately. A new snapshot also replaces an unreadable log entry: the log is
//! compacted past that entry, and peers that need it receive the snapshot.
//!
//! # Invariants
//! - One snapshot is written at a time. If another becomes due meanwhile, it waits.
//! - `files` lists at most [`RETAINED_SNAPSHOTS`] durable snapshots, newest first. The log has all entries after each
//!   of them.
//! - Every requested transfer ends: the peer responds, or the transfer is reported as failed.

mod disk_space;
pub(crate) mod encoded;
pub(crate) mod file;
pub(crate) mod purge;
mod thresholds;

use std::collections::{BTreeMap, BTreeSet};

use lograft_kv::{Store, StoreLines};
use lograft_raft::Raft;
use lograft_storage::record_size_bytes;
use lograft_storage::snapshot::{Priority, SnapshotHeader, SnapshotId};
use lograft_types::{Entry, EntryId, LogIndex, NodeId, Term, mark};
use tracing::{info, warn};

use crate::applier::Applier;
use crate::cluster_view::ClusterView;
use crate::config::NodeConfig;
use crate::requests::ClientToken;
use crate::snapshots::disk_space::DiskSpace;
use crate::snapshots::file::SnapshotInfo;
use crate::snapshots::thresholds::{growth_threshold_bytes, history_threshold_bytes, is_heavy_load};

/// The number of snapshots kept. The older one is a fallback in case the newest is unreadable.
pub const RETAINED_SNAPSHOTS: usize = 2;
/// Limits the extra log entries that compaction keeps for slow peers: their size is at most the state size divided by
/// this constant.
///
/// The size of the entries appended since the newest snapshot is subtracted from that allowance, because the log will
/// grow as much again before the next compaction.
const TAIL_DIVISOR: u64 = 5;

/// The lowest rate limit for writing a snapshot, in bytes per second: a fraction of a modest disk's throughput.
const MIN_FILE_BYTES_PER_S: u64 = 32 << 20;
/// The rate limit lets any snapshot be written within this many seconds. A load that begins meanwhile would otherwise
/// leave a long log to replay.
const MAX_FILE_S: u64 = 30;
/// The write rate limit of a snapshot is at least this multiple of the log's growth rate. At a lower rate, the next
/// snapshot could become due before the current one is written and verified.
const FILE_SPEEDUP: u64 = 6;
/// The delay before retrying a failed snapshot write, in milliseconds.
const RETRY_MS: u64 = 10_000;
/// The lowest rate limit for sending a snapshot to a peer, in bytes per second.
const MIN_TRANSFER_BYTES_PER_S: u64 = 64 << 20;
/// A snapshot transfer may run this many times faster than the log grows, so that the receiving peer can catch up.
const TRANSFER_SPEEDUP: u64 = 4;
/// The most log bytes that are exempt from compaction because a peer will need them after its snapshot transfer. If the
/// state size is larger than this constant, the state size is the limit.
const MAX_HELD_BYTES: u64 = 1 << 30;

/// A snapshot to be written.
#[derive(Clone, Debug)]
pub struct SnapshotOrder {
    /// The snapshot's header.
    pub header: SnapshotHeader,
    /// The snapshot's contents as lines of text, serialized from a clone of the store.
    pub lines: StoreLines,
    /// The write rate limit, which keeps the snapshot from delaying log flushes.
    pub bytes_per_second: u64,
    /// How to compress it.
    pub priority: Priority,
}

/// A request to send the newest snapshot to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// The peer.
    pub to: NodeId,
    /// The leader's term, which is reported back if the transfer fails.
    pub term: Term,
    /// The snapshot to send; the sender may substitute a newer one.
    pub id: SnapshotId,
    /// The rate limit of the transfer.
    pub bytes_per_second: u64,
}

/// The state of snapshot writing, log compaction and snapshot transfers. See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    files: Vec<SnapshotInfo>,
    since: Growth,
    /// The size of the history in the last snapshot that was taken or loaded, in bytes.
    history_bytes: u64,
    /// The time of the log at that snapshot, or else its first time, in Unix milliseconds.
    time_ms: u64,
    /// The hard limit of the history at that snapshot, or at a later [`Self::follow_history_limit`].
    history_limit_bytes: u64,
    stage: SnapshotStage,
    /// The ticks remaining before a failed snapshot write is retried.
    pause_ticks: u64,
    /// The clients waiting for a snapshot, each with the log index that the snapshot must cover.
    pending: Vec<(ClientToken, LogIndex)>,
    /// The snapshot transfers in progress, by peer: the term in which the transfer was requested, and the snapshot's
    /// index.
    transfers: BTreeMap<NodeId, (Term, LogIndex)>,
    /// Peers that have installed a snapshot and still need entries that a compaction would drop.
    catching_up: BTreeSet<NodeId>,
    /// The highest index at which a snapshot or log entry was found corrupt. Until a snapshot covers this index, a new
    /// snapshot is due immediately.
    missing: LogIndex,
    /// The index of the last log entry that could not be read. Once a snapshot covers this entry, all log entries up to
    /// the snapshot's index are discarded.
    unreadable: LogIndex,
    /// Whether a purge has left no snapshot to fall back on if the newest one is corrupt.
    lacks_spare: bool,
    /// Whether the log may hold entries that are no longer needed.
    compaction_is_due: bool,
    /// Whether there may be snapshots that are no longer needed.
    pruning_is_due: bool,
    disk: DiskSpace,
    /// The bytes of entries appended to the log in the current second and in the previous second.
    appended_bytes: (u64, u64),
}

/// The entries applied since the store was last cloned for a snapshot.
#[derive(Clone, Copy, Debug, Default)]
struct Growth {
    entries: u64,
    /// The total size, as log records, of the entries applied since the store was last cloned for a snapshot.
    bytes: u64,
}

#[derive(Debug, Default)]
enum SnapshotStage {
    #[default]
    Idle,
    /// The store has been cloned for a snapshot. Writing starts once the last entry applied to the clone is durable in
    /// the log and `delay_ticks` have passed. The delay keeps replicas from writing their snapshots at the same time.
    Taken { order: Box<SnapshotOrder>, delay_ticks: u64, before: Growth },
    /// The snapshot is being written. `before` is the log growth that triggered the snapshot. If the write fails, that
    /// growth is added back to the counter, so that a snapshot is due again.
    Writing { last: EntryId, before: Growth },
}

impl Snapshots {
    pub(crate) fn new(files: Vec<SnapshotInfo>, store: &Store) -> Self {
        let mut snapshots = Self { files, compaction_is_due: true, pruning_is_due: true, ..Self::default() };
        snapshots.loaded(store);
        snapshots
    }

    /// Records that `store` has the state of the latest snapshot.
    pub(crate) fn loaded(&mut self, store: &Store) {
        self.history_bytes = store.history_line_bytes();
        self.time_ms = store.time_ms();
        self.history_limit_bytes = store.hard_history_limit_bytes();
    }

    /// Requires a snapshot if the history's limit was lowered, so that the next start does not load the longer history.
    pub(crate) fn follow_history_limit(&mut self, store: &Store) {
        let limit_bytes = store.hard_history_limit_bytes();
        if limit_bytes < self.history_limit_bytes {
            self.require_snapshot(store.applied());
        }
        self.history_limit_bytes = limit_bytes;
    }

    /// The newest snapshot, if any.
    pub(crate) fn newest(&self) -> Option<&SnapshotInfo> {
        self.files.first()
    }

    /// The retained snapshots, newest first.
    pub(crate) fn files(&self) -> &[SnapshotInfo] {
        &self.files
    }

    /// The indexes of the retained snapshots, newest first.
    pub(crate) fn kept(&self) -> Vec<LogIndex> {
        self.files.iter().map(|file| file.last.index).collect()
    }

    /// Schedules the removal of snapshots and log entries that are no longer needed.
    pub(crate) fn prune(&mut self) {
        self.pruning_is_due = true;
        self.compaction_is_due = true;
    }

    /// Describes the snapshot work in progress, if any.
    pub(crate) fn unfinished(&self) -> Option<&'static str> {
        match self.stage {
            SnapshotStage::Taken { .. } => Some("a snapshot to be written"),
            SnapshotStage::Writing { .. } => Some("a snapshot being written"),
            SnapshotStage::Idle if !self.pending.is_empty() => Some("snapshot requests"),
            SnapshotStage::Idle if !self.transfers.is_empty() => Some("transfers"),
            SnapshotStage::Idle => None,
        }
    }

    /// Counts appended bytes towards the log's growth rate.
    pub(crate) fn appended(&mut self, bytes: u64) {
        self.appended_bytes.0 += bytes;
    }

    /// How fast the log grows, in bytes of entries per second.
    fn growth_per_second(&self) -> u64 {
        let (now, before) = self.appended_bytes;
        now.max(before)
    }

    /// The last entry that could not be read from the log; 0 if there is none.
    pub(crate) const fn unreadable(&self) -> LogIndex {
        self.unreadable
    }

    pub(crate) fn tick(&mut self, now_ms: u64, tick_ms: u64) {
        if now_ms % 1000 < tick_ms {
            // A new second has begun: start a new interval for measuring the log's growth rate.
            self.appended_bytes = (0, self.appended_bytes.0);
            self.compaction_is_due = true;
        }
        self.pause_ticks = self.pause_ticks.saturating_sub(1);
        if let SnapshotStage::Taken { delay_ticks, .. } = &mut self.stage {
            *delay_ticks = delay_ticks.saturating_sub(1);
        }
    }

    /// Whether a snapshot is due immediately to replace a corrupt snapshot or log entry.
    pub(crate) fn lacks_snapshot(&self) -> bool {
        self.newest().map_or(LogIndex::ZERO, |newest| newest.last.index) < self.missing
    }

    fn has_heavy_load(&self, store: &Store) -> bool {
        let elapsed_ms = store.time_ms().saturating_sub(self.time_ms);
        is_heavy_load(self.since, elapsed_ms, self.history_bytes, store.size_bytes())
    }

    fn is_due(&self, store: &Store, config: &NodeConfig) -> bool {
        let tuning = &config.tuning;
        let state_bytes = store.size_bytes();
        let Growth { entries, bytes } = self.since;
        let threshold = growth_threshold_bytes(state_bytes, tuning);
        let spares_cpu =
            bytes < history_threshold_bytes(self.history_bytes, tuning) && self.has_heavy_load(store);
        let by_growth = bytes >= threshold
            && !spares_cpu
            && (entries >= config.settings.snapshot_count || bytes >= tuning.max_log_growth_bytes);
        // With little space left, a snapshot is worth writing even if it frees only a little of the log.
        let by_space = self.disk.is_low && bytes >= threshold / 4;
        // After many deletes, the retained snapshots are much larger than the current state, so replacing them with new
        // snapshots frees disk space.
        let is_outgrown = |file: &SnapshotInfo| file.size_bytes > 2 * state_bytes + tuning.min_snapshot_bytes;
        let by_deletes = self.disk.is_low && self.files.iter().any(is_outgrown);
        let by_memory = entries >= config.buffer_sizes.snapshot_entries;
        let is_free = matches!(self.stage, SnapshotStage::Idle) && self.pause_ticks == 0;
        let by_corruption = self.lacks_snapshot() && store.applied() >= self.missing;
        is_free
            && (by_corruption
                || entries > 0 && (self.lacks_spare || by_growth || by_space || by_deletes || by_memory))
    }

    /// Adds an applied entry to the log growth since the last snapshot, and clones the store if a snapshot is now due.
    /// Checking after every entry makes all replicas take their snapshots at the same index.
    pub(crate) fn count_applied(&mut self, entry: &Entry, view: ClusterView<'_>, applier: &Applier) {
        if self.time_ms == 0 {
            self.time_ms = applier.store().time_ms();
        }
        self.since.entries += 1;
        self.since.bytes += record_size_bytes(entry.payload.len());
        self.take_if_due(view, applier);
    }

    /// Clones the store if a snapshot is due. A snapshot can become due when an entry is applied, when the retry delay
    /// after a failed write ends, when the previous snapshot is complete, or when disk space runs low.
    pub(crate) fn take_if_due(&mut self, view: ClusterView<'_>, applier: &Applier) {
        if may_take_snapshot(view, applier) && self.is_due(applier.store(), view.config) {
            let turn = if self.lacks_snapshot() { 0 } else { turn_among_replicas(view.raft, view.id()) };
            self.take(turn, view, applier);
        }
    }

    /// Clones the store for a snapshot, and schedules the write.
    ///
    /// Replicas may share a disk, so they write their snapshots one after another. `turn` is the number of replicas
    /// ahead of this node. The write is delayed by the time that those replicas are estimated to need, but not so long
    /// that this node's next snapshot would be late.
    fn take(&mut self, turn: u64, view: ClusterView<'_>, applier: &Applier) {
        let store = applier.store();
        let header = snapshot_header(view, applier);
        let growth = self.growth_per_second();
        let state_bytes = store.size_bytes();
        let min_bytes_per_second = MIN_FILE_BYTES_PER_S.max(state_bytes / MAX_FILE_S);
        let bytes_per_second = growth.saturating_mul(FILE_SPEEDUP).max(min_bytes_per_second);
        let file_ms = state_bytes * 1000 / bytes_per_second;
        let interval_ms =
            growth_threshold_bytes(state_bytes, &view.config.tuning).saturating_mul(1000) / growth.max(1);
        // The log cannot be compacted until this snapshot is complete, so aim to finish within half the interval
        // between snapshots. Verification reads the file back, which doubles the write time.
        let spare_ms = (interval_ms / 2).saturating_sub(2 * file_ms);
        let delay_ticks = (turn * file_ms).min(spare_ms) / view.config.tick_ms;
        let priority = if self.has_heavy_load(store) { Priority::Speed } else { Priority::Space };
        let order = Box::new(SnapshotOrder { header, lines: store.lines(), bytes_per_second, priority });
        // Reset the growth counter now, and not when the write finishes, so that all replicas take their next snapshot
        // at the same index however long their writes take.
        let before = std::mem::take(&mut self.since);
        self.lacks_spare = false;
        self.loaded(store);
        self.stage = SnapshotStage::Taken { order, delay_ticks, before };
        mark!(SnapshotTaken);
    }

    /// Registers a client's request for a snapshot that covers `index`.
    pub(crate) fn request(&mut self, token: ClientToken, index: LogIndex) {
        self.pending.push((token, index));
    }

    /// Returns the clients whose requested snapshot has been written. If other clients are still waiting, starts the
    /// next snapshot without a delay.
    pub(crate) fn serve_requests(
        &mut self,
        view: ClusterView<'_>,
        applier: &Applier,
    ) -> Vec<(ClientToken, SnapshotInfo)> {
        let mut served = Vec::new();
        if applier.is_replacing() {
            // Responses need the auth state, which is unavailable until the installed snapshot is loaded.
            return served;
        }
        if let Some(newest) = self.newest().copied() {
            let done = self.pending.extract_if(.., |(_, index)| *index <= newest.last.index);
            served.extend(done.map(|(token, _)| (token, newest)));
        }
        if !self.pending.is_empty() {
            match &mut self.stage {
                SnapshotStage::Idle if may_take_snapshot(view, applier) => self.take(0, view, applier),
                SnapshotStage::Taken { delay_ticks, .. } => *delay_ticks = 0,
                SnapshotStage::Idle | SnapshotStage::Writing { .. } => {}
            }
        }
        served
    }

    /// Removes and returns all clients waiting for a snapshot, so that the caller can fail them.
    pub(crate) fn abandon_requests(&mut self) -> Vec<ClientToken> {
        self.pending.drain(..).map(|(token, _)| token).collect()
    }

    /// Returns the scheduled snapshot if it may be written now. Its last entry must be durable in the log, and the
    /// delay that keeps replicas from writing their snapshots at the same time must have passed.
    pub(crate) fn start_writing(&mut self, persisted: LogIndex) -> Option<SnapshotOrder> {
        match std::mem::replace(&mut self.stage, SnapshotStage::Idle) {
            SnapshotStage::Taken { order, delay_ticks: 0, before }
                if order.header.last.index <= persisted =>
            {
                self.stage = SnapshotStage::Writing { last: order.header.last, before };
                Some(*order)
            }
            stage => {
                self.stage = stage;
                None
            }
        }
    }

    /// Records that a snapshot was written, flushed and renamed to its final file name. The snapshot is retained only
    /// if it is the newest one and the log still has all entries that follow it.
    pub(crate) fn written(&mut self, info: SnapshotInfo, view: ClusterView<'_>) {
        let (last, _) = self.end_writing();
        assert_eq!(info.last, last, "the written snapshot must be the requested one");
        info!(
            node = %view.config.name,
            index = info.last.index.get(),
            keys = info.keys,
            bytes = info.size_bytes,
            "wrote a snapshot"
        );
        let reached = view.raft.first_index() <= info.last.index.next();
        if reached && self.newest().is_none_or(|newest| newest.last.index < info.last.index) {
            self.files.insert(0, info);
            self.keep_newest();
        }
        self.prune();
    }

    /// Records a failed snapshot write, and schedules a retry after a delay.
    pub(crate) fn not_written(&mut self, reason: &str, config: &NodeConfig) {
        let (_, before) = self.end_writing();
        mark!(SnapshotWriteFailed);
        warn!(node = %config.name, reason, "cannot write a snapshot; retrying");
        self.since.entries += before.entries;
        self.since.bytes += before.bytes;
        self.pause_ticks = RETRY_MS / config.tick_ms;
    }

    /// Whether a newer snapshot was installed during the write in progress, which is then cancelled.
    pub(crate) fn is_write_superseded(&self) -> bool {
        let SnapshotStage::Writing { last, .. } = &self.stage else { return false };
        self.newest().is_some_and(|newest| newest.last.index > last.index)
    }

    pub(crate) fn write_cancelled(&mut self) {
        self.end_writing();
    }

    fn end_writing(&mut self) -> (EntryId, Growth) {
        let SnapshotStage::Writing { last, before } = std::mem::replace(&mut self.stage, SnapshotStage::Idle)
        else {
            unreachable!("a snapshot write finished, but none was in progress")
        };
        (last, before)
    }

    /// Returns the indexes of the snapshots to keep; the caller deletes all other snapshot files. `None` if no files
    /// are to be deleted now.
    pub(crate) fn start_pruning(&mut self, persisted: LogIndex) -> Option<Vec<LogIndex>> {
        // After a snapshot from the leader is installed, the older snapshots are kept until the log's durable index has
        // reached the new snapshot's index.
        let is_durable = self.newest().is_none_or(|newest| newest.last.index <= persisted);
        (is_durable && std::mem::take(&mut self.pruning_is_due)).then(|| self.kept())
    }

    /// Stops using a corrupt snapshot, and schedules one that covers the `applied` index. Returns false if the snapshot
    /// was already replaced, or already reported as corrupt.
    pub(crate) fn snapshot_corrupt(&mut self, id: SnapshotId, applied: LogIndex) -> bool {
        let Some(position) = self.files.iter().position(|file| file.id == id) else { return false };
        self.files.remove(position);
        self.pruning_is_due = true;
        self.require_snapshot(applied);
        true
    }

    /// Schedules a snapshot that covers the applied entry `through`, and then compacts the log past that entry.
    pub(crate) fn replace_entries(&mut self, through: LogIndex) {
        self.unreadable = self.unreadable.max(through);
        self.compaction_is_due = true;
        self.require_snapshot(through);
    }

    /// Schedules a snapshot for as soon as `index` is applied, unless the newest snapshot covers it.
    pub(crate) fn require_snapshot(&mut self, index: LogIndex) {
        self.missing = self.missing.max(index);
        if self.lacks_snapshot() {
            self.hurry();
        }
    }

    /// Lets a scheduled snapshot begin without waiting for those of other replicas.
    pub(crate) const fn hurry(&mut self) {
        if let SnapshotStage::Taken { delay_ticks, .. } = &mut self.stage {
            *delay_ticks = 0;
        }
    }

    /// Whether a snapshot is scheduled or being written, and so may hold a clone of the store.
    pub(crate) const fn holds_store(&self) -> bool {
        !matches!(self.stage, SnapshotStage::Idle)
    }

    /// Returns whether log compaction is due, and clears that flag. If it is due, the caller discards the log entries
    /// up to the index from [`Self::unreadable_prefix`], and then those up to the index from [`Self::covered_prefix`].
    pub(crate) const fn start_compaction(&mut self) -> bool {
        std::mem::replace(&mut self.compaction_is_due, false)
    }

    /// Returns the last index to discard in order to remove an unreadable entry from the log. `None` if there is no
    /// such entry, or if it cannot be discarded yet.
    ///
    /// Once the newest snapshot covers the unreadable entry, all entries up to the snapshot's index are discarded.
    /// Peers that need those entries receive the snapshot instead. The older snapshot is dropped too, because the
    /// entries that follow it are no longer in the log.
    pub(crate) fn unreadable_prefix(&mut self, raft: &Raft) -> Option<LogIndex> {
        let newest = self.newest()?.last.index;
        if !(raft.first_index()..=newest).contains(&self.unreadable) || newest > raft.persisted_index() {
            return None;
        }
        self.files.truncate(1);
        self.pruning_is_due = true;
        Some(newest)
    }

    /// Drops the snapshots before `index`, because the log will begin after it. A later one must exist.
    pub(crate) fn drop_before(&mut self, index: LogIndex) {
        self.files.retain(|file| file.last.index >= index);
        assert!(!self.files.is_empty(), "a snapshot must cover the entries that the log discards");
        self.lacks_spare = self.files.len() == 1;
        self.pruning_is_due = true;
    }

    /// Returns the last index that log compaction may discard. This is the index of the older retained snapshot,
    /// lowered to keep some entries for lagging peers and for snapshot transfers in progress.
    pub(crate) fn covered_prefix(&mut self, view: ClusterView<'_>, state_bytes: u64) -> Option<LogIndex> {
        let index = |position: usize| self.files.get(position).map(|file| file.last.index);
        let newest = index(0)?;
        let older = index(self.retention_count() - 1)?;
        let grown_bytes = view.raft.log_bytes_after(newest);
        let tail_bytes =
            if self.disk.drops_spares { 0 } else { (state_bytes / TAIL_DIVISOR).saturating_sub(grown_bytes) };
        let mut through = view.raft.index_before(older, tail_bytes);
        // Followers keep these entries too, because any of them may have to continue the backup.
        if !self.disk.is_low && view.config.settings.min_log_bytes > 0 {
            through = through
                .min(view.raft.index_before(view.raft.last().index, view.config.settings.min_log_bytes));
        }
        // An installed snapshot may cover log entries that are not durable yet.
        through = through.min(view.raft.persisted_index());
        if let Some(held) = self.held_index(view, older, state_bytes.max(MAX_HELD_BYTES)) {
            mark!(CompactionHeld);
            through = through.min(held);
        }
        if through < view.raft.first_index() {
            return None;
        }
        mark!(LogCompacted);
        Some(through)
    }

    /// The highest index that compaction may discard without dropping entries needed by a peer that is receiving, or
    /// has just installed, a snapshot. Peers that need more than `max_bytes` of entries are ignored. `None` if no peer
    /// limits compaction.
    fn held_index(&mut self, view: ClusterView<'_>, older: LogIndex, max_bytes: u64) -> Option<LogIndex> {
        let raft = view.raft;
        // A peer that has installed a snapshot still needs the entries that follow it, even if this node wrote two
        // newer snapshots during the transfer. Track the peer until it has reached the older retained snapshot.
        self.catching_up.retain(|id| {
            let progress = raft.progress(*id);
            progress.is_some_and(|(index, state)| state != "snapshot" && index < older)
        });
        let caught_up_to = |id: &NodeId| raft.progress(*id).map_or(LogIndex::ZERO, |(index, _)| index);
        let catching_up_indexes = self.catching_up.iter().map(caught_up_to);
        let sent = self.transfers.values().map(|(_, index)| *index);
        // A peer that is too far behind is ignored, but entries are still retained for the other peers.
        let held = sent.chain(catching_up_indexes);
        held.filter(|index| raft.log_bytes_after(*index) <= max_bytes).min()
    }

    /// The snapshot to send to a peer. `None` if there is no snapshot, or if there is a gap between the newest snapshot
    /// and the log's first entry, as happens while this node installs a snapshot.
    pub(crate) fn snapshot_to_send(&self, raft: &Raft) -> Option<SnapshotInfo> {
        self.newest().copied().filter(|file| file.last.index >= raft.first_index().prev().unwrap_or_default())
    }

    /// Starts a transfer. The log retains the entries after the snapshot until the transfer ends.
    pub(crate) fn start_transfer(
        &mut self,
        to: NodeId,
        file: SnapshotInfo,
        view: ClusterView<'_>,
    ) -> Transfer {
        let term = view.raft.term();
        let index = file.last.index;
        self.transfers.insert(to, (term, index));
        info!(node = %view.config.name, member = view.name_of(to), index = index.get(), "sending a snapshot");
        let growth = self.growth_per_second().saturating_mul(TRANSFER_SPEEDUP);
        Transfer { to, term, id: file.id, bytes_per_second: growth.max(MIN_TRANSFER_BYTES_PER_S) }
    }

    /// Handles a peer's response, sent in `term`, to a snapshot transfer.
    pub(crate) fn transfer_answered(&mut self, to: NodeId, term: Term, installed: bool) {
        // Ignore a late response to a transfer from an earlier term, so that it does not end the current transfer.
        if self.transfers.get(&to).is_some_and(|(asked_in, _)| *asked_in > term) {
            return;
        }
        if installed {
            self.catching_up.insert(to);
        }
        self.transfer_ended(to);
    }

    /// Handles a snapshot transfer that ended without a response.
    pub(crate) fn transfer_failed(&mut self, to: NodeId, term: Term) {
        // Compare terms, so that a late failure does not end a newer transfer to the same peer.
        if self.transfers.get(&to).is_some_and(|(asked_in, _)| *asked_in == term) {
            self.transfer_ended(to);
        }
    }

    /// Removes the record of a finished or failed transfer, and schedules a log compaction.
    fn transfer_ended(&mut self, to: NodeId) {
        self.transfers.remove(&to);
        self.compaction_is_due = true;
    }

    /// Records an installed snapshot. An older snapshot is kept only if the log still has all entries after it.
    pub(crate) fn installed(&mut self, info: SnapshotInfo, view: ClusterView<'_>) {
        let index = info.last.index.get();
        let keys = info.keys;
        info!(node = %view.config.name, index, keys, "installing a snapshot");
        let log_start = view.raft.first_index().prev().unwrap_or_default();
        self.files.retain(|file| file.last.index >= log_start);
        self.files.insert(0, info);
        self.keep_newest();
        self.since = Growth::default();
        match &mut self.stage {
            SnapshotStage::Idle => {}
            SnapshotStage::Taken { .. } => self.stage = SnapshotStage::Idle,
            SnapshotStage::Writing { before, .. } => *before = Growth::default(),
        }
    }
}

/// Whether a consistent snapshot can be taken: the store is loaded, and the membership at its applied index is known.
/// A joining node does not know that membership until it has applied a configuration, because the membership in its
/// join response belongs to a later index.
fn may_take_snapshot(view: ClusterView<'_>, applier: &Applier) -> bool {
    !applier.is_replacing()
        && (view.config.added_index == LogIndex::ZERO
            || view.memberships.at(applier.store().applied()).index > LogIndex::ZERO)
}

/// The number of members that write their snapshot before member `me`. Members take turns because they may share a
/// disk: first the followers in ID order, then the leader.
pub(crate) fn turn_among_replicas(raft: &Raft, me: NodeId) -> u64 {
    let members = raft.configuration().members();
    let before = members.into_iter().filter(|&member| match raft.leader() {
        Some(leader) if leader == me => member != me,
        leader => member < me && Some(member) != leader,
    });
    before.count() as u64
}

/// The header of a snapshot that covers everything applied.
pub(crate) fn snapshot_header(view: ClusterView<'_>, applier: &Applier) -> SnapshotHeader {
    let store = applier.store();
    let index = store.applied();
    let term = view.raft.term_at(index).expect("the term of the last applied entry must be known");
    SnapshotHeader {
        cluster: view.config.identity.cluster,
        last: EntryId::new(term, index),
        revision: store.revision(),
        state_hash: store.state_hash(),
        configuration: view.memberships.at(index).clone(),
        keys: store.len() as u64,
        outline: applier.outline(),
    }
}
