//! Which credentials count on which kind of connection, from the client library to the port.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use futures_util::future::{BoxFuture, FutureExt, ready};
use lograft_client::v1::change_auth_request::Change;
use lograft_net::{Accept, Connection, Network, Stream};
use lograft_types::token;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::*;

/// A network, listener or connection on loopback whose clients appear to have another address.
struct Masquerade<T>(T, SocketAddr);

impl Network for Masquerade<()> {
    fn lookup(&self, authority: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        ready(Ok(vec![authority.parse().unwrap()])).boxed()
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Stream>> {
        Box::pin(async move { Ok(Box::new(TcpStream::connect(address).await?) as Stream) })
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn Accept>> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        Ok(Box::new(Masquerade(TcpListener::from_std(listener)?, self.1)))
    }
}

impl Accept for Masquerade<TcpListener> {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>> {
        Accept::poll_accept(&self.0, context)
            .map_ok(|(stream, _)| (Box::new(Masquerade(stream, self.1)) as _, self.1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

impl Connection for Masquerade<Stream> {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.1)
    }

    fn poll_peek(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        self.0.poll_peek(context, buffer)
    }
}

impl AsyncRead for Masquerade<Stream> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for Masquerade<Stream> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Security {
    Plaintext,
    Tls,
    /// The client has a certificate with this name.
    MutualTls(&'static str),
}

/// Enables auth on a new node, which only an authenticated operator can do, and then uses a stream. The only user is
/// root.
#[tokio::main(flavor = "current_thread")]
async fn enable_auth(from: &str, security: Security, sends_token: bool) -> Result<(), Error> {
    lograft_net::simulate(Rc::new(Masquerade((), SocketAddr::new(from.parse().unwrap(), 1))));
    let ca = Ca::with_node(HERE);
    let secret = token::new();
    let (port, scheme, tls) = match security {
        Security::Plaintext => {
            (scripted_node::Port::open(Limits::default()).await, "http", TlsFiles::default())
        }
        Security::Tls => (open(ca.port_files("node", None)).await.0, "https", ca.client_files(None)),
        Security::MutualTls(name) => {
            ca.issuer.issue_client(name, YEAR).unwrap();
            (open(ca.port_files("node", Some(&ca))).await.0, "https", ca.client_files(Some((&ca, name))))
        }
    };
    let endpoints = vec![format!("{scheme}://{}", port.address)];
    let token = sends_token.then(|| secret.clone());
    let client = RawClient::new(&Options { endpoints, tls, token, ..Options::default() })?;
    let keys = vec![v1::KeyPermission { read: true, ..Default::default() }];
    for change in [
        Change::SetRole(v1::Role { name: "root".into(), keys, operator: true, ..Default::default() }),
        Change::SetUser(v1::User { name: "root".into(), roles: vec!["root".into()], ..Default::default() }),
        Change::AddToken(v1::Token {
            user: "root".into(),
            sha256: token::digest(&secret).unwrap(),
            ..Default::default()
        }),
        Change::Enabled(true),
    ] {
        client.change_auth(change).await?;
    }
    client.watch(v1::WatchRequest::default()).next().await.map(drop)
}

#[test]
fn a_token_needs_tls_or_loopback_and_a_certificate_needs_a_user() {
    const INSECURE: Option<&str> = Some("tokens are accepted only over TLS or loopback");
    const NO_USER: Option<&str> = Some("you would lock yourself out");
    for (from, security, sends_token, denial) in [
        ("127.0.0.2", Security::Plaintext, true, None),
        ("::1", Security::Plaintext, true, None),
        ("::ffff:127.0.0.1", Security::Plaintext, true, None),
        ("10.0.0.7", Security::Plaintext, true, INSECURE),
        ("fd00::7", Security::Plaintext, true, INSECURE),
        ("10.0.0.7", Security::Tls, true, None),
        ("10.0.0.7", Security::Tls, false, NO_USER),
        ("10.0.0.7", Security::MutualTls("root"), false, None),
        ("10.0.0.7", Security::MutualTls("proxy"), false, NO_USER),
        ("10.0.0.7", Security::MutualTls("proxy"), true, None),
    ] {
        println!("{security:?} from {from}, with a token: {sends_token}");
        // A replaced network lasts as long as its thread.
        let result = std::thread::spawn(move || enable_auth(from, security, sends_token)).join().unwrap();
        match denial {
            Some(text) => assert_error_contains(result, text),
            None => result.unwrap(),
        }
    }
}
