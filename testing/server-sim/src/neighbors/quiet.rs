//! The quiet tenant. It writes, reads and renews one lease, each with one request at a time, and abandons another lease.

use std::time::Duration;

use lograft_client::{Error, RawClient, v1};
use tokio::time::{Instant, sleep_until};

use crate::{Violation, get_request, require, retry, set_request, sleep_ms};

const KEY: &str = "quiet/key";
/// The keys that are attached to the two leases.
const RENEWED_KEY: &str = "quiet/renewed";
const ABANDONED_KEY: &str = "quiet/abandoned";
/// Longer than a renewal may take, and shorter than the load.
const TTL_MS: u64 = 3_000;
const PAUSE_MS: u64 = 100;

pub(super) struct QuietTenant {
    client: RawClient,
    /// The longest that a request may take, and that an expiry may be late.
    bound: Duration,
    /// The longest that a renewal may take.
    renewal_bound: Duration,
    renewed_lease: u64,
    /// When the abandoned lease should expire.
    expiry: Instant,
}

impl QuietTenant {
    pub(super) async fn grant_leases(client: RawClient, bound: Duration, renewal_bound: Duration) -> Self {
        let renewed_lease = grant_with_key(&client, RENEWED_KEY).await;
        grant_with_key(&client, ABANDONED_KEY).await;
        Self {
            client,
            bound,
            renewal_bound,
            renewed_lease,
            expiry: Instant::now() + Duration::from_millis(TTL_MS),
        }
    }

    /// Sends requests for `duration`. Returns the result of each check, with the number of responses that it verified.
    pub(super) async fn run(self, duration: Duration) -> Vec<Result<u64, Violation>> {
        let end = Instant::now() + duration;
        let renew = async {
            let renewals = Self::repeat("renewal", end, self.renewal_bound, || {
                self.client.keep_alive(self.renewed_lease)
            })
            .await;
            (renewals, self.require_renewed_lease().await)
        };
        let (writes, reads, (renewals, renewed), abandoned) = tokio::join!(
            Self::repeat("write", end, self.bound, || self.client.set(set_request(KEY, "v"))),
            Self::repeat("read", end, self.bound, || self.client.get(get_request(KEY))),
            renew,
            self.require_expiry(),
        );
        vec![renewed, abandoned, writes, reads, renewals]
    }

    /// Repeats a request until `end`, and then requires that each one has succeeded in time.
    async fn repeat<T, F: Future<Output = Result<T, Error>>>(
        what: &str,
        end: Instant,
        bound: Duration,
        request: impl Fn() -> F,
    ) -> Result<u64, Violation> {
        let mut count = 0;
        let mut longest = Duration::ZERO;
        let mut first_error = None;
        while Instant::now() < end {
            let started = Instant::now();
            if let Err(error) = request().await {
                first_error.get_or_insert(error);
            }
            longest = longest.max(started.elapsed());
            count += 1;
            sleep_ms(PAUSE_MS).await;
        }

        tracing::info!(what, count, ?longest, "the quiet requests");
        if let Some(error) = first_error {
            return Err(Violation(format!("a quiet {what} failed: {error}")));
        }
        require!(longest <= bound, "a quiet {what} took {longest:?}, more than {bound:?}");
        Ok(count)
    }

    async fn require_renewed_lease(&self) -> Result<u64, Violation> {
        let read = retry(|| self.client.get(get_request(RENEWED_KEY))).await;
        require!(read.kv.is_some(), "the renewed lease has expired");
        Ok(1)
    }

    async fn require_expiry(&self) -> Result<u64, Violation> {
        sleep_until(self.expiry + self.bound).await;
        // A linearizable read would wait for a backlog, and so for a late expiry.
        let get = v1::GetRequest { serializable: true, ..get_request(ABANDONED_KEY) };
        let read = retry(|| self.client.get(get.clone())).await;
        require!(read.kv.is_none(), "the abandoned lease still has its key {:?} after its TTL", self.bound);
        Ok(1)
    }
}

/// Grants a lease, attaches a key to it, and returns its id.
async fn grant_with_key(client: &RawClient, key: &str) -> u64 {
    let lease = retry(|| client.grant(v1::GrantRequest { ttl_ms: TTL_MS, ..Default::default() })).await.id;
    retry(|| client.set(v1::SetRequest { lease, ..set_request(key, "") })).await;
    lease
}
