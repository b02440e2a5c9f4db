//! The location and the status of a continuous backup.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use crate::Revision;

/// Where a continuous backup is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupUrl {
    /// `file:///PATH`. The path is taken literally.
    Directory(PathBuf),
    /// `s3://BUCKET/PREFIX`.
    S3 {
        /// The bucket's name.
        bucket: String,
        /// The start of all keys, without a slash at either end. It may be empty.
        prefix: String,
    },
}

impl BackupUrl {
    /// Parses a URL.
    ///
    /// # Errors
    /// Fails if it has another form. The message does not quote it, because it might contain credentials.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        match text.split_once("://") {
            Some(("file", path)) if path.starts_with('/') => Ok(Self::Directory(path.into())),
            Some(("s3", path)) if path.contains(['@', '?']) => {
                Err("an S3 URL takes no credentials or options: set the AWS_* variables")
            }
            Some(("s3", path)) => {
                let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
                if bucket.is_empty()
                    || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
                {
                    return Err(
                        "expected s3://BUCKET/PREFIX; another server than AWS goes into AWS_ENDPOINT_URL",
                    );
                }
                Ok(Self::S3 { bucket: bucket.to_owned(), prefix: prefix.trim_matches('/').to_owned() })
            }
            Some(_) | None => Err("expected s3://BUCKET/PREFIX or file:///ABSOLUTE/PATH"),
        }
    }
}

impl fmt::Display for BackupUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(f, "file://{}", path.display()),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

/// The longest lag that needs no attention: three times what the backup promises, to allow for an election.
pub const MAX_LAG_MS: u64 = 30_000;

/// For how long an incident of the backup is reported.
const INCIDENT_MS: u64 = 24 * 3600 * 1000;

/// A part of the work for a backup, which can fail by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackupTask {
    /// Brings the backup up to date.
    Upload,
    /// Uploads a snapshot beside the entries.
    Snapshot,
    /// Removes old objects.
    Expiry,
    /// Rereads what the latest restore needs.
    Check,
    /// Looks for the newest objects, on a member that does not upload.
    Probe,
    /// Rereads the key file.
    KeyFile,
}

/// Why the last attempt of a task has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskFailure {
    /// What is at fault.
    pub culprit: Culprit,
    /// The error, for operators.
    pub message: String,
}

/// What has made a task fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Culprit {
    /// The target, or what it contains.
    Target,
    /// A key that is missing or wrong.
    Key,
    /// The node itself, as during an election.
    Node,
}

/// What a node knows of its cluster's continuous backup. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupStatus {
    /// The configured URL.
    pub url: String,
    /// The node's `--backup-retention`.
    pub retention_ms: u64,
    /// The node's `--backup-log-bytes`.
    pub log_bytes: u64,
    /// The node's `--backup-key-file`; empty if it has none.
    pub key_file: String,
    /// A short hash for each key in that file, in order.
    pub key_ids: Vec<String>,
    /// The name of the cluster's series; empty if unknown.
    pub series: String,
    /// When this node last found nothing to be missing, or began to upload; `None` while another member uploads.
    pub current_at_ms: Option<u64>,
    /// The time of the newest entry in the backup; 0 if unknown.
    pub newest_write_ms: u64,
    /// The newest revision in the backup; 0 if unknown.
    pub revision: Revision,
    /// When the cluster last found the latest state to be restorable; 0 if never, or if unknown.
    pub checked_ms: u64,
    /// Whether the target has refused to delete expired objects.
    pub forbids_deletion: bool,
    /// Whether the target keeps deleted objects as old versions.
    pub keeps_versions: bool,
    /// Why the last attempt of a task has failed.
    pub errors: BTreeMap<BackupTask, TaskFailure>,
    /// Whether this node has ever seen a state of its cluster at this URL.
    pub has_worked: bool,
    /// When and why the backup last had to start again.
    pub incident: Option<(u64, String)>,
}

impl BackupStatus {
    /// Returns what stays true when the node's role changes.
    #[must_use]
    pub fn lasting(&self) -> Self {
        let mut lasting = Self { newest_write_ms: 0, revision: Revision::default(), ..self.clone() };
        lasting.errors.retain(|task, _| *task == BackupTask::KeyFile);
        lasting
    }

    /// The error of the first of `tasks` that is failing; empty if none is.
    pub fn error(&self, tasks: &[BackupTask]) -> String {
        tasks
            .iter()
            .find_map(|task| self.errors.get(task))
            .map(|failure| failure.message.clone())
            .unwrap_or_default()
    }

    /// Whether an upload has failed, and the node knows of none that has succeeded. The node's own failures pass with
    /// an election, so they count only once they have lasted.
    pub fn has_never_worked(&self, now_ms: u64) -> bool {
        let counts =
            |failure: &TaskFailure| failure.culprit != Culprit::Node || self.lag_ms(now_ms) > MAX_LAG_MS;
        !self.has_worked && self.errors.get(&BackupTask::Upload).is_some_and(counts)
    }

    /// Whether the backup fails for want of a key. An unreadable key file does not count, because the node keeps its keys.
    pub fn lacks_key(&self) -> bool {
        self.errors
            .iter()
            .any(|(task, failure)| failure.culprit == Culprit::Key && *task != BackupTask::KeyFile)
    }

    /// The incident of the last day, if any.
    pub fn recent_incident(&self, now_ms: u64) -> Option<&str> {
        let (time_ms, text) = self.incident.as_ref()?;
        (now_ms.abs_diff(*time_ms) < INCIDENT_MS).then_some(text)
    }

    /// For how long writes may have been waiting for their upload.
    pub fn lag_ms(&self, now_ms: u64) -> u64 {
        self.current_at_ms.map_or(0, |at_ms| now_ms.saturating_sub(at_ms))
    }
}
