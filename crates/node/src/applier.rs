//! Applies committed entries to the store in order, and replaces the store when a snapshot is installed (Raft §7).
//!
//! Entries come from memory or are read back from the log. Expensive entries are applied on another thread.
//!
//! The Raft core decides whether a snapshot is newer than the node's state. If so, the node drops the old store before
//! it loads the new one, because the two may not fit in memory together. Until the load completes, the node applies no
//! entries and serves no reads, but it still appends and acknowledges entries.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;

use lograft_kv::{DecodedEntry, Outcome, RepackCursor, RepackPause, RequestMark, Store};
use lograft_raft::Raft;
use lograft_storage::LogOutline;
use lograft_storage::snapshot::SnapshotId;
use lograft_types::level::Feature;
use lograft_types::{Entry, EntryId, EntryKind, LeaseId, LogIndex, mark};

use crate::cache::EntryCache;
use crate::health::halt::HaltReason;

/// The number of entries whose keys are prefetched together.
///
/// 32 exceeds the number of cache misses that a CPU can overlap, and the keys of 32 entries still fit in the CPU cache.
const PREFETCHED_ENTRIES: usize = 32;

/// An expensive entry, applied on another thread so that it does not delay heartbeats.
#[derive(Clone, Debug)]
pub struct LongEntry {
    entry: Entry,
    /// The store before the entry is applied. The node serves reads from a clone meanwhile.
    store: Store,
}

/// The result of applying a [`LongEntry`].
#[derive(Clone, Debug)]
pub struct AppliedEntry {
    id: EntryId,
    result: Result<(Box<Store>, Outcome), String>,
}

impl LongEntry {
    /// Applies the entry, which may be slow. A panic becomes an error result, so that the node never waits forever.
    pub fn apply(self) -> AppliedEntry {
        let Self { entry: Entry { id, payload, .. }, mut store } = self;
        let applied = std::panic::catch_unwind(AssertUnwindSafe(move || {
            let outcome = store.apply(id.index, &payload).map_err(|error| error.to_string())?;
            store.index_requests();
            Ok((Box::new(store), outcome))
        }));
        AppliedEntry { id, result: applied.unwrap_or_else(|_| Err("applying it caused a panic".to_owned())) }
    }
}

impl AppliedEntry {
    /// Returns the store with the entry applied, or `None` if applying failed. Used to discard an obsolete result: a
    /// store is slow to drop, so the node drops it on another thread.
    pub(crate) fn into_store(self) -> Option<Store> {
        self.result.ok().map(|(store, _)| *store)
    }
}

/// A request to read entries from the log that are no longer in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    /// The first index to read.
    pub first: LogIndex,
    /// The last index to read, inclusive.
    pub last: LogIndex,
    /// The approximate size limit. At least one entry is read.
    pub max_bytes: usize,
}

/// The result of handing an entry to the applier.
#[derive(Debug)]
pub(crate) enum Progress {
    /// The entry's command was applied.
    Applied(AppliedCommand),
    /// The entry is a no-op or a configuration, and has no command.
    Skipped,
    /// The entry is expensive and must be applied on another thread.
    Long(Box<LongEntry>),
}

/// The result of an applied command.
#[derive(Debug)]
pub(crate) struct AppliedCommand {
    pub(crate) outcome: Outcome,
    /// The number of keys that the command changed or compared.
    pub(crate) keys: usize,
    /// See [`Store::take_ttl_changes`].
    pub(crate) ttl_changes: Vec<LeaseId>,
}

/// The store, the commit index, and the apply work in progress. See the [module](self).
///
/// # Invariants
/// - Only committed entries are applied, and the commit index never decreases.
/// - At most one log read and one [`LongEntry`] are in progress. No other entry is applied meanwhile.
#[derive(Debug)]
pub(crate) struct Applier {
    store: Store,
    /// The outline for the next snapshot. Unlike that of the log, it is the same on all members.
    outline: LogOutline,
    commit: LogIndex,
    /// The commit index recovered at startup. Until the store has applied this index, its keys and permissions may be
    /// far older than the ones that this node served before the restart, so no reads are served.
    commit_at_start: LogIndex,
    /// The commit index last passed to the log, which records it for recovery after a restart.
    recorded_commit: LogIndex,
    /// Entries that recovery has read and the state machine has not applied yet.
    replay: VecDeque<Entry>,
    /// Entries that are being read back from the log for the state machine.
    loading: Option<PendingLoad>,
    /// The expensive entry being applied on another thread. Meanwhile reads see the store as it was before that entry.
    long_entry: Option<Entry>,
    /// The snapshot from the leader that is being loaded into memory. The store is empty until the load completes.
    replacing: Option<SnapshotId>,
}

/// Entries that are being read back from the log.
#[derive(Clone, Copy, Debug)]
struct PendingLoad {
    first: LogIndex,
    /// Whether a snapshot was installed after this log read began. If so, the entries that it returns are discarded.
    is_overtaken: bool,
}

