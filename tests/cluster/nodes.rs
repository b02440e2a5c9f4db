//! A cluster of [`Server`]s in this process.

use std::path::PathBuf;
use std::time::Duration;

use lograft::actor::ActorEnd;
use lograft::config::{Layers, ServerConfig};
use lograft::proto::v1;
use lograft::proto::v1::cluster_client::ClusterClient;
use lograft::proto::v1::kv_client::KvClient;
use lograft::proto::v1::raft_client::RaftClient;
use lograft::server::{Server, bootstrap_directory};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::support::ports::free_ports;

/// After this time a test fails instead of hanging. No step takes this long, even on the slowest machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// An in-process cluster. `nodes` omits the members that were not started.
pub(crate) struct Nodes {
    pub(crate) nodes: Vec<Node>,
    members: usize,
    /// The client port and the peer port of each member.
    ports: Vec<u16>,
    flags: Vec<(String, String)>,
    adjust: fn(&mut ServerConfig),
    data: tempfile::TempDir,
}

/// A running node, with gRPC clients for its client port and peer port.
pub(crate) struct Node {
    pub(crate) client_port: u16,
    pub(crate) kv: KvClient<Channel>,
    pub(crate) cluster: ClusterClient<Channel>,
    pub(crate) raft: RaftClient<Channel>,
    stop: Option<oneshot::Sender<()>>,
    server: Option<JoinHandle<ActorEnd>>,
}

impl Nodes {
    /// Starts three nodes, and waits until they serve requests.
    pub(crate) async fn three() -> Self {
        let nodes = Self::with(3, 3, &[]).await;
        // Until all members are pinned, the membership cannot change and the cluster keeps no tombstones.
        for node in &nodes.nodes {
            let begun = Instant::now();
            while !node.status().await.all_pinned {
                assert!(begun.elapsed() < TIMEOUT, "the initial configuration was not committed");
                pause().await;
            }
        }
        nodes
    }

    /// Starts `running` of `members` nodes with these flags. If they form a quorum, waits until they serve requests.
    pub(crate) async fn with(running: usize, members: usize, flags: &[(&str, &str)]) -> Self {
        Self::adjusted(running, members, flags, |_| {}).await
    }

    /// Like [`Self::with`], but `adjust` can change internal limits that have no flag.
    pub(crate) async fn adjusted(
        running: usize,
        members: usize,
        flags: &[(&str, &str)],
        adjust: fn(&mut ServerConfig),
    ) -> Self {
        let flags = flags.iter().map(|(flag, value)| ((*flag).to_owned(), (*value).to_owned())).collect();
        let data = tempfile::tempdir().expect("a directory");
        let mut nodes =
            Self { nodes: Vec::new(), members, ports: free_ports(2 * members), flags, adjust, data };
        for _ in 0..running {
            nodes.start_next().await;
        }
        if 2 * running > members {
            nodes.serve().await;
        }
        nodes
    }

    /// Starts the next member that was not started.
    pub(crate) async fn start_next(&mut self) {
        self.start_next_with(&[]).await;
    }

    /// Starts the next unstarted member, with additional flags.
    pub(crate) async fn start_next_with(&mut self, flags: &[(&str, &str)]) {
        let node = self.start(self.nodes.len(), flags).await;
        self.nodes.push(node);
    }

    /// The path of a member's newest snapshot.
    pub(crate) fn newest_file(&self, index: usize) -> PathBuf {
        let dir = self.data.path().join(format!("n{}", index + 1));
        let paths =
            std::fs::read_dir(dir).expect("a data directory").map(|item| item.expect("an item").path());
        let files = paths.filter(|path| path.extension().is_some_and(|extension| extension == "db"));
        files.max().expect("a snapshot")
    }

    /// Restarts a member that has stopped.
    pub(crate) async fn start_again(&mut self, index: usize) {
        self.nodes[index] = self.start(index, &[]).await;
    }

