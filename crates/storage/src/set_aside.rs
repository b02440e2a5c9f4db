//! The copies of a member's data that a node has set aside for its operator. It never reads or deletes them.

use std::io;
use std::path::{Path, PathBuf};

use lograft_os::{HostOs, Os};

/// Followed by a member id: the files of an earlier identity of the member.
pub(crate) const REPLACED_PREFIX: &str = "replaced-";
/// Followed by a cluster id: the files that `lograft recover` has replaced.
pub const RECOVERY_PREFIX: &str = "before-recovery-";
/// The files of an older format, after their conversion.
pub const CONVERSION_DIR: &str = "before-conversion";
/// etcd's database and snapshots, after a takeover.
pub const ETCD_DIR: &str = "snap.etcd";
/// Ends the name of each segment of etcd's log, after a takeover.
pub(crate) const ETCD_SEGMENT_SUFFIX: &str = ".etcd";

/// Returns the copies in `data_dir`, and in the directory of etcd's log.
///
/// # Errors
/// Fails if a directory cannot be listed.
pub fn find(data_dir: &Path, etcd_wal_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let is_copy = |name: &String| {
        [REPLACED_PREFIX, RECOVERY_PREFIX, CONVERSION_DIR, ETCD_DIR]
            .iter()
            .any(|start| name.starts_with(start))
    };
    let mut paths: Vec<_> =
        HostOs.list(data_dir)?.into_iter().filter(is_copy).map(|name| data_dir.join(name)).collect();
    paths.sort_unstable();

    if HostOs.is_dir(etcd_wal_dir)
        && HostOs.list(etcd_wal_dir)?.iter().any(|name| name.ends_with(ETCD_SEGMENT_SUFFIX))
    {
        paths.push(etcd_wal_dir.join(format!("*.wal{ETCD_SEGMENT_SUFFIX}")));
    }
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcds_segments_are_found_wherever_its_log_was() {
        let [data, elsewhere] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for wal_dir in [data.path().join("wal"), elsewhere.path().join("wal")] {
            assert!(find(data.path(), &wal_dir).unwrap().is_empty());
            HostOs.make_dir(&wal_dir).unwrap();
            HostOs.write_file(&wal_dir.join("0-0.wal"), b"a stub").unwrap();
            assert!(find(data.path(), &wal_dir).unwrap().is_empty());
            HostOs.write_file(&wal_dir.join("0-0.wal.etcd"), b"").unwrap();
            assert_eq!(find(data.path(), &wal_dir).unwrap(), [wal_dir.join("*.wal.etcd")]);
        }
    }
}
