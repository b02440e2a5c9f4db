//! The subcommands that check and measure a cluster.

pub(crate) mod bench;
pub(crate) mod doctor;
pub mod du;
pub(crate) mod log;
pub(crate) mod status;
pub mod top;
