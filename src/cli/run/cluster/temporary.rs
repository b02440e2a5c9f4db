//! `lograft cluster --temporary`: a cluster on free ports that leaves nothing behind, optionally for one command.
//!
//! The command owns stdin and stdout. If this process is killed, the nodes end, but their directory remains.

use std::fs::{File, Permissions};
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::sync::Arc;

use lograft_admission::memory::detect_budget;
use lograft_client::TlsFiles;
use lograft_os::process::terminate_on_parent_exit;
use rustix::process::{Pid, Signal, getpgrp, kill_process};
use rustix::termios::tcgetpgrp;
use tokio::net::TcpSocket;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use super::child::{Event, Stop};
use super::plan::Plan;
use super::{Nodes, describe, failed_to_start, supervise};
use crate::cli::command_line::ClusterArgs;
use crate::cli::exit::{Code, Failure, cannot_start, print_stderr};
use crate::cli::run::serve;
use crate::cli::run::signals::{BY_SIGNAL, Signals};
use crate::cli::subcommands::run_to_completion;

/// A shell's exit code for a command that cannot be executed.
const NOT_EXECUTABLE: i32 = 126;
/// A shell's exit code for a command that does not exist.
const NOT_FOUND: i32 = 127;

/// Runs the cluster. If its command fails, exits with that code.
pub(super) fn run(args: &ClusterArgs) -> Result<(), Failure> {
    if args.serve_flags.first().is_some_and(|word| word.starts_with('-')) {
        let why = "with --temporary, a command follows `--`: configure the nodes with variables, as in \
                   LOGRAFT_LOG_LEVEL=debug";
        return Err(Failure::new(Code::BadArguments, why));
    }
    match run_to_completion(run_cluster(args))? {
        0 => Ok(()),
        code => std::process::exit(code),
    }
}

async fn run_cluster(args: &ClusterArgs) -> Result<i32, Failure> {
    // The handlers come first, so that an early signal does not leave the directory behind.
    let mut signals = Signals::install().map_err(cannot_start)?;
    let dir =
        tempfile::Builder::new().prefix("lograft-").permissions(Permissions::from_mode(0o700)).tempdir();
    let dir =
        dir.map_err(|error| Failure::error(format!("cannot create a directory: {error}; check TMPDIR")))?;
    let node_args =
        ClusterArgs { data_dir: dir.path().to_owned(), serve_flags: inherited_flags()?, ..args.clone() };
    let mut plan = Plan::new(&node_args).map_err(Failure::error)?;
    let _reserved = reserve_ports(&mut plan).map_err(cannot_start)?;
    plan.divide_memory(detect_budget(None)).map_err(Failure::error)?;
    plan.certify().map_err(Failure::error)?;
    plan.bootstrap().map_err(Failure::error)?;
    let plan = Arc::new(plan);

    let Some((program, arguments)) = args.serve_flags.split_first() else {
        supervise(plan, true, !args.no_restart, signals).await?;
        return Ok(0);
    };
    // Ctrl-\ is meant for the command, which may survive it, as a JVM does.
    let _quit = signal(SignalKind::quit()).map_err(cannot_start)?;
    let mut nodes = Nodes::start(&plan, !args.no_restart)?;
    let code = run_command(command(&plan, program, arguments), &plan, &mut nodes, &mut signals).await;
    nodes.end(Stop::Immediate, &mut signals).await;
    code
}

/// The settings that the nodes take from the environment and the configuration file. Those may be production's, whose
/// backup, audit log and ports a temporary cluster must not touch.
fn inherited_flags() -> Result<Vec<String>, Failure> {
    let layers = serve::layers(&[])?;
    let mut flags = Vec::new();
    let mut ignored = Vec::new();
    for (setting, value) in layers.explicit() {
        if setting.is_tuning() {
            flags.push(format!("--{}={value}", setting.name));
        } else {
            ignored.push(setting.name);
        }
    }
    if !ignored.is_empty() {
        print_stderr(&format!("a temporary cluster ignores these settings: {}", ignored.join(", ")));
    }
    Ok(flags)
}

