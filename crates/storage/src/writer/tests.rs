//! Tests of the log thread: group commit, reports and shutdown.

use std::sync::mpsc::{Receiver, SyncSender};

use lograft_mem_os::MemOs;

use super::*;
use crate::testing::{SMALL, dir, entries, entry, hard_state, open, write};
use crate::{RecordKind, inspect, record_size_bytes};

/// Long enough for any machine; a test that passes never waits this long.
const TIMEOUT: Duration = Duration::from_secs(30);

fn spawn(os: &MemOs) -> (LogThread, Receiver<LogReport>) {
    let (reports, received) = mpsc::channel();
    let (log, _) = open(os);
    let thread = LogThread::spawn(log, move |report| {
        let _ = reports.send(report);
    });
    (thread, received)
}

fn wait_for(reports: &Receiver<LogReport>, mut wanted: impl FnMut(&LogReport) -> bool) -> LogReport {
    loop {
        let report = reports.recv_timeout(TIMEOUT).expect("a report");
        if wanted(&report) {
            return report;
        }
    }
}

/// Spawns a log thread that blocks in each report until the gate releases it.
fn spawn_gated(os: &MemOs) -> (LogThread, Receiver<LogReport>, SyncSender<()>) {
    let (reports, received) = mpsc::channel();
    let (gate, open_gate) = mpsc::sync_channel::<()>(0);
    let (log, _) = open(os);
    let thread = LogThread::spawn(log, move |report| {
        let _ = reports.send(report);
        let _ = open_gate.recv();
    });
    (thread, received, gate)
}

#[test]
fn writes_that_arrive_during_a_flush_share_the_next_flush() {
    let os = MemOs::new();
    let (thread, reports, gate) = spawn_gated(&os);
    wait_for(&reports, |report| report.persisted == WriteSeq::ZERO);
    // The log thread is blocked in its first report, so all these writes queue up.
    for seq in 1..=20 {
        thread.append(write(seq, None, entries(seq..=seq, 1)));
    }
    let before = os.counts().flushes;
    gate.send(()).unwrap();
    let report = wait_for(&reports, |_| true);
    // Even if a finished segment preparation woke the thread, it handles all writes in the same turn.
    assert_eq!(report.persisted, WriteSeq::new(20));
    assert_eq!(os.counts().flushes, before + 2, "the segment, and the summary for the new term");
    drop(gate);
    thread.shutdown();
}

#[test]
fn reported_writes_survive_a_power_cut() {
    let os = MemOs::new();
    let (thread, reports) = spawn(&os);
    for seq in 1..=200 {
        thread.append(write(seq, Some(hard_state(seq, 1)), vec![entry(seq, 1, &[b'w'; 150])]));
        let report = wait_for(&reports, |report| report.persisted == WriteSeq::new(seq));
        assert_eq!(report.failed, None);
        if seq % 10 == 0 {
            let (_, recovered) = open(&os.crash(seq));
            assert!(recovered.entries.len() as u64 >= seq);
            assert!(recovered.hard_state.term.get() >= seq);
        }
    }
    thread.shutdown();
}

#[test]
fn a_failed_flush_is_reported_and_nothing_is_touched_any_more() {
    let os = MemOs::new();
    let (thread, reports) = spawn(&os);
    // Wait for the next segment, so that its preparation does not count below.
    let credit = SMALL.min_segment_bytes;
    wait_for(&reports, |report| report.credit_bytes > credit);
    thread.append(write(1, None, entries(1..=1, 1)));
    wait_for(&reports, |report| report.persisted == WriteSeq::new(1));
    os.fail_next_flush();
    thread.append(write(2, None, entries(2..=2, 1)));
    // An idle sync marker may hit the failure first; either way the write is not reported as durable.
    let report = wait_for(&reports, |report| report.failed.is_some());
    assert_eq!(report.persisted, WriteSeq::new(1));
    let before = os.counts();
    thread.append(write(3, None, entries(3..=3, 1)));
    thread.shutdown();
    assert_eq!(os.counts(), before);
    assert!(reports.try_iter().next().is_none(), "nothing more is reported");
}

#[test]
fn the_queued_writes_of_a_halted_node_are_not_written() {
    for at_work in [false, true] {
        let os = MemOs::new();
        let (thread, reports, gate) = spawn_gated(&os);
        wait_for(&reports, |_| true);
        if at_work {
            thread.append(write(1, None, entries(1..=1, 1)));
            gate.send(()).unwrap();
            wait_for(&reports, |report| report.persisted == WriteSeq::new(1));
        }
        let before = os.counts();
        // The log thread is blocked in a report, so all these writes queue up.
        for seq in 2..=20 {
            thread.append(write(seq, None, entries(seq..=seq, 1)));
        }
        drop(thread);
        drop(gate);
        let rest: Vec<_> = std::iter::from_fn(|| reports.recv_timeout(TIMEOUT).ok()).collect();
        assert!(rest.is_empty(), "nothing more is reported: {rest:?}");
        let after = os.counts();
        assert_eq!((after.writes, after.flushes), (before.writes, before.flushes));
    }
}

fn last_kind(os: &MemOs) -> RecordKind {
    let records =
        inspect::records(os.clone(), dir(), crate::testing::IDENTITY, lograft_types::EntryId::ORIGIN);
    records.map(|record| record.unwrap().kind).last().unwrap()
}

