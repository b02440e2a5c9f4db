//! A cluster in this process, with clients for etcd's API and helpers to set up auth.

use lograft::client::{Options, RawClient, token};
use lograft::proto::v1;
use lograft::proto::v1::change_auth_request::Change;

use crate::etcd::client::Etcd;
use crate::support::servers::Servers;
pub(crate) use crate::support::servers::{TIMEOUT, until};

pub(crate) struct Cluster {
    /// A client of each node, leader first. They send no token.
    pub(crate) nodes: Vec<Etcd>,
    /// The token of the operator `root`, who exists once auth is enabled.
    pub(crate) root_token: String,
    servers: Servers,
}

impl Cluster {
    /// Starts nodes named `n0`, `n1`, …, with these flags.
    pub(crate) async fn start(size: usize, flags: &[(&str, &str)]) -> Self {
        let servers = Servers::start(size, flags, |_| {}).await;
        let nodes = servers.ports.iter().map(|port| Etcd::new(*port)).collect();
        Self { nodes, root_token: token::new(), servers }
    }

    /// Returns a client of the first node for Lograft's own API, with the token of `root`.
    pub(crate) fn lograft(&self) -> RawClient {
        let (endpoints, token) =
            (vec![format!("127.0.0.1:{}", self.nodes[0].port)], Some(self.root_token.clone()));
        RawClient::new(&Options { endpoints, token, command_timeout: TIMEOUT, ..Options::default() })
            .expect("a client")
    }

    /// Stops one of [`Self::nodes`] gracefully.
    pub(crate) async fn stop(&self, node: usize) {
        self.servers.stop(self.nodes[node].port).await;
    }

    pub(crate) async fn enable_auth(&self) {
        self.set_user("root", "", true, &self.root_token).await;
        self.change_auth(Change::Enabled(true)).await;
    }

    /// Adds a user who may read and write a prefix, and returns a token.
    pub(crate) async fn add_user(&self, name: &str, prefix: &str) -> String {
        let token = token::new();
        self.set_user(name, prefix, false, &token).await;
        token
    }

    async fn set_user(&self, name: &str, prefix: &str, operator: bool, token: &str) {
        let keys =
            vec![v1::KeyPermission { prefix: prefix.into(), read: true, write: true, ..Default::default() }];
        self.change_auth(Change::SetRole(v1::Role {
            name: name.into(),
            keys,
            operator,
            ..Default::default()
        }))
        .await;
        let user = v1::User { name: name.into(), roles: vec![name.into()], ..Default::default() };
        self.change_auth(Change::SetUser(user)).await;
        let sha256 = token::digest(token).expect("a token");
        self.change_auth(Change::AddToken(v1::Token { user: name.into(), sha256, ..Default::default() }))
            .await;
    }

    pub(crate) async fn change_auth(&self, change: Change) {
        self.lograft().change_auth(change).await.expect("the change is applied");
    }
}
