//! The follower's side of an `AppendEntries` stream.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use lograft_net::wording;
use lograft_node::{Envelope, PeerRequest, PeerResult, Refusal};
use lograft_os::sync::lock;
use lograft_raft::{self as raft, AppendResult};
use lograft_runtime::tasks::spawn;
use lograft_telemetry::metrics::etcd::EtcdMetrics;
use lograft_types::NodeId;
use prost::Message as _;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};
use tracing::debug;

use super::{BoxStream, RaftService, gone, refused, use_slot};
use crate::peer::auth::PeerAuth;
use crate::peer::wire;
use lograft_actor::{Activity, PeerHandle};
use lograft_proto::v1;

/// Starts passing the requests of `call` to the actor, with a limited number in flight. Returns the response stream.
///
/// A request that only announces a new commit index (a commit notice) gets no response if it succeeds. Each response
/// also reports to the leader whether this follower has clients that are waiting for entries to commit.
///
/// # Errors
/// Fails with `UNAVAILABLE` if the node has stopped.
pub(super) async fn open(
    service: &RaftService,
    call: Request<Streaming<v1::AppendEntriesRequest>>,
) -> Result<BoxStream<v1::AppendEntriesResponse>, Status> {
    let actor = service.actor.clone();
    let max_requests = service.max_stream_requests;
    let activity = call.extensions().get::<Activity>().cloned().unwrap_or_default();
    // Capacity for one response per request in flight, plus the refusal of an invalid message.
    let (answers, answered) = mpsc::channel(max_requests + 1);
    let reply_to = actor.stream_opened(&answers, activity).await.map_err(gone)?;
    let slots = Arc::new(Semaphore::new(max_requests));
    let notice = Arc::default();
    let receiver = AppendReceiver {
        actor: actor.clone(),
        auth: service.auth(call.extensions()),
        metrics: service.handle.metrics().etcd().cloned(),
        reply_to,
        answers,
        slots: Arc::clone(&slots),
        max_requests,
        notice: Arc::clone(&notice),
    };
    spawn(receiver.run(call.into_inner()));
    Ok(Box::pin(ReceiverStream::new(answered).filter_map(move |answer: PeerResult| {
        slots.add_permits(1);
        match answer {
            Ok((to, raft::Response::AppendEntries(response))) => {
                let is_notice_response = lock(&notice).take_if(|id| *id == response.request_id).is_some();
                let is_wanted =
                    !is_notice_response || !matches!(response.result, AppendResult::Matched { .. });
                is_wanted.then(|| {
                    let response = wire::append_response_to_wire(actor.envelope_to(to), &response);
                    let has_no_clients = !actor.has_clients.load(Ordering::Relaxed);
                    Ok(v1::AppendEntriesResponse { has_no_clients, ..response })
                })
            }
            Ok(_) => Some(Err(Status::internal("unexpected response type for AppendEntries"))),
            Err(refusal) => Some(Err(refused(&refusal))),
        }
    })))
}

/// Reads one stream of appends and hands the requests to the actor.
struct AppendReceiver {
    actor: PeerHandle,
    auth: PeerAuth,
    metrics: Option<Arc<EtcdMetrics>>,
    reply_to: raft::ReplyTo,
    answers: mpsc::Sender<PeerResult>,
    /// One permit for each request that may be in flight.
    slots: Arc<Semaphore>,
    /// The maximum number of requests in flight on this stream.
    max_requests: usize,
    /// The id of the latest request that only announces a commit index. Cleared when its response is produced.
    notice: Arc<Mutex<Option<u64>>>,
}

impl AppendReceiver {
    async fn run(mut self, mut stream: Streaming<v1::AppendEntriesRequest>) {
        let in_order = self.receive(&mut stream).await;
        // Ignore the error: the actor has already stopped.
        let _ = self.actor.stream_ended(self.reply_to, in_order).await;
    }

    /// Reads until the stream ends. Returns whether the sender closed it gracefully.
    async fn receive(&mut self, stream: &mut Streaming<v1::AppendEntriesRequest>) -> bool {
        loop {
            let message = tokio::select! {
                message = self.next_message(stream) => message,
                // The response stream was dropped, so stop reading requests.
                () = self.answers.closed() => return false,
            };
            match message {
                Ok(Some(message)) => match self.read(message).await {
                    Ok((envelope, request)) => {
                        if self.actor.append(envelope, self.reply_to, request).await.is_err() {
                            return true;
                        }
                    }
                    Err(refusal) => {
                        let _ = self.actor.refused().await;
                        // Ignore the error. The channel has a spare slot for this refusal, so sending fails only if the
                        // leader has disconnected.
                        let _ = self.answers.try_send(Err(refusal));
                    }
                },
                Ok(None) => return self.answered().await,
                Err(status) => {
                    debug!(status = wording::status_message(&status), "AppendEntries stream failed");
                    return false;
                }
            }
        }
    }

    async fn read(&mut self, message: v1::AppendEntriesRequest) -> Result<(Envelope, PeerRequest), Refusal> {
        if let Some(metrics) = &self.metrics {
            metrics.received(NodeId::new(message.from), message.encoded_len());
        }
        if message.is_notice {
            *lock(&self.notice) = Some(message.request_id);
        }
        let (envelope, request) = wire::append_from_wire(message)?;
        self.auth.check(envelope.from).await?;
        Ok((envelope, request))
    }

    /// Waits until the limit on requests in flight allows another, and then reads the next message.
    async fn next_message(
        &self,
        stream: &mut Streaming<v1::AppendEntriesRequest>,
    ) -> Result<Option<v1::AppendEntriesRequest>, Status> {
        use_slot(&self.slots).await;
        stream.message().await
    }

    /// Waits for the outstanding responses after the sender has closed its request stream. Returns whether all were
    /// delivered.
    async fn answered(&self) -> bool {
        // Each delivered response returns one permit, so wait for all permits but one. That one was taken for the read
        // that found the end of the stream, and is never returned.
        let others = u32::try_from(self.max_requests - 1).unwrap_or(u32::MAX);
        tokio::select! {
            _ = self.slots.acquire_many(others) => true,
            () = self.answers.closed() => false,
        }
    }
}
