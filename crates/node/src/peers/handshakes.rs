//! Tracks the peers' handshakes, and decides which peers this node links with.
//!
//! A node is linked with the other members of its configuration. That configuration may lag, so the node also follows a
//! leader that is missing from it (thesis §4.1). To forward requests to such a leader, the node needs a link to it. The
//! leader's handshake supplies its peer URLs. A node without a leader also links with such a candidate, which counts no
//! votes until a peer has dialed it.
//!
//! A URL in the configuration may be wrong: an operator mistyped it, or the member has not moved there yet. A running
//! majority must still make progress, so a peer is also dialed at three other kinds of URLs: its previous URLs, those
//! in its handshake (including the URL at which it was last reached), and those in this node's settings.
//!
//! # Invariants
//! - The list of peers is reported to the caller at startup, and again whenever a peer's ID, name or URLs change.
//! - A member whose URL in the configuration is `https://` is never dialed without TLS.
//! - The link to a non-member leader stays until another node leads, even while no leader is known.
//! - The number of handshakes kept from non-members is bounded. The oldest is evicted first, but never the leader's.

use std::collections::{BTreeMap, BTreeSet};

use lograft_raft::Raft;
use lograft_types::{EntryId, LogIndex, Member, Membership, NodeId, Term, is_downgrade};

use crate::config::NodeConfig;
use crate::membership::configurations::Memberships;
use crate::peers::log_history::AnnouncedLog;
use crate::peers::messages::Envelope;
use crate::peers::stale_directory::DiskWatermark;

/// The maximum number of handshakes stored for nodes that are neither known members nor the leader.
///
/// Such nodes were added by a configuration that this node has not received yet. There are only ever a few of them, so
/// 16 is enough.
const MAX_NON_MEMBERS: usize = 16;

/// The most URLs at which a peer is dialed. Each wrong URL can delay the connection by a second.
const MAX_PEER_URLS: usize = 8;

/// The largest handshake accepted, in bytes of its name and URLs.
///
/// 16 KiB: 32 URLs of the greatest length that a configuration allows.
pub const MAX_HANDSHAKE_BYTES: usize = 16 << 10;

/// For how many milliseconds the status lists a process that was rejected for running on a copy of a member's data
/// directory. Such a process reconnects several times per second, so it stays listed for as long as it runs.
const COPY_MS: u64 = 5000;

/// The metadata that a node announces in its handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HandshakeInfo {
    /// The sender's member name.
    pub name: String,
    /// The sender's advertised client URLs.
    pub client_urls: Vec<String>,
    /// The sender's advertised peer URLs.
    pub peer_urls: Vec<String>,
    /// The highest feature level that the sender supports.
    pub feature_level: u32,
    /// See [`NodeConfig::auto_finalize_ms`].
    pub auto_finalize_ms: Option<u64>,
    /// The random ID of the sender's data directory.
    pub incarnation: u64,
    /// The index of the configuration entry that added the sender; 0 for an initial member.
    pub added_index: LogIndex,
    /// Identifies the sender's process: random at each start, never 0.
    pub run_id: u64,
    /// Whether the sender has peer certificates, even if it does not use them yet.
    pub has_peer_tls: bool,
    /// The sender's log; `None` once it is confirmed to agree with this node's.
    pub log: Option<Box<AnnouncedLog>>,
}

impl HandshakeInfo {
    /// Identifies the process that sent this handshake, by its data directory's ID and the random ID chosen at its
    /// start.
    pub fn process(&self) -> Process {
        Process { incarnation: self.incarnation, run_id: self.run_id }
    }

    /// Adds the peer URLs from an earlier handshake of the same process. Those URLs remain valid, and handshakes on
    /// two connections can arrive out of order.
    fn keep_urls_of(&mut self, earlier: &Self) {
        if self.process() == earlier.process() {
            for url in &earlier.peer_urls {
                if self.peer_urls.len() < MAX_PEER_URLS && !self.peer_urls.contains(url) {
                    self.peer_urls.push(url.clone());
                }
            }
        }
    }

