//! Holds a backup that is encoded from memory until its receiver, a client or a bucket, has taken it.
//!
//! The encoder has a clone of the store, and so keeps alive every value that is replaced meanwhile. If a second copy of
//! the state would put the node under pressure, the rest of the backup spills to a temporary file. The clone then lives
//! as long as the disk takes, and not as long as the receiver does. Without disk space, the backup stays in memory.
//! Either way, it is given up only if the memory is exhausted while it has the clone.
//!
//! The file is not encrypted, so it belongs in the data directory, whose snapshots have the same contents.

mod temporary_file;

use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use lograft_node::Encoder;
use lograft_node::space::budget::{Budget, Pressure};
use lograft_runtime::tasks::blocking;
use lograft_storage::snapshot::SnapshotError;
use tokio::time::{Instant, timeout};
use tracing::warn;

use crate::memory::{detect_budget, used_bytes};
use crate::old_states::{OldStates, StatePin};
use temporary_file::{STEP_BYTES, TemporaryFile};

/// How often a backup in memory measures the memory while it waits.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Why a backup was given up.
#[derive(Debug, thiserror::Error)]
pub enum SpoolError {
    /// The memory is exhausted.
    #[error("the node is out of memory")]
    OutOfMemory,
    /// The encoder or the temporary file has failed.
    #[error(transparent)]
    Failed(#[from] SnapshotError),
}

/// The rest of a backup: first what is unread in the file, and then what the encoder has left.
pub struct Spool {
    file: Option<TemporaryFile>,
    /// `None` once it has finished, which releases the clone.
    encoder: Option<Encoder>,
    /// Exists while the backup spills.
    pin: Option<StatePin>,
    size_bytes: u64,
    dir: PathBuf,
    /// False once the file could not be created.
    has_disk: bool,
    max_memory_bytes: Option<u64>,
    budget: Budget,
    /// Detecting the budget reads several files, which takes too long to do it for each chunk.
    budget_detected_at: Instant,
    old_states: OldStates,
}

#[derive(Debug, PartialEq, Eq)]
enum Action {
    Hold,
    Spill,
    GiveUp,
}

impl Spool {
    /// Holds a backup of about `size_bytes`, for a node with this data directory and `--memory-limit`.
    pub fn new(
        encoder: Encoder,
        size_bytes: u64,
        dir: PathBuf,
        max_memory_bytes: Option<u64>,
        old_states: OldStates,
    ) -> Self {
        Self {
            file: None,
            encoder: Some(encoder),
            pin: None,
            size_bytes,
            dir,
            has_disk: true,
            max_memory_bytes,
            budget: detect_budget(max_memory_bytes),
            budget_detected_at: Instant::now(),
            old_states,
        }
    }

    /// Awaits `work`, and spills meanwhile if necessary. Every wait for the receiver must go through this.
    ///
    /// # Errors
    /// Fails, and cancels `work`, if the memory is exhausted or a spill fails midway.
    pub async fn wait_for<T>(mut self, work: impl Future<Output = T>) -> Result<(Self, T), SpoolError> {
        let mut work = pin!(work);
        while self.encoder.is_some() {
            if self.budget_detected_at.elapsed() >= CHECK_INTERVAL {
                self.budget = detect_budget(self.max_memory_bytes);
                self.budget_detected_at = Instant::now();
            }
            let action = self.decide(self.budget, used_bytes(self.budget));
            match action {
                Action::Hold => {
                    if let Ok(output) = timeout(CHECK_INTERVAL, &mut work).await {
                        return Ok((self, output));
                    }
                }
                Action::Spill => {
                    let step = blocking(move || self.spill());
                    let mut step = pin!(step);
                    self = tokio::select! {
                        biased;
                        spool = &mut step => spool?,
                        output = &mut work => return Ok((step.await?, output)),
                    };
                }
                Action::GiveUp => {
                    blocking(move || drop(self)).await;
                    return Err(SpoolError::OutOfMemory);
                }
            }
        }
        Ok((self, work.await))
    }

    /// Returns the next chunk, exactly as it was encoded; `None` at the end. This blocks.
    ///
    /// # Errors
    /// Fails if the chunk cannot be encoded or read.
    pub fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, SnapshotError> {
        if let Some(file) = &mut self.file
            && let Some(chunk) = file.pop().map_err(|error| io_error(&self.dir, error))?
        {
            return Ok(Some(chunk));
        }
        self.encode()
    }

