//! The history: what each recent revision replaced, who wrote it, and when.
//!
//! The history is a log with one [`Changeset`] per revision. A replaced value is not copied: it moves from the map into
//! the record of the change that replaced it. Each record names the revision of the key's previous change, so the
//! records of a key form a chain that starts at the map, or at the key's tombstone. Reads follow these chains
//! (`store/past.rs`); watches read the log in order (`watcher.rs`).
//!
//! # Eviction
//! The history is bounded in bytes, and a heavy writer must not evict the history of quiet keys. So values are evicted
//! separately from the records that list them. Each revision's values belong to a class, by their total size and by
//! whether they are of a quiet key, a busy key or many keys. The records, and each class of values, have a reserved
//! share of the limit. While the history is too large, the queue that exceeds its share and has the largest product of
//! size and age loses its oldest revision. Age is counted in revisions: nothing here depends on time. The records of
//! bulk revisions do not count against the records' share, so a bulk change costs values before it costs any records.
//!
//! Records leave the log in order, so enough changes of any size push every changeset out of it. They then move to the
//! archive (`history/archive.rs`), which has its own share of the limit and divides it among key prefixes.
//!
//! The rules and constants of eviction are part of the state machine. Nodes that disagreed about them would diverge.

mod archive;
pub(crate) mod changeset;
mod deque;

use std::ops::Bound;
use std::sync::Arc;

use lograft_types::{Revision, mark};
use twox_hash::XxHash3_64;

use crate::line::change::{ChangeLine, HistoryLine};
use crate::ordered_map::OrderedMap;
use archive::Archive;
use changeset::{Author, Before, Changeset, Record};
use deque::Deque;

/// The default limit of the history is at least this many bytes.
pub const MIN_DEFAULT_HISTORY_BYTES: u64 = 32 << 20;

/// The default limit of the history is the size of all keys and values, divided by this.
const STATE_DIVISOR: u64 = 4;

/// The share of the limit that is reserved for records is the limit divided by this. With the default limit, that is at
/// least 149,000 changes of short keys.
const RECORDS_DIVISOR: u64 = 2;

/// The share of the limit that belongs to the archive is the limit divided by this.
const ARCHIVE_DIVISOR: u64 = 8;

/// The share of the limit that is reserved for each class of values is the limit divided by this.
const CLASS_DIVISOR: u64 = 16;

/// The number of size classes. They grow by a factor of 4, from below 256 bytes to 4 MiB and more.
const SIZE_CLASSES: usize = 9;

/// The number of classes: each size for quiet keys, for busy keys and for revisions that replace many values.
const CLASSES: usize = 3 * SIZE_CLASSES;

/// A revision that replaces more values than this has the classes for many keys.
const FEW_VALUES: usize = 4;

/// A revision that changes more keys than this is a bulk revision.
const BULK_RECORDS: usize = 64;

/// A key counts as busy above this version.
const BUSY_VERSION: u64 = 16;

/// About one in this many revisions is indexed by key. The index shortens the chains of busy keys to this many steps on
/// average, at a small cost per write.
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
    /// The current limit on `size_bytes`.
    pub limit_bytes: u64,
    /// Whether the limit is the default, which depends on the size of the state.
    pub is_default_limit: bool,
    /// Every change after this revision has a record, though its value may have been dropped.
    pub floor: Revision,
    /// The time of the first revision after `floor`, in milliseconds since the Unix epoch; 0 if there is none.
    pub oldest_time_ms: u64,
    /// The revision of the last explicit compaction; 0 if there was none. No earlier revision can be read.
    pub compacted: Revision,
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
/// - A changeset retains all of its values or none. If it retains any and is in `log`, it is in one of `classes`.
/// - `hash_sum` and `line_bytes` are the sums over the changesets' snapshot lines.
#[derive(Clone, Debug)]
pub(crate) struct History {
    pub(crate) settings: HistoryLine,
    floor: Revision,
    present: Revision,
    /// The revisions that restores have skipped: those after the first of a pair, up to and including the second.
    skipped: Arc<Vec<(Revision, Revision)>>,
    log: Deque<Changeset>,
    archive: Archive,
    classes: Arc<[Class; CLASSES]>,
    /// A sample of the retained changes, keyed by the hash of their key and their revision. It shortens reads, and is
    /// derived from the changesets.
    index: OrderedMap<Revision>,
    /// The memory charged for `log`, excluding its values.
    metadata_bytes: u64,
    /// The part of `metadata_bytes` that belongs to bulk revisions.
    bulk_metadata_bytes: u64,
    value_bytes: u64,
    hash_sum: u128,
    line_bytes: u64,
}

