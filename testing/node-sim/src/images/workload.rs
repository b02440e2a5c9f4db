//! A workload: a seeded sequence of the operations that a node performs on its log. The explorer checks the disk after
//! each change.

use lograft_mem_os::MemOs;
use lograft_os::Os as _;
use lograft_storage::{Log, LogError, LogOptions, record_size_bytes};
use lograft_types::{Entry, EntryId, EntryKind, HardState, LogIndex, LogWrite, NodeId, Term, WriteSeq};

use super::Counts;
use super::explorer::{Explorer, dir, next_term};
use super::snapshots::Writing;
use crate::ledger::{Image, Ledger};
use crate::{Violation, ensure};
use lograft_fuzz_helpers::chance::Chance;

/// The number of overwritten suffixes that are kept, so that a later leader can restore them.
const MAX_BRANCHES: usize = 4;
/// The largest payload: an entry must fit into the smallest segment beside the reserve.
const MAX_PAYLOAD_BYTES: u64 = 3_000;

#[derive(Debug)]
pub(super) struct Workload {
    pub(super) chance: Chance,
    pub(super) explorer: Explorer,
    pub(super) os: MemOs,
    /// `None` while the simulated process is not running.
    log: Option<Log<MemOs>>,
    pub(super) ledger: Ledger,
    /// The sequence number of the last write.
    pub(super) seq: WriteSeq,
    /// The segment offset at which the last write ended.
    tail: u64,
    /// Whether a flush failure was injected since the last start.
    pub(super) flush_fails: bool,
    pub(super) branches: Vec<Branch>,
    /// The snapshot that is being written.
    pub(super) writing: Option<Writing>,
    steps: Vec<String>,
}

/// Entries that another leader's entries replaced, and the entry that preceded them.
#[derive(Clone, Debug)]
pub(super) struct Branch {
    pub(super) behind: EntryId,
    entries: Vec<Entry>,
}

/// How the simulated process terminates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Stop,
    Kill,
    PowerCut,
}

impl Workload {
    pub(super) fn new(seed: u64) -> Self {
        let mut chance = Chance::new(seed, 1);
        let min_segment_bytes = chance.pick(&[8, 8, 16]) << 10;
        let max_segment_bytes = min_segment_bytes.max(chance.pick(&[8, 16, 32]) << 10);
        let options = LogOptions { min_segment_bytes, max_segment_bytes, reserve_bytes: 512 };
        Self {
            chance,
            explorer: Explorer::new(seed, options),
            os: MemOs::new(),
            log: None,
            ledger: Ledger::default(),
            seq: WriteSeq::ZERO,
            tail: 0,
            flush_fails: false,
            branches: Vec::new(),
            writing: None,
            steps: Vec::new(),
        }
    }

    /// Returns the statistics and the descriptions of the steps performed.
    pub(super) fn into_report(self) -> (Counts, Vec<String>) {
        let steps = self.steps.len() as u64;
        (Counts { workloads: 1, steps, ..self.explorer.counts }, self.steps)
    }

    pub(super) fn play(&mut self) -> Result<(), Violation> {
        if self.chance.percent(10) {
            self.restored();
        }
        self.os.record();
        self.start(false)?;
        for _ in 0..self.chance.between(5, 50) {
            self.step()?;
        }
        self.end(End::PowerCut)
    }

    fn step(&mut self) -> Result<(), Violation> {
        match self.chance.below(126) {
            0..44 => {
                let write = self.next_write();
                self.write(&write)?;
            }
            44..46 => {
                let write = self.all_that_fits();
                self.write(&write)?;
            }
            46..70 => self.flush("flush", Log::flush)?,
            70..76 => self.flush("mark", |log| log.write_sync_marker().and_then(|()| log.flush()))?,
            76..84 => self.prepare()?,
            84..86 => self.install()?,
            86..89 => self.change_free_space(),
            89..91 => self.arrange_failure(),
            91..93 => self.end(End::Stop)?,
            93..96 => self.end(End::Kill)?,
            96..100 => self.end(End::PowerCut)?,
            100..110 => self.write_snapshot()?,
            110..118 => self.fill()?,
            _ => self.compact()?,
        }
        Ok(())
    }

    pub(super) fn log(&mut self) -> &mut Log<MemOs> {
        self.log.as_mut().expect("a log is open between steps")
    }

    pub(super) fn note(&mut self, step: impl Into<String>) {
        self.steps.push(step.into());
    }

