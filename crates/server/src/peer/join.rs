//! Bootstrap and join: a node with a new data directory asks its configured members whether the cluster exists.
//!
//! An empty directory may belong to a new cluster. But it may also have replaced a directory that held votes and
//! acknowledged entries: the disk was swapped or is not mounted, or the path is mistyped. A node that has lost this
//! state must not take part in Raft under its old id, or acknowledged writes could be lost. So, regardless of the
//! flags:
//!
//! - If the cluster exists and expects a node of this name, the node joins.
//! - If the member of this name has another directory, the node waits to replace it: see the module `rejoin`.
//! - If the cluster exists and the node can neither join nor rejoin, it refuses to start.
//! - The node bootstraps the cluster only if all other initial members agree. Under `lograft etcd`, a majority
//!   suffices if the others are absent: see the module `majority`.
//!
//! While it waits, the node answers join requests from other new nodes. Each data directory has a unique id, its
//! *incarnation*, which is durable before the first request. The initial members exchange their incarnations and
//! persist them before starting. From the first entry on, they can therefore refuse a member whose directory was
//! replaced by an empty one.
//!
//! A node that started a cluster alone has no other members in its flags, even after the cluster has grown. If it loses
//! its directory, the only sign of the cluster is that the other members keep dialing its address. So an empty node
//! listens briefly for such [calls](Calls) before it bootstraps. A node with configured initial
//! members joins only their cluster, because the CA may also have signed certificates for other clusters.

mod answer;
mod calls;
mod rejoin;
mod request;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lograft_actor::sanitize::sanitize;
use lograft_net::REDIAL_INTERVAL;
use lograft_node::{InitialMemberInfo, JoinResult, JoinedMember};
use lograft_proto::v1;
use lograft_proto::v1::join_response::Answer;
use lograft_types::{
    ClusterId, ConfiguredMember, Identity, Instance, LogIndex, MAX_NAME_BYTES, Member, Membership, NodeId,
    is_downgrade, level,
};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::peer::Dialer;
use crate::peer::majority::{Absence, Attendance};
use crate::peer::wire::{PROTOCOL, identity};
use rejoin::{best_wait, current_wait};
use request::ask;

pub use answer::JoiningNodeService;
pub(crate) use answer::evaluate_join;
pub(super) use answer::{join_response, may_rejoin};
pub use calls::Calls;
pub(crate) use lograft_node::JoinVerdict;
pub use rejoin::{RejoinState, RejoinWait};
pub use request::AddressChange;
pub(super) use request::join_request;
pub(crate) use request::members;

/// The delay between two rounds of join requests.
const PAUSE: Duration = Duration::from_millis(100);
/// How long an empty node listens for peers before it bootstraps.
///
/// Members of an existing cluster redial an unreachable host at a fixed interval. This period is 1 s longer, since a
/// member may also be backing off or waiting for DNS.
const LISTEN_PERIOD: Duration = REDIAL_INTERVAL.saturating_add(Duration::from_secs(1));
/// How long a node on a loopback address listens for peers before it bootstraps. Failed connection attempts return
/// immediately on loopback, so the period only has to exceed the peers' reconnect backoff.
const LOOPBACK_LISTEN_PERIOD: Duration = Duration::from_millis(500);
/// The number of inconclusive join attempts that may postpone the bootstrap, however long they take.
///
/// Before it bootstraps, a new node listens for peers of an existing cluster, and sends a join request to any peer that
/// dials it. An inconclusive answer restarts the listening period, because that cluster may be electing a leader. The
/// period is no longer restarted once both this count and [`CALLER_PERIOD`] are exceeded, so that no peer can block the
/// bootstrap forever.
const CALLER_QUESTIONS: u32 = 3;
/// For this long after startup, a new node postpones its bootstrap whenever a peer dials it but gives no conclusive
/// answer to its join request. After this time, only the first [`CALLER_QUESTIONS`] such answers postpone it.
const CALLER_PERIOD: Duration = Duration::from_secs(5);
/// A new node sends a join request to each peer that dials it. This is the maximum number of peers queued for such a
/// request. If the queue is full, the peer is ignored, and dials again later.
pub(crate) const MAX_CALLERS: usize = 16;
/// How often a joining node logs the members that it is waiting for.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);
/// The explanation that a node restored from a backup shows while it waits for a member that was not restored from the
/// same backup.
const NOT_RESTORED: &str =
    "that member was not restored from this backup: stop it and restore the same backup on it";
