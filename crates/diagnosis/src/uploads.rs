//! Findings about the continuous backup.

use lograft_types::uploads::MAX_LAG_MS;

use super::{BACKUP_BEHIND, Finding, see, short_duration};
use crate::v1;

/// The daily check, and half a day for it to run.
const MAX_CHECK_AGE_MS: u64 = 36 * 3600 * 1000;

/// Describes the backup's newest write, if this node knows it: "revision 12, written 3 s ago".
pub fn newest_backed_up(status: &v1::StatusResponse) -> Option<String> {
    let backup = status.backup.as_ref().filter(|backup| backup.newest_write_ms > 0)?;
    let age = short_duration(status.clock_ms.saturating_sub(backup.newest_write_ms));
    Some(format!("revision {}, written {age} ago", backup.revision))
}

/// Whether a backup needs an operator's attention.
pub fn is_backup_behind(backup: &v1::BackupStatus) -> bool {
    backup.lag_ms > MAX_LAG_MS || !backup.error.is_empty()
}

/// Describes the last good check: "checked 5 h ago". `clock_ms` is the time of the node that reports it.
pub fn last_backup_check(backup: &v1::BackupStatus, clock_ms: u64) -> String {
    if backup.checked_ms == 0 {
        return "not checked yet".to_owned();
    }
    format!("checked {} ago", short_duration(clock_ms.saturating_sub(backup.checked_ms)))
}

/// The flags and values with which another member gets the same backup.
pub fn backup_flags(backup: &v1::BackupStatus) -> Vec<(&'static str, String)> {
    let mut flags = vec![("--backup-url", backup.url.clone())];
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];
    flags.push(("--backup-retention", in_largest_unit(backup.retention_ms, &units)));
    flags.push(("--backup-log-bytes", in_largest_unit(backup.log_bytes, &[("MiB", 1 << 20), ("", 1)])));
    if !backup.key_file.is_empty() {
        flags.push(("--backup-key-file", backup.key_file.clone()));
    }
    flags
}

fn in_largest_unit(number: u64, units: &[(&str, u64)]) -> String {
    let (unit, size) =
        units.iter().find(|(_, size)| number.is_multiple_of(*size)).expect("the last unit should be 1");
    format!("{}{unit}", number / size)
}

/// What must be the same on all members. The path of the key file need not be.
fn settings(backup: &v1::BackupStatus) -> Vec<String> {
    let flags = backup_flags(&v1::BackupStatus { key_file: String::new(), ..backup.clone() });
    let mut settings: Vec<_> = flags.iter().map(|(flag, value)| format!("{flag} {value}")).collect();
    if backup.key_ids.is_empty() {
        settings.push("no --backup-key-file".to_owned());
    } else {
        settings.push(format!("--backup-key-file with the keys {}", backup.key_ids.join(" and ")));
    }
    settings
}

/// Returns a member whose backup settings are the most common ones, if any has a backup.
pub fn usual_backup<'a>(members: &[&'a v1::StatusResponse]) -> Option<(&'a str, &'a v1::BackupStatus)> {
    let backups: Vec<_> =
        members.iter().filter_map(|status| Some((&*status.name, status.backup.as_ref()?))).collect();
    let rank = |(_, backup): &(&str, &v1::BackupStatus)| {
        let copies = backups.iter().filter(|(_, other)| settings(other) == settings(backup)).count();
        (copies, backup.key_ids.len(), backup.uploading)
    };
    backups.iter().copied().max_by_key(rank)
}

/// Checks the backup of a cluster, given the status of each member that has answered.
pub(super) fn findings(members: &[&v1::StatusResponse]) -> Vec<Finding> {
    if members.is_empty() {
        return Vec::new();
    }
    let Some(usual) = usual_backup(members) else {
        return vec![Finding::ok("no continuous backup is configured (--backup-url)")];
    };
    let mut findings = Vec::new();
    for status in members {
        let mut found: Vec<_> = differences(status, usual).into_iter().map(Finding::warning).collect();
        match lasting_failure(status, members) {
            Some(text) => found.push(Finding::error(text + &see(BACKUP_BEHIND))),
            None => found.extend(problems(status).into_iter().map(Finding::warning)),
        }
        findings.extend(found.into_iter().map(|finding| finding.for_member(&status.name)));
    }
    // "Current" means that it can be restored, whichever member leads next.
    if members.iter().filter_map(|status| status.backup.as_ref()).all(|backup| backup.check_error.is_empty())
    {
        findings.extend(members.iter().filter_map(|status| current(status)));
    }
    findings
}

