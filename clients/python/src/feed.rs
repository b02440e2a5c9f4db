//! A watch or mirror. `fill` waits for an item and `pop` takes it, so that a cancelled call loses none.

use std::collections::VecDeque;
use std::future::pending;

use futures_util::FutureExt;
use lograft_client::{Author, Change, DeleteCause, Error, Mirror, Watch};
use pyo3::prelude::*;
use tokio::sync::watch;

use crate::call::{Call, Task};
use crate::convert::{Data, Number, Row, Seconds, within};
use crate::document::to_object;
use crate::error::{Failure, invalid, raise, stale_row};
use crate::runtime::{Local, Runtime};

/// How many bytes a watch reads ahead, so that a busy reader need not wait for the background thread.
const READ_AHEAD_BYTES: usize = 256 << 10;

const MIRROR_CLOSED: &str = "the mirror is closed";

#[derive(IntoPyObject)]
enum Item {
    /// The fields of `lograft.Change`, and the position after it.
    Change(
        Vec<u8>,
        &'static str,
        u64,
        Option<Row>,
        Option<&'static str>,
        [Option<String>; 2],
        Option<String>,
    ),
    Snapshot(Snapshot),
}

impl Item {
    fn change(change: Change, author: &Author, position: Option<String>) -> Self {
        let author = [author.user.clone(), author.message.clone()];
        match change {
            Change::Set(entry) => Self::Change(
                entry.key().into(),
                "set",
                entry.revision(),
                Some(Row(entry)),
                None,
                author,
                position,
            ),
            Change::Delete { key, revision, cause } => Self::Change(
                key.into(),
                "delete",
                revision,
                None,
                cause.map(DeleteCause::name),
                author,
                position,
            ),
            Change::Reset => Self::Change(Vec::new(), "reset", 0, None, None, author, position),
        }
    }

    /// Estimates the memory that the item takes in a buffer.
    fn bytes(&self) -> usize {
        let data = match self {
            Self::Change(key, _, _, row, _, author, _) => {
                let texts: usize = author.iter().flatten().map(String::len).sum();
                key.len() + row.as_ref().map_or(0, |row| row.0.value().len()) + texts
            }
            Self::Snapshot(_) => 0,
        };
        size_of::<Self>() + data
    }
}

enum State {
    Watch(VecDeque<Result<Item, Error>>),
    Mirror(Mirror),
    Closed,
}

impl State {
    fn pop(&mut self) -> Option<Result<Item, Error>> {
        match self {
            Self::Watch(items) => items.pop_front(),
            Self::Mirror(mirror) => {
                // It fails only if the client is closed, which ends the iteration.
                let snapshot = mirror.changed().now_or_never()?.ok()?;
                Some(Ok(Item::Snapshot(Snapshot(snapshot))))
            }
            Self::Closed => None,
        }
    }

    fn has_changes(&self) -> bool {
        matches!(self, Self::Watch(items) if !items.is_empty())
    }

    const fn is_closed(&self) -> bool {
        matches!(self, Self::Closed)
    }

    fn mirror(&self) -> Option<Mirror> {
        if let Self::Mirror(mirror) = self { Some(mirror.clone()) } else { None }
    }
}

/// Buffers the changes of a watch until it ends. Pauses after an error, and after every [`READ_AHEAD_BYTES`], until the
/// buffer is empty.
async fn read_ahead(mut watch: Watch, state: watch::Sender<State>) {
    let mut bytes = 0;
    while let Some(change) = watch.next().await {
        let item = change
            .map(|change| Item::change(change, watch.author(), watch.position().map(ToString::to_string)));
        bytes += item.as_ref().map_or(0, Item::bytes);
        let should_pause = item.is_err() || bytes >= READ_AHEAD_BYTES;
        state.send_modify(|state| {
            if let State::Watch(items) = state {
                items.push_back(item);
            }
        });
        if should_pause {
            drop(state.subscribe().wait_for(|state| !state.has_changes()).await);
            bytes = 0;
        }
    }
}

#[pyclass(frozen, module = "lograft._native")]
pub struct Feed {
    state: Local<watch::Sender<State>>,
    _task: Local<Task>,
}

impl Feed {
    pub fn watch(
        runtime: &'static Runtime,
        watch: Watch,
        client_closed: impl Future + Send + 'static,
    ) -> Self {
        let state = watch::Sender::new(State::Watch(VecDeque::new()));
        Self::new(runtime, state.clone(), read_ahead(watch, state), client_closed)
    }

