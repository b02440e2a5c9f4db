//! A backup that is encoded from a store in memory, instead of being read from a snapshot file.

use std::fmt;

use lograft_kv::Store;
use lograft_storage::snapshot::{SnapshotError, SnapshotHeader, SnapshotStream};

use crate::snapshot_lines;

/// The size at which a chunk of a snapshot is complete.
const CHUNK_BYTES: usize = 256 << 10;

/// Produces the chunks of a backup from a clone of the store.
pub type Encoder = Box<dyn Iterator<Item = Result<Vec<u8>, SnapshotError>> + Send>;

/// A store that is encoded while it is read.
pub struct Encoded {
    /// The total size of the chunks.
    pub size_bytes: u64,
    /// The parts of the file. None is empty.
    pub chunks: Encoder,
}

impl fmt::Debug for Encoded {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Encoded").field("size_bytes", &self.size_bytes).finish_non_exhaustive()
    }
}

impl Encoded {
    /// Encodes a store as a snapshot. This encodes it once in advance, to get the size, and meanwhile calls
    /// `progress` with the size of each chunk. That may block to set the pace.
    ///
    /// # Errors
    /// Fails if the header cannot be encoded.
    pub fn snapshot(
        header: &SnapshotHeader,
        store: &Store,
        mut progress: impl FnMut(u64),
    ) -> Result<Self, SnapshotError> {
        let chunks = || {
            let mut stream = SnapshotStream::new(header.clone(), snapshot_lines(store.lines()));
            let mut is_done = false;
            std::iter::from_fn(move || {
                let mut bytes = Vec::new();
                while bytes.len() < CHUNK_BYTES && !is_done {
                    match stream.next(&mut bytes) {
                        Ok(end) => is_done = end.is_some(),
                        Err(error) => return Some(Err(error)),
                    }
                }
                (!bytes.is_empty()).then_some(Ok(bytes))
            })
        };
        let mut size_bytes = 0;
        for chunk in chunks() {
            let bytes = chunk?.len() as u64;
            size_bytes += bytes;
            progress(bytes);
        }
        Ok(Self { size_bytes, chunks: Box::new(chunks()) })
    }
}
