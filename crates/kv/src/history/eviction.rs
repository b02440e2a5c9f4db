//! Keeps the history within its limits.
//!
//! There are two limits: one for the whole history, and by default a lower one for its old revisions
//! (`history/retention.rs`). While either is exceeded, the [`Group`] that uses the most of it loses its oldest
//! changeset. If older changesets of other groups precede that one in the log, they move to the archive. Watches read
//! only the log, so a group of large values first loses only those values, which leaves the log intact.
//!
//! The rules and constants of eviction are part of the state machine. Nodes that disagreed about them would diverge.

use std::collections::BTreeMap;
use std::sync::Arc;

use lograft_types::{Revision, mark};

use super::History;
use super::changeset::{Changeset, Size};
use super::deque::Deque;
use super::group::Group;
use super::retention::DataSize;
use super::usage::Usage;
use crate::line::change::ChangeLine;
use crate::map::stored_value::StoredValue;
use crate::store::capacity::deletion_bytes;

/// A command may visit one more record for each this many bytes that it adds. That is eight times as many as needed to
/// free them, so eviction keeps up with any writer.
const BYTES_PER_VISIT: u64 = 14;

/// What eviction needs to know about the changesets. It is derived from them.
#[derive(Clone, Debug, Default)]
pub(super) struct Accounts {
    all: Usage,
    /// The usage of the old revisions.
    old: Usage,
    /// The revisions in the log that retain values, oldest first.
    with_values: BTreeMap<Group, Deque<Revision>>,
}

impl Accounts {
    /// Notes that the oldest revision with values of a group has lost them, or has left the log.
    fn pop_values(&mut self, group: Group, revision: Revision) {
        let oldest = self.with_values.get_mut(&group).and_then(Deque::pop_front);
        assert_eq!(oldest, Some(revision), "a group must lose its values in order");
    }
}

