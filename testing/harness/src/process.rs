//! Nodes that run as child processes, so that they can be killed, frozen and restarted. They are killed on drop.

use std::env;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use lograft_proto::v1::kv_client::KvClient;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use crate::cluster::{self, Runner};
use crate::ports::url;
use crate::{POLL_INTERVAL, TIMEOUT, Wait, free_ports};

/// A cluster of child processes.
pub type Cluster = cluster::Cluster<Process>;

/// A node that runs as a child process.
pub type Node = cluster::Node<Process>;

/// Runs a node as a child process.
#[derive(Default)]
pub struct Process {
    child: Option<Child>,
    start_count: Arc<AtomicU64>,
}

impl Runner for Process {
    fn is_started(&self) -> bool {
        self.child.is_some()
    }

    fn shared_channel(&self) -> Option<Channel> {
        None
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // The process may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Cluster {
    /// Starts this many nodes, and returns when they serve linearizable reads.
    pub async fn start(count: usize) -> Self {
        Self::new(count).started().await
    }

    /// Starts all nodes, and returns when they serve linearizable reads.
    pub async fn started(mut self) -> Self {
        for node in &mut self.nodes {
            node.start();
        }
        self.ready().await;
        self
    }
}

impl Node {
    /// Returns an unstarted duplicate of this node, with other ports and a copy of its data directory.
    pub fn copy(&self) -> Self {
        let data_dir = self.data_dir.with_extension("copy");
        copy_directory(&self.data_dir, &data_dir);
        let ports = free_ports(2);
        Self {
            name: self.name.clone(),
            log_path: data_dir.with_extension("copy.log"),
            data_dir,
            client_port: ports[0],
            peer_port: ports[1],
            proxy_port: None,
            flags: self.flags.clone(),
            has_initial_cluster: self.has_initial_cluster,
            client_threads: self.client_threads,
            members: self.members.clone(),
            runner: Process::default(),
        }
    }

    /// Starts the node's process.
    pub fn start(&mut self) {
        let mut command = command();
        command.args(self.arguments());
        self.start_as(command);
    }

    /// Starts the node's process with `lograft etcd`.
    pub fn start_as_etcd(&mut self) {
        let mut command = command();
        command.arg("etcd").args(self.etcd_arguments());
        self.start_as(command);
    }

    /// The arguments with which etcd runs in place of this node.
    pub fn etcd_arguments(&self) -> Vec<String> {
        let mut arguments = self.arguments().split_off(1);
        arguments.push(format!("--advertise-client-urls={}", url(self.client_port)));
        arguments.push(format!("--initial-advertise-peer-urls={}", self.peer_url()));
        arguments
    }

    /// A counter of the node's starts, including the one in progress.
    pub fn start_count(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.runner.start_count)
    }

    /// Starts the node with a custom command.
    pub fn start_as(&mut self, mut command: Command) {
        assert!(self.runner.child.is_none(), "the node already runs");
        let log =
            std::fs::OpenOptions::new().create(true).append(true).open(self.log_path()).expect("a log file");
        let stdout = log.try_clone().expect("a log file");
        // Unlike a flag, the variable also works with `lograft etcd`, and older releases ignore it.
        command.env("LOGRAFT_CLIENT_THREADS", self.client_threads);
        self.runner.start_count.fetch_add(1, Ordering::SeqCst);
        let process =
            command.stdin(Stdio::null()).stdout(stdout).stderr(log).spawn().expect("the node starts");
        self.runner.child = Some(process);
    }

    /// Kills the node with SIGKILL, and waits for it to exit.
    pub fn kill(&mut self) {
        let mut process = self.runner.child.take().expect("the node runs");
        process.kill().expect("the process can be killed");
        process.wait().expect("the process has exited");
    }

