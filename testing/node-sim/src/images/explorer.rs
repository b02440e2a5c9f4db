//! Takes the disk at one crash point, recovers each image that a crash could leave, and checks the results.

use std::path::Path;

use lograft_mem_os::{MemOs, PowerCut, Recorded};
use lograft_storage::{Log, LogOptions, RecoveredLog};
use lograft_types::{
    ClusterId, Entry, EntryId, EntryKind, HardState, Identity, LogWrite, NodeId, Term, WriteSeq,
};

use super::Counts;
use super::cuts::power_cuts;
use super::files;
use crate::ledger::{Image, Ledger};
use crate::{Violation, ensure};
use lograft_fuzz_helpers::chance::Chance;

/// The identity stored in the logs under test.
pub(super) const IDENTITY: Identity = Identity { cluster: ClusterId::new(11), node: NodeId::new(2) };
/// No recovery flushes more often than this: it flushes two or three times per file, and the logs are short.
const MAX_FLUSHES: u64 = 40;

/// The directory of the log.
pub(super) fn dir() -> &'static Path {
    Path::new("/images")
}

#[derive(Debug)]
pub(super) struct Explorer {
    pub(super) options: LogOptions,
    pub(super) counts: Counts,
    chance: Chance,
    /// The maximum number of crash images tried at one crash point.
    images_at_a_point: usize,
    /// The share of recoveries that are interrupted, in percent.
    second_crash_percent: u64,
}

/// The state that a recovery found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Found {
    /// The last entry covered by the newest snapshot.
    pub(super) snapshot: EntryId,
    pub(super) image: Image,
}

/// The crash that left a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CrashKind {
    /// Power was cut: no data is left unflushed.
    PowerCut,
    /// The process was killed, but the page cache survived.
    Kill,
}

impl Explorer {
    pub(super) fn new(seed: u64, options: LogOptions) -> Self {
        let mut chance = Chance::new(seed, 2);
        let images_at_a_point = chance.pick(&[2, 4, 8, 16, 64]);
        let second_crash_percent = chance.pick(&[5, 15, 40]);
        Self { options, counts: Counts::default(), chance, images_at_a_point, second_crash_percent }
    }

    /// Checks the crash images that are possible right after this change.
    pub(super) fn explore_behind(&mut self, change: &Recorded, ledger: &Ledger) -> Result<(), Violation> {
        self.explore(&change.after, ledger).map_err(|violation| at(&format!("after the {change}"), violation))
    }

    /// Checks the crash images that are possible for this disk.
    pub(super) fn explore(&mut self, os: &MemOs, ledger: &Ledger) -> Result<(), Violation> {
        self.counts.crash_points += 1;
        for cut in power_cuts(os, self.images_at_a_point, &mut self.chance) {
            self.counts.images += 1;
            self.check(os.cut_power(&cut), ledger, CrashKind::PowerCut)
                .map_err(|violation| at(&format!("power is cut: {}", os.describe(&cut)), violation))?;
        }
        if self.chance.percent(20) {
            self.counts.kills += 1;
            self.check(os.kill(), ledger, CrashKind::Kill)
                .map_err(|violation| at("the process is killed", violation))?;
        }
        Ok(())
    }

    /// Recovers a disk, and the disks that crashes during that recovery leave.
    fn check(&mut self, image: MemOs, ledger: &Ledger, origin: CrashKind) -> Result<(), Violation> {
        let is_cut_short = self.chance.percent(self.second_crash_percent);
        let before = image.kill();
        if is_cut_short {
            image.record();
        }
        let (log, recovered, found) = self.open(&image, ledger)?;
        let changes = image.take_recorded();
        // Bugs in tail truncation, or with data that was only in the page cache, show up later, so these cases get
        // follow-up checks more often.
        let is_delicate = recovered.repaired.is_some() || origin == CrashKind::Kill;
        match self.chance.below(if is_delicate { 2 } else { 4 }) {
            0 => self.check_recovery_is_stable(&image, &found, ledger)?,
            1 => self.check_accepts_writes(log, &recovered, &image, &found, ledger)?,
            _ => {}
        }
        if self.chance.percent(25) {
            self.older_file_does(&before, &found, ledger)
                .map_err(|violation| at("with the newest snapshot corrupted", violation))?;
        }
        // After a kill, some unflushed data is lost only in the second crash.
        let expected = (origin == CrashKind::PowerCut).then_some(&found);
        for change in &changes {
            // Skip half of the changes: most are alike, since recovery syncs each file and drops its cache.
            if self.chance.percent(50) {
                continue;
            }
            self.second_crash(change, ledger, expected)
                .map_err(|violation| at(&format!("recovery is interrupted after its {change}"), violation))?;
        }
        if is_cut_short {
            self.failing_recovery(&before, ledger, expected)?;
        }
        Ok(())
    }

