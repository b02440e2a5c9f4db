//! Status, version, liveness and readiness of a node.

use super::HandlerResult;
use crate::call::Call;
use bytes::Bytes;
use std::fmt::Write as _;
use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Request, Response, StatusCode};
use serde::Serialize;
use tokio::time::Instant;

use super::query::Query;
use super::{operations, respond};
use lograft_diagnosis::{Finding, Grade, Health, Inquiry, diagnose, leader};
use lograft_node::health::readiness::NotReady;
use lograft_node::{Status, WriteBlocker};
use lograft_proto::v1;
use lograft_service::{Error, Reason, quote};

/// How long the liveness probe waits for the node's actor to respond.
const LIVE_WITHIN: Duration = Duration::from_secs(2);

/// How long the readiness and health probes wait for the node. Callers such as Kubernetes time out after 1 s by
/// default, and the response needs time to reach them.
pub(crate) const READY_WITHIN: Duration = Duration::from_millis(800);

/// Returns the status of every reachable member, and any problems found.
pub(super) async fn cluster(call: Call, _: Parts, _: Query, _: Bytes) -> HandlerResult {
    let status = call.status(v1::StatusRequest { others: true }).await?;
    Ok(respond::json(StatusCode::OK, &ClusterDoc::new(status)))
}

/// The response to `/v1/cluster`: the status of every member, as collected by this node.
#[derive(Serialize)]
struct ClusterDoc {
    /// The leader's name; absent if no leader is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<String>,
    health: Health,
    /// The problems found, most severe first.
    findings: Vec<Finding>,
    nodes: Vec<v1::OtherMember>,
}

impl ClusterDoc {
    fn new(mut own: v1::StatusResponse) -> Self {
        let answers = [(own.name.clone(), Ok(own.clone()))];
        let asked = Inquiry::named(&answers);
        let mut findings = diagnose(&asked);
        findings.retain(|finding| finding.grade > Grade::Ok);
        let health = Health::new(&asked, &findings);
        let mut nodes = std::mem::take(&mut own.others);
        nodes.push(v1::OtherMember { name: own.name.clone(), status: Some(own), error: String::new() });
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        Self { leader: leader(&asked).map(|(name, _)| name), health, findings, nodes }
    }
}

#[derive(Serialize)]
struct VersionDoc {
    lograft: &'static str,
    api: &'static str,
    etcdserver: String,
    /// The version of `etcdserver` with a patch level of 0, as in etcd.
    etcdcluster: String,
}

/// The response to `/health` in etcd's format, in which `health` is a string and not a boolean.
#[derive(Serialize)]
struct HealthDoc {
    health: &'static str,
    reason: String,
}

/// The versions of the program and of its two APIs.
pub(super) async fn version(call: Call, _: Parts, _: Query, _: Bytes) -> HandlerResult {
    let etcdserver = call.service().etcd_version().to_owned();
    let etcdcluster = call.service().etcd_cluster_version();
    let document = VersionDoc { lograft: call.service().version(), api: "v1", etcdserver, etcdcluster };
    Ok(respond::json(StatusCode::OK, &document))
}

/// What a probe asks of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    /// A restart would not help. A node without a leader is alive, and so is one that loads, waits or repairs.
    Alive,
    /// The node serves from its own state.
    SerializableRead,
    /// See [`lograft_node::health::readiness`].
    Ready,
    /// The node is ready, and accepts writes.
    Write,
    Voter,
    NoCorruption,
}

/// How a probe's result is presented. All are etcd's formats.
enum Format<'a> {
    Text,
    /// The result of the check with this name.
    Named(&'a str),
    Health,
}

/// A request to `/livez`, `/readyz` or `/health`.
struct Probe<'a> {
    check: Check,
    format: Format<'a>,
    is_verbose: bool,
}

impl<'a> Probe<'a> {
    fn parse(path: &'a str, query: &Query) -> Result<Self, Error> {
        let is_serializable = query.flag("serializable")?;
        let is_verbose = query.flag("verbose")?;
        let name = path.rsplit('/').next().unwrap_or_default();
        let unless_excluded =
            |name, check| if query.has("exclude", name) { Check::SerializableRead } else { check };
        let check = match path {
            "/livez" | "/livez/serializable_read" => Check::Alive,
            "/readyz/serializable_read" => Check::SerializableRead,
            "/readyz" | "/readyz/linearizable_read" => unless_excluded("linearizable_read", Check::Ready),
            "/readyz/non_learner" => unless_excluded(name, Check::Voter),
            "/readyz/data_corruption" => unless_excluded(name, Check::NoCorruption),
            // This is the liveness probe of installations that are older than etcd's `/livez`.
            "/health" if is_serializable => Check::Alive,
            "/health" if query.has("exclude", "NOSPACE") => Check::Ready,
            "/health" => Check::Write,
            _ => return Err(Error::new(Reason::NotFound, format!("no such check: {}", quote(path)))),
        };
        let format = match path {
            "/livez" | "/readyz" => Format::Text,
            "/health" => Format::Health,
            _ => Format::Named(name),
        };
        Ok(Self { check, format, is_verbose })
    }

