//! How a node with a new data directory finds out what it is: it asks the other members that it was told of.
//!
//! An empty directory may belong to a new cluster. It may also have taken the place of one that has made promises: the
//! disk was replaced, it is not mounted, or the path is mistyped. If such a node went on as if it were new, it would
//! vote and acknowledge again, and acknowledged writes could be lost. So, whatever the flags say:
//!
//! - If somebody knows the cluster, and the cluster waits for this name, the node joins.
//! - If somebody knows the cluster, and it does not wait for this directory, the node does not start.
//! - The node founds the cluster only if all other members have said that it may.
//!
//! Until then the node answers others that ask the same. The incarnation of the directory is durable before it asks. The
//! first members tell each other their incarnations, and write them down before they begin: from the first entry on, each
//! of them refuses an empty directory in the place of another.
//!
//! A node may know none of the others, because it is the first of a cluster that has grown. They know its address, and look
//! for it there. So a node without others listens for a moment before it founds a cluster by itself. A node that was given
//! its initial members joins only them: the CA may also have signed for servers that run other clusters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
pub(crate) use lograft_node::JoinVerdict;
use lograft_types::{
    ClusterId, ConfiguredMember, Identity, InitialMember, LogIndex, MAX_NAME_BYTES, Member, Membership,
    NodeId, level,
};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};
use tracing::{info, warn};

use crate::peer::Dialer;
use crate::peer::service::refused;
use crate::peer::wire::{PROTOCOL, check_protocol};
use crate::tls::Certificate;
use lograft_actor::rate_limited_log::RecentLines;
use lograft_actor::sanitize::sanitize;
use lograft_net::REDIAL_INTERVAL;
use lograft_net::wording;
use lograft_proto::v1;
use lograft_proto::v1::join_response::Answer;
use lograft_proto::v1::raft_client::RaftClient;
use lograft_proto::v1::raft_server::Raft;

/// How long a member may take to answer once it is connected: it may have to ask its leader, and commit an entry.
const JOIN_TIMEOUT: Duration = Duration::from_secs(6);
/// The pause between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a node that was told of no others listens for some that look for it.
///
/// 1 s longer than the interval at which a link dials a machine that was off: the link may also be backing off, or waiting for
/// DNS.
const LISTEN_PERIOD: Duration = REDIAL_INTERVAL.saturating_add(Duration::from_secs(1));
/// The same if only this machine reaches its address: then an attempt to connect fails at once, and only the pause after it
/// counts.
const LOOPBACK_LISTEN_PERIOD: Duration = Duration::from_millis(500);
/// A call that settles nothing restarts the listening period, because the caller's cluster may be electing a leader. That
/// ends after this many calls and [`CALLER_PERIOD`], so that no caller can block the bootstrap.
const CALLER_QUESTIONS: u32 = 3;
/// See [`CALLER_QUESTIONS`].
const CALLER_PERIOD: Duration = Duration::from_secs(5);
/// How many of them may wait to be asked. They call again.
pub(crate) const MAX_CALLERS: usize = 16;
/// How often the node logs whom it waits for.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);
/// How much of the explanation in another node's response is kept.
const MAX_REASON_BYTES: usize = 1024;
/// What a restored node says of one that is something else.
const NOT_RESTORED: &str = "has not restored this backup: stop it, and restore the backup there, too";

/// A new node, and the other members that it was told of.
#[derive(Clone, Debug)]
pub struct JoiningNode {
    /// Its name.
    pub name: String,
    /// The incarnation of its data directory.
    pub incarnation: u64,
    /// Its feature level; 0: it only asks, and must not be let in.
    pub feature_level: u32,
    /// The cluster that it would found, if it may.
    pub bootstrap_cluster: Option<ClusterId>,
    /// The other members by name, each with a peer URL.
    pub others: Vec<(String, String)>,
    /// Others may know its address already, because it was not drawn for this start.
    pub has_lasting_address: bool,
    /// Only this machine reaches its address.
    pub is_local: bool,
    /// It begins with a backup. Nodes of the cluster that was lost may still run, and have no say.
    pub is_restored: bool,
    /// Connects to them.
    pub dialer: Dialer,
}

/// What the new node is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinResult {
    /// One of the first members of a new cluster. By name, what the others have said about themselves.
    Bootstrap(BTreeMap<String, InitialMemberInfo>),
    /// A member that the cluster has waited for.
    Joined(JoinedMember),
}

