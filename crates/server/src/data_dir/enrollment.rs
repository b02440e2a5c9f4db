//! The metadata with which a node becomes a member, and with which it stops being one.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use lograft_config::{ConfigError, NewIdentity, ServerConfig};
use lograft_node::{InitialMemberInfo, JoinResult, JoinedMember};
use lograft_os::clock::now_s;
use lograft_storage::{
    Directory, DirectoryState, FirstState, HostOs, MEMBER_DIR, Meta, Os, Retirement, snapshot,
};
use lograft_types::{ClusterId, Identity, InitialMember, Member, NodeId, is_downgrade};
use tracing::warn;

use super::{DataDirError, open_directory};

/// The probation period of a node that bootstrapped a single-node cluster, in seconds. During this period, the node
/// stops if it finds that its address belongs to a member of another cluster.
///
/// The bootstrap time is stored across restarts, so it needs the wall clock. A wrong clock only shortens the period.
///
/// One day is long enough for that cluster's members to connect. A later conflict more likely means that the other
/// cluster has a wrong address, and that must not stop this node.
const PROBATION_S: u64 = 24 * 3600;

/// Creates the data directory of an initial member without contacting the other members. Use it only when creating the
/// directories of all initial members together. An existing directory is left unchanged.
///
/// # Errors
/// [`DataDirError`]: the directory cannot be used, or belongs to another node.
pub fn bootstrap_directory(config: &ServerConfig) -> Result<(), DataDirError> {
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
    // Only a lone node has no other member's word that the cluster is new.
    let stays_tentative = meta.members.len() == 1 && meta.tentative_since_s.is_some();
    Ok(Meta {
        state: DirectoryState::Enrolled(first),
        initial_members: initial_members.collect(),
        tentative_since_s: stays_tentative.then(now_s),
        ..meta
    })
}

/// The first state of a node that bootstraps a single-node cluster now. See [`probation_left`].
pub(crate) fn alone_from_now() -> FirstState {
    FirstState::Alone { since_s: now_s() }
}

/// Whether the node has stopped because its address belongs to another cluster's member.
pub(crate) fn is_displaced(meta: &Meta) -> bool {
    matches!(meta.state, DirectoryState::Retired(_, Retirement::Displaced))
}

/// Returns the remaining probation period of a node that bootstrapped a single-node cluster, or `None` if there is
/// none. During this period, the node stops if its address belongs to a member of another cluster.
///
/// The bootstrap time is stored across restarts, so it needs the wall clock. A wrong clock only shortens the period.
pub(crate) fn probation_left(meta: &Meta) -> Option<Duration> {
    let since_s = match meta.state.first() {
        FirstState::Alone { since_s } => since_s,
        FirstState::Empty | FirstState::Backup(_) | FirstState::Etcd(_) | FirstState::Converted(_) => {
            meta.tentative_since_s?
        }
    };
    let lasted_s = now_s().saturating_sub(since_s);
    PROBATION_S.checked_sub(lasted_s).map(Duration::from_secs)
}

/// Returns the metadata of a restored member without which the cluster has started. Nothing proves that the others have
/// the same state, so it joins like an empty node, and receives the leader's.
pub(crate) fn late_member_meta(restored: Meta) -> Meta {
    warn!("the cluster has started without this member: replacing the restored data with the cluster's");
    Meta {
        tentative_since_s: None,
        cluster_id: ClusterId::new(0),
        node_id: NodeId::new(0),
        state: DirectoryState::Joining(restored.state.first().replaced_by(None)),
        ..restored
    }
}

/// Records the other members of the cluster that an empty node waits to rejoin. After a restart, the node is then
/// [late](Meta::is_late): it asks these members, and never bootstraps.
pub(crate) fn record_members(directory: &mut Directory, members: &[Member]) -> Result<(), DataDirError> {
    let meta = directory.meta().expect("an initialized data directory should have metadata");
    let members: Vec<_> = members.iter().filter(|member| member.name != meta.name).cloned().collect();
    if !members.is_empty() && meta.members != members {
        let meta = Meta { members, ..meta.clone() };
        directory.update(meta)?;
    }
    Ok(())
}

