//! The subcommands for members, upgrades, backups, permissions and certificates.

pub mod auth;
pub(crate) mod backup;
pub(crate) mod backup_key;
pub mod cert;
pub mod chart;
pub mod continuous_backup;
pub mod federation;
pub mod limit;
pub mod login;
pub mod member;
pub(crate) mod move_leader;
pub(crate) mod recover;
pub mod upgrade;