/// What one of the first members says about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InitialMemberInfo {
    /// The incarnation of its data directory.
    pub incarnation: u64,
    /// Its feature level.
    pub feature_level: u32,
}

/// A node that looks for one of its cluster's members where this node is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// Its name.
    pub name: String,
    /// Its cluster.
    pub cluster: ClusterId,
    /// Where it may be.
    pub peer_urls: Vec<String>,
    /// The member that it looks for.
    pub wants: NodeId,
}

/// A member of a cluster that exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedMember {
    /// The cluster, and the node in it.
    pub identity: Identity,
    /// The entry that added the node.
    pub added_index: LogIndex,
    /// The voters of the cluster at that time.
    pub members: Vec<Member>,
    /// Their data directories.
    pub initial_members: Vec<InitialMember>,
}

/// The cluster exists, and does not wait for this data directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{member} says: {reason}")]
pub struct JoinRefusal {
    /// Who said so.
    pub member: String,
    /// Why, and what helps.
    pub reason: String,
    /// Another member was asked, and may have let this directory in before its answer was lost.
    pub may_be_known: bool,
}

/// What one of the others has said.
#[derive(Clone, Debug, PartialEq, Eq)]
enum JoinAnswer {
    /// The node may found the cluster, as far as this member knows. `known`: the first members, if it has founded it.
    MayBootstrap {
        own: InitialMemberInfo,
        known: BTreeMap<String, InitialMemberInfo>,
    },
    Joined(JoinedMember),
    /// Why not, and the member that has this node's name.
    Refused(String, NodeId),
    /// It did not answer, or its answer settles nothing: ask again.
    Nothing(String),
}

impl Caller {
    /// The sender of a handshake. `None`: it does not say where it is.
    pub(crate) fn from_handshake(hello: &v1::HandshakeRequest) -> Option<Self> {
        let name = sanitize(&hello.name, MAX_NAME_BYTES);
        let (peer_urls, wants) = (hello.peer_urls.clone(), NodeId::new(hello.to));
        (!peer_urls.is_empty()).then_some(Self {
            name,
            cluster: ClusterId::new(hello.cluster_id),
            peer_urls,
            wants,
        })
    }
}