/// Records how the bootstrap or the join has ended.
pub(crate) fn record_result(
    config: &ServerConfig,
    directory: &mut Directory,
    result: JoinResult,
) -> Result<(), DataDirError> {
    let new = directory.meta().expect("an initialized data directory should have metadata").clone();
    if new.is_late() {
        snapshot::remove_all(&HostOs, directory.path())?;
    }
    let meta = member_meta(config, new, result, directory.path())?;
    Ok(directory.update(meta)?)
}

/// Corrects the file `member_id`, if a start script keeps one in etcd's data directory. Older versions of Bitnami's
/// script may store the id before a rejoin changes it, and then fail at every later start.
pub(crate) fn update_stored_member_id(directory: &Directory) {
    const FILE: &str = "member_id";
    let dir = directory.path();
    let path = if dir.ends_with(MEMBER_DIR) { dir.with_file_name(FILE) } else { dir.join(FILE) };
    let meta = directory.meta().expect("an initialized data directory should have metadata");
    let line = format!("{:x}\n", meta.node_id.get());

    if HostOs.read_file(&path, line.len()).is_ok_and(|stored| stored != line.as_bytes())
        && let Err(error) = HostOs.write_file_atomically(&path, line.as_bytes())
    {
        warn!(%error, path = %path.display(), "cannot update the member id that the start script has stored");
    }
}

/// Removes the empty directory of a node that the cluster has refused, so that the right one can be put back.
pub(crate) fn abandon(config: &ServerConfig, directory: Directory) {
    if directory.meta().is_some_and(Meta::is_late) {
        return;
    }
    directory.abandon();
    if config.policies.replaces_etcd_files {
        // etcd leaves `member` behind. Only that makes Bitnami's script replace a member whose volume was lost. The
        // refusal matters more than a failure here.
        let _ = Directory::make(&config.data_dir);
    }
}

/// Records why the node has stopped permanently, so that every later start is refused at once.
pub(crate) fn retire(config: &ServerConfig, directory: &mut Directory, why: Retirement) {
    let mut meta = directory.meta().expect("an initialized data directory should have metadata").clone();
    meta.state = DirectoryState::Retired(meta.state.first(), why);
    if why == Retirement::Displaced {
        // The node may restart only at a different URL.
        meta.peer_url = Some(config.peer_url.clone());
    }
    if let Err(error) = directory.update(meta) {
        warn!(%error, ?why, "cannot record in the data directory that this node must not restart from it");
    }
}

/// Keeps the node from starting again until an operator allows it.
pub(crate) fn record_dismissal(dir: &Path, why: &str) {
    if let Err(error) = Directory::record_stop(dir, why) {
        warn!(%error, "cannot record in the data directory why this node must not restart from it");
    }
}

