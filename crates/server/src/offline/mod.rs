//! Backup operations that run outside a node: receiving a backup, verifying it, and restoring it as a new cluster. A
//! running node produces backups in [`lograft_service::Service::backup`].

pub mod archive;
pub mod receiver;
pub mod recover;
pub mod restore;
pub mod source;
pub mod verify;
