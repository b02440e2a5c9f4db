//! Moves a backup that is encoded from memory to a temporary file, ahead of its client.
//!
//! The encoder keeps alive every value that it has not written, even if the store has replaced it. With a file in
//! between, that lasts as long as the disk takes, and not as long as the client does.

use std::io;
use std::path::{Path, PathBuf};

use lograft_actor::temporary_file::{STEP_BYTES, TemporaryFile};
use lograft_storage::snapshot::SnapshotError;
use tracing::warn;

use super::Encoded;

/// The rest of a backup: first what is unread in the file, and then what the encoder has left.
pub(super) struct Spool {
    dir: PathBuf,
    file: Option<TemporaryFile>,
    /// Its size is that of the remaining chunks.
    rest: Encoded,
    has_failed: bool,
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
            file.push(&chunk).map_err(|error| io_error(&self.dir, error))?;
        }
        file.sync().map_err(|error| io_error(&self.dir, error))?;
        self.file = Some(file);
        Ok(())
    }

    pub(super) fn next_chunk(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let Some(file) = &mut self.file else { return self.encode() };
        match file.pop().map_err(|error| io_error(&self.dir, error))? {
            Some(chunk) => Ok(chunk),
            None => self.encode(),
        }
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
    use lograft_os::{HostOs, Os, file_system};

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
