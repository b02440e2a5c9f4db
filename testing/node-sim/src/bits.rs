//! Bit flip testing: flips every bit of a log at rest, one at a time, and checks how recovery handles it.
//!
//! The test writes a log of several segments, with entries, terms and votes, overwritten suffixes and sync markers. Two
//! snapshots cover a prefix of the log, and the segments before the older snapshot are removed. The last write is
//! flushed, but no later record proves it durable. Then each bit of each file is flipped in turn, including headers,
//! unused space and the preallocated segment. Production recovery must
//!
//! - refuse to start, and report the position of the corruption or of the last intact record before it; or
//! - recover everything, if the bit is never read; or
//! - truncate the log there, if the bit is in the tail that is not proved durable.
//!
//! If the newest snapshot is corrupt, recovery must reject it and reach the same state from the older snapshot and the
//! log.
//!
//! Recovery must never panic, and never silently lose or change data that is proved durable. `docs/FORMAT.md` defines
//! what counts as proved.

use std::fmt;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};

use lograft_mem_os::{MemOs, PowerCut, Recorded};
use lograft_os::Os as _;
use lograft_storage::{Log, LogError, LogOptions, record_size_bytes};
use lograft_types::{
    ClusterId, Entry, EntryId, EntryKind, HardState, Identity, LogIndex, LogWrite, NodeId, WriteSeq,
};

use super::images::files;
use super::jobs::in_order;
use super::ledger::{Image, Ledger};
use super::{Violation, attempt_to, ensure, replay};
use lograft_fuzz_helpers::chance::Chance;

const DIR: &str = "/bits";
const IDENTITY: Identity = Identity { cluster: ClusterId::new(3), node: NodeId::new(1) };
/// Small segments, so that every log has several. Larger logs get larger segments; otherwise most bits would belong to
/// header pages.
const SMALL: LogOptions =
    LogOptions { min_segment_bytes: 8 << 10, max_segment_bytes: 8 << 10, reserve_bytes: 512 };
const LARGE: LogOptions = LogOptions { max_segment_bytes: 32 << 10, ..SMALL };
/// Logs of at least this many KiB of records use [`LARGE`].
const LARGE_FROM_KIB: u64 = 16;
/// Bytes of records written before compaction: enough that it can remove one [`SMALL`] segment.
const COMPACTED_BYTES: u64 = 8 << 10;
/// The bits in one unit of work.
const BITS_AT_ONCE: u64 = 4_096;

/// The outcomes of the flips.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flips {
    /// The number of files in the log directory.
    pub files: u64,
    /// The bits that were flipped.
    pub bits: u64,
    /// The flips after which recovery refused to start.
    pub detected: u64,
    /// The flips after which everything was recovered.
    pub harmless: u64,
    /// The flips after which recovery truncated a tail that was not proved durable.
    pub cut: u64,
}

/// A bit whose flip recovery handled wrongly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    what: String,
    seed: u64,
    kib: u64,
    bit: u64,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, seed, kib, bit } = self;
        writeln!(f, "bit {bit}: {what}")?;
        let again = replay::command(&format!("flips --kib {kib} --seed {seed} --bit {bit}"));
        write!(f, "to reproduce: {again}")
    }
}

impl Flips {
    fn add(&mut self, other: Self) {
        self.bits += other.bits;
        self.detected += other.detected;
        self.harmless += other.harmless;
        self.cut += other.cut;
    }
}

/// Flips every bit of a log with at least `kib` KiB of records, in `jobs` threads.
///
/// # Errors
/// Returns the first bit whose flip recovery handled incorrectly.
pub fn run(seed: u64, kib: u64, jobs: usize) -> Result<Flips, Failure> {
    let log = Sample::write(seed, kib);
    let bits = log.bits();
    let mut flips = Flips { files: log.files.len() as u64, ..Flips::default() };
    let mut failure = None;
    in_order(
        jobs,
        |pos| log.flip_all(pos * BITS_AT_ONCE..bits.min((pos + 1) * BITS_AT_ONCE)),
        |_, outcome| {
            match outcome {
                Ok(more) => flips.add(more),
                Err((bit, what)) => failure = Some(Failure { what, seed, kib, bit }),
            }
            if failure.is_some() || flips.bits >= bits {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        },
    );
    failure.map_or(Ok(flips), Err)
}

/// Flips one bit, numbered across all files in order.
///
/// # Errors
/// Fails if recovery handled the flip incorrectly.
pub fn flip(seed: u64, kib: u64, bit: u64) -> Result<Flips, Failure> {
    let log = Sample::write(seed, kib);
    let flips = log.flip_all(bit..bit.saturating_add(1).min(log.bits()));
    flips.map_err(|(bit, what)| Failure { what, seed, kib, bit })
}

/// The outcome of one flip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlipOutcome {
    Detected,
    Harmless,
    Cut,
}

