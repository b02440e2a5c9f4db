//! The phase in which a node with a new or restored directory [bootstraps or joins](crate::peer::join) its cluster.

use std::pin::pin;
use std::time::Duration;

use lograft_config::{ConfigError, HttpUrl, ServerConfig, node_id};
use lograft_storage::{Directory, Meta};
use lograft_types::{ClusterId, Instance};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::warn;

use super::StartError;
use super::lifecycle::{Lifecycle, Phase};
use super::ports::PortsTls;
use crate::data_dir::enrollment::{former_peers, record_members, record_result, restored_with};
use crate::data_dir::new_incarnation;
use crate::peer::join::{Calls, JoiningNode, JoiningNodeService, MAX_CALLERS, RejoinState, Waiting};
use crate::peer::repair::agreement::Agreement;
use crate::peer::routes::bootstrap_peer_router;
use crate::peer::{Dialback, Dialer};

/// How often a waiting node checks whether a volume was mounted over its data directory.
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long an initial member looks for its cluster before systemd hears that there is none. A reinstalled machine's
/// network may come up a few seconds after the node, and a rollout would then erase the next member.
const SEARCH_PERIOD: Duration = Duration::from_secs(7);

/// Asks the other members whether this new node should bootstrap or join, and answers the same question from them.
/// Meanwhile, clients get an error that names the members still awaited.
///
/// # Errors
/// Fails if the cluster exists and does not expect this data directory, or if the directory is swapped meanwhile.
pub(super) async fn become_member(
    config: &ServerConfig,
    directory: &mut Directory,
    lifecycle: &mut Lifecycle,
) -> Result<(), StartError> {
    let new = directory.meta().expect("an initialized data directory should have metadata").clone();
    let is_restored = new.state.is_restored();
    let is_tentative = new.tentative_since_s.is_some();
    let replaces_cluster = is_restored && !is_tentative;
    // The other members may still need the state that this node has chosen.
    let agreement =
        is_restored.then(|| Agreement::open(directory.path(), &new, None, Vec::new())).transpose()?;
    let is_used = agreement.as_ref().is_some_and(|own| own.is_used(&own.candidate));
    let offer = agreement.map(|agreement| (agreement, Dialback::for_first_state(&new)));
    let mut dialer = Dialer::new(lifecycle.tls.peers.clone(), None);
    if let Some((_, dialback)) = &offer {
        dialer = dialer.with_dialback(dialback.clone());
    }
    let restored_crc32c = new.state.first().snapshot().map(|id| id.crc32c);
    let bootstrap_cluster = match config.may_bootstrap() {
        _ if is_restored => Some(new.cluster_id),
        _ if new.is_late() => None,
        true => Some(config.bootstrap_identity(0)?.identity.cluster),
        false => None,
    };
    let rejoin = RejoinState::default();
    let mut waits = rejoin.subscribe();
    let joining_node = JoiningNode {
        name: new.name.clone(),
        url: config.peer_url.clone(),
        incarnation: new.incarnation,
        feature_level: config.feature_level,
        bootstrap_cluster,
        cluster_token: bootstrap_cluster.and(config.given_cluster_token()).map(str::to_owned),
        others: peers_to_ask(config, &new)?,
        // A node with a fixed address waits to be dialed by an existing cluster before it bootstraps. One that is to
        // replace a cluster skips that wait, because the old members may still dial its address.
        has_lasting_address: !replaces_cluster && config.listen_peer_urls.iter().any(|url| url.port() != 0),
        is_local: config.listen_peer_urls.iter().all(HttpUrl::is_loopback),
        restored_crc32c,
        is_tentative,
        waits_for_all: is_used || !config.policies.bootstraps_by_majority,
        calls: if replaces_cluster { Calls::default() } else { watch_calls(config, &new, bootstrap_cluster) },
        rejoin: (config.settings.auto_rejoin && !is_restored).then_some(rejoin),
        dialer,
    };
    if is_restored && joining_node.others.is_empty() && !config.others().is_empty() {
        warn!(
            "this member was restored alone, and starts a cluster of its own, although --initial-cluster lists other \
             members: add them with `lograft member add`, or restore every member with the whole list"
        );
    }
    let (callers, mut called) = mpsc::channel(MAX_CALLERS);
    let names: Vec<_> = joining_node.others.iter().map(|(name, _)| name.clone()).collect();
    let service = JoiningNodeService::new(joining_node.clone(), callers);
    let routes = bootstrap_peer_router(service, offer.as_ref());
    lifecycle.enter_with_peers(Phase::Joining, &waiting_for(&names), routes);

    let (progress, mut waiting) = watch::channel(Waiting { missing: names, found_no_cluster: false });
    let mut asking = pin!(joining_node.ask(&mut called, &progress));
    let mut checks = tokio::time::interval(DIRECTORY_CHECK_INTERVAL);
    let begun = Instant::now();
    let mut is_searching = true;
    let outcome = loop {
        tokio::select! {
            biased;
            outcome = &mut asking => break outcome,
            _ = checks.tick() => {
                directory.check_identity()?;
                if is_searching && begun.elapsed() >= SEARCH_PERIOD && waiting.borrow().found_no_cluster {
                    is_searching = false;
                    lifecycle.wait_for_members();
                }
            }
            Ok(()) = waiting.changed() => {
                lifecycle.report(&waiting_for(&waiting.borrow().missing));
            }
            Ok(()) = waits.changed() => {
                let Some(wait) = waits.borrow().clone() else { continue };
                is_searching = false;
                if wait.is_dialed {
                    record_members(directory, &wait.members)?;
                }
                report_rejoining(lifecycle, wait.reason());
            }
        }
    };
    // A join deletes snapshots, and after a refusal a start script may delete the whole directory.
    directory.check_identity()?;
    Ok(record_result(config, directory, outcome?)?)
}

