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
//!
//! This module sends the requests and keeps the time. The decisions are pure functions: the module `decision` has those
//! of the new node, and `answer` has that of a member.

pub(super) mod answer;
mod calls;
mod decision;
mod probe;
mod rejoin;
mod request;
mod service;
mod wire;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lograft_net::REDIAL_INTERVAL;
use lograft_node::JoinResult;
use lograft_proto::v1;
use lograft_runtime::sanitize::sanitize;
use lograft_types::{ClusterId, MAX_NAME_BYTES, NodeId, is_downgrade};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::peer::Dialer;
use crate::peer::majority::Absence;
use decision::{Decision, Facts, Finding, Round, decide, interpret, interpret_caller};
use request::ask;

pub use calls::Calls;
pub(super) use decision::Conclusion;
pub use rejoin::{RejoinState, RejoinWait};
pub use request::AddressChange;
pub(super) use request::join_request;
pub(crate) use request::members;
pub use service::JoiningNodeService;
pub(super) use wire::JoinAnswer;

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
const HAS_DATA: &str = "that member has data and is calling this node, so no empty cluster is bootstrapped: make it \
                        reachable and restore its quorum, or stop it if its data is obsolete";

/// A node that starts with a new data directory, and the members that it contacts to join or bootstrap a cluster.
#[derive(Clone, Debug, Default)]
pub struct JoiningNode {
    /// The node's member name.
    pub name: String,
    /// The node's peer URL.
    pub url: String,
    /// The unique id of the node's data directory.
    pub incarnation: u64,
    /// The highest feature level (cluster version) that the node supports. 0 turns the join request into a probe: the
    /// node only asks whether the cluster expects it, and the cluster never accepts it.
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
    /// Whether the node gives up that state if it finds a cluster, because it comes from `restore --if-new`.
    pub is_tentative: bool,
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

/// What a new node is waiting for, after a round of join requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Waiting {
    /// The members that keep it from bootstrapping, each with the reason in brackets.
    pub missing: Vec<String>,
    /// Whether it may bootstrap, has found no sign of a cluster, and lacks only the other initial members.
    pub found_no_cluster: bool,
}

/// The period in which a new node listens for the peers of an existing cluster.
struct Listening {
    period: Duration,
    begun: Instant,
    restarted: Instant,
    /// The number of callers that have given no conclusive answer.
    questions: u32,
    last_caller: Option<Caller>,
}

impl Listening {
    fn begin(node: &JoiningNode) -> Self {
        let period = match node.has_lasting_address {
            true if node.is_local => LOOPBACK_LISTEN_PERIOD,
            true => LISTEN_PERIOD,
            false => Duration::ZERO,
        };
        let now = Instant::now();
        Self { period, begun: now, restarted: now, questions: 0, last_caller: None }
    }

    /// Records a caller that has given no conclusive answer.
    fn record(&mut self, node: &JoiningNode, caller: Caller) {
        self.last_caller = Some(caller);
        self.questions += 1;
        // A lone node cannot tell whether the caller belongs to its cluster, so it waits only for a while.
        let is_patient = self.questions <= CALLER_QUESTIONS || self.begun.elapsed() < CALLER_PERIOD;
        if node.others.is_empty() && is_patient {
            self.restarted = Instant::now();
        }
    }

