//! A command that must not outlive this process: that of `lock`, `elect`, `register` or `exec`. It runs below a
//! [watchdog](super::watchdog), which does the signaling.

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::os::unix::process::parent_id;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_all;
use lograft_os::job::Job;
use lograft_os::process::{expects_signal, ignores_hangup};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{sleep, timeout};

use super::watchdog::{self, Deadline, KILL_TIMEOUT, Order, POLL_INTERVAL, Receiver, Report, Sender};
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::run::signals::{BY_SIGNAL, Signals, has_terminal};

/// How long the command has to exit after SIGTERM before it gets SIGKILL.
pub(crate) const GRACE: Duration = Duration::from_secs(5);

/// How long to wait for an in-flight request before exiting.
pub(crate) const LAST_REQUEST: Duration = Duration::from_secs(1);

/// The signals that mean nothing to this process, and may mean something to the command.
pub(super) const PASSED: [Signal; 5] =
    [Signal::QUIT, Signal::USR1, Signal::USR2, Signal::ALARM, Signal::WINCH];

/// Signals that this process passes on to a child.
pub(super) struct Relay(Vec<(Signal, unix::Signal)>);

impl Relay {
    /// Listens for `signals`. An ignored SIGHUP, as under `nohup`, stays ignored.
    pub(super) fn listen(signals: impl IntoIterator<Item = Signal>) -> Result<Self, Failure> {
        let mut listeners = Vec::new();
        for signal in signals.into_iter().filter(|signal| *signal != Signal::HUP || !ignores_hangup()) {
            listeners
                .push((signal, unix::signal(SignalKind::from_raw(signal.as_raw())).map_err(cannot_listen)?));
        }
        Ok(Self(listeners))
    }

    /// Passes on the signals to `child`, which must not have been reaped, except the `ignored` ones. Cancel safe.
    pub(super) async fn run(&mut self, child: u32, ignored: &[Signal]) -> Infallible {
        loop {
            let received =
                self.0.iter_mut().map(|(signal, listener)| listener.recv().map(|_| *signal).boxed());
            let signal = select_all(received).await.0;
            if !ignored.contains(&signal)
                && let Some(child) = Pid::from_raw(child.cast_signed())
            {
                // The child may have just exited.
                let _ = kill_process(child, signal);
            }
        }
    }
}

fn cannot_listen(error: io::Error) -> Failure {
    Failure::error(format!("cannot install signal handlers: {error}"))
}

/// Listens for Ctrl-C, SIGTERM and SIGHUP.
pub(crate) fn signals() -> Result<Signals, Failure> {
    Signals::install().map_err(cannot_listen)
}

/// If the command has failed, exits with its code.
pub(crate) fn exit_like(ended: ExitStatus) -> Result<(), Failure> {
    match ended.code().or(ended.signal().map(|signal| BY_SIGNAL + signal)) {
        None | Some(0) => Ok(()),
        Some(code) => std::process::exit(code),
    }
}

/// A command and all processes that it starts. If this is dropped, the watchdog stops them.
pub(crate) struct Supervised {
    watchdog: Child,
    orders: Arc<Sender>,
    reports: Receiver,
    relay: Relay,
    /// Used only if the watchdog dies.
    job: Job,
    program: OsString,
    has_own_group: bool,
    has_deadline: bool,
    state: State,
}

/// What the watchdog has reported.
#[derive(Default)]
struct State {
    /// The command's process id, once it has started.
    pid: Option<u32>,
    is_signaled: bool,
    is_expired: bool,
    has_unkillable: bool,
    status: Option<ExitStatus>,
    end: Option<End>,
}

enum End {
    Done,
    NotStarted(String),
    WatchdogDied,
}

impl State {
    const fn has_exited(&self) -> bool {
        self.status.is_some() || self.end.is_some()
    }
}

