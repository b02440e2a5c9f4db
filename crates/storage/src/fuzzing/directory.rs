//! Fuzzes data directory histories: log writes, power failures at any moment, and finally corruption at rest.

use lograft_os::Os;
use lograft_types::{EntryId, LogIndex, LogWrite, Term, WriteSeq};

use super::super::testing::{hard_state, open_after, write};
use super::super::{Credit, LogError};
use super::*;

/// Bounds on the steps, and on the entries in each: every state since the last flush is remembered.
const MAX_STEPS: u32 = 48;
const MAX_BATCH: u64 = 6;
/// The bound on a payload's length: a few of them fill a segment.
const MAX_PAYLOAD_BYTES: u64 = 1500;

/// Fuzz target: runs a random history of a data directory. A power failure must neither lose flushed data nor invent
/// any. A directory corrupted at rest must be rejected or yield a consistent log.
pub fn directory(bytes: &[u8]) -> &'static str {
    let mut input = Unstructured::new(bytes);
    let mut harness = Harness::begin();
    for _ in 0..MAX_STEPS {
        if input.is_empty() {
            break;
        }
        match input.byte() {
            choice if choice < 250 => harness.step(choice, &mut input),
            _ => return harness.corrupt(&mut input),
        }
    }
    let os = harness.os.kill();
    os.set_free_bytes(u64::MAX);
    let (found, _) = open_and_append(&os, harness.snapshot).expect("the log should reopen after a kill");
    assert!(harness.log.is_none() || harness.now().is_kept_by(&found), "a killed process loses nothing");
    "whole"
}

struct Harness {
    os: MemOs,
    /// `None` after a disk failure.
    log: Option<Log<MemOs>>,
    next_write: WriteSeq,
    /// The last entry covered by a durable snapshot.
    snapshot: EntryId,
    /// The commit index last passed to the log.
    committed: LogIndex,
    /// The states that a power failure may leave: the durable one and each later one, record by record. They ignore
    /// compaction.
    states: Vec<Content>,
}

impl Content {
    /// Whether the recovered log matches this state, allowing for a compacted prefix.
    fn is_kept_by(&self, found: &Self) -> bool {
        let Some(dropped) = found.log_start.index.distance_from(self.log_start.index) else { return false };
        let kept = usize::try_from(dropped).ok().and_then(|dropped| self.entries.get(dropped..));
        self.hard_state == found.hard_state && kept == Some(&found.entries[..])
    }

    /// The state that recovery produces from this one after a snapshot was installed.
    fn after_reset_to(self, snapshot: EntryId) -> Self {
        let has_it = self.log_start == snapshot || self.entries.iter().any(|entry| entry.id == snapshot);
        if has_it {
            return self;
        }
        let newer = HardState { term: snapshot.term, vote: None };
        let hard_state = if self.hard_state.term < snapshot.term { newer } else { self.hard_state };
        Self { hard_state, log_start: snapshot, entries: Vec::new() }
    }
}

impl Harness {
    fn begin() -> Self {
        let os = MemOs::new();
        let (log, recovered) = try_open(&os).expect("a log is begun on an empty disk");
        let states = vec![Content::from_log(&log, &recovered)];
        Self {
            os,
            log: Some(log),
            next_write: recovered.next_write,
            snapshot: EntryId::ORIGIN,
            committed: LogIndex::ZERO,
            states,
        }
    }

    fn now(&self) -> &Content {
        self.states.last().expect("there is always a state")
    }

    fn step(&mut self, choice: u8, input: &mut Unstructured<'_>) {
        match choice % 16 {
            0..=5 => self.write(input),
            6 => self.compact(input),
            7 | 8 => self.make_durable(|log| log.flush().map(drop)),
            9 => self.make_durable(Log::write_sync_marker),
            10 => self.prepare(),
            11 => self.reset(input),
            // A power failure, perhaps another one during recovery.
            12 => self.reopen(&self.os.crash(input.u64())),
            13 => {
                let os = self.os.crash(input.u64());
                os.set_free_bytes(u64::MAX);
                os.stop_after(u64::from(input.byte() % 16));
                drop(open_after(&os, self.snapshot));
                self.reopen(&os.crash(input.u64()));
            }
            // A flush fails: writes since the last one may be there or not, and nothing more is written.
            14 => {
                self.os.fail_next_flush();
                if let Some(mut log) = self.log.take() {
                    let written = log.flush().is_err();
                    assert!(!written || log.flush().is_err(), "a failed flush closes the log");
                }
            }
            _ => self.os.set_free_bytes(if input.byte() < 128 { u64::from(input.u16()) } else { u64::MAX }),
        }
    }

