//! Decides when to write the map to a database file and how far to compact the log, and starts transfers to peers.
//!
//! A file is due once the log has grown by a share of the state and by a number of entries since the last one. The node
//! then clones its map at exactly that entry. Replicas with the same files therefore write identical next ones, and a
//! transfer can continue under another leader. A separate thread writes the clone once its last entry is durable here.
//! Replicas that share a disk must not all write at once, so each waits for its turn, the leader longest, but never so
//! long that the next file would be late.
//!
//! The node keeps two files. The log reaches back to the older one, and a bit further for peers that lag a little.
//!
//! A file may turn out to be damaged when it is sent to a peer or read for a backup. The node still has the state in
//! memory, so it writes another file at once. In the same way, a new file makes up for an entry of the log that cannot be
//! read: the log is then compacted past that entry, and peers that need it get the file.
//!
//! # Invariants
//! - One file is written at a time. If another becomes due meanwhile, it waits until this one is done.
//! - `files` are durable under their names, newest first, at most [`RETAINED_SNAPSHOTS`], and the log reaches back to each.
//! - Every requested transfer ends: the peer responds, or the transfer is reported as failed.

use std::collections::{BTreeMap, BTreeSet};

use lograft_kv::{Store, StoreLines};
use lograft_raft::Raft;
use lograft_storage::record_size_bytes;
use lograft_storage::snapshot::{SnapshotHeader, SnapshotId};
use lograft_types::{Entry, EntryId, LogIndex, NodeId, Term, mark};
use tracing::{error, info, warn};

use crate::applier::Applier;
use crate::cluster_view::ClusterView;
use crate::config::NodeConfig;
use crate::credit::LogCredit;
use crate::halt::HaltReason;
use crate::limits::Limits;
use crate::request::ClientToken;
use crate::snapshot_file::SnapshotInfo;

/// How many database files are kept: the newest may turn out to be unreadable.
pub const RETAINED_SNAPSHOTS: usize = 2;
/// A file is due when the log has grown by the state's size divided by this. The log since the older file then has half
/// the state's size.
const STATE_DIVISOR: u64 = 4;
/// For slow peers, the log keeps a tail of the state's size divided by this, less what it grew by while the newest file
/// was written: it will grow by as much again before the next compaction.
const TAIL_DIVISOR: u64 = 5;
/// The lowest rate limit for writing a file: a fraction of what a modest disk does. Bytes per second.
const MIN_FILE_BYTES_PER_S: u64 = 32 << 20;
/// A file is written this many times faster than the log grows. Otherwise the next file could be due before this one is
/// written and read back.
const FILE_SPEEDUP: u64 = 6;
/// The pause after a file that could not be written. Milliseconds.
const RETRY_MS: u64 = 10_000;
/// The lowest rate limit for a transfer. Bytes per second.
const MIN_TRANSFER_BYTES_PER_S: u64 = 64 << 20;
/// A transfer is this many times faster than the log grows, or its peer would never catch up.
const TRANSFER_SPEEDUP: u64 = 4;
/// The log holds at most this many bytes of entries for running transfers, or as many as
/// the state has if that is more.
const MAX_HELD_BYTES: u64 = 1 << 30;

/// A database file to be written.
#[derive(Clone, Debug)]
pub struct SnapshotOrder {
    /// The file's header.
    pub header: SnapshotHeader,
    /// Its lines, from a clone of the map.
    pub lines: StoreLines,
    /// The rate limit: the log's flushes must not wait for this file.
    pub bytes_per_second: u64,
}

