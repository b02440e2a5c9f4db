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
//! - `files` are durable under their names, newest first, at most [`KEPT_FILES`], and the log reaches back to each.
//! - Every requested transfer ends: the peer responds, or the transfer is reported as failed.

use std::collections::{BTreeMap, BTreeSet};

use lograft_kv::StoreLines;
use lograft_storage::database::{DatabaseHeader, Lines, SnapshotId};
use lograft_storage::record_size_bytes;
use lograft_types::{Entry, EntryId, LogIndex, NodeId, Term, level, mark};
use tracing::{error, info, warn};

use super::event::{ClientToken, Effects, HaltReason, SnapshotFailure};
use super::limits::Limits;
use super::request::{RequestError, ResponseBody};
use super::{Carried, Node};

/// How many database files are kept: the newest may turn out to be unreadable.
pub const KEPT_FILES: usize = 2;
/// A file is due when the log has grown by the state's size divided by this. The log since the older file then has half
/// the state's size.
const STATE_SHARE: u64 = 4;
/// For slow peers, the log keeps a tail of the state's size divided by this, less what it grew by while the newest file
/// was written: it will grow by as much again before the next compaction.
const TAIL_SHARE: u64 = 5;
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
/// The log holds at most this many bytes of entries for running transfers and for peers below [`level::INSTALL`], or as
/// many as the state has if that is more.
const MAX_HELD_BYTES: u64 = 1 << 30;

/// A database file, durable under its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// What identifies it.
    pub id: SnapshotId,
    /// The last entry that it covers.
    pub last: EntryId,
    /// The keys in it.
    pub keys: u64,
    /// Its size in bytes.
    pub size_bytes: u64,
}

/// A database file to be written.
#[derive(Clone, Debug)]
pub struct SnapshotOrder {
    /// The file's header.
    pub header: DatabaseHeader,
    /// Its lines, from a clone of the map.
    pub lines: StoreLines,
    /// The rate limit: the log's flushes must not wait for this file.
    pub bytes_per_second: u64,
}

