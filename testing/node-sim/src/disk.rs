//! A simulated node's disk: the production log on an in-memory disk, with an exact record of all writes.
//!
//! The record ([`Ledger`]) determines independently of the log which data must survive a crash. Acknowledgements are
//! checked against it. After each start, the recovered log must be a prefix of the records written, and include all
//! flushed records.
//!
//! A node submits writes to a queue, and the log appends them later, as the log thread does. Queued writes are in no
//! file and are invisible to readers.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::{Path, PathBuf};

use lograft_mem_os::MemOs;
use lograft_node::StartState;
use lograft_os::Os as _;
use lograft_storage::{Log, LogError, LogFailure, LogOptions, LogReport, RecoveredLog};
use lograft_types::{EntryId, Identity, LogIndex, LogWrite, Member, WriteSeq};

use super::ledger::{Image, Ledger};
use super::scenario::Scenario;
use super::{Violation, ensure};
use lograft_fuzz_helpers::chance::Chance;

mod corruption;
mod lost_writes;
mod snapshots;

use lost_writes::Versions;
pub(super) use snapshots::Step;
use snapshots::{Files, Opened};

/// The directory of the log on each disk.
const DIR: &str = "/sim";

/// A command from a node to its log.
#[derive(Clone, Debug)]
pub(super) enum Order {
    Write(LogWrite),
    /// Entries up to this one are committed.
    Commit(LogIndex),
    /// Entries up to this index are covered by a snapshot and can be dropped.
    Compact(LogIndex),
    /// Later writes go to a new segment.
    Seal,
}

#[derive(Debug)]
pub(super) struct Disk {
    os: MemOs,
    identity: Identity,
    members: Vec<Member>,
    options: LogOptions,
    /// `None` while the node is down.
    log: Option<Log<MemOs>>,
    ledger: Ledger,
    /// Queued orders that the log has not executed yet.
    waiting: VecDeque<Order>,
    files: Files,
    /// The log's contents once all queued orders are executed.
    handed_in: Image,
    persisted: WriteSeq,
    /// The process was killed, but the page cache survived, so recovery must find every write.
    cache_survived: bool,
    /// The last write went into a new segment.
    has_rolled: bool,
    /// The log's last index when `drop_entries` emptied it; zero if it never did.
    dropped: LogIndex,
    /// The last index that was compacted since the log was opened. The ledger keeps those entries.
    compacted: LogIndex,
    /// The bytes that were corrupted.
    corrupted: Vec<(PathBuf, Range<usize>)>,
    versions: Versions,
    is_suspect: bool,
    /// A repair may have replaced the log since it was last opened.
    is_rewritten: bool,
}

impl Disk {
    pub(super) fn new(identity: Identity, members: Vec<Member>, scenario: &Scenario) -> Self {
        let options = LogOptions {
            min_segment_bytes: scenario.min_segment_bytes,
            max_segment_bytes: scenario.max_segment_bytes.max(scenario.min_segment_bytes),
            reserve_bytes: 4 << 10,
        };
        Self {
            os: MemOs::new(),
            identity,
            members,
            options,
            log: None,
            ledger: Ledger::default(),
            waiting: VecDeque::new(),
            files: Files::default(),
            handed_in: Image::default(),
            persisted: WriteSeq::ZERO,
            cache_survived: false,
            has_rolled: false,
            dropped: LogIndex::ZERO,
            compacted: LogIndex::ZERO,
            corrupted: Vec::new(),
            versions: Versions::default(),
            is_suspect: false,
            is_rewritten: false,
        }
    }

    /// Returns the log state that is guaranteed to be durable.
    pub(super) fn durable(&self) -> &Image {
        self.ledger.durable()
    }

    /// Returns the log state that readers see: all appended writes, durable or not.
    pub(super) fn written(&self) -> &Image {
        self.ledger.written()
    }

    /// Returns the log state including the writes that are still queued.
    pub(super) fn handed_in(&self) -> &Image {
        &self.handed_in
    }

    /// Queues an order for the log.
    pub(super) fn hand_in(&mut self, order: Order) {
        if let Order::Write(write) = &order {
            self.handed_in.take_write(write);
        }
        self.waiting.push_back(order);
    }

    /// Takes the next order out of the queue.
    pub(super) fn next_waiting(&mut self) -> Option<Order> {
        self.waiting.pop_front()
    }

