//! Sends one HTTP/1.1 request on a new connection. It follows no redirect, and uses a proxy only through [`tunnel`].

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::ok;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue, PROXY_AUTHORIZATION};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;

use crate::{Duplex, HttpUrl, Resolver, Stream};

/// Why a request has got no response.
pub type HttpError = Box<dyn Error + Send + Sync>;

/// Where a pod has the token of its service account, its namespace, and the CA of the API server.
pub const KUBERNETES_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Returns the API server of the Kubernetes in which this process runs.
///
/// # Errors
/// Fails if the process lacks the variables of a pod.
pub fn kubernetes_api_server() -> Result<HttpUrl, String> {
    let variable = |name| std::env::var(name).map_err(|_| format!("{name} is not set, so this is not a pod"));
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    HttpUrl::parse(&format!("https://{host}:{}", variable("KUBERNETES_SERVICE_PORT")?))
}

/// Opens a TCP connection to `server`.
///
/// # Errors
/// Fails if the name does not resolve, or no address accepts the connection within `timeout`.
pub async fn connect(server: &HttpUrl, timeout: Duration) -> Result<Stream, HttpError> {
    let target = Resolver::default().resolve(&server.authority()).await?;
    Ok(target.connect(timeout, |stream| ok(stream).boxed()).await?)
}

/// Sends `request`, whose URI is a path, to `server`. `tls` is called for an `https://` URL. `connect_timeout` limits
/// only the TCP connection, so the caller needs a timeout of its own.
///
/// # Errors
/// Fails if no response begins.
pub async fn send(
    server: &HttpUrl,
    tls: impl FnOnce() -> Result<ClientConfig, String>,
    request: Request<String>,
    connect_timeout: Duration,
) -> Result<Response<Incoming>, HttpError> {
    exchange(connect(server, connect_timeout).await?, server, tls, request).await
}

/// Opens a connection to `server` through an HTTP proxy. `tls` is called if the proxy has an `https://` URL.
///
/// # Errors
/// Fails if the proxy is unreachable, or refuses.
pub async fn tunnel(
    proxy: &HttpUrl,
    tls: impl FnOnce() -> Result<ClientConfig, String>,
    credentials: Option<HeaderValue>,
    server: &HttpUrl,
    connect_timeout: Duration,
) -> Result<Box<dyn Duplex>, HttpError> {
    let mut request = Request::connect(server.authority()).header(HOST, server.authority());
    if let Some(credentials) = credentials {
        request = request.header(PROXY_AUTHORIZATION, credentials);
    }
    let response = send(proxy, tls, request.body(String::new())?, connect_timeout).await?;
    if !response.status().is_success() {
        return Err(format!("HTTP status {}", response.status()).into());
    }
    Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await?)))
}

/// Like [`send`], on a new connection to `server` that has no TLS yet.
///
/// # Errors
/// Fails if no response begins.
pub async fn exchange(
    mut stream: Box<dyn Duplex>,
    server: &HttpUrl,
    tls: impl FnOnce() -> Result<ClientConfig, String>,
    mut request: Request<String>,
) -> Result<Response<Incoming>, HttpError> {
    request.headers_mut().entry(HOST).or_insert(server.authority().parse()?);
    if server.is_tls() {
        let mut config = tls()?;
        config.alpn_protocols.clear();
        let connector = TlsConnector::from(Arc::new(config));
        stream = Box::new(connector.connect(server.host().try_into()?, stream).await?);
    }

    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The task ends once the sender and the response are dropped.
    tokio::spawn(connection.with_upgrades());
    Ok(sender.send_request(request).await?)
}
