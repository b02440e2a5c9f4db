//! Keys as nested documents.
//!
//! [`flatten`] turns a parsed file into keys with a [`ValueType`], [`overlay`] lays one set of keys over another, and
//! [`read`] puts a [`Document`] together again. The server's validator, exports and the mirrors of both clients all go
//! through these three, so they see the same document. `docs/decisions/documents.md` explains the design.
//!
//! The crate does no I/O, and validates nothing: it follows a [`Schema`] only to find out what untyped text stands for,
//! and what it tells people about a key.

#![forbid(unsafe_code)]

mod deserialize;
mod document;
mod flatten;
mod merge;
mod path;
mod read;
mod schema;
mod spelling;
mod write_yaml;
pub mod yaml;

pub use document::Document;
pub use flatten::{Leaf, Member, Node, Problem, flatten};
pub use lograft_types::{Kind, ValueType};
pub use merge::{Typed, overlay};
pub use read::{Unreadable, read, read_indexed};
pub use schema::describe::{Description, Names};
pub use schema::{NullRule, Schema};
pub use spelling::{Number, is_exact, is_index, is_typed};

/// How deeply the collections of a file or of a value may be nested.
pub const MAX_DEPTH: usize = 64;

/// How many names a key may have below the prefix of its document.
const MAX_NAMES: usize = MAX_DEPTH / 2;

#[cfg(test)]
mod tests;
