//! Locks and elections: the candidate with the oldest key under a name holds the lock, or is the leader.
//!
//! Each candidate creates its own key, attached to its lease, and waits only for its predecessor's key to be deleted.
//! The lock is therefore fair, and a release wakes only one candidate.
//!
//! In a semaphore with N slots, the first N candidates hold, and a waiter watches its N predecessors. The ids of
//! their leases grow with time, so their keys are neighbors, and one narrow range covers them.
//!
//! [`lock_key`] defines a candidate's key. Other keys under the lock's name are ignored. A key that was
//! overwritten without its lease is ignored too, which removes its candidate from the queue. etcd's locks and
//! elections use the same layout, so their candidates share the queue.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_types::LeaseId;
use lograft_types::lock_key::{self, MAX_SLOTS};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::entry::{owned, revision_of};
use crate::lease::Ended;
use crate::lifetime::Task;
use crate::retry::Retry;
use crate::txn::Fence;
use crate::{Cause, Client, Entry, Error, Lease, RawClient, RawWatch, Reason, v1};
use v1::list_request::Sort;

/// How long a crashed holder keeps a lock, unless the request sets another TTL.
const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// The delay before retrying a failed watch or read of a lock's keys.
const RETRY: Duration = Duration::from_millis(100);

/// A candidate starts to watch its key after this time, so that a lock which is held only briefly costs no watch. The
/// watch also reports the changes of that time.
const WATCH_AFTER: Duration = Duration::from_millis(2);

/// Holders and waiters reread their keys if a watch is silent for this long, or for their TTL if that is shorter,
/// because the node that serves the watch may be hung.
const MAX_SILENCE: Duration = Duration::from_secs(5);

/// How long a wait may overrun its timeout, to find out whether the lock is held and to leave the queue.
const LAST_REQUESTS: Duration = Duration::from_secs(2);

/// How long a waiter at its quota waits, at most, for the end of its previous lease.
const MAX_LEASE_WAIT: Duration = Duration::from_secs(60);

/// A lock or a leadership. A leadership is a lock whose key holds a value that other clients can read.
///
/// Dropping the lock releases it at once, in the background. If the runtime shuts down first, it waits up to a second
/// for the release. If the process crashes, the lock is released after its TTL.
///
/// A holder can lose the lock at any time, for example in a network partition. It should stop its work when
/// [`Self::lost`] returns, and guard its writes with [`Set::fenced_by`](crate::Set::fenced_by). Any client with write
/// permission on the key can also break the lock, by deleting or overwriting the key.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    watching: Task,
    lease: Lease,
    name: String,
    key: String,
    revision: u64,
    ttl: Duration,
    slots: u32,
    /// Whether the lock's key was deleted or detached from its lease.
    is_deleted: watch::Receiver<bool>,
    /// Whether the candidate's turn has come. The cluster cannot check this for a fenced write.
    is_acquired: AtomicBool,
    /// Whether the queue was empty when this candidate joined it, and no turn has used that knowledge yet.
    was_alone: AtomicBool,
}

impl Client {
    /// Acquires a lock. Waiters get it in the order of their arrival. Dropping the future leaves the queue.
    ///
    /// ```no_run
    /// # async fn report() -> Vec<u8> { Vec::new() }
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let lock = client.lock("jobs/report").timeout(std::time::Duration::from_secs(60)).await?;
    /// tokio::select! {
    ///     bytes = report() => { client.set("report", bytes).fenced_by(&lock).await?; }
    ///     () = lock.lost() => println!("another client may have the lock now"),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn lock(&self, name: impl Into<String>) -> LockRequest {
        self.campaign(name, [])
    }

    /// Acquires a lock with the default TTL if it is free; `None` if it is held.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn try_lock(&self, name: impl Into<String>) -> Result<Option<Lock>, Error> {
        match self.lock(name).timeout(Duration::ZERO).await {
            Err(Error::LockHeld(_)) => Ok(None),
            lock => lock.map(Some),
        }
    }

    /// Waits until this candidate is elected leader under `name`. Other clients can read `value` with [`Self::leader`].
    pub fn campaign(&self, name: impl Into<String>, value: impl AsRef<[u8]>) -> LockRequest {
        LockRequest {
            client: self.clone(),
            name: name.into(),
            value: owned(value),
            ttl: DEFAULT_TTL,
            renewal_interval: Duration::MAX,
            slots: 1,
            timeout: None,
        }
    }

    /// Returns the key and value of an election's leader, or of a lock's holder.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn leader(&self, name: &str) -> Result<Option<Entry>, Error> {
        Ok(self.raw.leader(name).await?.kv.map(Entry::from))
    }
}

