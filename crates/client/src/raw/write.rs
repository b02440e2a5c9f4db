//! Writes and their retries. A write is applied at most once, however often it is sent.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_types::{lock_key, request_id};
use prost::Message;
use tokio::time::Instant;

use super::call::{Call, cluster_of, decode, header_of};
use super::failure::Failure;
use super::{Backoff, Cause, Error, RawClient, v1};
use crate::retry::{Logger, wall_clock};
use crate::{Level, Outcome};
use lograft_net::wording::format_rounded;

/// The timeout for the first attempt of a retryable write. It doubles with each retry.
///
/// 1 s is longer than an election, so nodes that are merely busy do not receive every write twice.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// A request that modifies the cluster's state.
pub(super) trait Write: Send {
    fn encoded(&self) -> Bytes;

    /// The fields that the cluster deduplicates retries by: `request_id` and `issued_revision`. `None` if there are
    /// none.
    fn mark(&mut self) -> Option<(&mut String, &mut u64)> {
        None
    }

    /// Whether a retry is safe without a request id, even if an earlier attempt is applied late.
    fn is_repeatable(&self) -> bool {
        false
    }

    /// Whether a retry can return the response of an earlier attempt. If not, a slow attempt is not abandoned.
    fn can_recover_response(&self) -> bool {
        true
    }

    /// Prepares another attempt.
    fn renew(&mut self) {}
}

/// A lease grant with a random id. Each attempt uses a new id, so that a delayed attempt cannot resurrect an expired
/// lease; it only creates an unused one.
///
/// The lease of an attempt without an answer is revoked, because it counts against quotas, and may wait for a lock.
pub(super) struct DrawnGrant {
    request: v1::GrantRequest,
    client: RawClient,
    /// Whether the current attempt may have granted a lease that nobody knows of.
    is_unanswered: Cell<bool>,
}

impl DrawnGrant {
    pub(super) async fn send(
        client: &RawClient,
        method: &'static str,
        request: v1::GrantRequest,
    ) -> Result<v1::GrantResponse, Error> {
        let mut grant = Self { request, client: client.clone(), is_unanswered: Cell::new(false) };
        grant.next_attempt();
        let result = client.write(method, &mut grant).await;
        grant.is_unanswered.set(matches!(result, Err(Error::UnknownOutcome(_))));
        result
    }

    fn next_attempt(&mut self) {
        self.abandon();
        self.request.id = draw_lease_id(lock_key::slots(&self.request.lock_value) > 1);
    }

    fn abandon(&self) {
        if self.is_unanswered.take() {
            self.client.revoke_in_background(self.request.id);
        }
    }
}

impl Drop for DrawnGrant {
    fn drop(&mut self) {
        self.abandon();
    }
}

/// The revocation of a lease with a random id. The id is never reused, so retries are safe.
pub(super) struct DrawnRevoke(pub(super) v1::RevokeRequest);

/// Returns an id that is positive as an `i64`, for languages without unsigned integers. If `is_ordered`, it begins with
/// the time, in steps of 128 µs, which wrap around every few hours.
fn draw_lease_id(is_ordered: bool) -> u64 {
    const RANDOM_BITS: u32 = 36;
    if !is_ordered || lograft_net::simulated().is_some() {
        return rand::random_range(1..=i64::MAX as u64);
    }
    let steps = wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64 / 128;
    (steps << RANDOM_BITS | rand::random_range(1..1 << RANDOM_BITS)) & i64::MAX as u64
}

/// Returns an id that lets the cluster forget the write some time after `deadline`.
fn draw_request_id(deadline: Instant, clock_is_behind: &AtomicBool) -> String {
    if clock_is_behind.load(Ordering::Relaxed) {
        return request_id::without_deadline(rand::random());
    }
    let now = wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
    let end = now.saturating_add(deadline.saturating_duration_since(Instant::now()));
    request_id::with_deadline(end.as_secs().saturating_add(1), rand::random())
}

impl Write for &mut DrawnGrant {
    fn encoded(&self) -> Bytes {
        self.is_unanswered.set(true);
        self.request.encoded()
    }

    fn is_repeatable(&self) -> bool {
        true
    }

