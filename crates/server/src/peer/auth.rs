//! Peer authentication: checks that the sender of a message is the member it claims to be.
//!
//! With TLS, the connection's certificate identifies the sender. Without a certificate, the sender only
//! [proves](super::dialback) that it is some member, and only while authentication is enabled.
//!
//! A message may come from a member that is missing from this node's configuration, because that configuration lags
//! (thesis §4.1). A valid certificate is not enough then, since the CA may also have signed certificates for other
//! servers and for removed members. So this node surveys the known members: it asks each for its configuration, and
//! looks for the sender's name there ([`Registry`]). Those members may lag too. Only a majority is sure to include a
//! member with a later configuration.
//!
//! If only a minority responds and no response lists the sender's name, refusing the sender could leave the cluster
//! without a quorum. As a fallback, the node then accepts two kinds of certificate: one that names this cluster's id,
//! and one for a member that is listed in the startup flags and is not known to be removed.
//!
//! An attacker can force a minority response by keeping the other members from accepting new connections. The fallback
//! is therefore disabled if a read barrier over the existing links confirms that this node is up to date.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{self, OptionFuture, join_all};
use lograft_node::{ClientRequest, Refusal};
use lograft_runtime::sanitize::sanitize;
use lograft_runtime::single_flight::SingleFlight;
use lograft_types::{ClusterId, LogIndex, MAX_NAME_BYTES, Member, Membership, NodeId};
use tokio::time::{Instant, timeout};
use tonic::Extensions;

use super::dialback::{Dialback, PeerCaller};
use super::dialer::Dialer;
use crate::peer::join;
use crate::tls::Certificate;
use lograft_actor::{NodeHandle, PeerHandle, RequestOptions};
use lograft_proto::v1;

/// The minimum interval between two rounds of asking the other members for their configurations.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// How long each member may take to report its configuration.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the authentication of a peer outside this node's configuration stays valid. The period is short, because
/// the peer may have been accepted only because the other members were unreachable.
const UNKNOWN_PEER_AUTH_TTL: Duration = Duration::from_secs(2);

/// Placeholder id for a sender that has not identified itself. No member has this id, so [`PeerAuth::check`] accepts
/// any member's certificate for it.
pub(super) const UNNAMED: NodeId = NodeId::new(0);

/// The result of asking the other members for their configurations.
#[derive(Debug)]
struct MemberSurvey {
    /// The members in this node's configuration when the survey started.
    asked: Arc<[Member]>,
    /// The names and peer URLs from those configurations that are at least as recent as this node's. If a read
    /// barrier confirmed that this node is up to date, the names from its own configuration.
    names: BTreeMap<String, Vec<String>>,
    /// Whether a name that is missing from the list is certainly not a member. That holds if this node and the members
    /// that responded form a majority of
    /// the voters, or if a read barrier confirmed that this node's configuration is up to date.
    is_majority: bool,
    /// The index of this node's committed configuration; 0 if it is unknown or not needed.
    own_index: LogIndex,
}

/// A member that the operator has named in this node's startup flags.
#[derive(Debug)]
pub(crate) struct Listed {
    pub(crate) name: String,
    pub(crate) peer_urls: Vec<String>,
    /// The index of a configuration known to include the member. If this node's configuration is at least that recent
    /// and does not include the member, the member was removed.
    pub(crate) member_at: Option<LogIndex>,
}

/// Looks up unknown peers in the other members' configurations, in case this node's configuration lags.
#[derive(Debug)]
pub(crate) struct Registry {
    dialer: Dialer,
    /// The request that asks a member for its configuration. Identifies this node by name and data directory.
    question: v1::JoinRequest,
    listed: Vec<Listed>,
    /// Runs the read barrier that confirms this node is up to date.
    node: Option<NodeHandle>,
    survey: SingleFlight<Arc<MemberSurvey>>,
}

impl Registry {
    pub(crate) fn new(dialer: Dialer, name: String, incarnation: u64, listed: Vec<Listed>) -> Self {
        let question = v1::JoinRequest { name, incarnation, ..join::join_request() };
        Self { dialer, question, listed, node: None, survey: SingleFlight::default() }
    }

