//! The bodies of requests and responses, whose bytes count in the [budget](crate::budget) while they pass.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use bytes::Bytes;
use futures_util::StreamExt;
use http_body::{Body, Frame, SizeHint};
use lograft_net::wording;
use lograft_node::limits::KIB;
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use super::framing::PartialMessage;
use crate::api::ApiError;
use crate::budget::{ReceivedBytes, RequestTicket};
use lograft_actor::tasks::spawn;

/// A long response is handed over in parts of this size, because the HTTP library copies what it gets.
const PART_BYTES: usize = 64 * KIB;

/// What a frame of a stream takes while it waits, beside its bytes.
const FRAME_BYTES: usize = 128;

/// Why a body is not received any further.
#[derive(Debug, thiserror::Error)]
#[error("{}", error.message)]
pub(crate) struct BodyRefusal {
    pub(crate) error: ApiError,
    /// The same error, in the type that the gRPC library looks for.
    #[source]
    status: Status,
}

impl BodyRefusal {
    fn boxed(error: ApiError) -> BoxError {
        Box::new(Self { status: error.clone().into(), error })
    }

    /// Finds the `BodyRefusal` that caused this error, if any.
    pub(crate) fn find<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Self> {
        wording::causes(error).find_map(|cause| cause.downcast_ref())
    }
}

/// The body of a request: its bytes count while anything holds it, and it has to arrive in time.
#[derive(Debug)]
pub(crate) struct IncomingBody<B> {
    body: B,
    ticket: Arc<RequestTicket>,
    received: ReceivedBytes,
    /// `None`: it is no call of gRPC, or a stream.
    partial: Option<PartialMessage>,
    /// How long it may take; `None` for a stream, which has no limit on time or size.
    timeout: Option<Duration>,
    /// Starts when the server first waits for the body.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<B> IncomingBody<B> {
    pub(crate) fn new(
        body: B,
        ticket: Arc<RequestTicket>,
        timeout: Option<Duration>,
        grpc_method: Option<&str>,
    ) -> Self {
        let max_bytes = ticket.max_request_bytes();
        let partial = timeout.and(grpc_method).map(|method| PartialMessage::new(max_bytes, method));
        Self { body, ticket, received: ReceivedBytes::default(), partial, timeout, deadline: None }
    }
}