    /// Whether the handshake is within the size limit and has no control characters, so that it is safe to log.
    pub(crate) fn is_valid(&self) -> bool {
        let texts = || self.client_urls.iter().chain(&self.peer_urls).chain([&self.name]);
        // Count the `String` overhead, because even an empty URL takes memory.
        let size_bytes: usize = texts().map(|text| text.len() + size_of::<String>()).sum();
        size_bytes <= MAX_HANDSHAKE_BYTES && !texts().any(|text| text.contains(char::is_control))
    }
}

/// Identifies one run of a node, from start to exit. Distinguishes two processes that claim to be the same member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    /// The random ID of the process's data directory.
    pub incarnation: u64,
    /// See [`HandshakeInfo::run_id`].
    pub run_id: u64,
}

impl Process {
    /// Whether `self` and `other` are different processes that use the same data directory, or copies of it.
    fn is_copy_of(self, other: Self) -> bool {
        self.run_id != other.run_id && self.incarnation == other.incarnation
    }
}

/// Whose calls lack the proof that a peer port without certificates requires once authentication is enabled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proofs {
    /// Whether the peer's calls to this node lack it.
    pub is_unproven: bool,
    /// The members whose calls to the peer lack it.
    pub unproven: Vec<NodeId>,
}

/// A process that was rejected because it runs with a copy of a member's data directory.
#[derive(Debug)]
struct RefusedProcess {
    handshake_info: HandshakeInfo,
    refused_ms: u64,
}

/// The peers' handshakes and links. See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Peers {
    records: BTreeMap<NodeId, PeerRecord>,
    /// For each peer that this node has connected to, the process at the other end of the connection.
    links: BTreeMap<NodeId, Process>,
    /// For each node, the last process rejected for running with a copy of its data directory.
    copies: BTreeMap<NodeId, RefusedProcess>,

    /// The number of handshakes received, used as a sequence number to find the oldest record.
    handshakes: u64,
    /// The last known leader, which may be this node.
    leader: Option<NodeId>,
    /// The non-members that have asked for a vote since this node last had a leader. Each has a record.
    candidates: BTreeSet<NodeId>,
    /// Whether any peer has connected to this process.
    was_dialed: bool,
    /// The peers that [`Self::changed_links`] last returned, and the IDs of their data directories; `None` before its
    /// first call.
    reported: Option<(Vec<Member>, Vec<u64>)>,
    /// Whether the list of peers may have changed since [`Self::changed_links`] last returned it.
    is_due: bool,
    refused_messages: u64,
    /// For each member, how often it was found to have lost acknowledged entries.
    losses: BTreeMap<NodeId, u64>,
    /// The member whose acknowledgement most recently advanced the commit index.
    pub(crate) last_of_majority: NodeId,
}

/// What this node knows about a peer: the peer's latest handshake, and the term and log entry that the peer's messages
/// show to be durable on its disk.
#[derive(Debug)]
struct PeerRecord {
    handshake_info: HandshakeInfo,
    handshake: u64,
    watermark: DiskWatermark,
    /// When the peer's last message arrived; `None` once a connection to it has broken.
    last_contact_ms: Option<u64>,
    /// `None` until the peer has reported since its last handshake.
    proofs: Option<Proofs>,
}

impl Peers {
    pub(crate) fn new(this: NodeId) -> Self {
        Self { is_due: true, last_of_majority: this, ..Self::default() }
    }

    /// The latest handshake of node `id`, if any.
    pub(crate) fn handshake_info(&self, id: NodeId) -> Option<&HandshakeInfo> {
        self.records.get(&id).map(|known| &known.handshake_info)
    }

    /// The logs that peers have announced, and that may still conflict with this node's.
    pub(crate) fn announced_logs(&self) -> impl Iterator<Item = (NodeId, &AnnouncedLog)> {
        self.records.iter().filter_map(|(id, known)| Some((*id, known.handshake_info.log.as_deref()?)))
    }

