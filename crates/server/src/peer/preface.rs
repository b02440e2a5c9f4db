//! The handshake of a connection to a peer without TLS.
//!
//! An accepted TCP connection proves little: a proxy without a backend accepts it, and so does the kernel for a process
//! that hangs. The dialer therefore sends the HTTP/2 preface itself, and waits for the server's response before it
//! chooses an address.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use lograft_net::{Duplex, Stream};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};

/// The connection preface, which every HTTP/2 client sends first (RFC 9113, section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Sends the HTTP/2 preface and waits for the server's response. Returns a stream on which an HTTP/2 client can start
/// as usual.
///
/// # Errors
/// Fails if the connection is closed or breaks before the server responds.
pub(super) async fn exchange(mut stream: Stream) -> io::Result<Box<dyn Duplex>> {
    stream.write_all(PREFACE).await?;
    if poll_fn(|context| stream.poll_peek(context, &mut ReadBuf::new(&mut [0]))).await? == 0 {
        return Err(io::Error::other("the peer closed the connection without responding"));
    }
    Ok(Box::new(PrefaceSent { stream, skip_bytes: PREFACE.len() }))
}

/// A stream on which the HTTP/2 preface was already sent. Discards the second copy that the HTTP/2 client writes.
struct PrefaceSent {
    stream: Stream,
    skip_bytes: usize,
}

impl AsyncRead for PrefaceSent {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for PrefaceSent {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.skip_bytes == 0 {
            return Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        }
        let skipped = self.skip_bytes.min(slices.iter().map(|slice| slice.len()).sum());
        self.skip_bytes -= skipped;
        Poll::Ready(Ok(skipped))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
