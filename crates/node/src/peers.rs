//! Which nodes this one is linked with, and what other nodes say about themselves.
//!
//! A node is linked with the other members of its configuration. That configuration may lag, so the node also follows a
//! leader that is missing from it (thesis §4.1). To forward requests to such a leader, the node needs a link to it. The
//! leader's handshake says where to reach it.
//!
//! An address in the configuration may be wrong: an operator mistyped it, or the member has not moved there yet. A
//! majority that runs must go on all the same, so a peer is also looked for where it was before, where it says that it
//! is, which includes where a peer has reached it last, and where this node's settings list it.
//!
//! # Invariants
//! - The node reports its peers in the first turn, and again whenever an id, a name or a peer URL among them changes.
//! - A member whose URL in the configuration is `https://` is never looked for without TLS.
//! - The link to an outsider stays until another node leads: it does not end while no leader is known.
//! - The number of outsiders' introductions is bounded. The oldest one goes first, but never the leader's.

use std::collections::BTreeMap;

use lograft_raft::Raft;
use lograft_types::{EntryId, LogIndex, Member, Membership, NodeId, Term};

use crate::config::NodeConfig;
use crate::memberships::Memberships;
use crate::peer::Envelope;
use crate::stale_directory::DiskWatermark;

/// The most introductions kept from nodes that are neither members nor the leader.
///
/// 16: a configuration that lags lacks only the few members that were added since.
const MAX_NON_MEMBERS: usize = 16;

/// The most URLs at which a peer is looked for. Each of those that are wrong can take a second.
const MAX_PEER_URLS: usize = 8;

/// The largest introduction that is kept, in bytes of its name and its URLs.
///
/// 16 KiB: 32 URLs of the greatest length that a configuration allows.
pub const MAX_HANDSHAKE_BYTES: usize = 16 << 10;

/// How long a copy of a data directory is reported after it was refused: it tries again several times in a second.
const COPY_MS: u64 = 5000;

/// What a node says about itself in a handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HandshakeInfo {
    /// Its name.
    pub name: String,
    /// The URLs at which clients reach it.
    pub client_urls: Vec<String>,
    /// The URLs at which its peers reach it.
    pub peer_urls: Vec<String>,
    /// Its feature level.
    pub feature_level: u32,
    /// The incarnation of its data directory.
    pub incarnation: u64,
    /// The index of the configuration entry that added it; 0 for a first member.
    pub added_index: LogIndex,
    /// Identifies its process: drawn at its start, never 0.
    pub run_id: u64,
    /// It has certificates for its peers, whether it uses them or not.
    pub has_peer_tls: bool,
}

impl HandshakeInfo {
    /// The process that says this.
    pub fn process(&self) -> Process {
        Process { incarnation: self.incarnation, run_id: self.run_id }
    }

    /// A process stays where it is, and its handshakes on two connections can overtake each other: what it has said
    /// earlier still holds.
    fn keep_urls_of(&mut self, earlier: &Self) {
        if self.process() == earlier.process() {
            for url in &earlier.peer_urls {
                if self.peer_urls.len() < MAX_PEER_URLS && !self.peer_urls.contains(url) {
                    self.peer_urls.push(url.clone());
                }
            }
        }
    }

    /// Whether it is small enough to be kept, and plain enough to be logged.
    pub(crate) fn is_valid(&self) -> bool {
        let texts = || self.client_urls.iter().chain(&self.peer_urls).chain([&self.name]);
        // An empty URL takes space, too.
        let size_bytes: usize = texts().map(|text| text.len() + size_of::<String>()).sum();
        size_bytes <= MAX_HANDSHAKE_BYTES && !texts().any(|text| text.contains(char::is_control))
    }
}

/// A process that runs a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    /// The incarnation of its data directory.
    pub incarnation: u64,
    /// See [`HandshakeInfo::run_id`].
    pub run_id: u64,
}

impl Process {
    /// Whether this is another process with the same data directory.
    fn is_copy_of(self, other: Self) -> bool {
        self.run_id != other.run_id && self.incarnation == other.incarnation
    }
}

