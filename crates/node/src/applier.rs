//! Applies committed entries to the map, in order, and replaces the map when a database file is installed (Raft §7).
//!
//! An entry comes from memory, or is read back from the log. One that takes long is applied on another thread.
//!
//! The core decides whether a file is newer than the node's state. If it is, the node drops the old map at once and
//! then loads the new one: memory sized for one map would not hold two. Until the new map is loaded, the node applies
//! nothing and serves no read. It takes and acknowledges entries as always.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;

use lograft_kv::{Change, Outcome, RequestMark, Store};
use lograft_raft::Raft;
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{Entry, EntryId, EntryKind, LogIndex, Revision, mark};

use crate::cache::EntryCache;
use crate::halt::HaltReason;

/// The keys of so many entries are fetched from memory together.
///
/// 32: more than a processor waits for at once, and what they touch fits into its own cache.
const PREFETCHED_ENTRIES: usize = 32;

/// An entry that takes long to apply. Heartbeats must not wait for it.
#[derive(Clone, Debug)]
pub struct LongEntry {
    entry: Entry,
    /// The state before it. The node has a clone meanwhile.
    store: Store,
}

/// What came of a [`LongEntry`].
#[derive(Clone, Debug)]
pub struct AppliedEntry {
    id: EntryId,
    result: Result<(Box<Store>, Outcome), String>,
}

impl LongEntry {
    /// Applies it. Takes a while. A panic is a result, too: the node must not wait for one for ever.
    pub fn apply(self) -> AppliedEntry {
        let Self { entry: Entry { id, payload, .. }, mut store } = self;
        let applied = std::panic::catch_unwind(AssertUnwindSafe(move || {
            let outcome = store.apply(id.index, &payload).map_err(|error| error.to_string())?;
            store.index_requests();
            Ok((Box::new(store), outcome))
        }));
        AppliedEntry { id, result: applied.unwrap_or_else(|_| Err("it makes the program panic".to_owned())) }
    }
}

impl AppliedEntry {
    /// The state after it, for a caller that only drops it.
    pub(crate) fn into_store(self) -> Option<Store> {
        self.result.ok().map(|(store, _)| *store)
    }
}

/// Entries that the node needs and no longer has in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    /// The first.
    pub first: LogIndex,
    /// The last.
    pub last: LogIndex,
    /// About this many bytes, but at least one entry.
    pub max_bytes: usize,
}

/// How far an entry has come.
#[derive(Debug)]
pub(crate) enum Progress {
    /// Its command was applied.
    Applied(AppliedCommand),
    /// It has no command.
    Skipped,
    /// Another thread must apply it.
    Long(Box<LongEntry>),
}

/// What a command has done.
#[derive(Debug)]
pub(crate) struct AppliedCommand {
    pub(crate) outcome: Outcome,
    /// How many keys it has changed or compared.
    pub(crate) keys: usize,
    /// The revision has jumped, as with the first entry of a restored cluster.
    pub(crate) has_jumped: bool,
}

/// The map, and how far it has come. See the [module](self).
///
/// # Invariants
/// - Only committed entries are applied, and the commit index never goes back.
/// - At most one read of the log and one long entry are under way. No other entry is applied meanwhile.
#[derive(Debug)]
pub(crate) struct Applier {
    store: Store,
    commit: LogIndex,
    /// What was known to be committed at the start. Before it is applied, the map may be far older than what clients have
    /// seen here, and so may the rights.
    commit_at_start: LogIndex,
    /// The commit index last reported to the log, for the next start.
    recorded_commit: LogIndex,
    /// Entries that recovery has read and the state machine has not applied yet.
    replay: VecDeque<Entry>,
    /// Entries that are being read back from the log for the state machine.
    loading: Option<PendingLoad>,
    /// The entry that is being applied on another thread. The node goes on with the state before it.
    long_entry: Option<Entry>,
    /// The installed database file whose map is being loaded. The node has no map meanwhile.
    replacing: Option<SnapshotId>,
}

/// Entries that are being read back from the log.
#[derive(Clone, Copy, Debug)]
struct PendingLoad {
    first: LogIndex,
    /// A database file was installed meanwhile.
    is_overtaken: bool,
}

impl Applier {
    /// Starts with the map of the database file, and the entries after it that recovery has read.
    pub(crate) fn new(store: Store, commit: LogIndex, replay: Vec<Entry>) -> Self {
        Self {
            store,
            commit,
            commit_at_start: commit,
            recorded_commit: commit,
            replay: replay.into(),
            loading: None,
            long_entry: None,
            replacing: None,
        }
    }