/// A database file to be sent to a peer: the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// The peer.
    pub to: NodeId,
    /// The leader's term. It comes back if the transfer fails.
    pub term: Term,
    /// Which file; a newer one may take its place.
    pub id: SnapshotId,
    /// The rate limit.
    pub bytes_per_second: u64,
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    files: Vec<SnapshotInfo>,
    since: Growth,
    stage: SnapshotStage,
    /// Ticks before the next attempt after one that failed.
    pause_ticks: u64,
    /// Clients that wait for a file that covers this index.
    pending: Vec<(ClientToken, LogIndex)>,
    /// For each peer that is being sent a file: the term in which the transfer was requested, and the file's index.
    transfers: BTreeMap<NodeId, (Term, LogIndex)>,
    /// Peers that have installed a file and still need entries that a compaction would drop.
    catching_up: BTreeSet<NodeId>,
    /// A file that covers this entry is due at once, because another one is damaged, or the entry itself.
    missing: LogIndex,
    /// The last entry that could not be read from the log. Once a file covers it, the log begins after that file.
    unreadable: LogIndex,
    /// The log may hold entries that nobody needs.
    compaction_is_due: bool,
    /// There may be files that nobody needs.
    pruning_is_due: bool,
    /// The disk has so little space that the log must be compacted early.
    space_is_low: bool,
    /// Bytes of entries handed to the log in this second, and in the one before it.
    appended_bytes: (u64, u64),
}

/// What was applied since the last entry of the newest file or clone.
#[derive(Clone, Copy, Debug, Default)]
struct Growth {
    entries: u64,
    /// As records of the log.
    bytes: u64,
}

#[derive(Debug, Default)]
enum SnapshotStage {
    #[default]
    Idle,
    /// The clone is taken, and waits for its turn and for its last entry to be durable.
    Taken { order: Box<SnapshotOrder>, delay_ticks: u64, before: Growth },
    /// The file is being written. If that fails, `before` counts towards the next one again.
    Writing { last: EntryId, before: Growth },
}

impl Snapshots {
    pub(crate) fn new(files: Vec<SnapshotInfo>) -> Self {
        Self { files, compaction_is_due: true, pruning_is_due: true, ..Self::default() }
    }

    /// The newest file.
    pub(crate) fn newest(&self) -> Option<&SnapshotInfo> {
        self.files.first()
    }

    /// The indexes of the files that are kept.
    pub(crate) fn kept(&self) -> Vec<LogIndex> {
        self.files.iter().map(|file| file.last.index).collect()
    }

    /// The files have changed: drops the files and log entries that nobody needs any more.
    pub(crate) fn prune(&mut self) {
        self.pruning_is_due = true;
        self.compaction_is_due = true;
    }

