//! Repairs a data directory from the other members, before its node starts.
//!
//! A node that has lost entries takes no part in Raft: it neither votes nor acknowledges. It asks its peers for an
//! [`Offer`], and makes offers from what it has left, so members that have lost different entries repair each other
//! without a leader. It starts once it has the log that it had, or a snapshot in place of a prefix.
//!
//! The log's summary gives the id of each lost entry, and equal ids mean equal entries (Raft §5.3), so any copy will
//! do. An entry without a copy is dropped only if it is certainly not committed (Alagappan et al., "Protocol-Aware
//! Recovery for Consensus-Based Storage", §3.4):
//!
//! - A peer has committed an entry that conflicts with it, or with an earlier one. A working majority always gets
//!   there.
//! - Or no voter leads, and too few voters hold it. The voters of the configuration before the entry decide, because
//!   whichever configuration first commits the entry needs a majority of them.
//!
//! Otherwise the node waits. This module does file I/O, but has no network and no clock. [`RepairRounds`]
//! decides whom to ask.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeInclusive};
use std::path::{Path, PathBuf};

use lograft_kv::{Rebuild, RebuildError, StateMemory, Store};
use lograft_storage::incidents::IndexedHash;
use lograft_storage::snapshot::{self, SnapshotError, SnapshotFile};
use lograft_storage::{Evidence, Log, LogError, LogOptions, LogOutline, Os, Salvage};
use lograft_types::{
    ClusterIdentity, Entry, EntryId, EntryKind, Identity, LogIndex, Member, Membership, NodeId,
};
use tracing::warn;

use crate::peers::log_history::AnnouncedLog;
use crate::peers::messages::check_payload;
use crate::snapshots::file::{LoadError, LoadLimit, SnapshotInfo, load_rebuilding, verify};
use crate::space::budget::{OutOfMemory, grown_state};

mod offer;
mod rounds;
mod verdict;

pub use offer::Offer;
pub use rounds::{NoOffer, RepairRounds, RepairStep, Round};

use offer::MAX_OFFER_BYTES;
use verdict::{Verdict, judge};

/// A replay measures the memory after this many bytes of entries. Small ones add several times their size to the state.
const MEASURE_INTERVAL_BYTES: usize = 256 << 10;

/// Why a repair cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The log cannot be salvaged or rewritten.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A snapshot cannot be read or removed.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// An entry holds a command that this version cannot apply.
    #[error("entry {0} cannot be applied: {1}")]
    UnknownCommand(EntryId, String),
    /// The state does not fit into the memory limit.
    #[error(transparent)]
    OutOfMemory(OutOfMemory),
}

impl From<LoadError> for RepairError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Snapshot(error) => Self::Snapshot(error),
            LoadError::OutOfMemory(error) => Self::OutOfMemory(error),
        }
    }
}

/// A repair in progress. See the [module](self).
///
/// # Invariants
/// - The term and the vote are those that the node has last made durable.
/// - No entry that the node knows to be committed is dropped, unless a snapshot or a copy must take its place.
/// - A copy fills a gap: it has the id that the summary gives for its index, and never extends the log.
/// - The log on disk does not change until every entry after the snapshot is present.
#[derive(Debug)]
pub struct Repair<O: Os> {
    os: O,
    dir: PathBuf,
    identity: Identity,
    /// The index of the entry that added the node; 0 for an initial member.
    added_index: LogIndex,
    salvage: Salvage,
    /// The newest intact snapshot.
    snapshot: Option<SnapshotFile<O>>,
    /// The cluster's initial configuration; `None` on a node that joined later.
    initial: Option<Membership>,
    /// The newest configuration that the node has seen.
    newest: Membership,
    /// After a divergence: the majority's hash, until the node's own files have been checked against it.
    expected: Option<IndexedHash>,
    /// Whether all voters answered the previous round, and none was the leader.
    was_leaderless: bool,
    limit: LoadLimit,
}

