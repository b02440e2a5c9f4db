//! While faults strike, nodes are asked for database files all the time. So files are written, logs are compacted, and
//! a node that comes back late is sent a file.

use std::time::Duration;

use lograft::proto::v1;
use lograft::proto::v1::cluster_client::ClusterClient;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

use crate::support::Cluster;

/// The pause between two requests: a log grows by some entries meanwhile.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a node may take: it may be frozen, or its disk may be.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the nodes for database files in turn, until it is dropped.
#[derive(Debug)]
pub(crate) struct Snapshots(JoinHandle<()>);

impl Snapshots {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.client_port).collect();
        Self(tokio::spawn(async move {
            for port in ports.iter().cycle() {
                // A node that is down, or whose disk is sick, writes none.
                let _ = timeout(REQUEST_TIMEOUT, ask(*port)).await;
                sleep(PAUSE).await;
            }
        }))
    }
}

impl Drop for Snapshots {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn ask(port: u16) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let channel = Endpoint::from_shared(format!("http://127.0.0.1:{port}"))?.connect().await?;
    ClusterClient::new(channel).snapshot(v1::SnapshotRequest {}).await?;
    Ok(())
}

/// What the nodes have said about their files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Files {
    pub(crate) written: usize,
    pub(crate) installed: usize,
}

impl Files {
    pub(crate) fn count(cluster: &Cluster) -> Self {
        let count = |text| cluster.nodes.iter().map(|node| node.logged(text).len()).sum();
        Self {
            written: count("wrote a database file"),
            installed: count("takes the state from a database file"),
        }
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.written += other.written;
        self.installed += other.installed;
    }
}
