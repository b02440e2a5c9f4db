//! A member's answer to a join request. The other side is in [`crate::peer::join`].

use std::time::Duration;

use bytes::Bytes;
use lograft_actor::{ActorGone, RequestOptions};
use lograft_node::{ClientRequest, Event, Refusal, RequestError, ResponseBody};
use lograft_proto::v1;
use lograft_proto::v1::join_response::Answer;
use lograft_types::{LogIndex, MemberChange, Membership, NodeId, is_downgrade};
use tonic::{Request, Response, Status};
use tracing::info;

use super::{RaftService, gone, refused};
use crate::peer::auth::UNNAMED;
use crate::peer::join::{JoinVerdict, evaluate_join, join_response, may_rejoin};
use crate::peer::wire;

/// How long a member tries to confirm that its membership is current before it refuses a joining node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

impl RaftService {
    /// Keeps an empty node from rejoining if it was given another cluster token. Both the `stored` token and the
    /// `configured` one are accepted, because a restore often uses a token that the members' settings never get.
    pub(crate) fn with_cluster_tokens(self, stored: Option<&str>, configured: &str) -> Self {
        let Some(stored) = stored else { return self };
        Self { cluster_tokens: [stored.to_owned(), configured.to_owned()].into(), ..self }
    }

    fn is_for_other_cluster(&self, asks: &v1::JoinRequest) -> bool {
        let Some(token) = &asks.cluster_token else { return false };
        let has_same_id = asks.cluster_id == self.actor.identity().cluster.get();
        !has_same_id && !self.cluster_tokens.is_empty() && !self.cluster_tokens.contains(token)
    }

