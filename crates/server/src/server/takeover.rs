//! Turns the data directory of an etcd member into that of a Lograft member with the same name, id and URL.
//!
//! 1. Run the [checks](super::preflight), and convert etcd's files into a snapshot in `takeover.tmp`.
//! 2. [Agree](crate::peer::repair::agreement) with all members on one snapshot, and put it in `takeover.ready`.
//! 3. Rename etcd's `snap` to `snap.etcd`. Before this step, etcd can still use the directory, and a crash restarts the
//!    takeover. After it, the next start continues with the following step.
//! 4. [Retire](etcd_layout::retire_log) etcd's log.
//! 5. Move the snapshot and `meta.json` into place. The node then bootstraps as after a restore, but keeps the revision.
//!
//! etcd's files are only renamed. No takeover reads `snap.etcd`, so its outdated data never returns by accident.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use lograft_config::ServerConfig;
use lograft_etcd_files::EtcdError;
use lograft_etcd_files::member::{self, MemberData};
use lograft_node::budget::OutOfMemory;
use lograft_os::Os as _;
use lograft_service::quote;
use lograft_storage::etcd_layout::{self, DATABASE_FILE, Database, WAL_DIR};
use lograft_storage::{Directory, DirectoryError, DirectoryState, ETCD_SNAP_DIR, FirstState, HostOs, Meta};
use lograft_types::{Member, NodeId, check_name, check_peer_urls};
use tracing::{info, warn};

use super::first_state::{Outcome, Stage, on_own_thread};
use super::lifecycle::{Lifecycle, Phase};
use super::ports::PortsTls;
use super::preflight::{self, Grade};
use super::{StartError, new_meta};
use crate::fingerprint::Contents;
use crate::offline::restore::{Backup, write_directory};

const KEPT_DIR: &str = "snap.etcd";
const STAGING_DIR: &str = "takeover.tmp";
const READY_DIR: &str = "takeover.ready";

pub(super) const EARLIER_TAKEOVER: &str =
    "it also has files from an earlier takeover, which may be newer: move either those or etcd's away";

/// Whose data a directory has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Neither,
    Etcd,
    Lograft,
    Both,
}

impl Owner {
    pub(super) fn find(dir: &Path) -> Self {
        let has_etcd_files = match Database::find(dir) {
            Database::Etcd => true,
            Database::Stub => false,
            Database::Missing => HostOs.is_dir(&dir.join(ETCD_SNAP_DIR)) && !has_member_data(dir),
        };
        if !has_etcd_files {
            return if Directory::has_data(dir) { Self::Lograft } else { Self::Neither };
        }
        if has_member_data(dir) || HostOs.exists(&dir.join(KEPT_DIR)) { Self::Both } else { Self::Etcd }
    }
}

/// Takes over etcd's files, if the data directory has any. This can wait for other members indefinitely.
pub(super) async fn take_over(config: &ServerConfig, lifecycle: &mut Lifecycle) -> Result<(), StartError> {
    let dir = &config.data_dir;
    let [snap, kept, ready] = [ETCD_SNAP_DIR, KEPT_DIR, READY_DIR].map(|name| dir.join(name));
    let io_error = |source| DirectoryError::Io { action: "take over", path: dir.clone(), source };
    let owner = Owner::find(dir);
    if owner == Owner::Both {
        return Err(refusal(config, EARLIER_TAKEOVER));
    }

    if owner == Owner::Etcd {
        // etcd locks the same file.
        let _lock =
            HostOs.lock_file(&dir.join(DATABASE_FILE), false).map_err(|error| match error.kind() {
                io::ErrorKind::WouldBlock => DirectoryError::InUse { path: dir.clone() }.into(),
                _ => refusal(config, format!("{DATABASE_FILE}: {error}")),
            })?;
        let staging = Staging(dir.join(STAGING_DIR));
        HostOs.remove_tree(&staging.0).map_err(io_error)?;
        HostOs.remove_tree(&ready).map_err(io_error)?;

        let chosen = choose(config, lifecycle, &staging.0).await?;
        rename(&chosen, dir, READY_DIR).map_err(io_error)?;
        drop(staging);
        rename(&snap, dir, KEPT_DIR).map_err(io_error)?;
        info!(kept = %kept.display(), "took over from etcd, which can no longer start with this directory");
    }

    if HostOs.is_dir(&ready) {
        // A process that was killed may have left its last rename unsynced.
        HostOs.sync_dir(dir).map_err(io_error)?;
        etcd_layout::block(dir).map_err(io_error)?;
        retire_logs(config)?;
        for name in Directory::data_files(&ready).map_err(io_error)? {
            rename(&ready.join(&name), dir, &name).map_err(io_error)?;
        }
        HostOs.remove_tree(&ready).map_err(io_error)?;
    }
    Ok(())
}

