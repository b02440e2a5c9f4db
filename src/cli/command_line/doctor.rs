//! The arguments of `lograft doctor`.

use std::path::PathBuf;

use clap::Args;

use crate::cli::args::ClientArgs;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft doctor                          check the cluster
  lograft doctor --data-dir n1.lograft    also check this data directory and its disk
Doctor queries the endpoints and then every member that they list, so one reachable endpoint is enough. It
also checks the keys that you may read against their schemas. Its only write is a small temporary file, used
to measure flush latency. The exit code is 1 if any check fails.")]
pub struct DoctorArgs {
    /// Also check this data directory and its disk
    #[arg(long, value_name = "DIR", value_parser = crate::cli::args::data_dir())]
    pub data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub client: ClientArgs,
}
