//! The wall clock. It decides when certificates and tokens expire, and dates the history; consensus never depends on
//! it. Processes of one machine agree on deadlines by [`uptime`] instead.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use humantime::format_rfc3339_seconds;
use rustix::time::clock_gettime;

use crate::platform;

/// The time since the machine has started, including any for which it was suspended.
pub fn uptime() -> Duration {
    clock_gettime(platform::UPTIME_CLOCK).try_into().unwrap_or_default()
}

/// The current date and time.
pub fn system_time() -> SystemTime {
    SystemTime::now()
}

/// The current time, in milliseconds since the Unix epoch; 0 if the clock is set to an earlier date.
pub fn unix_time_ms() -> u64 {
    system_time().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Like [`unix_time_ms`], in seconds.
pub fn now_s() -> u64 {
    unix_time_ms() / 1000
}

/// Formats seconds since the Unix epoch as a UTC date: `2027-01-21T08:30:00Z`. Clamps to the end of the year 9999.
pub fn date(since_1970_s: u64) -> String {
    /// The end of the year 9999.
    const LAST_S: u64 = 253_402_300_799;
    format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(since_1970_s.min(LAST_S))).to_string()
}
