//! Captures and hashes the log output of the simulated processes.

use std::fmt::{Debug, Formatter, Result};
use std::io::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tracing::Level;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{Layer, Registry};

/// Captures everything that is logged on this thread, until dropped.
pub struct Trace {
    lines: Lines,
    _subscribed: DefaultGuard,
}

/// The captured log lines. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Lines(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    hash: u64,
    text: Vec<u8>,
    now: Duration,
    machine: String,
}

impl Debug for Trace {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.debug_tuple("Trace").field(&self.lines.state().hash).finish()
    }
}

impl Trace {
    /// Starts capturing log output into `lines`.
    pub fn new(lines: Lines) -> Self {
        Self::at(Level::DEBUG, lines)
    }

    /// Starts capturing log output of `level` and above into `lines`.
    pub(crate) fn at(level: Level, lines: Lines) -> Self {
        let layer = fmt::layer().with_ansi(false).without_time().with_writer(lines.clone());
        // Capture only Lograft's events, not HTTP/2 frames.
        let ours = Targets::new().with_target("lograft", level);
        let subscriber = Registry::default().with(layer.with_filter(ours));
        Self { lines, _subscribed: tracing::subscriber::set_default(subscriber) }
    }

    /// The hash of everything that was logged.
    pub fn hash(&self) -> u64 {
        self.lines.state().hash
    }

    /// Whether a line contains `text`.
    pub(crate) fn contains(&self, text: &str) -> bool {
        self.lines.text().contains(text)
    }

    /// Attributes subsequent log lines to `machine` at time `now`.
    pub(crate) fn enter(&self, now: Duration, machine: &str) {
        let mut state = self.lines.state();
        state.now = now;
        if state.machine != machine {
            machine.clone_into(&mut state.machine);
        }
    }
}

impl Lines {
    /// All lines until now.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.state().text).into_owned()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Write for Lines {
    /// Writes a line.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let state = &mut *self.state();
        let hash = u64::from(crc32c::crc32c(line));
        state.hash = (state.hash.rotate_left(5) ^ hash).wrapping_mul(0x0100_0000_01b3_9e37);
        write!(state.text, "{:>9.3} {:<8}", state.now.as_secs_f64(), state.machine)?;
        state.text.extend_from_slice(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Lines {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        self.clone()
    }
}