    fn decide(&self, budget: Budget, used_bytes: u64) -> Action {
        let is_tight = budget.pressure(used_bytes + self.size_bytes) > Pressure::None;
        if budget.pressure(used_bytes) == Pressure::Exhausted {
            Action::GiveUp
        } else if self.file.is_some() || (is_tight && self.has_disk) {
            Action::Spill
        } else {
            Action::Hold
        }
    }

    /// Moves the next [`STEP_BYTES`] to the file.
    fn spill(mut self) -> Result<Self, SnapshotError> {
        let file = self.file.take().map_or_else(|| TemporaryFile::create(&self.dir, self.size_bytes), Ok);
        let mut file = match file {
            Ok(file) => file,
            Err(error) => {
                warn!(%error, "cannot move a backup to the disk; it fails if the memory runs out");
                self.has_disk = false;
                return Ok(self);
            }
        };

        self.pin = Some(self.old_states.pin());
        let mut written_bytes = 0;
        while written_bytes < STEP_BYTES
            && let Some(chunk) = self.encode()?
        {
            file.push(&chunk).map_err(|error| io_error(&self.dir, error))?;
            written_bytes += chunk.len() as u64;
        }
        file.sync().map_err(|error| io_error(&self.dir, error))?;
        self.file = Some(file);
        Ok(self)
    }

    fn encode(&mut self) -> Result<Option<Vec<u8>>, SnapshotError> {
        let chunk = self.encoder.as_mut().and_then(Iterator::next);
        if chunk.is_none() {
            self.encoder = None;
            drop(self.pin.take());
        }
        chunk.transpose()
    }
}

fn io_error(dir: &Path, source: io::Error) -> SnapshotError {
    SnapshotError::Io { action: "use a temporary file in", path: dir.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use lograft_os::{HostOs, Os, file_system};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn spool(chunks: Vec<Vec<u8>>, dir: PathBuf) -> Spool {
        Spool::new(Box::new(chunks.into_iter().map(Ok)), 20 * MIB, dir, None, OldStates::default())
    }

    #[test]
    fn a_backup_has_the_same_chunks_with_or_without_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let chunks = vec![vec![1_u8; 10], vec![2; STEP_BYTES as usize], vec![3; 32]];
        for (path, has_disk) in [
            (dir.path().to_owned(), !file_system::is_in_memory(dir.path())),
            (dir.path().join("missing"), false),
        ] {
            let mut spool = spool(chunks.clone(), path);
            assert_eq!(spool.next_chunk().unwrap().unwrap(), chunks[0]);

            spool = spool.spill().unwrap();
            assert_eq!(spool.old_states.is_pinned(), has_disk);
            assert!(HostOs.list(dir.path()).unwrap().is_empty());
            assert!(spool.next_chunk().unwrap().unwrap() == chunks[1]);

            spool = spool.spill().unwrap();
            assert_eq!(spool.encoder.is_none(), has_disk);
            assert!(!spool.old_states.is_pinned());
            assert_eq!(spool.next_chunk().unwrap().unwrap(), chunks[2]);
            assert_eq!(spool.next_chunk().unwrap(), None);
        }
    }

    #[test]
    fn a_backup_spills_if_a_copy_would_not_fit_and_fails_only_if_memory_is_exhausted() {
        let budget = Budget { limit_bytes: 1000 * MIB, ..Budget::default() };
        let actions =
            |spool: &Spool| [820, 840, 940, 960].map(|used_mib| spool.decide(budget, used_mib * MIB));
        let mut spool = spool(Vec::new(), PathBuf::new());
        assert_eq!(actions(&spool), [Action::Hold, Action::Spill, Action::Spill, Action::GiveUp]);
        spool.has_disk = false;
        assert_eq!(actions(&spool), [Action::Hold, Action::Hold, Action::Hold, Action::GiveUp]);
    }

    #[tokio::test]
    async fn exhausted_memory_ends_the_wait_for_a_stalled_receiver() {
        let (mut spool, output) = spool(Vec::new(), PathBuf::new()).wait_for(async { 7 }).await.unwrap();
        assert_eq!(output, 7);
        spool.max_memory_bytes = Some(1);
        let waited = spool.wait_for(std::future::pending::<()>()).await;
        assert!(matches!(waited, Err(SpoolError::OutOfMemory)));
    }
}
