//! Three nodes under load, each on its own file system, with clients whose histories are checked.

use lograft::proto::v1;

use super::disks::{Directory, FileSystem, LoopDisk};
use crate::faults::bench::{Bench, CORRUPTION_REPORT};
use crate::faults::check::{Kind, Verdict};
use crate::faults::history::Operation;
use crate::faults::snapshots::Files;
use crate::faults::workload::{Plan, Workload};

/// The smallest segments that hold the largest value, so the log rolls over often and soon hits a full disk.
pub(crate) const SMALL_SEGMENTS: &str = "--max-segment-bytes=256KiB";
/// Segments that hold several seconds of client writes. A log's first two segments are smaller, so fill those first.
pub(crate) const LARGE_SEGMENTS: &str = "--max-segment-bytes=4MiB";
/// The value size limit of all nodes, chosen so that a value fits in a segment.
const LARGEST_VALUE: &str = "--max-value-bytes=64KiB";
/// The largest value these nodes accept.
pub(crate) const LARGEST_VALUE_BYTES: usize = 64 << 10;

/// The metadata key for the outcome of a refused write.
pub(crate) const OUTCOME: &str = "lograft-outcome";

/// A key for large values, which use up the space preallocated for the log.
pub(crate) const FILLER: &str = "own/filler";
/// A key that is set once.
pub(crate) const KEPT: &str = "own/kept";
/// A key that is written repeatedly, to probe whether writes succeed.
pub(crate) const PROBE_KEY: &str = "own/pulse";
/// The keys that the rounds themselves write.
const OWN_KEYS: [&str; 3] = [FILLER, KEPT, PROBE_KEY];

const CLIENTS: usize = 16;
/// The number of operations that each node must serve before a round ends, to show that it has recovered.
const AFTER: u64 = 50;

/// A cluster and its disks: node `i` uses `disks[i]`.
pub(crate) struct Machines {
    // Field order matters: kill the processes, then unmount their disks, then remove the directory.
    pub(crate) bench: Bench,
    pub(crate) disks: Vec<LoopDisk>,
    _directory: Directory,
    seed: u64,
    workloads: u64,
}

/// The totals of a run.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// Operations that were answered, or whose outcome is unknown.
    pub(crate) operations: usize,
    pub(crate) acknowledged: usize,
    pub(crate) unknown: usize,
    pub(crate) histories: usize,
    pub(crate) files: Files,
}

impl Tally {
    pub(crate) fn add(&mut self, other: &Self) {
        self.files.add(other.files);
        self.operations += other.operations;
        self.acknowledged += other.acknowledged;
        self.unknown += other.unknown;
        self.histories += other.histories;
    }
}

impl Machines {
    /// Creates a disk for each node, starts the nodes, and waits until they serve requests.
    pub(crate) async fn start(kinds: &[FileSystem], segments: &str, seed: u64) -> Self {
        let directory = Directory::make();
        // A data directory is a file system's root.
        let data_dirs: Vec<_> =
            (1..=kinds.len()).map(|node| directory.path().join(format!("n{node}"))).collect();
        let disks = kinds.iter().zip(&data_dirs).map(|(kind, data_dir)| LoopDisk::make(*kind, data_dir));
        let disks = disks.collect();
        // The nodes' log output goes to the host's disk, where it survives power cuts.
        let logs = tempfile::Builder::new().prefix("lograft-power-logs-").tempdir().expect("a directory");
        let bench = Bench::start_in(logs, data_dirs, &[segments, LARGEST_VALUE]).await;
        Self { bench, disks, _directory: directory, seed, workloads: 0 }
    }

    /// Starts clients. Each workload has its own keys.
    pub(crate) fn work(&mut self) -> (String, Workload) {
        let name = format!("w{:03}", self.workloads);
        let seed = self.seed.wrapping_mul(1000).wrapping_add(self.workloads);
        self.workloads += 1;
        let plan = Plan { name: name.clone(), clients: CLIENTS, seed, clock: self.bench.clock };
        let workload = Workload::start(&self.bench.cluster, &plan);
        (name, workload)
    }

