//! Transactions, their conditions, and the fencing of writes by a lock.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::entry::{owned, revision_of};
use crate::write::Expiry;
use crate::{Client, Entry, Error, Lock, RawClient, v1};
use v1::compare::{Operand, Result as Relation};
use v1::op::Op;
use v1::op_result::Result as OpResult;

impl Client {
    /// Starts a transaction. If all of its conditions hold, it executes its operations; otherwise it executes those
    /// whose name starts with `or_`. Either way it is atomic, and its changes share one revision.
    ///
    /// ```no_run
    /// use lograft_client::key;
    ///
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let result = client.txn().when(key("owner").is_absent()).set("owner", "ann").or_get("owner").await?;
    /// if let Some(owner) = result.get("owner") {
    ///     println!("already taken by {}", owner.text()?);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn txn(&self) -> Txn {
        Txn { raw: self.raw.clone(), request: v1::TxnRequest::default(), fence: None }
    }
}

/// Starts a [`Condition`] on a key.
pub fn key(key: impl AsRef<[u8]>) -> Key {
    Key(owned(key))
}

/// The key of a [`Condition`]; see [`key`].
#[derive(Clone, Debug)]
pub struct Key(Bytes);

/// A condition of a transaction; see [`Txn::when`].
#[derive(Clone, Debug)]
pub struct Condition(pub(crate) v1::Compare);

impl Key {
    /// Holds if the key does not exist.
    pub fn is_absent(self) -> Condition {
        self.has_revision(0)
    }

    /// Holds if the key exists.
    pub fn exists(self) -> Condition {
        self.compare(Relation::Greater, Operand::ModRevision(0))
    }

    /// Holds if the key was last written at this revision; see [`Entry::revision`]. 0 means that it does not exist.
    pub fn has_revision(self, revision: u64) -> Condition {
        self.compare(Relation::Equal, Operand::ModRevision(revision))
    }

    /// Holds if the key has been written this many times since it was created; see [`Entry::version`].
    pub fn has_version(self, version: u64) -> Condition {
        self.compare(Relation::Equal, Operand::Version(version))
    }

    /// Holds if the key exists and has this value.
    pub fn has_value(self, value: impl AsRef<[u8]>) -> Condition {
        self.compare(Relation::Equal, Operand::ValueBytes(owned(value)))
    }

    /// Holds if the key is attached to a [`Lease`](crate::Lease), given by reference or by id.
    pub fn has_lease(self, lease: impl Into<u64>) -> Condition {
        self.compare(Relation::Equal, Operand::Lease(lease.into()))
    }

    fn compare(self, relation: Relation, operand: Operand) -> Condition {
        Condition(v1::Compare {
            key_bytes: self.0,
            result: relation.into(),
            operand: Some(operand),
            ..Default::default()
        })
    }
}

impl From<v1::Compare> for Condition {
    fn from(compare: v1::Compare) -> Self {
        Self(compare)
    }
}

/// A transaction; see [`Client::txn`].
///
/// It may have 128 conditions and 128 operations in each branch, or two fewer if it is fenced. It may change each key
/// only once. A failed condition is not an error: check [`TxnResult::succeeded`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Txn {
    raw: RawClient,
    request: v1::TxnRequest,
    fence: Option<Fence>,
}

impl Txn {
    /// Adds a condition.
    pub fn when(mut self, condition: Condition) -> Self {
        self.request.compare.push(condition.0);
        self
    }

    /// Stores a value if the conditions hold.
    pub fn set(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.then(set(key, value, Expiry::Never))
    }

    /// Stores a value and attaches the key to a [`Lease`](crate::Lease) if the conditions hold.
    pub fn set_with_lease(
        self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        lease: impl Into<u64>,
    ) -> Self {
        self.then(set(key, value, Expiry::Lease(lease.into())))
    }

    /// Stores a value with a [TTL](crate::Set::ttl) if the conditions hold.
    pub fn set_with_ttl(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.then(set(key, value, Expiry::Ttl(ttl)))
    }

