//! Watches as streams of changes.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, future, mem};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream, StreamExt};

use crate::entry::owned;
use crate::{Client, Entry, Error, RawClient, RawWatch, v1};

impl Client {
    /// Watches one key; see [`Watch`].
    pub fn watch(&self, key: impl AsRef<[u8]>) -> Watch {
        let key_bytes = owned(key);
        // The server would take an empty key for a watch of all keys.
        let error = key_bytes.is_empty().then(|| Error::Invalid("the key to watch is empty".into()));
        let watch = Watch::new(&self.raw, v1::WatchRequest { key_bytes, ..Default::default() });
        Watch { receiving: error.map(|error| future::ready((None, Err(error))).boxed()), ..watch }
    }

    /// Watches all keys with a prefix; see [`Watch`]. To keep a copy of the keys, use [`Self::mirror`] instead.
    ///
    /// ```no_run
    /// use lograft_client::Change;
    ///
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let mut changes = client.watch_prefix("app/").initial();
    /// while let Some(change) = changes.next().await {
    ///     match change? {
    ///         Change::Set(entry) => println!("{} is {}", entry.key_text()?, entry.text()?),
    ///         Change::Delete { key, .. } => println!("{key:?} was deleted"),
    ///         Change::Reset => println!("all keys follow"),
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Watch {
        Watch::new(&self.raw, v1::WatchRequest { prefix_bytes: owned(prefix), ..Default::default() })
    }
}

/// An item of a [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A key was created or overwritten.
    Set(Entry),
    /// A key was deleted.
    Delete {
        /// The key.
        key: Bytes,
        /// The revision of the deletion.
        revision: u64,
        /// Why the key was deleted; `None` if the cluster did not record it.
        cause: Option<DeleteCause>,
    },
    /// Discard your copy: a [`Self::Set`] follows for every key that exists. A watch starts with this if it is
    /// [`initial`](Watch::initial). Later, it marks a gap: the history no longer has changes that the watch has
    /// missed, or the cluster was restored.
    Reset,
}

/// Who has made a change, and why; see [`Watch::authors`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Author {
    /// The user; `None` if auth was disabled, or a lease has expired.
    pub user: Option<String>,
    /// What the user has said about the revision.
    pub message: Option<String>,
}

/// Why a key was deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeleteCause {
    /// A client has deleted it.
    Deleted,
    /// Its TTL or its lease has expired.
    Expired,
    /// A client has revoked its lease, as it does to release a lock or to end a registration.
    Revoked,
}

impl DeleteCause {
    /// Converts the field of an event or a past change.
    pub const fn from_wire(cause: v1::DeleteCause) -> Option<Self> {
        match cause {
            v1::DeleteCause::CauseUnknown => None,
            v1::DeleteCause::Deleted => Some(Self::Deleted),
            v1::DeleteCause::Expired => Some(Self::Expired),
            v1::DeleteCause::Revoked => Some(Self::Revoked),
        }
    }

    /// The name in lower case: `deleted`, `expired` or `revoked`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Deleted => "deleted",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
        }
    }
}

impl Change {
    /// The revision of the change; `None` for [`Self::Reset`].
    pub const fn revision(&self) -> Option<u64> {
        match self {
            Self::Set(entry) => Some(entry.revision()),
            Self::Delete { revision, .. } => Some(*revision),
            Self::Reset => None,
        }
    }
}

impl From<v1::Event> for Change {
    fn from(event: v1::Event) -> Self {
        let kind = event.r#type();
        let cause = DeleteCause::from_wire(event.cause());
        let entry = Entry::from(event.kv.unwrap_or_default());
        match kind {
            v1::event::Type::Set => Self::Set(entry),
            v1::event::Type::Delete => Self::Delete { revision: entry.revision(), key: entry.key, cause },
        }
    }
}

/// A point from which a watch can resume, on any node and in any process. Store it with `to_string`, and convert that
/// text back with `into`. A revision converts to the position right after its changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position(String);

impl From<u64> for Position {
    fn from(revision: u64) -> Self {
        // The server takes position 0 for a client without keys. The first change has revision 2.
        Self(revision.max(1).to_string())
    }
}