const HAS_DATA: &str = "that member has data and is calling this node, so no empty cluster is bootstrapped: make it \
                        reachable and restore its quorum, or stop it if its data is obsolete";
const OTHER_STATE: &str = "that member was restored with other data: restore the same backup on all members";

/// A node that starts with a new data directory, and the members that it contacts to join or bootstrap a cluster.
#[derive(Clone, Debug)]
pub struct JoiningNode {
    /// The node's member name.
    pub name: String,
    /// The node's peer URL.
    pub url: String,
    /// The unique id of the node's data directory.
    pub incarnation: u64,
    /// The highest feature level (cluster version) that the node supports. 0 turns the join request into a probe: the
    /// node only asks whether the cluster expects it, and the cluster never admits it.
    pub feature_level: u32,
    /// The id of the cluster that the node would bootstrap; `None` if it may only join.
    pub bootstrap_cluster: Option<ClusterId>,
    /// The token of that cluster, if one was given.
    pub cluster_token: Option<String>,
    /// The other members by name, each with a peer URL.
    pub others: Vec<(String, String)>,
    /// Whether the peer address stays the same across restarts, so that an existing cluster may already be dialing it.
    pub has_lasting_address: bool,
    /// Whether the peer address is reachable only from this machine.
    pub is_local: bool,
    /// The checksum of the node's state, if it was restored from a backup. A refusal from a surviving node of the old
    /// cluster is then not final: this node keeps retrying.
    pub restored_crc32c: Option<u32>,
    /// Whether the node bootstraps only with all initial members, and not with a majority.
    pub waits_for_all: bool,
    /// The members that are calling this node.
    pub calls: Calls,
    /// Publishes why the node waits to rejoin; `None` if it accepts a refusal instead.
    pub rejoin: Option<RejoinState>,
    /// Opens connections to the other members.
    pub dialer: Dialer,
}

/// A peer that dialed this node's address, expecting a member of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The caller's member name.
    pub name: String,
    /// The caller's cluster id.
    pub cluster: ClusterId,
    /// The peer URLs that the caller advertises.
    pub peer_urls: Vec<String>,
    /// The member that the caller expects at this address.
    pub wants: NodeId,
}

/// A refused join: the cluster exists and does not accept this node's data directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{member} refused this node: {reason}")]
pub struct JoinRefusal {
    /// The name of the member that refused the join.
    pub member: String,
    /// Why the join was refused, and how to fix it.
    pub reason: String,
    /// Whether an earlier or concurrent join request got no conclusive answer. The cluster may then have recorded this
    /// node's data directory ID in its configuration despite the refusal.
    pub may_be_known: bool,
}

/// One member's answer to a join request.
#[derive(Clone, Debug, PartialEq, Eq)]
enum JoinAnswer {
    /// The responding member agrees to bootstrap a new cluster. `own` holds that member's data directory id and feature
    /// level. If the member has already bootstrapped, `known` holds the same data for all initial members, as persisted
    /// by that member.
    MayBootstrap {
        own: InitialMemberInfo,
        known: BTreeMap<String, InitialMemberInfo>,
    },
    Joined(JoinedMember),
    /// The join was refused. Holds the reason, and the id of the existing member that has this node's name (0 if none).
    Refused(String, NodeId),
    /// The leader may replace the member that has this node's name.
    Wait(RejoinWait),
    /// See [`JoinResult::Late`].
    Late,
    /// The member gave an inconclusive response, so the request is retried. Holds the reason.
    Nothing(String),
    /// Nothing was received from the member's address. Holds the reason.
    Silent(String),
}