fn differences(status: &v1::StatusResponse, (other, usual): (&str, &v1::BackupStatus)) -> Vec<String> {
    let name = &status.name;
    let Some(backup) = status.backup.as_ref().filter(|own| own.url == usual.url) else {
        return vec![format!(
            "{name} does not have --backup-url {}, so no write reaches that backup while it leads",
            usual.url
        )];
    };
    let different = settings(backup).into_iter().zip(settings(usual)).filter(|(own, usual)| own != usual);
    different
        .map(|(own, usual)| {
            format!("{name} has {own}, but {other} has {usual}: give all members the same backup settings")
        })
        .collect()
}

/// Describes a failure that is more than an outage of the target, and so will not pass by itself.
fn lasting_failure(status: &v1::StatusResponse, members: &[&v1::StatusResponse]) -> Option<String> {
    let backup = status.backup.as_ref()?;
    let name = &status.name;
    let url = &backup.url;
    let cause = if backup.error.is_empty() { &backup.check_error } else { &backup.error };
    let mut all = members.iter().filter_map(|member| member.backup.as_ref());
    if backup.lacks_key {
        Some(format!("{name} cannot use the backup at {url}, and no retry can help: {cause}"))
    } else if backup.never_worked && !all.any(|other| other.url == *url && other.has_worked) {
        Some(format!("the backup at {url} has never worked, and {name} cannot upload to it: {cause}"))
    } else {
        None
    }
}

fn problems(status: &v1::StatusResponse) -> Vec<String> {
    let Some(backup) = &status.backup else { return Vec::new() };
    let name = &status.name;
    let url = &backup.url;
    let check_age_ms = status.clock_ms.saturating_sub(backup.checked_ms);

    let mut problems = Vec::new();
    if is_backup_behind(backup) {
        let newest =
            newest_backed_up(status).map_or_else(String::new, |newest| format!(" (it has {newest})"));
        let cause = if backup.error.is_empty() { "an upload is slow" } else { &backup.error };
        problems.push(format!(
            "{name} has not updated the backup at {url} for {} s{newest}: {cause}",
            backup.lag_ms / 1000
        ));
    }
    if !backup.check_error.is_empty() {
        problems.push(format!("the backup at {url} fails the check of {name}: {}", backup.check_error));
    } else if backup.uploading && backup.checked_ms > 0 && check_age_ms > MAX_CHECK_AGE_MS {
        problems
            .push(format!("the backup at {url} has not passed a check for {}", short_duration(check_age_ms)));
    }
    if !backup.incident.is_empty() {
        problems.push(format!("{name} reports that {}", backup.incident));
    }
    problems.into_iter().map(|problem| problem + &see(BACKUP_BEHIND)).collect()
}

fn current(status: &v1::StatusResponse) -> Option<Finding> {
    let backup = status.backup.as_ref().filter(|backup| !is_backup_behind(backup))?;
    let mut text = format!("the backup at {} is current: {}", backup.url, newest_backed_up(status)?);
    let check = last_backup_check(backup, status.clock_ms);
    let encryption = if backup.key_ids.is_empty() { "not encrypted" } else { "encrypted" };
    text += &format!(", {check}, {encryption}, series {}", backup.series);
    if backup.forbids_deletion {
        text += "; the target forbids deletion, so nothing expires";
    }
    if backup.keeps_versions {
        text += "; the bucket is versioned, so nothing expires, not even purged values, unless a lifecycle rule removes \
                 noncurrent versions";
    }
    Some(Finding::ok(text).for_member(&status.name))
}
