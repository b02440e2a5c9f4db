//! Findings about the members' memory. A full history is no problem, because it gives way to the data.

use crate::cluster::Cluster;
use crate::v1::write_blocker::Reason;
use crate::{Finding, MEMORY_FULL, see, v1};

/// The share of the data limit from which on there is a warning, as in the Prometheus alert.
const NEAR_PERCENT: u64 = 80;

/// The share of its memory limit from which on a member is short of memory, as in the Prometheus alert.
const SHORT_PERCENT: u64 = 90;

const REMEDY: &str = "delete keys (`lograft du` finds the largest), or raise the voters' memory limits";

pub(super) fn findings(cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut voters = Vec::new();
    for member in cluster.members() {
        let name = member.name.as_str();
        if let Some(need) = unmet_need(cluster, member) {
            let text = format!(
                "the learner {name} waits for {need}; start it with such a limit, or run `lograft member remove {name}`"
            );
            let has_stopped =
                cluster.member_status(member.id).is_none() && cluster.probe_failure(member).is_some();
            let finding = if has_stopped { Finding::error(text) } else { Finding::warning(text) };
            findings.push(finding.for_member(name));
        }

        let Some(memory) = cluster.member_status(member.id).and_then(|status| status.memory.as_ref()) else {
            continue;
        };
        findings.extend(check_shortage(name, memory));
        if !member.learner && memory.limit_bytes > 0 {
            voters.push((name, memory));
        }
    }

    findings.extend(cluster.statuses().find_map(check_full));

    voters.sort_by_key(|(_, memory)| memory.limit_bytes);
    if let [(name, smallest), .., (_, largest)] = voters.as_slice()
        // Machines of the same type differ slightly in their memory.
        && smallest.limit_bytes < largest.limit_bytes / 32 * 31
    {
        let text = format!(
            "{name} is the smallest voter: its memory limit of {} ({}) allows the cluster {} of data",
            mebibytes(smallest.limit_bytes),
            smallest.limit_source,
            mebibytes(smallest.own_data_limit_bytes)
        );
        findings.push(Finding::ok(text).for_member(name));
    }
    if let Some((_, smallest)) = voters.first() {
        findings.extend(check_data(smallest));
    }
    findings
}

/// What a learner waits for, if that is memory. Such a learner stops, so the other members report it.
pub(super) fn unmet_need<'a>(cluster: &Cluster<'a>, member: &v1::Member) -> Option<&'a str> {
    let mut known = cluster.statuses().flat_map(|status| &status.members);
    known.find(|known| known.id == member.id && known.lacks_memory).map(|known| known.waits_for.as_str())
}

fn check_shortage(name: &str, memory: &v1::MemoryStatus) -> Option<Finding> {
    if memory.limit_bytes == 0 {
        let text = format!(
            "{name} does not know how much memory it has, so the kernel may kill it before it refuses writes: set \
             --memory-limit"
        );
        return Some(Finding::warning(text).for_member(name));
    }
    if memory.used_bytes < memory.limit_bytes / 100 * SHORT_PERCENT {
        return None;
    }
    let text = format!(
        "{name} is short of memory: it uses {} of {}; raise its limit, or move clients to other members{}",
        mebibytes(memory.used_bytes),
        mebibytes(memory.limit_bytes),
        see(MEMORY_FULL)
    );
    Some(Finding::warning(text).for_member(name))
}

fn check_full(status: &v1::StatusResponse) -> Option<Finding> {
    let blocker = status.write_blockers.iter().find(|blocker| blocker.reason() == Reason::MemoryFull)?;
    let figures = status.memory.as_ref().map_or_else(String::new, |memory| {
        format!(", and takes {} of {}", mebibytes(memory.data_bytes), mebibytes(memory.data_limit_bytes))
    });
    Some(Finding::error(format!(
        "the cluster rejects writes that add data: {}{figures}; {REMEDY}{}",
        blocker.message,
        see(MEMORY_FULL)
    )))
}

/// Warns of data that is near its limit. At the limit, [`check_full`] reports it.
fn check_data(memory: &v1::MemoryStatus) -> Option<Finding> {
    let near = memory.data_limit_bytes / 100 * NEAR_PERCENT..memory.data_limit_bytes;
    if !near.contains(&memory.data_bytes) {
        return None;
    }
    Some(Finding::warning(format!(
        "the data takes {} of memory, and cannot grow beyond {}: {REMEDY}{}",
        mebibytes(memory.data_bytes),
        mebibytes(memory.data_limit_bytes),
        see(MEMORY_FULL)
    )))
}

fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}