    fn is_over(&self) -> bool {
        self.restarted.elapsed() >= self.period
    }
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
    /// Sends join requests until the node may bootstrap, is accepted or is refused. `callers` yields peers that dialed
    /// this node. `waiting` publishes each change in what the node is waiting for.
    ///
    /// # Errors
    /// [`JoinRefusal`] if the cluster exists and does not expect this data directory.
    pub async fn ask(
        &self,
        callers: &mut mpsc::Receiver<Caller>,
        waiting: &watch::Sender<Waiting>,
    ) -> Result<JoinResult, JoinRefusal> {
        let mut listening = Listening::begin(self);
        let mut absence = Absence::default();
        let mut reminder = Instant::now();
        let mut may_be_known = false;
        let mut was_called = false;
        loop {
            let round = self.ask_all().await;
            may_be_known |= !round.missing.is_empty();
            if let Some(conclusion) = round.conclusion {
                return self.follow(conclusion, may_be_known, callers).await;
            }
            absence.record(round.attendance(self));
            if let Ok(caller) = callers.try_recv() {
                match self.ask_caller(&caller).await {
                    Some(conclusion) => return self.follow(conclusion, false, callers).await,
                    None => listening.record(self, caller),
                }
            }
            let calling = self.calls.blocking(|name| round.initial_members.contains_key(name));
            was_called |= !calling.is_empty();

            let decision = decide(Facts {
                may_bootstrap: self.bootstrap_cluster.is_some(),
                has_listened: listening.is_over(),
                all_agree: round.missing.is_empty(),
                waits_for_all: self.waits_for_all,
                has_majority: absence.is_confirmed(),
                is_pinned: round.initial_members.contains_key(&self.name),
                is_called: !calling.is_empty(),
                was_called,
                is_any_occupied: round.occupied > 0,
            });

            let missing = describe(&round.missing, &calling);
            if decision == Decision::Bootstrap {
                self.log_bootstrap(&missing, listening.last_caller);
                return Ok(JoinResult::Bootstrap(round.initial_members));
            }
            if !missing.is_empty() && Instant::now() >= reminder {
                reminder = Instant::now() + REMINDER_INTERVAL;
                warn!(
                    missing = missing.join(", "),
                    "first start: waiting for the other members to report whether the cluster exists"
                );
            }
            let now = Waiting { missing, found_no_cluster: decision == Decision::AwaitInitialMembers };
            if *waiting.borrow() != now {
                waiting.send_replace(now);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Acts on the answer of an existing cluster.
    async fn follow(
        &self,
        conclusion: Conclusion,
        may_be_known: bool,
        callers: &mut mpsc::Receiver<Caller>,
    ) -> Result<JoinResult, JoinRefusal> {
        let joined = match conclusion {
            Conclusion::Joined(joined) => joined,
            Conclusion::AwaitReplacement(wait) => self.await_replacement(wait, callers).await?,
            Conclusion::Late => return Ok(JoinResult::Late),
            Conclusion::Refused(refusal) => return Err(JoinRefusal { may_be_known, ..refusal }),
        };
        info!(cluster = %joined.identity.cluster, node = %joined.identity.node, "joined a cluster");
        Ok(JoinResult::Joined(joined))
    }

    fn log_bootstrap(&self, missing: &[String], last_caller: Option<Caller>) {
        // A call from this node's own cluster is normal, because another initial member may have finished first.
        if let Some(Caller { name, cluster, .. }) = last_caller
            && Some(cluster) != self.bootstrap_cluster
        {
            warn!(
                caller = name,
                %cluster,
                "bootstrapping a new cluster, although a member of an existing cluster dialed this address and did \
                 not accept this node. If this node should join the existing cluster instead, stop this node, move its \
                 data directory away, and check that it can reach the member that dialed"
            );
        }
        if !missing.is_empty() {
            warn!(absent = missing.join(", "), "bootstrapping with a majority of the initial members");
        }
    }

    /// Sends a join request to a peer that expects a member at this address. Returns `None` if this node is not that
    /// member, or the answer is inconclusive.
    pub(super) async fn ask_caller(&self, caller: &Caller) -> Option<Conclusion> {
        if !self.dialer.may_be(&self.name, &self.url, caller.cluster) {
            return None;
        }
        // Try all of the caller's URLs concurrently, since some may be stale and unresponsive.
        let dialer = self.dialer.anonymous();
        let mut answers = FuturesUnordered::new();
        for url in &caller.peer_urls {
            if !is_downgrade(&caller.peer_urls[..1], url) {
                answers.push(ask(&dialer, &caller.name, url, self.request()));
            }
        }
        while let Some(answer) = answers.next().await {
            if let Ok(answer) = answer
                && let Some(conclusion) = interpret_caller(self, caller, answer)
            {
                return Some(conclusion);
            }
        }
        None
    }

    /// Sends a join request to all other members concurrently, and tallies their answers in the order of `others`.
    /// Returns as soon as one member accepts this node, so that an unreachable member does not delay the join.
    async fn ask_all(&self) -> Round {
        let ask_one = async |index: usize| {
            let (member, url) = &self.others[index];
            (index, interpret(self, member, ask(&self.dialer, member, url, self.request()).await))
        };
        let mut pending: FuturesUnordered<_> = (0..self.others.len()).map(ask_one).collect();
        let mut findings = BTreeMap::new();
        while let Some((index, finding)) = pending.next().await {
            let has_joined = matches!(finding, Finding::Conclusive(Conclusion::Joined(_)));
            findings.insert(index, (self.others[index].0.clone(), finding));
            if has_joined {
                break;
            }
        }
        Round::tally(findings.into_values())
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
            is_restored: self.is_restored(),
            url: self.url.clone(),
            wants_rejoin: self.rejoin.is_some(),
            cluster_token: self.cluster_token.clone(),
            ..join_request()
        }
    }
}

/// Names the members that keep the node from bootstrapping, each with the reason in brackets.
fn describe(missing: &[(String, String)], calling: &[String]) -> Vec<String> {
    let not_calling = missing.iter().filter(|(name, _)| !calling.contains(name));
    let described = not_calling.map(|(name, why)| format!("{name} ({why})"));
    described.chain(calling.iter().map(|name| format!("{name} ({HAS_DATA})"))).collect()
}

#[cfg(test)]
mod tests;
