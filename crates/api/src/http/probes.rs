//! Status, version, liveness and readiness of a node.

use super::HandlerResult;
use crate::call::Call;
use bytes::Bytes;
use std::fmt::Write as _;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::request::Parts;
use serde::Serialize;

use super::query::Query;
use super::respond;
use lograft_diagnosis::{Finding, Grade, Health, Inquiry, diagnose, leader};
use lograft_node::{Status, WriteBlocker};
use lograft_proto::v1;
use lograft_service::{Error, Reason, quote};

/// How long the liveness probe waits for the node's actor to respond.
const LIVE_WITHIN: Duration = Duration::from_secs(2);

/// How long the readiness and health probes wait for the node. Callers such as Kubernetes time out after 1 s by
/// default, and the response needs time to reach them.
const READY_WITHIN: Duration = Duration::from_millis(800);

/// Returns this node's status, including its view of the cluster.
pub(super) async fn status(call: Call, _: Parts, _: Query, _: Bytes) -> HandlerResult {
    let status = call.status(v1::StatusRequest::default()).await?;
    Ok(respond::json(StatusCode::OK, &status))
}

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
    let etcdserver = call.front_end.etcd_version.clone();
    let etcdcluster = format!("{}.0", etcdserver.rsplit_once('.').map_or("", |(release, _)| release));
    let document = VersionDoc { lograft: call.service().version(), api: "v1", etcdserver, etcdcluster };
    Ok(respond::json(StatusCode::OK, &document))
}

/// Whether this process is alive: its actor responds. A node without a leader is alive.
pub(super) async fn livez(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    check_flags(&query)?;
    Ok(match check_alive(&call).await {
        Ok(()) => respond::text(StatusCode::OK, "ok\n".to_owned()),
        Err(reason) => respond::text(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    })
}

/// Rejects a malformed flag, even if it does not apply to this probe.
fn check_flags(query: &Query) -> Result<(), Error> {
    query.flag("serializable").and(query.flag("verbose")).map(drop)
}

async fn check_alive(call: &Call) -> Result<(), String> {
    local_status(call).await.map(drop)
}

async fn local_status(call: &Call) -> Result<Status, String> {
    match tokio::time::timeout(LIVE_WITHIN, call.service().handle().status()).await {
        Ok(status) => status.map_err(|error| error.to_string()),
        Err(_) => Err(format!("the node did not answer within {} ms", LIVE_WITHIN.as_millis())),
    }
}

/// Whether this node can serve a linearizable read now. With `verbose`, also lists the individual checks.
pub(super) async fn readyz(mut call: Call, parts: Parts, query: Query, _: Bytes) -> HandlerResult {
    check_flags(&query)?;
    if query.has("exclude", "linearizable_read") {
        return livez(call, parts, query, Bytes::new()).await;
    }
    let verbose = query.flag("verbose")?;
    let status = if verbose { Some(call.clone().status(v1::StatusRequest::default()).await?) } else { None };
    call.context.shorten_timeout(READY_WITHIN);
    let barrier = call.service().ready(&call.context).await.map_err(|error| error.to_string());
    let code = if barrier.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let verdict = barrier.clone().err().unwrap_or_else(|| "ok".to_owned());
    let Some(status) = status else { return Ok(respond::text(code, format!("{verdict}\n"))) };
    let mut lines = String::new();
    let mark = |good: bool| if good { '+' } else { '-' };
    let (name, role) = (status.name.clone(), &status.role);
    let _ = writeln!(lines, "[+]node {name} ({role})");
    let (applied, committed) = (status.applied_index, status.commit_index);
    let _ =
        writeln!(lines, "[{}]applied {applied} of {committed} committed entries", mark(applied == committed));
    for finding in diagnose(&Inquiry::named(&[(name, Ok(status))])) {
        let _ = writeln!(lines, "[{}]{}", mark(finding.grade == Grade::Ok), finding.text);
    }
    let _ = writeln!(lines, "[{}]linearizable read {verdict}", mark(barrier.is_ok()));
    Ok(respond::text(code, lines))
}

/// Runs one check of etcd's probes, such as `/readyz/linearizable_read`, and responds in etcd's format.
pub(super) async fn check(mut call: Call, parts: Parts, query: Query, _: Bytes) -> HandlerResult {
    check_flags(&query)?;
    let path = parts.uri.path();
    let (probe, name) = path.rsplit_once('/').unwrap_or_default();
    call.context.shorten_timeout(READY_WITHIN);
    let result = match (probe, name) {
        ("/livez" | "/readyz", "serializable_read") => check_alive(&call).await,
        ("/readyz", "linearizable_read" | "non_learner" | "data_corruption")
            if query.has("exclude", name) =>
        {
            check_alive(&call).await
        }
        ("/readyz", "linearizable_read") => {
            call.service().ready(&call.context).await.map_err(|error| error.to_string())
        }
        ("/readyz", "non_learner") => check_voter(&call).await,
        ("/readyz", "data_corruption") => check_no_alarm(&call).await,
        _ => return Err(Error::new(Reason::NotFound, format!("no such check: {}", quote(path)))),
    };
    Ok(match result {
        Ok(()) if query.flag("verbose")? => respond::text(StatusCode::OK, format!("[+]{name} ok\nok\n")),
        Ok(()) => respond::text(StatusCode::OK, "ok\n".to_owned()),
        Err(reason) => {
            respond::text(StatusCode::SERVICE_UNAVAILABLE, format!("[-]{name} failed: {reason}\n"))
        }
    })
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

/// Whether this node is ready and accepts writes, in etcd's format. Liveness probes use `serializable`, which must
/// succeed without a leader, and `exclude=NOSPACE`, which must succeed although writes are rejected.
pub(super) async fn health(mut call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    check_flags(&query)?;
    call.context.shorten_timeout(READY_WITHIN);
    let health = if query.flag("serializable")? {
        check_alive(&call).await
    } else if query.has("exclude", "NOSPACE") {
        call.service().ready(&call.context).await.map_err(|error| error.to_string())
    } else {
        call.health().await.map(drop).map_err(|error| error.to_string())
    };
    Ok(match health {
        Ok(()) => respond::json(StatusCode::OK, &HealthDoc { health: "true", reason: String::new() }),
        Err(reason) => respond::json(StatusCode::SERVICE_UNAVAILABLE, &HealthDoc { health: "false", reason }),
    })
}

/// All metrics, for Prometheus.
pub(super) async fn metrics(call: Call, _: Parts, _: Query, _: Bytes) -> HandlerResult {
    let text = call.service().metrics(&call.context).await?;
    Ok(respond::with_type(StatusCode::OK, prometheus::TEXT_FORMAT, text.into()))
}
