//! Snapshot files: loading a store from one, verifying one, and writing one with verification.

use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::mpsc;

use lograft_kv::{BlockCheck, LineError, Rebuild, StateMemory, Store, StoreBlock, StoreCheck, StoreLines};
use lograft_storage::Os;
use lograft_storage::snapshot::{
    CheckLines, Lines, SnapshotBlock, SnapshotError, SnapshotFile, SnapshotHeader, SnapshotId,
    SnapshotStream, SnapshotWriter,
};
use lograft_types::EntryId;

use crate::space::budget::{Budget, OutOfMemory};

/// A load uses at most one thread for this much of the memory limit, because each thread holds a parsed block.
const LIMIT_BYTES_PER_THREAD: usize = 96 << 20;

/// The memory that a process may fill by loading a snapshot. The default has no limit.
#[derive(Clone, Copy, Debug)]
pub struct LoadLimit {
    /// The limit of the process.
    pub budget: Budget,
    /// Measures whether another block fits. It may wait for memory to be freed.
    pub has_memory: fn(Budget) -> bool,
}

impl Default for LoadLimit {
    fn default() -> Self {
        Self { budget: Budget::default(), has_memory: |_| true }
    }
}

/// Why a snapshot was not loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file cannot be used.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The file's checksums are valid, but its state does not fit.
    #[error(transparent)]
    OutOfMemory(OutOfMemory),
}

/// Describes a complete snapshot file, which has been flushed and renamed to its final name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The snapshot's index and checksum.
    pub id: SnapshotId,
    /// The last entry that the snapshot covers.
    pub last: EntryId,
    /// The number of keys in the snapshot.
    pub keys: u64,
    /// The size of the file as it is stored and transferred, in bytes.
    pub size_bytes: u64,
}

impl<O: Os> From<&SnapshotFile<O>> for SnapshotInfo {
    fn from(file: &SnapshotFile<O>) -> Self {
        let header = file.header();
        Self { id: file.id(), last: header.last, keys: header.keys, size_bytes: file.size_bytes() }
    }
}

/// Adapts a store's serialized lines to the callback from which a snapshot writer reads its input.
pub fn snapshot_lines(lines: StoreLines) -> Lines {
    let mut rest = Some(lines);
    Box::new(move |out| {
        let count = rest.as_mut().map_or(0, |lines| lines.next(out));
        if count == 0 {
            // Reading the file back must not keep the old state alive.
            rest = None;
        }
        Ok(())
    })
}

/// Loads the store from a snapshot, using up to `threads` threads. Verifies the checksums, the key order, the key count
/// and the state hash.
///
/// # Errors
/// Fails if the snapshot is unreadable or corrupt, or this version does not support it.
pub fn load<O: Os>(file: &SnapshotFile<O>, threads: usize) -> Result<Store, SnapshotError> {
    read_blocks(file, threads, WITH_PAIRS, |blocks| assemble(file, blocks, &mut Rebuild::default()))
}

/// Like [`load`], but stops before it exceeds `limit`. Calls `progress` with the number of blocks read and their total.
///
/// # Errors
/// Fails like [`load`], if the state does not fit, or with an I/O error if `progress` ends the load.
pub fn load_within<O: Os>(
    file: &SnapshotFile<O>,
    threads: usize,
    limit: LoadLimit,
    progress: &dyn Fn(u64, u64) -> ControlFlow<()>,
) -> Result<Store, LoadError> {
    load_rebuilding(file, threads, limit, &mut Rebuild::default(), progress)
}

/// Like [`load_within`], but lets `rebuild` evict history. The whole file is still verified.
///
/// # Errors
/// Fails like [`load_within`].
pub fn load_rebuilding<O: Os>(
    file: &SnapshotFile<O>,
    threads: usize,
    limit: LoadLimit,
    rebuild: &mut Rebuild,
    progress: &dyn Fn(u64, u64) -> ControlFlow<()>,
) -> Result<Store, LoadError> {
    let LoadLimit { budget, has_memory } = limit;
    let threads = threads.min(budget.scale_bytes() / LIMIT_BYTES_PER_THREAD);
    let mut fits = true;
    let loaded = read_blocks(file, threads, WITH_PAIRS, |blocks| {
        let mut admitted = blocks.zip(0..).map(|(block, number)| {
            fits = has_memory(budget);
            if fits && progress(number, file.blocks() as u64).is_continue() {
                return block;
            }
            let source = io::Error::from(io::ErrorKind::Interrupted);
            Err(SnapshotError::Io { action: "load", path: file.path().to_owned(), source })
        });
        assemble(file, &mut admitted, rebuild)
    });
    if fits {
        return Ok(loaded?);
    }

    let state = rebuild.essential(snapshot_memory(file)?);
    Err(LoadError::OutOfMemory(budget.exhausted_by(state)))
}

