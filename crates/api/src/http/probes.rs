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
use lograft_diagnosis::{Finding, Grade, Inquiry, diagnose, leader};
use lograft_proto::v1;

/// How long the liveness probe waits for the node's actor to respond.
const LIVE_WITHIN: Duration = Duration::from_secs(2);

/// How long the readiness and health probes wait for the node. Callers such as Kubernetes time out after 1 s by
/// default, and the response needs time to reach them.
const READY_WITHIN: Duration = Duration::from_millis(800);

/// Returns this node's status, including its view of the cluster.
pub(super) async fn status(call: Call, parts: Parts, _: Bytes) -> HandlerResult {
    Query::parse(parts.uri.query(), &[])?;
    let status = call.status(v1::StatusRequest::default()).await?;
    Ok(respond::json(StatusCode::OK, &status))
}

/// Returns the status of every reachable member, and any problems found.
pub(super) async fn cluster(call: Call, parts: Parts, _: Bytes) -> HandlerResult {
    Query::parse(parts.uri.query(), &[])?;
    let status = call.status(v1::StatusRequest { others: true }).await?;
    Ok(respond::json(StatusCode::OK, &ClusterDoc::new(status)))
}

/// The response to `/v1/cluster`: the status of every member, as collected by this node.
#[derive(Serialize)]
struct ClusterDoc {
    /// The leader's name; absent if no leader is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<String>,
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
        let mut nodes = std::mem::take(&mut own.others);
        nodes.push(v1::OtherMember { name: own.name.clone(), status: Some(own), error: String::new() });
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        Self { leader: leader(&asked).map(|(name, _)| name), findings, nodes }
    }
}

#[derive(Serialize)]
struct VersionDoc {
    lograft: &'static str,
    api: &'static str,
}

/// The response to `/health` in etcd's format, in which `health` is a string and not a boolean.
#[derive(Serialize)]
struct HealthDoc {
    health: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
}

/// The versions of the program and of the API.
pub(super) async fn version(call: Call, parts: Parts, _: Bytes) -> HandlerResult {
    Query::parse(parts.uri.query(), &[])?;
    let document = VersionDoc { lograft: call.service().version(), api: "v1" };
    Ok(respond::json(StatusCode::OK, &document))
}

/// Whether this process is alive: its actor responds. A node without a leader is alive.
pub(super) async fn livez(call: Call, parts: Parts, _: Bytes) -> HandlerResult {
    Query::parse(parts.uri.query(), &[])?;
    Ok(match tokio::time::timeout(LIVE_WITHIN, call.service().handle().status()).await {
        Ok(Ok(_)) => respond::text(StatusCode::OK, "ok\n".to_owned()),
        Ok(Err(error)) => respond::text(StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
        Err(_) => {
            let message = format!("the node did not answer within {} ms\n", LIVE_WITHIN.as_millis());
            respond::text(StatusCode::SERVICE_UNAVAILABLE, message)
        }
    })
}

/// Whether this node can serve a linearizable read now. With `verbose`, also lists the individual checks.
pub(super) async fn readyz(mut call: Call, parts: Parts, _: Bytes) -> HandlerResult {
    let verbose = Query::parse(parts.uri.query(), &["verbose"])?.flag("verbose")?;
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

/// Whether this node is ready and accepts writes, in etcd's format.
pub(super) async fn health(mut call: Call, parts: Parts, _: Bytes) -> HandlerResult {
    Query::parse(parts.uri.query(), &[])?;
    call.context.shorten_timeout(READY_WITHIN);
    Ok(match call.health().await {
        Ok(_) => respond::json(StatusCode::OK, &HealthDoc { health: "true", reason: String::new() }),
        Err(error) => {
            let document = HealthDoc { health: "false", reason: error.to_string() };
            respond::json(StatusCode::SERVICE_UNAVAILABLE, &document)
        }
    })
}

/// All metrics, for Prometheus.
pub(super) async fn metrics(call: Call, parts: Parts, _: Bytes) -> HandlerResult {
    Query::parse(parts.uri.query(), &[])?;
    let text = call.service().metrics(&call.context).await?;
    Ok(respond::with_type(StatusCode::OK, prometheus::TEXT_FORMAT, text.into()))
}
