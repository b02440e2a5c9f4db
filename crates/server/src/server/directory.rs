//! The data directory at startup: checking its identity, bootstrapping or joining with a new one, and recovery.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lograft_node::StartState;
use lograft_node::budget::Budget;
use lograft_storage::snapshot::{self, SnapshotError, SnapshotFile};
use lograft_storage::{
    Directory, DirectoryState, FirstState, HostOs, Log, LogOptions, Meta, RecoveredLog, Retirement,
};
use lograft_types::file::check_symlinks;
use lograft_types::{ClusterId, Identity, InitialMember, LogIndex, Member, NodeId};
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

use super::error::StartError;
use super::lifecycle::{Lifecycle, Phase};
use super::routes::bootstrap_peer_router;
use crate::peer::Dialer;
use crate::peer::join::{
    InitialMemberInfo, JoinResult, JoinedMember, JoiningNode, JoiningNodeService, MAX_CALLERS,
};
use crate::peer::repair::agreement::Agreement;
use lograft_actor::snapshot_files::{SnapshotFiles, load_threads};
use lograft_actor::tasks::blocking;
use lograft_config::{ConfigError, NewIdentity, ServerConfig, StoredIdentity};
use lograft_net::HttpUrl;

/// The probation period of a node that bootstrapped a single-node cluster, in seconds. During this period, the node
/// stops if it finds that its address belongs to a member of another cluster.
///
/// One day is long enough for that cluster's members to connect. A later conflict more likely means that the other
/// cluster has a wrong address, and that must not stop this node.
const PROBATION_S: u64 = 24 * 3600;

/// Locks the data directory and checks that it belongs to this node. An empty directory is initialized, and the node
/// must then ask the other members whether to bootstrap or to join.
///
/// # Errors
/// [`StartError`]: the directory cannot be used, or belongs to another node.
pub fn open_directory(config: &ServerConfig) -> Result<Directory, StartError> {
    check_symlinks(&config.data_dir).map_err(StartError::DanglingSymlink)?;
    let is_alone = config.others().is_empty();
    if !is_alone && !config.is_etcd && config.listen_peer_urls.iter().all(|url| url.port() == 0) {
        let why =
            "--listen-peer-urls has port 0, where the other members cannot find this node: choose a port";
        return Err(ConfigError::Contradiction(why.to_owned()).into());
    }
    if is_alone && !config.may_bootstrap() && !Directory::is_initialized(&config.data_dir) {
        // Fail before creating the data directory. If the operator has only moved the real directory away, a new one
        // would be in the way of moving it back.
        return Err(ConfigError::Contradiction(
            "--initial-cluster-state existing: no member to contact; list the cluster's members in --initial-cluster"
                .to_owned(),
        )
        .into());
    }
    let mut directory = Directory::open(&config.data_dir)?;
    match directory.meta() {
        Some(meta) => {
            let has_moved = meta.peer_url.as_ref() != Some(&config.peer_url.to_string());
            match check_member_state(directory.path(), meta) {
                // The node stopped because its address belonged to another cluster's member. At a new peer URL, it may
                // run as a separate cluster.
                Err(StartError::Displaced { .. }) if has_moved => {}
                checked => checked?,
            }
            let existing = StoredIdentity {
                identity: meta.identity(),
                name: &meta.name,
                cluster_token: meta.cluster_token.as_deref(),
                is_first: !matches!(meta.state, DirectoryState::Joining(_) | DirectoryState::Retired(..))
                    && meta.added_index == LogIndex::ZERO
                    && !meta.state.first().continues_etcd(),
                members: &meta.members,
            };
            if let Some(ignored) = config.reconcile(&existing)? {
                warn!("{ignored}");
            }
        }
        None => directory.initialize(new_meta(&config.name))?,
    }
    Ok(directory)
}

/// Checks that the node of this directory has not stopped permanently.
///
/// # Errors
/// [`StartError::Removed`], [`StartError::Outdated`] or [`StartError::Displaced`], according to the member state.
pub(crate) fn check_member_state(path: &Path, meta: &Meta) -> Result<(), StartError> {
    let DirectoryState::Retired(_, why) = meta.state else { return Ok(()) };
    let path = path.to_owned();
    let name = meta.name.clone();
    Err(match why {
        Retirement::Removed => StartError::Removed { path },
        Retirement::Outdated => StartError::Outdated { path, name },
        Retirement::Displaced => StartError::Displaced { path, name },
    })
}

