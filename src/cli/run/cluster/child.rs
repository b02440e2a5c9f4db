//! Supervises one node process.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use lograft_os::process::terminate;
use lograft_storage::Directory;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::time::{self, Instant};

use super::plan::{Plan, last_lines};
use crate::cli::exit::Code;

/// How long a node may take to shut down gracefully.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// A node that ran this long counts as healthy, which resets its restart backoff.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);
/// The maximum restart backoff for a node that keeps crashing.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);

/// An event in the local cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// A node's process was started.
    Started { node: usize, pid: u32, again: bool },
    /// A node's process exited, or could not be started.
    Died {
        node: usize,
        reason: String,
        by_itself: bool,
        last_lines: Vec<String>,
        /// The delay before the restart; `None` if the node is not restarted.
        again_in: Option<Duration>,
    },
    /// A node was removed from the cluster, or its data directory is a stale copy. The node is not restarted.
    PermanentlyRemoved { node: usize },
    /// A state change found by polling the nodes, as a line to print.
    Observed(String),
    /// The cluster is slow to become ready. The line has the nodes' reasons.
    Waiting(String),
    /// The cluster was not ready within its start timeout. The line has the nodes' reasons.
    TimedOut(String),
    /// Every node serves linearizable reads.
    Ready,
}

/// The shutdown request sent to the node supervisors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stop {
    /// Keep running.
    No,
    /// Send SIGTERM and wait for a graceful shutdown.
    Graceful,
    /// Send SIGKILL.
    Immediate,
}

/// Keeps one node running.
pub(super) struct NodeSupervisor {
    pub(super) plan: Arc<Plan>,
    pub(super) node: usize,
    pub(super) executable: PathBuf,
    /// The initial restart delay. `None` disables restarts.
    pub(super) restart_after: Option<Duration>,
    pub(super) events: mpsc::Sender<Event>,
    pub(super) stop: watch::Receiver<Stop>,
}

impl NodeSupervisor {
    /// Starts the node and, if restarts are enabled, restarts it whenever it exits, until shutdown.
    pub(super) async fn run(mut self) {
        let mut again = false;
        let mut pause = self.restart_after;
        loop {
            let started = Instant::now();
            let died = match self.spawn() {
                Ok((mut child, log_start)) => {
                    let pid = child.id().unwrap_or_default();
                    // `wait` closes the child's stdin, which the node would take for the exit of its parent. So keep
                    // the pipe open here.
                    let _alive = child.stdin.take();
                    self.report(Event::Started { node: self.node, pid, again }).await;
                    let ended = tokio::select! {
                        ended = child.wait() => Some(ended),
                        _ = self.stop.wait_for(|stop| *stop > Stop::No) => None,
                    };
                    let Some(ended) = ended else { return self.end(child).await };
                    // A node also exits with this code if its directory is deleted, but can then rejoin.
                    if ended
                        .as_ref()
                        .is_ok_and(|status| status.code() == Some(Code::PermanentlyRemoved as i32))
                        && Directory::is_initialized(&self.plan.nodes[self.node].data_dir)
                    {
                        return self.report(Event::PermanentlyRemoved { node: self.node }).await;
                    }
                    if started.elapsed() >= HEALTHY_AFTER {
                        pause = self.restart_after;
                    }
                    self.died(ended, log_start, pause)
                }
                Err(error) => Event::Died {
                    node: self.node,
                    reason: format!("could not be started: {error}"),
                    by_itself: true,
                    last_lines: Vec::new(),
                    again_in: pause,
                },
            };
            self.report(died).await;
            let Some(down) = pause else { return };
            tokio::select! {
                () = time::sleep(down) => {}
                _ = self.stop.wait_for(|stop| *stop > Stop::No) => return,
            }
            again = true;
            pause = Some((down * 2).min(MAX_RESTART_DELAY));
        }
    }

    /// Starts the process. Also returns the log file's length before the start.
    fn spawn(&self) -> io::Result<(Child, u64)> {
        let path = &self.plan.nodes[self.node].log_file;
        let log = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
        let log_start = log.metadata()?.len();
        let errors: File = log.try_clone()?;
        lograft_os::huge_pages::resume();
        let mut command = Command::new(&self.executable);
        for variable in &self.plan.withheld_variables {
            command.env_remove(variable);
        }
        let child = command
            .args(self.plan.arguments(self.node))
            // The node shuts down when its stdin pipe closes, which happens when this process exits.
            .arg("--exit-on-stdin-eof")
            // To systemd the whole cluster is one service, so an individual node must not report that it is stopping.
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::piped())
            .stdout(log)
            .stderr(errors)
            // A terminal sends Ctrl-C to a whole process group. In a group of its own, a node is stopped by this
            // process only.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        Ok((child, log_start))
    }

    fn died(&self, ended: io::Result<ExitStatus>, log_start: u64, again_in: Option<Duration>) -> Event {
        let (reason, by_itself) = match ended {
            Ok(status) => (describe(status), status.signal().is_none()),
            Err(error) => (format!("has an unknown exit status: {error}"), true),
        };
        let last_lines = last_lines(&self.plan.nodes[self.node].log_file, log_start);
        Event::Died { node: self.node, reason, by_itself, last_lines, again_in }
    }

    /// Stops the process with SIGTERM, then with SIGKILL after a timeout or a second interrupt.
    async fn end(&mut self, mut child: Child) {
        // The kernel does not reuse the pid until the child has been waited for.
        let asked = child.id().is_some_and(|pid| terminate(pid).is_ok());
        if asked {
            tokio::select! {
                _ = child.wait() => return,
                () = time::sleep(STOP_TIMEOUT) => {}
                _ = self.stop.wait_for(|stop| *stop == Stop::Immediate) => {}
            }
        }
        // Killing fails only if the process has already exited.
        let _ = child.kill().await;
    }

    async fn report(&self, event: Event) {
        // The receiver is closed during shutdown.
        let _ = self.events.send(event).await;
    }
}

/// Describes a process's exit status.
fn describe(status: ExitStatus) -> String {
    match (status.signal(), status.code()) {
        (Some(signal), _) => format!("was killed by {}", signal_name(signal)),
        (None, Some(0)) => "stopped (exit code 0)".to_owned(),
        (None, Some(code)) => format!("exited with code {code}"),
        (None, None) => "exited".to_owned(),
    }
}

fn signal_name(signal: i32) -> String {
    const NAMES: [(i32, &str); 10] = [
        (1, "SIGHUP"),
        (2, "SIGINT"),
        (3, "SIGQUIT"),
        (4, "SIGILL"),
        (6, "SIGABRT"),
        (7, "SIGBUS"),
        (8, "SIGFPE"),
        (9, "SIGKILL"),
        (11, "SIGSEGV"),
        (15, "SIGTERM"),
    ];
    let name = NAMES.iter().find(|(number, _)| *number == signal);
    name.map_or_else(|| format!("signal {signal}"), |(number, name)| format!("signal {number} ({name})"))
}

#[cfg(test)]
mod tests;
