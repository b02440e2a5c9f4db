//! The file from which a mirror opens while the cluster is unreachable.
//!
//! The path comes from a user, who may have mistaken it for the place of an output file. So whatever is there is
//! identified before each replacement and deletion.

use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{Snapshot, State, format};
use crate::retry::Retry;
use crate::{Error, RawClient};

/// The shortest pause between two writes, so that a burst of changes is written once.
const WRITE_PAUSE: Duration = Duration::from_millis(100);

/// The pause after a large file keeps the average rate below this.
const BYTES_PER_SECOND: u32 = 2 << 20;

#[derive(Debug)]
pub(super) struct MirrorFile {
    path: PathBuf,
    prefix: Bytes,
    /// The prefix and the overrides, to which the file belongs.
    scope: Bytes,
    retry: Retry,
    /// The version that the file has, or `Some(None)` if it was deleted. `None` after a failed write.
    stored: Option<Option<u64>>,
    /// The size of the last file that was written.
    size_bytes: usize,
}

/// Returns the version that the file should have; `None` while the access to its keys is revoked.
fn wanted_version<T>(state: &State<T>) -> Option<u64> {
    (!state.is_revoked()).then_some(state.version)
}

impl MirrorFile {
    pub(super) fn new(client: &RawClient, path: PathBuf, prefix: Bytes, overrides: &[String]) -> Self {
        let scope = [&prefix[..]].into_iter().chain(overrides.iter().map(String::as_bytes));
        let scope = scope.collect::<Vec<_>>().join(&0).into();
        let retry = Retry::new(client, "mirror file", path.as_os_str().as_encoded_bytes());
        // A mirror that opens from its file has the version 1.
        Self { path, prefix, scope, retry, stored: Some(Some(1)), size_bytes: 0 }
    }

    /// Fails if the path has something that a mirror must not replace.
    pub(super) async fn check(&self) -> Result<(), Error> {
        let path = self.path.clone();
        let found = spawn_blocking(move || find(&path)).await.unwrap_or_else(|error| Err(error.into()));
        found.map(drop).map_err(|error| {
            let why = format!("cannot use {:?} as a mirror file: {error}; name a new file", self.path);
            Error::Invalid(why.into())
        })
    }

    /// Returns the keys in the file, and when they were written. Logs why there are none.
    pub(super) async fn read(&self) -> Option<(Snapshot, SystemTime)> {
        let path = self.path.clone();
        let prefix = self.prefix.clone();
        let scope = self.scope.clone();
        let read = spawn_blocking(move || read(&path, prefix, &scope)).await.ok()?;
        read.inspect_err(|error| self.retry.warn(&format!("ignored: {error}"))).ok()
    }

    /// Returns the keys in the file, unless they come from another cluster than `latest`.
    pub(super) async fn read_beside(&self, latest: &Snapshot) -> Option<Snapshot> {
        let (saved, _) = self.read().await?;
        if saved.origin.is_foreign_to(&latest.origin, !latest.is_empty()) {
            self.retry.warn("ignored: it has the keys of another cluster");
            return None;
        }
        Some(saved)
    }

    /// Keeps the file equal to the mirror, until that ends.
    pub(super) async fn follow<T>(mut self, mut state: watch::Receiver<State<T>>) {
        while state.wait_for(|state| self.stored != Some(wanted_version(state))).await.is_ok() {
            self.update(&state).await;
            if self.stored.is_some() {
                let pause = WRITE_PAUSE.max(Duration::from_secs(self.size_bytes as u64) / BYTES_PER_SECOND);
                // A denial deletes the file at once.
                let is_denied = |state: &State<T>| self.stored != Some(None) && state.is_revoked();
                drop(timeout(pause, state.wait_for(is_denied)).await);
            } else {
                self.retry.pause().await;
            }
        }
    }

    pub(super) async fn update<T>(&mut self, state: &watch::Receiver<State<T>>) {
        let (version, snapshot) = {
            let state = state.borrow();
            (wanted_version(&state), state.snapshot.clone())
        };
        let is_stored = self.store(version.map(|_| snapshot)).await;
        self.stored = is_stored.then_some(version);
    }

    /// Replaces the file, or deletes it for `None`. Returns whether that has succeeded.
    pub(super) async fn store(&mut self, snapshot: Option<Snapshot>) -> bool {
        let path = self.path.clone();
        let scope = self.scope.clone();
        let store = move || match snapshot {
            Some(snapshot) => {
                let bytes = format::encode(&snapshot, &scope);
                replace(&path, &bytes).map(|()| bytes.len())
            }
            None => delete(&path).map(|()| 0),
        };
        match spawn_blocking(store).await.unwrap_or_else(|error| Err(error.into())) {
            Ok(size_bytes) => {
                self.size_bytes = size_bytes;
                self.retry.succeeded("up to date again");
                true
            }
            Err(error) => {
                self.retry.failed("not up to date", &Error::Failed(error.to_string().into()));
                false
            }
        }
    }
}

/// Returns the file that a mirror may replace, to which `path` may be a symbolic link; `None` if there is none yet.
///
/// # Errors
/// Fails if anything else is there, or something that cannot be identified.
fn find(path: &Path) -> io::Result<Option<(PathBuf, File)>> {
    // If the directory is missing or inaccessible, a write fails too, and says why.
    let Ok(found) = fs::symlink_metadata(path) else { return Ok(None) };
    let open = || {
        // Opening a FIFO would block, and a rename would replace even `/dev/null`.
        if !fs::metadata(path)?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        let mut file = File::open(path)?;
        if !format::is_replaceable(&mut file)? {
            return Err(io::Error::other("it has contents that no mirror has written"));
        }
        Ok((if found.is_symlink() { fs::canonicalize(path)? } else { path.to_owned() }, file))
    };
    match open() {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Err(_) if found.is_symlink() => Err(io::Error::other("it is a symbolic link to a missing file")),
        // Another worker has just deleted it.
        Err(_) => Ok(None),
        Ok(opened) => Ok(Some(opened)),
    }
}

fn read(path: &Path, prefix: Bytes, scope: &[u8]) -> io::Result<(Snapshot, SystemTime)> {
    let (_, mut file) = find(path)?.ok_or_else(|| io::Error::other("it does not exist"))?;
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok((format::decode(&bytes, prefix, scope)?, file.metadata()?.modified()?))
}

fn replace(path: &Path, contents: &[u8]) -> io::Result<()> {
    let target = || Ok::<_, io::Error>(find(path)?.map_or_else(|| path.to_owned(), |(target, _)| target));
    // The temporary file is private, and has a new name, because the workers of a service may share the path.
    let mut file = tempfile::NamedTempFile::new_in(target()?.parent().unwrap_or(path))?;
    file.write_all(contents)?;
    file.as_file().sync_all()?;
    // The sync may have taken long, so look again.
    file.persist(target()?)?;
    Ok(())
}

fn delete(path: &Path) -> io::Result<()> {
    match find(path)? {
        None => Ok(()),
        // The link must not lead to a missing file.
        Some(_) if path.is_symlink() => replace(path, &[]),
        Some(_) => fs::remove_file(path),
    }
}
