//! Node configuration: a table of settings, merged from four sources and validated.
//!
//! # Precedence
//! Each setting is taken from the first source that defines it:
//!
//! 1. the flag: `--heartbeat-interval 100ms`
//! 2. the environment: `LOGRAFT_HEARTBEAT_INTERVAL=100ms` (an empty variable counts as absent)
//! 3. the configuration file, TOML with the flags' names as keys: `heartbeat-interval = "100ms"`
//!    (named by `--config-file` or `LOGRAFT_CONFIG_FILE`; lists may be arrays)
//! 4. the default
//!
//! Precedence applies per setting, so a file never hides flags or the environment. `lograft config` prints the result
//! with the source of each value. An unknown key in the file is an error.
//!
//! # Overview
//! [`SETTINGS`] defines the settings, [`Layers`] merges their sources, and [`ServerConfig::from_layers`] validates
//! them. [`ServerConfig::bootstrap_identity`] derives the identity of a new data directory, and
//! [`ServerConfig::reconcile`] checks the configuration against an existing one.
//!
//! # Caveats
//! - Each member has one peer URL in `--initial-cluster`.

#![forbid(unsafe_code)]

mod behavior;
mod cluster;
mod duration;
mod error;
pub mod etcd;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod identity;
mod layers;
mod limits;
mod listeners;
mod network;
mod policies;
mod render;
mod server;
mod settings;
mod size;

#[cfg(test)]
mod tests;
mod tls_policy;

pub use cluster::parse_members;
pub use duration::parse_duration;
pub use error::ConfigError;
pub use identity::{NewIdentity, StoredIdentity, node_id};
pub use layers::{Layers, SettingSource};
pub use limits::max_memory_bytes;
pub use listeners::{Listen, ListenAddress, PortOptions, Purpose};
pub use lograft_types::HttpUrl;
pub use policies::{PeerPortExtras, Policies};
pub use render::render;
pub use server::{AutoTls, LogFormat, LogLevel, PortTls, ServerConfig, Timings};
pub use settings::{CONFIG_FILE_SETTING, Kind, SETTINGS, Setting, env_name};
pub use size::parse_size;
pub use tls_policy::TlsPolicy;
