//! Converts a data directory from before release 0.2. The member keeps its name, its ids and its revisions.
//!
//! 1. Replay the whole log by its own rules, and write the state as a snapshot in `conversion.tmp`.
//! 2. Agree with all members on the state with the most advanced log, which has every acknowledged write. Up to here,
//!    the release that wrote the directory can still use it.
//! 3. [Swap](Directory::swap_files) the files. The node then bootstraps as after a takeover from etcd.

use std::path::{Path, PathBuf};

use lograft_admission::memory::load_limit;
use lograft_kv::Rebuild;
use lograft_node::Repair;
use lograft_node::space::budget::Budget;
use lograft_os::Os as _;
use lograft_storage::{Directory, DirectoryError, DirectoryState, FirstState, HostOs, Meta};
use lograft_types::{ConfiguredMember, Revision, level};
use tracing::warn;

use super::new_meta;
use super::restore::{Backup, write_directory};
use crate::fingerprint::Contents;

const STAGING_DIR: &str = "conversion.tmp";
const KEPT_DIR: &str = lograft_storage::set_aside::CONVERSION_DIR;

/// A conversion that has not changed the original files yet. Dropping it removes its temporary files.
pub(crate) struct Conversion(pub(crate) Directory);

impl Conversion {
    /// Where the converted states go.
    pub(crate) fn staging_dir(&self) -> PathBuf {
        self.0.path().join(STAGING_DIR)
    }

    /// Replaces the original files by those of the data directory `chosen`.
    pub(crate) fn commit(self, chosen: &Path) -> Result<(), DirectoryError> {
        let kept = self.0.path().join(KEPT_DIR);
        self.0.swap_files(chosen, &kept)?;
        warn!(kept = %kept.display(), "converted the data directory; the node no longer needs the original files");
        Ok(())
    }
}

impl Drop for Conversion {
    fn drop(&mut self) {
        // The next conversion removes what is left.
        let _ = HostOs.remove_tree(&self.staging_dir());
    }
}

/// Converts a directory whose node has never run. It has at most a restored snapshot, whose format has not changed.
pub(crate) fn relabel(directory: &mut Directory, meta: Meta) -> Result<(), DirectoryError> {
    directory.update(meta.requiring(level::CURRENT))
}

/// Writes a data directory with the state of the member `old` in `dir` to `target`.
pub(crate) fn convert(
    dir: &Path,
    old: &Meta,
    budget: Budget,
    target: &Path,
    progress: impl FnMut(u64, u64),
) -> Result<(Meta, Contents), String> {
    let repair = Repair::open(HostOs, dir, old.identity(), &old.members, old.added_index);
    let repair = repair.map_err(|error| error.to_string())?.within(load_limit(budget));
    if repair.missing().next().is_some() {
        return Err("no intact snapshot reaches the start of its log".to_owned());
    }
    let mut rebuild = Rebuild::within(budget.capacity_bytes());
    let replayed = repair.replay_rebuilding(repair.last().index, &mut rebuild);
    let (store, last) = replayed.map_err(|error| error.to_string())?;
    if let Some(warning) = rebuild.warning() {
        warn!("{warning}");
    }

    // A learner that has never joined has no directory to convert.
    let newest = repair.newest_membership();
    let has_data =
        |member: &&ConfiguredMember| member.incarnation != 0 || !newest.learners.contains(&member.id);
    let members: Vec<_> = newest.members.iter().filter(has_data).map(ConfiguredMember::contact).collect();
    if members.iter().all(|member| member.id != old.node_id) {
        return Err("its log does not list it as a member".to_owned());
    }

    let backup = Backup::from_store(&store, last, None);
    let meta = Meta {
        cluster_id: old.cluster_id,
        node_id: old.node_id,
        state: DirectoryState::Restored(FirstState::Converted(Some(backup.id))),
        members,
        cluster_token: old.cluster_token.clone(),
        ..new_meta(&old.name)
    };
    let written = write_directory(target, backup, meta.requiring(level::CURRENT), progress);
    let report = written.map_err(|error| error.to_string())?;
    // The oldest format does not record what is committed.
    Ok((report.meta, Contents::from_converted(store, Revision::EMPTY_STORE)))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// A member learns only later that an entry is committed, and the others may have crashed with it.
    #[test]
    fn the_writes_beyond_the_recorded_commit_index_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let archive =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/format-ea2e49bf/cluster.tar.gz");
        assert!(Command::new("tar").args(["xzf", archive]).current_dir(&dir).status().unwrap().success());
        for (member, acknowledged) in [("n1", 20), ("n2", 20), ("n3", 10)] {
            let path = dir.path().join(member);
            let old = Directory::open(&path).unwrap().meta().unwrap().clone();
            let repair = Repair::open(HostOs, &path, old.identity(), &old.members, old.added_index).unwrap();
            let (recorded, _) = repair
                .replay_rebuilding(
                    repair.committed().index,
                    &mut Rebuild::within(Budget::default().capacity_bytes()),
                )
                .unwrap();
            assert!(
                member != "n2" || recorded.len() < acknowledged,
                "{member} should not know all to be committed"
            );

            let target = dir.path().join(format!("{member}.converted"));
            convert(&path, &old, Budget::default(), &target, |_, _| {}).unwrap();
            let snapshot =
                HostOs.list(&target).unwrap().into_iter().find(|name| name.ends_with(".db")).unwrap();
            let text = std::fs::read_to_string(target.join(snapshot)).unwrap();
            assert!((0..acknowledged).all(|number| text.contains(&format!("\"k/{number}\""))), "{member}");
        }
    }
}
