//! Runs a seed, and minimizes the faults of a failing one.

#![expect(clippy::disallowed_types, reason = "each seed has a process of its own")]

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use lograft_fuzz_helpers::chance::Chance;
use lograft_types::marks::{self, Mark};
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, NETWORK, ONE_MACHINE};
use crate::faults::Fault;
use crate::network::Profile;
use crate::trace::{Lines, Trace};
use crate::{
    Violation, auth, backup, certificates, deployments, identity, keys, lifecycle, liveness, locks, majority,
    neighbors, proxy, recovery, rejoin, rollout, schemas, services, takeover,
};

/// Real time after which a seed counts as hung. A seed normally takes seconds.
const SEED_TIMEOUT: Duration = Duration::from_secs(600);

/// What the clients and the operators of a cluster do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Workload {
    /// Clusters bootstrap, grow, lose disks and power, and are restored
    Lifecycle,
    /// Clients write, read and watch a few keys through all nodes
    Keys,
    /// Clients contend for one lock and are paused at random
    Locks,
    /// A user's permissions and tokens are revoked and restored
    Auth,
    /// Nodes and clients use TLS while the CA is rotated
    Certificates,
    /// Leaders are lost, and a successor must serve within a small bound
    Failover,
    /// Brief losses, short pauses and slow links must cause no election
    Stability,
    /// Uploads of the continuous backup fail, and are restored all the same
    Backup,
    /// Members take over from etcd, which has left different logs and a corrupt database
    Takeover,
    /// A cluster is lost, and recovered from the directories of a majority
    Recover,
    /// Members start with corrupt files, and repair them
    Repair,
    /// A majority bootstraps a new or restored cluster, and the others start later
    Majority,
    /// Old members return, copies run, majorities are wiped, and disks come from different moments
    Identity,
    /// Disks are wiped, unmounted and cloned, and members return without an operator
    Rejoin,
    /// Each member is wiped or restarted as soon as the previous one is ready
    Rollout,
    /// Services keep a registration, a mirror and a wait for a lock through long outages
    Services,
    /// Instances are replaced, restored and cut off, and mirrors must keep those that run
    Deployments,
    /// A heavy tenant overloads the cluster, and a quiet one must keep its latency and its lease
    Neighbors,
    /// Writers at all members race under a schema that changes, and no revision may violate it
    Schemas,
    /// Members call each other through proxies that share and replace their connections
    Proxy,
}

impl Workload {
    /// All workloads.
    pub const ALL: [Self; 20] = [
        Self::Lifecycle,
        Self::Keys,
        Self::Locks,
        Self::Auth,
        Self::Certificates,
        Self::Failover,
        Self::Stability,
        Self::Backup,
        Self::Takeover,
        Self::Recover,
        Self::Repair,
        Self::Majority,
        Self::Identity,
        Self::Rejoin,
        Self::Rollout,
        Self::Services,
        Self::Deployments,
        Self::Neighbors,
        Self::Schemas,
        Self::Proxy,
    ];

    /// The workload's name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lifecycle => "lifecycle",
            Self::Keys => "keys",
            Self::Locks => "locks",
            Self::Auth => "auth",
            Self::Certificates => "certificates",
            Self::Failover => "failover",
            Self::Stability => "stability",
            Self::Backup => "backup",
            Self::Takeover => "takeover",
            Self::Recover => "recover",
            Self::Repair => "repair",
            Self::Majority => "majority",
            Self::Identity => "identity",
            Self::Rejoin => "rejoin",
            Self::Rollout => "rollout",
            Self::Services => "services",
            Self::Deployments => "deployments",
            Self::Neighbors => "neighbors",
            Self::Schemas => "schemas",
            Self::Proxy => "proxy",
        }
    }

    /// Runs the workload. Returns the number of responses verified.
    fn run(self, cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
        match self {
            Self::Lifecycle => lifecycle::run(cluster, chance),
            Self::Keys => keys::run(cluster, chance),
            Self::Locks => locks::run(cluster, chance),
            Self::Auth => auth::run(cluster, chance),
            Self::Certificates => certificates::run(cluster, chance),
            Self::Failover => liveness::failover(cluster, chance),
            Self::Stability => liveness::stability(cluster, chance),
            Self::Backup => backup::run(cluster, chance),
            Self::Takeover => takeover::run(cluster, chance),
            Self::Recover => recovery::recover(cluster, chance),
            Self::Repair => recovery::repair(cluster, chance),
            Self::Majority => majority::run(cluster, chance),
            Self::Identity => identity::run(cluster, chance),
            Self::Rejoin => rejoin::run(cluster, chance),
            Self::Rollout => rollout::run(cluster, chance),
            Self::Services => services::run(cluster, chance),
            Self::Deployments => deployments::run(cluster, chance),
            Self::Neighbors => neighbors::run(cluster, chance),
            Self::Schemas => schemas::run(cluster, chance),
            Self::Proxy => proxy::run(cluster, chance),
        }
    }
}

