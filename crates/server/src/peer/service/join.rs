//! A member's answer to a join request. The other side is in [`crate::peer::join`].

use std::time::Duration;

use lograft_actor::{ActorGone, RequestOptions};
use lograft_node::{ClientRequest, Event, MemberStatus, Refusal, RequestError, ResponseBody};
use lograft_proto::v1;
use lograft_types::{Identity, LogIndex, MemberChange, Membership, NodeId, is_downgrade};
use tonic::{Request, Status};
use tracing::info;

use super::{RaftService, gone, refused};
use crate::peer::auth::UNNAMED;
use crate::peer::join::JoinAnswer;
use crate::peer::join::answer::{Decision, Facts, Freshness, decide, needs_barrier};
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

    pub(super) async fn answer_join(&self, request: Request<v1::JoinRequest>) -> Result<JoinAnswer, Status> {
        let auth = self.auth(request.extensions());
        let caller = self.dialback.caller(request.extensions());
        let request = request.into_inner();
        let v1::JoinRequest { name, url, peer_urls, .. } = &request;
        self.require(UNNAMED, wire::check_protocol(request.protocol)).await?;
        if !peer_urls.is_empty() {
            // The cluster would send its log to the new URLs.
            self.require(UNNAMED, caller.check()).await?;
        }
        // This node may not know the member yet. The URL that it claims then earns it an answer, but no membership.
        let known = self.actor.members().await.iter().find(|member| member.name == *name).cloned();
        let mut urls = known.map(|member| member.peer_urls).unwrap_or_default();
        urls.push(url.clone());
        self.require(UNNAMED, auth.check_name(name, &urls)).await?;

        let mut facts = self.gather(&request, Freshness::Unconfirmed).await?;
        if needs_barrier(&facts) {
            let freshness = self.catch_up().await;
            facts = self.gather(&request, freshness).await?;
        }
        // Any node can choose the name in its own certificate, so an unnamed member must prove its host.
        if let Some(member) = facts.membership.find_joining(name, url) {
            self.require(UNNAMED, auth.check_name(&member.name, &member.peer_urls)).await?;
        }

        let decision = decide(&facts);
        if !self.recent_logs.should_log(format!("{name} {decision:?} {peer_urls:?}")) {
            // Already logged: a joining node repeats its request until it gets a final answer.
        } else if peer_urls.is_empty() {
            info!(name, ?decision, "received a join request");
        } else {
            info!(name, ?decision, ?peer_urls, "a member announced a new peer URL");
        }
        self.carry_out(decision, facts).await
    }

    async fn gather<'a>(
        &'a self,
        request: &'a v1::JoinRequest,
        freshness: Freshness,
    ) -> Result<Facts<'a>, Status> {
        let membership = self.membership_from(ClientRequest::NewestMembers).await?;
        let committed = self.membership_from(ClientRequest::Members).await?;
        Ok(Facts {
            request,
            cluster: self.actor.identity().cluster,
            cluster_tokens: &self.cluster_tokens,
            is_initial_member: self.handshake_info.fixed().added_index == LogIndex::ZERO,
            is_committed: membership == committed,
            membership,
            freshness,
        })
    }

    async fn catch_up(&self) -> Freshness {
        let options = RequestOptions::with_timeout(CATCH_UP_TIMEOUT);
        match self.handle.request(ClientRequest::Barrier, options).await {
            Ok(_) => Freshness::Confirmed,
            Err(RequestError::ReadBehind { .. }) => Freshness::Behind,
            Err(_) => Freshness::Unconfirmed,
        }
    }

    async fn carry_out(&self, decision: Decision, facts: Facts<'_>) -> Result<JoinAnswer, Status> {
        let Facts { request, cluster, membership, freshness, .. } = facts;
        let member = |node| Identity { cluster, node };
        match decision {
            Decision::Retry(why) => Err(Status::unavailable(why)),
            Decision::MayBootstrap => {
                let restored_crc32c = self.handshake_info.restored_crc32c;
                Ok(JoinAnswer::MayBootstrap { cluster, membership, restored_crc32c })
            }
            Decision::Accept(id) => self.joined(request, self.pin(id, request).await?),
            Decision::Known => self.joined(request, membership),
            Decision::UpdateUrls(id) => {
                self.joined(request, self.update_urls(id, request, &membership).await?)
            }
            Decision::AwaitReplacement(id) => {
                self.actor.report(Event::RejoinRequested { member: id }).await.map_err(gone)?;
                let reason = self.member_status(id).await?.and_then(|status| status.rejoin_waits_for);
                Ok(JoinAnswer::AwaitReplacement {
                    member: member(id),
                    membership,
                    has_quorum: freshness == Freshness::Confirmed,
                    reason: reason.unwrap_or_default(),
                })
            }
            Decision::Late(id, reason) => Ok(JoinAnswer::Late { member: member(id), reason }),
            Decision::Vacant(id, reason) => Ok(JoinAnswer::Vacant { member: member(id), reason }),
            Decision::Refuse(id, reason) => Ok(JoinAnswer::Refused { member: member(id), reason }),
        }
    }

    /// Gives member `id` the name and the data directory of the joining node. Returns the committed configuration.
    async fn pin(&self, id: NodeId, request: &v1::JoinRequest) -> Result<Membership, Status> {
        let &v1::JoinRequest { ref name, incarnation, feature_level, .. } = request;
        lograft_types::check_name(name).map_err(Status::invalid_argument)?;
        let changes = vec![
            MemberChange::Name { member: id, name: name.clone() },
            MemberChange::Pin { name: name.clone(), incarnation, feature_level },
        ];
        self.membership_from(ClientRequest::ChangeMembers(changes)).await
    }

    /// Gives member `id` the peer URLs in its request. Returns the committed configuration.
    async fn update_urls(
        &self,
        id: NodeId,
        request: &v1::JoinRequest,
        membership: &Membership,
    ) -> Result<Membership, Status> {
        let name = request.name.clone();
        // If two processes run with copies of the member's data directory, the copy must not change the member's URL.
        if self.member_status(id).await?.is_some_and(|status| !status.copy_urls.is_empty()) {
            return Err(refused(&Refusal::DuplicateProcess { name }));
        }
        let peer_urls = lograft_types::check_peer_urls(&name, &request.peer_urls);
        let peer_urls = peer_urls.map_err(Status::invalid_argument)?;
        if let Some(member) = membership.member(id)
            && peer_urls.iter().any(|url| is_downgrade(&member.peer_urls, url))
        {
            return Err(Status::failed_precondition("only `member update` turns off peer TLS"));
        }

        let update = MemberChange::Update { member: name, peer_urls, priority: None };
        self.membership_from(ClientRequest::ChangeMembers(vec![update])).await
    }

    /// Answers a node whose data directory the `committed` configuration should record.
    fn joined(&self, request: &v1::JoinRequest, committed: Membership) -> Result<JoinAnswer, Status> {
        let named = committed.find(&request.name).filter(|member| member.incarnation == request.incarnation);
        let member =
            named.ok_or_else(|| Status::unavailable("the membership changed during the join: retry"))?;
        Ok(JoinAnswer::Joined {
            member: Identity { cluster: self.actor.identity().cluster, node: member.id },
            added_index: member.added_index,
            membership: committed,
            origin: self.cluster(),
        })
    }

    async fn member_status(&self, id: NodeId) -> Result<Option<MemberStatus>, Status> {
        let status = self.handle.status().await.map_err(|_| gone(ActorGone))?;
        Ok(status.members.into_iter().find(|member| member.id == id))
    }

    /// Submits a request that reads or changes the configuration, and returns the configuration in its response.
    async fn membership_from(&self, request: ClientRequest) -> Result<Membership, Status> {
        let response = self.handle.request(request, RequestOptions::default()).await;
        match response.map_err(|error| Status::unavailable(error.to_string()))?.body {
            ResponseBody::Members(membership) => Ok(membership),
            _ => Err(Status::internal("unexpected response type for a membership request")),
        }
    }
}
