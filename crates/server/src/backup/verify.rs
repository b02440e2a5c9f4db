//! Verifies the files of a stopped node, or a backup. It reads every byte and changes nothing.
//!
//! For a database file, it checks the frame, the checksums, each line, the order and number of the keys, and the state
//! hash. For the log, it checks what a start checks, and that the log reaches back to the newest database file that is
//! whole. The files may be whole, and still be of a node that has stopped for good: that is a finding, too.
//!
//! Caveats: a node can start with a damaged newest database file if the log reaches back to an older one, but here any
//! damage counts. Nothing checks whether the commands in the log can be applied.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use lograft_storage::inspect::{InspectedRecord, Problem, records};
use lograft_storage::snapshot::{
    self, BackupStamp, SnapshotError, SnapshotFile, SnapshotHeader, SnapshotId, has_snapshot_prefix,
    snapshot_path,
};
use lograft_storage::{Directory, DirectoryError, HostOs, Meta, RecordKind};
use lograft_types::{EntryId, LogIndex};

use crate::backup::source::{PipeError, Source};
use crate::server::{StartError, check_backup, check_member_state};
use lograft_actor::snapshot_files::load_threads;

/// How much of a file is read to tell whether it is a database file.
const HEAD_BYTES: u64 = 64;

/// Why nothing can be verified.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The path is neither a data directory nor a database file.
    #[error("{path} is neither a data directory of lograft nor a database file")]
    Neither {
        /// The path.
        path: PathBuf,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The database files cannot be listed.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The backup does not arrive.
    #[error(transparent)]
    Pipe(#[from] PipeError),
    /// The path cannot be read.
    #[error("cannot read {path}: {source}")]
    Io {
        /// The path.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
}

/// What was found.
#[derive(Debug)]
pub struct Findings {
    /// What the directory says about its node; `None` for a single file.
    pub meta: Option<Meta>,
    /// The database files, newest first.
    pub files: Vec<FileFindings>,
    /// The log of a data directory.
    pub log: Option<LogFindings>,
    /// Why no node starts with the directory, whether its files are whole or not.
    pub refusal: Option<StartError>,
}

/// What was found in a database file.
#[derive(Debug)]
pub struct FileFindings {
    /// The file.
    pub path: PathBuf,
    /// What it holds, or what is wrong with it.
    pub result: Result<FileFacts, SnapshotError>,
}

/// A database file that is whole.
#[derive(Clone, Debug)]
pub struct FileFacts {
    /// What identifies it.
    pub id: SnapshotId,
    /// What it says about itself, all of which was checked.
    pub header: SnapshotHeader,
    /// Its size in bytes.
    pub size_bytes: u64,
    /// When and by which version it was taken, if it is a backup that says so.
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

/// What was found in a log.
#[derive(Debug)]
pub struct LogFindings {
    /// The entries that count.
    pub entries: LiveEntries,
    /// Why the records end early, if they do.
    pub problem: Option<Problem>,
}

/// The entries of a log that count: an entry replaces all earlier ones at its index and after it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LiveEntries {
    /// The index of the first one and the last one; `None`: there are none.
    pub range: Option<(LogIndex, EntryId)>,
}

impl LiveEntries {
    /// Takes the next record into account.
    pub fn add(&mut self, record: &InspectedRecord) {
        match record.kind {
            RecordKind::Entry(_) => {
                let first = self.range.map_or(record.index, |(first, _)| first.min(record.index));
                self.range = Some((first, EntryId::new(record.term, record.index)));
            }
            RecordKind::Reset => self.range = None,
            RecordKind::SegmentStart
            | RecordKind::HardState
            | RecordKind::SyncMarker
            | RecordKind::SegmentEnd => {}
        }
    }
}

impl FileFindings {
    /// Whether a newer version wrote the file. It may be whole, but this version cannot tell.
    pub fn is_newer(&self) -> bool {
        matches!(self.result, Err(SnapshotError::Newer { .. }))
    }
}

impl Findings {
    /// How many parts there are, and how many of them are damaged or of a newer version.
    pub fn count(&self) -> (usize, usize) {
        let corrupt_files = self.files.iter().filter(|file| file.result.is_err()).count();
        let log = self.log.iter().count();
        let corrupt_logs = self.log.iter().filter(|log| log.is_corrupt()).count();
        (self.files.len() + log, corrupt_files + corrupt_logs)
    }
}

impl LogFindings {
    /// Whether the node would refuse to start. A start cuts a torn write, and begins a log that does not exist yet.
    pub fn is_corrupt(&self) -> bool {
        match self.problem {
            Some(Problem::Corrupt(_)) => true,
            Some(Problem::Torn(_) | Problem::NoLog(_)) | None => false,
        }
    }
}

/// Verifies a data directory or a database file; `-` stands for stdin.
///
/// # Errors
/// See [`VerifyError`]. Damage is not an error here, but one of the findings.
pub fn verify(path: &Path) -> Result<Findings, VerifyError> {
    if path.is_dir() {
        return directory(path);
    }
    let source = Source::new(path)?;
    let mut head = Vec::new();
    let read = File::open(&source.path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
    read.map_err(|error| VerifyError::Io { path: source.name.clone(), source: error })?;
    if !has_snapshot_prefix(&head) {
        return Err(VerifyError::Neither { path: source.name });
    }
    let file = file(source.name.clone(), source.open());
    Ok(Findings { meta: None, files: vec![file], log: None, refusal: None })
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
    let meta = directory.meta().expect("it is open for inspection").clone();
    // Each file must belong to this cluster, and have the index in its name.
    let found =
        |index| file(snapshot_path(path, index), snapshot::open_at(&HostOs, path, index, meta.cluster_id));
    let files: Vec<FileFindings> = snapshot::list(&HostOs, path)?.into_iter().map(found).collect();
    let newest = files.iter().find_map(|file| file.result.as_ref().ok());
    let snapshot_last = newest.map_or(EntryId::ORIGIN, |facts| facts.header.last);
    let mut log = LogFindings { entries: LiveEntries::default(), problem: None };
    for record in records(HostOs, path, meta.identity(), snapshot_last) {
        match record {
            Ok(record) => log.entries.add(&record),
            Err(problem) => log.problem = Some(problem),
        }
    }
    let usable = check_member_state(path, &meta).and_then(|()| Ok(directory.check_log()?));
    let refusal = usable.and_then(|()| check_backup(&directory)).err();
    Ok(Findings { meta: Some(meta), files, log: Some(log), refusal })
}

#[cfg(test)]
mod tests;
