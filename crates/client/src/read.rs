//! Reads of one key, and of all keys with a prefix.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream, StreamExt, TryStreamExt};

use crate::entry::owned;
use crate::{Client, Entry, Error, RawClient, v1};

/// A node refuses a request for a larger page.
pub(crate) const MAX_PAGE_KEYS: u32 = 1000;

impl Client {
    /// Reads a key; `None` if it does not exist. The result reflects every write acknowledged before the call.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let limit: u32 = match client.get("app/limit").await? {
    ///     Some(entry) => entry.json()?,
    ///     None => 10,
    /// };
    /// # Ok(()) }
    /// ```
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        Get { raw: self.raw.clone(), request: v1::GetRequest { key_bytes: owned(key), ..Default::default() } }
    }

    /// Lists all keys with a prefix, in bytewise order. Keys are fetched in pages, all from one revision. Read them one
    /// at a time, or await the list to collect them.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let mut entries = client.list("app/");
    /// while let Some(entry) = entries.next().await {
    ///     println!("{}", entry?.key_text()?);
    /// }
    /// let all: Vec<_> = client.list("app/").await?;
    /// # Ok(()) }
    /// ```
    pub fn list(&self, prefix: impl AsRef<[u8]>) -> List {
        let request = v1::ListRequest { prefix_bytes: owned(prefix), ..Default::default() };
        List { raw: self.raw.clone(), request, entries: Vec::new().into_iter(), more: true, fetching: None }
    }

    /// Counts the keys with a prefix.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn count(&self, prefix: impl AsRef<[u8]>) -> Result<u64, Error> {
        let request = v1::ListRequest { prefix_bytes: owned(prefix), count_only: true, ..Default::default() };
        Ok(self.raw.list(request).await?.count.unwrap_or(0))
    }
}

/// A read of one key; see [`Client::get`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Get {
    raw: RawClient,
    request: v1::GetRequest,
}

impl Get {
    /// Reads the key as of a revision. Fails with [`Error::Compacted`] if the history no longer has its value.
    pub const fn at_revision(mut self, revision: u64) -> Self {
        self.request.revision = revision;
        self
    }

    /// Reads from one node's local state, which works without a quorum but may be stale.
    pub const fn serializable(mut self) -> Self {
        self.request.serializable = true;
        self
    }
}

impl IntoFuture for Get {
    type Output = Result<Option<Entry>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        async move { Ok(self.raw.get(self.request).await?.kv.map(Entry::from)) }.boxed()
    }
}

/// A page of a list, with the request for the next page.
type Page = Result<(v1::ListResponse, v1::ListRequest), Error>;

/// A [`Stream`] of the entries with a prefix; see [`Client::list`]. Set its options before reading from it.
///
/// The stream ends after an error. If the caller is so slow that the history no longer has the list's revision, that
/// error is [`Error::Compacted`].
#[must_use = "a list does nothing until it is read or awaited"]
pub struct List {
    raw: RawClient,
    /// The request for the next page.
    request: v1::ListRequest,
    /// The unread part of the last page.
    entries: std::vec::IntoIter<v1::KeyValue>,
    more: bool,
    fetching: Option<BoxFuture<'static, Page>>,
}

impl List {
    /// Lists the keys as of a revision.
    pub const fn at_revision(mut self, revision: u64) -> Self {
        self.request.revision = revision;
        self
    }

    /// Leaves the values empty.
    pub const fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Fetches at most this many keys at a time, which saves work if you read only the first few. The default, which
    /// 0 selects too, is the maximum of 1,000.
    pub const fn page_size(mut self, keys: u32) -> Self {
        self.request.limit = if keys < MAX_PAGE_KEYS { keys } else { 0 };
        self
    }

    /// Lists the keys in descending order.
    pub const fn reverse(mut self) -> Self {
        self.request.reverse = true;
        self
    }

    /// Lists only the keys that follow this one in the list's order.
    pub fn start_after(mut self, key: impl AsRef<[u8]>) -> Self {
        self.request.start_after_bytes = owned(key);
        self
    }

    /// Reads from one node's local state, which works without a quorum but may be stale.
    pub const fn serializable(mut self) -> Self {
        self.request.serializable = true;
        self
    }

    /// The revision of the list; `None` until the first page has arrived. [`Watch::resume`](crate::Watch::resume)
    /// accepts it, to continue with the later changes.
    pub const fn revision(&self) -> Option<u64> {
        if self.request.revision == 0 { None } else { Some(self.request.revision) }
    }

    /// Returns the next entry; `None` at the end. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Entry, Error>> {
        StreamExt::next(self).await
    }
}

impl Stream for List {
    type Item = Result<Entry, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let list = self.get_mut();
        while list.entries.len() == 0 && list.more {
            let fetching = list.fetching.get_or_insert_with(|| {
                let raw = list.raw.clone();
                let mut request = list.request.clone();
                async move { Ok((raw.list_page(&mut request).await?, request)) }.boxed()
            });
            let fetched = ready!(fetching.poll_unpin(context));
            list.fetching = None;
            list.more = false;
            let (page, request) = fetched?;
            list.entries = page.kvs.into_iter();
            list.more = page.more;
            list.request = request;
        }
        Poll::Ready(list.entries.next().map(|pair| Ok(pair.into())))
    }
}

impl IntoFuture for List {
    type Output = Result<Vec<Entry>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.try_collect().boxed()
    }
}

impl fmt::Debug for List {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("List").field("request", &self.request).finish_non_exhaustive()
    }
}
