//! A simulated cluster: starts and stops nodes as an operator would.

mod invariants;

use std::collections::BTreeMap;
use std::mem::swap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_actor::{ActorEnd, NodeHandle, RequestOptions};
use lograft_client::{Options, RawClient, TlsFiles};
use lograft_config::{Layers, ServerConfig};
use lograft_fuzz_helpers::chance::Chance;
use lograft_kv::Command;
use lograft_mem_os::MemOs;
use lograft_node::config::settings::NodeSettings;
use lograft_node::{ClientRequest, HaltReason, Tuning};
use lograft_server::server::{KeptLock, Server, StartError, serve_observed};
use lograft_storage::{Directory, LOCK_FILE};
use lograft_types::level;
use tokio::sync::oneshot;

use self::invariants::{Seen, look};
use crate::faults::{Fault, Faults};
use crate::network::Profile;
use crate::proxy::sidecar::{self, Sidecar};
use crate::simulation::{MachineId, Simulation, Task, data_dir};
use crate::trace::Trace;
use crate::{RECOVERY, Verdict, Violation, get_request, locked, require, retry};

/// Delay before a failed node is restarted, in milliseconds.
const RESTART_MS: u64 = 2_000;
/// Tombstone retention in milliseconds, short enough that watches are forced to reset.
pub const TOMBSTONE_AGE_MS: u64 = 2_000;
/// Part of the error message that a disk returns after a power cut.
pub const DISK_STOPPED: &str = "disk has stopped";
/// The client port of every node.
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// The first two octets of every machine's IP address.
pub const NETWORK: [u8; 2] = [10, 0];
/// The address prefix of a loopback cluster, where tokens need no TLS and nodes wait less long for each other.
pub const ONE_MACHINE: [u8; 2] = [127, 0];

/// The nodes of a simulated cluster and the machines that run their clients.
#[derive(Debug)]
pub struct Cluster {
    /// The simulation that runs all machines.
    pub simulation: Simulation,
    /// The nodes. Methods identify a node by its index here.
    pub nodes: Vec<Node>,
    /// The machines that run clients. Clients share the first one unless they need their own.
    pub client_machines: Vec<MachineId>,
    network: [u8; 2],
    /// The log settings of each node, set low so that little data causes new segments and snapshots.
    pub settings: NodeSettings,
    /// The constants of each node, set low so that little data is needed to reach them.
    pub tuning: Tuning,
    /// The limit of the history that each node proposes when it starts; `None` keeps the default, which no run fills.
    pub history_limit_bytes: Option<u64>,
    /// The clients' TLS files, if all ports use TLS.
    pub tls: Option<TlsFiles>,
    /// The proxy at each node's peer URL, if there is one. Must be set before the nodes are listed.
    pub sidecar: Option<Sidecar>,
    /// The faults injected so far.
    pub faults: Faults,
    /// Collects invariant violations from all tasks.
    pub verdict: Verdict,
    seen: Arc<Mutex<Seen>>,
    chance: Chance,
}

/// A node's configuration and process state.
#[derive(Debug)]
pub struct Node {
    /// The member name, such as `n1`.
    pub name: String,
    /// The machine that the node runs on.
    pub machine: MachineId,
    /// The node's startup flags, other than its name, data directory and ports.
    pub flags: BTreeMap<&'static str, String>,
    /// How the node's last process exited, unless it was killed.
    pub last_end: Option<End>,
    /// The peer port for the node's next start.
    pub peer_port: u16,
    /// The feature level that the node's binary supports at its next start.
    pub feature_level: u32,
    /// The data directory for the node's next start, on its own disk.
    pub data_dir: PathBuf,
    /// The directory of etcd's log, if the node starts as `lograft etcd`.
    pub etcd_wal_dir: Option<PathBuf>,
    pub(crate) address: IpAddr,
    dns_name: String,
    running: Option<Running>,
    starts_at: Option<Duration>,
}

struct Running {
    stop: Option<oneshot::Sender<()>>,
    task: Task<End>,
}

impl std::fmt::Debug for Running {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Running")
    }
}

/// How a node's process exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The node shut down on request.
    Stopped,
    /// The node must not be restarted with this data directory.
    GoneForGood(String),
    /// A peer has reported that the cluster has continued with other data.
    Dismissed(String),
    /// The node failed and may be restarted.
    Failed(String),
}

fn address([first, second]: [u8; 2], kind: u8, number: u8) -> IpAddr {
    IpAddr::from([first, second, kind, number])
}

fn dns_name(node: &str) -> String {
    format!("{node}.test")
}