/// Returns the memory that the state of a snapshot would take, without loading it.
///
/// # Errors
/// Fails like [`verify`], but does not check the state hash.
pub fn snapshot_memory<O: Os>(file: &SnapshotFile<O>) -> Result<StateMemory, SnapshotError> {
    sum_blocks(file, 1)?.memory().map_err(|error| file.corrupt(error.to_string()))
}

fn assemble<O: Os>(
    file: &SnapshotFile<O>,
    blocks: Blocks<'_, StoreBlock>,
    rebuild: &mut Rebuild,
) -> Result<Store, SnapshotError> {
    let header = file.header();
    let mut read = Ok(());
    let blocks = blocks.map_while(|block| match block {
        Ok(block) => Some(block),
        Err(error) => {
            read = Err(error);
            None
        }
    });
    let store = rebuild.assemble(blocks, header.last.index, header.revision);
    read?;

    let (store, state_hash) = store.map_err(|error| file.corrupt(error.to_string()))?;
    check(file, store.len() as u64, state_hash)?;
    Ok(store)
}

/// Checks everything that [`load`] checks, without holding the store in memory.
///
/// # Errors
/// Fails if the snapshot is unreadable or corrupt, or this version does not support it.
pub fn verify<O: Os>(file: &SnapshotFile<O>, threads: usize) -> Result<(), SnapshotError> {
    check_sums(file, sum_blocks(file, threads)?)
}

fn sum_blocks<O: Os>(file: &SnapshotFile<O>, threads: usize) -> Result<StoreCheck, SnapshotError> {
    read_blocks(file, threads, WITHOUT_PAIRS, |blocks| {
        let mut sums = StoreCheck::default();
        for block in blocks {
            sums.add(block?).map_err(|error| file.corrupt(error.to_string()))?;
        }
        Ok(sums)
    })
}

/// Returns the feature level of a snapshot's state. Reads only the first block.
///
/// # Errors
/// Fails like [`verify`].
pub fn snapshot_level<O: Os>(file: &SnapshotFile<O>) -> Result<u32, SnapshotError> {
    let block = parse(file, 0, &file.read_block(0)?, WITHOUT_PAIRS)?;
    let mut sums = StoreCheck::default();
    sums.add(block).map_err(|error| file.corrupt(error.to_string()))?;
    Ok(sums.feature_level())
}

/// Creates a snapshot writer that reads the file back and runs the checks of [`load`] before it renames the file to its
/// final name. Missing data must be detected that early, because after the rename the log entries that the snapshot
/// covers may be discarded.
///
/// # Panics
/// Panics in the same cases as [`SnapshotWriter::new`].
pub fn snapshot_writer<O: Os>(
    os: O,
    dir: &Path,
    header: SnapshotHeader,
    lines: StoreLines,
) -> SnapshotWriter<O> {
    let feature_level = lines.feature_level();
    let contents = SnapshotStream::new(header, snapshot_lines(lines));
    SnapshotWriter::new(os, dir, contents, check_lines()).at_level(feature_level)
}

pub(crate) fn check_lines<O: Os>() -> CheckLines<O> {
    let mut sums = StoreCheck::default();
    let mut number = 0;
    Box::new(move |file, block| {
        let checked = match block {
            Some(block) => parse(file, number, &block, WITHOUT_PAIRS)
                .and_then(|block| sums.add(block).map_err(|error| file.corrupt(error.to_string()))),
            None => check_sums(file, std::mem::take(&mut sums)),
        };
        number += 1;
        // The checksums have passed, so the disk holds what it was given.
        checked.map_err(|error| SnapshotError::WrongState(Box::new(error)))
    })
}

