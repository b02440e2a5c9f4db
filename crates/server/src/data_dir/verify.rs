//! Verifies the files of a stopped node, or a backup. Verification reads every byte and changes nothing.
//!
//! A snapshot is checked for its framing, its checksums, the validity of each line, the order and number of its keys,
//! and its state hash. The log gets the same checks as at startup, and must reach back to the newest intact snapshot.
//! Verification also reports if the files are intact but their node may never start again, for example because it was
//! removed from the cluster.
//!
//! A snapshot of etcd is imported as a restore would import it, and compared with the default limits.
//!
//! Caveats: a node can start with a corrupt newest snapshot if the log reaches back to an older one, but verification
//! reports any corruption. Nothing checks whether the commands in the log can be applied.

use std::path::{Path, PathBuf};

use lograft_continuous_backup::keys::Keys;
use lograft_etcd_files::{self as etcd, EtcdError, EtcdFacts};
use lograft_node::Limits;
use lograft_node::space::budget::Budget;
use lograft_storage::inspect::{InspectedRecord, Problem, records};
use lograft_storage::snapshot::{
    self, BackupStamp, SnapshotError, SnapshotFile, SnapshotHeader, SnapshotId, snapshot_path,
};
use lograft_storage::{Directory, DirectoryError, HostOs, Meta, RecordKind, Summary};
use lograft_types::{EntryId, LogIndex};

use super::DataDirError;
use super::open::{check_backup, check_member_state};
use crate::data_dir::source::{Source, SourceError};
use lograft_actor::snapshot_files::load_threads;

