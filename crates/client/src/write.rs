//! Writes, which take effect once however often they are sent.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use prost::Message;
use tokio::time::Instant;

use super::call::{Call, cluster_of, decode};
use super::endpoint::in_words;
use super::error::Failure;
use super::{Client, Error, Pauses, v1};

/// How long the first attempt of a write may take if it can be sent again. Each further one may take twice as long.
///
/// 1 s: an election takes less, so nodes that are just busy do not get everything twice.
const FIRST_PATIENCE: Duration = Duration::from_secs(1);

/// A request that changes something.
pub(super) trait Write: Send {
    fn encoded(&self) -> Bytes;

    /// By what the cluster recognizes it when it comes again: its id, and the revision at which it was made.
    fn mark(&mut self) -> Option<(&mut String, &mut u64)> {
        None
    }

    /// Whether another attempt does no harm even without such an id, however late the first one is applied.
    fn is_repeatable(&self) -> bool {
        false
    }

    /// Prepares another attempt.
    fn renew(&mut self) {}
}

/// The grant of a lease whose id nobody has chosen. Each attempt draws a new one: an attempt that is applied late must not
/// bring back a lease that has ended. It makes one that nobody knows, which ends by itself.
pub(super) struct DrawnGrant(pub(super) v1::GrantRequest);

/// The end of a lease whose id was drawn, and so is never used again.
pub(super) struct DrawnRevoke(pub(super) v1::RevokeRequest);

impl Write for DrawnGrant {
    fn encoded(&self) -> Bytes {
        self.0.encoded()
    }

    fn is_repeatable(&self) -> bool {
        true
    }

    fn renew(&mut self) {
        // Positive as a signed number, for clients that know no other.
        self.0.id = rand::random_range(1..=i64::MAX as u64);
    }
}

impl Write for DrawnRevoke {
    fn encoded(&self) -> Bytes {
        self.0.encoded()
    }

    fn is_repeatable(&self) -> bool {
        true
    }
}

/// The response to a write.
pub(super) trait Written: Message + Default {
    fn header(&self) -> Option<&v1::Header>;
}

macro_rules! writes {
    ($($request:ident: $response:ident),+) => {$(
        impl Write for v1::$request {
            fn encoded(&self) -> Bytes {
                self.encode_to_vec().into()
            }

            fn mark(&mut self) -> Option<(&mut String, &mut u64)> {
                Some((&mut self.request_id, &mut self.issued_revision))
            }
        }

        impl Written for v1::$response {
            fn header(&self) -> Option<&v1::Header> {
                self.header.as_ref()
            }
        }
    )+};
}

writes!(
    SetRequest: SetResponse,
    DeleteRequest: DeleteResponse,
    DeleteRangeRequest: DeleteRangeResponse,
    TxnRequest: TxnResponse
);

/// Requests without an id, which are sent once.
macro_rules! writes_once {
    ($($request:ident: $response:ident),+) => {$(
        impl Write for v1::$request {
            fn encoded(&self) -> Bytes {
                self.encode_to_vec().into()
            }
        }

        impl Written for v1::$response {
            fn header(&self) -> Option<&v1::Header> {
                self.header.as_ref()
            }
        }
    )+};
}

writes_once!(
    ChangeAuthRequest: ChangeAuthResponse,
    MemberChangeRequest: MemberChangeResponse,
    GrantRequest: GrantResponse,
    RevokeRequest: RevokeResponse
);

/// Reads the response to a write. If that is not possible, nobody knows what the node has done.
fn written<A: Written>(answer: Bytes) -> Result<A, Error> {
    decode(answer).map_err(|error| Error::UnknownOutcome(format!("outcome unknown: {error}")))
}

impl Client {
    /// Sends a write, again if its response is lost and it has an id. See [`super::Options::request_ids`].
    pub(super) async fn write<A: Written>(
        &self,
        method: &'static str,
        mut message: impl Write,
    ) -> Result<A, Error> {
        let answer: A = written(self.write_encoded(Call::unary(method), &mut message).await?)?;
        let revision = answer.header().map_or(0, |header| header.revision);
        self.heard.fetch_max(revision, Ordering::Relaxed);
        Ok(answer)
    }