/// The revisions whose retained values have about the same size, oldest first.
#[derive(Clone, Debug, Default)]
struct Class {
    revisions: Deque<Revision>,
    value_bytes: u64,
}

impl History {
    /// Returns an empty history for a store at revision `present`.
    pub(crate) fn new(settings: HistoryLine, present: Revision) -> Self {
        Self {
            settings,
            floor: present,
            present,
            skipped: Arc::default(),
            log: Deque::default(),
            archive: Archive::default(),
            classes: Arc::default(),
            index: OrderedMap::default(),
            metadata_bytes: 0,
            bulk_metadata_bytes: 0,
            value_bytes: 0,
            hash_sum: 0,
            line_bytes: 0,
        }
    }

    /// Returns a history without changesets that reports this hash and snapshot size.
    pub(crate) fn with_totals(self, hash_sum: u128, line_bytes: u64) -> Self {
        Self { hash_sum, line_bytes, ..self }
    }

    /// Returns a copy without changesets that still reports the same hash and snapshot size.
    pub(crate) fn emptied(&self) -> Self {
        Self::new(self.settings, self.present()).with_totals(self.hash_sum, self.line_bytes)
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

    pub(crate) fn status(&self, state_bytes: u64) -> HistoryStatus {
        HistoryStatus {
            size_bytes: self.size_bytes(),
            limit_bytes: self.limit_bytes(state_bytes),
            is_default_limit: self.settings.limit_bytes == 0,
            floor: self.floor,
            oldest_time_ms: self.log.get(0).map_or(0, |oldest| oldest.author.time_ms),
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
        (self.count_through(known)..self.log.len())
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
        if revision > self.floor { self.get(revision)?.find(key) } else { self.archive.find(key, revision) }
    }

    /// Raises the present revision without a change.
    pub(crate) fn skip_to(&mut self, revision: Revision) {
        if revision <= self.present {
            return;
        }
        let (last, skipped) = (self.last_written(revision), Arc::make_mut(&mut self.skipped));
        if last == self.floor {
            (self.floor, self.settings.floor_time_ms) = (revision, self.settings.time_ms);
        } else {
            skipped.pop_if(|(before, _)| *before == last);
            skipped.push((last, revision));
        }
        self.present = revision;
    }

    /// Returns the record of a key's first change after `revision`, which holds the key's state at that revision.
    /// `latest` is a revision after `revision` that changed the key.
    pub(crate) fn first_after(
        &self,
        key: &[u8],
        revision: Revision,
        latest: Revision,
    ) -> Result<&Record, Compacted> {
        let find = |changed| self.find(key, changed);
        let mut record = find(latest).ok_or(Compacted)?;
        if record.before.since() > revision {
            let start = index_key(key, revision.next());
            let indexed = self.index.range_from(Bound::Included(&start)).next();
            record = indexed
                .and_then(|(_, changed)| find(*changed).filter(|_| *changed > revision))
                .unwrap_or(record);
        }
        while record.before.since() > revision {
            record = find(record.before.since()).ok_or(Compacted)?;
        }
        Ok(record)
    }

    /// Returns the last retained revision that was written before a time, in milliseconds since the Unix epoch.
    ///
    /// Below the floor, missing revisions may lie between the result and the time. A read from the result on fails if
    /// one of them changed its keys, so a read that succeeds is exact.
    pub(crate) fn revision_before(&self, time_ms: u64) -> Result<Revision, Compacted> {
        if self.floor > Revision::EMPTY_STORE && time_ms <= self.settings.floor_time_ms {
            let first = (self.archive.size_bytes() > 0).then_some(Revision::EMPTY_STORE);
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
        self.metadata_bytes += changeset.metadata_bytes();
        self.bulk_metadata_bytes += bulk_metadata_bytes(&changeset);
        if let Some((class, value_bytes)) = class_of(&changeset) {
            let class = &mut Arc::make_mut(&mut self.classes)[class];
            class.revisions.push_back(revision);
            class.value_bytes += value_bytes;
            self.value_bytes += value_bytes;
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
        }
    }

    /// Reverts [`Self::count`]. Returns the number of the changeset's records.
    fn discard(&mut self, (revision, changeset): (Revision, Changeset)) -> usize {
        for line in ChangeLine::all(revision, &changeset) {
            self.hash_sum = self.hash_sum.wrapping_sub(line.hash());
            self.line_bytes -= line.line_bytes();
        }
        for key in index_keys(revision, &changeset) {
            self.index.remove(&key);
        }
        changeset.records().len()
    }

    /// Adds the next changeset of a snapshot.
    pub(crate) fn load(&mut self, revision: Revision, changeset: Changeset) {
        if revision <= self.settings.archived {
            self.count(revision, &changeset);
            self.archive.push(revision, changeset);
        } else {
            self.load_through(Revision::new(revision.get() - 1));
            self.push(changeset);
        }
    }

    /// Notes that a snapshot has no more changesets up to and including a revision.
    pub(crate) fn load_through(&mut self, revision: Revision) {
        if self.log.len() == 0 {
            (self.floor, self.present) = (revision, revision);
        }
        self.skip_to(revision);
    }

    /// Appends the changeset of the next revision. If it would fill most of the history by itself, its values are
    /// dropped at once, so that it does not evict others only to be evicted next.
    pub(crate) fn record(&mut self, mut changeset: Changeset, state_bytes: u64) {
        if changeset.size_bytes() > self.limit_bytes(state_bytes) / 4 * 3 {
            changeset.records_mut().iter_mut().for_each(drop_value);
        }
        self.push(changeset);
    }

    pub(crate) const fn size_bytes(&self) -> u64 {
        self.metadata_bytes + self.value_bytes + self.archive.size_bytes()
    }

    fn limit_bytes(&self, state_bytes: u64) -> u64 {
        match self.settings.limit_bytes {
            0 => (state_bytes / STATE_DIVISOR).max(MIN_DEFAULT_HISTORY_BYTES),
            limit_bytes => limit_bytes,
        }
    }

    /// Evicts values and changesets until the history is within its limit; see the [module](self). Returns the number
    /// of records visited.
    pub(crate) fn trim(&mut self, state_bytes: u64) -> usize {
        let (limit_bytes, mut work) = (self.limit_bytes(state_bytes), 0);
        let archive_bytes = limit_bytes / ARCHIVE_DIVISOR;
        while self.metadata_bytes + self.value_bytes > limit_bytes - archive_bytes {
            work += match self.values_to_drop(limit_bytes) {
                Some(revision) => self.drop_values(revision),
                None => self.archive_oldest(),
            };
        }
        while self.archive.size_bytes() > archive_bytes
            && let Some(evicted) = self.archive.pop_from_largest()
        {
            mark!(HistoryArchiveEvicted);
            work += self.discard(evicted);
        }
        work
    }

    /// Returns the revision that should lose its values next; `None` if the oldest changeset should be evicted instead.
    fn values_to_drop(&self, limit_bytes: u64) -> Option<Revision> {
        let age = |oldest: Revision| self.log.len() - self.count_through(oldest) + 1;
        let score = |bytes: u64, oldest: Revision| u128::from(bytes) * age(oldest) as u128;
        let worst_above = |share_bytes: u64| {
            let classes = self.classes.iter().filter(|class| class.value_bytes > share_bytes);
            let oldest = classes.filter_map(|class| Some((class.value_bytes, *class.revisions.get(0)?)));
            oldest.map(|(bytes, oldest)| (score(bytes, oldest), oldest)).max()
        };
        let (worst, records_share) =
            (worst_above(limit_bytes / CLASS_DIVISOR), limit_bytes / RECORDS_DIVISOR);
        let worst = if self.metadata_bytes <= records_share {
            // The shares of all classes add up to more than the rest of the limit.
            worst.or_else(|| worst_above(0))
        } else if self.metadata_bytes - self.bulk_metadata_bytes <= records_share {
            worst
        } else {
            worst.filter(|(worst, _)| *worst >= score(self.metadata_bytes, self.floor.next()))
        };
        worst.map(|(_, oldest)| oldest)
    }

    /// Frees the changesets up to and including a revision, in a clone whose other fields are no longer needed.
    pub(crate) fn release_through(&mut self, revision: Revision) {
        while self.archive.pop_through(revision).is_some() {}
        while self.floor < revision && self.pop_oldest().is_some() {}
    }

    /// Removes the oldest changeset from the log, and raises the floor.
    fn pop_oldest(&mut self) -> Option<(Revision, Changeset)> {
        let (revision, changeset) = (self.floor.next(), self.log.pop_front()?);
        self.floor = revision;
        if self.skipped.first().is_some_and(|(last, _)| *last == revision) {
            self.floor = Arc::make_mut(&mut self.skipped).remove(0).1;
        }
        Some((revision, changeset))
    }

    /// Evicts the changesets up to and including a revision. Returns the number of their records.
    pub(crate) fn evict(&mut self, through: Revision) -> usize {
        let mut work = 0;
        while let Some(evicted) = self.archive.pop_through(through) {
            work += self.discard(evicted);
        }
        for _ in 0..self.count_through(through) {
            let evicted = self.take_oldest();
            work += self.discard(evicted);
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

    /// Drops the values of a revision, which must be the oldest of its class. Returns the number of records visited.
    fn drop_values(&mut self, revision: Revision) -> usize {
        let Some(changeset) = self.position(revision).and_then(|position| self.log.get_mut(position)) else {
            return 0;
        };
        let Some(class) = class_of(changeset) else { return 0 };
        mark!(HistoryValuesDropped);
        for record in changeset.records_mut() {
            let (hash, line_bytes) = ChangeLine::value_share(revision, record);
            self.hash_sum = self.hash_sum.wrapping_sub(hash);
            self.line_bytes -= line_bytes;
            drop_value(record);
            self.line_bytes += ChangeLine::value_share(revision, record).1;
        }
        let work = changeset.records().len();
        self.leave_class(revision, class);
        work
    }

    fn leave_class(&mut self, revision: Revision, (class, value_bytes): (usize, u64)) {
        let class = &mut Arc::make_mut(&mut self.classes)[class];
        assert_eq!(class.revisions.pop_front(), Some(revision), "a class must lose its values in order");
        class.value_bytes -= value_bytes;
        self.value_bytes -= value_bytes;
    }

    /// Moves the oldest changeset of the log to the archive. Returns the number of its records.
    fn archive_oldest(&mut self) -> usize {
        let (revision, changeset) = self.take_oldest();
        let work = changeset.records().len();
        self.settings.archived = revision;
        self.archive.push(revision, changeset);
        work
    }

    /// Removes the oldest changeset from the log, its class and the log's sizes.
    fn take_oldest(&mut self) -> (Revision, Changeset) {
        mark!(HistoryEvicted);
        let (revision, changeset) = self.pop_oldest().expect("the log should have a changeset to evict");
        self.settings.floor_time_ms = changeset.author.time_ms;
        self.metadata_bytes -= changeset.metadata_bytes();
        self.bulk_metadata_bytes -= bulk_metadata_bytes(&changeset);
        if let Some(class) = class_of(&changeset) {
            self.leave_class(revision, class);
        }
        (revision, changeset)
    }
}

fn drop_value(record: &mut Record) {
    if let Some(stored) = record.value() {
        record.before = Before::Dropped(stored.metadata());
    }
}

/// Returns the class and the size of a changeset's retained values; `None` if it has none.
fn class_of(changeset: &Changeset) -> Option<(usize, u64)> {
    let value_bytes = changeset.value_bytes();
    let size_class = ((value_bytes.checked_ilog2()? / 2).saturating_sub(3) as usize).min(SIZE_CLASSES - 1);
    let values = || changeset.records().iter().filter_map(Record::value);
    let kind = if values().count() > FEW_VALUES {
        2
    } else {
        usize::from(values().all(|old| old.version > BUSY_VERSION))
    };
    Some((kind * SIZE_CLASSES + size_class, value_bytes))
}

fn bulk_metadata_bytes(changeset: &Changeset) -> u64 {
    if changeset.records().len() > BULK_RECORDS { changeset.metadata_bytes() } else { 0 }
}

/// Returns the index keys of a changeset; none unless its revision is in the sample.
///
/// The sample is pseudo-random, so that keys which change in rotation are all sampled. It leaves out the first versions
/// of a key that replace a value, because most keys never have a long chain.
fn index_keys(revision: Revision, changeset: &Changeset) -> impl Iterator<Item = [u8; 16]> {
    let is_sampled = XxHash3_64::oneshot(&revision.get().to_le_bytes()).is_multiple_of(INDEX_INTERVAL);
    let records = if is_sampled { changeset.records() } else { &[] };
    let has_chain = |record: &&Record| {
        record.is_delete || record.before.metadata().is_some_and(|old| old.version > INDEX_INTERVAL)
    };
    records.iter().filter(has_chain).map(move |record| index_key(&record.key, revision))
}

fn index_key(key: &[u8], revision: Revision) -> [u8; 16] {
    (u128::from(XxHash3_64::oneshot(key)) << 64 | u128::from(revision.get())).to_be_bytes()
}
