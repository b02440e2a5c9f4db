//! What all clusters share: the files, ports and flags of their nodes, requests to them, and waiting for their state.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use lograft_client::{Options, RawClient, token};
use lograft_config::{Layers, ServerConfig};
use lograft_proto::v1;
use lograft_proto::v1::cluster_client::ClusterClient;
use lograft_proto::v1::kv_client::KvClient;
use lograft_server::data_dir::bootstrap_directory;
use tempfile::TempDir;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::balancer::Balancer;
use crate::copy::Contents;
use crate::etcd::Etcd;
use crate::http::Request;
use crate::ports::{endpoint, url};
use crate::{TIMEOUT, Wait, delay, free_ports, until};

/// How a node runs: as a [`Thread`](crate::in_process::Thread) or as a [`Process`](crate::process::Process).
pub trait Runner: Default {
    /// See [`Node::is_started`].
    fn is_started(&self) -> bool;

    /// The gRPC connection that requests to the node share; `None` if each opens its own.
    fn shared_channel(&self) -> Option<Channel>;
}

/// A cluster on loopback.
pub struct Cluster<R> {
    /// All nodes, whether they run or not.
    pub nodes: Vec<Node<R>>,
    /// The token of the user `root`, who exists after [`Self::enable_auth`].
    pub root_token: String,
    /// The nodes' directory, unless the caller owns it.
    _data: Option<TempDir>,
}

/// A node's files and ports.
#[derive(Clone, Debug)]
pub struct NodeLayout {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The file that collects the node's log output across restarts.
    pub log_path: PathBuf,
    /// The port on which the node listens for clients.
    pub client_port: u16,
    /// The port on which the node listens for peers.
    pub peer_port: u16,
    /// The peer port that the node advertises. If it differs from `peer_port`, a proxy listens there.
    pub advertised_port: u16,
}

/// A node's files, ports and flags, and what runs it.
pub struct Node<R> {
    /// The member name: `n1`, `n2`, and so on.
    pub name: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The port on which the node listens for clients.
    pub client_port: u16,
    /// The port on which the node listens for peers.
    pub peer_port: u16,
    /// Flags in addition to those for the node's name, files and addresses.
    pub flags: Vec<String>,
    /// Whether the node's command line includes `--initial-cluster`.
    pub has_initial_cluster: bool,
    /// The value of `--client-threads`. Odd-numbered nodes have such threads and the others do not, so that tests cover
    /// both modes on every machine.
    pub(crate) client_threads: &'static str,
    pub(crate) log_path: PathBuf,
    /// The port of the proxy from [`Cluster::delay_peers`].
    pub(crate) proxy_port: Option<u16>,
    /// The value of `--initial-cluster`.
    pub members: String,
    pub(crate) runner: R,
}

impl<R: Runner> Cluster<R> {
    /// A cluster whose nodes are not started yet.
    pub fn new(count: usize) -> Self {
        Self::new_in(tempfile::tempdir().expect("a directory"), count)
    }

    /// Like [`Self::new`], with the nodes' files in this directory.
    pub fn new_in(data: TempDir, count: usize) -> Self {
        let ports = free_ports(2 * count);
        let layouts = (0..count).map(|index| NodeLayout {
            data_dir: data.path().join(format!("n{}", index + 1)),
            log_path: data.path().join(format!("n{}.log", index + 1)),
            client_port: ports[2 * index],
            peer_port: ports[2 * index + 1],
            advertised_port: ports[2 * index + 1],
        });
        let cluster = Self::with_layouts(layouts.collect());
        Self { _data: Some(data), ..cluster }
    }

