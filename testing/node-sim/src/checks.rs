//! The safety invariants, checked against a global view of the cluster.
//!
//! - Each term has at most one leader, and that leader does not lead the term again after a restart.
//! - Entries with the same index and term are equal, and so are all entries before them (Log Matching, §5.3).
//! - All nodes commit the same entry at an index (State Machine Safety, §5.4.3). The entry is durable on a majority of
//!   the voters when first reported committed, and is in the log of every later leader (Leader Completeness, §5.4).
//! - A leader counts replicas only for entries of its own term. Committing one commits all entries before it (§5.4.2).
//! - No entry at or below a node's commit index is overwritten.
//! - The commit and applied indexes never decrease while a node runs; equal applied indexes have equal state hashes.
//! - A node's persisted index is really durable. So is a leader's match index for a peer, unless the peer has moved on
//!   to a later term.
//! - The messages and bytes in flight to a peer stay within the limits.
//! - For outbound messages, see [`leaving`]; for membership configurations, see [`configurations`].
//!
//! Each check looks only at what is new, so a run does not become slower as its log grows.

pub(super) mod configurations;
mod leaving;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::fmt::Display;

use super::clients::Clients;
use super::disk::Disk;
use super::ledger::Image;
use super::model::Model;
use super::past::Reader;
use super::scenario::Scenario;
use super::world::Machine;
use super::{Violation, ensure};
use lograft_fuzz_helpers::chance::Chance;
use lograft_kv::{Command, KeyRange, Store};
use lograft_node::{Node, SnapshotOrder};
use lograft_raft::NoTerm;
use lograft_storage::snapshot::SnapshotHeader;
use lograft_types::{Entry, EntryId, EntryKind, LogIndex, Member, Membership, NodeId, Term};

use configurations::Configurations;
pub(super) use leaving::{Named, Outgoing};

/// A committed entry.
#[derive(Debug)]
struct Committed {
    entry: Entry,
    /// The term in which it was first reported committed.
    reported_in: Term,
}

/// The state that a node last reported since it started.
#[derive(Clone, Debug, Default)]
struct LastSeen {
    commit: LogIndex,
    applied: LogIndex,
    led: Option<Term>,
    /// The last entry of the node's log.
    last: EntryId,
    /// On a leader: the match index of each node.
    matched: BTreeMap<NodeId, LogIndex>,
}

/// An entry that some node has written to its log.
#[derive(Debug)]
struct Written {
    entry: Entry,
    /// The term of the preceding entry.
    before: Term,
    /// The configuration entry in force at this entry; the origin for the initial configuration.
    configuration: EntryId,
}

/// The limits on messages and bytes in flight to one peer.
#[derive(Debug)]
struct Bounds {
    messages: usize,
    /// Another message may be sent while fewer bytes of entries than this are in flight.
    bytes: usize,
    message_entries: usize,
    /// The maximum bytes of entries in one message, unless it holds a single entry.
    message_bytes: usize,
    /// The largest entry so far.
    entry_bytes: usize,
}

/// The disks of all machines, by node id.
type Disks<'a> = BTreeMap<NodeId, &'a Disk>;

#[derive(Debug)]
pub(super) struct Checks {
    /// The leader of each term, and the generation (restart count) of its process.
    leaders: BTreeMap<Term, (NodeId, u64)>,
    written: BTreeMap<EntryId, Written>,
    configurations: Configurations,
    /// The committed entries, starting at index 1.
    committed: Vec<Committed>,
    /// State hashes by applied index.
    hashes: BTreeMap<LogIndex, u128>,
    /// Snapshot headers by last included index. All nodes must write the same header for an index.
    files: BTreeMap<LogIndex, SnapshotHeader>,
    last_seen: BTreeMap<NodeId, LastSeen>,
    bounds: Bounds,
    /// The number of keys that clients write.
    keys: u64,
    pub(super) model: Model,
}

