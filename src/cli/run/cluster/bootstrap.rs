//! Records which members have a data directory, so that a lost one is never recreated with its old id.
//!
//! A member that starts empty has forgotten its votes and the entries that it acknowledged: a majority that includes it
//! can lose acknowledged writes. So the directories of a new cluster are made before any node runs, and then recorded
//! in `cluster.json`. From then on, nodes are started with `--initial-cluster-state existing`, so a node with an empty
//! directory never bootstraps a cluster. It rejoins with a new id.
//!
//! | `cluster.json` | Data directories | Action |
//! |---|---|---|
//! | missing | none was used by a running node | create the missing directories, then write the file |
//! | missing | all exist | write the file again |
//! | missing | one was used or restored, another is missing | refuse to start |
//! | exists | at least one exists | start all nodes |
//! | exists | none exists | refuse to start |
//!
//! # Caveats
//! - A stale copy of a data directory cannot be distinguished from the original.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::plan::{NodePlan, Plan};
use lograft_server::data_dir;
use lograft_storage::{Directory, HostOs, Os};

const RECORD_FILE: &str = "cluster.json";
/// Read limit for `cluster.json`. The file for the maximum of nine members is far smaller.
const MAX_RECORD_BYTES: u64 = 1 << 20;

/// The members whose data directories have been made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    members: Vec<ListedMember>,
}

/// A member as `--initial-cluster` lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ListedMember {
    name: String,
    peer_url: String,
}

impl Plan {
    /// Creates and records the data directories of a new cluster, or checks those of an existing cluster.
    ///
    /// # Errors
    /// Fails if starting the nodes would be unsafe, or on an I/O error. The message includes the remedy.
    pub(super) fn bootstrap(&self) -> Result<(), String> {
        let path = self.dir.join(RECORD_FILE);
        let is_there = |node: &&NodePlan| Directory::is_initialized(&node.data_dir);
        let Some(record) = read(&path)? else {
            self.make_directories()?;
            return write(&path, &Record::from_plan(self));
        };
        if record != Record::from_plan(self) {
            let members: Vec<String> =
                record.members.iter().map(|member| format!("{}={}", member.name, member.peer_url)).collect();
            return Err(other_cluster(&self.dir, &members));
        }
        if self.nodes.iter().any(|node| is_there(&node)) {
            return Ok(());
        }
        Err(format!(
            "{} lists cluster members, but all their data directories are missing: put them back, or use another \
             --data-dir for a new cluster; nothing was started",
            path.display()
        ))
    }

    fn make_directories(&self) -> Result<(), String> {
        let missing = self.nodes.iter().position(|node| !Directory::is_initialized(&node.data_dir));
        let used = self.nodes.iter().find(|node| Directory::is_begun(&node.data_dir));
        if let (Some(missing), Some(used)) = (missing, used) {
            return Err(format!(
                "{} was used by a cluster, but another member's data directory {} is missing or empty: put the \
                 original directory back, because starting without it can lose acknowledged writes; nothing was \
                 started",
                used.data_dir.display(),
                self.nodes[missing].data_dir.display()
            ));
        }
        let is_restored = |node: &&NodePlan| {
            let directory = Directory::open_for_inspection(&node.data_dir);
            directory.is_ok_and(|found| found.meta().is_some_and(|meta| meta.state.is_restored()))
        };
        if let (Some(missing), Some(restored)) = (missing, self.nodes.iter().find(is_restored)) {
            return Err(format!(
                "{} was restored from a backup, but {} is missing or \
                 empty: restore the same backup there, too; nothing was started",
                restored.data_dir.display(),
                self.nodes[missing].data_dir.display()
            ));
        }
        for node in 0..self.nodes.len() {
            let config = self.config(node)?;
            data_dir::bootstrap_directory(&config)
                .map_err(|error| format!("{error}; nothing was started"))?;
        }
        Ok(())
    }
}

impl Record {
    fn from_plan(plan: &Plan) -> Self {
        let recorded =
            |node: &NodePlan| ListedMember { name: node.name.clone(), peer_url: plan.url(&node.peer()) };
        Self { members: plan.nodes.iter().map(recorded).collect() }
    }
}

/// The error message for a directory that was created with different `--nodes` or ports.
pub(super) fn other_cluster(dir: &Path, members: &[String]) -> String {
    format!(
        "{} belongs to a cluster of {} node(s) ({}) that was created with different flags: use the same --nodes, \
         --base-client-port and --tls again, or another --data-dir; nothing was started",
        dir.display(),
        members.len(),
        members.join(" ")
    )
}

/// Reads `cluster.json`; `None` before the first start.
fn read(path: &PathBuf) -> Result<Option<Record>, String> {
    use std::io::Read;
    let mut text = String::new();
    let read =
        std::fs::File::open(path).and_then(|file| file.take(MAX_RECORD_BYTES).read_to_string(&mut text));
    match read {
        Ok(_) => {}
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(format!("cannot read {}: {error}; nothing was started", path.display())),
    }
    serde_json::from_str(&text).map(Some).map_err(|error| {
        format!(
            "{} is corrupt ({error}): if the data directories of all members exist, remove this file to have it \
             recreated; nothing was started",
            path.display()
        )
    })
}