    /// Creates a cluster with these node layouts, n1 first, without starting it.
    pub fn with_layouts(layouts: Vec<NodeLayout>) -> Self {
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
            client_threads: if at % 2 == 0 { "2" } else { "0" },
            log_path: layout.log_path,
            proxy_port: None,
            members: members.join(","),
            runner: R::default(),
        });
        Self { nodes: nodes.collect(), root_token: token::new(), _data: None }
    }

    /// Lets every node choose its number of client threads, as in production. For benchmarks.
    #[must_use]
    pub fn with_default_threads(mut self) -> Self {
        for node in &mut self.nodes {
            node.client_threads = "auto";
        }
        self
    }

    /// Assigns new peer ports to the stopped nodes, and updates every node's `--initial-cluster`.
    pub fn move_peers(&mut self) {
        let ports = free_ports(self.nodes.len());
        for (node, port) in self.nodes.iter_mut().zip(ports) {
            node.peer_port = port;
            node.proxy_port = None;
        }
        self.list_members();
    }

    /// Makes the nodes, which must not have started yet, reach each other through proxies that add this round trip. The
    /// proxies stop with the runtime.
    pub async fn delay_peers(&mut self, round_trip: Duration) {
        for node in &mut self.nodes {
            node.proxy_port = Some(delay::start_proxy(node.peer_port, round_trip / 2).await);
        }
        self.list_members();
    }

    /// Makes the nodes, which must not have started yet, reach each other through proxies. Returns those by member name.
    pub async fn proxy_peers(&mut self) -> BTreeMap<String, Balancer> {
        let mut proxies = BTreeMap::new();
        for node in &mut self.nodes {
            let proxy = Balancer::start(&[([127, 0, 0, 1], node.peer_port).into()]).await;
            node.proxy_port = Some(proxy.address.parse::<SocketAddr>().expect("an address").port());
            proxies.insert(node.name.clone(), proxy);
        }
        self.list_members();
        proxies
    }

    /// Updates every node's `--initial-cluster`.
    fn list_members(&mut self) {
        let members: Vec<_> =
            self.nodes.iter().map(|node| format!("{}={}", node.name, node.peer_url())).collect();
        for node in &mut self.nodes {
            node.members = members.join(",");
        }
    }

    /// Creates the data directories of all initial members, so that each starts without contacting the others.
    pub fn bootstrap(&self) {
        for node in &self.nodes {
            bootstrap_directory(&node.config()).expect("the directory is new");
        }
    }

    /// Waits until every running node serves linearizable reads, and is no longer starting for its health checks.
    pub async fn ready(&self) {
        for node in self.nodes.iter().filter(|node| node.is_started()) {
            node.eventually_gets("ready", |_| true).await;

            let wait = Wait::begin();
            while node.status().await.is_ok_and(|status| is_starting(&status)) {
                wait.pause(|| format!("{} is still starting\n{}", node.name, node.log_tail())).await;
            }
        }
    }

    /// Waits until a running node reports that it is the leader, and returns its index.
    pub async fn leader(&self) -> usize {
        self.find("is the leader", |status| status.role == "leader").await
    }

    pub(crate) async fn find(&self, what: &str, wanted: fn(&v1::StatusResponse) -> bool) -> usize {
        let wait = Wait::begin();
        loop {
            for (index, node) in self.nodes.iter().enumerate() {
                if node.is_started() && node.status().await.is_ok_and(|status| wanted(&status)) {
                    return index;
                }
            }
            wait.pause(|| format!("no node {what}")).await;
        }
    }

    /// The `HOST:PORT` of each node's client port.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(Node::endpoint).collect()
    }

    /// Returns a client of the first node for Lograft's own API, with [`Self::root_token`].
    pub fn lograft(&self) -> RawClient {
        let endpoints = vec![self.nodes[0].endpoint()];
        let token = Some(self.root_token.clone());
        RawClient::new(&Options { endpoints, token, command_timeout: TIMEOUT, ..Options::default() })
            .expect("a client")
    }

    /// Returns a client of one of `nodes` for etcd's API. It sends no token.
    pub fn etcd(&self, node: usize) -> Etcd {
        Etcd::over(self.nodes[node].lazy_channel())
    }

    /// Writes through every node until each accepts a write. Only for tests that do not count writes.
    pub async fn heal(&self, key: &str, value: &str) {
        let wait = Wait::begin();
        for node in &self.nodes {
            while let Err(error) = node.set(key, value).await {
                let passing = [Code::ResourceExhausted, Code::Unavailable];
                // A node that is loading closes gRPC connections.
                let is_cut = std::error::Error::source(&error).is_some();
                assert!(is_cut || passing.contains(&error.code()), "{error}");
                wait.pause(|| format!("{}: {error}", node.name)).await;
            }
        }
    }

    /// Waits until all nodes have applied the same index and show the same state hash.
    pub async fn converge(&self) {
        Self::agree(&self.nodes).await;
    }

    /// Waits until the given nodes have the same applied index and state hash.
    pub async fn agree(nodes: &[Node<R>]) {
        let wait = Wait::begin();
        loop {
            let mut seen = Vec::new();
            for node in nodes {
                seen.push(node.status().await.map(|status| (status.applied_index, status.state_hash)));
            }
            if seen.iter().all(|status| status.as_ref().ok() == seen[0].as_ref().ok() && status.is_ok()) {
                return;
            }
            wait.pause(|| format!("the nodes do not converge: {seen:?}")).await;
        }
    }
}

