//! A cluster in this process, with an [`Endpoint`] for each node and helpers to set up auth.

use lograft::client::token;
use lograft::config::ServerConfig;

use crate::api::call::call;
use crate::api::endpoint::Endpoint;
use crate::support::servers::Servers;
pub(crate) use crate::support::servers::TIMEOUT;

/// The sampling step: replication is slow in the dev profile, so a single node runs a whole table and a cluster only
/// every seventh case. No column of a table has a multiple of seven values, so the sample covers every column.
pub(crate) const SAMPLE: usize = 7;

pub(crate) struct Cluster {
    /// The nodes' endpoints, leader first. Once auth is enabled, they carry the token of the user `root`.
    pub(crate) nodes: Vec<Endpoint>,
    servers: Servers,
}

impl Cluster {
    pub(crate) async fn start(size: usize, adjust: fn(&mut ServerConfig)) -> Self {
        let servers = Servers::start(size, &[], adjust).await;
        Self { nodes: servers.ports.iter().map(|port| Endpoint::new(*port)).collect(), servers }
    }

    /// Stops one of [`Self::nodes`] gracefully.
    pub(crate) async fn stop(&self, node: usize) {
        self.servers.stop(self.nodes[node].port).await;
    }

    pub(crate) async fn enable_auth(&mut self) {
        let token = self.add_user("root", "operator:true keys{read:true write:true}").await;
        self.nodes = self.nodes.iter().map(|node| node.with_token(Some(&token))).collect();
        self.change_auth("enabled:true").await;
    }

    /// Adds a user with a role of the same name, and returns a token. `role`: the fields of `v1::Role`.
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
