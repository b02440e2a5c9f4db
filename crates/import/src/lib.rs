//! Imports, copies and moves: the code that the command line, both clients and the server all run.
//!
//! | Step | Performed by |
//! |---|---|
//! | read and validate the files | [`Import::add_file`] |
//! | merge them, or read the source of a copy | [`Import::merge`], [`CopyOptions::read`]; both return a [`Job`] |
//! | compare with one revision of the store | [`Job::plan`] |
//! | write the difference, conditionally | [`Plan::apply`] |
//!
//! [`Job::run`] takes the last two steps for a caller that cannot ask its user in between. A job keeps no state of its
//! own. After an interruption, the next run finds a smaller difference.
//!
//! The crate reaches the cluster only through a [`Store`], opens no file, and prints nothing: it collects [`Notices`].
//! Messages name an option as the command line spells it.

#![forbid(unsafe_code)]

mod apply;
mod batches;
mod comments;
mod copy;
mod documents;
pub mod env;
mod exclude;
mod file;
mod format;
mod import;
mod job;
mod json;
pub mod lifetime;
mod memory;
mod merge;
mod mistakes;
mod nested;
mod notices;
mod nulls;
mod parents;
mod plan;
mod properties;
mod report;
pub mod schemas;
mod store;
mod toml;
mod yaml;

use lograft_types::shell::quoted_bytes;

pub use apply::Applied;
pub use copy::{CopyOptions, check_slashes};
pub use exclude::Exclusions;
pub use file::{Record, is_backup};
pub use format::Format;
pub use import::{Backup, Import, ImportOptions};
pub use job::{Job, Mode, Operation};
pub use memory::reserve_for_reading;
pub use mistakes::{ends_within_name, missing_slash};
pub use nested::check_folder;
pub use notices::{Notice, Notices};
pub use plan::{Action, Change, Plan};
pub use report::{Counts, Report};
pub use store::{Cluster, Listing, Store, StoreError, Stored, list};

/// Quotes a key for a message, and shortens a long one.
pub fn quote_key(key: &[u8]) -> String {
    const MAX_BYTES: usize = 200;
    if key.len() <= MAX_BYTES { quoted_bytes(key) } else { quoted_bytes(&key[..MAX_BYTES]) + "…" }
}

/// Formats a number of keys: "1 key", "2 keys".
pub fn count_keys(count: usize) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}

/// Returns the longest prefix of both.
pub fn shared_prefix<'a>(one: &'a [u8], other: &[u8]) -> &'a [u8] {
    &one[..one.iter().zip(other).take_while(|(one, other)| one == other).count()]
}

#[cfg(test)]
mod tests;
