//! Renders the busiest keys, prefixes, users and clients.

use lograft_client::v1;

use super::{Format, cell, columns, line};

/// Renders the rankings, after the members that are missing and the rate limits.
pub fn rankings(format: Format, top: &v1::TopResponse) -> String {
    if format == Format::Json {
        return line(top);
    }
    let row = |row: &v1::TopRow| {
        let [user, client] = [&row.user, &row.client]
            .map(|name| if name.is_empty() { "-".to_owned() } else { cell(name.as_bytes()) });
        let name = cell(row.raw_name()) + if row.is_prefix { "*" } else { "" };
        let [reads, writes, events, queued] =
            [row.reads, row.writes, row.events, row.queued].map(|count| count.to_string());
        [reads, writes, events, queued, client, user, name]
    };
    let lists =
        [("KEY", &top.keys), ("PREFIX", &top.prefixes), ("USER", &top.users), ("CLIENT", &top.clients)];
    let mut parts: Vec<_> = top
        .unreachable
        .iter()
        .map(|name| format!("the traffic of {name} is missing: it does not respond\n"))
        .collect();
    if !top.rate_limits.is_empty() {
        parts.push(super::limit::refusals(format, &top.rate_limits));
    }
    for (title, list) in lists.into_iter().filter(|(_, list)| !list.is_empty()) {
        parts.push(columns(
            format,
            ["READS", "WRITES", "EVENTS", "QUEUED", "MOSTLY FROM", "AS USER", title],
            list.iter().map(row),
        ));
    }
    parts.extend(top.clients.is_empty().then(|| "no requests in the last five minutes\n".to_owned()));
    parts.join("\n")
}
