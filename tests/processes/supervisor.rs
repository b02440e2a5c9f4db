//! `lograft cluster` lets a member rejoin that has lost its directory, and never shares its own directory
//! with another `lograft cluster`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use lograft_harness::process::{program, run};
use lograft_harness::{TIMEOUT, free_row, pause, until};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

/// A running `lograft cluster`. Dropping it kills the supervisor, and its nodes exit with it.
pub(super) struct Supervisor {
    process: Child,
    pub(super) base: u16,
    output: PathBuf,
    pub(super) dir: PathBuf,
}

impl Supervisor {
    fn start(dir: &Path, base: u16) -> Self {
        Self::start_with(dir, base, &[])
    }

    /// Starts `lograft cluster` with additional flags.
    pub(super) fn start_with(dir: &Path, base: u16, flags: &[&str]) -> Self {
        let output = dir.with_extension("out");
        let out = fs::File::create(&output).expect("a file");
        let errors = out.try_clone().expect("a file");
        let process = Command::new(program())
            .args(arguments(dir, base))
            .args(flags)
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(errors)
            .spawn()
            .expect("the cluster starts");
        Self { process, base, output, dir: dir.to_owned() }
    }

    /// Waits for an output line that contains this text, skipping the first `seen` lines.
    pub(super) async fn wait_for_log(&self, text: &str, seen: usize) -> String {
        let begun = Instant::now();
        loop {
            let output = self.output();
            if let Some(line) = output.lines().skip(seen).find(|line| line.contains(text)) {
                return line.to_owned();
            }
            assert!(begun.elapsed() < TIMEOUT, "no output line contains {text:?}:\n{output}");
            pause().await;
        }
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.output).expect("text")
    }

    pub(super) fn data_dir(&self, node: usize) -> PathBuf {
        self.dir.join(format!("n{node}.lograft"))
    }

    fn set(&self, node: u16, key: &str) -> (i32, String, String) {
        run(&["set", key, "v", "--endpoints", &format!("127.0.0.1:{}", self.base + 2 * (node - 1))])
    }

    /// Kills the node whose start this line reports.
    pub(super) fn kill(line: &str) {
        let pid = line.split("pid ").nth(1).and_then(|rest| rest.split(',').next()).expect("a pid");
        let pid = Pid::from_raw(pid.parse().expect("a number")).expect("a pid");
        kill_process(pid, Signal::KILL).expect("the node runs");
    }

    pub(super) async fn stop(&mut self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).expect("the process runs");
        let begun = Instant::now();
        while self.process.try_wait().expect("a child of this process").is_none() {
            assert!(begun.elapsed() < TIMEOUT, "the supervisor did not exit:\n{}", self.output());
            pause().await;
        }
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn arguments(dir: &Path, base: u16) -> Vec<String> {
    let args =
        ["cluster", "--base-client-port", &base.to_string(), "--data-dir", dir.to_str().expect("text")];
    args.map(str::to_owned).to_vec()
}

/// Returns the first of six consecutive free ports, enough for three nodes.
pub(super) fn six_ports() -> u16 {
    free_row(6)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_directory_is_deleted_rejoins() {
    let data = tempfile::tempdir().expect("a directory");
    let mut cluster = Supervisor::start(&data.path().join("data"), six_ports());
    cluster.wait_for_log("the cluster is ready", 0).await;
    cluster.wait_for_log(&format!("The web console is at http://127.0.0.1:{}/ui/", cluster.base), 0).await;
    assert_eq!(cluster.set(1, "a").0, 0);

    Supervisor::kill(&cluster.wait_for_log("n2 started: pid", 0).await);
    fs::rename(cluster.data_dir(2), data.path().join("moved")).expect("a data directory");
    cluster.wait_for_log("n2 restarted: pid", 0).await;
    until("n2 serves again", async || cluster.set(2, "b").0 == 0).await;
    cluster.stop().await;

    let mut cluster = Supervisor::start(&cluster.dir.clone(), cluster.base);
    cluster.wait_for_log("the cluster is ready", 0).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_cluster_on_the_same_directory_is_refused() {
    let data = tempfile::tempdir().expect("a directory");
    let mut cluster = Supervisor::start(&data.path().join("data"), six_ports());
    cluster.wait_for_log("the cluster is ready", 0).await;
    let second = arguments(&cluster.dir, six_ports());
    let (code, output, errors) = run(&second.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!((code, output.as_str()), (1, ""), "{errors}");
    for part in ["another `lograft cluster` uses", "--data-dir", "nothing was started"] {
        assert!(errors.contains(part), "{errors}");
    }
    assert_eq!(cluster.set(1, "a").0, 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_waits_to_rejoin_is_reported_and_not_flooded() {
    let data = tempfile::tempdir().expect("a directory");
    let mut cluster = Supervisor::start(&data.path().join("data"), six_ports());
    cluster.wait_for_log("the cluster is ready", 0).await;
    cluster.stop().await;
    for node in [2, 3] {
        fs::remove_dir_all(cluster.data_dir(node)).expect("a data directory");
    }

    let mut cluster = Supervisor::start(&cluster.dir.clone(), cluster.base);
    cluster.wait_for_log("rejoining: ", 0).await;
    // By the next report, the node has rejected more polls than it allows on one connection.
    cluster.wait_for_log("rejoining: ", cluster.output().lines().count()).await;
    cluster.stop().await;
    let log = fs::read_to_string(cluster.dir.join("n3.log")).expect("a log");
    assert!(!log.contains("throttling connection"), "{log}");
}
