//! Estimates the cost of a command before it is applied, in units of one scanned key.
//!
//! The estimates affect only a node's scheduling, never the result of a command, unless they say otherwise.

use bytes::Bytes;
use lograft_types::Revision;

use super::Store;
use crate::command::Command;
use crate::command::selection::{KeyRange, Selection, Sort};
use crate::command::txn::{CompareTarget, Op, Txn};
use crate::map::ordered_map::Usage;

/// Comparing this many bytes of a value costs as much as scanning one key.
const COMPARED_BYTES: usize = 4096;

/// Hashing or sending this many bytes of a value costs as much as scanning one key.
pub(super) const HASHED_BYTES: usize = 1024;

/// Copying, encoding and hashing this many bytes of the auth state costs as much as scanning one key.
const AUTH_BYTES: usize = 16;

/// The cost of finding a key's past state in the history, in scanned keys.
const REWIND_WORK: usize = 3;

/// Writing or deleting a key costs as much as scanning this many.
const CHANGE_WORK: usize = 16;

/// The assumed size of a listed key without its value.
const KEY_BYTES: u64 = 128;

/// An estimate visits at most this many revisions, which already make a command [long](Store::is_long).
const MAX_COUNTED_REVISIONS: usize = 8192;

/// How many times a large transaction may scan the whole store. Must never change.
///
/// 8: a List of a past revision costs up to seven scans, and deleting its keys one more.
const LARGE_SCANS: u64 = 8;

/// What a large transaction may cost in addition, so that it can scan a small store many times. Must never change.
const LARGE_BASE_WORK: u64 = 1_000_000;

impl Command {
    /// Whether the command's [work](Store::work_for) depends on how many keys a range or a lease has.
    pub fn visits_ranges(&self) -> bool {
        match self.inner() {
            Self::Txn(txn) => visits_ranges(txn),
            command => matches!(command, Self::Revoke { .. }),
        }
    }
}

fn visits_ranges(txn: &Txn) -> bool {
    let operation_visits = |operation: &Op| match operation {
        Op::DeleteRange { range, .. } => range.key().is_none(),
        Op::List(selection) => selection.range.key().is_none(),
        Op::Txn(inner) => visits_ranges(inner),
        Op::Set { .. } | Op::Delete { .. } | Op::Get { .. } => false,
    };
    txn.compare.iter().any(|compare| matches!(compare.keys, CompareTarget::Range(_)))
        || txn.success.iter().chain(&txn.failure).any(operation_visits)
}

impl Store {
    /// Returns the cost of applying a command, but at most `max_work`. It is 0 for a command that names a single key.
    pub fn work_for(&self, command: &Command, max_work: usize) -> usize {
        self.command_work(command, max_work, CHANGE_WORK).min(max_work)
    }

    /// Estimates the size of the keys and values that a command returns, if it takes the branch with more of them.
    pub fn result_bytes_for(&self, command: &Command) -> u64 {
        let Command::Txn(txn) = command.inner() else { return 0 };
        self.txn_result_bytes(txn)
    }

    fn txn_result_bytes(&self, txn: &Txn) -> u64 {
        let result_bytes = |operation: &Op| match operation {
            Op::Get { key } | Op::Set { key, prev_kv: true, .. } | Op::Delete { key, prev_kv: true } => {
                self.get(key).map_or(0, |stored| stored.value().len() as u64)
            }
            Op::DeleteRange { range, prev_kv: true } => self.usage(range).bytes,
            Op::List(selection) if !selection.count_only => {
                let Usage { keys, bytes } = self.usage(&selection.range);
                let each_bytes = if selection.keys_only { KEY_BYTES } else { bytes / keys.max(1) };
                let limit = if selection.limit == 0 { keys } else { keys.min(selection.limit.into()) };
                let max_bytes = if selection.is_complete { u64::MAX } else { selection.max_bytes as u64 };
                (limit * each_bytes).min(max_bytes.max(each_bytes))
            }
            Op::Txn(inner) => self.txn_result_bytes(inner),
            Op::Set { .. } | Op::Delete { .. } | Op::DeleteRange { .. } | Op::List(_) => 0,
        };
        let branch_bytes = |branch: &[Op]| branch.iter().map(result_bytes).sum::<u64>();
        branch_bytes(&txn.success).max(branch_bytes(&txn.failure))
    }

    /// Whether a command changes, compares or compacts more than `keys` keys.
    pub fn is_long(&self, command: &Command, keys: usize) -> bool {
        self.command_work(command, keys + 1, 1) > keys
    }

    /// Returns the cost of any change of the auth state, in keys. Even a login hashes all roles and users again.
    pub(super) const fn auth_change_work(&self) -> usize {
        self.auth.totals().size_bytes as usize / AUTH_BYTES
    }