impl Applier {
    /// Creates an applier from the snapshot's store and outline, and the later entries that recovery has read.
    pub(crate) fn new(store: Store, outline: LogOutline, commit: LogIndex, replay: Vec<Entry>) -> Self {
        Self {
            store,
            outline,
            commit,
            commit_at_start: commit,
            recorded_commit: commit,
            replay: replay.into(),
            loading: None,
            long_entry: None,
            replacing: None,
        }
    }

    /// The store. It has no keys while it [is being replaced](Self::is_replacing).
    pub(crate) const fn store(&self) -> &Store {
        &self.store
    }

    /// The outline of the entries that the store has applied.
    pub(crate) fn outline(&self) -> LogOutline {
        let mut outline = self.outline.clone();
        // Another thread may still be applying the last entry.
        outline.truncate(self.store.applied().next());
        outline
    }

    /// See [`Store::inject_bit_flip`].
    pub(crate) fn inject_bit_flip(&mut self, key: &[u8], position: usize) -> bool {
        self.store.inject_bit_flip(key, position)
    }

    /// See [`Store::repack`].
    pub(crate) fn repack(&mut self, cursor: &mut RepackCursor, max_bytes: usize) -> Result<(), RepackPause> {
        self.store.repack(cursor, max_bytes)
    }

    /// The last entry known to be committed.
    pub(crate) const fn commit(&self) -> LogIndex {
        self.commit
    }

    /// The commit index recovered at startup. No read is served until the store has applied this index.
    pub(crate) const fn commit_at_start(&self) -> LogIndex {
        self.commit_at_start
    }

    /// Whether an installed snapshot is being loaded.
    pub(crate) const fn is_replacing(&self) -> bool {
        self.replacing.is_some()
    }

    /// The applied index, or the last index of the snapshot that is being loaded.
    pub(crate) fn covered(&self) -> LogIndex {
        self.replacing.map_or(self.store.applied(), |id| id.index)
    }

    /// Whether the write with this request ID may already have been applied.
    pub(crate) fn may_have_done(&self, request: &RequestMark) -> bool {
        // While an expensive entry is applied on another thread, that thread owns the lookup table of request IDs.
        // Return true ("maybe") in that case, because an exact answer would require scanning all request IDs.
        self.long_entry.is_some() || self.store.may_have_applied(request)
    }

