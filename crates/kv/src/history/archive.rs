//! The archive: changesets that outlive the history's log, so that a flood of changes cannot erase the past of other
//! keys.
//!
//! Every changeset that the log evicts joins a queue. The queue depends on the first word of its keys, such as `app` in
//! `app/limit` or `registry` in `/registry/pods`, and on its [`Kind`]. While the archive is too
//! large, its largest queue loses its oldest changeset. So a flood shortens the other queues only until they are no
//! larger than its own.
//!
//! The archive has gaps. A read can use it because each record names the previous change of its key, which reveals a
//! missing one.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use itertools::Itertools;
use lograft_types::Revision;
use twox_hash::XxHash3_64;

use super::changeset::{Changeset, Record};
use super::deque::Deque;
use super::{BULK_RECORDS, BUSY_VERSION};

/// First words are hashed into this many groups, which bounds the cost of finding the largest queue.
const GROUPS: u64 = 64;

/// The group of changesets whose keys belong to several groups.
const MIXED: u64 = GROUPS;

/// A changeset above this many bytes is [`Kind::Large`].
const LARGE_BYTES: u64 = 16 << 10;

/// Changesets of different kinds do not share a queue, even if they have the same prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Small,
    Large,
    /// A change of busy keys, or a bulk change.
    Routine,
}

/// A group of keys, and a kind.
type QueueId = (u64, Kind);

/// See the [module](self). Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub(super) struct Archive {
    /// No queue is empty.
    queues: Arc<BTreeMap<QueueId, Queue>>,
    size_bytes: u64,
}

#[derive(Clone, Debug, Default)]
struct Queue {
    /// In order of revision.
    changesets: Deque<(Revision, Changeset)>,
    size_bytes: u64,
}

impl Queue {
    /// Returns the positions of the changesets after revision `known`, up to and including `last`.
    fn positions(&self, known: Revision, last: Revision) -> Range<usize> {
        let count_through = |through| self.changesets.partition_point(|(revision, _)| *revision <= through);
        count_through(known)..count_through(last)
    }

    fn between(
        &self,
        known: Revision,
        last: Revision,
    ) -> impl DoubleEndedIterator<Item = (Revision, &Changeset)> {
        let found = self.positions(known, last).filter_map(|position| self.changesets.get(position));
        found.map(|(revision, changeset)| (*revision, changeset))
    }
}

impl Archive {
    /// Returns the memory charged for the changesets, in bytes.
    pub(super) const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns the record of a key's change at a revision.
    pub(super) fn find(&self, key: &[u8], revision: Revision) -> Option<&Record> {
        let ids =
            [group(key), MIXED].into_iter().cartesian_product([Kind::Small, Kind::Large, Kind::Routine]);
        ids.filter_map(|id| self.queues.get(&id)).find_map(|Queue { changesets, .. }| {
            let (found, changeset) = changesets.get(changesets.partition_point(|(at, _)| *at < revision))?;
            changeset.find(key).filter(|_| *found == revision)
        })
    }

    /// Returns the changesets after revision `known`, oldest first.
    pub(super) fn after(&self, known: Revision) -> impl Iterator<Item = (Revision, &Changeset)> {
        let queues = self.queues.values().map(|queue| queue.between(known, Revision::new(u64::MAX)));
        queues.kmerge_by(|(one, _), (other, _)| one < other)
    }

    /// Returns the changesets after revision `known`, up to and including `last`, newest first.
    pub(super) fn reversed(
        &self,
        known: Revision,
        last: Revision,
    ) -> impl Iterator<Item = (Revision, &Changeset)> {
        let queues = self.queues.values().map(|queue| queue.between(known, last).rev());
        queues.kmerge_by(|(one, _), (other, _)| one > other)
    }

    /// Returns the last archived revision that was written before a time, in milliseconds since the Unix epoch.
    pub(super) fn revision_before(&self, time_ms: u64) -> Option<Revision> {
        let last = |Queue { changesets, .. }: &Queue| {
            let count = changesets.partition_point(|(_, changeset)| changeset.author.time_ms < time_ms);
            changesets.get(count.checked_sub(1)?).map(|(revision, _)| *revision)
        };
        self.queues.values().filter_map(last).max()
    }

    /// Adds a changeset that is newer than all others.
    pub(super) fn push(&mut self, revision: Revision, changeset: Changeset) {
        let size_bytes = changeset.size_bytes();
        let id = queue_id(changeset.records(), size_bytes);
        let queue = Arc::make_mut(&mut self.queues).entry(id).or_default();
        queue.changesets.push_back((revision, changeset));
        queue.size_bytes += size_bytes;
        self.size_bytes += size_bytes;
    }

    /// Removes the oldest changeset of the largest queue.
    pub(super) fn pop_from_largest(&mut self) -> Option<(Revision, Changeset)> {
        let (&id, _) = self.queues.iter().max_by_key(|(_, queue)| queue.size_bytes)?;
        self.pop(id)
    }

    /// Removes any changeset up to and including a revision; `None` if there is none.
    pub(super) fn pop_through(&mut self, through: Revision) -> Option<(Revision, Changeset)> {
        let is_due = |queue: &Queue| queue.changesets.get(0).is_some_and(|(oldest, _)| *oldest <= through);
        let (&id, _) = self.queues.iter().find(|(_, queue)| is_due(queue))?;
        self.pop(id)
    }

    fn pop(&mut self, id: QueueId) -> Option<(Revision, Changeset)> {
        let queues = Arc::make_mut(&mut self.queues);
        let queue = queues.get_mut(&id)?;
        let (revision, changeset) = queue.changesets.pop_front()?;
        let size_bytes = changeset.size_bytes();
        queue.size_bytes -= size_bytes;
        self.size_bytes -= size_bytes;
        if queue.changesets.len() == 0 {
            queues.remove(&id);
        }
        Some((revision, changeset))
    }
}

fn queue_id(records: &[Record], size_bytes: u64) -> QueueId {
    let is_busy = |record: &Record| record.before.metadata().is_some_and(|old| old.version > BUSY_VERSION);
    let group = records.iter().map(|record| group(&record.key)).all_equal_value().unwrap_or(MIXED);
    if records.len() > BULK_RECORDS || records.iter().all(is_busy) {
        (group, Kind::Routine)
    } else {
        (group, if size_bytes > LARGE_BYTES { Kind::Large } else { Kind::Small })
    }
}

/// Returns the group of a key: a hash of its first run of ASCII letters, after any leading slash.
fn group(key: &[u8]) -> u64 {
    let name = key.strip_prefix(b"/").unwrap_or(key);
    let letters = name.iter().take_while(|byte| byte.is_ascii_alphabetic()).count();
    XxHash3_64::oneshot(&name[..letters]) % GROUPS
}
