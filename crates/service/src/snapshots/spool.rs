//! Moves a backup that is encoded from memory to a temporary file, ahead of its client.
//!
//! The encoder keeps alive every value that it has not written, even if the store has replaced it. With a file in
//! between, that lasts as long as the disk takes, and not as long as the client does.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use lograft_os::{HostOs, Os, Output, ReadFile, file_system};
use lograft_storage::snapshot::SnapshotError;
use tracing::warn;

use super::Encoded;

/// How much is written between two syncs, so that the file's dirty pages neither fill the memory nor delay the log.
const STEP_BYTES: u64 = 16 << 20;

/// The file leaves this much of the disk for the log, and its own size for the node's next snapshot.
const MIN_FREE_BYTES: u64 = 128 << 20;

/// The rest of a backup: first what is unread in the file, and then what the encoder has left.
pub(super) struct Spool {
    dir: PathBuf,
    file: Option<TemporaryFile>,
    /// Its size is that of the remaining chunks.
    rest: Encoded,
    has_failed: bool,
}

/// A file without a name, so that it disappears with the backup.
struct TemporaryFile {
    output: Box<dyn Output>,
    input: Box<dyn ReadFile>,
    /// The lengths of the unread chunks. etcd's clients expect the checksum as a chunk of its own.
    lengths: VecDeque<usize>,
    read_bytes: u64,
}

impl TemporaryFile {
    fn create(dir: &Path, size_bytes: u64) -> io::Result<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        if file_system::is_in_memory(dir) || HostOs.free_bytes(dir)? < 2 * size_bytes + MIN_FREE_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }

        // A start removes files with this suffix.
        let path = dir.join(format!("backup-{}.db.tmp", NEXT.fetch_add(1, Ordering::Relaxed)));
        let output = HostOs.create(&path)?;
        let input = HostOs.open(&path);
        HostOs.remove(&path)?;
        Ok(Self { output, input: input?, lengths: VecDeque::new(), read_bytes: 0 })
    }
}

impl Spool {
    pub(super) const fn new(dir: PathBuf, rest: Encoded) -> Self {
        Self { dir, file: None, rest, has_failed: false }
    }

    /// How much of the backup is still in memory.
    pub(super) const fn held_bytes(&self) -> u64 {
        self.rest.size_bytes
    }

    pub(super) const fn can_spill(&self) -> bool {
        self.held_bytes() > 0 && !self.has_failed
    }

    /// Moves the next part to the file. If no file can be created, the backup stays in memory.
    pub(super) fn spill(&mut self) -> Result<(), SnapshotError> {
        let mut file =
            match self.file.take().map_or_else(|| TemporaryFile::create(&self.dir, self.held_bytes()), Ok) {
                Ok(file) => file,
                Err(error) => {
                    warn!(%error, "cannot move a backup to the disk; it fails if the memory runs out");
                    self.has_failed = true;
                    return Ok(());
                }
            };

        let left_bytes = self.held_bytes().saturating_sub(STEP_BYTES);
        while self.held_bytes() > left_bytes {
            let chunk = self.encode()?;
            file.output.append(&chunk).map_err(|error| io_error(&self.dir, error))?;
            file.lengths.push_back(chunk.len());
        }
        file.output.sync().map_err(|error| io_error(&self.dir, error))?;
        self.file = Some(file);
        Ok(())
    }

    pub(super) fn next_chunk(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let Some(file) = &mut self.file else { return self.encode() };
        let Some(length) = file.lengths.pop_front() else { return self.encode() };
        let mut chunk = vec![0; length];
        file.input.read_at(file.read_bytes, &mut chunk).map_err(|error| io_error(&self.dir, error))?;
        file.read_bytes += chunk.len() as u64;
        Ok(chunk)
    }

    fn encode(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let chunk = self.rest.chunks.next().expect("the chunks should add up to the size")?;
        self.rest.size_bytes -= chunk.len() as u64;
        if self.rest.size_bytes == 0 {
            // Even a finished encoder may hold a store.
            self.rest.chunks = Box::new(std::iter::empty());
        }
        Ok(chunk)
    }
}

fn io_error(dir: &Path, source: io::Error) -> SnapshotError {
    SnapshotError::Io { action: "use a temporary file in", path: dir.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_has_the_same_chunks_with_or_without_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let chunks = [vec![1_u8; 10], vec![2; 20], vec![3; 32]];
        for (path, has_disk) in [
            (dir.path().to_owned(), !file_system::is_in_memory(dir.path())),
            (dir.path().join("missing"), false),
        ] {
            let encoded = Encoded { size_bytes: 62, chunks: Box::new(chunks.clone().into_iter().map(Ok)) };
            let mut spool = Spool::new(path, encoded);
            assert_eq!(spool.next_chunk().unwrap(), chunks[0]);

            spool.spill().unwrap();
            assert_eq!(spool.held_bytes() == 0, has_disk);
            assert!(!spool.can_spill() && HostOs.list(dir.path()).unwrap().is_empty());
            assert_eq!(spool.next_chunk().unwrap(), chunks[1]);
            assert_eq!(spool.next_chunk().unwrap(), chunks[2]);
        }
    }
}
