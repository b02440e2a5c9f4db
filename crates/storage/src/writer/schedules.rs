//! Tests the log thread, its preparer, its owner and a reader under seeded random thread schedules.
//!
//! Built only with `--cfg schedules`; `scripts/soak-parts/schedules` does that. A deadlock, an endless wait or a failed
//! assertion ends the test and prints the schedule, which `LOGRAFT_SCHEDULE` plays again.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lograft_mem_os::MemOs;
use lograft_os::threads::Mutex;
use lograft_types::{EntryId, LogIndex};
use shuttle::rand::{Rng, thread_rng};
use shuttle::scheduler::{PctScheduler, RandomScheduler, Scheduler};
use shuttle::{Config, FailurePersistence, MaxSteps, Runner};

use super::*;
use crate::testing::{dir, entry, hard_state, open, open_after, write};
use crate::{LogReader, ReadError, RecordKind, inspect, record_size_bytes};

/// The scheduler's step limit: far more than one test run needs.
const MAX_STEPS: usize = 200_000;
/// The depth of the PCT scheduler, which bounds how often it changes thread priorities.
const PCT_DEPTH: usize = 3;

/// A model of the submitted writes, against which the disk is checked.
#[derive(Default)]
struct Model {
    /// The ids of the log's entries after each record of an entry; the first state is the empty log.
    states: Vec<Vec<EntryId>>,
    /// For each write, by sequence number: the index in `states` of the log after that write.
    ends: Vec<usize>,
    /// The last entry covered by a snapshot.
    snapshot: EntryId,
}

impl Model {
    fn new() -> Self {
        Self { states: vec![Vec::new()], ends: vec![0], snapshot: EntryId::ORIGIN }
    }

    fn last(&self) -> &[EntryId] {
        self.states.last().expect("there is at least the empty log")
    }

    fn add(&mut self, write: &LogWrite) {
        for entry in &write.entries {
            let mut ids = self.last().to_vec();
            ids.retain(|id| id.index < entry.id.index);
            ids.push(entry.id);
            self.states.push(ids);
        }
        self.ends.push(self.states.len() - 1);
    }

    /// Whether `found` has all uncompacted entries up to the write `durable`, and none that were never submitted.
    fn allows(&self, found: &[EntryId], durable: WriteSeq) -> bool {
        self.since(durable).iter().any(|ids| self.is_kept_by(ids, found))
    }

    /// Whether `found` is what compaction may have left of a log.
    fn is_kept_by(&self, ids: &[EntryId], found: &[EntryId]) -> bool {
        let dropped = ids.len() - found.len().min(ids.len());
        ids.ends_with(found) && dropped as u64 <= self.snapshot.index.get()
    }

    /// The states of the log from this write on.
    fn since(&self, durable: WriteSeq) -> &[Vec<EntryId>] {
        &self.states[self.ends[usize::try_from(durable.get()).expect("few writes")]..]
    }

    /// The entries that are durable and were not replaced since.
    fn settled(&self, durable: WriteSeq) -> Vec<EntryId> {
        let mut settled = self.since(durable)[0].clone();
        settled.retain(|id| self.since(durable).iter().all(|ids| ids.contains(id)));
        settled
    }
}

/// One run of a log thread, from its owner's point of view.
struct Harness {
    os: MemOs,
    thread: LogThread,
    reports: Receiver<LogReport>,
    reader: LogReader<MemOs>,
    model: Arc<Mutex<Model>>,
    term: u64,
    /// What each write counts against the credit, in bytes.
    sizes: Vec<u64>,
    latest: LogReport,
}

