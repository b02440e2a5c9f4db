//! Everything that prepares a data directory before a node runs with it. Nothing here uses the network.
//!
//! | Module | Purpose |
//! |---|---|
//! | `open` | Locks, checks and loads a directory. |
//! | `shrink` | Evicts the history of a lone member that does not fit into its memory. |
//! | `enrollment` | Records that its node has become a member, or has stopped for good. |
//! | [`restore`] | Creates a directory from a backup, which [`source`] and [`archive`] read. |
//! | [`recover`] | Creates a directory from those of a cluster that has lost its majority. |
//! | `convert` | Converts a directory from before release 0.2. |
//! | `takeover` | Converts the directory of an etcd member. |
//! | [`verify`], [`receiver`] | Verify a directory or a backup, and store a downloaded backup. |

pub mod archive;
pub(crate) mod convert;
pub(crate) mod enrollment;
mod error;
pub(crate) mod open;
pub mod receiver;
pub mod recover;
pub mod restore;
mod shrink;
pub mod source;
pub(crate) mod takeover;
pub mod verify;

use std::ops::RangeInclusive;

use lograft_storage::Meta;
use lograft_types::LogIndex;

pub use enrollment::bootstrap_directory;
pub use error::DataDirError;
pub use open::{in_memory_warning, open_directory};

/// The most ranges of entries that a message names.
const MAX_NAMED_RANGES: usize = 8;

/// Returns the metadata of a new data directory that belongs to no cluster yet. Its incarnation (the id that
/// distinguishes it from the member's other directories) is random, and never 0.
fn new_meta(name: &str) -> Meta {
    Meta::new(name, new_incarnation())
}

pub(crate) fn new_incarnation() -> u64 {
    rand::random_range(1..=u64::MAX)
}

/// Names entries by their indexes, as in "entries 7, 12 to 15".
pub(crate) fn name_entries(ranges: &[RangeInclusive<LogIndex>]) -> String {
    let name = |range: &RangeInclusive<LogIndex>| match range.clone().into_inner() {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first} to {last}"),
    };
    let named: Vec<_> = ranges.iter().take(MAX_NAMED_RANGES).map(name).collect();
    let noun = if matches!(ranges, [only] if only.start() == only.end()) { "entry" } else { "entries" };
    format!("{noun} {}{}", named.join(", "), if ranges.len() > named.len() { " and more" } else { "" })
}

/// The disk space that "Sizing" in `docs/guide/deployment.md` recommends for a state whose plain snapshot has this size.
pub fn recommended_disk_bytes(state_bytes: u64) -> u64 {
    (4 * state_bytes).max(500_000_000)
}
