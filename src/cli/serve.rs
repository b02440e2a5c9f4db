//! `lograft serve` and `lograft config`.

use lograft_config::{Layers, LogFormat, ServerConfig, render};

use super::exit::Failure;
use super::{logging, node, output, parent};
use crate::cli::command_line::ServeArgs;

/// Runs a node until it is shut down.
pub(super) fn run(args: &ServeArgs, colored: bool) -> Result<(), Failure> {
    let config = ServerConfig::from_layers(&layers(&args.flags)?)?;
    let _log = logging::start(config.log_level, config.log_format, colored);
    if args.exit_on_stdin_eof {
        parent::stop_on_stdin_eof();
    }
    let format = config.log_format;
    node::run_node(config).map_err(|error| {
        let failure = Failure::from(error);
        match format {
            LogFormat::Console => failure,
            // With JSON logging, the final error must be JSON too.
            LogFormat::Json => {
                tracing::error!("{failure}");
                Failure::new(failure.code, "")
            }
        }
    })
}

/// Prints the merged configuration, and the error if it has one.
pub(super) fn print_config(args: &ServeArgs) -> Result<(), Failure> {
    let layers = layers(&args.flags)?;
    let config = ServerConfig::from_layers(&layers);
    output::print(&render(&layers, config.as_ref().ok()))?;
    config.map(drop).map_err(Failure::from)
}

/// Merges `flags` with the environment and the configuration file.
pub(super) fn layers(flags: &[(String, String)]) -> Result<Layers, Failure> {
    Ok(Layers::load(flags, &|name| std::env::var_os(name))?)
}
