//! The subcommands that run nodes: `cluster`, `serve`, `config` and `etcd`.

pub(crate) mod cluster;
pub(crate) mod etcd;
pub mod events;
pub mod logging;
pub(crate) mod node;
pub(crate) mod parent;
pub(crate) mod serve;
pub(crate) mod signals;
