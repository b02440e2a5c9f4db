//! Writes of one key, and deletion of a prefix.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::sleep;

use crate::entry::{owned, revision_of};
use crate::txn::{Fence, key};
use crate::{Client, Entry, Error, Lock, RawClient, v1};
use v1::op::Op;
use v1::op_result::Result as OpResult;

/// The initial and the maximum bound of the random pause before [`Client::update`] retries after a conflict.
const CONFLICT_BACKOFF: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(500));

impl Client {
    /// Stores a value, and returns the revision of the write once it is durable on a majority of the nodes.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let revision = client.set("app/limit", "10").await?;
    /// client.set("app/limit", "20").if_revision(revision).await?;
    /// client.set("app/banner", "back soon").ttl(std::time::Duration::from_secs(600)).await?;
    /// # Ok(()) }
    /// ```
    pub fn set(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Set {
        Set { write: self.write(key), value: owned(value), expiry: Expiry::Never }
    }

    /// Returns a client on the same connections whose writes have a message of up to 1,024 bytes. The
    /// [history](Self::history) and the audit log show it.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// client.with_message("raise the limit for the sale").set("app/limit", "20").await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_message(&self, message: &str) -> Self {
        let mut client = self.clone();
        client.raw = self.raw.with_message(message);
        client
    }

    /// Like [`Self::set`], with the JSON of `value`, which [`Entry::json`] reads back.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// client.set_json("app/ports", &[80, 443])?.if_absent().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Decode`] if the value has no JSON form.
    pub fn set_json(
        &self,
        key: impl AsRef<[u8]>,
        value: &(impl serde::Serialize + ?Sized),
    ) -> Result<Set, Error> {
        let json = serde_json::to_vec(value)
            .map_err(|error| Error::Decode(format!("the value has no JSON form: {error}")))?;
        Ok(self.set(key, json))
    }

    /// Deletes a key, and returns whether it existed.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Delete {
        Delete { write: self.write(key) }
    }

    /// Deletes all keys with a prefix in one revision, and returns their number.
    ///
    /// # Errors
    /// See [`Error`]. Nothing is deleted if the prefix is empty.
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<u64, Error> {
        let request = v1::DeleteRangeRequest { prefix_bytes: owned(prefix), ..Default::default() };
        Ok(self.raw.delete_range(request).await?.deleted)
    }

    /// Replaces a key's value with one computed from its current entry, and returns the revision of the write. If
    /// another client changes the key in between, `change` is called again, as often as needed. The key keeps its
    /// lease.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// client.update("log", |old| [old.map_or(&[][..], |old| old.value()), b"one more line\n"].concat()).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`Error`]. The write is applied at most once.
    pub async fn update<V: AsRef<[u8]>>(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<&Entry>) -> V,
    ) -> Result<u64, Error> {
        self.try_update(key, |old| Ok(change(old))).await
    }

    /// Like [`Self::update`], but stops without writing if `change` fails.
    ///
    /// ```no_run
    /// # use lograft_client::Error;
    /// # async fn example(client: lograft_client::Client) -> Result<(), Error> {
    /// client.try_update("hits", |old| {
    ///     let hits: u64 = old.map_or(Ok(0), |old| old.json())?;
    ///     Ok::<_, Error>((hits + 1).to_string())
    /// }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns the error of `change`, or an [`Error`].
    pub async fn try_update<V: AsRef<[u8]>, E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<&Entry>) -> Result<V, E>,
    ) -> Result<u64, E> {
        self.try_update_async(key, |old| std::future::ready(change(old.as_ref()).map(owned))).await
    }

    /// Like [`Self::try_update`], for a `change` that is asynchronous.
    ///
    /// # Errors
    /// Returns the error of `change`, or an [`Error`].
    pub async fn try_update_async<V: AsRef<[u8]>, E: From<Error>, F: Future<Output = Result<V, E>>>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<Entry>) -> F,
    ) -> Result<u64, E> {
        self.try_update_with_ttl_async(key, None, change).await
    }

    /// Like [`Self::try_update`], but gives the key a TTL if it creates it. An existing key keeps its own, so a counter
    /// expires at the end of its window however often it is updated.
    ///
    /// ```no_run
    /// # use lograft_client::Error;
    /// # async fn example(client: lograft_client::Client) -> Result<(), Error> {
    /// client.try_update_with_ttl("requests/ann", std::time::Duration::from_secs(60), |old| {
    ///     let requests: u64 = old.map_or(Ok(0), |old| old.json())?;
    ///     Ok::<_, Error>((requests + 1).to_string())
    /// }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns the error of `change`, or an [`Error`].
    pub async fn try_update_with_ttl<V: AsRef<[u8]>, E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        ttl: Duration,
        mut change: impl FnMut(Option<&Entry>) -> Result<V, E>,
    ) -> Result<u64, E> {
        let change = |old: Option<Entry>| std::future::ready(change(old.as_ref()).map(owned));
        self.try_update_with_ttl_async(key, Some(ttl), change).await
    }

    /// Like [`Self::try_update_with_ttl`], for a `change` that is asynchronous.
    ///
    /// # Errors
    /// Returns the error of `change`, or an [`Error`].
    pub async fn try_update_with_ttl_async<
        V: AsRef<[u8]>,
        E: From<Error>,
        F: Future<Output = Result<V, E>>,
    >(
        &self,
        key: impl AsRef<[u8]>,
        ttl: Option<Duration>,
        mut change: impl FnMut(Option<Entry>) -> F,
    ) -> Result<u64, E> {
        let key = owned(key);
        let mut backoff = CONFLICT_BACKOFF.0;
        loop {
            let old = self.get(&key).await?;
            let set = self.set(&key, change(old.clone()).await?);
            let set = match old {
                Some(old) if old.lease().is_some() => set.if_revision(old.revision()).keep_lease(),
                Some(old) => set.if_revision(old.revision()),
                None => Set { expiry: ttl.map_or(Expiry::Never, Expiry::Ttl), ..set.if_absent() },
            };
            match set.await {
                Err(Error::ConditionFailed { .. }) => {}
                written => return Ok(written?),
            }
            sleep(backoff.mul_f64(rand::random())).await;
            backoff = (2 * backoff).min(CONFLICT_BACKOFF.1);
        }
    }

    fn write(&self, key: impl AsRef<[u8]>) -> Write {
        Write { raw: self.raw.clone(), key: owned(key), if_revision: None, if_value: None, fence: None }
    }
}