/// A request for a lock or leadership; see [`Client::lock`].
///
/// The wait ends with the lock, at its timeout, when the cluster refuses the request, or when the client is closed. It
/// outlasts any outage. A waiter that has lost its lease or key logs a warning, and joins the end of the queue again.
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct LockRequest {
    client: Client,
    name: String,
    value: Bytes,
    ttl: Duration,
    renewal_interval: Duration,
    slots: u32,
    timeout: Option<Duration>,
}

impl LockRequest {
    /// Sets how long other clients must wait if the holder crashes. The default is 10 seconds.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Renews the lease more often than the default, which is three times per TTL. The lock then outlasts a longer
    /// outage: the TTL minus `interval`.
    pub const fn renew_every(mut self, interval: Duration) -> Self {
        self.renewal_interval = interval;
        self
    }

    /// Makes the lock a semaphore, which up to `slots` clients hold at once: from 1, the default, to 1,000. If clients
    /// ask for different numbers, none ever shares the lock with more holders than it allows.
    ///
    /// [`Lock::revision`] does not order the holders of a semaphore. Fence writes with the lock or its lease instead.
    pub const fn slots(mut self, slots: u32) -> Self {
        self.slots = slots;
        self
    }

    /// Gives up after this time: with [`Error::LockHeld`] if another client still holds the lock, and with a
    /// [transient](Error::is_transient) error if the cluster is unavailable. The default is to wait forever.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Only joins the queue, once, and ignores the timeout. The lock is not held until [`Lock::turn`] returns.
    ///
    /// # Errors
    /// See [`Error`]. On failure, the lease and key are removed, unless no node is reachable.
    pub async fn join(self) -> Result<Lock, Error> {
        let Self { client, name, value, ttl, renewal_interval, slots, .. } = self;
        if name.is_empty() {
            return Err(Error::Invalid("a lock needs a name, but the given name is empty".into()));
        }
        let value = candidate_value(value, slots)?;
        let request =
            v1::GrantRequest { lock: name.clone(), lock_value: value.clone(), ..Default::default() };
        let (lease, granted) = client.lease_with(request, &name, ttl, renewal_interval).await?;
        let key = lock_key::candidate(&name, LeaseId::new(lease.id()));
        let created = match granted.lock_revision {
            // The node has refused the key, or runs 0.6.
            None => client.set(&key, value).lease(&lease).if_absent().await,
            Some(revision) => Ok(revision),
        };
        let revision = match created {
            Ok(revision) => revision,
            Err(error) if error.is_refusal() => {
                // If revoking fails, the lease expires on its own.
                let _ = lease.revoke().await;
                return Err(error);
            }
            Err(error) => return Err(error),
        };
        let (deleted_tx, is_deleted) = watch::channel(false);
        let keeper = client.raw.keeper();
        let its_key = key.clone();
        let id = lease.id();
        let keep_alives = lease.keep_alives();
        let watching = Task(tokio::spawn(async move {
            let taken = keeper.wait_until_taken(&its_key, revision, id, ttl.min(MAX_SILENCE));
            let taken = tokio::select! {
                taken = taken => taken,
                () = keeper.lifetime.closed() => {
                    deleted_tx.send_replace(true);
                    return;
                }
            };
            deleted_tx.send_replace(true);
            // After a denial the key may still exist. Leave the lease to expire, so that the holder has time to stop
            // its work.
            if taken.is_ok() {
                keeper.revoke_in_background(id);
            }
            keep_alives.abort();
        }));
        Ok(Lock {
            watching,
            lease,
            name,
            key,
            revision,
            ttl,
            slots,
            is_deleted,
            is_acquired: AtomicBool::new(false),
            was_alone: AtomicBool::new(granted.holds_lock()),
        })
    }

