//! Finds and signals all processes that a command has started, in whichever process group or session they are.
//!
//! On Linux, the command's parent adopts the orphans among them, so that they all stay its descendants. Elsewhere, an
//! orphan is found only if it is in the command's process group, or was seen before its parent exited.
//!
//! Caveats: a process of another user cannot be signaled without privileges. Without `/proc`, only the command and
//! its process group are found.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, getpgid, kill_process, kill_process_group, test_kill_process_group,
    waitid,
};

use crate::platform;

/// A row of the process table. The ids are those of the table, which may belong to an outer PID namespace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Process {
    pub(crate) id: i32,
    pub(crate) parent: i32,
    /// The id by which this process can signal it.
    pub(crate) pid: Pid,
}

/// The descendants of this process, except those that it had when the job was created.
#[derive(Debug)]
pub struct Job {
    adopts_orphans: bool,
    outsiders: BTreeSet<i32>,
    /// The command's process group, if it has its own.
    group: Option<Pid>,
    /// The command, until it is reaped.
    command: Option<Pid>,
    /// Where orphans are not adopted: the processes that the last search has found.
    seen: BTreeSet<i32>,
    is_command_terminated: bool,
}

impl Job {
    /// Call this before the command starts. With `adopt_orphans`, this process must reap them, or exit soon.
    pub fn new(adopt_orphans: bool) -> Self {
        let mut job = Self {
            adopts_orphans: adopt_orphans && platform::adopt_orphans(),
            outsiders: BTreeSet::new(),
            group: None,
            command: None,
            seen: BTreeSet::new(),
            is_command_terminated: false,
        };
        // A process inherits the children of a shell that has run it with `exec`.
        if has_children() {
            job.outsiders = job.search().iter().map(|process| process.id).collect();
            job.seen.clear();
        }
        job
    }

    /// Records that the command has started.
    pub fn started(&mut self, command: Pid, has_own_group: bool) {
        self.command = Some(command);
        self.group = has_own_group.then_some(command);
    }

    /// Records that the command was reaped, so that another process may get its id.
    pub fn reaped(&mut self) {
        self.command = None;
    }

    /// Sends SIGTERM to the command and, if it has one, its process group. Only the first call does that, because many
    /// programs take a second SIGTERM as an order to skip their cleanup.
    pub fn terminate_command(&mut self) {
        if self.is_command_terminated {
            return;
        }
        self.is_command_terminated = true;
        if !self.adopts_orphans {
            // The signal may turn the command's children into orphans.
            self.search();
        }
        self.signal_command(Signal::TERM);
    }

    /// Sends SIGTERM to the processes that [`Self::terminate_command`] does not reach, and then calls that.
    pub fn terminate(&mut self) {
        // The search comes first, so that it finds no process that a signal handler has started to clean up.
        let mut others = self.processes();
        others.retain(|pid| match self.group {
            Some(group) => getpgid(Some(*pid)) != Ok(group),
            None => self.command != Some(*pid),
        });
        self.terminate_command();
        signal_each(&others, Signal::TERM);
    }

    /// Sends SIGKILL to all processes. One may have forked meanwhile, so repeat this until the job is empty.
    pub fn kill(&mut self) {
        if self.adopts_orphans {
            // The search takes a while on a busy machine.
            self.signal_command(Signal::KILL);
        }
        let processes = self.processes();
        self.signal_command(Signal::KILL);
        signal_each(&processes, Signal::KILL);
    }

    /// Whether all processes have exited, and those that are children of this process were reaped.
    pub fn is_empty(&mut self) -> bool {
        if self.adopts_orphans && self.outsiders.is_empty() {
            return !has_children();
        }
        self.search().is_empty() && self.command.is_none() && self.live_group().is_none()
    }

    /// The processes of the job, as far as they can be found.
    pub fn processes(&mut self) -> Vec<Pid> {
        self.search().iter().map(|process| process.pid).collect()
    }

    fn signal_command(&mut self, signal: Signal) {
        // Signaling fails harmlessly if the processes have just exited.
        if let Some(group) = self.live_group() {
            let _ = kill_process_group(group, signal);
        } else if let Some(command) = self.command {
            let _ = kill_process(command, signal);
        }
    }

    /// Forgets a group once it is empty, because another process may then get its id.
    fn live_group(&mut self) -> Option<Pid> {
        self.group = self.group.filter(|group| test_kill_process_group(*group).is_ok());
        self.group
    }

    fn search(&mut self) -> Vec<Process> {
        let seen = take(&mut self.seen);
        let mut found = Vec::new();
        let mut children: BTreeMap<i32, Vec<Process>> = BTreeMap::new();
        let Some((own_id, table)) = platform::processes() else { return found };
        for process in table.into_iter().filter(|process| !self.outsiders.contains(&process.id)) {
            if process.parent == own_id || seen.contains(&process.id) {
                found.push(process);
            } else {
                children.entry(process.parent).or_default().push(process);
            }
        }

        let mut next = 0;
        while let Some(parent) = found.get(next) {
            found.extend(children.remove(&parent.id).unwrap_or_default());
            next += 1;
        }
        if !self.adopts_orphans {
            self.seen = found.iter().map(|process| process.id).collect();
        }
        found
    }
}

fn has_children() -> bool {
    waitid(WaitId::All, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT).is_ok()
}

fn signal_each(processes: &[Pid], signal: Signal) {
    for process in processes {
        // The process may have just exited, or belong to another user.
        let _ = kill_process(*process, signal);
    }
}
