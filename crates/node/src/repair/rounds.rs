//! The rounds in which a [`Repair`] asks its peers: whom to ask, what to take, and when to stop waiting.
//!
//! A round asks all peers for the first missing range, and ends with the first offer that helps. Otherwise it takes a
//! snapshot, or else tries to prove that the entry was never committed. The server and the simulator carry out the
//! [`RepairStep`]s. Authentication, timeouts and pauses are theirs.
//!
//! The lost entries may have changed the membership, so the intact files can lack members and list removed ones. The
//! node therefore also has the peers that it recorded while it ran, and those that dial it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use lograft_storage::snapshot::SnapshotFile;
use lograft_storage::{LogOptions, Os};
use lograft_types::{ConfiguredMember, LogIndex, MAX_MEMBERS, Member, NodeId};
use tracing::info;

use super::{Offer, Repair, RepairError};

/// The outcome of one round of requests.
#[derive(Debug, PartialEq, Eq)]
pub enum Round {
    /// The log is whole and rewritten.
    Done,
    /// Less is missing than before.
    Progress,
    /// A peer reports that this node is no longer a member.
    Removed,
    /// No peer has supplied the first missing entry.
    Stalled {
        /// The entries that the node lacks.
        missing: Vec<RangeInclusive<LogIndex>>,
        /// The number of peers that have answered, or that the node waits for.
        peers: usize,
        /// The names of those whose request has failed, with the reason.
        failures: BTreeMap<String, String>,
    },
}

/// What the caller of [`RepairRounds`] must do next.
#[derive(Debug, PartialEq, Eq)]
pub enum RepairStep {
    /// Ask these peers for these entries, and then [wait](Self::Wait).
    Ask(Vec<Member>, RangeInclusive<LogIndex>),
    /// Pass the next answer to [`RepairRounds::answered`]. At least one is outstanding.
    Wait,
    /// Download and verify this peer's snapshot, which covers the start of the range. Then call
    /// [`RepairRounds::downloaded`].
    Download(Member, RangeInclusive<LogIndex>),
    /// Call [`RepairRounds::finish`].
    Finish,
    /// The round is over. Discard its outstanding requests.
    End(Round),
}

/// Why a peer has made no offer.
#[derive(Debug)]
pub enum NoOffer {
    /// It reports that this node is no longer a member.
    Removed,
    /// The request has failed for this reason.
    Failed(String),
}

/// Drives a [`Repair`] without a network or a clock.
///
/// # Invariants
/// - All offers of a round answer requests of that round, for the same range.
/// - An entry is dropped for lack of a majority only after every request of the round has ended.
#[derive(Debug)]
pub struct RepairRounds<O: Os> {
    repair: Repair<O>,
    /// The node's peers when it last ran, if it has recorded them.
    recorded: Option<Vec<Member>>,
    /// The authenticated nodes that have dialed this one, with the URLs that they announce.
    callers: BTreeMap<NodeId, Member>,
    /// Whether no current member answered the last round. Only then are unknown callers asked.
    is_isolated: bool,
    requests: Requests,
}

/// The requests of the current round.
#[derive(Debug, Default)]
struct Requests {
    asked: BTreeMap<NodeId, Member>,
    outstanding: BTreeSet<NodeId>,
    offers: BTreeMap<NodeId, Offer>,
    /// A peer that has also made an offer has failed to send its snapshot.
    failures: BTreeMap<NodeId, String>,
}

impl<O: Os> RepairRounds<O> {
    /// `recorded` are the node's peers when it last ran, if they are known.
    pub fn new(repair: Repair<O>, recorded: Option<Vec<Member>>) -> Self {
        Self { repair, recorded, callers: BTreeMap::new(), is_isolated: false, requests: Requests::default() }
    }

    /// What the node has, and what it lacks.
    pub const fn repair(&self) -> &Repair<O> {
        &self.repair
    }

    /// The members that the node's files or a member have named. Certificates are checked against these.
    pub fn known_members(&self) -> BTreeMap<NodeId, Member> {
        let mut known = BTreeMap::new();
        for member in self.repair.members() {
            known.insert(member.id, member);
        }
        for peer in self.recorded_peers().unwrap_or_default() {
            let member = known.entry(peer.id).or_insert_with(|| peer.clone());
            member.name.clone_from(&peer.name);
            add_urls(member, peer);
        }
        // Until its removal is committed, a member may have the only other copy of a committed entry.
        if !self.is_outdated()
            && let Some(committed) = self.repair.committed_membership()
        {
            for ConfiguredMember { id, name, peer_urls, .. } in committed.members {
                known.entry(id).or_insert(Member { id, name, peer_urls });
            }
        }
        known
    }

    /// Whether a member has sent a configuration that is newer than this node's whole log.
    fn is_outdated(&self) -> bool {
        self.repair.newest.index > self.repair.last().index.max(self.repair.added_index)
    }

    /// The recorded peers, unless they are outdated.
    fn recorded_peers(&self) -> Option<&[Member]> {
        if self.is_outdated() {
            return None;
        }
        self.recorded.as_deref()
    }

    /// Whether the node waits for this peer. Others are asked too, because the recorded peers may be out of date.
    fn is_current(&self, id: NodeId) -> bool {
        let is_member = match self.recorded_peers() {
            Some(peers) => peers.iter().any(|peer| peer.id == id),
            None => self.repair.newest.member(id).is_some(),
        };
        is_member || self.repair.deciding().is_some_and(|deciding| deciding.member(id).is_some())
    }

