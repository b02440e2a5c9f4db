//! Locks and elections: the candidate with the oldest key under a name holds the lock, or is the leader.
//!
//! Each candidate creates its own key, attached to its lease, and waits only for its predecessor's key to be deleted.
//! The lock is therefore fair, and a release wakes only one candidate.
//!
//! A candidate's key is the name, a slash and the lease id. Other keys with that prefix are ignored. A key that was
//! overwritten without its lease is ignored too, which removes its candidate from the queue.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::lease::Keeper;
use super::{Client, Error, Lease, v1};
use v1::list_request::Sort;

/// The delay before retrying a failed watch or read of a lock's keys.
const RETRY: Duration = Duration::from_millis(100);

/// Holders and waiters reread their keys if a watch is silent for this long, or for their TTL if that is shorter,
/// because the node that serves the watch may be hung.
const MAX_SILENCE: Duration = Duration::from_secs(5);

/// A lock or a leadership. A leadership is a lock whose key holds a value that other clients can read. The lock is
/// released immediately by [`Self::unlock`], or when its lease expires after this handle is dropped.
///
/// Any client with write permission on the key can break the lock, or remove a waiter, by deleting or overwriting the
/// key. The holder then revokes its lease, so that `if_lease` rejects its late writes. To guarantee that they are
/// rejected before the next candidate acquires the lock, revoke the lease instead of deleting the key.
#[derive(Debug)]
pub struct Lock {
    lease: Lease,
    name: String,
    key: String,
    revision: u64,
    ttl: Duration,
    /// Whether the lock's key was deleted or detached from its lease.
    is_deleted: watch::Receiver<bool>,
    watching: Keeper,
}

impl Client {
    /// Acquires the lock `name`, waiting if necessary. `ttl` is how long other clients must wait if the holder crashes.
    ///
    /// # Errors
    /// As for [`Self::queue`] and [`Lock::turn`].
    pub async fn lock(&self, name: &str, ttl: Duration) -> Result<Lock, Error> {
        self.campaign(name, Bytes::new(), ttl).await
    }

    /// Waits until this candidate is elected leader under `name`. Other clients can read `value` with [`Self::leader`].
    ///
    /// # Errors
    /// As for [`Self::lock`].
    pub async fn campaign(&self, name: &str, value: Bytes, ttl: Duration) -> Result<Lock, Error> {
        let lock = self.queue(name, value, ttl).await?;
        match lock.turn().await {
            Ok(()) => Ok(lock),
            Err(error) => {
                // If unlocking fails, the lease expires on its own.
                let _ = lock.unlock().await;
                Err(error)
            }
        }
    }

