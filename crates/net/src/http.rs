//! Sends one HTTP/1.1 request on a new connection. It follows no redirect, and uses no proxy.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::ok;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;

use crate::{HttpUrl, Resolver, Stream};

/// Why a request has got no response.
pub type HttpError = Box<dyn Error + Send + Sync>;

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
    mut request: Request<String>,
    connect_timeout: Duration,
) -> Result<Response<Incoming>, HttpError> {
    request.headers_mut().insert(HOST, server.authority().parse()?);
    let mut stream: Box<dyn crate::Duplex> = connect(server, connect_timeout).await?;
    if server.is_tls() {
        let mut config = tls()?;
        config.alpn_protocols.clear();
        let connector = TlsConnector::from(Arc::new(config));
        stream = Box::new(connector.connect(server.host().try_into()?, stream).await?);
    }

    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The task ends once the sender and the response are dropped.
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?)
}