    /// Explores the crash points of every disk change since the last call. The last change is checked against the
    /// current ledger, all earlier ones against `before`.
    pub(super) fn explore(&mut self, before: &Ledger, promised_more: bool) -> Result<(), Violation> {
        let mut changes = self.os.take_recorded();
        let last = changes.pop();
        for change in &changes {
            self.follow_tail(change.written().map(|(_, ranges)| ranges.end));
            self.explorer.explore_behind(change, before)?;
        }
        match &last {
            Some(change) => {
                self.follow_tail(change.written().map(|(_, ranges)| ranges.end));
                self.explorer.explore_behind(change, &self.ledger)
            }
            // The disk did not change, so it must already satisfy the updated ledger.
            None if promised_more => self.explorer.explore(&self.os, &self.ledger),
            None => Ok(()),
        }
    }

    fn follow_tail(&mut self, written_up_to: Option<u64>) {
        self.tail = written_up_to.unwrap_or(self.tail);
    }

    /// Opens the log.
    fn start(&mut self, is_killed: bool) -> Result<(), Violation> {
        self.note("open");
        self.explorer.counts.restarts += 1;
        let (mut log, recovered, found) = self.explorer.open(&self.os, &self.ledger)?;
        let before = self.ledger.clone();
        self.ledger.record_recovery(found.snapshot, recovered.log_start.index);
        if is_killed && !self.flush_fails {
            ensure!(
                self.ledger.is_all_kept_by(&found.image),
                "a kill lost writes: recovered {}, written {}",
                found.image.brief(),
                self.ledger.written().brief()
            );
        }
        self.ledger.recovered(found.image);
        self.ledger.recommitted(recovered.committed);
        self.flush_fails = false;
        self.seq = log.written();
        // Production prepares the next segment at once; the workload only sometimes does.
        if self.chance.percent(50) {
            let _ = log.prepare_next();
        }
        self.log = Some(log);
        self.explore(&before, true)
    }

    /// Terminates the process in the given way and restarts it.
    pub(super) fn end(&mut self, end: End) -> Result<(), Violation> {
        if end == End::Stop && !self.flush_fails {
            self.flush("mark", |log| log.write_sync_marker().and_then(|()| log.flush()))?;
        }
        self.log = None;
        self.writing = None;
        self.os = match end {
            End::Stop | End::Kill => self.os.kill(),
            End::PowerCut => self.os.crash(self.chance.seed()),
        };
        self.os.record();
        self.note(format!("{end:?}"));
        self.start(end != End::PowerCut)
    }

    pub(super) fn write(&mut self, write: &LogWrite) -> Result<(), Violation> {
        self.note(describe(write));
        self.remember_branch(write);
        self.ledger.append(write);
        let credit = self.log().credit().credit_bytes;
        let is_command = |entry: &&Entry| entry.kind == EntryKind::Normal;
        let commands = write.entries.iter().filter(is_command);
        let bytes: u64 = commands.map(|entry| record_size_bytes(entry.payload.len())).sum();
        // While any credit is left, the reserve is untouched, so records other than commands fit too.
        let is_promised = credit > 0 && bytes <= credit;
        let appended = self.log().append_write(write);
        let ledger = self.ledger.clone();
        match appended {
            Ok(()) => {
                self.seq = write.seq;
                self.explore(&ledger, false)?;
                self.check_readable()
            }
            Err(LogError::NoSpace { .. }) => {
                self.note("no credit");
                ensure!(!is_promised, "{bytes} bytes of commands were rejected despite a credit of {credit}");
                let written_before = self.os.take_recorded();
                let touched = written_before.iter().find(|change| change.written().is_some());
                ensure!(
                    touched.is_none(),
                    "a rejected write changed the disk: {}",
                    touched.expect("the check failed, so there is a change")
                );
                self.ledger.withdraw();
                Ok(())
            }
            Err(error) => self.closed(&error),
        }
    }

    pub(super) fn flush(
        &mut self,
        what: &str,
        flush: impl FnOnce(&mut Log<MemOs>) -> Result<WriteSeq, LogError>,
    ) -> Result<(), Violation> {
        self.note(what);
        let before = self.ledger.clone();
        let flushed = flush(self.log());
        match flushed {
            Ok(persisted) => {
                self.ledger.flushed(persisted);
                ensure!(
                    self.ledger.is_durable(),
                    "flushed up to {persisted}, but written up to {}",
                    self.seq
                );
                self.explore(&before, true)
            }
            Err(error) => self.closed(&error),
        }
    }

