//! The follower's side of a stream of [liveness heartbeats](crate::peer::liveness).

use lograft_node::Envelope;
use tonic::{Request, Status, Streaming};

use super::{RaftService, gone};
use crate::peer::wire;
use lograft_actor::Activity;
use lograft_proto::v1;

/// Registers the stream with the actor, whose failure detector monitors the connection's activity. Then reads the
/// stream until it ends or the node stops.
///
/// # Errors
/// Fails if the sender is refused or the node has stopped.
pub(super) async fn receive(
    service: RaftService,
    call: Request<Streaming<v1::LivenessRequest>>,
) -> Result<(), Status> {
    let auth = service.auth(call.extensions());
    let activity = call.extensions().get::<Activity>().cloned().unwrap_or_default();
    let mut stream = call.into_inner();
    let Some(first) = stream.message().await? else { return Ok(()) };
    let envelope: Envelope = wire::envelope!(first);
    service.admit(envelope).await?;
    service.authenticate_sender(auth, envelope.from).await?;
    let id = service.actor.liveness_stream_opened(envelope.from, activity).await.map_err(gone)?;
    let mut stopping = service.stopping.clone();
    let in_order = loop {
        tokio::select! {
            _ = stopping.wait_for(|stop| *stop) => break true,
            message = stream.message() => match message {
                Ok(Some(_)) => {}
                Ok(None) => break true,
                Err(_) => break false,
            },
        }
    };
    service.actor.stream_ended(id, in_order).await.map_err(gone)
}
