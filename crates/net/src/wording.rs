//! Readable messages for errors of the gRPC library, which says only "transport error" or prints the cause as Rust's
//! debug text.

use std::error::Error as StdError;
use std::time::Duration;

use tonic::Status;

/// The server's message, or the cause of an error that arose on this side of the connection.
pub fn of_status(status: &Status) -> String {
    match status.source() {
        Some(source) => innermost(source),
        None if status.message().is_empty() => status.code().description().to_owned(),
        None => status.message().to_owned(),
    }
}

/// The innermost cause: "Connection refused" says more than "transport error".
pub fn innermost(error: &(dyn StdError + 'static)) -> String {
    causes(error).last().map_or_else(|| error.to_string(), ToString::to_string)
}

/// The error and its causes, from the outside in.
pub fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// A duration for people, rounded: what is left of a timeout is seldom a round number.
pub fn in_words(duration: Duration) -> String {
    let ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let round = if ms < 100 { ms.max(1) } else { (ms.saturating_add(50)) / 100 * 100 };
    humantime::format_duration(Duration::from_millis(round)).to_string()
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn an_error_is_told_by_its_cause_and_never_as_debug_text() {
        let broken =
            Status::from_error(Box::new(io::Error::new(io::ErrorKind::BrokenPipe, "the pipe broke")));
        assert!(broken.to_string().contains("source: "), "what the library prints: {broken}");
        assert_eq!(of_status(&broken), "the pipe broke");
        assert_eq!(of_status(&Status::unavailable("no leader")), "no leader");
        assert_eq!(of_status(&Status::unknown("")), "Unknown error");
    }
}
