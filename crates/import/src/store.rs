//! The planner's access to a cluster, in the messages of the gRPC API.

use std::fmt::Display;

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use lograft_proto::v1;
use lograft_types::level::{BASE, Feature};
use lograft_types::{Reason, ValueType};

use crate::schemas;

/// The methods of the API that a job calls. A client sends them, and a node executes them for the caller of a request.
pub trait Store: Sync {
    /// The error of a request, which is also that of a whole job.
    type Error: StoreError;

    /// `Kv.Get`.
    fn get(&self, request: v1::GetRequest) -> BoxFuture<'_, Result<v1::GetResponse, Self::Error>>;
    /// `Kv.List`. It may refuse to list much, with [`Reason::RequestTooLarge`].
    fn list(&self, request: v1::ListRequest) -> BoxFuture<'_, Result<v1::ListResponse, Self::Error>>;
    /// `Kv.Txn`.
    fn txn(&self, request: v1::TxnRequest) -> BoxFuture<'_, Result<v1::TxnResponse, Self::Error>>;
    /// `Kv.Apply`.
    fn apply(&self, request: v1::ApplyRequest) -> BoxFuture<'_, Result<v1::ApplyResponse, Self::Error>>;
    /// `Kv.Schemas`.
    fn schemas(&self, request: v1::SchemasRequest)
    -> BoxFuture<'_, Result<v1::SchemasResponse, Self::Error>>;
    /// `Lease.ListTtls`.
    fn list_ttls(
        &self,
        request: v1::ListTtlsRequest,
    ) -> BoxFuture<'_, Result<v1::ListTtlsResponse, Self::Error>>;
    /// `Lease.KeyTtl`.
    fn key_ttl(&self, request: v1::KeyTtlRequest) -> BoxFuture<'_, Result<v1::KeyTtlResponse, Self::Error>>;
    /// `Auth.WhoAmI`.
    fn who_am_i(&self) -> BoxFuture<'_, Result<v1::WhoAmIResponse, Self::Error>>;
    /// The field `irreversible` of `History.Status`.
    fn is_irreversible(&self, request: v1::HistoryStatusRequest) -> BoxFuture<'_, Result<bool, Self::Error>>;
}

/// The error of a [`Store`].
pub trait StoreError: Display + Send + Sync + Sized + 'static {
    /// Creates an error of the planner. Nothing was written, unless the reason is [`Reason::PartiallyApplied`].
    fn with_reason(reason: Reason, message: String) -> Self;

    /// The reason, if a node has given one.
    fn reason(&self) -> Option<Reason>;

    /// Whether a write may have been applied nevertheless.
    fn is_uncertain(&self) -> bool;
}

/// The error for a job that cannot succeed as it is.
pub(crate) fn invalid<E: StoreError>(message: impl Into<String>) -> E {
    E::with_reason(Reason::InvalidRequest, message.into())
}

/// What decides how the keys of a job are stored.
#[derive(Debug, Default)]
pub struct Cluster {
    /// The schemas that apply to any key of the job's prefix.
    pub(crate) schemas: Vec<v1::Schema>,
    /// Whether keys can have types, and schemas are in the history.
    pub(crate) has_types: bool,
}

impl Cluster {
    /// Takes one round trip, except during an upgrade.
    pub(crate) async fn read<S: Store>(store: &S, prefix: &[u8]) -> Result<Self, S::Error> {
        let needed = u64::from(Feature::ValueTypes.level());
        let (schemas, mut node) = try_join(schemas::applying_to(store, prefix), store.who_am_i()).await?;
        // The level comes from the node's local state, which the linearizable read has now brought up to date. A node of
        // 0.7 reports none.
        if (u64::from(BASE)..needed).contains(&node.feature_level) {
            node = store.who_am_i().await?;
        }
        Ok(Self { schemas, has_types: node.feature_level >= needed })
    }
}

/// A key in the store.
#[derive(Clone, Debug)]
pub struct Stored {
    /// The key.
    pub key: Bytes,
    /// Its value, unless only keys were listed.
    pub value: Bytes,
    pub(crate) value_type: ValueType,
    /// Its `mod_revision`.
    pub revision: u64,
    /// Whether it has a lease or a TTL.
    pub(crate) is_leased: bool,
}

impl Stored {
    pub(crate) fn leased_key(&self) -> Option<&[u8]> {
        self.is_leased.then_some(&self.key)
    }
}

impl From<v1::KeyValue> for Stored {
    fn from(pair: v1::KeyValue) -> Self {
        let either = |text: String, bytes: Bytes| if bytes.is_empty() { text.into() } else { bytes };
        Self {
            value_type: pair.r#type.parse().unwrap_or_default(),
            key: either(pair.key, pair.key_bytes),
            value: either(pair.value, pair.value_bytes),
            revision: pair.mod_revision,
            is_leased: pair.lease != 0,
        }
    }
}

/// Reads a key at a revision; 0 is the present one.
pub(crate) fn get<'a, S: Store>(
    store: &'a S,
    key: Bytes,
    revision: u64,
) -> BoxFuture<'a, Result<Option<Stored>, S::Error>> {
    let request = v1::GetRequest { key_bytes: key, revision, ..Default::default() };
    store.get(request).map_ok(|response| response.kv.map(Stored::from)).boxed()
}

/// Reads many keys concurrently, and returns the results in order.
pub(crate) fn get_each<S: Store>(
    store: &S,
    keys: Vec<Bytes>,
    revision: u64,
) -> BoxStream<'_, Result<Option<Stored>, S::Error>> {
    stream::iter(keys).map(move |key| get(store, key, revision)).buffered(CONCURRENT_READS).boxed()
}

/// How many single keys or small folders are read concurrently.
pub(crate) const CONCURRENT_READS: usize = 32;

/// Whether a listing has the values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listing {
    /// It has them.
    Pairs,
    /// It has only the keys and their metadata.
    Keys,
}

/// Lists the keys with a prefix in order, all at one revision; 0 is the present one.
pub fn list<'a, S: Store>(
    store: &'a S,
    prefix: &[u8],
    revision: u64,
    listing: Listing,
) -> BoxStream<'a, Result<Stored, S::Error>> {
    let first = v1::ListRequest {
        prefix_bytes: Bytes::copy_from_slice(prefix),
        revision,
        keys_only: listing == Listing::Keys,
        ..Default::default()
    };
    let pages = stream::try_unfold(Some(first), move |request| async move {
        let Some(request) = request else { return Ok::<_, S::Error>(None) };
        let page = store.list(request.clone()).await?;
        let present = page.header.map_or(0, |header| header.revision);
        let next = page.kvs.last().filter(|_| page.more).map(|last| v1::ListRequest {
            start_after_bytes: Bytes::copy_from_slice(last.raw_key()),
            revision: if request.revision == 0 { present } else { request.revision },
            large_page: true,
            ..request
        });
        Ok(Some((page.kvs, next)))
    });
    pages.map_ok(|pairs| stream::iter(pairs.into_iter().map(|pair| Ok(pair.into())))).try_flatten().boxed()
}
