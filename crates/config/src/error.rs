//! Configuration errors.

use std::path::PathBuf;

use lograft_types::secret;

use super::layers::SettingSource;

/// A configuration error, displayed as one line with the problem and its remedy.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The configuration file cannot be read.
    #[error("cannot read the configuration file {}: {source}", secret::file_name(path))]
    Unreadable {
        /// The path of the configuration file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The configuration file is invalid TOML, or contains an unknown key or a value of an unsupported type.
    #[error("{}:{line}: {message}", path.display())]
    File {
        /// The path of the configuration file.
        path: PathBuf,
        /// The 1-based line number.
        line: usize,
        /// A description of the problem.
        message: String,
    },
    /// A setting has an invalid value.
    #[error("--{setting} ({origin}): {}", secret::redact(message))]
    Invalid {
        /// The setting's name, without leading dashes.
        setting: &'static str,
        /// Where the value came from.
        origin: SettingSource,
        /// The problem and its remedy.
        message: String,
    },
    /// Settings contradict each other.
    #[error("{0}")]
    Contradiction(String),
    /// The data directory belongs to another node or cluster.
    #[error("{0}")]
    OtherDirectory(String),
}
