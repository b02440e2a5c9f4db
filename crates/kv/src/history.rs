//! The history: what each recent revision replaced, who wrote it, and when.
//!
//! The history is a log with one [`Changeset`] per revision. A replaced value is not copied: it moves from the map into
//! the record of the change that replaced it. Each record names the revision of the key's previous change, so the
//! records of a key form a chain that starts at the map, or at the key's tombstone. Reads follow these chains
//! (`store/past.rs`); watches read the log in order (`watcher.rs`).
//!
//! The history is bounded in bytes. By default, the limit is much higher for the revisions of the last ten minutes,
//! and for the deletions and imports of the last day (`history/retention.rs`). It is divided among folders, so that a heavy writer evicts only its own past
//! (`history/eviction.rs`). The changesets of quiet folders then outlive the log in an archive (`history/archive.rs`).

mod archive;
pub(crate) mod changeset;
mod deque;
mod eviction;
mod place;
mod repack;
pub(crate) mod retention;
mod usage;

use std::ops::Bound;
use std::sync::Arc;

use lograft_types::Revision;

use crate::line::change::{ChangeLine, HistoryLine};
use crate::map::ordered_map::OrderedMap;
use crate::schemas::SchemaChange;
use archive::Archive;
use changeset::{Author, Before, Changeset, Record};
use deque::Deque;
use eviction::Accounts;
use retention::DataSize;

/// One in this many versions of a key is indexed, which bounds the steps of a read at a small cost per write.
const INDEX_INTERVAL: u64 = 8;

/// The history no longer has a change or value that a read needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the revision has been compacted")]
pub struct Compacted;

/// The size and extent of a store's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryStatus {
    /// The estimated memory use, in bytes.
    pub size_bytes: u64,
    /// The current limit on `size_bytes`, which is within what the [`Capacity`](crate::Capacity) leaves.
    pub limit_bytes: u64,
    /// The part of `limit_bytes` that revisions older than ten minutes may use.
    pub old_limit_bytes: u64,
    /// Whether the limit is the default, which depends on the size of the data.
    pub is_default_limit: bool,
    /// Every change after this revision has a record, though its value may have been dropped.
    pub floor: Revision,
    /// All keys and values can be read at this revision and all later ones, except those that a restore skipped.
    pub oldest_revision: Revision,
    /// The time of `oldest_revision` in milliseconds since the Unix epoch. If it has none, the time of the next change,
    /// or else 0.
    pub oldest_time_ms: u64,
    /// The revision of the last explicit compaction; 0 if there was none. No earlier revision can be read.
    pub compacted: Revision,
    /// The revision of the last compaction that also purges the members' files; 0 if there was none.
    pub purged: Revision,
    /// The revision at which the cluster was last restored; 0 if it never was. No watch can start earlier, and the
    /// revisions that the restore skipped cannot be read.
    pub restored: Revision,
}

/// The history of a store. Cloning is O(1).
///
/// # Invariants
/// - `log` has one changeset for each revision after `floor`, up to `present`, except those in `skipped`.
/// - `archive` has some of the changesets up to `settings.archived`, which is at most `floor`.
/// - `skipped` is ascending, and each of its spans follows a changeset.
/// - A changeset retains all of its values or none.
/// - `hash_sum` and `line_bytes` are the sums over the changesets' snapshot lines.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) settings: HistoryLine,
    floor: Revision,
    present: Revision,
    /// The revisions that restores have skipped: those after the first of a pair, up to and including the second.
    skipped: Arc<Vec<(Revision, Revision)>>,
    log: Deque<Changeset>,
    archive: Archive,
    accounts: Arc<Accounts>,
    /// The last revision that has lost its values. Meaningless unless it is after `floor`.
    last_dropped: Revision,
    /// A sample of the retained changes, keyed by their key and revision. It shortens reads, and is
    /// derived from the changesets.
    index: OrderedMap<Revision>,
    /// The estimated memory of `index`.
    index_bytes: u64,
    hash_sum: u128,
    line_bytes: u64,
}

impl History {
    /// Returns an empty history for a store at revision `present`.
    pub(crate) fn new(settings: HistoryLine, present: Revision) -> Self {
        Self { settings, floor: present, present, last_dropped: present, ..Self::default() }
    }

    /// Returns a history without changesets that reports this hash and snapshot size.
    pub(crate) fn with_totals(self, hash_sum: u128, line_bytes: u64) -> Self {
        Self { hash_sum, line_bytes, ..self }
    }

