//! Turns what the peer connections report into the node's events, and routes the node's responses back.

use lograft_node::{Event, PeerResult, Refusal};
use lograft_raft::ReplyTo;
use tokio::time::Instant;
use tracing::debug;

use crate::peers::{PeerEvent, PeerStream};
use crate::{Actor, Turn};

impl Actor {
    pub(super) fn on_peer(&mut self, input: PeerEvent, turn: &mut Turn) {
        match input {
            PeerEvent::StreamOpened { reply_to, stream } => {
                self.streams.insert(reply_to, stream);
            }
            PeerEvent::StreamEnded { reply_to, in_order } => {
                if let Some(stream) = self.streams.remove(&reply_to)
                    && !in_order
                {
                    self.on_stream_broken(reply_to, &stream, turn);
                }
            }
            PeerEvent::Append { envelope, reply_to, request, weight } => {
                turn.weights.push(weight);
                if let Some(stream) = self.streams.get_mut(&reply_to)
                    && envelope.check(self.identity).is_ok()
                {
                    stream.from = Some(envelope.from);
                }
                turn.events.push(Event::PeerRequest { envelope, reply_to, request });
            }
            PeerEvent::Call { envelope, reply_to, request, waiting } => {
                self.calls.insert(reply_to, waiting);
                turn.events.push(Event::PeerRequest { envelope, reply_to, request });
            }
            PeerEvent::Handshake { from, handshake_info, watermark, respond } => {
                let met = self.node.check_handshake(from, &handshake_info, &watermark);
                match &met {
                    Ok(_) => {
                        turn.events.push(Event::Handshake { from, handshake_info, watermark });
                        turn.events.push(Event::Dialed);
                    }
                    Err(Refusal::DuplicateProcess { .. }) => {
                        turn.events.push(Event::CopyRefused { from, handshake_info });
                    }
                    Err(_) => {}
                }
                // Ignore the error: the caller may have been cancelled.
                let _ = respond.send(met);
            }
            PeerEvent::Removal { node, added_index, handshake, respond } => {
                let _ = respond.send(self.node.removal_of(node, added_index, handshake.as_ref()));
            }
            PeerEvent::Fetch { range, respond } => drop(respond.send(self.node.offer(range))),
            PeerEvent::Event(event) => {
                if let Event::LinkLost { to } = event {
                    turn.lost_links.push(to);
                } else if let Event::ForwardDone { id, result: Ok(_) } = event
                    && let Some(token) = self.node.forwarding_client(id)
                    && let Some(request) = self.requests.get_mut(token.0)
                {
                    request.timing.leader_done_at = Some(Instant::now());
                }
                turn.events.push(event);
            }
        }
    }

    /// Reports a failed stream to the node, unless the peer has an `AppendEntries` stream that takes its place.
    ///
    /// A stream of liveness heartbeats can break while the leader is healthy, so it is reported only if the peer has no
    /// `AppendEntries` stream at all. Its last heartbeat may have arrived after their end, and cleared the suspicion.
    fn on_stream_broken(&self, ended: ReplyTo, broken: &PeerStream, turn: &mut Turn) {
        let Some(from) = broken.from else { return };
        let is_liveness = broken.responses.is_none();
        let others = || self.streams.iter().filter(|(_, stream)| stream.from == Some(from));
        if !others().any(|(id, stream)| stream.responses.is_some() && (is_liveness || *id > ended)) {
            debug!(peer = %from, is_liveness, "the peer's stream failed");
            // Clear the activity flags of the peer's other streams. Bytes that arrived before the stream broke do not
            // show that the peer is still alive.
            others().for_each(|(_, stream)| _ = stream.activity.take());
            turn.events.push(Event::StreamLost { from });
        }
    }

    pub(super) fn respond_to_peer(&mut self, reply_to: ReplyTo, result: PeerResult) {
        if let Some(call) = self.calls.remove(&reply_to) {
            // Ignore the error: the caller may have been cancelled.
            let _ = call.respond.send(result);
        } else if let Some(responses) =
            self.streams.get(&reply_to).and_then(|stream| stream.responses.as_ref()?.upgrade())
            && responses.try_send(result).is_err()
        {
            // The response cannot be sent because the stream is closing. No cleanup is needed here: the actor will
            // receive a `StreamEnded` event.
            debug!(?reply_to, "dropped a response to a peer: the stream of the request has ended");
        }
    }
}