    /// Learns of a node that has dialed this one. The caller must have authenticated it.
    pub fn dialed_by(&mut self, caller: Member) {
        if self.callers.len() < MAX_MEMBERS || self.callers.contains_key(&caller.id) {
            self.callers.insert(caller.id, caller);
        }
    }

    fn peers_to_ask(&self) -> BTreeMap<NodeId, Member> {
        let mut peers = self.known_members();
        for caller in self.callers.values() {
            match peers.get_mut(&caller.id) {
                Some(member) if member.name == caller.name => add_urls(member, caller),
                None if self.is_isolated => {
                    peers.insert(caller.id, caller.clone());
                }
                Some(_) | None => {}
            }
        }
        peers.remove(&self.repair.identity.node);
        peers
    }

    /// Whether the fetched entries take so much memory that the caller should [spill](Self::spill) them.
    pub const fn needs_spill(&self) -> bool {
        self.repair.salvage.entries.needs_spill()
    }

    /// Moves the fetched entries from memory to a temporary file. No decision depends on where they are.
    ///
    /// # Errors
    /// Fails on an I/O error. The next start repeats the repair.
    pub fn spill(&mut self) -> Result<(), RepairError> {
        let Repair { salvage, os, dir, .. } = &mut self.repair;
        Ok(salvage.entries.spill::<O>(os, dir)?)
    }

    /// Begins a round.
    pub fn begin(&mut self) -> RepairStep {
        let Some(range) = self.repair.missing().next() else { return RepairStep::Finish };
        let asked = self.peers_to_ask();
        let peers: Vec<_> = asked.values().cloned().collect();
        self.requests =
            Requests { outstanding: asked.keys().copied().collect(), asked, ..Requests::default() };
        if peers.is_empty() { self.next_step() } else { RepairStep::Ask(peers, range) }
    }

    /// Takes a peer's answer.
    ///
    /// # Panics
    /// Panics unless a request to `peer` is outstanding.
    pub fn answered(&mut self, peer: NodeId, answer: Result<Offer, NoOffer>) -> RepairStep {
        let was_outstanding = self.requests.outstanding.remove(&peer);
        assert!(was_outstanding, "an answer must belong to a request of the current round");
        match answer {
            Ok(offer) => {
                let has_helped = self.repair.accept(&offer);
                if has_helped {
                    let peer = &self.requests.asked[&peer].name;
                    info!(peer, entries = offer.entries.len(), "fetched lost entries");
                    return self.end(Round::Progress);
                }
                self.requests.offers.insert(peer, offer);
            }
            Err(NoOffer::Removed) => return self.end(Round::Removed),
            Err(NoOffer::Failed(reason)) => {
                self.requests.failures.insert(peer, reason);
            }
        }
        self.next_step()
    }

    /// Takes the result of a [`RepairStep::Download`].
    pub fn downloaded(&mut self, peer: NodeId, result: Result<SnapshotFile<O>, String>) -> RepairStep {
        match result {
            Ok(file) => {
                self.repair.use_snapshot(file);
                self.end(Round::Progress)
            }
            Err(reason) => {
                self.requests.failures.insert(peer, reason);
                self.next_step()
            }
        }
    }

    /// Rewrites the log, and ends the round.
    ///
    /// # Errors
    /// Fails on an I/O error. The next start repeats the repair.
    pub fn finish(&mut self, options: LogOptions) -> Result<Round, RepairError> {
        let is_done = self.repair.finish(options)?;
        Ok(if is_done { Round::Done } else { Round::Progress })
    }

    fn next_step(&mut self) -> RepairStep {
        let Requests { asked, outstanding, offers, failures } = &self.requests;
        // Entries are cheaper than a snapshot, but not worth waiting for a removed member.
        if outstanding.iter().any(|peer| self.is_current(*peer)) {
            return RepairStep::Wait;
        }
        let source =
            offers.iter().find(|(peer, offer)| offer.snapshot.is_some() && !failures.contains_key(peer));
        if let Some((peer, _)) = source {
            let range = self.repair.missing().next().expect("a round should end once its range is filled");
            return RepairStep::Download(asked[peer].clone(), range);
        }
        if !outstanding.is_empty() {
            return RepairStep::Wait;
        }

        self.is_isolated = !offers.keys().any(|peer| self.is_current(*peer));
        let has_dropped = self.repair.drop_uncommitted(offers);
        let round = if has_dropped { Round::Progress } else { self.stalled() };
        self.end(round)
    }

    fn stalled(&self) -> Round {
        let mut peers = 0;
        let mut failures = BTreeMap::new();
        for (id, peer) in &self.requests.asked {
            let is_alive = self.requests.offers.contains_key(id) || self.callers.contains_key(id);
            if !is_alive && !self.is_current(*id) {
                continue;
            }
            peers += 1;
            if let Some(reason) = self.requests.failures.get(id) {
                failures.insert(peer.name.clone(), reason.clone());
            }
        }
        Round::Stalled { missing: self.repair.missing().collect(), peers, failures }
    }

    fn end(&mut self, round: Round) -> RepairStep {
        self.requests = Requests::default();
        RepairStep::End(round)
    }
}

fn add_urls(member: &mut Member, other: &Member) {
    for url in &other.peer_urls {
        if !member.peer_urls.contains(url) {
            member.peer_urls.push(url.clone());
        }
    }
}