    /// Stops comparing the log that peer `id` has announced.
    pub(crate) fn confirm_log(&mut self, id: NodeId) {
        if let Some(known) = self.records.get_mut(&id) {
            known.handshake_info.log = None;
        }
    }

    /// Records a node's handshake. The node need not be a known member: a later configuration may have added it.
    pub(crate) fn record_handshake(
        &mut self,
        id: NodeId,
        mut handshake_info: HandshakeInfo,
        memberships: &Memberships,
    ) {
        self.handshakes += 1;
        // If this process was earlier rejected as a duplicate of a running peer, delete that record. The rejection was
        // a mistake: the peer had restarted before this node noticed that the old process had exited.
        if self.copies.get(&id).is_some_and(|copy| copy.handshake_info.process() == handshake_info.process())
        {
            self.copies.remove(&id);
        }
        if let Some(earlier) = self.handshake_info(id) {
            handshake_info.keep_urls_of(earlier);
        }
        let watermark = DiskWatermark { incarnation: handshake_info.incarnation, ..DiskWatermark::default() };
        let known = self.records.remove(&id).map(|known| (known.watermark, known.last_contact_ms));
        let (watermark, last_contact_ms) =
            known.filter(|known| known.0.incarnation == watermark.incarnation).unwrap_or((watermark, None));
        let handshake = self.handshakes;
        let proofs = None;
        self.records.insert(id, PeerRecord { handshake_info, handshake, watermark, last_contact_ms, proofs });
        self.members_changed(memberships);
    }

    /// Returns the minimum state that peer `id` must have on disk: the highest term that it has sent and the last
    /// committed entry that it has acknowledged. The peer uses this to detect that its data directory is stale.
    ///
    /// If the peer has sent no message with the data directory ID that the committed configuration records for it, the
    /// result contains only that ID.
    pub(crate) fn watermark(&self, id: NodeId, committed: &Membership) -> DiskWatermark {
        let watermark = self.records.get(&id).map(|known| known.watermark).unwrap_or_default();
        let pinned = committed.member(id).map_or(0, |member| member.incarnation);
        if pinned == 0 || pinned == watermark.incarnation {
            watermark
        } else {
            DiskWatermark { incarnation: pinned, ..DiskWatermark::default() }
        }
    }

    /// Records when a valid message arrived from a peer. Also records `durable_term`, the term that the peer must have
    /// persisted before it sent the message.
    pub(crate) fn received(&mut self, envelope: &Envelope, durable_term: Option<Term>, now_ms: u64) {
        let Some(known) = self.records.get_mut(&envelope.from) else { return };
        known.last_contact_ms = Some(now_ms);
        if known.watermark.incarnation == envelope.incarnation {
            known.watermark.term = known.watermark.term.max(durable_term.unwrap_or_default());
        }
    }

    /// Whether a message from peer `id` has arrived since `since_ms`, and no connection to it has broken afterwards.
    pub(crate) fn has_sent_since(&self, id: NodeId, since_ms: u64) -> bool {
        self.records.get(&id).is_some_and(|known| known.last_contact_ms >= Some(since_ms))
    }

    /// On the leader: records the last entry that each peer has acknowledged. Only committed entries count, because they
    /// are never replaced. An entry may be committed later, by another member's flush.
    pub(crate) fn record_acknowledgements(&mut self, raft: &Raft) {
        for (id, PeerRecord { watermark, .. }) in &mut self.records {
            let Some((match_index, _)) = raft.progress(*id) else { continue };
            let index = match_index.min(raft.commit());
            // Without a message in this term, the acknowledgement is that of another data directory.
            if watermark.term == raft.term()
                && index > watermark.acknowledged.index
                && let Ok(term) = raft.term_at(index)
            {
                watermark.acknowledged = EntryId::new(term, index);
            }
        }
    }

    pub(crate) fn record_proofs(&mut self, id: NodeId, proofs: Proofs) {
        if let Some(known) = self.records.get_mut(&id) {
            known.proofs = Some(proofs);
        }
    }

