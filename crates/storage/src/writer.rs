//! The log thread: it alone touches the mapping.
//!
//! A store into a page that is being written back can block for seconds, so no other thread may wait for it:
//! writes are handed over and reports come back. The thread takes everything that is waiting, copies it,
//! flushes once and reports; writes that arrive meanwhile share the next flush. After 100 ms without work it
//! writes a sync marker, which proves the tail.
//!
//! After a failure the thread touches nothing more. The same holds once its handle was dropped: a node that
//! halts leaves its log as it is.
//!
//! A second thread prepares segments and removes old ones, so that the log never waits for zeros or for the file
//! system. If preparing fails, it retries every second: the disk may be full, or memory or file descriptors may have
//! run out.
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

/// After so many turns without a pause, a sync marker tells what is committed. If a node is the only one that is left, it
/// can apply no more than that.
const MARKED_TURNS: u64 = 16;

/// The pause before the preparation of a segment is retried.
const RETRY: Duration = Duration::from_secs(1);

/// The state of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogReport {
    /// Everything up to this write is durable.
    pub persisted: WriteSeq,
    /// How many bytes of records may be handed in after `persisted`; writes handed in since then count
    /// against it.
    pub credit_bytes: u64,
    /// The disk has no space for the next segment. The credit does not grow until it has.
    pub disk_full: bool,
    /// How often the disk had no space for the larger segment that [`LogThread::want_credit`] asked for.
    pub denials: u64,
    /// The bytes of all segment files.
    pub log_size_bytes: u64,
    /// The size of the newest segment.
    pub segment_bytes: u64,
    /// How long it took to copy the latest writes into the log, and to flush it; zero if nothing was flushed.
    pub took: (Duration, Duration),
    /// The log is closed after this failure, and nothing handed in after `persisted` may be promised: the
    /// process must end.
    pub failed: Option<LogFailure>,
}

/// Why a log is closed, with the error in words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogFailure {
    /// The disk has failed, or the thread: what the log holds is unknown.
    Broken(String),
    /// The log's directory was removed, or another one was put in its place.
    DirectoryLost(String),
}

impl From<LogError> for LogFailure {
    fn from(error: LogError) -> Self {
        let why = error.to_string();
        if error.is_directory_lost() { Self::DirectoryLost(why) } else { Self::Broken(why) }
    }
}

impl LogReport {
    /// What a log says of itself. It does not know what its owner has seen become durable, nor how long that took.
    pub fn from_log<O: Os>(log: &Log<O>) -> Self {
        let space = log.credit();
        Self {
            credit_bytes: space.credit_bytes,
            disk_full: space.disk_full,
            denials: space.denials,
            log_size_bytes: log.size_bytes(),
            segment_bytes: log.segment_bytes(),
            ..Self::default()
        }
    }
}

/// The log thread's handle. Dropping it ends the thread without waiting for it: the thread finishes its current call
/// to the disk and touches nothing more, and what was handed over may be lost. [`LogThread::shutdown`] is the orderly
/// end.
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
    /// Entries up to this one are committed.
    Commit(LogIndex),
    /// Entries up to this one are in a database file.
    Compact(LogIndex),
    /// The preparer has news.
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
    /// If the operating system cannot start a thread.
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

    /// Hands a write over. Never blocks. A report says when it is durable.
    pub fn append(&self, write: LogWrite) {
        // After a failure nobody receives this any more, and the report has said so.
        let _ = self.commands.send(Message::Write(write));
    }

    /// Asks for credit for an entry of this many bytes, more than all of the credit. The log prepares a larger
    /// segment, and a report says that the credit has risen, or counts a denial.
    pub fn want_credit(&self, bytes: u64) {
        // After a failure nobody receives this any more, and the report has said so.
        let _ = self.commands.send(Message::WantCredit(bytes));
    }

    /// Notes that entries up to this one are committed; only those that were handed over before this call count. The
    /// next sync marker records it.
    pub fn commit(&self, committed: LogIndex) {
        // After a failure nobody receives this any more, and the report has said so.
        let _ = self.commands.send(Message::Commit(committed));
    }

    /// Drops the entries up to this one, which a durable database file covers, and removes the segments that are left
    /// without any.
    pub fn compact(&self, through: LogIndex) {
        // After a failure nobody receives this any more, and the report has said so.
        let _ = self.commands.send(Message::Compact(through));
    }

    /// Flushes what was handed over, writes a sync marker, ends the thread and waits for its end.
    pub fn shutdown(mut self) {
        // After a failure nobody receives this any more.
        let _ = self.commands.send(Message::Shutdown);
        if let Some(thread) = self.thread.take() {
            thread.join();
        }
    }
}

impl Drop for LogThread {
    fn drop(&mut self) {
        drop(self.owner.take());
        // The thread may be waiting. If it has ended, nobody receives this.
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

/// What runs on the thread that prepares and removes segments. A job that fails is retried, and does not hold up the
/// other: a removal may free the space that a preparation lacks.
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

    /// Returns whether anybody still listens.
    fn remove(&mut self) -> bool {
        let Some(job) = &mut self.removal else { return true };
        if let Err(error) = job.run() {
            tracing::warn!(%error, "cannot remove an old segment of the log; trying again");
            return true;
        }
        self.removal = None;
        self.report(JobOutcome::Removed)
    }

    /// Returns whether anybody still listens.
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

/// What runs on the log thread.
struct Driver<O: Os, F: Fn(LogReport)> {
    log: Log<O>,
    persisted: WriteSeq,
    waiting: Receiver<Message>,
    /// Never receives anything: it is closed when the handle is dropped.
    owner: Receiver<Infallible>,
    outcomes: Receiver<JobOutcome<O>>,
    /// `None` once the thread is ending.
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
            // Nothing is touched any more: the owner ends the process.
        }
        if let Some(Preparer { jobs, thread }) = self.preparer.take() {
            drop(jobs);
            // It may be in the middle of a segment; nobody may open the directory before it is done.
            thread.join();
        }
    }

    fn is_abandoned(&self) -> bool {
        self.owner.try_recv() == Err(TryRecvError::Disconnected)
    }

    /// Works until the shutdown, or until the handle is dropped.
    fn work(&mut self) -> Result<(), LogError> {
        let (mut proved, mut turns) = (false, 0_u64);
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
            self.persisted = match turns.is_multiple_of(MARKED_TURNS) {
                true => self.log.flush_with_marker()?,
                false => self.log.flush()?,
            };
            self.took = (appended - began, self.log.clock() - appended);
            proved = proved && !self.log.is_unproved();
            self.report(None);
            if ends {
                return if self.is_abandoned() { Ok(()) } else { self.log.write_sync_marker() };
            }
        }
    }

    /// Handles everything that is waiting. Returns whether this is the end.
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
                // The preparer is late. Wait for its segment: the log must not fail just because it did not
                // wait.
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
