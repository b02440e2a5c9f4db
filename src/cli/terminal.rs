//! How the subcommands talk to a person: output, colors, hints and prompts.

pub mod color;
pub(crate) mod confirm;
pub(crate) mod hint;
pub mod output;
pub(crate) mod password;