    /// The exit status, if the node has exited on its own.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        self.runner.child.as_mut().and_then(|process| process.try_wait().expect("a child of this process"))
    }

    /// Starts the node with a limit of this many file descriptors.
    pub fn start_with_descriptors(&mut self, limit: u32) {
        let mut command = Command::new("sh");
        command.args(["-c", "ulimit -n \"$0\" && exec \"$@\""]).arg(limit.to_string());
        command.arg(program()).args(self.arguments());
        self.start_as(command);
    }

    /// The id of the node's process.
    pub fn pid(&self) -> Pid {
        Pid::from_child(self.runner.child.as_ref().expect("the node runs"))
    }

    /// The node's resident anonymous memory (`RssAnon`), in bytes.
    pub fn anonymous_bytes(&self) -> u64 {
        let path = format!("/proc/{}/status", self.pid().as_raw_nonzero());
        let status = std::fs::read_to_string(path).expect("the node runs");
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("an RssAnon line");
        let kib: u64 = line.trim().trim_end_matches(" kB").parse().expect("a number");
        kib << 10
    }

    /// Sends SIGTERM and waits for the node to exit.
    pub fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        wait(self.runner.child.take().expect("the node runs"))
    }

    /// Pauses the node with SIGSTOP.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    /// Resumes the node with SIGCONT. Has no effect if it is not frozen.
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends a signal to the node's process.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("the process can be signalled");
    }

    /// Waits for the node to exit.
    pub fn wait(&mut self) -> ExitStatus {
        wait(self.runner.child.take().expect("the node runs"))
    }

    /// Returns a client of the Kv service, on a new connection.
    pub async fn kv(&self) -> Result<KvClient<Channel>, Status> {
        Ok(KvClient::new(self.channel().await?))
    }

    /// Runs `lograft doctor` with this node as its only endpoint. Returns the exit code and the findings.
    pub fn doctor(&self) -> (i32, String) {
        let (code, findings, _) = run(&["doctor", "--endpoints", &self.endpoint()]);
        (code, findings)
    }

    /// Returns the lines of the node's log that contain `needle`.
    pub fn logged(&self, needle: &str) -> Vec<String> {
        let log = std::fs::read_to_string(self.log_path()).unwrap_or_default();
        log.lines().filter(|line| line.contains(needle)).map(str::to_owned).collect()
    }

    /// Waits until the node's log contains `needle`.
    pub async fn eventually_logs(&self, needle: &str) {
        let wait = Wait::begin();
        while self.logged(needle).is_empty() {
            wait.pause(|| format!("{}: no line with {needle:?}\n{}", self.name, self.log_tail())).await;
        }
    }
}

fn wait(mut process: Child) -> ExitStatus {
    let begun = Instant::now();
    loop {
        if let Some(status) = process.try_wait().expect("a child of this process") {
            return status;
        }
        if begun.elapsed() > TIMEOUT {
            let _ = process.kill();
            panic!("the process did not exit in time");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Copies a data directory to a path that does not exist yet.
pub fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir(to).expect("a new directory");
    for file in std::fs::read_dir(from).expect("a data directory") {
        let file = file.expect("an entry");
        let copy = to.join(file.file_name());
        if file.path().is_dir() {
            copy_directory(&file.path(), &copy);
        } else {
            std::fs::copy(file.path(), copy).expect("a copy");
        }
    }
}

/// The program: the one that was built with the tests, unless LOGRAFT names another one.
pub fn program() -> &'static str {
    static PROGRAM: LazyLock<String> = LazyLock::new(|| {
        env::var("LOGRAFT").or_else(|_| env::var("CARGO_BIN_EXE_lograft")).unwrap_or_else(|_| {
            // The test was started without Cargo, from target/PROFILE/deps.
            let test = env::current_exe().expect("the current executable has a path");
            test.with_file_name("../lograft").display().to_string()
        })
    });
    &PROGRAM
}

/// Returns a command for the program. It does not inherit the settings that the user has exported for a real cluster.
pub fn command() -> Command {
    let mut command = Command::new(program());
    for (name, _) in env::vars_os() {
        if ["LOGRAFT_", "ETCD_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command
}

/// Runs the program with these arguments. Returns its exit code, stdout and stderr.
pub fn run(arguments: &[&str]) -> (i32, String, String) {
    let output = command().args(arguments).output().expect("the program runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (output.status.code().expect("the program exits"), text(output.stdout), text(output.stderr))
}
