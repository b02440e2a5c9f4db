//! The cluster's membership as of one log entry, with each member's attributes.
//!
//! A membership is the payload of a configuration entry and part of a snapshot's header. Its encoding is canonical: two
//! nodes that hold the same membership write the same bytes, and decoding rejects any other encoding.
//!
//! ```text
//! {"index":7,"feature_level":1,"voters":[1],"outgoing":[],"learners":[],"members":[{"id":1,"name":"n1",
//! "peer_urls":["http://127.0.0.1:2380"],"client_urls":[],"incarnation":3,"added_index":0,"feature_level":1}]}
//! ```
//!
//! Invariants, checked by [`Membership::check`] wherever a membership enters the program:
//! - There is at least one voter, and there are at most [`MAX_MEMBERS`] members.
//! - Every list of ids is strictly increasing, and so are the ids of the members. The members are exactly the voters,
//!   outgoing voters and learners. No voter is a learner.
//! - The encoding has at most [`MAX_MEMBERSHIP_BYTES`], so that it fits in the space that the log reserves for it.

use serde::{Deserialize, Serialize};

use super::{LogIndex, MAX_COUNTER, Member, NodeId};

/// The maximum number of members of a cluster.
pub const MAX_MEMBERS: usize = 64;
/// The maximum size of an encoded [`Membership`], in bytes.
pub const MAX_MEMBERSHIP_BYTES: usize = 32 << 10;
/// The longest name of a member, in bytes.
pub const MAX_NAME_BYTES: usize = 64;
/// The longest URL of a member, in bytes.
pub const MAX_URL_BYTES: usize = 512;
/// The leader priority of a member for which none was set.
pub const DEFAULT_PRIORITY: u32 = 1;
/// The highest leader priority.
pub const MAX_PRIORITY: u32 = 1000;

/// The start of the placeholder name of a member that was added by its peer URL alone.
pub const UNNAMED_PREFIX: &str = "unnamed-";

/// The cluster's members and their roles, as of one configuration entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Membership {
    /// The index of the configuration entry; 0 for the bootstrap membership, which has no entry.
    pub index: LogIndex,
    /// The feature level that every member must support. The state machine follows it with an entry of its own.
    pub feature_level: u32,
    /// The voters; in a joint configuration, the incoming voters.
    pub voters: Vec<NodeId>,
    /// In a joint configuration: the outgoing voters, a majority of which must agree too. Otherwise empty.
    pub outgoing: Vec<NodeId>,
    /// The members that receive the log but do not vote.
    pub learners: Vec<NodeId>,
    /// All members, in the order of their ids.
    pub members: Vec<ConfiguredMember>,
    /// Tells apart clusters that have the same id, because they were bootstrapped or restored with the same flags: the
    /// incarnation of the leader that appended the first configuration, or a number from a [`MemberChange::Fork`]. 0
    /// until the first configuration.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub lineage: u64,
}

/// A member's attributes in the replicated configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfiguredMember {
    /// The member's node id.
    pub id: NodeId,
    /// The member's name, of at most [`MAX_NAME_BYTES`].
    pub name: String,
    /// The URLs at which peers reach the member.
    pub peer_urls: Vec<String>,
    /// Always empty, but part of the encoding. The state machine has the client URLs.
    pub client_urls: Vec<String>,
    /// The random ID of the member's data directory, chosen when the directory is created; 0 while unknown.
    pub incarnation: u64,
    /// The index of the entry that added the member; 0 for an initial member.
    pub added_index: LogIndex,
    /// The highest feature level that the member supports; 0 while unknown.
    pub feature_level: u32,
    /// Whether the member stays a learner until promoted explicitly, instead of being promoted once it has caught up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_auto_promote: bool,
    /// A leader hands over to a healthy voter with a higher priority. 0 to [`MAX_PRIORITY`].
    #[serde(default = "default_priority", skip_serializing_if = "is_default_priority")]
    pub priority: u32,
    /// When the member last rejoined by itself with an empty directory, oldest first, in milliseconds since the Unix
    /// epoch by the leader's clock. Empty for an identity that a bootstrap or an operator has created.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rejoin_times_ms: Vec<u64>,
}

