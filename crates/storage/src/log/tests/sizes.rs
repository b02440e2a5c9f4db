//! The sizes of segments, as the log and its writes grow and shrink.

use super::*;

const KIB: u64 = 1024;
const OPTIONS: LogOptions =
    LogOptions { min_segment_bytes: 8 * KIB, max_segment_bytes: 1024 * KIB, reserve_bytes: 512 };

struct Bench {
    os: MemOs,
    log: Log<MemOs>,
    last: u64,
}

impl Bench {
    fn new() -> Self {
        let os = MemOs::new();
        let (log, _) = Log::open(os.clone(), dir(), IDENTITY, OPTIONS, EntryId::ORIGIN).unwrap();
        Self { os, log, last: 0 }
    }

    fn append(&mut self, entries: u64) {
        let batch =
            (self.last + 1..=self.last + entries).map(|index| entry(index, 1, &[b'x'; 216])).collect();
        self.last += entries;
        self.log.append_write(&write(self.last, None, batch)).unwrap();
    }

    /// Writes entries of 256 bytes in flushes of `batch`, and compacts all but the last `kept`.
    fn run(&mut self, entries: u64, batch: u64, kept: u64) {
        for _ in 0..entries / batch {
            self.log.prepare_next().unwrap();
            self.append(batch);
            self.log.flush().unwrap();
            self.log.commit(LogIndex::new(self.last));
            self.log.compact(LogIndex::new(self.last.saturating_sub(kept)));
            if let Some(mut removal) = self.log.take_removal() {
                removal.run().unwrap();
                self.log.removed();
            }
        }
    }

    /// Leaves a large active segment that is nearly empty, and a small prepared one.
    fn shrinking() -> Self {
        let mut bench = Self::new();
        bench.run(10_240, 64, 10);
        while bench.log.last_segment().size_bytes >= bench.log.active.header.size_bytes {
            bench.run(1, 1, 10);
        }
        assert_eq!(
            (bench.log.active.header.size_bytes, bench.log.last_segment().size_bytes),
            (512 * KIB, 64 * KIB)
        );
        bench
    }
}

#[test]
fn segments_follow_the_length_of_the_log_and_the_size_of_its_flushes() {
    let mut bench = Bench::new();
    for (batch, kept, segment_kib) in [(1, 10, 32), (20, 10, 256), (1, 10, 32), (1, 5000, 128), (1, 10, 32)] {
        bench.run(12_000, batch, kept);
        assert_eq!(
            bench.log.last_segment().size_bytes / KIB,
            segment_kib,
            "{kept} entries, flushed by {batch}"
        );
    }
    assert!(bench.log.size_bytes() <= 3 * 32 * KIB);
}

#[test]
fn the_credit_of_a_large_segment_holds_when_it_is_sealed_before_a_small_one() {
    let mut bench = Bench::shrinking();
    let credit_bytes = bench.log.credit().credit_bytes;
    assert!(credit_bytes > 500 * KIB, "the rest of the active segment counts");
    assert_eq!(bench.log.segment_bytes(), 512 * KIB, "the node must reserve space for the seal");
    let sealed = bench.log.active.header.id;
    bench.log.seal();
    bench.log.flush().unwrap();

    // While this job is outstanding, no other segment can be prepared.
    let job = bench.log.take_preparation().expect("a segment that can take over the credit");
    bench.append(credit_bytes / 256 / 2);
    assert_eq!(bench.log.active.header.id, sealed);
    bench.log.prepared(job.run().unwrap());
    bench.os.set_free_bytes(0);
    bench.append(credit_bytes / 256 / 2);
    assert!(bench.log.active.header.id > sealed);
}

#[test]
fn a_power_cut_at_each_step_into_a_smaller_segment_loses_no_flushed_entry() {
    let mut bench = Bench::shrinking();
    bench.append(bench.log.active.free_bytes() / 256 - 2);
    bench.log.flush().unwrap();
    let flushed = bench.last;
    let snapshot = EntryId::new(Term::new(1), LogIndex::new(flushed - 1));
    bench.os.record();
    bench.run(8, 4, 10);
    assert_eq!(bench.log.active.header.size_bytes, 64 * KIB);

    let last_after =
        |os: MemOs| Log::open(os, dir(), IDENTITY, OPTIONS, snapshot).unwrap().0.last().index.get();
    for (change, seed) in
        bench.os.take_recorded().iter().flat_map(|change| [0, 1, 2].map(|seed| (change, seed)))
    {
        assert!(last_after(change.after.crash(seed)) >= flushed, "seed {seed} after {change}");
    }
    assert_eq!(last_after(bench.os.crash(0)), bench.last);
}
