//! A cluster of real processes on loopback, each of which can be killed, frozen and restarted.

#![allow(dead_code, reason = "each test target uses only part of this module")]

pub(crate) mod balancer;
pub(crate) mod copy;
pub(crate) mod ports;
pub(crate) mod servers;
mod watchers;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lograft::config::{Layers, ServerConfig};
use lograft::proto::v1;
use lograft::proto::v1::cluster_client::ClusterClient;
use lograft::proto::v1::kv_client::KvClient;
use lograft::server::bootstrap_directory;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

pub(crate) use copy::Contents;
pub(crate) use ports::free_ports;
pub(crate) use watchers::Watchers;

/// After this time a test fails instead of hanging. No step takes this long, even on the slowest machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster of node processes, which are killed on drop.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    /// The nodes' directory, unless the caller owns it.
    _data: Option<tempfile::TempDir>,
}

/// A node's files and ports.
#[derive(Clone, Debug)]
pub(crate) struct NodeLayout {
    pub(crate) data_dir: PathBuf,
    /// The file that collects the node's log output across restarts.
    pub(crate) log_path: PathBuf,
    pub(crate) client_port: u16,
    /// The port on which the node listens for peers.
    pub(crate) peer_port: u16,
    /// The peer port that the node advertises. If it differs from `peer_port`, a proxy listens there.
    pub(crate) advertised_port: u16,
}

/// A node's files, ports and flags, and its process while it runs.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) client_port: u16,
    pub(crate) peer_port: u16,
    /// Flags in addition to those for the node's name, files and addresses.
    pub(crate) flags: Vec<String>,
    /// Whether the node's command line includes `--initial-cluster`.
    pub(crate) has_initial_cluster: bool,
    /// The number of starts, including the one in progress.
    pub(crate) start_count: Arc<AtomicU64>,
    log_path: PathBuf,
    members: String,
    process: Option<Child>,
}

impl Cluster {
    /// Starts this many nodes, and returns when they serve linearizable reads.
    pub(crate) async fn start(count: usize) -> Self {
        let mut cluster = Self::new(count);
        for node in &mut cluster.nodes {
            node.start();
        }
        cluster.ready().await;
        cluster
    }

    /// A cluster whose nodes are not started yet.
    pub(crate) fn new(count: usize) -> Self {
        let data = tempfile::tempdir().expect("a directory");
        let ports = free_ports(2 * count);
        let layouts = (0..count).map(|index| NodeLayout {
            data_dir: data.path().join(format!("n{}", index + 1)),
            log_path: data.path().join(format!("n{}.log", index + 1)),
            client_port: ports[2 * index],
            peer_port: ports[2 * index + 1],
            advertised_port: ports[2 * index + 1],
        });
        let Self { nodes, .. } = Self::with_layouts(layouts.collect());
        Self { nodes, _data: Some(data) }
    }

    /// Creates a cluster with these node layouts, n1 first, without starting it.
    pub(crate) fn with_layouts(layouts: Vec<NodeLayout>) -> Self {
        let members = layouts.iter().enumerate();
        let members: Vec<_> = members
            .map(|(at, layout)| format!("n{}=http://127.0.0.1:{}", at + 1, layout.advertised_port))
            .collect();
        let nodes = layouts.into_iter().enumerate().map(|(at, layout)| Node {
            name: format!("n{}", at + 1),
            data_dir: layout.data_dir,
            client_port: layout.client_port,
            peer_port: layout.peer_port,
            flags: Vec::new(),
            has_initial_cluster: true,
            start_count: Arc::default(),
            log_path: layout.log_path,
            members: members.join(","),
            process: None,
        });
        Self { nodes: nodes.collect(), _data: None }
    }

    /// Assigns new peer ports to the stopped nodes, and updates every node's `--initial-cluster`.
    pub(crate) fn move_peers(&mut self) {
        let ports = free_ports(self.nodes.len());
        let urls = self.nodes.iter().zip(&ports);
        let members: Vec<_> =
            urls.map(|(node, port)| format!("{}=http://127.0.0.1:{port}", node.name)).collect();
        for (node, port) in self.nodes.iter_mut().zip(ports) {
            (node.peer_port, node.members) = (port, members.join(","));
        }
    }

    /// Creates the data directories of all initial members, so that each starts without contacting the others.
    pub(crate) fn bootstrap(&self) {
        for node in &self.nodes {
            let settings: Vec<_> = node.arguments().iter().filter_map(|flag| setting(flag)).collect();
            let layers = Layers::merge(&settings, &|_| None, None).expect("these settings are valid");
            let config = ServerConfig::from_layers(&layers).expect("these settings are valid");
            bootstrap_directory(&config).expect("the directory is new");
        }
    }

