//! Nodes as their operators start them, and what everybody sees of them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft::actor::{ActorEnd, NodeHandle};
use lograft::client::{Client, Options, TlsFiles};
use lograft::config::{Layers, ServerConfig};
use lograft::server::{Server, StartError};
use lograft_fuzzing::chance::Chance;
use lograft_mem_os::MemOs;
use lograft_node::{HaltReason, Limits, RoleName, Status};
use lograft_types::{ClusterId, LogIndex, NodeId, Term, level};
use tokio::sync::oneshot;

use crate::faults::{Fault, Faults};
use crate::network::Profile;
use crate::simulation::{MachineId, Simulation, Task, data_dir};
use crate::trace::Trace;
use crate::{RECOVERY, Verdict, Violation, get_request, locked, require, retry};

/// How often the status of each node is looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause before a node that has failed is started again, in milliseconds.
const RESTART_MS: u64 = 2_000;
/// Deletions are forgotten so soon that watches start over.
pub const TOMBSTONE_AGE_MS: u64 = 2_000;
/// What a disk says to whoever uses it after its power has failed.
pub const DISK_STOPPED: &str = "disk has stopped";
/// The ports of each node.
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// The beginnings of addresses: each machine has one in this network.
pub const NETWORK: [u8; 2] = [10, 0];
/// The same for a cluster on one machine. There, tokens need no TLS, and nodes wait for each other less long.
pub const ONE_MACHINE: [u8; 2] = [127, 0];

/// The nodes of a cluster, and a machine with their clients.
#[derive(Debug)]
pub struct Cluster {
    /// The machines.
    pub simulation: Simulation,
    /// The nodes, by position.
    pub nodes: Vec<Node>,
    /// Where clients run: on the first one, unless they need one of their own.
    pub client_machines: Vec<MachineId>,
    network: [u8; 2],
    /// The limits of each node. They are small: many faults need a lot of data otherwise.
    pub limits: Limits,
    /// The files of clients, if all ports speak TLS.
    pub tls: Option<TlsFiles>,
    /// What has gone wrong so far.
    pub faults: Faults,
    /// Where everybody reports what must never happen.
    pub verdict: Verdict,
    seen: Arc<Mutex<Seen>>,
    chance: Chance,
}

/// A node, as its operator sees it.
#[derive(Debug)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Where it runs.
    pub machine: MachineId,
    /// The flags with which it is started, beside its name, its directory and its ports.
    pub flags: BTreeMap<&'static str, String>,
    /// How its last process ended by itself.
    pub last_end: Option<End>,
    /// The port for its peers at its next start.
    pub peer_port: u16,
    /// The feature level of its program at its next start.
    pub feature_level: u32,
    pub(crate) address: IpAddr,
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

/// How the process of a node has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// It was told to.
    Stopped,
    /// It must not be started again with this data directory.
    GoneForGood(String),
    /// It may be started again.
    Failed(String),
}

/// What was seen of all nodes.
#[derive(Debug, Default)]
struct Seen {
    leaders: BTreeMap<(ClusterId, Term), NodeId>,
    hashes: BTreeMap<(ClusterId, LogIndex), u128>,
    statuses: BTreeMap<String, Status>,
    verdict: Verdict,
}

impl Seen {
    fn note(&mut self, status: Status) {
        let (cluster, term, node) = (status.header.cluster, status.header.term, status.header.node);
        if status.role == RoleName::Leader {
            let leader = *self.leaders.entry((cluster, term)).or_insert(node);
            if leader != node {
                self.verdict
                    .violate(format!("{leader} and {node} both lead term {term} of cluster {cluster}"));
            }
        }
        let hash = *self.hashes.entry((cluster, status.applied_index)).or_insert(status.state_hash);
        if hash != status.state_hash {
            let (name, index) = (&status.name, status.applied_index);
            self.verdict.violate(format!(
                "{name} has another state than others at entry {index} of cluster {cluster}"
            ));
        }
        self.statuses.insert(status.name.clone(), status);
    }
}

fn address([first, second]: [u8; 2], kind: u8, number: u8) -> IpAddr {
    IpAddr::from([first, second, kind, number])
}

fn dns_name(node: &str) -> String {
    format!("{node}.test")
}