    /// Joins the queue for a lock or leadership. The lock is not held until [`Lock::turn`] returns.
    ///
    /// # Errors
    /// See [`Error`]. On failure, the lease and key are removed, unless no node is reachable.
    pub async fn queue(&self, name: &str, value: Bytes, ttl: Duration) -> Result<Lock, Error> {
        if name.is_empty() {
            return Err(Error::Invalid("a lock needs a name, but the given name is empty".into()));
        }
        let lease = self.lease_for(name, ttl).await?;
        let key = candidate_key(name, lease.id());
        let set = v1::SetRequest {
            key: key.clone(),
            value_bytes: value,
            lease: lease.id(),
            if_mod_revision: Some(0),
            ..Default::default()
        };
        let revision = match self.set(set).await {
            Ok(set) => set.header.map_or(0, |header| header.revision),
            Err(error) => {
                // If revoking fails, the lease expires on its own.
                let _ = lease.revoke().await;
                return Err(error);
            }
        };
        let (deleted_tx, is_deleted) = watch::channel(false);
        let (client, its_key, id) = (self.keeper(), key.clone(), lease.id());
        let keep_alives = lease.keep_alives();
        let watching = Keeper(tokio::spawn(async move {
            let taken = client.wait_until_taken(&its_key, revision, id, ttl.min(MAX_SILENCE)).await;
            keep_alives.abort();
            // On error the key may still exist. Leave the lease to expire, so that the holder has time to stop its
            // work.
            if taken.is_ok() {
                // Revoke in a separate task, because the holder is about to drop the lock. On failure, the lease
                // expires.
                tokio::spawn(async move { drop(client.revoke_drawn(id).await) });
            }
            deleted_tx.send_replace(true);
        }));
        Ok(Lock { lease, name: name.to_owned(), key, revision, ttl, is_deleted, watching })
    }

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
        let watch_after = |known: u64| {
            self.watch(v1::WatchRequest {
                key: key.to_owned(),
                from_revision: known + 1,
                position: known.to_string(),
                ..Default::default()
            })
        };
        let mut watch = watch_after(created);
        loop {
            match timeout(silence, watch.next()).await {
                Ok(Ok(response)) if !response.restart => {
                    if !keeps(&response, lease) {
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
                    Err(denied @ Error::Denied(_)) => return Err(denied),
                    Err(_) => sleep(RETRY).await,
                }
            };
            if found.kv.is_none_or(|kv| kv.create_revision != created || kv.lease != lease) {
                return Ok(());
            }
            watch = watch_after(found.header.map_or(created, |header| header.revision));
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

    /// Returns up to `request.limit` candidates, in queue order or, with `request.reverse`, newest first.
    async fn candidates(
        &self,
        name: &str,
        request: v1::ListRequest,
    ) -> Result<(Option<v1::Header>, Vec<v1::KeyValue>), Error> {
        let wanted = request.limit as usize;
        let mut request =
            v1::ListRequest { prefix: format!("{name}/"), sort: Sort::CreateRevision.into(), ..request };
        let (mut header, mut line) = (None, Vec::new());
        loop {
            let found = self.list(request.clone()).await?;
            header = header.or(found.header);
            let ends = [found.kvs.first(), found.kvs.last()].map(|kv| kv.map_or(0, |kv| kv.create_revision));
            let is_candidate = |kv: &v1::KeyValue| kv.raw_key() == candidate_key(name, kv.lease).as_bytes();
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

/// The key of a candidate with this lease.
fn candidate_key(name: &str, lease: u64) -> String {
    format!("{name}/{lease:016x}")
}

/// Whether a candidate's key is still there after these changes, and attached to its lease.
fn keeps(response: &v1::WatchResponse, lease: u64) -> bool {
    response.events.iter().all(|event| {
        event.r#type() == v1::event::Type::Set && event.kv.as_ref().is_some_and(|kv| kv.lease == lease)
    })
}

impl Lock {
    /// Waits until all earlier candidates have left the queue, at which point the lock is held.
    ///
    /// # Errors
    /// See [`Error`]. Returns [`Error::Failed`] if the candidate's lease or key was lost while waiting.
    pub async fn turn(&self) -> Result<(), Error> {
        tokio::select! {
            waited = self.wait_for_turn() => waited?,
            () = self.lease.lost() => {}
        }
        if self.lease.is_held() {
            return Ok(());
        }
        let why = "the lease expired while waiting for the lock; the cluster may have lost quorum";
        Err(Error::Failed(format!("{}: {why}", self.name).into()))
    }

    async fn wait_for_turn(&self) -> Result<(), Error> {
        let client = self.lease.client();
        let mut is_deleted = self.is_deleted.clone();
        loop {
            // Fetch the newest two candidates up to our revision: this candidate and its predecessor.
            let last_two = v1::ListRequest {
                max_create_revision: self.revision,
                reverse: true,
                limit: 2,
                keys_only: true,
                ..Default::default()
            };
            let (header, line) = match client.candidates(&self.name, last_two).await {
                // Keep retrying until the lease is lost.
                Err(error) if error.is_transient() => {
                    sleep(RETRY).await;
                    continue;
                }
                found => found?,
            };
            let is_own = |kv: &v1::KeyValue| {
                kv.create_revision == self.revision && kv.raw_key() == self.key.as_bytes()
            };
            let mut line = line.iter();
            if !line.next().is_some_and(is_own) || *is_deleted.borrow() {
                let why = "removed from the lock queue: the lease was revoked, or the key was deleted or overwritten";
                return Err(Error::Failed(format!("{}: {why}", self.name).into()));
            }
            let Some(before) = line.next() else { return Ok(()) };
            let known = header.map_or(0, |header| header.revision);
            let mut watch = client.watch(v1::WatchRequest {
                key: before.key.clone(),
                key_bytes: before.key_bytes.clone(),
                from_revision: known + 1,
                position: known.to_string(),
                ..Default::default()
            });
            // The node that serves the watch may be hung, so list the candidates again after a timeout.
            let look_again = Instant::now() + self.ttl.min(MAX_SILENCE);
            loop {
                let next = tokio::select! {
                    next = timeout_at(look_again, watch.next()) => next,
                    _ = is_deleted.wait_for(|is_deleted| *is_deleted) => break,
                };
                match next {
                    Ok(Ok(response)) if !response.restart && keeps(&response, before.lease) => {}
                    Ok(Ok(_)) | Err(_) => break,
                    // Keep retrying until the lease is lost. The next list reflects any changes missed in between.
                    Ok(Err(error)) if error.is_transient() => {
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

    /// Whether the lease is still valid and no deletion of the lock's key has been observed.
    pub fn is_held(&self) -> bool {
        self.lease.is_held() && !*self.is_deleted.borrow()
    }

    /// Waits until the lock's lease or key is lost. The holder must then stop the work that the lock protects.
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
    /// seen.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Updates the value of the lock's key.
    ///
    /// # Errors
    /// See [`Error`]. Returns [`Error::Failed`] if the lease has expired.
    pub async fn proclaim(&self, value: Bytes) -> Result<(), Error> {
        let set = v1::SetRequest {
            key: self.key.clone(),
            value_bytes: value,
            keep_lease: true,
            if_lease: Some(self.lease.id()),
            ..Default::default()
        };
        self.lease.client().set(set).await.map(drop)
    }

    /// Releases the lock by revoking its lease.
    ///
    /// # Errors
    /// See [`Error`]. On failure, the lock is released when its lease expires.
    pub async fn unlock(self) -> Result<(), Error> {
        let Self { lease, watching, .. } = self;
        drop(watching);
        lease.revoke().await
    }
}