    /// Enables a read barrier on `node`, which confirms that the local configuration is up to date when an unknown peer
    /// is looked up.
    pub(crate) fn with_node(self, node: NodeHandle) -> Self {
        Self { node: Some(node), ..self }
    }

    /// Whether to accept a certificate that matches no member in this node's configuration. The
    /// [module documentation](self) gives the rules.
    async fn accepts(&self, actor: &PeerHandle, certificate: &Certificate) -> bool {
        // Reuse the other members' cached responses if they are recent. Their age is measured from when the requests
        // were sent, and an unresponsive member delays the result by `SURVEY_TIMEOUT`, so allow for that too.
        let mut survey =
            self.survey.since(Instant::now() - SURVEY_TIMEOUT - SURVEY_INTERVAL, self.ask(actor)).await;
        if survey.asked != actor.members().await {
            // The membership has changed, so ask again: the cached responses may list a member that has been removed.
            survey = self.survey.since(Instant::now(), self.ask(actor)).await;
        }
        let cluster = actor.identity().cluster;
        let is_named =
            |(name, urls): (&String, &Vec<String>)| certificate.identifies(name, urls, Some(cluster));
        let mut listed =
            self.listed.iter().filter(|listed| listed.member_at.is_none_or(|at| survey.own_index < at));
        let may_be_new = certificate.is_bound_to(cluster)
            || listed.any(|listed| is_named((&listed.name, &listed.peer_urls)));
        survey.names.iter().any(is_named) || (!survey.is_majority && may_be_new)
    }

    /// Asks all other members for their configurations, since any single member may lag like this node.
    fn ask(&self, actor: &PeerHandle) -> impl Future<Output = Arc<MemberSurvey>> + Send + use<> {
        let dialer = self.dialer.clone();
        let question = self.question.clone();
        let actor = actor.clone();
        let node = self.node.clone();
        async move {
            let ask = async |member: Member| {
                let url = member.peer_urls.first()?;
                let reported = join::members(&dialer, &member.name, url, question.clone());
                Some((member.id, timeout(SURVEY_TIMEOUT, reported).await.ok()?.ok()?))
            };
            let asked = actor.members().await;
            let barrier = node.as_ref().map(|node| {
                node.request(ClientRequest::Barrier, RequestOptions::with_timeout(SURVEY_TIMEOUT))
            });
            let reported = join_all(asked.iter().cloned().map(ask));
            let (reported, confirmed) = future::join(reported, OptionFuture::from(barrier)).await;
            if matches!(confirmed, Some(Ok(_))) {
                let names = actor
                    .members()
                    .await
                    .iter()
                    .map(|member| (member.name.clone(), member.peer_urls.clone()))
                    .collect();
                return Arc::new(MemberSurvey { asked, names, is_majority: true, own_index: LogIndex::ZERO });
            }
            let reported: Vec<_> = reported.into_iter().flatten().collect();
            let ids: Vec<_> = asked.iter().map(|member| member.id).collect();
            let is_majority = is_majority(actor.identity().node, &ids, &reported);
            let status = OptionFuture::from(node.as_ref().map(NodeHandle::status)).await.and_then(Result::ok);
            let own_index = status.map_or(LogIndex::ZERO, |status| status.configuration_index);
            Arc::new(MemberSurvey { asked, names: names_since(own_index, reported), is_majority, own_index })
        }
    }
}

/// Returns the member names in configurations at or after `index`. Older configurations are ignored, because they may
/// list removed members.
fn names_since(index: LogIndex, reported: Vec<(NodeId, Membership)>) -> BTreeMap<String, Vec<String>> {
    let newer = reported.into_iter().filter(|(_, reported)| reported.index >= index);
    newer.flat_map(|(_, reported)| reported.members).map(|member| (member.name, member.peer_urls)).collect()
}