impl JoiningNode {
    /// Asks until the answers settle what this node is. `callers`: nodes that look for somebody here. `awaited`: for whom
    /// this node still waits, and why.
    ///
    /// # Errors
    /// [`JoinRefusal`]
    pub async fn ask(
        &self,
        callers: &mut mpsc::Receiver<Caller>,
        awaited: &watch::Sender<Vec<String>>,
    ) -> Result<JoinResult, JoinRefusal> {
        let begun = Instant::now();
        let listens = match self.others.is_empty() && self.has_lasting_address {
            true if self.is_local => LOOPBACK_LISTEN_PERIOD,
            true => LISTEN_PERIOD,
            false => Duration::ZERO,
        };
        let (mut reminders, mut may_be_known, mut listening_since) = (0, false, begun);
        let (mut questions, mut last_caller) = (0, None);
        loop {
            let mut missing = Vec::new();
            let mut initial_members = BTreeMap::new();
            let mut written = BTreeMap::new();
            let answers = self.ask_all().await;
            may_be_known |= answers.iter().any(|(_, answer)| matches!(answer, JoinAnswer::Nothing(_)));
            if let Some(outcome) = decisive_result(&answers) {
                return outcome.map_err(|refused| JoinRefusal { may_be_known, ..refused });
            }
            for (member, answer) in answers {
                match answer {
                    JoinAnswer::MayBootstrap { own, known } if self.bootstrap_cluster.is_some() => {
                        initial_members.insert(member, own);
                        written.extend(known);
                    }
                    JoinAnswer::MayBootstrap { .. } => missing.push(format!("{member} (is new, too)")),
                    JoinAnswer::Joined(_) | JoinAnswer::Refused(..) => unreachable!("that settles it"),
                    JoinAnswer::Nothing(why) => missing.push(format!("{member} ({why})")),
                }
            }
            if *awaited.borrow() != missing {
                awaited.send_replace(missing.clone());
            }
            if let Ok(caller) = callers.try_recv() {
                last_caller = Some((caller.name.clone(), caller.cluster));
                if let Some(outcome) = self.ask_caller(caller).await {
                    return outcome;
                }
                questions += 1;
                if questions <= CALLER_QUESTIONS || begun.elapsed() < CALLER_PERIOD {
                    listening_since = Instant::now();
                }
            }
            let waited = begun.elapsed();
            if missing.is_empty() && self.bootstrap_cluster.is_some() && listening_since.elapsed() >= listens
            {
                if let Some((caller, cluster)) = last_caller {
                    warn!(
                        caller,
                        %cluster,
                        "bootstrapping a new cluster, although a member of an existing one called this address and did \
                         not admit this node; if this node replaces a member, stop it, empty its data directory and check \
                         that it can reach the caller"
                    );
                }
                // What one of them has written down counts more than what an empty directory says now.
                initial_members.extend(written);
                return Ok(JoinResult::Bootstrap(initial_members));
            }
            if !missing.is_empty() && waited >= REMINDER_INTERVAL * reminders {
                reminders = u32::try_from(waited.as_secs() / REMINDER_INTERVAL.as_secs())
                    .unwrap_or(u32::MAX)
                    .saturating_add(1);
                warn!(
                    missing = missing.join(", "),
                    "this data directory is new: the node waits until the others have said whether the cluster exists"
                );
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Asks a node that looks for a member here whether this node is that member. `None`: it is not, or nobody knows.
    pub async fn ask_caller(&self, caller: Caller) -> Option<Result<JoinResult, JoinRefusal>> {
        let Caller { name: member, cluster, peer_urls, wants } = caller;
        if !self.dialer.may_be(&self.name, cluster) {
            return None;
        }
        // Some of its URLs may be out of date, and silent.
        let asked = peer_urls.iter().map(|url| ask(&self.dialer, &member, url, self.request()));
        let mut answers: FuturesUnordered<_> = asked.collect();
        while let Some(answer) = answers.next().await {
            // The caller was authenticated for this cluster only.
            let answer = answer.ok().filter(|response| response.cluster_id == cluster.get());
            match answer.map(|response| self.interpret_response(response)) {
                Some(JoinAnswer::Joined(joined)) if joined.identity.node == wants => {
                    return Some(Ok(JoinResult::Joined(joined)));
                }
                Some(JoinAnswer::Refused(reason, id)) if id == wants => {
                    return Some(Err(JoinRefusal { member: member.clone(), reason, may_be_known: false }));
                }
                // The clients of that member would find an empty cluster here.
                Some(JoinAnswer::Refused(..))
                    if self.others.is_empty() && self.bootstrap_cluster.is_some() =>
                {
                    let reason = format!(
                        "its cluster has member {wants} at this address, whose name is not {}: start this node with the name that \
                         `lograft member list` shows there, or remove that member, or choose another peer URL",
                        self.name
                    );
                    return Some(Err(JoinRefusal { member: member.clone(), reason, may_be_known: false }));
                }
                // A wrong address in another cluster must not stop this one.
                Some(
                    JoinAnswer::Joined(_)
                    | JoinAnswer::Refused(..)
                    | JoinAnswer::MayBootstrap { .. }
                    | JoinAnswer::Nothing(_),
                )
                | None => {}
            }
        }
        None
    }

    /// Asks all other members concurrently, and returns their answers in the order of the names. Once one has admitted this
    /// node, the rest cannot change the result, so an unreachable member does not delay the join.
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
            // A founder is known by its incarnation for good, so that must not be noted under another name.
            Ok(v1::JoinResponse { name, cluster_id, .. })
                if self.bootstrap_cluster == Some(ClusterId::new(cluster_id))
                    && !name.is_empty()
                    && name != *member =>
            {
                JoinAnswer::Nothing(format!(
                    "{name} is at its address: check the addresses of --initial-cluster"
                ))
            }
            Ok(response) => self.interpret_response(response),
            Err(why) => JoinAnswer::Nothing(why),
        }
    }

    fn request(&self) -> v1::JoinRequest {
        v1::JoinRequest {
            name: self.name.clone(),
            incarnation: self.incarnation,
            cluster_id: self.bootstrap_cluster.map_or(0, ClusterId::get),
            feature_level: self.feature_level,
            peer_urls: Vec::new(),
            is_restored: self.is_restored,
            protocol: PROTOCOL,
        }
    }

    fn interpret_response(&self, response: v1::JoinResponse) -> JoinAnswer {
        let cluster = ClusterId::new(response.cluster_id);
        match response.answer() {
            Answer::New if self.bootstrap_cluster.is_some() && self.bootstrap_cluster != Some(cluster) => {
                let why = match (self.is_restored, response.is_restored) {
                    (true, false) => NOT_RESTORED,
                    (false, true) => "begins with a backup: stop this node, and restore the backup here, too",
                    (true, true) => {
                        "has restored another backup, or with other first members: restore the same with the same flags"
                    }
                    (false, false) => {
                        "is new, too, and was told other first members: give all nodes the same"
                    }
                };
                JoinAnswer::Nothing(why.to_owned())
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
            // Its cluster may have the id of this one, if the same backup was restored before. Both may be meant to go on.
            Answer::Refused if self.is_restored => JoinAnswer::Nothing(response.reason),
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
                    })
                }
                Err(error) => JoinAnswer::Nothing(error.to_string()),
            },
            Answer::Unspecified => JoinAnswer::Nothing("its answer makes no sense".to_owned()),
        }
    }
}