fn write(path: &Path, record: &Record) -> Result<(), String> {
    let json = serde_json::to_vec_pretty(record).expect("names and URLs should serialize to JSON");
    // The file must be durable before any node runs, because it later distinguishes a lost directory from a new one.
    HostOs
        .write_file_atomically(path, &json)
        .map_err(|error| format!("cannot write {}: {error}; nothing was started", path.display()))
}

#[cfg(test)]
mod tests {
    use lograft_storage::Meta;

    use super::*;
    use crate::cli::command_line::ClusterArgs;

    fn plan(dir: &Path) -> Plan {
        Plan::new(&ClusterArgs {
            nodes: 3,
            data_dir: dir.into(),
            tls: false,
            temporary: false,
            no_restart: false,
            base_client_port: Some(41_000),
            serve_flags: Vec::new(),
        })
        .unwrap()
    }

    fn bootstrapped(plan: &Plan) -> Vec<bool> {
        plan.nodes.iter().map(|node| Directory::is_initialized(&node.data_dir)).collect()
    }

    /// Creates the marker file that a node writes on its first start.
    fn begin(node: &NodePlan) {
        std::fs::write(node.data_dir.join("log.summary"), "").unwrap();
    }

    #[track_caller]
    fn assert_refused(plan: &Plan, expected: &[&str]) {
        let line = plan.bootstrap().unwrap_err();
        for part in expected.iter().chain(&["nothing was started"]) {
            assert!(line.contains(part), "{line:?} does not say {part:?}");
        }
    }

    #[test]
    fn the_directories_of_a_new_cluster_are_made_before_a_node_runs() {
        let dir = tempfile::tempdir().unwrap();
        let plan = plan(dir.path());
        plan.bootstrap().unwrap();
        assert_eq!(bootstrapped(&plan), [true; 3]);
        plan.bootstrap().expect("the second start");
    }

    #[test]
    fn an_interrupted_bootstrap_resumes() {
        let dir = tempfile::tempdir().unwrap();
        let plan = plan(dir.path());
        data_dir::open_directory(&plan.config(1).unwrap()).unwrap();
        plan.bootstrap().unwrap();
        assert_eq!(bootstrapped(&plan), [true; 3]);
    }

    #[test]
    fn a_member_whose_directory_is_gone_gets_no_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        let plan = plan(dir.path());
        plan.bootstrap().unwrap();
        std::fs::rename(&plan.nodes[1].data_dir, dir.path().join("moved")).unwrap();
        plan.bootstrap().expect("the others run");
        assert_eq!(bootstrapped(&plan), [true, false, true]);
        // The missing directory must also be detected if `cluster.json` was lost.
        std::fs::remove_file(dir.path().join(RECORD_FILE)).unwrap();
        begin(&plan.nodes[0]);
        assert_refused(
            &plan,
            &["n2.lograft is missing or empty", "n1.lograft was used", "lose acknowledged writes"],
        );
        assert_eq!(bootstrapped(&plan), [true, false, true]);
        std::fs::rename(dir.path().join("moved"), &plan.nodes[1].data_dir).unwrap();
        plan.bootstrap().unwrap();
        assert!(dir.path().join(RECORD_FILE).exists());
    }

    #[test]
    fn a_backup_is_restored_for_all_members_or_for_none() {
        let dir = tempfile::tempdir().unwrap();
        let plan = plan(dir.path());
        data_dir::bootstrap_directory(&plan.config(0).unwrap()).unwrap();
        let mut directory = Directory::open(&plan.nodes[0].data_dir).unwrap();
        let bootstrapped = directory.meta().unwrap().clone();
        let state = lograft_storage::DirectoryState::Restored(bootstrapped.state.first());
        directory.update(Meta { state, ..bootstrapped }).unwrap();
        drop(directory);
        assert_refused(
            &plan,
            &["n1.lograft was restored from a backup", "n2.lograft is missing or empty", "restore"],
        );
        assert_eq!(plan.nodes.iter().filter(|node| Directory::is_initialized(&node.data_dir)).count(), 1);
    }

    #[test]
    fn a_cluster_whose_data_directories_are_all_missing_does_not_start() {
        let dir = tempfile::tempdir().unwrap();
        let plan = plan(dir.path());
        plan.bootstrap().unwrap();
        for node in &plan.nodes {
            std::fs::remove_dir_all(&node.data_dir).unwrap();
        }
        assert_refused(&plan, &["cluster.json", "all their data directories are missing"]);
        assert_eq!(bootstrapped(&plan), [false; 3]);
    }

    #[test]
    fn a_mismatched_or_invalid_bootstrap_record_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(RECORD_FILE);
        let plan = plan(dir.path());
        plan.bootstrap().unwrap();
        let two = Record { members: Record::from_plan(&plan).members[..2].to_vec() };
        write(&path, &two).unwrap();
        assert_refused(&plan, &["belongs to a cluster of 2", "n2=http://127.0.0.1:41003"]);
        std::fs::write(&path, "{").unwrap();
        assert_refused(&plan, &["cluster.json is corrupt", "remove this file"]);
    }
}
