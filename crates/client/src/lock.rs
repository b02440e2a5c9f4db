//! Locks and elections: who has the oldest key below a name has the lock, or leads.
//!
//! Every candidate has a key of its own, attached to its lease. It waits for the key before its own to go, and for no
//! other. So the order is fair, and a release wakes one candidate.
//!
//! The key of a candidate is below the name and a slash, and is named after its lease. Other keys there are passed over, and so
//! is a key that was set without its lease: its candidate is out.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::lease::Keeper;
use super::{Client, Error, Lease, v1};
use v1::list_request::Sort;

/// How long to wait after a watch of a lock's own key has failed.
const RETRY: Duration = Duration::from_millis(100);

/// Holders and waiters look for themselves after so much silence, or after their time to live if that is shorter: the node
/// of their watch may hang.
const MAX_SILENCE: Duration = Duration::from_secs(5);

/// A lock, or a leadership: a lock whose key has a value that everybody can read. It is released when this is dropped and
/// its lease has ended, or at once with [`Self::unlock`].
///
/// Whoever may delete or set its key can take it away, and also a place in line. Then its lease is revoked, too, so that
/// `if_lease` refuses late writes. To be sure that they are refused before the next one has the lock, revoke the lease
/// instead.
#[derive(Debug)]
pub struct Lock {
    lease: Lease,
    name: String,
    key: String,
    revision: u64,
    ttl: Duration,
    /// Whether somebody has deleted its key, or taken it from its lease.
    is_deleted: watch::Receiver<bool>,
    watching: Keeper,
}

impl Client {
    /// Waits for a lock with this name. The time to live says how long others have to wait if its holder dies.
    ///
    /// # Errors
    /// As for [`Self::queue`] and [`Lock::turn`].
    pub async fn lock(&self, name: &str, ttl: Duration) -> Result<Lock, Error> {
        self.campaign(name, Bytes::new(), ttl).await
    }

    /// Waits until this candidate leads under a name, and tells everybody this value.
    ///
    /// # Errors
    /// As for [`Self::lock`].
    pub async fn campaign(&self, name: &str, value: Bytes, ttl: Duration) -> Result<Lock, Error> {
        let lock = self.queue(name, value, ttl).await?;
        match lock.turn().await {
            Ok(()) => Ok(lock),
            Err(error) => {
                // If that fails, it ends by itself.
                let _ = lock.unlock().await;
                Err(error)
            }
        }
    }

    /// Gets in line for a lock or a leadership. It is nobody's before [`Lock::turn`] returns.
    ///
    /// # Errors
    /// See [`Error`]. Then nothing is left of it, unless no node could be reached any more.
    pub async fn queue(&self, name: &str, value: Bytes, ttl: Duration) -> Result<Lock, Error> {
        if name.is_empty() {
            return Err(Error::Invalid("a lock needs a name".into()));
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
                // If that fails, it ends by itself.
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
            // A key that may still be there keeps the next one waiting while this holder stops its work.
            if taken.is_ok() {
                // In a task that outlives the lock, which its holder drops now. If that fails, the lease ends by itself.
                tokio::spawn(async move { drop(client.revoke_drawn(id).await) });
            }
            deleted_tx.send_replace(true);
        }));
        Ok(Lock { lease, name: name.to_owned(), key, revision, ttl, is_deleted, watching })
    }

    /// Waits until a key that was created at this revision is gone, or attached to this lease no more. Looks for itself after
    /// so much silence: the node of the watch may hang.
    ///
    /// # Errors
    /// The key may not be read any more, so its holder would never hear that another one has the lock.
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
                // A watch that starts over does not say what was deleted before.
                Ok(Ok(_)) | Err(_) => {}
                // Its lease says how long to rely on it without a node.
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

    /// Who leads under a name: the key and the value of the oldest candidate.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn leader(&self, name: &str) -> Result<v1::GetResponse, Error> {
        let (header, line) =
            self.candidates(name, v1::ListRequest { limit: 1, ..Default::default() }).await?;
        Ok(v1::GetResponse { header, kv: line.into_iter().next() })
    }

    /// The first candidates in line: as many as the limit says, in the order that the request asks for.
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
            // Other keys are below the name, too: pass over as many as a response can have. A transaction may have created
            // several keys at once, of which only some are in this page.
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
    /// Waits until everybody is gone who was in line before.
    ///
    /// # Errors
    /// See [`Error`]. [`Error::Failed`] if its place in line was lost meanwhile, with its lease or with its key.
    pub async fn turn(&self) -> Result<(), Error> {
        tokio::select! {
            waited = self.wait_for_turn() => waited?,
            () = self.lease.lost() => {}
        }
        if self.lease.is_held() {
            return Ok(());
        }
        let why = "the lease was lost before its turn came: was a majority of the cluster down?";
        Err(Error::Failed(format!("{}: {why}", self.name).into()))
    }

    async fn wait_for_turn(&self) -> Result<(), Error> {
        let client = self.lease.client();
        let mut is_deleted = self.is_deleted.clone();
        loop {
            // The newest first: this one, and the one before it.
            let last_two = v1::ListRequest {
                max_create_revision: self.revision,
                reverse: true,
                limit: 2,
                keys_only: true,
                ..Default::default()
            };
            let (header, line) = match client.candidates(&self.name, last_two).await {
                // The lease says how long to wait for a node.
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
                let why = "its place in line is gone: its lease was revoked, or its key deleted or set by somebody else";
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
            // Its node may hang: then this looks for itself.
            let look_again = Instant::now() + self.ttl.min(MAX_SILENCE);
            loop {
                let next = tokio::select! {
                    next = timeout_at(look_again, watch.next()) => next,
                    _ = is_deleted.wait_for(|is_deleted| *is_deleted) => break,
                };
                match next {
                    Ok(Ok(response)) if !response.restart && keeps(&response, before.lease) => {}
                    Ok(Ok(_)) | Err(_) => break,
                    // The lease says how long to wait for a node. What has changed until then is in the list.
                    Ok(Err(error)) if error.is_transient() => {
                        sleep(RETRY).await;
                        break;
                    }
                    Ok(Err(error)) => return Err(error),
                }
            }
        }
    }

    /// Its lease. Nobody else has the lock before that has ended, unless somebody deletes its key.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Whether it is still this one's, as far as is known here.
    pub fn is_held(&self) -> bool {
        self.lease.is_held() && !*self.is_deleted.borrow()
    }

    /// Waits until it is lost, with its lease or with its key. Its holder must end what it does under the lock.
    pub async fn lost(&self) {
        let mut is_deleted = self.is_deleted.clone();
        tokio::select! {
            () = self.lease.lost() => {}
            _ = is_deleted.wait_for(|is_deleted| *is_deleted) => {}
        }
    }

    /// The key that stands for it.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// A number that rises with each holder. What the lock protects can refuse a holder with a lower one than it has seen.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Changes the value that stands under its key.
    ///
    /// # Errors
    /// See [`Error`]. [`Error::Failed`] if the lease has ended.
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

    /// Lets the next one have it.
    ///
    /// # Errors
    /// See [`Error`]. The lock is then released when its time is over.
    pub async fn unlock(self) -> Result<(), Error> {
        let Self { lease, watching, .. } = self;
        drop(watching);
        lease.revoke().await
    }
}