/// Whether this node and the members that reported their configurations form a majority of the voters. Learners do not
/// count, because a membership change can commit without them.
fn is_majority(own: NodeId, asked: &[NodeId], reported: &[(NodeId, Membership)]) -> bool {
    let Some((_, newest)) = reported.iter().max_by_key(|(_, reported)| reported.index) else { return false };
    let votes = |id: &&NodeId| !newest.learners.contains(id);
    let answered = reported.iter().map(|(id, _)| id).chain([&own]).filter(votes);
    2 * answered.count() > asked.iter().chain([&own]).filter(votes).count()
}

/// Authenticates the sender of one request or stream.
#[derive(Clone, Debug)]
pub(super) struct PeerAuth {
    /// The sender's client certificate; `None` if the port requires none.
    certificate: Option<Arc<Certificate>>,
    caller: PeerCaller,
    actor: PeerHandle,
    registry: Option<Arc<Registry>>,
    cached: Option<CachedAuth>,
}

/// Caches the last successful authentication of a sender.
///
/// Any membership change invalidates the cache, so that a removed member's certificate is checked again. The node also
/// refuses messages from removed members, but only by their sender id, which a peer can forge.
#[derive(Clone, Debug)]
struct CachedAuth {
    from: NodeId,
    among: Arc<[Member]>,
    /// When the entry expires; `None` if the sender is a known member.
    until: Option<Instant>,
}

impl CachedAuth {
    fn is_valid(&self, from: NodeId, members: &Arc<[Member]>) -> bool {
        let is_fresh = self.until.is_none_or(|until| Instant::now() < until);
        self.from == from && Arc::ptr_eq(&self.among, members) && is_fresh
    }
}

impl PeerAuth {
    /// Creates the authenticator for a call, from the credentials in its extensions.
    pub(super) fn new(
        call: &Extensions,
        dialback: &Dialback,
        actor: &PeerHandle,
        registry: Option<Arc<Registry>>,
    ) -> Self {
        let caller = dialback.caller(call);
        Self { certificate: call.get().cloned(), caller, actor: actor.clone(), registry, cached: None }
    }

    /// Checks that a message is from the node with this id.
    ///
    /// # Errors
    /// [`Refusal::OtherCertificate`] if the certificate does not authenticate the sender, and
    /// [`Refusal::Unauthenticated`] if a sender without one must prove that it is a member, and has not.
    pub(super) async fn check(&mut self, from: NodeId) -> Result<(), Refusal> {
        let Some(certificate) = &self.certificate else { return self.caller.check() };
        let members = self.actor.members().await;
        if self.cached.as_ref().is_some_and(|cached| cached.is_valid(from, &members)) {
            return Ok(());
        }
        let member = members.iter().find(|member| member.id == from);
        if let Some(member) = member {
            self.check_name(&member.name, &member.peer_urls)?;
        } else if !self.names_one_of(&members) {
            let was_removed = self.cached.as_ref().is_some_and(|before| self.names_one_of(&before.among));
            if was_removed || !self.is_unknown_member(certificate).await {
                return Err(self.unknown_peer_refusal());
            }
        }
        let until = member.is_none().then(|| Instant::now() + UNKNOWN_PEER_AUTH_TTL);
        self.cached = Some(CachedAuth { from, among: members, until });
        Ok(())
    }

    /// Like [`Self::check`], but also requires the sender to be in this node's configuration.
    ///
    /// # Errors
    /// [`Refusal::OtherCertificate`] if the sender is unknown or the certificate is not the sender's.
    pub(super) async fn check_member(&mut self, from: NodeId) -> Result<(), Refusal> {
        if self.certificate.is_some() && !self.actor.members().await.iter().any(|member| member.id == from) {
            return Err(self.unknown_peer_refusal());
        }
        self.check(from).await
    }

    /// Checks that the certificate belongs to a member in this node's configuration.
    pub(super) async fn check_known(&self) -> Result<(), Refusal> {
        if self.names_one_of(&self.actor.members().await) { Ok(()) } else { Err(self.unknown_peer_refusal()) }
    }

