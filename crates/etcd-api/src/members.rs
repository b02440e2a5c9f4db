//! The Cluster service.
//!
//! Every new member begins as a learner. One that will be promoted automatically is shown as the voter that the client
//! has asked for. etcd's checks run here, in etcd's order, to give its errors. Safety rests on the leader's own checks.

use std::time::Duration;

use lograft_api::call::Call;
use lograft_node::Header;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_service::ApiSettings;
use lograft_service::{Members, Reason, Reply, Survey};
use lograft_types::{
    ConfiguredMember, MemberChange, Membership, NodeId, Revision, UNNAMED_PREFIX, check_peer_urls,
};
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::error::Failure;
use crate::header;

/// How long a rejected change is repeated. Unlike etcd, the cluster makes changes of its own when a member starts and
/// when it has caught up, and clients do not expect to wait for those.
const RETRY_PERIOD: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

const INVALID_URLS: Failure = Failure::invalid("etcdserver: given member URLs are invalid");
const NOT_FOUND: Failure = Failure::Protocol(Code::NotFound, "etcdserver: member not found");
const UNHEALTHY: Failure = Failure::Protocol(Code::Unavailable, "etcdserver: unhealthy cluster");
const URLS_EXIST: Failure = Failure::precondition("etcdserver: Peer URLs already exists");
const TOO_MANY_LEARNERS: Failure = Failure::precondition("etcdserver: too many learner members in cluster");
const NOT_LEARNER: Failure = Failure::precondition("etcdserver: can only promote a learner member");
const NOT_IN_SYNC: Failure =
    Failure::precondition("etcdserver: can only promote a learner member which is in sync with leader");
const NOT_STARTED: Failure =
    Failure::Protocol(Code::Unknown, "etcdserver: re-configuration failed due to not enough started members");