/// A log at rest.
#[derive(Debug)]
struct Sample {
    os: MemOs,
    options: LogOptions,
    files: Vec<File>,
    /// The expected log contents. Only writes that a later record proves count as durable.
    ledger: Ledger,
    /// The byte ranges of the last write (in several files if it started a segment). No later record proves them
    /// durable.
    unproved: Vec<(PathBuf, Range<u64>)>,
}

#[derive(Debug)]
struct File {
    path: PathBuf,
    /// The number of the file's first bit, counted across all files.
    first_bit: u64,
    bits: u64,
}

impl Sample {
    /// Writes a random log with at least `kib` KiB of records.
    fn write(seed: u64, kib: u64) -> Self {
        let os = MemOs::new();
        let options = if kib < LARGE_FROM_KIB { SMALL } else { LARGE };
        let mut writer = Writer::new(seed, &os, options);
        writer.write_bytes(COMPACTED_BYTES);
        writer.compact(&os);
        writer.write_bytes(kib << 10);
        writer.prove();
        os.record();
        // A new term would flush the summary, which proves the write.
        let mut write = writer.next_write();
        while write.hard_state.is_some() {
            write = writer.next_write();
        }
        writer.ledger.append(&write);
        writer.log.append_write(&write).expect("the log has credit");
        writer.log.flush().expect("no disk fault is injected");
        let written = os.take_recorded();
        let written = written.iter().filter_map(Recorded::written);
        let unproved = written.map(|(name, ranges)| (Path::new(DIR).join(name), ranges)).collect();
        let mut files = Vec::new();
        let mut first_bit = 0;
        for name in os.list(Path::new(DIR)).expect("the directory can be listed") {
            let path = Path::new(DIR).join(name);
            let bits = 8 * os.contents(&path).expect("the file exists").len() as u64;
            files.push(File { path, first_bit, bits });
            first_bit += bits;
        }
        // After a power cut, the summary does not prove the last write either.
        let os = os.cut_power(&PowerCut::lose_all(&os.unflushed()));
        Self { os, options, files, ledger: writer.ledger, unproved }
    }

    fn bits(&self) -> u64 {
        self.files.iter().map(|file| file.bits).sum()
    }

    /// Flips each bit in the range. Returns the outcome counts, or the first bit that recovery handled incorrectly.
    fn flip_all(&self, bits: Range<u64>) -> Result<Flips, (u64, String)> {
        let mut flips = Flips::default();
        for bit in bits {
            let classify_flip = attempt_to(|| self.flip(bit)).map_err(|what| (bit, what))?;
            flips.bits += 1;
            match classify_flip {
                FlipOutcome::Detected => flips.detected += 1,
                FlipOutcome::Harmless => flips.harmless += 1,
                FlipOutcome::Cut => flips.cut += 1,
            }
        }
        Ok(flips)
    }

    fn flip(&self, bit: u64) -> Result<FlipOutcome, Violation> {
        let holds = |file: &&File| bit - file.first_bit < file.bits;
        let file = self
            .files
            .iter()
            .rev()
            .find(|file| file.first_bit <= bit)
            .filter(holds)
            .expect("the bit is within a file");
        let bit = bit - file.first_bit;
        let pos = format!("bit {} of byte {} of {}", bit % 8, bit / 8, file.path.display());
        let os = self.os.kill();
        os.flip_bit(&file.path, bit);
        let classify_flip = self.classify_flip(&os, file, bit / 8);
        classify_flip.map_err(|violation| Violation::new(format!("{pos}: {violation}")))
    }

    fn classify_flip(&self, os: &MemOs, file: &File, byte: u64) -> Result<FlipOutcome, Violation> {
        let (snapshot, refused) = files::newest(os, Path::new(DIR), IDENTITY.cluster)?;
        let is_newest = file.path == files::path(Path::new(DIR), self.ledger.snapshot());
        ensure!(
            refused.len() == usize::from(is_newest),
            "{} snapshots were rejected: {refused:?}",
            refused.len()
        );
        let covered = if is_newest { self.ledger.older_snapshot() } else { Some(self.ledger.snapshot()) };
        ensure!(covered == Some(snapshot), "recovery chose the wrong snapshot: {snapshot}");
        let (log, recovered) = match Log::open(os.clone(), Path::new(DIR), IDENTITY, self.options, snapshot) {
            Ok(opened) => opened,
            Err(LogError::Corrupt { file: named, offset, .. }) => {
                let before = self.files.iter().rfind(|other| other.path < file.path).map(|other| &other.path);
                let is_near = (named == file.path && offset <= byte) || Some(&named) == before;
                ensure!(
                    is_near,
                    "corruption reported at the wrong position: offset {offset} of {}",
                    named.display()
                );
                return Ok(FlipOutcome::Detected);
            }
            Err(error) => {
                return Err(Violation::new(format!("recovery failed without reporting corruption: {error}")));
            }
        };
        let found = self.ledger.verify_with_snapshot(snapshot, &log, &recovered)?;
        if self.ledger.written().is_kept_by(&found) {
            return Ok(if is_newest { FlipOutcome::Detected } else { FlipOutcome::Harmless });
        }
        let is_unproved =
            |(path, ranges): &(PathBuf, Range<u64>)| *path == file.path && ranges.contains(&byte);
        ensure!(
            self.unproved.iter().any(is_unproved),
            "recovery truncated records that were proved durable: {} of {}",
            found.brief(),
            self.ledger.written().brief(),
        );
        ensure!(recovered.repaired.is_some(), "recovery truncated the tail without reporting it");
        Ok(FlipOutcome::Cut)
    }
}

