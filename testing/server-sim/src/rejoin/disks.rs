//! Wipes, unmounts, remounts and clones disks, and checks the files that a node sets aside.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use lograft_kv::KeyRange;
use lograft_mem_os::MemOs;
use lograft_node::RoleName;
use lograft_node::space::budget::Budget;
use lograft_server::data_dir::recover::Recovery;
use lograft_storage::{Directory, LOCK_FILE};
use lograft_types::NodeId;

use super::roster::DiskState;
use super::{MAX_REJOINS, Rejoin};
use crate::faults::Fault;
use crate::{Violation, require};

/// More than the disk operations with which a node starts, sets its files aside and joins.
const REJOIN_CHANGES: u64 = 80;

/// What has happened to the disk of one node.
#[derive(Default)]
pub(super) struct DiskHistory {
    /// The most rejoins that these faults can cause.
    rejoins: usize,
    /// A directory that has yet to return.
    unmounted: Option<(MemOs, Contents)>,
    /// The directory that has returned with the current disk.
    remounted: Option<Contents>,
    /// A directory as it was when the disk was wiped.
    wiped: Option<DirectoryCopy>,
}

/// What a data directory held when it was unmounted.
struct Contents {
    id: NodeId,
    /// The keys that were acknowledged to a client.
    keys: BTreeSet<String>,
}

/// The files of a data directory.
pub(super) struct DirectoryCopy {
    id: NodeId,
    files: Vec<(String, Vec<u8>)>,
}

/// A second node with a member's name, flags and certificate, at another address.
pub(super) struct Namesake {
    node: usize,
    /// The id in the directory that it has started with, unless that was empty.
    id: Option<NodeId>,
}

