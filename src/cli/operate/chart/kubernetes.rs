//! Reads and deletes objects in the pod's own namespace, with the pod's service account.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper::header::AUTHORIZATION;
use hyper::{Method, Request, StatusCode};
use lograft_net::http::{HttpError, KUBERNETES_ACCOUNT_DIR as ACCOUNT_DIR, kubernetes_api_server, send};
use lograft_net::tls::TlsFiles;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use super::PAUSE;
use crate::cli::exit::Failure;

/// A kind of object: the path of its API group, and its plural name.
pub(super) type Kind = (&'static str, &'static str);

pub(super) const CLAIMS: Kind = ("api/v1", "persistentvolumeclaims");
pub(super) const CONFIG_MAPS: Kind = ("api/v1", "configmaps");
pub(super) const JOBS: Kind = ("apis/batch/v1", "jobs");
pub(super) const PODS: Kind = ("api/v1", "pods");
pub(super) const STATEFUL_SETS: Kind = ("apis/apps/v1", "statefulsets");

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_BODY_BYTES: usize = 4 << 20;

/// How long a request is repeated. Even a denial may pass, because the role of a hook has just been created.
const RETRY_PERIOD: Duration = Duration::from_secs(30);

/// Returns an object, or null if it does not exist or is being deleted.
pub(super) async fn get(kind: Kind, name: &str) -> Result<Value, Failure> {
    let object = request(Method::GET, kind, name).await?;
    Ok(if object["metadata"]["deletionTimestamp"].is_null() { object } else { Value::Null })
}

/// Deletes an object if it exists, and the pods that it owns.
pub(super) async fn delete(kind: Kind, name: &str) -> Result<(), Failure> {
    request(Method::DELETE, kind, &format!("{name}?propagationPolicy=Background")).await.map(drop)
}

async fn request(method: Method, kind: Kind, name: &str) -> Result<Value, Failure> {
    let deadline = Instant::now() + RETRY_PERIOD;
    loop {
        match attempt(&method, kind, name).await {
            Ok(object) => return Ok(object),
            Err(_) if Instant::now() < deadline => sleep(PAUSE).await,
            Err(error) => return Err(Failure::error(format!("Kubernetes API: {method} {name}: {error}"))),
        }
    }
}

async fn attempt(method: &Method, (group, plural): Kind, name: &str) -> Result<Value, HttpError> {
    let server = kubernetes_api_server()?;
    let tls = TlsFiles { cacert: Some(format!("{ACCOUNT_DIR}/ca.crt").into()), ..TlsFiles::default() };
    let namespace = fs::read_to_string(format!("{ACCOUNT_DIR}/namespace"))?;
    let token = fs::read_to_string(format!("{ACCOUNT_DIR}/token"))?;

    let request = Request::builder()
        .method(method)
        .uri(format!("/{group}/namespaces/{namespace}/{plural}/{name}"))
        .header(AUTHORIZATION, format!("Bearer {token}"))
        .body(String::new())?;
    let exchange = async {
        let config = || Ok(Arc::unwrap_or_clone(Arc::clone(tls.connector()?.config())));
        let (head, body) = send(&server, config, request, REQUEST_TIMEOUT).await?.into_parts();
        Ok::<_, HttpError>((head.status, Limited::new(body, MAX_BODY_BYTES).collect().await?.to_bytes()))
    };
    let (status, body) = timeout(REQUEST_TIMEOUT, exchange).await??;
    match status {
        StatusCode::NOT_FOUND => Ok(Value::Null),
        status if status.is_success() => Ok(serde_json::from_slice(&body)?),
        status => Err(format!("{status}: {}", String::from_utf8_lossy(&body)).into()),
    }
}
