//! How a node reaches identity providers, and the API server of its own Kubernetes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, USER_AGENT};
use hyper::{Method, Request, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use lograft_net::http::{self, HttpError};
use lograft_net::tls::{self, ServerCheck, Trust};
use lograft_net::{Duplex, HttpUrl, wording};
use lograft_service::{KubernetesAccount, ProviderRequest, ProviderResponse};
use lograft_types::file::read_text;
use lograft_types::text::Limit;
use tokio_rustls::rustls::ClientConfig;

/// The largest response. A key set with certificate chains has a few dozen KiB.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// It leaves time to report the cause to an operator who is setting an issuer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends a request, through the proxy in `HTTPS_PROXY` if there is one. It follows no redirect, and the caller needs a
/// timeout.
pub(super) async fn call(request: ProviderRequest) -> Result<ProviderResponse, String> {
    send(request).await.map_err(|error| wording::root_cause(&*error))
}

async fn send(request: ProviderRequest) -> Result<ProviderResponse, HttpError> {
    let ProviderRequest { url, ca_pem, authorization, form, is_direct } = request;
    let uri: Uri = url.parse()?;
    let server = server_of(&uri)?;
    if !server.is_tls() && !server.is_loopback() {
        return Err("only https:// is allowed, or http:// on loopback".into());
    }

    let mut request = Request::builder()
        .uri(uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(HOST, uri.authority().map_or("", |authority| authority.as_str()))
        .header(ACCEPT, "application/jwk-set+json, application/json")
        .header(USER_AGENT, "lograft");
    if let Some(authorization) = authorization {
        request = request.header(AUTHORIZATION, authorization);
    }
    if form.is_some() {
        request = request.method(Method::POST).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    }
    let request = request.body(form.unwrap_or_default())?;

    let stream = connect(&uri, &server, is_direct || server.is_loopback()).await?;
    let (head, body) = http::exchange(stream, &server, || tls_config(&ca_pem), request).await?.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
    Ok(ProviderResponse { status: head.status.as_u16(), body })
}

async fn connect(uri: &Uri, server: &HttpUrl, is_direct: bool) -> Result<Box<dyn Duplex>, HttpError> {
    let proxy = if is_direct { None } else { Matcher::from_env().intercept(uri) };
    let Some(proxy) = proxy else { return Ok(http::connect(server, CONNECT_TIMEOUT).await?) };

    let tunnel = async {
        let credentials = proxy.basic_auth().cloned();
        http::tunnel(&server_of(proxy.uri())?, || tls_config(""), credentials, server, CONNECT_TIMEOUT).await
    };
    tunnel.await.map_err(|error| format!("through the proxy: {}", wording::root_cause(&*error)).into())
}

fn server_of(uri: &Uri) -> Result<HttpUrl, HttpError> {
    let (Some(scheme @ ("http" | "https")), Some(host)) = (uri.scheme_str(), uri.host()) else {
        return Err("not an https:// URL".into());
    };
    let port = uri.port_u16().unwrap_or(if scheme == "https" { 443 } else { 80 });
    Ok(HttpUrl::parse(&format!("{scheme}://{host}:{port}"))?)
}

fn tls_config(ca_pem: &str) -> Result<ClientConfig, String> {
    let trust = if ca_pem.is_empty() { Trust::require_system()? } else { Trust::from_pem(ca_pem)? };
    let config = ClientConfig::builder_with_provider(tls::provider()).with_safe_default_protocol_versions();
    let check = Arc::new(ServerCheck::TrustAndHost(trust));
    let config = config.map_err(|error| error.to_string())?;
    Ok(config.dangerous().with_custom_certificate_verifier(check).with_no_client_auth())
}

/// Reads the files of the pod's service account. The kubelet replaces its token, so each use reads them again.
pub(super) fn kubernetes_account() -> Result<KubernetesAccount, String> {
    let read = |name: &str| {
        let path = Path::new(http::KUBERNETES_ACCOUNT_DIR).join(name);
        read_text(&path, Limit::SECRET).map_err(|error| {
            format!("cannot read {}: {error}; the pod needs automountServiceAccountToken", path.display())
        })
    };
    Ok(KubernetesAccount {
        api_url: http::kubernetes_api_server()?.to_string(),
        ca_pem: read("ca.crt")?,
        token: read("token")?.trim().to_owned(),
    })
}
