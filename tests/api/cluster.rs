//! Drives an in-process cluster with requests and roles in protobuf's text format.

use lograft::client::token;
use lograft::config::ServerConfig;
use lograft_harness::balancer::Balancer;
use lograft_harness::{auth, in_process};
use prost_reflect::DynamicMessage;

use crate::api::call::{POOL, call};
use crate::api::endpoint::Endpoint;

/// The sampling step: replication is slow in the dev profile, so a single node runs a whole table and a cluster only
/// every seventh case. No column of a table has a multiple of seven values, so the sample covers every column.
pub(crate) const SAMPLE: usize = 7;

pub(crate) struct Cluster {
    /// The nodes' endpoints, leader first. Once auth is enabled, they carry the token of the user `root`.
    pub(crate) nodes: Vec<Endpoint>,
    servers: in_process::Cluster,
}

impl Cluster {
    pub(crate) async fn start(size: usize, adjust: fn(&mut ServerConfig)) -> Self {
        Self::over(in_process::Cluster::start_adjusted(size, &[], adjust).await)
    }

    /// Starts three nodes. Also returns the proxy through which the last one hears from its peers.
    pub(crate) async fn start_with_proxy() -> (Self, Balancer) {
        let mut servers = in_process::Cluster::new(3);
        let mut proxies = servers.proxy_peers().await;
        let servers = servers.started(&[], |_| {}).await;
        let proxy = proxies.remove(&servers.nodes[2].name).expect("each node has a proxy");
        (Self::over(servers), proxy)
    }

    fn over(servers: in_process::Cluster) -> Self {
        Self { nodes: servers.nodes.iter().map(|node| Endpoint::new(node.client_port)).collect(), servers }
    }

    /// Stops one of [`Self::nodes`] gracefully.
    pub(crate) async fn stop(&self, node: usize) {
        self.servers.stop(node).await;
    }

    pub(crate) async fn enable_auth(&mut self) {
        self.servers.enable_auth().await;
        self.nodes = self.nodes.iter().map(|node| node.with_token(Some(&self.servers.root_token))).collect();
        self.catch_up().await;
    }

    /// Adds a user with a role of the same name, and returns a token. `role`: the fields of `v1::Role`.
    pub(crate) async fn add_user(&self, name: &str, role: &str) -> String {
        let token = token::new();
        self.set_user(name, role, &token).await;
        token
    }

    pub(crate) async fn set_user(&self, name: &str, role: &str, token: &str) {
        let descriptor = POOL.get_message_by_name("lograft.v1.Role").expect("the message exists");
        let role =
            DynamicMessage::parse_text_format(descriptor, &format!("name:'{name}' {role}")).expect("a role");
        auth::set_user(&self.servers.lograft(), role.transcode_to().expect("a role"), token).await;
        self.catch_up().await;
    }

    pub(crate) async fn change_auth(&self, change: &str) {
        self.run("Auth/Change", change).await;
    }

    /// Sends a request as `root`, and waits until all nodes have applied it.
    pub(crate) async fn run(&self, method: &'static str, request: &str) {
        self.nodes[0].expect::<()>(&call(method, request)).await;
        self.catch_up().await;
    }

    async fn catch_up(&self) {
        for node in &self.nodes[1..] {
            node.expect::<()>(&call("Kv/Get", "key:'any'")).await;
        }
    }
}