    /// Returns the cost of a List that scans its range, in keys, but at most `max_keys`. Unlike the other estimates, it
    /// decides whether a transaction is refused, so nodes that disagreed about it would diverge.
    pub(super) fn search_work(&self, selection: &Selection, max_keys: usize) -> usize {
        let Usage { keys, bytes } = self.usage(&selection.range);
        let deleted = selection.revision.map_or(0, |_| self.tombstones_in(&selection.range));
        let compared = if selection.sort == Sort::Value { bytes / HASHED_BYTES as u64 } else { 0 };
        let scanned = usize::try_from(keys + deleted + compared).unwrap_or(usize::MAX).min(max_keys);
        let Some(revision) = selection.revision.filter(|revision| *revision < self.revision) else {
            return scanned;
        };
        // A complete List rewinds each key for the count, and again for the page.
        let weight =
            if selection.is_complete && !selection.count_only { 2 * REWIND_WORK } else { REWIND_WORK };
        let changed =
            self.changed_since(revision, &selection.range).take((max_keys - scanned).div_ceil(weight));
        scanned.saturating_add(weight * changed.count()).min(max_keys)
    }

    /// Returns the cost at which a large transaction is refused. All nodes must agree about it.
    pub(super) fn large_work_limit(&self) -> usize {
        let all = KeyRange::default();
        let Usage { keys, bytes } = self.usage(&all);
        let scan = keys + self.tombstones_in(&all) + bytes / HASHED_BYTES as u64;
        usize::try_from(LARGE_BASE_WORK + LARGE_SCANS * scan).unwrap_or(usize::MAX)
    }

    /// Returns the cost of a command if each changed key costs `change_work`. Counting may stop at `max_work`.
    fn command_work(&self, command: &Command, max_work: usize, change_work: usize) -> usize {
        let max_changes = max_work.div_ceil(change_work);
        match command {
            // A compaction also scans the stored responses.
            Command::Compact { .. } if self.requests.len() >= max_work => max_work,
            // A lower capacity may expire most request records.
            Command::Publish(publication)
                if publication.capacity.nominal_bytes != self.capacity().nominal_bytes =>
            {
                change_work * self.requests.len()
            }
            Command::CompactTombstones { through } => {
                change_work * self.tombstones.count_until(*through.min(&self.history.floor()), max_changes)
            }
            // Assume that the command evicts the whole history, or counts it again.
            Command::Compact { .. }
            | Command::EvictHistory { .. }
            | Command::LimitHistory { .. }
            | Command::Upgrade { .. } => {
                let changesets =
                    self.history.all_after(Revision::new(0)).take(max_changes.min(MAX_COUNTED_REVISIONS));
                change_work * changesets.map(|(_, changeset)| changeset.len()).sum::<usize>()
            }
            Command::Bump { ages_keys, .. } => usize::from(*ages_keys) * change_work * self.leases.len(),
            Command::Access(_) => self.auth_change_work(),
            Command::Revoke { lease, .. } => change_work * self.leases.count_keys(*lease),
            Command::Txn(txn) => self.txn_work(txn, max_work, change_work),
            Command::Authenticated(_, command)
            | Command::Idempotent(_, command)
            | Command::Annotated(_, command) => self.command_work(command, max_work, change_work),
            Command::Noop
            | Command::ExpireRequests { .. }
            | Command::Set { .. }
            | Command::Delete { .. }
            | Command::Publish(_)
            | Command::Grant { .. }
            | Command::Checkpoint(_) => 0,
        }
    }

    /// Like [`Self::command_work`]. Counts both branches, because evaluating the comparisons may be the most expensive
    /// part.
    fn txn_work(&self, txn: &Txn, max_work: usize, change_work: usize) -> usize {
        let count = |range: &KeyRange, max_keys: usize| self.count_in(range).min(max_keys);
        let mut touched = 0;
        for compare in &txn.compare {
            // Comparing large values costs more than scanning a key.
            let weight = 1 + compare.size_bytes() / COMPARED_BYTES;
            let keys = match &compare.keys {
                CompareTarget::Key(_) => 1,
                CompareTarget::Range(range) => count(range, max_work / weight + 1),
            };
            touched += weight * keys;
            if touched >= max_work {
                return touched;
            }
        }
        for operation in txn.success.iter().chain(&txn.failure) {
            touched += match operation {
                Op::DeleteRange { range, .. } => change_work * count(range, max_work),
                // Counting the changes since that revision would take as long as the List.
                Op::List(selection) if selection.revision.is_some() => {
                    let keys =
                        count(&selection.range, max_work) + self.tombstones_in(&selection.range) as usize;
                    let compared =
                        if selection.sort == Sort::Value { self.usage(&selection.range).bytes } else { 0 };
                    (1 + 2 * REWIND_WORK) * keys + compared as usize / HASHED_BYTES
                }
                Op::List(selection) if selection.is_search() => self.search_work(selection, max_work),
                Op::List(selection) => count(&selection.range, selection.limit as usize + 1),
                Op::Set { key, value, .. } => {
                    let kept = || self.get(key).map_or(0, |stored| stored.value().len());
                    change_work + value.as_ref().map_or_else(kept, Bytes::len) / HASHED_BYTES
                }
                Op::Delete { key, .. } | Op::Get { key } => {
                    change_work + self.get(key).map_or(0, |stored| stored.value().len()) / HASHED_BYTES
                }
                Op::Txn(inner) => self.txn_work(inner, max_work, change_work),
            };
            if touched >= max_work {
                return touched;
            }
        }
        touched
    }
}