    /// The last report of peer `id` since its last handshake.
    pub(crate) fn proofs(&self, id: NodeId) -> Option<&Proofs> {
        self.records.get(&id)?.proofs.as_ref()
    }

    /// Records that a connection to node `id` broke, so its process may have exited.
    pub(crate) fn disconnected(&mut self, id: NodeId) {
        self.links.remove(&id);
        if let Some(known) = self.records.get_mut(&id) {
            known.last_contact_ms = None;
        }
    }

    /// Records that this node has connected to peer `id`, and which process answered.
    pub(crate) fn linked(&mut self, id: NodeId, process: Process) {
        self.links.insert(id, process);
    }

    /// Records that a peer has connected to this process.
    pub(crate) fn dialed(&mut self) {
        self.was_dialed = true;
    }

    pub(crate) const fn was_dialed(&self) -> bool {
        self.was_dialed
    }

    /// Records that node `id` has asked for a vote or a pre-vote. The resulting link gives it the trust of a member,
    /// which it could also get by claiming to lead.
    pub(crate) fn vote_requested(&mut self, id: NodeId, memberships: &Memberships) {
        if !memberships.is_member(id) && self.records.contains_key(&id) {
            self.is_due |= self.candidates.insert(id);
        }
    }

    /// Whether `process` duplicates a [live process](Self::live_processes) of node `id`, that is, another process with
    /// the same data directory ID.
    pub(crate) fn is_duplicate_process(&self, id: NodeId, process: Process, since_ms: u64) -> bool {
        self.live_processes(id, since_ms).any(|other| process.is_copy_of(other))
    }

    /// The processes of node `id` that have sent a message after `since_ms`, or to which this node is connected.
    /// Connections count because followers send no messages to each other.
    pub(crate) fn live_processes(&self, id: NodeId, since_ms: u64) -> impl Iterator<Item = Process> {
        let linked = self.links.get(&id).copied();
        let known = self.records.get(&id).filter(|known| known.last_contact_ms > Some(since_ms));
        let recently_active = known.map(|known| known.handshake_info.process());
        linked.into_iter().chain(recently_active)
    }

    /// Records a process that was rejected for running with a copy of member `id`'s data directory.
    pub(crate) fn remember_copy(&mut self, id: NodeId, handshake_info: HandshakeInfo, now_ms: u64) {
        if handshake_info.is_valid() {
            self.copies.retain(|_, copy| now_ms < copy.refused_ms + COPY_MS);
            self.copies.insert(id, RefusedProcess { handshake_info, refused_ms: now_ms });
        }
    }

    /// The client URLs of a process recently rejected for running with a copy of member `id`'s data directory.
    pub(crate) fn copy_urls_for(&self, id: NodeId, now_ms: u64) -> Vec<String> {
        let copy = self.copies.get(&id).filter(|copy| now_ms < copy.refused_ms + COPY_MS);
        copy.map(|copy| copy.handshake_info.client_urls.clone()).unwrap_or_default()
    }

    /// Counts a message that was refused.
    pub(crate) fn count_refused(&mut self) {
        self.refused_messages += 1;
    }

    pub(crate) const fn refused_messages(&self) -> u64 {
        self.refused_messages
    }

    /// Increments the number of times that member `id` was found to have lost entries that it had acknowledged.
    pub(crate) fn count_loss(&mut self, id: NodeId) {
        *self.losses.entry(id).or_default() += 1;
    }

    pub(crate) fn losses(&self, id: NodeId) -> u64 {
        self.losses.get(&id).copied().unwrap_or(0)
    }

    /// Schedules a recomputation of which peers to connect to, after a membership has changed or was committed. All
    /// code that changes [`Memberships::members`] must call this method.
    pub(crate) fn members_changed(&mut self, memberships: &Memberships) {
        self.is_due = true;
        self.evict_non_members(memberships);
    }

