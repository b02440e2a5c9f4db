//! `lograft cluster`: several nodes on this machine, each in its own process, so that each can be killed.
//!
//! One task per node keeps it running ([`child`]). Another task polls all nodes and reports what changes
//! ([`observer`]). This module prints the events and waits for Ctrl-C. The output of each node goes into a file of its
//! own.
//!
//! # Caveats
//! - The nodes inherit this process's environment: `LOGRAFT_…` variables apply to all of them, except for what their
//!   command line sets (names, directories, URLs and members).
//! - The ports are checked before the nodes start, but another process may still take one. The affected node then logs
//!   an error and exits.

mod bootstrap;
mod child;
mod observer;
mod plan;
mod temporary;

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use humantime::format_duration;
use lograft_admission::memory::detect_budget;
use lograft_storage::Directory;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::signals::Signals;
use crate::cli::DEBUG_BUILD_NOTE;
use crate::cli::args::check_symlinks;
use crate::cli::command_line::ClusterArgs;
use crate::cli::exit::{Code, Failure, cannot_start, print_stderr};
use crate::cli::subcommands::run_to_completion;
use crate::cli::terminal::output;
use crate::cli::terminal::output::quoted;
use child::{Event, NodeSupervisor, Stop};
use lograft_client::TlsFiles;
use lograft_server::server::systemd;
use plan::Plan;

/// The initial delay before a dead node is restarted. The delay doubles while the node keeps crashing.
const RESTART_AFTER: Duration = Duration::from_secs(2);

/// Runs a cluster until it is interrupted.
pub(crate) fn run(args: &ClusterArgs) -> Result<(), Failure> {
    if args.temporary {
        return temporary::run(args);
    }
    let mut plan = Plan::new(args).map_err(|message| Failure::new(Code::BadArguments, message))?;
    check_symlinks(&args.data_dir)?;
    plan.nodes.iter().try_for_each(|node| check_symlinks(&node.data_dir))?;
    // An existing directory may be in use by another cluster, so lock it before anything else. A new one cannot be.
    let lock = args.data_dir.exists().then(|| lock(&args.data_dir)).transpose()?;
    plan.try_directories().map_err(Failure::error)?;
    plan.try_ports().map_err(Failure::error)?;
    plan.divide_memory(detect_budget(None)).map_err(Failure::error)?;
    Directory::make(&args.data_dir).map_err(|error| Failure::error(error.to_string()))?;
    let _lock = lock.map_or_else(|| crate::cli::run::cluster::lock(&args.data_dir), Ok)?;
    plan.certify().map_err(Failure::error)?;
    let is_new = !plan.nodes.iter().any(|node| Directory::is_begun(&node.data_dir));
    plan.bootstrap().map_err(Failure::error)?;
    run_to_completion(async {
        let signals = Signals::without_hangup().map_err(cannot_start)?;
        supervise(Arc::new(plan), is_new, !args.no_restart, signals).await
    })
}

/// Locks the cluster's directory until the file is dropped. Otherwise two supervisors could compete for the same nodes.
fn lock(dir: &Path) -> Result<File, Failure> {
    let shown = dir.display();
    let file = File::open(dir).map_err(|error| Failure::error(format!("cannot open {shown}: {error}")))?;
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => Failure::error(format!(
            "another `lograft cluster` uses {shown}: stop it, or use another --data-dir; nothing was started"
        )),
        TryLockError::Error(error) => Failure::error(format!("cannot lock {shown}: {error}")),
    })?;
    Ok(file)
}

/// The tasks that run and observe the nodes.
struct Nodes {
    happened: mpsc::Receiver<Event>,
    stop: watch::Sender<Stop>,
    supervisors: Vec<JoinHandle<()>>,
    observer: JoinHandle<()>,
}