/// A process that was refused, because it runs with a copy of a member's data directory.
#[derive(Debug)]
struct RefusedProcess {
    handshake_info: HandshakeInfo,
    refused_ms: u64,
}

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct Peers {
    records: BTreeMap<NodeId, PeerRecord>,
    /// The processes to which this node has links.
    links: BTreeMap<NodeId, Process>,
    /// The last copy of each node's directory.
    copies: BTreeMap<NodeId, RefusedProcess>,

    /// Counts the handshakes.
    handshakes: u64,
    /// The last leader that this node knew, itself included.
    leader: Option<NodeId>,
    /// The peers last reported, and the incarnations of their directories; `None` before the first turn.
    reported: Option<(Vec<Member>, Vec<u64>)>,
    /// The peers may have changed since then.
    is_due: bool,
    refused_messages: u64,
    /// How often this node found that a member had lost entries that it had acknowledged.
    losses: BTreeMap<NodeId, u64>,
    /// The member whose acknowledgement has last raised the commit index.
    last_of_majority: NodeId,
}

/// An introduction, and the number of the handshake that brought it.
#[derive(Debug)]
struct PeerRecord {
    handshake_info: HandshakeInfo,
    handshake: u64,
    watermark: DiskWatermark,
    /// When it last said anything; `None` once a connection with it has broken.
    last_contact_ms: Option<u64>,
}

impl Peers {
    pub(crate) fn new(this: NodeId) -> Self {
        Self {
            records: BTreeMap::new(),
            links: BTreeMap::new(),
            copies: BTreeMap::new(),
            handshakes: 0,
            leader: None,
            reported: None,
            is_due: true,
            refused_messages: 0,
            losses: BTreeMap::new(),
            last_of_majority: this,
        }
    }

    /// What this node has said about itself.
    pub(crate) fn handshake_info(&self, id: NodeId) -> Option<&HandshakeInfo> {
        self.records.get(&id).map(|known| &known.handshake_info)
    }

    /// A node introduces itself. It need not be a member here: a later configuration may have added it.
    pub(crate) fn record_handshake(
        &mut self,
        id: NodeId,
        mut handshake_info: HandshakeInfo,
        memberships: &Memberships,
    ) {
        self.handshakes += 1;
        // It was no copy, but a node that had started again before its end was noticed here.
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
        self.records.insert(id, PeerRecord { handshake_info, handshake, watermark, last_contact_ms });
        self.members_changed(memberships);
    }

    /// What was heard of this node's disk. If it was nothing, the incarnation is that of the committed configuration, so
    /// that each side of a link knows which directory the other one means.
    pub(crate) fn watermark(&self, id: NodeId, committed: &Membership) -> DiskWatermark {
        let watermark = self.records.get(&id).map(|known| known.watermark).unwrap_or_default();
        let pinned = committed.member(id).map_or(0, |member| member.incarnation);
        if pinned == 0 || pinned == watermark.incarnation {
            watermark
        } else {
            DiskWatermark { incarnation: pinned, ..DiskWatermark::default() }
        }
    }

    /// A message has passed all checks. Remembers when it came, and the term that it shows to be on the sender's disk.
    pub(crate) fn received(&mut self, envelope: &Envelope, durable_term: Option<Term>, now_ms: u64) {
        let Some(known) = self.records.get_mut(&envelope.from) else { return };
        known.last_contact_ms = Some(now_ms);
        if known.watermark.incarnation == envelope.incarnation {
            known.watermark.term = known.watermark.term.max(durable_term.unwrap_or_default());
        }
    }

    /// A peer has responded to this node as the leader. Remembers what it has acknowledged, as far as that is
    /// committed: such entries are never replaced.
    pub(crate) fn acknowledged(&mut self, envelope: &Envelope, raft: &Raft, commit: LogIndex) {
        let Some((match_index, _)) = raft.progress(envelope.from) else { return };
        let index = match_index.min(commit);
        if let Some(PeerRecord { watermark, .. }) = self.records.get_mut(&envelope.from)
            && watermark.incarnation == envelope.incarnation
            && index > watermark.acknowledged.index
            && let Ok(term) = raft.term_at(index)
        {
            watermark.acknowledged = EntryId::new(term, index);
        }
    }

    /// A connection with this node has broken: its process may have ended.
    pub(crate) fn disconnected(&mut self, id: NodeId) {
        self.links.remove(&id);
        if let Some(known) = self.records.get_mut(&id) {
            known.last_contact_ms = None;
        }
    }

    /// This node has a link to this process.
    pub(crate) fn linked(&mut self, id: NodeId, process: Process) {
        self.links.insert(id, process);
    }

    /// Whether another process with the same data directory has said something since then, or this node has a link to it.
    /// Followers say nothing to each other, but each has links to all others.
    pub(crate) fn is_duplicate_process(&self, id: NodeId, process: Process, since_ms: u64) -> bool {
        let linked = self.links.get(&id).copied();
        let known = self.records.get(&id).filter(|known| known.last_contact_ms > Some(since_ms));
        let recently_active = known.map(|known| known.handshake_info.process());
        linked.into_iter().chain(recently_active).any(|other| process.is_copy_of(other))
    }