/// Creates the data directory of an initial member without contacting the other members. Use it only when creating the
/// directories of all initial members together. An existing directory is left unchanged.
///
/// # Errors
/// [`StartError`]: the directory cannot be used, or belongs to another node.
pub fn bootstrap_directory(config: &ServerConfig) -> Result<(), StartError> {
    let mut directory = open_directory(config)?;
    if let Some(new) = directory.meta().filter(|meta| meta.state.is_joining()).cloned() {
        directory.update(initial_member_meta(config, new, &BTreeMap::new())?)?;
    }
    Ok(())
}

/// Returns the metadata of an initial member of a new cluster. `others` holds what the other initial members reported.
fn initial_member_meta(
    config: &ServerConfig,
    meta: Meta,
    others: &BTreeMap<String, InitialMemberInfo>,
) -> Result<Meta, ConfigError> {
    let meta = if meta.state.is_restored() {
        meta
    } else {
        let NewIdentity { identity: Identity { cluster, node }, members } =
            config.bootstrap_identity(rand::random())?;
        let cluster_token = Some(config.cluster_token().to_owned());
        Meta { cluster_id: cluster, node_id: node, members, cluster_token, ..meta }
    };
    let own = InitialMemberInfo { incarnation: meta.incarnation, feature_level: config.feature_level };
    let info =
        |member: &Member| if member.id == meta.node_id { Some(&own) } else { others.get(&member.name) };
    let known = meta.members.iter().filter_map(|member| Some((member.id, info(member)?)));
    let initial_members = known.filter(|(_, info)| info.incarnation != 0).map(|(id, info)| InitialMember {
        id,
        incarnation: info.incarnation,
        feature_level: info.feature_level,
    });
    let mut first = meta.state.first();
    if meta.members.len() == 1 && first == FirstState::Empty {
        first = alone_from_now();
    }
    Ok(Meta { state: DirectoryState::Admitted(first), initial_members: initial_members.collect(), ..meta })
}

/// The first state of a node that bootstraps a single-node cluster now. See [`probation_left`].
pub(super) fn alone_from_now() -> FirstState {
    FirstState::Alone { since_s: seconds_since_1970() }
}

/// Whether the node has stopped because its address belongs to another cluster's member.
pub(super) fn is_displaced(meta: &Meta) -> bool {
    matches!(meta.state, DirectoryState::Retired(_, Retirement::Displaced))
}

#[expect(
    clippy::disallowed_methods,
    reason = "the bootstrap time is stored across restarts, so it needs the wall clock; a wrong clock only \
     shortens the period in which another cluster can claim this node's address"
)]
fn seconds_since_1970() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Returns the remaining probation period of a node that bootstrapped a single-node cluster, or `None` if there is
/// none. During this period, the node stops if its address belongs to a member of another cluster.
pub(super) fn probation_left(meta: &Meta) -> Option<Duration> {
    let FirstState::Alone { since_s } = meta.state.first() else { return None };
    let lasted_s = seconds_since_1970().saturating_sub(since_s);
    PROBATION_S.checked_sub(lasted_s).map(Duration::from_secs)
}