/// The attributes that an initial member announces to the others during bootstrap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialMember {
    /// The member's node id.
    pub id: NodeId,
    /// The random ID of the member's data directory.
    pub incarnation: u64,
    /// The highest feature level that the member supports.
    pub feature_level: u32,
}

/// A requested membership change. A member is identified by its name or its id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MemberChange {
    /// Add a member as a learner.
    Add {
        /// The new member's name.
        name: String,
        /// The URLs at which peers reach the new member.
        peer_urls: Vec<String>,
        /// Whether the member stays a learner until promoted explicitly, even after it has caught up.
        no_auto_promote: bool,
    },
    /// Promote a learner to a voter.
    Promote {
        /// The learner's name or id.
        member: String,
    },
    /// Remove a member.
    Remove {
        /// The member's name or id.
        member: String,
    },
    /// Replace the placeholder name of a member on its first start.
    Name {
        /// The member's id.
        member: NodeId,
        /// The name with which the member has started.
        name: String,
    },
    /// Record the ID of a member's data directory on its first start, so that it cannot rejoin with another directory.
    Pin {
        /// The member's name.
        name: String,
        /// The random ID of the member's data directory.
        incarnation: u64,
        /// The highest feature level that the member supports.
        feature_level: u32,
    },
    /// Change the URLs at which a member's peers reach it, its leader priority, or both.
    Update {
        /// The member's name or id.
        member: String,
        /// The member's new peer URLs. With a priority, an empty list keeps the current ones.
        peer_urls: Vec<String>,
        /// The member's new leader priority; `None` keeps the current one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        priority: Option<u32>,
    },
    /// Require the leader's feature level of every member, which ends the possibility of a rollback.
    FinalizeUpgrade,
    /// Change the [lineage](Membership::lineage), because a clone of the cluster has the same one. Only a leader asks
    /// this.
    Fork {
        /// Nothing changes unless this is still the lineage.
        old: u64,
        /// The new lineage; never 0.
        new: u64,
    },
}

/// Why a membership or its encoding is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid membership: {0}")]
pub struct MembershipError(String);