    /// Returns a copy without changesets that still reports the same hash and snapshot size.
    pub(crate) fn emptied(&self) -> Self {
        Self::new(self.settings.clone(), self.present()).with_totals(self.hash_sum, self.line_bytes)
    }

    /// Every change after this revision has a record.
    pub(crate) const fn floor(&self) -> Revision {
        self.floor
    }

    pub(crate) const fn present(&self) -> Revision {
        self.present
    }

    pub(crate) fn hash_sum(&self) -> u128 {
        self.hash_sum.wrapping_add(self.settings.hash())
    }

    /// Returns the total length of the history's snapshot lines, in bytes.
    pub(crate) fn line_bytes(&self) -> u64 {
        self.line_bytes + self.settings.line_bytes()
    }

    /// Returns the estimated memory of the index, in bytes. It is part of the state machine's rules.
    pub(crate) const fn index_bytes(&self) -> u64 {
        self.index_bytes
    }

    /// Adds the memory that a changeset would take in a history.
    pub(crate) fn tally(memory: &mut crate::StateMemory, revision: Revision, changeset: &Changeset) {
        memory.history_bytes += changeset.size().total_bytes();
        memory.records_bytes +=
            index_keys(revision, changeset).map(|key| index_entry_bytes(&key)).sum::<u64>();
    }

    /// Returns the oldest revision from which on all values can be read.
    pub(crate) fn oldest_revision(&self) -> Revision {
        self.floor.max(self.last_dropped).max(self.settings.compacted)
    }

    pub(crate) fn status(&self, data: DataSize) -> HistoryStatus {
        let oldest_revision = self.oldest_revision();
        let oldest_time_ms = match self.get(self.last_written(oldest_revision)) {
            Some(changeset) => changeset.author.time_ms,
            None if self.settings.floor_time_ms > 0 => self.settings.floor_time_ms,
            None => self.log.get(0).map_or(0, |next| next.author.time_ms),
        };
        HistoryStatus {
            purged: self.settings.purge.unwrap_or_default().revision,
            size_bytes: self.size_bytes(),
            limit_bytes: self.limit_bytes(data, data),
            old_limit_bytes: self.old_limit_bytes(data),
            is_default_limit: self.settings.limit_bytes == 0 && !data.has_quota,
            floor: self.floor,
            oldest_revision,
            oldest_time_ms,
            compacted: self.settings.compacted,
            restored: self.settings.restored,
        }
    }

    pub(crate) fn get(&self, revision: Revision) -> Option<&Changeset> {
        self.log.get(self.position(revision)?)
    }

    fn position(&self, revision: Revision) -> Option<usize> {
        let position = self.count_through(revision).checked_sub(1)?;
        (self.last_of(position + 1) == revision).then_some(position)
    }

    /// Returns the number of changesets up to and including a revision.
    fn count_through(&self, revision: Revision) -> usize {
        let revision = revision.clamp(self.floor, self.present);
        let skipped =
            self.skipped.iter().map(|(last, resumed)| revision.clamp(*last, *resumed).get() - last.get());
        (revision.get() - self.floor.get() - skipped.sum::<u64>()) as usize
    }

    /// Returns the revision of the last of the oldest `count` changesets; the floor for 0.
    fn last_of(&self, count: usize) -> Revision {
        let skip = |revision, (last, resumed): &(Revision, Revision)| {
            if revision > last.get() { revision + (resumed.get() - last.get()) } else { revision }
        };
        Revision::new(self.skipped.iter().fold(self.floor.get() + count as u64, skip))
    }

    /// Returns the last revision up to `revision` that has a changeset, or else the floor.
    pub(crate) fn last_written(&self, revision: Revision) -> Revision {
        self.last_of(self.count_through(revision))
    }

    /// Whether a revision must not be read: it precedes an explicit compaction, or a restore may have skipped it.
    /// Clients may know changes under such a revision that were lost with the cluster.
    pub(crate) fn is_unreadable(&self, revision: Revision) -> bool {
        revision < self.settings.compacted
            || revision < self.settings.restored && (revision < self.floor || self.is_skipped(revision))
    }

    /// Whether a revision lies between a retained changeset and the restore that follows it.
    pub(crate) fn is_skipped(&self, revision: Revision) -> bool {
        self.skipped.iter().any(|(last, resumed)| *last < revision && revision < *resumed)
    }

    /// Returns the changesets of the log after a revision, in order.
    pub(crate) fn after(&self, known: Revision) -> impl DoubleEndedIterator<Item = (Revision, &Changeset)> {
        self.between(known, self.present)
    }

