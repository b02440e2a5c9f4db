//! Network connections between nodes, and between clients and nodes.
//!
//! Connections use the operating system's sockets by default. A simulation runs whole nodes and their clients on one
//! thread, and installs its own [`Network`] on that thread.

#![forbid(unsafe_code)]

mod dial;
pub mod http;
mod resolver;
pub mod tls;
#[cfg(unix)]
mod unix;
pub mod wording;

use std::cell::RefCell;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::task::{Context, Poll};

use futures_util::future::{BoxFuture, TryFutureExt};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tonic::codegen::http::Uri;
use tonic::transport::{self, Channel, Endpoint};

pub use dial::{REDIAL_INTERVAL, Target};
pub use lograft_types::HttpUrl;
pub use resolver::Resolver;

/// A bidirectional byte stream, with or without TLS.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// A boxed connection, real or simulated.
pub type Stream = Box<dyn Connection>;

/// A connection, real or simulated.
pub trait Connection: Duplex {
    /// Returns the remote address.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    fn peer_addr(&self) -> io::Result<SocketAddr>;

    /// Reads incoming bytes without consuming them.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    fn poll_peek(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>>;

    /// Makes writes wait while the kernel holds about `max_bytes` that it has not sent yet. Bytes in flight do not
    /// count, so this does not limit the throughput of a long link. It has an effect only for TCP on Linux.
    fn limit_unsent(&self, _max_bytes: u32) {}
}

impl Connection for TcpStream {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Self::peer_addr(self)
    }

    fn poll_peek(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        Self::poll_peek(self, context, buffer)
    }

    #[cfg(target_os = "linux")]
    fn limit_unsent(&self, max_bytes: u32) {
        // The connection also works without the option.
        let _ = socket2::SockRef::from(self).set_tcp_notsent_lowat(max_bytes);
    }
}

/// A listening socket, real or simulated.
pub trait Accept: Send + Sync {
    /// Polls for the next incoming connection and its remote address.
    ///
    /// # Errors
    /// Returns the errors of `accept(2)`.
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>>;

    /// Returns the bound local address.
    ///
    /// # Errors
    /// Returns the errors of `getsockname(2)`.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

impl Accept for TcpListener {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>> {
        Self::poll_accept(self, context).map_ok(|(stream, from)| (without_delay(stream), from))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Self::local_addr(self)
    }
}

/// A listener on the real or the simulated network.
pub struct Listener(Box<dyn Accept>);

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Listener").field(&self.local_addr()).finish()
    }
}

impl Listener {
    /// Binds a listener to `address`.
    ///
    /// # Errors
    /// Returns the errors of `bind(2)`.
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        let simulated = simulated().map(|network| network.bind(address));
        Ok(Self(match simulated {
            None => Box::new(TcpListener::bind(address).await?),
            Some(bound) => bound?,
        }))
    }

    /// Binds `port` on all addresses of IPv4, and of IPv6 if the machine has that. The remote address of an IPv4
    /// connection may then be mapped into IPv6.
    ///
    /// # Errors
    /// Returns the errors of `bind(2)`.
    pub async fn bind_dual_stack(port: u16) -> io::Result<Self> {
        let is_real = simulated().is_none();
        if is_real {
            match dual_stack(port) {
                Ok(listener) => return Ok(Self(Box::new(listener))),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
                Err(_) => {}
            }
        }
        Self::bind((Ipv4Addr::UNSPECIFIED, port).into()).await
    }

    /// Waits for the next connection. Cancel safe.
    ///
    /// # Errors
    /// Returns the errors of `accept(2)`.
    pub async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        poll_fn(|context| self.0.poll_accept(context)).await
    }

    /// Returns the bound local address.
    ///
    /// # Errors
    /// Returns the errors of `getsockname(2)`.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

fn dual_stack(port: u16) -> io::Result<TcpListener> {
    const BACKLOG: u32 = 1024;
    let socket = TcpSocket::new_v6()?;
    socket2::SockRef::from(&socket).set_only_v6(false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(BACKLOG)
}

/// Makes one TCP connection, without a timeout. Peers and clients dial through [`Resolver::resolve`] instead.
///
/// # Errors
/// Returns the errors of `connect(2)`.
pub async fn connect(address: SocketAddr) -> io::Result<Stream> {
    let simulated = simulated().map(|network| network.connect(address));
    match simulated {
        None => Ok(without_delay(TcpStream::connect(address).await?)),
        Some(connected) => connected.await,
    }
}

/// Sets `TCP_NODELAY`: requests and responses are small, and must not wait for the previous packet's acknowledgement.
fn without_delay(stream: TcpStream) -> Stream {
    // Ignore the error: if the connection is already broken, the next read or write reports it.
    let _ = stream.set_nodelay(true);
    Box::new(stream)
}

/// A pending connection attempt.
pub type ConnectFuture = BoxFuture<'static, io::Result<Box<dyn Duplex>>>;

/// Creates a gRPC channel. `connect` opens each underlying connection, including any TLS handshake.
///
/// Clients and peers share this non-generic function, so that the HTTP/2 client is compiled only once.
///
/// # Errors
/// Fails if the first connection cannot be established.
pub fn channel(
    endpoint: Endpoint,
    mut connect: Box<dyn FnMut() -> ConnectFuture + Send>,
) -> BoxFuture<'static, Result<Channel, transport::Error>> {
    let connector = tower::service_fn(move |_: Uri| connect().map_ok(TokioIo::new));
    Box::pin(async move { endpoint.connect_with_connector(connector).await })
}

/// A simulated network.
pub trait Network {
    /// Starts a lookup of `HOST:PORT`, which proceeds whether or not the future is polled.
    fn lookup(&self, authority: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>;

    /// Opens a simulated TCP connection to `address`. Called by [`connect`].
    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Stream>>;

    /// Binds a simulated listener to `address`. Called by [`Listener::bind`].
    ///
    /// # Errors
    /// Fails if the address is in use.
    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn Accept>>;
}

thread_local! {
    static SIMULATED: RefCell<Option<Rc<dyn Network>>> = const { RefCell::new(None) };
}

/// Replaces the network for everything that runs on this thread, as long as the thread lives.
pub fn simulate(network: Rc<dyn Network>) {
    SIMULATED.set(Some(network));
}

/// The simulated network of this thread, if there is one.
pub fn simulated() -> Option<Rc<dyn Network>> {
    SIMULATED.with_borrow(Clone::clone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_tcp_connection_limits_its_unsent_bytes() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        stream.limit_unsent(12_345);
        assert_eq!(socket2::SockRef::from(&stream).tcp_notsent_lowat().unwrap(), 12_345);
    }

    #[tokio::test]
    async fn a_dual_stack_listener_accepts_both_families() {
        let listener = Listener::bind_dual_stack(0).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let connects = async |address: SocketAddr| tokio::net::TcpStream::connect(address).await.is_ok();
        assert!(connects((Ipv4Addr::LOCALHOST, port).into()).await);
        let has_ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).await.is_ok();
        assert_eq!(connects((Ipv6Addr::LOCALHOST, port).into()).await, has_ipv6);
    }
}
