//! A network without sockets. A paused clock would jump ahead while bytes are in the kernel.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Mutex;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_net::{Accept, Connection, Network, Stream};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, BufReader, DuplexStream, ReadBuf, duplex};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

const BUFFER_BYTES: usize = 1 << 20;
const REMOTE: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 50_000));

/// Listeners get the ports from 1 on. An attempt to connect to any other port hangs.
#[derive(Default)]
pub(super) struct MemoryNetwork {
    listeners: RefCell<BTreeMap<SocketAddr, UnboundedSender<Stream>>>,
    /// Whether new connections are refused.
    pub(super) is_down: Cell<bool>,
}

impl MemoryNetwork {
    /// Replaces the network of the test's thread.
    pub(super) fn install() -> Rc<Self> {
        let network = Rc::new(Self::default());
        lograft_net::simulate(network.clone());
        network
    }
}

impl Network for MemoryNetwork {
    fn lookup(&self, authority: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        ready(Ok(vec![authority.parse().expect("a test should use IP addresses")])).boxed()
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Stream>> {
        let listeners = self.listeners.borrow();
        let Some(listener) = listeners.get(&address) else { return pending().boxed() };

        let (near, far) = duplex(BUFFER_BYTES);
        if self.is_down.get() || listener.send(pipe(far)).is_err() {
            return ready(Err(io::Error::from(ErrorKind::ConnectionRefused))).boxed();
        }
        ready(Ok(pipe(near))).boxed()
    }

    fn bind(&self, mut address: SocketAddr) -> io::Result<Box<dyn Accept>> {
        let mut listeners = self.listeners.borrow_mut();
        address.set_port(listeners.len() as u16 + 1);
        let (sender, incoming) = unbounded_channel();
        listeners.insert(address, sender);
        Ok(Box::new(Backlog { address, incoming: Mutex::new(incoming) }))
    }
}

struct Backlog {
    address: SocketAddr,
    incoming: Mutex<UnboundedReceiver<Stream>>,
}

impl Accept for Backlog {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>> {
        let accepted = self.incoming.lock().unwrap().poll_recv(context);
        accepted.map(|stream| Ok((stream.expect("the network should outlive its listeners"), REMOTE)))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

struct Pipe(BufReader<DuplexStream>);

fn pipe(end: DuplexStream) -> Stream {
    Box::new(Pipe(BufReader::new(end)))
}

impl Connection for Pipe {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(REMOTE)
    }

    fn poll_peek(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_fill_buf(context).map_ok(|bytes| {
            let count = bytes.len().min(buffer.remaining());
            buffer.put_slice(&bytes[..count]);
            count
        })
    }
}

impl AsyncRead for Pipe {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for Pipe {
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
