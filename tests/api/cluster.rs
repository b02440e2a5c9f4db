//! A cluster of [`Server`]s in this process. The nodes stop with the test's runtime.

use std::time::Duration;

use lograft::client::token;
use lograft::config::{Layers, ServerConfig};
use lograft::proto::v1;
use lograft::server::{Server, bootstrap_directory};
use tokio::time::{Instant, sleep};

use crate::call::call;
use crate::endpoint::Endpoint;
use crate::ports::free_ports;

/// After this time a test fails instead of hanging.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The sampling step: replication is slow in the dev profile, so a single node runs a whole table and a cluster only
/// every seventh case. No column of a table has a multiple of seven values, so the sample covers every column.
pub(crate) const SAMPLE: usize = 7;

pub(crate) struct Cluster {
    /// The nodes' endpoints, leader first. Once auth is enabled, they carry the token of the user `root`.
    pub(crate) nodes: Vec<Endpoint>,
    _data: tempfile::TempDir,
}

impl Cluster {
    pub(crate) async fn start(size: usize, adjust: fn(&mut ServerConfig)) -> Self {
        let (data, ports) = (tempfile::tempdir().expect("a directory"), free_ports(2 * size));
        let url = |port: usize| format!("http://127.0.0.1:{}", ports[port]);
        let members: Vec<_> = (0..size).map(|node| format!("n{node}={}", url(size + node))).collect();
        for node in 0..size {
            let settings = [
                ("name", format!("n{node}")),
                ("data-dir", data.path().join(node.to_string()).display().to_string()),
                ("listen-client-urls", url(node)),
                ("listen-peer-urls", url(size + node)),
                ("initial-cluster", members.join(",")),
                // Requests are not retried, so a busy machine must not cause an election or a timeout.
                ("election-timeout", "2s".to_owned()),
                ("request-timeout", "30s".to_owned()),
            ];
            let settings = settings.map(|(name, value)| (name.to_owned(), value));
            let layers = Layers::merge(&settings, &|_| None, None).expect("valid settings");
            let mut config = ServerConfig::from_layers(&layers).expect("valid settings");
            adjust(&mut config);
            bootstrap_directory(&config).expect("a new directory");
            let server = Server::start(config).await.expect("the server starts");
            tokio::spawn(server.run(std::future::pending()));
        }
        let mut nodes: Vec<_> = ports[..size].iter().map(|port| Endpoint::new(*port)).collect();
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status: v1::StatusResponse = nodes[0].expect(&call("Cluster/Status", "")).await;
            // Until all members have agreed on a feature level, the cluster rejects some writes.
            let level = status.feature_level;
            let is_agreed = level > 0 && status.members.iter().all(|member| member.feature_level == level);
            if status.role == "leader" && status.all_pinned && is_agreed {
                return Self { nodes, _data: data };
            }
            assert!(Instant::now() < deadline, "no leader was elected");
            nodes.rotate_left(1);
            sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn enable_auth(&mut self) {
        let token = self.add_user("root", "operator:true keys{read:true write:true}").await;
        self.nodes = self.nodes.iter().map(|node| node.with_token(Some(&token))).collect();
        self.change_auth("enabled:true").await;
    }

    /// Adds a user with a role of the same name, and returns a token. `role`: the fields of [`v1::Role`].
    pub(crate) async fn add_user(&self, name: &str, role: &str) -> String {
        let token = token::new();
        self.set_user(name, role, &token).await;
        token
    }

    pub(crate) async fn set_user(&self, name: &str, role: &str, token: &str) {
        self.change_auth(&format!("set_role{{name:'{name}' {role}}}")).await;
        self.change_auth(&format!("set_user{{name:'{name}' roles:'{name}'}}")).await;
        self.change_auth(&format!("add_token{{user:'{name}' sha256:'{}'}}", digest(token))).await;
    }

    pub(crate) async fn change_auth(&self, change: &str) {
        self.run("Auth/Change", change).await;
    }

    /// Sends a request as `root`, and waits until all nodes have applied it.
    pub(crate) async fn run(&self, method: &'static str, request: &str) {
        self.nodes[0].expect::<()>(&call(method, request)).await;
        for node in &self.nodes[1..] {
            node.expect::<()>(&call("Kv/Get", "key:'any'")).await;
        }
    }
}

pub(crate) fn digest(token: &str) -> String {
    token::digest(token).expect("a token")
}
