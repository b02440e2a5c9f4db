//! The location and the status of a continuous backup.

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

/// What a node knows of its cluster's continuous backup. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupStatus {
    /// The configured URL.
    pub url: String,
    /// When this node last found nothing to be missing, or began to upload; `None` while another member uploads.
    pub current_at_ms: Option<u64>,
    /// The time of the newest entry in the backup; 0 if unknown.
    pub newest_write_ms: u64,
    /// The newest revision in the backup; 0 if unknown.
    pub revision: Revision,
    /// Why the last attempt to upload or to expire has failed; empty if it succeeded.
    pub error: String,
}

impl BackupStatus {
    /// For how long writes may have been waiting for their upload.
    pub fn lag_ms(&self, now_ms: u64) -> u64 {
        self.current_at_ms.map_or(0, |at_ms| now_ms.saturating_sub(at_ms))
    }
}
