//! Status, health, membership and leadership.
//!
//! A node is healthy if it is [ready](lograft_node::health::readiness) and accepts writes (has no [`WriteBlocker`]).
//! A node with a full disk or memory stays ready, because it must remain reachable for the reads and deletes that it
//! still serves.

pub(crate) mod maintenance;
pub(crate) mod readiness;
pub(crate) mod replacements;
pub(crate) mod scrub;
pub(crate) mod snapshots;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use lograft_kv::HistoryStatus;
use lograft_node::health::readiness::NotReady;
use lograft_node::{Header, MemberStatus, RequestError, ResponseBody, Status, WriteBlocker};
use lograft_os::clock::unix_time_ms;
use lograft_os::file_system::{self, Usage};
use lograft_runtime::single_flight::SingleFlight;
use lograft_runtime::tasks::blocking;
use lograft_storage::Directory;
use lograft_telemetry::metrics::Stage;
use lograft_types::uploads::BackupStatus;
use lograft_types::{ClusterId, MemberChange, Membership, NodeId, Reason};
use tokio::time::{Instant, timeout, timeout_at};

use crate::access::authorizer::{Freshness, Permission};
use crate::access::management;
use crate::audit::AuditEvent;
use crate::node_client::Control;
use crate::{
    Error, KubernetesAccount, Leftovers, MemoryUsage, ProviderRequest, ProviderResponse, Reply,
    RequestContext, Service, quote, validate,
};

/// The approximate size of one member's entry in a response.
const MEMBER_BYTES: usize = 400;

/// How long a survey waits for a leader. That covers an election.
const SURVEY_LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a survey waits for each member. Installers give a whole membership change as little as two seconds.
const SURVEY_MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// The service's interface to the server that hosts it: TLS state, configuration warnings and peer probes.
pub trait Environment: Debug + Send + Sync {
    /// Returns the TLS state of the client port, then that of the peer port.
    fn ports(&self) -> Vec<PortStatus>;

    /// Returns warnings about settings and files that are unsafe, or will soon stop working.
    fn warnings(&self) -> Vec<String>;

    /// Returns the status of the continuous backup, if there is one.
    fn backup(&self) -> Option<BackupStatus> {
        None
    }

    /// Returns what keeps this node and its running peers from reaching each other.
    fn reachability(&self) -> Reachability {
        Reachability::default()
    }

    /// Whether the node's own TLS files show that no client can connect, or that its peer certificate is revoked.
    fn has_unusable_certificate(&self) -> bool {
        false
    }

    /// Looks at this node's disk, on which a snapshot would take `state_bytes`.
    fn own_leftovers(&self, _state_bytes: u64) -> BoxFuture<'static, Leftovers> {
        Box::pin(async { Leftovers::default() })
    }

    /// Asks `member` what keeps discarded values in its files. Fails like [`Self::probe`].
    fn leftovers(
        &self,
        _own: Header,
        _member: MemberStatus,
    ) -> BoxFuture<'static, Result<Leftovers, String>> {
        Box::pin(async { Ok(Leftovers::default()) })
    }

    /// Sends a request to an identity provider. Fails if no whole response arrives. The caller needs a timeout.
    fn call_provider(
        &self,
        _request: ProviderRequest,
    ) -> BoxFuture<'static, Result<ProviderResponse, String>> {
        Box::pin(async { Err("this node makes no requests".to_owned()) })
    }

    /// The audience with which the node accepts the tokens of its own Kubernetes; `None` if it does not trust those.
    fn kubernetes_audience(&self) -> Option<&str> {
        None
    }

    /// Returns how the node reaches its own Kubernetes. Fails if it does not run in a pod with a service account.
    fn kubernetes_account(&self) -> Result<KubernetesAccount, String> {
        Err("this node does not run in a pod".to_owned())
    }

    /// Asks `member` for its reasons to reject forwarded writes; an empty list means that it accepts them. `own`
    /// identifies this node. Fails if the member does not respond at its peer URLs.
    fn probe(
        &self,
        own: Header,
        member: MemberStatus,
    ) -> BoxFuture<'static, Result<Vec<WriteBlocker>, String>>;
}

/// What keeps a node and its running peers from reaching each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reachability {
    /// The peers that run, but with which a connection fails in either direction, and why.
    pub refusals: BTreeMap<NodeId, String>,
    /// Why the node cannot be dialed at its own peer URL, although peers without TLS still reach it through tunnels.
    pub unreached: Option<String>,
}

