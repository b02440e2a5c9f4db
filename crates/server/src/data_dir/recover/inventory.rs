//! Refuses to combine the directories of different clusters, and lists what each holds.

use std::path::Path;

use lograft_kv::Store;
use lograft_os::clock::date;
use lograft_types::{ClusterIdentity, Relation};

use super::{RecoverError, Recovery, Survivor};

/// A directory that was given to a command.
pub(super) trait Input {
    fn cluster(&self) -> ClusterIdentity;

    /// Names the directory and its contents. This may load its state.
    fn summary(&self) -> String;
}

impl Input for Survivor {
    fn cluster(&self) -> ClusterIdentity {
        self.repair.identify(self.meta.cluster())
    }

    fn summary(&self) -> String {
        let dir = self.directory.path();
        match self.repair.replay(self.repair.last().index) {
            Ok((store, last)) if last == self.repair.last() => summarize(dir, &self.meta.name, &store),
            Ok((store, _)) => {
                summarize(dir, &self.meta.name, &store) + ", and later entries that are corrupt"
            }
            Err(error) => format!("{}: member {}, unreadable: {error}", dir.display(), self.meta.name),
        }
    }
}

impl Input for Recovery {
    fn cluster(&self) -> ClusterIdentity {
        self.cluster.clone()
    }

    fn summary(&self) -> String {
        summarize(self.source(), &self.meta.name, &self.store)
    }
}

fn summarize(dir: &Path, member: &str, store: &Store) -> String {
    let mut line = format!(
        "{}: member {member}, index {}, keys {}, last revision {}",
        dir.display(),
        store.applied(),
        store.len(),
        store.revision()
    );
    if store.time_ms() != 0 {
        line += &format!(", written {}", date(store.time_ms() / 1000));
    }
    line
}

/// Fails unless every two of the directories belong to the same cluster.
pub(super) fn require_one_cluster<T: Input>(inputs: &[&T]) -> Result<(), RecoverError> {
    let mut groups: Vec<Vec<&T>> = Vec::new();
    for &input in inputs {
        let is_same = |other: &&T| input.cluster().relation(&other.cluster()) == Relation::Same;
        match groups.iter_mut().find(|group| group.iter().all(is_same)) {
            Some(group) => group.push(input),
            None => groups.push(vec![input]),
        }
    }
    if groups.len() <= 1 {
        return Ok(());
    }

    let first = groups[0][0].cluster();
    let mut lines = Vec::new();
    for group in &groups {
        let cluster = group[0].cluster();
        let remark = match first.relation(&cluster) {
            Relation::Predecessor(_) => ", from which the first was restored or recovered",
            Relation::Successor => ", restored or recovered from the first",
            Relation::Stranger if cluster.instance.id == first.instance.id => {
                ", bootstrapped separately with the same id"
            }
            Relation::Same | Relation::Stranger => "",
        };
        lines.push(format!("cluster {}{remark}", cluster.instance.id));
        lines.extend(group.iter().map(|input| format!("  {}", input.summary())));
    }
    Err(RecoverError::OtherCluster(lines))
}

/// Fails if two members of one cluster have committed different entries.
pub(super) fn require_one_history(survivors: &[Survivor]) -> Result<(), RecoverError> {
    let logs: Vec<_> =
        survivors.iter().map(|one| (one.directory.path(), one.repair.announced_log())).collect();
    for (dir, log) in &logs {
        for (other_dir, other) in &logs {
            if log.conflicts(other) {
                let lines: Vec<_> =
                    survivors.iter().rev().map(|one| format!("  {}", one.summary())).collect();
                return Err(RecoverError::OtherHistory(other_dir.into(), dir.into(), lines));
            }
        }
    }
    Ok(())
}