impl History {
    /// Returns the estimated memory use, in bytes.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.accounts.all.total_bytes()
    }

    /// Returns the limit that does not depend on the age of revisions; `None` under the default retention.
    const fn fixed_limit_bytes(&self, data: DataSize) -> Option<u64> {
        match self.settings.limit_bytes {
            0 if data.has_quota => Some(u64::MAX),
            0 => None,
            limit_bytes => Some(limit_bytes),
        }
    }

    /// Returns the limit of the whole history, in bytes, after the data has changed from `before` to `now`.
    pub(super) fn limit_bytes(&self, before: DataSize, now: DataSize) -> u64 {
        let default_bytes =
            || self.settings.retention.recent_limit_bytes(before, now).saturating_add(now.old_limit_bytes());
        self.fixed_limit_bytes(now).unwrap_or_else(default_bytes).min(now.ceiling_bytes)
    }

    /// Returns the limit for old revisions, in bytes.
    pub(super) fn old_limit_bytes(&self, data: DataSize) -> u64 {
        self.fixed_limit_bytes(data).unwrap_or(data.old_limit_bytes()).min(data.ceiling_bytes)
    }

    /// Advances the clock to the time of an entry.
    pub(crate) fn set_time(&mut self, time_ms: u64) {
        self.settings.retention.set_time(self.settings.time_ms, time_ms);
        self.settings.time_ms = self.settings.time_ms.max(time_ms);
    }

    /// Charges a changeset that joins the log or, from a snapshot, the archive. Returns its group.
    pub(super) fn charge(&mut self, revision: Revision, changeset: &Changeset) -> Group {
        let group = changeset.group();
        let size = changeset.size();
        let accounts = Arc::make_mut(&mut self.accounts);
        accounts.all.add(group, size);
        if revision <= self.settings.retention.old {
            accounts.old.add(group, size);
        }
        if revision > self.settings.archived && size.value_bytes > 0 {
            accounts.with_values.entry(group).or_default().push_back(revision);
        }
        group
    }

    fn refund(&mut self, group: Group, revision: Revision, size: Size) {
        let accounts = Arc::make_mut(&mut self.accounts);
        accounts.all.subtract(group, size);
        if revision <= self.settings.retention.old {
            accounts.old.subtract(group, size);
        }
    }

    /// Whether a revision that deleted these pairs now would keep their values.
    pub(crate) fn can_retain_deletion<'a>(
        &self,
        pairs: impl Iterator<Item = (&'a [u8], &'a StoredValue)>,
        data: DataSize,
    ) -> bool {
        let mut group = None;
        let mut size = Size::for_longest_user();
        let mut rest = data;
        for (key, stored) in pairs {
            let own = Group::for_key(key);
            group = Some(if group.is_none_or(|group| group == own) { own } else { Group::MIXED });
            size.add_record(key, Some(stored));
            rest.keys -= 1;
            rest.line_bytes -= stored.line_bytes(key);
            // The value leaves the data. This errs on the side of warning, as the tombstone takes less.
            rest.ceiling_bytes = rest
                .ceiling_bytes
                .saturating_add(stored.value().len() as u64)
                .saturating_sub(deletion_bytes(key) / 2);
        }
        rest.ceiling_bytes = rest.ceiling_bytes.min(data.max_ceiling_bytes);
        group.is_none_or(|group| self.accounts.all.can_retain(group, size, self.limit_bytes(data, rest)))
    }

    /// Whether a revision that replaced keys with this prefix and usage now would keep their values.
    pub(crate) fn can_retain_usage(&self, prefix: &[u8], replaced: crate::Usage, data: DataSize) -> bool {
        self.accounts.all.can_retain(
            Group::for_key(prefix),
            Size::for_usage(replaced),
            self.limit_bytes(data, data),
        )
    }

    /// Appends the changeset of the next revision, if any, and evicts what exceeds the limits after the data has
    /// changed from `before` to `now`. Returns the number of records visited.
    ///
    /// Stops after about `max_work` records, and more in proportion to the changeset. Later calls continue.
    pub(crate) fn record(
        &mut self,
        changeset: Option<Changeset>,
        (before, now): (DataSize, DataSize),
        mut max_work: usize,
    ) -> usize {
        if let Some(mut changeset) = changeset {
            let group = changeset.group();
            let size = changeset.size();
            // Otherwise it would evict others, only to be evicted next.
            if !self.accounts.all.can_retain(group, size, self.limit_bytes(before, now)) {
                changeset.drop_values();
            }
            max_work = max_work.saturating_add((size.total_bytes() / BYTES_PER_VISIT) as usize);
            self.push(changeset);
        }
        if self.is_aging(now) && self.settings.retention.last_revision() < self.present {
            self.settings.retention.extend(self.settings.time_ms, self.present, before);
        }
        self.age(max_work) + self.trim(now, max_work)
    }

    /// Whether the passage of time can evict anything.
    fn is_aging(&self, data: DataSize) -> bool {
        self.fixed_limit_bytes(data).is_none() && self.size_bytes() > data.old_limit_bytes()
    }

    /// Whether an entry with this time would make progress with eviction.
    pub(crate) fn is_eviction_due(&self, data: DataSize, time_ms: u64) -> bool {
        self.exceeded(data).is_some()
            || self.is_aging(data) && self.settings.retention.is_due(self.settings.time_ms, time_ms)
    }

    /// Counts the revisions of expired periods as old. Returns the number of records visited.
    fn age(&mut self, max_work: usize) -> usize {
        let mut work = 0;
        while let Some(last) = self.settings.retention.expired(self.settings.time_ms) {
            let mut old = self.settings.retention.old;
            let mut usage = self.accounts.old.clone();
            for (revision, changeset) in self.all_after(old).take_while(|(revision, _)| *revision <= last) {
                usage.add(changeset.group(), changeset.size());
                old = revision;
                work += changeset.records().len();
                if work >= max_work {
                    break;
                }
            }
            self.settings.retention.old = old;
            Arc::make_mut(&mut self.accounts).old = usage;
            if work >= max_work {
                break;
            }
            self.settings.retention.end_period();
        }
        work
    }

    /// Returns the usage that exceeds its limit, and the last revision that it covers. Old revisions come first.
    fn exceeded(&self, data: DataSize) -> Option<(&Usage, Revision)> {
        let Accounts { all, old, .. } = &*self.accounts;
        if self.fixed_limit_bytes(data).is_none() && old.total_bytes() > data.old_limit_bytes() {
            Some((old, self.settings.retention.old))
        } else {
            (all.total_bytes() > self.limit_bytes(data, data)).then_some((all, self.present))
        }
    }

    /// Evicts until the history is within its limits; see the [module](self). Returns the number of records visited.
    fn trim(&mut self, data: DataSize, max_work: usize) -> usize {
        let mut work = 0;
        while work < max_work
            && let Some((usage, last)) = self.exceeded(data)
        {
            let first = self.log.get(0).map_or(Group::MIXED, Changeset::group);
            let largest = usage.largest(first);
            let drops_values = first != largest && usage.is_mostly_values(largest);
            work += if let Some((revision, changeset)) = self.archive.pop(largest) {
                mark!(HistoryArchiveEvicted);
                self.discard(largest, revision, &changeset)
            } else if drops_values && let Some(revision) = self.first_with_values(largest, last) {
                self.drop_values(revision)
            } else if first == largest {
                self.evict_first(first)
            } else {
                self.archive_first(first)
            };
        }
        work
    }

    /// Returns a group's oldest revision in the log that retains values, unless it is after `last`.
    fn first_with_values(&self, group: Group, last: Revision) -> Option<Revision> {
        self.accounts.with_values.get(&group)?.get(0).copied().filter(|revision| *revision <= last)
    }

    /// See [`Store::excess_history`](crate::Store::excess_history).
    pub(crate) fn excess(&self, data: DataSize, before_ms: u64, max_records: usize) -> Option<Revision> {
        if !data.has_quota || self.settings.limit_bytes > 0 {
            return None;
        }

        let mut size_bytes = self.size_bytes();
        let mut records = 0;
        let mut through = None;
        for (revision, changeset) in self.all_after(Revision::new(0)) {
            let is_excess = size_bytes > data.old_limit_bytes() && changeset.author.time_ms < before_ms;
            if !is_excess || records >= max_records {
                break;
            }
            size_bytes -= changeset.size().total_bytes();
            records += changeset.records().len();
            through = Some(revision);
        }
        through
    }

    /// Evicts the changesets up to and including a revision. Returns the number of their records.
    pub(crate) fn evict(&mut self, through: Revision) -> usize {
        let mut work = 0;
        while let Some((revision, changeset)) = self.archive.pop_through(through) {
            work += self.discard(changeset.group(), revision, &changeset);
        }
        while self.floor < through
            && let Some(group) = self.log.get(0).map(Changeset::group)
        {
            work += self.evict_first(group);
        }
        work
    }

    /// Evicts the changesets before a revision, and the values that this revision replaced. Returns the number of
    /// records visited.
    pub(crate) fn compact(&mut self, revision: Revision) -> usize {
        // The archive cannot drop only the values of a changeset, so it loses this revision too.
        let work =
            self.evict(if revision > self.floor { Revision::new(revision.get() - 1) } else { revision });
        self.settings.compacted = revision;
        work + self.drop_values(revision)
    }

    /// Drops the values of a revision, which must be the oldest of its group that has any. Returns the number of
    /// records visited.
    fn drop_values(&mut self, revision: Revision) -> usize {
        let changeset = self.position(revision).and_then(|position| self.log.get_mut(position));
        let Some(changeset) = changeset.filter(|changeset| changeset.size().value_bytes > 0) else {
            return 0;
        };
        mark!(HistoryValuesDropped);
        let group = changeset.group();
        let values = Size { record_bytes: 0, ..changeset.size() };
        for record in changeset.records() {
            let (hash, line_bytes) = ChangeLine::value_share(revision, record);
            self.hash_sum = self.hash_sum.wrapping_sub(hash);
            self.line_bytes -= line_bytes;
        }
        changeset.drop_values();
        let records = changeset.records();
        self.line_bytes +=
            records.iter().map(|record| ChangeLine::value_share(revision, record).1).sum::<u64>();
        let work = records.len();
        self.last_dropped = self.last_dropped.max(revision);
        Arc::make_mut(&mut self.accounts).pop_values(group, revision);
        self.refund(group, revision, values);
        work
    }

    /// Moves the first changeset of the log, which belongs to `group`, to the archive. Returns the number of its
    /// records.
    fn archive_first(&mut self, group: Group) -> usize {
        let (revision, changeset) = self.take_first(group);
        let work = changeset.records().len();
        self.settings.archived = revision;
        self.archive.push(group, revision, changeset);
        work
    }

    /// Evicts the first changeset of the log, which belongs to `group`. Returns the number of its records.
    fn evict_first(&mut self, group: Group) -> usize {
        let (revision, changeset) = self.take_first(group);
        self.discard(group, revision, &changeset)
    }

    fn take_first(&mut self, group: Group) -> (Revision, Changeset) {
        mark!(HistoryEvicted);
        let (revision, changeset) = self.pop_oldest().expect("the log should have a changeset to evict");
        self.settings.floor_time_ms = changeset.author.time_ms;
        if changeset.records().iter().any(|record| record.value().is_some()) {
            Arc::make_mut(&mut self.accounts).pop_values(group, revision);
        }
        (revision, changeset)
    }

    /// Removes a changeset that has left the log or the archive from all totals. Returns the number of its records.
    fn discard(&mut self, group: Group, revision: Revision, changeset: &Changeset) -> usize {
        self.refund(group, revision, changeset.size());
        self.uncount(revision, changeset);
        changeset.records().len()
    }
}
