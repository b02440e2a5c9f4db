//! Buffers the actor's log writes briefly before passing them to the log thread.

use lograft_storage::LogThread;
use lograft_types::LogWrite;

/// The log thread, and the writes not yet submitted to it.
///
/// # Invariants
/// - Buffered writes reach the log thread before any later command. Otherwise a new commit index could commit an old
///   entry that a buffered write is about to replace.
#[derive(Debug)]
pub(super) struct LogOutbox {
    thread: LogThread,
    held: Vec<LogWrite>,
}

impl LogOutbox {
    pub(super) const fn new(thread: LogThread) -> Self {
        Self { thread, held: Vec::new() }
    }

    /// Buffers `writes` until the next [`Self::release`].
    pub(super) fn hold(&mut self, writes: &mut Vec<LogWrite>) {
        self.held.append(writes);
    }

    pub(super) const fn holds_writes(&self) -> bool {
        !self.held.is_empty()
    }

    /// Submits all buffered writes, and returns the log thread for further commands.
    pub(super) fn release(&mut self) -> &LogThread {
        self.held.drain(..).for_each(|write| self.thread.append(write));
        &self.thread
    }

    /// Flushes all writes, and waits for the log thread to exit.
    pub(super) fn shutdown(mut self) {
        self.release();
        self.thread.shutdown();
    }
}
