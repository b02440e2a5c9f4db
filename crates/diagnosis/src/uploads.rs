//! Findings about the continuous backup.

use super::{BACKUP_BEHIND, Finding, see, short_duration};
use crate::v1;

/// Three times what the backup promises, so that an election is no finding.
const MAX_LAG_MS: u64 = 30_000;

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

/// Checks a member's backup, and that it has the same URL as the members in `all`.
pub(super) fn finding<'a>(
    status: &v1::StatusResponse,
    mut all: impl Iterator<Item = &'a v1::StatusResponse>,
) -> Option<Finding> {
    let (name, first) = (&status.name, all.find_map(|other| other.backup.as_ref())?);
    let Some(backup) = status.backup.as_ref().filter(|own| own.url == first.url) else {
        return Some(Finding::warning(format!(
            "{name} does not have --backup-url {}, so no write reaches that backup while it leads",
            first.url
        )));
    };
    let (url, newest) = (&backup.url, newest_backed_up(status));
    if !is_backup_behind(backup) {
        return newest.map(|newest| Finding::ok(format!("the backup at {url} is current: {newest}")));
    }
    let newest = newest.map_or_else(String::new, |newest| format!(" (it has {newest})"));
    let cause = if backup.error.is_empty() { "an upload is slow" } else { &backup.error };
    Some(Finding::warning(format!(
        "{name} has not updated the backup at {url} for {} s{newest}: {cause}{}",
        backup.lag_ms / 1000,
        see(BACKUP_BEHIND)
    )))
}