impl Nodes {
    fn start(plan: &Arc<Plan>, restart: bool) -> Result<Self, Failure> {
        let executable = std::env::current_exe().map_err(cannot_start)?;
        let (events, happened) = mpsc::channel(64);
        let (stop, stopping) = watch::channel(Stop::No);
        let supervisors: Vec<_> = (0..plan.nodes.len())
            .map(|node| {
                let supervisor = NodeSupervisor {
                    plan: Arc::clone(plan),
                    node,
                    executable: executable.clone(),
                    restart_after: restart.then_some(RESTART_AFTER),
                    events: events.clone(),
                    stop: stopping.clone(),
                };
                tokio::spawn(supervisor.run())
            })
            .collect();
        let observer = tokio::spawn(observer::observe(Arc::clone(plan), events));
        Ok(Self { happened, stop, supervisors, observer })
    }

    /// Stops the nodes and waits for them. A signal kills them.
    async fn end(mut self, how: Stop, signals: &mut Signals) {
        self.observer.abort();
        // Events are no longer received. Close the channel, so that no task blocks on sending.
        self.happened.close();
        self.stop.send_replace(how);
        let mut ended = std::pin::pin!(future::join_all(self.supervisors));
        loop {
            tokio::select! {
                _ = &mut ended => break,
                _ = signals.any() => { self.stop.send_replace(Stop::Immediate); }
            }
        }
    }
}

async fn supervise(
    plan: Arc<Plan>,
    is_new: bool,
    restart: bool,
    mut signals: Signals,
) -> Result<(), Failure> {
    let mut nodes = Nodes::start(&plan, restart)?;
    if cfg!(debug_assertions) {
        report(DEBUG_BUILD_NOTE);
    }
    report(&format!("nodes: {}; logs in {}", plan.nodes.len(), plan.logs()));
    let mut ready = false;
    let mut failed = BTreeSet::new();
    let result = loop {
        tokio::select! {
            _ = signals.any() => break Ok(()),
            Some(event) = nodes.happened.recv() => {
                if event == Event::Ready {
                    ready = true;
                    systemd::ready(&format!("supervising {} nodes; logs in {}", plan.nodes.len(), plan.logs()));
                }
                if let (false, Some((node, failure))) = (ready, failed_to_start(&plan, &event)) {
                    failed.insert(node);
                    // An existing cluster keeps running as long as a majority of its nodes can start.
                    if is_new || 2 * failed.len() >= plan.nodes.len() {
                        break Err(failure);
                    }
                }
                match event {
                    Event::TimedOut(why) => break Err(Failure::error(why)),
                    Event::Waiting(line) => print_stderr(&line),
                    Event::Started { .. }
                    | Event::Died { .. }
                    | Event::PermanentlyRemoved { .. }
                    | Event::Observed(_)
                    | Event::Ready => report(&describe(&plan, &event)),
                }
            }
        }
    };
    systemd::stopping();
    if result.is_ok() {
        report("stopping; interrupt again to kill the nodes");
    }
    nodes.end(Stop::Graceful, &mut signals).await;
    if result.is_ok() {
        report("all nodes have stopped");
    }
    result
}

/// Detects a node that exited by itself during startup. A restart would fail again (wrong directory, port in use).
fn failed_to_start(plan: &Plan, event: &Event) -> Option<(usize, Failure)> {
    let Event::Died { node, reason, by_itself: true, last_lines, .. } = event else { return None };
    let name = &plan.nodes[*node].name;
    let last_line = last_lines.last().map(|line| line.strip_prefix("lograft: ").unwrap_or(line));
    let why = last_line.map_or_else(|| reason.clone(), str::to_owned);
    let failure = Failure::error(format!("{name} could not start, so the cluster is stopped: {why}"));
    Some((*node, failure))
}

/// Prints an event. The cluster keeps running even if stdout is closed.
fn report(text: &str) {
    drop(output::print(&format!("{text}\n")));
}

