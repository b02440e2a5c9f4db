//! Three members take over from etcd, with power cuts at any point. Their logs differ as Raft allows, and one may have
//! corrupt values.
//!
//! The cluster must serve every committed write, and no corrupt value. Only if the corrupt member alone has the most
//! advanced log, it must refuse instead, and leave etcd's files usable.

pub(crate) mod files;

use std::path::PathBuf;
use std::time::Duration;

use lograft_fuzz_helpers::chance::Chance;
use lograft_server::data_dir::open_directory;
use lograft_types::level;

use crate::cluster::{Cluster, End};
use crate::faults::Fault;
use crate::lifecycle::ledger::Ledger;
use crate::{Violation, read_all, require};
use files::{Put, SEGMENT};

/// More than the disk operations from the start of a takeover until the stubs are written.
const TAKEOVER_CHANGES: u64 = 120;

/// What etcd has left on a node.
struct Member {
    node: usize,
    database: Vec<u8>,
    log: Vec<u8>,
    log_path: PathBuf,
}

/// Runs the workload. Returns the number of keys verified.
///
/// # Errors
/// Fails if an invariant was violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let mut nodes: Vec<_> = (0..3).map(|_| cluster.add_node()).collect();
    cluster.list_members(&nodes);
    chance.shuffle(&mut nodes);
    if chance.percent(15) {
        cluster.nodes[0].feature_level = level::PREVIOUS;
    }

    let shared = puts(chance, 0, "log/shared");
    let committed = [shared.clone(), puts(chance, 1, "log/later")].concat();
    let mut logs = [committed.clone(), committed.clone(), committed.clone()];
    let is_first_ahead = chance.percent(40);
    if is_first_ahead {
        logs[0].extend(puts(chance, 1, "unconfirmed"));
    }
    match chance.below(3) {
        0 => logs[2].truncate(chance.index(committed.len())),
        1 => logs[2] = [shared.clone(), puts(chance, 0, "replaced")].concat(),
        _ => {}
    }
    let victim = chance.pick(&nodes);
    let is_corrupt =
        chance.percent(60) && cluster.faults.strikes(Fault::WrongValue, &cluster.nodes[victim].name);

    let intact = files::database();
    let mut members = Vec::new();
    for (&node, puts) in nodes.iter().zip(logs) {
        let mut database = intact.clone();
        if is_corrupt && node == victim {
            files::corrupt(&mut database);
        }
        let log =
            files::log(&cluster.nodes[node].name, &puts, chance.index(shared.len().min(puts.len()) + 1));
        members.push(Member::install(cluster, chance, node, database, log));
    }
    if is_corrupt && is_first_ahead && victim == nodes[0] {
        return expect_refusal(cluster, &members);
    }

    let ledger = Ledger::with(committed.into_iter().map(|put| put.key).collect());
    ledger.start_writers(cluster, 1, chance);
    for _ in 0..3 {
        cluster.start_with_power_cuts(&nodes, TAKEOVER_CHANGES, chance)?;
    }
    cluster.disturb(Duration::from_secs(1), chance)?;
    cluster.calm()?;
    let verified = ledger.settle(cluster)?.len();
    for member in &members {
        member.check_keys(cluster)?;
        member.check_files(cluster)?;
    }
    Ok(verified as u64)
}

fn puts(chance: &mut Chance, term: u64, prefix: &str) -> Vec<Put> {
    (0..chance.between(1, 6)).map(|number| Put { term, key: format!("{prefix}/{number}") }).collect()
}

fn expect_refusal(cluster: &mut Cluster, members: &[Member]) -> Result<u64, Violation> {
    cluster.recover();
    let is_refusal = |end: &End| matches!(end, End::Failed(why) if why.contains("different data"));
    cluster.until("a member refuses or serves", |cluster| {
        let has_refused = cluster.nodes.iter().flat_map(|node| &node.last_end).any(is_refusal);
        (has_refused || cluster.leader().is_some()).then_some(())
    })?;
    cluster.run_for(Duration::from_secs(2))?;
    for member in members {
        require!(
            member.has_files(cluster, ""),
            "the takeover went ahead, but the most advanced member is corrupt"
        );
    }
    Ok(members.len() as u64)
}

impl Member {
    fn install(
        cluster: &mut Cluster,
        chance: &mut Chance,
        node: usize,
        database: Vec<u8>,
        log: Vec<u8>,
    ) -> Self {
        let dir = cluster.data_dir(node).join("member");
        let wal_dir =
            if chance.percent(50) { dir.join("wal") } else { cluster.data_dir(node).with_file_name("wal") };
        let log_path = wal_dir.join(SEGMENT);
        cluster.nodes[node].data_dir.clone_from(&dir);
        cluster.nodes[node].etcd_wal_dir = Some(wal_dir);
        if chance.percent(20) {
            // Lograft has once tried to join the running etcd cluster.
            open_directory(&cluster.config(node)).expect("the directory is empty");
        }

        let disk = cluster.simulation.disk(&dir);
        disk.put(&dir.join("snap/db"), database.clone());
        disk.put(&log_path, log.clone());
        Self { node, database, log, log_path }
    }

    /// Whether etcd's files are unchanged, apart from a suffix in their names.
    fn has_files(&self, cluster: &Cluster, suffix: &str) -> bool {
        let dir = cluster.data_dir(self.node);
        let disk = cluster.simulation.disk(&dir);
        let database = disk.contents(&dir.join(format!("snap{suffix}/db")));
        let log = disk.contents(&self.log_path.with_extension(format!("wal{suffix}")));
        database.as_ref() == Some(&self.database) && log.as_ref() == Some(&self.log)
    }

    fn check_keys(&self, cluster: &mut Cluster) -> Result<(), Violation> {
        let found = cluster.wait("all keys are read", read_all(cluster.client(&[self.node]), ""))?;
        for kv in found.values() {
            require!(!kv.value.contains(char::is_uppercase), "a corrupt value has spread: {kv:?}");
            require!(!kv.key.starts_with("replaced/"), "a deposed leader's entry was applied: {kv:?}");
        }
        Ok(())
    }

    fn check_files(&self, cluster: &mut Cluster) -> Result<(), Violation> {
        let dir = cluster.data_dir(self.node);
        let disk = cluster.simulation.disk(&dir);
        require!(self.has_files(cluster, ".etcd"), "etcd's files were not kept in {}", dir.display());
        require!(disk.contents(&self.log_path).as_ref() != Some(&self.log), "etcd could replay its old log");

        let stub = dir.join("snap/db");
        cluster.until(&format!("{} exists", stub.display()), |_| disk.contents(&stub))?;
        Ok(())
    }
}
