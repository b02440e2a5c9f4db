//! Past changes.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::entry::owned;
use crate::read::MAX_PAGE_KEYS;
use crate::{Client, DeleteCause, Entry, Error, RawClient, v1};

impl Client {
    /// Lists the changes of a key that the history still has, newest first.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// for change in client.history("prod/").prefix().user("bob").limit(10).await? {
    ///     println!("{}: {:?}", change.revision, change.after);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn history(&self, key: impl AsRef<[u8]>) -> History {
        History {
            raw: self.raw.clone(),
            request: v1::ChangesRequest { key_bytes: owned(key), values: true, ..Default::default() },
            limit: usize::MAX,
        }
    }
}

/// A change of a key; see [`Client::history`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PastChange {
    /// The key.
    pub key: Vec<u8>,
    /// The revision of the change.
    pub revision: u64,
    /// The leader's time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Who made the change; `None` if auth was disabled, or a lease expired.
    pub user: Option<String>,
    /// What the user has said about the revision.
    pub message: Option<String>,
    /// The key before the change.
    pub before: PastValue,
    /// The key after the change.
    pub after: PastValue,
    /// Why the key was deleted, if it was, and if the cluster has recorded that.
    pub cause: Option<DeleteCause>,
}

/// The state of a key before or after a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PastValue {
    /// The key did not exist.
    Absent,
    /// The key existed, but the history no longer has its value.
    Compacted,
    /// The key with its value.
    Present(Entry),
}

impl From<v1::Change> for PastChange {
    fn from(change: v1::Change) -> Self {
        let key = change.raw_key().to_vec();
        let cause = DeleteCause::from_wire(change.cause());
        let [before, after] = [change.before, change.after].map(|version| match version {
            None => PastValue::Absent,
            Some(v1::KeyVersion { value_compacted: true, .. }) => PastValue::Compacted,
            Some(past) => PastValue::Present(Entry::from(v1::KeyValue {
                key: String::new(),
                key_bytes: owned(&key),
                value: past.value,
                value_bytes: past.value_bytes,
                create_revision: past.create_revision,
                mod_revision: past.mod_revision,
                version: past.version,
                lease: past.lease,
                r#type: past.r#type,
            })),
        });
        Self {
            key,
            revision: change.revision,
            time_ms: change.time_ms,
            user: Some(change.user).filter(|user| !user.is_empty()),
            message: Some(change.message).filter(|message| !message.is_empty()),
            before,
            after,
            cause,
        }
    }
}

/// A request for past changes; see [`Client::history`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct History {
    raw: RawClient,
    request: v1::ChangesRequest,
    limit: usize,
}

impl History {
    /// Treats the key as a prefix.
    pub fn prefix(mut self) -> Self {
        if self.request.prefix_bytes.is_empty() {
            self.request.prefix_bytes = std::mem::take(&mut self.request.key_bytes);
        }
        self
    }

    /// Lists only the changes that this user has made.
    pub fn user(mut self, name: impl Into<String>) -> Self {
        self.request.user = name.into();
        self
    }

    /// Lists only the changes after a revision. Fails with [`Error::Compacted`] if the history lacks some of them.
    pub const fn after_revision(mut self, revision: u64) -> Self {
        self.request.from_revision = revision;
        self
    }

    /// Lists at most this many changes.
    pub const fn limit(mut self, changes: usize) -> Self {
        self.limit = changes;
        self
    }
}

impl IntoFuture for History {
    type Output = Result<Vec<PastChange>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        async move {
            let mut changes = Vec::new();
            while changes.len() < self.limit {
                let left = self.limit - changes.len();
                self.request.limit = if left <= MAX_PAGE_KEYS as usize { left as u32 } else { 0 };
                let page = self.raw.changes_page(&mut self.request).await?;
                changes.extend(page.changes.into_iter().take(left).map(PastChange::from));
                if self.request.page_token.is_empty() {
                    break;
                }
            }
            Ok(changes)
        }
        .boxed()
    }
}
