//! The snapshot encoding of the store: one JSON object per line.
//!
//! ```text
//! {"feature_level":3,"release":"0.4","members":[{"id":7,"client_urls":["http://n1:2379"]}]}
//! {"forgotten":3}
//! {"deleted":"farewell","revision":5}
//! {"lease_clock_ms":2000}
//! {"lease":7,"granted":12,"granted_revision":3,"ttl_ms":10000,"left_ms":5000,"measured_at_ms":1500,"owner":1205…}
//! {"forgotten_requests":2}
//! {"request":"3f1a…","index":14,"digest":1205…,"revision":4}
//! {"history_limit_bytes":0,"compacted":0,"restored":0,"archived":0,"time_ms":1798761600500,"floor_time_ms":1798…}
//! {"change":5,"time_ms":1798761600200,"delete":true,"key":"farewell","value":"bye","create_revision":2,…}
//! {"key":"greeting","value":"hello","create_revision":2,"mod_revision":3,"version":2}
//! {"key64":"/wA=","value":"","create_revision":4,"mod_revision":4,"version":1,"lease":7}
//! ```
//!
//! - The feature level comes first unless it is 1, then the auth state, schemas, tombstones, the lease clock unless
//!   it is 0, then leases, request records, the history
//!   (`line/change.rs`) and keys, each strictly ascending. The `forgotten` line holds the tombstone compaction
//!   revision, unless that is 0. `forgotten_requests` holds the revision up to which request records have expired. A
//!   key's `lease` and `type`, and a lease's `owner`, are omitted if there is none.
//! - The lines depend only on the state, so they are identical on every node. The
//!   parser accepts only this canonical encoding; see `line/parse.rs`.
//! - A line's first field is its type. An unknown type is an error: it holds state of a newer version, and a node
//!   that dropped it would differ from the others.
//!
//! Lines come in blocks, which can be parsed by several threads; [`Store::assemble`] then checks the order between
//! blocks.
//!
//! Caveat: the sizes of keys and values are not limited here.

use std::hint::black_box;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::level::Feature;
use lograft_types::{LeaseId, LogIndex, Revision};

use super::rebuild::Rebuild;
use super::{Pair, Store};
use crate::access::state::AuthState;
use crate::command::effect::VersionedValue;
use crate::history::History;
use crate::history::changeset::{Author, Before, Changeset, Note, Record};
use crate::leases::Leases;
use crate::line::change::{ChangeLine, Changed, HistoryLine};
use crate::line::parse::{LineError, parse_line};
use crate::line::{BorrowedLine, Line, OwnedLine, RequestRecord, SortKey, Totals};
use crate::map::key::Key;
use crate::map::ordered_map::{OrderedMap, Usage};
use crate::map::stored_value::StoredValue;
use crate::requests::MAX_REQUESTS;
use crate::store::capacity::{StateMemory, type_bytes};
use crate::store::state_hash::pair_hash;
use crate::tombstones::TOMBSTONE_BYTES;

/// [`StoreLines::next`] stops after the line that brings its output to this many bytes.
const FILL_BYTES: usize = 64 << 10;

/// The number of lines whose values are prefetched together.
const PREFETCHED_LINES: usize = 32;

/// The snapshot lines of a store as of the call to [`Store::lines`], produced in chunks.
#[derive(Clone, Debug)]
pub struct StoreLines {
    store: Store,
    /// The sort key of the last line produced.
    last: Option<SortKey>,
}

impl StoreLines {
    /// The feature level of the state.
    pub const fn feature_level(&self) -> u32 {
        self.store.feature_level()
    }

    /// Appends about 64 KiB of lines and returns their count; 0 at the end.
    pub fn next(&mut self, out: &mut Vec<u8>) -> u64 {
        self.next_chunk(FILL_BYTES, out)
    }