    async fn acquire(self) -> Result<Lock, Error> {
        let give_up = self.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let waiting = self.client.raw.lifetime.unless_closed(self.keep_trying(give_up));
        // Without any time to wait, there is one attempt, which the client's timeout limits.
        let Some(limit) = self.timeout.filter(|limit| !limit.is_zero()) else { return waiting.await };
        match timeout(limit.saturating_add(LAST_REQUESTS), waiting).await {
            Ok(result) => result,
            Err(_) => {
                Err(Error::Failed(format!("{}: timed out: the cluster did not respond", self.name).into()))
            }
        }
    }

    async fn keep_trying(&self, give_up: Option<Instant>) -> Result<Lock, Error> {
        let mut retry = Retry::new(&self.client.raw, "lock", self.name.as_bytes());
        // The lease of an earlier attempt counts against the quota until it is revoked or expires.
        let mut old_lease_end = Instant::now();
        let mut has_retried = false;
        loop {
            let error = match self.join_and_wait(give_up, &mut retry).await {
                Err(error) if !error.is_refusal() && !matches!(error, Error::LockHeld(_)) => {
                    old_lease_end = Instant::now() + self.ttl.min(MAX_LEASE_WAIT) + LAST_REQUESTS;
                    error
                }
                Err(error)
                    if error.reason() == Some(Reason::QuotaExceeded) && Instant::now() < old_lease_end =>
                {
                    error
                }
                Err(error) if has_retried && self.client.raw.is_outage(&error) => error,
                result => return result,
            };
            has_retried = true;
            if give_up.is_some_and(|give_up| give_up <= Instant::now()) {
                if error.is_transient() {
                    return Err(error);
                }
                let why = format!("the lock was not acquired in time: {error}");
                return Err(Error::Failed(Cause { reason: error.reason(), ..why.into() }));
            }

            retry.failed("not in the queue", &error);
            match give_up {
                Some(give_up) => timeout_at(give_up, retry.pause()).await.unwrap_or_default(),
                None => retry.pause().await,
            }
        }
    }