/// Splits a flag such as `--name=n1` into the setting's name and value.
fn setting(flag: &str) -> Option<(String, String)> {
    let (name, value) = flag.strip_prefix("--")?.split_once('=')?;
    Some((name.to_owned(), value.to_owned()))
}

impl<R: Runner> Node<R> {
    /// The node's command-line arguments, without the program name.
    pub fn arguments(&self) -> Vec<String> {
        let mut arguments = vec![
            "serve".to_owned(),
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--listen-client-urls={}", url(self.client_port)),
            format!("--listen-peer-urls={}", url(self.peer_port)),
        ];
        if self.has_initial_cluster {
            arguments.push(format!("--initial-cluster={}", self.members));
        }
        arguments.extend(self.flags.iter().cloned());
        arguments
    }

    /// The URL of the peer port, or of its proxy from [`Cluster::delay_peers`].
    pub(crate) fn peer_url(&self) -> String {
        url(self.proxy_port.unwrap_or(self.peer_port))
    }

    /// The file that collects the node's log output across restarts.
    pub fn log_path(&self) -> PathBuf {
        self.log_path.clone()
    }

    /// The files in the data directory with this extension, oldest first: `log` for segments, `db` for snapshots.
    pub fn files(&self, extension: &str) -> Vec<PathBuf> {
        let listed = std::fs::read_dir(&self.data_dir).expect("a data directory");
        let mut paths: Vec<_> = listed.map(|entry| entry.expect("an entry").path()).collect();
        paths.retain(|path| path.extension().is_some_and(|found| found == extension));
        paths.sort();
        paths
    }

    /// Whether the test has started the node and not stopped it. It may have exited on its own.
    pub fn is_started(&self) -> bool {
        self.runner.is_started()
    }

    /// Adds flags, each as its name without dashes and its value.
    pub fn add_flags(&mut self, flags: &[(&str, &str)]) {
        self.flags.extend(flags.iter().map(|(name, value)| format!("--{name}={value}")));
    }

    /// The configuration that [`Self::arguments`] result in. The last flag of each name counts.
    pub(crate) fn config(&self) -> ServerConfig {
        let settings: Vec<_> = self.arguments().iter().rev().filter_map(|flag| setting(flag)).collect();
        let layers = Layers::merge(&settings, &|_| None, None).expect("these settings are valid");
        ServerConfig::from_layers(&layers).expect("these settings are valid")
    }