/// What the program does between its start and its end.
async fn serve(config: ServerConfig, stopped: oneshot::Receiver<()>, seen: Arc<Mutex<Seen>>) -> End {
    let mut stop = pin!(async {
        // A dropped sender means stop, too.
        let _ = stopped.await;
    });
    let (name, feature_level) = (config.name.clone(), config.feature_level);
    let server = tokio::select! {
        biased;
        () = &mut stop => return End::Stopped,
        started = Server::start(config) => match started {
            Ok(server) => server,
            Err(error) => {
                let is_final = matches!(
                    error,
                    StartError::Removed { .. } | StartError::Outdated { .. } | StartError::Displaced { .. }
                );
                return if is_final { End::GoneForGood(error.to_string()) } else { End::Failed(error.to_string()) };
            }
        },
    };
    tokio::spawn(look(server.handle().clone(), feature_level, Arc::clone(&seen)));
    match server.run(stop).await {
        ActorEnd::ShutDown => End::Stopped,
        ActorEnd::Removed(index) => End::GoneForGood(format!("removed by entry {index}")),
        ActorEnd::Halted(reason @ (HaltReason::Outdated { .. } | HaltReason::Displaced(_))) => {
            End::GoneForGood(reason.to_string())
        }
        // Its power has failed in this very millisecond.
        ActorEnd::Halted(reason) if reason.to_string().contains(DISK_STOPPED) => {
            End::Failed(reason.to_string())
        }
        ActorEnd::Halted(reason) => {
            // No disk fails here, and no peer lies.
            locked(&seen).verdict.violate(format!("{name} has halted: {reason}"));
            End::Failed(reason.to_string())
        }
    }
}