/// The lines of a store, as the writer of a database file takes them.
pub fn database_lines(mut lines: StoreLines) -> Lines {
    Box::new(move |out| {
        lines.next(out);
        Ok(())
    })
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
#[derive(Debug)]
pub(super) struct Snapshots {
    files: Vec<SnapshotInfo>,
    since: Growth,
    stage: FileStage,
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
    pub(super) unreadable: LogIndex,
    /// The log may hold entries that nobody needs.
    compaction_is_due: bool,
    /// There may be files that nobody needs.
    pruning_is_due: bool,
    /// The disk has so little space that the log must be compacted early.
    space_is_low: bool,
    /// Bytes of entries handed to the log in this second, and in the one before it.
    appended_bytes: (u64, u64),
    tick_ms: u64,
}

/// What was applied since the last entry of the newest file or clone.
#[derive(Clone, Copy, Debug, Default)]
struct Growth {
    entries: u64,
    /// As records of the log.
    bytes: u64,
}

#[derive(Debug)]
enum FileStage {
    Idle,
    /// The clone is taken, and waits for its turn and for its last entry to be durable.
    Taken {
        order: Box<SnapshotOrder>,
        delay_ticks: u64,
        before: Growth,
    },
    /// The file is being written. If that fails, `before` counts towards the next one again.
    Writing {
        last: EntryId,
        before: Growth,
    },
}

impl Snapshots {
    pub(super) fn new(files: Vec<SnapshotInfo>, tick_ms: u64) -> Self {
        Self {
            files,
            since: Growth::default(),
            stage: FileStage::Idle,
            pause_ticks: 0,
            pending: Vec::new(),
            transfers: BTreeMap::new(),
            catching_up: BTreeSet::new(),
            missing: LogIndex::ZERO,
            unreadable: LogIndex::ZERO,
            compaction_is_due: true,
            pruning_is_due: true,
            space_is_low: false,
            appended_bytes: (0, 0),
            tick_ms,
        }
    }

    /// The newest file.
    pub(super) fn newest(&self) -> Option<&SnapshotInfo> {
        self.files.first()
    }

    /// The indexes of the files that are kept.
    pub(super) fn kept(&self) -> Vec<LogIndex> {
        self.files.iter().map(|file| file.last.index).collect()
    }

    /// The files have changed: drops the files and log entries that nobody needs any more.
    pub(super) fn prune(&mut self) {
        self.pruning_is_due = true;
        self.compaction_is_due = true;
    }

    /// What is under way, if anything.
    pub(super) fn unfinished(&self) -> Option<&'static str> {
        match self.stage {
            FileStage::Taken { .. } => Some("a database file to be written"),
            FileStage::Writing { .. } => Some("a database file being written"),
            FileStage::Idle if !self.pending.is_empty() => Some("requests for a database file"),
            FileStage::Idle if !self.transfers.is_empty() => Some("transfers"),
            FileStage::Idle => None,
        }
    }

    /// Entries of this size were handed to the log.
    pub(super) fn appended(&mut self, bytes: u64) {
        self.appended_bytes.0 += bytes;
    }

    /// How fast the log grows, in bytes of entries per second.
    fn growth_per_second(&self) -> u64 {
        let (now, before) = self.appended_bytes;
        now.max(before)
    }

    /// A second has passed.
    fn second(&mut self) {
        self.appended_bytes = (0, self.appended_bytes.0);
        self.compaction_is_due = true;
    }

    fn tick(&mut self) {
        self.pause_ticks = self.pause_ticks.saturating_sub(1);
        if let FileStage::Taken { delay_ticks, .. } = &mut self.stage {
            *delay_ticks = delay_ticks.saturating_sub(1);
        }
    }

    /// Whether a file is due at once, because no file covers what one should.
    fn lacks_file(&self) -> bool {
        self.newest().map_or(LogIndex::ZERO, |newest| newest.last.index) < self.missing
    }

    fn is_due(&self, state_bytes: u64, limits: &Limits) -> bool {
        let Growth { entries, bytes } = self.since;
        let share = share_bytes(state_bytes, limits);
        let by_growth = entries >= limits.snapshot_count && bytes >= share;
        let by_bound = bytes >= share.max(limits.max_log_growth_bytes);
        // With little space left, a file is worth writing even if it frees only a little of the log.
        let by_space = self.space_is_low && bytes >= share / 4;
        // After many deletes, the files are much larger than the state. Two new ones take their place.
        let is_outgrown = |file: &SnapshotInfo| file.size_bytes > 2 * state_bytes + limits.min_snapshot_bytes;
        let by_deletes = self.space_is_low && self.files.iter().any(is_outgrown);
        let is_free = matches!(self.stage, FileStage::Idle) && self.pause_ticks == 0;
        is_free && (self.lacks_file() || entries > 0 && (by_growth || by_bound || by_space || by_deletes))
    }
}

/// How far the log grows from one file to the next.
fn share_bytes(state_bytes: u64, limits: &Limits) -> u64 {
    (state_bytes / STATE_SHARE).max(limits.min_snapshot_bytes)
}

impl Node {
    /// Counts an applied entry. Checking after every entry makes replicas take their clones at the same one.
    pub(super) fn count_applied(&mut self, entry: &Entry) {
        self.snapshots.since.entries += 1;
        self.snapshots.since.bytes += record_size_bytes(entry.payload.len());
        self.take_due_snapshot();
    }

    /// Takes a clone if a file is due. An applied entry can make one due, but so can the end of a pause, the end of the
    /// previous file, or low disk space.
    fn take_due_snapshot(&mut self) {
        if self.may_take_snapshot() && self.snapshots.is_due(self.store.size_bytes(), &self.limits) {
            let turn = if self.snapshots.lacks_file() { 0 } else { self.turn_among_replicas() };
            self.take_snapshot(turn);
        }
    }

    /// Whether the map and the members belong to the same index. A node that was added starts with the members that it
    /// was told when it joined. They belong to a later index until the node has applied its first configuration.
    fn may_take_snapshot(&self) -> bool {
        self.replacing.is_none()
            && (self.added_index == LogIndex::ZERO
                || self.memberships.at(self.store.applied()).index > LogIndex::ZERO)
    }

    /// How many other members write their file before this one: followers by their ids, the leader last.
    fn turn_among_replicas(&self) -> u64 {
        let me = self.identity.node;
        let members = self.raft.configuration().members();
        let before = members.into_iter().filter(|&member| match self.raft.leader() {
            Some(leader) if leader == me => member != me,
            leader => member < me && Some(member) != leader,
        });
        before.count() as u64
    }