    /// Appends lines until at least `bytes` bytes were added, and returns their count.
    fn next_chunk(&mut self, bytes: usize, out: &mut Vec<u8>) -> u64 {
        let full = out.len() + bytes;
        // Reserve extra capacity for the last line, which overshoots the target.
        out.reserve(bytes + bytes / 8);
        let mut count = 0;
        let mut last = None;
        for line in prefetched(self.rest()) {
            line.append_to(out);
            count += 1;
            last = Some(line);
            if out.len() >= full {
                break;
            }
        }
        self.last = last.map(|last| last.sort_key()).or(self.last.take());
        // The original store evicts its history meanwhile. Keeping all of this copy would double the history's memory.
        match self.last {
            Some(SortKey::Change(revision, _)) => {
                self.store.history.release_through(Revision::new(revision.get() - 1))
            }
            Some(SortKey::Pair(_)) => self.store.history.release_through(self.store.revision),
            _ => {}
        }
        count
    }

    /// Returns the lines not yet produced.
    fn rest(&self) -> impl Iterator<Item = BorrowedLine<'_>> {
        let Store { map, history, tombstones, leases, requests, auth, schemas, cluster, .. } = &self.store;
        let last = self.last.as_ref();
        // The resume point for each line type; `None`: that type is finished.
        let (tombstone, lease, request, pair) = match last {
            None
            | Some(SortKey::Cluster | SortKey::Access | SortKey::Schema(_) | SortKey::CompactedThrough) => {
                (Some(Bound::Unbounded), Some(LeaseId::NONE), Some(LogIndex::ZERO), Bound::Unbounded)
            }
            Some(SortKey::Tombstone(key)) => {
                (Some(Bound::Excluded(&**key)), Some(LeaseId::NONE), Some(LogIndex::ZERO), Bound::Unbounded)
            }
            Some(SortKey::LeaseClock) => (None, Some(LeaseId::NONE), Some(LogIndex::ZERO), Bound::Unbounded),
            Some(SortKey::Lease(id)) => (None, Some(*id), Some(LogIndex::ZERO), Bound::Unbounded),
            Some(SortKey::ExpiredDeadline | SortKey::ExpiredRequests(_)) => {
                (None, None, Some(LogIndex::ZERO), Bound::Unbounded)
            }
            Some(SortKey::Request(index)) => (None, None, Some(*index), Bound::Unbounded),
            Some(SortKey::History | SortKey::Change(..)) => (None, None, None, Bound::Unbounded),
            Some(SortKey::Pair(key)) => (None, None, None, Bound::Excluded(&**key)),
        };
        let deleted = tombstone.into_iter().flat_map(|after| tombstones.range_from(after));
        let granted = lease.into_iter().flat_map(|after| leases.after(after));
        let records = request.into_iter().flat_map(|after| requests.after(after));
        [Line::Cluster(cluster.clone()), Line::Access(Arc::clone(auth.access()))]
            .into_iter()
            .chain(schemas.iter().cloned().map(Line::Schema))
            .chain([Line::CompactedThrough(tombstones.compacted_through())])
            .chain(deleted.map(|(key, revision)| Line::Tombstone(key, revision)))
            .chain([Line::LeaseClock(leases.clock_ms())])
            .chain(granted.map(|(id, lease)| Line::Lease(id, lease.clone())))
            .chain([Line::ExpiredDeadline(requests.expired_deadline_s())])
            .chain(requests.expired_through().map(|(user, revision)| Line::ExpiredRequests(user, revision)))
            .chain(records.map(RequestRecord::line))
            .chain([Line::History(history.settings.clone())])
            .filter(|line| !line.is_omitted())
            // The types with few lines have no resume point.
            .skip_while(move |line| last.is_some_and(|last| line.sort_key() <= *last))
            .chain(changes_after(history, last).map(Line::Change))
            .chain(map.range_from(pair).map(|(key, stored)| Line::Pair(key, stored)))
    }
}

/// Returns the change lines that follow the line `last`.
fn changes_after<'a>(history: &'a History, last: Option<&SortKey>) -> impl Iterator<Item = ChangeLine<'a>> {
    let (complete, next_op) = match last {
        Some(SortKey::Change(revision, op)) => (Revision::new(revision.get() - 1), op + 1),
        Some(SortKey::Pair(_)) => (history.present(), 0),
        _ => (Revision::new(0), 0),
    };
    history.all_after(complete).flat_map(move |(revision, changeset)| {
        ChangeLine::from_op(revision, changeset, if revision == complete.next() { next_op } else { 0 })
    })
}

