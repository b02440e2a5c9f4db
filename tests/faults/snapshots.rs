//! Requests snapshots continuously during faults, so that logs are compacted and a lagging node must install a
//! snapshot.

use std::time::Duration;

use lograft::proto::v1;
use lograft::proto::v1::cluster_client::ClusterClient;
use lograft_harness::process::Cluster;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

/// The pause between snapshot requests, long enough for the log to grow by some entries.
const PAUSE: Duration = Duration::from_millis(100);
/// The deadline for a snapshot request, since the node or its disk may be frozen.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A background task that requests a snapshot from each node in turn, until it is stopped or dropped.
#[derive(Debug)]
pub(crate) struct Snapshots(JoinHandle<()>);

impl Snapshots {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.client_port).collect();
        Self(tokio::spawn(async move {
            for port in ports.iter().cycle() {
                // The request fails if the node is down or its disk is faulty.
                let _ = timeout(REQUEST_TIMEOUT, ask(*port)).await;
                sleep(PAUSE).await;
            }
        }))
    }

    pub(crate) fn stop(&self) {
        self.0.abort();
    }
}

impl Drop for Snapshots {
    fn drop(&mut self) {
        self.stop();
    }
}

async fn ask(port: u16) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let channel = Endpoint::from_shared(format!("http://127.0.0.1:{port}"))?.connect().await?;
    ClusterClient::new(channel).snapshot(v1::SnapshotRequest {}).await?;
    Ok(())
}

/// The number of snapshots written and installed, counted from the nodes' logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Files {
    pub(crate) written: usize,
    pub(crate) installed: usize,
}

impl Files {
    pub(crate) fn count(cluster: &Cluster) -> Self {
        let count = |text| cluster.nodes.iter().map(|node| node.logged(text).len()).sum();
        Self { written: count("wrote a snapshot"), installed: count("installing a snapshot") }
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.written += other.written;
        self.installed += other.installed;
    }
}