    /// Passes the commit index to the log.
    pub(super) fn commit(&mut self, committed: LogIndex) {
        self.ledger.commit(committed);
        self.log_mut().commit(committed);
    }

    /// Drops entries that a snapshot covers. The next flush removes their segments.
    pub(super) fn compact(&mut self, through: LogIndex) {
        self.commit(through);
        self.log_mut().compact(through);
        self.compacted = self.compacted.max(through);
    }

    pub(super) fn seal(&mut self) {
        self.log_mut().seal();
    }

    pub(super) fn log(&self) -> &Log<MemOs> {
        self.log.as_ref().expect("the node is up")
    }

    fn log_mut(&mut self) -> &mut Log<MemOs> {
        self.log.as_mut().expect("the node is up")
    }

    /// Loads the newest snapshot, recovers the log, and checks the result against the ledger.
    pub(super) fn open(&mut self) -> Result<(StartState, RecoveredLog, LogReport), Violation> {
        let opened = self.open_all(&self.os);
        let (snapshot, Opened { log, recovered }, refused) =
            opened.map_err(|error| Violation::new(format!("recovery failed: {error}")))?;
        if !self.is_suspect {
            self.verify_snapshot(&snapshot, &refused)?;
        }
        self.ledger.covered(snapshot.last());
        // What a repair may drop depends on the other nodes, so the world checks that.
        let is_rewritten = std::mem::take(&mut self.is_rewritten);
        let found = if is_rewritten {
            Image::from_log(&log, &recovered)?
        } else {
            self.ledger.verify(&log, &recovered)?
        };
        if self.cache_survived && !is_rewritten && !self.ledger.is_all_kept_by(&found) {
            return Err(Violation::new(
                "the log of a killed process has lost writes that were in the page cache",
            ));
        }
        self.cache_survived = false;
        self.versions.needed_summary = None;
        self.handed_in = found.clone();
        self.ledger.recovered(found);
        self.ledger.recommitted(recovered.committed);
        self.persisted = WriteSeq::ZERO;
        self.compacted = LogIndex::ZERO;
        self.log = Some(log);
        self.prepare();
        Ok((snapshot, recovered, self.report(None)))
    }

    pub(super) fn append(&mut self, write: &LogWrite) -> Result<(), LogError> {
        // Even a write that fails halfway may leave a part of itself.
        self.ledger.append(write);
        let flushes = self.os.counts().flushes;
        let appended = self.log_mut().append_write(write);
        // An append flushes only when it rolls to a new segment.
        self.has_rolled = self.os.counts().flushes > flushes;
        if matches!(appended, Err(LogError::NoSpace { .. } | LogError::OutOfOrder(_))) {
            self.ledger.withdraw();
        }
        appended
    }

    /// Whether the last write went into a new segment.
    pub(super) fn has_rolled(&self) -> bool {
        self.has_rolled
    }

    /// Flushes what was appended, and prepares the next segment if one is wanted.
    pub(super) fn flush(&mut self) -> LogReport {
        match self.log_mut().flush() {
            Ok(persisted) => {
                self.ledger.flushed(persisted);
                self.persisted = persisted;
                self.prepare();
                self.report(None)
            }
            Err(error) => self.report(Some(error.into())),
        }
    }

    /// Requests credit for an entry of this size. The next flush prepares a segment for it.
    pub(super) fn want_credit(&mut self, bytes: u64) {
        self.log_mut().want_credit(bytes);
    }

    /// Writes a sync marker that proves the tail durable, as the log does when a node is idle or shuts down.
    pub(super) fn write_sync_marker(&mut self) -> LogReport {
        match self.log_mut().write_sync_marker() {
            Ok(()) => self.flush(),
            Err(error) => self.report(Some(error.into())),
        }
    }

    fn prepare(&mut self) {
        if let Some(mut removal) = self.log_mut().take_removal() {
            // Removal fails only on a stopped disk, and then the node is about to crash.
            let _ = removal.run();
            self.log_mut().removed();
        }
        // A full disk is no error here: the log reports it, and prepares again after the next flush.
        let _ = self.log_mut().prepare_next();
    }

    /// The free space of the disk.
    pub(super) fn free_bytes(&self) -> u64 {
        self.os.free_bytes(Path::new(DIR)).unwrap_or(0)
    }

    fn report(&self, failed: Option<LogFailure>) -> LogReport {
        LogReport { persisted: self.persisted, failed, ..LogReport::from_log(self.log()) }
    }

