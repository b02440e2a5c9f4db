//! Request and response body wrappers that track a connection's activity and its unsent response bytes.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::http::{HeaderMap, HeaderValue};
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use lograft_node::config::limits::KIB;
use lograft_service::{Reservation, ResponsePermit};

use super::usage::{ConnectionUsage, OpenRequest, Unread};

/// A large response is passed to the HTTP library in parts of this size, because a WebSocket copies each part.
const PART_BYTES: usize = 64 * KIB;

/// The size assumed for a response body that is waiting to be polled by the HTTP library. It is added to the
/// connection's unread bytes, so that a client that stops reading eventually times out.
const UNPOLLED_BYTES: usize = KIB;

/// The default flow-control window of an HTTP/2 stream. A response of at most this size is sent even if it is not read.
const DEFAULT_WINDOW_BYTES: usize = 65_535;

/// Wraps a request body. Receiving its data resets the connection's HTTP/2 frame flood counter, so that a large upload
/// is not throttled as a flood.
pub(super) fn incoming(body: Incoming, usage: Arc<ConnectionUsage>) -> axum::body::Body {
    axum::body::Body::new(body.inspect_frame(move |frame| {
        if frame.data_ref().is_some_and(|data| !data.is_empty()) {
            usage.reset_flood_counter();
        }
    }))
}

/// A response body. It keeps the request's memory reservation until its bytes are written to the connection. Until
/// then, the bytes also count as unread by the client, for the timeout that disconnects stalled clients.
#[derive(Debug)]
pub(crate) struct OutgoingBody {
    body: axum::body::Body,
    /// The part of the current frame that has not been passed to the HTTP library yet.
    rest: Bytes,
    /// The most bytes that are passed to the HTTP library at once.
    part_bytes: usize,
    request: OpenRequest,
    /// Set while the body waits to be polled. The HTTP library stops polling while the client's flow-control window is
    /// full, so a waiting body counts as not read by the client.
    unpolled: Option<Unread>,
    /// The bytes of all frames so far.
    total_bytes: usize,
    /// Whether the body has had to wait for a frame, as a stream does.
    has_waited: bool,
    /// The end of the response, while it waits for the data to be written.
    end: Option<Option<Frame<Bytes>>>,
}

impl OutgoingBody {
    pub(super) fn new(
        body: axum::body::Body,
        request: OpenRequest,
        reservation: Option<Reservation>,
    ) -> Self {
        if let Some(reservation) = reservation {
            request.0.reservation.get_or_init(|| reservation);
        }
        let unpolled = Some(request.0.count_unread(UNPOLLED_BYTES));
        Self {
            body,
            rest: Bytes::new(),
            part_bytes: PART_BYTES,
            request,
            unpolled,
            total_bytes: 0,
            has_waited: false,
            end: None,
        }
    }

    /// Passes on each frame in one piece, so that it becomes one chunk of an HTTP/1.1 response.
    pub(super) const fn keep_frames_whole(&mut self) {
        self.part_bytes = usize::MAX;
    }

    /// Keeps the reservation until the HTTP library has written `headers`, which are the last part of the response:
    /// its trailers, or its head if it has no body.
    ///
    /// The library drops the body as soon as it has queued them, so one of their values becomes the owner of the
    /// reservation.
    pub(super) fn hold_until_written(&self, headers: &mut HeaderMap) {
        let size_bytes = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        let Some(value) = headers.values_mut().next() else { return };
        let sent = Sent {
            bytes: value.clone(),
            _unread: self.request.0.count_unread(size_bytes),
            _held: self
                .request
                .0
                .reservation
                .get()
                .cloned()
                .map(|reservation| (ResponsePermit::default(), reservation)),
        };
        *value = HeaderValue::from_maybe_shared(Bytes::from_owner(sent)).expect("the value is unchanged");
        // HPACK never indexes a sensitive value. Its table would keep the reservation for the life of the connection.
        value.set_sensitive(true);
    }

    /// Whether the end of the response must wait until its data is written. The HTTP library cannot reset a stream
    /// whose response it has received in full. A small unary response is exempt, because waiting costs it a write.
    const fn delays_end(&self) -> bool {
        self.has_waited || self.total_bytes > DEFAULT_WINDOW_BYTES
    }

