//! The few operations that a backup needs from its storage.

mod directory;
#[cfg_attr(not(feature = "s3"), path = "bucket/s3_disabled.rs")]
mod s3;

use std::cell::RefCell;
use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lograft_types::uploads::BackupUrl;

/// An operation in progress. It does its work on another thread.
pub type Pending<T> = BoxFuture<'static, io::Result<T>>;

/// An object in a listing.
#[derive(Clone, Debug)]
pub struct Listed {
    /// Its name in the directory.
    pub name: String,
    /// Its size.
    pub size_bytes: u64,
    /// When it was stored by the target's clock, in milliseconds since the Unix epoch. A copy may have a later date.
    pub stored_ms: u64,
}

/// A store of objects, whose paths are relative to the backup's URL.
pub trait Bucket: Debug + Send + Sync {
    /// Stores an object durably. After an error, it may exist all the same.
    fn put(&self, path: String, data: Bytes) -> Pending<()>;
    /// Reads an object. Fails with [`io::ErrorKind::NotFound`] if there is none.
    fn get(&self, path: String) -> Pending<Bytes>;
    /// Removes an object, if it exists. Fails with [`io::ErrorKind::PermissionDenied`] if the target forbids that.
    fn delete(&self, path: String) -> Pending<()>;
    /// Returns the objects in `dir` whose names are greater than `after`, in any order.
    fn list(&self, dir: String, after: String) -> Pending<Vec<Listed>>;
    /// Returns the names of the top directories.
    fn directories(&self) -> Pending<Vec<String>>;
    /// Whether the target has shown that it keeps deleted objects as old versions.
    fn keeps_versions(&self) -> bool {
        false
    }
}

thread_local! {
    static SIMULATED: RefCell<Option<Arc<dyn Bucket>>> = const { RefCell::new(None) };
}

/// Makes [`open`] return `bucket` on this thread.
pub fn simulate(bucket: Arc<dyn Bucket>) {
    SIMULATED.set(Some(bucket));
}

/// Prepares the access to `url`, without contacting it. A directory leaves free space for `data_dir` if they share a disk.
///
/// # Errors
/// Fails if the `AWS_*` variables are invalid, or if the URL needs the Cargo feature `s3` and that is disabled.
pub fn open(url: &BackupUrl, data_dir: Option<&Path>) -> io::Result<Arc<dyn Bucket>> {
    Ok(match url {
        _ if let Some(simulated) = SIMULATED.with_borrow(Clone::clone) => simulated,
        BackupUrl::Directory(root) => {
            Arc::new(directory::Directory { root: root.clone(), data_dir: data_dir.map(Path::to_owned) })
        }
        BackupUrl::S3 { bucket, prefix } => s3::open(bucket, prefix, None)?,
    })
}

/// Like [`open`], for a command. A node tries again in its next round, but a command would lose all that it has read. So
/// it repeats a failed request for minutes, and passes a message about that to `report`.
///
/// # Errors
/// See [`open`].
pub fn open_for_command(url: &BackupUrl, report: fn(&str)) -> io::Result<Arc<dyn Bucket>> {
    match url {
        BackupUrl::Directory(_) => open(url, None),
        BackupUrl::S3 { bucket, prefix } => s3::open(bucket, prefix, Some(report)),
    }
}
