//! A command that must not outlive this process: that of `lock`, `elect` or `register`.

use std::convert::Infallible;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::os::unix::process::parent_id;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_all;
use lograft_os::IS_LINUX;
use lograft_os::process::{
    has_group, ignores_hangup, kill_group, terminate, terminate_group, terminate_on_parent_exit,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::sleep;

use crate::cli::exit::Failure;
use crate::cli::run::signals::{BY_SIGNAL, Signals, has_terminal};

/// How often a process group is checked for remaining processes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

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

pub(crate) struct Supervised {
    child: Child,
    pid: u32,
    has_own_group: bool,
    sentinel: Option<Sentinel>,
    relay: Relay,
}

impl Supervised {
    /// Starts the command. Without a terminal, SIGHUP then asks it to reload, and is no longer one of `stop`.
    pub(crate) async fn spawn(mut command: Command, stop: &mut Signals) -> Result<Self, Failure> {
        terminate_on_parent_exit(command.as_std_mut());
        // Use a new process group, so that the command's children are terminated with it. On a terminal, the command
        // must stay in the foreground group instead, so that it can read input and Ctrl-Z stops both processes.
        let has_own_group = !has_terminal();
        let mut passed = PASSED.to_vec();
        if has_own_group {
            command.process_group(0);
            passed.push(Signal::HUP);
            stop.forget_hangup();
        }
        let relay = Relay::listen(passed)?;

        let mut sentinel = if has_own_group || !IS_LINUX { Sentinel::start() } else { None };
        let child = command.spawn().map_err(|error| {
            Failure::invalid(format!("{}: {error}", command.as_std().get_program().display()))
        })?;
        let pid = child.id().expect("the child should not have been reaped yet");
        if let Some(sentinel) = &mut sentinel {
            sentinel.guard(pid, has_own_group).await;
        }
        Ok(Self { child, pid, has_own_group, sentinel, relay })
    }

    /// Waits until the command exits, and passes on its signals meanwhile. Cancel safe.
    pub(crate) async fn exited(&mut self) {
        // The command has these from a terminal that it shares. In a container, they may be meant to stop it.
        let shares_terminal = !self.has_own_group && parent_id() != 1;
        let ignored: &[_] = if shares_terminal { &[Signal::QUIT, Signal::WINCH] } else { &[] };
        tokio::select! {
            biased;
            // `finish` reports the result.
            _ = self.child.wait() => {}
            never = self.relay.run(self.pid, ignored) => match never {},
        }
    }

    /// Terminates what is left of the command, and kills it once `grace` completes. Returns its exit status.
    pub(crate) async fn finish(&mut self, grace: impl Future) -> Result<ExitStatus, Failure> {
        let cannot_wait = |error| Failure::error(format!("cannot wait for the command: {error}"));
        let is_running = match self.child.try_wait().map_err(cannot_wait)? {
            // A script that is killed by a signal leaves its children running.
            Some(ended) => self.has_own_group && ended.signal().is_some(),
            None => true,
        };
        if is_running {
            tokio::select! {
                biased;
                () = self.terminate() => {}
                _ = grace => self.kill(),
            }
        }

        let ended = self.child.wait().await.map_err(cannot_wait)?;
        if !self.has_own_group {
            // Another process may now get the command's id.
            self.sentinel = None;
        }
        Ok(ended)
    }

    /// Sends SIGTERM, and waits until every process in the command's group has exited.
    async fn terminate(&mut self) {
        // Signaling fails harmlessly if the command has just exited.
        let _ = if self.has_own_group { terminate_group(self.pid) } else { terminate(self.pid) };
        self.exited().await;
        while self.has_own_group && has_group(self.pid) {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn kill(&mut self) {
        // The command may have exited already.
        if self.has_own_group {
            let _ = kill_group(self.pid);
        }
        let _ = self.child.start_kill();
    }
}

/// A helper process that sends SIGTERM to the command's process group when this process is killed, which it detects by
/// its pipe closing. The kernel's parent-death signal reaches only the command, not its children. A dropped sentinel
/// sends no signal. Where the kernel has no such signal, the sentinel also guards a command without its own group.
struct Sentinel(Child);

impl Sentinel {
    /// Returns `None` if `/bin/sh` cannot be started, in which case the command cannot be a shell script either.
    fn start() -> Option<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", r#"read -r target && { read -r _; kill -TERM "$target"; }"#]);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        shell.process_group(0).kill_on_drop(true).spawn().ok().map(Self)
    }

    async fn guard(&mut self, pid: u32, is_group: bool) {
        let sign = if is_group { "-" } else { "" };
        let pipe = self.0.stdin.as_mut().expect("stdin should be piped");
        // If the sentinel has exited, the command itself still gets the parent-death signal.
        let _ = pipe.write_all(format!("{sign}{pid}\n").as_bytes()).await;
    }
}