    /// Returns [`Self::end`]: the trailers, or `None`.
    fn poll_end(&mut self, context: &Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        if self.delays_end() {
            self.request.0.on_read.register(context.waker());
            if self.request.0.unread.total() > 0 {
                return Poll::Pending;
            }
        }
        let mut end = self.end.take().flatten();
        if let Some(trailers) = end.as_mut().and_then(Frame::trailers_mut) {
            self.hold_until_written(trailers);
        }
        Poll::Ready(end)
    }
}

impl Body for OutgoingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.unpolled = None;
        if self.rest.is_empty() && self.end.is_none() {
            let frame = Pin::new(&mut self.body).poll_frame(context);
            self.has_waited |= frame.is_pending();
            match ready!(frame).transpose()?.map(Frame::into_data) {
                Some(Ok(bytes)) => {
                    let held = self.request.0.reservation.get().map(|reservation| {
                        self.request.0.connection.reset_flood_counter();
                        (reservation.take_response_permit(bytes.len()), reservation.clone())
                    });
                    self.total_bytes = self.total_bytes.saturating_add(bytes.len());
                    let unread = self.request.0.count_unread(bytes.len());
                    self.rest = Bytes::from_owner(Sent { _unread: unread, _held: held, bytes });
                }
                end => self.end = Some(end.and_then(Result::err)),
            }
        }
        if self.end.is_some() {
            return self.poll_end(context).map(|end| end.map(Ok));
        }
        self.unpolled = Some(self.request.0.count_unread(UNPOLLED_BYTES));
        let bytes = self.rest.len().min(self.part_bytes);
        let part =
            if bytes == self.rest.len() { std::mem::take(&mut self.rest) } else { self.rest.split_to(bytes) };
        Poll::Ready(Some(Ok(Frame::data(part))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream() && !self.delays_end()
    }

    fn size_hint(&self) -> SizeHint {
        let left = self.body.size_hint();
        let rest = self.rest.len() as u64;
        let mut hint = SizeHint::new();
        hint.set_lower(left.lower() + rest);
        if let Some(upper) = left.upper() {
            hint.set_upper(upper + rest);
        }
        hint
    }
}

/// A chunk of a response that was passed to the HTTP library. Until the library drops the chunk, the response's memory
/// stays reserved and the bytes count as unread by the client.
struct Sent<B> {
    bytes: B,
    _unread: Unread,
    _held: Option<(ResponsePermit, Reservation)>,
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for Sent<B> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_long_response_is_handed_over_in_parts_and_is_unread_until_all_are_dropped() {
        let usage = Arc::new(ConnectionUsage::default());
        let mut left = 2 * PART_BYTES + 1;
        let mut body = OutgoingBody::new(vec![7; left].into(), usage.begin(), None);
        assert!(usage.unread.total() > 0, "before the first poll");
        let mut parts = Vec::new();
        while left > 0 {
            assert_eq!(body.size_hint().exact(), Some(left as u64));
            assert!(!body.is_end_stream());
            let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
            let part = frame.expect("more is left").expect("it is in memory").into_data().expect("bytes");
            assert_eq!(part, vec![7; left.min(PART_BYTES)]);
            left -= part.len();
            parts.push(part);
        }
        let mut end = poll_fn(|context| Pin::new(&mut body).poll_frame(context));
        assert!((&mut end).now_or_never().is_none(), "the end waits until the data is written");
        assert_eq!(usage.unread.total(), 2 * PART_BYTES + 1);
        drop(parts);
        assert!(end.await.is_none());
        assert_eq!(usage.unread.total(), 0);
    }

    #[tokio::test]
    async fn trailers_are_unread_until_they_are_dropped() {
        let usage = Arc::new(ConnectionUsage::default());
        let mut trailers = HeaderMap::new();
        tonic::Status::not_found("no such key").add_header(&mut trailers).expect("a valid status");
        let mut body =
            OutgoingBody::new(axum::body::Body::new(Trailers(Some(trailers.clone()))), usage.begin(), None);
        let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
        let sent = frame.expect("a frame").expect("it is in memory").into_trailers().expect("trailers");
        assert_eq!(sent, trailers);
        drop(body);
        assert!(usage.unread.total() > 0);
        drop(sent);
        assert_eq!(usage.unread.total(), 0);
    }

    /// A body that has only trailers.
    struct Trailers(Option<HeaderMap>);

    impl Body for Trailers {
        type Data = Bytes;
        type Error = axum::Error;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
            Poll::Ready(self.0.take().map(|trailers| Ok(Frame::trailers(trailers))))
        }
    }
}