impl Checks {
    pub(super) fn new(scenario: &Scenario, first_members: &[Member]) -> Self {
        let bounds = Bounds {
            messages: scenario.max_inflight_messages,
            bytes: scenario.max_inflight_bytes,
            message_entries: scenario.max_append_entries,
            message_bytes: scenario.max_append_bytes,
            entry_bytes: 0,
        };
        Self {
            leaders: BTreeMap::new(),
            written: BTreeMap::new(),
            configurations: Configurations::new(first_members),
            committed: Vec::new(),
            hashes: BTreeMap::new(),
            files: BTreeMap::new(),
            last_seen: BTreeMap::new(),
            bounds,
            keys: scenario.keys,
            model: Model::new(),
        }
    }

    /// Checks a snapshot that a node is about to write. It must equal every other node's snapshot at this index, and
    /// match the committed entries.
    pub(super) fn snapshot(&mut self, order: &SnapshotOrder) -> Result<(), Violation> {
        let header = &order.header;
        let known = self.files.entry(header.last.index).or_insert_with(|| header.clone());
        ensure!(known == header, "snapshot header {header:?} differs from another node's: {known:?}");
        let term = usize::try_from(header.last.index.get() - 1).ok().and_then(|pos| self.committed.get(pos));
        ensure!(
            term.is_some_and(|committed| committed.entry.id == header.last),
            "a snapshot covers {}, which is not committed",
            header.last
        );
        let membership = self.configuration_at(header.last)?;
        ensure!(
            header.configuration == *membership,
            "the snapshot up to {} has membership {:?}, expected {membership:?}",
            header.last,
            header.configuration
        );
        let keys = self.model.keys_at(header.revision);
        ensure!(keys == header.keys, "the snapshot has {} keys, expected {keys}", header.keys);
        Ok(())
    }

    /// Checks a store's contents and history against the committed entries. `whose` names the store in the error.
    pub(super) fn map(&self, whose: impl Display, store: &Store) -> Result<(), Violation> {
        let revision = store.revision();
        let all: Vec<_> = store.range(&KeyRange::default()).collect();
        let differs =
            all.iter().find(|(key, stored)| self.model.get(key, revision) != Some(&stored.to_versioned()));
        ensure!(differs.is_none(), "{whose} holds the wrong item at {revision}: {differs:?}");
        let keys = self.model.keys_at(revision);
        ensure!(all.len() as u64 == keys, "{whose} has {} keys at {revision}, not {keys}", all.len());
        let chance = &mut Chance::new(store.applied().get(), 13);
        let mut reader = Reader { store, model: &self.model, chance, keys: self.keys };
        reader.check_all().map_err(|violation| Violation::new(format!("{whose}: {violation}")))
    }

    /// The number of committed entries.
    pub(super) fn committed(&self) -> u64 {
        self.committed.len() as u64
    }

    /// The committed entry at this index.
    pub(super) fn committed_entry(&self, index: LogIndex) -> Option<&Entry> {
        Some(&self.committed.get(usize::try_from(index.prev()?.get()).ok()?)?.entry)
    }

    /// The configuration in force before an entry that was written.
    pub(super) fn configuration_before(&self, id: EntryId) -> &Membership {
        let before = EntryId::new(self.written[&id].before, id.index.prev().unwrap_or_default());
        self.configuration_at(before).expect("the preceding entry was written")
    }

    /// The number of terms that had a leader.
    pub(super) fn terms_led(&self) -> u64 {
        self.leaders.len() as u64
    }

    /// Checks the claim, made to a client, that this node led this term.
    pub(super) fn led(&self, id: NodeId, term: Term) -> Result<(), Violation> {
        let known = self.leaders.get(&term).map(|(id, _)| *id);
        ensure!(known == Some(id), "node {id} was reported as leader of term {term}, but that was {known:?}");
        Ok(())
    }

    /// Records that a node has started in the data directory with this incarnation.
    pub(super) fn record_start(&mut self, node: NodeId, incarnation: u64) {
        self.configurations.record_start(node, incarnation);
        self.last_seen.insert(node, LastSeen::default());
    }

    /// Returns the state that a running node last reported.
    fn seen(&mut self, node: NodeId) -> &mut LastSeen {
        self.last_seen.get_mut(&node).expect("the node has started")
    }

