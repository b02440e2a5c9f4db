//! Parses human-readable durations: `100ms`, `5s`, `1m 30s`, `30d`.

use std::ops::RangeInclusive;
use std::time::Duration;

use humantime::format_duration;

/// Reads a duration in whole milliseconds.
///
/// # Errors
/// Fails if the text is not a duration within `range`. The message shows the expected format.
pub fn parse_duration(text: &str, range: RangeInclusive<Duration>) -> Result<Duration, String> {
    let fits =
        |duration: &Duration| range.contains(duration) && duration.subsec_nanos().is_multiple_of(1_000_000);
    if text.parse::<u64>().is_ok_and(|number| number > 0) {
        return Err(format!("{text:?} is not a duration: add a unit, as in {text}s or {text}ms"));
    }
    humantime::parse_duration(text).ok().filter(fits).ok_or_else(|| {
        let min = format_duration(*range.start());
        let max = format_duration(*range.end());
        format!("{text:?} is not a duration from {min} to {max} in whole milliseconds: write 100ms or 5s")
    })
}
