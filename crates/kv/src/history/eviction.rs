//! Keeps the history within its limits.
//!
//! There are two limits: one for the whole history, and by default a lower one for its old revisions
//! (`history/retention.rs`). While either is exceeded, the folder that uses the most of it is the [`Victim`], and loses
//! its oldest changeset. If older changesets of other folders precede that one in the log, they move to the archive.
//! Watches read only the log, so a folder of large values first loses only those values, which leaves the log intact.
//!
//! The limit for old revisions neither counts nor evicts a deletion or an import of the last day.
//!
//! The rules and constants of eviction are part of the state machine. Nodes that disagreed about them would diverge.

use std::sync::Arc;

use lograft_types::{Revision, mark};

use super::History;
use super::changeset::{Changeset, Size};
use super::place::Place;
use super::retention::DataSize;
use super::usage::{Usage, Victim};
use crate::line::change::ChangeLine;
use crate::map::ordered_map::OrderedMap;
use crate::map::stored_value::StoredValue;
use crate::store::capacity::deletion_bytes;

/// A command may visit one more record for each this many bytes that it adds. That is eight times as many as needed to
/// free them, so eviction keeps up with any writer.
const BYTES_PER_VISIT: u64 = 14;

/// What eviction needs to know about the changesets. It is derived from them.
#[derive(Clone, Debug, Default)]
pub(super) struct Accounts {
    all: Usage,
    /// The usage of the old revisions, without the protected ones.
    old: Usage,
    /// Whether any revision can be [protected](Changeset::is_protected).
    protects: bool,
    /// By [`Search`] and victim: the revision up to which there is nothing to find. It only saves time.
    searched: OrderedMap<Revision>,
}

/// Far more than there can be victims at a time.
const MAX_SEARCHES: usize = 8192;

/// Where to look for a victim's oldest changeset.
#[derive(Clone, Copy)]
enum Search {
    Archive,
    /// Among those in the log that retain values.
    Values,
}

/// One of the two limits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Limit {
    Old,
    All,
}

impl History {
    /// Divides the limits among folders from now on. With `protects`, also protects deletions and imports.
    pub(crate) fn count_by_folder(&mut self, protects: bool) {
        Arc::make_mut(&mut self.accounts).protects = protects;
        let mut all = Usage::by_folder();
        let mut old = Usage::by_folder();
        for (revision, changeset) in self.all_after(Revision::new(0)) {
            let size = changeset.size();
            all.add(changeset.place(), size);
            if self.counts_as_old(revision, changeset) {
                old.add(changeset.place(), size);
            }
        }
        self.accounts = Arc::new(Accounts { all, old, protects, searched: OrderedMap::default() });
    }

    /// Exempts the revisions that are old already from the protection that is about to begin. No hour would end it.
    pub(crate) const fn release_old(&mut self) {
        self.settings.retention.release_old();
    }

    fn is_protected(&self, revision: Revision, changeset: &Changeset) -> bool {
        self.accounts.protects && revision > self.settings.retention.released && changeset.is_protected()
    }

    fn counts_as_old(&self, revision: Revision, changeset: &Changeset) -> bool {
        revision <= self.settings.retention.old && !self.is_protected(revision, changeset)
    }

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

    /// Charges a changeset that joins the log or, from a snapshot, the archive.
    pub(super) fn charge(&mut self, revision: Revision, changeset: &Changeset) {
        let size = changeset.size();
        let is_old = self.counts_as_old(revision, changeset);
        let accounts = Arc::make_mut(&mut self.accounts);
        accounts.all.add(changeset.place(), size);
        if is_old {
            accounts.old.add(changeset.place(), size);
        }
    }