    /// Waits until every running node serves linearizable reads.
    pub(crate) async fn ready(&self) {
        for node in self.nodes.iter().filter(|node| node.process.is_some()) {
            node.eventually_gets("ready", |_| true).await;
        }
    }

    /// Waits until a running node reports that it is the leader, and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        let begun = Instant::now();
        loop {
            for (index, node) in self.nodes.iter().enumerate() {
                if node.process.is_some()
                    && let Ok(status) = node.status().await
                    && status.role == "leader"
                    && node.kv().await.is_ok()
                {
                    return index;
                }
            }
            assert!(begun.elapsed() < TIMEOUT, "no leader was elected");
            pause().await;
        }
    }

    /// Writes through every node until each accepts a write. Only for tests that do not count writes.
    pub(crate) async fn heal(&self, key: &str, value: &str) {
        let begun = Instant::now();
        for node in &self.nodes {
            while let Err(error) = node.set(key, value).await {
                let passing = [Code::ResourceExhausted, Code::Unavailable];
                assert!(passing.contains(&error.code()), "{error}");
                assert!(begun.elapsed() < TIMEOUT, "{}: {error}", node.name);
                pause().await;
            }
        }
    }

    /// Waits until all nodes have applied the same index and show the same state hash.
    pub(crate) async fn converge(&self) {
        Self::agree(&self.nodes).await;
    }

    /// Waits until the given nodes have the same applied index and state hash.
    pub(crate) async fn agree(nodes: &[Node]) {
        let begun = Instant::now();
        loop {
            let mut seen = Vec::new();
            for node in nodes {
                seen.push(node.status().await.map(|status| (status.applied_index, status.state_hash)));
            }
            if seen.iter().all(|status| status.as_ref().ok() == seen[0].as_ref().ok() && status.is_ok()) {
                return;
            }
            assert!(begun.elapsed() < TIMEOUT, "the nodes do not converge: {seen:?}");
            pause().await;
        }
    }
}

/// Splits a flag such as `--name=n1` into the setting's name and value.
fn setting(flag: &str) -> Option<(String, String)> {
    let (name, value) = flag.strip_prefix("--")?.split_once('=')?;
    Some((name.to_owned(), value.to_owned()))
}

