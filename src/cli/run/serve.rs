//! `lograft serve` and `lograft config`.

use std::collections::BTreeMap;

use lograft_admission::memory::detect_budget;
use lograft_config::{ConfigError, Layers, LogFormat, ServerConfig, etcd, render};
use lograft_node::space::budget::Budget;

use super::{logging, node, parent};
use crate::cli::command_line::ServeArgs;
use crate::cli::exit::Failure;
use crate::cli::terminal::output;

/// Runs a node until it is shut down.
pub(crate) fn run(args: &ServeArgs, colored: bool) -> Result<(), Failure> {
    let variables = etcd::variables(&environment()).join(", ");
    if !variables.is_empty() {
        let message = format!(
            "`lograft serve` does not read {variables}: run `lograft etcd` to use etcd's settings, or unset them"
        );
        return Err(ConfigError::Contradiction(message).into());
    }
    let config = ServerConfig::from_layers(&layers(&args.settings.flags)?)?;
    let _log =
        logging::start(vec![Box::new(std::io::stderr())], config.log_level, config.log_format, colored);
    if args.exit_on_stdin_eof {
        parent::stop_on_stdin_eof();
    }
    run_logged(config)
}

/// The variables of this process.
pub(crate) fn environment() -> BTreeMap<String, String> {
    std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()))
        .collect()
}

/// Runs a node, and reports its failure in the format of the log.
pub(crate) fn run_logged(config: ServerConfig) -> Result<(), Failure> {
    let format = config.log_format;
    node::run_node(config).map_err(Failure::from).map_err(|failure| match format {
        LogFormat::Console => failure,
        // With JSON logging, the final error must be JSON too.
        LogFormat::Json => {
            tracing::error!("{failure}");
            Failure::new(failure.code, "")
        }
    })
}

/// Prints the merged configuration, and the error if it has one.
pub(crate) fn print_config(args: &ServeArgs) -> Result<(), Failure> {
    let layers = layers(&args.settings.flags)?;
    let config = ServerConfig::from_layers(&layers);
    output::print(&render(&layers, config.as_ref().ok()))?;
    config.map(drop).map_err(Failure::from)
}

/// Prepares a command to load a state in the memory that a node with `flags` would have, and returns that budget.
pub(crate) fn adopt_budget(flags: &[(String, String)]) -> Result<Budget, Failure> {
    let max_memory_bytes = lograft_config::max_memory_bytes(&layers(flags)?)?;
    node::tune_allocator(max_memory_bytes);
    Ok(detect_budget(max_memory_bytes))
}

/// Merges `flags` with the environment and the configuration file.
pub(crate) fn layers(flags: &[(String, String)]) -> Result<Layers, Failure> {
    Ok(Layers::load(flags, &|name| std::env::var_os(name))?)
}