    /// Handles a log error, which is allowed only after an injected flush failure, and restarts the process.
    pub(super) fn closed(&mut self, error: &LogError) -> Result<(), Violation> {
        ensure!(self.flush_fails, "unexpected log failure: {error}");
        self.note(format!("closed: {error}"));
        let ledger = self.ledger.clone();
        self.explore(&ledger, false)?;
        let poisoned = self.log().flush();
        ensure!(matches!(poisoned, Err(LogError::Poisoned(_))), "the closed log reports {poisoned:?}");
        let end = self.chance.pick(&[End::Kill, End::PowerCut]);
        self.end(end)
    }

    fn prepare(&mut self) -> Result<(), Violation> {
        self.note("prepare");
        // A full disk is no failure here.
        let _ = self.log().prepare_next();
        let ledger = self.ledger.clone();
        self.explore(&ledger, false)
    }

    fn change_free_space(&mut self) {
        let free = self.chance.pick(&[0, 0, 20 << 10, u64::MAX]);
        self.note(format!("{free} bytes of space"));
        self.os.set_free_bytes(free);
    }

    fn arrange_failure(&mut self) {
        let after = self.chance.below(3);
        let survivors = self.chance.seed() & self.chance.seed();
        self.note(format!("flush {after} from now fails"));
        self.flush_fails = true;
        self.os.fail_flush(after, survivors);
    }

    /// Checks that the log's reader returns the written entries, durable or not.
    fn check_readable(&mut self) -> Result<(), Violation> {
        let written = self.ledger.written().clone();
        let covered = self.ledger.snapshot().index.distance_from(written.log_start().index).unwrap_or(0);
        let covered = usize::try_from(covered).expect("logs are short").min(written.entries().len());
        let needed = &written.entries()[covered..];
        let Some(first) = needed.first() else { return Ok(()) };
        let read = self.log().reader().read(first.id.index, written.last_index(), usize::MAX);
        let read = read.map_err(|error| Violation::new(format!("cannot read the log: {error}")))?;
        ensure!(read == needed, "the entries read are not those written");
        Ok(())
    }

    /// A write with one command that takes up all the credit of the log, and a vote.
    pub(super) fn all_that_fits(&mut self) -> LogWrite {
        let image = self.ledger.written().clone();
        let hard_state = self.another_term(&image);
        let id = EntryId::new(hard_state.term, image.last_index().next());
        let length = self.log().credit().credit_bytes.saturating_sub(record_size_bytes(0));
        let payload = vec![b'f'; usize::try_from(length).expect("segments are small")];
        let entry = Entry { id, kind: EntryKind::Normal, payload: payload.into() };
        let seq = self.seq.next();
        LogWrite { seq, hard_state: Some(hard_state), entries: vec![entry], ..LogWrite::default() }
    }

    fn next_write(&mut self) -> LogWrite {
        let image = self.ledger.written().clone();
        let (hard_state, entries) = match self.chance.below(100) {
            0..60 => self.more_entries(&image),
            60..75 => self.another_leader(&image),
            75..85 => self.old_branch(&image),
            _ => (Some(self.another_term(&image)), Vec::new()),
        };
        let last = entries.last().map_or(image.last_index(), |entry| entry.id.index);
        let committed = if self.chance.percent(10) { last } else { LogIndex::ZERO };
        LogWrite { seq: self.seq.next(), hard_state, entries, committed, ..LogWrite::default() }
    }

    /// The current leader appends more entries.
    fn more_entries(&mut self, image: &Image) -> (Option<HardState>, Vec<Entry>) {
        let term = image.hard_state.term.max(image.last().term).max(Term::new(1));
        let vote = Some(NodeId::new(self.chance.between(1, 3)));
        let hard_state = (term > image.hard_state.term || self.chance.percent(10))
            .then_some(HardState { term, vote: image.hard_state.vote.or(vote) });
        let entries = self.entries_behind(image.last().index, term);
        (hard_state, entries)
    }

    /// Another leader replaces a suffix.
    fn another_leader(&mut self, image: &Image) -> (Option<HardState>, Vec<Entry>) {
        let hard_state = self.another_term(image);
        // Committed entries are never overwritten.
        let fixed = self.ledger.committed().max(image.log_start().index);
        let length = image.last_index().distance_from(fixed).unwrap_or(0);
        let back = if self.chance.percent(20) {
            self.chance.below(length + 1)
        } else {
            self.chance.below(length.min(6) + 1)
        };
        let behind = LogIndex::new(image.last_index().get() - back);
        let entries = self.entries_behind(behind, hard_state.term);
        (Some(hard_state), entries)
    }

