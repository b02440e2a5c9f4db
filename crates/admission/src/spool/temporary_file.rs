//! A queue of chunks on the disk, where a backup waits for a slow receiver without keeping an old state alive.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use lograft_os::{HostOs, Os, Output, ReadFile, file_system};

/// How much is written between two syncs, so that the file's dirty pages neither fill the memory nor delay the log.
pub(super) const STEP_BYTES: u64 = 16 << 20;

/// The file leaves this much of the disk for the log, and its own size for the node's next snapshot.
const MIN_FREE_BYTES: u64 = 128 << 20;

/// A file without a name, so that it disappears with the backup.
pub(super) struct TemporaryFile {
    output: Box<dyn Output>,
    input: Box<dyn ReadFile>,
    /// The lengths of the unread chunks. etcd's clients expect the checksum as a chunk of its own.
    lengths: VecDeque<usize>,
    read_bytes: u64,
}

impl TemporaryFile {
    /// Creates a file in `dir`. Fails unless that is on a disk with ample space for `size_bytes`.
    pub(super) fn create(dir: &Path, size_bytes: u64) -> io::Result<Self> {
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

    /// Appends a chunk.
    pub(super) fn push(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.output.append(chunk)?;
        self.lengths.push_back(chunk.len());
        Ok(())
    }

    /// Writes the chunks to the disk. Call it after every [`STEP_BYTES`], and before reading.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.output.sync()
    }

    /// Reads the oldest unread chunk.
    pub(super) fn pop(&mut self) -> io::Result<Option<Vec<u8>>> {
        let Some(length) = self.lengths.pop_front() else { return Ok(None) };
        let mut chunk = vec![0; length];
        self.input.read_at(self.read_bytes, &mut chunk)?;
        self.read_bytes += chunk.len() as u64;
        Ok(Some(chunk))
    }
}