    fn write_encoded<'a>(
        &'a self,
        call: Call<Bytes>,
        message: &'a mut dyn Write,
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        self.send_until_answered(call, message).boxed()
    }

    async fn send_until_answered(&self, call: Call<Bytes>, message: &mut dyn Write) -> Result<Bytes, Error> {
        let (begun, deadline) = (Instant::now(), self.deadline());
        let (mut is_repeatable, mut is_marked_here) = (message.is_repeatable(), false);
        let heard = self.heard.load(Ordering::Relaxed);
        if let Some((id, _)) = message.mark() {
            if id.is_empty() && self.request_ids {
                is_marked_here = true;
                *id = format!("{:032x}", rand::random::<u128>());
            }
            is_repeatable = !id.is_empty();
        }
        let connect = |at: usize| {
            let connected = async move { self.endpoints[at].channel(deadline).await };
            connected.map_err(Failure::NotConnected).boxed()
        };
        let mut unsent = Vec::new();
        let (mut pauses, mut refusal) = (Pauses::new(deadline), None);
        // An attempt may have been applied.
        let mut unknown = None;
        let mut patience = FIRST_PATIENCE;
        // If the connection is lost before the write is sent, connect again. That may happen repeatedly, so there is a
        // limit.
        while unsent.len() < 2 * self.endpoints.len() {
            let (at, channel) = match self.race(deadline, connect).await {
                Ok(connected) => connected,
                // The node that refused it may be restarting, and so may the one that did not respond.
                Err(_) if (refusal.is_some() || unknown.is_some()) && pauses.next().await => continue,
                Err(failures) => {
                    // If no time was left to connect again, the refusal says what happened.
                    let refusal = refusal.filter(|_| failures.is_empty());
                    return Err(unknown.or(refusal).unwrap_or_else(|| Error::of_unsent_write(&failures)));
                }
            };
            let until = if is_repeatable { deadline.min(Instant::now() + patience) } else { deadline };
            let address = self.endpoints[at].address();
            let failure = match self.call(at, channel, call, message.encoded(), until).await {
                Ok(answer) => {
                    self.remember_cluster(at, cluster_of(&answer));
                    return Ok(answer);
                }
                Err(failure) => failure,
            };
            if let Failure::NotConnected(_) = failure {
                unsent.push((address, failure));
                continue;
            }
            if is_marked_here
                && unknown.is_none()
                && failure.needs_upgrade()
                && let Some((id, issued)) = message.mark()
            {
                // Some members do not know such ids yet: then the write is sent once, as before they existed.
                id.clear();
                *issued = 0;
                (is_repeatable, is_marked_here) = (false, false);
                continue;
            }
            let error = Error::of_write(address, &failure);
            // It was not applied, and never will be.
            if failure.is_for_now() && pauses.has_time() {
                refusal = Some(error);
                self.leave(at);
                pauses.next().await;
                continue;
            }
            match error {
                Error::UnknownOutcome(why) if is_repeatable && !failure.is_final() && pauses.has_time() => {
                    // Only what comes again can be too old. What this client has heard may be: it may have been idle.
                    if let Some((_, issued)) = message.mark().filter(|_| is_marked_here) {
                        *issued = heard;
                    }
                    (self.tell)(&format!("{why}: sending it again"));
                    unknown = Some(Error::UnknownOutcome(why));
                    message.renew();
                    patience *= 2;
                    self.leave(at);
                    pauses.next().await;
                }
                // That says nothing about the attempts before this one.
                Error::Failed(_) | Error::Denied(_) | Error::Invalid(_) if unknown.is_some() => break,
                // The node tells only how long it had for this attempt.
                Error::Failed(why) if refusal.is_some() => {
                    let all = in_words(begun.elapsed());
                    return Err(Error::Failed(format!("{why} (the last of several attempts in {all})")));
                }
                error => return Err(error),
            }
        }
        Err(unknown.unwrap_or_else(|| Error::of_unsent_write(&unsent)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_whose_response_is_garbage_has_an_unknown_outcome() {
        let garbage = Bytes::from_static(b"\xff\xff");
        assert!(matches!(written::<v1::SetResponse>(garbage), Err(Error::UnknownOutcome(_))));
    }
}