    /// The `HOST:PORT` of the client port.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.client_port)
    }

    /// Returns a gRPC connection to the client port. For a child process, it is a new one.
    pub async fn channel(&self) -> Result<Channel, Status> {
        if let Some(channel) = self.runner.shared_channel() {
            return Ok(channel);
        }
        let endpoint = endpoint(self.client_port).connect_timeout(Duration::from_secs(1));
        endpoint.connect().await.map_err(|error| Status::unavailable(error.to_string()))
    }

    pub(crate) fn lazy_channel(&self) -> Channel {
        self.runner.shared_channel().unwrap_or_else(|| endpoint(self.client_port).connect_lazy())
    }

    /// Sends an HTTP request. Returns the status code and the body.
    pub async fn http(&self, method: &str, target: &str, body: &str) -> (u16, String) {
        Request::new(method, target).body(body).fetch(self.client_port).await
    }

    /// Returns the value of a metric. `series` is its name, followed by its labels if it has any.
    pub async fn metric(&self, series: &str) -> f64 {
        let (_, metrics) = self.http("GET", "/metrics", "").await;
        let value = metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        value.expect("the metric is exported").parse().expect("a number")
    }

    /// Requests the node's status once.
    pub async fn status(&self) -> Result<v1::StatusResponse, Status> {
        let mut client = ClusterClient::new(self.channel().await?);
        Ok(client.status(v1::StatusRequest::default()).await?.into_inner())
    }

    /// Sets a key, without retries.
    pub async fn set(&self, key: &str, value: &str) -> Result<v1::SetResponse, Status> {
        Ok(kv_client(self.channel().await?).set(set_request(key, value)).await?.into_inner())
    }

    /// Deletes a key, without retries.
    pub async fn delete(&self, key: &str) -> Result<v1::DeleteResponse, Status> {
        let request = v1::DeleteRequest { key: key.to_owned(), ..Default::default() };
        Ok(kv_client(self.channel().await?).delete(request).await?.into_inner())
    }

    /// Reads a key's value linearizably, without retries.
    pub async fn get(&self, key: &str) -> Result<Option<String>, Status> {
        self.read(v1::GetRequest { key: key.to_owned(), ..Default::default() }).await
    }

    /// Reads from the node's local state, which may be stale.
    pub async fn get_serializable(&self, key: &str) -> Result<Option<String>, Status> {
        self.read(v1::GetRequest { key: key.to_owned(), serializable: true, ..Default::default() }).await
    }

    async fn read(&self, request: v1::GetRequest) -> Result<Option<String>, Status> {
        let answer = kv_client(self.channel().await?).get(request).await?.into_inner();
        Ok(answer.kv.map(|kv| kv.value))
    }

    /// Lists all keys with this prefix. No client may be writing.
    pub async fn contents(&self, prefix: &str) -> Contents {
        let wait = Wait::begin();
        let mut contents = Contents::new();
        loop {
            let start_after = contents.last_key_value().map(|(key, _)| key.clone()).unwrap_or_default();
            let list = v1::ListRequest { prefix: prefix.to_owned(), start_after, ..Default::default() };
            let page = match self.channel().await {
                Ok(channel) => KvClient::new(channel).list(list).await,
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
                Err(error) => wait.pause(|| format!("{}: {error}", self.name)).await,
            }
        }
    }

    /// Sets a key, and retries until the write is acknowledged. Only for tests that do not count writes.
    pub async fn eventually_sets(&self, key: &str, value: &str) {
        let wait = Wait::begin();
        while let Err(error) = self.set(key, value).await {
            // A new node closes its ports once, when it has become a member.
            let is_cut = std::error::Error::source(&error).is_some();
            assert!(is_cut || error.code() == Code::Unavailable, "{error}");
            wait.pause(|| format!("{}: {error}", self.name)).await;
        }
    }

    /// Reads a key until its value satisfies `wanted`.
    pub async fn eventually_gets(&self, key: &str, wanted: impl Fn(Option<&str>) -> bool) {
        let wait = Wait::begin();
        loop {
            let found = self.get(key).await;
            if found.as_ref().is_ok_and(|value| wanted(value.as_deref())) {
                return;
            }
            wait.pause(|| format!("{}: {found:?}\n{}", self.name, self.log_tail())).await;
        }
    }

    /// Returns the node's status, retrying until it responds.
    pub async fn eventually_status(&self) -> v1::StatusResponse {
        let wait = Wait::begin();
        loop {
            match self.status().await {
                Ok(status) => return status,
                Err(error) => wait.pause(|| format!("{}: {error}\n{}", self.name, self.log_tail())).await,
            }
        }
    }

    /// Waits until the node has no pending requests.
    pub async fn idle(&self) {
        until("no request is pending", async || self.status().await.expect("a status").pending_requests == 0)
            .await;
    }

    /// The last lines of the node's log, for a failure message. A node in this process has no log.
    pub fn log_tail(&self) -> String {
        let log = std::fs::read_to_string(self.log_path()).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }
}

/// Returns an unconditional request to set a key.
pub fn set_request(key: &str, value: &str) -> v1::SetRequest {
    v1::SetRequest { key: key.to_owned(), value: value.to_owned(), ..Default::default() }
}

/// Returns a client that accepts the largest values that tests write.
pub(crate) fn kv_client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(16 << 20)
}

/// Whether all initial members have started, and the first configuration is not committed yet. Reads succeed meanwhile.
fn is_starting(status: &v1::StatusResponse) -> bool {
    status.configuration_index == 0 && status.members.iter().all(|member| member.feature_level > 0)
}
