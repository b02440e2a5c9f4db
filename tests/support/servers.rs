//! A cluster of [`Server`]s in this process. The nodes stop with the test's runtime.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lograft::client::{Options, RawClient};
use lograft::config::{Layers, ServerConfig};
use lograft::server::{Server, bootstrap_directory};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::ports::free_ports;

/// After this time a test fails instead of hanging.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Servers {
    /// The client ports, leader first.
    pub(crate) ports: Vec<u16>,
    /// By client port: the signal that stops the node, and the one that reports that it has stopped.
    stops: BTreeMap<u16, [Arc<Notify>; 2]>,
    _data: tempfile::TempDir,
}

impl Servers {
    /// Starts nodes named `n0`, `n1`, …, and waits for a leader. `adjust` changes the settings that `flags` result in.
    pub(crate) async fn start(size: usize, flags: &[(&str, &str)], adjust: fn(&mut ServerConfig)) -> Self {
        let (data, ports) = (tempfile::tempdir().expect("a directory"), free_ports(2 * size));
        let url = |port: usize| format!("http://127.0.0.1:{}", ports[port]);
        let members: Vec<_> = (0..size).map(|node| format!("n{node}={}", url(size + node))).collect();
        let mut stops = BTreeMap::new();
        for (node, port) in ports[..size].iter().enumerate() {
            let defaults = [
                ("name", format!("n{node}")),
                ("data-dir", data.path().join(node.to_string()).display().to_string()),
                ("listen-client-urls", url(node)),
                ("listen-peer-urls", url(size + node)),
                ("initial-cluster", members.join(",")),
                // Requests are not retried, so a busy machine must not cause an election or a timeout.
                ("election-timeout", "2s".to_owned()),
                ("request-timeout", "30s".to_owned()),
            ];
            let defaults =
                defaults.into_iter().filter(|(name, _)| flags.iter().all(|(flag, _)| flag != name));
            let settings = defaults.chain(flags.iter().map(|(name, value)| (*name, (*value).to_owned())));
            let settings: Vec<_> = settings.map(|(name, value)| (name.to_owned(), value)).collect();
            let layers = Layers::merge(&settings, &|_| None, None).expect("valid settings");
            let mut config = ServerConfig::from_layers(&layers).expect("valid settings");
            adjust(&mut config);
            bootstrap_directory(&config).expect("a new directory");
            let server = Server::start(config).await.expect("the server starts");
            let [stop, stopped] = stops.entry(*port).or_insert_with(<[Arc<Notify>; 2]>::default).clone();
            tokio::spawn(async move {
                server.run(stop.notified()).await;
                stopped.notify_one();
            });
        }
        let mut ports = ports[..size].to_vec();
        until("a leader is elected", async || {
            ports.rotate_left(1);
            is_ready_leader(ports[0]).await
        })
        .await;
        Self { ports, stops, _data: data }
    }

    /// Stops the node with this client port gracefully.
    pub(crate) async fn stop(&self, port: u16) {
        let [stop, stopped] = &self.stops[&port];
        stop.notify_one();
        stopped.notified().await;
    }
}

async fn is_ready_leader(port: u16) -> bool {
    let endpoints = vec![format!("127.0.0.1:{port}")];
    let client = RawClient::new(&Options { endpoints, command_timeout: TIMEOUT, ..Options::default() });
    client.expect("a client").status().await.is_ok_and(|status| {
        // Until all members have agreed on a feature level, the cluster rejects some writes.
        let level = status.feature_level;
        let is_agreed = level > 0 && status.members.iter().all(|member| member.feature_level == level);
        status.role == "leader" && status.all_pinned && is_agreed
    })
}

/// Polls a condition until it holds.
pub(crate) async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds().await {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        sleep(Duration::from_millis(10)).await;
    }
}
