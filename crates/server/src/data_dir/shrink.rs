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
use lograft_node::{Repair, RepairError, snapshot_lines, snapshot_writer};
use lograft_storage::snapshot::{self, SnapshotHeader};
use lograft_storage::{Directory, HostOs, Log, LogOptions, Meta, RecoveredLog};
use lograft_types::{EntryId, EntryKind, Membership};
use tracing::warn;

use super::DataDirError;
use super::open::OpenDirectory;

/// Whether the node is the only member, and its state may outgrow the budget by the end of the log.
pub(super) fn may_be_needed(opened: &OpenDirectory, meta: &Meta, budget: Budget) -> bool {
    let OpenDirectory { start_state, recovered, .. } = opened;
    let store = &start_state.store;
    let unapplied = recovered.entries.iter().filter(|entry| entry.id.index > store.applied());
    let log_bytes = unapplied.clone().map(|entry| u64::from(entry.size_bytes)).sum();
    let peak = grown_state(store.memory(), store.capacity(), unapplied.count() as u64, log_bytes);
    peak.is_oversized(budget.capacity_bytes())
        && lone_membership(&start_state.membership, recovered, meta).is_some()
}

/// Returns the membership at the end of the log, if this node is its only member. `first` is that of the snapshot.
fn lone_membership(first: &Membership, recovered: &RecoveredLog, meta: &Meta) -> Option<Membership> {
    let latest = match recovered.replay.iter().rfind(|entry| entry.kind == EntryKind::Configuration) {
        Some(entry) => Membership::decode(&entry.payload).ok()?,
        None => first.clone(),
    };
    let is_alone = latest.voters == [meta.node_id] && latest.learners.is_empty() && !latest.is_joint();
    (is_alone && latest.index >= meta.added_index).then_some(latest)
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
    let Some(configuration) = lone_membership(&first, &recovered, meta) else { return Ok(false) };
    let end = recovered.entries.last().map_or(covered, |entry| entry.id);
    let last = EntryId::new(recovered.hard_state.term.next(), end.index.next());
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
    let Some(warning) = rebuild.warning() else { return Ok(false) };
    if applied != end {
        // An entry has become unreadable meanwhile, and the snapshot would lack it.
        return Ok(false);
    }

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
    let lines = snapshot_lines(store.lines());
    drop(store);
    drive(snapshot_writer(HostOs, dir, header, lines), |_, _| Ok(()))?;
    warn!(limit_bytes = budget.limit_bytes, oldest_revision, "{warning}");
    Ok(true)
}