impl Node {
    /// The node's command-line arguments, without the program name.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let mut arguments = vec![
            "serve".to_owned(),
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--listen-client-urls=http://127.0.0.1:{}", self.client_port),
            format!("--listen-peer-urls=http://127.0.0.1:{}", self.peer_port),
        ];
        if self.has_initial_cluster {
            arguments.push(format!("--initial-cluster={}", self.members));
        }
        arguments.extend(self.flags.iter().cloned());
        arguments
    }

    /// Returns an unstarted duplicate of this node, with other ports and a copy of its data directory.
    pub(crate) fn copy(&self) -> Self {
        let data_dir = self.data_dir.with_extension("copy");
        copy_directory(&self.data_dir, &data_dir);
        let ports = free_ports(2);
        Self {
            name: self.name.clone(),
            log_path: data_dir.with_extension("copy.log"),
            data_dir,
            client_port: ports[0],
            peer_port: ports[1],
            flags: self.flags.clone(),
            has_initial_cluster: self.has_initial_cluster,
            start_count: Arc::default(),
            members: self.members.clone(),
            process: None,
        }
    }

    /// The file that collects the node's log output across restarts.
    pub(crate) fn log_path(&self) -> PathBuf {
        self.log_path.clone()
    }

    /// Starts the node's process.
    pub(crate) fn start(&mut self) {
        let mut command = Command::new(program());
        command.args(self.arguments());
        self.start_as(command);
    }

    /// Starts the node with a custom command.
    pub(crate) fn start_as(&mut self, mut command: Command) {
        assert!(self.process.is_none(), "the node already runs");
        let log =
            std::fs::OpenOptions::new().create(true).append(true).open(self.log_path()).expect("a log file");
        let stdout = log.try_clone().expect("a log file");
        self.start_count.fetch_add(1, Ordering::SeqCst);
        let process =
            command.stdin(Stdio::null()).stdout(stdout).stderr(log).spawn().expect("the node starts");
        self.process = Some(process);
    }

    /// Kills the node with SIGKILL, and waits for it to exit.
    pub(crate) fn kill(&mut self) {
        let mut process = self.process.take().expect("the node runs");
        process.kill().expect("the process can be killed");
        process.wait().expect("the process has exited");
    }

    /// Whether the test has started the node and not stopped it. The process may have exited on its own.
    pub(crate) fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// The exit status, if the node has exited on its own.
    pub(crate) fn try_wait(&mut self) -> Option<ExitStatus> {
        self.process.as_mut().and_then(|process| process.try_wait().expect("a child of this process"))
    }

    /// Starts the node with a limit of this many file descriptors.
    pub(crate) fn start_with_descriptors(&mut self, limit: u32) {
        let mut command = Command::new("sh");
        command.args(["-c", "ulimit -n \"$0\" && exec \"$@\""]).arg(limit.to_string());
        command.arg(program()).args(self.arguments());
        self.start_as(command);
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(self.process.as_ref().expect("the node runs"))
    }

    /// The node's resident anonymous memory (`RssAnon`), in bytes.
    pub(crate) fn anonymous_bytes(&self) -> u64 {
        let path = format!("/proc/{}/status", self.pid().as_raw_nonzero());
        let status = std::fs::read_to_string(path).expect("the node runs");
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("an RssAnon line");
        let kib: u64 = line.trim().trim_end_matches(" kB").parse().expect("a number");
        kib << 10
    }

    /// Sends SIGTERM and waits for the node to exit.
    pub(crate) fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        wait(self.process.take().expect("the node runs"))
    }

    /// Pauses the node with SIGSTOP.
    pub(crate) fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    /// Resumes the node with SIGCONT. Has no effect if it is not frozen.
    pub(crate) fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("the process can be signalled");
    }

    /// Waits for the node to exit.
    pub(crate) fn wait(&mut self) -> ExitStatus {
        wait(self.process.take().expect("the node runs"))
    }

    pub(crate) async fn channel(&self) -> Result<Channel, Status> {
        let url = format!("http://127.0.0.1:{}", self.client_port);
        let endpoint = Endpoint::from_shared(url).expect("a URL").connect_timeout(Duration::from_secs(1));
        endpoint.connect().await.map_err(|error| Status::unavailable(error.to_string()))
    }

    pub(crate) async fn kv(&self) -> Result<KvClient<Channel>, Status> {
        Ok(KvClient::new(self.channel().await?))
    }

    pub(crate) async fn status(&self) -> Result<v1::StatusResponse, Status> {
        let mut client = ClusterClient::new(self.channel().await?);
        Ok(client.status(v1::StatusRequest::default()).await?.into_inner())
    }

    pub(crate) async fn set(&self, key: &str, value: &str) -> Result<v1::SetResponse, Status> {
        Ok(self.kv().await?.set(set_request(key, value)).await?.into_inner())
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<v1::DeleteResponse, Status> {
        let request = v1::DeleteRequest { key: key.to_owned(), ..Default::default() };
        Ok(self.kv().await?.delete(request).await?.into_inner())
    }

    pub(crate) async fn get(&self, key: &str) -> Result<Option<String>, Status> {
        self.read(v1::GetRequest { key: key.to_owned(), ..Default::default() }).await
    }

    /// Reads from the node's local state, which may be stale.
    pub(crate) async fn get_serializable(&self, key: &str) -> Result<Option<String>, Status> {
        self.read(v1::GetRequest { key: key.to_owned(), serializable: true, ..Default::default() }).await
    }

    async fn read(&self, request: v1::GetRequest) -> Result<Option<String>, Status> {
        let answer = self.kv().await?.get(request).await?.into_inner();
        Ok(answer.kv.map(|kv| kv.value))
    }

    /// Lists all keys with this prefix. No client may be writing.
    pub(crate) async fn contents(&self, prefix: &str) -> Contents {
        let (begun, mut contents) = (Instant::now(), Contents::new());
        loop {
            let start_after = contents.last_key_value().map(|(key, _)| key.clone()).unwrap_or_default();
            let list = v1::ListRequest { prefix: prefix.to_owned(), start_after, ..Default::default() };
            let page = match self.kv().await {
                Ok(mut kv) => kv.list(list).await,
                Err(error) => Err(error),
            };
            match page.map(tonic::Response::into_inner) {
                Ok(page) => {
                    contents.extend(page.kvs.into_iter().map(|kv| (kv.key, (kv.value, kv.mod_revision))));
                    if !page.more {
                        return contents;
                    }
                }
                // On a busy machine a leader may be replaced without any fault.
                Err(error) => assert!(begun.elapsed() < TIMEOUT, "{}: {error}", self.name),
            }
        }
    }

    /// Sets a key, and retries until the write is acknowledged. Only for tests that do not count writes.
    pub(crate) async fn eventually_sets(&self, key: &str, value: &str) {
        let begun = Instant::now();
        while let Err(error) = self.set(key, value).await {
            // A new node closes its ports once, when it has become a member.
            let is_cut = std::error::Error::source(&error).is_some();
            assert!(is_cut || error.code() == Code::Unavailable, "{error}");
            assert!(begun.elapsed() < TIMEOUT, "{}: {error}", self.name);
            pause().await;
        }
    }

    /// Reads a key until its value satisfies `wanted`.
    pub(crate) async fn eventually_gets(&self, key: &str, wanted: impl Fn(Option<&str>) -> bool) {
        let begun = Instant::now();
        loop {
            let found = self.get(key).await;
            if found.as_ref().is_ok_and(|value| wanted(value.as_deref())) {
                return;
            }
            assert!(begun.elapsed() < TIMEOUT, "{}: {found:?}\n{}", self.name, self.log_tail());
            pause().await;
        }
    }

    /// Returns the node's status, retrying until it responds.
    pub(crate) async fn eventually_status(&self) -> v1::StatusResponse {
        let begun = Instant::now();
        loop {
            match self.status().await {
                Ok(status) => return status,
                Err(error) => {
                    assert!(begun.elapsed() < TIMEOUT, "{}: {error}\n{}", self.name, self.log_tail())
                }
            }
            pause().await;
        }
    }

    /// Runs `lograft doctor` with this node as its only endpoint. Returns the exit code and the findings.
    pub(crate) fn doctor(&self) -> (i32, String) {
        let (code, findings, _) = run(&["doctor", "--endpoints", &format!("127.0.0.1:{}", self.client_port)]);
        (code, findings)
    }

    /// Returns the lines of the node's log that contain `needle`.
    pub(crate) fn logged(&self, needle: &str) -> Vec<String> {
        let log = std::fs::read_to_string(self.log_path()).unwrap_or_default();
        log.lines().filter(|line| line.contains(needle)).map(str::to_owned).collect()
    }

    /// Waits until the node's log contains `needle`.
    pub(crate) async fn eventually_logs(&self, needle: &str) {
        let begun = Instant::now();
        while self.logged(needle).is_empty() {
            assert!(begun.elapsed() < TIMEOUT, "{}: no line with {needle:?}\n{}", self.name, self.log_tail());
            pause().await;
        }
    }

    pub(crate) fn log_tail(&self) -> String {
        let log = std::fs::read_to_string(self.log_path()).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // The process may already have exited.
            let _ = process.kill();
            let _ = process.wait();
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
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub(crate) fn set_request(key: &str, value: &str) -> v1::SetRequest {
    v1::SetRequest { key: key.to_owned(), value: value.to_owned(), ..Default::default() }
}

/// Copies a data directory, which has no subdirectories, to a path that does not exist yet.
pub(crate) fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir(to).expect("a new directory");
    for file in std::fs::read_dir(from).expect("a data directory") {
        let file = file.expect("an entry");
        std::fs::copy(file.path(), to.join(file.file_name())).expect("a copy");
    }
}

/// The program: the one that was built with the tests, unless LOGRAFT names another one.
pub(crate) fn program() -> &'static str {
    static PROGRAM: OnceLock<String> = OnceLock::new();
    PROGRAM
        .get_or_init(|| std::env::var("LOGRAFT").unwrap_or_else(|_| env!("CARGO_BIN_EXE_lograft").to_owned()))
}

/// Sleeps for one polling interval.
pub(crate) async fn pause() {
    tokio::time::sleep(Duration::from_millis(20)).await;
}

/// Runs the program with these arguments. Returns its exit code, stdout and stderr.
pub(crate) fn run(arguments: &[&str]) -> (i32, String, String) {
    let output = Command::new(program()).args(arguments).output().expect("the program runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (output.status.code().expect("the program exits"), text(output.stdout), text(output.stderr))
}

/// The segment files of a data directory, oldest first.
pub(crate) fn segments(data_dir: &Path) -> Vec<PathBuf> {
    let listed = std::fs::read_dir(data_dir).expect("a data directory");
    let mut paths: Vec<_> = listed.map(|entry| entry.expect("an entry").path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    paths.sort();
    paths
}