#[test]
fn the_shutdown_flushes_and_writes_a_sync_marker() {
    let os = MemOs::new();
    let (thread, _reports) = spawn(&os);
    for seq in 1..=30 {
        thread.append(write(seq, None, entries(seq..=seq, 1)));
    }
    thread.shutdown();
    let after = os.crash(1);
    assert_eq!(last_kind(&after), RecordKind::SyncMarker);
    assert_eq!(open(&after).1.entries.len(), 30);
}

#[test]
fn an_idle_log_ends_in_a_sync_marker() {
    let os = MemOs::new();
    let (thread, reports) = spawn(&os);
    // A new marker follows each write.
    for seq in 1..=3 {
        thread.append(write(seq, None, entries(seq..=seq, 1)));
        wait_for(&reports, |report| report.persisted == WriteSeq::new(seq));
        while last_kind(&os) != RecordKind::SyncMarker {
            wait_for(&reports, |_| true);
        }
    }
    // Dropping the handle also stops the thread, which closes the report channel.
    drop(thread);
    while reports.recv_timeout(TIMEOUT).is_ok() {}
}

#[test]
fn a_busy_log_records_the_commit_index() {
    let os = MemOs::new();
    let (thread, reports) = spawn(&os);
    for seq in 1..=50 {
        thread.append(write(seq, None, entries(seq..=seq, 1)));
        wait_for(&reports, |report| report.persisted == WriteSeq::new(seq));
        thread.commit(LogIndex::new(seq));
    }
    let (_, recovered) = open(&os.crash(1));
    assert!(recovered.committed >= LogIndex::new(10), "{:?}", recovered.committed);
}

#[test]
fn a_full_disk_is_reported_and_heals_by_itself() {
    let os = MemOs::new();
    let (log, _) = open(&os);
    os.set_free_bytes(0);
    let (sender, reports) = mpsc::channel();
    let thread = LogThread::spawn(log, move |report| {
        let _ = sender.send(report);
    });
    let full = wait_for(&reports, |report| report.disk_full);
    // What the credit promised still fits.
    let length = usize::try_from(full.credit_bytes).unwrap() - 48;
    assert!(record_size_bytes(length) <= full.credit_bytes);
    thread.append(write(1, None, vec![entry(1, 1, &vec![b'f'; length])]));
    let report = wait_for(&reports, |report| report.persisted == WriteSeq::new(1));
    assert!(report.credit_bytes < 48 && report.failed.is_none());
    os.set_free_bytes(1 << 20);
    let healed = wait_for(&reports, |report| !report.disk_full);
    assert!(healed.credit_bytes > full.credit_bytes && healed.log_size_bytes > full.log_size_bytes);
    thread.shutdown();
}

#[test]
fn descriptor_exhaustion_is_retried_and_not_reported_as_a_full_disk() {
    let os = MemOs::new();
    let (log, _) = open(&os);
    os.fail_opening(Some(rustix::io::Errno::MFILE.raw_os_error()));
    let (sender, reports) = mpsc::channel();
    let thread = LogThread::spawn(log, move |report| {
        let _ = sender.send(report);
    });
    let first = wait_for(&reports, |report| report.persisted == WriteSeq::ZERO);
    thread.append(write(1, None, entries(1..=5, 1)));
    // Wait until the preparer has attempted to prepare a segment again.
    let tried = os.counts().prepared;
    let report = wait_for(&reports, |report| {
        assert!(!report.disk_full);
        report.persisted == WriteSeq::new(1) && os.counts().prepared > tried
    });
    assert!(report.failed.is_none() && report.credit_bytes < first.credit_bytes);
    os.fail_opening(None);
    let healed = wait_for(&reports, |report| report.credit_bytes > first.credit_bytes);
    assert!(!healed.disk_full && healed.failed.is_none());
    thread.shutdown();
}

#[test]
fn a_directory_that_takes_no_more_files_counts_as_a_full_disk() {
    let os = MemOs::new();
    let (log, _) = open(&os);
    os.fail_opening(Some(rustix::io::Errno::PERM.raw_os_error()));
    let (sender, reports) = mpsc::channel();
    let thread = LogThread::spawn(log, move |report| {
        let _ = sender.send(report);
    });
    thread.append(write(1, None, entries(1..=5, 1)));
    wait_for(&reports, |report| report.disk_full);
    os.fail_opening(None);
    wait_for(&reports, |report| !report.disk_full);
    thread.shutdown();
}

#[test]
fn a_write_beyond_the_credit_waits_for_the_segment_or_fails_the_log() {
    let os = MemOs::new();
    let (thread, reports) = spawn(&os);
    // Far more than one segment: the log prepares as many as it needs.
    thread.append(write(1, None, (1..=100).map(|index| entry(index, 1, &[b'm'; 900])).collect()));
    let report = wait_for(&reports, |report| report.persisted == WriteSeq::new(1) || report.failed.is_some());
    assert_eq!(report.failed, None);
    // Only a larger segment can hold this, and the disk has no space for one.
    os.set_free_bytes(0);
    thread.append(write(2, None, vec![entry(101, 1, &[b'm'; 20_000])]));
    let report = wait_for(&reports, |report| report.failed.is_some());
    assert_eq!(report.persisted, WriteSeq::new(1));
    thread.shutdown();
}

#[test]
fn submitting_a_write_never_waits_for_the_disk() {
    let os = MemOs::new();
    let (thread, reports, gate) = spawn_gated(&os);
    wait_for(&reports, |_| true);
    // The log thread is blocked, but `append` still returns at once.
    for seq in 1..=5000 {
        thread.append(write(seq, None, entries(seq..=seq, 1)));
    }
    drop(gate);
    wait_for(&reports, |report| report.persisted == WriteSeq::new(5000));
    thread.shutdown();
}