/// The answers of a round that has neither admitted nor refused the node.
struct Tally {
    initial_members: BTreeMap<String, InitialMemberInfo>,
    /// The members that have not agreed to a bootstrap, each with the reason in brackets.
    missing: Vec<String>,
    attendance: Attendance,
}

impl Caller {
    /// Returns the sender of a handshake, or `None` if it advertises no peer URL.
    pub(crate) fn from_handshake(hello: &v1::HandshakeRequest) -> Option<Self> {
        let name = sanitize(&hello.name, MAX_NAME_BYTES);
        let peer_urls = hello.peer_urls.clone();
        let wants = NodeId::new(hello.to);
        (!peer_urls.is_empty()).then_some(Self {
            name,
            cluster: ClusterId::new(hello.cluster_id),
            peer_urls,
            wants,
        })
    }
}

impl JoiningNode {
    /// Sends join requests until the node may bootstrap, is admitted or is refused. `callers` yields peers that dialed
    /// this node. `awaited` publishes the members that the node is still waiting for, with reasons.
    ///
    /// # Errors
    /// [`JoinRefusal`] if the cluster exists and does not expect this data directory.
    pub async fn ask(
        &self,
        callers: &mut mpsc::Receiver<Caller>,
        awaited: &watch::Sender<Vec<String>>,
    ) -> Result<JoinResult, JoinRefusal> {
        let begun = Instant::now();
        let listens = match self.has_lasting_address {
            true if self.is_local => LOOPBACK_LISTEN_PERIOD,
            true => LISTEN_PERIOD,
            false => Duration::ZERO,
        };
        let mut reminders = 0;
        let mut may_be_known = false;
        let mut listening_since = begun;
        let mut questions = 0;
        let mut last_caller = None;
        let mut absence = Absence::default();
        loop {
            let answers = self.ask_all().await;
            may_be_known |= answers
                .iter()
                .any(|(_, answer)| matches!(answer, JoinAnswer::Nothing(_) | JoinAnswer::Silent(_)));
            if let Some(outcome) = decisive_result(&answers) {
                return outcome.map_err(|refused| JoinRefusal { may_be_known, ..refused });
            }
            if let Some(wait) = best_wait(&answers) {
                return self.await_replacement(wait.clone(), callers).await;
            }
            let Tally { initial_members, mut missing, attendance } = self.tally(answers);
            absence.record(attendance);
            let blocking = self.calls.blocking(|name| initial_members.contains_key(name));
            for name in &blocking {
                missing.retain(|member| !member.starts_with(&format!("{name} (")));
                missing.push(format!("{name} ({HAS_DATA})"));
            }
            if *awaited.borrow() != missing {
                awaited.send_replace(missing.clone());
            }
            if let Ok(caller) = callers.try_recv() {
                last_caller = Some((caller.name.clone(), caller.cluster));
                if let Some(outcome) = self.ask_caller(caller).await {
                    return outcome;
                }
                if let Some(wait) = current_wait(self.rejoin.as_ref()) {
                    return self.await_replacement(wait, callers).await;
                }
                questions += 1;
                // A lone node cannot tell whether the caller belongs to its cluster, so it waits only for a while.
                if self.others.is_empty()
                    && (questions <= CALLER_QUESTIONS || begun.elapsed() < CALLER_PERIOD)
                {
                    listening_since = Instant::now();
                }
            }
            let waited = begun.elapsed();
            // A member that has bootstrapped with this node needs it for its quorum, whatever the others do now.
            let is_pinned = initial_members.contains_key(&self.name);
            let has_majority = is_pinned || absence.is_confirmed();
            let has_quorum =
                missing.is_empty() || (has_majority && !self.waits_for_all && blocking.is_empty());
            if has_quorum && self.bootstrap_cluster.is_some() && listening_since.elapsed() >= listens {
                // Warn only if this node was dialed from a different cluster. Being dialed from its own cluster is
                // normal, because another initial member may have finished bootstrapping first.
                if let Some((caller, cluster)) = last_caller
                    && Some(cluster) != self.bootstrap_cluster
                {
                    warn!(
                        caller,
                        %cluster,
                        "bootstrapping a new cluster, although a member of an existing cluster dialed this address \
                         and did not admit this node. If this node should join the existing cluster instead, stop \
                         this node, move its data directory away, and check that it can reach the member that dialed"
                    );
                }
                if !missing.is_empty() {
                    warn!(
                        absent = missing.join(", "),
                        "bootstrapping with a majority of the initial members"
                    );
                }
                return Ok(JoinResult::Bootstrap(initial_members));
            }
            if !missing.is_empty() && waited >= REMINDER_INTERVAL * reminders {
                reminders = u32::try_from(waited.as_secs() / REMINDER_INTERVAL.as_secs())
                    .unwrap_or(u32::MAX)
                    .saturating_add(1);
                warn!(
                    missing = missing.join(", "),
                    "first start: waiting for the other members to report whether the cluster exists"
                );
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn tally(&self, answers: Vec<(String, JoinAnswer)>) -> Tally {
        let mut attendance = Attendance { members: self.others.len() + 1, ready: 1, absent: 0 };
        let mut missing = Vec::new();
        let mut initial_members = BTreeMap::new();
        let mut written = BTreeMap::new();
        for (member, answer) in answers {
            match answer {
                JoinAnswer::MayBootstrap { own, known } if self.bootstrap_cluster.is_some() => {
                    attendance.ready += 1;
                    initial_members.insert(member, own);
                    written.extend(known);
                }
                JoinAnswer::MayBootstrap { .. } => missing.push(format!(
                    "{member} (has not joined a cluster either; if no member has data, see \
                         `lograft help troubleshooting`, \"All data directories are lost\")"
                )),
                JoinAnswer::Nothing(why) => missing.push(format!("{member} ({why})")),
                JoinAnswer::Silent(why) => {
                    attendance.absent += 1;
                    missing.push(format!("{member} ({why})"));
                }
                JoinAnswer::Joined(_) | JoinAnswer::Refused(..) | JoinAnswer::Late | JoinAnswer::Wait(_) => {
                    unreachable!("a decisive answer should have ended the join")
                }
            }
        }
        if self.is_restored() {
            attendance.absent = missing.len();
        }
        // If another member has already bootstrapped, the data directory ids that it persisted override the ids just
        // reported, because a member's directory may have been replaced since that bootstrap.
        initial_members.extend(written);
        Tally { initial_members, missing, attendance }
    }

    /// Sends a join request to a peer that expects a member at this address. Returns `None` if this node is not that
    /// member, or the answer is inconclusive. An answer to wait also gives `None`, and is published in
    /// [`Self::rejoin`].
    pub async fn ask_caller(&self, caller: Caller) -> Option<Result<JoinResult, JoinRefusal>> {
        let Caller { name: member, cluster, peer_urls, wants } = caller;
        if !self.dialer.may_be(&self.name, &self.url, cluster) {
            return None;
        }
        // Try all of the caller's URLs concurrently, since some may be stale and unresponsive.
        let mut answers = FuturesUnordered::new();
        for url in &peer_urls {
            if !is_downgrade(&peer_urls[..1], url) {
                answers.push(ask(&self.dialer, &member, url, self.request()));
            }
        }
        while let Some(answer) = answers.next().await {
            // The peer was authenticated only for the cluster in its handshake, so ignore a response for any other.
            let answer = answer.ok().filter(|response| response.cluster_id == cluster.get());
            match answer.map(|response| self.interpret_response(response)) {
                Some(JoinAnswer::Joined(joined)) if joined.identity.node == wants => {
                    return Some(Ok(JoinResult::Joined(joined)));
                }
                Some(JoinAnswer::Refused(reason, id)) if id == wants => {
                    return Some(Err(JoinRefusal { member: member.clone(), reason, may_be_known: false }));
                }
                Some(JoinAnswer::Wait(wait)) if wait.replaces == wants => {
                    self.publish(wait);
                    return None;
                }
                // The peer's cluster expects a member with another name at this address. Fail instead of bootstrapping,
                // or that member's clients would connect to a new, empty cluster.
                Some(JoinAnswer::Refused(..) | JoinAnswer::Wait(_))
                    if self.others.is_empty() && self.bootstrap_cluster.is_some() =>
                {
                    let reason = format!(
                        "the existing cluster expects member {wants} at this address, but that member is not named \
                         {} like this node: start this node with the name that `lograft member list` shows for \
                         member {wants}, or remove member {wants}, or give this node another peer URL",
                        self.name
                    );
                    return Some(Err(JoinRefusal { member: member.clone(), reason, may_be_known: false }));
                }
                // Ignore other answers: a cluster that dials this address by mistake must not block this node's
                // startup.
                Some(
                    JoinAnswer::Joined(_)
                    | JoinAnswer::Refused(..)
                    | JoinAnswer::Wait(_)
                    | JoinAnswer::MayBootstrap { .. }
                    | JoinAnswer::Late
                    | JoinAnswer::Nothing(_)
                    | JoinAnswer::Silent(_),
                )
                | None => {}
            }
        }
        None
    }

    /// Sends a join request to all other members concurrently, and returns their answers in the order of `others`.
    /// Returns as soon as one member admits this node, so that an unreachable member does not delay the join.
    async fn ask_all(&self) -> Vec<(String, JoinAnswer)> {
        let ask = async |index: usize| (index, self.ask_one(index).await);
        let mut pending: FuturesUnordered<_> = (0..self.others.len()).map(ask).collect();
        let mut answers = BTreeMap::new();
        while let Some((index, answer)) = pending.next().await {
            let has_joined = matches!(answer, JoinAnswer::Joined(_));
            answers.insert(index, (self.others[index].0.clone(), answer));
            if has_joined {
                break;
            }
        }
        answers.into_values().collect()
    }

    async fn ask_one(&self, index: usize) -> JoinAnswer {
        let (member, url) = &self.others[index];
        match ask(&self.dialer, member, url, self.request()).await {
            // The URL leads to a different member. Its data directory id must not be recorded under the wrong name,
            // because that record is permanent.
            Ok(v1::JoinResponse { name, cluster_id, .. })
                if self.bootstrap_cluster == Some(ClusterId::new(cluster_id))
                    && !name.is_empty()
                    && name != *member =>
            {
                JoinAnswer::Nothing(format!(
                    "the peer URL leads to {name} instead: check the URLs in --initial-cluster"
                ))
            }
            Ok(response) => self.interpret_response(response),
            Err(failure) if failure.is_silent => JoinAnswer::Silent(failure.why),
            Err(failure) => JoinAnswer::Nothing(failure.why),
        }
    }

    fn is_restored(&self) -> bool {
        self.restored_crc32c.is_some()
    }

    fn request(&self) -> v1::JoinRequest {
        v1::JoinRequest {
            name: self.name.clone(),
            incarnation: self.incarnation,
            cluster_id: self.bootstrap_cluster.map_or(0, ClusterId::get),
            feature_level: self.feature_level,
            peer_urls: Vec::new(),
            is_restored: self.is_restored(),
            protocol: PROTOCOL,
            url: self.url.clone(),
            wants_rejoin: self.rejoin.is_some(),
            cluster_token: self.cluster_token.clone(),
        }
    }

    fn interpret_response(&self, response: v1::JoinResponse) -> JoinAnswer {
        let cluster = ClusterId::new(response.cluster_id);
        match response.answer() {
            Answer::New if self.bootstrap_cluster.is_some() && self.bootstrap_cluster != Some(cluster) => {
                let why = match (self.is_restored(), response.is_restored) {
                    (true, false) => NOT_RESTORED,
                    (false, true) => {
                        "that member was restored from a backup: stop this node and restore the same backup here"
                    }
                    (true, true) => {
                        "that member was restored from another backup or with other initial members: use the same backup and flags"
                    }
                    (false, false) => {
                        "that member has different initial members: use the same --initial-cluster on all nodes"
                    }
                };
                JoinAnswer::Nothing(why.to_owned())
            }
            // The cluster would start at that member's level.
            Answer::New | Answer::MayBootstrap if level::is_outdated(response.feature_level) => {
                JoinAnswer::Nothing(
                    "that member's release is too old: use the same release on all nodes".to_owned(),
                )
            }
            // Two majorities can choose different states for one cluster id.
            Answer::New | Answer::MayBootstrap
                if self
                    .restored_crc32c
                    .zip(response.restored_crc32c)
                    .is_some_and(|(own, other)| own != other) =>
            {
                JoinAnswer::Nothing(OTHER_STATE.to_owned())
            }
            Answer::New | Answer::MayBootstrap => {
                let own = InitialMemberInfo {
                    incarnation: response.incarnation,
                    feature_level: response.feature_level,
                };
                // Only a node that has bootstrapped sends the initial members.
                let known = Membership::decode(&response.membership)
                    .map(|membership| initial_member_infos(&membership));
                JoinAnswer::MayBootstrap { own, known: known.unwrap_or_default() }
            }
            Answer::Refused
                if response.is_late && self.is_restored() && self.bootstrap_cluster == Some(cluster) =>
            {
                JoinAnswer::Late
            }
            // A node restored from a backup does not treat a refusal as final, and keeps retrying. The refusing cluster
            // may come from an earlier restore of the same backup, which gives it the same cluster id. The operator may
            // want both clusters to keep running.
            Answer::Refused if self.is_restored() => JoinAnswer::Nothing(response.reason),
            Answer::Refused if response.may_rejoin && self.rejoin.is_some() => {
                JoinAnswer::Wait(RejoinWait::from_response(response))
            }
            Answer::Refused => JoinAnswer::Refused(response.reason, NodeId::new(response.node_id)),
            Answer::Joined => match Membership::decode(&response.membership) {
                Ok(membership) => {
                    let initial_members = membership.initial_members();
                    let voters = membership
                        .members
                        .into_iter()
                        .filter(|member| membership.voters.contains(&member.id));
                    let members = voters.map(|member| Member {
                        id: member.id,
                        name: member.name,
                        peer_urls: member.peer_urls,
                    });
                    JoinAnswer::Joined(JoinedMember {
                        identity: Identity { cluster, node: NodeId::new(response.node_id) },
                        added_index: LogIndex::new(response.added_index),
                        members: members.collect(),
                        initial_members,
                        ancestors: identity::decode(&response.cluster_identity, Instance::new(cluster))
                            .ancestors,
                    })
                }
                Err(error) => JoinAnswer::Nothing(error.to_string()),
            },
            Answer::Unspecified => JoinAnswer::Nothing("invalid join response".to_owned()),
        }
    }
}

/// Returns the final result of one round of join requests, if any. An admission overrides a refusal, because a lagging
/// member may not know yet that the node was added. So does an answer to wait.
fn decisive_result(answers: &[(String, JoinAnswer)]) -> Option<Result<JoinResult, JoinRefusal>> {
    let joined = answers.iter().find_map(|(_, answer)| match answer {
        JoinAnswer::Joined(joined) => Some(joined),
        _ => None,
    });
    if let Some(joined) = joined {
        info!(cluster = %joined.identity.cluster, node = %joined.identity.node, "joined a cluster");
        return Some(Ok(JoinResult::Joined(joined.clone())));
    }
    if best_wait(answers).is_some() {
        return None;
    }
    answers.iter().find_map(|(member, answer)| match answer {
        JoinAnswer::Refused(reason, _) => {
            let member = member.clone();
            let reason = reason.clone();
            Some(Err(JoinRefusal { member, reason, may_be_known: false }))
        }
        JoinAnswer::Late => Some(Ok(JoinResult::Late)),
        _ => None,
    })
}

/// Returns the data directory id (incarnation) and feature level of each member, by name. Omits members whose directory
/// id is unknown.
fn initial_member_infos(membership: &Membership) -> BTreeMap<String, InitialMemberInfo> {
    let known = membership.members.iter().filter(|member| member.incarnation != 0);
    let to_info = |member: &ConfiguredMember| InitialMemberInfo {
        incarnation: member.incarnation,
        feature_level: member.feature_level,
    };
    known.map(|member| (member.name.clone(), to_info(member))).collect()
}

#[cfg(test)]
mod tests;