/// The key and the conditions of a write.
#[derive(Debug)]
struct Write {
    raw: RawClient,
    key: Bytes,
    if_revision: Option<u64>,
    if_value: Option<Bytes>,
    fence: Option<Fence>,
}

impl Write {
    /// Whether the conditions are more than a Set or Delete request can express.
    const fn needs_txn(&self) -> bool {
        self.if_value.is_some() || self.fence.is_some()
    }

    /// Executes an operation in a transaction with the conditions. Returns the revision and the operation's result.
    async fn in_txn(&self, operation: Op) -> Result<(u64, Option<OpResult>), Error> {
        let revision = self.if_revision.map(|revision| key(&self.key).has_revision(revision));
        let value = self.if_value.as_ref().map(|value| key(&self.key).has_value(value));
        let compare: Vec<_> = revision.into_iter().chain(value).map(|condition| condition.0).collect();
        // A write without conditions must not need the permission to read its key.
        let get = v1::GetRequest { key_bytes: self.key.clone(), ..Default::default() };
        let failure = compare.first().map(|_| v1::Op { op: Some(Op::Get(get)) }).into_iter().collect();
        let txn = v1::TxnRequest {
            compare,
            success: vec![v1::Op { op: Some(operation) }],
            failure,
            ..Default::default()
        };
        let mut response = Fence::execute(self.fence.as_ref(), &self.raw, txn).await?;
        match response.results.pop().and_then(|result| result.result) {
            Some(OpResult::Get(found)) => {
                Err(self.condition_failed(found.kv.map_or(0, |pair| pair.mod_revision)))
            }
            result => Ok((revision_of(response.header), result)),
        }
    }

    fn condition_failed(&self, found: u64) -> Error {
        let state = match self.if_revision {
            _ if found == 0 => "does not exist".to_owned(),
            Some(expected) if expected != found => format!("has revision {found}"),
            Some(_) | None => "has another value".to_owned(),
        };
        let message =
            format!("not applied: the condition failed: key \"{}\" {state}", self.key.escape_ascii());
        Error::ConditionFailed { found, message }
    }
}

/// When a key is deleted automatically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    Never,
    Unchanged,
    Lease(u64),
    Ttl(Duration),
}