/// Hashes every byte of a store again, with the checks that its snapshot would get. Returns false if the store is
/// corrupt. Calls `progress` with the size of each part; it may block to set the pace, or end the check early.
pub fn rehash(store: Store, progress: &mut dyn FnMut(u64) -> ControlFlow<()>) -> bool {
    let keys = store.len() as u64;
    let revision = store.revision();
    let state_hash = store.state_hash();
    let mut lines = store.lines();
    // The lines release the history as they pass it.
    drop(store);
    let mut sums = StoreCheck::default();
    let mut part = Vec::new();
    while lines.next(&mut part) > 0 {
        if BlockCheck::parse(&part).and_then(|block| sums.add(block)).is_err() {
            return false;
        }
        if progress(part.len() as u64).is_break() {
            return true;
        }
        part.clear();
    }
    sums.keys() == keys && sums.state_hash(revision).is_ok_and(|hash| hash == state_hash)
}

fn check_sums<O: Os>(file: &SnapshotFile<O>, sums: StoreCheck) -> Result<(), SnapshotError> {
    let keys = sums.keys();
    let hash = sums.state_hash(file.header().revision).map_err(|error| file.corrupt(error.to_string()))?;
    check(file, keys, hash)
}

/// Checks that a snapshot's key count and state hash match its header.
fn check<O: Os>(file: &SnapshotFile<O>, keys: u64, state_hash: u128) -> Result<(), SnapshotError> {
    let header = file.header();
    if keys != header.keys {
        return Err(file.corrupt(format!("it has {keys} keys, but its header specifies {}", header.keys)));
    }
    if state_hash != header.state_hash {
        let expected = header.state_hash;
        let reason = format!("its state hash is {state_hash:032x}, but its header specifies {expected:032x}");
        return Err(file.corrupt(reason));
    }
    Ok(())
}

/// Parses the lines of a snapshot block. Returns the number of keys in the block, and the parsed block.
type Parser<T> = fn(&[u8]) -> Result<(u64, T), LineError>;

const WITH_PAIRS: Parser<StoreBlock> = |lines| StoreBlock::parse(lines).map(|block| (block.keys(), block));
const WITHOUT_PAIRS: Parser<BlockCheck> = |lines| BlockCheck::parse(lines).map(|block| (block.keys(), block));

/// The parsed blocks of a file, in order.
type Blocks<'a, T> = &'a mut dyn Iterator<Item = Result<T, SnapshotError>>;

/// Reads and parses the blocks of a file on several threads. Each is at most one block ahead of `consume`.
fn read_blocks<O: Os, T: Send, R>(
    file: &SnapshotFile<O>,
    threads: usize,
    parser: Parser<T>,
    consume: impl FnOnce(Blocks<'_, T>) -> Result<R, SnapshotError>,
) -> Result<R, SnapshotError> {
    let blocks = file.blocks();
    let threads = threads.min(blocks);
    let read = |number: usize| parse(file, number, &file.read_block(number)?, parser);
    if threads <= 1 {
        return consume(&mut (0..blocks).map(read));
    }
    std::thread::scope(|scope| {
        let read = &read;
        let mut queues = Vec::new();
        for first in 0..threads {
            let (parsed, queue) = mpsc::sync_channel(0);
            queues.push(queue);
            scope.spawn(move || {
                for number in (first..blocks).step_by(threads) {
                    if parsed.send(read(number)).is_err() {
                        break;
                    }
                }
            });
        }
        let receive = |number: usize| queues[number % threads].recv().expect("a parser should not panic");
        consume(&mut (0..blocks).map(receive))
    })
}

/// Parses the lines of one snapshot block. `number` is the block's position in the file.
fn parse<O: Os, T>(
    file: &SnapshotFile<O>,
    number: usize,
    block: &SnapshotBlock,
    parser: Parser<T>,
) -> Result<T, SnapshotError> {
    let (keys, parsed) = parser(&block.lines).map_err(|error| {
        let reason = format!("block {number}: {error}");
        if error.is_newer() { file.newer(reason) } else { file.corrupt(reason) }
    })?;
    if keys != block.keys {
        return Err(file.corrupt(format!("block {number} has {keys} keys, not {}", block.keys)));
    }
    Ok(parsed)
}
