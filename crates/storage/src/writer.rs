//! The log thread: it alone touches the mapping.
//!
//! A store into a page that is being written back can block for seconds, so other threads only submit writes and
//! receive reports. The thread drains its queue, copies the writes, flushes once and reports; writes that arrive
//! meanwhile share the next flush (group commit). After 100 ms without work it writes a sync marker, which proves that
//! the tail was durable.
//!
//! After a failure the thread touches nothing more. The same holds once its handle was dropped: a node that
//! halts leaves its log as it is.
//!
//! A second thread prepares segments and removes old ones, so that the log never waits for the file system. It
//! removes one segment at a time, and prepares a segment in between if one is needed. If preparing fails, it retries
//! every second: the disk may be full, or memory or file descriptors may have run out.
//!
//! Caveat: writes wait in an unbounded channel. Only the callers' permits and the credit in the reports bound it.

use std::convert::Infallible;
use std::io;
use std::sync::mpsc::{RecvTimeoutError, TryRecvError};
use std::time::Duration;

use super::error::LogError;
use super::log::Log;
use super::log::Removal;
use super::segment::{Preparation, PreparedSegment};
use lograft_os::Os;
use lograft_os::threads::mpsc::{self, Receiver, Sender};
use lograft_os::threads::{self, Thread, recv, recv_timeout, thread};
use lograft_types::{LogIndex, LogWrite, WriteSeq};

/// After this much idle time a sync marker is written.
const IDLE: Duration = Duration::from_millis(100);

/// A busy log writes a sync marker with the commit index after this many turns. A node that restarts without a quorum
/// can apply entries only up to the recorded commit index.
const MARKED_TURNS: u64 = 16;

/// The pause before the preparation of a segment is retried.
const RETRY: Duration = Duration::from_secs(1);

/// The log thread's status report: durability, credit and failure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogReport {
    /// Everything up to this write is durable.
    pub persisted: WriteSeq,
    /// How many bytes of records may be submitted after `persisted`. Writes already submitted since then count against
    /// it.
    pub credit_bytes: u64,
    /// The disk has no space for the next segment. The credit does not grow until it has.
    pub disk_full: bool,
    /// How often the disk had no space for the larger segment that [`LogThread::want_credit`] asked for.
    pub denials: u64,
    /// The bytes of all segment files.
    pub log_size_bytes: u64,
    /// The size of the newest segment.
    pub segment_bytes: u64,
    /// See [`Log::segment_first_index`].
    pub segment_first_index: LogIndex,
    /// How long it took to copy the latest writes into the log, and to flush it; zero if nothing was flushed.
    pub took: (Duration, Duration),
    /// The failure that closed the log, if any. No write after `persisted` may be acknowledged, and the process must
    /// exit.
    pub failed: Option<LogFailure>,
}

/// Why the log was closed, with the error message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogFailure {
    /// An I/O error occurred or the log thread failed: the state on disk is unknown.
    Broken(String),
    /// The log's directory was removed or replaced.
    DirectoryLost(String),
}

impl From<LogError> for LogFailure {
    fn from(error: LogError) -> Self {
        let why = error.to_string();
        if error.is_directory_lost() { Self::DirectoryLost(why) } else { Self::Broken(why) }
    }
}

impl LogReport {
    /// Builds a report of the log's credit and sizes. Leaves `persisted`, `took` and `failed` for the caller to set.
    pub fn from_log<O: Os>(log: &Log<O>) -> Self {
        let space = log.credit();
        Self {
            credit_bytes: space.credit_bytes,
            disk_full: space.disk_full,
            denials: space.denials,
            log_size_bytes: log.size_bytes(),
            segment_bytes: log.segment_bytes(),
            segment_first_index: log.segment_first_index(),
            ..Self::default()
        }
    }
}

/// The log thread's handle. Dropping it stops the thread without waiting: the thread finishes its current disk
/// operation and does no more I/O, so submitted writes may be lost. Use [`LogThread::shutdown`] to stop gracefully.
#[derive(Debug)]
pub struct LogThread {
    commands: Sender<Message>,
    thread: Option<Thread>,
    /// Closed as soon as this handle is dropped.
    owner: Option<Sender<Infallible>>,
}

