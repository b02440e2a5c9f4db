//! How long a gRPC request may take: its `grpc-timeout` header.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};

/// The node responds at most this long before the client's deadline, to leave time for the response to arrive.
///
/// On a machine with overloaded CPUs, each side can be delayed by 100 ms. A client that times out first reports "no
/// response" instead of the node's more useful error, such as "no leader".
const MAX_MARGIN: Duration = Duration::from_millis(250);

/// Returns how long the node may work on a request; `None` if the `grpc-timeout` header is missing or malformed.
pub fn timeout(headers: &HeaderMap) -> Option<Duration> {
    client_timeout(headers).map(without_margin)
}

/// Returns how long the client waits; `None` if the `grpc-timeout` header is missing or malformed.
pub fn client_timeout(headers: &HeaderMap) -> Option<Duration> {
    parse(headers.get(const { HeaderName::from_static("grpc-timeout") })?.to_str().ok()?)
}

/// Subtracts the time that a request has `waited` from its timeout. A timeout of more than a day stays as it is.
pub fn shorten(headers: &mut HeaderMap, waited: Duration) {
    let Some(timeout) = client_timeout(headers) else { return };
    if timeout <= Duration::from_hours(24)
        && let Ok(left) = HeaderValue::try_from(format!("{}m", timeout.saturating_sub(waited).as_millis()))
    {
        headers.insert("grpc-timeout", left);
    }
}

/// Returns the client's timeout minus a margin of one fifth (at most 250 ms). The margin lets the response arrive
/// before the client gives up, so that the client learns the outcome of its write.
pub(super) fn without_margin(timeout: Duration) -> Duration {
    timeout.saturating_sub((timeout / 5).min(MAX_MARGIN))
}

/// Parses a `grpc-timeout` value: at most eight digits and a unit, as the gRPC protocol specifies.
fn parse(header: &str) -> Option<Duration> {
    let (digits, unit) = header.split_at_checked(header.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(number * 3600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_counts_against_the_timeout() {
        for (before, after) in [("5S", "3000m"), ("1S", "0m"), ("99H", "99H")] {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", before.parse().unwrap());
            shorten(&mut headers, Duration::from_secs(2));
            assert_eq!(headers["grpc-timeout"], after);
        }
    }

    #[test]
    fn only_the_timeout_units_of_grpc_are_parsed() {
        for (header, expected) in [
            ("2H", Some(Duration::from_secs(7200))),
            ("3M", Some(Duration::from_secs(180))),
            ("5S", Some(Duration::from_secs(5))),
            ("250m", Some(Duration::from_millis(250))),
            ("99999999u", Some(Duration::from_micros(99_999_999))),
            ("7n", Some(Duration::from_nanos(7))),
            ("", None),
            ("S", None),
            ("5", None),
            ("5s", None),
            ("-5S", None),
            ("+5S", None),
            ("999999999S", None),
            ("5é", None),
        ] {
            assert_eq!(parse(header), expected, "{header:?}");
        }
    }

    #[test]
    fn the_server_deadline_precedes_the_client_deadline() {
        let mut headers = HeaderMap::new();
        assert_eq!(timeout(&headers), None);
        headers.insert("grpc-timeout", "100m".parse().unwrap());
        assert_eq!(timeout(&headers), Some(Duration::from_millis(80)));
        headers.insert("grpc-timeout", "5S".parse().unwrap());
        assert_eq!(timeout(&headers), Some(Duration::from_millis(4750)));
    }
}
