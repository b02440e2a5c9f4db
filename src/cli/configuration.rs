//! The subcommands that manage many keys at once, and their history.

pub mod exec;
pub mod export;
pub mod formats;
pub mod history;
pub mod import;
pub mod rollout;
pub mod schema;
pub mod secrets;
pub mod undo;