/// The TLS state of a port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortStatus {
    /// The port's name: `clients` or `peers`.
    pub audience: &'static str,
    /// Whether every address of the port requires TLS.
    pub is_tls: bool,
    /// When the port's certificate expires, in Unix seconds; 0 without TLS.
    pub certificate_expires_s: u64,
    /// When the port's CA certificate expires, in Unix seconds; 0 without a CA file.
    pub ca_expires_s: u64,
    /// Identifies the set of CAs that the port trusts; `None` without a CA file.
    pub ca_hash: Option<u128>,
}

/// The status of a node, and its view of the cluster.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The state of Raft, the log and the store.
    pub node: Status,
    /// Why the node has not finished starting; `None` once it has.
    pub starting: Option<NotReady>,
    /// Why the node is not ready; `None` if it is.
    pub not_ready: Option<NotReady>,
    /// The size and extent of the history.
    pub history: HistoryStatus,
    /// The memory besides that of the state.
    pub memory: MemoryUsage,
    /// The continuous backup, if there is one.
    pub backup: Option<BackupStatus>,
    /// The program's version.
    pub version: &'static str,
    /// The TLS state of each port: see [`Environment::ports`].
    pub ports: Vec<PortStatus>,
    /// Problems that an operator should fix.
    pub warnings: Vec<String>,
    /// The recent p99 latency of each stage of a write.
    pub latencies: Vec<(Stage, Duration)>,
    /// The node's wall clock, in Unix milliseconds.
    pub clock_ms: u64,
    /// A breakdown of the disk usage; `None` unless the disk is full.
    pub disk_usage: Option<Usage>,
    /// While the disk is full, the name and the size in bytes of each `replaced-ID` directory.
    pub replaced_dirs: Vec<(String, u64)>,
}

/// The cluster's committed membership configuration.
#[derive(Clone, Debug)]
pub struct Members {
    /// The voters and learners.
    pub membership: Membership,
    /// This node's status, with further details about the members; `None` if the node has just stopped.
    pub status: Option<Status>,
}

/// The current members, and which of them are running.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The committed configuration.
    pub membership: Membership,
    /// This node, and the members that have just responded to it.
    pub responding: Vec<NodeId>,
}

/// The leader's reasons for rejecting writes. Concurrent health checks share one query for them.
pub(crate) type LeaderBlockers = SingleFlight<Vec<WriteBlocker>>;

impl Service {
    /// Returns the node's status. This works without a majority.
    ///
    /// With `with_peers`, response memory is also reserved for the status of every other member, which the front end
    /// adds.
    ///
    /// # Errors
    /// Fails if the principal lacks the observe permission, or the node has stopped.
    pub async fn status(&self, context: &RequestContext, with_peers: bool) -> Result<NodeStatus, Error> {
        self.0.authorizer.authorize(context, Permission::Observe, Freshness::Local).await?;
        let status = self.status_for_peer().await?;
        let members = status.node.members.len();
        context.reserve_response(members * MEMBER_BYTES * if with_peers { members } else { 1 }).await?;
        Ok(status)
    }

    /// Returns the node's status without a permission check, for a peer that the peer port has authenticated.
    ///
    /// # Errors
    /// Fails if the node has stopped.
    pub async fn status_for_peer(&self) -> Result<NodeStatus, Error> {
        let node = self.status_with_blockers().await?;
        let files = self.0.files.clone();
        let measure = move || (file_system::usage(files.dir()), Directory::replaced_dirs(files.dir()));
        let (disk_usage, replaced_dirs) =
            if node.disk_full { blocking(measure).await } else { (None, Vec::new()) };
        let mut warnings = self.0.environment.warnings();
        warnings.extend(self.0.node.auth().and_then(|access| management::expiry_warning(&access)));
        warnings.extend(self.0.fetches.warnings());
        warnings.extend(node.peer_auth_obstacle.clone());
        warnings.extend(self.handle().metrics().refusals().warnings());
        let is_exposed = |port: &PortStatus| port.audience == "clients" && !port.is_tls;
        if self.settings().allows_plaintext_auth
            && self.0.node.auth().is_some()
            && self.0.environment.ports().iter().any(is_exposed)
        {
            let warning =
                "passwords and tokens are accepted without TLS, so anyone on the network can read them";
            warnings.push(format!("{warning}; use https://"));
        }
        let memory = self.memory_usage(&node);
        let latencies =
            Stage::ALL.into_iter().map(|stage| (stage, self.handle().metrics().p99(stage))).collect();
        let version = self.version();
        let ports = self.0.environment.ports();
        let history = self.handle().feed().history();
        let not_ready = self.not_ready(&node);
        warnings.extend(not_ready.and_then(|why| self.cause(why, &node)));
        Ok(NodeStatus {
            starting: self.unfinished_start(&node),
            not_ready,
            node,
            history,
            memory,
            backup: self.0.environment.backup(),
            version,
            ports,
            warnings,
            latencies,
            clock_ms: unix_time_ms(),
            disk_usage,
            replaced_dirs,
        })
    }

