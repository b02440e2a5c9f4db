//! Listens on a Unix socket. Its clients are on this machine, so they count as clients from the loopback address.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileTypeExt as _;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncBufRead as _, BufReader, ReadBuf};
use tokio::net::{UnixListener, UnixStream};

use crate::{Accept, Connection, Listener, Stream};

const LOOPBACK: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

impl Listener {
    /// Binds a Unix socket, replacing one that nobody listens on. Dropping the listener removes the file.
    ///
    /// # Errors
    /// Returns the errors of `bind(2)` and `unlink(2)`.
    pub async fn bind_unix(path: PathBuf) -> io::Result<Self> {
        let is_socket = fs::metadata(&path).is_ok_and(|file| file.file_type().is_socket());
        if is_socket && UnixStream::connect(&path).await.is_err() {
            fs::remove_file(&path)?;
        }
        let listener = UnixListener::bind(&path)?;
        Ok(Self(Box::new(SocketFile { listener, path })))
    }
}

struct SocketFile {
    listener: UnixListener,
    path: PathBuf,
}

impl Accept for SocketFile {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>> {
        let (stream, _) = ready!(self.listener.poll_accept(context))?;
        // The buffer is only for peeking at the first byte. Reads bypass it.
        let stream: Stream = Box::new(BufReader::with_capacity(1, stream));
        Poll::Ready(Ok((stream, LOOPBACK)))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "a Unix socket has no IP address"))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // Ignore the error: the next start replaces the file.
        let _ = fs::remove_file(&self.path);
    }
}

impl Connection for BufReader<UnixStream> {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(LOOPBACK)
    }

    fn poll_peek(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        let bytes = ready!(Pin::new(self).poll_fill_buf(context))?;
        let count = bytes.len().min(buffer.remaining());
        buffer.put_slice(&bytes[..count]);
        Poll::Ready(Ok(count))
    }
}
