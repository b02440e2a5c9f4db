//! Feeds committed entries and installed snapshots to the applier, and dispatches the results.

use lograft_kv::Store;
use lograft_storage::LogOutline;
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{Entry, EntryId, EntryKind, mark};

use super::Node;
use super::step::StepPayloads;
use crate::applier::{AppliedCommand, AppliedEntry, Progress};
use crate::cache;
use crate::event::Effects;
use crate::health::halt::HaltReason;
use crate::space::budget::OutOfMemory;

/// The maximum number of keys that one pass of the event loop processes. The limit applies separately to the keys
/// listed by reads and to the keys changed or compared by writes.
///
/// The limit bounds how long large requests can delay heartbeats. Listing or comparing 100,000 keys takes tens of
/// milliseconds, and deleting them takes hundreds of milliseconds.
const MAX_TURN_KEYS: usize = 100_000;

impl Node {
    /// Applies committed entries from memory, up to the byte and key limits for one pass of the event loop. Requests a
    /// log read if the next entry is not in memory.
    pub(super) fn apply_committed(&mut self, effects: &mut Effects) {
        let mut left_bytes = self.config.tuning.max_turn_bytes;
        let mut left_keys = MAX_TURN_KEYS;
        if self.applier.is_replacing() {
            return;
        }
        // Reserve capacity up front to avoid repeated reallocation.
        let due = self.applier.due().min(self.config.raft.max_append_entries);
        effects.client_responses.reserve(due.min(self.pending.len()));
        let mut prefetched = self.applied();
        while self.applier.due() > 0 && !self.awaits_memory() {
            if left_bytes == 0 || left_keys == 0 {
                mark!(ApplyingPaused);
                effects.unfinished = true;
                break;
            }
            if self.applied() >= prefetched {
                prefetched = self.applier.prefetch(&self.cache);
            }
            let Some(entry) = self.applier.next_entry(&self.raft, &mut self.cache) else {
                effects.load = Some(self.applier.load(&self.raft, self.config.tuning.max_turn_bytes));
                break;
            };
            left_bytes = left_bytes.saturating_sub(cache::weight(&entry));
            match self.apply(&entry, effects) {
                Ok(keys) => left_keys = left_keys.saturating_sub(keys),
                Err(halt) => {
                    effects.halt = Some(halt);
                    return;
                }
            }
        }
        self.answer_reads(effects);
    }

    /// Answers the reads whose read index is applied, until [`MAX_TURN_KEYS`] keys have been listed.
    fn answer_reads(&mut self, effects: &mut Effects) {
        let mut left_keys = MAX_TURN_KEYS;
        while left_keys > 0 {
            let Some(waiter) = self.pending.take_applied(self.applied()) else { return };
            let keys = self.answer_read(waiter, effects);
            left_keys = left_keys.saturating_sub(keys);
        }
        effects.unfinished = true;
    }

    /// Applies entries that were read back from the log.
    pub(super) fn on_loaded(&mut self, entries: Result<Vec<Entry>, String>, effects: &mut Effects) {
        if let Err(halt) =
            self.applier.loaded(entries).and_then(|entries| self.apply_loaded(&entries, effects))
        {
            effects.halt = Some(halt);
        }
    }

    fn apply_loaded(&mut self, entries: &[Entry], effects: &mut Effects) -> Result<(), HaltReason> {
        let mut left_keys = MAX_TURN_KEYS;
        for entry in entries {
            // Stop once an entry is being applied on another thread, or the key limit is reached. The remaining entries
            // are read from the log again later.
            if self.applier.has_long_entry() || left_keys == 0 {
                break;
            }
            left_keys = left_keys.saturating_sub(self.apply(entry, effects)?);
        }
        Ok(())
    }

    /// Applies an entry. Returns how many keys it has changed or compared.
    fn apply(&mut self, entry: &Entry, effects: &mut Effects) -> Result<usize, HaltReason> {
        match self.applier.apply(entry, &self.raft, self.config.tuning.long_entry_keys)? {
            Progress::Applied(command) => {
                self.command_applied(entry, &command, effects);
                return Ok(command.keys);
            }
            Progress::Skipped => {
                if entry.kind == EntryKind::Configuration {
                    self.memberships.applied(entry.id.index);
                }
                self.answer_waiters(entry.id, None, effects);
                self.snapshots.count_applied(entry, view!(self), &self.applier);
                self.comparison.applied(self.applier.store(), self.applier.commit());
            }
            Progress::Long(long_entry) => effects.long_entry = Some(*long_entry),
        }
        Ok(0)
    }

    /// Passes a command's result to the lease timers and to the request that proposed it.
    fn command_applied(&mut self, entry: &Entry, command: &AppliedCommand, effects: &mut Effects) {
        self.pending.applied(entry, command.keys);
        self.lease_clock.applied(command, self.applier.store(), &self.config);
        self.answer_waiters(entry.id, Some(&command.outcome), effects);
        self.snapshots.count_applied(entry, view!(self), &self.applier);
        self.comparison.applied(self.applier.store(), self.applier.commit());
    }

    /// Handles the result of an expensive entry that was applied on another thread.
    pub(super) fn on_applied(&mut self, applied: AppliedEntry, effects: &mut Effects) {
        let Some(entry) = self.applier.take_long_entry(&applied) else {
            effects.discarded = applied.into_store();
            return;
        };
        match self.applier.adopt(applied) {
            Ok((command, old)) => {
                effects.discarded = Some(old);
                self.command_applied(&entry, &command, effects);
            }
            Err(halt) => effects.halt = Some(halt),
        }
    }

    /// Starts replacing the node's state with a snapshot that the Raft core has accepted.
    pub(super) fn on_installed(&mut self, last: EntryId, carried: &StepPayloads, effects: &mut Effects) {
        let StepPayloads::Install { file, membership, outline } = carried else {
            unreachable!(
                "the Raft core installed a snapshot, but the event being processed carries no snapshot"
            )
        };
        mark!(SnapshotInstalled);
        self.comparison.clear();

        self.cover_waiters(last.index, effects);

        let is_alone = self.raft.last() == last;
        if is_alone {
            // The log has no entries after the installed snapshot, so none of the cached entries is needed.
            self.cache.clear();
            self.outline = LogOutline::after(last);
        }
        self.outline.prepend(outline);
        self.memberships.install(last.index, membership.clone(), is_alone);
        self.peers.members_changed(&self.memberships);
        effects.discarded = Some(self.applier.begin_replacing(file.id, outline.clone()));
        effects.load_snapshot = Some(file.id);
        self.snapshots.installed(*file, view!(self));
    }

    pub(super) fn on_snapshot_too_large(&self, id: SnapshotId, error: OutOfMemory, effects: &mut Effects) {
        if self.applier.awaits(id) {
            effects.halt = Some(HaltReason::OutOfMemory(error));
        }
    }

    /// Handles the result of loading an installed snapshot.
    pub(super) fn on_snapshot_loaded(
        &mut self,
        id: SnapshotId,
        store: Result<Box<Store>, String>,
        effects: &mut Effects,
    ) {
        if !self.applier.awaits(id) {
            // A newer snapshot was installed while this one was being loaded, so discard the loaded store.
            mark!(LoadSuperseded);
            effects.discarded = store.ok().map(|store| *store);
            return;
        }
        match store {
            Ok(store) => {
                self.applier.replace(*store);
                self.snapshots.loaded(self.applier.store());
                self.comparison.applied(self.applier.store(), self.applier.commit());
                self.snapshots.prune();
            }
            Err(why) => effects.halt = Some(HaltReason::UnreadableSnapshot { index: id.index, why }),
        }
    }
}