    /// The header of a file that covers everything applied.
    fn database_header(&self) -> DatabaseHeader {
        let index = self.store.applied();
        let term =
            self.raft.term_at(index).expect("the log holds the last entry applied, or begins after it");
        DatabaseHeader {
            cluster: self.identity.cluster,
            last: EntryId::new(term, index),
            revision: self.store.revision(),
            state_hash: self.store.state_hash(),
            configuration: self.memberships.at(index).clone(),
            keys: self.store.len() as u64,
            needed_level: self.store.needed_level(),
        }
    }

    /// A client wants the contents of a file that covers everything applied so far, because none can be written.
    pub(super) fn on_export_request(&self, token: ClientToken, effects: &mut Effects) {
        let result = if self.replacing.is_some() {
            Err(RequestError::SnapshotFailed { reason: "the node loads an installed map".to_owned() })
        } else if self.store.applied() == LogIndex::ZERO {
            Err(RequestError::NothingApplied)
        } else {
            let exported = ResponseBody::Exported(Box::new((self.database_header(), self.store.clone())));
            Ok(self.response(self.store.revision(), exported))
        };
        effects.client_responses.push((token, result));
    }

    /// Takes a clone. Its writing waits until `turn` other replicas have written theirs, but not so long that the next
    /// file would be late.
    fn take_snapshot(&mut self, turn: u64) {
        let header = self.database_header();
        let growth = self.snapshots.growth_per_second();
        let bytes_per_second = growth.saturating_mul(FILE_SPEEDUP).max(MIN_FILE_BYTES_PER_S);
        let state_bytes = self.store.size_bytes();
        let file_ms = state_bytes * 1000 / bytes_per_second;
        let share_ms = share_bytes(state_bytes, &self.limits).saturating_mul(1000) / growth.max(1);
        // The log holds all entries since the older file until this one is done. So it should be done halfway to the
        // next one. It takes twice as long as writing, because it is also read back.
        let spare_ms = (share_ms / 2).saturating_sub(2 * file_ms);
        let delay_ticks = (turn * file_ms).min(spare_ms) / self.snapshots.tick_ms;
        let order = Box::new(SnapshotOrder { header, lines: self.store.lines(), bytes_per_second });
        // What is applied from here on counts towards the next file, however long this one takes: replicas take their
        // next clone at the same entry, too.
        let before = std::mem::take(&mut self.snapshots.since);
        self.snapshots.stage = FileStage::Taken { order, delay_ticks, before };
        mark!(SnapshotTaken);
    }

    /// A client wants a database file that covers everything applied so far.
    pub(super) fn on_snapshot_request(&mut self, token: ClientToken, effects: &mut Effects) {
        // While an installed file is being loaded, that file is the answer.
        let applied = self.replacing.map_or(self.store.applied(), |id| id.index);
        if applied == LogIndex::ZERO {
            effects.client_responses.push((token, Err(RequestError::NothingApplied)));
            return;
        }
        self.snapshots.pending.push((token, applied));
        if let FileStage::Taken { delay_ticks, .. } = &mut self.snapshots.stage {
            *delay_ticks = 0;
        }
        self.answer_snapshot_requests(effects);
    }

    /// Responds to clients whose file is written, and takes the next clone for those still waiting.
    pub(super) fn answer_snapshot_requests(&mut self, effects: &mut Effects) {
        if self.replacing.is_some() {
            // Who may have the installed file is known once its map is loaded.
            return;
        }
        if let Some(newest) = self.snapshots.newest().copied() {
            let is_done = |(_, index): &mut (ClientToken, LogIndex)| *index <= newest.last.index;
            let done: Vec<_> = self.snapshots.pending.extract_if(.., is_done).collect();
            for (token, _) in done {
                let response = self.response(self.store.revision(), ResponseBody::Snapshot(newest));
                effects.client_responses.push((token, Ok(response)));
            }
        }
        let waits = !self.snapshots.pending.is_empty();
        if waits && matches!(self.snapshots.stage, FileStage::Idle) && self.may_take_snapshot() {
            self.take_snapshot(0);
        }
    }

