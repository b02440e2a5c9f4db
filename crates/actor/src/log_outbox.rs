//! The actor's way to the log thread, on which writes may wait a moment.

use lograft_storage::LogThread;
use lograft_types::LogWrite;

/// The log thread, and the writes that it has not been given yet.
///
/// # Invariants
/// - Nothing overtakes a write. A commit index that did would mark the entry which that write replaces.
#[derive(Debug)]
pub(super) struct LogOutbox {
    thread: LogThread,
    held: Vec<LogWrite>,
}

impl LogOutbox {
    pub(super) const fn new(thread: LogThread) -> Self {
        Self { thread, held: Vec::new() }
    }

    /// Takes these writes, until the next [`Self::release`].
    pub(super) fn hold(&mut self, writes: &mut Vec<LogWrite>) {
        self.held.append(writes);
    }

    pub(super) const fn holds_writes(&self) -> bool {
        !self.held.is_empty()
    }

    /// Gives the thread all writes. Returns it, for whatever else it has to hear.
    pub(super) fn release(&mut self) -> &LogThread {
        self.held.drain(..).for_each(|write| self.thread.append(write));
        &self.thread
    }

    /// Flushes all writes, and waits for the end of the thread.
    pub(super) fn shutdown(mut self) {
        self.release();
        self.thread.shutdown();
    }
}
