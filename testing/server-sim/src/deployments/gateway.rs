//! A gateway: a process on its own machine, which mirrors the instances and checks each state that it sees.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use lograft_client::{Client, Mirror};

use super::PREFIX;
use crate::cluster::Cluster;
use crate::{Verdict, Violation, locked, retry};

/// What the operator and the gateways share.
#[derive(Debug, Default)]
pub(super) struct Shared {
    /// The keys that every mirror must have, with the instances that each may name.
    pub(super) expected: BTreeMap<&'static str, Vec<String>>,
    /// The number of mirror states that were compared with the cluster's.
    pub(super) verified: u64,
}

/// Starts a gateway, and returns its mirror.
pub(super) fn start(
    cluster: &mut Cluster,
    client: Client,
    shared: &Arc<Mutex<Shared>>,
) -> Result<Mirror, Violation> {
    let machine = cluster.spawn_on_own_machine(async {});
    let shared = Arc::clone(shared);
    let verdict = cluster.verdict.clone();
    let task = cluster.simulation.spawn(machine, async move {
        let mirror = retry(|| client.mirror(PREFIX).into_future()).await;
        tokio::spawn(check_instances(mirror.clone(), Arc::clone(&shared), verdict.clone()));
        tokio::spawn(check_revisions(client, mirror.clone(), shared, verdict));
        mirror
    });
    cluster.until("a gateway starts", |_| task.take())
}

/// Checks that each state has the expected instances.
async fn check_instances(mut mirror: Mirror, shared: Arc<Mutex<Shared>>, verdict: Verdict) {
    while let Ok(snapshot) = mirror.changed().await {
        for (key, names) in &locked(&shared).expected {
            let Some(entry) = snapshot.get(key) else {
                return verdict
                    .violate(format!("a mirror has lost {key}, although {names:?} ran all the time"));
            };
            let shown = String::from_utf8_lossy(entry.value());
            if !names.iter().any(|name| *name == shown) {
                return verdict
                    .violate(format!("a mirror shows {shown} at {key}, which belongs to {names:?}"));
            }
        }
    }
}

/// Compares each state with the keys at its revision.
async fn check_revisions(client: Client, mut mirror: Mirror, shared: Arc<Mutex<Shared>>, verdict: Verdict) {
    while let Ok(snapshot) = mirror.changed().await {
        // The cluster may be unreachable, or may no longer have the revision.
        let Ok(listed) = client.list(PREFIX).at_revision(snapshot.revision()).await else { continue };
        if !snapshot.iter().eq(&listed) {
            return verdict.violate(format!("a mirror shows {snapshot:?}, but that revision has {listed:?}"));
        }
        locked(&shared).verified += 1;
    }
}
