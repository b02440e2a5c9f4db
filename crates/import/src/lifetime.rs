//! When keys end, for the operations that carry a key with a TTL to another place.
//!
//! A deadline is a time on the cluster's wall clock, so the clock of the machine that runs the command does not matter.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use lograft_proto::v1;
use lograft_types::Reason;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::{Store, StoreError, quote_key, shared_prefix};

/// The most keys in a node's page of TTLs.
const PAGE_KEYS: usize = 1000;

/// How many pages of TTLs are requested concurrently. Each occupies a part of the node's request queue.
const CONCURRENT_PAGES: usize = 4;

/// How many entries [`Lifetimes::find`] handles in one round trip.
pub const BATCH_KEYS: usize = PAGE_KEYS * CONCURRENT_PAGES;

/// How many keys are asked about concurrently, if they cannot be listed.
const CONCURRENT_QUERIES: usize = 64;

/// How far two measurements of one deadline may differ, because requests take time.
const TOLERANCE_MS: u64 = 2000;

/// How long a key that had a lease lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// It has a TTL of its own.
    Ttl(Ttl),
    /// It is attached to a granted lease, as a lock or a registration is.
    Granted,
    /// It has expired or was deleted since it was read.
    Ended,
    /// It was overwritten with a permanent value since it was read.
    Replaced,
}

/// The TTL of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ttl {
    /// When it ends, in milliseconds since the Unix epoch.
    pub(crate) deadline_ms: u64,
    /// How much of it has passed.
    elapsed_ms: u64,
}

impl Ttl {
    /// Whether a write with this deadline has given the key its TTL. The cluster lets a TTL run up to 1% slow.
    pub(crate) const fn ends_at(self, deadline_ms: u64) -> bool {
        let latest_ms = deadline_ms + TOLERANCE_MS + self.elapsed_ms / 100;
        deadline_ms <= self.deadline_ms + TOLERANCE_MS && self.deadline_ms <= latest_ms
    }
}

/// Why a key is neither exported, imported nor copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Omission {
    /// It is attached to a granted lease.
    Granted,
    /// It has expired, or was deleted.
    Ended,
}

impl Omission {
    /// Returns the message that names the key.
    pub fn notice(self, key: &[u8]) -> String {
        let why = match self {
            Self::Granted => "it belongs to a granted lease",
            Self::Ended => "it has expired, or was deleted",
        };
        format!("leaving out {}: {why}", quote_key(key))
    }
}

impl Lifetime {
    /// The deadline that a copy of `key` gets, or why it gets no copy.
    ///
    /// # Errors
    /// Fails if the key was replaced.
    pub fn for_copy<E: StoreError>(self, key: &[u8]) -> Result<Result<u64, Omission>, E> {
        match self {
            Self::Ttl(ttl) => Ok(Ok(ttl.deadline_ms)),
            Self::Granted => Ok(Err(Omission::Granted)),
            Self::Ended => Ok(Err(Omission::Ended)),
            Self::Replaced => {
                let why =
                    format!("{} has lost its TTL while it was read: run the command again", quote_key(key));
                Err(E::with_reason(Reason::ConditionFailed, why))
            }
        }
    }
}

/// Asks a cluster when its keys end.
#[derive(Debug)]
pub struct Lifetimes<'a, S> {
    store: &'a S,
    /// A moment, and the cluster's time then. It is read only if a key has a lease or a deadline.
    clock: OnceCell<(Instant, u64)>,
}

impl<'a, S: Store> Lifetimes<'a, S> {
    /// Prepares to ask a store.
    pub fn new(store: &'a S) -> Self {
        Self { store, clock: OnceCell::new() }
    }

    /// The cluster's time, in milliseconds since the Unix epoch.
    async fn now_ms(&self) -> Result<u64, S::Error> {
        let read = || async { self.store.who_am_i().await.map(|node| (Instant::now(), node.clock_ms)) };
        let (read_at, clock_ms) = self.clock.get_or_try_init(read).await?;
        Ok(clock_ms + read_at.elapsed().as_millis() as u64)
    }

    /// The moment at which a deadline passes; `None` if it has passed.
    pub(crate) async fn moment(&self, deadline_ms: u64) -> Result<Option<Instant>, S::Error> {
        let left_ms = deadline_ms.saturating_sub(self.now_ms().await?);
        Ok((left_ms > 0).then(|| Instant::now() + Duration::from_millis(left_ms)))
    }