/// Gives the nodes free ports, which stay theirs until the sockets are dropped, also while a node restarts.
///
/// The kernel assigns a bound port to nobody else. A node can still bind it, because these sockets do not listen. They
/// have the wildcard address, because macOS lets only different addresses share a port.
fn reserve_ports(plan: &mut Plan) -> io::Result<Vec<TcpSocket>> {
    let mut sockets = Vec::new();
    for node in &mut plan.nodes {
        for port in [&mut node.client_port, &mut node.peer_port] {
            let socket = TcpSocket::new_v4()?;
            socket.set_reuseaddr(true)?;
            socket.bind((Ipv4Addr::UNSPECIFIED, 0).into())?;
            *port = socket.local_addr()?.port();
            sockets.push(socket);
        }
    }
    Ok(sockets)
}

fn command(plan: &Plan, program: &str, arguments: &[String]) -> Command {
    lograft_os::huge_pages::resume();
    let mut command = Command::new(program);
    command.args(arguments).env("LOGRAFT_URL", plan.url(&plan.nodes[0].client()));
    let endpoints: Vec<String> = plan.nodes.iter().map(|node| plan.endpoint(node)).collect();
    let TlsFiles { cacert, cert, key } = plan.client_tls();
    for prefix in ["LOGRAFT", "ETCDCTL"] {
        command.env(format!("{prefix}_ENDPOINTS"), endpoints.join(","));
        for (name, file) in [("CACERT", &cacert), ("CERT", &cert), ("KEY", &key)] {
            match file {
                Some(file) => command.env(format!("{prefix}_{name}"), file),
                // An inherited file belongs to another cluster.
                None => command.env_remove(format!("{prefix}_{name}")),
            };
        }
    }
    terminate_on_parent_exit(command.as_std_mut());
    command
}

/// Runs the command once the cluster is ready. Returns the exit code that a shell would report.
async fn run_command(
    mut command: Command,
    plan: &Plan,
    nodes: &mut Nodes,
    signals: &mut Signals,
) -> Result<i32, Failure> {
    loop {
        let event = tokio::select! {
            kind = signals.any() => return Ok(BY_SIGNAL + kind.as_raw_value()),
            Some(event) = nodes.happened.recv() => event,
        };
        if let Some((_, failure)) = failed_to_start(plan, &event) {
            return Err(failure);
        }
        match event {
            Event::Ready => break,
            Event::TimedOut(why) => return Err(Failure::error(why)),
            Event::Waiting(line) => print_stderr(&line),
            Event::Died { .. } => report_death(plan, &event),
            Event::Started { .. } | Event::PermanentlyRemoved { .. } | Event::Observed(_) => {}
        }
    }

    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            print_stderr(&format!("cannot run {}: {error}", command.as_std().get_program().display()));
            return Ok(if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE });
        }
    };
    let ended = loop {
        tokio::select! {
            ended = child.wait() => break ended,
            kind = signals.any() => pass_on(kind, &child),
            Some(event) = nodes.happened.recv() => report_death(plan, &event),
        }
    };
    let status = ended.map_err(|error| Failure::error(format!("cannot wait for the command: {error}")))?;
    Ok(status.code().unwrap_or_else(|| BY_SIGNAL + status.signal().unwrap_or_default()))
}

fn report_death(plan: &Plan, event: &Event) {
    if matches!(event, Event::Died { .. }) {
        describe(plan, event).lines().for_each(print_stderr);
    }
}

fn pass_on(kind: SignalKind, child: &Child) {
    // A terminal sends Ctrl-C to the command, too. A second one would interrupt the command's cleanup.
    let is_foreground = File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()));
    if kind == SignalKind::interrupt() && is_foreground {
        return;
    }
    let pid = child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
    if let (Some(pid), Some(signal)) = (pid, Signal::from_named_raw(kind.as_raw_value())) {
        // The command may have just exited.
        let _ = kill_process(pid, signal);
    }
}