    async fn join_and_wait(&self, give_up: Option<Instant>, retry: &mut Retry) -> Result<Lock, Error> {
        let lock = self.clone().join().await?;
        retry.succeeded("joined the queue");
        match lock.turn_until(give_up).await {
            Ok(()) => Ok(lock),
            Err(held @ Error::LockHeld(_)) => {
                // If unlocking fails, the lease expires on its own.
                let _ = lock.unlock().await;
                Err(held)
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns the value of a candidate's key, which for a semaphore has its slots.
fn candidate_value(value: Bytes, slots: u32) -> Result<Bytes, Error> {
    let why = match slots {
        1 if lock_key::slots(&value) > 1 => "the value is reserved for semaphores".to_owned(),
        1 => return Ok(value),
        2..=MAX_SLOTS if value.is_empty() => return Ok(lock_key::slots_value(slots).into()),
        2..=MAX_SLOTS => "a lock with several slots cannot have a value".to_owned(),
        _ => format!("a lock has 1 to {MAX_SLOTS} slots, not {slots}"),
    };
    Err(Error::Invalid(why.into()))
}

impl IntoFuture for LockRequest {
    type Output = Result<Lock, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.acquire().boxed()
    }
}

impl RawClient {
    /// Waits until the key that was created at revision `created` is deleted or detached from `lease`. Rereads the key
    /// if the watch is silent for `silence`, because the node that serves the watch may be hung.
    ///
    /// # Errors
    /// Fails if read permission on the key was revoked, since the holder could then never detect losing the lock.
    async fn wait_until_taken(
        &self,
        key: &str,
        created: u64,
        lease: u64,
        silence: Duration,
    ) -> Result<(), Error> {
        sleep(WATCH_AFTER).await;
        let mut watch = self.watch_key_after(key.as_bytes(), created);
        loop {
            match timeout(silence, watch.next()).await {
                Ok(Ok(response)) if !response.restart => {
                    if !keeps(&response, key.as_bytes(), lease) {
                        return Ok(());
                    }
                    continue;
                }
                // A restarted watch does not report earlier deletions, so reread the key.
                Ok(Ok(_)) | Err(_) => {}
                // Keep retrying: the lease's TTL bounds how long the lock is held while no node is reachable.
                Ok(Err(_)) => sleep(RETRY).await,
            }
            let get = v1::GetRequest { key: key.to_owned(), ..Default::default() };
            let found = loop {
                match self.get(get.clone()).await {
                    Ok(found) => break found,
                    Err(denial) if denial.is_revocation() => return Err(denial),
                    Err(_) => sleep(RETRY).await,
                }
            };
            if found.kv.is_none_or(|kv| kv.create_revision != created || kv.lease != lease) {
                return Ok(());
            }
            watch =
                self.watch_key_after(key.as_bytes(), found.header.map_or(created, |header| header.revision));
        }
    }

    /// Returns the leader of the election `name`: the key and value of the oldest candidate.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn leader(&self, name: &str) -> Result<v1::GetResponse, Error> {
        let (header, line) =
            self.candidates(name, v1::ListRequest { limit: 1, ..Default::default() }).await?;
        Ok(v1::GetResponse { header, kv: line.into_iter().next() })
    }

    /// Follows the leader of the election `name`.
    pub fn observe(&self, name: &str) -> Observer {
        Observer {
            raw: self.clone(),
            name: name.to_owned(),
            watch: self.watch(v1::WatchRequest { prefix: format!("{name}/"), ..Default::default() }),
            reported: None,
        }
    }

    /// Returns up to `request.limit` candidates, in queue order or, with `request.reverse`, newest first.
    async fn candidates(
        &self,
        name: &str,
        request: v1::ListRequest,
    ) -> Result<(Option<v1::Header>, Vec<v1::KeyValue>), Error> {
        let wanted = request.limit as usize;
        let first_page = v1::ListRequest {
            prefix: format!("{name}/"),
            sort: Sort::CreateRevision.into(),
            // 0 asks for the server's largest page.
            limit: if request.limit > MAX_SLOTS { 0 } else { request.limit },
            ..request
        };
        let mut request = first_page.clone();
        let mut header = None;
        let mut line = Vec::new();
        loop {
            let found = match self.list(request.clone()).await {
                // The revision of the first page was compacted meanwhile, so start over.
                Err(error) if header.is_some() && error.reason() == Some(Reason::Compacted) => {
                    request = first_page.clone();
                    header = None;
                    line = Vec::new();
                    continue;
                }
                found => found?,
            };
            header = header.or(found.header);
            request.revision = header.map_or(0, |header| header.revision);
            let ends = [found.kvs.first(), found.kvs.last()].map(|kv| kv.map_or(0, |kv| kv.create_revision));
            let is_candidate = |kv: &v1::KeyValue| {
                lock_key::lock_name(kv.raw_key(), LeaseId::new(kv.lease)) == Some(name.as_bytes())
            };
            line.extend(found.kvs.into_iter().filter(is_candidate));
            if line.len() >= wanted || !found.more {
                line.truncate(wanted);
                return Ok((header, line));
            }
            // The prefix also has unrelated keys, so continue with full-size pages. A transaction may have created
            // several keys at one revision, of which only some are in this page.
            let is_longest = std::mem::take(&mut request.limit) == 0;
            let [first, mut last] = ends;
            if !is_longest || first != last {
                line.retain(|kv| kv.create_revision != last);
            } else if request.reverse {
                last -= 1;
            } else {
                last += 1;
            }
            if request.reverse {
                request.max_create_revision = last;
            } else {
                request.min_create_revision = last;
            }
        }
    }
}

/// The leaders of an election; see [`RawClient::observe`].
#[derive(Debug)]
pub struct Observer {
    raw: RawClient,
    name: String,
    watch: RawWatch,
    reported: Option<v1::GetResponse>,
}

impl Observer {
    /// Returns the current leader on the first call. Later calls wait, through any outage, until the leader or its value
    /// has changed.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn next(&mut self) -> Result<v1::GetResponse, Error> {
        let mut retry = Retry::new(&self.raw, "election", self.name.as_bytes());
        loop {
            self.watch.follow().await?;
            let leader = loop {
                match self.raw.lifetime.unless_closed(self.raw.leader(&self.name)).await {
                    Err(error) if self.raw.is_outage(&error) && self.reported.is_some() => {
                        retry.failed("not current", &error)
                    }
                    leader => break leader?,
                }
                retry.pause().await;
            };
            retry.succeeded("current again");

            if self.reported.as_ref().is_none_or(|reported| reported.kv != leader.kv) {
                self.reported = Some(leader.clone());
                return Ok(leader);
            }
        }
    }
}

/// Whether a candidate's key is still there after these changes, and attached to its lease.
fn keeps(response: &v1::WatchResponse, key: &[u8], lease: u64) -> bool {
    response.events.iter().all(|event| match &event.kv {
        Some(kv) if kv.raw_key() != key => true,
        Some(kv) => event.r#type() == v1::event::Type::Set && kv.lease == lease,
        None => false,
    })
}

/// Whether a waiter can go on waiting after this response, because none of the candidates `ahead` has left.
fn all_stay(ahead: &[v1::KeyValue], response: &v1::WatchResponse) -> bool {
    !response.restart && ahead.iter().all(|kv| keeps(response, kv.raw_key(), kv.lease))
}

impl Lock {
    /// Waits until the earlier candidates have left the queue or leave a slot free, at which point the lock is held.
    ///
    /// # Errors
    /// See [`Error`]. Returns [`Error::LeaseExpired`] if the candidate's lease or key was lost while waiting.
    pub async fn turn(&self) -> Result<(), Error> {
        self.turn_until(None).await
    }

