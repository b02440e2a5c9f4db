//! Applies an [`AuthorityRepair`] to the bytes that a connection reads.

use std::borrow::Cow;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, ReadBuf};

use super::AuthorityRepair;

/// A reader that rewrites the HPACK of requests with an invalid `:authority`.
#[derive(Debug)]
pub(in crate::port) struct RepairingReader<R> {
    reader: R,
    authority: AuthorityRepair,
    /// Output of `authority` that the HTTP library has not read yet.
    repaired: Bytes,
}

impl<R> RepairingReader<R> {
    pub(in crate::port) fn new(reader: R) -> Self {
        Self { reader, authority: AuthorityRepair::default(), repaired: Bytes::new() }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for RepairingReader<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { reader, authority, repaired } = self.get_mut();
        let before = buffer.filled().len();
        while repaired.is_empty() {
            ready!(Pin::new(&mut *reader).poll_read(context, buffer))?;
            if buffer.filled().len() == before {
                return Poll::Ready(Ok(()));
            }
            let kept_bytes = match authority.apply(&buffer.filled()[before..]) {
                Cow::Borrowed(unchanged) => unchanged.len(),
                Cow::Owned(changed) => {
                    *repaired = changed.into();
                    0
                }
            };
            buffer.set_filled(before + kept_bytes);
            if authority.is_overfull() {
                return Poll::Ready(Err(io::Error::other("the head of a request is too large")));
            }
            // An empty read would mean the end of the stream.
            if kept_bytes > 0 {
                return Poll::Ready(Ok(()));
            }
        }
        let len = repaired.len().min(buffer.remaining());
        buffer.put_slice(&repaired.split_to(len));
        Poll::Ready(Ok(()))
    }
}
