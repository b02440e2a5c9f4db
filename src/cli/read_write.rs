//! The subcommands that read, write and watch keys.

pub mod del;
pub mod edit;
pub mod keys;
pub mod ttl;
pub mod txn;
pub mod watch;
