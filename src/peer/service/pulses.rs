//! A leader's stream of [pulses](crate::peer::pulse), as its follower serves it.

use futures_util::FutureExt;
use lograft_node::Envelope;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};
use tracing::{info, warn};

use super::RaftService;
use crate::peer::proof::Proof;
use crate::peer::pulse::PulseTimer;
use crate::peer::wire;
use crate::proto::v1;

/// Echoes the pulses of one stream, and tells the node while they are missed. A stream that has ended says nothing about the
/// leader.
pub(super) async fn receive(
    service: RaftService,
    mut proof: Proof,
    mut stream: Streaming<v1::PulseRequest>,
    echoes: mpsc::Sender<Result<v1::PulseResponse, Status>>,
) {
    let (mut timer, mut stopping) = (PulseTimer::new(service.election_timeout), service.stopping.clone());
    let mut sender = None;
    // An actor that has ended misses nobody.
    let tell = |from, has_stopped| service.actor.pulse(from, has_stopped).map(drop);
    loop {
        let pulse = tokio::select! {
            biased;
            () = stopping.wait_for(|stop| *stop).map(drop) => return,
            pulse = stream.message() => pulse.ok().flatten(),
            () = timer.overdue() => {
                let Some(from) = sender else { continue };
                warn!(peer = %from, "the pulse of a leader has stopped: it is frozen, or cut off");
                tell(from, true).await;
                continue;
            }
        };
        // With each pulse: an earlier stream may have been cut off, and say something else.
        if let Some(from) = sender {
            tell(from, false).await;
        }
        let Some(pulse) = pulse else { return };
        let envelope: Envelope = wire::envelope!(pulse);
        if envelope.check(service.actor.identity()).is_err() || proof.check(envelope.from).await.is_err() {
            // The link of that node is refused, too, and hears why.
            return;
        }
        sender = Some(envelope.from);
        timer.heard();
        if timer.has_begun() {
            info!(peer = %envelope.from, "follows the pulse of a leader");
        }
        // A sender that does not wait for its echoes is no leader.
        if echoes.try_send(Ok(v1::PulseResponse {})).is_err() {
            return;
        }
    }
}
