//! Sends one HTTP/1.1 request on a new connection. It follows no redirect, and uses no proxy.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::ok;
use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use lograft_net::tls::TlsFiles;
use lograft_net::{Duplex, HttpUrl, Resolver};
use tokio_rustls::TlsConnector;

const MAX_BODY_BYTES: usize = 4 << 20;

pub(super) type HttpError = Box<dyn Error + Send + Sync>;

/// Sends `request`, whose URI is a path, to `server`. `timeout` limits the whole exchange.
pub(super) async fn send(
    server: &HttpUrl,
    tls: &TlsFiles,
    mut request: Request<String>,
    timeout: Duration,
) -> Result<Response<Bytes>, HttpError> {
    request.headers_mut().insert(HOST, server.authority().parse()?);
    let exchange = async {
        let target = Resolver::default().resolve(&server.authority()).await?;
        let mut stream: Box<dyn Duplex> = target.connect(timeout, |stream| ok(stream).boxed()).await?;
        if server.is_tls() {
            // The connector would negotiate HTTP/2.
            let mut config = Arc::clone(tls.connector()?.config());
            Arc::make_mut(&mut config).alpn_protocols.clear();
            stream = Box::new(TlsConnector::from(config).connect(server.host().try_into()?, stream).await?);
        }

        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // The task ends once the sender and the response are dropped.
        tokio::spawn(connection);
        let (head, body) = sender.send_request(request).await?.into_parts();
        Ok(Response::from_parts(head, Limited::new(body, MAX_BODY_BYTES).collect().await?.to_bytes()))
    };
    tokio::time::timeout(timeout, exchange).await?
}