/// What the answers of one round settle. A member that lags may not know yet that the cluster waits for the node: who lets it
/// in counts more than who refuses it.
fn decisive_result(answers: &[(String, JoinAnswer)]) -> Option<Result<JoinResult, JoinRefusal>> {
    let joined = answers.iter().find_map(|(_, answer)| match answer {
        JoinAnswer::Joined(joined) => Some(joined),
        _ => None,
    });
    if let Some(joined) = joined {
        info!(cluster = %joined.identity.cluster, node = %joined.identity.node, "joined a cluster");
        return Some(Ok(JoinResult::Joined(joined.clone())));
    }
    answers.iter().find_map(|(member, answer)| match answer {
        JoinAnswer::Refused(reason, _) => {
            let (member, reason) = (member.clone(), reason.clone());
            Some(Err(JoinRefusal { member, reason, may_be_known: false }))
        }
        _ => None,
    })
}

/// By name, what is known of the first members' directories.
fn initial_member_infos(membership: &Membership) -> BTreeMap<String, InitialMemberInfo> {
    let known = membership.members.iter().filter(|member| member.incarnation != 0);
    let to_info = |member: &ConfiguredMember| InitialMemberInfo {
        incarnation: member.incarnation,
        feature_level: member.feature_level,
    };
    known.map(|member| (member.name.clone(), to_info(member))).collect()
}

/// A member that is at another address than its cluster knows.
#[derive(Clone, Debug)]
pub struct AddressChange {
    /// Its name.
    pub name: String,
    /// The incarnation of its data directory.
    pub incarnation: u64,
    /// Where its peers reach it now.
    pub peer_url: String,
}

impl AddressChange {
    /// Asks this member, at this URL, to change the address in the cluster's configuration.
    ///
    /// # Errors
    /// Why the configuration does not have the new address yet.
    pub async fn send(&self, dialer: &Dialer, member: &str, url: &str) -> Result<(), String> {
        let question = v1::JoinRequest {
            name: self.name.clone(),
            incarnation: self.incarnation,
            feature_level: level::CURRENT,
            peer_urls: vec![self.peer_url.clone()],
            ..join_request()
        };
        let membership = members(dialer, member, url, question).await?;
        let known = membership.find(&self.name).map(|member| member.peer_urls.as_slice());
        let is_changed = known == Some(std::slice::from_ref(&self.peer_url));
        is_changed.then_some(()).ok_or_else(|| "its configuration does not have the new address".to_owned())
    }
}

/// The members of the cluster of the node that `question` names, as this one of them knows them.
///
/// # Errors
/// It does not answer, or does not know the node.
pub(crate) async fn members(
    dialer: &Dialer,
    member: &str,
    url: &str,
    question: v1::JoinRequest,
) -> Result<Membership, String> {
    let response = ask(dialer, member, url, question).await?;
    if response.answer() != Answer::Joined {
        return Err(response.reason);
    }
    Membership::decode(&response.membership).map_err(|error| error.to_string())
}