impl<O: Os> Repair<O> {
    /// Reads what is intact in `dir`, and changes nothing. `members` are those of the node's first start, and
    /// `added_index` is the index of the entry that added it.
    ///
    /// # Errors
    /// Fails if the vote or the entries' ids are unknown, if a newer version wrote a file, or on an I/O error.
    pub fn open(
        os: O,
        dir: &Path,
        identity: Identity,
        members: &[Member],
        added_index: LogIndex,
    ) -> Result<Self, RepairError> {
        let salvage = Salvage::read(&os, dir, identity)?;
        Self::with_salvage(os, dir, identity, members, added_index, salvage)
    }

    /// Like [`Self::open`], with a log that the caller has read.
    ///
    /// # Errors
    /// Fails if a newer version wrote a snapshot, or on an I/O error.
    pub fn with_salvage(
        os: O,
        dir: &Path,
        identity: Identity,
        members: &[Member],
        added_index: LogIndex,
        salvage: Salvage,
    ) -> Result<Self, RepairError> {
        let first = Membership::first(members);
        let initial = if added_index == LogIndex::ZERO { Some(first.clone()) } else { None };

        let mut repair = Self {
            os,
            dir: dir.to_owned(),
            identity,
            added_index,
            salvage,
            snapshot: None,
            initial,
            newest: Membership { index: added_index, ..first },
            expected: None,
            was_leaderless: false,
            limit: LoadLimit::default(),
        };
        repair.find_snapshot()?;
        repair.update_newest();
        Ok(repair)
    }

    /// Limits the memory for a [replay](Self::replay).
    #[must_use]
    pub fn within(self, limit: LoadLimit) -> Self {
        Self { limit, ..self }
    }

    fn find_snapshot(&mut self) -> Result<(), SnapshotError> {
        let newest =
            snapshot::open_newest(&self.os, &self.dir, self.identity.cluster, |file| verify(file, 1))?;
        if let Some(error) = newest.refused.into_iter().find(|error| !error.is_corruption()) {
            return Err(error);
        }
        self.snapshot = None;
        if let Some((file, ())) = newest.found {
            self.use_snapshot(file);
        }
        Ok(())
    }