/// Runs a server from startup to exit.
async fn serve(
    name: String,
    config: ServerConfig,
    history_limit_bytes: Option<u64>,
    stopped: oneshot::Receiver<()>,
    seen: Arc<Mutex<Seen>>,
) -> End {
    let stop = Box::pin(async {
        // Dropping the sender also requests a shutdown.
        let _ = stopped.await;
    });
    let on_serving = {
        let name = name.clone();
        let seen = Arc::clone(&seen);
        let feature_level = config.feature_level;
        move |server: &Server| {
            tokio::spawn(look(name.clone(), server.handle().clone(), feature_level, Arc::clone(&seen)));
            if let Some(limit_bytes) = history_limit_bytes {
                tokio::spawn(limit_history(server.handle().clone(), limit_bytes));
            }
        }
    };
    let end = match serve_observed(config, stop, KeptLock::default(), Box::new(on_serving)).await {
        Ok(end) => end,
        Err(error) => {
            let is_final = matches!(&error, StartError::DataDir(error) if error.is_permanent());
            return if is_final {
                End::GoneForGood(error.to_string())
            } else {
                End::Failed(error.to_string())
            };
        }
    };
    match end {
        ActorEnd::ShutDown | ActorEnd::Replaced => End::Stopped,
        ActorEnd::Removed(index) => End::GoneForGood(format!("removed by entry {index}")),
        ActorEnd::Halted(reason @ (HaltReason::Outdated { .. } | HaltReason::Displaced(_))) => {
            End::GoneForGood(reason.to_string())
        }
        ActorEnd::Halted(HaltReason::Dismissed(why)) if locked(&seen).dismissible.contains(&name) => {
            End::Dismissed(why)
        }
        ActorEnd::Corrupt(reason) if locked(&seen).corrupted.contains(&name) => {
            End::Failed(reason.to_string())
        }
        // The node lost power in this very step.
        ActorEnd::Halted(reason) | ActorEnd::Corrupt(reason) if reason.to_string().contains(DISK_STOPPED) => {
            End::Failed(reason.to_string())
        }
        ActorEnd::Halted(reason) | ActorEnd::Corrupt(reason) => {
            // The simulation has no disk errors or Byzantine peers, so any other halt is a bug.
            locked(&seen).verdict.violate(format!("{name} has halted: {reason}"));
            End::Failed(reason.to_string())
        }
    }
}

/// Sets the limit of the history. Bypasses the API, whose minimum is too large for a short run to reach.
async fn limit_history(node: NodeHandle, limit_bytes: u64) {
    let request = ClientRequest::Write(Command::LimitHistory { limit_bytes });
    retry(|| node.request(request.clone(), RequestOptions::default())).await;
}

impl Cluster {
    /// Creates a cluster with one client machine and no nodes. `network` is the prefix of all IP addresses.
    pub fn new(seed: u64, trace: Trace, network: [u8; 2]) -> Self {
        let mut simulation = Simulation::new(seed, trace);
        let clients = simulation.add_machine("clients", address(network, 1, 1));
        drop(simulation.start(clients, async {}));
        let mut chance = Chance::new(seed, 4);
        let settings =
            NodeSettings { max_segment_bytes: 128 << 10, snapshot_count: 40, ..NodeSettings::default() };
        let tuning = Tuning {
            min_snapshot_bytes: 2 << 10,
            request_margin_ms: 2_000,
            tombstone_retention_ms: TOMBSTONE_AGE_MS,
            long_entry_keys: chance.pick(&[2, 5_000]),
            entry_cache_bytes: chance.pick(&[1 << 10, 1 << 20]),
            watch_response_bytes: chance.pick(&[1, 200, 64 << 10]),
            ..Tuning::default()
        };
        let verdict = Verdict::default();
        let seen = Arc::new(Mutex::new(Seen::new(verdict.clone())));
        let nodes = Vec::new();
        let client_machines = vec![clients];
        let faults = Faults::default();
        Self {
            simulation,
            nodes,
            client_machines,
            network,
            settings,
            tuning,
            history_limit_bytes: None,
            tls: None,
            sidecar: None,
            faults,
            verdict,
            seen,
            chance,
        }
    }

    /// The properties of the network.
    pub fn profile(&self) -> Profile {
        self.simulation.network().profile()
    }

    /// Replaces the default network profile. Must be called before any node is added.
    pub fn set_profile(&mut self, profile: Profile) {
        tracing::info!(?profile, "the network");
        self.simulation.network().set_profile(profile);
    }