/// Asks the other members whether this new node should bootstrap or join, and answers the same question from them.
/// Meanwhile, clients get an error that names the members still awaited.
///
/// # Errors
/// Fails if the cluster exists and does not expect this data directory.
pub(super) async fn become_member(
    config: &ServerConfig,
    directory: &mut Directory,
    lifecycle: &mut Lifecycle,
) -> Result<(), StartError> {
    let new = directory.meta().expect("an initialized data directory should have metadata").clone();
    let is_restored = new.state.is_restored();
    let is_late = new.is_late();
    // The other members may still need the state that this node has chosen.
    let agreement =
        is_restored.then(|| Agreement::open(directory.path(), &new, None, Vec::new())).transpose()?;
    let is_used = agreement.as_ref().is_some_and(|own| own.is_used(&own.candidate));
    let restored_crc32c = new.state.first().snapshot().map(|id| id.crc32c);
    let bootstrap_cluster = match config.may_bootstrap() {
        _ if is_restored => Some(new.cluster_id),
        _ if is_late => None,
        true => Some(config.bootstrap_identity(0)?.identity.cluster),
        false => None,
    };
    let joining_node = JoiningNode {
        name: new.name.clone(),
        url: config.peer_url.to_string(),
        incarnation: new.incarnation,
        feature_level: config.feature_level,
        bootstrap_cluster,
        others: if is_restored || is_late { restored_with(config, &new)? } else { config.others() },
        // A node with a fixed address waits to be dialed by an existing cluster before it bootstraps. A restored node
        // skips that wait, because members of the cluster that it replaces may still dial its address.
        has_lasting_address: !is_restored && config.listen_peer_urls.iter().any(|url| url.port() != 0),
        is_local: config.listen_peer_urls.iter().all(HttpUrl::is_loopback),
        restored_crc32c,
        waits_for_all: is_used || !accepts_majority(config),
        dialer: Dialer::new(lifecycle.tls.peers.clone(), None),
    };
    let (callers, mut called) = mpsc::channel(MAX_CALLERS);
    let names: Vec<_> = joining_node.others.iter().map(|(name, _)| name.clone()).collect();
    let service = JoiningNodeService {
        name: config.name.clone(),
        bootstrap_cluster,
        incarnation: new.incarnation,
        feature_level: config.feature_level,
        restored_crc32c,
        others: joining_node.others.clone(),
        callers,
        ignored: Default::default(),
    };
    let routes = bootstrap_peer_router(service, agreement.as_ref().map(Agreement::server));
    lifecycle.enter_with_peers(Phase::Joining, &waiting_for(&names), routes);
    lifecycle.notify_ready(&lifecycle.status().borrow());

    let (awaited, mut missing) = watch::channel(names);
    let mut asking = pin!(joining_node.ask(&mut called, &awaited));
    let outcome = loop {
        tokio::select! {
            outcome = &mut asking => break outcome?,
            Ok(()) = missing.changed() => lifecycle.report(&waiting_for(&missing.borrow())),
        };
    };
    if is_late {
        snapshot::remove_all(&HostOs, directory.path())?;
    }
    directory.update(member_meta(config, new, outcome, directory.path())?)?;
    Ok(())
}

/// Whether the node may bootstrap with a [majority](crate::peer::majority) of the initial members.
pub(super) fn accepts_majority(config: &ServerConfig) -> bool {
    config.is_etcd
}