    /// What is under way, if anything.
    pub(crate) fn unfinished(&self) -> Option<&'static str> {
        match self.stage {
            SnapshotStage::Taken { .. } => Some("a database file to be written"),
            SnapshotStage::Writing { .. } => Some("a database file being written"),
            SnapshotStage::Idle if !self.pending.is_empty() => Some("requests for a database file"),
            SnapshotStage::Idle if !self.transfers.is_empty() => Some("transfers"),
            SnapshotStage::Idle => None,
        }
    }

    /// Entries of this size were handed to the log.
    pub(crate) fn appended(&mut self, bytes: u64) {
        self.appended_bytes.0 += bytes;
    }

    /// How fast the log grows, in bytes of entries per second.
    fn growth_per_second(&self) -> u64 {
        let (now, before) = self.appended_bytes;
        now.max(before)
    }

    /// The last entry that could not be read from the log; 0 if there is none.
    #[cfg(any(test, fuzzing))]
    pub(crate) const fn unreadable(&self) -> LogIndex {
        self.unreadable
    }

    pub(crate) fn tick(&mut self, now_ms: u64, tick_ms: u64) {
        if now_ms % 1000 < tick_ms {
            // A second has passed.
            self.appended_bytes = (0, self.appended_bytes.0);
            self.compaction_is_due = true;
        }
        self.pause_ticks = self.pause_ticks.saturating_sub(1);
        if let SnapshotStage::Taken { delay_ticks, .. } = &mut self.stage {
            *delay_ticks = delay_ticks.saturating_sub(1);
        }
    }

    /// Whether a file is due at once, because no file covers what one should.
    fn lacks_snapshot(&self) -> bool {
        self.newest().map_or(LogIndex::ZERO, |newest| newest.last.index) < self.missing
    }

    fn is_due(&self, state_bytes: u64, limits: &Limits) -> bool {
        let Growth { entries, bytes } = self.since;
        let threshold = growth_threshold_bytes(state_bytes, limits);
        let by_growth = entries >= limits.snapshot_count && bytes >= threshold;
        let by_bound = bytes >= threshold.max(limits.max_log_growth_bytes);
        // With little space left, a file is worth writing even if it frees only a little of the log.
        let by_space = self.space_is_low && bytes >= threshold / 4;
        // After many deletes, the files are much larger than the state. Two new ones take their place.
        let is_outgrown = |file: &SnapshotInfo| file.size_bytes > 2 * state_bytes + limits.min_snapshot_bytes;
        let by_deletes = self.space_is_low && self.files.iter().any(is_outgrown);
        let is_free = matches!(self.stage, SnapshotStage::Idle) && self.pause_ticks == 0;
        is_free && (self.lacks_snapshot() || entries > 0 && (by_growth || by_bound || by_space || by_deletes))
    }

    /// Counts an applied entry. Checking after every entry makes replicas take their clones at the same one.
    pub(crate) fn count_applied(&mut self, entry: &Entry, view: ClusterView<'_>, applier: &Applier) {
        self.since.entries += 1;
        self.since.bytes += record_size_bytes(entry.payload.len());
        self.take_if_due(view, applier);
    }

    /// Takes a clone if a file is due. An applied entry can make one due, but so can the end of a pause, the end of the
    /// previous file, or low disk space.
    pub(crate) fn take_if_due(&mut self, view: ClusterView<'_>, applier: &Applier) {
        if may_take_snapshot(view, applier) && self.is_due(applier.store().size_bytes(), &view.config.limits)
        {
            let turn = if self.lacks_snapshot() { 0 } else { turn_among_replicas(view.raft, view.id()) };
            self.take(turn, view, applier.store());
        }
    }

    /// Takes a clone. Its writing waits until `turn` other replicas have written theirs, but not so long that the next
    /// file would be late.
    fn take(&mut self, turn: u64, view: ClusterView<'_>, store: &Store) {
        let header = snapshot_header(view, store);
        let growth = self.growth_per_second();
        let bytes_per_second = growth.saturating_mul(FILE_SPEEDUP).max(MIN_FILE_BYTES_PER_S);
        let state_bytes = store.size_bytes();
        let file_ms = state_bytes * 1000 / bytes_per_second;
        let interval_ms =
            growth_threshold_bytes(state_bytes, &view.config.limits).saturating_mul(1000) / growth.max(1);
        // The log holds all entries since the older file until this one is done. So it should be done halfway to the
        // next one. It takes twice as long as writing, because it is also read back.
        let spare_ms = (interval_ms / 2).saturating_sub(2 * file_ms);
        let delay_ticks = (turn * file_ms).min(spare_ms) / view.config.tick_ms;
        let order = Box::new(SnapshotOrder { header, lines: store.lines(), bytes_per_second });
        // What is applied from here on counts towards the next file, however long this one takes: replicas take their
        // next clone at the same entry, too.
        let before = std::mem::take(&mut self.since);
        self.stage = SnapshotStage::Taken { order, delay_ticks, before };
        mark!(SnapshotTaken);
    }

    /// A client wants a file that covers this entry.
    pub(crate) fn request(&mut self, token: ClientToken, index: LogIndex) {
        self.pending.push((token, index));
        if let SnapshotStage::Taken { delay_ticks, .. } = &mut self.stage {
            *delay_ticks = 0;
        }
    }

    /// Returns the clients whose file is written, and takes the next clone for those still waiting.
    pub(crate) fn serve_requests(
        &mut self,
        view: ClusterView<'_>,
        applier: &Applier,
    ) -> Vec<(ClientToken, SnapshotInfo)> {
        let mut served = Vec::new();
        if applier.is_replacing() {
            // Who may have the installed file is known once its map is loaded.
            return served;
        }
        if let Some(newest) = self.newest().copied() {
            let done = self.pending.extract_if(.., |(_, index)| *index <= newest.last.index);
            served.extend(done.map(|(token, _)| (token, newest)));
        }
        if !self.pending.is_empty()
            && matches!(self.stage, SnapshotStage::Idle)
            && may_take_snapshot(view, applier)
        {
            self.take(0, view, applier.store());
        }
        served
    }

    /// No file will come. Returns the clients that waited for one.
    pub(crate) fn abandon_requests(&mut self) -> Vec<ClientToken> {
        self.pending.drain(..).map(|(token, _)| token).collect()
    }

    /// The clone to write now: its turn has come, and its last entry is durable.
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

    /// The file is durable under its name. It is kept if the log reaches back to it.
    pub(crate) fn written(&mut self, info: SnapshotInfo, view: ClusterView<'_>, credit: &LogCredit) {
        let (last, _) = self.end_writing();
        assert_eq!(info.last, last, "the file that was asked for");
        info!(
            node = %view.config.name,
            index = info.last.index.get(),
            keys = info.keys,
            bytes = info.size_bytes,
            "wrote a database file"
        );
        let reached = view.raft.first_index() <= info.last.index.next();
        if reached && self.newest().is_none_or(|newest| newest.last.index < info.last.index) {
            self.files.insert(0, info);
            self.files.truncate(retention_count(credit));
        }
        self.prune();
    }

    /// The file could not be written. The next attempt follows a pause.
    pub(crate) fn not_written(&mut self, reason: &str, config: &NodeConfig) {
        let (_, before) = self.end_writing();
        mark!(SnapshotWriteFailed);
        warn!(node = %config.name, reason, "cannot write a database file; trying again");
        self.since.entries += before.entries;
        self.since.bytes += before.bytes;
        self.pause_ticks = RETRY_MS / config.tick_ms;
    }

    fn end_writing(&mut self) -> (EntryId, Growth) {
        let SnapshotStage::Writing { last, before } = std::mem::replace(&mut self.stage, SnapshotStage::Idle)
        else {
            unreachable!("one file is written at a time")
        };
        (last, before)
    }

    /// The indexes of the files to keep, if there may be others that can be removed now.
    pub(crate) fn start_pruning(&mut self, persisted: LogIndex) -> Option<Vec<LogIndex>> {
        // After an install, the older files stay until the log has durably reached the new file's last entry.
        let is_durable = self.newest().is_none_or(|newest| newest.last.index <= persisted);
        (is_durable && std::mem::take(&mut self.pruning_is_due)).then(|| self.kept())
    }

    /// A file of this node is damaged. It is not used any more, and the next one takes its place on the disk, too.
    pub(crate) fn snapshot_corrupt(&mut self, id: SnapshotId, reason: &str, config: &NodeConfig) {
        let files = &mut self.files;
        let Some(position) = files.iter().position(|file| file.id == id) else {
            // It was replaced meanwhile, or somebody else has found out first.
            return;
        };
        files.remove(position);
        let index = id.index.get();
        error!(node = %config.name, index, reason, "a database file is damaged: writing another one; check the disk");
        self.require_snapshot(id.index);
    }

    /// An entry that a peer needs cannot be read from the log.
    ///
    /// # Errors
    /// If this node leads, and no file can make up for the entry.
    pub(crate) fn entry_corrupt(
        &mut self,
        index: LogIndex,
        reason: String,
        view: ClusterView<'_>,
        applier: &Applier,
    ) -> Result<(), HaltReason> {
        if index < view.raft.first_index() || index <= self.unreadable {
            // A file covers it meanwhile, or will.
            return Ok(());
        }
        error!(
            node = %view.config.name,
            index = index.get(),
            reason,
            "an entry of the log is damaged: peers that need it get a database file; check the disk"
        );
        if index <= applier.covered() {
            self.unreadable = index;
            self.compaction_is_due = true;
            self.require_snapshot(index);
        } else if view.raft.is_leader() {
            // No file can cover it, so the peer never gets it from here. Others can lead.
            return Err(HaltReason::UnreadableLog { first: index, why: reason });
        }
        Ok(())
    }

    /// A file that covers this entry, which is applied, is due at once.
    fn require_snapshot(&mut self, index: LogIndex) {
        self.missing = self.missing.max(index);
        if self.lacks_snapshot()
            && let SnapshotStage::Taken { delay_ticks, .. } = &mut self.stage
        {
            *delay_ticks = 0;
        }
    }

    /// Whether to look for entries to drop from the log now: first [`Self::unreadable_prefix`], then
    /// [`Self::covered_prefix`].
    pub(crate) const fn start_compaction(&mut self) -> bool {
        std::mem::replace(&mut self.compaction_is_due, false)
    }

    /// The index through which to compact the log because of an entry that cannot be read.
    ///
    /// As soon as a file covers that entry, everything that the file covers is dropped. Peers that need it get that file.
    /// The segment with the damage goes as early as possible, because a start would refuse it. The log reaches back to an
    /// older file no longer, so that one goes, too.
    pub(crate) fn unreadable_prefix(&mut self, raft: &Raft) -> Option<LogIndex> {
        let newest = self.newest()?.last.index;
        if !(raft.first_index()..=newest).contains(&self.unreadable) || newest > raft.persisted_index() {
            return None;
        }
        self.files.truncate(1);
        self.pruning_is_due = true;
        Some(newest)
    }

    /// The index through which to compact the log: what the older file covers, except a tail for peers that lag a little
    /// and the entries held for peers that cannot do without them.
    pub(crate) fn covered_prefix(
        &mut self,
        view: ClusterView<'_>,
        state_bytes: u64,
        credit: &LogCredit,
    ) -> Option<LogIndex> {
        let index = |position: usize| self.files.get(position).map(|file| file.last.index);
        let (newest, older) = (index(0)?, index(retention_count(credit) - 1)?);
        let grown_bytes = view.raft.log_bytes_after(newest);
        let tail_bytes = match credit.takes_commands() {
            true => (state_bytes / TAIL_DIVISOR).saturating_sub(grown_bytes),
            false => 0,
        };
        let mut through = view.raft.index_before(older, tail_bytes);
        // An installed file may cover entries that are in the log and not durable yet.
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

    /// The lowest index after which the log must hold entries for a peer, if any. Peers that need more than `max_bytes`
    /// of entries do not count.
    fn held_index(&mut self, view: ClusterView<'_>, older: LogIndex, max_bytes: u64) -> Option<LogIndex> {
        let raft = view.raft;
        // A peer that has installed a file needs the entries after it. Two newer files may have been written during the
        // transfer.
        self.catching_up.retain(|id| {
            let progress = raft.progress(*id);
            progress.is_some_and(|(index, state)| state != "snapshot" && index < older)
        });
        let caught_up_to = |id: &NodeId| raft.progress(*id).map_or(LogIndex::ZERO, |(index, _)| index);
        let catching_up_indexes = self.catching_up.iter().map(caught_up_to);
        let sent = self.transfers.values().map(|(_, index)| *index);
        // Gives up only the peers that are too far behind.
        let held = sent.chain(catching_up_indexes);
        held.filter(|index| raft.log_bytes_after(*index) <= max_bytes).min()
    }

    /// The file for a peer that needs one. `None` while an install is under way here.
    pub(crate) fn snapshot_to_send(&self, raft: &Raft) -> Option<SnapshotInfo> {
        self.newest().copied().filter(|file| file.last.index >= raft.first_index().prev().unwrap_or_default())
    }

    /// Starts a transfer. The log holds the entries after the file until it ends.
    pub(crate) fn start_transfer(
        &mut self,
        to: NodeId,
        file: SnapshotInfo,
        view: ClusterView<'_>,
    ) -> Transfer {
        let (term, index) = (view.raft.term(), file.last.index);
        self.transfers.insert(to, (term, index));
        info!(node = %view.config.name, member = view.name_of(to), index = index.get(), "sends a database file");
        let growth = self.growth_per_second().saturating_mul(TRANSFER_SPEEDUP);
        Transfer { to, term, id: file.id, bytes_per_second: growth.max(MIN_TRANSFER_BYTES_PER_S) }
    }

    /// A peer has responded to a transfer, in this term.
    pub(crate) fn transfer_answered(&mut self, to: NodeId, term: Term, installed: bool) {
        // The response to an earlier transfer may come late, while another one is under way.
        if self.transfers.get(&to).is_some_and(|(asked_in, _)| *asked_in > term) {
            return;
        }
        if installed {
            self.catching_up.insert(to);
        }
        self.transfer_ended(to);
    }

    /// A transfer ended without a response.
    pub(crate) fn transfer_failed(&mut self, to: NodeId, term: Term) {
        // A transfer that was requested in a later term may be under way.
        if self.transfers.get(&to).is_some_and(|(asked_in, _)| *asked_in == term) {
            self.transfer_ended(to);
        }
    }

    /// A transfer has ended, with a response or without.
    fn transfer_ended(&mut self, to: NodeId) {
        self.transfers.remove(&to);
        self.compaction_is_due = true;
    }

    /// A database file was installed. Older ones are kept only if the log still reaches back to them.
    pub(crate) fn installed(&mut self, info: SnapshotInfo, view: ClusterView<'_>, credit: &LogCredit) {
        let (index, keys) = (info.last.index.get(), info.keys);
        info!(node = %view.config.name, index, keys, "takes the state from a database file");
        let log_start = view.raft.first_index().prev().unwrap_or_default();
        self.files.retain(|file| file.last.index >= log_start);
        self.files.insert(0, info);
        self.files.truncate(retention_count(credit));
        self.since = Growth::default();
        match &mut self.stage {
            SnapshotStage::Idle => {}
            SnapshotStage::Taken { .. } => self.stage = SnapshotStage::Idle,
            SnapshotStage::Writing { before, .. } => *before = Growth::default(),
        }
    }

    /// The free space on the disk was measured. Tells the credit whether it is needed for the next file.
    pub(crate) fn space_measured(
        &mut self,
        free_bytes: u64,
        unfinished_bytes: u64,
        state_bytes: u64,
        credit: &mut LogCredit,
        config: &NodeConfig,
    ) {
        let file_bytes = state_bytes / 50 * 51 + (64 << 10);
        // A file that is being written still needs what it has not taken yet.
        let needed_bytes = file_bytes.saturating_sub(unfinished_bytes) + 2 * credit.segment_bytes();
        self.space_is_low = free_bytes < 2 * needed_bytes;
        let is_short = free_bytes < needed_bytes;
        if !credit.set_space_is_short(is_short) {
            return;
        }
        if is_short {
            mark!(SnapshotSpaceLow);
            warn!(
                node = %config.name,
                free_bytes,
                needed_bytes,
                "the disk is nearly full: only deletes are taken until the next database file fits again"
            );
            self.files.truncate(retention_count(credit));
            self.prune();
        } else {
            info!(node = %config.name, free_bytes, "the disk has space again: writes are taken");
        }
    }
}