    /// Checks entries that a node is about to write to `log`, from the index of the first one on.
    pub(super) fn writes(&mut self, node: NodeId, log: &Image, entries: &[Entry]) -> Result<(), Violation> {
        let Some(first) = entries.first() else { return Ok(()) };
        let commit = self.seen(node).commit;
        ensure!(first.id.index > commit, "overwrites {} at or below commit index {commit}", first.id);
        let before = first.id.index.prev().and_then(|prev| log.entry(prev)).map_or(log.log_start(), |e| e.id);
        ensure!(Some(before.index) == first.id.index.prev(), "log gap: writes {} after {before}", first.id);
        let mut configuration = self.in_force_at(before)?;
        let mut before = before.term;
        for entry in entries {
            let known = match self.written.entry(entry.id) {
                Occupied(known) => known.into_mut(),
                Vacant(new) => {
                    let configuration = self.configurations.learn(entry, configuration)?;
                    new.insert(Written { entry: entry.clone(), before, configuration })
                }
            };
            ensure!(
                known.entry == *entry && known.before == before,
                "writes {entry:?} after an entry of term {before}, but elsewhere {known:?} was written"
            );
            configuration = known.configuration;
            self.bounds.entry_bytes = self.bounds.entry_bytes.max(entry.payload.len());
            before = entry.id.term;
        }
        Ok(())
    }

    /// Checks a node after its turn. `disks` are those of all nodes.
    pub(super) fn after_turn(
        &mut self,
        &Machine { generation, is_tainted, .. }: &Machine,
        node: &Node,
        disks: &Disks<'_>,
        clients: &mut Clients,
    ) -> Result<(), Violation> {
        let raft = node.raft();
        let id = raft.id();
        let log = disks[&raft.id()].handed_in();
        let seen = self.seen(id);
        ensure!(raft.commit() >= seen.commit, "the commit index decreased from {}", seen.commit);
        ensure!(node.applied() >= seen.applied, "the applied index decreased from {}", seen.applied);
        ensure!(node.applied() <= raft.commit(), "applied an entry that is not committed");
        if raft.is_leader() && seen.led == Some(raft.term()) && raft.commit() > seen.commit {
            let term = raft.term_at(raft.commit()).unwrap_or_default();
            ensure!(
                term == raft.term(),
                "the leader of term {} commits {} of term {term} by counting replicas",
                raft.term(),
                raft.commit()
            );
        }
        let first_new = seen.commit.get() + 1;
        let was_applied = seen.applied;
        let since = seen.last;
        if raft.is_leader() && seen.led != Some(raft.term()) {
            seen.led = Some(raft.term());
            seen.matched.clear();
            self.elected(generation, node, log)?;
        }
        self.check_durability_claims(node, disks)?;
        if raft.commit().get() >= first_new {
            let counted = self.in_force_since(since, log.last())?;
            for index in first_new..=raft.commit().get() {
                let index = LogIndex::new(index);
                self.commit(index, raft.term(), log, &counted, disks, clients)?;
            }
        }
        let hash = node.store().state_hash();
        if node.applied() != was_applied && !is_tainted {
            let known = *self.hashes.entry(node.applied()).or_insert(hash);
            ensure!(known == hash, "the state differs between nodes at applied index {}", node.applied());
        }
        let seen = self.seen(id);
        seen.commit = raft.commit();
        seen.applied = node.applied();
        seen.last = log.last();
        Ok(())
    }

    /// Checks that a node's persisted index and, on a leader, the peers' match indexes are really durable. Also checks
    /// the in-flight limits.
    fn check_durability_claims(&mut self, node: &Node, disks: &Disks<'_>) -> Result<(), Violation> {
        let raft = node.raft();
        // Compacted entries were committed, so look up their terms in the committed history.
        let committed = &self.committed;
        let term_of = |index: LogIndex| {
            let pos = usize::try_from(index.get().checked_sub(1)?).ok()?;
            committed.get(pos).map(|committed| committed.entry.id.term)
        };
        let id_at = |index| {
            let term = raft.term_at(index).ok().or_else(|| term_of(index));
            EntryId::new(term.unwrap_or_default(), index)
        };
        let persisted = id_at(raft.persisted_index());
        ensure!(disks[&raft.id()].durable().has(persisted), "{persisted} is believed durable, but is not");
        if !raft.is_leader() {
            return Ok(());
        }
        let seen = self.last_seen.get_mut(&raft.id()).expect("the node has started");
        for (&id, disk) in disks {
            let Some((matched, _)) = raft.progress(id) else { continue };
            let seen = seen.matched.entry(id).or_default();
            // A peer that has moved on to another leader may have lost entries that it acknowledged to this one.
            if *seen != matched && disk.durable().hard_state.term <= raft.term() {
                let matched = id_at(matched);
                ensure!(
                    disk.may_be_credited_with(matched),
                    "{matched} is believed durable on {id}, but is not"
                );
            }
            *seen = matched;
            let Some((messages, bytes)) = raft.in_flight(id) else { continue };
            let Bounds { message_bytes, entry_bytes, .. } = self.bounds;
            ensure!(messages <= self.bounds.messages, "{messages} messages are in flight to {id}");
            ensure!(
                bytes < self.bounds.bytes + message_bytes.max(entry_bytes),
                "{bytes} bytes are in flight to {id}"
            );
        }
        Ok(())
    }

