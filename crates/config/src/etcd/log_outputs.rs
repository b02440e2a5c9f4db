//! Reads `--log-outputs`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::Translator;
use crate::ConfigError;

/// A destination of the diagnostic log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogOutput {
    /// A file to append to.
    File {
        /// Absolute, or relative to the working directory.
        path: PathBuf,
        /// Whether missing directories are created. etcd does that only for a log that it rotates.
        creates_dirs: bool,
    },
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

impl Translator<'_> {
    pub(super) fn log_outputs(&mut self) -> Result<BTreeSet<LogOutput>, ConfigError> {
        const OUTPUTS: &str = "log-outputs";
        let names: BTreeSet<String> = self.layers.list(OUTPUTS).into_iter().collect();
        if names.len() > 1 && names.contains("default") {
            return Err(self
                .layers
                .invalid(OUTPUTS, "`default` cannot be combined with others: use `stderr`"));
        }
        // In etcd, this also silences the other outputs.
        if names.contains("/dev/null") {
            return Ok(BTreeSet::new());
        }

        let wants_rotation = self.layers.is_on("enable-log-rotation")?;
        if wants_rotation {
            let warning = "--enable-log-rotation: log files are not rotated; use logrotate with copytruncate";
            self.warnings.push(warning.to_owned());
        }
        let outputs = names.iter().map(|name| match name.as_str() {
            // systemd connects a service's stderr to the journal.
            "default" | "stderr" | "systemd/journal" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            path => LogOutput::File {
                path: path.trim_start_matches("file://").into(),
                creates_dirs: wants_rotation,
            },
        });
        Ok(outputs.collect())
    }
}