#[derive(Debug)]
enum Message {
    Write(LogWrite),
    /// An entry of this many bytes waits for credit.
    WantCredit(u64),
    /// Raises the commit index.
    Commit(LogIndex),
    /// Compacts the log up to this index, which a snapshot covers.
    Compact(LogIndex),
    Seal,
    /// The background thread has reported a job's outcome.
    Preparation,
    Shutdown,
    /// The handle was dropped.
    Abandoned,
}

impl LogThread {
    /// Starts the thread. It calls `on_report` after each flush, when the credit changes, and when the log
    /// fails. The first report comes at once.
    ///
    /// # Panics
    /// Panics if the operating system cannot start a thread.
    pub fn spawn<O: Os>(log: Log<O>, on_report: impl Fn(LogReport) + Send + 'static) -> Self {
        let (commands, waiting) = mpsc::channel();
        let (alive, owner) = mpsc::channel();
        let notify = commands.clone();
        let thread = threads::spawn("lograft-log", move || {
            let (preparer, outcomes) = Preparer::spawn(notify);
            let persisted = log.written();
            let preparer = Some(preparer);
            let driver = Driver {
                log,
                persisted,
                waiting,
                owner,
                outcomes,
                preparer,
                took: Default::default(),
                on_report,
            };
            driver.run();
        });
        Self { commands, thread: Some(thread), owner: Some(alive) }
    }

    /// Submits a write without blocking. A later [`LogReport`] shows when it is durable.
    pub fn append(&self, write: LogWrite) {
        // Sending fails only after a log failure, which was already reported.
        let _ = self.commands.send(Message::Write(write));
    }

    /// Requests credit for an entry of this many bytes, which exceeds the whole credit. The log prepares a larger
    /// segment, and a later report shows either more credit or one more denial.
    pub fn want_credit(&self, bytes: u64) {
        // Sending fails only after a log failure, which was already reported.
        let _ = self.commands.send(Message::WantCredit(bytes));
    }

    /// Raises the commit index, but not past the entries submitted before this call. The next sync marker records it.
    pub fn commit(&self, committed: LogIndex) {
        // Sending fails only after a log failure, which was already reported.
        let _ = self.commands.send(Message::Commit(committed));
    }

    /// Drops the entries up to `through`, which a durable snapshot covers, and removes the fully compacted segments.
    pub fn compact(&self, through: LogIndex) {
        // Sending fails only after a log failure, which was already reported.
        let _ = self.commands.send(Message::Compact(through));
    }

    /// Makes later writes go to a new segment: see [`Log::seal`].
    pub fn seal(&self) {
        // Sending fails only after a log failure, which was already reported.
        let _ = self.commands.send(Message::Seal);
    }

    /// Flushes all submitted writes, writes a sync marker, and waits for the thread to exit.
    pub fn shutdown(mut self) {
        // Sending fails only after a log failure, which was already reported.
        let _ = self.commands.send(Message::Shutdown);
        if let Some(thread) = self.thread.take() {
            thread.join();
        }
    }
}

impl Drop for LogThread {
    fn drop(&mut self) {
        drop(self.owner.take());
        // Wake the thread in case it is waiting. Sending fails harmlessly if it has already exited.
        let _ = self.commands.send(Message::Abandoned);
    }
}

/// The thread that prepares and removes segments.
struct Preparer<O: Os> {
    jobs: Sender<Job<O>>,
    thread: Thread,
}

enum Job<O: Os> {
    Prepare(Preparation<O>),
    Remove(Removal<O>),
}

/// The outcome of a job.
enum JobOutcome<O: Os> {
    Prepared(io::Result<PreparedSegment<O>>),
    Removed,
}

impl<O: Os> Preparer<O> {
    fn spawn(notify: Sender<Message>) -> (Self, Receiver<JobOutcome<O>>) {
        let (jobs, orders) = mpsc::channel();
        let (results, outcomes) = mpsc::channel();
        let background_jobs = BackgroundJobs { orders, results, notify, preparation: None, removal: None };
        let thread = threads::spawn("lograft-prepare", move || background_jobs.run());
        (Self { jobs, thread }, outcomes)
    }
}

