//! Help topics, manual pages and shell completions.

pub mod generated;
pub(crate) mod topics;
