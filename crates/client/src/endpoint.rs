//! The address of one node, and the connection to it.
//!
//! The kernel accepts a connection even for a process that hangs. So a connection counts as made once the node has sent
//! its first bytes, which an HTTP/2 server does without being asked. A broken connection is never replaced silently: a
//! request would be sent on the new one before the node has said anything.

use std::future::ready;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_util::io::InspectReader;
use tonic::codegen::http::uri::InvalidUri;
use tonic::transport::{self, Channel};

use super::error::Error;
use lograft_net::HttpUrl;
use lograft_net::tls::{self, TlsFiles};
use lograft_net::wording::{format_rounded, root_cause};
use lograft_net::{self as net, Duplex, Resolver, Stream};

/// An address to connect to, and the connection in use.
#[derive(Debug)]
pub(super) struct Endpoint {
    address: String,
    authority: String,
    resolver: Resolver,
    /// Nobody can listen: it is on this machine, or speaks TLS.
    is_private: bool,
    /// For TLS: whose certificate the node must show, and the files.
    tls: Option<(ServerName<'static>, TlsFiles)>,
    transport: transport::Endpoint,
    dial_timeout: Duration,
    /// The lock is held while connecting, so that only one call connects.
    connection: Mutex<Option<Connection>>,
}

#[derive(Debug)]
struct Connection {
    channel: Channel,
    /// The stream holds the matching `Arc`: when that is dropped, the connection is gone.
    open: Weak<()>,
}

impl Endpoint {
    /// Reads `HOST:PORT`, `http://HOST:PORT` or `https://HOST:PORT`.
    pub(super) fn parse(
        address: &str,
        dial_timeout: Duration,
        files: &TlsFiles,
        resolver: &Resolver,
    ) -> Result<Self, Error> {
        let invalid = |why: String| Error::Invalid(format!("endpoint {why}").into());
        let url = HttpUrl::parse_endpoint(address).map_err(invalid)?;
        let named = |why: String| invalid(format!("{address:?}: {why}"));
        let tls = if url.is_tls() {
            // Said now, and not when the first request is sent.
            files.connector().map_err(named)?;
            let name = ServerName::try_from(url.host()).map_err(|error| named(error.to_string()))?;
            Some((name, files.clone()))
        } else {
            None
        };
        // The connector speaks TLS, and not this library.
        let transport = transport::Endpoint::from_shared(format!("http://{}", url.authority()))
            .map_err(|error| named(error.to_string()))?
            .origin(url.to_string().parse().map_err(|error: InvalidUri| named(error.to_string()))?)
            .initial_stream_window_size(2 << 20)
            .initial_connection_window_size(8 << 20);
        let (address, authority) = (address.to_owned(), url.authority());
        let is_private = url.is_tls() || url.is_loopback();
        Ok(Self {
            address,
            authority,
            resolver: resolver.clone(),
            is_private,
            tls,
            transport,
            dial_timeout,
            connection: Mutex::default(),
        })
    }

    /// The address as given.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    pub(super) fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Checks that a token may be sent there.
    ///
    /// # Errors
    /// Others could read it on its way.
    pub(super) fn check_token_allowed(&self) -> Result<(), Error> {
        if self.is_private {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "{}: others could read the token on its way: use https://, or no token; if something else encrypts the connection, \
             say so (--insecure-token)",
            self.address
        ).into()))
    }

    /// The connection in use, or a new one. Returns the reason for a failure.
    pub(super) async fn channel(&self, deadline: Instant) -> Result<Channel, String> {
        let Ok(mut connection) = timeout_at(deadline, self.connection.lock()).await else {
            return Err("no connection in time".to_owned());
        };
        if let Some(connection) = connection.as_ref().filter(|connection| connection.open.strong_count() > 0)
        {
            return Ok(connection.channel.clone());
        }
        *connection = None;
        let fresh = self.connect(deadline).await?;
        Ok(connection.insert(fresh).channel.clone())
    }

    /// Makes the next call connect anew.
    pub(super) async fn disconnect(&self) {
        *self.connection.lock().await = None;
    }

    /// The lookup is limited only by `deadline`. TCP and the handshake each get the dial timeout.
    async fn connect(&self, deadline: Instant) -> Result<Connection, String> {
        let tls = match &self.tls {
            Some((name, files)) => Some((name.clone(), files.connector()?)),
            None => None,
        };
        let target = timeout_at(deadline, self.resolver.resolve(&self.authority)).await;
        let target = target.map_err(|_| "the DNS lookup timed out")?.map_err(|error| error.to_string())?;
        let handshake = |stream| self.handshake(stream, tls.clone(), deadline).boxed();
        let limit = self.stage_timeout(deadline);
        match timeout_at(deadline, target.connect(limit, handshake)).await {
            Ok(connected) => connected.map_err(|error| root_cause(&error)),
            Err(_) => Err(format!("no connection within {}", format_rounded(limit))),
        }
    }

    fn stage_timeout(&self, deadline: Instant) -> Duration {
        self.dial_timeout.min(deadline.saturating_duration_since(Instant::now()))
    }

    /// Starts TLS and HTTP/2 on a new connection, and waits for the node's first bytes.
    async fn handshake(
        &self,
        stream: Stream,
        tls: Option<(ServerName<'static>, TlsConnector)>,
        deadline: Instant,
    ) -> io::Result<Connection> {
        let handshake = async {
            let stream: Box<dyn Duplex> = match tls {
                Some((name, connector)) => {
                    Box::new(connector.connect(name, stream).await.map_err(tls::client_handshake_error)?)
                }
                None => stream,
            };
            let ((first, first_bytes), open) = (oneshot::channel(), Arc::new(()));
            let mut stream = Some(notify_on_first_read(stream, first, Arc::clone(&open)));
            let once = move || {
                ready(stream.take().ok_or_else(|| io::Error::other("the connection was lost"))).boxed()
            };
            let channel = net::channel(self.transport.clone(), Box::new(once)).await;
            let channel = channel.map_err(|error| io::Error::other(root_cause(&error)))?;
            first_bytes.await.map_err(|_| io::Error::other(self.why_closed()))?;
            Ok(Connection { channel, open: Arc::downgrade(&open) })
        };
        let limit = self.stage_timeout(deadline);
        timeout_at(deadline.min(Instant::now() + limit), handshake).await.unwrap_or_else(|_| {
            Err(io::Error::other(format!(
                "connected, but nothing was answered within {}",
                format_rounded(limit)
            )))
        })
    }

    fn why_closed(&self) -> String {
        match &self.tls {
            None => "the connection was closed at once".to_owned(),
            Some((_, files)) => files.diagnose_client_cert().unwrap_or_else(|| {
                "the connection was closed at once: the node may want another certificate (--cert, --key)"
                    .to_owned()
            }),
        }
    }
}

/// Reports the first bytes that arrive, and keeps `open` as long as the connection.
fn notify_on_first_read(
    stream: Box<dyn Duplex>,
    first: oneshot::Sender<()>,
    open: Arc<()>,
) -> Box<dyn Duplex> {
    let mut watching = Some(first);
    let on_read = move |bytes: &[u8]| {
        let _kept = &open;
        // At the end of the connection, this is called without bytes.
        if let Some(first) = watching.take_if(|_| !bytes.is_empty()) {
            // The caller may have stopped waiting.
            let _ = first.send(());
        }
    };
    Box::new(InspectReader::new(stream, on_read))
}