    /// Waits until every node serves the workload, stops it, waits for the nodes to converge, and checks the history.
    pub(crate) async fn settle(&mut self, (name, workload): (String, Workload)) -> Tally {
        workload.is_taken_by_all(AFTER).await;
        let operations = workload.stop().await;
        let count =
            |which: fn(&Operation) -> bool| operations.iter().filter(|operation| which(operation)).count();
        let mut tally = Tally {
            operations: count(Operation::counts),
            acknowledged: count(Operation::is_acknowledged_write),
            unknown: count(Operation::is_unknown),
            histories: 0,
            files: Files::default(),
        };
        let verdict = self.bench.settle(&name, operations).await;
        tally.histories = verdict.histories;
        self.verify(&name, &verdict);
        tally
    }

    /// Reads all keys back, and checks the history of all rounds on these machines.
    pub(crate) async fn conclude(mut self) -> Tally {
        // Delete the keys that the test wrote directly: they are in no history, so the checker would report their
        // values.
        for key in OWN_KEYS {
            let mut client = self.bench.cluster.nodes[0].kv().await.expect("a connection");
            let request = v1::DeleteRequest { key: key.to_owned(), ..Default::default() };
            client.delete(request).await.expect("the delete succeeds");
        }
        let verdict = self.bench.conclude().await;
        self.verify("the whole run", &verdict);
        Tally { histories: verdict.histories, files: self.bench.files(), ..Tally::default() }
    }

    fn verify(&self, what: &str, verdict: &Verdict) {
        if verdict.violations.is_empty() {
            return;
        }
        let history: String = self.bench.history.iter().map(|operation| format!("{operation}\n")).collect();
        std::fs::write(self.bench.directory().join("history.txt"), history).expect("space for the history");
        for violation in &verdict.violations {
            eprintln!("{:?}: {}", violation.kind, violation.text);
        }
        panic!(
            "LOGRAFT_POWER_SEED={}, {what}: {} lost, {} not linearizable, {} violations in total; the first on key {}",
            self.seed,
            verdict.count(Kind::Lost),
            verdict.count(Kind::NotLinearizable),
            verdict.violations.len(),
            verdict.violations[0].key,
        );
    }

    /// Cuts the power of these machines simultaneously: shuts down their disks, then kills their processes.
    pub(crate) fn cut_power(&mut self, victims: &[usize]) {
        let reports = |bench: &Bench| -> Vec<String> {
            victims.iter().flat_map(|victim| bench.cluster.nodes[*victim].logged(CORRUPTION_REPORT)).collect()
        };
        let earlier = reports(&self.bench);
        std::thread::scope(|scope| {
            for victim in victims {
                let disk = &self.disks[*victim];
                scope.spawn(|| disk.cut_power());
            }
        });
        // The nodes briefly outlive their disks, on purpose: writes in that window are not durable, so they must not be
        // acknowledged.
        victims.iter().for_each(|victim| self.bench.cluster.nodes[*victim].kill());

        // A node that checks its files in that window cannot read them.
        let mut meanwhile = reports(&self.bench);
        meanwhile.retain(|report| !earlier.contains(report));
        self.bench.excused_reports.extend(meanwhile);
    }

    /// Restores the power: the journals are replayed and the nodes start.
    pub(crate) fn restore_power(&mut self, victims: &[usize]) {
        for victim in victims {
            self.disks[*victim].remount();
            self.bench.cluster.nodes[*victim].start();
        }
    }

    /// Returns the index of the leader, and the indexes of the followers.
    pub(crate) async fn roles(&self) -> (usize, Vec<usize>) {
        let leader = self.bench.cluster.leader().await;
        (leader, (0..self.disks.len()).filter(|index| *index != leader).collect())
    }

    /// The status of each node.
    pub(crate) async fn statuses(&self) -> Vec<v1::StatusResponse> {
        let mut statuses = Vec::new();
        for node in &self.bench.cluster.nodes {
            let status = node.status().await;
            statuses.push(status.unwrap_or_else(|error| panic!("{}: no status: {error}", node.name)));
        }
        statuses
    }

    /// The terms of all nodes.
    pub(crate) async fn terms(&self) -> Vec<u64> {
        self.statuses().await.iter().map(|status| status.header.expect("a header").term).collect()
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.bench.cluster.nodes {
                eprintln!("--- last lines of {}:\n{}", node.name, node.log_tail());
            }
        }
        // A process that waits for a frozen disk cannot be killed.
        self.disks.iter().for_each(LoopDisk::let_go);
    }
}