impl Supervised {
    /// Starts the command. Without a terminal, SIGHUP then asks it to reload, and is no longer one of `stop`. A
    /// variable without a value is not inherited.
    pub(crate) fn spawn(
        command: &[OsString],
        variables: &[(&str, Option<&OsStr>)],
        deadline: Option<Deadline>,
        stop: &mut Signals,
    ) -> Result<Self, Failure> {
        // In a new process group, one signal reaches the command and its children. On a terminal, the command must
        // stay in the foreground group instead, so that it can read input and Ctrl-Z stops both processes.
        let has_own_group = !has_terminal();
        let mut passed = PASSED.to_vec();
        if has_own_group {
            passed.push(Signal::HUP);
            stop.forget_hangup();
        }
        let relay = Relay::listen(passed)?;

        let failed = |error| Failure::error(format!("cannot start the command's watchdog: {error}"));
        let (ours, theirs) = UnixStream::pair().map_err(failed)?;
        fcntl_setfd(&theirs, FdFlags::empty()).map_err(|error| failed(error.into()))?;
        let (orders, reports) = watchdog::split(ours).map_err(failed)?;
        if let Some(deadline) = deadline {
            orders.send(&Order::Extend(deadline));
        }
        // A registration must not adopt the orphans of its checks, because it does not reap them.
        let job = Job::new(deadline.is_some());
        let mut watchdog = Command::from(watchdog::command(&theirs, has_own_group, command));
        for (name, value) in variables {
            match value {
                Some(value) => watchdog.env(name, value),
                None => watchdog.env_remove(name),
            };
        }
        let watchdog = watchdog.spawn().map_err(|error| match error.kind() {
            io::ErrorKind::ArgumentListTooLong => Failure::invalid(
                "the command's arguments and variables together exceed the system's limit, ARG_MAX",
            ),
            _ => failed(error),
        })?;

        Ok(Self {
            watchdog,
            orders: Arc::new(orders),
            reports,
            relay,
            job,
            program: command[0].clone(),
            has_own_group,
            has_deadline: deadline.is_some(),
            state: State::default(),
        })
    }

    /// The channel on which the caller extends or ends the deadline.
    pub(super) fn orders(&self) -> Arc<Sender> {
        Arc::clone(&self.orders)
    }

    /// Whether the job was terminated because its deadline had passed.
    pub(super) const fn is_expired(&self) -> bool {
        self.state.is_expired
    }

    /// Whether the command has exited, or could not be started.
    pub(crate) const fn has_exited(&self) -> bool {
        self.state.has_exited()
    }

    /// The exit status, once the command has exited.
    pub(crate) const fn status(&self) -> Option<ExitStatus> {
        self.state.status
    }

    /// Whether the command has started, and is prepared for a signal.
    pub(crate) fn expects(&self, signal: Signal) -> bool {
        self.state.pid.is_some_and(|pid| expects_signal(pid, signal))
    }

    /// Sends a signal to the command alone.
    pub(crate) fn signal(&self, signal: Signal) {
        self.orders.send(&Order::Signal(signal.as_raw()));
    }

    /// Waits until the command exits, and passes on its signals meanwhile. Cancel safe.
    pub(crate) async fn exited(&mut self) {
        self.until(State::has_exited).await;
    }

    /// Waits until the command exits, its deadline passes, or this process or the watchdog is asked to stop. Returns
    /// whether it was asked. Cancel safe.
    pub(crate) async fn until_stopping(&mut self, stop: &mut Signals) -> bool {
        // A signal to all processes must be taken from `stop` now, or it would later count as a second one.
        tokio::select! {
            biased;
            _ = stop.any() => true,
            () = self.until(|state| state.has_exited() || state.is_expired || state.is_signaled) => self.state.is_signaled,
        }
    }

    /// Stops a service: lets `drain` complete, and then terminates the job. Another signal ends the drain, and limits the
    /// time that is left to [`GRACE`].
    pub(crate) async fn wind_down(
        &mut self,
        drain: impl Future,
        stop: &mut Signals,
    ) -> Result<ExitStatus, Failure> {
        let is_urgent = tokio::select! {
            biased;
            () = self.exited() => true,
            _ = drain => false,
            _ = stop.any() => true,
        };

        let grace = async {
            // A service may need long to finish its requests. Its supervisor sets the limit.
            if !is_urgent {
                stop.any().await;
            }
            sleep(GRACE).await;
        };
        self.finish(grace).await
    }

