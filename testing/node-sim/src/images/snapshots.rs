//! The workload steps that write, receive and install snapshots and compact the log.

use lograft_mem_os::MemOs;
use lograft_storage::snapshot::{self, Progress, SnapshotFile, SnapshotReceiver, SnapshotWriter};
use lograft_storage::{Log, LogError};
use lograft_types::{EntryId, HardState, LogIndex, LogWrite, Term};

use super::explorer::{IDENTITY, dir, next_term};
use super::files;
use super::workload::{End, Workload};
use crate::{Violation, ensure};

/// A snapshot that is being written.
#[derive(Debug)]
pub(super) struct Writing {
    writer: SnapshotWriter<MemOs>,
    last: EntryId,
}

/// A fully received snapshot, and its receiver.
type Received = (SnapshotReceiver<MemOs>, SnapshotFile<MemOs>);

impl Workload {
    /// Prepares the directory as a restore leaves it: a snapshot and no log.
    pub(super) fn restored(&mut self) {
        let index = LogIndex::new(self.chance.between(1, 40));
        let last = EntryId::new(Term::new(self.chance.between(1, 3)), index);
        self.note(format!("restored up to {last}"));
        files::write(&self.os, dir(), IDENTITY, last);
        self.ledger.installed(last);
    }

    /// Continues writing the current snapshot, or starts one.
    pub(super) fn write_snapshot(&mut self) -> Result<(), Violation> {
        if self.writing.is_none() {
            self.begin_snapshot()?;
        }
        for _ in 0..self.chance.between(1, 24) {
            let Some(writing) = self.writing.take() else { break };
            self.step_snapshot(writing)?;
        }
        Ok(())
    }

    /// Starts a snapshot that covers part of the durable log.
    fn begin_snapshot(&mut self) -> Result<(), Violation> {
        self.flush("flush before a snapshot", Log::flush)?;
        let durable = self.ledger.durable();
        let fixed = self.ledger.committed().max(durable.log_start().index).max(self.ledger.snapshot().index);
        let Some(above) = durable.last_index().distance_from(fixed) else { return Ok(()) };
        // Prefer an index near the end of the log, so that compaction leaves few entries.
        let back = self.chance.below(above + 1).min(self.chance.below(above + 1));
        let index = LogIndex::new(fixed.get() + above - back);
        let last = self.ledger.durable().entry(index).map(|entry| entry.id);
        let Some(last) = last.filter(|last| last.index > self.ledger.snapshot().index) else { return Ok(()) };
        self.note(format!("a snapshot up to {last}"));
        self.branches.retain(|branch| branch.behind.index >= index);
        self.ledger.commit(index);
        self.log().commit(index);
        self.ledger.naming(last);
        self.writing = Some(Writing { writer: files::writer(&self.os, dir(), IDENTITY, last), last });
        Ok(())
    }

    fn step_snapshot(&mut self, mut writing: Writing) -> Result<(), Violation> {
        let before = self.ledger.clone();
        match writing.writer.step() {
            Ok(Progress::More { .. }) => {
                self.writing = Some(writing);
                self.explore(&before, false)
            }
            Ok(Progress::Done(_)) => {
                self.note("the snapshot is done");
                self.ledger.covered(writing.last);
                self.explore(&before, true)?;
                if self.chance.percent(70) { self.prune() } else { Ok(()) }
            }
            Err(error) => {
                self.note(format!("snapshot aborted: {error}"));
                // Errors from a full disk or a failed flush are expected here.
                let _ = writing.writer.abort();
                self.explore(&before, false)
            }
        }
    }

    /// Removes all but the two newest snapshots.
    fn prune(&mut self) -> Result<(), Violation> {
        self.note("prune");
        let kept = [Some(self.ledger.snapshot()), self.ledger.older_snapshot()];
        let kept: Vec<LogIndex> = kept.into_iter().flatten().map(|last| last.index).collect();
        snapshot::prune(&self.os, dir(), &kept)
            .map_err(|error| Violation::new(format!("cannot remove old snapshots: {error}")))?;
        let ledger = self.ledger.clone();
        self.explore(&ledger, true)
    }

    /// Fills a segment, so that compaction has one to remove. Then either a snapshot covers the new entry, or another
    /// leader overwrites it.
    pub(super) fn fill(&mut self) -> Result<(), Violation> {
        let _ = self.log().prepare_next();
        let write = self.all_that_fits();
        self.write(&write)?;
        let _ = self.log().prepare_next();
        if self.chance.percent(50) {
            let written = self.ledger.written();
            let fixed = self.ledger.committed().max(written.log_start().index);
            let hard_state = HardState { term: next_term(written), vote: None };
            let entries = self.entries_behind(fixed, hard_state.term);
            let seq = self.seq.next();
            let hard_state = Some(hard_state);
            self.write(&LogWrite { seq, hard_state, entries, ..LogWrite::default() })?;
            return self.compact();
        }
        if self.writing.is_none() {
            self.begin_snapshot()?;
        }
        while let Some(writing) = self.writing.take() {
            self.step_snapshot(writing)?;
        }
        self.compact()
    }

