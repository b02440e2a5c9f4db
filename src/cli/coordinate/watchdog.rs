//! The process between a [`Supervised`](super::supervised::Supervised) command and its supervisor.
//!
//! The watchdog is the command's parent, and adopts its orphans, so it can find every process of the job. It knows by
//! when they must have stopped, so it stops them in time even if the supervisor is killed, paused, or blocked on its
//! output. It has its own session, so that neither a terminal nor a signal to the supervisor's process group reaches it.
//!
//! The two processes exchange lines of JSON over a socket. Both run the same program, so that is not a stable interface.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use lograft_os::clock::uptime;
use lograft_os::job::Job;
use lograft_os::process::{inherited_descriptor, own_program, terminate_on_parent_exit};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, setsid, wait};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::supervised::{PASSED, Relay};
use crate::cli::exit::{Failure, cannot_start};
use crate::cli::run::signals::Signals;
use crate::cli::subcommands::run_to_completion;

/// The first argument of a watchdog. The socket's descriptor, the group and the command follow.
const FLAG: &str = "--watchdog";
const OWN_GROUP: &str = "own-group";
const SAME_GROUP: &str = "same-group";

/// How often the clock is read, because timers stand still while the machine is suspended, and how often a job that is
/// stopping is checked for remaining processes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A process that still runs this long after SIGKILL belongs to another user, or hangs in the kernel.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(3);

/// When all processes of the job get SIGTERM, unless a later deadline arrives first.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Deadline {
    /// A value of [`uptime`], so that a delayed message extends nothing.
    pub(super) at: Duration,
    /// The time from `at` until SIGKILL.
    pub(super) grace: Duration,
}

/// A message to the watchdog.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Order {
    Extend(Deadline),
    /// Ends the deadline now, with at most this grace.
    Expire(Duration),
    /// Terminates the command, which may stop its children in its own way, and then what it has left running.
    Stop,
    Kill,
    /// Sends the command the signal with this number.
    Signal(i32),
    /// Leaves alone what the command has left running.
    Leave,
}

/// A message to the supervisor.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Report {
    Started {
        pid: u32,
    },
    NotStarted {
        why: String,
    },
    /// The watchdog has received SIGTERM or SIGINT, which were meant for the supervisor.
    Signaled,
    Expired,
    Exited {
        wait_status: i32,
    },
    Unkillable {
        pids: Vec<i32>,
    },
    /// The last message. Without it, the watchdog has died.
    Done,
}

/// Sends messages without ever blocking.
#[derive(Debug)]
pub(super) struct Sender(UnixStream);

impl Sender {
    pub(super) fn send(&self, message: &impl Serialize) {
        let line = serde_json::to_string(message).expect("a message should have a JSON form") + "\n";
        // This fails if the other process has exited, which the receiver shows, or has been paused for very long.
        let _ = (&self.0).write_all(line.as_bytes());
    }
}

#[derive(Debug)]
pub(super) struct Receiver(Lines<BufReader<tokio::net::UnixStream>>);

impl Receiver {
    /// Returns `None` once the other process has exited. Cancel safe.
    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Option<T> {
        serde_json::from_str(&self.0.next_line().await.ok()??).ok()
    }
}

pub(super) fn split(socket: UnixStream) -> io::Result<(Sender, Receiver)> {
    socket.set_nonblocking(true)?;
    let reader = tokio::net::UnixStream::from_std(socket.try_clone()?)?;
    Ok((Sender(socket), Receiver(BufReader::new(reader).lines())))
}

/// The command line of a watchdog, which must inherit `socket`.
pub(super) fn command(socket: &UnixStream, has_own_group: bool, command: &[OsString]) -> Command {
    let group = if has_own_group { OWN_GROUP } else { SAME_GROUP };
    let mut watchdog = own_program();
    watchdog.args([FLAG, &socket.as_raw_fd().to_string(), group]).args(command);
    watchdog
}

/// Acts as a watchdog, if these are the arguments of one.
pub fn run_if_requested(arguments: &[OsString]) -> Option<Result<(), Failure>> {
    let [_, flag, descriptor, group, program, arguments @ ..] = arguments else { return None };
    if flag != FLAG {
        return None;
    }
    let descriptor = descriptor.to_str()?.parse().ok()?;
    lograft_os::huge_pages::resume();
    let mut command = Command::new(program);
    command.args(arguments);
    Some(run_to_completion(run(descriptor, command, group == OWN_GROUP)))
}

async fn run(descriptor: u32, mut command: Command, has_own_group: bool) -> Result<(), Failure> {
    let socket = inherited_descriptor(descriptor).map_err(cannot_start)?;
    let (reports, mut orders) = split(socket.into()).map_err(cannot_start)?;
    let mut stop = Signals::without_hangup().map_err(cannot_start)?;
    let mut relay = Relay::listen(PASSED.into_iter().chain([Signal::HUP]))?;
    let mut exits = signal(SignalKind::child()).map_err(cannot_start)?;

    let mut job = Job::new(true);
    terminate_on_parent_exit(&mut command);
    if has_own_group {
        command.process_group(0);
    }
    let pid = match command.spawn() {
        Ok(child) => child.id(),
        Err(error) => {
            reports.send(&Report::NotStarted { why: error.to_string() });
            return Ok(());
        }
    };
    // This fails only for the leader of a process group, which the watchdog is not.
    let _ = setsid();
    let command = Pid::from_raw(pid.cast_signed()).expect("a child should have a positive id");
    job.started(command, has_own_group);
    reports.send(&Report::Started { pid });

    let mut watchdog = Watchdog::new(job, command, reports);
    while !watchdog.is_done() {
        // Orders come first, so that a deadline does not pass while its extension is waiting to be read.
        tokio::select! {
            biased;
            order = orders.next(), if watchdog.has_supervisor => watchdog.obey(order),
            () = sleep_for(watchdog.time_to_next_check()) => watchdog.check_clock(),
            _ = stop.any() => watchdog.reports.send(&Report::Signaled),
            _ = exits.recv() => watchdog.reap(),
            never = relay.run(pid, &[]), if watchdog.command.is_some() => match never {},
        }
    }
    watchdog.reports.send(&Report::Done);
    Ok(())
}