    fn fail_snapshot_requests(&mut self, reason: &str, effects: &mut Effects) {
        for (token, _) in std::mem::take(&mut self.snapshots.pending) {
            let error = RequestError::SnapshotFailed { reason: reason.to_owned() };
            effects.client_responses.push((token, Err(error)));
        }
    }

    /// The node stops: no file will come.
    pub(super) fn abandon_snapshots(&mut self, effects: &mut Effects) {
        self.fail_snapshot_requests("the node is shutting down", effects);
    }

    pub(super) fn tick_snapshots(&mut self, now_ms: u64, effects: &mut Effects) {
        self.snapshots.tick();
        if now_ms % 1000 < self.snapshots.tick_ms {
            self.snapshots.second();
        }
        if self.told_committed < self.commit {
            self.told_committed = self.commit;
            effects.committed = Some(self.commit);
        }
    }

    /// At the end of a turn: starts to write the clone whose turn has come, and compacts the log.
    pub(super) fn advance_snapshots(&mut self, effects: &mut Effects) {
        self.take_due_snapshot();
        if let FileStage::Taken { order, delay_ticks: 0, before } = &self.snapshots.stage
            && order.header.last.index <= self.raft.persisted_index()
        {
            let (last, before) = (order.header.last, *before);
            let taken = std::mem::replace(&mut self.snapshots.stage, FileStage::Writing { last, before });
            if let FileStage::Taken { order, .. } = taken {
                effects.snapshot = Some(*order);
            }
        }
        if std::mem::take(&mut self.snapshots.compaction_is_due) {
            self.compact_log(effects);
        }
        // After an install, the older files stay until the log has durably reached the new file's last entry.
        let is_durable =
            self.snapshots.newest().is_none_or(|newest| newest.last.index <= self.raft.persisted_index());
        if self.snapshots.pruning_is_due && is_durable && self.replacing.is_none() {
            self.snapshots.pruning_is_due = false;
            effects.kept_files = Some(self.snapshots.kept());
        }
    }

    /// A database file was written, or could not be.
    pub(super) fn on_snapshot_written(
        &mut self,
        result: Result<SnapshotInfo, SnapshotFailure>,
        effects: &mut Effects,
    ) {
        let FileStage::Writing { last, before } =
            std::mem::replace(&mut self.snapshots.stage, FileStage::Idle)
        else {
            unreachable!("one file is written at a time")
        };
        match result {
            Ok(info) => {
                assert_eq!(info.last, last, "the file that was asked for");
                info!(
                    node = %self.name,
                    index = info.last.index.get(),
                    keys = info.keys,
                    bytes = info.size_bytes,
                    "wrote a database file"
                );
                self.keep_file(info);
                self.answer_snapshot_requests(effects);
            }
            Err(failure) => {
                mark!(SnapshotUnwritten);
                warn!(node = %self.name, reason = failure.reason, "cannot write a database file; trying again");
                self.snapshots.since.entries += before.entries;
                self.snapshots.since.bytes += before.bytes;
                self.snapshots.pause_ticks = RETRY_MS / self.snapshots.tick_ms;
                self.fail_snapshot_requests(&failure.reason, effects);
            }
        }
    }

    /// A file of this node is damaged. It is not used any more, and the next one takes its place on the disk, too.
    pub(super) fn on_file_damaged(&mut self, id: SnapshotId, reason: &str) {
        let files = &mut self.snapshots.files;
        let Some(place) = files.iter().position(|file| file.id == id) else {
            // It was replaced meanwhile, or somebody else has found out first.
            return;
        };
        files.remove(place);
        let index = id.index.get();
        error!(node = %self.name, index, reason, "a database file is damaged: writing another one; check the disk");
        self.want_file(id.index);
    }

    /// An entry that a peer needs cannot be read from the log.
    pub(super) fn on_entry_damaged(&mut self, index: LogIndex, reason: String, effects: &mut Effects) {
        if index < self.raft.first_index() || index <= self.snapshots.unreadable {
            // A file covers it meanwhile, or will.
            return;
        }
        error!(
            node = %self.name,
            index = index.get(),
            reason,
            "an entry of the log is damaged: peers that need it get a database file; check the disk"
        );
        let applied = self.replacing.map_or(self.store.applied(), |id| id.index);
        if index <= applied {
            self.snapshots.unreadable = index;
            self.snapshots.compaction_is_due = true;
            self.want_file(index);
        } else if self.raft.is_leader() {
            // No file can cover it, so the peer never gets it from here. Others can lead.
            effects.halt = Some(HaltReason::UnreadableLog { first: index, why: reason });
        }
    }

