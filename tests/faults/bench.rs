//! The test bench: a multi-process cluster with fault-injecting peer links, and the checks that follow each round.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use lograft_harness::cluster::NodeLayout;
use lograft_harness::process::{Cluster, Node};
use lograft_harness::{Watchers, free_ports};

use crate::faults::check::{Verdict, check};
use crate::faults::history::{Clock, Operation};
use crate::faults::links::Links;
use crate::faults::snapshots::{Files, Snapshots};
use crate::faults::sweep::sweep;
use crate::faults::workload::LASTING;

/// The maximum number of log lines printed for a node's panic.
const MAX_PANIC_LINES: usize = 40;

/// A cluster, its links, and its directory.
pub(crate) struct Bench {
    pub(crate) snapshots: Snapshots,
    /// Watch clients that stay active through all faults.
    pub(crate) watchers: Watchers,
    // Field order matters: the processes are killed before their directory is removed.
    pub(crate) cluster: Cluster,
    pub(crate) links: Links,
    pub(crate) clock: Clock,
    /// All operations of clients since the start.
    pub(crate) history: Vec<Operation>,
    /// The reports of corruption that nodes have logged while their disks had no power.
    pub(crate) excused_reports: Vec<String>,
    kept: Kept,
}

/// What a node logs when it finds a file corrupt or unreadable.
pub(crate) const CORRUPTION_REPORT: &str = "detected corruption";

/// Directories and logs: removed on success, kept on a panic.
struct Kept(Option<tempfile::TempDir>);

impl Kept {
    fn path(&self) -> &Path {
        self.0.as_ref().expect("the directory exists until the end").path()
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(directory) = self.0.take()
        {
            eprintln!(
                "data directories, logs of the nodes and the history are kept in {}",
                directory.keep().display()
            );
        }
    }
}

impl Bench {
    /// Starts this many nodes in temporary directories, and waits until they serve requests.
    pub(crate) async fn start(nodes: usize) -> Self {
        let directory = tempfile::Builder::new().prefix("lograft-faults-").tempdir().expect("a directory");
        let data_dirs = (0..nodes).map(|node| directory.path().join(format!("n{}", node + 1))).collect();
        // Use the smallest allowed segments, so that logs roll over during faults.
        let flags = ["--max-segment-bytes=128KiB", "--max-value-bytes=16KiB"];
        Self::start_in(directory, data_dirs, &flags).await
    }

    /// Starts a node in each of these directories, which need not exist yet, with these flags, and returns
    /// when they serve. Logs go to `directory`, which is removed unless the test panics.
    pub(crate) async fn start_in(
        directory: tempfile::TempDir,
        data_dirs: Vec<PathBuf>,
        flags: &[&str],
    ) -> Self {
        let kept = Kept(Some(directory));
        let logs = kept.path().to_owned();
        let ports = free_ports(2 * data_dirs.len());
        let (client_ports, peer_ports) = ports.split_at(data_dirs.len());
        let links = Links::start(peer_ports).await;
        let locations = data_dirs.into_iter().enumerate().map(|(at, data_dir)| NodeLayout {
            data_dir,
            log_path: logs.join(format!("n{}.log", at + 1)),
            client_port: client_ports[at],
            peer_port: peer_ports[at],
            advertised_port: links.ports[at],
        });
        let mut cluster = Cluster::with_layouts(locations.collect());
        for node in &mut cluster.nodes {
            node.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        }
        cluster.bootstrap();
        cluster.nodes.iter_mut().for_each(Node::start);
        cluster.ready().await;
        let snapshots = Snapshots::start(&cluster);
        let watchers = Watchers::start(&cluster, &["", LASTING, "r"]);
        let clock = Clock::start();
        let history = Vec::new();
        Self { snapshots, watchers, cluster, links, clock, history, excused_reports: Vec::new(), kept }
    }

    /// Counts the snapshots that the nodes have logged as written or installed.
    pub(crate) fn files(&self) -> Files {
        Files::count(&self.cluster)
    }

    /// The directory of the logs and, after a failure, of the history.
    pub(crate) fn directory(&self) -> &Path {
        self.kept.path()
    }

    /// Opens all links, thaws frozen nodes and starts those that were killed; returns when all of them serve.
    /// Clients may keep working meanwhile.
    pub(crate) async fn heal(&mut self) {
        self.links.heal();
        for node in &mut self.cluster.nodes {
            let ended = node.try_wait();
            assert!(ended.is_none(), "{} exited unexpectedly: {ended:?}\n{}", node.name, node.log_tail());
            if node.is_started() { node.thaw() } else { node.start() }
        }
        self.cluster.ready().await;
    }

    /// Waits for the nodes to converge, reads a workload's keys back through every node, and checks its history. No
    /// client may be writing.
    pub(crate) async fn settle(&mut self, name: &str, mut operations: Vec<Operation>) -> Verdict {
        self.cluster.converge().await;
        self.assert_no_panics_or_repairs();
        self.watchers.agree(&self.cluster.nodes[0]).await;
        let prefix = format!("{name}/");
        let read = self.read_back(&prefix, &operations).await;
        operations.extend(read);
        let (own, lasting): (Vec<_>, Vec<_>) =
            operations.into_iter().partition(|operation| operation.key.starts_with(&prefix));
        let verdict = check(&own);
        self.history.extend(own);
        self.history.extend(lasting);
        verdict
    }

    /// Reads all keys back, and checks the history of the whole run.
    pub(crate) async fn conclude(&mut self) -> Verdict {
        self.cluster.converge().await;
        self.assert_no_panics_or_repairs();
        let read = self.read_back("", &self.history).await;
        self.history.extend(read);
        check(&self.history)
    }

    /// Searches the logs for panics: a node that panicked may have been killed before its exit was noticed.
    fn assert_no_panics_or_repairs(&self) {
        for node in &self.cluster.nodes {
            let log = std::fs::read_to_string(node.log_path()).expect("a log");
            let panic = log.lines().skip_while(|line| !line.contains("panicked at")).take(MAX_PANIC_LINES);
            let panic: Vec<_> = panic.collect();
            assert!(panic.is_empty(), "{} panicked:\n{}", node.name, panic.join("\n"));
            let mut reports = node.logged(CORRUPTION_REPORT);
            reports.retain(|report| !self.excused_reports.contains(report));
            assert_eq!(reports, [""; 0], "no fault corrupts data");
        }
    }

    async fn read_back(&self, prefix: &str, operations: &[Operation]) -> Vec<Operation> {
        let asked_for: BTreeSet<&str> = operations.iter().map(|operation| operation.key.as_str()).collect();
        let mut read = Vec::new();
        for node in 0..self.cluster.nodes.len() {
            read.extend(sweep(&self.cluster, node, prefix, &asked_for, self.clock).await);
        }
        read
    }
}