    async fn turn_until(&self, give_up: Option<Instant>) -> Result<(), Error> {
        tokio::select! {
            waited = self.wait_for_turn(give_up) => {
                waited?;
                if self.lease.is_held() {
                    self.is_acquired.store(true, Ordering::Relaxed);
                    return Ok(());
                }
            }
            () = self.lease.lost() => {}
        }
        let why = "the lease expired while waiting for the lock; the cluster may have lost quorum";
        Err(Error::lock_lost(format!("{}: {why}", self.name)))
    }

    async fn wait_for_turn(&self, give_up: Option<Instant>) -> Result<(), Error> {
        let is_over = || give_up.is_some_and(|give_up| give_up <= Instant::now());
        let client = self.lease.raw();
        let mut is_deleted = self.is_deleted.clone();
        if self.was_alone.swap(false, Ordering::Relaxed) && !*is_deleted.borrow() {
            return Ok(());
        }
        loop {
            // Fetch this candidate, and a predecessor for each slot. Unless one of them leaves, it has to wait.
            let newest = v1::ListRequest {
                max_create_revision: self.revision,
                reverse: true,
                limit: 1 + self.slots,
                keys_only: self.slots == 1,
                ..Default::default()
            };
            let (header, line) = match client.candidates(&self.name, newest).await {
                // Keep retrying until the lease is lost.
                Err(error) if client.is_outage(&error) && !is_over() => {
                    sleep(RETRY).await;
                    continue;
                }
                found => found?,
            };
            let is_own = |kv: &v1::KeyValue| {
                kv.create_revision == self.revision && kv.raw_key() == self.key.as_bytes()
            };
            if !line.first().is_some_and(is_own) || *is_deleted.borrow() {
                let why = "removed from the lock queue: the lease was revoked, or the key was deleted or overwritten";
                return Err(Error::lock_lost(format!("{}: {why}", self.name)));
            }
            let ahead = &line[1..];
            let slots = ahead.iter().rev().map(|kv| lock_key::slots(kv.raw_value()));
            if lock_key::holders(slots.chain([self.slots])) == line.len() {
                return Ok(());
            }
            if is_over() {
                return Err(Error::LockHeld(self.name.clone()));
            }

            let mut watch = match ahead {
                [only] => client.watch_key_after(only.raw_key(), revision_of(header)),
                _ => client.watch_span_after(ahead.iter().map(v1::KeyValue::raw_key), revision_of(header)),
            };
            // The node that serves the watch may be hung, so list the candidates again after a timeout.
            let look_again = Instant::now() + self.ttl.min(MAX_SILENCE);
            let look_again = give_up.map_or(look_again, |give_up| give_up.min(look_again));
            loop {
                let next = tokio::select! {
                    next = timeout_at(look_again, watch.next()) => next,
                    _ = is_deleted.wait_for(|is_deleted| *is_deleted) => break,
                };
                match next {
                    Ok(Ok(response)) if all_stay(ahead, &response) => {}
                    Ok(Ok(_)) | Err(_) => break,
                    // Keep retrying until the lease is lost. The next list reflects any changes missed in between.
                    Ok(Err(error)) if client.is_outage(&error) => {
                        sleep(RETRY).await;
                        break;
                    }
                    Ok(Err(error)) => return Err(error),
                }
            }
        }
    }