    fn renew(&mut self) {
        self.next_attempt();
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

/// Implements [`Write`] for requests that have a request id.
macro_rules! writes {
    ($($request:ident),+) => {$(
        impl Write for v1::$request {
            fn encoded(&self) -> Bytes {
                self.encode_to_vec().into()
            }

            fn mark(&mut self) -> Option<(&mut String, &mut u64)> {
                Some((&mut self.request_id, &mut self.issued_revision))
            }
        }
    )+};
}

writes!(SetRequest, DeleteRequest, TxnRequest, ApplyRequest);

impl Write for v1::DeleteRangeRequest {
    fn encoded(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    fn mark(&mut self) -> Option<(&mut String, &mut u64)> {
        Some((&mut self.request_id, &mut self.issued_revision))
    }

    /// Once an attempt is applied, the limit selects other keys, so the cluster rejects the retry.
    fn can_recover_response(&self) -> bool {
        self.limit == 0
    }
}

/// Implements [`Write`] for requests without a request id, which are not retried after a lost response.
macro_rules! writes_once {
    ($($request:ident),+) => {$(
        impl Write for v1::$request {
            fn encoded(&self) -> Bytes {
                self.encode_to_vec().into()
            }
        }
    )+};
}

writes_once!(ChangeAuthRequest, MemberChangeRequest, GrantRequest, RevokeRequest);
writes_once!(ChangePasswordRequest, LogoutRequest);
writes_once!(SetHistoryLimitRequest, CompactRequest, FinalizeUpgradeRequest);

/// Decodes the response to a write. If decoding fails, the write's outcome is unknown.
fn written<A: Message + Default>(answer: Bytes) -> Result<A, Error> {
    decode(answer).map_err(|error| Error::UnknownOutcome(format!("outcome unknown: {error}").into()))
}

impl RawClient {
    /// Stores a value.
    ///
    /// # Errors
    /// See [`Error`]: [`Error::UnknownOutcome`] if it may or may not be stored.
    pub async fn set(&self, set: v1::SetRequest) -> Result<v1::SetResponse, Error> {
        self.write("/lograft.v1.Kv/Set", v1::SetRequest { message: self.message_or(set.message), ..set })
            .await
    }

    /// Raises the cluster's feature level to that of the release which all members run. This cannot be undone.
    ///
    /// # Errors
    /// See [`Error`]. After [`Error::UnknownOutcome`], the call can safely be repeated.
    pub async fn finalize_upgrade(&self) -> Result<v1::FinalizeUpgradeResponse, Error> {
        self.write("/lograft.v1.Cluster/FinalizeUpgrade", v1::FinalizeUpgradeRequest {}).await
    }

    /// Removes a key.
    ///
    /// # Errors
    /// See [`Error`]: [`Error::UnknownOutcome`] if it may or may not be removed.
    pub async fn delete(&self, delete: v1::DeleteRequest) -> Result<v1::DeleteResponse, Error> {
        self.write(
            "/lograft.v1.Kv/Delete",
            v1::DeleteRequest { message: self.message_or(delete.message), ..delete },
        )
        .await
    }

    /// Removes all keys of a range.
    ///
    /// # Errors
    /// See [`Error`]: [`Error::UnknownOutcome`] if they may or may not be removed.
    pub async fn delete_range(
        &self,
        delete: v1::DeleteRangeRequest,
    ) -> Result<v1::DeleteRangeResponse, Error> {
        self.write(
            "/lograft.v1.Kv/DeleteRange",
            v1::DeleteRangeRequest { message: self.message_or(delete.message), ..delete },
        )
        .await
    }

    /// Executes a transaction.
    ///
    /// # Errors
    /// See [`Error`]: [`Error::UnknownOutcome`] if it may or may not have taken effect.
    pub async fn txn(&self, txn: v1::TxnRequest) -> Result<v1::TxnResponse, Error> {
        self.write("/lograft.v1.Kv/Txn", v1::TxnRequest { message: self.message_or(txn.message), ..txn })
            .await
    }

    /// Changes many keys and a schema in one revision, or checks that.
    ///
    /// # Errors
    /// See [`Error`]. Before the upgrade to 0.7 is finalized, the reason is [`Reason::UpgradeRequired`](crate::Reason::UpgradeRequired).
    pub async fn apply(&self, apply: v1::ApplyRequest) -> Result<v1::ApplyResponse, Error> {
        const METHOD: &str = "/lograft.v1.Kv/Apply";
        let apply = v1::ApplyRequest { message: self.message_or(apply.message), ..apply };
        let result =
            if apply.dry_run { self.read(METHOD, &apply).await } else { self.write(METHOD, apply).await };
        result.map_err(Error::for_new_method)
    }

    /// Returns a client on the same connections whose writes have this message, unless they have their own.
    #[must_use]
    pub fn with_message(&self, message: &str) -> Self {
        Self { message: (!message.is_empty()).then(|| message.into()), ..self.clone() }
    }

    pub(super) fn message_or(&self, own: String) -> String {
        self.message.as_deref().filter(|_| own.is_empty()).map_or(own, str::to_owned)
    }

    /// Sends a write, and retries after a lost response if it has a request id. See [`super::Options::request_ids`].
    pub(super) async fn write<A: Message + Default>(
        &self,
        method: &'static str,
        mut message: impl Write,
    ) -> Result<A, Error> {
        let encoded = self.write_encoded(Call::unary(method), &mut message).await?;
        let revision = header_of(&encoded).map_or(0, |header| header.revision);
        let answer = written(encoded)?;
        self.seen_revision.fetch_max(revision, Ordering::Relaxed);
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
        let deadline = self.deadline();
        let mut attempts = Attempts::new(self, message, deadline);
        let connect = |at: usize| self.endpoints[at].connection(deadline).boxed();
        let mut unsent = Vec::new();
        // If the connection is lost before the write is sent, connect again. That may happen repeatedly, so there is a
        // limit.
        while unsent.len() < 2 * self.endpoints.len() {
            let (at, connection) = match self.race(deadline, &[], connect).await {
                Ok(connected) => connected,
                // A node that rejected an earlier attempt, or did not respond to it, may be restarting.
                Err(_) if attempts.was_sent() && attempts.backoff.next().await => continue,
                Err(failures)
                    if attempts.backoff.may_reconnect(&failures) && attempts.backoff.next().await =>
                {
                    continue;
                }
                Err(failures) => return Err(attempts.into_error(&failures)),
            };
            let address = self.endpoints[at].address();
            let until = attempts.begin();
            let encoded = attempts.message.encoded();
            match self.call(at, &connection, call, encoded, until, deadline).await {
                Ok(answer) => {
                    self.cluster.responded(cluster_of(&answer));
                    return Ok(answer);
                }
                Err(failure @ Failure::NotConnected { .. }) => unsent.push((address, failure)),
                Err(failure @ Failure::Queued(_)) => attempts.record(address, &failure)?,
                Err(failure) => {
                    let retry = attempts.record(address, &failure);
                    // Even if this write ends here, the next request must not wait for the same node again.
                    if (retry.is_ok() && !failure.is_rate_limited()) || failure.another_may_serve() {
                        self.fail_over(at);
                    }
                    retry?;
                    attempts.backoff.next().await;
                }
            }
        }
        Err(attempts.into_error(&unsent))
    }
}

/// The retry state of one write. Decides whether to retry, and which error describes all attempts together.
struct Attempts<'a> {
    message: &'a mut dyn Write,
    /// Whether the write can be retried safely after an unknown outcome.
    is_repeatable: bool,
    /// Whether the client generated the request id, rather than the caller.
    is_marked_here: bool,
    /// The highest revision that the client had seen before the first attempt.
    seen_revision: u64,
    begun: Instant,
    backoff: Backoff,
    /// The timeout for the next attempt, if the write is retryable.
    attempt_timeout: Duration,
    /// When the current attempt began, if it has less time than the whole write.
    shortened_since: Option<Instant>,
    /// Whether an attempt was rejected temporarily.
    was_rejected: bool,
    /// The error of the last attempt that may have been applied.
    unknown: Option<Cause>,
    clock_is_behind: &'a AtomicBool,
    logger: &'a Logger,
}

impl<'a> Attempts<'a> {
    /// Assigns a request id to the write, if it supports one and has none.
    fn new(client: &'a RawClient, message: &'a mut dyn Write, deadline: Instant) -> Self {
        let mut is_repeatable = message.is_repeatable();
        let mut is_marked_here = false;
        if let Some((id, _)) = message.mark() {
            if id.is_empty() && client.request_ids {
                is_marked_here = true;
                *id = draw_request_id(deadline, &client.clock_is_behind);
            }
            is_repeatable = !id.is_empty();
        }
        Self {
            message,
            is_repeatable,
            is_marked_here,
            seen_revision: client.seen_revision.load(Ordering::Relaxed),
            begun: Instant::now(),
            backoff: Backoff::new(deadline),
            attempt_timeout: FIRST_ATTEMPT_TIMEOUT,
            shortened_since: None,
            was_rejected: false,
            unknown: None,
            clock_is_behind: &client.clock_is_behind,
            logger: &client.logger,
        }
    }

    fn was_sent(&self) -> bool {
        self.was_rejected || self.unknown.is_some()
    }

    /// Begins an attempt, and returns its deadline.
    fn begin(&mut self) -> Instant {
        let now = Instant::now();
        let end = now + self.attempt_timeout;
        let is_shortened =
            self.is_repeatable && self.message.can_recover_response() && end < self.backoff.deadline;
        self.shortened_since = is_shortened.then_some(now);
        if is_shortened { end } else { self.backoff.deadline }
    }

    /// Whether the attempt ran out of time in a queue, of this client or of the node. A node that refuses a write for
    /// any other overload does so at once.
    fn has_timed_out_in_queue(&self, failure: &Failure) -> bool {
        let has_waited =
            self.shortened_since.is_some_and(|since| since.elapsed() >= self.attempt_timeout / 2);
        matches!(failure, Failure::Queued(_)) || has_waited && failure.is_overloaded()
    }

    /// Records a failed attempt on a connection. Returns the error of the write if no other attempt may follow.
    fn record(&mut self, address: &str, failure: &Failure) -> Result<(), Error> {
        self.backoff.note_hint(failure);
        let has_time = self.backoff.has_time();
        match Error::from_write(address, failure) {
            // The attempt was not applied, and never will be.
            _ if failure.is_transient_rejection() && !failure.needs_upgrade() && has_time => {
                self.was_rejected = true;
            }
            // The retry joins the end of the queue, so it needs more time.
            _ if self.has_timed_out_in_queue(failure) && has_time => {
                self.was_rejected = true;
                self.attempt_timeout *= 2;
            }
            // No attempt was applied, so the write can start over with an id that does not depend on this clock.
            _ if failure.is_too_late() && self.is_marked_here && self.unknown.is_none() && has_time => {
                self.clock_is_behind.store(true, Ordering::Relaxed);
                if let Some((id, _)) = self.message.mark() {
                    *id = request_id::without_deadline(rand::random());
                }
                self.was_rejected = true;
            }
            // If the attempt was applied, the cluster deduplicates the retry.
            Error::UnknownOutcome(why) if self.is_repeatable && !failure.is_final() && has_time => {
                // Set `issued_revision` only on retries: an idle client's revision may be old enough to be rejected.
                if let Some((_, issued)) = self.message.mark().filter(|_| self.is_marked_here) {
                    *issued = self.seen_revision;
                }
                self.logger.log(Level::DEBUG, &format!("{why}; retrying"));
                self.unknown = Some(why);
                self.message.renew();
                self.attempt_timeout *= 2;
            }
            // The cluster evaluates these after it has looked up the request id, so no attempt was applied.
            error @ (Error::ConditionFailed { .. } | Error::LeaseExpired(_))
                if self.message.mark().is_some() =>
            {
                return Err(error);
            }
            // This attempt failed definitely, but an earlier attempt may still have been applied.
            error
                if error.outcome() == Outcome::NotApplied
                    && let Some(unknown) = self.unknown.take() =>
            {
                return Err(still_unknown(unknown, &error));
            }
            Error::Failed(why) if self.was_sent() => return Err(Error::Failed(self.with_total_time(why))),
            Error::UnknownOutcome(why) if self.was_sent() && !failure.is_final() => {
                return Err(Error::UnknownOutcome(self.with_total_time(why)));
            }
            error => return Err(error),
        }
        Ok(())
    }

    /// Adds the time of all attempts to a message that covers only the last one.
    fn with_total_time(&self, why: Cause) -> Cause {
        let all = format_rounded(self.begun.elapsed());
        Cause { message: format!("{why} (still failing after retrying for {all})"), ..why }
    }

    /// The error of the write, if the next attempt could not be sent to any of these endpoints.
    fn into_error(self, unsent: &[(&str, Failure)]) -> Error {
        let last = Error::from_unsent(unsent);
        match self.unknown {
            Some(unknown) => still_unknown(unknown, &last),
            None => last,
        }
    }
}

/// The error of a write with an attempt that may have been applied, and a last retry that was not.
fn still_unknown(unknown: Cause, retry: &Error) -> Error {
    let retry = retry.to_string();
    // That prefix would read as the outcome of the whole write.
    let retry = retry.strip_prefix("not applied: ").unwrap_or(&retry);
    Error::UnknownOutcome(Cause { message: format!("{unknown}; the last retry failed: {retry}"), ..unknown })
}

#[cfg(test)]
mod tests {
    use tonic::{Code, Status};
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;
    use crate::{Client, Reason};

    #[tokio::test(start_paused = true)]
    async fn a_write_whose_turn_did_not_come_within_one_attempt_gets_the_rest_of_its_time() {
        let details = ErrorDetails::with_error_info(Reason::Overloaded.as_str(), Reason::DOMAIN, []);
        let mut status = Status::with_error_details(Code::ResourceExhausted, "", details);
        status.metadata_mut().insert(lograft_proto::OUTCOME, "not-applied".parse().unwrap());
        let overloaded = Failure::Status(status);
        let client = Client::connect("n1:2379").unwrap();

        for (timeout_ms, waited_ms, is_retried) in [(5000, 800, true), (5000, 1, false), (1000, 800, false)] {
            let mut set = v1::SetRequest::default();
            let deadline = Instant::now() + Duration::from_millis(timeout_ms);
            let mut attempts = Attempts::new(client.raw(), &mut set, deadline);
            attempts.begin();
            tokio::time::advance(Duration::from_millis(waited_ms)).await;
            assert_eq!(
                attempts.record("n1", &overloaded).is_ok(),
                is_retried,
                "{waited_ms} of {timeout_ms} ms"
            );
        }
    }

    #[tokio::test]
    async fn an_id_states_its_deadline_unless_that_has_caused_the_refusal_of_an_only_attempt() {
        let details = ErrorDetails::with_error_info(Reason::RequestTooLate.as_str(), Reason::DOMAIN, []);
        let mut status = Status::with_error_details(Code::FailedPrecondition, "", details);
        status.metadata_mut().insert(lograft_proto::OUTCOME, "unknown".parse().unwrap());
        let too_late = Failure::Status(status);
        let client = Client::connect("n1:2379").unwrap();
        let deadline = Instant::now() + Duration::from_secs(1000);
        let now_s = wall_clock().duration_since(UNIX_EPOCH).unwrap().as_secs();

        // The first attempt may have been applied, so no other id may follow it.
        let mut set = v1::SetRequest::default();
        let mut attempts = Attempts::new(client.raw(), &mut set, deadline);
        attempts.record("n1", &Failure::Silent(Duration::ZERO)).unwrap();
        assert!(matches!(attempts.record("n1", &too_late), Err(Error::UnknownOutcome(_))));
        assert!((now_s + 1000..now_s + 1100).contains(&request_id::deadline_s(&set.request_id).unwrap()));

        // Nor may one follow the caller's own id.
        Attempts::new(client.raw(), &mut set, deadline).record("n1", &too_late).unwrap_err();

        let mut only = v1::SetRequest::default();
        Attempts::new(client.raw(), &mut only, deadline).record("n1", &too_late).unwrap();
        let mut next = v1::SetRequest::default();
        Attempts::new(client.raw(), &mut next, deadline);
        for id in [only.request_id, next.request_id] {
            assert!(!id.is_empty() && request_id::deadline_s(&id).is_none(), "{id}");
        }
    }

    #[test]
    fn ordered_lease_ids_are_neighbors_but_not_equal() {
        let [first, second] = [true; 2].map(draw_lease_id);
        assert_ne!(first, second);
        // Within a minute, also where the time wraps around.
        let distance = (second >> 36).wrapping_sub(first >> 36) & ((1 << 27) - 1);
        assert!(distance < 60_000_000 / 128, "{first:x} {second:x}");
    }

    #[test]
    fn a_write_whose_response_is_garbage_has_an_unknown_outcome() {
        let garbage = Bytes::from_static(b"\xff\xff");
        assert!(matches!(written::<v1::SetResponse>(garbage), Err(Error::UnknownOutcome(_))));
    }
}