    /// Recovers an uncorrupted crash image as a starting node does, and checks the result.
    pub(super) fn open(
        &mut self,
        os: &MemOs,
        ledger: &Ledger,
    ) -> Result<(Log<MemOs>, RecoveredLog, Found), Violation> {
        self.counts.recoveries += 1;
        let (snapshot, refused) = files::newest(os, dir(), IDENTITY.cluster)?;
        ensure!(refused.is_empty(), "a snapshot was rejected: {refused:?}");
        ensure!(
            ledger.may_find(snapshot),
            "recovery found snapshot {snapshot}, expected {}",
            ledger.snapshot()
        );
        let (log, recovered) = self.open_log(os, snapshot)?;
        self.counts.torn += u64::from(recovered.repaired.is_some());
        let image = ledger.verify_with_snapshot(snapshot, &log, &recovered)?;
        Ok((log, recovered, Found { snapshot, image }))
    }

    fn open_log(&self, os: &MemOs, snapshot: EntryId) -> Result<(Log<MemOs>, RecoveredLog), Violation> {
        Log::open(os.clone(), dir(), IDENTITY, self.options, snapshot)
            .map_err(|error| Violation::new(format!("log recovery failed: {error}")))
    }

    /// Corrupts the newest snapshot and checks that the previous snapshot and the log recover the same state.
    fn older_file_does(&mut self, before: &MemOs, found: &Found, ledger: &Ledger) -> Result<(), Violation> {
        let Some(older) = ledger.older_snapshot().filter(|_| found.snapshot == ledger.snapshot()) else {
            return Ok(());
        };
        self.counts.recoveries += 1;
        let os = before.kill();
        let path = files::path(dir(), found.snapshot);
        let bytes = os.contents(&path).map_or(0, |bytes| bytes.len());
        os.flip_bit(&path, 8 * self.chance.index(bytes) as u64);
        let (snapshot, refused) = files::newest(&os, dir(), IDENTITY.cluster)?;
        ensure!(refused.len() == 1, "one snapshot is corrupt, but {} were rejected", refused.len());
        ensure!(snapshot == older, "found snapshot {snapshot}, expected the older snapshot {older}");
        let (log, recovered) = self.open_log(&os, snapshot)?;
        let image = Image::from_log(&log, &recovered)?;
        ensure!(
            image.is_kept_by(&found.image),
            "recovered {}, but with the newest snapshot {}",
            image.brief(),
            found.image.brief()
        );
        Ok(())
    }

    /// Checks that the recovered state is durable: after another power cut it is unchanged and needs no repair.
    fn check_recovery_is_stable(
        &mut self,
        os: &MemOs,
        found: &Found,
        ledger: &Ledger,
    ) -> Result<(), Violation> {
        let after = lose_all(os);
        let (_, recovered, again) =
            self.open(&after, ledger).map_err(|violation| at("second recovery", violation))?;
        ensure!(again == *found, "recovered {}, but the second time {}", found.brief(), again.brief());
        ensure!(recovered.repaired.is_none(), "the truncated tail has reappeared: {:?}", recovered.repaired);
        Ok(())
    }

