//! Repairs a data directory from the other members, before its node starts.
//!
//! A node that has lost entries takes no part in Raft: it neither votes nor acknowledges. It asks its peers for an
//! [`Offer`], and makes offers from what it has left, so members that have lost different entries repair each other
//! without a leader. It starts once it has the log that it had, or a snapshot in place of a prefix.
//!
//! The log's summary gives the id of each lost entry, and equal ids mean equal entries (Raft §5.3), so any copy will do.
//! An entry without a copy is dropped only if it is certainly not committed (Alagappan et al., "Protocol-Aware Recovery
//! for Consensus-Based Storage", §3.4):
//!
//! - A peer has committed an entry that conflicts with it, or with an earlier one. A working majority always gets there.
//! - Or no voter leads, and too few voters hold it. The voters of the configuration before the entry decide, because
//!   whichever configuration first commits the entry needs a majority of them.
//!
//! Otherwise the node waits. This module does file I/O, but leaves the network and all timing to its caller.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use lograft_kv::Store;
use lograft_storage::incidents::IndexedHash;
use lograft_storage::snapshot::{self, SnapshotError, SnapshotFile};
use lograft_storage::{Evidence, Log, LogError, LogOptions, LogReader, Os, ReadError, Salvage};
use lograft_types::{Entry, EntryId, EntryKind, Identity, LogIndex, Member, Membership, NodeId, Term};
use tracing::warn;

use crate::event::Event;
use crate::limits::MIB;
use crate::peer::check_payload;
use crate::snapshot_file::{SnapshotInfo, load, verify};

/// The most bytes of entries in an offer. A single larger entry is sent alone.
const MAX_OFFER_BYTES: usize = MIB;

/// What a member has for a node that has lost a range of entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// Intact entries of the member's log within the range, in order.
    pub entries: Vec<Entry>,
    /// The term of the member's entry at the start of the range, intact or not; `None` if its log has none there.
    pub first_term: Option<Term>,
    /// The last entry that the member knows to be committed.
    pub committed: EntryId,
    /// Whether the member is the leader.
    pub leads: bool,
    /// The member's newest snapshot, if that covers the start of the range.
    pub snapshot: Option<SnapshotInfo>,
    /// The members that it knows.
    pub membership: Membership,
}

impl Offer {
    /// Reads the entries in `range` from a running node's log. Returns the event for that node if one is corrupt.
    pub fn read_entries<O: Os>(
        &mut self,
        reader: &LogReader<O>,
        range: RangeInclusive<LogIndex>,
    ) -> Option<Event> {
        let first = *range.start();
        let read =
            |last| if first <= last { reader.read(first, last, MAX_OFFER_BYTES) } else { Ok(Vec::new()) };
        let error = read(*range.end()).map(|entries| self.entries = entries).err()?;
        let index = match error {
            ReadError::Corrupt { index, .. } => index,
            ReadError::Io { .. } => first,
            ReadError::Gone { .. } | ReadError::PastEnd { .. } | ReadError::Replaced { .. } => return None,
        };
        self.entries = read(index.prev()?.max(first)).unwrap_or_default();
        Some(Event::EntryCorrupt { index, reason: error.to_string() })
    }
}

/// Why a repair cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The log cannot be salvaged or rewritten.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A snapshot cannot be read or removed.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// An entry holds an unknown command.
    #[error("entry {0} cannot be applied: {1}")]
    UnknownCommand(EntryId, String),
}

/// A repair in progress. See the [module](self).
#[derive(Debug)]
pub struct Repair<O: Os> {
    os: O,
    dir: PathBuf,
    identity: Identity,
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
}

impl<O: Os> Repair<O> {
    /// Reads what is intact in `dir`, and changes nothing. `members` are those of the node's first start, and
    /// `added_index` is the index of the entry that added it.
    ///
    /// # Errors
    /// Fails if the term and the vote are lost, if a newer version wrote a file, or on an I/O error.
    pub fn open(
        os: O,
        dir: &Path,
        identity: Identity,
        members: &[Member],
        added_index: LogIndex,
    ) -> Result<Self, RepairError> {
        let (salvage, first) = (Salvage::read(&os, dir, identity)?, Membership::first(members));
        let mut repair = Self {
            os,
            dir: dir.to_owned(),
            identity,
            salvage,
            snapshot: None,
            initial: (added_index == LogIndex::ZERO).then(|| first.clone()),
            newest: Membership { index: added_index, ..first },
            expected: None,
            was_leaderless: false,
        };
        repair.find_snapshot()?;
        repair.update_newest();
        Ok(repair)
    }