/// Looks at the status of a node as long as it runs.
async fn look(node: NodeHandle, feature_level: u32, seen: Arc<Mutex<Seen>>) {
    while let Ok(status) = node.status().await {
        if status.feature_level > feature_level {
            let what = format!(
                "{} knows feature level {feature_level}, and its cluster uses {}",
                status.name, status.feature_level
            );
            locked(&seen).verdict.violate(what);
        }
        locked(&seen).note(status);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Cluster {
    /// No nodes yet, and a machine for clients. `network`: how all addresses begin.
    pub fn new(seed: u64, trace: Trace, network: [u8; 2]) -> Self {
        let mut simulation = Simulation::new(seed, trace);
        let clients = simulation.add_machine("clients", address(network, 1, 1));
        drop(simulation.start(clients, async {}));
        let mut chance = Chance::new(seed, 4);
        let limits = Limits {
            min_segment_bytes: 128 << 10,
            max_segment_bytes: 128 << 10,
            snapshot_count: 40,
            min_snapshot_bytes: 2 << 10,
            tombstone_retention_ms: TOMBSTONE_AGE_MS,
            long_entry_keys: chance.pick(&[2, 5_000]),
            entry_cache_bytes: chance.pick(&[1 << 10, 1 << 20]),
            watch_window_bytes: chance.pick(&[4 << 10, 64 << 10, 8 << 20]),
            watch_response_bytes: chance.pick(&[1, 200, 64 << 10]),
            ..Limits::default()
        };
        let verdict = Verdict::default();
        let seen = Arc::new(Mutex::new(Seen { verdict: verdict.clone(), ..Seen::default() }));
        let (nodes, client_machines, faults) = (Vec::new(), vec![clients], Faults::default());
        Self { simulation, nodes, client_machines, network, limits, tls: None, faults, verdict, seen, chance }
    }

    /// The properties of the network.
    pub fn profile(&self) -> Profile {
        self.simulation.network().profile()
    }

    /// Replaces the plain network. Call it before any node is added.
    pub fn set_profile(&mut self, profile: Profile) {
        tracing::info!(?profile, "the network");
        self.simulation.network().set_profile(profile);
    }

    /// Adds a node that does not run yet.
    pub fn add_node(&mut self) -> usize {
        let number = u8::try_from(self.nodes.len() + 1).expect("there are few");
        let (name, address) = (format!("n{number}"), address(self.network, 0, number));
        let machine = self.simulation.add_machine(&name, address);
        self.simulation.network().add_node(dns_name(&name), address);
        let (flags, peer_port) = (BTreeMap::new(), PEER_PORT);
        // A node that is added after an upgrade runs the new version.
        let feature_level = self.nodes.last().map_or(level::CURRENT, |node| node.feature_level);
        self.nodes.push(Node {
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

    /// The positions of all nodes.
    pub fn all(&self) -> Vec<usize> {
        (0..self.nodes.len()).collect()
    }

    /// Starts this many nodes, which found a cluster together.
    pub fn found(&mut self, count: usize) -> Vec<usize> {
        let nodes: Vec<usize> = (0..count).map(|_| self.add_node()).collect();
        self.list_members(&nodes);
        self.recover();
        nodes
    }

    /// Tells nodes that they are the first members of a cluster.
    pub fn list_members(&mut self, nodes: &[usize]) {
        let listed = self.listed(nodes);
        for &at in nodes {
            let flags = &mut self.nodes[at].flags;
            flags.retain(|flag, _| !flag.starts_with("initial-"));
            flags.insert("initial-cluster", listed.clone());
        }
    }

    /// These nodes, as `--initial-cluster` takes them.
    pub fn listed(&self, nodes: &[usize]) -> String {
        let listed = nodes.iter().map(|&at| format!("{}={}", self.nodes[at].name, self.peer_url(at)));
        listed.collect::<Vec<_>>().join(",")
    }

    /// Where the other nodes reach this one.
    pub fn peer_url(&self, node: usize) -> String {
        let Node { name, address, peer_port, .. } = &self.nodes[node];
        let host = if self.profile().dns_delay.is_some() { dns_name(name) } else { address.to_string() };
        format!("{}://{host}:{peer_port}", self.scheme())
    }

    /// Where a node listens for the others.
    pub fn peer_address(&self, node: usize) -> SocketAddr {
        SocketAddr::new(self.nodes[node].address, self.nodes[node].peer_port)
    }

    /// Where clients reach a node, as `HOST:PORT`.
    pub fn endpoint(&self, node: usize) -> String {
        format!("{}:{CLIENT_PORT}", self.nodes[node].address)
    }

    /// The same of all nodes.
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
        let number = u8::try_from(self.client_machines.len()).expect("there are few");
        let machine =
            self.simulation.add_machine(&format!("client{number}"), address(self.network, 2, number));
        self.client_machines.push(machine);
        self.simulation.start(machine, task);
        machine
    }

    /// Runs a task among the other clients.
    pub fn spawn<T: Send + 'static>(&mut self, task: impl Future<Output = T> + Send + 'static) -> Task<T> {
        self.simulation.spawn(self.client_machines[0], task)
    }

    /// What a client of these nodes is told, which it tries in this order.
    pub fn options(&self, nodes: &[usize]) -> Options {
        let endpoints = nodes.iter().map(|node| self.client_url(*node)).collect();
        Options { endpoints, tls: self.tls.clone().unwrap_or_default(), ..Options::default() }
    }

    /// A client of these nodes.
    pub fn client(&self, nodes: &[usize]) -> Client {
        Client::new(&self.options(nodes)).expect("the endpoints are valid")
    }

    /// The settings of a node.
    pub fn config(&self, node: usize) -> ServerConfig {
        let own = [
            ("name", self.nodes[node].name.clone()),
            ("data-dir", self.data_dir(node).display().to_string()),
            ("listen-client-urls", self.client_url(node)),
            ("listen-peer-urls", format!("{}://{}", self.scheme(), self.peer_address(node))),
        ];
        let flags = own.into_iter().chain(self.nodes[node].flags.clone());
        let flags: Vec<_> = flags.map(|(flag, value)| (flag.to_owned(), value)).collect();
        let layers = Layers::merge(&flags, &|_| None, None).expect("the flags are valid");
        let mut config = ServerConfig::from_layers(&layers).expect("the flags are valid");
        // All tasks of a process run on one thread here.
        config.client_threads = Some(0);
        config.max_connections = Some(1000);
        config.limits = self.limits;
        config.feature_level = self.nodes[node].feature_level;
        config
    }

    /// Starts a node, unless it runs. One that is stopping is started again.
    pub fn start(&mut self, node: usize) {
        if let Some(running) = &self.nodes[node].running {
            let is_stopping = running.stop.is_none();
            self.nodes[node].starts_at = is_stopping.then(|| self.simulation.now());
            return;
        }
        let (stop, stopped) = oneshot::channel();
        let process = serve(self.config(node), stopped, Arc::clone(&self.seen));
        let node = &mut self.nodes[node];
        tracing::info!(node = node.name, "starting");
        node.starts_at = None;
        node.running = Some(Running { stop: Some(stop), task: self.simulation.start(node.machine, process) });
    }

    /// Starts a node after a while.
    pub fn start_after(&mut self, node: usize, pause: Duration) {
        self.nodes[node].starts_at = Some(self.simulation.now() + pause);
    }

    /// Tells a node to stop.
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

    /// Ends the process of a node at once, with or without its power.
    pub fn kill(&mut self, node: usize, has_power: bool) {
        let node = &mut self.nodes[node];
        tracing::info!(node = node.name, has_power, "killed");
        (node.running, node.starts_at) = (None, None);
        locked(&self.seen).statuses.remove(&node.name);
        self.simulation.kill(node.machine, &data_dir(&node.name), has_power);
    }

    /// Ends a node, and takes its disk away. Returns the disk.
    pub fn lose_disk(&mut self, node: usize) -> MemOs {
        self.kill(node, false);
        let node = &self.nodes[node];
        tracing::info!(node = node.name, "its disk is lost");
        self.simulation.replace_disk(&data_dir(&node.name), MemOs::new())
    }

    /// The data directory of a node.
    pub fn data_dir(&self, node: usize) -> PathBuf {
        data_dir(&self.nodes[node].name)
    }

    /// What was last seen of a node, if it serves.
    pub fn status(&self, node: usize) -> Option<Status> {
        locked(&self.seen).statuses.get(&self.nodes[node].name).cloned()
    }

    /// A node that was last seen leading.
    pub fn leader(&self) -> Option<usize> {
        self.all()
            .into_iter()
            .find(|node| self.status(*node).is_some_and(|status| status.role == RoleName::Leader))
    }

    /// Every node that is seen at this entry must have the state with this hash.
    pub fn expect_state(&self, cluster: ClusterId, index: LogIndex, hash: u128) {
        locked(&self.seen).hashes.insert((cluster, index), hash);
    }

    /// Lets a millisecond pass, and starts the nodes that are due.
    ///
    /// # Errors
    /// Something was seen that must never happen.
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

    /// Lets time pass.
    ///
    /// # Errors
    /// As [`Self::step`].
    pub fn run_for(&mut self, duration: Duration) -> Result<(), Violation> {
        let until = self.simulation.now() + duration;
        while self.simulation.now() < until {
            self.step()?;
        }
        Ok(())
    }

    /// Lets time pass until something is there.
    ///
    /// # Errors
    /// It takes longer than a recovery may, or as [`Self::step`].
    pub fn until<T>(&mut self, what: &str, mut find: impl FnMut(&Self) -> Option<T>) -> Result<T, Violation> {
        let until = self.simulation.now() + RECOVERY;
        loop {
            if let Some(found) = find(self) {
                return Ok(found);
            }
            require!(self.simulation.now() < until, "{what}: this has not happened within {RECOVERY:?}");
            self.run_for(Duration::from_millis(5))?;
        }
    }

    /// Runs a task among the clients until it has ended.
    ///
    /// # Errors
    /// As [`Self::until`].
    pub fn wait<T: Send + 'static>(
        &mut self,
        what: &str,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Violation> {
        let task = self.spawn(task);
        self.until(what, |_| task.take())
    }

    /// Waits for tasks that end by themselves.
    ///
    /// # Errors
    /// As [`Self::until`].
    pub fn join<T>(&mut self, what: &str, tasks: Vec<Task<T>>) -> Result<Vec<T>, Violation> {
        tasks.into_iter().map(|task| self.until(what, |_| task.take())).collect()
    }

    /// Ends the faults, and waits until each node serves a read.
    ///
    /// # Errors
    /// As [`Self::until`].
    pub fn calm(&mut self) -> Result<(), Violation> {
        self.recover();
        for node in self.all() {
            let (client, what) = (self.client(&[node]), format!("{} serves", self.nodes[node].name));
            self.wait(&what, async move { retry(|| client.get(get_request("any"))).await })?;
        }
        Ok(())
    }
}