/// Keeps etcd from starting with a member's directory.
pub(super) fn block_etcd(directory: &Directory) {
    if let Err(error) = etcd_layout::update(directory) {
        // A full disk must not keep a member from starting. The running node tries again.
        warn!(%error, "cannot write the stubs of etcd's files");
    }
}

fn retire_logs(config: &ServerConfig) -> Result<(), DirectoryError> {
    for path in [config.data_dir.join(WAL_DIR), wal_dir(config)] {
        let retired = etcd_layout::retire_log(&path);
        retired.map_err(|source| DirectoryError::Io { action: "rename etcd's log in", path, source })?;
    }
    Ok(())
}

pub(super) fn wal_dir(config: &ServerConfig) -> PathBuf {
    config.etcd_wal_dir.clone().unwrap_or_else(|| config.data_dir.join(WAL_DIR))
}

/// Whether `dir` has files of Lograft, other than the metadata of a node that has never joined a cluster.
fn has_member_data(dir: &Path) -> bool {
    let is_joining = |directory: Directory| directory.meta().is_some_and(|meta| meta.state.is_joining());
    match Directory::data_files(dir).as_deref() {
        Ok([]) => false,
        Ok([_]) => !Directory::open_for_inspection(dir).is_ok_and(is_joining),
        Ok(_) | Err(_) => true,
    }
}

/// A directory that is removed when a takeover ends in any way but a crash.
struct Staging(PathBuf);

impl Drop for Staging {
    fn drop(&mut self) {
        // The next takeover removes what is left.
        let _ = HostOs.remove_tree(&self.0);
    }
}

/// Returns a data directory in `staging` with the state on which the members have agreed.
async fn choose(
    config: &ServerConfig,
    lifecycle: &mut Lifecycle,
    staging: &Path,
) -> Result<PathBuf, StartError> {
    let (own_dir, copy_dir) = (staging.join("own"), staging.join("copy"));
    let mut stage = Stage::open(config, lifecycle, Phase::TakingOver).await?;
    let checking = stage.lifecycle.progress("checking etcd's database");
    check(config, stage.lifecycle.tls.clone(), checking).await?;

    let advice = "Lograft cannot join a running etcd cluster: stop etcd on every member, and start Lograft there. \
                  Until then, etcd can still use this data directory. If a member has lost its data, remove it in \
                  etcd first";
    let mut budget = config.limits.budget;
    loop {
        let mut settings = config.clone();
        settings.limits.budget = budget;
        let target = own_dir.clone();
        let reading = stage.lifecycle.progress("reading etcd's database");
        let writing = stage.lifecycle.progress("writing the snapshot");
        let converted = on_own_thread(move || convert(&settings, &target, reading, writing)).await;
        let whose = if budget == config.limits.budget { "" } else { "within the smallest member's memory: " };
        let (meta, contents) = converted.map_err(|why| refusal(config, format!("{whose}{why}")))?;

        let mut copy = Directory::open_for_restore(&copy_dir)?;
        match stage.agree(&own_dir, meta, contents.within(budget), &copy_dir, advice).await {
            Ok(Outcome::Own) => return Ok(own_dir),
            Ok(Outcome::Other(meta)) => return Ok(copy.initialize(*meta).map(|()| copy_dir)?),
            Ok(Outcome::TooLarge { limit_bytes }) => budget.limit_bytes = limit_bytes,
            Err(StartError::Disagreement(why)) => return Err(refusal(config, why)),
            Err(error) => return Err(error),
        }

        warn!(limit_bytes = budget.limit_bytes, "another member has less memory: keeping less history");
        drop(copy);
        let removed = HostOs.remove_tree(staging);
        removed.map_err(|source| DirectoryError::Io {
            action: "remove",
            path: staging.to_owned(),
            source,
        })?;
    }
}