    /// The lock's lease. No other client can acquire the lock while the lease is valid, unless the key is deleted.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Whether the lock was acquired, its lease is still valid, and no deletion of its key has been observed.
    pub fn is_held(&self) -> bool {
        self.is_acquired.load(Ordering::Relaxed) && self.lease.is_held() && !*self.is_deleted.borrow()
    }

    /// Waits until the lock's lease or key is lost. The holder must then stop the work that the lock protects. This
    /// method is cancel safe.
    pub async fn lost(&self) {
        let mut is_deleted = self.is_deleted.clone();
        tokio::select! {
            () = self.lease.lost() => {}
            _ = is_deleted.wait_for(|is_deleted| *is_deleted) => {}
        }
    }

    /// The key that represents this candidate in the store.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// A fencing token that increases with each holder. A protected resource can reject tokens below the highest it has
    /// seen, unless the lock has several [slots](LockRequest::slots).
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn fence(&self) -> Fence {
        Fence {
            lease: self.lease.id(),
            key: self.key.clone(),
            revision: self.revision,
            is_held: self.is_held(),
        }
    }

    /// Updates the value of the lock's key.
    ///
    /// # Errors
    /// See [`Error`]. Returns [`Error::LeaseExpired`] if the lock is not held.
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let value = candidate_value(owned(value), self.slots)?;
        let client = Client::from(self.lease.raw().clone());
        client.set(&self.key, value).lease(&self.lease).fenced_by(self).await.map(drop)
    }

    /// Releases the lock. Unlike dropping it, this waits for the result, and shows whether the lock was held to the end.
    ///
    /// # Errors
    /// [`Error::LeaseExpired`] if the lock was acquired and then lost, so that the work may have overlapped that of the
    /// next holder. After any other [`Error`], the lock is released when its lease expires.
    pub async fn unlock(self) -> Result<(), Error> {
        let was_held = self.is_held();
        let Self { mut lease, watching, name, is_acquired, .. } = self;
        drop(watching);
        let ended = lease.end().await;

        // The news of a loss may still be on its way, but the revocation then does not find the lock's key.
        let is_lost = !was_held || matches!(ended, Ok(Ended::Earlier | Ended::Now { deleted_keys: 0 }));
        if is_lost && is_acquired.into_inner() {
            return Err(Error::lock_lost(format!("{name}: the lock was lost before its release")));
        }
        ended.map(drop)
    }

    /// Stops renewing the lock without releasing it, so that it stays held until the end of its TTL.
    pub fn abandon(self) {
        self.lease.abandon();
    }
}

#[cfg(test)]
mod tests;