    /// Returns the changesets of the log after revision `known`, up to and including `last`, in order.
    pub(crate) fn between(
        &self,
        known: Revision,
        last: Revision,
    ) -> impl DoubleEndedIterator<Item = (Revision, &Changeset)> {
        (self.count_through(known)..self.count_through(last))
            .filter_map(|at| Some((self.last_of(at + 1), self.log.get(at)?)))
    }

    /// Returns the archived changesets after revision `known`, up to and including `last`, newest first.
    pub(crate) fn archived(
        &self,
        known: Revision,
        last: Revision,
    ) -> impl Iterator<Item = (Revision, &Changeset)> {
        self.archive.reversed(known, last)
    }

    /// Returns the changesets of the archive and the log after a revision, in order.
    pub(crate) fn all_after(&self, known: Revision) -> impl Iterator<Item = (Revision, &Changeset)> {
        self.archive.after(known).chain(self.after(known))
    }

    /// Returns the record of a key's change at a revision, from the log or the archive.
    pub(crate) fn find(&self, key: &[u8], revision: Revision) -> Option<&Record> {
        self.retained(revision)?.find(key)
    }

    /// Returns the changeset of a revision, from the log or the archive.
    pub(crate) fn retained(&self, revision: Revision) -> Option<&Changeset> {
        if revision > self.floor { self.get(revision) } else { self.archive.get(revision) }
    }

    /// Raises the present revision without a change.
    pub(crate) fn skip_to(&mut self, revision: Revision) {
        if revision <= self.present {
            return;
        }
        let last = self.last_written(revision);
        let skipped = Arc::make_mut(&mut self.skipped);
        if last == self.floor {
            self.floor = revision;
            self.settings.floor_time_ms = self.settings.time_ms;
        } else {
            skipped.pop_if(|(before, _)| *before == last);
            skipped.push((last, revision));
        }
        self.present = revision;
    }

    /// Returns the record of a key's first change after `revision`, which holds the key's state at that revision.
    /// `latest` is a revision after `revision` that changed the key. Visits at most [`INDEX_INTERVAL`] + 2 records.
    pub(crate) fn first_after(
        &self,
        key: &[u8],
        revision: Revision,
        latest: Revision,
    ) -> Result<&Record, Compacted> {
        let find = |changed| self.find(key, changed);
        let mut record = find(latest).ok_or(Compacted)?;
        if record.before.since() > revision {
            record = self.next_indexed(key, revision).and_then(find).unwrap_or(record);
        }
        while record.before.since() > revision {
            record = find(record.before.since()).ok_or(Compacted)?;
        }
        Ok(record)
    }

    /// Returns the revision of a key's first indexed change after `revision`.
    fn next_indexed(&self, key: &[u8], revision: Revision) -> Option<Revision> {
        let start = index_key(key, revision.next());
        let (found, changed) = self.index.range_from(Bound::Included(&start)).next()?;
        found.starts_with(&start[..start.len() - size_of::<u64>()]).then_some(*changed)
    }

    /// Returns the last retained revision that was written before a time, in milliseconds since the Unix epoch.
    ///
    /// Below the floor, missing revisions may lie between the result and the time. A read from the result on fails if
    /// one of them changed its keys, so a read that succeeds is exact.
    pub(crate) fn revision_before(&self, time_ms: u64) -> Result<Revision, Compacted> {
        if self.floor > Revision::EMPTY_STORE && time_ms <= self.settings.floor_time_ms {
            let first = (!self.archive.is_empty()).then_some(Revision::EMPTY_STORE);
            return self.archive.revision_before(time_ms).or(first).ok_or(Compacted);
        }
        Ok(self.last_of(self.log.partition_point(|changeset| changeset.author.time_ms < time_ms)))
    }

    /// Returns the author of changes that `user` makes now.
    pub(crate) fn author(&self, user: Option<&str>) -> Author {
        // Consecutive revisions of one user share the name.
        let last = || self.get(self.present())?.author.user.clone().filter(|last| Some(&**last) == user);
        Author {
            time_ms: self.settings.time_ms,
            user: user.map(|user| last().unwrap_or_else(|| user.into())),
        }
    }

