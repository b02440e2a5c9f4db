//! Readable messages for errors of the gRPC library, which says only "transport error" or prints the cause as Rust's
//! debug text.

use std::error::Error as StdError;
use std::time::Duration;

use tonic::Status;

/// Returns the server's error message, or the root cause if the error arose locally, for example in the transport.
pub fn status_message(status: &Status) -> String {
    match status.source() {
        Some(source) => root_cause(source),
        None if status.message().is_empty() => status.code().description().to_owned(),
        None => status.message().to_owned(),
    }
}

/// Returns the message of the innermost cause, such as "Connection refused" instead of "transport error".
pub fn root_cause(error: &(dyn StdError + 'static)) -> String {
    causes(error).last().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Iterates over the error and its chain of sources, outermost first.
pub fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Formats a duration for messages, rounded to the nearest 100 ms. Durations below 100 ms are shown in whole
/// milliseconds.
pub fn format_rounded(duration: Duration) -> String {
    let ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let round = if ms < 100 { ms.max(1) } else { (ms.saturating_add(50)) / 100 * 100 };
    humantime::format_duration(Duration::from_millis(round)).to_string()
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn an_error_is_described_by_its_root_cause_not_debug_text() {
        let broken =
            Status::from_error(Box::new(io::Error::new(io::ErrorKind::BrokenPipe, "the pipe broke")));
        assert!(broken.to_string().contains("source: "), "what the library prints: {broken}");
        assert_eq!(status_message(&broken), "the pipe broke");
        assert_eq!(status_message(&Status::unavailable("no leader")), "no leader");
        assert_eq!(status_message(&Status::unknown("")), "Unknown error");
    }
}
