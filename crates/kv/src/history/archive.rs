//! The archive: changesets that outlive the history's log, so that a flood of changes cannot erase the past of other
//! keys.
//!
//! The log has no gaps. Before it can lose a changeset, the older ones of other groups move here, into one queue for
//! each [`Group`]. A read can use the archive despite its gaps, because each record names the previous change of its
//! key, which reveals a missing one.

use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools;
use lograft_types::Revision;

use super::changeset::{Changeset, Record};
use super::deque::Deque;
use super::group::Group;

/// See the [module](self). Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub(super) struct Archive {
    /// No queue is empty.
    queues: Arc<BTreeMap<Group, Queue>>,
}

/// Changesets in order of revision.
type Queue = Deque<(Revision, Changeset)>;

/// Returns the changesets of a queue after revision `known`, up to and including `last`.
fn between(
    queue: &Queue,
    known: Revision,
    last: Revision,
) -> impl DoubleEndedIterator<Item = (Revision, &Changeset)> {
    let count_through = |through| queue.partition_point(|(revision, _)| *revision <= through);
    let found = (count_through(known)..count_through(last)).filter_map(|position| queue.get(position));
    found.map(|(revision, changeset)| (*revision, changeset))
}

impl Archive {
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Returns the record of a key's change at a revision.
    pub(super) fn find(&self, key: &[u8], revision: Revision) -> Option<&Record> {
        let groups = [Group::for_key(key), Group::MIXED];
        groups.iter().filter_map(|group| self.queues.get(group)).find_map(|queue| {
            let (found, changeset) = queue.get(queue.partition_point(|(at, _)| *at < revision))?;
            (*found == revision).then(|| changeset.find(key))?
        })
    }

    /// Returns the changesets after revision `known`, oldest first.
    pub(super) fn after(&self, known: Revision) -> impl Iterator<Item = (Revision, &Changeset)> {
        let queues = self.queues.values().map(|queue| between(queue, known, Revision::new(u64::MAX)));
        queues.kmerge_by(|(one, _), (other, _)| one < other)
    }

    /// Returns the changesets after revision `known`, up to and including `last`, newest first.
    pub(super) fn reversed(
        &self,
        known: Revision,
        last: Revision,
    ) -> impl Iterator<Item = (Revision, &Changeset)> {
        let queues = self.queues.values().map(|queue| between(queue, known, last).rev());
        queues.kmerge_by(|(one, _), (other, _)| one > other)
    }

    /// Returns the last archived revision that was written before a time, in milliseconds since the Unix epoch.
    pub(super) fn revision_before(&self, time_ms: u64) -> Option<Revision> {
        let last = |queue: &Queue| {
            let count = queue.partition_point(|(_, changeset)| changeset.author.time_ms < time_ms);
            queue.get(count.checked_sub(1)?).map(|(revision, _)| *revision)
        };
        self.queues.values().filter_map(last).max()
    }

    /// Returns the changeset of a revision, unless a clone shares it.
    pub(super) fn get_unshared(&mut self, revision: Revision) -> Option<&mut Changeset> {
        Arc::get_mut(&mut self.queues)?.values_mut().find_map(|queue| {
            let (found, changeset) = queue.get_unshared(queue.partition_point(|(at, _)| *at < revision))?;
            (*found == revision).then_some(changeset)
        })
    }

    /// Adds a changeset that is newer than all others.
    pub(super) fn push(&mut self, group: Group, revision: Revision, changeset: Changeset) {
        Arc::make_mut(&mut self.queues).entry(group).or_default().push_back((revision, changeset));
    }

    /// Removes any changeset up to and including a revision; `None` if there is none.
    pub(super) fn pop_through(&mut self, through: Revision) -> Option<(Revision, Changeset)> {
        let is_due = |queue: &Queue| queue.get(0).is_some_and(|(oldest, _)| *oldest <= through);
        let (&group, _) = self.queues.iter().find(|(_, queue)| is_due(queue))?;
        self.pop(group)
    }

    /// Removes the oldest changeset of a group.
    pub(super) fn pop(&mut self, group: Group) -> Option<(Revision, Changeset)> {
        // Do not copy a shared map for nothing.
        self.queues.get(&group)?;
        let queues = Arc::make_mut(&mut self.queues);
        let queue = queues.get_mut(&group)?;
        let oldest = queue.pop_front();
        if queue.len() == 0 {
            queues.remove(&group);
        }
        oldest
    }
}