/// Asks the member at this URL.
async fn ask(
    dialer: &Dialer,
    member: &str,
    url: &str,
    question: v1::JoinRequest,
) -> Result<v1::JoinResponse, String> {
    let answer = async {
        let channel = dialer.connect(member, url).await;
        let mut client = RaftClient::new(channel.map_err(|error| wording::root_cause(&error))?);
        let mut request = Request::new(question);
        request.set_timeout(JOIN_TIMEOUT);
        let response = tokio::time::timeout(JOIN_TIMEOUT, client.join(request)).await;
        let response = response.map_err(|_| "it does not answer".to_owned())?;
        response.map(Response::into_inner).map_err(|status| wording::status_message(&status))
    };
    // These texts reach the log, stderr, systemd and clients.
    match answer.await {
        Ok(response) if let Err(refusal) = check_protocol(response.protocol) => match response.answer() {
            // A cluster exists there, so this node must not bootstrap another one in its place.
            Answer::Refused => {
                Ok(v1::JoinResponse { name: String::new(), reason: refusal.to_string(), ..response })
            }
            Answer::Unspecified | Answer::New | Answer::MayBootstrap | Answer::Joined => {
                Err(refusal.to_string())
            }
        },
        Ok(response) => Ok(v1::JoinResponse {
            name: sanitize(&response.name, MAX_NAME_BYTES),
            reason: sanitize(&response.reason, MAX_REASON_BYTES),
            ..response
        }),
        Err(why) => Err(sanitize(&why, MAX_REASON_BYTES)),
    }
}

/// A request that has only the protocol version.
pub(super) fn join_request() -> v1::JoinRequest {
    v1::JoinRequest { protocol: PROTOCOL, ..Default::default() }
}

/// A response that has only the protocol version.
pub(super) fn join_response() -> v1::JoinResponse {
    v1::JoinResponse { protocol: PROTOCOL, ..Default::default() }
}

/// How a node answers its peers while it is new.
#[derive(Clone, Debug)]
pub struct JoiningNodeService {
    /// Its name.
    pub name: String,
    /// The cluster that it would found.
    pub bootstrap_cluster: Option<ClusterId>,
    /// The incarnation of its data directory.
    pub incarnation: u64,
    /// Its feature level.
    pub feature_level: u32,
    /// It begins with a backup.
    pub is_restored: bool,
    /// The names of the other initial members.
    pub others: Vec<String>,
    /// Where nodes go that look for somebody here.
    pub callers: mpsc::Sender<Caller>,
    /// The ignored callers that were logged recently.
    pub(crate) ignored: Arc<RecentLines>,
}

