//! A running future, and the two ways to wait for it: blocking, or through a file descriptor.

use std::io::{Read, Write};
use std::mem;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::convert::NONE;
use crate::error::Failure;
use crate::runtime::{Local, Runtime, lock};

/// How often a blocked thread runs Python's signal handlers.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// How long an unreachable cluster can delay the interpreter's exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A result, which the thread that receives it converts to Python.
type Output = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

#[derive(Default)]
struct State {
    output: Option<Output>,
    listener: Option<(Arc<Queue>, u64)>,
}

#[derive(Default)]
struct Slot {
    state: Mutex<State>,
    filled: Condvar,
}

impl Slot {
    fn fill(&self, output: Output) {
        let mut state = lock(&self.state);
        state.output = Some(output);
        let listener = state.listener.take();
        drop(state);

        match listener {
            Some((queue, token)) => queue.push(token),
            None => self.filled.notify_one(),
        }
    }

    fn wait(&self, timeout: Duration) {
        drop(self.filled.wait_timeout_while(lock(&self.state), timeout, |state| state.output.is_none()));
    }
}

/// A task that is aborted on drop.
pub struct Task(AbortHandle);

impl Task {
    pub fn spawn(runtime: &Runtime, future: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(runtime.handle.spawn(future).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct Running {
    slot: Arc<Slot>,
    _task: Task,
}

/// A future on the background thread. Dropping the call aborts the future, and drops its result.
#[pyclass(frozen, module = "lograft._native")]
pub struct Call(Local<Mutex<Option<Running>>>);

impl Call {
    pub fn start<T>(
        runtime: &'static Runtime,
        future: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let slot = Arc::<Slot>::default();
        let destination = Arc::clone(&slot);
        let future = AssertUnwindSafe(future).catch_unwind().map(move |result| {
            let result = result.unwrap_or(Err(Failure::Panicked));
            destination.fill(Box::new(|py| result.map_err(|failure| failure.raise(py))?.into_py_any(py)));
        });
        let running = Running { slot, _task: Task::spawn(runtime, future.boxed()) };
        Self(Local::new(runtime, Mutex::new(Some(running))))
    }

    /// Starts a future that continues if the call is dropped.
    pub fn detached(
        runtime: &'static Runtime,
        future: impl Future<Output = Result<(), lograft_client::Error>> + Send + 'static,
    ) -> Self {
        let task = runtime.handle.spawn(future);
        Self::start(runtime, async move {
            task.await.map_err(|_| Failure::Panicked)??;
            Ok(NONE)
        })
    }

    fn slot(&self) -> PyResult<Arc<Slot>> {
        let slot = lock(self.0.get()?).as_ref().map(|running| Arc::clone(&running.slot));
        slot.ok_or_else(|| PyRuntimeError::new_err("the call was cancelled"))
    }
}

#[pymethods]
impl Call {
    /// Takes the result, and waits for it without the GIL. An exception from a signal handler cancels the call.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        loop {
            let slot = self.slot()?;
            let output = lock(&slot.state).output.take();
            if let Some(output) = output {
                return output(py);
            }
            py.detach(move || slot.wait(SIGNAL_INTERVAL));
            py.check_signals().inspect_err(|_| self.cancel())?;
        }
    }

    /// Passes `token` to the notifier once the result is ready.
    fn notify(&self, notifier: &Notifier, token: u64) -> PyResult<()> {
        let queue = notifier.0.get()?;
        let slot = self.slot()?;
        let mut state = lock(&slot.state);
        if state.output.is_some() {
            queue.push(token);
        } else {
            state.listener = Some((Arc::clone(queue), token));
        }
        Ok(())
    }

    /// Has the effect of a drop, which a traceback that refers to the call would delay.
    fn cancel(&self) {
        if let Ok(running) = self.0.get() {
            *lock(running) = None;
        }
    }
}

/// The tokens of finished calls. `reader` has one unread byte if there are any.
struct Queue {
    tokens: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

impl Queue {
    fn push(&self, token: u64) {
        let mut tokens = lock(&self.tokens);
        tokens.push(token);
        let is_first = tokens.len() == 1;
        drop(tokens);

        if is_first {
            // The socket is empty, and the queue keeps its other end open.
            let _ = (&self.writer).write_all(&[0]);
        }
    }
}

/// A file descriptor that is readable while there are finished calls.
#[pyclass(frozen, module = "lograft._native")]
pub struct Notifier(Local<Arc<Queue>>);

#[pymethods]
impl Notifier {
    #[new]
    fn new(py: Python<'_>) -> PyResult<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        let queue = Queue { tokens: Mutex::default(), reader, writer };
        Ok(Self(Local::new(Runtime::current(py)?, Arc::new(queue))))
    }

    fn fileno(&self) -> PyResult<RawFd> {
        Ok(self.0.get()?.reader.as_raw_fd())
    }

    fn take(&self) -> PyResult<Vec<u64>> {
        let queue = self.0.get()?;
        let is_signaled = (&queue.reader).read_exact(&mut [0]).is_ok();
        Ok(if is_signaled { mem::take(&mut lock(&queue.tokens)) } else { Vec::new() })
    }
}

/// Waits briefly for `releases`, and stops the background thread. A later request starts a new one.
#[pyfunction]
pub fn shut_down(py: Python<'_>, releases: Vec<PyRef<'_, Call>>) -> PyResult<()> {
    let Some(runtime) = Runtime::running(py) else { return Ok(()) };
    let slots = releases.iter().map(|call| call.slot()).collect::<PyResult<Vec<_>>>()?;
    // Keep the GIL, so that daemon threads do not work on without their locks, or acquire new ones.
    let deadline = Instant::now() + EXIT_TIMEOUT;
    for slot in slots {
        slot.wait(deadline - Instant::now());
    }
    runtime.stop(deadline - Instant::now());
    Ok(())
}