    /// Checks that the log accepts writes after what was recovered, and keeps them.
    fn check_accepts_writes(
        &mut self,
        mut log: Log<MemOs>,
        recovered: &RecoveredLog,
        os: &MemOs,
        found: &Found,
        before: &Ledger,
    ) -> Result<(), Violation> {
        os.set_free_bytes(u64::MAX);
        let mut ledger = before.clone();
        ledger.recovered(found.image.clone());
        ledger.record_recovery(found.snapshot, recovered.log_start.index);
        let write = self.write_behind(&found.image, recovered.next_write);
        ledger.append(&write);
        let flushed = log.append_write(&write).and_then(|()| log.flush());
        let persisted =
            flushed.map_err(|error| Violation::new(format!("the recovered log rejects writes: {error}")))?;
        ledger.flushed(persisted);
        let after = lose_all(os);
        let opened = self.open(&after, &ledger);
        let (_, recovered, _) = opened.map_err(|violation| at("after more writes", violation))?;
        ensure!(recovered.repaired.is_none(), "the truncated tail has reappeared: {:?}", recovered.repaired);
        Ok(())
    }

    /// Generates the first write of a new leader.
    fn write_behind(&mut self, found: &Image, seq: WriteSeq) -> LogWrite {
        let term = next_term(found);
        let mut index = found.last_index();
        let mut entries = Vec::new();
        // Often this is enough to roll the log.
        for _ in 0..self.chance.below(6) {
            index = index.next();
            let payload = vec![b'g'; self.chance.index(2000)];
            entries.push(Entry {
                id: EntryId::new(term, index),
                kind: EntryKind::Normal,
                payload: payload.into(),
            });
        }
        let hard_state = Some(HardState { term, vote: Some(IDENTITY.node) });
        LogWrite { seq, hard_state, entries, ..LogWrite::default() }
    }

    /// Cuts the power in the middle of a recovery.
    fn second_crash(
        &mut self,
        change: &Recorded,
        ledger: &Ledger,
        expected: Option<&Found>,
    ) -> Result<(), Violation> {
        for cut in power_cuts(&change.after, 3, &mut self.chance) {
            self.counts.second_crashes += 1;
            let os = change.after.cut_power(&cut);
            self.check_recovers_to(&os, ledger, expected).map_err(|violation| {
                at(&format!("power is cut: {}", change.after.describe(&cut)), violation)
            })?;
        }
        Ok(())
    }

    /// Fails one flush during recovery: that recovery must return an error, and the next must reach the expected state.
    fn failing_recovery(
        &mut self,
        before: &MemOs,
        ledger: &Ledger,
        expected: Option<&Found>,
    ) -> Result<(), Violation> {
        let os = before.kill();
        let fails_after = self.chance.below(MAX_FLUSHES).min(self.chance.below(MAX_FLUSHES));
        os.fail_flush(fails_after, self.chance.seed());
        self.counts.second_crashes += 1;
        self.counts.recoveries += 1;
        let (snapshot, _) = files::newest(&os, dir(), IDENTITY.cluster)?;
        let opened = Log::open(os.clone(), dir(), IDENTITY, self.options, snapshot);
        let failed = !os.heal_flushes();
        ensure!(
            opened.is_err() == failed,
            "flush {fails_after} of a recovery {}, but the recovery ended in {:?}",
            if failed { "failed" } else { "was not reached" },
            opened.err(),
        );
        let after = if self.chance.percent(50) { os.kill() } else { os.crash(self.chance.seed()) };
        self.check_recovers_to(&after, ledger, expected)
            .map_err(|violation| at(&format!("flush {fails_after} of a recovery fails"), violation))
    }

    fn check_recovers_to(
        &mut self,
        os: &MemOs,
        ledger: &Ledger,
        expected: Option<&Found>,
    ) -> Result<(), Violation> {
        let (_, _, found) = self.open(os, ledger)?;
        if let Some(expected) = expected {
            ensure!(
                found == *expected,
                "recovered {}, without the second crash {}",
                found.brief(),
                expected.brief()
            );
        }
        Ok(())
    }
}

impl Found {
    fn brief(&self) -> String {
        format!("{} after the snapshot of {}", self.image.brief(), self.snapshot)
    }
}

/// The disk after a power cut that loses everything unflushed.
fn lose_all(os: &MemOs) -> MemOs {
    os.cut_power(&PowerCut::lose_all(&os.unflushed()))
}

/// Prefixes a violation with the context in which it occurred.
fn at(location: &str, violation: Violation) -> Violation {
    Violation::new(format!("{location}: {violation}"))
}

/// Returns a term higher than any in this log.
pub(super) fn next_term(image: &Image) -> Term {
    image.hard_state.term.max(image.last().term).next()
}