/// How far the log grows from one file to the next.
fn growth_threshold_bytes(state_bytes: u64, limits: &Limits) -> u64 {
    (state_bytes / STATE_DIVISOR).max(limits.min_snapshot_bytes)
}

/// How many files to keep. With little space left, the next one needs the place of the older one.
fn retention_count(credit: &LogCredit) -> usize {
    if credit.takes_commands() { RETAINED_SNAPSHOTS } else { 1 }
}

/// Whether the map and the members belong to the same index. A node that was added starts with the members that it
/// was told when it joined. They belong to a later index until the node has applied its first configuration.
fn may_take_snapshot(view: ClusterView<'_>, applier: &Applier) -> bool {
    !applier.is_replacing()
        && (view.config.added_index == LogIndex::ZERO
            || view.memberships.at(applier.store().applied()).index > LogIndex::ZERO)
}

/// How many other members write their file before this one: followers by their ids, the leader last.
pub(crate) fn turn_among_replicas(raft: &Raft, me: NodeId) -> u64 {
    let members = raft.configuration().members();
    let before = members.into_iter().filter(|&member| match raft.leader() {
        Some(leader) if leader == me => member != me,
        leader => member < me && Some(member) != leader,
    });
    before.count() as u64
}

/// The header of a file that covers everything applied.
pub(crate) fn snapshot_header(view: ClusterView<'_>, store: &Store) -> SnapshotHeader {
    let index = store.applied();
    let term = view.raft.term_at(index).expect("the log holds the last entry applied, or begins after it");
    SnapshotHeader {
        cluster: view.config.identity.cluster,
        last: EntryId::new(term, index),
        revision: store.revision(),
        state_hash: store.state_hash(),
        configuration: view.memberships.at(index).clone(),
        keys: store.len() as u64,
    }
}
