//! Workload: the members call each other through [proxies](sidecar) that share and replace their connections, and an
//! operator enables authentication.
//!
//! Invariants: every member serves once the faults stop. A non-member that calls through the same proxies is refused. If
//! the proxies drop the members' proofs, authentication stays disabled.

pub mod sidecar;

use std::net::SocketAddr;
use std::time::Duration;

use lograft_client::v1::change_auth_request::Change;
use lograft_client::{Options, RawClient, Reason, token, v1};
use lograft_fuzz_helpers::chance::Chance;
use lograft_proto::v1::raft_client::RaftClient;
use tonic::Code;

use crate::auth::{change, role, token_of, user};
use crate::cluster::Cluster;
use crate::{Violation, require, retry, set_request};
use sidecar::Sidecar;

/// Duration of the fault injection phase.
const FAULTS: Duration = Duration::from_secs(10);

/// Long enough for each member to report to the others twice.
const REPORTS: Duration = Duration::from_secs(3);

/// Runs the workload for one seed. Returns the number of responses verified.
///
/// # Errors
/// Fails if an invariant is violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let sidecar = Sidecar { calls_per_connection: chance.pick(&[1, 3, 1_000]), drops_proofs: true };
    cluster.sidecar = Some(sidecar);
    let nodes: Vec<usize> = (0..3).map(|_| cluster.add_node()).collect();
    cluster.list_members(&nodes);
    for &node in &nodes {
        let url = cluster.peer_url(node);
        cluster.nodes[node].flags.insert("initial-advertise-peer-urls", url);
        cluster.nodes[node].flags.insert("allow-plaintext-auth", "true".to_owned());
    }
    cluster.calm()?;

    let token = token::new();
    let operator = |cluster: &Cluster, node: usize| {
        let options =
            Options { token: Some(token.clone()), insecure_token: true, ..cluster.options(&[node]) };
        RawClient::new(&options).expect("the endpoints are valid")
    };
    let client = operator(cluster, 0);
    let changes =
        [role("all", "", "rw"), user("operator", &["all"]), Change::AddToken(token_of("operator", &token))];
    cluster.wait("the operator exists", async move {
        for next in changes {
            change(&client, next).await;
        }
    })?;
    for &node in &nodes {
        // A node that has just started has had no report yet.
        cluster.kill(node, true);
        cluster.calm()?;
        let reason = cluster.wait("enabling is answered", enable(operator(cluster, node)))?;
        require!(reason == Some(Reason::WouldLockOut), "enabling was not refused, although no proof arrives");
    }

    cluster.sidecar = Some(Sidecar { drops_proofs: false, ..sidecar });
    for &node in &nodes {
        cluster.kill(node, true);
    }
    cluster.calm()?;
    cluster.run_for(REPORTS)?;
    let reason = cluster.wait("enabling is answered", enable(operator(cluster, 0)))?;
    require!(reason.is_none(), "enabling was refused with {reason:?}");

    cluster.disturb(FAULTS, chance)?;
    cluster.recover();
    for &node in &nodes {
        let client = operator(cluster, node);
        cluster.wait("each member serves", async move {
            retry(|| client.set(set_request("key", "value"))).await
        })?;
        let proxy = SocketAddr::new(cluster.nodes[node].address, sidecar::PORT);
        let is_refused =
            cluster.wait("the non-member is answered", retry(move || call_as_non_member(proxy)))?;
        require!(is_refused, "a non-member was served through the proxy of n{}", node + 1);
    }
    Ok(3 * nodes.len() as u64 + 1)
}

/// Enables authentication. Returns the reason of a final refusal.
async fn enable(operator: RawClient) -> Option<Reason> {
    retry(|| async {
        match operator.change_auth(Change::Enabled(true)).await {
            Ok(_) => Ok(None),
            Err(error) if error.reason() == Some(Reason::WouldLockOut) => Ok(error.reason()),
            Err(error) => Err(error),
        }
    })
    .await
}

/// Opens a stream that is for members only. Returns whether that was refused.
async fn call_as_non_member(proxy: SocketAddr) -> Result<bool, ()> {
    let channel = sidecar::dial(proxy).await.map_err(drop)?;
    let requests = futures_util::stream::empty::<v1::ForwardRequest>();
    match RaftClient::new(channel).forward(requests).await {
        Ok(_) => Ok(false),
        Err(status) if status.code() == Code::Unauthenticated => Ok(true),
        Err(_) => Err(()),
    }
}