    /// Requires the repaired state to have the majority's hash. Quarantines the snapshots that were taken since.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn expect(&mut self, expected: IndexedHash) -> Result<(), RepairError> {
        self.expected = Some(expected);
        Ok(self.quarantine_snapshots(expected.index)?)
    }

    fn quarantine_snapshots(&mut self, first: LogIndex) -> Result<(), SnapshotError> {
        let indexes = snapshot::list(&self.os, &self.dir)?;
        for index in indexes.into_iter().rev().filter(|index| *index >= first) {
            let path = snapshot::snapshot_path(&self.dir, index);
            let moved = Evidence::Snapshot.quarantine(&self.os, &self.dir, &path);
            moved.map_err(|source| SnapshotError::Io { action: "remove", path, source })?;
        }
        if self.base().index >= first {
            self.find_snapshot()?;
        }
        Ok(())
    }

    /// The newest intact snapshot.
    pub const fn snapshot(&self) -> Option<&SnapshotFile<O>> {
        self.snapshot.as_ref()
    }

    /// Continues from a newer snapshot, which must be verified. [`Self::finish`] needs it in the node's directory.
    pub fn use_snapshot(&mut self, file: SnapshotFile<O>) {
        self.drop_conflicts_with(file.header().last);
        self.snapshot = Some(file);
        self.update_newest();
    }

    /// The last entry that the snapshot covers.
    fn base(&self) -> EntryId {
        self.snapshot.as_ref().map_or(EntryId::ORIGIN, |file| file.header().last)
    }

    /// The last entry of the log, intact or not.
    pub fn last(&self) -> EntryId {
        let summary = &self.salvage.summary;
        match summary.id_at(summary.last_index) {
            Some(last) if last.index > self.base().index => last,
            Some(_) | None => self.base(),
        }
    }

    /// The last entry that the node knows to be committed.
    pub fn committed(&self) -> EntryId {
        let summary = &self.salvage.summary;
        summary.id_at(summary.committed).unwrap_or_default().max(self.base())
    }

    /// The last entry before the first missing one.
    pub fn last_intact(&self) -> EntryId {
        let mut last = self.base();
        while let Some(end) = self.salvage.entries.end_of_run(last.index.next()) {
            last = end;
        }
        last
    }

    /// Describes the snapshot and the intact entries after it. Reads all those entries.
    pub fn announced_log(&self) -> AnnouncedLog {
        let mut outline = LogOutline::after(self.base());
        if let Some(file) = &self.snapshot {
            outline.prepend(&file.header().outline);
        }
        for entry in self.salvage.entries.read_after(self.base().index).flatten() {
            outline.put(entry.id, entry.kind, &entry.payload);
        }
        AnnouncedLog { outline, committed: self.committed(), term: self.salvage.summary.hard_state.term }
    }

    /// The ranges of the entries that the node needs and lacks, in order.
    pub fn missing(&self) -> impl Iterator<Item = RangeInclusive<LogIndex>> {
        let mut next = self.base().index.next();
        let intact = self.salvage.entries.present_from(next).map(RangeInclusive::into_inner);
        let end = self.salvage.summary.last_index.next();
        intact.chain([(end, end)]).filter_map(move |(first, last)| {
            let gap = next..=first.prev()?;
            next = last.next();
            if gap.is_empty() { None } else { Some(gap) }
        })
    }

    /// The last configuration before `index` that is intact.
    fn membership_before(&self, index: LogIndex) -> Option<Membership> {
        for entry in self.salvage.entries.configurations_before(index) {
            if entry.id.index <= self.base().index {
                break;
            }
            if let Ok(membership) = Membership::decode(&entry.payload) {
                return Some(membership);
            }
        }
        match &self.snapshot {
            Some(file) => Some(file.header().configuration.clone()),
            None => self.initial.clone(),
        }
    }

    /// The last intact configuration that is known to be committed; `None` if a node that has joined has none.
    pub fn committed_membership(&self) -> Option<Membership> {
        self.membership_before(self.committed().index.next())
    }

    /// The newest configuration that is known, which may not be committed.
    pub const fn newest_membership(&self) -> &Membership {
        &self.newest
    }

    /// Adds what the log records to the identity from the node's metadata.
    pub fn identify(&self, cluster: ClusterIdentity) -> ClusterIdentity {
        match self.committed_membership() {
            Some(committed) => cluster.with_configuration(&committed),
            None => cluster,
        }
    }

    fn update_newest(&mut self) {
        if let Some(last) = self.membership_before(self.last().index.next()) {
            self.learn(&last);
        }
    }

    fn learn(&mut self, membership: &Membership) {
        if membership.index > self.newest.index {
            self.newest = membership.clone();
        }
    }

    /// The index of the first missing entry, unless that entry is known to be committed.
    fn first_undecided(&self) -> Option<LogIndex> {
        let first = *self.missing().next()?.start();
        (first > self.committed().index).then_some(first)
    }

    /// The configuration that decides on the first missing entry. It is certain, because all earlier entries are
    /// intact.
    fn deciding(&self) -> Option<Membership> {
        self.membership_before(self.first_undecided()?)
    }

    /// The members, including this node: those of the newest configuration, and those that may have to decide on a lost
    /// entry.
    pub fn members(&self) -> Vec<Member> {
        let deciding = self.deciding();
        let mut members = BTreeMap::new();
        for membership in deciding.iter().chain([&self.newest]) {
            for listed in &membership.members {
                members.insert(listed.id, listed.contact());
            }
        }
        members.into_values().collect()
    }

    /// What this node has for a peer that lacks `range`, which must not be empty.
    pub fn offer(&self, range: RangeInclusive<LogIndex>) -> Offer {
        let first = *range.start();
        let mut entries = Vec::new();
        let mut size_bytes = 0;
        // An entry that is no longer intact is left out, like any other lost one.
        for entry in self.salvage.entries.read(range).flatten() {
            size_bytes += crate::cache::weight(&entry);
            if size_bytes > MAX_OFFER_BYTES && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }

        // After a divergence, the snapshot may hold the wrong state.
        let offers_snapshot = self.expected.is_none() && self.base().index >= first;
        Offer {
            entries,
            first_term: self.salvage.summary.id_at(first).map(|id| id.term),
            committed: self.committed(),
            leads: false,
            snapshot: if offers_snapshot { self.snapshot().map(SnapshotInfo::from) } else { None },
            membership: self.newest.clone(),
        }
    }

    /// Takes the entries of a peer's offer. Returns whether the first missing range has changed.
    pub fn accept(&mut self, offer: &Offer) -> bool {
        let before = self.missing().next();
        self.learn(&offer.membership);
        self.drop_conflicts_with(offer.committed);

        // Two logs that share an entry share all earlier ones (Raft §5.3).
        let last_shared = offer.entries.iter().rfind(|entry| self.salvage.summary.has_held(entry.id));
        for entry in offer.entries.iter().filter(|entry| check_payload(entry).is_ok()) {
            let is_committed = entry.id.index <= offer.committed.index;
            let is_shared = last_shared.is_some_and(|shared| entry.id.index <= shared.id.index);
            if is_committed {
                self.drop_conflicts_with(entry.id);
            }
            if is_committed || is_shared {
                self.fill(entry);
            }
        }
        self.update_newest();
        self.missing().next() != before
    }

    /// Takes a copy of an entry, if the log has a gap for it. A copy that contradicts the summary is of another
    /// history.
    fn fill(&mut self, copy: &Entry) {
        let summary = &self.salvage.summary;
        let contradicts = summary.id_at(copy.id.index).is_some_and(|own| own != copy.id);
        if copy.id.index <= summary.last_index
            && !contradicts
            && !self.salvage.entries.contains(copy.id.index)
        {
            self.salvage.entries.insert(copy.clone());
        }
    }

    /// Drops the entry that a committed one has replaced, if any, and all later ones (Raft §5.3).
    fn drop_conflicts_with(&mut self, committed: EntryId) {
        let summary = &self.salvage.summary;
        let conflicts = summary.id_at(committed.index).is_some_and(|own| own != committed);
        if conflicts && committed.index > summary.committed {
            self.drop_from(committed.index);
        }
    }

    fn drop_from(&mut self, first: LogIndex) {
        assert!(first > self.salvage.summary.committed, "a repair must not drop a committed entry");
        self.salvage.truncate(first);
    }

    /// Ends a round in which no peer could supply the first missing entry. Drops it, and all later entries, if `offers`
    /// prove that it is not committed. Returns whether it did.
    fn drop_uncommitted(&mut self, offers: &BTreeMap<NodeId, Offer>) -> bool {
        let Some(index) = self.first_undecided() else { return false };
        let Some(lost) = self.salvage.summary.id_at(index) else { return false };
        let Some(deciding) = self.deciding() else { return false };

        // Offers are not simultaneous. But after a whole round without a leader, none is left that could count this
        // node's acknowledgement, so a voter that lacks the entry now has not helped to commit it and never will.
        let verdict = judge(lost, self.identity.node, &deciding, offers);
        let is_uncommitted = verdict == Verdict::LacksMajority && self.was_leaderless;
        self.was_leaderless = verdict != Verdict::MayHaveLeader;

        if is_uncommitted {
            warn!(entry = %lost, "dropping a corrupt entry and all later ones: they were never committed");
            self.drop_from(lost.index);
        }
        is_uncommitted
    }

    /// Applies the entries to the snapshot, up to `last` or up to the first that is missing. Also returns the last
    /// entry that was applied.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be loaded, an entry cannot be read or applied, or the state does not fit.
    pub fn replay(&self, last: LogIndex) -> Result<(Store, EntryId), RepairError> {
        self.replay_rebuilding(last, &mut Rebuild::default())
    }

    /// Like [`Self::replay`], but lets `rebuild` evict history.
    ///
    /// # Errors
    /// Fails like [`Self::replay`].
    pub fn replay_rebuilding(
        &self,
        last: LogIndex,
        rebuild: &mut Rebuild,
    ) -> Result<(Store, EntryId), RepairError> {
        let LoadLimit { budget, has_memory } = self.limit;
        let mut store = match &self.snapshot {
            Some(file) => load_rebuilding(file, 1, self.limit, rebuild, &|_, _| ControlFlow::Continue(()))?,
            None => Store::default(),
        };
        let mut applied = self.base();
        let last = last.min(self.last_intact().index);
        let mut unmeasured_bytes = 0;
        for entry in self.salvage.entries.read(applied.index.next()..=last) {
            let entry = entry?;
            unmeasured_bytes += crate::cache::weight(&entry);
            if unmeasured_bytes >= MEASURE_INTERVAL_BYTES {
                unmeasured_bytes = 0;
                if !has_memory(budget) {
                    let state = self.grown(&store, rebuild.essential(store.memory()))?;
                    return Err(RepairError::OutOfMemory(budget.exhausted_by(state)));
                }
            }

            if self.salvage.has_early_levels
                && (applied == self.base() || entry.kind == EntryKind::Configuration)
            {
                let configuration = self.membership_before(entry.id.index.next());
                store.set_early_level(Some(
                    configuration.map_or(0, |configuration| configuration.feature_level),
                ));
            }
            match rebuild.apply(&mut store, &entry) {
                Ok(()) => applied = entry.id,
                Err(RebuildError::Apply(error)) => {
                    return Err(RepairError::UnknownCommand(entry.id, error.to_string()));
                }
                Err(RebuildError::NeedsHistory) => {
                    let state = self.grown(&store, rebuild.original(store.memory()))?;
                    return Err(RepairError::OutOfMemory(budget.exhausted_by(state)));
                }
            }
        }

        store.set_early_level(None);

        // The history is not given up for data that needs a higher limit anyway.
        if rebuild.has_evicted() && store.memory().data_bytes > budget.capacity_bytes() {
            return Err(RepairError::OutOfMemory(budget.exceeded_by(rebuild.essential(store.memory()))));
        }
        Ok((store, applied))
    }

    /// Estimates how far the `state` of `store` grows in the rest of the log, all of which a start applies.
    fn grown(&self, store: &Store, state: StateMemory) -> Result<StateMemory, RepairError> {
        let mut entries = 0;
        let mut log_bytes = 0;
        for entry in self.salvage.entries.read_after(store.applied()) {
            entries += 1;
            log_bytes += entry?.payload.len() as u64;
        }
        Ok(grown_state(state, store.capacity(), entries, log_bytes))
    }

    /// Rewrites the log if nothing is missing. Returns whether it did, so that the node can start.
    ///
    /// If the node's own files do not produce the [expected](Self::expect) hash, everything up to that index is missing
    /// from now on.
    ///
    /// # Errors
    /// Fails on an I/O error. The next start repeats the repair.
    pub fn finish(&mut self, options: LogOptions) -> Result<bool, RepairError> {
        if self.missing().next().is_some() {
            return Ok(false);
        }
        if let Some(expected) = self.expected.take() {
            let is_usable = self.discard_diverged(expected)?;
            if !is_usable {
                return Ok(false);
            }
        }

        let log_start = self.log_start();
        let present = self.salvage.entries.present_from(log_start.index.next());
        let kept: u64 = present.map(|range| range.end().get() - range.start().get() + 1).sum();
        assert_eq!(
            log_start.index.get() + kept,
            self.salvage.summary.last_index.max(self.base().index).get(),
            "a repaired log must have every entry up to its last one"
        );
        Log::rewrite(&self.os, &self.dir, self.identity, options, &self.salvage, log_start)?;
        Ok(true)
    }

    /// Discards whatever does not provably lead to the majority's hash. Returns whether the rest still gives a state.
    fn discard_diverged(&mut self, IndexedHash { index, hash }: IndexedHash) -> Result<bool, RepairError> {
        // A snapshot after the index has come from a peer. What it covers cannot be checked, and is not needed.
        if self.base().index > index {
            self.salvage.entries.remove_through(index);
            return Ok(true);
        }
        let (store, _) = self.replay(index)?;
        if store.state_hash() == hash {
            return Ok(true);
        }

        warn!(%index, "this node's files do not produce the majority's state; fetching it from a peer");
        self.salvage.entries.remove_through(index);
        self.quarantine_snapshots(LogIndex::ZERO)?;
        Ok(false)
    }

    /// Where the new log begins. It keeps the intact entries before the snapshot, for slow peers and the older
    /// snapshot.
    fn log_start(&self) -> EntryId {
        let mut log_start = self.base();
        while self.salvage.entries.contains(log_start.index) {
            let before = log_start.index.prev().and_then(|index| self.salvage.summary.id_at(index));
            let Some(before) = before else { break };
            log_start = before;
        }
        log_start
    }
}

#[cfg(test)]
mod tests;
