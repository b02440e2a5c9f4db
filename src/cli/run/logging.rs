//! Diagnostic logging through a queue, so that a stalled reader never blocks a node.
//!
//! The calling thread formats each event and pushes it onto a bounded queue, and a dedicated thread writes it. If the
//! queue is full, the line is dropped and counted; the count is logged when the queue drains. See
//! `docs/decisions/libraries.md` for why no library is used.
//!
//! Fields may hold text from peers and clients. Each is escaped and truncated here, so that no call site has to
//! remember it.
//!
//! # Caveats
//! - Lines in the queue are lost if the process is killed. Call [`flush`] before an abort.

use std::fmt;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tracing::Subscriber;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::Layer;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

use lograft_config::etcd::LogOutput;
use lograft_config::{LogFormat, LogLevel};
use lograft_runtime::sanitize::sanitize;

use crate::cli::exit::Failure;

/// The maximum number of queued log lines.
const MAX_QUEUED_LINES: usize = 4096;
/// The maximum total size of queued log lines.
const MAX_QUEUED_BYTES: usize = 4 << 20;
/// Longer fields are truncated. The program's longest message is about half this size.
const MAX_FIELD_BYTES: usize = 1024;
/// The only field that may be long and have several lines.
const BACKTRACE: &str = "backtrace";
/// How long to wait for queued lines to be written before the process exits.
const LAST_LINES: Duration = Duration::from_millis(500);

static QUEUE: OnceLock<LogQueue> = OnceLock::new();

/// Flushes the log queue when dropped, waiting only briefly if the output is blocked.
#[derive(Debug)]
#[must_use]
pub struct LogGuard(());

impl Drop for LogGuard {
    fn drop(&mut self) {
        flush(LAST_LINES);
    }
}

/// A destination of the log.
pub type Sink = Box<dyn Write + Send>;

pub(crate) fn open(output: &LogOutput) -> Result<Sink, Failure> {
    match output {
        LogOutput::Stdout => Ok(Box::new(std::io::stdout())),
        LogOutput::Stderr => Ok(Box::new(std::io::stderr())),
        LogOutput::File { path, creates_dirs } => match open_file(path, *creates_dirs) {
            Ok(file) => Ok(Box::new(file)),
            Err(error) => {
                Err(Failure::error(format!("--log-outputs: cannot open {}: {error}", path.display())))
            }
        },
    }
}

fn open_file(path: &Path, creates_dirs: bool) -> std::io::Result<File> {
    if creates_dirs && let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    File::options().create(true).append(true).open(path)
}

/// Sends the program's log to `sinks`, and panics into the log. A second call changes nothing.
pub fn start(sinks: Vec<Sink>, level: LogLevel, format: LogFormat, colored: bool) -> LogGuard {
    let queue = QUEUE.get_or_init(|| LogQueue::start(sinks, format)).clone();
    let (own, others) = match level {
        LogLevel::Error => (LevelFilter::ERROR, LevelFilter::ERROR),
        LogLevel::Warn => (LevelFilter::WARN, LevelFilter::WARN),
        LogLevel::Info => (LevelFilter::INFO, LevelFilter::WARN),
        LogLevel::Debug => (LevelFilter::DEBUG, LevelFilter::INFO),
        LogLevel::Trace => (LevelFilter::TRACE, LevelFilter::DEBUG),
    };
    let filter = Targets::new().with_default(others).with_target("lograft", own);
    let started = tracing_subscriber::registry().with(filter).with(layer(queue, format, colored)).try_init();
    if started.is_ok() {
        // The default panic hook writes directly to stderr, and would block if the reader has stalled.
        std::panic::set_hook(Box::new(|panic| {
            let backtrace = std::backtrace::Backtrace::capture();
            tracing::error!(%backtrace, "{panic}");
            flush(LAST_LINES);
        }));
    }
    LogGuard(())
}

/// Formats events as lines for this queue.
fn layer<S>(queue: LogQueue, format: LogFormat, colored: bool) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let layer = tracing_subscriber::fmt::layer().with_writer(Arc::new(queue));
    match format {
        LogFormat::Console => {
            layer.with_ansi(colored).fmt_fields(debug_fn(write_field).delimited(" ")).boxed()
        }
        LogFormat::Json => layer.json().flatten_event(true).boxed(),
    }
}

