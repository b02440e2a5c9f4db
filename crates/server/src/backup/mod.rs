//! Backups outside a running node: receiving one, verifying it, and making a new cluster from it. A node sends one
//! from [`crate::api`].

pub mod receiver;
pub mod restore;
pub mod source;
pub mod verify;