    /// The map. It has no keys while it [is being replaced](Self::is_replacing).
    pub(crate) const fn store(&self) -> &Store {
        &self.store
    }

    /// The last entry known to be committed.
    pub(crate) const fn commit(&self) -> LogIndex {
        self.commit
    }

    /// What was known to be committed at the start. No read is served before that is applied.
    pub(crate) const fn commit_at_start(&self) -> LogIndex {
        self.commit_at_start
    }

    /// Whether the map of an installed file is being loaded.
    pub(crate) const fn is_replacing(&self) -> bool {
        self.replacing.is_some()
    }

    /// The last entry that the state covers: that of the map, or of the file that is being loaded.
    pub(crate) fn covered(&self) -> LogIndex {
        self.replacing.map_or(self.store.applied(), |id| id.index)
    }

    /// Whether a request with an id may have been carried out.
    pub(crate) fn may_have_done(&self, request: &RequestMark) -> bool {
        // The index of the requests is with a long entry: without it, each look would go through all of them.
        self.long_entry.is_some() || self.store.may_have_applied(request)
    }

    /// What is under way, if anything.
    pub(crate) const fn unfinished(&self) -> Option<&'static str> {
        if self.loading.is_some() {
            Some("entries being read back")
        } else if self.long_entry.is_some() {
            Some("an entry being applied")
        } else if self.replacing.is_some() {
            Some("a database file being loaded")
        } else {
            None
        }
    }

    /// The entries up to this one are committed.
    pub(crate) fn committed(&mut self, commit: LogIndex) {
        assert!(commit >= self.commit, "the commit index never goes back");
        self.commit = commit;
    }

    /// The commit index, if the log has not been given it yet.
    pub(crate) fn record_commit(&mut self) -> Option<LogIndex> {
        (std::mem::replace(&mut self.recorded_commit, self.commit) < self.commit).then_some(self.commit)
    }

    /// How many committed entries wait; 0 while another one is under way.
    pub(crate) fn due(&self) -> usize {
        let is_free = self.loading.is_none() && self.long_entry.is_none();
        let due = self.commit.distance_from(self.store.applied()).filter(|_| is_free);
        due.map_or(0, |due| usize::try_from(due).unwrap_or(usize::MAX))
    }

    /// Whether another thread applies an entry.
    pub(crate) const fn has_long_entry(&self) -> bool {
        self.long_entry.is_some()
    }

    /// The next entry, if it is in memory: recovery has read it, or it was cached since.
    pub(crate) fn next_entry(&mut self, raft: &Raft, cache: &EntryCache) -> Option<Entry> {
        let index = self.store.applied().next();
        while self.replay.front().is_some_and(|entry| entry.id.index < index || !holds(raft, entry.id)) {
            self.replay.pop_front();
        }
        self.replay.pop_front_if(|entry| entry.id.index == index).or_else(|| cache.get(index).cloned())
    }

    /// Prepares the map for the next few committed entries, as far as they are cached. Returns the last of them.
    pub(crate) fn prefetch(&self, cache: &EntryCache) -> LogIndex {
        let applied = self.store.applied();
        let count = self.due().min(PREFETCHED_ENTRIES) as u64;
        // A single search would only be made twice.
        if count > 1 {
            let entries = (1..=count).map_while(|ahead| cache.get(applied.plus(ahead)));
            self.store.prefetch(entries.map(|entry| &*entry.payload));
        }
        applied.plus(count)
    }

    /// Asks the log for about `max_bytes` of the next entries.
    pub(crate) fn load(&mut self, raft: &Raft, max_bytes: usize) -> Load {
        let first = self.store.applied().next();
        // Only what is durable: past that, the log may still hold entries that were replaced.
        let last = self.commit.min(raft.persisted_index());
        self.loading = Some(PendingLoad { first, is_overtaken: false });
        Load { first, last, max_bytes }
    }

    /// Entries have come back from the log. Returns those that are still needed.
    ///
    /// # Errors
    /// If they are needed, and could not be read.
    pub(crate) fn loaded(&mut self, entries: Result<Vec<Entry>, String>) -> Result<Vec<Entry>, HaltReason> {
        let Some(PendingLoad { first, is_overtaken }) = self.loading.take() else { return Ok(Vec::new()) };
        if is_overtaken {
            mark!(LoadSuperseded);
            return Ok(Vec::new());
        }
        mark!(EntriesLoaded);
        match entries {
            Ok(entries) if !entries.is_empty() => Ok(entries),
            Ok(_) => Err(HaltReason::UnreadableLog { first, why: "no entry was found".to_owned() }),
            Err(why) => Err(HaltReason::UnreadableLog { first, why }),
        }
    }

    /// Applies the next entry, unless it touches more than `long_entry_keys`.
    ///
    /// # Errors
    /// If it is another entry, or holds an unknown command.
    pub(crate) fn apply(
        &mut self,
        entry: &Entry,
        raft: &Raft,
        long_entry_keys: usize,
    ) -> Result<Progress, HaltReason> {
        let index = entry.id.index;
        assert!(index <= self.commit, "only committed entries are applied");
        if index != self.store.applied().next() || !holds(raft, entry.id) {
            let why = format!("entry {} was found in its place", entry.id);
            return Err(HaltReason::UnreadableLog { first: self.store.applied().next(), why });
        }
        match entry.kind {
            EntryKind::Normal if self.store.is_long(&entry.payload, long_entry_keys) => {
                mark!(LargeEntryOffloaded);
                // The clone stays here, to be read: it lacks the index of the requests, which takes long to make.
                let clone = self.store.clone();
                let store = std::mem::replace(&mut self.store, clone);
                self.long_entry = Some(entry.clone());
                return Ok(Progress::Long(Box::new(LongEntry { entry: entry.clone(), store })));
            }
            EntryKind::Normal => {
                let before = self.store.revision();
                let outcome = self.store.apply(index, &entry.payload);
                let outcome = outcome.map_err(|error| unknown_command(entry.id, error.to_string()))?;
                return Ok(Progress::Applied(self.applied_command(before, outcome)));
            }
            EntryKind::NoOp => self.store.skip(index),
            EntryKind::Configuration => {
                self.store.skip(index);
                // At the same entry on every node: this is a part of the replicated state.
                self.store.enable_tombstones();
            }
        }
        Ok(Progress::Skipped)
    }

    /// Ends the wait for a long entry. `None` if a database file was installed meanwhile.
    pub(crate) fn take_long_entry(&mut self, applied: &AppliedEntry) -> Option<Entry> {
        self.long_entry.take_if(|entry| entry.id == applied.id)
    }

    /// Goes on with the state after the long entry. Returns what the entry did, and the state before it.
    ///
    /// # Errors
    /// If the entry could not be applied.
    pub(crate) fn adopt(&mut self, applied: AppliedEntry) -> Result<(AppliedCommand, Store), HaltReason> {
        let (store, outcome) = applied.result.map_err(|why| unknown_command(applied.id, why))?;
        let old = std::mem::replace(&mut self.store, *store);
        Ok((self.applied_command(old.revision(), outcome), old))
    }

    fn applied_command(&self, before: Revision, outcome: Outcome) -> AppliedCommand {
        AppliedCommand { outcome, keys: self.store.work(), has_jumped: self.store.revision() > before.next() }
    }

    /// Adds what the last command has changed, in order.
    pub(crate) fn move_changes(&mut self, to: &mut Vec<Change>) {
        self.store.move_changes(to);
    }

    /// This file was installed: gives up everything that is under way. Returns the old map.
    pub(crate) fn begin_replacing(&mut self, id: SnapshotId) -> Store {
        self.replay.clear();
        if let Some(loading) = &mut self.loading {
            loading.is_overtaken = true;
        }
        self.long_entry = None;
        self.replacing = Some(id);
        let emptied = self.store.emptied();
        std::mem::replace(&mut self.store, emptied)
    }

    /// Whether the map of this file is the one that is awaited.
    pub(crate) fn awaits(&self, id: SnapshotId) -> bool {
        self.replacing == Some(id)
    }

    /// Goes on with the map that was [awaited](Self::awaits).
    pub(crate) fn replace(&mut self, store: Store) {
        let index = self.replacing.take().map(|id| id.index);
        assert_eq!(Some(store.applied()), index, "the map of the file that was installed");
        self.store = store;
    }
}

/// Whether the log has this entry.
fn holds(raft: &Raft, id: EntryId) -> bool {
    raft.term_at(id.index) == Ok(id.term)
}

fn unknown_command(id: EntryId, why: String) -> HaltReason {
    HaltReason::UnknownCommand { id, why }
}