    async fn start(&self, index: usize, flags: &[(&str, &str)]) -> Node {
        let name = format!("n{}", index + 1);
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let members: Vec<_> = (0..self.members)
            .map(|index| format!("n{}={}", index + 1, url(self.ports[2 * index + 1])))
            .collect();
        let (client_port, peer_port) = (self.ports[2 * index], self.ports[2 * index + 1]);
        let mut settings = vec![
            ("name".to_owned(), name.clone()),
            ("data-dir".to_owned(), self.data.path().join(&name).display().to_string()),
            ("listen-client-urls".to_owned(), url(client_port)),
            ("listen-peer-urls".to_owned(), url(peer_port)),
            ("initial-cluster".to_owned(), members.join(",")),
        ];
        settings.extend(self.flags.iter().cloned());
        settings.extend(flags.iter().map(|(flag, value)| ((*flag).to_owned(), (*value).to_owned())));
        let layers = Layers::merge(&settings, &|_| None, None).expect("these settings are valid");
        let mut config = ServerConfig::from_layers(&layers).expect("these settings are valid");
        // Cover both ways to serve clients: with and without dedicated client threads.
        config.client_threads = Some(2 * (index % 2));
        (self.adjust)(&mut config);
        // Create the data directory here: a node without one contacts the other initial members, which may not be
        // running.
        bootstrap_directory(&config).expect("the directory is new, or this node's");
        Node::start(config, client_port, peer_port).await
    }

    async fn serve(&self) {
        for node in &self.nodes {
            let begun = Instant::now();
            while let Err(error) = node.get("ready").await {
                assert!(begun.elapsed() < TIMEOUT, "{error}");
                pause().await;
            }
        }
    }

    /// Waits for a leader, and returns its index in `nodes`.
    pub(crate) async fn leader(&self) -> usize {
        let begun = Instant::now();
        loop {
            for (index, node) in self.nodes.iter().enumerate() {
                if node.status().await.role == "leader" {
                    return index;
                }
            }
            assert!(begun.elapsed() < TIMEOUT, "no leader was elected");
            pause().await;
        }
    }
}

impl Node {
    async fn start(config: ServerConfig, client_port: u16, peer_port: u16) -> Self {
        let server = Server::start(config).await.expect("the server starts");
        let (stop, stopped) = oneshot::channel();
        let server = tokio::spawn(server.run(async {
            // Dropping the sender also stops the server.
            let _: Result<(), _> = stopped.await;
        }));
        let channel = |port: u16| {
            let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).expect("a URL");
            endpoint.connect_lazy()
        };
        Self {
            client_port,
            kv: KvClient::new(channel(client_port)).max_decoding_message_size(16 << 20),
            cluster: ClusterClient::new(channel(client_port)),
            raft: RaftClient::new(channel(peer_port)),
            stop: Some(stop),
            server: Some(server),
        }
    }

    /// Signals the node to shut down, without waiting.
    pub(crate) fn begin_stop(&mut self) {
        drop(self.stop.take());
    }

    /// Stops the node without a graceful shutdown.
    pub(crate) fn kill(&mut self) {
        self.server.take().expect("the node runs").abort();
    }

    /// Waits until the node has shut down.
    pub(crate) async fn ended(&mut self) -> ActorEnd {
        let server = self.server.take().expect("the node runs");
        timeout(TIMEOUT, server).await.expect("the node shuts down").expect("the node does not panic")
    }

    pub(crate) async fn status(&self) -> v1::StatusResponse {
        self.cluster.clone().status(v1::StatusRequest::default()).await.expect("a status").into_inner()
    }

    pub(crate) async fn set(&self, key: &str, value: &str) -> Result<v1::SetResponse, tonic::Status> {
        self.set_if(key, value, None).await
    }

    pub(crate) async fn set_if(
        &self,
        key: &str,
        value: &str,
        if_mod_revision: Option<u64>,
    ) -> Result<v1::SetResponse, tonic::Status> {
        let request = v1::SetRequest {
            key: key.to_owned(),
            value: value.to_owned(),
            if_mod_revision,
            ..Default::default()
        };
        Ok(self.kv.clone().set(request).await?.into_inner())
    }

    pub(crate) async fn get(&self, key: &str) -> Result<Option<v1::KeyValue>, tonic::Status> {
        let request = v1::GetRequest { key: key.to_owned(), ..Default::default() };
        Ok(self.kv.clone().get(request).await?.into_inner().kv)
    }

    /// Waits until the node has no pending requests.
    pub(crate) async fn idle(&self) {
        let begun = Instant::now();
        while self.status().await.pending_requests > 0 {
            assert!(begun.elapsed() < TIMEOUT, "a request is still pending");
            pause().await;
        }
    }
}

/// Sleeps for one polling interval.
pub(crate) async fn pause() {
    tokio::time::sleep(Duration::from_millis(10)).await;
}