/// Whether the member of `directory`, which was removed, has been added again with the same name and URL. The node
/// then sets its files aside, and joins as that new member.
pub(super) async fn is_awaited_again(
    config: &ServerConfig,
    lifecycle: &Lifecycle,
    directory: &Directory,
) -> bool {
    let meta = directory.meta().expect("an initialized data directory should have metadata");
    if !config.settings.auto_rejoin || meta.name != config.name {
        return false;
    }

    let members = meta.peers.clone().unwrap_or_else(|| meta.members.clone());
    let others = former_peers(config, &Meta { members, ..meta.clone() });
    let is_awaited = probe(config, &lifecycle.tls, others).is_awaited().await;
    if is_awaited {
        warn!(
            "this member was removed and added again: setting its files aside, and joining as a new member"
        );
    }
    is_awaited
}

/// Returns the name of an initial member that already belongs to a cluster. One that does not respond is not found.
///
/// # Errors
/// Fails if the TLS files are unusable.
pub async fn find_existing_member(config: &ServerConfig) -> Result<Option<String>, StartError> {
    Ok(probe(config, &PortsTls::open(config)?, config.others()).find_member().await)
}

/// Returns a node that only asks its peers about their cluster, before its data directory is changed.
pub(super) fn probe(config: &ServerConfig, tls: &PortsTls, others: Vec<(String, String)>) -> JoiningNode {
    let dialer = Dialer::new(tls.peers.clone(), None);
    JoiningNode {
        name: config.name.clone(),
        url: config.peer_url.clone(),
        incarnation: new_incarnation(),
        others,
        dialer,
        ..JoiningNode::default()
    }
}

fn peers_to_ask(config: &ServerConfig, meta: &Meta) -> Result<Vec<(String, String)>, ConfigError> {
    if meta.state.is_restored() {
        return restored_with(config, meta);
    }
    Ok(if meta.is_late() { former_peers(config, meta) } else { config.others() })
}

/// Shows why the node waits to rejoin, and logs each new reason.
fn report_rejoining(lifecycle: &Lifecycle, reason: &str) {
    let previous = lifecycle.status().borrow().clone();
    let status = lifecycle.report_rejoining(reason);
    if status != previous {
        warn!("{status}");
    }
}

/// Returns the record of the calls that keep this node from bootstrapping `cluster`.
fn watch_calls(config: &ServerConfig, meta: &Meta, cluster: Option<ClusterId>) -> Calls {
    match cluster {
        Some(id) if !config.others().is_empty() => {
            let node = node_id(id, &meta.name);
            Calls::new(Instance { node, pins: [(node, meta.incarnation)].into(), ..Instance::new(id) }.into())
        }
        Some(_) | None => Calls::default(),
    }
}

/// Describes the members that have not responded yet. Each has the reason in brackets if it is known.
fn waiting_for(missing: &[String]) -> String {
    let names = match missing {
        [] => return "this node is about to start; try again".to_owned(),
        [only] => only.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    };
    format!("waiting for {names}; start all initial members")
}