fn write_field(writer: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    let text = format!("{value:?}");
    match field.name() {
        BACKTRACE => write!(writer, "{field}={text}"),
        "message" => writer.write_str(&sanitize(&text, MAX_FIELD_BYTES)),
        _ => write!(writer, "{field}={}", sanitize(&text, MAX_FIELD_BYTES)),
    }
}

/// Truncates the long fields of a JSON line. The library's JSON format escapes fields, but has no hook to change them.
fn truncate_json(line: &[u8]) -> Option<Vec<u8>> {
    let mut fields: serde_json::Map<_, _> = serde_json::from_slice(line).ok()?;
    for (_, value) in fields.iter_mut().filter(|(name, _)| *name != BACKTRACE) {
        if let Some(text) = value.as_str().filter(|text| text.len() > MAX_FIELD_BYTES) {
            *value = sanitize(text, MAX_FIELD_BYTES).into();
        }
    }
    Some(format!("{}\n", serde_json::Value::Object(fields)).into_bytes())
}

/// Logs a JSON line with etcd's level `fatal`, which `tracing` lacks.
pub(crate) fn fatal_json(message: &str) {
    let Some(queue) = QUEUE.get() else { return };
    let mut timestamp = String::new();
    SystemTime.format_time(&mut Writer::new(&mut timestamp)).expect("writing to a string should not fail");
    let message = sanitize(message, MAX_FIELD_BYTES);
    let line = serde_json::json!({ "timestamp": timestamp, "level": "fatal", "message": message });
    queue.push(format!("{line}\n").as_bytes());
}

/// Waits until what has been logged so far is written, at most `timeout`.
pub fn flush(timeout: Duration) {
    if let Some(queue) = QUEUE.get() {
        queue.flush(timeout);
    }
}

enum Message {
    Line(Vec<u8>),
    Flush(Sender<()>),
}

/// The sending side of the log queue.
#[derive(Clone)]
struct LogQueue {
    sender: Sender<Message>,
    shared: Arc<QueueCounters>,
    format: LogFormat,
}

#[derive(Default)]
struct QueueCounters {
    dropped_lines: AtomicU64,
    queued_bytes: AtomicUsize,
}

/// The bytes that a line takes of the queue. A minimum makes the limit on bytes bound the number of lines too.
fn charged_bytes(line: &[u8]) -> usize {
    line.len().max(MAX_QUEUED_BYTES / MAX_QUEUED_LINES)
}

impl LogQueue {
    fn start(sinks: Vec<Sink>, format: LogFormat) -> Self {
        let (sender, receiver) = channel();
        let shared = Arc::new(QueueCounters::default());
        let writing = Arc::clone(&shared);
        let write = move || write_lines(sinks, &receiver, &writing, format);
        // Without a thread, lines are dropped: a node without a log is better than no node.
        drop(std::thread::Builder::new().name("log-output".to_owned()).spawn(write));
        Self { sender, shared, format }
    }