    fn write(&mut self, input: &mut Unstructured<'_>) {
        let Some(log) = &mut self.log else { return };
        let last = log.last();
        let shape = input.byte();
        // Committed entries are never replaced.
        let back = if shape < 64 { input.below(last.index.get() - self.committed.get() + 1) } else { 0 };
        let first = last.index.get() + 1 - back;
        let before = self.states.last().expect("there is always a state").hard_state;
        let candidate = (shape & 1 == 1).then_some(u64::from(shape & 6));
        // Raft changes a vote only in a new term, and recovery refuses a log that does otherwise.
        let changes_vote = before.vote.zip(candidate).is_some_and(|(old, new)| old.get() != new);
        let term = before.term.max(last.term).get().max(1) + u64::from(back > 0 || changes_vote);
        let length = input.below(MAX_PAYLOAD_BYTES);
        let payload = vec![shape; usize::try_from(length).expect("a short payload")];
        let batch =
            (first..first + input.below(MAX_BATCH)).map(|index| entry(index, term, &payload)).collect();
        let vote = candidate.map(|candidate| hard_state(term, candidate));
        let mut write = write(self.next_write.get(), vote, batch);
        if shape & 24 == 24 {
            let end = write.entries.last().map_or(last.index, |entry| entry.id.index);
            let above = end.get() - self.committed.get();
            write.committed = LogIndex::new(self.committed.get() + input.below(above + 1));
        }
        let Credit { credit_bytes, .. } = log.credit();
        let bytes: u64 =
            write.entries.iter().map(|entry| super::super::record_size_bytes(entry.payload.len())).sum();
        match log.append_write(&write) {
            Ok(()) => {
                self.next_write = write.seq.next();
                self.committed = self.committed.max(write.committed);
                self.remember(&write);
            }
            Err(LogError::NoSpace { .. }) => {
                assert!(
                    bytes == 0 || bytes > credit_bytes,
                    "{bytes} bytes do not fit into a credit of {credit_bytes}"
                );
            }
            Err(error @ LogError::Io { .. }) => {
                // The flush of a roll failed: any part of the write may be there.
                self.remember(&write);
                self.log = None;
                assert!(error.to_string().contains("flush"), "{error}");
            }
            Err(error) => panic!("a write that continues the log fails: {error}"),
        }
    }

    /// Records each intermediate state of a write, record by record.
    fn remember(&mut self, write: &LogWrite) {
        let mut state = self.now().clone();
        if let Some(hard_state) = write.hard_state {
            state.hard_state = hard_state;
            self.states.push(state.clone());
        }
        for entry in &write.entries {
            let kept = entry.id.index.distance_from(state.log_start.index).expect("after the log start") - 1;
            state.entries.truncate(usize::try_from(kept).expect("a short log"));
            state.entries.push(entry.clone());
            self.states.push(state.clone());
        }
    }

    fn make_durable(&mut self, flush: impl FnOnce(&mut Log<MemOs>) -> Result<(), LogError>) {
        let Some(log) = &mut self.log else { return };
        match flush(log) {
            Ok(()) => drop(self.states.drain(..self.states.len() - 1)),
            Err(error) => {
                assert!(matches!(error, LogError::Io { .. }), "only a disk makes a flush fail: {error}");
                self.log = None;
            }
        }
    }

    fn prepare(&mut self) {
        // If the disk is full, a later step tries again.
        drop(self.log.as_mut().map(Log::prepare_next));
    }

