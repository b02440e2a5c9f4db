//! The memory and start time of a Lograft node with a large state.
//!
//! Fills a cluster with values of 5 KB, kills a follower, and starts it again. Its files are still in the page cache.

use std::path::Path;
use std::time::Duration;

use lograft::proto::etcd::etcdserverpb as pb;
use tokio::time::{Instant, sleep};

use crate::kubernetes::{fill, object_key};
use crate::support::etcd::Etcd;
use crate::support::{Cluster, Node, leader, ready, rss_anon_mib};

const VALUE_BYTES: usize = 5000;
const TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) async fn measure(program: &Path, size_bytes: u64) {
    let mut cluster = Cluster::start(3, program, &[]);
    ready::<Etcd>(&cluster.endpoints).await;
    let objects = size_bytes.div_ceil(VALUE_BYTES as u64).max(1);
    let started = Instant::now();
    fill(&leader::<Etcd>(&cluster.endpoints).await, objects, VALUE_BYTES..=VALUE_BYTES).await;
    let fill_s = started.elapsed().as_secs_f64();

    let leader = leader::<Etcd>(&cluster.endpoints).await;
    let follower = cluster.endpoints.iter().position(|endpoint| *endpoint != leader).expect("a follower");
    await_read(&cluster.endpoints[follower], objects - 1).await;
    let before_mib = rss_anon_mib(&cluster.processes.nodes[follower]);
    let started = cluster.restart(follower);
    await_read(&cluster.endpoints[follower], objects - 1).await;
    let start_s = started.elapsed().as_secs_f64();
    let after_mib = rss_anon_mib(&cluster.processes.nodes[follower]);

    println!(
        "| state, MiB | keys | fill, s | anonymous memory, MiB | after the restart, MiB | start to first read, s |"
    );
    println!("|---|---|---|---|---|---|");
    println!(
        "| {} | {objects} | {fill_s:.1} | {before_mib:.0} | {after_mib:.0} | {start_s:.2} |",
        size_bytes >> 20
    );
}

/// Waits until a node serves a linearizable read, for which it must have applied the whole state.
async fn await_read(endpoint: &str, object: u64) {
    let get = pb::RangeRequest { key: object_key(object), ..Default::default() };
    let started = Instant::now();
    loop {
        if let Ok(etcd) = Etcd::dial(endpoint).await
            && let Ok(response) = etcd.range(get.clone()).await
        {
            return assert_eq!(response.kvs.len(), 1, "{endpoint} has lost a key");
        }
        assert!(started.elapsed() < TIMEOUT, "{endpoint} serves no reads");
        sleep(Duration::from_millis(10)).await;
    }
}