pub(crate) async fn list(
    call: Call,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, Failure> {
    Ok(convert(call.service().members_for_client(&call.context, !request.linearizable).await?))
}

pub(crate) async fn add(call: Call, request: pb::MemberAddRequest) -> Result<pb::MemberAddResponse, Failure> {
    let as_learner = request.is_learner;
    let mut peer_urls = normalize(&request.peer_ur_ls);
    // etcd sorts the URLs of a new member, but not those of an update.
    peer_urls.sort();
    let name = format!("{UNNAMED_PREFIX}{:08x}", rand::random::<u32>());
    let addition = MemberChange::Add { name, peer_urls: peer_urls.clone(), no_auto_promote: as_learner };
    let check = |survey: &Survey, settings: &ApiSettings| {
        require(!peer_urls.is_empty(), INVALID_URLS)?;
        let voters = Voters::count(survey, None);
        // A single member must be able to grow.
        if settings.strict_reconfig_check && voters.all > 1 {
            require(as_learner || voters.started >= quorum(voters.all + 1), NOT_STARTED)?;
            require(voters.responding >= quorum(voters.all + 1), UNHEALTHY)?;
        }
        check_unused(survey, &peer_urls, None)?;
        require(
            !as_learner || survey.membership.members.len() - voters.all < settings.max_learners,
            TOO_MANY_LEARNERS,
        )
    };
    let pb::MemberListResponse { header, members } = change(&call, addition, &check).await?;
    let member = members.iter().find(|member| member.peer_ur_ls == peer_urls).cloned();
    Ok(pb::MemberAddResponse { header, member, members })
}

pub(crate) async fn remove(
    call: Call,
    request: pb::MemberRemoveRequest,
) -> Result<pb::MemberRemoveResponse, Failure> {
    let id = NodeId::new(request.id);
    let check = |survey: &Survey, settings: &ApiSettings| {
        let member = survey.membership.member(id).ok_or(NOT_FOUND)?;
        if !settings.strict_reconfig_check || is_learner(&survey.membership, member) {
            return Ok(());
        }
        let others = Voters::count(survey, Some(id));
        require(others.started >= quorum(others.all), NOT_STARTED)?;
        require(others.responding >= quorum(others.all) || !survey.responding.contains(&id), UNHEALTHY)
    };
    let pb::MemberListResponse { header, members } =
        change(&call, MemberChange::Remove { member: id.to_string() }, &check).await?;
    Ok(pb::MemberRemoveResponse { header, members })
}

pub(crate) async fn update(
    call: Call,
    request: pb::MemberUpdateRequest,
) -> Result<pb::MemberUpdateResponse, Failure> {
    let id = NodeId::new(request.id);
    let peer_urls = normalize(&request.peer_ur_ls);
    let check = |survey: &Survey, _: &ApiSettings| {
        require(!peer_urls.is_empty(), INVALID_URLS)?;
        survey.membership.member(id).ok_or(NOT_FOUND)?;
        check_unused(survey, &peer_urls, Some(id))
    };
    let update =
        MemberChange::Update { member: id.to_string(), peer_urls: peer_urls.clone(), priority: None };
    let pb::MemberListResponse { header, members } = change(&call, update, &check).await?;
    Ok(pb::MemberUpdateResponse { header, members })
}

pub(crate) async fn promote(
    call: Call,
    request: pb::MemberPromoteRequest,
) -> Result<pb::MemberPromoteResponse, Failure> {
    let id = NodeId::new(request.id);
    let check = |survey: &Survey, _: &ApiSettings| {
        let member = survey.membership.member(id).ok_or(NOT_FOUND)?;
        require(member.has_started(), NOT_IN_SYNC)?;
        require(is_learner(&survey.membership, member), NOT_LEARNER)?;
        require(survey.responding.contains(&id), NOT_IN_SYNC)
    };
    match change(&call, MemberChange::Promote { member: id.to_string() }, &check).await {
        Ok(pb::MemberListResponse { header, members }) => Ok(pb::MemberPromoteResponse { header, members }),
        // Installers repeat the call after this error.
        Err(Failure::Service(error)) if error.reason == Reason::MemberChangeRejected => Err(NOT_IN_SYNC),
        Err(failure) => Err(failure),
    }
}

type Check<'a> = dyn Fn(&Survey, &ApiSettings) -> Result<(), Failure> + Sync + 'a;

/// Makes a change if `check` allows it, and returns the members after it.
async fn change(
    call: &Call,
    change: MemberChange,
    check: &Check<'_>,
) -> Result<pb::MemberListResponse, Failure> {
    let started = Instant::now();
    loop {
        check(&call.service().survey_members(&call.context).await?.ok_or(UNHEALTHY)?, call.settings())?;
        match call.service().change_members(&call.context, vec![change.clone()]).await {
            Err(error)
                if error.reason == Reason::MemberChangeRejected && started.elapsed() < RETRY_PERIOD =>
            {
                sleep(RETRY_PAUSE).await
            }
            result => return Ok(convert(result?)),
        }
    }
}

/// The numbers of members that clients see as voters.
struct Voters {
    all: usize,
    started: usize,
    responding: usize,
}

impl Voters {
    fn count(Survey { membership, responding }: &Survey, except: Option<NodeId>) -> Self {
        let voters = || {
            membership
                .members
                .iter()
                .filter(|member| Some(member.id) != except && !is_learner(membership, member))
        };
        Self {
            all: voters().count(),
            started: voters().filter(|member| member.has_started()).count(),
            responding: voters().filter(|member| responding.contains(&member.id)).count(),
        }
    }
}

const fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

fn require(holds: bool, failure: Failure) -> Result<(), Failure> {
    holds.then_some(()).ok_or(failure)
}

fn is_learner(membership: &Membership, member: &ConfiguredMember) -> bool {
    member.no_auto_promote && membership.learners.contains(&member.id)
}

/// Returns no URL if one is invalid. That is reported only after the permission check.
fn normalize(urls: &[String]) -> Vec<String> {
    check_peer_urls("", urls).unwrap_or_default()
}

fn check_unused(survey: &Survey, urls: &[String], except: Option<NodeId>) -> Result<(), Failure> {
    let others = survey.membership.members.iter().filter(|member| Some(member.id) != except);
    require(others.flat_map(|member| &member.peer_urls).all(|url| !urls.contains(url)), URLS_EXIST)
}

/// Lists the members in the order of their ids.
fn convert(
    Reply { header: at, value: Members { membership, status } }: Reply<Members>,
) -> pb::MemberListResponse {
    let known = status.map(|status| status.members).unwrap_or_default();
    let convert = |member: &ConfiguredMember| pb::Member {
        id: member.id.get(),
        name: if member.is_unnamed() { String::new() } else { member.name.clone() },
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: known
            .iter()
            .find(|known| known.id == member.id)
            .map_or(&member.client_urls, |known| &known.client_urls)
            .clone(),
        is_learner: is_learner(&membership, member),
    };
    pb::MemberListResponse {
        header: header(Header { revision: Revision::new(0), ..at }),
        members: membership.members.iter().map(convert).collect(),
    }
}
