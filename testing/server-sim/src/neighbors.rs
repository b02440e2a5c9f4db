//! Workload: a heavy tenant sends more writes than the cluster can replicate or apply, beside a quiet tenant.
//!
//! - The quiet tenant's writes, reads and renewals succeed within a bound.
//! - Its renewed lease does not expire, and its abandoned one expires on time.
//! - The heavy tenant's writes were applied, or not, as their responses have reported.
//! - Once the load stops, the cluster is idle within a bound.
//!
//! The tenants are two users at one address, or two addresses without auth. There are no faults. Heavy work takes
//! simulated time because the bandwidth between the nodes is limited, and because long entries are applied slowly.

mod heavy;
mod quiet;

use std::time::Duration;

use lograft_client::v1::change_auth_request::Change;
use lograft_client::{Options, RawClient, token, v1};
use lograft_fuzz_helpers::chance::Chance;
use lograft_harness::auth::{role, set_user};
use lograft_node::Tuning;
use lograft_node::config::settings::NodeSettings;

use crate::cluster::Cluster;
use crate::network::{Path, Profile};
use crate::simulation::data_dir;
use crate::{Violation, read_all, require};
use heavy::{HeavyTenant, Ledger, Load};
use quiet::QuietTenant;

/// How long the heavy tenant sends.
const LOAD: Duration = Duration::from_secs(5);
/// The nodes' `--request-timeout`. It is shorter than the heavy tenant's backlog, so that writes time out.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest that a request of the quiet tenant may take, in addition to [`BOUND_ROUND_TRIPS`]. It covers slow
/// flushes, and the heavy tenant's writes that are already in the log.
const BOUND: Duration = Duration::from_millis(800);
/// Two round trips for a forwarded write, and two for the writes that are being replicated.
const BOUND_ROUND_TRIPS: u32 = 4;
/// With users, a follower first confirms that its view of the permissions is current: one round trip to the leader, and
/// one from there to a majority. Only then does it forward a renewal.
const AUTHORIZATION_ROUND_TRIPS: u32 = 2;

/// The bandwidth between two nodes: 20 Mbit/s.
const BYTES_PER_SECOND: u64 = 2_500_000;
/// Low enough that a transaction of 128 writes is a long entry.
const LONG_ENTRY_KEYS: usize = 100;
/// How long it takes to apply a long entry.
const JOB_DURATION: Duration = Duration::from_millis(20);

/// The simulated links and jobs are much slower than the real ones for which the default window is sized.
const WRITE_WINDOW: u64 = 128 << 10;

/// Runs a seed. Returns the number of responses verified.
///
/// # Errors
/// Fails with all the checks that did not hold.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let load = chance.pick(&Load::ALL);
    let has_users = chance.percent(50);
    let leader = start_nodes(cluster, chance)?;
    let round_trip = cluster.profile().nodes.round_trip();
    let bound = BOUND + BOUND_ROUND_TRIPS * round_trip;
    let [heavy_node, quiet_node] = [(); 2].map(|()| (leader + chance.pick(&[0, 0, 1, 2])) % 3);

    let [operator_token, heavy_token, quiet_token] = [(); 3].map(|()| has_users.then(token::new));
    let operator = client(cluster, leader, operator_token.clone());
    cluster.wait("the keys are written", heavy::fill(operator.clone(), load))?;
    if let (Some(operators), Some(heavys), Some(quiets)) =
        (operator_token, heavy_token.clone(), quiet_token.clone())
    {
        cluster.wait("auth is enabled", enable_auth(operator.clone(), [operators, heavys, quiets]))?;
    }
    let quiet = client(cluster, quiet_node, quiet_token);
    let renewal_bound = if has_users && quiet_node != leader {
        bound + AUTHORIZATION_ROUND_TRIPS * round_trip
    } else {
        bound
    };
    let quiet = QuietTenant::grant_leases(quiet, bound, renewal_bound);
    let quiet = cluster.wait("the leases are granted", quiet)?;
    let heavy = HeavyTenant {
        load,
        endpoint: cluster.endpoint(heavy_node),
        options: Options { token: heavy_token, ..cluster.options(&[heavy_node]) },
        uses_library: chance.percent(50),
        has_short_deadlines: chance.percent(50),
        ledger: Ledger::default(),
    };
    tracing::info!(leader, heavy_node, quiet_node, has_users, ?heavy, ?bound, "the tenants");

    // After the load, its last writes time out or are applied, and then their keys expire.
    let drain = REQUEST_TIMEOUT + Duration::from_millis(heavy::TTL_MS) + bound;
    cluster.simulation.set_job_duration(JOB_DURATION);
    let observations = cluster.spawn(quiet.run(LOAD + drain));
    send_load(cluster, &heavy, has_users, chance)?;
    let mut checks = cluster.until("the quiet tenant finishes", |_| observations.take())?;

    checks.push(require_idle(cluster, bound).map(|()| 0));
    let written = cluster.wait("the keys are read", read_all(operator, heavy::PREFIX))?;
    checks.push(heavy.ledger.verify(&written));

    let violations: Vec<_> =
        checks.iter().filter_map(|check| Some(check.as_ref().err()?.0.as_str())).collect();
    require!(violations.is_empty(), "beside {load:?}: {}", violations.join("; "));
    Ok(checks.into_iter().flatten().sum())
}