/// Logs the warnings of the checks, and fails with all their errors.
async fn check(
    config: &ServerConfig,
    tls: PortsTls,
    mut progress: impl FnMut(u64, u64) + Send + 'static,
) -> Result<(), StartError> {
    let settings = config.clone();
    let mut errors = Vec::new();
    for finding in on_own_thread(move || preflight::check_with(&settings, Some(&tls), &mut progress)).await {
        match finding.grade {
            Grade::Ok => {}
            Grade::Warning => warn!(check = finding.topic, "{}", finding.text),
            Grade::Error => errors.push(finding.text),
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(refusal(config, errors.join("; "))) }
}

/// Describes why etcd's files cannot be read, with the remedy.
pub(super) fn explain(error: EtcdError) -> String {
    match error {
        EtcdError::Io(error) => {
            format!("cannot read etcd's files: {error}: check the disk, and run as etcd's user")
        }
        EtcdError::Corrupt(why) => format!("{why}: if that persists, replace this member in etcd"),
        EtcdError::Memory(OutOfMemory { needed_bytes, budget }) => format!(
            "the data needs a memory limit of {} MiB, but has {} MiB: raise the limit, or delete keys and run \
             `etcdctl compact`",
            needed_bytes >> 20,
            budget.limit_bytes >> 20
        ),
        EtcdError::TooLarge(what) => {
            format!("the data exceeds Lograft's limits: {what}: remove these from etcd")
        }
    }
}

/// Writes a data directory with this member's own state. `reading` and `writing` receive the progress.
fn convert(
    config: &ServerConfig,
    target: &Path,
    mut reading: impl FnMut(u64, u64),
    writing: impl FnMut(u64, u64),
) -> Result<(Meta, Contents), String> {
    let read =
        member::read(&config.data_dir.join(ETCD_SNAP_DIR), &wal_dir(config), &config.limits, &mut reading);
    let MemberData { identity, mut members, last, committed_revision, replayed, store, warnings, .. } =
        read.map_err(explain)?;
    // The earlier check did not count the writes that are only in the log.
    let findings = preflight::check_space(&config.limits, store.total_usage(), store.memory());
    if let Some(error) = findings.into_iter().find(|finding| finding.grade == Grade::Error) {
        return Err(error.text);
    }
    warnings.iter().for_each(|warning| warn!("{warning}"));
    let (index, revision, keys) = (last.index.get(), store.revision().get(), store.len());
    info!(index, revision, keys, replayed, "read etcd's database and log");
    members.retain(|member| !config.force_new_cluster || member.id == identity.node.get());
    let backup = Backup::from_store(&store, last, None);
    let meta = Meta {
        cluster_id: identity.cluster,
        node_id: identity.node,
        state: DirectoryState::Restored(FirstState::Etcd(Some(backup.id))),
        members: convert_members(config, identity.node, members)?,
        ..new_meta(&config.name)
    };
    let written = write_directory(target, backup, meta, writing);
    let report = written.map_err(|error| error.to_string())?;
    Ok((report.meta, Contents::from_etcd(store, committed_revision)))
}

pub(super) fn convert_members(
    config: &ServerConfig,
    own: NodeId,
    members: Vec<member::Member>,
) -> Result<Vec<Member>, String> {
    let (is_alone, mut listed) = (members.len() == 1, config.others());
    listed.push((config.name.clone(), config.peer_url.to_string()));
    if members.iter().all(|member| member.id != own.get()) {
        return Err("this member was removed from the cluster: delete its data directory".to_owned());
    }
    let convert = |member::Member { id, name, peer_urls, .. }| {
        let mut name = lograft_config::etcd::member_name(&name);
        let (id, mut urls) = (NodeId::new(id), peer_urls.unwrap_or_default());
        // `etcdutl snapshot restore` without flags makes a member `default`, which etcd would rename.
        if is_alone && name != config.name {
            (name, urls) = (config.name.clone(), Vec::new());
        }
        if name.is_empty() {
            let unstarted = || format!("the member {:x} has never started: start or remove it", id.get());
            name = listed.iter().find(|(_, url)| urls.contains(url)).ok_or_else(unstarted)?.0.clone();
        }
        if id == own && name != config.name {
            return Err(format!("it belongs to the member {}: pass that as --name", quote(name)));
        }
        check_name(&name)?;
        // etcd accepts URLs that cannot be dialed, such as 0.0.0.0. Those in the flags have been repaired.
        let repaired = listed.iter().find(|(listed, _)| *listed == name).map(|(_, url)| vec![url.clone()]);
        let peer_urls = check_peer_urls(&name, &urls).or_else(|why| repaired.ok_or(why))?;
        Ok(Member { id, name, peer_urls })
    };
    let members = members.into_iter().map(convert).collect::<Result<Vec<_>, String>>()?;
    let mut names = BTreeSet::new();
    match members.iter().find(|member| !names.insert(&member.name)) {
        Some(Member { name, .. }) => Err(format!("two members are named {name}: rename one in etcd")),
        None => Ok(members),
    }
}

fn refusal(config: &ServerConfig, why: impl Into<String>) -> StartError {
    StartError::Takeover { path: config.data_dir.clone(), why: why.into() }
}

fn rename(from: &Path, dir: &Path, name: &str) -> io::Result<()> {
    HostOs.rename(from, &dir.join(name))?;
    HostOs.sync_dir(dir)
}
