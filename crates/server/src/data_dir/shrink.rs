//! Lets the only member of a cluster start with less memory than its history needs.
//!
//! Such a node commits every entry of its log. So it applies them all beforehand, while a [`Rebuild`] evicts history,
//! and saves the result as a snapshot.
//!
//! The log does not lead to that state, so nobody may replay it again. The snapshot therefore takes the index *after*
//! the last entry, in a new term, as if the node had elected itself and appended the eviction. In the old term, a
//! leader that was removing itself may have another entry at that index (Log Matching, Raft §5.3).
//!
//! Recovery treats the snapshot like one from a leader, and discards the log and the older snapshots. Members that join
//! later, and the continuous backup, must begin with it. Its rename is the only step that changes the state, so a crash
//! leaves either the old one or the new one.

use lograft_actor::snapshot_files::drive;
use lograft_admission::memory::load_limit;
use lograft_kv::Rebuild;
use lograft_node::space::budget::{Budget, grown_state};
use lograft_node::{Repair, RepairError, snapshot_writer};
use lograft_storage::snapshot::{self, SnapshotHeader};
use lograft_storage::{Directory, HostOs, Log, LogOptions, Meta, RecoveredLog};
use lograft_types::{EntryId, EntryKind, Membership, Term};
use tracing::warn;

use super::DataDirError;
use super::open::OpenDirectory;

/// What the decision to evict depends on.
#[derive(Clone, Copy, Debug)]
struct Facts {
    /// Whether the latest configuration in the log has this node as its only member.
    is_alone: bool,
    /// The last entry of the log, and the node's term.
    end: EntryId,
    term: Term,
    /// After the replay: its last entry, and whether it has evicted anything.
    replayed: Option<(EntryId, bool)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    /// Leave the directory as it is.
    Keep,
    /// Apply the whole log, and decide again.
    Replay,
    /// Save the result as a snapshot that ends with this entry.
    Save(EntryId),
}

fn decide(Facts { is_alone, end, term, replayed }: Facts) -> Decision {
    match replayed {
        _ if !is_alone => Decision::Keep,
        None => Decision::Replay,
        // If an entry has become unreadable meanwhile, the snapshot would lack it.
        Some((applied, has_evicted)) if applied != end || !has_evicted => Decision::Keep,
        Some(_) => Decision::Save(EntryId::new(term.next(), end.index.next())),
    }
}

/// Whether the node is the only member, and its state may outgrow the budget by the end of the log.
pub(super) fn may_be_needed(opened: &OpenDirectory, meta: &Meta, budget: Budget) -> bool {
    let OpenDirectory { start_state, recovered, .. } = opened;
    let store = &start_state.store;
    let unapplied = recovered.entries.iter().filter(|entry| entry.id.index > store.applied());
    let log_bytes = unapplied.clone().map(|entry| u64::from(entry.size_bytes)).sum();
    let peak = grown_state(store.memory(), store.capacity(), unapplied.count() as u64, log_bytes);
    peak.is_oversized(budget.capacity_bytes())
        && last_membership(&start_state.membership, recovered).is_some_and(|last| is_alone(&last, meta))
}

/// Returns the membership at the end of the log. `first` is that of the snapshot.
fn last_membership(first: &Membership, recovered: &RecoveredLog) -> Option<Membership> {
    match recovered.replay.iter().rfind(|entry| entry.kind == EntryKind::Configuration) {
        Some(entry) => Membership::decode(&entry.payload).ok(),
        None => Some(first.clone()),
    }
}

fn is_alone(membership: &Membership, meta: &Meta) -> bool {
    let has_others =
        membership.voters != [meta.node_id] || !membership.learners.is_empty() || membership.is_joint();
    !has_others && membership.index >= meta.added_index
}

/// Evicts the history that does not fit, unless there are other members. Returns whether it evicted any.
pub(super) fn evict_history(
    directory: &Directory,
    meta: &Meta,
    options: LogOptions,
    budget: Budget,
) -> Result<bool, DataDirError> {
    let dir = directory.path();
    let newest = snapshot::open_newest(&HostOs, dir, meta.cluster_id, |file| lograft_node::verify(file, 1))?;
    let base = newest.found.as_ref().map(|(file, ())| file.header());
    let first = base.map_or_else(|| Membership::first(&meta.members), |header| header.configuration.clone());
    let first = first.with_initial_members(&meta.initial_members);

    // This also truncates a torn write, and refuses a corrupt log.
    let covered = base.map_or(EntryId::ORIGIN, |header| header.last);
    let (_, recovered) = Log::open(HostOs, dir, meta.identity(), options, covered)?;
    let Some(configuration) = last_membership(&first, &recovered) else { return Ok(false) };
    let end = recovered.entries.last().map_or(covered, |entry| entry.id);
    let facts = Facts {
        is_alone: is_alone(&configuration, meta),
        end,
        term: recovered.hard_state.term,
        replayed: None,
    };
    if decide(facts) != Decision::Replay {
        return Ok(false);
    }
    let mut outline = recovered.outline.clone();
    drop(recovered);
    if let Some(header) = base {
        outline.prepend(&header.outline);
    }

    let files = Repair::open(HostOs, dir, meta.identity(), &meta.members, meta.added_index)?;
    let mut rebuild = Rebuild::within(budget.capacity_bytes());
    let (store, applied) = match files.within(load_limit(budget)).replay_rebuilding(end.index, &mut rebuild) {
        Err(RepairError::OutOfMemory(error)) => return Err(DataDirError::OutOfMemory(error)),
        replayed => replayed?,
    };
    let warning = rebuild.warning();
    let Decision::Save(last) = decide(Facts { replayed: Some((applied, warning.is_some())), ..facts }) else {
        return Ok(false);
    };

    outline.put(last, EntryKind::NoOp, &[]);
    let header = SnapshotHeader {
        cluster: meta.cluster_id,
        last,
        revision: store.revision(),
        state_hash: store.state_hash(),
        configuration,
        keys: store.len() as u64,
        outline,
    };
    let oldest_revision = store.history_status().oldest_revision.get();
    let lines = store.lines();
    drop(store);
    drive(snapshot_writer(HostOs, dir, header, lines).offline(), |_, _| Ok(()))?;
    warn!(limit_bytes = budget.limit_bytes, oldest_revision, "{}", warning.unwrap_or_default());
    Ok(true)
}

#[cfg(test)]
mod tests {
    use lograft_types::LogIndex;

    use super::*;

    #[test]
    fn only_a_lone_member_saves_and_only_a_complete_replay_that_has_evicted() {
        let entry = |term, index| EntryId::new(Term::new(term), LogIndex::new(index));
        let end = entry(2, 9);
        for (is_alone, replayed, expected) in [
            (false, None, Decision::Keep),
            (false, Some((end, true)), Decision::Keep),
            (true, None, Decision::Replay),
            (true, Some((end, false)), Decision::Keep),
            (true, Some((entry(2, 8), true)), Decision::Keep),
            (true, Some((end, true)), Decision::Save(entry(4, 10))),
        ] {
            assert_eq!(decide(Facts { is_alone, end, term: Term::new(3), replayed }), expected);
        }
    }
}