/// Writes the log whose bits are flipped later.
struct Writer {
    chance: Chance,
    log: Log<MemOs>,
    ledger: Ledger,
    seq: WriteSeq,
}

impl Writer {
    fn new(seed: u64, os: &MemOs, options: LogOptions) -> Self {
        let opened = Log::open(os.clone(), Path::new(DIR), IDENTITY, options, EntryId::ORIGIN);
        let (log, _) = opened.expect("an empty directory opens");
        Self { chance: Chance::new(seed, 3), log, ledger: Ledger::default(), seq: WriteSeq::ZERO }
    }

    /// Appends one random write and may flush it. Returns the bytes of records written.
    fn step(&mut self) -> u64 {
        let write = self.next_write();
        self.ledger.append(&write);
        self.log.append_write(&write).expect("the log has credit");
        match self.chance.below(10) {
            0..7 => drop(self.log.flush().expect("no disk fault is injected")),
            7 => self.log.write_sync_marker().expect("no disk fault is injected"),
            _ => {}
        }
        self.log.prepare_next().expect("the disk has space");
        let entries = write.entries.iter().map(|entry| record_size_bytes(entry.payload.len())).sum::<u64>();
        entries + write.hard_state.map_or(0, |_| record_size_bytes(8))
    }

    fn write_bytes(&mut self, bytes: u64) {
        let mut written = 0;
        while written < bytes {
            written += self.step();
        }
    }

    /// Writes two snapshots that cover most of the log, and compacts the entries that the older one covers.
    fn compact(&mut self, os: &MemOs) {
        self.prove();
        let last = self.ledger.written().last_index().get();
        for index in [last - 5, last - 3].map(LogIndex::new) {
            let covered = self.ledger.written().entry(index).expect("the data was written earlier").id;
            files::write(os, Path::new(DIR), IDENTITY, covered);
            self.ledger.covered(covered);
        }
        self.log.commit(self.ledger.committed());
        self.log.compact(LogIndex::new(last - 5));
        let mut removal = self.log.take_removal().expect("compaction has emptied a segment");
        removal.run().expect("no disk fault is injected");
        self.log.removed();
    }

    /// Flushes the log and writes a sync marker, which proves all earlier records durable.
    fn prove(&mut self) {
        self.log.write_sync_marker().expect("no disk fault is injected");
        self.ledger.flushed(self.seq);
    }

    fn next_write(&mut self) -> LogWrite {
        self.seq = self.seq.next();
        let written: &Image = self.ledger.written();
        let last = written.last();
        let overwrites = last.index > self.ledger.committed().plus(3) && self.chance.percent(10);
        let is_new = overwrites || last == EntryId::ORIGIN || self.chance.percent(10);
        let term = if is_new { written.hard_state.term.next() } else { written.hard_state.term };
        let vote = Some(NodeId::new(self.chance.between(1, 3)));
        let mut index = if overwrites { LogIndex::new(last.index.get() - 3) } else { last.index };
        let mut entries = Vec::new();
        for _ in 0..self.chance.between(1, 4) {
            index = index.next();
            entries.push(self.entry(EntryId::new(term, index)));
        }
        let hard_state = is_new.then_some(HardState { term, vote });
        LogWrite { seq: self.seq, hard_state, entries, ..LogWrite::default() }
    }

    fn entry(&mut self, id: EntryId) -> Entry {
        if self.chance.percent(10) {
            return Entry { id, kind: EntryKind::NoOp, payload: Vec::new().into() };
        }
        let max_len = self.chance.pick(&[8, 100, 100, 300, 1500]);
        let length = self.chance.index(max_len);
        let payload = (0..length).map(|_| self.chance.seed().to_le_bytes()[0]).collect::<Vec<_>>();
        Entry { id, kind: EntryKind::Normal, payload: payload.into() }
    }
}
