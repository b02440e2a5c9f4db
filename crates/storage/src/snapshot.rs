//! Snapshots: the state as of one log entry, which makes the log up to that entry unnecessary (Raft paper, section 7).
//!
//! `docs/FORMAT.md` describes the file's lines. This module handles only the frame: header, blocks and trailer. The
//! state lines in between belong to the store, and are opaque bytes here.
//!
//! - [`SnapshotWriter`] writes a snapshot and reads it back from the disk. It renames the file into place only after
//!   the lines are verified against the state.
//! - [`SnapshotFile`] is an open snapshot. Opening it checks the frame, and reading a block checks that block.
//! - [`SnapshotReceiver`] receives a snapshot from another node, chunk by chunk.
//! - [`open_newest`] finds the newest valid snapshot, and [`prune`] removes old ones.
//!
//! A snapshot is a pure function of the cluster, the entry, the state and the configuration: it holds no timestamp and
//! no node id. So every replica writes the same bytes at the same index, and a new leader can resume a transfer that
//! its predecessor began. From feature level 7 on, those bytes are stored and transferred compressed.
//!
//! Writer and receiver work in small steps and never wait: the caller sets the pace, and a simulator can cut the
//! power between any two steps.
//!
//! Invariants:
//! - A snapshot gets its final name only after it is durable, was read back, and its lines were checked. It never
//!   changes afterwards.
//! - Every bit of a file is covered by a CRC-32C, or has only one possible value.
//! - Files are read with `pread`, never through a mapping: a bad sector is an error, not a SIGBUS.
//!
//! Caveats: only the store can check that the state lines are in order and match the hash in the header, so the caller
//! supplies that check ([`CheckLines`]). Memory use while reading a snapshot is bounded by the file's plain size,
//! but a block may be as long as its longest line.

mod compression;
mod crc;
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

pub use compression::Priority;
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
