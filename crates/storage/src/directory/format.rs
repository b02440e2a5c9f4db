//! The format versions of a data directory. There is one for each feature level.

use std::path::Path;

use lograft_types::level;

use super::{DirectoryError, Meta};

/// The format of a new directory, which is the oldest that this version reads: the node may be joining a cluster that
/// can still be rolled back.
pub const FORMAT_VERSION: u32 = format_at(level::PREVIOUS);

/// The format of release 0.1, from which there is no rolling upgrade.
const FORMAT_OF_0_1: u64 = 4;

/// The format of a directory whose cluster has this feature level.
const fn format_at(feature_level: u32) -> u32 {
    feature_level.saturating_add(5)
}

impl Meta {
    /// Raises the format to that of a feature level, so that older releases refuse the directory. It never falls.
    #[must_use]
    pub fn requiring(mut self, feature_level: u32) -> Self {
        if let Some(release) = level::release(feature_level)
            && self.format_version < format_at(feature_level)
        {
            self.format_version = format_at(feature_level);
            self.release = Some(release.to_owned());
        }
        self
    }
}

/// Checks that this version reads the format `found`. `release` is the one that the directory names.
pub(super) fn check_format(dir: &Path, found: u64, release: Option<&str>) -> Result<(), DirectoryError> {
    let path = dir.to_owned();
    let known = format_at(level::CURRENT);
    if found > u64::from(known) {
        return Err(DirectoryError::NewerFormat {
            path,
            found,
            known,
            program: level::program_name(release),
        });
    }
    if found >= u64::from(FORMAT_VERSION) {
        return Ok(());
    }

    let successor = (level::BASE..=level::CURRENT).find(|level| u64::from(format_at(*level)) == found + 1);
    let remedy = match successor {
        Some(next) if next > level::BASE => {
            let program = level::program_name(level::release(next));
            format!("Upgrade the cluster to {program} first, and run `lograft upgrade --finalize`")
        }
        Some(_) | None => {
            let program = if found == FORMAT_OF_0_1 { "lograft 0.1" } else { "the version that wrote it" };
            format!(
                "To move the data, start the cluster with {program}, run `lograft backup`, and restore that file into \
                 an empty directory on every member with this version's `lograft restore`"
            )
        }
    };
    Err(DirectoryError::OlderFormat { path, found, remedy })
}