/// The ids of the log's entries after a power failure now.
fn after_a_power_cut(os: &MemOs, snapshot: EntryId) -> Vec<EntryId> {
    let (_, recovered) = open_after(&os.crash(thread_rng().r#gen()), snapshot).expect("the log opens again");
    recovered.entries.iter().map(|meta| meta.id).collect()
}

impl Harness {
    fn begin() -> Self {
        let os = MemOs::new();
        let (log, _) = open(&os);
        let reader = log.reader();
        let model = Arc::new(Mutex::new(Model::new()));
        let (sender, reports) = mpsc::channel();
        let known = Arc::clone(&model);
        let disk = os.clone();
        let persisted = AtomicU64::new(0);
        let failed = AtomicU64::new(0);
        let thread = LogThread::spawn(log, move |report| {
            // The failure was reported; another panic would only hide it.
            if thread::panicking() {
                return;
            }
            assert_eq!(failed.load(Ordering::Relaxed), 0, "after a failure nothing is reported: {report:?}");
            failed.store(u64::from(report.failed.is_some()), Ordering::Relaxed);
            let before = persisted.swap(report.persisted.get(), Ordering::Relaxed);
            assert!(before <= report.persisted.get(), "durable writes stay durable");
            let known = known.lock().expect("no thread panics with the lock held");
            let found = after_a_power_cut(&disk, known.snapshot);
            assert!(known.allows(&found, report.persisted), "{found:?} after {report:?}");
            drop(known);
            // The owner may have dropped its receiver.
            let _ = sender.send(report);
        });
        let latest = reports.recv().expect("the log thread sends an initial report");
        Self { os, thread, reports, reader, model, term: 1, sizes: vec![0], latest }
    }

    /// Waits for one report.
    fn wait(&mut self) {
        self.latest = self.reports.recv().expect("the log thread is running");
    }

    /// Drains the pending reports without blocking.
    fn poll_reports(&mut self) {
        while let Ok(report) = self.reports.try_recv() {
            self.latest = report;
        }
    }

    fn submitted(&self) -> u64 {
        self.sizes.len() as u64 - 1
    }

    /// Submits a write if the credit covers it. The write either appends entries, or replaces a suffix in a higher term
    /// and includes the new hard state.
    fn submit(&mut self) {
        let mut random = thread_rng();
        let model = self.model.lock().expect("no thread panics with the lock held");
        let last = model.last().len() as u64;
        let fixed = model.snapshot.index.get().max(1);
        drop(model);
        let replaces = last > fixed && self.term < 4 && random.gen_ratio(1, 5);
        let first = if replaces { random.gen_range(fixed + 1..=last) } else { last + 1 };
        self.term += u64::from(replaces);
        let payload = vec![b'p'; random.gen_range(0..1500)];
        let entries: Vec<_> =
            (first..=first + random.gen_range(0..3)).map(|index| entry(index, self.term, &payload)).collect();
        let size = record_size_bytes(payload.len()) * entries.len() as u64;
        let used: u64 =
            self.sizes.iter().skip(1 + usize::try_from(self.latest.persisted.get()).expect("few")).sum();
        if used + size > self.latest.credit_bytes {
            self.term -= u64::from(replaces);
            return;
        }
        let write = write(self.submitted() + 1, replaces.then(|| hard_state(self.term, 1)), entries);
        self.model.lock().expect("no thread panics with the lock held").add(&write);
        self.sizes.push(size);
        self.thread.append(write);
    }

    /// Simulates a snapshot of some durable entries and compacts the log up to it.
    fn compact(&mut self) {
        let mut model = self.model.lock().expect("no thread panics with the lock held");
        let settled = model.settled(self.latest.persisted);
        let Some(covered) = settled.len().checked_sub(1) else { return };
        let covered = settled[thread_rng().gen_range(0..=covered)];
        if covered.index <= model.snapshot.index {
            return;
        }
        model.snapshot = covered;
        drop(model);
        if thread_rng().r#gen() {
            self.thread.commit(covered.index);
        }
        self.thread.compact(covered.index);
    }

    /// Waits until everything is durable, or the log has failed.
    fn settle(&mut self) {
        while self.latest.persisted.get() < self.submitted() && self.latest.failed.is_none() {
            self.wait();
        }
    }

    /// Waits until the log is idle and ends in a sync marker. Without a marker, the test hits the step limit.
    fn idle(&mut self) {
        self.settle();
        while !self.ends_in_a_marker() {
            self.wait();
        }
    }

    /// Whether a power failure would leave a sync marker as the last record.
    fn ends_in_a_marker(&self) -> bool {
        let snapshot = self.model.lock().expect("no thread panics with the lock held").snapshot;
        let records = inspect::records(self.os.crash(1), dir(), crate::testing::IDENTITY, snapshot);
        // The marker may be half written, and so may be the next segment.
        records.filter_map(Result::ok).last().is_some_and(|record| record.kind == RecordKind::SyncMarker)
    }

    /// Stops the thread, randomly by shutdown or by dropping its handle, and drains the reports.
    fn end(mut self) -> Ended {
        let submitted = self.submitted();
        let before = self.os.clone();
        let is_orderly = thread_rng().r#gen();
        if is_orderly {
            self.thread.shutdown();
            let counts = before.counts();
            thread::yield_now();
            assert_eq!(before.counts(), counts, "after the shutdown nothing touches the disk");
        } else {
            drop(self.thread);
        }
        while let Ok(report) = self.reports.recv() {
            self.latest = report;
        }
        Ended { os: self.os, model: self.model, submitted, latest: self.latest, is_orderly }
    }
}

/// The state after the log thread has exited.
struct Ended {
    os: MemOs,
    model: Arc<Mutex<Model>>,
    submitted: u64,
    latest: LogReport,
    /// The log was shut down; otherwise its handle was dropped.
    is_orderly: bool,
}

/// Checks that everything submitted is durable after a shutdown, and that a sync marker proves it. If the handle was
/// dropped instead, only what was reported must be durable.
fn assert_nothing_lost(Ended { os, model, submitted, latest, is_orderly }: Ended) {
    assert_eq!(latest.failed, None, "a caller that keeps to its credit sees no failure");
    let after = os.crash(1);
    let model = model.lock().expect("no thread panics with the lock held");
    let found = after_a_power_cut(&after, model.snapshot);
    if !is_orderly {
        assert!(model.allows(&found, latest.persisted), "{found:?} after {latest:?}");
        return;
    }
    assert_eq!(latest.persisted.get(), submitted);
    assert!(model.is_kept_by(model.last(), &found), "{found:?} of {:?}", model.last());
    let records = inspect::records(after, dir(), crate::testing::IDENTITY, model.snapshot);
    let last = records.map(|record| record.expect("whole").kind).last();
    assert!(submitted == 0 || last == Some(RecordKind::SyncMarker), "{last:?}");
}

/// A read at any time returns whole entries of the log as it once was, or none.
fn read_somewhere(reader: &LogReader<MemOs>) {
    let mut random = thread_rng();
    let first = LogIndex::new(random.gen_range(1..6));
    match reader.read(first, first.plus(random.gen_range(0..6)), 4000) {
        Ok(entries) => {
            let mut before = EntryId::new(entries[0].id.term, first.prev().expect("not the first"));
            for found in entries {
                assert_eq!(found.id.index, before.index.next());
                assert!(found.id.term >= before.term, "{} after {before}", found.id);
                assert!(found.payload.iter().all(|byte| *byte == b'p'));
                before = found.id;
            }
        }
        Err(ReadError::PastEnd { .. } | ReadError::Replaced { .. } | ReadError::Gone { .. }) => {}
        Err(error) => panic!("unexpected error without a disk fault: {error}"),
    }
}

/// A setting from the environment: the number of schedules, or the first seed.
fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Runs a test under many schedules: half uniformly random, half from the PCT scheduler, which finds bugs that need a
/// few unlikely preemptions.
fn explore(name: &str, harness: fn()) {
    let count = usize::try_from(env_or("LOGRAFT_SCHEDULES", 4000)).expect("a number of schedules");
    let seed = env_or("LOGRAFT_SCHEDULES_SEED", 1);
    if let Ok(schedule) = std::env::var("LOGRAFT_SCHEDULE") {
        return shuttle::replay(harness, &schedule);
    }
    let played = run(RandomScheduler::new_from_seed(seed, count.div_ceil(2)), harness)
        + run(PctScheduler::new_from_seed(seed, PCT_DEPTH, count / 2), harness);
    assert_eq!(played, count);
    println!("schedules of {name}: {played}");
}

fn run(scheduler: impl Scheduler + 'static, harness: fn()) -> usize {
    let mut config = Config::new();
    config.max_steps = MaxSteps::FailAfter(MAX_STEPS);
    config.failure_persistence = FailurePersistence::Print;
    Runner::new(scheduler, config).run(harness)
}

#[test]
fn reported_writes_are_durable_and_shutdown_loses_none() {
    explore("a log at work", || {
        let mut harness = Harness::begin();
        for _ in 0..thread_rng().gen_range(1..12) {
            match thread_rng().gen_range(0..4) {
                0 => harness.settle(),
                1 => harness.poll_reports(),
                _ => harness.submit(),
            }
        }
        assert_nothing_lost(harness.end());
    });
}

#[test]
fn every_idle_period_ends_in_a_sync_marker() {
    explore("an idle log", || {
        let mut harness = Harness::begin();
        for _ in 0..thread_rng().gen_range(1..5) {
            for _ in 0..thread_rng().gen_range(1..3) {
                harness.poll_reports();
                harness.submit();
            }
            harness.idle();
        }
        assert_nothing_lost(harness.end());
    });
}

#[test]
fn a_concurrent_reader_sees_complete_consecutive_entries() {
    explore("a reader beside it", || {
        let mut harness = Harness::begin();
        let reader = harness.reader.clone();
        let reading = thread::spawn(move || (0..6).for_each(|_| read_somewhere(&reader)));
        for _ in 0..8 {
            harness.poll_reports();
            harness.submit();
        }
        harness.settle();
        reading.join().expect("the reader finds nothing wrong");
        assert_nothing_lost(harness.end());
    });
}

#[test]
fn a_full_disk_heals_without_a_failure() {
    explore("a full disk", || {
        let mut harness = Harness::begin();
        harness.os.set_free_bytes(thread_rng().gen_range(0..20_000));
        for _ in 0..10 {
            harness.poll_reports();
            harness.submit();
        }
        harness.settle();
        harness.os.set_free_bytes(1 << 20);
        while harness.latest.disk_full {
            harness.wait();
        }
        harness.submit();
        assert_nothing_lost(harness.end());
    });
}

#[test]
fn a_failed_flush_is_the_last_report_of_a_log() {
    explore("a failed flush", || {
        let mut harness = Harness::begin();
        harness.os.fail_flush(thread_rng().gen_range(0..8), thread_rng().r#gen());
        for _ in 0..8 {
            harness.submit();
            harness.poll_reports();
        }
        harness.settle();
        // The failing flush may have hit a segment in preparation, which is retried, or there was none.
        let healed = harness.os.heal_flushes();
        let failed = harness.latest.failed.is_some();
        let Ended { os, model, submitted, latest, is_orderly: _ } = harness.end();
        assert!(!(healed && failed), "only one flush was to fail");
        let model = model.lock().expect("no thread panics with the lock held");
        let found = after_a_power_cut(&os, model.snapshot);
        assert!(model.allows(&found, latest.persisted), "{found:?} after {latest:?}");
        assert!(latest.failed.is_some() || latest.persisted.get() == submitted, "{latest:?}");
    });
}

#[test]
fn a_compaction_concurrent_with_writes_reads_and_shutdown_loses_no_retained_entry() {
    explore("a compaction", || {
        let mut harness = Harness::begin();
        let reader = harness.reader.clone();
        let reading = thread::spawn(move || (0..4).for_each(|_| read_somewhere(&reader)));
        for _ in 0..thread_rng().gen_range(1..14) {
            match thread_rng().gen_range(0..6) {
                0 => harness.settle(),
                1 => harness.poll_reports(),
                2 => harness.compact(),
                _ => harness.submit(),
            }
        }
        reading.join().expect("the reader finds nothing wrong");
        assert_nothing_lost(harness.end());
    });
}

#[test]
fn a_compaction_heals_a_full_disk() {
    explore("a compaction of a full disk", || {
        let mut harness = Harness::begin();
        harness.os.set_free_bytes(thread_rng().gen_range(30_000..50_000));
        for _ in 0..14 {
            harness.poll_reports();
            harness.submit();
        }
        harness.settle();
        harness.compact();
        harness.poll_reports();
        harness.submit();
        harness.os.set_free_bytes(1 << 20);
        while harness.latest.disk_full {
            harness.wait();
        }
        harness.compact();
        harness.submit();
        assert_nothing_lost(harness.end());
    });
}