impl JoiningNodeService {
    /// Checks that the caller's certificate, if it has one, is for the name and the cluster in its request.
    fn authenticate<T>(request: &Request<T>, name: &str, cluster: Option<ClusterId>) -> Result<(), Status> {
        match request.extensions().get::<Arc<Certificate>>() {
            Some(certificate) if !certificate.identifies(name, cluster) => Err(Status::permission_denied(
                format!("the certificate is for {certificate}, not for {}", sanitize(name, MAX_NAME_BYTES)),
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Whether the authenticated sender of a handshake may decide which cluster this node belongs to.
    fn trusts(&self, caller: &Caller, certificate: Option<&Arc<Certificate>>) -> bool {
        let is_listed = self.others.contains(&caller.name);
        match self.bootstrap_cluster {
            _ if self.others.is_empty() => true,
            None => is_listed,
            // A member that was added later keeps the cluster from being bootstrapped a second time. Over TLS it needs a
            // certificate that is bound to the cluster, because any server of the CA can claim the cluster's id.
            Some(own) => {
                caller.cluster == own && (is_listed || certificate.is_none_or(|shown| shown.is_bound_to(own)))
            }
        }
    }

    fn not_yet() -> Status {
        Status::unavailable("this node is new: it is no member of a cluster yet")
    }
}

type EmptyStream<T> = tokio_stream::Empty<Result<T, Status>>;

#[tonic::async_trait]
impl Raft for JoiningNodeService {
    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        Self::authenticate(&request, &request.get_ref().name, None)?;
        check_protocol(request.get_ref().protocol).map_err(|refusal| refused(&refusal))?;
        Ok(Response::new(v1::JoinResponse {
            answer: Answer::New.into(),
            cluster_id: self.bootstrap_cluster.map_or(0, ClusterId::get),
            incarnation: self.incarnation,
            feature_level: self.feature_level,
            is_restored: self.is_restored,
            name: self.name.clone(),
            ..join_response()
        }))
    }

    async fn handshake(
        &self,
        request: Request<v1::HandshakeRequest>,
    ) -> Result<Response<v1::HandshakeResponse>, Status> {
        let hello = request.get_ref();
        Self::authenticate(&request, &hello.name, Some(ClusterId::new(hello.cluster_id)))?;
        // A member that is known at another address may be looked for anywhere.
        let Some(caller) = Caller::from_handshake(hello).filter(|_| !hello.is_search) else {
            return Err(Self::not_yet());
        };
        if self.trusts(&caller, request.extensions().get()) {
            // If too many wait, this one calls again. Nobody listens any more once the node knows what it is.
            let _ = self.callers.try_send(caller);
        } else if self.ignored.should_log(caller.name.clone()) {
            warn!(
                caller = caller.name,
                cluster = %caller.cluster,
                "ignoring a node that expects a member at this address; if this node belongs to that cluster, list the caller \
                 with its current peer URL in --initial-cluster"
            );
        }
        Err(Self::not_yet())
    }

    async fn status(
        &self,
        _: Request<v1::MemberStatusRequest>,
    ) -> Result<Response<v1::MemberStatusResponse>, Status> {
        Err(Self::not_yet())
    }

    type AppendEntriesStream = EmptyStream<v1::AppendEntriesResponse>;

    async fn append_entries(
        &self,
        _: Request<Streaming<v1::AppendEntriesRequest>>,
    ) -> Result<Response<Self::AppendEntriesStream>, Status> {
        Err(Self::not_yet())
    }

    async fn request_vote(
        &self,
        _: Request<v1::RequestVoteRequest>,
    ) -> Result<Response<v1::RequestVoteResponse>, Status> {
        Err(Self::not_yet())
    }

    async fn timeout_now(
        &self,
        _: Request<v1::TimeoutNowRequest>,
    ) -> Result<Response<v1::TimeoutNowResponse>, Status> {
        Err(Self::not_yet())
    }

    async fn liveness(
        &self,
        _: Request<Streaming<v1::LivenessRequest>>,
    ) -> Result<Response<v1::LivenessResponse>, Status> {
        Err(Self::not_yet())
    }

    type ForwardStream = EmptyStream<v1::ForwardResponse>;

    async fn forward(
        &self,
        _: Request<Streaming<v1::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        Err(Self::not_yet())
    }

    type InstallSnapshotStream = EmptyStream<v1::InstallSnapshotResponse>;

    async fn install_snapshot(
        &self,
        _: Request<Streaming<v1::InstallSnapshotRequest>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        Err(Self::not_yet())
    }
}

/// Judges a new node by these members.
pub(crate) fn evaluate_join(
    cluster: ClusterId,
    membership: &Membership,
    asks: &v1::JoinRequest,
) -> JoinVerdict {
    let bootstrap_cluster = Some(ClusterId::new(asks.cluster_id)).filter(|cluster| cluster.get() != 0);
    let joining_node =
        lograft_node::Joiner { name: &asks.name, incarnation: asks.incarnation, bootstrap_cluster };
    let name = &asks.name;
    match lograft_node::check_join(cluster, membership, joining_node) {
        // The harmless advice first: the other one gives up what was written since the backup.
        JoinVerdict::Refused(_) if asks.is_restored => JoinVerdict::Refused(format!(
            "belongs to cluster {cluster}, and {name} begins with a backup. If only {name} has lost its data, give it an empty \
             directory, and `lograft member replace {name}`. Only if the backup takes the place of the whole cluster, stop \
             each member of cluster {cluster}, and restore the backup there, too"
        )),
        JoinVerdict::Awaited if asks.is_restored => JoinVerdict::Refused(format!(
            "belongs to cluster {cluster}, which waits for {name} with an empty directory, not with a backup: use an empty one"
        )),
        // It only asks, because it has founded a cluster by itself.
        JoinVerdict::Awaited if asks.feature_level == 0 => JoinVerdict::Refused(format!(
            "cluster {cluster} waits for {name} with an empty directory, since `lograft member replace` or `add`: move this \
             one away, and start the node again"
        )),
        verdict => verdict,
    }
}

#[cfg(test)]
mod tests;