    /// Terminates the job, and kills it once `grace` completes, unless the command has exited by itself. Returns the
    /// command's exit status.
    pub(super) async fn finish(&mut self, grace: impl Future) -> Result<ExitStatus, Failure> {
        // A script that is killed by a signal leaves its children running.
        let is_normal_exit = self.state.status.is_some_and(|status| status.signal().is_none());
        self.end(if is_normal_exit { &Order::Leave } else { &Order::Stop }, grace).await
    }

    /// Like [`Self::finish`], but also terminates what the command has left running, which may hold its port. Cancel safe.
    pub(crate) async fn terminate(&mut self, grace: impl Future) -> Result<ExitStatus, Failure> {
        self.end(&Order::Stop, grace).await
    }

    async fn end(&mut self, order: &Order, grace: impl Future) -> Result<ExitStatus, Failure> {
        self.orders.send(order);

        // A lock that is still held is kept for as long as an unkillable process runs.
        let has_deadline = self.has_deadline;
        let is_over = |state: &State| {
            state.end.is_some() || state.has_unkillable && (state.is_expired || !has_deadline)
        };
        tokio::select! {
            biased;
            () = self.until(is_over) => {}
            _ = grace => self.orders.send(&Order::Kill),
        }
        self.until(is_over).await;

        if self.state.end.is_some() {
            // The watchdog has the command's output open. Its exit status adds nothing to its reports.
            let _ = self.watchdog.wait().await;
        }
        match (&self.state.end, self.state.status) {
            (Some(End::Done), Some(status)) => Ok(status),
            (Some(End::NotStarted(why)), _) => {
                Err(Failure::invalid(format!("{}: {why}", self.program.display())))
            }
            (Some(End::Done | End::WatchdogDied), _) => {
                let _ = timeout(KILL_TIMEOUT, self.kill_without_watchdog()).await;
                Err(Failure::error("the command was killed, because its watchdog has died"))
            }
            (None, _) => Err(Failure::error("a part of the command is still running")),
        }
    }

    /// Whether nothing is left of the job, except what a normal exit has left running. Call it after [`Self::finish`].
    pub(super) fn has_stopped(&mut self) -> bool {
        match self.state.end {
            Some(End::Done | End::NotStarted(_)) => true,
            Some(End::WatchdogDied) => self.job.is_empty(),
            None => false,
        }
    }

    async fn kill_without_watchdog(&mut self) {
        while !self.job.is_empty() {
            self.job.kill();
            self.job.reaped();
            sleep(POLL_INTERVAL).await;
            while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        }
    }

    /// Receives reports until `holds`, which must be true at the end. Passes on signals meanwhile. Cancel safe.
    async fn until(&mut self, holds: impl Fn(&State) -> bool) {
        // The command has these from a terminal that it shares. In a container, they may be meant to stop it.
        let shares_terminal = !self.has_own_group && parent_id() != 1;
        let ignored: &[_] = if shares_terminal { &[Signal::QUIT, Signal::WINCH] } else { &[] };
        while !holds(&self.state) {
            let watchdog = self.watchdog.id().expect("the watchdog should not be reaped before the end");
            tokio::select! {
                biased;
                report = self.reports.next() => self.record(report),
                // Until it has started the command, the watchdog would die of these signals.
                never = self.relay.run(watchdog, ignored), if self.state.pid.is_some() => match never {},
            }
        }
    }

    fn record(&mut self, report: Option<Report>) {
        let state = &mut self.state;
        match report {
            Some(Report::Started { pid }) => {
                state.pid = Some(pid);
                if let Some(pid) = Pid::from_raw(pid.cast_signed()) {
                    self.job.started(pid, self.has_own_group);
                }
            }
            Some(Report::NotStarted { why }) => state.end = Some(End::NotStarted(why)),
            Some(Report::Signaled) => state.is_signaled = true,
            Some(Report::Expired) => state.is_expired = true,
            Some(Report::Exited { wait_status }) => {
                state.status = Some(ExitStatus::from_raw(wait_status));
                self.job.reaped();
            }
            Some(Report::Unkillable { pids }) => {
                state.has_unkillable = true;
                print_stderr(&format!("SIGKILL has not ended these processes of the command: {pids:?}"));
            }
            Some(Report::Done) => state.end = Some(End::Done),
            None => state.end = Some(End::WatchdogDied),
        }
    }
}
