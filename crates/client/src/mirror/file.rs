//! The file from which a mirror opens while the cluster is unreachable.
//!
//! It holds a CRC-32C (4 bytes, little-endian) of the prefix and the rest, and then a `ListResponse` in protobuf.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{Snapshot, State};
use crate::entry::revision_of;
use crate::retry::Retry;
use crate::{Entry, Error, RawClient, v1};

/// The pause between two writes, so that a burst of changes is written once.
const WRITE_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct MirrorFile {
    path: PathBuf,
    prefix: Bytes,
    retry: Retry,
    /// The version that the file has, or `Some(None)` if it was deleted. `None` after a failed write.
    stored: Option<Option<u64>>,
}

/// Returns the version that the file should have; `None` during a denial.
fn wanted_version<T>(state: &State<T>) -> Option<u64> {
    state.denial().is_none().then_some(state.version)
}

impl MirrorFile {
    pub(super) fn new(client: &RawClient, path: PathBuf, prefix: Bytes) -> Self {
        let retry = Retry::new(client, "mirror file", path.as_os_str().as_encoded_bytes());
        // A mirror that opens from its file has the version 1.
        Self { path, prefix, retry, stored: Some(Some(1)) }
    }

    /// Returns the keys in the file, and when they were written. Logs why there are none.
    pub(super) async fn read(&self) -> Option<(Snapshot, SystemTime)> {
        let path = self.path.clone();
        let prefix = self.prefix.clone();
        let read = spawn_blocking(move || read(&path, prefix)).await.ok()?;
        read.inspect_err(|error| self.retry.warn(&format!("ignored: {error}"))).ok()
    }

    /// Keeps the file equal to the mirror, until that ends.
    pub(super) async fn follow<T>(mut self, mut state: watch::Receiver<State<T>>) {
        while state.wait_for(|state| self.stored != Some(wanted_version(state))).await.is_ok() {
            self.update(&state).await;
            if self.stored.is_some() {
                sleep(WRITE_PAUSE).await;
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
        let store = move || match snapshot {
            // A rename would replace even `/dev/null`.
            _ if path.exists() && !path.is_file() => Err(io::Error::other("it is not a regular file")),
            Some(snapshot) => write(&path, &snapshot),
            None if path.exists() => fs::remove_file(&path),
            None => Ok(()),
        };
        match spawn_blocking(store).await.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => {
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

fn checksum(prefix: &[u8], message: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(prefix), message).to_le_bytes()
}

fn read(path: &Path, prefix: Bytes) -> io::Result<(Snapshot, SystemTime)> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let message = match bytes.split_first_chunk() {
        Some((stored, message)) if *stored == checksum(&prefix, message) && !message.is_empty() => message,
        Some(_) | None => return Err(io::Error::other("it is corrupt, or belongs to another prefix")),
    };

    let list = v1::ListResponse::decode(message)?;
    let entries = list.kvs.into_iter().map(Entry::from).map(|entry| (entry.key.clone(), entry)).collect();
    let snapshot = Snapshot { prefix, revision: revision_of(list.header), entries: Arc::new(entries) };
    Ok((snapshot, file.metadata()?.modified()?))
}

fn write(path: &Path, snapshot: &Snapshot) -> io::Result<()> {
    let header = Some(v1::Header { revision: snapshot.revision, ..Default::default() });
    let kvs = snapshot.iter().map(Entry::to_wire).collect();
    let message = v1::ListResponse { header, kvs, ..Default::default() }.encode_to_vec();

    // The temporary file is private, and has a new name, because the workers of a service may share the path.
    let dir = path.parent().unwrap_or(path);
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(&checksum(&snapshot.prefix, &message))?;
    file.write_all(&message)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}