    /// Appends the changeset of the next revision.
    fn push(&mut self, changeset: Changeset) {
        let revision = self.present.next();
        self.present = revision;
        self.count(revision, &changeset);
        self.charge(revision, &changeset);
        if changeset.records().iter().any(|record| matches!(record.before, Before::Dropped(_)))
            || changeset.schemas().iter().any(SchemaChange::is_dropped)
        {
            self.last_dropped = revision;
        }
        self.log.push_back(changeset);
    }

    /// Adds a changeset to the hash, the snapshot size and the index.
    fn count(&mut self, revision: Revision, changeset: &Changeset) {
        for line in ChangeLine::all(revision, changeset) {
            self.hash_sum = self.hash_sum.wrapping_add(line.hash());
            self.line_bytes += line.line_bytes();
        }
        for key in index_keys(revision, changeset) {
            self.index.insert(&key, revision);
            self.index_bytes += index_entry_bytes(&key);
        }
    }

    /// Reverts [`Self::count`].
    fn uncount(&mut self, revision: Revision, changeset: &Changeset) {
        for line in ChangeLine::all(revision, changeset) {
            self.hash_sum = self.hash_sum.wrapping_sub(line.hash());
            self.line_bytes -= line.line_bytes();
        }
        for key in index_keys(revision, changeset) {
            self.index.remove(&key);
            self.index_bytes -= index_entry_bytes(&key);
        }
    }

    /// Adds the next changeset of a snapshot.
    pub(crate) fn load(&mut self, revision: Revision, changeset: Changeset) {
        if revision <= self.settings.archived {
            self.count(revision, &changeset);
            self.charge(revision, &changeset);
            self.archive.insert(revision, changeset);
        } else {
            self.load_through(Revision::new(revision.get() - 1));
            self.push(changeset);
        }
    }

    /// Notes that a snapshot has no more changesets up to and including a revision.
    pub(crate) fn load_through(&mut self, revision: Revision) {
        if self.log.len() == 0 {
            self.floor = revision;
            self.present = revision;
        }
        self.skip_to(revision);
    }

    /// Frees the changesets up to and including a revision, in a clone whose other fields are no longer needed.
    pub(crate) fn release_through(&mut self, revision: Revision) {
        while self.archive.pop_through(revision).is_some() {}
        while self.floor < revision && self.pop_oldest().is_some() {}
    }

    /// Removes the oldest changeset from the log, and raises the floor.
    fn pop_oldest(&mut self) -> Option<(Revision, Changeset)> {
        let revision = self.floor.next();
        let changeset = self.log.pop_front()?;
        self.floor = revision;
        if self.skipped.first().is_some_and(|(last, _)| *last == revision) {
            self.floor = Arc::make_mut(&mut self.skipped).remove(0).1;
        }
        Some((revision, changeset))
    }
}

/// Returns the index keys of a changeset.
///
/// A key's version counts its Sets since the last deletion, so no writer can avoid this sample. Most keys are never in
/// it.
fn index_keys(revision: Revision, changeset: &Changeset) -> impl Iterator<Item = Vec<u8>> {
    let is_sampled = |record: &&Record| {
        record.is_delete
            || record.before.metadata().is_some_and(|old| old.version.is_multiple_of(INDEX_INTERVAL))
    };
    changeset.records().iter().filter(is_sampled).map(move |record| index_key(&record.key, revision))
}

const fn index_entry_bytes(key: &[u8]) -> u64 {
    96 + key.len() as u64
}

/// Returns a key of the index. It contains the key itself, because a writer could make hashes collide. The length comes
/// first, so that the changes of each key are adjacent.
fn index_key(key: &[u8], revision: Revision) -> Vec<u8> {
    [&(key.len() as u32).to_be_bytes(), key, &revision.get().to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Store};

    #[test]
    fn a_read_of_the_past_follows_few_records_whatever_the_writer_does() {
        for versions_per_life in [1, 2, 8, 9, 17, 1000] {
            let mut store = Store::new();
            let mut changes = Vec::new();
            for number in 0..1000 {
                let key = "k".into();
                let if_mod_revision = None;
                let command = match number % (versions_per_life + 1) == versions_per_life {
                    true => Command::Delete { key, if_mod_revision },
                    false => Command::Set { key, value: "".into(), if_mod_revision },
                };
                changes.push(store.apply_command(store.applied().next(), &command).revision);
            }
            for revision in changes {
                let start = store.history().next_indexed(b"k", revision).unwrap_or(store.revision());
                let steps = start.get() - revision.get();
                assert!(
                    steps <= INDEX_INTERVAL + 1,
                    "{steps} from {revision} with {versions_per_life} versions"
                );
            }
        }
    }
}
