//! The log messages of the background thread, which a Python thread passes on to the logger `lograft`.

use std::mem;
use std::sync::Mutex;

use lograft_client::Level;
use pyo3::prelude::*;
use tokio::sync::Notify;

use crate::call::Call;
use crate::runtime::{Runtime, lock};

/// Further messages are dropped while a log handler blocks.
const MAX_MESSAGES: usize = 1000;

#[derive(Default)]
pub struct Log {
    /// Each message with its level in Python's `logging`.
    messages: Mutex<Vec<(u8, String)>>,
    pushed: Notify,
}

impl Log {
    pub fn push(&self, level: Level, message: &str) {
        let level = match level {
            Level::WARN => 30,
            Level::INFO => 20,
            // A program with only single requests has no thread to read these.
            _ => return,
        };
        let mut messages = lock(&self.messages);
        if messages.len() < MAX_MESSAGES {
            messages.push((level, message.to_owned()));
        }
        self.pushed.notify_one();
    }
}

/// Waits for log messages, and takes them.
#[pyfunction]
pub fn log_messages(py: Python<'_>) -> PyResult<Call> {
    let runtime = Runtime::current(py)?;
    Ok(Call::start(runtime, async {
        runtime.log.pushed.notified().await;
        Ok(mem::take(&mut *lock(&runtime.log.messages)))
    }))
}