    pub(super) async fn answer_join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        let auth = self.auth(request.extensions());
        let asks = request.into_inner();
        if let Err(refusal) = wire::check_protocol(asks.protocol) {
            return Err(self.refuse(UNNAMED, &refusal).await);
        }
        // This node may not know the member yet. The URL that it claims then earns it an answer, but no admission.
        let known = self.actor.members().await.iter().find(|member| member.name == asks.name).cloned();
        let urls =
            [known.map(|member| member.peer_urls).unwrap_or_default(), vec![asks.url.clone()]].concat();
        if let Err(refusal) = auth.check_name(&asks.name, &urls) {
            return Err(self.refuse(UNNAMED, &refusal).await);
        }
        let cluster = self.actor.identity().cluster;
        let (mut verdict, mut newest, mut committed) = self.evaluate_join(&asks).await?;
        let is_confirmed = matches!(verdict, JoinVerdict::Refused(_)) && self.catches_up(&newest).await?;
        if is_confirmed {
            (verdict, newest, committed) = self.evaluate_join(&asks).await?;
        }
        let joining = newest.find_joining(&asks.name, &asks.url);
        // Any node can choose the name in its own certificate, so an unnamed member must prove its host.
        if let Some(member) = joining
            && let Err(refusal) = auth.check_name(&member.name, &member.peer_urls)
        {
            return Err(self.refuse(UNNAMED, &refusal).await);
        }
        if let Some(member) = joining
            && may_rejoin(&newest, member, &asks)
        {
            if !self.is_for_other_cluster(&asks) {
                return self.answer_rejoin(member.id, &newest, is_confirmed).await.map(Response::new);
            }
            verdict = JoinVerdict::Refused(format!(
                "{} is a member of cluster {cluster}, which has another --initial-cluster-token: use that token to \
                 rejoin, or stop all members of that cluster to bootstrap a new one",
                member.name
            ));
        }
        if !self.recent_logs.should_log(format!("{} {verdict:?} {:?}", asks.name, asks.peer_urls)) {
            // Already logged: a joining node repeats its request until it gets a final answer.
        } else if asks.peer_urls.is_empty() {
            info!(name = asks.name, ?verdict, "received a join request");
        } else {
            info!(name = asks.name, ?verdict, peer_urls = ?asks.peer_urls, "a member announced a new peer URL");
        }
        let membership = match verdict {
            // This node joined after the bootstrap and has not caught up: it has only the member list from its join
            // response, so it cannot tell whether the requester is an initial member.
            JoinVerdict::MayBootstrap if self.handshake_info.fixed().added_index > LogIndex::ZERO => {
                return Err(lags());
            }
            JoinVerdict::MayBootstrap => {
                let answer = Answer::MayBootstrap.into();
                let cluster_id = cluster.get();
                let membership = encoded(&committed)?;
                let restored_crc32c = self.handshake_info.restored_crc32c;
                let response =
                    v1::JoinResponse { answer, cluster_id, membership, restored_crc32c, ..join_response() };
                return Ok(Response::new(response));
            }
            // A late member can join as soon as the majority has committed its first configuration.
            JoinVerdict::Refused(_)
                if newest.index == LogIndex::ZERO
                    && newest.has_pinned_majority()
                    && joining.is_some_and(|member| member.incarnation == 0) =>
            {
                return Err(lags());
            }
            JoinVerdict::Refused(reason) => {
                let answer = Answer::Refused.into();
                let cluster_id = cluster.get();
                let node_id = joining.map_or(0, |member| member.id.get());
                let is_late = is_confirmed && newest.is_late(NodeId::new(node_id));
                let response =
                    v1::JoinResponse { answer, reason, cluster_id, node_id, is_late, ..join_response() };
                return Ok(Response::new(response));
            }
            JoinVerdict::Known if asks.peer_urls.is_empty() => committed,
            JoinVerdict::Known => {
                let status = self.handle.status().await.map_err(|_| gone(ActorGone))?;
                if status
                    .members
                    .iter()
                    .any(|member| member.name == asks.name && !member.copy_urls.is_empty())
                {
                    // Two processes run with copies of the member's data directory. The copy must not change the
                    // member's URL.
                    return Err(refused(&Refusal::DuplicateProcess { name: asks.name }));
                }
                let peer_urls = lograft_types::check_peer_urls(&asks.name, &asks.peer_urls);
                let peer_urls = peer_urls.map_err(Status::invalid_argument)?;
                if let Some(member) = joining
                    && peer_urls.iter().any(|url| is_downgrade(&member.peer_urls, url))
                {
                    return Err(Status::failed_precondition("only `member update` turns off peer TLS"));
                }
                self.change(vec![MemberChange::Update {
                    member: asks.name.clone(),
                    peer_urls,
                    priority: None,
                }])
                .await?
            }
            JoinVerdict::Awaited => {
                let name = asks.name.clone();
                let incarnation = asks.incarnation;
                let feature_level = asks.feature_level;
                lograft_types::check_name(&name).map_err(Status::invalid_argument)?;
                let naming =
                    joining.map(|member| MemberChange::Name { member: member.id, name: name.clone() });
                // Record the id of this data directory in the configuration, so that no other directory can act as the
                // member.
                self.change(
                    naming
                        .into_iter()
                        .chain([MemberChange::Pin { name, incarnation, feature_level }])
                        .collect(),
                )
                .await?
            }
        };
        let named = membership.find(&asks.name).filter(|member| member.incarnation == asks.incarnation);
        let member =
            named.ok_or_else(|| Status::unavailable("the membership changed during the join: retry"))?;
        Ok(Response::new(v1::JoinResponse {
            answer: Answer::Joined.into(),
            cluster_id: cluster.get(),
            node_id: member.id.get(),
            added_index: member.added_index.get(),
            membership: encoded(&membership)?,
            cluster_identity: wire::identity::json(&self.cluster()),
            ..join_response()
        }))
    }

    /// Tells an empty node to wait until the leader has replaced `member` with it.
    async fn answer_rejoin(
        &self,
        member: NodeId,
        newest: &Membership,
        has_quorum: bool,
    ) -> Result<v1::JoinResponse, Status> {
        self.actor.report(Event::RejoinRequested { member }).await.map_err(gone)?;
        let status = self.handle.status().await.map_err(|_| gone(ActorGone))?;
        let known = status.members.iter().find(|known| known.id == member);
        Ok(v1::JoinResponse {
            answer: Answer::Refused.into(),
            may_rejoin: true,
            has_quorum,
            reason: known.and_then(|known| known.rejoin_waits_for.clone()).unwrap_or_default(),
            cluster_id: self.actor.identity().cluster.get(),
            node_id: member.get(),
            membership: encoded(newest)?,
            ..join_response()
        })
    }

    /// Reads the committed or the newest configuration, as selected by `which`.
    async fn members(&self, which: ClientRequest) -> Result<Membership, Status> {
        let answer = self.handle.request(which, RequestOptions::default()).await;
        match answer.map_err(|error| Status::unavailable(error.to_string()))?.body {
            ResponseBody::Members(membership) => Ok(membership),
            _ => Err(Status::internal("unexpected response type for a member list request")),
        }
    }

    /// Decides a join request against the newest and the committed configuration. Returns the verdict, the newest
    /// configuration and the committed one.
    async fn evaluate_join(
        &self,
        asks: &v1::JoinRequest,
    ) -> Result<(JoinVerdict, Membership, Membership), Status> {
        let cluster = self.actor.identity().cluster;
        // An uncommitted configuration is enough to refuse a joining node, but only a committed one may admit it.
        let newest = self.members(ClientRequest::NewestMembers).await?;
        let committed = self.members(ClientRequest::Members).await?;
        let verdict = match evaluate_join(cluster, &newest, asks) {
            refused @ JoinVerdict::Refused(_) => refused,
            _ if newest.index != committed.index => {
                let why = "a membership change is not committed yet: retry";
                return Err(Status::unavailable(why));
            }
            _ => evaluate_join(cluster, &committed, asks),
        };
        Ok((verdict, newest, committed))
    }

    /// Confirms with a read barrier that this node's membership is current. Returns `false` if no quorum responds. The
    /// caller must then rely on the local membership.
    async fn catches_up(&self, newest: &Membership) -> Result<bool, Status> {
        match self
            .handle
            .request(ClientRequest::Barrier, RequestOptions::with_timeout(CATCH_UP_TIMEOUT))
            .await
        {
            Ok(_) => Ok(true),
            Err(RequestError::ReadBehind { .. }) => Err(lags()),
            // This node has just joined and has not received a configuration from the leader yet. The member list from
            // its join response is not enough to decide another node's join request, so report that this node lags.
            Err(_)
                if newest.index == LogIndex::ZERO
                    && self.handshake_info.fixed().added_index > LogIndex::ZERO =>
            {
                Err(lags())
            }
            Err(_) => Ok(false),
        }
    }

    /// Submits a membership change and waits for the leader to commit it.
    async fn change(&self, changes: Vec<MemberChange>) -> Result<Membership, Status> {
        let answer =
            self.handle.request(ClientRequest::ChangeMembers(changes), RequestOptions::default()).await;
        match answer.map_err(|error| Status::unavailable(error.to_string()))?.body {
            ResponseBody::Members(membership) => Ok(membership),
            _ => Err(Status::internal("unexpected response type for a membership change")),
        }
    }
}

fn lags() -> Status {
    Status::unavailable("this member is lagging and does not have the current membership yet: retry")
}

/// Encodes a configuration for a join response.
fn encoded(membership: &Membership) -> Result<Bytes, Status> {
    membership.encode().map(Bytes::from).map_err(|error| Status::internal(error.to_string()))
}
