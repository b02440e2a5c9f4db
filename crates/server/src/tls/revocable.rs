//! An outbound connection that sends nothing once the server's certificate is revoked.
//!
//! A link keeps its connection until it has a new one, and it gets none to such a server.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use lograft_net::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio_rustls::client::TlsStream;

use super::Tls;

pub(crate) struct Revocable {
    stream: TlsStream<Stream>,
    tls: Arc<Tls>,
    /// Has changed unless the certificate has passed the current list.
    reloads: watch::Receiver<()>,
}

impl Revocable {
    pub(crate) fn new(stream: TlsStream<Stream>, tls: Arc<Tls>) -> Self {
        let mut reloads = tls.replaced.subscribe();
        reloads.mark_changed();
        Self { stream, tls, reloads }
    }

    /// Returns the stream, unless its certificate is revoked.
    fn checked(&mut self) -> io::Result<Pin<&mut TlsStream<Stream>>> {
        if self.reloads.has_changed().unwrap_or(false) {
            self.reloads.mark_unchanged();
            let chain = self.stream.get_ref().1.peer_certificates().unwrap_or_default();
            if let Err(why) = self.tls.loaded().revoked.check(chain) {
                self.reloads.mark_changed();
                return Err(io::Error::other(why));
            }
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl AsyncRead for Revocable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.checked()?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Revocable {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.checked()?.poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.checked()?.poll_write_vectored(context, data)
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