async fn sleep_for(duration: Duration) {
    // Even a timer of zero length takes a tick, so a stream of signals could keep it from ever firing.
    if !duration.is_zero() {
        sleep(duration).await;
    }
}

/// How far the job is from being stopped. It only ever advances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Running,
    /// The command has had SIGTERM.
    Stopping,
    /// All processes have had SIGTERM.
    Terminated,
    Killed,
    /// Some processes have outlasted [`KILL_TIMEOUT`].
    Unkillable,
}

struct Watchdog {
    job: Job,
    reports: Sender,
    /// The command, until it is reaped.
    command: Option<Pid>,
    phase: Phase,
    /// `None` without a lease, and once the deadline has passed.
    deadline: Option<Deadline>,
    /// When the job gets SIGKILL, or has first got it.
    kill_at: Option<Duration>,
    /// When SIGKILL was last sent.
    killed_at: Duration,
    is_expired: bool,
    has_supervisor: bool,
    may_leave: bool,
}

impl Watchdog {
    const fn new(job: Job, command: Pid, reports: Sender) -> Self {
        Self {
            job,
            reports,
            command: Some(command),
            phase: Phase::Running,
            deadline: None,
            kill_at: None,
            killed_at: Duration::ZERO,
            is_expired: false,
            has_supervisor: true,
            may_leave: false,
        }
    }

    fn is_done(&mut self) -> bool {
        let is_abandoned = !self.has_supervisor && self.phase == Phase::Unkillable;
        let is_ending = self.command.is_none() || self.phase > Phase::Running;
        self.may_leave || is_abandoned || is_ending && self.job.is_empty()
    }

    /// Executes an order. `None` means that the supervisor has died.
    fn obey(&mut self, order: Option<Order>) {
        match order {
            Some(Order::Extend(_)) if self.is_expired => {}
            Some(Order::Extend(deadline)) => self.deadline = Some(deadline),
            Some(Order::Expire(grace)) => self.expire(uptime() + grace),
            Some(Order::Stop) => self.stop(),
            Some(Order::Kill) => self.kill_by(uptime()),
            Some(Order::Signal(number)) => {
                if let Some((command, signal)) = self.command.zip(Signal::from_named_raw(number)) {
                    // The command may have just exited.
                    let _ = kill_process(command, signal);
                }
            }
            Some(Order::Leave) => self.may_leave = !self.is_expired,
            None => {
                self.has_supervisor = false;
                match self.deadline {
                    Some(deadline) => self.expire(uptime() + deadline.grace),
                    None => self.stop(),
                }
            }
        }
    }

    fn time_to_next_check(&self) -> Duration {
        let kill_at = self.kill_at.map(|at| at.max(self.killed_at + POLL_INTERVAL));
        let next = [self.deadline.map(|deadline| deadline.at), kill_at].into_iter().flatten().min();
        next.map_or(POLL_INTERVAL, |next| next.saturating_sub(uptime()).min(POLL_INTERVAL))
    }

    fn check_clock(&mut self) {
        let now = uptime();
        if self.deadline.is_some_and(|deadline| deadline.at <= now) {
            self.expire(Duration::MAX);
        }
        let Some(kill_at) = self.kill_at.filter(|at| *at <= now) else { return };

        self.job.kill();
        self.killed_at = uptime();
        if self.phase < Phase::Killed {
            self.phase = Phase::Killed;
            self.kill_at = Some(now);
        } else if self.phase == Phase::Killed && kill_at + KILL_TIMEOUT <= now {
            self.phase = Phase::Unkillable;
            let pids = self.job.processes().iter().map(|pid| pid.as_raw_nonzero().get()).collect();
            self.reports.send(&Report::Unkillable { pids });
        }
    }

    /// Terminates all processes, and kills them at `kill_at`, or at the end of the deadline's grace if that is sooner.
    fn expire(&mut self, kill_at: Duration) {
        self.kill_by(kill_at);
        if let Some(deadline) = self.deadline.take() {
            self.kill_by(deadline.at + deadline.grace);
        }
        self.is_expired = true;
        self.reports.send(&Report::Expired);
        self.terminate();
    }

    fn kill_by(&mut self, at: Duration) {
        self.kill_at = Some(self.kill_at.map_or(at, |earlier| earlier.min(at)));
    }

    fn stop(&mut self) {
        if self.command.is_none() {
            self.terminate();
        } else if self.phase < Phase::Stopping {
            self.phase = Phase::Stopping;
            self.job.terminate_command();
        }
    }

    fn terminate(&mut self) {
        if self.phase < Phase::Terminated {
            self.phase = Phase::Terminated;
            self.job.terminate();
        }
    }

    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if self.command != Some(pid) {
                continue;
            }
            self.command = None;
            self.job.reaped();
            self.reports.send(&Report::Exited { wait_status: status.as_raw() });
            if self.phase == Phase::Stopping {
                self.terminate();
            }
        }
    }
}