impl From<String> for Position {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl From<&str> for Position {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl fmt::Display for Position {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// A response or error, and the watch that received it.
type Received = (Option<Box<RawWatch>>, Result<v1::WatchResponse, Error>);

/// A [`Stream`] of the changes of a key or prefix, in order. Set its options before reading from it.
///
/// The watch moves to another node if its node fails, without losing or repeating a change. If it falls behind by more
/// than the cluster's history, it yields a [`Change::Reset`] and all keys; see also [`Self::exact`].
///
/// A watch starts when it is first read. To be sure of changes made before that, use [`Self::start`], [`Self::initial`]
/// or [`Self::resume`].
///
/// Once it has started, the watch logs an outage and waits for its end. Before that, it yields a
/// [transient](Error::is_transient) error, and reading on tries again. The stream ends after any other error, such as a
/// denial, and when the client is closed.
#[must_use = "a watch does nothing until it is read"]
pub struct Watch {
    raw: RawClient,
    request: v1::WatchRequest,
    /// The watch, between two responses.
    idle: Option<Box<RawWatch>>,
    receiving: Option<BoxFuture<'static, Received>>,
    has_ended: bool,
    /// The unread changes of the last response, each with its author, and the position after it if there is one.
    changes: VecDeque<(Change, Author, Option<Position>)>,
    author: Author,
    position: Option<Position>,
}

impl Watch {
    fn new(raw: &RawClient, request: v1::WatchRequest) -> Self {
        Self {
            raw: raw.clone(),
            request,
            idle: None,
            receiving: None,
            has_ended: false,
            changes: VecDeque::new(),
            author: Author::default(),
            position: None,
        }
    }

    /// Starts with a [`Change::Reset`] and the keys that exist now.
    pub const fn initial(mut self) -> Self {
        self.request.initial = true;
        self
    }

    /// Continues after a [`Position`] or a revision. Overrides [`Self::initial`].
    pub fn resume(mut self, position: impl Into<Position>) -> Self {
        let position = position.into();
        self.request.position.clone_from(&position.0);
        Self { position: Some(position), ..self }
    }

    /// Fails with [`Error::Compacted`] if the history lacks a change, instead of going on with a [`Change::Reset`].
    pub const fn exact(mut self) -> Self {
        self.request.no_coalesce = true;
        self
    }

    /// Asks for the [author](Self::author) of each change. A node of 0.7 sends none.
    pub const fn authors(mut self) -> Self {
        self.request.authors = true;
        self
    }

    /// Who has made the change that was read last, if the watch has asked for [`Self::authors`]. It is empty for the keys
    /// that follow a [`Change::Reset`].
    pub const fn author(&self) -> &Author {
        &self.author
    }

    /// Connects the watch now, so that it reports every write that begins after this call.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn start(mut self) -> Result<Self, Error> {
        future::poll_fn(|context| self.poll_response(context)).await?;
        Ok(self)
    }

    /// Returns the next change. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Change, Error>> {
        StreamExt::next(self).await
    }

    /// The position for [`Self::resume`]; `None` until the watch has started. It never includes an unread change. In
    /// the middle of a revision or a reset it is earlier, so a resumed watch repeats some changes.
    pub const fn position(&self) -> Option<&Position> {
        self.position.as_ref()
    }

    /// Receives one response, and queues its changes.
    fn poll_response(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let receiving = self.receiving.get_or_insert_with(|| {
            let mut watch = self
                .idle
                .take()
                .unwrap_or_else(|| Box::new(self.raw.watch(self.request.clone()).restarting_at_gaps()));
            async move {
                let response = watch.follow().await;
                (Some(watch), response)
            }
            .boxed()
        });
        let (watch, response) = ready!(receiving.poll_unpin(context));
        self.idle = watch;
        self.receiving = None;
        self.has_ended = response.as_ref().is_err_and(|error| !error.is_transient());
        Poll::Ready(response.map(|response| self.queue(response)))
    }

    fn queue(&mut self, response: v1::WatchResponse) {
        let v1::WatchResponse { events, coalesced, restart, position, .. } = response;
        // Position 0 is that of a client without keys, so a watch that resumes from it starts over.
        self.changes.extend(restart.then(|| (Change::Reset, Author::default(), Some(Position::from("0")))));
        let with_author = |mut event: v1::Event| {
            let [user, message] = [&mut event.user, &mut event.message]
                .map(|text| Some(mem::take(text)).filter(|text| !text.is_empty()));
            (Change::from(event), Author { user, message })
        };
        let mut changes = events.into_iter().map(with_author).peekable();
        while let Some((change, author)) = changes.next() {
            let next_revision = changes.peek().map(|(next, _)| next.revision());
            let ends_revision = !coalesced && next_revision > Some(change.revision());
            let position = change.revision().filter(|_| ends_revision).map(Position::from);
            self.changes.push_back((change, author, position));
        }
        let last = self.changes.back_mut().map_or(&mut self.position, |(.., position)| position);
        *last = Some(Position(position));
    }
}

impl Stream for Watch {
    type Item = Result<Change, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let watch = self.get_mut();
        while watch.changes.is_empty() && !watch.has_ended {
            let received = ready!(watch.poll_response(context));
            if !watch.raw.lifetime.is_closed() {
                received?;
            }
        }
        Poll::Ready(watch.changes.pop_front().map(|(change, author, position)| {
            watch.author = author;
            watch.position = position.or(watch.position.take());
            Ok(change)
        }))
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut watch = formatter.debug_struct("Watch");
        watch.field("request", &self.request).field("position", &self.position).finish_non_exhaustive()
    }
}
