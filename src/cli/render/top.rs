//! Renders the busiest keys, prefixes, users and clients.

use lograft_client::v1;

use super::{Format, cell, columns, line};

/// Renders the rankings, each with at most `rows` rows.
pub fn rankings(format: Format, top: &v1::TopResponse, rows: usize) -> String {
    if format == Format::Json {
        return line(top);
    }
    let row = |row: &v1::TopRow| {
        let [user, client] = [&row.user, &row.client]
            .map(|name| if name.is_empty() { "-".to_owned() } else { cell(name.as_bytes()) });
        let name = cell(row.raw_name()) + if row.is_prefix { "*" } else { "" };
        [row.reads.to_string(), row.writes.to_string(), row.events.to_string(), client, user, name]
    };
    let lists =
        [("KEY", &top.keys), ("PREFIX", &top.prefixes), ("USER", &top.users), ("CLIENT", &top.clients)];
    let mut parts: Vec<_> = top
        .unreachable
        .iter()
        .map(|name| format!("the traffic of {name} is missing: it does not respond\n"))
        .collect();
    if !top.rate_limits.is_empty() {
        parts.push(super::limit::refusals(format, &top.rate_limits, rows));
    }
    for (title, list) in lists.into_iter().filter(|(_, list)| !list.is_empty()) {
        parts.push(columns(
            format,
            ["READS", "WRITES", "EVENTS", "MOSTLY FROM", "AS USER", title],
            first_rows(list, rows).map(row),
        ));
    }
    parts.extend(top.clients.is_empty().then(|| "no requests in the last five minutes\n".to_owned()));
    parts.join("\n")
}

/// Selects rows by their best rank in any column, so that many reads do not hide the busiest writer.
fn first_rows(list: &[v1::TopRow], rows: usize) -> impl Iterator<Item = &v1::TopRow> {
    let count = |at: usize, kind: usize| [list[at].reads, list[at].writes, list[at].events][kind];
    let rank = |at, kind| (0..list.len()).filter(|other| count(*other, kind) > count(at, kind)).count();
    let mut positions: Vec<_> = (0..list.len()).collect();
    positions.sort_by_cached_key(|at| {
        (0..3).filter(|kind| count(*at, *kind) > 0).map(|kind| rank(*at, kind)).min()
    });
    positions.truncate(rows);
    positions.sort_unstable();
    positions.into_iter().map(|at| &list[at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_list_keeps_the_busiest_writer() {
        let list = [(9, 0), (8, 0), (0, 2), (0, 1)].map(|(reads, writes)| v1::TopRow {
            reads,
            writes,
            ..Default::default()
        });
        assert!(first_rows(&list, 2).eq([&list[0], &list[2]]));
    }
}