    /// Adds a node that does not run yet.
    pub fn add_node(&mut self) -> usize {
        let number = u8::try_from(self.nodes.len() + 1).expect("there are fewer than 256 machines");
        let name = format!("n{number}");
        let address = address(self.network, 0, number);
        let machine = self.simulation.add_machine(&name, address);
        self.simulation.network().add_node(dns_name(&name), address);
        let flags = BTreeMap::from([("bcrypt-cost", "4".to_owned())]);
        let peer_port = PEER_PORT;
        // A node that is added after an upgrade runs the new version.
        let feature_level = self.nodes.last().map_or(level::CURRENT, |node| node.feature_level);
        self.nodes.push(Node {
            data_dir: data_dir(&name),
            etcd_wal_dir: None,
            dns_name: dns_name(&name),
            name,
            machine,
            flags,
            last_end: None,
            peer_port,
            feature_level,
            address,
            running: None,
            starts_at: None,
        });
        self.nodes.len() - 1
    }

    /// Adds a node with the member name, the flags and a copy of the files of `original`. It does not run yet.
    pub fn clone_node(&mut self, original: usize) -> usize {
        let clone = self.add_node();
        let mut flags = self.nodes[original].flags.clone();
        flags.remove("initial-cluster");
        flags.insert("name", self.nodes[original].name.clone());
        self.nodes[clone].flags = flags;

        let [from, to] = [original, clone].map(|node| self.data_dir(node));
        for name in Directory::data_files(&from).expect("the disk works") {
            let contents = self.simulation.disk(&from).contents(&from.join(&name)).expect("the file exists");
            self.simulation.disk(&to).put(&to.join(name), contents);
        }
        self.simulation.disk(&to).put(&to.join(LOCK_FILE), Vec::new());
        self.expect_other_cluster(&[clone]);
        clone
    }

    /// Moves each of two stopped nodes, with its disk, to the other's machine.
    pub fn swap_hosts(&mut self, first: usize, second: usize) {
        let [first, second] = self.nodes.get_disjoint_mut([first, second]).expect("the nodes differ");
        swap(&mut first.machine, &mut second.machine);
        swap(&mut first.address, &mut second.address);
        swap(&mut first.dns_name, &mut second.dns_name);
    }

    /// Makes a new node start as `lograft etcd`.
    pub fn run_as_etcd(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        node.data_dir.push("member");
        node.etcd_wal_dir = Some(node.data_dir.join("wal"));
    }

    /// The indexes of all nodes.
    pub fn all(&self) -> Vec<usize> {
        (0..self.nodes.len()).collect()
    }

    /// Starts `count` nodes that bootstrap a cluster together.
    pub fn bootstrap(&mut self, count: usize) -> Vec<usize> {
        let nodes: Vec<usize> = (0..count).map(|_| self.add_node()).collect();
        self.list_members(&nodes);
        self.recover();
        nodes
    }

    /// Configures `nodes` as the initial members of a cluster.
    pub fn list_members(&mut self, nodes: &[usize]) {
        let listed = self.listed(nodes);
        for &at in nodes {
            let flags = &mut self.nodes[at].flags;
            flags.retain(|flag, _| !flag.starts_with("initial-"));
            flags.insert("initial-cluster", listed.clone());
        }
    }

    /// Formats `nodes` as an `--initial-cluster` value.
    pub fn listed(&self, nodes: &[usize]) -> String {
        let listed = nodes.iter().map(|&at| format!("{}={}", self.nodes[at].name, self.peer_url(at)));
        listed.collect::<Vec<_>>().join(",")
    }

    /// The URL at which peers reach a node.
    pub fn peer_url(&self, node: usize) -> String {
        let Node { dns_name, address, peer_port, .. } = &self.nodes[node];
        let host = if self.profile().dns_delay.is_some() { dns_name.clone() } else { address.to_string() };
        let port = if self.sidecar.is_some() { sidecar::PORT } else { *peer_port };
        format!("{}://{host}:{port}", self.scheme())
    }

    /// The address on which a node listens for peers.
    pub fn peer_address(&self, node: usize) -> SocketAddr {
        SocketAddr::new(self.nodes[node].address, self.nodes[node].peer_port)
    }

    /// Where clients reach a node, as `HOST:PORT`.
    pub fn endpoint(&self, node: usize) -> String {
        format!("{}:{CLIENT_PORT}", self.nodes[node].address)
    }