/// Wraps an iterator of lines so that values are prefetched one group at a time.
fn prefetched<'a>(
    mut lines: impl Iterator<Item = BorrowedLine<'a>>,
) -> impl Iterator<Item = BorrowedLine<'a>> {
    let next_group = move || {
        let mut group = Vec::with_capacity(PREFETCHED_LINES);
        group.extend(lines.by_ref().take(PREFETCHED_LINES));
        prefetch(&group);
        (!group.is_empty()).then_some(group)
    };
    std::iter::from_fn(next_group).flatten()
}

/// Loads the start of each line's value into the CPU cache; see [`OrderedMap::prefetch`].
fn prefetch(lines: &[BorrowedLine<'_>]) {
    let values = lines.iter().filter_map(|line| match line {
        Line::Pair(_, stored) => Some(stored.value()),
        Line::Change(ChangeLine { changed: Changed::Key(record), .. }) => {
            record.value().map(StoredValue::value)
        }
        _ => None,
    });
    black_box(values.clone().map(|value| value.len()).sum::<usize>());
    // One byte of each cache line.
    black_box(values.flat_map(|value| value.iter().step_by(64).take(8)).fold(0, |all, byte| all | byte));
}

/// The parsed contents of one block of snapshot lines, in order.
#[derive(Debug, Default)]
pub struct StoreBlock {
    pairs: Vec<Pair>,
    check: BlockCheck,
}

impl Store {
    /// Returns the snapshot lines of the current state. O(1): they are read from a clone.
    pub fn lines(&self) -> StoreLines {
        StoreLines { store: self.clone(), last: None }
    }

    /// Builds a store from its snapshot blocks. The caller must check that [`Self::state_hash`] and [`Self::len`] are
    /// as expected. Takes one block at a time, so that they need not all be in memory.
    ///
    /// # Errors
    /// Fails if the blocks are out of order or inconsistent, or if a key was changed after `revision`.
    pub fn assemble(
        blocks: impl IntoIterator<Item = StoreBlock>,
        applied: LogIndex,
        revision: Revision,
    ) -> Result<Self, LineError> {
        let (store, _) = Rebuild::default().assemble(blocks, applied, revision)?;
        Ok(store)
    }
}

impl Rebuild {
    /// Like [`Store::assemble`], but evicts the history that does not fit. Also returns the state hash of all blocks.
    ///
    /// # Errors
    /// Fails like [`Store::assemble`].
    pub fn assemble(
        &mut self,
        blocks: impl IntoIterator<Item = StoreBlock>,
        applied: LogIndex,
        revision: Revision,
    ) -> Result<(Store, u128), LineError> {
        let mut check = StoreCheck { keeps_records: true, rebuild: *self, ..StoreCheck::default() };
        let mut added = Ok(());
        let blocks = blocks.into_iter().map_while(|block| {
            added = check.add(block.check);
            check.evict_excess();
            added.is_ok().then_some(block.pairs)
        });
        let map = OrderedMap::from_sorted(blocks.flatten());
        added?;
        let map = map.map_err(|_| LineError::BlocksOutOfOrder)?;

        check.close_changeset()?;
        *self = check.rebuild;
        let history = check.tallied_history(revision);
        let mut store = Store { map, applied, pair_bytes: check.usage.bytes, ..check.finish(revision)? };
        let state_hash = if self.has_evicted() {
            Store { history, ..store.clone() }.state_hash()
        } else {
            store.state_hash()
        };
        self.fit(&mut store);
        Ok((store, state_hash))
    }
}

impl StoreBlock {
    /// Parses lines, each of which ends with a newline.
    ///
    /// # Errors
    /// Fails if a line is not exactly as [`StoreLines`] writes it, or if the lines are not strictly ascending.
    pub fn parse(lines: &[u8]) -> Result<Self, LineError> {
        let mut pairs = Vec::new();
        let check = BlockCheck::parse_with(lines, |pair| pairs.push(pair))?;
        Ok(Self { pairs, check })
    }

    /// Returns the number of keys in the block.
    pub const fn keys(&self) -> u64 {
        self.check.keys()
    }
}

/// The summary of a block that a [`StoreCheck`] needs: everything but the key-value pairs.
#[derive(Debug, Default)]
pub struct BlockCheck {
    first: Option<SortKey>,
    last: Option<SortKey>,
    /// The highest revision in the block.
    newest: Option<Revision>,
    /// All lines other than key-value pairs.
    others: Vec<OwnedLine>,
    /// The keys that are attached to a lease.
    attached: Vec<(LeaseId, Key)>,
    /// The hash and length of the pairs' lines.
    totals: Totals,
    /// The number and size of the keys and values.
    usage: Usage,
    /// The memory of their types.
    type_bytes: u64,
}

impl BlockCheck {
    /// Parses lines as [`StoreBlock::parse`] does, and keeps no pair in memory.
    ///
    /// # Errors
    /// Fails if a line is not exactly as [`StoreLines`] writes it, or if the lines are not strictly ascending.
    pub fn parse(lines: &[u8]) -> Result<Self, LineError> {
        Self::parse_with(lines, drop)
    }

    /// How many keys the block has.
    pub const fn keys(&self) -> u64 {
        self.usage.keys
    }

    fn parse_with(lines: &[u8], mut take: impl FnMut(Pair)) -> Result<Self, LineError> {
        let mut block = Self::default();
        let mut rest = lines;
        for number in 1.. {
            if rest.is_empty() {
                break;
            }
            let (line, length) = parse_line(rest, number)?;
            rest = &rest[length..];
            let sort_key = line.sort_key();
            if block.last.as_ref().is_some_and(|last| *last >= sort_key) {
                return Err(LineError::OutOfOrder { line: number });
            }
            block.first.get_or_insert_with(|| sort_key.clone());
            block.last = Some(sort_key);
            block.newest = block.newest.max(Some(line.revision()));
            let Line::Pair(key, stored) = line else {
                block.others.push(line);
                continue;
            };
            if stored.lease() != LeaseId::NONE {
                block.attached.push((stored.lease(), Key::clone(&key)));
            }
            block.totals.add(Totals { hash_sum: pair_hash(&key, &stored), size_bytes: length as u64 });
            block.usage = block.usage + Usage::for_pair(&key, stored.value().len());
            block.type_bytes += type_bytes(stored.value_type());
            take((key, stored));
        }
        Ok(block)
    }
}

/// Checks a store's blocks without keeping their pairs, for a caller that verifies a file and needs no map.
#[derive(Debug, Default)]
pub struct StoreCheck {
    last: Option<SortKey>,
    newest: Option<Revision>,
    /// The state built from the lines so far, without the key-value pairs.
    store: Store,
    /// Whether to keep request records, tombstones, the keys of leases and the history in `store`. Verification does
    /// not need them, and they may be as large as the keys.
    keeps_records: bool,
    /// The memory of those that `store` neither keeps nor counts.
    omitted: StateMemory,
    /// The number and size of the keys and values.
    usage: Usage,
    /// The revision whose change lines are being read, with its author and its records so far.
    open: Option<(Revision, Author, Vec<Record>)>,
    open_note: Note,
    /// The length of the values that the `open` revision has replaced.
    open_bytes: u64,
    /// The revision of the last change line.
    last_change: Option<Revision>,
    /// The history's settings as they were read. Evicting changes those of `store`.
    settings: HistoryLine,
    rebuild: Rebuild,
    /// The hash and length of the change lines so far.
    change_totals: Totals,
}

impl StoreCheck {
    /// Adds the block that comes next.
    ///
    /// # Errors
    /// Fails if the block does not sort after the previous one, or has invalid request records or an unknown lease.
    pub fn add(&mut self, next: BlockCheck) -> Result<(), LineError> {
        if let (Some(last), Some(first)) = (&self.last, &next.first)
            && last >= first
        {
            return Err(LineError::BlocksOutOfOrder);
        }
        self.last = next.last.or(self.last.take());
        self.newest = self.newest.max(next.newest);
        self.store.totals.add(next.totals);
        self.store.type_bytes += next.type_bytes;
        self.usage = self.usage + next.usage;
        next.others.into_iter().try_for_each(|line| self.add_line(line))?;
        if next.usage.keys > 0 {
            self.close_changeset()?;
        }
        // The leases came before the keys.
        for (lease, key) in next.attached {
            if self.store.leases.get(lease).is_none() {
                return Err(LineError::NoLease { lease });
            }
            if self.keeps_records {
                self.store.leases.move_key(&key, LeaseId::NONE, lease);
            } else {
                self.omitted.data_bytes += Leases::ATTACHMENT_BYTES + key.len() as u64;
            }
        }
        Ok(())
    }

    fn evict_excess(&mut self) {
        let mut state = self.store.memory();
        state.data_bytes += self.usage.memory_bytes();
        state.history_bytes += self.open_bytes;
        self.rebuild.evict_excess(&mut self.store.history, state);
    }

    /// Returns a history without changesets that has the hash of all lines.
    fn tallied_history(&self, revision: Revision) -> History {
        let Totals { hash_sum, size_bytes } = self.change_totals;
        History::new(self.settings.clone(), revision).with_totals(hash_sum, size_bytes)
    }

    fn add_line(&mut self, line: OwnedLine) -> Result<(), LineError> {
        let store = &mut self.store;
        match line {
            Line::Cluster(cluster) => {
                store.cluster = cluster;
                store.divide_capacity();
                if store.is_enabled(Feature::HistoryByFolder) {
                    store.history.count_by_folder(store.is_enabled(Feature::UndoForADay));
                }
            }
            Line::Schema(schema) => store.schemas.insert(schema),
            Line::Access(access) => store.auth = AuthState::new(Arc::unwrap_or_clone(access)),
            Line::CompactedThrough(compacted_through) => {
                store.tombstones.set_compacted_through(compacted_through)
            }
            Line::Tombstone(key, revision) if self.keeps_records => store.tombstones.insert(&key, revision),
            Line::Tombstone(key, revision) => {
                store.tombstones.tally(&key, revision);
                self.omitted.records_bytes += TOMBSTONE_BYTES;
            }
            Line::LeaseClock(clock_ms) => store.leases.set_clock(clock_ms),
            Line::Lease(id, lease) => store.leases.put(id, lease),
            Line::ExpiredDeadline(deadline_s) => store.requests.set_expired_deadline(deadline_s),
            Line::ExpiredRequests(user, through) => store.requests.set_expired_through(user, through),
            Line::Request(record) => {
                let record = record.into_owned();
                let requests = &mut store.requests;
                let is_new = if self.keeps_records { requests.add(record) } else { requests.tally(&record) };
                let found = store.requests.len();
                if !is_new || found > MAX_REQUESTS {
                    return Err(LineError::Requests { found });
                }
            }
            Line::History(settings) => {
                self.settings = settings.clone();
                store.history.settings = settings;
            }
            Line::Change(change) => self.add_change(change)?,
            Line::Pair(..) => unreachable!("found a key-value pair among a snapshot block's metadata lines"),
        }
        Ok(())
    }

    fn add_change(&mut self, change: ChangeLine<'static>) -> Result<(), LineError> {
        self.change_totals.add(Totals { hash_sum: change.hash(), size_bytes: change.line_bytes() });
        let ChangeLine { revision, op, author, message, is_import, changed } = change;
        if let Some(author) = author {
            let previous = Revision::new(revision.get() - 1);
            let settings = &self.store.history.settings;
            if let Some((last, earlier, _)) = &self.open {
                // Outside the archive, only a restore skips revisions.
                let follows =
                    *last == previous || *last <= settings.archived || previous <= settings.restored;
                if !follows || earlier.time_ms > author.time_ms {
                    return Err(LineError::History { revision });
                }
            }
            self.close_changeset()?;
            self.open = Some((revision, author.into_owned(), Vec::new()));
            self.open_note = Note { message, is_import, schemas: Vec::new() };
            self.last_change = Some(revision);
        }
        let schemas = &mut self.open_note.schemas;
        let open = self
            .open
            .as_mut()
            .filter(|(open, _, records)| (*open, records.len() + schemas.len()) == (revision, op as usize));
        let (_, _, records) = open.ok_or(LineError::History { revision })?;
        let mut record = match changed {
            Changed::Key(record) if schemas.is_empty() => record.into_owned(),
            Changed::Schema(change) if schemas.last().is_none_or(|last| last.prefix() < change.prefix()) => {
                schemas.push(change.into_owned());
                return Ok(());
            }
            Changed::Key(_) | Changed::Schema(_) => return Err(LineError::History { revision }),
        };
        self.open_bytes += record.value().map_or(0, |stored| stored.value().len() as u64);
        // One revision may have deleted all values of the store.
        if (!self.keeps_records || self.rebuild.excludes(self.open_bytes))
            && op > 0
            && let Before::Retained { stored, .. } = &mut record.before
        {
            self.omitted.history_bytes += stored.value().len() as u64;
            *stored = VersionedValue { value: Bytes::new(), ..stored.to_versioned() }.into();
        }
        records.push(record);
        Ok(())
    }

    /// Checks the records of the last revision, and adds them to the history.
    fn close_changeset(&mut self) -> Result<(), LineError> {
        let Some((revision, author, mut records)) = self.open.take() else { return Ok(()) };
        let has_dropped = records.iter().any(|record| matches!(record.before, Before::Dropped(_)));
        let is_mixed = has_dropped && records.iter().any(|record| record.value().is_some());
        let count = records.len();
        let changeset = Changeset::new(author, std::mem::take(&mut self.open_note), &mut records);
        if is_mixed || changeset.records().len() != count {
            return Err(LineError::History { revision });
        }
        if self.keeps_records {
            self.store.history.load(revision, changeset);
            if self.rebuild.excludes(self.open_bytes) {
                self.rebuild.evict(&mut self.store.history, revision);
            }
        } else {
            History::tally(&mut self.omitted, revision, &changeset);
        }
        self.open_bytes = 0;
        Ok(())
    }

    /// How many keys there are.
    pub const fn keys(&self) -> u64 {
        self.usage.keys
    }

    /// The feature level, which is known after the first block.
    pub const fn feature_level(&self) -> u32 {
        self.store.feature_level()
    }

    /// Returns the [`Store::memory`] of a store with the lines added so far.
    ///
    /// # Errors
    /// Fails if the last revision of the history is invalid.
    pub fn memory(mut self) -> Result<StateMemory, LineError> {
        self.close_changeset()?;
        let kept = self.store.memory();
        Ok(StateMemory {
            data_bytes: kept.data_bytes + self.omitted.data_bytes + self.usage.memory_bytes(),
            history_bytes: self.omitted.history_bytes,
            records_bytes: kept.records_bytes + self.omitted.records_bytes,
        })
    }

    /// Returns the state hash of the lines added so far, at this revision.
    ///
    /// # Errors
    /// Fails if a key was changed after `revision`, or if the history does not end at `revision`.
    pub fn state_hash(self, revision: Revision) -> Result<u128, LineError> {
        Ok(self.finish(revision)?.state_hash())
    }

    /// Validates the lines, and returns the store at this revision without its key-value pairs.
    fn finish(mut self, revision: Revision) -> Result<Store, LineError> {
        if let Some(found) = self.newest.filter(|found| *found > revision) {
            return Err(LineError::Revision { found, revision });
        }
        let settings = &self.settings;
        if let Some(last) = self.last_change
            && last > settings.archived
            && ![last, settings.restored].contains(&revision)
        {
            return Err(LineError::History { revision: last.next() });
        }
        self.close_changeset()?;
        if self.keeps_records {
            self.store.history.load_through(revision);
        } else {
            self.store.history = self.tallied_history(revision);
        }
        Ok(Store { revision, ..self.store })
    }
}

#[cfg(test)]
mod tests;
