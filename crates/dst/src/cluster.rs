//! Nodes as their operators start them, and what everybody sees of them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft::actor::{ActorEnd, NodeHandle};
use lograft::client::{Client, Options};
use lograft::config::{Layers, ServerConfig};
use lograft::server::{Server, StartError};
use lograft_fuzzing::chance::Chance;
use lograft_mem_os::MemOs;
use lograft_node::{HaltReason, Status};
use lograft_types::{ClusterId, LogIndex, NodeId, Term};
use tokio::sync::oneshot;

use crate::play::Summary;
use crate::simulation::{MachineId, Simulation, Task, data_dir};
use crate::trace::Trace;
use crate::{Verdict, Violation, locked};

/// How often the status of each node is looked at.
const LOOK: Duration = Duration::from_millis(20);
/// The pause before a node that has failed is started again, in milliseconds.
const RESTART_MS: u64 = 2_000;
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
    /// Where the clients run.
    pub clients: MachineId,
    network: [u8; 2],
    /// Makes further limits of each node small.
    pub adjust: fn(&mut ServerConfig),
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
    /// The flags with which it is started.
    pub flags: Vec<(String, String)>,
    /// How its last process ended by itself.
    pub last_end: Option<End>,
    address: IpAddr,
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
        if status.role == lograft_node::RoleName::Leader {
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

/// What the program does between its start and its end.
async fn serve(config: ServerConfig, stopped: oneshot::Receiver<()>, seen: Arc<Mutex<Seen>>) -> End {
    let mut stop = pin!(async {
        // A dropped sender means stop, too.
        let _ = stopped.await;
    });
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
    tokio::spawn(look(server.handle().clone(), seen));
    match server.run(stop).await {
        ActorEnd::ShutDown => End::Stopped,
        ActorEnd::Removed(index) => End::GoneForGood(format!("removed by entry {index}")),
        ActorEnd::Halted(reason @ (HaltReason::Outdated { .. } | HaltReason::Displaced(_))) => {
            End::GoneForGood(reason.to_string())
        }
        ActorEnd::Halted(reason) => End::Failed(reason.to_string()),
    }
}

/// Looks at the status of a node as long as it runs.
async fn look(node: NodeHandle, seen: Arc<Mutex<Seen>>) {
    while let Ok(status) = node.status().await {
        locked(&seen).note(status);
        tokio::time::sleep(LOOK).await;
    }
}

impl Cluster {
    /// No nodes yet, and a machine for clients. `network`: how all addresses begin.
    pub fn new(seed: u64, trace: Trace, network: [u8; 2]) -> Self {
        let mut simulation = Simulation::new(seed, trace);
        let clients = simulation.add_machine("clients", address(network, 1, 1));
        drop(simulation.start(clients, async {}));
        let chance = Chance::new(seed, 4);
        let verdict = Verdict::default();
        let seen = Arc::new(Mutex::new(Seen { verdict: verdict.clone(), ..Seen::default() }));
        Self { simulation, nodes: Vec::new(), clients, network, adjust: |_| (), verdict, seen, chance }
    }

    /// Adds a node that does not run yet.
    pub fn add_node(&mut self) -> usize {
        let number = u8::try_from(self.nodes.len() + 1).expect("there are few");
        let (name, address) = (format!("n{number}"), address(self.network, 0, number));
        let machine = self.simulation.add_machine(&name, address);
        let url = |port: u16| format!("http://{address}:{port}");
        let flags = [
            ("name", name.clone()),
            ("data-dir", data_dir(&name).display().to_string()),
            ("listen-client-urls", url(CLIENT_PORT)),
            ("listen-peer-urls", url(PEER_PORT)),
        ];
        let flags = flags.map(|(flag, value)| (flag.to_owned(), value)).to_vec();
        let node = Node { name, machine, flags, last_end: None, address, running: None, starts_at: None };
        self.nodes.push(node);
        self.nodes.len() - 1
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
            flags.retain(|(flag, _)| !flag.starts_with("initial-cluster"));
            flags.push(("initial-cluster".to_owned(), listed.clone()));
        }
    }

    /// These nodes, as `--initial-cluster` takes them.
    pub fn listed(&self, nodes: &[usize]) -> String {
        let listed = nodes.iter().map(|&at| format!("{}={}", self.nodes[at].name, self.peer_url(at)));
        listed.collect::<Vec<_>>().join(",")
    }

    /// Where the other nodes reach this one.
    pub fn peer_url(&self, node: usize) -> String {
        format!("http://{}:{PEER_PORT}", self.nodes[node].address)
    }

    /// The address of a client's own machine.
    pub fn client_address(&self, number: u8) -> IpAddr {
        address(self.network, 2, number)
    }

    /// What a client of these nodes is told, which it tries in this order.
    pub fn options(&self, nodes: &[usize]) -> Options {
        let endpoint = |at: &usize| format!("{}:{CLIENT_PORT}", self.nodes[*at].address);
        Options { endpoints: nodes.iter().map(endpoint).collect(), ..Options::default() }
    }

    /// A client of these nodes.
    pub fn client(&self, nodes: &[usize]) -> Client {
        Client::new(&self.options(nodes)).expect("the endpoints are valid")
    }

    /// The settings of a node, with small limits: many faults need a lot of data otherwise.
    pub fn config(&self, node: usize) -> ServerConfig {
        let layers = Layers::merge(&self.nodes[node].flags, &|_| None, None).expect("the flags are valid");
        let mut config = ServerConfig::from_layers(&layers).expect("the flags are valid");
        // All tasks of a process run on one thread here.
        config.client_threads = Some(0);
        config.max_connections = Some(1000);
        config.limits.min_segment_bytes = 128 << 10;
        config.limits.max_segment_bytes = 128 << 10;
        config.limits.snapshot_count = 40;
        config.limits.min_snapshot_bytes = 2 << 10;
        (self.adjust)(&mut config);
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

    /// The hash of the state at this entry, if a node was seen there.
    pub fn state_hash(&self, cluster: ClusterId, index: LogIndex) -> Option<u128> {
        locked(&self.seen).hashes.get(&(cluster, index)).copied()
    }

    /// Lets a millisecond pass, and starts the nodes that are due.
    ///
    /// # Errors
    /// Something was seen that must never happen.
    pub fn step(&mut self) -> Result<(), Violation> {
        self.simulation.step();
        let now = self.simulation.now();
        for at in 0..self.nodes.len() {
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

    /// What a run came to.
    pub fn summary(&self, acknowledged: u64, faults: u64) -> Summary {
        let ms = u64::try_from(self.simulation.now().as_millis()).unwrap_or(u64::MAX);
        Summary { hash: self.simulation.hash(), ms, acknowledged, faults }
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

    /// Runs a task among the clients until it has ended.
    ///
    /// # Errors
    /// It takes longer than `patience`, or as [`Self::step`].
    pub fn wait<T: Send + 'static>(
        &mut self,
        what: &str,
        patience: Duration,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Violation> {
        let task = self.simulation.spawn(self.clients, task);
        let until = self.simulation.now() + patience;
        while self.simulation.now() < until {
            self.step()?;
            if let Some(done) = task.take() {
                return Ok(done);
            }
        }
        Err(Violation(format!("{what}: this has not happened within {patience:?}")))
    }
}