    /// A file that covers this entry, which is applied, is due at once.
    fn want_file(&mut self, index: LogIndex) {
        self.snapshots.missing = self.snapshots.missing.max(index);
        if self.snapshots.lacks_file()
            && let FileStage::Taken { delay_ticks, .. } = &mut self.snapshots.stage
        {
            *delay_ticks = 0;
        }
    }

    /// A file is durable under its name: it is kept if the log reaches back to it.
    fn keep_file(&mut self, info: SnapshotInfo) {
        let reached = self.raft.first_index() <= info.last.index.next();
        if reached && self.snapshots.newest().is_none_or(|newest| newest.last.index < info.last.index) {
            self.snapshots.files.insert(0, info);
            self.keep_files();
        }
        self.snapshots.prune();
    }

    /// How many files to keep. With little space left, the next one needs the place of the older one.
    fn wanted_files(&self) -> usize {
        if self.credit.takes_commands() { KEPT_FILES } else { 1 }
    }

    fn keep_files(&mut self) {
        let wanted = self.wanted_files();
        self.snapshots.files.truncate(wanted);
    }

    /// Drops the entries that the older file covers from the log, except a tail for peers that lag a little and the
    /// entries held for peers that cannot do without them.
    fn compact_log(&mut self, effects: &mut Effects) {
        self.drop_unreadable(effects);
        let index = |place: usize| self.snapshots.files.get(place).map(|file| file.last.index);
        let (Some(newest), Some(older)) = (index(0), index(self.wanted_files() - 1)) else { return };
        let state_bytes = self.store.size_bytes();
        let grown_bytes = self.raft.log_bytes_after(newest);
        let tail_bytes = match self.credit.takes_commands() {
            true => (state_bytes / TAIL_SHARE).saturating_sub(grown_bytes),
            false => 0,
        };
        let mut through = self.raft.index_before(older, tail_bytes);
        // An installed file may cover entries that are in the log and not durable yet.
        through = through.min(self.raft.persisted_index());
        if let Some(held) = self.held_index(older, state_bytes.max(MAX_HELD_BYTES)) {
            mark!(CompactionHeld);
            through = through.min(held);
        }
        if through >= self.raft.first_index() {
            mark!(LogCompacted);
            self.compact_through(through, effects);
        }
    }

    fn compact_through(&mut self, through: LogIndex, effects: &mut Effects) {
        self.step(lograft_raft::Input::Compact { through }, Carried::Nothing, effects);
        effects.compact = Some(through);
    }

    /// As soon as a file covers an entry that cannot be read, drops everything that the file covers. Peers that need it get
    /// that file. The segment with the damage goes as early as possible, because a start would refuse it. The log reaches
    /// back to an older file no longer, so that one goes, too.
    fn drop_unreadable(&mut self, effects: &mut Effects) {
        let Some(newest) = self.snapshots.newest().map(|newest| newest.last.index) else { return };
        let unreadable = self.snapshots.unreadable;
        if (self.raft.first_index()..=newest).contains(&unreadable) && newest <= self.raft.persisted_index() {
            self.compact_through(newest, effects);
            self.snapshots.files.truncate(1);
            self.snapshots.pruning_is_due = true;
        }
    }

    /// The lowest index after which the log must hold entries for a peer, if any. Peers that need more than `max_bytes`
    /// of entries do not count.
    fn held_index(&mut self, older: LogIndex, max_bytes: u64) -> Option<LogIndex> {
        let raft = &self.raft;
        // A peer that has installed a file needs the entries after it. Two newer files may have been written during the
        // transfer.
        self.snapshots.catching_up.retain(|id| {
            let progress = raft.progress(*id);
            progress.is_some_and(|(index, state)| state != "snapshot" && index < older)
        });
        let caught_up_to = |id: &NodeId| raft.progress(*id).map_or(LogIndex::ZERO, |(index, _)| index);
        let is_old = |id: &NodeId| {
            self.peers.introduction(*id).is_some_and(|said| said.feature_level < level::INSTALL)
        };
        // A follower may lead next, but does not know how much of the log an old member has. It assumes nothing.
        let members = raft.configuration().members();
        let of_old = members.iter().filter(|id| is_old(id)).map(caught_up_to);
        let of_files = self.snapshots.catching_up.iter().map(caught_up_to);
        let sent = self.snapshots.transfers.values().map(|(_, index)| *index);
        // Gives up only the peers that are too far behind.
        let held = sent.chain(of_old).chain(of_files);
        held.filter(|index| raft.log_bytes_after(*index) <= max_bytes).min()
    }