impl Expiry {
    /// Returns an unconditional Set with this expiry.
    pub(crate) fn request(self, key_bytes: Bytes, value_bytes: Bytes) -> v1::SetRequest {
        let mut set = v1::SetRequest { key_bytes, value_bytes, ..Default::default() };
        match self {
            Self::Never => {}
            Self::Unchanged => set.keep_lease = true,
            Self::Lease(lease) => set.lease = lease,
            Self::Ttl(ttl) => set.ttl_ms = Some(ttl.as_millis().try_into().unwrap_or(u64::MAX)),
        }
        set
    }
}

/// A write of one key; see [`Client::set`]. If a condition does not hold, it fails with [`Error::ConditionFailed`].
///
/// A write detaches the key from its lease, unless it has [`Self::lease`], [`Self::ttl`] or [`Self::keep_lease`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Set {
    write: Write,
    value: Bytes,
    expiry: Expiry,
}

impl Set {
    /// Writes only if the key was last written at this revision; see [`Entry::revision`].
    pub const fn if_revision(mut self, revision: u64) -> Self {
        self.write.if_revision = Some(revision);
        self
    }

    /// Writes only if the key does not exist.
    pub const fn if_absent(self) -> Self {
        self.if_revision(0)
    }

    /// Writes only if the key exists and has this value.
    pub fn if_value(mut self, value: impl AsRef<[u8]>) -> Self {
        self.write.if_value = Some(owned(value));
        self
    }

    /// Writes only while the lock is held, however long the request is delayed. Otherwise the write fails with
    /// [`Error::LeaseExpired`].
    pub fn fenced_by(mut self, lock: &Lock) -> Self {
        self.write.fence = Some(lock.fence());
        self
    }

    /// Attaches the key to a [`Lease`](crate::Lease), given by reference or by id. The key is deleted when it ends.
    pub fn lease(self, lease: impl Into<u64>) -> Self {
        Self { expiry: Expiry::Lease(lease.into()), ..self }
    }

    /// Deletes the key after this time. A later write replaces or removes the TTL, unless it has [`Self::keep_lease`].
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { expiry: Expiry::Ttl(ttl), ..self }
    }

    /// Leaves the key attached to its current lease. The key must exist.
    pub fn keep_lease(self) -> Self {
        Self { expiry: Expiry::Unchanged, ..self }
    }

    async fn send(self) -> Result<u64, Error> {
        let Self { write, value, expiry } = self;
        let request = expiry.request(write.key.clone(), value);
        if write.needs_txn() {
            return Ok(write.in_txn(Op::Set(request)).await?.0);
        }
        Ok(revision_of(
            write.raw.set(v1::SetRequest { if_mod_revision: write.if_revision, ..request }).await?.header,
        ))
    }
}

impl IntoFuture for Set {
    type Output = Result<u64, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.send().boxed()
    }
}

/// A deletion of one key; see [`Client::delete`]. If a condition does not hold, it fails with
/// [`Error::ConditionFailed`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Delete {
    write: Write,
}

impl Delete {
    /// Deletes only if the key was last written at this revision; see [`Entry::revision`].
    pub const fn if_revision(mut self, revision: u64) -> Self {
        self.write.if_revision = Some(revision);
        self
    }

    /// Deletes only if the key exists and has this value.
    pub fn if_value(mut self, value: impl AsRef<[u8]>) -> Self {
        self.write.if_value = Some(owned(value));
        self
    }

    /// Deletes only while the lock is held; see [`Set::fenced_by`].
    pub fn fenced_by(mut self, lock: &Lock) -> Self {
        self.write.fence = Some(lock.fence());
        self
    }

    async fn send(self) -> Result<bool, Error> {
        let Self { write } = self;
        let request = v1::DeleteRequest { key_bytes: write.key.clone(), ..Default::default() };
        if write.needs_txn() {
            let (_, result) = write.in_txn(Op::Delete(request)).await?;
            return Ok(matches!(result, Some(OpResult::Delete(response)) if response.deleted > 0));
        }
        Ok(write
            .raw
            .delete(v1::DeleteRequest { if_mod_revision: write.if_revision, ..request })
            .await?
            .deleted
            > 0)
    }
}

impl IntoFuture for Delete {
    type Output = Result<bool, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.send().boxed()
    }
}
