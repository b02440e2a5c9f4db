//! The format versions of a data directory. Every one opens.
//!
//! From release 0.2 on, there is one for each feature level, and only the state machine's rules differ. A node continues
//! with such files as they are. Older directories are only read, until they are [converted](Meta::needs_conversion).

use std::path::Path;

use lograft_os::{HostOs, Os};
use lograft_types::{Ancestor, ClusterId, Instance, level};
use serde_json::{Value, json};

use super::{DirectoryError, Meta};
use crate::segment::segment_id;

/// The format of a new directory. The node may be joining a cluster that can still be rolled back.
pub const FORMAT_VERSION: u32 = format_at(level::PREVIOUS);

/// The last format of the commits before release 0.1. Their `meta.json` may lack its checksum.
pub(crate) const LAST_EARLY_FORMAT: u32 = 2;

/// The first format whose log has a summary.
pub(crate) const SUMMARY_FORMAT: u32 = 5;

/// Before [`SUMMARY_FORMAT`], this empty file has shown that the log was created.
pub(super) const LOG_MARKER_FILE: &str = "log.started";

/// The format of a directory whose cluster has this feature level.
const fn format_at(feature_level: u32) -> u32 {
    feature_level.saturating_add(5)
}

impl Meta {
    /// Whether the directory is from before release 0.2. The state that such a log yields depends on where its replay
    /// begins, so all members must continue from one member's state.
    pub const fn needs_conversion(&self) -> bool {
        self.format_version < format_at(level::BASE)
    }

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
    Ok(())
}

/// Gives the metadata in `dir`, which has the format `found`, the fields of the current format.
pub(super) fn migrate(dir: &Path, found: u64, meta: &mut Value) {
    if found == 1 {
        // Any constant will do until the conversion draws one.
        meta["incarnation"] = json!(1);
        meta["standing"] = json!("member");
    }
    // A copy may lack the marker, because it is empty.
    let shows_log = |name: &String| name == LOG_MARKER_FILE || segment_id(name).is_some();
    if found < u64::from(SUMMARY_FORMAT) && HostOs.list(dir).is_ok_and(|names| names.iter().any(shows_log)) {
        meta["has_log"] = json!(true);
    }
    // Up to release 0.3, only the id of the latest ancestor was recorded.
    if let Some(id) = meta["replaces"].as_u64()
        && meta["ancestors"].is_null()
    {
        meta["ancestors"] = json!([Ancestor { instance: Instance::new(ClusterId::new(id)), branch: None }]);
    }
}