    /// Whether the certificate belongs to one of `members`.
    fn names_one_of(&self, members: &[Member]) -> bool {
        let cluster = self.actor.identity().cluster;
        members.iter().any(|member| self.may_be(&member.name, &member.peer_urls, cluster))
    }

    /// Whether the certificate belongs to a member that is not yet in this node's configuration.
    async fn is_unknown_member(&self, certificate: &Certificate) -> bool {
        match &self.registry {
            Some(registry) => registry.accepts(&self.actor, certificate).await,
            None => certificate.is_bound_to(self.actor.identity().cluster),
        }
    }

    /// Whether the sender's certificate is valid for `member` of `cluster`. Always true without TLS.
    pub(super) fn may_be(&self, member: &str, peer_urls: &[String], cluster: ClusterId) -> bool {
        self.certificate
            .as_ref()
            .is_none_or(|certificate| certificate.identifies(member, peer_urls, Some(cluster)))
    }

    /// Checks that a message is from the node of this name.
    ///
    /// # Errors
    /// [`Refusal::OtherCertificate`] if the certificate is valid for neither `name` nor one of `peer_urls`.
    pub(super) fn check_name(&self, name: &str, peer_urls: &[String]) -> Result<(), Refusal> {
        self.may_be(name, peer_urls, self.actor.identity().cluster)
            .then_some(())
            .ok_or_else(|| self.refusal(name))
    }

    fn unknown_peer_refusal(&self) -> Refusal {
        let shown = self.certificate.as_ref().map(ToString::to_string).unwrap_or_default();
        let cluster = self.actor.identity().cluster;
        let advice = format!(
            "if the sender is a new member that the receiving node does not know yet, add the sender to the \
             receiving node's --initial-cluster; if the sender reuses the name of a removed member, give it a \
             certificate with the URI lograft://{cluster}/NAME"
        );
        Refusal::OtherCertificate { name: "a member".to_owned(), certificate: format!("{shown}: {advice}") }
    }