    /// Checks that the node is ready, and that neither it nor its leader rejects writes. It needs no authentication.
    ///
    /// # Errors
    /// Fails with [`Reason::Unhealthy`], listing all causes, if the node is not ready or writes are rejected.
    pub async fn health(&self, context: &RequestContext) -> Result<ClusterId, Error> {
        let ready = self.readiness(context.deadline).await;
        let status = self.status_with_blockers().await?;
        let mut causes: Vec<_> = status.write_blockers.iter().map(ToString::to_string).collect();
        match ready {
            Err(error) => causes.push(error.to_string()),
            // Ask the leader whether it rejects writes. A timeout is ignored and the node counts as healthy, because
            // the leader has just confirmed a read.
            Ok(()) => {
                let blockers = timeout_at(context.deadline, self.leader_blockers(&status)).await;
                causes.extend(blockers.iter().flatten().map(|blocker| format!("at the leader, {blocker}")));
            }
        }
        if causes.is_empty() {
            Ok(status.header.cluster)
        } else {
            Err(Error::new(Reason::Unhealthy, causes.join("; ")))
        }
    }

    /// Returns the members as of the last committed change, or from this node's local state if `serializable`.
    ///
    /// # Errors
    /// Fails if the principal lacks the observe permission, or no leader responds in time.
    pub async fn members(
        &self,
        context: &RequestContext,
        serializable: bool,
    ) -> Result<Reply<Members>, Error> {
        self.list_members(context, serializable, Permission::Observe).await
    }

    /// Like [`Self::members`], for any authenticated user, because client libraries discover nodes this way. The caller
    /// must send only the ids, names, URLs and roles of the members.
    ///
    /// # Errors
    /// Fails if the client is not authenticated, or no leader responds in time.
    pub async fn members_for_client(
        &self,
        context: &RequestContext,
        serializable: bool,
    ) -> Result<Reply<Members>, Error> {
        self.list_members(context, serializable, Permission::Authenticated).await
    }

    async fn list_members(
        &self,
        context: &RequestContext,
        serializable: bool,
        permission: Permission<'_>,
    ) -> Result<Reply<Members>, Error> {
        self.deny_unauthenticated(context)?;
        let auth = match serializable {
            true => self.0.node.auth(),
            false => match self.0.node.control(context, Control::Barrier).await {
                Err(RequestError::ReadTimedOut { waited_ms }) => {
                    let message = format!(
                        "no leader confirmed the member list within {waited_ms} ms, and membership cannot change \
                         without a majority: `lograft doctor` shows which members are down, and `lograft member \
                         list --serializable` shows this node's local view"
                    );
                    return Err(Error::new(Reason::NoLeader, message));
                }
                response => response?.auth_state,
            },
        };
        self.0.authorizer.authorize_in(context, auth.as_ref(), permission)?;
        let response = self.0.node.control(context, Control::Members).await?;
        let reply = self.members_reply(response.header, response.body).await?;
        context.reserve_response(reply.value.membership.members.len() * MEMBER_BYTES).await?;
        Ok(reply)
    }

    /// Contacts every member, in preparation for a membership change. Returns `None` if no leader confirms the list.
    ///
    /// # Errors
    /// Fails if the principal is not an operator, or the node has stopped.
    pub async fn survey_members(&self, context: &RequestContext) -> Result<Option<Survey>, Error> {
        self.require_operator(context).await?;
        let listed = timeout(SURVEY_LEADER_TIMEOUT, self.list_members(context, false, Permission::Operate));
        let Ok(listed) = listed.await else { return Ok(None) };
        let Reply { header, value: Members { membership, status } } = listed?;
        let is_started_peer = |member: &MemberStatus| {
            member.id != header.node
                && membership.member(member.id).is_some_and(|member| member.has_started())
        };
        let probes =
            status.into_iter().flat_map(|status| status.members).filter(is_started_peer).map(|member| {
                let id = member.id;
                let probe = self.0.environment.probe(header, member);
                async move { timeout(SURVEY_MEMBER_TIMEOUT, probe).await.ok()?.ok().map(|_| id) }
            });
        let responding =
            join_all(probes.collect::<Vec<_>>()).await.into_iter().flatten().chain([header.node]).collect();
        Ok(Some(Survey { membership, responding }))
    }

