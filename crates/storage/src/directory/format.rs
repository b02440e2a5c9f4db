//! The format versions of a data directory. There is one for each feature level.

use std::path::Path;

use lograft_types::level::{self, TooOld};

use super::{DirectoryError, Meta};

/// The format of a new directory. The node may be joining a cluster that can still be rolled back.
pub const FORMAT_VERSION: u32 = format_at(level::PREVIOUS);

/// The oldest format that this version opens. Release 0.5 creates a directory in the format before it, without naming
/// a release, and keeps that until it learns its cluster's level.
const OLDEST_FORMAT: u64 = 9;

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
    if found >= OLDEST_FORMAT || (found == OLDEST_FORMAT - 1 && release.is_none()) {
        return Ok(());
    }
    if found >= u64::from(format_at(level::OLDEST)) {
        let next_level = found + 1 - u64::from(format_at(0));
        let release = u32::try_from(next_level).ok().and_then(level::release);
        return Err(DirectoryError::SkippedRelease { path, program: level::program_name(release) });
    }
    Err(DirectoryError::TooOld { path, why: TooOld })
}
