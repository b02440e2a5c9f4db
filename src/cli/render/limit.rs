//! Renders rate limits.

use lograft_client::v1;

use super::history::size;
use super::{Format, cell, columns, line};

/// Renders the list of rate limits.
pub fn list(format: Format, auth: &v1::ShowAuthResponse) -> String {
    if format == Format::Json {
        return line(auth);
    }
    columns(format, ["REQUESTS/S", "BYTES/S", "LIMITED"], auth.rate_limits.iter().map(cells))
}

/// Renders the limits with their refusals.
pub(super) fn refusals(format: Format, limits: &[v1::RateLimit]) -> String {
    let row = |limit: &v1::RateLimit| {
        let [requests, bytes, client] = cells(limit);
        [limit.refusals.to_string(), requests, bytes, client]
    };
    columns(format, ["REFUSED", "REQUESTS/S", "BYTES/S", "LIMITED"], limits.iter().map(row))
}

fn cells(limit: &v1::RateLimit) -> [String; 3] {
    let requests = if limit.requests_per_s == 0 { "-".to_owned() } else { limit.requests_per_s.to_string() };
    let bytes = if limit.bytes_per_s == 0 { "-".to_owned() } else { size(limit.bytes_per_s) };
    let (kind, name) =
        if limit.user.is_empty() { ("address", &limit.address) } else { ("user", &limit.user) };
    [requests, bytes, format!("{kind} {}", cell(name.as_bytes()))]
}