/// Starts three nodes, and returns the leader.
fn start_nodes(cluster: &mut Cluster, chance: &mut Chance) -> Result<usize, Violation> {
    let nodes = Path { bytes_per_second: Some(BYTES_PER_SECOND), ..Profile::draw(chance).nodes };
    cluster.set_profile(Profile { nodes, clients: Path::LOCAL, ..Profile::PLAIN });
    cluster.settings = NodeSettings { max_segment_bytes: 4 << 20, ..NodeSettings::default() };
    cluster.tuning =
        Tuning { long_entry_keys: LONG_ENTRY_KEYS, write_window: WRITE_WINDOW, ..Tuning::default() };

    let nodes = [(); 3].map(|()| cluster.add_node());
    for node in &mut cluster.nodes {
        node.flags.insert("request-timeout", format!("{}ms", REQUEST_TIMEOUT.as_millis()));
    }
    cluster.list_members(&nodes);
    cluster.calm()?;
    cluster.until("a leader", Cluster::leader)
}

fn client(cluster: &Cluster, node: usize, token: Option<String>) -> RawClient {
    RawClient::new(&Options { token, ..cluster.options(&[node]) }).expect("the endpoint is valid")
}

async fn enable_auth(operator: RawClient, [operators, heavys, quiets]: [String; 3]) {
    set_user(&operator, v1::Role { operator: true, ..role("operator", "") }, &operators).await;
    set_user(&operator, role("heavy", ""), &heavys).await;
    set_user(&operator, role("quiet", ""), &quiets).await;
    operator.change_auth(Change::Enabled(true)).await.expect("auth is enabled");
}

/// Runs the heavy tenant's process for [`LOAD`], and kills it with its requests in flight. In some seeds that happens
/// several times, and each new process adds to the backlog of the dropped connections.
fn send_load(
    cluster: &mut Cluster,
    heavy: &HeavyTenant,
    shares_address: bool,
    chance: &mut Chance,
) -> Result<(), Violation> {
    let machine = cluster.add_second_client_machine("heavy", shares_address);
    let processes = chance.pick(&[1, 1, 2]);
    for _ in 0..processes {
        cluster.simulation.start(machine, heavy.clone().send(chance.seed()));
        cluster.run_for(LOAD / processes)?;
        cluster.simulation.kill(machine, &data_dir("heavy"), true);
    }
    Ok(())
}

/// Requires that within `bound` all nodes have applied the same whole log, and have no pending requests.
fn require_idle(cluster: &mut Cluster, bound: Duration) -> Result<(), Violation> {
    let deadline = cluster.simulation.now() + bound;
    loop {
        let mut statuses = Vec::new();
        for node in cluster.all() {
            statuses.push(cluster.next_status(node)?);
        }
        let last = statuses.iter().map(|status| status.last_index).max().expect("there are nodes");
        let Some(busy) =
            statuses.iter().find(|status| status.applied_index < last || status.pending_requests > 0)
        else {
            return Ok(());
        };
        require!(
            cluster.simulation.now() < deadline,
            "the cluster is not idle after the load: {} has applied {} of {last} entries, and has {} pending requests",
            busy.name,
            busy.applied_index,
            busy.pending_requests
        );
    }
}
