//! Nodes that run on threads of the test's process, as the library runs them. They stop on drop.

use std::sync::{Mutex, MutexGuard};

use lograft_actor::ActorEnd;
use lograft_config::ServerConfig;
use lograft_embed::internal::{NodeThread, is_free, is_ready_leader};
use lograft_os::process::raise_descriptor_limit;
use lograft_proto::v1::cluster_client::ClusterClient;
use lograft_proto::v1::kv_client::KvClient;
use lograft_proto::v1::raft_client::RaftClient;
use lograft_server::data_dir::bootstrap_directory;
use tonic::transport::Channel;

use crate::cluster::{self, Runner, kv_client};
use crate::ports::endpoint;
use crate::{in_time, until};

/// A cluster in this process.
pub type Cluster = cluster::Cluster<Thread>;

/// A node in this process.
pub type Node = cluster::Node<Thread>;

/// Changes the internal limits that have no flag.
pub type Adjust = fn(&mut ServerConfig);

/// Runs a node on a thread.
#[derive(Default)]
pub struct Thread {
    adjust: Option<Adjust>,
    client_threads: Option<usize>,
    channel: Option<Channel>,
    server: Mutex<Option<NodeThread>>,
}

impl Thread {
    fn server(&self) -> MutexGuard<'_, Option<NodeThread>> {
        self.server.lock().expect("the mutex is not poisoned")
    }
}

impl Runner for Thread {
    fn is_started(&self) -> bool {
        self.server().is_some()
    }

    fn shared_channel(&self) -> Option<Channel> {
        self.channel.clone()
    }
}

impl Cluster {
    /// Starts a cluster for tests that do not retry: its timeouts are so long that a busy machine causes no election.
    /// Returns when it accepts every kind of request, with the leader first in `nodes`.
    pub async fn start(size: usize, flags: &[(&str, &str)]) -> Self {
        Self::start_adjusted(size, flags, |_| {}).await
    }

    /// Like [`Self::start`], with other internal limits.
    pub async fn start_adjusted(size: usize, flags: &[(&str, &str)], adjust: Adjust) -> Self {
        Self::new(size).started(flags, adjust).await
    }

    /// Like [`Self::start_adjusted`], for nodes that are laid out already.
    pub async fn started(mut self, flags: &[(&str, &str)], adjust: Adjust) -> Self {
        for node in &mut self.nodes {
            node.add_flags(&[("election-timeout", "2s"), ("request-timeout", "30s")]);
            node.add_flags(flags);
            node.runner.adjust = Some(adjust);
            node.start().await;
        }
        let leader = self.find("is a ready leader", is_ready_leader).await;
        self.nodes.rotate_left(leader);
        self
    }

    /// Starts three nodes with the default timeouts, and waits until they serve requests.
    pub async fn three() -> Self {
        let cluster = Self::with(3, 3, &[]).await;
        // Until all members are pinned, the membership cannot change and the cluster keeps no tombstones.
        for node in &cluster.nodes {
            until("all members are pinned", async || node.status().await.expect("a status").all_pinned).await;
        }
        cluster
    }

    /// Starts the first `running` of `members` nodes, with the default timeouts. If they form a quorum, waits until
    /// they serve requests.
    pub async fn with(running: usize, members: usize, flags: &[(&str, &str)]) -> Self {
        Self::adjusted(running, members, flags, |_| {}).await
    }

    /// Like [`Self::with`], with other internal limits.
    pub async fn adjusted(running: usize, members: usize, flags: &[(&str, &str)], adjust: Adjust) -> Self {
        let mut cluster = Self::new(members);
        for (index, node) in cluster.nodes.iter_mut().enumerate() {
            node.add_flags(flags);
            node.runner.adjust = Some(adjust);
            // Cover both ways to serve clients: with and without dedicated client threads.
            node.runner.client_threads = Some(2 * (index % 2));
            if index < running {
                node.start().await;
            }
        }
        if 2 * running > members {
            cluster.ready().await;
        }
        cluster
    }

    /// Shuts down one of `nodes` gracefully.
    pub async fn stop(&self, node: usize) {
        self.nodes[node].begin_stop();
        self.nodes[node].ended().await;
    }
}

impl Node {
    /// Starts or restarts the node, and returns when it listens. A flag overrides earlier ones and the node's layout,
    /// so `listen-client-urls` can turn on TLS. The node's own client methods use plaintext.
    pub async fn start(&mut self) {
        assert!(!self.is_started(), "the node already runs");
        // A node derives its connection limit from this limit, which all tests share.
        raise_descriptor_limit().expect("the limit can be raised");
        let mut config = self.config();
        config.client_threads = self.runner.client_threads.or(config.client_threads);
        if let Some(adjust) = self.runner.adjust {
            adjust(&mut config);
        }
        // A node without a data directory contacts the other initial members, which may not be running.
        bootstrap_directory(&config).expect("the directory is new, or this node's");
        // Between fork and exec, another test's child process holds the listeners of this node's previous run.
        until("the ports are free", async || is_free(self.client_port) && is_free(self.peer_port)).await;
        let (server, _) = NodeThread::start(config).await.expect("the server starts");
        self.runner.channel = Some(endpoint(self.client_port).connect_lazy());
        *self.runner.server() = Some(server);
    }

    /// Signals the node to shut down, without waiting.
    pub fn begin_stop(&self) {
        if let Some(server) = self.runner.server().as_ref() {
            server.begin_stop();
        }
    }

    /// Stops the node without a graceful shutdown.
    pub fn kill(&self) {
        drop(self.runner.server().take().expect("the node runs"));
    }

    /// Waits until the node has shut down.
    pub async fn ended(&self) -> ActorEnd {
        let server = self.runner.server().take().expect("the node runs");
        in_time("the node to shut down", server.ended()).await.expect("the node does not panic")
    }

    /// Returns a client of the Kv service, on the shared connection.
    pub fn kv(&self) -> KvClient<Channel> {
        kv_client(self.lazy_channel())
    }

    /// Returns a client of the Cluster service, on the shared connection.
    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.lazy_channel())
    }

    /// Returns a client of the peer port.
    pub fn raft(&self) -> RaftClient<Channel> {
        RaftClient::new(endpoint(self.peer_port).connect_lazy())
    }
}
