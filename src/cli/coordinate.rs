//! The subcommands for locks, elections, registrations and leases.

pub mod init;
pub mod lease;
pub mod lock;
pub mod lock_list;
pub mod register;
pub(crate) mod supervised;
pub mod watchdog;