/// An error that prevents verification.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The path is neither a data directory nor a snapshot.
    #[error("{path} is neither a Lograft data directory nor a snapshot")]
    Neither {
        /// The path that was to be verified.
        path: PathBuf,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The snapshots cannot be listed.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The backup cannot be read, unpacked or copied to a temporary file.
    #[error(transparent)]
    Source(#[from] SourceError),
}

/// The result of verifying a data directory or a snapshot.
#[derive(Debug, Default)]
pub struct Findings {
    /// The node's metadata (`meta.json`); `None` when verifying a single file.
    pub meta: Option<Meta>,
    /// The results for the snapshots, newest first.
    pub files: Vec<FileFindings>,
    /// The result for the log; `None` when verifying a single file.
    pub log: Option<LogFindings>,
    /// The files that have lost a copy of the metadata or of the log's summary.
    pub corrupt_copies: Vec<PathBuf>,
    /// Why a node would refuse to start with this directory, even if its files are intact.
    pub refusal: Option<DataDirError>,
    /// The result for a snapshot of etcd. If it is present, there are no other results.
    pub etcd: Option<EtcdFindings>,
}

/// The result of verifying a snapshot of etcd.
#[derive(Debug)]
pub struct EtcdFindings {
    /// The snapshot's path.
    pub path: PathBuf,
    /// The snapshot's metadata, or why it cannot be restored.
    pub result: Result<EtcdFacts, EtcdError>,
}

/// The result of verifying one snapshot.
#[derive(Debug)]
pub struct FileFindings {
    /// The snapshot's path.
    pub path: PathBuf,
    /// The snapshot's metadata, or why verification failed.
    pub result: Result<FileFacts, SnapshotError>,
}

/// The metadata of an intact snapshot.
#[derive(Clone, Debug)]
pub struct FileFacts {
    /// The snapshot's identity.
    pub id: SnapshotId,
    /// The snapshot's header, verified against its contents.
    pub header: SnapshotHeader,
    /// The file's size, including the trailer that records when a backup was taken.
    pub size_bytes: u64,
    /// When and by which Lograft version the backup was taken; `None` if the file does not record that.
    pub stamp: Option<BackupStamp>,
}

impl From<&SnapshotFile<HostOs>> for FileFacts {
    fn from(file: &SnapshotFile<HostOs>) -> Self {
        let stamp = file.stamp().cloned();
        let stamp_bytes = stamp.as_ref().map_or(0, |stamp| stamp.encode().len() as u64);
        let size_bytes = file.size_bytes() + stamp_bytes;
        Self { id: file.id(), header: file.header().clone(), size_bytes, stamp }
    }
}

/// The result of verifying a log.
#[derive(Debug)]
pub struct LogFindings {
    /// The index of the first and the id of the last entry that was not overwritten; `None` if the log has no entries.
    pub entries: Option<(LogIndex, EntryId)>,
    /// The problem that stopped the scan of the log, such as a torn write or corruption; `None` if there was none.
    pub problem: Option<Problem>,
}

impl LogFindings {
    /// Updates the range of live entries with the next log record. An entry record overwrites all previously
    /// written entries with the same or a higher index.
    fn add(&mut self, record: &InspectedRecord) {
        match record.kind {
            RecordKind::Entry(_) => {
                let first = self.entries.map_or(record.index, |(first, _)| first.min(record.index));
                self.entries = Some((first, EntryId::new(record.term, record.index)));
            }
            RecordKind::Reset => self.entries = None,
            RecordKind::SegmentStart
            | RecordKind::HardState
            | RecordKind::SyncMarker
            | RecordKind::SegmentEnd => {}
        }
    }
}

impl FileFindings {
    /// Whether a newer version wrote the file, so that this version cannot verify it.
    pub fn is_newer(&self) -> bool {
        matches!(self.result, Err(SnapshotError::Newer { .. }))
    }
}

impl Findings {
    /// Returns the number of verified parts (snapshots and log), and how many of them are corrupt or too new.
    pub fn count(&self) -> (usize, usize) {
        let corrupt_files = self.files.iter().filter(|file| file.result.is_err()).count();
        let log = self.log.iter().count();
        let corrupt_logs = self.log.iter().filter(|log| log.is_corrupt()).count();
        let corrupt_etcd = self.etcd.iter().filter(|etcd| matches!(etcd.result, Err(EtcdError::Corrupt(_))));
        (
            self.files.len() + log + self.etcd.iter().count() + self.corrupt_copies.len(),
            corrupt_files + corrupt_logs + corrupt_etcd.count() + self.corrupt_copies.len(),
        )
    }
}

impl LogFindings {
    /// Whether the log prevents startup. A torn write or a missing log does not: startup truncates or creates the log.
    pub fn is_corrupt(&self) -> bool {
        match self.problem {
            Some(Problem::Corrupt(_)) => true,
            Some(Problem::Torn(_) | Problem::NoLog(_)) | None => false,
        }
    }
}

/// Verifies a data directory or a snapshot; `-` stands for stdin.
///
/// # Errors
/// Fails if `path` is unreadable, in use, or not a data directory or snapshot. Corruption is a finding, not an error.
pub fn verify(path: &Path) -> Result<Findings, VerifyError> {
    verify_with_progress(path, &Keys::default(), |_, _| {})
}

/// Like [`verify`]. For each pass over a snapshot of etcd, calls `progress` with the bytes read and their total.
///
/// # Errors
/// See [`verify`].
pub fn verify_with_progress(
    path: &Path,
    keys: &Keys,
    mut progress: impl FnMut(u64, u64),
) -> Result<Findings, VerifyError> {
    if path.is_dir() {
        return directory(path);
    }
    let source = Source::new(path, keys)?;
    if etcd::is_snapshot(&source.path) {
        let result = match etcd::import(&source.path, &Limits::default(), Budget::default(), &mut progress) {
            Err(EtcdError::Io(error)) => {
                return Err(SourceError::Unreadable { name: source.name, source: error }.into());
            }
            result => result.map(|(_, facts)| facts),
        };
        let etcd = Some(EtcdFindings { path: source.name, result });
        return Ok(Findings { etcd, ..Findings::default() });
    }
    if !source.has_snapshot_prefix {
        return Err(VerifyError::Neither { path: source.name });
    }
    let file = file(source.name.clone(), source.open());
    Ok(Findings { files: vec![file], ..Findings::default() })
}

fn file(path: PathBuf, opened: Result<SnapshotFile<HostOs>, SnapshotError>) -> FileFindings {
    let result = opened.and_then(|file| {
        lograft_node::verify(&file, load_threads())?;
        Ok(FileFacts::from(&file))
    });
    FileFindings { path, result }
}

fn directory(path: &Path) -> Result<Findings, VerifyError> {
    // Keeps the directory locked until the end, so that no node starts and writes meanwhile.
    let directory = Directory::open_for_inspection(path).map_err(|error| match error {
        DirectoryError::NoMeta { path } => VerifyError::Neither { path },
        error => VerifyError::Directory(error),
    })?;
    let meta = directory.meta().expect("an inspected directory should have metadata").clone();
    // Each snapshot must belong to this cluster, and its last index must match the index in its file name.
    let found =
        |index| file(snapshot_path(path, index), snapshot::open_at(&HostOs, path, index, meta.cluster_id));
    let files: Vec<FileFindings> = snapshot::list(&HostOs, path)?.into_iter().map(found).collect();
    let newest = files.iter().find_map(|file| file.result.as_ref().ok());
    let snapshot_last = newest.map_or(EntryId::ORIGIN, |facts| facts.header.last);
    let mut log = LogFindings { entries: None, problem: None };
    for record in records(HostOs, path, meta.identity(), snapshot_last) {
        match record {
            Ok(record) => log.add(&record),
            Err(problem) => log.problem = Some(problem),
        }
    }
    let usable = check_member_state(&directory, &meta).and_then(|()| Ok(directory.check_log()?));
    let refusal = usable.and_then(|()| check_backup(&directory)).err();
    let copies = [Directory::scrub(path), Summary::find_corruption(&HostOs, path, meta.identity())];
    let has_copies = meta.state.has_log() && !meta.needs_conversion();
    let corrupt_copies = copies.into_iter().flatten().filter(|_| has_copies && refusal.is_none()).collect();
    Ok(Findings { meta: Some(meta), corrupt_copies, files, log: Some(log), refusal, etcd: None })
}

#[cfg(test)]
mod tests;
