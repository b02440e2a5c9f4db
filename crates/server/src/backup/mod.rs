//! Backups outside a running node: receiving one, verifying it, and making a new cluster from it. A node sends one
//! from [`lograft_service::Service::backup`].

pub mod receiver;
pub mod restore;
pub mod source;
pub mod verify;
