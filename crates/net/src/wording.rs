//! Readable messages for errors of the gRPC library, which says only "transport error" or prints the cause as Rust's
//! debug text.

use std::error::Error as StdError;
use std::time::Duration;

use tonic::Status;

/// The server's message, or the cause of an error that arose on this side of the connection.
pub fn status_message(status: &Status) -> String {
    match status.source() {
        Some(source) => root_cause(source),
        None if status.message().is_empty() => status.code().description().to_owned(),
        None => status.message().to_owned(),
    }
}

/// The innermost cause: "Connection refused" says more than "transport error".
pub fn root_cause(error: &(dyn StdError + 'static)) -> String {
    causes(error).last().map_or_else(|| error.to_string(), ToString::to_string)
}

/// The error and its causes, from the outside in.
pub fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Formats a duration for display, rounded to 100 ms (to 1 ms below that), since a remaining timeout is seldom round.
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