    /// A process was refused, because it runs with a copy of this member's data directory.
    pub(crate) fn remember_copy(&mut self, id: NodeId, handshake_info: HandshakeInfo, now_ms: u64) {
        if handshake_info.is_valid() {
            self.copies.retain(|_, copy| now_ms < copy.refused_ms + COPY_MS);
            self.copies.insert(id, RefusedProcess { handshake_info, refused_ms: now_ms });
        }
    }

    /// Where a process runs with a copy of this member's data directory: the URLs for its clients.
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

    /// This member has lost entries that it had acknowledged.
    pub(crate) fn count_loss(&mut self, id: NodeId) {
        *self.losses.entry(id).or_default() += 1;
    }

    pub(crate) fn losses(&self, id: NodeId) -> u64 {
        self.losses.get(&id).copied().unwrap_or(0)
    }

    /// The acknowledgement of this member has raised the commit index.
    pub(crate) fn completed_majority(&mut self, id: NodeId) {
        self.last_of_majority = id;
    }

    pub(crate) const fn last_of_majority(&self) -> NodeId {
        self.last_of_majority
    }

    /// The members, their names or their peer URLs have changed, or what is committed of them. Everything that changes
    /// [`Memberships::members`] must call this.
    pub(crate) fn members_changed(&mut self, memberships: &Memberships) {
        self.is_due = true;
        self.evict_non_members(memberships);
    }

    /// Forgets the oldest introductions of outsiders beyond [`MAX_NON_MEMBERS`].
    fn evict_non_members(&mut self, memberships: &Memberships) {
        let known = self.records.iter();
        let non_members = known.filter(|(id, _)| !memberships.is_member(**id) && self.leader != Some(**id));
        let mut oldest: Vec<_> = non_members.map(|(id, known)| (known.handshake, *id)).collect();
        oldest.sort_unstable();
        oldest.truncate(oldest.len().saturating_sub(MAX_NON_MEMBERS));
        for (_, id) in oldest {
            self.records.remove(&id);
        }
    }

    /// At the end of a turn: the nodes to link with, if they have changed.
    pub(crate) fn changed_links(
        &mut self,
        config: &NodeConfig,
        memberships: &Memberships,
        commit: LogIndex,
        leader: Option<NodeId>,
    ) -> Option<Vec<Member>> {
        if leader.is_some() && self.leader != leader {
            self.leader = leader;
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
        let others = memberships.members().iter().filter(|member| member.id != this);
        let mut wanted: Vec<_> = others
            .map(|member| Member { peer_urls: self.urls_of(member, config, committed), ..member.clone() })
            .collect();
        if let Some(leader) = self.leader
            && leader != this
            && !memberships.is_member(leader)
            && let Some(HandshakeInfo { name, peer_urls, .. }) = self.handshake_info(leader)
            && !peer_urls.is_empty()
        {
            let needs_tls = peer_urls.iter().any(|url| is_secure(url));
            let peer_urls = peer_urls.iter().filter(|url| is_secure(url) || !needs_tls).cloned().collect();
            wanted.push(Member { id: leader, name: name.clone(), peer_urls });
        }
        wanted.sort_unstable_by_key(|member| member.id);
        wanted
    }

    /// Where to look for a member, in this order.
    fn urls_of(&self, member: &Member, config: &NodeConfig, committed: &Membership) -> Vec<String> {
        let committed = committed.member(member.id).map(|member| &member.peer_urls);
        let announced = self.handshake_info(member.id).map(|announced| &announced.peer_urls);
        let listed = config.listed_peers.iter().filter(|(name, _)| *name == member.name).map(|(_, url)| url);
        let needs_tls = member.peer_urls.iter().any(|url| is_secure(url));
        let mut urls = member.peer_urls.clone();
        for url in committed.into_iter().chain(announced).flatten().chain(listed) {
            if urls.len() < MAX_PEER_URLS && !urls.contains(url) && (is_secure(url) || !needs_tls) {
                urls.push(url.clone());
            }
        }
        if config.has_peer_tls {
            // Whoever has begun to speak TLS meanwhile is at the same place.
            let secure = |url: &String| Some(format!("https://{}", url.strip_prefix("http://")?));
            let secure: Vec<_> = urls.iter().filter_map(secure).filter(|url| !urls.contains(url)).collect();
            urls.extend(secure);
        }
        urls
    }
}

fn is_secure(url: &str) -> bool {
    url.starts_with("https://")
}