/// The state of the thread that prepares and removes segments. A failed job is retried and does not block the other:
/// a removal may free the space that a preparation needs.
struct BackgroundJobs<O: Os> {
    orders: Receiver<Job<O>>,
    results: Sender<JobOutcome<O>>,
    notify: Sender<Message>,
    preparation: Option<Preparation<O>>,
    removal: Option<Removal<O>>,
}

impl<O: Os> BackgroundJobs<O> {
    fn run(mut self) {
        loop {
            let is_idle = self.preparation.is_none() && self.removal.is_none();
            let order = if is_idle {
                recv(&self.orders).map_err(|_| RecvTimeoutError::Disconnected)
            } else {
                recv_timeout(&self.orders, RETRY)
            };
            match order {
                Ok(Job::Prepare(job)) => self.preparation = Some(job),
                Ok(Job::Remove(job)) => self.removal = Some(job),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if !(self.remove() && self.prepare()) {
                return;
            }
        }
    }

    /// Runs the pending segment removal, if any. Returns false if the log thread has exited.
    fn remove(&mut self) -> bool {
        let Some(mut job) = self.removal.take() else { return true };
        loop {
            match job.remove_oldest() {
                Ok(true) => return self.report(JobOutcome::Removed),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot remove an old log segment; retrying");
                    self.removal = Some(job);
                    return true;
                }
            }
            // Removing many segments can take longer than filling one. Only one removal is outstanding at a time.
            if let Ok(Job::Prepare(preparation)) = self.orders.try_recv() {
                self.preparation = Some(preparation);
            }
            // A failure is not reported yet, because the rest of the removal may free enough space.
            if let Some(Ok(segment)) = self.preparation.as_ref().map(Preparation::run) {
                self.preparation = None;
                if !self.report(JobOutcome::Prepared(Ok(segment))) {
                    return false;
                }
            }
        }
    }

    /// Runs the pending segment preparation, if any. Returns false if the log thread has exited.
    fn prepare(&mut self) -> bool {
        let Some(job) = &self.preparation else { return true };
        let outcome = job.run();
        if outcome.as_ref().err().is_none_or(|error| job.is_hopeless(error)) {
            self.preparation = None;
        }
        self.report(JobOutcome::Prepared(outcome))
    }

    fn report(&self, outcome: JobOutcome<O>) -> bool {
        self.results.send(outcome).is_ok() && self.notify.send(Message::Preparation).is_ok()
    }
}

/// The state and main loop of the log thread.
struct Driver<O: Os, F: Fn(LogReport)> {
    log: Log<O>,
    persisted: WriteSeq,
    waiting: Receiver<Message>,
    /// Never receives anything: it is closed when the handle is dropped.
    owner: Receiver<Infallible>,
    outcomes: Receiver<JobOutcome<O>>,
    /// `None` once the log thread is exiting.
    preparer: Option<Preparer<O>>,
    /// See [`LogReport::took`].
    took: (Duration, Duration),
    on_report: F,
}

impl<O: Os, F: Fn(LogReport)> Drop for Driver<O, F> {
    fn drop(&mut self) {
        // Without this report the owner would wait forever for a write to become durable.
        if thread::panicking() {
            self.report(Some(LogFailure::Broken("the log thread panicked".to_owned())));
        }
    }
}

impl<O: Os, F: Fn(LogReport)> Driver<O, F> {
    fn run(mut self) {
        self.report(None);
        if let Err(error) = self.work() {
            self.report(Some(error.into()));
            // Do no more I/O after a failure: the owner exits the process.
        }
        if let Some(Preparer { jobs, thread }) = self.preparer.take() {
            drop(jobs);
            // The preparer may still be writing a segment; the directory must not be reopened until it finishes.
            thread.join();
        }
    }

    fn is_abandoned(&self) -> bool {
        self.owner.try_recv() == Err(TryRecvError::Disconnected)
    }