/// Returns the metadata for the new directory at `path`, given the outcome of bootstrapping or joining.
fn member_meta(
    config: &ServerConfig,
    new: Meta,
    outcome: JoinResult,
    path: &Path,
) -> Result<Meta, DataDirError> {
    let is_restored = new.state.is_restored();
    Ok(match outcome {
        JoinResult::Bootstrap(others) => initial_member_meta(config, new, &others)?,
        JoinResult::Late => late_member_meta(new),
        // The other nodes restored from the same backup have already bootstrapped the cluster, and recorded this node
        // as an initial member. So start as an initial member, not as one that joined later.
        JoinResult::Joined(joined) if is_restored && joined.identity == new.identity() => Meta {
            state: DirectoryState::Enrolled(new.state.first()),
            initial_members: joined.initial_members,
            tentative_since_s: None,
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
            ancestors,
        }) => {
            // An initial member also joins if the others have bootstrapped first. Then even a default token is known
            // to be the cluster's.
            let is_initial = config.bootstrap_identity(0).is_ok_and(|own| own.identity.cluster == cluster);
            let token = if is_initial { Some(config.cluster_token()) } else { config.given_cluster_token() };
            Meta {
                cluster_id: cluster,
                node_id: node,
                state: DirectoryState::Enrolled(new.state.first()),
                added_index,
                members,
                initial_members,
                // Record the peer URL as advertised: the operator gave it to the cluster when adding this member.
                peer_url: Some(config.peer_url.clone()),
                cluster_token: token.map(str::to_owned),
                ancestors,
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
pub(crate) fn restored_with(
    config: &ServerConfig,
    meta: &Meta,
) -> Result<Vec<(String, String)>, ConfigError> {
    let listed: BTreeMap<String, String> = listed_peers(config, meta).into_iter().collect();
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

/// Returns the other members in the settings. A member ignores that list after its first start, so it is often outdated.
fn listed_peers(config: &ServerConfig, meta: &Meta) -> Vec<(String, String)> {
    if meta.state.first().continues_member() { Vec::new() } else { config.others() }
}

/// Returns the peers that a [late](Meta::is_late) node knew, and those in its settings. Either list may be outdated.
pub(crate) fn former_peers(config: &ServerConfig, meta: &Meta) -> Vec<(String, String)> {
    let mut peers = listed_peers(config, meta);
    for member in meta.members.iter().filter(|member| member.name != meta.name) {
        peers.retain(|(name, url)| *name != member.name || !is_downgrade(&member.peer_urls, url));
        peers.extend(member.peer_urls.iter().map(|url| (member.name.clone(), url.clone())));
    }
    peers.sort();
    peers.dedup();
    peers
}

#[cfg(test)]
mod tests {
    use lograft_config::Layers;
    use lograft_types::LogIndex;

    use super::*;
    use crate::data_dir::new_meta;

    fn config(token: Option<&str>) -> ServerConfig {
        let flags =
            [("name", "n1"), ("initial-cluster", "n1=http://127.0.0.1:2380,n2=http://127.0.0.1:2382")];
        let flags = flags.into_iter().chain(token.map(|token| ("initial-cluster-token", token)));
        let flags: Vec<_> = flags.map(|(flag, value)| (flag.to_owned(), value.to_owned())).collect();
        ServerConfig::from_layers(&Layers::load(&flags, &|_| None).unwrap()).unwrap()
    }

    /// The cluster token that a node records when it joins the cluster `identity`.
    fn recorded_token(config: &ServerConfig, identity: Identity) -> Option<String> {
        let added_index = LogIndex::ZERO;
        let members = Vec::new();
        let initial_members = Vec::new();
        let joined = JoinResult::Joined(JoinedMember {
            identity,
            added_index,
            members,
            initial_members,
            ancestors: Vec::new(),
        });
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
    fn a_late_member_asks_its_former_peers_and_the_listed_ones_but_never_gives_up_tls() {
        let asked = |name: &str, url: &str| -> Vec<String> {
            let peer = Member { id: NodeId::new(2), name: name.to_owned(), peer_urls: vec![url.to_owned()] };
            let meta = Meta { members: vec![peer], ..new_meta("n1") };
            former_peers(&config(None), &meta).into_iter().map(|(_, url)| url).collect()
        };
        let listed = "http://127.0.0.1:2382";
        assert_eq!(asked("n1", "http://n1:2380"), [listed]);
        assert_eq!(asked("n2", listed), [listed]);
        assert_eq!(asked("n3", "http://n3:2380"), [listed, "http://n3:2380"]);
        assert_eq!(asked("n2", "https://n2:2380"), ["https://n2:2380"]);
    }

    #[test]
    fn an_added_member_records_only_a_cluster_token_that_was_given() {
        let other = Identity { cluster: ClusterId::new(7), node: NodeId::new(8) };
        assert_eq!(recorded_token(&config(None), other), None);
        assert_eq!(recorded_token(&config(Some("blue")), other).as_deref(), Some("blue"));
    }
}
