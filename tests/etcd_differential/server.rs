//! A fresh single-node etcd or Lograft, as a child process.

use std::env;
use std::process::Command;

use lograft_harness::etcd::prefix;
use lograft_harness::process::{Cluster, Node, program};
use lograft_harness::{TIMEOUT, pause};
use tokio::time::Instant;

use crate::etcd_differential::client::Client;

/// A running server, which is killed on drop.
pub(crate) struct Server {
    pub(crate) client: Client,
    _cluster: Cluster,
}

impl Server {
    /// Starts the etcd that the variable `ETCD` names. Its election timeout stays at the default, because the shortest
    /// TTL of a lease follows from it.
    pub(crate) async fn etcd() -> Self {
        let program =
            env::var("ETCD").expect("ETCD names etcd's binary: see scripts/soak-parts/etcd-differential");
        let mut command = Command::new(program);
        command.args(["--unsafe-no-fsync", "--log-level=error"]);
        Self::start(command, Node::etcd_arguments).await
    }

    /// Starts the Lograft that was built with the tests, unless the variable `LOGRAFT` names another one.
    pub(crate) async fn lograft() -> Self {
        Self::start(Command::new(program()), Node::arguments).await
    }

    async fn start(mut command: Command, arguments: fn(&Node) -> Vec<String>) -> Self {
        let directory =
            tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a directory");
        let mut cluster = Cluster::new_in(directory, 1);
        let etcd = cluster.etcd(0);
        let node = &mut cluster.nodes[0];
        // Both servers would take environment variables for settings.
        command.args(arguments(node)).env_clear();
        node.start_as(command);
        let begun = Instant::now();
        while let Err(error) = etcd.range(prefix("a")).await {
            assert!(node.try_wait().is_none() && begun.elapsed() < TIMEOUT, "{error}\n{}", node.log_tail());
            pause().await;
        }
        Self { client: Client::new(node.client_port), _cluster: cluster }
    }
}