    /// Cuts the power in the middle of a recovery, after `changes` changes of the disk.
    pub(super) fn interrupt_recovery(&mut self, changes: u64, seed: u64) {
        self.os.stop_after(changes);
        // The result is discarded: the node crashes before using it, even if recovery completed.
        drop(self.open_all(&self.os));
        self.power_cut(seed);
    }

    /// Flips a bit in a copy of the disk right after a start, when a sync marker proves all records durable. Opening
    /// the copy must either report the corruption or recover everything.
    pub(super) fn check_bit_flip(&self, seed: u64) -> Result<(), Violation> {
        let mut chance = Chance::new(seed, 7);
        let dir = Path::new(DIR);
        let names = self.os.list(dir).unwrap_or_default();
        let is_file = |name: &&String| name.ends_with(".log") || name.ends_with(".db");
        let files: Vec<_> = names.iter().filter(is_file).collect();
        let path = dir.join(files[chance.index(files.len())]);
        let bytes = self.os.contents(&path).unwrap_or_default();
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(bytes.len(), |last| last + 1);
        let within = if chance.percent(90) { used } else { bytes.len() };
        let bit = chance.below(8 * within as u64);
        let copy = self.os.kill();
        copy.flip_bit(&path, bit);
        let Ok((snapshot, Opened { log, recovered }, _)) = self.open_all(&copy) else { return Ok(()) };
        let durable = self.ledger.durable();
        let whole = Image::from_log(&log, &recovered).is_ok_and(|found| durable.is_kept_by(&found));
        let reaches_back = recovered.log_start.index <= snapshot.last().index;
        ensure!(reaches_back, "bit {bit} of {} was flipped, and a gap was not noticed", path.display());
        ensure!(
            whole,
            "bit {bit} of {} was flipped, which silently lost data: {:?} and {} entries of {}",
            path.display(),
            recovered.hard_state,
            recovered.entries.len(),
            durable.brief(),
        );
        Ok(())
    }

    /// Stops the disk after `operations` more changes: all later operations fail.
    pub(super) fn stop_after(&self, operations: u64) {
        self.os.stop_after(operations);
    }

    pub(super) fn power_cut(&mut self, seed: u64) {
        self.log = None;
        self.waiting.clear();
        self.files.stop();
        self.cache_survived = false;
        self.os = self.os.crash(seed);
    }

    /// Kills the process. The page cache survives.
    ///
    /// After a failed flush the cache cannot be trusted, so recovery drops it.
    pub(super) fn kill(&mut self, flush_failed: bool) {
        self.log = None;
        self.waiting.clear();
        self.files.stop();
        self.cache_survived = !flush_failed;
        self.os = self.os.kill();
    }

    pub(super) fn fail_next_flush(&self) {
        self.os.fail_next_flush();
    }

    /// Drops all entries and keeps the term and the vote. The node must be down.
    pub(super) fn drop_entries(&mut self) -> Result<(), Violation> {
        self.dropped = self.ledger.durable().last_index();
        let kept = self.ledger.durable().without_entries();
        self.os = MemOs::new();
        self.corrupted.clear();
        self.versions = Versions::default();
        self.ledger = Ledger::default();
        self.files = Files::default();
        self.open()?;
        let write =
            LogWrite { seq: WriteSeq::new(1), hard_state: Some(kept.hard_state), ..LogWrite::default() };
        let log = self.log_mut();
        let dropped = log.append_write(&write).and_then(|()| log.write_sync_marker());
        dropped.map_err(|error| Violation::new(format!("the entries cannot be dropped: {error}")))?;
        self.ledger.recovered(kept);
        self.log = None;
        Ok(())
    }

    /// Whether a leader may count this entry as durable on this disk: it is durable, or was before `drop_entries`. An
    /// acknowledgement sent before the drop may still be in flight.
    pub(super) fn may_be_credited_with(&self, id: EntryId) -> bool {
        self.durable().has(id) || id.index <= self.dropped
    }

    /// Whether this disk's node was the only initial member.
    pub(super) fn has_bootstrapped_alone(&self) -> bool {
        self.members.len() == 1 && self.members[0].id == self.identity.node
    }

    /// Sets the free space of the disk.
    pub(super) fn set_free_bytes(&self, bytes: u64) {
        self.os.set_free_bytes(bytes);
    }
}