    /// Works until the shutdown, or until the handle is dropped.
    fn work(&mut self) -> Result<(), LogError> {
        let mut proved = false;
        let mut turns = 0_u64;
        loop {
            self.dispatch_jobs();
            let first = if proved {
                recv(&self.waiting).map_err(|_| RecvTimeoutError::Disconnected)
            } else {
                recv_timeout(&self.waiting, IDLE)
            };
            let command = match first {
                _ if self.is_abandoned() => return Ok(()),
                Ok(command) => command,
                Err(RecvTimeoutError::Timeout) => {
                    self.log.write_sync_marker()?;
                    proved = true;
                    self.report(None);
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => Message::Shutdown,
            };
            let began = self.log.clock();
            let ends = self.turn(command)?;
            if self.is_abandoned() {
                return Ok(());
            }
            let appended = self.log.clock();
            turns += 1;
            let persisted = match turns.is_multiple_of(MARKED_TURNS) {
                true => self.log.flush_with_marker()?,
                false => self.log.flush()?,
            };
            assert!(persisted >= self.persisted, "a durable write must stay durable");
            self.persisted = persisted;
            self.took = (appended - began, self.log.clock() - appended);
            proved = proved && !self.log.is_unproved();
            self.report(None);
            if ends {
                return if self.is_abandoned() { Ok(()) } else { self.log.write_sync_marker() };
            }
        }
    }

    /// Handles all queued messages. Returns whether the thread should exit.
    fn turn(&mut self, first: Message) -> Result<bool, LogError> {
        let mut next = Some(first);
        while let Some(command) = next.filter(|_| !self.is_abandoned()) {
            match command {
                Message::Write(write) => self.append(&write)?,
                Message::WantCredit(bytes) => self.log.want_credit(bytes),
                Message::Commit(committed) => self.log.commit(committed),
                Message::Compact(through) => {
                    self.log.commit(through);
                    self.log.compact(through);
                }
                Message::Seal => self.log.seal(),
                Message::Preparation => self.take_outcomes(),
                Message::Shutdown | Message::Abandoned => return Ok(true),
            }
            next = self.waiting.try_recv().ok();
        }
        Ok(false)
    }

    fn append(&mut self, write: &LogWrite) -> Result<(), LogError> {
        loop {
            match self.log.append_write(write) {
                // The next segment is still being prepared. Wait for it rather than fail the log.
                Err(LogError::NoSpace { bytes }) if self.log.is_preparing() => {
                    let outcome = recv(&self.outcomes).map_err(|_| LogError::NoSpace { bytes })?;
                    let failed = matches!(outcome, JobOutcome::Prepared(Err(_)));
                    self.take_outcome(outcome);
                    if failed {
                        return Err(LogError::NoSpace { bytes });
                    }
                }
                appended => return appended,
            }
            self.dispatch_jobs();
        }
    }

    fn take_outcomes(&mut self) {
        while let Ok(outcome) = self.outcomes.try_recv() {
            self.take_outcome(outcome);
        }
        self.dispatch_jobs();
    }

    fn take_outcome(&mut self, outcome: JobOutcome<O>) {
        match outcome {
            JobOutcome::Prepared(Ok(segment)) => self.log.prepared(segment),
            JobOutcome::Prepared(Err(error)) => self.log.preparation_failed(&error, true),
            JobOutcome::Removed => self.log.removed(),
        }
    }

    /// Hands the preparer the jobs that are due.
    fn dispatch_jobs(&mut self) {
        let Some(preparer) = &self.preparer else { return };
        let removal = self.log.take_removal().map(Job::Remove);
        let preparation = self.log.take_preparation().map(Job::Prepare);
        for job in removal.into_iter().chain(preparation) {
            // The preparer lives as long as its channel is open.
            let _ = preparer.jobs.send(job);
        }
    }

    fn report(&mut self, failed: Option<LogFailure>) {
        let took = std::mem::take(&mut self.took);
        (self.on_report)(LogReport {
            persisted: self.persisted,
            took,
            failed,
            ..LogReport::from_log(&self.log)
        });
    }
}

#[cfg(all(test, schedules))]
mod schedules;
#[cfg(all(test, not(schedules)))]
mod tests;