    /// Starts a transfer to each of these peers, which need a database file.
    pub(super) fn send_files(&mut self, peers: Vec<NodeId>, effects: &mut Effects) {
        for to in peers {
            let file = self.snapshots.newest().copied();
            let file =
                file.filter(|file| file.last.index >= self.raft.first_index().prev().unwrap_or_default());
            let Some(file) = file else {
                // An install is under way here. The core asks again.
                self.on_transfer_failed(to, self.raft.term(), effects);
                continue;
            };
            let growth = self.snapshots.growth_per_second().saturating_mul(TRANSFER_SPEEDUP);
            self.snapshots.transfers.insert(to, (self.raft.term(), file.last.index));
            info!(node = %self.name, member = self.name_of(to), index = file.last.index.get(), "sends a database file");
            effects.transfers.push(Transfer {
                to,
                term: self.raft.term(),
                id: file.id,
                bytes_per_second: growth.max(MIN_TRANSFER_BYTES_PER_S),
            });
        }
    }

    /// A peer has responded to a transfer, in this term.
    pub(super) fn transfer_answered(&mut self, to: NodeId, term: Term, installed: bool) {
        // The response to an earlier transfer may come late, while another one is under way.
        if self.snapshots.transfers.get(&to).is_some_and(|(asked_in, _)| *asked_in > term) {
            return;
        }
        if installed {
            self.snapshots.catching_up.insert(to);
        }
        self.transfer_ended(to);
    }

    /// A transfer has ended, with a response or without.
    fn transfer_ended(&mut self, to: NodeId) {
        self.snapshots.transfers.remove(&to);
        self.snapshots.compaction_is_due = true;
    }

    /// A transfer ended without a response.
    pub(super) fn on_transfer_failed(&mut self, to: NodeId, term: Term, effects: &mut Effects) {
        // A transfer that was requested in a later term may be under way.
        if self.snapshots.transfers.get(&to).is_some_and(|(asked_in, _)| *asked_in == term) {
            self.transfer_ended(to);
        }
        self.step(lograft_raft::Input::SnapshotFailed { to, term }, Carried::Nothing, effects);
    }

    /// A database file was installed. Older ones are kept only if the log still reaches back to them.
    pub(super) fn installed_file(&mut self, info: SnapshotInfo, effects: &mut Effects) {
        let log_start = self.raft.first_index().prev().unwrap_or_default();
        self.snapshots.files.retain(|file| file.last.index >= log_start);
        self.snapshots.files.insert(0, info);
        self.keep_files();
        self.snapshots.since = Growth::default();
        match &mut self.snapshots.stage {
            FileStage::Idle => {}
            FileStage::Taken { .. } => self.snapshots.stage = FileStage::Idle,
            FileStage::Writing { before, .. } => *before = Growth::default(),
        }
        self.answer_snapshot_requests(effects);
    }

    /// The free space on the disk was measured.
    pub(super) fn on_space(&mut self, unfinished_bytes: u64, free_bytes: u64) {
        let file = self.store.size_bytes() / 50 * 51 + (64 << 10);
        // A file that is being written still needs what it has not taken yet.
        let hard = file.saturating_sub(unfinished_bytes) + 2 * self.segment_bytes;
        self.snapshots.space_is_low = free_bytes < 2 * hard;
        if self.credit.set_space_is_short(free_bytes < hard) {
            let short = free_bytes < hard;
            if short {
                mark!(SpaceShort);
                warn!(
                    node = %self.name,
                    free_bytes,
                    needed_bytes = hard,
                    "the disk is nearly full: only deletes are taken until the next database file fits again"
                );
                self.keep_files();
                self.snapshots.prune();
            } else {
                info!(node = %self.name, free_bytes, "the disk has space again: writes are taken");
            }
        }
    }
}

#[cfg(test)]
mod tests;
