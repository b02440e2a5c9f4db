//! Tests that processes are kept running, with shell scripts in place of nodes.

use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;

use rustix::process::{Pid, Signal, kill_process};

use super::*;
use crate::cli::command_line::ClusterArgs;

struct Kept {
    happened: mpsc::Receiver<Event>,
    stop: watch::Sender<Stop>,
    supervisor: tokio::task::JoinHandle<()>,
    _dir: TempDir,
}

/// Keeps a script running as if it were a node.
fn keep(script: &str, restart_after: Option<Duration>) -> Kept {
    let dir = tempfile::tempdir().unwrap();
    let executable = dir.path().join("node.sh");
    // Let another process write the script. If this one wrote it, a child that another test is about to start could
    // still hold it open for writing, and the kernel would refuse to run it.
    let copied = std::process::Command::new("/bin/sh")
        .args(["-c", "printf '#!/bin/sh\\n%s\\n' \"$1\" > \"$2\"", "sh", script])
        .arg(&executable)
        .status();
    assert!(copied.unwrap().success());
    std::fs::set_permissions(&executable, std::fs::Permissions::from_mode(0o700)).unwrap();
    let data_dir = dir.path().join("n1.lograft");
    std::fs::create_dir(&data_dir).unwrap();
    std::fs::write(data_dir.join("meta.json"), "").unwrap();
    let plan = Plan::new(&ClusterArgs {
        nodes: 1,
        tls: false,
        data_dir: dir.path().to_owned(),
        temporary: false,
        no_restart: false,
        base_client_port: None,
        serve_flags: Vec::new(),
    });
    let (events, happened) = mpsc::channel(64);
    let (stop, stopping) = watch::channel(Stop::No);
    let supervisor = NodeSupervisor {
        plan: Arc::new(plan.unwrap()),
        node: 0,
        executable,
        restart_after,
        events,
        stop: stopping,
    };
    Kept { happened, stop, supervisor: tokio::spawn(supervisor.run()), _dir: dir }
}

impl Kept {
    async fn started(&mut self) -> (u32, bool) {
        match self.happened.recv().await {
            Some(Event::Started { pid, again, .. }) => (pid, again),
            other => panic!("not started: {other:?}"),
        }
    }

    async fn died(&mut self) -> (String, bool, Vec<String>) {
        match self.happened.recv().await {
            Some(Event::Died { reason, by_itself, last_lines, .. }) => (reason, by_itself, last_lines),
            other => panic!("not died: {other:?}"),
        }
    }

    fn data_dir(&self) -> PathBuf {
        self._dir.path().join("n1.lograft")
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn the_stdin_pipe_to_a_node_stays_open() {
    let mut kept = keep("echo ready; exec cat", None);
    let (pid, _) = kept.started().await;
    let log = kept._dir.path().join("n1.log");
    while last_lines(&log, 0) != ["ready"] {
        tokio::task::yield_now().await;
    }
    let pipe = std::fs::read_link(format!("/proc/{pid}/fd/0")).unwrap();
    assert!(pipe.to_string_lossy().starts_with("pipe:"), "{pipe:?}");
    let mine = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
    let held = mine.filter_map(|entry| std::fs::read_link(entry.path()).ok()).any(|link| link == pipe);
    assert!(held, "this process holds the other end");
    kept.stop.send_replace(Stop::Graceful);
    kept.supervisor.await.unwrap();
}

#[tokio::test]
async fn a_node_that_is_killed_is_reported_and_started_again() {
    let mut kept = keep("exec cat", Some(Duration::from_millis(1)));
    let (first, again) = kept.started().await;
    assert!(!again);
    kill_process(Pid::from_raw(first.cast_signed()).unwrap(), Signal::KILL).unwrap();
    let (reason, by_itself, _) = kept.died().await;
    assert_eq!(reason, "was killed by signal 9 (SIGKILL)");
    assert!(!by_itself);
    let (second, again) = kept.started().await;
    assert!(again && second != first);
    kept.stop.send_replace(Stop::Graceful);
    kept.supervisor.await.unwrap();
}

#[tokio::test]
async fn a_node_that_exits_is_reported_with_its_last_lines_and_restarts_are_optional() {
    let mut kept = keep("echo one; echo two >&2; exit 3", None);
    kept.started().await;
    let (reason, by_itself, last_lines) = kept.died().await;
    assert_eq!(reason, "exited with code 3");
    assert!(by_itself);
    assert_eq!(last_lines, ["one", "two"]);
    kept.supervisor.await.unwrap();
    assert!(kept.happened.recv().await.is_none());
}

#[tokio::test]
async fn a_node_that_cannot_be_started_is_reported() {
    let mut kept = keep("exit 0", None);
    // Remove the script before the supervisor task first runs.
    std::fs::remove_file(kept._dir.path().join("node.sh")).unwrap();
    let (reason, _, _) = kept.died().await;
    assert!(reason.contains("could not be started"), "{reason}");
}

#[tokio::test]
async fn a_crash_looping_node_is_restarted_with_backoff() {
    let mut kept = keep("exit 3", Some(Duration::from_millis(1)));
    let mut pauses = Vec::new();
    for _ in 0..6 {
        kept.started().await;
        match kept.happened.recv().await {
            Some(Event::Died { again_in: Some(pause), .. }) => pauses.push(pause.as_millis()),
            other => panic!("not died: {other:?}"),
        }
    }
    assert_eq!(pauses, [1, 2, 4, 8, 16, 32]);
    kept.stop.send_replace(Stop::Graceful);
    kept.supervisor.await.unwrap();
}

#[tokio::test]
async fn a_node_that_stops_permanently_is_restarted_only_if_its_directory_was_deleted() {
    let mut kept = keep("exit 6", Some(Duration::from_millis(1)));
    kept.started().await;
    assert_eq!(kept.happened.recv().await, Some(Event::PermanentlyRemoved { node: 0 }));

    let mut kept = keep("exit 6", Some(Duration::from_millis(1)));
    std::fs::remove_dir_all(kept.data_dir()).unwrap();
    kept.started().await;
    kept.died().await;
    kept.started().await;
    kept.stop.send_replace(Stop::Graceful);
    kept.supervisor.await.unwrap();
}

#[tokio::test]
async fn a_node_that_does_not_stop_gracefully_is_killed_at_the_second_request() {
    // The line comes after the trap is set, so from then on a SIGTERM does nothing.
    let mut kept = keep("trap '' TERM; echo ready; while :; do sleep 1; done", None);
    let (pid, _) = kept.started().await;
    let log = kept._dir.path().join("n1.log");
    while last_lines(&log, 0) != ["ready"] {
        tokio::task::yield_now().await;
    }
    kept.stop.send_replace(Stop::Graceful);
    tokio::task::yield_now().await;
    let pid = Pid::from_raw(pid.cast_signed()).unwrap();
    assert!(rustix::process::test_kill_process(pid).is_ok());
    kept.stop.send_replace(Stop::Immediate);
    kept.supervisor.await.unwrap();
    assert!(rustix::process::test_kill_process(pid).is_err(), "the process was killed and reaped");
}

#[test]
fn an_exit_status_is_described_readably() {
    // The wait status of the operating system: a signal in the low bits, an exit code above them.
    assert_eq!(describe(ExitStatus::from_raw(9)), "was killed by signal 9 (SIGKILL)");
    assert_eq!(describe(ExitStatus::from_raw(34)), "was killed by signal 34");
    assert_eq!(describe(ExitStatus::from_raw(3 << 8)), "exited with code 3");
    assert_eq!(describe(ExitStatus::from_raw(0)), "stopped (exit code 0)");
}