    /// Applies all of these membership changes atomically.
    ///
    /// # Errors
    /// Fails if the principal is not an operator, a name or URL is invalid, the leader rejects the change, or the write
    /// fails.
    pub async fn change_members(
        &self,
        context: &RequestContext,
        mut changes: Vec<MemberChange>,
    ) -> Result<Reply<Members>, Error> {
        self.require_operator(context).await?;
        validate::member_changes(&mut changes)?;
        self.0.authorizer.authorize(context, Permission::Operate, Freshness::Confirmed).await?;
        if changes.contains(&MemberChange::FinalizeUpgrade) && self.0.node.auth().is_some() {
            // The leader checks this too, but cannot wait for the report of a member that has just restarted.
            self.check_proofs().await?;
        }
        let request = self.0.node.control(context, Control::ChangeMembers(changes.clone()));
        let response = self
            .0
            .audit
            .record_change(context, request, |_| Some(AuditEvent::member_change(&changes)))
            .await?;
        self.members_reply(response.header, response.body).await
    }

    /// Transfers leadership to the member with this name or id, or to the best up-to-date voter if `to` is empty.
    /// Returns the new leader's id and name.
    ///
    /// # Errors
    /// Fails if the principal is not an operator, the member does not exist, or the transfer does not complete.
    pub async fn transfer_leadership(
        &self,
        context: &RequestContext,
        to: &str,
    ) -> Result<Reply<(NodeId, String)>, Error> {
        self.0.authorizer.authorize(context, Permission::Operate, Freshness::Confirmed).await?;
        let members = self.handle().status().await?.members;
        let successor = find_member(&members, to).map(|member| member.id);
        if successor.is_none() && !to.is_empty() {
            let names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
            let message =
                format!("no member has the name or id {}: the members are {}", quote(to), names.join(", "));
            return Err(Error::new(Reason::MemberNotFound, message));
        }
        let request = self.0.node.control(context, Control::HandOver(successor));
        let response =
            self.0.audit.record_change(context, request, |_| Some(AuditEvent::leader_transfer(to))).await?;
        let ResponseBody::HandedOver { leader, term } = response.body else {
            return Err(Error::unexpected_response());
        };
        // This node may not have learned the new leader's term yet, so report the higher of the two terms.
        let header = Header { term: response.header.term.max(term), ..response.header };
        let name = members.into_iter().find(|member| member.id == leader).map(|member| member.name);
        Ok(Reply { header, value: (leader, name.unwrap_or_default()) })
    }

    async fn members_reply(&self, header: Header, body: ResponseBody) -> Result<Reply<Members>, Error> {
        let ResponseBody::Members(membership) = body else { return Err(Error::unexpected_response()) };
        Ok(Reply { header, value: Members { membership, status: self.handle().status().await.ok() } })
    }

    /// Returns the node's status. If the node is shutting down or its required audit log cannot be written, adds that
    /// to the status's list of reasons for rejecting writes.
    pub(crate) async fn status_with_blockers(&self) -> Result<Status, Error> {
        let mut status = self.handle().status().await?;
        status.write_blockers.extend(self.handle().is_leaving().then_some(WriteBlocker::ShuttingDown));
        status.write_blockers.extend(self.0.audit.write_blocker());
        Ok(status)
    }

    /// On a follower, asks the leader for its reasons to reject forwarded writes. Concurrent checks share one request.
    pub(crate) async fn leader_blockers(&self, status: &Status) -> Vec<WriteBlocker> {
        let leader = status.leader.filter(|leader| *leader != status.header.node);
        let Some(leader) = status.members.iter().find(|member| Some(member.id) == leader) else {
            return Vec::new();
        };
        let probe = self.0.environment.probe(status.header, leader.clone());
        let blockers = async move { probe.await.unwrap_or_default() };
        self.0.leader_blockers.since(Instant::now(), blockers).await
    }
}

fn find_member<'a>(members: &'a [MemberStatus], name_or_id: &str) -> Option<&'a MemberStatus> {
    members.iter().find(|member| member.name == name_or_id || member.id.to_string() == name_or_id)
}