    /// Describes the apply work in progress, if any.
    pub(crate) const fn unfinished(&self) -> Option<&'static str> {
        if self.loading.is_some() {
            Some("committed entries being read from the log")
        } else if self.long_entry.is_some() {
            Some("an entry being applied")
        } else if self.replacing.is_some() {
            Some("a snapshot being loaded")
        } else {
            None
        }
    }

    /// Advances the commit index.
    pub(crate) fn committed(&mut self, commit: LogIndex) {
        assert!(commit >= self.commit, "the commit index must not decrease");
        self.commit = commit;
    }

    /// Returns the commit index if it has advanced since it was last reported to the log.
    pub(crate) fn record_commit(&mut self) -> Option<LogIndex> {
        (std::mem::replace(&mut self.recorded_commit, self.commit) < self.commit).then_some(self.commit)
    }

    /// The number of committed entries ready to apply; 0 during a log read, or while another thread applies an entry.
    pub(crate) fn due(&self) -> usize {
        let is_free = self.loading.is_none() && self.long_entry.is_none();
        let due = self.commit.distance_from(self.store.applied()).filter(|_| is_free);
        due.map_or(0, |due| usize::try_from(due).unwrap_or(usize::MAX))
    }

    /// Whether an entry is being applied on another thread.
    pub(crate) const fn has_long_entry(&self) -> bool {
        self.long_entry.is_some()
    }

    /// Returns the next entry to apply, if it is in memory: among the entries recovered at startup, or in `cache`.
    pub(crate) fn next_entry(&mut self, raft: &Raft, cache: &mut EntryCache) -> Option<Entry> {
        let index = self.store.applied().next();
        while self.replay.front().is_some_and(|entry| entry.id.index < index || !holds(raft, entry.id)) {
            self.replay.pop_front();
        }
        self.replay.pop_front_if(|entry| entry.id.index == index).or_else(|| cache.get(index).cloned())
    }

    /// Prefetches the keys of the next few committed entries into the CPU cache. Returns the index of the last entry in
    /// that range.
    pub(crate) fn prefetch(&self, cache: &EntryCache) -> LogIndex {
        let applied = self.store.applied();
        let count = self.due().min(PREFETCHED_ENTRIES) as u64;
        // Prefetching pays off by overlapping the cache misses of several entries, so skip it for a single entry.
        if count > 1 {
            let entries = (1..=count).map_while(|ahead| cache.peek(applied.plus(ahead)));
            self.store.prefetch(entries.map(|entry| &*entry.payload));
        }
        applied.plus(count)
    }

    /// Returns a request to read about `max_bytes` of the next entries from the log.
    pub(crate) fn load(&mut self, raft: &Raft, max_bytes: usize) -> Load {
        let first = self.store.applied().next();
        // Read only up to the last durable entry. At higher indexes, the disk may still hold stale entries that a newer
        // leader's entries have replaced in memory.
        let last = self.commit.min(raft.persisted_index());
        self.loading = Some(PendingLoad { first, is_overtaken: false });
        Load { first, last, max_bytes }
    }

    /// Handles the result of a log read. Returns the entries that are still needed.
    ///
    /// # Errors
    /// Fails if the entries are still needed and could not be read.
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

    /// Applies the next entry. An entry that touches more than `long_entry_keys` keys is returned instead, to be
    /// applied on another thread.
    ///
    /// # Errors
    /// Fails if `entry` is not the next entry of the log, or holds a command that this version cannot apply.
    pub(crate) fn apply(
        &mut self,
        entry: &Entry,
        raft: &Raft,
        long_entry_keys: usize,
    ) -> Result<Progress, HaltReason> {
        let index = entry.id.index;
        assert!(index <= self.commit, "only committed entries may be applied");
        if index != self.store.applied().next() || !holds(raft, entry.id) {
            let why = format!("the log returned entry {} instead", entry.id);
            return Err(HaltReason::UnreadableLog { first: self.store.applied().next(), why });
        }
        if self.store.is_enabled(Feature::SnapshotOutline) {
            self.outline.put(entry.id, entry.kind, &entry.payload);
        }
        match entry.kind {
            EntryKind::Normal => self.apply_command(entry, long_entry_keys),
            EntryKind::NoOp | EntryKind::Configuration => {
                self.store.skip(index);
                Ok(Progress::Skipped)
            }
        }
    }

    fn apply_command(&mut self, entry: &Entry, long_entry_keys: usize) -> Result<Progress, HaltReason> {
        let decoded = DecodedEntry::new(entry.id.index, &entry.payload);
        let decoded = decoded.map_err(|error| unknown_command(entry.id, error.to_string()))?;
        if !self.store.is_long(decoded.command(), long_entry_keys) {
            let revision = self.store.revision();
            let outcome = self.store.apply_decoded(decoded);
            assert_eq!(self.store.applied(), entry.id.index, "even a refused command must count as applied");
            assert!(self.store.revision() >= revision, "the revision must not decrease");
            return Ok(Progress::Applied(self.applied_command(outcome)));
        }
        mark!(LargeEntryOffloaded);
        // The node keeps a clone of the store to serve reads. The other thread gets the original, because a clone lacks
        // the lookup table of request IDs, which is expensive to rebuild.
        let clone = self.store.clone();
        let store = std::mem::replace(&mut self.store, clone);
        self.long_entry = Some(entry.clone());
        Ok(Progress::Long(Box::new(LongEntry { entry: entry.clone(), store })))
    }

    /// Returns the entry that another thread has just applied, or `None` if a snapshot was installed meanwhile.
    pub(crate) fn take_long_entry(&mut self, applied: &AppliedEntry) -> Option<Entry> {
        self.long_entry.take_if(|entry| entry.id == applied.id)
    }

    /// Replaces the store with the one returned by the thread that applied an expensive entry. Returns the entry's
    /// result and the replaced store.
    ///
    /// # Errors
    /// Fails if the entry could not be applied.
    pub(crate) fn adopt(&mut self, applied: AppliedEntry) -> Result<(AppliedCommand, Store), HaltReason> {
        let (store, outcome) = applied.result.map_err(|why| unknown_command(applied.id, why))?;
        let old = std::mem::replace(&mut self.store, *store);
        Ok((self.applied_command(outcome), old))
    }

    fn applied_command(&mut self, outcome: Outcome) -> AppliedCommand {
        AppliedCommand { outcome, keys: self.store.work(), ttl_changes: self.store.take_ttl_changes() }
    }

    /// Cancels all apply work because snapshot `id` was installed. Returns the old store.
    pub(crate) fn begin_replacing(&mut self, id: SnapshotId, outline: LogOutline) -> Store {
        self.outline = outline;
        self.replay.clear();
        if let Some(loading) = &mut self.loading {
            loading.is_overtaken = true;
        }
        self.long_entry = None;
        self.replacing = Some(id);
        let emptied = self.store.emptied();
        std::mem::replace(&mut self.store, emptied)
    }

    /// Whether the applier is waiting for snapshot `id` to be loaded.
    pub(crate) fn awaits(&self, id: SnapshotId) -> bool {
        self.replacing == Some(id)
    }

    /// Installs `store`, which was loaded from the snapshot that the applier [is waiting for](Self::awaits).
    pub(crate) fn replace(&mut self, store: Store) {
        let index = self.replacing.take().map(|id| id.index);
        assert_eq!(Some(store.applied()), index, "the loaded store must match the installed snapshot");
        self.store = store;
    }
}

/// Whether the log contains an entry with this index and term.
fn holds(raft: &Raft, id: EntryId) -> bool {
    raft.term_at(id.index) == Ok(id.term)
}

fn unknown_command(id: EntryId, why: String) -> HaltReason {
    HaltReason::UnknownCommand { id, why }
}
