//! The duties of process 1 in a container, which inherits every orphan and must reap it.
//!
//! Reaping any child would take the exit status of the [watchdog](super::watchdog) and of the health checks from their
//! owners. Process 1 therefore runs the subcommand in a second process, and does nothing else.

use std::env;
use std::fs::File;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::ExitStatus;

use lograft_os::process::own_program;
use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, wait};
use rustix::termios::tcsetpgrp;
use tokio::signal::unix::{SignalKind, signal};

use super::supervised::{PASSED, Relay, exit_like};
use crate::cli::exit::Failure;
use crate::cli::subcommands::run_to_completion;

/// Runs a subcommand that supervises a command, as a child if this is process 1.
pub fn run_supervisor(subcommand: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    if std::process::id() == 1 { run_to_completion(reap()) } else { run_to_completion(subcommand) }
}

async fn reap() -> Result<(), Failure> {
    let failed = |error| Failure::error(format!("cannot act as process 1: {error}"));
    let mut relay = Relay::listen(PASSED.into_iter().chain([Signal::TERM, Signal::INT, Signal::HUP]))?;
    let mut exits = signal(SignalKind::child()).map_err(failed)?;
    let child = own_program().args(env::args_os().skip(1)).process_group(0).spawn().map_err(failed)?;
    let group = Pid::from_child(&child);
    // The terminal's signals go only to the child, so that none arrives twice.
    if let Ok(terminal) = File::open("/dev/tty") {
        let _ = tcsetpgrp(terminal, group);
    }

    loop {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            // There is no shell that could continue the group after Ctrl-Z.
            if pid == group && status.stopped() {
                let _ = kill_process_group(group, Signal::CONT);
            } else if pid == group {
                return exit_like(ExitStatus::from_raw(status.as_raw()));
            }
        }
        tokio::select! {
            _ = exits.recv() => {}
            never = relay.run(child.id(), &[]) => match never {},
        }
    }
}
