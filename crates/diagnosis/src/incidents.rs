//! Findings for the corruption that a node has detected.

use super::{CORRUPTION, Finding, see};
use crate::v1;

/// A repaired incident is reported for this many days.
const REPORTED_DAYS: u64 = 7;

/// The kinds of incidents that point to the same hardware, with what they affect and the remedy. A disagreement points
/// to no member, and is reported as a write blocker.
const SUSPECTS: [(&[&str], &str, &str); 2] = [
    (&["log", "snapshot", "metadata"], "files", "replace this disk"),
    (&["memory", "divergence"], "state", "test this machine's memory; if that is sound, report a bug"),
];

/// Returns at most one finding for the disk of the member `name`, and one for its memory.
pub(super) fn findings(name: &str, status: &v1::StatusResponse) -> Vec<Finding> {
    let is_recent = |incident: &v1::Incident| {
        status.clock_ms.saturating_sub(incident.time_ms) < REPORTED_DAYS * 86_400_000
    };
    let finding = |(kinds, part, remedy): (&[&str], &str, &str)| {
        let incidents = status.incidents.iter().filter(|incident| kinds.contains(&incident.kind.as_str()));
        let remedy = format!("{remedy}{}", see(CORRUPTION));
        if let Some(v1::Incident { detail, .. }) = incidents.clone().find(|incident| !incident.repaired) {
            return Some(Finding::error(format!(
                "{name} is repairing corruption in its {part} ({detail}), which needs a leader and free disk space; then {remedy}"
            )));
        }
        let recent: Vec<_> = incidents.filter(|incident| is_recent(incident)).collect();
        let times = if recent.len() == 1 { "once" } else { "repeatedly" };
        let detail = &recent.last()?.detail;
        Some(Finding::warning(format!(
            "{name} has repaired corruption in its {part} {times} in the last {REPORTED_DAYS} days ({detail}): {remedy}"
        )))
    };
    SUSPECTS.into_iter().filter_map(finding).collect()
}
