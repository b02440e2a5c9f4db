//! Findings for members that have lost their data directory, and rejoin by themselves.

use super::{Cluster, DIRECTORY_LOST, Error, Finding, ProbeFailure, see, short_duration};
use crate::v1;

/// A replacement is reported for this many days.
const REPORTED_DAYS: u64 = 7;

/// Why the leader has not replaced `member` by the empty node that has its name.
pub(super) fn leaders_reason<'a>(cluster: &Cluster<'a>, member: &v1::Member) -> Option<&'a str> {
    let (known, _) = cluster.known_to_leader(member)?;
    (!known.rejoin_waits_for.is_empty()).then_some(known.rejoin_waits_for.as_str())
}

/// Why a node waits to rejoin, according to the error that it returns instead of a status. This needs no leader.
pub(super) fn own_reason(error: &Error) -> Option<&str> {
    let Error::Rejoining(status) = error else { return None };
    Some(status.trim_start_matches("rejoining: "))
}

/// Names what a quorum lacks of `member`. An empty node in its place already runs, but cannot vote.
pub(super) fn what_to_bring_back(cluster: &Cluster<'_>, member: &v1::Member) -> String {
    if let Some(ProbeFailure::Direct(error)) = cluster.probe_failure(member)
        && own_reason(error).is_some()
    {
        return format!("{} with its original data directory", member.name);
    }
    member.name.clone()
}

pub(super) fn describe_wait(who: &str, reason: &str) -> String {
    let reference = see(DIRECTORY_LOST);
    let reason = reason.strip_suffix(reference.as_str()).unwrap_or(reason);
    format!("{who} has an empty data directory, and is rejoining: {reason}{reference}")
}

pub(super) fn findings(cluster: &Cluster<'_>, member: &v1::Member) -> Vec<Finding> {
    let findings = check_waiting(cluster, member).into_iter().chain(check_replacements(cluster, member));
    findings.map(|finding| finding.for_member(&member.name)).collect()
}

fn check_waiting(cluster: &Cluster<'_>, member: &v1::Member) -> Option<Finding> {
    let reason = leaders_reason(cluster, member)?;
    let name = &member.name;
    let text = describe_wait(&format!("a node named {name}"), reason);
    // While the member itself runs, the waiting node is a clone, which costs the cluster nothing.
    let is_down = cluster.member_status(member.id).is_none() && cluster.probe_failure(member).is_some();
    Some(if is_down { Finding::error(text) } else { Finding::warning(text) })
}

fn check_replacements(cluster: &Cluster<'_>, member: &v1::Member) -> Option<Finding> {
    let now_ms = cluster.newest()?.clock_ms;
    let ages_ms = member.rejoin_times_ms.iter().map(|time_ms| now_ms.saturating_sub(*time_ms));
    let recent: Vec<_> = ages_ms.filter(|age_ms| *age_ms < REPORTED_DAYS * 86_400_000).collect();
    let age = short_duration(*recent.last()?);

    let text = format!("{} lost its data directory, and was replaced {age} ago", member.name);
    if recent.len() == 1 {
        return Some(Finding::ok(text));
    }
    Some(Finding::warning(format!(
        "{text}; it has rejoined repeatedly in the last {REPORTED_DAYS} days: check that its volume is persistent{}",
        see(DIRECTORY_LOST)
    )))
}