    /// A new leader restores entries that another leader had overwritten.
    fn old_branch(&mut self, image: &Image) -> (Option<HardState>, Vec<Entry>) {
        let committed = self.ledger.committed();
        let fits = |branch: &Branch| branch.behind.index >= committed && image.holds(branch.behind);
        let fitting = self.branches.iter().position(fits);
        let Some(branch) = fitting.map(|pos| self.branches.swap_remove(pos)) else {
            return self.more_entries(image);
        };
        let hard_state = self.another_term(image);
        let mut entries = branch.entries;
        entries.truncate(1 + self.chance.index(entries.len()));
        let last = entries.last().expect("a branch has entries").id.index;
        entries.extend(self.entries_behind(last, hard_state.term));
        (Some(hard_state), entries)
    }

    fn another_term(&mut self, image: &Image) -> HardState {
        let vote = self.chance.between(0, 3);
        let term = if self.chance.percent(80) { next_term(image) } else { next_term(image).next() };
        HardState { term, vote: (vote > 0).then_some(NodeId::new(vote)) }
    }

    fn remember_branch(&mut self, write: &LogWrite) {
        let Some(first) = write.entries.first() else { return };
        let written = self.ledger.written();
        let replaced: Vec<Entry> =
            written.entries().iter().filter(|entry| entry.id.index >= first.id.index).cloned().collect();
        let behind = first.id.index.prev().filter(|before| *before > written.log_start().index);
        let behind =
            behind.and_then(|before| written.entry(before)).map_or(written.log_start(), |entry| entry.id);
        if !replaced.is_empty() {
            self.branches.push(Branch { behind, entries: replaced });
        }
        if self.branches.len() > MAX_BRANCHES {
            self.branches.remove(0);
        }
    }

    pub(super) fn entries_behind(&mut self, last: LogIndex, term: Term) -> Vec<Entry> {
        let count = self.chance.pick(&[1, 1, 1, 2, 3, 6]);
        let mut tail = self.tail;
        (1..=count)
            .map(|pos| {
                let kind = self.chance.pick(&[
                    EntryKind::NoOp,
                    EntryKind::Normal,
                    EntryKind::Normal,
                    EntryKind::Normal,
                ]);
                let payload = if kind == EntryKind::NoOp { Vec::new() } else { self.payload(tail) };
                tail += record_size_bytes(payload.len());
                Entry { id: EntryId::new(term, last.plus(pos)), kind, payload: payload.into() }
            })
            .collect()
    }

    /// A payload for a record that is expected to start at `tail`.
    fn payload(&mut self, tail: u64) -> Vec<u8> {
        let max_len = self.chance.pick(&[16, 100, 100, 400, 900, MAX_PAYLOAD_BYTES]);
        let mut length = self.chance.below(max_len + 1);
        if self.chance.percent(25) {
            // The record ends at a sector boundary, so that the next one can survive without it.
            let end = (tail + record_size_bytes(0) + length).next_multiple_of(512);
            length = end - tail - record_size_bytes(0);
        }
        let mut payload = vec![0; usize::try_from(length).expect("payloads are short")];
        match self.chance.below(4) {
            // Zeros look like a lost payload.
            0 => {}
            // Inside a payload, the bytes of real records must not count as records.
            1 => self.copy_records(&mut payload),
            _ => payload.fill(u8::try_from(self.chance.between(1, 255)).expect("the value is at most 255")),
        }
        payload
    }

    fn copy_records(&mut self, payload: &mut [u8]) {
        let names = self.os.list(dir()).unwrap_or_default();
        let segments: Vec<_> = names.iter().filter(|name| name.ends_with(".log")).collect();
        let name = segments[self.chance.index(segments.len())];
        let bytes = self.os.contents(&dir().join(name)).unwrap_or_default();
        let from = 4096 + 8 * self.chance.index(64);
        for (target, source) in payload.iter_mut().zip(bytes.iter().skip(from)) {
            *target = *source;
        }
    }
}

fn describe(write: &LogWrite) -> String {
    let mut text = format!("write {}", write.seq);
    if let Some(HardState { term, vote }) = write.hard_state {
        text += &format!(", term {term}, vote {}", vote.map_or(0, NodeId::get));
    }
    for entry in &write.entries {
        text += &format!(", {} ({} bytes)", entry.id, entry.payload.len());
    }
    text
}