    /// Deletes a key if the conditions hold.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.then(delete(key))
    }

    /// Deletes all keys with a prefix if the conditions hold.
    pub fn delete_prefix(self, prefix: impl AsRef<[u8]>) -> Self {
        self.then(Op::DeleteRange(v1::DeleteRangeRequest {
            prefix_bytes: owned(prefix),
            ..Default::default()
        }))
    }

    /// Reads a key if the conditions hold. The read sees the preceding operations.
    pub fn get(self, key: impl AsRef<[u8]>) -> Self {
        self.then(get(key))
    }

    /// Stores a value if a condition fails.
    pub fn or_set(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.otherwise(set(key, value, Expiry::Never))
    }

    /// Stores a value with a [TTL](crate::Set::ttl) if a condition fails.
    pub fn or_set_with_ttl(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.otherwise(set(key, value, Expiry::Ttl(ttl)))
    }

    /// Deletes a key if a condition fails.
    pub fn or_delete(self, key: impl AsRef<[u8]>) -> Self {
        self.otherwise(delete(key))
    }

    /// Reads a key if a condition fails.
    pub fn or_get(self, key: impl AsRef<[u8]>) -> Self {
        self.otherwise(get(key))
    }

    /// Executes neither branch unless the lock is held; see [`Set::fenced_by`](crate::Set::fenced_by).
    pub fn fenced_by(self, lock: &Lock) -> Self {
        Self { fence: Some(lock.fence()), ..self }
    }

    fn then(mut self, operation: Op) -> Self {
        self.request.success.push(v1::Op { op: Some(operation) });
        self
    }

    fn otherwise(mut self, operation: Op) -> Self {
        self.request.failure.push(v1::Op { op: Some(operation) });
        self
    }
}

fn set(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, expiry: Expiry) -> Op {
    Op::Set(expiry.request(owned(key), owned(value)))
}

fn delete(key: impl AsRef<[u8]>) -> Op {
    Op::Delete(v1::DeleteRequest { key_bytes: owned(key), ..Default::default() })
}

fn get(key: impl AsRef<[u8]>) -> Op {
    Op::Get(v1::GetRequest { key_bytes: owned(key), ..Default::default() })
}

impl IntoFuture for Txn {
    type Output = Result<TxnResult, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        async move {
            let v1::TxnResponse { header, succeeded, results } =
                Fence::execute(self.fence.as_ref(), &self.raw, self.request).await?;
            let entries = results.into_iter().filter_map(|result| {
                let Some(OpResult::Get(found)) = result.result else { return None };
                found.kv.map(Entry::from)
            });
            Ok(TxnResult { succeeded, revision: revision_of(header), entries: entries.collect() })
        }
        .boxed()
    }
}

/// The result of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResult {
    succeeded: bool,
    revision: u64,
    entries: Vec<Entry>,
}

impl TxnResult {
    /// Whether all conditions held.
    pub const fn succeeded(&self) -> bool {
        self.succeeded
    }

    /// The revision of the transaction's changes, or the store's revision if it changed nothing.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// The first entry that the transaction read for a key; `None` if it did not read the key, or found none.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.key() == key.as_ref())
    }

    /// The entries that the transaction read, in the order of its operations.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }
}

/// The lease and the key of a lock, which must both exist when a fenced write is applied.
#[derive(Clone, Debug)]
pub(crate) struct Fence {
    pub(crate) lease: u64,
    pub(crate) key: String,
    /// The revision at which the key was created.
    pub(crate) revision: u64,
    /// Whether the holder knew of no loss when it built the write. If it did, the write is not even sent.
    pub(crate) is_held: bool,
}

impl Fence {
    /// Executes a transaction, inside the fence if there is one.
    ///
    /// Checking the lease alone is not enough: if the lock's key is deleted, the next holder starts before this one
    /// revokes its lease.
    pub(crate) async fn execute(
        fence: Option<&Self>,
        raw: &RawClient,
        txn: v1::TxnRequest,
    ) -> Result<v1::TxnResponse, Error> {
        let Some(Self { lease, key: lock_key, revision, is_held }) = fence else { return raw.txn(txn).await };
        if !is_held {
            return Err(Error::lock_lost(format!("not applied: the lock with key {lock_key:?} is not held")));
        }
        let is_same_key = key(lock_key).compare(Relation::Equal, Operand::CreateRevision(*revision));
        let fenced = v1::TxnRequest {
            compare: vec![key(lock_key).has_lease(*lease).0, is_same_key.0],
            success: vec![v1::Op { op: Some(Op::Txn(txn)) }],
            if_lease: Some(*lease),
            ..Default::default()
        };
        let mut outer = raw.txn(fenced).await?;
        match outer.results.pop().and_then(|result| result.result) {
            Some(OpResult::Txn(inner)) => Ok(v1::TxnResponse { header: outer.header, ..inner }),
            _ => Err(Error::lock_lost(format!(
                "not applied: the lock was lost: its key {lock_key:?} was deleted or overwritten"
            ))),
        }
    }
}