    fn refusal(&self, name: &str) -> Refusal {
        let cluster = Some(self.actor.identity().cluster);
        let shown = self.certificate.as_ref().map(|shown| format!("{shown}{}", shown.advice(name, cluster)));
        Refusal::OtherCertificate {
            name: sanitize(name, MAX_NAME_BYTES),
            certificate: shown.unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyPair, SanType};

    use super::*;
    use crate::peer::testing::{self, IDENTITY, INCARNATION, PeerClaims};
    use crate::peer::wire::PROTOCOL;

    /// Returns the authenticator for a caller whose certificate has this name and key usage.
    fn auth(name: SanType, usage: ExtendedKeyUsagePurpose) -> PeerAuth {
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![name];
        params.extended_key_usages = vec![usage];
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let certificate = Some(Arc::new(Certificate::read(certificate.der()).unwrap()));
        let actor = PeerHandle::new(IDENTITY, INCARNATION).0;
        actor.set_members(Vec::new());
        let dialback = Dialback::new(IDENTITY.cluster, None, actor.auth_required_at.clone());
        PeerAuth { certificate, ..PeerAuth::new(&Extensions::new(), &dialback, &actor, None) }
    }

    fn dns(name: &str) -> SanType {
        SanType::DnsName(name.try_into().unwrap())
    }

    fn uri(cluster: &str) -> SanType {
        SanType::URI(format!("lograft://{cluster}/n2").try_into().unwrap())
    }

    #[test]
    fn a_peer_certificate_authenticates_one_member_and_a_client_certificate_none() {
        let member = auth(dns("n2"), ExtendedKeyUsagePurpose::ServerAuth);
        assert!(member.check_name("n2", &[]).is_ok());
        assert!(member.check_name("n3", &[]).is_err());
        let client = auth(dns("n2"), ExtendedKeyUsagePurpose::ClientAuth);
        assert!(client.check_name("n2", &[]).is_err());
    }

    #[tokio::test]
    async fn an_unknown_peer_needs_a_certificate_for_this_cluster() {
        let server = ExtendedKeyUsagePurpose::ServerAuth;
        let here = IDENTITY.cluster.to_string();
        let elsewhere = "1".to_owned();
        let unknown = NodeId::new(77);
        for (name, speaks) in [(dns("web1"), false), (uri(&elsewhere), false), (uri(&here), true)] {
            let mut auth = auth(name.clone(), server.clone());
            assert_eq!(auth.check(unknown).await.is_ok(), speaks, "{name:?}");
            assert!(
                auth.check_member(unknown).await.is_err(),
                "an unknown peer may not forward requests: {name:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_listed_peer_is_accepted_if_no_other_member_responds() {
        // This node is at the initial configuration, which included n3. It has not reached the one that adds n5.
        let listed = [("n3", Some(0)), ("n4", None), ("n5", Some(9))];
        for (name, speaks) in [("n3", false), ("n4", true), ("n5", true), ("web1", false)] {
            let mut auth = auth(dns(name), ExtendedKeyUsagePurpose::ServerAuth);
            let listed = listed
                .map(|(name, at)| Listed {
                    name: name.to_owned(),
                    peer_urls: Vec::new(),
                    member_at: at.map(LogIndex::new),
                })
                .into();
            let registry = Registry::new(Dialer::default(), "n1".to_owned(), INCARNATION, listed);
            auth.registry = Some(Arc::new(registry));
            assert_eq!(auth.check(NodeId::new(77)).await.is_ok(), speaks, "{name}");
        }
    }

    #[tokio::test]
    async fn a_current_node_refuses_a_removed_member_although_no_member_responds() {
        for is_current in [true, false] {
            let (node, script) = crate::scripted_node::node(Default::default());
            if !is_current {
                script.fail_with(lograft_node::RequestError::ReadTimedOut { waited_ms: 1000 });
            }
            let mut auth = auth(dns("n4"), ExtendedKeyUsagePurpose::ServerAuth);
            let registry = Registry::new(
                Dialer::default(),
                "n1".to_owned(),
                INCARNATION,
                vec![Listed { name: "n4".to_owned(), peer_urls: Vec::new(), member_at: None }],
            );
            auth.registry = Some(Arc::new(registry.with_node(node)));
            assert_eq!(auth.check(NodeId::new(77)).await.is_err(), is_current);
        }
    }

    #[tokio::test]
    async fn an_unresponsive_member_costs_at_most_one_timeout() {
        let lagging = testing::peer(PeerClaims {
            in_handshake: NodeId::new(5),
            with_votes: NodeId::new(5),
            protocol: PROTOCOL,
        })
        .await;
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let silent = format!("http://{}", silent.local_addr().unwrap());
        let mut auth = auth(uri(&IDENTITY.cluster.to_string()), ExtendedKeyUsagePurpose::ServerAuth);
        let members = [(5, lagging.url.clone()), (6, silent)].map(|(id, url)| Member {
            id: NodeId::new(id),
            name: format!("n{id}"),
            peer_urls: vec![url],
        });
        auth.actor.set_members(members.into());
        let registry = Registry::new(Dialer::default(), "n1".to_owned(), INCARNATION, Vec::new());
        auth.registry = Some(Arc::new(registry));
        assert!(auth.check(NodeId::new(77)).await.is_err());
        drop(lagging);
        assert!(auth.check(NodeId::new(77)).await.is_err(), "the cached survey still applies");
    }

    #[tokio::test]
    async fn lagging_members_reject_a_new_member_only_if_they_are_a_majority() {
        let claims =
            PeerClaims { in_handshake: NodeId::new(5), with_votes: NodeId::new(5), protocol: PROTOCOL };
        let lagging = testing::peer(claims).await;
        let member = |id: u64, url: &str| Member {
            id: NodeId::new(id),
            name: format!("n{id}"),
            peer_urls: vec![url.to_owned()],
        };
        // Nothing listens on this port, so these members are unreachable.
        let mut others: Vec<_> = [11, 12, 13].map(|id| member(id, "http://127.0.0.1:1")).into();
        others.push(member(5, &lagging.url));
        for (others, speaks) in [(&others[..], true), (&others[3..], false)] {
            let new = uri(&IDENTITY.cluster.to_string());
            let mut auth = auth(new, ExtendedKeyUsagePurpose::ServerAuth);
            auth.actor.set_members(others.to_vec());
            let registry = Registry::new(Dialer::default(), "n1".to_owned(), INCARNATION, Vec::new());
            auth.registry = Some(Arc::new(registry));
            let checked = auth.check(NodeId::new(77)).await;
            assert_eq!(checked.is_ok(), speaks, "one of {} has answered", others.len());
        }
    }

    #[tokio::test]
    async fn a_removal_invalidates_an_earlier_survey() {
        let registry = Registry::new(Dialer::default(), "n1".to_owned(), INCARNATION, Vec::new());
        let registry = registry.with_node(crate::scripted_node::node(Default::default()).0);
        let PeerAuth { certificate, actor, .. } = auth(dns("n2"), ExtendedKeyUsagePurpose::ServerAuth);
        let certificate = certificate.unwrap();
        actor.set_members(vec![Member { id: NodeId::new(2), name: "n2".to_owned(), peer_urls: Vec::new() }]);
        assert!(registry.accepts(&actor, &certificate).await);
        actor.set_members(Vec::new());
        assert!(!registry.accepts(&actor, &certificate).await);
    }

    #[test]
    fn a_lagging_member_cannot_readmit_a_removed_member() {
        let reported = |index, name: &str| {
            let members = [Member { id: NodeId::new(9), name: name.to_owned(), peer_urls: Vec::new() }];
            (NodeId::new(2), Membership { index: LogIndex::new(index), ..Membership::first(&members) })
        };
        let names = names_since(LogIndex::new(7), vec![reported(3, "removed"), reported(9, "new")]);
        assert_eq!(Vec::from_iter(names.keys()), ["new"]);
    }

    #[test]
    fn learners_do_not_count_towards_a_majority_that_rejects_a_new_member() {
        let [own, voter, other, learner, second] = [1, 2, 3, 4, 5].map(NodeId::new);
        let known = Membership { learners: [learner, second].into(), ..Membership::first(&[]) };
        let asked = [voter, other, learner, second];
        assert!(!is_majority(own, &asked, &[(learner, known.clone()), (second, known.clone())]));
        assert!(is_majority(own, &asked, &[(voter, known)]));
    }

    #[tokio::test]
    async fn a_removed_member_keeps_no_stream_whatever_id_it_claims() {
        // If n2 claims an unknown id, it could pass for its own replacement.
        for from in [2, 77].map(NodeId::new) {
            let mut auth = auth(uri(&IDENTITY.cluster.to_string()), ExtendedKeyUsagePurpose::ServerAuth);
            auth.actor.set_members(vec![Member {
                id: NodeId::new(2),
                name: "n2".to_owned(),
                peer_urls: Vec::new(),
            }]);
            assert!(auth.check(from).await.is_ok());
            auth.actor.set_members(Vec::new());
            assert!(auth.check(from).await.is_err(), "as {from}");
        }
    }

    #[tokio::test]
    async fn a_provisionally_accepted_peer_is_refused_once_the_node_is_current() {
        let (node, script) = crate::scripted_node::node(Default::default());
        script.fail_with(lograft_node::RequestError::ReadTimedOut { waited_ms: 1000 });
        let registry =
            |node| Registry::new(Dialer::default(), "n1".to_owned(), INCARNATION, Vec::new()).with_node(node);
        let mut auth = auth(uri(&IDENTITY.cluster.to_string()), ExtendedKeyUsagePurpose::ServerAuth);
        auth.registry = Some(Arc::new(registry(node)));
        assert!(auth.check(NodeId::new(77)).await.is_ok());
        auth.registry = Some(Arc::new(registry(crate::scripted_node::node(Default::default()).0)));
        let until = auth
            .cached
            .as_mut()
            .and_then(|cached| cached.until.as_mut())
            .expect("the cached authentication expires");
        *until -= UNKNOWN_PEER_AUTH_TTL;
        assert!(auth.check(NodeId::new(77)).await.is_err());
    }
}