    fn find_snapshot(&mut self) -> Result<(), SnapshotError> {
        let newest =
            snapshot::open_newest(&self.os, &self.dir, self.identity.cluster, |file| verify(file, 1))?;
        if let Some(error) = newest.refused.into_iter().find(|error| !error.is_corruption()) {
            return Err(error);
        }
        self.snapshot = None;
        newest.found.into_iter().for_each(|(file, ())| self.use_snapshot(file));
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
        for index in snapshot::list(&self.os, &self.dir)?.into_iter().rev().filter(|index| *index >= first) {
            let path = snapshot::snapshot_path(&self.dir, index);
            let moved = Evidence::Snapshot.quarantine(&self.os, &self.dir, &path);
            moved.map_err(|source| SnapshotError::Io { action: "remove", path, source })?;
        }
        if self.base().index >= first { self.find_snapshot() } else { Ok(()) }
    }

    /// The newest intact snapshot.
    pub const fn snapshot(&self) -> Option<&SnapshotFile<O>> {
        self.snapshot.as_ref()
    }

    /// Continues from a newer snapshot, which must be verified. [`Self::finish`] needs it in the node's directory.
    pub fn use_snapshot(&mut self, file: SnapshotFile<O>) {
        self.drop_conflicts_with(file.header().last);
        self.snapshot = Some(file);
    }

    fn base(&self) -> EntryId {
        self.snapshot.as_ref().map_or(EntryId::ORIGIN, |file| file.header().last)
    }

    /// The last entry of the log, intact or not.
    pub fn last(&self) -> EntryId {
        let summary = &self.salvage.summary;
        summary.id_at(summary.last_index).filter(|last| last.index > self.base().index).unwrap_or(self.base())
    }

    /// The last entry that the node knows to be committed.
    pub fn committed(&self) -> EntryId {
        let summary = &self.salvage.summary;
        summary.id_at(summary.committed).unwrap_or_default().max(self.base())
    }

    /// The ranges of the entries that the node needs and lacks, in order.
    pub fn missing(&self) -> impl Iterator<Item = RangeInclusive<LogIndex>> {
        let (mut next, end) = (self.base().index.next(), self.salvage.summary.last_index.next());
        let intact = self.salvage.entries.range(next..).map(|(index, _)| *index);
        intact.chain([end]).filter_map(move |index| {
            let first = std::mem::replace(&mut next, index.next());
            (first < index).then_some(first..=index.prev()?)
        })
    }

    /// The last configuration before `index` that is intact.
    fn membership_before(&self, index: LogIndex) -> Option<Membership> {
        let entries =
            self.salvage.entries.range(..index).rev().take_while(|(index, _)| **index > self.base().index);
        let mut configurations =
            entries.map(|(_, entry)| entry).filter(|entry| entry.kind == EntryKind::Configuration);
        let in_log = configurations.find_map(|entry| Membership::decode(&entry.payload).ok());
        in_log.or_else(|| {
            self.snapshot.as_ref().map(|file| &file.header().configuration).or(self.initial.as_ref()).cloned()
        })
    }

    fn update_newest(&mut self) {
        if let Some(last) =
            self.membership_before(self.last().index.next()).filter(|last| last.index > self.newest.index)
        {
            self.newest = last;
        }
    }

