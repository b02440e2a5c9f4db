//! This node's token buckets for the replicated rate limits.
//!
//! A bucket holds one second's worth of tokens. A write needs only one token and may leave a debt, so that a value of any
//! size can be written. A refused request takes nothing.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_kv::{Access, LimitedClient, RateLimit};
use lograft_os::sync::lock;
use tokio::time::Instant;

/// How many tokens a [`Charge::Release`] may borrow beyond those of queued requests.
const RELEASE_TOKENS: u64 = 32;

/// The buckets of all limited clients. See the [module](self).
#[derive(Debug, Default)]
pub struct RateLimiter {
    /// Whether `meters` has an entry. Atomic because every request reads it.
    has_limits: AtomicBool,
    meters: Mutex<BTreeMap<LimitedClient, Meter>>,
    /// The auth state from which the limits were last taken.
    source: Mutex<Arc<Access>>,
}

/// What a client asks of its buckets.
#[derive(Clone, Copy, Debug)]
pub enum Charge {
    /// A request, whatever the client has written.
    Request,
    /// A request that waits for its turn afterwards. It may borrow one second's worth of tokens.
    QueuedRequest,
    /// A request that releases something. It may borrow more than a queued one.
    Release,
    /// A request that is going to write, which needs the debt of earlier writes to be paid.
    WriteRequest,
    /// Bytes to write, unless there is a debt.
    Bytes(usize),
    /// Bytes that are written even if there is a debt.
    ForcedBytes(usize),
}

/// Why a charge was refused.
#[derive(Debug)]
pub struct Excess {
    /// Whose limit is exceeded.
    pub client: LimitedClient,
    /// Which of its rates is exceeded. If both are, the one with the longer wait.
    pub rate: Rate,
    /// When the charge would be accepted, unless others come first.
    pub retry_at: Instant,
}

/// One of the two rates of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rate {
    /// Requests per second.
    Requests(u64),
    /// Written bytes per second.
    Bytes(u64),
}

#[derive(Debug)]
struct Meter {
    limit: RateLimit,
    requests: Bucket,
    bytes: Bucket,
    refusals: u64,
}

#[derive(Debug)]
struct Bucket {
    /// 0 means unlimited.
    per_second: u64,
    /// The tokens at the time `updated`; negative for a debt.
    tokens: f64,
    updated: Instant,
}

impl RateLimiter {
    /// Whether any client is limited.
    pub fn has_limits(&self) -> bool {
        self.has_limits.load(Ordering::Relaxed)
    }

    /// Takes the limits from the node's auth state, whether or not auth is enabled. Cheap if that is unchanged.
    pub fn follow(&self, access: &Arc<Access>) {
        let mut source = lock(&self.source);
        if !Arc::ptr_eq(access, &source) {
            self.configure(&access.rate_limits);
            *source = Arc::clone(access);
        }
    }

    /// Replaces the limits. One that is new or has changed starts with full buckets and no refusals.
    fn configure(&self, limits: &[RateLimit]) {
        let mut meters = lock(&self.meters);
        let mut previous = std::mem::take(&mut *meters);
        for limit in limits {
            let unchanged = previous.remove(&limit.client).filter(|meter| meter.limit == *limit);
            meters.insert(limit.client.clone(), unchanged.unwrap_or_else(|| Meter::new(limit)));
        }
        self.has_limits.store(!limits.is_empty(), Ordering::Relaxed);
    }

    /// Charges all of `clients` that have a limit, or none.
    ///
    /// # Errors
    /// Names the client that has to wait longest, and counts a refusal for it.
    pub fn charge(&self, clients: &[LimitedClient], charge: Charge) -> Result<(), Excess> {
        let mut meters = lock(&self.meters);
        let now = Instant::now();

        let waits =
            clients.iter().filter_map(|client| Some((meters.get(client)?.wait(charge, now)?, client)));
        if let Some(((wait, rate), client)) = waits.max() {
            if let Some(meter) = meters.get_mut(client) {
                meter.refusals += 1;
            }
            return Err(Excess { client: client.clone(), rate, retry_at: now + wait });
        }

        for client in clients {
            let Some(meter) = meters.get_mut(client) else { continue };
            match charge {
                Charge::Request | Charge::QueuedRequest | Charge::Release | Charge::WriteRequest => {
                    meter.requests.take(1, now)
                }
                Charge::Bytes(bytes) | Charge::ForcedBytes(bytes) => meter.bytes.take(bytes, now),
            }
        }
        Ok(())
    }

    /// How long it takes until `charge` would be accepted; `None` if it would be now.
    pub fn wait(&self, clients: &[LimitedClient], charge: Charge) -> Option<Duration> {
        let meters = lock(&self.meters);
        let now = Instant::now();
        clients.iter().filter_map(|client| meters.get(client)?.wait(charge, now)).map(|(wait, _)| wait).max()
    }

    /// Returns each limit with the number of its refusals on this node.
    pub fn refusals(&self) -> Vec<(RateLimit, u64)> {
        lock(&self.meters).values().map(|meter| (meter.limit.clone(), meter.refusals)).collect()
    }
}

impl Meter {
    fn new(limit: &RateLimit) -> Self {
        let full =
            |per_second: u64| Bucket { per_second, tokens: per_second as f64, updated: Instant::now() };
        Self {
            limit: limit.clone(),
            requests: full(limit.requests_per_s),
            bytes: full(limit.bytes_per_s),
            refusals: 0,
        }
    }