    /// The client endpoints of all nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.all().into_iter().map(|node| self.endpoint(node)).collect()
    }

    fn client_url(&self, node: usize) -> String {
        format!("{}://{}", self.scheme(), self.endpoint(node))
    }

    fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Runs a client on a machine of its own.
    pub fn spawn_on_own_machine(&mut self, task: impl Future<Output = ()> + Send + 'static) -> MachineId {
        let number = u8::try_from(self.client_machines.len()).expect("there are fewer than 256 machines");
        let machine =
            self.simulation.add_machine(&format!("client{number}"), address(self.network, 2, number));
        self.client_machines.push(machine);
        self.simulation.start(machine, task);
        machine
    }

    /// Adds a machine whose process the caller starts and kills. It has its own address, or that of the shared client
    /// machine: then it must not lose power.
    pub fn add_second_client_machine(&mut self, name: &str, shares_address: bool) -> MachineId {
        self.simulation.add_machine(name, address(self.network, 1, if shares_address { 1 } else { 2 }))
    }

    /// Spawns a task on the shared client machine.
    pub fn spawn<T: Send + 'static>(&mut self, task: impl Future<Output = T> + Send + 'static) -> Task<T> {
        self.simulation.spawn(self.client_machines[0], task)
    }

    /// Options for a client that tries `nodes` in the given order.
    pub fn options(&self, nodes: &[usize]) -> Options {
        let endpoints = nodes.iter().map(|node| self.client_url(*node)).collect();
        Options { endpoints, tls: self.tls.clone().unwrap_or_default(), ..Options::default() }
    }

    /// Creates a client that tries `nodes` in the given order.
    pub fn client(&self, nodes: &[usize]) -> RawClient {
        RawClient::new(&self.options(nodes)).expect("the endpoints are valid")
    }

    /// The settings of a node.
    pub fn config(&self, node: usize) -> ServerConfig {
        let own = [
            ("name", self.nodes[node].name.clone()),
            ("data-dir", self.data_dir(node).display().to_string()),
            ("listen-client-urls", self.client_url(node)),
            ("listen-peer-urls", format!("{}://{}", self.scheme(), self.peer_address(node))),
        ];
        // The first value of a flag applies, and a clone overrides its name.
        let flags = self.nodes[node].flags.clone().into_iter().chain(own);
        let flags: Vec<_> = flags.map(|(flag, value)| (flag.to_owned(), value)).collect();
        let layers = Layers::merge(&flags, &|_| None, None).expect("the flags are valid");
        let mut config = ServerConfig::from_layers(&layers).expect("the flags are valid");
        // All tasks of a process run on one thread here.
        config.client_threads = Some(0);
        config.max_connections = Some(1000);
        let NodeSettings { max_segment_bytes, snapshot_count, min_log_bytes, .. } = self.settings;
        config.settings =
            NodeSettings { max_segment_bytes, snapshot_count, min_log_bytes, ..config.settings };
        config.tuning = self.tuning;
        config.feature_level = self.nodes[node].feature_level;
        config.etcd_wal_dir.clone_from(&self.nodes[node].etcd_wal_dir);
        config.policies.replaces_etcd_files = config.etcd_wal_dir.is_some();
        config.policies.bootstraps_by_majority = config.etcd_wal_dir.is_some();
        config
    }

    /// Starts a node unless it is running. A node that is shutting down is restarted.
    pub fn start(&mut self, node: usize) {
        if let Some(running) = &self.nodes[node].running {
            let is_stopping = running.stop.is_none();
            self.nodes[node].starts_at = is_stopping.then(|| self.simulation.now());
            return;
        }
        let (stop, stopped) = oneshot::channel();
        let process = serve(
            self.nodes[node].name.clone(),
            self.config(node),
            self.history_limit_bytes,
            stopped,
            Arc::clone(&self.seen),
        );
        let sidecar = self.sidecar.map(|sidecar| sidecar.serve(self.peer_address(node)));
        let node = &mut self.nodes[node];
        tracing::info!(node = node.name, "starting");
        node.starts_at = None;
        node.running = Some(Running { stop: Some(stop), task: self.simulation.start(node.machine, process) });
        if let Some(sidecar) = sidecar {
            self.simulation.spawn(node.machine, sidecar);
        }
    }

    /// Schedules a node to start after `pause`.
    pub fn start_after(&mut self, node: usize, pause: Duration) {
        self.nodes[node].starts_at = Some(self.simulation.now() + pause);
    }

    /// Asks a node to shut down gracefully.
    pub fn stop(&mut self, node: usize) {
        self.nodes[node].starts_at = None;
        if let Some(running) = &mut self.nodes[node].running {
            drop(running.stop.take());
        }
    }

    /// Whether the process of a node runs.
    pub fn runs(&self, node: usize) -> bool {
        self.nodes[node].running.is_some()
    }

    /// Kills a node's process. If `has_power` is false, unflushed data may be lost too.
    pub fn kill(&mut self, node: usize, has_power: bool) {
        let node = &mut self.nodes[node];
        tracing::info!(node = node.name, has_power, "killed");
        node.running = None;
        node.starts_at = None;
        locked(&self.seen).statuses.remove(&node.name);
        self.simulation.kill(node.machine, &data_dir(&node.name), has_power);
    }

    /// Kills a node and replaces its disk with an empty one. Returns the old disk.
    pub fn lose_disk(&mut self, node: usize) -> MemOs {
        self.kill(node, false);
        let node = &self.nodes[node];
        tracing::info!(node = node.name, "disk lost");
        self.simulation.replace_disk(&data_dir(&node.name), MemOs::new())
    }

    /// The data directory of a node.
    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.nodes[node].data_dir.clone()
    }

    /// Advances the simulation by one millisecond, and starts the nodes that are due.
    ///
    /// # Errors
    /// Fails if an invariant was violated.
    pub fn step(&mut self) -> Result<(), Violation> {
        self.simulation.step();
        let now = self.simulation.now();
        if self.faults.repaired_at.is_some_and(|due| due <= now) {
            self.repair();
        }
        for at in 0..self.nodes.len() {
            if self.runs(at) && self.simulation.disk(&self.data_dir(at)).has_stopped() {
                self.faults.count(if self.status(at).is_none() { Fault::CutStart } else { Fault::PowerCut });
                self.kill(at, false);
                let pause = Duration::from_millis(self.chance.between(100, RESTART_MS));
                self.start_after(at, pause);
            }
            let node = &mut self.nodes[at];
            if let Some(end) = node.running.as_ref().and_then(|running| running.task.take()) {
                tracing::info!(node = node.name, ?end, "ended");
                let is_restarted = matches!(end, End::Failed(_));
                node.last_end = Some(end);
                let starts_at = node.starts_at;
                self.kill(at, true);
                let pause = Duration::from_millis(self.chance.between(100, RESTART_MS));
                self.nodes[at].starts_at = starts_at.or_else(|| is_restarted.then(|| now + pause));
            } else if node.running.is_none() && node.starts_at.is_some_and(|due| due <= now) {
                self.start(at);
            }
        }
        self.verdict.check()
    }

    /// Advances the simulation by `duration`.
    ///
    /// # Errors
    /// Fails if an invariant was violated.
    pub fn run_for(&mut self, duration: Duration) -> Result<(), Violation> {
        let until = self.simulation.now() + duration;
        while self.simulation.now() < until {
            self.step()?;
        }
        Ok(())
    }

    /// Advances the simulation until `find` returns a value.
    ///
    /// # Errors
    /// Fails if the recovery timeout expires or an invariant was violated.
    pub fn until<T>(&mut self, what: &str, mut find: impl FnMut(&Self) -> Option<T>) -> Result<T, Violation> {
        let until = self.simulation.now() + RECOVERY;
        loop {
            if let Some(found) = find(self) {
                return Ok(found);
            }
            require!(self.simulation.now() < until, "timed out after {RECOVERY:?} waiting until: {what}");
            self.run_for(Duration::from_millis(5))?;
        }
    }

    /// Runs a task on the shared client machine to completion.
    ///
    /// # Errors
    /// Fails if the recovery timeout expires or an invariant was violated.
    pub fn wait<T: Send + 'static>(
        &mut self,
        what: &str,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Violation> {
        let task = self.spawn(task);
        self.until(what, |_| task.take())
    }

    /// Advances the simulation until all `tasks` have finished.
    ///
    /// # Errors
    /// Fails if the recovery timeout expires or an invariant was violated.
    pub fn join<T>(&mut self, what: &str, tasks: Vec<Task<T>>) -> Result<Vec<T>, Violation> {
        tasks.into_iter().map(|task| self.until(what, |_| task.take())).collect()
    }

    /// Repairs all faults, and waits until each node serves a read.
    ///
    /// # Errors
    /// Fails if the recovery timeout expires or an invariant was violated.
    pub fn calm(&mut self) -> Result<(), Violation> {
        self.recover();
        for node in self.all() {
            let client = self.client(&[node]);
            let what = format!("{} serves", self.nodes[node].name);
            self.wait(&what, async move { retry(|| client.get(get_request("any"))).await })?;
        }
        Ok(())
    }
}
