//! Renders lease responses.

use std::time::Duration;

use serde::Serialize;

use super::undo::count_keys;
use super::{Format, cell, id_text, line, number, number_table, table, visible};
use lograft_client::v1;
use lograft_os::clock::date;

/// Renders a Grant response.
pub(in super::super) fn granted(format: Format, answer: v1::GrantResponse) -> String {
    match format {
        Format::Simple => format!("{}\n", answer.id),
        Format::Json => line(&answer),
        Format::Table => lease_table(answer.id, answer.ttl_ms),
    }
}

/// Renders a KeepAlive response.
pub(in super::super) fn kept(format: Format, answer: v1::KeepAliveResponse) -> String {
    match format {
        Format::Simple => format!("{}\n", answer.ttl_ms),
        Format::Json => line(&answer),
        Format::Table => lease_table(answer.id, answer.ttl_ms),
    }
}

/// Renders a Revoke response.
pub(in super::super) fn revoked(format: Format, answer: v1::RevokeResponse) -> String {
    match format {
        Format::Simple => format!("{}\n", answer.deleted),
        Format::Json => line(&answer),
        Format::Table => number_table("DELETED", answer.deleted),
    }
}

/// Renders a TimeToLive response.
pub(in super::super) fn time_to_live(format: Format, answer: v1::TimeToLiveResponse) -> Vec<u8> {
    match format {
        Format::Simple => {
            let keys = answer.kvs.iter().flat_map(|kv| [kv.raw_key(), b"\n"].concat());
            number(answer.left_ms).into_iter().chain(keys).collect()
        }
        Format::Json => line(&answer).into(),
        Format::Table => {
            let keys: Vec<_> = answer.kvs.iter().map(|kv| cell(kv.raw_key())).collect();
            let row =
                [id_text(answer.id), answer.ttl_ms.to_string(), answer.left_ms.to_string(), keys.join("\n")];
            table(&["LEASE", "TTL MS", "LEFT MS", "KEYS"], [row]).into()
        }
    }
}

/// An entry of the lease list.
#[derive(Debug, Serialize)]
pub(in super::super) struct LeaseStatus {
    #[serde(flatten)]
    pub(in super::super) info: v1::LeaseInfo,
    pub(in super::super) left_ms: u64,
}

/// The JSON document of the lease list.
#[derive(Serialize)]
struct LeaseListDoc {
    header: Option<v1::Header>,
    leases: Vec<LeaseStatus>,
}

/// Renders the lease list.
pub(in super::super) fn list(format: Format, header: Option<v1::Header>, leases: Vec<LeaseStatus>) -> String {
    match format {
        Format::Simple => leases.iter().map(lease_line).collect(),
        Format::Json => line(&LeaseListDoc { header, leases }),
        Format::Table => {
            let row = |LeaseStatus { info, left_ms }| {
                let v1::LeaseInfo { id, ttl_ms, owner, name, granted_s, keys, left_ms: _ } = info;
                let granted = if granted_s == 0 { String::new() } else { date(granted_s) };
                let keys = keys.map(|keys| keys.to_string()).unwrap_or_default();
                [
                    id_text(id),
                    ttl_ms.to_string(),
                    left_ms.to_string(),
                    keys,
                    cell(owner.as_bytes()),
                    visible(&name, ""),
                    granted,
                ]
            };
            table(
                &["LEASE", "TTL MS", "LEFT MS", "KEYS", "OWNER", "NAME", "GRANTED"],
                leases.into_iter().map(row),
            )
        }
    }
}

/// Renders a lease's ID and time left, followed by its key count, owner, name and grant time where known.
fn lease_line(LeaseStatus { info, left_ms }: &LeaseStatus) -> String {
    let [left, ttl] = [left_ms, &info.ttl_ms].map(|time_ms| seconds(time_ms.div_ceil(1000)));
    let known = [
        Some(id_text(info.id)),
        Some(format!("{left} left of {ttl}")),
        info.keys.map(|keys| count_keys(usize::try_from(keys).unwrap_or(usize::MAX))),
        (!info.owner.is_empty()).then(|| format!("of {}", cell(info.owner.as_bytes()))),
        (!info.name.is_empty()).then(|| visible(&info.name, "")),
        (info.granted_s > 0).then(|| format!("since {}", date(info.granted_s))),
    ];
    known.into_iter().flatten().collect::<Vec<_>>().join(", ") + "\n"
}

/// Formats a number of seconds, such as `1m 30s`.
pub(super) fn seconds(seconds: u64) -> String {
    humantime::format_duration(Duration::from_secs(seconds)).to_string()
}

fn lease_table(id: u64, ttl_ms: u64) -> String {
    table(&["LEASE", "TTL MS"], [[id_text(id), ttl_ms.to_string()]])
}