    fn reset(&mut self, input: &mut Unstructured<'_>) {
        let Some(log) = &mut self.log else { return };
        let last = log.last();
        let log_start = EntryId::new(
            Term::new(last.term.get().max(1)),
            // A snapshot covers at least one entry.
            LogIndex::new((last.index.get() + u64::from(input.byte())).max(1)),
        );
        let write = LogWrite { seq: self.next_write, reset: Some(log_start), ..LogWrite::default() };
        match log.append_write(&write) {
            Ok(()) => self.next_write = write.seq.next(),
            Err(LogError::NoSpace { .. }) => return,
            Err(_) => self.log = None,
        }
        // The snapshot was durable before the reset, so it affects every state that a crash may leave.
        let hard_state = self.now().hard_state;
        self.snapshot = log_start;
        self.committed = log_start.index;
        let states = std::mem::take(&mut self.states);
        self.states = states.into_iter().map(|state| state.after_reset_to(log_start)).collect();
        self.states.push(Content { hard_state, log_start, entries: Vec::new() });
    }

    /// Commits some durable entries, simulates a snapshot of them, and compacts the log.
    fn compact(&mut self, input: &mut Unstructured<'_>) {
        self.make_durable(|log| log.flush().map(drop));
        let now = self.now().clone();
        let Some(log) = &mut self.log else { return };
        let above = log.last().index.get() - self.committed.get();
        self.committed = LogIndex::new(self.committed.get() + input.below(above + 1));
        log.commit(self.committed);
        let covered = now.entries.iter().find(|entry| entry.id.index == self.committed);
        self.snapshot = covered.map_or(self.snapshot, |entry| entry.id);
        let tail = input.below(4).min(self.snapshot.index.get());
        log.compact(LogIndex::new(self.snapshot.index.get() - tail));
        if let Some(mut removal) = log.take_removal() {
            // Sometimes the removal is interrupted, and a later one finishes it.
            if input.byte() < 128 {
                self.os.stop_after(u64::from(input.byte() % 8));
                let _ = removal.run();
                self.reopen(&self.os.crash(input.u64()));
            } else {
                removal.run().expect("no disk fault was injected");
                log.removed();
            }
        }
    }

    /// Reopens the log after a crash and checks the recovered state.
    fn reopen(&mut self, after: &MemOs) {
        after.set_free_bytes(u64::MAX);
        self.log = None;
        let (log, recovered) =
            open_after(after, self.snapshot).expect("a power failure must not corrupt the log");
        let found = Content::from_log(&log, &recovered);
        let is_known = self.states.iter().any(|state| state.is_kept_by(&found));
        assert!(is_known, "nothing durable is lost, nothing is invented: {recovered:?}");
        assert!(recovered.committed <= self.committed, "recovery must not raise the commit index");
        self.committed = recovered.committed;
        self.os = after.clone();
        self.log = Some(log);
        self.next_write = recovered.next_write;
        self.states = vec![found];
    }

    /// Stops the node, corrupts its files, and reopens the log.
    fn corrupt(self, input: &mut Unstructured<'_>) -> &'static str {
        let os = self.os.kill();
        let snapshot = self.snapshot;
        drop(self.log);
        while !input.is_empty() {
            let names = os.list(dir()).expect("no disk fault was injected");
            let Some(name) = names.get(usize::from(input.byte()) % names.len().max(1)) else { break };
            let path = dir().join(name);
            let mut contents = os.contents(&path).expect("a file that was listed");
            let position = input.below(contents.len().max(1) as u64);
            match input.byte() % 8 {
                0 | 1 => drop(os.flip_bit(&path, position * 8 + u64::from(input.byte() % 8))),
                2 => {
                    let length = usize::from(input.byte());
                    os.overwrite(&path, position, input.take(length));
                }
                3 => {
                    let end = contents.len().min(position as usize + usize::from(input.u16()));
                    contents[position as usize..end].fill(0);
                    os.put(&path, contents);
                }
                4 => {
                    contents.truncate(position as usize);
                    os.put(&path, contents);
                }
                5 => {
                    os.remove(&path).expect("a file that was listed");
                    os.sync_dir(dir()).expect("no disk fault was injected");
                }
                // A copy under another segment's name, or under an unused one.
                6 => os.put(&segment_path(dir(), input.below(6)), contents),
                _ => os.put(&dir().join(format!("{name}.tmp")), contents),
            }
        }
        os.set_free_bytes(u64::MAX);
        match open_and_append(&os, snapshot) {
            Ok(_) => "corruption survived",
            Err(_) => "corruption found",
        }
    }
}