fn describe(plan: &Plan, event: &Event) -> String {
    match event {
        Event::Started { node, pid, again } => {
            let node = &plan.nodes[*node];
            let action = if *again { "restarted" } else { "started" };
            format!("{} {action}: pid {pid}, clients {}, peers {}", node.name, node.client(), node.peer())
        }
        Event::Died { node, reason, last_lines, again_in, .. } => {
            let name = &plan.nodes[*node].name;
            let mut text = format!("{name} {reason}");
            for line in last_lines {
                text.push_str(&format!("\n    {line}"));
            }
            match again_in {
                Some(pause) => {
                    text.push_str(&format!("\n{name} restarts in {}", format_duration(*pause)));
                }
                None => text.push_str(&format!("\nstart it again with: {}", plan.command_line(*node))),
            }
            text
        }
        Event::PermanentlyRemoved { node } => {
            let plan::NodePlan { name, log_file, .. } = &plan.nodes[*node];
            format!(
                "{name} will not be restarted: it was removed from the cluster, or its data directory is stale or \
                 was replaced; see {}",
                log_file.display()
            )
        }
        Event::Observed(line) | Event::Waiting(line) | Event::TimedOut(line) => line.clone(),
        Event::Ready => ready_text(plan),
    }
}

fn ready_text(plan: &Plan) -> String {
    if let TlsFiles { cacert: Some(cacert), cert: Some(cert), key: Some(key) } = plan.client_tls() {
        let endpoints: Vec<String> = plan.nodes.iter().map(|node| plan.endpoint(node)).collect();
        let file = |path: &Path| {
            quoted(&std::path::absolute(path).unwrap_or_else(|_| path.into()).display().to_string())
        };
        let cacert = file(&cacert);
        let cert = file(&cert);
        let key = file(&key);
        return format!(
            "the cluster is ready: every node serves linearizable reads, to clients with a certificate. Try, in another \
             terminal:\n    \
             export LOGRAFT_ENDPOINTS={} LOGRAFT_CACERT={cacert} \\\n        LOGRAFT_CERT={cert} LOGRAFT_KEY={key}\n    \
             lograft set greeting hello\n    \
             lograft status --cluster -w table\n    \
             curl --cacert {cacert} --cert {cert} --key {key} {}/v1/kv/greeting\n\
             The web console is at {}/ui/ (the browser needs the client certificate)\n\
             Ctrl-C stops all.",
            endpoints.join(","),
            endpoints[0],
            endpoints[0]
        );
    }
    let first = plan.nodes[0].client();
    let last = plan.nodes.last().map_or_else(|| first.clone(), plan::NodePlan::client);
    let endpoints = if first == "127.0.0.1:2379" { String::new() } else { format!(" --endpoints {first}") };
    format!(
        "the cluster is ready: every node serves linearizable reads. Try, in another terminal:\n    \
         lograft set greeting hello{endpoints}\n    \
         lograft get greeting --endpoints {last}\n    \
         lograft status --cluster -w table{endpoints}\n    \
         curl http://{first}/v1/kv/greeting\n    \
         kill -9 PID      # kill any one node: the others keep serving\n\
         The web console is at http://{first}/ui/\n\
         Ctrl-C stops all."
    )
}

/// For `testing/fuzz-targets`: checks the invariants of the plan built from accepted arguments.
///
/// # Panics
/// Panics if the plan is invalid, for example if it uses a port twice.
#[cfg(any(test, fuzzing))]
pub(crate) fn check_plan(args: &ClusterArgs) {
    let Ok(plan) = Plan::new(args) else { return };
    let ports: std::collections::BTreeSet<u16> =
        plan.nodes.iter().flat_map(|node| [node.client_port, node.peer_port]).collect();
    assert_eq!(ports.len(), 2 * usize::from(args.nodes), "no port may be used twice");
    assert!(!ports.contains(&0));
    for node in 0..plan.nodes.len() {
        assert!(plan.command_line(node).starts_with("lograft serve --name n"));
    }
}