const fn default_priority() -> u32 {
    DEFAULT_PRIORITY
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes the field by reference")]
const fn is_default_priority(priority: &u32) -> bool {
    *priority == DEFAULT_PRIORITY
}

impl Membership {
    /// Creates the bootstrap membership, in which all `members` are voters.
    pub fn first(members: &[Member]) -> Self {
        let configured = |member: &Member| ConfiguredMember::new(member.id, &member.name, &member.peer_urls);
        let mut members: Vec<_> = members.iter().map(configured).collect();
        members.sort_by_key(|member| member.id);
        Self {
            index: LogIndex::ZERO,
            feature_level: 0,
            voters: members.iter().map(|member| member.id).collect(),
            outgoing: Vec::new(),
            learners: Vec::new(),
            members,
            lineage: 0,
        }
    }

    /// Adds the data directory IDs and feature levels exchanged during bootstrap to the bootstrap membership. Has no
    /// effect on later memberships. The IDs stop an empty directory from replacing one with votes or entries.
    #[must_use]
    pub fn with_initial_members(mut self, initial_members: &[InitialMember]) -> Self {
        for initial in initial_members.iter().filter(|_| self.index == LogIndex::ZERO) {
            if let Some(member) = self.members.iter_mut().find(|member| member.id == initial.id) {
                member.incarnation = initial.incarnation;
                member.feature_level = initial.feature_level;
            }
        }
        self
    }

    /// Returns the bootstrap attributes of each member whose data directory ID is known.
    pub fn initial_members(&self) -> Vec<InitialMember> {
        let known = self.members.iter().filter(|member| member.incarnation != 0);
        let initial = |member: &ConfiguredMember| InitialMember {
            id: member.id,
            incarnation: member.incarnation,
            feature_level: member.feature_level,
        };
        known.map(initial).collect()
    }

    /// Whether this is a joint configuration, in which two majorities must agree.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether this member votes.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Whether the data directory IDs of a majority of the members are known.
    pub fn has_pinned_majority(&self) -> bool {
        2 * self.initial_members().len() > self.members.len()
    }

    /// Whether this is an initial member without which the cluster was bootstrapped, and which has not joined since.
    pub fn is_late(&self, id: NodeId) -> bool {
        let is_missing =
            |member: &ConfiguredMember| member.added_index == LogIndex::ZERO && member.incarnation == 0;
        self.index > LogIndex::ZERO && self.member(id).is_some_and(is_missing)
    }

    /// The member with this name or, if there is none, with this id.
    pub fn find(&self, name_or_id: &str) -> Option<&ConfiguredMember> {
        // A member that is being removed may share its name with its replacement: take the newer one.
        let named = self.members.iter().filter(|member| member.name == name_or_id);
        let named = named.max_by_key(|member| member.added_index);
        named.or_else(|| self.member(NodeId::new(name_or_id.parse().ok()?)))
    }

    /// The member as which a node would join: the one with its name, or else the unnamed one at its peer URL.
    pub fn find_joining(&self, name: &str, peer_url: &str) -> Option<&ConfiguredMember> {
        let is_awaited = |member: &&ConfiguredMember| {
            member.is_unnamed() && member.peer_urls.iter().any(|url| url == peer_url)
        };
        self.find(name).filter(|member| member.name == name).or_else(|| self.members.iter().find(is_awaited))
    }

    /// The member with this id.
    pub fn member(&self, id: NodeId) -> Option<&ConfiguredMember> {
        self.members.binary_search_by_key(&id, |member| member.id).ok().map(|at| &self.members[at])
    }

    /// Returns this configuration's index if it proves that `node` was removed. For that, the configuration must not be
    /// joint, must not list the node, and must be no older than `added_index`, the entry that added the node.
    pub fn removal_index(&self, node: NodeId, added_index: LogIndex) -> Option<LogIndex> {
        let is_final = self.index > LogIndex::ZERO && !self.is_joint();
        let is_known = added_index <= self.index;
        (is_final && is_known && self.member(node).is_none()).then_some(self.index)
    }

    /// Returns a mutable reference to the member with this id.
    pub fn member_mut(&mut self, id: NodeId) -> Option<&mut ConfiguredMember> {
        self.members.binary_search_by_key(&id, |member| member.id).ok().map(|at| &mut self.members[at])
    }

    /// Checks the invariants. [`Self::encode`] and [`Self::decode`] do so too.
    ///
    /// # Errors
    /// Fails if the membership violates an invariant, for example if it has no voters or is too large.
    pub fn check(&self) -> Result<(), MembershipError> {
        self.encode().map(drop)
    }

    /// Encodes the membership as canonical JSON, without whitespace.
    ///
    /// # Errors
    /// Fails if the membership violates an invariant; see [`Self::check`].
    pub fn encode(&self) -> Result<Vec<u8>, MembershipError> {
        check(self.index.get() < MAX_COUNTER, || {
            format!("the configuration's log index {} is out of range", self.index)
        })?;
        check(self.members.len() <= MAX_MEMBERS, || format!("too many members: {}", self.members.len()))?;
        check(!self.voters.is_empty(), || "no voters".to_owned())?;
        let ids: Vec<NodeId> = self.members.iter().map(|member| member.id).collect();
        check(is_strictly_increasing(&ids), || "member ids are unsorted or repeated".to_owned())?;
        let lists = [("voters", &self.voters), ("outgoing", &self.outgoing), ("learners", &self.learners)];
        for (list, ids) in lists {
            check(is_strictly_increasing(ids), || format!("{list} ids are unsorted or repeated"))?;
            if let Some(id) = ids.iter().find(|id| self.member(**id).is_none()) {
                return Err(MembershipError(format!("the {list} list contains {id}, which is not a member")));
            }
        }
        let both = self.voters.iter().find(|id| self.learners.contains(id));
        check(both.is_none(), || "a voter is also a learner".to_owned())?;
        for member in &self.members {
            member.check(self)?;
        }
        let json = serde_json::to_vec(self).map_err(|error| MembershipError(error.to_string()))?;
        check(json.len() <= MAX_MEMBERSHIP_BYTES, || {
            format!("the encoded configuration is too large: {} bytes", json.len())
        })?;
        Ok(json)
    }

    /// Decodes a membership, accepting only the canonical encoding that [`Self::encode`] produces.
    ///
    /// # Errors
    /// Fails if the bytes are not canonical JSON, or the membership violates an invariant.
    pub fn decode(json: &[u8]) -> Result<Self, MembershipError> {
        check(json.len() <= MAX_MEMBERSHIP_BYTES, || {
            format!("the encoded configuration is too large: {} bytes", json.len())
        })?;
        // serde's error message may quote an untrusted field name, so replace any control characters.
        let invalid =
            |error: serde_json::Error| MembershipError(error.to_string().replace(char::is_control, "?"));
        let membership: Self = serde_json::from_slice(json).map_err(invalid)?;
        check(membership.encode()? == json, || "the JSON is not canonical".to_owned())?;
        Ok(membership)
    }
}

impl ConfiguredMember {
    /// A member with the default settings, whose data directory and feature level are not known yet.
    pub fn new(id: NodeId, name: &str, peer_urls: &[String]) -> Self {
        Self {
            id,
            name: name.to_owned(),
            peer_urls: peer_urls.to_vec(),
            client_urls: Vec::new(),
            incarnation: 0,
            added_index: LogIndex::ZERO,
            feature_level: 0,
            no_auto_promote: false,
            priority: DEFAULT_PRIORITY,
            rejoin_times_ms: Vec::new(),
        }
    }

    /// The member's id, name and peer URLs.
    pub fn contact(&self) -> Member {
        Member { id: self.id, name: self.name.clone(), peer_urls: self.peer_urls.clone() }
    }

    /// Whether the member is an initial one, or has joined.
    pub fn has_started(&self) -> bool {
        self.incarnation != 0 || self.added_index == LogIndex::ZERO
    }

    /// Whether the member is known only by its peer URLs, and takes its name when it starts.
    pub fn is_unnamed(&self) -> bool {
        !self.has_started() && self.name.starts_with(UNNAMED_PREFIX)
    }

    fn check(&self, membership: &Membership) -> Result<(), MembershipError> {
        let Self { id, name, added_index, .. } = self;
        check(id.get() != 0, || "a member has the id 0".to_owned())?;
        let has_role = [&membership.voters, &membership.outgoing, &membership.learners]
            .iter()
            .any(|ids| ids.contains(id));
        check(has_role, || format!("member {id} is neither a voter nor a learner"))?;
        check(*added_index <= membership.index, || {
            format!("member {id} was added at log index {added_index}, after this configuration's own index")
        })?;
        check(self.priority <= MAX_PRIORITY, || format!("the priority of member {id} is out of range"))?;
        let plain = |text: &str, max_len: usize| {
            (1..=max_len).contains(&text.len()) && !text.chars().any(|char| char.is_control())
        };
        check(plain(name, MAX_NAME_BYTES), || {
            format!("the name of member {id} is empty, too long or unprintable")
        })?;
        let mut urls = self.peer_urls.iter().chain(&self.client_urls);
        check(urls.all(|url| plain(url, MAX_URL_BYTES)), || {
            format!("a URL of member {id} is empty, too long or unprintable")
        })
    }
}

fn check(holds: bool, what: impl FnOnce() -> String) -> Result<(), MembershipError> {
    if holds { Ok(()) } else { Err(MembershipError(what())) }
}

/// Whether each id is above the one before it.
fn is_strictly_increasing(ids: &[NodeId]) -> bool {
    ids.is_sorted_by(|before, after| before < after)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64) -> NodeId {
        NodeId::new(number)
    }

    fn members(ids: &[u64]) -> Vec<Member> {
        let member = |&number: &u64| Member {
            id: id(number),
            name: format!("n{number}"),
            peer_urls: vec![format!("http://n{number}:2380")],
        };
        ids.iter().map(member).collect()
    }

    fn joint() -> Membership {
        let mut membership = Membership::first(&members(&[4, 1, 3, 2]));
        membership.index = LogIndex::new(9);
        membership.voters = vec![id(1), id(2)];
        membership.outgoing = vec![id(2), id(3)];
        membership.learners = vec![id(3), id(4)];
        membership
    }

    #[test]
    fn a_membership_has_one_canonical_encoding() {
        let membership = Membership::first(&members(&[7]));
        let json = r#"{"index":0,"feature_level":0,"voters":[7],"outgoing":[],"learners":[],"members":[{"id":7,"name":"n7","peer_urls":["http://n7:2380"],"client_urls":[],"incarnation":0,"added_index":0,"feature_level":0}]}"#;
        assert_eq!(membership.encode().unwrap(), json.as_bytes());
        assert_eq!(Membership::decode(json.as_bytes()), Ok(membership));
        let others = [
            json.replace("{\"index\":0", "{ \"index\":0"),
            json.replace("n7\",", "\\u006e7\","),
            json.replace(",\"incarnation\":0", ""),
            json.replace("\"incarnation\":0", "\"incarnation\":0,\"zone\":1"),
            json.replace("\"index\":0,\"feature_level\":0", "\"feature_level\":0,\"index\":0"),
            format!("{json}\n"),
        ];
        for other in others {
            assert_ne!(other, json);
            Membership::decode(other.as_bytes()).expect_err(&other);
        }
    }

    #[test]
    fn an_update_without_a_priority_has_the_encoding_of_the_previous_release() {
        let json = r#"{"update":{"member":"n1","peer_urls":["u"]}}"#;
        let update: MemberChange = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&update).unwrap(), json);
    }

    #[test]
    fn a_joint_membership_round_trips_and_finds_its_members() {
        let membership = joint();
        membership.check().unwrap();
        assert_eq!(Membership::decode(&membership.encode().unwrap()), Ok(membership.clone()));
        assert_eq!(membership.member(id(3)).map(|member| &*member.name), Some("n3"));
        assert_eq!(membership.member(id(5)), None);
    }

    #[test]
    fn each_violated_invariant_is_reported() {
        type Break = fn(&mut Membership);
        let broken: [(Break, &str); 14] = [
            (|it| it.members[0].priority = MAX_PRIORITY + 1, "the priority of member 1"),
            (|it| it.voters.clear(), "no voters"),
            (|it| it.voters.reverse(), "voters ids are unsorted or repeated"),
            (|it| it.outgoing.insert(0, id(2)), "outgoing ids are unsorted or repeated"),
            (|it| it.learners.push(id(5)), "the learners list contains 5, which is not a member"),
            (|it| it.learners.insert(0, id(1)), "a voter is also a learner"),
            (|it| it.learners.truncate(1), "member 4 is neither a voter nor a learner"),
            (|it| it.members.swap(2, 3), "member ids are unsorted or repeated"),
            (
                |it| it.members[1].added_index = LogIndex::new(10),
                "added at log index 10, after this configuration",
            ),
            (|it| it.members[0].name.clear(), "the name of member 1"),
            (|it| it.members[0].name.push('\n'), "the name of member 1"),
            (|it| it.members[0].peer_urls.push("u".repeat(513)), "a URL of member 1"),
            (|it| it.index = LogIndex::new(MAX_COUNTER), "is out of range"),
            (|it| it.members[2].client_urls = vec!["u".repeat(MAX_URL_BYTES); 64], "too large: 33525 bytes"),
        ];
        for (break_it, expected) in broken {
            let mut membership = joint();
            break_it(&mut membership);
            let error = membership.check().unwrap_err().to_string();
            assert!(error.contains(expected), "{error:?} does not say {expected:?}");
            membership.encode().unwrap_err();
            let json = serde_json::to_vec(&membership).unwrap();
            Membership::decode(&json).unwrap_err();
        }
        let ids: Vec<u64> = (1..=65).collect();
        Membership::first(&members(&ids[..64])).check().unwrap();
        Membership::first(&members(&ids)).check().unwrap_err();
        Membership::decode(&[b' '; MAX_MEMBERSHIP_BYTES + 1]).unwrap_err();
    }
}
