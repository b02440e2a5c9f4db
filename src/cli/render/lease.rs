//! Renders lease responses.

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

/// Renders the lease list.
pub(in super::super) fn list(format: Format, answer: v1::LeaseListResponse) -> String {
    match format {
        Format::Simple => answer.leases.iter().map(lease_line).collect(),
        Format::Json => line(&answer),
        Format::Table => {
            let row = |v1::LeaseInfo { id, ttl_ms, owner, name, granted_s }| {
                let granted = if granted_s == 0 { String::new() } else { date(granted_s) };
                [id_text(id), ttl_ms.to_string(), owner, visible(&name, ""), granted]
            };
            table(&["LEASE", "TTL MS", "OWNER", "NAME", "GRANTED"], answer.leases.into_iter().map(row))
        }
    }
}

/// Renders a lease's ID, followed by its owner, name and grant time where known.
fn lease_line(lease: &v1::LeaseInfo) -> String {
    let known = [
        (!lease.owner.is_empty()).then(|| format!("of {}", lease.owner)),
        (!lease.name.is_empty()).then(|| visible(&lease.name, "")),
        (lease.granted_s > 0).then(|| format!("since {}", date(lease.granted_s))),
    ];
    let known: Vec<_> = [id_text(lease.id)].into_iter().chain(known.into_iter().flatten()).collect();
    known.join(", ") + "\n"
}

fn lease_table(id: u64, ttl_ms: u64) -> String {
    table(&["LEASE", "TTL MS"], [[id_text(id), ttl_ms.to_string()]])
}