    /// Drops the entries that the older snapshot covers, except for a short tail.
    pub(super) fn compact(&mut self) -> Result<(), Violation> {
        if self.chance.percent(70) {
            self.flush("flush before a compaction", Log::flush)?;
        }
        let reach = self.ledger.older_snapshot().unwrap_or(self.ledger.snapshot());
        let tail = self.chance.pick(&[0, 0, 1, 2]).min(reach.index.get());
        let through = LogIndex::new(reach.index.get() - tail);
        self.note(format!("compact through {through}"));
        self.log().compact(through);
        let removal = self.log().take_removal();
        if let Some(mut removal) = removal {
            removal.run().map_err(|error| Violation::new(format!("cannot remove a segment: {error}")))?;
            self.log().removed();
        }
        let ledger = self.ledger.clone();
        self.explore(&ledger, true)
    }

    /// Receives and installs a snapshot. The log is kept if it has the snapshot's last entry; otherwise it is reset.
    pub(super) fn install(&mut self) -> Result<(), Violation> {
        let written = self.ledger.written();
        let term = next_term(written);
        let fixed = self.ledger.committed().max(self.ledger.snapshot().index);
        let above = written.last_index().distance_from(fixed).unwrap_or(0);
        let known = written.entry(fixed.plus(self.chance.below(above + 1))).map(|entry| entry.id);
        let known = known.filter(|known| known.index > self.ledger.snapshot().index);
        let known = known.filter(|_| self.chance.percent(40));
        let beyond = EntryId::new(term, written.last_index().plus(self.chance.between(1, 20)));
        let last = known.unwrap_or(beyond);
        self.note(format!("receive a snapshot up to {last}"));
        // A node stops writing its own snapshot when it receives a newer one.
        if let Some(Writing { writer, .. }) = self.writing.take() {
            let _ = writer.abort();
        }
        let Some((receiver, file)) = self.receive(last)? else {
            // The transfer failed: a full disk, a failed flush, or a lost sender.
            let ledger = self.ledger.clone();
            return self.explore(&ledger, false);
        };
        self.branches.retain(|branch| known.is_some() && branch.behind.index >= last.index);
        self.ledger.naming(last);
        let before = self.ledger.clone();
        receiver
            .install(file)
            .map_err(|error| Violation::new(format!("cannot install the received snapshot: {error}")))?;
        // From here on, recovery completes an interrupted install.
        self.ledger.installed(last);
        self.explore(&before, true)?;
        match known {
            Some(_) => self.log().commit(last.index),
            None => self.reset(last)?,
        }
        if self.chance.percent(70) { self.prune() } else { Ok(()) }
    }

    /// Receives a whole snapshot. Returns `None` if the transfer fails or is interrupted.
    fn receive(&mut self, last: EntryId) -> Result<Option<Received>, Violation> {
        let (id, bytes) = files::sent(IDENTITY, last);
        let begun = SnapshotReceiver::begin(self.os.clone(), dir(), id, bytes.len() as u64);
        let Ok(mut receiver) = begun else { return Ok(None) };
        let ledger = self.ledger.clone();
        for chunk in bytes.chunks(300) {
            if self.chance.percent(3) {
                return Ok(None);
            }
            if receiver.chunk(receiver.next_offset(), chunk, crc32c::crc32c(chunk)).is_err() {
                let _ = receiver.abort();
                return Ok(None);
            }
            self.explore(&ledger, false)?;
        }
        loop {
            match receiver.step() {
                Ok(Progress::More { .. }) => self.explore(&ledger, false)?,
                Ok(Progress::Done(file)) => return Ok(Some((receiver, file))),
                Err(error) => {
                    ensure!(self.flush_fails, "cannot verify the received snapshot: {error}");
                    let _ = receiver.abort();
                    return Ok(None);
                }
            }
        }
    }

    /// Drops the whole log after a snapshot was installed.
    fn reset(&mut self, log_start: EntryId) -> Result<(), Violation> {
        let hard_state = Some(HardState { term: log_start.term, vote: None });
        let seq = self.seq.next();
        let write = LogWrite { seq, hard_state, reset: Some(log_start), ..LogWrite::default() };
        self.ledger.append(&write);
        let ledger = self.ledger.clone();
        match self.log().append_write(&write) {
            Ok(()) => {
                self.seq = write.seq;
                self.explore(&ledger, false)
            }
            // Without disk space for the reset record the node exits, and recovery completes the install.
            Err(LogError::NoSpace { .. }) => {
                self.ledger.withdraw();
                self.end(End::Kill)
            }
            Err(error) => self.closed(&error),
        }
    }
}