    fn wait(&self, charge: Charge, now: Instant) -> Option<(Duration, Rate)> {
        let RateLimit { requests_per_s, bytes_per_s, .. } = self.limit;
        let requests =
            |borrowed| self.requests.wait(borrowed, now).map(|wait| (wait, Rate::Requests(requests_per_s)));
        let bytes = self.bytes.wait(0, now).map(|wait| (wait, Rate::Bytes(bytes_per_s)));
        match charge {
            Charge::Request => requests(0),
            Charge::QueuedRequest => requests(requests_per_s),
            Charge::Release => requests(requests_per_s.saturating_add(RELEASE_TOKENS)),
            Charge::WriteRequest => requests(0).max(bytes),
            Charge::Bytes(_) => bytes,
            Charge::ForcedBytes(_) => None,
        }
    }
}

impl Bucket {
    fn tokens_at(&self, now: Instant) -> f64 {
        let rate = self.per_second as f64;
        rate.min(self.tokens + rate * now.saturating_duration_since(self.updated).as_secs_f64())
    }

    /// The time until the bucket has a token, counting `borrowed` more; `None` if it has one now.
    fn wait(&self, borrowed: u64, now: Instant) -> Option<Duration> {
        let missing = 1.0 - self.tokens_at(now) - borrowed as f64;
        if self.per_second == 0 || missing <= 0.0 {
            return None;
        }
        Some(Duration::from_secs_f64(missing / self.per_second as f64))
    }

    fn take(&mut self, tokens: usize, now: Instant) {
        self.tokens = self.tokens_at(now) - tokens as f64;
        self.updated = now;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn limit(user: &str, requests_per_s: u64, bytes_per_s: u64) -> RateLimit {
        RateLimit { client: LimitedClient::User(user.to_owned()), requests_per_s, bytes_per_s }
    }

    #[tokio::test(start_paused = true)]
    async fn the_burst_is_one_second_and_a_refusal_takes_no_token() {
        let limiter = RateLimiter::default();
        let limits = [limit("a", 10, 0), limit("b", 4, 0)];
        let clients = limits.clone().map(|limit| limit.client);
        let accepted = |clients: &[LimitedClient]| {
            (0..100).filter(|_| limiter.charge(clients, Charge::Request).is_ok()).count()
        };
        limiter.configure(&limits);
        advance(Duration::from_secs(60)).await;
        assert_eq!(accepted(&clients), 4);
        assert_eq!(accepted(&clients[..1]), 6);
        limiter.configure(&limits);
        advance(Duration::from_millis(500)).await;
        assert_eq!(accepted(&clients), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_leaves_a_bounded_loan_for_watches_and_another_for_releases() {
        let limiter = RateLimiter::default();
        let limits = [limit("a", 10, 0)];
        limiter.configure(&limits);
        let clients = limits.map(|limit| limit.client);
        let accepted = |charge| (0..100).filter(|_| limiter.charge(&clients, charge).is_ok()).count();
        assert_eq!([Charge::Request, Charge::QueuedRequest, Charge::Release].map(accepted), [10, 10, 32]);
        assert!(limiter.wait(&clients, Charge::Request) > Some(Duration::from_secs(4)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_beyond_the_burst_delays_only_later_writes() {
        let limiter = RateLimiter::default();
        let limits = [limit("a", 0, 100)];
        limiter.configure(&limits);
        let clients = limits.map(|limit| limit.client);
        limiter.charge(&clients, Charge::Bytes(399)).unwrap();
        limiter.charge(&clients, Charge::Request).unwrap();
        let wait = limiter.charge(&clients, Charge::WriteRequest).unwrap_err().retry_at - Instant::now();
        assert_eq!(wait, Duration::from_secs(3));
        advance(wait).await;
        limiter.charge(&clients, Charge::Bytes(1)).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_client_with_the_longest_wait_is_refused_until_its_limit_changes() {
        let limiter = RateLimiter::default();
        let limits = [limit("a", 0, 1), limit("b", 0, 10)];
        limiter.configure(&limits);
        let clients = limits.map(|limit| limit.client);
        limiter.charge(&clients, Charge::Bytes(100)).unwrap();
        let excess = limiter.charge(&clients, Charge::Bytes(1)).unwrap_err();
        assert_eq!((&excess.client, excess.rate), (&clients[0], Rate::Bytes(1)));
        assert_eq!(limiter.wait(&clients, Charge::Bytes(1)), Some(Duration::from_secs(100)));
        assert_eq!(limiter.refusals(), [(limit("a", 0, 1), 1), (limit("b", 0, 10), 0)]);

        limiter.configure(&[limit("a", 0, 2), limit("b", 0, 10)]);
        assert_eq!(limiter.charge(&clients, Charge::Bytes(1)).unwrap_err().client, clients[1]);
        limiter.configure(&[]);
        assert!(!limiter.has_limits());
        limiter.charge(&clients, Charge::Bytes(1)).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn an_unlimited_client_does_not_exempt_the_other() {
        let limiter = RateLimiter::default();
        let limits = [limit("a", 1, 0), limit("b", 1, 0)];
        limiter.configure(&limits[1..]);
        let clients = limits.map(|limit| limit.client);
        limiter.charge(&clients, Charge::WriteRequest).unwrap();
        assert_eq!(limiter.charge(&clients, Charge::WriteRequest).unwrap_err().rate, Rate::Requests(1));
    }
}