impl Rejoin<'_> {
    /// Wipes or unmounts a disk that the cluster can lose, unless the member would have to rejoin too often.
    pub(super) fn strike_disk(&mut self) {
        let mut nodes = self.roster.nodes();
        nodes.retain(|node| self.roster.may_lose(*node));
        let node = self.chance.pick(&nodes);
        let is_intact = self.roster.is_intact(node);
        let history = self.disks.entry(node).or_default();
        let returns = self.chance.percent(50) && is_intact && history.unmounted.is_none();
        let rejoins = history.rejoins + if returns { 2 } else { 1 };
        if rejoins > MAX_REJOINS
            || !self.cluster.faults.strikes(Fault::LostDisk, &self.cluster.nodes[node].name)
        {
            return;
        }

        self.cluster.kill(node, false);
        let copy = self.copy_directory(node);
        // The directory of a learner that has only just joined holds no state yet.
        let keys = &self.stored_keys(&copy).unwrap_or_default() & &self.ledger.acknowledged();
        let disk = self.wipe(node);
        self.restart_soon(node);

        let history = self.disks.entry(node).or_default();
        history.rejoins = rejoins;
        history.remounted = None;
        if returns {
            history.unmounted = Some((disk, Contents { id: copy.id, keys }));
        } else if is_intact {
            history.wiped = Some(copy);
        }
    }

    /// Kills a node, and gives it an empty disk. Returns the old disk.
    pub(super) fn wipe(&mut self, node: usize) -> MemOs {
        self.roster.set_disk(node, DiskState::New);
        self.cluster.lose_disk(node)
    }

    /// Puts an unmounted disk back, if the cluster can lose the directory that this hides. Returns whether it did.
    pub(super) fn remount(&mut self, node: usize) -> bool {
        if !self.roster.may_lose(node) {
            return false;
        }
        let history = self.disks.entry(node).or_default();
        let Some((disk, contents)) = history.unmounted.take() else { return false };
        if !self.cluster.faults.strikes(Fault::OldDirectory, &self.cluster.nodes[node].name) {
            return false;
        }

        history.remounted = Some(contents);
        self.cluster.kill(node, self.chance.percent(50));
        self.cluster.simulation.replace_disk(&self.cluster.data_dir(node), disk);
        self.roster.set_disk(node, DiskState::Remounted);
        self.restart_soon(node);
        true
    }

    /// Schedules a node's start, and sometimes a power cut while it rejoins.
    fn restart_soon(&mut self, node: usize) {
        let changes = self.chance.below(REJOIN_CHANGES);
        if self.chance.percent(40)
            && self.cluster.faults.is_chosen(Fault::CutStart, &self.cluster.nodes[node].name)
        {
            self.cluster.cut_power_after(node, changes);
        }
        self.cluster.start_after(node, Duration::from_millis(self.chance.below(1_500)));
    }

    /// Checks that each directory that has returned too late is set aside, with all its acknowledged writes.
    pub(super) fn check_files_set_aside(&mut self) -> Result<(), Violation> {
        for (node, history) in std::mem::take(&mut self.disks) {
            let Some(Contents { id, keys }) = history.remounted else { continue };
            if self.roster.status(node).id == id {
                continue;
            }
            let dir = self.cluster.data_dir(node).join(format!("replaced-{id}"));
            let copy = self.copy_files(&dir, id);
            require!(!copy.files.is_empty(), "{} is missing", dir.display());
            if !keys.is_empty() {
                let found = self.stored_keys(&copy)?;
                let lost = keys.difference(&found).next();
                require!(lost.is_none(), "{} has lost {lost:?}", dir.display());
            }
        }
        Ok(())
    }

    /// Sometimes starts a namesake, on an empty disk or on the last directory of a member that has been replaced.
    pub(super) fn strike_with_namesake(&mut self) {
        let node = self.chance.pick(&self.roster.nodes());
        if self.chance.percent(50)
            && self.cluster.faults.strikes(Fault::Clone, &self.cluster.nodes[node].name)
        {
            let current = self.roster.status(node).id;
            let copy = self.disks.entry(node).or_default().wiped.take_if(|copy| copy.id != current);
            self.start_namesake(node, copy.as_ref());
        }
    }

    /// Copies the directory of a member as it is now, and starts a namesake on the copy.
    pub(super) fn strike_with_copy(&mut self) {
        let original = self.chance.pick(&self.roster.nodes());
        let disk = self.cluster.simulation.disk(&self.cluster.data_dir(original));
        if self.roster.is_intact(original)
            && !disk.has_stopped()
            && self.cluster.faults.strikes(Fault::Clone, &self.cluster.nodes[original].name)
        {
            // A disk whose power cut is due cannot be read.
            disk.cancel_stop();
            let copy = self.copy_directory(original);
            self.start_namesake(original, Some(&copy));
        }
    }

    /// Stops a copy of a member that has lost its disk since. A member is not silent while its copy calls, so the leader
    /// must wait: that process could be the original.
    pub(super) fn remove_copy_of_lost_disk(&mut self) {
        let Some(Namesake { id: Some(id), .. }) = self.namesake else { return };
        let original = self.roster.nodes().into_iter().find(|node| self.roster.status(*node).id == id);
        if original.is_some_and(|node| !self.roster.is_intact(node)) {
            self.remove_namesake();
        }
    }

    /// Starts a namesake of `original`, in place of any earlier one.
    pub(super) fn start_namesake(&mut self, original: usize, copy: Option<&DirectoryCopy>) {
        self.remove_namesake();
        let node = self.cluster.add_node();
        let mut flags = self.cluster.nodes[original].flags.clone();
        flags.insert("name", self.cluster.nodes[original].name.clone());
        if self.cluster.nodes[original].etcd_wal_dir.is_some() {
            self.cluster.run_as_etcd(node);
            // Otherwise, the namesake and the wiped members could be a majority that bootstraps.
            flags.insert("initial-cluster-state", "existing".to_owned());
        }
        self.cluster.nodes[node].flags = flags;
        if let Some(copy) = copy {
            self.put_files(&self.cluster.data_dir(node), copy);
        }

        self.cluster.allow_dismissal(&[node]);
        self.cluster.start(node);
        self.namesake = Some(Namesake { node, id: copy.map(|copy| copy.id) });
    }

    pub(super) fn remove_namesake(&mut self) {
        if let Some(Namesake { node, .. }) = self.namesake.take() {
            self.cluster.lose_disk(node);
            self.cluster.nodes.remove(node);
        }
    }

    /// Checks that the cluster has given the namesake no identity, and has not elected it.
    pub(super) fn check_namesake(&self) -> Result<(), Violation> {
        if let Some(namesake) = &self.namesake
            && let Some(status) = self.cluster.status(namesake.node)
        {
            let id = status.header.node;
            require!(namesake.id == Some(id), "a node at another address has joined as {id}");
            require!(status.role != RoleName::Leader, "a copy of member {id} leads");
        }
        Ok(())
    }

    pub(super) fn copy_directory(&self, node: usize) -> DirectoryCopy {
        self.copy_files(&self.cluster.data_dir(node), self.roster.status(node).id)
    }

    fn copy_files(&self, dir: &Path, id: NodeId) -> DirectoryCopy {
        let disk = self.cluster.simulation.disk(dir);
        let mut files = Vec::new();
        for name in Directory::data_files(dir).expect("the disk works") {
            let contents = disk.contents(&dir.join(&name)).expect("the file exists");
            files.push((name, contents));
        }
        DirectoryCopy { id, files }
    }

    fn put_files(&self, dir: &Path, copy: &DirectoryCopy) {
        let disk = self.cluster.simulation.disk(dir);
        for (name, contents) in &copy.files {
            disk.put(&dir.join(name), contents.clone());
        }
        disk.put(&dir.join(LOCK_FILE), Vec::new());
    }

    /// The keys that `lograft recover` finds in a copy.
    fn stored_keys(&mut self, copy: &DirectoryCopy) -> Result<BTreeSet<String>, Violation> {
        let dir = Path::new("/inspected/data");
        self.cluster.simulation.replace_disk(dir, MemOs::new());
        self.put_files(dir, copy);
        let store = Recovery::plan(&[dir.to_path_buf()], Budget::default())
            .map_err(|error| Violation(format!("cannot read the files of member {}: {error}", copy.id)))?
            .store;
        let all = KeyRange::default();
        Ok(store.range(&all).map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect())
    }
}