    /// Evicts the oldest handshakes of non-members beyond [`MAX_NON_MEMBERS`].
    fn evict_non_members(&mut self, memberships: &Memberships) {
        let known = self.records.iter();
        let non_members = known.filter(|(id, _)| !memberships.is_member(**id) && self.leader != Some(**id));
        let mut oldest: Vec<_> = non_members.map(|(id, known)| (known.handshake, *id)).collect();
        oldest.sort_unstable();
        oldest.truncate(oldest.len().saturating_sub(MAX_NON_MEMBERS));
        for (_, id) in oldest {
            self.records.remove(&id);
            self.candidates.remove(&id);
        }
    }

    /// Returns the nodes that this node needs links to, or `None` if they are unchanged since the last call.
    pub(crate) fn changed_links(
        &mut self,
        config: &NodeConfig,
        memberships: &Memberships,
        commit: LogIndex,
        leader: Option<NodeId>,
    ) -> Option<Vec<Member>> {
        if leader.is_some() && (self.leader != leader || !self.candidates.is_empty()) {
            self.leader = leader;
            self.candidates.clear();
            self.is_due = true;
        }
        if !std::mem::take(&mut self.is_due) {
            return None;
        }
        let committed = memberships.at(commit);
        let wanted = self.wanted_peers(config, memberships, committed);
        let incarnations = wanted.iter().map(|peer| self.watermark(peer.id, committed).incarnation).collect();
        let links = (wanted, incarnations);
        if self.reported.as_ref() == Some(&links) {
            return None;
        }
        Some(self.reported.insert(links).0.clone())
    }

    fn wanted_peers(
        &self,
        config: &NodeConfig,
        memberships: &Memberships,
        committed: &Membership,
    ) -> Vec<Member> {
        let this = config.identity.node;
        // A new member replays configurations that list its predecessors, usually at its own URL.
        let is_replaying = memberships.latest().index <= config.added_index;
        let is_predecessor =
            |member: &Member| is_replaying && member.name == config.name && self.leader != Some(member.id);
        let others =
            memberships.members().iter().filter(|member| member.id != this && !is_predecessor(member));
        let mut wanted: Vec<_> = others
            .map(|member| Member { peer_urls: self.urls_of(member, config, committed), ..member.clone() })
            .collect();
        let mut non_members = self.candidates.clone();
        non_members.extend(self.leader);
        non_members.retain(|id| *id != this && !memberships.is_member(*id));
        for id in non_members {
            if let Some(HandshakeInfo { name, peer_urls, .. }) = self.handshake_info(id)
                && !peer_urls.is_empty()
            {
                // The first URL is from that node's settings. The others are former ones.
                let peer_urls =
                    peer_urls.iter().filter(|url| !is_downgrade(&peer_urls[..1], url)).cloned().collect();
                wanted.push(Member { id, name: name.clone(), peer_urls });
            }
        }
        wanted.sort_unstable_by_key(|member| member.id);
        wanted
    }

    /// The URLs at which to dial a member, in order of preference.
    fn urls_of(&self, member: &Member, config: &NodeConfig, committed: &Membership) -> Vec<String> {
        let committed = committed.member(member.id).map(|member| &member.peer_urls);
        let announced = self.handshake_info(member.id).map(|announced| &announced.peer_urls);
        let listed = config.listed_peers.iter().filter(|(name, _)| *name == member.name).map(|(_, url)| url);
        let mut urls = member.peer_urls.clone();
        for url in committed.into_iter().chain(announced).flatten().chain(listed) {
            if urls.len() < MAX_PEER_URLS && !urls.contains(url) && !is_downgrade(&member.peer_urls, url) {
                urls.push(url.clone());
            }
        }
        if config.has_peer_tls {
            // Also try each `http://` URL with `https://`: a peer that has enabled TLS in the meantime still listens on
            // the same host and port.
            let secure = |url: &String| Some(format!("https://{}", url.strip_prefix("http://")?));
            let secure: Vec<_> = urls.iter().filter_map(secure).filter(|url| !urls.contains(url)).collect();
            urls.extend(secure);
        }
        urls
    }
}