    pub fn mirror(
        runtime: &'static Runtime,
        mut mirror: Mirror,
        client_closed: impl Future + Send + 'static,
    ) -> Self {
        mirror.mark_changed();
        Self::new(runtime, watch::Sender::new(State::Mirror(mirror)), pending(), client_closed)
    }

    fn open_mirror(&self) -> PyResult<Mirror> {
        self.state.get()?.borrow().mirror().ok_or_else(|| invalid(MIRROR_CLOSED))
    }

    fn new(
        runtime: &'static Runtime,
        state: watch::Sender<State>,
        reading: impl Future<Output = ()> + Send + 'static,
        client_closed: impl Future + Send + 'static,
    ) -> Self {
        let sender = state.clone();
        let mut receiver = state.subscribe();
        let task = Task::spawn(runtime, async move {
            tokio::select! {
                () = reading => {}
                _ = client_closed => {}
                _ = receiver.wait_for(State::is_closed) => {}
            }
            sender.send_replace(State::Closed);
        });
        Self { state: Local::new(runtime, state), _task: Local::new(runtime, task) }
    }
}

#[pymethods]
impl Feed {
    /// Takes the next item, if there is one.
    fn pop(&self, py: Python<'_>) -> PyResult<Option<Item>> {
        let mut item = None;
        self.state.get()?.send_if_modified(|state| {
            item = state.pop();
            item.is_some() && !state.has_changes()
        });
        item.transpose().map_err(|error| raise(py, &error))
    }

    /// Waits for an item. The result is false if the feed is closed.
    fn fill(&self, timeout: Option<Seconds>) -> PyResult<Call> {
        let mut state = self.state.get()?.subscribe();
        let filled = async move {
            // Waiting on a clone leaves the change unread for `pop`.
            let mirror = state.borrow().mirror();
            tokio::select! {
                Some(changed) = async { Some(mirror?.changed().await) } => changed.is_ok(),
                state = state.wait_for(|state| state.has_changes() || state.is_closed()) => {
                    state.is_ok_and(|state| !state.is_closed())
                }
            }
        };
        Ok(Call::start(self.state.runtime, async { within(timeout, filled).await.ok_or(Failure::TimedOut) }))
    }

    fn current(&self, py: Python<'_>) -> PyResult<Snapshot> {
        self.open_mirror()?.current().map(Snapshot).map_err(|error| raise(py, &error))
    }

    fn last_known(&self) -> PyResult<Snapshot> {
        Ok(Snapshot(self.open_mirror()?.snapshot()))
    }

    fn stale(&self, py: Python<'_>) -> PyResult<Option<(PyErr, f64)>> {
        Ok(self.open_mirror()?.stale().map(|stale| stale_row(py, stale)))
    }

    fn rejection(&self, py: Python<'_>) -> PyResult<Option<PyErr>> {
        Ok(self.open_mirror()?.rejection().map(|error| raise(py, &error)))
    }

    fn wait_for(&self, revision: Number, timeout: Option<Seconds>) -> PyResult<Call> {
        let mirror = self.open_mirror()?;
        let mut state = self.state.get()?.subscribe();
        let reached = async move {
            tokio::select! {
                snapshot = mirror.wait_for(revision.0) => snapshot,
                _ = state.wait_for(State::is_closed) => Err(Error::Invalid(MIRROR_CLOSED.into())),
            }
        };
        Ok(Call::start(self.state.runtime, async {
            Ok(Snapshot(within(timeout, reached).await.ok_or(Failure::TimedOut)??))
        }))
    }

    fn close(&self) {
        if let Ok(state) = self.state.get() {
            state.send_replace(State::Closed);
        }
    }
}

/// Immutable, so a forked child can still read it.
#[pyclass(frozen, module = "lograft._native")]
pub struct Snapshot(pub lograft_client::Snapshot);

#[pymethods]
impl Snapshot {
    fn revision(&self) -> u64 {
        self.0.revision()
    }

    fn get(&self, key: Data) -> Option<Row> {
        self.0.get(key).cloned().map(Row)
    }

    fn keys(&self) -> Vec<&[u8]> {
        self.0.iter().map(lograft_client::Entry::key).collect()
    }

    fn rows(&self) -> Vec<Row> {
        self.0.iter().cloned().map(Row).collect()
    }

    fn document<'py>(&self, py: Python<'py>, indexed_lists: bool) -> PyResult<Bound<'py, PyAny>> {
        let document = if indexed_lists { self.0.indexed_document() } else { self.0.document() };
        to_object(py, &document.map_err(|error| raise(py, &error))?)
    }

    fn without_types(&self) -> Option<Self> {
        self.0.without_types().map(Self)
    }

    fn count(&self) -> usize {
        self.0.len()
    }
}