    fn elected(&mut self, generation: u64, node: &Node, log: &Image) -> Result<(), Violation> {
        let raft = node.raft();
        let elected = (raft.id(), generation);
        let leader = *self.leaders.entry(raft.term()).or_insert(elected);
        ensure!(leader == elected, "a second leader in term {}: the first was {leader:?}", raft.term());
        let committed = log.entry(raft.commit()).map_or(log.log_start(), |entry| entry.id);
        ensure!(
            self.may_campaign(raft.id(), log.last(), committed)?,
            "{} was elected in term {}, but is not a voter",
            raft.id(),
            raft.term()
        );
        for committed in &self.committed {
            let id = committed.entry.id;
            // The leader's snapshot covers the entries before its log start.
            let has = matches!(raft.term_at(id.index), Ok(term) if term == id.term)
                || raft.term_at(id.index) == Err(NoTerm::Compacted);
            ensure!(
                has || committed.reported_in >= raft.term(),
                "the leader of term {} lacks entry {id}, which was committed in term {}",
                raft.term(),
                committed.reported_in
            );
        }
        Ok(())
    }

    /// Checks an entry that a node has committed under one of the `counted` configurations.
    fn commit(
        &mut self,
        index: LogIndex,
        term: Term,
        log: &Image,
        counted: &[EntryId],
        disks: &Disks<'_>,
        clients: &mut Clients,
    ) -> Result<(), Violation> {
        let pos = usize::try_from(index.get() - 1).expect("simulated logs are short");
        let Some(entry) = log.entry(index) else {
            // A snapshot covers only committed entries.
            let is_covered = index <= log.log_start().index && pos < self.committed.len();
            ensure!(is_covered, "{index} is committed, but was never written here");
            return Ok(());
        };
        if let Some(known) = self.committed.get(pos) {
            ensure!(
                known.entry == *entry,
                "committed {entry:?}, but another node committed {:?}",
                known.entry
            );
            return Ok(());
        }
        ensure!(pos == self.committed.len(), "{index} is committed before an entry that precedes it");
        let has_it = |node| {
            let durable = disks.get(&node).map(|disk| disk.durable());
            durable.is_some_and(|durable| {
                durable.entry(index) == Some(entry) || index <= durable.log_start().index
            })
        };
        ensure!(
            self.may_commit(counted, has_it),
            "{entry:?} is committed, but durable only on {:?}",
            disks.keys().filter(|&&node| has_it(node)).collect::<Vec<_>>()
        );
        if entry.kind == EntryKind::Normal {
            let command = Command::decode(&entry.payload)
                .map_err(|error| Violation::new(format!("{entry:?} is not a command: {error}")))?;
            clients.committed(&command)?;
            self.model.apply(index, &command, time_in(&entry.payload));
        }
        if entry.kind == EntryKind::Configuration {
            self.pins_are_valid(entry.id)?;
        }
        self.committed.push(Committed { entry: entry.clone(), reported_in: term });
        Ok(())
    }
}

/// Returns the leader's time in an entry, if it has one.
fn time_in(payload: &[u8]) -> Option<u64> {
    let (_, last_field) = str::from_utf8(payload.split(|byte| *byte == 0).next()?).ok()?.rsplit_once(',')?;
    last_field.strip_prefix(r#""time_ms":"#)?.strip_suffix('}')?.parse().ok()
}