    /// The members, including this node: those of the newest configuration, and those that may have to decide on a lost
    /// entry.
    pub fn members(&self) -> Vec<Member> {
        let first = self.missing().next().map(|range| *range.start());
        let deciding = first
            .filter(|first| *first > self.committed().index)
            .and_then(|first| self.membership_before(first));
        let members = deciding.iter().chain([&self.newest]).flat_map(|membership| &membership.members);
        let members = members.map(|member| {
            (
                member.id,
                Member { id: member.id, name: member.name.clone(), peer_urls: member.peer_urls.clone() },
            )
        });
        members.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// What this node has for a peer that lacks `range`, which must not be empty.
    pub fn offer(&self, range: RangeInclusive<LogIndex>) -> Offer {
        let (first, mut size_bytes) = (*range.start(), 0);
        let entries = self.salvage.entries.range(range).map(|(_, entry)| entry).take_while(|entry| {
            let is_first = size_bytes == 0;
            size_bytes += crate::cache::weight(entry);
            is_first || size_bytes <= MAX_OFFER_BYTES
        });
        let snapshot =
            self.snapshot.as_ref().filter(|_| self.expected.is_none() && self.base().index >= first);
        Offer {
            entries: entries.cloned().collect(),
            first_term: self.salvage.summary.id_at(first).map(|id| id.term),
            committed: self.committed(),
            leads: false,
            snapshot: snapshot.map(SnapshotInfo::from),
            membership: self.newest.clone(),
        }
    }

    /// Takes the entries of a peer's offer. Returns whether fewer entries are missing now.
    pub fn accept(&mut self, offer: &Offer) -> bool {
        let before = self.missing().next();
        if offer.membership.index > self.newest.index {
            self.newest = offer.membership.clone();
        }
        self.drop_conflicts_with(offer.committed);
        // Two logs that share an entry share all earlier ones (Raft §5.3).
        let shared = offer.entries.iter().rfind(|entry| self.salvage.summary.has_held(entry.id));
        for entry in offer.entries.iter().filter(|entry| check_payload(entry).is_ok()) {
            let is_committed = entry.id.index <= offer.committed.index;
            if is_committed {
                self.drop_conflicts_with(entry.id);
            }
            let summary = &self.salvage.summary;
            if entry.id.index <= summary.last_index
                && (is_committed || shared.is_some_and(|shared| entry.id.index <= shared.id.index))
            {
                self.salvage.entries.entry(entry.id.index).or_insert_with(|| entry.clone());
            }
        }
        self.missing().next() != before
    }

    /// Drops the entry that a committed one has replaced, if any, and all later ones (Raft §5.3).
    fn drop_conflicts_with(&mut self, committed: EntryId) {
        let summary = &self.salvage.summary;
        if committed.index > summary.committed
            && summary.id_at(committed.index).is_some_and(|own| own != committed)
        {
            self.salvage.truncate(committed.index);
        }
    }

    /// Ends a round in which no peer could supply the first missing entry. Drops it, and all later entries, if `offers`
    /// prove that it is not committed. Returns whether it did.
    pub fn drop_uncommitted(&mut self, offers: &BTreeMap<NodeId, Offer>) -> bool {
        let Some(lost) = self.missing().next().and_then(|range| self.salvage.summary.id_at(*range.start()))
        else {
            return false;
        };
        let Some(Membership { voters, outgoing, .. }) = self.membership_before(lost.index) else {
            return false;
        };
        let is_leaderless = voters
            .iter()
            .chain(&outgoing)
            .all(|voter| *voter == self.identity.node || offers.contains_key(voter))
            && offers.values().all(|offer| !offer.leads);
        // Offers are not simultaneous. But after a whole round without a leader, none is left that could count this
        // node's acknowledgement, so a voter that lacks the entry now has not helped to commit it and never will.
        let is_final = std::mem::replace(&mut self.was_leaderless, is_leaderless) && is_leaderless;
        let lacks = |offer: &Offer| offer.committed.index < lost.index && offer.first_term != Some(lost.term);
        let holders = voters.iter().filter(|voter| !offers.get(voter).is_some_and(lacks)).count();
        let is_uncommitted = is_final && 2 * holders <= voters.len() && lost.index > self.committed().index;
        if is_uncommitted {
            warn!(entry = %lost, "dropping a corrupt entry and all later ones: they were never committed");
            self.salvage.truncate(lost.index);
        }
        is_uncommitted
    }

    /// Applies the entries to the snapshot, up to `last` or up to the first that is missing. Also returns the last entry
    /// that was applied.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be loaded, or an entry cannot be applied.
    pub fn replay(&self, last: LogIndex) -> Result<(Store, EntryId), RepairError> {
        let mut store = self.snapshot.as_ref().map(|file| load(file, 1)).transpose()?.unwrap_or_default();
        let mut applied = self.base();
        while let Some(Entry { id, kind, payload }) =
            self.salvage.entries.get(&applied.index.next()).filter(|_| applied.index < last)
        {
            match kind {
                EntryKind::Normal => drop(
                    store
                        .apply(id.index, payload)
                        .map_err(|error| RepairError::UnknownCommand(*id, error.to_string()))?,
                ),
                EntryKind::NoOp | EntryKind::Configuration => store.skip(id.index),
            }
            applied = *id;
        }
        Ok((store, applied))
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
        if let Some(IndexedHash { index, hash }) = self.expected.take() {
            // A snapshot after the index has come from a peer. What it covers cannot be checked, and is not needed.
            let is_covered = self.base().index > index;
            if is_covered || self.replay(index)?.0.state_hash() != hash {
                self.salvage.entries = self.salvage.entries.split_off(&index.next());
                if !is_covered {
                    warn!(%index, "this node's files do not produce the majority's state; fetching it from a peer");
                    self.quarantine_snapshots(LogIndex::ZERO)?;
                    return Ok(false);
                }
            }
        }
        // Keep the intact entries before the snapshot, for slow peers and for the older snapshot.
        let mut log_start = self.base();
        while self.salvage.entries.contains_key(&log_start.index)
            && let Some(before) = log_start.index.prev().and_then(|index| self.salvage.summary.id_at(index))
        {
            log_start = before;
        }
        Log::rewrite(&self.os, &self.dir, self.identity, options, &self.salvage, log_start)?;
        Ok(true)
    }
}
