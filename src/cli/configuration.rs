//! The subcommands that manage many keys at once, and their history.

pub mod export;
pub mod history;
pub mod import;
pub mod schema;
pub mod undo;