/// Everything that determines a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scenario {
    /// The workload to run.
    pub workload: Workload,
    /// The seed for all random choices.
    pub seed: u64,
    /// The numbers of the faults to inject, starting at 1; `None` injects all.
    pub faults: Option<BTreeSet<u64>>,
}

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The violated invariant, if any.
    pub violation: Option<String>,
    /// A hash of the execution, identical for every run of a scenario.
    pub hash: u64,
    /// The simulated time in milliseconds.
    pub ms: u64,
    /// The number of responses verified.
    pub verified: u64,
    /// The number of injected faults of each kind.
    pub faults: BTreeMap<Fault, u64>,
    /// The number of faults scheduled, including skipped ones.
    pub due: u64,
    /// The coverage marks that were hit.
    pub marks: BTreeSet<String>,
}

impl Scenario {
    /// Runs the scenario in this process. Returns its result and the log of all nodes.
    ///
    /// Only the first run in a process is reproducible, because tokio seeds its generators from a process-wide counter.
    /// [`Self::play_in_subprocess`] avoids that.
    pub fn play(&self) -> (Summary, String) {
        let lines = Lines::default();
        let Self { workload, seed, faults } = self.clone();
        let log = lines.clone();
        let run = move || {
            let uses_tokens = matches!(workload, Workload::Auth | Workload::Neighbors);
            let network = if uses_tokens { ONE_MACHINE } else { NETWORK };
            let mut cluster = Cluster::new(seed, Trace::new(log), network);
            if network != ONE_MACHINE {
                cluster.set_profile(Profile::draw(&mut Chance::new(seed, 6)));
            }
            cluster.faults.only = faults;
            // A panic in a detached task is a violation too.
            let verdict = cluster.verdict.clone();
            std::panic::set_hook(Box::new(move |panic| verdict.violate(panic.to_string())));
            let played =
                catch_unwind(AssertUnwindSafe(|| workload.run(&mut cluster, &mut Chance::new(seed, 5))));
            let verified =
                cluster.verdict.check().and_then(|()| played.expect("the hook has seen each panic"));
            let reached = Mark::ALL.iter().zip(marks::take()).filter(|(_, times)| *times > 0);
            let summary = Summary {
                hash: cluster.simulation.hash(),
                ms: u64::try_from(cluster.simulation.now().as_millis()).unwrap_or(u64::MAX),
                verified: verified.clone().unwrap_or(0),
                violation: verified.err().map(|violation| violation.0),
                faults: cluster.faults.struck.clone(),
                due: cluster.faults.due,
                marks: reached.map(|(mark, _)| format!("{mark:?}")).collect(),
            };
            // Leak the cluster: the process is about to exit, and node shutdown is not part of the run.
            std::mem::forget(cluster);
            summary
        };
        // Use a new thread: a simulation replaces its thread's clock permanently, and needs a larger stack.
        let (sender, ended) = mpsc::channel();
        thread::Builder::new()
            .stack_size(16 << 20)
            .spawn(move || drop(sender.send(run())))
            .expect("the system can start a thread");
        let endless = |_| Summary {
            violation: Some("the run hung: a task never yields or is blocked forever".to_owned()),
            ..Summary::default()
        };
        (ended.recv_timeout(SEED_TIMEOUT).unwrap_or_else(endless), lines.text())
    }

    /// Runs the scenario in a new process.
    pub fn play_in_subprocess(&self) -> Summary {
        let program = std::env::current_exe().expect("the current executable has a path");
        let output = Command::new(program)
            .args(self.arguments())
            .arg("--json")
            .output()
            .expect("the system can start a process");
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
            let printed = String::from_utf8_lossy(&output.stderr);
            Summary {
                violation: Some(format!("the seed's process exited: {}: {printed}", output.status)),
                ..Summary::default()
            }
        })
    }

    /// The `lograft-server-sim` arguments that replay the scenario.
    pub fn arguments(&self) -> Vec<String> {
        let mut arguments = vec![self.workload.name().to_owned(), "--play".to_owned(), self.seed.to_string()];
        if let Some(faults) = &self.faults {
            arguments.push("--faults".to_owned());
            arguments.extend(faults.iter().map(u64::to_string));
        }
        arguments
    }

    /// Drops as many of the `due` faults as possible while the scenario still `fails`: all, halves, quarters, and so
    /// on.
    #[must_use]
    pub fn shortened(&self, due: u64, mut fails: impl FnMut(&Self) -> bool) -> Self {
        let with = |faults: &[u64]| Self { faults: Some(faults.iter().copied().collect()), ..self.clone() };
        let mut kept: Vec<u64> = (1..=due).collect();
        let mut part = kept.len();
        while part > 0 {
            let mut at = 0;
            while at < kept.len() {
                let fewer = [&kept[..at], kept.get(at + part..).unwrap_or_default()].concat();
                if fails(&with(&fewer)) {
                    kept = fewer;
                } else {
                    at += part;
                }
            }
            part /= 2;
        }
        with(&kept)
    }
}