    /// Whether a revision that deleted these pairs now would keep their values.
    pub(crate) fn can_retain_deletion<'a>(
        &self,
        pairs: impl Iterator<Item = (&'a [u8], &'a StoredValue)>,
        data: DataSize,
    ) -> bool {
        let mut place: Option<Place<'_>> = None;
        let mut size = Size::for_longest_user();
        let mut rest = data;
        for (key, stored) in pairs {
            place = Some(place.map_or(Place::of(key), |place| place.and(key)));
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
        place.is_none_or(|place| self.accounts.all.can_retain(place, size, self.limit_bytes(data, rest)))
    }

    /// Whether a revision that replaced keys with this prefix and usage now would keep their values.
    pub(crate) fn can_retain_usage(&self, prefix: &[u8], replaced: crate::Usage, data: DataSize) -> bool {
        self.accounts.all.can_retain(
            Place::of(prefix),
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
            let size = changeset.size();
            // Otherwise it would evict others, only to be evicted next.
            if !self.accounts.all.can_retain(changeset.place(), size, self.limit_bytes(before, now)) {
                changeset.drop_values();
            }
            max_work = max_work.saturating_add((size.total_bytes() / BYTES_PER_VISIT) as usize);
            self.push(changeset);
        }
        if self.is_aging(now) && self.settings.retention.last_revision() < self.present {
            self.settings.retention.extend(self.settings.time_ms, self.present, before);
        }
        self.age(max_work) + self.release(max_work) + self.trim(now, max_work)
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
                if !self.is_protected(revision, changeset) {
                    usage.add(changeset.place(), changeset.size());
                }
                old = revision;
                work += changeset.len();
                if work >= max_work {
                    break;
                }
            }
            self.settings.retention.old = old;
            Arc::make_mut(&mut self.accounts).old = usage;
            if work >= max_work {
                break;
            }
            self.settings.retention.end_period(self.accounts.protects);
        }
        work
    }

    /// Counts the protected revisions of expired hours as old. Returns the number of records visited.
    fn release(&mut self, max_work: usize) -> usize {
        let mut work = 0;
        while let Some(last) = self.settings.retention.expired_hour(self.settings.time_ms) {
            let mut released = self.settings.retention.released;
            let mut usage = self.accounts.old.clone();
            for (revision, changeset) in
                self.all_after(released).take_while(|(revision, _)| *revision <= last)
            {
                if changeset.is_protected() {
                    usage.add(changeset.place(), changeset.size());
                }
                released = revision;
                work += changeset.len();
                if work >= max_work {
                    break;
                }
            }
            self.settings.retention.released = released;
            let accounts = Arc::make_mut(&mut self.accounts);
            accounts.old = usage;
            // The searches have passed over these revisions.
            accounts.searched = OrderedMap::default();
            if work >= max_work {
                break;
            }
            self.settings.retention.end_hour();
        }
        work
    }

    /// Returns the limit that is exceeded. That for old revisions comes first.
    fn exceeded(&self, data: DataSize) -> Option<Limit> {
        let Accounts { all, old, .. } = &*self.accounts;
        if self.fixed_limit_bytes(data).is_none() && old.total_bytes() > data.old_limit_bytes() {
            Some(Limit::Old)
        } else {
            (all.total_bytes() > self.limit_bytes(data, data)).then_some(Limit::All)
        }
    }

    fn may_evict(&self, limit: Limit, revision: Revision, changeset: &Changeset) -> bool {
        limit == Limit::All || !self.is_protected(revision, changeset)
    }

    /// Evicts until the history is within its limits; see the [module](self). Returns the number of records visited.
    fn trim(&mut self, data: DataSize, max_work: usize) -> usize {
        let mut work = 0;
        while work < max_work
            && let Some(limit) = self.exceeded(data)
        {
            let (usage, last) = match limit {
                Limit::Old => (&self.accounts.old, self.settings.retention.old),
                Limit::All => (&self.accounts.all, self.present),
            };
            let (victim, size) = usage.victim(self.log.get(0).map(Changeset::place));
            work += if !self.archive.is_empty()
                && let Some(revision) = self.oldest_of(&victim, Search::Archive, limit)
            {
                mark!(HistoryArchiveEvicted);
                let changeset = self.archive.remove(revision);
                self.discard(revision, &changeset)
            } else if let Some(first) = self.log.get(0)
                && victim.has(first.place())
                && self.may_evict(limit, self.floor.next(), first)
            {
                self.evict_first()
            } else if size.is_mostly_values()
                && let Some(revision) =
                    self.oldest_of(&victim, Search::Values, limit).filter(|found| *found <= last)
            {
                self.drop_values(revision)
            } else {
                self.archive_first()
            };
        }
        work
    }

    /// Continues the last such search. Changesets join only at the end, and never regain their values.
    fn oldest_of(&mut self, victim: &Victim, search: Search, limit: Limit) -> Option<Revision> {
        let mut id = victim.id();
        id.extend([search as u8, limit as u8]);
        let searched = self.accounts.searched.get(&id).copied().unwrap_or_default();
        let mut passed = searched;
        let mut is_wanted = |(revision, changeset): &(Revision, &Changeset)| {
            let is_wanted = victim.has(changeset.place())
                && (matches!(search, Search::Archive) || changeset.size().value_bytes > 0)
                && self.may_evict(limit, *revision, changeset);
            if !is_wanted {
                passed = *revision;
            }
            is_wanted
        };
        let found = match search {
            Search::Archive => self.archive.after(searched).find(&mut is_wanted),
            Search::Values => self.after(searched).find(&mut is_wanted),
        };
        let found = found.map(|(revision, _)| revision);
        if passed > searched {
            let all = &mut Arc::make_mut(&mut self.accounts).searched;
            if all.len() >= MAX_SEARCHES {
                *all = OrderedMap::default();
            }
            all.insert(&id, passed);
        }
        found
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
            records += changeset.len();
            through = Some(revision);
        }
        through
    }

    /// Evicts the changesets up to and including a revision. Returns the number of their records.
    pub(crate) fn evict(&mut self, through: Revision) -> usize {
        let mut work = 0;
        while let Some((revision, changeset)) = self.archive.pop_through(through) {
            work += self.discard(revision, &changeset);
        }
        while self.floor < through && self.log.len() > 0 {
            work += self.evict_first();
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

    /// Drops the values of a revision. Returns the number of records visited.
    fn drop_values(&mut self, revision: Revision) -> usize {
        let is_old = self.get(revision).is_some_and(|changeset| self.counts_as_old(revision, changeset));
        let changeset = self.position(revision).and_then(|position| self.log.get_mut(position));
        let Some(changeset) = changeset.filter(|changeset| changeset.size().value_bytes > 0) else {
            return 0;
        };
        mark!(HistoryValuesDropped);
        let values = Size { record_bytes: 0, ..changeset.size() };
        let before = ChangeLine::value_totals(revision, changeset);
        changeset.drop_values();
        let after = ChangeLine::value_totals(revision, changeset);
        self.hash_sum = self.hash_sum.wrapping_sub(before.hash_sum).wrapping_add(after.hash_sum);
        self.line_bytes = self.line_bytes - before.size_bytes + after.size_bytes;
        let work = changeset.len();
        self.last_dropped = self.last_dropped.max(revision);
        Arc::make_mut(&mut self.accounts).refund(changeset.place(), values, is_old);
        work
    }

    /// Moves the first changeset of the log to the archive. Returns the number of its records.
    fn archive_first(&mut self) -> usize {
        let (revision, changeset) = self.take_first();
        let work = changeset.len();
        self.settings.archived = revision;
        self.archive.insert(revision, changeset);
        work
    }

    /// Evicts the first changeset of the log. Returns the number of its records.
    fn evict_first(&mut self) -> usize {
        let (revision, changeset) = self.take_first();
        self.discard(revision, &changeset)
    }

    fn take_first(&mut self) -> (Revision, Changeset) {
        mark!(HistoryEvicted);
        let (revision, changeset) = self.pop_oldest().expect("the log should have a changeset to evict");
        self.settings.floor_time_ms = changeset.author.time_ms;
        (revision, changeset)
    }

    /// Removes a changeset that has left the log or the archive from all totals. Returns the number of its records.
    fn discard(&mut self, revision: Revision, changeset: &Changeset) -> usize {
        let is_old = self.counts_as_old(revision, changeset);
        Arc::make_mut(&mut self.accounts).refund(changeset.place(), changeset.size(), is_old);
        self.uncount(revision, changeset);
        changeset.len()
    }
}

impl Accounts {
    fn refund(&mut self, place: Place<'_>, size: Size, is_old: bool) {
        self.all.subtract(place, size);
        if is_old {
            self.old.subtract(place, size);
        }
    }
}
