//! Findings for the reasons why a node rejects writes.

use super::{AUDIT_LOG, COMMIT_STALLED, DISK_FULL, DISK_SLOW, Finding, STATES_DIFFER, replaced_advice, see};
use crate::v1;
use crate::v1::write_blocker::Reason;

/// Returns one finding for each reason that the member `name` reports for rejecting writes.
pub(super) fn findings(name: &str, status: &v1::StatusResponse) -> Vec<Finding> {
    let finding = |blocker: &v1::WriteBlocker| {
        let rejects = format!("{name} rejects writes: {}", blocker.message);
        Some(Finding::error(match blocker.reason() {
            // The cluster-wide checks report a missing leader, because finding the cause needs all members' statuses.
            Reason::NoLeader => return None,
            Reason::DiskFull => format!(
                "the disk of {name} is full, or its data directory cannot be written; {}; writes resume \
                 automatically{}",
                disk_full_advice(status),
                see(DISK_FULL)
            ),
            Reason::QuorumDiskFull => {
                format!("{rejects}: free space on the members whose disks are full{}", see(DISK_FULL))
            }
            // All members share the data limit, so the memory checks report it once.
            Reason::MemoryFull => return None,
            Reason::QuotaExceeded => {
                format!("{rejects}: delete keys, or raise --quota-backend-bytes on all members")
            }
            Reason::DiskStuck => format!(
                "the disk of {name} does not finish a flush, so {name} cannot acknowledge log entries: check that \
                 disk and its file \
                 system; writes resume automatically{}",
                see(DISK_SLOW)
            ),
            Reason::CommitStalled => format!(
                "{name} commits no writes: {}. Check whether the network between the members drops large packets \
                 (an MTU \
                 mismatch), and check its bandwidth and the followers' disks{}",
                blocker.message,
                see(COMMIT_STALLED)
            ),
            Reason::Corrupt if has_sole_voter(status) => format!(
                "the state of the learner {name} differs from that of the only voter, so {name} is not promoted. Either \
                 may be wrong: back up both, and restart them one at a time, which rebuilds each state from its files. \
                 If they still differ, keep the voter's state with `lograft member replace {name}`, or the learner's \
                 with `lograft recover`{}",
                see(STATES_DIFFER)
            ),
            Reason::Corrupt => format!(
                "{rejects}, so nothing is repaired automatically. Start any member that is down: it may decide. \
                 Otherwise back up each member and restart them one at a time, which rebuilds each state from its \
                 files. If they still differ, choose the member to trust, stop all, and run `lograft recover` on its \
                 data directory{}",
                see(STATES_DIFFER)
            ),
            Reason::AuditLog => {
                format!("{rejects}: free space on the disk that holds the --audit-log file{}", see(AUDIT_LOG))
            }
            Reason::ShuttingDown | Reason::Unspecified => rejects,
        }))
    };
    status.write_blockers.iter().filter_map(finding).collect()
}

fn has_sole_voter(status: &v1::StatusResponse) -> bool {
    status.members.iter().filter(|member| !member.learner).count() == 1
}

/// Returns advice for a full disk. Deleting keys is suggested only if the node's data takes most of the used space.
fn disk_full_advice(status: &v1::StatusResponse) -> String {
    let megabytes = |bytes: u64| bytes.div_ceil(1_000_000);
    let Some(v1::DiskUsage { used_bytes, data_dir_bytes, ref replaced }) = status.disk_usage else {
        return "check that the directory exists and that its disk has space".to_owned();
    };
    let other_bytes = used_bytes.saturating_sub(data_dir_bytes);
    let advice = if other_bytes > data_dir_bytes {
        "remove other files, enlarge the file system, or check the directory's permissions and quota"
    } else if status.keys > 0 {
        "delete keys (`lograft del` still works) or enlarge the file system, but never remove the node's own files"
    } else {
        "enlarge the file system"
    };
    let replaced: String = replaced.iter().map(|dir| replaced_advice(&dir.name, dir.size_bytes)).collect();
    format!(
        "on that disk, its data takes {} MB and other files {} MB: {advice}{replaced}",
        megabytes(data_dir_bytes),
        megabytes(other_bytes)
    )
}
