//! The database file: the state as of one entry, so that the log before it is no longer needed.
//!
//! `docs/FORMAT.md` describes its lines. This module knows only the frame: header, blocks and trailer. The lines of
//! the state in between belong to the store, and are plain bytes here.
//!
//! - [`SnapshotWriter`] writes a file and reads it back from the disk. The file gets its name only once its lines are
//!   proved to be the state.
//! - [`SnapshotFile`] is an open file. Opening it checks the frame, and reading a block checks that block.
//! - [`SnapshotReceiver`] takes a file that another node sends, chunk by chunk.
//! - [`open_newest`] finds the newest file that can be believed, [`prune`] removes those that are not kept.
//!
//! A file is a pure function of the cluster, the entry, the state and the configuration: it holds no clock and no
//! node. So every replica writes the same bytes at the same index, and a transfer that one leader began can go on
//! under another.
//!
//! Writer and receiver work in small steps and never wait: the caller sets the pace, and a simulator can cut the
//! power between any two steps.
//!
//! Invariants:
//! - A file has its name only once all of its bytes are durable and were read back, and its lines were checked. It never
//!   changes afterwards.
//! - Every bit of a file is covered by a CRC-32C, or has only one possible value.
//! - Files are read with `pread`, never through a mapping: a bad sector is an error, not a SIGBUS.
//!
//! Caveats: only the store can tell whether the lines of the state are in order and match the hash in the header, so the
//! caller brings that check ([`CheckLines`]). What is allocated while a file is read is bounded by the file's size, but a
//! block may be as long as its longest line.

mod encoder;
mod error;
mod file;
mod files;
mod format;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod read_back;
mod receiver;
mod writer;

pub use encoder::{Lines, SnapshotStream};
pub use error::{ReceiveError, SnapshotError};
pub use file::{SnapshotBlock, SnapshotBytes, SnapshotFile};
pub use files::{
    Newest, list, open_at, open_newest, prune, remove_all, remove_leftovers, snapshot_path, unfinished_bytes,
};
pub(crate) use files::{is_temporary, snapshot_index};
pub use format::{BackupStamp, SNAPSHOT_FORMAT, SnapshotHeader, SnapshotId, has_snapshot_prefix};
pub use read_back::CheckLines;
pub use receiver::SnapshotReceiver;
pub use writer::{Progress, SnapshotWriter};

#[cfg(test)]
mod tests;