    /// Returns the present lifetime of each key. They must be in order, with `None` for each that had no lease.
    ///
    /// # Errors
    /// Fails if the store does.
    pub async fn find(&self, entries: &[Option<&[u8]>]) -> Result<Vec<Option<Lifetime>>, S::Error> {
        let pages: Vec<_> =
            entries.chunks(PAGE_KEYS).map(|page| self.list(leased_keys(page)).boxed()).collect();
        let found = match stream::iter(pages).buffered(CONCURRENT_PAGES).try_concat().await {
            Ok(found) => found,
            // The node runs 0.6, or the user may read these keys, but not their common prefix.
            Err(error)
                if matches!(error.reason(), Some(Reason::UnknownMethod | Reason::PermissionDenied)) =>
            {
                let queries: Vec<_> = entries.iter().flatten().map(|key| self.query(key).boxed()).collect();
                stream::iter(queries).buffered(CONCURRENT_QUERIES).try_collect().await?
            }
            Err(error) => return Err(error),
        };
        let mut found = found.into_iter();
        Ok(entries.iter().map(|entry| entry.and_then(|_| found.next())).collect())
    }

    async fn list(&self, keys: Vec<&[u8]>) -> Result<Vec<Lifetime>, S::Error> {
        let mut found = Vec::new();
        while let rest @ ([first, .., last] | [first @ last]) = &keys[found.len()..] {
            let request = v1::ListTtlsRequest {
                prefix_bytes: Bytes::copy_from_slice(shared_prefix(first, last)),
                start_bytes: Bytes::copy_from_slice(first),
                ..Default::default()
            };
            let page = self.store.list_ttls(request).await?;
            let now_ms = self.now_ms().await?;
            for key in rest {
                found.push(match page.keys.binary_search_by(|listed| listed_key(listed).cmp(key)) {
                    Ok(at) => {
                        let listed = &page.keys[at];
                        lifetime(listed.lease != 0, listed.ttl_ms.zip(listed.left_ms), now_ms)
                    }
                    Err(at) if at == page.keys.len() && page.more => break,
                    Err(_) => Lifetime::Ended,
                });
            }
        }
        Ok(found)
    }

    async fn query(&self, key: &[u8]) -> Result<Lifetime, S::Error> {
        let request = v1::KeyTtlRequest { key_bytes: Bytes::copy_from_slice(key), ..Default::default() };
        match self.store.key_ttl(request).await {
            Ok(found) => {
                let own = found.ttl_ms.zip(found.left_ms).filter(|_| found.renewable);
                Ok(lifetime(found.ttl_ms.is_some(), own, self.now_ms().await?))
            }
            Err(error) if error.reason() == Some(Reason::KeyNotFound) => Ok(Lifetime::Ended),
            Err(error) => Err(error),
        }
    }
}

fn leased_keys<'a>(entries: &[Option<&'a [u8]>]) -> Vec<&'a [u8]> {
    entries.iter().flatten().copied().collect()
}

fn listed_key(listed: &v1::ListedTtl) -> &[u8] {
    if listed.key_bytes.is_empty() { listed.key.as_bytes() } else { &listed.key_bytes }
}

/// `own` is the key's own TTL, and what is left of it.
const fn lifetime(has_lease: bool, own: Option<(u64, u64)>, now_ms: u64) -> Lifetime {
    match own {
        Some((_, 0)) => Lifetime::Ended,
        Some((ttl_ms, left_ms)) => Lifetime::Ttl(Ttl {
            deadline_ms: now_ms.saturating_add(left_ms),
            elapsed_ms: ttl_ms.saturating_sub(left_ms),
        }),
        None if has_lease => Lifetime::Granted,
        None => Lifetime::Replaced,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_may_drift_only_by_a_part_of_the_time_that_has_passed() {
        const DAY_MS: u64 = 86_400_000;
        let old = Ttl { deadline_ms: 366 * DAY_MS, elapsed_ms: 100 * DAY_MS };
        assert!(old.ends_at(365 * DAY_MS) && !old.ends_at(364 * DAY_MS) && !old.ends_at(367 * DAY_MS));
        assert!(!Ttl { elapsed_ms: 0, ..old }.ends_at(365 * DAY_MS));
    }
}
