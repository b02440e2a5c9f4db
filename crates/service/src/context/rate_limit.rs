//! Enforces the rate limits of users and client addresses.
//!
//! | When | Method | If the client is over its limit |
//! |---|---|---|
//! | before a request's body is decoded | [`Service::check_rate`] | the request is refused after a delay |
//! | once a write is decoded | `charge_write` | the write is refused at once |
//! | for each request on an open stream | `await_rate` | the request waits for its turn |
//!
//! The delay keeps a client that retries at once from using as much CPU as it would without a limit. Meanwhile the
//! refusal holds memory from a pool that serves nothing else.
//!
//! A write is checked twice, because its size is unknown at first, and many bodies may be under way together.

use std::sync::Arc;
use std::time::Duration;

use lograft_admission::rate_limiter::{Charge, Excess, Rate, RateLimiter};
use lograft_admission::tenants::network;
use lograft_kv::{Command, LimitedClient};
use tokio::time::{Instant, sleep, sleep_until};

use crate::access::authorizer::Permission;
use crate::{Detail, Error, Reason, RequestContext, Reservation, Service};

/// How long a refusal is delayed. It is shorter than the burst, so that a sequential client still reaches its rate, and
/// than the 300 ms after which the client library tries another node.
const REFUSAL_DELAY: Duration = Duration::from_millis(250);

/// How a method counts against rate limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metering {
    /// It does not count.
    Exempt,
    /// It counts as a request, unless the caller is an operator. Without auth, every caller is.
    ExemptForOperators,
    /// It counts as a request, but may borrow tokens, because others may wait for what it releases.
    Release,
    /// It counts as a request.
    Request,
    /// It counts as a request, and with the bytes of its only write.
    Write,
    /// Like [`Self::Write`] for several writes, which are not refused once the request has begun.
    MultiWrite,
}

/// The refusal of a request that exceeds a rate limit.
#[derive(Debug)]
pub struct DelayedRefusal {
    /// The error to send.
    pub error: Error,
    /// When to send it. This is well before the request's deadline.
    pub send_at: Instant,
    /// The memory to hold instead of the request's; `None` if the client has too many delayed refusals.
    pub reservation: Option<Reservation>,
}

impl Service {
    /// This node's buckets for the rate limits.
    pub fn rate_limiter(&self) -> &Arc<RateLimiter> {
        &self.handle().admission().rate_limiter
    }

    /// Counts an admitted request against the rate limits of its user and its address.
    ///
    /// # Errors
    /// Fails if a limit is exceeded. The caller must drop the context before it waits.
    pub fn check_rate(
        &self,
        context: &mut RequestContext,
        metering: Metering,
    ) -> Result<(), Box<DelayedRefusal>> {
        if !self.rate_limiter().has_limits() {
            return Ok(());
        }
        context.metering = match metering {
            Metering::ExemptForOperators if !self.is_operator(context) => Metering::Request,
            metering => metering,
        };

        let charge = match context.metering {
            Metering::Exempt | Metering::ExemptForOperators => return Ok(()),
            Metering::Release => Charge::Release,
            Metering::Request => Charge::Request,
            Metering::Write | Metering::MultiWrite => Charge::WriteRequest,
        };
        let Err(excess) = self.rate_limiter().charge(&clients(context), charge) else { return Ok(()) };

        let send_at = refusal_time(context);
        let reservation = context.reservation.for_delayed_refusal();
        Err(Box::new(DelayedRefusal { error: rate_limited(&excess, send_at), send_at, reservation }))
    }

    fn is_operator(&self, context: &RequestContext) -> bool {
        Permission::Operate.check(context, self.0.node.auth().as_ref()).is_ok()
    }

    /// Counts an operator's request after all, if [`Metering::ExemptForOperators`] has exempted it.
    ///
    /// # Errors
    /// Fails, after the usual delay, if a limit is exceeded.
    pub async fn check_operator_rate(&self, context: &RequestContext) -> Result<(), Error> {
        if context.metering != Metering::ExemptForOperators {
            return Ok(());
        }
        let Err(excess) = self.rate_limiter().charge(&clients(context), Charge::Request) else {
            return Ok(());
        };
        let send_at = refusal_time(context);
        sleep_until(send_at).await;
        Err(rate_limited(&excess, send_at))
    }

    /// Counts a request on `stream`, and waits for its turn. It borrows its token first, so that the client's later
    /// requests cannot take it.
    pub(crate) async fn await_rate(&self, stream: &RequestContext) {
        let limiter = self.rate_limiter();
        if !limiter.has_limits() {
            return;
        }
        // Auth may have been enabled or disabled since the stream was opened.
        let mut context = stream.next_request();
        context.admitted_user =
            self.0.authorizer.authenticate(&context.principal, context.reservation.remote()).user;
        let clients = clients(&context);

        loop {
            let time_to_turn = limiter.wait(&clients, Charge::Request);
            let is_queued = limiter.charge(&clients, Charge::QueuedRequest).is_ok();
            match (is_queued, time_to_turn) {
                (true, None) => return,
                (true, Some(wait)) => return sleep(wait).await,
                // The client has borrowed all that it may.
                (false, _) => sleep(REFUSAL_DELAY).await,
            }
        }
    }

    /// How long the caller's rate limits need to cover its earlier writes.
    pub(crate) fn write_debt(&self, context: &RequestContext) -> Duration {
        self.rate_limiter().wait(&clients(context), Charge::Bytes(0)).unwrap_or_default()
    }

    /// Counts the bytes of a write against the caller's rate limits.
    pub(crate) fn charge_write(&self, context: &RequestContext, command: &Command) -> Result<(), Error> {
        let charge = match context.metering {
            Metering::Exempt | Metering::ExemptForOperators | Metering::Release | Metering::Request => {
                return Ok(());
            }
            Metering::Write => Charge::Bytes(command.inner().size_bytes()),
            Metering::MultiWrite => Charge::ForcedBytes(command.inner().size_bytes()),
        };
        self.rate_limiter()
            .charge(&clients(context), charge)
            .map_err(|excess| rate_limited(&excess, Instant::now()))
    }
}

/// When to send a delayed refusal. Half of the request's time is left for it to arrive.
fn refusal_time(context: &RequestContext) -> Instant {
    let now = Instant::now();
    now + REFUSAL_DELAY.min(context.deadline.saturating_duration_since(now) / 2)
}

/// The user and the address whose limits apply to a request.
fn clients(context: &RequestContext) -> Vec<LimitedClient> {
    let user = context.admitted_user.as_deref().map(|name| LimitedClient::User(name.to_owned()));
    let address =
        context.reservation.remote().address.map(|address| LimitedClient::Address(network(address)));
    user.into_iter().chain(address).collect()
}

fn rate_limited(excess: &Excess, send_at: Instant) -> Error {
    let wait_ms = excess.retry_at.saturating_duration_since(send_at).as_millis() as u64 + 1;
    let client = &excess.client;
    let rate = match excess.rate {
        Rate::Requests(1) => "1 request per second".to_owned(),
        Rate::Requests(requests) => format!("{requests} requests per second"),
        Rate::Bytes(bytes) => format!("{bytes} written bytes per second"),
    };
    let message =
        format!("not applied: the {client} has exceeded its rate limit of {rate}: retry in {wait_ms} ms");
    Error::rejected(Reason::RateLimited, message)
        .with_detail(Detail::RetryAfterMs(wait_ms))
        .with_limit("a rate limit")
}