    fn respond(&self, result: Result<(), String>) -> Response<Body> {
        let code = status_code(&result);
        match (&self.format, result) {
            (Format::Health, Ok(())) => {
                respond::json(code, &HealthDoc { health: "true", reason: String::new() })
            }
            (Format::Health, Err(reason)) => respond::json(code, &HealthDoc { health: "false", reason }),
            (Format::Named(name), Ok(())) if self.is_verbose => {
                respond::text(code, format!("[+]{name} ok\nok\n"))
            }
            (Format::Named(name), Err(reason)) => {
                respond::text(code, format!("[-]{name} failed: {reason}\n"))
            }
            (Format::Text | Format::Named(_), Ok(())) => respond::text(code, "ok\n".to_owned()),
            (Format::Text, Err(reason)) => respond::text(code, format!("{reason}\n")),
        }
    }
}

fn status_code(result: &Result<(), String>) -> StatusCode {
    if result.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

/// Answers a probe for a node that does not serve yet, because of `reason`. Returns `None` for any other request.
pub fn probe_before_serving<B>(request: &Request<B>, reason: &str) -> Option<Response<Body>> {
    if !request.method().is_safe() {
        return None;
    }
    let query = Query::parse(request.uri().query(), operations::LIVEZ.parameters).ok()?;
    let probe = Probe::parse(request.uri().path(), &query).ok()?;
    let result = if probe.check == Check::Alive { Ok(()) } else { Err(reason.to_owned()) };
    Some(probe.respond(result))
}

/// Answers a probe for a node that serves.
pub(super) async fn probe(call: Call, parts: Parts, query: Query, _: Bytes) -> HandlerResult {
    let probe = Probe::parse(parts.uri.path(), &query)?;
    if call.settings().has_strict_readiness
        && parts.uri.path() == "/readyz"
        && !query.has("exclude", "data_corruption")
        && let Err(reason) = check_no_alarm(&call).await
    {
        return Ok(Probe { format: Format::Named("data_corruption"), ..probe }.respond(Err(reason)));
    }
    if probe.is_verbose && matches!((&probe.format, probe.check), (Format::Text, Check::Ready)) {
        return list_checks(call).await;
    }
    Ok(probe.respond(run(probe.check, call).await))
}

async fn run(check: Check, mut call: Call) -> Result<(), String> {
    call.context.shorten_timeout(READY_WITHIN);
    match check {
        // Only an actor that hangs needs a restart. After its end, the process exits or repairs the node.
        Check::Alive => in_time(call.service().handle().status()).await.map(drop),
        Check::SerializableRead => check_data(&call).await,
        Check::Ready => {
            call.service().readiness(Instant::now() + READY_WITHIN).await.map_err(|error| error.to_string())
        }
        Check::Write => call.health(v1::HealthRequest {}).await.map(drop).map_err(|error| error.to_string()),
        Check::Voter => check_voter(&call).await,
        Check::NoCorruption => check_no_alarm(&call).await,
    }
}

async fn local_status(call: &Call) -> Result<Status, String> {
    in_time(call.service().handle().status()).await?.map_err(|error| error.to_string())
}

async fn in_time<T>(response: impl Future<Output = T>) -> Result<T, String> {
    let response = tokio::time::timeout(LIVE_WITHIN, response).await;
    response.map_err(|_| format!("the node did not answer within {} ms", LIVE_WITHIN.as_millis()))
}

/// Answers `/readyz?verbose`, which also lists the node's findings.
async fn list_checks(call: Call) -> HandlerResult {
    let status = call.clone().status(v1::StatusRequest::default()).await?;
    let readiness = run(Check::Ready, call).await;
    let verdict = readiness.clone().err().unwrap_or_else(|| "ok".to_owned());
    let mut lines = String::new();
    let mark = |good: bool| if good { '+' } else { '-' };
    let name = status.name.clone();
    let role = &status.role;
    let _ = writeln!(lines, "[+]node {name} ({role})");
    let applied = status.applied_index;
    let committed = status.commit_index;
    let _ =
        writeln!(lines, "[{}]applied {applied} of {committed} committed entries", mark(applied == committed));
    for finding in diagnose(&Inquiry::named(&[(name, Ok(status))])) {
        let _ = writeln!(lines, "[{}]{}", mark(finding.grade == Grade::Ok), finding.text);
    }
    let _ = writeln!(lines, "[{}]ready: {verdict}", mark(readiness.is_ok()));
    Ok(respond::text(status_code(&readiness), lines))
}

async fn check_data(call: &Call) -> Result<(), String> {
    if local_status(call).await?.has_data { Ok(()) } else { Err(NotReady::Empty.to_string()) }
}

async fn check_no_alarm(call: &Call) -> Result<(), String> {
    let has_alarm = local_status(call).await?.write_blockers.contains(&WriteBlocker::Corrupt);
    if has_alarm { Err(WriteBlocker::Corrupt.to_string()) } else { Ok(()) }
}

async fn check_voter(call: &Call) -> Result<(), String> {
    let status = local_status(call).await?;
    match status.members.iter().any(|member| member.id == status.header.node && member.learner) {
        true => Err("this node is a learner".to_owned()),
        false => Ok(()),
    }
}

/// All metrics, for Prometheus.
pub(super) async fn metrics(call: Call, _: Parts, _: Query, _: Bytes) -> HandlerResult {
    let text = call.service().metrics(&call.context).await?;
    Ok(respond::with_type(StatusCode::OK, prometheus::TEXT_FORMAT, text.into()))
}