impl<B> Body for IncomingBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Ready(Some(Ok(mut frame))) => {
                if let Some(data) = frame.data_ref().filter(|data| !data.is_empty()) {
                    self.ticket.progressed();
                    if self.timeout.is_some() {
                        let Self { ticket, received, .. } = &mut *self;
                        ticket
                            .receive(received, data.len())
                            .map_err(|error| BodyRefusal::boxed(error.into()))?;
                    }
                }
                if let (Some(partial), Some(data)) = (&mut self.partial, frame.data_mut()) {
                    *data = partial.add(std::mem::take(data)).map_err(BodyRefusal::boxed)?;
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(Some(Err(error))) => Poll::Ready(Some(Err(error.into()))),
            Poll::Ready(None) => {
                // The library says what is wrong with it.
                let rest = self.partial.as_mut().map(PartialMessage::take).filter(|rest| !rest.is_empty());
                Poll::Ready(rest.map(|rest| Ok(Frame::data(rest))))
            }
            Poll::Pending => {
                let Some(timeout) = self.timeout else { return Poll::Pending };
                let deadline = self.deadline.get_or_insert_with(|| Box::pin(sleep(timeout)));
                if deadline.as_mut().poll(context).is_pending() {
                    return Poll::Pending;
                }
                let message =
                    format!("not applied: the body did not arrive within {} ms", timeout.as_millis());
                Poll::Ready(Some(Err(BodyRefusal::boxed(ApiError::too_slow(message)))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream() && self.partial.as_ref().is_none_or(PartialMessage::is_empty)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The same body of a client's stream, read as it arrives.
///
/// If the client takes no responses, nobody asks for its next requests, and they would wait in the HTTP library, where
/// nothing counts them. Here, all but the first frame that waits count, and the stream ends if they have no room.
pub(super) fn read_ahead(body: axum::body::Body, ticket: Arc<RequestTicket>) -> axum::body::Body {
    let (queue, frames) = mpsc::unbounded_channel();
    spawn(async move {
        // Each frame that waits holds a clone.
        let (mut body, waiting) = (body.into_data_stream(), Arc::new(()));
        loop {
            let frame = tokio::select! {
                frame = body.next() => frame,
                () = queue.closed() => None,
            };
            let Some(frame) = frame else { return };
            let frame = frame.map_err(axum::Error::into_inner).and_then(|bytes| {
                let share =
                    (Arc::strong_count(&waiting) > 1).then(|| ticket.backlog(FRAME_BYTES + bytes.len()));
                let share = share.transpose().map_err(|error| BodyRefusal::boxed(error.into()))?;
                // A part of the library's buffer would keep all of it.
                Ok((Bytes::copy_from_slice(&bytes), share, Arc::clone(&waiting)))
            });
            let has_failed = frame.is_err();
            if queue.send(frame).is_err() || has_failed {
                return;
            }
        }
    });
    axum::body::Body::from_stream(
        UnboundedReceiverStream::new(frames).map(|frame| frame.map(|(bytes, ..)| bytes)),
    )
}

/// The body of a response: its bytes count until they have been written.
#[derive(Debug)]
pub(crate) struct OutgoingBody {
    body: axum::body::Body,
    /// What is left of the frame that was last taken from it.
    rest: Bytes,
    /// `None` if the request was refused and this is the refusal.
    ticket: Option<Arc<RequestTicket>>,
}

impl OutgoingBody {
    pub(crate) fn new(body: axum::body::Body, ticket: Option<Arc<RequestTicket>>) -> Self {
        Self { body, rest: Bytes::new(), ticket }
    }
}

impl Body for OutgoingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.rest.is_empty() {
            let polled = ready!(Pin::new(&mut self.body).poll_frame(context));
            if let Some(ticket) = &self.ticket {
                ticket.progressed();
            }
            let bytes = match polled.transpose()?.map(Frame::into_data) {
                Some(Ok(bytes)) => bytes,
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            };
            self.rest = match &self.ticket {
                Some(ticket) => ticket.send(bytes),
                None => bytes,
            };
        }
        let bytes = self.rest.len().min(PART_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (left, rest) = (self.body.size_hint(), self.rest.len() as u64);
        let mut hint = SizeHint::new();
        hint.set_lower(left.lower() + rest);
        if let Some(upper) = left.upper() {
            hint.set_upper(upper + rest);
        }
        hint
    }
}

impl Drop for OutgoingBody {
    fn drop(&mut self) {
        if let Some(ticket) = &self.ticket {
            ticket.give_back_room();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn a_stream_ends_that_sends_far_ahead_of_its_responses() {
        let port = crate::budget::RequestBudget::new(&Default::default());
        let connection = Arc::new(crate::budget::ConnectionBudget::new(port, None));
        let ticket = connection.begin(&axum::http::Request::new(())).unwrap();
        let (alive, mut dropped) = mpsc::channel::<()>(1);
        let endless = futures_util::stream::repeat_with(move || {
            let _ = &alive;
            Ok::<_, BoxError>(Bytes::from_static(&[0; 1 << 20]))
        });
        let body = read_ahead(axum::body::Body::from_stream(endless), ticket);
        dropped.recv().await;
        let frames: Vec<_> = body.into_data_stream().collect().await;
        assert_eq!(frames.len(), 17, "one that is free, 15 MiB with what they take, and the error");
        assert!(BodyRefusal::find(frames[16].as_ref().unwrap_err()).is_some());
    }

    #[tokio::test]
    async fn a_long_response_is_handed_over_in_parts() {
        let mut left = 2 * PART_BYTES + 1;
        let mut sending = OutgoingBody::new(vec![7; left].into(), None);
        while left > 0 {
            assert_eq!(sending.size_hint().exact(), Some(left as u64));
            assert!(!sending.is_end_stream());
            let frame = poll_fn(|context| Pin::new(&mut sending).poll_frame(context)).await;
            let part = frame.expect("more is left").expect("it is in memory").into_data().expect("bytes");
            assert_eq!(part, vec![7; left.min(PART_BYTES)]);
            left -= part.len();
        }
        assert!(sending.is_end_stream());
    }
}