/// Returns the metadata of a restored member without which the cluster has started. Nothing proves that the others were
/// restored with the same state, so it joins like an empty node, and receives the leader's.
pub(super) fn late_member_meta(restored: Meta) -> Meta {
    warn!("the cluster has started without this member: replacing the restored data with the cluster's");
    Meta {
        cluster_id: ClusterId::new(0),
        node_id: NodeId::new(0),
        state: DirectoryState::Joining(restored.state.first().replaced_by(None)),
        ..restored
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

/// Returns the metadata for the new directory at `path`, given the outcome of bootstrapping or joining.
fn member_meta(
    config: &ServerConfig,
    new: Meta,
    outcome: JoinResult,
    path: &Path,
) -> Result<Meta, StartError> {
    let is_restored = new.state.is_restored();
    Ok(match outcome {
        JoinResult::Bootstrap(others) => initial_member_meta(config, new, &others)?,
        JoinResult::Late => late_member_meta(new),
        // The other nodes restored from the same backup have already bootstrapped the cluster, and recorded this node
        // as an initial member. So start as an initial member, not as one that joined later.
        JoinResult::Joined(joined) if is_restored && joined.identity == new.identity() => Meta {
            state: DirectoryState::Admitted(new.state.first()),
            initial_members: joined.initial_members,
            ..new
        },
        JoinResult::Joined(_) if is_restored => {
            let why = "this directory was restored from a backup, but the restored cluster already exists: a \
             joining node needs an empty data directory";
            return Err(ConfigError::OtherDirectory(format!("{}: {why}", path.display())).into());
        }
        JoinResult::Joined(JoinedMember {
            identity: Identity { cluster, node },
            added_index,
            members,
            initial_members,
        }) => {
            // An initial member also joins if the others have bootstrapped first. Then even a default token is known
            // to be the cluster's.
            let is_initial = config.bootstrap_identity(0).is_ok_and(|own| own.identity.cluster == cluster);
            let token = if is_initial { Some(config.cluster_token()) } else { config.given_cluster_token() };
            Meta {
                cluster_id: cluster,
                node_id: node,
                state: DirectoryState::Admitted(new.state.first()),
                added_index,
                members,
                initial_members,
                // Record the peer URL as advertised: the operator gave it to the cluster when adding this member.
                peer_url: Some(config.peer_url.to_string()),
                cluster_token: token.map(str::to_owned),
                ..new
            }
        }
    })
}

/// Returns the names and peer URLs of a restored cluster's other members. URLs in the settings override restored ones.
///
/// # Errors
/// Fails if the settings list a node that is not a member of the restored cluster. The two nodes would otherwise
/// bootstrap separate clusters with the same keys.
pub(super) fn restored_with(
    config: &ServerConfig,
    meta: &Meta,
) -> Result<Vec<(String, String)>, ConfigError> {
    // etcd ignores the list after its first start, so it is often outdated.
    let listed: BTreeMap<String, String> =
        config.others().into_iter().filter(|_| !meta.state.first().continues_etcd()).collect();
    if let Some(name) = listed.keys().find(|name| meta.members.iter().all(|member| member.name != **name)) {
        return Err(ConfigError::OtherDirectory(format!(
            "--initial-cluster lists {name}, but the backup was restored for a cluster without that member: \
             restore the backup into an empty directory with this --initial-cluster, or start the node with the \
             flags that were passed to the restore"
        )));
    }
    let others = meta.members.iter().filter(|member| member.name != meta.name);
    let url = |member: &Member| listed.get(&member.name).or(member.peer_urls.first()).cloned();
    Ok(others.filter_map(|member| Some((member.name.clone(), url(member)?))).collect())
}

/// Checks that a restored directory still has its snapshot. Without it, the node would start with an empty state.
///
/// # Errors
/// [`StartError::BackupLost`] if the snapshot is missing or corrupt; also any I/O error.
pub(crate) fn check_backup(directory: &Directory) -> Result<(), StartError> {
    let path = directory.path();
    let is_new = |meta: &&Meta| {
        meta.state.first().snapshot().is_some() && !meta.state.has_log() && !Directory::is_begun(path)
    };
    let Some(meta) = directory.meta().filter(is_new) else { return Ok(()) };
    let verified = |file: &SnapshotFile<HostOs>| lograft_node::verify(file, load_threads());
    let newest = snapshot::open_newest(&HostOs, path, meta.cluster_id, verified)?;
    if newest.found.is_some() {
        return Ok(());
    }
    let why = newest.refused.first().map_or_else(|| "the file is missing".to_owned(), ToString::to_string);
    Err(StartError::BackupLost { path: path.to_owned(), why })
}

/// A warning if the data directory does not survive a restart of the machine.
pub fn in_memory_warning(dir: &Path) -> Option<String> {
    lograft_os::file_system::is_in_memory(dir).then(|| {
        format!(
            "the data directory {} is in memory (tmpfs or ramfs): a reboot loses it, including acknowledged writes; move it \
             to a disk",
            dir.display()
        )
    })
}

/// Returns the metadata of a new data directory that belongs to no cluster yet. Its incarnation (the id that
/// distinguishes it from the member's other directories) is random, and never 0.
pub(crate) fn new_meta(name: &str) -> Meta {
    Meta::new(name, rand::random_range(1..=u64::MAX))
}

pub(super) fn log_options(config: &ServerConfig) -> LogOptions {
    LogOptions {
        min_segment_bytes: config.limits.min_segment_bytes,
        max_segment_bytes: config.limits.max_segment_bytes,
        ..LogOptions::default()
    }
}

/// A data directory after recovery, with its state loaded and its log open for writing.
pub(super) struct OpenDirectory {
    pub(super) files: SnapshotFiles,
    pub(super) start_state: StartState,
    pub(super) log: Log<HostOs>,
    pub(super) recovered: RecoveredLog,
    /// Why a snapshot is corrupt that the start did not need.
    pub(super) skipped: Option<SnapshotError>,
}

/// Runs `work` on another thread, so that the ports keep answering. That thread owns the directory, which therefore
/// stays locked even if the start is interrupted.
pub(super) async fn in_background<T: Send + 'static>(
    mut directory: Directory,
    work: impl FnOnce(&mut Directory) -> T + Send + 'static,
) -> (Directory, T) {
    blocking(move || {
        let result = work(&mut directory);
        (directory, result)
    })
    .await
}

/// Opens the directory, loads the newest snapshot, and recovers and flushes the log.
pub(super) fn open(
    options: LogOptions,
    budget: Budget,
    directory: &mut Directory,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<OpenDirectory, StartError> {
    let meta = directory.meta().expect("an initialized data directory should have metadata");
    let identity = meta.identity();
    directory.check_log()?;
    let files = SnapshotFiles::new(directory.path(), identity.cluster);
    // Read the log from disk in the background while the CPU loads the snapshot.
    let fresh = Log::refresh(HostOs, directory.path());
    let mut start_state = files.open(&meta.members, budget, progress)?;
    start_state.membership = start_state.membership.with_initial_members(&meta.initial_members);
    let (log, recovered) = fresh?.open(identity, options, start_state.last())?;
    directory.log_begun()?;
    if let Some(repair) = &recovered.repaired {
        warn!(
            file = %repair.file.display(),
            offset = repair.offset,
            bytes = repair.bytes_cut,
            "truncated a torn write at the end of the log; it was never acknowledged"
        );
    }
    // Ignore snapshots older than the start of the log. They remain after a snapshot from the leader is installed.
    start_state.files.retain(|file| file.last.index >= recovered.log_start.index);
    info!(
        entries = recovered.entries.len(),
        committed = recovered.committed.get(),
        term = recovered.hard_state.term.get(),
        "recovered the log"
    );
    let skipped = files.quarantine_skipped(&start_state);
    Ok(OpenDirectory { files, start_state, log, recovered, skipped })
}

#[cfg(test)]
mod tests {
    use lograft_config::Layers;

    use super::*;

    fn config(token: Option<&str>) -> ServerConfig {
        let flags =
            [("name", "n1"), ("initial-cluster", "n1=http://127.0.0.1:2380,n2=http://127.0.0.1:2382")];
        let flags = flags.into_iter().chain(token.map(|token| ("initial-cluster-token", token)));
        let flags: Vec<_> = flags.map(|(flag, value)| (flag.to_owned(), value.to_owned())).collect();
        ServerConfig::from_layers(&Layers::load(&flags, &|_| None).unwrap()).unwrap()
    }

    /// The cluster token that a node records when it joins the cluster `identity`.
    fn recorded_token(config: &ServerConfig, identity: Identity) -> Option<String> {
        let (added_index, members, initial_members) = (LogIndex::ZERO, Vec::new(), Vec::new());
        let joined = JoinResult::Joined(JoinedMember { identity, added_index, members, initial_members });
        member_meta(config, new_meta(&config.name), joined, Path::new("n1.lograft")).unwrap().cluster_token
    }

    #[test]
    fn an_initial_member_that_joins_late_records_even_the_default_cluster_token() {
        for config in [config(None), config(Some("blue"))] {
            let own = config.bootstrap_identity(0).unwrap().identity;
            assert_eq!(recorded_token(&config, own).as_deref(), Some(config.cluster_token()));
        }
    }

    #[test]
    fn an_added_member_records_only_a_cluster_token_that_was_given() {
        let other = Identity { cluster: ClusterId::new(7), node: NodeId::new(8) };
        assert_eq!(recorded_token(&config(None), other), None);
        assert_eq!(recorded_token(&config(Some("blue")), other).as_deref(), Some("blue"));
    }
}