    fn push(&self, line: &[u8]) {
        let size_bytes = charged_bytes(line);
        let queued = self.shared.queued_bytes.fetch_add(size_bytes, Ordering::Relaxed);
        if queued + size_bytes > MAX_QUEUED_BYTES || self.sender.send(Message::Line(line.to_vec())).is_err() {
            self.shared.queued_bytes.fetch_sub(size_bytes, Ordering::Relaxed);
            self.shared.dropped_lines.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits up to `timeout` for the writer to catch up.
    fn flush(&self, timeout: Duration) {
        let (done, wait) = channel();
        // Without a writer, the message is dropped, which ends the wait.
        drop(self.sender.send(Message::Flush(done)));
        let _ = wait.recv_timeout(timeout);
    }
}

/// A sink that fails, such as a file on a full disk, does not affect the others.
fn write_lines(
    mut sinks: Vec<Sink>,
    receiver: &Receiver<Message>,
    shared: &QueueCounters,
    format: LogFormat,
) {
    // A failure to write the log cannot be reported anywhere.
    let mut write = |line: &[u8]| {
        for sink in &mut sinks {
            drop(sink.write_all(line).and_then(|()| sink.flush()));
        }
    };
    while let Ok(message) = receiver.recv() {
        match message {
            Message::Line(line) => {
                write(&line);
                shared.queued_bytes.fetch_sub(charged_bytes(&line), Ordering::Relaxed);
            }
            Message::Flush(done) => _ = done.send(()),
        }
        let dropped = shared.dropped_lines.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            let text = format!("{dropped} log lines were dropped: the output is not read fast enough");
            let line = match format {
                LogFormat::Console => format!("WARN {text}\n"),
                LogFormat::Json => format!("{{\"level\":\"WARN\",\"message\":\"{text}\"}}\n"),
            };
            write(line.as_bytes());
        }
    }
}

/// Queues one log event per `write` call, which is how the formatter passes them.
impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        let is_long_json = self.format == LogFormat::Json && line.len() > MAX_FIELD_BYTES;
        let truncated = is_long_json.then(|| truncate_json(line)).flatten();
        self.push(truncated.as_deref().unwrap_or(line));
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// A fake pipe whose writes block while `gate` is locked.
    #[derive(Clone, Default)]
    struct Pipe {
        gate: Arc<Mutex<()>>,
        written: Arc<Mutex<Vec<u8>>>,
    }

    impl Write for Pipe {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            let _open = self.gate.lock().unwrap();
            self.written.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_blocked_log_pipe_blocks_no_caller_and_dropped_lines_are_counted() {
        let pipe = Pipe::default();
        let blocked = pipe.gate.lock().unwrap();
        let queue = LogQueue::start(vec![Box::new(pipe.clone())], LogFormat::Console);
        let lines = 3 * MAX_QUEUED_LINES;
        for _ in 0..lines {
            queue.push(b"a line\n");
        }
        // Reaching this line is the test: nothing waited for the reader.
        drop(blocked);
        queue.flush(Duration::from_secs(60));
        queue.push(b"the last line\n");
        queue.flush(Duration::from_secs(60));
        let text = String::from_utf8(pipe.written.lock().unwrap().clone()).unwrap();
        let written = text.lines().filter(|line| *line == "a line").count();
        let dropped: usize = text
            .lines()
            .filter_map(|line| line.strip_prefix("WARN ")?.split(' ').next()?.parse::<usize>().ok())
            .sum();
        assert!(dropped > 0);
        assert_eq!(written + dropped, lines);
        assert!(text.contains("the last line"));
    }

    #[test]
    fn no_field_can_forge_a_line_or_make_a_long_one() {
        for format in [LogFormat::Console, LogFormat::Json] {
            let pipe = Pipe::default();
            let queue = LogQueue::start(vec![Box::new(pipe.clone())], format);
            let subscriber = tracing_subscriber::registry().with(layer(queue.clone(), format, false));
            let text = format!("n2\nforged\r\x1b[2J{}", "x".repeat(100 * MAX_FIELD_BYTES));
            tracing::subscriber::with_default(subscriber, || {
                tracing::warn!(displayed = %text, quoted = text, last = 7, "refused: {text}");
            });
            queue.flush(Duration::from_secs(60));
            let written = String::from_utf8(pipe.written.lock().unwrap().clone()).unwrap();
            let line = written.strip_suffix('\n').unwrap();
            assert!(!line.contains(char::is_control) && line.len() < 4 * MAX_FIELD_BYTES, "{line}");
            assert!(line.contains("refused: n2") && line.contains("last"), "{line}");
        }
    }

    #[test]
    fn the_queue_is_bounded_in_bytes() {
        let pipe = Pipe::default();
        let blocked = pipe.gate.lock().unwrap();
        let queue = LogQueue::start(vec![Box::new(pipe.clone())], LogFormat::Json);
        let line = vec![b'x'; MAX_QUEUED_BYTES / 4];
        for _ in 0..64 {
            queue.push(&line);
        }
        assert!(queue.shared.queued_bytes.load(Ordering::Relaxed) <= MAX_QUEUED_BYTES);
        assert!(queue.shared.dropped_lines.load(Ordering::Relaxed) >= 60);
        drop(blocked);
        queue.flush(Duration::from_secs(60));
        assert_eq!(queue.shared.queued_bytes.load(Ordering::Relaxed), 0);
    }
}
